//! A step's transaction in MySQL.
//!
//! The first batch begins the transaction and reads the operation's barrier rows. The statement
//! then runs, and the last batch writes the rows and commits. If two steps for the same operation
//! run concurrently, the second fails on the rows' primary key and is retried.

use std::fmt::Write as _;

use mysql_async::Conn;

use crate::model::step::{StepAnswer, Work};
use crate::model::value::Value;
use crate::participants::barrier::{self, BarrierState};
use crate::participants::sql::statement::Statement;
use crate::participants::sql::step::{StepError, refused};
use crate::participants::sql::{AttemptError, StepDialect};
use crate::participants::{EndedCoordination, Rows};

use super::execute::{StatementError, execute_statement};
use super::one_phase::{self, CommitError};
use super::text::{
    self, DEADLOCK, DUPLICATE, Failure, INTERRUPTED, LOCK_TIMEOUT, ROW_CHANGED, WRITES_UNAVAILABLE,
    code, column, describe, literal,
};
use super::{FETCH_LOCK_WAIT, Lease, MySql, Scope, StepAttempt};

/// Results are stored as JSON.
pub(crate) const CREATE: &str = "\
CREATE TABLE IF NOT EXISTS unanimity_barrier (
    cluster_id VARBINARY(512) NOT NULL,
    store_name VARBINARY(512) NOT NULL,
    coordination_id VARBINARY(512) NOT NULL,
    operation_id VARBINARY(512) NOT NULL,
    work VARBINARY(16) NOT NULL,
    result LONGBLOB,
    recorded_at TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP,
    PRIMARY KEY (cluster_id, store_name, coordination_id, operation_id, work),
    KEY (recorded_at)
) ENGINE = InnoDB;
";

/// Returns SQL that deletes the rows of finished coordinations, each by its full primary key.
pub(crate) fn clear(scope: &Scope, ended: &[EndedCoordination]) -> String {
    let (cluster, store) = (literal(scope.cluster.as_str()), literal(scope.store.as_str()));
    let mut text = String::new();
    for one in ended {
        let coordination = literal(one.id.as_str());
        for operation in &one.operations {
            for work in [Work::Execute, Work::Compensate] {
                let (operation, work) = (literal(operation), work.as_str());
                // Writing to a String cannot fail.
                let _ = write!(
                    text,
                    "DELETE FROM unanimity_barrier WHERE cluster_id = {cluster} AND store_name = \
                     {store} AND coordination_id = {coordination} AND operation_id = {operation} \
                     AND work = '{work}';"
                );
            }
        }
    }
    text
}

/// Finds a batch of expired rows without locking, and deletes them.
pub(crate) async fn purge(conn: &mut Conn) -> Result<(), Failure> {
    let (days, most) = (barrier::RETENTION.as_secs() / 86_400, barrier::PURGE_BATCH);
    let old = format!("recorded_at < NOW() - INTERVAL {days} DAY");
    let key = ["cluster_id", "store_name", "coordination_id", "operation_id", "work"];
    text::delete_found(conn, "unanimity_barrier", &key, &old, most).await
}

impl StepDialect<Self> for MySql {
    type StepStart = ();

    /// Begins the transaction and reads the barrier rows.
    async fn begin_step(
        step: &StepAttempt<'_>,
        lease: &mut Lease,
    ) -> Result<(BarrierState, ()), StepError> {
        let rows = format!(";{}", step.select_rows());
        let answers = match one_phase::begin(lease, step.left, step.statements(), &rows).await {
            Ok(answers) => answers,
            Err(Failure { error, .. }) => {
                let message = format!("{} failed: {}", step.name(), describe(&error));
                if error.is_fatal() {
                    step.store.pool.drop_idle();
                    return Err(StepError::Retry(barrier::away(message)));
                }
                one_phase::roll_back(lease).await;
                return Err(StepError::Final(barrier::retryable_failure(message)));
            }
        };
        let mut state = BarrierState::default();
        for row in &answers {
            state.add_row(&column(row, 0).unwrap_or_default(), column(row, 1).as_deref());
        }
        Ok((state, ()))
    }

    /// Executes the statement. Returns the number of affected rows, and the returned rows, if any.
    async fn execute_step(
        step: &StepAttempt<'_>,
        lease: &mut Lease,
        statement: &Statement<'_>,
    ) -> Result<(u64, Option<Vec<Value>>), StepError> {
        let session = lease.session();
        let engines = &step.store.dialect.engines;
        let checked = engines.check(session, std::slice::from_ref(statement)).await;
        checked.map_err(|error| match error {
            AttemptError::Refused(reason) => {
                refused(reason.map(|it| barrier::prefix_compensation(step.call, it)))
            }
            error => {
                let message = format!("{} failed: {}", step.name(), error.reason());
                StepError::Final(barrier::retryable_failure(message))
            }
        })?;
        let executed = execute_statement(session, statement, barrier::RESULT_ROWS_MAX + 1).await;
        let executed = executed.map_err(|error| StepError::Final(classify_error(step, &error)))?;
        Ok((executed.touched, executed.rows.map(named)))
    }

    /// Writes the barrier rows and commits.
    async fn commit_step(
        step: &StepAttempt<'_>,
        lease: &mut Lease,
        (): &(),
        rows: &[String],
    ) -> Result<(), StepError> {
        let rows: Vec<&str> = rows.iter().map(String::as_str).collect();
        match one_phase::commit(lease, &rows).await {
            Ok(()) => Ok(()),
            Err(CommitError::Unknown(what)) => Err(StepError::Final(barrier::unknown(what))),
            Err(CommitError::Failed(failure)) => {
                one_phase::roll_back(lease).await;
                let answer = classify_error(step, &StatementError::Failed(failure.error));
                // Another caller ran the step concurrently. The retry will read its row.
                let is_row = failure.at < rows.len();
                Err(if is_row { StepError::Retry(answer) } else { StepError::Final(answer) })
            }
        }
    }

    async fn roll_back(lease: &mut Lease) -> &'static str {
        one_phase::roll_back(lease).await
    }

    async fn purge_steps(lease: &mut Lease) -> Result<(), String> {
        let session = lease.session();
        session.set(FETCH_LOCK_WAIT, false).await?;
        Ok(purge(&mut session.conn).await?)
    }
}

/// Returns the response for a step that failed before anything was committed.
fn classify_error(step: &StepAttempt<'_>, error: &StatementError) -> StepAnswer {
    let message = error.explain().map(|reason| format!("{} {reason}", step.name()));
    let StatementError::Failed(error) = error else { return barrier::failed(message) };
    match code(error) {
        Some(code) if WRITES_UNAVAILABLE.contains(&code) => barrier::away(message),
        None | Some(LOCK_TIMEOUT | DEADLOCK | INTERRUPTED | ROW_CHANGED) => {
            barrier::conflicted(message)
        }
        Some(DUPLICATE) if step.is_commit_sent() => barrier::conflicted(message.text),
        Some(_) => barrier::failed(message),
    }
}

pub(crate) fn named(rows: Rows) -> Vec<Value> {
    let Rows { columns, rows, .. } = rows;
    let name = |row: Vec<Value>| {
        Value::Map(columns.iter().map(|name| name.as_str().into()).zip(row).collect())
    };
    rows.into_iter().map(name).collect()
}
