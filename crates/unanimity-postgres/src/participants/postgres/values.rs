//! Encodes and decodes PostgreSQL values.
//!
//! Values are bound, and never become part of the statement text. Bytes are bound in binary form.
//! Everything else is bound in text form, which the server parses according to the parameter's
//! type, so numeric strings, dates, enums and UUIDs need no special handling here. As in other
//! drivers, a str for a json parameter is taken to be JSON text. Invariants: a value that cannot be
//! valid is rejected before anything is sent; [`is_readable`] returns false for every column type
//! that cannot be decoded here.

use std::error::Error;
use std::sync::LazyLock;

use bytes::BytesMut;
use tokio_postgres::types::{Format, FromSql, IsNull, Kind, ToSql, Type, to_sql_checked};

use crate::model::ids::hex;
use crate::model::value::{Typed, Value};

/// A value that is ready to bind.
#[derive(Debug, PartialEq)]
pub(super) enum Parameter {
    Null,
    Text(String),
    Binary(Vec<u8>),
}

impl Parameter {
    /// Converts a value to a parameter of that type, or explains why it is invalid.
    pub(super) fn new(value: &Value, ty: &Type) -> Result<Self, String> {
        let ty = base(ty);
        let is_json = is_json(ty);
        if let Value::Typed(typed) = value {
            return Self::of_typed(typed, value, ty);
        }
        let text = match (value, ty.kind()) {
            (Value::Null, _) => return Ok(Self::Null),
            (Value::Bytes(bytes), _) if *ty == Type::BYTEA => {
                return Ok(Self::Binary(bytes.clone()));
            }
            (Value::Text(_), _) if *ty == Type::BYTEA => return Err(mismatch(value, ty, "bytes")),
            (Value::List(values), Kind::Array(member)) => array(values, member)?,
            (Value::Map(_) | Value::List(_), _) if is_json => value.to_plain_json()?,
            (Value::List(_), _) if is_vector(ty) => value.to_plain_json()?,
            (Value::Map(_) | Value::List(_), _) => {
                let cast = if matches!(value, Value::Map(_)) { "jsonb" } else { "int8[]" };
                let wanted = format!("a different value, or add a cast such as $1::{cast}");
                return Err(mismatch(value, ty, &wanted));
            }
            (Value::Bytes(_), _) => return Err(mismatch(value, ty, "a str")),
            _ => scalar(value),
        };
        if text.contains('\0') {
            return Err("contains a NUL character; PostgreSQL text cannot store NUL".to_owned());
        }
        Ok(Self::Text(text))
    }

    /// Converts a value to a parameter, if [`Self::new`] would return the same result for every
    /// type.
    pub(super) fn for_any_type(value: &Value) -> Option<Self> {
        match value {
            Value::Null => Some(Self::Null),
            Value::Bool(_) | Value::Int(_) | Value::Float(_) => Some(Self::Text(scalar(value))),
            _ => None,
        }
    }

    fn of_typed(typed: &Typed, value: &Value, ty: &Type) -> Result<Self, String> {
        if is_json(ty) {
            return value.to_plain_json().map(Self::Text);
        }
        if typed.name() == "ndarray" && *ty == Type::BYTEA {
            return Self::new(typed.value.get("data").unwrap_or(&Value::Null), ty);
        }
        if let Some(numbers) = value.numbers() {
            return Self::new(&numbers?, ty);
        }
        if let ("range", Kind::Range(member)) = (typed.name(), ty.kind()) {
            return range(&typed.value, member).map(Self::Text);
        }
        if matches!(typed.value, Value::Map(_)) {
            return Err(mismatch(value, ty, "a different value"));
        }
        // The server would silently drop the time zone.
        if *ty == Type::TIMESTAMP && typed.moment().is_some() {
            return Err(
                "is a timezone-aware datetime where the statement expects timestamp; pass a \
                 naive datetime, or change the column to timestamptz"
                    .to_owned(),
            );
        }
        Self::new(&typed.value, ty)
    }
}

