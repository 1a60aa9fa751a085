//! The segment format: a header followed by frames. Does no I/O.
//!
//! A frame consists of the payload length, a checksum, the record's position and the payload,
//! padded to a multiple of eight bytes. All numbers are little-endian. A length of zero marks
//! unwritten space, and the maximum length means that the log continues in the next segment.
//! Invariant: a payload is returned only if its checksum, which also covers the position, is
//! correct.

use crc32fast::Hasher;

/// The size of the segment header.
pub(super) const HEADER_BYTES: usize = 64;
/// The size of the frame header, which precedes the payload.
pub(super) const FRAME_BYTES: usize = 16;
/// The alignment of frames.
pub(super) const ALIGNED_BYTES: usize = 8;
/// The maximum payload size.
pub(super) const PAYLOAD_BYTES_MAX: usize = 1 << 30;

const MAGIC: [u8; 8] = *b"unanlog\x01";
const CONTINUED: u32 = u32::MAX;

/// Identifies a log. A segment with a different tag is rejected.
pub type Tag = [u8; 32];

/// Encoded frames for one write.
#[derive(Debug, Default)]
pub struct Batch {
    bytes: Vec<u8>,
    last: i64,
}

impl Batch {
    /// Adds a record. `write` appends its payload.
    pub fn push<E>(
        &mut self,
        position: i64,
        write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        let start = self.bytes.len();
        self.bytes.resize(start + FRAME_BYTES, 0);
        let written = write(&mut self.bytes);
        if written.is_err() {
            self.bytes.truncate(start);
            return written;
        }
        let payload = start + FRAME_BYTES;
        let length = u32::try_from(self.bytes.len() - payload).unwrap_or(CONTINUED);
        assert!(
            length != 0 && length as usize <= PAYLOAD_BYTES_MAX,
            "invalid payload size: {length} bytes"
        );
        let check = checksum(length, position, &self.bytes[payload..]);
        self.bytes[start..payload].copy_from_slice(&frame_header(length, check, position));
        self.bytes.resize(padded(self.bytes.len()), 0);
        self.last = position;
        Ok(())
    }

    /// The encoded frames.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The position of the last record.
    pub fn last(&self) -> i64 {
        self.last
    }

    /// Whether the batch has no records.
    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Removes the records, keeping the capacity.
    pub fn clear(&mut self) {
        self.bytes.clear();
    }
}

/// Builds the frame header for a payload that was checksummed before its position was known.
pub(super) fn head(position: i64, length: u32, payload: &Hasher) -> [u8; FRAME_BYTES] {
    let mut whole = Hasher::new();
    whole.update(&length.to_le_bytes());
    whole.update(&position.to_le_bytes());
    whole.combine(payload);
    frame_header(length, whole.finalize(), position)
}

/// The end marker, which says that the log continues at position `next` in another segment.
pub(super) fn end_mark(next: i64) -> [u8; FRAME_BYTES] {
    frame_header(CONTINUED, checksum(CONTINUED, next, &[]), next)
}

/// Encodes a frame header.
fn frame_header(length: u32, check: u32, position: i64) -> [u8; FRAME_BYTES] {
    let mut bytes = [0; FRAME_BYTES];
    bytes[..4].copy_from_slice(&length.to_le_bytes());
    bytes[4..8].copy_from_slice(&check.to_le_bytes());
    bytes[8..].copy_from_slice(&position.to_le_bytes());
    bytes
}

/// The result of [`decode`].
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decoded<'a> {
    /// A complete record.
    Record {
        /// Its position.
        position: i64,
        /// Its payload.
        payload: &'a [u8],
        /// The size of the entire frame.
        bytes: usize,
    },
    /// The log continues at this position in the next segment.
    Continued(i64),
    /// Unwritten space.
    Unwritten,
    /// The frame is incomplete, and needs this many bytes in total.
    Incomplete(usize),
    /// Not a valid frame.
    Invalid,
}

/// Decodes the frame at the start of `bytes`.
pub(super) fn decode(bytes: &[u8]) -> Decoded<'_> {
    let Some((head, rest)) = bytes.split_at_checked(FRAME_BYTES) else {
        return Decoded::Incomplete(FRAME_BYTES);
    };
    let (length, check) = (number(&head[..4]), number(&head[4..8]));
    let position = i64::from_le_bytes(head[8..].try_into().expect("eight bytes"));
    if length == 0 {
        return if head.iter().all(|byte| *byte == 0) {
            Decoded::Unwritten
        } else {
            Decoded::Invalid
        };
    }
    if length == CONTINUED {
        let is_right = check == checksum(length, position, &[]);
        return if is_right { Decoded::Continued(position) } else { Decoded::Invalid };
    }
    let length_bytes = length as usize;
    if length_bytes > PAYLOAD_BYTES_MAX {
        return Decoded::Invalid;
    }
    let whole = padded(FRAME_BYTES + length_bytes);
    match rest.get(..length_bytes) {
        None => Decoded::Incomplete(whole),
        Some(payload) if check == checksum(length, position, payload) => {
            Decoded::Record { position, payload, bytes: whole }
        }
        Some(_) => Decoded::Invalid,
    }
}

