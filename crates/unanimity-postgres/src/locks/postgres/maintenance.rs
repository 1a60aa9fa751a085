//! Cleans up dead sessions and expired leases, and detects deadlocks.
//!
//! Every manager does this while one of its requests is waiting or its engines have orphaned locks,
//! and occasionally otherwise. A new wait is first checked on its own. All queues are read only if
//! another requester is waiting for the new waiter elsewhere.
//!
//! Invariants: only one detector runs at a time, and it sees what the previous one rejected, so
//! each cycle has one victim. A session is ended immediately only if its process is known to have
//! exited, and otherwise when its heartbeat is stale.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use super::command::{journal_tag, timestamp};
use super::connection::{Connection, QueryError, connect};
use super::kept::orphans;
use super::shared::Inner;
use super::{query, response};
use crate::db::postgres::Demand;
use crate::db::process;
use crate::locks::client::Wire;
use crate::locks::pace::Pace;
use crate::locks::{Deadlock, LockId, OrphanedLocks, RequesterId};
use crate::protocol::lock_table::owners::by_names;

/// Coalesces a burst of new waits into one search.
const BATCH_DELAY: Duration = Duration::from_millis(10);
/// That delay grows to this limit while waits keep beginning, and none may close a cycle.
const BATCH_DELAY_MAX: Duration = Duration::from_millis(80);
/// The maximum number of cycles that one search resolves.
const CYCLES_MAX: usize = 64;

const OTHER_SESSIONS: &str =
    "SELECT session_id, process FROM lock_sessions WHERE machine = $1 AND session_id <> $2";
const SWEEP: &str = "SELECT * FROM unanimity_lock_sweep($1, $2, $3)";
const ORPHANED: &str = "SELECT holder_id, split_part(wait_id, '@', 2), lock_id \
     FROM distributed_locks WHERE session_id = 0 \
     UNION ALL SELECT requester_id, split_part(wait_id, '@', 2), wait_id \
     FROM lock_wait_queue WHERE session_id = 0";
const REFUSE: &str = "SELECT * FROM unanimity_lock_refuse($1, $2, $3, $4)";
const REFUSE_WAITS: &str = "SELECT * FROM unanimity_lock_refuse_waits($1, $2, $3, $4)";
const DETECT: &str = "SELECT pg_advisory_xact_lock(hashtextextended('unanimity_lock_detect', 0))";
const MAY_CLOSE_CYCLE: &str = "SELECT unanimity_lock_may_close_circle($1)";
/// After a full search, the next one is delayed by this multiple of its duration.
const PAUSE_FACTOR: u32 = 20;
const NEXT_LEASE: &str = "SELECT ceil(extract(epoch FROM min(expires_at) - clock_timestamp()) \
     * 1000)::bigint FROM distributed_locks WHERE expires_at < '9999-12-31 00:00:00+00'";

/// When each task last ran.
struct Schedule {
    swept: Option<Instant>,
    swept_fully: Option<Instant>,
    detected: Option<Instant>,
    pace: Pace,
    /// The pause that the last search has earned.
    search_pause: Duration,
    batch_delay: Duration,
}

fn is_due(last: Option<Instant>, every: Duration) -> bool {
    last.is_none_or(|last| last.elapsed() >= every)
}

