//! A process locks resources in the cluster: for its machines, and for clients that lock whole
//! stores.
//!
//! It fulfils a lock manager's duties on top of the `cluster` port. When a response is lost, it
//! cancels the wait and looks for grants in the replicated state. It releases locks whose requester
//! is gone. After receiving a snapshot, it recovers missed effects from the state. Invariants
//! checked here: every reported grant is in the log, and every granted waiter is notified.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::driving::{Address, Driving as _};
use super::process::{Notification, Process};
use super::world::{Event, NAMES, World};
use crate::base::reply::Reply;
use crate::cluster::{ClusterError, ReplicatedLog as _};
use crate::model::ids::CoordinationId;
use crate::model::lock::{Fence, Grant, LockError, LockMode, RequesterId, ResourceId, WaitId};
use crate::model::record::Reason;
use crate::protocol::lock_plan::PlannedLock;
use crate::protocol::replica::{Answer, Command, Effect};
use crate::protocol::{Input, Machine as _};

/// The delay before a failed request is retried.
const PAUSE: Duration = Duration::from_millis(200);

/// The owner of a request's locks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LockOwner {
    Machine(Address),
    Client(u64),
    /// A coordination that another process has taken over. Its locks are kept until its end.
    TakenOver(CoordinationId),
}

impl LockOwner {
    fn requester(&self, node: usize, incarnation: u64) -> RequesterId {
        match self {
            Self::Machine(address) => RequesterId::from(&address.id),
            Self::TakenOver(id) => RequesterId::from(id),
            Self::Client(number) => {
                let name = format!("client {number} on {} in {incarnation}", NAMES[node]);
                RequesterId::new(&name).expect("it is short")
            }
        }
    }
}

struct Waiter {
    /// `None` once the locks are not needed any more.
    owner: Option<LockOwner>,
    requester: RequesterId,
    /// A rejected request is retried, because recovery cannot continue without the locks.
    must_succeed: bool,
    /// The cluster has queued the request.
    is_queued: bool,
    /// A snapshot replaced the state, so the effect that grants the locks may never come.
    may_have_missed_effects: bool,
}

struct HeldLocks {
    owner: LockOwner,
    requester: RequesterId,
    grants: Vec<Grant>,
}

/// The locks and lock requests of a process, by the number of the wait.
#[derive(Default)]
pub(super) struct Locks {
    last_wait: u64,
    waits: BTreeMap<u64, Waiter>,
    holds: BTreeMap<u64, HeldLocks>,
}

impl Locks {
    pub(super) fn is_idle(&self) -> bool {
        self.waits.is_empty() && self.holds.is_empty()
    }

    pub(super) fn describe(&self) -> String {
        let waits: Vec<_> = self.waits.values().map(|it| (&it.owner, &it.requester)).collect();
        let holds: Vec<_> = self.holds.values().map(|it| &it.requester).collect();
        format!("waits for {waits:?}, holds {holds:?}")
    }
}

/// A request for several locks.
struct LockRequest {
    wanted: Vec<(ResourceId, LockMode)>,
    timeout: Option<Duration>,
    lease: Option<Duration>,
}

fn propose(process: &Process, commands: Vec<Command>) {
    let (inbox, again) = (process.inbox.clone(), commands.clone());
    let reply = Reply::new(move |answers: Result<Vec<Answer>, ClusterError>| {
        if answers.is_err() {
            inbox.put(Notification::ProposalFailed(again));
        }
    });
    process.log.propose(commands, reply);
}

fn release(process: &Process, requester: &RequesterId, grants: &[Grant]) {
    let release = |grant: &Grant| Command::Release {
        lock_id: grant.lock_id.clone(),
        requester: requester.clone(),
    };
    let commands: Vec<Command> = grants.iter().rev().map(release).collect();
    if !commands.is_empty() {
        propose(process, commands);
    }
}

fn is_open(process: &Process, id: &CoordinationId) -> bool {
    let mut is_open = false;
    process.log.read_local(&mut |replica| {
        is_open = replica.open_coordinations().any(|open| open.request.id == *id);
    });
    is_open
}

impl World {
    pub(super) fn acquire(
        &mut self,
        address: &Address,
        locks: &Arc<[PlannedLock]>,
        timeout: Option<Duration>,
    ) {
        self.monitor.lock().delivered.remove(&address.id);
        let wanted = locks.iter().map(|lock| (lock.resource.clone(), lock.mode)).collect();
        let request = LockRequest { wanted, timeout, lease: None };
        self.ask_for(address.node, LockOwner::Machine(address.clone()), request);
    }

