//! The writer task: takes the queued records, validates them, writes them in one round trip, and
//! responds.
//!
//! Invariants: every response follows a commit that the server has confirmed, even if the record
//! was not written, because a visible row may not have reached a synchronous standby; responses are
//! delivered in append order; if a write was sent but not confirmed, its coordination is reloaded
//! before the next validation; while the server is unreachable, new requests wait for up to
//! `patience`, and all other records wait until they are written.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedSender;

use super::batch;
use super::batch::{Statements, Written};
use super::operations::{self, MissingOperations};
use super::queue::{Request, Work};
use super::rewind::{self, LastCommit};
use super::tails::{self, RecentQueues};
use super::validation::{CachedCoordination, RowChange, Validator, View};
use crate::base::failpoint;
use crate::db::postgres::consensus_log::Columns;
use crate::db::postgres::{confirm_visible_sql, test_write_sql};
use crate::journal::postgres::adopt::{Undriven, Wanted};
use crate::journal::postgres::error::{Connection, Result, StorageError};
use crate::journal::postgres::reader::Query;
use crate::journal::postgres::shared::{HealthSource, Inner, TEST_ROW};
use crate::journal::postgres::{BATCH_BYTES_MAX, adopt, reader, run_table, services, table};
use crate::journal::queue::{Pending, Request as _};
use crate::journal::{
    Answer, Append, HistoryFilter, JournalError, OpenCoordination, StoredCoordination,
    count_fitting,
};
use crate::model::ids::CoordinationId;
use crate::model::record::Record;
use crate::protocol::retry::{Backoff, Delays};

const RETRY_DELAY_INITIAL: Duration = Duration::from_millis(50);
/// How many times a batch is retried after conflicts with concurrent writers, before its begins are
/// assumed to have a permanent conflict.
const CONFLICTS_MAX: u32 = 10;
const CONFLICT_BACKOFF: Delays =
    Backoff::doubling(Duration::from_millis(4), Duration::from_millis(100));
/// For a session whose statements also write `consensus_log`, which an operator may have locked.
const LIMIT_LOCK_WAITS: &str = "SET lock_timeout = '500ms'";
const REWOUND: &str = "it has lost its latest records, and is being recovered";

/// The retry state while the journal cannot write.
struct Outage {
    error: JournalError,
    since: Instant,
    delays: Delays,
    retry_at: Instant,
}

/// The writer's state.
pub(crate) struct Writer<'a> {
    inner: &'a Inner,
    connection: Option<(Connection, Statements)>,
    reader: UnboundedSender<Request>,
    streams: UnboundedSender<Box<dyn Query>>,
    view: View,
    queues: RecentQueues,
    missing: MissingOperations,
    /// Coordinations that may have changed in the database. They are reloaded before the next
    /// validation.
    stale: HashSet<CoordinationId>,
    undriven: Undriven,
    /// Whether the server may have committed records of the current attempt.
    may_have_written: bool,
    /// The pending records, in order.
    batch: Vec<Pending>,
    /// The tokens of the callers waiting for the current commit, each with whether recovery would
    /// run its record.
    in_flight: Vec<(u64, bool)>,
    /// The global position of the last written event, if the listener has not been notified yet.
    appended: Option<u64>,
    requests: Vec<Request>,
    backoff: Option<Outage>,
    last_commit: LastCommit,
    /// Whether the journal has lost that commit, and the engine has yet to drop what it drives.
    is_rewound: bool,
}

impl<'a> Writer<'a> {
    pub(crate) fn new(
        inner: &'a Inner,
        connection: (Connection, Statements),
        reader: UnboundedSender<Request>,
        streams: UnboundedSender<Box<dyn Query>>,
    ) -> Self {
        Self {
            inner,
            connection: Some(connection),
            reader,
            streams,
            view: View::default(),
            queues: RecentQueues::default(),
            missing: MissingOperations::new(inner.options.lazy_wait_max),
            stale: HashSet::new(),
            undriven: Undriven::default(),
            may_have_written: false,
            batch: Vec::new(),
            in_flight: Vec::new(),
            appended: None,
            requests: Vec::new(),
            backoff: None,
            last_commit: LastCommit::default(),
            is_rewound: false,
        }
    }

    /// Runs until the queue is closed and empty.
    pub(crate) async fn run(mut self) {
        loop {
            let work = self.next_work().await;
            self.batch.extend(work.batch);
            self.requests.extend(work.requests);
            self.write().await;
            if self.backoff.is_none() {
                self.check_ids().await;
                self.read_inboxes().await;
                for request in std::mem::take(&mut self.requests) {
                    self.serve(request).await;
                }
            }
            if work.is_last {
                return;
            }
            if self.backoff.is_none() {
                self.write_operations().await;
            }
        }
    }

