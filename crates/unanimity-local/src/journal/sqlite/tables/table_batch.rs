//! Applies ("projects") log records to the tables, in batches.
//!
//! The tables are complete up to the watermark. A coordination's row is written with its current
//! state, which may include later records, so the batches that contain those records need not write
//! it again. If another process has written to the tables since the last batch, the rows and
//! records are rewritten, because that process may have replaced them with an older state.
//! Invariants: a batch and its watermark are written in one transaction; writing a batch twice, or
//! after another process has, changes nothing; up to the watermark, the records of open
//! coordinations are in `journal_log` (for a run, only its changes of owner), so that segments
//! can be removed.
//!
//! The rows of `distributed_locks`, which let users see the locks of open coordinations.
//! The lock manager never reads them. The table writer inserts them, so a coordination that
//! finishes before it runs gets no rows. Invariants: a coordination's rows are deleted when its end
//! record is applied; a row keeps the fencing token from the begin record, even if recovery has
//! reacquired the lock.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use rusqlite::{Connection, OptionalExtension as _, Transaction, TransactionBehavior, params};

use super::argument_rows::{self, Move};
use super::{event_table, operation_table, run_table, table};
use crate::journal::StoredCoordination;
use crate::journal::progress::error_message;
use crate::journal::row::{self, RequestColumns};
use crate::journal::sqlite::error::{Result, StorageError};
use crate::journal::sqlite::log::{self, LogEntry};
use crate::journal::sqlite::streams::AppendedEvents;
use crate::journal::sqlite::view::{OpenRecord, Summary, View};
use crate::journal::{results, runs};
use crate::model::ids::CoordinationId;
use crate::model::lock::LockId;
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::workflow::run::Kept;
use crate::protocol::lock_plan::recorded_locks;

/// Builds the statement that writes a coordination's row, with one optional column.
macro_rules! upsert_sql {
    ($column:literal, $value:literal, $update:literal) => {
        concat!(
            "INSERT INTO coordination_transactions (
                coordination_id, coordination_type, participating_stores, operations, state,
                timeout_seconds, consistency_level, metadata, created_at, updated_at, completed_at,
                error_message, owner, epoch, timeout_us, decision, reason_code, reason_message,
                outcome, stores_summary, steps_summary, bytes",
            $column,
            ") VALUES (
                ?1,?2,?3,?4,?5,?6,?7,?8,?9,?10,?11,?12,?13,?14,?15,?16,?17,?18,?19,?20,?21,?22",
            $value,
            ") ON CONFLICT (coordination_id) DO UPDATE SET
                state = excluded.state, updated_at = excluded.updated_at,
                completed_at = excluded.completed_at, error_message = excluded.error_message,
                owner = excluded.owner, epoch = excluded.epoch, decision = excluded.decision,
                reason_code = excluded.reason_code, reason_message = excluded.reason_message,
                outcome = excluded.outcome, stores_summary = excluded.stores_summary,
                steps_summary = excluded.steps_summary",
            $update
        )
    };
}

const UPSERT: &str = upsert_sql!("", "", "");
const UPSERT_WITH_OPERATIONS: &str =
    upsert_sql!(", operation_rows", ",?23", ", operation_rows = excluded.operation_rows");

/// The optional parts of the schema that a file has.
#[derive(Clone, Copy)]
struct Layout {
    has_runs: bool,
    has_operations_view: bool,
}

/// The coordinations and events to write in one transaction.
pub(crate) struct TableBatch {
    /// The watermark of the previous batch, if this process wrote it. This batch then contains only
    /// the changes since.
    after: Option<i64>,
    watermark: i64,
    events: Vec<Arc<AppendedEvents>>,
    coordinations: Vec<ProjectedCoordination>,
}

/// The result of writing a batch.
pub(crate) struct Projected {
    /// The position up to which the tables are complete. Another process may have set it.
    pub(crate) watermark: i64,
    /// The coordinations whose rows are now current, each with the position of its latest record.
    /// Empty if nothing was written because another process has written to the tables.
    pub(crate) rows: Vec<(CoordinationId, i64)>,
}

/// The rows to write for one coordination.
struct ProjectedCoordination {
    id: CoordinationId,
    /// The position of its latest record.
    last_position: i64,
    /// Whether its row already reflects that record.
    has_row: bool,
    summary: Summary,
    /// The positions of records that can be deleted from `journal_log`, if present, because the
    /// coordination has finished or is sleeping.
    positions: Vec<i64>,
    /// The records of an open coordination up to the watermark.
    open_records: Vec<LogEntry>,
    /// The positions of its results up to the watermark, by step, if its row may omit them.
    result_positions: HashMap<usize, i64>,
    /// The history records and messages of a workflow run, as far as its row counts them.
    run_records: Vec<(Timestamp, Record)>,
    /// What a run keeps as of the watermark. Another process may still write an older row than
    /// this one, but none that is older than the watermark.
    kept: Option<Kept>,
}

