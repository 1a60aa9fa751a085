//! Determines the kind of value that each placeholder expects, where that affects how the value is
//! sent.
//!
//! MySQL infers parameter types when it prepares a statement. MariaDB does not, so we read the
//! columns of the statement's tables, and the reader maps each placeholder to a column. Invariant:
//! nothing is cached, so tables may be altered.

use mysql_async::consts::{ColumnFlags, ColumnType};
use mysql_async::prelude::Queryable as _;
use mysql_async::{Column, Conn, Error};

use crate::model::sql::Syntax;
use crate::model::value::Value;
use crate::participants::sql::reader::{self, Catalog, Reading, Source};

use super::containers::is_container;
use super::slots::Slot;
use super::values::BINARY;
use crate::participants::mysql::text;

/// The error codes for a name that is not a readable table.
const NOT_READABLE: [u16; 7] = [1044, 1049, 1102, 1103, 1142, 1143, 1146];

/// The kind of value that a placeholder expects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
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
    pub(crate) fn of(column: &Column) -> Self {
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
pub(crate) fn of_parameters(slots: &[Slot], parameters: &[Column]) -> Vec<Kind> {
    let kinds = parameters.iter().zip(slots).map(|(parameter, slot)| {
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

/// Whether the encoding of a value depends on its column, which MariaDB must then be asked for. A
/// container may be written to any column, but compared only with JSON.
pub(crate) fn needs_column(value: &Value, slot: &Slot) -> bool {
    let depends = matches!(value, Value::Bool(_) | Value::Typed(_));
    slot.column.is_some() && (depends || is_container(value) && !slot.is_assigned)
}

/// The type of a column.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Target {
    pub(crate) kind: Kind,
    pub(crate) has_date: bool,
    pub(crate) is_timestamp: bool,
    /// The number of fractional digits in the seconds of a date and time column.
    pub(crate) digits: u8,
    /// In MariaDB, a view does not distinguish JSON from text with a binary collation.
    pub(crate) may_be_json: bool,
}

/// The columns of the tables in a statement.
#[derive(Default)]
pub(crate) struct Tables(pub(crate) Catalog<Target>);

impl Tables {
    pub(crate) async fn read(conn: &mut Conn, statement: &str) -> Result<Self, Error> {
        let mut tables = Self::default();
        for table in tables.reading(statement).tables {
            tables.0.insert(table.clone(), columns(conn, &table).await?);
        }
        Ok(tables)
    }

    pub(crate) fn reading(&self, statement: &str) -> Reading<Target> {
        reader::read(statement, Syntax::Mysql, &self.0)
    }
}

/// Whether a placeholder is written to or combined with a column that may hold JSON.
pub(crate) fn meets_json(reading: &Reading<Target>, index: usize) -> bool {
    reading.uses.iter().any(|(_, operands)| {
        let origins = || operands.iter().flat_map(reader::Operand::origins);
        origins().any(|it| *it == Source::Parameter(index))
            && origins().any(|it| matches!(it, Source::Column(it) if it.may_be_json))
    })
}

/// Returns the columns of a table, with lowercase names.
async fn columns(conn: &mut Conn, table: &str) -> Result<Vec<(String, Target)>, Error> {
    let is_not_readable = |it: &Error| text::code(it).is_some_and(|it| NOT_READABLE.contains(&it));
    let result = match conn.query_iter(format!("SELECT * FROM {table} LIMIT 0")).await {
        Err(error) if is_not_readable(&error) => return Ok(Vec::new()),
        result => result?,
    };
    let found = result.columns().unwrap_or_default();
    result.drop_result().await?;
    let is_exact_text = |column: &Column| {
        Kind::of(column) == Kind::Text
            && column.flags().contains(ColumnFlags::BINARY_FLAG | ColumnFlags::BLOB_FLAG)
    };
    // Plain text with a binary collation looks the same as JSON, and CHAR the same as a packed
    // type, so check the definition.
    let is_char = |column: &Column| {
        column.column_type() == ColumnType::MYSQL_TYPE_STRING && Kind::of(column) == Kind::Text
    };
    let mut definition = String::new();
    if found.iter().any(|column| is_exact_text(column) || is_char(column)) {
        match text::rows(conn, &format!("SHOW CREATE TABLE {table}")).await {
            Ok(rows) => definition.extend(rows.first().and_then(|row| text::column(row, 1))),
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
        let is_timestamp = column.column_type() == ColumnType::MYSQL_TYPE_TIMESTAMP;
        let may_be_json = matches!(kind, Kind::Json | Kind::JsonText) || is_exact_text(column);
        let digits = if has_date(column) { column.decimals().min(6) } else { 0 };
        (
            name.to_lowercase(),
            Target { kind, has_date: has_date(column), is_timestamp, digits, may_be_json },
        )
    });
    Ok(columns.collect())
}