    async fn next_work(&self) -> Work {
        let options = &self.inner.options;
        match &self.backoff {
            None => {
                let (most, until) = (options.batch_size_max, self.missing.due());
                self.inner.queue.take(most, options.lazy_wait_max, until).await
            }
            Some(backoff) => {
                self.inner.queue.pause(backoff.retry_at).await;
                self.inner.queue.take_now(usize::MAX)
            }
        }
    }

    /// Writes the pending records, in commits of about `batch_size_max` records. A chain is never
    /// split.
    async fn write(&mut self) {
        let most = self.inner.options.batch_size_max.max(1);
        while !self.batch.is_empty() || self.backoff.is_some() {
            let waiting = self.batch.iter().take(most).map(|pending| &pending.append);
            let count = count_fitting(waiting, BATCH_BYTES_MAX).min(self.batch.len());
            let count = count + self.batch[count..].iter().take_while(|it| it.is_chained).count();
            let rest = self.batch.split_off(count);
            let mut first = std::mem::replace(&mut self.batch, rest);
            let awaited = first.iter().filter(|pending| pending.is_awaited());
            self.in_flight.extend(awaited.map(|it| (it.append.token, it.append.runs_if_written())));
            self.may_have_written = false;
            let attempted = self.attempt(&first).await;
            self.in_flight.clear();
            match attempted {
                Ok(answers) => {
                    self.inner.silence.end();
                    if self.backoff.take().is_some() {
                        self.inner.report_health(HealthSource::Writer, None);
                    }
                    self.inner.queue.listener.answer(answers);
                    if let Some(through) = self.appended.take() {
                        self.inner.queue.listener.events_appended(through);
                        let news = super::super::notifications::StreamNews::Appended(through);
                        self.inner.outbox.streams_changed(&self.inner.own, news);
                    }
                }
                Err(error) => {
                    for pending in &mut first {
                        pending.is_retry = true;
                        pending.is_unconfirmed |= self.may_have_written;
                        self.view.remove(&pending.append.id);
                        self.stale.insert(pending.append.id.clone());
                    }
                    first.append(&mut self.batch);
                    self.batch = first;
                    return self.back_off(&error);
                }
            }
        }
    }

    /// Writes the operations of the coordinations that have been open for long enough.
    async fn write_operations(&mut self) {
        let ids = self.missing.take_due();
        if !ids.is_empty()
            && self.probe().await.is_ok()
            && let Some((connection, _)) = &self.connection
            && let Err(error) = operations::write(connection, &mut self.view, &ids).await
        {
            // The next attempt finds out whether the journal is unavailable.
            let error = error.at(self.inner.label());
            tracing::debug!(%error, "could not write the operations of open coordinations");
            self.connection = None;
        }
        for id in &ids {
            self.missing.review(&self.view, id);
        }
    }

    /// Writes a batch. An empty batch, which only occurs after a failure, performs a test write.
    /// Returns the responses that callers are waiting for.
    async fn attempt(&mut self, batch: &[Pending]) -> Result<Vec<(u64, Answer)>> {
        if batch.is_empty() {
            self.connect().await?.batch_execute(&test_write_sql(TEST_ROW)).await?;
            return Ok(Vec::new());
        }
        if self.is_rewound {
            let awaited = batch.iter().filter(|pending| pending.is_awaited());
            return Ok(awaited.map(|it| (it.append.token, self.rejection_of(it))).collect());
        }
        let all: Vec<&Pending> = batch.iter().collect();
        let mut committed = self.commit(&all).await;
        if matches!(committed, Err(StorageError::Locked(_))) && self.stop_limiting_lock_waits() {
            committed = self.commit(&all).await;
        }
        let answers = match committed {
            Err(StorageError::InvalidData(_)) => self.commit_separately(batch).await?,
            answers => answers?,
        };
        let answered = batch.iter().zip(answers).filter(|(pending, _)| pending.is_awaited());
        Ok(answered.map(|(pending, answer)| (pending.append.token, answer)).collect())
    }

