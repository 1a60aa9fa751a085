//! This process's session, and the connection that receives grant notifications.
//!
//! `heartbeat` keeps the session alive. A broken connection is replaced. The session is then
//! resumed if its row still exists and it has not expired by the local clock. Otherwise a new
//! session is started.
//!
//! Invariants: a session expires by the local clock before the server considers its heartbeat
//! stale. The process listens for notifications before it makes any request in a session.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio_postgres::Row;

use super::command::{Command, micros, timestamp, wait_number};
use super::connection::{Connection, QueryError, Session, connect_to_listen};
use super::heartbeat;
use super::shared::Inner;
use super::state::{Effect, EndReason, Stage, State};
use crate::base::sync::lock;
use crate::db::DbError;
use crate::db::postgres::NEW_SESSION_ID;
use crate::db::postgres::migration::{LOCK_FUNCTIONS, PendingAddition, migrate};
use crate::db::process;
use crate::locks::{LockId, RequesterId};
use crate::protocol::retry::{Backoff, Delays};

/// The cap limits how long a request waits for the next attempt after an outage.
const BACKOFF: Delays = Backoff::doubling(Duration::from_millis(20), Duration::from_millis(250));
/// The cost of reconciliation grows with the number of rows, so the next run is delayed by this
/// multiple of its duration.
const PAUSE_FACTOR: u32 = 20;

const END: &str = "SELECT * FROM unanimity_lock_end($1)";
const ROWS: &str = "SELECT 'g', d.wait_id, d.fencing_token, d.acquired_at, d.lock_id, d.holder_id \
        FROM distributed_locks d WHERE d.session_id = $1 \
     UNION ALL SELECT CASE WHEN q.deadlock IS NULL THEN 'w' ELSE 'd' END, q.wait_id, NULL, NULL, \
        NULL, NULL FROM lock_wait_queue q WHERE q.session_id = $1";

