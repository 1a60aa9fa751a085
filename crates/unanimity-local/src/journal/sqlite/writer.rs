//! The log writer (group commit): takes the queued records, validates and writes them, syncs once,
//! and responds.
//!
//! `committer` runs it on one thread at a time. Invariants: a forced record is acknowledged after a
//! sync that covers it, and an accepted record once it is in the log; after a failed write, the
//! view is reloaded before it is used; a failed write only fails the requests whose callers are
//! still waiting and that cannot be in the log, and all other records are retried until they are.
//!
//! A decision within 1 ms of an accepted begin shares its sync.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use super::JournalOptions;
use super::deliveries::Deliveries;
use super::error::{Result, StorageError};
use super::queue::{Queue, Request, Work};
use super::serve::{Maintenance, Removal};
use super::tables::query::Reader;
use super::tables::table_writer::{TableWriter, Tables, Task};
use super::validation::{self, Verdict};
use super::view::View;
use super::{catch_up, log};
use crate::base::failpoint;
use crate::db::instance::Instances;
use crate::db::segments::{Batch, LogError, SegmentLog};
use crate::journal::queue::Pending;
use crate::journal::{Answer, Durability, JournalError};
use crate::model::record::Record;
use crate::model::request::CoordinationType;
use crate::protocol::retry::{Backoff, Delays};

const RETRY_DELAY_INITIAL: Duration = Duration::from_millis(20);
/// For this long after a write, the journal is assumed to be writable without a probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The writer must be idle for one interval per this much of a record before it applies it.
const BYTES_PER_INTERVAL: usize = 20 << 10;
const OPERATIONS_PER_INTERVAL: usize = 200;
const IDLE_INTERVALS_MAX: u32 = 50;

/// Responses, each with the token of its record.
type Answers = Vec<(u64, Answer)>;

/// The retry state while the journal cannot write.
pub(crate) struct Outage {
    error: JournalError,
    delays: Delays,
    pub(crate) retry_at: Instant,
}

/// The writer's state.
pub(crate) struct Writer {
    pub(crate) view: View,
    /// `None` for an in-memory journal, which has only the view and the tables.
    pub(crate) log: Option<SegmentLog>,
    pub(crate) queue: Arc<Queue>,
    pub(crate) options: JournalOptions,
    pub(crate) path: String,
    pub(crate) instances: Arc<Instances>,
    pub(crate) deliveries: Arc<Deliveries>,
    pub(crate) reader: Reader,
    pub(crate) tables: TableWriter,
    pub(crate) maintenance: Maintenance,
    /// Requests that are waiting for the tables to reach a log position.
    pub(crate) reads: VecDeque<(i64, Request)>,
    pub(crate) removals: VecDeque<Removal>,
    /// Whether the files may still contain removed rows in their free space.
    pub(crate) needs_erasure: bool,
    /// Whether the view matches the log. False after a failed write.
    pub(crate) is_view_valid: bool,
    /// The records that are being written or are waiting for a retry.
    pub(crate) batch: Vec<Pending>,
    pub(crate) frames: Batch,
    pub(crate) backoff: Option<Outage>,
    pub(crate) worked_at: Instant,
    /// When the tables fell behind the log, or when the last table update started.
    pub(crate) behind_since: Instant,
    /// Whether this process has reported that unordered ids overload the tables.
    pub(crate) has_warned_of_ids: bool,
    /// The temporary log folder, if this is a copy of a journal without its log.
    pub(crate) partial_copy: Option<PathBuf>,
    /// The position of the last event reported to the listener.
    pub(crate) notified_events: u64,
    /// The position of the last event known to be on disk.
    pub(crate) synced_events: u64,
}

fn appends_events(record: &Record) -> bool {
    let Record::Begin { request, .. } = record else { return false };
    request.kind == CoordinationType::EventSourcing
}

