//! The file store's group committer: a single thread that handles requests and syncs once per
//! batch.
//!
//! Worker threads stage the contents beforehand (see `mod.rs`). A batch consists of all queued
//! requests. Holding the root lock, the committer reads the entries of other processes, handles
//! prepares, commits and aborts in order, and appends their entries to the log in one write.
//!
//! # What each sync covers
//!
//! 1. Each content is synced by the thread that staged it. A transaction's last content is synced
//!    while the committer is already handling the request.
//! 2. The log is synced once for all votes, decisions and aborts in the batch.
//! 3. The staging folder is synced to make the names of the contents durable. On a slow disk this
//!    runs concurrently with the log sync. Votes are sent once these three steps are done. A
//!    transaction that never voted is aborted, so its contents are not needed.
//! 4. A multi-file transaction is moved into place only after its decision is durable, so that a
//!    power failure cannot leave a partial commit. A single rename is atomic, so a single file is
//!    moved as soon as its decision is appended, and the log is then synced together with the
//!    folders. If that decision is lost, the transaction is still prepared and its commit is
//!    redelivered. Each changed folder is synced once, and then the commits are acknowledged.
//! 5. The "moved into place" entry is not synced. If a power failure loses it, the files are moved
//!    again. That is harmless, because the entry of any later transaction on the same key comes
//!    after it in the log, and a step on the key syncs the log first.
//!
//! Invariants: the root lock is held from a decision until its files are in place. A process that
//! takes the lock and finds an unfinished decision therefore completes it (the other process died
//! or hit an error). No process sees a partial commit, unless the files cannot be moved. A response
//! is only sent once the state it reports is durable.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::{Duration, Instant};

use super::disk::sync_folder;
use super::entry::{Entry, Manifest};
use super::fence::FenceLog;
use super::ledger::TransactionState;
use super::log::Log;
use super::plan;
use super::queue_for;
use super::root_lock::RootLock;
use super::staging::{MovedFiles, StagingArea};
use super::step_rows::Barrier;
use super::takeover;
use crate::base::failpoint;
use crate::base::reply::{Lost, Reply};
use crate::base::sync::lock;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::step::StepAnswer;
use crate::participants::key_value::read_operations;
use crate::participants::worker::Workers;
use crate::participants::{
    ExecuteCall, ParticipantError, PrepareCall, StoreReply, barrier, committed_before_abort,
};

/// If a sync takes longer than this, a second thread is woken to run syncs concurrently. Tests
/// exercise both paths.
const SYNC_SLOW: Duration = if cfg!(test) { Duration::ZERO } else { Duration::from_micros(300) };

/// The staged content paths of a transaction, indexed by effect.
pub(super) type Staged = Vec<Option<String>>;

/// A request to the committer.
pub(super) enum Request {
    Prepare { call: PrepareCall, staged: Staged, reply: Reply<Vote> },
    Commit { id: CoordinationId, reply: Reply<Acknowledgement> },
    Abort { id: CoordinationId, reply: Reply<Acknowledgement> },
    Step { call: ExecuteCall, reply: Reply<StepAnswer> },
    List { reply: StoreReply<Vec<CoordinationId>> },
    FindMarker { id: CoordinationId, reply: StoreReply<bool> },
    Forget { ids: Vec<CoordinationId> },
    Purge { reply: StoreReply<()> },
}

/// The store's state while it is attached to a service.
pub(super) struct GroupCommitter {
    pub(super) area: StagingArea,
    pub(super) barrier: Barrier,
    pub(super) fences: FenceLog,
    /// Held while a batch runs. After a panic in the middle of one, the log is reread.
    pub(super) log: Mutex<Log>,
    pub(super) queue: Mutex<Vec<Request>>,
    /// Threads for work that does not need the lock.
    pub(super) workers: Arc<Workers>,
    /// The thread that runs batches.
    pub(super) commit_thread: Arc<Workers>,
    /// The thread that syncs folders while the commit thread syncs the log.
    pub(super) sync_thread: Arc<Workers>,
    /// Whether the last sync of the log was slow.
    pub(super) is_disk_slow: AtomicBool,
    /// Set when the store is closing, to stop further staging.
    pub(super) is_closed: AtomicBool,
}

/// The requests in a batch whose responses are waiting for the log sync.
#[derive(Default)]
struct Batch {
    votes: Vec<Reply<Vote>>,
    commits: Vec<(Arc<Manifest>, Reply<Acknowledgement>)>,
    aborts: Vec<(Arc<Manifest>, Reply<Acknowledgement>)>,
}

