//! The permits that enforce `max_concurrent_coordinations`.
//!
//! A coordination holds a permit from its begin record until its caller receives a response. It
//! holds none while waiting for locks, so that a contended key does not slow down other work, and
//! it requests one when its locks are granted. A coordination with a permit never waits for a lock,
//! so permits and locks cannot deadlock; in a backlog, it only tries its locks (`locks/backlog`).
//! It also returns its permit during any other wait in which
//! it calls no store (`waiting`).
//!
//! **A coordination started by a step** needs no permit, because the step's coordination holds one
//! until the nested coordination has finished. Nor do the hops of such a choreographed saga.
//!
//! **An unresponsive store** would soon tie up all permits. A coordination that has waited for a
//! store for [`LEND_AFTER`] therefore lends out its permit as soon as another needs it. The number
//! of coordinations waiting for that store is capped at the number of permits. Others that need the
//! store are held back until it responds, and all the rest run.
//!
//! Invariants: a coordination starts only while fewer than `concurrent_max` hold a permit. The
//! queue is in request order. Keys of entries that no longer exist are skipped.

mod waiting;

use std::collections::VecDeque;
use std::mem;
use std::time::Duration;

use crate::model::request::CoordinationRequest;
use crate::model::step::StepState;
use crate::protocol::Input;

use self::waiting::{Wait, Waiting};
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::table::{Entry, SlotKey};

/// How long a store may keep a coordination waiting before its permit is lent out.
const LEND_AFTER: Duration = Duration::from_secs(1);

/// A coordination's permit state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Permit {
    /// No permit is needed, because the caller has its response or the coordination was resumed.
    #[default]
    None,
    /// Waiting for locks.
    Locking,
    /// Waiting in the queue.
    Queued,
    /// Holding a permit.
    Taken,
    /// The permit is lent out, and the coordination is waiting for these stores.
    Lent(Vec<usize>),
    /// The permit was returned, because no store is being called.
    Waiting(Box<Wait>),
}

/// The load on one store.
#[derive(Debug, Default)]
struct Load {
    /// The number of permit holders that use the store.
    running: usize,
    /// The number of coordinations that are waiting for the store without a permit.
    lent: usize,
    /// Queued coordinations that are held back because this store is full.
    crowded_out: VecDeque<SlotKey>,
}

/// The permit counts and the queue.
#[derive(Debug, Default)]
pub(crate) struct Permits {
    /// Whether coordinations may start. They wait until the recovered ones have queued for their
    /// locks and keys.
    admits: bool,
    /// The number of permits held.
    running: usize,
    /// The number of coordinations that have lent out their permit.
    lent: usize,
    /// The sum of [`Load::lent`] over all stores.
    stalled: usize,
    waiting: Waiting,
    /// The number of coordinations waiting for locks.
    locking: usize,
    /// The number of coordinations waiting for a permit.
    queued: usize,
    queue: VecDeque<SlotKey>,
    /// Queued coordinations that wait for a missing dependency (`stepping_aside`).
    deferred: Vec<SlotKey>,
    /// The load on each store, by store index.
    loads: Vec<Load>,
}

impl Permits {
    /// Whether coordinations may start.
    pub(crate) fn admits(&self) -> bool {
        self.admits
    }

    /// The number of coordinations waiting for a permit.
    pub(crate) fn queued(&self) -> usize {
        self.queued
    }

    /// The number of coordinations waiting for a permit or for locks.
    pub(crate) fn backlog(&self) -> usize {
        self.queued + self.locking
    }

    /// The number of running coordinations, including those that have lent out their permit.
    pub(crate) fn active(&self) -> usize {
        self.running + self.lent
    }

    /// Like [`Self::active`], with those that have returned their permit while they wait.
    pub(crate) fn busy(&self) -> usize {
        self.active() + self.waiting.total()
    }

    /// Explains to a caller why there is no capacity for another request.
    pub(crate) fn overload_message(&self) -> String {
        format!(
            "the service is at its limit, with {} running, {} queued and {} waiting for locks; try \
             again later, or raise max_concurrent_coordinations",
            self.active(),
            self.queued,
            self.locking
        )
    }

    fn load(&mut self, store: usize) -> &mut Load {
        if self.loads.len() <= store {
            self.loads.resize_with(store + 1, Load::default);
        }
        &mut self.loads[store]
    }

