//! The thread that writes to the tables, so that commits do not wait for them.
//!
//! An in-memory journal has a single connection, and does this work on the writer thread.
//! Invariants: tasks run in order; the writer receives the result of every batch and removal.
//!
//! Tables are updated when the journal is idle, once a second under load, and continuously when
//! more than 64 MiB behind. From 256 MiB, new records wait.

use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::thread::JoinHandle;

use rusqlite::{Connection, TransactionBehavior};

use super::query;
use super::table_batch::TableBatch;
use crate::base::failpoint;
use crate::base::tasks::spawn_thread;
use crate::db::segments::SpareJob;
use crate::db::sqlite::wal::WriteAheadLog;
use crate::db::sqlite::{self as database, Location};
use crate::journal::sqlite::JournalOptions;
use crate::journal::sqlite::error::{Result, StorageError};
use crate::journal::sqlite::log;
use crate::journal::sqlite::queue::{Queue, TableResult};
use crate::journal::sqlite::transfer::origin;
use crate::journal::{NoteChange, NoteList, Removable};
use crate::model::time::Timestamp;

/// The largest file that is vacuumed automatically. Rewriting this much takes a few seconds.
const AUTO_VACUUM_BYTES_MAX: u64 = 1 << 30;

/// A row change that sends its own response.
pub(crate) type Change = Box<dyn FnOnce(&mut Tables) + Send>;

/// A task for the table writer.
pub(crate) enum Task {
    /// Apply records to the tables. With `is_durable`, sync them before reporting the result.
    Project { portion: TableBatch, is_durable: bool },
    /// Remove up to `portion` coordinations that finished before `cutoff`.
    Remove { cutoff: Timestamp, removable: Removable, portion: usize },
    /// Overwrite all traces of removed rows. `through` is the watermark when the task was
    /// submitted.
    Erase { through: i64 },
    /// Change rows that are not derived from the log.
    Change(Change),
    /// Preallocate the next log segment.
    Spare(SpareJob),
}

/// The tables, open for writing.
pub(crate) struct Tables {
    pub(crate) connection: Connection,
    wal: Option<WriteAheadLog>,
    location: Location,
    options: JournalOptions,
    is_connected: bool,
    has_large_cache: bool,
}

impl Tables {
    pub(crate) fn new(
        connection: Connection,
        location: &Location,
        options: &JournalOptions,
    ) -> Self {
        let wal = match location {
            Location::File(file) => Some(WriteAheadLog::of(file)),
            Location::Memory => None,
        };
        let (location, options) = (location.clone(), options.clone());
        enable_secure_delete(&connection);
        Self { connection, wal, location, options, is_connected: true, has_large_cache: false }
    }

