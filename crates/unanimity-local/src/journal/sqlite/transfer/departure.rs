//! The source journal of a move (`journal::moving`).
//!
//! While finished coordinations are being copied, triggers track the rows that any process changes.
//! An end marker in the log seals the journal: every process reads the log to its end before
//! writing, and none writes after the marker. Version 0.1.0 treats the marker as corruption, so it
//! does not write either.
//!
//! Invariants: open coordinations are read only after every process has exited; the marker is
//! durable before anything that depends on it; the marker is removed only when no other journal can
//! be activated with this journal's records.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::path::PathBuf;

use rusqlite::{Connection, Transaction, TransactionBehavior, params};

use crate::base::failpoint;
use crate::base::reply::channel;
use crate::db::identity::beside;
use crate::db::instance::Instances;
use crate::db::postgres::copy::TableRows;
use crate::db::segments::{Batch, LogError, SegmentLog};
use crate::db::sqlite::Location;
use crate::db::sqlite::wal::WriteAheadLog;
use crate::journal::StoredCoordination;
use crate::journal::moving::{Changes, Copied, FinalRows, MovedCoordination};
use crate::journal::runs::RunQuery;
use crate::journal::sleep::begin_record_of;
use crate::journal::sqlite::error::{LOG_FOLDER, Result, StorageError};
use crate::journal::sqlite::tables::{event_table, table};
use crate::journal::sqlite::writer::Writer;
use crate::journal::sqlite::{
    JournalOptions, ResolvedLocation, SqliteJournal, catch_up, log, tag_of,
};
use crate::journal::{Journal as _, JournalError, fold};
use crate::model::ids::{ClusterId, CoordinationId, StreamId};
use crate::model::record::Record;
use crate::model::stream::StreamEvent;
use crate::model::workflow::sleep::ASLEEP;
use crate::protocol::retention_schedule::UNSTATED_AGE_KEY;
use crate::protocol::rewind::{LostCommits, Notes};

/// Changes are deleted once they are copied, so they can be tracked for only one destination.
const TRACK_CHANGES: &str = "
    CREATE TABLE IF NOT EXISTS journal_changes_for (destination TEXT NOT NULL);
    DELETE FROM journal_changes_for;
    CREATE TABLE IF NOT EXISTS journal_changes (
        number INTEGER PRIMARY KEY AUTOINCREMENT, kind TEXT NOT NULL, id NOT NULL);
    CREATE TRIGGER IF NOT EXISTS journal_change_1 AFTER INSERT ON coordination_transactions BEGIN
        INSERT INTO journal_changes (kind, id) VALUES ('coordination', new.coordination_id); END;
    CREATE TRIGGER IF NOT EXISTS journal_change_2 AFTER UPDATE ON coordination_transactions BEGIN
        INSERT INTO journal_changes (kind, id) VALUES ('coordination', new.coordination_id); END;
    CREATE TRIGGER IF NOT EXISTS journal_change_3 AFTER DELETE ON coordination_transactions BEGIN
        INSERT INTO journal_changes (kind, id) VALUES ('coordination', old.coordination_id); END;
    CREATE TRIGGER IF NOT EXISTS journal_change_4 AFTER INSERT ON events BEGIN
        INSERT INTO journal_changes (kind, id) VALUES ('event', new.global_position); END;
    CREATE TRIGGER IF NOT EXISTS journal_change_5 AFTER UPDATE ON events BEGIN
        INSERT INTO journal_changes (kind, id) VALUES ('event', new.global_position); END;
    CREATE TRIGGER IF NOT EXISTS journal_change_6 AFTER INSERT ON event_snapshots BEGIN
        INSERT INTO journal_changes (kind, id) VALUES ('snapshot', new.stream_id); END;
    CREATE TRIGGER IF NOT EXISTS journal_change_7 AFTER UPDATE ON event_snapshots BEGIN
        INSERT INTO journal_changes (kind, id) VALUES ('snapshot', new.stream_id); END;
    CREATE TRIGGER IF NOT EXISTS journal_change_8 AFTER DELETE ON event_snapshots BEGIN
        INSERT INTO journal_changes (kind, id) VALUES ('snapshot', old.stream_id); END;
    INSERT INTO journal_changes (kind, id) SELECT 'snapshot', stream_id FROM event_snapshots;";

