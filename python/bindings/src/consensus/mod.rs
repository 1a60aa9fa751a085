//! The Python class for a Raft node.
//!
//! `convert` converts values, `node` opens and closes the node, and `backup` saves and restores a
//! cluster's state. Invariants: every method returns immediately, and delivers its result through a
//! future. A forked child can use an inherited node only if its parent had not started it.

pub(crate) mod backup;
mod client;
mod convert;
mod node;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};
use unanimity::base::reply::Reply;
use unanimity::base::tasks::SpawnBoxed;
use unanimity::cluster::{ClusterError, ReplicatedLog};
use unanimity::consensus::raft::transport::{PeerAddress, TransportOptions};
use unanimity::consensus::raft::{self, Change, ClusterAccess, RaftOptions, RaftStatus};
use unanimity::observe::metrics::Sample;
use unanimity::protocol::replica::StandingDecision;

use crate::errors;
use crate::errors::Raise;
use crate::observe::metric_values::NodeSource;
use crate::observe::{alert_inputs, metric_values};
use crate::threading::bridge::Bridge;
use crate::threading::futures::{made, none, plain};
use crate::threading::runtime;
use crate::values::convert::value_or;

pub(crate) use client::RaftClient;
use convert::NodeError;
pub(crate) use node::Node;

type Outcome = Result<Option<Arc<StandingDecision>>, ClusterError>;

/// A cluster node. It may be used from any event loop.
#[pyclass(frozen)]
pub(crate) struct RaftNode {
    node: Arc<Node>,
    /// The fork count and the id of the process that has started it.
    owner: OnceLock<(u64, u32)>,
}

#[pymethods]
impl RaftNode {
    /// `names` is the cluster name and the node id, which is empty for a client.
    /// `times` is the election timeout and heartbeat
    /// interval, in milliseconds. `security` is the TLS files, a secret, a secret file, and whether
    /// the node may run without any of them.
    #[new]
    #[expect(clippy::too_many_arguments, reason = "mirrors the Python constructor")]
    fn new(
        py: Python<'_>,
        names: (String, String),
        cluster_nodes: Vec<String>,
        times: (u64, u64),
        log_compaction_threshold: u64,
        data_dir: Option<PathBuf>,
        security: convert::SecurityParts,
        listen: Option<&str>,
    ) -> PyResult<Self> {
        let nodes = convert::addresses(py, &cluster_nodes)?;
        let own = nodes.iter().find(|node| node.id == names.1 || names.1.is_empty()).cloned();
        let own = own.ok_or_else(|| errors::config(py, "node_id is not in cluster_nodes"))?;
        let mut raft = RaftOptions::new(convert::cluster(py, &names.0)?, &names.1, nodes);
        raft.election_timeout = Duration::from_millis(times.0);
        raft.heartbeat_interval = Duration::from_millis(times.1);
        raft.log_compaction_threshold = log_compaction_threshold;
        raft.data_dir = data_dir;
        let mut transport = TransportOptions::new(own, convert::security(py, security)?);
        transport.cluster = Some(names.0);
        transport.listen = listen.map(|listen| convert::host_port(py, listen)).transpose()?;
        // The leader must reconnect to a restarted node before that node starts an election.
        transport.reconnect_max = raft.heartbeat_interval.min(transport.reconnect_max);
        Ok(Self { node: Arc::new(Node::new(raft, transport)), owner: OnceLock::new() })
    }

    /// Raises the errors of the start that do not depend on the port, the log or other nodes.
    fn check(&self, py: Python<'_>) -> PyResult<()> {
        self.node.check().map_err(|error| error.raised(py))
    }

    /// Starts the node or a client on a separate thread, then completes the future.
    fn start(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        role: &str,
    ) -> PyResult<()> {
        self.check_process(py)?;
        let role = convert::role(py, role)?;
        self.owner.get_or_init(|| (runtime::forks(), std::process::id()));
        runtime::keep_node(&self.node);
        let (node, runtime) = (Arc::clone(&self.node), runtime::handle(None)?);
        spawn_completing("unanimity-start", bridge, future, move || node.start(&runtime, role))
    }

    /// Whether the node has been started and not closed.
    fn is_running(&self, py: Python<'_>) -> PyResult<bool> {
        self.check_process(py)?;
        Ok(self.node.is_running())
    }

    /// Whether this process sends its calls to the nodes of other processes.
    fn is_client(&self, py: Python<'_>) -> PyResult<bool> {
        self.check_process(py)?;
        Ok(self.node.running().is_ok_and(|it| it.is_client()))
    }

