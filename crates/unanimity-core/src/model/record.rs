//! Journal records. The tables that users query are a projection of these records.
//!
//! Invariants: for each id, the first [`Record::Begin`] and the first [`Record::Decision`] in
//! journal order win. The journal rejects later ones.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::failure::Failure;
use super::ids::{InstanceId, StoreName};
use super::intervention::{Contradiction, Intervention};
use super::is_default;
use super::outcome::{Decision, Outcome, Receipt, StoreSummary};
use super::request::CoordinationRequest;
use super::step::{StepSummary, Work};
use super::time::Timestamp;
use super::value::Value;
use super::workflow::history::Entry;
use super::workflow::run::{Kept, Message, RunStatus};
use super::workflow::traceback::Traceback;

/// How durable a record must be before subsequent effects may leave the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Durability {
    /// The record is written soon, but may be lost in a crash.
    Lazy,
    /// The record's position in the journal is fixed, but it may still be lost in a crash.
    Accepted,
    /// The record is on disk.
    Forced,
}

impl Durability {
    /// Whether the record is on disk by the time the journal acknowledges it.
    pub fn is_on_disk(self) -> bool {
        self == Self::Forced
    }
}

/// A journal entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "record", rename_all = "snake_case")]
pub enum Record {
    /// A coordination starts, owned by `owner`.
    Begin {
        /// The request.
        request: Arc<CoordinationRequest>,
        /// The process that drives the coordination.
        owner: InstanceId,
        /// Increases with every change of owner.
        epoch: u32,
        /// The fencing tokens of the coordination's locks. [`crate::protocol::lock_plan`] defines
        /// which locks these are, and their order.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        locks: Vec<u64>,
        /// The identity of each of the request's stores: the creation time that it has recorded.
        /// Empty if no store has one. The engine sets it.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        stores: Vec<Option<Timestamp>>,
    },
    /// Another process has taken over the coordination.
    Adopted {
        /// The new owner.
        owner: InstanceId,
        /// Higher than the previous epoch.
        epoch: u32,
    },
    /// All stores have voted in favor, and the owner commits as soon as its cluster agrees.
    Prepared {
        /// The stores that have nothing to commit.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        read_only: Vec<StoreName>,
    },
    /// The cluster has not agreed, so the owner will record its decision before it delivers it.
    VotesWithdrawn,
    /// The point of no return.
    Decision {
        /// Commit or abort.
        decision: Decision,
        /// The reason for the abort, or the reason given by an operator.
        reason: Option<Reason>,
        /// The stores that had nothing to commit and need no further calls.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        read_only: Vec<StoreName>,
        /// The receipts that stores returned with their votes in version 0.1.0, which let them
        /// determine whether they committed. Empty in new records.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        receipts: Vec<(StoreName, Receipt)>,
    },
    /// A store made a unilateral decision, or an operator responded on its behalf.
    Heuristic {
        /// The store.
        store: StoreName,
        /// The coordination's decision.
        expected: Decision,
        /// The store's message.
        message: String,
        /// The cause. Earlier releases recorded only the message.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Contradiction>,
    },
    /// The coordination has finished.
    End {
        /// The outcome.
        outcome: Outcome,
        /// The result of each store. Empty for step-based coordinations.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        stores: Vec<StoreSummary>,
        /// The result of each operation, for step-based coordinations.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        steps: Vec<StepSummary>,
    },
    /// An attempt to execute or compensate a step has started.
    StepStarted {
        /// The index of the operation.
        step: u32,
        /// Whether the step is being executed or compensated.
        work: Work,
        /// The attempt number, starting at 1.
        attempt: u32,
    },
    /// A step or its compensation has completed.
    StepDone {
        /// The index of the operation.
        step: u32,
        /// Whether the step was executed or compensated.
        work: Work,
        /// The step's result.
        result: Arc<Value>,
    },
    /// An attempt failed, or its result is unknown.
    StepFailed {
        /// The index of the operation.
        step: u32,
        /// Whether the attempt was an execution or a compensation.
        work: Work,
        /// The error message.
        message: String,
        /// Whether it is unknown if the attempt took effect.
        is_unknown: bool,
        /// Whether this was the last attempt.
        is_final: bool,
        /// Whether the failure was transient, in which case the attempt is not counted.
        #[serde(default, skip_serializing_if = "is_default")]
        is_passing: bool,
        /// The traceback, unless it is omitted because the step keeps failing.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        traceback: Option<Traceback>,
        /// What an operator has done, if the message is the note of that.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        intervention: Option<Intervention>,
        /// The cause, unless this is the note of an operator.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        failure: Option<Box<Failure>>,
    },
    /// A step or its compensation has run out of attempts and needs an operator.
    Parked {
        /// The index of the operation.
        step: u32,
        /// Whether the execution or the compensation is parked.
        work: Work,
        /// The last error.
        message: String,
    },
    /// An operator has requested a retry of a parked step.
    Redriven {
        /// The index of the operation.
        step: u32,
        /// The operator's reason, as free text. Version 0.1.0 did not write it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
    },
    /// The next entries of a workflow run's history. They are kept as long as the run.
    History {
        /// The number of earlier batches.
        number: u64,
        /// The entries.
        entries: Arc<[Entry]>,
        /// The run's status after them.
        status: Arc<RunStatus>,
    },
    /// A message for a workflow run. Any process may append one, regardless of its epoch.
    Message {
        /// The number of earlier messages. The journal sets it.
        number: u64,
        /// The message.
        message: Arc<Message>,
    },
    /// The owner of a workflow run gives it up until it is due, or has a new message.
    Suspended {
        /// The number of messages that the owner has read. If there are more, this is rejected.
        seen: u64,
        /// Higher than the previous epoch.
        epoch: u32,
        /// When the run is due.
        wake_at: Option<Timestamp>,
    },
    /// The outcome of a workflow run is final, and its inbox is closed. The end record needs this.
    Sealed {
        /// The number of messages that the owner has read. If there are more, this is rejected.
        seen: u64,
        /// Commit if the function has returned, otherwise abort.
        outcome: Decision,
    },
}

