//! The port for a consensus service, and the built-in one.

pub mod log_table;

pub use unanimity_ports::consensus::*;
#[cfg(feature = "raft")]
pub use unanimity_raft::consensus::raft;
