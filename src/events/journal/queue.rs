//! The writer's queue, which a thread waits on and empties in batches.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::sync::lock;
use crate::events::member::Member;
use crate::events::request::{Backlog, BusQueue, Publish, Request};

/// The work that the writer takes in one batch.
pub(super) struct Work {
    pub(super) publishes: Vec<Publish>,
    pub(super) requests: Vec<Request>,
    pub(super) members: Vec<Arc<Member>>,
    /// Whether a member has results to report, or capacity for more events.
    pub(super) is_woken: bool,
    /// Whether the queue is finished and empty.
    pub(super) is_finished: bool,
}

impl Work {
    pub(super) fn has_work(&self) -> bool {
        !self.publishes.is_empty() || !self.requests.is_empty() || self.is_woken
    }
}

/// The queue of a bus in a file.
pub struct Queue {
    label: String,
    // Never held across a commit.
    state: Mutex<Backlog>,
    changed: Condvar,
}

impl BusQueue for Queue {
    const WAITING: &str = "to be written to disk";

    fn label(&self) -> &str {
        &self.label
    }

    fn backlog(&self) -> MutexGuard<'_, Backlog> {
        lock(&self.state)
    }

    fn notify_publish(&self) {
        self.changed.notify_one();
    }

    fn notify_work(&self) {
        self.changed.notify_one();
    }
}

impl Queue {
    pub(super) fn new(label: String) -> Self {
        Self { label, state: Mutex::default(), changed: Condvar::new() }
    }

    /// Makes the writer exit once the queue is empty.
    pub(super) fn finish(&self) {
        lock(&self.state).is_finished = true;
        self.changed.notify_one();
    }

    /// Called when the writer has exited. Dropping the queued replies reports their results as
    /// lost.
    pub(super) fn abandon(&self) {
        let (publishes, requests) = {
            let mut state = lock(&self.state);
            (state.is_closed, state.is_finished) = (true, true);
            (std::mem::take(&mut state.publishes), std::mem::take(&mut state.requests))
        };
        drop((publishes, requests));
    }

    /// Waits up to `timeout` for work, and takes it.
    pub(super) fn take(&self, limit: usize, timeout: Duration) -> Work {
        let is_idle = |it: &mut Backlog| {
            it.publishes.is_empty() && it.requests.is_empty() && !it.is_woken && !it.is_finished
        };
        let waited = self.changed.wait_timeout_while(lock(&self.state), timeout, is_idle);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner).0;
        let count = state.publishes.len().min(limit);
        let publishes = state.publishes.drain(..count).collect();
        let requests = state.requests.drain(..).map(|pending| pending.request).collect();
        let is_woken = std::mem::take(&mut state.is_woken);
        let members = state.members.values().cloned().collect();
        let is_finished = state.is_finished && state.publishes.is_empty();
        Work { publishes, requests, members, is_woken, is_finished }
    }
}
