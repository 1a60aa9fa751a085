//! What a rerun inherits from a finished run. This is a stored format.
//!
//! It is part of the rerun's request, so the rerun is created by one record, and needs nothing of
//! the original afterwards. Invariant: a call's position in [`Inheritance::calls`] never changes.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::history::{CallKind, Completion, Key, StoreIdentities, Target};
use super::ids::CoordinationId;
use super::notes::RERUN_KEY;
use super::request::CoordinationRequest;
use super::run::Message;
use super::time::Timestamp;
use super::value::{Text, Value};

/// The topic of the message that moves a rerun's function from the original's time to the present.
pub const RESUMPTION_TOPIC: &str = "unanimity.rerun";

/// What a rerun does with a call of the original.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fate {
    /// Its outcome is reused.
    Reused,
    /// It runs again with its idempotency key, because it may have had an effect.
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

/// What happens if the function makes a call with other arguments than the original did.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IfChanged {
    /// It is an unrelated call.
    Ignore,
    /// It runs in place of the original's call.
    Replace,
    /// It fails, because it might repeat an effect.
    Fail,
}

/// A call of the original.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct EarlierCall {
    /// The position in the function.
    pub path: Text,
    /// What was called.
    pub target: Arc<Target>,
    /// The digest of the arguments.
    pub digest: Text,
    /// The digests of the other arguments with which earlier runs may have had an effect with its
    /// key. They may have been those of other items.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_digests: Vec<Text>,
    /// For a cleanup: the digest of the words in its arguments. Until something fails in the rerun,
    /// a call with other words is unrelated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wording: Option<Text>,
    /// The idempotency key.
    pub key: Key,
    /// When it was first made with that key. A later message may be a response to it.
    #[serde(default)]
    pub made_at: Timestamp,
    /// What happens if the function makes the same call.
    pub fate: Fate,
    /// What happens otherwise.
    pub if_changed: IfChanged,
    /// The outcome, with [`Fate::Reused`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completion: Option<Completion>,
    /// The values that it has published, each with its stream.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub published: Vec<(Text, Value)>,
    /// Whether its effect lasts, whatever happens to the calls before it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_lasting: bool,
    /// Whether it has not succeeded, and the function had stopped waiting for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_abandoned: bool,
    /// Whether the function has made it because the run was failing or was cancelled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cleanup: bool,
    /// Whether it is in effect, and has a time or an id that may be another one in the rerun.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_differ: bool,
    /// Whether it is a closure that can be recognized only while the script is followed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub needs_script: bool,
    /// For a child: what it inherits if it runs again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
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
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keeps_seed: bool,
    /// The calls, except for compensations.
    pub calls: Vec<EarlierCall>,
    /// For a child: the calls that its parent has skipped. A fix may have moved them here.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub elsewhere: Vec<ForeignCall>,
    /// The messages that the function receives again.
    pub messages: Vec<Arc<Message>>,
    /// The topics of the other messages, which may be responses to calls that run again.
    pub dropped_topics: Vec<Text>,
    /// The values that earlier generations have published, each with its stream.
    pub published: Vec<(Text, Value)>,
    /// The ids that the function has chosen for children that run again.
    pub taken_ids: Vec<CoordinationId>,
    /// The stores that the results belong to.
    pub stores: StoreIdentities,
}

impl EarlierCall {
    /// Whether its outcome is a result.
    pub fn has_returned(&self) -> bool {
        matches!(self.completion, Some(Completion::Returned(_)))
    }

    /// Whether it is a call of a function that is not a declared step.
    pub fn is_closure(&self) -> bool {
        self.target.kind == CallKind::Step && self.target.module.is_empty()
    }
}

impl Inheritance {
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
