//! A session with the server, and the time until which it is guaranteed to be valid.
//!
//! **Validity.** The server expires a session that it has not heard from for the negotiated
//! timeout. The response to a write proves that the ensemble heard from us after it was sent, so
//! the session is valid for at least the timeout from that point. A read proves nothing, because a
//! server that is cut off from the others still responds to it. We subtract a quarter: in an
//! ensemble, a follower reports its clients to the leader every half tick, a timeout is at least
//! two ticks, and a follower that crashes loses the last half tick.
//!
//! **Flow control.** Responses on a connection arrive in order, so a heartbeat waits behind all
//! earlier requests. Thousands of concurrent requests would delay it beyond the session timeout.
//! Only a few requests may therefore be in flight, admitted in FIFO order (`request_permit`).
//!
//! **Size.** The server ends a session with one log record that lists its ephemeral nodes, and
//! cannot restart if that exceeds `jute.maxbuffer`. So each node first reserves its [`Room`].
//!
//! Invariants: a session grants nothing after `valid_until` or once it has ended. An ended session
//! is never revived.
//!
//! Coalesces queue reads among the requests in this process.
//! A thousand requests that are waiting for one lock all need the same list of nodes. At most one
//! read per container is in flight, and its result serves every request that asked before it was
//! sent, so no caller sees a result older than its request. A container is forgotten when this
//! process has no more requests in it.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use tokio::sync::{Mutex as AsyncMutex, Notify, Semaphore, SemaphorePermit, watch};
use zookeeper_client::{Client, Error, MultiWriteError};

use super::containers::Containers;
use super::queue::Queue;
use crate::base::sync::lock;

/// How many tasks may have requests in flight. Each task may have a few.
const CONCURRENT_REQUESTS_MAX: u32 = 64;
/// A request for this many nodes counts as another task.
const NODES_PER_PERMIT: usize = 16;
/// The maximum size of a write. The server's default limit is 1 MB, and its log record is larger.
pub(super) const REQUEST_BYTES_MAX: usize = 256 << 10;
/// The maximum length of the paths of a session's ephemeral nodes, which is half of that limit.
const NODE_BYTES_MAX: usize = 512 << 10;

/// A session's reservation for one ephemeral node.
pub(super) struct Room {
    pub(super) session: Arc<Session>,
    bytes: usize,
}

