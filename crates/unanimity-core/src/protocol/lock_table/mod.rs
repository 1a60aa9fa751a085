//! The lock table: holders, waiters and grant order. It is used by every lock manager that stores
//! its own locks.
//!
//! # Theory of operation
//!
//! Each resource has a set of holders and one queue. A request is granted when it is compatible
//! with all holders and all requests ahead of it, ignoring those of the same requester (using the
//! matrix of Gray, Lorie, Putzolu and Traiger, 1976). Adjacent compatible requests are therefore
//! granted together, and no request overtakes one that it would block. A request that is covered by
//! a lock its requester already holds is granted immediately. If the requester holds a weaker lock,
//! the request is an *upgrade* and goes to the front, because the queue is waiting for that
//! requester. A request that repeats a wait of its requester goes directly behind that wait. A
//! deadlock is detected when the wait that completes it starts, and its youngest unprotected member
//! is rejected.
//!
//! Requests with one name have separate requesters if their owners differ (`owners`).
//!
//! Each grant has a token, drawn from one monotonic counter for all resources. The token fences off
//! earlier holders and makes the grant's id unique.
//!
//! Every method takes the current time and returns the caller's own result. Notifications for other
//! requesters are appended to `effects`, in the order in which they may be sent.
//!
//! # The caller's duties
//!
//! 1. Time must be monotonic. Call [`LockTable::time_reached`] at or after [`LockTable::deadline`],
//!    and read the deadline again after each step.
//! 2. Execute the effects of one step before those of the next.
//! 3. Start with a token higher than all earlier ones.
//!
//! # Invariants
//!
//! - The holders of a resource are compatible or belong to the same requester.
//! - A request waits only if a holder or an earlier request blocks it.
//! - No cycle of waits has an unprotected member, unless `submissions` leaves out one of its waits.
//! - Resources and requesters with no locks and no waits are removed.

mod acquire;
mod cycles;
mod invariants;
pub mod owners;
mod queue;
mod registry;
mod release;
mod rules;
mod status;
pub mod submissions;

pub use rules::{Rule, State, TRANSITIONS, Transition};

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use queue::{Queue, Rank, Requester};
use registry::{Registry, Slot};
use serde::{Deserialize, Serialize};

use crate::model::lock::{
    Deadlock, Grant, LockError, LockId, LockMode, Owner, RequesterId, ResourceId, WaitId,
};
use crate::model::time::Timestamp;

/// The maximum number of blockers named in an error.
const NAMED_MAX: usize = 3;

/// A request for one lock.
#[derive(Clone, Copy, Debug)]
pub struct AcquireRequest<'a> {
    /// The resource to lock.
    pub resource: &'a ResourceId,
    /// The mode.
    pub mode: LockMode,
    /// The requester.
    pub requester: &'a RequesterId,
    /// Who is behind the requester's name.
    pub owner: Option<Owner>,
    /// How long to wait. Zero means do not wait, and `None` means wait indefinitely.
    pub timeout: Option<Duration>,
    /// How long the grant lasts without renewal. `None` means until it is released.
    pub lease: Option<Duration>,
    /// When the requester started its work.
    pub working_since: Timestamp,
    /// Whether the requester is exempt from being a deadlock victim.
    pub is_protected: bool,
    /// See [`submissions::submission_of`].
    pub submission: Option<Timestamp>,
}

/// The immediate response to a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    /// The lock was granted.
    Granted(Grant),
    /// The lock was not granted, and the request was not queued.
    Refused(LockError),
    /// The request is queued. Its result arrives later as an effect.
    Waits,
}

/// A notification for a requester other than the caller.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// A waiting request was granted.
    Granted {
        /// The id of the wait.
        wait: WaitId,
        /// The granted lock.
        grant: Grant,
    },
    /// A waiting request was rejected.
    Refused {
        /// The id of the wait.
        wait: WaitId,
        /// The cause.
        error: LockError,
    },
    /// A holder has lost its lock.
    Lost {
        /// The id of the grant.
        lock_id: LockId,
        /// The former holder.
        requester: RequesterId,
        /// Why the lock was lost.
        reason: String,
    },
    /// A deadlock was detected. The next effect rejects its victim.
    Deadlock(Deadlock),
}

/// A wait or lease that expires at a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Timer {
    Wait(Slot, WaitId),
    Lease(Slot, u64),
}

/// The lock table. It behaves identically after a serialization round trip.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LockTable {
    queues: Registry<Queue>,
    requesters: Registry<Requester>,
    /// The queue and rank of each wait.
    waits: BTreeMap<WaitId, (Slot, Rank)>,
    waits_max: usize,
    timers: BTreeSet<(Timestamp, Timer)>,
    next_token: u64,
    next_order: u64,
    /// One bit for each rule that has been applied.
    taken: u64,
    /// Whether deadlock detection is enabled. Not serialized, because it is the same on all nodes
    /// of a cluster.
    #[serde(skip, default = "always")]
    detects_deadlocks: bool,
    /// Whether a wait is placed directly behind an equal wait of its requester.
    #[serde(skip, default = "always")]
    pub(super) groups_repeats: bool,
    /// Whether a claim records its submission.
    #[serde(skip, default = "always")]
    pub(super) knows_submissions: bool,
}

fn always() -> bool {
    true
}

impl LockTable {
    /// Creates an empty table that allows `waits_max` waiting requests and issues tokens starting
    /// at `first_token`.
    pub fn new(waits_max: usize, first_token: u64) -> Self {
        Self {
            queues: Registry::new(),
            requesters: Registry::new(),
            waits: BTreeMap::new(),
            waits_max,
            timers: BTreeSet::new(),
            next_token: first_token,
            next_order: 0,
            taken: 0,
            detects_deadlocks: true,
            groups_repeats: true,
            knows_submissions: true,
        }
    }

    /// Disables deadlock detection, leaving deadlocks to be broken by timeouts.
    pub fn without_detection(self) -> Self {
        Self { detects_deadlocks: false, ..self }
    }

    /// When the next wait or lease expires.
    pub fn deadline(&self) -> Option<Timestamp> {
        self.timers.first().map(|(until, _)| *until)
    }

    /// The token of the next grant.
    pub fn next_token(&self) -> u64 {
        self.next_token
    }

    /// Raises the next token to at least `least`.
    pub fn raise_tokens(&mut self, least: u64) {
        self.next_token = self.next_token.max(least);
    }

    /// The rules applied so far, for coverage tracking.
    pub fn rules_applied(&self) -> impl Iterator<Item = Rule> {
        Rule::of_bits(self.taken)
    }

    /// Records that a rule was applied to a request in this state.
    fn record(&mut self, rule: Rule, from: State) {
        debug_assert!(rule.row().from.contains(&from), "{rule:?} cannot be taken from {from:?}");
        self.taken |= rule.bit();
    }

    /// The queue that a wait is in, and its position among the waiters.
    fn position_of(&self, wait: WaitId) -> Option<(Slot, usize)> {
        let (at, rank) = *self.waits.get(&wait)?;
        Some((at, self.queues[at].waiter_at(rank)?))
    }

    fn clear(&mut self) {
        (self.queues, self.requesters) = (Registry::new(), Registry::new());
        self.timers.clear();
    }
}
