//! A node's archive: a SQLite file that holds finished and suspended coordinations, and the latest
//! checkpoint.
//!
//! `rows` reads and writes the tables, `run_index` finds workflow runs, and `transfer` sends
//! another node the rows that it is missing. The trait is defined in `protocol/replica`.
//! Invariants:
//! - A checkpoint is written in a single transaction, which is durable once committed.
//! - A failed read stops the node, because its replica may have missed data.
//! - Once a node is closed, its archive has no file open, although it may still be referenced.
//! - A dropped node may still be writing a checkpoint while its successor starts. That write fails,
//!   because the successor has read an earlier checkpoint and applies the log from there.

mod rows;
mod run_index;
#[cfg(debug_assertions)]
#[cfg(test)]
mod tests;
mod transfer;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use rusqlite::config::DbConfig;
use rusqlite::{Connection, Transaction, TransactionBehavior};

pub(super) use self::transfer::ArchiveRows;
use super::error::{REPLACE_NODE_HINT, RaftError};
use super::types::SnapshotMeta;
use crate::base::failpoint;
use crate::base::sync::lock;
use crate::db::sqlite::migration::ARCHIVE;
use crate::db::sqlite::{self, Location, OpenOptions};
use crate::protocol::replica::{Changes, Replica};

const NAME: &str = "archive.db";
/// The busy timeout. There is no other writer, but a SQLite WAL checkpoint may block a reader.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a write waits for short reads before it leaves the write-ahead log to the next write.
const READER_TIMEOUT: Duration = Duration::from_millis(100);

/// Holds a node's archive, which is created once the cluster's rules include one.
#[derive(Debug)]
pub(super) struct ArchiveSlot {
    data_dir: Option<PathBuf>,
    archive: OnceLock<Arc<NodeArchive>>,
    /// Held while the archive is being created, because only the most recently opened instance may
    /// write.
    creating: Mutex<()>,
}

impl ArchiveSlot {
    /// Opens the archive in `data_dir`, if it exists. A node without a data directory has no
    /// archive. Blocks.
    pub(super) fn open(data_dir: Option<&Path>) -> Result<Self, RaftError> {
        let (archive, creating) = (OnceLock::new(), Mutex::default());
        let slot = Self { data_dir: data_dir.map(Path::to_owned), archive, creating };
        if let Some(data_dir) = data_dir.filter(|data_dir| data_dir.join(NAME).exists()) {
            let _ = slot.archive.set(Arc::new(NodeArchive::open(data_dir)?));
        }
        Ok(slot)
    }

    pub(super) fn get(&self) -> Option<&Arc<NodeArchive>> {
        self.archive.get()
    }

    /// Returns the archive, or `None` if the node has no data directory. Blocks if it has to be
    /// created.
    pub(super) fn get_or_create(&self) -> Result<Option<&Arc<NodeArchive>>, String> {
        let Some(data_dir) = &self.data_dir else { return Ok(None) };
        let _creating = self.archive.get().is_none().then(|| lock(&self.creating));
        if self.archive.get().is_none() {
            let archive = NodeArchive::open(data_dir).map_err(|error| error.to_string())?;
            let _ = self.archive.set(Arc::new(archive));
        }
        Ok(self.archive.get())
    }
}

/// The latest checkpoint.
pub(super) struct Checkpoint {
    pub(super) meta: SnapshotMeta,
    /// The state that is not in the archive, in snapshot format.
    pub(super) state: Vec<u8>,
}

impl Checkpoint {
    /// The last entry that the checkpoint covers.
    fn last_entry(&self) -> u64 {
        self.meta.last_log_id.map_or(0, |id| id.index)
    }
}

/// The archive in a node's data directory.
#[derive(Debug)]
pub(super) struct NodeArchive {
    path: PathBuf,
    /// The node's start count when this instance was opened.
    start: i64,
    writing: Mutex<Connection>,
    /// For single-row lookups, which the replica needs while it applies an entry.
    rows: Mutex<Connection>,
    /// For slow queries.
    lists: Mutex<Connection>,
    failure: Arc<OnceLock<String>>,
}

impl NodeArchive {
    /// Opens or creates the archive. Blocks.
    pub(super) fn open(data_dir: &Path) -> Result<Self, RaftError> {
        let path = data_dir.join(NAME);
        let failed = |error: &dyn std::fmt::Display| {
            RaftError::data(&path, format!("{error}; {REPLACE_NODE_HINT}"))
        };
        crate::db::private::prepare(&path);
        // Skip the integrity check: it reads the file as is, and a crash may have interrupted its
        // creation.
        let options =
            OpenOptions { busy_timeout: BUSY_TIMEOUT, pages_max: None, check_bytes_max: 0 };
        let writing = sqlite::open_writer_of(&ARCHIVE, &Location::File(path.clone()), &options)
            .map_err(|error| failed(&error))?;
        // Leave no trace of deleted rows in the file.
        let settings = "PRAGMA synchronous=FULL; PRAGMA secure_delete=ON";
        writing.execute_batch(settings).map_err(|error| failed(&error))?;
        let reader = || sqlite::open_reader(&path, BUSY_TIMEOUT).map_err(|error| failed(&error));
        // Discard the leftovers of an interrupted transfer.
        writing.execute("DELETE FROM received", []).map_err(|error| failed(&error))?;
        let start = rows::count_start(&writing).map_err(|error| failed(&error))?;
        run_index::open(&writing, start).map_err(|error| failed(&error))?;
        let (rows, lists) = (Mutex::new(reader()?), Mutex::new(reader()?));
        let (writing, failure) = (Mutex::new(writing), Arc::default());
        Ok(Self { path, start, writing, rows, lists, failure })
    }