impl Drop for Room {
    fn drop(&mut self) {
        self.session.node_bytes.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

pub(super) struct Session {
    pub(super) client: Client,
    pub(super) number: u64,
    started: Instant,
    valid_until_us: AtomicU64,
    server_time_ms: AtomicI64,
    ended: watch::Sender<bool>,
    is_suspended: AtomicBool,
    /// Wakes the task that monitors a suspended session.
    wake: Notify,
    pub(super) containers: Containers,
    node_bytes: AtomicUsize,
    turn: Mutex<()>,
    pub(super) queue_reads: Arc<QueueReads>,
    request_permits: Semaphore,
}

impl Session {
    /// Creates a session whose first request, sent at `sent`, got a response.
    pub(super) fn new(client: Client, number: u64, sent: Instant) -> Self {
        let session = Self {
            client,
            number,
            started: sent,
            valid_until_us: AtomicU64::new(0),
            server_time_ms: AtomicI64::new(0),
            ended: watch::Sender::new(false),
            is_suspended: AtomicBool::new(false),
            wake: Notify::new(),
            containers: Containers::default(),
            node_bytes: AtomicUsize::new(0),
            turn: Mutex::default(),
            queue_reads: Arc::default(),
            request_permits: Semaphore::new(CONCURRENT_REQUESTS_MAX as usize),
        };
        session.record_contact(sent);
        session
    }

    /// Extends the session's validity, given that the server heard from us after `sent`.
    pub(super) fn record_contact(&self, sent: Instant) {
        let until = sent.saturating_duration_since(self.started) + self.validity();
        let until = u64::try_from(until.as_micros()).unwrap_or(u64::MAX);
        self.valid_until_us.fetch_max(until, Ordering::AcqRel);
        self.wake_if_suspended();
    }

    pub(super) fn record_server_time(&self, millis: i64) {
        self.server_time_ms.store(millis, Ordering::Relaxed);
    }

    /// The server's time at the last write of the presence node, in milliseconds, or 0.
    pub(super) fn server_time(&self) -> i64 {
        self.server_time_ms.load(Ordering::Relaxed)
    }

    fn validity(&self) -> Duration {
        self.client.session_timeout() * 3 / 4
    }

    pub(super) fn valid_until(&self) -> Instant {
        self.started + Duration::from_micros(self.valid_until_us.load(Ordering::Acquire))
    }

    /// When the last acknowledged write was sent.
    pub(super) fn last_contact(&self) -> Instant {
        self.valid_until().checked_sub(self.validity()).unwrap_or(self.started)
    }

    /// When the session is suspended if the server has not responded. This leaves time for several
    /// heartbeats.
    pub(super) fn suspend_at(&self) -> Instant {
        let until = self.valid_until();
        until.checked_sub(self.validity() / 2).unwrap_or(until)
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::SeqCst)
    }

    pub(super) fn suspend(&self, is_suspended: bool) {
        self.is_suspended.store(is_suspended, Ordering::SeqCst);
    }

    /// Wakes the monitoring task if the session is suspended. Called after a renewal or a grant.
    fn wake_if_suspended(&self) {
        if self.is_suspended() {
            self.wake.notify_one();
        }
    }

    /// Completes after [`Self::wake_if_suspended`].
    pub(super) async fn woken(&self) {
        self.wake.notified().await;
    }

    /// Whether the session may grant locks: it is still open, and valid by the local clock.
    pub(super) fn is_alive(&self) -> bool {
        !*self.ended.borrow() && Instant::now() < self.valid_until()
    }

    /// Ends the session. Returns false if it had already ended.
    pub(super) fn end(&self) -> bool {
        !self.ended.send_replace(true)
    }

    pub(super) async fn ended(&self) {
        // The sender lives as long as `self`.
        let _ = self.ended.subscribe().wait_for(|has_ended| *has_ended).await;
    }

    /// Runs `work`, or returns `None` if the session ends first.
    pub(super) async fn until_ended<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            result = work => Some(result),
            () = self.ended() => None,
        }
    }

    /// Reserves room for a node whose path has this length, unless the session is full.
    pub(super) fn reserve(self: &Arc<Self>, bytes: usize) -> Option<Room> {
        let add = |used: usize| Some(used + bytes).filter(|it| used == 0 || *it <= NODE_BYTES_MAX);
        self.node_bytes.try_update(Ordering::AcqRel, Ordering::Acquire, add).ok()?;
        Some(Room { session: Arc::clone(self), bytes })
    }

    pub(super) fn may_have_nodes(&self) -> bool {
        self.node_bytes.load(Ordering::Acquire) > 0
    }

    /// Rejects all further reservations, if there are none. Returns whether it did.
    pub(super) fn seal_if_unused(&self) -> bool {
        let bytes = &self.node_bytes;
        bytes.compare_exchange(0, NODE_BYTES_MAX, Ordering::AcqRel, Ordering::Acquire).is_ok()
    }

    /// Held while sending a write, so that none comes between another one and its pipelined read.
    pub(super) fn turn(&self) -> MutexGuard<'_, ()> {
        lock(&self.turn)
    }

    /// Waits for a permit to send requests for this many nodes. A task that holds a permit must not
    /// wait for another.
    pub(super) async fn request_permit(&self, nodes: usize) -> Option<SemaphorePermit<'_>> {
        let count = u32::try_from(1 + nodes / NODES_PER_PERMIT).unwrap_or(u32::MAX);
        self.request_permits.acquire_many(count.min(CONCURRENT_REQUESTS_MAX)).await.ok()
    }

    /// Like [`Self::delete`], for several nodes in their order, with as few requests as possible.
    pub(super) async fn delete_all(&self, paths: &[&str]) -> Result<bool, Error> {
        let longest = paths.iter().map(|path| path.len() + 20).max().unwrap_or(1);
        for paths in paths.chunks((REQUEST_BYTES_MAX / longest).max(1)) {
            if self.delete_together(paths).await.is_ok() {
                continue;
            }
            // One of them is gone, or the response was lost.
            for deleted in join_all(paths.iter().map(|path| self.delete(path))).await {
                if !deleted? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    async fn delete_together(&self, paths: &[&str]) -> Result<(), MultiWriteError> {
        let mut writer = self.client.new_multi_writer();
        for path in paths {
            writer.add_delete(path, None)?;
        }
        let _permit = self.request_permit(paths.len() / 2).await;
        let sent = Instant::now();
        let deleting = {
            let _turn = self.turn();
            writer.commit()
        };
        deleting.await?;
        self.record_contact(sent);
        Ok(())
    }

    /// Deletes a node, retrying until the server acknowledges it. Returns false if the session
    /// ended first, which also deletes an ephemeral node.
    pub(super) async fn delete(&self, path: &str) -> Result<bool, Error> {
        let deleted =
            |result: Result<(), Error>| if result == Err(Error::NoNode) { Ok(()) } else { result };
        self.retry(|| self.client.delete(path, None).map(deleted)).await
    }

    /// Writes a node's data, retrying until the server acknowledges it. Returns false if the node
    /// is gone.
    pub(super) async fn write(&self, path: &str, data: &[u8]) -> Result<bool, Error> {
        self.retry(|| self.client.set_data(path, data, None)).await
    }

    async fn retry<T, F>(&self, request: impl Fn() -> F) -> Result<bool, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        loop {
            let _permit = self.request_permit(1).await;
            let sent = Instant::now();
            match request().await {
                Ok(_) => {
                    self.record_contact(sent);
                    return Ok(true);
                }
                Err(Error::NoNode) => return Ok(false),
                Err(error) => match ErrorKind::of(&error) {
                    ErrorKind::Transient => {}
                    ErrorKind::SessionEnded => return Ok(false),
                    ErrorKind::Refused => return Err(error),
                },
            }
        }
    }
}

/// What an error means for the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ErrorKind {
    /// The response was lost. The driver reconnects to another server, and queues requests until
    /// then.
    Transient,
    /// The session is over, and its ephemeral nodes are deleted.
    SessionEnded,
    /// The server rejected the request.
    Refused,
}

