//! Sends one user's statements over a link, which may be shared or lead to a pooler.
//!
//! On such a link, each request is a task of the link's runtime, so it completes even if its caller
//! is busy or cancelled. Invariants: a transaction has the link to itself; behind a pooler in
//! transaction mode, no statement or setting outlasts its transaction, and nothing follows
//! a commit until its response has arrived.

use std::error::Error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::BytesMut;
use futures_util::future::{join_all, join5};
use tokio::runtime::RuntimeFlavor;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio_postgres::Row;
use tokio_postgres::types::{IsNull, ToSql, Type, WrongType, to_sql_checked};

use super::connection::{ConnectionOptions, Parameters, ServerError, within};
use super::link::Link;
use super::one_sync;
use super::own_session::Route;
use super::settings::OTHER_SERVER;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed as _;

/// A link on which a request cannot be sent for this long counts as broken.
const TURN_TIMEOUT: Duration = Duration::from_secs(15);
const READ_WRITE: &str = "ISOLATION LEVEL READ COMMITTED READ WRITE";
const READ_ONLY: &str = "ISOLATION LEVEL READ COMMITTED READ ONLY";

/// One user of a link. Its public methods have no timeout, which suits migrations.
pub struct Client {
    pub(super) link: Arc<Link>,
    /// The statement that configures each transaction, unless the session has the settings.
    settings: Option<Arc<str>>,
    pub(super) modes: &'static str,
    pub(super) is_guest: bool,
    transaction: Mutex<Option<OwnedRwLockWriteGuard<()>>>,
}

/// A statement with parameters.
#[derive(Clone, Copy, Default)]
pub(super) struct Query<'a> {
    pub(super) sql: &'a str,
    pub(super) parameters: Parameters<'a>,
    /// A statement that precedes it in the same transaction.
    pub(super) first: Option<&'a str>,
    /// Whether it is worth preparing.
    pub(super) is_frequent: bool,
}

impl Client {
    /// A user with a `guest_limit` brings its own settings to a shared link, and the server cancels
    /// its statements after that time.
    pub(super) fn new(
        link: Arc<Link>,
        options: &ConnectionOptions,
        guest_limit: Option<Duration>,
    ) -> Self {
        let is_guest = guest_limit.is_some();
        let settings = (is_guest || link.is_pooled())
            .then(|| link.facts.for_transaction(options, link.is_shared(), guest_limit).into());
        Self { link, settings, modes: READ_WRITE, is_guest, transaction: Mutex::default() }
    }

    /// Another user of the same link, for a transaction that this one's statements must not join.
    pub(super) fn separate(&self) -> Self {
        Self {
            link: Arc::clone(&self.link),
            settings: self.settings.clone(),
            modes: self.modes,
            is_guest: self.is_guest,
            transaction: Mutex::default(),
        }
    }

    /// The driver's client. Use it only in a dedicated session, or in a transaction.
    pub fn raw(&self) -> &tokio_postgres::Client {
        &self.link.raw
    }

    /// Whether the connection has been closed.
    pub fn is_closed(&self) -> bool {
        self.link.is_closed()
    }

    /// What lies between this client and the server.
    pub fn route(&self) -> Route {
        self.link.route
    }

    /// Whether no other client or component uses the session.
    pub(super) fn owns_session(&self) -> bool {
        !self.link.is_pooled() && !self.link.is_shared()
    }

    /// Runs statements without parameters.
    pub async fn batch_execute(&self, sql: &str) -> Result<(), ServerError> {
        self.script(sql, None).await
    }

    pub(super) async fn rows(
        &self,
        sql: &str,
        parameters: Parameters<'_>,
    ) -> Result<Vec<Row>, ServerError> {
        self.query(Query { sql, parameters, ..Query::default() }, None).await
    }

    pub(super) async fn is_true(&self, sql: &str) -> Result<bool, ServerError> {
        Ok(self.rows(sql, &[]).await?.first().is_some_and(|row| row.get(0)))
    }

    pub(super) async fn set_read_only(&mut self, limit: Duration) -> Result<(), ServerError> {
        self.modes = READ_ONLY;
        if self.owns_session() {
            self.script("SET default_transaction_read_only = on", Some(limit)).await?;
        }
        Ok(())
    }

    /// The settings that the next statement has to bring along.
    fn missing_settings(&self) -> Option<&str> {
        self.settings.as_deref().filter(|_| lock(&self.transaction).is_none())
    }

    pub(super) async fn script(
        &self,
        sql: &str,
        limit: Option<Duration>,
    ) -> Result<(), ServerError> {
        let Some(settings) = self.missing_settings() else { return self.bare(sql, limit).await };
        // The statements of one message form a transaction.
        self.bare(&format!("SET TRANSACTION {}; {settings}; {sql}", self.modes), limit).await
    }

