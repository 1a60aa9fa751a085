//! Decodes coordinations from the rows of `coordination_transactions`.
//!
//! Invariant: rows are read back exactly as `table_batch` wrote them.

use rusqlite::{Connection, OptionalExtension, Row, Transaction};

use super::argument_rows;
use crate::journal::row::{self, CoordinationRow};
use crate::journal::sqlite::error::{Result, StorageError};
use crate::journal::sqlite::log;
use crate::journal::texts::SEARCHED_COLUMNS;
use crate::journal::{HistoryFilter, StoredCoordination, results};
use crate::model::decode::Decode;
use crate::model::ids::{CoordinationId, IdError};
use crate::model::time::Timestamp;
use crate::model::value::summaries;

/// The columns that [`read`] needs.
pub(crate) const COLUMNS: &str = "coordination_id, coordination_type, participating_stores, \
    operations, state, timeout_us, consistency_level, metadata, created_at, updated_at, \
    completed_at, owner, epoch, decision, reason_code, reason_message, outcome, stores_summary, \
    steps_summary, bytes";

/// Whether the coordination has a row.
pub(crate) fn exists(connection: &Connection, id: &CoordinationId) -> Result<bool> {
    let found = connection
        .prepare_cached("SELECT 1 FROM coordination_transactions WHERE coordination_id = ?1")?
        .exists([id.as_str()])?;
    Ok(found)
}

/// The greatest id. Generated ids increase over time, so most new ones sort after it.
pub(crate) fn newest_id(connection: &Connection) -> Result<Option<CoordinationId>> {
    let newest: Option<String> = connection
        .prepare_cached("SELECT max(coordination_id) FROM coordination_transactions")?
        .query_row([], |row| row.get(0))?;
    let newest = newest.map(|text| CoordinationId::new(&text)).transpose();
    newest.map_err(|error| StorageError::Corrupt(row::invalid("coordination_id", &error)))
}

/// Loads the row with this id.
pub(crate) fn find(
    connection: &Connection,
    id: &CoordinationId,
) -> Result<Option<StoredCoordination>> {
    let sql = format!("SELECT {COLUMNS} FROM coordination_transactions WHERE coordination_id = ?1");
    connection
        .prepare_cached(&sql)?
        .query_row([id.as_str()], |row| Ok(read(connection, row)))
        .optional()?
        .transpose()
}

/// Like [`find`], without the operations, the metadata and the results.
pub(crate) fn find_state(
    connection: &Connection,
    id: &CoordinationId,
) -> Result<Option<StoredCoordination>> {
    let columns =
        COLUMNS.replace("operations", "'[]'").replace("metadata", "'{}'").replace("bytes", "NULL");
    let sql = format!("SELECT {columns} FROM coordination_transactions WHERE coordination_id = ?1");
    connection.prepare_cached(&sql)?.query_and_then([id.as_str()], read_summary)?.next().transpose()
}

/// Loads the rows with these ids. Uses a single statement, because each statement reacquires the
/// file locks.
pub(crate) fn find_all(
    connection: &Connection,
    ids: &[CoordinationId],
) -> Result<Vec<StoredCoordination>> {
    select(connection, ids, |row| read(connection, row))
}

/// Like [`find_all`], with [`read_summary`].
pub(crate) fn find_summaries(
    connection: &Connection,
    ids: &[CoordinationId],
) -> Result<Vec<StoredCoordination>> {
    select(connection, ids, read_summary)
}

