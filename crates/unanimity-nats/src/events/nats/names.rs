//! The subjects and consumer names of a bus, and the encoding of events.
//!
//! Types and groups may contain characters that are not allowed in subjects. Such names are
//! replaced by the first 96 bits of their SHA-256. The mapping must be the same in every process
//! and release.

use sha2::{Digest as _, Sha256};

use super::super::BusEvent;
use super::super::trace::without_trace;
use crate::model::ids::hex;
use crate::model::trace::EVENT_TRACE_KEY;
use crate::model::value::{Entry, Value};

/// What a consumer delivers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// The events of one partition, for a group.
    Partition(u32),
    /// All events, for a subscription without a group.
    All,
    /// Redriven events.
    Redriven,
}

/// The names of one bus.
#[derive(Clone, Debug)]
pub(super) struct Names {
    pub(super) stream: String,
    pub(super) partitions: u32,
}

impl Names {
    pub(super) fn parked_stream(&self) -> String {
        format!("{}_PARKED", self.stream)
    }

    /// The subjects of the event stream.
    pub(super) fn subjects(&self) -> Vec<String> {
        vec![format!("{}.events.>", self.stream), format!("{}.redriven.>", self.stream)]
    }

    pub(super) fn parked_subjects(&self) -> Vec<String> {
        vec![format!("{}.parked.>", self.stream)]
    }

    /// The subject of an event. All events of a stream map to the same partition.
    pub(super) fn subject(&self, event: &BusEvent) -> String {
        let hash = Sha256::digest(event.stream.as_bytes());
        let number = u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]]);
        format!(
            "{}.events.{}.{}",
            self.stream,
            number % self.partitions,
            subject_token(&event.kind)
        )
    }

    /// The subject of events that are redriven for a group.
    pub(super) fn redriven(&self, group: &str, kind: Option<&str>) -> String {
        format!(
            "{}.redriven.{}.{}",
            self.stream,
            hashed(group),
            kind.map_or_else(all_kinds, subject_token)
        )
    }

    /// The subject of a group's parked event.
    pub(super) fn parked(&self, group: &str, event_id: &str) -> String {
        format!("{}.parked.{}.{}", self.stream, hashed(group), hashed(event_id))
    }

    /// The subject of a consumer's checkpoint. The `_` in the name distinguishes it from parked
    /// events.
    pub(super) fn progress(&self, group: &str, consumer: &str) -> String {
        format!("{}.parked.{}.{consumer}", self.stream, hashed(group))
    }

    /// The subject filter for all parked events and checkpoints of a group.
    pub(super) fn parked_of(&self, group: &str) -> String {
        format!("{}.parked.{}.*", self.stream, hashed(group))
    }

    /// The subject filter of a consumer.
    pub(super) fn filter(&self, source: Source, group: &str, kind: Option<&str>) -> String {
        let kind_token = kind.map_or_else(|| "*".to_owned(), subject_token);
        match source {
            Source::Partition(number) => format!("{}.events.{number}.{kind_token}", self.stream),
            Source::All => format!("{}.events.*.{kind_token}", self.stream),
            Source::Redriven => self.redriven(group, kind),
        }
    }

    /// The consumers that a subscription needs. All subscriptions of a group share them.
    pub(super) fn sources(&self, is_own: bool) -> Vec<Source> {
        let mut sources = vec![Source::Redriven];
        if is_own {
            sources.push(Source::All);
        } else {
            sources.extend((0..self.partitions).map(Source::Partition));
        }
        sources
    }
}

/// The name prefix of a group's consumers.
pub(super) fn consumers_of(group: &str) -> String {
    format!("{}_", hashed(group))
}

/// The token that stands for all types.
fn all_kinds() -> String {
    "all".to_owned()
}

/// The name prefix of a group's consumers for one type.
pub(super) fn consumers_of_kind(group: &str, kind: Option<&str>) -> String {
    format!("{}{}_", consumers_of(group), kind.map_or_else(all_kinds, hashed))
}