    /// Commits each coordination separately, because the server rejected some data in the batch.
    /// Only the coordinations with invalid data fail. A chain goes with its first record.
    async fn commit_separately(&mut self, batch: &[Pending]) -> Result<Vec<Answer>> {
        let mut answers: Vec<Option<Answer>> = batch.iter().map(|_| None).collect();
        let mut firsts: Vec<&CoordinationId> = Vec::with_capacity(batch.len());
        for pending in batch {
            let of_chain = firsts.last().copied().filter(|_| pending.is_chained);
            firsts.push(of_chain.unwrap_or(&pending.append.id));
        }
        for (index, pending) in batch.iter().enumerate() {
            if answers[index].is_some() {
                continue;
            }
            let same = |(other, _): &(usize, &Pending)| firsts[*other] == firsts[index];
            let (indexes, group): (Vec<usize>, Vec<&Pending>) =
                batch.iter().enumerate().filter(same).unzip();
            let group_answers = match self.commit(&group).await {
                Err(error @ StorageError::InvalidData(_)) => {
                    let error = error.at(self.inner.label());
                    let coordination = &pending.append.id;
                    tracing::error!(
                        %error,
                        %coordination,
                        "the server rejected a record, which was not written"
                    );
                    self.remove_finished(&group);
                    indexes.iter().map(|_| Answer::Failed(error.clone())).collect()
                }
                group_answers => group_answers?,
            };
            for (index, answer) in indexes.into_iter().zip(group_answers) {
                answers[index] = Some(answer);
            }
        }
        let closed = || Answer::Failed(JournalError::Closed);
        Ok(answers.into_iter().map(|answer| answer.unwrap_or_else(closed)).collect())
    }

    /// Writes a batch in one commit, retrying if concurrent writers changed the same rows. Returns
    /// one response per record.
    async fn commit(&mut self, batch: &[&Pending]) -> Result<Vec<Answer>> {
        let (mut conflicts, mut delays) = (0, CONFLICT_BACKOFF);
        loop {
            self.connect().await?;
            self.limit_lock_waits().await?;
            let is_locking = match self.load_rows(batch, conflicts).await {
                Err(StorageError::Aborted) => continue,
                loaded => loaded?,
            };
            let deadline = self.inner.deadlines.check(batch)?;
            let Some((connection, statements)) = &self.connection else { continue };
            let written = adopt::find_written(connection, batch).await?;
            let mut validator = Validator::new(&self.view, &self.inner.own, self.inner.label());
            if conflicts > 0 {
                validator.tombstones = table::tombstones_of(connection, batch).await?;
            }
            let mut answers = validator.validate_all(batch, &written);
            let mut changes = validator.into_changes(is_locking);
            for change in changes.iter_mut().filter(|it| it.is_tail) {
                change.place = self.queues.place_of(&change.stored.request.id);
            }
            let began = Instant::now();
            let log = self.inner.consensus_log.get();
            let decisions = log.and_then(|log| log.take());
            let mut written = if changes.is_empty() {
                let confirmed = connection.batch_execute(&confirm_visible_sql(TEST_ROW)).await;
                confirmed.map(|()| Written::default())
            } else {
                hit_failpoints(&["before_record", "before_sync"], batch);
                let has_runs = self.inner.are_runs_enabled.load(Ordering::Acquire);
                let rows = (&changes[..], decisions.as_ref());
                batch::write(connection, statements, rows, has_runs, is_locking, deadline).await
            };
            match &written {
                Ok(_) if is_locking => written = connection.commit().await.and(written),
                // After any other error, the connection is closed.
                Err(
                    StorageError::Conflict | StorageError::Aborted | StorageError::InvalidData(_),
                ) if is_locking => {
                    connection.roll_back().await?;
                }
                _ => {}
            }
            self.may_have_written |=
                !changes.is_empty() && matches!(written, Ok(_) | Err(StorageError::NoResponse(_)));
            let had_decisions = decisions.is_some();
            let is_retried = conflicts == 0 && matches!(written, Err(StorageError::Conflict));
            let unwritten = decisions.filter(|_| written.is_err() || changes.is_empty());
            if let Some((log, rows)) = log.zip(unwritten) {
                if is_retried { log.put_back(rows) } else { log.give_back(rows) }
            }
            let error = match written {
                Ok(Written { appended, tails, has_foreign_changes }) => {
                    // An earlier attempt may have written a begin.
                    if has_foreign_changes || batch.iter().any(|it| it.is_retry) {
                        self.inner.has_foreign_changes.store(true, Ordering::SeqCst);
                    }
                    tails::apply_results(&mut changes, &tails);
                    if !changes.is_empty() {
                        self.inner.queue.meter.wrote(batch.len());
                        self.inner.queue.meter.synced(began.elapsed());
                        hit_failpoints(&["after_record"], batch);
                    }
                    for (id, answer) in appended {
                        if let Answer::Appended { through } = answer {
                            self.appended = self.appended.max(Some(through));
                        } else {
                            changes.retain(|change| change.stored.request.id != id);
                        }
                        set_begin_result(batch, &mut answers, &id, &answer);
                    }
                    self.last_commit.note(changes.iter().map(|it| (&it.stored, it.version)));
                    self.update_view(changes);
                    self.announce(batch, &answers);
                    self.remove_finished(batch);
                    return Ok(answers);
                }
                Err(error @ (StorageError::Conflict | StorageError::Aborted)) => error,
                Err(error @ StorageError::NoResponse(_)) => return Err(error),
                // A failure of `consensus_log` must not affect the records.
                Err(_) if had_decisions => {
                    self.connection.take_if(|_| is_locking);
                    continue;
                }
                Err(error) => return Err(error),
            };
            let has_begin = changes.iter().any(|change| change.before.is_none());
            for change in changes {
                self.view.remove(&change.stored.request.id);
                self.stale.insert(change.stored.request.id.clone());
            }
            conflicts += 1;
            if conflicts > CONFLICTS_MAX && has_begin && matches!(error, StorageError::Conflict) {
                let reason = "the journal's tables still contain rows of a removed coordination \
                    with the same id";
                return Err(StorageError::InvalidData(reason.to_owned()));
            }
            // After the first conflict, reload the rows and retry without a delay.
            if conflicts > 1 {
                tokio::time::sleep(delays.advance()).await;
            }
        }
    }

