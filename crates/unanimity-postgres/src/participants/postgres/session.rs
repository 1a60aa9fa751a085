//! A connection, and request pipelining over it.
//!
//! Invariants: pipelined requests reach the server in order; no state that a coordination needs is
//! kept on a connection, because behind a pooler the next transaction may run on a different one.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use tokio::time::{Instant, timeout};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Error, Row};

use crate::base::tasks::spawn_boxed;
use crate::db::postgres::{
    Canceller, SearchPath, Server, ServerError, describe, drive, rows_of, unnamed,
};
use crate::participants::sql::generated_ids;
use crate::participants::sql::pool::{Connector, OpenError, Pool, Purpose};

use super::client::Client;
use super::marker;
use super::marker::last_row;
use super::places::Slots;
use super::prepared::{
    CHECK_CONSTRAINTS, KEEP_ALIVE, Prepared, RESET_ROLE, RESET_SETTINGS, RESET_USER,
};

/// A connection that has been idle for longer than this is pinged before use, because firewalls and
/// load balancers silently drop idle connections.
const UNCHECKED_MAX: Duration = Duration::from_secs(20);
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a connection to a standby is reused. Such a connection is only opened when there is no
/// primary.
const STANDBY_MAX: Duration = Duration::from_secs(1);

/// How long a transaction behind a pooler waits for a lock per attempt. While waiting it occupies a
/// pooler connection, possibly the last one, and the commit that would release the lock needs a
/// connection too.
const POOLED_WAIT: Duration = Duration::from_millis(250);

/// How much longer than its timeout a transaction may be idle, so that a caller who is only late
/// still gets a definite result.
const IDLE_MARGIN_MS: u128 = 1_000;

/// Opens a store's connections.
pub struct PostgresConnector {
    pub(super) server: Server,
    /// Describes the store in messages.
    pub(super) store: String,
    /// Whether the server supports prepared transactions. Each new connection checks this, because
    /// changing it takes a restart, which closes all connections.
    pub(super) prepares: Arc<AtomicBool>,
    pub(super) places: Arc<Slots>,
}

impl Connector for PostgresConnector {
    type Session = Session;

    /// Hosted servers have few connections, which other processes may be waiting for.
    const IDLE_MAX: Duration = Duration::from_secs(5);

    fn store(&self) -> &str {
        &self.store
    }

    fn server(&self) -> &str {
        &self.server.label
    }

    async fn open(&self) -> Result<Session, OpenError> {
        let failed = |message, error: &ServerError| OpenError { message, is_full: error.is_full() };
        let unreachable = |error| failed(self.server.unreachable(&self.store, &error), &error);
        let turn = self.server.first_queries.turn().await;
        match self.server.connect_to_cancel().await {
            Ok((client, connection, canceller)) => {
                // The task exits when the client is dropped or the server disconnects.
                spawn_boxed(drive(connection));
                let opened =
                    turn.run(Session::new(client, canceller, self.server.search_path())).await;
                let opened = opened.map_err(unreachable)?;
                let (session, capacity) = opened.map_err(|error| {
                    let (store, server) = (&self.store, &self.server.label);
                    failed(
                        format!("{store} cannot use {server}: {}", describe(&error)),
                        &error.into(),
                    )
                })?;
                self.server.first_queries.set_direct(session.is_direct);
                self.prepares.store(capacity > 0, Ordering::Relaxed);
                self.places.set_capacity(capacity);
                Ok(session)
            }
            Err(error) => Err(unreachable(error)),
        }
    }

    fn is_borrowed(session: &Session) -> bool {
        !session.is_direct
    }

    async fn is_alive(&self, session: &mut Session, idle: Duration) -> bool {
        if session.client.is_closed()
            || *session.is_tainted.get_mut()
            || session.is_replaceable()
            || session.is_outdated()
        {
            return false;
        }
        let ping = session.client.simple_query("");
        idle < UNCHECKED_MAX || matches!(timeout(PING_TIMEOUT, ping).await, Ok(Ok(_)))
    }
}

