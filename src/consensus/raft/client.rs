//! The requests of operators: the status of a node, changes of members, backups and moves.
//!
//! Both sides are here: [`RaftClient`] sends requests, and a node answers. Clients have their own
//! message types, so they cannot send what only nodes may send. A node that does not lead forwards
//! changes to the leader.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::backup;
use super::error::RaftError;
use super::membership;
use super::message::{self, MembershipError, Request};
use super::moves::{self, Part, PartAnswer};
use super::node::Inner;
use super::status::{self, MemberStatus};
use super::transport::{Client, PeerAddress, Security, SetupError, TransportError};
use super::types::Member;

#[derive(Debug, Serialize, Deserialize)]
enum ClientRequest {
    Status,
    Add(Member),
    Remove(String),
    Transfer(String),
    /// Asks for a part of a backup. The first request has no number, and makes the backup.
    Backup {
        number: Option<u64>,
        offset: usize,
    },
    /// A part of a step of a move, which follows the text.
    Move(Part),
}

#[derive(Debug, Serialize, Deserialize)]
enum ClientAnswer {
    Status(StatusMessage),
    /// The part follows the text. `total` is the greatest number until the size is known.
    Backup {
        number: u64,
        total: usize,
    },
    Changed(Result<(), MembershipError>),
    Move(PartAnswer),
    Refused(String),
}

#[derive(Debug, Serialize, Deserialize)]
struct StatusMessage {
    node_id: String,
    state: String,
    term: u64,
    voted_for: Option<String>,
    leader: Option<String>,
    commit_index: u64,
    last_applied: u64,
    members: Vec<(Member, bool, Option<u64>)>,
    trouble: Option<String>,
    /// By member. Version 0.1.0 does not send it.
    #[serde(default)]
    refused: BTreeMap<String, String>,
}

/// The status of a node, as it reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeReport {
    /// The node.
    pub node_id: String,
    /// `follower`, `candidate`, `leader`, `learner` or `shutdown`.
    pub state: String,
    /// The latest term that it knows.
    pub term: u64,
    /// The node for which it voted in this term.
    pub voted_for: Option<String>,
    /// The leader, as far as it knows.
    pub leader: Option<String>,
    /// The last entry that it knows to be committed.
    pub commit_index: u64,
    /// The last entry that it has applied.
    pub last_applied: u64,
    /// The nodes of the cluster.
    pub members: Vec<MemberStatus>,
    /// What is wrong: it reaches no majority, or has stopped, and why.
    pub trouble: Option<String>,
}

/// A client of a cluster's nodes.
pub struct RaftClient(Client);

impl RaftClient {
    /// Creates a client with the security settings of the nodes. If `cluster` is given, nodes of
    /// other clusters are refused.
    pub fn new(cluster: Option<String>, security: Security) -> Result<Self, SetupError> {
        Client::new(cluster, security).map(Self)
    }

    /// Returns the status of a node.
    pub async fn status(
        &self,
        at: &PeerAddress,
        timeout: Duration,
    ) -> Result<NodeReport, ClientError> {
        match self.call(at, (&ClientRequest::Status, &[]), timeout).await? {
            ClientAnswer::Status(status) => Ok(status.into()),
            other => Err(unexpected_answer(&other)),
        }
    }

    /// Adds a node, as [`super::RaftNode::add_node`] does.
    pub async fn add_node(
        &self,
        at: &PeerAddress,
        node: &PeerAddress,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.change(at, &ClientRequest::Add(Member::from(node)), timeout).await
    }

    /// Removes a node, as [`super::RaftNode::remove_node`] does.
    pub async fn remove_node(
        &self,
        at: &PeerAddress,
        node_id: &str,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.change(at, &ClientRequest::Remove(node_id.to_owned()), timeout).await
    }

    /// Makes another node the leader, as [`super::RaftNode::transfer_leadership`] does.
    pub async fn transfer_leadership(
        &self,
        at: &PeerAddress,
        node_id: &str,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        self.change(at, &ClientRequest::Transfer(node_id.to_owned()), timeout).await
    }

    /// Copies the state of the cluster to `out`, as [`super::ClusterBackup::write`] has it.
    /// `timeout` bounds each part.
    pub async fn backup(
        &self,
        at: &PeerAddress,
        timeout: Duration,
        out: &mut (dyn Write + Send),
    ) -> Result<(), ClientError> {
        let (mut offset, mut number) = (0, None);
        loop {
            let request = ClientRequest::Backup { number, offset };
            let answer = self.0.call(at, message::encode(&request, &[]), timeout).await?;
            let (backup, total) = match message::decode(&answer) {
                Ok((ClientAnswer::Backup { number, total }, part)) => {
                    out.write_all(part)?;
                    offset += part.len();
                    (number, total)
                }
                Ok((ClientAnswer::Refused(reason), _)) | Err(reason) => {
                    return Err(TransportError::Refused(format!("{at}: {reason}")).into());
                }
                Ok((other, _)) => return Err(unexpected_answer(&other)),
            };
            number = Some(backup);
            if offset >= total {
                return Ok(());
            }
        }
    }

    /// Sends a part of a step of a move.
    pub(super) async fn send_part(
        &self,
        at: &PeerAddress,
        part: Part,
        bytes: &[u8],
        timeout: Duration,
    ) -> Result<PartAnswer, ClientError> {
        match self.call(at, (&ClientRequest::Move(part), bytes), timeout).await? {
            ClientAnswer::Move(answer) => Ok(answer),
            other => Err(unexpected_answer(&other)),
        }
    }

