//! Framing: delimits messages in a byte stream and detects corruption. This module does no I/O.
//!
//! A frame is `length: u32, crc: u32, body, tag`, in little-endian byte order. The length is that
//! of the body, and the CRC-32 covers the length and the body. The 16-byte tag is present if the
//! connection has a [`Seal`] (a shared secret). It covers the frame's sequence number and all
//! preceding bytes of the frame, so dropped, replayed and reordered frames are detected too.
//!
//! Invariants: nothing is allocated for a length above the limit, or for bytes that have not
//! arrived yet. After an error, the stream is unusable.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::proof::{Seal, TAG_BYTES};

/// The combined size of the length and the CRC.
const HEADER_BYTES: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum FrameError {
    /// The length exceeds the limit.
    #[error("a network frame of {length} bytes exceeds the limit of {bound} bytes")]
    TooLong { length: usize, bound: usize },
    #[error("a network frame has an invalid checksum")]
    Damaged,
    #[error("a network frame was not signed with the cluster secret, or arrived out of sequence")]
    Forged,
}

fn checksum(length: [u8; 4], body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&length);
    hasher.update(body);
    hasher.finalize()
}

pub(super) fn encode(body: &[&[u8]], seal: Option<&mut Seal>, out: &mut BytesMut) {
    let begin = out.len();
    let bytes = body.iter().map(|part| part.len()).sum::<usize>();
    let length = u32::try_from(bytes).expect("messages are checked against a limit below 4 GiB");
    out.reserve(HEADER_BYTES + bytes + TAG_BYTES);
    out.put_u32_le(length);
    out.put_u32_le(0);
    for part in body {
        out.put_slice(part);
    }
    let crc = checksum(length.to_le_bytes(), &out[begin + HEADER_BYTES..]);
    out[begin + 4..begin + HEADER_BYTES].copy_from_slice(&crc.to_le_bytes());
    if let Some(seal) = seal {
        let tag = seal.tag(&out[begin..]);
        out.put_slice(&tag);
    }
}

/// Splits a stream into frames.
#[derive(Debug)]
pub(super) struct Decoder {
    bound: usize,
    seal: Option<Seal>,
}

impl Decoder {
    pub(super) fn new(bound: usize, seal: Option<Seal>) -> Self {
        Self { bound, seal }
    }

    /// Returns the next body once its entire frame is in the buffer.
    pub(super) fn decode(&mut self, buffer: &mut BytesMut) -> Result<Option<Bytes>, FrameError> {
        if buffer.len() < HEADER_BYTES {
            return Ok(None);
        }
        let head = |at: usize| [buffer[at], buffer[at + 1], buffer[at + 2], buffer[at + 3]];
        let (length_bytes, crc) = (head(0), u32::from_le_bytes(head(4)));
        let length = u32::from_le_bytes(length_bytes) as usize;
        if length > self.bound {
            return Err(FrameError::TooLong { length, bound: self.bound });
        }
        let tag_bytes = if self.seal.is_some() { TAG_BYTES } else { 0 };
        let end = HEADER_BYTES + length;
        if buffer.len() < end + tag_bytes {
            return Ok(None);
        }
        if checksum(length_bytes, &buffer[HEADER_BYTES..end]) != crc {
            return Err(FrameError::Damaged);
        }
        if let Some(seal) = &mut self.seal
            && !seal.verify(&buffer[..end], &buffer[end..end + tag_bytes])
        {
            return Err(FrameError::Forged);
        }
        buffer.advance(HEADER_BYTES);
        let body = buffer.split_to(length).freeze();
        buffer.advance(tag_bytes);
        Ok(Some(body))
    }
}
