//! Locks the keys of open coordinations again after the ensemble has lost its data.
//!
//! A new session compares the lock root with the one that the manager knows. If it is another, or
//! is missing, the engines list the locks of their journals, which become orphaned locks.
//! Invariant: until then, this manager requests only the locks of coordinations that are already in
//! a journal.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::lock_node::AttemptError;
use super::session::Session;
use super::shared::SharedManager;
use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::locks::client::Wire;
use crate::locks::{LockError, LockRequest, OpenLock, Terms};

/// An engine that is closed in the meantime never lists its locks.
const WAIT_MAX: Duration = Duration::from_secs(60);
const RETRY_WAIT: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Restoring {
    /// The number of the first session that has not compared the root.
    unchecked: AtomicU64,
    /// The number of engines whose locks are missing.
    pending: watch::Sender<usize>,
}

impl Restoring {
    fn finish_one(&self) {
        self.pending.send_modify(|count| *count = count.saturating_sub(1));
    }
}

impl SharedManager {
    /// Completes when a request may be sent in this session.
    pub(super) async fn await_restored(
        self: &Arc<Self>,
        session: &Session,
        is_recorded: bool,
    ) -> Result<(), AttemptError> {
        let Restoring { unchecked, pending } = &self.restoring;
        if unchecked.load(Ordering::Acquire) <= session.number {
            let known = self.token_space();
            let root = self.read_root(session).await?;
            let is_lost = root.is_none() || known.is_some() && root != known;
            // The count rises before another request can see that the session is checked.
            let is_first = pending.send_if_modified(|count| {
                let is_new =
                    unchecked.fetch_max(session.number + 1, Ordering::AcqRel) <= session.number;
                *count += usize::from(is_new && is_lost);
                is_new && is_lost
            });
            if is_first {
                self.ask_engines();
            }
        }
        if !is_recorded && *pending.borrow() > 0 {
            // The sender lives as long as `self`.
            drop(pending.subscribe().wait_for(|count| *count == 0).await.map(drop));
        }
        Ok(())
    }

    fn ask_engines(self: &Arc<Self>) {
        // Otherwise the ensemble may simply be new.
        if self.token_space().is_some() {
            tracing::warn!(
                server = self.sessions.server.hosts,
                "ZooKeeper has lost its data; locking the keys of the open coordinations again"
            );
        }
        for listener in self.driver().listeners() {
            self.restoring.pending.send_modify(|count| *count += 1);
            if !listener.table_lost() {
                self.restoring.finish_one();
            }
        }
        self.restoring.finish_one();
        let pending = self.restoring.pending.clone();
        self.handle.spawn_boxed(async move {
            if timeout(WAIT_MAX, pending.subscribe().wait_for(|it| *it == 0)).await.is_err() {
                tracing::warn!("could not lock the keys of all open coordinations again in time");
                pending.send_replace(0);
            }
        });
    }

    /// Of two coordinations that conflict, the newer comes first, and keeps its locks.
    pub(super) fn restore(self: &Arc<Self>, held: Vec<OpenLock>) {
        let shared = Arc::clone(self);
        self.handle.spawn_boxed(async move {
            // Several coordinations can borrow one lock, and each still needs its own ones.
            let are_together = |one: &OpenLock, next: &OpenLock| {
                one.request.requester == next.request.requester
                    && !(one.is_borrowed || next.is_borrowed)
            };
            for locks in held.chunk_by(are_together) {
                shared.restore_together(locks).await;
            }
            shared.restoring.finish_one();
        });
    }

    async fn restore_together(self: &Arc<Self>, locks: &[OpenLock]) {
        let timeout = Some(Duration::ZERO);
        let request = |it: &OpenLock| LockRequest { timeout, ..it.request.clone() };
        while *self.restoring.pending.borrow() > 0 {
            let requests = locks.iter().map(request).collect();
            match answer_of(|reply| _ = self.acquire(requests, Terms::default(), reply)).await {
                Ok(acquired) => {
                    for grant in acquired.grants {
                        self.leave_behind(&grant.lock_id, &locks[0].request.requester);
                    }
                    return;
                }
                Err(LockError::Unavailable { .. } | LockError::Lost { .. }) => {
                    sleep(RETRY_WAIT).await;
                }
                Err(error) => {
                    let coordination = &locks[0].request.requester;
                    return tracing::warn!(%coordination, %error, "could not lock its keys again");
                }
            }
        }
    }
}
