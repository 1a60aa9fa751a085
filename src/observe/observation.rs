//! The port for metrics and traces. The engine reports one timed [`Observation`] for each finished
//! unit of work.
//!
//! User-facing events are in `model/event`, and logging uses `tracing`. No protocol rule depends on
//! observations. For each coordination, an observer receives the following, in order:
//!
//! 1. [`Activity::Began`], once, when its state machine takes its first step in this process. It is
//!    not reported for a request that is rejected immediately or joins a running coordination, or
//!    while the request is queued.
//! 2. In order of completion, from several threads: [`Activity::Locks`] for each lock wait,
//!    [`Activity::Call`] for each call to a store, [`Activity::Record`] for each record that the
//!    coordination waited for (begin and decision, plus intents and results for sagas, but not
//!    records that are written later, such as the end), and [`Activity::Propose`] and
//!    [`Activity::ReadDecision`] for each call to a consensus service. A workflow run reports
//!    [`Activity::AttemptFailed`] instead of its calls.
//! 3. [`Activity::Ended`], once, when the coordination leaves this process, because it has finished
//!    or another process has taken it over. Responses that arrive after that are reported late, or
//!    never if the process exits.
//!
//! Applying an event to a projection is reported as a [`Call::Apply`] of the coordination that
//! appended the event, possibly long after that coordination has finished.
//!
//! An observer has these duties: `observe` returns immediately, never fails, and never calls the
//! engine. It may be called from any thread, sometimes with the engine's lock held. Invariant:
//! without an observer, no clock is read and nothing is allocated.

use std::sync::Arc;
use std::time::Duration;

use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::{Acknowledgement, Decision, Outcome, OutcomeKind, Vote};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::{StepAnswer, Work};
use crate::model::time::Timestamp;
use crate::model::workflow::run::RunState;

/// A finished unit of work.
#[derive(Clone, Debug)]
pub struct Observation<'a> {
    /// The coordination.
    pub coordination: &'a CoordinationId,
    /// The coordination's type.
    pub kind: CoordinationType,
    /// What was done.
    pub act: Activity<'a>,
    /// When the work started, by the engine's clock.
    pub began_at: Timestamp,
    /// How long the work took.
    pub duration: Duration,
    /// The result.
    pub ending: Ending<'a>,
}

/// The kind of work that finished.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Activity<'a> {
    /// A coordination took its first step. Its duration is reported by [`Activity::Ended`].
    Began {
        /// The request.
        request: &'a Arc<CoordinationRequest>,
        /// Whether it was resumed after an earlier process left it open.
        is_resumed: bool,
    },
    /// A coordination requested its locks. Reported even if they were uncontended.
    Locks {
        /// The number of locks.
        count: usize,
    },
    /// A record that the coordination was waiting for was written.
    Record {
        /// The record kind, as in [`crate::model::record::Record::kind`].
        kind: &'static str,
    },
    /// A decision was proposed to the consensus service.
    Propose {
        /// The proposed decision.
        decision: Decision,
    },
    /// The decision was read from the consensus service.
    ReadDecision,
    /// A store was called.
    Call {
        /// The kind of call.
        call: Call,
        /// The store that was called.
        store: &'a StoreName,
        /// The operation's id, if the call is for an operation, or the event's stream for
        /// [`Call::Apply`].
        operation: Option<&'a str>,
        /// The attempt number, starting at 1. `None` for commit and abort, whose attempts are not
        /// counted.
        attempt: Option<u32>,
    },
    /// A coordination left this process. Its start time is when it was accepted, possibly by
    /// another process.
    Ended {
        /// The coordination's outcome.
        outcome: &'a Outcome,
        /// As in [`Activity::Began`].
        is_resumed: bool,
        /// Whether it is a workflow run, whose duration includes its waits.
        is_workflow_run: bool,
    },
    /// An attempt of a workflow's step, transaction or compensation failed.
    AttemptFailed {
        /// `error`, `outage` or `bug`.
        cause: &'static str,
    },
}

/// A call to a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Call {
    /// Vote on the commit.
    Prepare,
    /// Commit.
    Commit,
    /// Roll back.
    Abort,
    /// Execute an operation.
    Execute,
    /// Compensate an operation.
    Compensate,
    /// Apply an event.
    Apply,
}

