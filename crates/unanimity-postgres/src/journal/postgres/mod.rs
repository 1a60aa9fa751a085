//! The shared journal: tables in a PostgreSQL database, used by any number of processes.
//!
//! The lock manager's tables are in the same database. `queue` holds records and requests, `writer`
//! performs group commits and retries, `validation` decides which records may be written, and
//! `batch` writes many records in one round trip. `adopt` takes over the coordinations of dead
//! processes, `instances` sends heartbeats, `reader` runs queries on connections from `pool`, and
//! `table` decodes rows. `deliveries` detects commits that overlap a read of the stores, `backup`
//! dumps and restores the tables, and `arrival` receives a journal moved from a file. `events`
//! appends the events of begin records, and `event_table` implements the port for event readers and
//! projections. `runs` and `run_table` store workflow runs. `statement` composes the SQL for a
//! batch, `tails` appends to busy queues and locks contended rows, `notifications` announces
//! messages to other processes, and `horizon` warns about transactions that hold back vacuum.
//! `read_only` serves the queries of a journal without a writer. `polling` replaces notifications
//! behind a pooler, `silence` detects a server that has vanished, and `gate` keeps out other
//! generations.
//!
//! Invariants: a coordination's row counts its records, and each write states the count that it
//! expects, so the owner, epoch, first begin and first decision are validated against the current
//! rows or nothing is written; every commit is flushed to the server's disk; no error reveals the
//! password. Abort decisions wait for the commit like any other record, because a deposed owner
//! must not roll back a coordination that another process commits.

mod adopt;
mod arrival;
mod backup;
mod changes;
mod deliveries;
mod error;
mod event_table;
mod gate;
mod horizon;
mod instances;
mod notifications;
mod older;
mod options;
mod polling;
mod pool;
mod read_only;
mod reader;
mod run_table;
mod runs;
mod services;
mod shared;
mod table;
mod values;
mod writing;

use std::panic::{self, AssertUnwindSafe};
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, Handle, Runtime};

pub use self::arrival::PostgresArrival;
pub use self::backup::restore;
pub use self::options::PostgresJournalOptions;
use crate::base::tasks::spawn_thread;
use crate::db::decision_table::DecisionTable;
pub use crate::db::postgres::is_address as is_postgres;
pub use unanimity_ports::journal::ConnectionPool;

use self::error::{Connection, Result, Session, StorageError};
use self::pool::Pool;
use self::reader::Reader;
use self::shared::Inner;
use self::values::Timestamptz;
use self::writing::batch::Statements;
use self::writing::queue::Request;
use self::writing::writer::Writer;
use super::changes::NewChanges;
use super::runs::Runs;
use super::streams::Streams;
use super::{
    AnswerSink, Append, BackupSummary, HistoryFilter, Journal, JournalError, JournalReply,
    JournalStatus, Meter, OpenCoordination, Removable, StoredCoordination, WatchedRead,
};
use crate::base::clock::now;
use crate::base::sync::{join_unless_current, lock};
use crate::db::instance;
use crate::db::postgres::migration::{
    create_event_tables, create_run_tables, journal_version, migrate_journal,
};
use crate::db::postgres::{ConsensusLog, consensus_log};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName};

const COMPONENT: &str = "the PostgreSQL journal";
/// The maximum bytes of requests per commit. Each request appears twice in the message, and
/// PostgreSQL limits a message to 1 GiB.
const BATCH_BYTES_MAX: usize = 128 << 20;
/// The delay between attempts to connect to a full server.
const FULL_PAUSE: Duration = Duration::from_millis(200);

/// A journal in a PostgreSQL database.
pub struct PostgresJournal {
    cluster: ClusterId,
    inner: Arc<Inner>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// The id of the process that opened the journal. A forked child inherits the struct but not
    /// the threads.
    process: u32,
}

struct Opened {
    cluster: ClusterId,
    writer: (Connection, Statements),
    /// The connection that holds this instance's lock.
    joined: Session,
}

