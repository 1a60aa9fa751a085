//! States, decisions, votes, acknowledgements and outcomes.
//!
//! Invariants: a [`Decision`] is made only once, and an unknown outcome is never reported as a
//! failure.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::failure::{Explanation, Failure, FailureKind};
use super::ids::{CoordinationId, StoreName};
use super::intervention::Contradiction;
use super::lock::LockError;
use super::named_enum;
use super::record::Reason;
use super::time::Timestamp;
use super::value::Value;

named_enum! {
    /// The public state of a coordination, as stored in the journal's `state` column.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum TransactionState {
        /// Accepted, but no store has been called yet.
        Initiated = "initiated",
        /// The stores are preparing.
        Preparing = "preparing",
        /// All stores have voted, but the decision is not known yet.
        Prepared = "prepared",
        /// The decision is commit, and it is being delivered.
        Committing = "committing",
        /// Every store has committed.
        Committed = "committed",
        /// The decision is abort, and it is being delivered.
        Aborting = "aborting",
        /// Every store has rolled back.
        Aborted = "aborted",
        /// A store contradicted the decision, or the request was rejected.
        Failed = "failed",
    }
}

/// Commit or abort.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Decision {
    /// Every store applies its change.
    Commit,
    /// No store applies its change.
    Abort,
}

impl Decision {
    /// The public name, which is passed to consensus services.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Commit => "COMMIT",
            Self::Abort => "ABORT",
        }
    }

    /// Parses a public name, ignoring case.
    pub fn parse(name: &str) -> Option<Self> {
        [Self::Commit, Self::Abort].into_iter().find(|d| d.as_str().eq_ignore_ascii_case(name))
    }
}

/// A participant's id for its prepared work. Version 0.1.0 received it with the vote and stored it
/// with the decision. Later versions only read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Receipt(Arc<str>);

impl Receipt {
    /// Creates a receipt from a string.
    pub fn new(words: &str) -> Self {
        Self(words.into())
    }

    /// The receipt as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A participant's response to prepare.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Vote {
    /// The participant guarantees that it can commit, even after a crash.
    Commit,
    /// The participant has nothing to commit and skips the second phase.
    ReadOnly,
    /// The participant cannot commit and has prepared nothing.
    Abort {
        /// Why it cannot commit.
        reason: Explanation,
    },
    /// The participant has already committed this id, so an earlier request did the work.
    CommittedBefore {
        /// The participant's message.
        reason: Explanation,
    },
    /// The participant was unreachable, so nothing was sent.
    Unreachable {
        /// The connection error.
        reason: Explanation,
    },
    /// The result is unknown: the participant raised an error, lost its connection, or did not
    /// respond.
    Unknown {
        /// The error received instead of a response.
        reason: Explanation,
    },
}

/// A participant's response to commit or abort.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Acknowledgement {
    /// Done, by this call or an earlier one.
    Done,
    /// Response to commit: done, except for operations whose targets are gone. The participant has
    /// recorded those for an operator.
    Dropped {
        /// Their number.
        operations: u32,
        /// Which they are, and why they were dropped.
        message: String,
    },
    /// The participant has irrevocably made the opposite decision.
    Failed {
        /// The participant's message.
        message: String,
    },
    /// Response to commit: the participant has rejected the change, but keeps it.
    Held {
        /// The participant's message.
        message: String,
    },
    /// The result is unknown, so the call is retried.
    Unknown {
        /// The error received instead of a response.
        message: String,
    },
    /// The result is unknown, most likely because of a bug in the store's code. The call is
    /// retried, but callers do not have to wait for it.
    StoreBug {
        /// The error received instead of a response.
        message: String,
    },
    /// Response to commit: the participant is certain that it never prepared this coordination.
    NeverPrepared,
}

/// The kind of outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutcomeKind {
    /// The decision is commit, and it is durable.
    Committed,
    /// The decision is abort.
    Aborted,
    /// The decision is not known yet.
    Unknown,
    /// A store contradicted the decision.
    Heuristic,
    /// The request was rejected before it started.
    Refused,
}

/// The outcome reported to a caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The kind.
    pub kind: OutcomeKind,
    /// The public state.
    pub state: TransactionState,
    /// A stable, documented error code, or `None` for plain success.
    pub code: Option<String>,
    /// A human-readable message: what happened, where, and what to do.
    pub message: Option<String>,
    /// The number of operations that are certain to take effect.
    pub operations_completed: u32,
    /// The number of operations that had no effect or contradict the decision.
    pub operations_failed: u32,
    /// What is known about a failure beyond `code`. Read it with [`Self::failure`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Box<Failure>>,
}

