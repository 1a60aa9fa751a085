//! Storage for the journal, the event bus and the locks: files, SQLite, PostgreSQL and segmented
//! logs.

pub use unanimity_ports::db::*;
#[cfg(feature = "postgres")]
pub use unanimity_postgres::db::postgres;
#[cfg(feature = "tls")]
pub use unanimity_tls::db::certificate_expiries;

/// A build without servers uses no certificates.
#[cfg(not(feature = "tls"))]
pub fn certificate_expiries() -> Vec<(std::path::PathBuf, crate::model::time::Timestamp)> {
    Vec::new()
}
