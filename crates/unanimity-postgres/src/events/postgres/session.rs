//! This process's session, which claims lines, stores reports, receives notifications and sends
//! heartbeats.
//!
//! A broken connection is replaced, and the session resumes if its row still exists. Other
//! processes terminate a session whose heartbeat has not advanced for [`DISCONNECTED_MAX`] if its
//! connection is gone, or for [`LEASE`] if it is still connected. Invariant: if a broken connection
//! is not replaced in time, members stop handling their claimed events before other processes can
//! claim them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::poll;
use super::request;
use super::shared::{self, Connection, QueryError, SharedBus, connect};
use super::wakeups::KINDS;
use crate::base::sync::lock;
use crate::db::postgres::NEW_SESSION_ID;
use crate::db::postgres::Statement;
use crate::events::member::Member;
use crate::events::request::BusQueue;
use crate::protocol::retry::Backoff;

const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// How often the session sends a heartbeat, and checks other sessions.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A disconnected session expires after this time.
const DISCONNECTED_MAX: Duration = Duration::from_secs(2);
/// The same limit as this process applies it to its own session, less a margin for network delay.
const OWN_DISCONNECTED_MAX: Duration = Duration::from_millis(1_500);
/// A connected session expires after this time without a heartbeat. It is longer than the
/// connection's timeout.
const LEASE: Duration = Duration::from_secs(15);
/// The maximum delay if a notification is lost.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between two searches for expired events.
const RETAIN_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// At this interval between events, the search still keeps up with `kept_max`.
const EVENT_INTERVAL: Duration = Duration::from_micros(100);
/// Limits the number of expired events that are deleted per heartbeat.
const RETAIN_BATCHES: usize = 5;
const RETAIN_BATCH: i32 = 2_000;

const HEARTBEAT: &str =
    "UPDATE bus_sessions SET beat = beat + 1 WHERE session_id = $1 RETURNING beat";
/// The lock is released at the end of the statement. A delayed claim can arrive after its session
/// has ended, so an owner without a session is listed as a disconnected session.
const OTHERS: &str = "SELECT session_id, beat, pg_try_advisory_xact_lock(\
     hashtextextended('unanimity_bus_session ' || session_id, 0)) \
     FROM bus_sessions WHERE session_id <> $1 \
     UNION ALL SELECT DISTINCT owner, 0::bigint, true FROM bus_lines \
     WHERE owner IS NOT NULL AND owner NOT IN (SELECT session_id FROM bus_sessions)";
const END: &str = "SELECT unanimity_bus_end($1, $2)";
const RECONCILE: &str = "SELECT * FROM unanimity_bus_reconcile($1, $2, $3)";
const RETAIN: &str = "SELECT unanimity_bus_retain($1, $2, $3, $4)";

/// The session, which can outlive a connection.
struct Session {
    inner: Arc<SharedBus>,
    id: Option<i64>,
    last_contact: Instant,
    has_released: bool,
    /// The position at which retention resumes.
    cursor: i64,
    retain_at: Instant,
}

/// The state of one connection.
struct Heartbeat {
    sent_at: Option<Instant>,
    polled_at: Instant,
    /// The heartbeat counter of each other session, and when it last changed.
    others: HashMap<i64, (i64, Instant)>,
}

/// Runs until the bus is closed.
pub(super) async fn run(inner: Arc<SharedBus>) {
    let mut session = Session {
        inner: inner.clone(),
        id: None,
        last_contact: Instant::now(),
        has_released: false,
        cursor: 0,
        retain_at: Instant::now(),
    };
    let mut delays = Backoff::doubling(BACKOFF_MIN, BACKOFF_MAX);
    loop {
        let began = Instant::now();
        match session.serve_connection().await {
            Ok(()) => return,
            Err(error) => inner.connection_failed(error),
        }
        if began.elapsed() > BACKOFF_MAX {
            delays.reset();
        }
        if tokio::time::timeout(delays.advance(), inner.closing()).await.is_ok() {
            return;
        }
        session.release_if_expired();
    }
}

