//! Tracks the processes that have the journal open: sends this process's heartbeat, and detects
//! dead processes.
//!
//! Each instance has a row with its heartbeat, and a connection that holds an advisory lock.
//! Ownership is recorded in each coordination's row, so it outlives a connection. An instance that
//! loses its connection reacquires its lock, and the database rejects its writes to coordinations
//! that others have adopted since.
//!
//! Behind a pooler in transaction mode, an instance cannot hold the lock. It dates its heartbeats
//! ahead instead, so that it gets as much time as one that holds its lock.
//!
//! Invariants: an instance on this machine is considered dead as soon as its process exits; an
//! instance that may only have lost its connection gets a grace period; an instance without a row
//! is dead.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use tokio::time::{sleep_until, timeout};

use super::error::{Connection, Result, Session, StorageError};
use super::horizon::Watch;
use super::shared::{HealthSource, Inner};
use super::table::get;
use super::values::Timestamptz;
use crate::db::process;
use crate::journal::OwnerState;
use crate::model::ids::InstanceId;
use crate::model::time::Timestamp;

const RETRY_WAIT: Duration = Duration::from_millis(100);
/// The timeout for deleting this instance's row on shutdown. If that fails, other instances detect
/// the exit a little later.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The server's start time counts as a heartbeat, because no instance could have sent one earlier.
/// `pg_locks` splits a key into two columns. It is expensive to read, so it is skipped if the last
/// heartbeat is less than $2 microseconds old.
const INSTANCES: &str = "WITH held AS MATERIALIZED (SELECT l.classid, l.objid FROM pg_locks l \
         WHERE l.locktype = 'advisory' AND l.granted AND l.objsubid = 1 AND l.database = \
             (SELECT d.oid FROM pg_database d WHERE d.datname = current_database())) \
     SELECT i.instance_id, i.machine, i.process, \
     (extract(epoch FROM clock_timestamp() - greatest(i.heartbeat_at, pg_postmaster_start_time())) \
         * 1000000)::bigint, \
     i.heartbeat_at > clock_timestamp() - $2::bigint * interval '1 microsecond' \
         OR EXISTS (SELECT FROM held h WHERE h.classid = ((i.lock_key >> 32) & 4294967295)::oid \
             AND h.objid = (i.lock_key & 4294967295)::oid), \
     (extract(epoch FROM i.heartbeat_at) * 1000000)::bigint \
     FROM journal_instances i WHERE $1::text[] IS NULL OR i.instance_id = ANY($1::text[]) \
     ORDER BY i.started_at";

/// Also returns whether another instance may be alive, and the server's time.
const HEARTBEAT: &str = "INSERT INTO journal_instances \
     (instance_id, lock_key, machine, process, heartbeat_at) \
     VALUES ($1::text, hashtextextended('unanimity journal ' || $1::text, 0), $2, $3, \
         clock_timestamp() + make_interval(secs => $4)) \
     ON CONFLICT (instance_id) DO UPDATE SET heartbeat_at = excluded.heartbeat_at \
     RETURNING EXISTS (SELECT FROM journal_instances WHERE instance_id <> $1::text \
         AND heartbeat_at > clock_timestamp() - interval '1 minute'), clock_timestamp()";

const LEAVE: &str = "DELETE FROM journal_instances WHERE instance_id = $1";

/// Deletes rows of dead instances that own nothing. A live instance re-inserts its row at the next
/// heartbeat.
const DELETE_DEAD: &str = "DELETE FROM journal_instances i WHERE i.instance_id = ANY($1::text[]) \
     AND i.heartbeat_at < clock_timestamp() - interval '1 minute' \
     AND NOT EXISTS (SELECT FROM coordination_transactions t WHERE t.owner = i.instance_id \
         AND t.completed_at IS NULL)";

/// The instances that have a row.
pub(crate) struct Instances {
    /// The live instances, starting with this one.
    pub(crate) alive: Vec<InstanceId>,
    pub(crate) dead: Vec<InstanceId>,
    /// The operating-system process of each instance, for display.
    pub(crate) processes: HashMap<InstanceId, String>,
    /// The latest time until which each other live instance counts as such without a heartbeat.
    pub(crate) leases: HashMap<InstanceId, Timestamp>,
}

/// Opens the connection that holds this instance's lock, and writes its row.
pub(crate) async fn join(inner: &Inner) -> Result<Session> {
    let mut session = inner.connect_to_listen().await?;
    keep_alive(inner, &mut session).await?;
    Ok(session)
}

