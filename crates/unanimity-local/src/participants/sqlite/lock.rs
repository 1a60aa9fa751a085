//! The two lock files next to a SQLite file: the writer lock, and a flag that shows that another
//! store wants it.
//!
//! SQLite's own lock excludes other programs while a transaction is prepared. The writer lock
//! coordinates our own stores, which must also wait while a dead process's staged transaction is
//! not being held open. A process may have hundreds of stores and few file descriptors, so the
//! files are only open while needed. Invariant: the kernel releases both locks when their process
//! dies.

use std::fs::TryLockError;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::db::identity::beside;
use crate::db::lock_file::LockFile;
use crate::db::process;

const WRITER: &str = "-unanimity.lock";
const WANT: &str = "-unanimity.want";

/// The maximum number of stores that keep their lock file open between transactions, which saves a
/// few microseconds each time.
const KEPT_OPEN_MAX: usize = 32;

/// The number of stores that have their lock file open.
static OPEN: AtomicUsize = AtomicUsize::new(0);

/// One store's handle on the writer lock of a SQLite file.
pub(super) struct WriterLock {
    database: PathBuf,
    writer: Option<CountedFile>,
    want: Option<LockFile>,
    is_held: bool,
}

/// A lock file that is counted in [`OPEN`].
struct CountedFile(LockFile);

impl CountedFile {
    fn open(path: &Path) -> io::Result<Self> {
        let file = LockFile::open(path)?;
        OPEN.fetch_add(1, Ordering::Relaxed);
        Ok(Self(file))
    }
}

impl Drop for CountedFile {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Ordering::Relaxed);
    }
}

impl WriterLock {
    /// Opens the lock files of this SQLite file.
    pub(super) fn open(database: &Path) -> io::Result<Self> {
        let writer = Some(CountedFile::open(&beside(database, WRITER))?);
        Ok(Self { database: database.to_owned(), writer, want: None, is_held: false })
    }

    fn want(&mut self) -> io::Result<&LockFile> {
        if self.want.is_none() {
            self.want = Some(LockFile::open(&beside(&self.database, WANT))?);
        }
        self.want.as_ref().ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    /// Takes the lock if it is free. Returns whether this store holds it.
    pub(super) fn try_take(&mut self) -> io::Result<bool> {
        if !self.is_held {
            if self.writer.is_none() {
                self.writer = Some(CountedFile::open(&beside(&self.database, WRITER))?);
            }
            let Some(writer) = &self.writer else { return Ok(false) };
            match writer.0.try_lock() {
                Ok(()) => self.is_held = true,
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Ok(self.is_held)
    }

    /// Releases the lock. If that fails, closing the file releases it.
    pub(super) fn release(&mut self) {
        self.is_held = false;
        if let Some(writer) = &self.writer {
            let _ = writer.0.unlock();
        }
        if OPEN.load(Ordering::Relaxed) > KEPT_OPEN_MAX {
            self.writer = None;
        }
    }

    /// Describes the other process that holds the lock, if that can be determined.
    pub(super) fn other_holder(&self) -> Option<String> {
        if self.is_held { None } else { process::holder_of(&beside(&self.database, WRITER)) }
    }

    /// Sets or clears the flag that asks the holder to release a dead process's prepared
    /// transaction.
    pub(super) fn set_wanted(&mut self, is_wanted: bool) {
        if is_wanted {
            // This can fail while the holder briefly probes the flag. The next round sets it again.
            let _ = self.want().map(LockFile::try_lock_shared);
        } else {
            // Closing the file clears the flag.
            self.want = None;
        }
    }

    /// Whether another store has set the flag.
    pub(super) fn is_wanted(&mut self) -> bool {
        let Ok(want) = self.want() else { return false };
        match want.try_lock() {
            Ok(()) => {
                let _ = want.unlock();
                false
            }
            Err(error) => matches!(error, TryLockError::WouldBlock),
        }
    }
}
