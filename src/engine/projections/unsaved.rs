//! Lets a shutdown wait until the projections have saved their positions, so that the next service
//! does not repeat the events that their stores have acknowledged.

use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use crate::base::sync::lock;

/// The limit for a journal that does not respond, or a call whose event loop no longer runs.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// Counts the projections whose stores may be ahead of their saved positions.
#[derive(Default)]
pub(crate) struct UnsavedPositions {
    count: Mutex<usize>,
    saved: Condvar,
}

/// Counts one projection until it is dropped.
pub(super) struct Unsaved(Arc<UnsavedPositions>);

impl UnsavedPositions {
    pub(super) fn add(self: &Arc<Self>) -> Unsaved {
        *lock(&self.count) += 1;
        Unsaved(Arc::clone(self))
    }

    /// Blocks until none is left, or for [`WAIT_MAX`].
    pub(crate) fn wait(&self) {
        let waited = self.saved.wait_timeout_while(lock(&self.count), WAIT_MAX, |count| *count > 0);
        if waited.is_ok_and(|(_, waited)| waited.timed_out()) {
            tracing::warn!(
                "a projection has not saved its position in time; the next service may deliver its \
                 last events again"
            );
        }
    }
}

impl Drop for Unsaved {
    fn drop(&mut self) {
        *lock(&self.0.count) -= 1;
        self.0.saved.notify_all();
    }
}
