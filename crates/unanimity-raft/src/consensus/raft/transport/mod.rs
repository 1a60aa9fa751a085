//! The transport between cluster nodes: an interface (`port`) and its implementation over framed
//! TCP (`network`).
//!
//! `handshake`, `credentials`, `proof` and `tls` authenticate connections. `frame` and `message`
//! define the wire format. `peer` is the calling side, `listener` is the serving side, and `client`
//! is for callers that are not nodes. At this layer, requests and responses are opaque bytes, and
//! nothing is retried.
//!
//! With a shared secret or with certificates, connections are authenticated and encrypted. With
//! neither, anyone who can reach the port can act as a node. That is allowed only on loopback
//! addresses, and on networks that the options mark as trusted.
//!
//! Invariants: no data from an unauthenticated caller reaches the node, and such a caller learns
//! only that it was rejected. Sizes, durations and counts are checked before memory is allocated.
//! Malformed data closes only the connection that it arrived on.

mod client;
#[cfg(test)]
mod client_test;
mod connection;
mod counts;
mod credentials;
mod frame;
#[cfg(test)]
mod frame_test;
mod handshake;
mod handshake_message;
#[cfg(test)]
mod handshake_test;
mod listener;
mod message;
mod network;
#[cfg(test)]
mod network_test;
mod options;
mod peer;
mod port;
mod proof;
mod reachable;
mod socket;
#[cfg(test)]
mod test_kit;
mod tls;
#[cfg(test)]
mod tls_test;

pub use client::Client;
pub use counts::TransportCounts;
pub(super) use handshake_message::OTHER_GENERATION;
pub use network::Network;
pub use options::{FRAME_BYTES_MAX, Security, SetupError, TlsFiles, TransportOptions};
pub(super) use port::sending_time;
pub use port::{AddressError, Handler, PeerAddress, Transport, TransportError};
pub use proof::Secrets;
