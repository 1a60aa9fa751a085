//! Handles the locks that dead processes left behind for their coordinations.
//!
//! A lock manager keeps these locks for the process that adopts the coordination (`locks`, duty 7).
//! When notified of them, the engine runs adoption immediately. It releases the locks of
//! coordinations that have finished or never started, because those have nothing to deliver. If the
//! lock table itself is lost, the journal determines which locks the open coordinations hold.
//! Invariant: a left-behind lock is released only after the journal has confirmed that its
//! coordination is not open, or by the process that drives it. An id without a record may begin at
//! any time, so only the locks that it had left before the journal was read are released.
//!
//! A repeated request is the same requester, so in a cluster its locks replace the orphaned ones;
//! if its begin finds the coordination open, it keeps them until the end record. If no survivor has
//! all stores, or the adopter dies, the locks stay.
//!
//! A kept lock (`protocol::kept_locks`) does not name its borrower. Once its process is gone, the
//! manager replaces it with orphaned locks of all open coordinations that may have borrowed it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::journal::{JournalError, StoredCoordination};
use crate::locks::{Grant, LockId, LockReply, LockRequest, OpenLock, OrphanedLocks, RequesterId};
use crate::model::ids::CoordinationId;
use crate::model::request::CoordinationRequest;
use crate::model::request::CoordinationType::TwoPhaseCommit;
use crate::protocol::Input;
use crate::protocol::lock_block::{guards_in, is_ticket, pins_in};
use crate::protocol::lock_plan::PlannedLock;

use super::locking::release_grants;
use super::pins::Parked;
use super::step_locks::locks_of_open;
use crate::engine::Found;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::error::EngineError;
use crate::engine::recovery::reports::Collector;
use crate::engine::table::Entry;
use crate::engine::visibility::Lookup;

/// The maximum number of coordinations looked up per notification. The next notification continues
/// from there.
const LOOKUPS_MAX: usize = 256;
/// The delay before retrying the query for open coordinations.
const RETRY_WAIT: Duration = Duration::from_millis(200);

/// The left-behind locks that this engine knows about.
#[derive(Default)]
pub(crate) struct LeftBehind {
    known: HashSet<CoordinationId>,
    /// The index at which the next round of lookups starts.
    next: usize,
}

/// Whether a request may borrow kept locks. The adopter of a two-phase commit only delivers a
/// decision to stores that have prepared, which is right even if the lock was lent to another.
pub(crate) fn borrows(request: &CoordinationRequest) -> bool {
    request.kind == TwoPhaseCommit
}

impl EngineState {
    /// Lets an adopted coordination proceed under a kept lock, whose process may be frozen. That
    /// lock stays until the coordination has finished, and so does the adopter's request.
    pub(crate) fn pass_kept(&mut self, core: &Core, id: &CoordinationId) {
        let Some(key) = self.table.slot_of(id) else { return };
        let entry = self.table.get(key).filter(|entry| entry.locks.is_reacquiring);
        let may_have_borrowed = |entry: &Entry| {
            let (request, mut locks) = (entry.machine.request(), entry.machine.locks().iter());
            borrows(request) && !locks.any(|it| request.is_held_by_caller(it.resource.as_str()))
        };
        if entry.is_some_and(may_have_borrowed) {
            self.step(core, key, Input::Locked { tokens: Vec::new() });
        }
    }

    /// Handles a lock manager's list of left-behind locks.
    pub(crate) fn locks_left(&mut self, core: &Core, left: OrphanedLocks) {
        let with_id = |(name, locks): (RequesterId, _)| {
            Some((CoordinationId::new(name.as_str()).ok()?, locks))
        };
        let left: Vec<_> = left.into_iter().filter_map(with_id).collect();
        let tickets: Vec<_> =
            left.iter().map(|(id, _)| id).filter(|id| is_ticket(id)).cloned().collect();
        if tickets.is_empty() {
            return self.release_left(core, &left);
        }
        let Some(engine) = core.this.upgrade() else { return };
        core.ports.runtime.spawn_boxed(async move {
            // A frozen process may still write a begin record. After an error, the manager will
            // notify the engine again.
            if engine.revoke(tickets).await.is_ok() {
                engine.post_work(move |state, core| state.release_left(core, &left));
            }
        });
    }

    fn release_left(&mut self, core: &Core, left: &[(CoordinationId, Vec<LockId>)]) {
        let known: HashSet<CoordinationId> = left.iter().map(|(id, _)| id.clone()).collect();
        if !known.is_subset(&self.left_behind.known) {
            // Other requests may be waiting for these locks, so do not wait for the next periodic
            // recovery.
            core.recover(Collector::new(None));
        }
        self.left_behind.known = known;
        let count = left.len().min(LOOKUPS_MAX);
        let first = self.left_behind.next;
        self.left_behind.next = if left.is_empty() { 0 } else { (first + count) % left.len() };
        for (id, locks) in left.iter().cycle().skip(first).take(count) {
            match self.table.lookup(id) {
                // A waiting request may be behind another one that waits for these locks.
                Lookup::Absent | Lookup::Waiting(_) => core.release_if_over(id, locks.clone()),
                Lookup::Beginning(key) | Lookup::Recorded(key) => self.replace_orphans(core, key),
            }
        }
    }
}

