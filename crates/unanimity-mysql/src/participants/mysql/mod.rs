//! A MySQL or MariaDB database as a participant, using XA.
//!
//! The code shared with PostgreSQL is in `sql`. Here, `prepare` runs a coordination's statements.
//! `delivery` commits and aborts on the connection that prepared, or on another one through
//! `takeover`. Steps and last resources commit through `one_phase`. `marker`, `xid` and `fencing`
//! manage the persistent state. At the lowest level,
//! `session` is a connection, `text` sends our own statements, and `execute` sends the callers'
//! statements, whose values `binding` encodes according to their `kinds`. `server_check` and
//! `set_up` run when the store is attached. Invariant: whatever happens to this process, the server
//! keeps a prepared transaction until it receives the decision.

mod delivery;
mod engines;
mod execute;
mod fencing;
mod insert;
mod marker;
mod one_phase;
mod outbox;
mod parameters;
mod prepare;
mod server;
mod server_check;
mod session;
mod set_up;
mod statement;
mod step;
mod takeover;
mod text;
mod xid;

use std::collections::HashMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::base::sync::lock;
use crate::model::failure::Explanation;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::sql::Syntax;
use crate::model::value::Value;
use crate::participants::sql::pool::Connector as _;
use crate::protocol::token_floor::TokenFloor;

use self::engines::TablesWithoutXa;
use self::execute::{StatementError, execute_each};
use self::server::Server;
use self::session::{MySqlConnector, Session};
use self::xid::Xids;

use super::last_resource::LastResourceUse;
use super::outbox::OutboxSink;
use super::sql::pool::Purpose;
use super::sql::{AttemptError, Dialect, QueryError, SqlParticipant};
use super::{EndedCoordination, Participant, ParticipantError, PrepareCall, Rows};

type Store = super::sql::Store<MySql>;
type Pool = super::sql::Pool<MySql>;
type Lease = super::sql::Lease<MySql>;
type Scope = super::sql::Scope<Xids>;
type Attempt<'a> = super::sql::Attempt<'a, MySql>;
type StepAttempt<'a> = super::sql::step::StepAttempt<'a, MySql>;

const LOCK_WAIT: Duration = Duration::from_secs(1);
const FETCH_LOCK_WAIT: Duration = Duration::from_secs(300);
const BEGIN_SNAPSHOT: &str = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ;\
     START TRANSACTION WITH CONSISTENT SNAPSHOT, READ ONLY";
/// The timeouts for a request to cancel a statement, and to kill a connection.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);
const DISCONNECT_TIMEOUT: Duration = Duration::from_millis(200);

/// A MySQL or MariaDB database that takes part in coordinations.
pub struct MySqlStore {
    store: Arc<Store>,
}

impl MySqlStore {
    /// Creates a store for the database that `dsn` names
    /// (`mysql://user:password@host:3306/database`, or `mariadb://`). Its tasks run on `handle`'s
    /// runtime. A prepared transaction occupies one of `max_connections` until it finishes. No
    /// connection is opened until the store is attached or read.
    pub fn new(
        dsn: &str,
        name: &str,
        min_connections: usize,
        max_connections: usize,
        handle: Handle,
    ) -> Result<Self, ParticipantError> {
        let store = format!("the MySQL store '{name}'");
        if max_connections < 2 || min_connections > max_connections {
            return Err(ParticipantError::new(format!(
                "{store} has min_connections={min_connections} and \
                 max_connections={max_connections}; max_connections must be at least 2 and at \
                 least min_connections (up to three quarters of the connections can hold a \
                 prepared transaction at the same time)"
            )));
        }
        let server = Server::parse(dsn)
            .map_err(|reason| ParticipantError::new(format!("the dsn of {store} {reason}")))?;
        let connector = MySqlConnector { server, store };
        let pool = Pool::new(connector, min_connections, max_connections);
        let store = Store::new(MySql::default(), pool, handle);
        Ok(Self { store })
    }

    /// Sets when the store acts as the last resource. Must be called before the store is added to a
    /// service.
    #[must_use]
    pub fn with_last_resource(mut self, usage: LastResourceUse) -> Self {
        if let Some(store) = Arc::get_mut(&mut self.store) {
            store.dialect.usage = usage;
        }
        self
    }

    /// Converts the store to a trait object here, so that the caller does not compile its methods.
    #[inline(never)]
    pub fn into_participant(self) -> Arc<dyn Participant> {
        Arc::new(self)
    }
}

