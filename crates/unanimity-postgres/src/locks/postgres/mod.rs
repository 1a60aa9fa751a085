//! Locks in a PostgreSQL database, shared by all processes that use it.
//!
//! The locking rules run in the database, next to the data (`db/migrations/postgres`): the
//! transaction that unblocks a waiting request also grants it. `shared` ties this process's
//! requests and locks to a session. Each `worker` sends `command`s from the `queue` on one
//! connection, `response` applies the results, and `query` performs reads. `release_delay` lets a
//! release travel with the next request. `session` receives grant notifications, and `heartbeat`
//! keeps the session alive. `maintenance` cleans up dead sessions and detects deadlocks.
//! `connection` opens connections. `kept` lends kept locks to transactions.
//!
//! Invariants: the rows are the source of truth for lock ownership. A holder loses a lock by its
//! own clock before another requester can be granted that lock.
//!
//! All tasks use the connection that the process shares with its journal. Workers and maintenance
//! open dedicated ones while they are busy, if the server has room.

mod command;
mod connection;
mod heartbeat;
mod kept;
mod maintenance;
mod query;
mod queue;
mod release_delay;
mod response;
mod session;
mod shared;
mod worker;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::{JoinHandle, JoinSet};

pub use self::query::{LockTables, read_tables};

use self::command::{Command, Confirmation, QueryKind, Renewal};
use self::shared::Inner;
use super::acquire_many::{AcquireMany, Deferred, SingleLocks};
use super::client::{Wire, run_timer};
use super::downgrade;
use super::heartbeat::Heartbeats;
use super::shutdown::{Shutdown, ShutdownSignal};
use super::{
    Acquired, Deadlock, Grant, LockError, LockId, LockInfo, LockListener, LockManager, LockMode,
    LockReply, LockRequest, Owner, RequesterId, ResourceId, Terms, WaitForGraph, WaitId,
};
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::db::postgres::Server;
use crate::protocol::kept_locks::Periods;
use crate::protocol::lock_client::{EndReason, Standing};
use crate::protocol::lock_table::owners::are_rivals;

/// The manager's name in error messages.
const NAME: &str = "the PostgreSQL lock manager";
/// A manager that is idle for this long ends its session and closes its connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(300);
/// How long closing waits for in-flight requests, and then again for the session to end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Lock manager options.
#[derive(Clone, Copy, Debug)]
pub struct PostgresLockOptions {
    /// A process that sends no heartbeat for this long loses its locks. Must be at least 300 ms.
    pub session_timeout: Duration,
    /// How often to check for deadlocks while a request is waiting. A new wait that may complete a
    /// cycle is checked immediately.
    pub detection_interval: Duration,
    /// Whether to detect deadlocks. If not, a deadlock lasts until a waiter times out.
    pub detects: bool,
    /// The maximum number of dedicated connections for requests and releases. They are open only
    /// under load.
    pub connections: usize,
    /// The time limits of kept locks.
    pub periods: Periods,
}

impl Default for PostgresLockOptions {
    fn default() -> Self {
        Self {
            session_timeout: Duration::from_secs(10),
            detection_interval: Duration::from_secs(1),
            detects: true,
            connections: 2,
            periods: Periods::default(),
        }
    }
}

/// A lock manager backed by a PostgreSQL database.
pub struct PostgresLockManager {
    inner: Arc<Inner>,
    handle: Handle,
    running: Mutex<Option<JoinHandle<()>>>,
    acquire_many: AcquireMany,
    shutdown: Shutdown,
}

impl PostgresLockManager {
    /// Creates a manager for the database at `dsn`. Its tasks run on `handle`, and it connects on
    /// first use.
    pub fn new(dsn: &str, options: PostgresLockOptions, handle: Handle) -> Result<Self, LockError> {
        let invalid = |message: String| LockError::Invalid { message };
        if options.session_timeout < Duration::from_millis(300)
            || options.detection_interval < Duration::from_millis(10)
            || !(1..=64).contains(&options.connections)
        {
            return Err(invalid(format!(
                "{NAME} requires a session_timeout of at least 300 ms, a detection_interval of \
                 at least 10 ms and 1 to 64 connections, got {:?}, {:?} and {}",
                options.session_timeout, options.detection_interval, options.connections
            )));
        }
        let server = Server::parse(dsn, NAME).map_err(|error| invalid(error.to_string()))?;
        let inner = Arc::new(Inner::new(server, options).map_err(invalid)?);
        let acquire_many = AcquireMany::default();
        let (running, shutdown) = (Mutex::new(None), Shutdown::new());
        Ok(Self { inner, handle, running, acquire_many, shutdown })
    }

