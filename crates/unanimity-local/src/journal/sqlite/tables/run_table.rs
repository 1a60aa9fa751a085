//! The SQL for the tables of workflow runs.
//!
//! Invariant: a run's records and its row of the index are written in the same transaction as its
//! row of `coordination_transactions`, so the counts in that row never exceed the stored records.

use std::collections::HashSet;

use rusqlite::types::Value as SqlValue;
use rusqlite::{Connection, Transaction, TransactionBehavior, params, params_from_iter};

use super::{query, table};
use crate::db::instance::Instances;
use crate::db::sqlite::migration::{RUNS_STEP, SCHEMA_WITH_RUNS};
use crate::journal::run_list::{self, Argument};
use crate::journal::runs::{self, Census, RunFilter, RunQuery};
use crate::journal::sqlite::error::{Result, StorageError};
use crate::journal::{StoredCoordination, Texts};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::workflow::census::{CensusQuery, RunCount};
use crate::model::workflow::run::{Kept, RunState};
use crate::model::workflow::sleep::READY;

/// The schema version of the file.
pub(crate) fn version(connection: &Connection) -> Result<u32> {
    Ok(connection.prepare_cached("PRAGMA user_version")?.query_row([], |row| row.get(0))?)
}

/// Whether the file has the tables.
pub(crate) fn exist(connection: &Connection) -> Result<bool> {
    has_in_schema(connection, "table", "workflow_runs")
}

/// Whether the file has a table or a view with this name.
pub(crate) fn has_in_schema(connection: &Connection, kind: &str, name: &str) -> Result<bool> {
    let sql = "SELECT 1 FROM sqlite_master WHERE name = ?2 AND type = ?1";
    Ok(connection.prepare_cached(sql)?.exists([kind, name])?)
}

/// Creates the tables if they are missing, and indexes the runs of earlier releases.
pub(crate) fn create(connection: &mut Connection) -> Result<()> {
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    create_in(&transaction)?;
    Ok(transaction.commit()?)
}

/// Like [`create`], in the caller's transaction.
pub(crate) fn create_in(transaction: &Transaction<'_>) -> Result<()> {
    if !exist(transaction)? {
        transaction.execute_batch(RUNS_STEP)?;
        crate::journal::sqlite::older::runs::index(transaction)?;
        // A command that only reads may get here with a journal that it does not migrate.
        let version = version(transaction)?.max(SCHEMA_WITH_RUNS);
        transaction.pragma_update(None, "user_version", version)?;
    }
    Ok(())
}

/// Writes a run's row of the index. Does nothing for other coordinations.
pub(crate) fn index(connection: &Connection, stored: &StoredCoordination) -> Result<()> {
    let request = &stored.request;
    if !request.is_workflow_run() {
        return Ok(());
    }
    let (id, created_at) = (request.id.as_str(), stored.created_at.to_rfc3339());
    let sql = "INSERT INTO workflow_runs VALUES (?1, ?2, ?3, ?4, ?5) \
               ON CONFLICT (run_id) DO UPDATE \
               SET state = ?3, wake_at = ?5 WHERE state <> ?3 OR wake_at IS NOT ?5";
    let (workflow, state) = (request.stores[0].as_str(), stored.run_state().as_str());
    let row = params![id, workflow, state, created_at, stored.wake_time()];
    connection.prepare_cached(sql)?.execute(row)?;
    for (name, value) in request.labels() {
        let sql = "INSERT OR IGNORE INTO workflow_labels VALUES (?1, ?2, ?3, ?4)";
        connection.prepare_cached(sql)?.execute(params![id, name, value, created_at])?;
    }
    Ok(())
}

