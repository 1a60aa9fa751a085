//! Reports metrics, traces and health. Nothing here changes an outcome.

pub(super) mod gauges;
pub(super) mod journal_health;
pub(super) mod observing;
pub(super) mod partition;
