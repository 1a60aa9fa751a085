//! The work that a participant does for one operation, and its possible responses.
//!
//! Invariant: a lost response is [`StepAnswer::Unknown`], never a failure.

use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::failure::{Explanation, Failure};
use super::intervention::Intervention;
use super::time::Timestamp;
use super::value::Value;
use super::workflow::traceback::{StepTraceback, Traceback};
use super::{is_default, named_enum};

named_enum! {
    /// The work that a participant does for one operation.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Work {
        /// Execute the operation.
        Execute = "execute",
        /// Compensate the operation. It may be unknown whether it was ever executed.
        Compensate = "compensate",
    }
}

/// A participant's response to a step.
#[derive(Clone, Debug, PartialEq)]
pub enum StepAnswer {
    /// The step completed durably.
    Done {
        /// The result, which is passed to later operations.
        result: Value,
    },
    /// The step failed and had no effect.
    Failed {
        /// The error message.
        message: Explanation,
        /// Whether another attempt may succeed.
        retryable: bool,
    },
    /// The step completed, but its result cannot be recorded, and a retry would not help.
    Unusable {
        /// What is wrong with the result.
        message: Explanation,
    },
    /// The effect is unknown: the participant raised an error or timed out.
    Unknown {
        /// The error received instead of a response.
        message: Explanation,
    },
    /// A transient failure that the operation did not cause. The step is retried for as long as the
    /// condition lasts, and the attempt is not counted.
    Transient {
        /// The error message.
        message: Explanation,
        /// The cause.
        cause: TransientCause,
    },
    /// One of the failures above, for which the application's code has raised an exception.
    Raised(Box<(StepAnswer, Traceback)>),
}

impl StepAnswer {
    /// The response without its traceback.
    pub fn plain(&self) -> &Self {
        match self {
            Self::Raised(raised) => raised.0.plain(),
            other => other,
        }
    }
}

/// The cause of a transient failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransientCause {
    /// An outage: the participant is unreachable, so other operations would fail too.
    Unreachable,
    /// A conflict with other work, such as a prepared transaction. The step had no effect.
    Conflict,
    /// The connection was lost, so the effect is unknown.
    ConnectionLost,
    /// The participant was not called because an operator has paused it.
    Paused,
    /// This process does not support the operation, but a process running another version may.
    UnknownOperation,
}

/// The results of earlier steps, in order of completion.
///
/// Every step receives all of them, so this is a persistent linked list: cloning it and appending a
/// result both take constant time.
#[derive(Clone, Default)]
pub struct StepResults(Option<Arc<StepResult>>);

struct StepResult {
    step: usize,
    result: Arc<Value>,
    count: usize,
    before: StepResults,
}

impl StepResults {
    /// A new list with one result appended.
    pub fn with(&self, step: usize, result: Arc<Value>) -> Self {
        let (count, before) = (self.len() + 1, self.clone());
        Self(Some(Arc::new(StepResult { step, result, count, before })))
    }

    /// The number of results.
    pub fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |last| last.count)
    }

    /// Whether there are no results.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Iterates over the steps and their results. Takes time linear in the number of results.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = (usize, &Arc<Value>)> {
        let mut results = Vec::with_capacity(self.len());
        let mut next = self;
        while let Some(last) = &next.0 {
            results.push((last.step, &last.result));
            next = &last.before;
        }
        results.into_iter().rev()
    }
}

impl Drop for StepResults {
    /// Drops the nodes iteratively, because recursion could overflow the stack on a long list.
    fn drop(&mut self) {
        let mut next = self.0.take();
        while let Some(mut last) = next.and_then(Arc::into_inner) {
            next = last.before.0.take();
        }
    }
}

impl FromIterator<(usize, Arc<Value>)> for StepResults {
    fn from_iter<I: IntoIterator<Item = (usize, Arc<Value>)>>(results: I) -> Self {
        let add = |all: Self, (step, result)| all.with(step, result);
        results.into_iter().fold(Self::default(), add)
    }
}

impl PartialEq for StepResults {
    fn eq(&self, other: &Self) -> bool {
        self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl fmt::Debug for StepResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

named_enum! {
    /// The state of an operation in a saga or an eventual coordination.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum StepState {
        /// Not started.
        #[default]
        Pending = "pending",
        /// Running, or waiting for a retry.
        Executing = "executing",
        /// Done.
        Completed = "completed",
        /// Failed permanently, with no effect.
        Failed = "failed",
        /// The compensation is running, or waiting for a retry.
        Compensating = "compensating",
        /// Compensated.
        Compensated = "compensated",
        /// Out of attempts, and waiting for an operator.
        Parked = "parked",
    }
}

/// One operation of a step-based coordination, for histories and timelines.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct StepSummary {
    /// The operation's id.
    pub operation_id: String,
    /// The step's state.
    pub state: StepState,
    /// The number of attempts.
    pub attempts: u32,
    /// The number of compensation attempts.
    #[serde(default, skip_serializing_if = "is_default")]
    pub compensation_attempts: u32,
    /// The step's result.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub result: Option<Value>,
    /// The last error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// When the first attempt started.
    pub started_at: Option<Timestamp>,
    /// When the step completed or failed permanently.
    pub completed_at: Option<Timestamp>,
    /// When the first compensation attempt started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compensation_started_at: Option<Timestamp>,
    /// When the compensation completed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compensated_at: Option<Timestamp>,
    /// When the step was parked. Version 0.1.0 does not store this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parked_at: Option<Timestamp>,
    /// The reasons that operators gave for each redrive, in order. Version 0.1.0 keeps only the
    /// last one, as the note.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub redrives: Vec<String>,
    /// The first and the latest traceback of the step, and those of its compensation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tracebacks: Vec<StepTraceback>,
    /// How an operator has settled the step, if `note` is the note of that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub intervention: Option<Intervention>,
    /// The cause of the last error, until an attempt succeeds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<Box<Failure>>,
    /// For the first step: how long the coordination waited for its locks, in microseconds.
    #[serde(default, skip_serializing_if = "super::is_default")]
    pub lock_wait_us: u64,
}

impl StepSummary {
    /// The work of the latest attempt.
    pub fn work(&self) -> Work {
        if self.compensation_started_at.is_some() { Work::Compensate } else { Work::Execute }
    }
}
