//! The handshake that mutually authenticates two nodes.
//!
//! `handshake_message` defines its messages, `proof` handles the shared secret, and `tls` handles
//! certificates. The caller is responsible for the timeout. A caller without an id is a client,
//! which authenticates the same way but need not name the node that it wants. Invariant: a
//! [`Connection`] is created only after the peer has authenticated.

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::{Bytes, BytesMut};
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::connection::{ByteStream, Connection, Reader, Writer};
use super::credentials::{CredentialSource, Credentials};
use super::frame::{Decoder, FrameError, encode};
use super::handshake_message::{self as hello, Hello, Rejection, Welcome};
use super::port::{PeerAddress, TransportError};
use super::proof::{NONCE_BYTES, Role, Secret};
use super::socket::Socket;
use super::tls::{Tls, is_named, name_of};
use crate::db::tls::channel_binding;

pub(super) struct Identity {
    pub(super) node: String,
    /// Empty if the cluster is unknown.
    pub(super) cluster: String,
    pub(super) credentials: Arc<CredentialSource>,
    pub(super) frame_max: usize,
}

/// The remote end of an accepted connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Caller {
    /// A node, with its id.
    Node(String),
    /// An authenticated client that is not a node.
    Client,
}

impl fmt::Display for Caller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => f.write_str(id),
            Self::Client => f.write_str("a client"),
        }
    }
}

#[derive(Debug)]
pub(super) enum HandshakeError {
    Io(io::Error),
    /// The peer rejected this side.
    Refused,
    /// This side rejected the peer.
    Rejected(Rejection),
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

impl From<Rejection> for HandshakeError {
    fn from(rejection: Rejection) -> Self {
        Self::Rejected(rejection)
    }
}

impl From<FrameError> for HandshakeError {
    fn from(_: FrameError) -> Self {
        Self::Rejected(Rejection::Malformed("the handshake is not a valid frame"))
    }
}

impl HandshakeError {
    /// Converts this into the error for a call to `address`.
    pub(super) fn into_transport_error(self, address: &PeerAddress) -> TransportError {
        let reason = match self {
            // rustls reports a rejected certificate as invalid data.
            Self::Io(error) if error.kind() != io::ErrorKind::InvalidData => {
                return TransportError::Unreachable(format!("{address}: {error}"));
            }
            Self::Io(error) => error.to_string(),
            Self::Refused => {
                "the node rejected this connection; see that node's log for the reason (a \
                 mismatched cluster, secret or certificate)"
                    .to_owned()
            }
            Self::Rejected(Rejection::Malformed(reason)) => reason.to_owned(),
            Self::Rejected(Rejection::Untrusted(reason)) => reason,
        };
        TransportError::Refused(format!("{address}: {reason}"))
    }
}

fn untrusted<T>(reason: impl Into<String>) -> Result<T, HandshakeError> {
    Err(Rejection::Untrusted(reason.into()).into())
}

impl Identity {
    /// Connects to a node.
    pub(super) async fn connect(
        &self,
        to: &PeerAddress,
        timeout: Duration,
    ) -> Result<Connection, TransportError> {
        let late = |_| {
            TransportError::Unreachable(format!("{to}: the handshake timed out after {timeout:?}"))
        };
        let dialed = tokio::time::timeout(timeout, dial(self, to)).await.map_err(late)?;
        dialed.map_err(|error| error.into_transport_error(to))
    }

    /// If both nodes know their cluster, it must be the same one.
    fn check_cluster(&self, theirs: &str) -> Result<(), HandshakeError> {
        let own = &self.cluster;
        if own.is_empty() || theirs.is_empty() || own == theirs {
            return Ok(());
        }
        untrusted(format!(
            "the peer belongs to cluster \"{theirs}\", but this side belongs to cluster \"{own}\""
        ))
    }

    /// `their_frame_max` is the largest frame that the peer accepts.
    fn connection(
        &self,
        framed: FramedStream,
        secret: Option<&Secret>,
        their_frame_max: u32,
    ) -> Connection {
        let (reader, writer) = tokio::io::split(framed.stream);
        let decoder = Decoder::new(self.frame_max);
        Connection {
            reader: Reader { stream: reader, buffer: framed.buffer, decoder },
            writer: Writer::new(writer),
            frame_max: self.frame_max.min(their_frame_max as usize),
            secret: secret.cloned(),
        }
    }
}

/// This side's proof, which is empty if there is no secret.
fn proof(secret: Option<&Secret>, role: Role, transcript: &[u8]) -> Vec<u8> {
    secret.map_or_default(|secret| secret.proof(role, transcript).to_vec())
}

/// Finds the secret that the peer's proof was made with.
fn find_proved<'a>(
    choices: &[Option<&'a Secret>],
    role: Role,
    transcript: &[u8],
    proof: &[u8],
) -> Result<Option<&'a Secret>, HandshakeError> {
    let is_proved = |secret: Option<&Secret>| match secret {
        Some(secret) => secret.verify(role, transcript, proof),
        None => proof.is_empty(),
    };
    match choices.iter().copied().find(|secret| is_proved(*secret)) {
        Some(secret) => Ok(secret),
        None => untrusted("the peer does not know the cluster's secret"),
    }
}

