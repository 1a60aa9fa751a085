//! Reads what other processes wrote to the log: the new records, or everything after a failure.
//!
//! Invariants: work under the log's lock begins with a view that has every record of the log; after
//! a failure the view is discarded and read again; the mark of a journal that has moved ends it.

use std::time::Duration;

use rusqlite::Connection;

use super::error::{Result, StorageError};
use super::log;
use super::table_writer::Tables;
use super::view::View;
use super::writer::Writer;
use crate::db::instance::Instances;
use crate::db::segments::{LogError, SegmentLog};

/// How often a reload is repeated because the tables changed meanwhile.
const RELOADS_MAX: u32 = 20;

impl Writer {
    /// Takes the log's lock and runs `work` with an up-to-date view. After a failure the view is
    /// read again, because it may have records that were not written.
    pub(super) fn under_lock<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if let Some(log) = &self.log {
            log.lock(self.options.busy_timeout)?;
        }
        self.under_held_lock(work)
    }

    /// As [`Self::under_lock`] where the lock is held already. Releases it.
    pub(super) fn under_held_lock<T>(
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

    /// Adds to the view what other processes wrote.
    pub(super) fn catch_up(&mut self) -> Result<()> {
        if self.log.is_none() {
            return Ok(());
        }
        let read = if self.is_view_valid { self.read_new_records() } else { self.reload() };
        let read = match read {
            // Another process moved the records into the tables and removed them from the log.
            Err(StorageError::Log(LogError::Gap)) => self.reload(),
            read => read,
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

    fn read_new_records(&mut self) -> Result<()> {
        match (&mut self.log, self.tables.reading()) {
            (Some(log), Some(tables)) => read_new_records(log, &mut self.view, tables),
            _ => Ok(()),
        }
    }

    fn reload(&mut self) -> Result<()> {
        let mut tries = 0;
        loop {
            let read = self.reload_once();
            self.is_view_valid = read.is_ok();
            match read {
                // The tables changed between the read of the tables and the read of the log.
                Err(StorageError::Log(LogError::Gap)) if tries < RELOADS_MAX => tries += 1,
                read => return read,
            }
        }
    }

    fn reload_once(&mut self) -> Result<()> {
        let (Some(log), Some(tables)) = (&mut self.log, self.tables.reading()) else {
            return Ok(());
        };
        self.view = View::load(tables)?;
        log.rewind(self.view.tail())?;
        self.read_new_records()
    }
}

/// Adds the records to the view that the log has beyond it.
pub(super) fn read_new_records(
    log: &mut SegmentLog,
    view: &mut View,
    tables: &Connection,
) -> Result<()> {
    log.catch_up(|position, payload| {
        if position <= view.tail() {
            return Ok(());
        }
        view.add_logged(tables, log::decode(position, payload)?, payload.len())
    })
}

/// As [`read_new_records`], and reads the tables again where other processes have moved records
/// there.
pub(super) fn read_all(log: &mut SegmentLog, view: &mut View, tables: &Connection) -> Result<()> {
    let mut reloads = 0;
    loop {
        match read_new_records(log, view, tables) {
            Err(StorageError::Log(LogError::Gap)) if reloads < RELOADS_MAX => {
                reloads += 1;
                *view = View::load(tables)?;
                log.rewind(view.tail())?;
            }
            read => return read,
        }
    }
}

/// Removes the log when the last process closes the journal, which is one file then. The tables
/// have every record.
pub(super) fn remove_log(
    log: &mut SegmentLog,
    tables: &mut Tables,
    instances: &Instances,
) -> Result<()> {
    if log.is_removed() {
        // A new process may have made another log there by now.
        return finish_without_log(tables, instances);
    }
    log.lock(Duration::ZERO)?;
    let removed = log
        .catch_up(|_, _| Err(StorageError::Log(LogError::Busy)))
        .and_then(
            |()| if instances.alive().len() == 1 { Ok(()) } else { Err(LogError::Busy.into()) },
        )
        .and_then(|()| tables.mark_without_segments())
        .and_then(|()| log.remove_all().map_err(|error| LogError::Io(error).into()));
    log.unlock();
    removed
}

/// Brings the tables, which have every record, to the disk after the log was removed. The last
/// process that has the journal open also records that there is no log to look for.
pub(super) fn finish_without_log(tables: &mut Tables, instances: &Instances) -> Result<()> {
    if instances.alive().len() == 1 { tables.mark_without_segments() } else { tables.sync() }
}
