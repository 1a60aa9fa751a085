//! The keys that an operation names, as text. Locks, the order of changes, consistent reads and
//! lock blocks all use these names.
//!
//! Invariant: a key has the same text in every process and release, and after a round trip through
//! the journal. Different keys may have the same text, which only makes them wait.

use std::borrow::Cow;

use super::ids::hex;
use super::value::Value;

/// The field of a map that stands for the result of an earlier step.
pub const RESULT_REFERENCE: &str = "$result";

/// The id of the step whose result a value stands for. A map with other keys than `$result` and
/// `path`, or with an id that is neither a string nor an enum's, is the user's data.
pub fn referred_step(value: &Value) -> Option<&str> {
    let id = value.entry(RESULT_REFERENCE).filter(|_| has_only_reference_keys(value))?;
    match id {
        // The plain form of a date or a decimal is text too.
        Value::Typed(typed) if typed.name() != "enum" => None,
        _ => id.plain().as_text(),
    }
}

/// Whether a value is a map without other keys than those of a reference.
pub(crate) fn has_only_reference_keys(value: &Value) -> bool {
    let Value::Map(entries) = value else { return false };
    entries.iter().all(|(name, _)| name == RESULT_REFERENCE || name == "path")
}

/// The `resource` and the `key` of an operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keys<'a> {
    resource: Option<Cow<'a, str>>,
    key: Option<Cow<'a, str>>,
}

impl<'a> Keys<'a> {
    /// Reads the fields of an operation or a compensation.
    pub fn of(body: &'a Value) -> Self {
        Self::from_fields(body.entry("resource"), body.entry("key"))
    }

    /// Reads the values of the two fields.
    pub fn from_fields(resource: Option<&'a Value>, key: Option<&'a Value>) -> Self {
        let (resource, key) = (resource.and_then(key_text), key.and_then(key_text));
        let key = key.filter(|key| resource.as_ref() != Some(key));
        Self { resource, key }
    }

    /// Whether the operation names no key.
    pub fn is_empty(&self) -> bool {
        self.resource.is_none() && self.key.is_none()
    }

    /// The names under which the change is locked, listed and ordered.
    pub fn names(self) -> impl Iterator<Item = Cow<'a, str>> {
        self.resource.into_iter().chain(self.key)
    }
}

/// The text of a key, or `None` if the value names no key, or one that is not known yet.
pub fn key_text(value: &Value) -> Option<Cow<'_, str>> {
    match value.plain() {
        Value::Text(text) if !value.has_packed() => Some(Cow::Borrowed(text)),
        Value::Null => None,
        map if referred_step(map).is_some() => None,
        _ => {
            let mut text = String::new();
            write_key(&value.unpacked(), false, &mut text);
            Some(Cow::Owned(text))
        }
    }
}

fn write_key(value: &Value, is_nested: bool, text: &mut String) {
    let mut write_text = |part: &str| {
        if is_nested {
            text.push_str(&Value::from(part).to_json());
        } else {
            text.push_str(part);
        }
    };
    match value {
        Value::Text(part) => write_text(part),
        Value::Bytes(bytes) => match std::str::from_utf8(bytes) {
            Ok(part) => write_text(part),
            Err(_) => write_text(&hex(bytes)),
        },
        Value::Null => text.push_str("None"),
        Value::Bool(truth) => text.push_str(if *truth { "True" } else { "False" }),
        Value::Int(number) => text.push_str(itoa::Buffer::new().format(*number)),
        // A whole number has no fraction here, so 7.0 is the key 7. The addition turns -0 into 0.
        Value::Float(number) => text.push_str(&(number + 0.0).to_string()),
        Value::Typed(typed) => write_key(&typed.value, is_nested, text),
        Value::List(items) => {
            text.push('[');
            for (index, item) in items.iter().enumerate() {
                text.push_str(if index == 0 { "" } else { "," });
                write_key(item, true, text);
            }
            text.push(']');
        }
        Value::Map(entries) => {
            let mut sorted: Vec<_> = entries.iter().collect();
            sorted.sort_by_key(|(name, _)| name);
            text.push('{');
            for (index, (name, item)) in sorted.into_iter().enumerate() {
                text.push_str(if index == 0 { "" } else { "," });
                text.push_str(&Value::from(name.as_str()).to_json());
                text.push(':');
                write_key(item, true, text);
            }
            text.push('}');
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::value::Typed;

    fn map(entries: &[(&str, Value)]) -> Value {
        Value::Map(entries.iter().map(|(name, value)| ((*name).into(), value.clone())).collect())
    }

    #[test]
    fn every_value_has_a_text_that_survives_the_journal() {
        let pair = Value::List(vec!["user".into(), 7.into()]);
        for (key, text) in [
            (Value::from("a/b"), Some("a/b")),
            (Value::Int(-7), Some("-7")),
            (Value::Float(7.0), Some("7")),
            (Value::Float(-0.0), Some("0")),
            (Value::Float(0.5), Some("0.5")),
            (Value::Bool(true), Some("True")),
            (Value::Bytes(b"7".to_vec()), Some("7")),
            (Value::Bytes(vec![0xff, 1]), Some("ff01")),
            (Typed::new("date", "2030-01-02").into(), Some("2030-01-02")),
            (Typed::new("tuple", pair.clone()).into(), Some(r#"["user",7]"#)),
            (pair, Some(r#"["user",7]"#)),
            (map(&[("b", Value::Null), ("a", 1.into())]), Some(r#"{"a":1,"b":None}"#)),
            (map(&[(RESULT_REFERENCE, "first".into())]), None),
            (Value::Null, None),
        ] {
            assert_eq!(key_text(&key).as_deref(), text);
            let read: Value = serde_json::from_str(&key.to_json()).unwrap();
            assert_eq!(key_text(&read).as_deref(), text);
        }
    }

    #[test]
    fn a_resource_is_named_next_to_the_key() {
        for (resource, names) in [
            (Value::from("r"), vec!["r", "k"]),
            (Value::from("k"), vec!["k"]),
            (Value::Int(7), vec!["7", "k"]),
            (Value::Null, vec!["k"]),
        ] {
            let body = map(&[("key", "k".into()), ("resource", resource)]);
            assert_eq!(Keys::of(&body).names().collect::<Vec<_>>(), names);
        }
    }
}
