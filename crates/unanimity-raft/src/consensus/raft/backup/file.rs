//! The backup file format: a JSON header line, followed by the state in snapshot format.
//!
//! If the rules include an archive, the state contains only what is still open. It is followed by
//! one line per archived item, an empty line, and the checksum of those lines. Invariants: the
//! lines are streamed, and never all in memory. An incomplete or damaged file is rejected.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::ClusterBackup;
use crate::consensus::raft::archive::NodeArchive;
use crate::consensus::raft::error::RaftError;
use crate::consensus::raft::options::RaftOptions;
use crate::consensus::raft::state_machine::{Metadata, pack, pack_open, unpack_state};
use crate::consensus::raft::transport::PeerAddress;
use crate::consensus::raft::types::{Member, Number, StoredMembership, log_id, number};
use crate::model::time::Timestamp;
use crate::protocol::replica::{Archive, Archived, Changes, Coordination, Rules};

/// The format in which the state contains everything.
const FORMAT_COMPLETE: u32 = 1;
/// The format in which archive lines follow the state.
const FORMAT_WITH_LINES: u32 = 2;
/// How many bytes of lines each transaction writes to a new archive.
const BATCH_BYTES: usize = 4 << 20;
const DAMAGED: &str = "the file is incomplete or damaged; use another copy";

/// The first line of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Header {
    /// Identifies the file type.
    unanimity: String,
    format: u32,
    cluster: String,
    members: Vec<String>,
    term: u64,
    index: u64,
    bytes: usize,
    checksum: u32,
}

const MAGIC: &str = "cluster backup";

/// A summary of a backup's contents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupFacts {
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's nodes at the time of the backup.
    pub members: Vec<String>,
    /// The last log entry in the backup.
    pub last_applied: u64,
    /// The number of coordinations in the backup.
    pub coordinations: usize,
    /// The ids of the coordinations that were still open.
    pub open: Vec<String>,
    /// The time of the most recent record.
    pub latest: Option<Timestamp>,
}

impl ClusterBackup {
    /// Writes the backup. Blocks.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let has_lines = self.replica.rules() >= Rules::EVENTS;
        let state = if has_lines { pack_open } else { pack }(&self.replica, &self.metadata);
        let head = Header {
            unanimity: MAGIC.to_owned(),
            format: if has_lines { FORMAT_WITH_LINES } else { FORMAT_COMPLETE },
            cluster: self.cluster.clone(),
            members: self.members(),
            term: self.metadata.last.map_or(0, |id| id.leader_id.term),
            index: self.metadata.last.map_or(0, |id| id.index),
            bytes: state.len(),
            checksum: crc32fast::hash(&state),
        };
        out.write_all(&line_of(&head))?;
        out.write_all(&state)?;
        if has_lines {
            self.write_lines(out)?;
        }
        out.flush()
    }

    fn write_lines(&self, out: &mut dyn Write) -> io::Result<()> {
        let (mut checksum, mut written) = (crc32fast::Hasher::new(), Ok(()));
        self.replica.visit_archived(&mut |archived| {
            if written.is_ok() {
                let line = line_of(&archived);
                checksum.update(&line);
                written = out.write_all(&line);
            }
        });
        written?;
        // A failed archive read looks like an empty result, so check for one explicitly.
        if let Some(reason) = self.archive.as_deref().and_then(Archive::failure) {
            return Err(io::Error::other(reason));
        }
        writeln!(out, "\n{}", checksum.finalize())
    }
}

fn line_of(value: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("names and values always serialize to JSON");
    line.push(b'\n');
    line
}

/// An open backup file whose state has been read.
pub struct BackupFile {
    backup: ClusterBackup,
    /// The lines that follow the state, if the format has any.
    lines: Option<BufReader<File>>,
}

