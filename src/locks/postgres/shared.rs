//! State shared by a manager's tasks.
//!
//! Invariants: the effects of a change are applied after the state is unlocked, so replies and
//! listeners may call back into the manager. The effects of one change are applied in order.

use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant};

use tokio::sync::{Notify, watch};

use super::PostgresLockOptions;
use super::command::Command;
use super::connection::{Connection, QueryError};
use super::state::{Effect, EndReason, Session, State};
use super::worker::CommandQueue;
use crate::base::sync::lock;
use crate::db::postgres::Server;
use crate::locks::acquire_many::SingleLocks;
use crate::locks::{
    Deadlock, Grant, LockError, LockId, LockListener, LockReply, LockRequest, RequesterId,
    ResourceId, WaitId,
};

const DEADLOCKS_MAX: usize = 100;
/// The reason reported when the server has ended a session.
pub(super) const SESSION_EXPIRED: &str = "its session expired after missing heartbeats";

pub(super) struct Inner {
    pub(super) server: Server,
    pub(super) options: PostgresLockOptions,
    /// The prefix of this manager's wait names.
    pub(super) instance: String,
    pub(super) state: Mutex<State>,
    pub(super) queues: Vec<CommandQueue>,
    pub(super) listeners: Mutex<Vec<Arc<dyn LockListener>>>,
    pub(super) deadlocks: Mutex<VecDeque<Deadlock>>,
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
    /// Wakes the timer when there is an earlier deadline.
    pub(super) timer_wake: Notify,
    /// Wakes the deadlock detector.
    pub(super) wait_began: Notify,
    /// Whether this release's lock functions are installed in the database.
    pub(super) has_functions: AtomicBool,
    /// Whether a listener's journal may have orphaned locks, so that another sweep is needed.
    pub(super) has_orphaned: AtomicBool,
}

