//! Locking that ignores poisoning, for mutexes whose data a panic cannot leave inconsistent, and
//! joining threads.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};

/// Locks a mutex, even if a thread panicked while it held the lock.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Waits for a thread, unless it is the current one, as when a callback closes the thread's owner.
pub fn join_unless_current(thread: JoinHandle<()>) {
    if thread.thread().id() != thread::current().id() {
        // Any panic has already been reported.
        drop(thread.join());
    }
}
