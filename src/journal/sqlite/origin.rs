//! Distinguishes a journal from a copy that was taken while the journal was in use.
//!
//! The open coordinations in such a copy are still running elsewhere, and a service that recovered
//! them would undo that work. So each journal records its file's number (inode) and path. If both
//! differ, the file is a copy. A file that was moved, or mounted elsewhere, keeps its number.

use std::path::Path;

use rusqlite::Connection;

use super::error::{Result, StorageError};
use super::log;
use crate::base::system;

/// Rejects a copy unless it is opened read-only. Otherwise records the identity of the journal's
/// file.
pub(super) fn check(connection: &Connection, file: &Path, is_read_only: bool) -> Result<()> {
    let Some(own) = Origin::of(file) else { return Ok(()) };
    let recorded = log::ORIGIN.get(connection)?;
    if let Some(original) = own.original(connection, recorded.as_deref())? {
        return if is_read_only { Ok(()) } else { Err(StorageError::IsCopy(original)) };
    }
    let text = format!("{} {}", own.number, own.path);
    if recorded.as_ref() != Some(&text) {
        // This fails on a full disk, which must not prevent opening the journal.
        let _ = log::ORIGIN.set(connection, &text);
    }
    Ok(())
}

/// If `file` is a copy, returns the path of the original journal.
pub(super) fn original_of(connection: &Connection, file: &Path) -> Result<Option<String>> {
    let Some(own) = Origin::of(file) else { return Ok(None) };
    own.original(connection, log::ORIGIN.get(connection)?.as_deref())
}

/// The identity of a journal's file.
struct Origin {
    number: String,
    path: String,
}

impl Origin {
    fn of(file: &Path) -> Option<Self> {
        let found = system::stat(file).ok()?;
        Some(Self { number: found.id.number.to_string(), path: file.display().to_string() })
    }

    /// If this file is a copy, returns the original's path as recorded in the file. A journal that
    /// its last process closed cleanly has no segments, and can be copied freely.
    fn original(&self, connection: &Connection, recorded: Option<&str>) -> Result<Option<String>> {
        let differs = |(number, path): &(&str, &str)| *number != self.number && *path != self.path;
        match recorded.and_then(|text| text.split_once(' ')).filter(differs) {
            Some((_, path)) if log::has_segments(connection)? => Ok(Some(path.to_owned())),
            _ => Ok(None),
        }
    }
}
