//! Backups of a cluster's state, and clusters that begin with one.
//!
//! A backup is a line of JSON and the state, as snapshots have it. It comes from a running node, or
//! from the folder of one that was left when a majority was lost.
//!
//! Invariant: the log of a new cluster continues far behind the one of the backup. Its entries
//! therefore win over those of an old node that comes back, and its fencing tokens, which follow
//! the log, are higher than any that was given before.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};
use openraft::{CommittedLeaderId, LogId, RaftLogReader as _};
use serde::{Deserialize, Serialize};

use super::error::RaftError;
use super::identity::{self, Identity};
use super::log_store::{LogStore, SIZES};
use super::node::Inner;
use super::options::RaftOptions;
use super::state_machine::{Metadata, StateMachine};
use super::transport::PeerAddress;
use super::types::{Member, Membership, Number, StoredMembership, Vote, number};
use crate::cluster::ClusterError;
use crate::db::private;
use crate::model::ids::InstanceId;
use crate::model::time::Timestamp;
use crate::protocol::replica::Replica;

/// Grows with incompatible changes.
const FORMAT: u32 = 1;
/// More entries and elections than the old cluster can have had since the backup.
const INDEX_GAP: u64 = 1 << 32;
const TERM_GAP: u64 = 1 << 20;

/// The first line of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Head {
    /// Marks the file.
    unanimity: String,
    format: u32,
    cluster: String,
    members: Vec<String>,
    term: u64,
    index: u64,
    bytes: usize,
    checksum: u32,
}

const MARK: &str = "cluster backup";

/// The state of a cluster at one moment.
pub struct ClusterBackup {
    cluster: String,
    replica: Replica,
    metadata: Metadata,
}

/// What a backup contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupFacts {
    /// The name of the cluster.
    pub cluster: String,
    /// The nodes that the cluster had.
    pub members: Vec<String>,
    /// The last entry of the log that it contains.
    pub last_applied: u64,
    /// How many coordinations it knows.
    pub coordinations: usize,
    /// The ids of those that had not ended.
    pub open: Vec<String>,
    /// When the last record was made.
    pub latest: Option<Timestamp>,
}

impl ClusterBackup {
    /// The state of a running node, with everything that any node has acknowledged.
    pub(super) async fn of_node(inner: &Inner) -> Result<Self, ClusterError> {
        let (sender, copied) = tokio::sync::oneshot::channel();
        inner.read(Box::new(move |replica: Result<&Replica, ClusterError>| {
            drop(sender.send(replica.cloned()));
        }));
        let replica = copied.await.unwrap_or(Err(ClusterError::Closed))?;
        let metadata = inner.applied.copy_metadata();
        Ok(Self { cluster: inner.options.cluster.to_string(), replica, metadata })
    }

    /// The state in the folder of a node that does not run, with every entry of its log.
    pub async fn of_folder(options: &RaftOptions) -> Result<Self, RaftError> {
        let data_dir = data_dir_of(options)?;
        if !data_dir.join(identity::NAME).exists() {
            return Err(RaftError::data(data_dir, "there is no data of a node; check data_dir"));
        }
        let identity = Identity::new(options.cluster.as_str(), &options.node_id);
        let mut log = LogStore::open(data_dir, &identity, SIZES)?;
        let read = read_folder(data_dir, &mut log).await;
        log.close();
        let (replica, metadata) = read?;
        Ok(Self { cluster: options.cluster.to_string(), replica, metadata })
    }

    /// What it contains.
    pub fn facts(&self) -> BackupFacts {
        let (mut coordinations, mut latest, mut open) = (0, None, Vec::new());
        self.replica.visit_latest(None, &mut |it| {
            coordinations += 1;
            latest = latest.max(it.records.last().map(|(at, _)| *at));
            if it.ended_at().is_none() {
                open.push((it.order, it.request.id.to_string()));
            }
            true
        });
        open.sort_unstable();
        BackupFacts {
            cluster: self.cluster.clone(),
            members: self.members(),
            last_applied: self.metadata.last.map_or(0, |id| id.index),
            coordinations,
            open: open.into_iter().map(|(_, id)| id).collect(),
            latest,
        }
    }

    fn members(&self) -> Vec<String> {
        let members = self.metadata.membership.membership().nodes();
        members.map(|(_, member)| member.id.clone()).collect()
    }