impl Batch {
    /// Whether the batch contains only single-file commits, which need no sync before the rename.
    fn has_only_single_files(&self) -> bool {
        let is_single = |(manifest, _): &(Arc<Manifest>, _)| manifest.effects.len() == 1;
        self.votes.is_empty() && self.aborts.is_empty() && self.commits.iter().all(is_single)
    }
}

/// How durable the decisions are when their files are moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decisions {
    Appended,
    Synced,
}

type DeferredResponses = Vec<Box<dyn FnOnce()>>;

/// A batch that is waiting for the commit thread. If it is dropped without running, for example
/// because no thread could be started, it fails all queued requests. They would otherwise wait
/// forever, because only the first request in an empty queue schedules a batch.
struct ScheduledBatch(Option<Arc<GroupCommitter>>);

impl ScheduledBatch {
    fn run(mut self) {
        if let Some(committer) = self.0.take() {
            committer.run_batch();
        }
    }
}

impl Drop for ScheduledBatch {
    fn drop(&mut self) {
        let Some(committer) = self.0.take() else { return };
        let root = committer.area.root.display();
        let what = format!("{root}: could not start a thread for this store; try again");
        let requests = std::mem::take(&mut *lock(&committer.queue));
        for request in requests {
            request.fail(&what);
        }
    }
}

/// Defers a response until the root lock is released, because the caller may stop this process as
/// soon as it has the response.
fn defer_response<T: Lost + Send + 'static>(
    answers: &mut DeferredResponses,
    reply: Reply<T>,
    answer: T,
) {
    answers.push(Box::new(move || reply.send(answer)));
}

fn sync_folders(folders: &[PathBuf]) -> io::Result<()> {
    folders.iter().try_for_each(|folder| sync_folder(folder))
}

impl GroupCommitter {
    /// Queues a request for the next batch.
    pub(super) fn submit(self: &Arc<Self>, request: Request) {
        let is_first = {
            let mut queue = lock(&self.queue);
            queue.push(request);
            queue.len() == 1
        };
        // The queue must be unlocked here, because a batch that cannot run drains it inline.
        if is_first {
            let batch = ScheduledBatch(Some(Arc::clone(self)));
            self.commit_thread.run(0, move || batch.run());
        }
    }

    /// Handles all queued requests.
    fn run_batch(self: &Arc<Self>) {
        let requests = std::mem::take(&mut *lock(&self.queue));
        let mut log = lock(&self.log);
        let mut answers = DeferredResponses::new();
        match self.lock(&mut log) {
            Ok(guard) => {
                let mut batch = Batch::default();
                for request in requests {
                    self.handle(&guard, &mut log, request, (&mut batch, &mut answers));
                }
                self.finish(&guard, &mut log, batch, &mut answers);
                self.unlock(guard, &mut log);
            }
            Err(error) => {
                let what = format!("{}: {error}", self.area.root.display());
                for request in requests {
                    request.fail(&what);
                }
            }
        }
        drop(log);
        for answer in answers {
            answer();
        }
    }

    /// Recovers the state left by earlier processes.
    pub(super) fn recover(&self) -> io::Result<()> {
        let mut log = lock(&self.log);
        let guard = self.area.lock()?;
        guard.keep()?;
        log.catch_up(&guard)?;
        self.unlock(guard, &mut log);
        let guard = self.lock(&mut log)?;
        guard.keep()?;
        self.area.sweep(&guard, log.ledger()?.open())?;
        takeover::sweep(&guard, &self.area.root, log.ledger()?.holds().iter())?;
        self.unlock(guard, &mut log);
        Ok(())
    }

    /// Releases the log's lock before the root lock, because the next holder of the root lock waits
    /// for the log's lock.
    fn unlock(&self, guard: RootLock, log: &mut Log) {
        if let Some(job) = log.unlock() {
            self.workers.run(0, job);
        }
        drop(guard);
    }

    /// Locks the root, reads the entries of other processes, and completes the work of dead ones.
    pub(super) fn lock(&self, log: &mut Log) -> io::Result<RootLock> {
        loop {
            let guard = self.area.lock()?;
            let caught_up = self.catch_up(&guard, log);
            if caught_up.is_ok() {
                return Ok(guard);
            }
            // This also releases the log's lock.
            log.reset();
            // If the check fails, this process was stopped and another one took over, so retry.
            if guard.check().is_ok() {
                return caught_up.map(|()| guard);
            }
        }
    }

