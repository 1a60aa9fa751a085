//! Framing: delimits messages in a byte stream and detects corruption. This module does no I/O.
//!
//! A frame is `length: u32, crc: u32, body`, in little-endian byte order. The length is that of the
//! body, and the CRC-32 covers the length and the body.
//!
//! Invariants: nothing is allocated for a length above the limit, or for bytes that have not
//! arrived yet. After an error, the stream is unusable.

use bytes::{Buf, BufMut, Bytes, BytesMut};

/// The combined size of the length and the CRC.
const HEADER_BYTES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FrameError {
    /// The length exceeds the limit.
    #[error("a network frame of {length} bytes exceeds the limit of {bound} bytes")]
    TooLong { length: usize, bound: usize },
    #[error("a network frame has an invalid checksum")]
    Damaged,
}

fn checksum(length: [u8; 4], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&length);
    hasher.update(body);
    hasher.finalize()
}

pub(super) fn encode(body: &[&[u8]], out: &mut BytesMut) {
    let begin = out.len();
    let bytes = body.iter().map(|part| part.len()).sum::<usize>();
    let length = u32::try_from(bytes).expect("messages are checked against a limit below 4 GiB");
    out.reserve(HEADER_BYTES + bytes);
    out.put_u32_le(length);
    out.put_u32_le(0);
    for part in body {
        out.put_slice(part);
    }
    let crc = checksum(length.to_le_bytes(), &out[begin + HEADER_BYTES..]);
    out[begin + 4..begin + HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
}

/// Splits a stream into frames.
#[derive(Debug)]
pub(super) struct Decoder {
    bound: usize,
}

impl Decoder {
    pub(super) fn new(bound: usize) -> Self {
        Self { bound }
    }

    /// Returns the next body once its entire frame is in the buffer.
    pub(super) fn decode(&self, buffer: &mut BytesMut) -> Result<Option<Bytes>, FrameError> {
        if buffer.len() < HEADER_BYTES {
            return Ok(None);
        }
        let head = |at: usize| [buffer[at], buffer[at + 1], buffer[at + 2], buffer[at + 3]];
        let (length_bytes, crc) = (head(0), u32::from_le_bytes(head(4)));
        let length = u32::from_le_bytes(length_bytes) as usize;
        if length > self.bound {
            return Err(FrameError::TooLong { length, bound: self.bound });
        }
        let end = HEADER_BYTES + length;
        if buffer.len() < end {
            return Ok(None);
        }
        if checksum(length_bytes, &buffer[HEADER_BYTES..end]) != crc {
            return Err(FrameError::Damaged);
        }
        buffer.advance(HEADER_BYTES);
        Ok(Some(buffer.split_to(length).freeze()))
    }
}
