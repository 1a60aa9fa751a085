//! What a rerun inherits from a finished run. This is a stored format.
//!
//! It is part of the rerun's request, so the rerun is created by one record, and needs nothing of
//! the original afterwards. Invariant: a call's position in [`Inheritance::calls`] never changes.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::history::{Completion, Draws, Key, StoreIdentities, Target};
use super::run::Message;
use crate::model::ids::CoordinationId;
use crate::model::is_default;
use crate::model::notes::RERUN_KEY;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};

/// The topic of the message that moves a rerun's function from the original's time to the present.
pub const RESUMPTION_TOPIC: &str = "unanimity.rerun";
/// The field of a run's error that says which calls have caused it, and which were its cleanup.
pub const ENDING_KEY: &str = "unanimity.ending";
/// The patch in the history of a rerun that has stopped, and a field of its error.
pub const STOP_MARK: &str = "unanimity.stopped";
/// The steps with which a run awaits the start of a child, sends it a message, and cancels it.
pub(crate) const START: &str = "unanimity.start_child";
pub(crate) const SEND: &str = "unanimity.send";
pub(crate) const CANCEL: &str = "unanimity.cancel";

/// The names of steps, or topics.
pub type Names = BTreeSet<Text>;

/// What a rerun does with a call of the original.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    /// Its outcome is reused.
    Reused,
    /// It runs again with its idempotency key, because it may have had an effect.
    #[default]
    Repeated,
    /// It was rejected, so it runs again with a new key, like those below.
    Rejected,
    /// It was compensated.
    Compensated,
    /// The operator has chosen it.
    Chosen,
    /// It followed a call that was compensated or chosen.
    Dependent,
}

impl Fate {
    /// Whether the call has the original's idempotency key if it is made.
    pub fn keeps_key(self) -> bool {
        matches!(self, Self::Reused | Self::Repeated)
    }

    /// Whether what the original did from this call on no longer holds.
    pub fn is_fresh_start(self) -> bool {
        matches!(self, Self::Compensated | Self::Chosen | Self::Dependent)
    }
}

/// A call of the original.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct EarlierCall {
    /// The position in the function.
    pub path: Text,
    /// What was called.
    pub target: Arc<Target>,
    /// The digest of the arguments.
    pub digest: Text,
    /// The arguments, for the worker to read with the current types, unless they are too large.
    pub arguments: Option<Value>,
    /// What the function drew before it.
    #[serde(skip_serializing_if = "Draws::is_empty")]
    pub draws: Draws,
    /// The digests of the other arguments with which earlier runs have used its key.
    pub former_digests: Vec<Text>,
    /// The idempotency key. Every stored call has one.
    pub key: Option<Key>,
    /// When it was first made with that key. A later message may be a response to it.
    pub made_at: Timestamp,
    /// The number of events that the function had received when it made the call.
    pub made: usize,
    /// How many of those were timers.
    pub timers: usize,
    /// The position of the event with which the function stopped waiting for it.
    pub ended: usize,
    /// What happens if the function makes the same call.
    pub fate: Fate,
    /// Version 4 needs this field to read a request.
    pub if_changed: Text,
    /// The outcome, unless it is a result that no longer holds.
    pub completion: Option<Completion>,
    /// The values that it has published, each with its stream.
    pub published: Vec<(Text, Value)>,
    /// Whether its effect lasts, whatever happens to the calls before it.
    #[serde(skip_serializing_if = "is_default")]
    pub is_lasting: bool,
    /// Whether it has not succeeded, and the function had stopped waiting for it.
    #[serde(skip_serializing_if = "is_default")]
    pub is_abandoned: bool,
    /// Whether its failure has ended the run.
    #[serde(skip_serializing_if = "is_default")]
    pub is_fatal: bool,
    /// Whether the function has made it while handling the error that ended the run.
    #[serde(skip_serializing_if = "is_default")]
    pub is_cleanup: bool,
    /// Whether that was not recorded, and it has merely followed that error.
    #[serde(skip_serializing_if = "is_default")]
    pub is_presumed: bool,
    /// Whether it was made between another call and its compensation.
    #[serde(skip_serializing_if = "is_default")]
    pub is_stale: bool,
    /// Whether an earlier rerun has been allowed to leave it out.
    #[serde(skip_serializing_if = "is_default")]
    pub is_skipped: bool,
    /// Whether `from_step` has named it.
    #[serde(skip_serializing_if = "is_default")]
    pub is_chosen: bool,
    /// Whether `from_step` has named it or a call before it.
    #[serde(skip_serializing_if = "is_default")]
    pub is_free: bool,
    /// Whether it is a completed change whose result version 4 has dropped.
    #[serde(skip_serializing_if = "is_default")]
    pub is_lost: bool,
    /// Whether the rerun must reach it before it makes any change.
    #[serde(skip_serializing_if = "is_default")]
    pub is_required: bool,
    /// Whether it fails again, because the function needed its error to make a change.
    #[serde(skip_serializing_if = "is_default")]
    pub is_handled: bool,
    /// Whether it keeps its key even with other arguments.
    #[serde(skip_serializing_if = "is_default")]
    pub is_correctable: bool,
    /// Whether it is a closure that can be recognized only while the script is followed.
    #[serde(skip_serializing_if = "is_default")]
    pub needs_script: bool,
    /// For a child: what it inherits if it runs again.
    pub child: Option<Box<Inheritance>>,
}

