//! The coordinations that this process drives, indexed by slot, id and deadline.
//!
//! Invariants: a slot key never refers to a different coordination, because the generation
//! increases when a slot is reused. An id is in the table at most once. A slot has at most one
//! timer.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use crate::model::ids::CoordinationId;
use crate::model::operation::Operation;
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::time::Timestamp;
use crate::participants::Attachment;
use crate::participants::last_resource::Enlisted;
use crate::protocol::key_order::OrderingKey;
use crate::protocol::lock_block::Origin;
use crate::protocol::{Coordination, Input};

use super::Waiter;
use super::admission::permits::Permit;
use super::core::Core;
use super::locks::locking::HeldLocks;
use super::operator::commands::{Command, Postponed};
use super::operator::queries::results_of;
use super::progress::Progress;
use super::recovery::followers::Follower;

/// A slot and its generation. The journal returns it with each response, packed into one number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct SlotKey {
    index: u32,
    generation: u32,
}

impl SlotKey {
    pub(crate) fn token(self) -> u64 {
        u64::from(self.index) << 32 | u64::from(self.generation)
    }

    pub(crate) fn from_token(token: u64) -> Self {
        let index = u32::try_from(token >> 32).expect("the value fits in 32 bits");
        let generation =
            u32::try_from(token & u64::from(u32::MAX)).expect("the value fits in 32 bits");
        Self { index, generation }
    }
}

/// A coordination that this process drives, or a request that may become one.
#[expect(clippy::struct_excessive_bools, reason = "they are independent of each other")]
pub(crate) struct Entry {
    pub(crate) machine: Coordination,
    pub(crate) progress: Progress,
    /// When the callers time out and receive an in-doubt outcome. Set while a response is waiting
    /// for a record.
    pub(crate) in_doubt_at: Option<Timestamp>,
    /// Callers that are waiting for the initial response.
    pub(crate) waiters: Vec<Waiter>,
    /// Callers that are waiting for completion.
    pub(crate) end_waiters: Vec<Waiter>,
    /// Callers that repeated the request when no response was pending, such as after a restart.
    /// Each waits no longer than its own timeout.
    pub(crate) repeat_waiters: Vec<Follower>,
    /// Commands that have been executed and receive a response once their records are written.
    pub(crate) commands: Vec<Command>,
    /// Commands and requests that the entry cannot accept yet.
    pub(crate) postponed: Vec<Postponed>,
    pub(crate) attachment: Option<Attachment>,
    /// The operations for the begin record, if large values are omitted from it.
    pub(crate) recorded: Option<Vec<Operation>>,
    /// The caller's open transaction, until it is asked to decide.
    pub(crate) enlisted: Option<Arc<dyn Enlisted>>,
    /// The global position of the request's last event, once the journal has reported it.
    pub(crate) events_through: Option<u64>,
    /// For a resumed coordination: the identities of the stores that it began with.
    pub(crate) store_identities: Vec<Option<Timestamp>>,
    /// Whether it was resumed, and this service has none of the stores that it began with.
    pub(crate) is_foreign: bool,
    /// The latest known time at which no store had committed it, once it is being decided.
    pub(crate) decided_at: Option<Timestamp>,
    /// The decision that it has last proposed to the consensus service.
    pub(crate) proposed: Option<Decision>,
    pub(crate) locks: HeldLocks,
    pub(crate) origin: Origin,
    /// The keys whose queues the coordination has joined. Most coordinations join none.
    pub(crate) queued_keys: Option<Arc<[OrderingKey]>>,
    /// The time in its begin record, if this process has written that.
    pub(crate) recorded_at: Option<Timestamp>,
    /// Whether a step of another coordination is waiting for this one, in which case it needs no
    /// permit.
    pub(crate) is_nested: bool,
    /// The number of its follow-ups that have been submitted, but not confirmed.
    pub(crate) unrecorded_follow_ups: usize,
    /// Whether it is a choreographed saga whose stores are all in this closing service.
    pub(crate) has_local_hops: bool,
    /// Whether one of those hops cannot finish here.
    pub(crate) has_stuck_hop: bool,
    /// The responses of steps that the machine has not received yet.
    pub(crate) gathered: Vec<Input>,
    /// The permit state.
    pub(crate) permit: Permit,
    /// Whether the state machine has been started and reported to observers.
    pub(crate) is_begun: bool,
    /// Whether this process started the coordination and has not yet sent commit to any store.
    pub(crate) is_commit_unsent: bool,
    /// When the journal was last asked about this id.
    pub(crate) looked_up_at: Timestamp,
    /// When the state machine was last stepped.
    pub(crate) stepped_at: Timestamp,
    timer: Option<Timestamp>,
}

