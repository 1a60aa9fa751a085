//! What has failed, as data that programs can act on.
//!
//! Invariants: a failure is classified where it arises, from codes and types, and never from a
//! message. It has no text that the accompanying message lacks.

use std::fmt;
use std::ops::{Deref, DerefMut};

use serde::{Deserialize, Serialize};

use super::ids::StoreName;
use super::named_enum;
use super::operation::Operation;
use super::size::shortened;

named_enum! {
    /// The stable classes of failures.
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum FailureKind {
        /// A `check`, or the `expect_rows` of a statement, has found other data.
        Condition = "condition",
        /// A statement has violated a constraint.
        Constraint = "constraint",
        /// A stream does not have the expected version.
        Version = "version",
        /// The application's code in a store has refused on purpose.
        Veto = "veto",
        /// A store cannot perform the operation, for example because of a syntax error.
        Rejected = "rejected",
        /// The application's code has raised an exception, or has returned something unusable.
        Error = "error",
        /// Concurrent work was in the way.
        Conflict = "conflict",
        /// The work was chosen as the victim of a deadlock.
        Deadlock = "deadlock",
        /// A lock was not granted in time.
        LockTimeout = "lock_timeout",
        /// The work did not finish in time.
        Timeout = "timeout",
        /// A store, the journal, the lock manager or the consensus service was unavailable.
        Outage = "outage",
        /// Too many requests were waiting.
        Overloaded = "overloaded",
        /// The process has exited, or has lost a lock, before the decision.
        Interrupted = "interrupted",
        /// A program or an operator has asked for the abort.
        Requested = "requested",
        /// The request was rejected before it began, and must be corrected.
        Invalid = "invalid",
        /// The id belongs to other or earlier work.
        Duplicate = "duplicate",
        /// A store or an operator has contradicted the decision.
        Heuristic = "heuristic",
        /// The record is from a release that stored only a message.
        Unrecorded = "unrecorded",
    }
}

/// The cause of an unsuccessful coordination, or of a failed attempt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Its class.
    pub kind: FailureKind,
    /// Whether a new attempt at the same request can succeed without a change to it or to the data.
    pub is_temporary: bool,
    /// The store in which it arose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store: Option<StoreName>,
    /// The operation that has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation_id: Option<String>,
    /// The server's SQLSTATE.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sqlstate: Option<String>,
    /// MySQL's error number, or SQLite's extended result code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server_code: Option<i32>,
    /// The reason that was given for a veto.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

impl From<FailureKind> for Failure {
    fn from(kind: FailureKind) -> Self {
        use FailureKind as K;
        let is_temporary = matches!(kind, K::Conflict | K::Deadlock | K::LockTimeout | K::Timeout)
            || matches!(kind, K::Outage | K::Overloaded | K::Interrupted | K::Requested);
        let (store, operation_id, sqlstate, server_code, reason) = Default::default();
        Self { kind, is_temporary, store, operation_id, sqlstate, server_code, reason }
    }
}

impl Failure {
    /// The failure for an error code that says all that is known.
    pub fn of_code(code: &str) -> Self {
        use FailureKind as K;
        Self::from(match code.strip_prefix("transaction.aborted.").unwrap_or(code) {
            "version" => K::Version,
            "unseen_repair" => K::Conflict,
            "deadlock" => K::Deadlock,
            "lock_timeout" => K::LockTimeout,
            "timeout" => K::Timeout,
            "locks_unavailable" | "consensus" | "request.journal_unavailable" | "store.paused" => {
                K::Outage
            }
            "queue" | "request.overloaded" => K::Overloaded,
            "recovery" | "closed" | "elsewhere" | "last_resource" | "lock_lost"
            | "request.lock_lost" => K::Interrupted,
            "requested" | "transaction.resolved" => K::Requested,
            "committed_before"
            | "request.conflict"
            | "request.erased"
            | "request.store_recreated" => K::Duplicate,
            "transaction.heuristic" => K::Heuristic,
            code if code.starts_with("request.") => K::Invalid,
            _ => K::Unrecorded,
        })
    }

    /// A deliberate refusal.
    pub fn veto(reason: &str) -> Self {
        let reason = (!reason.is_empty()).then(|| reason.to_owned());
        Self { reason, ..FailureKind::Veto.into() }
    }

