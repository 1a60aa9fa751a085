//! Drives `protocol::kept_locks` for the main session. `nodes` does its work on the server.
//!
//! A loan is a lock of the lock client that has no nodes until it is named. Invariants: a loan is
//! made only while the session is valid, and is lost with it. The kept nodes of an ended session
//! are never deleted from here, because their borrowers may still be open (`orphans`).

mod nodes;
mod orphans;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{join, join_all};
use tokio::sync::{Notify, watch};

use self::nodes::{Job, KeptNode, Task};
use super::acquisition::Call;
use super::node_data::token_of;
use super::presence;
use super::session::{Room, Session};
use super::shared::{self, HeldLock, SharedManager};
use crate::base::clock;
use crate::base::tasks::SpawnBoxed;
use crate::locks::client::{State, Wire};
use crate::locks::kept::{self, lock_of};
use crate::locks::{Acquired, LockRequest, WaitId};
use crate::model::lock::{Grant, LockError, LockId, LockMode, RequesterId, ResourceId};
use crate::protocol::kept_locks::{Effect, KeptLocks, Loan, Lock, Tenure};
use crate::protocol::lock_client::Verdict;

/// The kept locks of one session.
pub(super) struct Keeper {
    pub(super) session: Arc<Session>,
    pub(super) machine: KeptLocks,
    pub(super) loans: HashMap<LockId, Borrowed>,
    jobs: VecDeque<Job>,
    /// The requests that wait in the machine, with room for the nodes that would name their loans.
    waiting: BTreeMap<WaitId, (Call, Vec<Room>)>,
    nodes: HashMap<Tenure, Arc<KeptNode>>,
    /// The number of jobs so far.
    queued: u64,
    signals: Arc<Signals>,
}

/// Connects a keeper with its task.
#[derive(Default)]
pub(super) struct Signals {
    pub(super) has_jobs: Notify,
    /// Somebody is waiting for the jobs.
    pub(super) is_urgent: Notify,
    has_locks: Notify,
    /// The number of finished jobs, or the highest number once the session has ended.
    pub(super) finished: watch::Sender<u64>,
}

/// A loan whose nodes are not known to exist.
pub(super) struct Borrowed {
    pub(super) grant: Grant,
    pub(super) request: LockRequest,
    /// Taken when the loan is being named.
    pub(super) room: Option<Room>,
    /// Whether it becomes an orphaned lock once it is named.
    pub(super) is_left: bool,
}

/// What remains to be done for a lock that its holder has released.
pub(super) enum Released {
    Node(Arc<HeldLock>),
    Done { was_held: bool },
}

impl Keeper {
    pub(super) fn grant(&self, lock_id: &LockId) -> Option<&Grant> {
        self.loans.get(lock_id).map(|loan| &loan.grant)
    }

    /// Names a loan, and then orphans it. Other locks are ignored.
    pub(super) fn leave_behind(&mut self, lock_id: &LockId) {
        if let Some(loan) = self.loans.get_mut(lock_id) {
            loan.is_left = true;
            self.machine.reveal(Some(&loan.grant.resource));
        }
    }

    /// Names all loans, and releases all kept locks. The caller fails the requests.
    pub(super) fn close(&mut self) {
        self.waiting.clear();
        self.machine.reveal(None);
        self.signals.is_urgent.notify_one();
    }

    fn may_lend(&self) -> bool {
        self.session.is_alive() && !self.session.is_suspended()
    }

    fn push(&mut self, node: Arc<KeptNode>, task: Task) {
        // A release can wait for the next request, and share its write.
        if !matches!(task, Task::Release) {
            self.signals.is_urgent.notify_one();
        }
        self.jobs.push_back(Job::new(node, task));
        self.queued += 1;
        self.signals.has_jobs.notify_one();
    }

    fn hurry(&self) {
        if !self.jobs.is_empty() {
            self.signals.is_urgent.notify_one();
        }
    }
}