    async fn change(
        &self,
        at: &PeerAddress,
        request: &ClientRequest,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        match self.call(at, (request, &[]), timeout).await? {
            ClientAnswer::Changed(Ok(())) => Ok(()),
            ClientAnswer::Changed(Err(MembershipError::Impossible(reason))) => {
                Err(RaftError::Membership(reason).into())
            }
            ClientAnswer::Changed(Err(MembershipError::NoAnswer(reason))) => {
                Err(RaftError::NoAnswer(reason).into())
            }
            other => Err(unexpected_answer(&other)),
        }
    }

    async fn call(
        &self,
        at: &PeerAddress,
        (request, tail): (&ClientRequest, &[u8]),
        timeout: Duration,
    ) -> Result<ClientAnswer, ClientError> {
        let answer = self.0.call(at, message::encode(request, tail), timeout).await?;
        match message::decode(&answer) {
            Ok((ClientAnswer::Refused(reason), _)) | Err(reason) => {
                Err(TransportError::Refused(format!("{at}: {reason}")).into())
            }
            Ok((answer, _)) => Ok(answer),
        }
    }
}

/// Why a request of a client failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The node could not be reached, or refused the client.
    #[error("{0}")]
    Transport(#[from] TransportError),
    /// The cluster refused the request.
    #[error("{0}")]
    Cluster(#[from] RaftError),
    /// The backup cannot be written on this machine.
    #[error("the backup cannot be written: {0}")]
    Write(#[from] io::Error),
}

fn unexpected_answer(answer: &ClientAnswer) -> ClientError {
    TransportError::Refused(format!("an answer to another question: {answer:?}")).into()
}

impl From<StatusMessage> for NodeReport {
    fn from(mut status: StatusMessage) -> Self {
        let mut refused = std::mem::take(&mut status.refused);
        let member = |(member, is_voter, lag): (Member, bool, Option<u64>)| MemberStatus {
            node: PeerAddress::from(&member),
            is_voter,
            lag,
            trouble: refused.remove(&member.id),
            has_failed: false,
        };
        Self {
            node_id: status.node_id,
            state: status.state,
            term: status.term,
            voted_for: status.voted_for,
            leader: status.leader,
            commit_index: status.commit_index,
            last_applied: status.last_applied,
            members: status.members.into_iter().map(member).collect(),
            trouble: status.trouble,
        }
    }
}

pub(super) fn refused(reason: &str) -> Vec<u8> {
    message::encode(&ClientAnswer::Refused(reason.to_owned()), &[])
}

/// Answers a client. Runs on the node.
pub(super) async fn answer(inner: &Arc<Inner>, request: &[u8]) -> Vec<u8> {
    let answer = match message::decode(request) {
        Ok((ClientRequest::Backup { number, offset }, _)) => {
            return backup_part(inner, number, offset).await;
        }
        Ok((ClientRequest::Move(part), bytes)) => {
            ClientAnswer::Move(moves::receive(inner, part, bytes).await)
        }
        Err(reason) => ClientAnswer::Refused(reason),
        Ok((ClientRequest::Status, _)) => ClientAnswer::Status(status_message(inner).await),
        Ok((ClientRequest::Add(member), _)) => {
            change_members(inner, &|| Request::Add(member.clone())).await
        }
        Ok((ClientRequest::Remove(id), _)) => {
            change_members(inner, &|| Request::Remove(id.clone())).await
        }
        Ok((ClientRequest::Transfer(id), _)) => {
            change_members(inner, &|| Request::Transfer(id.clone())).await
        }
    };
    message::encode(&answer, &[])
}

async fn backup_part(inner: &Inner, number: Option<u64>, offset: usize) -> Vec<u8> {
    match backup::next_part(inner, number).await {
        Ok((number, part)) => {
            let total = if part.is_empty() { offset } else { usize::MAX };
            message::encode(&ClientAnswer::Backup { number, total }, &part)
        }
        Err(reason) => refused(&reason),
    }
}

/// Has the leader change the members.
async fn change_members(
    inner: &Arc<Inner>,
    request: &(impl Fn() -> Request + Sync),
) -> ClientAnswer {
    ClientAnswer::Changed(membership::change(inner, request).await.map_err(|error| match error {
        RaftError::Membership(reason) => MembershipError::Impossible(reason),
        RaftError::NoAnswer(reason) => MembershipError::NoAnswer(reason),
        other => MembershipError::NoAnswer(other.to_string()),
    }))
}

async fn status_message(inner: &Inner) -> StatusMessage {
    let status = status::status(inner).await;
    let refused = status.members.iter();
    let refused =
        refused.filter_map(|one| Some((one.node.id.clone(), one.trouble.clone()?))).collect();
    let member = |one: MemberStatus| (Member::from(&one.node), one.is_voter, one.lag);
    StatusMessage {
        node_id: status.node_id,
        state: status.state.to_owned(),
        term: status.term,
        voted_for: status.voted_for,
        leader: status.leader,
        commit_index: status.commit_index,
        last_applied: status.last_applied,
        members: status.members.into_iter().map(member).collect(),
        trouble: status.trouble,
        refused,
    }
}
