//! The entries of a workflow run's history. This is a stored format.
//!
//! The history records facts (a call was scheduled, an attempt failed, a call completed) separately
//! from deliveries to the function. A replay repeats only the deliveries, in their order.
//! Invariants: a call is scheduled before any other entry mentions it, and completes at most once.
//! A shared value is defined before it is used.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::queue::{QueueEntry, RunOptions, Stage, Ticket, TicketNumber};
use super::run::Message;
use super::schedule::{ScheduleCommand, ScheduleState};
use super::traceback::{Lines, TRACEBACK_KEY, new_lines};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::named_enum;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};

/// The version of this format. It also versions the behaviour of a replay.
pub const HISTORY_VERSION: u32 = 2;
/// The version for remote starts, whose arguments and options earlier releases would misread.
pub const HISTORY_VERSION_REMOTE: u32 = 3;
/// The version for reruns, whose reused calls earlier releases would make or compensate.
/// Reruns of version 4 made changes before they had reached the effects of their originals.
pub const HISTORY_VERSION_RERUN: u32 = 5;
/// The version for runs with a deadline or with `joins`, which earlier releases would ignore.
pub const HISTORY_VERSION_DEADLINE: u32 = 6;
/// The version for runs with packed floats or large arguments, which earlier releases cannot read.
pub const HISTORY_VERSION_COMPACT: u32 = 6;

/// The stream that has the checkpoints of all calls.
pub const CHECKPOINTS: &str = "unanimity.checkpoints";

/// Identifies a call within its run. Numbers increase in the order in which calls are scheduled.
pub type CallNumber = u32;

/// Stands for the workflow function in [`Entry::AttemptFailed`]. No call has this number, so
/// earlier releases ignore the entry.
pub const FUNCTION: CallNumber = CallNumber::MAX;

/// Identifies a shared value within its run: the position of its [`Entry::Value`] among all such
/// entries.
pub type ValueNumber = u32;

/// As the base of a [`Definition::Collection`]: the value is a part of the run's arguments, and
/// `rest` is the path to it. Earlier releases preserve such an entry, and find its value missing.
pub const IN_ARGUMENTS: ValueNumber = ValueNumber::MAX;

/// The stores that have an identity, each with the time at which it was created.
pub type StoreIdentities = Vec<(StoreName, Timestamp)>;

/// A value in an entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stored {
    /// A small value.
    Inline(Value),
    /// A large value, which is stored once per run.
    Shared(ValueNumber),
}

/// The content of a shared value.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Definition {
    /// A value that has nothing in common with earlier ones.
    Whole(Value),
    /// A list or a map.
    Collection {
        /// The earlier collection whose items come first.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        base: Option<ValueNumber>,
        /// The further items, as a list or a map.
        rest: Value,
        /// The positions in `rest` that hold a placeholder, each with the actual value.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        shared: Vec<(usize, ValueNumber)>,
    },
    /// A string that starts like an earlier one.
    Text {
        /// The earlier string.
        base: ValueNumber,
        /// The number of bytes taken from the earlier string.
        keep: usize,
        /// The remainder.
        rest: Text,
    },
    /// A tagged value.
    Typed {
        /// The tag.
        tag: Text,
        /// The plain form.
        value: ValueNumber,
    },
}

named_enum! {
    /// The kinds of calls.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum CallKind {
        /// A function that may run more than once.
        #[default]
        Step = "step",
        /// A separate coordination that commits at most once.
        Transaction = "transaction",
        /// Another run.
        Child = "child",
    }
}

/// The function that a call runs, as it was declared when the call was scheduled.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Target {
    /// The name. It is empty for a transaction that failed under an earlier release.
    pub name: Text,
    /// The module that defines the function.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub module: Text,
    /// The kind of call.
    pub kind: CallKind,
    /// Whether a replay may call it with other arguments.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_read_only: bool,
    /// Whether its success is the run's point of no return.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_pivot: bool,
    /// Whether it has a compensation.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_compensable: bool,
    /// The id that the function has chosen for a child workflow.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<CoordinationId>,
    /// Recorded for closures and for the package's own steps. Read it with [`Self::author`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub author: Option<Author>,
}