impl PostgresJournal {
    /// Opens the journal in the database at `dsn`, and creates any missing tables. Blocks.
    pub fn open(dsn: &str, options: PostgresJournalOptions) -> Result<Self, JournalError> {
        let inner = Arc::new(Inner::at(dsn, options, COMPONENT)?);
        let (sender, opened) = mpsc::channel();
        let shared = Arc::clone(&inner);
        let thread = spawn_thread("unanimity-journal", move || run_thread(&shared, sender))
            .map_err(|error| JournalError::no_thread(COMPONENT, &error))?;
        let cluster = match opened.recv().unwrap_or(Err(JournalError::Closed)) {
            Err(_) if inner.is_left_unmigrated.load(Ordering::Acquire) => {
                let options = inner.options.clone();
                return Self::open(dsn, PostgresJournalOptions { is_read_only: true, ..options });
            }
            opened => opened?,
        };
        let process = std::process::id();
        Ok(Self { cluster, inner, thread: Mutex::new(Some(thread)), process })
    }
}

fn new_runtime(path: &str) -> Result<Runtime, JournalError> {
    let runtime = Builder::new_current_thread().enable_all().build();
    runtime.map_err(|error| JournalError::no_thread(path, &error))
}

/// The journal's thread. Opens the journal, sends the result to [`PostgresJournal::open`], and runs
/// until the journal is closed.
fn run_thread(inner: &Inner, result: mpsc::Sender<Result<ClusterId, JournalError>>) {
    if inner.options.is_read_only {
        return read_only::run_thread(inner, &result);
    }
    let started = new_runtime(inner.label()).and_then(|it| Ok((it.block_on(open(inner))?, it)));
    let (opened, runtime) = match started {
        Ok(started) => started,
        Err(error) => return drop(result.send(Err(error))),
    };
    // `PostgresJournal::open` waits for this, so nothing can have been queued yet.
    let _ = result.send(Ok(opened.cluster.clone()));
    if panic::catch_unwind(AssertUnwindSafe(|| run(&runtime, inner, opened))).is_ok() {
        return;
    }
    let reason = "its writer failed because of a bug in unanimity; restart the process";
    let error = JournalError::unavailable(inner.label(), reason);
    inner.queue.shut(error.clone());
    let health = || inner.queue.listener.health_changed(Some(error.clone()));
    // The panic may have come from the listener, so each call to it is guarded separately.
    let calls = [
        panic::catch_unwind(AssertUnwindSafe(health)),
        panic::catch_unwind(AssertUnwindSafe(|| inner.queue.drain(&error))),
    ];
    if calls.iter().any(Result::is_err) {
        tracing::error!(%error, "the journal's listener also panicked");
    }
}

/// Runs the writer, the reader and the heartbeat until the queue is closed and empty.
fn run(runtime: &Runtime, inner: &Inner, opened: Opened) {
    let (requests, received) = tokio::sync::mpsc::unbounded_channel();
    inner.reader.get_or_init(|| requests.clone());
    let reader = Reader { inner, pool: Pool::new(inner), by_key: Pool::for_keys(inner) };
    let (queries, asked) = tokio::sync::mpsc::unbounded_channel();
    let writer = Writer::new(inner, opened.writer, requests, queries);
    let writing = async {
        Box::pin(writer.run()).await;
        inner.has_writer_exited.send_replace(true);
    };
    runtime.block_on(async {
        let heartbeats = instances::run(inner, opened.joined);
        let streams = reader::run_streams(inner, asked);
        let (polls, silence) = (polling::run(inner), writing::silence::run(inner));
        tokio::join!(writing, reader.run(received), streams, heartbeats, polls, silence);
    });
    *lock(&inner.borrowed) = None;
    inner.queue.drain(&JournalError::Closed);
}

fn cannot_open(label: &str, error: StorageError) -> JournalError {
    match error {
        StorageError::Unavailable(message)
        | StorageError::Full(message)
        | StorageError::Locked(message)
        | StorageError::NoResponse(message)
        | StorageError::Refused(message)
        | StorageError::InvalidData(message) => {
            let reason = format!(
                "{message}; check that the server is running, and check the dsn's user, \
                 password, database and privileges"
            );
            JournalError::open(label, reason)
        }
        other => other.at(label),
    }
}

