//! Adds coordinations to the per-key queues (`protocol::key_order`) and removes them.
//!
//! Invariant: a coordination that has left the table has also left every queue, and its successor
//! in each queue has been notified. `replaced_queues` delays this after a takeover. One that is
//! handed over keeps its places until it has finished elsewhere, or has come back.
//!
//! A large request starts its operations in batches, so that it does not delay other coordinations.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use crate::journal::{JournalError, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::protocol::Input;
use crate::protocol::key_order::{KeyQueues, OrderingKey};

use super::core::Core;
use super::table::{SlotKey, Table};

/// The number of a request's keys that are started before yielding to other coordinations.
const KEYS_PER_BATCH: usize = 64;

/// A coordination in a key's queue, with the index of that key among the coordination's keys.
type Ticket = (SlotKey, usize);

/// The per-key queues of operations.
#[derive(Default)]
pub(super) struct KeyOrder {
    queues: KeyQueues<Ticket>,
    /// The keys of large requests that may run, but whose coordination has not been notified yet.
    later: VecDeque<Ticket>,
    /// Whether the message that requests the next batch of them has been scheduled.
    is_batch_scheduled: bool,
    /// The coordinations that were handed over, each with its former slot and its keys.
    absent: BTreeMap<CoordinationId, (SlotKey, Arc<[OrderingKey]>)>,
}

impl KeyOrder {
    /// Adds a coordination to the queues of these keys.
    pub(super) fn enter(
        &mut self,
        core: &Core,
        table: &mut Table,
        key: SlotKey,
        keys: &Arc<[OrderingKey]>,
    ) {
        let Some(entry) = table.get_mut(key) else { return };
        entry.queued_keys = Some(Arc::clone(keys));
        let earlier = self.absent.remove(entry.id());
        let places =
            earlier.iter().flat_map(|(slot, keys)| keys.iter().zip((0..).map(|it| (*slot, it))));
        let places: BTreeMap<_, _> = places.collect();
        for (turn, wanted) in keys.iter().enumerate() {
            let resume = |old: &Ticket| self.queues.replace_first(wanted, *old, (key, turn));
            if !places.get(wanted).is_some_and(resume) && !self.queues.enter(wanted, (key, turn)) {
                continue;
            }
            if turn < KEYS_PER_BATCH {
                core.post_input(key, Input::TurnCame { turn });
            } else {
                self.later.push_back((key, turn));
            }
        }
        for (left, ticket) in places {
            self.leave(core, table, ticket, left);
        }
    }

    /// Keeps the places of a coordination that has been handed over, and is leaving the table.
    pub(super) fn keep_for_absent(&mut self, core: &Core, table: &mut Table, key: SlotKey) {
        let Some(entry) = table.get_mut(key) else { return };
        let Some(keys) = entry.queued_keys.take() else { return };
        self.absent.insert(entry.id().clone(), (key, Arc::clone(&keys)));
        for (turn, keyless) in keys.iter().enumerate().filter(|(_, it)| it.key.is_none()) {
            self.leave(core, table, (key, turn), keyless);
        }
    }

    /// Asks the journal which of the coordinations that were handed over have finished.
    pub(super) fn read_absent(&self, core: &Core) {
        if self.absent.is_empty() {
            return;
        }
        let mut asked: BTreeMap<_, _> =
            self.absent.iter().map(|(id, it)| (id.clone(), it.0)).collect();
        let ids = asked.keys().cloned().collect();
        let reply = core.reply(|core, found: Result<Vec<StoredCoordination>, JournalError>| {
            // After an error, the next poll asks again.
            let Ok(found) = found else { return };
            for open in found.iter().filter(|it| it.completed_at.is_none()) {
                asked.remove(&open.request.id);
            }
            core.post_work(|state, core| {
                state.key_order.absent_finished(core, &state.table, asked);
            });
        });
        core.ports.journal.find_all(ids, reply);
    }

    /// Gives up the places of coordinations that have finished in another process.
    fn absent_finished(
        &mut self,
        core: &Core,
        table: &Table,
        finished: BTreeMap<CoordinationId, SlotKey>,
    ) {
        for (id, slot) in finished {
            if self.absent.get(&id).is_some_and(|it| it.0 == slot)
                && let Some((_, keys)) = self.absent.remove(&id)
            {
                self.leave_all(core, table, slot, &keys);
            }
        }
    }

    /// Whether this coordination is queued behind another.
    pub(super) fn has_predecessor(&self, key: SlotKey, keys: &[OrderingKey]) -> bool {
        keys.iter().enumerate().any(|(turn, it)| self.queues.has_predecessor(it, (key, turn)))
    }

    /// Whether another coordination is queued behind this one.
    pub(super) fn has_follower(&self, key: SlotKey, keys: &[OrderingKey]) -> bool {
        keys.iter().enumerate().any(|(turn, it)| self.queues.has_follower(it, (key, turn)))
    }

    /// Whether a call of [`Self::next_batch`] must be scheduled now.
    pub(super) fn schedule_batch(&mut self) -> bool {
        let is_needed = !self.later.is_empty() && !self.is_batch_scheduled;
        self.is_batch_scheduled |= is_needed;
        is_needed
    }

    /// The next batch of keys from large requests that may run.
    pub(super) fn next_batch(&mut self) -> Vec<Ticket> {
        self.is_batch_scheduled = false;
        let count = self.later.len().min(KEYS_PER_BATCH);
        self.later.drain(..count).collect()
    }

    /// Removes a coordination from one queue, identified by the index of its key.
    pub(super) fn leave_one(&mut self, core: &Core, table: &Table, key: SlotKey, turn: usize) {
        let keys = table.get(key).and_then(|entry| entry.queued_keys.as_deref());
        if let Some(left) = keys.and_then(|keys| keys.get(turn)) {
            self.leave(core, table, (key, turn), left);
        }
    }

    /// Removes a coordination that has left the table from all of its queues.
    pub(super) fn leave_all(
        &mut self,
        core: &Core,
        table: &Table,
        key: SlotKey,
        keys: &[OrderingKey],
    ) {
        for (turn, left) in keys.iter().enumerate() {
            self.leave(core, table, (key, turn), left);
        }
    }

    fn leave(&mut self, core: &Core, table: &Table, ticket: Ticket, left: &OrderingKey) {
        if let Some((next, turn)) = self.queues.leave(left, ticket)
            && table.get(next).is_some()
        {
            core.post_input(next, Input::TurnCame { turn });
        }
    }
}