    /// Prepares the session for rows of `consensus_log`. A pooler's session is not ours to change.
    async fn limit_lock_waits(&mut self) -> Result<()> {
        let log = self.inner.consensus_log.get().filter(|log| log.is_shared());
        let Some((log, (connection, statements))) = log.zip(self.connection.as_mut()) else {
            return Ok(());
        };
        if connection.is_pooled() {
            log.keep_apart();
        } else if !statements.limits_lock_waits {
            connection.batch_execute(LIMIT_LOCK_WAITS).await?;
            statements.limits_lock_waits = true;
        }
        Ok(())
    }

    /// Lets the next commit wait for the journal's own locks. Returns false if the last one did.
    fn stop_limiting_lock_waits(&mut self) -> bool {
        let closed = self.connection.take_if(|(_, it)| it.limits_lock_waits);
        let log = self.inner.consensus_log.get().filter(|_| closed.is_some());
        log.map(|log| log.give_back(Columns::default())).is_some()
    }

    async fn connect(&mut self) -> Result<&Connection> {
        if self.connection.as_ref().is_none_or(|(connection, _)| connection.client.is_closed()) {
            self.connection = None;
            let connection = self.inner.connect_for_keys().await?;
            let has_events = self.inner.has_events.load(Ordering::Relaxed);
            let statements = batch::prepare(&connection, has_events).await?;
            self.connection = Some((connection, statements));
            self.last_commit.is_unchecked = true;
        }
        if let Some((connection, _)) = &self.connection
            && self.last_commit.is_unchecked
            && self.last_commit.is_lost(connection).await?
        {
            (self.view, self.queues, self.undriven) = Default::default();
            self.is_rewound = true;
            self.inner.queue.listener.rewound();
            return Err(StorageError::Unavailable(REWOUND.to_owned()));
        }
        match &mut self.connection {
            Some((connection, _)) => Ok(connection),
            None => Err(StorageError::Unavailable("not connected".to_owned())),
        }
    }

    /// The response to a record that may follow one which the journal has lost.
    fn rejection_of(&self, pending: &Pending) -> Answer {
        if !pending.append.is_request() {
            return Answer::Deposed;
        }
        failure_of(pending, &JournalError::unavailable(self.inner.label(), REWOUND)).1
    }

    /// Implements [`crate::journal::Journal::resume`].
    async fn resume(&mut self, again: Vec<Append>) -> Result<()> {
        let inner = self.inner;
        rewind::advance_counters(self.connect().await?, inner).await?;
        self.is_rewound = false;
        self.stale.extend(again.iter().map(|it| it.id.clone()));
        let is_begin = |it: &Pending| matches!(it.append.record, Record::Begin { .. });
        let (begins, mut decisions): (Vec<_>, Vec<_>) =
            again.into_iter().map(Pending::new).partition(is_begin);
        for begin in &begins {
            let Append { id, at, .. } = &begin.append;
            let epoch = match self.commit(&[begin]).await?.pop() {
                Some(Answer::Recorded) => begin.append.epoch,
                Some(Answer::Exists(it)) if it.created_at == *at && it.completed_at.is_none() => {
                    it.epoch
                }
                // The id has finished, or belongs to another attempt.
                _ => continue,
            };
            if let Some(decision) = decisions.iter_mut().find(|it| it.append.id == *id) {
                decision.append.epoch = epoch;
                self.commit(&[&*decision]).await?;
            }
        }
        for id in rewind::owned(self.connect().await?, inner).await? {
            self.undriven.add_adoption(id);
        }
        Ok(())
    }

    /// Brings the batch's rows into the view. Returns whether it has locked them in a transaction.
    async fn load_rows(&mut self, batch: &[&Pending], conflicts: u32) -> Result<bool> {
        if !tails::is_contended(batch, conflicts) {
            self.queues.expire(&mut self.view, &self.inner.own);
            self.load_missing(batch).await?;
            if !tails::need_lock(batch, &self.view) {
                return Ok(false);
            }
        }
        self.lock_rows(batch).await.map(|()| true)
    }

