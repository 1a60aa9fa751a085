//! Reads and writes the archive's rows.
//!
//! Invariants: values round-trip unchanged. Every row records the entry of the checkpoint that last
//! wrote it, so a node with an earlier checkpoint is missing only rows with a later entry.

use std::sync::Arc;

use rusqlite::types::Type;
use rusqlite::{Connection, OptionalExtension, Params, Row, Transaction, params};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Checkpoint, NodeArchive, run_index};
use crate::model::ids::{CoordinationId, InstanceId, StreamId};
use crate::model::outcome::TransactionState;
use crate::model::record::Record;
use crate::model::stream::{Snapshot, StreamEvent};
use crate::model::time::Timestamp;
use crate::model::value::{Value, summaries};
use crate::model::workflow::census::{CensusQuery, RunCount};
use crate::model::workflow::queue::QueueLoad;
use crate::protocol::replica::{
    Archive, Changes, Coordination, Ended, Owners, RunKey, Sleeper, StandingDecision,
};

type Result<T> = rusqlite::Result<T>;

/// The tables, in the order in which their rows are sent. `removals` refers to them by index.
pub(super) const TABLES: [&str; 5] =
    ["removals", "coordinations", "decisions", "events", "stream_snapshots"];
const COORDINATIONS: i64 = 1;
/// Events are only ever removed all together, along with all stream snapshots.
const EVENTS: i64 = 3;
const STREAM_SNAPSHOTS: i64 = 4;

/// A coordination without its request, which is stored in the begin record.
#[derive(Serialize, Deserialize)]
struct Body {
    owner: InstanceId,
    epoch: u32,
    order: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    events_through: Option<u64>,
    records: Vec<(Timestamp, Record)>,
}

/// Converts a number to a signed SQLite integer. No real value is large enough to overflow.
pub(super) fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}

