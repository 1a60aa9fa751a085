//! Binds a value according to the type that its placeholder expects.
//!
//! The driver sends only numbers, strings and bytes. If a value needs another type, its placeholder
//! is wrapped in a cast. Invariant: the value itself is still bound, and never becomes part of the
//! statement text.

use std::borrow::Cow;
use std::fmt::Write as _;

use mysql_async::Value as MySqlValue;

use crate::model::value::Value;

use super::kinds::Kind;
use super::strings::Strings;
use super::values;
use crate::participants::mysql::statement::{placeholders, placeholders_in_value_tables};

/// The maximum precision and scale of a DECIMAL.
const PRECISION_MAX: i64 = 65;
const SCALE_MAX: i64 = 30;
/// Any string up to this size fits a `VARCHAR`, at four bytes per character.
const SHORT_BYTES_MAX: usize = 16_000;
pub(crate) const BINARY_IN_JSON: &str =
    "is for a JSON document, but its bytes are not valid UTF-8; pass a str";

/// A conversion that the server applies to a parameter.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Cast {
    Json,
    /// Like `Json`, for MariaDB too.
    Parsed,
    Double,
    /// Like a hexadecimal literal, which takes the collation of the column that it is compared
    /// with. A plain cast does not match `uuid` and `inet` columns.
    Literal,
    /// For bytes whose hexadecimal form could exceed the server's limit on a result.
    Binary,
    /// Keeps MySQL from taking text for a binary string, which it would not convert to a column's
    /// character set.
    Text,
    /// Keeps MariaDB's `UNION` from cutting a string at 64 KiB.
    Long,
    /// The same for MySQL's derived tables. The unused branch makes the type `LONGTEXT`.
    LongText,
    /// Like `LongText`, for a binary string.
    LongBinary,
    Decimal {
        precision: i64,
        scale: i64,
    },
    /// Converts from UTC to the session's time zone.
    Zone,
    /// Keeps an expression from comparing times as strings, whose fractions differ in length.
    Datetime,
    /// Like `Zone` or `Datetime`, with the fractional digits of the columns that the value meets.
    /// MySQL's `NULLIF` returns a time as text, in which trailing zeros matter.
    Fraction {
        digits: u8,
        is_local: bool,
    },
}

impl Cast {
    /// Widens a cast that would round this time.
    pub(crate) fn holding(self, micros: i64) -> Self {
        match self {
            Self::Fraction { digits, is_local }
                if micros % 10_i64.pow(6 - u32::from(digits)) != 0 =>
            {
                Self::Fraction { digits: 6, is_local }
            }
            _ => self,
        }
    }

    /// Returns the cast that keeps a string whole where no column gives the parameter its type.
    fn of_string(length: usize, is_text: bool, is_mariadb: bool) -> Option<Self> {
        if length <= SHORT_BYTES_MAX {
            return (!is_text).then_some(Self::Literal);
        }
        Some(match (is_text, is_mariadb) {
            (true, true) => Self::Long,
            (true, false) => Self::LongText,
            (false, true) => Self::Binary,
            (false, false) => Self::LongBinary,
        })
    }
}

/// A value that is ready to send.
#[derive(Debug, PartialEq)]
pub(crate) struct Bound {
    pub(crate) value: MySqlValue,
    pub(crate) cast: Option<Cast>,
}

/// Whether a value is bytes that are not valid UTF-8.
pub(crate) fn is_binary(value: &Value) -> bool {
    matches!(value, Value::Bytes(bytes) if std::str::from_utf8(bytes).is_err())
}

/// Converts a value to a parameter of that kind, or explains why it is invalid.
pub(crate) fn bind(value: &Value, kind: Kind) -> Result<Bound, String> {
    let plain = |value| Ok(Bound { value, cast: None });
    let cast = |cast| Ok(Bound { value: values::parameter(value)?, cast });
    let json = || value.to_plain_json().map(|text| MySqlValue::Bytes(text.into_bytes()));
    match (value, kind) {
        // MySQL would compare the column only with the part before the first invalid byte.
        (_, Kind::Text) if is_binary(value) => {
            Err("is for a text column, but its bytes are not valid UTF-8; pass a str".to_owned())
        }
        // MySQL would store the invalid bytes.
        (_, Kind::Json) if is_binary(value) => Err(BINARY_IN_JSON.to_owned()),
        (Value::Null | Value::Bytes(_), _) => plain(values::parameter(value)?),
        (_, Kind::Vector) => plain(MySqlValue::Bytes(vector(value)?)),
        // For a JSON column, a str is already JSON text. On MariaDB, a number alone does not cause
        // its column to be looked up, so it must be sent the same way when another value does.
        (Value::Text(_), _)
        | (Value::Int(_) | Value::Float(_), Kind::JsonText)
        | (_, Kind::Text | Kind::Binary | Kind::Packed(_)) => plain(values::parameter(value)?),
        (_, Kind::Json) => Ok(Bound { value: json()?, cast: Some(Cast::Json) }),
        (_, Kind::JsonText) => plain(json()?),
        (Value::Float(_), Kind::Date) => cast(Some(Cast::Double)),
        (_, Kind::Date | Kind::Unknown | Kind::UnknownBinary | Kind::Other) => {
            cast(values::decimal_text(value).and_then(decimal_type))
        }
    }
}