    /// Like [`Self::load_missing`], in a new transaction that locks the rows.
    async fn lock_rows(&mut self, batch: &[&Pending]) -> Result<()> {
        let Some((connection, _)) = &self.connection else { return Ok(()) };
        let ids = batch.iter().flat_map(|pending| ids_of(&pending.append)).collect();
        // Stale coordinations are not in the view, so they are loaded too.
        let locked = tails::lock(connection, &ids, &mut self.view).await;
        match locked {
            Ok(()) => self.stale.retain(|id| !ids.contains(id)),
            // The next attempt has a new connection, and waits for as long as it takes.
            Err(StorageError::Locked(_)) if self.stop_limiting_lock_waits() => {
                return Err(StorageError::Aborted);
            }
            Err(_) => self.connection = None,
        }
        locked
    }

    /// Loads the batch's coordinations that are missing from the view or stale.
    async fn load_missing(&mut self, batch: &[&Pending]) -> Result<()> {
        let mut ids: Vec<CoordinationId> = Vec::new();
        let mut begun = HashSet::new();
        for pending in batch {
            if matches!(pending.append.record, Record::Begin { .. }) {
                let id = &pending.append.id;
                begun.insert(id);
                // A rejection writes nothing, so no conflict would reveal that another process has
                // taken the cached coordination over, or removed it.
                if self.view.contains_key(id) && !tails::is_queue(id) {
                    self.stale.insert(id.clone());
                }
            }
            for id in ids_of(&pending.append) {
                let is_missing = !self.view.contains_key(&id) && !begun.contains(&id);
                if (is_missing || self.stale.contains(&id)) && !ids.contains(&id) {
                    ids.push(id);
                }
            }
        }
        let Some((connection, _)) = &self.connection else { return Ok(()) };
        if ids.is_empty() {
            return Ok(());
        }
        // The runs of other processes leave the view with this batch.
        let others = batch.iter().filter(|it| !matches!(it.append.record, Record::Message { .. }));
        let changed: HashSet<_> = others.flat_map(|pending| ids_of(&pending.append)).collect();
        let only_receive = ids.iter().filter(|id| !changed.contains(*id) && !tails::is_queue(id));
        let names: Vec<&str> = only_receive.map(CoordinationId::as_str).collect();
        let mut rows = run_table::recipients(connection, &names, &self.inner.own).await?;
        let missing = ids.iter().filter(|id| rows.iter().all(|it| it.stored.request.id != **id));
        let names: Vec<&str> = missing.map(CoordinationId::as_str).collect();
        rows.extend(table::find(connection, &names).await?);
        for id in &ids {
            self.stale.remove(id);
            self.view.remove(id);
        }
        for found in rows {
            let id = found.stored.request.id.clone();
            self.view.insert(id, CachedCoordination::loaded(found.stored, found.version));
        }
        Ok(())
    }

    /// Applies the committed changes to the view, and hands this process's runs their messages.
    fn update_view(&mut self, changes: Vec<RowChange>) {
        for change in changes {
            let RowChange { stored, version, messages, operations, .. } = change;
            let id = stored.request.id.clone();
            if change.before.is_none() {
                self.undriven.remove(&id);
            }
            if change.place.is_some() {
                self.queues.note(&id, change.place);
            }
            let is_wanted = stored.owner == self.inner.own && !messages.is_empty();
            if let Some(run) = stored.run.as_ref().filter(|_| is_wanted) {
                let first = run.messages - messages.len() as u64;
                self.inner.queue.listener.messages_written(&id, first, messages);
            }
            let stored = Arc::new(stored);
            self.view.insert(id, CachedCoordination { stored, version, operations });
        }
    }

    /// Announces the batch's values, and its messages for other processes. This includes those that
    /// an unconfirmed attempt has written.
    fn announce(&self, batch: &[&Pending], answers: &[Answer]) {
        let inner = self.inner;
        for (pending, _) in batch.iter().zip(answers).filter(|it| matches!(it.1, Answer::Recorded))
        {
            let Append { id, record, .. } = &pending.append;
            if record.is_announced(pending.append.epoch) {
                inner.outbox.published(id);
                if inner.polls.is_needed() {
                    // This process does not receive its own notification.
                    inner.queue.listener.published(id);
                }
            }
            let is_message = matches!(record, Record::Message { .. }) || record.offers_run();
            let Some(cached) = is_message.then(|| self.view.get(id)).flatten() else { continue };
            let (stored, is_asleep) = (&cached.stored, cached.stored.is_asleep());
            let messages = stored.run.as_ref().map_or(0, |run| run.messages);
            inner.queue.joined_sends.note(record, || stored.has_host());
            if is_asleep {
                inner.woken.add(id.as_str());
            }
            if is_asleep || pending.is_retry {
                inner.queue.listener.message_arrived(id, messages, is_asleep);
            }
            if stored.owner != inner.own {
                inner.outbox.message(id, messages, is_asleep);
            }
        }
    }