impl SharedManager {
    /// Like [`Wire::step`], for a change that can concern the kept locks or forward requests.
    pub(super) fn step_kept<T>(self: &Arc<Self>, change: impl FnOnce(&mut State<Self>) -> T) -> T {
        let mut state = self.state();
        let result = change(&mut state);
        self.execute_pending(&mut state);
        let unsent = std::mem::take(&mut state.wire.unsent);
        if !unsent.is_empty() {
            drop(state);
            for (call, cancelled) in unsent {
                self.send_call(call, cancelled);
            }
            state = self.state();
        }
        self.flush(state);
        result
    }

    /// Changes the keeper of a session, unless that has ended.
    pub(super) fn step_keeper<T>(
        self: &Arc<Self>,
        session: &Session,
        change: impl FnOnce(&mut Keeper, &mut State<Self>) -> T,
    ) -> Option<T> {
        self.step_kept(|state| {
            let mut keeper = state.wire.keeper.take_if(|it| it.session.number == session.number)?;
            let result = change(&mut keeper, state);
            state.wire.keeper = Some(keeper);
            Some(result)
        })
    }

    /// Lets later requests borrow locks, if this is the main session.
    pub(super) fn start_keeping(self: &Arc<Self>, session: &Arc<Session>) {
        let mut state = self.state();
        let is_main = || self.sessions.live().is_some_and(|main| main.number == session.number);
        if state.wire.keeper.is_some() || !is_main() {
            return;
        }
        let Ok(random) = getrandom::u64() else { return };
        let periods = self.sessions.server.options.periods;
        let signals = Arc::<Signals>::default();
        state.wire.keeper = Some(Box::new(Keeper {
            session: Arc::clone(session),
            machine: kept::machine(periods, random),
            loans: HashMap::new(),
            jobs: VecDeque::new(),
            waiting: BTreeMap::new(),
            nodes: HashMap::new(),
            queued: 0,
            signals: Arc::clone(&signals),
        }));
        let (shared, session) = (Arc::clone(self), Arc::clone(session));
        self.handle.spawn_boxed(async move {
            let mut batch = Vec::new();
            let writing = nodes::run(&shared, &session, &signals, &mut batch);
            session.until_ended(join(writing, shared.run_ticks(&session, &signals))).await;
            shared.stop_keeping(&session, "its session ended");
            shared.state().wire.forget_tags(batch);
        });
    }

    /// Reports the loans of an ended session as lost, and forwards the waiting requests.
    pub(super) fn stop_keeping(self: &Arc<Self>, session: &Session, reason: &str) {
        self.step_kept(|State { client, wire, .. }| {
            let keeper = wire.keeper.take_if(|keeper| keeper.session.number == session.number);
            let Some(keeper) = keeper else { return };
            let Keeper { loans, waiting, jobs, signals, .. } = *keeper;
            for lock_id in loans.keys() {
                client.lose(lock_id, reason);
            }
            for (call, _) in waiting.into_values() {
                wire.forward(call);
            }
            wire.forget_tags(jobs);
            signals.finished.send_replace(u64::MAX);
            if !client.is_closed() {
                // Without a session, this process would not look for the kept nodes that are left.
                self.find_orphaned();
            }
        });
    }

    async fn run_ticks(self: &Arc<Self>, session: &Session, signals: &Signals) {
        let tick = |keeper: &mut Keeper, _: &mut State<Self>| {
            keeper.machine.tick(self.now());
            !keeper.machine.is_idle()
        };
        kept::run_ticks(&signals.has_locks, || self.step_keeper(session, tick) == Some(true)).await;
    }

