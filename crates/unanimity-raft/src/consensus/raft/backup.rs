//! Backs up a cluster's state, and restores it into a new cluster.
//!
//! A backup is taken from a running node, or from the data directory of a surviving node after a
//! majority was lost. `file` writes and reads it, and `stream` sends it to a client. Neither loads
//! the entire archive into memory.
//!
//! Invariant: the new cluster's log resumes far beyond the end of the backup's log. Its entries
//! therefore win over those of an old node that comes back, and the replica can tell that it must
//! advance its event positions and fencing tokens.

mod file;
mod stream;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use openraft::RaftLogReader as _;
use openraft::storage::RaftLogStorage as _;

pub use self::file::{BackupFacts, BackupFile};
pub(super) use self::stream::{BackupStream, next_part};
use super::archive::NodeArchive;
use super::error::RaftError;
use super::identity::{self, Identity};
use super::log_store::{LogStore, SIZES};
use super::node::Inner;
use super::options::RaftOptions;
use super::state_machine::{Applied, Metadata, StateMachine};
use super::transport::PeerAddress;
use super::types::{Member, Number, StoredMembership, Vote, log_id, number};
use crate::cluster::ClusterError;
use crate::db::private;
use crate::model::ids::InstanceId;
use crate::protocol::replica::{Archive, RESTORE_GAP, Replica};

/// More elections than the old cluster could have had since the backup.
const TERM_GAP: u64 = 1 << 20;

/// A point-in-time copy of a cluster's state.
pub struct ClusterBackup {
    cluster: String,
    replica: Replica,
    metadata: Metadata,
    /// The archive that the replica reads from, if any.
    archive: Option<Arc<NodeArchive>>,
}

impl ClusterBackup {
    /// Copies the state of a running node, including everything that any node has acknowledged.
    pub(super) async fn of_node(inner: &Inner) -> Result<Self, String> {
        let (sender, copied) = tokio::sync::oneshot::channel();
        let (cluster, applied) = (inner.options.cluster.to_string(), Arc::clone(&inner.applied));
        inner.read(Box::new(move |replica: Result<&Replica, ClusterError>| {
            let replica = replica.map_err(|error| error.to_string());
            drop(sender.send(replica.and_then(|replica| Self::of(cluster, replica, &applied))));
        }));
        copied.await.unwrap_or_else(|_| Err(ClusterError::Closed.to_string()))
    }

    /// Copies a node's state. The caller holds its lock, so the archive contains nothing newer.
    fn of(cluster: String, replica: &Replica, applied: &Applied) -> Result<Self, String> {
        let (mut replica, metadata) = (replica.clone(), applied.copy_metadata());
        let live = if replica.has_archive() { applied.archive()? } else { None };
        let last_entry = metadata.last.map_or(0, |id| id.index);
        let archive = live.map(|live| live.read_view(last_entry).map(Arc::new)).transpose()?;
        if let Some(archive) = &archive {
            replica.set_archive(Arc::clone(archive) as Arc<dyn Archive>);
        }
        Ok(Self { cluster, replica, metadata, archive })
    }

    /// Reads the state from the data directory of a stopped node, applying every entry in its log.
    pub async fn of_folder(options: &RaftOptions) -> Result<Self, RaftError> {
        let data_dir = data_dir_of(options)?;
        if !data_dir.join(identity::NAME).exists() {
            return Err(RaftError::data(data_dir, "no node data found; check data_dir"));
        }
        let identity = Identity::new(options.cluster.as_str(), &options.node_id);
        let mut log = LogStore::open(data_dir, &identity, SIZES)?;
        let read = read_folder(data_dir, &mut log).await;
        log.close();
        let applied = read?;
        let backup = Self::of(options.cluster.to_string(), &applied.replica(), &applied);
        backup.map_err(|reason| RaftError::data(data_dir, reason))
    }

    fn members(&self) -> Vec<String> {
        let members = self.metadata.membership.membership().nodes();
        members.map(|(_, member)| member.id.clone()).collect()
    }

    /// Like [`BackupFile::begin`]. `fill` adds the data that this state lacks to the checkpoint at
    /// the given entry.
    async fn begin(
        mut self,
        options: &RaftOptions,
        members: &[PeerAddress],
        fill: impl FnOnce(&Path, u64) -> Result<(), RaftError>,
    ) -> Result<(), RaftError> {
        let data_dir = data_dir_of(options)?;
        if data_dir.join(identity::NAME).exists() {
            return Err(RaftError::data(
                data_dir,
                "the directory already contains node data; move it elsewhere first",
            ));
        }
        let nodes: BTreeMap<Number, Member> =
            members.iter().map(|node| (number(&node.id), Member::from(node))).collect();
        let old = self.metadata.membership.membership().nodes().map(|(id, _)| *id);
        self.metadata.retired.extend(old);
        self.metadata.retired.retain(|id| !nodes.contains_key(id));
        let (term, index) = self.metadata.last.map_or((0, 0), |id| (id.leader_id.term, id.index));
        // This must be identical on every node.
        let last = log_id(term + TERM_GAP, 0, index + RESTORE_GAP);
        self.metadata.last = Some(last);
        self.metadata.membership = StoredMembership::new(Some(last), nodes.into());

        self.replica.mark_restored(last.index.cast_signed());
        private::make_folder(data_dir, None).map_err(|error| RaftError::io(data_dir, error))?;
        super::state_machine::store(data_dir, &self.replica, &self.metadata)?;
        fill(data_dir, last.index)?;
        let identity = Identity::new(options.cluster.as_str(), &options.node_id);
        let mut log = LogStore::open(data_dir, &identity, SIZES)?;
        let vote = Vote::new(term + TERM_GAP + 1, number(&options.node_id));
        // When this returns, the vote and everything before it are durable.
        let written = async {
            log.purge(last).await?;
            log.save_vote(&vote).await
        };
        let written = written.await.map_err(|error| RaftError::Stopped(error.to_string()));
        log.close();
        written
    }
}

fn data_dir_of(options: &RaftOptions) -> Result<&Path, RaftError> {
    let missing =
        || RaftError::Config("the node has no data_dir; set one in the configuration".to_owned());
    options.data_dir.as_deref().ok_or_else(missing)
}

async fn read_folder(data_dir: &Path, log: &mut LogStore) -> Result<Arc<Applied>, RaftError> {
    let instance = InstanceId::new("backup").expect("a valid id");
    let state = StateMachine::open(Some(data_dir), instance)?;
    let through = state.last_applied();
    log.follow_snapshot(through).map_err(|reason| RaftError::data(data_dir, reason))?;
    let entries = log.try_get_log_entries(through.map_or(0, |id| id.index + 1)..).await;
    for entry in entries.map_err(|error| RaftError::io(data_dir, error))? {
        state.apply_one(entry).map_err(RaftError::Stopped)?;
    }
    Ok(Arc::clone(state.applied()))
}
