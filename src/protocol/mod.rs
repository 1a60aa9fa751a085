//! The rules: pure state machines. There is no clock, await, thread, socket, random number or lock
//! in this folder.
//!
//! Time and answers are inputs, actions are outputs, and the same inputs give the same outputs.
//! Inputs are named in the past tense, effects in the imperative.
//!
//! # The ordering law
//!
//! Effects are listed in the order in which they may become visible. No effect behind an
//! [`Effect::Record`] may leave the process before the record is as durable as it requires
//! ([`Durability::Forced`] and [`Durability::Deferred`]: on disk; [`Durability::Accepted`]: its
//! position in the journal is certain; [`Durability::Lazy`]: no wait). Between two such records,
//! effects may run in parallel.
//!
//! # The caller's duties
//!
//! 1. Carry out the effects of one step before (in the sense of the law) those of the next. Effects
//!    of a later step wait behind those of an earlier step that are still held back.
//! 2. If the journal answers a decision record with another, earlier decision, drop the effects
//!    behind that record and step [`Input::Overruled`] with the earlier one. The same decision
//!    counts as recorded. If the journal refuses a begin record because a stream does not have the
//!    expected version, drop the effects behind it and step [`Input::VersionRefused`].
//! 3. Answer every [`Effect::Call`] and [`Effect::Execute`] exactly once, late rather than never. A
//!    lost answer is [`Vote::Unknown`], [`Acknowledgement::Unknown`] or [`StepAnswer::Unknown`].
//!    Answer a step with the number of its attempt.
//! 4. Answer every [`Effect::Acquire`] with [`Input::Locked`] or [`Input::LockRefused`], unless an
//!    [`Effect::Release`] came in between, which also cancels the request. Release locks that are
//!    granted to a machine that is gone.
//! 5. Step [`Input::TimeReached`] at or after [`Machine::deadline`], and read the deadline again
//!    after each step.
//! 6. After a crash rebuild the machine from its records and step [`Input::Resumed`]. There is no
//!    other way of recovery.
//! 7. If [`Machine::is_unrecorded`] is true, return the outcome only if the journal does not know
//!    the id: another attempt with the same id may have run.
//! 8. A machine whose step fails with [`ProtocolError`] has not changed.
//! 9. Carry out [`Effect::EnterTurns`] in the order in which begin records became durable; those of
//!    resumed machines, in the same order, before those of new ones.
//!
//! [`Vote::Unknown`]: crate::model::outcome::Vote::Unknown
//! [`Acknowledgement::Unknown`]: crate::model::outcome::Acknowledgement::Unknown
//! [`StepAnswer::Unknown`]: crate::model::step::StepAnswer::Unknown
//! [`Durability::Forced`]: crate::model::record::Durability::Forced
//! [`Durability::Deferred`]: crate::model::record::Durability::Deferred
//! [`Durability::Accepted`]: crate::model::record::Durability::Accepted
//! [`Durability::Lazy`]: crate::model::record::Durability::Lazy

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
mod input;
pub mod key_order;
mod lifecycle;
pub mod lock_plan;
pub mod lock_table;
pub mod replica;
pub mod retry;
pub mod saga;
pub mod snapshot;
mod steps;
pub mod table;
pub mod two_phase;
pub mod whole_reads;

pub use coordination::Coordination;
pub use effect::{Effect, TwoPhaseCall};
pub use input::{DecisionStatus, Input, RouteEnd};
pub use lifecycle::{Assignment, Header};

use std::fmt;
use std::sync::Arc;

use crate::model::ids::StoreName;
use crate::model::outcome::{Decision, Outcome, Receipt, StoreSummary, TransactionState};
use crate::model::request::CoordinationRequest;
use crate::model::step::{StepState, StepSummary};
use crate::model::time::Timestamp;

use self::lock_plan::PlannedLock;

/// The pure state machine of one coordination. The module has the ordering law and the caller's
/// duties.
pub trait Machine: fmt::Debug + Send {
    /// Handles an input, and lists the effects in the order of the law.
    fn step(&mut self, now: Timestamp, input: Input) -> Result<Vec<Effect>, ProtocolError>;

    /// When it has to be stepped again at the latest.
    fn deadline(&self) -> Option<Timestamp>;

