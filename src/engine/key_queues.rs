//! Adds coordinations to the per-key queues (`protocol::key_order`) and removes them.
//!
//! Invariant: a coordination that has left the table has also left every queue, and its successor
//! in each queue has been notified. `replaced_queues` delays this after a takeover.
//!
//! A large request starts its operations in batches, so that it does not delay other coordinations.

use std::collections::VecDeque;
use std::sync::Arc;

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
        for (turn, wanted) in keys.iter().enumerate() {
            if !self.queues.enter(wanted, (key, turn)) {
                continue;
            }
            if turn < KEYS_PER_BATCH {
                core.post_input(key, Input::TurnCame { turn });
            } else {
                self.later.push_back((key, turn));
            }
        }
    }

    /// Whether another coordination is queued behind this one.
    pub(super) fn has_follower(&self, key: SlotKey, keys: &[OrderingKey]) -> bool {
        keys.iter().enumerate().any(|(turn, it)| self.queues.has_follower(it, (key, turn)))
    }

    /// Whether [`Message::GiveLaterTurns`] must be sent now.
    ///
    /// [`Message::GiveLaterTurns`]: super::core::Message::GiveLaterTurns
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
