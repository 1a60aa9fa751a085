//! The store for MySQL and MariaDB.
//!
//! The crate `unanimity` re-exports these modules under the same paths.

use unanimity_ports::{base, model, protocol};
use unanimity_tls::db;

/// The store.
pub mod participants {
    pub(crate) use unanimity_ports::participants::*;

    pub mod mysql;
}
