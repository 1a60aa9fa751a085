//! Keeps SQLite usable in forked children.
//!
//! A fork copies only the calling thread, but copies every mutex in its current state. A mutex that
//! another thread holds at that moment stays locked forever in the child. `files` handles the
//! equivalent problem for files.
//!
//! Invariants: during a fork, the forking thread holds every SQLite mutex that is not specific to
//! one connection, and no file is being opened; the handlers are registered with the system, so
//! they run on every fork of the process.

use std::cell::RefCell;
use std::ffi::c_int;
use std::sync::Once;

use rusqlite::ffi;

use super::files;
use crate::db::process;

/// The ids of SQLite's static mutexes.
const MUTEXES: std::ops::RangeInclusive<c_int> =
    ffi::SQLITE_MUTEX_STATIC_MAIN..=ffi::SQLITE_MUTEX_STATIC_VFS3;

thread_local! {
    static HELD: RefCell<Option<HeldLocks>> = const { RefCell::new(None) };
}

/// The locks that the forking thread holds during the fork.
struct HeldLocks {
    files: files::Fork,
    _mutexes: Mutexes,
}

/// Initializes SQLite once per process. A program that forks should call this before it starts any
/// threads. Opening a connection also calls it.
pub fn initialize() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        // SAFETY: both functions may be called at any time.
        unsafe {
            // Disable memory-mapped databases, even if a statement asks for them. `files` only
            // tracks mappings that SQLite creates and removes in one piece.
            let _ = ffi::sqlite3_config(ffi::SQLITE_CONFIG_MMAP_SIZE, 0_i64, 0_i64);
            // If this fails, opening a connection reports the same error.
            let _ = ffi::sqlite3_initialize();
            files::install();
        }
        process::at_fork(prepare, in_parent, in_child);
    });
}

/// All static mutexes, held by this thread.
struct Mutexes(Vec<*mut ffi::sqlite3_mutex>);

impl Mutexes {
    /// Locks all of them. SQLite has no single lock order, so this blocks on one while holding
    /// none, and only tries the others. If one is busy, it releases everything and starts over with
    /// that one.
    fn lock() -> Self {
        // SAFETY: these mutexes are static, and are never freed.
        let mut all: Vec<_> =
            MUTEXES.map(|number| unsafe { ffi::sqlite3_mutex_alloc(number) }).collect();
        loop {
            // SAFETY: as above.
            unsafe { ffi::sqlite3_mutex_enter(all[0]) };
            let is_taken =
                |mutex: &*mut _| unsafe { ffi::sqlite3_mutex_try(*mutex) } != ffi::SQLITE_OK;
            let Some(taken) = all[1..].iter().position(is_taken) else { return Self(all) };
            for mutex in &all[..=taken] {
                // SAFETY: this thread holds the mutex.
                unsafe { ffi::sqlite3_mutex_leave(*mutex) };
            }
            all.swap(0, taken + 1);
        }
    }
}

impl Drop for Mutexes {
    fn drop(&mut self) {
        for mutex in &self.0 {
            // SAFETY: this thread holds the mutex, or is the forked copy of the thread that held
            // it.
            unsafe { ffi::sqlite3_mutex_leave(*mutex) };
        }
    }
}

extern "C" fn prepare() {
    // Match the lock order of a thread that opens a file: SQLite's mutexes first, then ours.
    let mutexes = Mutexes::lock();
    let held = HeldLocks { files: files::before_fork(), _mutexes: mutexes };
    // An exiting thread has no thread-local storage, so a fork from it is unprotected.
    let _ = HELD.try_with(|slot| *slot.borrow_mut() = Some(held));
}

extern "C" fn in_parent() {
    let _ = HELD.try_with(|slot| slot.borrow_mut().take());
}

extern "C" fn in_child() {
    let held = HELD.try_with(|slot| slot.borrow_mut().take());
    if let Ok(Some(HeldLocks { files, _mutexes })) = held {
        files.in_child();
    }
}
