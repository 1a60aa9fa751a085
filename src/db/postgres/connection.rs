//! A connection to unanimity's own tables: those of the journal, the event bus and the locks.
//!
//! It applies the session settings that correctness depends on, regardless of the server's
//! defaults. It also puts a timeout on every request, and classifies server errors. Invariant: a
//! timeout is treated as a broken connection, so that no caller waits forever.

use std::fmt;
use std::future::poll_fn;
use std::marker::PhantomData;
use std::sync::Mutex;
use std::time::Duration;

use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_postgres::types::ToSql;
use tokio_postgres::{AsyncMessage, Client, Notification, Row, Statement, ToStatement};

use super::own_session::check_own_session;
use super::server::{ConnectionDriver, Server, describe, is_refusal};
use crate::base::sync::lock;
use crate::base::tasks::spawn_boxed;

const CONNECT_ADVICE: &str = "check that the server is running and accepting connections, and \
    check the dsn's user, password and database";

/// Each statement sees everything committed before it started. Older servers lack some of these
/// timeouts.
const SETTINGS: &str = "SET default_transaction_isolation = 'read committed'; \
     SET default_transaction_read_only = off; SET jit = off; \
     SET statement_timeout = 0; SET lock_timeout = 0; \
     SELECT set_config(name, '0', false) FROM pg_settings WHERE name IN ( \
     'idle_in_transaction_session_timeout', 'idle_session_timeout', 'transaction_timeout')";

/// A disabled plan type inflates the estimated cost, which would otherwise start parallel workers.
const FORCE_INDEXES: &str = "; SET plan_cache_mode = force_generic_plan; SET enable_seqscan = off; \
     SET enable_hashjoin = off; SET enable_mergejoin = off; SET enable_bitmapscan = off; \
     SET max_parallel_workers_per_gather = 0";

/// The options of a connection.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionOptions {
    /// The timeout for connecting, and for each statement.
    pub answer_timeout: Duration,
    /// What a commit waits for.
    pub synchronous_commit: SynchronousCommit,
    /// Whether to force the planner to use indexes. Its statistics are always stale for tables that
    /// change constantly. Only suitable for statements that select by key.
    pub forces_indexes: bool,
}

/// The server setting `synchronous_commit`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SynchronousCommit {
    /// `on`, regardless of the server's default.
    On,
    /// The server's default, or `on` if the default is `off` or `local`.
    AtLeastLocalDisk,
}

impl SynchronousCommit {
    fn sql(self) -> &'static str {
        match self {
            Self::On => "; SET synchronous_commit = on",
            Self::AtLeastLocalDisk => {
                "; SELECT set_config('synchronous_commit', 'on', false) \
                 WHERE current_setting('synchronous_commit') IN ('off', 'local')"
            }
        }
    }
}

/// Why a connection could not be opened, or a statement failed.
#[derive(Clone, Debug, Default)]
pub struct ServerError {
    /// Whether the error occurred while connecting.
    pub is_connecting: bool,
    /// Whether the server rejected the user, password or database, or denied a privilege. Retrying
    /// does not help.
    pub is_refusal: bool,
    /// The SQLSTATE, or empty if the server did not send one.
    pub code: String,
    /// Whether the message already says what to do.
    pub is_explained: bool,
    /// The error message.
    pub message: String,
}

impl ServerError {
    pub(super) fn new(error: &tokio_postgres::Error) -> Self {
        Self {
            is_connecting: false,
            is_explained: false,
            is_refusal: is_refusal(error),
            code: error.code().map_or_else(String::new, |code| code.code().to_owned()),
            message: describe(error),
        }
    }

    /// An error that occurred while connecting.
    pub(super) fn of_connecting(message: String) -> Self {
        Self { is_connecting: true, message, ..Self::default() }
    }

    /// A connection error whose message says what to do.
    pub(super) fn explained(message: impl Into<String>) -> Self {
        Self { is_explained: true, ..Self::of_connecting(message.into()) }
    }

    /// Like [`Self::explained`], for an error that retrying cannot fix.
    pub(super) fn refused(message: impl Into<String>) -> Self {
        Self { is_refusal: true, ..Self::explained(message) }
    }

    fn no_response() -> Self {
        Self { message: "the server is not responding".to_owned(), ..Self::default() }
    }

    /// Marks the error as a connection failure, and says so in the message.
    fn while_connecting(self) -> Self {
        let message = format!("cannot connect: {}", self.message);
        Self { is_connecting: true, message, ..self }
    }

    /// Combines the errors of two attempts, one with TLS and one without.
    pub(super) fn and(&self, second: Self) -> Self {
        let message =
            format!("{}; the fallback attempt also failed: {}", self.message, second.message);
        Self { message, is_explained: self.is_explained || second.is_explained, ..second }
    }
}

impl fmt::Display for ServerError {
    /// Writes the message, plus advice if connecting failed.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        if self.is_connecting && !self.is_explained {
            write!(f, "; {CONNECT_ADVICE}")?;
        }
        Ok(())
    }
}

