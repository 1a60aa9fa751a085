//! State shared by a manager's tasks, and the queueing of commands for its workers.
//!
//! The session that this process's requests and locks belong to. `protocol::lock_client` has the
//! requests and locks themselves.
//! Invariant: a response or heartbeat from a session that has ended changes nothing, except that
//! its request is resent.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};

use super::PostgresLockOptions;
use super::command::Command;
use super::connection::{Connection, QueryError};
use super::kept::{Keeper, YIELD_TIME};
use super::queue::{CommandQueue, RESOURCES_MAX};
use super::release_delay::{GUARD_DELAY, ReleaseDelay};
use crate::base::sync::lock;
use crate::db::postgres::Server;
use crate::locks::acquire_many::{Deferred, SingleLocks};
use crate::locks::client::{self, Driver, NO_WAIT, Wire};
use crate::locks::heartbeat::describe_pause;
use crate::locks::{
    Grant, LockError, LockId, LockReply, LockRequest, RequesterId, ResourceId, WaitId,
};
use crate::model::time::Timestamp;
use crate::protocol::lock_block::is_guard;
use crate::protocol::lock_client::{self, EndReason, Stage, Timeouts, Validity, Verdict};

/// The reason reported when the server has ended a session.
pub(super) const SESSION_EXPIRED: &str = "its session expired after missing heartbeats";

pub(super) struct Inner {
    pub(super) server: Server,
    pub(super) options: PostgresLockOptions,
    /// The prefix of this manager's wait names.
    pub(super) instance: String,
    pub(super) driver: Driver<Self>,
    pub(super) queue: CommandQueue,
    /// The id of the current session.
    pub(super) session: watch::Sender<Option<i64>>,
    pub(super) is_closing: watch::Sender<bool>,
    /// Whether the tasks must stop because the manager is idle.
    pub(super) is_idle: watch::Sender<bool>,
    /// The connection that receives notifications. Other tasks share it under light load.
    pub(super) session_connection: Mutex<Weak<Connection>>,
    /// The total number of commands queued so far.
    commands: AtomicU64,
    /// Wakes an idle manager.
    is_used: Notify,
    /// Wakes the deadlock detector.
    pub(super) wait_began: Notify,
    /// Wakes a session that has to poll for its grants.
    pub(super) grant_awaited: Notify,
    /// Wakes the timer of the kept locks.
    pub(super) has_kept: Notify,
    /// Whether the next maintenance pass must sweep everything.
    pub(super) is_sweep_requested: AtomicBool,
    /// Whether a listener's journal may have orphaned locks, so that another sweep is needed.
    pub(super) has_orphaned: AtomicBool,
    /// Whether the latest failure was a missing privilege.
    pub(super) was_denied: AtomicBool,
    pub(super) token_space: Mutex<Option<Arc<str>>>,
}

impl Inner {
    /// Creates the state for a new manager, without connecting.
    pub(super) fn new(server: Server, options: PostgresLockOptions) -> Result<Self, String> {
        let random = getrandom::u64().map_err(|error| error.to_string())?;
        let name = format!("PostgreSQL at {}", server.label);
        let timeouts = Timeouts::Client { queue_within: options.session_timeout };
        Ok(Self {
            server,
            options,
            instance: format!("{random:016x}"),
            driver: Driver::new(name, timeouts, WaitId(1), Sessions::default()),
            queue: CommandQueue::new(options.connections),
            session: watch::Sender::new(None),
            is_closing: watch::Sender::new(false),
            is_idle: watch::Sender::new(false),
            session_connection: Mutex::default(),
            commands: AtomicU64::new(0),
            is_used: Notify::new(),
            wait_began: Notify::new(),
            grant_awaited: Notify::new(),
            has_kept: Notify::new(),
            is_sweep_requested: AtomicBool::new(false),
            has_orphaned: AtomicBool::new(false),
            was_denied: AtomicBool::new(false),
            token_space: Mutex::default(),
        })
    }

    pub(super) fn session_id(&self) -> Option<i64> {
        *self.session.borrow()
    }

    pub(super) async fn session_begins(&self) {
        // The sender lives as long as `self`.
        let _ = self.session.subscribe().wait_for(Option::is_some).await;
    }

