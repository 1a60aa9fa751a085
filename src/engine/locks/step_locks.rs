//! Acquires and releases locks while a coordination is running (duty 10 in `protocol`).
//!
//! **A saga** locks a late key as soon as a result has revealed it. That is out of the fixed order,
//! so the wait is bounded, and its step fails if it ends without the lock. A saga that can no
//! longer abort then releases all its locks, and acquires them again in order.
//!
//! **A delivery**, which is a change or a choreographed compensation, holds the lock of a key only
//! while its operations on that key can be delivered. A lock that its caller holds is acquired
//! under the caller's name, which does not wait, and outlasts the caller's own.
//!
//! Invariants: a call is held back until its locks are held. A lock is released only after the
//! result of its operation is on disk, or while no call on its key can be in flight. A coordination
//! has at most one request of this module pending.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::journal::StoredCoordination;
use crate::locks::{
    Acquired, Grant, LockError, LockMode, LockRequest, RequesterId, ResourceId, Terms, WaitId,
};
use crate::model::failure::{Explanation, FailureKind};
use crate::model::ids::CoordinationId;
use crate::model::key::key_text;
use crate::model::notes::REFERENCES_KEY;
use crate::model::operation::Operation;
use crate::model::outcome::Decision;
use crate::model::request::{CoordinationRequest, CoordinationType, HOP_KEY};
use crate::model::step::{StepAnswer, StepResults, StepState, StepSummary, Work};
use crate::model::value::Value;
use crate::participants::{has_reference, resolved};
use crate::protocol::key_order::{OrderingKey, troubles};
use crate::protocol::lock_block::{guards_in, is_guard, pins_in};
use crate::protocol::lock_plan::{
    PlannedLock, is_change, key_fields, late_lock, plan, recorded_locks,
};
use crate::protocol::{Effect, Input};

use super::locking::release_grants;
use super::pins::{Lent, leave_pins, pin_mode, release_lent};
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::table::{Entry, SlotKey};

const RETRY_WAIT: Duration = Duration::from_millis(200);
/// The delay of a review for each operation, which bounds the cost of reviewing a large request.
const REST_PER_OPERATION: Duration = Duration::from_micros(20);

pub(crate) type Lock = (ResourceId, LockMode);

/// The locks of a coordination that has late keys or lent locks, or is a delivery.
#[derive(Default)]
pub(crate) struct StepLocks {
    /// The steps that have late keys.
    late_steps: Vec<usize>,
    /// The locks of the compensations whose stores have revealed a lost result, by step.
    revealed: BTreeMap<usize, BTreeSet<Lock>>,
    held: BTreeSet<Lock>,
    /// The grants under the names of its caller.
    lent: Lent,
    /// The locks to acquire although no call may be waiting for them.
    ahead: BTreeSet<Lock>,
    /// The calls that are held back, with the locks that each needs.
    calls: Vec<(Effect, BTreeSet<Lock>)>,
    phase: Phase,
    /// Whether it is releasing all its locks, or acquiring them again.
    is_retaking: bool,
    is_review_due: bool,
    /// Whether the manager may have orphaned locks under its id.
    has_orphans: bool,
}

#[derive(Default)]
enum Phase {
    #[default]
    Idle,
    Acquiring {
        wait: WaitId,
        locks: Vec<Lock>,
        is_bounded: bool,
    },
    /// Waiting for the end of its calls, to release all its locks.
    Draining,
    /// Waiting for a release or a retry.
    Pausing,
}

impl StepLocks {
    pub(crate) fn note_held(&mut self, grants: &[Grant]) {
        self.held.extend(grants.iter().map(lock_of));
    }

    pub(crate) fn note_lost(&mut self, grant: &Grant) {
        self.held.remove(&lock_of(grant));
    }

    /// The pending request, if it may fail.
    pub(crate) fn bounded_wait(&self) -> Option<(WaitId, &[Lock])> {
        match &self.phase {
            Phase::Acquiring { wait, locks, is_bounded: true } => Some((*wait, locks)),
            _ => None,
        }
    }
}

