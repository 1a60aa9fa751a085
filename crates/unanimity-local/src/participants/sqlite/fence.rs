//! Checks and records fencing tokens in a SQLite file, in a single transaction.
//!
//! See `protocol/fence.rs` for the rule. The caller holds the writer lock, so nothing else is
//! prepared in the file, and there is no need to check for earlier holders. The rows are not tied
//! to a journal, because services with different journals may share a lock manager and a file.
//! Invariant: a transaction without tokens reads and writes none.

use super::statement::WorkError;
use super::writer::Writer;
use std::collections::BTreeMap;

use rusqlite::{Connection, params};

use crate::model::failure::Explanation;
use crate::model::lock::{Fence, LockMode, ResourceId};
use crate::participants::ParticipantError;
use crate::participants::sql::fencing::end_of;
use crate::protocol::fence::{self, HighestTokens};
use crate::protocol::token_floor::TokenFloor;

/// Runs `also` in the transaction that records these tokens. Does nothing if a token is rejected.
pub(super) fn with_fences(
    connection: &Connection,
    fences: &[Fence],
    also: impl FnOnce() -> rusqlite::Result<()>,
) -> Result<(), WorkError> {
    if fences.is_empty() {
        return Ok(also()?);
    }
    connection.execute_batch("BEGIN IMMEDIATE")?;
    let done = check_and_remember(connection, fences)
        .and_then(|()| Ok(also()?))
        .and_then(|()| Ok(connection.execute_batch("COMMIT")?));
    if done.is_err() && !connection.is_autocommit() {
        // This can only fail if the transaction has already been rolled back.
        let _ = connection.execute_batch("ROLLBACK");
    }
    done
}

/// Checks and records tokens in the current transaction.
pub(super) fn check_and_remember(
    connection: &Connection,
    fences: &[Fence],
) -> Result<(), WorkError> {
    let mut remembered = BTreeMap::new();
    for resource in fence::highest(fences).into_keys() {
        let memory = read(connection, &resource)?;
        remembered.insert(resource, memory);
    }
    let raised = fence::check(fences, |resource| remembered.get(resource))
        .map_err(|refusal| WorkError::Refused(Explanation::conflict(refusal.to_string())))?;
    let mut statement = connection.prepare_cached(
        "INSERT INTO unanimity_fencing_tokens (resource, mode, token) VALUES (?, ?, ?)
         ON CONFLICT (resource, mode) DO UPDATE SET token = excluded.token",
    )?;
    for (resource, memory) in &raised {
        for (mode, token) in memory.tokens() {
            // This preserves all 64 bits, although SQLite shows the highest tokens as negative
            // numbers.
            let token = token.cast_signed();
            statement.execute(params![resource.as_str(), mode.as_str(), token])?;
        }
    }
    Ok(())
}

impl Writer {
    /// Raises a floor, and deletes the tokens of old keys. Returns `None` if the file is busy.
    pub(super) fn raise_floor(
        &mut self,
        floor: &TokenFloor,
    ) -> Option<Result<(), ParticipantError>> {
        let raised = self.immediately(|writer| {
            let connection = &writer.connection;
            connection.execute_batch("BEGIN IMMEDIATE")?;
            connection.execute(
                "INSERT INTO unanimity_fencing_tokens (resource, mode, token)
                 VALUES (?, 'exclusive', ?)
                 ON CONFLICT (resource, mode) DO UPDATE SET token = max(token, excluded.token)",
                params![floor.resource.as_str(), i64::try_from(floor.token).unwrap_or(i64::MAX)],
            )?;
            let floors = floor.floors();
            // The other modes of a floor have the token 0.
            connection.execute(
                "DELETE FROM unanimity_fencing_tokens WHERE resource >= ? AND resource < ?
                 AND token >= 0 AND token < (SELECT max(token) FROM unanimity_fencing_tokens
                     WHERE resource >= ? AND resource < ? GROUP BY resource ORDER BY 1 LIMIT 1)",
                params![floor.keys, end_of(&floor.keys), floors, end_of(&floors)],
            )?;
            connection.execute_batch("COMMIT")
        })?;
        Some(raised.map_err(|error| ParticipantError::new(self.describe(&error))))
    }

    /// Implements `Participant::lower_tokens`. Returns `None` if the file is busy.
    pub(super) fn lower_tokens(
        &mut self,
        floor: &TokenFloor,
    ) -> Option<Result<(), ParticipantError>> {
        let lowered = self.immediately(|writer| {
            let connection = &writer.connection;
            let (keys, floors) = (&floor.keys, floor.floors());
            connection.execute_batch("BEGIN IMMEDIATE")?;
            connection.execute(
                "INSERT INTO unanimity_fencing_tokens (resource, mode, token)
                 SELECT DISTINCT resource, 'exclusive', (SELECT coalesce(max(token), 0)
                     FROM unanimity_fencing_tokens WHERE resource >= ? AND resource < ?)
                 FROM unanimity_fencing_tokens WHERE resource >= ? AND resource < ?
                 ON CONFLICT (resource, mode) DO UPDATE SET token = max(token, excluded.token)",
                params![keys, end_of(keys), floors, end_of(&floors)],
            )?;
            let token = i64::try_from(floor.token).unwrap_or(i64::MAX);
            connection.execute(
                "UPDATE unanimity_fencing_tokens SET token = ?1 WHERE token NOT BETWEEN 0 AND ?1
                 AND (resource >= ?2 AND resource < ?3 OR resource = ?4)",
                params![token, keys, end_of(keys), floor.resource.as_str()],
            )?;
            connection.execute_batch("COMMIT")
        })?;
        Some(lowered.map_err(|error| ParticipantError::new(self.describe(&error))))
    }
}

fn read(connection: &Connection, resource: &ResourceId) -> rusqlite::Result<HighestTokens> {
    let mut memory = HighestTokens::default();
    let mut statement = connection
        .prepare_cached("SELECT mode, token FROM unanimity_fencing_tokens WHERE resource = ?")?;
    let mut rows = statement.query([resource.as_str()])?;
    while let Some(row) = rows.next()? {
        let (mode, token): (String, i64) = (row.get(0)?, row.get(1)?);
        // The table contains only valid modes.
        if let Some(mode) = LockMode::parse(&mode) {
            memory.raise(mode, token.cast_unsigned());
        }
    }
    Ok(memory)
}
