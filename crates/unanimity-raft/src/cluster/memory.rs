//! An in-memory cluster for tests, in which several processes share one log and one state.
//!
//! There is no consensus protocol, and every node applies each entry immediately. A test can inject
//! faults: a disconnected node, lost responses, and a restart from a snapshot.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::{ClusterError, QuorumLost, ReplicaListener, ReplicaReader, ReplicatedLog};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::model::ids::{ClusterId, InstanceId};
use crate::model::time::Timestamp;
use crate::protocol::replica::{
    Answer, Command, Entry, Position, Proposal, Replica, Rules, STEP_MAX,
};

/// The session lease. It is measured in real time by the process that keeps the session alive, so
/// it is kept short for tests that must wait for it.
pub(crate) const LEASE: Duration = Duration::from_secs(2);

type ProposalReply = Reply<Result<Vec<Answer>, ClusterError>>;

#[derive(Default)]
struct ClusterState {
    replica: Replica,
    index: u64,
    proposals: u64,
    cut_off: BTreeSet<InstanceId>,
    answers_to_lose: usize,
    holds_next_answer: bool,
    held_reply: Option<(ProposalReply, Vec<Answer>)>,
    is_behind: bool,
    birth: Option<u64>,
    /// The time that elapses between the previous entry and the next.
    elapsed: Duration,
}

struct SharedCluster {
    cluster: ClusterId,
    state: Mutex<ClusterState>,
    listeners: Mutex<Vec<(InstanceId, Arc<dyn ReplicaListener>)>>,
}

/// The cluster.
#[derive(Clone)]
pub(crate) struct MemoryCluster(Arc<SharedCluster>);

impl MemoryCluster {
    pub(crate) fn new() -> Self {
        let cluster = ClusterId::new("memory").expect("the name is valid");
        Self(Arc::new(SharedCluster {
            cluster,
            state: Mutex::default(),
            listeners: Mutex::default(),
        }))
    }

    /// Creates a process with a session.
    pub(crate) fn node(&self, name: &str) -> Arc<MemoryNode> {
        let instance = InstanceId::new(name).expect("the name is valid");
        let node = Arc::new(MemoryNode { cluster: self.clone(), instance });
        let lease = LEASE;
        self.apply(&node.instance, vec![Command::Upgrade { rules: Rules::LATEST }]);
        node.propose(vec![Command::KeepAlive { lease }], Reply::new(|_| ()));
        node
    }

    /// Makes all nodes report that they are catching up, or ends that.
    pub(crate) fn set_behind(&self, is_behind: bool) {
        lock(&self.0.state).is_behind = is_behind;
    }

    /// Disconnects or reconnects a node, and notifies its listeners.
    pub(crate) fn cut_off(&self, name: &str, is_cut_off: bool) {
        let instance = InstanceId::new(name).expect("the name is valid");
        let mut state = lock(&self.0.state);
        if is_cut_off {
            state.cut_off.insert(instance.clone());
        } else {
            state.cut_off.remove(&instance);
        }
        drop(state);
        let lost = is_cut_off.then(|| QuorumLost {
            node: name.to_owned(),
            unreachable: Vec::new(),
            message: "it was cut off".to_owned(),
        });
        self.for_each_listener(|owner, listener| {
            if *owner == instance {
                listener.quorum_changed(lost.as_ref());
            }
        });
    }

    /// Drops the responses to the next `count` proposals, which are still applied. Keep-alives are
    /// not counted, because their timing varies.
    pub(crate) fn lose_answers(&self, count: usize) {
        lock(&self.0.state).answers_to_lose = count;
    }

    /// Holds back the response to the next proposal, which is still applied.
    pub(crate) fn hold_next_answer(&self) {
        lock(&self.0.state).holds_next_answer = true;
    }

    /// Reports the response that was held back as lost.
    pub(crate) fn lose_held_answer(&self) {
        let (reply, _) = lock(&self.0.state).held_reply.take().expect("a response is held back");
        reply.send(Err(ClusterError::Unknown { message: "a test lost it".to_owned() }));
    }

    /// Sends the response that was held back.
    pub(crate) fn send_held_answer(&self) {
        let held = lock(&self.0.state).held_reply.take();
        let (reply, answers) = held.expect("a response is held back");
        reply.send(Ok(answers));
    }

    /// Sets the cluster's random number.
    pub(crate) fn set_birth(&self, birth: Option<u64>) {
        lock(&self.0.state).birth = birth;
    }

