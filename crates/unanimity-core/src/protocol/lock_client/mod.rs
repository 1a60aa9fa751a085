//! One process's view of its lock requests and locks. The lock server is the source of truth.
//!
//! An adapter reports the calls of its users and the responses of its server, and executes the
//! [`Effect`]s. `waits` has the rules for requests, and `held` those for locks. Times are readings
//! of the process's monotonic clock. Invariants:
//!
//! - A request gets exactly one reply. A grant that arrives after the reply is released.
//! - A grant is reported only while the session is valid by the local clock.
//! - A holder is notified of a loss at most once, and before the lock is released on its behalf.
//! - A lock that was reported as lost cannot be renewed, downgraded or released by its holder.
//! - A request does not overtake the removal of its requester's failed requests and lost locks.

mod held;
mod invariants;
mod stale;
#[cfg(test)]
mod tests;
mod waits;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

pub use self::held::{Held, Standing, Verdict};
pub use self::waits::{EndReason, Stage, Timeouts, Wait};
use crate::model::lock::{Deadlock, LockError, LockId, RequesterId, ResourceId, WaitId};
use crate::model::time::Timestamp;

const DEADLOCKS_MAX: usize = 100;

/// What the server's last response proves about the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// When the locks are suspended, unless the server responds again.
    pub suspend_at: Timestamp,
    /// When the locks are lost. The server ends the session no earlier.
    pub until: Timestamp,
}

impl Validity {
    /// For a server that has no sessions.
    pub const FOREVER: Self = Self { suspend_at: Timestamp::NEVER, until: Timestamp::NEVER };
}

/// A message for the server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Sends a request, or sends it again.
    Acquire(WaitId),
    /// Withdraws a request.
    Cancel(WaitId),
    /// Releases a lock that no caller holds.
    Release(LockId, RequesterId),
}

/// A notification for the listeners.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The lock was lost, for this reason.
    Lost(LockId, RequesterId, String),
    /// The server is not responding. The lock is held until this time.
    Suspended(LockId, RequesterId, Timestamp),
    /// The server is responding again.
    Resumed(LockId, RequesterId),
    /// A request was rejected to resolve this deadlock.
    Deadlock(Deadlock),
}

/// An action for the adapter.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect<R, G> {
    /// Replies to a request.
    Reply(R, Result<G, LockError>),
    /// Notifies the listeners. Events must be delivered in order.
    Notify(Event),
    /// Sends a command about a resource.
    Send(ResourceId, Command),
    /// Sends a command once all earlier events have been delivered.
    SendAfterEvents(ResourceId, Command),
    /// [`LockClient::tick`] is due earlier than it said.
    Reschedule,
}

/// A wait or a lock of a requester.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    /// A request.
    Wait(WaitId),
    /// A granted lock.
    Lock(LockId),
}

/// The machine. `R` is the reply to a request, `G` its grant or grants, and `D` the adapter's data
/// for a lock.
#[derive(Debug)]
pub struct LockClient<R, G, D> {
    /// Who ends a wait at its timeout.
    pub timeouts: Timeouts,
    /// Why the server could not be reached. Reset when it renews the session.
    pub last_error: Option<String>,
    server: String,
    session: Option<Validity>,
    waits: BTreeMap<WaitId, Wait<R>>,
    held: BTreeMap<LockId, Held<D>>,
    claims: BTreeSet<(RequesterId, Claim)>,
    stale: stale::StaleClaims,
    wait_timers: BTreeSet<(Timestamp, WaitId)>,
    leases: BTreeSet<(Timestamp, LockId)>,
    /// What the last tick returned.
    timer_at: Option<Timestamp>,
    next_wait: WaitId,
    /// Whether holders have been notified that their locks are suspended.
    is_suspended: bool,
    is_closed: bool,
    /// Newest first.
    deadlocks: VecDeque<Deadlock>,
    effects: Vec<Effect<R, G>>,
}

impl<R, G, D> LockClient<R, G, D> {
    /// Creates a client without a session. `server` is for error messages.
    pub fn new(server: String, timeouts: Timeouts, first_wait: WaitId) -> Self {
        Self {
            timeouts,
            last_error: None,
            server,
            session: None,
            waits: BTreeMap::new(),
            held: BTreeMap::new(),
            claims: BTreeSet::new(),
            stale: stale::StaleClaims::default(),
            wait_timers: BTreeSet::new(),
            leases: BTreeSet::new(),
            timer_at: None,
            next_wait: first_wait,
            is_suspended: false,
            is_closed: false,
            deadlocks: VecDeque::new(),
            effects: Vec::new(),
        }
    }

