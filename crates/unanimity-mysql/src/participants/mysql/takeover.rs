//! Commits or aborts a prepared transaction on a different connection from the one that prepared
//! it.
//!
//! While the preparing connection is alive, no other connection can finish the transaction. The
//! marker identifies that connection, so we kill it first. MariaDB then detaches the transaction in
//! two steps. An XA COMMIT that arrives between them succeeds but commits nothing: the transaction
//! stays in InnoDB with its locks, and the server forgets its xid. We therefore read the marker
//! after every commit or rollback. If the transaction is still pending, it was lost in this way. To
//! recover it, we prepare a dummy transaction under the same xid. The server then knows the xid
//! again, and finishes one of the two transactions in InnoDB. We repeat this until it picks the
//! right one. The dummy locks only its own row. The server lists it after the next restart, and it
//! is finished then.
//!
//! See `delivery.rs` for the normal path, which uses the preparing connection. Invariant: a commit
//! or abort is only acknowledged once the marker confirms it.

use std::sync::Arc;
use std::time::Duration;

use mysql_async::Error;
use mysql_async::prelude::Queryable;
use tokio::time::sleep;

use crate::model::outcome::{Acknowledgement, Decision};
use crate::participants::already;

use super::marker::{self, MarkerState, NO_SESSION};
use super::session::random;
use super::text::{self, XA_UNKNOWN, describe, is_rolled_back};
use super::xid::Xid;
use super::{Lease, Pool, writer};

/// The delay between checks on a connection that is closing.
const PAUSE: Duration = Duration::from_millis(10);
/// The number of checks after which a pending transaction is considered lost.
const CHECKS_MAX: u32 = 20;

/// Returns the statement that commits or aborts a prepared transaction.
pub(crate) fn statement(decision: Decision, xid: &Xid) -> String {
    match decision {
        Decision::Commit => format!("XA COMMIT {}", xid.text),
        Decision::Abort => format!("XA ROLLBACK {}", xid.text),
    }
}

/// Commits or aborts a transaction that any process prepared. Keeps trying for as long as the
/// caller waits.
pub(crate) async fn end(
    pool: &Arc<Pool>,
    lease: &mut Lease,
    xid: &Xid,
    decision: Decision,
) -> Result<Acknowledgement, String> {
    let conn = &mut lease.session().conn;
    let mut checks = 0;
    loop {
        let state = marker::read(conn, xid).await?;
        if matches!(state, MarkerState::Committed | MarkerState::Aborted) {
            // This finishes anything left over from recovering a lost transaction.
            has_ended(conn.query_drop(statement(decision, xid)).await)?;
        }
        match (state, decision) {
            (MarkerState::Committed, Decision::Commit)
            | (MarkerState::Aborted, Decision::Abort) => {
                return Ok(Acknowledgement::Done);
            }
            (MarkerState::Committed, Decision::Abort) => {
                return Ok(already("committed"));
            }
            (MarkerState::Aborted, Decision::Commit) => {
                return Ok(already("aborted"));
            }
            (MarkerState::Pending { connection: Some(number) }, _) => {
                let has_ended = text::kill(conn, "CONNECTION", number).await;
                has_ended.map_err(|error| describe(&error))?;
                sleep(PAUSE).await;
            }
            (MarkerState::Pending { connection: None }, _) => {
                checks += 1;
                let was_known = has_ended(conn.query_drop(statement(decision, xid)).await)?;
                let is_lost = was_known && marker::read(conn, xid).await? == state;
                if is_lost || checks == CHECKS_MAX {
                    tracing::warn!(
                        xid = xid.text,
                        "the MySQL server no longer recognizes a prepared XA transaction; \
                         attempting to recover it"
                    );
                    make_xid_known(pool, xid).await?;
                    checks = 0;
                } else if !was_known {
                    sleep(PAUSE).await;
                }
            }
            (MarkerState::None, Decision::Commit) => {
                // There may be a leftover transaction whose marker was already deleted.
                let is_left_over = has_ended(conn.query_drop(statement(decision, xid)).await)?;
                return Ok(if is_left_over {
                    Acknowledgement::Done
                } else {
                    Acknowledgement::NeverPrepared
                });
            }
            (MarkerState::None, Decision::Abort) => {
                has_ended(conn.query_drop(statement(decision, xid)).await)?;
                marker::write_abort_marker(conn, xid).await?;
            }
        }
    }
}

/// Whether the server finished a transaction. False if it does not know the xid.
fn has_ended(answer: Result<(), Error>) -> Result<bool, String> {
    match answer {
        Ok(()) => Ok(true),
        Err(error) if text::code(&error) == Some(XA_UNKNOWN) => Ok(false),
        Err(error) if is_rolled_back(&error) => Ok(false),
        Err(error) => Err(describe(&error)),
    }
}

/// Prepares a dummy transaction under the xid, and then closes its connection.
async fn make_xid_known(pool: &Arc<Pool>, xid: &Xid) -> Result<(), String> {
    let mut lease = writer(pool).await?;
    let (xid, own) = (&xid.text, random()?);
    let text = format!(
        "XA START {xid};INSERT INTO unanimity_prepared (xid, session, fenced) \
         VALUES ('found again:{own}', {NO_SESSION}, TRUE);XA END {xid};XA PREPARE {xid}"
    );
    // The lease is not marked clean, so dropping it closes the connection.
    text::run(&mut lease.session().conn, &text).await.map(drop).map_err(String::from)
}
