//! Operator requests: node status, membership changes, backups and journal moves.
//!
//! This file contains both sides: [`RaftClient`] sends requests, and the node responds. Clients
//! have separate message types, so they cannot send messages reserved for nodes. A follower
//! forwards changes to the leader.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::backup;
use super::error::RaftError;
use super::membership::{self, Change};
use super::message::{self, MembershipError, Request};
use super::moves::{self, Part, PartResponse};
use super::node::Inner;
use super::status::{self, RaftStatus};
use super::transport::{Client, PeerAddress, Security, SetupError, TransportError};
use super::types::Member;

#[derive(Debug, Serialize, Deserialize)]
enum ClientRequest {
    Status,
    Add(Member),
    Remove(String),
    Transfer(String),
    /// Requests a part of a backup. The first request has no number, and starts the backup.
    Backup {
        number: Option<u64>,
        offset: usize,
    },
    /// One part of a move step. The bytes follow the JSON.
    Move(Part),
}

#[derive(Debug, Serialize, Deserialize)]
enum ClientResponse {
    Status(Box<StatusMessage>),
    /// The part's bytes follow the JSON. `total` is `usize::MAX` until the size is known.
    Backup {
        number: u64,
        total: usize,
    },
    Changed(Result<(), MembershipError>),
    Move(PartResponse),
    Refused(String),
}

#[derive(Debug, Serialize, Deserialize)]
struct StatusMessage {
    #[serde(flatten)]
    status: RaftStatus,
    /// Keyed by member.
    refused: BTreeMap<String, String>,
}

/// A client for a cluster's nodes.
pub struct RaftClient(Client);

impl RaftClient {
    /// Creates a client with the same security settings as the nodes. If `cluster` is set, nodes of
    /// other clusters are rejected.
    pub fn new(cluster: Option<String>, security: Security) -> Result<Self, SetupError> {
        Client::new(cluster, security).map(Self)
    }

    /// Returns a node's status.
    pub async fn status(
        &self,
        at: &PeerAddress,
        timeout: Duration,
    ) -> Result<RaftStatus, ClientError> {
        match self.call(at, (&ClientRequest::Status, &[]), timeout).await? {
            ClientResponse::Status(mut message) => {
                for member in &mut message.status.members {
                    member.trouble = message.refused.remove(&member.node.id);
                }
                Ok(message.status)
            }
            other => Err(unexpected_response(&other)),
        }
    }

    /// Copies the cluster's state to `out`, in the format of [`super::ClusterBackup::write`].
    /// `timeout` applies to each part.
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
                Ok((ClientResponse::Backup { number, total }, part)) => {
                    out.write_all(part)?;
                    offset += part.len();
                    (number, total)
                }
                Ok((ClientResponse::Refused(reason), _)) | Err(reason) => {
                    return Err(TransportError::Refused(format!("{at}: {reason}")).into());
                }
                Ok((other, _)) => return Err(unexpected_response(&other)),
            };
            number = Some(backup);
            if offset >= total {
                return Ok(());
            }
        }
    }

    /// Sends one part of a move step.
    pub(super) async fn send_part(
        &self,
        at: &PeerAddress,
        part: Part,
        bytes: &[u8],
        timeout: Duration,
    ) -> Result<PartResponse, ClientError> {
        match self.call(at, (&ClientRequest::Move(part), bytes), timeout).await? {
            ClientResponse::Move(answer) => Ok(answer),
            other => Err(unexpected_response(&other)),
        }
    }

    /// Changes the cluster's membership or its leader.
    pub async fn change(
        &self,
        at: &PeerAddress,
        change: Change,
        timeout: Duration,
    ) -> Result<(), ClientError> {
        let request = match change {
            Change::Add(node) => ClientRequest::Add(Member::from(&node)),
            Change::Remove(id) => ClientRequest::Remove(id),
            Change::Transfer(id) => ClientRequest::Transfer(id),
        };
        match self.call(at, (&request, &[]), timeout).await? {
            ClientResponse::Changed(Ok(())) => Ok(()),
            ClientResponse::Changed(Err(MembershipError::Impossible(reason))) => {
                Err(RaftError::Membership(reason).into())
            }
            ClientResponse::Changed(Err(MembershipError::NoAnswer(reason))) => {
                Err(RaftError::NoAnswer(reason).into())
            }
            other => Err(unexpected_response(&other)),
        }
    }

    async fn call(
        &self,
        at: &PeerAddress,
        (request, tail): (&ClientRequest, &[u8]),
        timeout: Duration,
    ) -> Result<ClientResponse, ClientError> {
        let answer = self.0.call(at, message::encode(request, tail), timeout).await?;
        match message::decode(&answer) {
            Ok((ClientResponse::Refused(reason), _)) | Err(reason) => {
                Err(TransportError::Refused(format!("{at}: {reason}")).into())
            }
            Ok((answer, _)) => Ok(answer),
        }
    }
}

/// Why a client request failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The node was unreachable, or rejected the client.
    #[error("{0}")]
    Transport(#[from] TransportError),
    /// The cluster rejected the request.
    #[error("{0}")]
    Cluster(#[from] RaftError),
    /// The backup could not be written locally.
    #[error("could not write the backup: {0}")]
    Write(#[from] io::Error),
}

fn unexpected_response(answer: &ClientResponse) -> ClientError {
    TransportError::Refused(format!("unexpected response: {answer:?}")).into()
}

pub(super) fn refused(reason: &str) -> Vec<u8> {
    message::encode(&ClientResponse::Refused(reason.to_owned()), &[])
}

/// Handles a client request. Runs on the node.
pub(super) async fn answer(inner: &Arc<Inner>, request: &[u8]) -> Vec<u8> {
    let answer = match message::decode(request) {
        Ok((ClientRequest::Backup { number, offset }, _)) => {
            return backup_part(inner, number, offset).await;
        }
        Ok((ClientRequest::Move(part), bytes)) => {
            ClientResponse::Move(moves::receive(inner, part, bytes).await)
        }
        Err(reason) => ClientResponse::Refused(reason),
        Ok((ClientRequest::Status, _)) => ClientResponse::Status(status_message(inner).await),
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
            message::encode(&ClientResponse::Backup { number, total }, &part)
        }
        Err(reason) => refused(&reason),
    }
}

/// Asks the leader to change the membership.
async fn change_members(
    inner: &Arc<Inner>,
    request: &(impl Fn() -> Request + Sync),
) -> ClientResponse {
    ClientResponse::Changed(membership::change(inner, request).await.map_err(|error| match error {
        RaftError::Membership(reason) => MembershipError::Impossible(reason),
        RaftError::NoAnswer(reason) => MembershipError::NoAnswer(reason),
        other => MembershipError::NoAnswer(other.to_string()),
    }))
}

async fn status_message(inner: &Inner) -> Box<StatusMessage> {
    let status = status::status(inner).await;
    let refused = status.members.iter();
    let refused =
        refused.filter_map(|one| Some((one.node.id.clone(), one.trouble.clone()?))).collect();
    Box::new(StatusMessage { status, refused })
}
