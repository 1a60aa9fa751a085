//! Decides whether a list, a dict or an array is a valid parameter, and how it is sent.
//!
//! The server converts any string without an error, so a list in `NOT IN (?)` would match every
//! row. Invariant: a container is sent as JSON only where the statement expects JSON or a vector,
//! or stores the value as it is.

use mysql_async::Value as MySqlValue;

use crate::model::value::Value;
use crate::participants::sql::habits::{ONE_PER_ITEM, is_array};

use super::binding::{self, Bound, Cast};
use super::kinds::Kind;
use super::slots::{Role, Slot};

/// What a placeholder does with a container.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Expected {
    /// It is in the list of `IN`.
    Item,
    /// JSON text.
    Document,
    /// A value inside a document. A string would be stored there as a string.
    Member,
    /// It is written to a column. Text columns often hold JSON, and other columns reject it.
    Assigned,
    /// It is compared with a column, whose type decides.
    Column,
    /// The bytes of a vector.
    Packed,
    /// A string or a number.
    Scalar,
    Unknown,
}

/// Whether a value is a list, a dict, an array or the like.
pub(crate) fn is_container(value: &Value) -> bool {
    matches!(value.plain(), Value::List(_) | Value::Map(_))
}

/// Whether a placeholder's value may reach a JSON function. MySQL rejects a binary string there, or
/// encodes it as base64, and MariaDB may read it as Latin-1.
pub(crate) fn may_become_json(slot: &Slot) -> bool {
    slot.is_in_json || matches!(expected_by(slot), Expected::Document | Expected::Member)
}

fn takes_json(kind: Kind) -> bool {
    matches!(kind, Kind::Json | Kind::JsonText | Kind::Vector)
}

pub(crate) fn expected_by(slot: &Slot) -> Expected {
    match &slot.role {
        Role::Argument(word, _) if word == "in" => Expected::Item,
        Role::Pattern => Expected::Scalar,
        Role::CastToJson => Expected::Document,
        Role::ComparedWithJson => Expected::Member,
        _ if slot.is_assigned => Expected::Assigned,
        _ if slot.is_ranged || slot.is_limit => Expected::Scalar,
        _ if slot.column.is_some() => Expected::Column,
        Role::Argument(function, index) => of_argument(function, *index),
        Role::Other => Expected::Unknown,
    }
}

fn of_argument(function: &str, index: usize) -> Expected {
    let Some(name) = function.strip_prefix("json_") else {
        return match function {
            // The functions that parse a vector.
            "vec_fromtext" | "string_to_vector" | "to_vector" => Expected::Document,
            "find_in_set" | "field" => Expected::Scalar,
            _ if function.contains("vec") || function.contains("distance") => Expected::Packed,
            _ => Expected::Unknown,
        };
    };
    match (name, index) {
        ("array" | "arrayagg", _) => Expected::Member,
        ("object" | "objectagg", _) if index % 2 == 1 => Expected::Member,
        ("object" | "objectagg", _) => Expected::Scalar,
        (_, 0)
        | ("merge" | "merge_patch" | "merge_preserve", _)
        | (
            "contains"
            | "overlaps"
            | "equals"
            | "array_intersect"
            | "object_filter_keys"
            | "schema_valid"
            | "schema_validation_report",
            1,
        ) => Expected::Document,
        ("set" | "insert" | "replace" | "array_append" | "array_insert", _)
            if index.is_multiple_of(2) =>
        {
            Expected::Member
        }
        _ => Expected::Scalar,
    }
}

/// Converts a container to a parameter, or explains why it is invalid.
pub(crate) fn bind(value: &Value, kind: Kind, expected: Expected) -> Result<Bound, String> {
    let json = |cast| {
        let text = value.to_plain_json()?;
        Ok(Bound { value: MySqlValue::Bytes(text.into_bytes()), cast })
    };
    let given = value.kind();
    match expected {
        Expected::Item => Err(format!("is a {given}, but IN does not expand it; {ONE_PER_ITEM}")),
        _ if takes_json(kind) && expected != Expected::Scalar => binding::bind(value, kind),
        Expected::Document => json(None),
        Expected::Member => json(Some(Cast::Parsed)),
        Expected::Assigned if !is_array(value) => json(None),
        Expected::Assigned if kind != Kind::Text => binding::bind(value, kind),
        Expected::Column if is_array(value) && matches!(kind, Kind::Binary | Kind::Packed(_)) => {
            binding::bind(value, kind)
        }
        Expected::Packed if is_array(value) => binding::bind(value, kind),
        _ if is_array(value) => Err("is an array, but the statement does not expect one there; \
             pass a single value, or pass value.tobytes() to use its bytes"
            .to_owned()),
        _ => Err(format!(
            "is a {given}, but the statement does not expect JSON there; pass a single value, or \
             pass json.dumps(value) to use it as text"
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{kinds::Tables, slots};
    use super::Expected::*;
    use super::*;

    #[test]
    fn the_position_of_a_placeholder_determines_what_it_expects() {
        let cases: [(&str, &[Expected]); 9] = [
            ("DELETE FROM t WHERE a NOT IN (?) OR f(j) in (1, ?) OR b = ?", &[Item, Item, Column]),
            ("SELECT ? FROM t WHERE j LIKE ? AND a BETWEEN ? AND 1", &[Unknown, Scalar, Scalar]),
            ("UPDATE t SET j = JSON_SET(?, ?, ?, '$.b', ?)", &[Document, Scalar, Member, Member]),
            (
                "SELECT CAST(? AS JSON), CAST(? AS CHAR), 1 MEMBER OF (?)",
                &[Document, Unknown, Document],
            ),
            ("UPDATE t SET j = IFNULL(?, j), k = CASE WHEN a THEN ? END", &[Assigned; 2]),
            ("UPDATE t SET a = b = ?, c = ? WHERE d = ?", &[Column, Assigned, Column]),
            ("UPDATE t SET a = f(?), b = (c <> IFNULL(?, 0))", &[Unknown; 2]),
            ("SELECT vec_distance(v, ?), json_extract(j, '$') <> ?", &[Packed, Member]),
            ("INSERT INTO t VALUES ((?), json_object(?, ?))", &[Assigned, Scalar, Member]),
        ];
        for (statement, expected) in cases {
            let slots = slots::read(statement, &Tables::default().reading(statement));
            let found: Vec<_> = slots.iter().map(expected_by).collect();
            assert_eq!(found, expected, "{statement}");
        }
    }
}
