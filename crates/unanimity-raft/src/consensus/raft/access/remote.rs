//! The client's side: finds the leader, and sends each call until a node executes it.
//!
//! Any healthy node will do, but the leader saves a round trip. A task greets it once per
//! heartbeat, and greets all nodes while there is none. Invariants: a call has a node's time
//! limit. The client stays with the first cluster that responds, even if a new one of the
//! same name replaces it, because that one lacks the earlier decisions.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::decisions::{DecisionCall, Outcome};
use super::protocol::{Request, Response};
use crate::base::sync::lock;
use crate::cluster::{ClusterError, QuorumLost};
use crate::consensus::raft::message;
use crate::consensus::raft::options::RaftOptions;
use crate::consensus::raft::status::RaftStatus;
use crate::consensus::raft::transport::{Network, PeerAddress, Transport as _, TransportError};
use crate::model::ids::CoordinationId;
use crate::protocol::replica::StandingDecision;

/// The time limits of a proposal and a read, as multiples of the election timeout.
const PROPOSAL_FACTOR: u32 = 4;
const READ_FACTOR: u32 = 2;
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(100);
const RECENT_MAX: usize = 1_000;

pub(super) const OTHER_CLUSTER: &str = "it belongs to another cluster of the same name; if the \
    cluster was replaced on purpose, restart this process";

/// Why a node did not execute a request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Failure {
    #[error("{0}")]
    Unavailable(String),
    /// The credentials or the cluster do not match.
    #[error("{0}")]
    Refused(String),
}

pub(super) struct Remote {
    options: RaftOptions,
    pub(super) network: Network,
    birth: OnceLock<u64>,
    /// The node to call first.
    target: watch::Sender<Option<PeerAddress>>,
    known: Mutex<Known>,
    recent: Mutex<VecDeque<(CoordinationId, Arc<StandingDecision>)>>,
}

#[derive(Default)]
struct Known {
    /// The latest status of a healthy node.
    status: RaftStatus,
    /// The nodes whose last request failed, by id.
    failures: BTreeMap<String, Failure>,
    lost: Option<QuorumLost>,
    is_closed: bool,
}

impl Remote {
    /// `birth` is that of the cluster which this process has used so far, if any.
    pub(super) fn new(options: RaftOptions, network: Network, birth: Option<u64>) -> Self {
        Self {
            options,
            network,
            birth: birth.map_or_default(OnceLock::from),
            target: watch::Sender::new(None),
            known: Mutex::default(),
            recent: Mutex::default(),
        }
    }

    /// Whether this client has met a different cluster than the one with this birth.
    pub(super) fn is_foreign(&self, birth: Option<u64>) -> bool {
        self.birth.get().zip(birth).is_some_and(|(own, other)| *own != other)
    }

    /// The configured nodes and the other members, starting with the target.
    fn nodes(&self) -> Vec<PeerAddress> {
        let mut nodes = self.options.nodes.clone();
        for member in &lock(&self.known).status.members {
            if nodes.iter().all(|it| it.id != member.node.id) {
                nodes.push(member.node.clone());
            }
        }
        let target = self.target.borrow();
        nodes.sort_by_key(|it| Some(it) != target.as_ref());
        nodes
    }

    /// Returns the response, unless it reports a failure.
    async fn ask(&self, to: &PeerAddress, request: Vec<u8>) -> Result<Response, Failure> {
        let called = self.network.probe(to, request, self.options.election_timeout).await;
        let response = match called.map(|bytes| message::decode(&bytes).map(|(it, _)| it)) {
            Err(TransportError::Refused(reason))
            | Ok(Err(reason) | Ok(Response::Refused(reason))) => Err(Failure::Refused(reason)),
            Err(error) => Err(Failure::Unavailable(error.to_string())),
            Ok(Ok(Response::Failed(reason))) => Err(Failure::Unavailable(reason)),
            Ok(Ok(
                Response::Hello { birth: Some(birth), .. }
                | Response::Done { birth: Some(birth), .. },
            )) if *self.birth.get_or_init(|| birth) != birth => Err(other_cluster()),
            Ok(Ok(Response::OtherCluster)) => Err(other_cluster()),
            Ok(Ok(response)) => Ok(response),
        };
        let failures = &mut lock(&self.known).failures;
        match &response {
            Ok(_) => failures.remove(&to.id),
            Err(failure) => failures.insert(to.id.clone(), failure.clone()),
        };
        response
    }

