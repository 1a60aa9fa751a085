//! A SQLite file as the last resource: the statements and the decision row are committed in one
//! SQLite transaction.
//!
//! See `last_resource.rs` for the duties. A decide takes the writer lock like a prepare, but
//! releases it immediately. Invariants: nothing is committed while a transaction is prepared in the
//! file, whether by this process or a dead one; the statements and the row commit atomically; the
//! first row written for an id wins.

use rusqlite::OptionalExtension;

use super::fence;
use super::statement::{Statement, WorkError};
use super::writer::{FORGET_MAX, Writer, is_busy, is_violation};
use crate::base::failpoint;
use crate::model::failure::Explanation;
use crate::model::ids::CoordinationId;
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

impl Writer {
    /// Decides while holding the writer lock. Returns `None` if the request must wait.
    pub(super) fn decide(
        &mut self,
        call: &DecideCall,
        statements: &[Statement],
    ) -> Option<DecideAnswer> {
        let done = self.immediately(|writer| writer.commit_decision(call, statements))?;
        Some(done.unwrap_or_else(|error| DecideAnswer::Refused { reason: self.explain(&error) }))
    }

    /// An error means that nothing was committed.
    fn commit_decision(
        &mut self,
        call: &DecideCall,
        statements: &[Statement],
    ) -> rusqlite::Result<DecideAnswer> {
        let (id, count) = (call.work.id(), self.forgotten.len().min(FORGET_MAX));
        failpoint::hit("store_decide", self.owner.store.as_str());
        self.connection.execute_batch("BEGIN IMMEDIATE")?;
        match self.read_row(id)? {
            DecisionStatus::Decided { decision: Decision::Commit, .. } => {
                return Ok(DecideAnswer::CommittedBefore);
            }
            DecisionStatus::Decided { decision: Decision::Abort, .. } => {
                let reason = "this coordination is already aborted by a row in unanimity_decisions";
                return Ok(DecideAnswer::Refused { reason: Explanation::conflict(reason) });
            }
            _ => {}
        }
        let apply = |()| self.apply(id, statements, Some(&call.work)).map_err(WorkError::Refused);
        match fence::check_and_remember(&self.connection, &call.work.fences).and_then(apply) {
            Ok(()) => self.write_row(
                id,
                Decision::Commit,
                &encode_read_only(&call.read_only, call.work.attempt),
            )?,
            Err(WorkError::Refused(reason)) => return Ok(DecideAnswer::Refused { reason }),
            Err(WorkError::Sqlite(error)) => return Err(error),
        }
        self.delete_markers(count)?;
        failpoint::hit("store_deciding", self.owner.store.as_str());
        match self.connection.execute_batch("COMMIT") {
            Ok(()) => {
                failpoint::hit("store_decided", self.owner.store.as_str());
                self.forgotten.drain(..count);
                Ok(DecideAnswer::Committed)
            }
            Err(error) if is_busy(&error) || is_violation(&error) => Err(error),
            // The commit may or may not have reached the disk. Reading the row resolves this.
            Err(error) => Ok(DecideAnswer::Unknown { message: self.describe(&error) }),
        }
    }

    /// Writes an ABORT row unless a row exists, while holding the writer lock. Returns `None` if
    /// the request must wait.
    pub(super) fn forbid(&mut self, id: &CoordinationId) -> Option<DecisionStatus> {
        failpoint::hit("store_forbid", self.owner.store.as_str());
        match self.write_row(id, Decision::Abort, &encode_read_only(&[], None)) {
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
        self.read_row(id).unwrap_or_else(|error| {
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

    fn read_row(&self, id: &CoordinationId) -> rusqlite::Result<DecisionStatus> {
        let text = "SELECT decision, read_only FROM unanimity_decisions
            WHERE cluster_id = ?1 AND coordination_id = ?3";
        let mut query = self.connection.prepare_cached(text)?;
        let found: Option<(String, String)> =
            query.query_row(self.key(id), |row| Ok((row.get(0)?, row.get(1)?))).optional()?;
        let status = found.and_then(|(decision, read_only)| {
            let decision = Decision::parse(&decision)?;
            Some(DecisionStatus::Decided { decision, read_only: decode_read_only(&read_only) })
        });
        Ok(status.unwrap_or(DecisionStatus::Open))
    }

    /// Writes a decision row, unless one exists.
    fn write_row(
        &self,
        id: &CoordinationId,
        decision: Decision,
        read_only: &str,
    ) -> rusqlite::Result<()> {
        let text = "INSERT INTO unanimity_decisions
            (cluster_id, store_name, coordination_id, decision, read_only, decided_at)
            VALUES (?, ?, ?, ?, ?, strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now'))
            ON CONFLICT DO NOTHING";
        let [cluster, store, id] = self.key(id);
        self.execute(text, (cluster, store, id, decision.as_str(), read_only))
    }
}
