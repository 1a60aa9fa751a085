//! Acquires and releases the locks of coordinations, and reports lost locks to the state machines.
//!
//! `protocol::lock_plan` determines which locks are needed. A lock manager grants them, possibly
//! before `acquire_many` returns. Invariants: locks granted to a coordination that no longer exists
//! are released. The locks of a coordination whose outcome is unknown are kept for as long as the
//! manager is open. A coordination that finished without a begin record is reported as such only if
//! the journal has no other attempt with its id.
//!
//! A pause can end a session at any point, and the report of that may come late. So the engine asks
//! the manager twice: before the begin record, whether the locks under which the caller has read
//! are still held; and after it, whether the coordination's own are. From then on, other processes
//! find the record and leave those locks alone.
//!
//! A coordination that requires manual action keeps its locks. One whose locks are denied keeps the
//! age of its first attempt for victim selection. A replaced process keeps its locks until the
//! journal has the end record. `copies` and `step_locks` have the exceptions.
//!
//! Only shared lock managers pass fencing tokens to stores, because a single process's tokens mean
//! nothing to a store that outlives it.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::base::failpoint;
use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::locks::{
    Acquired, Deadlock, Grant, LockError, LockId, LockListener, LockManager, LockReply,
    LockRequest, OrphanedLocks, Terms, WaitId,
};
use crate::model::event::CoordinationEvent;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::ids::{ClusterId, CoordinationId};
use crate::model::lock::{Fence, LockMode, Owner, RequesterId, ResourceId};
use crate::model::outcome::{Decision, Outcome, Vote};
use crate::model::record::{Reason, Record};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::{StepAnswer, TransientCause, Work};
use crate::model::time::Timestamp;
use crate::protocol::lock_block::is_guard;
use crate::protocol::lock_plan::{PlannedLock, locks_of};
use crate::protocol::token_floor::fence_against_floor;
use crate::protocol::{Effect, Input};

use super::blocks::Ticket;
use super::orphaned_locks::borrows;
use super::step_locks::{Lock, StepLocks};
use crate::engine::Found;
use crate::engine::admission::intake::{refuse, respond_from_journal};
use crate::engine::admission::permits::Permit;
use crate::engine::core::{Core, Message};
use crate::engine::drive::EngineState;
use crate::engine::planted::Bug;
use crate::engine::recovery::followers::Follower;
use crate::engine::table::{Entry, SlotKey};

/// The maximum number of rejected coordinations whose first start time is remembered.
const FIRST_STARTS_MAX: usize = 10_000;
/// How long a journal lookup may take before callers are notified that the journal is not
/// responding.
pub(crate) const LOOKUP_MAX: Duration = Duration::from_secs(5);

/// The locks of one coordination.
#[derive(Default)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct HeldLocks {
    pub(crate) wait: Option<WaitId>,
    pub(crate) grants: Vec<Grant>,
    /// The fencing tokens, while the coordination holds its locks and waits for a permit.
    pub(crate) granted: Option<Vec<u64>>,
    /// Whether the coordination may wait for its locks. If not, they are granted immediately or the
    /// request is rejected.
    pub(crate) may_wait: bool,
    /// The locks that its machine has asked for, when, and the time that it had left then.
    asked: Option<(Arc<[PlannedLock]>, Timestamp, Option<Duration>)>,
    /// The line in which it is a head (`backlog`).
    pub(crate) line: Option<Box<Lock>>,
    /// The first start time, if an earlier attempt with this id was rejected.
    pub(crate) first_started: Option<Timestamp>,
    /// Whether the coordination was resumed after a restart. An earlier process may have left locks
    /// behind under its id.
    pub(crate) is_resumed: bool,
    /// Whether the coordination was resumed and has not reacquired its locks yet.
    pub(crate) is_reacquiring: bool,
    /// Whether the coordination lost a lock, which the manager may keep for the process that takes
    /// over.
    pub(crate) has_lost: bool,
    /// Whether the coordination has locked the guards of blocks, here or in an earlier process.
    pub(crate) has_guards: bool,
    /// Whether its begin record has been held back.
    pub(crate) was_delayed: bool,
    /// Held from the confirmation of its blocks until the journal responds to its begin record.
    pub(crate) ticket: Option<Box<Ticket>>,
    /// The locks that were lost before the manager's response arrived, with the reasons.
    lost_early: Vec<(LockId, String)>,
    /// Set if the locks of its calls differ from those that it begins with.
    pub(crate) steps: Option<Box<StepLocks>>,
    /// The error to report for a request that was cancelled because of a failing change.
    pub(crate) behind_failing: Option<Box<LockError>>,
    /// Why a new coordination did not get its locks.
    error: Option<Box<LockError>>,
}

