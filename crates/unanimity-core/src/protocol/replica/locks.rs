//! The cluster's locks: the lock table, and the process that each grant and wait belongs to.
//!
//! A request for several locks acquires them atomically if all are free. Otherwise it acquires them
//! one by one in request order, holding those that it already has. Requests that use the same
//! canonical order cannot deadlock with each other.
//!
//! Invariants: a rejected request holds nothing. Leases start when the request's last lock is
//! granted. A token is at least the index of its log entry, and is never reused. A lock held for a
//! journal's coordination outlives its session, and is then called *left* (left behind).

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Replica;
use super::command::{Answer, Effect};
use super::rules::Rules;
use crate::model::ids::{ClusterId, CoordinationId, InstanceId};
use crate::model::lock::{
    Grant, LockError, LockId, LockMode, Owner, RequesterId, ResourceId, WaitId,
};
use crate::model::time::Timestamp;
use crate::protocol::lock_table::submissions::submission_of;
use crate::protocol::lock_table::{self, AcquireRequest, LockTable};
use crate::protocol::restore::restored_position;

/// The maximum number of waiting requests.
pub const WAITS_MAX: usize = 100_000;

/// A request for several locks.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct LockRequest {
    pub(super) instance: InstanceId,
    pub(super) wait: WaitId,
    pub(super) requester: RequesterId,
    pub(super) wanted: Vec<(ResourceId, LockMode)>,
    /// When the wait times out, or `None` for never.
    pub(super) until: Option<Timestamp>,
    pub(super) lease: Option<Duration>,
    pub(super) working_since: Timestamp,
    pub(super) is_protected: bool,
    pub(super) coordination: Option<CoordinationId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) journal: Option<ClusterId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) owner: Option<Owner>,
    /// The locks held so far, in the order of `wanted`.
    pub(super) grants: Vec<Grant>,
}

impl LockRequest {
    /// The process and its id for the wait.
    fn key(&self) -> (InstanceId, WaitId) {
        (self.instance.clone(), self.wait)
    }
}

/// A held lock.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct HeldLock {
    instance: InstanceId,
    wait: WaitId,
    requester: RequesterId,
    coordination: Option<CoordinationId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    journal: Option<ClusterId>,
    grant: Grant,
    /// Whether the grant replaced a left-behind lock. No rule depends on this, so a release that
    /// does not know the field applies the log in the same way.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_superseded: bool,
}

/// The lock table, and the processes that receive its notifications.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Locks {
    table: LockTable,
    /// Waiting requests, by their wait id in the table.
    #[serde(rename = "wishes")]
    requests: BTreeMap<WaitId, LockRequest>,
    /// Maps a process and its own wait id to the wait id in the table. Not serialized, because
    /// `begin` rebuilds it from the requests.
    #[serde(skip)]
    table_waits: HashMap<(InstanceId, WaitId), WaitId>,
    held: BTreeMap<LockId, HeldLock>,
    /// The locks in `held` whose session is over.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    left: BTreeSet<LockId>,
    #[serde(rename = "last_turn")]
    last_table_wait: u64,
}

impl Default for Locks {
    fn default() -> Self {
        let table = LockTable::new(WAITS_MAX, 1);
        let (requests, table_waits) = (BTreeMap::new(), HashMap::new());
        let (held, left) = (BTreeMap::new(), BTreeSet::new());
        Self { table, requests, table_waits, held, left, last_table_wait: 0 }
    }
}

/// The time of a step, and the table's unhandled effects.
pub(super) struct Step<'a> {
    now: Timestamp,
    table_effects: Vec<lock_table::Effect>,
    effects: &'a mut Vec<Effect>,
}

impl<'a> Step<'a> {
    pub(super) fn new(now: Timestamp, effects: &'a mut Vec<Effect>) -> Self {
        Self { now, table_effects: Vec::new(), effects }
    }
}

/// The current state of a request.
enum Progress {
    Granted(LockRequest),
    Refused(LockError),
    Waits,
}

