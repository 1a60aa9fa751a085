//! A small connection pool, which reuses the most recently returned connection first.
//!
//! A [`Connector`] opens the connections. Some are reserved for commits and aborts, because a
//! prepare may be waiting for a row that only another transaction's commit can unlock. Invariants:
//! there are never more than `max` connections; a connection only returns to the pool if its user
//! declares that no transaction is open on it, and is closed otherwise.
//!
//! A full server or pooler admits no client until one disconnects, and the journal or the locks of
//! any process may be waiting. So connections above the minimum are closed when they are idle, and
//! in turn under a constant load. A caller that is not admitted waits for an open connection.

use std::collections::HashMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};

use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed as _;
use crate::model::ids::CoordinationId;

/// How long a pool without any connection waits for a full server. Other pools close their surplus
/// within this time.
const FULL_WAIT: Duration = Duration::from_secs(8);
/// The delay between attempts to connect to a full server.
const FULL_PAUSE: Duration = Duration::from_millis(500);
/// How long a prepared transaction keeps other work from the last idle connection.
const RESERVATION_MAX: Duration = Duration::from_secs(5);
/// If connecting takes longer, a pooler is probably making the client wait.
const OPEN_WAIT: Duration = Duration::from_secs(2);

/// Like [`Connector::IDLE_MAX`], behind a pooler or outside the pool.
const BORROWED_IDLE_MAX: Duration = Duration::from_millis(250);

/// What a connection is leased for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Prepares and reads.
    Work,
    /// Commits, aborts and other calls that must not be starved.
    Delivery,
}

/// Why a connection could not be opened.
#[derive(Debug)]
pub struct OpenError {
    /// What has failed, and what to do.
    pub message: String,
    /// Whether the server has no free slot.
    pub is_full: bool,
}

impl From<String> for OpenError {
    fn from(message: String) -> Self {
        Self { message, is_full: false }
    }
}

impl From<OpenError> for String {
    fn from(error: OpenError) -> Self {
        error.message
    }
}

/// Opens the connections of a pool.
pub trait Connector: Send + Sync + 'static {
    /// A connection and its cached state.
    type Session: Send + 'static;

    /// Connections above the minimum are closed after being idle for this long.
    const IDLE_MAX: Duration = Duration::from_secs(300);

    /// Describes the store in messages, such as "the `MySQL` store 'orders'".
    fn store(&self) -> &str;

    /// Describes the server in messages: host, port and database.
    fn server(&self) -> &str;

    /// Opens a connection.
    fn open(&self) -> impl Future<Output = Result<Self::Session, OpenError>> + Send;

    /// Whether a connection that has been idle for this long still works, as far as can be
    /// determined.
    fn is_alive(
        &self,
        session: &mut Self::Session,
        idle: Duration,
    ) -> impl Future<Output = bool> + Send;

    /// Whether the connection goes through a pooler.
    fn is_borrowed(_: &Self::Session) -> bool {
        false
    }

    /// Takes a returned connection if it needs a reset. The future gives it back unless that fails.
    fn reset(_: &mut Option<Self::Session>) -> Option<BoxFuture<'static, Option<Self::Session>>> {
        None
    }
}

struct Idle<T> {
    session: T,
    since: Instant,
}

/// A connection pool.
pub struct Pool<S: Connector> {
    pub connector: S,
    min: usize,
    max: usize,
    idle: Mutex<Vec<Idle<S::Session>>>,
    /// The dedicated connections that have just been returned.
    spare: Mutex<Vec<Idle<S::Session>>>,
    all: Arc<Semaphore>,
    work: Arc<Semaphore>,
    is_closed: AtomicBool,
    is_trim_scheduled: AtomicBool,
    /// When a busy connection was last given back to the server.
    returned_at: Mutex<Instant>,
    /// The number of leases that will return their connection.
    leased: AtomicUsize,
    became_idle: Notify,
    /// The prepared transactions whose decisions will need a connection, and since when.
    undecided: Mutex<HashMap<CoordinationId, Instant>>,
    /// Held while a blocked transaction is repeated, so that such transactions cannot fill a
    /// pooler, which the commit that they wait for needs too.
    pub retry_turn: tokio::sync::Mutex<()>,
    /// When the server last had no room for a connection, and its error.
    rejection: Mutex<Option<(Instant, String)>>,
}

