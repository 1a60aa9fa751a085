//! One network connection, and the list of those that this process has open.
//!
//! The journals and lock managers of a process share one link for each address. It has a dedicated
//! thread, so that a busy caller cannot delay the heartbeats of another. Invariants: a link is
//! closed when its last user drops it; a forked child never uses its parent's links.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::RwLock;
use tokio::sync::mpsc::UnboundedSender;
use tokio::task::JoinHandle;
use tokio_postgres::{AsyncMessage, Client, Notification, Statement};

use super::connection::{ConnectionOptions, ServerError, SynchronousCommit, within};
use super::own_session::{Route, find_route};
use super::server::{ConnectionDriver, Server, describe, query_row};
use super::settings::Facts;
use crate::base::sync::lock;
use crate::base::tasks::{Heartbeats, spawn_boxed};

/// A user with a shorter timeout could not wait for the statements of other components.
const SHARED_TIMEOUT_MIN: Duration = Duration::from_secs(2);

static OPEN: Mutex<Vec<Entry>> = Mutex::new(Vec::new());

struct Entry {
    process: u32,
    address: Arc<str>,
    users: Option<Users>,
    link: Weak<Link>,
}

/// What a shared connection is needed for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Short statements.
    Requests,
    /// Heartbeats. Behind a pooler in transaction mode, each component has a connection for them,
    /// because every statement ahead of them would wait for the pooler again.
    Heartbeats,
}

/// Who shares a link.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Users {
    traffic: Traffic,
    /// Identifies a component that shares the link only among its own tasks.
    component: Option<usize>,
}

/// A receiver of notifications.
pub(super) struct Subscriber {
    pub(super) id: u64,
    pub(super) channels: Vec<String>,
    pub(super) sender: UnboundedSender<Notification>,
}

/// `None` once the connection has closed.
type Subscribers = Mutex<Option<Vec<Subscriber>>>;

/// The task that does the socket I/O.
struct Driver(JoinHandle<()>);

impl Drop for Driver {
    fn drop(&mut self) {
        // This closes the socket even if the server is not responding.
        self.0.abort();
    }
}

pub(super) struct Link {
    pub(super) raw: Client,
    pub(super) facts: Facts,
    pub(super) route: Route,
    /// The runtime of the driver.
    pub(super) runtime: Handle,
    /// Requests that may be pipelined hold it for reading.
    pub(super) turn: Arc<RwLock<()>>,
    /// Admits one guest at a time, which bounds the delay of a heartbeat.
    pub(super) guest: tokio::sync::Mutex<()>,
    pub(super) prepared: Mutex<HashMap<String, Statement>>,
    pub(super) subscribers: Arc<Subscribers>,
    driver: Driver,
    is_broken: AtomicBool,
    /// The thread of a shared link.
    thread: Option<Heartbeats>,
}

impl Link {
    /// Opens a link for one user.
    pub(super) async fn dedicated(
        server: &Server,
        options: &ConnectionOptions,
    ) -> Result<Arc<Self>, ServerError> {
        Ok(Box::pin(Self::open(server, options, None)).await?.register(server, None))
    }

    /// Returns this process's shared link to the server, and opens it if necessary.
    pub(super) async fn shared(
        server: &Server,
        timeout: Duration,
        traffic: Traffic,
    ) -> Result<Arc<Self>, ServerError> {
        let own = std::ptr::from_ref(server).addr();
        let component = (timeout < SHARED_TIMEOUT_MIN).then_some(own);
        let users = Users { traffic: Traffic::Requests, component };
        let main = Self::shared_by(server, timeout, users).await?;
        if traffic == Traffic::Requests || !main.is_pooled() {
            return Ok(main);
        }
        let users = Users { traffic, component: Some(own) };
        // The pooler may accept no more clients.
        Ok(Self::shared_by(server, timeout, users).await.unwrap_or(main))
    }

    /// This process's shared link to the server, if it is open.
    pub(super) fn existing(server: &Server) -> Option<Arc<Self>> {
        find(&lock(&OPEN), server, Users { traffic: Traffic::Requests, component: None })
    }

    async fn shared_by(
        server: &Server,
        answer_timeout: Duration,
        users: Users,
    ) -> Result<Arc<Self>, ServerError> {
        if let Some(link) = find(&lock(&OPEN), server, users) {
            return Ok(link);
        }
        let options = ConnectionOptions {
            answer_timeout,
            synchronous_commit: SynchronousCommit::On,
            forces_indexes: true,
        };
        let thread = Heartbeats::start(&Handle::current());
        let handle = thread.handle.clone();
        let mut opening = Box::pin(Self::open(server, &options, Some(thread)));
        let opened = poll_fn(|context| {
            // The socket and the driver belong to the runtime that is current.
            let _entered = handle.enter();
            opening.as_mut().poll(context)
        });
        Ok(opened.await?.register(server, Some(users)))
    }

