//! Opens a lock manager's connections and classifies their errors.

use std::sync::Arc;

use tokio_postgres::Notification;

use super::shared::Inner;
use crate::db::postgres::{self, ConnectionOptions, ServerError, SynchronousCommit, Traffic};

/// A promoted standby may be missing the old primary's last grants, and would reissue their fencing
/// tokens. To prevent that, each server timeline uses a higher range of 2^40 tokens. A restore can
/// put the sequence ahead of the timeline, so it advances to the next range whose number matches
/// the timeline modulo 16. The sequence does not exist before the first migration.
const RAISE_TOKENS: &str = "DO $$ \
     DECLARE own bigint := \
         ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::bigint - 1; \
         used bigint; wanted bigint; \
     BEGIN \
         IF to_regclass('lock_fencing_token_seq') IS NULL THEN RETURN; END IF; \
         used := coalesce(pg_sequence_last_value('lock_fencing_token_seq'), 0) >> 40; \
         wanted := greatest(own, used + ((own - used) & 15)); \
         IF used < wanted THEN \
             PERFORM pg_advisory_xact_lock(hashtextextended('lock_fencing_token_seq', 0)); \
             IF (SELECT last_value >> 40 FROM lock_fencing_token_seq) < wanted THEN \
                 PERFORM setval('lock_fencing_token_seq', wanted << 40); \
             END IF; \
         END IF; \
     END $$";

/// The SQLSTATE for a missing privilege.
pub(super) const DENIED: &str = "42501";

pub(super) enum QueryError {
    /// The connection or the server failed. A retry may succeed.
    Unavailable(String),
    /// The server rejected the user. Retrying will not help.
    Refused(String),
    /// The user lacks a privilege. Retrying will not help either.
    Denied(String),
    /// The statement's lock session has expired.
    SessionEnded,
}

impl From<ServerError> for QueryError {
    fn from(error: ServerError) -> Self {
        match error.code.as_str() {
            "UL001" => Self::SessionEnded,
            DENIED => Self::Denied(error.to_string()),
            _ if error.is_refusal => Self::Refused(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

pub(super) type Connection = postgres::Connection<QueryError>;

pub(super) type Session = postgres::Session<QueryError>;

pub(super) async fn connect(inner: &Arc<Inner>) -> Result<Connection, QueryError> {
    let connection = Connection::open(&inner.server, &options(inner)).await?;
    raise_tokens(&connection).await;
    Ok(connection)
}

/// Joins the process's shared connection, and passes the server's notifications to `notified`.
pub(super) async fn connect_to_listen(
    inner: &Arc<Inner>,
    notified: impl FnMut(Notification) + Send + 'static,
) -> Result<Session, QueryError> {
    let shared = Connection::shared(&inner.server, &options(inner), Traffic::Requests).await?;
    let session = Session::on(shared, notified);
    raise_tokens(&session).await;
    Ok(session)
}

pub(super) async fn connect_for_heartbeats(inner: &Inner) -> Result<Connection, QueryError> {
    Connection::shared(&inner.server, &options(inner), Traffic::Heartbeats).await
}

fn options(inner: &Inner) -> ConnectionOptions {
    ConnectionOptions {
        answer_timeout: inner.options.session_timeout / 2,
        synchronous_commit: SynchronousCommit::On,
        // The tables are small and change constantly. An index scan also marks dead rows.
        forces_indexes: true,
    }
}

async fn raise_tokens(connection: &Connection) {
    if let Err(QueryError::Refused(why) | QueryError::Denied(why) | QueryError::Unavailable(why)) =
        connection.batch_execute(RAISE_TOKENS).await
    {
        tracing::warn!(
            why,
            "could not advance the fencing token sequence, so tokens may repeat after a \
             failover without synchronous replication; the user needs SELECT and UPDATE on the \
             sequence lock_fencing_token_seq, and the server must support pg_current_wal_lsn()"
        );
    }
}
