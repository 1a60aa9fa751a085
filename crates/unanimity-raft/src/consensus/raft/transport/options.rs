//! Transport options and setup errors.
//!
//! Without TLS or a secret, anyone who can reach the port can act as a cluster node. This is
//! allowed only on loopback addresses, unless the options mark the network as trusted.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::port::PeerAddress;
use super::proof::Secrets;

/// The default maximum frame size.
pub const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The files for mutual TLS, in PEM format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TlsFiles {
    /// This node's certificate chain, used for both inbound and outbound connections. Its subject
    /// alternative names must include the node's id (or, for an id of the form `host:port`, the
    /// host).
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The certificates of the CAs that sign the nodes' certificates.
    pub authority: PathBuf,
}

/// How nodes authenticate each other. All nodes must use the same setting.
#[derive(Clone, Debug)]
pub enum Security {
    /// No authentication. Only for loopback addresses and `trusted` networks.
    Open {
        /// Whether anyone who can reach the port is trusted to act as a node.
        trusted: bool,
    },
    /// A shared secret, which both sides prove inside a TLS session.
    Secret(Secrets),
    /// A shared secret, read from a file that may be replaced while the node is running.
    SecretFile(PathBuf),
    /// Certificates signed by a common CA.
    Tls(TlsFiles),
}

/// Transport options.
#[derive(Clone, Debug)]
pub struct TransportOptions {
    /// This node's id and advertised address.
    pub own: PeerAddress,
    /// The cluster id, if known. Nodes with different cluster ids reject each other.
    pub cluster: Option<String>,
    /// The address to listen on, if it differs from `own`.
    pub listen: Option<(String, u16)>,
    /// How nodes authenticate each other.
    pub security: Security,
    /// The maximum frame size.
    pub frame_bytes_max: usize,
    /// The handshake timeout.
    pub handshake_timeout: Duration,
    /// The maximum number of concurrent handshakes.
    pub handshakes_max: usize,
    /// The maximum number of open connections from nodes.
    pub connections_max: usize,
    /// The maximum number of open connections from clients, which are counted separately from
    /// nodes.
    pub clients_max: usize,
    /// The maximum number of outstanding calls to one peer. Further calls wait.
    pub calls_max: usize,
    /// The maximum back-off between attempts to reach a peer.
    pub reconnect_max: Duration,
    /// A connection is closed if the called peer sends nothing for this long.
    pub silence_max: Duration,
}

impl TransportOptions {
    /// Creates default options.
    pub fn new(own: PeerAddress, security: Security) -> Self {
        Self {
            own,
            cluster: None,
            listen: None,
            security,
            frame_bytes_max: FRAME_BYTES_MAX,
            handshake_timeout: Duration::from_secs(5),
            handshakes_max: 32,
            connections_max: 256,
            clients_max: 1_024,
            calls_max: 1_024,
            reconnect_max: Duration::from_secs(1),
            silence_max: Duration::from_secs(2),
        }
    }

    /// The maximum total size of in-flight requests on one connection, in the units of
    /// [`bytes_units`]. It always fits the largest frame.
    pub(super) fn bytes_max(&self) -> usize {
        2 * bytes_units(self.frame_bytes_max) as usize
    }

    pub(super) fn listen_address(&self) -> (&str, u16) {
        match &self.listen {
            Some((host, port)) => (host, *port),
            None => (&self.own.host, self.own.port),
        }
    }
}

/// Converts bytes to KiB, for use as semaphore permits.
pub(super) fn bytes_units(bytes: usize) -> u32 {
    u32::try_from(bytes / 1_024 + 1).unwrap_or(u32::MAX)
}

/// Why a transport could not be created.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// The node cannot listen on the address.
    #[error("node {node} cannot listen on {address}: {reason}")]
    Bind {
        /// The node's id.
        node: String,
        /// The address.
        address: String,
        /// What is wrong, and how to fix it.
        reason: String,
        /// Whether another socket has the port.
        is_in_use: bool,
    },
    /// A TLS file is invalid.
    #[error("tls: {what} {path}: {reason}", path = path.display())]
    Tls {
        /// Which file is invalid.
        what: &'static str,
        /// The file's path.
        path: PathBuf,
        /// What is wrong, and how to fix it.
        reason: String,
    },
    /// The secret file is unusable.
    #[error("secret file {path}: {reason}", path = path.display())]
    Secret {
        /// The file's path.
        path: PathBuf,
        /// What is wrong, and how to fix it.
        reason: String,
    },
    /// The temporary key of the TLS sessions cannot be generated.
    #[error("cannot generate a key to encrypt the cluster's traffic: {0}")]
    SessionKey(String),
    /// The node's id is not a valid name for a certificate.
    #[error(
        "tls: node id \"{0}\" is not a valid name for a certificate; use only letters, digits, \
         dots and dashes"
    )]
    TlsName(String),
    /// The address requires authentication.
    #[error(
        "{0} is not a loopback address, so it requires authentication; configure tls or a \
         secret on all nodes, or set insecure if every host on this network is trusted"
    )]
    Exposed(String),
}

/// Whether the host is reachable only from this machine.
pub(super) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Checks that the security settings allow this host.
pub(super) fn check_exposure(security: &Security, host: &str) -> Result<(), SetupError> {
    let is_restricted = matches!(security, Security::Open { trusted: false });
    if is_restricted && !is_loopback(host) {
        return Err(SetupError::Exposed(host.to_owned()));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_security_only_loopback_addresses_are_allowed() {
        let open = Security::Open { trusted: false };
        for host in ["127.0.0.1", "127.8.9.1", "::1", "localhost"] {
            check_exposure(&open, host).unwrap();
        }
        for host in ["0.0.0.0", "::", "10.0.0.1", "db-1", "localhost.example"] {
            let error = check_exposure(&open, host).unwrap_err().to_string();
            assert!(error.contains(host) && error.contains("configure tls or a secret"), "{error}");
            check_exposure(&Security::Open { trusted: true }, host).unwrap();
            let secret = Secrets::new(b"sixteen bytes...").unwrap();
            check_exposure(&Security::Secret(secret), host).unwrap();
        }
    }
}
