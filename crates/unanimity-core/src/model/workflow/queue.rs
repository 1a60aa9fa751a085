//! Queues: their limits, the tickets with which runs wait in them, and the messages between the
//! two. This is a stored format.
//!
//! Invariants: a ticket's stage only advances, and a run never reuses a ticket number. A message
//! about a ticket may therefore be repeated or delayed.

use serde::{Deserialize, Serialize};

use super::history::CallNumber;
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::notes::{RESTORE_KEY, WORKFLOW_KEY};
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};

/// Identifies a ticket within its run.
pub type TicketNumber = u64;

/// Identifies a ticket within its queue.
pub type TicketId = (CoordinationId, TicketNumber);

/// The number of a *placeholder*: a ticket that keeps the place of a run that has made no request
/// yet. It is requested on the run's behalf, and the run's own request replaces it.
pub const PLACEHOLDER: TicketNumber = 1 << 40;

/// The number in a *receipt*: a notice by which a run tells a joining start that it has read the
/// message with the notice's id. No ticket has it.
pub const RECEIPT: TicketNumber = 1 << 41;

/// At most `starts` starts in any window of `micros` microseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Rate {
    /// The number of starts.
    pub starts: usize,
    /// The length of the window.
    pub micros: i64,
}

/// The limits of a queue, as one instance declares them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Limits {
    /// The number of runs or attempts that may be working.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_running: Option<usize>,
    /// The number of runs or attempts of one key that may be open.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_per_key: Option<usize>,
    /// The rate of starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<Rate>,
    /// The number of runs or attempts that may be working in one process.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_per_process: Option<usize>,
}

impl Limits {
    /// These limits, and those of `other` where these have none.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            max_running: self.max_running.or(other.max_running),
            max_per_key: self.max_per_key.or(other.max_per_key),
            rate: self.rate.or(other.rate),
            max_per_process: self.max_per_process.or(other.max_per_process),
        }
    }
}

/// What an operator can do to a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// No run begins and no attempt starts. Runs that have begun continue.
    Pause,
    /// Ends a pause.
    Resume,
    /// Replaces these limits, whatever the code declares. Earlier overrides of others stay.
    Override(Limits),
    /// Returns to the declared limits.
    ClearOverride,
    /// Erases the reasons of the changes with the same time. It is not kept itself.
    EraseReason,
}

/// A change that an operator has made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Control {
    /// The change.
    pub change: Change,
    /// Who made it.
    pub by: String,
    /// Why. It may be empty.
    pub reason: String,
    /// When it was sent.
    pub at: Timestamp,
}

/// A workflow, as the code of one instance defines it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature {
    /// The name.
    pub name: Text,
    /// The parameters that have no default, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub required: Vec<Text>,
    /// A fingerprint of its code.
    #[serde(default, skip_serializing_if = "str::is_empty")]
    pub code: Text,
    /// The queue in which its runs wait with a key. Empty if there is none, `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keyed_queue: Option<Text>,
    /// Its key, for processes without the code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<KeyParameter>,
}

/// Where a start has its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyParameter {
    /// The name of the parameter.
    pub name: Text,
    /// Its position, unless it can only be passed by name.
    pub position: Option<usize>,
}

/// What an instance tells a queue (its limits, or controls), or the registry of workers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// The limits.
    #[serde(flatten)]
    pub limits: Limits,
    /// The workflows that the instance executes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub workflows: Vec<Signature>,
    /// Whether it only finishes its running steps.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_closing: bool,
    /// An operator's changes to a queue, oldest first. With any, the other fields are empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub controls: Vec<Control>,
}

impl From<Limits> for Declaration {
    fn from(limits: Limits) -> Self {
        Self { limits, ..Self::default() }
    }
}

