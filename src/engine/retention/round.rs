//! One round of retention, `gc` or erasure: clears the stores, and then removes the coordinations.
//!
//! Invariants: a store is cleared, and a coordination with that store is removed, only in the
//! round's [`Turn`], and only if it was read in that turn. A store that fails or hangs keeps only
//! its own coordinations in the journal.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};

use crate::base::reply::{Reply, answer_of};
use crate::consensus::Consensus;
use crate::journal::removal::{Removal, is_erasure_note, needs_clearing, with_parts};
use crate::journal::{HistoryFilter, Journal, JournalError, NoteList, StoredCoordination};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::notes::WORKFLOWS_STORE;
use crate::model::outcome::TransactionState;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::dispatcher::workflow_of;
use crate::participants::{EndedCoordination, ParticipantError};
use crate::protocol::retention_schedule::PIN_PREFIX;
use crate::protocol::rewind::{NoteChange, Notes};

use super::turn::Turn;
use super::{ORPHANED_RETENTION, PAGE, Removed, had_ended};
use crate::engine::clock::Clock;
use crate::engine::core::Core;
use crate::engine::error::EngineError;
use crate::engine::{NamedStore, known};

/// The longest wait for a store, or for another round.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);

/// Why coordinations are removed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// All of their stores must be cleared.
    Retention,
    /// The stores that notice a reused id themselves may be left out.
    Gc,
    /// As for `Gc`. For the other stores of a transaction, an empty one keeps the id in use.
    Erasure,
}

/// A round. Its handles remain usable while the engine is closing.
pub(super) struct Round {
    core: Weak<Core>,
    stores: Vec<NamedStore>,
    pub(super) journal: Arc<dyn Journal>,
    pub(super) consensus: Option<Arc<dyn Consensus>>,
    pub(super) purpose: Purpose,
    /// It removes the coordinations that had finished by this time.
    pub(super) until: Timestamp,
    turn: Turn,
    /// See [`known::self_clearing_stores`].
    self_clearing: BTreeSet<StoreName>,
    /// How long it waits for a store, and whether that was too short.
    pub(super) patience: Duration,
    pub(super) has_timed_out: bool,
    /// The first error of a store.
    outcome: Result<(), EngineError>,
}

impl Round {
    pub(super) fn new(core: &Core, purpose: Purpose, age: Duration) -> Self {
        let journal = Arc::clone(&core.ports.journal);
        let interval = core.ports.options.retention_interval;
        // An automatic round gives way sooner if the next one is near.
        let wait = if purpose == Purpose::Retention { interval.min(WAIT_MAX) } else { WAIT_MAX };
        Self {
            core: Weak::clone(&core.this),
            stores: core.ports.stores.clone(),
            consensus: core.ports.consensus.clone(),
            purpose,
            // The journal measures age by the system clock, from which the engine's may drift.
            until: Clock::start().now() - age,
            turn: Turn::new(Arc::clone(&journal), wait),
            journal,
            self_clearing: BTreeSet::new(),
            patience: WAIT_MAX,
            has_timed_out: false,
            outcome: Ok(()),
        }
    }

    /// Clears the old coordinations, and removes those that are `longer` older, at most `batch` at
    /// a time. Returns their number. An error from a store is returned at the end.
    pub(super) async fn remove_old(
        &mut self,
        longer: Duration,
        batch: usize,
    ) -> Result<u64, EngineError> {
        let (journal, until) = (Arc::clone(&self.journal), self.until);
        let (mut began_until, mut seen, limit) = (until, HashSet::new(), batch.max(PAGE));
        let (mut removal, mut removed) = (Removal::in_batches_of(batch), 0);
        loop {
            Core::running(&self.core).ok_or(EngineError::Closed)?;
            let filter = HistoryFilter {
                until: Some(began_until),
                tombstones: true,
                limit,
                ..HistoryFilter::default()
            };
            let page = answer_of(|reply| journal.history(filter, reply)).await?;
            let Some(last) = page.last() else { break };
            let mut fresh: Vec<&StoredCoordination> = page
                .iter()
                .filter(|it| !seen.contains(&it.request.id) && !is_erasure_note(&it.request))
                .collect();
            if self.claim_stores(&fresh).await? {
                continue;
            }
            // A part begins after its whole, so it is on the same page or an earlier one.
            let requests = self.clear(&fresh, &mut removal).await?;
            let age = Clock::start().now().since(until) + longer;
            removed += self.remove(&mut removal, &fresh, requests, age).await?;
            // The journal is about to remove these, although their stores were never cleared.
            fresh.retain(|it| {
                self.purpose == Purpose::Retention && had_ended(it, until - ORPHANED_RETENTION)
            });
            self.forget_decisions(&fresh).await?;
            if page.len() < limit {
                break;
            }
            // The next page repeats coordinations that started at the same instant as the last one.
            began_until = if last.created_at < began_until {
                last.created_at
            } else {
                Timestamp(began_until.0 - 1)
            };
            seen = page.iter().map(|stored| stored.request.id.clone()).collect();
        }
        self.outcome.clone().map(|()| removed)
    }

