//! A process's access to its cluster: a process that cannot be a node is a client.
//!
//! `start` chooses between the two, `decisions` has the calls that both make, and `remote` and
//! `protocol` send a client's calls to the nodes. A client becomes the node when the sibling that
//! ran it has exited, and a service whose node has stopped becomes a client. Invariants:
//! - A node is taken over only with the exclusive lock on the `data_dir` that it has just used. A
//!   suspended process keeps that lock, and a node in memory has none.
//! - A process opens its node at most once, and keeps its cluster when it changes its role.

pub(super) mod decisions;
pub(super) mod protocol;
mod remote;
mod start;

use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use self::decisions::{DecisionCall, Outcome, as_proposal, verdict_of};
use self::remote::{OTHER_CLUSTER, Remote};
use self::start::{Options, POLL_INTERVAL, Started};
use super::error::RaftError;
use super::node::{RaftNode, State};
use super::options::RaftOptions;
use super::status::RaftStatus;
use super::transport::{Network, SetupError, TransportOptions};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::cluster::{ClusterError, ClusterView, QuorumLost, ReplicaListener, ReplicatedLog};
use crate::consensus::{Begin, Consensus, DecisionStatus, Proposal, Verdict};
use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::value::Value;
use crate::protocol::replica::{Effect, Replica, StandingDecision};

/// How long a starting service waits for a peer to accept or reject its node.
const ACCEPTANCE_PATIENCE: Duration = Duration::from_millis(500);
/// The delay after a takeover has failed for another reason than a faster sibling.
const TAKEOVER_PAUSE: Duration = Duration::from_secs(1);

/// What a process does about its machine's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It runs the node, or fails.
    Node,
    /// It runs the node whenever no sibling does, and is a client otherwise.
    Worker,
    /// It starts the node unless that is running, and never takes it over.
    Command,
    /// It has no node.
    Client,
}

