//! The byte stream to a PostgreSQL server: TCP or a Unix socket, with or without TLS.
//!
//! TLS is negotiated before the driver gets the stream, so that cancel requests use the same
//! transport as connections. `one_sync` and `unnamed` may rewrite the traffic in both directions.

use std::future::{Ready, ready};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BytesMut};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};

use super::address::{Host, TcpOptions};
use super::one_sync::OneSync;
use super::unnamed::{self, Unnamed};
use crate::base::system::LocalStream;

/// The size of the read buffer that `one_sync` scans.
const READ_BUFFER_BYTES: usize = 8 << 10;

/// The underlying transport of a connection.
pub(super) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A stream to a server.
pub struct Stream {
    io: Box<dyn Io>,
    /// The SCRAM channel binding data, if the stream is encrypted.
    binding: Option<Vec<u8>>,
    one_sync: OneSync,
    /// Once enabled, this is between `one_sync` and the server.
    unnamed: Option<Unnamed>,
    /// Bytes produced by `one_sync` that have not been sent yet.
    outgoing: BytesMut,
    /// Bytes produced by `one_sync` that the driver has not read yet.
    incoming: BytesMut,
}

impl Stream {
    pub(super) fn new(io: Box<dyn Io>, binding: Option<Vec<u8>>) -> Self {
        let (outgoing, incoming) = (BytesMut::new(), BytesMut::new());
        Self { io, binding, one_sync: OneSync::new(), unnamed: None, outgoing, incoming }
    }

