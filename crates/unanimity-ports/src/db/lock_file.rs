//! File locks that exclude other threads and processes.
//!
//! A kernel file lock belongs to the open file description, which a forked child inherits, so the
//! lock would otherwise last until both processes had closed the file. Invariants: a lock is
//! released by an explicit unlock, which works even if a child has a copy; all lock files of this
//! process are registered in one list, whose mutex is held while a file is opened and registered,
//! and during a fork, so that the child can close every copy; no thread waits for a file lock while
//! it holds that mutex.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, PipeReader};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::private;
use crate::base::system::{self, Descriptor, FileExt as _, FileLock, HasDescriptor, descriptor_of};

/// The maximum length of a note.
const NOTE_BYTES_MAX: usize = 512;

static OPEN: Mutex<OpenFiles> = Mutex::new(OpenFiles { files: Vec::new(), replacement: None });

/// The number of forks between the process that created this list and the current process.
static FORKS: AtomicU64 = AtomicU64::new(0);

/// The lock files that this process has open.
struct OpenFiles {
    files: Vec<Descriptor>,
    /// Replaces their descriptors in a forked child. Opened in advance, because opening it in the
    /// child could fail.
    replacement: Option<PipeReader>,
}

fn open_files() -> MutexGuard<'static, OpenFiles> {
    // Poisoning is ignored, because the list is always consistent.
    OPEN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An open lock file. Two instances for the same path exclude each other, even within one process.
#[derive(Debug)]
pub struct LockFile {
    file: File,
    lock: FileLock,
    forks: u64,
}

impl LockFile {
    /// Opens a lock file, creating it if it is missing. Any user who can write to its folder can
    /// lock it.
    pub fn open(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        Self::open_with(path, options.create(true).truncate(false).read(true).write(true))
    }

    /// Opens a lock file with these options.
    pub fn open_with(path: &Path, options: &OpenOptions) -> io::Result<Self> {
        let mut open = open_files();
        if open.replacement.is_none() {
            open.replacement = Some(io::pipe()?.0);
        }
        let file = private::open(path, path.parent(), options)?;
        open.files.push(descriptor_of(&file));
        Ok(Self { file, lock: FileLock::default(), forks: FORKS.load(Ordering::Relaxed) })
    }

    /// Blocks until the lock is acquired.
    pub fn lock(&self) -> io::Result<()> {
        self.lock.lock(self.own()?)
    }

    /// Takes the lock if it is free.
    pub fn try_lock(&self) -> Result<(), TryLockError> {
        self.lock.try_lock(self.own().map_err(TryLockError::Error)?)
    }