/// Whether a parameter of this type accepts a list.
pub(super) fn takes_list(ty: &Type) -> bool {
    let ty = base(ty);
    matches!(ty.kind(), Kind::Array(_)) || is_json(ty) || is_vector(ty)
}

/// Whether this is a pgvector type, whose text form is the same as a JSON array.
fn is_vector(ty: &Type) -> bool {
    matches!(ty.name(), "vector" | "halfvec")
}

fn is_json(ty: &Type) -> bool {
    matches!(*ty, Type::JSON | Type::JSONB)
}

/// Lets the server infer the type.
pub(super) static UNSPECIFIED: LazyLock<Type> =
    LazyLock::new(|| Type::new("unspecified".to_owned(), 0, Kind::Simple, String::new()));

fn mismatch(value: &Value, ty: &Type, wanted: &str) -> String {
    format!("has type {} where the statement expects {}; pass {wanted}", value.kind(), ty.name())
}

/// Returns the base type of a domain.
pub(super) fn base(ty: &Type) -> &Type {
    match ty.kind() {
        Kind::Domain(inner) => base(inner),
        _ => ty,
    }
}

fn scalar(value: &Value) -> String {
    match value {
        Value::Bool(truth) => truth.to_string(),
        Value::Int(number) => number.to_string(),
        // This has no exponent or trailing ".0", so that integral floats are valid for integer
        // types.
        Value::Float(number) => number.to_string(),
        Value::Text(text) => text.to_string(),
        _ => String::new(),
    }
}

/// Returns the text form of an array.
fn array(values: &[Value], member: &Type) -> Result<String, String> {
    let mut items = Vec::with_capacity(values.len());
    for value in values {
        let numbers = value.numbers().transpose()?;
        let value = numbers.as_ref().unwrap_or(value);
        items.push(match value.plain() {
            Value::List(inner) if !is_json(member) => array(inner, member)?,
            _ => match Parameter::new(value, member)? {
                Parameter::Null => "NULL".to_owned(),
                Parameter::Text(item) => quoted(&item),
                Parameter::Binary(bytes) => quoted(&format!("\\x{}", hex(&bytes))),
            },
        });
    }
    Ok(format!("{{{}}}", items.join(",")))
}

/// Returns the text form of a range whose bounds have the type `member`.
fn range(parts: &Value, member: &Type) -> Result<String, String> {
    let bounds = parts.get("bounds").and_then(Value::as_text).unwrap_or_default();
    let Some((open, close)) = bounds.split_at_checked(1).filter(|_| bounds != "empty") else {
        return Ok("empty".to_owned());
    };
    let mut text = open.to_owned();
    for (name, end) in [("lower", ","), ("upper", close)] {
        match Parameter::new(parts.entry(name).unwrap_or(&Value::Null), member)? {
            // Unbounded.
            Parameter::Null => {}
            Parameter::Text(bound) => text.push_str(&quoted(&bound)),
            Parameter::Binary(_) => return Err("has bytes as a range bound".to_owned()),
        }
        text.push_str(end);
    }
    Ok(text)
}

/// Returns the text form of an array of strings.
pub(super) fn text_array<'a>(items: impl Iterator<Item = &'a str>) -> String {
    format!("{{{}}}", items.map(quoted).collect::<Vec<_>>().join(","))
}

fn quoted(item: &str) -> String {
    format!("\"{}\"", item.replace('\\', "\\\\").replace('"', "\\\""))
}

impl ToSql for Parameter {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        match self {
            Self::Null => return Ok(IsNull::Yes),
            Self::Text(text) => out.extend_from_slice(text.as_bytes()),
            Self::Binary(bytes) => out.extend_from_slice(bytes),
        }
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    fn encode_format(&self, _: &Type) -> Format {
        match self {
            Self::Text(_) => Format::Text,
            Self::Null | Self::Binary(_) => Format::Binary,
        }
    }

    to_sql_checked!();
}

