//! A store backed by the user's SQLite file, whose SQL statements commit atomically with the other
//! stores.
//!
//! To prepare a transaction, the store stages it (writes its statements durably to a table in the
//! same file), applies the statements, and keeps the SQLite transaction open. Only one transaction
//! can be prepared at a time, and others queue. After a crash, the staged statements are applied
//! again. They should therefore be deterministic: pass timestamps and random numbers as parameters.
//!
//! Invariant: the data and the marker that records its commit are written in one SQLite
//! transaction.

mod decide;
mod decimals;
mod fair_share;
mod fence;
mod foreign_keys;
mod lock;
mod markers;
mod outbox;
mod queue;
mod schema;
mod snapshot;
mod statement;
mod step;
mod writer;

#[cfg(test)]
mod step_test;
#[cfg(test)]
mod store_test;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, Sender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rusqlite::{Connection, OpenFlags};
use tokio::runtime::Handle;

use self::lock::WriterLock;
use self::queue::{Interrupter, Job, QueuedJob, Request};
pub use self::schema::CREATE_BARRIER;
use self::schema::Owner;
use self::snapshot::SqliteSnapshot;
use self::writer::{BUSY, Writer};
use super::last_resource::{DecideAnswer, DecideCall, LastResource, LastResourceUse, RowCall};
use super::outbox::{OutboxSink, ServedOutbox};
use super::worker::Workers;
use super::{
    Abilities, DeliveryCall, EndedCoordination, ExecuteCall, NOT_OPEN, Participant,
    ParticipantError, PrepareCall, RowSnapshot, Rows,
};
use super::{StoreReply, barrier};
use crate::base::cancellation::Cancellation;
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::system::{self, FileId};
use crate::base::tasks::spawn_thread;
use crate::db::sqlite as database;
use crate::model::failure::FailureKind;
use crate::model::ids::{ClusterId, CoordinationId, StoreName};
use crate::model::operation::Operation;
use crate::model::outcome::{Acknowledgement, Decision, Vote};
use crate::model::request::CoordinationType;
use crate::model::step::StepAnswer;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::DecisionStatus;
use crate::protocol::token_floor::TokenFloor;
use crate::protocol::two_phase::timeout_for_store;

/// How long opening and reading wait for another writer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The number of queries that can run concurrently, so that a slow one does not block the others.
const READERS: usize = 4;

/// How long clearing waits for the writer lock.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(10);

const FORKED: &str =
    "the store was opened by the parent of this forked process; create a new store";

/// The error for a path that no longer refers to the file that the store has open.
const MOVED: &str =
    "was removed or replaced while the store had it open; restore the file, or restart the service";

/// A handle on the writer thread.
struct Attached {
    /// The file that the thread writes to.
    file: FileId,
    created_at: Option<Timestamp>,
    requests: Sender<Request>,
    thread: JoinHandle<()>,
    interrupter: Arc<Interrupter>,
}

/// A store backed by one SQLite file.
///
/// Other programs may also read and write the file. They wait for the write lock while a
/// transaction is prepared. Between a crash and the next startup, they can change the data that
/// staged statements will be reapplied to. The file is switched to WAL mode.
pub struct SqliteStore {
    path: PathBuf,
    name: String,
    attached: Mutex<Option<Attached>>,
    /// The idle read connections.
    idle: Arc<Mutex<Vec<Connection>>>,
    readers: Arc<Workers>,
    usage: LastResourceUse,
    foreign_keys: Option<bool>,
    outbox: ServedOutbox,
    /// The runtime that serves the outbox.
    handle: Option<Handle>,
    /// The id of the process that opened the store, or 0 if it has not been opened.
    process: AtomicU32,
}

impl SqliteStore {
    /// Creates a store for this file. The file is created when the store is attached.
    pub fn new(path: impl Into<PathBuf>, name: impl Into<String>) -> Self {
        let (path, name) = (path.into(), name.into());
        let readers = Arc::new(Workers::new(format!("unanimity-sqlite-{name}-read"), READERS));
        Self {
            path,
            name,
            attached: Mutex::default(),
            idle: Arc::default(),
            readers,
            usage: LastResourceUse::Never,
            foreign_keys: None,
            outbox: ServedOutbox::default(),
            handle: None,
            process: AtomicU32::new(0),
        }
    }