    /// Like [`Self::try_lock`], but returns false if the lock is held.
    pub fn lock_if_free(&self) -> io::Result<bool> {
        match self.try_lock() {
            Ok(()) => Ok(true),
            Err(TryLockError::WouldBlock) => Ok(false),
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Takes the lock in shared mode, unless it is held exclusively.
    pub fn try_lock_shared(&self) -> Result<(), TryLockError> {
        self.lock.try_lock_shared(self.own().map_err(TryLockError::Error)?)
    }

    /// Releases the lock.
    pub fn unlock(&self) -> io::Result<()> {
        self.lock.unlock(self.own()?)
    }

    /// Whether the file has been deleted since it was opened. Opening its path again would create a
    /// different file.
    pub fn is_removed(&self) -> bool {
        system::fstat(&self.file).is_ok_and(|found| found.names == 0)
    }

    /// Whether `path` still refers to this file. False if the file has been replaced.
    pub fn is_at(&self, path: &Path) -> bool {
        let (own, there) = (system::fstat(&self.file), system::stat(path));
        matches!((own, there), (Ok(own), Ok(there)) if own.id == there.id)
    }

    /// Reads the note that a lock holder wrote into the file. The note need not survive a power
    /// failure.
    pub fn note(&self) -> io::Result<String> {
        let mut bytes = [0; NOTE_BYTES_MAX];
        let read = self.file.read_at(&mut bytes, 0)?;
        Ok(String::from_utf8_lossy(&bytes[..read]).into_owned())
    }

    /// Replaces the note. The caller must hold the lock.
    pub fn write_note(&self, note: &str) -> io::Result<()> {
        self.own()?.write_all_at(note.as_bytes(), 0)?;
        self.file.set_len(note.len() as u64)
    }

    /// Syncs the note to disk.
    pub fn sync(&self) -> io::Result<()> {
        self.own()?.sync_all()
    }

    /// Whether this process opened the file, rather than inheriting it through a fork.
    pub fn is_own(&self) -> bool {
        self.forks == FORKS.load(Ordering::Relaxed)
    }

    fn own(&self) -> io::Result<&File> {
        let message = "this process was forked, and the lock belongs to its parent";
        if self.is_own() { Ok(&self.file) } else { Err(io::Error::other(message)) }
    }
}

/// Registers a descriptor to be closed in forked children. Drop this before closing the descriptor.
#[must_use]
#[derive(Debug)]
pub struct ClosedInChildren(Descriptor);

/// Makes forked children close their copies of a socket. Otherwise, the peer would not notice when
/// this process exits.
pub fn close_in_children(socket: &impl HasDescriptor) -> ClosedInChildren {
    let mut open = open_files();
    if open.replacement.is_none() {
        // If this fails, a child keeps its copy.
        open.replacement = io::pipe().ok().map(|(reader, _)| reader);
    }
    open.files.push(descriptor_of(socket));
    ClosedInChildren(descriptor_of(socket))
}

impl Drop for ClosedInChildren {
    fn drop(&mut self) {
        open_files().files.retain(|file| *file != self.0);
    }
}

impl Drop for LockFile {
    fn drop(&mut self) {
        // Unlocking an open file cannot fail. Just closing it would leave the lock held by a
        // child's copy.
        let _ = self.unlock();
        // Unregister before the descriptor number can be reused. A child forked from now on may
        // keep its copy.
        let own = descriptor_of(&self.file);
        open_files().files.retain(|file| *file != own);
    }
}

/// A guard that blocks the opening and closing of lock files during a fork.
#[must_use]
pub struct Fork(MutexGuard<'static, OpenFiles>);

/// Call this before a fork, on the forking thread. The parent then drops the guard.
pub fn before_fork() -> Fork {
    Fork(open_files())
}

impl Fork {
    /// Call this in the child. Closes its copies of the parent's lock files, without affecting the
    /// parent's locks. An inherited [`LockFile`] then returns errors.
    pub fn in_child(mut self) {
        FORKS.fetch_add(1, Ordering::Relaxed);
        let OpenFiles { files, replacement } = &mut *self.0;
        for file in files.drain(..) {
            // Replace rather than close, because inherited objects may still close this descriptor
            // number later.
            // SAFETY: the listed descriptors are open, and the child never uses the parent's locks.
            let replaced = replacement
                .as_ref()
                .map(|other| unsafe { system::replace_descriptor(file, other) });
            debug_assert!(matches!(replaced, Some(Ok(()))), "both are open: {replaced:?}");
        }
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::io::{PipeWriter, Read, Write};
    use std::mem::ManuallyDrop;
    use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};

    use tempfile::NamedTempFile;

    use super::*;

    /// A forked child that runs until this is dropped.
    struct Child {
        id: libc::pid_t,
        end: Option<PipeWriter>,
    }

    impl Child {
        /// Forks, and returns once the child has reported success.
        fn new(in_child: impl FnOnce(Fork) -> bool) -> Self {
            let (mut hear, mut say) = io::pipe().unwrap();
            let (mut ended, end) = io::pipe().unwrap();
            let fork = before_fork();
            // SAFETY: the child has only this thread, never waits for another, and never returns.
            let id = unsafe { libc::fork() };
            if id == 0 {
                drop(end);
                let _ = say.write(&[u8::from(in_child(fork))]);
                let _ = ended.read(&mut [0]);
                // SAFETY: this exits the process without running any cleanup code.
                unsafe { libc::_exit(0) };
            }
            drop((fork, say));
            let (child, mut said) = (Self { id, end: Some(end) }, [0]);
            hear.read_exact(&mut said).unwrap();
            assert_eq!(said, [1], "the child reported a failure");
            child
        }
    }

    impl Drop for Child {
        fn drop(&mut self) {
            self.end.take();
            // SAFETY: a null status pointer is allowed, and no other code waits for this child.
            unsafe { libc::waitpid(self.id, std::ptr::null_mut(), 0) };
        }
    }

    /// Simulates killing the lock holder: the file is closed without being unlocked.
    fn die_with(lock: LockFile) {
        let file = ManuallyDrop::new(lock).file.as_raw_fd();
        open_files().files.retain(|other| *other != file);
        // SAFETY: its owner is never dropped.
        drop(unsafe { OwnedFd::from_raw_fd(file) });
    }

    fn is_free(file: &NamedTempFile) -> bool {
        LockFile::open(file.path()).unwrap().try_lock().is_ok()
    }

    #[test]
    fn a_lock_that_ended_is_free_though_a_child_has_the_file_open() {
        let file = NamedTempFile::new().unwrap();
        let lock = LockFile::open(file.path()).unwrap();
        lock.lock().unwrap();
        let _child = Child::new(|fork| {
            // Simulates a fork that bypasses our handlers.
            std::mem::forget(fork);
            true
        });
        assert!(!is_free(&file));
        drop(lock);
        assert!(is_free(&file));
    }

    #[test]
    fn a_lock_dies_with_its_process_and_no_sooner_though_a_child_lives() {
        let file = NamedTempFile::new().unwrap();
        let lock = LockFile::open(file.path()).unwrap();
        lock.lock().unwrap();
        let _child = Child::new(|fork| {
            fork.in_child();
            true
        });
        assert!(!is_free(&file));
        die_with(lock);
        assert!(is_free(&file));
    }

    #[test]
    fn a_child_is_refused_its_parents_lock_and_takes_its_own() {
        let (file, other) = (NamedTempFile::new().unwrap(), NamedTempFile::new().unwrap());
        let lock = LockFile::open(file.path()).unwrap();
        let _child = Child::new(|fork| {
            fork.in_child();
            let is_refused = lock.lock().is_err_and(|error| error.to_string().contains("forked"));
            is_refused && is_free(&other)
        });
        lock.try_lock().unwrap();
    }
}
