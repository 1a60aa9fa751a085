//! A bus in a PostgreSQL database, shared by all processes that use the database.
//!
//! `publisher` sends events. `session` sends heartbeats, exchanges reports for claims (`poll`), and
//! serves each `request`. `shared` holds the state of both, and `connection` opens their
//! connections, which must go directly to the server or through a pooler in session mode. The core
//! logic runs in the database (`db/migrations/postgres_bus`).
//!
//! A line (a row of `bus_lines`) is one group's cursor in one stream. Only one session can claim a
//! line at a time, which preserves order and makes group members competing consumers. If a process
//! dies, the others terminate its session after two seconds. Publishing is serialized across the
//! database, and each publish writes a batch of queued events. Events are deduplicated by id for as
//! long as they are retained. Invariants: callers get their response after a durable commit; they
//! wait at most `patience` for an unavailable server.

mod connection;
mod poll;
mod publisher;
mod request;
mod session;
mod shared;

use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use self::shared::SharedBus;
use super::request::{BusQueue, Request};
use super::shutdown::shut_down_off_runtime;
use super::{
    BusEvent, BusReply, EventBus, EventBusError, ParkedEvent, SubscribeRequest, SubscriptionId,
};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::db::postgres::Server;

const COMPONENT: &str = "the PostgreSQL event bus";
/// How long closing waits for the server after the last handler has finished.
const CLOSE_MAX: Duration = Duration::from_secs(5);

/// The options of a bus.
#[derive(Clone, Copy, Debug)]
pub struct PostgresBusOptions {
    /// How long publishes and requests wait for an unavailable server. Default 10 s.
    pub patience: Duration,
    /// How long handled events and their ids are retained. Default 1 h.
    pub kept_for: Duration,
    /// The maximum number of handled events to retain. Default `100_000`.
    pub kept_max: usize,
}

impl Default for PostgresBusOptions {
    fn default() -> Self {
        Self {
            patience: Duration::from_secs(10),
            kept_for: Duration::from_secs(3_600),
            kept_max: 100_000,
        }
    }
}

/// A bus in a PostgreSQL database.
pub struct PostgresEventBus {
    inner: Arc<SharedBus>,
    running: Mutex<Vec<JoinHandle<()>>>,
}

impl PostgresEventBus {
    /// Opens a bus in the database at `dsn`. Its tasks run on `runtime` and connect in the
    /// background. If the server is unavailable, later calls fail.
    pub fn open(
        dsn: &str,
        options: PostgresBusOptions,
        runtime: Handle,
    ) -> Result<Self, EventBusError> {
        let server = Server::parse(dsn, COMPONENT).map_err(|error| EventBusError::Refused {
            bus: "in PostgreSQL".to_owned(),
            reason: error.to_string(),
        })?;
        let inner = Arc::new(SharedBus::new(server, options, runtime.clone()));
        let running = vec![
            runtime.spawn_boxed(publisher::run(inner.clone())),
            runtime.spawn_boxed(session::run(inner.clone())),
        ];
        Ok(Self { inner, running: Mutex::new(running) })
    }

    fn take_running(&self) -> Vec<JoinHandle<()>> {
        std::mem::take(&mut *lock(&self.running))
    }

    /// Stops the tasks. Does nothing if they have already stopped.
    fn end(inner: &Arc<SharedBus>, running: Vec<JoinHandle<()>>) {
        if running.is_empty() {
            return;
        }
        let (sender, ended) = mpsc::channel();
        let (finished, handlers) = mpsc::channel();
        for member in inner.close() {
            let (sender, finished, inner, leaving) =
                (sender.clone(), finished.clone(), inner.clone(), member.clone());
            member.end(move || {
                let reply = Reply::new(move |_| {
                    let _ = sender.send(());
                });
                inner.request(Request::Leave(leaving, reply));
                let _ = finished.send(());
            });
        }
        drop((sender, finished));
        // Returns once no handler is running, which is bounded by the handler timeouts.
        while handlers.recv().is_ok() {}
        let until = Instant::now() + CLOSE_MAX;
        let left = || until.saturating_duration_since(Instant::now());
        while ended.recv_timeout(left()).is_ok() {}
        inner.is_closing.send_replace(true);
        let (sender, tasks_ended) = mpsc::channel();
        for task in running {
            let sender = sender.clone();
            inner.runtime.spawn_boxed(async move {
                let _ = task.await;
                let _ = sender.send(());
            });
        }
        drop(sender);
        // Tasks that are still running at the deadline finish in the background.
        while tasks_ended.recv_timeout(left()).is_ok() {}
        inner.fail(true, &EventBusError::Closed);
    }
}

impl EventBus for PostgresEventBus {
    fn is_durable(&self) -> bool {
        true
    }

    fn publish(&self, event: BusEvent, reply: BusReply<()>) {
        self.inner.publish(event, reply);
    }

    fn subscribe(&self, request: SubscribeRequest, reply: BusReply<SubscriptionId>) {
        self.inner.subscribe(request, reply);
    }

    fn unsubscribe(&self, id: SubscriptionId, reply: BusReply<bool>) {
        self.inner.unsubscribe(id, reply);
    }

    fn parked(&self, limit: usize, reply: BusReply<Vec<ParkedEvent>>) {
        self.inner.request(Request::Parked(limit, reply));
    }

    fn unclaimed(&self, reply: BusReply<Vec<super::Unclaimed>>) {
        self.inner.request(Request::Unclaimed(reply));
    }

    fn redrive(&self, event_id: String, group: String, reply: BusReply<bool>) {
        self.inner.request(Request::Redrive { event_id, group, reply });
    }

    fn close(&self) {
        Self::end(&self.inner, self.take_running());
    }
}

impl Drop for PostgresEventBus {
    fn drop(&mut self) {
        let (inner, running) = (self.inner.clone(), self.take_running());
        shut_down_off_runtime(move || Self::end(&inner, running));
    }
}
