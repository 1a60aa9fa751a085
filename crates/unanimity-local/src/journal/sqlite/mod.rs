//! The embedded journal: a segmented log, plus a SQLite file of tables derived from it. Multiple
//! processes can share it.
//!
//! Writing: `queue` holds records and requests, `writer` performs group commits and retries,
//! `committer` runs the writer on one thread at a time, `validation` decides which records are
//! written, and `log` encodes them. `view` is the writer's in-memory state, and `catch_up` adds the
//! records of other processes to it. `gate` keeps out other generations, `older` reads what they
//! have left, and `origin` rejects copies of a live journal. `backup` copies everything into
//! one file, and `departure` moves it to another journal.
//!
//! Tables: `table_writer` and `table_batch` apply the log to them, and `table`, `operation_table`
//! and `event_table` define their rows. `scattered_ids` keeps them fast for random ids. `streams`
//! assigns versions to events. This module, `serve`, `serve_streams` and `query` handle requests,
//! `overlay` overlays the records not yet applied, and `read_only` reads without writing.
//! `deliveries` uses the `outline` of each record to detect commits that overlap a read of the
//! stores. `runs`, `run_table` and `doorbell` store workflow runs.
//!
//! Invariants: only the writer writes to the log, and only under the log lock; the tables are
//! derived from the log; a segment is removed only after its records are durable in the tables; an
//! unreadable file is never overwritten.
//!
//! Records of open coordinations are kept with the tables when their segment is deleted, so a copy
//! of the tables is a complete journal as of one moment.

mod catch_up;
mod committer;
mod deliveries;
mod doorbell;
mod error;
mod gate;
mod log;
mod long_records;
mod older;
mod outline;
mod packed;
mod queue;
#[doc(hidden)]
pub mod read_only;
mod runs;
mod serve;
mod serve_streams;
mod streams;
mod tables;
mod transfer;
mod validation;
mod view;
mod writer;

#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rusqlite::{Connection, TransactionBehavior};

pub use self::tables::scattered_ids::make_operations_view;
pub use self::transfer::backup::revive;
pub use self::transfer::departure::Departure;
pub use unanimity_ports::journal::JournalOptions;

use self::committer::Committer;
use self::deliveries::Deliveries;
use self::doorbell::Doorbell;
use self::error::{LOG_FOLDER, Result, StorageError};
use self::long_records::LongRecords;
use self::queue::Queue;
use self::serve::Maintenance;
use self::tables::overlay::Overlay;
use self::tables::query::Reader;
use self::tables::table_writer::{TableWriter, Tables};
use self::view::View;
use self::writer::Writer;
use super::changes::NewChanges;
use super::notices::{NoticeRange, Notices};
use super::runs::Runs;
use super::streams::Streams;
use super::{
    AnswerSink, Append, BackupSummary, HistoryFilter, Journal, JournalError, JournalReply,
    JournalStatus, Meter, OpenCoordination, Removable, StoredCoordination, Unrecorded, WatchedRead,
};
use crate::base::clock::now;
use crate::base::sync::{join_unless_current, lock};
use crate::base::tasks::spawn_thread;
use crate::db::identity::{RealPath, beside};
use crate::db::instance::{self, Instances};
use crate::db::private;
use crate::db::segments::{Batch, LogError, SegmentLog, Tag};
use crate::db::sqlite::wal::WriteAheadLog;
use crate::db::sqlite::{self as database, Location};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName};
use crate::model::request::CoordinationRequest;

/// A journal in a file or in memory.
pub struct SqliteJournal {
    cluster: ClusterId,
    location: Location,
    /// The location, for display.
    label: String,
    queue: Arc<Queue>,
    /// `None` for an in-memory journal.
    long_records: Option<LongRecords>,
    committer: Arc<Committer>,
    deliveries: Arc<Deliveries>,
    instances: Arc<Instances>,
    /// Describes the missing records, if this is a copy without its log.
    missing: Option<String>,
    is_backup: bool,
    needs_migration: bool,
    unrecorded: Unrecorded,
    /// Whether workflow runs may be recorded.
    has_runs: Arc<AtomicBool>,
    doorbell: Mutex<Option<Doorbell>>,
    writer: Mutex<Option<JoinHandle<()>>>,
    /// The id of the process that opened the journal. A forked child inherits the struct but not
    /// the threads.
    process: u32,
}

