//! Finds the ids of a person's rows in values, such as metadata and the arguments of a run.
//!
//! Invariant: a short number is an id only in a field that is named after the table.

use std::collections::BTreeSet;

use super::subject::{STRUCTURAL_FIELDS, is_short_number, normalized};
use crate::model::value::Value;

/// The ids of one person's rows.
#[derive(Clone, Debug, Default)]
pub struct Ids {
    texts: BTreeSet<String>,
    fields: Vec<String>,
}

impl Ids {
    /// A short number counts only in one of the `fields`.
    pub fn new(texts: Vec<String>, fields: &[String]) -> Self {
        let fields = fields.iter().map(|field| normalized(field)).collect();
        Self { texts: texts.into_iter().collect(), fields }
    }

    /// The ids.
    pub fn texts(&self) -> impl Iterator<Item = &String> {
        self.texts.iter()
    }

    /// Whether a value, or the JSON in its strings, has one of the ids. Statements are skipped,
    /// because only their table can tell, and so are operations that only delete or check.
    pub fn occur_in(&self, field: &str, value: &Value) -> bool {
        match value {
            _ if self.texts.is_empty() => false,
            Value::Null | Value::Bool(_) | Value::Float(_) => false,
            Value::Int(number) => self.occur_in_text(field, &number.to_string()),
            Value::Text(text) => self.occur_in_text(field, text),
            Value::Bytes(bytes) => {
                std::str::from_utf8(bytes).is_ok_and(|text| self.occur_in_text(field, text))
            }
            Value::List(values) => values.iter().any(|it| self.occur_in(field, it)),
            Value::Typed(typed) => self.occur_in(field, &typed.value),
            Value::Map(entries) => {
                let kind = value.get("store").and(value.get("type")).and_then(Value::as_text);
                match kind {
                    Some(_) if value.get("statement").is_some() => false,
                    Some("check" | "delete") => false,
                    Some(_) => entries.iter().any(|(key, inner)| {
                        !STRUCTURAL_FIELDS.contains(&key.as_str()) && self.occur_in(key, inner)
                    }),
                    None => entries.iter().any(|(key, inner)| {
                        self.occur_in_text(field, key) || self.occur_in(key, inner)
                    }),
                }
            }
        }
    }

    pub(super) fn occur_in_text(&self, field: &str, text: &str) -> bool {
        if self.texts.contains(text) {
            return !is_short_number(text) || self.fields.contains(&normalized(field));
        }
        text.trim_start().starts_with(['{', '['])
            && Value::from_json(text).is_ok_and(|value| self.occur_in(field, &value))
    }
}
