//! Openraft's state machine, wrapping `protocol::replica::Replica`.
//!
//! `applied` is the state as the rest of the node sees it, and `snapshots` stores the latest
//! snapshot. From `Rules::EVENTS` on, `super::archive` stores the latest snapshot instead, along
//! with all finished work. Invariants:
//! - The state is durable through the latest snapshot and the log after it. Applying an entry
//!   writes nothing.
//! - A snapshot is built from a copy on another thread, so entries continue to be applied in the
//!   meantime.
//! - An unreadable entry stops the node. Skipping it would make this node's state diverge.

mod applied;
mod snapshots;

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::sync::Arc;

use futures_util::{Stream, TryStreamExt as _};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use serde::{Deserialize, Serialize};

use self::snapshots::{Snapshots, StoredSnapshot};
use super::archive::{ArchiveSlot, Checkpoint, NodeArchive};
use super::error::{REPLACE_NODE_HINT, RaftError};
use super::types::{
    Entry, LogId, Number, Payload, Snapshot, SnapshotData, SnapshotMeta, StoredMembership, Types,
};
use crate::model::decode::Decode;
use crate::model::ids::InstanceId;
use crate::protocol::replica::{self, Archive, Replica, Rules};

pub(super) use self::applied::{Applied, Metadata, PendingCall, fail};

pub(super) struct StateMachine {
    applied: Arc<Applied>,
    snapshots: Arc<Snapshots>,
}

impl StateMachine {
    /// Loads the latest snapshot. Openraft then applies the log after it. Blocks.
    pub(super) fn open(data_dir: Option<&Path>, instance: InstanceId) -> Result<Self, RaftError> {
        let (snapshots, archive) = (Snapshots::open(data_dir)?, ArchiveSlot::open(data_dir)?);
        let last = read_last(&snapshots, &archive);
        let state = last.and_then(|last| match last {
            None => Ok((Replica::new(), Metadata::default())),
            Some(last) => unpack(&last.meta, &last.data, archive.get()),
        });
        let (replica, metadata) = state.map_err(|reason| {
            let path = data_dir.unwrap_or(Path::new("")).join("snapshots");
            RaftError::data(&path, format!("{reason}; {REPLACE_NODE_HINT}"))
        })?;
        let applied = Arc::new(Applied::new(instance, replica, metadata, archive));
        Ok(Self { applied, snapshots: Arc::new(snapshots) })
    }

    pub(super) fn last_applied(&self) -> Option<LogId> {
        self.applied.metadata().last
    }

    pub(super) fn applied(&self) -> &Arc<Applied> {
        &self.applied
    }
}

/// Reads the latest snapshot, from the archive or from a file.
fn read_last(
    snapshots: &Snapshots,
    archive: &ArchiveSlot,
) -> Result<Option<StoredSnapshot>, String> {
    let checkpoint = archive.get().map_or(Ok(None), |archive| archive.checkpoint())?;
    match checkpoint {
        Some(Checkpoint { meta, state }) => {
            Ok(Some(StoredSnapshot { meta, data: Arc::new(state) }))
        }
        None => snapshots.last().map_err(|error| error.to_string()),
    }
}

/// The header that precedes the state in a snapshot.
#[derive(Serialize, Deserialize)]
struct Header {
    retired: BTreeSet<Number>,
    /// Whether the state omits the data that is in the node's archive.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_open_state: bool,
}

fn pack_state(metadata: &Metadata, state: &[u8], is_open_state: bool) -> Vec<u8> {
    let head = Header { retired: metadata.retired.clone(), is_open_state };
    let mut data = serde_json::to_vec(&head).expect("a snapshot header always serializes to JSON");
    data.push(b'\n');
    data.extend_from_slice(state);
    data
}

/// Encodes a complete snapshot: a header, a newline and the state.
pub(super) fn pack(replica: &Replica, metadata: &Metadata) -> Vec<u8> {
    pack_state(metadata, &replica.snapshot(), false)
}

/// Like [`pack`], but omits the data that is in the archive.
pub(super) fn pack_open(replica: &Replica, metadata: &Metadata) -> Vec<u8> {
    pack_state(metadata, &replica.open_state(), true)
}