impl Writer {
    /// Does the work that is due. Returns true once the queue is closed and all work is done.
    pub(crate) fn run_once(&mut self) -> bool {
        let ((work, results), is_due) = self.next_work();
        self.batch.extend(work.batch);
        let has_records = !self.batch.is_empty();
        if is_due && (has_records || self.backoff.is_some()) {
            let has_events = self.batch.iter().any(|it| appends_events(&it.append.record));
            self.write(false);
            if has_events {
                super::doorbell::ring_others(&self.instances);
            }
            self.worked_at = Instant::now();
        }
        for result in results {
            self.take_result(result);
        }
        for request in work.requests {
            request(Ok(self));
        }
        self.notify_of_events();
        self.notify_of_messages();
        self.run_maintenance(!has_records);
        self.queue.meter.set_backlog(self.view.backlog());
        let is_idle =
            self.reads.is_empty() && self.removals.is_empty() && !self.maintenance.is_removing();
        if work.is_last && !is_idle && self.maintenance.is_busy() {
            self.wait_for_results();
        }
        work.is_last && is_idle && (self.batch.is_empty() || self.backoff.is_some())
    }

    /// Notifies the listener of new events, once they can be read.
    pub(crate) fn notify_of_events(&mut self) {
        let last = self.view.events().last_position();
        if last > self.notified_events && self.is_view_valid {
            self.notified_events = last;
            self.queue.listener.events_appended(last);
        }
    }

    /// Returns the next work, and whether records may be written now.
    fn next_work(&mut self) -> (Work, bool) {
        match &self.backoff {
            Some(backoff) => {
                let is_due = Instant::now() >= backoff.retry_at || self.queue.is_shut();
                (self.queue.take_now(is_due), is_due)
            }
            None => (self.queue.take_due(self.options.batch_size_max), true),
        }
    }

    fn run_maintenance(&mut self, had_no_records: bool) {
        if let Some(backoff) = &self.backoff {
            let error = backoff.error.clone();
            return self.fail_pending(&error);
        }
        let is_idle = had_no_records && self.worked_at.elapsed() >= self.idle_wait();
        // An in-memory journal would update the tables on this thread, and they would use as much
        // memory as the backlog.
        let is_next =
            self.log.is_some() && self.behind_since.elapsed() >= self.options.projection_interval;
        self.advance(self.is_overdue() || is_idle || is_next);
        self.warn_if_overloaded();
        // Backpressure: if callers append faster than the tables can be updated, wait here.
        while self.is_far_behind() && self.maintenance.is_busy() {
            self.wait_for_results();
            self.advance(true);
        }
    }

    /// How long the writer must be idle before it updates the tables. They would get two copies of
    /// a large open request, and SQLite would rewrite one of them for each change of its state. In
    /// memory, even a finished one delays other callers, because this thread writes the tables.
    pub(crate) fn idle_wait(&self) -> Duration {
        let interval = self.options.projection_idle;
        // A busy writer does not search its backlog.
        if self.worked_at.elapsed() < interval {
            return interval;
        }
        let is_open = |id| self.view.get(id).is_some_and(|it| !it.is_finished_or_asleep());
        let batch = self.view.unprojected().take(self.options.projection_chunk);
        let waits = batch.filter_map(|it| {
            let size = (it.bytes / BYTES_PER_INTERVAL).max(it.operations / OPERATIONS_PER_INTERVAL);
            (size > 1 && (self.log.is_none() || is_open(&it.id))).then_some(size)
        });
        let intervals = u32::try_from(waits.max().unwrap_or(1)).unwrap_or(u32::MAX);
        interval * intervals.min(IDLE_INTERVALS_MAX)
    }

    pub(crate) fn is_overdue(&self) -> bool {
        self.view.backlog() > self.options.projection_due
            || self.view.backlog_bytes() > self.options.projection_due_bytes
    }

    pub(crate) fn is_far_behind(&self) -> bool {
        self.view.backlog() > self.options.projection_backlog_max
            || self.view.backlog_bytes() > self.options.projection_backlog_bytes_max
    }

    pub(crate) fn wait_for_results(&mut self) {
        for result in self.queue.take_results() {
            self.take_result(result);
        }
    }

    /// Writes the batch. With `is_inline`, the log lock is already held, and the writer does not
    /// wait for more records.
    pub(crate) fn write(&mut self, is_inline: bool) {
        if self.view.backlog() == 0 {
            self.behind_since = Instant::now();
        }
        match self.attempt(is_inline) {
            Ok(answers) => {
                self.queue.meter.wrote(self.batch.len());
                self.batch.clear();
                if self.backoff.take().is_some() {
                    self.queue.listener.health_changed(None);
                }
                self.queue.listener.answer(answers);
            }
            Err(error) => self.back_off(&error),
        }
        if let Some(job) = self.log.as_mut().and_then(SegmentLog::spare_job) {
            self.tables.submit(Task::Spare(job), &self.queue);
        }
    }

