//! Writes this process's notices (`journal::notices`) in batches, and removes old ones.
//!
//! Invariants: no request waits for a notice. A query of this process first writes those that are
//! pending. A flood of refusals costs bounded memory, and a bounded rate of writes.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, Weak, mpsc};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::base::clock::now;
use crate::base::reply::{Reply, answer_of};
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::journal::notices::{NoticeRange, Notices, OperatorAction, Topic, encode};
use crate::journal::search::Search;
use crate::journal::unstarted::{self, Listing, Unstarted, screen};
use crate::journal::{HistoryFilter, Journal, JournalError, NoteChange, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::outcome::{CoordinationResult, Outcome, OutcomeKind, TransactionState};
use crate::model::request::CoordinationRequest;

use crate::engine::Coordinator;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::progress::Standing;
use crate::engine::table::Entry;

/// A journal keeps this many refusals, and as many actions.
const KEPT: u32 = 10_000;
const REFUSALS_AGE: Duration = Duration::from_secs(24 * 3_600);
/// Commands that their senders have left behind are removed at this age.
const COMMANDS_AGE: Duration = Duration::from_secs(600);
/// The number of refusals per write, and the pause between the writes in the background.
const BATCH: usize = 500;
const PAUSE: Duration = Duration::from_millis(100);
/// Old notices are removed at this interval, and after this many refusals.
const TRIM_INTERVAL: Duration = Duration::from_secs(600);
const TRIM_EVERY: usize = 1_000;
/// How often the table is searched for work that others may want to see or to command.
const WATCH_INTERVAL: Duration = Duration::from_millis(100);
/// That interval grows by this much for each entry, to bound the cost of the search.
const WATCH_COST: Duration = Duration::from_micros(10);
/// The number of waiting requests that one search adds.
const WAITING_BATCH: usize = 50;
/// A journal that does not respond within this time does not get the last notices.
const CLOSE_WAIT: Duration = Duration::from_secs(2);

/// The notices that have not been written yet.
#[derive(Default)]
pub(crate) struct Board {
    pending: Mutex<Pending>,
    /// Held during a write, so that changes of a key stay in order.
    writing: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Pending {
    /// The new value of each key, or `None` to delete it.
    changes: BTreeMap<String, Option<String>>,
    refusals: VecDeque<(String, Unstarted)>,
    /// The write in progress, which is repeated if it fails or the journal closes first.
    in_flight: NoteChange,
    /// The keys of the requests that are shown as waiting.
    waiting: HashMap<CoordinationId, String>,
    has_writer: bool,
    /// The number of refusals since old ones were last removed.
    untrimmed: usize,
}

impl Pending {
    fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.refusals.is_empty()
    }

    fn requeue(&mut self) {
        let change = std::mem::take(&mut self.in_flight);
        let puts = change.put.into_iter().map(|(key, value)| (key, Some(value)));
        for (key, value) in puts.chain(change.delete.into_iter().map(|key| (key, None))) {
            self.changes.entry(key).or_insert(value);
        }
    }

    /// Takes the next batch, and keeps it in flight.
    fn begin_write(&mut self) -> NoteChange {
        // Refusals must not accumulate in `changes` while writes fail.
        self.in_flight = self.take(BATCH.saturating_sub(self.changes.len()));
        self.in_flight.clone()
    }

    /// Takes all that may not be in the journal yet, and ends the waits.
    fn take_last(&mut self) -> NoteChange {
        self.requeue();
        self.changes.extend(self.waiting.drain().map(|(_, key)| (key, None)));
        self.take(usize::MAX)
    }

    fn take(&mut self, refusals_max: usize) -> NoteChange {
        let mut change = NoteChange::default();
        for (key, value) in std::mem::take(&mut self.changes) {
            match value {
                Some(value) => change.put.push((key, value)),
                None => change.delete.push(key),
            }
        }
        let count = self.refusals.len().min(refusals_max);
        let refusals: BTreeMap<_, _> = self.refusals.drain(..count).collect();
        change.put.extend(refusals.into_iter().map(|(key, notice)| (key, encode(&notice))));
        change
    }
}

impl Board {
    /// Sets or deletes a notice with the next write.
    pub(super) fn set(&self, key: &str, value: Option<String>) {
        lock(&self.pending).changes.insert(key.to_owned(), value);
    }

    /// Writes what has been [`Self::set`], and a batch of refusals. After an error, they stay
    /// pending.
    pub(super) async fn write(&self, journal: &dyn Journal) -> Result<(), JournalError> {
        let Some(port) = journal.notices() else { return Ok(()) };
        let _writing = self.writing.lock().await;
        let change = lock(&self.pending).begin_write();
        if change.is_empty() {
            return Ok(());
        }
        let written = match answer_of(|reply| screen(journal, change, reply)).await {
            Ok(screened) => answer_of(|reply| port.post_notices(screened, reply)).await,
            Err(error) => Err(error),
        };
        let mut pending = lock(&self.pending);
        match written {
            Ok(()) => pending.in_flight = NoteChange::default(),
            Err(_) => pending.requeue(),
        }
        written
    }

    /// Writes all notices that are pending now.
    async fn flush(&self, journal: &dyn Journal) -> Result<(), JournalError> {
        let refusals = lock(&self.pending).refusals.len();
        for _ in 0..=refusals.div_ceil(BATCH) {
            self.write(journal).await?;
        }
        Ok(())
    }

    /// Queues the last write of a journal that is about to close. This call blocks.
    pub(crate) fn close(&self, journal: &dyn Journal) {
        let change = lock(&self.pending).take_last();
        let Some(port) = journal.notices().filter(|_| !change.is_empty()) else { return };
        let (sender, screened) = mpsc::channel();
        screen(journal, change, Reply::new(move |it| drop(sender.send(it))));
        if let Ok(Ok(change)) = screened.recv_timeout(CLOSE_WAIT) {
            port.post_notices(change, Reply::new(drop));
        }
    }
}

impl Core {
    /// Records the result of a request that has not begun.
    pub(crate) fn note_refusal(&self, request: &CoordinationRequest, result: &CoordinationResult) {
        let journal = &self.ports.journal;
        // The journal itself has a request that was aborted on request.
        let code = result.outcome.code.as_deref().unwrap_or_default();
        let is_withdrawn = matches!(code, "transaction.aborted.requested" | "transaction.resolved");
        if is_withdrawn || journal.notices().is_none() {
            return;
        }
        let at = self.clock.now();
        let times = (at - Duration::from_millis(result.duration_ms), Some(at));
        let notice = Unstarted::of(request, journal.instance(), times, result.outcome.clone());
        let mut pending = lock(&self.board.pending);
        if pending.refusals.len() >= KEPT as usize {
            pending.refusals.pop_front();
        }
        pending.refusals.push_back(notice);
        pending.untrimmed += 1;
        if let Some(key) = pending.waiting.remove(&request.id) {
            pending.changes.insert(key, None);
        }
        drop(pending);
        self.write_notices_soon();
    }

    pub(super) fn write_notices_soon(&self) {
        let mut pending = lock(&self.board.pending);
        if !pending.is_empty() && !std::mem::replace(&mut pending.has_writer, true) {
            self.ports.runtime.spawn_boxed(write_all(self.this.clone()));
        }
    }

    /// Removes the notices that are too old or too many.
    async fn trim_notices(&self, port: &dyn Notices) -> Result<(), JournalError> {
        let older = |topic: Topic, age: Duration| topic.between(None, Some(now() - age));
        let excess = |topic: Topic| NoticeRange { skip: KEPT, ..topic.between(None, None) };
        let retention = self.ports.options.retention.map(|it| it.max(Duration::from_secs(3_600)));
        let ranges = [
            excess(Topic::Refused),
            excess(Topic::Action),
            older(Topic::Refused, retention.map_or(REFUSALS_AGE, |it| it.min(REFUSALS_AGE))),
            older(Topic::Waiting, REFUSALS_AGE),
            older(Topic::Command, COMMANDS_AGE),
        ];
        for range in ranges {
            for (key, _) in answer_of(|reply| port.read_notices(range, reply)).await? {
                self.board.set(&key, None);
            }
        }
        self.board.write(&*self.ports.journal).await
    }

    /// Updates the notices of waiting requests, and writes all that are pending.
    async fn flush_notices(&self) -> Result<(), EngineError> {
        answer_of(|reply| self.survey_table(Duration::ZERO, reply)).await?;
        // A journal that cannot be written may still be read.
        drop(self.board.flush(&*self.ports.journal).await);
        Ok(())
    }

    fn survey_table(&self, age: Duration, reply: EngineReply<(bool, usize)>) {
        self.post_request(reply, move |state, core, reply| reply.send(Ok(state.survey(core, age))));
    }
}

async fn write_all(this: Weak<Core>) {
    while let Some(core) = Core::running(&this) {
        let Some(port) = core.ports.journal.notices() else { return };
        let mut written = core.board.write(&*core.ports.journal).await;
        if written.is_ok() && lock(&core.board.pending).untrimmed >= TRIM_EVERY {
            lock(&core.board.pending).untrimmed = 0;
            written = core.trim_notices(port).await;
        }
        drop(core);
        if let Err(error) = &written {
            tracing::debug!(%error, "could not write the notices of requests that have not begun");
        }
        sleep(if written.is_ok() { PAUSE } else { 10 * PAUSE }).await;
        let Some(core) = Core::running(&this) else { return };
        let mut pending = lock(&core.board.pending);
        if pending.is_empty() {
            pending.has_writer = false;
            return;
        }
    }
}

/// Shows the waiting requests, takes commands while it has work for them, and removes old notices.
pub(crate) async fn watch(this: Weak<Core>) {
    let (mut pause, mut trim_at) = (WATCH_INTERVAL, Instant::now());
    loop {
        sleep(pause).await;
        let Some(core) = Core::running(&this) else { return };
        let Some(port) = core.ports.journal.notices() else { return };
        let surveyed = answer_of(|reply| core.survey_table(WATCH_INTERVAL, reply)).await;
        let Ok((has_work, entries)) = surveyed else { return };
        pause = 2 * WATCH_INTERVAL + WATCH_COST * u32::try_from(entries).unwrap_or(u32::MAX);
        core.write_notices_soon();
        if has_work && let Err(error) = core.take_commands(port).await {
            tracing::debug!(%error, "could not read the commands of other processes");
        }
        if Instant::now() >= trim_at {
            trim_at = Instant::now() + TRIM_INTERVAL;
            drop(core.trim_notices(port).await);
        }
    }
}

impl EngineState {
    /// Updates the notices of the requests that have waited for `age`. Returns whether any work of
    /// that age takes commands from notices, and the number of entries.
    fn survey(&self, core: &Core, age: Duration) -> (bool, usize) {
        let (before, mut has_work, mut count) = (core.clock.now() - age, false, 0);
        let mut waiting = Vec::new();
        for entry in self.table.entries() {
            count += 1;
            if entry.machine.began_at() > before {
                continue;
            }
            let is_waiting = entry.progress.standing() == Standing::Waiting;
            has_work |= entry.machine.run().is_none();
            if is_waiting && entry.machine.run().is_none() && entry.machine.request().root.is_none()
            {
                waiting.push(entry);
            }
        }
        let Pending { changes, waiting: shown, .. } = &mut *lock(&core.board.pending);
        let is_waiting = |id: &CoordinationId| {
            let entry = self.table.slot_of(id).and_then(|key| self.table.get(key));
            entry.is_some_and(|it| it.progress.standing() == Standing::Waiting)
        };
        changes.extend(shown.extract_if(|id, _| !is_waiting(id)).map(|(_, key)| (key, None)));
        waiting.retain(|it| !shown.contains_key(it.id()));
        waiting.sort_by_key(|it| it.machine.began_at());
        for entry in
            waiting.into_iter().take(WAITING_BATCH.min(BATCH.saturating_sub(changes.len())))
        {
            let (key, notice) = waiting_notice(core, entry);
            shown.insert(entry.id().clone(), key.clone());
            changes.insert(key, Some(encode(&notice)));
        }
        (has_work, count)
    }
}

fn waiting_notice(core: &Core, entry: &Entry) -> (String, Unstarted) {
    let locks = entry.machine.header().assignment.locks.iter().take(10);
    let names: Vec<_> = locks.map(|it| format!("'{}'", it.resource)).collect();
    let message = if entry.is_queued() || names.is_empty() {
        "waiting for its turn; no store has been called".to_owned()
    } else {
        format!("waiting for a lock; it needs {}", names.join(", "))
    };
    let outcome = Outcome::for_all_operations(OutcomeKind::Unknown, TransactionState::Initiated, 0);
    let (request, owner) = (entry.machine.request(), core.ports.journal.instance());
    let outcome = Outcome { message: Some(message), ..outcome };
    Unstarted::of(request, owner, (entry.machine.began_at(), None), outcome)
}

/// Durably records what an operator does, in place of an earlier record. Returns the new key.
pub async fn record_action(
    journal: &dyn Journal,
    action: Option<OperatorAction>,
    replaced: Option<String>,
) -> Result<Option<String>, JournalError> {
    let Some(port) = journal.notices() else { return Ok(None) };
    let put = action.map(|action| {
        let value = encode(&action);
        (Topic::Action.key(action.at, &value), value)
    });
    let key = put.as_ref().map(|it| it.0.clone());
    let change = NoteChange { put: Vec::from_iter(put), delete: Vec::from_iter(replaced) };
    answer_of(|reply| port.post_notices(change, reply)).await.map(|()| key)
}

/// Reads the latest actions of operators, newest first.
pub async fn actions(
    journal: &dyn Journal,
    limit: u32,
) -> Result<Vec<OperatorAction>, JournalError> {
    let Some(port) = journal.notices() else { return Ok(Vec::new()) };
    let found = NoticeRange { limit, ..Topic::Action.between(None, None) }.read(port).await?;
    Ok(found.into_iter().map(|(_, action)| action).collect())
}

impl Coordinator {
    /// Like [`Coordinator::history`], with the requests that have not begun.
    pub fn requests(
        &self,
        filter: HistoryFilter,
        listing: Listing,
        reply: EngineReply<Vec<StoredCoordination>>,
    ) {
        self.with_notices(reply, |journal| async move {
            unstarted::history(&*journal, filter, listing).await
        });
    }

    /// See [`record_action`].
    pub fn record_action(
        &self,
        action: Option<OperatorAction>,
        replaced: Option<String>,
        reply: EngineReply<Option<String>>,
    ) {
        self.with_notices(reply, |journal| async move {
            record_action(&*journal, action, replaced).await
        });
    }

    /// See [`actions`].
    pub fn actions(&self, limit: u32, reply: EngineReply<Vec<OperatorAction>>) {
        self.with_notices(reply, move |journal| async move { actions(&*journal, limit).await });
    }

    /// See [`Search::erase_notices`].
    pub fn erase_notices(
        &self,
        search: Arc<Search>,
        ids: HashSet<String>,
        reply: EngineReply<u64>,
    ) {
        self.with_notices(
            reply,
            |journal| async move { search.erase_notices(&*journal, &ids).await },
        );
    }

    fn with_notices<T: Send + 'static, Work>(
        &self,
        reply: EngineReply<T>,
        start: impl FnOnce(Arc<dyn Journal>) -> Work + Send + 'static,
    ) where
        Work: Future<Output = Result<T, JournalError>> + Send + 'static,
    {
        let core = Arc::clone(&self.core);
        self.core.ports.runtime.spawn_boxed(async move {
            if let Err(error) = core.flush_notices().await {
                return reply.send(Err(error));
            }
            reply.send(start(Arc::clone(&core.ports.journal)).await.map_err(Into::into));
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_write_repeats_the_one_in_flight_without_undoing_later_changes() {
        let mut pending = Pending::default();
        for key in ["deleted", "refused", "waiting"] {
            pending.changes.insert(key.to_owned(), Some("notice".to_owned()));
        }
        pending.waiting.insert(CoordinationId::new("t").unwrap(), "waiting".to_owned());
        assert_eq!(pending.begin_write().put.len(), 3);
        pending.changes.insert("deleted".to_owned(), None);
        let last = pending.take_last();
        assert_eq!(last.put, [("refused".to_owned(), "notice".to_owned())]);
        assert_eq!(last.delete, ["deleted", "waiting"]);
    }
}
