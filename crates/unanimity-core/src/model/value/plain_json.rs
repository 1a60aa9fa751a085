//! Plain JSON for external consumers: databases and people.
//!
//! A date becomes a string, a tuple a list, and a large integer a number. Invariant: a value that
//! JSON cannot represent is an error, and is never silently converted.

use serde::ser::Error as _;
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;

use super::{Typed, Value, array};

impl Value {
    /// Encodes the value as JSON without type tags. The error describes what JSON cannot represent.
    pub fn to_plain_json(&self) -> Result<String, String> {
        serde_json::to_string(&Plain(self)).map_err(|error| error.to_string())
    }
}

struct Plain<'a>(&'a Value);

impl Serialize for Plain<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::List(values) => serializer.collect_seq(values.iter().map(Plain)),
            Value::Map(entries) => {
                serializer.collect_map(entries.iter().map(|(key, value)| (key, Plain(value))))
            }
            Value::Bytes(_) => Err(S::Error::custom(
                "contains bytes, which JSON cannot represent; encode them as text",
            )),
            Value::Float(number) if !number.is_finite() => {
                let words = format!(
                    "contains {number}, which JSON cannot represent; pass None or a str instead"
                );
                Err(S::Error::custom(words))
            }
            Value::Typed(typed) => typed_value(typed, serializer),
            scalar => scalar.serialize(serializer),
        }
    }
}

fn typed_value<S: Serializer>(typed: &Typed, serializer: S) -> Result<S::Ok, S::Error> {
    if let Some(floats) = typed.floats() {
        let numbers = Value::List(floats.numbers().map(Value::Float).collect());
        return Plain(&numbers).serialize(serializer);
    }
    match (typed.name(), &typed.value) {
        ("int", Value::Text(digits)) => {
            let number = RawValue::from_string(digits.to_string()).map_err(S::Error::custom)?;
            number.serialize(serializer)
        }
        ("ndarray", _) => {
            let numbers = array::numbers_of(typed).map_err(S::Error::custom)?;
            Plain(&numbers).serialize(serializer)
        }
        (_, value) => Plain(value).serialize(serializer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_json_has_texts_lists_and_numbers() {
        let value = Value::List(vec![
            Typed::new("decimal", "1.10").into(),
            Typed::new("tuple", Value::List(vec![1.into()])).into(),
            Typed::new("int", "123456789012345678901234567890").into(),
        ]);
        let text = r#"["1.10",[1],123456789012345678901234567890]"#;
        assert_eq!(value.to_plain_json().as_deref(), Ok(text));
    }

    #[test]
    fn values_that_json_cannot_hold_are_refused() {
        for value in [Value::Bytes(vec![1]), Value::Float(f64::NAN), Value::Float(f64::INFINITY)] {
            let error = Value::List(vec![value]).to_plain_json().unwrap_err();
            assert!(error.contains("JSON cannot represent"), "{error}");
        }
    }
}
