//! The engine's clock: the wall-clock time at startup, advanced by the monotonic clock.
//!
//! Invariant: it is monotonic within a process, even if the system clock is changed.

use std::time::Instant;

use crate::base::clock;
use crate::model::time::Timestamp;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    wall: Timestamp,
    started: Instant,
}

impl Clock {
    pub(crate) fn start() -> Self {
        Self { wall: clock::now(), started: clock::monotonic() }
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.wall + clock::monotonic().saturating_duration_since(self.started)
    }
}
