//! The content of a frame after the handshake: `kind: u8, number: u64`, followed by a body. The
//! number matches a response to its request. This module does no I/O.

use bytes::{Buf, Bytes};

/// The combined size of the kind and the number.
pub(super) const MESSAGE_HEADER_BYTES: usize = 9;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Message {
    /// Keeps an idle connection open.
    KeepAlive,
    Request {
        number: u64,
        body: Bytes,
    },
    /// The response to the request with this number.
    Answer {
        number: u64,
        body: Bytes,
    },
    /// The response to this request exceeds the size limit.
    ResponseTooLarge {
        number: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a network frame does not contain a valid message")]
pub(super) struct InvalidMessage;

impl Message {
    pub(super) fn parts(&self) -> ([u8; MESSAGE_HEADER_BYTES], &[u8]) {
        let (kind, number, body): (u8, u64, &[u8]) = match self {
            Self::KeepAlive => (0, 0, &[]),
            Self::Request { number, body } => (1, *number, body),
            Self::Answer { number, body } => (2, *number, body),
            Self::ResponseTooLarge { number } => (3, *number, &[]),
        };
        let mut head = [kind; MESSAGE_HEADER_BYTES];
        head[1..].copy_from_slice(&number.to_le_bytes());
        (head, body)
    }

    pub(super) fn decode(mut body: Bytes) -> Result<Self, InvalidMessage> {
        if body.len() < MESSAGE_HEADER_BYTES {
            return Err(InvalidMessage);
        }
        let (kind, number) = (body.get_u8(), body.get_u64_le());
        match kind {
            0 if number == 0 && body.is_empty() => Ok(Self::KeepAlive),
            1 => Ok(Self::Request { number, body }),
            2 => Ok(Self::Answer { number, body }),
            3 if body.is_empty() => Ok(Self::ResponseTooLarge { number }),
            _ => Err(InvalidMessage),
        }
    }
}
