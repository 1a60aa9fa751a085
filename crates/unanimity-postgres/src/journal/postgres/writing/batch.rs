//! Writes a batch of records in one round trip, passing one array per column.
//!
//! The parameters follow the order of `unanimity_journal_write` in
//! `db/migrations/postgres_journal`. Invariant: the server writes the batch atomically, and writes
//! nothing if any row is not in the state that its change expects. The only exception is a begin
//! whose stream versions do not match, which is skipped.

use std::time::Duration;

use futures_util::future::join;

use super::events::EventColumns;
use super::operations::{OperationColumns, OperationRows, ProgressColumns};
use super::statement::{self, Column, Composition, Prepared};
use super::tails::TailColumns;
use super::validation::RowChange;
use crate::base::clock::now;
use crate::db::postgres::consensus_log;
use crate::journal::postgres::changes::{buckets_of, has_foreign};
use crate::journal::postgres::error::{Connection, Result, StorageError};
use crate::journal::postgres::run_table::RunColumns;
use crate::journal::postgres::table::get;
use crate::journal::postgres::values::{Timestamptz, text_array, token_array, without_nul};
use crate::journal::progress::error_message;
use crate::journal::row::{self, RequestColumns};
use crate::journal::{Answer, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::request::CoordinationType;
use crate::protocol::lock_block::{is_ticket, ticket_in, tombstones_against};

/// Up to this many changes, the function's own cost is a large part of a batch's.
const SMALL_BATCH_MAX: usize = 4;
/// A row that has changed more recently cannot have been taken over, removed and replaced since.
const REPLACED_AFTER: Duration = Duration::from_secs(1);

/// A begin either commits before its ticket is revoked, or sees the tombstone. The lock is taken in
/// a separate statement, because the batch needs a snapshot from after it.
const USING_TICKETS: &str =
    "SELECT pg_advisory_xact_lock_shared('coordination_transactions'::regclass::oid::int, -1)";
const REVOKING_TICKETS: &str =
    "SELECT pg_advisory_xact_lock('coordination_transactions'::regclass::oid::int, -1)";

/// The statements that write a batch.
pub(crate) struct Statements {
    /// Whether the session has a `lock_timeout`.
    pub(crate) limits_lock_waits: bool,
    has_events: bool,
    prepared: Prepared,
}

/// Prepares the most general statement, which fails if the tables cannot be used.
pub(crate) async fn prepare(connection: &Connection, has_events: bool) -> Result<Statements> {
    let (prepared, batch) = (Prepared::default(), Batch::default());
    prepared.get(connection, &batch.compose()).await?;
    Ok(Statements { limits_lock_waits: false, has_events, prepared })
}

/// What the server reports about a batch.
#[derive(Default)]
pub(crate) struct Written {
    /// The response to each begin that appends events. Rejected begins are not written.
    pub(crate) appended: Vec<(CoordinationId, Answer)>,
    /// The result for each tail, in order.
    pub(crate) tails: Vec<String>,
    /// Whether the batch begins a change while another process has an open one.
    pub(crate) has_foreign_changes: bool,
}

/// Writes the changes, and rows of `consensus_log`. `has_runs` says whether the tables of runs are
/// in use.
pub(crate) async fn write(
    connection: &Connection,
    statements: &Statements,
    (changes, decisions): (&[RowChange], Option<&consensus_log::Columns>),
    has_runs: bool,
    is_in_transaction: bool,
    deadline: Option<Timestamptz>,
) -> Result<Written> {
    let has_only_runs = changes.iter().all(|change| change.stored.run.is_some());
    // Behind a pooler, only a function keeps its plans.
    let is_small = changes.len() <= SMALL_BATCH_MAX
        && !connection.is_pooled()
        && changes.iter().all(|change| change.stored.run.is_none());
    let mut batch = Batch { has_runs, has_only_runs, is_small, decisions, ..Batch::default() };
    for RowChange { stored, operations, .. } in changes.iter().filter(|it| it.before.is_none()) {
        if *operations == OperationRows::Missing {
            batch.without_operations.push(stored.request.id.as_str());
        }
        for tombstone in tombstones_against(&stored.request, stored.created_at) {
            batch.not_erased.extend([stored.request.id.to_string(), tombstone.to_string()]);
        }
        if is_ticket(&stored.request.id) {
            batch.ticket_lock = Some(REVOKING_TICKETS);
        } else if ticket_in(&stored.request).is_some() {
            batch.ticket_lock.get_or_insert(USING_TICKETS);
        }
    }
    batch.deadline = deadline;
    if let Some(lock) = batch.ticket_lock.take_if(|_| is_in_transaction) {
        connection.batch_execute(lock).await?;
    }
    write_batch(connection, statements, batch, changes.iter()).await
}

/// Writes coordinations moved from another journal. Their events are written separately.
pub(crate) async fn write_moved<'a>(
    connection: &Connection,
    statements: &Statements,
    changes: impl Iterator<Item = &'a RowChange>,
) -> Result<()> {
    let batch = Batch { is_moved: true, has_runs: true, ..Batch::default() };
    write_batch(connection, statements, batch, changes).await.map(drop)
}

