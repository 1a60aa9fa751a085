//! This process's session, and the connection that receives grant notifications.
//!
//! `heartbeat` keeps the session alive. A broken connection is replaced. The session is then
//! resumed if its row still exists and it has not expired by the local clock. Otherwise a new
//! session is started.
//!
//! Invariants: a session expires by the local clock before the server considers its heartbeat
//! stale. The process listens for notifications before it makes any request in a session. Behind a
//! pooler in transaction mode, or if the server's notification queue is full, it reads its rows
//! instead while a request is waiting.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::unbounded_channel;
use tokio_postgres::Row;

use super::command::{micros, timestamp, wait_number};
use super::connection::{Connection, DENIED, QueryError, Session, connect_to_listen};
use super::heartbeat;
use super::kept::jobs::KEPT_TAG;
use super::shared::{Inner, State};
use crate::base::sync::lock;
use crate::db::DbError;
use crate::db::postgres::NEW_SESSION_ID;
use crate::db::postgres::migration::migrate;
use crate::db::process;
use crate::locks::client::Wire;
use crate::locks::pace::Pace;
use crate::locks::{LockId, RequesterId, WaitId};
use crate::model::lock::lease_end;
use crate::protocol::lock_client::{Command, EndReason, Stage, Standing};
use crate::protocol::retry::{Backoff, Delays};

/// The cap limits how long a request waits for the next attempt after an outage.
const BACKOFF: Delays = Backoff::doubling(Duration::from_millis(20), Duration::from_millis(250));
/// The cost of reconciliation grows with the number of rows, so the next run is delayed by this
/// multiple of its duration.
const PAUSE_FACTOR: u32 = 20;

/// A granted lock is unused until the next poll, so the cap limits the rate of a contended lock.
const POLLS: Delays = Backoff::doubling(Duration::from_millis(10), Duration::from_millis(200));

const TABLES: &str = "SELECT concat('-', oid, '-', 'lock_sessions'::regclass::oid), \
        coalesce(has_function_privilege(to_regprocedure('pg_control_system()'), 'EXECUTE'), false) \
     FROM pg_database WHERE datname = current_database()";
const SERVER: &str = "SELECT '-' || to_hex(system_identifier) FROM pg_control_system()";
/// The lock functions send no notifications while this is true.
const IS_QUEUE_FULL: &str = "SELECT pg_notification_queue_usage() >= 0.9";
const END: &str = "SELECT * FROM unanimity_lock_end($1)";
const ROWS: &str = "SELECT 'g', d.wait_id, d.fencing_token, d.acquired_at, d.lock_id, d.holder_id \
        FROM distributed_locks d WHERE d.session_id = $1 \
     UNION ALL SELECT CASE WHEN q.deadlock IS NULL THEN 'w' ELSE 'd' END, q.wait_id, NULL, NULL, \
        NULL, NULL FROM lock_wait_queue q WHERE q.session_id = $1";

/// Maintains a session until the manager's tasks are stopped, then returns the connection, if any.
pub(super) async fn run(inner: &Arc<Inner>) -> Option<Arc<Connection>> {
    let mut delays = BACKOFF;
    loop {
        match serve_connection(inner, &mut delays).await {
            Ok(connection) => return Some(connection),
            Err(error) => {
                inner.connection_failed(error, None);
                inner.disconnect();
            }
        }
        if tokio::time::timeout(delays.advance(), inner.stopping()).await.is_ok() {
            return None;
        }
    }
}