impl Session {
    /// Serves one connection. Returns `Ok` when the bus is closed.
    async fn serve_connection(&mut self) -> Result<(), QueryError> {
        let inner = self.inner.clone();
        let mut connection = self.open().await?;
        let id = self.establish(&connection).await?;
        connection.listen(KINDS).await?;
        connection.listen("unanimity_bus").await?;
        let statement = connection.prepare(poll::POLL).await?;
        inner.connection_succeeded();
        // Poll once, for events that were published before `LISTEN`.
        inner.wake();
        let mut heartbeat =
            Heartbeat { sent_at: None, polled_at: Instant::now(), others: HashMap::new() };
        loop {
            self.run_due(&mut connection, &statement, id, &mut heartbeat).await?;
            let beat_at = heartbeat.sent_at.unwrap_or_else(Instant::now) + HEARTBEAT_INTERVAL;
            let due_at = lock(&inner.wakeups).poll_at().map_or(beat_at, |at| at.min(beat_at));
            tokio::select! {
                () = inner.work_ready.notified() => {}
                () = tokio::time::sleep_until(due_at.into()) => {}
                () = inner.closing() => {
                    self.serve_requests(&connection, id).await?;
                    return connection.query(END, &[&id, &false]).await.map(|_| ());
                }
            }
        }
    }

    /// Opens a connection. Releases all claims if that takes too long.
    async fn open(&mut self) -> Result<shared::Session, QueryError> {
        let inner = self.inner.clone();
        let opening = connect(&inner);
        tokio::pin!(opening);
        loop {
            tokio::select! {
                connection = &mut opening => return connection,
                () = tokio::time::sleep(BACKOFF_MAX) => {
                    self.release_if_expired();
                    inner.fail_expired();
                }
                () = inner.closing() => {
                    return Err(QueryError::Unavailable("it is closed".to_owned()));
                }
            }
        }
    }

