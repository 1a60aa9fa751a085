//! Compares the stores' latest markers with the journal, and notes the commits that it has lost.
//!
//! A process does so when it starts or reconnects, and when a store has not been searched since a
//! loss. Invariant: a commit counts as lost only if its marker exists both before and after the
//! journal is found to lack it, because a removal clears the stores first.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::timeout;

use super::PATIENCE;
use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::engine::core::Core;
use crate::journal::{HistoryFilter, JournalError, NoteChange};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::Decision;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::participants::markers::{Attempt, Marker, Markers};
use crate::protocol::rewind::{LostCommits, Notes, Owner};

/// The number of markers that are compared at a time.
const PAGE: usize = 250;
/// Allows for the clocks of other processes and of the stores.
const MARGIN: Duration = Duration::from_secs(60);
const RETRY_WAIT: Duration = Duration::from_secs(5);

type Commits = Vec<(CoordinationId, Attempt)>;

/// Keeps new requests from the stores until it is dropped.
pub(super) struct Awaited(Weak<Core>);

impl Awaited {
    pub(super) fn new(core: &Core) -> Self {
        core.rewind.awaited_surveys.send_modify(|count| *count += 1);
        Self(core.this.clone())
    }
}

impl Drop for Awaited {
    fn drop(&mut self) {
        if let Some(core) = self.0.upgrade() {
            core.rewind.awaited_surveys.send_modify(|count| *count -= 1);
        }
    }
}

impl Core {
    /// Starts a survey, for which new requests wait. `guard` is dropped after its first attempt.
    pub(crate) fn survey(&self, guard: impl Send + 'static) {
        if !self.has_witnesses() {
            return;
        }
        let (this, guards) = (self.this.clone(), (guard, Awaited::new(self)));
        // Just before any begin record of this process.
        let started = self.clock.now() - Duration::from_millis(1);
        self.ports.runtime.spawn_boxed(async move {
            let (mut guards, mut patience) = (Some(guards), PATIENCE);
            while let Some(core) = Self::running(&this) {
                let is_complete = core.survey_once(started, patience).await;
                drop((core, guards.take()));
                if is_complete.as_ref().is_ok_and(|it| *it) {
                    return;
                }
                patience = Duration::from_secs(30);
                tokio::time::sleep(RETRY_WAIT).await;
            }
        });
    }

    /// Reads the notes, and searches this service's stores if another process has found a loss.
    pub(crate) fn poll_notes(&self) {
        let Some(core) = self.this.upgrade().filter(|it| it.has_witnesses()) else { return };
        if self.rewind.is_polling.swap(true, Ordering::SeqCst) {
            return;
        }
        self.ports.runtime.spawn_boxed(async move {
            if let Ok(notes) = core.update_notes(NoteChange::default()).await
                && core.witnesses().any(|(name, it)| it.keeps() && notes.must_ask(name))
            {
                // The next poll repeats it after an error.
                let _ = core.survey_once(core.clock.now(), PATIENCE).await;
            }
            core.rewind.is_polling.store(false, Ordering::SeqCst);
        });
    }

    pub(super) fn witnesses(&self) -> impl Iterator<Item = (&StoreName, &dyn Markers)> {
        self.ports.stores.iter().filter_map(|(name, store, _)| Some((name, store.markers()?)))
    }

    /// Returns whether every store has responded.
    async fn survey_once(
        &self,
        started: Timestamp,
        patience: Duration,
    ) -> Result<bool, JournalError> {
        let _turn = self.rewind.surveying.lock().await;
        let mut notes = self.update_notes(NoteChange::default()).await?;
        if notes.freed.is_none() {
            // The journal is new, or an earlier release's. It may also be a backup of one, so the
            // markers that follow its last coordination still count.
            let filter = HistoryFilter {
                until: Some(started),
                outline: true,
                limit: 1,
                ..HistoryFilter::default()
            };
            let last = answer_of(|reply| self.ports.journal.history(filter, reply)).await?;
            let through = last.first().map_or(Timestamp(0), |it| it.created_at);
            notes = self.update_notes(NoteChange::default().freed(&notes, through)).await?;
        }
        let search = async |(name, markers)| (name, self.search(name, markers, patience).await);
        // A copy of a journal declares in this way that the markers are its original's.
        let searched = self.witnesses().filter(|_| !self.ports.options.marker_period.is_zero());
        let results = join_all(searched.map(search)).await;
        let is_complete = results.iter().all(|(_, result)| result.is_ok());
        let (mut change, at) = (NoteChange::default(), notes.next_loss(self.clock.now()));
        let mut lost = HashSet::new();
        for (name, commits) in
            results.iter().filter_map(|(name, it)| Some((name, it.as_ref().ok()?)))
        {
            LostCommits::note(&mut change, at, name, commits);
            lost.extend(commits);
        }
        if let Some((example, _)) = lost.iter().max_by_key(|(id, attempt)| (attempt, id)) {
            let reason = format!("the stores have commits that it lacks, such as '{example}'");
            answer_of(|reply| self.ports.journal.advance_counters(reply)).await?;
            change = change.loss(at, &reason);
        } else if notes.open_losses().is_empty() {
            return Ok(is_complete);
        }
        for (name, store, _) in self.ports.stores.iter().filter(|it| is_store(&it.0, &*it.1)) {
            let is_kept = self.attempt_for(&**store, at).is_some();
            let result = match results.iter().find(|it| it.0 == name) {
                Some((_, Err(reason))) => Err(reason.as_str()),
                _ if is_kept => Ok(at),
                _ => Err("it does not keep commit markers"),
            };
            let is_known =
                result.is_err_and(|it| notes.unasked.get(name).is_some_and(|was| was == it));
            if (!lost.is_empty() || notes.must_ask(name)) && !is_known {
                change = change.asked(name, result);
            }
        }
        self.update_notes(change).await.map(|_| is_complete)
    }