    /// Writes the batch, plus the records that callers send in reaction to the early responses, so
    /// that a decision does not cost a second sync. Returns the responses that had to wait for the
    /// sync.
    fn attempt(&mut self, is_inline: bool) -> Result<Answers> {
        if let Some(log) = self.log.as_ref().filter(|log| log.is_removed()) {
            let folder = log.folder().to_owned();
            if is_inline {
                log.unlock();
            }
            return Err(self.shut_down_after_log_removal(folder));
        }
        let (mut late, mut kinds, mut validated) = (Vec::new(), Vec::new(), 0);
        loop {
            let work = |writer: &mut Self| writer.write_from(validated, &mut late, &mut kinds);
            let early = if is_inline { self.under_held_lock(work) } else { self.under_lock(work) }?;
            self.notify_of_messages();
            // A run's record is followed by a read, not a decision, and reads wait for this batch.
            let answered =
                !early.is_empty() && !self.batch.iter().any(|it| it.append.record.is_of_run());
            self.respond_early(validated, early);
            validated = self.batch.len();
            if is_inline || !self.extend_batch(answered, !late.is_empty()) {
                break;
            }
        }
        hit_failpoints("before_sync", &kinds);
        if !late.is_empty() {
            self.sync()?;
        }
        hit_failpoints("after_record", &kinds);
        Ok(late)
    }

    /// Acknowledges the accepted records, which are now in the log.
    fn respond_early(&mut self, validated: usize, answers: Answers) {
        if answers.is_empty() {
            return;
        }
        for pending in &mut self.batch[validated..] {
            let is_accepted = pending.append.durability == Durability::Accepted;
            pending.has_response |= is_accepted && !pending.is_rejected;
        }
        self.queue.listener.answer(answers);
    }

    /// Writes the batch's records from index `validated`. Returns the responses that need no sync.
    fn write_from(
        &mut self,
        validated: usize,
        late: &mut Answers,
        kinds: &mut Vec<&'static str>,
    ) -> Result<Answers> {
        let mut here = Vec::new();
        if std::mem::take(&mut self.view.has_read_changes) {
            self.deliveries.has_foreign_changes.store(true, Ordering::SeqCst);
        }
        let early = self.validate_batch(validated, late, &mut here)?;
        hit_failpoints("before_record", &here);
        kinds.extend(here);
        if let Some(log) = &mut self.log {
            if self.batch.is_empty() {
                log.probe()?;
            }
            log.append(&self.frames)?;
        }
        Ok(early)
    }

    /// Adds newly queued records to the batch, and returns whether there were any. Waits for them
    /// only if early responses were sent and no caller is waiting for this commit yet.
    fn extend_batch(&mut self, answered: bool, is_awaited: bool) -> bool {
        let room = self.options.batch_size_max.saturating_sub(self.batch.len());
        if room == 0 {
            return false;
        }
        let wait =
            if answered && !is_awaited { self.options.open_wait_max } else { Duration::ZERO };
        let records = self.queue.take_records(wait, room);
        let came = !records.is_empty();
        self.batch.extend(records);
        came
    }

    /// Checks that the log is writable, unless it was written recently. A failed probe is retried
    /// until it succeeds, like a failed write.
    pub(crate) fn probe(&mut self) -> Result<(), JournalError> {
        if let Some(backoff) = &self.backoff {
            return Err(backoff.error.clone());
        }
        if let Some(error) = self.maintenance.error.as_ref().filter(|_| self.is_far_behind()) {
            return Err(error.clone());
        }
        if self.worked_at.elapsed() < PROBE_INTERVAL || self.log.is_none() {
            return Ok(());
        }
        let probed = self.under_lock(|writer| match &mut writer.log {
            Some(log) => Ok(log.probe()?),
            None => Ok(()),
        });
        self.worked_at = Instant::now();
        probed.map_err(|error| {
            self.back_off(&error);
            error.at(&self.path)
        })
    }

