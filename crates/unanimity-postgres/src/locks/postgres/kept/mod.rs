//! Drives `protocol::kept_locks` for the current session. `jobs` does its work on the server.
//!
//! A loan is a lock of the lock client that has no row until it is named. Invariants: a loan is
//! made only while the session is healthy, and is lost with it. Jobs join the command queue while
//! the state is locked, so a loan's later commands follow its naming. The kept rows of an ended
//! session are never deleted from here, because their borrowers may still be open (`orphans`).

pub(super) mod jobs;
pub(super) mod orphans;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::jobs::{Job, KeptRow, Name, Task};
use super::command::Command;
use super::shared::{Inner, Session, State};
use crate::locks::acquire_many::Deferred;
use crate::locks::client::Wire;
use crate::locks::kept::{self, HOLDER_PREFIX, lock_of};
use crate::locks::{Grant, LockId, LockMode, LockRequest, RequesterId, ResourceId, Terms, WaitId};
use crate::model::lock::blocker_ids;
use crate::model::time::Timestamp;
use crate::protocol::kept_locks::{Effect, KeptLocks, Loan, Lock, Periods, Tenure};

/// A shorter timeout is raised to this while only kept locks are in the way, which may be idle.
pub(super) const YIELD_TIME: Duration = Duration::from_millis(500);

/// The kept locks of one session.
pub(super) struct Keeper {
    session: i64,
    /// The holder's name. It is also the resource of the jobs that have no other.
    holder: ResourceId,
    pub(super) machine: KeptLocks,
    /// The requests that wait in the machine.
    waiting: BTreeMap<WaitId, Deferred>,
    waits_by_requester: HashMap<RequesterId, WaitId>,
    /// The loans that the machine has not named.
    loans: HashMap<LockId, Grant>,
    /// The loans whose rows are being written.
    naming: HashSet<LockId>,
    rows: HashMap<Tenure, Arc<KeptRow>>,
}

/// Whether the blockers of a request that has timed out are all kept locks.
pub(super) fn are_all_kept(blockers: &str) -> bool {
    blocker_ids(blockers).iter().all(|id| id.starts_with(HOLDER_PREFIX))
}

impl Keeper {
    pub(super) fn new(session: i64, periods: Periods) -> Option<Self> {
        Some(Self {
            session,
            holder: ResourceId::new(&format!("{HOLDER_PREFIX}{session}")).ok()?,
            machine: kept::machine(periods, getrandom::u64().ok()?),
            waiting: BTreeMap::new(),
            waits_by_requester: HashMap::new(),
            loans: HashMap::new(),
            naming: HashSet::new(),
            rows: HashMap::new(),
        })
    }

    /// The loans that the server is not known to have.
    pub(super) fn unnamed(&self) -> HashSet<LockId> {
        self.loans.keys().chain(&self.naming).cloned().collect()
    }

    /// Whether a kept row belongs to this session, which no longer wants it. A row may be released
    /// only after its loans have been named.
    pub(super) fn has_given_up(&self, session: i64, lock_id: &LockId) -> bool {
        let is_gone = |(_, _, serial)| !self.rows.contains_key(&Tenure(serial));
        session == self.session && self.naming.is_empty() && lock_id.parts().is_some_and(is_gone)
    }

    /// A requester's call, if it is waiting here.
    pub(super) fn call_of(&self, requester: &RequesterId) -> Option<&Deferred> {
        self.waiting.get(self.waits_by_requester.get(requester)?)
    }

    fn take_call(&mut self, wait: WaitId) -> Option<Deferred> {
        let call = self.waiting.remove(&wait)?;
        self.waits_by_requester.remove(&call.requests()[0].requester);
        Some(call)
    }
}