/// Whose code a call runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Author {
    /// The application's.
    User,
    /// The package's, for the handle of a child.
    Handle,
    /// The package's, for a draft.
    Draft,
    /// The package's, for an agent's model or tool.
    Agent,
}

impl Target {
    /// Whose code it is.
    pub fn author(&self) -> Author {
        self.author.unwrap_or_else(|| crate::model::older::texts::author(self))
    }
}

/// The random values that a function has drawn since its previous call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Draws {
    /// The first and the last 32 bits of the first few ids.
    pub ids: Vec<[u32; 2]>,
    /// Whether it has drawn anything but ids.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub has_others: bool,
}

impl Draws {
    /// Whether nothing was drawn, or an earlier release has recorded the call.
    pub fn is_empty(&self) -> bool {
        self.ids.is_empty() && !self.has_others
    }
}

/// A scheduled call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Scheduled {
    /// The call.
    pub call: CallNumber,
    /// When it was scheduled.
    pub at: Timestamp,
    /// The position of the call in the function, which is the same in every replay.
    pub path: Text,
    /// What is called.
    pub target: Arc<Target>,
    /// The arguments. A compensation has none, and uses those of the call that it compensates.
    pub arguments: Stored,
    /// For a transaction block: the operations that compensate it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undoing: Option<Stored>,
    /// For a compensation: the call that it compensates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undoes: Option<CallNumber>,
    /// Whether the pivot had succeeded, so that this call must succeed too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_after_pivot: bool,
    /// In a rerun: its relation to a call of the original.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Box<Origin>>,
    /// What the function drew before it, if anything.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub draws: Option<Box<Draws>>,
}

/// The parts of an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    /// The run that first made the call.
    pub run: CoordinationId,
    /// Its generation.
    pub generation: u64,
    /// The position of the call.
    pub path: Text,
}

/// How a call of a rerun relates to the original.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Origin {
    /// The position of the original's call in the inheritance. `None` if the call was rejected.
    pub index: Option<usize>,
    /// The idempotency key, unless the call has a new one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<Key>,
    /// Whether the call is never attempted or compensated, because its outcome is known.
    pub is_reused: bool,
    /// Whether its arguments differ from the original's.
    pub is_changed: bool,
}

/// Why a call or a run was ended from outside, unless an operator or its caller has ended it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// The run was cancelled, and its function did not receive that.
    Cancelled,
    /// The run was cancelled while it was parked. Its parent sees this as an abort.
    CancelledWhileParked,
    /// The call is a pivot that has had no effect, and is no longer wanted.
    Withdrawn,
    /// It could never have got its slot.
    Deadlock,
}

/// How the message of a run begins if it was cancelled while queued, or between generations.
/// Release 216b51ef recorded no [`Cause`], and recognizes such a run by this prefix.
pub const CANCELLED: &str = "cancelled: ";

/// How a call or a run has ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Completion<V = Value> {
    /// The function returned this value.
    Returned(V),
    /// The function raised an error.
    Raised {
        /// The serialized error.
        error: Value,
        /// The error's message.
        message: String,
        /// Whether the error declares that the call had no effect.
        had_no_effect: bool,
    },
    /// The call or run was ended from outside, so its effect is unknown.
    Stopped {
        /// Why it was ended.
        message: String,
        /// Read it with [`Completion::cause`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Cause>,
    },
}

impl<V> Completion<V> {
    /// Converts the returned value. `None` if `convert` returns `None`.
    pub fn map_value<W>(&self, convert: impl FnOnce(&V) -> Option<W>) -> Option<Completion<W>> {
        Some(match self {
            Self::Returned(value) => Completion::Returned(convert(value)?),
            Self::Raised { error, message, had_no_effect } => Completion::Raised {
                error: error.clone(),
                message: message.clone(),
                had_no_effect: *had_no_effect,
            },
            Self::Stopped { message, cause } => {
                Completion::Stopped { message: message.clone(), cause: *cause }
            }
        })
    }

