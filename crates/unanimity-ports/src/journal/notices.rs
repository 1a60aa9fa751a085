//! The port for *notices*: short texts that the processes of a journal leave for each other and for
//! operators. They are stored next to the coordinations, and no protocol depends on them.
//!
//! A key has the notice's [`Topic`], its time and a digest, so keys sort by time in any collation,
//! and contain no personal data. A value is JSON with a `format`. A reader skips what it cannot
//! decode.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::{JournalError, JournalReply, NoteChange, NoteList};
use crate::base::reply::answer_of;
use crate::model::ids::{CoordinationId, hex};
use crate::model::outcome::Decision;
use crate::model::time::Timestamp;

/// The version of the values.
const FORMAT: u32 = 1;
/// The latest time that a key can have.
const TIME_MAX: i64 = 9_999_999_999_999_999;

/// Stores notices. Neither method may delay the journal's records.
pub trait Notices: Send + Sync {
    /// Applies a change atomically and durably.
    fn post_notices(&self, change: NoteChange, reply: JournalReply<()>);

    /// Reads notices, highest key first. The result reflects this process's completed changes.
    fn read_notices(&self, range: NoticeRange, reply: JournalReply<NoteList>);
}

/// What a notice is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// A request that got its result without beginning ([`super::unstarted`]).
    Refused,
    /// A request that is waiting to begin.
    Waiting,
    /// A [`Forwarded`] command.
    Command,
    /// An [`OperatorAction`].
    Action,
}

impl Topic {
    /// The start of the topic's keys.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Refused => "refused",
            Self::Waiting => "waiting",
            Self::Command => "command",
            Self::Action => "action",
        }
    }

    /// The key of the notice about a subject, such as an id.
    pub fn key(self, at: Timestamp, subject: &str) -> String {
        format!("{}{}", self.bound(at.0), suffix_of(subject))
    }

    fn bound(self, time: i64) -> String {
        format!("{}{:016}", self.prefix(), time.clamp(0, TIME_MAX))
    }

    /// Selects the notices between two times, inclusive.
    pub fn between(self, since: Option<Timestamp>, until: Option<Timestamp>) -> NoticeRange {
        NoticeRange {
            from: self.bound(since.map_or(0, |it| it.0)),
            to: self.bound(until.map_or(TIME_MAX, |it| it.0.saturating_add(1))),
            suffix: String::new(),
            skip: 0,
            limit: u32::MAX,
        }
    }
}

/// The end of the keys of the notices about a subject.
pub fn suffix_of(subject: &str) -> String {
    format!("x{}", hex(&Sha256::digest(subject.as_bytes())[..12]))
}

/// A selection of notices.
#[derive(Clone, Debug)]
pub struct NoticeRange {
    /// The lowest key.
    pub from: String,
    /// All keys are lower than this one.
    pub to: String,
    /// Only keys that end with this. It has only letters and digits.
    pub suffix: String,
    /// The number of matches to omit at the start.
    pub skip: u32,
    /// The maximum number to return.
    pub limit: u32,
}

impl NoticeRange {
    /// Selects the notices of a topic with the time and the subject of [`Topic::key`].
    pub fn only(topic: Topic, at: Timestamp, subject: &str) -> Self {
        Self { suffix: suffix_of(subject), ..topic.between(Some(at), Some(at)) }
    }

    /// Reads the notices, with their keys.
    pub async fn read<T: DeserializeOwned>(
        self,
        port: &dyn Notices,
    ) -> Result<Vec<(String, T)>, JournalError> {
        let found = answer_of(|reply| port.read_notices(self, reply)).await?;
        Ok(found.into_iter().filter_map(|(key, text)| Some((key, decode(&text)?))).collect())
    }
}

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    format: u32,
    notice: T,
}

/// The value of a notice.
pub fn encode(notice: &impl Serialize) -> String {
    serde_json::to_string(&Versioned { format: FORMAT, notice }).unwrap_or_default()
}

pub(super) fn decode<T: DeserializeOwned>(text: &str) -> Option<T> {
    let Versioned { format, notice } = serde_json::from_str(text).ok()?;
    (format == FORMAT).then_some(notice)
}

/// What an operator has done.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OperatorAction {
    /// When it was done.
    pub at: Timestamp,
    /// The coordination that it concerns, if any.
    pub id: Option<String>,
    /// What was done, for display.
    pub did: String,
    /// The operator's reason.
    pub why: String,
    /// The operator's name, if it is known.
    pub who: String,
}

/// A command for the process that drives a coordination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Forwarded {
    /// The coordination.
    pub id: CoordinationId,
    /// What to do.
    pub order: Order,
    /// The stated reason.
    pub reason: Option<String>,
    /// `None` until a process has taken the command.
    pub response: Option<Response>,
}

/// The kinds of [`Forwarded`] commands.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Order {
    /// Abort the coordination.
    Abort,
    /// Abort the request, even if it is still waiting to begin.
    Withdraw,
    /// Apply an operator's decision.
    Resolve(Decision),
    /// Record an operator's decision after a manual repair.
    Mark(Decision),
    /// Retry the parked step with this operation id.
    Redrive(String),
}

/// The response to a [`Forwarded`] command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// It is being executed, and no other process may take it.
    Taken,
    /// It was executed, and has or has not had its effect.
    Done(bool),
    /// It has failed for this reason.
    Failed(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_notices_are_read_and_later_formats_are_skipped() {
        let command = r#"{"format":1,"notice":{"id":"c","order":{"mark":"COMMIT"},"reason":"why",
            "response":{"done":true}}}"#;
        let read: Forwarded = decode(command).unwrap();
        assert_eq!(read.order, Order::Mark(Decision::Commit));
        assert_eq!(read.response, Some(Response::Done(true)));
        assert_eq!(decode::<Forwarded>(&command.replace(":1,", ":2,")), None);
        let action = r#"{"format":1,"notice":{"at":5,"id":null,"did":"a","why":"b","who":"c"}}"#;
        assert_eq!(encode(&decode::<OperatorAction>(action).unwrap()), action);
        let key = Topic::Refused.key(Timestamp(5), "abc");
        assert_eq!(key, "refused0000000000000005xba7816bf8f01cfea414140de");
        let range = NoticeRange::only(Topic::Refused, Timestamp(5), "abc");
        assert!(range.from <= key && key < range.to && key.ends_with(&range.suffix));
    }
}
