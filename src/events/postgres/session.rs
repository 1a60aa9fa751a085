//! The session of this process: it claims lines, stores reports, receives notifications, and sends
//! heartbeats.
//!
//! A broken connection is replaced, and the session continues if its row still exists. Other
//! processes end a session if its connection is gone and its heartbeat stands still for
//! [`DISCONNECTED_MAX`], or if only the heartbeat stands still for [`LEASE`]. Invariant: if a
//! broken connection is not replaced in time, members stop handling claimed events before others
//! can claim them.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_postgres::Statement;

use super::connection::{Connection, QueryError, connect};
use super::poll;
use super::request;
use super::shared::SharedBus;
use crate::db::postgres::migration::{LATE_GROUPS, PendingAddition};
use crate::events::member::Member;

const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// How often the session sends a heartbeat, checks other sessions, and deletes old events.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// A session without a connection ends after this time.
const DISCONNECTED_MAX: Duration = Duration::from_secs(2);
/// The same limit for this process's own session, with a margin for the network.
const OWN_DISCONNECTED_MAX: Duration = Duration::from_millis(1_500);
/// A session with a connection ends after this time, which is longer than the connection's timeout.
const LEASE: Duration = Duration::from_secs(15);
/// Bounds the delay after a lost notification.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the old events that are deleted with each heartbeat.
const RETAIN_BATCHES: usize = 5;
const RETAIN_BATCH: i32 = 2_000;

const BEGIN: &str = "INSERT INTO bus_sessions DEFAULT VALUES RETURNING session_id";
const HEARTBEAT: &str =
    "UPDATE bus_sessions SET beat = beat + 1 WHERE session_id = $1 RETURNING beat";
const LOCK: &str = "SELECT pg_try_advisory_lock(\
     hashtextextended('unanimity_bus_session ' || $1::bigint, 0))";
/// The lock is released at the end of the statement.
const OTHERS: &str = "SELECT session_id, beat, pg_try_advisory_xact_lock(\
     hashtextextended('unanimity_bus_session ' || session_id, 0)) \
     FROM bus_sessions WHERE session_id <> $1";
const END: &str = "SELECT unanimity_bus_end($1, $2)";
const RECONCILE: &str = "SELECT * FROM unanimity_bus_reconcile($1, $2, $3)";
const RETAIN: &str = "SELECT unanimity_bus_retain($1, $2, $3, $4)";

/// The session, which may outlast a connection.
struct Session {
    inner: Arc<SharedBus>,
    id: Option<i64>,
    last_contact: Instant,
    has_released: bool,
    /// Where retention continues.
    cursor: i64,
    /// What makes new groups begin with earlier events.
    late_groups: PendingAddition,
}

/// The state of one connection.
struct Heartbeat {
    is_locked: bool,
    sent_at: Option<Instant>,
    polled_at: Instant,
    /// The heartbeats of other sessions, and when they last changed.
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
        late_groups: PendingAddition::new(&LATE_GROUPS),
    };
    let mut backoff = BACKOFF_MIN;
    loop {
        let began = Instant::now();
        match session.serve_connection().await {
            Ok(()) => return,
            Err(error) => inner.connection_failed(error),
        }
        if began.elapsed() > BACKOFF_MAX {
            backoff = BACKOFF_MIN;
        }
        tokio::select! {
            () = tokio::time::sleep(backoff) => {}
            () = inner.closing() => return,
        }
        session.release_if_expired();
        backoff = (backoff * 2).min(BACKOFF_MAX);
    }
}

impl Session {
    /// Serves one connection. Returns `Ok` when the bus is closed.
    async fn serve_connection(&mut self) -> Result<(), QueryError> {
        let inner = self.inner.clone();
        let connection = self.open().await?;
        self.add_late_groups(&connection).await?;
        let id = self.establish(&connection).await?;
        connection.batch_execute("LISTEN unanimity_bus").await?;
        let statement = connection.prepare(poll::POLL).await?;
        inner.connection_works();
        // Polls for events that were published before `LISTEN`.
        inner.wake();
        let mut heartbeat = Heartbeat {
            is_locked: false,
            sent_at: None,
            polled_at: Instant::now(),
            others: HashMap::new(),
        };
        loop {
            self.run_due(&connection, &statement, id, &mut heartbeat).await?;
            tokio::select! {
                () = inner.work_ready.notified() => {}
                () = tokio::time::sleep(HEARTBEAT_INTERVAL) => {}
                () = inner.closing() => {
                    self.answer_requests(&connection, id).await?;
                    return connection.query(END, &[&id, &false]).await.map(|_| ());
                }
            }
        }
    }

