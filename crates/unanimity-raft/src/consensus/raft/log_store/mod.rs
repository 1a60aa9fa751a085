//! Openraft's log storage, which holds the vote and the entries that are not yet in a snapshot.
//!
//! The log is stored on disk in `db::segments`, or only in memory. Entries since the last purge are
//! always kept in memory too, and replication reads them from there. `writer` is the thread that
//! writes to disk, and `record` defines the format. Invariants:
//! - A vote is durable before it is cast, and an entry is durable before it is acknowledged.
//! - A log that has lost acknowledged records is rejected, not truncated. An unreadable record that
//!   is followed by a later batch must once have been durable, because a batch is written only
//!   after the previous one is synced.
//! - Openraft purges entries only after the snapshot that contains them is stored. After a crash,
//!   that snapshot may therefore be ahead of the log, or contradict it.

mod record;
mod writer;

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, LogIdOptionExt as _, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use self::record::{LogContents, Record};
use self::writer::{Job, Writer};
use super::error::{REPLACE_NODE_HINT, RaftError};
use super::identity::Identity;
use super::types::{Entry, LogId, Membership, Payload, Types, Vote};
use crate::base::sync::lock;
use crate::db::segments::{LogError, SegmentLog, SegmentSizes};

/// How long to wait for the file lock, which an exiting process may still hold.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum size of the proposals in one replication request, unless a single entry is larger.
const REPLICATED_BYTES_MAX: usize = 2 << 20;
/// Small services rarely fill the first segment. With 64 callers, a segment fills in seconds.
pub(super) const SIZES: SegmentSizes = SegmentSizes { first: 4 << 20, most: 64 << 20, total: None };

/// A node's log. Clones share the same log.
#[derive(Clone)]
pub(super) struct LogStore {
    contents: Arc<Mutex<LogContents>>,
    /// `None` for an in-memory log.
    writer: Option<Arc<Writer>>,
}

impl LogStore {
    /// Creates an in-memory log.
    pub(super) fn in_memory() -> Self {
        Self { contents: Arc::default(), writer: None }
    }

    /// Opens or creates the log in `data_dir`. Blocks.
    pub(super) fn open(
        data_dir: &Path,
        identity: &Identity,
        sizes: SegmentSizes,
    ) -> Result<Self, RaftError> {
        let folder = data_dir.join("log");
        let sizes = crate::base::simulated::segment_sizes()
            .map_or(sizes, |(first, most)| SegmentSizes { first, most, total: None });
        let broken = |error| RaftError::log(&folder, error);
        // A new log starts at 1. A purge never removes the last segment.
        let first = if folder.is_dir() { SegmentLog::first_in(&folder) } else { Ok(None) };
        let first = first.map_err(|error| broken(LogError::Io(error)))?;
        let opened = SegmentLog::open_locked(&folder, identity.tag(), sizes, LOCK_TIMEOUT, || {
            identity.check(data_dir, first.is_none()).map_err(OpenError::Raft)?;
            Ok(first.map_or(0, |first| first - 1))
        });
        let mut log = opened.map_err(|refusal| match refusal {
            OpenError::Log(error) => broken(error),
            OpenError::Raft(error) => error,
        })?;
        let mut contents = replay_log(&mut log, &folder)?;
        let indexes = contents.entries.iter().map(|entry| entry.log_id.index);
        let positions =
            indexes.zip(std::mem::take(&mut contents.positions)).collect::<VecDeque<_>>();
        // The open log holds the file lock, so only one process can run the node.
        let writer = Writer::start(log, positions).map_err(|error| broken(LogError::Io(error)))?;
        Ok(Self { contents: Arc::new(Mutex::new(contents)), writer: Some(Arc::new(writer)) })
    }

    /// Whether a process has the log in `data_dir` open, even if that process is suspended.
    pub(super) fn is_open(data_dir: &Path) -> bool {
        let path = data_dir.join("log").join("lock");
        let file =
            crate::db::lock_file::LockFile::open_with(&path, std::fs::File::options().read(true));
        // A shared lock, so that two processes that look do not see each other.
        file.is_ok_and(|it| matches!(it.try_lock_shared(), Err(std::fs::TryLockError::WouldBlock)))
    }

    /// Makes the log continue the snapshot, which covers everything up to `through`. Fails if one
    /// of the two directories has been deleted.
    pub(super) fn follow_snapshot(&self, through: Option<LogId>) -> Result<(), String> {
        let purged = self.lock().purged;
        if purged > through {
            let index = purged.map_or(0, |id| id.index);
            return Err(format!("the snapshot that covers the log up to entry {index} is missing"));
        }
        if through.is_some() && self.is_empty() {
            return Err("a snapshot exists, but the log is missing".to_owned());
        }
        if let Some(id) = through.filter(|_| purged < through)
            && self.lock().entries.iter().all(|entry| entry.log_id != id)
        {
            self.purge_through(id);
        }
        Ok(())
    }

    fn purge_through(&self, id: LogId) {
        let (vote, committed) = {
            let mut contents = self.lock();
            contents.purge(id);
            (contents.vote, contents.committed)
        };
        if let Some(writer) = &self.writer {
            writer.push(Job::Purge { purged: id, vote, committed });
        }
    }

    /// The last entry, whether in the log or in a snapshot.
    pub(super) fn last(&self) -> Option<LogId> {
        self.lock().last()
    }

