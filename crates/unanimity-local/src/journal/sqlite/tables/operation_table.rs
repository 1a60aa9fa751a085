//! The rows of `coordination_operations`, which only users read.
//!
//! It is a table, until an operator makes it a view of a column of the coordination's row, so that
//! a coordination changes only one B-tree that is ordered by id. Invariant: both forms return the
//! same rows.

use rusqlite::{Connection, TransactionBehavior, params};
use serde::Serialize;

use super::run_table;
use crate::db::sqlite::migration::OPERATIONS_VIEW_STEP;
use crate::journal::StoredCoordination;
use crate::journal::progress::Progress;
use crate::journal::sqlite::error::Result;
use crate::model::time::Timestamp;
use crate::model::value::Value;

const UPSERT: &str = "
    INSERT INTO coordination_operations (
        operation_id, store_name, operation_type, state, retry_count, max_retries, error_message,
        executed_at, completed_at, coordination_id, operation_data, sequence_number, created_at)
    VALUES (?1,?2,?3,?4,?5,?6,?7,?8,?9,?10,?11,?12,?13)
    ON CONFLICT (coordination_id, operation_id) DO UPDATE SET
        state = excluded.state, retry_count = excluded.retry_count,
        error_message = excluded.error_message,
        executed_at = excluded.executed_at, completed_at = excluded.completed_at
    WHERE (state, retry_count, error_message, executed_at, completed_at) IS NOT (?4,?5,?7,?8,?9)";

/// The first nine columns of [`UPSERT`], which the view selects by position.
#[derive(Serialize)]
struct Columns<'a>(
    &'a str,
    &'a str,
    &'a str,
    &'static str,
    u32,
    i64,
    Option<&'a str>,
    Option<String>,
    Option<String>,
);

fn columns_of(stored: &StoredCoordination) -> impl Iterator<Item = Columns<'_>> {
    stored.request.operations.iter().enumerate().map(|(sequence, operation)| {
        let progress = Progress::at(stored, sequence, operation);
        Columns(
            &operation.id,
            operation.store.as_str(),
            &operation.kind,
            progress.state,
            progress.retry_count,
            operation.body.get("max_retries").and_then(Value::as_int).unwrap_or(3),
            progress.error_message,
            progress.executed_at.map(Timestamp::to_rfc3339),
            progress.completed_at.map(Timestamp::to_rfc3339),
        )
    })
}

/// Whether `coordination_operations` is a view.
pub(crate) fn is_view(connection: &Connection) -> Result<bool> {
    run_table::has_in_schema(connection, "view", "coordination_operations")
}

/// Encodes the column `operation_rows`, from which the view reads.
pub(crate) fn encode(stored: &StoredCoordination) -> serde_json::Result<String> {
    serde_json::to_string(&columns_of(stored).collect::<Vec<_>>())
}

/// Writes a coordination's rows to the table. `bodies` are its encoded operations.
pub(crate) fn upsert(
    connection: &Connection,
    stored: &StoredCoordination,
    bodies: &[String],
) -> Result<()> {
    let mut statement = connection.prepare_cached(UPSERT)?;
    let (id, created_at) = (stored.request.id.as_str(), stored.created_at.to_rfc3339());
    for (sequence, (columns, body)) in (0_i64..).zip(columns_of(stored).zip(bodies)) {
        let Columns(name, store, kind, state, retries, retries_max, error, began, ended) = columns;
        statement.execute(params![
            name,
            store,
            kind,
            state,
            retries,
            retries_max,
            error,
            began,
            ended,
            id,
            body,
            sequence,
            created_at
        ])?;
    }
    Ok(())
}

/// Deletes the operations of the coordinations with these ids, given as a JSON array.
pub(crate) fn remove(connection: &Connection, ids: &str) -> Result<()> {
    let table = if is_view(connection)? { "earlier_operations" } else { "coordination_operations" };
    let sql =
        format!("DELETE FROM {table} WHERE coordination_id IN (SELECT value FROM json_each(?1))");
    Ok(connection.prepare_cached(&sql)?.execute([ids]).map(drop)?)
}

/// Replaces the table with the view. Returns false if that was already done.
pub(crate) fn convert(connection: &mut Connection) -> Result<bool> {
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    if is_view(&transaction)? {
        return Ok(false);
    }
    transaction.execute_batch(OPERATIONS_VIEW_STEP)?;
    transaction.commit()?;
    Ok(true)
}
