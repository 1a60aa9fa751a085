//! Connection workers. Each one sends commands from the queue on one connection.
//!
//! A worker shares the session's connection except while it is busy enough to open its own.
//! Invariant: a worker has at most one round trip in flight.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::MissedTickBehavior;
use tokio_postgres::types::ToSql;

use super::command::{Batch, Columns, Command, Query, QueryKind};
use super::connection::{Connection, QueryError, connect};
use super::kept::jobs;
use super::query;
use super::queue::Next;
use super::response::Response;
use super::shared::Inner;
use crate::db::postgres::Demand;
use crate::locks::LockError;
use crate::locks::client::Wire;
use crate::protocol::retry::{Backoff, Delays};

const BATCH: &str = "SELECT * FROM unanimity_lock_batch($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, \
     $11, $12, $13, $14, $15, $16, $17)";
const ACQUIRE: &str = "SELECT unanimity_lock_acquire_one($1, $2, $3, $4, $5, $6, $7, $8, $9, $10)";
const RELEASE: &str = "SELECT unanimity_lock_release_one($1, $2, $3, $4)";
/// After this time, a round trip no longer delays the commands for other resources.
const STALL: Duration = Duration::from_millis(200);
const BACKOFF: Delays = Backoff::doubling(Duration::from_millis(20), Duration::from_millis(500));

/// Sends commands until the manager's tasks are stopped.
pub(super) async fn run(inner: Arc<Inner>, index: usize) {
    let mut own: Option<Arc<Connection>> = None;
    let demand = Demand::default();
    let mut checks = tokio::time::interval(Demand::LINGER);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !inner.is_stopping() {
        tokio::select! {
            biased;
            () = inner.queue.due(index) => {}
            () = inner.stopping() => return,
            _ = checks.tick(), if own.is_some() => {
                own = own.filter(|_| demand.is_high());
                continue;
            }
        }
        let Some((session, open)) = wait_until_ready(&inner, &mut own, &demand).await else {
            continue;
        };
        let began = Instant::now();
        let sent = {
            let mut sending = pin!(send_next(&inner, index, &open, session));
            if let Ok(sent) = tokio::time::timeout(STALL, &mut sending).await {
                sent
            } else {
                inner.queue.note_stall(index);
                sending.await
            }
        };
        let Some((count, outcome)) = sent else { continue };
        if let Err(error) = outcome {
            if !matches!(error, QueryError::SessionEnded) {
                own = None;
            }
            inner.connection_failed(error, Some(session));
        }
        demand.record(count, began);
    }
}

/// Sends the queued releases and jobs after the workers have stopped. Ending the session would keep
/// the locks of finished coordinations as orphans.
pub(super) async fn send_releases(inner: &Arc<Inner>, connection: &Connection) {
    let is_needed = |command: &Command| matches!(command, Command::Release(_) | Command::Keep(_));
    for command in inner.queue.take_all(|command| !is_needed(command)) {
        command.fail(LockError::Closed);
    }
    let Some(session) = inner.session_id() else { return };
    while let Some((_, Ok(()))) = send_next(inner, 0, connection, session).await {}
}

/// Makes one round trip, and returns the number of its commands.
async fn send_next(
    inner: &Arc<Inner>,
    worker: usize,
    connection: &Connection,
    session: i64,
) -> Option<(usize, Result<(), QueryError>)> {
    let (count, outcome) = match inner.queue.next(worker)? {
        Next::Batch(commands) => (commands.len(), send(inner, connection, session, commands).await),
        Next::Query(pending) => {
            let answer = query::answer(inner, connection, session, pending).await;
            (1, answer.map_err(|(error, pending)| (error, vec![Command::Query(pending)])))
        }
    };
    let (outcome, repeated) = match outcome {
        Ok(()) => (Ok(()), Vec::new()),
        Err((error, repeated)) => (Err(error), repeated),
    };
    inner.queue.done(worker, repeated);
    Some((count, outcome))
}

/// Waits for a connection and a session. Returns `None` once there is nothing left to send.
async fn wait_until_ready(
    inner: &Arc<Inner>,
    own: &mut Option<Arc<Connection>>,
    demand: &Demand,
) -> Option<(i64, Arc<Connection>)> {
    let mut delays = BACKOFF;
    loop {
        if own.as_ref().is_some_and(|connection| connection.client.is_closed()) {
            *own = None;
        }
        let session = inner.session_id();
        if session.is_some() && own.is_none() && demand.is_high() {
            // The server may have no free connection slots. On failure, keep using the session's
            // connection.
            *own = demand.connect(connect(inner)).await.map(Arc::new);
        }
        // The session may have expired while the connection was being opened.
        let open = own.clone().or_else(|| inner.session_connection());
        if let (Some(session), Some(open)) = (inner.session_id(), open) {
            return Some((session, open));
        }
        tokio::select! {
            () = tokio::time::sleep(delays.advance()) => {}
            () = inner.session_begins(), if session.is_none() => {}
            () = inner.stopping() => return None,
        }
        inner.fail_expired();
        if inner.queue.is_empty() {
            return None;
        }
    }
}

