//! The boundary between the state machine and the worker that runs the application's code.
//!
//! The machine decides what runs next, and the worker runs it. There are two kinds of requests:
//!
//! - An [`Activation`] gives jobs to the workflow function. The worker responds with an
//!   [`ActivationReply`] once the function is idle. The function has no side effects, so it may
//!   receive a result before that result is recorded.
//! - A [`Task`] runs one attempt of a call, which is on disk by then. The worker responds with a
//!   [`TaskAnswer`].
//!
//! Duties of a worker:
//! 1. Respond to every activation and every task exactly once, unless the run is evicted.
//! 2. Deliver jobs one at a time, and run the function until it is idle after each. Before a job,
//!    fire the timers that were due when the job's event happened.
//! 3. Report every delivery, in order, so that a replay can repeat it.
//! 4. After a replay, respond with [`ActivationReply::Parked`] unless the function has made every
//!    recorded call. Otherwise repeat all commands that still apply, and all publications.
//! 5. Report the start of a rated attempt with [`RunInput::Began`].

use std::sync::Arc;
use std::time::Duration;

use super::dispatch::Roster;
use super::history::History;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{CallNumber, Completion, Draws, Entry, Key, Target};
use crate::model::workflow::queue::{QueueSpec, RunOptions};
use crate::model::workflow::rerun::Inheritance;
use crate::model::workflow::run::{Message, MessageBody, RunLog};
use crate::model::workflow::traceback::Traceback;

/// Exponential back-off with jitter.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Delays {
    /// The upper bound of the first delay.
    pub first: Duration,
    /// The factor by which the bound grows after each delay.
    pub factor: f64,
    /// The upper bound of every delay.
    pub max: Duration,
}

/// How the current code declares a call.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// The part that is recorded with the call.
    pub target: Arc<Target>,
    /// The number of retries. With `None`, there are three, and outages do not count.
    pub max_retries: Option<u32>,
    /// The delays between attempts.
    pub delays: Delays,
    /// Whether `delays` also apply during an outage.
    pub has_own_delays: bool,
    /// A fingerprint of the function's code.
    pub code: Text,
    /// A fingerprint of the compensation's code.
    pub compensation_code: Text,
    /// The queue in which each attempt of a step waits.
    pub queue: Option<QueueSpec>,
    /// The step's key in that queue. With `None`, it has the key of its run.
    pub key: Option<Text>,
}

impl Policy {
    /// The policy for a call whose code is unknown.
    pub fn default_for(target: Arc<Target>) -> Self {
        let (first, max) = (Duration::from_secs(1), Duration::from_secs(60));
        Self {
            target,
            max_retries: None,
            delays: Delays { first, factor: 2.0, max },
            has_own_delays: false,
            code: "unknown".into(),
            compensation_code: "unknown".into(),
            queue: None,
            key: None,
        }
    }
}

/// A request to run the workflow function.
#[derive(Clone, Debug)]
pub struct Activation {
    /// The run's current time.
    pub now: Timestamp,
    /// The jobs, in order. There may be none.
    pub jobs: Vec<Job>,
}

// Effects are compared only in tests of the other state machines.
impl PartialEq for Activation {
    fn eq(&self, other: &Self) -> bool {
        self.now == other.now && self.jobs.len() == other.jobs.len()
    }
}

/// Something that the function must do or receive.
#[derive(Clone, Debug)]
pub enum Job {
    /// Call the function of a new run.
    Start,
    /// Call the function again, and repeat the deliveries of this history.
    Replay(Arc<History>),
    /// Read the records that an earlier release stored for the run, if any, and respond with
    /// [`ActivationReply::Converted`].
    Convert,
    /// Complete the options of a remote start, and respond with [`ActivationReply::Resolved`].
    Resolve,
    /// Deliver the outcome of a call, unless the function has abandoned it.
    Result {
        /// The position of the call.
        path: Text,
        /// The outcome.
        completion: Completion,
        /// When the call ended.
        at: Timestamp,
    },
    /// Deliver a message.
    Message(Arc<Message>),
    /// Fire the timers that are due.
    Time,
}

