//! A bus in a PostgreSQL database, shared by all processes that use the database.
//!
//! `publisher` sends events. `session` sends heartbeats, exchanges reports for claims (`poll`), and
//! serves each `request`; `wakeups` decides when it polls.
//! `shared` holds the state of both, and opens their connections, which must
//! go directly to the server or through a pooler in session mode. The core logic runs in the
//! database (`db/migrations/postgres_bus`).
//!
//! A line (a row of `bus_lines`) is one group's cursor in one stream. Only one session can claim a
//! line at a time, which preserves order and makes group members competing consumers. If a process
//! dies, the others terminate its session after two seconds. Publishing is serialized across the
//! database, and each publish writes a batch of queued events. Events are deduplicated by id for as
//! long as they are retained. Invariants: callers get their response after a durable commit; they
//! wait at most `patience` for an unavailable server.

mod poll;
mod publisher;
mod request;
mod session;
mod shared;
mod wakeups;

use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use self::shared::SharedBus;
use super::EventBusError;
use super::request::{BusQueue, DurableBus, Ending, Request};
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
    end: Ending,
    queue: Arc<SharedBus>,
}

impl DurableBus for PostgresEventBus {
    type Queue = SharedBus;

    fn queue(&self) -> &Arc<SharedBus> {
        &self.queue
    }

    fn ending(&self) -> &Ending {
        &self.end
    }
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
        let running = Mutex::new(vec![
            runtime.spawn_boxed(publisher::run(inner.clone())),
            runtime.spawn_boxed(session::run(inner.clone())),
        ]);
        Ok(Self {
            queue: inner.clone(),
            end: Ending(Arc::new(move || Self::end(&inner, &running))),
        })
    }

    /// Stops the tasks. Does nothing if they have already stopped.
    fn end(inner: &Arc<SharedBus>, running: &Mutex<Vec<JoinHandle<()>>>) {
        let running = std::mem::take(&mut *lock(running));
        if running.is_empty() {
            return;
        }
        let (sender, ended) = mpsc::channel::<()>();
        let (finished, handlers) = mpsc::channel::<()>();
        for member in inner.close() {
            let (sender, finished, inner, leaving) =
                (sender.clone(), finished.clone(), inner.clone(), member.clone());
            member.end(move || {
                inner.request(Request::Leave(leaving, Reply::new(move |_| drop(sender))));
                drop(finished);
            });
        }
        drop((sender, finished));
        // Returns once no handler is running, which is bounded by the handler timeouts.
        let _ = handlers.recv();
        let until = Instant::now() + CLOSE_MAX;
        let left = || until.saturating_duration_since(Instant::now());
        let _ = ended.recv_timeout(left());
        inner.is_closing.send_replace(true);
        let (sender, tasks_ended) = mpsc::channel::<()>();
        inner.runtime.spawn_boxed(async move {
            futures_util::future::join_all(running).await;
            drop(sender);
        });
        // Tasks that are still running at the deadline finish in the background.
        let _ = tasks_ended.recv_timeout(left());
        inner.backlog().is_finished = true;
        inner.fail(true, &EventBusError::Closed);
    }
}
