//! The writer's work other than commits: requests, adoption, table updates and retention.
//!
//! Invariants: a response reflects every record queued before its request; long tasks run in
//! batches, interleaved with commits.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::error::Result;
use super::log;
use super::queue::{self, TableResult};
use super::tables::run_table;
use super::tables::table_batch::TableBatch;
use super::tables::table_writer::{Tables, Task};
use super::writer::Writer;
use crate::base::clock::now;
use crate::base::failpoint;
use crate::db::instance::Liveness;
use crate::db::segments::{Batch, LogError};
use crate::journal::queue::Request as _;
use crate::journal::sleep::records_to_resume;
use crate::journal::{
    Append, JournalError, JournalReply, NoteChange, NoteList, OpenCoordination, Removable,
};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::workflow::sleep::WOKEN_MAX;

const PROJECTION_PAUSE: Duration = Duration::from_secs(1);
/// How long requests that need up-to-date tables wait while another process has the tables locked.
const TABLE_LOCK_TIMEOUT: Duration = Duration::from_secs(60);

/// The table tasks in progress.
#[derive(Default)]
pub(crate) struct Maintenance {
    is_projecting: bool,
    /// The removal whose next batch is in progress. It is kept here so that it receives its own
    /// result, even if all queued work has failed in the meantime.
    removing: Option<Removal>,
    /// After a failure, the time of the next attempt.
    pub(crate) paused_until: Option<Instant>,
    /// Why the last batch could not be applied.
    pub(crate) error: Option<JournalError>,
    /// When the current series of failures began.
    failing_since: Option<Instant>,
}

impl Maintenance {
    /// Whether a result is pending.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_projecting || self.is_removing()
    }

    pub(crate) fn is_removing(&self) -> bool {
        self.removing.is_some()
    }
}

/// A batched removal of old coordinations.
pub(crate) struct Removal {
    cutoff: Timestamp,
    removable: Removable,
    removed: u64,
    at_most: u64,
    reply: JournalReply<u64>,
}

