//! The writer's queue of records, requests and results. The writer thread sleeps while the queue is
//! empty.
//!
//! `journal::queue` maintains the order. A caller's thread may do the writer's work (see
//! `committer`), in which case the writer thread is not woken.
//!
//! A short spin before the writer sleeps, in case the next record arrives immediately.
//! A caller that waits for each response before sending its next record usually sends it in less
//! time than it takes to wake a sleeping thread. Spinning burns CPU, so the writer only spins if
//! doing so has paid off recently. Invariant: a spin lasts at most [`SPIN_MAX`].

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::error::Result;
use super::tables::table_batch::Projected;
use super::writer::Writer;
use crate::base::sync::lock;
use crate::journal::queue::{self, Listener, Pending, QueuedWork};
use crate::journal::{Append, JournalError, JournalReply, Meter};

/// A caller writes inline only if at most this many records are queued. A longer queue means many
/// callers, and a thread that they all depend on should not be busy writing for them.
const INLINE_MAX: usize = 8;

/// A unit of work to run on a connection.
pub(crate) type Job = Box<dyn FnOnce(&Connection) + Send>;

/// A query, or any other work that is not an append. It receives the writer, or the error that
/// explains why there is none.
pub(crate) type Request = Box<dyn FnOnce(Result<&mut Writer, JournalError>) + Send>;

/// Builds a request that `serve` handles on the writer.
pub(crate) fn request<T: 'static>(
    reply: JournalReply<T>,
    serve: impl FnOnce(&mut Writer, JournalReply<T>) + Send + 'static,
) -> Request {
    Box::new(move |writer| match writer {
        Ok(writer) => serve(writer, reply),
        Err(error) => reply.send(Err(error)),
    })
}

/// The result of a task on the tables (`table_writer`).
pub(crate) enum TableResult {
    /// The result of writing a batch, and whether it was synced to disk.
    Projected { done: Result<Projected>, is_durable: bool },
    /// The number of old coordinations that were removed.
    Removed(Result<usize>),
    /// The removed rows have been erased from the table files, which are durable up to `through`.
    /// The result is false if a reader has kept some of them in the write-ahead log.
    Erased { through: i64, done: Result<bool> },
}

/// The work for one iteration of the writer.
pub(crate) type Work = (queue::Work<Request>, Vec<TableResult>);

/// The conditions that wake the writer thread.
pub(crate) struct Wait {
    /// The latest time to wake, or `None` for no timeout.
    pub(crate) until: Option<Instant>,
    /// Whether records must wait, because the writer is backing off.
    pub(crate) is_backing_off: bool,
    /// The value of [`Queue::inline_runs`] when this value was created.
    pub(crate) inline_runs: u64,
    pub(crate) batch_max: usize,
    pub(crate) lazy_max: Duration,
}

#[derive(Default)]
struct QueueState {
    waiting: QueuedWork<Request>,
    results: Vec<TableResult>,
    /// A copy of [`Queue::arrivals`] that is protected by the lock.
    arrivals: u64,
    is_asleep: bool,
    /// When the writer's sleep times out, or `None` if it has no timeout.
    wakes_at: Option<Instant>,
    /// How long a record that no caller is waiting for may stay queued.
    lazy_max: Duration,
    inline_runs: u64,
}

/// The queue, shared by callers and the writer.
#[derive(Default)]
pub(crate) struct Queue {
    // A blocking mutex is fine: it is held only to move a few pointers, and never across a commit.
    state: Mutex<QueueState>,
    changed: Condvar,
    /// Counts the arrivals of records that a caller is waiting for. Read without the lock.
    arrivals: AtomicU64,
    spin: AdaptiveSpin,
    pub(crate) listener: Listener,
    pub(crate) meter: Meter,
    pub(crate) joined_sends: crate::journal::queue::JoinedSends,
}

impl Queue {
    /// Queues records, or fails them if the queue is closed.
    pub(crate) fn append(&self, batch: &mut Vec<Append>) {
        let state = lock(&self.state);
        if let Some(error) = state.waiting.shut.clone() {
            drop(state);
            return self.listener.fail(batch.drain(..), &error);
        }
        self.push_and_wake(state, |waiting| waiting.push(batch));
    }

    /// Queues a record that was prepared on another thread, or fails it if the queue is closed.
    pub(crate) fn append_prepared(&self, pending: Pending) {
        let state = lock(&self.state);
        if let Some(error) = state.waiting.shut.clone() {
            drop(state);
            return self.listener.fail([pending.append], &error);
        }
        self.push_and_wake(state, |waiting| waiting.push_awaited(pending));
    }

    fn push_and_wake(
        &self,
        mut state: MutexGuard<'_, QueueState>,
        add: impl FnOnce(&mut QueuedWork<Request>),
    ) {
        let must_wake = self.push(&mut state, add);
        drop(state);
        if must_wake {
            self.changed.notify_one();
        }
    }