impl SqliteJournal {
    /// Opens the journal at a path, creating it if it is missing. `memory:` opens a journal that
    /// lasts only as long as the process. Blocks.
    pub fn open(
        location: impl AsRef<OsStr>,
        options: JournalOptions,
    ) -> Result<Self, JournalError> {
        let location = location.as_ref();
        let ResolvedLocation { location, path, links } = ResolvedLocation::of(location)?;
        let mut connection = open_tables(&location, &path, &options)?;
        let cluster = cluster_id(&mut connection).map_err(|error| error.at(&path))?;
        let is_backup = log::BACKUP.get(&connection).map_err(|error| error.at(&path))?.is_some();
        if is_backup && !options.opens_partial_copies {
            return Err(StorageError::IsBackup.at(&path));
        }
        let file = match &location {
            Location::Memory => None,
            Location::File(file) => Some(file.as_path()),
        };
        if let Some(to) = log::MOVED_TO.get(&connection).map_err(|error| error.at(&path))? {
            return Err(JournalError::Moved { path, to });
        }
        let needs_migration = !options.migrates
            && gate::needs_migration(&connection).map_err(|error| error.at(&path))?;
        let instances =
            Arc::new(Instances::join(file).map_err(|error| cannot_start(&path, &error))?);
        let queue = Arc::new(Queue::default());
        let deliveries = Arc::new(Deliveries::new(file.is_some(), &path));
        let unrecorded = Cell::new(Unrecorded::Own);
        let opening = Opening {
            connection,
            location: &location,
            path: &path,
            links: &links,
            cluster: &cluster,
            options,
            deliveries: &deliveries,
            instances: &instances,
            unrecorded: &unrecorded,
        };
        let opened = opening.open(&queue);
        let writer = opened.map_err(|error| {
            instances.leave();
            error.at(&path)
        })?;
        let missing = writer.partial_copy.is_some().then(|| copied_without_log(&path));
        let log = writer.log.as_ref();
        let long_records = log.map(|log| LongRecords::new(log.preparer(), &queue));
        let committer = Arc::new(Committer::new(writer));
        let for_thread = Arc::clone(&committer);
        let thread = spawn_thread("unanimity-journal", move || for_thread.run())
            .map_err(|error| cannot_start(&path, &error))?;
        Ok(Self {
            cluster,
            location,
            label: path,
            queue,
            long_records,
            committer,
            deliveries,
            instances,
            missing,
            is_backup,
            needs_migration,
            unrecorded: unrecorded.get(),
            has_runs: Arc::default(),
            doorbell: Mutex::default(),
            writer: Mutex::new(Some(thread)),
            process: std::process::id(),
        })
    }

    /// Removes the long records from a batch. Each is queued once it is on disk.
    fn take_long_from(&self, batch: &mut Vec<Append>) {
        if let Some(long_records) = &self.long_records {
            long_records.take_from(batch);
        }
    }

    /// Queues a request, to be handled by `serve` on the writer.
    fn submit<T: 'static>(
        &self,
        reply: JournalReply<T>,
        serve: impl FnOnce(&mut Writer, JournalReply<T>) + Send + 'static,
    ) {
        self.queue.submit(queue::request(reply, serve));
    }

    /// Finds coordinations in the view, and the others with `in_tables`.
    fn find_with(
        &self,
        in_tables: fn(&Connection, &[CoordinationId]) -> Result<Vec<StoredCoordination>>,
        ids: Vec<CoordinationId>,
        reply: JournalReply<Vec<StoredCoordination>>,
    ) {
        self.submit_current(reply, move |writer, reply| {
            let (mut older, mut recent) = (Vec::new(), Vec::new());
            for id in ids {
                match writer.view.get(&id) {
                    Some(cached) => recent.push(cached.summary.get().into_owned()),
                    None => older.push(id),
                }
            }
            writer.query(reply, move |connection| {
                let mut found = in_tables(connection, &older)?;
                found.append(&mut recent);
                Ok(found)
            });
        });
    }

    /// Like [`Self::submit`], but first reads the records of other processes.
    fn submit_current<T: 'static>(
        &self,
        reply: JournalReply<T>,
        serve: impl FnOnce(&mut Writer, JournalReply<T>) + Send + 'static,
    ) {
        self.submit(reply, move |writer, reply| match writer.catch_up_to_read() {
            Ok(()) => serve(writer, reply),
            Err(error) => reply.send(Err(error.at(&writer.path))),
        });
    }

    /// Runs a query on the tables and the overlay of unapplied records.
    fn query<T: 'static>(
        &self,
        reply: JournalReply<T>,
        answer: impl FnOnce(&Connection, &Overlay) -> Result<T> + Send + 'static,
    ) {
        self.submit(reply, move |writer, reply| {
            let checked = writer.tables.reading().map_or(Ok(()), tables::table_writer::check_file);
            if let Err(error) = checked.and_then(|()| writer.catch_up_to_read()) {
                return reply.send(Err(error.at(&writer.path)));
            }
            let ahead = writer.view.ahead();
            writer.query(reply, move |connection| answer(connection, &ahead));
        });
    }

    /// Like [`Self::submit`], but waits until all earlier records have been applied to the tables.
    fn submit_projected<T: 'static>(
        &self,
        reply: JournalReply<T>,
        serve: impl FnOnce(&mut Writer, JournalReply<T>) + Send + 'static,
    ) {
        self.submit(reply, move |writer, reply| writer.when_projected(reply, serve));
    }
}

