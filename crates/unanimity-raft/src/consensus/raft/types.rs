//! The types that parameterize openraft: node numbers, members and payloads.
//!
//! A node's number is derived from its id alone, so every node computes the same one. An entry's
//! proposals remain raw JSON until a node applies them.

use std::fmt;
use std::sync::Arc;

use openraft::type_config::alias;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

use super::incarnation::Incarnation;
use super::state_machine::StateMachine;
use super::transport::PeerAddress;

openraft::declare_raft_types!(
    /// Openraft's type configuration.
    pub(super) Types:
        D = Payload,
        R = (),
        NodeId = Number,
        Node = Member,
        LeaderId = LeaderId,
        AsyncRuntime = Tasks,
);

/// Openraft's runtime, which a simulation can seed.
#[cfg(not(debug_assertions))]
type Tasks = openraft_rt_tokio::TokioRuntime;
#[cfg(debug_assertions)]
type Tasks = super::seeded::Seeded;

/// Openraft's node id.
pub(super) type Number = u64;
/// A term and a node. Every stored vote and entry contains both, so this choice cannot change.
pub(super) type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, Number>;
pub(super) type LogId = alias::LogIdOf<Types>;
pub(super) type Vote = alias::VoteOf<Types>;
pub(super) type Entry = alias::EntryOf<Types>;
pub(super) type Membership = openraft::Membership<Number, Member>;
pub(super) type StoredMembership = alias::StoredMembershipOf<Types>;
pub(super) type SnapshotMeta = alias::SnapshotMetaOf<Types>;
pub(super) type Snapshot = alias::SnapshotOf<Types, SnapshotData>;
pub(super) type Metrics = openraft::RaftMetrics<Types>;
pub(super) type Raft = openraft::Raft<Types, StateMachine>;

/// The content of a snapshot.
pub(super) struct SnapshotData {
    pub(super) bytes: Vec<u8>,
    /// For a snapshot from another node, the name under which its archive rows are staged.
    pub(super) transfer: String,
}

pub(super) fn log_id(term: u64, node_id: Number, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id }, index)
}

/// Hashes a node id to its number. Collisions are rejected, but are practically impossible.
pub(super) fn number(id: &str) -> Number {
    let digest = Sha256::digest(id.as_bytes());
    Number::from_le_bytes(digest[..8].try_into().expect("a digest has 32 bytes"))
}

/// The content of a log entry.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Payload {
    /// A `protocol::replica::Entry`, as serialized by its leader.
    Entry(Arc<RawValue>),
    /// Permanently retires a removed node's id.
    Retire(Number),
}

impl fmt::Display for Payload {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Entry(text) => write!(out, "an entry of {} bytes", text.get().len()),
            Self::Retire(node) => write!(out, "the retirement of node {node}"),
        }
    }
}

/// A node's address and its participating incarnation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) id: String,
    pub(super) host: String,
    pub(super) port: u16,
    /// The last recorded incarnation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) incarnation: Option<Incarnation>,
    /// The cluster's random number, stored on its founding members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) birth: Option<u64>,
}

impl From<&PeerAddress> for Member {
    fn from(peer: &PeerAddress) -> Self {
        let (id, host) = (peer.id.clone(), peer.host.clone());
        Self { id, host, port: peer.port, incarnation: None, birth: None }
    }
}

impl From<&Member> for PeerAddress {
    fn from(member: &Member) -> Self {
        Self { id: member.id.clone(), host: member.host.clone(), port: member.port }
    }
}