/// Maintains a session until the manager's tasks are stopped, then returns the connection, if any.
pub(super) async fn run(inner: &Arc<Inner>) -> Option<Arc<Connection>> {
    let mut delays = BACKOFF;
    let mut functions = PendingAddition::new(&LOCK_FUNCTIONS);
    loop {
        match serve_connection(inner, &mut functions, &mut delays).await {
            Ok(connection) => return Some(connection),
            Err(error) => {
                inner.connection_failed(error, None);
                inner.disconnected();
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
    functions: &mut PendingAddition,
    delays: &mut Delays,
) -> Result<Arc<Connection>, QueryError> {
    let (notifications, mut received) = unbounded_channel();
    let connecting = connect_to_listen(inner, move |notification| {
        // Sending fails only while the connection is being closed.
        let _ = notifications.send(notification.payload().to_owned());
    });
    let mut connection = tokio::select! {
        connection = connecting => connection?,
        () = inner.stopping() => {
            return Err(QueryError::Unavailable("the lock manager is closed".to_owned()));
        }
    };
    set_up(inner, functions, &connection).await?;
    let session = establish(inner, &connection).await?;
    delays.reset();
    let interval = inner.options.session_timeout / 5;
    let mut next_reconcile = Instant::now();
    loop {
        tokio::select! {
            notification = next(&mut received) => inner.notified(session, &notification?),
            () = tokio::time::sleep_until(next_reconcile.into()) => {
                let began = Instant::now();
                connection.hold(&format!("unanimity_lock_session {session}")).await?;
                reconcile(inner, &connection, session).await?;
                add_functions(inner, functions, &connection).await?;
                next_reconcile = Instant::now() + interval.max(began.elapsed() * PAUSE_FACTOR);
            }
            () = inner.session_ends(session) => {
                return Err(QueryError::Unavailable("the lock session expired".to_owned()));
            }
            () = inner.stopping() => return Ok(Arc::clone(&connection)),
        }
    }
}

async fn next(received: &mut UnboundedReceiver<String>) -> Result<String, QueryError> {
    received
        .recv()
        .await
        .ok_or_else(|| QueryError::Unavailable("the connection was closed".to_owned()))
}

async fn set_up(
    inner: &Arc<Inner>,
    functions: &mut PendingAddition,
    connection: &Connection,
) -> Result<(), QueryError> {
    let answer = migrate(&connection.client, &inner.server.label).await;
    answer.map_err(|error: DbError| {
        let (text, is_lost) =
            (error.to_string(), error.is_disconnect() || connection.client.is_closed());
        if is_lost { QueryError::Unavailable(text) } else { QueryError::Refused(text) }
    })?;
    add_functions(inner, functions, connection).await
}

/// Installs this release's lock functions, if an attempt is due. All lock requests wait during the
/// installation.
async fn add_functions(
    inner: &Arc<Inner>,
    functions: &mut PendingAddition,
    connection: &Connection,
) -> Result<(), QueryError> {
    let added = functions.poll(&connection.client, &inner.server.label).await;
    let has_functions = added.map_err(|error| QueryError::Unavailable(error.to_string()))?;
    inner.has_functions.store(has_functions, Ordering::Relaxed);
    Ok(())
}

/// Resumes the current session or starts a new one, and returns its id.
async fn establish(inner: &Arc<Inner>, connection: &Session) -> Result<i64, QueryError> {
    if let Some(session) = inner.session_id() {
        connection.listen(&format!("unanimity_lock_{session}")).await?;
        if heartbeat::send(inner, connection, session).await.is_ok() {
            *lock(&inner.session_connection) = Arc::downgrade(connection);
            return Ok(session);
        }
    }
    let ended_sessions = inner.state().ended_sessions.clone();
    for session in ended_sessions {
        end(connection, session).await?;
        inner.state().ended_sessions.retain(|other| *other != session);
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
    let rows = connection.query(ROWS, &[&session]).await?;
    let mut out = Vec::new();
    {
        let mut state = inner.state();
        let (mut locks, mut waits) = (HashSet::new(), HashSet::new());
        for row in &rows {
            let Some(number) = wait_number(&inner.instance, row.get(1)) else { continue };
            waits.insert(number);
            match row.get::<_, &str>(0) {
                "g" => {
                    locks.insert(LockId::from_text(row.get(4)));
                    before.reconcile_lock(row, number, session, &mut state, &mut out);
                }
                "d" => state.end(number, EndReason::Deadlock, Instant::now(), &mut out),
                _ => {}
            }
        }
        before.reconcile_missing(&locks, &waits, &mut state, &mut out);
    }
    inner.apply_effects(out);
    Ok(())
}

/// The state before the rows were read. Later changes are not compared with the rows.
struct KnownState {
    held: HashSet<LockId>,
    waiting: Vec<u64>,
    known: HashSet<u64>,
    next_wait: u64,
}

impl KnownState {
    fn of(state: &State) -> Self {
        let is_waiting = |number: &&u64| state.waits[*number].stage == Stage::Waiting;
        Self {
            held: state.held.keys().cloned().collect(),
            waiting: state.waits.keys().filter(is_waiting).copied().collect(),
            known: state.waits.keys().copied().collect(),
            next_wait: state.next_wait(),
        }
    }

    fn reconcile_lock(
        &self,
        row: &Row,
        number: u64,
        session: i64,
        state: &mut State,
        out: &mut Vec<Effect>,
    ) {
        let lock_id = LockId::from_text(row.get(4));
        if state.waits.contains_key(&number) {
            let token = u64::try_from(row.get::<_, i64>(2)).unwrap_or(0);
            state.granted(number, (token, timestamp(row.get(3))), (session, None), out);
            return;
        }
        let is_known = self.held.contains(&lock_id) || self.known.contains(&number);
        if is_known || number >= self.next_wait || state.held.contains_key(&lock_id) {
            return;
        }
        // No local request wants this lock: either the response to its grant was lost, or a server
        // crash undid its release.
        let parts = LockId::parse(lock_id.as_str());
        if let (Some((resource, ..)), Ok(holder)) = (parts, RequesterId::new(row.get(5))) {
            out.push(Effect::Send(resource, Command::release(lock_id, holder, None)));
        }
    }

    fn reconcile_missing(
        &self,
        locks: &HashSet<LockId>,
        waits: &HashSet<u64>,
        state: &mut State,
        out: &mut Vec<Effect>,
    ) {
        for lock_id in self.held.difference(locks) {
            if state.held.get(lock_id).is_some_and(|held| !held.is_releasing) {
                state.lose(
                    lock_id,
                    "it was released by another process, or its lease expired",
                    out,
                );
            }
        }
        for number in self.waiting.iter().filter(|number| !waits.contains(number)) {
            let wait = state.waits.get(number);
            if wait.is_some_and(|wait| wait.stage == Stage::Waiting && wait.end_reason.is_none()) {
                state.resend(*number, out);
            }
        }
    }
}