const UNTRACK_CHANGES: &str = "
    DROP TRIGGER IF EXISTS journal_change_1; DROP TRIGGER IF EXISTS journal_change_2;
    DROP TRIGGER IF EXISTS journal_change_3; DROP TRIGGER IF EXISTS journal_change_4;
    DROP TRIGGER IF EXISTS journal_change_5; DROP TRIGGER IF EXISTS journal_change_6;
    DROP TRIGGER IF EXISTS journal_change_7; DROP TRIGGER IF EXISTS journal_change_8;
    DROP TABLE IF EXISTS journal_changes; DROP TABLE IF EXISTS journal_changes_for;";

/// A file journal that is being moved elsewhere.
pub struct Departure {
    file: PathBuf,
    /// For display.
    path: String,
    options: JournalOptions,
    connection: Connection,
    cluster: ClusterId,
}

impl Departure {
    /// Opens an existing journal, which services may be using concurrently.
    pub fn open(location: &OsStr) -> Result<Self, JournalError> {
        let ResolvedLocation { location, path, .. } = ResolvedLocation::of(location)?;
        let Location::File(file) = &location else {
            let reason = "it is in memory, and exists only inside its process".to_owned();
            return Err(JournalError::Open { path, reason });
        };
        let (file, options) = (file.clone(), JournalOptions::default());
        let connection = crate::journal::sqlite::open_tables(&location, &path, &options)?;
        let cluster = log::cluster(&connection).and_then(|cluster| {
            if log::BACKUP.get(&connection)?.is_some() {
                return Err(StorageError::IsBackup);
            }
            cluster.ok_or_else(|| StorageError::Corrupt("no service has used it yet".to_owned()))
        });
        let cluster = cluster.map_err(|error| error.at(&path))?;
        Ok(Self { file, path, options, connection, cluster })
    }

    /// The id of the journal.
    pub fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    fn at<T>(&self, done: Result<T>) -> Result<T, JournalError> {
        done.map_err(|error| error.at(&self.path))
    }

    /// A coordination that is moved as its row, and with its history if it is a workflow run.
    fn without_records(&self, stored: StoredCoordination) -> Result<MovedCoordination> {
        let run_records = crate::journal::sqlite::tables::run_table::records(
            &self.connection,
            &stored,
            RunQuery::ALL,
        )?;
        Ok(MovedCoordination { stored, records: Vec::new(), run_records })
    }

    fn sync(&self) -> Result<()> {
        let synced = WriteAheadLog::of(&self.file).sync();
        synced.map_err(|error| StorageError::Sync(error.to_string()))
    }

    /// Starts tracking changes, for a destination that has no copy yet.
    pub(in crate::journal) fn track_changes(&self, to: &str) -> Result<(), JournalError> {
        let begun = || {
            let transaction =
                Transaction::new_unchecked(&self.connection, TransactionBehavior::Immediate)?;
            transaction.execute_batch(TRACK_CHANGES)?;
            transaction.execute("INSERT INTO journal_changes_for VALUES (?1)", [to])?;
            transaction.commit()?;
            self.sync()
        };
        self.at(begun())
    }

    /// Whether changes are being tracked for this destination.
    pub(in crate::journal) fn tracks_changes_for(&self, to: &str) -> Result<bool, JournalError> {
        let read = || {
            let sql = "SELECT 1 FROM sqlite_master WHERE name = 'journal_changes_for'";
            let has_table = self.connection.prepare_cached(sql)?.exists([])?;
            let sql = "SELECT 1 FROM journal_changes_for WHERE destination = ?1";
            Ok(has_table && self.connection.prepare_cached(sql)?.exists([to])?)
        };
        self.at(read())
    }