/// Opens the tables for writing, unless a process of an earlier generation is using them.
fn open_tables(
    location: &Location,
    path: &str,
    options: &JournalOptions,
) -> Result<Connection, JournalError> {
    if let Location::File(file) = location {
        gate::check(file).map_err(|error| error.at(path))?;
    }
    Ok(database::open_writer(location, &options.open_options())?)
}

fn copied_without_log(path: &str) -> String {
    format!(
        "{path} was copied without the folder {path}{LOG_FOLDER}, so the latest records are missing"
    )
}

/// A journal's location, with symbolic links resolved.
struct ResolvedLocation {
    location: Location,
    /// For display.
    path: String,
    /// The symbolic links that were followed.
    links: Vec<PathBuf>,
}

impl ResolvedLocation {
    /// Resolves a path to the real file, from which the names of the companion files are derived.
    fn of(location: &OsStr) -> Result<Self, JournalError> {
        let location = Location::parse(location);
        let Location::File(given) = &location else {
            return Ok(Self { path: location.describe(), location, links: Vec::new() });
        };
        let real = RealPath::of(given)?;
        real.check_names(instance::FOLDER)?;
        private::prepare(&real.path);
        let path = real.label(given);
        Ok(Self { location: Location::File(real.path), path, links: real.links })
    }
}

/// A journal that is being opened.
struct Opening<'a> {
    connection: Connection,
    location: &'a Location,
    path: &'a str,
    links: &'a [PathBuf],
    cluster: &'a ClusterId,
    options: JournalOptions,
    deliveries: &'a Arc<Deliveries>,
    instances: &'a Arc<Instances>,
    /// Set when the log is opened.
    unrecorded: &'a Cell<Unrecorded>,
}

