//! A SQLite file as the last resource: the statements and the decision row are committed in one
//! SQLite transaction.
//!
//! See `last_resource.rs` for the duties. A decide takes the writer lock like a prepare, but
//! releases it immediately. Invariants: nothing is committed while a transaction is prepared in the
//! file, whether by this process or a dead one; the statements and the row commit atomically; the
//! first row written for an id wins.

use rusqlite::{Connection, ErrorCode, OptionalExtension, params};

use super::fence::{self, FenceError};
use super::schema::{self as schema, Owner};
use super::statement::Statement;
use super::writer::{FORGET_MAX, Writer, is_busy};
use crate::base::failpoint;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::Decision;
use crate::participants::last_resource::{
    ABORTS_KEPT, DecideAnswer, DecideCall, decode_read_only, encode_read_only,
};
use crate::protocol::DecisionStatus;

/// The decision table.
pub(super) const CREATE: &str = "
    CREATE TABLE IF NOT EXISTS unanimity_decisions (
        cluster_id TEXT NOT NULL,
        coordination_id TEXT NOT NULL,
        decision TEXT NOT NULL CHECK (decision IN ('COMMIT', 'ABORT')),
        store_name TEXT NOT NULL,
        read_only TEXT NOT NULL,
        decided_at TEXT NOT NULL,
        PRIMARY KEY (cluster_id, coordination_id)
    ) WITHOUT ROWID;";

/// Why a decide failed before its commit.
enum DecideError {
    /// The transaction was rejected, and a retry would be too.
    Refused(String),
    /// A row shows that this id was already committed.
    CommittedBefore,
    /// SQLite failed before anything was committed.
    Sqlite(rusqlite::Error),
}

impl From<rusqlite::Error> for DecideError {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(error)
    }
}

impl From<FenceError> for DecideError {
    fn from(error: FenceError) -> Self {
        match error {
            FenceError::Refused(refusal) => Self::Refused(refusal.to_string()),
            FenceError::Sqlite(error) => Self::Sqlite(error),
        }
    }
}

impl Writer {
    /// Decides while holding the writer lock. Returns `None` if the request must wait.
    pub(super) fn decide(
        &mut self,
        call: &DecideCall,
        statements: &[Statement],
    ) -> Option<DecideAnswer> {
        match self.is_unblocked() {
            Err(error) => return Some(DecideAnswer::Refused { reason: self.describe(&error) }),
            Ok(false) => return None,
            Ok(true) => {}
        }
        failpoint::hit("store_decide", self.owner.store.as_str());
        let count = self.forgotten.len().min(FORGET_MAX);
        let done = self.open_decision(call, statements, count);
        let answer = match done {
            Ok(()) => self.commit_decision(count),
            Err(DecideError::Refused(reason)) => Some(DecideAnswer::Refused { reason }),
            Err(DecideError::CommittedBefore) => Some(DecideAnswer::CommittedBefore),
            Err(DecideError::Sqlite(error)) if is_busy(&error) => {
                self.blocked_by_other_program();
                None
            }
            Err(DecideError::Sqlite(error)) => {
                Some(DecideAnswer::Refused { reason: self.describe(&error) })
            }
        };
        self.roll_back();
        answer
    }

    /// Does everything except the commit. The caller must roll back any transaction that is left
    /// open.
    fn open_decision(
        &self,
        call: &DecideCall,
        statements: &[Statement],
        count: usize,
    ) -> Result<(), DecideError> {
        let id = call.work.id();
        self.connection.execute_batch("BEGIN IMMEDIATE")?;
        match read(&self.connection, &self.owner, id)? {
            DecisionStatus::Decided { decision: Decision::Commit, .. } => {
                return Err(DecideError::CommittedBefore);
            }
            DecisionStatus::Decided { decision: Decision::Abort, .. } => {
                let reason = "this coordination is already aborted by a row in unanimity_decisions";
                return Err(DecideError::Refused(reason.to_owned()));
            }
            _ => {}
        }
        if !call.work.fences.is_empty() {
            fence::check_and_remember(&self.connection, &call.work.fences)?;
        }
        self.apply(id, statements, Some(&call.work)).map_err(DecideError::Refused)?;
        write(&self.connection, &self.owner, id, Decision::Commit, &call.read_only)?;
        schema::forget(&self.connection, &self.owner, &self.forgotten[..count])?;
        Ok(())
    }