/// Waits for a full server, because other processes close their surplus connections within seconds.
async fn when_free<T>(inner: &Inner, connect: impl AsyncFn(&Inner) -> Result<T>) -> Result<T> {
    let until = Instant::now() + inner.options.patience;
    loop {
        match connect(inner).await {
            Err(StorageError::Full(_)) if Instant::now() < until => {}
            connected => return connected,
        }
        tokio::time::sleep(FULL_PAUSE).await;
    }
}

/// Connects, and checks that the journal is not being moved here, and exists if it must.
async fn connect_to_journal(inner: &Inner) -> Result<Connection, JournalError> {
    let label = inner.label();
    let connection = when_free(inner, Inner::connect_for_keys).await;
    let connection = connection.map_err(|it| cannot_open(label, it))?;
    // A read-only command fails immediately if there is no journal yet.
    let patience = if inner.options.must_exist { Duration::ZERO } else { super::moving::PATIENCE };
    arrival::wait_until_arrived(&connection, label, patience).await?;
    if inner.options.must_exist && journal_version(&connection.client, label).await?.is_none() {
        let reason =
            "this database has no journal; one is created when a service first uses the database";
        return Err(JournalError::open(label, reason));
    }
    Ok(connection)
}

async fn open(inner: &Inner) -> Result<Opened, JournalError> {
    let label = inner.label();
    let connection = connect_to_journal(inner).await?;
    // Tables that no service has used cannot be read, and hold nothing for an older release.
    if gate::check(&connection, inner).await?
        && !inner.options.migrates
        && stored_cluster(&connection).await.is_ok()
    {
        inner.is_left_unmigrated.store(true, Ordering::Release);
        return Err(JournalError::Closed);
    }
    migrate_journal(&connection.client, label).await?;
    let has_events = create_event_tables(&connection.client, label).await?;
    inner.has_events.store(has_events, Ordering::Relaxed);
    let has_run_tables = create_run_tables(&connection.client, label, true).await?;
    inner.has_run_tables.store(has_run_tables, Ordering::Release);
    let opened = async {
        let fsync = connection.query("SELECT current_setting('fsync')", &[]).await?;
        if fsync.first().is_some_and(|row| row.get::<_, &str>(0) == "off") {
            tracing::warn!(
                server = label,
                "the server is running with fsync=off, so acknowledged commits can be lost if \
                 its machine crashes; set fsync=on"
            );
        }
        let cluster = cluster(&connection).await?;
        let joined = when_free(inner, instances::join).await?;
        let statements = writing::batch::prepare(&connection, has_events).await?;
        Ok(Opened { cluster, writer: (connection, statements), joined })
    };
    let opened = opened.await.map_err(|it| cannot_open(label, it))?;
    // If a move has started since the first check, either it has seen this process or this check
    // sees it.
    arrival::wait_until_arrived(&opened.joined, label, Duration::ZERO).await?;
    Ok(opened)
}

/// Returns the journal's id. The first process to open the journal generates it.
async fn cluster(connection: &Connection) -> Result<ClusterId> {
    let minted = instance::mint_cluster_id().map_err(|error| {
        StorageError::Corrupt(format!("cannot get random bytes from the operating system: {error}"))
    })?;
    let sql = "INSERT INTO journal_meta (key, value) VALUES ('cluster', $1) ON CONFLICT DO NOTHING";
    connection.query(sql, &[&minted.as_str()]).await?;
    stored_cluster(connection).await
}

async fn stored_cluster(connection: &Connection) -> Result<ClusterId> {
    let rows =
        connection.query("SELECT value FROM journal_meta WHERE key = 'cluster'", &[]).await?;
    let text: &str = table::first(&rows)?;
    ClusterId::new(text)
        .map_err(|error| StorageError::Corrupt(format!("invalid cluster id {text:?}: {error}")))
}