impl Opening<'_> {
    fn open(self, queue: &Arc<Queue>) -> Result<Writer> {
        let mut partial_copy = None;
        let (view, log, reader) = match self.location {
            Location::Memory => (View::load(&self.connection)?, None, Reader::inline()),
            Location::File(file) => {
                let (view, log) = match self.open_log(file, &beside(file, LOG_FOLDER), false) {
                    Err(StorageError::LogMissing(_)) if self.options.opens_partial_copies => {
                        // Use a temporary log folder, because a regular one would make the copy
                        // look complete.
                        let own = beside(file, &format!("-looked-at-by-{}", std::process::id()));
                        self.open_log(file, partial_copy.insert(own), true)?
                    }
                    opened => opened?,
                };
                // This comes last, so that a journal that is refused keeps its generation.
                if self.options.migrates {
                    gate::migrate(&self.connection, self.instances)?;
                }
                let reading = database::open_reader(file, self.options.busy_timeout)
                    .map_err(StorageError::Reopen)?;
                (view, Some(log), Reader::spawn(reading).map_err(StorageError::Thread)?)
            }
        };
        let tables = Tables::new(self.connection, self.location, &self.options);
        let tables = match self.location {
            Location::Memory => TableWriter::Inline(Box::new(tables)),
            Location::File(file) => TableWriter::spawn(tables, file, queue)?,
        };
        Ok(Writer {
            notified_events: view.events().last_position(),
            synced_events: 0,
            view,
            log,
            queue: queue.clone(),
            options: self.options,
            path: self.path.to_owned(),
            instances: Arc::clone(self.instances),
            deliveries: Arc::clone(self.deliveries),
            reader,
            tables,
            partial_copy,
            maintenance: Maintenance::default(),
            reads: VecDeque::new(),
            removals: VecDeque::new(),
            needs_erasure: false,
            is_view_valid: true,
            batch: Vec::new(),
            frames: Batch::default(),
            backoff: None,
            worked_at: Instant::now(),
            behind_since: Instant::now(),
            has_warned_of_ids: false,
        })
    }

    /// Loads the tables and reads the log. The tail of the log is read under its lock, so that no
    /// other process can change it concurrently. `is_partial` says whether this is a copy whose log
    /// is missing.
    fn open_log(&self, file: &Path, folder: &Path, is_partial: bool) -> Result<(View, SegmentLog)> {
        let (sizes, patience) = (self.options.segments, self.options.busy_timeout);
        let legacy_logs = older::legacy_log::beside(self.links, file);
        let lacks_log = |has_segments: bool| {
            !is_partial
                && has_segments
                && legacy_logs.is_empty()
                && SegmentLog::first(folder).is_none()
        };
        // No process can have it open: the folder is created before the first record, and never
        // removed.
        if !folder.exists() && lacks_log(log::has_segments(&self.connection)?) {
            return Err(StorageError::LogMissing(folder.to_owned()));
        }
        private::make_folder(folder, Some(file)).map_err(LogError::Io)?;
        let mut loaded = None;
        let mut log = SegmentLog::open_locked(folder, self.tag(), sizes, patience, || {
            if lacks_log(log::has_segments(&self.connection)?) {
                return Err(StorageError::LogMissing(folder.to_owned()));
            }
            let is_read_only = self.options.opens_partial_copies;
            self.unrecorded.set(transfer::origin::check(
                &self.connection,
                file,
                self.instances,
                is_read_only,
            )?);
            if SegmentLog::first(folder).is_none() {
                // The first segment names the journal's id and continues its tables.
                let synced = WriteAheadLog::of(file).sync();
                synced.map_err(|error| StorageError::Sync(error.to_string()))?;
            }
            let view = loaded.insert(View::load(&self.connection)?);
            Ok(view.tail())
        })?;
        let mut view = loaded.unwrap_or_default();
        // Read the bulk without the lock. After a crash there may be a lot, and it would block
        // other processes.
        log.unlock();
        catch_up::read_all(&mut log, &mut view, &self.connection)?;
        log.lock(patience)?;
        let read = catch_up::read_all(&mut log, &mut view, &self.connection)
            .and_then(|()| Ok(log.settle()?))
            .and_then(|()| Ok(log.skip_to(view.tail())?))
            .and_then(|()| self.import(&legacy_logs, &mut log, &mut view))
            .and_then(|()| log::mark_with_segments(&self.connection));
        log.unlock();
        read.map(|()| (view, log))
    }

    fn tag(&self) -> Tag {
        tag_of(self.cluster)
    }
}

/// The journal's id, truncated to fit a segment header.
fn tag_of(cluster: &ClusterId) -> Tag {
    let mut tag = Tag::default();
    for (to, from) in tag.iter_mut().zip(cluster.as_str().bytes()) {
        *to = from;
    }
    tag
}

fn cannot_start(path: &str, error: &std::io::Error) -> JournalError {
    let reason = format!(
        "{error}; this process must be able to start threads and write to the folder \
         {path}-instances"
    );
    JournalError::open(path, reason)
}

/// Returns the journal's id. The first process to open the journal generates it.
fn cluster_id(connection: &mut Connection) -> Result<ClusterId> {
    // Avoid the write lock in the common case, because another process may hold it for a long time.
    if let Some(stored) = log::cluster(connection)? {
        return Ok(stored);
    }
    let minted = instance::mint_cluster_id().map_err(|error| {
        StorageError::Corrupt(format!("cannot get random bytes from the operating system: {error}"))
    })?;
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let cluster = if let Some(stored) = log::cluster(&transaction)? {
        stored
    } else {
        log::set_cluster(&transaction, &minted)?;
        log::OVERWRITTEN.set(&transaction, "1")?;
        log::INTACT.set(&transaction, "")?;
        minted
    };
    transaction.commit()?;
    Ok(cluster)
}

/// Reads the records of the live services from their lock files.
fn services_of(instances: &Instances) -> Vec<super::ServiceEntry> {
    let entry =
        |instance| Some(super::ServiceEntry { record: instances.note_of(&instance)?, instance });
    instances.alive().into_iter().filter_map(entry).collect()
}

