//! A single operation of a request, addressed to one store.
//!
//! The engine reads the keys that it knows and passes the entire body to the store. Invariant:
//! `body` is a map, and `id`, `store` and `kind` match the corresponding keys in it.

use std::borrow::Cow;
use std::fmt::Display;

use super::ids::{CoordinationId, IdError, StoreName};
use super::key::Keys;
use super::notes::{DERIVED_VERSION_KEY, RENDERED_KEY, WORKFLOWS_STORE};
use super::value::{Entry, Value};

/// The keys that the engine needs after a crash. Their values are never omitted.
const NEVER_OMITTED: [&str; 7] =
    ["store", "type", "operation_id", "resource", "key", "access", "listed_as"];

/// A validated operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Operation {
    /// The `operation_id`, which defaults to `<coordination_id>:<index>`.
    pub id: String,
    /// The store that executes the operation.
    pub store: StoreName,
    /// `type`: the kind of operation, defined by the store. Empty if there is no such string.
    pub kind: String,
    /// The entire map that the caller supplied.
    pub body: Value,
}

/// Why a request is invalid. For one operation, the text continues `operations[N] `.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub(crate) String);

impl Operation {
    /// A copy that contains only the store, the type and the id.
    pub fn outline(&self) -> Self {
        let keys = ["store", "type", "operation_id"];
        let entry = |key: &str| Some((key.into(), self.body.entry(key)?.clone()));
        let body = Value::Map(keys.into_iter().filter_map(entry).collect());
        Self { id: self.id.clone(), store: self.store.clone(), kind: self.kind.clone(), body }
    }

    /// A copy in which values larger than `most` bytes are replaced by digests. Keys that the
    /// engine needs after a crash, and data that exists only in the journal, are kept.
    pub fn omitting(&self, most: usize) -> Self {
        if self.store.as_str() == WORKFLOWS_STORE && self.body.get("run").is_some() {
            return self.clone();
        }
        let Value::Map(entries) = &self.body else { return self.clone() };
        let omitting = |(key, value): &Entry| {
            let is_read = NEVER_OMITTED.contains(&key.as_str());
            (key.clone(), if is_read { value.clone() } else { value.omitting(most) })
        };
        let body = Value::Map(entries.iter().map(omitting).collect());
        Self { id: self.id.clone(), store: self.store.clone(), kind: self.kind.clone(), body }
    }

    /// Whether two operations are the same. Either may come from a journal that omits large values.
    pub fn is_same_work(&self, other: &Self) -> bool {
        if [self, other].iter().any(|it| it.body.get(DERIVED_VERSION_KEY).is_some()) {
            return self.without_version().is_same_work(&other.without_version());
        }
        // A chosen id is in the body.
        (&self.store, &self.kind) == (&other.store, &other.kind)
            && self.compared_body().is_equal_modulo_omitted(&other.compared_body())
    }

    fn without_version(&self) -> Self {
        let mut operation = self.clone();
        if let Value::Map(entries) = &mut operation.body {
            entries.retain(|(key, _)| key != DERIVED_VERSION_KEY && key != "expected_version");
        }
        operation
    }

