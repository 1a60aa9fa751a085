//! The per-key queues (`protocol::key_order`), as a copy of the journal's order of open changes.
//!
//! A change has its places whichever process drives it, so a takeover or a handover moves nothing.
//! `key_reads` adds the changes of other processes, and removes them when they are done.
//! Invariants: the changes of a key enter its queue in the journal's order. One that follows a
//! change of another process starts only after the journal has confirmed who owns it.
//!
//! A large request starts its operations in batches, so that it does not delay other coordinations.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::model::ids::CoordinationId;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::protocol::Input;
use crate::protocol::key_order::{KeyQueues, OrderingKey, Trouble};

use super::key_reads::KeyReads;
use crate::engine::core::Core;
use crate::engine::planted::Bug;
use crate::engine::table::{Entry, SlotKey, Table};

/// The number of a request's keys that are started before yielding to other coordinations.
const KEYS_PER_BATCH: usize = 64;

/// A coordination of this process, with the index of one of its keys.
type Turn = (SlotKey, usize);
/// The time of a change's begin record, and its id. The id alone may be used again.
pub(crate) type Change = (Timestamp, CoordinationId);

/// The places of one change.
#[derive(Default)]
pub(crate) struct Places {
    /// The coordination, if this process drives it.
    pub(crate) slot: Option<SlotKey>,
    /// The keys whose queues it is in, each with its index in that coordination.
    pub(crate) keys: BTreeMap<Box<OrderingKey>, usize>,
    /// Whether the change locks its keys.
    pub(crate) is_locking: bool,
    /// The keys on which it was in trouble when it was last looked at.
    pub(crate) troubles: BTreeMap<OrderingKey, Trouble>,
    /// When that was, if another process drives it.
    pub(crate) polled_at: Timestamp,
    /// When that poll was sent.
    pub(crate) asked_at: Timestamp,
}

/// The per-key queues of operations.
#[derive(Default)]
pub(crate) struct KeyOrder {
    pub(crate) queues: KeyQueues<Change>,
    pub(crate) places: BTreeMap<Change, Places>,
    /// The keys whose queues move only after a read of the journal.
    pub(crate) awaited: BTreeSet<OrderingKey>,
    /// The coordinations of this process that have places.
    pub(crate) driven: BTreeMap<SlotKey, Change>,
    pub(crate) reads: KeyReads,
    keyless: KeyQueues<Turn>,
    /// The keys of large requests that may run, but whose coordination has not been notified yet.
    later: VecDeque<Turn>,
    /// Whether the message that requests the next batch of them has been scheduled.
    is_batch_scheduled: bool,
}

pub(crate) fn change_of(entry: &Entry) -> Change {
    (entry.begin_time(), entry.id().clone())
}

impl KeyOrder {
    /// Adds a recorded coordination to the queues of these keys.
    pub(crate) fn enter(
        &mut self,
        core: &Core,
        table: &mut Table,
        slot: SlotKey,
        keys: &Arc<[OrderingKey]>,
    ) {
        let Some(entry) = table.get_mut(slot) else { return };
        entry.queued_keys = Some(Arc::clone(keys));
        for (turn, key) in keys.iter().enumerate().filter(|(_, it)| it.key.is_none()) {
            if self.keyless.enter(key, (slot, turn)) {
                self.start(core, (slot, turn));
            }
        }
        if keys.iter().all(|it| it.key.is_none()) {
            return;
        }
        if self.places.contains_key(&change_of(entry)) || self.reads.is_current(core) {
            self.drive(core, slot, entry, true);
        } else {
            self.reads.place_later(core, slot, entry.id());
        }
    }

    /// Appends a change that the journal has listed, unless it has its places.
    pub(crate) fn append(&mut self, change: &Change, keys: Vec<OrderingKey>, is_locking: bool) {
        if keys.is_empty() || self.places.contains_key(change) {
            return;
        }
        for key in &keys {
            self.queues.enter(key, change.clone());
        }
        let keys = keys.into_iter().map(|key| (Box::new(key), 0)).collect();
        self.places.insert(change.clone(), Places { keys, is_locking, ..Places::default() });
    }

    /// Gives a coordination the places of its change, or else the last ones. `is_confirmed` says
    /// whether the journal has just shown that this process owns it.
    pub(crate) fn drive(&mut self, core: &Core, slot: SlotKey, entry: &Entry, is_confirmed: bool) {
        let (change, keys) = (change_of(entry), entry.queued_keys.as_deref().unwrap_or_default());
        let mut earlier = self.places.remove(&change).unwrap_or_default().keys;
        let mut own = BTreeMap::new();
        for (turn, key) in keys.iter().enumerate().filter(|(_, it)| it.key.is_some()) {
            own.insert(Box::new(key.clone()), turn);
            if earlier.remove(key).is_none() {
                self.queues.enter(key, change.clone());
            }
            if is_confirmed && self.queues.tickets(key).next() == Some(&change) {
                self.start(core, (slot, turn));
            } else if self.first_turn(key).is_none() {
                self.await_journal(core, key);
            }
        }
        for settled in earlier.keys() {
            if self.queues.leave(settled, &change).is_some() {
                self.await_journal(core, settled);
            }
        }
        core.waits.clear(change.1.as_str());
        let is_locking = !entry.machine.locks().is_empty();
        let places = Places { slot: Some(slot), keys: own, is_locking, ..Places::default() };
        self.places.insert(change.clone(), places);
        self.driven.insert(slot, change);
    }

