//! The operations of the key-value stores: put, delete and check.
//!
//! Each store decides which keys and values it accepts. Invariant: an invalid operation is rejected
//! entirely, with a message that gives its id, the problem and the expected form.

use super::PrepareCall;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::operation::Operation;
use crate::model::value::Value;

/// The condition that a check tests.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Expected<'a> {
    /// The key has exactly this value.
    Value(&'a Value),
    /// The key exists, or does not exist.
    Exists(bool),
}

/// The supported operation types.
pub const KINDS: [&str; 3] = ["put", "delete", "check"];

/// What to do with a key.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action<'a> {
    /// Sets the value.
    Put(&'a Value),
    /// Removes the value, if there is one.
    Delete,
    /// Rejects the transaction unless the condition holds.
    Check(Expected<'a>),
}

/// An operation on a key.
#[derive(Clone, Copy, Debug)]
pub struct KeyOperation<'a> {
    pub id: &'a str,
    pub key: &'a str,
    pub action: Action<'a>,
}

impl KeyOperation<'_> {
    /// Whether the operation writes.
    pub fn is_write(&self) -> bool {
        !matches!(self.action, Action::Check(_))
    }

    /// Builds an error message that names the operation and its key.
    pub fn refuse(&self, what: impl std::fmt::Display) -> String {
        format!("operation '{}' on the key '{}': {what}", self.id, self.key)
    }

    /// Like [`Self::refuse`], with the cause.
    pub fn fail(&self, kind: FailureKind, what: impl std::fmt::Display) -> Explanation {
        Explanation::new(self.refuse(what), kind).of_operation(self.id)
    }
}

/// Parses the operations of a call. An error is the reason for rejecting the transaction.
pub fn read_operations(call: &PrepareCall) -> Result<Vec<KeyOperation<'_>>, Explanation> {
    let rejected = |it: &Operation, text: String| Explanation::from(text).of_operation(&it.id);
    call.operations().map(|it| parse_with_id(it).map_err(|text| rejected(it, text))).collect()
}

/// Parses one operation. Errors include the operation's id.
pub fn parse_with_id(operation: &Operation) -> Result<KeyOperation<'_>, String> {
    read_operation(operation).map_err(|what| format!("operation '{}' {what}", operation.id))
}

/// Parses one operation. Errors do not include the operation's id.
pub fn read_operation(operation: &Operation) -> Result<KeyOperation<'_>, String> {
    let body = &operation.body;
    let action = match operation.kind.as_str() {
        "put" => Action::Put(
            body.entry("value").ok_or("has no 'value'; put requires 'key' and 'value'")?,
        ),
        "delete" => Action::Delete,
        "check" => Action::Check(read_expected(body)?),
        other => {
            return Err(format!(
                "has the unknown type '{other}'; a key-value store supports 'put', 'delete' \
                 and 'check'"
            ));
        }
    };
    let key = match body.get("key") {
        Some(Value::Text(key)) => key,
        Some(other) => {
            return Err(format!("has an invalid 'key': expected str, got {}", other.kind()));
        }
        None => return Err(format!("has no 'key', which '{}' requires", operation.kind)),
    };
    Ok(KeyOperation { id: &operation.id, key, action })
}

fn read_expected(body: &Value) -> Result<Expected<'_>, String> {
    match (body.entry("value"), body.get("exists")) {
        (Some(value), None) => Ok(Expected::Value(value)),
        (None, Some(Value::Bool(exists))) => Ok(Expected::Exists(*exists)),
        (None, Some(other)) => {
            Err(format!("has an invalid 'exists': expected True or False, got {}", other.kind()))
        }
        (Some(_), Some(_)) => {
            Err("has both 'value' and 'exists'; a check requires exactly one of them".to_owned())
        }
        (None, None) => {
            Err("has neither 'value' nor 'exists'; a check requires exactly one of them".to_owned())
        }
    }
}

/// Describes a failed check. Values are not shown, because they may be long or secret.
pub fn describe_failed_check(expected: Expected<'_>, exists: bool) -> &'static str {
    match (expected, exists) {
        (Expected::Value(_), true) => "the check failed: the key has a different value",
        (Expected::Value(_) | Expected::Exists(true), false) => {
            "the check failed: the key does not exist"
        }
        (Expected::Exists(_), _) => "the check failed: the key already exists",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::participants::test_kit::{map, prepare_call};

    fn refusal(body: Value) -> String {
        read_operations(&prepare_call("t", vec![body])).expect_err("is refused").text
    }

    #[test]
    fn every_malformed_operation_is_refused_with_its_id_and_the_cure() {
        let cases = [
            (map(&[("type", "push".into())]), "'push'"),
            (map(&[("type", "put".into()), ("key", "k".into())]), "no 'value'"),
            (map(&[("type", "put".into()), ("value", 1.into())]), "no 'key'"),
            (map(&[("type", "delete".into()), ("key", 1.into())]), "expected str, got int"),
            (map(&[("type", "check".into()), ("key", "k".into())]), "neither"),
            (
                map(&[("type", "check".into()), ("key", "k".into()), ("exists", 1.into())]),
                "expected True or False",
            ),
        ];
        for (body, part) in cases {
            let reason = refusal(body);
            assert!(reason.contains(part) && reason.contains("'t:0'"), "{reason}");
        }
        let both = [("value", 1.into()), ("exists", Value::Bool(true))];
        let body = map(&[&[("type", "check".into()), ("key", "k".into())], &both[..]].concat());
        assert!(refusal(body).contains("both"));
    }

    #[test]
    fn a_null_value_is_a_value() {
        let body = map(&[("type", "put".into()), ("key", "k".into()), ("value", Value::Null)]);
        let call = prepare_call("t", vec![body]);
        let read = read_operations(&call).expect("is understood");
        assert_eq!(read[0].action, Action::Put(&Value::Null));
    }
}
