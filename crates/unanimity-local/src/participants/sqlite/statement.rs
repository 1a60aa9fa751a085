//! Parses and runs the SQL statements of operations, and rejects any that would end our
//! transaction.
//!
//! Invariants: each operation has a single statement, which starts with an allow-listed keyword and
//! does not mention our tables, so it cannot commit, roll back, attach a file or change settings; a
//! query either returns every value losslessly or fails.

use std::borrow::Cow;

use rusqlite::types::{Assign, ToSql, ValueRef};
use rusqlite::{Connection, Row, params_from_iter};
use serde::Serialize;

use super::decimals::{self, with_casts};
use super::foreign_keys;
use super::schema::TABLES;
use crate::base::cancellation::{CANCELLED, Cancellation};
use crate::db::sqlite::forget_last_rowid;
use crate::model::failure::{Explanation, Failure, FailureKind};
use crate::model::operation::Operation;
use crate::model::sql::{Kind, Syntax, tokens};
use crate::model::value::{Typed, Value};
use crate::participants::parameters::{self, AMBIGUOUS_LIST};
use crate::participants::sql::generated_ids;
use crate::participants::sql::habits;
use crate::participants::sql::statement as sql;
use crate::participants::{PrepareCall, Rows};

/// The keywords that a statement may start with. The others control the transaction (BEGIN, COMMIT,
/// ROLLBACK, SAVEPOINT, RELEASE, END), use another file (ATTACH, DETACH, VACUUM), or change a
/// setting (PRAGMA).
const ALLOWED: [&str; 13] = [
    "SELECT", "VALUES", "WITH", "INSERT", "REPLACE", "UPDATE", "DELETE", "CREATE", "DROP", "ALTER",
    "REINDEX", "ANALYZE", "EXPLAIN",
];

/// Replaces an empty batch in the staged row, which has no field for `many`.
const NO_OP: &str = "SELECT 1 WHERE 0";

/// Lists the statements that drop all temporary objects, triggers first so that none fires. A
/// virtual table comes before the tables that it has created.
const TEMPORARY: &str = "SELECT format('DROP %s IF EXISTS temp.\"%w\"', type, name) \
     FROM temp.sqlite_schema WHERE type <> 'index' AND name NOT GLOB 'sqlite_*' \
     ORDER BY type <> 'trigger', sql NOT LIKE 'CREATE VIRTUAL%', rowid DESC";

/// One statement to execute.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Statement {
    pub(super) operation: String,
    pub(super) text: String,
    pub(super) parameters: Vec<Value>,
    pub(super) expect_rows: Option<i64>,
    /// Whether the operation sets `many` and has no rows.
    pub(super) is_empty_batch: bool,
}

impl Statement {
    /// Returns the values for each execution.
    pub(super) fn executions(&self) -> Vec<&[Value]> {
        if self.is_empty_batch {
            return Vec::new();
        }
        rows_of(&self.parameters).unwrap_or_else(|| vec![&self.parameters])
    }
}

/// Parses this store's operations. An error is the reason for rejecting the transaction.
pub(super) fn read_statements(call: &PrepareCall) -> Result<Vec<Statement>, String> {
    call.operations()
        .map(|operation| {
            read_statement(operation).map_err(|what| format!("operation '{}' {what}", operation.id))
        })
        .collect()
}

/// Parses one operation. Errors do not name the operation.
pub(super) fn read_statement(operation: &Operation) -> Result<Statement, String> {
    let read = sql::Statement::check(operation, |text| check_text(text).err(), Syntax::Sqlite)?;
    let (values, many) = (read.parameters, read.many);
    match rows_of(values).filter(|_| many != Some(false)) {
        Some(rows)
            if many.is_none()
                && rows.iter().all(|row| row.len() == 1)
                && parameters::has_list(values) =>
        {
            return Err(AMBIGUOUS_LIST.to_owned());
        }
        Some(rows) => {
            for (index, row) in rows.into_iter().enumerate() {
                check_values(row).map_err(|what| format!("has parameters[{index}]{what}"))?;
            }
        }
        None => check_values(values).map_err(|what| format!("has parameters{what}"))?,
    }
    Ok(Statement {
        operation: read.operation.to_owned(),
        text: read.text.to_owned(),
        parameters: values.to_vec(),
        expect_rows: read.expect_rows.map(u64::cast_signed),
        is_empty_batch: read.is_empty_batch(),
    })
}

