//! Resolves orphans: prepared transactions that no coordination will finish.
//!
//! Invariant: a prepared transaction is rolled back as an orphan only if three conditions hold. The
//! journal does not know it. The store can distinguish this journal's transactions from others. No
//! live process can be about to record it, because either no other process has the journal open or
//! the safety interval has passed. Copies of a journal have one id: see [`Unrecorded`]. The other
//! stores are asked first, in case the journal has lost the commit (`rewind::witnesses`).
//!
//! Resolves the transactions that a process had prepared before another process took over their
//! coordination.
//! Some stores tie a prepared transaction to the process that prepared it, for as long as that
//! process lives: SQLite through its write lock, and MySQL through its connection. The new owner
//! cannot resolve such a transaction and would wait forever, so the replaced process also delivers
//! the decision to its own stores. Invariant: it delivers only a decision that it has read from the
//! journal.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::journal::{StoredCoordination, Unrecorded};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::intervention::{Contradiction, Intervention};
use crate::model::outcome::{Decision, StoreSummary, TransactionState};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::participants::{DeliveryCall, Participant};
use crate::protocol::retry::{Backoff, Delays};
use crate::protocol::two_phase::COMMITTED_BEFORE;

use super::reports::PendingSweep;
use crate::engine::Found;
use crate::engine::core::Core;
use crate::engine::planted::Bug;
use crate::engine::rewind::witnesses::Orphan;
use crate::engine::table::Table;

/// Kept by every step of a sweep that a caller waits for.
type Awaited = Option<Arc<PendingSweep>>;

/// How long a process of a journal in PostgreSQL counts as alive without a heartbeat.
const LEASE: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(crate) struct Orphans {
    /// When each unknown prepared transaction was first seen, keyed by store index and id.
    first_seen: HashMap<(usize, CoordinationId), Timestamp>,
    /// No safety interval ends before this time, however short it is.
    protected_until: Option<Timestamp>,
}

impl Orphans {
    /// Restarts the safety intervals, so that other processes can record lost commits again.
    pub(crate) fn forget_all(&mut self, now: Timestamp) {
        self.first_seen.clear();
        self.protected_until = Some(now + LEASE);
    }

    /// Looks for orphans among a store's prepared transactions.
    pub(crate) fn listed(
        &mut self,
        core: &Core,
        table: &Table,
        store: usize,
        ids: Vec<CoordinationId>,
        awaited: Awaited,
    ) {
        core.release_held(&core.ports.stores[store].0, &ids);
        let listed: HashSet<&CoordinationId> = ids.iter().collect();
        self.first_seen.retain(|(at, id), _| *at != store || listed.contains(id));
        for id in ids {
            if table.slot_of(&id).is_some() {
                continue;
            }
            let now = core.clock.now();
            let first_seen = *self.first_seen.entry((store, id.clone())).or_insert(now);
            let has_waited = now.since(first_seen) >= core.ports.options.orphan_interval
                && self.protected_until.is_none_or(|until| now >= until);
            // If the store also lists other journals' transactions, assume that an unknown one
            // belongs to another journal.
            let is_ours = core.ports.stores[store].2;
            let is_unrecorded = is_ours
                && match core.ports.journal.unrecorded() {
                    Unrecorded::Own => has_waited || core.ports.journal.is_alone(),
                    Unrecorded::Doubtful => has_waited,
                    Unrecorded::Foreign => false,
                };
            core.check_orphan(store, id, is_unrecorded, has_waited, awaited.clone());
        }
    }
}

impl Core {
    /// Lists the prepared transactions of every store that supports it.
    pub(crate) fn sweep(&self, awaited: Awaited) {
        for (store, (name, participant, is_ours)) in self.ports.stores.iter().enumerate() {
            if !participant.abilities().lists_prepared {
                continue;
            }
            let name = name.clone();
            let awaited = awaited.clone().filter(|_| *is_ours);
            let reply = self.reply(move |core, ids: Result<Vec<CoordinationId>, _>| match ids {
                Ok(ids) => core.post_work(move |state, core| {
                    state.orphans.listed(core, &state.table, store, ids, awaited);
                }),
                Err(_) if core.is_stopped() => {}
                Err(error) => tracing::warn!(
                    store = %name,
                    %error,
                    "could not list the store's prepared transactions"
                ),
            });
            participant.list_prepared(reply);
        }
    }