impl<S: Connector> Pool<S> {
    /// Does not connect yet. `max` must be at least 2.
    pub fn new(connector: S, min: usize, max: usize) -> Self {
        let reserved = (max / 4).max(1);
        Self {
            connector,
            min,
            max,
            idle: Mutex::new(Vec::new()),
            spare: Mutex::new(Vec::new()),
            all: Arc::new(Semaphore::new(max)),
            work: Arc::new(Semaphore::new(max - reserved)),
            is_closed: AtomicBool::new(false),
            is_trim_scheduled: AtomicBool::new(false),
            returned_at: Mutex::new(Instant::now()),
            leased: AtomicUsize::new(0),
            became_idle: Notify::new(),
            undecided: Mutex::default(),
            retry_turn: tokio::sync::Mutex::default(),
            rejection: Mutex::new(None),
        }
    }

    /// Leases a connection, waiting for one if necessary.
    pub async fn lease(self: &Arc<Self>, purpose: Purpose) -> Result<Lease<S>, String> {
        let mut permits = Vec::with_capacity(2);
        let work = (purpose == Purpose::Work).then_some(&self.work);
        for semaphore in work.into_iter().chain([&self.all]) {
            self.check_open()?;
            // The semaphores are never closed, so this cannot fail.
            permits.push(semaphore.clone().acquire_owned().await.map_err(|it| it.to_string())?);
        }
        let (session, idle) = match self.pop(purpose).await {
            Some(Idle { session, since }) => (Some(session), Some(since.elapsed())),
            None => {
                Box::pin(self.open_or_wait(purpose)).await.map(|(it, idle)| (Some(it), idle))?
            }
        };
        self.leased.fetch_add(1, Ordering::Relaxed);
        let pool = self.clone();
        Ok(Lease { pool, session, idle, is_clean: false, is_discarded: false, permits })
    }

    /// Opens a connection or, if the server is full, takes the next idle one with its idle time.
    async fn open_or_wait(
        &self,
        purpose: Purpose,
    ) -> Result<(S::Session, Option<Duration>), String> {
        let mut until = Instant::now() + FULL_WAIT;
        let returned = async {
            loop {
                let became_idle = self.became_idle.notified();
                if let Some(Idle { session, since }) = self.pop(purpose).await {
                    return (session, Some(since.elapsed()));
                }
                // A reservation expires without a notification.
                let _ = timeout(FULL_PAUSE, became_idle).await;
            }
        };
        let mut returned = std::pin::pin!(returned);
        loop {
            self.check_open()?;
            if self.rejection_within(FULL_PAUSE).is_none() {
                let mut opening = std::pin::pin!(self.connector.open());
                let opened = match timeout(OPEN_WAIT, &mut opening).await {
                    Ok(opened) => opened,
                    Err(_) => {
                        self.rejected("it has not accepted another connection");
                        tokio::select! {
                            opened = opening => opened,
                            idle = &mut returned => return Ok(idle),
                        }
                    }
                };
                match opened {
                    Err(error) if error.is_full => self.rejected(&error.message),
                    opened => return Ok((opened?, None)),
                }
            }
            if self.leased.load(Ordering::Relaxed) > 0 || self.is_reserved() {
                until = Instant::now() + FULL_WAIT;
            } else if let Some(error) = self.shortage().filter(|_| Instant::now() >= until) {
                return Err(error);
            }
            if let Ok(idle) = timeout(FULL_PAUSE, &mut returned).await {
                return Ok(idle);
            }
        }
    }

    fn rejected(&self, error: &str) {
        *lock(&self.rejection) = Some((Instant::now(), error.to_owned()));
    }

    fn rejection_within(&self, time: Duration) -> Option<String> {
        let rejection = lock(&self.rejection);
        rejection.as_ref().filter(|(at, _)| at.elapsed() < time).map(|(_, error)| error.clone())
    }