    /// Hands a new request to the machine, or else to the server.
    pub(super) fn submit(self: &Arc<Self>, state: &mut State<Self>, call: Call) {
        let State { client, wire, .. } = state;
        let Some(keeper) = &mut wire.keeper else { return wire.forward(call) };
        let (requests, requester) = (&call.requests, &call.requests[0].requester);
        let room_for = |request: &LockRequest| {
            keeper.session.reserve(nodes::path_bytes(&self.sessions.server, &request.resource))
        };
        let locks = kept::locks_to_borrow(client, (requests, &call.terms), 1);
        let admitted: Option<(Vec<Lock>, Vec<Room>)> = locks
            .filter(|_| keeper.may_lend())
            .and_then(|locks| Some((locks, requests.iter().map(room_for).collect::<Option<_>>()?)));
        let Some((locks, rooms)) = admitted else {
            keeper.machine.contest(requests.iter().map(|it| (&it.resource, it.mode)));
            // It follows those that the machine has just forwarded.
            self.execute_pending(state);
            return state.wire.forward(call);
        };
        if keeper.machine.is_idle() {
            keeper.signals.has_locks.notify_one();
        }
        keeper.machine.request(self.now(), (call.wait, requester.clone()), locks, call.timeout());
        keeper.waiting.insert(call.wait, (call, rooms));
    }

    pub(super) fn cancel(&self, state: &mut State<Self>, wait: WaitId) {
        if let Some(keeper) = &mut state.wire.keeper
            && keeper.waiting.remove(&wait).is_some()
        {
            keeper.machine.cancel(self.now(), wait);
            return state.client.fail(wait, LockError::Cancelled);
        }
        state.wire.cancel(wait, LockError::Cancelled);
    }

    /// Tells the machine that a forwarded request has failed.
    pub(super) fn withdraw(self: &Arc<Self>, requests: &[LockRequest]) {
        self.step_kept(|state| {
            let Some(keeper) = &mut state.wire.keeper else { return };
            for lock in requests.iter().filter_map(lock_of) {
                keeper.machine.vacate(self.now(), (&requests[0].requester, &lock), false);
            }
        });
    }

    /// Removes locks that a requester releases. Loans are returned, and the nodes of a lock for
    /// which requests are waiting here become a kept node.
    pub(super) fn give_up(
        &self,
        state: &mut State<Self>,
        requester: &RequesterId,
        locks: &[LockId],
    ) -> Vec<Released> {
        let (now, mut returned) = (self.now(), Vec::new());
        let mut give_up = |lock_id: &LockId| {
            let held = shared::take(state, lock_id, requester)?;
            let Some(keeper) = &mut state.wire.keeper else { return held.data.map(Released::Node) };
            let was_held = keeper.session.is_alive();
            let heritage = held.data.as_ref().filter(|it| nodes::is_heritable(it, keeper));
            if let Some(lock) = lock_of(&held.request).filter(|it| it.mode == LockMode::Exclusive)
                && let Some(tenure) =
                    keeper.machine.vacate(now, (requester, &lock), was_held && heritage.is_some())
            {
                self.take(keeper, tenure, lock, held.data);
                return Some(Released::Done { was_held });
            }
            if keeper.loans.remove(lock_id).is_some() {
                returned.push(lock_id.clone());
            }
            Some(held.data.map_or(Released::Done { was_held }, Released::Node))
        };
        let released =
            locks.iter().map(|id| give_up(id).unwrap_or(Released::Done { was_held: false }));
        let released = released.collect();
        if let Some(keeper) = &mut state.wire.keeper {
            keeper.machine.give_back(now, &returned);
        }
        released
    }

    /// Completes when the server knows this process's borrowers of a resource, or of all.
    pub(super) async fn reveal(self: &Arc<Self>, resource: Option<&ResourceId>) {
        let Some(session) = self.sessions.live() else { return };
        let awaited = self.step_keeper(&session, |keeper, state| {
            keeper.machine.reveal(resource);
            self.execute_effects(state, keeper);
            keeper.hurry();
            (keeper.signals.finished.subscribe(), keeper.queued)
        });
        drop(session);
        if let Some((mut finished, queued)) = awaited {
            drop(finished.wait_for(|count| *count >= queued).await.map(drop));
        }
    }

    fn execute_pending(self: &Arc<Self>, state: &mut State<Self>) {
        if let Some(mut keeper) = state.wire.keeper.take() {
            self.execute_effects(state, &mut keeper);
            state.wire.keeper = Some(keeper);
        }
    }