impl SqlParticipant for MySqlStore {
    type Dialect = MySql;

    fn store(&self) -> &Arc<Store> {
        &self.store
    }

    fn start_outbox(&self, sink: Arc<dyn OutboxSink>) {
        self.store.outbox.start(|| self.serve_outbox(sink));
    }
}

impl Drop for MySqlStore {
    fn drop(&mut self) {
        self.close();
    }
}

/// The dialect of MySQL and MariaDB.
#[derive(Default)]
#[doc(hidden)]
pub struct MySql {
    /// The connections that hold a prepared transaction, keyed by xid.
    prepared: Mutex<HashMap<String, Lease>>,
    engines: TablesWithoutXa,
    /// Whether any prepare has had fencing tokens.
    is_fenced: AtomicBool,
    usage: LastResourceUse,
    attempts: marker::kept::AttemptColumns,
}

/// Leases a connection for commits, aborts and our own tables. It has a short lock timeout.
async fn writer(pool: &Arc<Pool>) -> Result<Lease, String> {
    let mut lease = pool.lease(Purpose::Delivery).await?;
    // The connection may still be read-only from its last use.
    lease.session().set(LOCK_WAIT, false).await?;
    Ok(lease)
}

/// Cancels a session's statement, or kills its connection.
async fn kill(store: &Store, what: &str, name: &str) {
    // A query may outlast its pool.
    if store.pool.is_closed() {
        if let Ok(mut session) = store.pool.connector.open().await {
            kill_holder(&mut session.conn, what, name).await;
        }
    } else if let Ok(mut lease) = store.pool.lease(Purpose::Delivery).await
        && kill_holder(&mut lease.session().conn, what, name).await
    {
        lease.mark_clean();
    }
}

/// Asks for the connection's id, because after a failover the known one may be another client's.
/// Returns whether the server has responded.
async fn kill_holder(conn: &mut mysql_async::Conn, what: &str, name: &str) -> bool {
    let Ok(id) = text::value(conn, &format!("SELECT IS_USED_LOCK('{name}')")).await else {
        return false;
    };
    match id.and_then(|it| it.parse().ok()) {
        Some(id) => text::kill(conn, what, id).await.is_ok(),
        None => true,
    }
}

async fn fetch(
    lease: &mut Lease,
    text: &str,
    parameters: &[Value],
) -> Result<Rows, StatementError> {
    lease.session().set(FETCH_LOCK_WAIT, true).await.map_err(|failure| failure.error)?;
    let read = execute_each(lease.session(), text, &[parameters], usize::MAX).await;
    lease.mark_clean();
    Ok(read?.rows.unwrap_or_default())
}

impl Dialect for MySql {
    type Connector = MySqlConnector;
    type Slot = ();
    type Names = Xids;
    /// The name of the lock that the session holds.
    type CancelKey = String;

    const SYNTAX: Syntax = Syntax::Mysql;
    const KEEPS_CONNECTIONS: bool = true;
    const HAS_STATEMENT_TIMEOUT: bool = false;
    const REPEATS_LOST_QUERY: bool = true;
    const IS_READ_ONLY: &'static str = "@@global.read_only";

    fn refusal(statement: &str) -> Option<String> {
        statement::refusal(statement)
    }

    fn check_value(value: &Value) -> Result<(), String> {
        parameters::values::parameter(value).map(drop)
    }

    fn is_read(statement: &str) -> bool {
        statement::is_read(statement)
    }

    fn literal(text: &str) -> String {
        text::literal(text)
    }

    fn usage(&self) -> LastResourceUse {
        self.usage
    }

    fn close(&self) {
        lock(&self.prepared).clear();
    }

    async fn attach(store: &Store, cluster: &ClusterId, name: &StoreName) -> Result<Xids, String> {
        let mut lease = writer(&store.pool).await?;
        let database = server_check::check(lease.session(), store.server()).await?;
        *lock(&store.created_at) = set_up::set_up(lease.session()).await?;
        marker::kept::set_up(store, &mut lease.session().conn).await?;
        if store.outbox.is_wanted {
            outbox::set_up(lease.session()).await?;
        }
        lease.mark_clean();
        Ok(Xids::new(cluster, name, &database))
    }

    async fn fetch(
        lease: &mut Lease,
        text: &str,
        parameters: &[Value],
    ) -> Result<Rows, QueryError> {
        fetch(lease, text, parameters).await.map_err(|error| QueryError {
            reason: format!("the query {}", error.reason()),
            is_lost: error.is_fatal(),
        })
    }

