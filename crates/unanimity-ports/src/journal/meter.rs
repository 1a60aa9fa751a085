//! Journal metrics: records, group commits and commit latency.
//!
//! Invariant: updating a counter never blocks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::histogram::{COUNTS, DURATIONS, Histogram, Reading};

/// The counters of an adapter.
#[derive(Debug)]
pub struct Meter {
    batches: Histogram,
    syncs: Histogram,
    /// The number of records not yet applied to the tables; `u64::MAX` for a journal without a log.
    backlog: AtomicU64,
}

/// A snapshot of the counters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MeterReading {
    /// The number of records per group commit.
    pub batches: Reading,
    /// How long each group commit took to become durable, in microseconds.
    pub syncs: Reading,
    /// The number of log records not yet applied to the tables. `None` for a journal without a log.
    pub backlog: Option<u64>,
}

impl Default for Meter {
    fn default() -> Self {
        Self {
            batches: Histogram::new(COUNTS),
            syncs: Histogram::new(DURATIONS),
            backlog: AtomicU64::new(u64::MAX),
        }
    }
}

impl Meter {
    /// Records the size of a group commit.
    pub fn wrote(&self, records: usize) {
        if records > 0 {
            self.batches.add(records as u64);
        }
    }

    /// Records the duration of a sync.
    pub fn synced(&self, took: Duration) {
        self.syncs.add_duration(took);
    }

    /// Sets the number of records not yet applied to the tables.
    pub fn set_backlog(&self, records: usize) {
        self.backlog.store(records as u64, Ordering::Relaxed);
    }

    /// Reads the counters.
    pub fn read(&self) -> MeterReading {
        let backlog = self.backlog.load(Ordering::Relaxed);
        let backlog = Some(backlog).filter(|backlog| *backlog != u64::MAX);
        MeterReading { batches: self.batches.read(), syncs: self.syncs.read(), backlog }
    }
}
