//! The wire format of messages between nodes: a version byte, the JSON length, the JSON, and
//! trailing raw bytes.
//!
//! Snapshot data follows the JSON as raw bytes, since JSON encoding would quadruple its size. For
//! every other request, the trailing bytes are its [`Route`]; a snapshot carries the route in its
//! data field instead. Invariant: no input can make decoding panic or allocate more than the
//! input's length.

use std::collections::BTreeSet;
use std::sync::Arc;

use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, ConflictHint, SnapshotResponse,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use super::archive::ArchiveRows;
use super::incarnation::Incarnation;
use super::types::{LogId, Member, Number, SnapshotMeta, Types, Vote};

/// Incremented on incompatible changes. Nodes reject versions that they do not support.
const VERSION: u8 = 1;
const HEADER_BYTES: usize = 5;

/// The incarnations of a request's sender and receiver, if known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Route {
    /// The sender's incarnation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) from: Option<Incarnation>,
    /// The receiver must have this incarnation or a later one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) to: Option<Incarnation>,
}

impl Route {
    fn encode(self) -> Vec<u8> {
        serde_json::to_vec(&self).expect("a route always serializes to JSON")
    }

    fn decode(bytes: &[u8]) -> Result<Self, String> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        serde_json::from_slice(bytes).map_err(|error| error.to_string())
    }
}

/// A part of a snapshot. The parts are sent in order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SnapshotChunk {
    pub(super) vote: Vote,
    pub(super) meta: SnapshotMeta,
    /// The length and the checksum of the entire snapshot.
    pub(super) whole: (usize, u32),
    pub(super) offset: usize,
    pub(super) data: Vec<u8>,
}

/// The name under which a snapshot's archive rows are staged. A retry replaces the rows of the
/// earlier attempt, but two leaders never mix theirs.
pub(super) fn transfer_name(vote: &Vote, meta: &SnapshotMeta) -> String {
    let index = meta.last_log_id.map_or(0, |id| id.index);
    format!("{}-{}-{index}", vote.leader_id.term, vote.leader_id.node_id)
}

/// Openraft's [`AppendResult`], which has no serialized form.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Appended {
    Through(Option<LogId>),
    /// The entry that the node lacks, and samples of its log.
    Conflict(LogId, Option<Vec<LogId>>),
    HigherVote(Vote),
}