    /// Queues records without waking an idle writer. Returns true if the caller must do the
    /// writer's work by calling [`super::committer::Committer::run_inline`]. `can_wait` says
    /// whether the calling thread may block on the disk.
    pub(crate) fn append_inline(&self, batch: &mut Vec<Append>, can_wait: bool) -> bool {
        let mut state = lock(&self.state);
        let is_idle = state.is_asleep && state.waiting.urgent == 0 && state.has_only_records();
        let is_short = state.waiting.appends.len() <= INLINE_MAX;
        let needs_no_disk = || !batch.iter().any(|append| append.durability.is_on_disk());
        if !is_idle || !is_short || !(can_wait || needs_no_disk()) {
            drop(state);
            self.append(batch);
            return false;
        }
        self.push(&mut state, |waiting| waiting.push(batch));
        state.waiting.urgent > 0
    }

    /// Queues records, and returns whether the writer must be woken: either for the first record
    /// that a caller is waiting for, or to start the timer for lazy records.
    fn push(&self, state: &mut QueueState, add: impl FnOnce(&mut QueuedWork<Request>)) -> bool {
        let was_awake = state.waiting.urgent > 0;
        add(&mut state.waiting);
        let is_urgent = state.waiting.urgent > 0;
        if is_urgent {
            state.arrivals += 1;
            self.arrivals.store(state.arrivals, Ordering::Relaxed);
        }
        let is_due = || state.lazy_due().is_some_and(|due| state.sleeps_past(due));
        state.is_asleep && !was_awake && (is_urgent || is_due())
    }

    /// Wakes the writer thread.
    pub(crate) fn wake(&self) {
        // Change the counter under the lock, so that a thread that is about to sleep sees it.
        lock(&self.state).inline_runs += 1;
        self.changed.notify_one();
    }

    /// Records that another thread did the writer's work. More work is due at `next`.
    pub(crate) fn ran_inline(&self, next: Instant) {
        let mut state = lock(&self.state);
        state.inline_runs += 1;
        let must_wake = state.is_asleep && state.sleeps_past(next);
        drop(state);
        if must_wake {
            self.changed.notify_one();
        }
    }

    /// The number of times that another thread did the writer's work.
    pub(crate) fn inline_runs(&self) -> u64 {
        lock(&self.state).inline_runs
    }

    /// Queues a request, or fails it if the queue is closed.
    pub(crate) fn submit(&self, request: Request) {
        let mut state = lock(&self.state);
        if let Some(error) = state.waiting.shut.clone() {
            drop(state);
            return queue::Request::fail(request, error);
        }
        state.waiting.push_request(request);
        drop(state);
        self.changed.notify_one();
    }

    /// Queues a result, even if the queue is closed, because the writer is waiting for it.
    pub(crate) fn report(&self, result: TableResult) {
        lock(&self.state).results.push(result);
        self.changed.notify_one();
    }

    /// Waits for results and takes them, leaving other work queued.
    pub(crate) fn take_results(&self) -> Vec<TableResult> {
        let mut state = lock(&self.state);
        while state.results.is_empty() {
            state = self.sleep(state, None);
        }
        std::mem::take(&mut state.results)
    }

    /// Closes the queue to new work. The writer still receives the work that is already queued.
    pub(crate) fn shut(&self, error: JournalError) {
        lock(&self.state).waiting.shut.get_or_insert(error);
        self.changed.notify_one();
    }

    pub(crate) fn is_shut(&self) -> bool {
        lock(&self.state).waiting.shut.is_some()
    }

    /// Waits until there is queued work or other work is due. Does not dequeue anything.
    pub(crate) fn wait(&self, wait: &Wait) {
        let mut state = lock(&self.state);
        state.lazy_max = wait.lazy_max;
        if !wait.is_backing_off && state.has_only_records() && state.waiting.urgent == 0 {
            state = self.spin(state);
        }
        while state.inline_runs == wait.inline_runs && state.has_only_records() {
            let lazy_due = if wait.is_backing_off { None } else { state.lazy_due() };
            let wake = [wait.until, lazy_due].into_iter().flatten().min();
            let is_ready = !wait.is_backing_off && state.waiting.is_ready(wait.batch_max);
            let now = Instant::now();
            if is_ready || wake.is_some_and(|wake| wake <= now) {
                return;
            }
            state = self.sleep(state, wake.map(|wake| wake - now));
        }
    }

    /// Takes the work that is due. Records are due if a caller is waiting for them or their delay
    /// has expired.
    pub(crate) fn take_due(&self, batch_max: usize) -> Work {
        let mut state = lock(&self.state);
        let is_due = state.lazy_due().is_some_and(|due| due <= Instant::now());
        let is_due = is_due || state.waiting.is_ready(batch_max) || !state.has_only_records();
        if is_due { state.take(batch_max) } else { Work::default() }
    }

    /// Takes the records for a thread that writes inline. Returns `None` if the queue holds work
    /// that this thread may not do.
    pub(crate) fn take_inline(&self, batch_max: usize, can_wait: bool) -> Option<Vec<Pending>> {
        let mut state = lock(&self.state);
        let appends = &state.waiting.appends;
        let needs_no_disk = || !appends.iter().any(|it| it.append.durability.is_on_disk());
        let is_short = state.has_only_records() && appends.len() <= batch_max;
        let may_take = is_short && (can_wait || needs_no_disk());
        may_take.then(|| state.waiting.take_appends(batch_max))
    }