impl Journal for PostgresJournal {
    fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    fn instance(&self) -> &InstanceId {
        &self.inner.own
    }

    fn attach(&self, sink: Arc<dyn AnswerSink>) {
        self.inner.queue.listener.attach(sink);
    }

    fn consensus_log(&self, runtime: &Handle) -> Option<Arc<dyn DecisionTable>> {
        let Inner { server, own, consensus_log, .. } = &*self.inner;
        let start = || ConsensusLog::start(server, own.to_string(), runtime);
        Some(Arc::clone(consensus_log.get_or_init(start)) as _)
    }

    fn prune_decisions(&self, after: i64, reply: JournalReply<Option<i64>>) {
        self.query(reply, async move |connection, _| {
            table::first(&connection.query(consensus_log::PRUNE, &[&after]).await?)
        });
    }

    fn request_bytes_max(&self) -> usize {
        BATCH_BYTES_MAX
    }

    fn append(&self, batch: &mut Vec<Append>) {
        self.inner.queue.append(batch, &[]);
    }

    fn find_all(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<StoredCoordination>>) {
        self.look_up(ids, table::Extent::Whole, reply);
    }

    fn find_states(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<StoredCoordination>>) {
        self.look_up(ids, table::Extent::Outcome, reply);
    }

    fn find_unsettled(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<super::Unsettled>>) {
        self.query(reply, async move |connection, _| reader::unsettled(connection, &ids).await);
    }

    fn history(&self, filter: HistoryFilter, reply: JournalReply<Vec<StoredCoordination>>) {
        self.inner.queue.submit(Request::History(filter, reply));
    }

    fn adopt(&self, stores: Vec<StoreName>, reply: JournalReply<Vec<OpenCoordination>>) {
        self.inner.polls.watch(&stores);
        self.inner.queue.submit(Request::Adopt(stores, None, reply));
    }

    fn keeps_sleepers(&self) -> bool {
        true
    }

    fn begin_read(&self, reply: JournalReply<Box<dyn WatchedRead>>) {
        deliveries::begin_read(&self.inner, reply);
    }

    fn limit_begins(&self, limit: Duration) {
        self.inner.deadlines.set_limit(limit);
    }

    fn take_foreign_changes(&self) -> bool {
        self.inner.has_foreign_changes.swap(false, Ordering::SeqCst)
    }

    fn new_changes(&self, seen: Vec<i64>, _: Vec<CoordinationId>, reply: JournalReply<NewChanges>) {
        self.query_streams(reply, async move |connection, _| {
            changes::read(connection, &seen).await
        });
    }

    fn find_unknown(&self, ids: Vec<CoordinationId>, reply: JournalReply<Vec<CoordinationId>>) {
        self.query(reply, async move |connection, _| reader::find_unknown(connection, &ids).await);
    }

    fn services(&self, own: Option<String>, reply: JournalReply<Vec<super::ServiceEntry>>) {
        self.inner.queue.submit(Request::Services(own, reply));
    }

    fn owners(&self, ids: Vec<InstanceId>, reply: JournalReply<Vec<super::OwnerState>>) {
        self.query(reply, async move |connection, inner| {
            instances::states(connection, inner, &ids).await
        });
    }

    fn needs_migration(&self) -> bool {
        self.inner.options.is_read_only && !self.inner.options.migrates
    }

    fn notices(&self) -> Option<&dyn super::notices::Notices> {
        Some(self)
    }

    fn has_notes(&self) -> bool {
        true
    }

    fn notes(
        &self,
        change: super::NoteChange,
        prefix: &'static str,
        reply: JournalReply<super::NoteList>,
    ) {
        self.inner.queue.submit(Request::Notes(change, prefix, reply));
    }

    fn resume(&self, again: Vec<Append>, reply: JournalReply<()>) {
        self.inner.queue.submit(Request::Resume(again, reply));
    }

    fn advance_counters(&self, reply: JournalReply<()>) {
        self.query(reply, async |it, inner| writing::rewind::advance_counters(it, inner).await);
    }

