//! Tracks whether a Python store responds to prepare.
//!
//! A synchronous method that hangs cannot be cancelled, so it never raises its timeout. One such
//! call is an outage, because its transaction's locks may prevent a second.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use unanimity::base::sync::lock;
use unanimity::base::waits::LatestError;

#[derive(Default)]
pub(crate) struct PrepareHealth {
    error: LatestError,
    /// The deadline of the first call since the latest response.
    deadline: Mutex<Option<Instant>>,
}

impl PrepareHealth {
    pub(crate) fn called(&self, timeout: Duration) {
        let mut deadline = lock(&self.deadline);
        if deadline.is_none() {
            *deadline = Instant::now().checked_add(timeout);
        }
    }

    /// Notes a response, with its error if that is an outage or a timeout.
    pub(crate) fn responded(&self, error: Option<String>) {
        *lock(&self.deadline) = None;
        self.error.set(error);
    }

    pub(crate) fn outage(&self) -> Option<String> {
        let is_overdue = lock(&self.deadline).is_some_and(|it| it < Instant::now());
        let silence = || "prepare_transaction() is not responding".to_owned();
        self.error.get().or_else(|| is_overdue.then(silence))
    }
}
