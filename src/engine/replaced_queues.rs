//! Keeps the order of a key's operations when another process takes over the first one.
//!
//! Those behind it have usually been taken over too, but write no record before their first
//! attempt, so they would not find out. Invariant: a replaced coordination keeps its places in the
//! queues until a later read of the journal has shown which queued ones this process still owns.

use std::sync::Arc;

use crate::journal::{JournalError, OpenCoordination, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::record::Record;
use crate::model::request::CoordinationType;
use crate::protocol::key_order::OrderingKey;

use super::core::Core;
use super::drive::EngineState;
use super::planted::Bug;
use super::standing::Lookup;
use super::table::{Entry, SlotKey};

/// The places of replaced coordinations.
#[derive(Default)]
pub(super) struct KeptPlaces {
    places: Vec<(SlotKey, Arc<[OrderingKey]>)>,
    /// While the journal is being read: how many places were kept before the read began.
    covered: Option<usize>,
}

fn is_queued(entry: &Entry) -> bool {
    entry.queued_keys.is_some() && entry.is_recorded()
}

fn is_ordered(open: &OpenCoordination) -> bool {
    let Some((_, Record::Begin { request, .. })) = open.records.first() else { return false };
    request.kind == CoordinationType::EventualConsistency
}

impl EngineState {
    /// Takes over the places of a coordination that is about to leave the table.
    pub(super) fn keep_places(&mut self, core: &Core, key: SlotKey) {
        let entry = self.table.get_mut(key).filter(|_| !Bug::OvertakesReplaced.is_planted());
        if let Some(keys) = entry.and_then(|entry| entry.queued_keys.take()) {
            self.kept_places.places.push((key, keys));
            self.read_queued_owners(core);
        }
    }

    /// Reads the epochs of the queued coordinations, if places are kept and no read is running.
    pub(super) fn read_queued_owners(&mut self, core: &Core) {
        let kept = &mut self.kept_places;
        if kept.places.is_empty() || kept.covered.is_some() {
            return;
        }
        kept.covered = Some(kept.places.len());
        let ids = self.table.entries().filter(|it| is_queued(it)).map(|it| it.id().clone());
        let reply = core.reply(|core, found: Result<Vec<StoredCoordination>, JournalError>| {
            let epoch_of = |it: StoredCoordination| (it.request.id.clone(), it.epoch);
            let epochs = found.ok().map(|found| found.into_iter().map(epoch_of).collect());
            core.post_work(|state, core| state.queued_owners_read(core, epochs));
        });
        core.ports.journal.find_all(ids.collect(), reply);
    }

    /// Drops the replaced coordinations, and lets the others move up. After a failed read, the
    /// periodic poll tries again.
    fn queued_owners_read(&mut self, core: &Core, epochs: Option<Vec<(CoordinationId, u32)>>) {
        let Some((covered, epochs)) = self.kept_places.covered.take().zip(epochs) else { return };
        // All are dropped in this step, so none of them gets the turn of another.
        for (id, epoch) in epochs {
            if let Some(key) = self.replaced_in_queue(&id, epoch) {
                self.stop_driving(core, key);
            }
        }
        for (key, keys) in self.kept_places.places.drain(..covered) {
            self.key_order.leave_all(core, &self.table, key, &keys);
        }
        self.read_queued_owners(core);
    }

    /// Drops the entries that have the ids of adopted coordinations, so that all of those are
    /// queued together, in the journal's order.
    pub(super) fn make_room_for_adopted(&mut self, core: &Core, open: &[OpenCoordination]) {
        for adopted in open {
            if let Some(key) = self.replaced_in_queue(&adopted.id, adopted.epoch) {
                self.deposed(core, key);
            } else if let Lookup::Waiting(key) | Lookup::Beginning(key) =
                self.table.lookup(&adopted.id)
                && is_ordered(adopted)
                && !Bug::RepeatDelaysAdopted.is_planted()
            {
                self.yield_to_adopted(core, key);
            }
        }
    }

    fn replaced_in_queue(&self, id: &CoordinationId, epoch: u32) -> Option<SlotKey> {
        let is_replaced = |entry: &Entry| is_queued(entry) && entry.machine.epoch() < epoch;
        self.table.slot_of(id).filter(|key| self.table.get(*key).is_some_and(is_replaced))
    }
}
