//! Encodes and decodes MySQL values.
//!
//! Values are bound, and never become part of the statement text. The server parses strings
//! according to the column's type, so numeric strings, dates and UUIDs need no special handling
//! here. Invariant: a value that cannot be valid is rejected before anything is sent.

use super::kinds::Kind;
use mysql_async::consts::ColumnType;
use mysql_async::{Column, Value as MySqlValue};

use crate::model::time::Timestamp;
use crate::model::value::{Typed, Value};

/// The id of the binary character set.
pub(crate) const BINARY: u16 = 63;

/// Converts a value to a parameter, or explains why it is invalid.
pub(crate) fn parameter(value: &Value) -> Result<MySqlValue, String> {
    Ok(match value {
        Value::Null => MySqlValue::NULL,
        Value::Bool(truth) => MySqlValue::Int((*truth).into()),
        Value::Int(number) => MySqlValue::Int(*number),
        Value::Float(number) if !number.is_finite() => {
            return Err(format!("is {number}, a value that MySQL cannot store; use None instead"));
        }
        Value::Float(number) => MySqlValue::Double(*number),
        Value::Text(text) => MySqlValue::Bytes(text.as_bytes().to_vec()),
        Value::Bytes(bytes) => MySqlValue::Bytes(bytes.clone()),
        Value::List(_) | Value::Map(_) => MySqlValue::Bytes(value.to_plain_json()?.into_bytes()),
        Value::Typed(typed) => return typed_parameter(typed),
    })
}

fn typed_parameter(typed: &Typed) -> Result<MySqlValue, String> {
    match (typed.name(), &typed.value) {
        ("datetime", Value::Text(text)) => {
            // Columns have no time zone, so store instants in UTC, as is customary.
            let moment = typed.moment().map(Timestamp::to_rfc3339);
            let text =
                moment.as_deref().map_or(&**text, |moment| moment.trim_end_matches("+00:00"));
            Ok(MySqlValue::Bytes(text.replacen('T', " ", 1).into_bytes()))
        }
        ("timedelta", Value::Text(text)) => Ok(MySqlValue::Bytes(time_of(text)?.into_bytes())),
        ("decimal", Value::Text(text)) if text.contains("NaN") || text.contains("Inf") => {
            Err(format!("is {text}, a value that MySQL cannot store; use None instead"))
        }
        ("ndarray", parts) => parameter(parts.get("data").unwrap_or(&Value::Null)),
        (_, value) => parameter(value),
    }
}

/// Returns the digits of a `Decimal`, or of an integer that exceeds 64 bits.
pub(crate) fn decimal_text(value: &Value) -> Option<&str> {
    match value {
        Value::Typed(typed) if matches!(typed.name(), "decimal" | "int") => typed.value.as_text(),
        Value::Typed(typed) => decimal_text(&typed.value),
        _ => None,
    }
}

/// Converts a duration such as `P-1DT86399.5S` to `-00:00:00.500000`.
fn time_of(text: &str) -> Result<String, String> {
    let parts = text.strip_prefix('P').and_then(|text| text.strip_suffix('S')?.split_once("DT"));
    let micros = parts.and_then(|(days, seconds)| {
        let (seconds, fraction) = seconds.split_once('.').unwrap_or((seconds, "0"));
        let seconds = days.parse::<i64>().ok()? * 86_400 + seconds.parse::<i64>().ok()?;
        Some(seconds * 1_000_000 + fraction.parse::<i64>().ok()?)
    });
    let micros = micros.ok_or_else(|| format!("is not a valid duration: {text}"))?;
    let (sign, left) = (if micros < 0 { "-" } else { "" }, micros.unsigned_abs());
    let (seconds, fraction) = (left / 1_000_000, left % 1_000_000);
    let (hours, minutes) = (seconds / 3_600, seconds / 60 % 60);
    Ok(format!("{sign}{hours:02}:{minutes:02}:{:02}.{fraction:06}", seconds % 60))
}