/// Runs until the manager's tasks are stopped.
pub(super) async fn run(inner: Arc<Inner>) {
    let demand = Demand::default();
    let mut own: Option<Arc<Connection>> = None;
    let mut schedule = Schedule {
        swept: None,
        swept_fully: None,
        detected: None,
        pace: Pace::new(PAUSE_FACTOR),
        search_pause: Duration::ZERO,
        batch_delay: BATCH_DELAY,
    };
    let mut pause = BATCH_DELAY;
    while !inner.is_stopping() {
        // The delay counts from the previous pass, so that a wait after a quiet time has the least.
        let earliest = Instant::now() + schedule.batch_delay.min(pause);
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = inner.wait_began.notified() => {
                tokio::time::sleep_until(earliest.max(Instant::now() + BATCH_DELAY).into()).await;
            }
            () = inner.stopping() => return,
        }
        pause = inner.options.detection_interval;
        let Some(session) = inner.session_id() else { continue };
        let is_needed = demand.is_high() || inner.state().client.has_waiting();
        own = own.filter(|connection| is_needed && !connection.client.is_closed());
        if own.is_none() && demand.is_high() {
            own = demand.connect(connect(&inner)).await.map(Arc::new);
        }
        let Some(open) = own.clone().or_else(|| inner.session_connection()) else { continue };
        let began = Instant::now();
        let done = run_due(&inner, &open, session, &mut schedule).await;
        demand.record(1, began);
        match done {
            Ok(next) => pause = next,
            Err(_) => own = None,
        }
    }
}

/// Runs the tasks that are due, and returns the delay until the next run.
async fn run_due(
    inner: &Arc<Inner>,
    connection: &Connection,
    session: i64,
    schedule: &mut Schedule,
) -> Result<Duration, QueryError> {
    let interval = inner.options.detection_interval;
    let has_waiting = inner.state().client.has_waiting();
    let full_interval = inner.options.session_timeout / 2;
    if inner.is_sweep_requested.swap(false, Ordering::Relaxed) {
        schedule.swept_fully = None;
    }
    let is_full = is_due(schedule.swept_fully, full_interval);
    let next_lease = if has_waiting { next_lease(connection).await? } else { None };
    let is_lease_over = next_lease.is_some_and(|next| next.is_zero());
    // An engine may ignore a notification, for example while it still runs the coordination.
    let is_urgent = has_waiting || inner.has_orphaned.load(Ordering::Relaxed);
    if is_full || is_lease_over || is_urgent && is_due(schedule.swept, interval) {
        // The server may notice an exit later than we do, and keeps the session until then.
        let has_exited = sweep(inner, connection, session, is_full).await?;
        let has_orphaned = notify_orphaned(inner, connection, session).await?;
        inner.has_orphaned.store(has_exited || has_orphaned, Ordering::Relaxed);
        schedule.swept = Some(Instant::now());
        schedule.swept_fully = if is_full { schedule.swept } else { schedule.swept_fully };
    }
    orphans::report_behind(inner, connection, session).await?;
    let candidates = std::mem::take(&mut inner.state().wire.candidates);
    schedule.batch_delay = BATCH_DELAY_MAX.min(schedule.batch_delay * 2);
    if inner.options.detects {
        let is_suspected = may_close_cycle(connection, &candidates).await?;
        if is_suspected || candidates.is_empty() {
            schedule.batch_delay = BATCH_DELAY;
        }
        // The cost of a full search grows with the number of waiters, so it is limited to a small
        // fraction of the time. It finds cycles that the per-wait checks miss.
        let pause = interval.max(schedule.search_pause);
        if is_suspected || has_waiting && is_due(schedule.detected, pause) {
            let began = Instant::now();
            detect(inner, connection, session).await?;
            schedule.detected = Some(Instant::now());
            schedule.search_pause = schedule.pace.pause_after(began.elapsed());
        }
    }
    let next_lease = if is_lease_over { Some(BATCH_DELAY) } else { next_lease };
    // With a short session timeout, sessions may expire between two searches.
    let longest = interval.min(full_interval).max(BATCH_DELAY);
    Ok(next_lease.unwrap_or(longest).clamp(BATCH_DELAY, longest))
}

/// Whether one of these new waiters may have completed a cycle.
async fn may_close_cycle(
    connection: &Connection,
    candidates: &[RequesterId],
) -> Result<bool, QueryError> {
    if candidates.is_empty() {
        return Ok(false);
    }
    let names: Vec<&str> = candidates.iter().map(RequesterId::as_str).collect();
    let rows = connection.query(MAY_CLOSE_CYCLE, &[&names]).await?;
    Ok(rows.first().is_some_and(|row| row.get(0)))
}