    /// The next finished or sleeping coordinations after `row`, each with its row id.
    pub(in crate::journal) fn finished_after(
        &self,
        row: i64,
        limit: usize,
        bytes_max: usize,
    ) -> Result<Vec<(i64, MovedCoordination)>, JournalError> {
        let read = || {
            let sql = format!(
                "SELECT {}, rowid FROM coordination_transactions \
                 WHERE rowid > ?1 AND (completed_at IS NOT NULL OR owner >= ?3 AND owner < ?4) \
                 ORDER BY rowid LIMIT ?2",
                table::COLUMNS
            );
            let [first, last] = ASLEEP;
            let mut statement = self.connection.prepare_cached(&sql)?;
            let limit = i64::try_from(limit).unwrap_or(i64::MAX);
            let mut rows = statement.query(params![row, limit, first, last])?;
            let (mut found, mut bytes) = (Vec::new(), 0);
            while let Some(row) = rows.next()? {
                let stored = table::read(&self.connection, row)?;
                let moved = self.without_records(stored)?;
                bytes += moved.stored.request.json_size_bound();
                bytes +=
                    moved.run_records.iter().map(|(_, it)| it.json_size_bound()).sum::<usize>();
                if bytes > bytes_max && !found.is_empty() {
                    break;
                }
                let number = row.get("rowid")?;
                found.push((number, moved));
            }
            Ok(found)
        };
        self.at(read())
    }

    /// The next events after `position`.
    pub(in crate::journal) fn events_after(
        &self,
        position: u64,
        limit: usize,
    ) -> Result<Vec<StreamEvent>, JournalError> {
        self.at(event_table::read_all(&self.connection, (position, i64::MAX as u64), limit))
    }

    /// The last coordination row id and the last event position.
    pub(in crate::journal) fn last_rows(&self) -> Result<Copied, JournalError> {
        let event = self.at(event_table::last_position(&self.connection))?;
        Ok(Copied { row: self.last_row_of("coordination_transactions")?, event })
    }

    /// The number of the last uncopied change, or 0.
    pub(in crate::journal) fn last_change(&self) -> Result<i64, JournalError> {
        self.last_row_of("journal_changes")
    }

    fn last_row_of(&self, table: &str) -> Result<i64, JournalError> {
        let sql = format!("SELECT coalesce(max(rowid), 0) FROM {table}");
        self.at(self.connection.query_row(&sql, [], |row| row.get(0)).map_err(StorageError::from))
    }

    /// The next `limit` changes for this destination, up to change number `last`.
    pub(in crate::journal) fn changes(
        &self,
        to: &str,
        last: i64,
        limit: usize,
    ) -> Result<Changes, JournalError> {
        let changes = self.read_changes(last, limit);
        if !self.tracks_changes_for(to)? {
            let reason = "another `unanimity move` was started or cancelled at the same time; \
                make sure that only one is running, then start the move again";
            return Err(JournalError::unavailable(&self.path, reason));
        }
        self.at(changes)
    }

    fn read_changes(&self, last: i64, limit: usize) -> Result<Changes> {
        let mut statement = self.connection.prepare_cached(
            "SELECT number, kind, CAST(id AS TEXT) FROM journal_changes WHERE number <= ?1 \
             ORDER BY number LIMIT ?2",
        )?;
        let mut rows = statement.query([last, i64::try_from(limit).unwrap_or(i64::MAX)])?;
        let mut changes = Changes::default();
        let invalid = |error: &dyn std::fmt::Display| {
            StorageError::Corrupt(format!("journal_changes: {error}"))
        };
        while let Some(row) = rows.next()? {
            changes.through = row.get(0)?;
            let (kind, id): (String, String) = (row.get(1)?, row.get(2)?);
            match kind.as_str() {
                "coordination" => {
                    let id = CoordinationId::new(&id).map_err(|error| invalid(&error))?;
                    changes.coordinations.push(id);
                }
                "event" => {
                    let position: u64 = id.parse().map_err(|error| invalid(&error))?;
                    let found = event_table::read_all(
                        &self.connection,
                        (position.saturating_sub(1), position),
                        1,
                    )?;
                    changes.events.extend(found);
                }
                _ => changes.streams.push(StreamId::new(&id).map_err(|error| invalid(&error))?),
            }
        }
        changes.coordinations.sort_unstable();
        changes.coordinations.dedup();
        changes.events.sort_unstable_by_key(|event| event.position);
        changes.events.dedup_by_key(|event| event.position);
        changes.streams.sort_unstable();
        changes.streams.dedup();
        for id in &changes.coordinations {
            let found = table::find(&self.connection, id)?;
            let finished =
                found.filter(|stored| stored.completed_at.is_some() || stored.is_asleep());
            changes.finished.extend(finished.map(|it| self.without_records(it)).transpose()?);
        }
        for stream in &changes.streams {
            changes.snapshots.extend(event_table::load_snapshot(&self.connection, stream)?);
        }
        Ok(changes)
    }

