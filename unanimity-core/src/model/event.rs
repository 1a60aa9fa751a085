//! Coordination events that are published on event buses, and their wire names.
//!
//! Invariant: an event reports only facts that are already in a durable record (or, for a start
//! event, in an accepted request).

use super::ids::{CoordinationId, StoreName};
use super::lock::Deadlock;
use super::request::CoordinationType;
use super::time::Timestamp;
use super::value::Value;

/// An event about a coordination, a deadlock, or the cluster.
#[derive(Clone, Debug, PartialEq)]
pub enum CoordinationEvent {
    /// `COORDINATION_STARTED`.
    Started {
        /// The coordination id.
        id: CoordinationId,
        /// The coordination type.
        kind: CoordinationType,
        /// The participating stores.
        stores: Vec<StoreName>,
        /// When the coordination started.
        at: Timestamp,
        /// Whether it is a workflow run. Not published.
        is_workflow_run: bool,
    },
    /// `COORDINATION_COMPLETED`.
    Completed {
        /// The coordination id.
        id: CoordinationId,
        /// Whether it committed.
        success: bool,
        /// The final public state.
        state: &'static str,
        /// The time from acceptance to completion.
        duration_ms: u64,
        /// Whether it is a workflow run, whose duration includes its waits. Not published.
        is_workflow_run: bool,
        /// Whether it was aborted as a matter of course: a run that was cancelled or replaced, a
        /// transaction that its run has abandoned, or a draft that is outdated. Not published.
        is_expected: bool,
    },
    /// `COORDINATION_FAILED`.
    Failed {
        /// The coordination id.
        id: CoordinationId,
        /// The error message.
        message: String,
        /// When the coordination failed.
        at: Timestamp,
    },
    /// `DEADLOCK_DETECTED`.
    Deadlock(Box<Deadlock>),
    /// `PARTITION_DETECTED`: a cluster node cannot reach a majority.
    Partition {
        /// The node id.
        node: String,
        /// The ids of the members that the node considers unreachable.
        unreachable: Vec<String>,
        /// When the partition was detected.
        at: Timestamp,
    },
    /// `PARTITION_HEALED`: the node can reach a majority again.
    PartitionHealed {
        /// The node id.
        node: String,
        /// When the partition was detected.
        detected_at: Timestamp,
        /// When the partition healed.
        at: Timestamp,
    },
}

impl CoordinationEvent {
    /// The wire name.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Started { .. } => "COORDINATION_STARTED",
            Self::Completed { .. } => "COORDINATION_COMPLETED",
            Self::Failed { .. } => "COORDINATION_FAILED",
            Self::Deadlock(_) => "DEADLOCK_DETECTED",
            Self::Partition { .. } => "PARTITION_DETECTED",
            Self::PartitionHealed { .. } => "PARTITION_HEALED",
        }
    }

    /// The event as a map, which is the payload sent on buses.
    pub fn to_value(&self) -> Value {
        let mut entries = vec![("type".into(), Value::from(self.name()))];
        let mut add = |key: &str, value: Value| entries.push((key.into(), value));
        match self {
            Self::Started { id, kind, stores, at, .. } => {
                add("coordination_id", id.as_str().into());
                add("coordination_type", kind.as_str().into());
                let names = stores.iter().map(|store| store.as_str().into()).collect();
                add("participating_stores", Value::List(names));
                add("started_at", Value::Text(at.to_rfc3339().into()));
            }
            Self::Completed { id, success, state, duration_ms, .. } => {
                add("coordination_id", id.as_str().into());
                add("success", Value::Bool(*success));
                add("final_state", (*state).into());
                let duration = i64::try_from(*duration_ms).unwrap_or(i64::MAX);
                add("execution_duration_ms", duration.into());
            }
            Self::Failed { id, message, at } => {
                add("coordination_id", id.as_str().into());
                add("error_message", message.as_str().into());
                add("failed_at", Value::Text(at.to_rfc3339().into()));
            }
            Self::Deadlock(deadlock) => {
                add("victim_transaction", deadlock.victim.as_str().into());
                let cycle = deadlock.cycle.iter().map(|name| name.as_str().into()).collect();
                add("deadlock_cycle", Value::List(cycle));
                add("resource_id", deadlock.resource.as_str().into());
                add("detected_at", Value::Text(deadlock.detected_at.to_rfc3339().into()));
            }
            Self::Partition { node, unreachable, at } => {
                add("node_id", node.as_str().into());
                let ids = unreachable.iter().map(|id| id.as_str().into()).collect();
                add("unreachable", Value::List(ids));
                add("detected_at", Value::Text(at.to_rfc3339().into()));
            }
            Self::PartitionHealed { node, detected_at, at } => {
                add("node_id", node.as_str().into());
                add("detected_at", Value::Text(detected_at.to_rfc3339().into()));
                add("healed_at", Value::Text(at.to_rfc3339().into()));
            }
        }
        Value::Map(entries)
    }
}
