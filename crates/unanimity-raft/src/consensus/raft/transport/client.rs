//! A cluster client that is not a node, such as an operator's command.
//!
//! It opens a new connection for each call. It authenticates the same way as a node (with the
//! secret, or a certificate signed by the CA), but has no id, so it cannot be mistaken for a node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time;

use super::connection::{Connection, ConnectionError};
use super::credentials::CredentialSource;
use super::handshake::Identity;
use super::message::{InvalidMessage, Message};
use super::options::{FRAME_BYTES_MAX, Security, SetupError, check_exposure};
use super::peer::{KEEP_ALIVE_INTERVAL, check_size};
use super::port::{PeerAddress, TransportError};

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// A cluster client.
pub struct Client {
    identity: Identity,
    security: Security,
}

impl Client {
    /// Creates a client with the same security settings as the nodes. If `cluster` is set, nodes of
    /// other clusters are rejected.
    pub fn new(cluster: Option<String>, security: Security) -> Result<Self, SetupError> {
        let credentials = Arc::new(CredentialSource::load(&security, None)?);
        let cluster = cluster.unwrap_or_default();
        let frame_max = FRAME_BYTES_MAX;
        let identity = Identity { node: String::new(), cluster, credentials, frame_max };
        Ok(Self { identity, security })
    }

    /// Sends a request and waits up to `timeout` for the response. If the node's id is its
    /// `host:port`, any node at that address may respond.
    pub async fn call(
        &self,
        to: &PeerAddress,
        request: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, TransportError> {
        let exposed = check_exposure(&self.security, &to.host);
        exposed.map_err(|error| TransportError::Refused(error.to_string()))?;
        let connection = self.identity.connect(to, HANDSHAKE_TIMEOUT).await?;
        check_size(to, &request, connection.frame_max)?;
        match time::timeout(timeout, exchange(connection, request.into())).await {
            Ok(Ok(Some(Message::Answer { body, .. }))) => Ok(Vec::from(body)),
            Ok(Ok(Some(_))) => Err(TransportError::TooLarge(format!(
                "the response from {to} exceeds the size limit"
            ))),
            Ok(Ok(None)) => Err(lost(to, &"the node closed the connection before responding")),
            Ok(Err(error)) => Err(lost(to, &error)),
            Err(_) => {
                Err(TransportError::Timeout(format!("{to} did not respond within {timeout:?}")))
            }
        }
    }
}

/// The error for a request that was sent but whose outcome is unknown.
fn lost(to: &PeerAddress, reason: &dyn std::fmt::Display) -> TransportError {
    TransportError::Timeout(format!("{to}: {reason}"))
}

/// Returns the response, or `None` if the connection was closed.
async fn exchange(connection: Connection, body: Bytes) -> Result<Option<Message>, ConnectionError> {
    let Connection { mut reader, mut writer, .. } = connection;
    writer.put(&Message::Request { number: 1, body });
    writer.flush().await?;
    loop {
        let Ok(received) = time::timeout(KEEP_ALIVE_INTERVAL, reader.next()).await else {
            writer.put(&Message::KeepAlive);
            writer.flush().await?;
            continue;
        };
        match received? {
            Some(Message::KeepAlive) => {}
            Some(Message::Request { .. }) => return Err(InvalidMessage.into()),
            answer => return Ok(answer),
        }
    }
}
