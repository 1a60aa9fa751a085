//! Locks in `ZooKeeper`, shared by all processes that use it.
//!
//! A request creates an ephemeral sequential node in its resource's container. `queue` determines
//! from the node names which nodes hold the lock. `acquisition` drives a request to completion,
//! `lock_node` manages its node, and `grant` waits until that node is granted. `shared` has the
//! nodes of this process's locks, and handles their release and loss. `session_manager` opens each
//! `session` and detects when it ends, and `tunnel` encrypts its connections. `snapshot` reads all
//! queues for status queries, and `detector` searches them for deadlocks. The driver's lock recipe
//! is not used, because it leaks nodes when cancelled and has no lock modes.
//!
//! Invariants: the nodes are the source of truth for lock ownership. A held lock has a node whose
//! session is valid by the local clock. The audit deletes this process's nodes that belong to no
//! request.

mod acquisition;
mod detector;
mod grant;
mod lock_node;
mod node_data;
mod options;
mod path;
mod queue;
mod session;
mod session_manager;
mod shared;
mod snapshot;
mod tunnel;

use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::base::clock;
use crate::base::reply::Reply;
use crate::base::tasks::SpawnBoxed;
use crate::model::lock::{
    Deadlock, Grant, LockError, LockId, LockInfo, LockMode, RequesterId, ResourceId,
};
use crate::protocol::lock_client::Standing;

use self::acquisition::Acquisition;
use self::node_data::as_millis_u64;
use self::options::Server;
pub use self::options::{ZooKeeperCredentials, ZooKeeperOptions, ZooKeeperTlsFiles};
use self::session::{ErrorKind, describe};
use self::shared::SharedManager;
use self::snapshot::QueueSnapshot;
use super::acquire_many::{AcquireMany, ParallelAttempt, SingleLocks};
use super::client::{NO_WAIT, Wire};
use super::downgrade;
use super::shutdown::{Shutdown, ShutdownGuard, ShutdownSignal};
use super::{LockListener, LockManager, LockReply, LockRequest, WaitForGraph, WaitId};

/// The timeout for lock queries.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often closing checks for persistent nodes in flight.
const RELEASE_PAUSE: Duration = Duration::from_millis(2);
/// Each node costs the servers two writes, so the parallel attempt is often skipped under
/// contention.
const PARALLEL_ATTEMPT: ParallelAttempt =
    ParallelAttempt { waits_for_server: true, skips_after_failure: 15 };

/// A lock manager backed by `ZooKeeper`.
pub struct ZooKeeperLockManager {
    shared: Arc<SharedManager>,
    single: Arc<SingleLockClient>,
    acquire_many: AcquireMany,
    shutdown: Shutdown,
}

impl ZooKeeperLockManager {
    /// Creates a manager whose tasks run on `handle`. It connects on first use.
    pub fn new(options: ZooKeeperOptions, handle: Handle) -> Result<Self, LockError> {
        let server = Arc::new(Server::parse(options)?);
        let shared = SharedManager::new(server, handle)?;
        let acquire_many = AcquireMany::parallel(PARALLEL_ATTEMPT);
        let single = Arc::new(SingleLockClient(shared.clone()));
        Ok(Self { single, shared, acquire_many, shutdown: Shutdown::new() })
    }

    /// Completes when the server has closed the session, or immediately if there was no session.
    pub fn shutdown_signal(&self) -> ShutdownSignal {
        self.shutdown.signal().clone()
    }

    /// Fails all requests and starts closing the session.
    fn begin_shutdown(&self) {
        let Some(guard) = self.shutdown.begin() else { return };
        self.shared.step(|state| {
            // A task treats a dropped sender as the manager's closing.
            state.wire.cancellations.clear();
            state.client.close();
        });
        self.shared.wait_began.notify_one();
        if !self.shared.has_nodes_in_flight() {
            return self.shared.close_session(guard);
        }
        let shared = self.shared.clone();
        self.shared.handle.spawn_boxed(async move {
            // Closing the session deletes only the ephemeral nodes, so wait for the persistent
            // ones. Their requests end with the session at the latest.
            while shared.has_nodes_in_flight() {
                sleep(RELEASE_PAUSE).await;
            }
            shared.close_session(guard);
        });
    }

    /// Serves a query from a snapshot of the queues.
    fn query<T: Send + 'static>(
        &self,
        resource: Option<ResourceId>,
        only_waits: bool,
        answer: impl FnOnce(&[QueueSnapshot]) -> T + Send + 'static,
        reply: LockReply<T>,
    ) {
        let shared = self.shared.clone();
        self.shared.handle.spawn_boxed(async move {
            let reading = shared.read_queues(resource.as_ref(), only_waits);
            let snapshots = timeout(QUERY_TIMEOUT, reading).await;
            let snapshots = snapshots.unwrap_or_else(|_| {
                Err(shared.sessions.server.unavailable("the server did not respond within 30 s"))
            });
            reply.send(snapshots.map(|snapshots| answer(&snapshots)));
        });
    }
}