    /// Takes the effects of the inputs so far, in order.
    pub fn take_effects(&mut self) -> Vec<Effect<R, G>> {
        self.verify();
        std::mem::take(&mut self.effects)
    }

    /// Records that the server has started or renewed the session. The next tick notifies the
    /// holders, so that a heartbeat costs the same for any number of locks.
    pub fn renew_session(&mut self, validity: Validity) {
        self.session = Some(validity);
        self.last_error = None;
        let due = validity.suspend_at.min(validity.until);
        self.reschedule(if self.is_suspended { Timestamp::PAST } else { due });
    }

    /// Suspends the session until its next renewal, because the connection was lost.
    pub fn disconnect(&mut self) {
        if let Some(session) = &mut self.session {
            session.suspend_at = Timestamp::PAST;
            self.effects.push(Effect::Reschedule);
        }
    }

    /// Ends the session. All locks are lost, and waiting requests are resent in their order.
    pub fn lose_session(&mut self, reason: &str) {
        self.session = None;
        for lock_id in self.held.keys().cloned().collect::<Vec<_>>() {
            self.lose(&lock_id, reason);
        }
        for wait in self.waits_in(Stage::Waiting) {
            self.resend(wait);
        }
    }

    /// Whether there is a session, and it is valid by the local clock. The adapter must give up the
    /// locks of one that is not, in the same step as [`Self::tick`].
    pub fn is_session_valid(&self, now: Timestamp) -> bool {
        self.session.is_some_and(|session| now < session.until)
    }

    /// Whether there is a session, and its locks are neither suspended nor lost.
    pub fn is_session_healthy(&self, now: Timestamp) -> bool {
        self.session.is_some_and(|session| now < session.suspend_at.min(session.until))
    }

    /// Handles the deadlines that are due, and returns the next one.
    pub fn tick(&mut self, now: Timestamp) -> Option<Timestamp> {
        let lease = self.expire_leases(now);
        let wait = self.expire_waits(now);
        self.notify_suspension(now);
        let session = self.session.into_iter().flat_map(|it| [it.suspend_at, it.until]);
        self.timer_at = session.filter(|at| *at > now).chain(lease).chain(wait).min();
        self.timer_at
    }

    /// When the current tick was due.
    pub fn timer_at(&self) -> Option<Timestamp> {
        self.timer_at
    }

    fn reschedule(&mut self, at: Timestamp) {
        if self.timer_at.is_none_or(|next| at < next) {
            self.effects.push(Effect::Reschedule);
        }
    }

    /// Whether there are no requests and no locks.
    pub fn is_idle(&self) -> bool {
        self.claims.is_empty()
    }

    fn claims_of(&self, requester: &RequesterId) -> impl Iterator<Item = &Claim> {
        let from = self.claims.range((requester.clone(), Claim::Wait(WaitId(0)))..);
        from.take_while(move |(of, _)| of == requester).map(|(_, claim)| claim)
    }

    /// Remembers a deadlock. The listeners are notified if `is_reported`.
    pub fn record_deadlock(&mut self, deadlock: Deadlock, is_reported: bool) {
        if is_reported {
            self.effects.push(Effect::Notify(Event::Deadlock(deadlock.clone())));
        }
        self.deadlocks.truncate(DEADLOCKS_MAX - 1);
        self.deadlocks.push_front(deadlock);
    }

    /// The most recent deadlocks, newest first.
    pub fn deadlocks(&self) -> Vec<Deadlock> {
        self.deadlocks.iter().cloned().collect()
    }

    /// Fails all requests, now and later. Returns the waits and locks that the server may have.
    pub fn close(&mut self) -> (Vec<WaitId>, BTreeMap<LockId, Held<D>>) {
        self.is_closed = true;
        self.effects.push(Effect::Reschedule);
        let waits: Vec<WaitId> = self.waits.keys().copied().collect();
        for wait in &waits {
            self.fail(*wait, LockError::Closed);
        }
        self.leases.clear();
        self.claims.clear();
        (waits, std::mem::take(&mut self.held))
    }

    /// Whether [`Self::close`] was called.
    pub fn is_closed(&self) -> bool {
        self.is_closed
    }
}
