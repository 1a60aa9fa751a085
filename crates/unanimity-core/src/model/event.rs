//! Coordination events that are published on event buses, and their wire names.
//!
//! Invariant: an event reports only facts that are already in a durable record, unless it is about
//! a start, or about a request that has left no record.

use std::time::Duration;

use super::failure::FailureKind;
use super::ids::{CoordinationId, StoreName};
use super::lock::Deadlock;
use super::notes::DRAFT_KEY;
use super::outcome::Outcome;
use super::request::{CoordinationRequest, CoordinationType};
use super::time::Timestamp;
use super::value::{Entry, Value};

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
        duration: Duration,
        /// The error code of the result. Not published.
        code: Option<String>,
        /// The kind of its failure. Not published.
        failure: Option<FailureKind>,
        /// Whether it is a workflow run, whose duration includes its waits. Not published.
        is_workflow_run: bool,
        /// Whether it was aborted as a matter of course: a run that was cancelled or replaced, a
        /// transaction that its run has abandoned, or a draft or a stream version that is outdated.
        /// Not published.
        is_expected: bool,
    },
    /// `COORDINATION_FAILED`, for a request that was rejected.
    Rejected {
        /// The coordination id.
        id: CoordinationId,
        /// The error code.
        code: String,
        /// The error message.
        message: String,
        /// When the request was rejected.
        at: Timestamp,
    },
    /// `COORDINATION_FAILED`, for a coordination that waits for an operator.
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
    /// The start of a request.
    pub fn started(request: &CoordinationRequest, at: Timestamp) -> Self {
        Self::Started {
            id: request.id.clone(),
            kind: request.kind,
            stores: request.stores.clone(),
            at,
            is_workflow_run: request.is_workflow_run(),
        }
    }

    /// The end of a request.
    pub fn completed(request: &CoordinationRequest, outcome: &Outcome, duration: Duration) -> Self {
        Self::Completed {
            id: request.id.clone(),
            success: outcome.is_success(),
            state: outcome.state.as_str(),
            duration,
            code: outcome.code.clone(),
            failure: outcome.failure().map(|it| it.kind),
            is_workflow_run: request.is_workflow_run(),
            is_expected: match outcome.code.as_deref() {
                Some("transaction.aborted.vote" | "transaction.aborted.last_resource") => {
                    request.metadata.get(DRAFT_KEY).is_some()
                }
                Some("transaction.aborted.requested") => request.parent().is_some(),
                Some("transaction.aborted.version") => true,
                _ => false,
            },
        }
    }

    /// The rejection of a request.
    pub fn rejected(id: &CoordinationId, outcome: &Outcome, at: Timestamp) -> Self {
        Self::Rejected {
            id: id.clone(),
            code: outcome.code.as_deref().unwrap_or("request.refused").to_owned(),
            message: outcome.message.clone().unwrap_or_default(),
            at,
        }
    }

    /// Whether metrics count the event. A choreographed saga counts as one request, so its hops
    /// count only if they need an operator.
    pub fn is_counted(&self, request: Option<&CoordinationRequest>) -> bool {
        request.is_none_or(|it| it.root.is_none()) || matches!(self, Self::Failed { .. })
    }

    /// The wire name.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Started { .. } => "COORDINATION_STARTED",
            Self::Completed { .. } => "COORDINATION_COMPLETED",
            Self::Failed { .. } | Self::Rejected { .. } => "COORDINATION_FAILED",
            Self::Deadlock(_) => "DEADLOCK_DETECTED",
            Self::Partition { .. } => "PARTITION_DETECTED",
            Self::PartitionHealed { .. } => "PARTITION_HEALED",
        }
    }

    /// The payload that is sent on buses.
    pub fn to_entries(&self, request: Option<&CoordinationRequest>) -> Vec<Entry> {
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
            Self::Completed { id, success, state, duration, .. } => {
                add("coordination_id", id.as_str().into());
                add("success", Value::Bool(*success));
                add("final_state", (*state).into());
                let duration = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
                add("execution_duration_ms", duration.into());
            }
            Self::Failed { id, message, at } | Self::Rejected { id, message, at, .. } => {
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
        if let Self::Rejected { code, .. } = self {
            add("rejected", Value::Bool(true));
            add("code", code.as_str().into());
        }
        if let Some(saga) = request.and_then(|it| it.root.as_ref()) {
            add("hop_of", saga.as_str().into());
        }
        entries
    }
}