    fn catch_up(&self, guard: &RootLock, log: &mut Log) -> io::Result<()> {
        log.catch_up(guard)?;
        // Make sure that this process still held the lock while it was reading.
        guard.check()?;
        self.release_holds(log)?;
        self.barrier.finish(guard, &self.area)?;
        let decided = log.ledger()?.decided();
        if !decided.is_empty() {
            // The process that wrote the decision may have died before syncing it.
            log.sync()?;
            // A transaction whose files cannot be moved keeps its keys. The next commit attempt
            // reports the error.
            self.move_into_place(guard, log, &decided, Decisions::Synced);
        }
        Ok(())
    }

    /// Releases the keys that were held for a stopped process, once it can no longer delete them.
    fn release_holds(&self, log: &mut Log) -> io::Result<()> {
        let (root, holds) = (&self.area.root, log.ledger()?.holds().iter());
        let over: Vec<_> =
            holds.filter(|name| takeover::is_released(root, name)).cloned().collect();
        for name in &over {
            takeover::remove(root, name);
        }
        log.write_for(over, |names| Entry::Aborted { names });
        Ok(())
    }

    fn handle(
        self: &Arc<Self>,
        guard: &RootLock,
        log: &mut Log,
        request: Request,
        (batch, answers): (&mut Batch, &mut DeferredResponses),
    ) {
        match request {
            Request::Prepare { call, staged, reply } => {
                match self.prepare(guard, log, &call, &staged) {
                    Ok(Vote::Commit) => batch.votes.push(reply),
                    refused => {
                        let (committer, number) = (Arc::clone(self), queue_for(call.id().as_str()));
                        let discard = move || {
                            committer.area.discard(&staged);
                            reply.send(refused.unwrap_or_else(|reason| Vote::Abort { reason }));
                        };
                        let workers = Arc::clone(&self.workers);
                        answers.push(Box::new(move || workers.run(number, discard)));
                    }
                }
            }
            Request::Commit { id, reply } => match self.state(log, &id) {
                Ok(TransactionState::Prepared(manifest)) => {
                    failpoint::hit("store_commit", self.area.store_name());
                    log.write(Entry::Decided { names: vec![manifest.name.clone()] });
                    batch.commits.push((manifest, reply));
                }
                Ok(TransactionState::Decided(manifest)) => batch.commits.push((manifest, reply)),
                Ok(TransactionState::Committed) => {
                    defer_response(answers, reply, Acknowledgement::Done);
                }
                Ok(TransactionState::None) => {
                    defer_response(answers, reply, Acknowledgement::NeverPrepared);
                }
                Err(error) => defer_response(answers, reply, self.unknown(&error)),
            },
            Request::Abort { id, reply } => match self.state(log, &id) {
                Ok(TransactionState::Prepared(manifest)) => {
                    failpoint::hit("store_abort", self.area.store_name());
                    log.write(Entry::Aborted { names: vec![manifest.name.clone()] });
                    batch.aborts.push((manifest, reply));
                }
                Ok(TransactionState::None) => defer_response(answers, reply, Acknowledgement::Done),
                Ok(TransactionState::Decided(_)) => {
                    let message = format!("the transaction '{id}' is already being committed");
                    defer_response(answers, reply, Acknowledgement::Failed { message });
                }
                Ok(TransactionState::Committed) => {
                    defer_response(answers, reply, committed_before_abort(&id));
                }
                Err(error) => defer_response(answers, reply, self.unknown(&error)),
            },
            Request::Step { call, reply } => {
                self.finish(guard, log, std::mem::take(batch), answers);
                let answer = self.step(guard, log, &call);
                defer_response(answers, reply, answer);
            }
            Request::List { reply } => defer_response(answers, reply, self.list(log)),
            Request::FindMarker { id, reply } => {
                let found = self.state(log, &id).map(|state| {
                    matches!(state, TransactionState::Decided(_) | TransactionState::Committed)
                });
                let explain = |error: io::Error| ParticipantError::new(error.to_string());
                defer_response(answers, reply, found.map_err(explain));
            }
            Request::Purge { reply } => {
                self.finish(guard, log, std::mem::take(batch), answers);
                let purged = guard.check().and_then(|()| log.purge()).and_then(|()| guard.check());
                let explain = |error: io::Error| ParticipantError::new(error.to_string());
                defer_response(answers, reply, purged.map_err(explain));
            }
            Request::Forget { ids } => {
                failpoint::hit("store_forget", self.area.store_name());
                // No sync is needed, because a stale marker is harmless.
                let names = ids.iter().map(|id| self.area.name_of(id)).collect();
                log.write_for(names, |names| Entry::Forgotten { names });
            }
        }
    }

