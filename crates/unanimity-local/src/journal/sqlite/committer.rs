//! Runs the writer, either on its dedicated thread or on a caller's thread.
//!
//! Under load, the writer thread commits batches back to back. A lone caller would have to wake
//! that thread and then be woken by it, and on a virtual machine each wake-up takes as long as the
//! commit. So while the writer thread is asleep, such a caller runs the writer inline.
//!
//! Invariants: only one thread holds the writer at a time, and only that thread dequeues records,
//! so they are written in order; a caller never blocks on the writer; a panic on any thread shuts
//! the journal down.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, TryLockError};
use std::time::{Duration, Instant};

use super::queue::{Queue, Wait};
use super::writer::Writer;
use crate::base::sync::lock;
use crate::journal::JournalError;

/// Gives one thread at a time access to the writer.
pub(crate) struct Committer {
    /// `None` once the journal has shut down. A panic removes it, so it is never inconsistent.
    writer: Mutex<Option<Writer>>,
    queue: Arc<Queue>,
    path: String,
}

impl Committer {
    pub(crate) fn new(writer: Writer) -> Self {
        let (queue, path) = (Arc::clone(&writer.queue), writer.path.clone());
        Self { writer: Mutex::new(Some(writer)), queue, path }
    }

    /// The writer thread. Runs until the queue is closed and empty.
    pub(crate) fn run(&self) {
        loop {
            let wait = lock(&self.writer).as_ref().map(Writer::wait);
            let Some(wait) = wait else { return };
            self.queue.wait(&wait);
            let mut writer = lock(&self.writer);
            self.with_writer(&mut writer, |writer| {
                let is_last = writer.run_once();
                if is_last {
                    writer.finish();
                }
                !is_last
            });
        }
    }

    /// Writes the records from [`Queue::append_inline`] on the calling thread, or wakes the writer
    /// thread.
    pub(crate) fn run_inline(&self, can_wait: bool) {
        let mut writer = match self.writer.try_lock() {
            Ok(writer) => writer,
            Err(TryLockError::Poisoned(poisoned)) => poisoned.into_inner(),
            Err(TryLockError::WouldBlock) => return self.queue.wake(),
        };
        let mut is_done = true;
        self.with_writer(&mut writer, |writer| {
            is_done = writer.run_inline(can_wait);
            true
        });
        drop(writer);
        if !is_done {
            self.queue.wake();
        }
    }

    /// Runs `work`, which returns whether the writer is still needed. A panic drops the writer and
    /// fails all pending work.
    fn with_writer(&self, slot: &mut Option<Writer>, work: impl FnOnce(&mut Writer) -> bool) {
        let Some(writer) = slot else { return };
        match catch_unwind(AssertUnwindSafe(|| work(writer))) {
            Ok(true) => {}
            Ok(false) => *slot = None,
            Err(_) => {
                self.fail_after_panic(writer);
                *slot = None;
            }
        }
    }

    fn fail_after_panic(&self, writer: &mut Writer) {
        let reason = "its writer failed because of a bug in unanimity; restart the process";
        let error = JournalError::unavailable(&self.path, reason);
        let queue = &self.queue;
        queue.shut(error.clone());
        let health = || queue.listener.health_changed(Some(error.clone()));
        // The panic may have come from the listener, so each call to it is guarded separately.
        let calls = [
            catch_unwind(AssertUnwindSafe(health)),
            catch_unwind(AssertUnwindSafe(|| writer.fail_batch(&error))),
            catch_unwind(AssertUnwindSafe(|| queue.drain(&error))),
        ];
        if calls.iter().any(Result::is_err) {
            tracing::error!(%error, "the journal's listener also panicked");
        }
    }
}

impl Writer {
    /// The conditions that wake the writer thread for the next [`Writer::run_once`].
    fn wait(&self) -> Wait {
        let (until, is_backing_off) = match &self.backoff {
            Some(backoff) => (Some(backoff.retry_at), true),
            None => (self.next_maintenance(), false),
        };
        Wait {
            until,
            is_backing_off,
            inline_runs: self.queue.inline_runs(),
            batch_max: self.options.batch_size_max,
            lazy_max: self.options.lazy_wait_max,
        }
    }

    fn next_maintenance(&self) -> Option<Instant> {
        if self.maintenance.is_busy() {
            None
        } else if !self.reads.is_empty() || !self.removals.is_empty() {
            Some(Instant::now())
        } else if self.view.backlog() > 0 {
            let idle_at = self.worked_at + self.idle_wait();
            let paused_until = self.maintenance.paused_until;
            let until = paused_until.map_or(idle_at, |paused| paused.max(idle_at));
            // Sleep no longer than a lazy record may wait, so that lazy records never have to wake
            // the writer.
            Some(until.min(Instant::now() + self.options.lazy_wait_max))
        } else {
            None
        }
    }

    /// Writes the queued records on a caller's thread. Returns false if the writer thread must take
    /// over, because there is other work or the log is locked.
    fn run_inline(&mut self, can_wait: bool) -> bool {
        let has_failed = self.backoff.is_some() || !self.is_view_valid || !self.batch.is_empty();
        let Some(log) = self.log.as_ref().filter(|_| !has_failed && !self.is_far_behind()) else {
            return false;
        };
        if log.lock(Duration::ZERO).is_err() {
            return false;
        }
        let Some(batch) = self.queue.take_inline(self.options.batch_size_max, can_wait) else {
            log.unlock();
            return false;
        };
        self.batch.extend(batch);
        self.write(true);
        self.worked_at = Instant::now();
        self.queue.meter.set_backlog(self.view.backlog());
        self.notify_of_events();
        self.queue.ran_inline(self.worked_at + self.options.projection_idle);
        self.backoff.is_none()
    }
}