fn lock_of(grant: &Grant) -> Lock {
    (grant.resource.clone(), grant.mode)
}

fn as_locks(planned: Vec<PlannedLock>) -> impl Iterator<Item = Lock> {
    planned.into_iter().map(|it| (it.resource, it.mode))
}

/// The late keys of a step. A saga of version 0.5.0 or earlier finishes without locking them.
fn late_keys(request: &CoordinationRequest, step: usize) -> impl Iterator<Item = &Value> {
    let is_new = request.metadata.get(REFERENCES_KEY).is_some();
    key_fields(&request.operations[step]).filter(move |it| is_new && has_reference(it))
}

/// The locks of the late keys of these steps that these results reveal.
fn late_locks<'a>(
    request: &'a CoordinationRequest,
    steps: impl IntoIterator<Item = usize>,
    results: impl Iterator<Item = (usize, &'a Value)>,
) -> BTreeSet<Lock> {
    let of_hops = match request.metadata.get(HOP_KEY).and_then(|hop| hop.get("results")) {
        Some(Value::Map(results)) => results.as_slice(),
        _ => &[],
    };
    let own = results.map(|(step, result)| (request.operations[step].id.as_str(), result));
    let results: Vec<_> = of_hops.iter().map(|(id, it)| (id.as_str(), it)).chain(own).collect();
    let mut locks = BTreeSet::new();
    for step in steps {
        for key in late_keys(request, step).filter_map(|it| resolved(it, &results)) {
            locks.extend(key_text(&key).map(|key| late_lock(&request.operations[step], &key)));
        }
    }
    locks
}

/// The late locks of a saga that has made this progress. An aborted one starts no further step.
fn known_late_locks(
    request: &CoordinationRequest,
    steps: &[StepSummary],
    decision: Option<Decision>,
) -> BTreeSet<Lock> {
    let has_begun = |step: usize| steps.get(step).is_some_and(|it| it.state != StepState::Pending);
    let is_needed = |step: &usize| decision != Some(Decision::Abort) || has_begun(*step);
    let results = steps.iter().enumerate().filter_map(|(at, it)| Some((at, it.result.as_ref()?)));
    let results = results.take_while(|(at, _)| *at < request.operations.len());
    late_locks(request, (0..request.operations.len()).filter(is_needed), results)
}

/// The locks of some operations of a delivery.
fn locks_of_delivery<'a>(
    request: &CoordinationRequest,
    operations: impl Iterator<Item = &'a Operation>,
) -> BTreeSet<Lock> {
    let mut locks: BTreeSet<Lock> = as_locks(plan(request, operations)).collect();
    if !is_change(request) && !locks.is_empty() {
        locks.extend(late_locks(request, 0..request.operations.len(), std::iter::empty()));
    }
    locks
}

/// The locks that an open coordination holds according to the journal, if these keys are parked.
pub(crate) fn locks_of_open(
    stored: &StoredCoordination,
    parked: &BTreeSet<OrderingKey>,
) -> BTreeSet<Lock> {
    let request = &*stored.request;
    let mut locks: BTreeSet<Lock> = as_locks(recorded_locks(request, stored.locks.len())).collect();
    if request.kind == CoordinationType::EventualConsistency && !locks.is_empty() {
        let is_active = |(at, operation): &(usize, &Operation)| {
            let state = stored.steps.get(*at).map_or_default(|it| it.state);
            matches!(state, StepState::Pending | StepState::Executing)
                && OrderingKey::of(operation).all(|key| !parked.contains(&key))
        };
        let active = request.operations.iter().enumerate().filter(is_active);
        return locks_of_delivery(request, active.map(|(_, operation)| operation));
    }
    if request.kind == CoordinationType::SagaOrchestration && !locks.is_empty() {
        locks.extend(known_late_locks(request, &stored.steps, stored.decision));
    }
    locks
}

