//! The port for lock managers, and its adapters.

pub use unanimity_local::locks::{host, local};
pub use unanimity_ports::locks::*;
#[cfg(feature = "postgres")]
pub use unanimity_postgres::locks::postgres;
#[cfg(feature = "raft")]
pub use unanimity_raft::locks::replicated;
#[cfg(feature = "zookeeper")]
pub use unanimity_zookeeper::locks::zookeeper;
