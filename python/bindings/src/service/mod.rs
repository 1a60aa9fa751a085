//! The Python classes of a running engine and of its journal.

pub(super) mod coordinator;
pub(super) mod explain;
pub(super) mod footprints;
#[cfg(feature = "wheel")]
pub(super) mod moving;
#[cfg(feature = "wheel")]
pub(super) mod postgres;
pub(super) mod reader;
pub(super) mod sagas;
pub(super) mod start;
pub(super) mod streams;
pub(super) mod whole_reads;
