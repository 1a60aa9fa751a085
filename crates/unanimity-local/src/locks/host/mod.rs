//! Locks shared by the processes on one machine that use the same journal file.
//!
//! One of the processes is the *server*: it owns the lock table (`local`) and uses it directly,
//! without any file or socket I/O. The others are *clients*, which reach the table through a socket
//! next to the journal's log. When the server exits, a client takes over. The processes find each
//! other through a `directory` and exchange `messages`. Journal files are not shared between
//! machines. Invariants:
//!
//! - The server is the process that holds the OS lock on the lock file. That lock is released when
//!   the process exits.
//! - Each process tracks its own locks, and reports them to a new server before the server grants
//!   new ones.
//! - A lock is lost only if its process is unresponsive for a long time during a change of server.

mod client;
mod directory;
mod messages;
mod restoring;
mod server;
#[cfg(test)]
mod tests;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;

use self::client::SharedClient;
use self::messages::{Answer, Operation, Output};
use super::downgrade;
use super::shutdown::{Shutdown, ShutdownSignal};
use super::{
    Deadlock, Grant, LockId, LockInfo, LockListener, LockManager, LockReply, LockRequest, OpenLock,
    Owner, RequesterId, ResourceId, WaitForGraph, WaitId,
};
use crate::base::reply::Lost;
use crate::model::lock::LockMode;

/// The bit that distinguishes the wait ids of operations from those of the table.
const OPERATION: u64 = 1 << 61;
/// The bits that mark the table's wait ids.
const TABLE: u64 = 0b11 << 62;

/// The lock manager of one of the processes that share a journal.
pub struct HostLockManager {
    shared: Arc<SharedClient>,
    shutdown: Shutdown,
}

impl HostLockManager {
    /// Creates a manager for the journal in `file`, which must exist before the manager is first
    /// used. Its tasks run on `handle`.
    pub fn new(file: &Path, detects: bool, handle: Handle) -> Self {
        Self { shared: SharedClient::new(file, detects, handle), shutdown: Shutdown::new() }
    }

    /// Completes when this process has released all locks.
    pub fn shutdown_signal(&self) -> ShutdownSignal {
        self.shutdown.signal().clone()
    }

    fn submit<T: Send + 'static>(
        &self,
        operation: Operation,
        reply: LockReply<T>,
        read: impl FnOnce(Output) -> Option<T> + Send + 'static,
    ) -> WaitId {
        let answer = Box::new(move |answer: Answer| {
            let result = answer.map(read).transpose();
            // An unexpected result type is treated as a lost response.
            reply.send(result.unwrap_or_else(Lost::lost));
        });
        WaitId(OPERATION | self.shared.submit(operation, answer))
    }
}

impl LockManager for HostLockManager {
    /// A lock lasts as long as its process, so stores need no fencing tokens.
    fn is_shared(&self) -> bool {
        false
    }

    fn listen(&self, listener: Arc<dyn LockListener>) {
        self.shared.listen(listener);
    }

    fn acquire(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        match self.shared.table() {
            Some(server) => server.local.acquire(request, reply),
            None => self.submit(Operation::Acquire(vec![request]), reply, |output| match output {
                Output::Granted(mut grants) => grants.pop(),
                _ => None,
            }),
        }
    }

    fn acquire_many(&self, requests: Vec<LockRequest>, reply: LockReply<Vec<Grant>>) -> WaitId {
        match self.shared.table() {
            Some(server) => server.local.acquire_many(requests, reply),
            None => self.submit(Operation::Acquire(requests), reply, |output| match output {
                Output::Granted(grants) => Some(grants),
                _ => None,
            }),
        }
    }

    fn is_held(&self, lock_id: &LockId) -> bool {
        self.shared.is_held(lock_id)
    }

    fn cancel(&self, wait: WaitId) {
        if wait.0 & TABLE == 0 && wait.0 & OPERATION != 0 {
            self.shared.cancel(wait.0 & !OPERATION);
        } else if let Some(server) = self.shared.server() {
            server.local.cancel(wait);
        }
    }

    fn release(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        if let Some(server) = self.shared.table() {
            return server.local.release(lock_id, requester, reply);
        }
        let (lock_id, requester) = (lock_id.clone(), requester.clone());
        self.submit(Operation::Release { lock_id, requester }, reply, boolean);
    }

    fn release_many(&self, requester: &RequesterId, locks: Vec<(LockId, LockReply<bool>)>) {
        if let Some(server) = self.shared.table() {
            return server.local.release_many(requester, locks);
        }
        self.shared.together(|| {
            for (lock_id, reply) in locks {
                self.release(&lock_id, requester, reply);
            }
        });
    }

    fn release_all(&self, requester: &RequesterId, reply: LockReply<usize>) {
        let requester = requester.clone();
        self.submit(Operation::ReleaseAll { requester }, reply, |output| match output {
            Output::Count(count) => Some(count),
            _ => None,
        });
    }

    /// Orphaned locks are in the server's table, and only the server process is notified of them.
    fn release_orphaned(&self, requester: &RequesterId, _: Owner, only: Option<&[LockId]>) {
        let only = only.map(|ids| ids.iter().cloned().collect());
        let operation = Operation::ReleaseOrphaned { requester: requester.clone(), only };
        self.submit(operation, LockReply::new(drop), boolean);
    }

    fn keeps_orphaned(&self) -> bool {
        true
    }

    /// A new server cannot tell a client's lock from the orphaned one that it has replaced, and the
    /// server may change at any moment.
    fn has_superseded(&self, lock_id: &LockId) -> bool {
        self.shared.is_held_for_coordination(lock_id)
    }

    fn restore(&self, held: Vec<OpenLock>) {
        if let Some(server) = self.shared.server() {
            server.restore(&held);
        }
    }

    fn renew(&self, lock_id: &LockId, lease: Duration, reply: LockReply<bool>) {
        self.submit(Operation::Renew { lock_id: lock_id.clone(), lease }, reply, boolean);
    }

    fn downgrade(
        &self,
        lock_id: &LockId,
        requester: &RequesterId,
        mode: LockMode,
        reply: LockReply<Option<Grant>>,
    ) {
        if let Err(error) = downgrade::check(lock_id, mode) {
            return reply.send(Err(error));
        }
        let (lock_id, requester) = (lock_id.clone(), requester.clone());
        self.submit(
            Operation::Downgrade { lock_id, requester, mode },
            reply,
            |output| match output {
                Output::Changed(changed) => Some(changed),
                _ => None,
            },
        );
    }

    fn status(&self, resource: Option<ResourceId>, reply: LockReply<Vec<LockInfo>>) {
        self.submit(Operation::Status { resource }, reply, |output| match output {
            Output::Infos(infos) => Some(infos),
            _ => None,
        });
    }

    fn wait_for_graph(&self, reply: LockReply<WaitForGraph>) {
        self.submit(Operation::Waits, reply, |output| match output {
            Output::Waits(waits) => Some(waits),
            _ => None,
        });
    }

    fn deadlocks(&self) -> Vec<Deadlock> {
        self.shared.deadlocks()
    }

    fn close(&self) {
        if let Some(guard) = self.shutdown.begin() {
            self.shared.close();
            drop(guard);
        }
    }
}

impl Drop for HostLockManager {
    fn drop(&mut self) {
        self.close();
    }
}

async fn is_set(flag: &mut watch::Receiver<bool>) {
    // A dropped sender is treated as a set flag.
    let _ = flag.wait_for(|is_set| *is_set).await;
}

fn boolean(output: Output) -> Option<bool> {
    match output {
        Output::Boolean(boolean) => Some(boolean),
        _ => None,
    }
}
