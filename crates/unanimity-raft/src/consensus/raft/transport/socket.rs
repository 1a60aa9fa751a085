//! A socket that a forked child does not keep.
//!
//! A child's copy would keep a dead node's port in use and its connections open, so no sibling
//! could take the node over, and no peer would notice its exit.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::base::system::HasDescriptor;
use crate::db::lock_file::{ClosedInChildren, close_in_children};

pub(super) struct Socket<T> {
    /// Comes first, because it must be dropped before the socket is closed.
    _listed: ClosedInChildren,
    pub(super) inner: T,
}

impl<T: HasDescriptor> Socket<T> {
    pub(super) fn new(inner: T) -> Self {
        Self { _listed: close_in_children(&inner), inner }
    }
}

impl AsyncRead for Socket<TcpStream> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl AsyncWrite for Socket<TcpStream> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    /// After a failed handshake, rustls sends its alert in a single attempt of this kind.
    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
