//! Decides whether a starting process runs its machine's node, or is a client.
//!
//! Siblings race for the port, and the winner then locks the log. Invariants: a process whose port
//! is in use is a client only if it has evidence that its own node runs there: the lock on that
//! node's data, or an authenticated response with its id. It changes nothing in `data_dir`.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use super::remote::{Failure, Remote};
use super::{AccessError, Role, RunningNode};
use crate::consensus::raft::client::RaftClient;
use crate::consensus::raft::error::RaftError;
use crate::consensus::raft::identity::Identity;
use crate::consensus::raft::log_store::LogStore;
use crate::consensus::raft::node::RaftNode;
use crate::consensus::raft::options::RaftOptions;
use crate::consensus::raft::transport::{Network, OTHER_GENERATION, SetupError, TransportOptions};

/// How often a process checks whether its node's data is still locked.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A sibling has the port without the lock for less than this, while it starts or stops.
const PORT_PATIENCE: Duration = Duration::from_secs(2);
/// How long a starting client waits for the nodes to accept or reject it.
const GREETING_PATIENCE: Duration = Duration::from_secs(1);
/// How long a worker that cannot be a client waits for its sibling to exit. After a reload, that
/// one may have other credentials.
const RELOAD_PATIENCE: Duration = Duration::from_secs(20);

/// The options of a process's node, whichever process runs it.
pub(super) struct Options {
    pub(super) raft: RaftOptions,
    pub(super) transport: TransportOptions,
    pub(super) runtime: Handle,
}

pub(super) enum Started {
    Node(RunningNode),
    Client { remote: Arc<Remote>, takes_over: bool },
}

impl Options {
    pub(super) async fn start(&mut self, role: Role) -> Result<Started, AccessError> {
        if role == Role::Client {
            let remote = self.remote(None)?;
            return if is_refused(&remote).await {
                Err(self.client_error(&remote))
            } else {
                Ok(Started::Client { remote, takes_over: false })
            };
        }
        self.raft.check()?;
        self.check_generation().await?;
        let loopback = self.transport.listen_for(&self.raft.nodes).await;
        let started = self.start_or_join(role).await;
        let Some(loopback) = loopback else { return started };
        let own = &self.transport.own.host;
        let cause = format!("its name {own} resolves to the loopback address {loopback}");
        match started {
            Ok(Started::Node(_)) => {
                tracing::warn!(
                    "this node listens on all addresses, because {cause}; set listen to choose one"
                );
                started
            }
            Err(AccessError::Setup(SetupError::Bind { node, address, reason, is_in_use })) => {
                let reason = format!(
                    "{reason}. It needs all addresses because {cause}; set listen to choose one"
                );
                Err(SetupError::Bind { node, address, reason, is_in_use }.into())
            }
            other => other,
        }
    }

    /// Fails while a node of another generation is running, before this node's first start would
    /// close its data to that generation.
    async fn check_generation(&self) -> Result<(), AccessError> {
        if self.raft.data_dir.as_deref().is_some_and(|it| self.identity().is_current_in(it)) {
            return Ok(());
        }
        let TransportOptions { cluster, security, .. } = &self.transport;
        // Starting the node reports unusable credentials.
        let Ok(client) = RaftClient::new(cluster.clone(), security.clone()) else { return Ok(()) };
        let ask = |node| timeout(GREETING_PATIENCE, client.status(node, GREETING_PATIENCE));
        let answers = futures_util::future::join_all(self.raft.nodes.iter().map(ask)).await;
        for (node, answer) in self.raft.nodes.iter().zip(answers) {
            if matches!(answer, Ok(Err(error)) if error.to_string().contains(OTHER_GENERATION)) {
                return Err(
                    RaftError::OtherGeneration(format!("{node}: {OTHER_GENERATION}")).into()
                );
            }
        }
        Ok(())
    }

    fn identity(&self) -> Identity {
        Identity::new(self.raft.cluster.as_str(), &self.raft.node_id)
    }

