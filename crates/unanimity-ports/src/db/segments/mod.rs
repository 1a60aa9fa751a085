//! A segmented log. Segments are preallocated, zero-filled files that are written sequentially.
//!
//! A record is a position and a payload. Several processes can share a log: a writer takes the
//! folder lock, reads to the end ([`SegmentLog::catch_up`]), and appends. `frame` encodes records,
//! `spare` preallocates the next segment, `prepared` builds a segment for a long record, and `lock`
//! implements the folder lock.
//!
//! Invariants:
//! - Positions increase by one from frame to frame, including across segments.
//! - [`SegmentLog::sync`] covers all earlier records, because a segment is fully synced before the
//!   next one receives any.
//! - The space after the last record is all zeros. A partial write, by this process or a killed
//!   one, is zeroed under the lock before the next write.
//! - No sync succeeds after the folder has been removed, because no later process would find the
//!   records.
//! - A failed sync is never retried, because the kernel may have dropped the dirty pages, and a
//!   second call would succeed without writing them.
//! - For the same reason, what a process merely finds is not known to be on disk. It writes such
//!   records again before its next sync, and syncs the name of such a segment.
//! - An empty segment that is too small gets an end marker like any other, and is then replaced by
//!   its successor, which has the same name. Until then, it is the end of the log.
//! - The log's path is durable before its first segment exists.
//! - An unreadable record with nothing after it is treated as a torn write, and ends the log. If a
//!   later segment exists, the log is corrupt and cannot be opened.

mod error;
mod faults;
mod frame;
mod lock;
#[cfg(test)]
mod model_test;
mod prepared;
mod segment;
mod spare;
mod stranded;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use error::LogError;
pub use frame::{Batch, Tag};
pub use prepared::{PreparedSegment, SegmentPreparer};
pub use segment::SegmentSizes;
pub use spare::SpareJob;

use frame::{Decoded, FRAME_BYTES, HEADER_BYTES};
use lock::FolderLock;
use segment::Segment;
use spare::SpareSegments;

use crate::base::failpoint;
use crate::base::system::sync_parents;

/// The factor by which each segment is larger than the previous one.
const GROWTH: u64 = 4;

/// A log that this process has open.
pub struct SegmentLog {
    folder: PathBuf,
    tag: Tag,
    sizes: SegmentSizes,
    lock: FolderLock,
    segment: Segment,
    /// The offset of the next frame.
    offset: u64,
    /// The position of the last record.
    tail: i64,
    /// Whether the current segment has its end marker and the next segment does not exist yet.
    is_full: bool,
    /// See [`SegmentLog::writes`].
    writes: u64,
    /// Whether a write by this process failed, and may have left partial data.
    is_dirty: bool,
    is_synced: bool,
    /// Where the frames of this segment begin that were read since the last sync.
    found_from: Option<u64>,
    broken: Option<String>,
    next_bytes: u64,
    /// The size of the spare segment to preallocate. Set when a segment is half full.
    spare_bytes: Option<u64>,
    /// The first position of each segment except the oldest. A segment can be removed once every
    /// record before the next boundary is stored elsewhere.
    boundaries: VecDeque<i64>,
    spares: SpareSegments,
    buffer: Vec<u8>,
}

impl SegmentLog {
    /// Opens or creates the log in `folder` and takes the lock, which the caller releases after
    /// [`Self::catch_up`]. `after` is called under the lock. It returns the position up to which
    /// records are stored elsewhere, and so may be missing from the log.
    pub fn open_locked<E: From<LogError>>(
        folder: &Path,
        tag: Tag,
        sizes: SegmentSizes,
        patience: Duration,
        after: impl FnOnce() -> Result<i64, E>,
    ) -> Result<Self, E> {
        super::private::make_folder(folder, None).map_err(LogError::Io)?;
        let lock = FolderLock::open(&folder.join("lock")).map_err(LogError::Io)?;
        lock.acquire(patience)?;
        let after = after()?;
        segment::remove_foreign_spares(folder);
        let spares = SpareSegments::new(folder);
        let at = segment::containing(folder, after, &tag)?;
        let segment = match at {
            Some(segment) => segment,
            None => {
                sync_parents(folder).map_err(LogError::Io)?;
                Segment::create((folder, &lock), after + 1, &tag, &spares, (sizes.first, false))?
            }
        };
        Ok(Self::new(folder, tag, sizes, lock, (segment, spares))?)
    }