    /// Closes the node on a separate thread, then completes the future.
    fn close(&self, py: Python<'_>, bridge: &Bound<'_, Bridge>, future: Py<PyAny>) -> PyResult<()> {
        self.check_process(py)?;
        runtime::forget_node(&self.node);
        let (node, runtime) = (Arc::clone(&self.node), runtime::handle(None)?);
        spawn_completing("unanimity-close", bridge, future, move || {
            node.close(&runtime);
            Ok(())
        })
    }

    /// Completes the future once this node is a member, or immediately if no cluster has formed
    /// without it. With `needs_node`, it fails if this process is or would become a client.
    fn admitted(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        needs_node: bool,
    ) -> PyResult<()> {
        if needs_node {
            self.local(py)?;
        }
        let running = self.running(py)?;
        let call = async move { running.admit(needs_node).await };
        spawn_to_future(bridge, future, call, none)
    }

    /// Proposes a decision, and completes the future with whether it is the final one.
    fn propose(
        &self,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        id: &Bound<'_, PyAny>,
        decision: &Bound<'_, PyAny>,
        evidence: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let py = evidence.py();
        let running = self.running(py)?;
        let id = convert::id(id)?;
        let decision = convert::decision(decision)?;
        let evidence = value_or(evidence, "evidence", |it| errors::invalid(py, it))?;
        let shared = Arc::clone(&bridge.get().shared);
        let reply = Reply::new(move |answer: Outcome| {
            let is_final = match answer {
                Ok(standing) => Ok(standing.is_some_and(|it| it.decision == decision)),
                // The contract requires false for a proposal that gets no majority or no response.
                Err(
                    ClusterError::NoQuorum { .. }
                    | ClusterError::Behind { .. }
                    | ClusterError::Unknown { .. },
                ) => Ok(false),
                Err(error) => Err(NodeError::from(error)),
            };
            shared.complete(future, made(is_final, plain::<bool>));
        });
        running.decide(id, decision, evidence, reply);
        Ok(())
    }

    /// Reads the final decision, and completes the future with a dict or None.
    fn read(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        id: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let running = self.running(py)?;
        let id = convert::id(id)?;
        let shared = Arc::clone(&bridge.get().shared);
        running.decision(
            id,
            Reply::new(move |found: Outcome| {
                let found = found.map_err(NodeError::from);
                shared.complete(
                    future,
                    made(found, |py, standing: Option<Arc<StandingDecision>>| {
                        standing.map_or_else(|| Ok(py.None()), |one| convert::standing(py, &one))
                    }),
                );
            }),
        );
        Ok(())
    }

    /// Adds a node. The future completes when the node is a voter.
    fn add_node(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        node: String,
    ) -> PyResult<()> {
        let address = convert::address(py, &node)?;
        self.change(py, bridge, future, Change::Add(address))
    }

    /// Removes a node. The future completes when the node is no longer a member.
    fn remove_node(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        node_id: String,
    ) -> PyResult<()> {
        self.change(py, bridge, future, Change::Remove(node_id))
    }

    /// Transfers leadership. The future completes when the target node is the leader.
    fn transfer_leadership(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        node_id: String,
    ) -> PyResult<()> {
        self.change(py, bridge, future, Change::Transfer(node_id))
    }

    /// Completes the future with a dict of the cluster's status, as seen by this node.
    fn status(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let running = self.running(py)?;
        let call = async move {
            let counts = running.local().map(|it| it.network.counts());
            Ok::<_, NodeError>((running.status().await, counts))
        };
        spawn_to_future(bridge, future, call, |py, (it, counts)| convert::status(py, &it, counts))
    }

    /// The term, vote, commit index, last applied index, state and leader. Does not call another
    /// node.
    fn facts(&self, py: Python<'_>) -> PyResult<convert::Facts> {
        self.check_process(py)?;
        Ok(match self.node.running() {
            Ok(running) => convert::facts(running.status_now()),
            Err(_) => {
                let state = if self.node.is_closed() { "shutdown" } else { "follower" };
                (0, None, 0, 0, state.to_owned(), None)
            }
        })
    }

    /// The node's metrics, which are empty unless it is running. May be called from any thread.
    fn numbers<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        let mut samples = Vec::new();
        if self.parent().is_none()
            && let Ok(running) = self.node.running()
        {
            metric_values::of_node(&running.status_now(), &mut samples);
            metric_values::of_certificates(&mut samples);
        }
        metric_values::to_python(py, &samples)
    }

    /// The alert rule inputs for a node that has no service.
    fn read_alerts<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyDict>> {
        let status = self.running(py)?.status_now();
        let dict = alert_inputs::node_reading(py, &members_gone(&status))?;
        let lost = status.trouble.is_some().then(|| (&status.node_id, status.unreachable()));
        dict.set_item("lost_majority", lost)?;
        Ok(dict)
    }

    /// The most recent decisions, as `LogEntry` fields.
    fn recent_decisions(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.check_process(py)?;
        match self.node.running() {
            Ok(running) => convert::recent(py, &running.status_now()),
            Err(_) => Ok(PyList::empty(py).into_any().unbind()),
        }
    }
}

