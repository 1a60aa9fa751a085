//! Counts the engines that use a native store. Invariant: only the last one closes it.

use std::sync::{Arc, Mutex};

use unanimity::base::sync::lock;
use unanimity::participants::Participant;

/// A native store, and the number of its leases.
#[derive(Clone)]
pub(crate) struct SharedStore {
    pub(crate) store: Arc<dyn Participant>,
    pub(crate) leases: Arc<Mutex<usize>>,
}

/// Keeps a store open. Dropping it, as after a failed start, does not close the store.
pub(crate) struct StoreLease(Option<SharedStore>);

impl StoreLease {
    /// Blocks while another engine is closing the store.
    pub(crate) fn take(shared: SharedStore) -> Self {
        *lock(&shared.leases) += 1;
        Self(Some(shared))
    }

    /// Closes the store if this is its last lease. Blocks.
    pub(crate) fn release(mut self) {
        let Some(shared) = self.0.take() else { return };
        let mut leases = lock(&shared.leases);
        *leases -= 1;
        if *leases == 0 {
            shared.store.close();
        }
    }
}

impl Drop for StoreLease {
    fn drop(&mut self) {
        if let Some(shared) = &self.0 {
            *lock(&shared.leases) -= 1;
        }
    }
}