impl Outcome {
    /// An outcome without a code that applies to all operations. They count as completed after a
    /// commit, as failed after an abort or a rejection, and as neither while the outcome is
    /// unknown.
    pub fn for_all_operations(
        kind: OutcomeKind,
        state: TransactionState,
        operations: usize,
    ) -> Self {
        let operations = u32::try_from(operations).unwrap_or(u32::MAX);
        let is_failed = matches!(kind, OutcomeKind::Aborted | OutcomeKind::Refused);
        Self {
            kind,
            state,
            code: None,
            message: None,
            failure: None,
            operations_completed: if kind == OutcomeKind::Committed { operations } else { 0 },
            operations_failed: if is_failed { operations } else { 0 },
        }
    }

    /// The outcome of a request that was rejected before it started.
    pub fn refused(code: &str, message: String, operations: usize) -> Self {
        Self::for_all_operations(OutcomeKind::Refused, TransactionState::Failed, operations)
            .because(code, message)
    }

    /// Adds the code and the message that explain it.
    pub fn because(self, code: &str, message: String) -> Self {
        Self { code: Some(code.to_owned()), message: Some(message), ..self }
    }

    /// Adds the code, the message and the failure of a reason.
    pub fn for_reason(self, reason: Reason) -> Self {
        Self { failure: reason.failure, ..self.because(&reason.code, reason.message) }
    }

    /// What has failed. `None` after a commit, and while the outcome is unknown.
    pub fn failure(&self) -> Option<Failure> {
        let recorded = self.failure.as_deref().cloned();
        let code = self.code.as_deref().unwrap_or_default();
        match self.kind {
            OutcomeKind::Committed | OutcomeKind::Unknown => None,
            OutcomeKind::Heuristic if code == "transaction.resolved" => {
                Some(FailureKind::Heuristic.into())
            }
            OutcomeKind::Heuristic => {
                Some(recorded.unwrap_or_else(|| Failure::of_code(code)).permanent())
            }
            OutcomeKind::Aborted | OutcomeKind::Refused => {
                recorded.or_else(|| Some(Failure::of_code(code)))
            }
        }
    }

    /// Whether the coordination committed and no store contradicted the decision.
    pub fn is_success(&self) -> bool {
        self.kind == OutcomeKind::Committed
    }
}

/// An outcome, plus the other fields of the public result object.
#[derive(Clone, Debug, PartialEq)]
pub struct CoordinationResult {
    /// The coordination id.
    pub id: CoordinationId,
    /// The outcome.
    pub outcome: Outcome,
    /// The time from acceptance to this result.
    pub duration_ms: u64,
    /// The request's stores, in request order.
    pub stores: Vec<StoreName>,
    /// Whether this is the result of a repeated request that the journal already records as
    /// finished.
    pub is_repeated: bool,
    /// Whether the request never began, so that no state machine has published its events.
    pub is_unreported: bool,
    /// Why the request did not get its locks. Such a result is never stored.
    pub lock_error: Option<Box<LockError>>,
    /// The results of the steps of a saga that has committed, by operation id.
    pub results: Vec<(String, Value)>,
    /// The coordinations that run its operations with `after_commit`.
    pub follow_ups: Vec<CoordinationId>,
}

/// One store's part in a coordination, for histories and timelines.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreSummary {
    /// The store.
    pub store: StoreName,
    /// `COMMIT`, `READ_ONLY`, `ABORT` or `UNKNOWN`, or `None` if the store was never asked to vote.
    pub vote: Option<String>,
    /// The reason for the vote, or the last error.
    pub note: Option<String>,
    /// When prepare was called.
    pub prepare_asked_at: Option<Timestamp>,
    /// When the vote arrived.
    pub voted_at: Option<Timestamp>,
    /// When commit or abort was first called.
    pub delivery_asked_at: Option<Timestamp>,
    /// When the store acknowledged the decision.
    pub acknowledged_at: Option<Timestamp>,
    /// The number of commit or abort calls.
    pub attempts: u32,
    /// Why the store has not followed the decision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contradiction: Option<Contradiction>,
    /// The reason of the operator who has resolved that contradiction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resolution: Option<String>,
    /// For the first store: how long the coordination waited for its locks, in microseconds.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub lock_wait_us: u64,
}

impl StoreSummary {
    /// What is known of a store in an open coordination, once it has contradicted the decision.
    pub fn contradicting(store: &StoreName, cause: Contradiction) -> Self {
        Self {
            store: store.clone(),
            vote: None,
            note: None,
            prepare_asked_at: None,
            voted_at: None,
            delivery_asked_at: None,
            acknowledged_at: None,
            attempts: 0,
            contradiction: Some(cause),
            resolution: None,
            lock_wait_us: 0,
        }
    }
}