impl RaftNode {
    fn check_process(&self, py: Python<'_>) -> PyResult<()> {
        self.parent().map_or(Ok(()), |pid| runtime::check_process(py, "this node", pid))
    }

    /// The process that has started the node, if this one was forked from it afterwards.
    fn parent(&self) -> Option<u32> {
        self.owner.get().filter(|(forks, _)| *forks != runtime::forks()).map(|(_, pid)| *pid)
    }

    /// The node in this process.
    fn local(&self, py: Python<'_>) -> PyResult<Arc<raft::RaftNode>> {
        let node = self.running(py)?.local().map(|it| Arc::clone(&it.node));
        node.ok_or_else(|| {
            let hint = convert::NEEDS_NODE_HINT;
            errors::config(py, format!("this process is only a client of the cluster. {hint}"))
        })
    }

    /// The replicated log, for locks and journals.
    pub(crate) fn log(&self, py: Python<'_>) -> PyResult<Arc<dyn ReplicatedLog>> {
        Ok(self.local(py)? as _)
    }

    fn running(&self, py: Python<'_>) -> PyResult<Arc<ClusterAccess>> {
        self.check_process(py)?;
        self.node.running().map_err(|error| error.raised(py))
    }

    fn change(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        change: Change,
    ) -> PyResult<()> {
        let node = self.local(py)?;
        let call = async move { node::change(&node, change).await };
        spawn_to_future(bridge, future, call, none)
    }
}

/// Runs a call on the runtime, and completes the future with its result, converted by `make`.
fn spawn_to_future<T: Send + 'static, E: Into<NodeError>>(
    bridge: &Bound<'_, Bridge>,
    future: Py<PyAny>,
    call: impl Future<Output = Result<T, E>> + Send + 'static,
    make: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
) -> PyResult<()> {
    let shared = Arc::clone(&bridge.get().shared);
    runtime::handle(None)?.spawn_boxed(async move {
        let result: Result<T, NodeError> = call.await.map_err(Into::into);
        shared.complete(future, made(result, make));
    });
    Ok(())
}

fn spawn_completing(
    name: &str,
    bridge: &Bound<'_, Bridge>,
    future: Py<PyAny>,
    work: impl FnOnce() -> Result<(), NodeError> + Send + 'static,
) -> PyResult<()> {
    let shared = Arc::clone(&bridge.get().shared);
    runtime::spawn(name, move || {
        let done =
            errors::catch_panic(work).unwrap_or_else(|message| Err(NodeError::internal(message)));
        shared.complete(future, made(done, none));
    })
}

/// The running node or client, if `object` is one of this package's nodes.
pub(crate) fn access_of(object: &Bound<'_, PyAny>) -> PyResult<Option<Arc<ClusterAccess>>> {
    let Ok(own_node) = object.cast::<RaftNode>() else { return Ok(None) };
    own_node.get().running(object.py()).map(Some)
}

/// Returns the source of metrics for one of this package's nodes, or `None` for a user's service.
pub(crate) fn source_of(object: Option<&Bound<'_, PyAny>>) -> Option<Box<dyn NodeSource>> {
    let own_node = object?.cast::<RaftNode>().ok()?.get();
    Some(Box::new(StatusReader { node: Arc::clone(&own_node.node), pid: std::process::id() }))
}

struct StatusReader {
    node: Arc<Node>,
    pid: u32,
}

impl StatusReader {
    /// `None` while the node is not running.
    fn status(&self) -> Option<RaftStatus> {
        let running = (self.pid == std::process::id()).then(|| self.node.running().ok())??;
        Some(running.status_now())
    }
}

impl NodeSource for StatusReader {
    fn add_samples(&self, samples: &mut Vec<Sample>) {
        if let Some(status) = self.status() {
            metric_values::of_node(&status, samples);
        }
    }

    fn members_gone(&self) -> Vec<String> {
        self.status().as_ref().map_or_default(members_gone)
    }
}

/// Only the leader knows, because other nodes rarely call their peers.
fn members_gone(status: &RaftStatus) -> Vec<String> {
    if status.state == "leader" { status.unreachable() } else { Vec::new() }
}

/// Parses each node into its id and address, for validating a node list.
#[pyfunction]
pub(crate) fn node_addresses(
    py: Python<'_>,
    nodes: Vec<String>,
) -> PyResult<Vec<(String, String)>> {
    let known = convert::addresses(py, &nodes)?;
    let pair = |node: PeerAddress| (node.id.clone(), node.host_port());
    Ok(known.into_iter().map(pair).collect())
}