    /// Implements [`crate::engine::Coordinator::remove`].
    pub(super) async fn erase(mut self, ids: &[CoordinationId]) -> Result<Removed, EngineError> {
        let (journal, mut removal) = (Arc::clone(&self.journal), Removal::in_batches_of(PAGE));
        let mut found = with_parts(&*journal, ids).await?;
        self.until = Clock::start().now();
        while self.claim_stores(&found.iter().collect::<Vec<_>>()).await? {
            found = with_parts(&*journal, ids).await?;
        }
        let (all, mut requests) = (found.iter().collect::<Vec<_>>(), Vec::new());
        for some in all.chunks(PAGE) {
            let newest_first: Vec<_> = some.iter().rev().copied().collect();
            requests.extend(self.clear(&newest_first, &mut removal).await?);
            self.outcome.clone()?;
        }
        if let Some(store) = self.turn.missed().first() {
            let error = ParticipantError::new("another service is still clearing it");
            return Err(EngineError::Store { store: store.to_string(), error });
        }
        // A repeat must find either the request or its tombstone at all times.
        let erased = found.iter().filter(|it| !is_empty(&it.request));
        let tombstones = erased.filter_map(|it| it.request.to_tombstone());
        self.record_all(tombstones.map(|it| (it, true)).collect()).await?;
        // A stand-in can only be recorded after the removal. If this process dies in between, the
        // store is never cleared, and only the tombstone can keep the id in use.
        let replaced = found.iter().filter(|it| !is_empty(&it.request));
        let replaced = replaced.filter(|it| self.stand_in(it).is_some());
        let pins: Vec<_> =
            replaced.filter_map(|it| Some(pin(&it.request.to_tombstone()?.id))).collect();
        if !pins.is_empty() {
            let put = pins.iter().map(|it| (it.clone(), "pinned".to_owned())).collect();
            self.pins(NoteChange { put, delete: Vec::new() }).await?;
        }
        let count = self.remove(&mut removal, &all, requests, Duration::ZERO).await?;
        let mut removed = Removed { count, kept: Vec::new(), reserved: Vec::new() };
        for some in found.chunks(PAGE) {
            let ids = some.iter().map(|stored| stored.request.id.clone()).collect();
            let left = answer_of(|reply| journal.find_states(ids, reply)).await?;
            // A new request may have the id by now, and the caller must not try to erase that one.
            let left: HashSet<_> = left.iter().map(|it| (&it.request.id, it.created_at)).collect();
            let (kept, gone): (Vec<_>, Vec<_>) =
                some.iter().partition(|it| left.contains(&(&it.request.id, it.created_at)));
            removed.kept.extend(kept.iter().map(|it| it.request.id.clone()));
            let empty: Vec<_> = gone.into_iter().filter_map(|it| self.stand_in(it)).collect();
            removed.reserved.extend(empty.iter().map(|(it, _)| it.id.clone()));
            self.record_all(empty).await?;
        }
        if !pins.is_empty() {
            self.pins(NoteChange { put: Vec::new(), delete: pins }).await?;
        }
        Ok(removed)
    }

    async fn pins(&self, change: NoteChange) -> Result<NoteList, JournalError> {
        answer_of(|reply| self.journal.notes(change, PIN_PREFIX, reply)).await
    }

