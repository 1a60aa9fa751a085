//! The types that parameterize openraft: node numbers, members and payloads.
//!
//! A node's number is derived from its id alone, so every node computes the same one. An entry's
//! proposals remain raw JSON until a node applies them.

use std::io::Cursor;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use sha2::{Digest, Sha256};

use super::incarnation::Incarnation;
use super::transport::PeerAddress;

openraft::declare_raft_types!(
    /// Openraft's type configuration.
    pub(super) Types:
        D = Payload,
        R = (),
        NodeId = Number,
        Node = Member,
        Entry = openraft::Entry<Types>,
        SnapshotData = Cursor<Vec<u8>>,
        AsyncRuntime = Tasks,
);

/// Openraft's runtime, which a simulation can seed.
#[cfg(not(debug_assertions))]
type Tasks = openraft::TokioRuntime;
#[cfg(debug_assertions)]
type Tasks = super::seeded::Seeded;

/// Openraft's node id, which must be `Copy`.
pub(super) type Number = u64;
pub(super) type LogId = openraft::LogId<Number>;
pub(super) type Vote = openraft::Vote<Number>;
pub(super) type Entry = openraft::Entry<Types>;
pub(super) type Membership = openraft::Membership<Number, Member>;
pub(super) type StoredMembership = openraft::StoredMembership<Number, Member>;
pub(super) type SnapshotMeta = openraft::SnapshotMeta<Number, Member>;
pub(super) type Snapshot = openraft::Snapshot<Types>;
pub(super) type StorageError = openraft::StorageError<Number>;
pub(super) type Metrics = openraft::RaftMetrics<Number, Member>;
pub(super) type Raft = openraft::Raft<Types>;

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
