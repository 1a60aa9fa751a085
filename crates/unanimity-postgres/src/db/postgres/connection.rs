//! A connection to unanimity's own tables: those of the journal, the event bus and the locks.
//!
//! It behaves the same whether it is dedicated, shared within the process (`link`), or behind a
//! pooler in transaction mode (`client`). It puts a timeout on every request, and classifies server
//! errors. Invariants: a timeout is treated as a broken connection, so that no caller waits
//! forever; a transaction that spans requests starts with [`Connection::begin`].

use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join3;
use tokio::time::timeout;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

use super::client::{Client, Query};
use super::link::{Link, Traffic};
use super::server::{Server, describe, is_refusal};
use crate::base::sync::lock;

const CONNECT_ADVICE: &str = "check that the server is running and accepting connections, and \
    check the dsn's user, password and database";

pub(super) type Parameters<'a> = &'a [&'a (dyn ToSql + Sync)];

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
    /// `off`, for rows that a later commit flushes.
    Off,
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

    /// Whether a server or a pooler has no free slot. Poolers have no SQLSTATE for that, so use
    /// this only to decide whether to wait.
    pub fn is_full(&self) -> bool {
        let message = self.message.to_lowercase();
        self.code == tokio_postgres::error::SqlState::TOO_MANY_CONNECTIONS.code()
            || ["max_client_conn", "max client"].iter().any(|it| message.contains(it))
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

    pub(super) fn no_response() -> Self {
        Self { message: "the server is not responding".to_owned(), ..Self::default() }
    }

    /// Marks the error as a connection failure, and says so in the message.
    pub(super) fn while_connecting(self) -> Self {
        let message = format!("cannot connect: {}", self.message);
        Self { is_connecting: true, message, ..self }
    }

    /// Combines the errors of two attempts, one with TLS and one without.
    pub(super) fn and(&self, second: Self) -> Self {
        let message =
            format!("{}; the fallback attempt also failed: {}", self.message, second.message);
        let code = if self.is_full() { &self.code } else { &second.code }.clone();
        Self { message, code, is_explained: self.is_explained || second.is_explained, ..second }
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

impl From<tokio_postgres::Error> for ServerError {
    fn from(error: tokio_postgres::Error) -> Self {
        Self::new(&error)
    }
}

/// A frequently used statement.
#[derive(Clone)]
pub struct Statement {
    sql: Arc<str>,
    /// Only a dedicated session can keep it.
    named: Option<tokio_postgres::Statement>,
}

/// An SQL string, or a [`Statement`].
pub trait ToStatement {
    /// The SQL.
    fn sql(&self) -> &str;

    /// The statement on the server, if it is prepared.
    fn named(&self) -> Option<&tokio_postgres::Statement> {
        None
    }
}

impl ToStatement for str {
    fn sql(&self) -> &str {
        self
    }
}

impl ToStatement for String {
    fn sql(&self) -> &str {
        self
    }
}

impl ToStatement for Statement {
    fn sql(&self) -> &str {
        &self.sql
    }

    fn named(&self) -> Option<&tokio_postgres::Statement> {
        self.named.as_ref()
    }
}

/// A connection, which is closed when its last user drops it. `E` is the caller's error type.
pub struct Connection<E> {
    /// The underlying client, for operations that have no wrapper here, such as migrations.
    pub client: Client,
    options: ConnectionOptions,
    /// The statement cache of [`Self::query_prepared`].
    prepared: Mutex<Vec<(&'static str, Statement)>>,
    error: PhantomData<fn() -> E>,
}

impl<E: From<ServerError>> Connection<E> {
    /// Opens a dedicated connection.
    pub async fn open(server: &Server, options: &ConnectionOptions) -> Result<Self, E> {
        let link = Link::dedicated(server, options).await?;
        Ok(Self::new(Client::new(link, options, None), options))
    }

    /// Joins the connection that this process shares for short statements that select by key, and
    /// opens it if necessary. They wait only briefly for locks.
    pub async fn shared(
        server: &Server,
        options: &ConnectionOptions,
        traffic: Traffic,
    ) -> Result<Self, E> {
        let link = Link::shared(server, options.answer_timeout, traffic).await?;
        Ok(Self::new(Client::new(link, options, None), options))
    }

    /// Like [`Self::shared`], if that connection is already open.
    pub fn existing(server: &Server, options: &ConnectionOptions) -> Option<Self> {
        Some(Self::new(Client::new(Link::existing(server)?, options, None), options))
    }

    /// Borrows a shared connection for any statements. The server cancels each after `limit`.
    #[must_use]
    pub fn guest(&self, options: &ConnectionOptions, limit: Duration) -> Self {
        Self::new(Client::new(Arc::clone(&self.client.link), options, Some(limit)), options)
    }

    /// Another user of this connection, for a transaction that other tasks must not join.
    #[must_use]
    pub fn separate(&self) -> Self {
        Self::new(self.client.separate(), &self.options)
    }

    fn new(client: Client, options: &ConnectionOptions) -> Self {
        Self { client, options: *options, prepared: Mutex::default(), error: PhantomData }
    }

    /// Whether this is a [guest](Self::guest).
    pub fn is_guest(&self) -> bool {
        self.client.is_guest
    }

    /// Whether the connection goes through a pooler in transaction mode.
    pub fn is_pooled(&self) -> bool {
        self.client.link.is_pooled()
    }

    /// Makes the server reject the writes of a dedicated connection.
    pub async fn set_read_only(&mut self) -> Result<(), E> {
        Ok(self.client.set_read_only(self.options.answer_timeout).await?)
    }

    /// Runs statements without parameters.
    pub async fn batch_execute(&self, sql: &str) -> Result<(), E> {
        Ok(self.client.script(sql, Some(self.options.answer_timeout)).await?)
    }

    /// Runs a command that cannot be in a transaction. Behind a pooler, it lacks the settings.
    pub async fn execute_alone(&self, sql: &str, limit: Duration) -> Result<(), E> {
        Ok(self.client.bare(sql, Some(limit)).await?)
    }

    /// Begins a transaction, and runs the statements `first` in it. After any error, roll it back
    /// or drop the connection.
    pub async fn begin(&self, first: &str) -> Result<(), E> {
        Ok(self.client.begin(self.client.modes, first, Some(self.options.answer_timeout)).await?)
    }

    /// Begins a transaction that reads one snapshot.
    pub async fn begin_snapshot(&self) -> Result<(), E> {
        let modes = "ISOLATION LEVEL REPEATABLE READ READ ONLY";
        Ok(self.client.begin(modes, "", Some(self.options.answer_timeout)).await?)
    }

    /// Commits the transaction.
    pub async fn commit(&self) -> Result<(), E> {
        Ok(self.client.end("COMMIT", Some(self.options.answer_timeout)).await?)
    }

    /// Rolls the transaction back.
    pub async fn roll_back(&self) -> Result<(), E> {
        Ok(self.client.end("ROLLBACK", Some(self.options.answer_timeout)).await?)
    }

    /// Prepares a frequently used statement.
    pub async fn prepare(&self, sql: &str) -> Result<Statement, E> {
        let mut statement = Statement { sql: sql.into(), named: None };
        if self.client.owns_session() {
            let prepared = self.client.raw().prepare(sql);
            statement.named = Some(within(Some(self.options.answer_timeout), prepared).await?);
        }
        Ok(statement)
    }

    /// Runs a prepared statement, or an SQL string, which is planned on every call.
    pub async fn query<S: ?Sized + ToStatement>(
        &self,
        statement: &S,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, E> {
        let Some(named) = statement.named() else {
            let limit = self.options.answer_timeout;
            return Box::pin(self.query_within(limit, statement.sql(), parameters)).await;
        };
        let rows = self.client.raw().query(named, parameters);
        Ok(within(Some(self.options.answer_timeout), rows).await?)
    }

    /// Runs `first` and then the statement, in one transaction and one round trip.
    pub async fn query_after(
        &self,
        first: &str,
        statement: &Statement,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, E> {
        if statement.named.is_none() {
            let sql = statement.sql();
            let query = Query { sql, parameters, first: Some(first), is_frequent: false };
            return Ok(self.client.query(query, Some(self.options.answer_timeout)).await?);
        }
        // After an error, COMMIT rolls back.
        let all = join3(self.begin(first), self.query(statement, parameters), self.commit());
        let (begun, rows, committed) = Box::pin(all).await;
        committed.and(begun).and(rows)
    }

    /// Runs a statement that is prepared on first use and cached for this connection.
    pub async fn query_prepared(
        &self,
        sql: &'static str,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, E> {
        if !self.client.owns_session() {
            let query = Query { sql, parameters, first: None, is_frequent: true };
            return Ok(self.client.query(query, Some(self.options.answer_timeout)).await?);
        }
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
        if self.options.forces_indexes {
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
        Ok(self.client.query(Query { sql, parameters, ..Query::default() }, Some(limit)).await?)
    }
}

pub(super) async fn within<T, E: Into<ServerError>>(
    limit: Option<Duration>,
    response: impl Future<Output = Result<T, E>>,
) -> Result<T, ServerError> {
    let Some(limit) = limit else { return response.await.map_err(Into::into) };
    timeout(limit, response).await.map_err(|_| ServerError::no_response())?.map_err(Into::into)
}
