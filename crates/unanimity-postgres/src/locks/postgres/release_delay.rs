//! Decides whether the release of a coordination's locks waits for the next request.
//!
//! A caller that runs one transaction after another then needs one statement for the locks of each,
//! not two. Invariant: nothing is delayed unless the previous release was promptly followed by a
//! request, nor while this process competes for locks, because a waiter would lose that time.

use std::time::{Duration, Instant};

/// A guard blocks nobody, so its release can always wait.
pub(super) const GUARD_DELAY: Duration = Duration::from_millis(20);
const DELAY: Duration = Duration::from_millis(1);
/// For this long after a request had to wait, releases are sent immediately.
const CONTENTION: Duration = Duration::from_secs(1);

/// The recent history of this process's requests.
#[derive(Default)]
pub(super) struct ReleaseDelay {
    /// The time of the last release, until a request follows it.
    released_at: Option<Instant>,
    is_request_likely: bool,
    waited_at: Option<Instant>,
}

impl ReleaseDelay {
    pub(super) fn requested(&mut self, now: Instant) {
        if let Some(released_at) = self.released_at.take() {
            self.is_request_likely = now.duration_since(released_at) <= DELAY;
        }
    }

    pub(super) fn waited(&mut self, now: Instant) {
        self.waited_at = Some(now);
    }

    /// Returns how long this release may wait.
    pub(super) fn released(&mut self, now: Instant) -> Option<Duration> {
        self.released_at = Some(now);
        let is_contended = self.waited_at.is_some_and(|at| now.duration_since(at) < CONTENTION);
        (self.is_request_likely && !is_contended).then_some(DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_caller_without_competitors_delays_its_releases() {
        let (mut history, mut now) = (ReleaseDelay::default(), Instant::now());
        let mut after = |pause: Duration, has_waited: bool| {
            now += pause;
            history.requested(now);
            if has_waited {
                history.waited(now);
            }
            history.released(now).is_some()
        };
        assert!(!after(Duration::ZERO, false));
        assert!(after(DELAY, false));
        assert!(!after(2 * DELAY, false));
        assert!(!after(DELAY, true));
        assert!(!after(DELAY, false));
        assert!(!after(CONTENTION, false));
        assert!(after(DELAY, false));
    }
}