    /// Looks up, in the journal, a prepared transaction that this process does not drive.
    /// `is_unrecorded` means that no live process can be about to record it, and `has_waited` that
    /// it has been prepared for the safety interval.
    fn check_orphan(
        &self,
        store: usize,
        id: CoordinationId,
        is_unrecorded: bool,
        has_waited: bool,
        awaited: Awaited,
    ) {
        let same_id = id.clone();
        let reply = self.reply(move |core, found: Result<Option<Found>, _>| {
            let Ok(found) = found else { return };
            let stored = found.as_ref().map(|it| &it.stored);
            let (name, waits) = (&core.ports.stores[store].0, (is_unrecorded, has_waited));
            if !(core.has_witnesses() && stored.is_none_or(|it| is_stray(it, name))) {
                return core.settle_orphan(store, same_id, found, waits, awaited);
            }
            let (core, finished) = (Arc::clone(core), stored.map(|it| it.created_at));
            core.ports.runtime.clone().spawn_boxed(async move {
                match core.judge_orphan(&same_id, &core.ports.stores[store].0, finished).await {
                    Some(Orphan::Uncommitted) => core.post_work(move |state, core| {
                        // The process may have reconnected since.
                        if state.orphans.first_seen.contains_key(&(store, same_id.clone())) {
                            core.settle_orphan(store, same_id, found, waits, awaited);
                        }
                    }),
                    Some(Orphan::Resolved(decision)) => core.post_work(move |state, core| {
                        core.end_orphan(&state.table, store, (same_id, None), decision, awaited);
                    }),
                    None => {}
                }
            });
        });
        self.find_stored(&id, reply);
    }

    /// Acts on what the journal has for a prepared transaction.
    fn settle_orphan(
        &self,
        store: usize,
        id: CoordinationId,
        found: Option<Found>,
        (is_unrecorded, has_waited): (bool, bool),
        awaited: Awaited,
    ) {
        let (name, began) =
            (&self.ports.stores[store].0, found.as_ref().map(|it| it.stored.created_at));
        let decision = match found {
            None if is_unrecorded => {
                let (coordination, store) = (&id, name);
                tracing::warn!(
                    %coordination,
                    %store,
                    "rolling back an orphaned prepared transaction"
                );
                Decision::Abort
            }
            None if has_waited && self.ports.journal.unrecorded() == Unrecorded::Foreign => {
                tracing::warn!(
                    coordination = %id,
                    store = %name,
                    "leaving a prepared transaction to another copy of this journal; if no \
                     other copy exists any more, run `unanimity backup` and `unanimity restore`"
                );
                // Warn again after another interval.
                return self.post_work(move |state, _| {
                    state.orphans.first_seen.remove(&(store, id));
                });
            }
            None if has_waited && !self.ports.stores[store].2 => {
                tracing::warn!(
                    coordination = %id,
                    store = %name,
                    "leaving a prepared transaction that this journal does not know; if no \
                     other journal has it, finish it by hand (see docs/operate/backup.md)"
                );
                // Warn again after another interval.
                return self.post_work(move |state, _| {
                    state.orphans.first_seen.remove(&(store, id));
                });
            }
            // The coordination has finished, but the transaction is still prepared. Either the
            // store responded too late or the list predates the delivery, so deliver the
            // decision again.
            Some(Found {
                stored: ref stored @ StoredCoordination { outcome: Some(ref end), decision, .. },
                ..
            }) => {
                // An operator may have resolved it against its decision.
                match (decision, end.state) {
                    _ if stored.stores_with(&[Contradiction::Repaired]).any(|it| it == name) => {
                        Decision::Abort
                    }
                    (Some(Decision::Commit), TransactionState::Committed)
                        if may_have_prepared(stored, name) || !self.ports.stores[store].2 =>
                    {
                        Decision::Commit
                    }
                    _ => Decision::Abort,
                }
            }
            // The coordination is aborting in another process. If this process's prepare
            // arrived after its abort, the store may let only this process roll it back.
            Some(Found { stored, .. })
                if has_waited
                    && to_deliver(&stored) == Some(Decision::Abort)
                    && self.pauses.of(name).is_none()
                    && !Bug::KeepsPrepared.is_planted()
                    && !Bug::KeepsLatePrepare.is_planted() =>
            {
                Decision::Abort
            }
            _ => return,
        };
        self.post_work(move |state, core| {
            core.end_orphan(&state.table, store, (id, began), decision, awaited);
        });
    }