    /// Sets when the store acts as the last resource.
    #[must_use]
    pub fn with_last_resource(mut self, usage: LastResourceUse) -> Self {
        self.usage = usage;
        self
    }

    /// Sets whether foreign keys are enforced. By default, the setting stored in the file applies.
    /// If there is none, they are only enforced if the store creates the file.
    #[must_use]
    pub fn with_foreign_keys(mut self, are_enforced: Option<bool>) -> Self {
        self.foreign_keys = are_enforced;
        self
    }

    /// Whether this is a forked process whose parent has the store open. Only one process can open
    /// it.
    fn is_inherited(&self) -> bool {
        let process = self.process.load(Ordering::Relaxed);
        process != 0 && process != std::process::id()
    }

    /// Marks the store as open in this process.
    fn claim(&self) -> Result<(), ParticipantError> {
        if self.is_inherited() {
            return Err(ParticipantError::new(FORKED));
        }
        self.process.store(std::process::id(), Ordering::Relaxed);
        Ok(())
    }

    /// Sends a request to the writer, or hands it back if there is no writer.
    fn send(&self, request: Request) -> Option<Request> {
        match &*lock(&self.attached) {
            Some(attached) => attached.requests.send(request).err().map(|returned| returned.0),
            None => Some(request),
        }
    }

    /// Sends a job to the writer, or rejects it if there is no writer.
    fn submit(&self, timeout: Duration, job: Job) {
        let queued = QueuedJob { job, deadline: Instant::now() + timeout, statements: Vec::new() };
        let Some(Request::Job(unsent)) = self.send(Request::Job(queued)) else { return };
        match unsent.job {
            Job::Execute { reply, .. } => reply.send(barrier::retryable_failure(NOT_OPEN)),
            _ => unsent.refuse(FailureKind::Outage, NOT_OPEN),
        }
    }

    /// Interrupts this transaction's statements, if they are running.
    fn interrupt(&self, id: &CoordinationId) {
        let attached = lock(&self.attached);
        if let Some(attached) = &*attached {
            attached.interrupter.interrupt(id);
        }
    }

    fn open(&self, owner: Owner) -> Result<Attached, String> {
        let opened = open_writer(&self.path, self.foreign_keys, self.outbox.is_wanted);
        let (connection, foreign_keys) = opened.map_err(|error| error.to_string())?;
        database::wal::adopt(&connection, &self.path).map_err(|error| error.to_string())?;
        let created_at = schema::created_at(&connection)?;
        // Canonicalize, so that all paths to the same file share one lock file.
        let path = self.path.canonicalize().map_err(|error| error.to_string())?;
        let file = system::stat(&path).map_err(|error| error.to_string())?.id;
        let lock = WriterLock::open(&path)
            .map_err(|error| format!("cannot open its lock file: {error}"))?;
        let interrupter = Arc::new(Interrupter::new(connection.get_interrupt_handle()));
        let mut writer =
            Writer::new(connection, lock, owner, path, foreign_keys, Arc::clone(&interrupter));
        writer.has_outbox = self.outbox.is_wanted;
        writer.recover()?;
        let (requests, received) = mpsc::channel();
        let thread =
            spawn_thread(format!("unanimity-sqlite-{}", self.name), move || writer.run(&received))
                .map_err(|error| format!("cannot start its thread: {error}"))?;
        Ok(Attached { file, created_at, requests, thread, interrupter })
    }

    fn detach(&self) {
        let attached = lock(&self.attached).take();
        if let Some(Attached { requests, thread, .. }) = attached {
            // An error means that the thread has already exited.
            drop(requests.send(Request::Stop));
            // A reply callback may close the store from the writer thread, which cannot join
            // itself.
            if thread.thread().id() != thread::current().id() {
                drop(thread.join());
            }
        }
    }
}

