//! The thread that writes a node's log, using group commit: it writes all pending jobs, syncs once,
//! and then completes them. Invariants:
//! - Records are written in job order, and a job completes only once it is durable.
//! - After the first failed write or sync, the state on disk is unknown. All later jobs fail with
//!   the same error, and the node stops.
//! - A segment is deleted only after the purge that made it obsolete is durable.
//!
//! Openraft does not wait for an append, so each one takes a permit that bounds the queue.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;

use openraft::storage::IOFlushed;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::record::Record;
use crate::base::failpoint;
use crate::base::sync::lock;
use crate::base::tasks::spawn_thread;
use crate::consensus::raft::types::{Entry, LogId, Types, Vote};
use crate::db::segments::{Batch, SegmentLog};

/// A leader can commit without its own disk. If that disk hangs, the leader blocks after this many
/// appends, and is replaced.
const APPENDS_MAX: usize = 64;

pub(super) enum Job {
    Entries(Vec<Entry>, IOFlushed<Types>, OwnedSemaphorePermit),
    Vote(Vote, oneshot::Sender<io::Result<()>>),
    Truncate(u64),
    Purge { purged: LogId, vote: Option<Vote>, committed: Option<LogId> },
}

#[derive(Default)]
struct Queue {
    jobs: Vec<Job>,
    /// The latest commit marker. It only speeds up a restart, so it is written along with the next
    /// job.
    committed: Option<LogId>,
    is_closing: bool,
    /// Simulates a disk on which sync fails.
    #[cfg(test)]
    is_disk_failing: bool,
    /// Each of these stops a test's paused clock until the pending jobs are complete.
    #[cfg(test)]
    clock_holds: Vec<std::sync::mpsc::Sender<()>>,
}

#[derive(Default)]
struct Shared {
    queue: Mutex<Queue>,
    wake: Condvar,
    /// Like `wake`, for the task that replaces the thread in simulated runs.
    task_wake: tokio::sync::Notify,
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Queue> {
        lock(&self.queue)
    }
}

pub(super) struct Writer {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
    appends: Arc<Semaphore>,
}

impl Writer {
    /// Starts the thread. `positions` contains the index and position of each entry in `log`.
    pub(super) fn start(log: SegmentLog, positions: VecDeque<(u64, i64)>) -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let appends = Arc::new(Semaphore::new(APPENDS_MAX));
        let mut work = Work {
            shared: Arc::clone(&shared),
            log,
            positions,
            batch: Batch::default(),
            failed: None,
            runtime: tokio::runtime::Handle::try_current().ok(),
        };
        if crate::base::simulated::is_on() {
            tokio::spawn(async move { while work.serve_simulated().await {} });
            return Ok(Self { shared, thread: Mutex::new(None), appends });
        }
        let thread = spawn_thread("unanimity-raft-log", move || while work.serve() {})?;
        Ok(Self { shared, thread: Mutex::new(Some(thread)), appends })
    }

    /// Waits until the queue has room for an append.
    pub(super) async fn room(&self) -> io::Result<OwnedSemaphorePermit> {
        Arc::clone(&self.appends).acquire_owned().await.map_err(io::Error::other)
    }

    pub(super) fn push(&self, job: Job) {
        let mut queue = self.shared.lock();
        queue.jobs.push(job);
        #[cfg(test)]
        if !queue.is_closing {
            queue.clock_holds.extend(hold_paused_clock());
        }
        drop(queue);
        self.shared.wake.notify_one();
        if crate::base::simulated::is_on() {
            self.shared.task_wake.notify_one();
        }
    }

    pub(super) fn mark_committed(&self, id: LogId) {
        self.shared.lock().committed = Some(id);
    }

    /// Flushes pending jobs and closes the log. Blocks.
    pub(super) fn close(&self) {
        self.shared.lock().is_closing = true;
        self.shared.wake.notify_one();
        let thread = lock(&self.thread).take();
        if let Some(thread) = thread {
            // If the thread panicked, the panic has already been reported, and its jobs failed when
            // they were dropped.
            let _ = thread.join();
        }
    }

    #[cfg(test)]
    pub(super) fn lose_mark(&self) {
        self.shared.lock().committed = None;
    }

    #[cfg(test)]
    pub(super) fn fail_disk(&self) {
        self.shared.lock().is_disk_failing = true;
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.close();
    }
}

/// Keeps tokio from advancing a paused clock until the result is dropped. Tokio does not know about
/// the writer thread, but it waits for blocking tasks.
#[cfg(test)]
fn hold_paused_clock() -> Option<std::sync::mpsc::Sender<()>> {
    let runtime = tokio::runtime::Handle::try_current().ok()?;
    let can_pause = runtime.runtime_flavor() == tokio::runtime::RuntimeFlavor::CurrentThread;
    (can_pause && !crate::base::simulated::is_on()).then(|| {
        let (hold, released) = std::sync::mpsc::channel();
        runtime.spawn_blocking(move || released.recv());
        hold
    })
}

