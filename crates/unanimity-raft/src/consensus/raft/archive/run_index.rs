//! Finds archived workflow runs by their workflow, a label or their state, and counts them.
//!
//! The index is derived from the rows, and is neither sent to other nodes nor backed up. It stores
//! checksums, so a lookup may also return other runs. Invariant: it lists every archived run,
//! because it is rebuilt if a release that does not maintain it has opened the archive.

use rusqlite::{Connection, OptionalExtension, Result, params};

use super::rows::{self, signed};
use crate::model::ids::CoordinationId;
use crate::model::notes::WORKFLOW_KEY;
use crate::model::time::Timestamp;
use crate::model::workflow::census::{CensusQuery, RunCount};
use crate::protocol::replica::{Coordination, RunKey};

pub(super) fn checksum(key: RunKey<'_>) -> u32 {
    let parts = match key {
        RunKey::Workflow(store) => ["workflow", store.as_str(), ""],
        RunKey::Label(name, value) => ["label", name, value],
        RunKey::State(..) => unreachable!("states have a separate table"),
    };
    crc32fast::hash(parts.join("\0").as_bytes())
}

/// Adds a coordination, if it is a run.
pub(super) fn add(tables: &Connection, run: &Coordination) -> Result<()> {
    let request = &run.request;
    let Some(state) = run.run_state() else { return Ok(()) };
    let sql = "INSERT OR IGNORE INTO run_keys (checksum, began, number) VALUES (?1, ?2, ?3)";
    let mut insert = tables.prepare_cached(sql)?;
    let began = run.records.first().map_or(0, |(at, _)| at.0);
    let labels = request.labels().map(|(name, value)| RunKey::Label(name, value));
    for key in request.stores.first().map(RunKey::Workflow).into_iter().chain(labels) {
        insert.execute(params![checksum(key), began, signed(run.order)])?;
    }
    let load = run.run_status().and_then(|it| it.load.as_ref()).map(rows::json).transpose()?;
    let sql = "INSERT OR REPLACE INTO run_states VALUES (?1, ?2, ?3, ?4, ?5)";
    let (id, workflow) = (request.id.as_str(), request.stores[0].as_str());
    tables.prepare_cached(sql)?.execute(params![id, workflow, state.as_str(), began, load])?;
    Ok(())
}

/// Counts the runs whose ids `is_current` accepts.
pub(super) fn count(
    tables: &Connection,
    query: &CensusQuery,
    is_current: &dyn Fn(&CoordinationId) -> bool,
) -> Result<Vec<RunCount>> {
    let sql = "SELECT min(workflow) FROM run_states WHERE workflow > ?1";
    let mut following = tables.prepare_cached(sql)?;
    let sql = "SELECT id, began FROM run_states WHERE workflow = ?1 AND state = ?2 ORDER BY began";
    let mut runs = tables.prepare_cached(sql)?;
    let (mut counts, mut last) = (Vec::new(), String::new());
    while let Some(next) = following.query_row([&last], |row| row.get::<_, Option<String>>(0))? {
        last = next;
        for &state in &query.states {
            let mut found = runs.query([last.as_str(), state.as_str()])?;
            let (mut count, mut oldest) = (0, None);
            while count < u64::from(query.limit)
                && let Some(row) = found.next()?
            {
                if is_current(&rows::id(row, 0)?) {
                    count += 1;
                    oldest.get_or_insert(Timestamp(row.get(1)?));
                }
            }
            let (workflow, owner) = (last.clone(), String::new());
            counts.extend(oldest.map(|oldest| RunCount { workflow, state, owner, count, oldest }));
        }
    }
    Ok(counts)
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
    let sql = "SELECT start FROM run_keys_maintained NATURAL JOIN run_states_maintained";
    if tables.query_row(sql, [], |row| row.get(0)).optional()? != Some(start - 1) {
        add_stored(&tables, 0, i64::MAX)?;
    }
    for table in ["run_keys_maintained", "run_states_maintained"] {
        tables.execute(&format!("INSERT OR REPLACE INTO {table} VALUES (1, ?1)"), [start])?;
    }
    tables.commit()
}
