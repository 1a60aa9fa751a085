//! The file store's log, shared by all stores, journals and processes that use one root.
//!
//! The log is kept in `<root>/.unanimity/transactions.log/` as preallocated segments (see
//! `db/segments`), so a sync writes a few sectors and no metadata. `ledger.rs` holds the state
//! derived from the entries.
//!
//! Invariants: the log is only accessed under the root lock and after [`Log::catch_up`], so all
//! processes base their decisions on the same entries. After [`Log::sync`], all earlier entries are
//! durable, whichever process wrote them. After a failed write, the in-memory state is dropped and
//! reread. After a failed sync, no further writes are made. Old segments are removed after a
//! snapshot of the state.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::entry::{Entry, Manifest, TransactionName};
use super::key::METADATA_FOLDER;
use super::ledger::Ledger;
use super::root_lock::RootLock;
use crate::db::segments::{Batch, LogError, SegmentLog, SegmentSizes, SpareJob, Tag};

const NAME: &str = "transactions.log";
const TAG: Tag = *b"unanimity file store, version 1\0";
/// Segments start small, because many folders see few transactions and the disk may be nearly full.
const SIZES: SegmentSizes = SegmentSizes { first: 32 << 10, most: 16 << 20, total: None };
/// How long to wait for the log's lock. The holder of the root lock only ever has to wait for a
/// forked child that is about to exec.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// The log is compacted when it has grown to this multiple of its last snapshot.
const SNAPSHOT_RATIO: u64 = 4;
/// The gap in positions between a log and its replacement.
const POSITION_GAP: i64 = 1 << 32;

/// One process's handle on the log of a root.
pub(super) struct Log {
    folder: PathBuf,
    sizes: SegmentSizes,
    segments: Option<SegmentLog>,
    ledger: Ledger,
    batch: Batch,
    pending: i64,
    /// The bytes written since the last snapshot, and the size of that snapshot.
    written: u64,
    snapshot_bytes: u64,
    broken: Option<String>,
}

impl Log {
    /// Does not access the disk.
    pub(super) fn new(root: &Path) -> Self {
        Self {
            folder: root.join(METADATA_FOLDER).join(NAME),
            sizes: SIZES,
            segments: None,
            ledger: Ledger::default(),
            batch: Batch::default(),
            pending: 0,
            written: 0,
            snapshot_bytes: 0,
            broken: None,
        }
    }

    /// Whether a log exists under this root.
    pub(super) fn exists_under(root: &Path) -> bool {
        SegmentLog::first(&root.join(METADATA_FOLDER).join(NAME)).is_some()
    }

    /// The folder of the log under this root.
    pub(super) fn folder_of(root: &Path) -> PathBuf {
        root.join(METADATA_FOLDER).join(NAME)
    }

    /// Copies the state to a new log in `folder`, even if a stopped process holds the old log's
    /// lock. `hold` builds the entry that reserves the keys which that process may still delete.
    /// Returns false if there is no log.
    pub(super) fn copy(
        root: &Path,
        folder: &Path,
        hold: impl FnOnce(Vec<String>) -> Manifest,
    ) -> io::Result<bool> {
        let mut old = Self::new(root);
        let Some(first) = SegmentLog::first(&old.folder) else { return Ok(false) };
        let opened = SegmentLog::open_unlocked(&old.folder, TAG, SIZES, first - 1);
        let Some(segments) = opened.map_err(|error| old.explain(error))? else { return Ok(false) };
        old.segments = Some(segments);
        old.read().map_err(|error| old.explain(error))?;
        let tail = old.segments.as_ref().map_or(0, SegmentLog::tail);
        let mut new = Self { folder: folder.to_owned(), ..Self::new(root) };
        // Skip ahead, because the stopped process may still remove old segments by name.
        let opened = SegmentLog::open_locked(folder, TAG, SIZES, LOCK_TIMEOUT, || {
            Ok::<_, LogError>(tail + POSITION_GAP)
        });
        new.segments = Some(opened.map_err(|error| new.explain(error))?);
        let decided = old.ledger.decided();
        let effects = decided.iter().flat_map(|manifest| &manifest.effects);
        let deleted = effects.filter(|effect| !effect.is_put).map(|effect| effect.key.clone());
        for entry in old.ledger.snapshot() {
            new.write(entry);
        }
        new.write(Entry::Prepared(hold(deleted.collect())));
        new.append()?;
        new.sync()?;
        old.leave();
        Ok(true)
    }

