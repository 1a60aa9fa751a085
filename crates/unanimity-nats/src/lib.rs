//! The event bus for NATS.
//!
//! The crate `unanimity` re-exports these modules under the same paths.

use unanimity_ports::{base, model, protocol};
use unanimity_tls::db;

/// The event bus.
pub mod events {
    pub(crate) use unanimity_ports::events::*;

    pub mod nats;
}
