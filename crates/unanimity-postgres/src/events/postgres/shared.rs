//! State shared by the tasks of a PostgreSQL bus: queued work, members and notifications.
//!
//! Opens the bus's connections, and creates its tables.
//! `publisher` and `session` each have one connection.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::PostgresBusOptions;
use super::wakeups::{KINDS, Wakeups};
use crate::base::sync::lock;
use crate::db::DbError;
use crate::db::postgres::migration::migrate_bus;
use crate::db::postgres::{self, ConnectionOptions, Server, ServerError, SynchronousCommit};
use crate::events::EventBusError;
use crate::events::member::Member;
use crate::events::request::{Backlog, BusQueue, PendingRequest, Publish};

/// The queue of a bus in PostgreSQL.
pub struct SharedBus {
    pub(super) server: Server,
    pub(super) options: PostgresBusOptions,
    pub(super) runtime: Handle,
    state: Mutex<Backlog>,
    last_failure: Mutex<Option<QueryError>>,
    pub(super) wakeups: Mutex<Wakeups>,
    pub(super) to_publish: Notify,
    pub(super) work_ready: Notify,
    pub(super) is_closing: watch::Sender<bool>,
}

impl BusQueue for SharedBus {
    const WAITING: &str = "for the server";

    fn label(&self) -> &str {
        &self.server.label
    }

    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        lock(&self.state)
    }

    fn notify_publish(&self) {
        self.to_publish.notify_one();
    }

    fn notify_work(&self) {
        self.work_ready.notify_one();
    }
}

impl SharedBus {
    pub(super) fn new(server: Server, options: PostgresBusOptions, runtime: Handle) -> Self {
        Self {
            server,
            options,
            runtime,
            state: Mutex::default(),
            wakeups: Mutex::default(),
            to_publish: Notify::new(),
            work_ready: Notify::new(),
            last_failure: Mutex::default(),
            is_closing: watch::Sender::new(false),
        }
    }

    /// Takes up to `limit` events from the front, totalling at most `bytes_max` bytes. Always takes
    /// at least one, if any are queued.
    pub(super) fn take_publishes(&self, limit: usize, bytes_max: usize) -> Vec<Publish> {
        let mut state = lock(&self.state);
        let mut bytes = 0;
        let fitting = state.publishes.iter().take(limit).take_while(|publish| {
            bytes += publish.event.body.json_size_bound();
            bytes <= bytes_max
        });
        let count = fitting.count().max(1).min(state.publishes.len());
        state.publishes.drain(..count).collect()
    }

    pub(super) fn has_publishes(&self) -> bool {
        !lock(&self.state).publishes.is_empty()
    }

    /// Requeues events at the front.
    pub(super) fn put_back(&self, publishes: Vec<Publish>) {
        let mut state = lock(&self.state);
        for publish in publishes.into_iter().rev() {
            state.publishes.push_front(publish);
        }
    }

    pub(super) fn take_request(&self) -> Option<PendingRequest> {
        lock(&self.state).requests.pop_front()
    }

    pub(super) fn put_back_request(&self, pending: PendingRequest) {
        lock(&self.state).requests.push_front(pending);
    }

    /// Fails the queued work that has timed out, or all of it if `is_all` is set.
    pub(super) fn fail(&self, is_all: bool, error: &EventBusError) {
        let longest = self.options.patience;
        let (publishes, requests) = {
            let mut state = lock(&self.state);
            let is_late = |queued_at: Instant| is_all || queued_at.elapsed() >= longest;
            let count = state.publishes.iter().take_while(|one| is_late(one.queued_at)).count();
            let publishes: Vec<Publish> = state.publishes.drain(..count).collect();
            let count = state.requests.iter().take_while(|one| is_late(one.queued_at)).count();
            let requests: Vec<PendingRequest> = state.requests.drain(..count).collect();
            (publishes, requests)
        };
        for publish in publishes {
            publish.reply.send(Err(error.clone()));
        }
        for pending in requests {
            pending.request.fail(error.clone());
        }
    }

