//! The state of a workflow run in the journal: its status, its messages, and the summary that the
//! journal derives from the run's records.
//!
//! Invariants: a run's messages are numbered from zero without gaps, and so are the batches of its
//! history. Only the oldest of them are ever dropped ([`Kept`]). A sealed run accepts no messages.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::history::{CallNumber, Completion, Entry, StoreIdentities};
use super::queue::{Declaration, Notice, QueueLoad, Report, TicketNumber};
use super::schedule::ScheduleCommand;
use crate::model::ids::{CoordinationId, ID_CHARACTERS_MAX, InstanceId, hex};
use crate::model::outcome::Decision;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::{is_default, named_enum};

/// The message id of every cancellation, so that a function is cancelled only once.
pub const CANCEL_ID: &str = "unanimity.cancel";
/// The patch that marks a run whose function has code that must run if it is cancelled.
pub const CLEANUP_PATCH: &str = "unanimity.cleanup";

/// Begins the patch that records a call of `receive`. Its number, position and topic follow.
pub const RECEIVE_PATCH: &str = "unanimity.receive ";

/// The topic in a patch, if it is a [`RECEIVE_PATCH`].
pub(crate) fn topic_received_in(patch: &str) -> Option<&str> {
    patch.strip_prefix(RECEIVE_PATCH)?.splitn(3, ' ').nth(2)
}

/// The number of parked calls that a status lists, so that a record has a bounded size.
pub const PARKED_LISTED: usize = 5;

named_enum! {
    /// What a run is doing.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum RunState {
        /// A call is in progress.
        #[default]
        Running = "running",
        /// The function is waiting for a timer, a message or a child workflow.
        Waiting = "waiting",
        /// Like `Waiting`, but the run is suspended and has no owner.
        Asleep = "asleep",
        /// A call has failed and is waiting for its next attempt.
        Retrying = "retrying",
        /// The run needs an operator, or other code.
        Parked = "parked",
        /// The run has failed or was aborted, and its calls are being compensated.
        Undoing = "undoing",
        /// The function has returned.
        Completed = "completed",
        /// The run has finished without a result.
        Failed = "failed",
        /// The run has not begun. It is waiting for a slot, or for its start time.
        Queued = "queued",
        /// Another run of its key does its work.
        Joined = "joined",
    }
}

/// A call that has run out of attempts and needs an operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedCall {
    /// The call.
    pub call: CallNumber,
    /// The name of the step.
    pub name: Text,
    /// Whether the call is the step's compensation.
    pub is_compensation: bool,
    /// The number of attempts.
    pub attempts: u32,
    /// The last error.
    pub message: String,
    /// When the call was parked.
    pub at: Timestamp,
}

/// The oldest parts of a run that are still needed. The numbers never decrease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Kept {
    /// The journal drops earlier batches.
    pub first_batch: u64,
    /// The journal drops earlier messages. This changes only together with `first_batch`.
    pub first_message: u64,
    /// The transactions and children of earlier calls may be removed, although the run is open.
    pub first_call: CallNumber,
}

impl Kept {
    /// Whether nothing has been dropped.
    pub fn is_all(&self) -> bool {
        *self == Self::default()
    }
}

/// How close the history of a run is to its limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fullness {
    /// It is far from the limit, or exempt from it.
    #[default]
    Unlimited,
    /// The run is parked when it reaches the limit.
    Large,
    /// The run is parked.
    Full,
}

/// The cause of a run's message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trouble {
    /// The call whose error it is, or [`super::history::FUNCTION`].
    #[serde(skip_serializing_if = "is_default")]
    pub call: Option<CallNumber>,
    /// Whether the run is parked until other code, or a retry, continues it.
    #[serde(skip_serializing_if = "is_default")]
    pub needs_code: bool,
    /// Whether it is parked at a transaction whose commit the journal has lost, so that other code
    /// would not help.
    #[serde(skip_serializing_if = "is_default")]
    pub is_lost_commit: bool,
    /// Whether the parked function has run to its end, so that it has no cleanup left.
    #[serde(skip_serializing_if = "is_default")]
    pub has_ended: bool,
    /// The stores that have replaced the run's own, if it is parked because of them.
    #[serde(skip_serializing_if = "is_default")]
    pub other_stores: StoreIdentities,
}

