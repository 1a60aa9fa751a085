//! The outside of a process's engine: its connections to the stores and to the consensus service.
//!
//! A process may crash before and after each call that its engine makes. Invariants: nothing leaves
//! a process after its crash; nothing that depends on a decision leaves it before the decision is
//! made.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard};

use super::monitor::SharedMonitor;
use super::random::Random;
use super::world::FAULTS_END_AT;
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::consensus::raft::RaftNode;
use crate::consensus::{Consensus, Proposal};
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::lock::Fence;
use crate::model::outcome::{Acknowledgement, Decision, OutcomeKind, Vote};
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::participants::{Abilities, DeliveryCall, Participant, ParticipantError, PrepareCall};
use crate::protocol::DecisionStatus;

/// A call of a store, with its reply.
pub(super) enum Call {
    Prepare(Arc<[Fence]>, Reply<Vote>),
    Commit(Reply<Acknowledgement>),
    Abort(Reply<Acknowledgement>),
}

/// What a process has sent during its tick.
pub(super) enum Output {
    Call {
        store: usize,
        id: CoordinationId,
        call: Call,
    },
    /// A response to a client.
    Outcome(CoordinationId, OutcomeKind),
}

pub(super) struct HostState {
    random: Random,
    /// The probability, per mille, of a crash before or after a call.
    crashes_per_mille: usize,
    /// The world removes a dead process at the end of its tick.
    pub(super) is_dead: bool,
    pub(super) outputs: Vec<Output>,
    /// The coordinations whose begin record this process has written.
    pub(super) begun: BTreeSet<CoordinationId>,
    /// The number of clients that are waiting for a response or holding locks.
    pub(super) clients: usize,
}

/// What the adapters of one process share.
pub(super) struct Host {
    state: Mutex<HostState>,
    pub(super) monitor: SharedMonitor,
}

impl Host {
    pub(super) fn new(random: Random, crashes_per_mille: usize, monitor: SharedMonitor) -> Self {
        let (outputs, begun) = (Vec::new(), BTreeSet::new());
        let state =
            HostState { random, crashes_per_mille, is_dead: false, outputs, begun, clients: 0 };
        Self { state: Mutex::new(state), monitor }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, HostState> {
        lock(&self.state)
    }

    /// Whether the process lives to make a call. It may crash immediately afterwards.
    pub(super) fn makes_call(&self) -> bool {
        let has_faults = self.monitor.lock().now < Timestamp(0) + FAULTS_END_AT;
        let state = &mut *self.lock();
        let [before, after] =
            [(); 2].map(|()| has_faults && state.random.below(1_000) < state.crashes_per_mille);
        let is_alive = !state.is_dead && !before;
        state.is_dead = !is_alive || after;
        is_alive
    }

    pub(super) fn send(&self, output: Output) {
        if self.makes_call() {
            self.lock().outputs.push(output);
        }
    }
}

/// The connection of one process to a store.
pub(super) struct Connection {
    pub(super) host: Arc<Host>,
    pub(super) store: usize,
}

impl Participant for Connection {
    fn abilities(&self) -> Abilities {
        Abilities::default()
    }

    fn attach(&self, _: &ClusterId, _: &StoreName) -> Result<(), ParticipantError> {
        Ok(())
    }

    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>) {
        let (id, call) = (call.id().clone(), Call::Prepare(call.fences, reply));
        self.host.send(Output::Call { store: self.store, id, call });
    }

    fn commit(&self, DeliveryCall { id, .. }: DeliveryCall, reply: Reply<Acknowledgement>) {
        let standing = self.host.monitor.lock().decisions.get(&id).copied();
        if standing.is_none_or(|(decision, _)| decision != Decision::Commit) {
            self.host.monitor.fail(format!("{id} is told to commit, and {standing:?} stands"));
        }
        self.host.send(Output::Call { store: self.store, id, call: Call::Commit(reply) });
    }

    fn abort(&self, DeliveryCall { id, .. }: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.host.send(Output::Call { store: self.store, id, call: Call::Abort(reply) });
    }

    fn list_prepared(&self, reply: Reply<Result<Vec<CoordinationId>, ParticipantError>>) {
        reply.send(Ok(Vec::new()));
    }
}

/// The node as a consensus service.
pub(super) struct MonitoredConsensus {
    pub(super) host: Arc<Host>,
    pub(super) raft: Arc<RaftNode>,
}

impl Consensus for MonitoredConsensus {
    fn propose(
        &self,
        id: &CoordinationId,
        decision: Decision,
        evidence: Value,
        reply: Reply<Proposal>,
    ) {
        if self.host.makes_call() {
            Consensus::propose(&*self.raft, id, decision, evidence, reply);
        }
    }

    /// Once reported, a decision must be visible to every reader.
    fn read(&self, id: &CoordinationId, reply: Reply<DecisionStatus>) {
        if !self.host.makes_call() {
            return;
        }
        let (monitor, same_id) = (self.host.monitor.clone(), id.clone());
        let floor = monitor.floor();
        let checked = reply.from_answer(move |standing| {
            let known = monitor.lock().decisions.get(&same_id).copied();
            if standing == DecisionStatus::Open && known.is_some_and(|(_, index)| index <= floor) {
                monitor.fail(format!("a stale read: {same_id} is decided, {known:?}"));
            }
            standing
        });
        Consensus::read(&*self.raft, id, checked);
    }
}