async fn write_batch<'a>(
    connection: &Connection,
    statements: &Statements,
    mut batch: Batch<'a>,
    changes: impl Iterator<Item = &'a RowChange>,
) -> Result<Written> {
    for change in changes {
        batch.push(change)?;
    }
    if !batch.events.is_empty() && !statements.has_events {
        return Err(StorageError::InvalidData("it has no event tables".to_owned()));
    }
    batch.buckets.sort_unstable();
    batch.buckets.dedup();
    let composition = batch.compose();
    let statement = statements.prepared.get(connection, &composition).await?;
    // It shares the round trip, but needs a snapshot from after the locks.
    let check = async {
        !batch.buckets.is_empty() && has_foreign(connection, batch.begins.begun_by[0]).await
    };
    let write = async {
        match batch.ticket_lock {
            Some(lock) => connection.query_after(lock, &statement, &composition.parameters).await,
            None => connection.query(&statement, &composition.parameters).await,
        }
    };
    let (rows, has_foreign_changes) =
        if connection.is_pooled() { (write.await, check.await) } else { join(write, check).await };
    let (rows, mut written) = (rows?, Written { has_foreign_changes, ..Written::default() });
    if let Some((row, column)) = rows.first().zip(composition.column_of(&statement::TAILS)) {
        written.tails = get(row, column)?;
    }
    let of_events = [&statement::EVENTS, &statement::ONE_EVENT];
    let column = of_events.into_iter().find_map(|it| composition.column_of(it));
    if let Some((row, column)) = rows.first().zip(column) {
        written.appended = batch.events.answers(&get::<Vec<i64>>(row, column)?)?;
    }
    Ok(written)
}

#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
struct Batch<'a> {
    begins: BeginColumns<'a>,
    buckets: Vec<i32>,
    not_erased: Vec<String>,
    without_operations: Vec<&'a str>,
    /// The ids and the owners of the rows that may have been replaced.
    old_rows: (Vec<&'a str>, Vec<&'a str>),
    ticket_lock: Option<&'static str>,
    deadline: Option<Timestamptz>,
    begun: StateColumns<'a>,
    changed: StateColumns<'a>,
    versions_before: Vec<i64>,
    records: RecordColumns<'a>,
    /// The operations that are written with their begin, and those that follow it.
    operations: OperationColumns<'a>,
    late_operations: OperationColumns<'a>,
    changed_progress: ProgressColumns<'a>,
    bytes: ByteColumns<'a>,
    events: EventColumns<'a>,
    /// Whether these come from another journal, with their results, and their events are written.
    is_moved: bool,
    has_runs: bool,
    has_only_runs: bool,
    /// Whether it has only a few changes, none of them to a run.
    is_small: bool,
    decisions: Option<&'a consensus_log::Columns>,
    runs: RunColumns<'a>,
    tails: TailColumns<'a>,
    /// The coordinations that had records after their begin, and are now finished.
    ended: Vec<&'a str>,
    /// Whether a row changes in more than its version, its time and its summary of steps.
    has_new_state: bool,
    /// Whether a begin comes with further records of its coordination.
    has_begun_records: bool,
}