    /// Sends SQL as it is.
    pub(super) async fn bare(&self, sql: &str, limit: Option<Duration>) -> Result<(), ServerError> {
        if self.owns_session() {
            return within(limit, self.raw().batch_execute(sql)).await;
        }
        self.send(Request::Script(sql.to_owned()), limit).await.map(drop)
    }

    pub(super) async fn query(
        &self,
        query: Query<'_>,
        limit: Option<Duration>,
    ) -> Result<Vec<Row>, ServerError> {
        let settings = self.missing_settings();
        // Without BEGIN, the transaction would have the isolation level of the pooler's session.
        let commits = settings.is_some() && self.link.is_pooled();
        let begin = commits.then(|| format!("BEGIN {}", self.modes));
        let before = settings.into_iter().chain(query.first).map(str::to_owned);
        let values = query.parameters.iter().copied().map(Encoded::new);
        let statement = OwnedQuery {
            before: begin.into_iter().chain(before).collect(),
            sql: query.sql.to_owned(),
            values: values.collect::<Result<_, _>>()?,
            commits,
            is_named: query.is_frequent && self.settings.is_none(),
        };
        let request = Request::Query(statement);
        if self.owns_session() {
            return within(limit, Box::pin(request.run(&self.link))).await;
        }
        self.send(request, limit).await
    }

    /// Begins a transaction, and runs `first` in it. Even after an error, the caller must call
    /// [`Self::end`] or drop this client.
    pub(super) async fn begin(
        &self,
        modes: &str,
        first: &str,
        limit: Option<Duration>,
    ) -> Result<(), ServerError> {
        if !self.owns_session() && lock(&self.transaction).is_none() {
            let turn = wait_for_turn(Arc::clone(&self.link.turn).write_owned()).await?;
            *lock(&self.transaction) = Some(turn);
        }
        let settings = self.settings.as_deref().unwrap_or_default();
        self.bare(&format!("BEGIN {modes}; {settings}; {first}"), limit).await
    }

    /// Ends a transaction with COMMIT or ROLLBACK.
    pub(super) async fn end(&self, sql: &str, limit: Option<Duration>) -> Result<(), ServerError> {
        let ended = self.bare(sql, limit).await;
        *lock(&self.transaction) = None;
        ended
    }

    async fn send(
        &self,
        request: Request,
        limit: Option<Duration>,
    ) -> Result<Vec<Row>, ServerError> {
        let link = Arc::clone(&self.link);
        let has_turn = lock(&self.transaction).is_some();
        let is_guest = self.is_guest;
        let task = self.link.runtime.spawn_boxed(async move {
            let run = within(limit, request.run(&link));
            if has_turn {
                return close_if_broken(&link, run.await);
            }
            let _guest = if is_guest { Some(link.guest.lock().await) } else { None };
            if link.is_pooled() || link.runtime.runtime_flavor() != RuntimeFlavor::CurrentThread {
                let _turn = close_if_broken(&link, wait_for_turn(link.turn.write()).await)?;
                close_if_broken(&link, run.await)
            } else {
                let _turn = close_if_broken(&link, wait_for_turn(link.turn.read()).await)?;
                close_if_broken(&link, run.await)
            }
        });
        task.await.unwrap_or_else(|_| Err(ServerError::no_response()))
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        let Some(turn) = lock(&self.transaction).take() else { return };
        if !self.link.is_shared() {
            return self.link.close();
        }
        let link = Arc::clone(&self.link);
        self.link.runtime.spawn_boxed(async move {
            if within(Some(TURN_TIMEOUT), link.raw.batch_execute("ROLLBACK")).await.is_err() {
                link.close();
            }
            drop(turn);
        });
    }
}

async fn wait_for_turn<T>(turn: impl Future<Output = T>) -> Result<T, ServerError> {
    tokio::time::timeout(TURN_TIMEOUT, turn).await.map_err(|_| ServerError::no_response())
}

/// Closes the link after an error that only a new connection can fix. It is not enough for the
/// caller to drop it, because it may have other users.
fn close_if_broken<T>(link: &Link, result: Result<T, ServerError>) -> Result<T, ServerError> {
    result.map_err(|error| {
        let code = error.code.as_str();
        if code == OTHER_SERVER && link.is_pooled() {
            link.close();
            return ServerError::explained("the server behind the pooler has restarted or changed");
        }
        // The last one means that the server has become read-only.
        let classes = ["08", "57P", "25006"];
        if code.is_empty() || classes.iter().any(|class| code.starts_with(class)) {
            link.close();
        }
        error
    })
}

enum Request {
    Script(String),
    Query(OwnedQuery),
}

