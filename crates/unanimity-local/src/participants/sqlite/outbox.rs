//! The outbox in a SQLite file, which claims rows through a claims table.
//!
//! The worker is in `outbox`. SQLite locks files rather than rows, so a session records the
//! positions of its batch in `unanimity_outbox_claims`, and holds no lock while it waits for
//! responses. Each session locks a file next to the database, which lets others detect when its
//! process has exited. SQLite has no notifications, so the session polls the modification times of
//! the file and its log, and only queries the rows after a change. An idle service does nothing but
//! this polling.
//!
//! Invariants: a claim is only valid while its session's file is locked; nothing is written while
//! there is nothing to claim; a claim is synced, and with it the earlier commits of its rows,
//! which an application with `synchronous=NORMAL` has not synced.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags, Row, TransactionBehavior, params};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;

use super::writer::is_busy;
use super::{SqliteStore, check_file};
use crate::base::sync::lock;
use crate::base::system::FileId;
use crate::db::identity::beside;
use crate::db::instance::{Instances, Liveness};
use crate::db::sqlite as database;
use crate::model::ids::InstanceId;
use crate::model::time::Timestamp;
use crate::participants::outbox::table::{
    BATCH_SIZE, ClaimedRows, OutboxRow, OutboxSession, RowFilter, SELECT_WAITING, Settlement,
};
use crate::participants::outbox::{Outbox, OutboxSink};

/// The polling interval, which bounds how long a commit goes unnoticed.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The expected maximum time from a commit's first write until it is visible. A slower commit is
/// found by the next scan.
const COMMIT_MAX: Duration = Duration::from_secs(1);
/// How long a claim waits for other writers. It is retried at the next poll.
const CLAIM_TIMEOUT: Duration = Duration::from_millis(500);
/// How long settling a claim waits for other writers. After that, the rows are resubmitted.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
/// The start of the name of the folder that holds the sessions' files.
const OWNERS: &str = "-unanimity";

/// AUTOINCREMENT prevents positions from being reused. Large columns come last, so that a scan does
/// not have to read them.
const CREATE: &str = "
    BEGIN IMMEDIATE;
    CREATE TABLE IF NOT EXISTS unanimity_outbox (
        position INTEGER PRIMARY KEY AUTOINCREMENT,
        id TEXT NOT NULL UNIQUE DEFAULT (lower(hex(randomblob(16)))),
        coordination_type TEXT NOT NULL DEFAULT 'eventual_consistency',
        participating_stores TEXT NOT NULL CONSTRAINT participating_stores_is_a_json_array
            CHECK (json_type(participating_stores) = 'array'),
        timeout_seconds REAL NOT NULL DEFAULT 300,
        consistency_level TEXT NOT NULL DEFAULT 'eventual',
        written_at TEXT NOT NULL DEFAULT (strftime('%Y-%m-%d %H:%M:%f', 'now')),
        refused TEXT,
        metadata TEXT NOT NULL DEFAULT '{}' CONSTRAINT metadata_is_a_json_object
            CHECK (json_type(metadata) = 'object'),
        operations TEXT NOT NULL CONSTRAINT operations_is_a_json_array
            CHECK (json_type(operations) = 'array')
    );
    CREATE TABLE IF NOT EXISTS unanimity_outbox_claims (
        position INTEGER PRIMARY KEY,
        owner TEXT NOT NULL
    );
    COMMIT;";

/// Selects the rows to submit, given the scan position and the names of the known stores.
const NEXT: &str = "
    FROM unanimity_outbox
    WHERE (refused IS NULL OR refused GLOB 'waits: *')
        AND position > ?1
        AND position NOT IN (SELECT position FROM unanimity_outbox_claims)
        AND (?2 IS NULL OR NOT EXISTS (
            SELECT 1 FROM json_each(participating_stores) AS named
            WHERE named.value NOT IN (SELECT value FROM json_each(?2))))
    ORDER BY position LIMIT ?3";

/// Selects the rows before a position, given the known stores and the positions to leave out.
const SKIPPED: &str = "
    FROM unanimity_outbox
    WHERE (refused IS NULL OR refused GLOB 'waits: *')
        AND position < ?1
        AND position NOT IN (SELECT value FROM json_each(?3))
        AND (?2 IS NULL OR EXISTS (
            SELECT 1 FROM json_each(participating_stores) AS named
            WHERE named.value IN (SELECT value FROM json_each(?2))))
    ORDER BY position";

