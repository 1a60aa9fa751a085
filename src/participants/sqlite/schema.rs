//! Our tables in the user's SQLite file: staged and applied transactions, fencing tokens, barrier
//! rows, decisions and settings. The last three are used by `step.rs`, `decide.rs` and
//! `foreign_keys.rs`.
//!
//! Invariants: a row in `unanimity_staged` is committed before any of its statements. It is deleted
//! either by the commit that writes its `unanimity_applied` row, or by an abort. A file has at most
//! one staged row at a time, because the row is written under the writer lock.

use rusqlite::{Connection, OptionalExtension, params};

use super::{decide, foreign_keys};
use crate::base::clock::now;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::time::Timestamp;

const CREATE: &str = "
    CREATE TABLE IF NOT EXISTS unanimity_staged (
        transaction_id TEXT NOT NULL,
        cluster_id TEXT NOT NULL,
        store_name TEXT NOT NULL,
        statements TEXT NOT NULL,
        staged_at TEXT NOT NULL,
        PRIMARY KEY (cluster_id, store_name, transaction_id)
    ) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS unanimity_applied (
        transaction_id TEXT NOT NULL,
        cluster_id TEXT NOT NULL,
        store_name TEXT NOT NULL,
        applied_at TEXT NOT NULL,
        PRIMARY KEY (cluster_id, store_name, transaction_id)
    ) WITHOUT ROWID;
    CREATE TABLE IF NOT EXISTS unanimity_fencing_tokens (
        resource TEXT NOT NULL,
        mode TEXT NOT NULL
            CHECK (mode IN ('intent_shared', 'intent_exclusive', 'shared', 'exclusive')),
        token INTEGER NOT NULL,
        PRIMARY KEY (resource, mode)
    ) WITHOUT ROWID;";

/// Creates the table of barrier rows, which applications also write.
pub const CREATE_BARRIER: &str = "
    CREATE TABLE IF NOT EXISTS unanimity_barrier (
        cluster_id TEXT NOT NULL,
        store_name TEXT NOT NULL,
        coordination_id TEXT NOT NULL,
        operation_id TEXT NOT NULL,
        work TEXT NOT NULL CHECK (work IN ('execute', 'compensate')),
        result TEXT,
        recorded_at TEXT NOT NULL,
        PRIMARY KEY (cluster_id, store_name, coordination_id, operation_id, work)
    );";

/// All of our tables. An operation's statement must not mention any of them.
pub(super) const TABLES: [&str; 6] = [
    "unanimity_staged",
    "unanimity_applied",
    "unanimity_fencing_tokens",
    "unanimity_barrier",
    "unanimity_decisions",
    "unanimity_settings",
];

/// Identifies the owner of rows, since several journals, or several stores of one service, may
/// share a file.
#[derive(Clone, Debug)]
pub(super) struct Owner {
    pub(super) cluster: ClusterId,
    pub(super) store: StoreName,
}

/// The key of a staged row.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct StagedRow {
    pub(super) transaction: String,
    pub(super) cluster: String,
    pub(super) store: String,
}

impl StagedRow {
    /// Whether this is the owner's row for this id.
    pub(super) fn is(&self, owner: &Owner, id: &CoordinationId) -> bool {
        self.is_of(owner) && self.transaction == id.as_str()
    }

    /// Whether the row belongs to this owner.
    pub(super) fn is_of(&self, owner: &Owner) -> bool {
        self.cluster == owner.cluster.as_str() && self.store == owner.store.as_str()
    }
}

/// Creates missing tables, and records the time if they are new. Returns whether foreign keys are
/// enforced in this file.
pub(super) fn create(connection: &Connection, wanted: Option<bool>) -> rusqlite::Result<bool> {
    // Read the schema first, because CREATE would wait for another process's prepared transaction.
    let tables: u8 = connection.query_row(
        "SELECT count(*) FROM sqlite_schema WHERE type = 'table' AND name IN (?, ?, ?, ?, ?, ?)",
        TABLES,
        |row| row.get(0),
    )?;
    if usize::from(tables) == TABLES.len()
        && let Some(setting) = foreign_keys::read_setting(connection)?
        && wanted.is_none_or(|wanted| wanted == setting)
    {
        return Ok(setting);
    }
    connection.execute_batch("BEGIN IMMEDIATE")?;
    let default = foreign_keys::default_setting(connection)?;
    let is_new = !connection
        .prepare("SELECT 1 FROM sqlite_schema WHERE name = 'unanimity_staged'")?
        .exists([])?;
    connection.execute_batch(CREATE)?;
    connection.execute_batch(CREATE_BARRIER)?;
    connection.execute_batch(decide::CREATE)?;
    connection.execute_batch(foreign_keys::CREATE)?;
    // Another process may have written the setting first.
    let is_enforced = wanted.or(foreign_keys::read_setting(connection)?).unwrap_or(default);
    foreign_keys::write_setting(connection, is_enforced)?;
    if is_new {
        connection.execute(
            "INSERT INTO unanimity_settings (name, value) VALUES ('created_at', ?)",
            [now().0.to_string()],
        )?;
    }
    connection.execute_batch("COMMIT")?;
    Ok(is_enforced)
}