    /// Why it was ended from outside. Without a cause, no message begins with a caller's text.
    pub fn cause(&self) -> Option<Cause> {
        let Self::Stopped { message, cause } = self else { return None };
        cause.or_else(|| crate::model::older::texts::cause(message))
    }

    /// The traceback, if the function raised an error.
    pub fn traceback(&self) -> Option<&str> {
        match self {
            Self::Raised { error, .. } => error.get(TRACEBACK_KEY)?.as_text(),
            Self::Returned(_) | Self::Stopped { .. } => None,
        }
    }

    /// The error message, unless the function returned.
    pub fn error_message(&self) -> Option<&str> {
        match self {
            Self::Returned(_) => None,
            Self::Raised { message, .. } | Self::Stopped { message, .. } => Some(message),
        }
    }
}

/// Why an attempt ended without completing its call.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failure {
    /// An error that uses up a retry.
    Error,
    /// An outage that does not use up a retry.
    Outage,
    /// The function asked to be called again later.
    Requested,
    /// A programming error, which the same code would repeat.
    Bug {
        /// The instance that made the attempt.
        instance: InstanceId,
        /// The fingerprint of its code.
        code: Text,
    },
    /// The service began to close. If the attempt never completes, that was not a crash.
    Shutdown,
}

/// Something that the function has received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// The outcome of a call.
    Result(CallNumber),
    /// The first message with this id.
    Message(Text),
    /// The clock advanced, and the timers that were due fired.
    Time,
    /// The function had finished, and its remaining tasks were cancelled.
    FunctionEnded,
}

/// A value in one of a run's streams.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Publication {
    /// The name of the stream.
    pub stream: Text,
    /// The position in the stream, starting at 1.
    pub position: u64,
    /// The value.
    pub value: Value,
    /// The call that has published it, with its name and attempt. `None` for the function.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<(CallNumber, Text, u32)>,
}

/// The start of a run that has continued as new.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Generation {
    /// The number of earlier generations.
    pub number: u64,
    /// When it began.
    pub at: Timestamp,
    /// The function's arguments.
    pub arguments: Value,
    /// The lowest number that a new ticket may have.
    pub next_ticket: TicketNumber,
    /// The ids of the latest messages that earlier generations have received, oldest first.
    pub received: Vec<Text>,
    /// With `joins`: the latest topics that earlier generations have waited for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub awaited: Vec<Text>,
    /// Whether the function was restarted for an unread message, and none was read or sent since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_restart: bool,
    /// See [`JoinEvent::Called`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub called_at: Option<Timestamp>,
    /// The number of messages that stay in the inbox. Their commands have been handled.
    #[serde(default, skip_serializing_if = "crate::model::is_default")]
    pub retained: usize,
    /// The number of unread messages among those.
    #[serde(default, skip_serializing_if = "crate::model::is_default")]
    pub backlog: usize,
}

/// A fact about a run with `joins`. A text is the id of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JoinEvent {
    /// This start has lent a message to the open run of its key.
    Lent(Text, CoordinationId),
    /// That run has read the message, or lists it as unread.
    Settled(Text),
    /// That run has returned the message, so this start has it again.
    Recalled(Text),
    /// This run has told the lender that it has read the message.
    Acknowledged(Text, CoordinationId),
    /// This run ends without the message, and leaves it to its lender.
    Returned(Text),
    /// A message has caused a call of the function, whose timeout counts from this time.
    Called(Timestamp),
}

/// The version of the workflow function that executes a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Code {
    /// The function's fingerprint.
    pub fingerprint: Text,
    /// The restore after which an operator has allowed the code to change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub accepted_restore: Option<i64>,
}

