//! The inputs to a state machine. This module contains only data.
//!
//! All machines share one input type, so the driver does not need to know which machine it is
//! stepping. A machine ignores or rejects inputs that do not apply to it.

use super::workflow::RunInput;
use crate::model::ids::{StoreName, StreamId};
use crate::model::outcome::{Acknowledgement, Decision, Vote};
use crate::model::record::Reason;
use crate::model::step::{StepAnswer, StepSummary, Work};

/// An input to a coordination's state machine.
#[derive(Clone, Debug, PartialEq)]
pub enum Input {
    /// The request was accepted.
    Started,
    /// The locks were acquired.
    Locked {
        /// Their fencing tokens, in the order of the planned locks.
        tokens: Vec<u64>,
    },
    /// The lock request failed and is no longer pending.
    LockRefused {
        /// The cause, including who holds the locks.
        reason: Reason,
    },
    /// A held lock was lost.
    LockLost {
        /// Which lock was lost, and why.
        message: String,
    },
    /// A store responded to prepare.
    Voted {
        /// The index of the store in the request.
        participant: usize,
        /// The store's vote.
        vote: Vote,
    },
    /// A store responded to commit or abort.
    Acknowledged {
        /// The index of the store in the request.
        participant: usize,
        /// The store's response.
        answer: Acknowledgement,
    },
    /// A participant responded to a step or its compensation.
    StepAnswered {
        /// The index of the operation in the request.
        step: usize,
        /// Whether the step was executed or compensated.
        work: Work,
        /// The attempt number. Responses to earlier attempts are ignored.
        attempt: u32,
        /// The participant's response.
        answer: StepAnswer,
    },
    /// All earlier coordinations have left a key's queue.
    TurnCame {
        /// The index in [`super::Effect::EnterTurns`].
        turn: usize,
    },
    /// An operator requested a retry of a parked step.
    Redriven {
        /// The index of the operation in the request.
        step: usize,
        /// The operator's reason.
        reason: Option<String>,
    },
    /// The journal rejected the begin record because a stream does not have the expected version.
    VersionRefused {
        /// The stream.
        stream: StreamId,
        /// The expected version, or 0 if the stream must not exist.
        expected: u64,
        /// The actual version, or 0 if the stream does not exist.
        actual: u64,
    },
    /// A store has applied all of the request's events.
    Projected {
        /// The index of the store in the request.
        participant: usize,
    },
    /// A store's projection is parked and needs an operator.
    ProjectionParked {
        /// The index of the store in the request.
        participant: usize,
    },
    /// A choreographed saga has finished.
    RouteEnded(RouteEnd),
    /// The consensus service or the last resource responded to a proposal, or the response was
    /// lost.
    Proposed {
        /// Whether the proposed decision is known to have been accepted.
        taken: bool,
    },
    /// The last resource rolled back and has no decision row.
    ProposalRefused {
        /// The equivalent vote.
        vote: Vote,
    },
    /// The consensus service or the last resource responded to a read.
    DecisionRead(DecisionStatus),
    /// The journal already contains a different decision.
    Overruled(Decision),
    /// A caller, an operator or a shutdown requested an abort.
    AbortRequested {
        /// Whether a store requests it, because it cannot end a step that has used up its time.
        is_for_step: bool,
        /// The stated reason.
        reason: String,
    },
    /// An operator made the decision.
    Resolved {
        /// The decision that the operator chose.
        decision: Decision,
        /// The operator's reason.
        reason: String,
    },
    /// Like [`Self::Resolved`], for a two-phase commit whose stores an operator has repaired.
    Marked {
        /// The outcome that the repair has established.
        decision: Decision,
        /// The operator's reason.
        reason: String,
    },
    /// An input for a workflow run.
    Run(RunInput),
    /// The time returned by [`super::Machine::deadline`] has passed.
    TimeReached,
    /// The machine was rebuilt from records after a crash or a takeover.
    Resumed,
}

impl Input {
    /// The name of the input, for messages.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Started => "Started",
            Self::Locked { .. } => "Locked",
            Self::LockRefused { .. } => "LockRefused",
            Self::LockLost { .. } => "LockLost",
            Self::Voted { .. } => "Voted",
            Self::Acknowledged { .. } => "Acknowledged",
            Self::StepAnswered { .. } => "StepAnswered",
            Self::TurnCame { .. } => "TurnCame",
            Self::Redriven { .. } => "Redriven",
            Self::VersionRefused { .. } => "VersionRefused",
            Self::Projected { .. } => "Projected",
            Self::ProjectionParked { .. } => "ProjectionParked",
            Self::RouteEnded(_) => "RouteEnded",
            Self::Proposed { .. } => "Proposed",
            Self::ProposalRefused { .. } => "ProposalRefused",
            Self::DecisionRead(_) => "DecisionRead",
            Self::Overruled(_) => "Overruled",
            Self::AbortRequested { .. } => "AbortRequested",
            Self::Resolved { .. } => "Resolved",
            Self::Marked { .. } => "Marked",
            Self::Run(_) => "Run",
            Self::TimeReached => "TimeReached",
            Self::Resumed => "Resumed",
        }
    }
}

/// The result of a choreographed saga, taken from its last message.
#[derive(Clone, Debug, PartialEq)]
pub struct RouteEnd {
    /// Why the saga was compensated, or `None` if every operation succeeded.
    pub undone: Option<Reason>,
    /// The result of each operation, in request order.
    pub steps: Vec<StepSummary>,
}

/// What a consensus service or a last resource reports about a decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DecisionStatus {
    /// A decision exists.
    Decided {
        /// Commit or abort.
        decision: Decision,
        /// The stores that had nothing to commit, taken from the proposal's evidence. Empty if the
        /// service stores no evidence. After a crash this is the only source of that information,
        /// and without it a read-only store would appear to have lost its work.
        read_only: Vec<StoreName>,
    },
    /// It is certain that no decision exists.
    Open,
    /// The response was lost.
    Unknown,
}