    /// Finds the lost commits of one store that the notes do not list yet.
    async fn search(
        &self,
        name: &StoreName,
        markers: &dyn Markers,
        patience: Duration,
    ) -> Result<Commits, String> {
        let list = async |until| {
            let page = timeout(patience, answer_of(|reply| markers.list(until, PAGE, reply))).await;
            page.map_err(|_| "it did not respond".to_owned())?.map_err(|error| error.message)
        };
        let notes = self.rewind.notes();
        // Commits that were made after a loss cover those that were lost.
        let first_loss = notes.open_losses().first().filter(|_| notes.must_ask(name));
        let covered_from = first_loss.map(|loss| loss.at - MARGIN);
        let (mut until, mut found) = (Timestamp::NEVER, Vec::new());
        loop {
            let page: Vec<Marker> = list(until).await?;
            let mut lost = self.lost_among(name, &page).await.map_err(|it| it.to_string())?;
            if let Some(newest) = lost.first() {
                let again: Vec<Marker> = list(newest.at).await?;
                lost.retain(|it| again.contains(it));
                // Writing shows that the server is not a standby, which may merely be behind.
                let same = notes.freed.map(|at| NoteChange::default().freed(&Notes::default(), at));
                self.update_notes(same.unwrap_or_default()).await.map_err(|it| it.to_string())?;
                lost = self.lost_among(name, &lost).await.map_err(|it| it.to_string())?;
            }
            let is_past =
                |last: &Marker| lost.is_empty() && covered_from.is_none_or(|it| last.at < it);
            let last = page.last().filter(|last| page.len() == PAGE && !is_past(last));
            found.extend(lost.iter().filter_map(|it| Some((it.id.clone(), it.attempt?))));
            let Some(last) = last else { break };
            // The next page repeats the markers that have the same time as the last one.
            until = if last.at < until { last.at } else { Timestamp(until.0 - 1) };
        }
        found.sort_unstable();
        found.dedup();
        Ok(found)
    }

    async fn lost_among(
        &self,
        store: &StoreName,
        all: &[Marker],
    ) -> Result<Vec<Marker>, JournalError> {
        let (freed, known) = (self.rewind.notes().freed, self.rewind.lost());
        let is_listed = |it: &Marker| it.attempt.is_some_and(|at| known.has(&it.id, at, store));
        let is_open = |it: &&Marker| it.owner(None, freed) == Owner::Lost && !is_listed(it);
        let mut markers: Vec<Marker> = all.iter().filter(is_open).cloned().collect();
        if markers.is_empty() {
            return Ok(markers);
        }
        let ids = markers.iter().map(|it| it.id.clone()).collect();
        let found = answer_of(|reply| self.ports.journal.find_states(ids, reply)).await?;
        let recorded: HashMap<_, _> =
            found.iter().map(|it| (&it.request.id, Attempt::of(it.created_at))).collect();
        markers.retain(|it| it.owner(recorded.get(&it.id).copied(), freed) == Owner::Lost);
        // One in a thousand of an earlier release's times in PostgreSQL looks like an attempt.
        for stored in found.iter().filter(|it| it.request.stores.contains(store)) {
            let is_own = |it: &Marker| match stored.decision {
                Some(decision) => decision == Decision::Commit,
                None => it.at > stored.created_at,
            };
            markers.retain(|it| it.id != stored.request.id || !is_own(it));
        }
        Ok(markers)
    }

    /// Notes a loss, however long that takes, and then searches the stores.
    pub(super) fn note_loss(&self, reason: String) {
        self.note_loss_of(reason, Vec::new());
    }

    /// Like [`Self::note_loss`], and lists those of these running requests that the journal lacks.
    pub(super) fn note_loss_of(&self, reason: String, running: Vec<Arc<CoordinationRequest>>) {
        let (this, awaited) = (self.this.clone(), Awaited::new(self));
        self.ports.runtime.spawn_boxed(async move {
            while let Some(core) = Self::running(&this) {
                let note = async |core: &Arc<Self>| {
                    let at =
                        core.update_notes(NoteChange::default()).await?.next_loss(core.clock.now());
                    let mut change = NoteChange::default().loss(at, &reason);
                    for some in running.chunks(super::IDS_PER_QUERY) {
                        let ids = some.iter().map(|it| it.id.clone()).collect();
                        let lost = answer_of(|it| core.ports.journal.find_unknown(ids, it)).await?;
                        for request in some.iter().filter(|it| lost.contains(&it.id)) {
                            change = change.unfinished(&request.id, &request.stores);
                        }
                    }
                    core.update_notes(change).await
                };
                if note(&core).await.is_ok() {
                    return core.survey(awaited);
                }
                drop(core);
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }
}

/// Whether a participant stores data separately, which the journal's loss does not affect.
pub(super) fn is_store(name: &StoreName, store: &dyn crate::participants::Participant) -> bool {
    store.workflow_worker().is_none() && name.as_str() != crate::model::notes::WORKFLOWS_STORE
}