fn check_values(values: &[Value]) -> Result<(), String> {
    for (index, value) in values.iter().enumerate() {
        to_sql(value).map_err(|what| format!("[{index}] {what}"))?;
    }
    Ok(())
}

/// Returns the values for each execution, if there are several. SQLite has no list type, so every
/// list is a row.
fn rows_of(parameters: &[Value]) -> Option<Vec<&[Value]>> {
    parameters::rows(parameters)
        .filter(|rows| !rows.is_empty() && rows.iter().all(|row| !row.is_empty()))
}

/// Whether this operation is a read, judging by its text.
pub(super) fn is_read(operation: &Operation) -> bool {
    let text = operation.body.get("statement").and_then(Value::as_text).unwrap_or_default();
    ["SELECT", "VALUES", "EXPLAIN"].iter().any(|word| first_word(text).eq_ignore_ascii_case(word))
}

/// Rejects statements that must not run inside a coordination's transaction.
fn check_text(text: &str) -> Result<(), String> {
    check_first_word(text)?;
    let lower = text.to_ascii_lowercase();
    for table in TABLES {
        if lower.contains(table) {
            return Err(format!("uses the table {table}, which is reserved for unanimity"));
        }
    }
    Ok(())
}

fn check_first_word(text: &str) -> Result<(), String> {
    let word = first_word(text);
    if ALLOWED.iter().any(|allowed| word.eq_ignore_ascii_case(allowed)) {
        return Ok(());
    }
    Err(format!(
        "has a statement that begins with '{word}'; only {} are allowed, because the \
         coordination manages the transaction and settings are not transactional",
        ALLOWED.join(", ")
    ))
}

/// Returns the first word, skipping whitespace and comments.
fn first_word(text: &str) -> &str {
    let first = tokens(text, Syntax::Sqlite).next().filter(|token| token.kind == Kind::Word);
    first.map_or("", |token| token.text)
}

/// The content of a staged row.
#[derive(Debug, PartialEq)]
pub(super) struct Staged {
    pub(super) statements: Vec<Statement>,
    /// Whether foreign keys were enforced when the statements ran, so that a replay behaves the
    /// same way.
    pub(super) foreign_keys: bool,
}

/// A statement in a staged row.
#[derive(Serialize)]
struct StagedStatement<'a> {
    operation_id: &'a str,
    statement: &'a str,
    parameters: &'a [Value],
    expect_rows: Option<i64>,
    foreign_keys: bool,
}

/// Encodes statements for the staged row.
pub(super) fn encode(statements: &[Statement], foreign_keys: bool) -> String {
    let statements = statements.iter().map(|statement| StagedStatement {
        operation_id: &statement.operation,
        statement: if statement.is_empty_batch { NO_OP } else { &statement.text },
        parameters: &statement.parameters,
        expect_rows: statement.expect_rows,
        foreign_keys,
    });
    serde_json::to_string(&statements.collect::<Vec<_>>()).expect("all keys are strings")
}

/// Decodes a staged row.
pub(super) fn decode(json: &str) -> Result<Staged, String> {
    let value =
        Value::from_json(json).map_err(|error| format!("cannot parse the staged row: {error}"))?;
    let decode_one = |entry: &Value| {
        Some(Statement {
            operation: entry.get("operation_id")?.as_text()?.to_owned(),
            text: entry.get("statement")?.as_text()?.to_owned(),
            parameters: entry.get("parameters")?.as_list()?.to_vec(),
            expect_rows: entry.get("expect_rows")?.as_int(),
            is_empty_batch: false,
        })
    };
    let entries = value.as_list().unwrap_or_default();
    let statements: Option<Vec<_>> = entries.iter().map(decode_one).collect();
    let statements = statements.filter(|statements| !statements.is_empty());
    // Version 0.1.0 always enforced foreign keys, and did not record that.
    let is_loose = |entry: &Value| entry.get("foreign_keys") == Some(&Value::Bool(false));
    let foreign_keys = !entries.iter().any(is_loose);
    statements
        .map(|statements| Staged { statements, foreign_keys })
        .ok_or_else(|| "the staged row is not a list of statements".to_owned())
}