fn limit_of(limit: usize) -> i64 {
    i64::try_from(limit).unwrap_or(i64::MAX)
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> rusqlite::Error {
    rusqlite::Error::FromSqlConversionFailure(0, Type::Text, Box::new(error))
}

pub(super) fn json<T: Serialize>(value: &T) -> Result<String> {
    serde_json::to_string(value)
        .map_err(|error| rusqlite::Error::ToSqlConversionFailure(Box::new(error)))
}

fn read<T: DeserializeOwned>(row: &Row<'_>, column: usize) -> Result<T> {
    serde_json::from_str(row.get_ref(column)?.as_str().map_err(invalid)?).map_err(invalid)
}

pub(super) fn id(row: &Row<'_>, column: usize) -> Result<CoordinationId> {
    CoordinationId::new(row.get_ref(column)?.as_str().map_err(invalid)?).map_err(invalid)
}

/// Increments the node's start count, which fences off earlier instances. Returns the new count.
pub(super) fn count_start(tables: &Connection) -> Result<i64> {
    let sql = "INSERT INTO opened (one, number) VALUES (1, 1) \
               ON CONFLICT (one) DO UPDATE SET number = number + 1 RETURNING number";
    tables.query_row(sql, [], |row| row.get(0))
}

/// The current start count.
pub(super) fn last_start(tables: &Connection) -> Result<i64> {
    tables.query_row("SELECT number FROM opened", [], |row| row.get(0))
}

/// The last entry covered by the latest checkpoint.
pub(super) fn last_entry(tables: &Connection) -> Result<Option<u64>> {
    let sql = "SELECT last_entry FROM checkpoint";
    let found = tables.prepare_cached(sql)?.query_row([], |row| row.get(0)).optional()?;
    Ok(found.map(unsigned))
}

pub(super) fn checkpoint(tables: &Connection) -> Result<Option<Checkpoint>> {
    let read = |row: &Row<'_>| Ok(Checkpoint { meta: read(row, 0)?, state: row.get(1)? });
    tables.query_row("SELECT meta, state FROM checkpoint", [], read).optional()
}

pub(super) fn put_checkpoint(tables: &Transaction<'_>, checkpoint: &Checkpoint) -> Result<()> {
    let sql = "INSERT OR REPLACE INTO checkpoint (one, last_entry, meta, state) \
               VALUES (1, ?1, ?2, ?3)";
    let meta = json(&checkpoint.meta)?;
    let last_entry = signed(checkpoint.last_entry());
    tables.execute(sql, params![last_entry, meta, checkpoint.state]).map(drop)
}

/// Removes every row except the checkpoint.
pub(super) fn remove_all(tables: &Transaction<'_>) -> Result<()> {
    for table in TABLES {
        tables.execute(&format!("DELETE FROM {table}"), [])?;
    }
    Ok(())
}

/// For how many log entries removals are retained. A node that is further behind receives a full
/// copy.
const REMOVALS_RETAINED: u64 = 2_000_000;

/// The first entry for which removals are still retained at a checkpoint.
pub(super) fn first_retained(last_entry: u64) -> u64 {
    last_entry.saturating_sub(REMOVALS_RETAINED)
}

/// Deletes the row with this id and, for a coordination, its decision.
pub(super) fn delete(tables: &Connection, table: i64, id: &str) -> Result<()> {
    let statements: &[&str] = match table {
        COORDINATIONS => {
            &["DELETE FROM coordinations WHERE id = ?1", "DELETE FROM decisions WHERE id = ?1"]
        }
        EVENTS => return tables.execute_batch("DELETE FROM events; DELETE FROM stream_snapshots"),
        _ => &["DELETE FROM stream_snapshots WHERE stream = ?1"],
    };
    for sql in statements {
        tables.prepare_cached(sql)?.execute([id])?;
    }
    Ok(())
}

/// Deletes a row and records the removal. Other nodes may have the row even if this one does not.
fn remove(tables: &Transaction<'_>, table: i64, id: &str, entry: i64) -> Result<()> {
    delete(tables, table, id)?;
    let sql = "INSERT OR REPLACE INTO removals (tab, id, changed) VALUES (?1, ?2, ?3)";
    tables.prepare_cached(sql)?.execute(params![table, id, entry]).map(drop)
}

/// Writes the changes up to this entry.
pub(super) fn write(tables: &Transaction<'_>, entry: u64, changes: &Changes) -> Result<()> {
    let entry = signed(entry);
    for id in &changes.removed {
        remove(tables, COORDINATIONS, id.as_str(), entry)?;
    }
    if changes.has_cleared_events {
        remove(tables, EVENTS, "", entry)?;
    }
    let first = signed(first_retained(unsigned(entry)));
    tables.execute("DELETE FROM removals WHERE changed < ?1", [first])?;
    for coordination in &changes.at_rest {
        put_coordination(tables, entry, coordination)?;
    }
    // The replica ignores these rows, but would otherwise read all of them each time it polls for
    // due runs.
    let sql = "UPDATE coordinations SET asleep = '', changed = ?2 WHERE id = ?1 AND asleep != ''";
    for id in &changes.awake {
        tables.prepare_cached(sql)?.execute(params![id.as_str(), entry])?;
    }
    let sql = "INSERT OR REPLACE INTO decisions (id, changed, body) VALUES (?1, ?2, ?3)";
    let mut put_decision = tables.prepare_cached(sql)?;
    for (id, decision) in &changes.decisions {
        put_decision.execute(params![id.as_str(), entry, json(&**decision)?])?;
    }
    for event in &changes.events {
        put_event(tables, entry, event)?;
    }
    for position in &changes.emptied {
        for mut event in events(tables, (position.saturating_sub(1), *position), 1)? {
            event.data = Value::Map(Vec::new());
            event.metadata = Value::Map(Vec::new());
            put_event(tables, entry, &event)?;
        }
    }
    let sql = "INSERT OR REPLACE INTO stream_snapshots (stream, changed, body) VALUES (?1, ?2, ?3)";
    for (stream, snapshot) in &changes.snapshots {
        match snapshot {
            None => remove(tables, STREAM_SNAPSHOTS, stream.as_str(), entry)?,
            Some(snapshot) => {
                let row = params![stream.as_str(), entry, json(&**snapshot)?];
                tables.prepare_cached(sql)?.execute(row)?;
            }
        }
    }
    Ok(())
}

fn put_coordination(
    tables: &Transaction<'_>,
    entry: i64,
    coordination: &Coordination,
) -> Result<()> {
    let Coordination { request, owner, epoch, order, records, events_through } = coordination;
    let (state, ended_at) = (coordination.inactive_state(), coordination.ended_at());
    let body = Body {
        owner: owner.clone(),
        epoch: *epoch,
        order: *order,
        events_through: *events_through,
        records: records.clone(),
    };
    let sql = "INSERT OR REPLACE INTO coordinations \
               (number, id, changed, began, ended, asleep, state, body) \
               VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8)";
    tables.prepare_cached(sql)?.execute(params![
        signed(*order),
        request.id.as_str(),
        entry,
        records.first().map_or(0, |(at, _)| at.0),
        ended_at.map_or(i64::MAX, |at| at.0),
        coordination.wake_key().filter(|_| ended_at.is_none()).unwrap_or_default(),
        state.map_or("", TransactionState::as_str),
        json(&body)?,
    ])?;
    run_index::add(tables, coordination)
}

fn put_event(tables: &Transaction<'_>, entry: i64, event: &StreamEvent) -> Result<()> {
    let sql = "INSERT OR REPLACE INTO events (position, changed, stream, version, body) \
               VALUES (?1, ?2, ?3, ?4, ?5)";
    let (position, version) = (signed(event.position), signed(event.version));
    let row = params![position, entry, event.stream.as_str(), version, json(event)?];
    tables.prepare_cached(sql)?.execute(row).map(drop)
}

pub(super) fn coordination_in(row: &Row<'_>) -> Result<Arc<Coordination>> {
    coordination_of(read(row, 0)?)
}

/// Like [`coordination_in`], without arguments, results and the entries of a history.
fn summary_in(row: &Row<'_>) -> Result<Arc<Coordination>> {
    let json = summaries::of_archived(row.get_ref(0)?.as_str().map_err(invalid)?);
    coordination_of(serde_json::from_str(&json).map_err(invalid)?)
}

fn coordination_of(body: Body) -> Result<Arc<Coordination>> {
    let Body { owner, epoch, order, events_through, records } = body;
    let Some((_, Record::Begin { request, .. })) = records.first() else {
        return Err(invalid(std::io::Error::other("a coordination has no begin record")));
    };
    let request = Arc::clone(request);
    Ok(Arc::new(Coordination { request, owner, epoch, order, records, events_through }))
}

/// Events with `after < position <= through`.
fn events(
    tables: &Connection,
    (after, through): (u64, u64),
    limit: usize,
) -> Result<Vec<StreamEvent>> {
    let sql = "SELECT body FROM events WHERE position > ?1 AND position <= ?2 \
               ORDER BY position LIMIT ?3";
    let mut statement = tables.prepare_cached(sql)?;
    let range = params![signed(after), signed(through), limit_of(limit)];
    let found = statement.query_map(range, |row| read(row, 0))?;
    found.collect()
}

impl NodeArchive {
    /// Looks up a single row.
    fn find<T>(&self, sql: &str, key: &str, read: impl FnOnce(&Row<'_>) -> Result<T>) -> Option<T> {
        self.read(&self.rows, |tables| {
            tables.prepare_cached(sql)?.query_row([key], read).optional()
        })
    }

    /// Reads a limited number of rows.
    fn list<T>(&self, sql: &str, range: impl Params, read: fn(&Row<'_>) -> Result<T>) -> Vec<T> {
        self.read(&self.rows, |tables| {
            tables.prepare_cached(sql)?.query_map(range, read)?.collect()
        })
    }

    /// Visits the rows of a slow query, until `visit` returns false.
    fn scan(&self, sql: &str, range: impl Params, mut visit: impl FnMut(&Row<'_>) -> Result<bool>) {
        self.read(&self.lists, |tables| {
            let mut statement = tables.prepare_cached(sql)?;
            let mut rows = statement.query(range)?;
            while let Some(row) = rows.next()?
                && visit(row)?
            {}
            Ok(())
        });
    }
}

impl Archive for NodeArchive {
    fn failure(&self) -> Option<&str> {
        self.failure.get().map(String::as_str)
    }

    fn coordination(&self, id: &CoordinationId) -> Option<Arc<Coordination>> {
        self.find("SELECT body FROM coordinations WHERE id = ?1", id.as_str(), coordination_in)
    }

    fn decision(&self, id: &CoordinationId) -> Option<Arc<StandingDecision>> {
        let sql = "SELECT body FROM decisions WHERE id = ?1";
        self.find(sql, id.as_str(), |row| read(row, 0)).map(Arc::new)
    }

    fn ended(&self, after: Option<&Ended>, before: Timestamp, limit: usize) -> Vec<Ended> {
        let sql = "SELECT ended, id FROM coordinations WHERE (ended, id) > (?1, ?2) \
                   AND ended < ?3 ORDER BY ended, id LIMIT ?4";
        let (at, id_before) = after.map_or((i64::MIN, ""), |(at, id)| (at.0, id.as_str()));
        let range = params![at, id_before, before.0, limit_of(limit)];
        self.list(sql, range, |row| Ok((Timestamp(row.get(0)?), id(row, 1)?)))
    }

    fn sleepers(&self, after: Option<&Sleeper>, owners: &Owners, limit: usize) -> Vec<Sleeper> {
        let sql = "SELECT asleep, id FROM coordinations INDEXED BY coordinations_asleep \
                   WHERE asleep != '' AND (asleep, id) > (?1, ?2) AND asleep <= ?3 \
                   ORDER BY asleep, id LIMIT ?4";
        let [first, last] = owners;
        let (owner, id_before) = after.map_or((first, ""), |(owner, id)| (owner, id.as_str()));
        let range = params![owner, id_before, last, limit_of(limit)];
        self.list(sql, range, |row| Ok((row.get(0)?, id(row, 1)?)))
    }

    fn visit_latest(
        &self,
        key: Option<RunKey<'_>>,
        until: Option<Timestamp>,
        is_summary: bool,
        visit: &mut dyn FnMut(Arc<Coordination>) -> bool,
    ) {
        let all =
            "SELECT body FROM coordinations WHERE began <= ?1 ORDER BY began DESC, number DESC";
        let by_key = "SELECT c.body FROM run_keys k CROSS JOIN coordinations c \
                      WHERE k.checksum = ?2 AND k.began <= ?1 AND c.number = k.number \
                      AND c.began = k.began ORDER BY k.began DESC, k.number DESC";
        let until = until.map_or(i64::MAX, |until| until.0);
        let decode = if is_summary { summary_in } else { coordination_in };
        let visit = |row: &Row<'_>| Ok(visit(decode(row)?));
        match key {
            Some(RunKey::State(state, store)) => {
                let of_workflow = if store.is_some() { "s.workflow = ?3" } else { "?3 IS NULL" };
                let sql = format!(
                    "SELECT c.body FROM run_states s CROSS JOIN coordinations c \
                     WHERE s.state = ?2 AND {of_workflow} AND s.began <= ?1 AND c.id = s.id \
                     ORDER BY s.began DESC"
                );
                let store = store.map(ToString::to_string);
                self.scan(&sql, params![until, state.as_str(), store], visit);
            }
            Some(key) => self.scan(by_key, params![until, run_index::checksum(key)], visit),
            None => self.scan(all, [until], visit),
        }
    }

    fn visit_since(&self, order: u64, visit: &mut dyn FnMut(Arc<Coordination>)) {
        self.scan("SELECT body FROM coordinations WHERE number > ?1", [signed(order)], |row| {
            visit(coordination_in(row)?);
            Ok(true)
        });
    }

    fn count_states(&self, outdated: &[&str], recent: &[&str]) -> Vec<(TransactionState, u64)> {
        // This is a single statement, because a checkpoint may be written between two.
        let sql = "WITH hops AS (SELECT number, json_extract(body, \
                     '$.records[0][1].request.metadata.\"unanimity.stop\".coordination_id') \
                 AS saga FROM coordinations \
                 WHERE number IN (SELECT number FROM coordinations WHERE instr(id, '~'))), \
             omitted AS (SELECT number FROM coordinations \
                 WHERE id IN (SELECT value FROM json_each(?1)) \
                 UNION SELECT number FROM hops WHERE saga IN (SELECT value FROM json_each(?2)) \
                 OR EXISTS (SELECT 1 FROM coordinations c WHERE c.id = hops.saga)) \
             SELECT state, sum(n) FROM (\
                 SELECT state, count(*) AS n FROM coordinations GROUP BY state \
                 UNION ALL SELECT state, -count(*) FROM coordinations \
                 WHERE number IN omitted GROUP BY state) GROUP BY state";
        let ids = [outdated, recent].map(|ids| serde_json::Value::from(ids).to_string());
        let mut counts = Vec::new();
        self.scan(sql, ids, |row| {
            let state = TransactionState::parse(&row.get::<_, String>(0)?);
            counts.extend(state.zip(Some(unsigned(row.get(1)?))));
            Ok(true)
        });
        counts
    }

    fn count_runs(
        &self,
        query: &CensusQuery,
        is_current: &dyn Fn(&CoordinationId) -> bool,
    ) -> Vec<RunCount> {
        self.read(&self.lists, |tables| run_index::count(tables, query, is_current))
    }

    fn queue_loads(&self) -> Vec<(CoordinationId, QueueLoad)> {
        let sql = "SELECT id, load FROM run_states INDEXED BY run_states_load \
                   WHERE load IS NOT NULL";
        self.list(sql, [], |row| Ok((id(row, 0)?, read(row, 1)?)))
    }

    fn visit_decisions(&self, visit: &mut dyn FnMut(CoordinationId, StandingDecision)) {
        self.scan("SELECT id, body FROM decisions", [], |row| {
            visit(id(row, 0)?, read(row, 1)?);
            Ok(true)
        });
    }

    fn stream_version(&self, stream: &StreamId) -> u64 {
        let sql = "SELECT max(version) FROM events WHERE stream = ?1";
        self.find(sql, stream.as_str(), |row| row.get::<_, Option<i64>>(0))
            .flatten()
            .map_or(0, unsigned)
    }

    fn events(&self, after: u64, through: u64, limit: usize) -> Vec<StreamEvent> {
        self.read(&self.rows, |tables| events(tables, (after, through), limit))
    }

    fn events_of(
        &self,
        stream: &StreamId,
        from: u64,
        through: u64,
        limit: usize,
    ) -> Vec<StreamEvent> {
        let sql = "SELECT body FROM events WHERE stream = ?1 AND version >= ?2 AND position <= ?3 \
                   ORDER BY version LIMIT ?4";
        let range = params![stream.as_str(), signed(from), signed(through), limit_of(limit)];
        self.list(sql, range, |row| read(row, 0))
    }

    fn stream_snapshot(&self, stream: &StreamId) -> Option<Arc<Snapshot>> {
        let sql = "SELECT body FROM stream_snapshots WHERE stream = ?1";
        self.find(sql, stream.as_str(), |row| read(row, 0)).map(Arc::new)
    }

    fn visit_stream_snapshots(&self, visit: &mut dyn FnMut(Snapshot)) {
        self.scan("SELECT body FROM stream_snapshots", [], |row| {
            visit(read(row, 0)?);
            Ok(true)
        });
    }
}
