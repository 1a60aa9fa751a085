//! The Python classes of native stores.

pub(super) mod native;
pub(super) mod query;
pub(super) mod snapshots;
pub(super) mod store_kinds;
pub(super) mod store_lease;
