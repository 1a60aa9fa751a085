//! The lock on a log's folder, which allows only one process to write at a time.
//!
//! The kernel releases the lock when its process exits. Invariant: every wait for the lock has a
//! timeout.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::super::lock_file::LockFile;
use super::error::LogError;

/// How long to spin, which is enough for another process to write a batch. After that, the lock is
/// polled every [`PAUSE`].
const SPIN: Duration = Duration::from_micros(200);
const PAUSE: Duration = Duration::from_millis(1);

/// The lock of one open log.
pub(super) struct FolderLock {
    file: LockFile,
    path: PathBuf,
}

impl FolderLock {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { file: LockFile::open(path)?, path: path.to_owned() })
    }

    /// Takes the lock. Fails if another process holds it for longer than `patience`.
    pub(super) fn acquire(&self, patience: Duration) -> Result<(), LogError> {
        let mut began = None;
        while !self.file.lock_if_free()? {
            let waited = began.get_or_insert_with(Instant::now).elapsed();
            if waited >= patience {
                return Err(LogError::Busy);
            }
            if waited < SPIN {
                std::thread::yield_now();
            } else {
                std::thread::sleep(PAUSE.min(patience.saturating_sub(waited)));
            }
        }
        Ok(())
    }

    /// Whether the folder, or the lock file in it, has been removed.
    pub(super) fn is_removed(&self) -> bool {
        self.file.is_removed()
    }

    /// Whether the path now refers to a different lock file, which means that another log has
    /// replaced the folder.
    pub(super) fn is_replaced(&self) -> bool {
        !self.file.is_at(&self.path) && self.path.exists()
    }

    /// Releases the lock.
    pub(super) fn release(&self) {
        // Unlocking a locked descriptor cannot fail, and closing it would release the lock anyway.
        let _ = self.file.unlock();
    }
}