impl Writer {
    /// Runs `serve` once every record in the log has been applied to the tables.
    pub(crate) fn when_projected<T: 'static>(
        &mut self,
        reply: JournalReply<T>,
        serve: impl FnOnce(&mut Self, JournalReply<T>) + Send + 'static,
    ) {
        match self.catch_up() {
            Ok(()) => self.reads.push_back((self.view.tail(), queue::request(reply, serve))),
            Err(error) => reply.send(Err(error.at(&self.path))),
        }
    }

    /// Runs a query on the tables, on the reader thread.
    pub(crate) fn query<T: 'static>(
        &self,
        reply: JournalReply<T>,
        answer: impl FnOnce(&Connection) -> Result<T> + Send + 'static,
    ) {
        let Some(tables) = self.tables.reading() else { return };
        let path = self.path.clone();
        let job = move |connection: &Connection| {
            reply.send(answer(connection).map_err(|error| error.at(&path)));
        };
        self.reader.run(tables, Box::new(job));
    }

    /// Removes at most `at_most` coordinations that finished more than `age` ago.
    pub(crate) fn remove_ended(
        &mut self,
        age: Duration,
        removable: Removable,
        at_most: u64,
        reply: JournalReply<u64>,
    ) {
        let cutoff = now() - age;
        self.needs_erasure |= removable.is_purge();
        self.removals.push_back(Removal { cutoff, removable, removed: 0, at_most, reply });
    }

    pub(crate) fn set_note(&mut self, key: String, text: String, reply: JournalReply<()>) {
        let path = self.path.clone();
        let set = move |tables: &mut Tables| {
            let done = tables.attempt(|it| super::log::Meta(&key).set(&it.connection, &text));
            reply.send(done.map_err(|error| error.at(&path)));
        };
        self.tables.submit(Task::Change(Box::new(set)), &self.queue);
    }

    pub(crate) fn notes(
        &mut self,
        change: NoteChange,
        prefix: &'static str,
        reply: JournalReply<NoteList>,
    ) {
        if change.is_empty() {
            return self.query(reply, move |connection| log::notes(connection, prefix));
        }
        let path = self.path.clone();
        let write = move |tables: &mut Tables| {
            reply.send(tables.change_notes(&change, prefix).map_err(|error| error.at(&path)));
        };
        self.tables.submit(Task::Change(Box::new(write)), &self.queue);
    }

    pub(crate) fn shrink(&mut self, reply: JournalReply<u64>) {
        let path = self.path.clone();
        let shrink = move |tables: &mut Tables| {
            reply.send(tables.shrink().map_err(|error| error.at(&path)));
        };
        self.tables.submit(Task::Change(Box::new(shrink)), &self.queue);
    }

    /// Starts the next table update and the next removal batch, and runs the queries that are
    /// ready.
    pub(crate) fn advance(&mut self, is_projection_due: bool) {
        let watermark = self.view.watermark();
        let is_awaited = self.reads.front().is_some_and(|(until, _)| *until > watermark);
        let is_paused = self.maintenance.paused_until.is_some_and(|until| until > Instant::now());
        if is_awaited || (is_projection_due && !is_paused) {
            self.project_batch();
        }
        while let Some((until, _)) = self.reads.front()
            && (*until <= self.view.watermark() || self.view.backlog() == 0)
            && let Some((_, request)) = self.reads.pop_front()
        {
            request(Ok(self));
        }
        if !self.maintenance.is_removing()
            && let Some(removal) = self.removals.pop_front()
        {
            let left = usize::try_from(removal.at_most - removal.removed).unwrap_or(usize::MAX);
            let portion = self.options.retention_batch_size.max(1).min(left);
            let (cutoff, removable) = (removal.cutoff, removal.removable.clone());
            self.maintenance.removing = Some(removal);
            self.tables.submit(Task::Remove { cutoff, removable, portion }, &self.queue);
        }
    }

    /// Submits the next batch of records to the table writer, unless one is in progress.
    fn project_batch(&mut self) {
        if self.maintenance.is_projecting {
            return;
        }
        let (records, bytes) = self.batch_limits();
        let Some(portion) = TableBatch::next(&self.view, records, bytes) else { return };
        self.behind_since = Instant::now();
        self.maintenance.is_projecting = true;
        let is_durable =
            self.log.as_ref().is_some_and(|log| log.has_segment_through(portion.watermark()));
        self.tables.submit(Task::Project { portion, is_durable }, &self.queue);
    }

    /// Handles the result of a table task.
    pub(crate) fn take_result(&mut self, result: TableResult) {
        match result {
            TableResult::Projected { done: Ok(projected), is_durable } => {
                let removing = self.maintenance.removing.take();
                self.maintenance = Maintenance { removing, ..Maintenance::default() };
                self.view.projected(&projected);
                if is_durable {
                    self.remove_segments(projected.watermark);
                }
            }
            TableResult::Projected { done: Err(error), .. } => {
                // A lock conflict is transient: the other process will release the lock, or apply
                // the same records itself.
                let is_transient = error.is_locked()
                    && self
                        .maintenance
                        .failing_since
                        .is_none_or(|it| it.elapsed() < TABLE_LOCK_TIMEOUT)
                    && !self.queue.is_shut();
                let error = error.at(&self.path);
                tracing::warn!(%error, "could not update the journal's tables");
                self.maintenance.is_projecting = false;
                self.maintenance.failing_since.get_or_insert_with(Instant::now);
                self.maintenance.paused_until = Some(Instant::now() + PROJECTION_PAUSE);
                self.maintenance.error = Some(error.clone());
                if !is_transient {
                    self.fail_pending(&error);
                }
            }
            TableResult::Removed(removed) => self.removed(removed),
            TableResult::Erased { through, done } => self.erased(through, done),
        }
    }

    /// Removes segments. Takes the log lock, because a process that is opening the journal reads
    /// them.
    fn remove_segments(&mut self, through: i64) {
        let Some(log) = &mut self.log else { return };
        if log.lock(Duration::ZERO).is_err() {
            // This is retried after the next batch.
            return;
        }
        if let Err(error) = log.remove_through(through) {
            tracing::warn!(%error, "could not remove an old segment of the journal's log");
        }
        log.unlock();
    }

    fn removed(&mut self, removed: Result<usize>) {
        let Some(mut removal) = self.maintenance.removing.take() else { return };
        match removed {
            Ok(0) if self.needs_erasure => {
                // Respond only after the removed rows have been erased from the files.
                self.maintenance.removing = Some(removal);
                let through = self.view.watermark();
                self.tables.submit(Task::Erase { through }, &self.queue);
            }
            Ok(0) => removal.reply.send(Ok(removal.removed)),
            Ok(removed) => {
                self.needs_erasure = true;
                removal.removed += removed as u64;
                if removal.removed >= removal.at_most {
                    return removal.reply.send(Ok(removal.removed));
                }
                if self.queue.is_shut() {
                    // Do not delay closing for a long removal. The next process removes the rest.
                    return removal.reply.send(Err(JournalError::Closed));
                }
                self.removals.push_back(removal);
            }
            Err(error) => removal.reply.send(Err(error.at(&self.path))),
        }
    }

    /// Removes the segments that contain removed records, once those have been erased from the
    /// table files.
    fn erased(&mut self, through: i64, done: Result<bool>) {
        let removal = self.maintenance.removing.take();
        let erased = done.and_then(|is_complete| {
            self.under_lock(|writer| {
                let Some(log) = &mut writer.log else { return Ok(()) };
                log.renew()?;
                // Later records leave the log when they are applied to the tables.
                log.remove_through(through).map_err(|error| LogError::Io(error).into())
            })
            .map(|()| is_complete)
        });
        let failure = match erased {
            Ok(true) => None,
            Ok(false) => Some(JournalError::Unavailable {
                path: self.path.clone(),
                reason:
                    "another process is reading it, so removed records stay in its write-ahead \
                         log; try again when that read has finished"
                        .to_owned(),
            }),
            Err(error) => {
                let error = error.at(&self.path);
                tracing::warn!(
                    %error,
                    "deleted journal data has not been overwritten on disk yet; will retry at the \
                     next cleanup"
                );
                Some(error)
            }
        };
        self.needs_erasure = failure.is_some();
        if let Some(removal) = removal {
            // A caller that only asked for the erasure must learn that it has failed.
            let failure = failure.filter(|_| removal.removable.is_purge());
            removal.reply.send(failure.map_or(Ok(removal.removed), Err));
        }
    }

    /// Applies all remaining records to the tables, unless that fails, which is logged.
    pub(crate) fn project_all(&mut self) {
        loop {
            while self.maintenance.is_busy() {
                self.wait_for_results();
            }
            if self.view.backlog() == 0 || self.maintenance.error.is_some() {
                return;
            }
            self.project_batch();
        }
    }

    /// Fails every request that is waiting for the tables.
    pub(crate) fn fail_pending(&mut self, error: &JournalError) {
        for (_, request) in self.reads.drain(..) {
            request.fail(error.clone());
        }
        for removal in self.removals.drain(..) {
            removal.reply.send(Err(error.clone()));
        }
    }

    pub(crate) fn adopt(
        &mut self,
        stores: &[StoreName],
        due_by: Option<Timestamp>,
    ) -> Result<Vec<OpenCoordination>> {
        let mut owners: HashMap<InstanceId, Liveness> = HashMap::new();
        let ids = self.under_lock(|writer| writer.adopt_orphans((stores, due_by), &mut owners))?;
        if !ids.is_empty() {
            self.sync()?;
            failpoint::hit("after_record", "adopted");
        }
        for owner in self.instances.others() {
            owners.entry(owner.clone()).or_insert_with(|| self.instances.probe(&owner));
        }
        for (owner, liveness) in &owners {
            if let Liveness::Dead(Some(_)) = liveness {
                self.instances.remove_dead(owner);
            }
        }
        Ok(ids.iter().filter_map(|id| self.open_coordination(id)).collect())
    }

    /// Writes an `Adopted` record for every open coordination of a dead owner. `owners` keeps the
    /// dead owners' lock files locked until the records are written, so that only one process
    /// adopts them.
    fn adopt_orphans(
        &mut self,
        (stores, due_by): (&[StoreName], Option<Timestamp>),
        owners: &mut HashMap<InstanceId, Liveness>,
    ) -> Result<Vec<CoordinationId>> {
        let (own, at) = (self.instances.own().clone(), now());
        let due_by = due_by.unwrap_or(at);
        self.load_due_sleepers(stores, due_by)?;
        let mut orphans: Vec<(i64, CoordinationId, u32)> = Vec::new();
        for (id, cached) in self.view.open() {
            let stored = cached.summary.get();
            let (owner, request) = (&stored.owner, &stored.request);
            let has_all = request.stores.iter().all(|store| stores.contains(store));
            if *owner == own || request.needs_stores_here() && !has_all {
                continue;
            }
            let is_free = if owner.is_asleep() {
                stored.wake_time().is_some_and(|due| due <= due_by.to_rfc3339())
            } else {
                let probe = || self.instances.probe(owner);
                matches!(owners.entry(owner.clone()).or_insert_with(probe), Liveness::Dead(_))
            };
            if is_free {
                let first = cached.positions.first().copied().unwrap_or(0);
                orphans.push((first, id.clone(), stored.epoch + 1));
            }
        }
        orphans.sort_unstable();
        let mut frames = Batch::default();
        for (_, id, epoch) in &orphans {
            let position = self.view.tail() + 1;
            let record = Record::Adopted { owner: own.clone(), epoch: *epoch };
            let append = Append::forced(id.clone(), *epoch, at, record);
            let before = frames.bytes().len();
            frames.push(position, |bytes| log::encode(&append, bytes))?;
            let bytes = frames.bytes().len() - before;
            self.view.add_record((position, bytes), &append.id, *epoch, at, &append.record);
        }
        if let Some(log) = self.log.as_mut().filter(|_| !frames.is_empty()) {
            failpoint::hit("before_record", "adopted");
            log.append(&frames)?;
            failpoint::hit("before_sync", "adopted");
        }
        Ok(orphans.into_iter().map(|(_, id, _)| id).collect())
    }

    /// Loads the sleeping runs that are due back into the view. The caller adopts them.
    fn load_due_sleepers(&mut self, stores: &[StoreName], at: Timestamp) -> Result<()> {
        let Some(tables) = self.tables.reading() else { return Ok(()) };
        for stored in run_table::due(tables, stores, at, WOKEN_MAX)? {
            // An entry in the view is newer than the row.
            if self.view.get(&stored.request.id).is_none() {
                self.view.load_from_row(stored);
            }
        }
        Ok(())
    }

    fn open_coordination(&self, id: &CoordinationId) -> Option<OpenCoordination> {
        let cached = self.view.get(id)?;
        let stored = cached.summary.get();
        let records = cached.records.iter().map(|open| (open.at, open.record.clone()));
        Some(OpenCoordination {
            id: id.clone(),
            owner: stored.owner.clone(),
            epoch: stored.epoch,
            records: records_to_resume(&stored, || records.collect()),
        })
    }
}
