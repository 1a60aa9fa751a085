//! Converts a node's arguments, errors and results.
//!
//! Invariant: no message contains a secret.

use std::path::PathBuf;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString};
use unanimity::cluster::ClusterError;
use unanimity::consensus::raft::transport::{
    PeerAddress, Secrets, Security, SetupError, TlsFiles, TransportCounts,
};
use unanimity::consensus::raft::{AccessError, MemberStatus, RaftError, RaftStatus, Role};
use unanimity::model::ids::{ClusterId, CoordinationId};
use unanimity::model::outcome::Decision;
use unanimity::protocol::replica::StandingDecision;

use crate::errors::{self, Raise};
use crate::values::convert::from_value;

/// An error that is converted to a Python exception later.
pub(super) struct NodeError {
    class: &'static str,
    code: &'static str,
    message: String,
}

impl NodeError {
    pub(super) fn new(class: &'static str, code: &'static str, message: impl ToString) -> Self {
        Self { class, code, message: message.to_string() }
    }

    pub(super) fn closed(message: String) -> Self {
        Self::new("ServiceClosed", "service.closed", message)
    }

    pub(super) fn internal(words: String) -> Self {
        Self::new("InternalError", "internal", words)
    }
}

impl Raise for NodeError {
    fn raised(&self, py: Python<'_>) -> PyErr {
        errors::exception(py, self.class, &self.message, &[("code", self.code)])
    }
}

impl From<ClusterError> for NodeError {
    fn from(error: ClusterError) -> Self {
        let (class, code) = match error {
            ClusterError::NoQuorum { .. } | ClusterError::Behind { .. } => {
                ("NoQuorum", "consensus.no_quorum")
            }
            ClusterError::Unknown { .. } => ("ConsensusError", "consensus.unknown"),
            ClusterError::Stopped { .. } => ("ConsensusError", "consensus.stopped"),
            ClusterError::Closed => ("ServiceClosed", "service.closed"),
            _ => ("ConsensusError", "consensus.failed"),
        };
        Self::new(class, code, error)
    }
}

impl From<RaftError> for NodeError {
    fn from(error: RaftError) -> Self {
        let (class, code) = match error {
            RaftError::Config(_) => ("ConfigError", "config.invalid"),
            RaftError::Data { .. } => ("ConfigError", "config.data_dir"),
            RaftError::OtherGeneration(_) => ("JournalError", "journal.older_process"),
            RaftError::Io { .. } => ("ConsensusError", "consensus.disk"),
            RaftError::Membership(_) => ("ConsensusError", "consensus.membership"),
            RaftError::NoAnswer(_) => ("ConsensusError", "consensus.unknown"),
            RaftError::Stopped(_) => ("ConsensusError", "consensus.stopped"),
            _ => ("ConsensusError", "consensus.failed"),
        };
        Self::new(class, code, error)
    }
}

/// What to do if a process needs a node, but is not the one that runs it.
pub(super) const NEEDS_NODE_HINT: &str = "If the cluster stores the journal or the locks, only the \
    process that runs a node can use it, so a web server can have only one worker, and cannot \
    reload gracefully. To run several workers, keep the journal in PostgreSQL (set `journal`, see \
    `unanimity move`) and the locks there or in ZooKeeper; or give each process a separate \
    node_id, port and data_dir";

impl From<AccessError> for NodeError {
    fn from(error: AccessError) -> Self {
        match error {
            AccessError::Setup(error) => error.into(),
            AccessError::Raft(error) => error.into(),
            AccessError::Taken(error) => {
                let error = Self::from(*error);
                let message = format!(
                    "{}. Another process, such as a web worker, already runs this node. \
                     {NEEDS_NODE_HINT}",
                    error.message
                );
                Self { message, ..error }
            }
            AccessError::Refused { .. } => Self::new("ConsensusError", "consensus.refused", error),
        }
    }
}

pub(super) fn role(py: Python<'_>, name: &str) -> PyResult<Role> {
    Ok(match name {
        "node" => Role::Node,
        "worker" => Role::Worker,
        "command" => Role::Command,
        "client" => Role::Client,
        other => return Err(errors::config(py, format!("unknown role {other:?}"))),
    })
}

impl From<SetupError> for NodeError {
    fn from(error: SetupError) -> Self {
        let code = match error {
            SetupError::Bind { .. } => "config.address",
            SetupError::Tls { .. } | SetupError::TlsName(_) => "config.tls",
            SetupError::Secret { .. } => "config.secret",
            SetupError::Exposed(_) => "config.insecure",
            _ => "config.invalid",
        };
        Self::new("ConfigError", code, error)
    }
}

pub(super) fn address(py: Python<'_>, node: &str) -> PyResult<PeerAddress> {
    node.parse::<PeerAddress>().map_err(|error| errors::config(py, error))
}

pub(super) fn addresses(py: Python<'_>, nodes: &[String]) -> PyResult<Vec<PeerAddress>> {
    if nodes.is_empty() {
        return Err(errors::config(py, "cluster_nodes is empty; it must list at least this node"));
    }
    nodes.iter().map(|node| address(py, node)).collect()
}

/// Parses a host and port.
pub(super) fn host_port(py: Python<'_>, listen: &str) -> PyResult<(String, u16)> {
    let address = address(py, listen)?;
    Ok((address.host, address.port))
}