    /// Finds an unresponsive store that already has as many coordinations as there are permits.
    fn full_store(&self, stores: &[usize], permits: usize) -> Option<usize> {
        let is_full = |load: &Load| load.lent > 0 && load.running + load.lent >= permits;
        stores.iter().copied().find(|store| self.loads.get(*store).is_some_and(is_full))
    }

    /// Moves held-back coordinations back to the queue: as many as the store has room for, or all
    /// of them if it is responding again.
    fn requeue_crowded_out(&mut self, store: usize, permits: usize) {
        let load = self.load(store);
        let room = permits.saturating_sub(load.running + load.lent);
        let count = if load.lent == 0 { usize::MAX } else { room }.min(load.crowded_out.len());
        for key in load.crowded_out.drain(..count).collect::<Vec<_>>().into_iter().rev() {
            self.queue.push_front(key);
        }
    }

    /// Whether most keys in the queues are stale.
    fn is_mostly_stale(&self) -> bool {
        let crowded_out: usize = self.loads.iter().map(|load| load.crowded_out.len()).sum();
        self.queue.len() + crowded_out > 2 * self.queued + 64
    }

    /// Adds a permit holder to the load of its stores.
    fn add_load(&mut self, stores: impl Iterator<Item = usize>) {
        stores.for_each(|store| self.load(store).running += 1);
    }

    /// Counts a coordination that waits for these stores without a permit.
    fn add_stalled(&mut self, stores: &[usize]) {
        self.stalled += stores.len();
        for store in stores {
            self.load(*store).lent += 1;
        }
    }

    /// Undoes [`Permits::add_stalled`].
    fn remove_stalled(&mut self, stores: &[usize], permits: usize) {
        self.stalled -= stores.len();
        for store in stores {
            self.load(*store).lent -= 1;
            self.requeue_crowded_out(*store, permits);
        }
    }

    /// Undoes [`Permits::add_load`].
    fn remove_load(&mut self, stores: impl Iterator<Item = usize>, permits: usize) {
        for store in stores {
            self.load(store).running -= 1;
            self.requeue_crowded_out(store, permits);
        }
    }
}

impl Entry {
    /// Whether the entry is waiting for a permit.
    pub(crate) fn is_queued(&self) -> bool {
        self.permit == Permit::Queued
    }

    /// The indexes of the stores that were called and have not responded.
    fn awaited_stores(&self, core: &Core) -> Vec<usize> {
        let view = self.machine.view();
        let participants = view.stores.iter().filter(|store| {
            store.prepare_asked_at.is_some() && store.voted_at.is_none()
                || store.delivery_asked_at.is_some() && store.acknowledged_at.is_none()
        });
        let is_awaited =
            |state: StepState| matches!(state, StepState::Executing | StepState::Compensating);
        let operations = &self.machine.request().operations;
        let steps = view.steps.iter().zip(operations).filter(|(step, _)| is_awaited(step.state));
        let names = participants
            .map(|store| &store.store)
            .chain(steps.map(|(_, operation)| &operation.store));
        let mut stores: Vec<usize> = names.filter_map(|name| core.ports.index_of(name)).collect();
        stores.sort_unstable();
        stores.dedup();
        stores
    }
}

/// The indexes of a request's stores.
fn indexes<'a>(core: &'a Core, request: &'a CoordinationRequest) -> impl Iterator<Item = usize> {
    request.stores.iter().filter_map(|name| core.ports.index_of(name))
}

impl EngineState {
    /// Whether a request would get a permit now, without queueing.
    pub(crate) fn has_permit_for(&self, core: &Core, request: &CoordinationRequest) -> bool {
        let permits = core.ports.options.concurrent_max;
        self.permits.admits
            && self.permits.running < permits
            && self.permits.full_store(&self.slow_stores(core, request), permits).is_none()
    }

