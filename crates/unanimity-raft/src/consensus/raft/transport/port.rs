//! The request-response interface between cluster nodes. Payloads are opaque bytes.
//!
//! An implementation has these duties:
//! 1. A call completes within its timeout, with either the peer's response or an error.
//! 2. After [`TransportError::TooLarge`] or [`TransportError::Refused`], the request was not
//!    delivered. After any other error, it may have been.
//! 3. `from` is the peer's authenticated id, if the transport can authenticate ids. TLS can,
//!    whereas a shared secret proves only membership.
//! 4. Requests from one peer may be handled concurrently and in any order.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use futures_util::future::BoxFuture;

use crate::config::without_secrets;
use crate::model::ids::ID_CHARACTERS_MAX;

/// A node's id and address.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PeerAddress {
    /// The id. Defaults to `host:port`.
    pub id: String,
    /// A host name or IP address, without IPv6 brackets.
    pub host: String,
    /// The TCP port.
    pub port: u16,
}

impl PeerAddress {
    /// The address to connect to, as `host:port`.
    pub fn host_port(&self) -> String {
        host_port(&self.host, self.port)
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let place = self.host_port();
        if self.id == place { f.write_str(&place) } else { write!(f, "{}={place}", self.id) }
    }
}

impl FromStr for PeerAddress {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let wrong = |why| AddressError { text: without_secrets(text), why };
        let (id, address) = match text.split_once('=') {
            Some((id, address)) => (Some(id.trim()), address.trim()),
            None => (None, text.trim()),
        };
        let (host, port) = address.rsplit_once(':').ok_or_else(|| wrong("the port is missing"))?;
        let port = port.parse().map_err(|_| wrong("the port must be a number from 1 to 65535"))?;
        if port == 0 {
            return Err(wrong("the port must not be 0"));
        }
        let host = unbracketed(host).ok_or_else(|| wrong("the host is missing or invalid"))?;
        let id = id.map_or_else(|| self::host_port(host, port), str::to_owned);
        if id.is_empty() || id.contains(char::is_control) {
            return Err(wrong("the id is empty or contains control characters"));
        }
        if id.chars().count() > ID_CHARACTERS_MAX {
            return Err(wrong("the id is longer than 128 characters"));
        }
        Ok(Self { id, host: host.to_owned(), port })
    }
}

fn host_port(host: &str, port: u16) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

/// Strips IPv6 brackets from a host. Returns `None` if the host is invalid.
fn unbracketed(host: &str) -> Option<&str> {
    let inner = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    if let Some(inner) = inner {
        return inner.parse::<std::net::Ipv6Addr>().is_ok().then_some(inner);
    }
    let is_name = |c: char| c.is_alphanumeric() || matches!(c, '.' | '-' | '_');
    (!host.is_empty() && host.chars().all(is_name)).then_some(host)
}

/// An invalid node address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid node address \"{text}\": {why}; expected \"host:port\" or \"id=host:port\"")]
pub struct AddressError {
    text: String,
    why: &'static str,
}

/// Why a call failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// Nothing is listening at the address, or the connection broke.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// The peer is not the expected node, or it rejected this one.
    #[error("refused: {0}")]
    Refused(String),
    /// The peer did not respond in time.
    #[error("timed out: {0}")]
    Timeout(String),
    /// The request or its response exceeds the frame size limit.
    #[error("message too large: {0}")]
    TooLarge(String),
    /// This side was closed.
    #[error("the transport is closed")]
    Closed,
}

/// Calls other nodes.
pub trait Transport: Send + Sync + 'static {
    /// Sends a request to a node and waits up to `timeout` for the response.
    fn call(
        &self,
        to: &PeerAddress,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>>;

    /// Like [`Self::call`], but ends the back-off after a failure instead of repeating its error.
    /// If an attempt to connect is in progress, it shares that attempt's result.
    fn probe(
        &self,
        to: &PeerAddress,
        request: Vec<u8>,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Vec<u8>, TransportError>> {
        self.call(to, request, timeout)
    }

    /// The `host:port` on which this side accepts connections, if it has one.
    fn listens(&self) -> Option<String> {
        None
    }

    /// The number of inbound frames that were damaged, or did not come from the cluster.
    fn frames_dropped(&self) -> u64 {
        0
    }
}

/// Handles requests from other nodes and from clients.
pub trait Handler: Send + Sync + 'static {
    /// Handles a request from node `from`.
    fn handle(&self, from: String, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>>;

    /// Handles a request from an authenticated client, which may not send messages reserved for
    /// nodes.
    fn handle_client(&self, request: Vec<u8>) -> BoxFuture<'static, Vec<u8>>;
}

/// How long this many bytes take on the slowest supported link, which carries 250 kB per second.
pub(in crate::consensus::raft) fn sending_time(bytes: usize) -> Duration {
    Duration::from_micros(4) * u32::try_from(bytes).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_with_and_without_an_id() {
        let named: PeerAddress = "a=db-1.example:7000".parse().unwrap();
        assert_eq!((named.id.as_str(), named.host_port().as_str()), ("a", "db-1.example:7000"));
        let plain: PeerAddress = "127.0.0.1:7000".parse().unwrap();
        assert_eq!(plain.id, "127.0.0.1:7000");
        let six: PeerAddress = "b=[::1]:7000".parse().unwrap();
        assert_eq!((six.host.as_str(), six.host_port().as_str()), ("::1", "[::1]:7000"));
        for address in [named, plain, six] {
            assert_eq!(address.to_string().parse::<PeerAddress>().unwrap(), address);
        }
    }

    #[test]
    fn what_is_no_address_is_refused_with_its_reason() {
        let bad = [
            ("", "port is missing"),
            ("one", "port is missing"),
            ("one:", "must be a number"),
            ("one:port", "must be a number"),
            ("one:70000", "must be a number"),
            ("one:0", "must not be 0"),
            (":7000", "host is missing or invalid"),
            ("::1:7000", "host is missing or invalid"),
            ("http://one:7000", "host is missing or invalid"),
            ("a b:7000", "host is missing or invalid"),
            ("=one:7000", "id is empty"),
            ("a\u{7}=one:7000", "control characters"),
        ];
        for (text, why) in bad {
            let error = text.parse::<PeerAddress>().unwrap_err().to_string();
            assert!(
                error.contains(why) && error.contains("expected \"host:port\""),
                "{text}: {error}"
            );
        }
        assert!(format!("{}=one:7000", "x".repeat(129)).parse::<PeerAddress>().is_err());
    }
}