fn split(data: &[u8]) -> Result<(Header, &[u8]), String> {
    let end = data.iter().position(|byte| *byte == b'\n').ok_or("the snapshot has no header")?;
    let head = serde_json::from_slice(&data[..end]).map_err(|error| error.to_string())?;
    Ok((head, &data[end + 1..]))
}

/// Whether the receiver of this snapshot also needs archive rows.
pub(super) fn needs_archive(data: &[u8]) -> bool {
    split(data).is_ok_and(|(head, _)| head.is_open_state)
}

fn unpack(
    meta: &SnapshotMeta,
    data: &[u8],
    archive: Option<&Arc<NodeArchive>>,
) -> Result<(Replica, Metadata), String> {
    let (Header { retired, is_open_state }, state) = split(data)?;
    let mut replica = Replica::restore(state).map_err(|error| error.to_string())?;
    if is_open_state {
        let archive = archive.ok_or("the snapshot requires a node archive, but there is none")?;
        replica.set_archive(Arc::clone(archive) as Arc<dyn Archive>);
    }
    let (last, membership) = (meta.last_log_id, meta.last_membership.clone());
    Ok((replica, Metadata { last, membership, retired }))
}

/// Decodes the output of [`pack`] into the state and the retired nodes.
pub(super) fn unpack_state(data: &[u8]) -> Result<(Replica, BTreeSet<Number>), String> {
    let (head, state) = split(data)?;
    let replica = Replica::restore(state).map_err(|error| error.to_string())?;
    Ok((replica, head.retired))
}

/// Encodes an archive's latest snapshot as a complete snapshot, for a node that has no archive.
pub(super) fn pack_complete(
    meta: &SnapshotMeta,
    archive: &Arc<NodeArchive>,
) -> Result<Vec<u8>, String> {
    let last = archive.checkpoint()?.filter(|last| last.meta == *meta);
    let last = last.ok_or("a newer snapshot exists")?;
    let (replica, metadata) = unpack(meta, &last.state, Some(archive))?;
    let packed = pack(&replica, &metadata);
    archive.failure().map_or(Ok(packed), |reason| Err(reason.to_owned()))
}

/// Stores a state as the latest snapshot of a node that is not running. Blocks.
pub(super) fn store(
    data_dir: &Path,
    replica: &Replica,
    metadata: &Metadata,
) -> Result<(), RaftError> {
    let snapshots = Snapshots::open(Some(data_dir))?;
    let archive = ArchiveSlot::open(Some(data_dir))?;
    let stored = store_complete(&snapshots, &archive, meta_of(metadata), (replica, metadata));
    stored.map(drop).map_err(|reason| RaftError::data(data_dir, reason))
}

/// Stores a state that is entirely in memory, using the archive if its rules include one. Returns
/// the state that the node should continue with.
fn store_complete(
    snapshots: &Snapshots,
    archive: &ArchiveSlot,
    meta: SnapshotMeta,
    (replica, metadata): (&Replica, &Metadata),
) -> Result<(Replica, Metadata), String> {
    let is_archived = replica.rules() >= Rules::EVENTS;
    let Some(archive) = (if is_archived { archive.get_or_create()? } else { None }) else {
        let data = Arc::new(pack(replica, metadata));
        let stored = snapshots.store(StoredSnapshot { meta, data });
        return stored.map(|()| (replica.clone(), metadata.clone())).map_err(|it| it.to_string());
    };
    let checkpoint = Checkpoint { meta, state: pack_open(replica, metadata) };
    archive.write(replica, &checkpoint, true)?;
    snapshots.replaced_by_archive();
    unpack(&checkpoint.meta, &checkpoint.state, Some(archive))
}