/// Returns the type name of a column whose values may arrive as strings or bytes, if Python has a
/// matching type.
pub(crate) fn type_name(column: &Column) -> &'static str {
    match column.column_type() {
        ColumnType::MYSQL_TYPE_DATE | ColumnType::MYSQL_TYPE_NEWDATE => "date",
        ColumnType::MYSQL_TYPE_DATETIME
        | ColumnType::MYSQL_TYPE_DATETIME2
        | ColumnType::MYSQL_TYPE_TIMESTAMP
        | ColumnType::MYSQL_TYPE_TIMESTAMP2 => "datetime",
        ColumnType::MYSQL_TYPE_TIME | ColumnType::MYSQL_TYPE_TIME2 => "interval",
        ColumnType::MYSQL_TYPE_DECIMAL | ColumnType::MYSQL_TYPE_NEWDECIMAL => "numeric",
        ColumnType::MYSQL_TYPE_LONGLONG | ColumnType::MYSQL_TYPE_BIT => "uint64",
        ColumnType::MYSQL_TYPE_VECTOR => "vector",
        _ => "",
    }
}

/// Decodes one value of a row.
pub(crate) fn read(value: MySqlValue, column: &Column) -> Value {
    match value {
        MySqlValue::NULL => Value::Null,
        MySqlValue::Int(number) => Value::Int(number),
        MySqlValue::UInt(number) => i64::try_from(number)
            .map_or_else(|_| Value::Text(number.to_string().into()), Value::Int),
        // Convert through the shortest decimal form, so that 0.1 stays 0.1 in double precision.
        MySqlValue::Float(number) => {
            Value::Float(number.to_string().parse().unwrap_or_else(|_| number.into()))
        }
        MySqlValue::Double(number) => Value::Float(number),
        MySqlValue::Bytes(bytes) => read_bytes(bytes, column),
        MySqlValue::Date(year, month, day, hour, minute, second, micros) => {
            let date = format!("{year:04}-{month:02}-{day:02}");
            if matches!(column.column_type(), ColumnType::MYSQL_TYPE_DATE) {
                return Value::Text(date.into());
            }
            let fraction = fraction(micros, column);
            Value::Text(format!("{date} {hour:02}:{minute:02}:{second:02}{fraction}").into())
        }
        MySqlValue::Time(is_negative, days, hours, minutes, seconds, micros) => {
            let (sign, fraction) = (if is_negative { "-" } else { "" }, fraction(micros, column));
            let hours = days * 24 + u32::from(hours);
            Value::Text(format!("{sign}{hours:02}:{minutes:02}:{seconds:02}{fraction}").into())
        }
    }
}

/// Formats fractional seconds with the column's precision.
fn fraction(micros: u32, column: &Column) -> String {
    let digits = usize::from(column.decimals()).min(6);
    if digits == 0 { String::new() } else { format!(".{}", &format!("{micros:06}")[..digits]) }
}

fn read_bytes(bytes: Vec<u8>, column: &Column) -> Value {
    use ColumnType::{MYSQL_TYPE_BIT, MYSQL_TYPE_GEOMETRY, MYSQL_TYPE_JSON, MYSQL_TYPE_VECTOR};
    let is_bytes = match column.column_type() {
        MYSQL_TYPE_BIT if bytes.len() <= 8 => {
            let number = bytes.iter().fold(0_u64, |number, byte| (number << 8) | u64::from(*byte));
            return read(MySqlValue::UInt(number), column);
        }
        // JSON that is nested too deeply to parse is returned as text.
        MYSQL_TYPE_JSON => match std::str::from_utf8(&bytes).map(Value::from_plain_json) {
            Ok(Ok(value)) => return value,
            _ => false,
        },
        MYSQL_TYPE_GEOMETRY | MYSQL_TYPE_BIT | MYSQL_TYPE_VECTOR => true,
        // Decimals and similar types arrive as ASCII text.
        _ => Kind::of(column) == Kind::Binary,
    };
    if is_bytes {
        return Value::Bytes(bytes);
    }
    String::from_utf8(bytes)
        .map_or_else(|error| Value::Bytes(error.into_bytes()), |text| Value::Text(text.into()))
}