/// Whether all statements are read-only. A statement that cannot be prepared yet counts as a write,
/// since it may need a table that an earlier one creates.
pub(super) fn are_read_only(connection: &Connection, statements: &[Statement]) -> bool {
    statements.iter().all(|statement| {
        connection.prepare_cached(&statement.text).is_ok_and(|prepared| prepared.readonly())
    })
}

/// Runs the statements in order, in the current transaction. Any returned rows are passed to the
/// caller, if there still is one.
pub(super) fn apply(
    connection: &Connection,
    statements: &[Statement],
    call: Option<&PrepareCall>,
) -> Result<(), Explanation> {
    forget_last_rowid(connection);
    for (index, statement) in statements.iter().enumerate() {
        let refuse = |what: Explanation| {
            let id = &statement.operation;
            what.map(|it| format!("operation '{id}' (statement {index} of this store): {it}"))
                .of_operation(id)
        };
        let receiver = call.filter(|call| call.wants_rows(&statement.text));
        let rows_max = if receiver.is_some() { usize::MAX } else { 0 };
        let (rows, returned) = execute(connection, statement, rows_max, call.is_none()).map_err(
            |error| match error {
                WorkError::Sqlite(error) => refuse(explain(&error, error.to_string())),
                WorkError::Refused(reason) => refuse(reason),
            },
        )?;
        if let Some(call) = receiver {
            call.deliver_result(
                &statement.operation,
                rows.unsigned_abs(),
                returned.unwrap_or_default(),
            );
        }
        if let Some(expected) = statement.expect_rows.filter(|expected| *expected != rows) {
            call.inspect(|call| call.report_failed_check(&statement.operation));
            return Err(refuse(mismatch(rows, expected)));
        }
    }
    // Check now, because the COMMIT comes after the vote and must not fail.
    if foreign_keys::is_violated(connection) {
        let text = "a deferred foreign key is violated at the end of the transaction";
        let code = rusqlite::ffi::SQLITE_CONSTRAINT_FOREIGNKEY;
        return Err(Explanation::new(text, Failure::of_sqlite(code, "")));
    }
    drop_temporary(connection, statements)
        .map_err(|error| explain(&error, format!("cannot drop the temporary tables: {error}")))
}

/// Says that a statement has not affected the expected number of rows.
pub(super) fn mismatch(rows: i64, expected: i64) -> Explanation {
    let text = format!("affected {rows} rows, but expect_rows is {expected}");
    Explanation::new(text, FailureKind::Condition)
}

/// Adds the cause of an error to a message that describes it.
pub(super) fn explain(error: &rusqlite::Error, message: String) -> Explanation {
    let (code, text) = match error {
        rusqlite::Error::SqliteFailure(code, text) => (code, text.as_deref().unwrap_or_default()),
        rusqlite::Error::SqlInputError { error, .. } => (error, ""),
        _ => return message.into(),
    };
    Explanation::new(message, Failure::of_sqlite(code.extended_code.get(), text))
}

/// Drops the temporary objects of these statements. Later transactions use the same connection.
pub(super) fn drop_temporary(
    connection: &Connection,
    statements: &[Statement],
) -> rusqlite::Result<()> {
    if !statements.iter().any(|it| first_word(&it.text).eq_ignore_ascii_case("CREATE")) {
        return Ok(());
    }
    let mut query = connection.prepare_cached(TEMPORARY)?;
    let drops = query.query_map([], |row| row.get(0))?.collect::<Result<Vec<String>, _>>()?;
    if drops.is_empty() {
        return Ok(());
    }
    // Dropping a table deletes its rows, to which another one may still refer.
    connection.execute_batch("PRAGMA defer_foreign_keys = ON")?;
    let dropped = drops.iter().try_for_each(|it| connection.execute_batch(it));
    connection.execute_batch("PRAGMA defer_foreign_keys = OFF").and(dropped)
}

/// Why work in the file failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum WorkError {
    #[error(transparent)]
    Sqlite(#[from] rusqlite::Error),
    /// The work was rejected, and a retry would be too.
    #[error("{0}")]
    Refused(Explanation),
}