impl Journal for SqliteJournal {
    fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    fn instance(&self) -> &InstanceId {
        self.instances.own()
    }

    fn attach(&self, sink: Arc<dyn AnswerSink>) {
        self.queue.listener.attach(sink);
    }

    fn append(&self, batch: &mut Vec<Append>) {
        self.take_long_from(batch);
        self.queue.append(batch);
    }

    fn append_inline(&self, batch: &mut Vec<Append>, can_wait: bool) -> bool {
        self.take_long_from(batch);
        self.queue.append_inline(batch, can_wait)
    }

    fn write_inline(&self, can_wait: bool) {
        self.committer.run_inline(can_wait);
    }

    fn find(&self, id: CoordinationId, reply: JournalReply<Option<StoredCoordination>>) {
        self.submit_current(reply, move |writer, reply| match writer.view.get(&id) {
            Some(cached) => reply.send(Ok(Some(cached.summary.get().into_owned()))),
            None => writer.query(reply, move |connection| tables::table::find(connection, &id)),
        });
    }

    fn find_all(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<StoredCoordination>>) {
        self.find_with(tables::table::find_all, ids, reply);
    }

    fn find_states(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<StoredCoordination>>) {
        self.find_with(tables::table::find_summaries, ids, reply);
    }

    fn find_unsettled(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<super::Unsettled>>) {
        self.submit_current(reply, move |writer, reply| writer.find_unsettled(ids, reply));
    }

    fn history(&self, filter: HistoryFilter, reply: JournalReply<Vec<StoredCoordination>>) {
        self.query(reply, move |connection, ahead| ahead.history(connection, &filter));
    }

    fn adopt(&self, stores: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>) {
        self.submit(reply, move |writer, reply| {
            reply.send(writer.adopt(&stores, None).map_err(|error| error.at(&writer.path)));
        });
    }

    fn open_requests(&self, reply: JournalReply<Vec<Arc<CoordinationRequest>>>) {
        self.submit_current(reply, |writer, reply| {
            let mut open: Vec<_> = writer.view.open().map(|(_, cached)| cached).collect();
            open.sort_unstable_by_key(|cached| Reverse(cached.positions.first()));
            reply.send(Ok(open.iter().map(|it| Arc::clone(&it.summary.get().request)).collect()));
        });
    }

    fn keeps_sleepers(&self) -> bool {
        // An in-memory journal would save no memory by putting runs to sleep.
        self.location != Location::Memory
    }

    fn begin_read(&self, reply: JournalReply<Box<dyn WatchedRead>>) {
        if let Some(read) = self.deliveries.begin_read() {
            return reply.send(Ok(Box::new(read)));
        }
        self.submit_current(reply, |writer, reply| {
            let read = writer.deliveries.begin_read_from(&writer.view, writer.log.as_ref());
            let read = read.map_err(|error| error.at(&writer.path));
            reply.send(read.map(|read| Box::new(read) as _));
        });
    }

    fn take_foreign_changes(&self) -> bool {
        self.deliveries.has_foreign_changes.swap(false, Ordering::SeqCst)
    }

    fn new_changes(&self, seen: Vec<i64>, _: Vec<CoordinationId>, reply: JournalReply<NewChanges>) {
        let after = seen.first().copied().unwrap_or(0);
        self.submit_current(reply, move |writer, reply| {
            reply.send(Ok(writer.view.changes_after(after)));
        });
    }

    fn find_unknown(&self, mut ids: Vec<CoordinationId>, reply: JournalReply<Vec<CoordinationId>>) {
        self.submit_current(reply, move |writer, reply| {
            ids.retain(|id| writer.view.get(id).is_none());
            writer.query(reply, move |connection| tables::query::ids_without_row(connection, ids));
        });
    }

    fn services(&self, own: Option<String>, reply: JournalReply<Vec<super::ServiceEntry>>) {
        if let Some(Err(error)) = own.map(|record| self.instances.add_note(&record)) {
            return reply.send(Err(JournalError::unavailable("file", error)));
        }
        reply.send(Ok(services_of(&self.instances)));
    }

    fn owners(&self, ids: Vec<InstanceId>, reply: JournalReply<Vec<super::OwnerState>>) {
        let state = |id: &InstanceId| match self.instances.probe(id) {
            instance::Liveness::Dead(_) => super::OwnerState::Dead,
            instance::Liveness::Alive => super::OwnerState::Alive,
        };
        reply.send(Ok(ids.iter().map(state).collect()));
    }

