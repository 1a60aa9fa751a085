//! Finds complete records beyond the end of the log, which a normal read does not reach.
//!
//! Such records either remain from a write that a power failure interrupted, or follow a corrupt
//! record. The log's owner can tell the two cases apart by their contents. Invariant: this module
//! modifies nothing.

use std::io;
use std::path::Path;

use super::frame::{self, Decoded};
use super::{LogError, SegmentLog, segment};

impl SegmentLog {
    /// Like [`SegmentLog::first`], but reports an error if the folder cannot be read.
    pub fn first_in(folder: &Path) -> io::Result<Option<i64>> {
        segment::list(folder).map(|firsts| firsts.first().copied())
    }

    /// Returns the complete records beyond the end of the log. Call this before
    /// [`SegmentLog::settle`], which overwrites them.
    pub fn stranded(&self) -> Result<Vec<(i64, Vec<u8>)>, LogError> {
        let mut found = Vec::new();
        if self.is_full || self.segment.is_zero_from(self.offset)? {
            return Ok(found);
        }
        let (left, mut bytes) = (self.segment.bytes() - self.offset, Vec::new());
        let left = usize::try_from(left).unwrap_or(usize::MAX);
        self.segment.read(self.offset, left, &mut bytes)?;
        let mut at = 0;
        while at < bytes.len() {
            at += match frame::decode(&bytes[at..]) {
                Decoded::Record { position, payload, bytes } if position > self.tail => {
                    found.push((position, payload.to_vec()));
                    bytes
                }
                _ => frame::ALIGNED_BYTES,
            };
        }
        Ok(found)
    }
}