    /// Resolves a prepared transaction that no other process will finish, unless this process has
    /// started driving it.
    fn end_orphan(
        &self,
        table: &Table,
        store: usize,
        (id, began): (CoordinationId, Option<Timestamp>),
        decision: Decision,
        awaited: Awaited,
    ) {
        if table.slot_of(&id).is_none() {
            // If this fails, the next sweep retries it.
            self.deliver_unchecked(&*self.ports.stores[store].1, (id, began), decision, awaited);
        }
    }

    /// Delivers a decision to a store, and ignores the response.
    fn deliver_unchecked(
        &self,
        store: &dyn Participant,
        (id, began): (CoordinationId, Option<Timestamp>),
        decision: Decision,
        awaited: Awaited,
    ) {
        let reply = Reply::new(move |_| drop(awaited));
        let timeout = self.ports.options.commit_timeout;
        let attempt = began.and_then(|at| self.attempt_for(store, at));
        let call = DeliveryCall { id, timeout, attachment: None, receipt: None, attempt };
        match decision {
            Decision::Commit => store.commit(call, reply),
            Decision::Abort => store.abort(call, reply),
        }
    }

    /// Delivers the decision of a two-phase commit that another process now drives.
    pub(crate) fn deliver_for_successor(&self, request: Arc<CoordinationRequest>) {
        if !Bug::KeepsPrepared.is_planted() {
            self.ports.runtime.spawn_boxed(deliver_until_ended(self.this.clone(), request));
        }
    }

    fn deliver_once(&self, request: &CoordinationRequest, began: Timestamp, decision: Decision) {
        let prepared = request.stores.iter().enumerate();
        let prepared = prepared.filter(|(index, _)| request.last_resource() != Some(*index));
        for (_, name) in prepared.filter(|(_, name)| self.pauses.of(name).is_none()) {
            let Some(store) = self.ports.store(name) else { continue };
            // Only the new owner's deliveries count.
            self.deliver_unchecked(&**store, (request.id.clone(), Some(began)), decision, None);
        }
    }
}

/// The delay between polls for the decision.
const QUERY_PAUSE: Duration = Duration::from_millis(200);
/// The delays between deliveries.
const BACKOFF: Delays = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(30));

/// Delivers the decision until the coordination has finished. An acknowledgement does not stop
/// this, because a prepare from this process may complete after it.
async fn deliver_until_ended(this: Weak<Core>, request: Arc<CoordinationRequest>) {
    let mut delays = BACKOFF;
    loop {
        let Some(journal) = Core::running(&this).map(|core| Arc::clone(&core.ports.journal)) else {
            return;
        };
        let found = answer_of(|reply| journal.find(request.id.clone(), reply)).await;
        drop(journal);
        let mut pause = QUERY_PAUSE;
        match found {
            Ok(None) => return,
            Ok(Some(stored)) => {
                if let (Some(decision), Some(core)) = (to_deliver(&stored), Core::running(&this)) {
                    core.deliver_once(&request, stored.created_at, decision);
                }
                if stored.completed_at.is_some() {
                    return;
                }
                if stored.decision.is_some() {
                    pause = delays.advance();
                }
            }
            Err(error) => {
                tracing::debug!(coordination = %request.id, %error, "cannot read the decision yet");
            }
        }
        tokio::time::sleep(pause).await;
    }
}

/// Whether a coordination may have prepared something in a store. If not, an earlier one with its
/// id has.
fn may_have_prepared(stored: &StoredCoordination, store: &StoreName) -> bool {
    let has_only_read =
        |it: &StoreSummary| it.store == *store && it.vote.as_deref() == Some("READ_ONLY");
    stored.request.stores.contains(store) && !stored.stores.iter().any(has_only_read)
}

/// Whether a coordination has finished without a commit in a store, and no operator has had a say.
fn is_stray(stored: &StoredCoordination, store: &StoreName) -> bool {
    stored.outcome.is_some()
        && !(stored.decision == Some(Decision::Commit) && may_have_prepared(stored, store))
        && stored.manual_actions().iter().all(|it| it.action == Intervention::Aborted)
}

/// The decision to deliver, unless a store has rejected it, in which case an operator must act.
fn to_deliver(stored: &StoredCoordination) -> Option<Decision> {
    // What a repeat of a lost commit finds prepared is not its own.
    let is_repeat = stored.reason.as_ref().is_some_and(|it| it.code == COMMITTED_BEFORE);
    stored.decision.filter(|_| stored.state != TransactionState::Failed && !is_repeat)
}
