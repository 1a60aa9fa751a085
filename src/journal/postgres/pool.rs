//! A pool of connections for queries, opened on demand.
//!
//! The writer and the heartbeat have dedicated connections. Invariant: a connection is dropped
//! after a failed query, so a broken connection is never reused. `reader` limits the number of
//! connections in use.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use super::error::{Connection, Result};
use super::shared::Inner;

/// The minimum interval between checks for idle connections.
const TRIM_INTERVAL_MIN: Duration = Duration::from_millis(50);
/// How long to wait when there are no surplus connections. Returning a connection ends the wait.
const NOTHING_TO_TRIM: Duration = Duration::from_secs(3_600);

pub(crate) struct Pool<'a> {
    inner: &'a Inner,
    /// Whether the pool's queries select by key.
    is_for_keys: bool,
    /// Idle connections and the time each became idle, most recent last.
    idle: RefCell<Vec<(Connection, Instant)>>,
}

impl<'a> Pool<'a> {
    pub(crate) fn new(inner: &'a Inner) -> Self {
        Self { inner, is_for_keys: false, idle: RefCell::new(Vec::new()) }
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

    pub(crate) async fn take(&self) -> Result<Connection> {
        while let Some((connection, _)) = self.pop() {
            if !connection.client.is_closed() {
                return Ok(connection);
            }
        }
        if self.is_for_keys {
            self.inner.connect_for_keys().await
        } else {
            self.inner.connect().await
        }
    }

    pub(crate) fn check_in(&self, connection: Connection) {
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
