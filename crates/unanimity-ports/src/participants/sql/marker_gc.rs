//! Collects the markers that can be deleted, and hands them to a background task in batches.
//!
//! The store deletes one batch per second, or immediately when a batch is full. A batch that fails
//! is retried. If too many markers are queued, new ones are skipped, since a leftover marker is
//! harmless. Invariant: at most one task runs at a time.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;

use crate::base::sync::lock;
use crate::model::ids::CoordinationId;

const BATCH: usize = 500;
const LINGER: Duration = Duration::from_secs(1);
const WAITING_MAX: usize = 100_000;

#[derive(Default)]
struct State {
    waiting: Vec<CoordinationId>,
    is_running: bool,
    has_failed: bool,
}

/// The garbage collector for a store's markers.
#[derive(Default)]
pub(super) struct MarkerGc {
    state: Mutex<State>,
    full: Notify,
}

impl MarkerGc {
    /// Queues markers. Returns whether the caller must start a task that fetches them with
    /// [`MarkerGc::next`].
    pub(super) fn add(&self, ids: Vec<CoordinationId>) -> bool {
        let mut state = lock(&self.state);
        let room = WAITING_MAX.saturating_sub(state.waiting.len());
        state.waiting.extend(ids.into_iter().take(room));
        if state.waiting.len() >= BATCH {
            self.full.notify_one();
        }
        !std::mem::replace(&mut state.is_running, true)
    }

    /// Returns the next batch, after a short wait unless it is full. `None` tells the task to exit.
    pub(super) async fn next(&self) -> Option<Vec<CoordinationId>> {
        let is_due = {
            let mut state = lock(&self.state);
            !std::mem::take(&mut state.has_failed) && state.waiting.len() >= BATCH
        };
        if !is_due {
            // A stale notification from an earlier batch only makes this one early, which is
            // harmless.
            let _ = tokio::time::timeout(LINGER, self.full.notified()).await;
        }
        let mut state = lock(&self.state);
        if state.waiting.is_empty() {
            state.is_running = false;
            return None;
        }
        let from = state.waiting.len().saturating_sub(BATCH);
        Some(state.waiting.split_off(from))
    }

    /// Records the outcome of a batch. Returns false if the task should exit because the store is
    /// closed.
    pub(super) fn finish(
        &self,
        batch: Vec<CoordinationId>,
        deleted: Result<(), String>,
        is_closed: bool,
    ) -> bool {
        let mut state = lock(&self.state);
        if let Err(error) = deleted {
            tracing::debug!(error, "could not delete markers; will retry later");
            state.waiting.extend(batch);
            state.has_failed = true;
        }
        state.is_running = !is_closed;
        !is_closed
    }
}