/// Serves one connection, and returns it when the manager's tasks are stopped.
async fn serve_connection(
    inner: &Arc<Inner>,
    delays: &mut Delays,
) -> Result<Arc<Connection>, QueryError> {
    let (notifications, mut received) = unbounded_channel();
    let connecting = connect_to_listen(inner, move |notification| {
        // Sending fails only while the connection is being closed.
        let _ = notifications.send(notification.payload().to_owned());
    });
    let closed = || QueryError::Unavailable("the lock manager is closed".to_owned());
    let mut connection = inner.until_stopping(Box::pin(connecting)).await.ok_or_else(closed)??;
    set_up(inner, &connection).await?;
    let session = establish(inner, &connection).await?;
    delays.reset();
    let interval = inner.options.session_timeout / 5;
    let mut next_reconcile = Instant::now();
    let (mut polls, mut pace) = (POLLS, Pace::new(PAUSE_FACTOR));
    let mut must_poll = connection.is_pooled();
    let mut next_poll = must_poll.then(Instant::now);
    loop {
        let poll_at = next_poll.unwrap_or(next_reconcile);
        tokio::select! {
            notification = received.recv() => match notification {
                Some(notification) => inner.notified(session, &notification),
                None => return Err(QueryError::Unavailable("the connection was closed".to_owned())),
            },
            () = tokio::time::sleep_until(next_reconcile.into()) => {
                let began = Instant::now();
                connection.hold(&format!("unanimity_lock_session {session}")).await?;
                if !connection.is_pooled() && (must_poll || inner.state().client.has_waiting()) {
                    must_poll = is_queue_full(inner, &connection, must_poll).await?;
                    next_poll = must_poll.then(Instant::now);
                }
                reconcile(inner, &connection, session).await?;
                next_reconcile = Instant::now() + interval.max(pace.pause_after(began.elapsed()));
            }
            () = inner.grant_awaited.notified(), if must_poll => {
                polls.reset();
                let soon = Instant::now() + polls.advance();
                next_poll = Some(next_poll.map_or(soon, |at| at.min(soon)));
            }
            () = tokio::time::sleep_until(poll_at.into()), if next_poll.is_some() => {
                let began = Instant::now();
                reconcile(inner, &connection, session).await?;
                let pause = polls.advance().max(began.elapsed());
                next_poll = inner.state().client.has_waiting().then(|| Instant::now() + pause);
            }
            () = inner.session_ends(session) => {
                return Err(QueryError::Unavailable("the lock session expired".to_owned()));
            }
            () = inner.stopping() => return Ok(Arc::clone(&connection)),
        }
    }
}

async fn is_queue_full(
    inner: &Inner,
    connection: &Connection,
    was_full: bool,
) -> Result<bool, QueryError> {
    let is_full = connection.query(IS_QUEUE_FULL, &[]).await?.iter().any(|row| row.get(0));
    if is_full && !was_full {
        tracing::warn!(
            server = inner.server.label,
            "the server's notification queue is full, so requests find their locks by polling; end \
             the session that has run LISTEN and is in a long transaction, which the server's log \
             names"
        );
    }
    Ok(is_full)
}

async fn set_up(inner: &Arc<Inner>, connection: &Connection) -> Result<(), QueryError> {
    let answer = migrate(&connection.client, &inner.server.label).await;
    answer.map_err(|error: DbError| {
        let is_lost = error.is_disconnect() || connection.client.is_closed();
        match error.sqlstate() {
            DENIED => QueryError::Denied(error.to_string()),
            _ if is_lost => QueryError::Unavailable(error.to_string()),
            _ => QueryError::Refused(error.to_string()),
        }
    })?;
    let space = token_space(connection).await?;
    *lock(&inner.token_space) = Some(space.into());
    Ok(())
}

/// Identifies the lock tables, whichever address leads to them. A standby has the same identity.
async fn token_space(connection: &Connection) -> Result<String, QueryError> {
    let mut space = "postgres".to_owned();
    for tables in connection.query(TABLES, &[]).await? {
        space.push_str(tables.get(0));
        if tables.get(1) {
            let server = connection.query(SERVER, &[]).await?;
            space.extend(server.iter().map(|row| row.get::<_, &str>(0)));
        }
    }
    Ok(space)
}

/// Resumes the current session or starts a new one, and returns its id.
async fn establish(inner: &Arc<Inner>, connection: &Session) -> Result<i64, QueryError> {
    if let Some(session) = inner.session_id() {
        connection.listen(&format!("unanimity_lock_{session}")).await?;
        match heartbeat::send(inner, connection, session).await {
            Ok(()) => {
                *lock(&inner.session_connection) = Arc::downgrade(connection);
                return Ok(session);
            }
            Err(QueryError::SessionEnded) => {}
            Err(error) => return Err(error),
        }
    }
    let ended_sessions = inner.state().wire.ended.clone();
    for session in ended_sessions {
        end(connection, session).await?;
        inner.state().wire.ended.retain(|other| *other != session);
    }
    let sent = Instant::now();
    let timeout = micros(inner.options.session_timeout);
    let begin = format!(
        "INSERT INTO lock_sessions (session_id, machine, process, timeout_us) \
         OVERRIDING SYSTEM VALUE VALUES ({NEW_SESSION_ID}, $1, $2, $3) \
         RETURNING session_id, heartbeat_at"
    );
    let rows =
        connection.query(&begin, &[&process::machine(), &process::process(), &timeout]).await?;
    let row = rows.first().ok_or_else(|| {
        QueryError::Unavailable("the server did not create a lock session".to_owned())
    })?;
    let session = row.get(0);
    connection.listen(&format!("unanimity_lock_{session}")).await?;
    *lock(&inner.session_connection) = Arc::downgrade(connection);
    inner.begin_session(heartbeat::valid_session(inner, row, sent));
    Ok(session)
}