/// When the tables were created, if that was recorded.
pub(super) fn created_at(connection: &Connection) -> Result<Option<Timestamp>, String> {
    let text: Option<String> = connection
        .query_row("SELECT value FROM unanimity_settings WHERE name = 'created_at'", [], |row| {
            row.get(0)
        })
        .optional()
        .map_err(|error| error.to_string())?;
    crate::participants::parse_creation(&text.unwrap_or_default())
        .map_err(|what| format!("the row 'created_at' of unanimity_settings is damaged: {what}"))
}

/// Returns the file's staged row, regardless of its owner.
pub(super) fn any_staged(connection: &Connection) -> rusqlite::Result<Option<StagedRow>> {
    connection
        .prepare_cached(
            "SELECT transaction_id, cluster_id, store_name FROM unanimity_staged LIMIT 1",
        )?
        .query_row([], |row| {
            Ok(StagedRow { transaction: row.get(0)?, cluster: row.get(1)?, store: row.get(2)? })
        })
        .optional()
}

/// Returns the statements that are staged under this id.
pub(super) fn staged(
    connection: &Connection,
    owner: &Owner,
    id: &CoordinationId,
) -> rusqlite::Result<Option<String>> {
    connection
        .prepare_cached(
            "SELECT statements FROM unanimity_staged
             WHERE cluster_id = ? AND store_name = ? AND transaction_id = ?",
        )?
        .query_row(key(owner, id), |row| row.get(0))
        .optional()
}

/// Whether this id was already committed.
pub(super) fn is_applied(
    connection: &Connection,
    owner: &Owner,
    id: &CoordinationId,
) -> rusqlite::Result<bool> {
    connection
        .prepare_cached(
            "SELECT 1 FROM unanimity_applied
             WHERE cluster_id = ? AND store_name = ? AND transaction_id = ?",
        )?
        .exists(key(owner, id))
}

/// Stages statements in a separate transaction.
pub(super) fn stage(
    connection: &Connection,
    owner: &Owner,
    id: &CoordinationId,
    statements: &str,
) -> rusqlite::Result<()> {
    connection
        .prepare_cached(
            "INSERT INTO unanimity_staged (transaction_id, cluster_id, store_name, statements,
                 staged_at)
             VALUES (?, ?, ?, ?, strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now'))",
        )?
        .execute(params![id.as_str(), owner.cluster.as_str(), owner.store.as_str(), statements])
        .map(drop)
}

/// Deletes the staged row.
pub(super) fn unstage(
    connection: &Connection,
    owner: &Owner,
    id: &CoordinationId,
) -> rusqlite::Result<()> {
    connection
        .prepare_cached(
            "DELETE FROM unanimity_staged
             WHERE cluster_id = ? AND store_name = ? AND transaction_id = ?",
        )?
        .execute(key(owner, id))
        .map(drop)
}

/// Writes the marker inside the transaction that it marks.
pub(super) fn mark_applied(
    connection: &Connection,
    owner: &Owner,
    id: &CoordinationId,
) -> rusqlite::Result<()> {
    connection
        .prepare_cached(
            "INSERT OR REPLACE INTO unanimity_applied (cluster_id, store_name, transaction_id,
                 applied_at)
             VALUES (?, ?, ?, strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now'))",
        )?
        .execute(key(owner, id))
        .map(drop)
}

/// Deletes the markers of coordinations that have finished in all stores.
pub(super) fn forget(
    connection: &Connection,
    owner: &Owner,
    ids: &[CoordinationId],
) -> rusqlite::Result<()> {
    let mut statement = connection.prepare_cached(
        "DELETE FROM unanimity_applied
         WHERE cluster_id = ? AND store_name = ? AND transaction_id = ?",
    )?;
    for id in ids {
        statement.execute(key(owner, id))?;
    }
    decide::forget(connection, owner, ids)
}

/// Lists the ids that this owner has staged.
pub(super) fn list(connection: &Connection, owner: &Owner) -> rusqlite::Result<Vec<String>> {
    connection
        .prepare_cached(
            "SELECT transaction_id FROM unanimity_staged WHERE cluster_id = ? AND store_name = ?",
        )?
        .query_map([owner.cluster.as_str(), owner.store.as_str()], |row| row.get(0))?
        .collect()
}

fn key<'a>(owner: &'a Owner, id: &'a CoordinationId) -> [&'a str; 3] {
    [owner.cluster.as_str(), owner.store.as_str(), id.as_str()]
}
