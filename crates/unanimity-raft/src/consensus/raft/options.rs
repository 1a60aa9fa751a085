//! Node options and their validation.

use std::path::PathBuf;
use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use super::error::RaftError;
use super::transport::PeerAddress;
use super::types::number;
use crate::model::ids::ClusterId;

/// The minimum session lease. A shorter one could expire on a slow machine.
const LEASE_MIN: Duration = Duration::from_secs(5);
/// The maximum number of entries that openraft sends per request. It matters only for nearly empty
/// entries, because the log store also limits the bytes.
const PAYLOAD_ENTRIES_MAX: u64 = 256;

/// Node options.
#[derive(Clone, Debug)]
pub struct RaftOptions {
    /// The cluster's name. Data and peers from other clusters are rejected.
    pub cluster: ClusterId,
    /// This node's id.
    pub node_id: String,
    /// The nodes that bootstrap the cluster, or through which this node finds it. Includes this
    /// node.
    pub nodes: Vec<PeerAddress>,
    /// A node starts an election after not hearing from the leader for 1 to 1.4 times this long.
    pub election_timeout: Duration,
    /// How often an idle leader sends a heartbeat.
    pub heartbeat_interval: Duration,
    /// The node's data directory. `None` keeps the data in memory.
    pub data_dir: Option<PathBuf>,
    /// The log is compacted into a snapshot after this many entries.
    pub log_compaction_threshold: u64,
    /// The log is also compacted when its proposals exceed this many bytes.
    pub log_bytes_max: usize,
    /// How long the session of an unresponsive process lasts. `None` means three election timeouts,
    /// but at least 5 seconds.
    pub lease: Option<Duration>,
}

impl RaftOptions {
    /// Creates options with the documented defaults.
    pub fn new(cluster: ClusterId, node_id: &str, nodes: Vec<PeerAddress>) -> Self {
        Self {
            cluster,
            node_id: node_id.to_owned(),
            nodes,
            election_timeout: Duration::from_secs(5),
            heartbeat_interval: Duration::from_secs(1),
            data_dir: None,
            log_compaction_threshold: 10_000,
            log_bytes_max: 16 << 20,
            lease: None,
        }
    }

    /// Validates the options.
    pub fn check(&self) -> Result<(), RaftError> {
        let wrong = |reason: String| Err(RaftError::Config(reason));
        for (index, node) in self.nodes.iter().enumerate() {
            let others = &self.nodes[..index];
            if others.iter().any(|other| other.id == node.id) {
                return wrong(format!("cluster_nodes lists node {} twice", node.id));
            }
            let has_same_address =
                |other: &&PeerAddress| other.host == node.host && other.port == node.port;
            if let Some(other) = others.iter().find(has_same_address) {
                let (one, two) = (&other.id, &node.id);
                return wrong(format!(
                    "nodes {one} and {two} in cluster_nodes have the same address"
                ));
            }
            if let Some(other) = others.iter().find(|other| number(&other.id) == number(&node.id)) {
                let (one, two) = (&other.id, &node.id);
                return wrong(format!(
                    "node ids {one} and {two} hash to the same number; rename one of them"
                ));
            }
        }
        if !self.nodes.iter().any(|node| node.id == self.node_id) {
            let known: Vec<_> = self.nodes.iter().map(|node| node.id.as_str()).collect();
            let known = known.join(", ");
            return wrong(format!("node_id {} is not in cluster_nodes: {known}", self.node_id));
        }
        if self.heartbeat_interval.is_zero() || self.heartbeat_interval * 2 > self.election_timeout
        {
            let (beat, timeout) = (self.heartbeat_interval, self.election_timeout);
            return wrong(format!(
                "heartbeat_interval_ms must be greater than zero and at most half of \
                 election_timeout_ms ({timeout:?}), got {beat:?}"
            ));
        }
        if self.log_compaction_threshold == 0 {
            return wrong("log_compaction_threshold must be at least 1, got 0".to_owned());
        }
        Ok(())
    }

    pub(in crate::consensus::raft) fn lease(&self) -> Duration {
        self.lease.unwrap_or_else(|| LEASE_MIN.max(self.election_timeout * 3))
    }

    /// Builds openraft's configuration. Its followers wait for the leader lease, which is its
    /// maximum election timeout, and then for their own timeout. The two add up to
    /// `election_timeout`.
    pub(super) fn openraft(&self) -> Result<Config, RaftError> {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let entries_kept = (self.log_compaction_threshold / 4).min(1_000);
        let config = Config {
            cluster_name: self.cluster.as_str().to_owned(),
            election_timeout_min: millis(self.election_timeout * 2 / 5),
            election_timeout_max: millis(self.election_timeout * 7 / 10),
            heartbeat_interval: millis(self.heartbeat_interval)
                .min(millis(self.election_timeout) / 4),
            install_snapshot_timeout: millis(self.election_timeout.max(Duration::from_secs(10))),
            max_payload_entries: PAYLOAD_ENTRIES_MAX,
            replication_lag_threshold: self.log_compaction_threshold + entries_kept,
            snapshot_policy: SnapshotPolicy::LogsSinceLast(self.log_compaction_threshold),
            // For nodes that lag slightly. Nodes further behind receive the snapshot.
            max_in_snapshot_log_to_keep: entries_kept,
            enable_pre_vote: Some(true),
            // That election could depose a successor, so `node::elections` asks the others first.
            enable_leader_restore: Some(false),
            // A node without a data directory restarts with an empty log.
            allow_log_reversion: Some(true),
            ..Config::default()
        };
        config.validate().map_err(|error| RaftError::Config(error.to_string()))
    }
}