impl HeldLocks {
    /// How long it may wait for its locks in all, and how much longer for a silent session.
    fn limits(&self, core: &Core) -> Option<(Duration, Duration)> {
        // A resumed coordination has no timeout and waits until it has its locks.
        let (left, options) = (self.asked.as_ref()?.2?, &core.ports.options);
        let timeout = options.lock_timeout.map_or(left, |max| left.min(max));
        Some((timeout, left.min(options.lock_wait_max).saturating_sub(timeout).min(timeout / 2)))
    }

    /// How long it has waited for its locks, if that has reached its timeout.
    pub(crate) fn waited_out(&self, core: &Core, now: Timestamp) -> Option<Duration> {
        let waited = now.since(self.asked.as_ref()?.1);
        (waited >= self.limits(core)?.0).then_some(waited)
    }

    /// Replaces the error of a request that was cancelled because of a failing change.
    pub(crate) fn explained<T>(&mut self, result: Result<T, LockError>) -> Result<T, LockError> {
        let cause = self.behind_failing.take();
        result.map_err(|error| cause.map_or(error, |it| *it))
    }
}

/// The first start times of rejected coordinations. A retry keeps its original age, so that the
/// same coordination is not repeatedly chosen as a deadlock victim. The size is bounded, and the
/// oldest entries are evicted first.
#[derive(Default)]
pub(crate) struct FirstStarts {
    at: HashMap<CoordinationId, Timestamp>,
    order: VecDeque<CoordinationId>,
}

impl FirstStarts {
    pub(crate) fn of(&self, id: &CoordinationId) -> Option<Timestamp> {
        // The map is usually empty, so avoid hashing the id.
        if self.at.is_empty() { None } else { self.at.get(id).copied() }
    }

    fn remember(&mut self, id: CoordinationId, at: Timestamp) {
        if self.at.contains_key(&id) {
            return;
        }
        if self.order.len() >= FIRST_STARTS_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.at.remove(&oldest);
        }
        self.order.push_back(id.clone());
        self.at.insert(id, at);
    }
}

/// Forwards a lock manager's events to the engine. Holds a weak reference, because the engine owns
/// the manager.
pub(crate) struct LockEventListener(pub(crate) Weak<Core>);

impl LockListener for LockEventListener {
    fn lost(&self, lock_id: &LockId, requester: &RequesterId, reason: &str) {
        if let Some(core) = self.0.upgrade() {
            let (id, requester, reason) = (lock_id.clone(), requester.clone(), reason.to_owned());
            core.post_work(move |state, core| state.lock_lost(core, &id, &requester, &reason));
        }
    }

    fn deadlock(&self, deadlock: &Deadlock) {
        if let Some(core) = self.0.upgrade() {
            let found = core.deadlocks.fetch_add(1, Ordering::Relaxed) + 1;
            let Deadlock { victim, resource, .. } = deadlock;
            let code = "transaction.aborted.deadlock";
            tracing::warn!(%victim, %resource, code, found, "deadlock detected");
            if let Some(bus) = &core.ports.bus {
                bus.emit(CoordinationEvent::Deadlock(Box::new(deadlock.clone())), None);
            }
        }
    }

    fn journal(&self) -> Option<ClusterId> {
        self.0.upgrade().map(|core| core.ports.journal.cluster().clone())
    }

    fn left(&self, left: &OrphanedLocks) {
        if let Some(core) = Core::running(&self.0) {
            let left = left.clone();
            core.post_work(move |state, core| state.locks_left(core, left));
        }
    }

    fn behind_kept(&self, requester: &RequesterId) {
        if let (Some(core), Ok(id)) = (self.0.upgrade(), CoordinationId::new(requester.as_str())) {
            core.post_work(move |state, core| state.pass_kept(core, &id));
        }
    }

    fn borrowed_locks(&self, reply: LockReply<Vec<LockRequest>>) {
        if let Some(core) = Core::running(&self.0) {
            core.list_borrowed(reply);
        }
    }

