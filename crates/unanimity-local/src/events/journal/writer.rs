//! The writer thread. It commits all queued work in one transaction, syncs if any caller needs
//! durability, then responds to the callers and dispatches new claims to the members.
//!
//! While a member has spare capacity, it also polls SQLite's `data_version` for commits by other
//! processes. Invariants: responses are sent after the commit and its sync; after a failed commit,
//! members get their reports back; another process's lines are taken over only when its lock file
//! proves that it is dead.
//!
//! The writer's queue, which a thread waits on and empties in batches.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::{Connection, ErrorCode, TransactionBehavior};
use tokio::runtime::Handle;

use super::JournalBusOptions;
use super::batch::{Batch, Written};
use super::store::{self, Retention};
use crate::base::clock;
use crate::base::sync::lock;
use crate::db::DbError;
use crate::db::instance::{Instances, Liveness};
use crate::db::sqlite::migration::BUS;
use crate::db::sqlite::wal::WriteAheadLog;
use crate::db::sqlite::{Location, OpenOptions, open_writer_of};
use crate::events::EventBusError;
use crate::events::member::Member;
use crate::events::request::{Backlog, BusQueue, Publish, Request};
use crate::model::ids::InstanceId;

/// Keeps a commit under a few milliseconds.
const BATCH_MAX: usize = 1_024;
/// The intervals for polling for other processes' commits: within a second of the last work, and
/// when idle.
const POLL_ACTIVE: Duration = Duration::from_millis(5);
const POLL_IDLE: Duration = Duration::from_millis(20);
/// How often to check for dead processes and expired events.
const SWEEP: Duration = Duration::from_millis(250);
/// How often to read the positions of groups.
const CHECK_GROUPS: Duration = Duration::from_secs(1);
const RETAIN_BATCH: i64 = 512;
/// How long a transaction may wait for other processes.
const BUSY_MAX: Duration = Duration::from_secs(5);
/// A fixed delay, because SQLite's own back-off grows to 100 ms, which is much longer than a
/// commit.
const BUSY_SLEEP: Duration = Duration::from_micros(500);
const CHECKPOINT_PAGES: u32 = 4_000;
/// Files up to this size are checked for corruption when they are opened.
const CHECK_BYTES_MAX: u64 = 64 << 20;

/// The writer thread's state.
pub(super) struct Writer {
    queue: Arc<Queue>,
    file: PathBuf,
    options: JournalBusOptions,
    instances: Arc<Instances>,
    runtime: Handle,
    connection: Option<Connection>,
    wal: WriteAheadLog,
    /// The last `data_version` read, which changes when another process commits.
    version: i64,
    swept_at: Instant,
    groups_checked_at: Instant,
    worked_at: Instant,
    /// The position at which retention resumes, and the number of events published since it last
    /// ran.
    cursor: i64,
    since_retention: i64,
    is_failing: bool,
}

/// Opens the file for durable commits.
pub(super) fn open(file: &Path, options: &JournalBusOptions) -> Result<Connection, DbError> {
    let opening = OpenOptions {
        busy_timeout: BUSY_MAX,
        pages_max: options.pages_max,
        check_bytes_max: CHECK_BYTES_MAX,
    };
    let mut connection = open_writer_of(&BUS, &Location::File(file.to_owned()), &opening)?;
    let failed = |error| crate::db::sqlite::open_error(&file.display().to_string(), &error);
    connection.busy_handler(Some(wait_for_lock)).map_err(failed)?;
    connection
        .execute_batch(&format!("PRAGMA wal_autocheckpoint={CHECKPOINT_PAGES}"))
        .map_err(failed)?;
    Ok(connection)
}

fn wait_for_lock(times: i32) -> bool {
    std::thread::sleep(BUSY_SLEEP);
    BUSY_SLEEP * times.unsigned_abs() < BUSY_MAX
}

/// Responds to all callers when the thread exits, even after a panic.
struct AbandonOnExit(Arc<Queue>);