    fn execute_effects(self: &Arc<Self>, state: &mut State<Self>, keeper: &mut Keeper) {
        loop {
            let effects = keeper.machine.take_effects();
            if effects.is_empty() {
                break;
            }
            for effect in effects {
                self.execute(state, keeper, effect);
            }
        }
        if !state.wire.unsent.is_empty() {
            // They may be waiting for a release.
            keeper.hurry();
        }
    }

    fn execute(self: &Arc<Self>, state: &mut State<Self>, keeper: &mut Keeper, effect: Effect) {
        match effect {
            Effect::Take(tenure, lock) => self.take(keeper, tenure, lock, None),
            Effect::Check(tenure) => {
                if let Some(node) = keeper.nodes.get(&tenure).cloned() {
                    keeper.push(node, Task::Check);
                }
            }
            Effect::Reserve(count) => self.reserve(Arc::clone(&keeper.session), count),
            Effect::Lend(wait, loans) => self.lend(state, keeper, wait, loans),
            Effect::Name(tenure, lock_id) => {
                if let Some(node) = keeper.nodes.get(&tenure).cloned()
                    && let Some(loan) = keeper.loans.get_mut(&lock_id)
                    && let Some(held) = node.name(self, loan)
                {
                    state.wire.tags.insert(held.tag.clone());
                    keeper.push(node, Task::Name(Arc::new(held)));
                }
            }
            Effect::Release(tenure) => {
                if let Some(node) = keeper.nodes.remove(&tenure) {
                    keeper.push(node, Task::Release);
                }
            }
            Effect::Forward(wait) => {
                if let Some((call, _)) = keeper.waiting.remove(&wait) {
                    state.wire.forward(call);
                }
            }
        }
    }

    fn take(&self, keeper: &mut Keeper, tenure: Tenure, lock: Lock, from: Option<Arc<HeldLock>>) {
        let node = Arc::new(KeptNode::new(self, &keeper.session, tenure, lock));
        keeper.nodes.insert(tenure, Arc::clone(&node));
        keeper.push(node, Task::Take(from));
    }

    /// Each write advances the counter by one. They are sent together, and so share a sync.
    fn reserve(self: &Arc<Self>, session: Arc<Session>, count: u64) {
        let shared = Arc::clone(self);
        self.handle.spawn_boxed(async move {
            let (server, sent) = (&shared.sessions.server, Instant::now());
            let writes = join_all((0..count).map(|_| presence::renew(&session, server)));
            let written = session.until_ended(writes).await.into_iter().flatten().flatten();
            let counter = written.map(token_of).max().inspect(|_| session.record_contact(sent));
            shared.step_keeper(&session, |keeper, _| {
                keeper.machine.reserved(shared.now(), counter.unwrap_or(0));
            });
        });
    }

    fn lend(&self, state: &mut State<Self>, keeper: &mut Keeper, wait: WaitId, loans: Vec<Loan>) {
        let (now, acquired_at) = (self.now(), clock::now());
        let ids: Vec<LockId> = loans.iter().map(|loan| loan.lock_id.clone()).collect();
        let Some((call, rooms)) = keeper.waiting.remove(&wait) else {
            return keeper.machine.give_back(now, &ids);
        };
        let grant_of = |(loan, request): (Loan, &LockRequest)| Grant {
            zk_path: keeper.nodes.get(&loan.tenure).and_then(|it| it.path()).map(str::to_owned),
            ..kept::grant_of(loan, request, acquired_at)
        };
        let grants: Vec<Grant> = loans.into_iter().zip(&call.requests).map(grant_of).collect();
        let acquired = Acquired { grants: grants.clone(), is_confirmed: false };
        self.update_validity(state);
        if !keeper.may_lend()
            || !matches!(state.client.granted(now, wait, (acquired, None), now), Verdict::Accepted)
        {
            keeper.machine.give_back(now, &ids);
            return state.wire.forward(call);
        }
        for ((grant, request), room) in grants.into_iter().zip(call.requests).zip(rooms) {
            let loan = Borrowed { grant, request, room: Some(room), is_left: false };
            keeper.loans.insert(loan.grant.lock_id.clone(), loan);
        }
    }
}