/// A connection.
#[expect(clippy::struct_excessive_bools, reason = "independent facts about the server")]
pub struct Session {
    pub(super) client: Client,
    pub(super) canceller: Canceller,
    /// Whether the server session is dedicated to this connection. Behind a pooler, other clients
    /// use it between our transactions.
    pub(super) is_direct: bool,
    is_standby: bool,
    /// Whether stored code has left a prepared statement in the session.
    is_tainted: AtomicBool,
    opened: Instant,
    limits: Limits,
    /// Whether the session is using its login role.
    pub(super) has_login_role: bool,
    /// Whether the database has sequences with a cache, and no function that reads generated ids.
    keeps_sequences: bool,
    /// The server's `server_version_num`.
    version: u32,
    pub(super) prepared: Prepared,
}

/// The `lock_timeout`, `statement_timeout` and `idle_in_transaction_session_timeout` of this role
/// in this database, in milliseconds, where 0 means no limit. Settings made in a pooler's session
/// are ignored.
#[derive(Clone, Copy, Debug, Default)]
struct Limits {
    lock: u128,
    statement: u128,
    idle: u128,
}

/// Queries the backend's process id, the [`Limits`], whether the server is a standby, whether the
/// session uses its login role, whether it keeps its sequences, the maximum number of prepared
/// transactions, and the server's version.
const SESSION_INFO: &str = "SELECT pg_backend_pid(), \
     (SELECT reset_val FROM pg_settings WHERE name = 'lock_timeout'), \
     (SELECT reset_val FROM pg_settings WHERE name = 'statement_timeout'), \
     (SELECT reset_val FROM pg_settings WHERE name = 'idle_in_transaction_session_timeout'), \
     pg_is_in_recovery(), current_setting('role') = 'none', \
     EXISTS (SELECT FROM pg_sequence WHERE seqcache > 1) AND NOT EXISTS (SELECT FROM pg_proc \
     WHERE oid >= 16384 AND prokind <> 'a' AND pg_get_functiondef(oid) ~* 'currval|lastval'), \
     current_setting('max_prepared_transactions'), current_setting('server_version_num')";

const PREPARES: &str = "SELECT current_setting('max_prepared_transactions') <> '0'";

/// Checks whether the server currently supports prepared transactions. Behind a pooler, connections
/// survive a server restart, so it is not enough to check on each new connection.
pub(super) async fn supports_prepare(pool: &Arc<Pool<PostgresConnector>>) -> Result<bool, String> {
    loop {
        let mut lease = pool.lease(Purpose::Delivery).await?;
        match marker::is_true(&lease.session().client, PREPARES).await {
            Ok(prepares) => {
                lease.mark_clean();
                return Ok(prepares);
            }
            // A restart has closed this connection, and the other idle ones too.
            Err(_) if lease.was_idle() => pool.drop_idle(),
            Err(error) => return Err(describe(&error)),
        }
    }
}

impl Session {
    /// Runs SQL that may include `UNLOCK`, and returns the number of its other rows.
    pub(super) async fn clean_up(&self, text: &str) -> Result<u64, Error> {
        let answers = self.client.simple_query(text).await?;
        if rows_of(&answers).any(tokio_postgres::SimpleQueryRow::is_empty) {
            self.is_tainted.store(true, Ordering::Relaxed);
        }
        Ok(rows_of(&answers).map(|row| u64::from(!row.is_empty())).sum())
    }