    /// Opens a log to read the records after `after`, and takes the lock, which the caller
    /// releases. Returns `None` if there is no log. Writes nothing.
    pub fn open_to_read(
        folder: &Path,
        tag: Tag,
        sizes: SegmentSizes,
        patience: Duration,
        after: i64,
    ) -> Result<Option<Self>, LogError> {
        if Self::first(folder).is_none() {
            return Ok(None);
        }
        let lock = FolderLock::open(&folder.join("lock"))?;
        lock.acquire(patience)?;
        let Some(segment) = segment::containing(folder, after, &tag)? else { return Ok(None) };
        Self::new(folder, tag, sizes, lock, (segment, SpareSegments::new(folder))).map(Some)
    }

    /// Waits until no process holds the lock of the log in `folder`, if there is a log.
    pub fn wait_for_lock(folder: &Path, patience: Duration) -> Result<(), LogError> {
        if Self::first(folder).is_none() {
            return Ok(());
        }
        FolderLock::open(&folder.join("lock"))?.acquire(patience)
    }

    /// Like [`Self::open_to_read`], but does not take the lock. Used when the log's owner cannot
    /// release it.
    pub fn open_unlocked(
        folder: &Path,
        tag: Tag,
        sizes: SegmentSizes,
        after: i64,
    ) -> Result<Option<Self>, LogError> {
        let lock = FolderLock::open(&folder.join("lock"))?;
        let Some(segment) = segment::containing(folder, after, &tag)? else { return Ok(None) };
        Self::new(folder, tag, sizes, lock, (segment, SpareSegments::new(folder))).map(Some)
    }

    fn new(
        folder: &Path,
        tag: Tag,
        sizes: SegmentSizes,
        lock: FolderLock,
        (segment, spares): (Segment, SpareSegments),
    ) -> Result<Self, LogError> {
        let mut log = Self {
            folder: folder.to_owned(),
            tag,
            sizes,
            lock,
            tail: segment.first() - 1,
            segment,
            offset: HEADER_BYTES as u64,
            is_full: false,
            writes: 0,
            is_dirty: false,
            is_synced: false,
            found_from: None,
            broken: None,
            next_bytes: (sizes.first * GROWTH).min(sizes.most),
            spare_bytes: None,
            boundaries: VecDeque::new(),
            spares,
            buffer: Vec::new(),
        };
        log.find_boundaries()?;
        Ok(log)
    }

    /// Opens a second handle that continues reading from this one's position. It must not write.
    pub fn follower(&self) -> Result<Self, LogError> {
        let segment = Segment::open(&self.folder, self.segment.first(), &self.tag)?;
        let lock = FolderLock::open(&self.folder.join("lock"))?;
        let spares = SpareSegments::new(&self.folder);
        let mut log = Self::new(&self.folder, self.tag, self.sizes, lock, (segment, spares))?;
        (log.offset, log.tail, log.is_full) = (self.offset, self.tail, self.is_full);
        Ok(log)
    }

    /// Rewinds, so that every record after `after` is read again.
    pub fn rewind(&mut self, after: i64) -> Result<(), LogError> {
        let segment = segment::containing(&self.folder, after, &self.tag)?.ok_or(LogError::Gap)?;
        self.tail = segment.first() - 1;
        self.enter(segment);
        self.find_boundaries()
    }

    fn find_boundaries(&mut self) -> Result<(), LogError> {
        let firsts = segment::list(&self.folder)?;
        let here = self.segment.first();
        self.boundaries = firsts.into_iter().skip(1).filter(|first| *first <= here).collect();
        Ok(())
    }

    /// The first position of the log in this folder, or `None` if there is no log.
    pub fn first(folder: &Path) -> Option<i64> {
        segment::list(folder).ok()?.first().copied()
    }

    /// The position of the last record.
    pub fn tail(&self) -> i64 {
        self.tail
    }

    /// Takes the lock, so that only this process can write.
    pub fn lock(&self, patience: Duration) -> Result<(), LogError> {
        self.lock.acquire(patience)
    }

    /// Releases the lock.
    pub fn unlock(&self) {
        self.lock.release();
    }