    fn ask_for(&mut self, node: usize, owner: LockOwner, request: LockRequest) {
        let (incarnation, now) = (self.nodes[node].incarnation, self.now);
        let requester = owner.requester(node, incarnation);
        let Some(process) = self.alive(node, incarnation) else { return };
        process.locks.last_wait += 1;
        let wait = process.locks.last_wait;
        let must_succeed = request.timeout.is_none();
        let is_coordination = matches!(owner, LockOwner::Machine(_));
        let command = Command::Acquire {
            wait: WaitId(wait),
            requester: requester.clone(),
            wanted: request.wanted,
            timeout: request.timeout,
            lease: request.lease,
            working_since: Some(now),
            is_protected: must_succeed,
            coordination: None,
            journal: is_coordination.then(|| process.log.cluster().clone()),
        };
        let owner = Some(owner);
        let entry = Waiter {
            owner,
            requester,
            must_succeed,
            is_queued: false,
            may_have_missed_effects: false,
        };
        process.locks.waits.insert(wait, entry);
        let inbox = process.inbox.clone();
        let reply = Reply::new(move |result| inbox.put(Notification::LockAnswer { wait, result }));
        process.log.propose(vec![command], reply);
    }

    /// A client temporarily locks one or two entire stores, in an order that can deadlock.
    pub(super) fn client_locks(&mut self, node: usize, number: u64) {
        if self.waits_for(node, &Event::ClientLocks { node, number }) {
            return;
        }
        let store = self.run.random.below(self.stores.len());
        let count = if self.random.chance(30) { 2 } else { 1 };
        let mode = if self.random.chance(70) { LockMode::Shared } else { LockMode::Exclusive };
        let downwards = self.stores[..=store].iter().rev().take(count);
        let wanted = downwards.map(|store| (ResourceId::from(&store.name), mode)).collect();
        let lease = self.random.chance(50).then(|| self.random.millis(200, 1_500));
        let timeout = Some(self.random.millis(0, 3_000));
        self.ask_for(node, LockOwner::Client(number), LockRequest { wanted, timeout, lease });
    }

    pub(super) fn client_releases(&mut self, node: usize, incarnation: u64, wait: u64) {
        if self.waits_for(node, &Event::ClientReleases { node, incarnation, wait }) {
            return;
        }
        let Some(process) = self.alive(node, incarnation) else { return };
        if let Some(hold) = process.locks.holds.remove(&wait) {
            release(process, &hold.requester, &hold.grants);
        }
    }

    pub(super) fn lock_answered(
        &mut self,
        node: usize,
        wait: u64,
        result: Result<Vec<Answer>, ClusterError>,
    ) {
        let answer = result.map(|answers| answers.into_iter().next());
        match answer {
            Ok(Some(Answer::Granted(grants))) => self.granted(node, wait, grants),
            Ok(Some(Answer::Refused(error))) => self.refused(node, wait, &error.to_string()),
            Ok(Some(Answer::Waits)) => {
                let process = self.process(node);
                let found = process.and_then(|process| process.locks.waits.get_mut(&wait));
                if let Some(found) = found {
                    found.is_queued = true;
                }
            }
            Ok(_) => self.refused(node, wait, "it has no session"),
            Err(ClusterError::NoQuorum { message }) => self.refused(node, wait, &message),
            Err(_) => self.give_up_wait(node, self.nodes[node].incarnation, wait),
        }
    }

    /// Cancels a wait whose response was lost. Once that is applied, the state contains its result.
    pub(super) fn give_up_wait(&mut self, node: usize, incarnation: u64, wait: u64) {
        if self.waits_for(node, &Event::GivesUpWait { node, incarnation, wait }) {
            return;
        }
        let Some(process) = self.alive(node, incarnation) else { return };
        let inbox = process.inbox.clone();
        let reply = Reply::new(move |answers: Result<Vec<Answer>, ClusterError>| {
            inbox.put(Notification::WaitGivenUp { wait, is_confirmed: answers.is_ok() });
        });
        process.log.propose(vec![Command::GiveUp { wait: WaitId(wait) }], reply);
    }

    pub(super) fn wait_given_up(&mut self, node: usize, wait: u64, is_confirmed: bool) {
        let incarnation = self.nodes[node].incarnation;
        if !is_confirmed {
            return self.schedule(PAUSE, Event::GivesUpWait { node, incarnation, wait });
        }
        let Some(process) = self.process(node) else { return };
        let Some(found) = process.locks.waits.get(&wait) else { return };
        let (is_queued, may_have_missed_effects) = (found.is_queued, found.may_have_missed_effects);
        let (own, mut grants) = (process.instance(), Vec::new());
        process.log.read_local(&mut |replica| grants = replica.grants_of(&own, WaitId(wait)));
        if grants.is_empty() {
            return self.refused(node, wait, "the wait was given up");
        }
        if is_queued && !may_have_missed_effects {
            self.monitor.fail(format!("{} was not woken: its wait {wait} is granted", NAMES[node]));
        }
        self.granted(node, wait, grants);
    }