impl Inner {
    /// Creates the state for a new manager, without connecting.
    pub(super) fn new(server: Server, options: PostgresLockOptions) -> Result<Self, String> {
        let mut random = [0; 8];
        getrandom::fill(&mut random).map_err(|error| error.to_string())?;
        let name = format!("PostgreSQL at {}", server.label);
        Ok(Self {
            server,
            options,
            instance: format!("{:016x}", u64::from_ne_bytes(random)),
            state: Mutex::new(State::new(name, options.session_timeout)),
            queues: (0..options.connections).map(|_| CommandQueue::default()).collect(),
            listeners: Mutex::default(),
            deadlocks: Mutex::default(),
            session: watch::Sender::new(None),
            is_closing: watch::Sender::new(false),
            is_idle: watch::Sender::new(false),
            session_connection: Mutex::default(),
            commands: AtomicU64::new(0),
            is_used: Notify::new(),
            timer_wake: Notify::new(),
            wait_began: Notify::new(),
            has_functions: AtomicBool::new(false),
            has_orphaned: AtomicBool::new(false),
        })
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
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

    /// Whether this process has no locks, no waits, no queued commands, and no orphaned locks to
    /// report.
    pub(super) fn is_unused(&self) -> bool {
        let state = self.state();
        let has_claims = !state.waits.is_empty() || !state.held.is_empty();
        !has_claims
            && !self.has_orphaned.load(Ordering::Relaxed)
            && self.queues.iter().all(CommandQueue::is_empty)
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
        self.is_used.notify_one();
    }

    /// Queues a command.
    pub(super) fn send(&self, queue: usize, command: Command) {
        self.queues[queue].push(command);
        self.commands.fetch_add(1, Ordering::Relaxed);
        self.is_used.notify_one();
    }

    pub(super) fn queue_index(&self, resource: &ResourceId) -> usize {
        let mut hasher = DefaultHasher::new();
        resource.hash(&mut hasher);
        let queues = self.queues.len() as u64;
        usize::try_from(hasher.finish() % queues).unwrap_or(0)
    }

    pub(super) fn begin_session(&self, session: Session) {
        let mut out = Vec::new();
        {
            // Hold the mutex, so that the end of this session cannot be published before its start.
            let mut state = self.state();
            state.begin_session(session, &mut out);
            self.session.send_replace(Some(session.id));
        }
        self.apply_effects(out);
    }

    pub(super) fn renew_session(&self, session: Session) -> bool {
        let mut out = Vec::new();
        let is_current = self.state().renew_session(session, &mut out);
        self.apply_effects(out);
        is_current
    }

    pub(super) fn lose_session(&self, session: i64, reason: &str) {
        let mut out = Vec::new();
        {
            let mut state = self.state();
            if state.session.is_some_and(|current| current.id == session) {
                state.lose_session(reason, &mut out);
            }
        }
        self.apply_effects(out);
    }

    /// Called when the notification connection is lost.
    pub(super) fn disconnected(&self) {
        let mut out = Vec::new();
        self.state().disconnect(&mut out);
        self.apply_effects(out);
    }

    /// Records why a statement failed. `session` is the session that the statement used, if any.
    pub(super) fn connection_failed(&self, error: QueryError, session: Option<i64>) {
        let message = match error {
            QueryError::SessionEnded => {
                return session.into_iter().for_each(|id| self.lose_session(id, SESSION_EXPIRED));
            }
            QueryError::Unavailable(message) => {
                self.state().last_error = Some(message);
                return;
            }
            QueryError::Refused(message) => message,
        };
        let mut out = Vec::new();
        {
            let mut state = self.state();
            state.last_error = Some(message);
            state.fail_all_requests(&mut out);
        }
        self.apply_effects(out);
        for queue in &self.queues {
            self.fail(queue.take_all(|command| command.began().is_some()));
        }
    }

    pub(super) fn apply_effects(&self, effects: Vec<Effect>) {
        for effect in effects {
            match effect {
                Effect::Answer(reply, answer) => reply.send(answer),
                Effect::Send(resource, command) => {
                    self.send(self.queue_index(&resource), command);
                }
                Effect::Lost(lock_id, requester, reason) => {
                    for listener in self.listeners() {
                        listener.lost(&lock_id, &requester, &reason);
                    }
                }
                Effect::Suspended(lock_id, requester, until) => {
                    for listener in self.listeners() {
                        listener.suspended(&lock_id, &requester, until);
                    }
                }
                Effect::Resumed(lock_id, requester) => {
                    for listener in self.listeners() {
                        listener.resumed(&lock_id, &requester);
                    }
                }
                Effect::WaitBegan => self.wait_began.notify_one(),
                Effect::Reschedule => self.timer_wake.notify_one(),
                Effect::SessionEnded(ended) => {
                    self.session.send_if_modified(|id| id.take_if(|id| *id == ended).is_some());
                }
            }
        }
    }

    /// Fails all queued commands, because no worker will send them.
    pub(super) fn fail_queued(&self) {
        for command in self.queues.iter().flat_map(|queue| queue.take_all(|_| true)) {
            command.fail(LockError::Closed);
        }
    }

    pub(super) fn listeners(&self) -> Vec<Arc<dyn LockListener>> {
        lock(&self.listeners).clone()
    }

    pub(super) fn notify_deadlock(&self, deadlock: Deadlock) {
        for listener in self.listeners() {
            listener.deadlock(&deadlock);
        }
        let mut deadlocks = lock(&self.deadlocks);
        deadlocks.push_front(deadlock);
        deadlocks.truncate(DEADLOCKS_MAX);
    }

    pub(super) fn end(&self, number: u64, end_reason: EndReason) {
        let mut out = Vec::new();
        self.state().end(number, end_reason, Instant::now(), &mut out);
        self.apply_effects(out);
    }
}

impl SingleLocks for Inner {
    fn acquire_one(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        if request.lease.is_some_and(|lease| lease.is_zero()) {
            let message = "lease must be greater than zero, or omitted".into();
            reply.send(Err(LockError::Invalid { message }));
            return WaitId(0);
        }
        let mut out = Vec::new();
        let number = {
            let mut state = self.state();
            if state.is_closed {
                out.push(Effect::Answer(reply, Err(LockError::Closed)));
                0
            } else {
                state.begin(request, reply, Instant::now(), &mut out)
            }
        };
        self.apply_effects(out);
        WaitId(number)
    }

    fn release_one(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        if self.is_closing() {
            return reply.send(Err(LockError::Closed));
        }
        let Some((resource, ..)) = LockId::parse(lock_id.as_str()) else {
            return reply.send(Ok(false));
        };
        if let Some(held) = self.state().held.get_mut(lock_id)
            && held.request.requester == *requester
        {
            held.is_releasing = true;
        }
        let command = Command::release(lock_id.clone(), requester.clone(), Some(reply));
        self.send(self.queue_index(&resource), command);
    }

    fn cancel_one(&self, wait: WaitId) {
        self.end(wait.0, EndReason::Cancelled);
    }
}