    /// Asks a node for its status.
    pub(super) async fn greet(&self, to: &PeerAddress) -> Result<RaftStatus, Failure> {
        let request = Request::ClientHello { birth: self.birth.get().copied() };
        match self.ask(to, message::encode(&request, &[])).await? {
            Response::Hello { status, .. } => Ok(*status),
            other => Err(Failure::Refused(format!("unexpected response: {other:?}"))),
        }
    }

    /// Greets all nodes. Returns why each has failed, or nothing as soon as one serves clients.
    pub(super) async fn obstacles(&self) -> Vec<Failure> {
        let nodes = self.nodes();
        let mut greetings: FuturesUnordered<_> = nodes.iter().map(|it| self.greet(it)).collect();
        let mut failures = Vec::new();
        while let Some(greeting) = greetings.next().await {
            let Err(failure) = greeting else { return Vec::new() };
            failures.push(failure);
        }
        failures
    }

    /// Makes the leader among `nodes` the target, or else a healthy follower. Returns whether the
    /// target is the leader, or `None` if none of them is healthy.
    async fn choose(&self, nodes: &[PeerAddress]) -> Option<bool> {
        let greet = |to| async move { (to, self.greet(to).await) };
        let mut greetings: FuturesUnordered<_> = nodes.iter().map(greet).collect();
        let (mut followers, mut until) =
            (Vec::new(), Instant::now() + self.options.election_timeout * 2);
        while let Ok(Some((node, greeting))) = timeout_at(until, greetings.next()).await {
            let Ok(status) = greeting else { continue };
            if status.trouble.is_some() || status.leader.is_none() {
                let reason = status.trouble.unwrap_or_else(|| "it knows no leader".to_owned());
                lock(&self.known).failures.insert(node.id.clone(), Failure::Unavailable(reason));
                continue;
            }
            let is_leader = status.state == "leader";
            lock(&self.known).status = status;
            if is_leader {
                self.aim_at(node);
                return Some(true);
            }
            followers.push(node);
            // The leader may be unreachable only from here.
            until = until.min(Instant::now() + self.options.heartbeat_interval);
        }
        let first = followers.first()?;
        if !followers.iter().any(|it| self.target.borrow().as_ref() == Some(*it)) {
            self.aim_at(first);
        }
        Some(false)
    }

    fn aim_at(&self, node: &PeerAddress) {
        self.target.send_if_modified(|it| it.replace(node.clone()).as_ref() != Some(node));
    }

    /// Follows the leader, and reports when the majority is lost or regained. Never returns.
    pub(super) async fn follow(&self, report: impl Fn(Option<&QuorumLost>)) {
        let (mut healthy_at, mut found) = (Instant::now(), None);
        loop {
            self.network.refresh();
            let nodes = self.nodes();
            if found != Some(true) || self.choose(&nodes[..1]).await != Some(true) {
                found = self.choose(&nodes).await;
            }
            if found.is_some() {
                healthy_at = Instant::now();
            }
            let is_lost = healthy_at.elapsed() > self.options.election_timeout * 2;
            let lost = is_lost.then(|| self.quorum_lost());
            let before = std::mem::replace(&mut lock(&self.known).lost, lost.clone());
            if before.is_some() != is_lost {
                if let Some(lost) = &lost {
                    let reason = &lost.message;
                    tracing::warn!(%reason, "cannot reach a majority of the cluster");
                }
                report(lost.as_ref());
            }
            sleep(self.options.heartbeat_interval).await;
        }
    }

    fn quorum_lost(&self) -> QuorumLost {
        let unreachable = lock(&self.known).failures.keys().cloned().collect();
        let message = format!("this client has found no healthy node; {}", self.failures());
        QuorumLost { node: self.options.node_id.clone(), unreachable, message }
    }

