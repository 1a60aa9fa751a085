//! Keeps the large arguments of an open run in a row of their own, because SQLite rewrites an
//! entire row to change one column.
//!
//! That row is in `workflow_records`, after all batches, so every release removes it with its run.
//! Invariants: it exists exactly while the run's row has a placeholder. The arguments return to the
//! run's row when it finishes, so that earlier releases can read and erase it.

use std::sync::Arc;

use rusqlite::{Connection, params};

use super::table;
use crate::journal::StoredCoordination;
use crate::journal::sqlite::error::Result;
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::workflow::history::{Entry, HISTORY_VERSION_COMPACT};

const NUMBER: i64 = i64::MAX;
const ROW: &str = "FROM workflow_records WHERE run_id = ?1 AND kind = 'history' AND number = ?2";

/// What the columns of a request must now contain.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Move {
    /// The placeholder.
    Out,
    /// The arguments.
    Back,
}

/// Creates or deletes the row of the arguments, if that is due with these new records.
pub(super) fn update(
    connection: &Connection,
    stored: &StoredCoordination,
    records: &[(Timestamp, Record)],
) -> Result<Option<Move>> {
    let Some(arguments) = stored.request.large_arguments() else { return Ok(None) };
    let id = stored.request.id.as_str();
    if stored.completed_at.is_some() {
        let mut delete = connection.prepare_cached(&format!("DELETE {ROW}"))?;
        return Ok((delete.execute(params![id, NUMBER])? > 0).then_some(Move::Back));
    }
    if !records.iter().any(|(_, record)| excludes_earlier_releases(record))
        || connection.prepare_cached(&format!("SELECT 1 {ROW}"))?.exists(params![id, NUMBER])?
    {
        return Ok(None);
    }
    let sql = "INSERT INTO workflow_records VALUES (?1, 'history', ?2, ?3, ?4)";
    let row = params![id, NUMBER, stored.created_at.to_rfc3339(), arguments.to_json()];
    connection.prepare_cached(sql)?.execute(row)?;
    Ok(Some(Move::Out))
}

fn excludes_earlier_releases(record: &Record) -> bool {
    let Record::History { entries, .. } = record else { return false };
    entries.iter().any(|it| matches!(it, Entry::Started { version: HISTORY_VERSION_COMPACT.., .. }))
}

/// Replaces the placeholder. The statement that has selected the run must still be active, so that
/// both reads share a snapshot.
pub(super) fn restore(connection: &Connection, stored: &mut StoredCoordination) -> Result<()> {
    if !stored.request.lacks_arguments() {
        return Ok(());
    }
    let mut select = connection.prepare_cached(&format!("SELECT body {ROW}"))?;
    let body: String =
        select.query_row(params![stored.request.id.as_str(), NUMBER], |row| row.get(0))?;
    if let Some(arguments) = Arc::make_mut(&mut stored.request).arguments_mut() {
        *arguments = table::json("workflow_records.body", &body)?;
    }
    Ok(())
}

/// Whether the column `operations` may have the placeholder.
pub(super) fn may_be_elsewhere(operations: &str) -> bool {
    operations.contains(r#"[\"stored elsewhere\""#)
}
