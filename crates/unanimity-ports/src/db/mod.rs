//! Storage for the journal, the event bus and the locks: files, SQLite, PostgreSQL and segmented
//! logs. Also provides TLS for server connections.
//!
//! Layer 1: depends only on the standard library and the two database drivers. Invariant: a file or
//! database that belongs to another program, has a newer schema, or is damaged is rejected before
//! anything is written to it.

pub mod decision_table;
pub mod identity;
pub mod instance;
pub mod lock_file;
pub mod postgres;
#[cfg_attr(windows, path = "private_windows.rs")]
pub mod private;
pub mod process;
pub mod segments;
pub mod sqlite;

/// Why a database cannot be opened.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DbError {
    /// The file or folder cannot be opened or created.
    #[error("cannot open {path}: {reason}")]
    Open {
        /// The file or database.
        path: String,
        /// The reason, and what to do.
        reason: String,
    },
    /// A statement failed while the database was being opened.
    #[error("cannot open {path}: {reason}")]
    Server {
        /// The database.
        path: String,
        /// The reason, and what to do.
        reason: String,
        /// The SQLSTATE, or empty if the server did not send one.
        sqlstate: String,
    },
    /// The file belongs to another program.
    #[error("{path} does not belong to unanimity: {reason}")]
    Foreign {
        /// The file or database.
        path: String,
        /// What was found instead, and what to do.
        reason: String,
    },
    /// The file is damaged.
    #[error("{path} is damaged: {reason}")]
    Damaged {
        /// The file or database.
        path: String,
        /// A description of the damage, and what to do.
        reason: String,
    },
    /// A process of an earlier generation is using the journal.
    #[error("cannot open {path}: {reason}")]
    OlderProcess {
        /// The database.
        path: String,
        /// Which process it is, and what to do.
        reason: String,
    },
    /// The database was written by a newer release.
    #[error("{path} has schema {found}, but this version of unanimity only supports up to {known}")]
    NewerSchema {
        /// The file or database.
        path: String,
        /// The version found.
        found: u32,
        /// The latest version that this release can read.
        known: u32,
    },
}

impl DbError {
    /// Whether the server closed the connection, in which case reconnecting may help.
    pub fn is_disconnect(&self) -> bool {
        // The SQLSTATE classes for operator intervention and connection exceptions.
        ["57P", "08"].iter().any(|class| self.sqlstate().starts_with(class))
    }

    /// The SQLSTATE, or empty if there is none.
    pub fn sqlstate(&self) -> &str {
        if let Self::Server { sqlstate, .. } = self { sqlstate } else { "" }
    }
}
