//! Imports the records that version 0.1.0 wrote next to a symbolic link.
//!
//! That version named a journal's log after the path it was given. For a symbolic link, the log was
//! created next to the link, so processes that used different paths had separate logs. Invariants:
//! legacy records are validated like any others, and appended to the journal's log in order; they
//! are durable there before the legacy log is removed; a crash in between never imports a record
//! twice; a log that a 0.1.0 process is still writing is left alone.

use std::collections::HashSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use crate::db::identity;
use crate::db::instance;
use crate::db::segments::{Batch, LogError, SegmentLog};
use crate::journal::queue::Pending;
use crate::journal::sqlite::Opening;
use crate::journal::sqlite::error::{LOG_FOLDER, Result, StorageError};
use crate::journal::sqlite::log::{self, LogEntry};
use crate::journal::sqlite::tables::table;
use crate::journal::sqlite::validation::{self, Verdict};
use crate::journal::sqlite::view::{OpenRecord, View};
use crate::journal::{Answer, Append};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::record::Record;

/// The number of records written per batch.
const BATCH_ROWS: usize = 1_000;

/// Finds the legacy logs next to the links that lead to `file`.
pub(crate) fn beside(links: &[PathBuf], file: &Path) -> Vec<PathBuf> {
    let own = identity::beside(file, LOG_FOLDER);
    let folders = links.iter().map(|link| identity::beside(link, LOG_FOLDER));
    let is_legacy = |folder: &PathBuf| {
        !identity::is_same_file(folder, &own) && SegmentLog::first(folder).is_some()
    };
    folders.filter(is_legacy).collect()
}

impl Opening<'_> {
    /// Copies the records of these logs into the journal's log. The caller must hold its lock.
    pub(crate) fn import(
        &self,
        legacy_logs: &[PathBuf],
        log: &mut SegmentLog,
        view: &mut View,
    ) -> Result<()> {
        for folder in legacy_logs {
            let Some((legacy, entries)) = self.read_legacy_log(folder)? else { continue };
            let mut import =
                Import { opening: self, begun: HashSet::new(), conflicting: Vec::new() };
            for portion in entries.chunks(BATCH_ROWS) {
                import.write(portion, log, view)?;
            }
            log.sync()?;
            let (count, path) = (import.begun.len(), folder.display());
            tracing::info!(
                %path,
                count,
                "imported coordinations from a log next to a symbolic link"
            );
            if !import.conflicting.is_empty() {
                let ids = import.conflicting.iter().take(20).map(CoordinationId::as_str);
                let ids = ids.collect::<Vec<_>>().join(", ");
                let code = "journal.events_given_twice";
                tracing::error!(
                    code, %path, ids,
                    "two processes with separate logs appended events at the same stream \
                     versions; the first process's events were kept, and these coordinations \
                     were skipped; append their events again if you still need them"
                );
            }
            legacy.remove_all().map_err(LogError::Io)?;
            legacy.unlock();
            // If this fails, the leftover folder holds no records, and is found again at the next
            // start.
            let _ = fs::remove_dir_all(folder);
        }
        Ok(())
    }

    /// Locks a legacy log and reads its records. Returns `None` if the log belongs to another
    /// journal that the link used to point to.
    fn read_legacy_log(&self, folder: &Path) -> Result<Option<(SegmentLog, Vec<LogEntry>)>> {
        let name = folder.to_string_lossy();
        let link = Path::new(name.strip_suffix(LOG_FOLDER).unwrap_or(&name)).to_owned();
        if !instance::wait_for_exit(&link, self.options.busy_timeout) {
            let message = format!(
                "a service running version 0.1.0 is writing this journal's log next to the \
                 symbolic link {}; stop that service and try again",
                link.display()
            );
            return Err(StorageError::Log(LogError::Io(io::Error::other(message))));
        }
        let first = SegmentLog::first(folder).unwrap_or(1);
        let (sizes, patience) = (self.options.segments, self.options.busy_timeout);
        let opened = SegmentLog::open_locked(folder, self.tag(), sizes, patience, || {
            Ok::<_, LogError>(first - 1)
        });
        let mut legacy = match opened {
            Err(LogError::Foreign(_)) => return Ok(None),
            opened => opened?,
        };
        let mut entries = Vec::new();
        legacy.catch_up(|position, payload| {
            entries.push(log::decode(position, payload)?);
            Ok::<_, StorageError>(())
        })?;
        legacy.settle()?;
        Ok(Some((legacy, entries)))
    }
}

/// The import of one legacy log.
struct Import<'a> {
    opening: &'a Opening<'a>,
    begun: HashSet<CoordinationId>,
    /// Coordinations whose event versions are already taken by other events.
    conflicting: Vec<CoordinationId>,
}

impl Import<'_> {
    fn write(&mut self, entries: &[LogEntry], log: &mut SegmentLog, view: &mut View) -> Result<()> {
        let mut frames = Batch::default();
        for entry in entries {
            let append =
                Append::forced(entry.id.clone(), entry.epoch, entry.at, entry.record.clone());
            let mut pending = Pending { has_response: true, ..Pending::new(append) };
            let Verdict::Write(versions) = self.validate(view, entry, &mut pending)? else {
                continue;
            };
            let (position, before) = (view.tail() + 1, frames.bytes().len());
            frames.push(position, |bytes| log::encode(&pending.append, bytes))?;
            view.add_written(&pending.append, frames.bytes().len() - before, versions)?;
        }
        Ok(log.append(&frames)?)
    }

    fn validate(
        &mut self,
        view: &mut View,
        entry: &LogEntry,
        pending: &mut Pending,
    ) -> Result<Verdict> {
        let tables = &self.opening.connection;
        let is_begin = matches!(entry.record, Record::Begin { .. });
        if !is_begin && !self.begun.contains(&entry.id) && is_known(view, tables, entry)? {
            return Ok(Verdict::AlreadyWritten);
        }
        let own = InstanceId::nobody();
        let context = validation::Context { path: self.opening.path, own: &own, overload: None };
        let verdict = validation::validate(tables, view, pending, &context)?;
        match &verdict {
            Verdict::Write(_) if is_begin => drop(self.begun.insert(entry.id.clone())),
            Verdict::Reject(Answer::VersionMismatch { .. }) => {
                self.conflicting.push(entry.id.clone());
            }
            _ => {}
        }
        Ok(verdict)
    }
}

/// Whether the journal already has this record, or no longer needs it.
fn is_known(view: &View, tables: &rusqlite::Connection, entry: &LogEntry) -> Result<bool> {
    let Some(cached) = view.get(&entry.id) else {
        let stored = table::find(tables, &entry.id)?;
        return Ok(stored.is_none_or(|stored| stored.completed_at.is_some()));
    };
    let is_same = |open: &OpenRecord| {
        (open.epoch, open.at) == (entry.epoch, entry.at) && open.record == entry.record
    };
    Ok(cached.is_ended() || cached.records.iter().any(is_same))
}
