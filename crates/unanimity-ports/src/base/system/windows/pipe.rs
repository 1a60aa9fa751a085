//! Local sockets, implemented with named pipes. Only the listening user and administrators may
//! write to such a pipe.

use std::io;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::windows::named_pipe::{
    ClientOptions, NamedPipeClient, NamedPipeServer, ServerOptions,
};
use tokio::sync::Mutex;

/// The error code for when all pipe instances are connected, and the next has not been created yet.
const PIPE_BUSY: i32 = 231;
const PAUSE: Duration = Duration::from_millis(10);

/// The read half of a connection.
pub type LocalReadHalf<'a> = tokio::io::ReadHalf<&'a mut LocalStream>;
/// The write half of a connection.
pub type LocalWriteHalf<'a> = tokio::io::WriteHalf<&'a mut LocalStream>;

/// Returns the name of the pipe that represents a path.
fn name_of(path: &Path) -> String {
    let hash = Sha256::digest(path.as_os_str().as_encoded_bytes());
    let hash: String = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    format!(r"\\.\pipe\unanimity-{hash}")
}

/// Accepts connections from other processes on this machine.
pub struct LocalListener {
    name: String,
    /// The pipe instance that the next client connects to.
    next: Mutex<NamedPipeServer>,
}

impl LocalListener {
    /// Listens for connections to this path. Fails if another process is already listening.
    pub fn bind(path: &Path) -> io::Result<Self> {
        let name = name_of(path);
        let next = ServerOptions::new().first_pipe_instance(true).create(&name)?;
        Ok(Self { name, next: Mutex::new(next) })
    }

    /// Accepts the next connection.
    pub async fn accept(&self) -> io::Result<(LocalStream, ())> {
        let mut next = self.next.lock().await;
        // An instance whose client has already left is useless too, so replace it in any case.
        let connected = next.connect().await;
        let used = std::mem::replace(&mut *next, ServerOptions::new().create(&self.name)?);
        connected.map(|()| (LocalStream::Accepted(used), ()))
    }
}

/// A connection between two processes on this machine.
pub enum LocalStream {
    /// The server's end.
    Accepted(NamedPipeServer),
    /// The client's end.
    Connected(NamedPipeClient),
}

impl LocalStream {
    /// Connects to the process that is listening on this path.
    pub async fn connect(path: impl AsRef<Path>) -> io::Result<Self> {
        let name = name_of(path.as_ref());
        loop {
            match ClientOptions::new().open(&name) {
                Err(error) if error.raw_os_error() == Some(PIPE_BUSY) => {
                    tokio::time::sleep(PAUSE).await;
                }
                opened => return opened.map(Self::Connected),
            }
        }
    }

    /// Splits the connection into halves that can be used concurrently.
    pub fn split(&mut self) -> (LocalReadHalf<'_>, LocalWriteHalf<'_>) {
        tokio::io::split(self)
    }
}

impl AsyncRead for LocalStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Accepted(pipe) => Pin::new(pipe).poll_read(context, buffer),
            Self::Connected(pipe) => Pin::new(pipe).poll_read(context, buffer),
        }
    }
}

impl AsyncWrite for LocalStream {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Accepted(pipe) => Pin::new(pipe).poll_write(context, bytes),
            Self::Connected(pipe) => Pin::new(pipe).poll_write(context, bytes),
        }
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Accepted(pipe) => Pin::new(pipe).poll_flush(context),
            Self::Connected(pipe) => Pin::new(pipe).poll_flush(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Accepted(pipe) => Pin::new(pipe).poll_shutdown(context),
            Self::Connected(pipe) => Pin::new(pipe).poll_shutdown(context),
        }
    }
}