impl Entry {
    /// Whether it is a change or a choreographed compensation.
    pub(crate) fn is_delivery(&self) -> bool {
        self.machine.request().kind == CoordinationType::EventualConsistency
    }

    pub(crate) fn has_calls_awaiting_locks(&self) -> bool {
        self.locks.steps.as_ref().is_some_and(|it| !it.calls.is_empty())
    }

    /// Finds out whether this module has anything to do for a new or resumed coordination.
    pub(crate) fn plan_step_locks(&mut self) {
        let request = self.machine.request();
        let has_steps = request.kind.has_steps() && self.machine.run().is_none();
        let joins_pins = self.locks.is_resumed && !self.origin.lenders.is_empty();
        if !has_steps && !joins_pins || self.machine.locks().is_empty() {
            return;
        }
        let is_late = |step: &usize| late_keys(request, *step).next().is_some();
        let late_steps: Vec<usize> = (0..request.operations.len()).filter(is_late).collect();
        if self.is_delivery() || !late_steps.is_empty() || !self.origin.lenders.is_empty() {
            self.locks.steps = Some(Box::new(StepLocks { late_steps, ..StepLocks::default() }));
        }
    }

    /// The locks that a call needs, and that the coordination may not hold.
    fn locks_for(&self, steps: &StepLocks, call: &Effect) -> BTreeSet<Lock> {
        let Effect::Execute { step, work, context, .. } = call else { return BTreeSet::new() };
        let request = &**self.machine.request();
        if self.is_delivery() {
            return locks_of_delivery(request, std::iter::once(&request.operations[*step]));
        }
        // A compensation must not wait for the key that has made a later step fail.
        let late = steps.late_steps.iter().filter(|it| *work == Work::Execute || *it == step);
        let results = context.iter().map(|(step, result)| (step, &**result));
        let mut locks = late_locks(request, late.copied(), results);
        locks.extend(steps.revealed.get(step).into_iter().flatten().cloned());
        let planned = self.machine.locks().iter();
        let lent = planned.filter(|it| self.origin.lenders.contains_key(&it.resource));
        locks.extend(lent.map(|it| (it.resource.clone(), it.mode)));
        locks.retain(|(resource, _)| !self.is_borrowed(resource));
        locks
    }

    /// Whether a step's compensation may have a late key that only its store can reveal.
    pub(crate) fn lacks_late_key(&self, step: usize, context: &StepResults) -> bool {
        let Some(steps) = &self.locks.steps else { return false };
        steps.late_steps.contains(&step)
            && !steps.revealed.contains_key(&step)
            && context.iter().all(|it| it.0 != step)
    }

    /// Whether its block keeps this lock for it until it has finished.
    fn is_borrowed(&self, resource: &ResourceId) -> bool {
        !self.locks.is_resumed && self.machine.request().is_held_by_caller(resource.as_str())
    }

    /// Cancels its request, and gives up the locks that it has under other names.
    pub(crate) fn end_step_locks(&self, core: &Core, is_shutdown: bool) {
        let (Some(steps), Some(manager)) = (&self.locks.steps, &core.ports.locks) else { return };
        if let Phase::Acquiring { wait, .. } = steps.phase {
            manager.cancel(wait);
        }
        let is_left = |it: &(RequesterId, Grant)| is_shutdown && self.has_pin_of(&it.0);
        let (left, others): (Lent, Lent) = steps.lent.iter().cloned().partition(is_left);
        leave_pins(manager.as_ref(), &left);
        release_lent(manager.as_ref(), &others);
    }

    fn has_pin_of(&self, name: &RequesterId) -> bool {
        pins_in(self.machine.request()).iter().any(|(_, it)| it == name)
    }