    fn granted(&mut self, node: usize, wait: u64, grants: Vec<Grant>) {
        let incarnation = self.nodes[node].incarnation;
        for grant in &grants {
            if !self.audit.was_granted(&grant.lock_id) {
                let (name, lock) = (NAMES[node], &grant.lock_id);
                self.monitor.fail(format!("{name} is told of {lock}, that no majority granted"));
            }
        }
        let Some(process) = self.process(node) else { return };
        let Some(Waiter { owner, requester, .. }) = process.locks.waits.remove(&wait) else {
            return;
        };
        let Some(owner) = owner else { return release(process, &requester, &grants) };
        let tokens = grants.iter().map(|grant| grant.fencing_token).collect();
        process.locks.holds.insert(wait, HeldLocks { owner: owner.clone(), requester, grants });
        self.monitor.count("granted");
        match owner {
            LockOwner::Machine(address) => self.step_if_there(&address, Input::Locked { tokens }),
            LockOwner::TakenOver(_) => {}
            LockOwner::Client(_) => {
                let stays = self.random.millis(50, 1_500);
                self.schedule(stays, Event::ClientReleases { node, incarnation, wait });
            }
        }
    }

    fn refused(&mut self, node: usize, wait: u64, why: &str) {
        let Some(process) = self.process(node) else { return };
        let Some(found) = process.locks.waits.remove(&wait) else { return };
        let Some(LockOwner::Machine(address)) = found.owner else { return };
        self.monitor.count("refused");
        if found.must_succeed {
            return self.schedule(PAUSE, Event::AcquiresAgain { address });
        }
        let reason = Reason::new("transaction.aborted.locks_unavailable", why);
        self.step_if_there(&address, Input::LockRefused { reason });
    }

    pub(super) fn acquire_again(&mut self, address: &Address) {
        if self.waits_for(address.node, &Event::AcquiresAgain { address: address.clone() }) {
            return;
        }
        let owner = LockOwner::Machine(address.clone());
        let Some(process) = self.process(address.node) else { return };
        if process.locks.waits.values().any(|wait| wait.owner.as_ref() == Some(&owner)) {
            return;
        }
        let Some(buffered) = self.buffered(address) else { return };
        let locks = Arc::clone(buffered.machine.locks());
        self.acquire(address, &locks, None);
    }

    /// Handles an effect of the replicated lock table.
    pub(super) fn lock_effect(&mut self, node: usize, effect: Effect) {
        match effect {
            Effect::Granted { wait, grants, .. } => self.granted(node, wait.0, grants),
            Effect::Refused { wait, error, .. } => {
                let is_given_up = error == LockError::Cancelled;
                let why = if is_given_up { "given up".to_owned() } else { error.to_string() };
                self.refused(node, wait.0, &why);
            }
            Effect::Lost { lock_id, reason, .. } => {
                let message = format!("{lock_id}: {reason}");
                self.lost(node, message, |grant| grant.lock_id == lock_id);
            }
            Effect::Deadlock(_)
            | Effect::EventsAppended { .. }
            | Effect::Published(_)
            | Effect::MessageArrived { .. }
            | Effect::SessionEnded { .. } => {}
        }
    }

    fn lost(&mut self, node: usize, message: String, is_it: impl Fn(&Grant) -> bool) {
        let Some(process) = self.process(node) else { return };
        let mut losers = Vec::new();
        for hold in process.locks.holds.values_mut() {
            let before = hold.grants.len();
            hold.grants.retain(|grant| !is_it(grant));
            if hold.grants.len() < before {
                losers.push(hold.owner.clone());
            }
        }
        process.locks.holds.retain(|_, hold| !hold.grants.is_empty());
        for owner in losers {
            self.monitor.count("lost");
            if let LockOwner::Machine(address) = owner {
                self.step_if_there(&address, Input::LockLost { message: message.clone() });
            }
        }
    }

    /// A snapshot replaced the replicated state: finds lost locks and finished waits in it.
    pub(super) fn state_replaced(&mut self, node: usize) {
        self.monitor.count("snapshots taken over");
        let incarnation = self.nodes[node].incarnation;
        let Some(process) = self.process(node) else { return };
        let own = process.instance();
        let (mut gone, mut over) = (Vec::new(), Vec::new());
        process.log.read_local(&mut |replica| {
            let held = process.locks.holds.values().flat_map(|hold| &hold.grants);
            let is_gone = |grant: &&Grant| replica.holder_of(&grant.lock_id) != Some(&own);
            gone = held.filter(is_gone).map(|grant| grant.lock_id.clone()).collect();
            let waits = process.locks.waits.iter().filter(|(_, wait)| wait.is_queued);
            let is_over = |wait: u64| !replica.is_waiting(&own, WaitId(wait));
            over = waits.map(|(wait, _)| *wait).filter(|wait| is_over(*wait)).collect();
        });
        for wait in process.locks.waits.values_mut() {
            wait.may_have_missed_effects = true;
        }
        for lock_id in gone {
            self.lost(node, "it was lost meanwhile".to_owned(), |grant| grant.lock_id == lock_id);
        }
        for wait in over {
            self.give_up_wait(node, incarnation, wait);
        }
    }

