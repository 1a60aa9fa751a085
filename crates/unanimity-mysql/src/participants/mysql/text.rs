//! Sends our own multi-statement SQL batches, and reads their results and errors.
//!
//! Callers' statements are handled in `execute.rs`. Our batches contain only fixed text, numbers
//! and values encoded with [`literal`]. Invariant: if a statement in a batch fails, the server
//! skips the rest.

use crate::model::failure::{Explanation, Failure as Cause, FailureKind};
use crate::model::ids::hex;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Row, Value};

/// A row has changed since the transaction's snapshot, under `innodb_snapshot_isolation`.
pub(crate) const ROW_CHANGED: u16 = 1020;
pub(crate) const DUPLICATE: u16 = 1062;
pub(crate) const LOCK_TIMEOUT: u16 = 1205;
pub(crate) const DEADLOCK: u16 = 1213;
pub(crate) const INTERRUPTED: u16 = 1317;
/// The XA transaction does not exist, or belongs to a live connection.
pub(crate) const XA_UNKNOWN: u16 = 1397;
pub(crate) const XA_EXISTS: u16 = 1440;
/// The XA transaction was rolled back: for an unspecified reason, after a timeout, or after a
/// deadlock.
const XA_ROLLED_BACK: [u16; 3] = [1402, 1613, 1614];
pub(crate) const READ_ONLY_TRANSACTION: u16 = 1792;
const NO_SUCH_CONNECTION: u16 = 1094;
/// The disk or a table is full (1021, 1114), or the server is read-only (1290, 1836).
pub(crate) const WRITES_UNAVAILABLE: [u16; 4] = [1021, 1114, 1290, 1836];

/// Whether the server is lost, or currently accepts no writes.
pub(crate) fn is_outage(error: &Error) -> bool {
    error.is_fatal() || code(error).is_some_and(|code| WRITES_UNAVAILABLE.contains(&code))
}

/// The result of one statement in a batch.
pub(crate) struct QueryResult {
    pub(crate) affected: u64,
    pub(crate) rows: Vec<Row>,
}

/// The failure of a batch.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The zero-based index of the statement that failed.
    pub(crate) at: usize,
    pub(crate) error: Error,
}

impl From<Failure> for String {
    fn from(failure: Failure) -> Self {
        describe(&failure.error)
    }
}

/// Runs a batch, and returns one result per statement.
pub(crate) async fn run(conn: &mut Conn, text: &str) -> Result<Vec<QueryResult>, Failure> {
    let mut answers = Vec::new();
    let mut result = conn.query_iter(text).await.map_err(|error| Failure { at: 0, error })?;
    loop {
        // Read the count first. After the rows are read, it refers to the next statement.
        let affected = result.affected_rows();
        let rows = result.collect::<Row>().await;
        let rows = rows.map_err(|error| Failure { at: answers.len(), error })?;
        answers.push(QueryResult { affected, rows });
        if result.columns().is_none() {
            // The next statement may have left an error pending.
            return match result.drop_result().await {
                Ok(()) => Ok(answers),
                Err(error) => Err(Failure { at: answers.len(), error }),
            };
        }
    }
}

/// Runs a batch, and returns the rows of all its statements.
pub(crate) async fn rows(conn: &mut Conn, text: &str) -> Result<Vec<Row>, Failure> {
    Ok(run(conn, text).await?.into_iter().flat_map(|answer| answer.rows).collect())
}

/// Runs a query, and returns the first column of its first row.
pub(crate) async fn value(conn: &mut Conn, query: &str) -> Result<Option<String>, Failure> {
    Ok(rows(conn, query).await?.first().and_then(|row| column(row, 0)))
}

/// Rolls back this connection's unprepared transaction, which has an xid if it uses XA. Returns
/// [`remains`]. After an error, the transaction may still be open.
pub(crate) async fn roll_back(conn: &mut Conn, xid: Option<&str>) -> Result<&'static str, Error> {
    // Ignore other errors: the transaction may have ended already, or be rollback-only.
    if let Some(xid) = xid
        && let Err(error) = conn.query_drop(format!("XA END {xid}")).await
        && error.is_fatal()
    {
        return Err(error);
    }
    match conn.query_drop(xid.map_or("ROLLBACK".into(), |it| format!("XA ROLLBACK {it}"))).await {
        Ok(()) => Ok(remains(conn).await),
        Err(error) if code(&error) == Some(XA_UNKNOWN) || is_rolled_back(&error) => Ok(""),
        Err(error) => Err(error),
    }
}