    /// Abandons a log that has been replaced, and marks it so that other processes switch to the
    /// new one.
    pub(super) fn leave(&mut self) {
        if self.pending > 0 {
            self.batch.clear();
            self.pending = 0;
        }
        self.write(Entry::Replaced {});
        let _ = self.append();
        self.reset();
    }

    /// Reads the entries that other processes have appended. Must be called first each time the
    /// lock is taken.
    pub(super) fn catch_up(&mut self, guard: &RootLock) -> io::Result<()> {
        if let Some(message) = &self.broken {
            return Err(io::Error::other(message.clone()));
        }
        // Either a thread panicked in the middle of a batch, or a stopped process has this log
        // open.
        if self.pending > 0 || self.segments.as_ref().is_some_and(SegmentLog::is_replaced) {
            self.reset();
        }
        if let Err(error) = self.try_catch_up(guard) {
            // A gap means that another process wrote a snapshot and removed the next segment to
            // read.
            self.reset();
            if !matches!(error, LogError::Gap) {
                return Err(self.explain(error));
            }
            self.try_catch_up(guard).map_err(|error| self.explain(error))?;
        }
        Ok(())
    }

    fn try_catch_up(&mut self, _guard: &RootLock) -> Result<(), LogError> {
        let is_new = self.segments.is_none();
        match &mut self.segments {
            Some(segments) => segments.lock(LOCK_TIMEOUT)?,
            none => {
                *none = Some(SegmentLog::open_locked(
                    &self.folder,
                    TAG,
                    self.sizes,
                    LOCK_TIMEOUT,
                    || Ok::<_, LogError>(SegmentLog::first(&self.folder).unwrap_or(1) - 1),
                )?);
            }
        }
        if self.read()? {
            return Err(LogError::Gap);
        }
        match &mut self.segments {
            Some(segments) if is_new => segments.settle(),
            _ => Ok(()),
        }
    }

    /// Applies all unread entries. Returns whether this log has been replaced.
    fn read(&mut self) -> Result<bool, LogError> {
        let (Some(segments), ledger) = (&mut self.segments, &mut self.ledger) else {
            return Ok(false);
        };
        let mut is_replaced = false;
        segments.catch_up(|position, payload| {
            let entry: Entry = serde_json::from_slice(payload).map_err(|error| {
                LogError::Damaged(format!(
                    "entry {position} is not recognized by this version: {error}"
                ))
            })?;
            is_replaced |= entry == Entry::Replaced {};
            ledger.apply(entry);
            Ok::<_, LogError>(())
        })?;
        Ok(is_replaced)
    }

    /// Returns the state. Fails if a write has failed since the last [`Log::catch_up`].
    pub(super) fn ledger(&self) -> io::Result<&Ledger> {
        if self.segments.is_some() { Ok(&self.ledger) } else { Err(closed()) }
    }

    /// Buffers an entry. The state changes immediately, but the entry only reaches the log with
    /// [`Log::append`].
    pub(super) fn write(&mut self, entry: Entry) {
        let Some(segments) = &self.segments else { return };
        self.pending += 1;
        let written = self
            .batch
            .push(segments.tail() + self.pending, |bytes| serde_json::to_writer(bytes, &entry));
        written.expect("names, keys and numbers are serializable");
        self.ledger.apply(entry);
    }

