//! What happens to a request before its begin record: validation, planning, permits and order.

pub mod explain;
mod fields;
mod follow_ups;
pub(super) mod intake;
pub(super) mod key_queues;
pub(super) mod key_reads;
pub(super) mod permits;
pub(super) mod plan;
pub(super) mod repeats;