    pub(super) fn membership(&self) -> Option<Membership> {
        self.lock().entries.iter().rev().find_map(|entry| match &entry.payload {
            EntryPayload::Membership(membership) => Some(membership.clone()),
            _ => None,
        })
    }

    /// Whether the node has neither voted nor stored an entry.
    pub(super) fn is_empty(&self) -> bool {
        let contents = self.lock();
        contents.vote.is_none() && contents.last().is_none()
    }

    pub(super) fn vote(&self) -> Option<Vote> {
        self.lock().vote
    }

    /// The total size of the proposals in the log.
    pub(super) fn bytes(&self) -> usize {
        self.lock().entries.iter().map(payload_bytes).sum()
    }

    /// Flushes pending jobs and unlocks the directory. Blocks.
    pub(super) fn close(&self) {
        if let Some(writer) = &self.writer {
            writer.close();
        }
    }

    /// Makes every later sync fail.
    #[cfg(test)]
    pub(super) fn fail_disk(&self) {
        self.writer.as_ref().expect("a log on disk").fail_disk();
    }

    /// Drops the last commit marker before it reaches the disk, as if the process had been killed.
    #[cfg(test)]
    pub(super) fn lose_mark(&self) {
        self.writer.as_ref().expect("a log on disk").lose_mark();
    }

    fn lock(&self) -> MutexGuard<'_, LogContents> {
        lock(&self.contents)
    }
}

enum OpenError {
    Log(LogError),
    Raft(RaftError),
}

impl From<LogError> for OpenError {
    fn from(error: LogError) -> Self {
        Self::Log(error)
    }
}

fn replay_log(log: &mut SegmentLog, folder: &Path) -> Result<LogContents, RaftError> {
    let mut contents = LogContents::default();
    let damaged =
        |reason: String| RaftError::data(folder, format!("{reason}; {REPLACE_NODE_HINT}"));
    log.catch_up(|position, payload| {
        let added = Record::read(payload).and_then(|record| contents.add(position, record));
        added.map_err(|reason| LogError::Damaged(format!("record {position}: {reason}")))
    })
    .map_err(|error| RaftError::log(folder, error))?;
    let torn = log.tail() + 1;
    let stranded = log.stranded().map_err(|error| RaftError::log(folder, error))?;
    if stranded.iter().any(|(_, payload)| Record::batch_start(payload).is_some_and(|at| at > torn))
    {
        return Err(damaged(format!("record {torn} is unreadable, but later records exist")));
    }
    // The node is about to acknowledge these entries, which its last process may not have synced.
    log.settle().and_then(|()| log.sync()).map_err(|error| RaftError::log(folder, error))?;
    contents.check_gaps().map_err(damaged)?;
    Ok(contents)
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<Entry>> {
        let contents = self.lock();
        let Some(first) = contents.entries.front().map(|entry| entry.log_id.index) else {
            return Ok(Vec::new());
        };
        let offset =
            |index: u64| usize::try_from(index.saturating_sub(first)).unwrap_or(usize::MAX);
        let from = match range.start_bound() {
            Bound::Included(index) => offset(*index),
            Bound::Excluded(index) => offset(index + 1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(index) => offset(index + 1),
            Bound::Excluded(index) => offset(*index),
            Bound::Unbounded => usize::MAX,
        };
        let to = to.min(contents.entries.len());
        Ok(if from < to { contents.entries.range(from..to).cloned().collect() } else { Vec::new() })
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.vote())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let mut entries = self.try_get_log_entries(start..end).await?;
        let mut bytes = 0;
        let fitting = entries.iter().take_while(|entry| {
            let fits = bytes <= REPLICATED_BYTES_MAX;
            bytes += payload_bytes(entry);
            fits && bytes <= REPLICATED_BYTES_MAX
        });
        let count = fitting.count().max(1);
        entries.truncate(count);
        Ok(entries)
    }
}

pub(super) fn payload_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(Payload::Entry(text)) => text.get().len(),
        _ => 0,
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let contents = self.lock();
        Ok(LogState { last_purged_log_id: contents.purged, last_log_id: contents.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        if let Some(writer) = &self.writer {
            let (reply, written) = oneshot::channel();
            writer.push(Job::Vote(*vote, reply));
            let lost = |_| Err(io::Error::other("this node's log was closed"));
            written.await.unwrap_or_else(lost)?;
        }
        self.lock().vote = Some(*vote);
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.lock().committed = committed;
        if let (Some(writer), Some(id)) = (&self.writer, committed) {
            writer.mark_committed(id);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, flushed: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        self.lock().entries.extend(entries.iter().cloned());
        match &self.writer {
            Some(writer) => writer.push(Job::Entries(entries, flushed, writer.room().await?)),
            None => flushed.io_completed(Ok(())),
        }
        Ok(())
    }

    async fn truncate_after(&mut self, kept: Option<LogId>) -> io::Result<()> {
        let index = kept.next_index();
        self.lock().truncate(index);
        if let Some(writer) = &self.writer {
            // Truncated entries were never acknowledged, so it is harmless if they reappear after a
            // crash. Their replacements follow in the same stream.
            writer.push(Job::Truncate(index));
        }
        Ok(())
    }

    async fn purge(&mut self, id: LogId) -> io::Result<()> {
        self.purge_through(id);
        Ok(())
    }
}
