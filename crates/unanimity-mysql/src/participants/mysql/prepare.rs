//! Runs a coordination's statements, and prepares them, commits them with the decision row, or
//! finds that they only read.
//!
//! A prepare first begins the XA transaction and writes the marker. The statements follow, and the
//! last batch ends and prepares the transaction. The driver does not pipeline, so this adds two
//! round trips to those of the statements. Nothing can be prepared before the last batch is sent.
//! The connection is kept until the transaction finishes (see `delivery.rs`). Invariants:
//! [`AttemptError::Refused`] means that nothing was kept; if the connection fails after the last
//! batch was sent, the error is [`AttemptError::Unknown`].

use std::sync::atomic::Ordering;

use crate::base::failpoint;
use crate::model::failure::Explanation;
use crate::participants::sql::AttemptError;

use super::execute::{StatementError, execute_statement};
use super::one_phase::CommitError;
use super::session::Session;
use super::step::named;
use super::text::{
    self, DUPLICATE, Failure, LOCK_TIMEOUT, READ_ONLY_TRANSACTION, XA_EXISTS, code, describe,
    is_outage, literal,
};
use super::xid::Xid;
use super::{Attempt, Lease, fencing, marker, one_phase};

const ALREADY_PREPARED: &str =
    "this coordination is already prepared in this store, or is being prepared";