/// Keeps the server from changing a string whose parameter has no column to give it a type. The
/// server would assume a short string, and guess whether it is text.
pub(crate) fn protect_string(
    value: &Value,
    bound: &mut Bound,
    kind: Kind,
    strings: Strings,
    is_mariadb: bool,
) {
    let (MySqlValue::Bytes(bytes), None) = (&bound.value, bound.cast) else { return };
    let is_guessed = matches!(kind, Kind::Unknown | Kind::UnknownBinary)
        && matches!(value, Value::Text(_) | Value::Bytes(_));
    if !(is_mariadb || is_guessed) {
        return;
    }
    let is_text = match value {
        Value::Bytes(_) => strings.take_as_text(bytes),
        _ => std::str::from_utf8(bytes).is_ok(),
    };
    let is_mistaken = is_text && kind == Kind::UnknownBinary;
    bound.cast =
        Cast::of_string(bytes.len(), is_text, is_mariadb).or(is_mistaken.then_some(Cast::Text));
}

/// Rejects parameters without a cast in a `VALUES` table. MariaDB gives its columns their types
/// before it has the parameters.
pub(crate) fn check_value_tables(statement: &str, bound: &[Bound]) -> Result<(), String> {
    let is_untyped = |index: &usize| bound.get(*index).is_some_and(|it| it.cast.is_none());
    if let Some(index) = placeholders_in_value_tables(statement).into_iter().find(is_untyped) {
        return Err(format!(
            "has parameter {} in a VALUES list that is used as a table, where MariaDB would lose \
             its value; write the rows as SELECT ?, ? UNION ALL SELECT ?, ?",
            index + 1
        ));
    }
    Ok(())
}

/// Returns the statement with casts around the placeholders that need them.
pub(crate) fn with_casts<'t>(
    statement: &'t str,
    bound: &[Bound],
    zone: &str,
) -> Result<Cow<'t, str>, String> {
    if bound.iter().all(|it| it.cast.is_none()) {
        return Ok(statement.into());
    }
    let positions = placeholders(statement);
    if positions.len() != bound.len() {
        let (wanted, given) = (positions.len(), bound.len());
        return Err(format!("has {given} parameters, but its statement expects {wanted}"));
    }
    let (mut text, mut end) = (String::with_capacity(2 * statement.len()), 0);
    for (at, cast) in positions.into_iter().zip(bound).filter_map(|(at, it)| Some((at, it.cast?))) {
        text.push_str(&statement[end..at]);
        // The leading space separates the cast from a preceding word, as in `SELECT?`.
        match cast {
            Cast::Json => text.push_str(" CAST(? AS JSON)"),
            Cast::Parsed => text.push_str(" JSON_EXTRACT(?, '$')"),
            Cast::Double => text.push_str(" CAST(? AS DOUBLE)"),
            Cast::Datetime => text.push_str(" CAST(? AS DATETIME(6))"),
            Cast::Zone => text.extend([" CONVERT_TZ(?, '+00:00', ", zone, ")"]),
            Cast::Fraction { digits, is_local } => {
                let time = format!(" CAST(? AS DATETIME({digits}))");
                if is_local {
                    text.extend([" CONVERT_TZ(", time.as_str(), ", '+00:00', ", zone, ")"]);
                } else {
                    text.push_str(&time);
                }
            }
            Cast::Literal => text.push_str(" UNHEX(HEX(CAST(? AS BINARY)))"),
            Cast::Binary => text.push_str(" CONCAT(CAST(? AS BINARY))"),
            Cast::Text => text.push_str(" CONCAT(?, '')"),
            Cast::Long => text.push_str(" CONCAT(?)"),
            // Without CONCAT, an enclosing CONVERT would change how the parameter is decoded.
            Cast::LongText => text.push_str(" IF(TRUE, CONCAT(?, ''), REPEAT('a', 20000000))"),
            Cast::LongBinary => {
                text.push_str(" IF(TRUE, CAST(? AS BINARY), REPEAT(x'61', 20000000))");
            }
            Cast::Decimal { precision, scale } => {
                // Writing to a String cannot fail.
                let _ = write!(text, " CAST(? AS DECIMAL({precision},{scale}))");
            }
        }
        end = at + 1;
    }
    text.push_str(&statement[end..]);
    Ok(text.into())
}