impl TableBatch {
    /// Builds the next batch of unapplied records, or returns `None` if the tables are complete.
    /// The batch has at most `bytes_max` bytes, unless its first record is larger.
    pub(crate) fn next(view: &View, records_max: usize, bytes_max: usize) -> Option<Self> {
        let mut seen =
            HashSet::with_capacity_and_hasher(records_max, foldhash::fast::RandomState::default());
        let mut ids = Vec::with_capacity(records_max);
        let after = view.own_watermark();
        let (mut watermark, mut bytes) = (None, 0);
        for record in view.unprojected().take(records_max) {
            bytes += record.bytes;
            if bytes > bytes_max && watermark.is_some() {
                break;
            }
            watermark = Some(record.position);
            if seen.insert(&record.id) {
                ids.push(&record.id);
            }
        }
        let watermark = watermark?;
        let coordinations = ids.into_iter().filter_map(|id| {
            let cached = view.get(id)?;
            // If so, the tables already contain the earlier records.
            let complete = after.filter(|_| view.row_position(cached).is_some());
            let is_known = |open: &OpenRecord| complete.is_some_and(|at| open.position <= at);
            let known = cached.records.partition_point(is_known);
            let records = cached.records[known..].iter();
            let records = records.take_while(|open| open.position <= watermark);
            let open_records = records.map(|open| LogEntry {
                position: open.position,
                id: id.clone(),
                epoch: open.epoch,
                at: open.at,
                record: open.record.clone(),
            });
            let written = view.row_position(cached).unwrap_or(0);
            let run_records = cached.run_records.iter().filter(|it| it.position > written);
            let applied = cached.run_records.iter().take_while(|it| it.position <= watermark);
            let kept = applied.filter_map(|it| it.record.kept()).last();
            let run_records = run_records.filter(|it| {
                kept.zip(runs::key_of(&it.record))
                    .is_none_or(|(kept, key)| runs::is_kept(kept, key))
            });
            let result_positions = cached
                .records
                .iter()
                .take_while(|open| open.position <= watermark)
                .filter_map(|open| Some((results::step_of(&open.record)?, open.position)));
            Some(ProjectedCoordination {
                kept,
                result_positions: result_positions.collect(),
                run_records: run_records.map(|it| (it.at, it.record.clone())).collect(),
                id: id.clone(),
                last_position: cached.last_position(),
                has_row: view.row_position(cached) == Some(cached.last_position()),
                summary: cached.summary.clone(),
                positions: if cached.is_finished_or_asleep() {
                    cached.positions.clone()
                } else {
                    Vec::new()
                },
                open_records: open_records.collect(),
            })
        });
        let events = view.events().up_to(watermark);
        Some(Self { after, watermark, events, coordinations: coordinations.collect() })
    }

    /// The position up to which the tables will be complete.
    pub(crate) fn watermark(&self) -> i64 {
        self.watermark
    }

    /// The number of coordinations.
    pub(crate) fn len(&self) -> usize {
        self.coordinations.len()
    }

    /// Writes and commits the batch.
    pub(crate) fn write(&self, connection: &mut Connection) -> Result<Projected> {
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let projected = self.apply(&transaction)?;
        transaction.commit()?;
        Ok(projected)
    }

    /// Like [`Self::write`], but does not commit.
    pub(crate) fn apply(&self, transaction: &Transaction<'_>) -> Result<Projected> {
        let before = log::watermark(transaction)?;
        if before >= self.watermark || self.after.is_some_and(|after| after != before) {
            return Ok(Projected { watermark: before, rows: Vec::new() });
        }
        if self.coordinations.iter().any(ProjectedCoordination::is_asleep) {
            table::index_sleepers(transaction)?;
        }
        // The log is the authority: a power failure may have undone the creation of the tables.
        if self.coordinations.iter().any(|it| !it.run_records.is_empty()) {
            run_table::create_in(transaction)?;
        }
        let layout = Layout {
            has_runs: run_table::exist(transaction)?,
            has_operations_view: operation_table::is_view(transaction)?,
        };
        let mut rows = Vec::with_capacity(self.coordinations.len());
        for coordination in &self.coordinations {
            coordination.write(transaction, before, layout)?;
            if let Some(kept) = coordination.kept {
                run_table::trim(transaction, &coordination.id, kept)?;
            }
            rows.push((coordination.id.clone(), coordination.last_position));
        }
        for appended in self.events.iter().filter(|appended| appended.log_position > before) {
            event_table::insert(transaction, appended)?;
        }
        log::set_watermark(transaction, self.watermark)?;
        Ok(Projected { watermark: self.watermark, rows })
    }
}