    /// Starts the tasks on first use.
    fn start(&self) {
        let mut running = lock(&self.running);
        if running.is_none() && !self.inner.is_closing() {
            *running = Some(self.handle.spawn_boxed(run(self.inner.clone())));
        }
    }

    /// Completes when the server has released this process's locks, or the attempt has been
    /// abandoned.
    pub fn shutdown_signal(&self) -> ShutdownSignal {
        self.shutdown.signal().clone()
    }

    /// Fails all requests and starts ending the session.
    fn begin_shutdown(&self) {
        let Some(guard) = self.shutdown.begin() else { return };
        let inner = self.inner.clone();
        inner.step_kept(|state| {
            inner.close_keeper(state);
            inner.is_closing.send_replace(true);
            state.client.close()
        });
        let running = lock(&self.running).take();
        self.handle.spawn_boxed(async move {
            if let Some(running) = running {
                let _ = running.await;
            }
            inner.fail_queued();
            drop(guard);
        });
    }

    /// Releases a requester's locks and ends its waits, except those of the owner's namesakes.
    fn release_by_name(
        &self,
        requester: &RequesterId,
        owner: Option<Owner>,
        reply: LockReply<usize>,
    ) {
        let is_own = |request: &LockRequest| !are_rivals(owner, request.owner);
        let (inner, mut given_up) = (&self.inner, 0);
        let waiting = inner.state().wire.keeper.as_ref().and_then(|keeper| {
            keeper.call_of(requester).filter(|call| is_own(&call.requests()[0])).map(Deferred::wait)
        });
        if let Some(wait) = waiting {
            self.cancel(wait);
        }
        inner.step_kept(|state| {
            for lock_id in state.client.locks_of(requester) {
                if state.client.lock(&lock_id).is_some_and(|held| is_own(&held.request)) {
                    match inner.give_up(state, (&lock_id, requester), true) {
                        Some(was_held) => given_up += usize::from(was_held),
                        None => _ = state.client.begin_release(inner.now(), &lock_id, requester),
                    }
                }
            }
            for wait in state.client.waits_of(requester) {
                if state.client.wait(wait).is_some_and(|wait| is_own(&wait.request)) {
                    state.client.end(self.inner.now(), wait, EndReason::Abandoned);
                }
            }
        });
        let add = move |count: Result<usize, LockError>| count.map(|count| count + given_up);
        self.query(QueryKind::ReleaseAll(requester.clone(), owner, reply.from_answer(add)), None);
    }

    fn submit(
        &self,
        requests: Vec<LockRequest>,
        terms: &Terms,
        reply: LockReply<Vec<Grant>>,
    ) -> WaitId {
        self.start();
        self.inner.submit(terms, || self.acquire_many.defer(self.inner.clone(), requests, reply))
    }

    fn query(&self, kind: QueryKind, resource: Option<&ResourceId>) {
        if self.inner.is_closing() {
            return kind.fail(LockError::Closed);
        }
        self.start();
        self.inner.enqueue(resource.cloned(), Command::query(kind), None);
    }
}

/// Runs until the manager is closed. While the manager is idle, it has no session and no
/// connections.
async fn run(inner: Arc<Inner>) {
    let mut timer = JoinSet::new();
    timer.spawn_boxed(run_timer(Arc::downgrade(&inner)));
    while !inner.is_closing() {
        inner.used().await;
        if !inner.is_closing() {
            run_session(&inner).await;
        }
    }
}

