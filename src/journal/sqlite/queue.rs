//! The writer's queue: records, requests and results. The writer's thread sleeps while it is empty.
//!
//! The order is kept by `journal::queue`. Another thread than the writer's own may do the writer's
//! work (`committer`), and then the writer's thread is not woken.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::error::Result;
use super::portion::Projected;
use super::spin::AdaptiveSpin;
use super::writer::Writer;
use crate::journal::queue::{self, Listener, Pending, QueuedWork};
use crate::journal::{Append, JournalError, JournalReply, Meter};

/// Up to this number of queued records a caller writes them itself. More records mean many callers,
/// and a thread that all of them wait for should not write for the others.
const INLINE_MAX: usize = 8;

/// A piece of work on a connection.
pub(super) type Job = Box<dyn FnOnce(&Connection) + Send>;

/// A query, or other work than an append. It gets the writer, or the reason why there is none.
pub(super) type Request = Box<dyn FnOnce(Result<&mut Writer, JournalError>) + Send>;

impl queue::Request for Request {
    fn fail(self, error: JournalError) {
        self(Err(error));
    }
}

/// A request that `serve` answers on the writer.
pub(super) fn request<T: 'static>(
    reply: JournalReply<T>,
    serve: impl FnOnce(&mut Writer, JournalReply<T>) + Send + 'static,
) -> Request {
    Box::new(move |writer| match writer {
        Ok(writer) => serve(writer, reply),
        Err(error) => reply.send(Err(error)),
    })
}

/// The result of a task on the tables (`table_writer`).
pub(super) enum TableResult {
    /// What a portion has written, and whether that is on the disk.
    Projected { done: Result<Projected>, is_durable: bool },
    /// The number of old coordinations that were removed.
    Removed(Result<usize>),
    /// The tables' files have no trace of removed rows, and are on the disk up to `through`.
    Erased { through: i64, done: Result<()> },
}

/// The work of one run of the writer.
pub(super) type Work = (queue::Work<Request>, Vec<TableResult>);

/// What ends the sleep of the writer's thread.
pub(super) struct Wait {
    /// The latest time to wake; `None` for never.
    pub(super) until: Option<Instant>,
    /// Whether records have to wait, because the journal cannot write now.
    pub(super) is_pause: bool,
    /// The value of [`Queue::inline_runs`] when this was made.
    pub(super) inline_runs: u64,
    pub(super) batch_max: usize,
    pub(super) lazy_max: Duration,
}

#[derive(Default)]
struct QueueState {
    waiting: QueuedWork<Request>,
    results: Vec<TableResult>,
    /// The value of [`Queue::arrivals`], for the holder of the lock.
    arrivals: u64,
    is_asleep: bool,
    /// When the writer wakes by itself; `None` for never.
    wakes_at: Option<Instant>,
    /// How long a record that no caller waits for may stay here.
    lazy_max: Duration,
    inline_runs: u64,
}

