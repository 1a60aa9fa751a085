//! Reads a journal without writing to it: for an inspector, or because the disk is full.
//!
//! The tables may be missing the latest log records. Each query applies them in a
//! transaction that stays in memory and is never committed. Invariants: nothing is written to disk;
//! the table and log locks are held for only one query at a time.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rusqlite::{Connection, TransactionBehavior};

use super::error::{LOG_FOLDER, Result, StorageError};
use super::tables::overlay::Overlay;
use super::tables::{event_table, query, run_table, table};
use super::view::View;
use super::{JournalOptions, ResolvedLocation, catch_up, log};
use crate::base::clock::now;
use crate::db::identity::beside;
use crate::db::instance::Instances;
use crate::db::segments::{LogError, SegmentLog};
use crate::db::sqlite::migration::JOURNAL;
use crate::db::sqlite::{self as database, Location};
use crate::journal::notices::{NoticeRange, Notices};
use crate::journal::queue::Listener;
use crate::journal::runs::{Census, RunFilter, RunQuery, RunSupport, Runs};
use crate::journal::streams::{Projection, Streams};
use crate::journal::{
    AnswerSink, Append, HistoryFilter, Journal, JournalError, JournalReply, JournalStatus,
    OpenCoordination, Removable, StoredCoordination,
};
use crate::journal::{NoteChange, NoteList, OwnerState};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName, StreamId};
use crate::model::stream::{Snapshot, StreamEvent};
use crate::model::workflow::census::CensusQuery;
use crate::model::workflow::run::RunLog;

/// How long one attempt waits for a lock. Its holder may be waiting for a lock that the attempt
/// holds: the log's holder for the tables, or another reader for exclusive access.
const LOCK_WAIT: Duration = Duration::from_millis(150);

/// Runs a query on tables that are brought up to date in memory.
fn read<T>(
    file: &Path,
    options: &JournalOptions,
    answer: impl FnOnce(&Connection) -> Result<T>,
) -> Result<T> {
    let brief = JournalOptions { busy_timeout: LOCK_WAIT, ..options.clone() };
    let began = Instant::now();
    loop {
        let mut connection = database::open_without_writing(file, options.busy_timeout)
            .map_err(StorageError::Reopen)?;
        connection.busy_timeout(LOCK_WAIT)?;
        let may_retry = || began.elapsed() < options.busy_timeout;
        // Rolled back when dropped.
        let begun = connection.transaction_with_behavior(TransactionBehavior::Immediate);
        match begun.map_err(StorageError::from) {
            Err(error) if error.is_locked() && may_retry() => {}
            Err(error) => return Err(error),
            Ok(tables) => match catch_up::apply_log(&tables, file, &cluster(&tables)?, &brief) {
                Err(StorageError::Log(LogError::Busy)) if may_retry() => {}
                moved_to => {
                    return match moved_to?.or(log::MOVED_TO.get(&tables)?) {
                        Some(to) => Err(StorageError::Moved(to)),
                        None => answer(&tables),
                    };
                }
            },
        }
        // In exclusive mode, only closing the connection unlocks the tables.
        drop(connection);
        std::thread::sleep(LOCK_WAIT);
        // Otherwise several readers could take turns at keeping the tables from the log's holder.
        // The next attempt reports any error.
        let patience = options.busy_timeout.saturating_sub(began.elapsed());
        let _ = SegmentLog::wait_for_lock(&beside(file, LOG_FOLDER), patience);
    }
}

/// Returns the journal's id if its schema is current. Upgrading an older one would write.
fn cluster(connection: &Connection) -> Result<ClusterId> {
    let schema: u32 = connection.query_row("PRAGMA user_version", [], |row| row.get(0))?;
    let is_current = (JOURNAL.known()..=JOURNAL.accepted).contains(&schema);
    let cluster = if is_current { log::cluster(connection)? } else { None };
    cluster.ok_or(StorageError::Outdated)
}

/// A journal that is open only for reading.
pub struct ReadOnlyJournal {
    file: PathBuf,
    /// For display.
    path: String,
    options: JournalOptions,
    cluster: ClusterId,
    instances: Instances,
    listener: Listener,
    missing: Option<String>,
    is_backup: bool,
}

