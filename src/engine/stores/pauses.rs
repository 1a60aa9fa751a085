//! The stores that an operator has paused.
//!
//! A paused store receives no new work. Requests that need it are rejected, and a coordination that
//! is about to prepare it is aborted. Decisions, steps and events wait until it is resumed. A
//! running transaction that uses the store as its last resource still finishes. Invariant: a pause
//! lasts only as long as the process, and no protocol rule depends on it.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::base::sync::lock;
use crate::model::ids::StoreName;

use crate::engine::Coordinator;

/// The paused stores, each with the operator's reason.
#[derive(Default)]
pub(crate) struct Pauses {
    /// Whether any store is paused, so that the usual check needs no lock.
    has_any: AtomicBool,
    reasons: Mutex<BTreeMap<StoreName, String>>,
}

impl Pauses {
    /// The message that explains why this store is paused, or `None` if it is not.
    pub(crate) fn of(&self, store: &StoreName) -> Option<String> {
        if !self.has_any.load(Ordering::Relaxed) {
            return None;
        }
        let reason = lock(&self.reasons).get(store).cloned()?;
        Some(format!(
            "an operator has paused the store '{store}': {reason}; try again after \
             `unanimity resume`"
        ))
    }

    fn change<T>(&self, change: impl FnOnce(&mut BTreeMap<StoreName, String>) -> T) -> T {
        let mut reasons = lock(&self.reasons);
        let result = change(&mut reasons);
        self.has_any.store(!reasons.is_empty(), Ordering::Relaxed);
        result
    }
}

impl Coordinator {
    /// Stops sending new work to a store until [`Coordinator::resume`] is called. Returns false if
    /// there is no such store.
    pub fn pause(&self, store: &StoreName, reason: String) -> bool {
        if self.core.ports.store(store).is_none() {
            return false;
        }
        self.core.pauses.change(|reasons| reasons.insert(store.clone(), reason));
        true
    }

    /// Resumes a paused store. Coordinations that are waiting for it retry within half a second.
    /// Returns false if it was not paused.
    pub fn resume(&self, store: &StoreName) -> bool {
        self.core.pauses.change(|reasons| reasons.remove(store).is_some())
    }

    /// The paused stores, each with the operator's reason.
    pub fn paused(&self) -> Vec<(StoreName, String)> {
        let reasons = lock(&self.core.pauses.reasons);
        reasons.iter().map(|(store, reason)| (store.clone(), reason.clone())).collect()
    }
}
