//! The thread that writes the tables, so that commits do not wait for them.
//!
//! A journal in memory has one connection, and does this work on the writer's thread. Invariants:
//! tasks are done in their order; the writer gets the result of every portion and removal.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread::{self, JoinHandle};

use rusqlite::{Connection, TransactionBehavior};

use super::error::{Result, StorageError};
use super::options::JournalOptions;
use super::portion::Portion;
use super::queue::{Queue, TableResult};
use super::{log, origin, query};
use crate::base::failpoint;
use crate::db::segments::SpareJob;
use crate::db::sqlite::wal::WriteAheadLog;
use crate::db::sqlite::{self as database, Location};
use crate::journal::Removable;
use crate::model::time::Timestamp;

/// Rewriting a file up to this size takes some seconds.
const REWRITTEN_MAX: u64 = 1 << 30;

/// A change of rows that sends its own answer.
pub(super) type Change = Box<dyn FnOnce(&mut Tables) + Send>;

/// Work on the tables.
pub(super) enum Task {
    /// Write records to the tables; with `is_durable`, also to the disk before the result is sent.
    Project { portion: Portion, is_durable: bool },
    /// Remove up to `portion` coordinations that ended before `cutoff`.
    Remove { cutoff: Timestamp, removable: Removable, portion: usize },
    /// Overwrite every trace of removed rows. The tables were complete up to `through` when this
    /// was submitted.
    Erase { through: i64 },
    /// Change rows that do not follow from the log.
    Change(Change),
    /// Prepare the log's next segment.
    Spare(SpareJob),
}

/// The tables, open for writing.
pub(super) struct Tables {
    connection: Connection,
    wal: Option<WriteAheadLog>,
    location: Location,
    options: JournalOptions,
    is_connected: bool,
}

impl Tables {
    pub(super) fn new(
        connection: Connection,
        location: &Location,
        options: &JournalOptions,
    ) -> Self {
        let wal = match location {
            Location::File(file) => Some(WriteAheadLog::of(file)),
            Location::Memory => None,
        };
        let (location, options) = (location.clone(), options.clone());
        overwrite_removed(&connection);
        Self { connection, wal, location, options, is_connected: true }
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.connection
    }

    /// Does one task.
    pub(super) fn perform(&mut self, task: Task) -> Option<TableResult> {
        match task {
            Task::Project { portion, is_durable } => {
                let done = self.attempt(|tables| {
                    let projected = portion.write(&mut tables.connection)?;
                    failpoint::hit("tables", "written");
                    if is_durable {
                        tables.sync()?;
                    }
                    Ok(projected)
                });
                Some(TableResult::Projected { done, is_durable })
            }
            Task::Remove { cutoff, removable, portion } => {
                Some(TableResult::Removed(self.attempt(|tables| {
                    // A transaction that begins with a read fails at once when another process
                    // writes before its own first write.
                    let behavior = TransactionBehavior::Immediate;
                    let transaction = tables.connection.transaction_with_behavior(behavior)?;
                    let removed = query::remove_ended(&transaction, cutoff, &removable, portion)?;
                    transaction.commit()?;
                    Ok(removed)
                })))
            }
            Task::Erase { through } => {
                let done = self.attempt(Self::erase);
                Some(TableResult::Erased { through, done })
            }
            Task::Change(change) => {
                change(self);
                None
            }
            Task::Spare(job) => {
                job();
                None
            }
        }
    }

    /// Records durably that there are no segments, because the tables have every record.
    pub(super) fn mark_without_segments(&mut self) -> Result<()> {
        log::set_has_segments(&self.connection, false)?;
        self.sync()?;
        failpoint::hit("segment", "renounced");
        Ok(())
    }

    /// Whether the file is a copy of a journal that was in use.
    pub(super) fn is_copy(&self) -> Result<bool> {
        match &self.location {
            Location::Memory => Ok(false),
            Location::File(file) => Ok(origin::original_of(&self.connection, file)?.is_some()),
        }
    }

    /// Brings the tables to the disk.
    pub(super) fn sync(&mut self) -> Result<()> {
        let Some(wal) = &mut self.wal else { return Ok(()) };
        wal.sync().map_err(|error| StorageError::Sync(error.to_string()))
    }

    /// Removes the last copies of removed rows: those in the write-ahead log, and those that
    /// version 0.1.0 left in the free space of the file.
    fn erase(&mut self) -> Result<()> {
        let Location::File(file) = &self.location else { return Ok(()) };
        if !log::is_overwritten(&self.connection)? {
            let bytes = query::space(&self.connection)?.bytes;
            if bytes > REWRITTEN_MAX {
                tracing::warn!(
                    bytes,
                    "rows that version 0.1.0 removed may be left in free room of the file, \
                     which is too large to be written anew beside other work; run \
                     `unanimity gc --shrink --journal {}` once",
                    file.display()
                );
            } else {
                self.connection.execute_batch("VACUUM")?;
                log::set_overwritten(&self.connection)?;
            }
        }
        // A process that reads old pages at this moment keeps them until the next erasure.
        self.connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?;
        self.sync()
    }