impl Drop for AbandonOnExit {
    fn drop(&mut self) {
        self.0.abandon();
    }
}

impl Writer {
    pub(super) fn new(
        queue: Arc<Queue>,
        (file, connection): (&Path, Connection),
        options: JournalBusOptions,
        instances: Arc<Instances>,
        runtime: Handle,
    ) -> Self {
        Self {
            queue,
            wal: WriteAheadLog::of(file),
            file: file.to_owned(),
            options,
            instances,
            runtime,
            connection: Some(connection),
            version: 0,
            swept_at: Instant::now(),
            groups_checked_at: Instant::now(),
            worked_at: Instant::now(),
            cursor: 0,
            since_retention: 0,
            is_failing: false,
        }
    }

    /// Runs until the queue is finished.
    pub(super) fn run(mut self) {
        let _abandon = AbandonOnExit(self.queue.clone());
        let mut timeout = POLL_ACTIVE;
        loop {
            let work = self.queue.take(BATCH_MAX, timeout);
            let (is_finished, is_sweep) = (work.is_finished, self.swept_at.elapsed() >= SWEEP);
            let has_room = work.members.iter().any(|member| member.claims().room() > 0);
            let can_claim = has_room && self.has_other_commits();
            if work.has_work() || can_claim || is_sweep {
                self.work(work, is_sweep);
            }
            if is_finished {
                return;
            }
            let is_active = self.worked_at.elapsed() < Duration::from_secs(1);
            timeout = match has_room {
                true if is_active => POLL_ACTIVE,
                true => POLL_IDLE,
                false => SWEEP,
            };
        }
    }

    /// Whether another process has committed since the last call.
    fn has_other_commits(&mut self) -> bool {
        let Some(connection) = &self.connection else { return false };
        let version = connection.query_row("PRAGMA data_version", [], |row| row.get(0));
        let before = self.version;
        self.version = version.unwrap_or(before);
        self.version != before
    }

    fn work(&mut self, work: Work, is_sweep: bool) {
        let Work { publishes, requests, members, .. } = work;
        let dead = if is_sweep { self.dead() } else { Vec::new() };
        let mut batch = Batch::new(publishes, requests, members, self.kept_max(), clock::now());
        batch.dead = dead.iter().map(|(id, _)| id.as_str().to_owned()).collect();
        match self.write(&mut batch, is_sweep) {
            Ok(Some(written)) => {
                self.is_failing = false;
                self.worked_at = Instant::now();
                self.complete(batch, written);
                for (id, _) in &dead {
                    self.instances.remove_dead(id);
                }
            }
            Ok(None) => {}
            Err(failure) => {
                let error = failure.at(&self.file);
                if !std::mem::replace(&mut self.is_failing, true) {
                    tracing::warn!(%error, "cannot write to the event bus; retrying");
                }
                if failure.breaks_connection() {
                    self.connection = None;
                }
                batch.fail(&error);
            }
        }
    }

    /// Commits the batch. Returns `None` if there is nothing to write.
    fn write(&mut self, batch: &mut Batch, is_sweep: bool) -> Result<Option<Written>, StoreError> {
        let retained = self.retained(is_sweep)?;
        let owner = self.instances.own().clone();
        let checks_groups = is_sweep && self.groups_checked_at.elapsed() >= CHECK_GROUPS;
        if checks_groups {
            self.groups_checked_at = Instant::now();
        }
        let connection = self.connected(batch)?;
        if checks_groups {
            batch.check_groups(connection, owner.as_str())?;
        }
        if retained.is_none() && !batch.has_work(connection)? {
            return Ok(None);
        }
        let transaction = connection.transaction_with_behavior(TransactionBehavior::Immediate)?;
        let written = batch.write(&transaction, owner.as_str())?;
        if let Some((after, until)) = retained {
            store::remove_handled(&transaction, after, until)?;
        }
        transaction.commit()?;
        self.since_retention += written.published;
        Ok(Some(written))
    }