    /// Buffers an entry for these transactions, unless there are none.
    pub(super) fn write_for(
        &mut self,
        names: Vec<TransactionName>,
        entry: impl FnOnce(Vec<TransactionName>) -> Entry,
    ) {
        if !names.is_empty() {
            self.write(entry(names));
        }
    }

    /// Appends the buffered entries to the log, after which they survive a crash of this process.
    pub(super) fn append(&mut self) -> io::Result<()> {
        let Some(segments) = &mut self.segments else { return Err(closed()) };
        let bytes = self.batch.bytes().len() as u64;
        let appended = segments.append(&self.batch);
        self.batch.clear();
        self.pending = 0;
        self.written += bytes;
        #[cfg(test)]
        super::power_loss_test::log_written(&self.folder);
        appended.map_err(|error| self.fail(error))
    }

    /// Makes the entire log durable.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        let Some(segments) = &mut self.segments else { return Err(closed()) };
        #[cfg(test)]
        super::power_loss_test::syncs(&self.folder);
        segments.sync().map_err(|error| self.fail(error))
    }

    /// Unlocks the log. May return a background job, which can run on any thread.
    pub(super) fn unlock(&mut self) -> Option<SpareJob> {
        self.compact();
        let segments = self.segments.as_mut()?;
        segments.unlock();
        segments.spare_job()
    }

    /// Writes a snapshot and removes old segments, once the log has grown enough.
    fn compact(&mut self) {
        let Some(segments) = &self.segments else { return };
        let before = segments.tail();
        if !segments.has_segment_through(before)
            || self.written < SNAPSHOT_RATIO * self.snapshot_bytes
        {
            return;
        }
        if let Err(error) = self.replace_through(before) {
            let folder = self.folder.display();
            tracing::warn!(%folder, %error, "could not compact the file store's log");
        }
    }

    /// Removes every entry that is no longer needed, because entries have keys in them.
    pub(super) fn purge(&mut self) -> io::Result<()> {
        self.append()?;
        let Some(segments) = &mut self.segments else { return Err(closed()) };
        let before = segments.tail();
        segments.renew().map_err(|error| self.fail(error))?;
        self.replace_through(before)
    }

    /// Writes a snapshot, and removes the segments that end at or before a position.
    fn replace_through(&mut self, position: i64) -> io::Result<()> {
        for entry in self.ledger.snapshot() {
            self.write(entry);
        }
        self.written = 0;
        let synced = self.append().and_then(|()| self.sync());
        self.snapshot_bytes = std::mem::take(&mut self.written);
        synced?;
        self.segments.as_mut().map_or(Ok(()), |segments| segments.remove_through(position))
    }

    /// Drops the in-memory state. The next [`Log::catch_up`] rereads the entire log.
    pub(super) fn reset(&mut self) {
        self.segments = None;
        self.ledger = Ledger::default();
        self.batch.clear();
        self.pending = 0;
    }

    fn fail(&mut self, error: LogError) -> io::Error {
        if let LogError::Broken(_) = error {
            let message = "a sync failed, so the state on disk is unknown; check the disk, then \
                restart the service";
            self.broken = Some(format!("{}: {message}", self.folder.display()));
        }
        self.reset();
        self.explain(error)
    }

    fn explain(&self, error: LogError) -> io::Error {
        match error {
            LogError::Io(error) => {
                io::Error::new(error.kind(), format!("{}: {error}", self.folder.display()))
            }
            other => io::Error::other(format!("{}: {other}", self.folder.display())),
        }
    }
}

fn closed() -> io::Error {
    io::Error::other("the store's log could not be written; try again")
}

#[cfg(test)]
mod tests {
    use super::super::ledger::TransactionState;
    use super::super::staging::StagingArea;
    use super::*;
    use crate::participants::test_kit::{cluster, store_name};

    struct Root {
        _folder: tempfile::TempDir,
        area: StagingArea,
    }

    impl Root {
        fn new() -> Self {
            let folder = tempfile::TempDir::new().unwrap();
            let area = StagingArea::open(folder.path(), &cluster(), &store_name()).unwrap();
            Self { _folder: folder, area }
        }