    /// Rewrites the file without its free space. Returns how many bytes that was.
    pub(super) fn shrink(&mut self) -> Result<u64> {
        self.attempt(|tables| {
            let before = query::space(&tables.connection)?;
            // SQLite writes the new file to a temporary file first, which must not be in memory.
            tables.connection.execute_batch("PRAGMA temp_store=FILE")?;
            let done = tables.connection.execute_batch("VACUUM");
            tables.connection.execute_batch("PRAGMA temp_store=MEMORY")?;
            done?;
            log::set_overwritten(&tables.connection)?;
            // While other processes read old pages, the file keeps its length for a little longer.
            tables.connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?;
            let after = query::space(&tables.connection)?;
            Ok(before.bytes.saturating_sub(after.bytes))
        })
    }

    pub(super) fn connection_mut(&mut self) -> &mut Connection {
        &mut self.connection
    }

    /// Runs `work`, on a new connection after an error that broke the old one.
    pub(super) fn attempt<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if !self.is_connected {
            self.reconnect()?;
        }
        // Segments are removed when the tables have their records, which would be lost with this
        // file.
        check_file(&self.connection)?;
        let done = work(self);
        if let Err(error) = &done
            && error.breaks_connection()
            && self.location != Location::Memory
        {
            self.is_connected = false;
        }
        done
    }

    fn reconnect(&mut self) -> Result<()> {
        // The old connection closes first, because both would share its state of the file. An empty
        // database takes its place meanwhile, which has no table for a row.
        let empty = Connection::open_in_memory()?;
        drop(std::mem::replace(&mut self.connection, empty));
        self.connection = database::open_writer(&self.location, &self.options.open_options())
            .map_err(StorageError::Reopen)?;
        self.is_connected = true;
        overwrite_removed(&self.connection);
        // The old connection may have removed the write-ahead log, and the new one has created
        // another.
        if let Some(wal) = &mut self.wal {
            wal.reopen();
        }
        Ok(())
    }
}

/// Refuses a file that was removed or replaced while this connection has it open.
pub(super) fn check_file(connection: &Connection) -> Result<()> {
    if database::has_moved(connection) {
        let found = "the file was removed or replaced while the service has it open";
        return Err(StorageError::Corrupt(found.to_owned()));
    }
    Ok(())
}

/// Makes SQLite overwrite removed rows with zeros.
fn overwrite_removed(connection: &Connection) {
    // A setting of the connection, which cannot fail. It returns the new value.
    let _ = connection.query_row("PRAGMA secure_delete=ON", [], |_| Ok(()));
}

/// Does the tasks, on this thread or another.
pub(super) enum TableWriter {
    /// On the thread that submits them.
    Inline(Box<Tables>),
    /// On a thread of its own.
    Threaded { tasks: Sender<Task>, thread: JoinHandle<Tables>, reading: Connection },
    /// After [`TableWriter::end`].
    Ended,
}

impl TableWriter {
    /// Starts a thread that writes the tables of `file`.
    pub(super) fn spawn(mut tables: Tables, file: &Path, queue: &Arc<Queue>) -> Result<Self> {
        let patience = tables.options.busy_timeout;
        let reading = database::open_reader(file, patience).map_err(StorageError::Reopen)?;
        let (tasks, received) = mpsc::channel::<Task>();
        let queue = Arc::clone(queue);
        let thread = thread::Builder::new().name("unanimity-tables".to_owned());
        let thread = thread
            .spawn(move || {
                for task in received {
                    if let Some(result) = tables.perform(task) {
                        queue.report(result);
                    }
                }
                tables
            })
            .map_err(StorageError::Thread)?;
        Ok(Self::Threaded { tasks, thread, reading })
    }

    /// A connection on which the writer's thread reads the tables.
    pub(super) fn reading(&self) -> Option<&Connection> {
        match self {
            Self::Inline(tables) => Some(tables.connection()),
            Self::Threaded { reading, .. } => Some(reading),
            Self::Ended => None,
        }
    }

    /// Submits a task. Its result comes through the queue.
    pub(super) fn submit(&mut self, task: Task, queue: &Queue) {
        match self {
            Self::Inline(tables) => {
                if let Some(result) = tables.perform(task) {
                    queue.report(result);
                }
            }
            // Sending fails only after a panic of the thread, which was reported.
            Self::Threaded { tasks, .. } => drop(tasks.send(task)),
            Self::Ended => {}
        }
    }

    /// Waits for the submitted tasks, and returns the tables.
    pub(super) fn end(&mut self) -> Option<Tables> {
        match std::mem::replace(self, Self::Ended) {
            Self::Inline(tables) => Some(*tables),
            Self::Threaded { tasks, thread, reading } => {
                drop((tasks, reading));
                thread.join().ok()
            }
            Self::Ended => None,
        }
    }
}