    /// Syncs, responds to the callers, and dispatches the claimed events.
    fn complete(&mut self, batch: Batch, written: Written) {
        crate::base::failpoint::hit("bus", "committed");
        let synced = if batch.needs_sync() { self.wal.sync() } else { Ok(()) };
        let failure = synced.err().map(|error| StoreError::Sync(error.to_string()).at(&self.file));
        crate::base::failpoint::hit("bus", "synced");
        for Publish { reply, .. } in batch.publishes {
            reply.send(failure.clone().map_or(Ok(()), Err));
        }
        for (request, answer) in batch.requests.into_iter().zip(written.answers) {
            match &failure {
                Some(error) => request.fail(error.clone()),
                None => self.queue.complete(request, answer, &self.runtime),
            }
        }
        // These streams are claimed now, even if the sync failed.
        for (member, batches) in written.claims {
            member.dispatch(batches);
        }
    }

    /// The dead processes that need cleaning up, with the locks that prove that they are dead.
    fn dead(&mut self) -> Vec<(InstanceId, Liveness)> {
        self.swept_at = Instant::now();
        let is_dead = |id: InstanceId| match self.instances.probe(&id) {
            Liveness::Alive => None,
            dead @ Liveness::Dead(_) => Some((id, dead)),
        };
        let mut ids = self.instances.others();
        let owners = self.connection.as_ref().and_then(|connection| store::owners(connection).ok());
        for owner in owners.unwrap_or_default() {
            let Ok(id) = InstanceId::new(&owner) else { continue };
            if id != *self.instances.own() && !ids.contains(&id) {
                ids.push(id);
            }
        }
        ids.into_iter().filter_map(is_dead).collect()
    }

    fn kept_max(&self) -> i64 {
        i64::try_from(self.options.kept_max).unwrap_or(i64::MAX)
    }

    /// The range of positions in which expired events can be deleted now.
    fn retained(&mut self, is_sweep: bool) -> Result<Option<(i64, i64)>, StoreError> {
        if !is_sweep && self.since_retention < RETAIN_BATCH {
            return Ok(None);
        }
        let Some(connection) = &self.connection else { return Ok(None) };
        self.since_retention = (self.since_retention - RETAIN_BATCH).max(0);
        let retention = Retention {
            until: clock::now() - self.options.kept_for,
            events: self.kept_max(),
            batch: RETAIN_BATCH,
        };
        let after = self.cursor;
        let Some((until, is_more)) = store::old_events(connection, &retention, after)? else {
            self.cursor = 0;
            return Ok(None);
        };
        self.cursor = if is_more { until } else { 0 };
        Ok(Some((after, until)))
    }

    /// Returns the connection. A broken one is reopened, and any lines that an unconfirmed commit
    /// may have claimed are released.
    fn connected(&mut self, batch: &Batch) -> Result<&mut Connection, StoreError> {
        if self.connection.is_none() {
            let mut opened = open(&self.file, &self.options).map_err(StoreError::Reopen)?;
            self.wal.reopen();
            let transaction = opened.transaction_with_behavior(TransactionBehavior::Immediate)?;
            let owner = self.instances.own().as_str();
            for (group, stream) in store::owned(&transaction, owner)? {
                if !batch.holds(group, &stream) {
                    store::release(&transaction, group, &stream)?;
                }
            }
            transaction.commit()?;
            self.connection = Some(opened);
        }
        Ok(self.connection.as_mut().expect("it was opened above"))
    }
}

#[derive(Debug)]
pub(super) enum StoreError {
    Sqlite(rusqlite::Error),
    /// A commit could not be synced.
    Sync(String),
    /// The file could not be reopened.
    Reopen(DbError),
}

impl From<rusqlite::Error> for StoreError {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(error)
    }
}