    /// Deletes the changes up to `through`, which have been copied.
    pub(in crate::journal) fn delete_copied_changes(
        &self,
        through: i64,
    ) -> Result<(), JournalError> {
        let forgotten = || {
            let sql = "DELETE FROM journal_changes WHERE number <= ?1";
            self.connection.prepare_cached(sql)?.execute([through])?;
            Ok(())
        };
        self.at(forgotten())
    }

    /// Writes the end marker, after which no process can write to the log. `to` is the new address,
    /// which every process reads from the marker.
    pub(in crate::journal) fn end(&self, to: &str) -> Result<(), JournalError> {
        let journal = match SqliteJournal::open(&self.file, self.options.clone()) {
            Err(error) => return self.is_moved_to(to, error),
            Ok(journal) => journal,
        };
        let (reply, ended) = channel();
        let address = to.to_owned();
        journal.submit(reply, move |writer, reply| {
            reply.send(writer.seal_log(&address).map_err(|error| error.at(&writer.path)));
        });
        let ended = ended.recv().unwrap_or(Err(JournalError::Closed));
        // The log files are kept, because they contain the marker.
        journal.close();
        ended.or_else(|error| self.is_moved_to(to, error))
    }

    /// Succeeds if the error says that the journal has already moved to `to`.
    fn is_moved_to(&self, to: &str, error: JournalError) -> Result<(), JournalError> {
        match error {
            JournalError::Moved { to: known, .. } if known == to => {
                // An interrupted move may not have synced the marker.
                self.at(self.sync_log())
            }
            error => Err(error),
        }
    }

    fn sync_log(&self) -> Result<()> {
        let folder = beside(&self.file, LOG_FOLDER);
        let synced = || {
            for entry in std::fs::read_dir(&folder)? {
                let path = entry?.path();
                if path.is_file() {
                    crate::base::system::sync_file(&path)?;
                }
            }
            Ok(())
        };
        synced().map_err(|error| LogError::Io(error).into())
    }

    /// The processes that have the journal open, for display.
    pub(in crate::journal) fn processes(&self) -> Result<Vec<String>, JournalError> {
        let alive = Instances::observe(&self.file).and_then(|observed| observed.others_alive());
        alive.map_err(|error| JournalError::open(&self.path, error))
    }

    /// Applies the rest of the log to the tables, once every process has closed the journal.
    pub(in crate::journal) fn complete(&mut self, to: &str) -> Result<(), JournalError> {
        let completed = self.write_tables(Some(to)).and_then(|()| self.sync());
        self.at(completed)
    }

    /// `moved_to` is the address in the log's end marker, or `None` if no marker is required.
    fn write_tables(&mut self, moved_to: Option<&str>) -> Result<()> {
        let transaction =
            self.connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let marker = catch_up::apply_log(&transaction, &self.file, &self.cluster, &self.options)?;
        let has_ended = marker.is_some() || log::MOVED_TO.get(&transaction)?.is_some();
        if moved_to.is_some() && !has_ended {
            return Err(StorageError::Corrupt("its log has no end marker yet".to_owned()));
        }
        if let Some(to) = moved_to {
            log::MOVED_TO.set(&transaction, to)?;
        }
        transaction.commit()?;
        Ok(())
    }

    /// Reads the open coordinations and the projection progress. The tables must contain every
    /// record.
    pub(in crate::journal) fn rest(
        &self,
        beside: Vec<TableRows>,
    ) -> Result<FinalRows, JournalError> {
        let read = || {
            let last = event_table::last_position(&self.connection)?;
            let mut notes = log::notes(&self.connection, Notes::PREFIX)?;
            let actions = crate::journal::notices::Topic::Action.prefix();
            for prefix in [LostCommits::PREFIX, "known ", UNSTATED_AGE_KEY, actions] {
                notes.extend(log::notes(&self.connection, prefix)?);
            }
            Ok(FinalRows {
                open: self.open_coordinations()?,
                projections: event_table::projections(&self.connection)?,
                last_event: last.max(log::event_floor(&self.connection)?),
                notes,
                beside,
            })
        };
        self.at(read())
    }