    /// Gives a coordination a permit, or queues it.
    pub(crate) fn request_permit(&mut self, core: &Core, key: SlotKey) {
        let saga = self.table.get(key).and_then(|hop| hop.machine.request().root.as_ref());
        let saga = saga.and_then(|saga| self.table.get(self.table.recorded(saga)?));
        let is_hop_of_nested = saga.is_some_and(|it| it.is_nested && it.machine.awaits_response());
        // The first recovery may be waiting for a new dispatcher, which needs no locks.
        if let Some(entry) = self.table.get_mut(key)
            && (entry.is_nested || is_hop_of_nested)
            && (self.permits.admits || entry.machine.request().is_dispatcher())
        {
            if !entry.is_begun && !entry.machine.locks().is_empty() {
                return self.start_locking(core, key);
            }
            entry.permit = Permit::None;
            return self.begin(core, key);
        }
        let Some(entry) = self.table.get(key) else { return };
        if self.permits.queue.is_empty() && self.has_permit_for(core, entry.machine.request()) {
            return self.take_permit(core, key);
        }
        // One that has waited for its locks precedes the requests that have arrived since.
        let (queue, began_at) = (&self.permits.queue, entry.machine.began_at());
        let is_later = |it: &SlotKey| {
            self.table.get(*it).is_some_and(|other| other.machine.began_at() > began_at)
        };
        let place = entry.is_begun.then(|| queue.iter().position(is_later)).flatten();
        self.permits.queue.insert(place.unwrap_or(queue.len()), key);
        self.mark_queued(key);
        self.begin_next(core);
    }

    /// Moves requests that wait for locks back to the front of the queue, in this order.
    pub(crate) fn queue_again(
        &mut self,
        core: &Core,
        keys: impl DoubleEndedIterator<Item = SlotKey>,
    ) {
        for key in keys.rev() {
            if self.table.get(key).is_some_and(|entry| entry.permit == Permit::Locking) {
                self.permits.locking -= 1;
                self.permits.queue.push_front(key);
                self.mark_queued(key);
            }
        }
        self.begin_next(core);
    }