/// Whether a column of this type can be decoded here. The server casts other types to text.
pub(super) fn is_readable(ty: &Type) -> bool {
    match ty.kind() {
        Kind::Array(member) => is_readable(member) && !matches!(member.kind(), Kind::Array(_)),
        Kind::Domain(inner) => is_readable(inner),
        _ => matches!(
            *ty,
            Type::BOOL
                | Type::INT2
                | Type::INT4
                | Type::INT8
                | Type::OID
                | Type::FLOAT4
                | Type::FLOAT8
                | Type::TEXT
                | Type::VARCHAR
                | Type::BPCHAR
                | Type::NAME
                | Type::UNKNOWN
                // The result of a void function is an empty string, like `void::text`.
                | Type::VOID
                | Type::BYTEA
                | Type::JSON
                | Type::JSONB
                | Type::UUID
        ),
    }
}

/// A decoded column value. Wrap it in an `Option` to read NULL.
pub(super) struct Read(pub(super) Value);

impl<'a> FromSql<'a> for Read {
    fn from_sql(ty: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        let ty = base(ty);
        if let Kind::Array(member) = ty.kind() {
            return ArrayReader(raw).read(member).map(Self);
        }
        Ok(Self(match *ty {
            Type::BOOL => Value::Bool(bool::from_sql(ty, raw)?),
            Type::INT2 => Value::Int(i16::from_sql(ty, raw)?.into()),
            Type::INT4 => Value::Int(i32::from_sql(ty, raw)?.into()),
            Type::INT8 => Value::Int(i64::from_sql(ty, raw)?),
            Type::OID => Value::Int(u32::from_sql(ty, raw)?.into()),
            // Convert through the shortest decimal form, so that 0.1 stays 0.1 in double precision.
            Type::FLOAT4 => float(f32::from_sql(ty, raw)?.to_string().parse()?),
            Type::FLOAT8 => float(f64::from_sql(ty, raw)?),
            Type::BYTEA => Value::Bytes(raw.to_vec()),
            Type::JSON => json(raw)?,
            Type::JSONB => json(raw.get(1..).unwrap_or_default())?,
            Type::UUID => Value::Text(uuid(raw)?.into()),
            _ => Value::Text(std::str::from_utf8(raw)?.into()),
        }))
    }

    fn accepts(ty: &Type) -> bool {
        is_readable(ty)
    }
}

/// The unread remainder of an array in binary form.
struct ArrayReader<'a>(&'a [u8]);

impl<'a> ArrayReader<'a> {
    /// Reads the array. A multidimensional array becomes nested lists.
    fn read(mut self, member: &Type) -> Result<Value, Box<dyn Error + Sync + Send>> {
        let dimensions = self.number()?;
        let (_has_nulls, _member) = (self.number()?, self.number()?);
        let mut lengths = Vec::new();
        for _ in 0..dimensions {
            lengths.push(self.number()?);
            let _first_index = self.number()?;
        }
        if lengths.is_empty() { Ok(Value::List(Vec::new())) } else { self.items(&lengths, member) }
    }

    fn items(
        &mut self,
        lengths: &[i32],
        member: &Type,
    ) -> Result<Value, Box<dyn Error + Sync + Send>> {
        if let [length, inner @ ..] = lengths {
            let items = (0..*length).map(|_| self.items(inner, member));
            return Ok(Value::List(items.collect::<Result<_, _>>()?));
        }
        // NULL is encoded as length -1.
        let Ok(length) = usize::try_from(self.number()?) else { return Ok(Value::Null) };
        Ok(Read::from_sql(member, self.take(length)?)?.0)
    }

    fn number(&mut self) -> Result<i32, Box<dyn Error + Sync + Send>> {
        Ok(i32::from_be_bytes(self.take(4)?.try_into()?))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], &'static str> {
        let (taken, rest) = self.0.split_at_checked(length).ok_or("the array data is truncated")?;
        self.0 = rest;
        Ok(taken)
    }
}