/// Binary data stored outside the JSON, for the few coordinations that have any.
#[derive(Default)]
struct ByteColumns<'a> {
    ids: Vec<&'a str>,
    contents: Vec<Vec<u8>>,
}

/// Columns that are written once, with the begin.
#[derive(Default)]
struct BeginColumns<'a> {
    kinds: Vec<&'static str>,
    stores: Vec<String>,
    operations: Vec<String>,
    consistencies: Vec<&'static str>,
    metadata: Vec<String>,
    created: Vec<Timestamptz>,
    begun_by: Vec<&'a str>,
    begun_epochs: Vec<i32>,
    timeouts: Vec<i64>,
    locks: Vec<String>,
}

/// Columns that change with a coordination's state.
#[derive(Default)]
struct StateColumns<'a> {
    ids: Vec<&'a str>,
    versions: Vec<i64>,
    names: Vec<&'static str>,
    updated: Vec<Timestamptz>,
    completed: Vec<Option<Timestamptz>>,
    errors: Vec<Option<String>>,
    owners: Vec<&'a str>,
    epochs: Vec<i32>,
    decisions: Vec<Option<&'static str>>,
    reason_codes: Vec<Option<String>>,
    reason_messages: Vec<Option<String>>,
    outcomes: Vec<Option<String>>,
    stores: Vec<String>,
    steps: Vec<String>,
}

#[derive(Default)]
struct RecordColumns<'a> {
    ids: Vec<&'a str>,
    versions: Vec<i64>,
    epochs: Vec<i32>,
    kinds: Vec<&'static str>,
    at: Vec<Timestamptz>,
    bodies: Vec<&'a str>,
}

fn json<T: serde::Serialize + ?Sized>(value: &T) -> Result<String> {
    serde_json::to_string(value).map_err(|error| invalid(&error))
}

fn invalid(error: &serde_json::Error) -> StorageError {
    StorageError::InvalidData(error.to_string())
}

fn signed(number: u32) -> i32 {
    i32::try_from(number).unwrap_or(i32::MAX)
}

/// Whether a change leaves alone all columns that [`statement::CONTINUED`] does not set.
fn has_same_state(before: &StoredCoordination, after: &StoredCoordination) -> bool {
    (before.state, before.epoch, before.decision) == (after.state, after.epoch, after.decision)
        && (&before.owner, &before.reason) == (&after.owner, &after.reason)
        && after.completed_at.is_none()
}

impl<'a> Batch<'a> {
    fn push(&mut self, change: &'a RowChange) -> Result<()> {
        let (stored, leaves_out_results) = (&change.stored, !self.is_moved);
        match &change.before {
            None => {
                let request = &*stored.request;
                let columns = RequestColumns::of(request, true);
                let columns = columns.map_err(|error| invalid(&error))?;
                // Lists cannot read a request with binary data without these rows.
                let has_bytes = columns.bytes.is_some();
                if change.operations == OperationRows::WithBegin || change.is_last || has_bytes {
                    self.operations.push(stored, columns.bodies);
                }
                if let Some(bytes) = columns.bytes {
                    self.bytes.ids.push(request.id.as_str());
                    self.bytes.contents.push(bytes);
                }
                self.buckets.extend(buckets_of(request));
                self.has_begun_records |= !change.records.is_empty();
                self.begins.push(change, (columns.operations, columns.metadata));
                self.begun.push(stored, change.version, leaves_out_results)?;
                if request.kind == CoordinationType::EventSourcing && !self.is_moved {
                    self.events.push(stored)?;
                }
            }
            Some(_) if change.is_tail => self.tails.push(change)?,
            Some(before) => {
                self.has_new_state |= !has_same_state(before, stored);
                if change.is_ended() && change.version_before > 1 {
                    self.ended.push(stored.request.id.as_str());
                }
                self.versions_before.push(change.version_before);
                if now().since(before.updated_at) >= REPLACED_AFTER {
                    self.old_rows.0.push(before.request.id.as_str());
                    self.old_rows.1.push(before.owner.as_str());
                }
                self.changed.push(stored, change.version, leaves_out_results)?;
                // In two-phase commit, the operation results only arrive with the end record.
                let has_progress = change.is_ended() || !stored.steps.is_empty();
                if change.is_last && change.operations != OperationRows::WithBegin {
                    self.late_operations.push_encoded(stored)?;
                } else if has_progress && change.operations != OperationRows::Missing {
                    self.changed_progress.push(stored, Some(before));
                }
            }
        }
        if stored.run.is_some() || (self.has_runs && stored.request.is_workflow_run()) {
            self.runs.push(change);
        }
        if !change.is_ended() {
            self.records.push(change);
        }
        Ok(())
    }

