//! Runs statements that appear to be reads in a read-only transaction.

use crate::participants::sql::AttemptError;
use crate::participants::sql::statement::refused;

use super::execute::{StatementError, execute_statement};
use super::text::{self, READ_ONLY_TRANSACTION, code};
use super::{Attempt, Lease, Session, fencing};

/// Runs the reads. If locks are held, checks afterwards that no later holder has acquired them.
/// Returns false if a statement turns out to write.
pub(super) async fn run(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<bool, String> {
    let fences = &attempt.call.fences;
    let left = attempt.left();
    let session = lease.session();
    let holder = text::literal(&session.name);
    if !fences.is_empty() {
        let settings = session.settings(left, false);
        let issued = fencing::issue_tickets(&mut session.conn, &settings, fences, &holder).await;
        issued.map_err(AttemptError::reason)?;
    }
    session.set(left, true).await?;
    let answer = read_each(attempt, session).await;
    if !fences.is_empty() {
        session.set(left, false).await?;
        let redeemed = fencing::redeem_tickets(&mut session.conn, fences, &holder).await;
        if matches!(answer, Ok(true)) {
            redeemed?;
        }
    }
    lease.mark_clean();
    answer
}

async fn read_each(attempt: &Attempt<'_>, session: &mut Session) -> Result<bool, String> {
    for statement in attempt.statements {
        match execute_statement(session, statement, 0).await {
            Ok(executed) => statement.mismatch(executed.touched).map_or(Ok(()), Err)?,
            Err(StatementError::Failed(error)) if code(&error) == Some(READ_ONLY_TRANSACTION) => {
                return Ok(false);
            }
            Err(error) => return Err(refused(statement.operation, &error.reason())),
        }
    }
    Ok(true)
}