impl ProjectedCoordination {
    fn is_asleep(&self) -> bool {
        matches!(&self.summary, Summary::Unpacked(stored) if stored.is_asleep())
    }

    /// Encodes the request for a new row. An existing row keeps its own, unless its arguments move.
    fn request_columns(
        &self,
        connection: &Connection,
        stored: &StoredCoordination,
        layout: Layout,
    ) -> Result<RequestColumns> {
        let request = &*stored.request;
        let encode = |request: &CoordinationRequest| {
            RequestColumns::of(request, true).map_err(|error| serialize_error(&error))
        };
        if !request.is_large() {
            return encode(request);
        }
        let update = || argument_rows::update(connection, stored, &self.run_records);
        let columns = match layout.has_runs.then(update).transpose()?.flatten() {
            Some(Move::Out) => encode(&request.without_arguments())?,
            Some(Move::Back) => encode(request)?,
            None if table::exists(connection, &self.id)? => {
                let bodies = vec![String::new(); request.operations.len()];
                return Ok(RequestColumns { bodies, ..RequestColumns::default() });
            }
            None => return encode(request),
        };
        let sql = "UPDATE coordination_transactions SET operations = ?2, metadata = ?3, bytes = ?4 \
                   WHERE coordination_id = ?1";
        let row = params![self.id.as_str(), columns.operations, columns.metadata, columns.bytes];
        connection.prepare_cached(sql)?.execute(row)?;
        Ok(columns)
    }

    fn write(&self, transaction: &Transaction<'_>, before: i64, layout: Layout) -> Result<()> {
        // Another process has written the final row, and may have removed it since.
        let is_applied = self.positions.last().is_some_and(|last| *last <= before);
        if is_applied || (self.has_row && self.open_records.is_empty()) {
            return Ok(());
        }
        let stored = &*self.summary.get();
        if !self.has_row {
            let columns = self.request_columns(transaction, stored, layout)?;
            reusing_pages(transaction, &stored.request, || {
                upsert(transaction, stored, (&columns, &self.result_positions), layout)
            })?;
            if layout.has_runs {
                run_table::index(transaction, stored)?;
            }
        }
        for (at, record) in &self.run_records {
            run_table::insert(transaction, &self.id, *at, record)?;
        }
        for entry in &self.open_records {
            log::insert_row(transaction, &stored.owner, entry)?;
            if let Record::Begin { locks, .. } = &entry.record
                && entry.position > before
            {
                write_locks(transaction, stored, locks)?;
            }
        }
        if self.positions.first().is_some_and(|first| *first <= before) {
            remove_locks(transaction, stored)?;
        }
        let kept = self.positions.partition_point(|position| *position <= before);
        log::delete_rows(transaction, &self.positions[..kept])
    }
}

/// Updates a row without its binary data, and then puts that back into the pages that it had.
/// SQLite would write the new row before it frees the old one, so the file would grow by a copy.
fn reusing_pages(
    connection: &Connection,
    request: &CoordinationRequest,
    update: impl FnOnce() -> Result<()>,
) -> Result<()> {
    if request.is_workflow_run() || !request.is_large() {
        return update();
    }
    let id = request.id.as_str();
    let select = "SELECT bytes FROM coordination_transactions \
                  WHERE coordination_id = ?1 AND length(bytes) > 0";
    let bytes: Option<Vec<u8>> =
        connection.prepare_cached(select)?.query_row([id], |row| row.get(0)).optional()?;
    let Some(bytes) = bytes else { return update() };
    let set = "UPDATE coordination_transactions SET bytes = ?2 WHERE coordination_id = ?1";
    connection.prepare_cached(set)?.execute(params![id, rusqlite::types::Null])?;
    update()?;
    connection.prepare_cached(set)?.execute(params![id, bytes])?;
    Ok(())
}

fn json<T: serde::Serialize>(value: &T) -> Result<String> {
    serde_json::to_string(value).map_err(|error| serialize_error(&error))
}

fn serialize_error(error: &serde_json::Error) -> StorageError {
    StorageError::Corrupt(format!("cannot serialize a row: {error}"))
}

