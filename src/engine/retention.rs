//! Removes finished coordinations, first from the stores and then from the journal.
//!
//! **Markers** ("already committed") that a store does not keep ([`super::rewind`]) are removed
//! soon after a coordination's end record is on disk.
//! If a marker were removed earlier, a commit repeated after a crash would get the response "never
//! prepared". Each end record therefore waits here until a later record from this process is known
//! to be on disk, which suffices because the journal is totally ordered. Markers are then removed
//! in batches. The journal drops the end record of a replaced process, and the new owner still
//! needs the markers, so end records that may have been dropped are read back first.
//!
//! **Everything else** is removed just before the journal removes the coordination. Only the
//! journal knows which coordinations are open, so data that a saga may need for compensation is
//! never removed on the basis of age alone. Stores are cleared first, so an id that is unknown to
//! the journal is new everywhere.
//!
//! Each service clears its own stores, in its [`turn`]. Services that share a journal run this at
//! the same interval, so the journal keeps a coordination for two extra rounds. A coordination that
//! involves another service's store is removed by that service. A run or a choreographed saga stays
//! for as long as one of its parts does ([`crate::journal::removal`]).
//!
//! Invariants: `waiting` is sorted by sequence number. The journal removes a coordination only
//! after all of its stores have been cleared, or a year later.

mod decisions;
mod turn;

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::try_join_all;

use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::consensus::Consensus;
use crate::journal::removal::{Removal, is_erasure_note, needs_clearing, with_parts};
use crate::journal::{Append, HistoryFilter, Journal, JournalError, Removable, StoredCoordination};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::notes::WORKFLOWS_STORE;
use crate::model::outcome::{Outcome, OutcomeKind, TransactionState};
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::participants::{EndedCoordination, ParticipantError};
use crate::protocol::retention_schedule::Schedule;
use crate::protocol::rewind::{NoteChange, Notes};

use self::decisions::Decisions;
use self::turn::Turn;
use super::clock::Clock;
use super::core::{Core, Message};
use super::error::{EngineError, EngineReply};
use super::{Coordinator, NamedStore, known};

const BATCH: usize = 64;
const PAGE: usize = 200;
/// A coordination that is younger than this when its end record is on disk cannot have been taken
/// over, because a process's session lasts longer. Its end record is not read back, which keeps the
/// common case cheap.
const TAKEOVER_AGE_MIN: Duration = Duration::from_secs(1);
/// How much longer a coordination is kept if one of its stores no longer belongs to any service.
const ORPHANED_RETENTION: Duration = Duration::from_secs(365 * 86_400);

/// The markers of one coordination.
pub(crate) struct Markers {
    pub(crate) id: CoordinationId,
    pub(crate) stores: Vec<StoreName>,
    pub(crate) began_at: Timestamp,
}

#[derive(Default)]
pub(crate) struct MarkerCleanup {
    waiting: VecDeque<(u64, Markers)>,
    ready: HashMap<StoreName, Vec<CoordinationId>>,
}

impl MarkerCleanup {
    /// Notes that a coordination's end record is this process's append number `sequence`.
    pub(crate) fn ended(&mut self, sequence: u64, markers: Markers) {
        if !markers.stores.is_empty() {
            self.waiting.push_back((sequence, markers));
        }
    }

    /// Called when everything up to append number `sequence` is on disk.
    pub(crate) fn durable(&mut self, core: &Core, sequence: u64) {
        let (now, mut unconfirmed) = (core.clock.now(), Vec::new());
        while self.waiting.front().is_some_and(|(ended, _)| *ended < sequence) {
            let Some((_, markers)) = self.waiting.pop_front() else { break };
            if now.since(markers.began_at) >= TAKEOVER_AGE_MIN {
                unconfirmed.push(markers);
                continue;
            }
            for store in markers.stores {
                self.ready.entry(store).or_default().push(markers.id.clone());
            }
        }
        while !unconfirmed.is_empty() {
            let rest = unconfirmed.split_off(unconfirmed.len().min(PAGE));
            core.forget_if_ended(std::mem::replace(&mut unconfirmed, rest));
        }
        self.send(core, BATCH);
    }

    /// Sends the collected ids to every store that has at least `least` of them.
    pub(crate) fn send(&mut self, core: &Core, least: usize) {
        for (store, ids) in &mut self.ready {
            if ids.len() >= least.max(1)
                && let Some(participant) = core.ports.store(store)
            {
                participant.forget(std::mem::take(ids));
            }
        }
    }
}