    /// Describes the nodes whose last request failed.
    pub(super) fn failures(&self) -> String {
        let known = lock(&self.known);
        let all = known.failures.iter().map(|(id, failure)| format!("node {id}: {failure}"));
        all.collect::<Vec<_>>().join("; ")
    }

    pub(super) fn lost(&self) -> Option<QuorumLost> {
        lock(&self.known).lost.clone()
    }

    fn error(&self) -> Option<ClusterError> {
        let known = lock(&self.known);
        let lost =
            known.lost.as_ref().map(|it| ClusterError::NoQuorum { message: it.message.clone() });
        known.is_closed.then_some(ClusterError::Closed).or(lost)
    }

    pub(super) async fn execute(&self, call: DecisionCall) -> Outcome {
        if let Some(error) = self.error() {
            return Err(error);
        }
        let (id, is_read) = match &call {
            DecisionCall::Propose { id, .. } => (Some(id.clone()), false),
            DecisionCall::Read(id) => (Some(id.clone()), true),
            DecisionCall::Forget(_) => (None, false),
        };
        let factor = if is_read { READ_FACTOR } else { PROPOSAL_FACTOR };
        let until = Instant::now() + self.options.election_timeout * factor;
        let Ok(Some(decision)) = timeout_at(until, self.send_until_done(call)).await else {
            let message = format!("no node responded in time; {}", self.failures());
            return Err(if is_read {
                self.error().unwrap_or(ClusterError::NoQuorum { message })
            } else {
                ClusterError::Unknown { message }
            });
        };
        if let Some(made) = id.zip(decision.clone()) {
            let mut recent = lock(&self.recent);
            if recent.len() == RECENT_MAX {
                recent.pop_front();
            }
            recent.push_back(made);
        }
        Ok(decision)
    }

    /// Returns `None` once the client is closed or has lost the majority.
    async fn send_until_done(&self, call: DecisionCall) -> Option<Option<Arc<StandingDecision>>> {
        let (mut target, mut request) =
            (self.target.subscribe(), Request::ClientCall { birth: None, call });
        while self.error().is_none() {
            target.mark_unchanged();
            let round = async {
                for node in self.nodes() {
                    if let Request::ClientCall { birth, .. } = &mut request {
                        *birth = self.birth.get().copied();
                    }
                    let response = self.ask(&node, message::encode(&request, &[])).await;
                    if let Ok(Response::Done { decision, .. }) = response {
                        return Some((node, decision));
                    }
                }
                sleep(RETRY_PAUSE_MAX.min(self.options.heartbeat_interval)).await;
                None
            };
            // A call does not keep waiting for a node that the client has given up.
            let done = tokio::select! {
                biased;
                done = round => done,
                _ = target.changed() => None,
            };
            if let Some((node, decision)) = done {
                self.aim_at(&node);
                return Some(decision);
            }
        }
        None
    }

    pub(super) fn known_decision(&self, id: &CoordinationId) -> Option<Arc<StandingDecision>> {
        let recent = lock(&self.recent);
        recent.iter().rev().find(|(other, _)| other == id).map(|(_, made)| Arc::clone(made))
    }

    /// Updates the status.
    pub(super) async fn look(&self) {
        self.choose(&self.nodes()).await;
    }

    /// The cluster as the last healthy node saw it, with the decisions that this client has seen.
    pub(super) fn status(&self) -> RaftStatus {
        let mut decisions: Vec<_> = lock(&self.recent).iter().cloned().collect();
        decisions.sort_by(|one, two| (one.1.index, &one.0).cmp(&(two.1.index, &two.0)));
        decisions.dedup();
        let trouble = self.error().map(|error| error.to_string());
        let seen = lock(&self.known).status.clone();
        RaftStatus {
            node_id: self.options.node_id.clone(),
            state: "client".to_owned(),
            leader: seen.leader.filter(|_| trouble.is_none()),
            voted_for: None,
            listens: None,
            without_journal: None,
            decisions,
            trouble,
            ..seen
        }
    }

    pub(super) async fn close(&self) {
        lock(&self.known).is_closed = true;
        self.network.close().await;
    }
}

fn other_cluster() -> Failure {
    Failure::Refused(OTHER_CLUSTER.to_owned())
}