    /// Reads the new records from other processes, in order. If the lock is not held, a partially
    /// written record is left for the next call.
    pub fn catch_up<E: From<LogError>>(
        &mut self,
        mut each: impl FnMut(i64, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        loop {
            let mut buffer = std::mem::take(&mut self.buffer);
            let read = self.read_segment(&mut buffer, &mut each);
            self.buffer = buffer;
            read?;
            if !self.is_full || !self.enter_next()? {
                return Ok(());
            }
        }
    }

    /// Reads to the end of the current segment.
    fn read_segment<E: From<LogError>>(
        &mut self,
        buffer: &mut Vec<u8>,
        each: &mut impl FnMut(i64, &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        // Start with a small read, because there are rarely new records.
        let mut read_bytes = FRAME_BYTES;
        while !self.is_full {
            self.segment.read(self.offset, read_bytes, buffer).map_err(LogError::Io)?;
            let mut taken = 0;
            let short = loop {
                match frame::decode(&buffer[taken..]) {
                    Decoded::Record { position, payload, bytes } if position == self.tail + 1 => {
                        each(position, payload)?;
                        self.tail = position;
                        self.is_synced = false;
                        self.found_from.get_or_insert(self.offset);
                        taken += bytes;
                        self.offset += bytes as u64;
                    }
                    Decoded::Continued(next) if next == self.tail + 1 => {
                        self.is_full = true;
                        self.found_from.get_or_insert(self.offset);
                        return Ok(());
                    }
                    Decoded::Incomplete(bytes) => break bytes,
                    Decoded::Unwritten
                    | Decoded::Invalid
                    | Decoded::Record { .. }
                    | Decoded::Continued(_) => {
                        return Ok(());
                    }
                }
            };
            if self.offset + short as u64 > self.segment.bytes() {
                return Ok(());
            }
            read_bytes = short.max(segment::READ_BYTES);
        }
        Ok(())
    }

    /// Advances from a full segment to the next one. Returns false if that does not exist yet.
    fn enter_next(&mut self) -> Result<bool, LogError> {
        match Segment::open(&self.folder, self.tail + 1, &self.tag) {
            Ok(next) if next.first() == self.segment.first() && next.awaits_replacement()? => {
                Ok(false)
            }
            Ok(next) => {
                self.enter(next);
                Ok(true)
            }
            Err(LogError::Io(error)) if error.kind() == io::ErrorKind::NotFound => {
                let firsts = segment::list(&self.folder)?;
                let is_gone = firsts.last().is_some_and(|last| *last > self.tail + 1);
                if is_gone { Err(LogError::Gap) } else { Ok(false) }
            }
            Err(error) => Err(error),
        }
    }

    fn enter(&mut self, next: Segment) {
        if next.first() > self.tail {
            self.boundaries.push_back(next.first());
        }
        self.segment = next;
        self.offset = HEADER_BYTES as u64;
        self.is_full = false;
        self.found_from = None;
        self.is_synced = false;
    }

    /// Checks the space after the last record, and zeroes the remains of a torn write. The caller
    /// must hold the lock. Called when the log is opened, because a power failure can leave
    /// arbitrary bytes.
    pub fn settle(&mut self) -> Result<(), LogError> {
        let firsts = segment::list(&self.folder)?;
        if firsts.iter().any(|first| *first > self.segment.first()) {
            // A segment and its end marker are fully synced before the next segment is created.
            let (name, tail) = (segment::name(self.segment.first()), self.tail);
            let message =
                format!("{name} is unreadable after record {tail}, but later segments exist");
            return Err(LogError::Damaged(message));
        }
        if self.is_full || self.segment.is_zero_from(self.offset)? {
            return Ok(());
        }
        self.wipe()
    }

    /// Continues the log after `position`, up to which records are stored elsewhere. This is needed
    /// because a power failure can lose log records that no caller waited for. The caller must hold
    /// the lock. Called when the log is opened.
    pub fn skip_to(&mut self, position: i64) -> Result<(), LogError> {
        if self.tail < position {
            self.tail = position;
            self.begin_next(0)?;
        }
        Ok(())
    }

    /// Checks that a record can be written, by writing zeros at its offset or by creating the next
    /// segment if one is needed. The caller must hold the lock and have called
    /// [`SegmentLog::catch_up`].
    pub fn probe(&mut self) -> Result<(), LogError> {
        self.check_usable()?;
        if self.is_full {
            return self.roll(0);
        }
        if self.has_partial_write()? {
            return self.wipe();
        }
        let room = usize::try_from(self.segment.bytes() - self.offset).unwrap_or(FRAME_BYTES);
        let zeros = &[0; FRAME_BYTES][..room.min(FRAME_BYTES)];
        self.segment.write(self.offset, zeros).map_err(LogError::Io)
    }

    /// Starts a new segment, so that the earlier ones can be removed. The caller must hold the
    /// lock.
    pub fn renew(&mut self) -> Result<(), LogError> {
        self.check_usable()?;
        if self.tail < self.segment.first() && !self.is_full {
            return Ok(());
        }
        self.next_bytes = self.sizes.first;
        self.roll(0)
    }

    fn wipe(&mut self) -> Result<(), LogError> {
        self.segment.zero_from(self.offset)?;
        self.segment.sync().map_err(|error| self.poison(&error))?;
        self.is_dirty = false;
        Ok(())
    }

    /// Appends records. The caller must hold the lock and have called [`SegmentLog::catch_up`].
    pub fn append(&mut self, batch: &Batch) -> Result<(), LogError> {
        self.check_usable()?;
        if batch.is_empty() {
            return Ok(());
        }
        if self.has_partial_write()? {
            self.wipe()?;
        }
        let needed = (batch.bytes().len() + FRAME_BYTES) as u64;
        if self.is_full || self.offset + needed > self.segment.bytes() {
            self.roll(needed)?;
        }
        self.is_synced = false;
        self.writes += 1;
        if let Err(error) = self.segment.write(self.offset, batch.bytes()) {
            self.is_dirty = true;
            return Err(LogError::Io(error));
        }
        let (half, before) = (self.segment.bytes() / 2, self.offset);
        self.offset += batch.bytes().len() as u64;
        self.tail = batch.last();
        if before < half && self.offset >= half {
            self.spare_bytes = Some(self.next_bytes);
        }
        failpoint::hit("segment", "written");
        Ok(())
    }

    /// Whether the space after the last record must be zeroed. An end marker is never zeroed, even
    /// if it is where a write of this process has failed.
    fn has_partial_write(&mut self) -> Result<bool, LogError> {
        Ok(!self.is_full && (self.is_dirty || !self.is_next_frame_zeroed()?))
    }

    /// Whether the space for the next frame header is all zeros. A process that was killed during a
    /// write would have left the start of a frame there.
    fn is_next_frame_zeroed(&mut self) -> Result<bool, LogError> {
        let bytes =
            FRAME_BYTES.min(usize::try_from(self.segment.bytes() - self.offset).unwrap_or(0));
        self.segment.read(self.offset, bytes, &mut self.buffer)?;
        Ok(self.buffer.iter().all(|byte| *byte == 0))
    }

    /// Returns a preparer for records that are too long to write while other callers wait.
    pub fn preparer(&self) -> SegmentPreparer {
        SegmentPreparer::new(&self.folder, self.sizes.first)
    }

    /// Appends the record in a prepared segment, and returns the size of its frame. Returns `None`
    /// if the segment cannot be used, in which case the record must be appended normally. The
    /// caller must hold the lock and have called [`SegmentLog::catch_up`].
    pub fn append_prepared(
        &mut self,
        prepared: PreparedSegment,
    ) -> Result<Option<usize>, LogError> {
        self.check_usable()?;
        if self.tail < self.segment.first() && !self.is_full {
            // The current segment is empty, so the next one would get the same name.
            return Ok(None);
        }
        if self.has_partial_write()? {
            self.wipe()?;
        }
        self.end_segment()?;
        self.check_total(prepared.bytes())?;
        self.writes += 1;
        let (place, frame_bytes) = ((&*self.folder, &self.lock), prepared.frame_bytes());
        let next = prepared.publish(place, self.tail + 1, &self.tag)?;
        let Some(next) = next else { return Ok(None) };
        self.enter(next);
        self.offset += frame_bytes as u64;
        self.tail += 1;
        // The segment has little space left after the record.
        self.spare_bytes = Some(self.next_bytes);
        Ok(Some(frame_bytes))
    }

    /// Ends the current segment and starts the next one.
    fn roll(&mut self, needed: u64) -> Result<(), LogError> {
        self.end_segment()?;
        self.begin_next(needed)
    }

    /// Writes the end marker, and syncs the segment.
    fn end_segment(&mut self) -> Result<(), LogError> {
        if !self.is_full {
            let mark = frame::end_mark(self.tail + 1);
            if let Err(error) = self.segment.write(self.offset, &mark) {
                self.is_dirty = true;
                return Err(LogError::Io(error));
            }
            self.is_full = true;
            failpoint::hit("segment", "marked");
        }
        // Sync the entire segment before any record in the next one can count as durable.
        self.sync_segment()?;
        failpoint::hit("segment", "full");
        Ok(())
    }

    /// Fails if a new segment of `bytes` bytes would exceed the log's size limit.
    fn check_total(&self, bytes: u64) -> Result<(), LogError> {
        if let Some(total) = self.sizes.total
            && segment::total_bytes(&self.folder)? + bytes > total
        {
            let message =
                format!("the next segment would exceed the log's size limit of {total} bytes");
            return Err(LogError::Io(io::Error::new(io::ErrorKind::StorageFull, message)));
        }
        Ok(())
    }

    fn begin_next(&mut self, needed: u64) -> Result<(), LogError> {
        let needed = needed + HEADER_BYTES as u64;
        let (bytes, is_for_one_write) = (self.next_bytes.max(needed), needed > self.next_bytes);
        self.check_total(bytes)?;
        let (place, tag) = ((&*self.folder, &self.lock), &self.tag);
        let next =
            Segment::create(place, self.tail + 1, tag, &self.spares, (bytes, is_for_one_write))?;
        self.enter(next);
        self.next_bytes = (self.next_bytes * GROWTH).min(self.sizes.most);
        Ok(())
    }

    /// Syncs every record that was appended or read. After a failure, all later calls fail too.
    pub fn sync(&mut self) -> Result<(), LogError> {
        self.check_usable()?;
        if !self.is_synced {
            self.sync_segment()?;
            if self.is_removed() {
                return Err(LogError::Removed(self.folder.clone()));
            }
            self.is_synced = true;
        }
        Ok(())
    }

    fn sync_segment(&mut self) -> Result<(), LogError> {
        if let Some(from) = self.found_from {
            let mark = if self.is_full { FRAME_BYTES as u64 } else { 0 };
            self.segment.rewrite(from, self.offset + mark)?;
            self.found_from = None;
        }
        self.segment.sync_name(&self.folder)?;
        self.segment.sync().map_err(|error| self.poison(&error))
    }

    /// How often this process has started to write records. A failed write counts, because some
    /// of its records may be in the log.
    pub fn writes(&self) -> u64 {
        self.writes
    }

    /// The log's folder.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Whether the folder has been removed since this process opened it.
    pub fn is_removed(&self) -> bool {
        self.lock.is_removed()
    }

    /// Whether this log has been replaced by another.
    pub fn is_replaced(&self) -> bool {
        self.lock.is_replaced()
    }

    /// Returns a job that preallocates the next segment, if that is due. The job may run on any
    /// thread. If it is not run, the segment is created on demand.
    pub fn spare_job(&mut self) -> Option<SpareJob> {
        self.spare_bytes.take().map(|bytes| self.spares.job(bytes))
    }

    fn check_usable(&self) -> Result<(), LogError> {
        self.broken.clone().map_or(Ok(()), |message| Err(LogError::Broken(message)))
    }

    fn poison(&mut self, error: &io::Error) -> LogError {
        self.broken = Some(error.to_string());
        LogError::Broken(error.to_string())
    }

    /// Whether some segment contains only records up to `position`.
    pub fn has_segment_through(&self, position: i64) -> bool {
        self.boundaries.front().is_some_and(|first| *first <= position + 1)
    }

    /// Removes the segments that contain only records up to `position`, which must be durable
    /// elsewhere. The current segment is kept.
    pub fn remove_through(&mut self, position: i64) -> io::Result<()> {
        while self.has_segment_through(position)
            && let Some(boundary) = self.boundaries.pop_front()
        {
            for first in segment::list(&self.folder)?.into_iter().filter(|first| *first < boundary)
            {
                segment::remove(&self.folder, first)?;
            }
        }
        segment::sync_folder(&self.folder)
    }

    /// Removes every segment. All records must be durable elsewhere, and the caller must hold the
    /// lock. The log cannot be used afterwards.
    pub fn remove_all(&self) -> io::Result<()> {
        for first in segment::list(&self.folder)? {
            segment::remove(&self.folder, first)?;
        }
        segment::sync_folder(&self.folder)
    }
}
