//! Determines the kind of value that each placeholder expects, where that affects how the value is
//! sent.
//!
//! MySQL infers parameter types when it prepares a statement. MariaDB does not, so we read the
//! columns of the statement's tables, and `slots` maps each placeholder to a column. Invariant:
//! nothing is cached, so tables may be altered.

use mysql_async::consts::ColumnType;
use mysql_async::{Column, Conn, Error};

use crate::model::value::Value;

use super::containers::is_container;
use super::placeholders::{self, Target, is_not_readable};
use super::slots::{self, ColumnName, Slot};
use super::text;
use super::values::BINARY;

/// The kind of value that a placeholder expects.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) enum Kind {
    /// MySQL's JSON type.
    Json,
    /// MariaDB's JSON, which is text with a check constraint.
    JsonText,
    Vector,
    /// A text column. Decimals are sent as strings, so that the column's index can be used.
    Text,
    /// Like `Text`, for a binary column.
    Binary,
    /// Like `Binary`, for MariaDB's `uuid`, `inet4` and `inet6`, which also accept text. Has the
    /// length of a packed value.
    Packed(u8),
    /// A date, with or without a time. MySQL converts a float to it without the usual checks.
    Date,
    /// MySQL expects a string, but not for a column, so it may have guessed.
    Unknown,
    /// Like `Unknown`, where it expects a binary string, as it does beside `NULL`.
    UnknownBinary,
    #[default]
    Other,
}

impl Kind {
    fn of(column: &Column) -> Self {
        use ColumnType::{
            MYSQL_TYPE_BLOB, MYSQL_TYPE_JSON, MYSQL_TYPE_LONG_BLOB, MYSQL_TYPE_MEDIUM_BLOB,
            MYSQL_TYPE_STRING, MYSQL_TYPE_TINY_BLOB, MYSQL_TYPE_VAR_STRING, MYSQL_TYPE_VARCHAR,
            MYSQL_TYPE_VECTOR,
        };
        match column.column_type() {
            MYSQL_TYPE_JSON => Self::Json,
            MYSQL_TYPE_VECTOR => Self::Vector,
            MYSQL_TYPE_BLOB
            | MYSQL_TYPE_LONG_BLOB
            | MYSQL_TYPE_MEDIUM_BLOB
            | MYSQL_TYPE_TINY_BLOB
            | MYSQL_TYPE_STRING
            | MYSQL_TYPE_VAR_STRING
            | MYSQL_TYPE_VARCHAR => {
                if column.character_set() == BINARY {
                    Self::Binary
                } else {
                    Self::Text
                }
            }
            _ => Self::Other,
        }
    }
}

/// Derives the kinds from the parameter types of a statement that MySQL has prepared.
pub(super) fn of_parameters(statement: &str, parameters: &[Column]) -> Vec<Kind> {
    let mut slots = slots::read(statement).into_iter();
    let kinds = parameters.iter().map(|parameter| {
        let slot = slots.next().unwrap_or_default();
        match Kind::of(parameter) {
            _ if slot.is_limit => Kind::Text,
            Kind::Json if slot.is_ranged => Kind::Other,
            // MySQL also falls back to text when it cannot infer a type.
            Kind::Text if slot.column.is_none() => Kind::Unknown,
            Kind::Binary if slot.column.is_none() => Kind::UnknownBinary,
            _ if has_date(parameter) => Kind::Date,
            kind => kind,
        }
    });
    kinds.collect()
}

fn has_date(column: &Column) -> bool {
    use ColumnType::{MYSQL_TYPE_DATE, MYSQL_TYPE_DATETIME, MYSQL_TYPE_TIMESTAMP};
    matches!(column.column_type(), MYSQL_TYPE_DATE | MYSQL_TYPE_DATETIME | MYSQL_TYPE_TIMESTAMP)
}