    fn open_coordinations(&self) -> Result<Vec<MovedCoordination>> {
        let mut by_id: BTreeMap<CoordinationId, (i64, MovedCoordination)> = BTreeMap::new();
        for entry in log::read_rows(&self.connection)? {
            let record = (entry.epoch, entry.at, entry.record);
            let is_run = match &record.2 {
                Record::Begin { request, .. } => request.is_workflow_run(),
                _ => !by_id.contains_key(&entry.id),
            };
            let row = if is_run { table::find(&self.connection, &entry.id)? } else { None };
            if let Some(stored) = row.filter(|stored| stored.run.is_some()) {
                // A run's state is in its row, and not in these records.
                by_id.insert(entry.id, (entry.position, self.without_records(stored)?));
            } else if let Some((_, known)) = by_id.get_mut(&entry.id) {
                if known.stored.run.is_some() {
                    continue;
                }
                fold::apply(&mut known.stored, record.1, &record.2);
                known.records.push(record);
            } else if let Some(stored) = fold::from_begin(record.1, &record.2) {
                let moved =
                    MovedCoordination { stored, records: vec![record], run_records: Vec::new() };
                by_id.insert(entry.id, (entry.position, moved));
            } else if let Some(stored) = table::find(&self.connection, &entry.id)? {
                // The run has slept, so its begin is only in its row.
                let begin = (stored.epoch, stored.created_at, begin_record_of(&stored));
                let moved = MovedCoordination {
                    stored,
                    records: vec![begin, record],
                    run_records: Vec::new(),
                };
                by_id.insert(entry.id, (entry.position, moved));
            }
        }
        let mut open: Vec<_> = by_id.into_values().collect();
        open.retain(|(_, moved)| moved.stored.completed_at.is_none() && !moved.stored.is_asleep());
        open.sort_unstable_by_key(|(position, _)| *position);
        Ok(open.into_iter().map(|(_, moved)| moved).collect())
    }

    /// Removes the end marker and all other traces of the move. If there is a marker, no process
    /// may have the journal open.
    pub(in crate::journal) fn resume_writes(&mut self, to: &str) -> Result<(), JournalError> {
        let path = self.path.clone();
        let done = self.remove_mark(to).and_then(|()| {
            self.connection.execute_batch(&format!("BEGIN IMMEDIATE; {UNTRACK_CHANGES} COMMIT"))?;
            Ok(())
        });
        done.map_err(|error| error.at(&path))
    }

    fn remove_mark(&mut self, to: &str) -> Result<()> {
        match SqliteJournal::open(&self.file, self.options.clone()) {
            Ok(journal) => {
                journal.close();
                return Ok(());
            }
            Err(JournalError::Moved { to: known, .. }) if known == to => {}
            Err(error) => return Err(StorageError::Backup(error.to_string())),
        }
        // Until the last step, the address stored in the tables keeps all processes out.
        self.write_tables(Some(to))?;
        log::set_has_segments(&self.connection, false)?;
        self.sync()?;
        failpoint::hit("move", "mark_removed");
        let folder = beside(&self.file, LOG_FOLDER);
        let (sizes, patience) = (self.options.segments, self.options.busy_timeout);
        let tail = log::watermark(&self.connection)?;
        let tag = tag_of(&self.cluster);
        if let Some(log) = SegmentLog::open_to_read(&folder, tag, sizes, patience, tail)? {
            let removed = log.remove_all().map_err(LogError::Io);
            log.unlock();
            removed?;
        }
        log::MOVED_TO.remove(&self.connection)?;
        self.sync()
    }
}

impl Writer {
    /// Writes the end marker to the log, and shuts this journal down.
    fn seal_log(&mut self, to: &str) -> Result<()> {
        self.under_lock(|writer| {
            let mut frames = Batch::default();
            frames.push(writer.view.tail() + 1, |bytes| log::encode_end_marker(to, bytes))?;
            match &mut writer.log {
                Some(log) => Ok(log.append(&frames)?),
                None => Ok(()),
            }
        })?;
        let synced = self.sync();
        // Otherwise this process would continue reading after the marker.
        self.is_view_valid = false;
        self.queue.shut(StorageError::Moved(to.to_owned()).at(&self.path));
        synced
    }
}
