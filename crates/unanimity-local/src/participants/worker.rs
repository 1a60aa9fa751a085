//! Worker threads that do a store's blocking work, so that callers' threads never block.
//!
//! Jobs wait in queues, which are served round-robin: a free thread runs the first job of the next
//! queue. However long one queue is, it delays another by at most one job. Invariants: the jobs of
//! a queue run sequentially, in order; if no thread can be started, the job is dropped on the
//! caller's thread, its replies report an unknown outcome, and the next job tries again to start a
//! thread; closing waits for accepted jobs, except in a forked child, which has no threads.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use crate::base::sync::lock;
use crate::base::tasks::spawn_thread;

type Job = Box<dyn FnOnce(Turn) + Send>;

/// A thread pool. Threads are started on demand.
pub(super) struct Workers {
    name: String,
    threads_max: usize,
    pool: Mutex<Pool>,
    /// The process that owns the threads, or 0 until the first one starts.
    process: AtomicU32,
    /// The number of thread starts that will fail, to simulate reaching the system's limit.
    #[cfg(test)]
    pub(super) failing_starts: std::sync::atomic::AtomicUsize,
}

/// The threads and their queues. Closing replaces both.
#[derive(Default)]
struct Pool {
    threads: Vec<JoinHandle<()>>,
    queues: Arc<Queues>,
}

#[derive(Default)]
struct Queues {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The waiting jobs. A queue is removed when its last job has finished.
    waiting: HashMap<Queue, VecDeque<Job>>,
    /// The queues whose next job may run, in round-robin order.
    turns: VecDeque<Queue>,
    /// The number of threads that are waiting for work.
    idle: usize,
    /// The number of unordered jobs so far.
    unordered: u64,
    is_closed: bool,
}

/// Identifies a queue.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Queue {
    /// The queue for jobs with this number.
    Ordered(u64),
    /// The queue of a single unordered job.
    Unordered(u64),
}

/// A queue's turn to run. The queue's next job can start once this is dropped, on any thread.
pub(super) struct Turn {
    queues: Arc<Queues>,
    queue: Queue,
}

impl Workers {
    /// Creates a pool of at most `threads_max` threads, without starting any.
    pub(super) fn new(name: String, threads_max: usize) -> Self {
        Self {
            name,
            threads_max,
            pool: Mutex::default(),
            process: AtomicU32::new(0),
            #[cfg(test)]
            failing_starts: 0.into(),
        }
    }

    /// Queues a job after earlier jobs with the same number. The caller must not hold any lock that
    /// dropping the job would take.
    pub(super) fn run(&self, number: u64, job: impl FnOnce() + Send + 'static) {
        self.run_until_dropped(number, move |turn| {
            job();
            drop(turn);
        });
    }

    /// Like `run`, but later jobs with the same number wait until the job drops its turn.
    pub(super) fn run_until_dropped(&self, number: u64, job: impl FnOnce(Turn) + Send + 'static) {
        self.put(Some(number), Box::new(job));
    }

    /// Queues a job that can run in any order.
    pub(super) fn run_unordered(&self, job: impl FnOnce() + Send + 'static) {
        self.put(None, Box::new(move |_| job()));
    }

    fn put(&self, number: Option<u64>, job: Job) {
        let mut pool = lock(&self.pool);
        if pool.threads.len() < self.threads_max && pool.queues.are_all_busy() {
            self.start(&mut pool);
        }
        if pool.threads.is_empty() {
            // Dropping the job may queue another one.
            drop(pool);
            return drop(job);
        }
        pool.queues.put(number, job);
    }

    /// Starts a thread, if possible.
    fn start(&self, pool: &mut Pool) {
        self.process.store(std::process::id(), Ordering::Relaxed);
        match self.try_start(pool) {
            Ok(thread) => pool.threads.push(thread),
            Err(error) => {
                let (store, started) = (&self.name, pool.threads.len());
                tracing::error!(
                    %error, store, started, wanted = self.threads_max,
                    "could not start a thread; raise the process limit for this user (ulimit -u) \
                     or container (pids.max)"
                );
            }
        }
    }

    fn try_start(&self, pool: &Pool) -> std::io::Result<JoinHandle<()>> {
        #[cfg(test)]
        if self.should_fail_start() {
            return Err(std::io::ErrorKind::WouldBlock.into());
        }
        let queues = Arc::clone(&pool.queues);
        let name = format!("{}-{}", self.name, pool.threads.len());
        spawn_thread(name, move || queues.work())
    }

