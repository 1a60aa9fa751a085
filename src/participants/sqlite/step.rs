//! Steps in a SQLite file. One SQLite transaction applies an operation and writes its barrier row.
//!
//! See `barrier.rs` for the rules. A step takes the writer lock like a prepare, but releases it
//! immediately. Invariants: no step runs while a transaction is prepared in the file, whether by
//! this process or a dead one; uncommitted work is rolled back before the response is sent.

use rusqlite::{Connection, ErrorCode, params};

use super::schema::Owner;
use super::statement::{self as statement, ExecuteError, Statement};
use super::writer::{Writer, is_busy};
use crate::base::failpoint;
use crate::db::sqlite::forget_last_rowid;
use crate::model::step::{StepAnswer, Work};
use crate::model::value::Value;
use crate::participants::barrier::{self, BarrierState, StepAction};
use crate::participants::sql::statement::has_returning;
use crate::participants::{EndedCoordination, ExecuteCall, ParticipantError};

impl Writer {
    /// Runs a step while holding the writer lock. Returns `None` if the request must wait.
    pub(super) fn step(&mut self, call: &ExecuteCall) -> Option<StepAnswer> {
        match self.is_unblocked() {
            Err(error) => return Some(self.classify_error(&error)),
            Ok(false) => return None,
            Ok(true) => {}
        }
        failpoint::hit("store_step", self.owner.store.as_str());
        let done = self.step_in_transaction(call);
        self.roll_back();
        match done {
            Ok(answer) => Some(answer),
            Err(error) if is_busy(&error) => {
                self.blocked_by_other_program();
                None
            }
            Err(error) => Some(self.classify_error(&error)),
        }
    }

    /// The response for an error that occurred before anything was committed. A full disk is a
    /// transient condition.
    fn classify_error(&self, error: &rusqlite::Error) -> StepAnswer {
        let message = self.describe(error);
        match error.sqlite_error_code() {
            Some(ErrorCode::DiskFull) => barrier::away(message),
            _ => barrier::retryable_failure(message),
        }
    }

    /// Runs the entire step, including the commit. An error means that the step had no effect. The
    /// caller must roll back any transaction that is left open.
    fn step_in_transaction(&mut self, call: &ExecuteCall) -> rusqlite::Result<StepAnswer> {
        self.connection.execute_batch("BEGIN IMMEDIATE")?;
        let state = read(&self.connection, &self.owner, call)?;
        let (after, answer) = match state.action(call.work) {
            StepAction::Answer(answer) => return Ok(answer),
            StepAction::RecordEmpty => {
                (BarrierState::never_executed(), barrier::done(&Value::Null))
            }
            StepAction::Perform => match perform(&self.connection, call, &state) {
                Ok(result) => {
                    let answer = barrier::done(&result);
                    (state.with(call.work, result), answer)
                }
                Err(error) => return self.not_performed(call, error),
            },
        };
        // A trigger's RAISE(ROLLBACK) may have ended the transaction.
        if self.connection.is_autocommit() {
            let name = barrier::describe_work(call);
            return Ok(barrier::failed(format!("{name}: the statement ended the transaction")));
        }
        if let Err(what) = write(&self.connection, &self.owner, call, &after)? {
            return Ok(barrier::failed(format!("{}: {what}", barrier::describe_work(call))));
        }
        self.purge_periodically()?;
        failpoint::hit("store_step_done", self.owner.store.as_str());
        self.commit_step(call, answer)
    }

    fn not_performed(
        &self,
        call: &ExecuteCall,
        error: PerformError,
    ) -> rusqlite::Result<StepAnswer> {
        let name = barrier::describe_work(call);
        match error {
            PerformError::Refused(what) => Ok(barrier::failed(format!("{name} {what}"))),
            PerformError::Sqlite(error) if is_temporary(&error) => Err(error),
            PerformError::Sqlite(error) => {
                Ok(barrier::failed(format!("{name}: {}", self.describe(&error))))
            }
        }
    }

    fn commit_step(&self, call: &ExecuteCall, answer: StepAnswer) -> rusqlite::Result<StepAnswer> {
        match self.connection.execute_batch("COMMIT") {
            Ok(()) => {
                failpoint::hit("store_step_committed", self.owner.store.as_str());
                Ok(answer)
            }
            Err(error) if is_busy(&error) => Err(error),
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
                let what = self.describe(&error);
                Ok(barrier::failed(format!("{}: {what}", barrier::describe_work(call))))
            }
            // The commit may or may not have reached the disk. Reading the row resolves this.
            Err(error) => Ok(barrier::unknown(self.describe(&error))),
        }
    }

    /// Deletes all rows of finished coordinations while holding the writer lock. Returns `None` if
    /// the request must wait.
    pub(super) fn clear(
        &mut self,
        ended: &[EndedCoordination],
    ) -> Option<Result<(), ParticipantError>> {
        let explain = |what: String| Some(Err(ParticipantError::new(what)));
        match self.is_unblocked() {
            Err(error) => return explain(self.describe(&error)),
            Ok(false) => return None,
            Ok(true) => {}
        }
        let cleared = self.clear_in_transaction(ended);
        self.roll_back();
        match cleared {
            Ok(()) => Some(Ok(())),
            Err(error) if is_busy(&error) => {
                self.blocked_by_other_program();
                None
            }
            Err(error) => explain(self.describe(&error)),
        }
    }

    fn clear_in_transaction(&self, ended: &[EndedCoordination]) -> rusqlite::Result<()> {
        let (cluster, store) = (self.owner.cluster.as_str(), self.owner.store.as_str());
        self.connection.execute_batch("BEGIN IMMEDIATE")?;
        for one in ended {
            let id = one.id.as_str();
            self.connection
                .prepare_cached(
                    "DELETE FROM unanimity_barrier
                     WHERE cluster_id = ? AND store_name = ? AND coordination_id = ?",
                )?
                .execute([cluster, store, id])?;
            self.connection
                .prepare_cached(
                    "DELETE FROM unanimity_applied
                     WHERE cluster_id = ? AND store_name = ? AND transaction_id = ?",
                )?
                .execute([cluster, store, id])?;
            self.connection
                .prepare_cached(
                    "DELETE FROM unanimity_decisions WHERE cluster_id = ? AND coordination_id = ?",
                )?
                .execute([cluster, id])?;
        }
        self.connection.execute_batch("COMMIT")
    }

    fn purge_periodically(&mut self) -> rusqlite::Result<()> {
        self.steps += 1;
        if self.steps < barrier::PURGE_EVERY {
            return Ok(());
        }
        self.steps = 0;
        purge(&self.connection)
    }

    /// Purges expired rows while holding the writer lock. Errors are only logged, because leftover
    /// rows are harmless.
    pub(super) fn purge_at_start(&self) {
        if let Err(error) = purge(&self.connection) {
            tracing::debug!(%error, "could not purge old rows from unanimity_barrier");
        }
    }
}

