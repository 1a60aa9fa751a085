//! Commits statements together with the decision row, when the store is the last resource.
//!
//! Nothing is prepared, so `max_prepared_transactions` may be 0. The closing batch inserts the row
//! and commits. It is pipelined after the statements, unless an operation expects a row count,
//! which has to be checked first. If a statement fails, the insert fails too, and the server skips
//! the COMMIT that follows it. The statements and the row therefore commit atomically.
//!
//! Invariants: a rejection is only reported if no COMMIT was sent, or if the server reported that
//! it failed; once COMMIT has been sent, anything other than a response from the server means that
//! the outcome is unknown.

use tokio_postgres::Error;
use tokio_postgres::error::SqlState;

use crate::base::failpoint;
use crate::db::postgres::describe;
use crate::participants::sql::AttemptError;

use super::decision_row::DURABLY;
use super::prepared::{BEFORE_COMMIT, COMMIT};
use super::step::not_kept;
use super::transaction::{
    Closing, Transaction, explain, failed, is_lost, is_stale_plan, roll_back,
};
use super::{Attempt, Lease};

/// Runs the statements and commits them together with `row`, the statement that writes the
/// decision. Leaves the lease clean unless a transaction may still be open on its connection.
pub(super) async fn run(
    attempt: &Attempt<'_>,
    lease: &mut Lease,
    row: &str,
) -> Result<(), AttemptError> {
    let store = attempt.scope.store.as_str();
    let commit = [DURABLY.into(), row.to_owned().into(), COMMIT.into()];
    let closing = Closing::new(BEFORE_COMMIT.map(Into::into).into_iter().chain(commit));
    let transaction = Transaction::of(attempt);
    let expects = attempt.statements.iter().any(|statement| statement.expect_rows.is_some());
    if !expects {
        failpoint::hit("store_deciding", store);
    }
    let answers = transaction.run(lease, None, (!expects).then_some(&closing)).await?;
    // If any of these failed, nothing was committed: the COMMIT either has not been sent yet, or
    // comes after the failed statement.
    for (statement, answer) in attempt.statements.iter().zip(answers.rows) {
        let refusal = match answer {
            Ok(rows) => statement.mismatch(rows).map(AttemptError::Refused),
            // The connection was lost, possibly along with the response to a pipelined COMMIT.
            Err(error) if is_lost(&error) => {
                Some(AttemptError::Unknown(failed(statement, &error).text))
            }
            Err(error) => Some(transaction.statement_failed(lease, statement, &error)),
        };
        if let Some(refusal) = refusal {
            return Err(rolled_back(lease, refusal).await);
        }
    }
    let closed = match answers.closed {
        Some(closed) => closed,
        None => {
            if let Err(late) = transaction.check_time() {
                return Err(rolled_back(lease, late).await);
            }
            failpoint::hit("store_deciding", store);
            answers.before.close(lease.session(), &closing.text()).await
        }
    };
    match closed {
        Ok(()) => {
            lease.mark_clean();
            Ok(())
        }
        Err(error) => {
            let refusal = classify_closing_error(&error)
                .or_blocked(transaction.is_short_wait_timeout(lease, &error));
            Err(rolled_back(lease, refusal).await)
        }
    }
}

/// Classifies an error from the closing batch.
fn classify_closing_error(error: &Error) -> AttemptError {
    let reason = format!("the COMMIT failed: {}", describe(error));
    // A cancellation or shutdown may have arrived just after the commit completed.
    if is_lost(error) || error.code() == Some(&SqlState::QUERY_CANCELED) {
        return AttemptError::Unknown(reason);
    }
    if is_stale_plan(error) {
        return AttemptError::Outdated(reason.into());
    }
    let is_row = error.as_db_error().is_some_and(|db| db.table() == Some("unanimity_decisions"));
    if is_row && error.code() == Some(&SqlState::UNIQUE_VIOLATION) {
        return AttemptError::AlreadyFinished;
    }
    not_kept(error, explain(error, reason))
}

/// Rolls back. If the connection closes instead, the server rolls back automatically, because the
/// COMMIT was either not sent or not executed.
async fn rolled_back(lease: &mut Lease, error: AttemptError) -> AttemptError {
    if !matches!(error, AttemptError::Unknown(_)) {
        roll_back(lease).await;
    }
    error
}
