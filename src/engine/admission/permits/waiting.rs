//! Coordinations that have begun, and only wait: for the turn of a key, a retry, a projection, or
//! the outcome of a choreographed saga.
//!
//! Such a coordination returns its permit, and takes one again before its next call. It then
//! precedes the queue, because changes that are nested in a permit holder may be behind it.
//!
//! Invariants: an input that is held back reaches its machine when the wait ends, however it ends.
//! Each type has its own bound, and only a request that would wait too is rejected for it.

use std::collections::VecDeque;
use std::mem;

use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType};
use crate::protocol::Input;

use super::{Permit, indexes};
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::table::{Entry, SlotKey};

/// The wait of one coordination.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Wait {
    /// The unreachable stores that it waits for. It stays a part of their load.
    stores: Vec<usize>,
    /// The keys whose turn has come.
    turns: Vec<usize>,
    /// Whether a retry is due.
    is_due: bool,
}

/// All waits.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    /// Their number for each coordination type.
    counts: [usize; CoordinationType::ALL.len()],
    /// The coordinations that need a permit again.
    ready: VecDeque<SlotKey>,
}

impl Waiting {
    pub(super) fn total(&self) -> usize {
        self.counts.iter().sum()
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    fn is_full(&self, core: &Core, kind: CoordinationType) -> bool {
        let options = &core.ports.options;
        self.counts[kind as usize] >= options.concurrent_max + options.queued_max
    }
}

/// Whether coordinations of this type call their stores themselves, one step at a time.
fn calls_steps(kind: CoordinationType) -> bool {
    matches!(kind, CoordinationType::SagaOrchestration | CoordinationType::EventualConsistency)
}

impl Entry {
    /// Whether it holds a permit that it has no use for. A two-phase commit keeps its permit,
    /// because permit holders may be waiting for the rows that it has prepared.
    pub(crate) fn is_idle_with_permit(&self) -> bool {
        let kind = self.machine.request().kind;
        kind != CoordinationType::TwoPhaseCommit
            && self.permit == Permit::Taken
            && !self.progress.has_calls()
            && !self.progress.is_waiting()
            && self.is_recorded()
            && (!calls_steps(kind) || self.machine.is_quiet() || self.has_calls_awaiting_locks())
    }
}

impl EngineState {
    /// Explains why a request is rejected, if it would wait and too many already do.
    pub(crate) fn objection_to_waiting(
        &self,
        core: &Core,
        request: &CoordinationRequest,
    ) -> Option<String> {
        if request.consistency == ConsistencyLevel::Eventual
            || !self.permits.waiting.is_full(core, request.kind)
        {
            return None;
        }
        let awaited = match request.kind {
            CoordinationType::SagaChoreography => "their steps",
            CoordinationType::EventualConsistency if self.key_order.would_queue(request) => {
                "earlier changes of their keys"
            }
            CoordinationType::EventSourcing if self.projection_waits.is_behind(request) => {
                "projections"
            }
            _ => return None,
        };
        Some(format!(
            "{} requests are already waiting for {awaited}; find the cause with `unanimity \
             stuck`, try again later, or raise max_queued_coordinations",
            self.permits.waiting.counts[request.kind as usize]
        ))
    }

    /// Returns the permit of a coordination, if it is still idle.
    pub(crate) fn start_waiting(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key).filter(|it| it.is_idle_with_permit()) else {
            return;
        };
        let kind = entry.machine.request().kind;
        let is_full = self.permits.waiting.is_full(core, kind);
        let mut stores = Vec::new();
        if calls_steps(kind) && (is_full || self.outages.has_any()) {
            stores = entry.awaited_stores(core);
            if is_full && !stores.is_empty() {
                // Admission cannot foresee a retry, so beyond the bound it keeps its permit.
                return;
            }
            stores.retain(|store| self.outages.has(&core.ports.stores[*store].0));
        }
        self.permits.add_stalled(&stores);
        entry.permit = Permit::Waiting(Box::new(Wait { stores, ..Wait::default() }));
        self.permits.waiting.counts[kind as usize] += 1;
        self.permits.running -= 1;
        let permits = core.ports.options.concurrent_max;
        self.permits.remove_load(indexes(core, entry.machine.request()), permits);
        self.begin_next(core);
    }

    /// Holds back an input that would start a call, unless a permit is free. Returns true if so.
    pub(crate) fn holds_for_permit(&mut self, core: &Core, key: SlotKey, input: &Input) -> bool {
        let Some(entry) = self.table.get_mut(key) else { return false };
        let Permit::Waiting(wait) = &mut entry.permit else { return false };
        let request = entry.machine.request();
        let deadline = entry.machine.began_at() + request.timeout;
        let turn = match input {
            Input::TurnCame { turn } => Some(*turn),
            // The response to the caller is never delayed.
            Input::TimeReached if calls_steps(request.kind) && core.clock.now() < deadline => None,
            _ => return false,
        };
        if self.permits.running < core.ports.options.concurrent_max {
            self.reclaim_permit(core, key);
            return false;
        }
        if wait.turns.is_empty() && !wait.is_due {
            self.permits.waiting.ready.push_back(key);
        }
        wait.turns.extend(turn);
        wait.is_due |= turn.is_none();
        self.table.set_timer(key, Some(deadline));
        true
    }

    /// Gives a waiting coordination a permit, even if none is free: a call that follows a timeout
    /// or an operator's command cannot be held back.
    pub(crate) fn reclaim_permit(&mut self, core: &Core, key: SlotKey) {
        let is_waiting = |entry: &&mut Entry| matches!(entry.permit, Permit::Waiting(_));
        let Some(entry) = self.table.get_mut(key).filter(is_waiting) else { return };
        let Permit::Waiting(wait) = mem::replace(&mut entry.permit, Permit::Taken) else { return };
        self.permits.running += 1;
        self.permits.add_load(indexes(core, entry.machine.request()));
        self.end_wait(core, key, &wait);
    }

    /// Gives the free permits to the coordinations that need one again.
    pub(super) fn resume_ready(&mut self, core: &Core) {
        while self.permits.running < core.ports.options.concurrent_max
            && let Some(key) = self.permits.waiting.ready.pop_front()
        {
            let is_ready = |entry: &Entry| match &entry.permit {
                Permit::Waiting(wait) => wait.is_due || !wait.turns.is_empty(),
                _ => false,
            };
            if self.table.get(key).is_some_and(is_ready) {
                self.reclaim_permit(core, key);
            }
        }
    }

    pub(super) fn end_wait(&mut self, core: &Core, key: SlotKey, wait: &Wait) {
        let Some(entry) = self.table.get(key) else { return };
        self.permits.waiting.counts[entry.machine.request().kind as usize] -= 1;
        self.permits.remove_stalled(&wait.stores, core.ports.options.concurrent_max);
        for turn in &wait.turns {
            core.post_input(key, Input::TurnCame { turn: *turn });
        }
        if wait.is_due {
            core.post_input(key, Input::TimeReached);
        }
    }
}
