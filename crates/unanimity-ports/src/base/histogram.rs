//! A lock-free histogram, consisting of bucket counts and a sum.
//!
//! `observe` adds a name and labels. Values are integers in a small unit, such as microseconds or
//! records. Invariant: each observation is counted in exactly one bucket. The sum and the buckets
//! are not read atomically, so a reading may miss concurrent additions.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Bucket bounds for durations, in microseconds, from 0.1 ms to one minute.
pub static DURATIONS: &[u64] = &[
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 5_000_000, 10_000_000, 30_000_000, 60_000_000,
];

/// Bucket bounds for the durations of workflow runs, in milliseconds, up to one day.
pub static LONG_DURATIONS: &[u64] = &[
    10, 100, 500, 1_000, 5_000, 15_000, 60_000, 300_000, 900_000, 3_600_000, 21_600_000, 86_400_000,
];

/// Bucket bounds for batch sizes.
pub static COUNTS: &[u64] = &[1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000];

/// Counts observations in buckets, each with an upper bound.
#[derive(Debug)]
pub struct Histogram {
    bounds: &'static [u64],
    /// One bucket per bound, plus a final one for values above all bounds.
    buckets: Box<[AtomicU64]>,
    sum: AtomicU64,
}

/// A snapshot of a histogram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reading {
    /// The upper bounds, in ascending order.
    pub bounds: &'static [u64],
    /// For each bound, the number of values that are at most this bound and above the previous one.
    /// The last entry counts the values above all bounds.
    pub buckets: Vec<u64>,
    /// The sum of all values.
    pub sum: u64,
}

impl Histogram {
    /// Creates an empty histogram with these upper bounds, which must be in ascending order.
    pub fn new(bounds: &'static [u64]) -> Self {
        debug_assert!(bounds.is_sorted());
        let buckets = std::iter::repeat_with(AtomicU64::default).take(bounds.len() + 1).collect();
        Self { bounds, buckets, sum: AtomicU64::new(0) }
    }

    /// Records one observation.
    pub fn add(&self, value: u64) {
        let bucket = self.bounds.partition_point(|bound| *bound < value);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum.fetch_add(value, Ordering::Relaxed);
    }

    /// Records a duration, in microseconds.
    pub fn add_duration(&self, duration: Duration) {
        self.add(u64::try_from(duration.as_micros()).unwrap_or(u64::MAX));
    }

    /// Reads the current counts.
    pub fn read(&self) -> Reading {
        let buckets = self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).collect();
        Reading { bounds: self.bounds, buckets, sum: self.sum.load(Ordering::Relaxed) }
    }
}

impl Reading {
    /// The total number of observations.
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_in_the_bucket_of_the_least_bound_that_is_not_below_it() {
        let histogram = Histogram::new(&[10, 20]);
        for value in [0, 10, 11, 20, 21, 1_000] {
            histogram.add(value);
        }
        let reading = histogram.read();
        assert_eq!(reading.buckets, [2, 2, 2]);
        assert_eq!((reading.count(), reading.sum), (6, 1_062));
    }

    #[test]
    fn threads_that_add_at_once_lose_nothing() {
        let histogram = Histogram::new(DURATIONS);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..1_000).for_each(|value| histogram.add(value)));
            }
        });
        let reading = histogram.read();
        assert_eq!((reading.count(), reading.sum), (4_000, 4 * 499_500));
    }
}