    /// Encodes the backup.
    pub fn encode(&self) -> Vec<u8> {
        let state = super::state_machine::pack(&self.replica, &self.metadata);
        let head = Head {
            unanimity: MARK.to_owned(),
            format: FORMAT,
            cluster: self.cluster.clone(),
            members: self.members(),
            term: self.metadata.last.map_or(0, |id| id.leader_id.term),
            index: self.metadata.last.map_or(0, |id| id.index),
            bytes: state.len(),
            checksum: crc32fast::hash(&state),
        };
        let mut bytes = serde_json::to_vec(&head).expect("names and numbers are text");
        bytes.push(b'\n');
        bytes.extend(state);
        bytes
    }

    /// Decodes a backup. The error says what is wrong.
    pub fn decode(bytes: &[u8]) -> Result<Self, String> {
        let end = bytes.iter().position(|byte| *byte == b'\n').ok_or("it has no first line")?;
        let (head, state) = (&bytes[..end], &bytes[end + 1..]);
        let head: Head = serde_json::from_slice(head).map_err(|error| error.to_string())?;
        if head.unanimity != MARK {
            return Err("it is no backup of a cluster".to_owned());
        }
        if head.format > FORMAT {
            return Err(format!("it has format {}; install the newer release", head.format));
        }
        if head.bytes != state.len() || head.checksum != crc32fast::hash(state) {
            return Err("it is incomplete or damaged; use another copy".to_owned());
        }
        let (replica, retired) = super::state_machine::unpack_state(state)?;
        let leader = CommittedLeaderId::new(head.term, 0);
        let last = Some(LogId::new(leader, head.index));
        let name = |id: &String| (number(id), Member { id: id.clone(), ..Member::default() });
        let nodes: BTreeMap<Number, Member> = head.members.iter().map(name).collect();
        let voters = nodes.keys().copied().collect();
        let membership = StoredMembership::new(last, Membership::new(vec![voters], nodes));
        let metadata = Metadata { last, membership, retired };
        Ok(Self { cluster: head.cluster, replica, metadata })
    }

    /// Writes the data of one node of a new cluster that begins with this state. Every node of
    /// `members` gets the same. The ids of other nodes, which the old cluster had, are retired.
    pub async fn begin(
        mut self,
        options: &RaftOptions,
        members: &[PeerAddress],
    ) -> Result<(), RaftError> {
        let data_dir = data_dir_of(options)?;
        if data_dir.join(identity::NAME).exists() {
            return Err(RaftError::data(
                data_dir,
                "it has the data of a node; move that away first",
            ));
        }
        let nodes: BTreeMap<Number, Member> =
            members.iter().map(|node| (number(&node.id), Member::from(node))).collect();
        let voters: BTreeSet<Number> = nodes.keys().copied().collect();
        let old = self.metadata.membership.membership().nodes().map(|(id, _)| *id);
        self.metadata.retired.extend(old);
        self.metadata.retired.retain(|id| !voters.contains(id));
        let (term, index) = self.metadata.last.map_or((0, 0), |id| (id.leader_id.term, id.index));
        // The same on every node.
        let leader = CommittedLeaderId::new(term + TERM_GAP, 0);
        let last = LogId::new(leader, index + INDEX_GAP);
        self.metadata.last = Some(last);
        self.metadata.membership =
            StoredMembership::new(Some(last), Membership::new(vec![voters], nodes));

        self.replica.lift_timeouts();
        private::make_folder(data_dir, None).map_err(|error| RaftError::io(data_dir, error))?;
        super::state_machine::store(data_dir, &self.replica, &self.metadata)?;
        let identity = Identity::new(options.cluster.as_str(), &options.node_id);
        let mut log = LogStore::open(data_dir, &identity, SIZES)?;
        let vote = Vote::new(term + TERM_GAP + 1, number(&options.node_id));
        // The vote is durable when this returns, and so is everything before it.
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
    let missing = || RaftError::Config("the node has no data_dir; give one".to_owned());
    options.data_dir.as_deref().ok_or_else(missing)
}

async fn read_folder(
    data_dir: &Path,
    log: &mut LogStore,
) -> Result<(Replica, Metadata), RaftError> {
    let instance = InstanceId::new("backup").expect("a valid id");
    let mut state = StateMachine::open(Some(data_dir), instance)?;
    let through = state.covered().borrow().through;
    log.check_snapshot(through).map_err(|reason| RaftError::data(data_dir, reason))?;
    let failed = |error: super::types::StorageError| RaftError::Stopped(error.to_string());
    let first = through.map_or(0, |id| id.index + 1);
    let entries = log.try_get_log_entries(first..).await.map_err(failed)?;
    state.apply(entries).await.map_err(failed)?;
    let applied = state.applied();
    // A backup has everything, and may outlive the archive in the folder.
    let whole = Replica::restore(&applied.replica().snapshot());
    let whole = whole.map_err(|error| RaftError::data(data_dir, error.to_string()))?;
    Ok((whole, applied.copy_metadata()))
}
