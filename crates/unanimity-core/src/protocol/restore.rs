//! Where the event positions and fencing tokens of a restored backup continue.

use crate::model::time::Timestamp;

/// The new value of a counter whose backup ends at `last`.
///
/// Stores skip or reject the numbers that they have seen. A backup knows nothing about its earlier
/// restores, but no counter advances once per microsecond, so the clock is ahead of them all.
pub fn restored_position(last: u64, now: Timestamp) -> u64 {
    /// For a clock that is behind: more numbers than can have been issued since the backup.
    const GAP: u64 = 1_000_000_000_000;
    u64::try_from(now.0).ok().filter(|now| *now > last.max(GAP)).unwrap_or(last + GAP)
}