    /// Syncs the log to disk. A failure shuts the journal down, because only a process that reopens
    /// the file can tell which records reached the disk.
    pub(crate) fn sync(&mut self) -> Result<()> {
        let Some(log) = &mut self.log else { return Ok(()) };
        let began = Instant::now();
        match log.sync() {
            Ok(()) => {}
            // The records are saved in the tables instead.
            Err(LogError::Removed(folder)) => match self.shut_down_after_log_removal(folder) {
                StorageError::Log(LogError::Removed(_)) => {}
                error => return Err(error),
            },
            Err(error) => {
                let error = StorageError::Log(error);
                self.queue.shut(error.at(&self.path));
                return Err(error);
            }
        }
        self.queue.meter.synced(began.elapsed());
        self.synced_events = self.view.events().last_position();
        Ok(())
    }

    /// Shuts the journal down after its log folder was removed. First applies every record to the
    /// tables, which then form a complete journal. Returns [`LogError::Removed`], or another error
    /// if the records could not be saved.
    fn shut_down_after_log_removal(&mut self, folder: PathBuf) -> StorageError {
        if self.is_view_valid {
            self.project_all();
        }
        let is_complete = self.is_view_valid && self.view.backlog() == 0;
        let (done, result) = mpsc::channel();
        let instances = Arc::clone(&self.instances);
        let settle = move |tables: &mut Tables| {
            let _ = done.send(catch_up::finish_without_log(tables, &instances));
        };
        self.tables.submit(Task::Change(Box::new(settle)), &self.queue);
        let is_saved = is_complete && result.recv().is_ok_and(|settled| settled.is_ok());
        let error = if is_saved {
            StorageError::Log(LogError::Removed(folder))
        } else {
            StorageError::Sync(format!("the folder {} was removed", folder.display()))
        };
        self.queue.listener.health_changed(Some(error.at(&self.path)));
        self.queue.shut(error.at(&self.path));
        error
    }

    /// Ensures that every event in the view is on disk. Another process may have written an event
    /// without syncing it yet.
    pub(crate) fn sync_events(&mut self) -> Result<()> {
        if self.view.events().last_position() > self.synced_events { self.sync() } else { Ok(()) }
    }

    /// Validates the batch's records from index `validated`, and fills `frames`. Returns the
    /// responses for accepted records. Responses for forced records go into `late`. So do
    /// rejections, because they reveal other records that may not be on disk yet.
    fn validate_batch(
        &mut self,
        validated: usize,
        late: &mut Answers,
        kinds: &mut Vec<&'static str>,
    ) -> Result<Answers> {
        let mut early = Vec::new();
        let is_far_behind = self.is_far_behind();
        let Some(tables) = self.tables.reading() else { return Ok(early) };
        let overload = self.maintenance.error.as_ref().filter(|_| is_far_behind);
        let own = self.instances.own();
        let context = validation::Context { path: &self.path, own, overload };
        self.frames.clear();
        for pending in &mut self.batch[validated..] {
            let verdict = validation::validate(tables, &mut self.view, pending, &context)?;
            let append = &pending.append;
            pending.is_rejected = matches!(verdict, Verdict::Reject(_));
            let segment = pending.segment.take();
            let answer = match verdict {
                Verdict::Reject(answer) => answer,
                Verdict::AlreadyWritten => self.view.retry_response(append),
                Verdict::Write(versions) => {
                    let mut in_log = None;
                    if let (Some(log), Some(segment)) = (&mut self.log, segment) {
                        // Write the earlier records first, to preserve the order.
                        log.append(&self.frames)?;
                        self.frames.clear();
                        pending.writes_before = Some(log.writes());
                        in_log = log.append_prepared(segment)?;
                    }
                    if in_log.is_none() {
                        pending.writes_before = self.log.as_ref().map(SegmentLog::writes);
                    }
                    let (position, before) = (self.view.tail() + 1, self.frames.bytes().len());
                    let written = match &self.log {
                        Some(_) if in_log.is_none() => {
                            self.frames.push(position, |bytes| log::encode(append, bytes))
                        }
                        _ => Ok(()),
                    };
                    if let Err(error) = written {
                        // A retry would fail again, and take every other record in its batch with
                        // it.
                        let error = error.at(&self.path);
                        tracing::error!(
                            %error,
                            coordination = %append.id,
                            "a record could not be encoded, and was not written"
                        );
                        pending.is_rejected = true;
                        pending.writes_before = None;
                        Answer::Failed(error)
                    } else {
                        note_kind(append.record.kind(), kinds);
                        self.deliveries.note(append);
                        let bytes = in_log.unwrap_or(self.frames.bytes().len() - before);
                        self.view.add_written(append, bytes, versions)?
                    }
                }
            };
            self.queue.joined_sends.note(&append.record, || {
                self.view.get(&append.id).is_none_or(|it| it.summary.get().has_host())
            });
            match append.durability {
                _ if pending.has_response => {}
                Durability::Lazy => {}
                Durability::Accepted if !pending.is_rejected => early.push((append.token, answer)),
                Durability::Accepted | Durability::Forced => {
                    late.push((append.token, answer));
                }
            }
        }
        Ok(early)
    }

