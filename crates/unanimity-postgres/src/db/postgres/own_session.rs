//! Finds out whether a connection has a dedicated session.
//!
//! A pooler in transaction mode hands the session to another client after each transaction, along
//! with its settings, advisory locks and channels. Invariants: the probe changes nothing in a
//! session; a delay alone never counts as proof of a dedicated one.

use std::pin::pin;
use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::Client;

use super::connection::ServerError;
use super::link;
use super::server::{Canceller, Server, query_row, while_driving};
use super::settings::Facts;

/// In each round, two clients ask for their backend twice. A busy pooler returns the same one by
/// chance at most every second time.
const ROUNDS: u32 = 5;
/// How long the second client waits before the first one tries to overtake it.
const HEAD_START: Duration = Duration::from_millis(200);
const OVERTAKINGS: u32 = 10;
/// An address may lead to several poolers, each with its own sessions. These further clients find
/// up to three for certain, and up to six that a balancer takes in turn.
const LATER_CLIENTS: usize = 5;
const LATER_CLIENT_TIMEOUT: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

/// What lies between a client and its server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// Nothing, or a proxy that only forwards bytes.
    Direct,
    /// A proxy or a pooler that gives each client a dedicated session.
    SessionPooler,
    /// A pooler in transaction mode.
    TransactionPooler,
}

/// Finds the route of a client that has no open transaction.
pub(super) async fn find_route(
    server: &Server,
    client: &Client,
    canceller: &Canceller,
    facts: &Facts,
) -> Result<Route, ServerError> {
    // A pooler reports its own process ids to clients.
    if canceller.process().await.is_some_and(|number| number.to_string() == facts.process) {
        return Ok(Route::Direct);
    }
    if let Some(route) = link::known_pooler(server) {
        return Ok(route);
    }
    let probe = async {
        let (other, mut driver) = server.connect().await?;
        while_driving(&mut driver, keeps_backend(server, client, &facts.process, &other)).await
    };
    let probed = timeout(PROBE_TIMEOUT, Box::pin(probe)).await;
    let is_dedicated = probed.map_err(|_| ServerError::no_response())??;
    Ok(if is_dedicated { Route::SessionPooler } else { Route::TransactionPooler })
}

/// Whether the backend `own` serves `client` alone.
async fn keeps_backend(
    server: &Server,
    client: &Client,
    own: &str,
    other: &Client,
) -> Result<bool, ServerError> {
    let mut waiting = pin!(backend(other));
    let mut overtakings = 0;
    let second = loop {
        if let Ok(second) = timeout(HEAD_START, &mut waiting).await {
            break second?;
        }
        // The pooler is full. In transaction mode, the waiting client would have had its turn.
        if overtakings == OVERTAKINGS {
            return Ok(true);
        }
        if backend(client).await? != own {
            return Ok(false);
        }
        overtakings += 1;
    };
    if second == own {
        return Ok(false);
    }
    for turn in 0..4 * ROUNDS {
        let (asking, expected) = if turn % 4 < 2 { (client, own) } else { (other, &*second) };
        if backend(asking).await? != expected {
            return Ok(false);
        }
    }
    Ok(!is_any_reused(server, vec![own.to_owned(), second]).await)
}

/// Whether a new client gets one of these backends, although their clients are still connected.
async fn is_any_reused(server: &Server, mut taken: Vec<String>) -> bool {
    let mut third = None;
    for _ in 0..LATER_CLIENTS {
        let ask = async {
            let (client, mut driver) = server.connect().await?;
            let found = while_driving(&mut driver, backend(&client)).await?;
            Ok::<_, ServerError>((found, (client, driver)))
        };
        // A pooler in session mode may have no room for more.
        let Ok(Ok((found, connection))) = timeout(LATER_CLIENT_TIMEOUT, Box::pin(ask)).await else {
            break;
        };
        if taken.contains(&found) {
            return true;
        }
        if third.is_none() {
            third = Some(connection);
            taken.push(found);
        }
    }
    false
}

async fn backend(client: &Client) -> Result<String, ServerError> {
    Ok(query_row(client, "SELECT pg_backend_pid()").await?.pop().unwrap_or_default())
}

/// Rejects a standby, and a session that is shared with other clients. `setting` names the place of
/// the address. The client must have no open transaction.
pub async fn check_own_session(
    server: &Server,
    client: &Client,
    canceller: &Canceller,
    setting: &str,
) -> Result<(), ServerError> {
    let facts = Facts::read(client).await?;
    find_route(server, client, canceller, &facts).await?.require_session(server, setting)
}

impl Route {
    /// Rejects a pooler in transaction mode. `setting` names the place of the address.
    pub fn require_session(self, server: &Server, setting: &str) -> Result<(), ServerError> {
        if self != Self::TransactionPooler {
            return Ok(());
        }
        Err(ServerError::refused(format!(
            "the connection goes through a pooler in transaction mode, but a dedicated session is \
             required; change the address in {setting}: {}",
            advice(&server.label)
        )))
    }
}

/// Advice on bypassing the pooler, tailored to the major hosting providers.
fn advice(label: &str) -> String {
    let host = label.split(',').next().unwrap_or(label);
    if host.contains("-pooler.") {
        return "remove '-pooler' from the host name".to_owned();
    }
    if host.contains(".proxy-") {
        return "use the database's endpoint instead of the proxy's".to_owned();
    }
    match host.rsplit_once(':') {
        Some((_, port @ ("6543" | "6432"))) => format!(
            "use port 5432 instead of {port} for a direct or session-mode connection, or set \
             pool_mode = session"
        ),
        _ => "connect to the server directly, or to a pooler database with pool_mode = session"
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::advice;

    #[test]
    fn the_advice_fits_the_provider() {
        let of = |host: &str| advice(&format!("{host}, database 'x'"));
        assert!(of("ep-a-1-pooler.eu.aws.neon.tech:5432").contains("'-pooler'"));
        assert!(of("aws-0-eu.pooler.supabase.com:6543").contains("port 5432"));
        assert!(of("app.proxy-c1.eu-west-1.rds.amazonaws.com:5432").contains("endpoint"));
        assert!(of("pgbouncer:7000").contains("pool_mode = session"));
    }
}
