//! Sends the session's heartbeats, from a dedicated thread over the process's shared connection.
//!
//! Invariants: heartbeats are not delayed by other work in this process, and need no new slot on
//! the server. A session expires by the local clock before the server considers it stale.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_postgres::Row;

use super::command::timestamp;
use super::connection::{Connection, QueryError, connect_for_heartbeats};
use super::shared::{Inner, SESSION_EXPIRED, Session};

const HEARTBEAT: &str = "UPDATE lock_sessions SET heartbeat_at = clock_timestamp() \
     WHERE session_id = $1 RETURNING session_id, heartbeat_at";
/// The delay between attempts to reach the server.
const PAUSE: Duration = Duration::from_millis(100);

/// Keeps the current session alive until the manager's tasks are stopped.
pub(super) async fn run(inner: Arc<Inner>) {
    inner.until_stopping(Box::pin(send_regularly(&inner))).await;
}

async fn send_regularly(inner: &Arc<Inner>) {
    let interval = inner.options.session_timeout / 5;
    // Starting a session counts as a heartbeat.
    inner.session_begins().await;
    let first = tokio::time::sleep(interval);
    // By then, a pooler may be saturated. After an error, the first heartbeat tries again.
    let mut connection = connect_for_heartbeats(inner).await.ok();
    first.await;
    while !inner.is_stopping() {
        let began = tokio::time::Instant::now();
        match send_next(inner, &mut connection).await {
            Ok(()) => tokio::time::sleep_until(began + interval).await,
            // Continue without a delay, so that the next session is kept alive from the start.
            Err(QueryError::SessionEnded) => {}
            Err(_) => {
                connection = None;
                tokio::time::sleep(PAUSE.min(interval)).await;
            }
        }
    }
}

async fn send_next(
    inner: &Arc<Inner>,
    connection: &mut Option<Connection>,
) -> Result<(), QueryError> {
    let open = match connection.take().filter(|connection| !connection.client.is_closed()) {
        Some(open) => connection.insert(open),
        None => connection.insert(connect_for_heartbeats(inner).await?),
    };
    inner.session_begins().await;
    match inner.session_id() {
        Some(session) => send(inner, open, session).await,
        None => Err(QueryError::SessionEnded),
    }
}

/// Builds the session from an acknowledged heartbeat that was sent at `sent`.
pub(super) fn valid_session(inner: &Inner, row: &Row, sent: Instant) -> Session {
    Session {
        id: row.get(0),
        local_time: inner.driver.time_of(sent),
        server_time: timestamp(row.get(1)),
    }
}

pub(super) async fn send(
    inner: &Arc<Inner>,
    connection: &Connection,
    session: i64,
) -> Result<(), QueryError> {
    let sent = Instant::now();
    let rows = connection.query_prepared(HEARTBEAT, &[&session]).await?;
    let Some(row) = rows.first() else {
        inner.lose_session(session, SESSION_EXPIRED);
        return Err(QueryError::SessionEnded);
    };
    let is_current = inner.renew_session(valid_session(inner, row, sent));
    if is_current { Ok(()) } else { Err(QueryError::SessionEnded) }
}