impl Locks {
    pub(super) fn continue_restored(&mut self, now: Timestamp) {
        self.table.raise_tokens(restored_position(self.table.next_token(), now));
    }

    /// Prepares the table for the log entry at this index.
    pub(super) fn begin(&mut self, index: u64, rules: Rules, mut step: Step<'_>) {
        self.table.groups_repeats = rules >= Rules::REPEATED_WAITS;
        self.table.knows_submissions = rules >= Rules::SUBMISSIONS;
        self.table.raise_tokens(index);
        if self.table_waits.len() != self.requests.len() {
            let table_waits =
                self.requests.iter().map(|(table_wait, request)| (request.key(), *table_wait));
            self.table_waits = table_waits.collect();
        }
        if self.table.deadline().is_some_and(|due| due <= step.now) {
            self.table.time_reached(step.now, &mut step.table_effects);
            self.handle_table_effects(&mut step);
        }
    }

    pub(super) fn acquire(&mut self, request: LockRequest, mut step: Step<'_>) -> Answer {
        if self.table_waits.contains_key(&request.key()) {
            let message = format!(
                "wait id {} is already in use; each request needs a unique id",
                request.wait.0
            );
            return Answer::Refused(LockError::Invalid { message });
        }
        let answer = match self.start(request, &mut step) {
            Progress::Granted(request) => Answer::Granted(request.grants),
            Progress::Refused(error) => Answer::Refused(error),
            Progress::Waits => Answer::Waits,
        };
        self.handle_table_effects(&mut step);
        answer
    }

    fn start(&mut self, mut request: LockRequest, step: &mut Step<'_>) -> Progress {
        let requests: Vec<AcquireRequest<'_>> =
            (0..request.wanted.len()).map(|at| table_request(&request, at, step.now)).collect();
        let at_once = self.table.try_acquire_all(step.now, &requests, &mut step.table_effects);
        match at_once {
            Err(error) => Progress::Refused(error),
            Ok(None) => self.lock_next(request, step),
            Ok(Some(grants)) => {
                for grant in &grants {
                    self.hold(&request, grant);
                }
                request.grants = grants;
                self.complete(&request, step);
                Progress::Granted(request)
            }
        }
    }

    /// Acquires the remaining locks one by one, for as long as they are free.
    fn lock_next(&mut self, mut request: LockRequest, step: &mut Step<'_>) -> Progress {
        while request.grants.len() < request.wanted.len() {
            self.last_table_wait += 1;
            let table_wait = WaitId(self.last_table_wait);
            let next = table_request(&request, request.grants.len(), step.now);
            match self.table.acquire(step.now, table_wait, &next, &mut step.table_effects) {
                lock_table::Answer::Granted(grant) => {
                    self.hold(&request, &grant);
                    request.grants.push(grant);
                }
                lock_table::Answer::Refused(error) => {
                    self.release_grants(&request, step);
                    return Progress::Refused(error);
                }
                lock_table::Answer::Waits => {
                    self.table_waits.insert(request.key(), table_wait);
                    self.requests.insert(table_wait, request);
                    return Progress::Waits;
                }
            }
        }
        self.complete(&request, step);
        Progress::Granted(request)
    }

    fn take_request(&mut self, table_wait: WaitId) -> Option<LockRequest> {
        let request = self.requests.remove(&table_wait)?;
        self.table_waits.remove(&request.key());
        Some(request)
    }

    fn hold(&mut self, request: &LockRequest, grant: &Grant) {
        let held = HeldLock {
            instance: request.instance.clone(),
            wait: request.wait,
            requester: request.requester.clone(),
            coordination: request.coordination.clone(),
            journal: request.journal.clone(),
            grant: grant.clone(),
            has_superseded: false,
        };
        self.held.insert(grant.lock_id.clone(), held);
    }

    fn complete(&mut self, request: &LockRequest, step: &mut Step<'_>) {
        self.take_over(request, step);
        let Some(lease) = request.lease else { return };
        for grant in &request.grants {
            self.table.renew(step.now, &grant.lock_id, lease, &mut step.table_effects);
        }
    }