    /// Runs the heartbeat, poll and requests that are due.
    async fn run_due(
        &mut self,
        connection: &mut shared::Session,
        statement: &Statement,
        id: i64,
        heartbeat: &mut Heartbeat,
    ) -> Result<(), QueryError> {
        let inner = self.inner.clone();
        if heartbeat.sent_at.is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL) {
            heartbeat.sent_at = Some(Instant::now());
            connection.hold(&format!("unanimity_bus_session {id}")).await?;
            self.send_heartbeat(connection, id, heartbeat).await?;
        }
        let is_woken = inner.take_woken();
        let is_due = heartbeat.polled_at.elapsed() >= POLL_INTERVAL
            || lock(&inner.wakeups).poll_at().is_some_and(|at| at <= Instant::now());
        if is_woken || is_due {
            heartbeat.polled_at = Instant::now();
            poll::take(&inner, connection, statement, id).await?;
            self.last_contact = Instant::now();
        }
        self.serve_requests(connection, id).await
    }

    async fn serve_requests(&mut self, connection: &Connection, id: i64) -> Result<(), QueryError> {
        while let Some(pending) = self.inner.take_request() {
            request::answer(&self.inner, connection, id, pending).await?;
        }
        Ok(())
    }

    /// Releases all claims if the session has been disconnected for too long.
    fn release_if_expired(&mut self) {
        if !self.has_released && self.last_contact.elapsed() >= OWN_DISCONNECTED_MAX {
            self.has_released = true;
            for member in self.inner.members() {
                member.claims().release_all();
            }
        }
    }

    /// Resumes the session, or starts a new one. Returns its id.
    async fn establish(&mut self, connection: &Connection) -> Result<i64, QueryError> {
        self.release_if_expired();
        if let Some(id) = self.id
            && !connection.query(HEARTBEAT, &[&id]).await?.is_empty()
        {
            self.reconcile(connection, id).await?;
            self.last_contact = Instant::now();
            self.has_released = false;
            return Ok(id);
        }
        let begin = format!(
            "INSERT INTO bus_sessions (session_id) OVERRIDING SYSTEM VALUE \
             VALUES ({NEW_SESSION_ID}) RETURNING session_id"
        );
        let rows = connection.query(&begin, &[]).await?;
        let missing = || QueryError::Unavailable("the server did not create a session".to_owned());
        let id: i64 = rows.first().ok_or_else(missing)?.get(0);
        for member in self.inner.members() {
            // The old session's claims have been released and its private groups deleted. If a
            // backup was restored, other groups may be missing too.
            self.recreate_group(connection, id, &member).await?;
        }
        self.id = Some(id);
        self.last_contact = Instant::now();
        self.has_released = false;
        Ok(id)
    }

    /// Recreates a member's group if it is missing, starting after the events that it has already
    /// handled.
    async fn recreate_group(
        &self,
        connection: &Connection,
        id: i64,
        member: &Member,
    ) -> Result<(), QueryError> {
        let held = member.claims().streams();
        member.claims().lost(&held);
        let subscription = (member.name.as_deref(), member.kind.as_deref());
        let group =
            request::join(&self.inner, connection, id, subscription, member.ack_floor()).await?;
        member.set_group(group);
        Ok(())
    }

    /// Records each group's progress, and recreates groups that were removed.
    async fn check_groups(&self, connection: &Connection, id: i64) -> Result<(), QueryError> {
        let members = self.inner.members();
        let groups: Vec<i64> = members.iter().map(|member| member.group()).collect();
        let ack_floors = request::ack_floors(connection, id, &groups).await?;
        for member in members {
            match ack_floors.get(&member.group()) {
                Some(ack_floor) => member.set_ack_floor(*ack_floor),
                None => {
                    tracing::warn!(
                        group = member.name,
                        "the subscription's group was removed; recreating it"
                    );
                    self.recreate_group(connection, id, &member).await?;
                }
            }
        }
        Ok(())
    }

    /// Drops the claims that the server no longer records for this session.
    async fn reconcile(&self, connection: &Connection, id: i64) -> Result<(), QueryError> {
        let (mut groups, mut streams) = (Vec::new(), Vec::new());
        for member in self.inner.members() {
            for stream in member.claims().streams() {
                groups.push(member.group());
                streams.push(stream);
            }
        }
        let rows = connection.query(RECONCILE, &[&id, &groups, &streams]).await?;
        let claimed: Vec<(i64, &str)> = rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        for member in self.inner.members() {
            let mut claims = member.claims();
            let mut lost = claims.streams();
            lost.retain(|stream| !claimed.contains(&(member.group(), stream.as_str())));
            claims.lost(&lost);
        }
        Ok(())
    }

    /// Sends a heartbeat, terminates dead sessions, and deletes expired events.
    async fn send_heartbeat(
        &mut self,
        connection: &Connection,
        id: i64,
        heartbeat: &mut Heartbeat,
    ) -> Result<(), QueryError> {
        if connection.query(HEARTBEAT, &[&id]).await?.is_empty() {
            let message = "its session was terminated by another process".to_owned();
            return Err(QueryError::Unavailable(message));
        }
        self.last_contact = Instant::now();
        let rows = connection.query(OTHERS, &[&id]).await?;
        let mut seen = HashMap::new();
        for row in &rows {
            let (other, beat, is_disconnected): (i64, i64, bool) =
                (row.get(0), row.get(1), row.get(2));
            let since = match heartbeat.others.get(&other) {
                Some((before, since)) if *before == beat => *since,
                _ => Instant::now(),
            };
            let silence_max = if is_disconnected { DISCONNECTED_MAX } else { LEASE };
            if since.elapsed() >= silence_max {
                connection.query(END, &[&other, &true]).await?;
            } else {
                seen.insert(other, (beat, since));
            }
        }
        lock(&self.inner.wakeups).set_others(id, seen.keys().copied());
        heartbeat.others = seen;
        self.check_groups(connection, id).await?;
        for _ in 0..RETAIN_BATCHES {
            if self.cursor == 0 && Instant::now() < self.retain_at {
                break;
            }
            self.retain(connection).await?;
        }
        Ok(())
    }

    async fn retain(&mut self, connection: &Connection) -> Result<(), QueryError> {
        let options = self.inner.options;
        let kept_us = i64::try_from(options.kept_for.as_micros()).unwrap_or(i64::MAX);
        let kept_max = i64::try_from(options.kept_max).unwrap_or(i64::MAX);
        let parameters: [&(dyn tokio_postgres::types::ToSql + Sync); 4] =
            [&self.cursor, &kept_us, &kept_max, &RETAIN_BATCH];
        let rows = connection.query(RETAIN, &parameters).await?;
        // The result is `NULL` if another process is already deleting events.
        self.cursor = rows.first().and_then(|row| row.get(0)).unwrap_or(0);
        let until_full = EVENT_INTERVAL * u32::try_from(options.kept_max).unwrap_or(u32::MAX);
        let interval = (options.kept_for / 10).min(until_full);
        self.retain_at =
            Instant::now() + interval.clamp(HEARTBEAT_INTERVAL / 2, RETAIN_INTERVAL_MAX);
        Ok(())
    }
}