    /// Spins briefly, in case an urgent record arrives.
    fn spin<'a>(&'a self, state: MutexGuard<'a, QueueState>) -> MutexGuard<'a, QueueState> {
        let before = state.arrivals;
        drop(state);
        self.spin.until(|| self.arrivals.load(Ordering::Relaxed) != before);
        lock(&self.state)
    }

    /// Sleeps until woken, or for at most `wait`.
    fn sleep<'a>(
        &'a self,
        mut state: MutexGuard<'a, QueueState>,
        wait: Option<Duration>,
    ) -> MutexGuard<'a, QueueState> {
        state.is_asleep = true;
        state.wakes_at = wait.map(|wait| Instant::now() + wait);
        let mut state = match wait {
            None => self.changed.wait(state).unwrap_or_else(PoisonError::into_inner),
            Some(wait) => {
                let waited = self.changed.wait_timeout(state, wait);
                waited.unwrap_or_else(PoisonError::into_inner).0
            }
        };
        state.is_asleep = false;
        state
    }

    /// Waits up to `wait` for an urgent record, then takes at most `room` records.
    pub(crate) fn take_records(&self, wait: Duration, room: usize) -> Vec<Pending> {
        let until = Instant::now() + wait;
        let is_idle =
            |state: &QueueState| state.waiting.urgent == 0 && state.waiting.shut.is_none();
        let mut state = lock(&self.state);
        if is_idle(&state) && !wait.is_zero() {
            state = self.spin(state);
        }
        while is_idle(&state) {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            state = self.sleep(state, Some(left));
        }
        state.waiting.take_appends(room)
    }

    /// Fails all queued work.
    pub(crate) fn drain(&self, error: &JournalError) {
        self.take_now(true).0.fail(&self.listener, error);
    }

    /// Takes all requests and, if `with_records` is set, all records.
    pub(crate) fn take_now(&self, with_records: bool) -> Work {
        let mut state = lock(&self.state);
        if with_records {
            return state.take(usize::MAX);
        }
        let requests = state.waiting.requests.drain(..).map(|(_, request)| request).collect();
        (queue::Work { requests, ..Default::default() }, std::mem::take(&mut state.results))
    }
}

impl QueueState {
    /// Whether the queue is open and has no requests or results.
    fn has_only_records(&self) -> bool {
        self.waiting.has_only_records() && self.results.is_empty()
    }

    /// When the oldest lazy record must be written.
    fn lazy_due(&self) -> Option<Instant> {
        self.waiting.oldest.map(|oldest| oldest + self.lazy_max)
    }

    /// Whether the sleeping writer would still be asleep at `time`.
    fn sleeps_past(&self, time: Instant) -> bool {
        self.wakes_at.is_none_or(|wakes_at| wakes_at > time)
    }

    fn take(&mut self, batch_max: usize) -> Work {
        (self.waiting.take(batch_max), std::mem::take(&mut self.results))
    }
}

/// Roughly the cost of sleeping and waking on a virtual machine, measured at 30 to 60 us each way.
const SPIN_MAX: Duration = Duration::from_micros(100);
/// How many unsuccessful spins are tolerated after a series of successful ones.
const CREDIT_MAX: u32 = 8;
const CREDIT_FOR_SUCCESS: u32 = 2;
/// Without credit, the writer still spins every nth time, to detect a change in load.
const PROBE_EVERY: u32 = 64;

/// A spin wait that only spins if doing so has paid off recently. Used by one thread.
#[derive(Debug, Default)]
pub(crate) struct AdaptiveSpin {
    credit: AtomicU32,
    skipped: AtomicU32,
}

impl AdaptiveSpin {
    /// Spins briefly until `has_arrived` returns true. Returns immediately if there is no credit.
    pub(crate) fn until(&self, has_arrived: impl Fn() -> bool) {
        let credit = self.credit.load(Ordering::Relaxed);
        if credit == 0 && !self.skipped.fetch_add(1, Ordering::Relaxed).is_multiple_of(PROBE_EVERY)
        {
            return;
        }
        let deadline = Instant::now() + SPIN_MAX;
        let mut came = has_arrived();
        while !came && Instant::now() < deadline {
            for _ in 0..32 {
                std::hint::spin_loop();
            }
            came = has_arrived();
        }
        let credit = if came {
            (credit + CREDIT_FOR_SUCCESS).min(CREDIT_MAX)
        } else {
            credit.saturating_sub(1)
        };
        self.credit.store(credit, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn useless_spins_use_up_the_credit_that_useful_ones_give() {
        let spin = AdaptiveSpin::default();
        spin.until(|| true);
        assert_eq!(spin.credit.load(Ordering::Relaxed), CREDIT_FOR_SUCCESS);
        for _ in 0..CREDIT_FOR_SUCCESS {
            spin.until(|| false);
        }
        assert_eq!(spin.credit.load(Ordering::Relaxed), 0);
    }
}
