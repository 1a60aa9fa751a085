//! Prepares a transaction: writes the marker, runs the statements, and sends XA PREPARE.
//!
//! The first batch begins the XA transaction and writes the marker. The statements follow, and the
//! last batch ends and prepares the transaction. The driver does not pipeline, so this adds two
//! round trips to those of the statements. Nothing can be prepared before the last batch is sent.
//! The connection is kept until the transaction finishes (see `delivery.rs`). Invariants:
//! [`AttemptError::Refused`] means that nothing was kept; if the connection fails after the last
//! batch was sent, the error is [`AttemptError::Unknown`].

use std::sync::atomic::Ordering;

use crate::participants::sql::AttemptError;
use crate::participants::sql::statement::refused;

use super::execute::{StatementError, execute_for};
use super::marker;
use super::text::{self, DUPLICATE, Failure, LOCK_TIMEOUT, XA_EXISTS, code, describe, is_outage};
use super::xid::Xid;
use super::{Attempt, Lease, fencing};

const ALREADY_PREPARED: &str =
    "this coordination is already prepared in this store, or is being prepared";

/// Prepares the transaction. The lease is only left clean if no transaction is open on its
/// connection.
pub(super) async fn run(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<(), AttemptError> {
    let xid = attempt.scope.names.xid(attempt.call.id());
    if !attempt.call.fences.is_empty() {
        attempt.store.dialect.is_fenced.store(true, Ordering::Relaxed);
    }
    match begin(attempt, lease, &xid).await {
        Ok(()) => {}
        Err(AttemptError::Refused(reason)) => return Err(undo(attempt, lease, &xid, reason).await),
        Err(error) => return Err(error),
    }
    let session = lease.session();
    for statement in attempt.statements {
        let refusal = match execute_for(attempt.call, session, statement).await {
            Ok(touched) => statement.mismatch(touched),
            Err(StatementError::Failed(error)) if is_outage(&error) => {
                let reason = StatementError::Failed(error).reason();
                return Err(AttemptError::Outage(refused(statement.operation, &reason)));
            }
            Err(error) => Some(refused(statement.operation, &error.reason())),
        };
        if let Some(reason) = refusal {
            return Err(undo(attempt, lease, &xid, reason).await);
        }
    }
    let closing = format!("XA END {0};XA PREPARE {0}", xid.text);
    match text::run(&mut session.conn, &closing).await {
        Ok(_) => Ok(()),
        Err(Failure { error, .. }) if error.is_fatal() => {
            Err(AttemptError::Unknown(format!("XA PREPARE was interrupted: {}", describe(&error))))
        }
        Err(Failure { error, .. }) if is_outage(&error) => {
            Err(AttemptError::Outage(describe(&error)))
        }
        // The server has rolled back, even if the error is a cancellation.
        Err(Failure { error, .. }) => {
            let reason = format!("XA PREPARE failed: {}", describe(&error));
            Err(undo(attempt, lease, &xid, reason).await)
        }
    }
}

/// Begins the transaction and writes the marker.
async fn begin(attempt: &Attempt<'_>, lease: &mut Lease, xid: &Xid) -> Result<(), AttemptError> {
    let fences = &attempt.call.fences;
    let session = lease.session();
    attempt.store.dialect.engines.check(session, attempt.statements).await?;
    let mut text = session.settings(attempt.left(), false);
    if !fences.is_empty() {
        fencing::issue_tickets(&mut session.conn, &text, fences, &xid.key).await?;
        text.clear();
    }
    if xid.is_hashed {
        // This runs in a separate transaction, because it must be committed before anything is
        // prepared under the xid.
        text.push_str(&marker::remember_id(xid, attempt.call.id()));
        text.push(';');
    }
    let marker = marker::insert(xid, &session.name);
    let text = format!("{text}XA START {};{marker}", xid.text);
    match text::run(&mut session.conn, &text).await {
        Ok(_) if fences.is_empty() => Ok(()),
        Ok(_) => {
            let redeemed = fencing::redeem_tickets(&mut session.conn, fences, &xid.key).await;
            redeemed.map_err(AttemptError::Refused)
        }
        Err(Failure { error, .. }) => Err(match code(&error).filter(|_| !is_outage(&error)) {
            None => AttemptError::Disconnected(describe(&error)),
            Some(DUPLICATE) => AttemptError::AlreadyFinished,
            // Another prepare of the same id is running. Anything open here is rolled back when the
            // connection closes.
            Some(LOCK_TIMEOUT | XA_EXISTS) => AttemptError::Unknown(ALREADY_PREPARED.to_owned()),
            Some(_) => AttemptError::Refused(format!(
                "could not begin the transaction: {}",
                describe(&error)
            )),
        }),
    }
}

/// Rolls back a rejected attempt. The rejection is definite even if this fails: the server
/// responded to the last batch, and closing the connection rolls back an unprepared transaction.
async fn undo(attempt: &Attempt<'_>, lease: &mut Lease, xid: &Xid, reason: String) -> AttemptError {
    lease.session().invalidate_settings();
    let conn = &mut lease.session().conn;
    let Ok(remains) = text::roll_back(conn, Some(&xid.text)).await else {
        return AttemptError::Refused(reason);
    };
    if !attempt.call.fences.is_empty() {
        fencing::delete_tickets(conn, &xid.key).await;
    }
    lease.mark_clean();
    AttemptError::Refused(reason + remains)
}
