//! The journal port, its adapters, and the choice of an adapter by a journal's location.

use std::ffi::OsStr;
use std::sync::Arc;

pub use unanimity_local::journal::{SqliteJournal, sqlite};
pub use unanimity_ports::journal::*;
#[cfg(feature = "postgres")]
pub use unanimity_postgres::journal::postgres::{self, PostgresJournal, PostgresJournalOptions};
#[cfg(feature = "raft")]
pub use unanimity_raft::journal::replicated::{self, ReplicatedJournal};

use crate::db::postgres::is_address;

/// Moves a file journal to a location that several machines can reach, while services keep using
/// it.
pub mod moving {
    pub use unanimity_local::journal::Move;
    pub use unanimity_local::journal::sqlite::Departure;
    pub use unanimity_ports::journal::moving::*;
    #[cfg(feature = "postgres")]
    pub use unanimity_postgres::journal::postgres::PostgresArrival;
    #[cfg(feature = "raft")]
    pub use unanimity_raft::journal::replicated::ClusterArrival;
}

/// Opens the journal at `location`: a file, `memory:`, or a PostgreSQL URL. A missing journal is
/// created, except in a database when `must_exist` is set. Blocks.
pub fn open(
    location: impl AsRef<OsStr>,
    options: JournalOptions,
    must_exist: bool,
) -> Result<Arc<dyn Journal>, JournalError> {
    let location = location.as_ref();
    if let Some(location) = location.to_str().filter(|text| is_address(text)) {
        return in_postgres(location, &options, must_exist, false);
    }
    Ok(Arc::new(SqliteJournal::open(location, options)?))
}

/// Opens an existing journal without writing to it, which works even on a full disk. Blocks.
pub fn open_read_only(
    location: impl AsRef<OsStr>,
    options: &JournalOptions,
) -> Result<Arc<dyn Journal>, JournalError> {
    let location = location.as_ref();
    if let Some(location) = location.to_str().filter(|text| is_address(text)) {
        return in_postgres(location, options, true, true);
    }
    Ok(Arc::new(sqlite::read_only::ReadOnlyJournal::open(location, options)?))
}

#[cfg(feature = "postgres")]
fn in_postgres(
    location: &str,
    options: &JournalOptions,
    must_exist: bool,
    is_read_only: bool,
) -> Result<Arc<dyn Journal>, JournalError> {
    let options = PostgresJournalOptions { must_exist, is_read_only, ..options.into() };
    Ok(Arc::new(PostgresJournal::open(location, options)?))
}

#[cfg(not(feature = "postgres"))]
fn in_postgres(
    location: &str,
    _: &JournalOptions,
    _: bool,
    _: bool,
) -> Result<Arc<dyn Journal>, JournalError> {
    let path = crate::config::without_secrets(location);
    Err(JournalError::Open { path, reason: crate::not_built("PostgreSQL") })
}