/// Opens the file, and returns whether its foreign keys are enforced.
fn open_writer(
    path: &Path,
    wanted: Option<bool>,
    has_outbox: bool,
) -> rusqlite::Result<(Connection, bool)> {
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_CREATE;
    let connection = database::connect(path, flags)?;
    connection.busy_timeout(OPEN_TIMEOUT)?;
    let mode = database::switch_to_wal(&connection, OPEN_TIMEOUT)?;
    if mode != "wal" {
        tracing::warn!(mode, path = %path.display(), "SQLite could not switch to WAL mode");
    }
    connection.execute_batch("PRAGMA synchronous = FULL; PRAGMA fullfsync = ON")?;
    connection.set_prepared_statement_cache_capacity(64);
    let foreign_keys = schema::create(&connection, wanted)?;
    foreign_keys::enforce(&connection, foreign_keys)?;
    if has_outbox {
        outbox::set_up(&connection)?;
    }
    connection.busy_timeout(BUSY)?;
    Ok((connection, foreign_keys))
}

/// Rejects reads from a file that was removed or replaced. An open connection would return the old
/// rows, and a new one would apply the old write-ahead log to the new file.
fn check_file(path: &Path, opened: Option<FileId>) -> Result<(), String> {
    let is_same = |opened| system::stat(path).is_ok_and(|found| found.id == opened);
    if opened.is_none_or(is_same) { Ok(()) } else { Err(format!("the file {MOVED}")) }
}