    /// Evicts coordinations that have finished or belong to another process, except busy queues.
    fn remove_finished(&mut self, batch: &[&Pending]) {
        for id in batch.iter().flat_map(|pending| ids_of(&pending.append)) {
            self.evict_unless_own(&id);
            self.missing.review(&self.view, &id);
        }
    }

    fn evict_unless_own(&mut self, id: &CoordinationId) {
        let Some(CachedCoordination { stored, .. }) = self.view.get(id) else { return };
        if tails::may_have_tail(stored) {
            self.queues.note(id, None);
        } else if stored.completed_at.is_some() || stored.owner != self.inner.own {
            self.view.remove(id);
        }
    }

    fn back_off(&mut self, error: &StorageError) {
        let silence = self.inner.silence.error();
        let error = silence.as_ref().unwrap_or(error).at(self.inner.label());
        self.connection = None;
        let now = Instant::now();
        let (since, mut delays) = match &self.backoff {
            None => {
                tracing::error!(%error, "cannot write to the journal");
                self.inner.report_health(HealthSource::Writer, Some(error.clone()));
                (now, Backoff::doubling(RETRY_DELAY_INITIAL, self.inner.options.retry_wait_max))
            }
            Some(backoff) => (backoff.since, backoff.delays),
        };
        // A silence has already lasted that long.
        if silence.is_some() || now.duration_since(since) >= self.inner.options.patience {
            self.fail_pending(&error);
        }
        let deadlines = &self.inner.deadlines;
        self.fail_appends(&error, |pending| deadlines.is_late(pending));
        // During a silence, an attempt does not reach the network.
        let retry_at = now + if silence.is_some() { RETRY_DELAY_INITIAL } else { delays.advance() };
        self.backoff = Some(Outage { error, since, delays, retry_at });
    }

    /// Fails the pending begins, messages and queries of callers.
    fn fail_pending(&mut self, error: &JournalError) {
        self.fail_appends(error, |pending| pending.is_awaited() && pending.append.is_request());
        for request in std::mem::take(&mut self.requests) {
            request.fail(error.clone());
        }
    }

    /// Fails the chosen records, with their chains.
    fn fail_appends(&mut self, error: &JournalError, is_chosen: impl Fn(&Pending) -> bool) {
        let mut answers = Vec::new();
        let mut is_dropped = false;
        let is_request = |it: &mut Pending| {
            is_dropped = if it.is_chained { is_dropped } else { is_chosen(it) };
            is_dropped
        };
        for pending in self.batch.extract_if(.., is_request) {
            answers.extend(pending.is_awaited().then(|| failure_of(&pending, error)));
            let Append { id, at, record, .. } = pending.append;
            if pending.is_retry && matches!(record, Record::Begin { .. }) {
                self.undriven.add_begin(id, at);
            }
        }
        self.inner.queue.listener.answer(answers);
    }

    /// Serves the requests for whether an id is unused, all together.
    async fn check_ids(&mut self) {
        let checks = self.requests.extract_if(.., |it| matches!(it, Request::IsUnused(..)));
        let parts = |request| match request {
            Request::IsUnused(id, reply) => Some((id, reply)),
            _ => None,
        };
        let (ids, replies): (Vec<_>, Vec<_>) = checks.filter_map(parts).unzip();
        if ids.is_empty() {
            return;
        }
        let unused = async { reader::find_unknown(self.connect().await?, &ids).await }.await;
        self.connection.take_if(|_| unused.is_err());
        let unused = unused.map(HashSet::<CoordinationId>::from_iter);
        for (id, reply) in ids.iter().zip(replies) {
            let is_unused = unused.as_ref().map(|unused| unused.contains(id));
            reply.send(is_unused.map_err(|error| error.at(self.inner.label())));
        }
    }