    fn table_lost(&self) -> bool {
        let core = Core::running(&self.0);
        if let Some(core) = &core {
            core.post_work(|_, core| core.restore_locks());
        }
        core.is_some()
    }
}

impl Core {
    /// The request that restores one lock of an open coordination.
    pub(crate) fn lock_request(&self, id: &CoordinationId, lock: &PlannedLock) -> LockRequest {
        LockRequest {
            resource: lock.resource.clone(),
            mode: lock.mode,
            requester: RequesterId::from(id),
            timeout: None,
            lease: None,
            working_since: None,
            is_protected: true,
            coordination: Some(id.clone()),
            journal: Some(self.ports.journal.cluster().clone()),
            owner: Some(self.lock_owner()),
        }
    }

    /// Distinguishes this journal's coordinations from others with the same ids.
    pub(crate) fn lock_owner(&self) -> Owner {
        Owner::of_journal(self.ports.journal.cluster())
    }
}

impl EngineState {
    /// Begins the wait for a coordination's locks.
    pub(crate) fn acquire(
        &mut self,
        core: &Core,
        key: SlotKey,
        locks: Arc<[PlannedLock]>,
        timeout: Option<Duration>,
    ) {
        if let Some(entry) = self.table.get_mut(key) {
            entry.locks.asked = Some((locks, entry.stepped_at, timeout));
            self.request_locks(core, key);
        }
    }

    /// Asks the manager for those locks. This runs under the core's lock, so it must not block.
    pub(crate) fn request_locks(&mut self, core: &Core, key: SlotKey) {
        let is_try = self.table.get(key).is_some_and(Entry::only_tries_locks);
        if is_try && self.skips_try(core, key) {
            return;
        }
        let (Some(entry), Some(manager)) = (self.table.get_mut(key), &core.ports.locks) else {
            return;
        };
        let Some((locks, asked_at, _)) = &entry.locks.asked else { return };
        let id = entry.id();
        let requester = RequesterId::from(id);
        let may_wait = !is_try && (entry.locks.may_wait || entry.locks.is_resumed);
        let waited = core.clock.now().since(*asked_at);
        let (timeout, extension) = match entry.locks.limits(core) {
            _ if !may_wait => (Some(Duration::ZERO), Duration::ZERO),
            Some((timeout, extension)) => (Some(timeout.saturating_sub(waited)), extension),
            None => (None, Duration::ZERO),
        };
        let since = entry.working_since();
        let request = |lock: &PlannedLock| LockRequest {
            timeout,
            working_since: Some(since),
            is_protected: timeout.is_none(),
            ..core.lock_request(id, lock)
        };
        let (asked, is_resumed) = (entry.machine.request(), entry.locks.is_resumed);
        // The requests in a line for kept locks may be waiting for this one's caller.
        let has_caller_locks = !entry.origin.locks.is_empty() || entry.origin.shares_locks();
        let may_borrow = !is_resumed && !has_caller_locks && borrows(asked);
        let is_needed = |lock: &&PlannedLock| {
            let is_lent = entry.origin.lenders.contains_key(&lock.resource);
            !is_lent && (is_resumed || !asked.is_held_by_caller(lock.resource.as_str()))
        };
        let requests = locks.iter().filter(is_needed).map(request).collect();
        let (stopwatch, count) = (core.stopwatch(entry.machine.request()), locks.len());
        let (this, weak_manager) = (core.this.clone(), Arc::downgrade(manager));
        let reply = Reply::new(move |result: Result<Acquired, LockError>| {
            let result = result.map(|acquired| acquired.grants);
            if let Some(core) = this.upgrade() {
                if !is_try || result.is_ok() {
                    core.observe_locks(stopwatch.as_ref(), count, &result);
                }
                core.post(Message::LocksAnswered { key, requester, result });
            } else if let (Some(manager), Ok(grants)) = (weak_manager.upgrade(), result) {
                release_grants(manager.as_ref(), &requester, &grants);
            }
        });
        failpoint::hit("before_take", "locks");
        let terms = Terms { under: Vec::new(), extension, skips_custom: is_resumed, may_borrow };
        entry.locks.wait = Some(manager.acquire_on_terms(requests, terms, reply));
        if is_resumed { &mut self.resumed_waits } else { &mut self.lock_waits }.push(key);
    }

