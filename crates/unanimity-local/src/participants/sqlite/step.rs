//! Steps in a SQLite file. One SQLite transaction applies an operation and writes its barrier row.
//!
//! See `barrier.rs` for the rules. A step takes the writer lock like a prepare, but releases it
//! immediately. Invariants: no step runs while a transaction is prepared in the file, whether by
//! this process or a dead one; uncommitted work is rolled back before the response is sent.

use rusqlite::{Connection, ErrorCode};

use super::schema::CLEAR;
use super::statement;
use super::statement::WorkError;
use super::writer::{Writer, is_busy, is_violation};
use crate::base::failpoint;
use crate::db::sqlite::forget_last_rowid;
use crate::model::failure::Explanation;
use crate::model::operation::Operation;
use crate::model::step::StepAnswer;
use crate::model::value::Value;
use crate::participants::barrier::{self, BarrierState};
use crate::participants::sql::statement::has_returning;
use crate::participants::{EndedCoordination, ExecuteCall, ParticipantError};

const SELECT: &str = "SELECT work, result FROM unanimity_barrier
    WHERE cluster_id = ? AND store_name = ? AND coordination_id = ? AND operation_id = ?";
const INSERT: &str = "INSERT INTO unanimity_barrier
    (cluster_id, store_name, coordination_id, operation_id, work, result, recorded_at)
    VALUES (?, ?, ?, ?, ?, ?, strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now')) ON CONFLICT DO NOTHING";
/// The first rows of the table are the oldest.
const PURGE: &str = "DELETE FROM unanimity_barrier
    WHERE rowid IN (SELECT rowid FROM unanimity_barrier ORDER BY rowid LIMIT ?)
    AND recorded_at < strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now', ?)";

impl Writer {
    /// Runs a step while holding the writer lock. Returns `None` if the request must wait.
    pub(super) fn step(&mut self, call: &ExecuteCall) -> Option<StepAnswer> {
        let done = self.immediately(|writer| writer.step_in_transaction(call))?;
        Some(done.unwrap_or_else(|error| match error.sqlite_error_code() {
            // A full disk is a transient condition.
            Some(ErrorCode::DiskFull) => barrier::away(self.explain(&error)),
            _ => barrier::retryable_failure(self.explain(&error)),
        }))
    }

    /// Runs the entire step, including the commit. An error means that the step had no effect.
    fn step_in_transaction(&mut self, call: &ExecuteCall) -> rusqlite::Result<StepAnswer> {
        let named = |what: Explanation, separator: &str| {
            barrier::failed(what.map(|it| [barrier::describe_work(call), it].join(separator)))
        };
        let failed = |what| named(what, ": ");
        failpoint::hit("store_step", self.owner.store.as_str());
        self.connection.execute_batch("BEGIN IMMEDIATE")?;
        let state = self.barrier_state(call)?;
        let result = match state.plan(call) {
            Err(answer) => return Ok(answer),
            Ok(None) => Value::Null,
            Ok(Some(operation)) => match run(&self.connection, &operation) {
                Ok(result) => result,
                Err(WorkError::Refused(what)) => return Ok(named(what, " ")),
                Err(WorkError::Sqlite(error)) if is_temporary(&error) => return Err(error),
                Err(WorkError::Sqlite(error)) => return Ok(failed(self.explain(&error))),
            },
        };
        // A trigger's RAISE(ROLLBACK) may have ended the transaction.
        if self.connection.is_autocommit() {
            return Ok(failed("the statement ended the transaction".into()));
        }
        let rows = match state.new_rows(call, &result) {
            Ok(rows) => rows,
            Err(answer) => return Ok(answer),
        };
        let [cluster, store, id] = self.key(call.id());
        for (work, json) in rows {
            self.execute(INSERT, (cluster, store, id, &call.operation().id, work.as_str(), json))?;
        }
        self.steps = (self.steps + 1) % barrier::PURGE_EVERY;
        if self.steps == 0 {
            self.purge()?;
        }
        failpoint::hit("store_step_done", self.owner.store.as_str());
        match self.connection.execute_batch("COMMIT") {
            Ok(()) => {
                failpoint::hit("store_step_committed", self.owner.store.as_str());
                Ok(StepAnswer::Done { result })
            }
            Err(error) if is_busy(&error) => Err(error),
            Err(error) if is_violation(&error) => Ok(failed(self.explain(&error))),
            // The commit may or may not have reached the disk. Reading the row resolves this.
            Err(error) => Ok(barrier::unknown(self.describe(&error))),
        }
    }

    /// Reads the barrier rows of an operation.
    fn barrier_state(&self, call: &ExecuteCall) -> rusqlite::Result<BarrierState> {
        let [cluster, store, id] = self.key(call.id());
        let mut statement = self.connection.prepare_cached(SELECT)?;
        let mut rows = statement.query((cluster, store, id, &call.operation().id))?;
        let mut state = BarrierState::default();
        while let Some(row) = rows.next()? {
            let (work, result): (String, Option<String>) = (row.get(0)?, row.get(1)?);
            state.add_row(&work, result.as_deref());
        }
        Ok(state)
    }

    /// Deletes a batch of expired rows.
    fn purge(&self) -> rusqlite::Result<()> {
        let days = barrier::RETENTION.as_secs() / 86_400;
        self.execute(PURGE, (barrier::PURGE_BATCH, format!("-{days} days")))
    }

    /// Deletes all rows of finished coordinations while holding the writer lock. Returns `None` if
    /// the request must wait.
    pub(super) fn clear(
        &mut self,
        ended: &[EndedCoordination],
    ) -> Option<Result<(), ParticipantError>> {
        let cleared = self.immediately(|writer| {
            writer.connection.execute_batch("BEGIN IMMEDIATE")?;
            for one in ended {
                CLEAR.iter().try_for_each(|text| writer.execute(text, writer.key(&one.id)))?;
            }
            writer.connection.execute_batch("COMMIT")
        })?;
        Some(cleared.map_err(|error| ParticipantError::new(self.describe(&error))))
    }

    /// Purges expired rows while holding the writer lock. Errors are only logged, because leftover
    /// rows are harmless.
    pub(super) fn purge_at_start(&self) {
        if let Err(error) = self.purge() {
            tracing::debug!(%error, "could not purge old rows from unanimity_barrier");
        }
    }
}

/// Whether a retry may succeed.
fn is_temporary(error: &rusqlite::Error) -> bool {
    let passing = [
        ErrorCode::DatabaseBusy,
        ErrorCode::DatabaseLocked,
        ErrorCode::DiskFull,
        ErrorCode::OutOfMemory,
        ErrorCode::SystemIoFailure,
        ErrorCode::OperationInterrupted,
    ];
    error.sqlite_error_code().is_some_and(|code| passing.contains(&code))
}

/// Runs a statement, and returns its result.
fn run(connection: &Connection, operation: &Operation) -> Result<Value, WorkError> {
    let statement =
        &statement::read_statement(operation).map_err(|it| WorkError::Refused(it.into()))?;
    forget_last_rowid(connection);
    let has_rows = statement.executions().len() == 1 || has_returning(&statement.text);
    let rows_max = if has_rows { barrier::RESULT_ROWS_MAX + 1 } else { 0 };
    let refused = |what: String| WorkError::Refused(format!("was rejected: {what}").into());
    let (affected, rows) = match statement::execute(connection, statement, rows_max, false) {
        Ok((affected, rows)) => (affected, rows.filter(|_| has_rows)),
        Err(WorkError::Refused(what)) => return Err(refused(what.text)),
        Err(error) => return Err(error),
    };
    if rows.as_ref().is_some_and(|rows| rows.len() > barrier::RESULT_ROWS_MAX) {
        return Err(refused(barrier::too_many_rows()));
    }
    if let Some(expected) = statement.expect_rows.filter(|expected| *expected != affected) {
        return Err(WorkError::Refused(statement::mismatch(affected, expected)));
    }
    statement::drop_temporary(connection, std::slice::from_ref(statement))?;
    Ok(barrier::sql_result(affected, rows))
}
