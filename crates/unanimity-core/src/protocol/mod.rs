//! The protocols, as pure state machines. Nothing in this directory uses a clock, `await`, threads,
//! sockets, randomness or mutexes.
//!
//! Time and responses are inputs, and actions (effects) are outputs. The machines are
//! deterministic: the same inputs always produce the same outputs. Inputs are named in the past
//! tense, and effects in the imperative.
//!
//! # The ordering law
//!
//! Effects are listed in the order in which they may become visible. No effect that follows an
//! [`Effect::Record`] may leave the process until that record has the required durability. For
//! [`Durability::Forced`], the record must be on disk. For
//! [`Durability::Accepted`], its position in the journal must be fixed. [`Durability::Lazy`]
//! requires no wait. Effects between two such records may run concurrently.
//!
//! # The caller's duties
//!
//! 1. Execute the effects of one step before those of the next, as defined by the ordering law.
//!    Effects of a later step queue behind any effects of an earlier step that are still held back.
//! 2. If the journal responds to a record with an earlier decision that the machine does not have,
//!    drop the effects after that record and deliver [`Input::Overruled`] with that decision. An
//!    identical earlier decision counts as recorded. If the journal rejects a begin record because
//!    a stream does not have the expected version, drop the effects after it and deliver
//!    [`Input::VersionRefused`].
//! 3. Respond to every [`Effect::Call`] and [`Effect::Execute`] exactly once, even if late. Report
//!    a lost response as [`Vote::Unknown`], [`Acknowledgement::Unknown`] or
//!    [`StepAnswer::Unknown`]. A step's response must carry its attempt number. If a lock is
//!    lost before a commit is decided, drop the executions and the last resource's commit that are
//!    still held back, and report them as having had no effect.
//! 4. Respond to every [`Effect::Acquire`] with [`Input::Locked`] or [`Input::LockRefused`], unless
//!    an intervening [`Effect::Release`] has cancelled the request. Release any locks that are
//!    granted to a machine that no longer exists.
//! 5. Deliver [`Input::TimeReached`] at or after [`Machine::deadline`], and read the deadline again
//!    after each step.
//! 6. After a crash, rebuild the machine from its records and deliver [`Input::Resumed`]. This is
//!    the only recovery path.
//! 7. If [`Machine::is_unrecorded`] is true, return the outcome only if the journal does not know
//!    the id, because another attempt with the same id may have run.
//! 8. A step that fails with [`ProtocolError`] leaves the machine unchanged.
//! 9. Execute [`Effect::EnterTurns`] in the order in which the begin records became durable.
//!    Resumed machines go before new ones, in that same order.
//! 10. Make the call of an [`Effect::Execute`] only under the locks of its late keys. An eventual
//!     machine needs the lock of a key only while its operations on that key can be delivered, so
//!     release it otherwise, and acquire it again before the next call.
//!
//! [`Vote::Unknown`]: crate::model::outcome::Vote::Unknown
//! [`Acknowledgement::Unknown`]: crate::model::outcome::Acknowledgement::Unknown
//! [`StepAnswer::Unknown`]: crate::model::step::StepAnswer::Unknown
//! [`Durability::Forced`]: crate::model::record::Durability::Forced
//! [`Durability::Accepted`]: crate::model::record::Durability::Accepted
//! [`Durability::Lazy`]: crate::model::record::Durability::Lazy

pub mod begin;
pub mod choreography;
pub mod claim;
mod coordination;
pub mod deadlock;
mod effect;
pub mod event_sourcing;
pub mod eventual;
pub mod fence;
#[cfg(test)]
mod fence_test;
pub mod fields;
pub mod fold;
pub mod footprint;
mod input;
mod invariants;
pub mod kept_locks;
pub mod key_order;
mod lifecycle;
pub mod lock_block;
pub mod lock_client;
pub mod lock_plan;
pub mod lock_table;
pub mod operator;
pub mod replica;
pub mod restore;
pub mod retention_schedule;
pub mod retry;
pub mod reused_id;
pub mod rewind;
pub mod saga;
pub mod service_record;
pub mod snapshot;
pub mod startup;
pub mod stepping_aside;
mod steps;
pub mod store_identity;
pub mod stored;
pub mod table;
pub mod token_floor;
pub mod two_phase;
pub mod whole_reads;
pub mod workflow;

pub use coordination::Coordination;
pub use effect::{Effect, TwoPhaseCall};
pub use input::{DecisionStatus, Input, RouteEnd};
pub use lifecycle::{Assignment, Header};

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use crate::model::ids::StoreName;
use crate::model::outcome::{Decision, Outcome, Receipt, StoreSummary, TransactionState};
use crate::model::request::CoordinationRequest;
use crate::model::step::StepSummary;
use crate::model::time::Timestamp;

use self::lock_plan::PlannedLock;