/// Runs a statement. Returns the number of rows changed (for a write) or read (for a read), and the
/// result rows if the statement has columns. Stops after `rows_max` rows. If that is 0, runs to
/// completion and keeps no rows. A replay rejects no parameter, because an earlier release may have
/// voted for it.
pub(super) fn execute(
    connection: &Connection,
    statement: &Statement,
    rows_max: usize,
    is_replay: bool,
) -> Result<(i64, Option<Vec<Value>>), WorkError> {
    let mut text = Cow::Borrowed(statement.text.as_str());
    let mut prepared = connection.prepare_cached(&text)?;
    let is_read_only = prepared.readonly();
    let (mut touched, mut returned, mut columns) = (0, Vec::new(), None);
    let executions = statement.executions();
    let reading = decimals::read(connection, &statement.text, &executions)?;
    for values in executions {
        let (cast, refusal) = with_casts(&statement.text, &reading, values);
        refusal.filter(|_| !is_replay).map_or(Ok(()), |it| Err(WorkError::Refused(it.into())))?;
        if cast != text {
            prepared = connection.prepare_cached(&cast)?;
            text = cast;
        }
        let changes_before = connection.total_changes();
        let mut rows = prepared.query(params_from_iter(bindings(values)))?;
        let mut read = 0;
        while let Some(row) = rows.next()? {
            read += 1;
            if rows_max > 0 {
                let columns = columns.get_or_insert_with(|| columns_of(row.as_ref()));
                let values = values_of(row, columns).map_err(|it| WorkError::Refused(it.into()))?;
                returned.push(named(columns, values));
                if returned.len() == rows_max {
                    return Ok((touched + read, Some(returned)));
                }
            }
        }
        drop(rows);
        touched += if is_read_only { read } else { changes_since(connection, changes_before) };
    }
    Ok((touched, (prepared.column_count() > 0).then_some(returned)))
}

/// Returns the number of rows that the last statement changed. `before` is the connection's earlier
/// total.
fn changes_since(connection: &Connection, before: u64) -> i64 {
    // Statements that change no rows, such as CREATE, leave the previous statement's count in
    // place.
    let has_changed = connection.total_changes() != before;
    let changes = if has_changed { connection.changes() } else { 0 };
    i64::try_from(changes).unwrap_or(i64::MAX)
}

/// Converts values to parameters. They must already have been validated, because an invalid value
/// is bound as NULL.
fn bindings(parameters: &[Value]) -> impl Iterator<Item = Parameter<'_>> {
    parameters.iter().map(|value| to_sql(value).unwrap_or(Parameter::Borrowed(ValueRef::Null)))
}

enum Parameter<'a> {
    Borrowed(ValueRef<'a>),
    Text(String),
}

impl ToSql for Parameter<'_> {
    fn to_sql(&self, place: Assign) -> rusqlite::Result<()> {
        match self {
            Self::Borrowed(value) => value.to_sql(place),
            Self::Text(text) => text.to_sql(place),
        }
    }
}

/// Converts a value to a SQLite value. SQLite has no lists or maps.
fn to_sql(value: &Value) -> Result<Parameter<'_>, String> {
    if let Value::Typed(typed) = value {
        return typed_to_sql(typed);
    }
    Ok(Parameter::Borrowed(match value {
        Value::Null => ValueRef::Null,
        Value::Bool(truth) => ValueRef::Integer(i64::from(*truth)),
        Value::Int(number) => ValueRef::Integer(*number),
        Value::Float(number) if number.is_nan() => {
            return Err("set to NaN, which SQLite would store as NULL; use None instead".to_owned());
        }
        Value::Float(number) => ValueRef::Real(*number),
        Value::Text(text) => ValueRef::Text(text.as_bytes()),
        Value::Bytes(bytes) => ValueRef::Blob(bytes),
        Value::List(_) | Value::Map(_) | Value::Typed(_) => return Err(unsupported_type(value)),
    }))
}

fn unsupported_type(value: &Value) -> String {
    format!(
        "of type {}, which SQLite does not support; pass None, bool, int, float, str or bytes \
         (json.dumps returns a str)",
        value.kind()
    )
}