    fn poll_outgoing(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.outgoing.is_empty() {
            let written = ready!(Pin::new(&mut self.io).poll_write(context, &self.outgoing))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.outgoing.advance(written);
        }
        Poll::Ready(Ok(()))
    }
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while this.incoming.is_empty() {
            let before = buffer.filled().len();
            if this.unnamed.is_none() && !this.one_sync.rewrites_responses() {
                ready!(Pin::new(&mut this.io).poll_read(context, buffer))?;
                this.one_sync.note_received(&buffer.filled()[before..]);
                return Poll::Ready(Ok(()));
            }
            let mut bytes = [0; READ_BUFFER_BYTES];
            let mut read = ReadBuf::new(&mut bytes);
            ready!(Pin::new(&mut this.io).poll_read(context, &mut read))?;
            if read.filled().is_empty() {
                return Poll::Ready(Ok(()));
            }
            let mut deliver = |bytes: &[u8]| this.one_sync.receive(bytes, &mut this.incoming);
            match &mut this.unnamed {
                Some(unnamed) => unnamed.receive(read.filled(), deliver),
                None => deliver(read.filled()),
            }
        }
        let count = buffer.remaining().min(this.incoming.len());
        buffer.put_slice(&this.incoming.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        if unnamed::is_marker(bytes) && this.one_sync.is_idle() {
            this.unnamed.get_or_insert_default();
            this.incoming.extend_from_slice(&unnamed::ENABLED);
            // The same task reads, and no bytes from the server will wake it.
            context.waker().wake_by_ref();
            return Poll::Ready(Ok(bytes.len()));
        }
        if let Some(unnamed) = &mut this.unnamed {
            let mut named = BytesMut::with_capacity(bytes.len());
            this.one_sync.send(bytes, &mut named, &mut this.incoming);
            unnamed.send(&named, &mut this.outgoing);
            return Poll::Ready(Ok(bytes.len()));
        }
        let unchanged = this.one_sync.unchanged(bytes);
        if unchanged == 0 {
            this.one_sync.send(bytes, &mut this.outgoing, &mut this.incoming);
            return Poll::Ready(Ok(bytes.len()));
        }
        ready!(this.poll_outgoing(context))?;
        let written = ready!(Pin::new(&mut this.io).poll_write(context, &bytes[..unchanged]))?;
        this.one_sync.note_sent(&bytes[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_outgoing(context))?;
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_outgoing(context))?;
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

impl TlsStream for Stream {
    fn channel_binding(&self) -> ChannelBinding {
        let binding = self.binding.clone();
        binding.map_or_else(ChannelBinding::none, ChannelBinding::tls_server_end_point)
    }
}

/// A no-op TLS connector, which makes the driver use the stream as is.
pub(super) struct NoopTls;

impl TlsConnect<Stream> for NoopTls {
    type Stream = Stream;
    type Error = io::Error;
    type Future = Ready<io::Result<Stream>>;

    fn connect(self, stream: Stream) -> Self::Future {
        ready(Ok(stream))
    }
}

/// One address that a server may listen on.
#[derive(Clone, Debug)]
pub(super) enum Endpoint {
    Tcp(SocketAddr),
    Socket(PathBuf),
}

impl Endpoint {
    /// Resolves a host to its IP addresses or its Unix socket.
    pub(super) async fn all_of(host: &Host) -> io::Result<Vec<Self>> {
        if host.is_socket() {
            let socket = format!(".s.PGSQL.{}", host.port);
            return Ok(vec![Self::Socket(PathBuf::from(&host.address).join(socket))]);
        }
        let found: Vec<Self> = tokio::net::lookup_host((host.address.as_str(), host.port))
            .await?
            .map(Self::Tcp)
            .collect();
        if found.is_empty() {
            return Err(io::Error::other(format!(
                "the host name {} does not resolve to any IP address",
                host.address
            )));
        }
        Ok(found)
    }

    pub(super) async fn connect(&self, options: &TcpOptions) -> io::Result<Box<dyn Io>> {
        let address = match self {
            Self::Socket(path) => return Ok(Box::new(LocalStream::connect(path).await?)),
            Self::Tcp(address) => address,
        };
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let socket = SockRef::from(&stream);
        if let Some(keepalive) = options.keepalive {
            let probes = TcpKeepalive::new()
                .with_time(keepalive.idle)
                .with_interval(keepalive.interval)
                .with_retries(keepalive.probes);
            socket.set_tcp_keepalive(&probes)?;
        }
        #[cfg(target_os = "linux")]
        if let Some(limit) = options.unacknowledged_max {
            return Ok(Box::new(limited::LimitedStream::new(stream, limit)?));
        }
        Ok(Box::new(stream))
    }
}

/// Limits how long sent data may remain unacknowledged. Linux would also count the time in which a
/// busy server reads nothing, so the limit is lifted while its receive window is full.
#[cfg(target_os = "linux")]
mod limited {
    use std::io;
    use std::pin::Pin;
    use std::task::{Context, Poll};
    use std::time::Duration;

    use socket2::SockRef;
    use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
    use tokio::net::TcpStream;
    use tokio::time::{Sleep, sleep};

    use crate::base::system::send_queue;

    pub(super) struct LimitedStream {
        stream: TcpStream,
        limit: Duration,
        is_lifted: bool,
        /// The next look at the send queue. There is none once it was found empty.
        check: Option<Pin<Box<Sleep>>>,
    }

    impl LimitedStream {
        pub(super) fn new(stream: TcpStream, limit: Duration) -> io::Result<Self> {
            SockRef::from(&stream).set_tcp_user_timeout(Some(limit))?;
            Ok(Self { stream, limit, is_lifted: false, check: None })
        }

        fn next_check(&self) -> Pin<Box<Sleep>> {
            Box::pin(sleep((self.limit / 4).min(Duration::from_secs(1))))
        }

        fn poll_check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
            while self.check.as_mut().is_some_and(|it| it.as_mut().poll(context).is_ready()) {
                // An emulated kernel may not know the length, and then keeps the limit.
                let (queued, unsent) = send_queue(&self.stream).unwrap_or_default();
                // A vanished server leaves data in flight. A busy one has acknowledged all of it.
                let is_lifted = queued > 0 && (self.is_lifted || queued == unsent);
                if std::mem::replace(&mut self.is_lifted, is_lifted) != is_lifted {
                    let limit = (!is_lifted).then_some(self.limit);
                    SockRef::from(&self.stream).set_tcp_user_timeout(limit)?;
                }
                self.check = (queued > 0).then(|| self.next_check());
            }
            Ok(())
        }
    }

    impl AsyncRead for LimitedStream {
        fn poll_read(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            buffer: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            self.poll_check(context)?;
            Pin::new(&mut self.stream).poll_read(context, buffer)
        }
    }

    impl AsyncWrite for LimitedStream {
        fn poll_write(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            if self.check.is_none() {
                self.check = Some(self.next_check());
            }
            self.poll_check(context)?;
            Pin::new(&mut self.stream).poll_write(context, bytes)
        }

        fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
            Pin::new(&mut self.stream).poll_flush(context)
        }

        fn poll_shutdown(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<io::Result<()>> {
            Pin::new(&mut self.stream).poll_shutdown(context)
        }
    }
}
