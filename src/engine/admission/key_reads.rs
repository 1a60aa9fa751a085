//! Keeps the per-key queues equal to the journal: reads which changes other processes have begun,
//! and polls those that something here waits for.
//!
//! Invariants: at most one read and one poll are in flight. While the queues may lack a change, no
//! other enters them except through a read. A process that is alone reads nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::base::tasks::SpawnBoxed;
use crate::base::waits::UNTIL_RETRY;
use crate::journal::changes::{NewChanges, begins_change, unsettled_keys};
use crate::journal::{JournalError, OpenCoordination, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::participants::SUBCLASS_IDENTITY;
use crate::protocol::key_order::{OrderingKey, Trouble, troubles};
use crate::protocol::retry::Backoff;

use super::key_queues::{Change, change_of};
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::table::SlotKey;
use crate::engine::visibility::Lookup;

const POLLS: Backoff =
    Backoff { base: Duration::from_millis(1), cap: Duration::from_millis(500), seed: 0 };
/// The pause after a poll for each change that it has read, which bounds the journal's load.
const REST_PER_CHANGE: Duration = Duration::from_micros(100);
/// How many changes at the front of a queue are polled.
const POLLED_MAX: usize = 8;
/// How many changes of other processes may accumulate before the finished ones are removed.
const UNPOLLED_MAX: usize = 256;
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// What the journal says about a change.
struct Progress {
    epoch: u32,
    /// Its unsettled keys.
    keys: Vec<OrderingKey>,
    is_locking: bool,
    troubles: BTreeMap<OrderingKey, Trouble>,
}

/// The state of the reads and polls.
#[derive(Default)]
pub(crate) struct KeyReads {
    seen: Vec<i64>,
    /// The coordinations that wait for the next read.
    unplaced: Vec<(SlotKey, CoordinationId)>,
    /// Whether the journal may have a change that no read covers.
    pub(crate) is_stale: bool,
    is_reading: bool,
    is_polling: bool,
    /// When the latest poll was sent.
    pub(crate) asked_at: Timestamp,
    poll_at: Option<Timestamp>,
    rests_until: Timestamp,
    quiet_until: Timestamp,
    fruitless_polls: u32,
    /// The number of other processes' changes after all were last polled.
    foreign_kept: usize,
}

impl KeyReads {
    /// Whether the queues have every change that precedes the one just acknowledged.
    pub(crate) fn is_current(&mut self, core: &Core) -> bool {
        self.is_stale |= core.ports.journal.take_foreign_changes();
        !self.is_stale && !self.is_reading
    }

    pub(crate) fn place_later(&mut self, core: &Core, slot: SlotKey, id: &CoordinationId) {
        self.unplaced.push((slot, id.clone()));
        self.read_soon(core);
    }

    pub(crate) fn read_soon(&mut self, core: &Core) {
        if !std::mem::replace(&mut self.is_reading, true) {
            // The rest of this batch of messages shares the read.
            core.post_work(|state, core| state.key_order.reads.read(core));
        }
    }

    fn read(&mut self, core: &Core) {
        self.is_stale = false;
        let (seen, count) = (self.seen.clone(), self.unplaced.len());
        let begun = self.unplaced.iter().map(|(_, id)| id.clone()).collect();
        let reply = core.reply(move |core, found: Result<NewChanges, JournalError>| {
            let found = found.map_err(|error| warn_of_failure(core, error));
            let Ok(NewChanges { changes, seen }) = found else {
                return core.after(POLLS.cap, |core| {
                    core.post_work(|state, core| state.key_order.reads.read(core));
                });
            };
            let changes = changes.iter().map(|(it, stores)| core.progress_of(it, stores)).collect();
            core.post_work(move |state, core| state.changes_read(core, changes, seen, count));
        });
        // The journal may need a lock that this thread holds.
        let journal = core.ports.journal.clone();
        core.ports.runtime.spawn_boxed(async move { journal.new_changes(seen, begun, reply) });
    }

    pub(crate) fn poll_soon(&mut self, core: &Core) {
        self.fruitless_polls = 0;
        self.schedule_poll(core);
    }

    fn schedule_poll(&mut self, core: &Core) {
        let now = core.clock.now();
        let at = self.rests_until.max(now + POLLS.bound(self.fruitless_polls));
        if !self.is_polling && self.poll_at.is_none_or(|planned| at < planned) {
            self.poll_at = Some(at);
            core.after(at.since(now), move |core| {
                core.post_work(move |state, core| state.poll_changes(core, at));
            });
        }
    }
}

fn warn_of_failure(core: &Core, error: JournalError) {
    core.post_work(move |state, core| {
        let (reads, now) = (&mut state.key_order.reads, core.clock.now());
        if now >= reads.quiet_until && !matches!(error, JournalError::Closed) {
            reads.quiet_until = now + WARNING_INTERVAL;
            tracing::warn!(%error, "could not read the order of eventual changes; retrying");
        }
    });
}

impl Core {
    /// Leaves out the keys of stores that this service lacks, or that only have the same name.
    fn progress_of(
        &self,
        stored: &StoredCoordination,
        identities: &[Option<Timestamp>],
    ) -> (Change, Progress) {
        let mut keys = unsettled_keys(stored);
        keys.retain(|key| {
            let Some(store) = self.ports.store(&key.store) else { return false };
            let mut recorded = stored.request.stores.iter().zip(identities);
            let recorded = recorded.find(|(name, _)| **name == key.store).and_then(|it| *it.1);
            let both = recorded.zip(store.created_at());
            both.is_none_or(|(it, own)| it == own || [it, own].contains(&SUBCLASS_IDENTITY))
        });
        let progress = Progress {
            epoch: stored.epoch,
            keys,
            is_locking: !stored.locks.is_empty(),
            troubles: troubles(&stored.request, &stored.steps),
        };
        ((stored.created_at, stored.request.id.clone()), progress)
    }
}

impl EngineState {
    /// Places the new changes. The read covers the first `count` unplaced coordinations.
    fn changes_read(
        &mut self,
        core: &Core,
        changes: Vec<(Change, Progress)>,
        seen: Vec<i64>,
        count: usize,
    ) {
        let (order, mut epochs) = (&mut self.key_order, BTreeMap::new());
        for (change, Progress { epoch, keys, is_locking, .. }) in changes {
            order.append(&change, keys, is_locking);
            epochs.insert(change, epoch);
        }
        for (index, (slot, id)) in std::mem::take(&mut order.reads.unplaced).into_iter().enumerate()
        {
            let Some(entry) = self.table.get(slot) else {
                order.reads.is_stale = true;
                continue;
            };
            let epoch = epochs.get(&change_of(entry));
            if index < count || epoch.is_some() {
                order.drive(
                    core,
                    slot,
                    entry,
                    epoch.is_some_and(|it| *it <= entry.machine.epoch()),
                );
            } else {
                order.reads.unplaced.push((slot, id));
            }
        }
        (order.reads.seen, order.reads.is_reading) = (seen, !order.reads.unplaced.is_empty());
        if order.reads.is_reading {
            order.reads.read(core);
        }
        if self.has_many_foreign() {
            self.key_order.reads.poll_soon(core);
        }
    }

    fn count_foreign(&self) -> usize {
        self.key_order.places.len().saturating_sub(self.key_order.driven.len())
    }

    fn has_many_foreign(&self) -> bool {
        self.count_foreign() > UNPOLLED_MAX + 2 * self.key_order.reads.foreign_kept
    }

    fn poll_changes(&mut self, core: &Core, planned: Timestamp) {
        let polls_all = self.has_many_foreign();
        let order = &mut self.key_order;
        if order.reads.poll_at.take_if(|at| *at == planned).is_none() {
            return;
        }
        (order.reads.is_polling, order.reads.asked_at) = (true, core.clock.now());
        let fronts =
            order.awaited.iter().flat_map(|key| order.queues.tickets(key).take(POLLED_MAX));
        let mut asked: BTreeSet<Change> = fronts.cloned().collect();
        if polls_all {
            let foreign = order.places.iter().filter(|(_, places)| places.slot.is_none());
            asked.extend(foreign.map(|(change, _)| change.clone()));
        }
        let ids = asked.iter().map(|(_, id)| id.clone()).collect();
        let reply =
            core.reply(move |core, found: Result<Vec<StoredCoordination>, JournalError>| {
                let found = found.map_err(|error| warn_of_failure(core, error));
                let found: Option<BTreeMap<_, _>> =
                    found.ok().map(|all| all.iter().map(|it| core.progress_of(it, &[])).collect());
                core.post_work(move |state, core| {
                    let reads = &mut state.key_order.reads;
                    let rest = REST_PER_CHANGE * u32::try_from(asked.len()).unwrap_or(0);
                    (reads.is_polling, reads.rests_until) = (false, core.clock.now() + rest);
                    reads.fruitless_polls = reads.fruitless_polls.saturating_add(1);
                    if let Some(found) = &found {
                        state.changes_polled(core, &asked, found);
                    }
                    if polls_all {
                        state.key_order.reads.foreign_kept = state.count_foreign();
                    }
                    if !state.key_order.awaited.is_empty() {
                        state.key_order.reads.schedule_poll(core);
                    }
                });
            });
        core.ports.journal.find_all(ids, reply);
    }

    fn changes_polled(
        &mut self,
        core: &Core,
        asked: &BTreeSet<Change>,
        found: &BTreeMap<Change, Progress>,
    ) {
        for change in asked {
            // A change that the journal lacks has finished, and was removed.
            let (epoch, keys) =
                found.get(change).map_or((u32::MAX, &[][..]), |it| (it.epoch, &it.keys[..]));
            if let Some(slot) = self.key_order.places.get(change).and_then(|it| it.slot)
                && self.is_replaced(slot, epoch)
            {
                self.deposed(core, slot);
            }
            if self.key_order.settle(change, keys) {
                self.key_order.reads.fruitless_polls = 0;
            }
            if let Some(progress) = found.get(change) {
                self.note_foreign_troubles(core, change, &progress.troubles);
            }
        }
        let order = &mut self.key_order;
        for key in std::mem::take(&mut order.awaited) {
            let is_own = |it: &&Change| order.places.get(*it).is_some_and(|it| it.slot.is_some());
            let first = order.queues.tickets(&key).next().cloned();
            let own = order.queues.tickets(&key).find(is_own).cloned();
            let Some(first) = first else { continue };
            let Some((_, own)) = own else {
                // A request for the key's lock wants to know the first change that is still open.
                order.awaited.extend((!asked.contains(&first)).then_some(key));
                continue;
            };
            if let Some(turn) = order.first_turn(&key).filter(|_| asked.contains(&first)) {
                core.waits.clear(own.as_str());
                order.start(core, turn);
                continue;
            }
            let (earlier, store) = (&first.1, &key.store);
            let cause = format!("'{earlier}' must first change the same key of store '{store}'");
            core.waits.note(own.as_str(), &cause, "see why that one is not finished", UNTIL_RETRY);
            order.awaited.insert(key);
        }
    }

    fn is_replaced(&self, slot: SlotKey, epoch: u32) -> bool {
        let entry = self.table.get(slot);
        entry.is_some_and(|it| it.queued_keys.is_some() && it.machine.epoch() < epoch)
    }

    /// Drops the entries that have the ids of adopted changes, since others may wait for those.
    pub(crate) fn make_room_for_adopted(&mut self, core: &Core, open: &[OpenCoordination]) {
        for adopted in open {
            let is_change = adopted.records.first().is_some_and(|(_, it)| begins_change(it));
            self.key_order.reads.is_stale |= is_change;
            match self.table.lookup(&adopted.id) {
                Lookup::Recorded(slot) if self.is_replaced(slot, adopted.epoch) => {
                    self.deposed(core, slot);
                }
                Lookup::Waiting(slot) | Lookup::Beginning(slot) if is_change => {
                    // Its callers get their response from the journal, like those of any repeat.
                    let message = "not started: an earlier request with this id is being recovered";
                    self.begin_refused(core, slot, "request.conflict", message.to_owned());
                }
                _ => {}
            }
        }
    }
}
