//! Finds the ids of a person's rows in values, such as metadata and the arguments of a run.
//!
//! Invariant: a short number is an id only after the name of the table, and an ordinary word only
//! as a whole value or in a key.

use std::collections::BTreeSet;

use aho_corasick::AhoCorasick;

use super::changes::literals;
use super::subject::{STRUCTURAL_FIELDS, is_short_number, normalized, parse_uuid, spellings_of};
use crate::model::value::Value;
use crate::model::words::is_word;

/// An id of this length that has a digit is unlikely to occur in a text by chance.
const DISTINCTIVE_BYTES: usize = 6;

/// The ids of one person's rows.
#[derive(Clone, Debug, Default)]
pub struct Ids {
    texts: BTreeSet<String>,
    fields: Vec<String>,
    /// All forms of the ids that are not short numbers.
    spellings: Vec<String>,
    /// Finds the `spellings`. `None` if there are too many.
    finder: Option<AhoCorasick>,
}

impl Ids {
    /// A short number counts only in one of the `fields`.
    pub fn new(texts: Vec<String>, fields: &[String]) -> Self {
        let fields = fields.iter().map(|field| normalized(field)).collect();
        let long = texts.iter().filter(|it| !it.is_empty() && !is_short_number(it));
        let spellings: Vec<String> = long.flat_map(|it| spellings_of(it)).collect();
        let finder = AhoCorasick::new(&spellings).ok();
        Self { texts: texts.into_iter().collect(), fields, spellings, finder }
    }

    /// The ids.
    pub fn texts(&self) -> impl Iterator<Item = &String> {
        self.texts.iter()
    }

    /// All forms of the ids that are UUIDs, which count even inside a word.
    pub fn uuids(&self) -> impl Iterator<Item = &String> {
        self.spellings.iter().filter(|it| parse_uuid(it).is_some())
    }

    /// Whether a value, or the JSON in its strings, has one of the ids. Operations that only delete
    /// or check a key are skipped.
    pub fn occur_in(&self, field: &str, value: &Value) -> bool {
        match value {
            _ if self.texts.is_empty() => false,
            Value::Null | Value::Bool(_) | Value::Float(_) => false,
            Value::Int(number) => self.occur_in_text(field, &number.to_string()),
            Value::Text(text) => self.occur_in_text(field, text),
            Value::Bytes(bytes) => self.occur_in_text(field, &String::from_utf8_lossy(bytes)),
            Value::List(values) => values.iter().any(|it| self.occur_in(field, it)),
            Value::Typed(typed) => {
                !matches!(typed.name(), "ndarray" | "floats") && self.occur_in(field, &typed.value)
            }
            Value::Map(entries) => {
                let kind = value.get("store").and(value.get("type")).and_then(Value::as_text);
                match (kind, value.get("statement")) {
                    (Some("check" | "delete"), _) => false,
                    (Some(_), Some(statement)) => {
                        let literals = literals(statement.as_text().unwrap_or_default());
                        literals.iter().chain(value.get("parameters")).any(|it| self.are_inside(it))
                    }
                    (Some(_), None) => entries.iter().any(|(key, inner)| {
                        !STRUCTURAL_FIELDS.contains(&key.as_str()) && self.occur_in(key, inner)
                    }),
                    (None, _) => entries.iter().any(|(key, inner)| {
                        self.occur_in_text(field, key) || self.occur_in(key, inner)
                    }),
                }
            }
        }
    }

    /// Searches the values of a statement. For one that is itself an id, only the table can tell.
    fn are_inside(&self, value: &Value) -> bool {
        match value.plain() {
            Value::List(values) => values.iter().any(|it| self.are_inside(it)),
            Value::Int(_) => false,
            Value::Text(text) if self.texts.contains::<str>(text) => false,
            _ => self.occur_in("", value),
        }
    }

    pub(super) fn occur_in_text(&self, field: &str, text: &str) -> bool {
        if self.texts.contains(text) {
            return !is_short_number(text) || self.fields.contains(&normalized(field));
        }
        let is_key = field == "key";
        let is_id = |found: aho_corasick::Match| {
            let id = &self.spellings[found.pattern().as_usize()];
            let is_distinctive = id.len() >= DISTINCTIVE_BYTES && id.contains(char::is_numeric);
            parse_uuid(id).is_some() || (is_key || is_distinctive) && is_word(text, found.range())
        };
        let has_id = match &self.finder {
            Some(finder) => finder.find_overlapping_iter(text).any(is_id),
            None => self.spellings.iter().any(|id| text.contains(id.as_str())),
        };
        has_id
            || is_key && self.follow_table_in(text)
            || text.trim_start().starts_with(['{', '['])
                && Value::from_json(text).is_ok_and(|value| self.occur_in(field, &value))
    }

    /// Whether a key has an id after the name of the table, as in `orders/7/label.png`.
    fn follow_table_in(&self, key: &str) -> bool {
        let words: Vec<&str> = key.split(|c: char| !c.is_alphanumeric()).collect();
        let mut pairs = words.windows(2).filter(|pair| self.texts.contains(pair[1]));
        pairs.any(|pair| self.fields.contains(&normalized(pair[0])))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_statement_has_an_id_only_inside_a_longer_value() {
        let ids = Ids::new(vec!["order-17".into(), "7".into()], &["order_id".into()]);
        for (statement, parameters, expected) in [
            ("VALUES ($1)", r#"["refund of order-17"]"#, true),
            ("VALUES ($1)", r#"["{\"order_id\": 7}"]"#, true),
            ("VALUES ($1)", r#"[{"order_id": 7}]"#, true),
            ("VALUES ('refund of order-17')", "[]", true),
            ("VALUES ($1)", r#"["refund of order-170"]"#, false),
            ("VALUES ($1, $2)", r#"["order-17", 7]"#, false),
            ("VALUES ('order-17')", "[]", false),
        ] {
            let operation = Value::Map(vec![
                ("store".into(), "rows".into()),
                ("type".into(), "execute".into()),
                ("statement".into(), statement.into()),
                ("parameters".into(), Value::from_json(parameters).unwrap()),
            ]);
            assert_eq!(ids.occur_in("", &operation), expected, "{statement} {parameters}");
        }
    }
}
