//! Opens and closes a node, or the client that stands in for it, on the package's runtime.
//!
//! Invariants: the node is opened once, and concurrent callers wait for that. After a failure, it
//! can be opened again. A closed node stays closed, and its port and data directory are released.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use unanimity::base::sync::lock;
use unanimity::consensus::raft::transport::{Client, Network, TransportOptions};
use unanimity::consensus::raft::{Change, ClusterAccess, RaftError, RaftNode, RaftOptions, Role};

use super::convert::NodeError;

/// How long interpreter shutdown waits for a node to leave its cluster.
const EXIT_WAIT: Duration = Duration::from_secs(2);

enum State {
    New,
    Running(Arc<ClusterAccess>),
    Closed,
}

/// A node throughout its lifecycle, from before it is opened until after it is closed.
pub(crate) struct Node {
    raft: RaftOptions,
    transport: TransportOptions,
    state: Mutex<State>,
    /// Held while the node is being opened or closed.
    lifecycle: Mutex<()>,
}

impl Node {
    pub(super) fn new(raft: RaftOptions, transport: TransportOptions) -> Self {
        Self { raft, transport, state: Mutex::new(State::New), lifecycle: Mutex::new(()) }
    }

    /// Rejects the options that the start would reject, without opening a port or the log.
    pub(super) fn check(&self) -> Result<(), NodeError> {
        if self.raft.node_id.is_empty() {
            return Ok(Client::new(None, self.transport.security.clone()).map(drop)?);
        }
        self.raft.check()?;
        Ok(Network::check(&self.transport)?)
    }

    /// Returns the running node, or an error if it has not been started or is closed.
    pub(super) fn running(&self) -> Result<Arc<ClusterAccess>, NodeError> {
        let id = &self.raft.node_id;
        match &*lock(&self.state) {
            State::Running(running) => Ok(Arc::clone(running)),
            State::New => Err(NodeError::closed(format!("node {id} is not started"))),
            State::Closed => Err(NodeError::closed(format!("node {id} is closed"))),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        matches!(*lock(&self.state), State::Running(_))
    }

    pub(super) fn is_closed(&self) -> bool {
        matches!(*lock(&self.state), State::Closed)
    }

    /// Opens the node, or waits until another thread has opened it. Blocks.
    pub(super) fn start(&self, runtime: &Handle, role: Role) -> Result<(), NodeError> {
        let _lifecycle = lock(&self.lifecycle);
        if !matches!(*lock(&self.state), State::New) {
            return self.running().map(drop);
        }
        let starting = ClusterAccess::start(self.raft.clone(), self.transport.clone(), role);
        let running = runtime.block_on(starting)?;
        *lock(&self.state) = State::Running(running);
        Ok(())
    }

    /// Closes the node. Blocks.
    pub(super) fn close(&self, runtime: &Handle) {
        let _lifecycle = lock(&self.lifecycle);
        let state = std::mem::replace(&mut *lock(&self.state), State::Closed);
        if let State::Running(running) = state {
            runtime.block_on(running.close());
        }
    }

    /// Like [`Node::close`], but with a timeout, for use at interpreter exit.
    pub(crate) fn close_at_exit(&self, runtime: &Handle) {
        if let Ok(running) = self.running() {
            let closing = async { tokio::time::timeout(EXIT_WAIT, running.close()).await };
            // If this times out, the other nodes notice that this one has stopped responding.
            let _ = runtime.block_on(closing);
        }
    }
}

pub(super) async fn change(node: &RaftNode, change: Change) -> Result<(), NodeError> {
    node.change(change).await.map_err(|error| match error {
        RaftError::NoAnswer(_) => classify_no_response(node, &error),
        RaftError::Membership(_) if node.status_now().trouble.is_some() => {
            NodeError::new("NoQuorum", "consensus.no_quorum", error)
        }
        other => other.into(),
    })
}

/// Classifies a change that got no response, based on this node's state.
fn classify_no_response(node: &RaftNode, error: &RaftError) -> NodeError {
    let status = node.status_now();
    let (class, code) = match (status.trouble, status.leader) {
        (Some(_), _) => ("NoQuorum", "consensus.no_quorum"),
        (None, None) => ("NotLeader", "consensus.not_leader"),
        (None, Some(_)) => ("ConsensusError", "consensus.unknown"),
    };
    NodeError::new(class, code, error)
}