impl RaftStateMachine<Types> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let metadata = self.applied.metadata();
        Ok((metadata.last, metadata.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            self.apply_one(entry).map_err(io::Error::other)?;
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder {
            replica: Some(self.applied.replica().clone()),
            metadata: self.applied.metadata().clone(),
            snapshots: Arc::clone(&self.snapshots),
            applied: Arc::clone(&self.applied),
        }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> io::Result<()> {
        let (meta, SnapshotData { bytes: data, transfer }) = (meta.clone(), snapshot);
        let (snapshots, applied) = (Arc::clone(&self.snapshots), Arc::clone(&self.applied));
        let work = move || -> Result<_, String> {
            let archive = &applied.archive;
            if !needs_archive(&data) {
                let (replica, metadata) = unpack(&meta, &data, None)?;
                return store_complete(&snapshots, archive, meta, (&replica, &metadata));
            }
            let archive = archive.get_or_create()?.ok_or("this node has no archive")?;
            let checkpoint = Checkpoint { meta, state: data };
            archive.install(&checkpoint, &transfer)?;
            snapshots.replaced_by_archive();
            unpack(&checkpoint.meta, &checkpoint.state, Some(archive))
        };
        let (replica, metadata) = run_blocking(work).await.map_err(io::Error::other)?;
        self.applied.replace(replica, metadata);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let (snapshots, applied) = (Arc::clone(&self.snapshots), Arc::clone(&self.applied));
        let last = run_blocking(move || read_last(&snapshots, &applied.archive));
        let last = last.await.map_err(io::Error::other)?;
        Ok(last.map(|snapshot| to_openraft(snapshot.meta, snapshot.data)))
    }
}

impl StateMachine {
    pub(super) fn apply_one(&self, entry: Entry) -> Result<(), String> {
        let id = entry.log_id;
        match entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(Payload::Entry(text)) => {
                let entry = replica::Entry::decode(text.get()).map_err(|error| {
                    let reason = "could not parse a log entry (another node may be running a newer \
                         release):";
                    format!("{reason} {error}")
                })?;
                self.applied.apply_entry(id, &entry)?;
            }
            EntryPayload::Normal(Payload::Retire(node)) => {
                self.applied.metadata().retired.insert(node);
            }
            EntryPayload::Membership(membership) => {
                self.applied.metadata().membership = StoredMembership::new(Some(id), membership);
            }
        }
        self.applied.metadata().last = Some(id);
        self.applied.advance(id.index);
        Ok(())
    }
}

pub(super) struct Builder {
    /// A copy of the state, held until it is written.
    replica: Option<Replica>,
    metadata: Metadata,
    snapshots: Arc<Snapshots>,
    applied: Arc<Applied>,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (replica, metadata) = (self.replica.take().unwrap_or_default(), self.metadata.clone());
        let (snapshots, applied) = (Arc::clone(&self.snapshots), Arc::clone(&self.applied));
        let work = move || -> Result<_, String> {
            let meta = meta_of(&metadata);
            if let Some(archive) = applied.archive.get().filter(|_| replica.has_archive()) {
                let state = pack_open(&replica, &metadata);
                let checkpoint = Checkpoint { meta: meta.clone(), state };
                archive.write(&replica, &checkpoint, false)?;
                snapshots.replaced_by_archive();
                applied.settle(&replica);
                return Ok(to_openraft(meta, Arc::new(checkpoint.state)));
            }
            let data = Arc::new(pack(&replica, &metadata));
            let snapshot = StoredSnapshot { meta: meta.clone(), data: Arc::clone(&data) };
            snapshots.store(snapshot).map_err(|error| error.to_string())?;
            Ok(to_openraft(meta, data))
        };
        let built = run_blocking(work).await;
        built.map_err(io::Error::other)
    }
}

fn meta_of(metadata: &Metadata) -> SnapshotMeta {
    SnapshotMeta { last_log_id: metadata.last, last_membership: metadata.membership.clone() }
}

fn to_openraft(meta: SnapshotMeta, data: Arc<Vec<u8>>) -> Snapshot {
    // This copies only if the snapshot is stored in memory.
    let bytes = Arc::unwrap_or_clone(data);
    Snapshot { meta, snapshot: SnapshotData { bytes, transfer: String::new() } }
}

/// Runs slow work on a blocking thread.
pub(super) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    if crate::base::simulated::is_on() {
        // Simulated runs are single-threaded, but still model disk latency.
        tokio::time::sleep(crate::base::simulated::sync_time()).await;
        return work();
    }
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|error| Err(format!("the snapshot task failed: {error}")))
}
