//! Proposes records to the cluster in order, one proposal at a time, and retries after failures.
//!
//! A dedicated thread retries failed proposals. Invariants: without a quorum, a request that was
//! never proposed fails, and all other records wait; a record that may have been proposed gets a
//! response only once its result is known.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::changes::ForeignChanges;
use super::{BATCH_BYTES_MAX, fold_records};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::tasks::spawn_thread;
use crate::cluster::{ClusterError, QuorumLost, ReplicaListener, ReplicatedLog};
use crate::journal::changes::begins_change;
use crate::journal::queue::Listener;
use crate::journal::{
    Answer, Append, Durability, JournalError, JournalReply, Meter, count_fitting,
};
use crate::model::record::Record;
use crate::protocol::replica::{Answer as ReplicaAnswer, Command, Effect, Replica};

/// The maximum number of records per proposal.
const BATCH_MAX: usize = 1_000;
/// The delay before a failed proposal is retried, unless the quorum is restored sooner.
const RETRY_WAIT: Duration = Duration::from_millis(50);

struct Pending {
    append: Append,
    /// Whether an earlier proposal may have written the record.
    may_be_written: bool,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Pending>,
    is_in_flight: bool,
    queued: u64,
    done: u64,
    /// Each query, with the number of records queued before it.
    queries: Vec<(u64, JournalReply<()>)>,
    error: Option<JournalError>,
    /// If set, the queue is closed, and new work fails with this error.
    shut: Option<JournalError>,
}

/// State shared by the journal, its thread and the cluster's callbacks.
pub(super) struct Inner {
    pub(super) log: Arc<dyn ReplicatedLog>,
    state: Mutex<State>,
    changed: Condvar,
    pub(super) listener: Listener,
    pub(super) meter: Meter,
    pub(super) foreign_changes: ForeignChanges,
}

impl Inner {
    pub(super) fn new(log: Arc<dyn ReplicatedLog>) -> Arc<Self> {
        let (state, changed) = (Mutex::default(), Condvar::new());
        let (listener, meter) = (Listener::default(), Meter::default());
        let foreign_changes = ForeignChanges::default();
        let inner = Arc::new(Self { log, state, changed, listener, meter, foreign_changes });
        inner.log.listen(Arc::new(ClusterListener(Arc::downgrade(&inner))));
        inner
    }

    pub(super) fn start(self: &Arc<Self>) -> Result<JoinHandle<()>, JournalError> {
        let inner = Arc::clone(self);
        let spawned = spawn_thread("unanimity-journal", move || inner.run());
        spawned.map_err(|error| JournalError::no_thread(&self.log.location(), &error))
    }

    /// Converts a cluster error to a journal error.
    pub(super) fn journal_error(&self, error: ClusterError) -> JournalError {
        match error {
            ClusterError::Closed => JournalError::Closed,
            other => JournalError::unavailable(&self.log.location(), other),
        }
    }