    /// Whether a transaction with these statements begins with `FORGET_IDS`. That also discards the
    /// values that a sequence has cached, so that an `integer` key would run out many times sooner.
    pub(super) fn forgets_ids<'a>(&self, mut statements: impl Iterator<Item = &'a str>) -> bool {
        !self.keeps_sequences || statements.any(generated_ids::may_read)
    }

    /// Returns the session, and the maximum number of prepared transactions on its server.
    async fn new(
        client: tokio_postgres::Client,
        canceller: Canceller,
        path: Option<SearchPath>,
    ) -> Result<(Self, usize), Error> {
        let client = Client::new(client, None);
        let mut row =
            last_row(&client, SESSION_INFO).await?.into_iter().map(Option::unwrap_or_default);
        let served_by = row.next();
        let mut limit = || row.next().and_then(|ms| ms.parse().ok()).unwrap_or_default();
        let limits = Limits { lock: limit(), statement: limit(), idle: limit() };
        let mut is_true = || row.next().is_some_and(|value| value == "t");
        let (is_standby, has_login_role, keeps_sequences) = (is_true(), is_true(), is_true());
        let capacity = row.next().and_then(|count| count.parse().ok()).unwrap_or_default();
        let version = row.next().and_then(|number| number.parse().ok()).unwrap_or_default();
        let backend = canceller.process().await.map(|number| number.to_string());
        let is_direct = served_by.is_some() && served_by == backend;
        if is_direct {
            client.batch_execute(KEEP_ALIVE).await?;
        } else {
            unnamed::enable(&client).await?;
        }
        let session = Self {
            client: client.with_path(path.filter(|_| !is_direct)),
            canceller,
            is_direct,
            is_standby,
            is_tainted: AtomicBool::new(false),
            opened: Instant::now(),
            limits,
            has_login_role,
            keeps_sequences,
            version,
            prepared: Prepared::default(),
        };
        Ok((session, capacity))
    }

    fn is_replaceable(&self) -> bool {
        self.is_standby && self.opened.elapsed() > STANDBY_MAX
    }

    /// Whether a function that reads generated ids may have been created since the session began.
    fn is_outdated(&self) -> bool {
        self.keeps_sequences && self.opened.elapsed() > generated_ids::CATALOG_AGE_MAX
    }

    /// Sends an internal statement, using its prepared form if there is one.
    pub(super) fn internal_statement<'t>(
        &'t self,
        text: &'t str,
        values: &'t [String],
    ) -> Request<'t, u64> {
        match self.prepared.own(text) {
            Some(statement) => Box::pin(self.client.execute_raw(statement, values)),
            None => Box::pin(self.client.execute_typed(text, &[])),
        }
    }

    /// Runs an internal statement that is already prepared, and returns its rows.
    pub(super) async fn internal_query(
        &self,
        text: &str,
        values: &[String],
    ) -> Result<Vec<Row>, Error> {
        let statement = self.prepared.own(text).expect("the caller has prepared the statement");
        self.client.query_raw(statement, values).await?.try_collect().await
    }

    /// The statements that undo any changes that user statements made to a direct session with its
    /// login role.
    pub(super) fn restoring(&self) -> &'static [&'static str] {
        if resets_role_with_user(self.version) {
            &[CHECK_CONSTRAINTS, RESET_USER, RESET_SETTINGS, KEEP_ALIVE]
        } else {
            &[CHECK_CONSTRAINTS, RESET_USER, RESET_ROLE, RESET_SETTINGS, KEEP_ALIVE]
        }
    }

    /// Returns SQL that shortens lock waits behind a pooler. A limit set on the database or role
    /// takes precedence.
    pub(super) fn short_waits(&self, timeout: Duration) -> String {
        if self.is_direct || self.limits.lock != 0 || timeout <= 2 * POOLED_WAIT {
            return String::new();
        }
        format!("SET LOCAL lock_timeout = {};", POOLED_WAIT.as_millis())
    }

    /// Whether an error after `elapsed` means that a shortened lock wait timed out. A statement
    /// with NOWAIT would have failed immediately.
    pub(super) fn is_short_wait_timeout(&self, error: &Error, elapsed: Duration) -> bool {
        !self.is_direct
            && self.limits.lock == 0
            && error.code() == Some(&SqlState::LOCK_NOT_AVAILABLE)
            && elapsed >= POOLED_WAIT
    }

    /// Returns SQL that limits how long the server spends on each statement of this transaction,
    /// and how long it waits for the next one.
    pub(super) fn timeouts(&self, timeout: Duration) -> String {
        let [lock_ms, ms, idle_ms] = self.limits(timeout);
        format!(
            "SET LOCAL lock_timeout = {lock_ms};SET LOCAL statement_timeout = {ms};\
             SET LOCAL idle_in_transaction_session_timeout = {idle_ms}"
        )
    }

    /// Returns SQL that keeps the [timeouts](Self::timeouts) after an error, which would undo them.
    /// A failed transaction has no locks, but still occupies a pooler's connection.
    pub(super) fn keeping_timeouts(&self) -> &'static str {
        if self.is_direct { "" } else { "SAVEPOINT unanimity_timeouts;" }
    }

    /// Returns the timeouts for a lock, a statement and an idle transaction, in milliseconds. A
    /// lower limit set on the database or role takes precedence.
    pub(super) fn limits(&self, timeout: Duration) -> [u128; 3] {
        let ms = rounded(timeout).as_millis();
        [
            // Shorter than the statement timeout, so that the error distinguishes a lock wait from
            // a slow statement.
            smaller((ms * 9 / 10).max(1), self.limits.lock),
            smaller(ms, self.limits.statement),
            smaller(ms + IDLE_MARGIN_MS, self.limits.idle),
        ]
    }
}

