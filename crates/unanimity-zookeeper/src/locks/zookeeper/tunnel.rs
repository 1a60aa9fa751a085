//! Encrypts the driver's connections.
//!
//! The driver's built-in TLS needs a second cryptography library, does not report why a server is
//! unreachable, and rejects certificates without subject alternative names, which `keytool`
//! generates by default. So the driver connects to a local port instead, and [`Tunnel`] forwards
//! the traffic to one of the servers over TLS.
//!
//! Invariant: no other program can use that port. The driver starts each connection by sending a
//! secret that only this process knows, and that is not forwarded.

use std::fmt::Display;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::base::tasks::{SpawnBoxed, spawn_boxed};
use crate::db::tls::{self, ClientTls, Mismatch};

/// The authentication scheme that the driver uses to send the secret.
pub(super) const SCHEME: &str = "tunnel";
/// The delay after a failure, since the driver itself retries immediately.
const PAUSE: Duration = Duration::from_millis(100);
/// The maximum size of a handshake message.
const OPENING_BYTES_MAX: u32 = 4096;

/// Servers that are reached over TLS.
pub(super) struct SecureServers {
    /// Hosts and ports.
    pub(super) addresses: Vec<(String, u16)>,
    pub(super) tls: ClientTls,
    pub(super) has_certificate: bool,
}

/// Accepts the driver's connections until it is dropped.
pub(super) struct Tunnel {
    /// The address that the driver connects to.
    pub(super) address: SocketAddr,
    forwarder: Arc<Forwarder>,
    _accepting: JoinSet<()>,
}

/// Connects the driver to the servers, round-robin.
struct Forwarder {
    servers: Arc<SecureServers>,
    next: AtomicUsize,
    secret: [u8; 32],
    /// The timeout for a server's first response.
    response_timeout: Duration,
    failures: watch::Sender<Failures>,
}

/// The failures since the last successful connection.
#[derive(Clone, Default)]
struct Failures {
    /// The reason for the most recent failure.
    reason: Option<String>,
    /// The number of consecutive permanent failures.
    permanent: usize,
}

/// Why a connection failed.
struct Failure {
    reason: String,
    /// Whether retries will keep failing until a setting or certificate is fixed.
    is_permanent: bool,
}

impl Tunnel {
    pub(super) async fn start(
        servers: Arc<SecureServers>,
        response_timeout: Duration,
    ) -> io::Result<Self> {
        let loopback = [
            SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            SocketAddr::from((Ipv6Addr::LOCALHOST, 0)),
        ];
        let listener = TcpListener::bind(&loopback[..]).await?;
        let mut secret = [0; 32];
        getrandom::fill(&mut secret).map_err(io::Error::other)?;
        // A random starting point spreads processes across the servers.
        let next = AtomicUsize::new(usize::from(secret[0]));
        let failures = watch::Sender::default();
        let forwarder = Arc::new(Forwarder { servers, next, secret, response_timeout, failures });
        let address = listener.local_addr()?;
        let mut accepting = JoinSet::new();
        accepting.spawn_boxed(accept(listener, forwarder.clone()));
        Ok(Self { address, forwarder, _accepting: accepting })
    }

    /// The secret that the driver must send first.
    pub(super) fn secret(&self) -> &[u8] {
        &self.forwarder.secret
    }

    /// Why the last connection to a server failed, or `None` if it succeeded.
    pub(super) fn last_failure(&self) -> Option<String> {
        self.forwarder.failures.borrow().reason.clone()
    }

    pub(super) fn clear_failure(&self) {
        self.forwarder.failures.send_replace(Failures::default());
    }

    /// Waits until the connections to all servers have failed permanently. Returns the last reason.
    pub(super) async fn refused(&self) -> String {
        let mut failures = self.forwarder.failures.subscribe();
        let servers = self.forwarder.servers.addresses.len();
        let refused = failures.wait_for(|failures| failures.permanent >= servers).await;
        refused.map_or_else(|_| String::new(), |last| last.reason.clone().unwrap_or_default())
    }
}

async fn accept(listener: TcpListener, forwarder: Arc<Forwarder>) {
    loop {
        match listener.accept().await {
            // The task ends when the driver or the server closes the connection.
            Ok((driver, _)) => drop(spawn_boxed(forwarder.clone().serve(driver))),
            Err(error) => {
                tracing::warn!(%error, "the TLS tunnel to ZooKeeper could not accept a connection");
                sleep(PAUSE).await;
            }
        }
    }
}

impl Forwarder {
    async fn serve(self: Arc<Self>, mut driver: TcpStream) {
        let opening = async {
            Ok::<_, io::Error>((read_message(&mut driver).await?, read_message(&mut driver).await?))
        };
        let Ok(Ok((hello, login))) = timeout(self.response_timeout, opening).await else { return };
        if !self.is_secret(&login) {
            tracing::warn!("another program tried to use this process's TLS tunnel to ZooKeeper");
            return;
        }
        match self.connect(&hello).await {
            Ok((mut server, answer)) => {
                self.failures.send_replace(Failures::default());
                let opened = [answer, accepted(&login)].concat();
                if driver.set_nodelay(true).and(driver.write_all(&opened).await).is_ok() {
                    // When either side closes its connection, the other is closed too.
                    let _ = copy_bidirectional(&mut driver, &mut server).await;
                }
            }
            Err(Failure { reason, is_permanent }) => {
                self.failures.send_modify(|failures| {
                    failures.reason = Some(reason);
                    failures.permanent = if is_permanent { failures.permanent + 1 } else { 0 };
                });
                sleep(PAUSE).await;
            }
        }
    }