/// A call that the function has made.
#[derive(Clone, Debug, PartialEq)]
pub struct NewCall {
    /// The position of the call in the function.
    pub path: Text,
    /// The declaration.
    pub policy: Arc<Policy>,
    /// The arguments.
    pub arguments: Arc<Value>,
    /// For a transaction block: the operations that compensate it.
    pub undoing: Option<Value>,
    /// What the function drew before it, if anything.
    pub draws: Option<Box<Draws>>,
    /// In a rerun: the digest of the original's arguments that the current code reads as these.
    pub same_as: Option<Text>,
    /// In a rerun: whether the function is handling an error.
    pub is_in_handler: bool,
    /// In a rerun: whether a loop makes it, so that other arguments may be another item.
    pub is_in_loop: bool,
}

impl NewCall {
    /// A call without a compensating block.
    pub fn new(path: Text, policy: Arc<Policy>, arguments: Arc<Value>) -> Self {
        Self {
            path,
            policy,
            arguments,
            undoing: None,
            draws: None,
            same_as: None,
            is_in_handler: false,
            is_in_loop: false,
        }
    }
}

/// Something that the function has received.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delivery {
    /// The outcome of the call at this position.
    Result(Text),
    /// The message with this id.
    Message(Text),
    /// The time, for the timers that were due.
    Time,
    /// The cancellation of the tasks that outlived the function.
    FunctionEnded,
}

/// Something that the function has done during an activation.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    /// It has received an event, and its time is now this.
    Delivered(Delivery, Timestamp),
    /// It has made a call that the history does not have.
    Schedule(NewCall),
    /// In a replay, it has made a recorded call that is open or has a compensation.
    Resume(Text, Arc<Policy>),
    /// It no longer waits for the call at this position.
    Abandon(Text),
    /// It was cancelled while it was waiting for its pivots, and needs their outcome first.
    WithdrawPivots,
    /// These calls have failed, or belong to a block that has failed.
    Compensate(Vec<Text>),
    /// It has reached a code change that applies to this run.
    Patch(Text),
    /// It has appended a value to this stream.
    Publish(Text, Value),
}

/// What an idle function is waiting for, besides its calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wait {
    /// When its next timer is due.
    pub timer: Option<Timestamp>,
    /// The topics of the messages.
    pub topics: Vec<Text>,
    /// Each topic with the number of messages that were delivered, but not yet received.
    pub buffered: Vec<(Text, u64)>,
    /// Whether the function uses a scarce resource while it waits, so that it should be evicted
    /// even if the run cannot be suspended.
    pub is_costly: bool,
}

/// The worker's response to an activation.
#[derive(Clone, Debug, PartialEq)]
pub enum ActivationReply {
    /// The function is idle.
    Waiting(Vec<Command>, Wait),
    /// The function has finished.
    Finished {
        /// What it did before.
        commands: Vec<Command>,
        /// Its outcome.
        completion: Completion,
        /// Whether its error is no failure: it was cancelled, or its draft is outdated.
        is_expected: bool,
        /// See [`Wait::buffered`].
        unread: Vec<(Text, u64)>,
    },
    /// The function has asked to be called again, with an empty history.
    Continued {
        /// What it did before.
        commands: Vec<Command>,
        /// The new arguments.
        arguments: Value,
        /// See [`Wait::buffered`].
        unread: Vec<(Text, u64)>,
    },
    /// This code cannot continue the run. Nothing from this activation is recorded, because
    /// corrected code might not be able to replay it.
    Parked {
        /// The reason.
        message: String,
        /// Whether a bug has ended the function and its tasks, so that no cleanup is left.
        is_bug: bool,
        /// Where the function has raised an error, or has deviated from the history.
        traceback: Option<Traceback>,
    },
    /// The history that corresponds to the records of an earlier release, and the lowest number for
    /// a new call.
    Converted(Vec<Entry>, CallNumber),
    /// The options that the workflow's definition gives a remote start.
    Resolved(Arc<RunOptions>),
    /// The worker has dropped the function, and a later replay may succeed.
    Interrupted,
}

/// The purpose of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Make one attempt. For a child workflow: start it, and respond with [`TaskAnswer::Pending`].
    Attempt,
    /// Wait until nothing else that is suspected of crashing is running, and respond with
    /// [`TaskAnswer::Pending`]. An attempt follows, and then [`RunEffect::EndIsolation`]. For the
    /// call [`crate::model::workflow::history::FUNCTION`], activations follow instead.
    Isolate,
    /// Find out whether a transaction has committed, and change nothing.
    Inspect,
    /// Make sure that a transaction can no longer commit, or cancel a child workflow.
    Stop,
    /// Like `Stop`, but abort a child workflow instead of cancelling it.
    Abort,
}