    /// Lets resumed coordinations proceed if their locks are held by a parked coordination. Both
    /// may have held the same lock, because version 0.1.0 processes did not share their locks. The
    /// lock request stays queued, so that new coordinations come after both.
    pub(crate) fn bypass_parked(&mut self, core: &Core) {
        for key in std::mem::take(&mut self.resumed_waits) {
            let is_waiting = |entry: &&Entry| entry.locks.wait.is_some();
            let Some(entry) = self.table.get(key).filter(is_waiting) else { continue };
            if self.is_behind_parked(entry) {
                self.step(core, key, Input::Locked { tokens: Vec::new() });
            } else {
                self.resumed_waits.push(key);
            }
        }
    }

    /// Whether a parked coordination holds a lock that this one needs. Only a two-phase commit can
    /// continue without fencing tokens after a crash.
    fn is_behind_parked(&self, entry: &Entry) -> bool {
        let conflicts = |grant: &Grant| {
            let mut locks = entry.machine.locks().iter();
            locks.any(|lock| {
                lock.resource == grant.resource && !lock.mode.is_compatible_with(grant.mode)
            })
        };
        entry.machine.request().kind == CoordinationType::TwoPhaseCommit
            && self
                .table
                .entries()
                .any(|other| other.machine.is_parked() && other.locks.grants.iter().any(conflicts))
    }

    /// Handles the manager's response. The coordination may no longer exist, or may have cancelled
    /// the request.
    pub(crate) fn locks_answered(
        &mut self,
        core: &Core,
        key: SlotKey,
        requester: &RequesterId,
        result: Result<Vec<Grant>, LockError>,
    ) {
        let is_waiting = |entry: &&mut Entry| entry.locks.wait.is_some();
        let Some(entry) = self.table.get_mut(key).filter(is_waiting) else {
            if let (Ok(grants), Ok(id)) = (result, CoordinationId::new(requester.as_str())) {
                core.give_back(&id, grants);
            }
            return;
        };
        entry.locks.wait = None;
        let lost_early = std::mem::take(&mut entry.locks.lost_early);
        let mut lost: Vec<LockId> = lost_early.iter().map(|(id, _)| id.clone()).collect();
        if let Err(LockError::Lost { lock_id, .. }) = &result {
            lost.push(lock_id.clone());
        }
        if !lost.is_empty() {
            // The server keeps a lost lock as an orphan.
            core.release_if_over(entry.id(), lost);
        }
        let of_line = entry.locks.behind_failing.as_deref().filter(|_| result.is_err()).cloned();
        let result = entry.locks.explained(result).and_then(|mut grants| {
            let is_granted =
                |(id, _): &&(LockId, String)| grants.iter().any(|it| it.lock_id == *id);
            let Some((lock_id, reason)) = lost_early.iter().find(is_granted).cloned() else {
                return Ok(grants);
            };
            grants.retain(|grant| lost_early.iter().all(|(id, _)| grant.lock_id != *id));
            core.give_back(entry.id(), grants);
            Err(LockError::Lost { lock_id, reason })
        });
        match result {
            Ok(grants) => {
                failpoint::hit("after_take", "locks");
                let tokens = tokens_of(entry.machine.locks(), &grants);
                if let Some(steps) = &mut entry.locks.steps {
                    steps.note_held(&grants);
                }
                let guards = std::mem::replace(&mut entry.locks.grants, grants);
                entry.locks.grants.extend(guards);
                if self.declines_locks(core, key) {
                    return;
                }
                // An earlier request may have been granted its locks, and be waiting for a permit.
                self.return_permit_for_locks(core, key);
                let Some(entry) = self.table.get_mut(key) else { return };
                if entry.permit == Permit::Locking {
                    entry.locks.granted = Some(tokens);
                    self.head_answered(core, key, None);
                    self.finish_locking(core, key);
                } else {
                    self.step(core, key, Input::Locked { tokens });
                }
            }
            Err(error) if entry.only_tries_locks() => self.try_failed(core, key, error),
            Err(error @ LockError::Timeout { .. })
                if !entry.locks.may_wait && !entry.locks.is_resumed =>
            {
                let advice = self.permits.overload_message();
                let message =
                    format!("too many coordinations are waiting for locks ({error}): {advice}");
                self.begin_refused(core, key, "request.overloaded", message);
            }
            Err(error) => {
                self.head_answered(core, key, of_line);
                self.refuse_locks(core, key, &error);
            }
        }
    }