/// Derives the kinds on MariaDB. The server is only queried if the encoding of some value depends
/// on its column.
pub(super) async fn of_columns(
    conn: &mut Conn,
    statement: &str,
    rows: &[&[Value]],
) -> Result<Vec<Kind>, Error> {
    let depends = |value: &Value| matches!(value, Value::Bool(_) | Value::Typed(_));
    if !rows.iter().copied().flatten().any(|value| depends(value) || is_container(value)) {
        return Ok(Vec::new());
    }
    let slots = slots::read(statement);
    let is_asked = |(index, slot): (usize, &Slot)| {
        // A container may be written to any column, but compared only with JSON.
        let needs_kind = |value: &Value| depends(value) || is_container(value) && !slot.is_assigned;
        slot.column.is_some() && rows.iter().filter_map(|row| row.get(index)).any(needs_kind)
    };
    let tables = if slots.iter().enumerate().any(is_asked) {
        Tables::read(conn, statement).await?
    } else {
        Tables::default()
    };
    let kinds = slots.iter().map(|slot| match &slot.column {
        _ if slot.is_limit => Kind::Text,
        name => name.as_ref().and_then(|name| tables.kind_of(name)).unwrap_or_default(),
    });
    Ok(kinds.collect())
}

/// The columns of each table in a statement, with lowercase names.
#[derive(Default)]
pub(super) struct Tables(pub(super) Vec<Vec<(String, Kind)>>);

impl Tables {
    pub(super) async fn read(conn: &mut Conn, statement: &str) -> Result<Self, Error> {
        let mut tables = Vec::new();
        for table in placeholders::distinct_tables(statement) {
            tables.push(columns(conn, &placeholders::quoted(&table)).await?);
        }
        Ok(Self(tables))
    }

    pub(super) fn kind_of(&self, column: &ColumnName) -> Option<Kind> {
        let found = match column {
            ColumnName::Position(index) => self.0.first()?.get(*index),
            // If several tables have this column, the first is the one being written.
            ColumnName::Named(name) => self.0.iter().flatten().find(|(known, _)| known == name),
        };
        found.map(|it| it.1)
    }
}

/// Returns the columns of a table, with lowercase names.
async fn columns(conn: &mut Conn, table: &str) -> Result<Vec<(String, Kind)>, Error> {
    let found = match placeholders::columns_of(conn, table).await {
        Err(error) if is_not_readable(&error) => return Ok(Vec::new()),
        found => found?,
    };
    // Plain text with a binary collation looks the same as JSON, and CHAR the same as a packed
    // type, so check the definition.
    let is_char = |column: &Column| {
        column.column_type() == ColumnType::MYSQL_TYPE_STRING && Kind::of(column) == Kind::Text
    };
    let mut definition = String::new();
    if found.iter().any(|column| Target::of(column) == Target::Json || is_char(column)) {
        match text::run(conn, &format!("SHOW CREATE TABLE {table}")).await {
            Ok(answers) => {
                let row = answers.first().and_then(|answer| answer.rows.first());
                definition = row.and_then(|row| text::column(row, 1)).unwrap_or_default();
            }
            Err(failure) if is_not_readable(&failure.error) => {}
            Err(failure) => return Err(failure.error),
        }
    }
    let columns = found.iter().map(|column| {
        let name = column.name_str();
        let is_defined = |before: &str, after: &str| {
            ["`", "\"", ""]
                .iter()
                .any(|q| definition.contains(&format!("{before}{q}{name}{q}{after}")))
        };
        let kind = if is_defined("CHECK (json_valid(", "))") {
            Kind::JsonText
        } else if is_char(column) && is_defined("\n  ", " inet4") {
            Kind::Packed(4)
        } else if is_char(column) && (is_defined("\n  ", " uuid") || is_defined("\n  ", " inet6")) {
            Kind::Packed(16)
        } else {
            Kind::of(column)
        };
        (name.to_lowercase(), kind)
    });
    Ok(columns.collect())
}