    fn has_notes(&self) -> bool {
        self.location != Location::Memory
    }

    fn notes(
        &self,
        change: super::NoteChange,
        prefix: &'static str,
        reply: JournalReply<super::NoteList>,
    ) {
        self.submit(reply, move |writer, reply| writer.notes(change, prefix, reply));
    }

    fn notices(&self) -> Option<&dyn Notices> {
        Some(self)
    }

    fn is_alone(&self) -> bool {
        self.location == Location::Memory || self.instances.is_alone()
    }

    fn unrecorded(&self) -> Unrecorded {
        self.unrecorded
    }

    fn probe(&self, reply: JournalReply<()>) {
        self.submit(reply, |writer, reply| reply.send(writer.probe()));
    }

    fn ping(&self, _: CoordinationId, reply: JournalReply<()>) {
        self.submit_current(reply, |_, reply| reply.send(Ok(())));
    }

    fn has_ended(&self) -> bool {
        self.queue.is_shut()
    }

    fn streams(&self) -> Option<&dyn Streams> {
        Some(self)
    }

    fn runs(&self) -> Option<&dyn Runs> {
        Some(self)
    }

    fn meter(&self) -> Option<&Meter> {
        Some(&self.queue.meter)
    }

    fn status(&self, reply: JournalReply<JournalStatus>) {
        let (path, instances) = (self.label.clone(), self.instances.clone());
        self.query(reply, move |connection, ahead| {
            tables::query::status(connection, ahead, &path, &instances)
        });
    }

    fn retain_some(
        &self,
        age: Duration,
        removable: Removable,
        at_most: u64,
        reply: JournalReply<u64>,
    ) {
        self.submit_projected(reply, move |writer, reply| {
            writer.remove_ended(age, removable, at_most, reply);
        });
    }

    fn retention_note(&self, key: String, reply: JournalReply<Option<String>>) {
        self.submit(reply, move |writer, reply| {
            writer.query(reply, move |connection| log::Meta(&key).get(connection));
        });
    }

    fn set_retention_note(&self, key: String, text: String, reply: JournalReply<()>) {
        self.submit(reply, move |writer, reply| writer.set_note(key, text, reply));
    }

    fn count_ended(&self, age: Duration, removable: Removable, reply: JournalReply<u64>) {
        self.submit_projected(reply, move |writer, reply| {
            writer.query(reply, move |connection| {
                tables::query::count_ended(connection, now() - age, &removable)
            });
        });
    }

    fn backup(&self, file: PathBuf, reply: JournalReply<BackupSummary>) {
        self.submit_projected(reply, move |writer, reply| {
            writer.query(reply, move |connection| transfer::backup::write(connection, &file));
        });
    }

    fn missing(&self) -> Option<&str> {
        self.missing.as_deref()
    }

    fn is_backup(&self) -> bool {
        self.is_backup
    }

    fn needs_migration(&self) -> bool {
        self.needs_migration
    }

    fn shrink(&self, reply: JournalReply<u64>) {
        self.submit_projected(reply, Writer::shrink);
    }

    fn close(&self) {
        // A forked child has no writer thread to join, a thread that did not survive the fork may
        // hold a mutex forever, and the instance file belongs to the parent.
        if std::process::id() != self.process {
            return;
        }
        let doorbell = lock(&self.doorbell).take();
        drop(doorbell);
        self.queue.shut(JournalError::Closed);
        self.deliveries.close();
        let thread = lock(&self.writer).take();
        let Some(thread) = thread else { return };
        join_unless_current(thread);
        self.instances.leave();
    }
}

impl Notices for SqliteJournal {
    fn post_notices(&self, change: super::NoteChange, reply: JournalReply<()>) {
        // No key has this prefix, so nothing is read back.
        self.notes(
            change,
            "~",
            reply.from_answer(|read: Result<super::NoteList, _>| read.map(drop)),
        );
    }

    fn read_notices(&self, range: NoticeRange, reply: JournalReply<super::NoteList>) {
        self.submit(reply, move |writer, reply| {
            writer.query(reply, move |connection| log::notices(connection, &range));
        });
    }
}

impl Drop for SqliteJournal {
    fn drop(&mut self) {
        self.close();
        // Only a forked child still has one, and must not wait for its parent's thread.
        std::mem::forget(self.doorbell.get_mut().map(Option::take));
    }
}
