//! Errors from the journal's files, and how they are reported to callers.
//!
//! A [`StorageError`] has no path. It keeps SQLite's error code, which determines whether the
//! connection is still usable.

use std::io;
use std::path::{Path, PathBuf};

use rusqlite::ErrorCode;

use crate::db::DbError;
use crate::db::process;
use crate::db::segments::LogError;
use crate::journal::JournalError;

/// Why an operation on the journal's files failed.
#[derive(Debug)]
pub(crate) enum StorageError {
    /// An SQLite error.
    Sqlite(rusqlite::Error),
    /// A row or a record is corrupt.
    Corrupt(String),
    /// The log folder is missing or empty.
    LogMissing(PathBuf),
    /// A backup could not be written. The journal itself is fine.
    Backup(String),
    /// The file is a backup, which can only be opened read-only.
    IsBackup,
    /// The file is a copy of the journal at this path, taken while that journal was in use.
    IsCopy(String),
    /// The journal has moved to this address.
    Moved(String),
    /// The tables have an older schema, and cannot be upgraded right now.
    Outdated,
    /// This process of an earlier generation has the journal open.
    OlderProcess(String),
    /// The tables could not be synced to disk.
    Sync(String),
    /// A log error.
    Log(LogError),
    /// The file could not be reopened.
    Reopen(DbError),
    /// A thread could not be started.
    Thread(io::Error),
}

pub(crate) type Result<T, E = StorageError> = std::result::Result<T, E>;

impl From<LogError> for StorageError {
    fn from(error: LogError) -> Self {
        Self::Log(error)
    }
}

impl From<rusqlite::Error> for StorageError {
    fn from(error: rusqlite::Error) -> Self {
        Self::Sqlite(error)
    }
}

impl StorageError {
    /// Whether the connection's cached state of the file may be wrong after this error.
    pub(crate) fn breaks_connection(&self) -> bool {
        match self {
            Self::Sqlite(error) => !matches!(
                error.sqlite_error_code(),
                Some(ErrorCode::DiskFull | ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked)
            ),
            other => matches!(other, Self::Sync(_) | Self::Reopen(_)),
        }
    }

    /// Names the row in which a value is corrupt.
    pub(crate) fn in_row(self, table: &str, row: &str) -> Self {
        match self {
            Self::Corrupt(found) => Self::Corrupt(format!("row '{row}' of {table}: {found}")),
            other => other,
        }
    }

    /// Whether another process has locked the tables.
    pub(crate) fn is_locked(&self) -> bool {
        matches!(self, Self::Sqlite(error) if matches!(
            error.sqlite_error_code(),
            Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked)
        ))
    }

    /// Converts the error for callers, and adds the journal's path.
    pub(crate) fn at(&self, path: &str) -> JournalError {
        match self {
            Self::Sqlite(error) => from_sqlite(path, error),
            Self::Corrupt(found) => damaged(path, found),
            Self::LogMissing(folder) => log_missing(path, folder),
            Self::Backup(message) => JournalError::unavailable(path, message),
            Self::IsBackup => {
                let reason = format!(
                    "it is a backup, and running a service on it could roll back other services' \
                     transactions; run `unanimity restore {path} --journal NEW`, and use the new \
                     file"
                );
                JournalError::open(path, reason)
            }
            Self::IsCopy(original) => {
                let reason = format!(
                    "it is a copy of {original}, taken while that journal was open, and running a \
                     service on it could roll back other services' transactions; use the \
                     original, or if that is lost, run `unanimity restore {path} --journal NEW` \
                     and use the new file"
                );
                JournalError::open(path, reason)
            }
            Self::Moved(to) => JournalError::Moved { path: path.to_owned(), to: to.clone() },
            Self::Outdated => {
                let reason = "it does not have the tables of this release; check the path, free \
                    some space if its disk is full, and run `unanimity migrate`";
                JournalError::unavailable(path, reason)
            }
            Self::OlderProcess(process) => JournalError::older_process(path, process),
            Self::Sync(message) => unsynced(path, message),
            Self::Log(error) => from_log(path, error),
            Self::Reopen(error) => error.clone().into(),
            Self::Thread(error) => JournalError::no_thread(path, error),
        }
    }
}

fn log_missing(path: &str, folder: &Path) -> JournalError {
    let reason = format!(
        "the folder {} is missing or empty, but it held the latest records. If this file is a \
         copy, for example from `sqlite3 .backup`, run `unanimity restore {path} --journal \
         NEW` and use the new file. Otherwise, put the folder back. If a service previously \
         opened the journal through a symbolic link, open it once through that link, because \
         version 0.1.0 kept the folder next to the link",
        folder.display()
    );
    JournalError::open(path, reason)
}

fn unsynced(path: &str, message: &str) -> JournalError {
    let reason = format!(
        "it could not be synced to disk ({message}); check the disk, then restart the service, \
         which will finish the recorded coordinations"
    );
    JournalError::unavailable(path, reason)
}

/// The suffix appended to the journal's file name to form the name of the segment folder.
pub(crate) const LOG_FOLDER: &str = "-log";

fn from_log(path: &str, error: &LogError) -> JournalError {
    let advice = match error {
        LogError::Broken(message) => return unsynced(path, message),
        LogError::Damaged(message) => {
            return damaged(path, &format!("log segment {message}"));
        }
        LogError::Gap => return damaged(path, "segments of its log are missing"),
        LogError::Foreign(message) => {
            let reason = format!(
                "{path}{LOG_FOLDER}: {message}; move that folder elsewhere, or restore the \
                 journal that it belongs to"
            );
            return JournalError::Foreign { path: path.to_owned(), reason };
        }
        LogError::Removed(folder) => {
            let reason = format!(
                "the folder {} was removed while services had it open. The records from that \
                 folder are in {path}; stop all services that have this journal open, then \
                 start them again",
                folder.display()
            );
            return JournalError::unavailable(path, reason);
        }
        LogError::Busy => {
            let holder = process::holder_of(Path::new(&format!("{path}{LOG_FOLDER}/lock")));
            let reason = format!(
                "its log is locked by {}; writing resumes when that process continues or exits",
                holder.as_deref().unwrap_or("another process")
            );
            return JournalError::unavailable(path, reason);
        }
        LogError::Io(error) if error.kind() == io::ErrorKind::StorageFull => {
            "free some space, and writing will resume automatically"
        }
        LogError::Io(_) => {
            "check the disk and this process's permissions; the write is retried until it succeeds"
        }
    };
    JournalError::unavailable(path, format!("cannot write to its log: {error}; {advice}"))
}

fn damaged(path: &str, found: &str) -> JournalError {
    let reason = format!("{found}; stop the service and restore the journal from a backup");
    JournalError::Damaged { path: path.to_owned(), reason }
}

fn from_sqlite(path: &str, error: &rusqlite::Error) -> JournalError {
    let advice = match error.sqlite_error_code() {
        Some(ErrorCode::DatabaseCorrupt | ErrorCode::NotADatabase) => {
            return damaged(path, &error.to_string());
        }
        Some(ErrorCode::DiskFull) => "free some space, and writing will resume automatically",
        Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked) => {
            "another process holds the lock; writing resumes automatically when it is released"
        }
        Some(ErrorCode::ReadOnly | ErrorCode::PermissionDenied | ErrorCode::CannotOpen) => {
            "give this process write permission on the file and its folder, and writing will \
             resume automatically"
        }
        _ => "check the disk",
    };
    JournalError::unavailable(path, format!("{error}; {advice}"))
}