impl Core {
    /// Writes a tombstone or a note. Recovery takes it over only after a crash.
    pub(crate) async fn record_empty(
        &self,
        request: CoordinationRequest,
    ) -> Result<(), EngineError> {
        let request = Arc::new(request);
        let write = |record| {
            let append = Append::forced(request.id.clone(), 1, self.clock.now(), record);
            answer_of(move |reply| self.post(Message::Send(append, reply)))
        };
        let found = answer_of(|reply| self.ports.journal.find(request.id.clone(), reply)).await?;
        if found.is_none_or(|it| it.completed_at.is_none() && it.request.is_same_work(&request)) {
            let owner = self.ports.journal.instance().clone();
            let begin = Record::begin(Arc::clone(&request), owner, 1, Vec::new());
            let outcome =
                Outcome::for_all_operations(OutcomeKind::Committed, TransactionState::Committed, 0);
            let end = Record::End { outcome, stores: Vec::new(), steps: Vec::new() };
            // The journal retries a queued end, so an outage cannot leave the transaction open.
            try_join_all([begin, end].map(write)).await?;
        }
        Ok(())
    }

    /// Removes the markers of the coordinations whose end record is in the journal. If the query
    /// fails, the markers are harmless and stay until the stores are cleared.
    fn forget_if_ended(&self, markers: Vec<Markers>) {
        let ids = markers.iter().map(|markers| markers.id.clone()).collect();
        let reply =
            self.reply(move |core, found: Result<Vec<StoredCoordination>, JournalError>| {
                let Ok(found) = found else { return };
                let open = found.iter().filter(|stored| stored.completed_at.is_none());
                let open: HashSet<&CoordinationId> =
                    open.map(|stored| &stored.request.id).collect();
                for (name, store, _) in &core.ports.stores {
                    let is_due = |it: &&Markers| it.stores.contains(name) && !open.contains(&it.id);
                    let ids: Vec<_> =
                        markers.iter().filter(is_due).map(|it| it.id.clone()).collect();
                    if !ids.is_empty() {
                        store.forget(ids);
                    }
                }
            });
        self.ports.journal.find_all(ids, reply);
    }
}

/// Runs the rounds of retention until the engine is closed.
pub(crate) async fn run(core: Weak<Core>) {
    let Some(live) = core.upgrade() else { return };
    let (age, interval) = (live.ports.options.retention, live.ports.options.retention_interval);
    let has_consensus = live.ports.consensus.is_some();
    let is_configured = live.ports.options.is_retention_configured;
    let stores = live.ports.stores.iter().map(|(name, ..)| name);
    let mut schedule = Schedule::new(env!("CARGO_PKG_VERSION"), stores, age, interval);
    drop(live);
    loop {
        tokio::time::sleep(schedule.pause()).await;
        let Some(history) = Core::running(&core).map(|it| History::of(&it)) else { return };
        let note = history.note(schedule.key()).await;
        let known = note.as_ref().ok().and_then(Option::as_deref);
        let (text, is_due) = schedule.advance(Clock::start().now(), known);
        if note.is_ok() {
            history.set_note(schedule.key(), text).await;
        }
        if !is_due {
            continue;
        }
        let age = match age {
            Some(_) if !is_configured => {
                answer_of(|reply| known::retention(&history.journal, reply)).await.ok().flatten()
            }
            configured => configured,
        };
        if let Some(age) = age {
            history.remove_old(age, interval).await;
        }
        // Even if nothing expires, an erasure or an operator may have removed coordinations.
        if has_consensus && let Err(error) = history.prune_decisions().await {
            tracing::warn!(%error, "could not delete old rows from consensus_log");
        }
        if Core::running(&core).is_some() {
            history.set_note(schedule.key(), schedule.finished(Clock::start().now())).await;
        }
    }
}

impl Coordinator {
    /// Clears coordinations that finished more than `age` ago from the stores. If `removes` is set,
    /// also removes them from the journal, unless another service has one of their stores and
    /// remembers their steps. Responds with the number removed.
    pub fn clear_stores(&self, age: Duration, removes: bool, reply: EngineReply<u64>) {
        let (history, until) = (History::of(&self.core), Clock::start().now() - age);
        self.core.ports.runtime.spawn_boxed(async move {
            let removal = removes.then_some(Policy { longer: Duration::ZERO, is_on_demand: true });
            reply.send(history.clear_stores(until, removal).await);
        });
    }

