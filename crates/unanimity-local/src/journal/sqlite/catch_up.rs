//! Reads the records that other processes wrote to the log: only the new ones, or all of them after
//! a failure.
//!
//! Invariants: work under the log lock starts with a view that contains every record in the log;
//! after a failure, the view is discarded and reloaded; the end marker of a moved journal shuts the
//! journal down.

use std::path::Path;
use std::time::Duration;

use rusqlite::{Connection, Transaction};

use super::error::{LOG_FOLDER, Result, StorageError};
use super::tables::table_batch::TableBatch;
use super::tables::table_writer::Tables;
use super::view::View;
use super::writer::Writer;
use super::{JournalOptions, log, tag_of};
use crate::db::identity::beside;
use crate::db::instance::Instances;
use crate::db::segments::{LogError, SegmentLog};
use crate::model::ids::ClusterId;

/// How many times a reload is retried because the tables changed concurrently.
const RELOADS_MAX: u32 = 20;

impl Writer {
    /// Takes the log lock and runs `work` with an up-to-date view. After a failure the view is
    /// reloaded, because it may contain records that were not written.
    pub(crate) fn under_lock<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if let Some(log) = &self.log {
            log.lock(self.options.busy_timeout)?;
        }
        self.under_held_lock(work)
    }

    /// Like [`Self::under_lock`], for a caller that already holds the lock. Releases the lock.
    pub(crate) fn under_held_lock<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let done = self.catch_up().and_then(|()| work(self));
        if let Some(log) = &self.log {
            log.unlock();
        }
        self.is_view_valid &= done.is_ok();
        done
    }

    /// Like [`Self::catch_up`], but also follows the removals of other processes.
    pub(crate) fn catch_up_to_read(&mut self) -> Result<()> {
        self.catch_up()?;
        let tables = self.tables.reading().filter(|_| self.log.is_some());
        tables.map_or(Ok(()), |tables| self.view.evict_applied(tables))
    }

    /// Adds the records written by other processes to the view.
    pub(crate) fn catch_up(&mut self) -> Result<()> {
        let (Some(log), Some(tables)) = (&mut self.log, self.tables.reading()) else {
            return Ok(());
        };
        let read = match self.is_view_valid.then(|| read_new_records(log, &mut self.view, tables)) {
            // After a gap, another process has moved the records from the log to the tables.
            None | Some(Err(StorageError::Log(LogError::Gap))) => {
                let reloaded = reload(log, &mut self.view, tables);
                self.is_view_valid = reloaded.is_ok();
                reloaded
            }
            Some(read) => read,
        };
        if let Err(error @ StorageError::Moved(_)) = &read
            && !self.queue.is_shut()
        {
            let error = error.at(&self.path);
            self.queue.listener.health_changed(Some(error.clone()));
            self.queue.shut(error);
        }
        read
    }
}

fn reload(log: &mut SegmentLog, view: &mut View, tables: &Connection) -> Result<()> {
    let mut tries = 0;
    loop {
        *view = View::load(tables)?;
        let rewound = log.rewind(view.tail()).map_err(StorageError::from);
        match rewound.and_then(|()| read_new_records(log, view, tables)) {
            // The tables changed between reading them and reading the log.
            Err(StorageError::Log(LogError::Gap)) if tries < RELOADS_MAX => tries += 1,
            read => return read,
        }
    }
}

/// Adds the log records that are newer than the view to it.
fn read_new_records(log: &mut SegmentLog, view: &mut View, tables: &Connection) -> Result<()> {
    log.catch_up(|position, payload| {
        if position <= view.tail() {
            return Ok(());
        }
        view.add_logged(tables, log::decode(position, payload)?, payload.len())
    })
}

/// Like [`read_new_records`], but reloads the tables if another process has moved records into
/// them.
pub(crate) fn read_all(log: &mut SegmentLog, view: &mut View, tables: &Connection) -> Result<()> {
    match read_new_records(log, view, tables) {
        Err(StorageError::Log(LogError::Gap)) => reload(log, view, tables),
        read => read,
    }
}

/// Applies the log of `file` to its tables. Returns the address in the log's end marker, if any.
pub(crate) fn apply_log(
    tables: &Transaction<'_>,
    file: &Path,
    cluster: &ClusterId,
    options: &JournalOptions,
) -> Result<Option<String>> {
    let (mut view, mut moved_to) = (View::load(tables)?, None);
    let (folder, tag) = (beside(file, LOG_FOLDER), tag_of(cluster));
    let (sizes, patience) = (options.segments, options.busy_timeout);
    if let Some(mut log) = SegmentLog::open_to_read(&folder, tag, sizes, patience, view.tail())? {
        let read = read_new_records(&mut log, &mut view, tables);
        log.unlock();
        match read {
            Err(StorageError::Moved(to)) => moved_to = Some(to),
            read => read?,
        }
    }
    let (records, bytes) = (options.projection_chunk, options.projection_chunk_bytes);
    while let Some(portion) = TableBatch::next(&view, records, bytes) {
        view.projected(&portion.apply(tables)?);
    }
    Ok(moved_to)
}

/// Removes the log when the last process closes the journal, leaving a single file. The tables must
/// already contain every record.
pub(crate) fn remove_log(
    log: &mut SegmentLog,
    tables: &mut Tables,
    instances: &Instances,
) -> Result<()> {
    if log.is_removed() {
        // A new process may have created another log at that path by now.
        return finish_without_log(tables, instances);
    }
    log.lock(Duration::ZERO)?;
    let removed = log
        .catch_up(|_, _| Err(StorageError::Log(LogError::Busy)))
        .and_then(|()| if instances.is_alone() { Ok(()) } else { Err(LogError::Busy.into()) })
        .and_then(|()| tables.mark_without_segments())
        .and_then(|()| log.remove_all().map_err(|error| LogError::Io(error).into()));
    log.unlock();
    removed
}

/// Syncs the tables, which contain every record, after the log was removed. The last process that
/// has the journal open also records that there is no log.
pub(crate) fn finish_without_log(tables: &mut Tables, instances: &Instances) -> Result<()> {
    if instances.is_alone() { tables.mark_without_segments() } else { tables.sync() }
}
