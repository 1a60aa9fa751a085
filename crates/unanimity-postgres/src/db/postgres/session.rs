//! The connection that represents a process in the tables of one schema: it receives notifications,
//! and holds the advisory lock which shows that the process is connected.
//!
//! Channels and advisory locks belong to the database, but tables belong to a schema. Invariants: a
//! name that is derived from a table's contents includes the [`Scope`] of that table, or a random
//! id; a notification is only a hint to read. Behind a pooler in transaction mode, a session
//! neither listens nor holds a lock, so its user must poll.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::mpsc::unbounded_channel;
use tokio_postgres::Notification;

use super::connection::{Connection, ConnectionOptions, ServerError, within};
use super::link::{Link, Subscriber};
use super::server::Server;
use crate::base::sync::lock;
use crate::base::tasks::{SpawnBoxed as _, spawn_boxed};

const LEAVE_TIMEOUT: Duration = Duration::from_secs(15);

/// An SQL expression for the id of a new session. A counter would repeat in other schemas.
pub const NEW_SESSION_ID: &str = "(1::bigint << 40) + (random() * 2 ^ 52)::bigint";

/// Distinguishes the names of one schema from those of the others.
#[derive(Clone, Debug, Default)]
pub struct Scope(String);

impl Scope {
    /// The name of a channel or a lock in this schema. The schema `public` uses `name` itself.
    pub fn name(&self, name: &str) -> String {
        format!("{name}{}", self.0)
    }
}

/// A listening connection, which gives up its channels and its lock when it is dropped.
pub struct Session<E> {
    connection: Arc<Connection<E>>,
    id: u64,
    /// The key of its advisory lock.
    held: Option<i64>,
}

impl<E> Deref for Session<E> {
    type Target = Arc<Connection<E>>;

    fn deref(&self) -> &Self::Target {
        &self.connection
    }
}

impl<E: From<ServerError>> Session<E> {
    /// Opens a dedicated connection for a component that cannot poll. `setting` names the place of
    /// the address in errors.
    pub async fn open(
        server: &Server,
        options: &ConnectionOptions,
        setting: &str,
        notified: impl FnMut(Notification) + Send + 'static,
    ) -> Result<Self, E> {
        let connection = Connection::<E>::open(server, options).await?;
        connection.client.route().require_session(server, setting)?;
        Ok(Self::on(connection, notified))
    }

    /// Starts a session on this connection. `notified` runs on the caller's runtime, and is dropped
    /// when the connection closes.
    pub fn on(
        connection: Connection<E>,
        mut notified: impl FnMut(Notification) + Send + 'static,
    ) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let (sender, mut received) = unbounded_channel();
        if let Some(subscribers) = &mut *lock(&connection.client.link.subscribers) {
            subscribers.push(Subscriber { id, channels: Vec::new(), sender });
        }
        spawn_boxed(async move {
            while let Some(notification) = received.recv().await {
                notified(notification);
            }
        });
        Self { connection: Arc::new(connection), id, held: None }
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
        if self.is_pooled() {
            return Ok(());
        }
        for subscriber in lock(&self.client.link.subscribers).iter_mut().flatten() {
            if subscriber.id == self.id {
                subscriber.channels.push(channel.to_owned());
            }
        }
        self.batch_execute(&format!("LISTEN {channel}")).await
    }

    /// Takes the advisory lock with this name, unless this session has it. Call this regularly: the
    /// server keeps the lock for the previous connection until it notices that it is gone.
    pub async fn hold(&mut self, name: &str) -> Result<(), E> {
        if self.held.is_none() && !self.is_pooled() {
            let sql = "SELECT key FROM hashtextextended($1, 0) key WHERE pg_try_advisory_lock(key)";
            self.held = self.query(sql, &[&name]).await?.first().map(|row| row.get(0));
        }
        Ok(())
    }
}

impl<E> Drop for Session<E> {
    fn drop(&mut self) {
        let link = &self.connection.client.link;
        let mut subscribers = lock(&link.subscribers);
        let own = subscribers.as_mut().and_then(|all| {
            let index = all.iter().position(|it| it.id == self.id)?;
            Some(all.swap_remove(index))
        });
        drop(subscribers);
        if let Some(own) = own.filter(|_| link.is_shared() && !link.is_pooled()) {
            link.runtime.spawn_boxed(leave(Arc::clone(link), own.channels, self.held));
        }
    }
}

/// Removes the state of a session from a connection that stays open for others.
async fn leave(link: Arc<Link>, mut channels: Vec<String>, held: Option<i64>) {
    if Arc::strong_count(&link) == 1 {
        return;
    }
    let _turn = link.turn.read().await;
    for other in lock(&link.subscribers).iter().flatten() {
        channels.retain(|channel| !other.channels.contains(channel));
    }
    let mut statements: Vec<_> = channels.iter().map(|it| format!("UNLISTEN {it}")).collect();
    statements.extend(held.map(|key| format!("SELECT pg_advisory_unlock({key})")));
    if within(Some(LEAVE_TIMEOUT), link.raw.batch_execute(&statements.join(";"))).await.is_err() {
        link.close();
    }
}