    /// Tells a machine that it does not get its locks.
    pub(crate) fn refuse_locks(&mut self, core: &Core, key: SlotKey, error: &LockError) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let began = entry.working_since();
        let id = entry.id().clone();
        let code = code_of(error);
        tracing::info!(coordination = %id, code, %error, "could not acquire its locks");
        if !entry.locks.is_resumed {
            entry.locks.error = Some(Box::new(error.clone()));
            self.first_starts.remember(id, began);
        }
        let reason = Reason::new(code, format!("not started: {error}"));
        self.step(core, key, Input::LockRefused { reason });
    }

    /// Handles the locks that were lost before the begin record reached the journal. Another
    /// process may have released them, because it found no record.
    pub(crate) fn check_locks_after_begin(&mut self, core: &Core, key: SlotKey) {
        let manager = core.ports.locks.as_ref().filter(|manager| manager.is_shared());
        let (Some(entry), Some(manager)) = (self.table.get(key), manager) else { return };
        let ids = entry.locks.grants.iter().map(|grant| &grant.lock_id);
        let lost: Vec<LockId> = ids.filter(|id| !manager.is_held(id)).cloned().collect();
        let requester = RequesterId::from(entry.id());
        for lock_id in lost {
            self.lock_lost(core, &lock_id, &requester, "its session expired");
        }
    }

    pub(crate) fn lock_lost(
        &mut self,
        core: &Core,
        lock_id: &LockId,
        requester: &RequesterId,
        reason: &str,
    ) {
        let Ok(id) = CoordinationId::new(requester.as_str()) else { return };
        let Some(key) = self.table.slot_of(&id) else { return };
        let Some(entry) = self.table.get_mut(key) else { return };
        if entry.locks.wait.is_some() {
            // The first locks of a request are held while it waits for the others.
            entry.locks.lost_early.push((lock_id.clone(), reason.to_owned()));
        }
        if let Some(at) = entry.locks.grants.iter().position(|grant| grant.lock_id == *lock_id) {
            let grant = entry.locks.grants.remove(at);
            entry.locks.has_lost = true;
            if let Some(steps) = &mut entry.locks.steps {
                steps.note_lost(&grant);
            }
            if is_guard(lock_id.as_str()) {
                // The manager keeps it, so the next holder still waits.
                return;
            }
            let code = "transaction.aborted.lock_lost";
            tracing::warn!(coordination = %id, code, lock = %lock_id, reason, "a lock was lost");
            let message = format!("{lock_id}: {reason}");
            if entry.locks.granted.is_some() {
                let message = format!("a lock was lost while waiting in the queue: {message}");
                return self.abort_queued(core, key, LOCKS_UNAVAILABLE, message);
            }
            if entry.is_delivery() {
                // It is decided, and its next call acquires the lock again.
                return;
            }
            let withheld = entry.withhold_calls(&message);
            self.step(core, key, Input::LockLost { message });
            for response in withheld {
                self.step(core, key, response);
            }
        }
    }

    /// Releases a coordination's locks and cancels its pending request.
    pub(crate) fn release(&mut self, core: &Core, key: SlotKey) {
        let (Some(entry), Some(manager)) = (self.table.get_mut(key), &core.ports.locks) else {
            return;
        };
        let requester = RequesterId::from(entry.id());
        if let Some(wait) = entry.locks.wait.take() {
            manager.cancel(wait);
        }
        let grants = std::mem::take(&mut entry.locks.grants);
        if entry.machine.is_unrecorded() {
            core.give_back(entry.id(), grants);
        } else {
            release_grants(manager.as_ref(), &requester, &grants);
        }
    }

    /// Like [`Self::release`], for a request that ends before the journal has said whether it
    /// repeats an open coordination.
    pub(crate) fn release_unstarted(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let grants = std::mem::take(&mut entry.locks.grants);
        core.give_back(entry.id(), grants);
        self.release(core, key);
    }

    /// Releases locks acquired by an earlier owner of this coordination. That is either an engine
    /// in this process that used the same manager, or another process whose session has not expired
    /// yet.
    pub(crate) fn release_left_behind(&mut self, core: &Core, key: SlotKey) {
        let (Some(entry), Some(manager)) = (self.table.get_mut(key), &core.ports.locks) else {
            return;
        };
        if !entry.locks.is_resumed && !entry.locks.has_lost {
            return;
        }
        let reply = Reply::new(|left: Result<usize, LockError>| match left {
            Ok(left) => {
                tracing::debug!(
                    left,
                    "released the locks left behind by the process that previously ran this \
                     coordination"
                );
            }
            Err(error) => tracing::warn!(%error, "could not release locks"),
        });
        manager.release_all_of(&RequesterId::from(entry.id()), core.lock_owner(), reply);
    }

    /// Aborts coordinations that are still waiting for their locks.
    pub(crate) fn abort_lock_waits(&mut self, core: &Core) {
        for id in self.table.ids() {
            let Some(key) = self.table.slot_of(&id) else { continue };
            let is_new = |entry: &&mut Entry| !entry.locks.is_resumed && !core.is_drained(entry);
            let Some(entry) = self.table.get_mut(key).filter(is_new) else { continue };
            let wait = entry.locks.wait.take();
            if let (Some(wait), Some(manager)) = (wait, &core.ports.locks) {
                manager.cancel(wait);
            }
            if wait.is_some() || entry.permit == Permit::Locking {
                // Nothing is recorded, so the code must tell the caller to keep the id.
                let message = "the service was closed before its locks were granted".to_owned();
                let reason = Reason::new("transaction.aborted.closed", message);
                self.step(core, key, Input::LockRefused { reason });
            }
        }
    }

    /// Keeps the locks of a coordination that another process has adopted, until its end record is
    /// in the journal. The new owner may not hold them yet.
    pub(crate) fn keep_locks(&mut self, core: &Core, entry: &mut Entry) {
        if let (Some(wait), Some(manager)) = (entry.locks.wait.take(), &core.ports.locks) {
            manager.cancel(wait);
        }
        entry.release_keys_of_delivery(core);
        let grants = std::mem::take(&mut entry.locks.grants);
        if !grants.is_empty() {
            self.copies.note(core.clock.now(), entry.id(), entry.machine.epoch());
        }
        self.followers.keep_locks(entry.id(), grants);
    }

    /// Keeps a repeated request's locks until the open coordination with its id has finished. They
    /// may have replaced the locks that a dead process left behind for that coordination.
    pub(crate) fn keep_locks_of_original(&mut self, core: &Core, key: SlotKey) {
        let (Some(entry), Some(manager)) = (self.table.get_mut(key), &core.ports.locks) else {
            return;
        };
        entry.release_keys_of_delivery(core);
        let has_superseded = |grant: &Grant| manager.has_superseded(&grant.lock_id);
        if manager.is_shared() || entry.locks.grants.iter().any(has_superseded) {
            let grants = std::mem::take(&mut entry.locks.grants);
            self.followers.keep_locks(entry.id(), grants);
        }
    }

    /// Releases locks at shutdown. The locks of open coordinations are kept for the next owner,
    /// either in this process or by the manager, if it keeps locks after a session ends.
    pub(crate) fn release_at_shutdown(&mut self, core: &Core) {
        let Some(manager) = &core.ports.locks else { return };
        for wait in self.table.entries().filter_map(|entry| entry.locks.wait) {
            manager.cancel(wait);
        }
        self.table.entries().for_each(|entry| entry.end_step_locks(core, true));
        self.unpin_at_shutdown(core, manager.as_ref());
        if !manager.is_shared() {
            return;
        }
        let keeps_orphaned = manager.keeps_orphaned();
        let has_superseded = |grant: &Grant| manager.has_superseded(&grant.lock_id);
        let give_up = |id: &CoordinationId, grants: &[Grant], is_unused: bool| {
            let requester = RequesterId::from(id);
            if is_unused || !keeps_orphaned {
                return release_grants(manager.as_ref(), &requester, grants);
            }
            for grant in grants {
                manager.leave_behind(&grant.lock_id, &requester);
            }
        };
        for entry in self.table.entries() {
            let grants = &entry.locks.grants;
            // An entry that is still waiting for a permit has not started anything.
            let is_unused = entry.locks.granted.is_some() && !grants.iter().any(has_superseded);
            if let Some(ticket) = &entry.locks.ticket {
                give_up(&ticket.id, &ticket.grants, false);
            }
            give_up(entry.id(), grants, is_unused);
        }
        for (id, grants) in self.followers.take_locks() {
            give_up(id, &grants, false);
        }
    }
}

