//! Tracks the prepares in flight, so that an abort can cancel one and wait for it to finish.
//!
//! An abort that arrives before its prepare writes an abort marker, which makes the prepare fail.
//! Invariant: an entry is removed when its prepare finishes, for whatever reason.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::base::sync::lock;
use crate::model::ids::CoordinationId;

#[derive(Default)]
pub(super) struct PreparesInFlight(Mutex<HashMap<CoordinationId, watch::Sender<bool>>>);

impl PreparesInFlight {
    /// Registers a prepare. Returns `None` if one with this id is already in flight.
    pub(super) fn start(self: &Arc<Self>, id: &CoordinationId) -> Option<PrepareGuard> {
        let mut all = lock(&self.0);
        let Entry::Vacant(vacant) = all.entry(id.clone()) else { return None };
        let is_cancelled = vacant.insert(watch::Sender::new(false)).subscribe();
        Some(PrepareGuard { prepares: self.clone(), id: id.clone(), is_cancelled })
    }

    /// Tells the prepare with this id to stop, if there is one.
    pub(super) fn signal(&self, id: &CoordinationId) {
        if let Some(prepare) = lock(&self.0).get(id) {
            prepare.send_replace(true);
        }
    }

    /// Cancels the prepare with this id, if there is one. Returns false if it did not finish in
    /// time.
    pub(super) async fn cancel(&self, id: &CoordinationId, patience: Duration) -> bool {
        let found = lock(&self.0).get(id).cloned();
        let Some(prepare) = found else { return true };
        prepare.send_replace(true);
        timeout(patience, prepare.closed()).await.is_ok()
    }
}

/// Keeps a prepare registered until it is dropped.
pub(super) struct PrepareGuard {
    prepares: Arc<PreparesInFlight>,
    id: CoordinationId,
    is_cancelled: watch::Receiver<bool>,
}

impl PrepareGuard {
    /// Waits until an abort cancels the prepare.
    pub(super) async fn cancelled(&self) {
        // This cannot fail, because the sender stays registered.
        let _ = self.is_cancelled.clone().changed().await;
    }
}

impl Drop for PrepareGuard {
    fn drop(&mut self) {
        lock(&self.prepares.0).remove(&self.id);
    }
}