impl BackupFile {
    /// Opens a backup and reads its state. Blocks.
    pub fn open(path: &Path) -> Result<Self, String> {
        let mut file = BufReader::new(File::open(path).map_err(|error| error.to_string())?);
        let head: Header =
            serde_json::from_slice(&read_line(&mut file)?).map_err(|error| error.to_string())?;
        if head.unanimity != MAGIC {
            return Err("the file is not a cluster backup".to_owned());
        }
        if head.format > FORMAT_WITH_LINES {
            return Err(format!(
                "the file uses backup format {}, which requires a newer release",
                head.format
            ));
        }
        let has_lines = head.format == FORMAT_WITH_LINES;
        let (mut state, limit) = (Vec::new(), if has_lines { head.bytes as u64 } else { u64::MAX });
        file.by_ref().take(limit).read_to_end(&mut state).map_err(|error| error.to_string())?;
        if head.bytes != state.len() || head.checksum != crc32fast::hash(&state) {
            return Err(DAMAGED.to_owned());
        }
        let (replica, retired) = unpack_state(&state)?;
        let last = Some(log_id(head.term, 0, head.index));
        let name = |id: &String| (number(id), Member { id: id.clone(), ..Member::default() });
        let nodes: BTreeMap<Number, Member> = head.members.iter().map(name).collect();
        let membership = StoredMembership::new(last, nodes.into());
        let metadata = Metadata { last, membership, retired };
        let backup = ClusterBackup { cluster: head.cluster, replica, metadata, archive: None };
        Ok(Self { backup, lines: has_lines.then_some(file) })
    }

    /// Summarizes the backup's contents. Reads and verifies the entire file. Blocks.
    pub fn facts(self) -> Result<BackupFacts, String> {
        let Self { backup, lines } = self;
        let (mut coordinations, mut latest, mut open) = (0, None, Vec::new());
        let mut count = |it: &Coordination| {
            coordinations += 1;
            latest = latest.max(it.records.last().map(|(at, _)| *at));
            if it.ended_at().is_none() {
                open.push((it.order, it.request.id.to_string()));
            }
        };
        backup.replica.recent_coordinations().for_each(|it| count(it));
        if let Some(lines) = lines {
            read_batches(lines, |portion| {
                portion.at_rest.iter().for_each(|it| count(it));
                Ok(())
            })?;
        }
        open.sort_unstable();
        Ok(BackupFacts {
            members: backup.members(),
            cluster: backup.cluster,
            last_applied: backup.metadata.last.map_or(0, |id| id.index),
            coordinations,
            open: open.into_iter().map(|(_, id)| id).collect(),
            latest,
        })
    }

    /// Writes the data for one node of a new cluster that starts from this state. Every node in
    /// `members` gets the same data. The ids of the old cluster's other nodes are retired.
    pub async fn begin(
        self,
        options: &RaftOptions,
        members: &[PeerAddress],
    ) -> Result<(), RaftError> {
        let Self { backup, lines } = self;
        let fill = |data_dir: &Path, entry: u64| {
            let Some(lines) = lines else { return Ok(()) };
            let archive = NodeArchive::open(data_dir)?;
            let store = |portion: &mut Changes| {
                portion.at_rest.iter_mut().for_each(|it| it.mark_restored(entry.cast_signed()));
                archive.fill(entry, portion)
            };
            read_batches(lines, store).map_err(|reason| {
                RaftError::Config(format!("could not restore the backup: {reason}"))
            })
        };
        backup.begin(options, members, fill).await
    }
}

fn read_line(file: &mut impl BufRead) -> Result<Vec<u8>, String> {
    let mut line = Vec::new();
    file.read_until(b'\n', &mut line).map_err(|error| error.to_string())?;
    if line.ends_with(b"\n") { Ok(line) } else { Err(DAMAGED.to_owned()) }
}

/// Passes the lines to `take` in batches. They are not verified until this returns successfully.
fn read_batches(
    mut lines: impl BufRead,
    mut take: impl FnMut(&mut Changes) -> Result<(), String>,
) -> Result<(), String> {
    let (mut portion, mut bytes) = (Changes::default(), 0);
    let mut checksum = crc32fast::Hasher::new();
    loop {
        let line = read_line(&mut lines)?;
        if line == b"\n" {
            break;
        }
        checksum.update(&line);
        portion.add(serde_json::from_slice::<Archived>(&line).map_err(|_| DAMAGED)?);
        bytes += line.len();
        if bytes >= BATCH_BYTES {
            take(&mut std::mem::take(&mut portion))?;
            bytes = 0;
        }
    }
    if read_line(&mut lines)? != line_of(&checksum.finalize()) {
        return Err(DAMAGED.to_owned());
    }
    take(&mut portion)
}