    fn mark_queued(&mut self, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key) else { return };
        entry.permit = Permit::Queued;
        let deadline = entry.machine.began_at() + entry.machine.request().timeout;
        self.table.set_timer(key, Some(deadline));
        self.permits.queued += 1;
    }

    /// The indexes of a request's stores. Empty while no store is slow, which is nearly always.
    fn slow_stores(&self, core: &Core, request: &CoordinationRequest) -> Vec<usize> {
        if self.permits.stalled == 0 { Vec::new() } else { indexes(core, request).collect() }
    }

    fn take_permit(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key) else { return };
        entry.permit = Permit::Taken;
        self.permits.running += 1;
        self.permits.add_load(indexes(core, entry.machine.request()));
        self.begin(core, key);
    }

    fn begin(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key) else { return };
        match entry.locks.granted.take() {
            Some(tokens) => self.step(core, key, Input::Locked { tokens }),
            None if entry.is_begun => self.request_locks(core, key),
            None => {
                entry.is_begun = true;
                core.observe_begin(entry);
                self.step(core, key, Input::Started);
            }
        }
    }

    /// Starts a coordination that needs locks. It requests them without a permit.
    pub(crate) fn start_locking(&mut self, core: &Core, key: SlotKey) {
        self.mark_locking(core, key);
        self.begin(core, key);
    }

    /// Takes back the permit of a request that has tried its locks. The caller passes it on.
    pub(crate) fn return_permit_for_locks(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get(key).filter(|it| it.only_tries_locks()) else { return };
        let permits = core.ports.options.concurrent_max;
        self.permits.running -= 1;
        self.permits.remove_load(indexes(core, entry.machine.request()), permits);
        self.mark_locking(core, key);
    }

    fn mark_locking(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let locking_max = core.ports.options.concurrent_max + core.ports.options.queued_max;
        entry.locks.may_wait = self.permits.locking < locking_max;
        entry.permit = Permit::Locking;
        self.permits.locking += 1;
    }

    /// Requests a permit for a coordination whose locks were granted.
    pub(crate) fn finish_locking(&mut self, core: &Core, key: SlotKey) {
        self.permits.locking -= 1;
        self.request_permit(core, key);
    }

    /// Starts admitting new coordinations, now that the recovered ones have requested their locks.
    pub(crate) fn open_admission(&mut self, core: &Core) {
        if std::mem::replace(&mut self.permits.admits, true) {
            return;
        }
        let queue = mem::take(&mut self.permits.queue);
        for key in queue {
            if let Some(entry) = self.table.get_mut(key).filter(|entry| entry.is_queued()) {
                entry.permit = Permit::None;
                self.permits.queued -= 1;
                self.start_request(core, key);
            }
        }
    }

    /// Releases the permit of a coordination that has responded or been removed, and starts the
    /// next one.
    pub(crate) fn release_permit(&mut self, core: &Core, key: SlotKey) {
        let permits = core.ports.options.concurrent_max;
        let Some(entry) = self.table.get_mut(key) else { return };
        match mem::take(&mut entry.permit) {
            Permit::None => return,
            Permit::Locking => self.permits.locking -= 1,
            Permit::Queued => self.permits.queued -= 1,
            Permit::Taken => {
                self.permits.running -= 1;
                self.permits.remove_load(indexes(core, entry.machine.request()), permits);
            }
            Permit::Lent(stores) => {
                self.permits.lent -= 1;
                self.permits.remove_stalled(&stores, permits);
            }
            Permit::Waiting(wait) => self.end_wait(core, key, &wait),
        }
        self.begin_next(core);
    }

    /// Starts queued coordinations while permits are available.
    pub(crate) fn begin_next(&mut self, core: &Core) {
        let permits = core.ports.options.concurrent_max;
        self.resume_ready(core);
        while self.permits.admits && self.permits.running < permits {
            let Some(next) = self.permits.queue.pop_front() else { break };
            let Some(entry) = self.table.get(next).filter(|entry| entry.is_queued()) else {
                continue;
            };
            let stores = self.slow_stores(core, entry.machine.request());
            if let Some(store) = self.permits.full_store(&stores, permits) {
                self.permits.load(store).crowded_out.push_back(next);
                continue;
            }
            self.permits.queued -= 1;
            self.take_permit(core, next);
        }
    }

    /// Removes a coordination from the queue.
    pub(crate) fn leave_queue(&mut self, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key).filter(|entry| entry.is_queued()) else { return };
        entry.permit = Permit::None;
        self.permits.queued -= 1;
        // The key is normally skipped when it reaches the front. A stalled queue is compacted here
        // instead.
        if self.permits.is_mostly_stale() {
            let Self { table, permits, .. } = self;
            let crowded_out = permits.loads.iter_mut().map(|load| &mut load.crowded_out);
            for queue in crowded_out.chain([&mut permits.queue]) {
                queue.retain(|key| table.get(*key).is_some_and(Entry::is_queued));
            }
        }
    }

    /// Queues a request that must not start, even if a permit is free.
    pub(crate) fn defer_in_queue(&mut self, key: SlotKey) {
        self.mark_queued(key);
        self.permits.deferred.push(key);
    }

    /// Takes the keys of those requests. The caller must start, abort or defer each again.
    pub(crate) fn take_deferred(&mut self) -> Vec<SlotKey> {
        mem::take(&mut self.permits.deferred)
    }

    /// The queued coordinations, in order.
    pub(crate) fn queued_keys(&self) -> Vec<SlotKey> {
        let crowded_out = self.permits.loads.iter().flat_map(|load| &load.crowded_out);
        let all = crowded_out.chain(&self.permits.queue).chain(&self.permits.deferred).copied();
        all.filter(|key| self.table.get(*key).is_some_and(Entry::is_queued)).collect()
    }

    /// Lends out the permits of coordinations that are waiting for a store, if others need them.
    pub(crate) fn lend_permits(&mut self, core: &Core) {
        let permits = core.ports.options.concurrent_max;
        let is_wanted = !self.permits.queue.is_empty() || self.permits.waiting.has_ready();
        if self.permits.running < permits || !is_wanted {
            return;
        }
        let now = core.clock.now();
        let is_stuck = |entry: &&Entry| {
            entry.permit == Permit::Taken && now.since(entry.stepped_at) >= LEND_AFTER
        };
        let stuck = self.table.entries().filter(is_stuck);
        let stuck: Vec<_> = stuck
            .filter_map(|entry| Some((self.table.slot_of(entry.id())?, entry.awaited_stores(core))))
            .filter(|(_, awaited)| !awaited.is_empty())
            .collect();
        for (key, awaited) in stuck {
            let Some(entry) = self.table.get_mut(key) else { continue };
            self.permits.add_stalled(&awaited);
            self.permits.remove_load(indexes(core, entry.machine.request()), permits);
            entry.permit = Permit::Lent(awaited);
            self.permits.running -= 1;
            self.permits.lent += 1;
        }
        self.begin_next(core);
    }
}
