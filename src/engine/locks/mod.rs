//! Requests and releases the locks of coordinations. A lock manager grants them.

pub(super) mod backlog;
pub(super) mod blocks;
pub(super) mod copies;
pub(super) mod failing_changes;
pub mod held_locks;
pub(super) mod locking;
pub(super) mod orphaned_locks;
pub(crate) mod pins;
pub(super) mod services;
pub(super) mod step_locks;
pub(super) mod token_floors;