    async fn start_or_join(&self, role: Role) -> Result<Started, AccessError> {
        let began = Instant::now();
        loop {
            // One that must be the node tries in any case, because the holder may be exiting.
            if role == Role::Node || !self.is_data_locked() {
                let error = match self.open().await {
                    Ok(node) => return Ok(Started::Node(node)),
                    Err(error) => error,
                };
                let is_in_use =
                    matches!(error, AccessError::Setup(SetupError::Bind { is_in_use: true, .. }));
                if !(self.is_data_locked() || is_in_use && self.responds().await) {
                    if !is_in_use || began.elapsed() >= PORT_PATIENCE {
                        return Err(error);
                    }
                    sleep(POLL_INTERVAL).await;
                    continue;
                }
                if role == Role::Node {
                    return Err(AccessError::Taken(Box::new(error)));
                }
                // The node on the port has other data, and may belong to another deployment.
                if self.is_data_free() && began.elapsed() >= PORT_PATIENCE {
                    return Err(error);
                }
            }
            let has_same_data = self.is_data_locked();
            if !has_same_data && self.has_data() {
                // The node is probably exiting.
                sleep(POLL_INTERVAL).await;
                continue;
            }
            let (remote, takes_over) = (self.remote(None)?, has_same_data && role == Role::Worker);
            if !is_refused(&remote).await {
                self.warn_if_stopped(&remote).await;
                return Ok(Started::Client { remote, takes_over });
            }
            if !takes_over || began.elapsed() >= RELOAD_PATIENCE {
                return Err(self.client_error(&remote));
            }
            sleep(POLL_INTERVAL * 4).await;
        }
    }

    /// Starts the node.
    pub(super) async fn open(&self) -> Result<RunningNode, AccessError> {
        // Bind the port first, so that the data directory is not touched if the port is in use.
        let network = Arc::new(Network::bind(self.transport.clone()).await?);
        match RaftNode::start(self.raft.clone(), network.clone()).await {
            Ok(node) => {
                network.serve(node.handler());
                Ok(RunningNode { node: Arc::new(node), network })
            }
            Err(error) => {
                network.close().await;
                Err(error.into())
            }
        }
    }

    pub(super) fn remote(&self, birth: Option<u64>) -> Result<Arc<Remote>, SetupError> {
        let network = Network::of_client(self.transport.clone(), self.runtime.clone())?;
        Ok(Arc::new(Remote::new(self.raft.clone(), network, birth)))
    }

    /// Whether `data_dir` has this node's data.
    fn has_data(&self) -> bool {
        self.raft.data_dir.as_deref().is_some_and(|it| self.identity().is_in(it))
    }

    fn is_data_locked(&self) -> bool {
        self.raft.data_dir.as_deref().is_some_and(LogStore::is_open) && self.has_data()
    }

    pub(super) fn is_data_free(&self) -> bool {
        !self.raft.data_dir.as_deref().is_some_and(LogStore::is_open) && self.has_data()
    }

    /// Whether the node responds at its address.
    async fn responds(&self) -> bool {
        let TransportOptions { cluster, security, own, .. } = &self.transport;
        let Ok(client) = RaftClient::new(cluster.clone(), security.clone()) else { return false };
        let status = timeout(PORT_PATIENCE, client.status(own, PORT_PATIENCE)).await;
        matches!(status, Ok(Ok(status)) if status.node_id == own.id)
    }

    async fn warn_if_stopped(&self, remote: &Remote) {
        if let Ok(Ok(status)) = timeout(GREETING_PATIENCE, remote.greet(&self.transport.own)).await
            && let Some(reason) = status.trouble.filter(|_| status.state == "shutdown")
        {
            super::report_stopped(&self.raft.node_id, &reason);
        }
    }

    fn client_error(&self, remote: &Remote) -> AccessError {
        let (cluster, failures) = (self.raft.cluster.to_string(), remote.failures());
        AccessError::Refused { cluster, failures }
    }
}

/// Whether some node rejects the client, and none accepts it. Unreachable nodes do not count.
async fn is_refused(remote: &Remote) -> bool {
    let failures = timeout(GREETING_PATIENCE, remote.obstacles()).await.unwrap_or_default();
    failures.iter().any(|it| !matches!(it, Failure::Unavailable(_)))
}