    /// Removes these coordinations with all of their parts, first from the stores and then from the
    /// journal. Responds with the number removed, and the ids of those that remain. Requests
    /// that a caller can repeat leave tombstones.
    pub fn remove(
        &self,
        ids: Vec<CoordinationId>,
        reply: Reply<Result<(u64, Vec<CoordinationId>), EngineError>>,
    ) {
        let history = History::of(&self.core);
        self.after_records(move |core| {
            core.ports.runtime.spawn_boxed(async move {
                reply.send(history.remove(&ids).await);
            });
        });
    }

    /// Durably records a request without operations as finished. Its id must be new.
    pub fn record_empty(&self, request: CoordinationRequest, reply: EngineReply<()>) {
        let core = Arc::clone(&self.core);
        self.core.ports.runtime.spawn_boxed(async move {
            reply.send(core.record_empty(request).await);
        });
    }

    /// Rewrites the journal's file, which removes the copies of rows that SQLite has moved between
    /// pages. Returns the number of bytes freed.
    pub fn shrink(&self, reply: EngineReply<u64>) {
        let journal = Arc::clone(&self.core.ports.journal);
        let shrink = async move { Ok(answer_of(|reply| journal.shrink(reply)).await?) };
        self.core.ports.runtime.spawn_boxed(async move { reply.send(shrink.await) });
    }

    /// Overwrites the removed and dropped records in the journal's files.
    pub fn purge(&self, reply: EngineReply<u64>) {
        let journal = Arc::clone(&self.core.ports.journal);
        let purge = async move {
            let none = Removable::WithIds([].into());
            Ok(answer_of(|reply| journal.retain_some(Duration::ZERO, none, 1, reply)).await?)
        };
        self.core.ports.runtime.spawn_boxed(async move { reply.send(purge.await) });
    }
}

/// How the journal removes coordinations whose stores have been cleared.
#[derive(Clone, Copy)]
struct Policy {
    /// The extra retention time, which lets other services clear their stores.
    longer: Duration,
    /// Whether an operator requested the removal. If so, coordinations are removed even if another
    /// service has one of their stores, except as [`needs_clearing`] says.
    is_on_demand: bool,
}

/// The handles needed to clear stores, which remain usable while the engine is closing.
struct History {
    core: Weak<Core>,
    stores: Vec<NamedStore>,
    journal: Arc<dyn Journal>,
    consensus: Option<Arc<dyn Consensus>>,
}

impl History {
    fn of(core: &Arc<Core>) -> Self {
        Self {
            core: Arc::downgrade(core),
            stores: core.ports.stores.clone(),
            journal: Arc::clone(&core.ports.journal),
            consensus: core.ports.consensus.clone(),
        }
    }

