//! Lets a shutdown wait until the projections have saved their positions, so that the next service
//! does not repeat the events that their stores have acknowledged.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use crate::base::sync::lock;
use crate::model::ids::StoreName;

/// The limit for a journal that does not respond, or a call whose event loop no longer runs.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// The stores that may be ahead of the saved positions of their projections.
#[derive(Default)]
pub(crate) struct UnsavedPositions {
    stores: Mutex<Vec<StoreName>>,
    saved: Condvar,
}

/// Lists one store until it is dropped.
pub(super) struct Unsaved(Arc<UnsavedPositions>, StoreName);

impl UnsavedPositions {
    pub(super) fn add(self: &Arc<Self>, store: &StoreName) -> Unsaved {
        lock(&self.stores).push(store.clone());
        Unsaved(Arc::clone(self), store.clone())
    }

    /// Blocks until none is left, or for [`WAIT_MAX`].
    pub(crate) fn wait(&self) {
        let waited =
            self.saved.wait_timeout_while(lock(&self.stores), WAIT_MAX, |it| !it.is_empty());
        let late = waited.unwrap_or_else(PoisonError::into_inner).0.clone();
        for store in late {
            tracing::warn!(
                "the projection of the store '{store}' has not saved its position in time; the \
                 next service may deliver its last events again"
            );
        }
    }
}

impl Drop for Unsaved {
    fn drop(&mut self) {
        let mut stores = lock(&self.0.stores);
        if let Some(index) = stores.iter().position(|it| *it == self.1) {
            stores.swap_remove(index);
        }
        self.0.saved.notify_all();
    }
}
