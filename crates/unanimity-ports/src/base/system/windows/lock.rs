//! Whole-file locks that behave like those of Unix.
//!
//! A Windows lock is mandatory, so locking the whole file would keep other processes from reading
//! it. A lock therefore covers one byte far beyond the end. Windows also counts the locks of a
//! handle, and makes a handle wait for its own lock, so the current mode is tracked here.

use std::fs::{File, TryLockError};
use std::io;
use std::os::windows::io::AsRawHandle;
use std::sync::Mutex;

use windows_sys::Win32::Foundation::ERROR_LOCK_VIOLATION;
use windows_sys::Win32::Storage::FileSystem::{
    LOCKFILE_EXCLUSIVE_LOCK, LOCKFILE_FAIL_IMMEDIATELY, LockFileEx, UnlockFile,
};
use windows_sys::Win32::System::IO::OVERLAPPED;

use crate::base::sync::lock;

/// The upper half of the offset of the locked byte.
const OFFSET_HIGH: u32 = 1 << 30;
const SHARED: u32 = 0;

/// The lock of one open file.
#[derive(Debug, Default)]
pub struct FileLock {
    /// The mode in which it is held.
    held: Mutex<Option<u32>>,
}

impl FileLock {
    /// Blocks until the lock is acquired.
    pub fn lock(&self, file: &File) -> io::Result<()> {
        Ok(self.acquire(file, LOCKFILE_EXCLUSIVE_LOCK, 0)?)
    }

    /// Takes the lock if it is free.
    pub fn try_lock(&self, file: &File) -> Result<(), TryLockError> {
        self.acquire(file, LOCKFILE_EXCLUSIVE_LOCK, LOCKFILE_FAIL_IMMEDIATELY)
    }

    /// Takes the lock in shared mode, unless it is held exclusively.
    pub fn try_lock_shared(&self, file: &File) -> Result<(), TryLockError> {
        self.acquire(file, SHARED, LOCKFILE_FAIL_IMMEDIATELY)
    }

    /// Releases the lock, if it is held.
    pub fn unlock(&self, file: &File) -> io::Result<()> {
        release(file, &mut lock(&self.held))
    }

    fn acquire(&self, file: &File, mode: u32, flags: u32) -> Result<(), TryLockError> {
        let mut held = lock(&self.held);
        if *held == Some(mode) {
            return Ok(());
        }
        release(file, &mut held).map_err(TryLockError::Error)?;
        let mut place = OVERLAPPED::default();
        place.Anonymous.Anonymous.OffsetHigh = OFFSET_HIGH;
        // SAFETY: the handle is open and synchronous, so `place` is not used after the call.
        if unsafe { LockFileEx(file.as_raw_handle(), mode | flags, 0, 1, 0, &raw mut place) } != 0 {
            *held = Some(mode);
            return Ok(());
        }
        let error = io::Error::last_os_error();
        let is_taken = error.raw_os_error() == Some(ERROR_LOCK_VIOLATION.cast_signed());
        Err(if is_taken { TryLockError::WouldBlock } else { TryLockError::Error(error) })
    }
}

fn release(file: &File, held: &mut Option<u32>) -> io::Result<()> {
    // SAFETY: the handle is open.
    if held.is_some() && unsafe { UnlockFile(file.as_raw_handle(), 0, OFFSET_HIGH, 1, 0) } == 0 {
        return Err(io::Error::last_os_error());
    }
    *held = None;
    Ok(())
}
