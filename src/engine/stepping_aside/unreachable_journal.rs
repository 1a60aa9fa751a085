//! Gives up the locks of a service that cannot reach its journal.
//!
//! Such a service can record no handover, but the others take over because its heartbeats have
//! stopped. It therefore pauses each coordination that has locks, waits for the calls in progress,
//! and orphans the locks.
//!
//! Invariants: no lock becomes free here; only a service that has read the end record releases an
//! orphan. A paused coordination continues only once the journal has shown that it has no new
//! owner. Only the delivery of a recorded decision is not paused, because it can be repeated.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::reply::Reply;
use crate::locks::{Grant, LockError, LockId, LockManager, RequesterId};
use crate::model::ids::CoordinationId;
use crate::model::request::CoordinationType;
use crate::model::time::Timestamp;
use crate::protocol::lock_plan::PlannedLock;
use crate::protocol::stepping_aside::Dependency;

use crate::engine::core::{Core, Message};
use crate::engine::drive::EngineState;
use crate::engine::planted::Bug;
use crate::engine::progress::Hold;
use crate::engine::recovery::handover::Owner;
use crate::engine::table::{Entry, SlotKey};

/// The paused coordinations.
#[derive(Default)]
pub(crate) struct Paused {
    /// Those whose owner must be queried once the journal has returned.
    unconfirmed: BTreeSet<SlotKey>,
    /// The locks that were orphaned during this outage.
    orphaned: BTreeSet<LockId>,
}

impl Paused {
    /// Orphans these locks. Returns whether any of them was not orphaned yet.
    fn orphan(&mut self, manager: &dyn LockManager, id: &CoordinationId, grants: &[Grant]) -> bool {
        let (requester, count) = (RequesterId::from(id), self.orphaned.len());
        for grant in grants {
            if Bug::FreesLocksWhenAside.is_planted() {
                manager.release(&grant.lock_id, &requester, Reply::new(drop));
            } else if self.orphaned.insert(grant.lock_id.clone()) {
                manager.leave_behind(&grant.lock_id, &requester);
            }
        }
        self.orphaned.len() > count
    }

    /// Pauses a coordination if necessary. Returns whether it starts no more calls that need locks.
    fn pause(&mut self, key: SlotKey, entry: &mut Entry, now: Timestamp) -> bool {
        // A begin record is followed by a check of the locks.
        if entry.progress.has_hold(Hold::UnconfirmedOwner) || !entry.is_recorded() {
            return entry.locks.ticket.is_none() && entry.progress.is_waiting();
        }
        if !entry.progress.is_writing()
            && entry.machine.request().kind == CoordinationType::TwoPhaseCommit
        {
            if entry.machine.view().decision.is_some() {
                return true;
            }
            if entry.machine.last_resource().is_some() && !entry.machine.is_quiet() {
                // Its commit may be in progress, and is not counted among the calls.
                return false;
            }
        }
        self.confirm_owner(key, entry, now);
        true
    }

    /// Pauses a coordination until a later query has found that it has no new owner.
    pub(crate) fn confirm_owner(&mut self, key: SlotKey, entry: &mut Entry, now: Timestamp) {
        entry.progress.hold(Hold::UnconfirmedOwner, now);
        entry.looked_up_at = now;
        self.unconfirmed.insert(key);
    }
}

/// Releases the locks of `tx.lock` on the keys that the coordination has locked itself.
fn release_read_locks(manager: &dyn LockManager, entry: &Entry) {
    let grants = &entry.locks.grants;
    let is_covered = |id: &&LockId| {
        let resource = LockId::parse(id.as_str()).map(|(resource, ..)| resource);
        grants.iter().all(|it| it.lock_id != **id)
            && grants.iter().any(|it| Some(&it.resource) == resource.as_ref())
    };
    for lock_id in entry.origin.read_locks.iter().filter(is_covered) {
        manager.release(lock_id, &RequesterId::from(entry.id()), Reply::new(drop));
    }
}