    /// The empty transaction that keeps an erased id in use, and whether the original committed.
    fn stand_in(&self, stored: &StoredCoordination) -> Option<(CoordinationRequest, bool)> {
        let request = &stored.request;
        let remembers = |store: &&StoreName| {
            self.stores.iter().all(|(own, ..)| own != *store) && !self.clears_itself(request, store)
        };
        let stores: Vec<_> = stores_of(request).filter(remembers).cloned().collect();
        let is_committed = stored.state != TransactionState::Aborted;
        (!stores.is_empty()).then(|| (request.emptied(request.id.clone(), stores), is_committed))
    }

    async fn record_all(&self, all: Vec<(CoordinationRequest, bool)>) -> Result<(), EngineError> {
        for some in all.chunks(PAGE) {
            let core = Core::running(&self.core).ok_or(EngineError::Closed)?;
            let write = |(request, is_committed): &(CoordinationRequest, bool)| {
                core.record_empty(request.clone(), *is_committed)
            };
            try_join_all(some.iter().map(write).collect::<Vec<_>>()).await?;
        }
        Ok(())
    }

    fn clears_itself(&self, request: &CoordinationRequest, store: &StoreName) -> bool {
        self.self_clearing.contains(store) || request.id.is_tombstone() || is_erasure_note(request)
    }

    /// Whether a coordination may be removed although this store was not cleared.
    fn may_skip(&self, request: &CoordinationRequest, store: &StoreName) -> bool {
        !needs_clearing(request)
            && match self.purpose {
                Purpose::Retention => false,
                Purpose::Gc => self.clears_itself(request, store),
                Purpose::Erasure => !is_empty(request) || self.clears_itself(request, store),
            }
    }

    /// Extends the turn to these coordinations. Returns whether they must be read again.
    async fn claim_stores(&mut self, found: &[&StoredCoordination]) -> Result<bool, JournalError> {
        if self.purpose != Purpose::Retention && self.self_clearing.is_empty() {
            let read = |reply| known::self_clearing_stores(&*self.journal, reply);
            self.self_clearing = answer_of(read).await?;
        }
        let mut wanted = BTreeSet::new();
        for request in found.iter().filter(|it| had_ended(it, self.until)).map(|it| &it.request) {
            let is_wanted = |store: &&StoreName| {
                self.stores.iter().any(|(own, ..)| own == *store) || self.may_skip(request, store)
            };
            wanted.extend(stores_of(request).filter(is_wanted).cloned());
        }
        self.turn.extend(wanted).await
    }

    /// Clears the coordinations that are due from this service's stores. Returns those that can be
    /// removed, oldest first, and tells the removal which ones stay.
    async fn clear(
        &mut self,
        newest_first: &[&StoredCoordination],
        removal: &mut Removal,
    ) -> Result<Vec<Arc<CoordinationRequest>>, EngineError> {
        let (due, mut cleared) = (self.due(newest_first).await?, HashSet::new());
        if !due.is_empty() {
            self.turn.confirm(Vec::new()).await?;
            cleared = self.clear_stores(&due).await;
        }
        let due: HashSet<_> = due.iter().map(|it| &it.request.id).collect();
        let (mut requests, mut freed) = (Vec::new(), None);
        for stored in newest_first.iter().rev() {
            let request = &stored.request;
            let skipped: Vec<_> = stores_of(request).filter(|it| !cleared.contains(*it)).collect();
            let may_skip = |it| self.may_skip(request, it) && self.turn.claim_of(it).is_some();
            if !due.contains(&request.id) || !skipped.iter().copied().all(may_skip) {
                removal.keep(request);
                continue;
            }
            // An erasure of recent work must hide as few lost commits as possible.
            if self.purpose != Purpose::Erasure || !skipped.is_empty() {
                freed = freed.max(Some(stored.created_at));
            }
            requests.push(Arc::clone(request));
        }
        if let Some(latest) = freed {
            // Their markers no longer count, in any store.
            let update = |it| answer_of(|reply| self.journal.notes(it, Notes::PREFIX, reply));
            let notes = Notes::parse(&update(NoteChange::default()).await?);
            if notes.freed < freed {
                update(NoteChange::default().freed(&notes, latest)).await?;
            }
        }
        Ok(requests)
    }

