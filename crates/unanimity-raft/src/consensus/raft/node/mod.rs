//! A cluster node: startup, shared state and shutdown.
//!
//! The caller supplies the transport, and passes the node's handler to it. Each part runs as a
//! task: `proposer` sends this process's calls, `leader` writes entries, `reader` determines which
//! entry a read must wait for, `health` monitors the quorum, `elections` times elections,
//! `callers` replaces a leader that cannot be called, `bootstrap` starts a new cluster, and
//! `incarnations` keeps out nodes that lost data, with the help of `first_contacts`. Invariants:
//! - A call returns immediately. Every wait is bounded, and ends when the node stops.
//! - A process has at most one proposal in flight. Later calls are batched into the next one.
//! - When `close` returns, all tasks have exited and the data directory is unlocked.

mod bootstrap;
mod callers;
mod elections;
mod first_contacts;
mod health;
mod incarnations;
pub(super) mod leader;
mod port;
mod proposer;
mod queue;
mod reader;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use serde_json::value::RawValue;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

pub(super) use self::callers::survey;
pub(super) use self::first_contacts::FirstContacts;
use self::leader::SubmittedProposal;
use self::queue::Queue;
pub(super) use self::reader::read_index;
use super::backup::BackupStream;
use super::error::{REPLACE_NODE_HINT, RaftError};
use super::identity::Identity;
use super::incarnation::Incarnation;
use super::log_store::{LogStore, SIZES};
use super::membership;
use super::message::{Answer, ProposalError, Request, SnapshotChunk};
use super::moves::PartialStep;
use super::options::RaftOptions;
use super::peers::Peers;
use super::server::Server;
use super::state_machine::{Applied, PendingCall, StateMachine};
use super::transport::{Handler, PeerAddress, Transport};
use super::types::{Metrics, Number, Raft, StoredMembership, Vote, number};
use crate::base::reply::answer_of;
use crate::base::sync::lock;
use crate::base::tasks::{SpawnBoxed, spawn_boxed};
use crate::cluster::{ClusterError, QuorumLost, ReplicaReader};
use crate::db::private;
use crate::model::ids::generation::Generation;
use crate::model::ids::{ID_CHARACTERS_MAX, InstanceId};
use crate::protocol::replica::Command;

/// The maximum number of queued calls, and of queued reads, on this node.
const CALLS_MAX: usize = 1 << 16;
/// The maximum number of queued proposals on a leader. Each process has at most one in flight.
const SUBMISSIONS_MAX: usize = 1 << 10;

/// A node's state, as seen by its callers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum State {
    Healthy,
    NoQuorum(QuorumLost),
    Stopped(String),
    Closed,
}

impl State {
    /// The error to return to callers, or `None` if the node is healthy.
    pub(super) fn error(&self) -> Option<ClusterError> {
        match self {
            Self::Healthy => None,
            Self::NoQuorum(lost) => Some(ClusterError::NoQuorum { message: lost.message.clone() }),
            Self::Stopped(message) => Some(ClusterError::Stopped { message: message.clone() }),
            Self::Closed => Some(ClusterError::Closed),
        }
    }