    pub(crate) fn compared_body(&self) -> Cow<'_, Value> {
        without_rendered(&self.body).map_or_else(|| self.body.unpacked(), Cow::Owned)
    }

    /// Validates one operation of a request.
    pub fn from_value(
        coordination: &CoordinationId,
        index: usize,
        body: Value,
    ) -> Result<Self, Invalid> {
        Self::parse_with_stores(&[], coordination, index, body)
    }

    /// Like [`Self::from_value`], but reuses the names in `stores` instead of allocating new ones.
    pub(crate) fn parse_with_stores(
        stores: &[StoreName],
        coordination: &CoordinationId,
        index: usize,
        body: Value,
    ) -> Result<Self, Invalid> {
        if !matches!(body, Value::Map(_)) {
            return Err(Invalid(format!(
                "must be a dict with the key 'store', got {}",
                body.kind()
            )));
        }
        let store = required_text(&body, "store")?;
        let store = match stores.iter().find(|known| known.as_str() == store) {
            Some(known) => known.clone(),
            None => StoreName::new(store).map_err(|error| bad_value("store", error))?,
        };
        let kind = body.get("type").and_then(Value::as_text).unwrap_or_default().to_owned();
        let id = match body.get("operation_id") {
            None | Some(Value::Null) => generated_id(coordination, index),
            Some(_) => checked_id(required_text(&body, "operation_id")?)?,
        };
        check_optional(&body)?;
        Ok(Self { id, store, kind, body })
    }

    /// Rejects an operation without a type, on behalf of a store that needs one.
    pub fn check_type(&self) -> Result<(), Invalid> {
        if !self.kind.is_empty() {
            return Ok(());
        }
        required_text(&self.body, "type")?;
        Err(bad_value("type", IdError::Empty))
    }

    /// The keys that the operation names.
    pub fn keys(&self) -> Keys<'_> {
        Keys::of(&self.body)
    }

    /// A name under which the change is listed for cross-store readers, but that is not locked.
    pub fn listed_as(&self) -> Option<&str> {
        self.body.get("listed_as")?.as_text()
    }

    /// Whether the caller has declared that a step has nothing to undo.
    pub fn needs_no_undo(&self) -> bool {
        self.body.get("compensation") == Some(&Value::Null)
    }

    /// Whether the caller has declared that the operation changes nothing.
    pub fn is_read(&self) -> bool {
        self.body.get("access").and_then(Value::as_text) == Some("read")
    }
}

/// The default id for an operation without `operation_id`. `format!` would cost more than the rest
/// of the validation.
fn generated_id(coordination: &CoordinationId, index: usize) -> String {
    [coordination.as_str(), ":", itoa::Buffer::new().format(index)].concat()
}

fn checked_id(id: &str) -> Result<String, Invalid> {
    CoordinationId::new(id).map_err(|error| bad_value("operation_id", error))?;
    Ok(id.to_owned())
}

pub(crate) fn bad_value(key: &str, reason: impl Display) -> Invalid {
    Invalid(format!("has an invalid '{key}': {reason}"))
}

pub(crate) fn wrong_type(key: &str, value: &Value, expected: &str) -> Invalid {
    Invalid(format!("has '{key}' of type {}; expected {expected}", value.kind()))
}

fn required_text<'a>(body: &'a Value, key: &'static str) -> Result<&'a str, Invalid> {
    match body.get(key) {
        None => Err(Invalid(format!("has no '{key}'"))),
        Some(Value::Text(text)) => Ok(text),
        Some(other) => Err(wrong_type(key, other, "a str")),
    }
}

/// Validates the optional keys that the engine reads.
fn check_optional(body: &Value) -> Result<(), Invalid> {
    match body.get("access") {
        None | Some(Value::Null) => {}
        Some(Value::Text(access)) if access == "read" || access == "write" => {}
        Some(other) => {
            let reason = format!("it must be \"read\" or \"write\", got {}", other.to_json());
            return Err(bad_value("access", reason));
        }
    }
    for key in ["max_retries", "timeout_seconds"] {
        match body.get(key) {
            None | Some(Value::Null) => {}
            Some(Value::Int(number)) if *number >= 0 => {}
            Some(Value::Float(number))
                if number.is_finite() && *number >= 0.0 && key == "timeout_seconds" => {}
            Some(Value::Int(_) | Value::Float(_)) => {
                let reason =
                    "it must be finite and non-negative, and a retry count must be an integer";
                return Err(bad_value(key, reason));
            }
            Some(other) => return Err(wrong_type(key, other, "a non-negative number")),
        }
    }
    Ok(())
}

/// A body as it is compared, if it or its compensation has a [`RENDERED_KEY`].
fn without_rendered(body: &Value) -> Option<Value> {
    let Value::Map(entries) = body else { return None };
    let rendered = body.get(RENDERED_KEY);
    let undoing = body.get("compensation").and_then(without_rendered);
    if rendered.is_none() && undoing.is_none() {
        return None;
    }
    let others = entries.iter().filter(|(key, _)| key != RENDERED_KEY).map(|(key, value)| {
        let replacement = match key.as_str() {
            "parameters" => rendered.and_then(|it| it.get("parameters")),
            "compensation" => undoing.as_ref(),
            _ => None,
        };
        (key.clone(), replacement.unwrap_or(value).clone())
    });
    Some(Value::Map(others.collect()))
}