/// An entry of a run's history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    /// The last of the entries with which a history begins. Without it, earlier entries are an
    /// incomplete conversion, and are ignored.
    Started {
        /// See [`HISTORY_VERSION`].
        version: u32,
        /// The number of preceding entries that were converted from an earlier release's records.
        #[serde(default)]
        converted: usize,
        /// The lowest number that a new call may have.
        #[serde(default)]
        next_call: CallNumber,
        /// The completed options of a remote start. They first appear in a second such entry.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        options: Option<Arc<RunOptions>>,
        /// The stores of the services that execute the run. Unless it is empty, it replaces the
        /// list of an earlier such entry.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        stores: StoreIdentities,
        /// The code that executes the run from here on.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        code: Option<Code>,
    },
    /// Defines the next shared value.
    Value(Definition),
    /// A call was scheduled, and its first attempt follows.
    Scheduled(Scheduled),
    /// A later attempt starts. If no other entry about the call follows, the owner crashed.
    AttemptStarted {
        /// The call.
        call: CallNumber,
        /// The fingerprint of the code.
        code: Text,
    },
    /// An attempt has failed.
    AttemptFailed {
        /// The call.
        call: CallNumber,
        /// When it failed.
        at: Timestamp,
        /// The number of the attempt, starting at 1.
        attempt: u32,
        /// The kind of failure.
        failure: Failure,
        /// The error message.
        message: String,
        /// The earliest time of the next attempt.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        due: Option<Timestamp>,
        /// Whether this attempt or an earlier one may have succeeded.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_in_doubt: bool,
        /// Whether a [`Failure::Error`] was an outage, which a limit on retries has counted.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_outage: bool,
        /// The traceback, as its difference from the previous one of the call.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        traceback: Vec<Lines>,
    },
    /// A call that must succeed, or a pivot that is in doubt, has run out of attempts.
    Parked {
        /// The call.
        call: CallNumber,
        /// When it was parked.
        at: Timestamp,
    },
    /// An operator has requested a retry, which resets the call's counts.
    Redriven {
        /// The call.
        call: CallNumber,
        /// The operator's reason.
        reason: Option<String>,
    },
    /// A child workflow is in the journal, and reports its outcome with a message.
    ChildStarted {
        /// The call.
        call: CallNumber,
    },
    /// A call has ended.
    Completed {
        /// The call.
        call: CallNumber,
        /// When it ended.
        at: Timestamp,
        /// The total number of attempts.
        attempts: u32,
        /// The outcome.
        completion: Completion<Stored>,
    },
    /// The function has received an event.
    Delivered {
        /// The event.
        event: Event,
        /// The function's time from then on.
        at: Timestamp,
    },
    /// The function has reached a code change that applies to this run.
    Patched {
        /// The name of the change.
        name: Text,
    },
    /// The state machine has handled the commands among the first messages of the inbox.
    Handled {
        /// The number of messages.
        messages: usize,
        /// The new counts of buffered messages, for the topics whose counts have changed.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        buffered: Vec<(Text, u64)>,
        /// The id of a message that the open run of the key has accepted from this one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        forwarded: Option<Text>,
        /// What has happened to the messages of joining starts.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        joins: Vec<JoinEvent>,
    },
    /// A message from an earlier release or generation, or from the run itself. It precedes those
    /// in the inbox.
    Imported(Arc<Message>),
    /// The run is compensated without its function.
    Aborted {
        /// The message for the run's outcome.
        reason: String,
        /// The cause for the run's outcome.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Cause>,
    },
    /// Creates a ticket, or carries it over from the previous generation.
    Ticket(Box<Ticket>),
    /// A ticket has advanced, or its queue has been notified.
    TicketMoved {
        /// The ticket.
        ticket: TicketNumber,
        /// See [`Ticket::stage`].
        stage: Stage,
        /// See [`Ticket::is_reported`].
        is_reported: bool,
    },
    /// The first attempt of a call waits for a slot, and is recorded like a later one.
    Deferred {
        /// The call.
        call: CallNumber,
    },
    /// A run that had to wait may begin.
    Admitted {
        /// The function's first time.
        at: Timestamp,
    },
    /// A debounced run ends without its function, because a later run does its work.
    Joined(CoordinationId),
    /// A value was appended to a stream.
    Published(Arc<Publication>),
    /// A value that an earlier generation has published.
    Carried(Arc<Publication>),
    /// The last of the entries with which a generation begins. Its batch drops the records of the
    /// previous generation, whose state the other entries do not change.
    Continued(Arc<Generation>),
    /// A change of a queue.
    Queue(Box<QueueEntry>),
    /// The new state of a schedule.
    Schedule(Box<ScheduleState>),
}