        /// A log of small segments.
        fn log(&self) -> Log {
            let sizes = SegmentSizes { first: 4 << 10, most: 8 << 10, total: None };
            Log { sizes, ..Log::new(&self.area.root) }
        }

        fn write(&self, log: &mut Log, entries: impl IntoIterator<Item = Entry>) {
            let guard = self.area.lock().unwrap();
            log.catch_up(&guard).unwrap();
            entries.into_iter().for_each(|entry| log.write(entry));
            log.append().and_then(|()| log.sync()).unwrap();
            log.unlock();
        }

        fn state(&self, log: &mut Log, name: &TransactionName) -> TransactionState {
            let guard = self.area.lock().unwrap();
            log.catch_up(&guard).unwrap();
            let state = log.ledger().unwrap().state(name);
            log.unlock();
            state
        }
    }

    fn name(transaction: &str) -> TransactionName {
        TransactionName { store: "c/s".to_owned(), transaction: transaction.to_owned() }
    }

    fn committed(transaction: &str) -> Entry {
        Entry::Committed { names: vec![name(transaction)] }
    }

    #[test]
    fn a_long_log_is_shortened_and_an_idle_process_finds_the_same_state() {
        let root = Root::new();
        let (mut busy, mut idle) = (root.log(), root.log());
        root.write(&mut idle, [committed("first")]);
        for number in 0..2_000 {
            let over = name(&number.to_string());
            let forgotten = Entry::Forgotten { names: vec![over.clone()] };
            root.write(&mut busy, [committed(&over.transaction), forgotten]);
        }
        let segments = std::fs::read_dir(&busy.folder).unwrap().count();
        assert!(segments < 10, "{segments} files are left");
        for log in [&mut busy, &mut idle, &mut root.log()] {
            assert_eq!(root.state(log, &name("first")), TransactionState::Committed);
            assert_eq!(root.state(log, &name("7")), TransactionState::None);
        }
        root.write(&mut idle, [committed("last")]);
        assert_eq!(root.state(&mut busy, &name("last")), TransactionState::Committed);
    }

    #[test]
    fn a_purged_log_has_only_the_state_and_an_idle_process_finds_it() {
        let root = Root::new();
        let (mut busy, mut idle) = (root.log(), root.log());
        root.write(&mut idle, [committed("first"), committed("secret")]);
        for _ in 0..3 {
            root.write(&mut busy, [Entry::Forgotten { names: vec![name("secret")] }]);
            let guard = root.area.lock().unwrap();
            busy.catch_up(&guard).and_then(|()| busy.purge()).unwrap();
            busy.unlock();
        }
        for file in std::fs::read_dir(&busy.folder).unwrap() {
            let bytes = std::fs::read(file.unwrap().path()).unwrap();
            assert!(!String::from_utf8_lossy(&bytes).contains("secret"));
        }
        for log in [&mut busy, &mut idle, &mut root.log()] {
            assert_eq!(root.state(log, &name("first")), TransactionState::Committed);
            assert_eq!(root.state(log, &name("secret")), TransactionState::None);
        }
    }

    #[test]
    fn an_entry_of_a_later_version_is_refused_and_the_log_is_named() {
        let root = Root::new();
        let mut log = root.log();
        root.write(&mut log, [committed("first")]);
        let segments = log.segments.as_mut().unwrap();
        segments.lock(LOCK_TIMEOUT).unwrap();
        let mut batch = Batch::default();
        let message = br#"{"entry":"unheard"}"#;
        let push = batch.push(segments.tail() + 1, |bytes| {
            bytes.extend_from_slice(message);
            Ok::<_, LogError>(())
        });
        push.and_then(|()| segments.append(&batch)).unwrap();
        segments.unlock();
        let guard = root.area.lock().unwrap();
        let reason = root.log().catch_up(&guard).unwrap_err().to_string();
        assert!(reason.contains(NAME) && reason.contains("unheard"), "{reason}");
    }
}