    /// Compares hashes, so that timing reveals nothing about the secret.
    fn is_secret(&self, login: &[u8]) -> bool {
        let given = login.len().checked_sub(self.secret.len()).map(|begin| &login[begin..]);
        given.is_some_and(|given| Sha256::digest(given) == Sha256::digest(self.secret))
    }

    /// Connects to the next server. Returns the connection and the server's response to the
    /// driver's first message.
    async fn connect(
        &self,
        hello: &[u8],
    ) -> Result<(impl AsyncRead + AsyncWrite + Unpin + use<>, Vec<u8>), Failure> {
        let addresses = &self.servers.addresses;
        let (host, port) = &addresses[self.next.fetch_add(1, Ordering::Relaxed) % addresses.len()];
        // With only one server, the enclosing error already names it.
        let which = if addresses.len() > 1 { format!("{host}:{port}: ") } else { String::new() };
        let failed = |reason: &dyn Display, is_permanent| Failure {
            reason: format!("{which}{reason}"),
            is_permanent,
        };
        let connecting = async {
            let config = self.servers.tls.config().map_err(|reason| failed(&reason, true))?;
            let stream = TcpStream::connect((host.as_str(), *port)).await;
            let stream = stream.map_err(|error| {
                let advice = "check the address and that the server is running";
                failed(&format!("cannot connect: {error}; {advice}"), false)
            })?;
            stream.set_nodelay(true).map_err(|error| failed(&error, false))?;
            let refused = |error: io::Error, is_encrypted| {
                let mismatch = Mismatch::of(&error);
                let advice = mismatch.map_or("", |mismatch| self.advice(mismatch, is_encrypted));
                let is_permanent = !matches!(mismatch, None | Some(Mismatch::Protocol));
                failed(
                    &format!("TLS handshake with the server failed: {error}{advice}"),
                    is_permanent,
                )
            };
            let connected = tls::connect(stream, config, host).await;
            let mut server = connected.map_err(|error| refused(error, false))?;
            // Ignore a write error: if the server rejects the client certificate, the read reports
            // that.
            let _ = server.write_all(hello).await.and(server.flush().await);
            let answer = read_message(&mut server).await;
            Ok((server, answer.map_err(|error| refused(error, true))?))
        };
        let connected = timeout(self.response_timeout, connecting).await;
        connected.unwrap_or_else(|_| Err(failed(&"the server did not respond in time", false)))
    }

    fn advice(&self, mismatch: Mismatch, is_encrypted: bool) -> &'static str {
        match mismatch {
            Mismatch::Authority => "; set tls_ca to the certificate file of the server's CA",
            Mismatch::Name => "; use the host name that appears in the server's certificate",
            Mismatch::Certificate => "",
            Mismatch::Client if self.servers.has_certificate => {
                "; the server does not accept the certificate in tls_cert"
            }
            Mismatch::Client => {
                "; the server may require a client certificate: set tls_cert and tls_key"
            }
            Mismatch::Protocol if is_encrypted => {
                "; the server may not be ready, or may require a different client certificate \
                 (tls_cert)"
            }
            Mismatch::Protocol => {
                "; check that this is the TLS port (secureClientPort in zoo.cfg), and that this \
                 machine has not reached the server's maxClientCnxns"
            }
        }
    }
}

/// Reads a message, including its four-byte length prefix.
async fn read_message(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    if length > OPENING_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut message = length.to_be_bytes().to_vec();
    stream.take(length.into()).read_to_end(&mut message).await?;
    if message.len() < 4 + length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(message)
}

/// Builds the response to a valid login: the request's number, no transaction id and no error.
fn accepted(login: &[u8]) -> Vec<u8> {
    let mut answer = vec![0; 20];
    answer[3] = 16;
    if let Some(number) = login.get(4..8) {
        answer[4..8].copy_from_slice(number);
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::db::tls::{ClientSettings, SettingNames};

    #[tokio::test]
    async fn a_connection_without_the_secret_reaches_no_server() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let tls = ClientTls::new(ClientSettings {
            names: SettingNames { authorities: "", certificate: "", key: "" },
            authorities: None,
            certificate: None,
            key: None,
            verifies_host_name: false,
            sends_sni: false,
            tls13_only: false,
            protocol: None,
        });
        let addresses = vec![("127.0.0.1".to_owned(), server.local_addr().unwrap().port())];
        let servers = Arc::new(SecureServers { addresses, tls, has_certificate: false });
        let tunnel = Tunnel::start(servers, Duration::from_secs(60)).await.unwrap();
        for (login, is_accepted) in [(&[7; 32][..], false), (b"", false), (tunnel.secret(), true)] {
            let mut program = TcpStream::connect(tunnel.address).await.unwrap();
            let length = u32::try_from(login.len()).unwrap().to_be_bytes();
            program.write_all(&[&[0, 0, 0, 1, 9], &length[..], login].concat()).await.unwrap();
            tokio::select! {
                ended = program.read_u8() => assert!(ended.is_err() && !is_accepted),
                reached = server.accept() => assert!(reached.is_ok() && is_accepted),
            }
        }
    }
}