/// A request to work on one call.
#[derive(Clone, Debug, PartialEq)]
pub struct Task {
    /// The call.
    pub call: CallNumber,
    /// The id of the transaction or child workflow.
    pub id: CoordinationId,
    /// What to do.
    pub purpose: Purpose,
    /// The number of the attempt, starting at 1.
    pub attempt: u32,
    /// The position of the call, which is part of its idempotency key.
    pub path: Text,
    /// What is called.
    pub target: Arc<Target>,
    /// The arguments.
    pub arguments: Arc<Value>,
    /// Set if the task runs the call's compensation.
    pub compensation: Option<Compensated>,
    /// The consecutive crashes that the call has been involved in.
    pub crashes: u32,
    /// The earlier failures that have used up a retry.
    pub failures: u32,
    /// Whether an operator has retried the call.
    pub is_redriven: bool,
    /// The number of earlier generations, which is part of the idempotency key.
    pub generation: u64,
    /// Whether the attempt counts against a rate limit.
    pub is_rated: bool,
    /// For a transaction or a child: the stores that it must not change, each with the reason.
    pub other_stores: Vec<(StoreName, String)>,
    /// In a rerun: the idempotency key, if it is that of the original's call.
    pub key: Option<Key>,
    /// In a rerun: what a child inherits, for its request.
    pub inheritance: Option<Box<Inheritance>>,
    /// The latest checkpoint of the earlier attempts.
    pub checkpoint: Option<Value>,
}

/// What a compensation needs to know about its call, besides the arguments.
#[derive(Clone, Debug, PartialEq)]
pub struct Compensated {
    /// The result, if the call returned one.
    pub result: Option<Value>,
    /// For a transaction block: the operations that compensate it.
    pub undoing: Option<Value>,
}

/// The worker's response to a task.
#[derive(Clone, Debug, PartialEq)]
pub enum TaskAnswer {
    /// The call has ended, now or at the given time.
    Completed(Completion, Option<Timestamp>),
    /// The attempt raised an error that may be retried.
    Failed {
        /// The serialized error.
        error: Value,
        /// The error's message.
        message: String,
        /// A one-line description for operators.
        summary: String,
        /// Whether a server was unreachable or overloaded.
        is_outage: bool,
        /// Whether the attempt may have succeeded, as after a timeout.
        is_in_doubt: bool,
        /// The declaration of the code that was called. An aborted run has no function to ask.
        policy: Option<Arc<Policy>>,
    },
    /// The function asked to be called again after this delay.
    RetryAfter(Duration),
    /// Likewise, but the attempt may have succeeded.
    RetryInDoubt(Duration),
    /// This code cannot make the call.
    NeedsCode {
        /// The reason.
        message: String,
        /// Whether the function ran, and hit a programming error.
        is_bug: bool,
        /// The traceback of that error.
        traceback: Option<Traceback>,
        /// What is in the way.
        obstacle: Obstacle,
    },
    /// The task ended without a result: it was cancelled, or could not run. This is not a failure.
    Interrupted,
    /// The task is done, and the call is still open.
    Pending,
}

/// A write to another coordination. It may be repeated.
#[derive(Clone, Debug, PartialEq)]
pub enum Outgoing {
    /// Append a message to an inbox. A queue that does not exist is created.
    Message(CoordinationId, Arc<Message>),
    /// Start a run.
    Start(Arc<CoordinationRequest>),
}

impl Outgoing {
    /// A message for the state machine of a run or a dispatcher.
    pub fn command(to: CoordinationId, sent_at: Timestamp, body: MessageBody) -> Self {
        Self::Message(to, Arc::new(Message { id: Text::default(), sent_at, body, lender: None }))
    }
}

/// The result of an [`Outgoing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sent {
    /// It is in the journal.
    Recorded,
    /// The run has finished, or its id belongs to no such run.
    Closed,
    /// It may not be in the journal.
    Failed,
}