impl Entry {
    /// Its age for the choice of a victim, which also identifies its claims (`submissions`).
    pub(crate) fn working_since(&self) -> Timestamp {
        self.locks.first_started.unwrap_or(self.machine.began_at())
    }

    /// Whether it has come from the backlog, and must not wait for its locks with its permit.
    pub(crate) fn only_tries_locks(&self) -> bool {
        self.permit == Permit::Taken && !self.locks.is_resumed
    }

    /// A lock under which the caller has read, if it is lost and this is the begin record.
    pub(crate) fn lost_read_lock(&self, core: &Core, record: &Record) -> Option<&LockId> {
        let manager =
            core.ports.locks.as_ref().filter(|_| matches!(record, Record::Begin { .. }))?;
        self.origin.read_locks.iter().find(|lock_id| !manager.is_held(lock_id))
    }

    /// Removes the calls that are waiting for a record and would change data before the decision,
    /// and returns the responses that report them as not made. Another coordination may hold the
    /// lost lock by the time that the record is written. A prepare is kept, because it changes
    /// nothing and an abort follows it.
    fn withhold_calls(&mut self, lost: &str) -> Vec<Input> {
        let mut responses = Vec::new();
        if !self.progress.has_effects()
            || self.machine.view().decision == Some(Decision::Commit)
            || Bug::CallsAfterLockLoss.is_planted()
        {
            return responses;
        }
        let has_last_resource = self.machine.last_resource().is_some();
        let message = || format!("not called, because a lock was lost: {lost}");
        self.progress.effects_mut().retain(|effect| {
            responses.push(match *effect {
                Effect::Execute { step, work: work @ Work::Execute, attempt, .. } => {
                    // Like the call of a paused store, it has no effect and uses up no attempt.
                    let cause = TransientCause::Paused;
                    let answer = StepAnswer::Transient { message: message().into(), cause };
                    Input::StepAnswered { step, work, attempt, answer }
                }
                Effect::Propose { decision: Decision::Commit } if has_last_resource => {
                    let reason = Explanation::new(message(), FailureKind::Interrupted);
                    Input::ProposalRefused { vote: Vote::Abort { reason } }
                }
                _ => return true,
            });
            false
        });
        responses
    }
}

