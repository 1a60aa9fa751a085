//! Requests and releases the locks of coordinations. A lock manager grants them.

pub mod held_locks;
pub(super) mod locking;
pub(super) mod orphaned_locks;