/// What the owner of a run has last reported about it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunStatus {
    /// The state.
    pub state: RunState,
    /// Why the run is retrying, parked or being compensated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// Recorded with each message. Read it with [`Self::trouble`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trouble: Option<Box<Trouble>>,
    /// The names of the first few open calls.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub calls: Vec<Text>,
    /// The first few topics that the function is waiting for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub topics: Vec<Text>,
    /// The number of further topics.
    #[serde(skip_serializing_if = "is_default")]
    pub more_topics: usize,
    /// When the function's next timer, or the next attempt of a call, is due.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub due: Option<Timestamp>,
    /// The deadline, for as long as it can cancel the run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deadline: Option<Timestamp>,
    /// Whether the run can neither continue nor be compensated, so that cancelling has no effect.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_stuck: bool,
    /// The first few calls that need an operator.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parked: Vec<ParkedCall>,
    /// The number of further such calls, which are only in the history.
    #[serde(skip_serializing_if = "is_default")]
    pub more_parked: usize,
    /// The first few topics with the number of messages that the function has been given, but has
    /// not yet received. They are unread if the run is aborted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub buffered: Vec<(Text, u64)>,
    /// The number of such messages on further topics. If there are any, the history has all counts.
    #[serde(skip_serializing_if = "is_default")]
    pub more_buffered: u64,
    /// For a finished run: each topic with the number of messages that were never received.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unread: Vec<(Text, u64)>,
    /// The queue in which the run, or one of its steps, is waiting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue: Option<Text>,
    /// The run that this one has joined.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub joined: Option<CoordinationId>,
    /// The records that are still needed.
    #[serde(skip_serializing_if = "is_default")]
    pub kept: Kept,
    /// For the dispatcher of a queue: its load.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load: Option<Box<QueueLoad>>,
    /// Whether the function waits for nothing but children, and steps that wait for slots.
    #[serde(skip_serializing_if = "is_default")]
    pub is_blocked: bool,
    /// Whether a pivot has succeeded, so that an abort compensates nothing.
    #[serde(skip_serializing_if = "is_default")]
    pub is_past_pivot: bool,
    /// The size of the history.
    #[serde(skip_serializing_if = "is_default")]
    pub fullness: Fullness,
    /// The last epoch in which the function had nothing left to receive. Zero stands for the first.
    #[serde(skip_serializing_if = "is_default")]
    pub epoch: u32,
    /// For each version of the function's code, the number of consecutive activations that have not
    /// ended. They are counted only for a run that keeps changing its owner.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub crashes: Vec<(Text, u32)>,
}

impl RunStatus {
    /// Whether all parked calls are listed. An earlier release drops the count from its copies.
    pub fn lists_all_parked(&self) -> bool {
        self.more_parked == 0 && self.parked.len() < PARKED_LISTED
    }

    /// The cause of the message.
    pub fn trouble(&self) -> Trouble {
        let message = self.message.as_deref().unwrap_or_default();
        let recorded = self.trouble.as_deref().cloned();
        recorded.unwrap_or_else(|| crate::model::older::texts::trouble(message, &self.parked))
    }
}

/// The state that the journal derives from a run's records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunSummary {
    /// The number of batches in the history.
    pub batches: u64,
    /// The number of messages in the inbox.
    pub messages: u64,
    /// Whether the outcome is final, so that the inbox is closed.
    pub is_sealed: bool,
    /// When a suspended run must be adopted. `None` if only a message wakes it.
    pub wake_at: Option<Timestamp>,
    /// The status from the latest batch.
    pub status: Arc<RunStatus>,
}

/// A message in a run's inbox.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Message {
    /// Messages with the same id are delivered only once.
    pub id: Text,
    /// When the message was sent.
    pub sent_at: Timestamp,
    /// The content.
    pub body: MessageBody,
    /// The joining start that it belongs to, which stays open until the message is read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lender: Option<CoordinationId>,
}

