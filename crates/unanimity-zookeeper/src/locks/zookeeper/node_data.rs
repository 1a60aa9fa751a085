//! The data stored in a lock node: its requester, age and timeouts.
//!
//! Invariant: this data, the node's name and its stat contain everything that other processes need
//! to report the lock status and to choose a deadlock victim.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use zookeeper_client::Stat;

use crate::db::process;
use crate::locks::LockRequest;
use crate::model::ids::{ClusterId, CoordinationId};
use crate::model::lock::{RequesterId, ResourceId};
use crate::model::time::Timestamp;

/// A lock node's data, stored as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Details {
    pub(super) resource: ResourceId,
    pub(super) requester: RequesterId,
    pub(super) working_since: Timestamp,
    pub(super) is_protected: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) coordination: Option<CoordinationId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) timeout_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) lease_ms: Option<u64>,
    /// Set if the data was rewritten after the grant. Otherwise the token is the id of the node's
    /// last change.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) token: Option<u64>,
    /// The end of the lock's id, for a lock that was borrowed. Otherwise that is the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) sequence: Option<u64>,
    /// The coordination's journal. If set, the lock outlives its session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) journal: Option<ClusterId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) owner: Option<Arc<Owner>>,
    /// The session timeout that the manager asked for. Older releases record none, and have no
    /// presence nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) session_ms: Option<u64>,
}

/// The process that has created a node.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Owner {
    machine: String,
    process: String,
}

impl Owner {
    /// This process, or `None` if the machine cannot be identified.
    pub(super) fn this() -> Option<Arc<Self>> {
        let machine = process::machine();
        (!machine.is_empty()).then(|| Arc::new(Self { machine, process: process::process() }))
    }

    /// Whether `observer` can prove that this process has exited.
    pub(super) fn has_exited(&self, observer: &Self) -> bool {
        self.machine == observer.machine && process::has_ended(&self.process)
    }
}

impl Details {
    pub(super) fn of(
        request: &LockRequest,
        now: Timestamp,
        owner: Option<Arc<Owner>>,
        session_timeout: Duration,
    ) -> Self {
        Self {
            resource: request.resource.clone(),
            requester: request.requester.clone(),
            working_since: request.working_since.unwrap_or(now),
            is_protected: request.is_protected,
            coordination: request.coordination.clone(),
            timeout_ms: request.timeout.map(as_millis_u64),
            lease_ms: request.lease.map(as_millis_u64),
            token: None,
            sequence: None,
            journal: request.journal.clone(),
            owner,
            session_ms: Some(as_millis_u64(session_timeout)),
        }
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        // Strings and numbers always serialize.
        serde_json::to_vec(self).unwrap_or_default()
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        serde_json::from_slice(bytes).ok()
    }
}

pub(super) fn as_millis_u64(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// Converts a transaction id to a fencing token. The upper half is the leader's epoch, and the
/// lower half is its counter.
pub(super) fn token_of(zxid: i64) -> u64 {
    zxid.cast_unsigned()
}

/// A node's creation and modification times, by the server's clock.
pub(super) fn times(stat: &Stat) -> (Timestamp, Timestamp) {
    let at = |ms: i64| Timestamp(ms.saturating_mul(1_000));
    (at(stat.ctime), at(stat.mtime))
}
