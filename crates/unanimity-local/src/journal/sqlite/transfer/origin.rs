//! Distinguishes a journal from its copies.
//!
//! The open coordinations in a copy of a live journal are still running elsewhere, and a service
//! that recovered them would undo that work. So each journal records its file's number (inode) and
//! path. If both differ, the file is rejected. A moved or remounted file keeps its number.
//!
//! A copy of a closed journal is accepted. It keeps the id, under which the stores have its data,
//! so it sees the prepared transactions of its twins.

use std::path::Path;

use rusqlite::Connection;

use crate::base::system;
use crate::db::instance::{Instances, Liveness};
use crate::journal::Unrecorded;
use crate::journal::sqlite::error::{Result, StorageError};
use crate::journal::sqlite::log;
use crate::model::ids::InstanceId;

/// Rejects the copy of a live journal unless it is opened read-only. Otherwise records the identity
/// of the journal's file. The caller must hold the log lock.
pub(crate) fn check(
    connection: &Connection,
    file: &Path,
    instances: &Instances,
    is_read_only: bool,
) -> Result<Unrecorded> {
    let Some(own) = Origin::of(file) else { return Ok(Unrecorded::Own) };
    let recorded = log::ORIGIN.get(connection)?;
    if let Some(original) = own.original(connection, recorded.as_deref())? {
        return if is_read_only {
            Ok(Unrecorded::Foreign)
        } else {
            Err(StorageError::IsCopy(original))
        };
    }
    let was_closed = !log::has_segments(connection)?;
    let number = recorded.as_deref().and_then(|text| text.split(' ').next());
    let is_new_copy = was_closed && number.is_some_and(|number| number != own.number);
    let opener = log::INTACT.get(connection)?;
    let is_alive = |id: &str| {
        InstanceId::new(id).is_ok_and(|id| matches!(instances.probe(&id), Liveness::Alive))
    };
    let is_intact = opener.as_deref().is_some_and(|id| was_closed || is_alive(id));
    let record = || -> Result<()> {
        if is_new_copy {
            log::COPIED.set(connection, "1")?;
        }
        if is_intact && was_closed {
            log::INTACT.set(connection, instances.own().as_str())?;
        } else if !is_intact && opener.is_some() {
            log::INTACT.remove(connection)?;
        }
        let text = format!("{} {}", own.number, own.path);
        if recorded.as_ref() == Some(&text) { Ok(()) } else { log::ORIGIN.set(connection, &text) }
    };
    // A full disk must not prevent an operator from opening the journal.
    record().or_else(|error| if is_new_copy && !is_read_only { Err(error) } else { Ok(()) })?;
    Ok(if is_new_copy || log::COPIED.get(connection)?.is_some() {
        Unrecorded::Foreign
    } else if is_intact && recorded.is_some() {
        Unrecorded::Doubtful
    } else {
        Unrecorded::Own
    })
}

/// If `file` is a copy, returns the path of the original journal.
pub(crate) fn original_of(connection: &Connection, file: &Path) -> Result<Option<String>> {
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