/// A [`Value::Float`] must be finite, so other values are returned as strings in PostgreSQL's
/// spelling.
fn float(number: f64) -> Value {
    match number {
        number if number.is_finite() => Value::Float(number),
        number if number.is_nan() => "NaN".into(),
        number if number > 0.0 => "Infinity".into(),
        _ => "-Infinity".into(),
    }
}

fn json(raw: &[u8]) -> Result<Value, Box<dyn Error + Sync + Send>> {
    Ok(Value::from_plain_json(std::str::from_utf8(raw)?)?)
}

fn uuid(raw: &[u8]) -> Result<String, &'static str> {
    if raw.len() != 16 {
        return Err("a uuid must be 16 bytes long");
    }
    Ok([0..4, 4..6, 6..8, 8..10, 10..16].map(|part| hex(&raw[part])).join("-"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_that_cannot_be_meant_are_refused_with_the_type() {
        let error = Parameter::new(&Value::Bytes(vec![1]), &Type::TEXT).unwrap_err();
        assert_eq!(error, "has type bytes where the statement expects text; pass a str");
        assert!(Parameter::new(&Value::Map(vec![]), &Type::INT4).is_err());
        assert!(Parameter::new(&"a\0".into(), &Type::TEXT).is_err());
    }

    #[test]
    fn arrays_are_quoted() {
        let values = Value::List(vec!["a\"b\\".into(), Value::Null, "NULL".into()]);
        let text = Parameter::Text(r#"{"a\"b\\",NULL,"NULL"}"#.to_owned());
        assert_eq!(Parameter::new(&values, &Type::TEXT_ARRAY), Ok(text));
    }

    #[test]
    fn an_array_of_two_dimensions_is_a_list_of_lists() {
        let numbers = |numbers: &[i32]| -> Vec<u8> {
            numbers.iter().flat_map(|number| number.to_be_bytes()).collect()
        };
        let int4 = i32::try_from(Type::INT4.oid()).unwrap();
        let raw = numbers(&[2, 1, int4, 2, 1, 2, 1, 4, 1, 4, 2, -1, 4, 4]);
        let read = |raw: &[u8]| Read::from_sql(&Type::INT4_ARRAY, raw).map(|read| read.0.to_json());
        assert_eq!(read(&raw).unwrap(), "[[1,2],[null,4]]");
        assert_eq!(read(&numbers(&[0, 0, int4])).unwrap(), "[]");
        assert!(read(&raw[..raw.len() - 1]).is_err());
    }

    #[test]
    fn a_range_has_the_bounds_of_its_type() {
        let range = |lower: Value, bounds: &str| -> Value {
            let parts = [("lower", lower), ("upper", Value::Null), ("bounds", bounds.into())];
            let parts = parts.into_iter().map(|(name, value)| (name.into(), value));
            Typed::new("range:asyncpg:Range", Value::Map(parts.collect())).into()
        };
        let text = |text: &str| Ok(Parameter::Text(text.to_owned()));
        assert_eq!(Parameter::new(&range(7.into(), "(]"), &Type::INT4_RANGE), text(r#"("7",]"#));
        assert_eq!(Parameter::new(&range(Value::Null, "empty"), &Type::INT4_RANGE), text("empty"));
        let at = Typed::new("datetime", "2030-01-02T03:04:05+01:00").into();
        assert!(Parameter::new(&range(at, "[)"), &Type::TS_RANGE).unwrap_err().contains("zone"));
        assert!(Parameter::new(&range(7.into(), "[)"), &Type::INT4).is_err());
    }

    #[test]
    fn a_map_that_looks_like_bytes_goes_to_the_database_as_it_is() {
        let map = Value::Map(vec![("$bytes".into(), "aGk=".into())]);
        let text = Parameter::Text(r#"{"$bytes":"aGk="}"#.to_owned());
        assert_eq!(Parameter::new(&map, &Type::JSONB), Ok(text));
        assert_eq!(json(br#"{"$bytes":"aGk="}"#).unwrap(), map);
    }
}
