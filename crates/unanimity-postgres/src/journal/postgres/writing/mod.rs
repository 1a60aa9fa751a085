//! Validates records, and writes them in batches.

pub(super) mod batch;
pub(super) mod deadlines;
pub(super) mod events;
mod notices;
pub(super) mod operations;
pub(super) mod queue;
pub(super) mod rewind;
pub(super) mod silence;
pub(super) mod statement;
pub(super) mod tails;
pub(super) mod validation;
pub(super) mod writer;