/// Returns a DECIMAL type that holds a number such as `-1.50` or `1.5E+3` exactly, if there is one.
fn decimal_type(number: &str) -> Option<Cast> {
    let (mantissa, exponent) = number.split_once(['E', 'e']).unwrap_or((number, "0"));
    let exponent = i64::from(exponent.parse::<i32>().ok()?);
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let whole = i64::try_from(whole.trim_start_matches(['-', '0']).len()).ok()? + exponent;
    let scale = (i64::try_from(fraction.len()).ok()? - exponent).max(0);
    let precision = (whole.max(0) + scale).max(1);
    (precision <= PRECISION_MAX && scale <= SCALE_MAX).then_some(Cast::Decimal { precision, scale })
}

/// Encodes a VECTOR as little-endian 32-bit floats.
fn vector(value: &Value) -> Result<Vec<u8>, String> {
    let wrong = || {
        format!(
            "is for a VECTOR column and must be a flat list or array of finite 32-bit numbers, \
             got {}",
            value.kind()
        )
    };
    let converted = match value {
        Value::Text(text) => Some(Value::from_plain_json(text).map_err(|_| wrong())?),
        _ => value.numbers().transpose()?,
    };
    let items = converted.as_ref().unwrap_or(value).as_sequence().ok_or_else(wrong)?;
    let mut bytes = Vec::with_capacity(4 * items.len());
    for item in items {
        #[allow(clippy::cast_possible_truncation, clippy::cast_precision_loss)]
        let number = match item.plain() {
            Value::Int(number) => *number as f32,
            Value::Float(number) => *number as f32,
            _ => values::decimal_text(item).and_then(|it| it.parse().ok()).ok_or_else(wrong)?,
        };
        if !number.is_finite() {
            return Err(wrong());
        }
        bytes.extend(number.to_le_bytes());
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::value::Typed;

    #[test]
    fn a_decimal_gets_a_type_with_all_of_its_digits() {
        for (number, precision, scale) in
            [("-1.50", 3, 2), ("0", 1, 0), ("0.001", 3, 3), ("1.5E+3", 4, 0), ("1.5E-7", 8, 8)]
        {
            assert_eq!(decimal_type(number), Some(Cast::Decimal { precision, scale }), "{number}");
        }
        assert_eq!((decimal_type("1E+65"), decimal_type("1E-31")), (None, None));
    }

    #[test]
    fn only_placeholders_with_a_cast_are_wrapped() {
        let price = Value::from(Typed::new("decimal", "9.90"));
        let bound = [(&price, Kind::Text), (&price, Kind::Other), (&price, Kind::Json)]
            .map(|(value, kind)| bind(value, kind).unwrap());
        let text = with_casts("SELECT ?,'?',?,? -- ?", &bound, "").unwrap();
        assert_eq!(text, "SELECT ?,'?', CAST(? AS DECIMAL(3,2)), CAST(? AS JSON) -- ?");
        assert_eq!(bound[2].value, MySqlValue::Bytes(b"\"9.90\"".to_vec()));
        assert!(with_casts("SELECT ?", &bound, "").is_err());
    }

    #[test]
    fn a_vector_is_its_numbers_or_is_refused() {
        let expected = MySqlValue::Bytes([0.5_f32.to_le_bytes(), 2_f32.to_le_bytes()].concat());
        for value in [Value::List(vec![Value::Float(0.5), 2.into()]), "[0.5, 2]".into()] {
            assert_eq!(bind(&value, Kind::Vector).unwrap().value, expected);
        }
        let nested = Value::List(vec![Value::List(vec![1.into()])]);
        for value in [nested, Value::List(vec![Value::Float(1e39)]), "abcd".into(), 1234.into()] {
            assert!(bind(&value, Kind::Vector).unwrap_err().contains("VECTOR"));
        }
    }
}
