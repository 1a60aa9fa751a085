//! Detects commits that overlap a read of the stores, by tailing the log independently of the
//! writer.
//!
//! A reader must not wait for the writer, which may be in an fsync. So the log is read a second
//! time here, on the reader's thread and without the lock. Invariants: the result reflects every
//! record that was in the log when the reader asked; if any records were missed, reads that began
//! earlier are rejected; the log is not read while there are no readers.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::error::{Result, StorageError};
use super::log;
use super::outline::Outline;
use super::view::View;
use crate::base::sync::lock;
use crate::db::segments::{LogError, SegmentLog};
use crate::journal::{Append, JournalReply, WatchedRead};
use crate::protocol::whole_reads::{Conflict, DeliveryList, ReadSet};

/// After a longer gap, the list is copied from the writer instead, because catching up on the log
/// would stall the reader's thread.
const TAIL_GAP_MAX: Duration = Duration::from_millis(250);

struct TailState {
    list: DeliveryList,
    log: Option<SegmentLog>,
    at: Instant,
}

/// Tracks the commits that are being delivered to stores.
pub(crate) struct Deliveries {
    followed: Mutex<TailState>,
    /// Whether there is a log. In an in-memory journal, the writer reports each record instead.
    has_log: bool,
    /// The journal's location, for display.
    path: String,
    /// See [`crate::journal::Journal::take_foreign_changes`].
    pub(crate) has_foreign_changes: AtomicBool,
}

impl Deliveries {
    pub(crate) fn new(has_log: bool, path: &str) -> Self {
        let followed = TailState { list: DeliveryList::default(), log: None, at: Instant::now() };
        Self {
            followed: Mutex::new(followed),
            has_log,
            path: path.to_owned(),
            has_foreign_changes: false.into(),
        }
    }

    /// Tracks a record of an in-memory journal.
    pub(crate) fn note(&self, append: &Append) {
        if !self.has_log {
            lock(&self.followed).list.record(&append.id, append.at, &append.record);
        }
    }

    /// Begins a read. Returns `None` if the list must first be copied from the writer.
    pub(crate) fn begin_read(self: &Arc<Self>) -> Option<FileRead> {
        let mut followed = lock(&self.followed);
        if self.has_log {
            let is_old = followed.list.is_idle() && followed.at.elapsed() > TAIL_GAP_MAX;
            if followed.log.is_none() || is_old || followed.follow().is_err() {
                return None;
            }
        }
        Some(FileRead { mark: followed.list.begin_read(), deliveries: Arc::clone(self) })
    }

    /// Rebuilds the list from the writer's view and begins a read. `log` must be positioned at the
    /// end of the view.
    pub(crate) fn begin_read_from(
        self: &Arc<Self>,
        view: &View,
        log: Option<&SegmentLog>,
    ) -> Result<FileRead> {
        // Another reader may have rebuilt the list in the meantime.
        if let Some(read) = self.begin_read() {
            return Ok(read);
        }
        let mut followed = lock(&self.followed);
        followed.log = None;
        followed.list.restart();
        for (_, cached) in view.open() {
            let stored = cached.summary.get();
            followed.list.add(&stored.request, stored.created_at, stored.decision);
        }
        followed.log = log.map(SegmentLog::follower).transpose()?;
        followed.at = Instant::now();
        Ok(FileRead { mark: followed.list.begin_read(), deliveries: Arc::clone(self) })
    }

    /// Closes the log files. The writer rejects any later reads.
    pub(crate) fn close(&self) {
        let mut followed = lock(&self.followed);
        followed.log = None;
        followed.list.restart();
    }

    fn conflicts(&self, mark: u64, read: &ReadSet) -> Result<Vec<Conflict>> {
        let mut followed = lock(&self.followed);
        if self.has_log
            && let Err(error) = followed.follow()
        {
            followed.log = None;
            followed.list.restart();
            if !matches!(error, StorageError::Log(LogError::Gap)) {
                return Err(error);
            }
        }
        Ok(followed.list.conflicts(mark, read))
    }
}

impl TailState {
    /// Reads the log's new records.
    fn follow(&mut self) -> Result<()> {
        let Self { list, log, at } = self;
        *at = Instant::now();
        // Without a log, all earlier reads have already been rejected.
        let Some(log) = log else { return Ok(()) };
        log.catch_up(|position, payload| {
            match log::read_outline(position, payload)? {
                (id, at, Outline::Begin { names, has_last_resource }) => {
                    list.begun(id, at, names, has_last_resource);
                }
                (id, _, Outline::Decision(decision)) => list.decided(&id, decision),
                (id, _, Outline::End) => list.ended(&id),
                (_, _, Outline::Other) => {}
            }
            Ok(())
        })
    }
}

/// A read in progress.
pub(crate) struct FileRead {
    mark: u64,
    deliveries: Arc<Deliveries>,
}

impl WatchedRead for FileRead {
    fn conflicts(&self, read: Arc<ReadSet>, reply: JournalReply<Vec<Conflict>>) {
        let found = self.deliveries.conflicts(self.mark, &read);
        reply.send(found.map_err(|error| error.at(&self.deliveries.path)));
    }
}

impl Drop for FileRead {
    fn drop(&mut self) {
        lock(&self.deliveries.followed).list.end_read(self.mark);
    }
}