    /// Proposes commands that are not appends, and replies with what `read` makes of the answers.
    pub(super) fn request<T: 'static>(
        self: &Arc<Self>,
        commands: Vec<Command>,
        reply: JournalReply<T>,
        read: impl FnOnce(Vec<ReplicaAnswer>) -> Result<T, ClusterError> + Send + 'static,
    ) {
        let inner = Arc::clone(self);
        let convert = move |answers: Result<Vec<ReplicaAnswer>, ClusterError>| {
            answers.and_then(read).map_err(|error| inner.journal_error(error))
        };
        self.log.propose(commands, reply.from_answer(convert));
    }

    pub(super) fn append(self: &Arc<Self>, batch: &mut Vec<Append>) {
        let mut state = lock(&self.state);
        if let Some(error) = state.shut.clone() {
            drop(state);
            return self.listener.fail(batch.drain(..), &error);
        }
        state.queued += batch.len() as u64;
        let pending = batch.drain(..).map(|append| Pending { append, may_be_written: false });
        state.waiting.extend(pending);
        drop(state);
        self.propose();
    }

    /// Responds once all records appended so far have been written, or with an error.
    pub(super) fn after_appends(&self, query: JournalReply<()>) {
        let mut state = lock(&self.state);
        let error = state.shut.as_ref().or(state.error.as_ref()).cloned();
        if error.is_none() && state.done < state.queued {
            let before = state.queued;
            state.queries.push((before, query));
            return;
        }
        drop(state);
        query.send(error.map_or(Ok(()), Err));
    }

    /// Proposes the queued records, unless a proposal is in flight. After a failure, even an empty
    /// batch is proposed, because queries fail until a proposal succeeds.
    fn propose(self: &Arc<Self>) {
        let mut state = lock(&self.state);
        if state.is_in_flight || state.waiting.is_empty() && state.error.is_none() {
            return;
        }
        state.is_in_flight = true;
        let waiting = state.waiting.iter().take(BATCH_MAX).map(|pending| &pending.append);
        let count = count_fitting(waiting, BATCH_BYTES_MAX).min(state.waiting.len());
        let batch: Vec<Pending> = state.waiting.drain(..count).collect();
        drop(state);
        let commands = batch.iter().map(|pending| {
            let Append { id, epoch, at, record, begun_at, .. } = pending.append.clone();
            Command::Append { id, epoch, at, record, begun_at }
        });
        let (inner, commands, began) = (Arc::clone(self), commands.collect(), Instant::now());
        let reply = Reply::new(move |answers: Result<Vec<ReplicaAnswer>, ClusterError>| {
            if answers.is_ok() {
                inner.meter.wrote(batch.len());
                inner.meter.synced(began.elapsed());
            }
            inner.proposed(batch, answers);
        });
        self.log.propose(commands, reply);
    }

    fn proposed(
        self: &Arc<Self>,
        batch: Vec<Pending>,
        answers: Result<Vec<ReplicaAnswer>, ClusterError>,
    ) {
        match answers {
            Ok(answers) => self.written(batch, answers),
            Err(error @ (ClusterError::Stopped { .. } | ClusterError::Closed)) => {
                self.end(batch, &self.journal_error(error));
            }
            Err(error) => {
                let is_unknown = matches!(error, ClusterError::Unknown { .. });
                self.put_back(batch, is_unknown, &self.journal_error(error));
                if self.is_shut() {
                    self.end(Vec::new(), &JournalError::Closed);
                }
            }
        }
    }

    fn written(self: &Arc<Self>, batch: Vec<Pending>, answers: Vec<ReplicaAnswer>) {
        let count = batch.len() as u64;
        let begun = batch.iter().zip(&answers).filter(|(it, answer)| {
            matches!(answer, ReplicaAnswer::Recorded) && begins_change(&it.append.record)
        });
        let begun: Vec<_> = begun.map(|(it, _)| &it.append.id).collect();
        self.foreign_changes.check(&*self.log, &begun);
        let answered = batch.iter().zip(answers);
        let awaited = answered.filter(|(it, _)| it.append.durability != Durability::Lazy);
        let answers =
            awaited.map(|(it, answer)| (it.append.token, self.answer_of(&it.append, answer)));
        let answers = answers.collect();
        let mut state = lock(&self.state);
        state.done += count;
        let done = state.done;
        // Clear this before responding, so that a query issued after a response does not fail with
        // the old error.
        let has_recovered = state.error.take().is_some();
        drop(state);
        self.listener.answer(answers);
        let mut state = lock(&self.state);
        // Clear this after responding, so that the next proposal's responses come later.
        state.is_in_flight = false;
        let ready: Vec<_> = state.queries.extract_if(.., |(before, _)| *before <= done).collect();
        drop(state);
        if has_recovered {
            self.listener.health_changed(None);
        }
        for (_, query) in ready {
            query.send(Ok(()));
        }
        self.propose();
        self.changed.notify_all();
    }

    fn answer_of(&self, append: &Append, answer: ReplicaAnswer) -> Answer {
        let unavailable = |reason: String| {
            Answer::Failed(JournalError::Unavailable { path: self.log.location(), reason })
        };
        match answer {
            ReplicaAnswer::Recorded => Answer::Recorded,
            ReplicaAnswer::Appended { through } => Answer::Appended { through },
            ReplicaAnswer::VersionMismatch { stream, expected, actual } => {
                Answer::VersionMismatch { stream, expected, actual }
            }
            ReplicaAnswer::Decided(_) if matches!(append.record, Record::Begin { .. }) => {
                unavailable(format!("an abort of '{}' was proposed before it began", append.id))
            }
            ReplicaAnswer::Decided(decision) => Answer::Decided(decision),
            ReplicaAnswer::Deposed => Answer::Deposed,
            ReplicaAnswer::Outdated => Answer::Outdated,
            ReplicaAnswer::Closed => Answer::Closed,
            ReplicaAnswer::Exists(standing) => match fold_records(&standing) {
                Some(stored) => Answer::Exists(Box::new(stored)),
                None => unavailable(format!(
                    "the first record of '{}' is not a begin record",
                    append.id
                )),
            },
            ReplicaAnswer::NoBegin => unavailable(format!(
                "a {} record of '{}' has no begin record before it; the begin was rejected or \
                 never written",
                append.record.kind(),
                append.id
            )),
            other => {
                unavailable(format!("unexpected response from the cluster to an append: {other:?}"))
            }
        }
    }

    /// Requeues the records of a failed proposal.
    fn put_back(&self, batch: Vec<Pending>, is_unknown: bool, error: &JournalError) {
        let mut state = lock(&self.state);
        let all = batch.into_iter().map(|it| {
            let may_be_written = it.may_be_written || is_unknown;
            Pending { may_be_written, ..it }
        });
        let waiting = all.chain(std::mem::take(&mut state.waiting));
        let is_failed = |it: &Pending| !is_unknown && !it.may_be_written && it.append.is_request();
        let (failed, kept): (Vec<_>, Vec<_>) = waiting.partition(is_failed);
        state.waiting = kept.into();
        state.done += failed.len() as u64;
        let is_first_error = state.error.replace(error.clone()).is_none();
        let queries = std::mem::take(&mut state.queries);
        drop(state);
        self.listener.fail(failed.into_iter().map(|it| it.append), error);
        if is_first_error {
            self.listener.health_changed(Some(error.clone()));
        }
        for (_, query) in queries {
            query.send(Err(error.clone()));
        }
        lock(&self.state).is_in_flight = false;
        self.changed.notify_all();
    }

    /// Whether the queue is closed.
    pub(super) fn is_shut(&self) -> bool {
        lock(&self.state).shut.is_some()
    }

    /// Fails all pending work, because the node has stopped or the journal is closed.
    fn end(&self, batch: Vec<Pending>, error: &JournalError) {
        let mut state = lock(&self.state);
        state.shut.get_or_insert(error.clone());
        state.is_in_flight = false;
        let waiting = std::mem::take(&mut state.waiting);
        let queries = std::mem::take(&mut state.queries);
        drop(state);
        let all = batch.into_iter().chain(waiting);
        let failures = all.filter(|it| it.append.durability != Durability::Lazy).map(|it| {
            let may_run = it.may_be_written && it.append.runs_if_written();
            let answer = if may_run { Answer::Unconfirmed } else { Answer::Failed };
            (it.append.token, answer(error.clone()))
        });
        self.listener.answer(failures.collect());
        for (_, query) in queries {
            query.send(Err(error.clone()));
        }
        self.changed.notify_all();
    }

    /// Retries failed proposals until the journal is closed.
    fn run(self: Arc<Self>) {
        let mut state = lock(&self.state);
        while state.shut.is_none() {
            let is_due = state.error.is_some() && !state.is_in_flight;
            let waited = self.changed.wait_timeout(state, RETRY_WAIT);
            drop(waited);
            if is_due {
                self.propose();
            }
            state = lock(&self.state);
        }
    }

    /// Waits for the queued records to be written, then closes the queue. Does not wait if there is
    /// no quorum; the next owner then finishes the coordinations.
    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        while state.shut.is_none()
            && state.error.is_none()
            && (state.is_in_flight || !state.waiting.is_empty())
        {
            state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
        }
        let is_first = state.shut.is_none();
        drop(state);
        if is_first {
            self.end(Vec::new(), &JournalError::Closed);
        }
    }
}