/// What has become of a message that a joining start has lent to a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recall {
    /// The run has read it, or lists it as unread.
    Kept,
    /// The run has left it to its start.
    Returned,
    /// The run is not sealed.
    Open,
    /// The read has failed.
    Failed,
}

impl Recall {
    /// The answer for a message, given the records of its run. A run acknowledges what it keeps
    /// before it ends, so one that was removed has returned the rest.
    pub fn of(log: Option<&RunLog>, id: &str) -> Self {
        match log {
            Some(log) if !log.summary.is_sealed => Self::Open,
            Some(log) if !History::of(log).has_returned(id) => Self::Kept,
            _ => Self::Returned,
        }
    }
}

/// An input that only a workflow run receives.
#[derive(Clone, Debug, PartialEq)]
pub enum RunInput {
    /// The response to [`RunEffect::Read`]; `None` if the read failed.
    Read(Option<Box<RunLog>>),
    /// The inbox has at least this many messages.
    Notified(u64),
    /// The inbox has these messages, from this number on. It may have later ones.
    Received(u64, Vec<Arc<Message>>),
    /// The response to [`RunEffect::CheckId`]: whether the id is certainly unused.
    IdChecked(bool),
    /// The response to the activation with this number.
    Replied(u64, ActivationReply),
    /// The response to a call's task.
    Answered(CallNumber, TaskAnswer),
    /// The function can continue without a job, because something outside the run has woken it.
    Woken,
    /// The journal has rejected a suspension or a seal, because the inbox has new messages.
    Outdated,
    /// The response to [`RunEffect::Send`], in the same order.
    Sent(Vec<Sent>),
    /// The response to [`RunEffect::Forward`].
    Forwarded(Sent),
    /// The response to [`RunEffect::Recall`].
    Recalled(Recall),
    /// The response to [`RunEffect::Confirm`].
    Confirmed,
    /// The response to [`RunEffect::FindWorkers`]; `None` if the read failed.
    FoundWorkers(Option<Arc<Roster>>),
    /// Whether the reservation with this number is granted. A grant may follow a rejection.
    Reserved(u64, bool),
    /// The function of this call's attempt is being called.
    Began(CallNumber),
    /// This attempt of a call has appended a value to a stream.
    Published((CallNumber, u32), Box<(Text, Value)>),
    /// The run's time is now this many microseconds ahead of the machine's.
    ClockMoved(i64),
    /// The service is closing, so nothing new may start.
    Closing,
}

/// An effect that only a workflow run requests.
#[derive(Clone, Debug, PartialEq)]
pub enum RunEffect {
    /// Read the run's messages from this number on, and optionally its history.
    Read {
        /// The number of the first message.
        messages_from: u64,
        /// Whether to read the history.
        with_history: bool,
    },
    /// Find out whether the journal has a coordination with the run's id.
    CheckId,
    /// Run the function. Activations are numbered, and at most one is outstanding.
    Activate(u64, Activation),
    /// Work on a call. A call has at most one outstanding task.
    Work(Box<Task>),
    /// Interrupt a call's task. Its response still arrives.
    Interrupt(CallNumber),
    /// Let the next suspect start, because the outcome of an isolated attempt is on disk.
    EndIsolation(CallNumber),
    /// Drop the function. Tasks continue.
    Evict,
    /// Write to other coordinations, in order. At most one such effect is outstanding.
    Send(Vec<Outgoing>),
    /// Append a message to the inbox of this run. If that is sealed, the message counts as recorded
    /// if the run has kept one with its id. At most one such effect is outstanding.
    Forward(CoordinationId, Arc<Message>),
    /// Find out what this run has done with the message that has this id.
    Recall(CoordinationId, Text),
    /// Respond once the preceding records are written.
    Confirm,
    /// Read the roster.
    FindWorkers,
    /// Under this number, reserve one of this process's slots in a queue, which has this many.
    Reserve(u64, Text, usize),
    /// End a reservation, whether or not it was granted.
    Vacate(u64),
    /// Log a warning.
    Warn(String),
    /// The run is suspended. Drop the machine, but keep waiting for the run to finish.
    Leave,
}

/// Why a call is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The code is missing, or has a bug.
    Code,
    /// The call needs one of [`Task::other_stores`].
    OtherStore,
    /// The stores have committed the transaction, and the journal has lost that record.
    LostCommit,
}
