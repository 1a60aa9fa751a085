//! Ends the waits for locks that a failing change holds.
//!
//! Locks are granted in arrival order. A transaction that waited for such a change would therefore
//! keep all later changes on its key from being accepted, for as long as the store is down. A store
//! that hangs returns no error, so a change that makes no progress also counts as failing once a
//! later one is held up.
//!
//! Invariant: what is known about another process's change is used only while it is recent, and
//! only for requests that were already waiting when it was read.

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

/// What one pass over the waits has found out.
#[derive(Default)]
struct Review {
    /// The troubles of this process's changes.
    own: HashMap<SlotKey, Troubles>,
    /// The locks for which changes have waited too long, and when the last of those began to wait.
    held_up: BTreeMap<ResourceId, Timestamp>,
    found: BTreeMap<ResourceId, Option<(String, Timestamp)>>,
}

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

    /// Takes the result of the current poll.
    pub(crate) fn note_foreign_troubles(&mut self, core: &Core, change: &Change, found: &Troubles) {
        let order = &mut self.key_order;
        if let Some(places) = order.places.get_mut(change).filter(|it| it.slot.is_none()) {
            places.asked_at = order.reads.asked_at;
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

    /// Describes the failing change that blocks a request, which has waited for a lock since then.
    fn blocker(
        &mut self,
        core: &Core,
        (resource, since): (&ResourceId, Timestamp),
        review: &mut Review,
    ) -> Option<String> {
        let Review { own, held_up, found } = review;
        let look = || self.failing_change(core, (resource, held_up.get(resource).copied()), own);
        let (described, until) = found.entry(resource.clone()).or_insert_with(look).as_ref()?;
        (since <= *until).then(|| described.clone())
    }

    /// Describes the failing change for which a lock would wait, and returns the last arrival to
    /// which that applies. The changes of other processes are looked up for the next call.
    fn failing_change(
        &mut self,
        core: &Core,
        (resource, held_up_at): (&ResourceId, Option<Timestamp>),
        own: &mut HashMap<SlotKey, Troubles>,
    ) -> Option<(String, Timestamp)> {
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
            let known_at = if driven.is_some() { core.clock.now() } else { places.asked_at };
            let error = match (trouble, held_up_at) {
                (Some(Trouble::Failing(error)), _) => Some((error.as_str(), known_at)),
                (None, Some(at)) if is_stalled => {
                    // The arrival of a caller's own wait is known only roughly.
                    Some(("it is slow, and later changes are waiting", known_at.min(at + WAIT_MIN)))
                }
                _ => None,
            };
            let described = error.map(|(error, until)| {
                let behind = if holder == first {
                    String::new()
                } else {
                    format!(", which is behind '{}'", first.1)
                };
                // Only the ids of blockers are in single quotes.
                let error = error.replace('\'', "\"");
                let described = format!(
                    "the eventual change '{}'{behind}, whose delivery is failing ({error}); try \
                     again once it is delivered or parked",
                    holder.1
                );
                (described, until)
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

    fn begin_review(&self, now: Timestamp) -> Review {
        let mut review = Review::default();
        let is_held_up = |entry: &&Entry| {
            is_change(entry.machine.request()) && now.since(entry.stepped_at) >= CHANGE_WAIT_MAX
        };
        for entry in self.lock_waits.iter().filter_map(|it| self.table.get(*it)).filter(is_held_up)
        {
            for (resource, _) in entry.awaited_locks() {
                let last = review.held_up.entry(resource).or_insert(entry.stepped_at);
                *last = entry.stepped_at.max(*last);
            }
        }
        review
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
        let mut review = self.begin_review(now);
        for key in long {
            let Some(entry) = self.table.get(key) else { continue };
            let (mut locks, since) = (entry.awaited_locks(), entry.stepped_at);
            locks.retain(|(_, mode)| !mode.is_intent());
            let found = locks.into_iter().find_map(|(resource, mode)| {
                let blockers = self.blocker(core, (&resource, since), &mut review)?;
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
    /// For each lock name and time waited, describes the failing change that holds the lock. The
    /// text is empty if none is known yet, so a caller that keeps waiting asks again.
    pub fn failing_changes(&self, waits: Vec<(String, Duration)>, reply: EngineReply<Vec<String>>) {
        self.core.post_request(reply, move |state, core, reply| {
            state.read_foreign_changes(core);
            let now = core.clock.now();
            let mut review = state.begin_review(now);
            let mut describe = |name: &str, waited: Duration| {
                state.blocker(core, (&ResourceId::new(name).ok()?, now - waited), &mut review)
            };
            let all =
                waits.iter().map(|(name, waited)| describe(name, *waited).unwrap_or_default());
            reply.send(Ok(all.collect()));
        });
    }
}