struct FramedStream {
    stream: Box<dyn ByteStream>,
    buffer: BytesMut,
    decoder: Decoder,
}

impl FramedStream {
    fn over(stream: Box<dyn ByteStream>) -> Self {
        let decoder = Decoder::new(hello::HANDSHAKE_BYTES_MAX);
        Self { stream, buffer: BytesMut::new(), decoder }
    }

    async fn send(&mut self, body: &[u8]) -> io::Result<()> {
        let mut out = BytesMut::new();
        encode(&[body], &mut out);
        self.stream.write_all(&out).await?;
        self.stream.flush().await
    }

    async fn receive(&mut self) -> Result<Bytes, HandshakeError> {
        loop {
            if let Some(body) = self.decoder.decode(&mut self.buffer)? {
                return Ok(body);
            }
            if self.stream.read_buf(&mut self.buffer).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        }
    }

    /// Receives a frame from the accepting side and returns its content.
    async fn receive_accepted(&mut self) -> Result<Bytes, HandshakeError> {
        hello::accepted_content(self.receive().await?)?.ok_or(HandshakeError::Refused)
    }
}

/// Converts a size limit to its wire representation.
fn wire_size(bytes: usize) -> u32 {
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

fn fresh_nonce() -> io::Result<[u8; NONCE_BYTES]> {
    let mut nonce = [0; NONCE_BYTES];
    getrandom::fill(&mut nonce).map_err(io::Error::other)?;
    Ok(nonce)
}

/// Opens a connection to node `to`. During a secret rotation the node may know only one of the
/// secrets, so each is tried in turn.
pub(super) async fn dial(own: &Identity, to: &PeerAddress) -> Result<Connection, HandshakeError> {
    let credentials = own.credentials.latest();
    for secret in credentials.choices() {
        let tcp = TcpStream::connect((to.host.as_str(), to.port)).await?;
        tcp.set_nodelay(true)?;
        match connect(own, (&credentials, secret), to, tcp).await {
            Err(HandshakeError::Refused) => {}
            connected => return connected,
        }
    }
    Err(HandshakeError::Refused)
}

/// Authenticates an outgoing connection to node `to`.
async fn connect(
    own: &Identity,
    (credentials, secret): (&Credentials, Option<&Secret>),
    to: &PeerAddress,
    tcp: TcpStream,
) -> Result<Connection, HandshakeError> {
    let mut tcp = Socket::new(tcp);
    let opening = hello::opening(credentials.kind());
    tcp.write_all(&opening).await?;
    match tcp.read_u8().await? {
        hello::ACCEPTED => {}
        hello::MISMATCHED => return Err(HandshakeError::Refused),
        hello::REFUSED => return untrusted(hello::OTHER_GENERATION),
        _ => {
            return Err(
                Rejection::Malformed("the server at this address is not a unanimity node").into()
            );
        }
    }
    let tls = match credentials {
        Credentials::Open => None,
        // An address is not sent to the peer, unlike a name. The proofs identify both sides.
        Credentials::Secrets(.., connector) => {
            Some((connector, tcp.inner.peer_addr()?.ip().into()))
        }
        Credentials::Tls(tls) => {
            let name = name_of(&to.id).map_err(|error| Rejection::Untrusted(error.to_string()))?;
            Some((&tls.connector, name))
        }
    };
    let (stream, binding): (Box<dyn ByteStream>, _) = match tls {
        Some((connector, name)) => {
            let stream = connector.connect(name, tcp).await?;
            let binding = channel_binding(stream.get_ref().1)?;
            (Box::new(stream), binding)
        }
        None => (Box::new(tcp), Vec::new()),
    };
    let mut framed = FramedStream::over(stream);
    // A client that knows only an address accepts any node there.
    let accepts_any_node = own.node.is_empty() && to.id == to.host_port();
    let hello = Hello {
        cluster: own.cluster.clone(),
        node: own.node.clone(),
        to: if accepts_any_node { String::new() } else { to.id.clone() },
        frame_max: wire_size(own.frame_max),
        nonce: fresh_nonce()?,
    };
    let hello = hello.encode();
    framed.send(&hello).await?;
    let challenge = framed.receive_accepted().await?;
    let transcript = [&opening[..], &binding, &hello, &challenge].concat();
    framed.send(&proof(secret, Role::Caller, &transcript)).await?;
    let (welcome, welcome_bytes, their_proof) = Welcome::decode(&framed.receive_accepted().await?)?;
    if welcome.node != to.id && !accepts_any_node {
        return untrusted(format!("the node at this address is \"{}\"", welcome.node));
    }
    own.check_cluster(&welcome.cluster)?;
    let proved_transcript = [&transcript[..], &welcome_bytes].concat();
    find_proved(&[secret], Role::Responder, &proved_transcript, &their_proof)?;
    Ok(own.connection(framed, secret, welcome.frame_max))
}

/// Authenticates an incoming connection, and returns it with the caller's identity.
pub(super) async fn accept(
    own: &Identity,
    tcp: TcpStream,
) -> Result<(Connection, Caller), HandshakeError> {
    let mut tcp = Socket::new(tcp);
    let mut opening = [0; hello::OPENING_BYTES];
    tcp.read_exact(&mut opening).await?;
    let credentials = own.credentials.latest();
    if let Err(rejection) = hello::check_opening(opening, credentials.kind()) {
        let _ = tcp.write_all(&[hello::rejection_of(opening)]).await;
        return Err(rejection.into());
    }
    tcp.write_all(&[hello::ACCEPTED]).await?;
    let mut prelude = opening.to_vec();
    let (stream, certificate): (Box<dyn ByteStream>, _) = match &*credentials {
        Credentials::Tls(Tls { acceptor, .. }) | Credentials::Secrets(_, acceptor, _) => {
            let accepting = acceptor.accept(tcp).into_fallible();
            let stream = match accepting.await {
                Ok(stream) => stream,
                Err((error, tcp)) => {
                    drain(tcp).await;
                    return Err(error.into());
                }
            };
            prelude.extend(channel_binding(stream.get_ref().1)?);
            let chain = stream.get_ref().1.peer_certificates();
            let first = chain.and_then(<[_]>::first).map(|one| one.clone().into_owned());
            (Box::new(stream), first)
        }
        Credentials::Open => (Box::new(tcp), None),
    };
    let mut framed = FramedStream::over(stream);
    match accept_hello(own, &credentials, &mut framed, &prelude, certificate).await {
        Ok((hello, secret)) => {
            let connection = own.connection(framed, secret, hello.frame_max);
            let is_client = hello.node.is_empty();
            Ok((connection, if is_client { Caller::Client } else { Caller::Node(hello.node) }))
        }
        Err(error) => {
            if matches!(error, HandshakeError::Rejected(_)) {
                let _ = framed.send(&[hello::REFUSED]).await;
            }
            Err(error)
        }
    }
}

/// Drains the remaining data, so that the peer receives the TLS alert rather than a reset. The
/// amount is bounded here, and the time by the caller.
async fn drain(mut tcp: Socket<TcpStream>) {
    let _ = tcp.shutdown().await;
    let mut discarded = [0; 1_024];
    for _ in 0..16 {
        if !matches!(tcp.read(&mut discarded).await, Ok(1..)) {
            return;
        }
    }
}

/// Checks the caller's hello and proof. `prelude` is the opening and the channel binding. Also
/// returns the secret that the caller used.
async fn accept_hello<'a>(
    own: &Identity,
    credentials: &'a Credentials,
    framed: &mut FramedStream,
    prelude: &[u8],
    certificate: Option<CertificateDer<'static>>,
) -> Result<(Hello, Option<&'a Secret>), HandshakeError> {
    let hello_bytes = framed.receive().await?;
    let hello = Hello::decode(hello_bytes.clone())?;
    check_caller(own, credentials, &hello, certificate)?;
    let challenge = fresh_nonce()?;
    framed.send(&hello::accepted(&[&challenge])).await?;
    let transcript = [prelude, &hello_bytes, &challenge].concat();
    let their_proof = framed.receive().await?;
    let secret = find_proved(&credentials.choices(), Role::Caller, &transcript, &their_proof)?;
    let (cluster, node) = (own.cluster.clone(), own.node.clone());
    let frame_max = wire_size(own.frame_max);
    let welcome = Welcome { cluster, node, frame_max }.encode();
    let own_proof = proof(secret, Role::Responder, &[&transcript[..], &welcome].concat());
    framed.send(&hello::accepted(&[&welcome, &own_proof])).await?;
    Ok((hello, secret))
}