/// Selects the rows that no service has taken.
const UNCLAIMED: &str = "
    FROM unanimity_outbox
    WHERE refused IS NULL
        AND position > ?1
        AND written_at < strftime('%Y-%m-%d %H:%M:%f', 'now', '-5 seconds')
        AND position NOT IN (SELECT position FROM unanimity_outbox_claims)
        AND EXISTS (
            SELECT 1 FROM json_each(participating_stores) AS named
            WHERE named.value NOT IN (SELECT value FROM json_each(?2)))
    ORDER BY position LIMIT ?3";

const COLUMNS: &str = "
    SELECT position, id, coordination_type, participating_stores, operations,
        CAST(timeout_seconds AS REAL), consistency_level, metadata,
        refused IS NULL AND written_at < strftime('%Y-%m-%d %H:%M:%f', 'now', '-5 seconds'),
        CAST(ifnull((julianday(written_at) - 2440587.5) * 86400e6, 0) AS INTEGER)";

impl SqliteStore {
    /// Enables the outbox, which is served on a runtime while the store is attached to a service.
    #[must_use]
    pub fn with_outbox(mut self, handle: Handle) -> Self {
        self.outbox.is_wanted = true;
        self.handle = Some(handle);
        self
    }

    /// Submits the rows of this file's `unanimity_outbox` table to the sink, and creates the table
    /// if it is missing.
    pub fn serve_outbox(&self, handle: &Handle, sink: Arc<dyn OutboxSink>) -> Outbox {
        let file = lock(&self.attached).as_ref().map(|attached| attached.file);
        let location = self.path.display().to_string();
        let names = [self.name.as_str(), location.as_str()];
        Outbox::serve::<SqliteSession>(handle, (self.path.clone(), file), names, sink)
    }
}

/// Creates the tables if they are missing. Checks first, because CREATE would wait for other
/// writers.
pub(super) fn set_up(connection: &Connection) -> rusqlite::Result<()> {
    let text = "SELECT count(*) = 2 FROM sqlite_schema
                WHERE name IN ('unanimity_outbox', 'unanimity_outbox_claims')";
    if connection.query_row(text, [], |row| row.get(0))? {
        return Ok(());
    }
    connection.execute_batch(CREATE)
}

/// A session, which does its work on blocking threads.
struct SqliteSession {
    claimant: Arc<Mutex<Claimant>>,
    /// The file and its write-ahead log.
    files: [PathBuf; 2],
    /// Their sizes and modification times at the last poll.
    seen: [Option<(u64, SystemTime)>; 2],
    changed_at: Instant,
}

impl SqliteSession {
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Claimant) -> rusqlite::Result<T> + Send + 'static,
    ) -> Result<T, String> {
        let claimant = Arc::clone(&self.claimant);
        let done = spawn_blocking(move || {
            let mut claimant = lock(&claimant);
            check_file(&claimant.path, claimant.file)?;
            work(&mut claimant).map_err(|error| error.to_string())
        });
        done.await.map_err(|error| error.to_string())?
    }
}

impl OutboxSession for SqliteSession {
    type Database = (PathBuf, Option<FileId>);

    const POLL_INTERVAL: Duration = POLL_INTERVAL;

    async fn open(database: &Self::Database, _: &Arc<Notify>) -> Result<Self, String> {
        let (path, file) = database.clone();
        let files = [path.clone(), beside(&path, "-wal")];
        let opened = spawn_blocking(move || Claimant::open(path, file)).await;
        let claimant = Arc::new(Mutex::new(opened.map_err(|error| error.to_string())??));
        Ok(Self { claimant, files, seen: [None; 2], changed_at: Instant::now() })
    }

    async fn has_changes(&mut self) -> Result<bool, String> {
        let look = |file: &PathBuf| {
            let found = fs::metadata(file).ok()?;
            Some((found.len(), found.modified().ok()?))
        };
        let seen = self.files.each_ref().map(look);
        if seen != self.seen {
            (self.seen, self.changed_at) = (seen, Instant::now());
        }
        // Windows may not report a write until the file is closed.
        if cfg!(unix) && self.changed_at.elapsed() > COMMIT_MAX {
            return Ok(false);
        }
        self.run(Claimant::has_changes).await
    }

    async fn claim(&mut self, wanted: RowFilter<'_>) -> Result<ClaimedRows, String> {
        let (after, stores, known, query) = match wanted {
            RowFilter::Next { after, stores, claimed, reads_skipped } => {
                (after, stores, reads_skipped.then(|| claimed.to_vec()), NEXT)
            }
            RowFilter::Unclaimed { stores } => (0, Some(stores), None, UNCLAIMED),
        };
        let stores = stores.map(str::to_owned);
        self.run(move |claimant| claimant.claim(query, after, stores.as_deref(), known)).await
    }