    /// The notification for listeners, if this node cannot take part in decisions.
    pub(super) fn quorum_lost(&self, node: &str) -> Option<QuorumLost> {
        match self {
            Self::Healthy | Self::Closed => None,
            Self::NoQuorum(lost) => Some(lost.clone()),
            Self::Stopped(message) => {
                let (node, message) = (node.to_owned(), message.clone());
                Some(QuorumLost { node, unreachable: Vec::new(), message })
            }
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        matches!(self, Self::Stopped(_) | Self::Closed)
    }
}

/// Commands from this process that have not been proposed yet.
pub(super) struct Call {
    pub(super) commands: Vec<Command>,
    pub(super) pending: PendingCall,
}

pub(super) struct Inner {
    pub(super) options: RaftOptions,
    /// This node's number.
    pub(super) me: Number,
    pub(super) instance: InstanceId,
    /// `None` if the node has no data directory.
    pub(super) incarnation: Option<Incarnation>,
    /// The latest incarnation seen from each node.
    pub(super) last_incarnations: Mutex<BTreeMap<String, Incarnation>>,
    /// Operators' membership changes take this lock shared, and the node's own changes take it
    /// exclusively.
    pub(super) membership_changes: tokio::sync::RwLock<()>,
    pub(super) raft: Raft,
    pub(super) applied: Arc<Applied>,
    pub(super) peers: Peers,
    pub(super) log: LogStore,
    pub(super) calls: Queue<Call>,
    pub(super) reads: Queue<ReplicaReader>,
    pub(super) submissions: mpsc::Sender<SubmittedProposal>,
    pub(super) state: watch::Sender<State>,
    /// The backup that a client is fetching.
    pub(super) backup: Mutex<Option<BackupStream>>,
    /// The move step that a client is sending.
    pub(super) step: Mutex<Option<PartialStep>>,
    /// The parts of a snapshot that have arrived, joined into one.
    pub(super) partial_snapshot: Mutex<Option<SnapshotChunk>>,
    /// When each node last called this one.
    pub(super) called_at: Mutex<BTreeMap<Number, Instant>>,
    /// This process's name, and when a service in it last reported that it lacks its journal.
    pub(super) journal_lost: Mutex<Option<(String, Instant)>>,
    /// How long this process has run since the last message from a leader.
    silence_micros: AtomicU64,
    /// Set during a leadership transfer, when nothing may be written.
    pub(super) is_transferring: AtomicBool,
    /// Set once the process is leaving, so that its session is not renewed.
    pub(super) is_leaving: AtomicBool,
    retirement: port::Retirement,
}

impl Inner {
    pub(super) fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// The membership as this node knows it, which may not be committed yet.
    pub(super) fn membership(&self) -> Arc<StoredMembership> {
        Arc::clone(&self.raft.server_metrics().borrow_watched().membership_config)
    }

    pub(super) fn is_leader(&self) -> bool {
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        server.state == ServerState::Leader && server.current_leader == Some(self.me)
    }

    /// Whether this node is the only voter.
    pub(super) fn is_alone(&self) -> bool {
        self.membership().voter_ids().eq([self.me])
    }

    /// The last vote that this node has stored.
    pub(super) fn vote(&self) -> Vote {
        self.raft.server_metrics().borrow_watched().vote
    }

    /// Runs `work`, or returns `None` if this node loses its leadership first. Openraft responds
    /// for an entry only when the next leader has committed or replaced it on this node.
    pub(super) async fn while_leading<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut server = self.raft.server_metrics();
        let leader = server.borrow_and_update().vote.leader_id;
        tokio::select! {
            biased;
            done = work => Some(done),
            _ = server.wait_until(|now| now.vote.leader_id != leader) => None,
        }
    }

    pub(super) fn leader(&self) -> Option<(Number, PeerAddress)> {
        let server = self.raft.server_metrics();
        let server = server.borrow_watched();
        let leader = server.current_leader.filter(|it| *it == self.me || !self.misses_leader())?;
        let member = server.membership_config.membership().get_node(&leader);
        self.peers.address_of(leader, member).map(|address| (leader, address))
    }

    /// The addresses of the other nodes, from both the configuration and the membership.
    pub(super) fn others(&self) -> Vec<PeerAddress> {
        let membership = self.membership();
        let members = membership.nodes();
        let members = members.filter_map(|(id, member)| self.peers.address_of(*id, Some(member)));
        let mut others: Vec<PeerAddress> = members.collect();
        for node in &self.options.nodes {
            if others.iter().all(|other| other.id != node.id) {
                others.push(node.clone());
            }
        }
        others.retain(|other| other.id != self.options.node_id);
        others
    }

    pub(super) fn has_member(&self, id: &str) -> bool {
        self.membership().membership().get_node(&number(id)).is_some()
    }

    /// Completes once the node has stopped or been closed.
    pub(super) async fn ended(&self) {
        let _ = self.state.subscribe().wait_for(State::has_ended).await;
    }

    /// Runs `work` for as long as the node is running.
    async fn until_ended(self: Arc<Self>, work: impl Future<Output = ()>) {
        tokio::select! {
            () = self.ended() => {}
            () = work => {}
        }
    }

    /// Sends a hello to each node, and returns their responses.
    pub(super) async fn greet(&self, to: &[PeerAddress], timeout: Duration) -> Vec<Option<Answer>> {
        let calls = to.iter().map(|other| self.peers.call(other, Request::Hello, timeout));
        futures_util::future::join_all(calls).await.into_iter().map(Result::ok).collect()
    }

