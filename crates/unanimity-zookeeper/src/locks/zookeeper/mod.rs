//! Locks in `ZooKeeper`, shared by all processes that use it.
//!
//! A request creates an ephemeral sequential node in each resource's container. `queue` determines
//! from the node names which nodes hold the lock. `acquisition` drives a request to completion,
//! `batch` creates its `lock_node`s, and `grant` waits for one that is blocked. `containers` has
//! their parents. `shared` has the nodes of this process's locks, and handles their release and
//! loss; `orphans` handles those of dead processes, and `presence` finds silent ones.
//! `kept` lends kept locks to transactions, and writes their nodes in shared requests.
//! `restoring` replaces the locks that the ensemble has lost with its data.
//! `session_manager` opens each `session` of the `session_pool` and detects when it ends, and
//! `tunnel` encrypts its connections. `snapshot` reads all queues for status queries, and
//! `detector` searches them for deadlocks. The driver's lock recipe is not used, because it leaks
//! nodes when cancelled and has no lock modes.
//!
//! Invariants: the nodes are the source of truth for lock ownership. A held lock has a node whose
//! session is valid by the local clock. The audit deletes this process's nodes that belong to no
//! request.

mod acquisition;
mod batch;
mod containers;
mod detector;
mod grant;
mod kept;
mod lock_node;
mod no_delay;
mod node_data;
mod options;
mod orphans;
mod path;
mod presence;
mod queue;
mod restoring;
mod session;
mod session_manager;
mod session_pool;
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
use crate::protocol::lock_table::owners::are_rivals;

use self::acquisition::{Acquisition, Call};
use self::kept::Released;
use self::node_data::{Details, as_millis_u64};
use self::options::Server;
pub use self::options::{ZooKeeperCredentials, ZooKeeperOptions, ZooKeeperTlsFiles};
use self::session::{ErrorKind, describe};
use self::session_manager::SessionManager;
use self::shared::{HeldLock, SharedManager};
use self::snapshot::QueueSnapshot;
use super::acquire_many::SingleLocks;
use super::client::{NO_WAIT, Wire};
use super::downgrade;
use super::shutdown::{Shutdown, ShutdownGuard, ShutdownSignal};
use super::{
    Acquired, LockListener, LockManager, LockReply, LockRequest, OpenLock, Owner, Terms,
    WaitForGraph, WaitId,
};

/// The timeout for lock queries.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often closing checks for persistent nodes in flight.
const RELEASE_PAUSE: Duration = Duration::from_millis(2);

/// A lock manager backed by `ZooKeeper`.
pub struct ZooKeeperLockManager {
    shared: Arc<SharedManager>,
    shutdown: Shutdown,
}

impl ZooKeeperLockManager {
    /// Creates a manager whose tasks run on `handle`. It connects on first use.
    pub fn new(options: ZooKeeperOptions, handle: Handle) -> Result<Self, LockError> {
        let server = Arc::new(Server::parse(options)?);
        Ok(Self { shared: SharedManager::new(server, handle)?, shutdown: Shutdown::new() })
    }

    /// Completes when the server has closed the session, or immediately if there was no session.
    pub fn shutdown_signal(&self) -> ShutdownSignal {
        self.shutdown.signal().clone()
    }

    fn single(&self) -> SingleLockClient {
        SingleLockClient(Arc::clone(&self.shared))
    }

    /// Fails all requests and starts closing the session.
    fn begin_shutdown(&self) {
        let Some(guard) = self.shutdown.begin() else { return };
        self.shared.step_kept(|state| {
            if let Some(keeper) = &mut state.wire.keeper {
                keeper.close();
            }
            // A task treats a dropped sender as the manager's closing.
            state.wire.cancellations.clear();
            state.client.close();
        });
        self.shared.wait_began.notify_one();
        if !self.shared.has_nodes_in_flight() {
            return self.shared.close_sessions(guard);
        }
        let shared = self.shared.clone();
        self.shared.handle.spawn_boxed(async move {
            // Closing the session deletes only the ephemeral nodes, so wait for the persistent
            // ones. Their requests end with the session at the latest.
            while shared.has_nodes_in_flight() {
                sleep(RELEASE_PAUSE).await;
            }
            shared.close_sessions(guard);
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
            let reading = async {
                shared.reveal(resource.as_ref()).await;
                shared.read_queues(resource.as_ref(), only_waits).await
            };
            let snapshots = timeout(QUERY_TIMEOUT, reading).await;
            let snapshots = snapshots.unwrap_or_else(|_| {
                Err(shared.sessions.server.unavailable("the server did not respond within 30 s"))
            });
            reply.send(snapshots.map(|snapshots| answer(&snapshots)));
        });
    }
}

impl SharedManager {
    /// Closes the sessions. The guard is dropped once the server has acknowledged it.
    fn close_sessions(&self, guard: ShutdownGuard) {
        let guard = Arc::new(guard);
        for sessions in self.pool.take_all() {
            self.close_session(sessions, Some(Arc::clone(&guard)));
        }
    }