    /// Restarts all nodes from a snapshot of the state.
    pub(crate) fn restart(&self) {
        let mut state = lock(&self.0.state);
        state.replica = Replica::restore(&state.replica.snapshot()).expect("a snapshot is read");
        let replica = state.replica.clone();
        drop(state);
        self.for_each_listener(|_, listener| listener.snapshot_installed(&replica));
    }

    /// Advances cluster time, in steps no larger than the maximum.
    pub(crate) fn time_passes(&self, time: Duration) {
        let clock = InstanceId::new("the clock").expect("the name is valid");
        let mut left = time;
        while !left.is_zero() {
            let step = left.min(STEP_MAX);
            left -= step;
            lock(&self.0.state).elapsed = step;
            self.apply(&clock, Vec::new());
        }
    }

    /// Kills a node's process and ends its session.
    pub(crate) fn kill(&self, node: &MemoryNode) {
        lock(&self.0.listeners).retain(|(owner, _)| *owner != node.instance);
        self.apply(&node.instance, vec![Command::Leave]);
        lock(&self.0.state).cut_off.insert(node.instance.clone());
    }

    fn for_each_listener(&self, notify: impl Fn(&InstanceId, &dyn ReplicaListener)) {
        let listeners = lock(&self.0.listeners).clone();
        for (owner, listener) in listeners {
            notify(&owner, &*listener);
        }
    }

    fn apply(&self, instance: &InstanceId, commands: Vec<Command>) -> Vec<Answer> {
        let mut effects = Vec::new();
        let mut state = lock(&self.0.state);
        state.index += 1;
        state.proposals += 1;
        let number = state.proposals;
        let proposals = vec![Proposal { instance: instance.clone(), number, commands }];
        let elapsed = std::mem::take(&mut state.elapsed);
        let entry = Entry { elapsed, at: Timestamp(1), proposals };
        let position = Position { term: 1, index: state.index };
        let answered = state.replica.apply(position, &entry, &mut effects);
        drop(state);
        self.for_each_listener(|_, listener| listener.effects_applied(&effects));
        answered.into_iter().find_map(|it| it.answers).unwrap_or_default()
    }
}

/// A process in the cluster.
pub(crate) struct MemoryNode {
    cluster: MemoryCluster,
    instance: InstanceId,
}

impl MemoryNode {
    fn error(&self) -> Option<ClusterError> {
        let state = lock(&self.cluster.0.state);
        if state.is_behind {
            return Some(ClusterError::Behind { message: "it is catching up".to_owned() });
        }
        let is_cut_off = state.cut_off.contains(&self.instance);
        is_cut_off.then(|| ClusterError::NoQuorum { message: "it was cut off".to_owned() })
    }
}

impl ReplicatedLog for MemoryNode {
    fn cluster(&self) -> &ClusterId {
        &self.cluster.0.cluster
    }

    fn instance(&self) -> &InstanceId {
        &self.instance
    }

    fn lease(&self) -> Duration {
        LEASE
    }

    fn location(&self) -> String {
        format!("node {} in memory", self.instance)
    }

    fn birth(&self) -> Option<u64> {
        lock(&self.cluster.0.state).birth
    }

    fn listen(&self, listener: Arc<dyn ReplicaListener>) {
        lock(&self.cluster.0.listeners).push((self.instance.clone(), listener));
    }

    fn propose(&self, commands: Vec<Command>, reply: Reply<Result<Vec<Answer>, ClusterError>>) {
        if let Some(error) = self.error() {
            return reply.send(Err(error));
        }
        let is_keep_alive = matches!(commands[..], [Command::KeepAlive { .. }]);
        let answers = self.cluster.apply(&self.instance, commands);
        let mut state = lock(&self.cluster.0.state);
        if !is_keep_alive && std::mem::take(&mut state.holds_next_answer) {
            state.held_reply = Some((reply, answers));
            return;
        }
        let is_lost = !is_keep_alive && state.answers_to_lose > 0;
        state.answers_to_lose -= usize::from(is_lost);
        drop(state);
        let lost = || ClusterError::Unknown { message: "a test lost it".to_owned() };
        reply.send(if is_lost { Err(lost()) } else { Ok(answers) });
    }

    fn read(&self, reader: ReplicaReader) {
        match self.error() {
            Some(error) => reader(Err(error)),
            None => reader(Ok(&lock(&self.cluster.0.state).replica.clone())),
        }
    }

    fn read_local(&self, reader: &mut dyn FnMut(&Replica)) {
        reader(&lock(&self.cluster.0.state).replica.clone());
    }
}
