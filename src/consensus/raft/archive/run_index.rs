//! Finds archived workflow runs by their workflow or by a label.
//!
//! The index is derived from the rows, and is neither sent to other nodes nor backed up. It stores
//! checksums, so a lookup may also return other runs. Invariant: it lists every archived run,
//! because it is rebuilt if a release that does not maintain it has opened the archive.

use rusqlite::{Connection, OptionalExtension, Result, params};

use super::rows::{self, signed};
use crate::model::notes::WORKFLOW_KEY;
use crate::protocol::replica::{Coordination, RunKey};

pub(super) fn checksum(key: RunKey<'_>) -> u32 {
    let parts = match key {
        RunKey::Workflow(store) => ["workflow", store.as_str(), ""],
        RunKey::Label(name, value) => ["label", name, value],
    };
    crc32fast::hash(parts.join("\0").as_bytes())
}

/// Adds a coordination, if it is a run.
pub(super) fn add(tables: &Connection, run: &Coordination) -> Result<()> {
    let request = &run.request;
    if !request.is_workflow_run() {
        return Ok(());
    }
    let sql = "INSERT OR IGNORE INTO run_keys (checksum, began, number) VALUES (?1, ?2, ?3)";
    let mut insert = tables.prepare_cached(sql)?;
    let began = run.records.first().map_or(0, |(at, _)| at.0);
    let labels = request.labels().map(|(name, value)| RunKey::Label(name, value));
    for key in request.stores.first().map(RunKey::Workflow).into_iter().chain(labels) {
        insert.execute(params![checksum(key), began, signed(run.order)])?;
    }
    Ok(())
}

/// Adds the stored runs whose numbers are in this inclusive range.
pub(super) fn add_stored(tables: &Connection, first: i64, last: i64) -> Result<()> {
    let sql = "SELECT body FROM coordinations WHERE number BETWEEN ?1 AND ?2 AND instr(body, ?3)";
    let mut statement = tables.prepare_cached(sql)?;
    let mut found = statement.query(params![first, last, WORKFLOW_KEY])?;
    while let Some(row) = found.next()? {
        add(tables, &*rows::coordination_in(row)?)?;
    }
    Ok(())
}

/// Completes the index, unless it was maintained during the start before this one.
pub(super) fn open(tables: &Connection, start: i64) -> Result<()> {
    let tables = tables.unchecked_transaction()?;
    let sql = "SELECT start FROM run_keys_maintained";
    if tables.query_row(sql, [], |row| row.get(0)).optional()? != Some(start - 1) {
        add_stored(&tables, 0, i64::MAX)?;
    }
    let sql = "INSERT OR REPLACE INTO run_keys_maintained (one, start) VALUES (1, ?1)";
    tables.execute(sql, [start])?;
    tables.commit()
}
