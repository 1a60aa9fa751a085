//! State shared by the writer, the reader and the heartbeat.
//!
//! Invariant: no lock in this module is held across an await.

use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::mpsc::UnboundedSender;
use tokio::sync::watch;

use super::COMPONENT;
use super::error::{Connection, Result, Session, StorageError};
use super::notifications::{self, CHANNEL, Outbox, Woken};
use super::options::PostgresJournalOptions;
use super::polling::Polls;
use super::reader::lookups::Lookups;
use super::writing::deadlines::Deadlines;
use super::writing::queue::{Queue, Request};
use super::writing::silence::Silence;
use crate::base::sync::lock;
use crate::db::instance::mint_instance_id;
use crate::db::postgres::{
    ConnectionOptions, ConsensusLog, Scope, Server, SynchronousCommit, Traffic, confirm_visible_sql,
};
use crate::journal::JournalError;
use crate::journal::queue::Request as _;
use crate::model::ids::InstanceId;

const CONNECTION_OPTIONS: ConnectionOptions = ConnectionOptions {
    answer_timeout: Duration::from_secs(15),
    synchronous_commit: SynchronousCommit::AtLeastLocalDisk,
    forces_indexes: false,
};

/// Inserts a row for a write that is rolled back.
pub(crate) const TEST_ROW: &str = "INSERT INTO coordination_records \
     (coordination_id, version, epoch, kind, recorded_at, body) \
     VALUES ('test of process ' || pg_backend_pid(), 0, 0, 'test', now(), repeat('x', 1000))";

/// The state of an open journal.
pub(crate) struct Inner {
    pub(crate) server: Arc<Server>,
    pub(crate) own: InstanceId,
    pub(crate) queue: Queue,
    pub(crate) options: PostgresJournalOptions,
    /// Whether the writer has written its last record.
    pub(crate) has_writer_exited: watch::Sender<bool>,
    /// Set if the journal is of an earlier generation, and must be opened again for reading only.
    pub(crate) is_left_unmigrated: AtomicBool,
    /// Whether the event tables existed when the journal was opened.
    pub(crate) has_events: AtomicBool,
    /// Whether the tables of workflow runs exist, and whether runs may be recorded.
    pub(crate) has_run_tables: AtomicBool,
    pub(crate) are_runs_enabled: AtomicBool,
    pub(crate) outbox: Outbox,
    pub(crate) lookups: Lookups,
    pub(crate) woken: Arc<Woken>,
    pub(crate) polls: Polls,
    pub(crate) silence: Silence,
    pub(crate) deadlines: Deadlines,
    /// The process's shared connection, once a query has borrowed it.
    pub(crate) borrowed: Mutex<Option<Connection>>,
    /// Whether this process has tried to create the index for reads of the stores.
    pub(crate) has_tried_index: AtomicBool,
    /// See [`crate::journal::Journal::take_foreign_changes`].
    pub(crate) has_foreign_changes: AtomicBool,
    /// The scope of the journal's schema, once it has been opened.
    scope: OnceLock<Scope>,
    /// The reader's channel, for requests that need not wait for queued records.
    pub(crate) reader: OnceLock<UnboundedSender<Request>>,
    /// Set if the service has a consensus service.
    pub(crate) consensus_log: OnceLock<Arc<ConsensusLog>>,
    /// How many times this process has checked for coordinations to adopt.
    pub(crate) adoptions: AtomicU32,
    reconnected_at: Mutex<Option<Instant>>,
    /// The last error from each source, indexed by [`HealthSource`].
    errors: Mutex<[Option<JournalError>; 2]>,
}

/// The task that reports whether the journal is writable. The heartbeat is needed because an idle
/// writer cannot detect a failure.
#[derive(Clone, Copy)]
pub(crate) enum HealthSource {
    Writer,
    Heartbeat,
}

impl Inner {
    pub(crate) fn new(server: Server, own: InstanceId, options: PostgresJournalOptions) -> Self {
        Self {
            server: Arc::new(server),
            own,
            queue: Queue::default(),
            options,
            has_writer_exited: watch::Sender::new(false),
            is_left_unmigrated: AtomicBool::new(false),
            has_events: AtomicBool::new(false),
            has_run_tables: AtomicBool::new(false),
            are_runs_enabled: AtomicBool::new(false),
            outbox: Outbox::default(),
            lookups: Lookups::default(),
            woken: Arc::default(),
            polls: Polls::default(),
            silence: Silence::default(),
            deadlines: Deadlines::default(),
            borrowed: Mutex::new(None),
            has_tried_index: AtomicBool::new(false),
            has_foreign_changes: AtomicBool::new(false),
            scope: OnceLock::new(),
            reader: OnceLock::new(),
            consensus_log: OnceLock::new(),
            adoptions: AtomicU32::new(0),
            reconnected_at: Mutex::new(None),
            errors: Mutex::default(),
        }
    }

