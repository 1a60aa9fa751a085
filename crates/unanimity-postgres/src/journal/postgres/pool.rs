//! The connections for queries.
//!
//! Occasional short queries borrow the connection of the heartbeats. Frequent, concurrent or slow
//! ones get dedicated connections, if the server has room. Invariant: a connection is dropped after
//! a failed query, so a broken connection is never reused. `reader` limits the number in use.

use std::cell::{Cell, RefCell};
use std::time::{Duration, Instant};

use super::error::{Connection, Result, StorageError};
use super::shared::Inner;
use crate::db::postgres::Demand;

/// How long a statement may hold up the shared connection.
const BORROWED_MAX: Duration = Duration::from_millis(250);
/// The same, if the server has no room for another connection.
pub(crate) const CROWDED_MAX: Duration = Duration::from_secs(1);
/// How long queries avoid the shared connection after one was too slow for it. This covers the
/// interval of a periodic query, such as that of the metrics.
const SLOW_FOR: Duration = Duration::from_secs(120);
/// A query costs the server about as much as this many lock commands.
const QUERY_COST: usize = 2;
/// The minimum interval between checks for idle connections.
const TRIM_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// How long to wait when there are no surplus connections. Returning a connection ends the wait.
const NOTHING_TO_TRIM: Duration = Duration::from_secs(3_600);

/// The kind of connection for a query.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Shared,
    /// Preferably a dedicated one.
    Either,
    Dedicated,
}

pub(crate) struct Pool<'a> {
    inner: &'a Inner,
    /// Whether the pool's queries select by key.
    is_for_keys: bool,
    /// Idle connections and the time each became idle, most recent last.
    idle: RefCell<Vec<(Connection, Instant)>>,
    demand: Demand,
    running: Cell<usize>,
}

impl<'a> Pool<'a> {
    pub(crate) fn new(inner: &'a Inner) -> Self {
        Self {
            inner,
            is_for_keys: false,
            idle: RefCell::new(Vec::new()),
            demand: Demand::default(),
            running: Cell::new(0),
        }
    }

    /// A pool for queries that select by key.
    pub(crate) fn for_keys(inner: &'a Inner) -> Self {
        Self { is_for_keys: true, ..Self::new(inner) }
    }

    /// Opens the permanent connections. Errors are ignored, because a missing connection is opened
    /// on demand.
    pub(crate) async fn warm(&self) {
        let kept = self.inner.options.pool.kept_for_queries();
        // If only one connection is kept, wait for the first query, which often never comes.
        for _ in (0..kept).filter(|_| kept > 1) {
            let Ok(connection) = self.inner.connect().await else { return };
            self.check_in(connection);
        }
    }

    /// Runs a query, which must be safe to repeat.
    pub(crate) async fn run<T>(
        &self,
        query: &impl AsyncFn(&Connection, &Inner) -> Result<T>,
    ) -> Result<T> {
        let mut wanted = self.first_choice();
        loop {
            let connection = Box::pin(self.take(wanted)).await?;
            let began = Instant::now();
            self.running.set(self.running.get() + 1);
            let result = query(&connection, self.inner).await;
            self.running.set(self.running.get() - 1);
            self.demand.record(QUERY_COST, began);
            let is_slow = began.elapsed() >= BORROWED_MAX;
            match result {
                Err(
                    StorageError::Unavailable(_) | StorageError::Full(_) | StorageError::Locked(_),
                ) if is_slow && connection.is_guest() => {
                    self.demand.raise_for(SLOW_FOR);
                    wanted =
                        if wanted == Wanted::Shared { Wanted::Either } else { Wanted::Dedicated };
                }
                Ok(_) if !connection.is_guest() => {
                    self.check_in(connection);
                    return result;
                }
                _ => return result,
            }
        }
    }

    fn first_choice(&self) -> Wanted {
        let options = &self.inner.options;
        let is_busy = self.demand.is_high() || self.running.get() > 0;
        if options.is_read_only {
            Wanted::Dedicated
        } else if is_busy || options.pool.kept_for_queries() > 0 {
            Wanted::Either
        } else {
            Wanted::Shared
        }
    }

    async fn take(&self, wanted: Wanted) -> Result<Connection> {
        if wanted == Wanted::Shared {
            return self.inner.borrow(self.is_for_keys, BORROWED_MAX).await;
        }
        while let Some((connection, _)) = self.pop() {
            if !connection.client.is_closed() {
                return Ok(connection);
            }
        }
        if wanted == Wanted::Dedicated {
            return self.connect().await;
        }
        match self.demand.connect(self.connect()).await {
            Some(connection) => Ok(connection),
            None => self.inner.borrow(self.is_for_keys, CROWDED_MAX).await,
        }
    }

    async fn connect(&self) -> Result<Connection> {
        if self.is_for_keys {
            self.inner.connect_for_keys().await
        } else {
            self.inner.connect().await
        }
    }

    fn check_in(&self, connection: Connection) {
        self.idle.borrow_mut().push((connection, Instant::now()));
    }

    /// Closes surplus connections that have been idle for too long.
    pub(crate) fn trim(&self) {
        let pool = self.inner.options.pool;
        let mut idle = self.idle.borrow_mut();
        while idle.len() > pool.kept_for_queries()
            && idle.first().is_some_and(|(_, since)| since.elapsed() >= pool.idle_max)
        {
            idle.remove(0);
        }
    }

    /// How long to wait before the next [`Self::trim`].
    pub(crate) fn next_trim(&self) -> Duration {
        let pool = self.inner.options.pool;
        let idle = self.idle.borrow();
        let surplus = idle.first().filter(|_| idle.len() > pool.kept_for_queries());
        let Some((_, since)) = surplus else { return NOTHING_TO_TRIM };
        pool.idle_max.saturating_sub(since.elapsed()).max(TRIM_INTERVAL_MIN)
    }

    fn pop(&self) -> Option<(Connection, Instant)> {
        self.idle.borrow_mut().pop()
    }
}
