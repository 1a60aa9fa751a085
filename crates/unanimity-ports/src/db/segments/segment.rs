//! A single log file: its name, its header, and positional reads and writes.
//!
//! Invariants: a segment gets its name only after its header is on disk; its size never changes.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::Path;

use super::error::LogError;
use super::faults;
use super::frame::{self, Decoded, FRAME_BYTES, HEADER_BYTES, Tag};
use super::lock::FolderLock;
use super::spare::{self, SpareSegments, ZeroedFile};
use crate::base::failpoint;
use crate::base::system::{self, FileExt as _, unless_missing};

/// The size of each read.
pub(super) const READ_BYTES: usize = 64 << 10;
const SUFFIX: &str = ".log";

/// The sizes of segments.
#[derive(Clone, Copy, Debug)]
pub struct SegmentSizes {
    /// The size of the first segment. Most logs never need a second one.
    pub first: u64,
    /// The maximum size of a segment, unless a single batch needs more.
    pub most: u64,
    /// The maximum total size of all segments, or `None` for no limit.
    pub total: Option<u64>,
}

pub(super) struct Segment {
    file: File,
    first: i64,
    bytes: u64,
    is_name_synced: bool,
}

impl Segment {
    pub(super) fn open(folder: &Path, first: i64, tag: &Tag) -> Result<Self, LogError> {
        faults::check()?;
        let path = folder.join(name(first));
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let bytes = file.metadata()?.len();
        let mut header = [0; HEADER_BYTES];
        let whole = file.read_exact_at(&mut header, 0).is_ok();
        match frame::read_header(&header).filter(|_| whole) {
            None => Err(LogError::Damaged(format!("{} has no valid header", name(first)))),
            Some((_, found)) if found != *tag => {
                Err(LogError::Foreign(format!("{} belongs to another journal", name(first))))
            }
            Some((found, _)) if found != first => Err(LogError::Damaged(format!(
                "{} unexpectedly starts at record {found}",
                name(first)
            ))),
            Some(_) => Ok(Self { file, first, bytes, is_name_synced: false }),
        }
    }

    /// Durably creates the segment that starts at `first`.
    pub(super) fn create(
        place: (&Path, &FolderLock),
        first: i64,
        tag: &Tag,
        spares: &SpareSegments,
        (bytes, is_for_one_write): (u64, bool),
    ) -> Result<Self, LogError> {
        let attempt = || publish(place, first, tag, spares.take(bytes, is_for_one_write)?);
        match attempt() {
            // Another process deleted the spare, assuming that this process was dead.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(attempt()?),
            named => Ok(named?),
        }
    }