impl Inner {
    /// Like [`Wire::step`], for a change that can concern the kept locks.
    pub(super) fn step_kept<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        self.execute_pending(&mut state);
        let resumed = std::mem::take(&mut state.wire.resumed);
        self.flush(state);
        for (call, grants) in resumed {
            call.resume(grants);
        }
        result
    }

    /// Changes the machine, if there is one.
    fn step_machine<T>(&self, change: impl FnOnce(&mut KeptLocks) -> T) -> Option<T> {
        self.step_kept(|state| state.wire.keeper.as_mut().map(|it| change(&mut it.machine)))
    }

    /// Applies the time limits until the manager's tasks are stopped.
    pub(super) async fn run_ticks(self: Arc<Self>) {
        let tick = |machine: &mut KeptLocks| {
            machine.tick(self.now());
            !machine.is_idle()
        };
        let ticks = kept::run_ticks(&self.has_kept, || self.step_machine(tick) == Some(true));
        self.until_stopping(ticks).await;
    }

    /// Names all loans, releases all kept locks, and forwards all requests.
    pub(super) fn close_keeper(&self, state: &mut State) {
        if let Some(keeper) = &mut state.wire.keeper {
            keeper.machine.reveal(None);
        }
        self.execute_pending(state);
    }

    /// Ends the session if an aborted worker may have had a job. A later job could otherwise
    /// release a lock whose loan was never named.
    pub(super) fn abandon_jobs(&self) {
        let has_jobs = |it: &&Keeper| !it.machine.is_idle() || !it.naming.is_empty();
        let session = self.state().wire.keeper.as_deref().filter(has_jobs).map(|it| it.session);
        if let Some(session) = session {
            self.lose_session(session, "the server did not respond in time");
        }
    }

    /// Forwards the waiting requests of a session that has ended.
    pub(super) fn stop_keeping(&self, state: &mut State) {
        let Some(keeper) = state.wire.keeper.take() else { return };
        if !keeper.machine.is_idle() {
            self.request_sweep();
        }
        state.wire.resumed.extend(keeper.waiting.into_values().map(|call| (call, Vec::new())));
    }

    /// Hands a new call to the machine, or else to the server. `defer` runs while the state is
    /// locked, so that the machine gets increasing ids.
    pub(super) fn submit(&self, terms: &Terms, defer: impl FnOnce() -> Deferred) -> WaitId {
        self.step_kept(|state| {
            let (call, now) = (defer(), self.now());
            let (wait, requests) = (call.wait(), call.requests());
            let State { client, wire, .. } = state;
            if let Some(keeper) = &mut wire.keeper
                && client.is_session_healthy(now)
                && !client.is_closed()
                && let Some(locks) = kept::locks_to_borrow(client, (requests, terms), 0)
                && keeper.call_of(&requests[0].requester).is_none()
            {
                if keeper.machine.is_idle() {
                    self.has_kept.notify_one();
                }
                wire.release_delay.requested(Instant::now());
                let requester = requests[0].requester.clone();
                let timeout = requests.iter().filter_map(|it| it.timeout).min();
                keeper.machine.request(now, (wait, requester.clone()), locks, timeout);
                keeper.waits_by_requester.insert(requester, wait);
                keeper.waiting.insert(wait, call);
                return wait;
            }
            if let Some(keeper) = &mut wire.keeper {
                keeper.machine.contest(requests.iter().map(|it| (&it.resource, it.mode)));
            }
            // It follows those that the machine has just forwarded.
            self.execute_pending(state);
            state.wire.resumed.push((call, Vec::new()));
            wait
        })
    }

    /// Makes way for a single request that goes to the server.
    pub(super) fn contest(&self, request: &LockRequest) {
        self.step_machine(|it| it.contest([(&request.resource, request.mode)].into_iter()));
    }

    /// Lets later commands see this process's borrowers of a resource, or of all.
    pub(super) fn reveal(&self, resource: Option<&ResourceId>) {
        self.step_machine(|machine| machine.reveal(resource));
    }

    /// Names a loan, and then orphans it. Otherwise its row could appear after an adopter has
    /// released the borrower's locks. Other locks are ignored.
    pub(super) fn leave_behind(&self, lock_id: &LockId, requester: &RequesterId) {
        let Some((resource, ..)) = LockId::parse(lock_id.as_str()) else { return };
        self.step_kept(|state| {
            let is_unnamed =
                |it: &&mut Keeper| it.loans.contains_key(lock_id) || it.naming.contains(lock_id);
            let Some(keeper) = state.wire.keeper.as_deref_mut().filter(is_unnamed) else { return };
            keeper.machine.reveal(Some(&resource));
            let task = Task::Leave(resource.clone(), lock_id.clone(), requester.clone());
            let job = Command::Keep(Job::new(keeper, task));
            self.queue.together(|| {
                self.execute_pending(state);
                self.enqueue(Some(resource), job, None);
            });
        });
    }

    /// Removes a call that has been cancelled, if it is waiting here.
    pub(super) fn withdraw(&self, wait: WaitId) {
        self.step_kept(|State { wire, .. }| {
            let Some(keeper) = &mut wire.keeper else { return };
            let Some(call) = keeper.take_call(wait) else { return };
            keeper.machine.cancel(self.now(), wait);
            wire.resumed.push((call, Vec::new()));
        });
    }

    /// Tells the machine that a call has failed, which it may have forwarded.
    pub(super) fn vacate(&self, requests: &[LockRequest]) {
        self.step_machine(|machine| {
            for lock in requests.iter().filter_map(lock_of) {
                machine.vacate(self.now(), (&requests[0].requester, &lock), false);
            }
        });
    }

    /// Returns a loan, or turns a lock for which requests are waiting here into a kept one. If it
    /// has done either, the result is the reply to the release. `is_final` means that the requester
    /// will not ask for the lock again.
    pub(super) fn give_up(
        &self,
        State { client, wire, .. }: &mut State,
        (lock_id, requester): (&LockId, &RequesterId),
        is_final: bool,
    ) -> Option<bool> {
        let (keeper, now) = (wire.keeper.as_mut()?, self.now());
        let held = client.lock(lock_id).filter(|held| held.request.requester == *requester)?;
        if keeper.loans.remove(lock_id).is_some() {
            keeper.machine.give_back(now, std::slice::from_ref(lock_id));
        } else {
            let lock =
                lock_of(&held.request).filter(|it| is_final && it.mode == LockMode::Exclusive)?;
            let is_held = client.is_held(now, lock_id);
            let tenure = keeper.machine.vacate(now, (requester, &lock), is_held)?;
            self.take(keeper, (tenure, lock), Some(lock_id.clone()));
        }
        client.begin_release(now, lock_id, requester);
        // As after a lost response, the local clock decides.
        Some(client.released((lock_id, requester), false, true))
    }

    fn execute_pending(&self, state: &mut State) {
        let Some(mut keeper) = state.wire.keeper.take() else { return };
        loop {
            let effects = keeper.machine.take_effects();
            if effects.is_empty() {
                break;
            }
            self.queue.together(|| {
                for effect in effects {
                    self.execute(state, &mut keeper, effect);
                }
            });
        }
        state.wire.keeper = Some(keeper);
    }

    fn execute(&self, state: &mut State, keeper: &mut Keeper, effect: Effect) {
        match effect {
            Effect::Take(tenure, lock) => self.take(keeper, (tenure, lock), None),
            Effect::Check(tenure) => {
                if let Some(row) = keeper.rows.get(&tenure) {
                    self.push(keeper, Task::Check(Arc::clone(row)), None);
                }
            }
            Effect::Reserve(count) => self.push(keeper, Task::Reserve(count), None),
            Effect::Lend(wait, loans) => self.lend(state, keeper, wait, loans),
            Effect::Name(tenure, lock_id) => {
                if let Some(row) = keeper.rows.get(&tenure)
                    && let Some(grant) = keeper.loans.remove(&lock_id)
                    && let Some(held) = state.client.lock(&lock_id)
                {
                    let name = Name::new(&self.instance, row, grant, held);
                    self.push(keeper, Task::Name(Box::new(name)), None);
                    keeper.naming.insert(lock_id);
                }
            }
            Effect::Release(tenure) => {
                if let Some(row) = keeper.rows.remove(&tenure) {
                    let delay = state.wire.release_delay.released(Instant::now());
                    self.push(keeper, Task::Release(row), delay);
                }
            }
            Effect::Forward(wait) => {
                state.wire.resumed.extend(keeper.take_call(wait).map(|call| (call, Vec::new())));
            }
        }
    }

    fn push(&self, keeper: &Keeper, task: Task, delay: Option<Duration>) {
        let resource = task.resource().unwrap_or(&keeper.holder).clone();
        self.enqueue(Some(resource), Command::Keep(Job::new(keeper, task)), delay);
    }

    fn take(&self, keeper: &mut Keeper, (tenure, lock): (Tenure, Lock), from: Option<LockId>) {
        let row = Arc::new(KeptRow::new(tenure, lock));
        keeper.rows.insert(tenure, Arc::clone(&row));
        self.push(keeper, Task::Take(row, from), None);
    }

    fn lend(&self, state: &mut State, keeper: &mut Keeper, wait: WaitId, loans: Vec<Loan>) {
        let (State { client, wire, .. }, now) = (state, self.now());
        let session = wire.current(keeper.session).filter(|_| client.is_session_healthy(now));
        let (call, mut grants) = (keeper.take_call(wait), Vec::new());
        if let (Some(call), Some(Session { local_time, server_time, .. })) = (&call, session) {
            let acquired_at = Timestamp(server_time.0 + (now.0 - local_time.0));
            for (loan, request) in loans.into_iter().zip(call.requests()) {
                let grant = kept::grant_of(loan, request, acquired_at);
                client.borrowed(&grant, request.clone(), |wait| wait);
                keeper.loans.insert(grant.lock_id.clone(), grant.clone());
                grants.push(grant);
            }
        } else {
            let ids: Vec<LockId> = loans.into_iter().map(|loan| loan.lock_id).collect();
            keeper.machine.give_back(now, &ids);
        }
        wire.resumed.extend(call.map(|call| (call, grants)));
    }
}