async fn next_lease(connection: &Connection) -> Result<Option<Duration>, QueryError> {
    let rows = connection.query(NEXT_LEASE, &[]).await?;
    let left: Option<i64> = rows.first().and_then(|row| row.get(0));
    Ok(left.map(|left| Duration::from_millis(u64::try_from(left).unwrap_or(0))))
}

/// Ends dead sessions and expired leases. Returns whether the process of a session had exited.
async fn sweep(
    inner: &Arc<Inner>,
    connection: &Connection,
    session: i64,
    is_full: bool,
) -> Result<bool, QueryError> {
    let machine = process::machine();
    let others = connection.query(OTHER_SESSIONS, &[&machine, &session]).await?;
    let has_ended =
        |row: &&tokio_postgres::Row| !machine.is_empty() && process::has_ended(row.get(1));
    let gone: Vec<i64> = others.iter().filter(has_ended).map(|row| row.get(0)).collect();
    loop {
        let rows = connection.query(SWEEP, &[&session, &gone, &is_full]).await?;
        inner.apply(&rows, (session, None));
        if rows.iter().all(|row| row.get::<_, &str>(0) != "m") {
            return Ok(!gone.is_empty());
        }
    }
}

/// Notifies the engines of the coordinations in their journals that hold orphaned locks, and
/// returns whether there are any.
async fn notify_orphaned(
    inner: &Arc<Inner>,
    connection: &Connection,
    session: i64,
) -> Result<bool, QueryError> {
    let rows = connection.query(ORPHANED, &[]).await?;
    let mut has_orphaned =
        !rows.is_empty() && orphans::replace_left(inner, connection, session).await?;
    for listener in inner.driver.listeners().iter().filter(|_| !rows.is_empty()) {
        let Some(tag) = listener.journal().map(|journal| journal_tag(&journal)) else { continue };
        let mut left = OrphanedLocks::new();
        for row in rows.iter().filter(|row| row.get::<_, &str>(1) == tag) {
            let Ok(requester) = RequesterId::new(row.get(0)) else { continue };
            left.entry(requester).or_default().push(LockId::from_text(row.get(2)));
        }
        if !left.is_empty() {
            has_orphaned = true;
            listener.left(&left);
        }
    }
    Ok(has_orphaned)
}

/// Rejects the request of one victim in each cycle.
async fn detect(
    inner: &Arc<Inner>,
    connection: &Connection,
    session: i64,
) -> Result<(), QueryError> {
    // A transaction holds up the other users of a shared connection, and cycles are rare.
    if query::cycles(&query::lasting_claims(connection).await?).is_empty() {
        return Ok(());
    }
    let connection = &connection.separate();
    for _ in 0..CYCLES_MAX {
        connection.begin(DETECT).await?;
        let claims = query::lasting_claims(connection).await?;
        let cycles = query::cycles(&claims);
        let now = timestamp(SystemTime::now());
        let Some(deadlock) = cycles.into_iter().find_map(|cycle| cycle.deadlock(now)) else {
            return connection.commit().await;
        };
        let (waits, deadlock) = (query::waits_of(&claims, &deadlock.victim), by_names(&deadlock));
        let Deadlock { victim, resource, .. } = &deadlock;
        let record = response::encode_deadlock(&deadlock);
        let (victim, resource) = (victim.as_str(), resource.as_str());
        let rows = match &waits {
            None => connection.query(REFUSE, &[&session, &victim, &resource, &record]).await?,
            Some(waits) => {
                connection.query(REFUSE_WAITS, &[&session, waits, &resource, &record]).await?
            }
        };
        connection.commit().await?;
        let is_refused = |row: &tokio_postgres::Row| row.get::<_, &str>(0) == "d";
        // The notification completes the victim's request, which must not be completed twice.
        let (refused, granted): (Vec<_>, Vec<_>) = rows.into_iter().partition(is_refused);
        inner.apply(&granted, (session, None));
        if !refused.is_empty() {
            inner.step(|state| state.client.record_deadlock(deadlock, true));
        }
    }
    Ok(())
}