    async fn open(
        server: &Server,
        options: &ConnectionOptions,
        thread: Option<Heartbeats>,
    ) -> Result<Self, ServerError> {
        let (limit, is_shared) = (Some(options.answer_timeout), thread.is_some());
        let connect = async {
            let turn = server.first_queries.turn().await;
            server.connect_to_cancel().await.map(|opened| (turn, opened))
        };
        let connected = Box::pin(within(limit, connect)).await;
        let (turn, (raw, driver, canceller)) = connected.map_err(ServerError::while_connecting)?;
        let subscribers = Arc::new(Mutex::new(Some(Vec::new())));
        let driver = Driver(spawn_boxed(drive_and_notify(driver, Arc::clone(&subscribers))));
        let query = turn.run(async move {
            let facts = Facts::read(&raw).await;
            (facts, raw, driver, thread)
        });
        let responded = Box::pin(within(limit, query)).await;
        let (facts, raw, driver, thread) = responded.map_err(ServerError::while_connecting)?;
        let mut facts = facts.map_err(ServerError::while_connecting)?;
        let route = find_route(server, &raw, &canceller, &facts).await;
        let route = route.map_err(ServerError::while_connecting)?;
        server.first_queries.set_direct(route == Route::Direct);
        if route != Route::Direct {
            facts.behind_pooler(server.search_path());
        }
        if route != Route::TransactionPooler {
            within(limit, query_row(&raw, &facts.for_session(options, is_shared))).await?;
        }
        Ok(Self {
            raw,
            facts,
            route,
            runtime: Handle::current(),
            turn: Arc::default(),
            guest: tokio::sync::Mutex::default(),
            prepared: Mutex::default(),
            subscribers,
            driver,
            is_broken: AtomicBool::new(false),
            thread,
        })
    }

    /// Adds the link to the list, unless its users have opened another one in the meantime.
    fn register(self, server: &Server, users: Option<Users>) -> Arc<Self> {
        let mut open = lock(&OPEN);
        if let Some(other) = users.and_then(|users| find(&open, server, users)) {
            return other;
        }
        let link = Arc::new(self);
        open.retain(|entry| entry.link.strong_count() > 0);
        open.push(Entry {
            process: std::process::id(),
            address: Arc::clone(&server.identity),
            users,
            link: Arc::downgrade(&link),
        });
        link
    }

    pub(super) fn is_pooled(&self) -> bool {
        self.route == Route::TransactionPooler
    }

    pub(super) fn is_shared(&self) -> bool {
        self.thread.is_some()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_broken.load(Ordering::Acquire) || self.raw.is_closed()
    }

    /// Closes the connection for all of its users.
    pub(super) fn close(&self) {
        self.is_broken.store(true, Ordering::Release);
        self.driver.0.abort();
        *lock(&self.subscribers) = None;
    }
}

impl Entry {
    fn link_to(&self, server: &Server) -> Option<Arc<Link>> {
        if self.address != server.identity || self.process != std::process::id() {
            return None;
        }
        self.link.upgrade().filter(|link| !link.is_closed())
    }
}

fn find(open: &[Entry], server: &Server, users: Users) -> Option<Arc<Link>> {
    open.iter().filter(|entry| entry.users == Some(users)).find_map(|entry| entry.link_to(server))
}

/// The kind of pooler at this address. It is known only while a link stays open, because a pooler
/// may restart in another mode.
pub(super) fn known_pooler(server: &Server) -> Option<Route> {
    let open = lock(&OPEN);
    let links = open.iter().filter_map(|entry| entry.link_to(server));
    links.map(|link| link.route).find(|route| *route != Route::Direct)
}

/// Closes this process's links to a server, which fails their pending statements.
pub fn close_links_to(server: &Server) {
    let links: Vec<_> = lock(&OPEN).iter().filter_map(|entry| entry.link_to(server)).collect();
    for link in links {
        link.close();
    }
}

/// Polls a connection's driver until the connection closes. The caller spawns this as a task.
pub async fn drive(driver: ConnectionDriver) {
    drive_and_notify(driver, Arc::default()).await;
}

async fn drive_and_notify(mut driver: ConnectionDriver, subscribers: Arc<Subscribers>) {
    while let Some(message) = poll_fn(|context| driver.poll_message(context)).await {
        match message {
            Ok(AsyncMessage::Notification(notification)) => {
                for subscriber in lock(&subscribers).iter().flatten() {
                    if subscriber.channels.iter().any(|it| it == notification.channel()) {
                        // Sending fails only while the subscriber's runtime is shutting down.
                        let _ = subscriber.sender.send(notification.clone());
                    }
                }
            }
            Ok(_) => {}
            Err(error) => {
                tracing::debug!(error = %describe(&error), "a PostgreSQL connection was closed");
                break;
            }
        }
    }
    *lock(&subscribers) = None;
}
