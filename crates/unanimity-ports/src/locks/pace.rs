//! Spaces out periodic work whose cost grows with the number of locks or slots.
//!
//! Invariant: an outage of the server, which makes one pass slow, does not postpone the next one.

use std::time::Duration;

/// The default limit of a pause.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Limits periodic work to a fraction of the time.
pub struct Pace {
    factor: u32,
    /// Passes that are slow for any reason still follow each other within this time.
    pause_max: Duration,
    previous: Duration,
}

impl Pace {
    /// The pauses are `factor` times as long as the work.
    pub fn new(factor: u32) -> Self {
        Self::up_to(factor, PAUSE_MAX)
    }

    /// Like [`Self::new`], with another limit of a pause.
    pub fn up_to(factor: u32, pause_max: Duration) -> Self {
        Self { factor, pause_max, previous: Duration::ZERO }
    }

    /// The pause after a pass. Only a duration that has occurred twice in a row is its cost.
    pub fn pause_after(&mut self, duration: Duration) -> Duration {
        let cost = std::mem::replace(&mut self.previous, duration).min(duration);
        cost.saturating_mul(self.factor).min(self.pause_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_work_that_stays_slow_lengthens_the_pause() {
        let mut pace = Pace::new(20);
        let pauses = [1, 4_000, 1, 100, 100, 4_000, 4_000]
            .map(|millis| pace.pause_after(Duration::from_millis(millis)).as_millis());
        assert_eq!(pauses, [0, 20, 20, 20, 2_000, 2_000, 10_000]);
    }
}
