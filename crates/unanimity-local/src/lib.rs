//! The adapters that need no server: they keep their data in SQLite, in files or in memory.
//!
//! The crate `unanimity` re-exports these modules under the same paths.

/// Lets files that are shared with other test programs refer to this crate by the same name.
#[cfg(test)]
extern crate self as unanimity;

#[cfg(test)]
use seed::seed;
use unanimity_ports::{db, model, protocol};

#[cfg(test)]
#[allow(dead_code, reason = "shared by several test programs")]
#[path = "../../../tests/engine/journal_duties/test_kit.rs"]
mod journal_kit;
#[cfg(test)]
#[path = "../../../tests/engine/support/orphan_contract.rs"]
mod orphan_contract;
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
    pub(crate) use crate::seed;
}

/// Event buses within a process, and in a file.
pub mod events {
    pub(crate) use unanimity_ports::events::*;

    pub mod in_process;
    pub mod journal;
}

/// The journal in a file.
pub mod journal {
    pub(crate) use unanimity_ports::journal::*;

    mod mover;
    pub mod sqlite;

    pub use self::mover::Move;
    pub use self::sqlite::SqliteJournal;
    #[cfg(test)]
    pub(crate) use crate::journal_kit as test_kit;
}

/// Locks within a process, and among the processes of a machine.
pub mod locks {
    pub(crate) use unanimity_ports::locks::*;

    pub mod host;
    pub mod local;

    #[cfg(test)]
    pub(crate) use crate::orphan_contract;
}

/// Stores in files, in memory and in SQLite.
pub mod participants {
    pub(crate) use unanimity_ports::participants::*;

    pub mod files;
    pub mod memory;
    #[cfg(test)]
    mod memory_test;
    pub mod sqlite;
    mod worker;

    #[cfg(test)]
    pub(crate) use crate::store_kit as test_kit;
}