    pub(super) fn state(&self, log: &Log, id: &CoordinationId) -> io::Result<TransactionState> {
        Ok(log.ledger()?.state(&self.area.name_of(id)))
    }

    fn list(&self, log: &Log) -> Result<Vec<CoordinationId>, ParticipantError> {
        let explain = |what: String| ParticipantError::new(what);
        let ledger = log.ledger().map_err(|error| explain(error.to_string()))?;
        let own = ledger.open().filter(|manifest| self.area.is_own(&manifest.name));
        let ids = own.map(|manifest| CoordinationId::new(&manifest.name.transaction));
        ids.collect::<Result<_, _>>().map_err(|error| explain(error.to_string()))
    }

    /// Validates a prepare, and adds its entry to the log if the transaction can commit.
    fn prepare(
        &self,
        guard: &RootLock,
        log: &mut Log,
        call: &PrepareCall,
        staged: &Staged,
    ) -> Result<Vote, Explanation> {
        let operations = read_operations(call)?;
        let explain = |error: io::Error| {
            Explanation::new(format!("{}: {error}", self.area.root.display()), FailureKind::Outage)
        };
        let state = match self.state(log, call.id()) {
            Ok(state) => state,
            Err(error) => return Ok(Vote::Unknown { reason: explain(error) }),
        };
        match state {
            TransactionState::None => {}
            TransactionState::Prepared(_) | TransactionState::Decided(_) => {
                return Ok(call.already_prepared());
            }
            TransactionState::Committed => return Ok(call.committed_before()),
        }
        let raised = self.fences.check(guard, &call.fences).map_err(Explanation::conflict)?;
        let free =
            log.ledger().map_err(explain)?.check_free(&self.area.root, &operations, &call.fences);
        free.map_err(Explanation::conflict)?;
        // The checks already passed once, but without the lock.
        let plan = plan::plan(&self.area.root, &operations, Some(call))?;
        self.fences.remember(guard, raised).map_err(explain)?;
        if plan.effects.is_empty() {
            guard.check().map_err(explain)?;
            return Ok(Vote::ReadOnly);
        }
        let contents = if self.area.has_all(staged) {
            staged.clone()
        } else {
            self.area.stage(&plan.contents).map_err(explain)?
        };
        let mut keys: Vec<String> = operations.iter().map(|one| one.key.to_owned()).collect();
        keys.sort_unstable();
        keys.dedup();
        let (name, fences) = (self.area.name_of(call.id()), call.fences.to_vec());
        log.write(Entry::Prepared(Manifest {
            name,
            effects: plan.effects,
            contents,
            keys,
            fences,
        }));
        Ok(Vote::Commit)
    }

    /// Syncs the log, moves files into place, and responds.
    fn finish(
        self: &Arc<Self>,
        guard: &RootLock,
        log: &mut Log,
        batch: Batch,
        answers: &mut DeferredResponses,
    ) {
        let (decisions, synced) = if batch.has_only_single_files() {
            (Decisions::Appended, log.append())
        } else {
            (Decisions::Synced, self.sync_batch(log, batch.votes.len()))
        };
        let Batch { votes, commits, aborts } = batch;
        // If another process has taken over, it may or may not have read these entries.
        let counted = synced.and_then(|()| guard.check().inspect_err(|_| log.leave()));
        if let Err(error) = counted {
            let what = format!("{}: {error}", self.area.root.display());
            for reply in votes {
                reply.send(Vote::Unknown { reason: what.clone().into() });
            }
            for (_, reply) in commits.into_iter().chain(aborts) {
                reply.send(Acknowledgement::Unknown { message: what.clone() });
            }
            return;
        }
        self.hit_failpoints("store_staged", votes.len());
        let vote = || votes.into_iter().for_each(|reply| reply.send(Vote::Commit));
        if commits.is_empty() {
            answers.push(Box::new(vote));
        } else {
            vote();
            let (manifests, replies): (Vec<_>, Vec<_>) = commits.into_iter().unzip();
            let moved = self.move_into_place(guard, log, &manifests, decisions);
            answers.push(Box::new(move || {
                replies.into_iter().zip(moved).for_each(|(reply, moved)| reply.send(moved));
            }));
        }
        for (manifest, reply) in aborts {
            let (committer, workers) = (Arc::clone(self), Arc::clone(&self.workers));
            let number = queue_for(&manifest.name.transaction);
            let discard = move || {
                failpoint::hit("store_discard", committer.area.store_name());
                committer.area.discard(&manifest.contents);
                failpoint::hit("store_aborted", committer.area.store_name());
                reply.send(Acknowledgement::Done);
            };
            answers.push(Box::new(move || workers.run(number, discard)));
        }
    }