    /// Releases the left-behind locks that these grants replace.
    fn take_over(&mut self, request: &LockRequest, step: &mut Step<'_>) {
        let is_replaced = |left: &HeldLock| {
            let is_same = |grant: &Grant| {
                (&grant.resource, grant.mode) == (&left.grant.resource, left.grant.mode)
            };
            left.requester == request.requester && request.grants.iter().any(is_same)
        };
        let replaced = self.left_behind_where(is_replaced);
        if replaced.is_empty() {
            return;
        }
        for lock_id in replaced {
            self.release_one(&lock_id, &request.requester, step);
        }
        for grant in &request.grants {
            if let Some(held) = self.held.get_mut(&grant.lock_id) {
                held.has_superseded = held.journal.is_some();
            }
        }
    }

    fn left_behind_where(&self, is_selected: impl Fn(&HeldLock) -> bool) -> Vec<LockId> {
        let is_selected = |id: &&LockId| self.held.get(*id).is_some_and(&is_selected);
        self.left.iter().filter(is_selected).cloned().collect()
    }

    fn release_grants(&mut self, request: &LockRequest, step: &mut Step<'_>) {
        for grant in request.grants.iter().rev() {
            self.release_one(&grant.lock_id, &request.requester, step);
        }
    }

    fn release_one(
        &mut self,
        lock_id: &LockId,
        requester: &RequesterId,
        step: &mut Step<'_>,
    ) -> bool {
        let is_released = self.table.release(step.now, lock_id, requester, &mut step.table_effects);
        if is_released {
            self.held.remove(lock_id);
            self.left.remove(lock_id);
        }
        is_released
    }

    /// Handles the table's effects, including any further effects that they cause.
    fn handle_table_effects(&mut self, step: &mut Step<'_>) {
        let mut queue = VecDeque::new();
        loop {
            queue.extend(step.table_effects.drain(..));
            let Some(effect) = queue.pop_front() else { return };
            match effect {
                lock_table::Effect::Granted { wait, grant } => self.granted(wait, grant, step),
                lock_table::Effect::Refused { wait, error } => {
                    if let Some(request) = self.take_request(wait) {
                        self.release_grants(&request, step);
                        refused(&request, error, step);
                    }
                }
                lock_table::Effect::Lost { lock_id, requester, reason } => {
                    self.left.remove(&lock_id);
                    if let Some(HeldLock { instance, .. }) = self.held.remove(&lock_id) {
                        step.effects.push(Effect::Lost { instance, lock_id, requester, reason });
                    }
                }
                lock_table::Effect::Deadlock(found) => step.effects.push(Effect::Deadlock(found)),
            }
        }
    }

    fn granted(&mut self, table_wait: WaitId, grant: Grant, step: &mut Step<'_>) {
        let Some(mut request) = self.take_request(table_wait) else { return };
        self.hold(&request, &grant);
        request.grants.push(grant);
        let whose = request.clone();
        match self.lock_next(request, step) {
            Progress::Waits => {}
            Progress::Refused(error) => refused(&whose, error, step),
            Progress::Granted(LockRequest { instance, wait, grants, .. }) => {
                step.effects.push(Effect::Granted { instance, wait, grants });
            }
        }
    }

    pub(super) fn give_up(&mut self, instance: &InstanceId, wait: WaitId, mut step: Step<'_>) {
        if let Some(table_wait) = self.table_waits.get(&(instance.clone(), wait)).copied() {
            self.table.cancel(step.now, table_wait, &mut step.table_effects);
            self.handle_table_effects(&mut step);
        }
    }

    pub(super) fn release(
        &mut self,
        lock_id: &LockId,
        requester: &RequesterId,
        mut step: Step<'_>,
    ) -> bool {
        let is_released = self.release_one(lock_id, requester, &mut step);
        self.handle_table_effects(&mut step);
        is_released
    }

