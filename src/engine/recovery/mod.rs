//! Follows, hands over and adopts the coordinations of other processes.

pub(super) mod adoption;
pub(super) mod followers;
pub(super) mod handover;
pub(super) mod orphans;
pub(super) mod reports;
mod startup;