impl ReadOnlyJournal {
    /// Opens a journal file.
    pub fn open(location: &OsStr, options: &JournalOptions) -> Result<Self, JournalError> {
        let ResolvedLocation { location, path, .. } = ResolvedLocation::of(location)?;
        let Location::File(file) = location else {
            return Err(JournalError::open(&path, "it is in memory"));
        };
        let instances = Instances::observe(&file).map_err(|it| JournalError::open(&path, it))?;
        let examine = |tables: &Connection| {
            let lacks_log = log::has_segments(tables)?
                && SegmentLog::first(&beside(&file, LOG_FOLDER)).is_none();
            Ok(Self {
                file: file.clone(),
                path: path.clone(),
                options: options.clone(),
                cluster: cluster(tables)?,
                instances,
                listener: Listener::default(),
                missing: lacks_log.then(|| super::copied_without_log(&path)),
                is_backup: log::BACKUP.get(tables)?.is_some(),
            })
        };
        read(&file, options, examine).map_err(|error| error.at(&path))
    }

    fn answer<T>(&self, answer: impl FnOnce(&Connection) -> Result<T>) -> Result<T, JournalError> {
        read(&self.file, &self.options, answer).map_err(|error| error.at(&self.path))
    }

    fn read_only(&self) -> JournalError {
        let reason = "it is open only for reading; if its disk is full, free some space";
        JournalError::unavailable(&self.path, reason)
    }
}

impl Runs for ReadOnlyJournal {
    fn is_enabled(&self) -> bool {
        false
    }

    fn enable(&self, reply: JournalReply<RunSupport>) {
        reply.send(Err(self.read_only()));
    }

    fn read_run(&self, id: CoordinationId, query: RunQuery, reply: JournalReply<Option<RunLog>>) {
        reply.send(self.answer(|tables| super::runs::read(tables, (&id, query), None)));
    }

    fn census(&self, query: CensusQuery, reply: JournalReply<Census>) {
        reply.send(self.answer(|it| run_table::census(it, &query, &self.path, &self.instances)));
    }

    fn list_runs(&self, filter: RunFilter, reply: JournalReply<Vec<StoredCoordination>>) {
        reply.send(self.answer(|tables| super::runs::list(tables, &filter)));
    }
}

impl Streams for ReadOnlyJournal {
    fn read_stream(
        &self,
        stream: StreamId,
        from: u64,
        limit: usize,
        reply: JournalReply<Vec<StreamEvent>>,
    ) {
        reply.send(self.answer(|it| {
            event_table::read_stream(it, &stream, (from, event_table::last_position(it)?), limit)
        }));
    }

    fn read_all(&self, after: u64, limit: usize, reply: JournalReply<Vec<StreamEvent>>) {
        reply.send(self.answer(|it| {
            event_table::read_all(it, (after, event_table::last_position(it)?), limit)
        }));
    }

    fn stream_version(&self, stream: StreamId, reply: JournalReply<u64>) {
        reply.send(self.answer(|it| event_table::version_before(it, stream.as_str(), i64::MAX)));
    }

    fn last_position(&self, reply: JournalReply<u64>) {
        reply.send(self.answer(event_table::last_position));
    }

    fn save_snapshot(&self, _: Snapshot, reply: JournalReply<bool>) {
        reply.send(Err(self.read_only()));
    }

    fn load_snapshot(&self, stream: StreamId, reply: JournalReply<Option<Snapshot>>) {
        reply.send(self.answer(|it| event_table::load_snapshot(it, &stream)));
    }

    fn streams_with_snapshots(&self, reply: JournalReply<Vec<StreamId>>) {
        reply.send(self.answer(event_table::streams_with_snapshots));
    }

    fn progress(&self, reply: JournalReply<(u64, Vec<Projection>)>) {
        reply.send(
            self.answer(|it| Ok((event_table::last_position(it)?, event_table::projections(it)?))),
        );
    }

    fn claim_projection(&self, _: StoreName, reply: JournalReply<Option<Projection>>) {
        reply.send(Err(self.read_only()));
    }