    pub(super) async fn session_ends(&self, session: i64) {
        let _ = self.session.subscribe().wait_for(|current| *current != Some(session)).await;
    }

    pub(super) fn is_closing(&self) -> bool {
        *self.is_closing.borrow()
    }

    pub(super) async fn closing(&self) {
        let _ = self.is_closing.subscribe().wait_for(|is_closing| *is_closing).await;
    }

    /// Whether the tasks must stop.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_closing() || *self.is_idle.borrow()
    }

    pub(super) async fn stopping(&self) {
        let mut resting = self.is_idle.subscribe();
        tokio::select! {
            () = self.closing() => {}
            _ = resting.wait_for(|is_idle| *is_idle) => {}
        }
    }

    /// Runs `work`, or returns `None` if the tasks must stop first.
    pub(super) async fn until_stopping<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            result = work => Some(result),
            () = self.stopping() => None,
        }
    }

    /// Whether this process has no locks, no waits, no queued commands, and no orphaned locks to
    /// report.
    pub(super) fn is_unused(&self) -> bool {
        let state = self.state();
        state.client.is_idle()
            && state.wire.keeper.as_ref().is_none_or(|keeper| keeper.machine.is_idle())
            && !self.has_orphaned.load(Ordering::Relaxed)
            && self.queue.is_empty()
    }

    /// Completes once the manager has been idle for between `time` and twice `time`.
    pub(super) async fn unused_for(&self, time: Duration) {
        loop {
            let before = self.commands.load(Ordering::Relaxed);
            tokio::time::sleep(time).await;
            if self.commands.load(Ordering::Relaxed) == before && self.is_unused() {
                return;
            }
        }
    }

    /// Completes when the manager is used or closed.
    pub(super) async fn used(&self) {
        while self.is_unused() && !self.is_closing() {
            tokio::select! {
                () = self.is_used.notified() => {}
                () = self.closing() => {}
            }
        }
    }

    /// The connection that receives notifications, for statements that need no transaction.
    pub(super) fn session_connection(&self) -> Option<Arc<Connection>> {
        let connection = lock(&self.session_connection).upgrade();
        connection.filter(|connection| !connection.client.is_closed())
    }

    /// Keeps the manager active until it has looked for orphaned locks.
    pub(super) fn request_sweep(&self) {
        self.has_orphaned.store(true, Ordering::Relaxed);
        self.is_sweep_requested.store(true, Ordering::Relaxed);
        self.wait_began.notify_one();
        self.is_used.notify_one();
    }

    /// Queues a command. `None` means that it may concern any resource.
    pub(super) fn enqueue(
        &self,
        resource: Option<ResourceId>,
        command: Command,
        delay: Option<Duration>,
    ) {
        self.queue.push(resource, command, delay);
        self.commands.fetch_add(1, Ordering::Relaxed);
        self.is_used.notify_one();
    }

    /// Releases locks of one requester together. See [`Self::give_up`] for `is_final`.
    pub(super) fn release(
        &self,
        requester: &RequesterId,
        locks: Vec<(LockId, LockReply<bool>)>,
        (may_delay, is_final): (bool, bool),
    ) {
        let mut done = Vec::new();
        self.step_kept(|state| {
            self.queue.together(|| {
                for (lock_id, reply) in locks {
                    let lock = (&lock_id, requester);
                    if self.is_closing() {
                        done.push((reply, Err(LockError::Closed)));
                    } else if let Some(was_held) = self.give_up(state, lock, is_final) {
                        done.push((reply, Ok(was_held)));
                    } else if let Some(reply) = self.queue_release(state, lock, may_delay, reply) {
                        done.push((reply, Ok(false)));
                    }
                }
            });
        });
        for (reply, result) in done {
            reply.send(result);
        }
    }

    /// Queues a release, or returns the reply if the lock is known not to be held. With
    /// `may_delay`, that of a guard or of a coordination's lock may wait for the next statement.
    fn queue_release(
        &self,
        state: &mut State,
        (lock_id, requester): (&LockId, &RequesterId),
        may_delay: bool,
        reply: LockReply<bool>,
    ) -> Option<LockReply<bool>> {
        let held = state.client.lock(lock_id);
        let is_of_coordination = held.is_some_and(|held| held.request.coordination.is_some());
        let delay = is_of_coordination.then(|| state.wire.release_delay.released(Instant::now()));
        let may_be_held = state.client.begin_release(self.now(), lock_id, requester);
        let Some((resource, ..)) = LockId::parse(lock_id.as_str()).filter(|_| may_be_held) else {
            return Some(reply);
        };
        let command = Command::release(lock_id.clone(), requester.clone(), Some(reply));
        let delay = if is_guard(resource.as_str()) { Some(GUARD_DELAY) } else { delay.flatten() };
        self.enqueue(Some(resource), command, delay.filter(|_| may_delay));
        None
    }

    /// Starts a request. With `awaits_kept`, it gives kept locks the time to yield.
    fn request(&self, request: LockRequest, awaits_kept: bool, reply: LockReply<Grant>) -> WaitId {
        let is_short = awaits_kept && request.timeout.is_some_and(|it| it < YIELD_TIME);
        self.step(|State { client, wire, .. }| {
            wire.release_delay.requested(Instant::now());
            let Some(wait) = client.begin(self.now(), request, reply) else { return NO_WAIT };
            if is_short {
                client.allow_timeout(wait, YIELD_TIME);
            }
            client.submit(wait);
            wait
        })
    }

    /// Records why a statement failed. `session` is the session that the statement used, if any.
    pub(super) fn connection_failed(&self, error: QueryError, session: Option<i64>) {
        self.was_denied.store(matches!(error, QueryError::Denied(_)), Ordering::Relaxed);
        let message = match error {
            QueryError::SessionEnded => {
                return session.into_iter().for_each(|id| self.lose_session(id, SESSION_EXPIRED));
            }
            QueryError::Unavailable(message) => {
                self.state().client.last_error = Some(message);
                return;
            }
            QueryError::Refused(message) | QueryError::Denied(message) => message,
        };
        self.step(|state| {
            state.client.last_error = Some(message);
            // No queued request can succeed, because the server rejects this user.
            for wait in state.client.waits_in(Stage::Queued) {
                state.client.abandon(wait);
            }
        });
        self.fail(self.queue.take_all(|command| command.began().is_some()));
    }

    /// Fails all queued commands, because no worker will send them.
    pub(super) fn fail_queued(&self) {
        for command in self.queue.take_all(|_| true) {
            command.fail(LockError::Closed);
        }
    }

    pub(super) fn begin_session(&self, session: Session) {
        self.step(|state| {
            self.set_session(state, session);
            state.wire.keeper = Keeper::new(session.id, self.options.periods).map(Box::new);
            // Hold the mutex, so that the end of this session cannot be published before its start.
            self.session.send_replace(Some(session.id));
        });
    }

    /// Records a heartbeat. Returns false if its session is no longer current.
    pub(super) fn renew_session(&self, renewed: Session) -> bool {
        self.step(|state| {
            let Some(current) = state.wire.current(renewed.id) else { return false };
            // Two heartbeats may be in flight.
            let is_later = renewed.local_time > current.local_time;
            self.set_session(state, if is_later { renewed } else { current });
            true
        })
    }

    fn set_session(&self, state: &mut State, session: Session) {
        state.wire.current = Some(session);
        let timeout = self.options.session_timeout;
        // A heartbeat from before a disconnection extends the session, but resumes no locks.
        let is_outdated = state.wire.disconnected_at.is_some_and(|at| session.local_time <= at);
        // This leaves time for two heartbeats.
        let overdue_at = session.local_time + timeout / 2;
        state.client.renew_session(Validity {
            suspend_at: if is_outdated { Timestamp::PAST } else { overdue_at },
            // This allows for up to 5% of clock drift between client and server.
            until: session.local_time + timeout * 19 / 20,
        });
    }

    /// Suspends the locks until a heartbeat that is sent from now on is acknowledged.
    pub(super) fn disconnect(&self) {
        self.step(|state| {
            state.wire.disconnected_at = Some(self.now());
            state.client.disconnect();
        });
    }

    pub(super) fn lose_session(&self, session: i64, reason: &str) {
        self.step_kept(|state| {
            if state.wire.current(session).is_some() {
                self.end_session(state, || reason.to_owned());
            }
        });
    }

    /// Ends the current session, if there is one.
    fn end_session(&self, state: &mut State, reason: impl FnOnce() -> String) {
        if let Some(session) = state.wire.current.take() {
            state.wire.ended.push(session.id);
            self.session.send_replace(None);
            state.client.lose_session(&reason());
            self.stop_keeping(state);
        }
    }

    /// Records that a request of `session` is waiting in the server's queue.
    pub(super) fn waiting(&self, state: &mut State, id: WaitId, session: i64) {
        if state.wire.current(session).is_none() {
            return state.client.resend(id);
        }
        if state.client.waiting(id) && state.wire.candidates.len() < CANDIDATES_MAX {
            let requester = state.client.wait(id).map(|wait| wait.request.requester.clone());
            state.wire.candidates.extend(requester);
        }
        let State { client, wire, .. } = state;
        wire.release_delay.waited(Instant::now());
        if wire.contended.len() >= 2 * wire.contended_live.max(64) {
            wire.contended.retain(|_, wait| client.wait(*wait).is_some());
            wire.contended_live = wire.contended.len();
        }
        wire.contended.extend(client.wait(id).map(|wait| (wait.request.resource.clone(), id)));
        self.wait_began.notify_one();
        self.grant_awaited.notify_one();
    }

    /// Applies a grant made in a session. `sent` is the send time of the statement that returned
    /// it, or `None` for a notification.
    pub(super) fn granted(
        &self,
        state: &mut State,
        id: WaitId,
        (fencing_token, acquired_at): (u64, Timestamp),
        (session, sent): (i64, Option<Instant>),
    ) {
        let Some(session) = state.wire.current(session) else { return state.client.resend(id) };
        let Some(wait) = state.client.wait(id) else { return };
        let (resource, mode) = (wait.request.resource.clone(), wait.request.mode);
        let lock_id = LockId::new(&resource, mode, fencing_token);
        let grant = Grant { lock_id, resource, mode, acquired_at, fencing_token, zk_path: None };
        let by_server = Timestamp(session.local_time.0 + (acquired_at.0 - session.server_time.0));
        let lease_from = sent.map_or(by_server, |sent| self.driver.time_of(sent));
        if let Verdict::Unproven(_) = state.client.granted(self.now(), id, (grant, id), lease_from)
        {
            state.client.resend(id);
        }
    }
}

