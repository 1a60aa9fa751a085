//! Stores a node's latest snapshot in a file, or in memory if there is no data directory.
//!
//! A file consists of a magic number, a checksum of everything that follows, the metadata length,
//! the metadata and the state. Invariants: a snapshot is renamed into place only once it is
//! complete and durable, and the previous one is kept until then. A checksum mismatch is an error,
//! because the log may have been purged.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use crate::base::failpoint;
use crate::base::sync::lock;
use crate::consensus::raft::error::{REPLACE_NODE_HINT, RaftError};
use crate::consensus::raft::identity::write_durably;
use crate::consensus::raft::types::{LogId, SnapshotMeta};
use crate::db::private;

const MAGIC: [u8; 8] = *b"unansnp\x01";
const HEADER_BYTES: usize = 16;
const EXTENSION: &str = ".snapshot";

#[derive(Clone, Debug)]
pub(super) struct StoredSnapshot {
    pub(super) meta: SnapshotMeta,
    pub(super) data: Arc<Vec<u8>>,
}

#[derive(Clone, Debug)]
enum Last {
    Memory(StoredSnapshot),
    File(Option<LogId>, PathBuf),
}

impl Last {
    fn id(&self) -> Option<LogId> {
        match self {
            Self::Memory(snapshot) => snapshot.meta.last_log_id,
            Self::File(id, _) => *id,
        }
    }
}

#[derive(Debug)]
pub(super) struct Snapshots {
    folder: Option<PathBuf>,
    /// Held while a snapshot is written, so that an older snapshot cannot replace a newer one.
    last: Mutex<Option<Last>>,
}

impl Snapshots {
    /// Opens the directory and finds the latest snapshot. Blocks.
    pub(super) fn open(data_dir: Option<&Path>) -> Result<Self, RaftError> {
        let folder = data_dir.map(|data_dir| data_dir.join("snapshots"));
        let last = match &folder {
            None => None,
            Some(folder) => {
                private::make_folder(folder, None).map_err(|error| RaftError::io(folder, error))?;
                find_last(folder)?
            }
        };
        Ok(Self { folder, last: Mutex::new(last) })
    }

    /// Reads the latest snapshot. Blocks.
    pub(super) fn last(&self) -> Result<Option<StoredSnapshot>, RaftError> {
        // Hold the lock while reading the file, because a newer snapshot would delete it.
        let last = lock(&self.last);
        match &*last {
            None => Ok(None),
            Some(Last::Memory(snapshot)) => Ok(Some(snapshot.clone())),
            Some(Last::File(_, path)) => read_file(path).map(Some),
        }
    }

    /// Records that the archive has the latest snapshot, and deletes the older ones. Blocks.
    pub(super) fn replaced_by_archive(&self) {
        if lock(&self.last).take().is_some()
            && let Some(folder) = &self.folder
        {
            remove_older(folder, "");
        }
    }

    /// Stores a snapshot, unless a newer one is already stored. Blocks.
    pub(super) fn store(&self, snapshot: StoredSnapshot) -> io::Result<()> {
        let mut last = lock(&self.last);
        if last.as_ref().is_some_and(|last| last.id() > snapshot.meta.last_log_id) {
            return Ok(());
        }
        *last = match &self.folder {
            None => Some(Last::Memory(snapshot)),
            Some(folder) => {
                let name = name(&snapshot.meta);
                write_durably(folder, &name, |file| write(file, &snapshot))?;
                failpoint::hit("raft_snapshot", "named");
                remove_older(folder, &name);
                Some(Last::File(snapshot.meta.last_log_id, folder.join(name)))
            }
        };
        Ok(())
    }
}

/// File names sort from oldest to newest.
fn name(meta: &SnapshotMeta) -> String {
    let (term, index) = meta.last_log_id.map_or((0, 0), |id| (id.leader_id.term, id.index + 1));
    format!("{index:020}-{term:020}{EXTENSION}")
}

fn write(file: &mut fs::File, snapshot: &StoredSnapshot) -> io::Result<()> {
    let meta = serde_json::to_vec(&snapshot.meta).map_err(io::Error::other)?;
    let length = u32::try_from(meta.len()).map_err(io::Error::other)?.to_le_bytes();
    let mut hasher = crc32fast::Hasher::new();
    for part in [length.as_slice(), &meta, &snapshot.data] {
        hasher.update(part);
    }
    file.write_all(&MAGIC)?;
    file.write_all(&hasher.finalize().to_le_bytes())?;
    file.write_all(&length)?;
    file.write_all(&meta)?;
    file.write_all(&snapshot.data)
}

fn find_last(folder: &Path) -> Result<Option<Last>, RaftError> {
    let names = names(folder).map_err(|error| RaftError::io(folder, error))?;
    let Some(name) = names.last() else { return Ok(None) };
    let path = folder.join(name);
    let snapshot = read_file(&path)?;
    remove_older(folder, name);
    Ok(Some(Last::File(snapshot.meta.last_log_id, path)))
}

fn read_file(path: &Path) -> Result<StoredSnapshot, RaftError> {
    let bytes = fs::read(path).map_err(|error| RaftError::io(path, error))?;
    let damaged =
        || RaftError::data(path, format!("the snapshot file is corrupt; {REPLACE_NODE_HINT}"));
    read(&bytes).ok_or_else(damaged)
}

fn read(bytes: &[u8]) -> Option<StoredSnapshot> {
    let (head, rest) = bytes.split_at_checked(HEADER_BYTES)?;
    let number = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("four bytes"));
    if head[..8] != MAGIC || number(8) != crc32fast::hash(&bytes[12..]) {
        return None;
    }
    let (meta, data) = rest.split_at_checked(usize::try_from(number(12)).ok()?)?;
    let meta = serde_json::from_slice(meta).ok()?;
    Some(StoredSnapshot { meta, data: Arc::new(data.to_vec()) })
}

fn names(folder: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        if let Ok(name) = entry?.file_name().into_string()
            && name.ends_with(EXTENSION)
        {
            names.push(name);
        }
    }
    names.sort_unstable();
    Ok(names)
}

/// Also deletes temporary files left by a crashed process. Errors are harmless, since a leftover
/// file only wastes space.
fn remove_older(folder: &Path, last: &str) {
    let Ok(entries) = fs::read_dir(folder) else { return };
    for entry in entries.flatten().filter(|entry| entry.file_name() != last) {
        let _ = fs::remove_file(entry.path());
    }
}
