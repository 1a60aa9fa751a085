//! The store for Redis.
//!
//! The crate `unanimity` re-exports these modules under the same paths.

/// Lets files that are shared with other test programs refer to this crate by the same name.
#[cfg(test)]
extern crate self as unanimity;

#[cfg(test)]
use seed::seed;
use unanimity_ports::{model, protocol};
use unanimity_tls::db;

#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../tests/engine/support/port.rs"]
mod port;
#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../tests/engine/support/redis.rs"]
mod redis_server_test;
#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../tests/engine/support/seed.rs"]
mod seed;
#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../unanimity-ports/src/participants/test_kit.rs"]
mod store_kit;

mod base {
    pub(crate) use unanimity_ports::base::*;

    #[cfg(test)]
    pub(crate) use crate::port;
}

/// The store.
pub mod participants {
    pub(crate) use unanimity_ports::participants::*;

    pub mod redis;

    #[cfg(test)]
    pub(crate) use crate::{redis_server_test, store_kit as test_kit};
}