/// Runs all tasks until the manager is closed or idle, then ends the session.
async fn run_session(inner: &Arc<Inner>) {
    inner.is_idle.send_replace(false);
    let mut tasks = JoinSet::new();
    let heartbeats = Heartbeats::start(&Handle::current());
    tasks.spawn_on(heartbeat::run(inner.clone()), &heartbeats.handle);
    for index in 0..inner.options.connections {
        tasks.spawn_boxed(worker::run(inner.clone(), index));
    }
    tasks.spawn_boxed(maintenance::run(inner.clone()));
    tasks.spawn_boxed(inner.clone().run_ticks());
    tasks.spawn_boxed(stop_when_idle(inner.clone()));
    let connection = session::run(inner).await;
    // An in-flight request must not be granted after the session ends.
    let joining = async { while tasks.join_next().await.is_some() {} };
    let is_aborted = tokio::time::timeout(CLOSE_TIMEOUT, joining).await.is_err();
    tasks.shutdown().await;
    if is_aborted {
        inner.abandon_jobs();
    }
    inner.queue.reset();
    let Some(connection) = connection else { return };
    if inner.is_closing() {
        // If this fails, an engine releases the orphaned locks.
        let releasing = worker::send_releases(inner, &connection);
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, releasing).await;
    } else {
        if !inner.is_unused() {
            // A lock was granted or requested at the last moment, so keep the session.
            return;
        }
        inner
            .session_id()
            .into_iter()
            .for_each(|id| inner.lose_session(id, "the session was idle"));
    }
    let mut sessions = inner.state().wire.ended.clone();
    sessions.extend(inner.session_id());
    for id in sessions {
        // If this fails, other processes clean up the session.
        let ended = tokio::time::timeout(CLOSE_TIMEOUT, session::end(&connection, id)).await;
        if matches!(ended, Ok(Ok(()))) {
            inner.state().wire.ended.retain(|other| *other != id);
        }
    }
}

async fn stop_when_idle(inner: Arc<Inner>) {
    tokio::select! {
        () = inner.unused_for(IDLE_TIMEOUT) => { inner.is_idle.send_replace(true); }
        () = inner.closing() => {}
    }
}

impl LockManager for PostgresLockManager {
    fn is_shared(&self) -> bool {
        true
    }

    fn token_space(&self) -> Option<Arc<str>> {
        crate::base::sync::lock(&self.inner.token_space).clone()
    }

    fn listen(&self, listener: Arc<dyn LockListener>) {
        self.inner.driver.listen(listener);
        if self.inner.session_id().is_some() {
            // The listener has missed the session's first sweep.
            self.find_orphaned();
        }
    }

    fn acquire(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        self.start();
        self.inner.contest(&request);
        self.inner.acquire_one(request, reply)
    }

    fn acquire_many(&self, requests: Vec<LockRequest>, reply: LockReply<Vec<Grant>>) -> WaitId {
        self.submit(requests, &Terms::default(), reply)
    }

    fn acquire_on_terms(
        &self,
        requests: Vec<LockRequest>,
        terms: Terms,
        reply: LockReply<Acquired>,
    ) -> WaitId {
        let under = terms.under.clone();
        let is_confirmed = Arc::new(AtomicBool::new(false));
        let can_confirm = (1..=queue::CONFIRMED_MAX).contains(&under.len());
        let confirmation = requests.first().filter(|_| can_confirm).map(|first| {
            let with = (first.requester.clone(), requests.len());
            let is_confirmed = Arc::clone(&is_confirmed);
            (first.resource.clone(), Confirmation { locks: under.clone(), with, is_confirmed })
        });
        let inner = Arc::clone(&self.inner);
        let reply = reply.from_answer(move |granted: Result<Vec<Grant>, LockError>| {
            // The grants may be from a later session than the confirmation.
            let is_held = |id: &LockId| inner.state().client.is_held(inner.now(), id);
            let is_confirmed = is_confirmed.load(Ordering::Acquire) && under.iter().all(is_held);
            granted.map(|grants| Acquired { grants, is_confirmed })
        });
        let Some((resource, confirmation)) = confirmation else {
            return self.submit(requests, &terms, reply);
        };
        let mut wait = AcquireMany::NO_WAIT;
        self.inner.queue.together(|| {
            wait = self.submit(requests, &terms, reply);
            self.inner.enqueue(Some(resource), Command::Confirm(confirmation), None);
        });
        wait
    }