impl EngineState {
    /// Pauses the coordinations that have locks, and orphans the locks of those without a call.
    pub(super) fn orphan_locks(&mut self, core: &Core) {
        let manager = core.ports.locks.as_deref();
        let Some(manager) = manager.filter(|it| it.orphans_on_request()) else {
            return;
        };
        let has_locks =
            |entry: &Entry| !entry.locks.grants.is_empty() && entry.machine.run().is_none();
        let keys = self.table.keys_where(has_locks);
        let paused = &mut self.aside.paused;
        for key in keys {
            let Some(entry) = self.table.get_mut(key) else { continue };
            // It would abort, and no other service would gain from that.
            if !entry.is_recorded() && !core.services.can_relieve(&[]) {
                continue;
            }
            if paused.pause(key, entry, core.clock.now())
                && !entry.progress.has_calls()
                && paused.orphan(manager, entry.id(), &entry.locks.grants)
            {
                entry.locks.has_lost = true;
                release_read_locks(manager, entry);
            }
        }
        // The order of a hash map would make a simulation irreproducible.
        for (id, grants) in self.followers.kept_locks().collect::<BTreeMap<_, _>>() {
            paused.orphan(manager, id, grants);
        }
    }

    /// Asks the journal, which has returned, who owns the paused coordinations.
    pub(super) fn confirm_paused(&mut self, core: &Core) {
        self.aside.paused.orphaned.clear();
        let keys = Vec::from_iter(std::mem::take(&mut self.aside.paused.unconfirmed));
        self.query_owners(core, &keys, Self::owner_found);
    }

    fn owner_found(&mut self, core: &Core, key: SlotKey, owner: Owner) {
        let Some(entry) = self.table.get_mut(key) else { return };
        if owner == Owner::Unknown || core.reachability.get().lacks(Dependency::Journal) {
            self.aside.paused.unconfirmed.insert(key);
            return;
        }
        if !matches!(owner, Owner::This { .. }) {
            return self.deposed(core, key);
        }
        core.lock_again(key, entry);
        if let Some(answer) = entry.progress.release(Hold::UnconfirmedOwner) {
            core.post(Message::JournalAnswered(vec![(key.token(), answer)]));
        } else if !entry.progress.is_waiting() {
            entry.release_postponed(core);
            self.pump(core, key);
            self.reports.update(&self.table, key);
        }
    }
}

impl Core {
    /// Acquires a coordination's orphaned locks again. Until then, the orphans protect its keys.
    fn lock_again(&self, key: SlotKey, entry: &Entry) {
        let Some(manager) = &self.ports.locks else { return };
        let id = entry.id().clone();
        let is_orphaned = |lock: &&PlannedLock| {
            let mut grants = entry.locks.grants.iter();
            grants.any(|it| it.resource == lock.resource && !manager.is_held(&it.lock_id))
        };
        let orphaned = entry.machine.locks().iter().filter(is_orphaned);
        let requests: Vec<_> = orphaned.map(|lock| self.lock_request(&id, lock)).collect();
        if requests.is_empty() {
            return;
        }
        let reply = self.reply(move |core, granted: Result<Vec<Grant>, LockError>| {
            let Ok(grants) = granted else { return };
            core.post_work(move |state, core| {
                // Without any grants, it has already released its locks.
                match state.table.get_mut(key).filter(|it| !it.locks.grants.is_empty()) {
                    Some(entry) => {
                        let is_same =
                            |a: &Grant, b: &Grant| a.resource == b.resource && a.mode == b.mode;
                        entry.locks.grants.retain(|old| !grants.iter().any(|it| is_same(it, old)));
                        entry.locks.grants.extend(grants);
                    }
                    None => core.give_back(&id, grants),
                }
            });
        });
        manager.acquire_many(requests, reply);
    }
}