fn select(
    connection: &Connection,
    ids: &[CoordinationId],
    read: impl Fn(&Row<'_>) -> Result<StoredCoordination>,
) -> Result<Vec<StoredCoordination>> {
    let ids =
        serde_json::to_string(ids).map_err(|error| StorageError::Corrupt(error.to_string()))?;
    let sql = format!(
        "SELECT {COLUMNS} FROM json_each(?1) CROSS JOIN coordination_transactions \
         ON coordination_id = value"
    );
    connection.prepare_cached(&sql)?.query_and_then([ids], read)?.collect()
}

/// Creates the index that separates suspended runs from other open coordinations.
/// This is deferred until the first run sleeps, so
/// that journals without sleeping runs never pay for the table scan.
pub(crate) fn index_sleepers(connection: &Connection) -> Result<()> {
    connection.execute_batch(
        "CREATE INDEX IF NOT EXISTS idx_coordination_transactions_owner \
         ON coordination_transactions(owner) WHERE completed_at IS NULL",
    )?;
    Ok(())
}

/// Whether any run has ever slept.
pub(crate) fn has_sleepers(connection: &Connection) -> Result<bool> {
    Ok(connection
        .prepare_cached(
            "SELECT 1 FROM sqlite_master WHERE name = 'idx_coordination_transactions_owner'",
        )?
        .exists([])?)
}

/// Decodes a row selected with [`COLUMNS`].
pub(crate) fn read(connection: &Connection, row: &Row<'_>) -> Result<StoredCoordination> {
    let mut stored = read_alone(row, text(row, 3)?, text(row, 18)?)?;
    argument_rows::restore(connection, &mut stored)?;
    // The statement that has selected the row is still active, so both reads share a snapshot.
    let places: Vec<i64> = results::missing(&stored).map(|(_, place)| place).collect();
    if !places.is_empty() {
        let records = places.into_iter().map(|place| log::record_at(connection, place));
        let records = records.filter_map(Result::transpose).collect::<Result<Vec<_>>>()?;
        results::restore(&mut stored, records).map_err(StorageError::Corrupt)?;
    }
    Ok(stored)
}

/// Like [`read`], but decodes neither the values of operations nor results.
pub(crate) fn read_summary(row: &Row<'_>) -> Result<StoredCoordination> {
    let operations = summaries::of_operations(text(row, 3)?);
    read_alone(row, &operations, &summaries::of_steps(text(row, 18)?))
}

fn read_alone(row: &Row<'_>, operations: &str, steps: &str) -> Result<StoredCoordination> {
    let id: String = row.get(0)?;
    read_columns(row, &id, operations, steps)
        .map_err(|error| error.in_row("coordination_transactions", &id))
}

/// Whether a row selected with [`COLUMNS`] may contain the filter's search strings.
pub(crate) fn may_match(
    connection: &Connection,
    row: &Row<'_>,
    filter: &HistoryFilter,
) -> Result<bool> {
    let Some(texts) = &filter.texts else { return Ok(true) };
    let bytes = row.get_ref(19)?.as_blob_or_null().map_err(rusqlite::Error::from)?;
    for index in SEARCHED_COLUMNS {
        let column = row.get_ref(index)?.as_str_or_null().map_err(rusqlite::Error::from)?;
        if column.is_some_and(|column| texts.match_with_bytes(column, bytes)) {
            return Ok(true);
        }
    }
    // The row may lack the arguments of a run, or the results of a saga.
    Ok((argument_rows::may_be_elsewhere(text(row, 3)?) || results::may_be_missing(text(row, 18)?))
        && texts.match_stored(&read(connection, row)?))
}

fn read_columns(
    row: &Row<'_>,
    id: &str,
    operations: &str,
    steps_summary: &str,
) -> Result<StoredCoordination> {
    let columns = CoordinationRow {
        id,
        kind: text(row, 1)?,
        stores: json("participating_stores", text(row, 2)?)?,
        operations,
        state: text(row, 4)?,
        timeout_us: row.get(5)?,
        consistency: text(row, 6)?,
        metadata: text(row, 7)?,
        bytes: row.get_ref(19)?.as_blob_or_null().map_err(rusqlite::Error::from)?,
        created_at: timestamp("created_at", text(row, 8)?)?,
        updated_at: timestamp("updated_at", text(row, 9)?)?,
        completed_at: optional_text(row, 10)?
            .map(|text| timestamp("completed_at", text))
            .transpose()?,
        owner: text(row, 11)?,
        epoch: row.get(12)?,
        decision: optional_text(row, 13)?,
        reason_code: row.get(14)?,
        reason_message: row.get(15)?,
        outcome: optional_text(row, 16)?,
        stores_summary: text(row, 17)?,
        steps_summary,
        locks: Vec::new(),
    };
    columns.decode().map_err(StorageError::Corrupt)
}

pub(crate) fn text<'a>(row: &'a Row<'_>, index: usize) -> Result<&'a str> {
    Ok(row.get_ref(index)?.as_str().map_err(rusqlite::Error::from)?)
}

/// Reads and validates an id or a name.
pub(crate) fn name<T>(
    column: &str,
    row: &Row<'_>,
    index: usize,
    new: impl Fn(&str) -> Result<T, IdError>,
) -> Result<T> {
    new(text(row, index)?).map_err(|error| StorageError::Corrupt(row::invalid(column, &error)))
}

fn optional_text<'a>(row: &'a Row<'_>, index: usize) -> Result<Option<&'a str>> {
    Ok(row.get_ref(index)?.as_str_or_null().map_err(rusqlite::Error::from)?)
}

pub(crate) fn json<T: Decode>(column: &str, text: &str) -> Result<T> {
    row::json(column, text).map_err(StorageError::Corrupt)
}

pub(crate) fn timestamp(column: &str, text: &str) -> Result<Timestamp> {
    let wrong = || row::invalid(column, &format!("invalid timestamp {text:?}"));
    parse_rfc3339(text).ok_or_else(|| StorageError::Corrupt(wrong()))
}

/// The inverse of [`Timestamp::to_rfc3339`].
fn parse_rfc3339(text: &str) -> Option<Timestamp> {
    text.parse::<jiff::Timestamp>().ok().map(|at| Timestamp(at.as_microsecond()))
}

/// Makes reads share one snapshot until the guard is dropped, because another process may be
/// writing to the tables. Does nothing inside a transaction.
pub(crate) fn snapshot(connection: &Connection) -> Result<Option<Transaction<'_>>> {
    Ok(connection.is_autocommit().then(|| connection.unchecked_transaction()).transpose()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_come_back_as_they_were_printed() {
        for micros in [0, -1, 951_782_400_000_001, 1_767_225_599_999_999, -62_000_000_000_000_000] {
            let at = Timestamp(micros);
            assert_eq!(parse_rfc3339(&at.to_rfc3339()), Some(at), "{at}");
        }
        assert_eq!(parse_rfc3339("2026-01-01 00:00:00"), None);
    }
}
