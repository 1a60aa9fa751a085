//! Event streams: the events that event sourcing operations append, and each store's progress in
//! applying them.
//!
//! Invariants: a stream's versions are 1, 2, 3, ... without gaps. So are the global positions of a
//! journal's events, in append order. An appended event is immutable.

use serde::{Deserialize, Serialize};

use super::ids::{CoordinationId, InstanceId, StoreName, StreamId};
use super::operation::{Invalid, Operation, bad_value, wrong_type};
use super::time::Timestamp;
use super::value::Value;

/// An appended event.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StreamEvent {
    /// The stream that the event belongs to.
    pub stream: StreamId,
    /// The event's number within the stream, starting at 1.
    pub version: u64,
    /// The caller-defined event type.
    pub kind: String,
    /// The caller's data, a map.
    pub data: Value,
    /// The caller's metadata, a map.
    pub metadata: Value,
    /// The event's number among all events in the journal, starting at 1.
    pub position: u64,
    /// The start time of the coordination that appended the event.
    pub recorded_at: Timestamp,
    /// The coordination that appended the event.
    pub coordination: CoordinationId,
}

/// A stream's state at one version. Callers store snapshots to avoid rereading older events.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The stream.
    pub stream: StreamId,
    /// The version of the last event included.
    pub version: u64,
    /// The state, in a caller-defined format.
    pub state: Value,
    /// When the snapshot was taken.
    pub taken_at: Timestamp,
}

/// The only key in the state that replaces that of an erased snapshot.
const ERASED: &str = "unanimity.erased";

impl Snapshot {
    /// The snapshot that overwrites this one, and that readers treat as absent.
    #[must_use]
    pub fn erased(self) -> Self {
        Self { state: Value::Map(vec![(ERASED.into(), Value::Bool(true))]), ..self }
    }

    /// Whether an erasure has removed the state.
    pub fn is_erased(&self) -> bool {
        self.state.get(ERASED).is_some()
    }
}

/// The progress of a projection into one store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Projection {
    /// The store.
    pub store: StoreName,
    /// The global position of the last event that the store has applied.
    pub position: u64,
    /// Increases whenever any process restarts or redrives the projection.
    pub generation: u64,
    /// The process that is running the projection, or that ran it last.
    pub owner: Option<InstanceId>,
    /// The event at which the projection is parked, if any.
    pub parked: Option<ParkedProjection>,
    /// The time of the last change.
    pub updated_at: Timestamp,
}

/// The event at which a projection is parked, and the cause.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParkedProjection {
    /// The global position of the event.
    pub position: u64,
    /// The coordination that appended the event.
    pub coordination: CoordinationId,
    /// The event type.
    pub kind: String,
    /// The number of attempts to apply the event.
    pub attempts: u32,
    /// The store's last error.
    pub message: String,
    /// When the projection was parked.
    pub at: Timestamp,
}

/// The event that an operation appends.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EventDraft<'a> {
    /// `stream`: the stream to append to.
    pub stream: &'a str,
    /// `expected_version`: the version that the stream must have before this request, or before
    /// this event. 0 means that the stream must not exist, and `None` accepts any version.
    pub expected_version: Option<u64>,
    /// `type`: the type of the event.
    pub kind: &'a str,
    body: &'a Value,
}

impl<'a> EventDraft<'a> {
    /// Parses the event from an operation's keys.
    pub fn of(operation: &'a Operation) -> Result<Self, Invalid> {
        let body = &operation.body;
        let stream = match body.get("stream") {
            None | Some(Value::Null) => {
                let problem = "has no 'stream'; every event_sourcing operation must name the \
                               stream to append to";
                return Err(Invalid(problem.to_owned()));
            }
            Some(Value::Text(text)) => text,
            Some(other) => return Err(wrong_type("stream", other, "a str")),
        };
        StreamId::new(stream).map_err(|error| bad_value("stream", error))?;
        operation.check_type()?;
        super::ids::check(&operation.kind, super::ids::ID_CHARACTERS_MAX)
            .map_err(|error| bad_value("type", error))?;
        for key in ["data", "metadata"] {
            match body.get(key) {
                None | Some(Value::Null | Value::Map(_)) => {}
                Some(other) => return Err(wrong_type(key, other, "a dict")),
            }
        }
        let expected_version = expected_version(body)?;
        Ok(Self { stream, expected_version, kind: &operation.kind, body })
    }

    /// `data`: a map, empty by default.
    pub fn data(&self) -> Value {
        self.given("data")
    }

    /// `metadata`: a map, empty by default.
    pub fn metadata(&self) -> Value {
        self.given("metadata")
    }

    fn given(&self, key: &str) -> Value {
        match self.body.get(key) {
            None | Some(Value::Null) => Value::Map(Vec::new()),
            Some(value) => value.clone(),
        }
    }
}

fn expected_version(body: &Value) -> Result<Option<u64>, Invalid> {
    const KEY: &str = "expected_version";
    match body.get(KEY) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Int(number)) => u64::try_from(*number).map(Some).map_err(|_| {
            let reason = format!(
                "it must not be negative, got {number}; use 0 for a stream that must not exist yet"
            );
            bad_value(KEY, reason)
        }),
        Some(other) => Err(wrong_type(KEY, other, "an int (omit it to accept any version)")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operation(entries: &[(&str, Value)]) -> Operation {
        let mut body =
            vec![("store".into(), Value::from("view")), ("type".into(), Value::from("opened"))];
        body.extend(entries.iter().map(|(key, value)| ((*key).into(), value.clone())));
        let id = CoordinationId::new("c").unwrap();
        Operation::from_value(&id, 0, Value::Map(body)).unwrap()
    }

    #[test]
    fn a_draft_has_only_the_fields_of_its_operation() {
        let given = operation(&[
            ("stream", "account-1".into()),
            ("expected_version", 0.into()),
            ("data", Value::Map(vec![("owner".into(), "ada".into())])),
        ]);
        let draft = EventDraft::of(&given).unwrap();
        assert_eq!(
            (draft.stream, draft.kind, draft.expected_version),
            ("account-1", "opened", Some(0))
        );
        assert_eq!(draft.data(), Value::Map(vec![("owner".into(), "ada".into())]));
        assert_eq!(draft.metadata(), Value::Map(Vec::new()));
        let any = operation(&[("stream", "s".into()), ("expected_version", Value::Null)]);
        assert_eq!(EventDraft::of(&any).unwrap().expected_version, None);
    }

    #[test]
    fn an_invalid_event_is_refused_with_the_name_of_the_key() {
        let refused = |entries: &[(&str, Value)]| {
            EventDraft::of(&operation(entries)).unwrap_err().to_string()
        };
        assert!(refused(&[]).contains("has no 'stream'"));
        assert!(refused(&[("stream", 7.into())]).contains("'stream' of type int"));
        assert!(refused(&[("stream", "".into())]).contains("'stream'"));
        let of_s = |key, value| refused(&[("stream", "s".into()), (key, value)]);
        assert!(of_s("expected_version", (-1).into()).contains("must not be negative, got -1"));
        assert!(of_s("expected_version", Value::Bool(true)).contains("of type bool"));
        assert!(of_s("data", Value::List(Vec::new())).contains("expected a dict"));
        assert!(of_s("metadata", "note".into()).contains("expected a dict"));
    }
}