    /// Releases all locks that a process holds for a requester, and those that expired sessions
    /// left behind for it, and cancels its requests. Returns the number of locks.
    pub(super) fn release_all(
        &mut self,
        instance: &InstanceId,
        requester: &RequesterId,
        mut step: Step<'_>,
    ) -> u64 {
        self.withdraw(
            |request| request.instance == *instance && request.requester == *requester,
            &mut step,
        );
        let is_own = |(id, held): &(&LockId, &HeldLock)| {
            held.requester == *requester && (held.instance == *instance || self.left.contains(*id))
        };
        let held: Vec<LockId> = self.held.iter().filter(is_own).map(|(id, _)| id.clone()).collect();
        for lock_id in held.iter().rev() {
            self.release_one(lock_id, requester, &mut step);
        }
        self.handle_table_effects(&mut step);
        held.len() as u64
    }

    pub(super) fn downgrade(
        &mut self,
        lock_id: &LockId,
        requester: &RequesterId,
        mode: LockMode,
        mut step: Step<'_>,
    ) -> Option<Grant> {
        let whose = (lock_id, requester);
        let grant = self.table.downgrade(step.now, whose, mode, &mut step.table_effects);
        if let Some(grant) = &grant
            && let Some(held) = self.held.remove(lock_id)
        {
            self.held.insert(grant.lock_id.clone(), HeldLock { grant: grant.clone(), ..held });
        }
        self.handle_table_effects(&mut step);
        grant
    }

    pub(super) fn renew(&mut self, lock_id: &LockId, lease: Duration, mut step: Step<'_>) -> bool {
        let is_held = self.table.renew(step.now, lock_id, lease, &mut step.table_effects);
        self.handle_table_effects(&mut step);
        is_held
    }

    /// Leaves behind the locks that a process holds for a journal's coordinations. The first locks
    /// of a request that is still waiting stay with that request.
    pub(super) fn leave_behind(&mut self, instance: &InstanceId, journal: &ClusterId) {
        let is_left = |(_, held): &(&LockId, &HeldLock)| {
            held.instance == *instance
                && held.journal.as_ref() == Some(journal)
                && !self.is_waiting(instance, held.wait)
        };
        let left: Vec<_> = self.held.iter().filter(is_left).map(|(id, _)| id.clone()).collect();
        self.left.extend(left);
    }

    /// Leaves behind one lock, if the process holds it for a coordination.
    pub(super) fn leave_one_behind(&mut self, instance: &InstanceId, lock_id: &LockId) {
        let is_own = |held: &HeldLock| held.instance == *instance && held.journal.is_some();
        if self.held.get(lock_id).is_some_and(is_own) {
            self.left.insert(lock_id.clone());
        }
    }

    /// Ends a process's session: cancels its requests and releases its locks, except those held for
    /// a journal's coordinations. The process is notified if `reason` is set.
    pub(super) fn end_session(
        &mut self,
        instance: &InstanceId,
        reason: Option<&str>,
        mut step: Step<'_>,
    ) {
        self.withdraw(|request| request.instance == *instance, &mut step);
        let whose = self
            .held
            .iter()
            .filter(|(id, held)| held.instance == *instance && !self.left.contains(*id));
        let held: Vec<(LockId, RequesterId, bool)> = whose
            .map(|(id, held)| (id.clone(), held.requester.clone(), held.journal.is_some()))
            .collect();
        for (lock_id, requester, is_left) in held {
            if is_left {
                self.left.insert(lock_id.clone());
            } else {
                self.release_one(&lock_id, &requester, &mut step);
            }
            if let Some(reason) = reason {
                let (instance, reason) = (instance.clone(), reason.to_owned());
                step.effects.push(Effect::Lost { instance, lock_id, requester, reason });
            }
        }
        self.handle_table_effects(&mut step);
    }

    /// Cancels requests, removing all of them before notifying others. If removing one causes
    /// another to be granted, that grant is released.
    fn withdraw(&mut self, is_selected: impl Fn(&LockRequest) -> bool, step: &mut Step<'_>) {
        let selected = self.requests.iter().filter(|(_, request)| is_selected(request));
        let table_waits: Vec<WaitId> = selected.map(|(table_wait, _)| *table_wait).collect();
        for table_wait in table_waits {
            let Some(request) = self.take_request(table_wait) else { continue };
            if !self.table.cancel(step.now, table_wait, &mut step.table_effects)
                && let Some(grant) = granted_to(table_wait, &step.table_effects)
            {
                self.table.release(step.now, &grant, &request.requester, &mut step.table_effects);
            }
            self.release_grants(&request, step);
            refused(&request, LockError::Cancelled, step);
        }
    }