    /// Serves the reads of this process's runs, all together.
    async fn read_inboxes(&mut self) {
        let Some((connection, _)) = &self.connection else { return };
        let (mut reads, mut replies) = (Vec::new(), Vec::new());
        for request in std::mem::take(&mut self.requests) {
            match request {
                Request::ReadRun(id, query, reply)
                    if self.view.get(&id).is_some_and(|it| run_table::is_for_writer(it, query)) =>
                {
                    reads.push((id, query));
                    replies.push(reply);
                }
                other => self.requests.push(other),
            }
        }
        if reads.is_empty() {
            return;
        }
        let logs = run_table::read_inboxes(connection, &mut self.view, &reads).await;
        // After an error, the reader repeats each read, and reports its own error.
        self.connection.take_if(|_| logs.is_err());
        let mut logs = logs.unwrap_or_default().into_iter();
        for ((id, query), reply) in reads.into_iter().zip(replies) {
            self.evict_unless_own(&id);
            match logs.next().flatten() {
                Some(log) => reply.send(Ok(Some(log))),
                None => self.requests.push(Request::ReadRun(id, query, reply)),
            }
        }
    }

    async fn serve(&mut self, request: Request) {
        match request {
            Request::Adopt(stores, due_by, reply) => {
                let wanted: Wanted<'_> = (&stores, due_by);
                let adopted = self.adopt(async |it, inner, undriven| {
                    adopt::adopt(it, inner, wanted, undriven).await
                });
                reply.send(adopted.await);
            }
            Request::AdoptWoken(wanted, reply) => {
                let adopted = self.adopt(async |it, inner, undriven| {
                    adopt::adopt_woken(it, inner, &wanted, undriven).await
                });
                reply.send(adopted.await);
            }
            Request::Services(own, reply) => {
                let inner = self.inner;
                let exchange = async {
                    services::exchange(self.connect().await?, inner, own.as_deref()).await
                };
                let found = exchange.await;
                self.connection.take_if(|_| matches!(found, Err(StorageError::NoResponse(_))));
                reply.send(found.map_err(|error| error.at(inner.label())));
            }
            Request::Notes(change, prefix, reply) => {
                let found = async { rewind::notes(self.connect().await?, &change, prefix).await };
                let found = found.await;
                self.connection.take_if(|_| matches!(found, Err(StorageError::NoResponse(_))));
                reply.send(found.map_err(|error| error.at(self.inner.label())));
            }
            // A second request, for a loss during the first, finds nothing to do.
            Request::Resume(_, reply) if !self.is_rewound => reply.send(Ok(())),
            Request::Resume(again, reply) => {
                let resumed = Box::pin(self.resume(again)).await;
                self.is_rewound = resumed.is_err();
                self.connection.take_if(|_| resumed.is_err());
                reply.send(resumed.map_err(|error| error.at(self.inner.label())));
            }
            Request::Probe(reply) => reply.send(self.probe().await),
            Request::Find(lookup) => {
                if let Some(query) = self.inner.lookups.add(lookup)
                    && let Err(unsent) = self.reader.send(Request::Query(query))
                {
                    unsent.0.fail(JournalError::Closed);
                }
            }
            Request::Streams(query) => {
                if let Err(unsent) = self.streams.send(query) {
                    unsent.0.fail(JournalError::Closed);
                }
            }
            // Every process polls for an open coordination once per second, which does not justify
            // another connection.
            Request::History(filter, reply) if filter.open && filter.limit == 1 => {
                reply.send(self.find_open(&filter).await);
            }
            request => {
                if let Err(unsent) = self.reader.send(request) {
                    unsent.0.fail(JournalError::Closed);
                }
            }
        }
    }

    async fn find_open(
        &mut self,
        filter: &HistoryFilter,
    ) -> Result<Vec<StoredCoordination>, JournalError> {
        self.probe().await?;
        let Some((connection, _)) = &self.connection else { return Ok(Vec::new()) };
        let found = reader::history(connection, filter).await;
        found.map_err(|error| error.at(self.inner.label()))
    }

    /// Checks that the server is reachable. The heartbeat checks that it accepts writes.
    async fn probe(&mut self) -> Result<(), JournalError> {
        if let Some(backoff) = &self.backoff {
            return Err(backoff.error.clone());
        }
        let connected = self.connect().await.map(drop);
        connected.map_err(|error| {
            self.back_off(&error);
            error.at(self.inner.label())
        })
    }

    async fn adopt(
        &mut self,
        take: impl AsyncFnOnce(&Connection, &Inner, &mut Undriven) -> Result<Vec<Adopted>>,
    ) -> Result<Vec<OpenCoordination>, JournalError> {
        // A pooler's connection may outlive the server.
        self.last_commit.is_unchecked |=
            self.connection.as_ref().is_some_and(|it| it.0.is_pooled());
        let adopted = match (self.connect().await.map(drop), &self.connection) {
            (Ok(()), Some((connection, _))) if !self.is_rewound => {
                take(connection, self.inner, &mut self.undriven).await
            }
            (connected, _) => connected.map(|()| Vec::new()),
        };
        self.connection.take_if(|_| adopted.is_err());
        let adopted = adopted.map_err(|error| error.at(self.inner.label()))?;
        self.inner.silence.end();
        self.last_commit.note(adopted.iter().map(|(it, _)| (&*it.stored, it.version)));
        let mut open_coordinations = Vec::with_capacity(adopted.len());
        for (existing, open) in adopted {
            self.view.insert(open.id.clone(), existing);
            self.missing.review(&self.view, &open.id);
            open_coordinations.push(open);
        }
        Ok(open_coordinations)
    }
}