/// The header of a segment whose first record will be `first`.
pub(super) fn header(first: i64, tag: &Tag) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..8].copy_from_slice(&MAGIC);
    bytes[8..16].copy_from_slice(&first.to_le_bytes());
    bytes[16..48].copy_from_slice(tag);
    let check = crc32fast::hash(&bytes[..48]);
    bytes[48..52].copy_from_slice(&check.to_le_bytes());
    bytes
}

/// Decodes the first position and the tag from a segment header. `None` if the header is invalid.
pub(super) fn read_header(bytes: &[u8]) -> Option<(i64, Tag)> {
    let bytes = bytes.get(..HEADER_BYTES)?;
    if bytes[..8] != MAGIC || number(&bytes[48..52]) != crc32fast::hash(&bytes[..48]) {
        return None;
    }
    let first = i64::from_le_bytes(bytes[8..16].try_into().ok()?);
    Some((first, bytes[16..48].try_into().ok()?))
}

fn number(bytes: &[u8]) -> u32 {
    u32::from_le_bytes(bytes.try_into().expect("four bytes"))
}

fn checksum(length: u32, position: i64, payload: &[u8]) -> u32 {
    let mut hasher = Hasher::new();
    hasher.update(&length.to_le_bytes());
    hasher.update(&position.to_le_bytes());
    hasher.update(payload);
    hasher.finalize()
}

pub(super) fn padded(bytes: usize) -> usize {
    bytes.next_multiple_of(ALIGNED_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(payloads: &[&[u8]]) -> Batch {
        let mut batch = Batch::default();
        for (index, payload) in payloads.iter().enumerate() {
            let position = i64::try_from(index).unwrap() + 7;
            batch
                .push(position, |bytes| {
                    bytes.extend_from_slice(payload);
                    Ok::<_, ()>(())
                })
                .unwrap();
        }
        batch
    }

    #[test]
    fn frames_come_back_as_they_were_written() {
        let payloads: [&[u8]; 4] = [b"a", b"twelve bytes", &[0; 64], &[255; 1_000]];
        let written = batch(&payloads);
        let mut rest = written.bytes();
        for (index, expected) in payloads.iter().enumerate() {
            let Decoded::Record { position, payload, bytes } = decode(rest) else {
                panic!("a record")
            };
            assert_eq!((position, payload), (i64::try_from(index).unwrap() + 7, *expected));
            rest = &rest[bytes..];
        }
        assert!(rest.is_empty());
        assert_eq!(decode(&[0; 64]), Decoded::Unwritten);
        assert_eq!(decode(&end_mark(9)), Decoded::Continued(9));
        assert_eq!(read_header(&header(3, &[9; 32])), Some((3, [9; 32])));
    }

    #[test]
    fn any_changed_byte_of_a_frame_is_noticed_and_no_bytes_at_all_make_it_panic() {
        let whole = batch(&[b"some payload of a record"]);
        for at in 0..FRAME_BYTES + 24 {
            for change in [1, 0x80, 0xff] {
                let mut bytes = whole.bytes().to_vec();
                bytes[at] ^= change;
                assert!(!matches!(decode(&bytes), Decoded::Record { .. }), "byte {at}");
            }
        }
        for length in 0..whole.bytes().len() {
            assert!(matches!(decode(&whole.bytes()[..length]), Decoded::Incomplete(_)), "{length}");
        }
        // A small generator; every run draws the same bytes.
        let mut state = 1_u64;
        for _ in 0..20_000 {
            let bytes: Vec<u8> = (0..48)
                .map(|_| {
                    state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                    u8::try_from(state >> 56).unwrap()
                })
                .collect();
            assert!(!matches!(decode(&bytes), Decoded::Record { .. } | Decoded::Continued(_)));
            assert_eq!(read_header(&bytes), None);
        }
    }

    #[test]
    fn a_payload_that_cannot_be_written_leaves_nothing() {
        let mut written = batch(&[b"kept"]);
        let before = written.bytes().to_vec();
        assert_eq!(
            written.push(99, |bytes| {
                bytes.push(1);
                Err("no")
            }),
            Err("no")
        );
        assert_eq!(written.bytes(), before);
        assert_eq!(written.last(), 7);
    }
}