impl Wire for Inner {
    type Granted = Grant;
    /// The request that was granted, which names the row.
    type Data = WaitId;
    type State = Sessions;

    fn driver(&self) -> &Driver<Self> {
        &self.driver
    }

    fn send(&self, resource: &ResourceId, command: lock_client::Command) {
        let command = match command {
            lock_client::Command::Acquire(wait) => Command::Acquire(wait),
            lock_client::Command::Cancel(wait) => Command::Cancel(wait),
            // A closed client has forgotten its locks, so even those of open coordinations look
            // unwanted. Ending the session releases the others.
            lock_client::Command::Release(..) if self.is_closing() => return,
            lock_client::Command::Release(id, requester) => Command::release(id, requester, None),
        };
        self.enqueue(Some(resource.clone()), command, None);
    }

    fn tick(&self) -> Option<Timestamp> {
        self.step_kept(|state| {
            let now = self.now();
            if !state.client.is_session_valid(now) {
                let due = state.client.timer_at().and_then(|at| self.driver.instant_of(at));
                self.end_session(state, || {
                    let server = format!("PostgreSQL at {}", self.server.label);
                    let silence = "did not acknowledge a heartbeat in time, so the session expired";
                    describe_pause(&server, due, Instant::now())
                        .unwrap_or_else(|| format!("{server} {silence}"))
                });
            }
            state.client.tick(now)
        })
    }
}

