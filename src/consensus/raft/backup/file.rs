//! The file of a backup: a line of JSON, and the state as snapshots have it.
//!
//! With rules that have an archive, the state has only what is open. A line follows for each thing
//! in the archive, then an empty line, and the checksum of these lines. Invariants: those lines are
//! never in memory together; a file that is incomplete or damaged is refused.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::path::Path;

use openraft::{CommittedLeaderId, LogId};
use serde::{Deserialize, Serialize};

use super::ClusterBackup;
use crate::consensus::raft::archive::NodeArchive;
use crate::consensus::raft::error::RaftError;
use crate::consensus::raft::options::RaftOptions;
use crate::consensus::raft::state_machine::{Metadata, pack, pack_open, unpack_state};
use crate::consensus::raft::transport::PeerAddress;
use crate::consensus::raft::types::{Member, Membership, Number, StoredMembership, number};
use crate::model::time::Timestamp;
use crate::protocol::replica::{Archived, Changes, Coordination, Rules};

/// The format whose state has everything.
const WHOLE: u32 = 1;
/// The format with lines behind the state.
const WITH_LINES: u32 = 2;
/// How many bytes of lines one transaction writes to a new archive.
const PORTION_BYTES: usize = 4 << 20;
const DAMAGED: &str = "it is incomplete or damaged; use another copy";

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
    /// Writes the backup. Blocks.
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let has_lines = self.replica.rules() >= Rules::EVENTS;
        let state = if has_lines { pack_open } else { pack }(&self.replica, &self.metadata);
        let head = Head {
            unanimity: MARK.to_owned(),
            format: if has_lines { WITH_LINES } else { WHOLE },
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
        // A read that fails returns nothing.
        if let Some(reason) = self.archive.as_ref().and_then(|archive| archive.failure()) {
            return Err(io::Error::other(reason));
        }
        writeln!(out, "\n{}", checksum.finalize())
    }
}

fn line_of(value: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("names and values are text");
    line.push(b'\n');
    line
}

/// A backup in a file, whose state was read.
pub struct BackupFile {
    backup: ClusterBackup,
    /// The lines behind the state, if its format has any.
    lines: Option<BufReader<File>>,
}

impl BackupFile {
    /// Reads the state of a backup. The error says what is wrong. Blocks.
    pub fn open(path: &Path) -> Result<Self, String> {
        let mut file = BufReader::new(File::open(path).map_err(|error| error.to_string())?);
        let head: Head =
            serde_json::from_slice(&read_line(&mut file)?).map_err(|error| error.to_string())?;
        if head.unanimity != MARK {
            return Err("it is no backup of a cluster".to_owned());
        }
        if head.format > WITH_LINES {
            return Err(format!("it has format {}; install the newer release", head.format));
        }
        let has_lines = head.format == WITH_LINES;
        let (mut state, limit) = (Vec::new(), if has_lines { head.bytes as u64 } else { u64::MAX });
        file.by_ref().take(limit).read_to_end(&mut state).map_err(|error| error.to_string())?;
        if head.bytes != state.len() || head.checksum != crc32fast::hash(&state) {
            return Err(DAMAGED.to_owned());
        }
        let (replica, retired) = unpack_state(&state)?;
        let last = Some(LogId::new(CommittedLeaderId::new(head.term, 0), head.index));
        let name = |id: &String| (number(id), Member { id: id.clone(), ..Member::default() });
        let nodes: BTreeMap<Number, Member> = head.members.iter().map(name).collect();
        let voters = nodes.keys().copied().collect();
        let membership = StoredMembership::new(last, Membership::new(vec![voters], nodes));
        let metadata = Metadata { last, membership, retired };
        let backup = ClusterBackup { cluster: head.cluster, replica, metadata, archive: None };
        Ok(Self { backup, lines: has_lines.then_some(file) })
    }

    /// What it contains. Reads and checks the whole file. Blocks.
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
            read_portions(lines, |portion| {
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

    /// Writes the data of one node of a new cluster that begins with this state. Every node of
    /// `members` gets the same. The ids of other nodes, which the old cluster had, are retired.
    pub async fn begin(
        self,
        options: &RaftOptions,
        members: &[PeerAddress],
    ) -> Result<(), RaftError> {
        let Self { backup, lines } = self;
        let fill = |data_dir: &Path, entry| {
            let Some(lines) = lines else { return Ok(()) };
            let archive = NodeArchive::open(data_dir)?;
            read_portions(lines, |portion| archive.fill(entry, portion)).map_err(|reason| {
                RaftError::Config(format!("the backup is not restored: {reason}"))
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

/// Passes the lines on in portions. They are known to be right only when it has succeeded.
fn read_portions(
    mut lines: impl BufRead,
    mut take: impl FnMut(&Changes) -> Result<(), String>,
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
        if bytes >= PORTION_BYTES {
            take(&std::mem::take(&mut portion))?;
            bytes = 0;
        }
    }
    if read_line(&mut lines)? != line_of(&checksum.finalize()) {
        return Err(DAMAGED.to_owned());
    }
    take(&portion)
}
