//! The records of the journal. The tables that people query are a projection of them.
//!
//! Invariants: of one id the first [`Record::Begin`] and the first [`Record::Decision`] in the
//! journal's order win; the journal refuses later ones.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ids::{InstanceId, StoreName};
use super::outcome::{Decision, Outcome, Receipt, StoreSummary};
use super::request::CoordinationRequest;
use super::step::{StepSummary, Work};
use super::value::Value;

/// How durable a record must be before later effects may leave the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Durability {
    /// It is written soon, and may be lost in a crash.
    Lazy,
    /// Its position in the journal is certain. It may still be lost in a crash.
    Accepted,
    /// It is on disk. It waits for the next commit as a lazy record does, instead of starting one.
    Deferred,
    /// It is on disk.
    Forced,
}

impl Durability {
    /// Whether the record is on disk when it is answered.
    pub fn is_on_disk(self) -> bool {
        self >= Self::Deferred
    }
}

/// An entry of the journal.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "record", rename_all = "snake_case")]
#[non_exhaustive]
pub enum Record {
    /// A coordination begins, and belongs to `owner`.
    Begin {
        /// The request.
        request: Arc<CoordinationRequest>,
        /// The process that drives it.
        owner: InstanceId,
        /// Grows with every change of owner.
        epoch: u32,
        /// The fencing tokens of the locks that it holds, in the order of
        /// [`crate::protocol::lock_plan`], which says what they are.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        locks: Vec<u64>,
    },
    /// Another process has taken the coordination over.
    Adopted {
        /// The new owner.
        owner: InstanceId,
        /// Higher than the one before.
        epoch: u32,
    },
    /// The point of no return.
    Decision {
        /// Commit or abort.
        decision: Decision,
        /// Why it was aborted, or an operator's reason.
        reason: Option<Reason>,
        /// The stores that had nothing to commit, and need no more calls.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        read_only: Vec<StoreName>,
        /// The receipts that stores gave with their votes to version 0.1.0, by which they can tell
        /// whether they committed. Empty in new records.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        receipts: Vec<(StoreName, Receipt)>,
    },
    /// A store decided by itself, or an operator answered for it.
    Heuristic {
        /// The store.
        store: StoreName,
        /// The decision for all stores.
        expected: Decision,
        /// The store's message.
        message: String,
    },
    /// The coordination has ended.
    End {
        /// The outcome.
        outcome: Outcome,
        /// The result of each store; empty for a coordination by steps.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        stores: Vec<StoreSummary>,
        /// The result of each operation, in a coordination by steps.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        steps: Vec<StepSummary>,
    },
    /// An attempt to execute or compensate a step begins.
    StepStarted {
        /// The index of the operation.
        step: u32,
        /// Whether it is executed or compensated.
        work: Work,
        /// Counted from 1.
        attempt: u32,
    },
    /// A step or its compensation is done.
    StepDone {
        /// The index of the operation.
        step: u32,
        /// Whether it was executed or compensated.
        work: Work,
        /// Its result.
        result: Arc<Value>,
    },
    /// An attempt failed, or its result is unknown.
    StepFailed {
        /// The index of the operation.
        step: u32,
        /// Whether it was executed or compensated.
        work: Work,
        /// Why.
        message: String,
        /// Whether its effect is unknown.
        is_unknown: bool,
        /// Whether there is no other attempt.
        is_final: bool,
        /// Whether the failure was transient, so that the attempt does not count.
        #[serde(default, skip_serializing_if = "is_false")]
        is_passing: bool,
    },
    /// A step or its compensation has no attempts left: an operator has to act.
    Parked {
        /// The index of the operation.
        step: u32,
        /// Whether it was executed or compensated.
        work: Work,
        /// The last error.
        message: String,
    },
    /// An operator wants a parked step to be repeated.
    Redriven {
        /// The index of the operation.
        step: u32,
        /// The operator's reason, for people. Version 0.1.0 wrote none.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        reason: Option<String>,
    },
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde hands a reference")]
fn is_false(flag: &bool) -> bool {
    !*flag
}

impl Record {
    /// The stable name of the kind, for columns and failpoints.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Begin { .. } => "begin",
            Self::Adopted { .. } => "adopted",
            Self::Decision { .. } => "decision",
            Self::Heuristic { .. } => "heuristic",
            Self::End { .. } => "end",
            Self::StepStarted { .. } => "step_started",
            Self::StepDone { .. } => "step_done",
            Self::StepFailed { .. } => "step_failed",
            Self::Parked { .. } => "parked",
            Self::Redriven { .. } => "redriven",
        }
    }
}

/// Why a coordination was aborted or resolved: a code for programs, and a message for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// Stable, with a page in the docs.
    pub code: String,
    /// What happened, where, and what to do.
    pub message: String,
}

impl Reason {
    /// A value of both parts.
    pub fn new(code: &str, message: impl Into<String>) -> Self {
        Self { code: code.to_owned(), message: message.into() }
    }
}
