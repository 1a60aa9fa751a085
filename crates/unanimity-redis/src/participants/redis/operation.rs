//! Encodes operations for the scripts: the full key, the value as bytes, and the TTL in
//! milliseconds.
//!
//! `key_value.rs` and the scripts define what the operations mean. Values are stored as any other
//! client would store them: strings as UTF-8, bytes unchanged, and integers as decimal digits.
//! Invariant: a value that cannot be stored that way, or one of the store's internal keys, is
//! rejected with an error that says what to use instead.

use crate::model::failure::{Explanation, FailureKind};
use crate::model::operation::Operation;
use crate::model::value::Value;
use crate::participants::key_value::{
    Action, Expected, KeyOperation, describe_failed_check, parse_with_id,
};

use super::scope::INTERNAL_PREFIX;
use super::script::ScriptCall;

/// A hundred years.
const TTL_SECONDS_MAX: f64 = 3_155_760_000.0;

/// An operation, encoded for the scripts.
pub(super) struct ScriptOperation<'a> {
    operation: KeyOperation<'a>,
    kind: &'static str,
    key: String,
    argument: Vec<u8>,
    /// The TTL in milliseconds, or empty if there is none.
    ttl: String,
}

impl<'a> ScriptOperation<'a> {
    /// Parses an operation whose key is relative to `prefix`. Errors name the operation.
    pub(super) fn read(operation: &'a Operation, prefix: &str) -> Result<Self, String> {
        let read = parse_with_id(operation)?;
        let key = format!("{prefix}{}", read.key);
        check_key(&key).map_err(|what| read.refuse(what))?;
        let (kind, argument) = match read.action {
            Action::Put(value) => ("put", bytes_of(value)),
            Action::Delete => ("delete", Ok(Vec::new())),
            Action::Check(Expected::Value(value)) => ("value", bytes_of(value)),
            Action::Check(Expected::Exists(exists)) => {
                ("exists", Ok(u8::from(exists).to_string().into_bytes()))
            }
        };
        let argument = argument.map_err(|what| read.refuse(what))?;
        let ttl = ttl(&operation.body, kind).map_err(|what| read.refuse(what))?;
        Ok(Self { operation: read, kind, key, argument, ttl })
    }

    /// Adds the operation to a script's arguments.
    pub(super) fn add_to(&self, script_call: &mut ScriptCall) {
        script_call.text(self.kind).bytes(self.key.as_bytes()).bytes(self.argument.as_slice());
        script_call.text(&self.ttl);
    }

    /// The error for a key that a prepared transaction holds.
    pub(super) fn held_by(&self, holder: &str) -> Explanation {
        self.operation.fail(
            FailureKind::Conflict,
            format_args!(
                "the prepared transaction '{holder}' holds it; try again after that transaction \
             finishes"
            ),
        )
    }

    /// The id of the operation.
    pub(super) fn id(&self) -> &str {
        self.operation.id
    }

    /// The error for a failed check. `found` is the Redis type of the key's value.
    pub(super) fn check_failed(&self, found: &str) -> Explanation {
        match self.operation.action {
            Action::Check(Expected::Value(_)) if !matches!(found, "none" | "string") => {
                let what = format!("the check failed: the value is a Redis {found}, not a string");
                self.operation.fail(FailureKind::Condition, what)
            }
            Action::Check(expected) => self
                .operation
                .fail(FailureKind::Condition, describe_failed_check(expected, found != "none")),
            Action::Put(_) | Action::Delete => self.operation.refuse("it was rejected").into(),
        }
    }

    /// The error for a write that the server's ACL forbids.
    pub(super) fn forbidden(&self) -> String {
        self.operation
            .refuse("the server's access rules (ACL) do not allow this user to write the key")
    }
}

fn check_key(key: &str) -> Result<(), &'static str> {
    if key.is_empty() {
        return Err("the key must not be empty");
    }
    if key.starts_with(INTERNAL_PREFIX) {
        return Err(
            "keys that start with 'unanimity:' are reserved for the store; use a different key",
        );
    }
    Ok(())
}

fn bytes_of(value: &Value) -> Result<Vec<u8>, String> {
    match value.untyped() {
        Value::Text(text) => Ok(text.as_bytes().to_vec()),
        Value::Bytes(bytes) => Ok(bytes.clone()),
        Value::Int(number) => Ok(number.to_string().into_bytes()),
        _ => Err(format!("a Redis value must be str, bytes or int, got {}", value.kind())),
    }
}

#[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn ttl(body: &Value, kind: &str) -> Result<String, String> {
    let seconds = match body.get("ttl_seconds") {
        None | Some(Value::Null) => return Ok(String::new()),
        Some(_) if kind != "put" => {
            return Err("'ttl_seconds' is only valid for 'put'".to_owned());
        }
        // Only numbers above the limit lose precision.
        Some(Value::Int(seconds)) => *seconds as f64,
        Some(Value::Float(seconds)) => *seconds,
        Some(other) => {
            return Err(format!("'ttl_seconds' must be a number, got {}", other.kind()));
        }
    };
    if !(0.001..=TTL_SECONDS_MAX).contains(&seconds) {
        return Err(format!(
            "'ttl_seconds' must be between 0.001 and {TTL_SECONDS_MAX}, got {seconds}"
        ));
    }
    Ok(((seconds * 1000.0).round() as u64).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::participants::test_kit::{check_value, delete, map, prepare_call, put};

    fn refusal(body: Value, prefix: &str) -> String {
        let call = prepare_call("t", vec![body]);
        let operation = call.operations().next().unwrap();
        ScriptOperation::read(operation, prefix).err().expect("it is refused")
    }

    fn with_ttl(body: Value, ttl: Value) -> Value {
        let Value::Map(mut entries) = body else { panic!("an operation is a map") };
        entries.push(("ttl_seconds".into(), ttl));
        Value::Map(entries)
    }

    #[test]
    fn what_redis_cannot_keep_is_refused_with_the_cure() {
        let cases = [
            (put("unanimity:x", 1), "", "reserved for the store"),
            (put("y:x", 1), "unanimit", "reserved for the store"),
            (put("", 1), "", "must not be empty"),
            (put("a", Value::Float(0.5)), "", "got float"),
            (check_value("a", Value::Null), "", "got None"),
            (put("a", map(&[])), "", "got dict"),
            (with_ttl(put("a", 1), 0.into()), "", "between 0.001 and"),
            (with_ttl(put("a", 1), "1".into()), "", "must be a number"),
            (with_ttl(put("a", 1), Value::Float(f64::NAN)), "", "between 0.001 and"),
            (with_ttl(delete("a"), 1.into()), "", "only valid for 'put'"),
            (map(&[("type", "incr".into()), ("key", "a".into())]), "", "'incr'"),
        ];
        for (body, prefix, part) in cases {
            let reason = match prefix {
                "unanimit" => refusal(put("y:x", 1), prefix),
                _ => refusal(body, prefix),
            };
            assert!(reason.contains(part) && reason.contains("'t:0'"), "{reason}");
        }
    }

    #[test]
    fn values_stand_as_another_client_would_have_put_them() {
        let bytes = |value: Value| bytes_of(&value).unwrap();
        assert_eq!(bytes("\u{e9}".into()), "\u{e9}".as_bytes());
        assert_eq!(bytes((-5).into()), b"-5");
        assert_eq!(bytes(Value::Bytes(vec![0, 255])), [0, 255]);
        let body = with_ttl(put("a", 1), Value::Float(1.5));
        assert_eq!(ttl(&body, "put"), Ok("1500".to_owned()));
    }
}