    fn commit_decision(&mut self, count: usize) -> Option<DecideAnswer> {
        failpoint::hit("store_deciding", self.owner.store.as_str());
        match self.connection.execute_batch("COMMIT") {
            Ok(()) => {
                failpoint::hit("store_decided", self.owner.store.as_str());
                self.forgotten.drain(..count);
                Some(DecideAnswer::Committed)
            }
            Err(error) if is_busy(&error) => {
                self.blocked_by_other_program();
                None
            }
            Err(error) if error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation) => {
                Some(DecideAnswer::Refused { reason: self.describe(&error) })
            }
            // The commit may or may not have reached the disk. Reading the row resolves this.
            Err(error) => Some(DecideAnswer::Unknown { message: self.describe(&error) }),
        }
    }

    /// Writes an ABORT row unless a row exists, while holding the writer lock. Returns `None` if
    /// the request must wait.
    pub(super) fn forbid(&mut self, id: &CoordinationId) -> Option<DecisionStatus> {
        failpoint::hit("store_forbid", self.owner.store.as_str());
        match write(&self.connection, &self.owner, id, Decision::Abort, &[]) {
            Ok(()) => {
                failpoint::hit("store_forbidden", self.owner.store.as_str());
                Some(self.row(id))
            }
            Err(error) if is_busy(&error) => {
                self.blocked_by_other_program();
                None
            }
            Err(error) => {
                tracing::warn!(
                    %id,
                    error = self.describe(&error),
                    "could not record the decision to abort the transaction"
                );
                Some(DecisionStatus::Unknown)
            }
        }
    }

    /// Reads the current decision row.
    pub(super) fn row(&self, id: &CoordinationId) -> DecisionStatus {
        read(&self.connection, &self.owner, id).unwrap_or_else(|error| {
            tracing::warn!(
                %id,
                error = self.describe(&error),
                "could not read the transaction's decision row"
            );
            DecisionStatus::Unknown
        })
    }

    /// Deletes expired ABORT rows. Errors are only logged, because leftover rows are harmless.
    pub(super) fn purge_aborts(&self) {
        let days = ABORTS_KEPT.as_secs() / 86_400;
        let purged = self.connection.execute(
            "DELETE FROM unanimity_decisions WHERE decision = 'ABORT'
                 AND decided_at < strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now', ?)",
            [format!("-{days} days")],
        );
        if let Err(error) = purged {
            tracing::debug!(%error, "could not purge old rows from unanimity_decisions");
        }
    }
}

fn read(
    connection: &Connection,
    owner: &Owner,
    id: &CoordinationId,
) -> rusqlite::Result<DecisionStatus> {
    let found: Option<(String, String)> = connection
        .prepare_cached(
            "SELECT decision, read_only FROM unanimity_decisions
             WHERE cluster_id = ? AND coordination_id = ?",
        )?
        .query_row([owner.cluster.as_str(), id.as_str()], |row| Ok((row.get(0)?, row.get(1)?)))
        .optional()?;
    let status = found.and_then(|(decision, read_only)| {
        let decision = Decision::parse(&decision)?;
        Some(DecisionStatus::Decided { decision, read_only: decode_read_only(&read_only) })
    });
    Ok(status.unwrap_or(DecisionStatus::Open))
}

/// Writes a decision row, unless one exists.
fn write(
    connection: &Connection,
    owner: &Owner,
    id: &CoordinationId,
    decision: Decision,
    read_only: &[StoreName],
) -> rusqlite::Result<()> {
    connection
        .prepare_cached(
            "INSERT INTO unanimity_decisions (cluster_id, coordination_id, decision, store_name,
                 read_only, decided_at)
             VALUES (?, ?, ?, ?, ?, strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now'))
             ON CONFLICT DO NOTHING",
        )?
        .execute(params![
            owner.cluster.as_str(),
            id.as_str(),
            decision.as_str(),
            owner.store.as_str(),
            encode_read_only(read_only)
        ])
        .map(drop)
}

/// Deletes the COMMIT rows of coordinations that have finished in all stores.
pub(super) fn forget(
    connection: &Connection,
    owner: &Owner,
    ids: &[CoordinationId],
) -> rusqlite::Result<()> {
    let mut statement = connection.prepare_cached(
        "DELETE FROM unanimity_decisions
         WHERE cluster_id = ? AND coordination_id = ? AND decision = 'COMMIT'",
    )?;
    for id in ids {
        statement.execute([owner.cluster.as_str(), id.as_str()])?;
    }
    Ok(())
}