type Adopted = (CachedCoordination, OpenCoordination);

impl Drop for Writer<'_> {
    /// Fails all work that callers are waiting for, since it may not have been written. Also runs
    /// after a panic.
    fn drop(&mut self) {
        let error = self.backoff.take().map_or(JournalError::Closed, |backoff| backoff.error);
        let mut answers = Vec::new();
        for (token, may_run) in self.in_flight.drain(..) {
            let answer = if may_run { Answer::Unconfirmed } else { Answer::Failed };
            answers.push((token, answer(error.clone())));
        }
        let awaited = self.batch.drain(..).filter(Pending::is_awaited);
        answers.extend(awaited.map(|pending| failure_of(&pending, &error)));
        self.inner.queue.listener.answer(answers);
        for request in self.requests.drain(..) {
            request.fail(error.clone());
        }
    }
}

/// The response to a record that is not retried any more.
fn failure_of(pending: &Pending, error: &JournalError) -> (u64, Answer) {
    let may_run = pending.is_unconfirmed && pending.append.runs_if_written();
    let answer = if may_run { Answer::Unconfirmed } else { Answer::Failed };
    (pending.append.token, answer(error.clone()))
}

/// The coordinations whose rows determine whether a record may be written: the record's own, and
/// the calling run.
fn ids_of(append: &Append) -> impl Iterator<Item = CoordinationId> {
    let run = match &append.record {
        Record::Begin { request, .. } => request.parent(),
        _ => None,
    };
    std::iter::once(append.id.clone()).chain(run)
}

/// Sets the response to a begin with events from the server's result. If the begin was rejected, so
/// are the coordination's later records.
fn set_begin_result(
    batch: &[&Pending],
    answers: &mut [Answer],
    id: &CoordinationId,
    found: &Answer,
) {
    let mut of_same = batch.iter().zip(answers).filter(|(pending, _)| pending.append.id == *id);
    let begin = of_same.find(|(_, answer)| matches!(answer, Answer::Recorded));
    if let Some((_, answer)) = begin {
        *answer = found.clone();
    }
    if let Answer::VersionMismatch { .. } = found {
        of_same.for_each(|(_, answer)| *answer = found.clone());
    }
}

fn hit_failpoints(stages: &[&str], batch: &[&Pending]) {
    if !failpoint::is_armed() {
        return;
    }
    let mut kinds: Vec<&str> = batch.iter().map(|p| p.append.record.kind()).collect();
    kinds.sort_unstable();
    kinds.dedup();
    for stage in stages {
        for kind in &kinds {
            failpoint::hit(stage, kind);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};

    use tokio::sync::mpsc::unbounded_channel;

    use super::*;
    use crate::db::postgres::Server;
    use crate::journal::{AnswerSink, PostgresJournalOptions};
    use crate::model::ids::InstanceId;

    struct Recorder(Sender<Vec<(u64, Answer)>>);

    impl AnswerSink for Recorder {
        fn answered(&self, answers: Vec<(u64, Answer)>) {
            self.0.send(answers).unwrap();
        }

        fn health_changed(&self, _: Option<JournalError>) {}
    }

    #[test]
    fn a_writer_that_dies_in_a_commit_does_not_fail_a_begin_that_recovery_would_run() {
        // Nothing connects to this address.
        let server = Server::parse("postgresql://localhost/none", "test").unwrap();
        let instance = InstanceId::new("one").unwrap();
        let inner = Inner::new(server, instance, PostgresJournalOptions::default());
        let (sender, answers) = channel();
        inner.queue.listener.attach(Arc::new(Recorder(sender)));
        drop(Writer {
            inner: &inner,
            connection: None,
            reader: unbounded_channel().0,
            streams: unbounded_channel().0,
            view: View::default(),
            stale: HashSet::new(),
            queues: RecentQueues::default(),
            missing: MissingOperations::new(Duration::ZERO),
            undriven: Undriven::default(),
            may_have_written: false,
            batch: Vec::new(),
            in_flight: vec![(1, true), (2, false)],
            appended: None,
            requests: Vec::new(),
            backoff: None,
            last_commit: LastCommit::default(),
            is_rewound: false,
        });
        let answers = answers.try_recv().unwrap();
        let is_right = matches!(answers[..], [(1, Answer::Unconfirmed(_)), (2, Answer::Failed(_))]);
        assert!(is_right, "{answers:?}");
    }
}
