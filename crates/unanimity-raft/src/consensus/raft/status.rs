//! Node status.
//!
//! The status lists the decisions that this node has applied from log entries since it started.
//! Decisions that came from a snapshot can be looked up by id, but are not listed.

use std::sync::Arc;

use openraft::{LogIdOptionExt, LogIndexOptionExt, ServerState};
use serde::{Deserialize, Serialize};

use super::error::RaftError;
use super::node::{Inner, RaftNode, State};
use super::transport::PeerAddress;
use super::types::{Member, Metrics, Number};
use crate::base::sync::lock;
use crate::model::ids::CoordinationId;
use crate::protocol::replica::StandingDecision;
use crate::protocol::stepping_aside::TICK;

/// A node's status. A client gets defaults for the fields that are not sent.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RaftStatus {
    /// The node's id.
    pub node_id: String,
    /// `follower`, `candidate`, `leader`, `learner` or `shutdown`; or `client` for a process
    /// without a node.
    pub state: String,
    /// The latest term that the node has seen.
    pub term: u64,
    /// The id of the node that it voted for in this term, or that node's number if it is not a
    /// member.
    pub voted_for: Option<String>,
    /// The leader, as far as the node knows.
    pub leader: Option<String>,
    /// The last entry that the node knows to be committed.
    pub commit_index: u64,
    /// The last entry that the node has applied.
    pub last_applied: u64,
    /// The last entry in the node's log.
    #[serde(skip)]
    pub last_log: u64,
    /// The cluster's members.
    pub members: Vec<MemberStatus>,
    /// The most recent 1000 decisions, oldest first.
    #[serde(skip)]
    pub decisions: Vec<(CoordinationId, Arc<StandingDecision>)>,
    /// Why the node cannot reach a majority or has stopped, if that is the case.
    pub trouble: Option<String>,
    /// The address on which the node listens.
    #[serde(default)]
    pub listens: Option<String>,
    /// The node's process, if a service in it cannot use its journal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without_journal: Option<String>,
    /// The number of frames that the transport dropped.
    #[serde(skip)]
    pub frames_dropped: u64,
}

/// A member's status, as seen by another node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "SentMember", into = "SentMember")]
pub struct MemberStatus {
    /// The member's id and address.
    pub node: PeerAddress,
    /// Whether the member is a voter.
    pub is_voter: bool,
    /// How many entries the member is behind. Only the leader knows this.
    pub lag: Option<u64>,
    /// Why the member's data is rejected, and how to fix that.
    pub trouble: Option<String>,
    /// Whether this node's last call to the member failed. A leader calls all members continuously.
    pub has_failed: bool,
}

type SentMember = (Member, bool, Option<u64>);

impl From<SentMember> for MemberStatus {
    fn from((member, is_voter, lag): SentMember) -> Self {
        Self { node: PeerAddress::from(&member), is_voter, lag, trouble: None, has_failed: false }
    }
}

impl From<MemberStatus> for SentMember {
    fn from(status: MemberStatus) -> Self {
        (Member::from(&status.node), status.is_voter, status.lag)
    }
}

impl RaftStatus {
    /// The ids of the other members that did not respond to the last call.
    pub fn unreachable(&self) -> Vec<String> {
        let failed = self.members.iter().filter(|member| member.has_failed);
        failed.map(|member| member.node.id.clone()).collect()
    }
}

impl RaftNode {
    /// Returns this node's status.
    pub async fn status(&self) -> Result<RaftStatus, RaftError> {
        Ok(status(&self.inner).await)
    }

    /// Returns the status without calling openraft. The last applied entry is reported as the
    /// commit index.
    pub fn status_now(&self) -> RaftStatus {
        status_now(&self.inner)
    }
}

pub(super) async fn status(inner: &Inner) -> RaftStatus {
    let committed =
        inner.raft.with_raft_state(|state| state.local_committed().map(|id| id.index)).await;
    let status = status_now(inner);
    // A stopped node knows only what it has applied.
    let commit_index = committed.ok().flatten().unwrap_or(0).max(status.last_applied);
    RaftStatus { commit_index, ..status }
}

pub(super) fn status_now(inner: &Inner) -> RaftStatus {
    let (metrics, state) = (inner.metrics(), inner.state.borrow().clone());
    let last_applied = metrics.last_applied.index().unwrap_or(0);
    let name = |number| name(&metrics, number);
    RaftStatus {
        node_id: inner.options.node_id.clone(),
        state: state_name(&metrics, &state).to_owned(),
        term: metrics.current_term,
        voted_for: (metrics.current_term > 0).then(|| name(metrics.vote.leader_id.node_id)),
        leader: metrics
            .current_leader
            .filter(|it| *it == inner.me || !inner.misses_leader())
            .map(name),
        commit_index: last_applied,
        last_applied,
        last_log: metrics.last_log_index.unwrap_or(0),
        members: members(inner, &metrics),
        decisions: inner.applied.recent(),
        trouble: state.error().map(|error| error.to_string()),
        listens: inner.peers.transport.listens(),
        without_journal: without_journal(inner),
        frames_dropped: inner.peers.transport.frames_dropped(),
    }
}

/// A service's report expires unless it is repeated, because the service may have closed.
fn without_journal(inner: &Inner) -> Option<String> {
    let (process, at) = lock(&inner.journal_lost).clone()?;
    (at.elapsed() < 3 * TICK).then_some(process)
}

fn state_name(metrics: &Metrics, state: &State) -> &'static str {
    match metrics.state {
        _ if state.has_ended() => "shutdown",
        ServerState::Learner => "learner",
        ServerState::Follower => "follower",
        ServerState::Candidate => "candidate",
        ServerState::Leader => "leader",
        ServerState::Shutdown => "shutdown",
    }
}

fn name(metrics: &Metrics, number: u64) -> String {
    let member = metrics.membership_config.membership().get_node(&number);
    member.map_or_else(|| format!("#{number:016x}"), |member| member.id.clone())
}

fn members(inner: &Inner, metrics: &Metrics) -> Vec<MemberStatus> {
    let membership = metrics.membership_config.membership();
    let voters: Vec<_> = membership.voter_ids().collect();
    let lag = |number: &Number| {
        let matched = metrics.replication.as_ref()?.get(number)?;
        Some(metrics.last_log_index.next_index() - matched.next_index())
    };
    let status = |(number, member): (&Number, &Member)| MemberStatus {
        node: PeerAddress::from(member),
        is_voter: voters.contains(number),
        lag: lag(number),
        trouble: inner.refusal_of(member),
        has_failed: *number != inner.me && inner.peers.has_failed(&member.id),
    };
    membership.nodes().map(status).collect()
}