impl Request {
    async fn run(&self, link: &Link) -> Result<Vec<Row>, tokio_postgres::Error> {
        match self {
            Self::Script(sql) => link.raw.batch_execute(sql).await.map(|()| Vec::new()),
            Self::Query(query) if !query.before.is_empty() => query.run_in_one_sync(link).await,
            Self::Query(query) if query.is_named => query.run_named(link).await,
            Self::Query(query) => query.run_unnamed(link).await,
        }
    }
}

struct OwnedQuery {
    before: Vec<String>,
    sql: String,
    values: Vec<Encoded>,
    /// Whether `before` has a BEGIN.
    commits: bool,
    is_named: bool,
}

impl OwnedQuery {
    async fn run_unnamed(&self, link: &Link) -> Result<Vec<Row>, tokio_postgres::Error> {
        let values: Vec<_> = self.values.iter().map(|it| (it.as_sql(), it.kind.clone())).collect();
        link.raw.query_typed(&self.sql, &values).await
    }

    async fn run_named(&self, link: &Link) -> Result<Vec<Row>, tokio_postgres::Error> {
        let known = lock(&link.prepared).get(&self.sql).cloned();
        let statement = match known {
            Some(statement) => statement,
            None => {
                let types: Vec<Type> = self.values.iter().map(|it| it.kind.clone()).collect();
                let statement = link.raw.prepare_typed(&self.sql, &types).await?;
                lock(&link.prepared).insert(self.sql.clone(), statement.clone());
                statement
            }
        };
        let values: Vec<_> = self.values.iter().map(Encoded::as_sql).collect();
        let rows = link.raw.query(&statement, &values).await;
        // The statement may be outdated.
        rows.inspect_err(|_| drop(lock(&link.prepared).remove(&self.sql)))
    }

    /// The first poll queues every message, so no other task of a shared link gets between them.
    async fn run_in_one_sync(&self, link: &Link) -> Result<Vec<Row>, tokio_postgres::Error> {
        let raw = &link.raw;
        let before: Vec<_> = self.before.iter().map(|sql| raw.execute_typed(sql, &[])).collect();
        let (opened, before, rows, committed, synced) = Box::pin(join5(
            raw.batch_execute(one_sync::BEGIN),
            join_all(before),
            self.run_unnamed(link),
            async { if self.commits { raw.execute_typed("COMMIT", &[]).await } else { Ok(0) } },
            raw.batch_execute(one_sync::END),
        ))
        .await;
        let before = before.into_iter().try_for_each(|done| done.map(drop));
        let result = opened.and(before).and(rows).and_then(|it| committed.and(synced).map(|()| it));
        if result.is_err() && self.commits && raw.batch_execute("ROLLBACK").await.is_err() {
            link.close();
        }
        result
    }
}

/// A parameter in the binary format, with the SQL type of its Rust type. This saves the round trip
/// in which the server would describe the statement.
#[derive(Debug)]
struct Encoded {
    kind: Type,
    bytes: Option<BytesMut>,
}

impl Encoded {
    fn new(value: &(dyn ToSql + Sync)) -> Result<Self, ServerError> {
        static TYPES: [Type; 14] = [
            Type::TEXT_ARRAY,
            Type::TEXT,
            Type::INT8_ARRAY,
            Type::INT8,
            Type::TIMESTAMPTZ_ARRAY,
            Type::TIMESTAMPTZ,
            Type::INT4_ARRAY,
            Type::INT4,
            Type::BOOL_ARRAY,
            Type::BOOL,
            Type::BYTEA_ARRAY,
            Type::BYTEA,
            Type::FLOAT8_ARRAY,
            Type::FLOAT8,
        ];
        let mut reason = "its type is not supported".to_owned();
        for kind in &TYPES {
            let mut bytes = BytesMut::new();
            match value.to_sql_checked(kind, &mut bytes) {
                Ok(IsNull::No) => return Ok(Self { kind: kind.clone(), bytes: Some(bytes) }),
                Ok(IsNull::Yes) => return Ok(Self { kind: kind.clone(), bytes: None }),
                Err(error) if error.is::<WrongType>() => {}
                Err(error) => reason = error.to_string(),
            }
        }
        let message = format!("cannot encode a parameter: {reason}");
        Err(ServerError { code: "22023".to_owned(), message, ..ServerError::default() })
    }

    fn as_sql(&self) -> &(dyn ToSql + Sync) {
        self
    }
}

impl ToSql for Encoded {
    fn to_sql(&self, _: &Type, out: &mut BytesMut) -> Result<IsNull, Box<dyn Error + Sync + Send>> {
        let Some(bytes) = &self.bytes else { return Ok(IsNull::Yes) };
        out.extend_from_slice(bytes);
        Ok(IsNull::No)
    }

    fn accepts(_: &Type) -> bool {
        true
    }

    to_sql_checked!();
}