    fn decisions(&self, is_optional: bool) -> Decisions<'_> {
        Decisions { journal: &*self.journal, consensus: self.consensus.as_deref(), is_optional }
    }

    async fn note(&self, key: &str) -> Result<Option<String>, JournalError> {
        answer_of(|reply| self.journal.retention_note(key.to_owned(), reply)).await
    }

    /// A note that could not be written is written again later.
    async fn set_note(&self, key: &str, text: String) {
        drop(answer_of(|reply| self.journal.set_retention_note(key.to_owned(), text, reply)).await);
    }

    /// Removes coordinations that finished more than `age` ago, first from the stores and then from
    /// the journal.
    async fn remove_old(&self, age: Duration, interval: Duration) {
        // The journal measures age by the system clock, from which the engine's clock may have
        // drifted.
        let until = Clock::start().now() - age;
        let removal = Policy { longer: interval * 2, is_on_demand: false };
        let cleared = self.clear_stores(until, Some(removal)).await;
        if let Err(error) = &cleared {
            tracing::warn!(
                %error,
                "could not delete the records of old coordinations from a store or the cluster; \
                 the coordinations stay in the journal until this succeeds"
            );
        }
        // Keep the coordinations that finished in the meantime.
        let kept = Clock::start().now().since(until) + ORPHANED_RETENTION;
        match answer_of(|reply| self.journal.retain(kept, reply)).await {
            Ok(removed) => tracing::debug!(removed, "old coordinations were removed"),
            Err(error) => tracing::warn!(%error, "could not remove old coordinations"),
        }
    }

    /// Deletes the copies of the decisions of removed coordinations, one batch at a time.
    async fn prune_decisions(&self) -> Result<(), JournalError> {
        let mut last = Some(i64::MIN);
        while let Some(after) = last.filter(|_| Core::running(&self.core).is_some()) {
            last = answer_of(|reply| self.journal.prune_decisions(after, reply)).await?;
        }
        Ok(())
    }

    /// Clears coordinations that had finished by `until` from the stores. If `policy` is set, the
    /// journal then removes those that were cleared. An error from one store does not stop the
    /// others, and is returned at the end. Otherwise returns the number removed.
    async fn clear_stores(
        &self,
        until: Timestamp,
        policy: Option<Policy>,
    ) -> Result<u64, EngineError> {
        let (mut began_until, mut seen) = (until, HashSet::new());
        let (mut outcome, mut removal, mut removed) = (Ok(()), Removal::default(), 0);
        let mut decisions = self.decisions(policy.is_some_and(|it| it.is_on_demand));
        let mut turn = None;
        loop {
            if Core::running(&self.core).is_none() {
                return Err(EngineError::Closed);
            }
            let filter = HistoryFilter {
                until: Some(began_until),
                tombstones: true,
                limit: PAGE,
                ..HistoryFilter::default()
            };
            let page: Result<Vec<StoredCoordination>, JournalError> =
                answer_of(|reply| self.journal.history(filter, reply)).await;
            let page = page?;
            let Some(last) = page.last() else { return outcome.map(|()| removed) };
            if turn.is_none() && page.iter().any(|it| had_ended(it, until)) {
                // The page may be out of date afterwards.
                turn = Some(Turn::take(&self.core, policy.is_none_or(|it| it.is_on_demand)).await?);
                continue;
            }
            // The next page repeats coordinations that started at the same instant as the last one.
            began_until = if last.created_at < began_until {
                last.created_at
            } else {
                Timestamp(began_until.0 - 1)
            };
            let is_last = page.len() < PAGE;
            let fresh: Vec<&StoredCoordination> = page
                .iter()
                .filter(|it| !seen.contains(&it.request.id) && !is_erasure_note(&it.request))
                .collect();
            let (cleared, done) = self.clear(&fresh, until, turn.as_ref()).await?;
            outcome = outcome.and(done);
            if let Some(Policy { longer, is_on_demand }) = policy {
                // A part begins after its whole, so it is on the same page or an earlier one.
                let requests = removable(&fresh, &cleared, until, is_on_demand, &mut removal);
                self.free(&fresh, |it| requests.iter().any(|one| one.id == *it)).await?;
                let age = Clock::start().now().since(until) + longer;
                removed += decisions.remove(&mut removal, &fresh, requests, age).await?;
                // The journal is about to remove these, although their stores were never cleared.
                let mut orphaned = fresh;
                orphaned.retain(|it| !is_on_demand && had_ended(it, until - ORPHANED_RETENTION));
                decisions.forget(&orphaned).await?;
            }
            if is_last {
                return outcome.map(|()| removed);
            }
            seen = page.iter().map(|stored| stored.request.id.clone()).collect();
        }
    }

    async fn remove(
        &self,
        ids: &[CoordinationId],
    ) -> Result<(u64, Vec<CoordinationId>), EngineError> {
        let (journal, mut removal) = (&*self.journal, Removal::default());
        let found = with_parts(journal, ids).await?;
        let (until, mut requests) = (Clock::start().now(), Vec::new());
        for some in found.chunks(PAGE) {
            let some: Vec<&StoredCoordination> = some.iter().rev().collect();
            let (cleared, done) = self.clear(&some, until, None).await?;
            done?;
            let chosen = removable(&some, &cleared, until, true, &mut removal);
            self.free(&some, |it| !cleared.contains(it) && chosen.iter().any(|one| one.id == *it))
                .await?;
            requests.extend(chosen);
        }
        // A repeat must find either the request or its tombstone at all times.
        for some in found.chunks(PAGE) {
            let core = Core::running(&self.core).ok_or(EngineError::Closed)?;
            let mut writes = Vec::new();
            for stored in some {
                let tombstone = stored.request.to_tombstone(stored.created_at);
                writes.extend(tombstone.map(|it| core.record_empty(it)));
            }
            try_join_all(writes).await?;
        }
        let (all, mut decisions) = (found.iter().collect::<Vec<_>>(), self.decisions(true));
        let removed = decisions.remove(&mut removal, &all, requests, Duration::ZERO).await?;
        let mut kept = Vec::new();
        for some in found.chunks(PAGE).filter(|_| removed < found.len() as u64) {
            let ids: Vec<_> = some.iter().map(|stored| stored.request.id.clone()).collect();
            let gone = answer_of(|reply| journal.find_unknown(ids.clone(), reply)).await?;
            kept.extend(ids.into_iter().filter(|id| !gone.contains(id)));
        }
        Ok((removed, kept))
    }

    /// Notes that the markers of the chosen coordinations no longer count, in any store.
    async fn free(
        &self,
        found: &[&StoredCoordination],
        is_chosen: impl Fn(&CoordinationId) -> bool,
    ) -> Result<(), JournalError> {
        let chosen = found.iter().filter(|it| is_chosen(&it.request.id));
        let Some(latest) = chosen.map(|it| it.created_at).max() else { return Ok(()) };
        let update = |change| answer_of(|reply| self.journal.notes(change, Notes::PREFIX, reply));
        let notes = Notes::parse(&update(NoteChange::default()).await?);
        update(NoteChange::default().freed(&notes, latest)).await.map(drop)
    }

    /// Clears those coordinations that had finished by `until` from this service's stores. Returns
    /// the ones of which no store has anything left, and the last store error.
    async fn clear(
        &self,
        found: &[&StoredCoordination],
        until: Timestamp,
        turn: Option<&Turn>,
    ) -> Result<(HashSet<CoordinationId>, Result<(), EngineError>), EngineError> {
        let mut by_store: HashMap<&StoreName, Vec<EndedCoordination>> = HashMap::new();
        let mut clearable = Vec::with_capacity(found.len());
        for stored in found {
            if !had_ended(stored, until) || self.is_needed(stored, until).await? {
                continue;
            }
            clearable.push(*stored);
            for store in &stored.request.stores {
                by_store.entry(store).or_default().push(cleanup_for_store(stored, store));
            }
        }
        let mut outcome = Ok(());
        let mut cleared: HashSet<&StoreName> = HashSet::new();
        for (name, participant, _) in &self.stores {
            let Some(parts) = by_store.remove(name) else { continue };
            turn.map_or(Ok(()), |it| it.check(name))?;
            let answer: Result<(), ParticipantError> =
                answer_of(|reply| participant.clear(parts, reply)).await;
            match answer {
                Ok(()) => drop(cleared.insert(name)),
                Err(error) => outcome = Err(EngineError::Store { store: name.to_string(), error }),
            }
        }
        clearable.retain(|stored| {
            let is_clear = |it| cleared.contains(it) || is_only_in_journal(&stored.request, it);
            stored.request.stores.iter().all(is_clear)
        });
        Ok((clearable.into_iter().map(|stored| stored.request.id.clone()).collect(), outcome))
    }

    /// A hop of a choreographed saga may need compensation while the saga is open. It is cleared
    /// together with the saga, which lists the same stores and operations.
    async fn is_needed(
        &self,
        stored: &StoredCoordination,
        until: Timestamp,
    ) -> Result<bool, EngineError> {
        let Some(root) = stored.request.root.clone() else { return Ok(false) };
        let found: Result<Option<StoredCoordination>, JournalError> =
            answer_of(|reply| self.journal.find(root, reply)).await;
        Ok(found?.is_some_and(|saga| !had_ended(&saga, until)))
    }
}