    /// Changes the tables of an older release, if a try is due.
    async fn add_late_groups(&mut self, connection: &Connection) -> Result<(), QueryError> {
        let added = self.late_groups.poll(&connection.client, &self.inner.server.label).await;
        added.map(drop).map_err(|error| QueryError::Unavailable(error.to_string()))
    }

    /// Opens a connection. Releases all claims if that takes too long.
    async fn open(&mut self) -> Result<Connection, QueryError> {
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

    /// Does what is due.
    async fn run_due(
        &mut self,
        connection: &Connection,
        statement: &Statement,
        id: i64,
        heartbeat: &mut Heartbeat,
    ) -> Result<(), QueryError> {
        let inner = self.inner.clone();
        if heartbeat.sent_at.is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL) {
            heartbeat.sent_at = Some(Instant::now());
            self.send_heartbeat(connection, id, heartbeat).await?;
        }
        let is_woken = inner.take_woken();
        let is_due = heartbeat.polled_at.elapsed() >= POLL_INTERVAL;
        if is_woken || is_due {
            heartbeat.polled_at = Instant::now();
            poll::take(&inner, connection, statement, id).await?;
            self.last_contact = Instant::now();
        }
        self.answer_requests(connection, id).await
    }

    async fn answer_requests(
        &mut self,
        connection: &Connection,
        id: i64,
    ) -> Result<(), QueryError> {
        while let Some(pending) = self.inner.take_request() {
            request::answer(&self.inner, connection, id, pending).await?;
        }
        Ok(())
    }

    /// Releases all claims after too long without a connection.
    fn release_if_expired(&mut self) {
        if !self.has_released && self.last_contact.elapsed() >= OWN_DISCONNECTED_MAX {
            self.has_released = true;
            for member in self.inner.members() {
                member.claims().release_all();
            }
        }
    }

    /// Continues the session, or begins a new one. Returns its id.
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
        let rows = connection.query(BEGIN, &[]).await?;
        let missing = || QueryError::Unavailable("it began no session".to_owned());
        let id: i64 = rows.first().ok_or_else(missing)?.get(0);
        for member in self.inner.members() {
            // The old session's claims are free and its own groups deleted. After a restored
            // backup, other groups may be missing too.
            self.recreate_group(connection, id, &member).await?;
        }
        self.id = Some(id);
        self.last_contact = Instant::now();
        self.has_released = false;
        Ok(id)
    }

    /// Creates a member's group if it is missing, behind the events that it has handled.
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

    /// Records how far groups have come, and creates removed groups again.
    async fn check_groups(&self, connection: &Connection, id: i64) -> Result<(), QueryError> {
        let members = self.inner.members();
        let groups: Vec<i64> = members.iter().map(|member| member.group()).collect();
        let ack_floors = request::ack_floors(connection, id, &groups).await?;
        for member in members {
            match ack_floors.get(&member.group()) {
                Some(ack_floor) => member.set_ack_floor(*ack_floor),
                None => {
                    tracing::warn!(group = member.name, "its group was removed, and is made anew");
                    self.recreate_group(connection, id, &member).await?;
                }
            }
        }
        Ok(())
    }

    /// Drops claims that the server no longer has.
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

    /// Sends a heartbeat, ends dead sessions, and deletes old events.
    async fn send_heartbeat(
        &mut self,
        connection: &Connection,
        id: i64,
        heartbeat: &mut Heartbeat,
    ) -> Result<(), QueryError> {
        if !heartbeat.is_locked {
            // The server may not have noticed yet that the previous connection is gone.
            let rows = connection.query(LOCK, &[&id]).await?;
            heartbeat.is_locked = rows.first().is_some_and(|row| row.get(0));
        }
        if connection.query(HEARTBEAT, &[&id]).await?.is_empty() {
            let message = "its session was ended by another process".to_owned();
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
        heartbeat.others = seen;
        self.check_groups(connection, id).await?;
        self.add_late_groups(connection).await?;
        for _ in 0..RETAIN_BATCHES {
            self.retain(connection).await?;
            if self.cursor == 0 {
                break;
            }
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
        // `NULL` if another process deletes events now.
        self.cursor = rows.first().and_then(|row| row.get(0)).unwrap_or(0);
        Ok(())
    }
}
