//! Locks in a cluster whose nodes replicate a single lock table (`protocol/replica`).
//!
//! `shared` proposes requests, keeps the session alive, and retries releases until they are
//! applied. `listener` receives the cluster's events. Each request is a single proposal, regardless
//! of how many locks it covers. `crate::cluster` is the interface to the cluster.
//!
//! Invariants: a grant is reported only while this process can prove, from a cluster response and
//! the local clock, that its session is valid. The release of a lock that may still be held is
//! retried until it is confirmed. No proposal is made and no notification is delivered while the
//! mutex is held.
//!
//! `Farewell` releases the locks of a closed manager. The session belongs to the node, which may
//! keep running. Invariant: the releases are repeated until they are applied or the node has
//! stopped.

mod listener;
mod shared;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::Handle;

use self::shared::{PAUSE, Shared};
use super::acquire_many::{SingleLocks, in_request_order, lock_order};
use super::client::{State, Wire, run_timer};
use super::downgrade;
use super::shutdown::{Shutdown, ShutdownSignal};
use super::{
    Acquired, Deadlock, Grant, LockError, LockId, LockInfo, LockListener, LockManager, LockReply,
    LockRequest, Owner, RequesterId, ResourceId, Terms, WaitForGraph, WaitId,
};
use crate::base::reply::Reply;
use crate::base::tasks::SpawnBoxed;
use crate::cluster::{ClusterError, ReplicatedLog};
use crate::model::lock::LockMode;
use crate::protocol::lock_client::Standing;
use crate::protocol::replica::{Answer, Command, Replica};

/// How long closing waits for the cluster. After that, the releases continue in the background.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How often the engines are reminded of orphaned locks.
const REMIND_INTERVAL: Duration = Duration::from_secs(1);

/// The lock manager of one process in a cluster.
pub struct ReplicatedLockManager {
    shared: Arc<Shared>,
    shutdown: Shutdown,
}

impl ReplicatedLockManager {
    /// Creates a manager on top of a replicated log. Its timers run on `handle`.
    pub fn new(log: Arc<dyn ReplicatedLog>, handle: Handle) -> Self {
        let shared = Shared::new(log, handle);
        shared.log.listen(Arc::new(listener::Listener(Arc::downgrade(&shared))));
        shared.handle.spawn_boxed(run_timer(Arc::downgrade(&shared)));
        shared.handle.spawn_boxed(remind_of_orphaned(Arc::downgrade(&shared)));
        Self { shared, shutdown: Shutdown::new() }
    }

    /// Completes when the cluster has released this process's locks.
    pub fn shutdown_signal(&self) -> ShutdownSignal {
        self.shutdown.signal().clone()
    }

    /// Fails all requests and starts releasing all locks.
    fn begin_shutdown(&self) {
        let Some(guard) = self.shutdown.begin() else { return };
        let commands = self.shared.close();
        if !commands.is_empty() {
            let (log, handle) = (Arc::downgrade(&self.shared.log), self.shared.handle.clone());
            Farewell { log, handle, commands }.propose(Box::new(move || drop(guard)));
        }
    }

    fn read<T: Send + 'static>(
        &self,
        reply: LockReply<T>,
        read: impl FnOnce(&Replica) -> T + Send + 'static,
    ) {
        let server = self.shared.log.location();
        self.shared.log.read(Box::new(move |replica| {
            reply.send(replica.map(read).map_err(|error| shared::lock_error(server, &error)));
        }));
    }
}

/// Notifies the engines of orphaned locks when a session ends, and periodically after that.
async fn remind_of_orphaned(shared: Weak<Shared>) {
    loop {
        let Some(owner) = shared.upgrade().filter(|it| !it.state().client.is_closed()) else {
            return;
        };
        owner.notify_orphaned();
        let session_ended = Arc::clone(&owner.session_ended);
        drop(owner);
        drop(tokio::time::timeout(REMIND_INTERVAL, session_ended.notified()).await);
    }
}

impl SingleLocks for Shared {
    fn acquire_one(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        let first =
            |granted: Result<Vec<Grant>, LockError>| granted?.pop().ok_or(LockError::Cancelled);
        self.acquire(&[request], &[0], reply.from_answer(first))
    }

    fn release_one(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        self.release(requester, vec![(lock_id.clone(), reply)]);
    }