    fn close_session(&self, sessions: Arc<SessionManager>, guard: Option<Arc<ShutdownGuard>>) {
        let Some(session) = sessions.close() else { return };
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

    /// Starts a request or a release. If there is a session and no stale claim, its first message
    /// is sent before this returns, so that consecutive calls reach the server in order. A task
    /// does the rest, and its first poll registers the wakers that this poll did not.
    fn start(&self, work: impl Future<Output = ()> + Send + 'static) {
        let _runtime = self.handle.enter();
        let mut work = Box::pin(work);
        if work.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            self.handle.spawn_boxed(work);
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

impl SharedManager {
    fn acquire(
        self: &Arc<Self>,
        mut requests: Vec<LockRequest>,
        terms: Terms,
        reply: LockReply<Acquired>,
    ) -> WaitId {
        let now = clock::now();
        for request in &mut requests {
            request.working_since.get_or_insert(now);
        }
        let Some(first) = requests.first() else {
            reply.send(Ok(Acquired { grants: Vec::new(), is_confirmed: false }));
            return NO_WAIT;
        };
        let lease = requests.iter().filter_map(|request| request.lease).min();
        let request = LockRequest { lease, ..first.clone() };
        self.start_timer();
        let begun = self.step_kept(|state| {
            let wait = state.client.begin(self.now(), request, reply)?;
            self.submit(state, Call { wait, requests, terms, started: Instant::now() });
            Some(wait)
        });
        begun.unwrap_or(NO_WAIT)
    }

    /// Starts a request for nodes of its own. `cancelled` is in the table's cancellations.
    fn send_call(self: &Arc<Self>, call: Call, cancelled: oneshot::Receiver<LockError>) {
        let (shared, wait) = (self.clone(), call.wait);
        // If the task is dropped, this reports a lost response.
        let finish = Reply::new(move |result: Result<(), LockError>| {
            shared.step(|state| {
                state.wire.cancellations.remove(&wait);
                state.wire.blocked.remove(&wait);
                state.wire.stalled.remove(&wait);
                if let Err(error) = result {
                    state.client.fail(wait, error);
                }
            });
        });
        let acquisition = Acquisition::new(self.clone(), call);
        self.start(async move { finish.send(acquisition.run(cancelled).await) });
    }

    fn leave_behind(self: &Arc<Self>, lock_id: &LockId, requester: &RequesterId) {
        let held = self.step_kept(|state| {
            let held = shared::take(state, lock_id, requester)?.data;
            if let Some(keeper) = &mut state.wire.keeper {
                keeper.leave_behind(lock_id);
            }
            held
        });
        if let Some(held) = held {
            self.orphan(held);
        }
    }

    /// Deletes a lock's ephemeral node, and keeps its companion.
    fn orphan(&self, held: Arc<HeldLock>) {
        self.remember_paths(&held.details.requester, held.companion.iter().cloned().collect());
        // If the deletion fails, the audit removes the node, whose tag it no longer knows.
        self.state().wire.tags.remove(&held.tag);
        self.handle.spawn_boxed(async move {
            let session = &held.room.session;
            let _ = session.until_ended(session.delete(&held.path)).await;
        });
    }

    fn release_many(
        self: &Arc<Self>,
        requester: &RequesterId,
        locks: Vec<(LockId, LockReply<bool>)>,
    ) {
        let (mut held, mut replies) = (Vec::new(), Vec::new());
        let ids: Vec<LockId> = locks.iter().map(|(lock_id, _)| lock_id.clone()).collect();
        let released = self.step_kept(|state| self.give_up(state, requester, &ids));
        for ((lock_id, reply), released) in locks.into_iter().zip(released) {
            match released {
                Released::Node(taken) => {
                    // After a pause of this process, a release can overtake the report of a loss.
                    replies.push((lock_id, taken.room.session.is_alive(), reply));
                    held.push(taken);
                }
                Released::Done { was_held } => reply.send(Ok(was_held)),
            }
        }
        let release = self.release(held);
        self.start(async move {
            for ((lock_id, was_held, reply), released) in replies.into_iter().zip(release.await) {
                let reason = || "its session ended before the release was acknowledged".to_owned();
                reply.send(match released {
                    Ok(false) | Err(_) if !was_held => Ok(false),
                    Ok(false) => Err(LockError::Lost { lock_id, reason: reason() }),
                    released => released,
                });
            }
        });
    }
}

/// Acquires and releases single locks.
struct SingleLockClient(Arc<SharedManager>);

impl SingleLocks for SingleLockClient {
    fn acquire_one(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        let only = |acquired: Result<Acquired, LockError>| {
            acquired?.grants.pop().ok_or(LockError::Cancelled)
        };
        self.0.acquire(vec![request], Terms::default(), reply.from_answer(only))
    }

    fn release_one(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        self.0.release_many(requester, vec![(lock_id.clone(), reply)]);
    }

    fn cancel_one(&self, wait: WaitId) {
        self.0.step_kept(|state| self.0.cancel(state, wait));
    }
}

impl ZooKeeperLockManager {
    /// Releases a requester's locks and ends its waits, except those of the owner's namesakes.
    fn release_by_name(
        &self,
        requester: &RequesterId,
        owner: Option<Owner>,
        reply: LockReply<usize>,
    ) {
        let is_own = |request: &LockRequest| !are_rivals(owner, request.owner);
        let released = self.shared.step_kept(|state| {
            for wait in state.client.waits_of(requester) {
                if state.client.wait(wait).is_some_and(|wait| is_own(&wait.request)) {
                    self.shared.cancel(state, wait);
                }
            }
            let mut locks = state.client.locks_of(requester);
            locks.retain(|id| state.client.lock(id).is_some_and(|held| is_own(&held.request)));
            self.shared.give_up(state, requester, &locks)
        });
        let (mut held, mut count) = (Vec::new(), 0);
        for released in released {
            match released {
                Released::Node(node) => held.push(node),
                Released::Done { was_held } => count += usize::from(was_held),
            }
        }
        self.shared.release_orphaned(requester, owner, None);
        let release = self.shared.release(held);
        self.shared.start(async move {
            let released: Result<Vec<bool>, LockError> = release.await.into_iter().collect();
            reply.send(released.map(|all| count + all.len()));
        });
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
        self.single().acquire_one(request, reply)
    }

    fn acquire_many(&self, requests: Vec<LockRequest>, reply: LockReply<Vec<Grant>>) -> WaitId {
        let grants = |acquired: Result<Acquired, LockError>| acquired.map(|it| it.grants);
        self.shared.acquire(requests, Terms::default(), reply.from_answer(grants))
    }

    fn acquire_on_terms(
        &self,
        requests: Vec<LockRequest>,
        terms: Terms,
        reply: LockReply<Acquired>,
    ) -> WaitId {
        self.shared.acquire(requests, terms, reply)
    }

    fn is_held(&self, lock_id: &LockId) -> bool {
        let state = self.shared.state();
        let held = state.client.lock(lock_id).filter(|held| held.standing == Standing::Held);
        let lender = state.wire.keeper.as_ref().map(|keeper| &keeper.session);
        let session = held.and_then(|it| it.data.as_ref().map(|it| &it.room.session).or(lender));
        session.is_some_and(|session| session.is_alive())
    }

    fn cancel(&self, wait: WaitId) {
        self.single().cancel_one(wait);
    }

    fn release(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        self.single().release_one(lock_id, requester, reply);
    }

    fn release_many(&self, requester: &RequesterId, locks: Vec<(LockId, LockReply<bool>)>) {
        self.shared.release_many(requester, locks);
    }

    fn release_all(&self, requester: &RequesterId, reply: LockReply<usize>) {
        self.release_by_name(requester, None, reply);
    }

    fn release_all_of(&self, requester: &RequesterId, owner: Owner, reply: LockReply<usize>) {
        self.release_by_name(requester, Some(owner), reply);
    }

    fn release_orphaned(&self, requester: &RequesterId, owner: Owner, only: Option<&[LockId]>) {
        self.shared.release_orphaned(requester, Some(owner), only);
    }

    fn leave_behind(&self, lock_id: &LockId, requester: &RequesterId) {
        self.shared.leave_behind(lock_id, requester);
    }

    fn restore(&self, held: Vec<OpenLock>) {
        self.shared.restore(held);
    }

    fn orphans_on_request(&self) -> bool {
        true
    }

    fn find_orphaned(&self) {
        self.shared.find_orphaned();
    }

    fn keeps_orphaned(&self) -> bool {
        true
    }

    fn renew(&self, lock_id: &LockId, lease: Duration, reply: LockReply<bool>) {
        let renewed = self.shared.step(|state| {
            let held = state.client.lock(lock_id)?.data.clone();
            let held = held.filter(|held| held.room.session.is_alive())?;
            state.client.renewed(lock_id, self.shared.now(), lease)?;
            let (lease_ms, token) = (Some(as_millis_u64(lease)), Some(held.grant.fencing_token));
            let details = Details { lease_ms, token, ..held.details.clone() };
            Some((held.room.session.clone(), held.path.clone(), details))
        });
        let Some((session, path, details)) = renewed else { return reply.send(Ok(false)) };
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
        let manager = (&*self.shared, Arc::new(self.single()) as _);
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
        let listed = held.filter_map(|(lock_id, held)| {
            let borrowed = || state.wire.keeper.as_ref()?.grant(lock_id);
            let grant = held.data.as_ref().map(|it| &it.grant).or_else(borrowed)?;
            Some((grant.clone(), held.request.requester.clone()))
        });
        listed.collect()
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