    /// Records a connection failure.
    pub(super) fn connection_failed(&self, failure: QueryError) {
        let error = self.unavailable(failure.message());
        let is_refused = matches!(failure, QueryError::Refused(_));
        if lock(&self.last_failure).replace(failure).is_none() {
            tracing::warn!(%error, "the event bus lost its connection to the server; retrying");
        }
        self.fail(is_refused, &error);
    }

    /// Fails the work that has timed out while a connection is still being opened.
    pub(super) fn fail_expired(&self) {
        let failure = lock(&self.last_failure).clone();
        let unanswered = "cannot connect: the server is not responding";
        let message = failure.as_ref().map_or(unanswered, QueryError::message);
        self.fail(false, &self.unavailable(message));
    }

    pub(super) fn connection_succeeded(&self) {
        *lock(&self.last_failure) = None;
    }

    pub(super) fn unavailable(&self, reason: &str) -> EventBusError {
        EventBusError::Unavailable { bus: self.label().to_owned(), reason: reason.to_owned() }
    }

    /// Handles a notification that there may be lines to claim.
    fn notified(&self, notification: &tokio_postgres::Notification) {
        let sender = notification.process_id();
        if notification.channel() == KINDS {
            return lock(&self.wakeups).name(sender, notification.payload());
        }
        let members = self.members();
        let is_due = lock(&self.wakeups).notified(sender, &members);
        if is_due {
            self.wake();
        } else {
            self.notify_work();
        }
    }

    /// Whether [`BusQueue::wake`] has been called since the last call to this method.
    pub(super) fn take_woken(&self) -> bool {
        std::mem::take(&mut lock(&self.state).is_woken)
    }

    pub(super) fn members(&self) -> Vec<Arc<Member>> {
        lock(&self.state).members.values().cloned().collect()
    }

    /// Completes when the bus is closed.
    pub(super) async fn closing(&self) {
        // This cannot fail, because the sender lives as long as `self`.
        let _ = self.is_closing.subscribe().wait_for(|is_closing| *is_closing).await;
    }
}

const SETTING: &str =
    "event_bus=PostgresEventBus(...), or in event_bus.url with event_bus.backend: postgres";

const OPTIONS: ConnectionOptions = ConnectionOptions {
    // Must be shorter than the session lease.
    answer_timeout: Duration::from_secs(10),
    synchronous_commit: SynchronousCommit::On,
    forces_indexes: true,
};

#[derive(Clone, Debug)]
pub(super) enum QueryError {
    /// The connection or the server failed. A retry may succeed.
    Unavailable(String),
    /// The server rejected the statement or the user. Retrying cannot help.
    Refused(String),
}

impl QueryError {
    pub(super) fn message(&self) -> &str {
        match self {
            Self::Unavailable(message) | Self::Refused(message) => message,
        }
    }
}

impl From<ServerError> for QueryError {
    /// Invalid values and exceeded limits are permanent errors. Deadlocks, shutdowns and full disks
    /// are transient.
    fn from(error: ServerError) -> Self {
        let is_about_statement = matches!(error.code.get(..2), Some("22" | "23" | "42" | "54"));
        let is_final = error.is_refusal || !error.is_connecting && is_about_statement;
        let message = error.to_string();
        if is_final { Self::Refused(message) } else { Self::Unavailable(message) }
    }
}

pub(super) type Connection = postgres::Connection<QueryError>;

pub(super) type Session = postgres::Session<QueryError>;

/// Opens a connection and creates any missing tables. Notifications from the server wake the
/// members.
pub(super) async fn connect(inner: &Arc<SharedBus>) -> Result<Session, QueryError> {
    let notified = Arc::clone(inner);
    let connection =
        Session::open(&inner.server, &OPTIONS, SETTING, move |it| notified.notified(&it)).await?;
    let migration = migrate_bus(&connection.client, &inner.server.label);
    let late = |_| QueryError::Unavailable("the server is not responding".to_owned());
    let migrated = timeout(OPTIONS.answer_timeout, migration).await.map_err(late)?;
    migrated.map_err(|error: DbError| {
        let is_lost = error.is_disconnect() || connection.client.is_closed();
        let message = error.to_string();
        if is_lost { QueryError::Unavailable(message) } else { QueryError::Refused(message) }
    })?;
    Ok(connection)
}
