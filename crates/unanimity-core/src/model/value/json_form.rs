//! The JSON encoding of values in journals and messages.
//!
//! A map whose only key is `$bytes` is special. If its value is a string, that string is
//! base64-encoded bytes. If its value is a single-entry map, it is either an escaped caller's map
//! of that shape (`$map`) or a typed value with its tag. Data from version 0.1.0 therefore reads as
//! before, and a caller's map is never misinterpreted.
//!
//! Parsers and databases limit the nesting depth of JSON, so anything nested deeper than
//! [`NESTED_MAX`] is embedded as a JSON string (`$bytes` with the tag `json`). Invariant: a value
//! survives a round trip unchanged.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use super::{Entry, Text, Typed, Value};

const BYTES_KEY: &str = "$bytes";
const MAP_KEY: &str = "$map";
/// The location of detached bytes (see `detached.rs`).
const LOCATION_KEY: &str = "$at";
/// The tag for a float that JSON cannot represent.
pub(super) const FLOAT_TAG: &str = "float";
/// The tag for an integer wider than 64 bits.
const INT_TAG: &str = "int";
/// The tag for a string with characters that a database's JSON type cannot store. Its value is
/// bytes.
pub(super) const TEXT_TAG: &str = "text";
/// An integer with this many digits may not fit in 64 bits.
const BIG_INT_DIGITS: usize = 20;
/// The tag for a deeply nested value that is embedded as a JSON string.
const JSON_TAG: &str = "json";
/// The maximum nesting depth of a value's JSON. `serde_json` reads up to 128 levels, including
/// those of the enclosing record.
const NESTED_MAX: u16 = 96;
/// After this many levels a new parser takes over, which resets the depth count.
const LEVELS_PER_PARSER: u16 = 100;
/// The maximum nesting depth when parsing. Each level uses stack space.
const DEPTH_MAX: u16 = 600;

impl Value {
    /// Encodes the value as JSON, in the journal's format.
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("a Value has only string keys")
    }

    /// Parses JSON produced by [`Value::to_json`].
    pub fn from_json(text: &str) -> Result<Self, serde_json::Error> {
        Form::JOURNAL.read(text)
    }

    /// Parses external JSON, in which no map has a special meaning.
    pub fn from_plain_json(text: &str) -> Result<Self, serde_json::Error> {
        Form::PLAIN.read(text)
    }
}

/// Whether the map's only key is `$bytes`.
fn is_special(entries: &[Entry]) -> bool {
    matches!(entries, [(key, _)] if key == BYTES_KEY)
}

impl Serialize for Value {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Nested { value: self, depth: Some(0) }.serialize(serializer)
    }
}

/// A value together with its nesting depth.
#[derive(Clone, Copy)]
struct Nested<'a> {
    value: &'a Value,
    /// The number of enclosing JSON levels, or `None` inside an embedded string, where depth is
    /// unlimited.
    depth: Option<u16>,
}

impl<'a> Nested<'a> {
    fn inner(self, value: &'a Value, levels: u16) -> Self {
        Self { value, depth: self.depth.map(|depth| depth + levels) }
    }
}

impl Serialize for Nested<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.value {
            Value::Null => serializer.serialize_unit(),
            Value::Bool(truth) => serializer.serialize_bool(*truth),
            Value::Int(number) => serializer.serialize_i64(*number),
            Value::Float(number) if number.is_finite() => serializer.serialize_f64(*number),
            Value::Float(number) => {
                let digits = Text::from(number.to_string()).into();
                special(serializer, &Tagged(FLOAT_TAG, self.inner(&digits, 2)))
            }
            Value::Text(text) => serializer.serialize_str(text),
            Value::Bytes(bytes) => special(serializer, &STANDARD.encode(bytes)),
            nested if self.depth.is_some_and(|depth| depth >= NESTED_MAX) => {
                let json = serde_json::to_string(&Nested { value: nested, depth: None });
                let json = Text::from(json.map_err(serde::ser::Error::custom)?).into();
                special(serializer, &Tagged(JSON_TAG, Nested { value: &json, depth: None }))
            }
            Value::List(values) => {
                serializer.collect_seq(values.iter().map(|value| self.inner(value, 1)))
            }
            Value::Map(entries) if is_special(entries) => {
                special(serializer, &Tagged(MAP_KEY, self.inner(&entries[0].1, 2)))
            }
            Value::Map(entries) => {
                serializer.collect_map(entries.iter().map(|(key, it)| (key, self.inner(it, 1))))
            }
            Value::Typed(typed) => {
                special(serializer, &Tagged(&typed.tag, self.inner(&typed.value, 2)))
            }
        }
    }
}

fn special<S: Serializer>(serializer: S, content: &impl Serialize) -> Result<S::Ok, S::Error> {
    serializer.collect_map([(BYTES_KEY, content)])
}

struct Tagged<'a>(&'a str, Nested<'a>);

impl Serialize for Tagged<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([(self.0, self.1)])
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Form::JOURNAL.deserialize(deserializer)
    }
}