    async fn waiting(&mut self) -> Result<Vec<(String, String)>, String> {
        self.run(|claimant| {
            let mut query = claimant.connection.prepare_cached(SELECT_WAITING)?;
            // A column may hold a value of any type.
            let text =
                |row: &Row<'_>, index: usize| row.get::<_, String>(index).unwrap_or_default();
            query.query_map([], |row| Ok((text(row, 0), text(row, 1))))?.collect()
        })
        .await
    }

    async fn settle(&mut self, settlement: &Settlement) -> Result<(), String> {
        if settlement.released.is_empty() {
            return Ok(());
        }
        let settlement = settlement.clone();
        self.run(move |claimant| claimant.settle(&settlement)).await
    }

    async fn close(self) {
        // Closing can block, because the last connection to a file checkpoints and syncs it.
        let closed = spawn_blocking(move || drop(self)).await;
        if let Err(error) = closed {
            tracing::warn!(%error, "could not close the outbox connection");
        }
    }
}

/// A connection that serves the outbox, and the lock file that shows that its process is alive.
struct Claimant {
    connection: Connection,
    path: PathBuf,
    file: Option<FileId>,
    owners: Instances,
    /// SQLite's `data_version` at the last poll.
    data_version: Option<i64>,
    /// The count and highest position of the newest rows at the last poll.
    newest: Option<(i64, i64)>,
}

impl Claimant {
    fn open(path: PathBuf, file: Option<FileId>) -> Result<Self, String> {
        check_file(&path, file)?;
        let connection = connect(&path).map_err(|error| error.to_string())?;
        // Canonicalize, so that all paths to the same file share one folder.
        let real = path.canonicalize().map_err(|error| error.to_string())?;
        let owners = Instances::join(Some(&beside(&real, OWNERS)));
        let owners = owners.map_err(|error| format!("cannot open its lock file: {error}"))?;
        for other in owners.others() {
            if matches!(owners.probe(&other), Liveness::Dead(_)) {
                // Its claims remain void once the file is gone.
                owners.remove_dead(&other);
            }
        }
        Ok(Self { connection, path, file, owners, data_version: None, newest: None })
    }

