//! The adapters for PostgreSQL: a journal, a store, a lock manager and an event bus.
//!
//! The crate `unanimity` re-exports these modules under the same paths.

use unanimity_ports::{base, model, protocol};

/// Connections and migrations.
pub mod db {
    pub(crate) use unanimity_ports::db::*;

    pub mod postgres;

    pub(crate) use unanimity_tls::db::tls;
}

/// The event bus.
pub mod events {
    pub(crate) use unanimity_ports::events::*;

    pub mod postgres;
}

/// The journal.
pub mod journal {
    pub(crate) use unanimity_ports::journal::*;

    pub mod postgres;

    #[cfg(test)]
    pub(crate) use self::postgres::PostgresJournalOptions;
}

/// The lock manager.
pub mod locks {
    pub(crate) use unanimity_ports::locks::*;

    pub mod postgres;
}

/// The store.
pub mod participants {
    pub(crate) use unanimity_ports::participants::*;

    pub mod postgres;
}
