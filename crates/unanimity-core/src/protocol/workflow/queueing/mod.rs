//! A run's side of its queues: tickets, slots and the deadlocks between them.

pub(super) mod capacity;
pub(super) mod deadlocks;
pub(super) mod joining;
pub(crate) mod loans;
pub(super) mod slots;
pub(super) mod tickets;