/// The content of a message. The function receives the first two kinds, and the state machine
/// handles the others.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MessageBody {
    /// A value from the application.
    Value {
        /// The topic.
        topic: Text,
        /// The value.
        value: Value,
    },
    /// Cancels the function.
    Cancel {
        /// The caller's reason.
        reason: String,
        /// Whether the parent was aborted. That aborts this run, unless it may be past its pivot.
        #[serde(default, skip_serializing_if = "is_default")]
        is_abort: bool,
        /// Whether the run has cancelled itself at its deadline.
        #[serde(default, skip_serializing_if = "is_default")]
        is_timeout: bool,
    },
    /// Compensates the run without its function.
    Abort {
        /// The complete message for the run's outcome.
        reason: String,
    },
    /// Retries a parked call, or everything that is parked.
    Retry {
        /// The call, or `None` for all.
        call: Option<CallNumber>,
        /// The operator's reason.
        reason: Option<String>,
    },
    /// An operator has performed a step manually (commit) or abandoned it (abort).
    Resolve {
        /// The call.
        call: CallNumber,
        /// The operator's decision.
        decision: Decision,
        /// The operator's reason.
        reason: String,
        /// Whether it comes from the search for deadlocks instead, and applies only while the call
        /// waits for a slot. The call [`super::history::FUNCTION`] stands for a queued run.
        #[serde(default, skip_serializing_if = "is_default")]
        is_deadlock: bool,
    },
    /// A child workflow has finished.
    ChildEnded {
        /// The call that started the child.
        call: CallNumber,
        /// The child's outcome.
        completion: Completion,
    },
    /// A queue has decided about a ticket.
    Notice {
        /// The name of the queue.
        queue: Text,
        /// The ticket.
        ticket: TicketNumber,
        /// The decision.
        notice: Notice,
    },
    /// For a queue: a ticket has advanced.
    Report(Box<Report>),
    /// For a queue or the registry of workers: what the code of an instance declares.
    Declare(InstanceId, Declaration),
    /// For a schedule.
    Schedule(ScheduleCommand),
    /// Wakes a dispatcher, and makes it drop the records that it no longer needs.
    Compact,
}

impl MessageBody {
    /// An ordinary cancellation.
    pub fn cancel(reason: String) -> Self {
        Self::Cancel { reason, is_abort: false, is_timeout: false }
    }

    /// Whether this command ends the parking of a call.
    pub fn unparks(&self, parked: CallNumber) -> bool {
        match self {
            Self::Retry { call, .. } => call.is_none_or(|call| call == parked),
            Self::Resolve { call, .. } => *call == parked,
            _ => false,
        }
    }

    /// Whether the workflow function receives this message.
    pub fn is_for_function(&self) -> bool {
        matches!(self, Self::Value { .. } | Self::Cancel { .. })
    }
}

/// The records of a run, as read from the journal.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RunLog {
    /// The batches of the history, in order. Empty unless they were requested.
    pub batches: Vec<Arc<[Entry]>>,
    /// The requested messages, in order.
    pub messages: Vec<Arc<Message>>,
    /// The summary that these records belong to.
    pub summary: RunSummary,
    /// The reason, if the run's decision is abort and it is not sealed.
    pub abort_reason: Option<String>,
}

/// The id of a call: of the transaction or child workflow, or of a step in lists and commands.
pub fn call_id(run: &CoordinationId, call: CallNumber) -> CoordinationId {
    // Later attempts of a transaction append a suffix to its id.
    const SUFFIX_MAX: usize = 8;
    let mut text = format!("{run}//{call}");
    if text.chars().count() + SUFFIX_MAX > ID_CHARACTERS_MAX {
        let start: String = run.as_str().chars().take(64).collect();
        text = format!("{start}~{}//{call}", hex(&Sha256::digest(run.as_str())[..12]));
    }
    CoordinationId::new(&text).expect("the id is short, and made of a valid id and digits")
}

/// The call number at the end of an id from [`call_id`].
pub fn call_number_in(id: &str) -> Option<CallNumber> {
    id.rsplit_once("//")?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_nested_calls_stay_valid_and_distinct() {
        let mut seen = std::collections::BTreeSet::new();
        for last in ['a', 'b'] {
            let mut id = CoordinationId::new(&format!("{}{last}", "x".repeat(99))).unwrap();
            for _ in 0..50 {
                id = call_id(&id, u32::MAX);
                assert_eq!(call_number_in(id.as_str()), Some(u32::MAX));
                assert!(seen.insert(id.clone()), "{id}");
            }
        }
        let url = CoordinationId::new("https://example.org/").unwrap();
        assert_eq!(call_id(&url, 3).as_str(), "https://example.org///3");
    }
}