fn check_caller(
    own: &Identity,
    credentials: &Credentials,
    hello: &Hello,
    certificate: Option<CertificateDer<'static>>,
) -> Result<(), HandshakeError> {
    own.check_cluster(&hello.cluster)?;
    let is_client = hello.node.is_empty();
    if hello.to != own.node && !(is_client && hello.to.is_empty()) {
        return untrusted(format!(
            "the caller expected node \"{}\", but this is node \"{}\"",
            hello.to, own.node
        ));
    }
    if hello.node == own.node {
        return untrusted(format!(
            "the caller claims to have this node's own id, \"{}\"",
            own.node
        ));
    }
    if is_client {
        // With TLS, the handshake has already verified that the CA signed the client's certificate.
        return Ok(());
    }
    let Credentials::Tls(_) = credentials else { return Ok(()) };
    let name = name_of(&hello.node).map_err(|error| Rejection::Untrusted(error.to_string()))?;
    match certificate {
        Some(certificate) if is_named(&certificate, &name) => Ok(()),
        _ => {
            untrusted(format!("the caller's certificate is not valid for node \"{}\"", hello.node))
        }
    }
}

/// Like [`dial`], but over an existing connection.
#[cfg(test)]
pub(super) async fn connect_over(
    own: &Identity,
    to: &PeerAddress,
    tcp: TcpStream,
) -> Result<Connection, HandshakeError> {
    let credentials = own.credentials.latest();
    let secret = credentials.choices()[0];
    connect(own, (&credentials, secret), to, tcp).await
}