/// After a rollback, logs and returns an addition to its error if the server has kept changes.
pub(crate) async fn remains(conn: &mut Conn) -> &'static str {
    const KEPT: &str = "; the server could not roll back its changes to a non-transactional table \
        (warning 1196); undo them manually, and convert that table to InnoDB";
    const UNCHECKED: &str = "; the rollback gave warnings that could not be read, so check whether \
        changes to a non-transactional table remain";
    if conn.get_warnings() == 0 {
        return "";
    }
    let remains = match rows(conn, "SHOW WARNINGS").await {
        Ok(rows) if rows.iter().any(|row| column(row, 1).as_deref() == Some("1196")) => KEPT,
        Ok(_) => return "",
        Err(_) => UNCHECKED,
    };
    tracing::warn!("a MySQL transaction was aborted{remains}");
    remains
}

/// Kills another connection or its current query.
pub(crate) async fn kill(conn: &mut Conn, what: &str, connection: u64) -> Result<(), Error> {
    match conn.query_drop(format!("KILL {what} {connection}")).await {
        Err(error) if code(&error) == Some(NO_SUCH_CONNECTION) => Ok(()),
        answer => answer,
    }
}

/// Returns the server's error code, or `None` if the error did not come from the server.
pub(crate) fn code(error: &Error) -> Option<u16> {
    match error {
        Error::Server(error) => Some(error.code),
        _ => None,
    }
}

/// Whether the error reports that an XA transaction was rolled back.
pub(crate) fn is_rolled_back(error: &Error) -> bool {
    code(error).is_some_and(|code| XA_ROLLED_BACK.contains(&code))
}

/// Describes an error.
pub(crate) fn describe(error: &Error) -> String {
    match error {
        Error::Server(error) => {
            format!("{} (error {}, SQLSTATE {})", error.message, error.code, error.state)
        }
        Error::Driver(error) => error.to_string(),
        Error::Io(error) => error.to_string(),
        other => other.to_string(),
    }
}

/// Adds the cause of an error to a message that describes it.
pub(crate) fn explain(error: &Error, message: String) -> Explanation {
    let Error::Server(error) = error else { return Explanation::new(message, FailureKind::Outage) };
    let cause = Cause::of_server(Some(&error.state), Some(error.code.into()), &error.message);
    Explanation::new(message, cause)
}

/// Encodes a string as a hexadecimal literal, which means the same in every SQL mode.
pub(crate) fn literal(text: &str) -> String {
    format!("X'{}'", hex(text.as_bytes()))
}

/// Returns a column of a row as a string, or `None` for NULL.
pub(crate) fn column(row: &Row, index: usize) -> Option<String> {
    match row.as_ref(index)? {
        Value::Bytes(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Value::NULL => None,
        other => Some(other.as_sql(true)),
    }
}

/// Finds rows without locking, and deletes them by their `key`, so that no gaps are locked.
pub(crate) async fn delete_found(
    conn: &mut Conn,
    table: &str,
    key: &[&str],
    condition: &str,
    limit: u32,
) -> Result<(), Failure> {
    let columns = key.join("), HEX(");
    let query = format!("SELECT HEX({columns}) FROM {table} WHERE {condition} LIMIT {limit}");
    let found = rows(conn, &query).await?;
    let deletes = found.iter().map(|row| {
        let is_equal = |(at, name)| format!("{name} = X'{}'", column(row, at).unwrap_or_default());
        let tests: Vec<String> = key.iter().enumerate().map(is_equal).collect();
        format!("DELETE FROM {table} WHERE {} AND {condition};", tests.join(" AND "))
    });
    let deletes: String = deletes.collect();
    if deletes.is_empty() {
        return Ok(());
    }
    run(conn, &format!("START TRANSACTION;{deletes}COMMIT")).await.map(drop)
}