/// Why an operation was not performed.
enum PerformError {
    Refused(String),
    Sqlite(rusqlite::Error),
}

impl From<rusqlite::Error> for PerformError {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(error)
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

fn perform(
    connection: &Connection,
    call: &ExecuteCall,
    state: &BarrierState,
) -> Result<Value, PerformError> {
    let operation = match state.operation(call) {
        Ok(Some(operation)) => operation,
        Ok(None) => return Ok(Value::Null),
        Err(what) => return Err(PerformError::Refused(what)),
    };
    let statement = statement::read_statement(&operation).map_err(PerformError::Refused)?;
    run(connection, &statement)
}

/// Runs a statement, and returns its result.
fn run(connection: &Connection, statement: &Statement) -> Result<Value, PerformError> {
    forget_last_rowid(connection);
    let has_rows = statement.executions().len() == 1 || has_returning(&statement.text);
    let rows_max = if has_rows { barrier::RESULT_ROWS_MAX + 1 } else { 0 };
    let refused = |what| PerformError::Refused(format!("was rejected: {what}"));
    let (affected, rows) = match statement::execute(connection, statement, rows_max, false) {
        Ok((affected, rows)) => (affected, rows.filter(|_| has_rows)),
        Err(ExecuteError::Failed(error)) => return Err(error.into()),
        Err(ExecuteError::Invalid(what)) => return Err(refused(what)),
    };
    if rows.as_ref().is_some_and(|rows| rows.len() > barrier::RESULT_ROWS_MAX) {
        return Err(refused(barrier::too_many_rows()));
    }
    if let Some(expected) = statement.expect_rows.filter(|expected| *expected != affected) {
        return Err(PerformError::Refused(format!(
            "affected {affected} rows, but expect_rows is {expected}"
        )));
    }
    statement::drop_temporary(connection, std::slice::from_ref(statement))?;
    Ok(barrier::sql_result(affected, rows))
}

fn key<'a>(owner: &'a Owner, call: &'a ExecuteCall) -> [&'a str; 4] {
    let (cluster, store) = (owner.cluster.as_str(), owner.store.as_str());
    [cluster, store, call.id().as_str(), &call.operation().id]
}

/// Reads the barrier rows of an operation.
fn read(
    connection: &Connection,
    owner: &Owner,
    call: &ExecuteCall,
) -> rusqlite::Result<BarrierState> {
    let mut statement = connection.prepare_cached(
        "SELECT work, result FROM unanimity_barrier WHERE cluster_id = ? AND store_name = ?
             AND coordination_id = ? AND operation_id = ?",
    )?;
    let mut rows = statement.query(key(owner, call))?;
    let mut state = BarrierState::default();
    while let Some(row) = rows.next()? {
        let (work, result): (String, Option<String>) = (row.get(0)?, row.get(1)?);
        state.add_row(&work, result.as_deref());
    }
    Ok(state)
}

/// Writes the missing barrier rows. The inner error explains why a result cannot be stored.
fn write(
    connection: &Connection,
    owner: &Owner,
    call: &ExecuteCall,
    state: &BarrierState,
) -> rusqlite::Result<Result<(), String>> {
    let mut statement = connection.prepare_cached(
        "INSERT INTO unanimity_barrier (cluster_id, store_name, coordination_id, operation_id, work,
             result, recorded_at)
         VALUES (?, ?, ?, ?, ?, ?, strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now'))
         ON CONFLICT DO NOTHING",
    )?;
    let [cluster, store, coordination, operation] = key(owner, call);
    for (work, result) in state.rows() {
        let result = match result.map(barrier::encode).transpose() {
            Ok(result) => result,
            Err(what) => return Ok(Err(what)),
        };
        let work: &str = Work::as_str(work);
        statement.execute(params![cluster, store, coordination, operation, work, result])?;
    }
    Ok(Ok(()))
}

/// Deletes a batch of expired rows. The first rows of the table are the oldest.
fn purge(connection: &Connection) -> rusqlite::Result<()> {
    let days = barrier::RETENTION.as_secs() / 86_400;
    connection
        .prepare_cached(
            "DELETE FROM unanimity_barrier WHERE rowid IN
                 (SELECT rowid FROM unanimity_barrier ORDER BY rowid LIMIT ?)
             AND recorded_at < strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now', ?)",
        )?
        .execute(params![barrier::PURGE_BATCH, format!("-{days} days")])
        .map(drop)
}
