//! Enforces `max_per_process`. A run reserves a slot of its process in addition to that of its
//! queue. If there is none, the run is suspended for another process, or waits if it cannot move.
//!
//! Reservations are not recorded, because they end with the process. Invariant: work in a queue
//! with such a limit starts only while its reservation is granted.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::model::ids::StoreName;
use crate::model::value::Text;
use crate::model::workflow::queue::{Holder, QueueSpec};
use crate::protocol::Effect;
use crate::protocol::workflow::boundary::RunEffect;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reservation {
    Requested,
    Rejected,
    Granted,
}

/// The reservations of one run.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reservations {
    by_holder: BTreeMap<Holder, (u64, Reservation)>,
    count: u64,
    /// The effects that the machine has not returned yet.
    pub(crate) effects: Vec<Effect>,
}

impl Reservations {
    /// Requests a reservation if the queue needs one. Returns whether the work may start.
    pub(crate) fn reserve(&mut self, holder: Holder, queue: &QueueSpec) -> bool {
        let Some(most) = queue.limits.max_per_process else { return true };
        let (_, state) = self.by_holder.entry(holder).or_insert_with(|| {
            self.count += 1;
            self.effects.push(Effect::Run(RunEffect::Reserve(
                self.count,
                queue.name.clone(),
                most,
            )));
            (self.count, Reservation::Requested)
        });
        *state == Reservation::Granted
    }

    pub(crate) fn vacate(&mut self, holder: Holder) {
        if let Some((number, _)) = self.by_holder.remove(&holder) {
            self.effects.push(Effect::Run(RunEffect::Vacate(number)));
        }
    }

    /// Applies a response, and returns the holder unless the reservation has ended.
    pub(crate) fn responded(&mut self, number: u64, is_granted: bool) -> Option<Holder> {
        let (holder, (_, state)) = self.by_holder.iter_mut().find(|(_, it)| it.0 == number)?;
        *state = if is_granted { Reservation::Granted } else { Reservation::Rejected };
        Some(*holder)
    }

    pub(crate) fn has(&self, state: Reservation) -> bool {
        self.by_holder.values().any(|it| it.1 == state)
    }

    pub(crate) fn is_waiting(&self, holder: Holder) -> bool {
        self.by_holder.get(&holder).is_some_and(|it| it.1 != Reservation::Granted)
    }
}

/// A run's token, and the number of its reservation.
pub type Reserver = (u64, u64);

#[derive(Debug, Default)]
struct Slots {
    most: usize,
    holders: BTreeSet<Reserver>,
    waiting: VecDeque<Reserver>,
    /// The workflows whose runs have needed these slots.
    workflows: BTreeSet<StoreName>,
}

/// The slots of one process.
#[derive(Debug, Default)]
pub struct Capacity {
    by_queue: BTreeMap<Text, Slots>,
    queue_of: BTreeMap<Reserver, Text>,
}

impl Capacity {
    /// Returns whether a slot was free. If not, the reservation waits for one.
    pub fn reserve(
        &mut self,
        reserver: Reserver,
        workflow: &StoreName,
        (queue, most): (Text, usize),
    ) -> bool {
        let slots = self.by_queue.entry(queue.clone()).or_default();
        // If the code of a process disagrees with itself, the lowest limit applies.
        slots.most = if slots.most == 0 { most } else { slots.most.min(most) };
        slots.workflows.insert(workflow.clone());
        self.queue_of.insert(reserver, queue);
        let is_free = slots.holders.len() < slots.most;
        if is_free {
            slots.holders.insert(reserver);
        } else {
            slots.waiting.push_back(reserver);
        }
        is_free
    }

    /// Ends a reservation, and returns the one that gets its slot.
    pub fn vacate(&mut self, reserver: Reserver) -> Option<Reserver> {
        let slots = self.by_queue.get_mut(&self.queue_of.remove(&reserver)?)?;
        if !slots.holders.remove(&reserver) {
            slots.waiting.retain(|it| *it != reserver);
        }
        let has_room = slots.holders.len() < slots.most;
        let next = has_room.then(|| slots.waiting.pop_front())??;
        slots.holders.insert(next);
        Some(next)
    }

    /// The reservations of a run.
    pub fn of_run(&self, token: u64) -> Vec<Reserver> {
        self.queue_of.range((token, 0)..=(token, u64::MAX)).map(|(it, _)| *it).collect()
    }

    /// The number of slots in use.
    pub fn used(&self) -> usize {
        self.by_queue.values().map(|slots| slots.holders.len()).sum()
    }

    /// For each workflow that needs slots, the number of its runs that are certain to find one.
    pub fn free_slots(&self) -> BTreeMap<StoreName, usize> {
        let mut all = BTreeMap::new();
        for slots in self.by_queue.values() {
            let free = slots.most.saturating_sub(slots.holders.len());
            for workflow in &slots.workflows {
                let known = all.entry(workflow.clone()).or_insert(free);
                *known = free.min(*known);
            }
        }
        all
    }
}
