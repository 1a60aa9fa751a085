//! The marker: a row that exists if and only if its prepared transaction was committed.
//!
//! The marker is the first change in the transaction being prepared, and distinguishes "already
//! committed" from "never prepared". An abort that finds nothing writes an *abort marker* (a row
//! with `fenced` set), so that a later prepare fails on the primary key. An uncommitted read of the
//! row also reveals a transaction that is still open, and the name of its connection's lock shows
//! whether that connection is alive. A second table maps hashed xids to their ids.
//!
//! Invariants: deleting the marker of a coordination that has finished in all stores has no effect;
//! rows are only locked by their full primary key, so no transaction waits for another's marker.

pub(super) mod kept;

use std::fmt::Write as _;

use mysql_async::Conn;

use crate::model::ids::CoordinationId;
use crate::participants::markers::Attempt;
use crate::participants::sql::attempt_column;

use super::text::{self, Failure, column, literal};
use super::xid::Xid;

/// Keys are compared bytewise.
pub(crate) const CREATE: &str = "\
CREATE TABLE IF NOT EXISTS unanimity_prepared (
    xid VARBINARY(128) NOT NULL PRIMARY KEY,
    session VARBINARY(64) NOT NULL,
    fenced BOOLEAN NOT NULL DEFAULT FALSE,
    prepared_at TIMESTAMP NOT NULL DEFAULT CURRENT_TIMESTAMP,
    attempt BIGINT NULL INVISIBLE,
    INDEX unanimity_prepared_by_time (fenced, attempt)
) ENGINE = InnoDB;
CREATE TABLE IF NOT EXISTS unanimity_xids (
    xid VARBINARY(128) NOT NULL PRIMARY KEY,
    coordination_id VARBINARY(512) NOT NULL
) ENGINE = InnoDB;
";

/// The session of an abort marker, as an SQL literal. It names a lock that is never taken, because
/// an empty name would be an error.
pub(crate) const NO_SESSION: &str = "'nobody'";
/// The maximum number of expired abort markers that one purge deletes.
const PURGED_MAX: u32 = 10_000;

/// Returns SQL that writes the marker.
pub(crate) fn insert(xid: &Xid, session: &str, attempt: Option<Attempt>) -> String {
    let (key, session) = (&xid.key, literal(session));
    let (column, value) = attempt_column(attempt);
    format!(
        "INSERT INTO unanimity_prepared (xid, session{column}) VALUES ({key}, {session}{value})"
    )
}

/// Returns SQL that records the id of a hashed xid.
pub(crate) fn remember_id(xid: &Xid, id: &CoordinationId) -> String {
    let id = literal(id.as_str());
    format!("INSERT IGNORE INTO unanimity_xids (xid, coordination_id) VALUES ({}, {id})", xid.key)
}

/// The state of a marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MarkerState {
    None,
    Committed,
    Aborted,
    /// The transaction is still open. Includes the id of its connection, if that is alive.
    Pending {
        connection: Option<u64>,
    },
}

/// Reads the marker.
pub(crate) async fn read(conn: &mut Conn, xid: &Xid) -> Result<MarkerState, Failure> {
    let key = &xid.key;
    // The committed marker is read first. One that commits between the two reads looks pending, and
    // is read again later.
    let text = format!(
        "SELECT fenced FROM unanimity_prepared WHERE xid = {key};\
         SET TRANSACTION ISOLATION LEVEL READ UNCOMMITTED;\
         SELECT IS_USED_LOCK(CONVERT(session USING utf8mb4)) FROM unanimity_prepared \
         WHERE xid = {key}"
    );
    let answers = text::run(conn, &text).await?;
    let row = |index: usize| answers.get(index).and_then(|answer| answer.rows.first());
    Ok(match (row(0), row(2)) {
        (Some(row), _) if column(row, 0).as_deref() == Some("0") => MarkerState::Committed,
        (Some(_), _) => MarkerState::Aborted,
        (None, Some(row)) => MarkerState::Pending {
            connection: column(row, 0).and_then(|number| number.parse().ok()),
        },
        (None, None) => MarkerState::None,
    })
}

/// Writes an abort marker unless a marker exists. Waits briefly for a pending transaction.
pub(crate) async fn write_abort_marker(conn: &mut Conn, xid: &Xid) -> Result<(), Failure> {
    let text = format!(
        "INSERT IGNORE INTO unanimity_prepared (xid, session, fenced) \
         VALUES ({}, {NO_SESSION}, TRUE)",
        xid.key
    );
    text::run(conn, &text).await.map(drop)
}

/// Deletes markers, and runs the SQL in `also` in the same transaction.
pub(crate) async fn delete(conn: &mut Conn, xids: &[Xid], also: &str) -> Result<(), Failure> {
    let mut text = String::from("START TRANSACTION;");
    for xid in xids {
        // Writing to a String cannot fail.
        let _ = write!(text, "DELETE FROM unanimity_prepared WHERE xid = {};", xid.key);
        if xid.is_hashed {
            let _ = write!(text, "DELETE FROM unanimity_xids WHERE xid = {};", xid.key);
        }
    }
    text.push_str(also);
    text.push_str("COMMIT");
    text::run(conn, &text).await.map(drop)
}

/// Deletes abort markers that are more than a day old, since no prepare stays in flight that long.
pub(crate) async fn purge(conn: &mut Conn) -> Result<(), Failure> {
    let old = "fenced = TRUE AND prepared_at < NOW() - INTERVAL 1 DAY";
    text::delete_found(conn, "unanimity_prepared", &["xid"], old, PURGED_MAX).await
}