    fn cancel_one(&self, wait: WaitId) {
        self.cancel(wait);
    }
}

impl LockManager for ReplicatedLockManager {
    fn is_shared(&self) -> bool {
        true
    }

    fn token_space(&self) -> Option<Arc<str>> {
        let log = &self.shared.log;
        let name: String = log.cluster().as_str().chars().take(64).collect();
        Some(format!("raft-{name}-{:x}", log.birth().unwrap_or(0)).into())
    }

    fn listen(&self, listener: Arc<dyn LockListener>) {
        self.shared.driver().listen(listener);
    }

    fn acquire(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        self.shared.acquire_one(request, reply)
    }

    fn acquire_many(&self, requests: Vec<LockRequest>, reply: LockReply<Vec<Grant>>) -> WaitId {
        let order = lock_order(&requests);
        let indexes = order.clone();
        let reordered = move |granted: Result<Vec<Grant>, LockError>| {
            granted.map(|grants| in_request_order(&indexes, grants))
        };
        self.shared.acquire(&requests, &order, reply.from_answer(reordered))
    }

    fn acquire_on_terms(
        &self,
        requests: Vec<LockRequest>,
        terms: Terms,
        reply: LockReply<Acquired>,
    ) -> WaitId {
        let log = Arc::downgrade(&self.shared.log);
        let confirm = move |granted: Result<Vec<Grant>, LockError>| {
            let (grants, mut is_confirmed) = (granted?, false);
            // This node has applied the grants, so its replica is recent enough.
            if let Some(log) = log.upgrade().filter(|_| !terms.under.is_empty()) {
                log.read_local(&mut |replica| {
                    let is_own = |id: &LockId| replica.holder_of(id) == Some(log.instance());
                    is_confirmed = terms.under.iter().all(is_own);
                });
            }
            Ok(Acquired { grants, is_confirmed })
        };
        self.acquire_many(requests, reply.from_answer(confirm))
    }

    fn is_held(&self, lock_id: &LockId) -> bool {
        self.shared.state().client.is_held(self.shared.now(), lock_id)
    }

    fn cancel(&self, wait: WaitId) {
        self.shared.cancel(wait);
    }

    fn release(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        self.shared.release_one(lock_id, requester, reply);
    }

    fn release_many(&self, requester: &RequesterId, locks: Vec<(LockId, LockReply<bool>)>) {
        self.shared.release(requester, locks);
    }

    fn release_all(&self, requester: &RequesterId, reply: LockReply<usize>) {
        let waits = self.shared.state().client.waits_of(requester);
        for wait in waits {
            self.shared.cancel_unqueued(wait);
        }
        let (requester, server) = (requester.clone(), self.shared.log.location());
        let itself = Arc::downgrade(&self.shared);
        let command = Command::ReleaseAll { requester: requester.clone() };
        self.shared.propose(vec![command], move |answers, _| {
            if let (Ok(_), Some(shared)) = (&answers, itself.upgrade()) {
                shared.step(|State { client, .. }| {
                    for lock_id in client.locks_of(&requester) {
                        client.forget(&lock_id, &requester);
                    }
                });
            }
            reply.send(match answers.map(|mut answers| answers.pop()) {
                Ok(Some(Answer::Count(count))) => Ok(usize::try_from(count).unwrap_or(usize::MAX)),
                Ok(_) => Ok(0),
                Err(error) => Err(shared::lock_error(server, &error)),
            });
        });
    }

    fn release_orphaned(&self, requester: &RequesterId, owner: Owner, only: Option<&[LockId]>) {
        let only: Option<BTreeSet<&LockId>> = only.map(|ids| ids.iter().collect());
        let listeners = self.shared.driver().listeners();
        let journals: BTreeSet<_> = listeners
            .iter()
            .filter_map(|it| it.journal())
            .filter(|it| Owner::of_journal(it) == owner)
            .collect();
        let orphaned: Vec<_> = journals.iter().flat_map(|it| self.shared.orphaned(it)).collect();
        let own = orphaned.into_iter().filter(|(holder, id)| {
            holder == requester && only.as_ref().is_none_or(|it| it.contains(id))
        });
        self.shared
            .enqueue(own.map(|(requester, lock_id)| Command::Release { lock_id, requester }));
    }

    fn leave_behind(&self, lock_id: &LockId, requester: &RequesterId) {
        self.shared.step(|state| state.client.forget(lock_id, requester));
        self.shared.enqueue([Command::RetireLock { lock_id: lock_id.clone() }]);
    }