/// The writer thread's state.
struct Work {
    shared: Arc<Shared>,
    log: SegmentLog,
    positions: VecDeque<(u64, i64)>,
    batch: Batch,
    /// Why an earlier step failed.
    failed: Option<String>,
    runtime: Option<tokio::runtime::Handle>,
}

impl Work {
    /// Processes the pending jobs. Returns false once the log is closed.
    fn serve(&mut self) -> bool {
        #[cfg(test)]
        let clock_holds;
        let (jobs, committed) = {
            let mut queue = self.shared.lock();
            while queue.jobs.is_empty() && !queue.is_closing {
                queue = self.shared.wake.wait(queue).unwrap_or_else(PoisonError::into_inner);
            }
            #[cfg(test)]
            if queue.is_disk_failing {
                self.failed.get_or_insert_with(|| "simulated disk failure".to_owned());
            }
            #[cfg(test)]
            {
                clock_holds = std::mem::take(&mut queue.clock_holds);
            }
            if queue.jobs.is_empty() && queue.committed.is_none() {
                return false;
            }
            (std::mem::take(&mut queue.jobs), queue.committed.take())
        };
        self.attempt(|work| work.write(&jobs, committed));
        self.attempt(Self::sync);
        self.answer(jobs);
        if self.failed.is_none()
            && let (Some(job), Some(runtime)) = (self.log.spare_job(), &self.runtime)
        {
            runtime.spawn_blocking(job);
        }
        #[cfg(test)]
        drop(clock_holds);
        true
    }

    /// Like `serve`, but with simulated disk latency during which the node may crash.
    async fn serve_simulated(&mut self) -> bool {
        self.shared.task_wake.notified().await;
        loop {
            let (jobs, committed) = {
                let mut queue = self.shared.lock();
                if queue.jobs.is_empty() {
                    // As in `serve`, a commit marker waits for the next job.
                    return !queue.is_closing;
                }
                (std::mem::take(&mut queue.jobs), queue.committed.take())
            };
            self.attempt(|work| work.write(&jobs, committed));
            tokio::time::sleep(crate::base::simulated::sync_time()).await;
            self.attempt(Self::sync);
            self.answer(jobs);
        }
    }

    /// Runs `step`, unless an earlier one has failed.
    fn attempt(&mut self, step: impl FnOnce(&mut Self) -> Result<(), String>) {
        if self.failed.is_none()
            && let Err(reason) = step(self)
        {
            tracing::error!(error = %reason, "could not write this node's log; stopping the node");
            self.failed = Some(reason);
        }
    }

    fn write(&mut self, jobs: &[Job], committed: Option<LogId>) -> Result<(), String> {
        self.batch.clear();
        let start = self.log.tail() + 1;
        let (mut next, positions) = (start, &mut self.positions);
        let mut add = |record: Record| {
            let position = next;
            next += 1;
            match &record {
                Record::Entry(entry) => positions.push_back((entry.log_id.index, position)),
                Record::Truncate(index) => positions.retain(|(kept, _)| kept < index),
                Record::Purge { purged, .. } => positions.retain(|(kept, _)| *kept > purged.index),
                _ => {}
            }
            let pushed = self.batch.push(position, |bytes| record.write(start, bytes));
            pushed.map(drop).map_err(|error| error.to_string())
        };
        for job in jobs {
            match job {
                Job::Entries(entries, ..) => {
                    entries.iter().try_for_each(|entry| add(Record::Entry(entry.clone())))?;
                }
                Job::Vote(..)
                    if crate::base::simulated::has(
                        crate::base::simulated::Flaw::VoteNotWritten,
                    ) => {}
                Job::Vote(vote, _) => add(Record::Vote(*vote))?,
                Job::Truncate(index) => add(Record::Truncate(*index))?,
                &Job::Purge { purged, vote, committed } => {
                    add(Record::Purge { purged, vote, committed })?;
                }
            }
        }
        // A commit marker must follow its entries.
        if let Some(id) = committed {
            add(Record::Committed(id))?;
        }
        self.log.append(&self.batch).map_err(|error| error.to_string())?;
        failpoint::hit("raft_log", "written");
        Ok(())
    }

    fn sync(&mut self) -> Result<(), String> {
        self.log.sync().map_err(|error| error.to_string())?;
        failpoint::hit("raft_log", "synced");
        Ok(())
    }

    fn answer(&mut self, jobs: Vec<Job>) {
        let outcome = || self.failed.clone().map_or(Ok(()), |reason| Err(io::Error::other(reason)));
        let mut purges = false;
        for job in jobs {
            match job {
                Job::Entries(_, flushed, _permit) => flushed.io_completed(outcome()),
                Job::Vote(_, reply) => drop(reply.send(outcome())),
                Job::Truncate(_) => {}
                Job::Purge { .. } => purges = outcome().is_ok(),
            }
        }
        if purges {
            self.remove_obsolete();
        }
    }

    fn remove_obsolete(&mut self) {
        let first = self.positions.front().map_or(self.log.tail(), |(_, position)| *position);
        if let Err(error) = self.log.remove_through(first - 1) {
            // They only waste space, and the next purge retries.
            tracing::warn!(%error, "could not delete obsolete Raft log segments");
        }
    }
}