impl Entry {
    pub(crate) fn new(machine: Coordination, attachment: Option<Attachment>) -> Self {
        Self {
            machine,
            progress: Progress::default(),
            in_doubt_at: None,
            waiters: Vec::new(),
            end_waiters: Vec::new(),
            repeat_waiters: Vec::new(),
            commands: Vec::new(),
            postponed: Vec::new(),
            attachment,
            recorded: None,
            enlisted: None,
            events_through: None,
            store_identities: Vec::new(),
            is_foreign: false,
            decided_at: None,
            proposed: None,
            locks: HeldLocks::default(),
            origin: Origin::default(),
            queued_keys: None,
            recorded_at: None,
            is_nested: false,
            unrecorded_follow_ups: 0,
            gathered: Vec::new(),
            permit: Permit::None,
            is_begun: false,
            is_commit_unsent: false,
            has_local_hops: false,
            has_stuck_hop: false,
            looked_up_at: Timestamp::PAST,
            stepped_at: Timestamp::PAST,
            timer: None,
        }
    }

    /// The time in its begin record.
    pub(crate) fn begin_time(&self) -> Timestamp {
        self.recorded_at.unwrap_or_else(|| self.machine.began_at())
    }

    /// The time from the request to its begin record, if it has locks. Most requests wait for less
    /// than a millisecond, which is not worth recording.
    pub(crate) fn lock_wait_us(&self) -> u64 {
        let has_locks = !self.machine.header().assignment.locks.is_empty();
        let waited = self.begin_time().0 - self.machine.began_at().0;
        if has_locks && waited >= 1_000 { waited.unsigned_abs() } else { 0 }
    }

    pub(crate) fn id(&self) -> &CoordinationId {
        &self.machine.request().id
    }

    /// When the entry's next timer is due.
    pub(crate) fn deadline(&self) -> Option<Timestamp> {
        let of_repeats = self.repeat_waiters.iter().filter_map(|waiter| waiter.until);
        let of_postponed = self.postponed.iter().filter_map(|postponed| postponed.until);
        let own = self.machine.deadline().into_iter().chain(self.in_doubt_at);
        own.chain(of_repeats).chain(of_postponed).min()
    }

    /// Removes and returns all callers that are waiting for the initial response or for completion.
    pub(crate) fn take_waiters(&mut self) -> Vec<Waiter> {
        let mut waiters = std::mem::take(&mut self.waiters);
        waiters.append(&mut self.end_waiters);
        waiters.extend(self.repeat_waiters.drain(..).map(|repeat| repeat.waiter));
        waiters
    }
}

#[derive(Default)]
struct Slot {
    generation: u32,
    entry: Option<Box<Entry>>,
}

#[derive(Default)]
pub(crate) struct Table {
    slots: Vec<Slot>,
    free: Vec<u32>,
    by_id: HashMap<CoordinationId, SlotKey, foldhash::fast::RandomState>,
    timers: BTreeSet<(Timestamp, SlotKey)>,
}