    /// Releases the locks of a delivery that another process drives. This one would not learn when
    /// a key is delivered or parked.
    pub(crate) fn release_keys_of_delivery(&mut self, core: &Core) {
        if let Some(manager) = core.ports.locks.as_ref().filter(|_| self.is_delivery()) {
            let keys = self.locks.grants.extract_if(.., |it| !is_guard(it.resource.as_str()));
            let keys: Vec<Grant> = keys.collect();
            release_grants(manager.as_ref(), &RequesterId::from(self.id()), &keys);
        }
    }

    /// Releases all locks except these and the guards.
    fn keep_only(&mut self, core: &Core, kept: &BTreeSet<Lock>) {
        let own = RequesterId::from(self.id());
        let (Some(steps), Some(manager)) = (&mut self.locks.steps, &core.ports.locks) else {
            return;
        };
        let is_surplus =
            |it: &Grant| !is_guard(it.resource.as_str()) && !kept.contains(&lock_of(it));
        let surplus: Vec<Grant> = self.locks.grants.extract_if(.., |it| is_surplus(it)).collect();
        release_grants(manager.as_ref(), &own, &surplus);
        for (name, grant) in steps.lent.extract_if(.., |(_, it)| is_surplus(it)) {
            release_grants(manager.as_ref(), &name, &[grant]);
        }
        steps.held.retain(|it| kept.contains(it));
        steps.ahead.retain(|it| kept.contains(it));
        // The caller may have released its own lock by the time that this one is needed again.
        let is_kept =
            |it: &ResourceId| LockMode::ALL.iter().any(|mode| kept.contains(&(it.clone(), *mode)));
        // An adopter's are pins, which may stay for as long as the lock is needed.
        self.origin.lenders.retain(|resource, _| self.locks.is_resumed || is_kept(resource));
    }
}

impl EngineState {
    /// Adds the locks that a request inherits: a hop those of its saga's caller, and a change those
    /// of the coordination whose step has submitted it.
    pub(crate) fn find_lenders(&self, entry: &mut Entry) {
        let find = |id: &CoordinationId| self.table.get(self.table.recorded(id)?);
        if let Some(saga) = entry.machine.request().root.as_ref().and_then(find) {
            entry.origin.lenders.clone_from(&saga.origin.lenders);
        }
        if entry.machine.request().root.is_some() {
            entry.origin.lenders.extend(pins_in(entry.machine.request()));
        }
        let Some(id) = &entry.origin.parent else { return };
        let is_hop = |it: &&Entry| it.machine.request().root.as_ref() == Some(id);
        let parent = find(id).filter(|it| it.machine.request().needs_stores_here());
        let Some(parent) = parent.or_else(|| self.table.entries().find(is_hop)) else { return };
        let name = RequesterId::from(parent.id());
        let writes =
            |it: &&Grant| matches!(it.mode, LockMode::Exclusive | LockMode::IntentExclusive);
        let held = parent.locks.grants.iter().filter(writes);
        entry.origin.lenders.extend(held.map(|it| (it.resource.clone(), name.clone())));
        let lent = parent.locks.steps.iter().flat_map(|it| &it.lent).filter(|it| writes(&&it.1));
        entry.origin.lenders.extend(lent.map(|(name, it)| (it.resource.clone(), name.clone())));
    }

