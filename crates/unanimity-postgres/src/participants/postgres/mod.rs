//! A PostgreSQL database as a participant, using PREPARE TRANSACTION.
//!
//! The code shared with MySQL is in `sql`. Here, `prepare` and `decide` run statements, `fetch`
//! reads, `delivery` commits and aborts, and `step` runs a step's transaction. `marker`, `gid` and
//! `decision_row` manage the persistent state. At a lower level, `transaction` sends statements to
//! the server, while `descriptions` handles their types, `executions` their values and `returning`
//! their result rows. `session` is a connection, and `prepared` holds its prepared statements.
//! Invariants: no statement reaches the server outside its transaction; whatever happens to this
//! process, PostgreSQL keeps a prepared transaction until it receives the decision.

mod client;
mod decide;
mod decision_row;
mod declarations;
mod delivery;
mod descriptions;
mod executions;
mod fencing;
mod fetch;
mod gid;
mod marker;
mod older;
mod outbox;
mod places;
mod prepare;
mod prepared;
mod returning;
mod session;
mod statement;
mod step;
mod transaction;
mod values;

pub use self::step::CREATE as CREATE_BARRIER;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::base::sync::lock;
use crate::db::postgres::migration::Change;
use crate::db::postgres::{Canceller, Server, confirm_visible_sql, describe};
use crate::model::failure::Explanation;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::sql::Syntax;
use crate::model::value::Value;
use crate::protocol::token_floor::TokenFloor;

use self::decision_row::DURABLY;
use self::delivery::is_unencodable;
use self::gid::Gids;
use self::places::{Slot, Slots};
use self::session::PostgresConnector;

use super::last_resource::LastResourceUse;
use super::outbox::OutboxSink;
use super::sql::pool::Purpose;
use super::sql::{AttemptError, Dialect, QueryError, SqlParticipant};
use super::{EndedCoordination, Participant, ParticipantError, PrepareCall, Rows};

type Store = super::sql::Store<Postgres>;
type Pool = super::sql::Pool<Postgres>;
type Lease = super::sql::Lease<Postgres>;
type Scope = super::sql::Scope<Gids>;
type Attempt<'a> = super::sql::Attempt<'a, Postgres>;
type StepAttempt<'a> = super::sql::step::StepAttempt<'a, Postgres>;

/// The number of stores created so far.
static STORES: AtomicUsize = AtomicUsize::new(0);

/// The timeout for a cancel request.
const CANCEL_TIMEOUT: Duration = Duration::from_millis(200);

/// The schema changes that create a store's missing tables. The schema's owner applies them if
/// services are not allowed to.
pub fn changes() -> Vec<Change> {
    let tables = [
        (marker::TABLE, marker::CREATE),
        ("unanimity_fencing_tokens", fencing::CREATE),
        (step::TABLE, step::CREATE),
        ("unanimity_decisions", decision_row::CREATE),
        ("unanimity_outbox", outbox::CREATE),
    ];
    let change = |(table, sql): (&'static str, &str)| Change {
        table,
        is_applied: format!("to_regclass('{table}') IS NOT NULL"),
        sql: sql.to_owned(),
    };
    tables.into_iter().map(change).chain(marker::kept::changes()).collect()
}

/// A PostgreSQL database that takes part in coordinations.
pub struct PostgresStore {
    store: Arc<Store>,
}

impl PostgresStore {
    /// Creates a store for the database that `dsn` names. Its tasks run on `handle`'s runtime. No
    /// connection is opened until the store is attached or read.
    pub fn new(
        dsn: &str,
        name: &str,
        min_connections: usize,
        max_connections: usize,
        handle: Handle,
    ) -> Result<Self, ParticipantError> {
        if max_connections < 2 || min_connections > max_connections {
            return Err(ParticipantError::new(format!(
                "the PostgreSQL store '{name}' has min_connections={min_connections} and \
                 max_connections={max_connections}; max_connections must be at least 2 (one \
                 prepare may have to wait for another's commit) and at least min_connections"
            )));
        }
        let store = format!("the PostgreSQL store '{name}'");
        let server =
            Server::parse(dsn, &store).map_err(|error| ParticipantError::new(error.to_string()))?;
        let prepares = Arc::new(AtomicBool::new(true));
        let places = Slots::on(&server);
        let connector = PostgresConnector {
            server,
            store,
            prepares: Arc::clone(&prepares),
            places: Arc::clone(&places),
        };
        let pool = Pool::new(connector, min_connections, max_connections);
        let dialect = Postgres {
            usage: None,
            prepares,
            places,
            number: STORES.fetch_add(1, Ordering::Relaxed),
            has_decisions: AtomicBool::new(false),
            indexes: marker::kept::Indexes::default(),
        };
        Ok(Self { store: Store::new(dialect, pool, handle) })
    }