/// Ends a session, which releases its locks and deletes its waits.
pub(super) async fn end(connection: &Connection, session: i64) -> Result<(), QueryError> {
    let is_more = |rows: &[Row]| rows.iter().any(|row| row.get::<_, &str>(0) == "m");
    while is_more(&connection.query(END, &[&session]).await?) {}
    Ok(())
}

/// Reconciles this process's state with its rows. This is needed because notifications are lost
/// when a connection breaks, and other processes may delete rows.
async fn reconcile(
    inner: &Arc<Inner>,
    connection: &Connection,
    session: i64,
) -> Result<(), QueryError> {
    let before = KnownState::of(&inner.state());
    let rows = connection.query_prepared(ROWS, &[&session]).await?;
    let mut state = inner.state();
    let (mut locks, mut waits, mut stray) = (HashSet::new(), HashSet::new(), Vec::new());
    for row in &rows {
        if row.get::<_, &str>(1).ends_with(KEPT_TAG) {
            let lock_id = LockId::from_text(row.get(4));
            if state.wire.keeper.as_ref().is_some_and(|it| it.has_given_up(session, &lock_id)) {
                stray.push((lock_id, RequesterId::new(row.get(5))));
            }
            continue;
        }
        let Some(number) = wait_number(&inner.instance, row.get(1)) else { continue };
        waits.insert(number);
        match row.get::<_, &str>(0) {
            "g" => {
                let lock_id = LockId::from_text(row.get(4));
                if state.client.wait(number).is_some() {
                    let token = u64::try_from(row.get::<_, i64>(2)).unwrap_or(0);
                    let grant = (token, timestamp(row.get(3)));
                    inner.granted(&mut state, number, grant, (session, None));
                } else if !before.knows(&lock_id, number) && state.client.lock(&lock_id).is_none() {
                    stray.push((lock_id.clone(), RequesterId::new(row.get(5))));
                }
                locks.insert(lock_id);
            }
            "d" => state.client.end(inner.now(), number, EndReason::Deadlock),
            _ => {}
        }
    }
    before.reconcile_missing(&locks, &waits, &mut state);
    inner.flush(state);
    // No local request wants these locks: either the response to a grant was lost, or a server
    // crash undid a release.
    for (lock_id, holder) in stray {
        if let (Some((resource, ..)), Ok(holder)) = (LockId::parse(lock_id.as_str()), holder) {
            inner.send(&resource, Command::Release(lock_id, holder));
        }
    }
    Ok(())
}

/// The state before the rows were read. Later changes are not compared with the rows.
struct KnownState {
    held: HashSet<LockId>,
    /// Those of `held` that are loans without rows.
    unnamed: HashSet<LockId>,
    waiting: Vec<WaitId>,
    known: HashSet<WaitId>,
    next_wait: WaitId,
}

impl KnownState {
    fn of(State { client, wire, .. }: &State) -> Self {
        Self {
            held: client.locks().map(|(lock_id, _)| lock_id.clone()).collect(),
            unnamed: wire.keeper.as_ref().map_or_default(|keeper| keeper.unnamed()),
            waiting: client.waits_in(Stage::Waiting),
            known: client.waits().map(|(number, _)| number).collect(),
            next_wait: client.next_wait(),
        }
    }

    /// Whether a lock or its request existed before the rows were read, or began later.
    fn knows(&self, lock_id: &LockId, number: WaitId) -> bool {
        self.held.contains(lock_id) || self.known.contains(&number) || number >= self.next_wait
    }

    fn reconcile_missing(
        &self,
        locks: &HashSet<LockId>,
        waits: &HashSet<WaitId>,
        State { client, .. }: &mut State,
    ) {
        for lock_id in self.held.difference(locks).filter(|id| !self.unnamed.contains(id)) {
            if client.standing(lock_id) == Some(Standing::Held) {
                client.lose(lock_id, lease_end::GONE);
            }
        }
        for number in self.waiting.iter().filter(|number| !waits.contains(number)) {
            let wait = client.wait(*number);
            if wait.is_some_and(|wait| wait.stage == Stage::Waiting && wait.end_reason.is_none()) {
                client.resend(*number);
            }
        }
    }
}