    /// The server's error, if it has recently had no room for a connection.
    pub fn shortage(&self) -> Option<String> {
        self.rejection_within(OPEN_WAIT)
    }

    /// Leases a connection outside the pool, for long-running use. It is closed afterwards, unless
    /// another such lease follows at once.
    pub async fn lease_dedicated(self: &Arc<Self>) -> Result<Lease<S>, String> {
        self.check_open()?;
        let spare = lock(&self.spare).pop();
        let session = if let Some(Idle { mut session, since }) = spare
            && self.connector.is_alive(&mut session, since.elapsed()).await
        {
            session
        } else {
            self.connector.open().await?
        };
        let (pool, session, permits) = (self.clone(), Some(session), Vec::new());
        Ok(Lease { pool, session, idle: None, is_clean: false, is_discarded: false, permits })
    }

    fn keep_spare(self: &Arc<Self>, session: S::Session) {
        let Some(runtime) = Handle::try_current().ok().filter(|_| !self.is_closed()) else {
            return;
        };
        lock(&self.spare).push(Idle { session, since: Instant::now() });
        let pool = Arc::downgrade(self);
        runtime.spawn_boxed(async move {
            sleep(BORROWED_IDLE_MAX).await;
            let Some(pool) = pool.upgrade() else { return };
            lock(&pool.spare).retain(|it| it.since.elapsed() < BORROWED_IDLE_MAX);
        });
    }

    fn check_open(&self) -> Result<(), String> {
        if self.is_closed() { Err(format!("{} is closed", self.connector.store())) } else { Ok(()) }
    }

    /// Opens the minimum number of connections, so that the first calls do not have to.
    pub async fn warm(&self) -> Result<(), String> {
        self.is_closed.store(false, Ordering::Release);
        let missing = self.min.max(1).saturating_sub(lock(&self.idle).len());
        for _ in 0..missing {
            let (session, _) = Box::pin(self.open_or_wait(Purpose::Delivery)).await?;
            lock(&self.idle).push(Idle { session, since: Instant::now() });
        }
        Ok(())
    }