    fn compose(&self) -> Composition<'_> {
        let mut parts = Composition::default();
        let begun = self.begins.parameters(&self.begun);
        let changes = self.changed.parameters(&self.versions_before);
        let (records, progress) = (self.records.parameters(), self.changed_progress.parameters());
        let operations = self.operations.parameters();
        let (has_begins, has_changes) = (!self.begun.ids.is_empty(), !self.changed.ids.is_empty());
        let (has_bytes, has_events) = (!self.bytes.ids.is_empty(), !self.events.is_empty());
        parts.add(!self.buckets.is_empty(), &statement::KEY_LOCKS, &[&self.buckets]);
        parts.add(!self.not_erased.is_empty(), &statement::NOT_ERASED, &[&self.not_erased]);
        let new_ids = &self.without_operations;
        parts.add(!new_ids.is_empty(), &statement::NO_OPERATIONS, &[new_ids]);
        let (old_ids, old_owners) = &self.old_rows;
        parts.add(!old_ids.is_empty(), &statement::SAME_OWNERS, &[old_ids, old_owners]);
        let has_records = !self.records.ids.is_empty();
        // The rows of a rejected append are deleted before the clauses without a result run.
        let needs_function =
            has_bytes || has_events && (self.has_begun_records || !self.operations.is_empty());
        if (self.has_only_runs && !has_records || self.is_small) && !needs_function {
            let (changed, known) = (&self.changed, &self.versions_before);
            let few: [&dyn Column; 5] =
                [&changed.ids, known, &changed.versions, &changed.updated, &changed.steps];
            let is_continued = self.has_only_runs && !self.has_new_state;
            parts.has_single_rows =
                [&self.begun.ids, &changed.ids, &self.records.ids].iter().all(|it| it.len() <= 1);
            parts.add_rows(has_begins, &statement::BEGUN, &begun);
            parts.add_rows(has_changes && !is_continued, &statement::CHANGED, &changes);
            parts.add_rows(has_changes && is_continued, &statement::CONTINUED, &few);
            parts.add_rows(has_records, &statement::RECORDS, &records);
            parts.add(!self.operations.is_empty(), &statement::OPERATIONS, &operations);
            parts.add(!self.changed_progress.is_empty(), &statement::PROGRESS, &progress);
            parts.add(!self.ended.is_empty(), &statement::ENDED, &[&self.ended]);
        } else {
            let rows = [&begun[..], &changes, &records].concat().into_iter().map(Column::array);
            let all: Vec<_> = rows.chain(operations).chain(progress).collect();
            parts.add(true, &statement::ANY_ROWS, &all);
        }
        // After the rows, because the function may wait for its tables.
        parts.add(self.deadline.is_some(), &statement::IN_TIME, &[&self.deadline]);
        let late = &self.late_operations;
        parts.add(!late.is_empty(), &statement::LATE_OPERATIONS, &late.parameters());
        parts.add(has_bytes, &statement::BYTES, &[&self.bytes.ids, &self.bytes.contents]);
        if let Some(decisions) = self.decisions {
            parts.add(true, &statement::DECISIONS, &decisions.parameters());
        }
        self.runs.add_to(&mut parts);
        // These block other writers until the commit, so they come last.
        parts.add(!self.tails.is_empty(), &statement::TAILS, &self.tails.parameters());
        self.events.add_to(&mut parts, self.is_small);
        parts
    }
}

