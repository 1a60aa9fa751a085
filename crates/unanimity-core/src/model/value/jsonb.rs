//! Encodes values for PostgreSQL's `jsonb` type, which alters some numbers and rejects NUL.
//!
//! Invariant: [`Value::from_json`] reads back a value equal to the original.

use super::json_form::{FLOAT_TAG, TEXT_TAG};
use super::{Text, Typed, Value};

impl Value {
    /// Wraps everything that `jsonb` would alter or reject in a typed value.
    pub fn for_jsonb(self) -> Result<Self, String> {
        Ok(match self {
            // `jsonb` returns numbers of 1e16 or more as integers, and negative zero as zero.
            Self::Float(number)
                if number.abs() >= 1e16 || number == 0.0 && number.is_sign_negative() =>
            {
                Typed::new(FLOAT_TAG, Text::from(number.to_string())).into()
            }
            Self::Text(text) if text.contains('\0') => {
                Typed::new(TEXT_TAG, Self::Bytes(text.as_bytes().to_vec())).into()
            }
            Self::List(values) => {
                Self::List(values.into_iter().map(Self::for_jsonb).collect::<Result<_, _>>()?)
            }
            Self::Map(entries) => {
                let entry = |(key, value): (Text, Self)| {
                    if key.contains('\0') {
                        return Err(format!(
                            "has the key {key:?}, which contains a NUL character that jsonb \
                             cannot store"
                        ));
                    }
                    Ok((key, value.for_jsonb()?))
                };
                Self::Map(entries.into_iter().map(entry).collect::<Result<_, _>>()?)
            }
            Self::Typed(typed) => Typed { value: typed.value.for_jsonb()?, ..*typed }.into(),
            other => other,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_jsonb_would_change_survive() {
        let path = Typed::new("path:Path", "/a\0").into();
        let values = [Value::Float(-0.0), Value::Float(1e300), "a\0\u{e9}".into(), path, 7.into()];
        let value = Value::List(values.to_vec());
        let text = value.clone().for_jsonb().unwrap().to_json();
        assert!(!text.contains("\\u0000") && !text.contains("-0.0,"), "{text}");
        assert_eq!(Value::from_json(&text).unwrap(), value);
        let key = Value::Map(vec![("a\0".into(), Value::Null)]);
        assert!(key.for_jsonb().unwrap_err().contains("a\\0"));
    }
}