/// A connection, which is closed when dropped. `E` is the caller's error type.
pub struct Connection<E> {
    /// The underlying client, for operations that have no wrapper here, such as migrations.
    pub client: Client,
    driver: JoinHandle<()>,
    answer_timeout: Duration,
    forces_indexes: bool,
    /// The statement cache of [`Self::query_prepared`].
    prepared: Mutex<Vec<(&'static str, Statement)>>,
    error: PhantomData<fn() -> E>,
}

impl<E> Drop for Connection<E> {
    fn drop(&mut self) {
        // This closes the socket even if the server is not responding.
        self.driver.abort();
    }
}

impl<E: From<ServerError>> Connection<E> {
    /// Connects and applies the settings.
    pub async fn open(server: &Server, options: &ConnectionOptions) -> Result<Self, E> {
        Self::open_to_listen(server, options, |_| {}).await
    }

    /// Like [`Self::open`], but passes LISTEN notifications to `notified`, which is dropped when
    /// the connection closes.
    pub async fn open_to_listen(
        server: &Server,
        options: &ConnectionOptions,
        notified: impl FnMut(Notification) + Send + 'static,
    ) -> Result<Self, E> {
        let answer_timeout = options.answer_timeout;
        let connected = timeout(answer_timeout, server.connect_to_cancel()).await;
        let connected = connected.unwrap_or_else(|_| Err(ServerError::no_response()));
        let (client, driver, canceller) = connected.map_err(ServerError::while_connecting)?;
        let driver = spawn_boxed(drive_and_notify(driver, notified));
        let (prepared, error) = (Mutex::default(), PhantomData);
        let forces_indexes = options.forces_indexes;
        let connection = Self { client, driver, answer_timeout, forces_indexes, prepared, error };
        let checked = check_own_session(server, &connection.client, &canceller);
        let checked = timeout(answer_timeout, checked).await;
        let checked = checked.unwrap_or_else(|_| Err(ServerError::no_response()));
        checked.map_err(ServerError::while_connecting)?;
        let indexes = if options.forces_indexes { FORCE_INDEXES } else { "" };
        let settings = [SETTINGS, options.synchronous_commit.sql(), indexes].concat();
        connection.batch_execute(&settings).await?;
        Ok(connection)
    }

    /// Runs statements without parameters.
    pub async fn batch_execute(&self, sql: &str) -> Result<(), E> {
        self.with_timeout(self.client.batch_execute(sql)).await
    }

    /// Prepares a frequently used statement.
    pub async fn prepare(&self, sql: &str) -> Result<Statement, E> {
        self.with_timeout(self.client.prepare(sql)).await
    }

    /// Runs a prepared statement, or an SQL string, which is prepared on every call.
    pub async fn query<S: ?Sized + ToStatement>(
        &self,
        statement: &S,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, E> {
        self.with_timeout(self.client.query(statement, parameters)).await
    }

    /// Runs a statement that is prepared on first use and cached for this connection.
    pub async fn query_prepared(
        &self,
        sql: &'static str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, E> {
        let prepared = || lock(&self.prepared);
        let known = prepared().iter().find(|(known, _)| *known == sql).map(|it| it.1.clone());
        let statement = match known {
            Some(statement) => statement,
            None => {
                let statement = self.prepare(sql).await?;
                prepared().push((sql, statement.clone()));
                statement
            }
        };
        self.query(&statement, parameters).await
    }

    /// Runs a statement that selects by key. It is cached only if the connection forces indexes,
    /// because a plan that was made for a small table would otherwise keep scanning it.
    pub async fn query_by_key(
        &self,
        sql: &'static str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, E> {
        if self.forces_indexes {
            self.query_prepared(sql, parameters).await
        } else {
            self.query(sql, parameters).await
        }
    }

    /// Like [`Self::query`], with a custom timeout for a slow statement.
    pub async fn query_within(
        &self,
        limit: Duration,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, E> {
        Ok(within(limit, self.client.query(sql, parameters)).await?)
    }

    async fn with_timeout<T>(
        &self,
        answer: impl Future<Output = Result<T, tokio_postgres::Error>>,
    ) -> Result<T, E> {
        Ok(within(self.answer_timeout, answer).await?)
    }
}

async fn within<T>(
    limit: Duration,
    answer: impl Future<Output = Result<T, tokio_postgres::Error>>,
) -> Result<T, ServerError> {
    match timeout(limit, answer).await {
        Ok(answer) => answer.map_err(|error| ServerError::new(&error)),
        Err(_) => Err(ServerError::no_response()),
    }
}

/// Polls a connection's driver until the connection closes. The caller spawns this as a task.
pub async fn drive(driver: ConnectionDriver) {
    drive_and_notify(driver, drop).await;
}

async fn drive_and_notify(
    mut driver: ConnectionDriver,
    mut notified: impl FnMut(Notification) + Send,
) {
    while let Some(message) = poll_fn(|context| driver.poll_message(context)).await {
        match message {
            Ok(AsyncMessage::Notification(notification)) => notified(notification),
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(error = %describe(&error), "a PostgreSQL connection was closed");
                return;
            }
        }
    }
}