fn upsert(
    connection: &Connection,
    stored: &StoredCoordination,
    (columns, result_positions): (&RequestColumns, &HashMap<usize, i64>),
    layout: Layout,
) -> Result<()> {
    let request = &stored.request;
    let timeout_us = i64::try_from(request.timeout.as_micros()).unwrap_or(i64::MAX);
    let values = params![
        request.id.as_str(),
        request.kind.as_str(),
        json(&request.stores)?,
        columns.operations,
        stored.state.as_str(),
        timeout_us.saturating_add(999_999) / 1_000_000,
        request.consistency.as_str(),
        columns.metadata,
        stored.created_at.to_rfc3339(),
        stored.updated_at.to_rfc3339(),
        stored.completed_at.map(Timestamp::to_rfc3339),
        error_message(stored),
        stored.owner.as_str(),
        stored.epoch,
        timeout_us,
        stored.decision.map(crate::model::outcome::Decision::as_str),
        stored.reason.as_ref().map(|reason| reason.code.as_str()),
        stored.reason.as_ref().map(|reason| reason.message.as_str()),
        stored.outcome.as_ref().map(json).transpose()?,
        row::stores_summary(stored).map_err(|error| serialize_error(&error))?,
        row::steps_summary(stored, |step| result_positions.get(&step).copied())
            .map_err(|error| serialize_error(&error))?,
        columns.bytes,
    ];
    if layout.has_operations_view {
        let operations = operation_table::encode(stored).map_err(|it| serialize_error(&it))?;
        let values = [values, params![operations]].concat();
        return Ok(connection
            .prepare_cached(UPSERT_WITH_OPERATIONS)?
            .execute(&*values)
            .map(drop)?);
    }
    connection.prepare_cached(UPSERT)?.execute(values)?;
    operation_table::upsert(connection, stored, &columns.bodies)
}

/// The column requires an expiry time, but these locks are held until their coordination finishes.
const NEVER: &str = "9999-12-31T23:59:59.999999+00:00";

/// Inserts the locks of a begin record. `tokens` is in the order of the request's locks.
fn write_locks(connection: &Connection, stored: &StoredCoordination, tokens: &[u64]) -> Result<()> {
    let mut statement = connection.prepare_cached(
        "INSERT OR REPLACE INTO distributed_locks (lock_id, resource_id, lock_type, holder_id, \
             coordination_id, acquired_at, expires_at, renewed_at, metadata) \
         VALUES (?1, ?2, ?3, ?4, ?4, ?5, ?6, ?5, ?7)",
    )?;
    let acquired_at = stored.created_at.to_rfc3339();
    for (lock, token) in recorded_locks(&stored.request, tokens.len()).iter().zip(tokens) {
        statement.execute(params![
            LockId::new(&lock.resource, lock.mode, *token).as_str(),
            lock.resource.as_str(),
            lock.mode.as_str(),
            stored.request.id.as_str(),
            acquired_at,
            NEVER,
            format!("{{\"fencing_token\":{token}}}"),
        ])?;
    }
    Ok(())
}

/// Deletes the rows of a finished coordination.
fn remove_locks(connection: &Connection, stored: &StoredCoordination) -> Result<()> {
    connection
        .prepare_cached("DELETE FROM distributed_locks WHERE coordination_id = ?1")?
        .execute([stored.request.id.as_str()])?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::sqlite::{self as database, Location};
    use crate::journal::sqlite::JournalOptions;
    use crate::journal::test_kit::{id, request};
    use crate::model::ids::InstanceId;
    use crate::model::step::Work;

    #[test]
    fn each_record_of_an_open_coordination_is_written_once_and_its_row_too() {
        let options = JournalOptions::default().open_options();
        let mut tables = database::open_writer(&Location::Memory, &options).unwrap();
        let mut view = View::load(&tables).unwrap();
        let owner = InstanceId::new("one").unwrap();
        let begin = Record::Begin {
            request: request("long"),
            owner,
            epoch: 1,
            locks: Vec::new(),
            stores: Vec::new(),
        };
        let started = |attempt| Record::StepStarted { step: 0, work: Work::Execute, attempt };
        let records = std::iter::once(begin).chain((1..100).map(started));
        for (position, record) in (1..).zip(records) {
            view.add_record((position, 100), &id("long"), 1, Timestamp(position), &record);
        }
        let (mut records, mut rows, mut portions) = (0, 0, 0);
        while let Some(portion) = TableBatch::next(&view, 1_000, 1_000) {
            let coordination = &portion.coordinations[0];
            records += coordination.open_records.len();
            rows += usize::from(!coordination.has_row);
            portions += 1;
            view.projected(&portion.write(&mut tables).unwrap());
        }
        assert!(portions > 9, "{portions}");
        assert_eq!((records, rows), (100, 1));
        let count = |table: &str| -> i64 {
            let sql = format!("SELECT count(*) FROM {table}");
            tables.query_row(&sql, [], |row| row.get(0)).unwrap()
        };
        assert_eq!((count("journal_log"), count("coordination_transactions")), (100, 1));
    }
}
