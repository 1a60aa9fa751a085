//! Lets a component's new connections reach a pooler one at a time.
//!
//! `PgBouncer` does not read from a client that waits for a server connection, so such a client
//! keeps its slot even after it has disconnected. Invariant: a new connection is never abandoned
//! before its first query has ended, and at most two such queries are pending. However long the
//! pooler stalls, a component therefore has at most two clients more than it had before. The second
//! starts late, in case the address now leads to another pooler.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};

use super::connection::ServerError;
use crate::base::tasks::spawn_boxed;

/// How long a first query keeps the next connection waiting.
const TURN_MAX: Duration = Duration::from_secs(10);

/// The queue of a component's new connections.
#[derive(Default)]
pub struct FirstQueries {
    turn: Arc<Mutex<()>>,
    /// Held by a query that has outlasted its turn.
    overdue: Arc<Mutex<()>>,
    /// Whether the latest connection has found no pooler, so that no queue is needed.
    is_direct: AtomicBool,
}

/// The right to open a connection.
pub struct Turn(Option<(OwnedMutexGuard<()>, Arc<Mutex<()>>)>);

impl FirstQueries {
    /// Waits until the previous connection has had its first response.
    pub async fn turn(&self) -> Turn {
        let is_direct = || self.is_direct.load(Ordering::Relaxed);
        if is_direct() {
            return Turn(None);
        }
        let guard = Arc::clone(&self.turn).lock_owned().await;
        Turn((!is_direct()).then(|| (guard, Arc::clone(&self.overdue))))
    }

    /// Notes what a new connection has found.
    pub fn set_direct(&self, is_direct: bool) {
        self.is_direct.store(is_direct, Ordering::Relaxed);
    }
}

impl Turn {
    /// Runs the first query, which must own its connection. Unless the server is reached directly,
    /// the query outlives a caller that stops waiting.
    pub async fn run<T: Send + 'static>(
        self,
        query: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, ServerError> {
        let Some((guard, overdue)) = self.0 else { return Ok(query.await) };
        let task = spawn_boxed(async move {
            let mut query = pin!(query);
            let give_way = async {
                tokio::time::sleep(TURN_MAX).await;
                overdue.lock().await
            };
            let _overdue = tokio::select! {
                response = &mut query => return response,
                overdue = give_way => overdue,
            };
            drop(guard);
            query.await
        });
        task.await.map_err(|_| ServerError::no_response())
    }
}
