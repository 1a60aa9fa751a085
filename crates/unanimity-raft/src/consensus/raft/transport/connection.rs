//! An authenticated connection that carries messages. Each flush is a single write to the socket.

use std::io;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::io::{ReadHalf, WriteHalf};

use super::frame::{Decoder, FrameError, encode};
use super::message::{InvalidMessage, Message};
use super::proof::Secret;

/// Once the buffer reaches this size, no more messages are added to the write.
const WRITE_BYTES: usize = 256 * 1024;
/// The minimum buffer space for a read.
const READ_BYTES: usize = 16 * 1024;

/// A bidirectional byte stream, either plain or TLS.
pub(super) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Frame(#[from] FrameError),
    #[error("{0}")]
    Message(#[from] InvalidMessage),
}

impl ConnectionError {
    /// Whether the peer sent invalid data.
    pub(super) fn is_protocol_error(&self) -> bool {
        !matches!(self, Self::Io(_))
    }
}

/// Both halves of a connection.
pub(super) struct Connection {
    pub(super) reader: Reader,
    pub(super) writer: Writer,
    /// The largest frame that both sides accept.
    pub(super) frame_max: usize,
    /// The secret that the two sides authenticated with, if any.
    pub(super) secret: Option<Secret>,
}

pub(super) struct Reader {
    pub(super) stream: ReadHalf<Box<dyn ByteStream>>,
    pub(super) buffer: BytesMut,
    pub(super) decoder: Decoder,
}

impl Reader {
    /// Returns the next message, or `None` if the peer closed the connection. This is cancel safe,
    /// because partially read data stays in the buffer.
    pub(super) async fn next(&mut self) -> Result<Option<Message>, ConnectionError> {
        loop {
            if let Some(body) = self.decoder.decode(&mut self.buffer)? {
                return Ok(Some(Message::decode(body)?));
            }
            self.buffer.reserve(READ_BYTES);
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                let is_whole = self.buffer.is_empty();
                return if is_whole { Ok(None) } else { Err(truncated_frame()) };
            }
        }
    }
}

fn truncated_frame() -> ConnectionError {
    io::Error::new(
        io::ErrorKind::UnexpectedEof,
        "the connection was closed in the middle of a frame",
    )
    .into()
}

pub(super) struct Writer {
    stream: WriteHalf<Box<dyn ByteStream>>,
    out: BytesMut,
}

impl Writer {
    pub(super) fn new(stream: WriteHalf<Box<dyn ByteStream>>) -> Self {
        Self { stream, out: BytesMut::new() }
    }

    /// Buffers a message for the next flush.
    pub(super) fn put(&mut self, message: &Message) {
        let (head, body) = message.parts();
        encode(&[&head, body], &mut self.out);
    }

    /// Whether there is room for another message in the next flush.
    pub(super) fn has_room(&self) -> bool {
        self.out.len() < WRITE_BYTES
    }

    /// Writes the buffered messages. This is not cancel safe: dropping the future breaks the
    /// connection.
    pub(super) async fn flush(&mut self) -> Result<(), ConnectionError> {
        self.stream.write_all(&self.out).await?;
        self.stream.flush().await?;
        self.out.clear();
        if self.out.capacity() > 4 * WRITE_BYTES {
            self.out = BytesMut::new();
        }
        Ok(())
    }
}

#[cfg(test)]
impl Writer {
    pub(super) fn put_noise(&mut self, noise: &[u8]) {
        self.out.extend_from_slice(noise);
    }
}