    /// Passes a proposal to this node's leader task.
    pub(super) async fn submit(&self, proposal: Arc<RawValue>) -> Result<(), ProposalError> {
        let (reply, answer) = oneshot::channel();
        let ended = || ProposalError::Refused("the node has stopped".to_owned());
        self.submissions.send(SubmittedProposal { proposal, reply }).await.map_err(|_| ended())?;
        // The leader task exited without responding, so the proposal may be in the log.
        answer.await.unwrap_or(Err(ProposalError::Lost))
    }

    /// The delay before a retry.
    pub(super) fn retry_pause(&self) -> Duration {
        self.options.election_timeout / 20
    }

    /// Sets the state, and fails queued calls if it is an error state. A closed node stays closed,
    /// and a stopped node can only be closed. Returns whether the state changed.
    pub(super) fn set_state(&self, state: State) -> bool {
        let changed = self.state.send_if_modified(|old| {
            let changes = match old {
                State::Closed => false,
                State::Stopped(_) => state == State::Closed,
                State::Healthy | State::NoQuorum(_) => *old != state,
            };
            if changes {
                old.clone_from(&state);
            }
            changes
        });
        if changed && let Some(error) = state.error() {
            let calls = self.calls.drain().into_iter().map(|call| call.pending).collect();
            super::state_machine::fail(calls, || error.clone());
            for look in self.reads.drain() {
                look(Err(error.clone()));
            }
        }
        changed
    }
}

/// A cluster node.
pub struct RaftNode {
    pub(super) inner: Arc<Inner>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl RaftNode {
    /// Starts a node on the caller's runtime. Pass [`RaftNode::handler`] to the transport.
    // Callers compile an `async fn` themselves, and this one contains all of openraft.
    #[inline(never)]
    pub fn start(
        options: RaftOptions,
        transport: Arc<dyn Transport>,
    ) -> futures_util::future::BoxFuture<'static, Result<Self, RaftError>> {
        Box::pin(Self::started(options, transport))
    }

    async fn started(
        options: RaftOptions,
        transport: Arc<dyn Transport>,
    ) -> Result<Self, RaftError> {
        options.check()?;
        let config = Arc::new(options.openraft()?);
        let instance = new_instance(&options.node_id)?;
        let (mut log, state, incarnation, contacts) =
            open_storage(&options, instance.clone()).await?;
        if let Some(data_dir) = &options.data_dir {
            bootstrap::recover(data_dir, &options.node_id, &mut log, state.applied()).await?;
        }
        let (me, applied) = (number(&options.node_id), Arc::clone(state.applied()));
        let pause = options.election_timeout / 10;
        let peers = Peers::new(
            transport,
            (incarnation, contacts),
            &options.nodes,
            pause,
            Arc::clone(&applied),
        );
        let led = log.vote().filter(|it| it.committed && it.leader_id.node_id == me);
        let raft = Raft::new(me, config, peers.clone(), log.clone(), state).await;
        let raft = raft.map_err(|error| RaftError::Stopped(error.to_string()))?;
        let (submissions, submitted) = mpsc::channel(SUBMISSIONS_MAX);
        // A process that has just started was not suspended.
        let silence_micros = AtomicU64::new(elections::micros(options.election_timeout));
        let inner = Arc::new(Inner {
            options,
            me,
            instance,
            incarnation,
            last_incarnations: Mutex::default(),
            membership_changes: tokio::sync::RwLock::default(),
            raft,
            applied,
            peers,
            log,
            calls: Queue::new(CALLS_MAX),
            reads: Queue::new(CALLS_MAX),
            submissions,
            state: watch::Sender::new(State::Healthy),
            backup: Mutex::default(),
            step: Mutex::default(),
            partial_snapshot: Mutex::default(),
            called_at: Mutex::default(),
            journal_lost: Mutex::default(),
            silence_micros,
            is_transferring: AtomicBool::new(false),
            is_leaving: AtomicBool::new(false),
            retirement: port::Retirement::default(),
        });
        let tasks = vec![
            spawn_boxed(health::run(Arc::clone(&inner))),
            spawn_boxed(inner.clone().until_ended(elections::run(inner.clone(), led))),
            spawn_boxed(inner.clone().until_ended(callers::run(inner.clone()))),
            spawn_boxed(leader::run(Arc::clone(&inner), submitted)),
            spawn_boxed(proposer::run(Arc::clone(&inner))),
            spawn_boxed(reader::run(Arc::clone(&inner))),
            spawn_boxed(inner.clone().until_ended(bootstrap::run(inner.clone()))),
            spawn_boxed(incarnations::run(Arc::clone(&inner))),
        ];
        Ok(Self { inner, tasks: Mutex::new(tasks) })
    }