pub(super) fn consumer_name(source: Source, group: &str, kind: Option<&str>) -> String {
    let begin = consumers_of_kind(group, kind);
    match source {
        Source::Partition(number) => format!("{begin}{number}"),
        Source::All => format!("{begin}own"),
        Source::Redriven => format!("{begin}redriven"),
    }
}

/// Converts `text` to a subject token.
fn subject_token(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b'-';
    if text.len() <= 64 && text.bytes().all(is_plain) { text.to_owned() } else { hashed(text) }
}

/// Hashes `text` to a name. Its first character never occurs in an unhashed name.
fn hashed(text: &str) -> String {
    format!("={}", hex(&Sha256::digest(text.as_bytes())[..12]))
}

/// The id that the server uses for deduplication. Hashed if necessary, because a header cannot
/// contain line breaks.
pub(super) fn message_id(event_id: &str) -> String {
    if event_id.chars().all(|character| character.is_ascii_graphic()) {
        event_id.to_owned()
    } else {
        hashed(event_id)
    }
}

pub(super) fn entry(key: &str, value: Value) -> Entry {
    (key.into(), value)
}

pub(super) fn encode(event: &BusEvent) -> Value {
    let mut entries = vec![
        entry("id", event.id.as_str().into()),
        entry("kind", event.kind.as_str().into()),
        entry("stream", event.stream.as_str().into()),
        entry("body", without_trace(&event.body)),
    ];
    entries.extend(event.body.get(EVENT_TRACE_KEY).map(|it| entry("trace", it.clone())));
    Value::Map(entries)
}

/// Decodes a message. Returns `None` if it is not a bus event.
pub(super) fn event_of(payload: &[u8]) -> Option<BusEvent> {
    decode(&Value::from_json(std::str::from_utf8(payload).ok()?).ok()?)
}

/// Decodes an event. Returns `None` if the value is not a bus event.
pub(super) fn decode(value: &Value) -> Option<BusEvent> {
    let text = |key: &str| value.get(key).and_then(Value::as_text).map(str::to_owned);
    let mut body = value.get("body")?.clone();
    if let (Value::Map(entries), Some(trace)) = (&mut body, value.get("trace")) {
        entries.push(entry(EVENT_TRACE_KEY, trace.clone()));
    }
    Some(BusEvent { id: text("id")?, kind: text("kind")?, stream: text("stream")?, body })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: &str, stream: &str) -> BusEvent {
        let (id, kind, stream) = ("e1".to_owned(), kind.to_owned(), stream.to_owned());
        BusEvent { id, kind, stream, body: Value::Bytes(vec![0, 1]) }
    }

    #[test]
    fn subjects_never_change_and_contain_only_valid_characters() {
        let names = Names { stream: "U".to_owned(), partitions: 16 };
        assert_eq!(names.subject(&event("TOLD", "order-1")), "U.events.1.TOLD");
        let hashed = names.subject(&event("a.b *>\n", "order-1"));
        assert!(hashed.starts_with("U.events.1.=") && hashed.matches('.').count() == 3, "{hashed}");
        assert_eq!(names.filter(Source::All, "g", None), "U.events.*.*");
        assert_eq!(names.filter(Source::Partition(3), "g", Some("TOLD")), "U.events.3.TOLD");
        let (kind, group) = (Some("TOLD"), "any group.");
        assert_eq!(names.filter(Source::Redriven, group, kind), names.redriven(group, kind));
        assert!(!consumer_name(Source::Partition(3), group, None).contains(['.', ' ', '*', '>']));
        assert_eq!(message_id("plain-1"), "plain-1");
        assert!(message_id("two\r\nlines").starts_with('='));
    }

    #[test]
    fn streams_are_spread_over_the_partitions() {
        let names = Names { stream: "U".to_owned(), partitions: 8 };
        let subjects = (0..200).map(|number| names.subject(&event("K", &number.to_string())));
        assert_eq!(subjects.collect::<std::collections::BTreeSet<_>>().len(), 8);
    }

    #[test]
    fn an_event_comes_back_as_it_was_written() {
        let written = event("TOLD", "s");
        let text = encode(&written).to_json();
        assert_eq!(decode(&Value::from_json(&text).unwrap()), Some(written));
        assert_eq!(decode(&Value::Null), None);
    }
}