impl StoreError {
    /// Whether the connection's cached state of the file may be wrong after this error.
    fn breaks_connection(&self) -> bool {
        match self {
            Self::Sqlite(error) => !matches!(
                error.sqlite_error_code(),
                Some(ErrorCode::DiskFull | ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked)
            ),
            Self::Sync(_) => false,
            Self::Reopen(_) => true,
        }
    }

    /// Converts the error for callers.
    pub(super) fn at(&self, file: &Path) -> EventBusError {
        let reason = match self {
            Self::Sqlite(error) => format!("{error}; {}", advice(error)),
            Self::Sync(error) => format!(
                "its writes could not be synced to disk ({error}); check the disk, then \
                 restart the service; events that are published again with the same ids are \
                 deduplicated"
            ),
            Self::Reopen(error) => error.to_string(),
        };
        EventBusError::Unavailable { bus: file.display().to_string(), reason }
    }
}

fn advice(error: &rusqlite::Error) -> &'static str {
    match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
            "stop the service and restore the file from a backup, or move it away to start \
             with a new file"
        }
        Some(ErrorCode::DiskFull) => "free some space, then publish again",
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => {
            "another process holds the lock; publish again once it is released"
        }
        Some(ErrorCode::ReadOnly | ErrorCode::PermissionDenied | ErrorCode::CannotOpen) => {
            "give this process write permission on the file and its folder, then publish again"
        }
        _ => "check the disk, then publish again",
    }
}

/// The work that the writer takes in one batch.
pub(super) struct Work {
    pub(super) publishes: Vec<Publish>,
    pub(super) requests: Vec<Request>,
    pub(super) members: Vec<Arc<Member>>,
    /// Whether a member has results to report, or capacity for more events.
    pub(super) is_woken: bool,
    /// Whether the queue is finished and empty.
    pub(super) is_finished: bool,
}

impl Work {
    pub(super) fn has_work(&self) -> bool {
        !self.publishes.is_empty() || !self.requests.is_empty() || self.is_woken
    }
}

/// The queue of a bus in a file.
pub struct Queue {
    label: String,
    // Never held across a commit.
    state: Mutex<Backlog>,
    changed: Condvar,
}

impl BusQueue for Queue {
    const WAITING: &str = "to be written to disk";

    fn label(&self) -> &str {
        &self.label
    }

    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        lock(&self.state)
    }

    fn notify_publish(&self) {
        self.changed.notify_one();
    }

    fn notify_work(&self) {
        self.changed.notify_one();
    }
}

impl Queue {
    pub(super) fn new(label: String) -> Self {
        Self { label, state: Mutex::default(), changed: Condvar::new() }
    }

    /// Makes the writer exit once the queue is empty.
    pub(super) fn finish(&self) {
        lock(&self.state).is_finished = true;
        self.changed.notify_one();
    }

    /// Called when the writer has exited. Dropping the queued replies reports their results as
    /// lost.
    fn abandon(&self) {
        let (publishes, requests) = {
            let mut state = lock(&self.state);
            (state.is_closed, state.is_finished) = (true, true);
            (std::mem::take(&mut state.publishes), std::mem::take(&mut state.requests))
        };
        drop((publishes, requests));
    }

    /// Waits up to `timeout` for work, and takes it.
    pub(super) fn take(&self, limit: usize, timeout: Duration) -> Work {
        let is_idle = |it: &mut Backlog| {
            it.publishes.is_empty() && it.requests.is_empty() && !it.is_woken && !it.is_finished
        };
        let waited = self.changed.wait_timeout_while(lock(&self.state), timeout, is_idle);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        let count = state.publishes.len().min(limit);
        let publishes = state.publishes.drain(..count).collect();
        let requests = state.requests.drain(..).map(|pending| pending.request).collect();
        let is_woken = std::mem::take(&mut state.is_woken);
        let members = state.members.values().cloned().collect();
        let is_finished = state.is_finished && state.publishes.is_empty();
        Work { publishes, requests, members, is_woken, is_finished }
    }
}