/// Options and state for parsing JSON.
#[derive(Clone, Copy)]
struct Form {
    /// Whether the JSON was produced by [`Value::to_json`].
    is_journal: bool,
    /// Whether the input may contain integers wider than 64 bits, which `serde_json` would round.
    has_big_ints: bool,
    /// Whether the input is raw JSON text, as opposed to already parsed data.
    is_text: bool,
    depth: u16,
}

impl Form {
    const JOURNAL: Self = Self { is_journal: true, has_big_ints: false, is_text: false, depth: 0 };
    const PLAIN: Self = Self { is_journal: false, ..Self::JOURNAL };

    fn read(self, text: &str) -> Result<Value, serde_json::Error> {
        let has_big_ints = has_long_digit_run(text.as_bytes());
        let mut deserializer = serde_json::Deserializer::from_str(text);
        let form = Self { has_big_ints, is_text: true, ..self };
        let value = form.deserialize(&mut deserializer)?;
        deserializer.end()?;
        Ok(value)
    }

    /// The state for parsing a nested value.
    fn inner(self) -> Self {
        Self { depth: self.depth + 1, ..self }
    }

    /// Parses a value from its raw text, where large integers can be detected.
    fn read_exactly(self, text: &str) -> Result<Value, serde_json::Error> {
        if self.depth >= DEPTH_MAX {
            return Err(de::Error::custom("the value is nested too deeply"));
        }
        let digits = text.strip_prefix('-').unwrap_or(text);
        let is_large = digits.len() >= BIG_INT_DIGITS && digits.bytes().all(|b| b.is_ascii_digit());
        if is_large {
            return Ok(Typed::new(INT_TAG, text).into());
        }
        serde_json::Deserializer::from_str(text).deserialize_any(self)
    }
}

/// Whether the text has [`BIG_INT_DIGITS`] digits in a row. It skips most bytes, because no such
/// run begins before the last other character in a window of that size.
fn has_long_digit_run(mut text: &[u8]) -> bool {
    while let Some(window) = text.get(..BIG_INT_DIGITS) {
        let Some(last) = window.iter().rposition(|byte| !byte.is_ascii_digit()) else {
            return true;
        };
        text = &text[last + 1..];
    }
    false
}