    /// The first in a key's queue, if this process drives it.
    pub(crate) fn first_turn(&self, key: &OrderingKey) -> Option<Turn> {
        let places = self.places.get(self.queues.tickets(key).next()?)?;
        Some((places.slot?, *places.keys.get(key)?))
    }

    pub(crate) fn start(&mut self, core: &Core, (slot, turn): Turn) {
        if turn < KEYS_PER_BATCH {
            core.post_input(slot, Input::TurnCame { turn });
        } else {
            self.later.push_back((slot, turn));
        }
    }

    pub(crate) fn await_journal(&mut self, core: &Core, key: &OrderingKey) {
        if self.awaited.insert(key.clone()) {
            self.reads.poll_soon(core);
        }
    }

    /// Whether this coordination may be queued behind another.
    pub(crate) fn has_predecessor(&self, slot: SlotKey, keys: &[OrderingKey]) -> bool {
        let places = self.driven.get(&slot).and_then(|change| self.places.get(change));
        let mut queued = keys.iter().filter(|key| {
            key.key.is_some() && places.is_none_or(|places| places.keys.contains_key(*key))
        });
        queued.any(|key| self.first_turn(key).is_none_or(|(first, _)| first != slot))
    }

    /// Whether one of a new request's operations would be queued behind another.
    pub(crate) fn would_queue(&self, request: &CoordinationRequest) -> bool {
        let mut keys = request.operations.iter().flat_map(OrderingKey::of);
        keys.any(|key| self.queues.is_taken(&key) || self.keyless.is_taken(&key))
    }

    /// Whether a call of [`Self::next_batch`] must be scheduled now.
    pub(crate) fn schedule_batch(&mut self) -> bool {
        let is_needed = !self.later.is_empty() && !self.is_batch_scheduled;
        self.is_batch_scheduled |= is_needed;
        is_needed
    }

    /// The next batch of keys from large requests that may run.
    pub(crate) fn next_batch(&mut self) -> Vec<Turn> {
        self.is_batch_scheduled = false;
        let count = self.later.len().min(KEYS_PER_BATCH);
        self.later.drain(..count).collect()
    }

    /// Removes a coordination from one queue, identified by the index of its key.
    pub(crate) fn leave_one(&mut self, core: &Core, table: &Table, slot: SlotKey, turn: usize) {
        let keys = table.get(slot).and_then(|entry| entry.queued_keys.as_deref());
        if let Some(key) = keys.and_then(|keys| keys.get(turn)) {
            self.leave(core, (slot, turn), key);
        }
    }

    fn leave(&mut self, core: &Core, turn: Turn, key: &OrderingKey) {
        if key.key.is_none() {
            if let Some(next) = self.keyless.leave(key, &turn) {
                self.start(core, next);
            }
        } else if let Some(change) = self.driven.get(&turn.0)
            && self.places.get_mut(change).and_then(|it| it.keys.remove(key)).is_some()
            && self.queues.leave(key, change).is_some()
        {
            match self.first_turn(key) {
                Some(next) => self.start(core, next),
                None => self.await_journal(core, key),
            }
        }
    }

    /// Handles a coordination that has left the table. An unfinished one keeps its places.
    pub(crate) fn release(&mut self, core: &Core, slot: SlotKey, entry: &Entry) {
        let Some(keys) = &entry.queued_keys else { return };
        for (turn, key) in keys.iter().enumerate() {
            // Later operations need not wait for one that belongs to another service's store.
            let is_foreign = core.store_mismatch(entry, &key.store).is_some();
            if key.key.is_none() || is_foreign || Bug::OvertakesReplaced.is_planted() {
                self.leave(core, (slot, turn), key);
            }
        }
        let Some(change) = self.driven.remove(&slot) else { return };
        core.waits.clear(change.1.as_str());
        if let Some(places) = self.places.remove(&change).filter(|it| !it.keys.is_empty()) {
            for key in places.keys.keys() {
                self.await_journal(core, key);
            }
            self.places.insert(change, Places { slot: None, ..places });
        }
    }

    /// Removes another process's change from all queues except those of these sorted keys. Returns
    /// whether it has left any.
    pub(crate) fn settle(&mut self, change: &Change, unsettled: &[OrderingKey]) -> bool {
        let Some(places) = self.places.get_mut(change).filter(|it| it.slot.is_none()) else {
            return false;
        };
        let before = places.keys.len();
        places.keys.retain(|key, _| {
            let stays = unsettled.binary_search(key).is_ok();
            if !stays && self.queues.leave(key, change).is_some() {
                self.awaited.insert((**key).clone());
            }
            stays
        });
        let left = places.keys.len();
        if left == 0 {
            self.places.remove(change);
        }
        left < before
    }
}