/// The pure state machine of one coordination. See the module documentation for the ordering law
/// and the caller's duties.
pub trait Machine: fmt::Debug + Send {
    /// Handles an input and returns the effects, ordered according to the ordering law.
    fn step(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError>;

    /// The time by which the machine must be stepped again.
    fn deadline(&self) -> Option<Timestamp>;

    /// Makes a store's pending retries due now, because the store may be reachable again. Returns
    /// true if there were any, in which case the caller must deliver [`Input::TimeReached`].
    fn retry_now(&mut self, _now: Timestamp, _store: &StoreName) -> bool {
        false
    }

    /// Like [`Machine::retry_now`], but for only one call, which tests whether the store is back.
    fn probe(&mut self, now: Timestamp, store: &StoreName) -> bool {
        self.retry_now(now, store)
    }

    /// Delays the default retry of a step that has just met an outage, because `waiting`
    /// coordinations wait for its store. See [`retry::shared_delay`].
    fn postpone_retry(&mut self, _now: Timestamp, _step: usize, _waiting: usize) {}

    /// The current state.
    fn view(&self) -> View;

    /// The outcome that a caller would receive now. Cheaper than building the entire view.
    fn outcome(&self) -> Outcome {
        self.view().outcome
    }

    /// The request, its owner and the caller's status.
    fn header(&self) -> Header<'_>;

    /// The request being coordinated.
    fn request(&self) -> &Arc<CoordinationRequest> {
        &self.header().assignment.request
    }

    /// The owner's epoch.
    fn epoch(&self) -> u32 {
        self.header().assignment.epoch
    }

    /// When the request was accepted.
    fn began_at(&self) -> Timestamp {
        self.header().began_at
    }

    /// The locks held from before the begin record until the end.
    fn locks(&self) -> &Arc<[PlannedLock]> {
        &self.header().assignment.locks
    }

    /// Whether the caller is waiting for a response.
    fn awaits_response(&self) -> bool {
        self.header().awaits_response
    }

    /// Whether the coordination finished before its begin record, so the journal has no trace of
    /// it.
    fn is_unrecorded(&self) -> bool {
        self.header().is_unrecorded
    }

    /// Whether the machine has decided or proposed to abort.
    fn is_aborting(&self) -> bool;

    /// Whether the coordination is waiting for an operator.
    fn is_parked(&self) -> bool {
        false
    }

    /// The parked step with this operation id.
    fn parked_step(&self, _operation_id: &str) -> Option<usize> {
        None
    }

    /// Whether no call is in flight: the machine is waiting for a timer or an operator, or has
    /// finished.
    fn is_quiet(&self) -> bool {
        true
    }

    /// Whether the machine is only waiting for a process that supports one of its operations.
    fn is_held(&self) -> bool {
        false
    }

    /// The receipt that this participant returned with its vote. It is passed back to the
    /// participant with the decision.
    fn receipt(&self, _party: usize) -> Option<Receipt> {
        None
    }

    /// The last resource, whose row is the decision, and its deadline for starting the commit. It
    /// receives the proposals and reads that would otherwise go to a consensus service.
    fn last_resource(&self) -> Option<(usize, Timestamp)> {
        None
    }

    /// Whether an earlier owner has recorded the votes, and so may have committed without a
    /// decision record.
    fn has_inherited_votes(&self) -> bool {
        false
    }

    /// The stores that have voted read-only so far.
    fn read_only_stores(&self) -> Vec<StoreName> {
        Vec::new()
    }

    /// The stores that keep a commit marker, if the coordination was committed by votes.
    fn stores_with_markers(&self) -> Option<Vec<StoreName>> {
        None
    }
}

/// The state of a coordination, for status reports.
#[derive(Clone, Debug, PartialEq)]
pub struct View {
    /// The public state.
    pub state: TransactionState,
    /// The decision, once made.
    pub decision: Option<Decision>,
    /// The outcome that a caller would receive now.
    pub outcome: Outcome,
    /// The state of each store. Empty for step-based coordinations.
    pub stores: Vec<StoreSummary>,
    /// The state of each operation, for step-based coordinations.
    pub steps: Vec<StepSummary>,
}

/// An impossible input, which indicates a bug in the machine or its driver.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// The input has the index of a participant, step or key queue that does not exist.
    #[error("there is no {0} {1}")]
    NoSuch(&'static str, usize),
    /// The current state does not allow this input.
    #[error("{input} is impossible in state {state}")]
    Impossible {
        /// The input.
        input: &'static str,
        /// The machine's state.
        state: &'static str,
    },
    /// An operator's decision contradicts the existing one.
    #[error("the decision for all stores is already {standing}; it cannot be resolved as {asked}")]
    Contradicts {
        /// The existing decision.
        standing: &'static str,
        /// The requested decision.
        asked: &'static str,
    },
    /// An operator aborts a transaction that its previous owner may have begun to commit.
    #[error("{}", operator::Rejection::MayHaveCommitted)]
    MayHaveCommitted,
}

impl ProtocolError {
    /// The error for an operator's decision that contradicts the existing one.
    fn contradicts(standing: Decision, asked: Decision) -> Self {
        Self::Contradicts { standing: standing.as_str(), asked: asked.as_str() }
    }
}

/// Adds an item to an index, or removes it.
fn include<T: Ord>(set: &mut BTreeSet<T>, item: T, is_included: bool) {
    if is_included {
        set.insert(item);
    } else {
        set.remove(&item);
    }
}