impl Core {
    /// The locks that a request needs. Empty if there is no lock manager.
    pub(crate) fn locks_of(&self, request: &CoordinationRequest) -> Arc<[PlannedLock]> {
        if self.ports.locks.is_none() {
            return Arc::clone(&self.no_locks);
        }
        let locks = locks_of(request);
        if locks.is_empty() { Arc::clone(&self.no_locks) } else { locks.into() }
    }

    /// The fencing tokens that a store receives with a call. A manager that is not shared restarts
    /// its token sequence, so stores must not remember its tokens.
    pub(crate) fn fences(&self, entry: &Entry, participant: usize) -> Arc<[Fence]> {
        let Some(manager) = self.ports.locks.as_ref().filter(|manager| manager.has_fences()) else {
            return Arc::default();
        };
        let planned = entry.machine.locks().iter().filter(|lock| lock.participant == participant);
        let held = planned.filter_map(|lock| {
            let grants = &entry.locks.grants;
            let grant = grants.iter().find(|grant| is_for(grant, &lock.resource, lock.mode))?;
            let token = grant.fencing_token;
            Some(Fence { resource: lock.resource.clone(), mode: lock.mode, token })
        });
        let mut fences: Vec<Fence> = held.collect();
        if let Some(name) = entry.machine.request().stores.get(participant)
            && !fences.is_empty()
            && self.ports.store(name).is_some_and(|store| store.has_token_floor())
            && let Some(space) = manager.token_space()
        {
            fences.extend(fence_against_floor(name, &space, &fences));
        }
        fences.into()
    }

    /// Responds to the callers of a request that finished without a record.
    pub(crate) fn respond_unrecorded(&self, entry: &mut Entry, outcome: &Outcome) {
        let callers = Follower::of_entry(entry);
        let request = Arc::clone(entry.machine.request());
        let (lock_error, began_at) = (entry.locks.error.take(), entry.machine.began_at());
        self.respond_unless_stored(request, callers, outcome.clone(), lock_error, began_at);
    }