    /// Returns a point-in-time view, for a long read that runs while checkpoints are written. Fails
    /// if the archive has entries after `last_entry`, which means that another node's snapshot is
    /// being installed.
    pub(super) fn read_view(&self, last_entry: u64) -> Result<Self, String> {
        let reader = || {
            let tables =
                sqlite::open_reader(&self.path, BUSY_TIMEOUT).map_err(|it| it.to_string())?;
            let last = tables.execute_batch("BEGIN").and_then(|()| rows::last_entry(&tables));
            if last.map_err(|error| self.describe(&error))? > Some(last_entry) {
                return Err("this node is catching up; try again".to_owned());
            }
            Ok(Mutex::new(tables))
        };
        let (path, start, failure) = (self.path.clone(), self.start, Arc::clone(&self.failure));
        Ok(Self { path, start, writing: reader()?, rows: reader()?, lists: reader()?, failure })
    }

    /// Waits for a running write, and closes the file. Later reads and writes fail. Blocks.
    ///
    /// Without this, SQLite would rewrite and delete files when the last reference is dropped, by
    /// which time the directory may be in the middle of being copied.
    pub(super) fn seal(&self) -> rusqlite::Result<()> {
        for connection in [&self.writing, &self.rows, &self.lists] {
            lock(connection).set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)?;
        }
        for connection in [&self.rows, &self.lists] {
            *lock(connection) = Connection::open_in_memory()?;
        }
        let empty = Connection::open_in_memory()?;
        let connection = std::mem::replace(&mut *lock(&self.writing), empty);
        truncate_wal(&connection, Duration::ZERO)
    }

    /// Adds rows from a backup to the checkpoint at `entry`. The node must not be running. Blocks.
    pub(super) fn fill(&self, entry: u64, changes: &Changes) -> Result<(), String> {
        self.transact(|transaction| {
            rows::write(&transaction, entry, changes)?;
            transaction.commit()
        })
    }

    /// Reads the latest checkpoint. Blocks.
    pub(super) fn checkpoint(&self) -> Result<Option<Checkpoint>, String> {
        rows::checkpoint(&lock(&self.rows)).map_err(|error| error.to_string())
    }

    /// Writes the replica's changes since the last checkpoint together with the new checkpoint,
    /// unless a later one exists. If `is_whole` is set, the replica has the complete state and
    /// replaces the archive's contents. Blocks.
    pub(super) fn write(
        &self,
        replica: &Replica,
        checkpoint: &Checkpoint,
        is_whole: bool,
    ) -> Result<(), String> {
        // The replica may not have applied the last entry, which could be a membership change.
        let entry = checkpoint.last_entry();
        self.transact(|transaction| {
            if rows::last_entry(&transaction)?.is_some_and(|last| last > entry) {
                return Ok(());
            }
            if is_whole {
                rows::remove_all(&transaction)?;
            }
            rows::write(&transaction, entry, &replica.changes())?;
            rows::put_checkpoint(&transaction, checkpoint)?;
            transaction.commit()?;
            failpoint::hit("raft_snapshot", "named");
            Ok(())
        })
    }

    /// Passes a write transaction to `work`. Fails if the node has been restarted since this
    /// instance was opened.
    fn transact<T>(
        &self,
        work: impl FnOnce(Transaction<'_>) -> rusqlite::Result<T>,
    ) -> Result<T, String> {
        let describe = |error: rusqlite::Error| self.describe(&error);
        let mut connection = lock(&self.writing);
        let behavior = TransactionBehavior::Immediate;
        let transaction = connection.transaction_with_behavior(behavior).map_err(describe)?;
        if rows::last_start(&transaction).map_err(describe)? != self.start {
            let reason = "the node has been restarted, and this instance is closed";
            return Err(format!("{}: {reason}", self.path.display()));
        }
        let result = work(transaction).map_err(describe)?;
        if let Err(error) = truncate_wal(&connection, READER_TIMEOUT) {
            tracing::warn!(reason = describe(error), "could not truncate the write-ahead log");
        }
        Ok(result)
    }

    fn describe(&self, error: &rusqlite::Error) -> String {
        format!("{}: {error}", self.path.display())
    }

    fn read<T: Default>(
        &self,
        connection: &Mutex<Connection>,
        read: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> T {
        let connection = lock(connection);
        read(&connection).unwrap_or_else(|error| {
            let reason = self.describe(&error);
            // A sealed archive has no file, and its node has stopped already.
            if connection.path() != Some("") {
                tracing::error!(%reason, "could not read this node's archive; stopping the node");
            }
            let _ = self.failure.set(reason);
            T::default()
        })
    }
}

/// Empties the write-ahead log unless a reader needs it. Until then, both files keep deleted rows.
fn truncate_wal(connection: &Connection, timeout: Duration) -> rusqlite::Result<()> {
    connection.busy_timeout(timeout)?;
    let truncated = connection.execute_batch("PRAGMA wal_checkpoint(TRUNCATE)");
    connection.busy_timeout(BUSY_TIMEOUT).and(truncated)
}