impl ErrorKind {
    pub(super) fn of(error: &Error) -> Self {
        match error {
            Error::ConnectionLoss | Error::Timeout | Error::Throttled | Error::SessionMoved => {
                Self::Transient
            }
            Error::SessionExpired | Error::ClientClosed => Self::SessionEnded,
            // A transport-level failure.
            Error::Custom(_) => Self::Transient,
            _ => Self::Refused,
        }
    }
}

/// Formats an error, with a hint on how to fix it.
pub(super) fn describe(error: &Error) -> String {
    match error {
        Error::NoAuth => {
            "not authorized: the nodes belong to another user; check the user name and \
             password, or choose a different lock_root_path"
                .to_owned()
        }
        // The server accepts any user name and password, and checks them only against nodes.
        Error::AuthFailed => {
            "the server requires another way to authenticate, such as SASL, which unanimity does \
             not support; turn off its sessionRequireClientSASLAuth, or add digest to its \
             enforce.auth.schemes and pass a user name and password"
                .to_owned()
        }
        Error::Unimplemented => {
            "the server is too old; ZooKeeper 3.6 or later is required".to_owned()
        }
        Error::NoHosts => {
            "no server can be reached; check the address and that the server is running; for a \
             TLS port, prefix the address with tls://; a server also closes new connections from \
             a machine that has reached its maxClientCnxns"
                .to_owned()
        }
        other => other.to_string(),
    }
}

/// All containers in which this process has requests.
#[derive(Default)]
pub(super) struct QueueReads {
    containers: Mutex<HashMap<String, Arc<ContainerReads>>>,
}

struct ContainerReads {
    container: String,
    /// The most recent read. Locked while a read is in flight.
    last: AsyncMutex<Option<QueueRead>>,
    waiters: AtomicUsize,
}

struct QueueRead {
    sent: Instant,
    queue: Arc<Queue>,
}

/// A request's handle to the shared reads of a container.
pub(super) struct QueueReader {
    queue_reads: Arc<QueueReads>,
    reads: Arc<ContainerReads>,
    is_waiter: bool,
}

impl QueueReads {
    pub(super) fn reader(self: &Arc<Self>, container: &str) -> QueueReader {
        let mut containers = lock(&self.containers);
        let reads = containers.entry(container.to_owned()).or_insert_with(|| {
            Arc::new(ContainerReads {
                container: container.to_owned(),
                last: AsyncMutex::default(),
                waiters: AtomicUsize::new(0),
            })
        });
        QueueReader { queue_reads: Arc::clone(self), reads: Arc::clone(reads), is_waiter: false }
    }

    /// Whether a request of this session is waiting in the container.
    pub(super) fn has_waiters(&self, container: &str) -> bool {
        let containers = lock(&self.containers);
        containers.get(container).is_some_and(|it| it.waiters.load(Ordering::Relaxed) > 0)
    }
}

impl Drop for QueueReader {
    fn drop(&mut self) {
        let mut containers = lock(&self.queue_reads.containers);
        self.reads.waiters.fetch_sub(usize::from(self.is_waiter), Ordering::Relaxed);
        // Only the map and this reader still hold a reference.
        if Arc::strong_count(&self.reads) == 2 {
            containers.remove(&self.reads.container);
        }
    }
}

impl QueueReader {
    pub(super) fn count_as_waiter(&mut self) {
        if !std::mem::replace(&mut self.is_waiter, true) {
            self.reads.waiters.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns a view of the queue that is at most `age` old.
    pub(super) async fn queue(&self, client: &Client, age: Duration) -> Result<Arc<Queue>, Error> {
        let now = Instant::now();
        let oldest = now.checked_sub(age).unwrap_or(now);
        let mut last = self.reads.last.lock().await;
        if let Some(read) = &*last
            && read.sent > oldest
        {
            return Ok(Arc::clone(&read.queue));
        }
        let sent = Instant::now();
        let queue = Arc::new(Queue::of(client.list_children(&self.reads.container).await?));
        *last = Some(QueueRead { sent, queue: Arc::clone(&queue) });
        Ok(queue)
    }
}