    /// A store may be reachable again: makes its pending retries due now. Returns whether there are
    /// any; the caller then steps [`Input::TimeReached`].
    fn retry_now(&mut self, _now: Timestamp, _store: &StoreName) -> bool {
        false
    }

    /// Its current state.
    fn view(&self) -> View;

    /// What a caller is told now. Cheaper than the whole view.
    fn outcome(&self) -> Outcome {
        self.view().outcome
    }

    /// The request, its owner and its caller.
    fn header(&self) -> Header<'_>;

    /// The request that it coordinates.
    fn request(&self) -> &Arc<CoordinationRequest> {
        &self.header().assignment.request
    }

    /// The epoch of its owner.
    fn epoch(&self) -> u32 {
        self.header().assignment.epoch
    }

    /// When the request was accepted.
    fn began_at(&self) -> Timestamp {
        self.header().began_at
    }

    /// The locks that it holds, from before the begin record to the end.
    fn locks(&self) -> &Arc<[PlannedLock]> {
        &self.header().assignment.locks
    }

    /// Whether the caller waits for an answer.
    fn awaits_answer(&self) -> bool {
        self.header().awaits_answer
    }

    /// Whether it ended before its begin record: the journal has nothing of it.
    fn is_unrecorded(&self) -> bool {
        self.header().is_unrecorded
    }

    /// Whether it has decided or proposed to abort.
    fn is_aborting(&self) -> bool;

    /// Whether it waits for an operator.
    fn is_parked(&self) -> bool {
        false
    }

    /// The parked step with this operation id.
    fn parked_step(&self, operation_id: &str) -> Option<usize> {
        let is_it = |step: &StepSummary| {
            step.state == StepState::Parked && step.operation_id == operation_id
        };
        if self.is_parked() { self.view().steps.iter().position(is_it) } else { None }
    }

    /// Whether it has no call under way: it waits for a time or an operator, or has ended.
    fn is_quiet(&self) -> bool {
        true
    }

    /// Whether it does nothing but wait for a process that knows one of its operations.
    fn is_held(&self) -> bool {
        false
    }

    /// The receipt that this participant gave with its vote. The participant gets it back with the
    /// decision.
    fn receipt(&self, _party: usize) -> Option<Receipt> {
        None
    }

    /// The last resource, whose row is the decision, and until when it may begin to commit. It gets
    /// the proposals and reads that a consensus service would get.
    fn last_resource(&self) -> Option<(usize, Timestamp)> {
        None
    }

    /// The stores that have voted read-only so far.
    fn read_only_stores(&self) -> Vec<StoreName> {
        Vec::new()
    }

    /// The stores that keep a marker of the commit, if it was committed by votes.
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
    /// The current outcome, which a caller would get now.
    pub outcome: Outcome,
    /// The state of each store; empty for a coordination by steps.
    pub stores: Vec<StoreSummary>,
    /// The state of each operation, in a coordination by steps.
    pub steps: Vec<StepSummary>,
}

/// An impossible input: a bug of the machine or of its driver.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProtocolError {
    /// There is no such participant.
    #[error("there is no party {participant}")]
    NoSuchParticipant {
        /// The index that was given.
        participant: usize,
    },
    /// There is no such step.
    #[error("there is no step {step}")]
    NoSuchStep {
        /// The index that was given.
        step: usize,
    },
    /// The coordination is in no such queue.
    #[error("there is no turn {turn}")]
    NoSuchTurn {
        /// The index that was given.
        turn: usize,
    },
    /// The state does not allow this input.
    #[error("{input} is impossible in state {state}")]
    Impossible {
        /// The input.
        input: &'static str,
        /// The machine's state.
        state: &'static str,
    },
    /// An operator's decision contradicts the existing one.
    #[error("{standing} stands for all stores; it cannot be resolved as {asked}")]
    Contradicts {
        /// The existing decision.
        standing: &'static str,
        /// The requested decision.
        asked: &'static str,
    },
}

impl ProtocolError {
    /// The error of an operator's decision that contradicts the existing one.
    fn contradicts(standing: Decision, asked: Decision) -> Self {
        Self::Contradicts { standing: standing.as_str(), asked: asked.as_str() }
    }
}
