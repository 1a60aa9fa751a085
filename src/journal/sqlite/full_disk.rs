//! Reads a journal whose tables cannot be written because the disk is full.
//!
//! In that state, the tables are missing the latest log records. Each query applies them in a
//! transaction that stays in memory and is never committed. Invariants: nothing is written to disk;
//! the table and log locks are held for only one query at a time.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rusqlite::{Connection, TransactionBehavior};

use super::error::{Result, StorageError};
use super::tables::overlay::Overlay;
use super::tables::{query, run_table, table};
use super::{JournalOptions, ResolvedLocation, catch_up, log};
use crate::base::clock::now;
use crate::db::instance::Instances;
use crate::db::sqlite::migration::JOURNAL;
use crate::db::sqlite::{self as database, Location};
use crate::journal::queue::Listener;
use crate::journal::runs::{Census, RunFilter, RunQuery, RunSupport, Runs};
use crate::journal::{
    AnswerSink, Append, HistoryFilter, Journal, JournalError, JournalReply, JournalStatus,
    OpenCoordination, Removable, StoredCoordination,
};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName};
use crate::model::workflow::census::CensusQuery;
use crate::model::workflow::run::RunLog;

/// Runs a query on tables that are brought up to date in memory.
fn read<T>(
    file: &Path,
    options: &JournalOptions,
    answer: impl FnOnce(&Connection) -> Result<T>,
) -> Result<T> {
    let mut connection =
        database::open_on_full_disk(file, options.busy_timeout).map_err(StorageError::Reopen)?;
    // Rolled back when dropped.
    let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
    match catch_up::apply_log(&transaction, file, &cluster(&transaction)?, options)? {
        Some(to) => Err(StorageError::Moved(to)),
        None => answer(&transaction),
    }
}

/// Returns the journal's id if its schema is current. An older schema cannot be upgraded on a full
/// disk.
fn cluster(connection: &Connection) -> Result<ClusterId> {
    let schema: u32 = connection.query_row("PRAGMA user_version", [], |row| row.get(0))?;
    let is_current = (JOURNAL.known()..=JOURNAL.accepted).contains(&schema);
    let cluster = if is_current { log::cluster(connection)? } else { None };
    cluster.ok_or(StorageError::Outdated)
}

/// A journal that is read-only because its disk is full.
pub(in crate::journal) struct FullDiskJournal {
    file: PathBuf,
    /// For display.
    path: String,
    options: JournalOptions,
    cluster: ClusterId,
    instances: Instances,
    listener: Listener,
}

impl FullDiskJournal {
    /// Opens a journal file.
    pub(in crate::journal) fn open(
        location: &OsStr,
        options: JournalOptions,
    ) -> Result<Self, JournalError> {
        let ResolvedLocation { location, path, .. } = ResolvedLocation::of(location)?;
        let Location::File(file) = location else {
            return Err(JournalError::open(&path, "it is in memory"));
        };
        let instances = Instances::observe(&file).map_err(|it| JournalError::open(&path, it))?;
        let cluster = read(&file, &options, cluster).map_err(|error| error.at(&path))?;
        Ok(Self { file, path, options, cluster, instances, listener: Listener::default() })
    }

    fn answer<T>(&self, answer: impl FnOnce(&Connection) -> Result<T>) -> Result<T, JournalError> {
        read(&self.file, &self.options, answer).map_err(|error| error.at(&self.path))
    }

    fn disk_full(&self) -> JournalError {
        let reason = "its disk is full, so it is read-only until you free some space";
        JournalError::unavailable(&self.path, reason)
    }
}

impl Runs for FullDiskJournal {
    fn is_enabled(&self) -> bool {
        false
    }

    fn enable(&self, reply: JournalReply<RunSupport>) {
        reply.send(Err(self.disk_full()));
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

impl Journal for FullDiskJournal {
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
        self.listener.fail(batch.drain(..), &self.disk_full());
    }

    fn find_all(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<StoredCoordination>>) {
        reply.send(self.answer(|tables| table::find_all(tables, &ids)));
    }

    fn history(&self, filter: HistoryFilter, reply: JournalReply<Vec<StoredCoordination>>) {
        reply.send(self.answer(|tables| Overlay::default().history(tables, &filter)));
    }

    fn adopt(&self, _: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>) {
        reply.send(Err(self.disk_full()));
    }

    fn find_unknown(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<CoordinationId>>) {
        reply.send(self.answer(|tables| query::ids_without_row(tables, ids)));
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
        reply.send(Err(self.disk_full()));
    }

    fn count_ended(&self, age: Duration, removable: Removable, reply: JournalReply<u64>) {
        let cutoff = now() - age;
        reply.send(self.answer(|tables| query::count_ended(tables, cutoff, &removable)));
    }

    fn shrink(&self, reply: JournalReply<u64>) {
        reply.send(Err(self.disk_full()));
    }

    fn close(&self) {}
}