impl SharedManager {
    /// Closes the session. The guard is dropped once the server has acknowledged it.
    fn close_session(&self, guard: ShutdownGuard) {
        let Some(session) = self.sessions.close() else { return };
        let sessions = self.sessions.clone();
        self.handle.spawn_boxed(async move {
            // Keep the session manager alive: the driver needs its thread and tunnel to close the
            // session.
            let _sessions = sessions;
            let mut states = session.client.state_watcher();
            // Dropping the last reference closes the session on the server, which deletes its
            // nodes.
            drop(session);
            while !states.peek_state().is_terminated() {
                states.changed().await;
            }
            drop(guard);
        });
    }

    /// Starts a request. If there is a session and no stale claim, its first message is sent before
    /// this returns, so that consecutive requests are queued in order. A task does the rest, and
    /// its first poll registers the wakers that this poll did not.
    fn start(&self, acquisition: impl Future<Output = ()> + Send + 'static) {
        let _runtime = self.handle.enter();
        let mut acquisition = Box::pin(acquisition);
        if acquisition.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            self.handle.spawn_boxed(acquisition);
        }
    }

    async fn read_queues(
        &self,
        resource: Option<&ResourceId>,
        only_waits: bool,
    ) -> Result<Vec<QueueSnapshot>, LockError> {
        loop {
            let until =
                Instant::now() + QUERY_TIMEOUT.min(self.sessions.server.options.session_timeout);
            let session = self.sessions.session(until).await?;
            let reading = snapshot::read(&session, &self.sessions.server, resource, only_waits);
            let Some(read) = session.until_ended(reading).await else { continue };
            match read {
                Ok(snapshots) => return Ok(snapshots),
                // The driver fails without yielding, so an immediate retry would starve the task
                // that replaces the session.
                Err(error) if ErrorKind::of(&error) == ErrorKind::SessionEnded => {
                    session.ended().await;
                }
                Err(error) => return Err(self.sessions.server.unavailable(&describe(&error))),
            }
        }
    }
}

/// Acquires and releases single locks.
struct SingleLockClient(Arc<SharedManager>);

impl SingleLocks for SingleLockClient {
    fn has_lost(&self, lock_id: &LockId) -> bool {
        self.0.state().client.standing(lock_id) != Some(Standing::Held)
    }

    fn acquire_one(&self, mut request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        request.working_since.get_or_insert_with(clock::now);
        let (cancellation, cancelled) = oneshot::channel();
        let begun = self.0.step(|state| {
            let wait = state.client.begin(self.0.now(), request.clone(), reply)?;
            state.wire.cancellations.insert(wait, cancellation);
            Some(wait)
        });
        let Some(wait) = begun else { return NO_WAIT };
        self.0.start_timer();
        let shared = self.0.clone();
        // If the task is dropped, this reports a lost response.
        let finish = Reply::new(move |result: Result<(), LockError>| {
            shared.step(|state| {
                state.wire.cancellations.remove(&wait);
                state.wire.blocked.remove(&wait);
                if let Err(error) = result {
                    state.client.fail(wait, error);
                }
            });
        });
        let acquisition = Acquisition::new(self.0.clone(), wait, request);
        self.0.start(async move { finish.send(acquisition.run(cancelled).await) });
        wait
    }

    fn release_one(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        let held = shared::take(&mut self.0.state(), lock_id, requester);
        let Some(held) = held else {
            return reply.send(Ok(false));
        };
        let (release, lock_id) = (self.0.release(held), lock_id.clone());
        self.0.handle.spawn_boxed(async move {
            reply.send(match release.await {
                Ok(true) => Ok(true),
                Ok(false) => {
                    let reason = "its session ended before the release was acknowledged".to_owned();
                    Err(LockError::Lost { lock_id, reason })
                }
                Err(error) => Err(error),
            });
        });
    }

    fn cancel_one(&self, wait: WaitId) {
        self.0.state().wire.cancel(wait, LockError::Cancelled);
    }
}

impl LockManager for ZooKeeperLockManager {
    fn is_shared(&self) -> bool {
        true
    }

    fn token_space(&self) -> Option<Arc<str>> {
        self.shared.token_space()
    }

    fn listen(&self, listener: Arc<dyn LockListener>) {
        self.shared.driver().listen(listener);
    }

    fn acquire(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        self.single.acquire_one(request, reply)
    }

    fn acquire_many(&self, requests: Vec<LockRequest>, reply: LockReply<Vec<Grant>>) -> WaitId {
        self.acquire_many.acquire(self.single.clone(), requests, reply)
    }

    fn cancel(&self, wait: WaitId) {
        if !self.acquire_many.cancel(wait) {
            self.single.cancel_one(wait);
        }
    }