    /// Responds to callers with `outcome` if the journal does not know their request's id. Another
    /// attempt with this id may have run, here or in another process. If the journal does not
    /// respond, callers are never assured that nothing happened.
    pub(crate) fn respond_unless_stored(
        &self,
        request: Arc<CoordinationRequest>,
        callers: Vec<Follower>,
        outcome: Outcome,
        lock_error: Option<Box<LockError>>,
        began_at: Timestamp,
    ) {
        let Some(core) = self.this.upgrade().filter(|_| !callers.is_empty()) else { return };
        self.unsent_rejections.fetch_add(1, Ordering::SeqCst);
        self.ports.runtime.spawn_boxed(async move {
            let follow = |follower| core.post_follow(request.id.clone(), follower);
            let found = answer_of(|reply| core.find_stored(&request.id, reply));
            match tokio::time::timeout(LOOKUP_MAX, found).await {
                Ok(Ok(Some(Found { stored, .. }))) => {
                    respond_from_journal(&request, callers, &stored).into_iter().for_each(follow);
                }
                Ok(Ok(None)) => {
                    let mut result = core.result_of(&request, outcome, began_at);
                    result.lock_error = lock_error;
                    Follower::respond_unstarted(callers, result);
                }
                Ok(Err(_)) | Err(_) => {
                    let message = format!(
                        "{}; the journal is not responding, so an earlier request with this id \
                         may have been executed: retry with the same id",
                        outcome.message.as_deref().unwrap_or("not started")
                    );
                    let code = "request.journal_unavailable";
                    for caller in callers {
                        match caller.until {
                            Some(_) => refuse(&request, caller.waiter, code, message.clone()),
                            // This caller is only waiting for the outcome, and has no request to
                            // reject.
                            None => follow(Follower { has_begun: false, ..caller }),
                        }
                    }
                }
            }
            let is_last = core.unsent_rejections.fetch_sub(1, Ordering::SeqCst) == 1;
            if is_last && core.is_closing.load(Ordering::SeqCst) {
                core.post_work(|state, _| state.close_when_idle());
            }
        });
    }
}

/// Releases locks. If a release fails, the manager retries it or ends its session.
pub(crate) fn release_grants(manager: &dyn LockManager, requester: &RequesterId, grants: &[Grant]) {
    if grants.is_empty() {
        return;
    }
    failpoint::hit("before_release", "locks");
    let with_reply = |grant: &Grant| {
        let reply = Reply::new(|released: Result<bool, LockError>| {
            failpoint::hit("after_release", "locks");
            match released {
                // Closing a manager gives up its locks, including those with a pending release.
                Ok(_) | Err(LockError::Closed) => {}
                Err(error) => tracing::warn!(%error, "could not release a lock"),
            }
        });
        (grant.lock_id.clone(), reply)
    };
    manager.release_many(requester, grants.iter().rev().map(with_reply).collect());
}

fn is_for(grant: &Grant, resource: &ResourceId, mode: LockMode) -> bool {
    grant.mode == mode && grant.resource == *resource
}

/// The tokens in the order of the planned locks. The manager's order differs only when a resource
/// is locked in two modes.
fn tokens_of(planned: &[PlannedLock], grants: &[Grant]) -> Vec<u64> {
    let token = |(index, lock): (usize, &PlannedLock)| {
        let is_granted = |grant: &&Grant| is_for(grant, &lock.resource, lock.mode);
        let same_index = grants.get(index).filter(is_granted);
        same_index.or_else(|| grants.iter().find(is_granted)).map_or(0, |grant| grant.fencing_token)
    };
    planned.iter().enumerate().map(token).collect()
}

/// Unlike `lock_lost`, this code tells the caller that the id can be used again.
const LOCKS_UNAVAILABLE: &str = "transaction.aborted.locks_unavailable";

/// The outcome code for a failed lock request.
pub(crate) fn code_of(error: &LockError) -> &'static str {
    match error {
        LockError::Timeout { .. } => "transaction.aborted.lock_timeout",
        LockError::Deadlock(_) => "transaction.aborted.deadlock",
        _ => LOCKS_UNAVAILABLE,
    }
}