/// A call that may be in effect in another run of the same family.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ForeignCall {
    /// What was called.
    pub name: Text,
    /// The digest of the arguments.
    pub digest: Text,
    /// The run that has made it.
    pub run: CoordinationId,
}

/// An event that the original's function received.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cue {
    /// The outcome of the call at this position in [`Inheritance::calls`].
    Call(usize),
    /// The message at this position in [`Inheritance::messages`].
    Message(usize),
    /// The time, for the timers that were due.
    Time,
}

/// What determines the time and the random values of a function.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seed {
    /// The id of a run.
    pub run: CoordinationId,
    /// Its incarnation, plus its generation.
    pub number: i64,
    /// The function's first time. With `None`, it is the present.
    pub began_at: Option<Timestamp>,
}

/// The results of a finished run, and how a rerun uses them.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Inheritance {
    /// The original.
    pub of: CoordinationId,
    /// The arguments of its last generation, if it has continued as new.
    pub arguments: Option<Value>,
    /// The seed with which the function begins. With `None`, it is the rerun's own.
    pub seed: Option<Seed>,
    /// The first events of the original, with their times. The function receives them in the same
    /// order, so that it makes the same calls.
    pub script: Vec<(Cue, Timestamp)>,
    /// The time up to which the timers of the function count as elapsed after the script.
    pub script_end: Timestamp,
    /// Whether the function keeps the random values of the seed after the script.
    #[serde(default)]
    pub keeps_seed: bool,
    /// The calls, except for compensations.
    pub calls: Vec<EarlierCall>,
    /// For a child: the effects of other children. A fix may have moved them here.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elsewhere: Vec<ForeignCall>,
    /// The messages that the function receives again.
    pub messages: Vec<Arc<Message>>,
    /// The topics of the other messages, which may be responses to calls that run again.
    pub dropped_topics: Vec<Text>,
    /// The values that earlier generations have published, each with its stream.
    pub published: Vec<(Text, Value)>,
    /// The ids that the function has chosen for children that run again.
    pub taken_ids: BTreeSet<CoordinationId>,
    /// The stores that the results belong to.
    pub stores: StoreIdentities,
    /// The steps whose recorded calls hold even with other arguments, and the topics that hold.
    #[serde(default)]
    pub keep: Names,
    /// The steps whose calls need not wait or be reached.
    #[serde(default)]
    pub allow: Names,
    /// The steps in `keep` or `allow` whose calls must keep their order, or repeat no cleanup.
    #[serde(default, skip_serializing_if = "Names::is_empty")]
    pub guarded: Names,
    /// For a child: the outermost run, and the name of the child through which it has called it.
    pub root: Option<(CoordinationId, Text)>,
    /// For a child: whether it must change nothing, because its parent has unreached effects.
    #[serde(default)]
    pub is_early: bool,
    /// False in the form of history version 4.
    #[serde(default)]
    pub is_current: bool,
}

impl Inheritance {
    /// An inheritance without results.
    pub fn empty(of: CoordinationId) -> Self {
        Self {
            of,
            arguments: None,
            seed: None,
            script: Vec::new(),
            script_end: Timestamp::default(),
            keeps_seed: false,
            calls: Vec::new(),
            elsewhere: Vec::new(),
            messages: Vec::new(),
            dropped_topics: Vec::new(),
            published: Vec::new(),
            taken_ids: BTreeSet::new(),
            stores: Vec::new(),
            keep: Names::new(),
            allow: Names::new(),
            guarded: Names::new(),
            root: None,
            is_early: false,
            is_current: true,
        }
    }

    /// The form for a request's metadata, in which an erasure finds the application's values.
    pub fn to_value(&self) -> serde_json::Result<Value> {
        serde_json::from_str(&serde_json::to_string(self)?)
    }

    /// The inverse of [`Self::to_value`].
    pub fn from_value(value: &Value) -> serde_json::Result<Self> {
        serde_json::from_str(&serde_json::to_string(value)?)
    }
}

impl CoordinationRequest {
    /// What this run inherits, if it is a rerun.
    pub fn inheritance(&self) -> serde_json::Result<Option<Inheritance>> {
        self.metadata.get(RERUN_KEY).map(Inheritance::from_value).transpose()
    }
}