    async fn begin_snapshot(lease: &mut Lease) -> Result<(), String> {
        let session = lease.session();
        let text = format!("{}{BEGIN_SNAPSHOT}", session.settings(FETCH_LOCK_WAIT, true));
        text::run(&mut session.conn, &text).await.map(drop).map_err(String::from)
    }

    async fn end_snapshot(lease: &mut Lease) -> Result<(), String> {
        text::run(&mut lease.session().conn, "ROLLBACK").await.map_err(String::from)?;
        lease.mark_clean();
        Ok(())
    }

    async fn fetch_in(
        lease: &mut Lease,
        statement: &str,
        parameters: &[Value],
    ) -> Result<Rows, String> {
        let read = execute_each(lease.session(), statement, &[parameters], usize::MAX).await;
        Ok(read.map_err(|it| format!("the query {}", it.reason()))?.rows.unwrap_or_default())
    }

    fn cancel_key(lease: &mut Lease) -> String {
        lease.session().name.clone()
    }

    async fn cancel(store: &Store, name: &String) {
        let _ = timeout(CANCEL_TIMEOUT, kill(store, "QUERY", name)).await;
    }

    async fn disconnect(store: &Store, name: &String) {
        let _ = timeout(DISCONNECT_TIMEOUT, kill(store, "CONNECTION", name)).await;
    }

    async fn read(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<bool, Explanation> {
        prepare::read(attempt, lease).await
    }

    async fn prepare(attempt: &Attempt<'_>, lease: &mut Lease) -> Result<(), AttemptError> {
        prepare::run(attempt, lease).await
    }

    // The connection itself is the slot, so there is nothing to reserve.
    fn enter(_: &Store, _: &PrepareCall) {}

    fn keep(attempt: &Attempt<'_>, lease: Lease, (): ()) {
        let xid = attempt.scope.names.xid(attempt.call.id());
        let before = lock(&attempt.store.dialect.prepared).insert(xid.key, lease);
        debug_assert!(before.is_none(), "two connections have the same xid");
    }

    async fn decide(
        attempt: &Attempt<'_>,
        lease: &mut Lease,
        row: &str,
    ) -> Result<(), AttemptError> {
        prepare::decide(attempt, lease, row).await
    }

    /// Rows are deleted by their full primary key, so that no other row is locked.
    async fn forget(
        store: &Store,
        scope: &Scope,
        ids: &[CoordinationId],
        ended: Option<&[EndedCoordination]>,
    ) -> Result<(), String> {
        let mut rows = ended.map_or_default(|ended| step::clear(scope, ended));
        if store.dialect.usage != LastResourceUse::Never {
            let cluster = text::literal(scope.cluster.as_str());
            let condition = if ended.is_some() { "" } else { "AND decision = 'COMMIT'" };
            rows.extend(ids.iter().map(|id| text::literal(id.as_str())).map(|id| {
                format!(
                    "DELETE FROM unanimity_decisions WHERE cluster_id = {cluster} \
                     AND coordination_id = {id} {condition};"
                )
            }));
        }
        let xids: Vec<_> = ids.iter().map(|id| scope.names.xid(id)).collect();
        let mut lease = writer(&store.pool).await?;
        marker::delete(&mut lease.session().conn, &xids, &rows).await?;
        lease.mark_clean();
        Ok(())
    }

    async fn forget_tokens(
        store: &Store,
        floor: &TokenFloor,
        after: &str,
    ) -> Result<Option<String>, String> {
        let mut lease = writer(&store.pool).await?;
        let last = fencing::forget(&mut lease.session().conn, floor, after).await;
        let last = last.map_err(|error| error.reason().text)?;
        lease.mark_clean();
        Ok(last)
    }

    /// The insert waits for any open transaction that has written the row.
    fn insert_once(insert: &str, select: &str) -> String {
        format!("{};{select}", insert.replacen("INSERT", "INSERT IGNORE", 1))
    }

    async fn last_row(store: &Store, text: &str) -> Result<Option<Vec<Option<String>>>, String> {
        let mut lease = writer(&store.pool).await?;
        let rows = text::rows(&mut lease.session().conn, text).await;
        let rows = rows.inspect_err(|_| store.pool.drop_idle())?;
        lease.mark_clean();
        let row = rows.last().ok_or("the server returned no row")?;
        Ok(Some((0..row.len()).map(|index| text::column(row, index)).collect()))
    }
}