    /// Selects the coordinations that had finished in time. A hop may need compensation while its
    /// choreographed saga is open, so it is cleared together with the saga. An open transaction
    /// would run its follow-ups again if they were gone.
    async fn due<'a>(
        &self,
        found: &[&'a StoredCoordination],
    ) -> Result<Vec<&'a StoredCoordination>, JournalError> {
        let mut due: Vec<_> =
            found.iter().copied().filter(|it| had_ended(it, self.until)).collect();
        if self.purpose != Purpose::Erasure && due.iter().any(|it| it.request.id.is_tombstone()) {
            let pins = self.pins(NoteChange::default()).await?;
            let pins: HashSet<_> = pins.into_iter().map(|(key, _)| key).collect();
            due.retain(|it| !pins.contains(&pin(&it.request.id)));
        }
        let root = |it: &StoredCoordination| it.request.root.clone().or(it.request.follows());
        let roots: BTreeSet<_> = due.iter().filter_map(|it| root(it)).collect();
        if !roots.is_empty() {
            let read = |reply| self.journal.find_states(roots.into_iter().collect(), reply);
            let mut sagas = answer_of(read).await?;
            sagas.retain(|saga| !had_ended(saga, self.until));
            due.retain(|it| root(it).is_none_or(|id| sagas.iter().all(|it| it.request.id != id)));
        }
        Ok(due)
    }

    /// Calls the stores of the turn concurrently. Returns those that have been cleared.
    async fn clear_stores(&mut self, due: &[&StoredCoordination]) -> HashSet<StoreName> {
        let (mut names, mut calls) = (Vec::new(), Vec::new());
        for (name, store, _) in &self.stores {
            let own = due.iter().filter(|it| stores_of(&it.request).any(|store| store == name));
            let ended: Vec<_> = own.map(|it| ended_in(&it.request, name)).collect();
            let Some(claim) = self.turn.claim_of(name).filter(|_| !ended.is_empty()) else {
                continue;
            };
            let call = answer_of(move |reply: Reply<Result<(), ParticipantError>>| {
                let release = move |answer: Result<(), ParticipantError>| {
                    drop(claim);
                    answer
                };
                store.clear(ended, reply.from_answer(release));
            });
            names.push(name);
            calls.push(tokio::time::timeout(self.patience, call));
        }
        let mut cleared = HashSet::new();
        for (name, answer) in names.into_iter().zip(join_all(calls).await) {
            self.has_timed_out |= answer.is_err();
            let silence = |_| Err(ParticipantError::new("it did not respond in time").away());
            let Err(error) = answer.unwrap_or_else(silence) else {
                cleared.insert(name.clone());
                continue;
            };
            if error.is_away {
                self.turn.give_up(name);
            }
            if self.outcome.is_ok() {
                self.outcome = Err(EngineError::Store { store: name.to_string(), error });
            }
        }
        cleared
    }
}

fn pin(tombstone: &CoordinationId) -> String {
    format!("{PIN_PREFIX}{tombstone}")
}

/// Whether a request has no content to erase, like those of [`Round::stand_in`].
fn is_empty(request: &CoordinationRequest) -> bool {
    request.operations.is_empty() && matches!(&request.metadata, Value::Map(it) if it.is_empty())
}

/// A request's stores, without workflows and their inbox, which keep nothing outside the journal.
fn stores_of(request: &CoordinationRequest) -> impl Iterator<Item = &StoreName> {
    request.stores.iter().filter(|store| {
        let is_inbox = store.as_str() == WORKFLOWS_STORE
            && request.operations_of(store).all(|it| it.body.get("run").is_some());
        !is_inbox && workflow_of(store).is_none()
    })
}

/// The data that one store may remove for a finished coordination.
fn ended_in(request: &CoordinationRequest, store: &StoreName) -> EndedCoordination {
    let operations = request.operations_of(store).filter(|_| request.kind.has_steps());
    EndedCoordination {
        id: request.transaction_id().clone(),
        operations: operations.map(|operation| operation.id.clone()).collect(),
    }
}