    /// Enables the outbox, which is served while the store is attached to a service.
    #[must_use]
    pub fn with_outbox(self) -> Self {
        self.with(|store| store.outbox.is_wanted = true)
    }

    /// Sets when the store acts as the last resource. By default it only does so for enlisted
    /// connections. On a server with prepared transactions disabled, the store is always the last
    /// resource, and fails to attach if `usage` forbids that. Must be called before the store is
    /// added to a service.
    #[must_use]
    pub fn with_last_resource(self, usage: LastResourceUse) -> Self {
        self.with(|store| store.dialect.usage = Some(usage))
    }

    /// Converts the store to a trait object here, so that the caller does not compile its methods.
    #[inline(never)]
    pub fn into_participant(self) -> Arc<dyn Participant> {
        Arc::new(self)
    }

    fn with(mut self, change: impl FnOnce(&mut Store)) -> Self {
        if let Some(store) = Arc::get_mut(&mut self.store) {
            change(store);
        }
        self
    }
}

impl SqlParticipant for PostgresStore {
    type Dialect = Postgres;

    fn store(&self) -> &Arc<Store> {
        &self.store
    }

    fn start_outbox(&self, sink: Arc<dyn OutboxSink>) {
        self.store.outbox.start(|| self.serve_outbox(sink));
    }
}

impl Drop for PostgresStore {
    fn drop(&mut self) {
        self.close();
    }
}

/// The PostgreSQL dialect.
#[doc(hidden)]
pub struct Postgres {
    /// The user's choice, if any.
    usage: Option<LastResourceUse>,
    /// Whether the server supports prepared transactions, as of the most recent new connection.
    prepares: Arc<AtomicBool>,
    places: Arc<Slots>,
    /// Distinguishes the stores on one server.
    number: usize,
    /// Whether the decision table exists.
    has_decisions: AtomicBool,
    indexes: marker::kept::Indexes,
}

impl Dialect for Postgres {
    type Connector = PostgresConnector;
    type Names = Gids;
    type CancelKey = Canceller;
    type Slot = Slot;

    const SYNTAX: Syntax = Syntax::Postgres;
    const KEEPS_CONNECTIONS: bool = false;
    const HAS_STATEMENT_TIMEOUT: bool = true;
    const IS_READ_ONLY: &'static str = "pg_is_in_recovery()";

    fn refusal(statement: &str) -> Option<String> {
        statement::refusal(statement)
    }

    fn is_read(statement: &str) -> bool {
        statement::is_read(statement)
    }

    fn literal(text: &str) -> String {
        statement::literal(text)
    }

    fn usage(&self) -> LastResourceUse {
        match self.usage {
            Some(LastResourceUse::Never) => LastResourceUse::Never,
            _ if !self.prepares.load(Ordering::Relaxed) => LastResourceUse::Always,
            choice => choice.unwrap_or(LastResourceUse::Enlisted),
        }
    }

    async fn refresh_usage(store: &Store) -> Result<(), String> {
        let asked = session::supports_prepare(&store.pool).await;
        // If there is no response, the prepare will discover that the server is unavailable.
        let prepares = asked.as_ref().copied().unwrap_or(true);
        store.dialect.prepares.store(prepares, Ordering::Relaxed);
        asked.map(drop)
    }

    async fn attach(store: &Store, cluster: &ClusterId, name: &StoreName) -> Result<Gids, String> {
        let mut lease = store.pool.lease(Purpose::Delivery).await?;
        if store.outbox.is_wanted {
            outbox::check(&store.pool.connector.server, &mut lease).await?;
        }
        let client = &lease.session().client;
        *lock(&store.created_at) = marker::set_up(client).await?;
        let usage = store.dialect.usage();
        if usage == LastResourceUse::Never && !store.dialect.prepares.load(Ordering::Relaxed) {
            return Err(marker::PREPARE_DISABLED.to_owned());
        }
        let has_decisions = match usage {
            LastResourceUse::Never => false,
            // Most of these stores never enlist a connection, and their user may not be allowed to
            // create tables.
            LastResourceUse::Enlisted => decision_row::set_up_if_allowed(client).await?,
            _ => decision_row::set_up(client).await.map(|()| true)?,
        };
        store.dialect.has_decisions.store(has_decisions, Ordering::Relaxed);
        if store.outbox.is_wanted {
            let made = outbox::set_up(client, &client.own_path).await;
            made.map_err(|error| {
                format!("cannot set up the table unanimity_outbox: {}", describe(&error))
            })?;
        }
        marker::kept::set_up(store, client).await?;
        let is_wide = "SELECT current_setting('server_encoding') IN ('UTF8', 'SQL_ASCII')";
        let encodes_all =
            marker::is_true(client, is_wide).await.map_err(|error| describe(&error))?;
        lease.mark_clean();
        Ok(Gids::new(cluster, name, encodes_all))
    }

