//! Tells when a lock manager has released everything at its server.
//!
//! The last owner of a manager may be a task of the runtime that has to carry the release, so
//! dropping a manager only begins its shutdown and never blocks. [`ShutdownSignal`] waits for the
//! end.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::base::sync::lock;

#[derive(Debug, Default)]
struct ShutdownState {
    is_complete: Mutex<bool>,
    completed: Condvar,
}

impl ShutdownState {
    fn is_complete(&self) -> MutexGuard<'_, bool> {
        lock(&self.is_complete)
    }
}

/// Waits for the end of a manager's shutdown.
#[derive(Clone, Debug)]
pub struct ShutdownSignal(Arc<ShutdownState>);

impl ShutdownSignal {
    /// Whether the shutdown is complete.
    pub fn is_complete(&self) -> bool {
        *self.0.is_complete()
    }

    /// Blocks until the shutdown is complete, for at most `timeout`; returns whether it is.
    pub fn wait(&self, timeout: Duration) -> bool {
        let completed = &self.0.completed;
        let waited = completed.wait_timeout_while(self.0.is_complete(), timeout, |it| !*it);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }
}

/// A manager's side. Until the shutdown is complete either this or a [`ShutdownGuard`] exists, so
/// the signal is never early.
pub(super) struct Shutdown {
    guard: Mutex<Option<ShutdownGuard>>,
    signal: ShutdownSignal,
}

impl Shutdown {
    pub(super) fn new() -> Self {
        let state = Arc::new(ShutdownState::default());
        Self {
            guard: Mutex::new(Some(ShutdownGuard(state.clone()))),
            signal: ShutdownSignal(state),
        }
    }

    /// Begins the shutdown; `None` for every call but the first.
    pub(super) fn begin(&self) -> Option<ShutdownGuard> {
        lock(&self.guard).take()
    }

    pub(super) fn signal(&self) -> &ShutdownSignal {
        &self.signal
    }
}

/// A shutdown in progress. Dropping the guard completes it.
pub(super) struct ShutdownGuard(Arc<ShutdownState>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        *self.0.is_complete() = true;
        self.0.completed.notify_all();
    }
}