    fn advance_projection(&self, _: Projection, reply: JournalReply<bool>) {
        reply.send(Err(self.read_only()));
    }

    fn restart_projection(
        &self,
        _: StoreName,
        _: Option<u64>,
        reply: JournalReply<Option<Projection>>,
    ) {
        reply.send(Err(self.read_only()));
    }
}

impl Notices for ReadOnlyJournal {
    fn post_notices(&self, _: NoteChange, reply: JournalReply<()>) {
        reply.send(Err(self.read_only()));
    }

    fn read_notices(&self, range: NoticeRange, reply: JournalReply<NoteList>) {
        reply.send(self.answer(|tables| log::notices(tables, &range)));
    }
}

impl Journal for ReadOnlyJournal {
    fn streams(&self) -> Option<&dyn Streams> {
        Some(self)
    }

    fn missing(&self) -> Option<&str> {
        self.missing.as_deref()
    }

    fn is_backup(&self) -> bool {
        self.is_backup
    }

    fn runs(&self) -> Option<&dyn Runs> {
        Some(self)
    }

    fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    fn instance(&self) -> &InstanceId {
        self.instances.own()
    }

    fn attach(&self, sink: Arc<dyn AnswerSink>) {
        self.listener.attach(sink);
    }

    fn append(&self, batch: &mut Vec<Append>) {
        self.listener.fail(batch.drain(..), &self.read_only());
    }

    fn find_all(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<StoredCoordination>>) {
        reply.send(self.answer(|tables| {
            // A row lacks the lock tokens, which are in the records of open coordinations.
            let view = View::load(tables)?;
            let mut found = table::find_all(tables, &ids)?;
            for stored in &mut found {
                if let Some(open) = view.get(&stored.request.id) {
                    stored.locks.clone_from(&open.summary.get().locks);
                }
            }
            Ok(found)
        }));
    }

    fn history(&self, filter: HistoryFilter, reply: JournalReply<Vec<StoredCoordination>>) {
        reply.send(self.answer(|tables| Overlay::default().history(tables, &filter)));
    }

    fn adopt(&self, _: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>) {
        reply.send(Err(self.read_only()));
    }

    fn find_unknown(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<CoordinationId>>) {
        reply.send(self.answer(|tables| query::ids_without_row(tables, ids)));
    }

    fn services(&self, _: Option<String>, reply: JournalReply<Vec<crate::journal::ServiceEntry>>) {
        reply.send(Ok(super::services_of(&self.instances)));
    }

    fn notes(&self, change: NoteChange, prefix: &'static str, reply: JournalReply<NoteList>) {
        let read = || self.answer(|tables| log::notes(tables, prefix));
        reply.send(if change.is_empty() { read() } else { Err(self.read_only()) });
    }

    fn retention_note(&self, key: String, reply: JournalReply<Option<String>>) {
        reply.send(self.answer(|tables| log::Meta(&key).get(tables)));
    }

    fn owners(&self, ids: Vec<InstanceId>, reply: JournalReply<Vec<OwnerState>>) {
        let alive = self.instances.alive();
        let state = |id| if alive.contains(id) { OwnerState::Alive } else { OwnerState::Dead };
        reply.send(Ok(ids.iter().map(state).collect()));
    }

    fn notices(&self) -> Option<&dyn Notices> {
        Some(self)
    }

    fn is_alone(&self) -> bool {
        self.instances.is_alone()
    }

    fn status(&self, reply: JournalReply<JournalStatus>) {
        let (path, ahead) = (&self.path, Overlay::default());
        let status = |tables: &Connection| query::status(tables, &ahead, path, &self.instances);
        reply.send(self.answer(status));
    }

    fn retain_some(&self, _: Duration, _: Removable, _: u64, reply: JournalReply<u64>) {
        reply.send(Err(self.read_only()));
    }

    fn count_ended(&self, age: Duration, removable: Removable, reply: JournalReply<u64>) {
        let cutoff = now() - age;
        reply.send(self.answer(|tables| query::count_ended(tables, cutoff, &removable)));
    }

    fn shrink(&self, reply: JournalReply<u64>) {
        reply.send(Err(self.read_only()));
    }

    fn close(&self) {}
}