/// Sends heartbeats and notifications until the writer exits, then deletes this instance's row.
pub(crate) async fn run(inner: &Inner, joined: Session) {
    let mut watch = Watch::new();
    let (mut connection, channel) = (Some(joined), inner.channel());
    let mut ended = inner.has_writer_exited.subscribe();
    let mut beat_at = Instant::now();
    let mut renewed_at = beat_at;
    loop {
        let wait = if connection.is_some() { inner.options.heartbeat } else { RETRY_WAIT };
        let is_due = tokio::select! {
            biased;
            _ = ended.wait_for(|ended| *ended) => break,
            () = sleep_until((beat_at + wait).into()) => true,
            () = inner.outbox.wait(), if connection.is_some() => false,
        };
        if let Some(session) = connection.as_ref().filter(|_| !is_due) {
            inner.polls.expect_response();
            if let Err(error) = inner.outbox.send(session, &channel).await {
                tracing::debug!(error = %error.at(inner.label()), "cannot notify other processes");
                connection.take_if(|_| matches!(error, StorageError::NoResponse(_)));
            }
            continue;
        }
        let renewed = match &mut connection {
            Some(connection) => {
                let kept = keep_alive(inner, connection).await;
                if kept.is_ok() {
                    watch.poll(connection, inner.label()).await;
                }
                kept
            }
            None => join(inner).await.map(|again| {
                inner.set_reconnected();
                connection = Some(again);
            }),
        };
        beat_at = Instant::now();
        match renewed {
            Ok(()) => {
                renewed_at = beat_at;
                inner.silence.end();
                inner.report_health(HealthSource::Heartbeat, None);
            }
            // The table is locked, as by REINDEX. The shared connection waits only briefly.
            Err(StorageError::Locked(_))
                if renewed_at.elapsed() < inner.options.heartbeat_timeout => {}
            Err(error) => {
                let error = error.at(inner.label());
                tracing::debug!(%error, "heartbeat failed");
                // Report only if reconnecting also fails, since a new connection may work
                // immediately.
                if connection.take().is_none() {
                    inner.report_health(HealthSource::Heartbeat, Some(error));
                }
            }
        }
    }
    if let Some(connection) = connection {
        // Other errors are ignored: even if the row remains, the lock is released with the
        // connection, so other instances see this one as dead.
        let leave = async {
            if let Err(error) = inner.outbox.send(&connection, &channel).await {
                tracing::debug!(error = %error.at(inner.label()), "cannot notify other processes");
            }
            connection.query(LEAVE, &[&inner.own.as_str()]).await
        };
        let _ = timeout(LEAVE_TIMEOUT, leave).await;
    }
}

async fn keep_alive(inner: &Inner, session: &mut Session) -> Result<()> {
    if session.client.is_closed() {
        return Err(StorageError::Unavailable("the connection was closed".to_owned()));
    }
    // Take the lock first, so that other instances never see the row without the lock.
    session.hold(&format!("unanimity journal {}", inner.own)).await?;
    let (machine, process) = (process::machine(), process::process());
    let ahead = inner.takeover_delay().saturating_sub(inner.options.grace).as_secs_f64();
    let (own, sent_at) = (inner.own.as_str(), Instant::now());
    let rows = session.query_prepared(HEARTBEAT, &[&own, &machine, &process, &ahead]).await?;
    inner.outbox.peers.found(super::table::first(&rows)?);
    for row in &rows {
        inner.deadlines.note_heartbeat(get::<Timestamptz>(row, 1)?.0, sent_at);
    }
    Ok(())
}

/// Deletes the rows of instances that died long ago and own nothing.
pub(crate) async fn delete_dead(connection: &Connection, dead: &[InstanceId]) -> Result<()> {
    if dead.is_empty() {
        return Ok(());
    }
    let ids: Vec<&str> = dead.iter().map(InstanceId::as_str).collect();
    connection.query(DELETE_DEAD, &[&ids]).await.map(drop)
}

/// The state of each of these other instances. One without a row is dead.
pub(crate) async fn states(
    connection: &Connection,
    inner: &Inner,
    ids: &[InstanceId],
) -> Result<Vec<OwnerState>> {
    let named: Vec<String> = ids.iter().map(ToString::to_string).collect();
    let leases = list(connection, inner, Some(&named)).await?.leases;
    Ok(ids
        .iter()
        .map(|id| leases.get(id).copied().map_or(OwnerState::Dead, OwnerState::Leased))
        .collect())
}

/// Classifies the named instances, or all instances, as live or dead.
pub(crate) async fn list(
    connection: &Connection,
    inner: &Inner,
    named: Option<&[String]>,
) -> Result<Instances> {
    let machine = process::machine();
    let options = &inner.options;
    // If this instance lost its connection, others probably did too, and need as long to reconnect.
    let has_reconnected =
        inner.reconnected_at().is_some_and(|at| at + options.grace > Instant::now());
    let (alive, dead) = (vec![inner.own.clone()], Vec::new());
    let mut instances =
        Instances { alive, dead, processes: HashMap::new(), leases: HashMap::new() };
    let fresh = i64::try_from(options.grace.min(options.heartbeat_timeout).as_micros() / 2);
    let fresh = fresh.unwrap_or(i64::MAX);
    for row in connection.query_by_key(INSTANCES, &[&named, &fresh]).await? {
        let id = InstanceId::new(get(&row, 0)?)
            .map_err(|error| StorageError::Corrupt(format!("journal_instances: {error}")))?;
        if id == inner.own {
            continue;
        }
        let is_here = !machine.is_empty() && get::<&str>(&row, 1)? == machine;
        let silent = Duration::from_micros(u64::try_from(get::<i64>(&row, 3)?).unwrap_or(0));
        let is_locked: bool = get(&row, 4)?;
        let has_ended = is_here && process::has_ended(get(&row, 2)?);
        let is_in_time = if is_locked {
            silent < options.heartbeat_timeout
        } else {
            silent < options.grace || has_reconnected
        };
        if let Some(process) = process::label(get(&row, 2)?, is_here) {
            instances.processes.insert(id.clone(), process);
        }
        let is_alive = is_in_time && !has_ended;
        if is_alive {
            let until = Timestamp(get(&row, 5)?) + options.heartbeat_timeout;
            instances.leases.insert(id.clone(), until);
        }
        let list = if is_alive { &mut instances.alive } else { &mut instances.dead };
        list.push(id);
    }
    Ok(instances)
}
