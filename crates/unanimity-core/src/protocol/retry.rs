//! Capped exponential back-off with jitter, as a pure function.
//!
//! Invariants: the same seed and attempt always yield the same delay. A delay is between 50% and
//! 100% of `min(cap, base * 2^attempt)` ("equal jitter" in the AWS Architecture Blog's "Exponential
//! Backoff And Jitter"). A single task that retries a connection needs no jitter, and uses
//! [`Delays`].

use std::time::Duration;

/// The parameters of a back-off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The upper bound of the first delay.
    pub base: Duration,
    /// The upper bound of every delay.
    pub cap: Duration,
    /// The jitter seed, which gives different coordinations different delays.
    pub seed: u64,
}

/// The maximum delay between attempts after a transient failure.
const TRANSIENT_CAP: Duration = Duration::from_secs(5);
/// The maximum delay when only the next attempt can detect the end of an outage.
const PROBE_CAP: Duration = Duration::from_secs(1);

/// Up to this many items that wait for one store or step keep their own delays.
const UNSHARED_ITEMS: usize = 100;
/// An item keeps its own delay after its first failure, which may have had another cause.
const UNSHARED_FAILURES: u32 = 1;
/// What each waiting item adds to the upper bound of a shared delay.
const SHARE_PER_ITEM: Duration = Duration::from_millis(100);
const SHARED_CAP: Duration = Duration::from_secs(300);

/// The delay of an item that has met an outage `failures` times in a row, while `waiting` items
/// wait for the same store or step. `None` if the item keeps its own delay.
pub fn shared_delay(failures: u32, waiting: usize, seed: u64) -> Option<Duration> {
    if failures <= UNSHARED_FAILURES || waiting <= UNSHARED_ITEMS {
        return None;
    }
    let bound = SHARE_PER_ITEM.saturating_mul(u32::try_from(waiting).unwrap_or(u32::MAX));
    Some(Backoff { base: SHARED_CAP, cap: bound.min(SHARED_CAP), seed }.delay(failures))
}

impl Backoff {
    /// The delays without jitter, which double from `base` up to `cap`.
    pub const fn doubling(base: Duration, cap: Duration) -> Delays {
        Delays { backoff: Self { base, cap, seed: 0 }, failures: 0 }
    }

    /// A shorter back-off for transient failures, where a retry is cheap and many callers may be
    /// waiting for it.
    pub fn for_transient(self) -> Self {
        Self { cap: self.cap.min(TRANSIENT_CAP), ..self }
    }

    /// The back-off for attempts that probe whether an outage is over. Other work may be waiting
    /// for them.
    pub fn for_probes(self) -> Self {
        Self { cap: self.cap.min(PROBE_CAP), ..self }
    }

    /// The delay after failure number `attempt`, counting from 0.
    pub fn delay(&self, attempt: u32) -> Duration {
        let half = self.bound(attempt) / 2;
        half + jitter(half, self.seed ^ u64::from(attempt))
    }

    /// The longest delay after failure number `attempt`.
    pub fn bound(&self, attempt: u32) -> Duration {
        self.base.saturating_mul(1_u32 << attempt.min(20)).min(self.cap)
    }
}

/// The state of a retry loop. See [`Backoff::doubling`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delays {
    backoff: Backoff,
    failures: u32,
}

impl Delays {
    /// The delay after the next failure.
    pub fn peek(&self) -> Duration {
        self.backoff.bound(self.failures)
    }

    /// Counts a failure, and returns the delay after it.
    pub fn advance(&mut self) -> Duration {
        let delay = self.peek();
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Starts again with the shortest delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// A duration of at most `most` that depends only on the seed.
pub(super) fn jitter(most: Duration, seed: u64) -> Duration {
    let spread = u64::try_from(most.as_micros()).unwrap_or(u64::MAX).saturating_add(1);
    Duration::from_micros(mix(seed) % spread)
}

/// The `SplitMix64` finalizer (Steele, Lea and Flood, 2014), which maps similar seeds to very
/// different values.
fn mix(seed: u64) -> u64 {
    let mut mixed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_without_jitter_double_up_to_the_cap_until_they_are_reset() {
        let mut delays = Backoff::doubling(Duration::from_millis(20), Duration::from_millis(100));
        assert_eq!([(); 5].map(|()| delays.advance().as_millis()), [20, 40, 80, 100, 100]);
        delays.reset();
        assert_eq!(delays.peek(), Duration::from_millis(20));
    }

    #[test]
    fn a_shared_delay_grows_with_the_waiting_items_and_is_capped() {
        assert_eq!([shared_delay(1, 5_000, 1), shared_delay(9, 100, 1)], [None, None]);
        for (waiting, seconds) in [(200, 20), (1_000, 100), (usize::MAX, 300)] {
            let bound = Duration::from_secs(seconds);
            for seed in 0..100 {
                assert!((bound / 2..=bound).contains(&shared_delay(3, waiting, seed).unwrap()));
            }
        }
    }

    #[test]
    fn delays_grow_to_the_cap_and_repeat_for_a_seed() {
        let backoff =
            Backoff { base: Duration::from_millis(50), cap: Duration::from_secs(5), seed: 7 };
        for attempt in 0..64 {
            let bound = Duration::from_millis(50 << attempt.min(20)).min(backoff.cap);
            let delay = backoff.delay(attempt);
            assert!(delay >= bound / 2 && delay <= bound, "attempt {attempt}: {delay:?}");
            assert_eq!(delay, backoff.delay(attempt));
        }
        assert_ne!(backoff.delay(3), Backoff { seed: 8, ..backoff }.delay(3));
    }
}