    /// Closes idle connections. Those in use are closed when they are returned.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.drop_idle();
    }

    /// Closes idle connections, for example after a server restart.
    pub fn drop_idle(&self) {
        let idle = [&self.idle, &self.spare].map(|it| std::mem::take(&mut *lock(it)));
        drop(idle);
    }

    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Keeps an open connection for the decision of a prepared transaction, because the server may
    /// admit no other. Call this before the transaction's lease ends.
    pub fn reserve(&self, id: &CoordinationId) {
        lock(&self.undecided).insert(id.clone(), Instant::now());
    }

    /// Ends the effect of [`Self::reserve`].
    pub fn end_reservation(&self, id: &CoordinationId) {
        lock(&self.undecided).remove(id);
    }

    fn is_reserved(&self) -> bool {
        let mut undecided = lock(&self.undecided);
        undecided.retain(|_, since| since.elapsed() < RESERVATION_MAX);
        !undecided.is_empty()
    }

    fn take_idle(&self, purpose: Purpose) -> Option<Idle<S::Session>> {
        let mut idle = lock(&self.idle);
        // If no permit is left, deliveries have their share, and the pool may not grow.
        let is_last = idle.len() == 1 && self.all.available_permits() > 0;
        if purpose == Purpose::Work && is_last && self.is_reserved() { None } else { idle.pop() }
    }

    async fn pop(&self, purpose: Purpose) -> Option<Idle<S::Session>> {
        loop {
            let Idle { mut session, since } = self.take_idle(purpose)?;
            if self.connector.is_alive(&mut session, since.elapsed()).await {
                return Some(Idle { session, since });
            }
            // The others have been idle even longer, and checking each of them could be slow.
            self.drop_idle();
        }
    }

    /// The number of connections that are idle or leased.
    fn size(&self, idle: usize) -> usize {
        idle + self.max - self.all.available_permits()
    }

    /// Closes the idle connections above the minimum, until no more are idle.
    fn schedule_trim(self: &Arc<Self>, idle_max: Duration) {
        let Ok(runtime) = Handle::try_current() else { return };
        if self.is_trim_scheduled.swap(true, Ordering::AcqRel) {
            return;
        }
        let pool = Arc::downgrade(self);
        runtime.spawn_boxed(async move {
            sleep(idle_max / 4).await;
            let Some(pool) = pool.upgrade() else { return };
            pool.is_trim_scheduled.store(false, Ordering::Release);
            let mut idle = lock(&pool.idle);
            let surplus = pool.size(idle.len()).saturating_sub(pool.min.max(1)).min(idle.len());
            let old = idle.partition_point(|it| it.since.elapsed() >= idle_max);
            let old = old.min(idle.len().saturating_sub(usize::from(pool.is_reserved())));
            idle.drain(..surplus.min(old));
            if surplus > old {
                pool.schedule_trim(idle_max);
            }
        });
    }

    fn push(self: &Arc<Self>, session: S::Session) {
        if self.is_closed() {
            return;
        }
        if self.size(lock(&self.idle).len()) > self.min.max(1) {
            let idle_max = if S::is_borrowed(&session) { BORROWED_IDLE_MAX } else { S::IDLE_MAX };
            self.schedule_trim(idle_max);
            let mut returned_at = lock(&self.returned_at);
            // The size includes callers that are still waiting. The last connection must stay.
            let has_another = || {
                let has_idle = !lock(&self.idle).is_empty();
                has_idle || self.leased.load(Ordering::Relaxed) > 0 && !self.is_reserved()
            };
            if returned_at.elapsed() >= idle_max && has_another() {
                *returned_at = Instant::now();
                return;
            }
        }
        let mut idle = lock(&self.idle);
        idle.push(Idle { session, since: Instant::now() });
        self.became_idle.notify_waiters();
        debug_assert!(idle.len() <= self.max, "more connections than permits");
    }
}

/// A connection in use. It is closed on drop, unless [`Lease::mark_clean`] was called.
pub struct Lease<S: Connector> {
    pool: Arc<Pool<S>>,
    session: Option<S::Session>,
    idle: Option<Duration>,
    is_clean: bool,
    is_discarded: bool,
    // Dropped last, after the connection has been returned.
    permits: Vec<OwnedSemaphorePermit>,
}

impl<S: Connector> Lease<S> {
    pub fn session(&mut self) -> &mut S::Session {
        self.session.as_mut().expect("a lease has its session until it is dropped")
    }

    /// Whether the connection was idle before this lease, and so may have been closed.
    pub fn was_idle(&self) -> bool {
        self.idle.is_some()
    }

    /// The time since the server last responded on the connection.
    pub fn idle(&self) -> Duration {
        self.idle.unwrap_or_default()
    }

    /// Declares that no transaction is open, so the connection can return to the pool.
    pub fn mark_clean(&mut self) {
        self.is_clean = true;
    }

    /// Closes the connection after this lease, even if it is clean.
    pub fn discard(&mut self) {
        self.is_discarded = true;
    }

    /// Declares that a transaction is open on the connection again.
    pub fn mark_dirty(&mut self) {
        self.is_clean = false;
    }
}

impl<S: Connector> Drop for Lease<S> {
    fn drop(&mut self) {
        let is_dedicated = self.permits.is_empty();
        if !is_dedicated {
            self.pool.leased.fetch_sub(1, Ordering::Relaxed);
        }
        if !self.is_clean || self.is_discarded {
            return;
        }
        let give_back = if is_dedicated { Pool::keep_spare } else { Pool::push };
        if let (Some(reset), Ok(runtime)) = (S::reset(&mut self.session), Handle::try_current()) {
            let (pool, permits) = (self.pool.clone(), std::mem::take(&mut self.permits));
            runtime.spawn_boxed(async move {
                if let Some(session) = reset.await {
                    give_back(&pool, session);
                }
                drop(permits);
            });
        } else if let Some(session) = self.session.take() {
            give_back(&self.pool, session);
        }
    }
}