    /// Keeps the locks of a coordination that another process has taken over, and cancels its
    /// waits. That process may not have the locks yet.
    pub(super) fn keep_locks(&mut self, address: &Address) {
        let (node, incarnation) = (address.node, self.nodes[address.node].incarnation);
        let (owner, id) = (LockOwner::Machine(address.clone()), address.id.clone());
        let Some(process) = self.process(node) else { return };
        for hold in process.locks.holds.values_mut().filter(|hold| hold.owner == owner) {
            hold.owner = LockOwner::TakenOver(id.clone());
        }
        self.give_up_locks(node, &owner);
        self.schedule(PAUSE, Event::ReleasesKept { node, incarnation, id });
    }

    pub(super) fn release_kept(&mut self, node: usize, incarnation: u64, id: &CoordinationId) {
        let event = Event::ReleasesKept { node, incarnation, id: id.clone() };
        if self.waits_for(node, &event) {
            return;
        }
        let Some(process) = self.alive(node, incarnation) else { return };
        if is_open(process, id) {
            self.schedule(PAUSE, event);
        } else {
            self.give_up_locks(node, &LockOwner::TakenOver(id.clone()));
        }
    }

    /// Releases the locks that expired sessions left to coordinations that finished or never began.
    pub(super) fn release_orphaned(&mut self, node: usize) {
        let Some(process) = self.process(node) else { return };
        let mut left = Vec::new();
        let journal = process.log.cluster().clone();
        process.log.read_local(&mut |replica| left = replica.left_locks(&journal));
        let is_over = |requester: &RequesterId| {
            let id = CoordinationId::new(requester.as_str()).expect("it was one");
            !is_open(process, &id)
        };
        let over = left.into_iter().filter(|(requester, _)| is_over(requester));
        let release = |(requester, lock_id)| Command::Release { lock_id, requester };
        let commands: Vec<Command> = over.map(release).collect();
        if !commands.is_empty() {
            propose(process, commands);
            self.monitor.count("left locks released");
        }
    }

    /// Releases all locks of an owner and cancels its waits.
    pub(super) fn give_up_locks(&mut self, node: usize, owner: &LockOwner) {
        let incarnation = self.nodes[node].incarnation;
        let Some(process) = self.process(node) else { return };
        let mut waits = Vec::new();
        for (wait, found) in &mut process.locks.waits {
            if found.owner.as_ref() == Some(owner) {
                found.owner = None;
                waits.push(*wait);
            }
        }
        let held: Vec<u64> = process
            .locks
            .holds
            .iter()
            .filter(|(_, hold)| hold.owner == *owner)
            .map(|(wait, _)| *wait)
            .collect();
        for wait in held {
            if let Some(hold) = process.locks.holds.remove(&wait) {
                release(process, &hold.requester, &hold.grants);
            }
        }
        for wait in waits {
            self.give_up_wait(node, incarnation, wait);
        }
    }

    pub(super) fn propose(&mut self, node: usize, incarnation: u64, commands: Vec<Command>) {
        let event = Event::Proposes { node, incarnation, commands: commands.clone() };
        if self.waits_for(node, &event) {
            return;
        }
        if let Some(process) = self.alive(node, incarnation) {
            propose(process, commands);
        }
    }

    /// The fencing tokens that a store gets with a call.
    pub(super) fn fences(
        &mut self,
        address: &Address,
        participant: usize,
        planned: &[PlannedLock],
    ) -> Vec<Fence> {
        let owner = LockOwner::Machine(address.clone());
        let Some(process) = self.process(address.node) else { return Vec::new() };
        let holds = process.locks.holds.values().filter(|hold| hold.owner == owner);
        let grants: Vec<&Grant> = holds.flat_map(|hold| &hold.grants).collect();
        let shown =
            planned.iter().filter(|lock| lock.participant == participant).filter_map(|lock| {
                let is_its =
                    |grant: &&&Grant| grant.resource == lock.resource && grant.mode == lock.mode;
                let token = grants.iter().find(is_its)?.fencing_token;
                Some(Fence { resource: lock.resource.clone(), mode: lock.mode, token })
            });
        shown.collect()
    }
}