    /// Whether another connection has committed since the last poll and changed the newest rows.
    fn has_changes(&mut self) -> rusqlite::Result<bool> {
        let mut version = self.connection.prepare_cached("PRAGMA data_version")?;
        let version = version.query_row([], |row| row.get(0))?;
        if self.data_version.replace(version) == Some(version) {
            return Ok(false);
        }
        // The count detects a row that commits after rows with higher positions.
        let text = "SELECT count(*), ifnull(max(position), 0) FROM (
                        SELECT position FROM unanimity_outbox ORDER BY position DESC LIMIT 1000)";
        let newest = self
            .connection
            .prepare_cached(text)?
            .query_row([], |row| Ok((row.get(0)?, row.get(1)?)))?;
        Ok(self.newest.replace(newest) != Some(newest))
    }

    fn claim(
        &mut self,
        query: &str,
        after: i64,
        stores: Option<&str>,
        known: Option<Vec<i64>>,
    ) -> rusqlite::Result<ClaimedRows> {
        let dead = self.dead_owners()?;
        if dead.is_empty() {
            let mut any = self.connection.prepare_cached(&format!("SELECT 1 {query}"))?;
            if !any.exists(params![after, stores, 1])? {
                return Ok(ClaimedRows::default());
            }
        }
        self.connection.busy_timeout(CLAIM_TIMEOUT)?;
        let immediate = TransactionBehavior::Immediate;
        let transaction = match self.connection.transaction_with_behavior(immediate) {
            Err(error) if is_busy(&error) => {
                // Make the next poll report a change, so that the claim is retried.
                (self.data_version, self.newest) = (None, None);
                return Ok(ClaimedRows::default());
            }
            begun => begun?,
        };
        for owner in &dead {
            let text = "DELETE FROM unanimity_outbox_claims WHERE owner = ?";
            transaction.execute(text, [owner])?;
        }
        let rows = transaction
            .prepare_cached(&format!("{COLUMNS} {query}"))?
            .query_map(params![after, stores, BATCH_SIZE], read)?
            .collect::<rusqlite::Result<Vec<_>>>()?;
        let text = "INSERT INTO unanimity_outbox_claims (position, owner) VALUES (?, ?)";
        let mut insert = transaction.prepare_cached(text)?;
        for row in &rows {
            insert.execute(params![row.position, self.owners.own().as_str()])?;
        }
        drop(insert);
        let last = rows.last().filter(|_| known.is_some()).map_or(0, |row| row.position);
        let mut known = known.unwrap_or_default();
        known.extend(rows.iter().map(|row| row.position));
        let skipped = transaction
            .prepare_cached(&format!("{COLUMNS} {SKIPPED}"))?
            .query_map(params![last, stores, format!("{known:?}")], read)?
            .collect::<rusqlite::Result<Vec<_>>>()?;
        transaction.commit().inspect_err(|_| self.repair_log())?;
        let next =
            rows.last().filter(|_| rows.len() == usize::from(BATCH_SIZE)).map(|row| row.position);
        Ok(ClaimedRows { rows, skipped, next })
    }

    /// Returns the other sessions that have claims and whose process has exited.
    fn dead_owners(&self) -> rusqlite::Result<Vec<String>> {
        let text = "SELECT DISTINCT owner FROM unanimity_outbox_claims WHERE owner <> ?";
        let mut others = self.connection.prepare_cached(text)?;
        let others = others.query_map([self.owners.own().as_str()], |row| row.get(0))?;
        let mut dead = others.collect::<rusqlite::Result<Vec<String>>>()?;
        dead.retain(|owner| {
            InstanceId::new(owner)
                .is_ok_and(|id| matches!(self.owners.probe(&id), Liveness::Dead(_)))
        });
        Ok(dead)
    }

    fn settle(&mut self, settlement: &Settlement) -> rusqlite::Result<()> {
        let Settlement { accepted, explained, released, .. } = settlement;
        self.connection.busy_timeout(SETTLE_TIMEOUT)?;
        let immediate = TransactionBehavior::Immediate;
        let transaction = self.connection.transaction_with_behavior(immediate)?;
        let run = |text: &str, positions: &[i64]| {
            let mut statement = transaction.prepare_cached(text)?;
            positions.iter().try_for_each(|position| statement.execute([position]).map(drop))
        };
        run("DELETE FROM unanimity_outbox WHERE position = ?", accepted)?;
        for (position, reason) in explained {
            let text = "UPDATE unanimity_outbox SET refused = ? WHERE position = ?";
            transaction.execute(text, params![reason, position])?;
        }
        run("DELETE FROM unanimity_outbox_claims WHERE position = ?", released)?;
        transaction.commit().inspect_err(|_| self.repair_log())
    }

    /// A failed sync may have dropped the application's commits, which no later sync would write.
    fn repair_log(&self) {
        if let Err(error) = database::wal::rewrite(&self.connection, &self.path) {
            tracing::error!(%error, "could not rewrite the write-ahead log after a failed commit");
        }
    }
}

impl Drop for Claimant {
    fn drop(&mut self) {
        self.owners.leave();
    }
}

fn connect(path: &Path) -> rusqlite::Result<Connection> {
    let connection = database::connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    connection.busy_timeout(SETTLE_TIMEOUT)?;
    connection.execute_batch("PRAGMA synchronous = FULL; PRAGMA fullfsync = ON")?;
    set_up(&connection)?;
    Ok(connection)
}

fn read(row: &Row<'_>) -> rusqlite::Result<OutboxRow> {
    // A column may hold a value of any type, including invalid UTF-8.
    let text = |index| {
        let value = row.get_ref(index)?;
        Ok::<_, rusqlite::Error>(match value {
            ValueRef::Text(bytes) | ValueRef::Blob(bytes) => {
                String::from_utf8_lossy(bytes).into_owned()
            }
            ValueRef::Integer(number) => number.to_string(),
            ValueRef::Real(number) => number.to_string(),
            ValueRef::Null => String::new(),
        })
    };
    // Truncate JSON at the first invalid byte, so that the row is rejected instead of being
    // silently altered.
    let json = |index| match row.get_ref(index)? {
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => {
            Ok(bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid()).to_owned())
        }
        _ => text(index),
    };
    Ok(OutboxRow {
        position: row.get(0)?,
        id: text(1)?,
        kind: text(2)?,
        stores: text(3)?,
        operations: json(4)?,
        timeout_seconds: row.get(5)?,
        consistency: text(6)?,
        metadata: json(7)?,
        is_overdue: row.get(8)?,
        written_at: Timestamp(row.get(9)?),
    })
}