impl Call {
    /// The name used in labels and spans.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Prepare => "prepare",
            Self::Commit => "commit",
            Self::Abort => "abort",
            Self::Execute => "execute",
            Self::Compensate => "compensate",
            Self::Apply => "apply",
        }
    }
}

impl From<Work> for Call {
    fn from(work: Work) -> Self {
        match work {
            Work::Execute => Self::Execute,
            Work::Compensate => Self::Compensate,
        }
    }
}

/// The result of a unit of work. A coordination counts as `Refused` if it was aborted or has a
/// heuristic outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending<'a> {
    /// The work succeeded.
    Done,
    /// The work was rejected.
    Refused {
        /// A stable, machine-readable code.
        code: &'a str,
        /// A human-readable message.
        message: &'a str,
    },
    /// The result is unknown, which is not the same as a failure.
    Unknown {
        /// A stable, machine-readable code.
        code: &'a str,
        /// The error that was received instead of a response.
        message: &'a str,
    },
}

impl Ending<'_> {
    /// The label value: `done`, `refused` or `unknown`.
    pub fn as_str(&self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Refused { .. } => "refused",
            Self::Unknown { .. } => "unknown",
        }
    }
}

/// The code for a call that a store rejected.
const REFUSED: &str = "store.refused";
/// The code for a missing or invalid response from a store.
const UNKNOWN: &str = "store.unknown";

impl<'a> From<&'a Vote> for Ending<'a> {
    fn from(vote: &'a Vote) -> Self {
        match vote {
            Vote::Commit | Vote::ReadOnly => Self::Done,
            Vote::Abort { reason } | Vote::CommittedBefore { reason } => {
                Self::Refused { code: REFUSED, message: reason }
            }
            Vote::Unreachable { reason } | Vote::Unknown { reason } => {
                Self::Unknown { code: UNKNOWN, message: reason }
            }
        }
    }
}

impl<'a> From<&'a Acknowledgement> for Ending<'a> {
    fn from(answer: &'a Acknowledgement) -> Self {
        match answer {
            Acknowledgement::Done | Acknowledgement::Dropped { .. } => Self::Done,
            Acknowledgement::Failed { message } | Acknowledgement::Held { message } => {
                Self::Refused { code: REFUSED, message }
            }
            Acknowledgement::Unknown { message } | Acknowledgement::StoreBug { message } => {
                Self::Unknown { code: UNKNOWN, message }
            }
            Acknowledgement::NeverPrepared => Self::Refused {
                code: REFUSED,
                message: "the store never prepared this transaction",
            },
        }
    }
}

impl<'a> From<&'a StepAnswer> for Ending<'a> {
    fn from(answer: &'a StepAnswer) -> Self {
        match answer {
            StepAnswer::Done { .. } => Self::Done,
            StepAnswer::Raised(raised) => Self::from(&raised.0),
            StepAnswer::Failed { message, .. } => Self::Refused { code: REFUSED, message },
            StepAnswer::Unusable { message }
            | StepAnswer::Unknown { message }
            | StepAnswer::Transient { message, .. } => Self::Unknown { code: UNKNOWN, message },
        }
    }
}

impl<'a> From<&'a Outcome> for Ending<'a> {
    fn from(outcome: &'a Outcome) -> Self {
        let code = outcome.code.as_deref().unwrap_or_default();
        let message = outcome.message.as_deref().unwrap_or_default();
        match outcome.kind {
            OutcomeKind::Committed => Self::Done,
            OutcomeKind::Unknown => Self::Unknown { code, message },
            OutcomeKind::Aborted | OutcomeKind::Heuristic | OutcomeKind::Refused => {
                Self::Refused { code, message }
            }
        }
    }
}

/// A receiver of observations. The module documentation lists its duties.
pub trait Observer: Send + Sync {
    /// Handles an observation.
    fn observe(&self, of: &Observation<'_>);

    /// Handles the end of a workflow run.
    fn run_finished(&self, _run: &FinishedRun<'_>) {}
}

/// A workflow run that has finished in this process.
#[derive(Clone, Copy, Debug)]
pub struct FinishedRun<'a> {
    /// The name of the workflow.
    pub workflow: &'a str,
    /// The name of the queue, or empty.
    pub queue: &'a str,
    /// The final state.
    pub state: RunState,
    /// The time that it waited in its queue before it began.
    pub waited: Option<Duration>,
    /// The time since it was started.
    pub duration: Duration,
}
