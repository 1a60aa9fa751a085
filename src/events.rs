//! The port for event buses, and its adapters.

pub mod on_demand;

pub use unanimity_local::events::{in_process, journal};
#[cfg(feature = "nats")]
pub use unanimity_nats::events::nats;
pub use unanimity_ports::events::*;
#[cfg(feature = "postgres")]
pub use unanimity_postgres::events::postgres;
