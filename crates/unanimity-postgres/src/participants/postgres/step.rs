//! A step's transaction in PostgreSQL.
//!
//! The first batch begins the transaction, takes a transaction-level advisory lock on the
//! operation's name, and reads its barrier rows. The statement then runs, and any session settings
//! that it changed are restored (see `transaction`). The last batch writes the rows and commits.
//! The lock serializes steps of the same operation. If a transaction's snapshot predates the lock
//! (under REPEATABLE READ), it fails on the rows' primary key.

use tokio_postgres::Error;
use tokio_postgres::error::SqlState;

use crate::db::postgres::{confirm_visible_sql, describe, rows_of};
use crate::model::failure::Explanation;
use crate::model::step::TransientCause;
use crate::model::value::Value;
use crate::participants::barrier::{self, BarrierState, StepAction};
use crate::participants::sql::AttemptError;
use crate::participants::sql::StepDialect;
use crate::participants::sql::statement::{Statement, has_returning};
use crate::participants::sql::step::{StepError, refused};

use super::client::Client;
use super::decision_row::DURABLY;
use super::declarations::{Declarations, infer_or_declare, is_inference_error};
use super::descriptions::Description;
use super::executions::{Executions, value_rows};
use super::prepared::{BEFORE_COMMIT, FORGET_IDS};
use super::returning::{self, ReadError};
use super::statement::literal;
use super::transaction::{SHOW, SessionSnapshot, explain, is_lost, roll_back};
use super::{Lease, Postgres, StepAttempt};

/// The table that holds the barrier rows.
pub(super) const TABLE: &str = "unanimity_barrier";

/// Creates the table of barrier rows.
pub const CREATE: &str = barrier::CREATE_IN_POSTGRES;

/// Deletes a batch of expired rows.
pub(super) async fn purge(client: &Client) -> Result<(), Error> {
    let (days, most) = (barrier::RETENTION.as_secs() / 86_400, barrier::PURGE_BATCH);
    let text = format!(
        "DELETE FROM unanimity_barrier WHERE ctid = ANY (ARRAY (SELECT ctid FROM \
         unanimity_barrier WHERE recorded_at < now() - interval '{days} days' LIMIT {most}))"
    );
    super::marker::run(client, &text).await
}

impl StepDialect<Self> for Postgres {
    type StepStart = SessionSnapshot;

    /// Begins the transaction, waits for this operation's other steps, and reads the barrier rows.
    async fn begin_step(
        step: &StepAttempt<'_>,
        lease: &mut Lease,
    ) -> Result<(BarrierState, SessionSnapshot), StepError> {
        let session = lease.session();
        let forget = if session.forgets_ids(step.statements()) { FORGET_IDS } else { "" };
        let text = format!(
            "BEGIN;{};{forget};{};{}{SHOW};\
             SELECT pg_advisory_xact_lock(hashtextextended({}, 0));{}",
            session.client.own_path,
            session.timeouts(step.left),
            session.keeping_timeouts(),
            literal(&lock_name(step)),
            step.select_rows()
        );
        let answers = match session.client.simple_query(&text).await {
            Ok(answers) => answers,
            Err(error) if is_lost(&error) => {
                return Err(StepError::Retry(barrier::away(describe_failure(step, &error))));
            }
            Err(error) => {
                roll_back(lease).await;
                return Err(classify(step, &error));
            }
        };
        let before = SessionSnapshot::read(session, step.left, answers.iter());
        let mut state = BarrierState::default();
        // The other queries return rows with a single column.
        for row in rows_of(&answers).filter(|row| row.len() == 2) {
            state.add_row(row.get(0).unwrap_or_default(), row.get(1));
        }
        if matches!(state.action(step.call.work), StepAction::Answer(_)) {
            confirm_rows(step, lease).await?;
        }
        Ok((state, before))
    }

    /// Executes the statement. Returns the number of affected rows, and the returned rows, if any.
    async fn execute_step(
        step: &StepAttempt<'_>,
        lease: &mut Lease,
        statement: &Statement<'_>,
    ) -> Result<(u64, Option<Vec<Value>>), StepError> {
        let (name, failed) = (step.name(), |error: Error| classify(step, &error));
        let client = &lease.session().client;
        let description = if step.is_retry {
            infer_or_declare(client, statement.text, statement.parameters).await.map_err(failed)?
        } else {
            Description::fetch(client, statement.text).await.map_err(|error| {
                match classify(step, &error) {
                    StepError::Final(answer) if is_inference_error(&error) => {
                        StepError::Retry(answer)
                    }
                    other => other,
                }
            })?
        };
        let (rows, mut declarations) =
            (value_rows(statement, &description), Declarations::default());
        let declared = declarations.describe(client, statement.text, &description, &rows).await;
        let declared = declared.map_err(failed)?;
        // The parsed statement is dropped before the transaction ends, so using it is safe even
        // behind a pooler.
        let bound = Executions::bind(statement, &description, &declared, true)
            .map_err(|reason| refused(format!("{name} {reason}")))?;
        if bound.columns.is_empty() || bound.is_many() && !has_returning(statement.text) {
            return Ok((bound.execute(client).await.map_err(failed)?, None));
        }
        match returning::query(client, &bound, barrier::RESULT_ROWS_MAX + 1).await {
            Ok((touched, rows)) => Ok((touched, Some(rows))),
            Err(ReadError::Failed(error)) => Err(failed(error)),
            Err(ReadError::Unreadable(reason)) => {
                Err(refused(format!("{name} was rejected: {reason}")))
            }
        }
    }

