//! Ends the waits for locks that a failing change holds.
//!
//! Locks are granted in arrival order. A transaction that waited for such a change would therefore
//! keep all later changes on its key from being accepted, for as long as the store is down. A store
//! that hangs returns no error, so a change that makes no progress also counts as failing once a
//! later one is held up.
//!
//! Invariant: what is known about another process's change is used only while it is recent.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use crate::locks::{LockError, ResourceId};
use crate::model::time::Timestamp;
use crate::protocol::key_order::{OrderingKey, Trouble, troubles};
use crate::protocol::lock_plan::{changes_of, is_change};

use super::step_locks::Lock;
use crate::engine::Coordinator;
use crate::engine::admission::key_queues::{Change, Places};
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::error::EngineReply;
use crate::engine::table::{Entry, SlotKey};

/// Shorter waits are ordinary contention, and cause no read of the journal.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// How long a change may wait for a lock, and an earlier one may hold it without progress.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(1);
/// How long the result of a poll is used. Polls are at most half as far apart.
const RECENT: Duration = Duration::from_secs(1);
/// How many keys are examined for a lock on an entire store.
const KEYS_MAX: usize = 256;

type Troubles = BTreeMap<OrderingKey, Trouble>;

impl Places {
    fn trouble(&self, key: &OrderingKey, now: Timestamp) -> Option<&Trouble> {
        let is_known = self.slot.is_some() || now.since(self.polled_at) < RECENT;
        self.troubles.get(key).filter(|_| is_known)
    }
}

impl Entry {
    /// The locks that it waits for, if that wait may fail.
    fn awaited_locks(&self) -> Vec<Lock> {
        if self.locks.wait.is_some() && !self.locks.is_resumed {
            return self.machine.locks().iter().map(|it| (it.resource.clone(), it.mode)).collect();
        }
        self.locks
            .steps
            .as_ref()
            .and_then(|it| it.bounded_wait())
            .map_or_default(|it| it.1)
            .to_vec()
    }
}

impl EngineState {
    /// Whether the first change in a key's queue waits for an operator.
    pub(crate) fn is_key_parked(&self, key: &OrderingKey, now: Timestamp) -> bool {
        let order = &self.key_order;
        let first = order.queues.tickets(key).next().and_then(|it| order.places.get(it));
        first.and_then(|it| it.trouble(key, now)) == Some(&Trouble::Parked)
    }

    /// Takes the result of a poll.
    pub(crate) fn note_foreign_troubles(&mut self, core: &Core, change: &Change, found: &Troubles) {
        if self.key_order.places.get(change).is_some_and(|it| it.slot.is_none()) {
            self.note_troubles(core, change, found.clone());
        }
    }

    /// Replaces a change's troubles. Those that are queued behind a parked key release its lock.
    pub(crate) fn note_troubles(&mut self, core: &Core, change: &Change, found: Troubles) {
        let (order, now) = (&mut self.key_order, core.clock.now());
        let Some(places) = order.places.get_mut(change) else { return };
        let is_new = |key: &&OrderingKey| {
            found[*key] == Trouble::Parked && places.trouble(key, now) != Some(&Trouble::Parked)
        };
        let parked: Vec<OrderingKey> = found.keys().filter(is_new).cloned().collect();
        (places.troubles, places.polled_at) = (found, now);
        let behind = parked.iter().flat_map(|key| order.queues.tickets(key).skip(1));
        let behind: Vec<SlotKey> = behind.filter_map(|it| order.places.get(it)?.slot).collect();
        for slot in behind {
            self.review_locks_soon(core, slot);
        }
    }

    /// The queues of the changes that a lock would have to wait for.
    fn queues_under(&self, core: &Core, resource: &ResourceId) -> Vec<OrderingKey> {
        let mut found = Vec::new();
        for (store, ..) in &core.ports.stores {
            let name = resource.as_str();
            let keys = self.key_order.queues.keys_in(store).filter(|it| it.key.is_some());
            let key = name.strip_prefix(store.as_str()).and_then(|it| it.strip_prefix('/'));
            match key {
                // The name of a long key has only its digest.
                Some(key) if key.contains("~sha256:") => {
                    let name_of = |key: &str| ResourceId::of_key(store, key);
                    let is_it = |it: &&OrderingKey| {
                        it.key.as_deref().map(name_of).as_ref() == Some(resource)
                    };
                    found.extend(keys.filter(is_it).cloned());
                }
                Some(key) => {
                    found.push(OrderingKey { store: store.clone(), key: Some(key.into()) });
                }
                None if name == store.as_str() || *resource == changes_of(store) => {
                    found.extend(keys.take(KEYS_MAX).cloned());
                }
                None => {}
            }
        }
        found
    }