    fn records_votes(&self) -> bool {
        true
    }

    /// Always false, because a process on any machine may open the journal at any time.
    fn is_alone(&self) -> bool {
        false
    }

    fn streams(&self) -> Option<&dyn Streams> {
        self.inner.has_events.load(Ordering::Relaxed).then_some(self)
    }

    fn lacks_streams(&self) -> Option<&'static str> {
        self.streams().is_none().then_some(
            "its event tables are missing, or the database user lacks privileges on them; have \
             the owner of the journal's tables run the output of `unanimity migrate \
             --print-sql` and grant the privileges, then restart the service",
        )
    }

    fn lacks_bus(&self) -> Option<&'static str> {
        self.inner.polls.is_needed().then_some(
            "choreographed sagas need an event bus with a dedicated session, but the journal's \
             address is a pooler in transaction mode; pass event_bus=PostgresEventBus(...) with a \
             direct address, or set event_bus.backend to postgres and event_bus.url",
        )
    }

    fn runs(&self) -> Option<&dyn Runs> {
        Some(self)
    }

    fn meter(&self) -> Option<&Meter> {
        Some(&self.inner.queue.meter)
    }

    fn probe(&self, reply: JournalReply<()>) {
        match self.inner.error() {
            // The writer does not serve requests while it is backing off.
            Some(error) => reply.send(Err(error)),
            None => self.inner.queue.submit(Request::Probe(reply)),
        }
    }

    fn ping(&self, unused: CoordinationId, reply: JournalReply<()>) {
        let reply = reply.from_answer(|found: Result<bool, JournalError>| found.map(drop));
        self.inner.queue.submit(Request::IsUnused(unused, reply));
    }

    fn has_ended(&self) -> bool {
        self.inner.queue.is_shut()
    }

    fn status(&self, reply: JournalReply<JournalStatus>) {
        self.query(reply, async |connection, inner| reader::status(connection, inner).await);
    }

    fn server_facts(&self, reply: JournalReply<Vec<(String, String)>>) {
        self.query(reply, async |connection, _| reader::server_facts(connection).await);
    }

    fn backup(&self, file: PathBuf, reply: JournalReply<BackupSummary>) {
        self.query(reply, async move |connection, inner| {
            if connection.is_guest() {
                return backup::write(&inner.connect().await?, &file).await;
            }
            backup::write(connection, &file).await
        });
    }

    fn retain_some(
        &self,
        age: Duration,
        removable: Removable,
        at_most: u64,
        reply: JournalReply<u64>,
    ) {
        let removal = reader::removal(&self.inner, now() - age, removable, (0, at_most), reply);
        self.inner.queue.submit(removal);
    }

    fn retention_note(&self, key: String, reply: JournalReply<Option<String>>) {
        self.query(reply, async move |connection, _| {
            let sql = "SELECT value FROM journal_meta WHERE key = $1";
            table::first(&connection.query(sql, &[&key]).await?)
        });
    }

    fn set_retention_note(&self, key: String, text: String, reply: JournalReply<()>) {
        self.query(reply, async move |connection, _| {
            let sql = "INSERT INTO journal_meta VALUES ($1, $2) \
                       ON CONFLICT (key) DO UPDATE SET value = excluded.value";
            connection.query(sql, &[&key, &text]).await.map(drop)
        });
    }

    fn count_ended(&self, age: Duration, removable: Removable, reply: JournalReply<u64>) {
        self.query(reply, async move |connection, _| {
            reader::count_ended(connection, Timestamptz(now() - age), &removable).await
        });
    }

    fn close(&self) {
        // A forked child has no journal thread to join, and a thread that did not survive the fork
        // may hold a mutex forever.
        if std::process::id() != self.process {
            return;
        }
        self.inner.queue.shut(JournalError::Closed);
        let thread = lock(&self.thread).take();
        if let Some(thread) = thread {
            join_unless_current(thread);
        }
    }
}

impl Drop for PostgresJournal {
    fn drop(&mut self) {
        self.close();
    }
}