impl Core {
    /// Releases grants that no coordination in this process has used. They may have superseded the
    /// locks that a dead process left behind under this id, so they are kept if the journal has an
    /// open coordination with it.
    pub(crate) fn give_back(&self, id: &CoordinationId, grants: Vec<Grant>) {
        let Some(manager) = &self.ports.locks else { return };
        let requester = RequesterId::from(id);
        if !manager.keeps_orphaned() || !grants.iter().any(|it| manager.has_superseded(&it.lock_id))
        {
            return release_grants(manager.as_ref(), &requester, &grants);
        }
        let (this, manager, same_id) = (self.this.clone(), Arc::downgrade(manager), id.clone());
        let reply = Reply::new(move |found: Result<Option<Found>, EngineError>| {
            let is_open = |found: Found| found.stored.completed_at.is_none();
            if found.map_or(true, |found| found.is_some_and(is_open)) {
                if let Some(core) = this.upgrade() {
                    core.post_work(move |state, _| state.followers.keep_locks(&same_id, grants));
                }
            } else if let Some(manager) = manager.upgrade() {
                release_grants(manager.as_ref(), &requester, &grants);
            }
        });
        self.find_stored(id, reply);
    }

    /// Releases a coordination's orphaned locks unless it is open. `left` has those known so far.
    pub(crate) fn release_if_over(&self, id: &CoordinationId, left: Vec<LockId>) {
        let requester = RequesterId::from(id);
        let reply = self.reply(move |core, found: Result<Option<Found>, EngineError>| {
            let is_over = match found {
                Ok(Some(found)) => found.stored.completed_at.is_some(),
                Ok(None) => return core.release_unless_pinned(requester, left),
                // The manager will notify the engine again.
                Err(_) => false,
            };
            if let Some(manager) = core.ports.locks.as_ref().filter(|_| is_over) {
                tracing::info!(%requester, "releasing the locks of a dead process");
                manager.release_orphaned(&requester, core.lock_owner(), None);
            }
        });
        self.find_stored(id, reply);
    }

    /// Reports the locks of all open coordinations in the journal to the lock manager, regardless
    /// of owner.
    pub(crate) fn restore_locks(&self) {
        let Some(core) = self.this.upgrade() else { return };
        self.ports.runtime.spawn_boxed(async move {
            match (core.open_locks(|_| true).await, &core.ports.locks) {
                (Ok(held), Some(manager)) => manager.restore(held),
                (Ok(_), None) => {}
                (Err(error), _) => {
                    tracing::debug!(%error, "cannot read the locks of open coordinations yet");
                    core.after(RETRY_WAIT, Self::restore_locks);
                }
            }
        });
    }

    /// After an error, the reply is dropped, and the manager asks again.
    pub(crate) fn list_borrowed(self: Arc<Self>, reply: LockReply<Vec<LockRequest>>) {
        self.ports.runtime.clone().spawn_boxed(async move {
            if let Ok(open) = self.open_locks(borrows).await {
                reply.send(Ok(open.into_iter().map(|lock| lock.request).collect()));
            }
        });
    }

    async fn open_locks(
        &self,
        is_wanted: fn(&CoordinationRequest) -> bool,
    ) -> Result<Vec<OpenLock>, JournalError> {
        let journal = &self.ports.journal;
        let mut open: Vec<Arc<CoordinationRequest>> =
            answer_of(|it| journal.open_requests(it)).await?;
        open.retain(|request| is_wanted(request));
        let locking =
            open.iter().filter(|it| !self.planned_locks(it).is_empty() || !pins_in(it).is_empty());
        let ids = locking.map(|request| request.id.clone()).collect();
        let mut found: Vec<StoredCoordination> = answer_of(|it| journal.find_all(ids, it)).await?;
        found.retain(|stored| stored.completed_at.is_none());
        let parked = Parked::among(&found);
        let found: HashMap<_, _> = found.iter().map(|it| (&it.request.id, it)).collect();
        let mut held = Vec::new();
        for request in &open {
            let stored = found.get(&request.id);
            let pins = stored.map_or_default(|it| parked.pins_of(it));
            let own = stored.into_iter().filter(|_| !self.planned_locks(request).is_empty());
            let own = own.flat_map(|it| locks_of_open(it, &parked.keys));
            let own = own.filter(|(resource, _)| pins.iter().all(|it| it.0 != *resource));
            let own = own.map(|(resource, mode)| PlannedLock { resource, mode, participant: 0 });
            held.extend(own.chain(guards_in(request)).map(|lock| OpenLock {
                request: self.lock_request(&request.id, &lock),
                is_borrowed: request.is_held_by_caller(lock.resource.as_str()),
            }));
            let pins = pins.into_iter().map(|it| self.pin_request(request, it));
            held.extend(pins.map(|request| OpenLock { request, is_borrowed: true }));
        }
        Ok(held)
    }
}