impl Record {
    /// A begin record without the identities of the stores.
    pub fn begin(
        request: Arc<CoordinationRequest>,
        owner: InstanceId,
        epoch: u32,
        locks: Vec<u64>,
    ) -> Self {
        Self::Begin { request, owner, epoch, locks, stores: Vec::new() }
    }

    /// A decision record without read-only stores.
    pub fn decision(decision: Decision, reason: Option<Reason>) -> Self {
        Self::Decision { decision, reason, read_only: Vec::new(), receipts: Vec::new() }
    }

    /// The stable name of the record kind, used in columns and failpoints.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Begin { .. } => "begin",
            Self::Adopted { .. } => "adopted",
            Self::Prepared { .. } => "prepared",
            Self::VotesWithdrawn => "votes_withdrawn",
            Self::Decision { .. } => "decision",
            Self::Heuristic { .. } => "heuristic",
            Self::End { .. } => "end",
            Self::StepStarted { .. } => "step_started",
            Self::StepDone { .. } => "step_done",
            Self::StepFailed { .. } => "step_failed",
            Self::Parked { .. } => "parked",
            Self::Redriven { .. } => "redriven",
            Self::History { .. } => "history",
            Self::Message { .. } => "message",
            Self::Suspended { .. } => "suspended",
            Self::Sealed { .. } => "sealed",
        }
    }

    /// Whether only a workflow run has this kind of record.
    pub fn is_of_run(&self) -> bool {
        use Record::{History, Message, Sealed, Suspended};
        matches!(self, History { .. } | Message { .. } | Suspended { .. } | Sealed { .. })
    }

    /// Whether this record adds a value to one of a run's streams.
    pub fn publishes(&self) -> bool {
        let is_value = |entry: &Entry| matches!(entry, Entry::Published(_) | Entry::Carried(_));
        matches!(self, Self::History { entries, .. } if entries.iter().any(is_value))
    }

    /// Whether every process is told about this record: a published value, or the end of a
    /// coordination that has changed its owner, for which the first one may be waiting.
    pub fn is_announced(&self, epoch: u32) -> bool {
        self.publishes() || (epoch > 1 && matches!(self, Self::End { .. }))
    }

    /// For a batch of a run that has dropped records: those that it keeps.
    pub fn kept(&self) -> Option<Kept> {
        match self {
            Self::History { status, .. } if !status.kept.is_all() => Some(status.kept),
            _ => None,
        }
    }

    /// An upper bound on the JSON length of the values that make a record large.
    pub fn json_size_bound(&self) -> usize {
        match self {
            Self::Begin { request, .. } => request.json_size_bound(),
            Self::History { entries, .. } => entries.iter().map(Entry::json_size_bound).sum(),
            Self::Message { message, .. } => message.json_size_bound(),
            _ => 0,
        }
    }
}

/// Why a coordination was aborted or resolved: a machine-readable code and a human-readable
/// message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// A stable, documented error code.
    pub code: String,
    /// What happened, where, and what to do.
    pub message: String,
    /// What is known about a failure beyond `code`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Box<Failure>>,
}

impl Reason {
    /// Creates a reason from a code and a message.
    pub fn new(code: &str, message: impl Into<String>) -> Self {
        Self { code: code.to_owned(), message: message.into(), failure: None }
    }

    /// What has failed, if this is the reason for an abort.
    pub fn cause(&self) -> Failure {
        self.failure.as_deref().cloned().unwrap_or_else(|| Failure::of_code(&self.code))
    }

    /// Adds the failure.
    #[must_use]
    pub fn with(self, failure: Option<Failure>) -> Self {
        Self { failure: failure.map(Box::new), ..self }
    }
}