impl Declaration {
    /// An upper bound on the JSON length of the workflows and the controls.
    pub fn json_size_bound(&self) -> usize {
        let names = self.workflows.iter().flat_map(|it| it.required.iter().chain([&it.name]));
        let controls = self.controls.iter().map(|it| 6 * (it.by.len() + it.reason.len()) + 256);
        names.map(|name| 6 * name.len() + 32).chain(controls).sum()
    }
}

/// The declaration of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueSpec {
    /// The name.
    pub name: Text,
    /// The limits.
    pub limits: Limits,
}

/// What a run does to the earlier runs of its workflow that have the same key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Succession {
    /// How long the run waits for a later one that supersedes it, in microseconds.
    pub debounce: Option<i64>,
    /// The longest wait, counted from the first of the runs that it has superseded.
    pub debounce_max: Option<i64>,
    /// Whether it cancels a run that has begun.
    pub replaces: bool,
    /// Whether it joins an open run instead. This excludes the other fields.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub joins: bool,
}

/// The options that a run was started with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RunOptions {
    /// The queue that limits the run.
    pub queue: Option<QueueSpec>,
    /// Set if the run is debounced, or replaces or joins others.
    pub succession: Option<Succession>,
    /// A digest of the run's key. Empty if it has none.
    pub key: Text,
    /// The parameter that the key was taken from. Earlier releases did not record it.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub key_parameter: Text,
    /// Among the runs of a key, the highest priority goes first.
    pub priority: i32,
    /// The earliest time at which the run begins.
    pub start_at: Option<Timestamp>,
    /// How long the run may stay open, in microseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeout: Option<i64>,
    /// Whether the timeout is that of the caller's definition, which the worker's replaces.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_default_timeout: bool,
    /// When a rerun was started, if its request has the time of its original.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rerun_at: Option<Timestamp>,
    /// Whether it was started without its workflow's definition, so that the first process with
    /// the code must complete these options.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_remote: bool,
    /// Once they are complete: the names of the arguments that were passed by position.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub parameters: Vec<Text>,
}

impl RunOptions {
    /// See [`Succession::joins`].
    pub fn joins(&self) -> bool {
        self.succession.is_some_and(|it| it.joins)
    }

    /// The deadline of the run whose request has this metadata. A restored run has none, because
    /// its history may lack steps that a cancellation would have to compensate, or its pivot.
    pub fn deadline(&self, metadata: &Value) -> Option<Timestamp> {
        let timeout = self.timeout.filter(|_| metadata.get(RESTORE_KEY).is_none())?;
        let started_at = metadata.get(WORKFLOW_KEY).and_then(Value::as_int).map(Timestamp);
        let from = started_at.max(self.rerun_at).max(self.start_at)?;
        Some(Timestamp(from.0.saturating_add(timeout)))
    }
}

/// A request for a slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Claim {
    /// See [`RunOptions::key`].
    #[serde(skip_serializing_if = "str::is_empty")]
    pub key: Text,
    /// See [`RunOptions::priority`].
    pub priority: i32,
    /// When it was made.
    pub at: Timestamp,
    /// The workflow that a process needs in order to use the slot. Empty if that does not matter.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub workflow: Text,
    /// Whether a run that has begun wants to continue. The rate and `max_per_key` do not apply.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_resumption: bool,
    /// See [`RunOptions::succession`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub succession: Option<Succession>,
    /// The open run that has all messages of this one, which now only keeps its place.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<CoordinationId>,
}

impl Claim {
    /// See [`Succession::joins`].
    pub fn joins(&self) -> bool {
        self.succession.is_some_and(|it| it.joins)
    }
}

/// How far a ticket has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// It waits for a slot.
    Requested,
    /// It has a slot. Under a rate limit, it counts in every window until its work starts.
    Granted,
    /// Its work has started.
    Started,
    /// It counts for its key, but no longer for `max_running`.
    Paused,
    /// It counts for nothing.
    Released,
}