/// Converts a typed value the way Python's `sqlite3` does.
fn typed_to_sql(typed: &Typed) -> Result<Parameter<'_>, String> {
    match (typed.name(), &typed.value) {
        ("datetime", Value::Text(text)) => Ok(Parameter::Text(text.replacen('T', " ", 1))),
        ("numpy", Value::Text(text)) if typed.detail().contains("M8") => {
            format_datetime64(text).map(Parameter::Text)
        }
        ("int", _) => Err("set to an int that exceeds 64 bits; pass it as a str".to_owned()),
        // Store only the raw bytes, which is what vector extensions expect.
        ("ndarray", _) => Ok(Parameter::Borrowed(match typed.value.get("data") {
            Some(Value::Bytes(bytes)) => ValueRef::Blob(bytes),
            _ => ValueRef::Null,
        })),
        (_, Value::List(_) | Value::Map(_)) => Err(unsupported_type(&typed.clone().into())),
        (_, value) => to_sql(value),
    }
}

/// Formats a `datetime64` like a `datetime`, so that the two compare and sort consistently. The
/// format that numpy produces depends on the value's unit.
fn format_datetime64(text: &str) -> Result<String, String> {
    if text == "NaT" {
        return Err("set to NaT; use None instead".to_owned());
    }
    let Some((date, time)) = text.split_once('T') else { return Ok(text.to_owned()) };
    let (clock, fraction) = time.split_once('.').unwrap_or((time, ""));
    let missing = ":00".repeat(2_usize.saturating_sub(clock.matches(':').count()));
    let fraction = fraction.trim_end_matches('0');
    let fraction = if fraction.is_empty() { String::new() } else { format!(".{fraction:0<6}") };
    Ok(format!("{date} {clock}{missing}{fraction}"))
}