/// Like `Inner::run`, but uses the clock of a simulated process.
pub(super) async fn run_simulated(inner: Weak<Inner>) {
    loop {
        tokio::time::sleep(RETRY_WAIT).await;
        let Some(inner) = inner.upgrade() else { return };
        let state = lock(&inner.state);
        let is_due = state.error.is_some() && !state.is_in_flight;
        drop(state);
        if is_due {
            inner.propose();
        }
    }
}

/// Listens to the cluster for as long as the journal exists.
struct ClusterListener(Weak<Inner>);

impl ReplicaListener for ClusterListener {
    fn effects_applied(&self, effects: &[Effect]) {
        let Some(inner) = self.0.upgrade() else { return };
        let own = inner.log.instance();
        let appended = effects.iter().rev().find_map(|effect| match effect {
            Effect::EventsAppended { through } => Some(*through),
            _ => None,
        });
        if let Some(through) = appended {
            inner.listener.events_appended(through);
        }
        for effect in effects {
            if let Effect::MessageArrived { run, messages, owner } = effect
                && (owner == own || owner.is_asleep())
            {
                inner.listener.message_arrived(run, *messages, owner.is_asleep());
            } else if let Effect::Published(run) = effect {
                inner.listener.published(run);
            } else if let Effect::ProjectionChanged { by, is_restarted } = effect
                && by != own
            {
                inner.listener.projection_changed(*is_restarted);
            }
        }
        let is_end = |it: &Effect| match it {
            Effect::SessionEnded { instance } => instance != own,
            other => *other == Effect::Retired,
        };
        if effects.iter().any(is_end) {
            inner.listener.owner_died();
        }
    }

    fn snapshot_installed(&self, replica: &Replica) {
        // The skipped changes may include the death of an owner, and appended events.
        if let Some(inner) = self.0.upgrade() {
            inner.listener.owner_died();
            inner.listener.events_appended(replica.last_event());
        }
    }

    fn quorum_changed(&self, lost: Option<&QuorumLost>) {
        if let Some(inner) = self.0.upgrade().filter(|_| lost.is_none()) {
            inner.changed.notify_all();
        }
    }
}