impl SingleLocks for Inner {
    fn has_lost(&self, lock_id: &LockId) -> bool {
        self.state().client.standing(lock_id) != Some(lock_client::Standing::Held)
    }

    fn acquire_one(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        self.request(request, true, reply)
    }

    fn attempt_one(&self, request: LockRequest, reply: LockReply<Grant>) {
        self.request(request, false, reply);
    }

    fn release_one(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        self.release(requester, vec![(lock_id.clone(), reply)], (false, false));
    }

    fn has_failed(&self, requests: &[LockRequest]) {
        self.vacate(requests);
    }

    /// An attempt stops before a lock for which another request of this process is waiting.
    fn count_for_attempt(&self, requests: &mut dyn Iterator<Item = &LockRequest>) -> usize {
        let State { client, wire, .. } = &*self.state();
        let is_contended = |resource: &ResourceId| {
            wire.contended.get(resource).is_some_and(|wait| client.wait(*wait).is_some())
        };
        requests.take(RESOURCES_MAX).take_while(|it| !is_contended(&it.resource)).count()
    }

    fn together(&self, work: &mut dyn FnMut()) {
        self.queue.together(work);
    }

    fn cancel_one(&self, wait: WaitId) {
        self.step(|state| state.client.end(self.now(), wait, EndReason::Cancelled));
    }
}

