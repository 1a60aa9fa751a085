//! The package's threads, and the queues that connect them to event loops.

pub(super) mod bridge;
pub(super) mod futures;
pub(super) mod runtime;
pub(super) mod step_threads;
pub(super) mod wake;