impl<'de> DeserializeSeed<'de> for Form {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        let needs_parser = self.is_text && self.depth % LEVELS_PER_PARSER == LEVELS_PER_PARSER - 1;
        if self.has_big_ints || needs_parser {
            let raw = Box::<RawValue>::deserialize(deserializer)?;
            return self.read_exactly(raw.get()).map_err(de::Error::custom);
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Form {
    type Value = Value;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E>(self, truth: bool) -> Result<Value, E> {
        Ok(Value::Bool(truth))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(Value::Int(number))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        let large = |_| Typed::new(INT_TAG, Text::from(number.to_string())).into();
        Ok(i64::try_from(number).map_or_else(large, Value::Int))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(Value::Float(number))
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        Ok(Value::Text(text.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut sequence: A) -> Result<Value, A::Error> {
        let mut values = Vec::new();
        while let Some(value) = sequence.next_element_seed(self.inner())? {
            values.push(value);
        }
        Ok(Value::List(values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut entries: Vec<Entry> = Vec::new();
        while let Some(key) = map.next_key()? {
            entries.push((key, map.next_value_seed(self.inner())?));
        }
        if self.is_journal && is_special(&entries) {
            return content(entries).map_err(de::Error::custom);
        }
        Ok(Value::Map(entries))
    }
}

/// Decodes a map whose only key is `$bytes`.
fn content(mut entries: Vec<Entry>) -> Result<Value, String> {
    match entries.pop() {
        Some((_, Value::Text(encoded))) => {
            STANDARD.decode(encoded).map(Value::Bytes).map_err(|error| error.to_string())
        }
        Some((key, Value::Map(mut inner))) if inner.len() == 1 => {
            let (tag, value) = inner.remove(0);
            match (&*tag, &value) {
                (MAP_KEY, _) => Ok(Value::Map(vec![(key, value)])),
                (LOCATION_KEY, _) => Err("the binary data of a value is missing".to_owned()),
                (FLOAT_TAG, Value::Text(number)) => {
                    number.parse().map(Value::Float).map_err(|error| format!("{error}: {number}"))
                }
                (JSON_TAG, Value::Text(json)) => {
                    Value::from_json(json).map_err(|error| error.to_string())
                }
                (TEXT_TAG, Value::Bytes(bytes)) => {
                    let text = std::str::from_utf8(bytes).map_err(|error| error.to_string())?;
                    Ok(text.into())
                }
                _ => Ok(Typed { tag, value }.into()),
            }
        }
        _ => {
            Err("a map whose only key is \"$bytes\" must contain a base64 string or a single entry"
                .to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lists, dicts and tuples in turn.
    fn nested(levels: usize) -> Value {
        (0..levels).fold(Value::Int(7), |inner, level| match level % 3 {
            0 => Value::List(vec![inner, "beside".into()]),
            1 => Value::Map(vec![("answers".into(), inner)]),
            _ => Typed::new("tuple", Value::List(vec![inner])).into(),
        })
    }

    #[test]
    fn what_is_nested_deeply_is_read_as_it_was_written_by_every_parser() {
        // The stack of the threads that read and write journals.
        let checked = std::thread::Builder::new().stack_size(2 << 20).spawn(|| {
            for levels in [1, 50, 60, 96, 200, 300] {
                let value = nested(levels);
                let json = value.to_json();
                assert_eq!(Value::from_json(&json).unwrap(), value, "{levels}");
                // In a record of a journal the value is read from what the parser has buffered.
                let text = format!(r#"{{"a":{{"b":[{{"c":{json}}}]}}}}"#);
                let read: serde_json::Value = serde_json::from_str(&text).unwrap();
                let again = Value::deserialize(&read["a"]["b"][0]["c"]).unwrap();
                assert_eq!(again, value, "{levels}");
                assert_eq!(value.clone().omitting(10), value);
            }
        });
        checked.unwrap().join().unwrap();
    }

    #[test]
    fn what_is_nested_as_before_is_written_as_before() {
        let json = nested(45).to_json();
        assert!(!json.contains(JSON_TAG), "{json}");
    }

    #[test]
    fn a_long_run_of_digits_is_found_at_every_position() {
        for start in 0..45 {
            for count in 0..45 {
                for end in ["", ",1"] {
                    let text = [&"123,".repeat(11)[start..], &"7".repeat(count), end].concat();
                    let is_long = count >= BIG_INT_DIGITS;
                    assert_eq!(has_long_digit_run(text.as_bytes()), is_long, "{text}");
                }
            }
        }
    }

    fn check_round_trip(value: &Value) {
        assert_eq!(&Value::from_json(&value.to_json()).expect("own output parses"), value);
    }

    #[test]
    fn every_value_survives_a_round_trip() {
        check_round_trip(&Value::Null);
        check_round_trip(&Value::Int(i64::MIN));
        for number in [0.1, 1.0, -0.0, 1e300, f64::MIN_POSITIVE, f64::NAN, f64::NEG_INFINITY] {
            check_round_trip(&Value::Float(number));
        }
        check_round_trip(&Value::Bytes(vec![0, 255, 10]));
        check_round_trip(&Value::List(vec![Value::Bool(true), "é\n".into()]));
        check_round_trip(&Value::Map(vec![("b".into(), 1.into()), ("a".into(), Value::Null)]));
        check_round_trip(
            &Typed::new("tuple", Value::List(vec![Typed::new("date", "x").into()])).into(),
        );
    }

    #[test]
    fn a_map_that_looks_like_encoded_bytes_stays_a_map() {
        let map = |key: &str, value: Value| Value::Map(vec![(key.into(), value)]);
        let date = map("date", "2030-01-02".into());
        for inner in ["aGk=".into(), map(MAP_KEY, Value::Null), date, Value::Map(Vec::new())] {
            check_round_trip(&map(BYTES_KEY, inner.clone()));
            check_round_trip(&map(BYTES_KEY, map(BYTES_KEY, inner)));
        }
    }

    #[test]
    fn values_of_version_0_1_0_are_still_read() {
        let read = |text: &str| Value::from_json(text).unwrap();
        assert_eq!(read(r#"{"$bytes":"AP8K"}"#), Value::Bytes(vec![0, 255, 10]));
        let date = Value::Map(vec![("date".into(), "2030-01-02".into())]);
        let map = Value::Map(vec![(BYTES_KEY.into(), date.clone())]);
        assert_eq!(read(r#"{"$bytes":{"$map":{"date":"2030-01-02"}}}"#), map);
        assert_eq!(read(r#"{"date":"2030-01-02"}"#), date);
        assert!(Value::from_json(r#"{"$bytes":1}"#).is_err());
    }

    #[test]
    fn in_foreign_json_no_map_is_special() {
        for text in [r#"{"$bytes":"aGk="}"#, r#"{"$bytes":{"$map":1}}"#, r#"{"$bytes":{"date":1}}"#]
        {
            let value = Value::from_plain_json(text).unwrap();
            assert_eq!(value.to_plain_json().unwrap(), text);
        }
        for text in [
            "[18446744073709551615]",
            r#"{"a":[-18446744073709551617,1],"b":{"c":123456789012345678901234567890}}"#,
            r#"["18446744073709551617",0.5,true,null]"#,
        ] {
            assert_eq!(Value::from_plain_json(text).unwrap().to_plain_json().unwrap(), text);
            assert_eq!(Value::from_json(text).unwrap().to_plain_json().unwrap(), text);
        }
        let deep =
            |depth| format!("{}18446744073709551617{}", "[".repeat(depth), "]".repeat(depth));
        assert!(Value::from_plain_json(&deep(60)).is_ok());
        assert!(Value::from_plain_json(&deep(300)).is_ok());
        assert!(Value::from_plain_json(&deep(1_000)).is_err());
    }
}
