//! Asks Sentinels which server is the primary.
//!
//! A partitioned Sentinel may still report the primary from before a failover. We therefore query
//! several, and use the latest configuration. Invariant: the result is based on a majority of the
//! Sentinels in the address, or on all that are reachable.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, ConnectionInfo, Value};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::address::{TlsFiles, display};
use super::connection::describe;
use super::handshake::{ask, text};

/// How long to wait for one Sentinel.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The address of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServerAddress {
    pub(super) host: String,
    pub(super) port: u16,
}

/// The Sentinels that monitor one service.
pub(super) struct Sentinels {
    service: String,
    nodes: Vec<Node>,
    files: TlsFiles,
}

struct Node {
    info: ConnectionInfo,
    connection: Mutex<Option<MultiplexedConnection>>,
}

impl Sentinels {
    pub(super) fn new(service: &str, nodes: Vec<ConnectionInfo>, files: TlsFiles) -> Self {
        let node = |info| Node { info, connection: Mutex::default() };
        let nodes = nodes.into_iter().map(node).collect();
        Self { service: service.to_owned(), nodes, files }
    }

    /// Describes the service and its Sentinels in messages.
    pub(super) fn label(&self) -> String {
        let servers = self.nodes.iter().map(|node| display(node.info.addr())).collect::<Vec<_>>();
        format!("'{}' of {}", self.service, servers.join(","))
    }

    /// Returns the primary according to the latest configuration.
    pub(super) async fn primary(&self) -> Result<ServerAddress, String> {
        let mut asked: FuturesUnordered<_> = self.nodes.iter().map(|node| self.ask(node)).collect();
        let (mut latest, mut answers, mut errors) = (None, 0, Vec::new());
        while let Some(answer) = asked.next().await {
            match answer {
                Ok((epoch, server)) => {
                    answers += 1;
                    if latest.as_ref().is_none_or(|(known, _)| epoch > *known) {
                        latest = Some((epoch, server));
                    }
                }
                Err(error) => errors.push(error),
            }
            if answers * 2 > self.nodes.len() {
                break;
            }
        }
        let unknown = || format!("no Sentinel reported a primary: {}", errors.join("; "));
        latest.map(|(_, server)| server).ok_or_else(unknown)
    }

    /// Asks one Sentinel for its configuration epoch and the primary.
    async fn ask(&self, node: &Node) -> Result<(u64, ServerAddress), String> {
        let asked = async {
            let open = node.connection.lock().await.take();
            let mut connection = match open {
                Some(connection) => connection,
                None => self.open(node).await?,
            };
            let command = redis::cmd("SENTINEL").arg("MASTER").arg(&self.service).to_owned();
            let answer = ask(&mut connection, &command).await?;
            *node.connection.lock().await = Some(connection);
            read(&answer).ok_or_else(|| "unexpected response".to_owned())
        };
        let answer =
            timeout(RESPONSE_TIMEOUT, asked).await.unwrap_or_else(|_| Err("no response".into()));
        answer.map_err(|error: String| format!("{}: {error}", display(node.info.addr())))
    }

    async fn open(&self, node: &Node) -> Result<MultiplexedConnection, String> {
        let client = self.files.client(node.info.clone())?;
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(RESPONSE_TIMEOUT))
            .set_response_timeout(Some(RESPONSE_TIMEOUT));
        let opened = client.get_multiplexed_async_connection_with_config(&config).await;
        opened.map_err(|error| describe(&error))
    }
}

/// Parses the fields that describe a primary.
fn read(answer: &Value) -> Option<(u64, ServerAddress)> {
    let fields: HashMap<String, String> =
        answer.as_map_iter()?.map(|(name, value)| (text(name), text(value))).collect();
    let number = |name: &str| fields.get(name)?.parse::<u64>().ok();
    let port = u16::try_from(number("port")?).ok()?;
    let server = ServerAddress { host: fields.get("ip")?.clone(), port };
    Some((number("config-epoch").unwrap_or(0), server))
}