/// What a run needs a ticket for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Holder {
    /// To be the only open run of its workflow with its key. See [`Succession`].
    Key,
    /// To begin.
    Run,
    /// To continue after a wait.
    Resumption,
    /// For the next attempt of a step.
    Call(CallNumber),
    /// For nothing: a delayed copy of a request was granted, and the slot must be returned.
    Nobody,
}

/// A ticket in the history of its run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ticket {
    /// The number.
    pub number: TicketNumber,
    /// What it is for.
    pub holder: Holder,
    /// The queue, as it was declared when the ticket was created.
    pub queue: QueueSpec,
    /// The request.
    pub claim: Claim,
    /// The stage.
    pub stage: Stage,
    /// Whether the queue needs no report of this stage.
    pub is_reported: bool,
}

/// A message from a run to a queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The ticket.
    pub ticket: TicketId,
    /// Its stage.
    pub stage: Stage,
    /// With [`Stage::Requested`]: the request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<Claim>,
    /// The limits of the queue.
    pub limits: Limits,
    /// The instance whose code declares these limits. `None` if they come from the history.
    pub declared_by: Option<InstanceId>,
}

impl Report {
    /// Requests the [`PLACEHOLDER`] of a run that was started at this time. The key may be empty.
    pub fn placeholder(run: CoordinationId, workflow: Text, key: Text, at: Timestamp) -> Self {
        Self {
            ticket: (run, PLACEHOLDER),
            stage: Stage::Requested,
            // Earlier releases grant it, and the run returns it. That must not count as a start.
            claim: Some(Claim { key, at, workflow, is_resumption: true, ..Claim::default() }),
            limits: Limits::default(),
            declared_by: None,
        }
    }
}

/// A message from a queue to a run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Notice {
    /// The ticket is waiting. The runs that this one supersedes have been notified.
    Accepted,
    /// The ticket has a slot.
    Granted {
        /// Whether the run must report the start of its work.
        is_rated: bool,
    },
    /// This run does the work instead.
    Joined(CoordinationId),
}

/// A ticket in the history of its queue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The request.
    pub claim: Claim,
    /// The stage.
    pub stage: Stage,
    /// Orders claims that were made at the same time.
    pub arrival: u64,
    /// Whether it was granted under a rate limit, and has not started.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_rated: bool,
    /// The time from which its delay counts, if the claim has arrived late.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub delayed_from: Option<Timestamp>,
    /// The time from which the delay of the first claim that it has superseded has counted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_at: Option<Timestamp>,
    /// The run that has superseded it, or that it is joining.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<CoordinationId>,
}

impl Member {
    /// A ticket that has just reached a stage.
    pub fn new(claim: Claim, stage: Stage, arrival: u64) -> Self {
        let (delayed_from, first_at, successor) = (None, None, None);
        Self { claim, stage, arrival, is_rated: false, delayed_from, first_at, successor }
    }

    /// The time from which the delay of a debounced ticket counts.
    pub fn delay_start(&self) -> Timestamp {
        self.delayed_from.unwrap_or(self.claim.at)
    }
}

/// An entry of a queue's history. A snapshot consists of entries that change nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QueueEntry {
    /// Adds, replaces or removes a ticket.
    Member(TicketId, Option<Member>),
    /// A ticket of this key was granted.
    Served(Text),
    /// Work has started. The number counts the earlier starts.
    Start(u64, Timestamp),
    /// The declarations that apply, oldest first. In the registry: those that have changed.
    Declared(Vec<(InstanceId, Declaration)>),
    /// Every run has been notified of the state of its ticket.
    Notified,
}

/// The load of a queue, for display.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueLoad {
    /// The tickets that wait for a slot.
    pub waiting: usize,
    /// The tickets that count for `max_running`.
    pub running: usize,
    /// When the oldest waiting ticket was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting_since: Option<Timestamp>,
    /// The limits that apply: those of an override, or else the lowest of the declared ones.
    pub limits: Limits,
    /// The pause and the override that apply. A description has the recent changes instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub controls: Vec<Control>,
}