/// Validates a cluster name.
pub(super) fn cluster(py: Python<'_>, name: &str) -> PyResult<ClusterId> {
    if name.contains(char::is_control) {
        return Err(errors::config(py, "the cluster name must not contain control characters"));
    }
    ClusterId::new(name)
        .map_err(|error| errors::config(py, format!("invalid cluster name {name:?}: {error}")))
}

/// The TLS files (certificate, key and CA), a secret, a secret file, and whether the node may run
/// without any of them.
pub(super) type SecurityParts =
    (Option<(PathBuf, PathBuf, PathBuf)>, Option<Vec<u8>>, Option<PathBuf>, bool);

pub(super) fn security(py: Python<'_>, parts: SecurityParts) -> PyResult<Security> {
    Ok(match parts {
        (Some((certificate, key, authority)), ..) => {
            Security::Tls(TlsFiles { certificate, key, authority })
        }
        (None, Some(secret), ..) => {
            let secrets = Secrets::new(&secret);
            Security::Secret(secrets.ok_or_else(|| errors::config(py, "secret is too short"))?)
        }
        (None, None, Some(file), _) => Security::SecretFile(file),
        (None, None, None, trusted) => Security::Open { trusted },
    })
}

pub(super) fn id(object: &Bound<'_, PyAny>) -> PyResult<CoordinationId> {
    let text = text(object, "coordination_id")?;
    crate::service::coordinator::checked_id(object.py(), text.to_str()?)
}

pub(super) fn decision(object: &Bound<'_, PyAny>) -> PyResult<Decision> {
    let text = text(object, "decision")?;
    let text = text.to_str()?;
    Decision::parse(text).ok_or_else(|| {
        let message = format!("decision must be \"COMMIT\" or \"ABORT\", got {text:?}");
        errors::invalid(object.py(), message)
    })
}

fn text<'a, 'py>(object: &'a Bound<'py, PyAny>, what: &str) -> PyResult<&'a Bound<'py, PyString>> {
    object.cast::<PyString>().map_err(|_| {
        let kind = object.get_type().name().map_or_else(|_| "?".into(), |name| name.to_string());
        pyo3::exceptions::PyTypeError::new_err(format!("{what} must be a str, got {kind}"))
    })
}

/// Builds the dict for `get_consensus_status`, with the time as a number.
pub(super) fn standing(py: Python<'_>, standing: &StandingDecision) -> PyResult<Py<PyAny>> {
    let dict = PyDict::new(py);
    dict.set_item("decision", standing.decision.as_str())?;
    dict.set_item("evidence", from_value(py, &standing.evidence)?)?;
    dict.set_item("term", standing.term)?;
    dict.set_item("index", standing.index)?;
    dict.set_item("decided_at", standing.decided_at.0)?;
    Ok(dict.into_any().unbind())
}

/// The cluster's status, as seen by a node. A client has no transport counters.
pub(super) fn status(
    py: Python<'_>,
    status: &RaftStatus,
    counts: Option<TransportCounts>,
) -> PyResult<Py<PyAny>> {
    let dict = PyDict::new(py);
    dict.set_item("node_id", &status.node_id)?;
    dict.set_item("state", &status.state)?;
    dict.set_item("term", status.term)?;
    dict.set_item("voted_for", &status.voted_for)?;
    dict.set_item("leader_id", &status.leader)?;
    dict.set_item("commit_index", status.commit_index)?;
    dict.set_item("last_applied", status.last_applied)?;
    dict.set_item("members", members(py, &status.members)?)?;
    dict.set_item("trouble", &status.trouble)?;
    dict.set_item("listens", &status.listens)?;
    dict.set_item("without_journal", &status.without_journal)?;
    if let Some(counts) = counts {
        dict.set_item("connections", counts.connections)?;
        dict.set_item("refused", counts.refused)?;
        dict.set_item("garbage", counts.garbage)?;
        dict.set_item("crowded", counts.crowded)?;
        dict.set_item("unfinished", counts.unfinished)?;
        dict.set_item("calls_refused", counts.calls_refused)?;
    }
    Ok(dict.into_any().unbind())
}

fn members<'py>(py: Python<'py>, members: &[MemberStatus]) -> PyResult<Bound<'py, PyList>> {
    let list = PyList::empty(py);
    for member in members {
        let one = PyDict::new(py);
        one.set_item("id", &member.node.id)?;
        one.set_item("address", member.node.host_port())?;
        one.set_item("role", if member.is_voter { "voter" } else { "learner" })?;
        one.set_item("lag", member.lag)?;
        one.set_item("trouble", &member.trouble)?;
        list.append(one)?;
    }
    Ok(list)
}

/// The term, vote, commit index, last applied index, state and leader.
pub(super) type Facts = (u64, Option<String>, u64, u64, String, Option<String>);

/// The values of a running node's properties.
pub(super) fn facts(status: RaftStatus) -> Facts {
    let RaftStatus { term, voted_for, commit_index, last_applied, state, leader, .. } = status;
    (term, voted_for, commit_index, last_applied, state, leader)
}

/// The `LogEntry` fields for each decision.
pub(super) fn recent(py: Python<'_>, status: &RaftStatus) -> PyResult<Py<PyAny>> {
    let list = PyList::empty(py);
    for (id, made) in &status.decisions {
        let evidence = from_value(py, &made.evidence)?;
        let (decision, at) = (made.decision.as_str(), made.decided_at.0);
        list.append((made.term, made.index, id.as_str(), decision, evidence, at))?;
    }
    Ok(list.into_any().unbind())
}
