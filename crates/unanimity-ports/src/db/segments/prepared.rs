//! Writes a long record ahead of time, into a file that becomes the log's next segment.
//!
//! The file is written and synced on any thread, while the log keeps accepting other records.
//! Switching the log to it then takes no longer than appending a short record. Invariants: the file
//! gets a segment name only once it is complete and on disk; an unused file is removed.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crc32fast::Hasher;

use super::error::LogError;
use super::frame::{self, FRAME_BYTES, HEADER_BYTES, Tag};
use super::lock::FolderLock;
use super::segment::{self, Segment};
use super::spare::{self, ZeroedFile};
use crate::base::system::{FileExt as _, unless_missing};

/// The number of bytes written per sync. A concurrent sync of the log waits for at most one chunk.
const CHUNK_BYTES: usize = 1 << 20;

/// Prepares segments for one log, on any thread.
#[derive(Clone)]
pub struct SegmentPreparer {
    folder: PathBuf,
    /// The space to leave for records after the long one.
    room: usize,
}

/// A file that contains a record but is not yet part of the log.
pub struct PreparedSegment {
    file: ZeroedFile,
    length: u32,
    payload: Hasher,
}

impl SegmentPreparer {
    pub(super) fn new(folder: &Path, room: u64) -> Self {
        Self { folder: folder.to_owned(), room: usize::try_from(room).unwrap_or(CHUNK_BYTES) }
    }

    /// Writes a record's payload to disk.
    pub fn prepare(&self, payload: &[u8]) -> io::Result<PreparedSegment> {
        let too_long = |_| io::Error::from(io::ErrorKind::FileTooLarge);
        let length = u32::try_from(payload.len()).map_err(too_long)?;
        let frame_bytes = frame::padded(FRAME_BYTES + payload.len());
        let before = [0; HEADER_BYTES + FRAME_BYTES];
        let behind = vec![0; frame_bytes - FRAME_BYTES - payload.len() + self.room];
        let bytes = before.len() + payload.len() + behind.len();
        let file = spare::create_with(&self.folder, bytes as u64, |file| {
            for part in [&before[..], payload, &behind] {
                write_in_chunks(file, part)?;
            }
            file.sync_all()
        })?;
        let mut hasher = Hasher::new();
        hasher.update(payload);
        Ok(PreparedSegment { file, length, payload: hasher })
    }
}

fn write_in_chunks(file: &mut File, bytes: &[u8]) -> io::Result<()> {
    for chunk in bytes.chunks(CHUNK_BYTES) {
        file.write_all(chunk)?;
        if chunk.len() == CHUNK_BYTES {
            file.sync_data()?;
        }
    }
    Ok(())
}

impl PreparedSegment {
    /// The size of the record's frame.
    pub(super) fn frame_bytes(&self) -> usize {
        frame::padded(FRAME_BYTES + self.length as usize)
    }

    /// The size of the file.
    pub(super) fn bytes(&self) -> u64 {
        self.file.bytes
    }

    /// Turns the file into the segment that starts at `position`. Returns `None` if another process
    /// has deleted the file, assuming that this process was dead.
    pub(super) fn publish(
        self,
        place: (&Path, &FolderLock),
        position: i64,
        tag: &Tag,
    ) -> Result<Option<Segment>, LogError> {
        let head = frame::head(position, self.length, &self.payload);
        self.file.file.write_all_at(&head, HEADER_BYTES as u64)?;
        Ok(unless_missing(segment::publish(place, position, tag, self.file))?)
    }
}