    /// Hits a failpoint once per transaction, so that tests can kill the process there.
    fn hit_failpoints(&self, point: &str, transactions: usize) {
        for _ in 0..transactions {
            failpoint::hit(point, self.area.store_name());
        }
    }

    /// Syncs the log, and the staging folder if there are votes.
    fn sync_batch(&self, log: &mut Log, votes: usize) -> io::Result<()> {
        self.hit_failpoints("store_unmarked", votes);
        log.append()?;
        if votes == 0 { log.sync() } else { self.sync_log_and(log, &[self.area.staged()]) }
    }

    /// Syncs the log and these folders.
    fn sync_log_and(&self, log: &mut Log, folders: &[PathBuf]) -> io::Result<()> {
        let (sender, synced) = mpsc::channel();
        if self.is_disk_slow.load(Ordering::Relaxed) {
            // The disk can complete two concurrent syncs in the time of one.
            let folders = folders.to_vec();
            self.sync_thread.run(0, move || drop(sender.send(sync_folders(&folders))));
        } else {
            drop(sender);
        }
        let began = Instant::now();
        let logged = log.sync();
        self.is_disk_slow.store(began.elapsed() > SYNC_SLOW, Ordering::Relaxed);
        // Nothing is received if the concurrent sync was skipped or its thread could not start.
        let named = synced.recv().unwrap_or_else(|_| sync_folders(folders));
        logged.and(named)
    }

    /// Moves the files of decided transactions into place, and returns a response for each.
    fn move_into_place(
        &self,
        guard: &RootLock,
        log: &mut Log,
        decided: &[Arc<Manifest>],
        decisions: Decisions,
    ) -> Vec<Acknowledgement> {
        let mut moved = MovedFiles::default();
        self.hit_failpoints("store_marked", decided.len());
        let mut placed: Vec<io::Result<()>> = Vec::with_capacity(decided.len());
        for manifest in decided {
            placed.push(self.area.move_files(guard, manifest, &mut moved));
        }
        let touched: Vec<PathBuf> = moved.touched.iter().cloned().collect();
        let synced = match decisions {
            Decisions::Appended => self.sync_log_and(log, &touched),
            Decisions::Synced => sync_folders(&touched),
        };
        // A close can block on the device.
        for file in moved.replaced {
            self.workers.run_unordered(move || drop(file));
        }
        if let Err(error) = synced {
            return decided.iter().map(|_| self.unknown(&error)).collect();
        }
        self.hit_failpoints("store_renamed", decided.len());
        let ended = decided.iter().zip(&placed).filter(|(_, placed)| placed.is_ok());
        let names = ended.map(|(manifest, _)| manifest.name.clone()).collect();
        log.write_for(names, |names| Entry::Committed { names });
        // An error is harmless: the decision is durable, and without this entry the files are just
        // moved again.
        let _ = log.append();
        self.hit_failpoints("store_committed", decided.len());
        let answer = |(manifest, placed): (&Arc<Manifest>, io::Result<()>)| match placed {
            Ok(()) => Acknowledgement::Done,
            Err(error) => Acknowledgement::Unknown {
                message: format!(
                    "could not move the files of transaction '{}' into place under {}: \
                     {error}; fix the cause, and the commit will be retried",
                    manifest.name.transaction,
                    self.area.root.display()
                ),
            },
        };
        decided.iter().zip(placed).map(answer).collect()
    }

    fn unknown(&self, error: &io::Error) -> Acknowledgement {
        Acknowledgement::Unknown { message: format!("{}: {error}", self.area.root.display()) }
    }
}

impl Request {
    /// Responds that the request was not carried out, because the store is out of service.
    pub(super) fn fail(self, what: &str) {
        let message = what.to_owned();
        match self {
            // The staged contents are removed on the next startup.
            Self::Prepare { reply, .. } => reply.send(Vote::Unreachable { reason: message.into() }),
            Self::Commit { reply, .. } | Self::Abort { reply, .. } => {
                reply.send(Acknowledgement::Unknown { message });
            }
            Self::Step { reply, .. } => reply.send(barrier::away(message)),
            Self::List { reply } => reply.send(Err(ParticipantError::new(message))),
            Self::Purge { reply } => reply.send(Err(ParticipantError::new(message))),
            Self::FindMarker { reply, .. } => reply.send(Err(ParticipantError::new(message))),
            Self::Forget { .. } => {}
        }
    }
}
