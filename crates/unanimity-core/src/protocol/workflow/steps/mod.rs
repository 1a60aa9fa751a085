//! The calls of a run: when each starts, and whether it is retried, parked or completed.

pub(super) mod answers;
pub(super) mod calls;
pub(super) mod failures;
pub(super) mod open_calls;
pub(super) mod pivots;
pub(super) mod retries;
mod shared_backoff;
