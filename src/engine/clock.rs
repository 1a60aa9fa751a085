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
        Self::anchored(|| Self { wall: clock::now(), started: clock::monotonic() })
    }

    /// A preemption within one reading would make the clock lag for the engine's lifetime.
    fn anchored(mut read: impl FnMut() -> Self) -> Self {
        let first = read();
        let second = read();
        let elapsed = second.started.saturating_duration_since(first.started);
        if first.wall + elapsed >= second.wall { first } else { second }
    }

    pub(crate) fn started_at(&self) -> Timestamp {
        self.wall
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.wall + clock::monotonic().saturating_duration_since(self.started)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_preemption_during_either_reading_causes_no_lag() {
        let origin = clock::monotonic();
        for times in [[0, 50, 50, 50], [0, 0, 50, 50], [0, 0, 0, 50]] {
            let mut reads = times.into_iter().map(Duration::from_millis);
            let chosen = Clock::anchored(|| Clock {
                wall: Timestamp(0) + reads.next().unwrap(),
                started: origin + reads.next().unwrap(),
            });
            let elapsed = chosen.started.duration_since(origin);
            assert_eq!(chosen.wall, Timestamp(0) + elapsed, "{times:?}");
        }
    }
}
