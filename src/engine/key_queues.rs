//! Adds coordinations to the queues of their keys (`protocol::key_order`), and removes them.
//!
//! Invariant: a coordination that has left the table has left every queue, and the next one in each
//! queue was notified.

use std::collections::VecDeque;
use std::sync::Arc;

use crate::protocol::Input;
use crate::protocol::key_order::{KeyQueues, OrderingKey};

use super::core::Core;
use super::table::{Entry, SlotKey, Table};

/// How many keys of a request get their turn before other coordinations are served again.
const TURNS_AT_ONCE: usize = 64;

/// A coordination in the queue of a key, with the index of that key among its own.
type Ticket = (SlotKey, usize);

/// The queues of operations on the same key.
#[derive(Default)]
pub(super) struct KeyOrder {
    queues: KeyQueues<Ticket>,
    /// The keys of large requests whose turn has come, and whose coordination does not know yet.
    later: VecDeque<Ticket>,
    /// Whether the message that asks for the next portion of them is on its way.
    is_portion_planned: bool,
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
            if turn < TURNS_AT_ONCE {
                core.post_input(key, Input::TurnCame { turn });
            } else {
                self.later.push_back((key, turn));
            }
        }
    }

    /// Whether [`Message::GiveLaterTurns`] has to be sent now.
    ///
    /// [`Message::GiveLaterTurns`]: super::core::Message::GiveLaterTurns
    pub(super) fn plans_portion(&mut self) -> bool {
        let is_needed = !self.later.is_empty() && !self.is_portion_planned;
        self.is_portion_planned |= is_needed;
        is_needed
    }

    /// The keys of large requests that get their turn now.
    pub(super) fn next_portion(&mut self) -> Vec<Ticket> {
        self.is_portion_planned = false;
        let count = self.later.len().min(TURNS_AT_ONCE);
        self.later.drain(..count).collect()
    }

    /// Removes a coordination from one queue, given by the index of its key.
    pub(super) fn leave_one(&mut self, core: &Core, table: &Table, key: SlotKey, turn: usize) {
        let keys = table.get(key).and_then(|entry| entry.queued_keys.as_deref());
        if let Some(left) = keys.and_then(|keys| keys.get(turn)) {
            self.leave(core, table, (key, turn), left);
        }
    }

    /// Removes a coordination that has left the table from all its queues.
    pub(super) fn leave_all(&mut self, core: &Core, table: &Table, key: SlotKey, entry: &Entry) {
        for (turn, left) in entry.queued_keys.iter().flat_map(|keys| keys.iter()).enumerate() {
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