/// The maximum number of candidates between two checks. The full search finds the cycles of any
/// others.
const CANDIDATES_MAX: usize = 10_000;

pub(super) type State = client::State<Inner>;

#[derive(Clone, Copy, Debug)]
pub(super) struct Session {
    pub(super) id: i64,
    /// A local time no later than `server_time`. Used to convert lease expiry times, which follow
    /// the server's clock.
    pub(super) local_time: Timestamp,
    pub(super) server_time: Timestamp,
}

#[derive(Default)]
pub(super) struct Sessions {
    current: Option<Session>,
    /// When the connection that receives notifications last failed.
    disconnected_at: Option<Timestamp>,
    /// Lost sessions that may still have rows on the server.
    pub(super) ended: Vec<i64>,
    /// New waiters that other requesters may be waiting for.
    pub(super) candidates: Vec<RequesterId>,
    /// The latest request that had to wait, for each resource. It may have ended.
    contended: HashMap<ResourceId, WaitId>,
    /// The size of that map when it was last pruned.
    contended_live: usize,
    pub(super) release_delay: ReleaseDelay,
    /// The kept locks of the current session.
    pub(super) keeper: Option<Box<Keeper>>,
    /// The calls that continue once the mutex is unlocked, in this order, with their loans.
    pub(super) resumed: Vec<(Deferred, Vec<Grant>)>,
}

impl Sessions {
    pub(super) fn current(&self, id: i64) -> Option<Session> {
        self.current.filter(|current| current.id == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::postgres::Server;
    use crate::locks::postgres::PostgresLockOptions;

    #[test]
    fn a_late_heartbeat_does_not_revive_an_ended_session() {
        let server = Server::parse("postgresql://localhost/unused", "a test").unwrap();
        let inner = Inner::new(server, PostgresLockOptions::default()).unwrap();
        let session = |id| Session { id, local_time: inner.now(), server_time: Timestamp(0) };
        inner.begin_session(session(1));
        assert!(inner.renew_session(session(1)));
        inner.lose_session(1, "it has ended");
        assert!(!inner.renew_session(session(1)) && inner.session_id().is_none());
        inner.begin_session(session(2));
        assert!(!inner.renew_session(session(1)));
        assert_eq!(inner.session_id(), Some(2));
    }

    #[test]
    fn only_a_heartbeat_sent_after_a_disconnection_resumes_the_session() {
        let server = Server::parse("postgresql://localhost/unused", "a test").unwrap();
        let inner = Inner::new(server, PostgresLockOptions::default()).unwrap();
        let timeout = inner.options.session_timeout;
        let sent_at = |local_time| Session { id: 1, local_time, server_time: Timestamp(0) };
        inner.begin_session(sent_at(inner.now()));
        let before = inner.now();
        inner.disconnect();
        assert!(inner.renew_session(sent_at(before)));
        assert_eq!(inner.tick(), Some(before + timeout * 19 / 20), "its loss is due next");
        let after = inner.now() + Duration::from_millis(1);
        assert!(inner.renew_session(sent_at(after)));
        assert_eq!(inner.tick(), Some(after + timeout / 2), "its suspension is due next");
    }
}
