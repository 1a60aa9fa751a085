//! Reports metrics, traces and health. Nothing here changes an outcome.

pub(super) mod dependencies;
pub(super) mod gauges;
pub(super) mod journal_health;
pub(super) mod observing;
pub(super) mod outcomes;
pub(super) mod partition;
