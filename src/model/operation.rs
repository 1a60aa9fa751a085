//! One operation of a request, for one store.
//!
//! The engine reads the keys that it knows, and gives the whole body to the store. Invariant:
//! `body` is a map, and `id`, `store` and `kind` have the values of its keys.

use serde::{Deserialize, Serialize};

use super::ids::{CoordinationId, IdError, StoreName};
use super::notes::WORKFLOWS_STORE;
use super::value::{Entry, Value};

/// The keys that the engine needs after a crash: they are never omitted.
const NEVER_OMITTED: [&str; 7] =
    ["store", "type", "operation_id", "resource", "key", "access", "listed_as"];

/// A checked operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Operation {
    /// `operation_id`, or `<coordination_id>:<index>` where the caller gave none.
    pub id: String,
    /// The store that executes it.
    pub store: StoreName,
    /// `type`: the kind of operation, defined by the store.
    pub kind: String,
    /// The whole map that the caller gave.
    pub body: Value,
}

/// A mistake in an operation; shown with its index.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OperationError {
    /// It is not a map.
    #[error("is a {kind}; give a dict with the keys 'store' and 'type'")]
    NotAMap {
        /// The type that it has instead.
        kind: &'static str,
    },
    /// A required key is missing.
    #[error("has no '{key}'; every operation needs 'store' and 'type'")]
    Missing {
        /// The key.
        key: &'static str,
    },
    /// An operation of event sourcing names no stream.
    #[error(
        "has no 'stream'; in event_sourcing every operation names the stream that it appends to"
    )]
    NoStream,
    /// A key has a value of the wrong type.
    #[error("has '{key}' of type {kind}; give {expected}")]
    WrongType {
        /// The key.
        key: &'static str,
        /// The type that it has.
        kind: &'static str,
        /// The type that it needs.
        expected: &'static str,
    },
    /// It comes from a journal that omits large values.
    #[error(
        "has {{\"$omitted\": ...}}, which stands for a large value that a journal did not keep; \
         give the value itself"
    )]
    Omitted,
    /// A key has a value that is not allowed.
    #[error("has '{key}' that cannot be used: {reason}")]
    BadValue {
        /// The key.
        key: &'static str,
        /// Why.
        reason: String,
    },
}

impl Operation {
    /// A copy with only the store, the type and the id.
    pub fn outline(&self) -> Self {
        let keys = ["store", "type", "operation_id"];
        let entry = |key: &str| Some((key.into(), self.body.entry(key)?.clone()));
        let body = Value::Map(keys.into_iter().filter_map(entry).collect());
        Self { id: self.id.clone(), store: self.store.clone(), kind: self.kind.clone(), body }
    }

    /// A copy with digests in place of values that have more than `most` bytes, except for the keys
    /// that the engine needs after a crash, and for what only the journal keeps.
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

    /// Whether both are the same operation. One may come from a journal that omits large values.
    pub fn is_same_work(&self, other: &Self) -> bool {
        (&self.id, &self.store, &self.kind) == (&other.id, &other.store, &other.kind)
            && self.body.is_same_but_for_omitted(&other.body)
    }

    /// Checks one operation of a request.
    pub fn from_value(
        coordination: &CoordinationId,
        index: usize,
        body: Value,
    ) -> Result<Self, OperationError> {
        Self::parse_with_stores(&[], coordination, index, body)
    }

    /// The same, with the participating stores, whose names are shared.
    pub(super) fn parse_with_stores(
        stores: &[StoreName],
        coordination: &CoordinationId,
        index: usize,
        body: Value,
    ) -> Result<Self, OperationError> {
        if !matches!(body, Value::Map(_)) {
            return Err(OperationError::NotAMap { kind: body.kind() });
        }
        let store = required_text(&body, "store")?;
        let store = match stores.iter().find(|known| known.as_str() == store) {
            Some(known) => known.clone(),
            None => StoreName::new(store).map_err(|error| bad_value("store", &error))?,
        };
        let kind = required_text(&body, "type")?.to_owned();
        if kind.is_empty() {
            return Err(bad_value("type", &IdError::Empty));
        }
        let id = match body.get("operation_id") {
            None | Some(Value::Null) => generated_id(coordination, index),
            Some(_) => checked_id(required_text(&body, "operation_id")?)?,
        };
        check_optional(&body)?;
        Ok(Self { id, store, kind, body })
    }

    /// The resource within the store that a strong coordination locks, if the operation names one.
    pub fn resource(&self) -> Option<&str> {
        ["resource", "key"].into_iter().find_map(|key| self.body.get(key)?.as_text())
    }

    /// What it changes within the store, for readers of several stores: the resource, or a name for
    /// which no lock is taken.
    pub fn listed_as(&self) -> Option<&str> {
        self.resource().or_else(|| self.body.get("listed_as")?.as_text())
    }
}

/// The id of an operation without `operation_id`. Formatting would cost more than the rest of the
/// check.
fn generated_id(coordination: &CoordinationId, index: usize) -> String {
    [coordination.as_str(), ":", itoa::Buffer::new().format(index)].concat()
}

fn checked_id(id: &str) -> Result<String, OperationError> {
    CoordinationId::new(id).map_err(|error| bad_value("operation_id", &error))?;
    Ok(id.to_owned())
}

fn bad_value(key: &'static str, error: &IdError) -> OperationError {
    OperationError::BadValue { key, reason: error.to_string() }
}

fn required_text<'a>(body: &'a Value, key: &'static str) -> Result<&'a str, OperationError> {
    match body.get(key) {
        None => Err(OperationError::Missing { key }),
        Some(Value::Text(text)) => Ok(text),
        Some(other) => {
            Err(OperationError::WrongType { key, kind: other.kind(), expected: "a str" })
        }
    }
}

/// Checks the optional keys that the engine reads.
fn check_optional(body: &Value) -> Result<(), OperationError> {
    match body.get("access") {
        None | Some(Value::Null) => {}
        Some(Value::Text(access)) if access == "read" || access == "write" => {}
        Some(other) => {
            let reason = format!("{} is neither \"read\" nor \"write\"", other.to_json());
            return Err(OperationError::BadValue { key: "access", reason });
        }
    }
    for key in ["max_retries", "timeout_seconds"] {
        match body.get(key) {
            None | Some(Value::Null) => {}
            Some(Value::Int(number)) if *number >= 0 => {}
            Some(Value::Float(number))
                if number.is_finite() && *number >= 0.0 && key == "timeout_seconds" => {}
            Some(Value::Int(_) | Value::Float(_)) => {
                let reason = "it is negative, not finite, or a fraction of a retry".to_owned();
                return Err(OperationError::BadValue { key, reason });
            }
            Some(other) => {
                let expected = "a number that is not negative";
                return Err(OperationError::WrongType { key, kind: other.kind(), expected });
            }
        }
    }
    Ok(())
}

/// An operation in the journal: its id beside its body.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredOperation {
    pub(super) id: String,
    pub(super) body: Value,
}