    fn back_off(&mut self, error: &StorageError) {
        let error = error.at(&self.path);
        let mut answers = Vec::new();
        self.batch.retain_mut(|pending| {
            let is_awaited = pending.is_awaited();
            let is_request = pending.append.is_request();
            if is_awaited && is_request && !may_be_written(pending, self.log.as_ref()) {
                answers.push((pending.append.token, Answer::Failed(error.clone())));
                return false;
            }
            pending.is_retry = true;
            is_awaited || !pending.is_rejected
        });
        let mut delays = match &self.backoff {
            None => {
                tracing::error!(%error, "cannot write to the journal");
                self.queue.listener.health_changed(Some(error.clone()));
                Backoff::doubling(RETRY_DELAY_INITIAL, self.options.retry_wait_max)
            }
            Some(backoff) => backoff.delays,
        };
        let retry_at = Instant::now() + delays.advance();
        self.backoff = Some(Outage { error, delays, retry_at });
        self.queue.listener.answer(answers);
    }

    /// Shuts the journal down: updates the tables, and removes the log if they are complete.
    pub(crate) fn finish(&mut self) {
        let error = self.backoff.as_ref().map_or(JournalError::Closed, |b| b.error.clone());
        self.fail_batch(&error);
        // A process that has written cannot leave this to the others, which may be closing too.
        let is_due = self.instances.is_alone() || self.queue.meter.read().batches.sum > 0;
        if is_due && self.log.is_some() && self.backoff.is_none() && self.catch_up().is_ok() {
            self.project_all();
        }
        self.reader.close();
        let is_complete = self.is_view_valid && self.view.backlog() == 0 && self.backoff.is_none();
        let tables = self.tables.end();
        if let Some(folder) = &self.partial_copy {
            // A leftover folder is harmless, because it is never used again.
            let _ = std::fs::remove_dir_all(folder);
            return;
        }
        // Keep the log of a copy. Without it, the copy would look like a cleanly closed journal.
        let tables = tables.filter(|tables| is_complete && matches!(tables.is_copy(), Ok(false)));
        if let (Some(mut tables), Some(log)) = (tables, &mut self.log)
            && let Err(error) = catch_up::remove_log(log, &mut tables, &self.instances)
        {
            tracing::debug!(
                error = %error.at(&self.path),
                "the journal's log segments were not removed"
            );
        }
    }

    /// Fails all work that callers are still waiting for. The records may or may not be in the log.
    pub(crate) fn fail_batch(&mut self, error: &JournalError) {
        let awaited = self.batch.drain(..).filter(Pending::is_awaited);
        let answers = awaited.map(|pending| {
            let may_run =
                pending.append.runs_if_written() && may_be_written(&pending, self.log.as_ref());
            let answer = if may_run { Answer::Unconfirmed } else { Answer::Failed };
            (pending.append.token, answer(error.clone()))
        });
        self.queue.listener.answer(answers.collect());
        self.fail_pending(error);
    }
}

/// Whether a write that included this record has been started.
fn may_be_written(pending: &Pending, log: Option<&SegmentLog>) -> bool {
    pending.writes_before.zip(log).is_some_and(|(before, log)| log.writes() > before)
}

fn note_kind(kind: &'static str, kinds: &mut Vec<&'static str>) {
    if !kinds.contains(&kind) {
        kinds.push(kind);
    }
}

fn hit_failpoints(stage: &str, kinds: &[&'static str]) {
    for kind in kinds {
        failpoint::hit(stage, kind);
    }
}