    /// Runs one task.
    pub(crate) fn perform(&mut self, task: Task) -> Option<TableResult> {
        match task {
            Task::Project { portion, is_durable } => {
                let done = self.attempt(|tables| {
                    tables.fit_cache(&portion)?;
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
                    // The ids can be reused as soon as the removal is visible, and the log cannot
                    // repeat it. It must therefore be durable by then.
                    tables.connection.execute_batch("PRAGMA synchronous=FULL")?;
                    let removed = tables.remove(cutoff, &removable, portion);
                    let reset = tables.connection.execute_batch("PRAGMA synchronous=NORMAL");
                    removed.and_then(|count| reset.map(|()| count).map_err(StorageError::from))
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

    fn remove(&mut self, cutoff: Timestamp, removable: &Removable, limit: usize) -> Result<usize> {
        // A deferred transaction would fail immediately if another process wrote between its first
        // read and its first write.
        let behavior = TransactionBehavior::Immediate;
        let transaction = self.connection.transaction_with_behavior(behavior)?;
        let removed = query::remove_ended(&transaction, cutoff, removable, limit)?;
        transaction.commit()?;
        Ok(removed)
    }

    /// Enlarges the page cache while batches are large, so that a batch writes each page once.
    fn fit_cache(&mut self, portion: &TableBatch) -> Result<()> {
        let is_large = portion.len() > self.options.projection_chunk;
        if is_large != self.has_large_cache {
            let kib = if is_large { database::LARGE_CACHE_KIB } else { database::CACHE_KIB };
            self.connection.pragma_update(None, "cache_size", -kib)?;
            self.has_large_cache = is_large;
        }
        Ok(())
    }

    /// Durably records that there are no segments. The tables must contain every record.
    pub(crate) fn mark_without_segments(&mut self) -> Result<()> {
        log::set_has_segments(&self.connection, false)?;
        self.sync()?;
        failpoint::hit("segment", "renounced");
        Ok(())
    }

    /// Whether the file was copied from a journal that was in use.
    pub(crate) fn is_copy(&self) -> Result<bool> {
        match &self.location {
            Location::Memory => Ok(false),
            Location::File(file) => Ok(origin::original_of(&self.connection, file)?.is_some()),
        }
    }

    /// Syncs the tables to disk.
    pub(crate) fn sync(&mut self) -> Result<()> {
        let Some(wal) = &mut self.wal else { return Ok(()) };
        wal.sync().map_err(|error| StorageError::Sync(error.to_string()))
    }

    /// Erases the remaining copies of removed rows: those in the write-ahead log, and those that
    /// version 0.1.0 left in the file's free space. Returns whether the former are all gone.
    fn erase(&mut self) -> Result<bool> {
        let Location::File(file) = &self.location else { return Ok(true) };
        if log::OVERWRITTEN.get(&self.connection)?.is_none() {
            let bytes = query::space(&self.connection)?.bytes;
            if bytes > AUTO_VACUUM_BYTES_MAX {
                tracing::warn!(
                    bytes,
                    "rows removed by version 0.1.0 may remain in the file's free space, and \
                     the file is too large to rewrite automatically; run `unanimity gc \
                     --shrink --journal {}` once",
                    file.display()
                );
            } else {
                self.vacuum()?;
            }
        }
        // If another process is reading old pages right now, they survive until the next erasure.
        let checkpoint = "PRAGMA wal_checkpoint(TRUNCATE)";
        let is_busy: bool = self.connection.query_row(checkpoint, [], |row| row.get(0))?;
        self.sync()?;
        Ok(!is_busy)
    }

    fn vacuum(&self) -> Result<()> {
        // SQLite first writes the new database to temporary storage, which must not be memory.
        self.connection.execute_batch("PRAGMA temp_store=FILE")?;
        let done = self.connection.execute_batch("VACUUM");
        self.connection.execute_batch("PRAGMA temp_store=MEMORY")?;
        done?;
        log::OVERWRITTEN.set(&self.connection, "1")
    }

    /// Durably changes the notes, and reads those with this prefix.
    pub(crate) fn change_notes(&mut self, change: &NoteChange, prefix: &str) -> Result<NoteList> {
        self.attempt(|tables| {
            let behavior = TransactionBehavior::Immediate;
            let transaction = tables.connection.transaction_with_behavior(behavior)?;
            log::change_notes(&transaction, change)?;
            transaction.commit()?;
            tables.sync()?;
            log::notes(&tables.connection, prefix)
        })
    }

    /// Rewrites the file without its free space. Returns the number of bytes freed.
    pub(crate) fn shrink(&mut self) -> Result<u64> {
        self.attempt(|tables| {
            let before = query::space(&tables.connection)?;
            tables.vacuum()?;
            // If other processes are reading old pages, the file shrinks a little later.
            tables.connection.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(()))?;
            let after = query::space(&tables.connection)?;
            Ok(before.bytes.saturating_sub(after.bytes))
        })
    }

    /// Runs `work`, reconnecting first if an earlier error broke the connection.
    pub(crate) fn attempt<T>(&mut self, work: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        if !self.is_connected {
            self.reconnect()?;
        }
        // Segments are removed once their records are in the tables, so writing to a deleted file
        // would lose those records.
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
        // Close the old connection first, because the two would share its cached file state. The
        // placeholder is an empty database, so any statement on it fails for lack of tables.
        let empty = Connection::open_in_memory()?;
        drop(std::mem::replace(&mut self.connection, empty));
        self.connection = database::open_writer(&self.location, &self.options.open_options())
            .map_err(StorageError::Reopen)?;
        (self.is_connected, self.has_large_cache) = (true, false);
        enable_secure_delete(&self.connection);
        // Closing the old connection may have deleted the write-ahead log, in which case the new
        // connection has created another.
        if let Some(wal) = &mut self.wal {
            wal.reopen();
        }
        Ok(())
    }
}

/// Fails if the file was removed or replaced while this connection had it open.
pub(crate) fn check_file(connection: &Connection) -> Result<()> {
    if database::has_moved(connection) {
        let found = "the file was removed or replaced while the service had it open";
        return Err(StorageError::Corrupt(found.to_owned()));
    }
    Ok(())
}

/// Makes SQLite overwrite deleted rows with zeros.
fn enable_secure_delete(connection: &Connection) {
    // Setting this connection option cannot fail. The pragma returns the new value as a row.
    let _ = connection.query_row("PRAGMA secure_delete=ON", [], |_| Ok(()));
}

/// Runs table tasks, either inline or on a separate thread.
pub(crate) enum TableWriter {
    /// On the thread that submits them.
    Inline(Box<Tables>),
    /// On a dedicated thread.
    Threaded { tasks: Sender<Task>, thread: JoinHandle<Tables>, reading: Connection },
    /// After [`TableWriter::end`].
    Ended,
}

impl TableWriter {
    /// Starts a thread that writes to the tables of `file`.
    pub(crate) fn spawn(mut tables: Tables, file: &Path, queue: &Arc<Queue>) -> Result<Self> {
        let patience = tables.options.busy_timeout;
        let reading = database::open_reader(file, patience).map_err(StorageError::Reopen)?;
        let (tasks, received) = mpsc::channel::<Task>();
        let queue = Arc::clone(queue);
        let thread = spawn_thread("unanimity-tables", move || {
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

    /// The connection that the writer thread uses to read the tables.
    pub(crate) fn reading(&self) -> Option<&Connection> {
        match self {
            Self::Inline(tables) => Some(&tables.connection),
            Self::Threaded { reading, .. } => Some(reading),
            Self::Ended => None,
        }
    }

    /// Submits a task. Its result is delivered through the queue.
    pub(crate) fn submit(&mut self, task: Task, queue: &Queue) {
        match self {
            Self::Inline(tables) => {
                if let Some(result) = tables.perform(task) {
                    queue.report(result);
                }
            }
            // Sending only fails if the thread has panicked, which has already been reported.
            Self::Threaded { tasks, .. } => drop(tasks.send(task)),
            Self::Ended => {}
        }
    }

    /// Waits for the submitted tasks to finish, and returns the tables.
    pub(crate) fn end(&mut self) -> Option<Tables> {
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