/// Whether [`RESET_USER`] also resets the `role` setting, as it has since the fix for
/// CVE-2024-10978. Before that fix, the end of a later `SET LOCAL ROLE` could restore the old role.
fn resets_role_with_user(version: u32) -> bool {
    let fixes = [120_021, 130_017, 140_014, 150_009, 160_005, 170_001];
    let is_fixed = |fix: &u32| fix / 10_000 == version / 10_000 && version >= *fix;
    version >= 180_000 || fixes.iter().any(is_fixed)
}

fn smaller(ours: u128, theirs: u128) -> u128 {
    if theirs == 0 { ours } else { ours.min(theirs) }
}

/// Clamps a timeout to the range that the server accepts.
pub(super) fn rounded(timeout: Duration) -> Duration {
    timeout.clamp(Duration::from_millis(10), Duration::from_secs(2_000_000))
}

/// A request that is sent when it is first polled.
pub(super) type Request<'a, T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send + 'a>>;

/// Sends internal SQL and ignores any rows.
pub(super) fn internal_batch<'t>(
    client: &'t tokio_postgres::Client,
    text: &'t str,
) -> Request<'t, u64> {
    Box::pin(async move { client.batch_execute(text).await.map(|()| 0) })
}

/// Sends all requests in order without waiting between them, then collects the responses, which
/// arrive in the same order.
pub(super) async fn pipeline<T>(mut requests: Vec<Request<'_, T>>) -> Vec<Result<T, Error>> {
    let mut answers: Vec<Option<Result<T, Error>>> = requests.iter().map(|_| None).collect();
    // `front` is the first outstanding response. It avoids rescanning, since there may be ten
    // thousand responses.
    let (mut is_sent, mut front) = (false, 0);
    poll_fn(|context| {
        let both = requests.iter_mut().zip(answers.iter_mut());
        for (index, (request, answer)) in both.enumerate().skip(front) {
            if answer.is_none() {
                match request.as_mut().poll(context) {
                    Poll::Ready(result) => *answer = Some(result),
                    // Once everything is sent, responses arrive in order, so there is no need to
                    // poll the rest.
                    Poll::Pending if is_sent => return Poll::Pending,
                    Poll::Pending => continue,
                }
            }
            if index == front {
                front += 1;
            }
        }
        is_sent = true;
        if front == requests.len() { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    answers.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_role_is_reset_by_a_statement_of_its_own_on_servers_without_the_fix() {
        assert!([130_017, 150_018, 170_001, 180_000].into_iter().all(resets_role_with_user));
        assert!(![0, 110_022, 130_016, 160_004, 170_000].into_iter().any(resets_role_with_user));
    }
}