fn from_sql(value: ValueRef<'_>) -> Result<Value, &'static str> {
    Ok(match value {
        ValueRef::Null => Value::Null,
        ValueRef::Integer(number) => Value::Int(number),
        ValueRef::Real(number) => Value::Float(number),
        ValueRef::Text(text) => match std::str::from_utf8(text) {
            Ok(text) => Value::Text(text.into()),
            Err(_) => {
                return Err(
                    "contains text that is not valid UTF-8; select it with CAST(... AS BLOB)",
                );
            }
        },
        ValueRef::Blob(bytes) => Value::Bytes(bytes.to_vec()),
    })
}

/// Runs a read-only query, unless it is cancelled first. An open transaction stays open.
pub(super) fn query_until(
    connection: &mut Connection,
    text: &str,
    parameters: &[Value],
    until: &Cancellation,
) -> Result<Rows, String> {
    // Unlike an interrupt, the handler cannot miss a statement that is only about to start.
    const INSTRUCTIONS: i32 = 10_000;
    if until.is_cancelled() {
        return Err(CANCELLED.to_owned());
    }
    let flag = until.clone();
    let handler = Some(move || flag.is_cancelled());
    connection.progress_handler(INSTRUCTIONS, handler).map_err(|it| it.to_string())?;
    let rows = query(connection, text, parameters);
    connection.progress_handler(0, None::<fn() -> bool>).map_err(|it| it.to_string())?;
    rows.map_err(|reason| if until.is_cancelled() { CANCELLED.to_owned() } else { reason })
}

/// Runs a read-only query.
pub(super) fn query(
    connection: &Connection,
    text: &str,
    parameters: &[Value],
) -> Result<Rows, String> {
    check_first_word(text).map_err(|what| format!("the query {what}"))?;
    let refusal = habits::refusal(text, parameters, Some(false), Syntax::Sqlite);
    if let Some(what) = refusal.or_else(|| generated_ids::query_refusal(text, Syntax::Sqlite)) {
        return Err(format!("the query {what}"));
    }
    check_values(parameters).map_err(|what| format!("the query has parameters{what}"))?;
    let reading = decimals::read(connection, text, &[parameters]).map_err(|it| it.to_string())?;
    let (text, refusal) = with_casts(text, &reading, parameters);
    refusal.map_or(Ok(()), Err)?;
    let mut prepared = connection.prepare(&text).map_err(|error| error.to_string())?;
    if !prepared.readonly() {
        return Err(
            "the query would write, but fetch is read-only; use an 'execute' operation in a \
             coordination to write"
                .to_owned(),
        );
    }
    let mut found = prepared
        .query(params_from_iter(bindings(parameters)))
        .map_err(|error| error.to_string())?;
    let (mut rows, mut columns) = (Vec::new(), None);
    while let Some(row) = found.next().map_err(|error| error.to_string())? {
        rows.push(values_of(row, columns.get_or_insert_with(|| columns_of(row.as_ref())))?);
    }
    drop(found);
    let columns = columns_of(&prepared);
    let types = prepared.columns().map(|column| column.decl_type().unwrap_or_default().to_owned());
    let types = types.collect();
    Ok(Rows { columns, types, rows })
}

/// Returns the names of a statement's result columns. They are only reliable after its first step,
/// when SQLite recompiles the statement if the schema has changed.
fn columns_of(statement: &rusqlite::Statement<'_>) -> Vec<String> {
    statement.column_names().map(str::to_owned).collect()
}

/// Converts a row to a map.
fn named(columns: &[String], values: Vec<Value>) -> Value {
    Value::Map(columns.iter().map(|name| name.as_str().into()).zip(values).collect())
}

/// Decodes the values of a row.
fn values_of(row: &Row<'_>, columns: &[String]) -> Result<Vec<Value>, String> {
    let mut values = Vec::with_capacity(columns.len());
    for (index, column) in columns.iter().enumerate() {
        let value = row.get_ref(index).map_err(|error| error.to_string())?;
        let value = from_sql(value).map_err(|what| format!("the column '{column}' {what}"))?;
        values.push(value);
    }
    Ok(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_that_would_end_the_transaction_are_refused() {
        let cases = [
            "BEGIN",
            "commit",
            " END",
            "ROLLBACK",
            "-- x\nSAVEPOINT a",
            "/* x */RELEASE a",
            "\u{feff}ATTACH 'x' AS y",
            "DETACH y",
            "VACUUM",
            "PRAGMA user_version = 1",
            ";COMMIT",
            "",
            "-- nothing",
            "/* open",
            "delete from unanimity_staged",
            "DROP TABLE \"Unanimity_Applied\"",
            "UPDATE unanimity_fencing_tokens SET token = 0",
        ];
        for text in cases {
            assert!(check_text(text).is_err(), "{text:?}");
        }
        for text in
            ["SELECT 1", "/* a */ -- b\n insert into t values (1)", "with a as (select 1) select 1"]
        {
            assert_eq!(check_text(text), Ok(()), "{text:?}");
        }
    }

    #[test]
    fn staged_statements_come_back_as_they_went_in() {
        let statements = vec![
            Statement {
                operation: "t:0".to_owned(),
                text: "INSERT".to_owned(),
                parameters: vec![Value::Bytes(vec![0, 255]), Value::Float(0.1), Value::Null],
                expect_rows: Some(1),
                is_empty_batch: false,
            },
            Statement {
                operation: "t:1".to_owned(),
                text: "é".to_owned(),
                parameters: vec![],
                expect_rows: None,
                is_empty_batch: false,
            },
        ];
        for foreign_keys in [true, false] {
            let (json, statements) = (encode(&statements, foreign_keys), statements.clone());
            assert_eq!(decode(&json), Ok(Staged { statements, foreign_keys }));
        }
        let older = encode(&statements, true).replace(r#","foreign_keys":true"#, "");
        assert!(!older.contains("foreign_keys") && decode(&older).unwrap().foreign_keys);
        assert!(decode("{}").is_err() && decode("[{}]").is_err() && decode("[").is_err());
    }

    #[test]
    fn a_query_gives_every_type_and_refuses_to_write() {
        let connection = Connection::open_in_memory().unwrap();
        let text = "SELECT 1 AS a, 2.5 AS b, 'x' AS c, x'00ff' AS d, NULL AS e, ? AS f";
        let rows = query(&connection, text, &[Value::Bool(true)]).unwrap();
        assert_eq!(rows.columns, ["a", "b", "c", "d", "e", "f"]);
        let expected = vec![
            1.into(),
            Value::Float(2.5),
            "x".into(),
            Value::Bytes(vec![0, 255]),
            Value::Null,
            1.into(),
        ];
        assert_eq!(rows.rows, [expected]);
        for text in ["CREATE TABLE t (a)", "BEGIN", "SELECT 1; SELECT 2", "PRAGMA x = 1"] {
            assert!(query(&connection, text, &[]).is_err(), "{text}");
        }
    }
}