/// Sends a batch. On failure, returns the commands to repeat along with the error.
async fn send(
    inner: &Arc<Inner>,
    connection: &Connection,
    session: i64,
    commands: Vec<Command>,
) -> Result<(), (QueryError, Vec<Command>)> {
    let (mut kept, mut others) = (Vec::new(), Vec::new());
    for command in commands {
        match command {
            Command::Keep(job) => kept.push(job),
            other => others.push(other),
        }
    }
    if !kept.is_empty()
        && let Err(error) = jobs::send(inner, connection, &mut kept).await
    {
        return Err((error, kept.into_iter().map(Command::Keep).chain(others).collect()));
    }
    let batch = Batch::of(others, &mut inner.state(), &inner.instance);
    if batch.is_empty() {
        return Ok(());
    }
    let sent = Instant::now();
    let response = match call(connection, session, &batch.columns).await {
        Ok(response) => response,
        Err(error) => return Err((error, batch.into_commands(&mut inner.state()))),
    };
    if !batch.confirmations.is_empty() {
        batch.confirm(&response.granted());
    }
    let released = inner.apply_response(&response, (session, Some(sent)));
    for release in batch.releases {
        let lock = (&release.lock_id, &release.requester);
        let is_released = released.contains(&release.lock_id);
        let is_done = inner.step(|it| it.client.released(lock, is_released, release.is_resent));
        if let Some(reply) = release.reply {
            reply.send(Ok(is_done));
        }
    }
    Ok(())
}

/// Runs the commands. A single command uses a specialized function, which is cheaper for the
/// server.
async fn call(connection: &Connection, session: i64, c: &Columns) -> Result<Response, QueryError> {
    match (&c.releases[..], &c.cancels[..], &c.waits[..]) {
        ([lock_id], [], []) => {
            let (resource, holder) = (&c.release_resources[0], &c.release_holders[0]);
            let parameters: [&(dyn ToSql + Sync); 4] = [&session, lock_id, resource, holder];
            connection.query_prepared(RELEASE, &parameters).await.map(Response::Array)
        }
        ([], [], [wait]) if !c.are_resent[0] => {
            let parameters: [&(dyn ToSql + Sync); 10] = [
                &session,
                wait,
                &c.resources[0],
                &c.modes[0],
                &c.requesters[0],
                &c.coordinations[0],
                &c.timeouts[0],
                &c.leases[0],
                &c.start_times[0],
                &c.are_protected[0],
            ];
            connection.query_prepared(ACQUIRE, &parameters).await.map(Response::Array)
        }
        _ => {
            let parameters: [&(dyn ToSql + Sync); 17] = [
                &session,
                &c.releases,
                &c.release_resources,
                &c.release_holders,
                &c.cancels,
                &c.cancel_resources,
                &c.waits,
                &c.resources,
                &c.modes,
                &c.requesters,
                &c.coordinations,
                &c.timeouts,
                &c.leases,
                &c.start_times,
                &c.are_protected,
                &c.are_fast,
                &c.are_resent,
            ];
            connection.query_prepared(BATCH, &parameters).await.map(Response::Table)
        }
    }
}

impl Inner {
    /// Fails commands that have been queued for too long.
    pub(super) fn fail_expired(&self) {
        let until = Instant::now();
        let longest = self.options.session_timeout;
        let is_expired =
            |command: &Command| command.began().is_some_and(|at| until - at >= longest);
        self.fail(self.queue.take_all(is_expired));
    }

    /// Fails commands with the most recent error.
    pub(super) fn fail(&self, commands: Vec<Command>) {
        if commands.is_empty() {
            return;
        }
        let error = self.state().client.unavailable();
        for command in commands {
            // Reconciliation releases the locks that are forgotten here.
            match &command {
                Command::Release(release) => {
                    self.step(|it| it.client.forget(&release.lock_id, &release.requester));
                }
                Command::Query(Query { kind: QueryKind::ReleaseAll(requester, ..), .. }) => {
                    self.forget_released(requester, &HashSet::new());
                }
                _ => {}
            }
            command.fail(error.clone());
        }
    }
}