impl<'a> BeginColumns<'a> {
    #[rustfmt::skip]
    fn parameters<'b>(&'b self, state: &'b StateColumns<'_>) -> [&'b dyn Column; 24] {
        [
            &state.ids, &self.kinds, &self.stores, &self.operations, &state.names,
            &self.consistencies, &self.metadata, &self.created, &state.updated, &state.completed,
            &state.errors, &state.versions, &state.owners, &state.epochs, &self.begun_by,
            &self.begun_epochs, &self.timeouts, &self.locks, &state.decisions,
            &state.reason_codes, &state.reason_messages, &state.outcomes, &state.stores,
            &state.steps,
        ]
    }

    fn push(&mut self, change: &'a RowChange, (operations, metadata): (String, String)) {
        let (stored, request) = (&change.stored, &*change.stored.request);
        self.kinds.push(request.kind.as_str());
        self.stores.push(text_array(&request.stores));
        self.operations.push(operations);
        self.consistencies.push(request.consistency.as_str());
        self.metadata.push(metadata);
        self.created.push(Timestamptz(stored.created_at));
        self.begun_by.push(change.begun_by.as_str());
        self.begun_epochs.push(signed(change.begun_epoch));
        self.timeouts.push(i64::try_from(request.timeout.as_micros()).unwrap_or(i64::MAX / 2));
        self.locks.push(token_array(&stored.locks, &change.stores));
    }
}

impl<'a> StateColumns<'a> {
    #[rustfmt::skip]
    fn parameters<'b>(&'b self, versions_before: &'b dyn Column) -> [&'b dyn Column; 15] {
        [
            &self.ids, versions_before, &self.versions, &self.names, &self.updated,
            &self.completed, &self.errors, &self.owners, &self.epochs, &self.decisions,
            &self.reason_codes, &self.reason_messages, &self.outcomes, &self.stores, &self.steps,
        ]
    }

    fn push(
        &mut self,
        stored: &'a StoredCoordination,
        version: i64,
        leaves_out_results: bool,
    ) -> Result<()> {
        let reason = stored.reason.as_ref();
        self.ids.push(stored.request.id.as_str());
        self.versions.push(version);
        self.names.push(stored.state.as_str());
        self.updated.push(Timestamptz(stored.updated_at));
        self.completed.push(stored.completed_at.map(Timestamptz));
        self.errors.push(error_message(stored).map(without_nul));
        self.owners.push(stored.owner.as_str());
        self.epochs.push(signed(stored.epoch));
        self.decisions.push(stored.decision.map(Decision::as_str));
        self.reason_codes.push(reason.map(|reason| without_nul(&reason.code)));
        self.reason_messages.push(reason.map(|reason| without_nul(&reason.message)));
        self.outcomes.push(stored.outcome.as_ref().map(json).transpose()?);
        self.stores.push(row::stores_summary(stored).map_err(|error| invalid(&error))?);
        // The records are found by the id of their coordination, so they need no place.
        let steps = row::steps_summary(stored, |_| leaves_out_results.then_some(0));
        self.steps.push(steps.map_err(|error| invalid(&error))?);
        Ok(())
    }
}

impl<'a> RecordColumns<'a> {
    #[rustfmt::skip]
    fn parameters(&self) -> [&dyn Column; 6] {
        [
            &self.ids, &self.versions, &self.epochs, &self.kinds, &self.at, &self.bodies,
        ]
    }

    fn push(&mut self, change: &'a RowChange) {
        for row in &change.records {
            self.ids.push(change.stored.request.id.as_str());
            self.versions.push(row.version);
            self.epochs.push(signed(row.epoch));
            self.kinds.push(row.kind);
            self.at.push(Timestamptz(row.at));
            self.bodies.push(&row.body);
        }
    }
}