    fn orphans_on_request(&self) -> bool {
        true
    }

    fn keeps_orphaned(&self) -> bool {
        true
    }

    fn has_superseded(&self, lock_id: &LockId) -> bool {
        // A lock that was just lost is no longer known, so assume that it has.
        self.shared.state().client.lock(lock_id).is_none_or(|held| held.data)
    }

    fn renew(&self, lock_id: &LockId, lease: Duration, reply: LockReply<bool>) {
        let standing = self.shared.state().client.standing(lock_id);
        if standing == Some(Standing::Lost) {
            return reply.send(Ok(false));
        }
        let (itself, server) = (Arc::downgrade(&self.shared), self.shared.log.location());
        let (id, command) = (lock_id.clone(), Command::Renew { lock_id: lock_id.clone(), lease });
        self.shared.propose(vec![command], move |answers, sent| {
            let is_held = answers.map(|mut answers| {
                let renew =
                    |state: &mut State<Shared>| state.client.renewed(&id, sent, lease).is_some();
                // A lock of this process may have been reported as lost in the meantime.
                answers.pop() == Some(Answer::Yes)
                    && (itself.upgrade().is_some_and(|it| it.step(renew)) || standing.is_none())
            });
            reply.send(is_held.map_err(|error| shared::lock_error(server, &error)));
        });
    }

    fn downgrade(
        &self,
        lock_id: &LockId,
        requester: &RequesterId,
        mode: LockMode,
        reply: LockReply<Option<Grant>>,
    ) {
        // Unlike a single command, these two steps leave nothing behind if a response is lost.
        let manager = (&*self.shared, Arc::clone(&self.shared) as _);
        downgrade::acquire_then_release(manager, (lock_id, requester), mode, reply);
    }

    fn status(&self, resource: Option<ResourceId>, reply: LockReply<Vec<LockInfo>>) {
        self.read(reply, move |replica| replica.lock_table().status(resource.as_ref()));
    }

    fn wait_for_graph(&self, reply: LockReply<WaitForGraph>) {
        self.read(reply, |replica| replica.lock_table().wait_for_graph());
    }

    fn deadlocks(&self) -> Vec<Deadlock> {
        self.shared.state().client.deadlocks()
    }

    fn close(&self) {
        self.begin_shutdown();
        self.shutdown.signal().wait(CLOSE_TIMEOUT);
    }
}

impl Drop for ReplicatedLockManager {
    fn drop(&mut self) {
        self.begin_shutdown();
    }
}

struct Farewell {
    log: Weak<dyn ReplicatedLog>,
    handle: Handle,
    commands: Vec<Command>,
}

impl Farewell {
    /// Proposes the commands, and calls `then` after the first response.
    fn propose(self, then: Box<dyn FnOnce() + Send>) {
        let Some(log) = self.log.upgrade() else { return then() };
        let commands = self.commands.clone();
        let reply = Reply::new(move |answers: Result<Vec<Answer>, ClusterError>| {
            match answers {
                Ok(_) => self.release_late_grants(),
                Err(ClusterError::Closed | ClusterError::Stopped { .. }) => {}
                Err(_) => {
                    self.handle.clone().spawn_boxed(async move {
                        tokio::time::sleep(PAUSE).await;
                        self.propose(Box::new(|| ()));
                    });
                }
            }
            then();
        });
        log.propose(commands, reply);
    }

    /// A wait may have been granted before its cancellation was applied. A coordination's locks
    /// stay, because they may have replaced the ones that another process left behind.
    fn release_late_grants(mut self) {
        let Some(log) = self.log.upgrade() else { return };
        let given_up = std::mem::take(&mut self.commands);
        log.read_local(&mut |replica| {
            for command in &given_up {
                let Command::GiveUp { wait } = command else { continue };
                for lock_id in
                    replica.grants_of(log.instance(), *wait).into_iter().map(|it| it.lock_id)
                {
                    if replica.journal_of(&lock_id).is_none()
                        && let Some(requester) = replica.requester_of(&lock_id).cloned()
                    {
                        self.commands.push(Command::Release { lock_id, requester });
                    }
                }
            }
        });
        if !self.commands.is_empty() {
            self.propose(Box::new(|| ()));
        }
    }
}