/// Why a process cannot use its cluster.
#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    /// The transport could not be created.
    #[error(transparent)]
    Setup(#[from] SetupError),
    /// The node could not be started, or has stopped.
    #[error(transparent)]
    Raft(#[from] RaftError),
    /// The node could not be started, because another process runs it.
    #[error(transparent)]
    Taken(Box<AccessError>),
    /// No node accepts this process as a client.
    #[error("this process cannot be a client of cluster {cluster}: {failures}")]
    Refused {
        /// The cluster's name.
        cluster: String,
        /// The reason for each node.
        failures: String,
    },
}

/// A node in this process.
pub struct RunningNode {
    /// The node.
    pub node: Arc<RaftNode>,
    /// Its transport.
    pub network: Arc<Network>,
}

/// Where calls are executed.
#[derive(Clone)]
enum Route {
    Node(Arc<RaftNode>),
    Client(Arc<Remote>),
}

/// A process's access to its cluster.
pub struct ClusterAccess {
    options: Options,
    local: OnceLock<RunningNode>,
    route: watch::Sender<Route>,
    /// Whether the process continues as a client if its node stops.
    outlives_node: watch::Sender<bool>,
    is_closed: watch::Sender<bool>,
    listeners: Mutex<Vec<Arc<dyn ReplicaListener>>>,
    task: Mutex<Option<JoinHandle<()>>>,
}

impl ClusterAccess {
    /// Starts the node or a client on the current runtime. Does not wait for a majority.
    // Callers would otherwise compile the whole future themselves.
    #[inline(never)]
    pub fn start(
        raft: RaftOptions,
        transport: TransportOptions,
        role: Role,
    ) -> futures_util::future::BoxFuture<'static, Result<Arc<Self>, AccessError>> {
        Box::pin(async move {
            let mut options = Options { raft, transport, runtime: Handle::current() };
            let (route, local, takes_over) = match options.start(role).await? {
                Started::Node(it) => (Route::Node(Arc::clone(&it.node)), Some(it), false),
                Started::Client { remote, takes_over } => (Route::Client(remote), None, takes_over),
            };
            let access = Arc::new(Self {
                options,
                local: OnceLock::new(),
                route: watch::Sender::new(route),
                outlives_node: watch::Sender::new(false),
                is_closed: watch::Sender::new(false),
                listeners: Mutex::default(),
                task: Mutex::default(),
            });
            if let Some(local) = local {
                access.use_node(&access.local.get_or_init(|| local).node);
            }
            let task = access.options.runtime.spawn_boxed(Arc::clone(&access).run(takes_over));
            *lock(&access.task) = Some(task);
            Ok(access)
        })
    }

    /// The node in this process, which may have stopped.
    pub fn local(&self) -> Option<&RunningNode> {
        self.local.get()
    }

    /// Whether this process currently sends its calls to other processes.
    pub fn is_client(&self) -> bool {
        matches!(self.route(), Route::Client(_))
    }

    fn route(&self) -> Route {
        self.route.borrow().clone()
    }

    /// Prepares the start of a service: waits until this process's node is a member, if the others
    /// have formed a cluster. If they reject it, the service is a client, unless it `needs_node`.
    pub async fn admit(&self, needs_node: bool) -> Result<(), AccessError> {
        let Some(RunningNode { node, .. }) = self.local() else {
            self.outlives_node.send_replace(true);
            return Ok(());
        };
        let _ = timeout(ACCEPTANCE_PATIENCE, node.inner.check_acceptance()).await;
        if stop_reason(node).is_none() {
            node.admitted().await;
        }
        match stop_reason(node) {
            Some(reason) if needs_node => return Err(RaftError::Stopped(reason).into()),
            Some(reason) => self.become_client(&reason, None)?,
            None => {}
        }
        self.outlives_node.send_replace(!needs_node);
        Ok(())
    }

    /// Changes between the roles until the access is closed.
    async fn run(self: Arc<Self>, takes_over: bool) {
        if takes_over {
            // A takeover is never interrupted, so that `close` finds any node that it has opened.
            tokio::select! {
                () = self.take_over() => {}
                () = self.follow() => {}
            }
        }
        let mut is_closed = self.is_closed.subscribe();
        tokio::select! {
            biased;
            _ = is_closed.wait_for(|it| *it) => {}
            () = self.supervise() => {}
        }
    }

    async fn supervise(self: &Arc<Self>) {
        if let Some(RunningNode { node, .. }) = self.local() {
            // A node that was taken over may be behind, rejected, or waiting to be added.
            let is_usable = !self.is_client()
                || tokio::select! {
                    is_usable = self.switch_once_usable(node) => is_usable,
                    () = self.follow() => false,
                };
            if is_usable {
                self.outlive(node).await;
            }
        }
        self.follow().await;
    }

    /// Returns false if the node stops first, or belongs to another cluster than the client's.
    async fn switch_once_usable(self: &Arc<Self>, node: &Arc<RaftNode>) -> bool {
        let (inner, id) = (&node.inner, &self.options.raft.node_id);
        let _ = timeout(ACCEPTANCE_PATIENCE, inner.check_acceptance()).await;
        loop {
            if let Some(reason) = stop_reason(node) {
                report_stopped(id, &reason);
                return false;
            }
            if inner.has_member(id) && inner.leader().is_some() {
                if matches!(self.route(), Route::Client(it) if it.is_foreign(inner.birth())) {
                    let reason = OTHER_CLUSTER;
                    tracing::error!(node = %id, reason, "this process cannot use its own node");
                    return false;
                }
                self.use_node(node);
                return true;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn follow(&self) {
        if let Route::Client(remote) = self.route() {
            remote.follow(|lost| self.notify(lost)).await;
        }
    }

    async fn take_over(&self) {
        let (id, mut has_warned) = (&self.options.raft.node_id, false);
        while !*self.is_closed.borrow() {
            if self.options.is_data_free() {
                match self.options.open().await {
                    Ok(local) => {
                        tracing::info!(node = %id, "took this node over");
                        self.local.get_or_init(|| local);
                        return;
                    }
                    Err(AccessError::Setup(SetupError::Bind { is_in_use: true, .. })) => {}
                    Err(error) => {
                        if !std::mem::replace(&mut has_warned, true) {
                            tracing::warn!(node = %id, %error, "cannot take this node over yet");
                        }
                        sleep(TAKEOVER_PAUSE).await;
                    }
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends all further calls to this node. Calls in progress finish as those of a client.
    fn use_node(self: &Arc<Self>, node: &Arc<RaftNode>) {
        self.route.send_replace(Route::Node(Arc::clone(node)));
        self.notify(None);
        ReplicatedLog::listen(&**node, Arc::new(NodeListener(Arc::downgrade(self))));
    }

    /// Returns once this process no longer has a working node, and may be a client.
    async fn outlive(&self, node: &RaftNode) {
        node.inner.ended().await;
        let _ = self.outlives_node.subscribe().wait_for(|it| *it).await;
        let change = |reason: String| self.become_client(&reason, node.inner.birth());
        if let Some(Err(error)) = stop_reason(node).map(change) {
            tracing::error!(%error, "could not continue as a client of the cluster");
        }
    }

    fn become_client(&self, reason: &str, birth: Option<u64>) -> Result<(), SetupError> {
        let remote = Route::Client(self.options.remote(birth)?);
        let has_changed = self.route.send_if_modified(|route| {
            let is_node = matches!(route, Route::Node(_));
            if is_node {
                *route = remote;
            }
            is_node
        });
        if has_changed {
            report_stopped(&self.options.raft.node_id, reason);
            self.notify(None);
        }
        Ok(())
    }

    fn notify(&self, lost: Option<&QuorumLost>) {
        let listeners = lock(&self.listeners).clone();
        for listener in listeners {
            listener.quorum_changed(lost);
        }
    }

    fn lost(&self) -> Option<QuorumLost> {
        match self.route() {
            Route::Node(node) => node.inner.state.borrow().quorum_lost(&self.options.raft.node_id),
            Route::Client(remote) => remote.lost(),
        }
    }

    fn execute(&self, call: DecisionCall, reply: Reply<Outcome>) {
        match self.route() {
            Route::Node(node) => node.inner.execute(call, reply),
            Route::Client(remote) => {
                let executing = async move { reply.send(remote.execute(call).await) };
                self.options.runtime.spawn_boxed(executing);
            }
        }
    }

    /// Proposes a decision, and replies with the final one.
    pub fn decide(
        &self,
        id: CoordinationId,
        decision: Decision,
        evidence: Value,
        reply: Reply<Result<Option<Arc<StandingDecision>>, ClusterError>>,
    ) {
        self.execute(DecisionCall::Propose { id, decision, evidence }, reply);
    }

    /// Reads the final decision, if there is one. The read is linearizable.
    pub fn decision(
        &self,
        id: CoordinationId,
        reply: Reply<Result<Option<Arc<StandingDecision>>, ClusterError>>,
    ) {
        self.execute(DecisionCall::Read(id), reply);
    }

    /// The status of the node or the client that executes this process's calls.
    pub async fn status(&self) -> RaftStatus {
        match self.route() {
            Route::Node(node) => super::status::status(&node.inner).await,
            Route::Client(remote) => {
                let _ = timeout(self.options.raft.heartbeat_interval * 2, remote.look()).await;
                remote.status()
            }
        }
    }

    /// Like [`Self::status`], but without waiting.
    pub fn status_now(&self) -> RaftStatus {
        match self.route() {
            Route::Node(node) => node.status_now(),
            Route::Client(remote) => remote.status(),
        }
    }

    /// Stops the client and the node. A sibling can then take the node over.
    pub async fn close(&self) {
        self.is_closed.send_replace(true);
        let task = lock(&self.task).take();
        if let Some(task) = task {
            let _ = task.await;
        }
        if let Route::Client(remote) = self.route() {
            remote.close().await;
        }
        if let Some(RunningNode { node, network }) = self.local() {
            // The node first, because it notifies the others.
            node.close().await;
            network.close().await;
        }
    }
}

fn stop_reason(node: &RaftNode) -> Option<String> {
    match &*node.inner.state.borrow() {
        State::Stopped(reason) => Some(reason.clone()),
        _ => None,
    }
}

fn report_stopped(node: &str, reason: &str) {
    tracing::error!(
        %node,
        %reason,
        "this machine's node has stopped, so this process is a client of the other nodes"
    );
}

/// Passes on a node's reports for as long as the process uses that node.
struct NodeListener(Weak<ClusterAccess>);

impl ReplicaListener for NodeListener {
    fn effects_applied(&self, _effects: &[Effect]) {}

    fn snapshot_installed(&self, _replica: &Replica) {}

    fn quorum_changed(&self, lost: Option<&QuorumLost>) {
        if let Some(access) = self.0.upgrade().filter(|it| !it.is_client()) {
            access.notify(lost);
        }
    }
}

impl ClusterView for ClusterAccess {
    fn listen(&self, listener: Arc<dyn ReplicaListener>) {
        lock(&self.listeners).push(Arc::clone(&listener));
        let Some(current) = self.lost() else { return };
        listener.quorum_changed(Some(&current));
        // The majority may have been regained before this listener was notified of the loss.
        if self.lost().is_none() {
            listener.quorum_changed(None);
        }
    }

    fn known_decision(&self, id: &CoordinationId) -> Option<Arc<StandingDecision>> {
        match self.route() {
            Route::Node(node) => node.inner.applied.replica().decision(id),
            Route::Client(remote) => remote.known_decision(id),
        }
    }
}

impl Consensus for ClusterAccess {
    fn is_built_in(&self) -> bool {
        true
    }

    fn note_lost_journal(&self, process: &str) {
        if let Some(RunningNode { node, .. }) = self.local() {
            node.note_lost_journal(process);
        }
    }

    fn propose(
        &self,
        id: &CoordinationId,
        decision: Decision,
        evidence: Value,
        reply: Reply<Proposal>,
    ) {
        self.decide(id.clone(), decision, evidence, as_proposal(decision, reply));
    }

    fn read(&self, id: &CoordinationId, reply: Reply<DecisionStatus>) {
        self.read_verdict(id, reply.from_answer(|verdict: Verdict| verdict.status));
    }

    fn read_verdict(&self, id: &CoordinationId, reply: Reply<Verdict>) {
        self.decision(id.clone(), reply.from_answer(verdict_of));
    }

    fn forget(&self, ended: Vec<(CoordinationId, Begin)>, reply: Reply<Result<(), ClusterError>>) {
        self.execute(DecisionCall::forget(ended), reply.from_answer(|it: Outcome| it.map(drop)));
    }
}
