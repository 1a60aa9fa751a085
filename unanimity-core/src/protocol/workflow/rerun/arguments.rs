//! What a rerun needs to know about the arguments of a call.

use std::fmt::Write as _;

use super::super::values::digest;
use crate::model::value::{Text, Value};

/// The number of parts of one value that are examined.
const PARTS_MAX: usize = 256;

/// A value and the values in it, outer ones first.
fn parts(value: &Value) -> Vec<&Value> {
    let (mut parts, mut next) = (vec![value], 0);
    while let Some(&part) = parts.get(next) {
        let room = PARTS_MAX - parts.len();
        match part {
            Value::List(items) => parts.extend(items.iter().take(room)),
            Value::Map(items) => parts.extend(items.iter().map(|(_, it)| it).take(room)),
            Value::Typed(typed) => parts.extend([&typed.value].into_iter().take(room)),
            _ => {}
        }
        next += 1;
    }
    parts
}

/// A value with its dicts in the order of their keys, which a fix may change without meaning to.
fn sorted(value: &Value) -> Value {
    match value {
        Value::List(items) => Value::List(items.iter().map(sorted).collect()),
        Value::Map(items) => {
            let mut items: Vec<_> =
                items.iter().map(|(key, it)| (key.clone(), sorted(it))).collect();
            items.sort_by(|one, other| one.0.cmp(&other.0));
            Value::Map(items)
        }
        other => other.clone(),
    }
}

/// Identifies the arguments of a call.
pub(super) fn digest_of(arguments: &Value) -> Text {
    let mut text = String::new();
    for byte in &digest(&sorted(arguments))[..16] {
        let _ = write!(text, "{byte:02x}");
    }
    text.into()
}

/// The digest of the words in a value that have no digits. It tells "failed" from "done", but stays
/// the same if only a time, an id or a number changes.
pub(super) fn wording(value: &Value) -> Text {
    let texts = parts(value).into_iter().filter_map(|part| match part {
        Value::Bool(flag) => Some(if *flag { "true" } else { "false" }),
        other => other.as_text(),
    });
    let words = texts.flat_map(str::split_whitespace);
    let words = words.filter(|it| !it.contains(char::is_numeric));
    digest_of(&words.collect::<Vec<_>>().join(" ").as_str().into())
}

pub(super) fn has_time(value: &Value) -> bool {
    parts(value).iter().any(|it| matches!(it, Value::Typed(it) if it.name() == "datetime"))
}

pub(super) fn has_uuid(value: &Value) -> bool {
    parts(value).iter().any(|part| match part {
        Value::Typed(typed) => typed.name() == "uuid",
        Value::Text(text) => {
            let words = text.split(|it: char| !it.is_ascii_hexdigit() && it != '-');
            words.into_iter().any(|word| word.len() >= 32)
        }
        _ => false,
    })
}