    fn release(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        self.single.release_one(lock_id, requester, reply);
    }

    fn release_all(&self, requester: &RequesterId, reply: LockReply<usize>) {
        let held: Vec<_> = self.shared.step(|state| {
            for wait in state.client.waits_of(requester) {
                state.wire.cancel(wait, LockError::Cancelled);
            }
            let locks = state.client.locks_of(requester);
            locks.iter().filter_map(|id| shared::take(state, id, requester)).collect()
        });
        self.shared.release_orphaned(requester);
        // Count the releases before returning, so that closing waits for them.
        let release = |held| self.shared.handle.spawn_boxed(self.shared.release(held));
        let releases: Vec<_> = held.into_iter().map(release).collect();
        self.shared.handle.spawn_boxed(async move {
            let mut answer = Ok(releases.len());
            for release in releases {
                if let Ok(Err(error)) = release.await {
                    answer = Err(error);
                }
            }
            reply.send(answer);
        });
    }

    fn release_orphaned(&self, requester: &RequesterId) {
        self.shared.release_orphaned(requester);
    }

    fn leave_behind(&self, lock_id: &LockId, requester: &RequesterId) {
        let held = shared::take(&mut self.shared.state(), lock_id, requester);
        let Some(held) = held else { return };
        self.shared.remember_paths(requester, held.persistent.iter().cloned().collect());
        // If the deletion fails, the audit removes the node, whose tag it no longer knows.
        self.shared.state().wire.tags.remove(&held.tag);
        self.shared.handle.spawn_boxed(async move {
            let _ = held.session.until_ended(held.session.delete(&held.path)).await;
        });
    }

    fn find_orphaned(&self) {
        self.shared.find_orphaned();
    }

    fn keeps_orphaned(&self) -> bool {
        true
    }

    fn renew(&self, lock_id: &LockId, lease: Duration, reply: LockReply<bool>) {
        let renewed = self.shared.step(|state| {
            state.client.lock(lock_id).filter(|held| held.data.session.is_alive())?;
            let held = state.client.renewed(lock_id, self.shared.now(), lease)?;
            held.details.lease_ms = Some(as_millis_u64(lease));
            Some((held.session.clone(), held.path.clone(), held.details.clone()))
        });
        let Some((session, path, mut details)) = renewed else { return reply.send(Ok(false)) };
        details.token = LockId::parse(lock_id.as_str()).map(|(_, _, token)| token);
        let (shared, lock_id) = (self.shared.clone(), lock_id.clone());
        self.shared.handle.spawn_boxed(async move {
            let data = details.to_bytes();
            let written =
                session.until_ended(session.write(&path, &data)).await.unwrap_or(Ok(false));
            reply.send(match written {
                // The lock may have been lost or released in the meantime.
                Ok(is_there) => {
                    Ok(is_there && shared.state().client.standing(&lock_id) == Some(Standing::Held))
                }
                Err(error) => Err(shared.sessions.server.unavailable(&describe(&error))),
            });
        });
    }

    fn downgrade(
        &self,
        lock_id: &LockId,
        requester: &RequesterId,
        mode: LockMode,
        reply: LockReply<Option<Grant>>,
    ) {
        // A multi-op transaction cannot be used, because it does not return the transaction id that
        // serves as the token.
        let manager = (&*self.shared, self.single.clone() as _);
        downgrade::acquire_then_release(manager, (lock_id, requester), mode, reply);
    }

    fn status(&self, resource: Option<ResourceId>, reply: LockReply<Vec<LockInfo>>) {
        let infos =
            |snapshots: &[QueueSnapshot]| snapshots.iter().flat_map(QueueSnapshot::infos).collect();
        self.query(resource, false, infos, reply);
    }

    /// Opens a session if there is none.
    fn reach(&self, within: Duration, reply: LockReply<()>) {
        let shared = self.shared.clone();
        self.shared.handle.spawn_boxed(async move {
            reply.send(shared.sessions.session(Instant::now() + within).await.map(|_| ()));
        });
    }

    fn wait_for_graph(&self, reply: LockReply<WaitForGraph>) {
        self.query(None, true, snapshot::wait_for, reply);
    }

    fn held_here(&self) -> Vec<(Grant, RequesterId)> {
        let state = self.shared.state();
        let held = state.client.locks().filter(|(_, held)| held.standing == Standing::Held);
        held.map(|(_, held)| (held.data.grant.clone(), held.request.requester.clone())).collect()
    }

    fn deadlocks(&self) -> Vec<Deadlock> {
        self.shared.state().client.deadlocks()
    }

    fn close(&self) {
        self.begin_shutdown();
        // If the server does not respond, the session eventually expires.
        self.shutdown.signal().wait(CLOSE_TIMEOUT);
    }
}

impl Drop for ZooKeeperLockManager {
    fn drop(&mut self) {
        self.begin_shutdown();
    }
}
