//! The cluster: a Raft node, and the journal and lock manager that run on its replicated log.
//!
//! The crate `unanimity` re-exports these modules under the same paths.

/// Lets files that are shared with other test programs refer to this crate by the same name.
#[cfg(test)]
extern crate self as unanimity;

use unanimity_ports::{config, model, protocol};

#[cfg(test)]
#[path = "../../../tests/simulation/entropy.rs"]
mod entropy;
#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../tests/engine/journal_duties/test_kit.rs"]
mod journal_kit;
#[cfg(test)]
#[path = "../../../tests/engine/support/orphan_contract.rs"]
mod orphan_contract;
#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../tests/engine/support/port.rs"]
mod port;
#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../tests/engine/support/random.rs"]
mod random;
#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../tests/engine/support/seed.rs"]
mod seed;

mod base {
    pub(crate) use unanimity_ports::base::*;

    #[cfg(test)]
    pub(crate) use crate::{port, random, seed};
}

mod db {
    pub(crate) use unanimity_ports::db::*;
    pub(crate) use unanimity_tls::db::tls;
}

mod cluster {
    pub(crate) use unanimity_ports::cluster::*;

    #[cfg(test)]
    pub(crate) mod memory;
}

/// The node.
pub mod consensus {
    pub(crate) use unanimity_ports::consensus::*;

    pub mod raft;
}

/// The journal.
pub mod journal {
    pub(crate) use unanimity_ports::journal::*;

    pub mod replicated;

    #[cfg(test)]
    pub(crate) use {crate::journal_kit as test_kit, unanimity_local::journal::SqliteJournal};
}

/// The lock manager.
pub mod locks {
    pub(crate) use unanimity_ports::locks::*;

    pub mod replicated;

    #[cfg(test)]
    pub(crate) use crate::orphan_contract;
}