    /// Makes the next attempt of a compensation wait for the keys in these results.
    pub(crate) fn note_revealed(&mut self, key: SlotKey, step: usize, results: &StepResults) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let Some(steps) = &mut entry.locks.steps else { return };
        let results = results.iter().map(|(step, result)| (step, &**result));
        steps.revealed.insert(step, late_locks(entry.machine.request(), [step], results));
    }

    /// Returns an effect, unless it is a call that must wait for locks.
    pub(crate) fn pass_if_locked(
        &mut self,
        core: &Core,
        key: SlotKey,
        effect: Effect,
    ) -> Option<Effect> {
        let is_call = matches!(effect, Effect::Execute { .. });
        let entry = if is_call { self.table.get_mut(key) } else { None };
        let Some(entry) = entry else { return Some(effect) };
        let Some(steps) = &entry.locks.steps else { return Some(effect) };
        let needed = entry.locks_for(steps, &effect);
        if !steps.is_retaking && needed.is_subset(&steps.held) {
            return Some(effect);
        }
        entry.locks.steps.as_mut()?.calls.push((effect, needed));
        // A redriven operation is no longer parked.
        self.review_locks_soon(core, key);
        self.advance_step_locks(core, key);
        None
    }

    /// Fails the call of an aborting saga that is still waiting for its locks.
    pub(crate) fn cancel_unlocked_call(&mut self, core: &Core, key: SlotKey, cancelled: usize) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let (Some(steps), Some(manager)) = (&mut entry.locks.steps, &core.ports.locks) else {
            return;
        };
        let is_it =
            |call: &Effect| matches!(call, Effect::Execute { step, .. } if *step == cancelled);
        for (call, _) in steps.calls.extract_if(.., |(call, _)| is_it(call)) {
            entry.progress.call_started();
            let message = "not called, because the saga was aborted while it waited for a lock";
            if let Some(input) = failure_of(&call, message.to_owned()) {
                core.post_input(key, input);
            }
        }
        if let Some((wait, _)) = steps.bounded_wait().filter(|_| steps.calls.is_empty()) {
            manager.cancel(wait);
        }
    }

    /// Acquires the pins and the late keys of a resumed transaction or saga again.
    pub(crate) fn resume_step_locks(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key).filter(|it| !it.is_delivery()) else { return };
        let Some(steps) = &mut entry.locks.steps else { return };
        let view = entry.machine.view();
        let request = entry.machine.request();
        steps.ahead = known_late_locks(request, &view.steps, view.decision);
        let pinned = entry.origin.lenders.keys().filter(|_| request.root.is_none());
        steps.ahead.extend(pinned.map(|it| (it.clone(), pin_mode(request))));
        self.advance_step_locks(core, key);
    }

    /// Acquires the locks that a delivery lacks when it joins its queues: those of its caller, or
    /// all if it was resumed.
    pub(crate) fn lock_queued_keys(&mut self, core: &Core, key: SlotKey, turns: &[OrderingKey]) {
        let Some(entry) = self.table.get(key).filter(|it| it.locks.steps.is_some()) else { return };
        let is_resumed = entry.locks.is_resumed;
        if is_resumed || !entry.origin.lenders.is_empty() {
            let wanted = self.wanted_locks(core, key);
            if let Some(steps) = self.table.get_mut(key).and_then(|it| it.locks.steps.as_mut()) {
                (steps.ahead, steps.has_orphans) = (wanted, is_resumed);
            }
            self.advance_step_locks(core, key);
        }
        if is_resumed || self.key_order.has_predecessor(key, turns) {
            self.review_locks_soon(core, key);
        }
    }

    /// Replaces the orphaned locks of a delivery, which cannot be released one by one.
    pub(crate) fn replace_orphans(&mut self, core: &Core, key: SlotKey) {
        if let Some(steps) = self.table.get_mut(key).and_then(|it| it.locks.steps.as_mut()) {
            steps.has_orphans = true;
            self.review_locks_soon(core, key);
        }
    }

    /// The locks of a delivery's operations that are neither settled nor held up by a parked one.
    fn wanted_locks(&self, core: &Core, key: SlotKey) -> BTreeSet<Lock> {
        let Some(entry) = self.table.get(key) else { return BTreeSet::new() };
        let (request, order, now) = (entry.machine.request(), &self.key_order, core.clock.now());
        let open: BTreeSet<&OrderingKey> = match order.driven.get(&key) {
            Some(change) => order
                .places
                .get(change)
                .iter()
                .flat_map(|it| it.keys.keys().map(|it| &**it))
                .collect(),
            None => entry.queued_keys.iter().flat_map(|it| it.iter()).collect(),
        };
        let is_parked = entry.machine.is_parked();
        let steps = if is_parked { entry.machine.view().steps } else { Vec::new() };
        let is_active = |(at, operation): &(usize, &Operation)| {
            let mut keys = OrderingKey::of(operation).filter(|it| it.key.is_some());
            steps.get(*at).is_none_or(|it| it.state != StepState::Parked)
                && keys.all(|it| open.contains(&it) && !self.is_key_parked(&it, now))
        };
        let active = request.operations.iter().enumerate().filter(is_active);
        locks_of_delivery(request, active.map(|(_, operation)| operation))
    }

    /// Schedules the release of the locks that a delivery no longer needs.
    pub(crate) fn review_locks_soon(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key).filter(|it| it.is_delivery()) else { return };
        let Some(steps) = &mut entry.locks.steps else { return };
        if !std::mem::replace(&mut steps.is_review_due, true) {
            let count = u32::try_from(entry.machine.request().operations.len()).unwrap_or(u32::MAX);
            core.after(REST_PER_OPERATION * count, move |core| {
                core.post_work(move |state, core| state.review_locks(core, key));
            });
        }
    }

    fn review_locks(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let Some(steps) = &mut entry.locks.steps else { return };
        steps.is_review_due = false;
        let Some(turns) = entry.queued_keys.clone() else { return };
        let is_parked = entry.machine.is_parked();
        let view = if is_parked { entry.machine.view().steps } else { Vec::new() };
        let found = troubles(entry.machine.request(), &view);
        match self.key_order.driven.get(&key).cloned() {
            Some(change) => self.note_troubles(core, &change, found),
            None if turns.iter().any(|it| it.key.is_some()) => {
                // It has no place in its queues yet.
                return core.after(RETRY_WAIT / 10, move |core| {
                    core.post_work(move |state, core| state.review_locks_soon(core, key));
                });
            }
            None => {}
        }
        let mut wanted = self.wanted_locks(core, key);
        let is_aside = core.reachability.get().missing().next().is_some();
        let (Some(entry), Some(manager)) = (self.table.get_mut(key), &core.ports.locks) else {
            return;
        };
        let is_idle = wanted.is_empty();
        if entry.locks.is_resumed {
            // Its guards are among the orphaned locks.
            wanted.extend(as_locks(guards_in(entry.machine.request())));
        }
        entry.keep_only(core, &wanted);
        let own = RequesterId::from(entry.id());
        let Some(steps) = entry.locks.steps.as_mut().filter(|_| !is_aside) else { return };
        // A host that has restored its table reports the orphans only to its own process.
        if steps.has_orphans || is_parked || is_idle {
            steps.ahead = wanted.difference(&steps.held).cloned().collect();
            steps.has_orphans = !steps.ahead.is_empty();
            if !steps.has_orphans {
                manager.release_orphaned(&own, core.lock_owner(), None);
            }
            self.advance_step_locks(core, key);
        }
    }

    /// Makes the calls whose locks are held, and requests the next locks.
    fn advance_step_locks(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let Some(steps) = &mut entry.locks.steps else { return };
        if matches!(steps.phase, Phase::Draining) {
            return self.release_for_retaking(core, key);
        }
        let StepLocks { calls, held, is_retaking, .. } = &mut **steps;
        let ready = calls.extract_if(.., |(_, needed)| !*is_retaking && needed.is_subset(held));
        for (call, _) in ready.collect::<Vec<_>>() {
            self.execute_effect(core, key, call);
        }
        let (Some(entry), Some(manager)) = (self.table.get_mut(key), &core.ports.locks) else {
            return;
        };
        let (request, since) = (Arc::clone(entry.machine.request()), entry.working_since());
        let Some(steps) = entry.locks.steps.as_mut().filter(|it| matches!(it.phase, Phase::Idle))
        else {
            return;
        };
        steps.ahead.retain(|it| !steps.held.contains(it));
        let needed = steps.calls.iter().flat_map(|(_, needed)| needed.difference(&steps.held));
        let missing: BTreeSet<&Lock> = needed.chain(&steps.ahead).collect();
        // One request has one requester. The lent locks come first, because they do not wait.
        let lenders = &entry.origin.lenders;
        let lender = missing.iter().find_map(|(resource, _)| lenders.get(resource)).cloned();
        let of_requester = missing.into_iter().filter(|it| lenders.get(&it.0) == lender.as_ref());
        let locks: Vec<Lock> = of_requester.cloned().collect();
        if locks.is_empty() {
            if std::mem::take(&mut steps.is_retaking) {
                self.advance_step_locks(core, key);
            }
            return;
        }
        let is_bounded = !is_change(&request) && !steps.is_retaking;
        let options = &core.ports.options;
        let limits = steps.calls.iter().filter_map(|(call, _)| match call {
            Effect::Execute { timeout, .. } => Some(*timeout),
            _ => None,
        });
        let limit =
            options.lock_timeout.unwrap_or(options.prepare_timeout).min(options.lock_wait_max);
        let timeout = is_bounded.then(|| limits.fold(limit, Duration::min));
        let is_pinned = pins_in(&request).iter().any(|(_, it)| Some(it) == lender.as_ref());
        let lock_request = |(resource, mode): &Lock| {
            let lock = PlannedLock { resource: resource.clone(), mode: *mode, participant: 0 };
            let own = LockRequest {
                timeout,
                working_since: Some(since),
                is_protected: !is_bounded,
                ..core.lock_request(&request.id, &lock)
            };
            match lender.clone().filter(|it| *it != own.requester) {
                Some(requester) => {
                    // Except for a pin, an orphan under this name would belong to no coordination.
                    let journal = own.journal.clone().filter(|_| is_pinned);
                    LockRequest { requester, journal, is_protected: false, ..own }
                }
                None => own,
            }
        };
        let requests = locks.iter().map(lock_request).collect();
        let terms =
            Terms { skips_custom: entry.locks.is_resumed || lender.is_some(), ..Terms::default() };
        let reply = core.reply(move |core, result: Result<Acquired, LockError>| {
            let result = result.map(|it| it.grants);
            core.post_work(move |state, core| {
                state.step_locks_answered(core, (key, &request), lender, result);
            });
        });
        let wait = manager.acquire_on_terms(requests, terms, reply);
        steps.phase = Phase::Acquiring { wait, locks, is_bounded };
        self.lock_waits.extend(is_bounded.then_some(key));
    }

    fn step_locks_answered(
        &mut self,
        core: &Core,
        (key, request): (SlotKey, &CoordinationRequest),
        lender: Option<RequesterId>,
        result: Result<Vec<Grant>, LockError>,
    ) {
        let Some(entry) = self.table.get_mut(key).filter(|_| !core.closed.load(Ordering::SeqCst))
        else {
            let (Ok(grants), Some(manager)) = (result, &core.ports.locks) else { return };
            if lender.is_none() && request.kind != CoordinationType::EventualConsistency {
                return core.give_back(&request.id, grants);
            }
            let name = lender.unwrap_or_else(|| RequesterId::from(&request.id));
            return release_grants(manager.as_ref(), &name, &grants);
        };
        let result = entry.locks.explained(result);
        let Some(steps) = &mut entry.locks.steps else { return };
        let Phase::Acquiring { locks, is_bounded, .. } = std::mem::take(&mut steps.phase) else {
            return;
        };
        match (result, lender) {
            (Ok(grants), lender) => {
                steps.note_held(&grants);
                match lender.filter(|name| name.as_str() != request.id.as_str()) {
                    Some(name) => {
                        steps.lent.extend(grants.into_iter().map(|it| (name.clone(), it)));
                    }
                    None => entry.locks.grants.extend(grants),
                }
                self.review_locks_soon(core, key);
            }
            (Err(LockError::Cancelled), _) if is_bounded => steps.ahead.clear(),
            (Err(error), _) if is_bounded => {
                steps.ahead.clear();
                self.late_locks_refused(core, key, &locks, &error);
            }
            (Err(error), _) => {
                tracing::debug!(coordination = %request.id, %error, "retrying to lock its keys");
                steps.phase = Phase::Pausing;
                core.after(RETRY_WAIT, move |core| {
                    core.post_work(move |state, core| state.end_pause(core, key));
                });
            }
        }
        self.advance_step_locks(core, key);
    }

    fn end_pause(&mut self, core: &Core, key: SlotKey) {
        if let Some(steps) = self.table.get_mut(key).and_then(|it| it.locks.steps.as_mut()) {
            steps.phase = Phase::Idle;
            self.advance_step_locks(core, key);
        }
    }

    /// Fails the steps that need these locks, or starts over if the saga can no longer abort.
    fn late_locks_refused(&mut self, core: &Core, key: SlotKey, locks: &[Lock], error: &LockError) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let is_decided = entry.machine.view().decision.is_some();
        let Some(steps) = &mut entry.locks.steps else { return };
        let is_refused = |needed: &BTreeSet<Lock>| locks.iter().any(|it| needed.contains(it));
        let is_aborted = |call: &Effect| {
            entry.machine.is_aborting()
                && matches!(call, Effect::Execute { work: Work::Execute, .. })
        };
        let fails = |(call, needed): &mut (Effect, BTreeSet<Lock>)| {
            is_refused(needed) && (!is_decided || is_aborted(call))
        };
        let failed: Vec<_> = steps.calls.extract_if(.., fails).collect();
        if steps.calls.iter().any(|(_, needed)| is_refused(needed)) {
            (steps.phase, steps.is_retaking) = (Phase::Draining, true);
        }
        let message =
            format!("not called, because a key from an earlier result is locked: {error}");
        for input in failed.iter().filter_map(|(call, _)| failure_of(call, message.clone())) {
            self.step(core, key, input);
        }
    }

    /// Releases all locks of a saga once it has no call in flight. It then acquires them again.
    fn release_for_retaking(&mut self, core: &Core, key: SlotKey) {
        let (Some(entry), Some(manager)) = (self.table.get_mut(key), &core.ports.locks) else {
            return;
        };
        let own = RequesterId::from(entry.id());
        // A step whose result is not on disk may be repeated.
        let is_busy =
            entry.progress.has_calls() || entry.progress.is_waiting() || entry.locks.is_reacquiring;
        let Some(steps) = &mut entry.locks.steps else { return };
        if is_busy {
            return core.after(RETRY_WAIT / 10, move |core| {
                core.post_work(move |state, core| state.advance_step_locks(core, key));
            });
        }
        steps.ahead.extend(std::mem::take(&mut entry.locks.grants).iter().map(lock_of));
        steps.held.retain(|it| !steps.ahead.contains(it));
        steps.phase = Phase::Pausing;
        let reply = core.reply(move |core, released: Result<usize, LockError>| {
            core.post_work(move |state, core| match released {
                Ok(_) => state.end_pause(core, key),
                Err(_) => state.release_again(core, key),
            });
        });
        // This includes the locks that an earlier process has left behind.
        manager.release_all_of(&own, core.lock_owner(), reply);
    }

    fn release_again(&mut self, core: &Core, key: SlotKey) {
        if let Some(steps) = self.table.get_mut(key).and_then(|it| it.locks.steps.as_mut()) {
            steps.phase = Phase::Draining;
            core.after(RETRY_WAIT, move |core| {
                core.post_work(move |state, core| state.advance_step_locks(core, key));
            });
        }
    }
}

/// The response to a call that is not made.
fn failure_of(call: &Effect, message: String) -> Option<Input> {
    let Effect::Execute { step, work, attempt, .. } = *call else { return None };
    let message = Explanation::new(message, FailureKind::Conflict);
    let answer = StepAnswer::Failed { message, retryable: false };
    Some(Input::StepAnswered { step, work, attempt, answer })
}