    /// Returns the handler for requests from other nodes.
    pub fn handler(&self) -> Arc<dyn Handler> {
        Arc::new(Server::new(Arc::clone(&self.inner)))
    }

    /// Ends this process's session, if a majority responds in time, and then stops the node. A
    /// leader hands over its leadership.
    pub async fn close(&self) {
        self.inner.is_leaving.store(true, std::sync::atomic::Ordering::SeqCst);
        let answered = answer_of(|reply| self.inner.propose(vec![Command::Leave], reply));
        // If this times out, the session expires with its lease.
        let _ = tokio::time::timeout(self.inner.options.election_timeout, answered).await;
        if let Some(successor) = membership::successor(&self.inner, None).await {
            // The others can elect the successor without this node, so it need not wait long.
            membership::yield_to(&self.inner, successor, self.inner.options.heartbeat_interval)
                .await;
        }
        self.end().await;
    }

    /// Stops the node. To the other nodes, this looks like a crash.
    pub(super) async fn end(&self) {
        self.inner.set_state(State::Closed);
        *lock(&self.inner.backup) = None;
        // If openraft's task panicked, the panic has already been logged.
        let _ = self.inner.raft.shutdown().await;
        let tasks = std::mem::take(&mut *lock(&self.tasks));
        for task in tasks {
            let _ = task.await;
        }
        let (log, applied) = (self.inner.log.clone(), Arc::clone(&self.inner.applied));
        let close = move || {
            // First, because closing the log unlocks the directory.
            applied.seal_archive();
            log.close();
        };
        let _ = tokio::task::spawn_blocking(close).await;
    }
}

impl Drop for RaftNode {
    /// Stops a node that was not closed, as if it had crashed.
    fn drop(&mut self) {
        self.inner.set_state(State::Closed);
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            let raft = self.inner.raft.clone();
            runtime.spawn_boxed(async move { raft.shutdown().await });
        }
    }
}

/// Opens the node's data on a blocking thread.
async fn open_storage(
    options: &RaftOptions,
    instance: InstanceId,
) -> Result<(LogStore, StateMachine, Option<Incarnation>, FirstContacts), RaftError> {
    let identity = Identity::new(options.cluster.as_str(), &options.node_id);
    let Some(data_dir) = options.data_dir.clone() else {
        tracing::warn!(
            node = %options.node_id,
            "this node has no data_dir, so its Raft log and votes are kept only in memory, and a \
             restart can lose committed decisions; set data_dir in production"
        );
        let state = StateMachine::open(None, instance)?;
        return Ok((LogStore::in_memory(), state, None, FirstContacts::default()));
    };
    let me = number(&options.node_id);
    let work = move || {
        private::make_folder(&data_dir, None).map_err(|error| RaftError::io(&data_dir, error))?;
        // Open the log first, because its file lock also protects the snapshots.
        let log = LogStore::open(&data_dir, &identity, SIZES)?;
        let state = StateMachine::open(Some(&data_dir), instance)?;
        let checked = log.follow_snapshot(state.last_applied());
        checked.map_err(|reason| {
            RaftError::data(&data_dir, format!("{reason}; {REPLACE_NODE_HINT}"))
        })?;
        let membership = log.membership().unwrap_or_else(|| state.applied().membership());
        let recorded = membership.get_node(&me).and_then(|member| member.incarnation);
        let incarnation = identity.start(&data_dir, recorded)?;
        let contacts = FirstContacts::open(identity, data_dir)?;
        Ok((log, state, Some(incarnation), contacts))
    };
    if crate::base::simulated::is_on() {
        return work();
    }
    let opened = tokio::task::spawn_blocking(work).await;
    opened.unwrap_or_else(|error| Err(RaftError::Stopped(error.to_string())))
}

/// Generates a unique name for this process, because a session that has ended must not be revived.
fn new_instance(node_id: &str) -> Result<InstanceId, RaftError> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).map_err(|error| RaftError::Stopped(error.to_string()))?;
    let node: String = node_id.chars().take(ID_CHARACTERS_MAX - 17).collect();
    let text = format!("{node}-{}{:011x}", Generation::mark(), u64::from_le_bytes(bytes) >> 20);
    let invalid = |error| RaftError::Stopped(format!("invalid node id: {error}"));
    InstanceId::new(&text).map_err(invalid)
}
