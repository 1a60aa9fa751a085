//! Errors from the journal's database, and how they are reported to callers.

use crate::db::postgres::{self, ServerError};
use crate::journal::JournalError;

/// Why a database operation failed.
#[derive(Clone, Debug)]
pub(crate) enum StorageError {
    /// The connection or the server failed. A retry may succeed.
    Unavailable(String),
    /// Like `Unavailable`, because the server has no free slot for a connection.
    Full(String),
    /// The wait for a lock timed out. A retry may succeed, even on the same connection.
    Locked(String),
    /// The statement was sent, but no response arrived. It may have been executed.
    NoResponse(String),
    /// The server rejected the user, or the tables are missing. An operator must intervene.
    Refused(String),
    /// The server cannot store a value supplied by a caller.
    InvalidData(String),
    /// A coordination's records differ from what this process expects.
    Conflict,
    /// The server aborted the transaction because of a conflict with a concurrent one.
    Aborted,
    /// A row is corrupt.
    Corrupt(String),
}

pub(crate) type Result<T, E = StorageError> = std::result::Result<T, E>;

/// A connection to the journal's database.
pub(crate) type Connection = postgres::Connection<StorageError>;

/// The connection that sends heartbeats and receives notifications.
pub(crate) type Session = postgres::Session<StorageError>;

impl StorageError {
    /// Names the row in which a value is corrupt.
    pub(crate) fn in_row(self, table: &str, row: &str) -> Self {
        match self {
            Self::Corrupt(found) => Self::Corrupt(format!("row '{row}' of {table}: {found}")),
            other => other,
        }
    }

    /// Converts the error for callers. `label` identifies the server and database.
    pub(crate) fn at(&self, label: &str) -> JournalError {
        let path = label.to_owned();
        let reason = match self {
            Self::Corrupt(found) => {
                let reason =
                    format!("{found}; stop the service and restore the journal from a backup");
                return JournalError::Damaged { path, reason };
            }
            Self::Unavailable(message)
            | Self::Full(message)
            | Self::Locked(message)
            | Self::NoResponse(message) => {
                format!(
                    "{message}; check that the server is running and reachable; the journal \
                 reconnects automatically"
                )
            }
            Self::Refused(message) => {
                format!(
                    "{message}; fix this on the server, and the journal will recover automatically"
                )
            }
            Self::InvalidData(message) => {
                format!("the server cannot store the data: {message}; change the request")
            }
            Self::Conflict | Self::Aborted => {
                "a concurrent write conflicted with this one; try again".to_owned()
            }
        };
        JournalError::Unavailable { path, reason }
    }
}

impl From<ServerError> for StorageError {
    fn from(error: ServerError) -> Self {
        if error.is_connecting && !error.is_refusal && error.is_full() {
            return Self::Full(error.message);
        }
        let ServerError { is_connecting, is_refusal, is_explained, code, message } = error;
        if is_connecting {
            return if is_refusal && is_explained {
                Self::Refused(message)
            } else if is_refusal {
                let advice = "check the user, password and database in the dsn";
                Self::Refused(format!("{message}; {advice}"))
            } else {
                Self::Unavailable(message)
            };
        }
        match code.as_str() {
            "" => Self::NoResponse(message),
            // A shutdown, a crash or a pooler can end the session after the commit.
            _ if ["08", "57P", "58", "XX"].iter().any(|class| code.starts_with(class)) => {
                Self::NoResponse(message)
            }
            "UJ001" | "23505" => Self::Conflict,
            "40001" | "40P01" => Self::Aborted,
            "55P03" => Self::Locked(message),
            "25006" => Self::Unavailable(format!(
                "{message}: the server is a standby; point the dsn at the primary"
            )),
            _ if is_refusal => Self::Refused(format!(
                "{message}: the dsn's user needs SELECT, INSERT, UPDATE and DELETE on the \
                 journal's tables and USAGE on their schema"
            )),
            _ => match code.get(..2) {
                Some("22" | "23" | "54") => Self::InvalidData(message),
                Some("42") => Self::Refused(message),
                _ => Self::Unavailable(message),
            },
        }
    }
}