fn open_reader(path: &Path) -> Result<Connection, String> {
    let open = || {
        let connection = database::connect(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
        connection.busy_timeout(OPEN_TIMEOUT)?;
        connection.execute_batch("PRAGMA query_only = ON")?;
        Ok(connection)
    };
    open().map_err(|error: rusqlite::Error| error.to_string())
}

impl Participant for SqliteStore {
    fn abilities(&self) -> Abilities {
        Abilities { lists_prepared: true, single_writer: true }
    }

    fn missing_for(&self, kind: CoordinationType) -> Option<&'static str> {
        barrier::missing_for(kind)
    }

    fn can_compensate(&self, operation: &Operation) -> bool {
        barrier::can_compensate(operation, &["execute"], "statement")
    }

    fn check_operation(&self, operation: &Operation) -> Result<(), String> {
        let read = statement::read_statement(operation);
        read.map(drop).map_err(|what| format!("operation '{}' {what}", operation.id))
    }

    fn attach(&self, cluster: &ClusterId, name: &StoreName) -> Result<(), ParticipantError> {
        self.claim()?;
        self.detach();
        let owner = Owner { cluster: cluster.clone(), store: name.clone() };
        let attached = self.open(owner).map_err(|what| {
            let is_full = what.contains("disk") && system::is_disk_full(&self.path);
            let what = if is_full { crate::db::sqlite::DISK_FULL } else { &what };
            let (path, mut note) = (self.path.display(), system::open_files_hint());
            if let Some(folder) =
                self.path.parent().filter(|it| !it.as_os_str().is_empty() && !it.exists())
            {
                note = format!("; create the folder {} first", folder.display());
            }
            ParticipantError::new(format!("cannot open the SQLite file {path}: {what}{note}"))
        })?;
        *lock(&self.attached) = Some(attached);
        Ok(())
    }

    fn created_at(&self) -> Option<Timestamp> {
        lock(&self.attached).as_ref()?.created_at
    }

    /// Only reports a file that was removed or replaced. Otherwise a query can read the time.
    fn read_creation(&self, reply: StoreReply<Option<Timestamp>>) {
        let file = lock(&self.attached).as_ref().map(|attached| attached.file);
        reply.send(Ok(check_file(&self.path, file).is_err().then_some(Timestamp(i64::MAX))));
    }

    fn open_outbox(&self, sink: Arc<dyn OutboxSink>) {
        if let Some(handle) = &self.handle {
            self.outbox.start(|| self.serve_outbox(handle, sink));
        }
    }

    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>) {
        self.submit(call.timeout, Job::Prepare { call, reply });
    }

    fn commit(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        let DeliveryCall { id, timeout, attempt, .. } = call;
        self.submit(timeout, Job::Deliver { id, decision: Decision::Commit, attempt, reply });
    }

    fn abort(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.interrupt(&call.id);
        let DeliveryCall { id, timeout, attempt, .. } = call;
        self.submit(timeout, Job::Deliver { id, decision: Decision::Abort, attempt, reply });
    }

    fn last_resource(&self) -> Option<&dyn LastResource> {
        Some(self)
    }

    fn execute(&self, call: ExecuteCall, reply: Reply<StepAnswer>) {
        self.submit(call.timeout, Job::Execute { call, reply });
    }

    fn list_prepared(&self, reply: StoreReply<Vec<CoordinationId>>) {
        if let Some(Request::List(reply)) = self.send(Request::List(reply)) {
            reply.send(Err(ParticipantError::new(NOT_OPEN)));
        }
    }

    fn markers(&self) -> Option<&dyn super::markers::Markers> {
        Some(self)
    }

    fn forget(&self, ids: Vec<CoordinationId>) {
        // If there is no writer, the markers remain, which is harmless.
        drop(self.send(Request::Forget(ids)));
    }

    fn has_token_floor(&self) -> bool {
        true
    }

    fn raise_token_floor(&self, floor: TokenFloor, reply: StoreReply<()>) {
        self.submit(CLEAR_TIMEOUT, Job::RaiseFloor { floor, reply });
    }

    fn lower_tokens(&self, floor: TokenFloor, reply: StoreReply<()>) {
        self.submit(CLEAR_TIMEOUT, Job::LowerTokens { floor, reply });
    }

    fn clear(&self, ended: Vec<EndedCoordination>, reply: StoreReply<()>) {
        self.submit(CLEAR_TIMEOUT, Job::Clear { ended, reply });
    }

    fn fetch_until(
        &self,
        statement: String,
        parameters: Vec<Value>,
        until: Cancellation,
        reply: StoreReply<Rows>,
    ) {
        if let Err(error) = self.claim() {
            return reply.send(Err(error));
        }
        let (idle, path) = (Arc::clone(&self.idle), self.path.clone());
        let file = lock(&self.attached).as_ref().map(|attached| attached.file);
        self.readers.run_unordered(move || {
            let connection = check_file(&path, file).and_then(|()| {
                let used_before = lock(&idle).pop();
                used_before.map_or_else(|| open_reader(&path), Ok)
            });
            let rows = connection.and_then(|mut connection| {
                let rows = statement::query_until(&mut connection, &statement, &parameters, &until);
                lock(&idle).push(connection);
                rows
            });
            let explain = |what| ParticipantError::new(format!("{}: {what}", path.display()));
            reply.send(rows.map_err(explain));
        });
    }

    fn snapshot(&self, _is_brief: bool) -> Option<Box<dyn RowSnapshot>> {
        let file = lock(&self.attached).as_ref().map(|attached| attached.file);
        Some(Box::new(SqliteSnapshot::new(self.path.clone(), file, Arc::clone(&self.readers))))
    }

    fn close(&self) {
        // A forked child inherits its parent's connections, but not the threads that use them.
        if self.is_inherited() {
            std::mem::forget(Arc::clone(&self.idle));
            return;
        }
        if let Some(handle) = &self.handle {
            // Close the outbox before the writer, so that the file is self-contained once the store
            // is closed.
            self.outbox.close(handle);
        }
        self.detach();
        self.readers.close();
        lock(&self.idle).clear();
    }
}

impl LastResource for SqliteStore {
    fn usage(&self) -> LastResourceUse {
        self.usage
    }

    fn only_reads(&self, operation: &Operation) -> bool {
        statement::is_read(operation)
    }

    fn decide(&self, call: DecideCall, reply: Reply<DecideAnswer>) {
        self.submit(
            timeout_for_store(call.work.timeout),
            Job::Decide { call: Box::new(call), reply },
        );
    }

    fn forbid(&self, call: RowCall, reply: Reply<DecisionStatus>) {
        self.interrupt(&call.id);
        self.submit(call.timeout, Job::Forbid { id: call.id, reply });
    }

    fn read(&self, call: RowCall, reply: Reply<DecisionStatus>) {
        // If there is no writer, the reply is dropped, which reports an unknown outcome.
        drop(self.send(Request::ReadRow { id: call.id, reply }));
    }
}

impl Drop for SqliteStore {
    fn drop(&mut self) {
        self.close();
    }
}
