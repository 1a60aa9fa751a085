//! Transactions that commit in one phase, which steps and the last resource use.
//!
//! Normally this is a plain transaction, which a server with a binary log recovers from that log. A
//! procedure could issue its own commit, however, and the server only forbids that in an XA
//! transaction. Statements that might commit therefore run in an XA transaction, whose xid is the
//! name of the connection's lock. A server crash can lose an `XA COMMIT ... ONE PHASE`, even an
//! acknowledged one, and leave the transaction prepared. [`commit_forgotten`] commits it later,
//! which is safe because the transaction is complete and includes its row. Invariants: nothing can
//! be committed before the last batch is sent; after that, only the server's response can confirm
//! that nothing was committed.

use std::time::Duration;

use mysql_async::prelude::Queryable as _;
use mysql_async::{Conn, Row};

use super::text::{self, Failure, describe, is_rolled_back};
use super::{Lease, Session, statement};

/// The prefix of connection names, and therefore of these xids.
pub(crate) const PREFIX: &str = "unanimity:";
/// The format id that the server assigns to a single-part xid.
const FORM: &str = "1";

/// Why a transaction did not commit, or may not have.
pub(crate) enum CommitError {
    /// Nothing was committed.
    Failed(Failure),
    /// The transaction may or may not have committed.
    Unknown(String),
}

fn xid(session: &Session) -> String {
    format!("'{}'", session.name)
}

/// Begins a transaction suitable for these statements, and runs `also` in it.
pub(crate) async fn begin<'t>(
    lease: &mut Lease,
    lock_wait: Duration,
    mut statements: impl Iterator<Item = &'t str>,
    also: &str,
) -> Result<Vec<Row>, Failure> {
    let session = lease.session();
    let mut settings = session.settings(lock_wait, false);
    settings.push_str(&session.limit_idle_time(lock_wait));
    session.is_in_xa = statements.any(statement::may_commit);
    let begin = if session.is_in_xa {
        format!("XA START {}", xid(session))
    } else {
        "START TRANSACTION".to_owned()
    };
    text::rows(&mut session.conn, &format!("{settings}{begin}{also}")).await
}

/// Runs the final statements and commits.
pub(crate) async fn commit(lease: &mut Lease, last: &[&str]) -> Result<(), CommitError> {
    let session = lease.session();
    let (end, before_commit) = if session.is_in_xa {
        let xid = xid(session);
        (format!("XA END {xid};XA COMMIT {xid} ONE PHASE"), last.len() + 1)
    } else {
        ("COMMIT".to_owned(), last.len())
    };
    let text = [last, &[&end]].concat().join(";");
    match text::run(&mut session.conn, &text).await {
        Ok(_) => {
            lease.mark_clean();
            Ok(())
        }
        Err(it) if !it.error.is_fatal() && (it.at < before_commit || is_rolled_back(&it.error)) => {
            Err(CommitError::Failed(it))
        }
        Err(Failure { error, .. }) => {
            Err(CommitError::Unknown(format!("the COMMIT was interrupted: {}", describe(&error))))
        }
    }
}

/// Rolls back, and marks the lease clean if no transaction remains open on its connection.
pub(crate) async fn roll_back(lease: &mut Lease) -> &'static str {
    let session = lease.session();
    session.invalidate_settings();
    let xid = session.is_in_xa.then(|| xid(session));
    let remains = text::roll_back(&mut session.conn, xid.as_deref()).await;
    remains.inspect(|_| lease.mark_clean()).unwrap_or_default()
}

/// Whether a row of `XA RECOVER` is one of these transactions.
pub(crate) fn is_listed(form: &str, data: &str) -> bool {
    let digits = data.strip_prefix(PREFIX).unwrap_or_default();
    form == FORM && digits.len() == 32 && digits.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Commits a listed transaction if its connection has closed.
pub(crate) async fn commit_forgotten(conn: &mut Conn, name: &str) {
    let user = text::value(conn, &format!("SELECT IS_USED_LOCK('{name}')")).await;
    if !matches!(user, Ok(None)) {
        return;
    }
    match conn.query_drop(format!("XA COMMIT '{name}'")).await {
        Ok(()) => {
            tracing::warn!(
                name,
                "committed a transaction that was left in the prepared state by a server crash"
            );
        }
        // Either another service has committed it, or the next listing will find it again.
        Err(error) => tracing::debug!(
            name,
            error = describe(&error),
            "could not commit a transaction that a server crash had left prepared"
        ),
    }
}
