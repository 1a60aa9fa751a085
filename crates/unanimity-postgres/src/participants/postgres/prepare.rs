//! Prepares a transaction: runs the statements, writes the marker, and sends PREPARE TRANSACTION.
//!
//! In a failed transaction, PREPARE TRANSACTION would roll back and report success. The marker's
//! insert does fail there, so we send it just before PREPARE TRANSACTION, in the same batch or in a
//! pipeline with one Sync. After an error the server skips the rest, so success means that the
//! transaction is prepared and includes the marker. `transaction` sends the statements. Invariants:
//! [`AttemptError::Refused`] means that nothing was kept; if the connection fails after the closing
//! batch was sent, or a rollback is not confirmed, the error is [`AttemptError::Unknown`].

use std::time::Duration;

use tokio_postgres::Error;
use tokio_postgres::error::SqlState;

use crate::db::postgres::describe;
use crate::model::failure::{Explanation, FailureKind};
use crate::participants::sql::AttemptError;

use super::delivery::is_unencodable;
use super::gid::Gid;
use super::marker;
use super::prepared::UNLOCK;
use super::statement::literal;
use super::step::not_kept;
use super::transaction::{Closing, Transaction, explain, failed, is_fatal, is_stale_plan};
use super::{Attempt, Lease};

/// The hint for a transaction that PostgreSQL can commit but not prepare.
const NOT_PREPARABLE: &str = "PostgreSQL cannot prepare a transaction that uses NOTIFY, LISTEN, \
    temporary tables or WITH HOLD cursors; these features work only in a coordination's last \
    resource, which commits without preparing, so set last_resource=True on the store";

/// How long a coordination that already holds a slot on a full server waits for another.
const WAIT_WITH_SLOT_MAX: Duration = Duration::from_secs(1);