    fn is_held(&self, lock_id: &LockId) -> bool {
        self.inner.state().client.is_held(self.inner.now(), lock_id)
    }

    fn cancel(&self, wait: WaitId) {
        if self.acquire_many.cancel(wait) {
            self.inner.withdraw(wait);
        } else {
            self.inner.cancel_one(wait);
        }
    }

    fn release(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        self.start();
        self.inner.release(requester, vec![(lock_id.clone(), reply)], (false, true));
    }

    fn release_many(&self, requester: &RequesterId, locks: Vec<(LockId, LockReply<bool>)>) {
        self.start();
        self.inner.release(requester, locks, (true, true));
    }

    fn release_all(&self, requester: &RequesterId, reply: LockReply<usize>) {
        self.release_by_name(requester, None, reply);
    }

    fn release_all_of(&self, requester: &RequesterId, owner: Owner, reply: LockReply<usize>) {
        self.release_by_name(requester, Some(owner), reply);
    }

    fn release_orphaned(&self, requester: &RequesterId, owner: Owner, only: Option<&[LockId]>) {
        let only = only.map(<[LockId]>::to_vec);
        self.query(QueryKind::ReleaseOrphaned(requester.clone(), owner, only), None);
    }

    fn leave_behind(&self, lock_id: &LockId, requester: &RequesterId) {
        self.inner.leave_behind(lock_id, requester);
    }

    fn find_orphaned(&self) {
        self.start();
        self.inner.request_sweep();
    }

    fn keeps_orphaned(&self) -> bool {
        true
    }

    fn renew(&self, lock_id: &LockId, lease: Duration, reply: LockReply<bool>) {
        let standing = self.inner.state().client.standing(lock_id);
        let parts = LockId::parse(lock_id.as_str()).filter(|_| standing != Some(Standing::Lost));
        let Some((resource, ..)) = parts else { return reply.send(Ok(false)) };
        self.inner.reveal(Some(&resource));
        let renewal = Renewal { lock_id: lock_id.clone(), lease, was_held: standing.is_some() };
        self.query(QueryKind::Renew(renewal, reply), Some(&resource));
    }

    fn downgrade(
        &self,
        lock_id: &LockId,
        requester: &RequesterId,
        mode: LockMode,
        reply: LockReply<Option<Grant>>,
    ) {
        if let Some((resource, ..)) = LockId::parse(lock_id.as_str()) {
            self.inner.reveal(Some(&resource));
        }
        let manager = (&*self.inner, self.inner.clone() as _);
        downgrade::acquire_then_release(manager, (lock_id, requester), mode, reply);
    }

    fn status(&self, resource: Option<ResourceId>, reply: LockReply<Vec<LockInfo>>) {
        let queue_of = resource.clone();
        self.inner.reveal(resource.as_ref());
        self.query(QueryKind::Status(resource, reply), queue_of.as_ref());
    }

    fn wait_for_graph(&self, reply: LockReply<WaitForGraph>) {
        self.inner.reveal(None);
        self.query(QueryKind::Graph(reply), None);
    }

    /// Leaves the kept locks alone.
    fn reach(&self, _within: Duration, reply: LockReply<()>) {
        let reached = |graph: Result<WaitForGraph, LockError>| graph.map(drop);
        self.query(QueryKind::Graph(reply.from_answer(reached)), None);
    }

    fn was_denied(&self) -> bool {
        self.inner.was_denied.load(Ordering::Relaxed)
    }

    fn deadlocks(&self) -> Vec<Deadlock> {
        self.inner.state().client.deadlocks()
    }

    fn close(&self) {
        self.begin_shutdown();
        // If this times out, the shutdown continues in the background.
        self.shutdown.signal().wait(2 * CLOSE_TIMEOUT);
        self.inner.fail_queued();
    }
}

impl Drop for PostgresLockManager {
    fn drop(&mut self) {
        self.begin_shutdown();
    }
}
