//! The lock manager for ZooKeeper.
//!
//! The crate `unanimity` re-exports these modules under the same paths.

use unanimity_ports::{config, model, protocol};

#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../tests/engine/support/seed.rs"]
mod seed;

mod base {
    pub(crate) use unanimity_ports::base::*;

    #[cfg(test)]
    pub(crate) use crate::seed;
}

mod db {
    pub(crate) use unanimity_ports::db::*;
    pub(crate) use unanimity_tls::db::tls;
}

/// The lock manager.
pub mod locks {
    pub(crate) use unanimity_ports::locks::*;

    pub mod zookeeper;
}
