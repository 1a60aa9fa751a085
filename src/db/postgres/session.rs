//! The connection that represents a process in the tables of one schema: it receives notifications,
//! and holds the advisory lock which shows that the process is connected.
//!
//! Channels and advisory locks belong to the database, but tables belong to a schema. Invariants: a
//! name that is derived from a table's contents includes the [`Scope`] of that table, or a random
//! id; a notification is only a hint to read.

use std::ops::Deref;
use std::sync::Arc;

use tokio_postgres::Notification;

use super::connection::{Connection, ConnectionOptions, ServerError};
use super::server::Server;

/// An SQL expression for the id of a new session. A counter would repeat in other schemas.
pub const NEW_SESSION_ID: &str = "(1::bigint << 40) + (random() * 2 ^ 52)::bigint";

/// Distinguishes the names of one schema from those of the others.
#[derive(Clone, Debug, Default)]
pub struct Scope(String);

impl Scope {
    /// The name of a channel or a lock in this schema. The schema `public` uses `name` itself, as
    /// earlier releases do in every schema.
    pub fn name(&self, name: &str) -> String {
        format!("{name}{}", self.0)
    }
}

/// A listening connection, which is closed when its last user drops it.
pub struct Session<E> {
    connection: Arc<Connection<E>>,
    is_held: bool,
}

impl<E> Deref for Session<E> {
    type Target = Arc<Connection<E>>;

    fn deref(&self) -> &Self::Target {
        &self.connection
    }
}

impl<E: From<ServerError>> Session<E> {
    /// Connects. `notified` is dropped when the connection closes.
    pub async fn open(
        server: &Server,
        options: &ConnectionOptions,
        notified: impl FnMut(Notification) + Send + 'static,
    ) -> Result<Self, E> {
        let connection = Connection::<E>::open_to_listen(server, options, notified).await?;
        Ok(Self { connection: Arc::new(connection), is_held: false })
    }

    /// The scope of the schema in which the search path finds this table.
    pub async fn scope_of(&self, table: &str) -> Result<Scope, E> {
        let sql = "SELECT '_' || to_hex(hashtextextended(n.nspname, 0)) \
                   FROM pg_class t JOIN pg_namespace n ON n.oid = t.relnamespace \
                   WHERE t.oid = to_regclass($1) AND n.nspname <> 'public'";
        let rows = self.query(sql, &[&table]).await?;
        Ok(Scope(rows.first().map_or_else(String::new, |row| row.get(0))))
    }

    /// Subscribes to a channel.
    pub async fn listen(&self, channel: &str) -> Result<(), E> {
        self.batch_execute(&format!("LISTEN {channel}")).await
    }

    /// Takes the advisory lock with this name, unless this session has it. Call this regularly: the
    /// server keeps the lock for the previous connection until it notices that it is gone.
    pub async fn hold(&mut self, name: &str) -> Result<(), E> {
        if !self.is_held {
            let sql = "SELECT pg_try_advisory_lock(hashtextextended($1, 0))";
            self.is_held = self.query(sql, &[&name]).await?.first().is_some_and(|row| row.get(0));
        }
        Ok(())
    }
}