/// Prepares the transaction. Leaves the lease clean unless a transaction may still be open on its
/// connection.
pub(super) async fn run(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<(), AttemptError> {
    let gid = choose_gid(attempt, lease).await?;
    let transaction = Transaction::of(attempt);
    // This runs in a separate transaction, because it must be committed before anything is prepared
    // under the gid.
    let remember = Gid::is_hashed(&gid.text).then(|| marker::remember_gid(&gid));
    let closing = Closing::prepare(&gid, marker::time_of(attempt.call.attempt));
    let answers = match transaction.run(lease, remember.as_deref(), Some(&closing)).await {
        Ok(answers) => answers,
        // An earlier attempt at the same prepare may be the cause, for example through its fencing
        // tokens.
        Err(error @ AttemptError::Refused(_)) => {
            return Err(undo(attempt, lease, &gid, false, error).await);
        }
        Err(error) => return Err(error),
    };
    let mut counts = Vec::with_capacity(answers.rows.len());
    for (statement, answer) in attempt.statements.iter().zip(answers.rows) {
        match answer {
            Ok(rows) => counts.push((statement, rows)),
            Err(error) if error.as_db_error().is_none() => {
                return Err(AttemptError::Unknown(failed(statement, &error).text));
            }
            Err(error) => {
                let refusal = transaction.statement_failed(lease, statement, &error);
                return Err(undo(attempt, lease, &gid, false, refusal).await);
            }
        }
    }
    let closed = match answers.closed {
        Some(closed) => closed,
        None => answers.before.close(lease.session(), &closing.text()).await,
    };
    if let Err(error) = closed {
        if error.code() == Some(&SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE) {
            // The server no longer supports prepared transactions. Behind a pooler, connections
            // survive a server restart, so force a new connection, which detects the change.
            attempt.store.pool.drop_idle();
            lease.discard();
        }
        let refusal = match classify_closing_error(&error) {
            AttemptError::Full(_) if may_not_wait(attempt) => no_free_slot(attempt),
            refusal => refusal.or_blocked(transaction.is_short_wait_timeout(lease, &error)),
        };
        return Err(undo(attempt, lease, &gid, false, refusal).await);
    }
    if let Some(reason) = counts.iter().find_map(|(statement, rows)| statement.mismatch(*rows)) {
        return Err(undo(attempt, lease, &gid, true, AttemptError::Refused(reason)).await);
    }
    lease.mark_clean();
    Ok(())
}

/// Chooses the gid. Uses the plain name if the database can encode it, because version 0.1.0 knows
/// no other and may have to finish this transaction.
async fn choose_gid(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<Gid, AttemptError> {
    let (names, id) = (&attempt.scope.names, attempt.call.id());
    let gid = names.gid(id);
    let Some(plain) = gid.other.as_deref().filter(|_| gid.text.is_ascii()) else { return Ok(gid) };
    let asked = lease.session().client.batch_execute(&format!("SELECT {}", literal(plain))).await;
    match asked {
        Ok(()) => Ok(names.plain_gid(id)),
        Err(error) if is_unencodable(&error) => Ok(gid),
        Err(error) => Err(AttemptError::Disconnected(describe(&error))),
    }
}

/// Whether this coordination must stop waiting, because others may need the slot that it holds in
/// another store.
fn may_not_wait(attempt: &Attempt<'_>) -> bool {
    let dialect = &attempt.store.dialect;
    attempt.elapsed() > WAIT_WITH_SLOT_MAX
        && dialect.places.has_another(attempt.call.id(), dialect.number)
}

/// The error for a prepare that did not get a slot.
pub(super) fn no_free_slot(attempt: &Attempt<'_>) -> AttemptError {
    let message = format!(
        "{} has {} slots for prepared transactions, and none became free in time; increase \
         max_prepared_transactions or the timeout",
        attempt.store.server(),
        attempt.store.dialect.places.capacity()
    );
    AttemptError::Refused(Explanation::new(message, FailureKind::Overloaded))
}

/// Rolls back, and only returns the rejection if it is certain that nothing is left. The
/// rejection may have been caused by an earlier attempt at the same prepare, which holds the
/// same keys or gid.
async fn undo(
    attempt: &Attempt<'_>,
    lease: &mut Lease,
    gid: &Gid,
    is_prepared: bool,
    refusal: AttemptError,
) -> AttemptError {
    if let AttemptError::Unknown(_) = refusal {
        return refusal;
    }
    lease.mark_dirty();
    let gid = literal(&gid.text);
    let text = if is_prepared {
        format!("ROLLBACK PREPARED {gid}")
    } else {
        format!("ROLLBACK;{UNLOCK};SELECT gid FROM pg_prepared_xacts WHERE gid = {gid}")
    };
    let mut found = lease.session().clean_up(&text).await;
    let is_cancelled = |error: &Error| error.code() == Some(&SqlState::QUERY_CANCELED);
    if !is_prepared && found.as_ref().is_err_and(is_cancelled) {
        // A late cancel request hit the rollback, which is safe to retry.
        found = lease.session().clean_up(&text).await;
    }
    match found {
        Ok(prepared) => {
            lease.mark_clean();
            if prepared == 0 {
                refusal
            } else {
                AttemptError::Unknown(attempt.call.describe_prepared())
            }
        }
        Err(error) if is_prepared || is_cancelled(&error) => {
            AttemptError::Unknown(format!("could not roll back the prepare: {}", describe(&error)))
        }
        // Closing the connection rolls back its transaction, unless it is prepared.
        Err(_) => refusal,
    }
}

/// Classifies an error from the closing batch. A shutdown may have arrived just after the batch
/// succeeded. After a cancellation, [`undo`] checks whether the transaction is prepared.
fn classify_closing_error(error: &Error) -> AttemptError {
    let reason = format!("PREPARE TRANSACTION failed: {}", describe(error));
    let db = error.as_db_error();
    let is_marker = db.is_some_and(|db| db.table() == Some(marker::TABLE));
    // The SQLSTATE for a lack of slots is also used when the server runs out of memory.
    let is_full = db.is_some_and(|db| db.routine() == Some("MarkAsPreparing"));
    match error.code() {
        None => AttemptError::Unknown(reason),
        Some(_) if is_fatal(error) => AttemptError::Unknown(reason),
        Some(_) if is_stale_plan(error) => AttemptError::Outdated(reason.into()),
        Some(code) if *code == SqlState::UNIQUE_VIOLATION && is_marker => {
            AttemptError::AlreadyFinished
        }
        Some(code) if *code == SqlState::FEATURE_NOT_SUPPORTED => {
            AttemptError::Refused(explain(error, format!("{reason}; {NOT_PREPARABLE}")))
        }
        Some(code) if *code == SqlState::OUT_OF_MEMORY && is_full => {
            AttemptError::Full(format!("{reason}; increase max_prepared_transactions"))
        }
        Some(_) => not_kept(error, explain(error, reason)),
    }
}