    /// An error of PostgreSQL, or of MySQL if it has a `number`. `text` is the server's message.
    pub fn of_server(sqlstate: Option<&str>, number: Option<i32>, text: &str) -> Self {
        use FailureKind as K;
        let state = sqlstate.unwrap_or_default();
        let failure = match (number.unwrap_or_default(), state, state.get(..2)) {
            // `RAISE EXCEPTION` and `SIGNAL`.
            (1644, ..) | (_, "P0001" | "45000", _) => Self::veto(text),
            (1205 | 3572, ..) | (_, "55P03", _) => K::LockTimeout.into(),
            (1213, ..) | (_, "40P01", _) => K::Deadlock.into(),
            (1317 | 1969 | 3024, ..) | (_, "57014", _) => K::Timeout.into(),
            (1020, ..) | (_, "55006", _) | (.., Some("40")) => K::Conflict.into(),
            (1048 | 1062 | 1451 | 1452 | 3819 | 4025, ..) | (.., Some("23")) => {
                K::Constraint.into()
            }
            (2002 | 2003 | 2006 | 2013, ..) | (_, "25006", _) | (.., Some("08" | "53" | "57")) => {
                K::Outage.into()
            }
            _ => K::Rejected.into(),
        };
        Self { sqlstate: sqlstate.map(str::to_owned), server_code: number, ..failure }
    }

    /// An error of SQLite, with its extended result code.
    pub fn of_sqlite(code: i32, text: &str) -> Self {
        use FailureKind as K;
        /// `RAISE` in a trigger.
        const TRIGGER: i32 = 1811;
        let failure = match code & 0xff {
            _ if code == TRIGGER => Self::veto(text),
            19 => K::Constraint.into(),
            5 | 6 => K::LockTimeout.into(),
            9 => K::Timeout.into(),
            7 | 10 | 13 => K::Outage.into(),
            _ => K::Rejected.into(),
        };
        Self { server_code: Some(code), ..failure }
    }

    /// Names the store.
    #[must_use]
    pub fn in_store(self, store: &StoreName) -> Self {
        Self { store: Some(store.clone()), ..self }
    }

    /// Names the operation and its store.
    #[must_use]
    pub fn at(self, operation: &Operation) -> Self {
        Self { operation_id: Some(operation.id.clone()), ..self.in_store(&operation.store) }
    }

    /// For work that needs an operator: another attempt would repeat what has taken effect.
    #[must_use]
    pub fn permanent(self) -> Self {
        Self { is_temporary: false, ..self }
    }

    /// The application's data in it.
    pub fn text(&self) -> Option<&str> {
        let Self {
            reason,
            kind: _,
            is_temporary: _,
            store: _,
            operation_id: _,
            sqlstate: _,
            server_code: _,
        } = self;
        reason.as_deref()
    }
}

/// Why a store has not done its work: a message, and what the store knows about the cause.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Explanation {
    /// The message.
    pub text: String,
    /// The cause. Without one, it follows from the kind of response.
    pub failure: Option<Box<Failure>>,
}

impl Explanation {
    /// A message with its cause.
    pub fn new(text: impl Into<String>, failure: impl Into<Failure>) -> Self {
        let (text, mut failure) = (text.into(), failure.into());
        // A message may leave out the server's text on purpose, because that can quote a row.
        failure.reason = failure.reason.filter(|it| text.contains(it.as_str())).map(shortened);
        Self { text, failure: Some(Box::new(failure)) }
    }

    /// A message about concurrent work that was in the way.
    pub fn conflict(text: impl Into<String>) -> Self {
        Self::new(text, FailureKind::Conflict)
    }

    /// Names the operation that the store has rejected.
    #[must_use]
    pub fn of_operation(mut self, id: &str) -> Self {
        let failure = self.failure.get_or_insert_with(|| Box::new(FailureKind::Rejected.into()));
        failure.operation_id = Some(id.to_owned());
        self
    }

    /// Changes the message.
    #[must_use]
    pub fn map(self, change: impl FnOnce(String) -> String) -> Self {
        Self { text: change(self.text), ..self }
    }

    /// Truncates a long message.
    #[must_use]
    pub fn shortened(self) -> Self {
        self.map(shortened)
    }

    /// Returns the message and the cause, which has the kind `default` if the store has named none.
    pub fn split(self, default: FailureKind) -> (String, Failure) {
        (self.text, self.failure.map_or_else(|| default.into(), |it| *it))
    }

    /// Like [`Self::split`], for a response that says that the store is unavailable.
    pub fn split_outage(self) -> (String, Failure) {
        let (text, failure) = self.split(FailureKind::Outage);
        (text, Failure { kind: FailureKind::Outage, is_temporary: true, reason: None, ..failure })
    }
}

impl From<String> for Explanation {
    fn from(text: String) -> Self {
        Self { text, failure: None }
    }
}

impl From<&str> for Explanation {
    fn from(text: &str) -> Self {
        text.to_owned().into()
    }
}

impl From<Explanation> for String {
    fn from(explanation: Explanation) -> Self {
        explanation.text
    }
}

impl Deref for Explanation {
    type Target = String;

    fn deref(&self) -> &String {
        &self.text
    }
}

impl DerefMut for Explanation {
    fn deref_mut(&mut self) -> &mut String {
        &mut self.text
    }
}

impl fmt::Display for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}