    /// Writes the barrier rows and commits.
    async fn commit_step(
        step: &StepAttempt<'_>,
        lease: &mut Lease,
        before: &SessionSnapshot,
        rows: &[String],
    ) -> Result<(), StepError> {
        let text = format!("{};{DURABLY};{};COMMIT", BEFORE_COMMIT.join(";"), rows.join(";"));
        let closed = before.close(lease.session(), &text).await;
        let Err(error) = closed else {
            lease.mark_clean();
            return Ok(());
        };
        roll_back(lease).await;
        // A cancellation or shutdown may have arrived just after the commit.
        if is_lost(&error) || error.code() == Some(&SqlState::QUERY_CANCELED) {
            let what = format!("the COMMIT was interrupted: {}", describe(&error));
            return Err(StepError::Final(barrier::unknown(what)));
        }
        Err(classify(step, &error))
    }

    async fn roll_back(lease: &mut Lease) -> &'static str {
        roll_back(lease).await;
        ""
    }

    async fn purge_steps(lease: &mut Lease) -> Result<(), String> {
        purge(&lease.session().client).await.map_err(|error| describe(&error))
    }
}

/// Waits until the barrier rows are durable, before a repeated step responds with their result.
async fn confirm_rows(step: &StepAttempt<'_>, lease: &mut Lease) -> Result<(), StepError> {
    let confirm = confirm_visible_sql(
        "INSERT INTO unanimity_barrier VALUES ('', '', pg_backend_pid(), '', 'execute')",
    );
    let timeouts = lease.session().timeouts(step.left);
    let own_path = &lease.session().client.own_path;
    let text = format!("{DURABLY};{confirm};COMMIT;BEGIN;{own_path};{timeouts}");
    let Err(error) = lease.session().client.batch_execute(&text).await else { return Ok(()) };
    roll_back(lease).await;
    let message = describe_failure(step, &error);
    Err(StepError::Final(barrier::unknown(message)))
}

/// Classifies a server error that occurred before anything was committed.
fn classify(step: &StepAttempt<'_>, error: &Error) -> StepError {
    let message = describe_failure(step, error);
    let Some(code) = error.code() else { return StepError::Final(barrier::away(message)) };
    let is_ours = error.as_db_error().is_some_and(|db| db.table() == Some(TABLE));
    let is_ours = is_ours && *code == SqlState::UNIQUE_VIOLATION;
    StepError::Final(match transient_cause(code) {
        _ if is_ours => barrier::conflicted(message.text),
        Some(TransientCause::Unreachable) => barrier::away(message),
        Some(_) => barrier::conflicted(message),
        // The statement may be just as slow next time, so this counts as an attempt.
        None if *code == SqlState::QUERY_CANCELED => barrier::retryable_failure(message),
        None => barrier::failed(message),
    })
}

fn describe_failure(step: &StepAttempt<'_>, error: &Error) -> Explanation {
    explain(error, format!("{} failed: {}", step.name(), describe(error)))
}

/// The name of the operation's lock. Operations whose names hash to the same value wait for each
/// other, which is harmless.
fn lock_name(step: &StepAttempt<'_>) -> String {
    let (cluster, store) = (step.scope.cluster.as_str(), step.scope.store.as_str());
    format!("unanimity {cluster} {store} {} {}", step.call.id(), step.call.operation().id)
}

/// Returns the transient cause of an error, if it has one. Either the server is unavailable (lost
/// connection, insufficient resources, shutdown, standby), or there is a conflict with another
/// transaction (serialization failure, deadlock, lock timeout).
fn transient_cause(code: &SqlState) -> Option<TransientCause> {
    let others = [SqlState::LOCK_NOT_AVAILABLE, SqlState::OBJECT_IN_USE];
    match code.code().get(..2).unwrap_or_default() {
        _ if *code == SqlState::QUERY_CANCELED => None,
        "08" | "53" | "57" => Some(TransientCause::Unreachable),
        _ if *code == SqlState::READ_ONLY_SQL_TRANSACTION => Some(TransientCause::Unreachable),
        "40" => Some(TransientCause::Conflict),
        _ => others.contains(code).then_some(TransientCause::Conflict),
    }
}

/// Classifies an error after which nothing was kept, like that of a step.
pub(super) fn not_kept(error: &Error, reason: Explanation) -> AttemptError {
    match error.code().and_then(transient_cause) {
        Some(TransientCause::Unreachable) => AttemptError::Outage(reason),
        _ => AttemptError::Refused(reason),
    }
}