impl From<AppendResult<Types>> for Appended {
    fn from(result: AppendResult<Types>) -> Self {
        match result {
            Ok(last) => Self::Through(last),
            Err(AppendError::Conflict { log_id, hint }) => {
                Self::Conflict(log_id, hint.map(|hint| hint.log_ids))
            }
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl From<Appended> for AppendResult<Types> {
    fn from(appended: Appended) -> Self {
        match appended {
            Appended::Through(last) => Ok(last),
            Appended::Conflict(log_id, samples) => {
                Err(AppendError::Conflict { log_id, hint: samples.map(ConflictHint::new) })
            }
            Appended::HigherVote(vote) => Err(AppendError::HigherVote(vote)),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<Types>),
    /// Asks whether the node would grant this vote.
    PreVote(VoteRequest<Types>),
    /// The data follows the JSON.
    Snapshot(SnapshotChunk),
    /// Asks the leader to append this `protocol::replica::Proposal`.
    Propose(Arc<RawValue>),
    /// Asks the leader which entry must be applied before a read.
    ReadIndex,
    /// Asks whether the receiver belongs to a cluster, and which incarnation of the sender it has
    /// recorded.
    Hello,
    /// Membership changes, sent to the leader.
    Add(Member),
    Remove(String),
    Transfer(String),
    /// Announces the node that the leader has chosen as its successor.
    Successor(TransferLeaderRequest<Types>),
    /// Asks which voters respond to the node.
    Survey,
    /// Asks up to which entry the node's archive is complete.
    ArchiveMark,
    /// Archive rows that belong to the next snapshot.
    ArchiveRows(ArchiveRows),
}

/// The response to a request. Each request type has a matching response type.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Answer {
    Append(Appended),
    /// The response to a vote or a pre-vote.
    Vote(VoteResponse<Types>),
    /// `None` until the last part has arrived.
    Snapshot(Option<SnapshotResponse<Types>>),
    Successor(TransferLeaderResponse<Types>),
    /// The proposal is in the log.
    Proposed(Result<(), ProposalError>),
    ReadIndex(Result<u64, ProposalError>),
    Hello {
        is_initialized: bool,
        /// The responding node's incarnation.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        incarnation: Option<Incarnation>,
        /// The last recorded incarnation of the requesting node.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        recorded: Option<Incarnation>,
        /// The responding node's vote.
        vote: Vote,
    },
    /// The response to a survey.
    Reached(BTreeSet<Number>),
    /// `None` if the node has no archive.
    ArchiveMark(Result<Option<u64>, String>),
    ArchiveRows(Result<(), String>),
    /// The result of a membership change.
    Changed(Result<(), MembershipError>),
    /// The node rejected the request or did not understand it.
    Refused(String),
}

/// Why the leader did not append a proposal or serve a read.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ProposalError {
    /// This node is not the leader. Nothing was written.
    NotLeader,
    /// The node lost its leadership or has stopped. The proposal may be in the log.
    Lost,
    /// The leader has no majority. Nothing was written.
    NoQuorum(String),
    /// The request is invalid, or the node has stopped. Nothing was written.
    Refused(String),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum MembershipError {
    NotLeader,
    /// The change is not possible.
    Impossible(String),
    /// The outcome is unknown.
    NoAnswer(String),
}

impl Request {
    pub(super) fn encode(mut self, route: Route) -> Vec<u8> {
        let mut tail = route.encode();
        if let Self::Snapshot(chunk) = &mut self {
            std::mem::swap(&mut chunk.data, &mut tail);
        }
        encode(&self, &tail)
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<(Self, Route), String> {
        let (mut request, tail) = decode(bytes)?;
        let route = match &mut request {
            Self::Snapshot(chunk) => {
                Route::decode(&std::mem::replace(&mut chunk.data, tail.to_vec()))
            }
            _ => Route::decode(tail),
        };
        Ok((request, route?))
    }
}

impl Answer {
    pub(super) fn encode(&self) -> Vec<u8> {
        encode(self, &[])
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        decode(bytes).map(|(answer, _)| answer)
    }
}

pub(super) fn encode(text: &impl Serialize, tail: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0; HEADER_BYTES];
    bytes[0] = VERSION;
    serde_json::to_writer(&mut bytes, text).expect("node messages always serialize to JSON");
    let length = u32::try_from(bytes.len() - HEADER_BYTES)
        .expect("the transport's size limit is below u32::MAX");
    bytes[1..HEADER_BYTES].copy_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(tail);
    bytes
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, &[u8]), String> {
    let (head, rest) = bytes.split_at_checked(HEADER_BYTES).ok_or("the message has no header")?;
    if head[0] != VERSION {
        return Err(format!(
            "the message has version {}, but this node supports version {VERSION}",
            head[0]
        ));
    }
    let length = u32::from_le_bytes(head[1..].try_into().expect("four bytes"));
    let text = usize::try_from(length).ok().and_then(|length| rest.split_at_checked(length));
    let (text, tail) = text.ok_or("the message is shorter than its declared length")?;
    let read = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    Ok((read, tail))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route() -> Route {
        let (from, to) = (Incarnation::first().unwrap(), Incarnation::first().unwrap());
        Route { from: Some(from), to: Some(to) }
    }

    #[test]
    fn a_chunk_of_a_snapshot_comes_back_with_its_bytes() {
        let chunk = SnapshotChunk {
            vote: Vote::new_committed(3, 7),
            meta: SnapshotMeta::default(),
            whole: (265, 1),
            offset: 9,
            data: (0..=255).collect(),
        };
        let route = route();
        let bytes = Request::Snapshot(chunk.clone()).encode(route);
        let Ok((Request::Snapshot(read), received_route)) = Request::decode(&bytes) else {
            panic!("a chunk")
        };
        assert_eq!((read, received_route), (chunk, route));
    }

    #[test]
    fn invalid_bytes_are_refused() {
        let route = route();
        let whole = Request::Remove("a".to_owned()).encode(route);
        // The text alone is a request without a route.
        let text = whole.len() - route.encode().len();
        for length in (0..whole.len()).filter(|length| *length != text) {
            assert!(Request::decode(&whole[..length]).is_err(), "{length}");
        }
        for at in 0..HEADER_BYTES {
            let mut bytes = whole.clone();
            bytes[at] ^= 0x80;
            assert!(Request::decode(&bytes).is_err(), "{at}");
        }
        assert!(Request::decode(&whole).is_ok());
        assert!(Answer::decode(&whole).is_err());
    }
}