    pub(super) fn is_waiting(&self, instance: &InstanceId, wait: WaitId) -> bool {
        if self.table_waits.len() == self.requests.len() {
            return self.table_waits.contains_key(&(instance.clone(), wait));
        }
        self.requests.values().any(|request| request.instance == *instance && request.wait == wait)
    }
}

/// Builds the table request for one of several locks. Its lease starts only when all are held.
fn table_request(request: &LockRequest, at: usize, now: Timestamp) -> AcquireRequest<'_> {
    let (resource, mode) = &request.wanted[at];
    AcquireRequest {
        resource,
        mode: *mode,
        requester: &request.requester,
        owner: request.owner,
        timeout: request.until.map(|until| until.since(now)),
        // Pass only a zero lease through, so that the table rejects it.
        lease: request.lease.filter(Duration::is_zero),
        working_since: request.working_since,
        is_protected: request.is_protected,
        submission: submission_of(
            &request.requester,
            request.coordination.as_ref(),
            request.working_since,
        ),
    }
}

fn refused(request: &LockRequest, error: LockError, step: &mut Step<'_>) {
    let (instance, wait) = (request.instance.clone(), request.wait);
    step.effects.push(Effect::Refused { instance, wait, error });
}

/// The lock that these effects grant to a request, if any.
fn granted_to(table_wait: WaitId, effects: &[lock_table::Effect]) -> Option<LockId> {
    effects.iter().find_map(|effect| match effect {
        lock_table::Effect::Granted { wait, grant } if *wait == table_wait => {
            Some(grant.lock_id.clone())
        }
        _ => None,
    })
}

impl Replica {
    /// The process that holds a lock.
    pub fn holder_of(&self, lock_id: &LockId) -> Option<&InstanceId> {
        let held = self.locks.held.get(lock_id).filter(|_| !self.locks.left.contains(lock_id));
        held.map(|held| &held.instance)
    }

    /// The requester that holds a lock.
    pub fn requester_of(&self, lock_id: &LockId) -> Option<&RequesterId> {
        self.locks.held.get(lock_id).map(|held| &held.requester)
    }

    /// The journal of the coordination that holds a lock, if the lock outlives its session.
    pub fn journal_of(&self, lock_id: &LockId) -> Option<&ClusterId> {
        self.locks.held.get(lock_id)?.journal.as_ref()
    }

    /// Whether a lock was granted in place of one that an expired session left behind.
    pub fn has_superseded(&self, lock_id: &LockId) -> bool {
        self.locks.held.get(lock_id).is_some_and(|held| held.has_superseded)
    }

    /// The locks granted to a request that are still held. Used when the response was lost.
    pub fn grants_of(&self, instance: &InstanceId, wait: WaitId) -> Vec<Grant> {
        let own = |(id, held): &(&LockId, &HeldLock)| {
            held.instance == *instance && held.wait == wait && !self.locks.left.contains(*id)
        };
        let mut grants: Vec<Grant> =
            self.locks.held.iter().filter(own).map(|(_, held)| held.grant.clone()).collect();
        grants.sort_by_key(|grant| grant.fencing_token);
        grants
    }

    /// The locks that expired sessions left behind for a journal's coordinations.
    pub fn left_locks(&self, journal: &ClusterId) -> Vec<(RequesterId, LockId)> {
        let left = self.locks.left_behind_where(|held| held.journal.as_ref() == Some(journal));
        left.into_iter().map(|id| (self.locks.held[&id].requester.clone(), id)).collect()
    }

    /// Read-only access to the lock table.
    pub fn lock_table(&self) -> &LockTable {
        &self.locks.table
    }
}
