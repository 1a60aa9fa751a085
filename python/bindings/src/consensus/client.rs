//! The cluster client, which reads a node's status and requests membership changes.
//!
//! Every method returns immediately, and delivers its result through a future.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::PyBytes;
use unanimity::consensus::raft::transport::{PeerAddress, TransportError};
use unanimity::consensus::raft::{Change, ClientError, ClusterNodes, RaftClient as Client};

use super::convert::{self, NodeError};
use super::spawn_to_future;
use crate::errors;
use crate::errors::Raise;
use crate::threading::bridge::Bridge;
use crate::threading::futures::none;
use crate::threading::runtime;

/// Calls a cluster's nodes.
#[pyclass(frozen)]
pub(crate) struct RaftClient(Arc<Client>);

impl RaftClient {
    /// Returns a blocking handle to the cluster with these nodes.
    pub(crate) fn cluster_of(&self, py: Python<'_>, nodes: &[String]) -> PyResult<ClusterNodes> {
        let (nodes, runtime) = (convert::addresses(py, nodes)?, runtime::handle(None)?);
        Ok(ClusterNodes::new(Arc::clone(&self.0), nodes, runtime))
    }
}

#[pymethods]
impl RaftClient {
    /// `security` is the same as for `RaftNode`.
    #[new]
    fn new(
        py: Python<'_>,
        cluster: Option<String>,
        security: convert::SecurityParts,
    ) -> PyResult<Self> {
        let security = convert::security(py, security)?;
        let client = Client::new(cluster, security);
        Ok(Self(Arc::new(client.map_err(|error| NodeError::from(error).raised(py))?)))
    }

    /// Reads the cluster's status from a node, and completes the future with a dict. `at` is the
    /// node and the timeout in seconds.
    fn status(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        at: (String, f64),
    ) -> PyResult<()> {
        let (at, timeout) = (convert::address(py, &at.0)?, timeout(py, at.1)?);
        let client = Arc::clone(&self.0);
        let call = async move { client.status(&at, timeout).await };
        spawn_to_future(bridge, future, call, |py, status| convert::status(py, &status, None))
    }

    /// Backs up the cluster's state, and completes the future with the bytes. If `file` is given,
    /// it must exist, and the backup is written there instead. The timeout applies to each part.
    fn backup(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        at: (String, f64),
        file: Option<PathBuf>,
    ) -> PyResult<()> {
        let (at, timeout) = (convert::address(py, &at.0)?, timeout(py, at.1)?);
        let client = Arc::clone(&self.0);
        let call = async move { backup(&client, &at, timeout, file).await };
        spawn_to_future(bridge, future, call, |py, bytes: Vec<u8>| {
            Ok(PyBytes::new(py, &bytes).into_any().unbind())
        })
    }

    /// Requests a change ("add", "remove" or "transfer"), and completes the future when it is done.
    fn change(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        at: (String, f64),
        what: (&str, String),
    ) -> PyResult<()> {
        let (at, timeout) = (convert::address(py, &at.0)?, timeout(py, at.1)?);
        let change = match what {
            ("add", node) => Change::Add(convert::address(py, &node)?),
            ("remove", id) => Change::Remove(id),
            (_, id) => Change::Transfer(id),
        };
        let client = Arc::clone(&self.0);
        let call = async move { client.change(&at, change, timeout).await };
        spawn_to_future(bridge, future, call, none)
    }
}

async fn backup(
    client: &Client,
    at: &PeerAddress,
    timeout: Duration,
    file: Option<PathBuf>,
) -> Result<Vec<u8>, ClientError> {
    let mut bytes = Vec::new();
    if let Some(file) = file {
        let mut file = File::options().write(true).truncate(true).open(file)?;
        client.backup(at, timeout, &mut file).await?;
        file.sync_all()?;
    } else {
        client.backup(at, timeout, &mut bytes).await?;
    }
    Ok(bytes)
}

fn timeout(py: Python<'_>, seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds)
        .map_err(|_| errors::config(py, "timeout must be a non-negative number of seconds"))
}

impl From<ClientError> for NodeError {
    fn from(failed: ClientError) -> Self {
        let code = match &failed {
            ClientError::Cluster(_) | ClientError::Write(_) => None,
            ClientError::Transport(TransportError::Unreachable(_)) => Some("consensus.unreachable"),
            ClientError::Transport(TransportError::Refused(_)) => Some("consensus.refused"),
            _ => Some("consensus.unknown"),
        };
        match (failed, code) {
            (ClientError::Cluster(error), _) => error.into(),
            (other, code) => Self::new("ConsensusError", code.unwrap_or("consensus.failed"), other),
        }
    }
}