/// Stores a batch of a run's history, or a message.
pub(crate) fn insert(
    connection: &Connection,
    id: &CoordinationId,
    at: Timestamp,
    record: &Record,
) -> Result<()> {
    let Some((kind, number)) = runs::key_of(record) else { return Ok(()) };
    let body = serde_json::to_string(record)
        .map_err(|error| StorageError::Corrupt(format!("cannot serialize a record: {error}")))?;
    let sql = "INSERT OR REPLACE INTO workflow_records VALUES (?1, ?2, ?3, ?4, ?5)";
    let row = params![id.as_str(), kind, number, at.to_rfc3339(), body];
    Ok(connection.prepare_cached(sql)?.execute(row).map(drop)?)
}

/// Deletes the records that a run no longer keeps.
pub(crate) fn trim(connection: &Connection, id: &CoordinationId, kept: Kept) -> Result<()> {
    let sql = "DELETE FROM workflow_records WHERE run_id = ?1 AND kind = ?2 AND number < ?3";
    for (kind, first) in runs::first_keys(kept) {
        connection.prepare_cached(sql)?.execute(params![id.as_str(), kind, first])?;
    }
    Ok(())
}

/// Reads the stored records of a run, in order within each kind.
pub(crate) fn records(
    connection: &Connection,
    stored: &StoredCoordination,
    query: RunQuery,
) -> Result<Vec<(Timestamp, Record)>> {
    let (mut found, Some(summary)) = (Vec::new(), &stored.run) else { return Ok(Vec::new()) };
    let sql = "SELECT recorded_at, body FROM workflow_records \
               WHERE run_id = ?1 AND kind = ?2 AND number >= ?3 AND number < ?4 ORDER BY number";
    let batches = if query.with_history { summary.batches } else { 0 };
    let kept = stored.kept();
    for (kind, from, to) in [
        ("history", query.batches_from.max(kept.first_batch), batches),
        ("message", query.messages_from.max(kept.first_message), summary.messages),
    ] {
        let [from, to] = [from, to].map(|number| i64::try_from(number).unwrap_or(i64::MAX));
        let mut statement = connection.prepare_cached(sql)?;
        let mut rows = statement.query(params![stored.request.id.as_str(), kind, from, to])?;
        while let Some(row) = rows.next()? {
            let at = table::timestamp("workflow_records.recorded_at", table::text(row, 0)?)?;
            found.push((at, table::json("workflow_records.body", table::text(row, 1)?)?));
        }
    }
    Ok(found)
}

/// The suspended runs of these workflows that are due, at most `count` per workflow.
pub(crate) fn due(
    connection: &Connection,
    stores: &[StoreName],
    now: Timestamp,
    count: usize,
) -> Result<Vec<StoredCoordination>> {
    let mut ids = Vec::new();
    if exist(connection)? {
        let sql = "SELECT run_id FROM workflow_runs INDEXED BY idx_workflow_runs_due \
                   WHERE workflow = ?1 AND wake_at <= ?2 ORDER BY wake_at LIMIT ?3";
        let (now, count) = (now.to_rfc3339(), i64::try_from(count).unwrap_or(i64::MAX));
        for store in stores {
            let mut statement = connection.prepare_cached(sql)?;
            let rows = statement.query_and_then(params![store.as_str(), now, count], id_in)?;
            ids.extend(rows.collect::<Result<Vec<_>>>()?);
        }
    }
    if ids.is_empty() { Ok(Vec::new()) } else { table::find_all(connection, &ids) }
}

/// The workflows that have a run that is woken or ready.
pub(crate) fn due_workflows(connection: &Connection) -> Result<Vec<StoreName>> {
    // Without statistics, SQLite might scan all runs of a workflow through another index.
    let sql = runs::DUE_WORKFLOWS
        .replace("runs r ", "runs r INDEXED BY idx_workflow_runs_due ")
        .replace("runs WHERE", "runs INDEXED BY idx_workflow_runs_due WHERE");
    let name_in =
        |row: &rusqlite::Row<'_>| table::name("workflow_runs.workflow", row, 0, StoreName::new);
    connection.prepare_cached(&sql)?.query_and_then([READY.to_rfc3339()], name_in)?.collect()
}

