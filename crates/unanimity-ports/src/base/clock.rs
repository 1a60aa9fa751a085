//! The wall clock and the monotonic clock. Simulations replace both.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use crate::model::time::Timestamp;

/// Returns the current wall-clock time.
pub fn now() -> Timestamp {
    if let Some(simulated) = super::simulated::wall_clock() {
        return simulated;
    }
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Timestamp(i64::try_from(since.as_micros()).unwrap_or(i64::MAX))
}

/// Reads the monotonic clock. In a simulation, this is the paused clock of the current runtime.
pub fn monotonic() -> Instant {
    if super::simulated::is_on() {
        return tokio::time::Instant::now().into_std();
    }
    Instant::now()
}