    #[cfg(test)]
    fn should_fail_start(&self) -> bool {
        use std::sync::atomic::Ordering::SeqCst;
        let less = |left: usize| left.checked_sub(1);
        self.failing_starts.try_update(SeqCst, SeqCst, less).is_ok()
    }

    /// Waits for queued jobs, then stops the threads. Later jobs start new threads.
    pub(super) fn close(&self) {
        // In a forked child, the mutex may be held by a thread that no longer exists.
        if self.process.load(Ordering::Relaxed) != std::process::id() {
            return;
        }
        let Pool { threads, queues } = std::mem::take(&mut *lock(&self.pool));
        lock(&queues.state).is_closed = true;
        queues.changed.notify_all();
        // A reply callback may close the store from one of these threads. The others wait for that
        // job, so joining them would deadlock.
        if threads.iter().all(|thread| thread.thread().id() != thread::current().id()) {
            for thread in threads {
                drop(thread.join());
            }
        }
    }
}

impl Drop for Workers {
    fn drop(&mut self) {
        self.close();
    }
}

impl Queues {
    /// Whether a new job would have to wait for a thread.
    fn are_all_busy(&self) -> bool {
        let state = lock(&self.state);
        state.turns.len() >= state.idle
    }

    fn put(&self, number: Option<u64>, job: Job) {
        let mut state = lock(&self.state);
        let queue = number.map_or(Queue::Unordered(state.unordered), Queue::Ordered);
        state.unordered += u64::from(number.is_none());
        match state.waiting.entry(queue) {
            Entry::Occupied(mut jobs) => return jobs.get_mut().push_back(job),
            Entry::Vacant(vacant) => {
                vacant.insert(VecDeque::from([job]));
            }
        }
        state.turns.push_back(queue);
        drop(state);
        self.changed.notify_one();
    }

    /// Runs jobs until the pool is closed and no jobs are left.
    fn work(self: Arc<Self>) {
        let mut state = lock(&self.state);
        loop {
            if let Some(queue) = state.turns.pop_front() {
                let job = state.waiting.get_mut(&queue).and_then(VecDeque::pop_front);
                drop(state);
                let turn = Turn { queues: Arc::clone(&self), queue };
                // A panic only drops that job's replies, which report an unknown outcome. Other
                // jobs continue.
                drop(catch_unwind(AssertUnwindSafe(|| job.map(|job| job(turn)))));
                state = lock(&self.state);
            } else if state.is_closed && state.waiting.is_empty() {
                return;
            } else {
                state.idle += 1;
                state = self.changed.wait(state).unwrap_or_else(PoisonError::into_inner);
                state.idle -= 1;
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut state = lock(&self.queues.state);
        if state.waiting.get(&self.queue).is_some_and(|jobs| !jobs.is_empty()) {
            state.turns.push_back(self.queue);
            drop(state);
            return self.queues.changed.notify_one();
        }
        state.waiting.remove(&self.queue);
        if state.is_closed && state.waiting.is_empty() {
            drop(state);
            self.queues.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(30);

    #[test]
    fn queues_take_turns_and_keep_their_own_order() {
        let workers = Workers::new("test".to_owned(), 1);
        let (sender, done) = mpsc::channel();
        let (open, gate) = mpsc::channel::<()>();
        workers.run(0, move || assert!(gate.recv().is_err()));
        for (queue, number) in [(1, 0), (1, 1), (1, 2), (2, 0), (2, 1), (3, 0)] {
            let sender = sender.clone();
            workers.run(queue, move || sender.send((queue, number)).unwrap());
        }
        drop(open);
        let all: Vec<_> = (0..6).map(|_| done.recv_timeout(PATIENCE).unwrap()).collect();
        assert_eq!(all, [(1, 0), (2, 0), (3, 0), (1, 1), (2, 1), (1, 2)]);
    }

    #[test]
    fn a_turn_that_is_kept_holds_up_its_queue_and_a_close() {
        let workers = Arc::new(Workers::new("test".to_owned(), 4));
        let (sender, done) = mpsc::channel();
        let (keep, kept) = mpsc::channel();
        workers.run_until_dropped(7, move |turn| keep.send(turn).unwrap());
        let last = sender.clone();
        workers.run(7, move || last.send("behind it").unwrap());
        let turn = kept.recv_timeout(PATIENCE).unwrap();
        let closing = Arc::clone(&workers);
        let closing = thread::spawn(move || closing.close());
        workers.run_unordered(move || {
            sender.send("another queue").unwrap();
            drop(turn);
        });
        assert_eq!(done.recv_timeout(PATIENCE), Ok("another queue"));
        closing.join().unwrap();
        assert_eq!(done.try_recv(), Ok("behind it"));
    }
}
