//! Resolves orphans: prepared transactions that no coordination will finish.
//!
//! Invariant: a prepared transaction is rolled back as an orphan only if three conditions hold. The
//! journal does not know it. The store can distinguish this journal's transactions from others. No
//! live process can be about to record it, because either no other process has the journal open or
//! the safety interval has passed. Copies of a journal have one id: see [`Unrecorded`].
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
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Decision, TransactionState};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::participants::{DeliveryCall, Participant};
use crate::protocol::retry::{Backoff, Delays};

use super::reports::PendingSweep;
use crate::engine::Found;
use crate::engine::core::Core;
use crate::engine::planted::Bug;
use crate::engine::table::Table;

/// Kept by every step of a sweep that a caller waits for.
type Awaited = Option<Arc<PendingSweep>>;

/// When each unknown prepared transaction was first seen, keyed by store index and id.
#[derive(Default)]
pub(crate) struct Orphans(HashMap<(usize, CoordinationId), Timestamp>);

impl Orphans {
    /// Looks for orphans among a store's prepared transactions.
    pub(crate) fn listed(
        &mut self,
        core: &Core,
        table: &Table,
        store: usize,
        ids: Vec<CoordinationId>,
        awaited: Awaited,
    ) {
        let listed: HashSet<&CoordinationId> = ids.iter().collect();
        self.0.retain(|(at, id), _| *at != store || listed.contains(id));
        for id in ids {
            if table.slot_of(&id).is_some() {
                continue;
            }
            let now = core.clock.now();
            let first_seen = *self.0.entry((store, id.clone())).or_insert(now);
            let has_waited = now.since(first_seen) >= core.ports.options.orphan_interval;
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
        let (same_id, name) = (id.clone(), self.ports.stores[store].0.clone());
        let reply = self.reply(move |core, found: Result<Option<Found>, _>| {
            let decision = match found {
                Ok(None) if is_unrecorded => {
                    let (coordination, store) = (&same_id, &name);
                    tracing::warn!(
                        %coordination,
                        %store,
                        "rolling back an orphaned prepared transaction"
                    );
                    Decision::Abort
                }
                Ok(None)
                    if has_waited && core.ports.journal.unrecorded() == Unrecorded::Foreign =>
                {
                    tracing::warn!(
                        coordination = %same_id,
                        store = %name,
                        "leaving a prepared transaction to another copy of this journal; if no \
                         other copy exists any more, run `unanimity backup` and `unanimity restore`"
                    );
                    // Warn again after another interval.
                    return core.post_work(move |state, _| {
                        state.orphans.0.remove(&(store, same_id));
                    });
                }
                Ok(None) if has_waited && !core.ports.stores[store].2 => {
                    tracing::warn!(
                        coordination = %same_id,
                        store = %name,
                        "leaving a prepared transaction that this journal does not know; if no \
                         other journal has it, finish it by hand (see docs/operate/backup.md)"
                    );
                    // Warn again after another interval.
                    return core.post_work(move |state, _| {
                        state.orphans.0.remove(&(store, same_id));
                    });
                }
                // The coordination has finished, but the transaction is still prepared. Either the
                // store responded too late or the list predates the delivery, so deliver the
                // decision again.
                Ok(Some(Found {
                    stored: StoredCoordination { outcome: Some(end), decision, .. },
                    ..
                })) => {
                    // An operator may have resolved it against its decision.
                    match (decision, end.state) {
                        (Some(Decision::Commit), TransactionState::Committed) => Decision::Commit,
                        _ => Decision::Abort,
                    }
                }
                // The coordination is aborting in another process. If this process's prepare
                // arrived after its abort, the store may let only this process roll it back.
                Ok(Some(Found { stored, .. }))
                    if has_waited
                        && to_deliver(&stored) == Some(Decision::Abort)
                        && core.pauses.of(&name).is_none()
                        && !Bug::KeepsPrepared.is_planted()
                        && !Bug::KeepsLatePrepare.is_planted() =>
                {
                    Decision::Abort
                }
                _ => return,
            };
            core.post_work(move |state, core| {
                core.end_orphan(&state.table, store, same_id, decision, awaited);
            });
        });
        self.find_stored(&id, reply);
    }

    /// Resolves a prepared transaction that no other process will finish, unless this process has
    /// started driving it.
    fn end_orphan(
        &self,
        table: &Table,
        store: usize,
        id: CoordinationId,
        decision: Decision,
        awaited: Awaited,
    ) {
        if table.slot_of(&id).is_none() {
            // If this fails, the next sweep retries it.
            self.deliver_unchecked(&*self.ports.stores[store].1, id, decision, awaited);
        }
    }

    /// Delivers a decision to a store, and ignores the response.
    fn deliver_unchecked(
        &self,
        store: &dyn Participant,
        id: CoordinationId,
        decision: Decision,
        awaited: Awaited,
    ) {
        let reply = Reply::new(move |_| drop(awaited));
        let timeout = self.ports.options.commit_timeout;
        let call = DeliveryCall { id, timeout, attachment: None, receipt: None };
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

    fn deliver_once(&self, request: &CoordinationRequest, decision: Decision) {
        let prepared = request.stores.iter().enumerate();
        let prepared = prepared.filter(|(index, _)| request.last_resource() != Some(*index));
        for (_, name) in prepared.filter(|(_, name)| self.pauses.of(name).is_none()) {
            let Some(store) = self.ports.store(name) else { continue };
            // Only the new owner's deliveries count.
            self.deliver_unchecked(&**store, request.id.clone(), decision, None);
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
                    core.deliver_once(&request, decision);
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

/// The decision to deliver, unless a store has rejected it, in which case an operator must act.
fn to_deliver(stored: &StoredCoordination) -> Option<Decision> {
    stored.decision.filter(|_| stored.state != TransactionState::Failed)
}
