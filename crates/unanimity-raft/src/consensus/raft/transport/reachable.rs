//! Chooses an address to listen on that a node's peers can reach.
//!
//! Debian and Ubuntu resolve a machine's own name to 127.0.1.1. A node that listened there could be
//! reached by no other machine, so it listens on all addresses instead. Invariant: this changes
//! nothing for an explicit `listen`, for `localhost` or for a literal address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::net::lookup_host;

use super::options::{TransportOptions, is_loopback};
use super::port::PeerAddress;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

impl TransportOptions {
    /// Sets `listen` if the node would otherwise be unreachable for the other `nodes`. Returns the
    /// loopback address that its name resolves to in that case.
    pub async fn listen_for(&mut self, nodes: &[PeerAddress]) -> Option<IpAddr> {
        let host = &self.own.host;
        let peers: Vec<_> = nodes.iter().filter(|it| it.host != *host).collect();
        let is_explicit = is_loopback(host) || host.parse::<IpAddr>().is_ok();
        if self.listen.is_some() || is_explicit || peers.is_empty() {
            return None;
        }
        // A listener binds the first address.
        let own = resolve(&self.own).await.first().copied().filter(IpAddr::is_loopback)?;
        let wildcard = wildcard_for(&join_all(peers.into_iter().map(resolve)).await)?;
        self.listen = Some((wildcard.to_string(), self.own.port));
        Some(own)
    }
}

async fn resolve(node: &PeerAddress) -> Vec<IpAddr> {
    let lookup = lookup_host((node.host.as_str(), node.port));
    match tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await {
        Ok(Ok(found)) => found.map(|it| it.ip()).collect(),
        _ => Vec::new(),
    }
}

/// The wildcard address for peers with these addresses, unless all are on this machine. A peer
/// whose name is unknown is a machine that has not started yet.
fn wildcard_for(peers: &[Vec<IpAddr>]) -> Option<IpAddr> {
    if peers.iter().all(|it| it.first().is_some_and(IpAddr::is_loopback)) {
        return None;
    }
    let needs_ipv6 = peers.iter().any(|it| !it.is_empty() && it.iter().all(IpAddr::is_ipv6));
    Some(if needs_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_peers_on_other_machines_need_a_wildcard() {
        let cases: [(&[&[&str]], _); 5] = [
            (&[&["127.0.1.2"], &["::1", "127.0.0.1"]], None),
            (&[&["127.0.1.2"], &["192.0.2.3"]], Some("0.0.0.0")),
            (&[&[], &[]], Some("0.0.0.0")),
            (&[&["2001:db8::2", "192.0.2.2"]], Some("0.0.0.0")),
            (&[&["2001:db8::2"], &[]], Some("::")),
        ];
        for (peers, expected) in cases {
            let parsed = |all: &&[&str]| all.iter().map(|it| it.parse().unwrap()).collect();
            let found = wildcard_for(&peers.iter().map(parsed).collect::<Vec<_>>());
            assert_eq!(found.map(|it| it.to_string()).as_deref(), expected, "{peers:?}");
        }
    }
}