    /// The state of a new instance in the database at `dsn`. Errors name `path`.
    pub(crate) fn at(
        dsn: &str,
        options: PostgresJournalOptions,
        path: &str,
    ) -> Result<Self, JournalError> {
        let server = Server::parse(dsn, COMPONENT).map_err(|it| JournalError::open(path, it))?;
        let own = mint_instance_id().map_err(|it| JournalError::open(path, it))?;
        Ok(Self::new(server, own, options))
    }

    /// Sends a request straight to the reader, without waiting for queued records.
    pub(crate) fn send_to_reader(&self, request: Request) {
        match self.reader.get() {
            Some(reader) if !self.queue.is_shut() => {
                if let Err(unsent) = reader.send(request) {
                    unsent.0.fail(JournalError::Closed);
                }
            }
            _ => request.fail(JournalError::Closed),
        }
    }

    /// Why the journal cannot be written, if a failure is known.
    pub(crate) fn error(&self) -> Option<JournalError> {
        lock(&self.errors).iter().flatten().next().cloned()
    }

    /// Records a source's status, and notifies the listener if the journal's health has changed.
    pub(crate) fn report_health(&self, source: HealthSource, error: Option<JournalError>) {
        let was_healthy = self.error().is_none();
        lock(&self.errors)[source as usize] = error;
        let error = self.error();
        if was_healthy != error.is_none() {
            self.queue.listener.health_changed(error);
        }
    }

    /// The server and database, for display.
    pub(crate) fn label(&self) -> &str {
        &self.server.label
    }

    /// Opens a general-purpose connection.
    pub(crate) async fn connect(&self) -> Result<Connection> {
        self.open_confirmed(&CONNECTION_OPTIONS).await
    }

    /// Opens a connection for statements that select by key.
    pub(crate) async fn connect_for_keys(&self) -> Result<Connection> {
        let options = ConnectionOptions { forces_indexes: true, ..CONNECTION_OPTIONS };
        self.open_confirmed(&options).await
    }

    /// Borrows the process's shared connection, for statements that each take less than `limit`.
    pub(crate) async fn borrow(&self, forces_indexes: bool, limit: Duration) -> Result<Connection> {
        let options = ConnectionOptions { forces_indexes, ..CONNECTION_OPTIONS };
        if let Some(open) = lock(&self.borrowed).as_ref().filter(|it| !it.client.is_closed()) {
            return Ok(open.guest(&options, limit));
        }
        let shared = Connection::shared(&self.server, &options, Traffic::Requests);
        let shared = Self::confirmed(self.silence.interrupts(Box::pin(shared)).await?).await?;
        Ok(lock(&self.borrowed).insert(shared).guest(&options, limit))
    }

    async fn open_confirmed(&self, options: &ConnectionOptions) -> Result<Connection> {
        let opening = Box::pin(Connection::open(&self.server, options));
        let mut connection = self.silence.interrupts(opening).await?;
        if self.options.is_read_only {
            connection.set_read_only().await?;
            return Ok(connection);
        }
        Self::confirmed(connection).await
    }

    /// A new connection may follow a crash, which makes unconfirmed commits visible.
    async fn confirmed(connection: Connection) -> Result<Connection> {
        match connection.batch_execute(&confirm_visible_sql(TEST_ROW)).await {
            Err(error @ StorageError::NoResponse(_)) => Err(error),
            // The tables may not exist yet, and a full disk must not prevent queries.
            _ => Ok(connection),
        }
    }

    /// The channel on which messages and published values are announced.
    pub(crate) fn channel(&self) -> String {
        self.scope.get().cloned().unwrap_or_default().name(CHANNEL)
    }

    /// Joins the shared connection, and reports the messages that other processes announce.
    pub(crate) async fn connect_to_listen(&self) -> Result<Session> {
        let options = ConnectionOptions { forces_indexes: true, ..CONNECTION_OPTIONS };
        let (listener, woken) = (self.queue.listener.clone(), Arc::clone(&self.woken));
        let (own, peers) = (self.own.clone(), Arc::clone(&self.outbox.peers));
        let notified = move |notification: tokio_postgres::Notification| {
            // Another program may use the channel.
            let _ =
                notifications::receive(notification.payload(), (&own, &peers), &listener, &woken);
        };
        let shared = Connection::shared(&self.server, &options, Traffic::Heartbeats).await?;
        self.polls.set_needed(shared.is_pooled());
        let session = Session::on(shared, notified);
        if self.scope.get().is_none() {
            let scope = session.scope_of("journal_meta").await?;
            self.scope.get_or_init(|| scope);
        }
        session.listen(&self.channel()).await?;
        Ok(session)
    }

    /// How long an instance like this one counts as alive after it has lost its connection.
    pub(crate) fn takeover_delay(&self) -> Duration {
        if self.polls.is_needed() { self.options.heartbeat_timeout } else { self.options.grace }
    }

    /// When this instance last reconnected, if it has ever lost its connection.
    pub(crate) fn reconnected_at(&self) -> Option<Instant> {
        *lock(&self.reconnected_at)
    }

    pub(crate) fn set_reconnected(&self) {
        *lock(&self.reconnected_at) = Some(Instant::now());
        self.queue.listener.notifications_lost();
        self.queue.listener.reconnected();
    }
}
