//! Calls the stores, and handles their outages, pauses, objections, identities and outboxes.

pub(super) mod calls;
pub(super) mod decision_copies;
pub(super) mod gathered_results;
mod identities;
pub(super) mod last_resource;
pub(super) mod late_stores;
pub(super) mod objections;
pub mod outages;
pub mod outbox;
pub(super) mod pauses;
pub mod whole_reads;