    /// Describes the failing change for which a lock would wait. The changes of other processes are
    /// looked up for the next call. `own` caches the troubles of this process's changes.
    /// `holds_up_change` says whether a later change has waited too long behind that lock.
    fn failing_change(
        &mut self,
        core: &Core,
        (resource, holds_up_change): (&ResourceId, bool),
        own: &mut HashMap<SlotKey, Troubles>,
    ) -> Option<String> {
        self.queues_under(core, resource).into_iter().find_map(|key| {
            let order = &self.key_order;
            let first = order.queues.tickets(&key).next()?;
            let places = order.places.get(first)?;
            let is_locking = |it: &Change| order.places.get(it).is_some_and(|it| it.is_locking);
            let holder = order.queues.tickets(&key).find(|it| is_locking(it))?;
            let driven = places.slot.and_then(|it| Some((it, self.table.get(it)?)));
            // The later change may have spent its wait behind another holder.
            let progressed_at = driven.map_or(first.0, |(_, entry)| entry.stepped_at);
            let is_stalled = core.clock.now().since(progressed_at) >= CHANGE_WAIT_MAX;
            let trouble = match driven {
                Some((slot, entry)) => {
                    let read = || troubles(entry.machine.request(), &entry.machine.view().steps);
                    own.entry(slot).or_insert_with(read).get(&key)
                }
                None => places.trouble(&key, core.clock.now()),
            };
            let error = match trouble {
                Some(Trouble::Failing(error)) => Some(error.as_str()),
                None if holds_up_change && is_stalled => {
                    Some("it is slow, and later changes are waiting")
                }
                _ => None,
            };
            let described = error.map(|error| {
                let behind = if holder == first {
                    String::new()
                } else {
                    format!(", which is behind '{}'", first.1)
                };
                // Only the ids of blockers are in single quotes.
                let error = error.replace('\'', "\"");
                format!(
                    "the eventual change '{}'{behind}, whose delivery is failing ({error}); try \
                     again once it is delivered or parked",
                    holder.1
                )
            });
            if places.slot.is_none() {
                self.key_order.await_journal(core, &key);
            }
            described
        })
    }

    fn read_foreign_changes(&mut self, core: &Core) {
        if !core.ports.journal.is_alone() {
            self.key_order.reads.read_soon(core);
        }
    }

    /// The locks for which changes have waited too long, and when the last of those began to wait.
    fn held_up_changes(
        &self,
        waits: &[SlotKey],
        now: Timestamp,
    ) -> BTreeMap<ResourceId, Timestamp> {
        let mut found = BTreeMap::new();
        for entry in waits.iter().filter_map(|key| self.table.get(*key)) {
            if is_change(entry.machine.request()) && now.since(entry.stepped_at) >= CHANGE_WAIT_MAX
            {
                for (resource, _) in entry.awaited_locks() {
                    let last = found.entry(resource).or_insert(entry.stepped_at);
                    *last = entry.stepped_at.max(*last);
                }
            }
        }
        found
    }

    /// Cancels the lock requests of coordinations that wait for a failing change.
    pub(crate) fn end_waits_for_failing(&mut self, core: &Core) {
        let Some(manager) = core.ports.locks.as_ref().filter(|_| !self.lock_waits.is_empty())
        else {
            return;
        };
        let wait_of = |entry: &Entry| {
            let new = entry.locks.wait.filter(|_| !entry.locks.is_resumed);
            new.or_else(|| Some(entry.locks.steps.as_ref()?.bounded_wait()?.0))
        };
        let mut waits = std::mem::take(&mut self.lock_waits);
        waits.retain(|key| self.table.get(*key).and_then(wait_of).is_some());
        waits.sort_unstable();
        waits.dedup();
        let now = core.clock.now();
        let is_long = |key: &SlotKey| {
            self.table.get(*key).is_some_and(|it| now.since(it.stepped_at) >= WAIT_MIN)
        };
        let long: Vec<SlotKey> = waits.iter().copied().filter(is_long).collect();
        self.lock_waits = waits;
        if !long.is_empty() {
            self.read_foreign_changes(core);
        }
        if self.key_order.queues.is_empty() {
            return;
        }
        let held_up = self.held_up_changes(&long, now);
        let (mut own, mut known) = (HashMap::new(), BTreeMap::new());
        for key in long {
            let Some(entry) = self.table.get(key) else { continue };
            let (mut locks, since) = (entry.awaited_locks(), entry.stepped_at);
            locks.retain(|(_, mode)| !mode.is_intent());
            let found = locks.into_iter().find_map(|(resource, mode)| {
                let is_ahead = held_up.get(&resource).is_some_and(|later| since <= *later);
                let look = || self.failing_change(core, (&resource, is_ahead), &mut own);
                let blockers = known.entry((resource.clone(), is_ahead)).or_insert_with(look);
                let blockers = blockers.clone()?;
                Some((resource, mode, blockers))
            });
            if let (Some((resource, mode, blockers)), Some(entry)) =
                (found, self.table.get_mut(key))
            {
                let waited_ms = u64::try_from(now.since(entry.stepped_at).as_millis()).unwrap_or(0);
                let error = LockError::Timeout { resource, mode, waited_ms, blockers };
                entry.locks.behind_failing = Some(Box::new(error));
                if let Some(wait) = wait_of(entry) {
                    manager.cancel(wait);
                }
            }
        }
    }
}

impl Coordinator {
    /// For each lock name, describes the failing change that holds it. The text is empty if none is
    /// known yet, so a caller that keeps waiting asks again.
    pub fn failing_changes(&self, names: Vec<String>, reply: EngineReply<Vec<String>>) {
        self.core.post_request(reply, move |state, core, reply| {
            state.read_foreign_changes(core);
            let mut own = HashMap::new();
            let describe = |name: &String| {
                let resource = ResourceId::new(name).ok();
                resource
                    .and_then(|it| state.failing_change(core, (&it, false), &mut own))
                    .unwrap_or_default()
            };
            reply.send(Ok(names.iter().map(describe).collect()));
        });
    }
}
