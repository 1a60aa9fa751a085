//! Signals when a lock manager has released all of its locks on the server.
//!
//! The last owner of a manager may be a task on the very runtime that must perform the release, so
//! dropping a manager only starts the shutdown and never blocks. Use [`ShutdownSignal`] to wait for
//! it to complete.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use crate::base::sync::lock;

#[derive(Debug, Default)]
struct ShutdownState {
    is_complete: Mutex<bool>,
    completed: Condvar,
}

/// Waits for a manager's shutdown to complete.
#[derive(Clone, Debug)]
pub struct ShutdownSignal(Arc<ShutdownState>);

impl ShutdownSignal {
    /// Whether the shutdown is complete.
    pub fn is_complete(&self) -> bool {
        *lock(&self.0.is_complete)
    }

    /// Blocks for at most `timeout` until the shutdown is complete. Returns whether it completed.
    pub fn wait(&self, timeout: Duration) -> bool {
        let completed = &self.0.completed;
        let waited = completed.wait_timeout_while(lock(&self.0.is_complete), timeout, |it| !*it);
        *waited.unwrap_or_else(PoisonError::into_inner).0
    }
}

/// The manager's half. The [`ShutdownGuard`] is kept here until the shutdown starts, so the signal
/// never fires early.
pub struct Shutdown {
    guard: Mutex<Option<ShutdownGuard>>,
    signal: ShutdownSignal,
}

impl Shutdown {
    #[doc(hidden)]
    pub fn new() -> Self {
        let state = Arc::new(ShutdownState::default());
        Self {
            guard: Mutex::new(Some(ShutdownGuard(state.clone()))),
            signal: ShutdownSignal(state),
        }
    }

    /// Starts the shutdown. Only the first call returns a guard.
    pub fn begin(&self) -> Option<ShutdownGuard> {
        lock(&self.guard).take()
    }

    #[doc(hidden)]
    pub fn signal(&self) -> &ShutdownSignal {
        &self.signal
    }
}

/// A shutdown in progress. Dropping the guard completes it.
pub struct ShutdownGuard(Arc<ShutdownState>);

impl Drop for ShutdownGuard {
    fn drop(&mut self) {
        *lock(&self.0.is_complete) = true;
        self.0.completed.notify_all();
    }
}