/// Selects the coordinations to remove, oldest first, and tells the removal which ones stay.
fn removable(
    newest_first: &[&StoredCoordination],
    cleared: &HashSet<CoordinationId>,
    until: Timestamp,
    is_on_demand: bool,
    removal: &mut Removal,
) -> Vec<Arc<CoordinationRequest>> {
    let mut requests = Vec::new();
    for stored in newest_first.iter().rev() {
        let request = &stored.request;
        let may_skip_stores = is_on_demand && had_ended(stored, until) && !needs_clearing(request);
        if may_skip_stores || cleared.contains(&request.id) {
            requests.push(Arc::clone(request));
        } else {
            removal.keep(request);
        }
    }
    requests
}

/// Whether a store stands for a workflow or its inbox, which keep nothing outside the journal.
fn is_only_in_journal(request: &CoordinationRequest, store: &StoreName) -> bool {
    let mut operations = request.operations_of(store);
    store.as_str().starts_with("workflow ")
        || store.as_str() == WORKFLOWS_STORE && operations.all(|it| it.body.get("run").is_some())
}

fn had_ended(stored: &StoredCoordination, until: Timestamp) -> bool {
    stored.completed_at.is_some_and(|completed_at| completed_at <= until)
}

/// The data that one store may remove for a finished coordination.
fn cleanup_for_store(stored: &StoredCoordination, store: &StoreName) -> EndedCoordination {
    let request = &stored.request;
    let operations = request.operations_of(store).filter(|_| request.kind.has_steps());
    EndedCoordination {
        id: request.transaction_id().clone(),
        operations: operations.map(|operation| operation.id.clone()).collect(),
    }
}
