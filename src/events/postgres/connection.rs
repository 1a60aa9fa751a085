//! Opens the bus's connections, and creates its tables.
//!
//! `publisher` and `session` each have one connection.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::shared::SharedBus;
use crate::db::DbError;
use crate::db::postgres::migration::{BUS, migrate_schema};
use crate::db::postgres::{self, ConnectionOptions, ServerError, SynchronousCommit};

const OPTIONS: ConnectionOptions = ConnectionOptions {
    // Must be shorter than the session lease.
    answer_timeout: Duration::from_secs(10),
    synchronous_commit: SynchronousCommit::On,
    forces_indexes: true,
};

#[derive(Clone, Debug)]
pub(super) enum QueryError {
    /// The connection or the server failed. A retry may succeed.
    Unavailable(String),
    /// The server rejected the statement or the user. Retrying cannot help.
    Refused(String),
}

impl QueryError {
    pub(super) fn message(&self) -> &str {
        match self {
            Self::Unavailable(message) | Self::Refused(message) => message,
        }
    }
}

impl From<ServerError> for QueryError {
    /// Invalid values and exceeded limits are permanent errors. Deadlocks, shutdowns and full disks
    /// are transient.
    fn from(error: ServerError) -> Self {
        let is_about_statement = matches!(error.code.get(..2), Some("22" | "23" | "42" | "54"));
        let is_final = error.is_refusal || !error.is_connecting && is_about_statement;
        let message = error.to_string();
        if is_final { Self::Refused(message) } else { Self::Unavailable(message) }
    }
}

pub(super) type Connection = postgres::Connection<QueryError>;

pub(super) type Session = postgres::Session<QueryError>;

/// Opens a connection and creates any missing tables. Notifications from the server wake the
/// members.
pub(super) async fn connect(inner: &Arc<SharedBus>) -> Result<Session, QueryError> {
    let notified = Arc::clone(inner);
    let connection = Session::open(&inner.server, &OPTIONS, move |_| notified.notified()).await?;
    let migration = migrate_schema(&connection.client, &inner.server.label, &BUS);
    let late = |_| QueryError::Unavailable("the server is not responding".to_owned());
    let migrated = timeout(OPTIONS.answer_timeout, migration).await.map_err(late)?;
    migrated.map_err(|error: DbError| {
        let is_lost = error.is_disconnect() || connection.client.is_closed();
        let message = error.to_string();
        if is_lost { QueryError::Unavailable(message) } else { QueryError::Refused(message) }
    })?;
    Ok(connection)
}