/// The queue, shared by callers and the writer.
#[derive(Default)]
pub(super) struct Queue {
    // A plain mutex: it is held for moves of a few pointers, never across a commit.
    state: Mutex<QueueState>,
    changed: Condvar,
    /// How often records came that a caller waits for. Read without the lock.
    arrivals: AtomicU64,
    spin: AdaptiveSpin,
    pub(super) listener: Listener,
    pub(super) meter: Meter,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, QueueState> {
        // No code that can panic runs while it is held, and its contents are whole at every step.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues records; fails them when the queue is shut.
    pub(super) fn append(&self, batch: &mut Vec<Append>) {
        let state = self.lock();
        if let Some(error) = state.waiting.shut.clone() {
            drop(state);
            return self.listener.fail(batch.drain(..), &error);
        }
        self.push_and_wake(state, |waiting| waiting.push(batch));
    }

    /// Queues a record that was prepared on another thread; fails it when the queue is shut.
    pub(super) fn append_prepared(&self, pending: Pending) {
        let state = self.lock();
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

    /// Queues records without waking an idle writer. Returns true when the caller has to do the
    /// writer's work by [`super::committer::Committer::run_inline`]. `can_wait`: whether the
    /// caller's thread may wait for the disk.
    pub(super) fn append_inline(&self, batch: &mut Vec<Append>, can_wait: bool) -> bool {
        let mut state = self.lock();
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

    /// Queues records. Returns whether the writer has to be woken: for the first record that a
    /// caller waits for, or to start the clock of the others.
    fn push(&self, state: &mut QueueState, add: impl FnOnce(&mut QueuedWork<Request>)) -> bool {
        let was_awake = state.waiting.urgent > 0;
        add(&mut state.waiting);
        let is_urgent = state.waiting.urgent > 0;
        if is_urgent {
            state.arrivals += 1;
            self.arrivals.store(state.arrivals, Ordering::Relaxed);
        }
        let is_due = || state.lazy_due().is_some_and(|due| state.sleeps_beyond(due));
        state.is_asleep && !was_awake && (is_urgent || is_due())
    }

    /// Wakes the writer's thread.
    pub(super) fn wake(&self) {
        // The counter changes under the lock, so that a thread about to sleep sees it.
        self.lock().inline_runs += 1;
        self.changed.notify_one();
    }

    /// Notes that another thread did the writer's work, which is due again at `next`.
    pub(super) fn ran_inline(&self, next: Instant) {
        let mut state = self.lock();
        state.inline_runs += 1;
        let must_wake = state.is_asleep && state.sleeps_beyond(next);
        drop(state);
        if must_wake {
            self.changed.notify_one();
        }
    }

    /// How often another thread did the writer's work.
    pub(super) fn inline_runs(&self) -> u64 {
        self.lock().inline_runs
    }

    /// Queues a request; fails it when the queue is shut.
    pub(super) fn submit(&self, request: Request) {
        let mut state = self.lock();
        if let Some(error) = state.waiting.shut.clone() {
            drop(state);
            return queue::Request::fail(request, error);
        }
        state.waiting.push_request(request);
        drop(state);
        self.changed.notify_one();
    }

    /// Queues a result, also when the queue is shut, because the writer waits for it.
    pub(super) fn report(&self, result: TableResult) {
        self.lock().results.push(result);
        self.changed.notify_one();
    }

    /// Waits for results, and takes nothing else.
    pub(super) fn take_results(&self) -> Vec<TableResult> {
        let mut state = self.lock();
        while state.results.is_empty() {
            state = self.sleep(state, None);
        }
        std::mem::take(&mut state.results)
    }

    /// Lets nothing enter any more. The writer still gets what is in the queue.
    pub(super) fn shut(&self, error: JournalError) {
        self.lock().waiting.shut.get_or_insert(error);
        self.changed.notify_one();
    }

    pub(super) fn is_shut(&self) -> bool {
        self.lock().waiting.shut.is_some()
    }

    /// Waits for work, or until the writer has other things to do. Takes nothing.
    pub(super) fn wait(&self, wait: &Wait) {
        let mut state = self.lock();
        state.lazy_max = wait.lazy_max;
        if !wait.is_pause && state.has_only_records() && state.waiting.urgent == 0 {
            state = self.spin(state);
        }
        while state.inline_runs == wait.inline_runs && state.has_only_records() {
            let lazy_due = if wait.is_pause { None } else { state.lazy_due() };
            let wake = [wait.until, lazy_due].into_iter().flatten().min();
            let is_ready = !wait.is_pause && state.waiting.is_ready(wait.batch_max);
            let now = Instant::now();
            if is_ready || wake.is_some_and(|wake| wake <= now) {
                return;
            }
            state = self.sleep(state, wake.map(|wake| wake - now));
        }
    }

    /// Takes what is due: records only when a caller waits for them, or they waited long enough.
    pub(super) fn take_due(&self, batch_max: usize) -> Work {
        let mut state = self.lock();
        let is_due = state.lazy_due().is_some_and(|due| due <= Instant::now());
        let is_due = is_due || state.waiting.is_ready(batch_max) || !state.has_only_records();
        if is_due { state.take(batch_max) } else { Work::default() }
    }

    /// Takes the records for a thread that does the writer's work; `None` where there is more to
    /// do than that thread may.
    pub(super) fn take_inline(&self, batch_max: usize, can_wait: bool) -> Option<Vec<Pending>> {
        let mut state = self.lock();
        let appends = &state.waiting.appends;
        let needs_no_disk = || !appends.iter().any(|it| it.append.durability.is_on_disk());
        let is_short = state.has_only_records() && appends.len() <= batch_max;
        let may_take = is_short && (can_wait || needs_no_disk());
        may_take.then(|| state.waiting.take_appends(batch_max))
    }

    /// Spins for a moment, in case a record comes that a caller waits for.
    fn spin<'a>(&'a self, state: MutexGuard<'a, QueueState>) -> MutexGuard<'a, QueueState> {
        let before = state.arrivals;
        drop(state);
        self.spin.until(|| self.arrivals.load(Ordering::Relaxed) != before);
        self.lock()
    }

    /// Sleeps until something changes, at most for `wait`.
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

    /// Takes at most `room` records, after waiting up to `wait` for one that a caller waits for.
    pub(super) fn take_records(&self, wait: Duration, room: usize) -> Vec<Pending> {
        let until = Instant::now() + wait;
        let is_idle =
            |state: &QueueState| state.waiting.urgent == 0 && state.waiting.shut.is_none();
        let mut state = self.lock();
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

    /// Fails everything that is in the queue.
    pub(super) fn drain(&self, error: &JournalError) {
        self.take_now(true).0.fail(&self.listener, error);
    }

    /// Takes all requests, and all records too with `with_records`.
    pub(super) fn take_now(&self, with_records: bool) -> Work {
        let mut state = self.lock();
        if with_records {
            return state.take(usize::MAX);
        }
        let requests = state.waiting.requests.drain(..).map(|(_, request)| request).collect();
        (queue::Work { requests, ..Default::default() }, std::mem::take(&mut state.results))
    }
}

impl QueueState {
    /// Whether there are no requests and no results, and the queue is open.
    fn has_only_records(&self) -> bool {
        self.waiting.has_only_records() && self.results.is_empty()
    }

    /// When a record that no caller waits for has to be written.
    fn lazy_due(&self) -> Option<Instant> {
        self.waiting.oldest.map(|oldest| oldest + self.lazy_max)
    }

    /// Whether a sleeping writer would still sleep at that time.
    fn sleeps_beyond(&self, time: Instant) -> bool {
        self.wakes_at.is_none_or(|wakes_at| wakes_at > time)
    }

    fn take(&mut self, batch_max: usize) -> Work {
        (self.waiting.take(batch_max), std::mem::take(&mut self.results))
    }
}