    async fn fetch(
        lease: &mut Lease,
        statement: &str,
        parameters: &[Value],
    ) -> Result<Rows, QueryError> {
        let is_probe = statement == fetch::SESSION_PATH;
        let around = if is_probe { &fetch::IN_SESSION_PATH } else { &fetch::STANDALONE };
        match fetch::rows(lease, (statement, parameters), around).await {
            Ok(rows) => Ok(rows),
            Err(reason) => {
                let is_lost = lease.session().client.batch_execute("").await.is_err();
                Err(QueryError { reason, is_lost })
            }
        }
    }

    async fn begin_snapshot(lease: &mut Lease) -> Result<(), String> {
        fetch::begin_snapshot(lease).await
    }

    async fn end_snapshot(lease: &mut Lease) -> Result<(), String> {
        fetch::end_snapshot(lease).await
    }

    async fn fetch_in(
        lease: &mut Lease,
        statement: &str,
        parameters: &[Value],
    ) -> Result<Rows, String> {
        fetch::rows(lease, (statement, parameters), &fetch::IN_SAVEPOINT).await
    }

    fn cancel_key(lease: &mut Lease) -> Canceller {
        lease.session().canceller.clone()
    }

    async fn cancel(_: &Store, canceller: &Canceller) {
        let _ = timeout(CANCEL_TIMEOUT, canceller.cancel()).await;
    }

    async fn read(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<bool, Explanation> {
        fetch::check(attempt, lease).await
    }

    fn enter(store: &Store, call: &PrepareCall) -> Slot {
        store.dialect.places.enter(call.id(), store.dialect.number)
    }

    async fn admitted(attempt: &Attempt<'_>, slot: &mut Slot) -> Result<(), AttemptError> {
        tokio::select! {
            () = slot.admitted() => Ok(()),
            () = attempt.cancelled_or_expired() => Err(prepare::no_free_slot(attempt)),
        }
    }

    fn keep(_: &Attempt<'_>, _: Lease, slot: Slot) {
        slot.keep();
    }

    async fn prepare(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<(), AttemptError> {
        prepare::run(attempt, lease).await
    }

    async fn decide(
        attempt: &Attempt<'_>,
        lease: &mut Lease,
        row: &str,
    ) -> Result<(), AttemptError> {
        decide::run(attempt, lease, row).await
    }

    async fn forget(
        store: &Store,
        scope: &Scope,
        ids: &[CoordinationId],
        ended: Option<&[EndedCoordination]>,
    ) -> Result<(), String> {
        marker::forget(store, scope, ids, ended.is_some()).await
    }

    async fn forget_tokens(
        store: &Store,
        floor: &TokenFloor,
        after: &str,
    ) -> Result<Option<String>, String> {
        let row = Self::last_row(store, &fencing::forget(floor, after)).await?;
        Ok(row.and_then(|mut row| row.pop()).flatten())
    }

    /// Under READ COMMITTED, `select` sees the result of any transaction that the insert waited
    /// for. The commit confirms an existing row too.
    fn insert_once(insert: &str, select: &str) -> String {
        let confirm = confirm_visible_sql(
            "INSERT INTO unanimity_decisions VALUES ('', pg_backend_pid(), 'ABORT', '', '')",
        );
        format!(
            "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE;SET LOCAL lock_timeout = 1000;\
             {DURABLY};{insert} ON CONFLICT (cluster_id, coordination_id) DO NOTHING;{confirm};\
             {select};COMMIT"
        )
    }

    async fn last_row(store: &Store, text: &str) -> Result<Option<Vec<Option<String>>>, String> {
        let mut lease = store.pool.lease(Purpose::Delivery).await?;
        let client = &lease.session().client;
        let row = match marker::last_row(client, text).await {
            Ok(row) => Some(row),
            Err(error) if is_unencodable(&error) => {
                client.batch_execute("ROLLBACK").await.map_err(|error| describe(&error))?;
                None
            }
            Err(error) => return Err(describe(&error)),
        };
        lease.mark_clean();
        Ok(row)
    }
}
