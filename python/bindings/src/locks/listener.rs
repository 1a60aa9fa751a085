//! Reports lost, suspended and resumed locks to Python callbacks.
//!
//! Invariant: notifications are queued in the bridge, and the callbacks run on the manager's event
//! loop.

use std::sync::Arc;
use std::time::Instant;

use pyo3::prelude::*;
use unanimity::locks::{Deadlock, LockId, LockListener, RequesterId};
use unanimity::model::lock::lease_end;

use crate::threading::bridge::{Item, Shared};

pub(crate) struct PythonListener {
    pub(super) bridge: Arc<Shared>,
    pub(super) lost: Arc<Py<PyAny>>,
    pub(super) suspended: Arc<Py<PyAny>>,
    pub(super) resumed: Arc<Py<PyAny>>,
}

impl LockListener for PythonListener {
    fn lost(&self, lock_id: &LockId, requester: &RequesterId, reason: &str) {
        let lost = Arc::clone(&self.lost);
        let is_lease_end = lease_end::ALL.contains(&reason);
        let arguments =
            (lock_id.to_string(), requester.to_string(), reason.to_owned(), is_lease_end);
        self.bridge.push(Item::Run(Box::new(move |py| lost.bind(py).call1(arguments).map(drop))));
    }

    fn suspended(&self, lock_id: &LockId, requester: &RequesterId, until: Instant) {
        let suspended = Arc::clone(&self.suspended);
        let (lock_id, requester) = (lock_id.to_string(), requester.to_string());
        self.bridge.push(Item::Run(Box::new(move |py| {
            // Compute this when the callback runs, because a busy loop may delay it.
            let seconds_left = until.saturating_duration_since(Instant::now()).as_secs_f64();
            suspended.bind(py).call1((lock_id, requester, seconds_left)).map(drop)
        })));
    }

    fn resumed(&self, lock_id: &LockId, requester: &RequesterId) {
        let resumed = Arc::clone(&self.resumed);
        let arguments = (lock_id.to_string(), requester.to_string());
        self.bridge
            .push(Item::Run(Box::new(move |py| resumed.bind(py).call1(arguments).map(drop))));
    }

    /// There is no callback for deadlocks. The victim gets an error, and `deadlocks()` lists them.
    fn deadlock(&self, _deadlock: &Deadlock) {}
}
