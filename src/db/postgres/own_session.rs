//! Checks that a connection has a dedicated session on a writable server.
//!
//! Locks, the journal and the event bus rely on session state: advisory locks, settings and LISTEN.
//! A pooler in transaction mode hands the session to another client after each transaction, so
//! locks would be lost silently. Each connection is therefore checked before it changes anything.

use std::time::Duration;

use tokio::time::timeout;
use tokio_postgres::Client;

use super::connection::ServerError;
use super::server::{Canceller, Server, query_row, while_driving};

const BACKEND: &str = "SELECT pg_backend_pid(), pg_is_in_recovery()";
/// How many times a second client checks whether it is given the same session.
const PROBES: u32 = 3;
/// A pooler with no free session makes the second client wait, which shows that the first has a
/// dedicated one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Rejects a standby, and a session that is shared with other clients. The client must have no open
/// transaction.
pub async fn check_own_session(
    server: &Server,
    client: &Client,
    canceller: &Canceller,
) -> Result<(), ServerError> {
    let (process, is_standby) = backend(client).await?;
    if is_standby {
        // This is retryable: after a failover, the standby may be promoted or another server may be
        // found.
        let message = "the server is a read-only standby; use the primary, or list all servers of \
            the group: postgresql://user:password@one:5432,two:5432/database";
        return Err(ServerError::explained(message));
    }
    if canceller.process().await.map(|number| number.to_string()) == Some(process.clone()) {
        return Ok(());
    }
    // The connection goes through a pooler, which reports its own process ids to clients.
    for _ in 0..PROBES {
        let (other, mut driver) = server.connect().await?;
        let probe = async {
            // An open transaction pins the backend until the client is dropped.
            query_row(&other, "BEGIN").await?;
            backend(&other).await
        };
        let probe = timeout(PROBE_TIMEOUT, while_driving(&mut driver, probe)).await;
        let Ok(other_backend) = probe else { return Ok(()) };
        if other_backend?.0 == process || backend(client).await?.0 != process {
            return Err(ServerError::refused(format!(
                "the connection goes through a pooler in transaction mode, but a dedicated \
                 session is required; {}",
                advice(&server.label)
            )));
        }
    }
    Ok(())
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

/// Returns the backend's process id, and whether the server is a standby.
async fn backend(client: &Client) -> Result<(String, bool), ServerError> {
    let row = query_row(client, BACKEND).await?;
    Ok((row.first().cloned().unwrap_or_default(), row.get(1).is_some_and(|it| it == "t")))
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