/// Prepares the transaction. The lease is only left clean if no transaction is open on its
/// connection.
pub(crate) async fn run(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<(), AttemptError> {
    let xid = attempt.scope.names.xid(attempt.call.id());
    if !attempt.call.fences.is_empty() {
        attempt.store.dialect.is_fenced.store(true, Ordering::Relaxed);
    }
    let mut ended = write(attempt, lease.session(), &xid).await;
    // A rejection is definite even if the rollback fails: the server responded to the last batch,
    // and closing the connection rolls back an unprepared transaction.
    if let Err(AttemptError::Refused(reason)) = &mut ended {
        lease.session().invalidate_settings();
        let conn = &mut lease.session().conn;
        if let Ok(remains) = text::roll_back(conn, Some(&xid.text)).await {
            reason.push_str(remains);
            if !attempt.call.fences.is_empty() {
                fencing::delete_tickets(conn, &xid.key).await;
            }
            lease.mark_clean();
        }
    }
    ended
}

/// Sends everything up to XA PREPARE.
async fn write(
    attempt: &Attempt<'_>,
    session: &mut Session,
    xid: &Xid,
) -> Result<(), AttemptError> {
    attempt.store.dialect.engines.check(session, attempt.statements).await?;
    fencing::issue_tickets(attempt, session, &xid.key).await?;
    let mut text = session.settings(attempt.left(), false);
    text.push_str(&session.limit_idle_time(attempt.left()));
    if xid.is_hashed {
        // This runs in a separate transaction, because it must be committed before anything is
        // prepared under the xid.
        text.push_str(&marker::remember_id(xid, attempt.call.id()));
        text.push(';');
    }
    let marker = marker::insert(xid, &session.name, attempt.call.attempt);
    let text = format!("{text}XA START {};{marker}", xid.text);
    if let Err(Failure { error, .. }) = text::run(&mut session.conn, &text).await {
        let reason = describe(&error);
        return Err(match code(&error).filter(|_| !is_outage(&error)) {
            None => AttemptError::Disconnected(reason),
            Some(DUPLICATE) => AttemptError::AlreadyFinished,
            // Another prepare of the same id is running. Anything open here is rolled back when the
            // connection closes.
            Some(LOCK_TIMEOUT | XA_EXISTS) => AttemptError::Unknown(ALREADY_PREPARED.to_owned()),
            Some(_) => refusal("could not begin the transaction", &error),
        });
    }
    execute_all(attempt, session, &xid.key).await?;
    let closing = format!("{1}XA END {0};XA PREPARE {0}", xid.text, session.lift_idle_limit());
    text::run(&mut session.conn, &closing).await.map(drop).map_err(|Failure { error, .. }| {
        if error.is_fatal() {
            AttemptError::Unknown(format!("XA PREPARE was interrupted: {}", describe(&error)))
        } else if is_outage(&error) {
            AttemptError::Outage(text::explain(&error, describe(&error)))
        } else {
            // The server has rolled back, even if the error is a cancellation.
            refusal("XA PREPARE failed", &error)
        }
    })
}

fn refusal(what: &str, error: &mysql_async::Error) -> AttemptError {
    AttemptError::Refused(text::explain(error, format!("{what}: {}", describe(error))))
}

/// Redeems the tickets of `holder`, executes the statements, and passes their rows to the caller.
async fn execute_all(
    attempt: &Attempt<'_>,
    session: &mut Session,
    holder: &str,
) -> Result<(), AttemptError> {
    let redeemed = fencing::redeem_tickets(&mut session.conn, &attempt.call.fences, holder).await;
    redeemed.map_err(AttemptError::conflict)?;
    for statement in attempt.statements {
        let rows_max = if attempt.call.wants_rows(statement.text) { usize::MAX } else { 0 };
        let executed = execute_statement(session, statement, rows_max).await.map_err(|error| {
            let reason = statement.failed(error.explain());
            match error {
                StatementError::Failed(error) if is_outage(&error) => AttemptError::Outage(reason),
                _ => AttemptError::Refused(reason),
            }
        })?;
        if let Some(rows) = executed.rows.filter(|_| rows_max > 0) {
            attempt.call.deliver_result(statement.operation, executed.touched, named(rows));
        }
        statement.mismatch(executed.touched).map(AttemptError::Refused).map_or(Ok(()), Err)?;
    }
    Ok(())
}

/// Runs the statements and commits them together with `row`, the statement that writes the
/// decision. Leaves the lease clean unless a transaction may still be open on its connection.
pub(crate) async fn decide(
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
    let session = lease.session();
    let holder = literal(&session.name);
    attempt.store.dialect.engines.check(session, attempt.statements).await?;
    fencing::issue_tickets(attempt, session, &holder).await?;
    let statements = attempt.statements.iter().map(|statement| statement.text);
    let opened = one_phase::begin(lease, attempt.left(), statements, "").await;
    opened.map_err(|failure| AttemptError::Disconnected(failure.into()))?;
    execute_all(attempt, lease.session(), &holder).await?;
    failpoint::hit("store_deciding", attempt.scope.store.as_str());
    one_phase::commit(lease, &[row]).await.map_err(|unclosed| match unclosed {
        CommitError::Unknown(reason) => AttemptError::Unknown(reason),
        CommitError::Failed(failure) if code(&failure.error) == Some(DUPLICATE) => {
            AttemptError::AlreadyFinished
        }
        CommitError::Failed(failure) if is_outage(&failure.error) => {
            AttemptError::Outage(text::explain(&failure.error, describe(&failure.error)))
        }
        CommitError::Failed(failure) => refusal("the COMMIT failed", &failure.error),
    })
}

/// Runs the reads. If locks are held, checks afterwards that no later holder has acquired them.
/// Returns false if a statement turns out to write.
pub(crate) async fn read(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<bool, Explanation> {
    let fences = &attempt.call.fences;
    let left = attempt.left();
    let unavailable = |it| AttemptError::Disconnected(String::from(it)).reason();
    let session = lease.session();
    let holder = text::literal(&session.name);
    fencing::issue_tickets(attempt, session, &holder).await.map_err(AttemptError::reason)?;
    session.set(left, true).await.map_err(unavailable)?;
    let answer = read_each(attempt, session).await;
    if !fences.is_empty() {
        session.set(left, false).await.map_err(unavailable)?;
        let redeemed = fencing::redeem_tickets(&mut session.conn, fences, &holder).await;
        if matches!(answer, Ok(true)) {
            redeemed.map_err(Explanation::conflict)?;
        }
    }
    lease.mark_clean();
    answer
}

async fn read_each(attempt: &Attempt<'_>, session: &mut Session) -> Result<bool, Explanation> {
    for statement in attempt.statements {
        match execute_statement(session, statement, 0).await {
            Ok(executed) => statement.mismatch(executed.touched).map_or(Ok(()), Err)?,
            Err(StatementError::Failed(error)) if code(&error) == Some(READ_ONLY_TRANSACTION) => {
                return Ok(false);
            }
            Err(error) => return Err(statement.failed(error.explain())),
        }
    }
    Ok(true)
}