impl Entry {
    /// The entry that begins a history, without options or stores.
    pub fn started(version: u32, converted: usize, next_call: CallNumber) -> Self {
        Self::Started {
            version,
            converted,
            next_call,
            options: None,
            stores: Vec::new(),
            code: None,
        }
    }

    /// An upper bound on the JSON length.
    pub fn json_size_bound(&self) -> usize {
        // Messages are truncated, and names are short.
        const WITHOUT_VALUES: usize = 256;
        let of = |stored: &Stored| match stored {
            Stored::Inline(value) => value.json_size_bound(),
            Stored::Shared(_) => 0,
        };
        let values = match self {
            Self::Value(Definition::Whole(value)) => value.json_size_bound(),
            Self::Value(Definition::Collection { rest, shared, .. }) => {
                rest.json_size_bound() + 32 * shared.len()
            }
            Self::Value(Definition::Text { rest, .. }) => 6 * rest.len(),
            Self::Scheduled(call) => of(&call.arguments) + call.undoing.as_ref().map_or(0, of),
            Self::Completed { completion: Completion::Returned(value), .. } => of(value),
            Self::Completed { completion: Completion::Raised { error, .. }, .. } => {
                2 * error.json_size_bound()
            }
            Self::AttemptFailed { message, traceback, .. } => {
                6 * message.len() + new_lines(traceback).map(|it| 6 * it.len() + 32).sum::<usize>()
            }
            Self::Imported(message) => message.json_size_bound(),
            Self::Published(it) | Self::Carried(it) => it.value.json_size_bound(),
            Self::Continued(generation) => {
                let ids = generation
                    .received
                    .iter()
                    .chain(&generation.awaited)
                    .map(|id| 6 * id.len() + 3);
                generation.arguments.json_size_bound() + ids.sum::<usize>()
            }
            Self::Queue(entry) => match &**entry {
                QueueEntry::Declared(all) => {
                    all.iter().map(|(_, it)| WITHOUT_VALUES + it.json_size_bound()).sum()
                }
                _ => 4 * WITHOUT_VALUES,
            },
            Self::Handled { buffered, forwarded, joins, .. } => {
                let texts = buffered.iter().map(|it| &it.0).chain(forwarded);
                let events = 16 * WITHOUT_VALUES * joins.len();
                texts.map(|it| 6 * it.len() + 32).sum::<usize>() + events
            }
            Self::Ticket(_) => 4 * WITHOUT_VALUES,
            Self::Started { options, stores, .. } => {
                4 * WITHOUT_VALUES * (usize::from(options.is_some()) + stores.len())
            }
            Self::Schedule(state) => {
                let definitions =
                    state.definition.iter().chain(state.starting.iter().map(|it| &it.0));
                definitions.map(|it| it.arguments.json_size_bound()).sum()
            }
            _ => 0,
        };
        WITHOUT_VALUES + values
    }
}

impl Message {
    /// An upper bound on the JSON length of the message's values.
    pub fn json_size_bound(&self) -> usize {
        use super::run::MessageBody::{ChildEnded, Declare, Schedule, Value};
        let lender = self.lender.as_ref().map_or(0, |it| 6 * it.as_str().len() + 16);
        let body = match &self.body {
            Value { value, .. }
            | ChildEnded {
                completion: Completion::Returned(value) | Completion::Raised { error: value, .. },
                ..
            } => value.json_size_bound(),
            Schedule(ScheduleCommand::Define(it)) => it.arguments.json_size_bound(),
            Declare(_, declaration) => declaration.json_size_bound(),
            _ => 0,
        };
        lender + body
    }
}