impl Table {
    pub(crate) fn insert(&mut self, entry: Entry) -> SlotKey {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            u32::try_from(self.slots.len() - 1).expect("fewer than 2^32 coordinations are open")
        });
        let slot = &mut self.slots[index as usize];
        let key = SlotKey { index, generation: slot.generation };
        self.by_id.insert(entry.id().clone(), key);
        slot.entry = Some(Box::new(entry));
        key
    }

    pub(crate) fn get_mut(&mut self, key: SlotKey) -> Option<&mut Entry> {
        let slot = self.slots.get_mut(key.index as usize)?;
        if slot.generation == key.generation { slot.entry.as_deref_mut() } else { None }
    }

    pub(crate) fn get(&self, key: SlotKey) -> Option<&Entry> {
        let slot = self.slots.get(key.index as usize)?;
        if slot.generation == key.generation { slot.entry.as_deref() } else { None }
    }

    /// The slot for an id, regardless of what the journal knows about its entry. Do not use this to
    /// respond to callers; see `visibility`.
    pub(crate) fn slot_of(&self, id: &CoordinationId) -> Option<SlotKey> {
        self.by_id.get(id).copied()
    }

    pub(crate) fn remove(&mut self, key: SlotKey) -> Option<Box<Entry>> {
        self.get_mut(key)?;
        let slot = &mut self.slots[key.index as usize];
        let entry = slot.entry.take()?;
        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(key.index);
        self.by_id.remove(entry.id());
        if let Some(at) = entry.timer {
            self.timers.remove(&(at, key));
        }
        Some(entry)
    }

    /// Ensures that the slot's timer fires no later than `deadline`. An earlier timer is kept,
    /// because a spurious wake-up is cheaper than moving the timer on every step.
    pub(crate) fn set_timer(&mut self, key: SlotKey, deadline: Option<Timestamp>) {
        let Some(deadline) = deadline else { return };
        let Some(entry) = self.get_mut(key) else { return };
        match entry.timer {
            Some(at) if at <= deadline => {}
            earlier => {
                entry.timer = Some(deadline);
                if let Some(at) = earlier {
                    self.timers.remove(&(at, key));
                }
                self.timers.insert((deadline, key));
            }
        }
    }

    /// Pops a slot whose timer is due.
    pub(crate) fn pop_due(&mut self, now: Timestamp) -> Option<SlotKey> {
        let (at, key) = *self.timers.first()?;
        if at > now {
            return None;
        }
        self.timers.pop_first();
        if let Some(entry) = self.get_mut(key) {
            entry.timer = None;
        }
        Some(key)
    }

    pub(crate) fn next_timer(&self) -> Option<Timestamp> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub(crate) fn ids(&self) -> Vec<CoordinationId> {
        self.entries().map(|entry| entry.id().clone()).collect()
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.slots.iter().filter_map(|slot| slot.entry.as_deref())
    }

    /// The slots of the chosen entries.
    pub(crate) fn keys_where(&self, is_chosen: impl Fn(&Entry) -> bool) -> Vec<SlotKey> {
        let chosen = self.entries().filter(|entry| is_chosen(entry));
        chosen.filter_map(|entry| self.slot_of(entry.id())).collect()
    }

    pub(crate) fn drain(&mut self) -> impl Iterator<Item = Box<Entry>> {
        self.by_id.clear();
        self.timers.clear();
        self.slots.iter_mut().filter_map(|slot| slot.entry.take())
    }
}

impl Entry {
    pub(crate) fn answer(&self, core: &Core, waiters: Vec<Waiter>, outcome: &Outcome) {
        let began_at = self.machine.began_at();
        for waiter in waiters {
            let request = self.machine.request();
            let mut result = core.result_of(request, outcome.clone(), began_at);
            result.results = results_of(request, outcome.state, || self.machine.view().steps);
            waiter.send(Ok(result));
        }
    }

    /// Sends an unknown outcome to the callers, because the journal has not confirmed the decision.
    pub(crate) fn respond_in_doubt(&mut self, core: &Core) {
        self.in_doubt_at = None;
        let waiters = std::mem::take(&mut self.waiters);
        self.answer(core, waiters, &unconfirmed_outcome());
    }
}

pub(crate) fn unconfirmed_outcome() -> Outcome {
    let message = "in doubt: the journal has not yet confirmed the decision, which is still being \
         written; call wait_for() to wait for the outcome";
    unknown_outcome("journal.unconfirmed", message)
}

pub(crate) fn unknown_outcome(code: &str, message: &str) -> Outcome {
    Outcome {
        code: Some(code.to_owned()),
        message: Some(message.to_owned()),
        ..Outcome::for_all_operations(OutcomeKind::Unknown, TransactionState::Prepared, 0)
    }
}