    pub(super) fn first(&self) -> i64 {
        self.first
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Whether the segment has an end marker but no record.
    pub(super) fn awaits_replacement(&self) -> io::Result<bool> {
        let mut head = Vec::new();
        self.read(HEADER_BYTES as u64, FRAME_BYTES, &mut head)?;
        Ok(frame::decode(&head) == Decoded::Continued(self.first))
    }

    /// Reads `bytes` bytes into `buffer`, or fewer at the end of the file.
    pub(super) fn read(&self, at: u64, bytes: usize, buffer: &mut Vec<u8>) -> io::Result<()> {
        faults::check()?;
        let bytes = bytes.min(usize::try_from(self.bytes.saturating_sub(at)).unwrap_or(bytes));
        buffer.resize(bytes, 0);
        let mut done = 0;
        while done < bytes {
            match self.file.read_at(&mut buffer[done..], at + done as u64) {
                Ok(0) => break,
                Ok(read) => done += read,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        buffer.truncate(done);
        Ok(())
    }

    pub(super) fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        #[cfg(test)]
        faults::injected::tear(&self.file, at, bytes)?;
        if let Some(written) = crate::base::simulated::write(&self.file, at, bytes) {
            return written;
        }
        self.file.write_all_at(bytes, at)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        faults::check()?;
        if let Some(synced) = crate::base::simulated::sync(&self.file) {
            return synced;
        }
        self.file.sync_data()
    }

    /// Syncs the folder once, because the segment's creator may have failed to.
    pub(super) fn sync_name(&mut self, folder: &Path) -> io::Result<()> {
        if !self.is_name_synced {
            // The log itself reports a removed folder.
            unless_missing(sync_folder(folder))?;
            self.is_name_synced = true;
        }
        Ok(())
    }

    /// Writes complete frames again, so that the next sync covers them. This needs no lock, because
    /// they never change.
    pub(super) fn rewrite(&self, from: u64, to: u64) -> io::Result<()> {
        let (length, mut frames) = (usize::try_from(to - from).map_err(io::Error::other)?, vec![]);
        self.read(from, length, &mut frames)?;
        let mut at = 0;
        while at < length {
            at += match frames.get(at..).map(frame::decode) {
                Some(Decoded::Record { bytes, .. }) => bytes,
                Some(Decoded::Continued(_)) => FRAME_BYTES,
                // The kernel has evicted pages that it had failed to write.
                _ => return Err(io::Error::other("records were lost after a failed sync")),
            };
        }
        self.write(from, &frames)
    }

    pub(super) fn is_zero_from(&self, at: u64) -> io::Result<bool> {
        let (mut at, mut buffer, zeros) = (at, Vec::new(), vec![0_u8; READ_BYTES]);
        loop {
            self.read(at, READ_BYTES, &mut buffer)?;
            if buffer.is_empty() {
                return Ok(true);
            }
            // Compare slices, because a byte-by-byte loop is slow in debug builds.
            if buffer != zeros[..buffer.len()] {
                return Ok(false);
            }
            at += buffer.len() as u64;
        }
    }

    pub(super) fn zero_from(&self, at: u64) -> io::Result<()> {
        let zeros = vec![0; READ_BYTES];
        let mut at = at;
        while at < self.bytes {
            let left = usize::try_from(self.bytes - at).unwrap_or(READ_BYTES).min(READ_BYTES);
            self.write(at, &zeros[..left])?;
            at += left as u64;
        }
        Ok(())
    }
}

/// Writes the header to a prepared file, and renames the file to its segment name.
pub(super) fn publish(
    (folder, lock): (&Path, &FolderLock),
    first: i64,
    tag: &Tag,
    zeroed: ZeroedFile,
) -> io::Result<Segment> {
    let ZeroedFile { file, name: temporary, bytes } = zeroed;
    faults::check()?;
    file.write_all_at(&frame::header(first, tag), 0)?;
    faults::check()?;
    file.sync_data()?;
    failpoint::hit("segment", "headed");
    // If the folder was replaced, the rename below normally fails anyway, but a just-created log
    // may have a spare with the same name.
    if lock.is_replaced() {
        return Err(io::Error::other("this log has been replaced by another"));
    }
    faults::check()?;
    temporary.rename(&folder.join(name(first)))?;
    failpoint::hit("segment", "named");
    sync_folder(folder)?;
    Ok(Segment { file, first, bytes, is_name_synced: true })
}

/// Makes the names of the segments durable.
pub(super) fn sync_folder(folder: &Path) -> io::Result<()> {
    faults::check()?;
    system::sync_folder(folder)
}

/// The file name of the segment that starts at `first`. Names sort in position order.
pub(super) fn name(first: i64) -> String {
    format!("{first:020}{SUFFIX}")
}

/// The first positions of all segments, in ascending order.
pub(super) fn list(folder: &Path) -> io::Result<Vec<i64>> {
    faults::check()?;
    let mut firsts = Vec::new();
    for entry in fs::read_dir(folder)? {
        let file_name = entry?.file_name();
        let stem = file_name.to_str().and_then(|name| name.strip_suffix(SUFFIX));
        if let Some(first) = stem.and_then(|stem| stem.parse().ok()) {
            firsts.push(first);
        }
    }
    firsts.sort_unstable();
    Ok(firsts)
}

/// The segment that contains the record after `after`, or `None` if there are no segments.
pub(super) fn containing(
    folder: &Path,
    after: i64,
    tag: &Tag,
) -> Result<Option<Segment>, LogError> {
    let firsts = list(folder)?;
    match firsts.iter().rev().find(|first| **first <= after + 1) {
        Some(first) => Segment::open(folder, *first, tag).map(Some),
        None if firsts.is_empty() => Ok(None),
        None => Err(LogError::Gap),
    }
}

/// Removes a segment. Succeeds if another process has already removed it.
pub(super) fn remove(folder: &Path, first: i64) -> io::Result<()> {
    faults::check()?;
    match fs::remove_file(folder.join(name(first))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => {
            failpoint::hit("segment", "removed");
            removed
        }
    }
}

/// The total size of all segments.
pub(super) fn total_bytes(folder: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for first in list(folder)? {
        bytes += fs::metadata(folder.join(name(first))).map_or(0, |metadata| metadata.len());
    }
    Ok(bytes)
}

/// Removes the spare segments of other processes. Most of those have exited, and a live one creates
/// a new spare.
pub(super) fn remove_foreign_spares(folder: &Path) {
    let own = format!("{}{}-", spare::PREFIX, std::process::id());
    let Ok(entries) = fs::read_dir(folder) else { return };
    for entry in entries.flatten() {
        let name = entry.file_name();
        let Some(name) = name.to_str() else { continue };
        if name.starts_with(spare::PREFIX) && !name.starts_with(&own) {
            // A leftover file only wastes space.
            let _ = fs::remove_file(entry.path());
        }
    }
}