fn id_in(row: &rusqlite::Row<'_>) -> Result<CoordinationId> {
    table::name("workflow_runs.run_id", row, 0, CoordinationId::new)
}

/// Lists runs, newest first.
pub(crate) fn list(connection: &Connection, filter: &RunFilter) -> Result<Vec<StoredCoordination>> {
    let _snapshot = table::snapshot(connection)?;
    let ids = match &filter.texts {
        Some(texts) => containing(connection, texts)?,
        None => {
            let (sql, parameters) = list_query(filter);
            let mut statement = connection.prepare_cached(&sql)?;
            statement.query_and_then(params_from_iter(parameters), id_in)?.collect::<Result<_>>()?
        }
    };
    let find = if filter.is_summary { table::find_summaries } else { table::find_all };
    Ok(filter.select(find(connection, &ids)?))
}

/// Counts the runs of the journal at `path`.
pub(crate) fn census(
    connection: &Connection,
    wanted: &CensusQuery,
    path: &str,
    instances: &Instances,
) -> Result<Census> {
    let _snapshot = table::snapshot(connection)?;
    let status = query::status_without_counts(connection, path, instances)?;
    let mut census = Census { status, ..Census::default() };
    if !exist(connection)? {
        return Ok(census);
    }
    census.add_queues(&list(connection, &Census::queue_filter())?);
    let Some(sql) = run_list::counts(wanted, "?1") else { return Ok(census) };
    let mut names = connection.prepare_cached(run_list::WORKFLOWS)?;
    let mut counts = connection.prepare_cached(&sql)?;
    for workflow in names.query_map([], |row| row.get::<_, String>(0))? {
        let workflow = workflow?;
        let mut rows = counts.query([&workflow])?;
        while let Some(row) = rows.next()? {
            census.counts.push(RunCount {
                workflow: workflow.clone(),
                state: RunState::parse(table::text(row, 0)?).unwrap_or_default(),
                owner: row.get::<_, Option<String>>(1)?.unwrap_or_default(),
                count: row.get::<_, i64>(2)?.unsigned_abs(),
                oldest: table::timestamp("workflow_runs.created_at", table::text(row, 3)?)?,
            });
        }
    }
    Ok(census)
}

fn list_query(filter: &RunFilter) -> (String, Vec<SqlValue>) {
    let (selects, arguments) = run_list::selects(filter, '?');
    let selects = selects.join(" UNION ALL ");
    let values = arguments.into_iter().map(|argument| match argument {
        Argument::Text(text) => SqlValue::Text(text.to_owned()),
        Argument::Time(at) => SqlValue::Text(at.to_rfc3339()),
    });
    let limit = SqlValue::Integer(i64::try_from(filter.limit).unwrap_or(i64::MAX));
    let sql = format!("SELECT id FROM ({selects} ORDER BY at DESC, id DESC LIMIT ?)");
    (sql, values.chain([limit]).collect())
}

/// The runs that have a record with one of the strings.
fn containing(connection: &Connection, texts: &Texts) -> Result<Vec<CoordinationId>> {
    let mut statement = connection.prepare_cached("SELECT run_id, body FROM workflow_records")?;
    let (mut rows, mut ids) = (statement.query([])?, HashSet::new());
    while let Some(row) = rows.next()? {
        if texts.match_json(table::text(row, 1)?) {
            ids.insert(id_in(row)?);
        }
    }
    Ok(ids.into_iter().collect())
}

/// Deletes the runs with these ids, given as a JSON array.
pub(crate) fn remove(connection: &Connection, ids: &str) -> Result<()> {
    if exist(connection)? {
        for table in ["workflow_records", "workflow_labels", "workflow_runs"] {
            let sql =
                format!("DELETE FROM {table} WHERE run_id IN (SELECT value FROM json_each(?1))");
            connection.prepare_cached(&sql)?.execute([ids])?;
        }
    }
    Ok(())
}
