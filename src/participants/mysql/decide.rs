//! Commits statements together with the decision row, when the store is the last resource.
//!
//! Nothing is prepared. Invariant: a rejection is only reported if no commit was sent, or if the
//! server confirmed that nothing was committed. Otherwise the outcome is unknown.

use crate::base::failpoint;
use crate::participants::sql::AttemptError;
use crate::participants::sql::statement::refused;

use super::execute::{StatementError, execute_for};
use super::one_phase::{self, CommitError};
use super::text::{DUPLICATE, code, describe, is_outage, literal};
use super::{Attempt, Lease, fencing};

/// Runs the statements and commits them together with `row`, the statement that writes the
/// decision. Leaves the lease clean unless a transaction may still be open on its connection.
pub(super) async fn run(
    attempt: &Attempt<'_>,
    lease: &mut Lease,
    row: &str,
) -> Result<(), AttemptError> {
    let mut ended = commit(attempt, lease, row).await;
    if let Err(AttemptError::Refused(reason)) = &mut ended {
        reason.push_str(one_phase::roll_back(lease).await);
        if !attempt.call.fences.is_empty() {
            let session = lease.session();
            fencing::delete_tickets(&mut session.conn, &literal(&session.name)).await;
        }
    }
    ended
}

async fn commit(attempt: &Attempt<'_>, lease: &mut Lease, row: &str) -> Result<(), AttemptError> {
    begin(attempt, lease).await?;
    let session = lease.session();
    for statement in attempt.statements {
        let executed = execute_for(attempt.call, session, statement).await;
        let refusal = match executed {
            Ok(touched) => statement.mismatch(touched),
            Err(StatementError::Failed(error)) if is_outage(&error) => {
                let reason = StatementError::Failed(error).reason();
                return Err(AttemptError::Outage(refused(statement.operation, &reason)));
            }
            Err(error) => Some(refused(statement.operation, &error.reason())),
        };
        if let Some(reason) = refusal {
            return Err(AttemptError::Refused(reason));
        }
    }
    failpoint::hit("store_deciding", attempt.scope.store.as_str());
    one_phase::commit(lease, &[row]).await.map_err(|unclosed| match unclosed {
        CommitError::Unknown(reason) => AttemptError::Unknown(reason),
        CommitError::Failed(failure) if code(&failure.error) == Some(DUPLICATE) => {
            AttemptError::AlreadyFinished
        }
        CommitError::Failed(failure) if is_outage(&failure.error) => {
            AttemptError::Outage(describe(&failure.error))
        }
        CommitError::Failed(failure) => {
            AttemptError::Refused(format!("the COMMIT failed: {}", describe(&failure.error)))
        }
    })
}

async fn begin(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<(), AttemptError> {
    let fences = &attempt.call.fences;
    let session = lease.session();
    attempt.store.dialect.engines.check(session, attempt.statements).await?;
    let holder = literal(&session.name);
    if !fences.is_empty() {
        let settings = session.settings(attempt.left(), false);
        fencing::issue_tickets(&mut session.conn, &settings, fences, &holder).await?;
    }
    let statements = attempt.statements.iter().map(|statement| statement.text);
    let opened = one_phase::begin(lease, attempt.left(), statements, "").await;
    opened.map_err(|failure| AttemptError::Disconnected(describe(&failure.error)))?;
    if fences.is_empty() {
        return Ok(());
    }
    let redeemed = fencing::redeem_tickets(&mut lease.session().conn, fences, &holder).await;
    redeemed.map_err(AttemptError::Refused)
}
