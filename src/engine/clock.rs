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
        // A preemption between the two reads would make the clock lag for the engine's lifetime.
        let read = || Self { wall: clock::now(), started: clock::monotonic() };
        let first = read();
        let second = read();
        let elapsed = second.started.saturating_duration_since(first.started);
        if first.wall + elapsed >= second.wall { first } else { second }
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.wall + clock::monotonic().saturating_duration_since(self.started)
    }
}
