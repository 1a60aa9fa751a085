//! Our tables in the user's SQLite file: staged and applied transactions, fencing tokens, barrier
//! rows, decisions and settings. The last three are used by `step.rs`, `decide.rs` and
//! `foreign_keys.rs`.
//!
//! Invariants: a row in `unanimity_staged` is committed before any of its statements. It is deleted
//! either by the commit that writes its `unanimity_applied` row, or by an abort. A file has at most
//! one staged row at a time, because the row is written under the writer lock.

use rusqlite::{Connection, OptionalExtension, Params};

use super::writer::Writer;
use super::{decide, foreign_keys, markers};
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
    connection.execute_batch(markers::CREATE_INDEXES)?;
    connection.execute_batch(foreign_keys::CREATE)?;
    // Another process may have written the setting first.
    let is_enforced = wanted.or(foreign_keys::read_setting(connection)?).unwrap_or(default);
    let set = "INSERT OR REPLACE INTO unanimity_settings (name, value) VALUES (?, ?)";
    connection.execute(set, ["foreign_keys", if is_enforced { "on" } else { "off" }])?;
    if is_new {
        connection.execute(set, ["created_at", now().0.to_string().as_str()])?;
    }
    connection.execute_batch("COMMIT")?;
    Ok(is_enforced)
}

/// When the tables were created, if that was recorded.
pub(super) fn created_at(connection: &Connection) -> Result<Option<Timestamp>, String> {
    let text = setting(connection, "created_at").map_err(|error| error.to_string())?;
    crate::participants::parse_creation(&text.unwrap_or_default())
        .map_err(|what| format!("the row 'created_at' of unanimity_settings is damaged: {what}"))
}

pub(super) fn setting(connection: &Connection, name: &str) -> rusqlite::Result<Option<String>> {
    let text = "SELECT value FROM unanimity_settings WHERE name = ?";
    connection.query_row(text, [name], |row| row.get(0)).optional()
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

// The parameters of these statements are the journal, the store and the transaction.
pub(super) const UNSTAGE: &str = "DELETE FROM unanimity_staged
    WHERE cluster_id = ? AND store_name = ? AND transaction_id = ?";
/// Writes the marker inside the transaction that it marks. The fourth parameter is its attempt.
pub(super) const MARK_APPLIED: &str = "INSERT OR REPLACE INTO unanimity_applied
    (cluster_id, store_name, transaction_id, applied_at)
    VALUES (?, ?, ?, coalesce(?, strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now')))";
const DELETE_MARKER: &str = "DELETE FROM unanimity_applied
    WHERE cluster_id = ? AND store_name = ? AND transaction_id = ?";
const DELETE_COMMIT: &str = "DELETE FROM unanimity_decisions
    WHERE cluster_id = ?1 AND coordination_id = ?3 AND decision = 'COMMIT'";
/// Deletes all rows of a coordination.
pub(super) const CLEAR: [&str; 3] = [
    "DELETE FROM unanimity_barrier WHERE cluster_id = ? AND store_name = ? AND coordination_id = ?",
    DELETE_MARKER,
    "DELETE FROM unanimity_decisions WHERE cluster_id = ?1 AND coordination_id = ?3",
];

impl Writer {
    pub(super) fn key<'a>(&'a self, id: &'a CoordinationId) -> [&'a str; 3] {
        [self.owner.cluster.as_str(), self.owner.store.as_str(), id.as_str()]
    }

    /// Runs one of our own statements.
    pub(super) fn execute(&self, text: &str, values: impl Params) -> rusqlite::Result<()> {
        self.connection.prepare_cached(text)?.execute(values).map(drop)
    }

    /// Returns the statements that are staged under this id.
    pub(super) fn staged(&self, id: &CoordinationId) -> rusqlite::Result<Option<String>> {
        let text = "SELECT statements FROM unanimity_staged
            WHERE cluster_id = ? AND store_name = ? AND transaction_id = ?";
        self.connection.prepare_cached(text)?.query_row(self.key(id), |row| row.get(0)).optional()
    }

    /// Whether this id was already committed.
    pub(super) fn is_applied(&self, id: &CoordinationId) -> rusqlite::Result<bool> {
        let text = "SELECT 1 FROM unanimity_applied
            WHERE cluster_id = ? AND store_name = ? AND transaction_id = ?";
        self.connection.prepare_cached(text)?.exists(self.key(id))
    }

    /// Stages statements in a separate transaction.
    pub(super) fn stage(&self, id: &CoordinationId, statements: &str) -> rusqlite::Result<()> {
        let text = "INSERT INTO unanimity_staged
            (cluster_id, store_name, transaction_id, statements, staged_at)
            VALUES (?, ?, ?, ?, strftime('%Y-%m-%dT%H:%M:%f+00:00', 'now'))";
        let [cluster, store, id] = self.key(id);
        self.execute(text, [cluster, store, id, statements])
    }

    /// Deletes the markers and COMMIT rows of the first coordinations that are to be forgotten.
    pub(super) fn delete_markers(&self, count: usize) -> rusqlite::Result<()> {
        self.forgotten[..count].iter().try_for_each(|id| {
            self.execute(DELETE_MARKER, self.key(id))?;
            self.execute(DELETE_COMMIT, self.key(id))
        })
    }

    /// Lists the ids that this owner has staged.
    pub(super) fn staged_ids(&self) -> rusqlite::Result<Vec<String>> {
        let text =
            "SELECT transaction_id FROM unanimity_staged WHERE cluster_id = ? AND store_name = ?";
        let owner = [self.owner.cluster.as_str(), self.owner.store.as_str()];
        self.connection.prepare_cached(text)?.query_map(owner, |row| row.get(0))?.collect()
    }
}
