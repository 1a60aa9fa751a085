//! The writer of a SQLite file: a single thread that prepares, commits and aborts for a store.
//!
//! Invariants:
//! - The writer lock is held for exactly as long as a transaction is held, starting before its row
//!   is staged.
//! - Nothing else is written while there is a staged row that this thread does not hold.
//! - Commits and aborts take priority over new prepares, which are first come, first served.
//! - The file's write lock is periodically yielded to other programs (see `fair_share`).
//! - A staged transaction that was recovered at startup is only held until another store wants to
//!   finish it, because the journal may have assigned its coordination to another process.
//! - The data, the marker and the deletion of the staged row are one SQLite transaction.

use std::collections::VecDeque;
use std::mem;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use rusqlite::{Connection, ErrorCode};

use super::MOVED;
use super::fair_share::{FairShare, OtherPrograms};
use super::fence;
use super::foreign_keys;
use super::lock::WriterLock;
use super::queue::{Interrupter, Job, QueuedJob, Request};
use super::schema::{self as schema, Owner};
use super::statement::{self as statement, Statement, WorkError};
use crate::base::failpoint;
use crate::base::reply::{Lost, Reply};
use crate::db::sqlite as database;
use crate::model::failure::{Explanation, FailureKind};
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Acknowledgement, Decision, Vote};
use crate::model::time::Timestamp;
use crate::participants::markers::Attempt;
use crate::participants::{ParticipantError, PrepareCall, committed_before_abort};

/// How often to retry the writer lock while another store holds it.
const POLL: Duration = Duration::from_millis(2);
/// How often the holder of a recovered transaction checks whether another store wants to finish it.
const YIELD_CHECK: Duration = Duration::from_millis(50);
/// How long SQLite waits for other programs that are writing.
pub(super) const BUSY: Duration = Duration::from_millis(100);
/// How long SQLite waits while our staged row is blocking all other stores.
const STAGED_BUSY: Duration = Duration::from_secs(5);
/// How long marker deletions wait to piggyback on a commit before they get a separate one.
const FORGET_WAIT: Duration = Duration::from_secs(1);
/// The maximum number of markers that one commit deletes.
pub(super) const FORGET_MAX: usize = 256;

/// The transaction that is open on the connection.
pub(super) struct HeldTransaction {
    pub(super) id: CoordinationId,
    pub(super) is_recovered: bool,
}

/// The state of the writer thread.
pub(super) struct Writer {
    pub(super) connection: Connection,
    pub(super) lock: WriterLock,
    pub(super) owner: Owner,
    pub(super) path: PathBuf,
    /// Whether the file's outbox is being served, which uses another connection that writes.
    pub(super) has_outbox: bool,
    /// Whether foreign keys are enforced for this file, and whether they currently are on the
    /// connection.
    foreign_keys: bool,
    is_enforcing: bool,
    interrupter: Arc<Interrupter>,
    fair_share: FairShare,
    pub(super) held: Option<HeldTransaction>,
    waiting: VecDeque<QueuedJob>,
    pub(super) forgotten: Vec<CoordinationId>,
    /// When `forgotten` gets a separate commit.
    forget_at: Option<Instant>,
    /// Why the last attempt had to wait, if the state of the file does not show it.
    blocker: Option<String>,
    /// The number of steps since the barrier rows were last purged.
    pub(super) steps: u32,
}

impl Writer {
    pub(super) fn new(
        connection: Connection,
        lock: WriterLock,
        owner: Owner,
        path: PathBuf,
        foreign_keys: bool,
        interrupter: Arc<Interrupter>,
    ) -> Self {
        Self {
            connection,
            lock,
            owner,
            path,
            has_outbox: false,
            foreign_keys,
            is_enforcing: foreign_keys,
            interrupter,
            fair_share: FairShare::default(),
            held: None,
            waiting: VecDeque::new(),
            forgotten: Vec::new(),
            forget_at: None,
            blocker: None,
            steps: 0,
        }
    }

    /// Reapplies and holds a transaction that a dead process had prepared. If that is not currently
    /// possible, the row stays staged, and a later commit reports the error.
    pub(super) fn recover(&mut self) -> Result<(), String> {
        if !self.lock.try_take().map_err(|error| error.to_string())? {
            return Ok(());
        }
        let row = schema::any_staged(&self.connection).map_err(|error| error.to_string())?;
        if let Some(row) = row.filter(|row| row.is_of(&self.owner)) {
            let id = CoordinationId::new(&row.transaction).map_err(|error| error.to_string())?;
            if let Err(ReapplyError::Final(message) | ReapplyError::Retryable(message)) =
                self.reapply(&id)
            {
                tracing::warn!(
                    %id,
                    message,
                    "could not reapply a transaction that an exited process had prepared; it \
                     remains staged"
                );
            }
        }
        if self.held.is_none() {
            self.purge_at_start();
            self.purge_aborts();
        }
        self.release_if_free();
        Ok(())
    }

    /// Handles requests until the store is closed.
    pub(super) fn run(mut self, requests: &Receiver<Request>) {
        loop {
            let next = match self.next_timeout() {
                None => requests.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(timeout) => requests.recv_timeout(timeout),
            };
            match next {
                Ok(request) => {
                    // Drain the channel first, so that an abort can overtake its queued prepare.
                    for request in std::iter::once(request).chain(requests.try_iter()) {
                        if !self.handle(request) {
                            return self.stop();
                        }
                    }
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return self.stop(),
            }
            self.yield_recovered();
            self.expire();
            self.advance();
            self.forget_when_idle();
        }
    }

    /// How long to wait for the next request, or `None` to wait indefinitely.
    fn next_timeout(&self) -> Option<Duration> {
        let now = Instant::now();
        let first = self.waiting.iter().map(|waiting| waiting.deadline).min();
        let until_first = first.map(|deadline| deadline.saturating_duration_since(now));
        match &self.held {
            None if !self.waiting.is_empty() => {
                let next_try = self.fair_share.pause_left(now).unwrap_or(POLL);
                until_first.map(|left| left.min(next_try))
            }
            Some(held) if held.is_recovered => {
                Some(until_first.unwrap_or(YIELD_CHECK).min(YIELD_CHECK))
            }
            None => self.forget_at.map(|at| at.saturating_duration_since(now)),
            Some(_) => until_first,
        }
    }

    /// Handles one request. Returns false if the thread should stop.
    fn handle(&mut self, request: Request) -> bool {
        match request {
            Request::Job(queued) => self.accept(queued),
            Request::ReadRow { id, reply } => reply.send(self.row(&id)),
            Request::List(reply) => reply.send(self.list()),
            Request::ReadMarkers(which, reply) => reply.send(self.read_markers(&which)),
            Request::Forget(ids) => self.forgotten.extend(ids),
            Request::Stop => return false,
        }
        true
    }

    /// Queues a job, unless it can be answered without the writer lock.
    fn accept(&mut self, mut queued: QueuedJob) {
        if let Some(call) = queued.job.work() {
            match statement::read_statements(call) {
                Ok(statements) => queued.statements = statements,
                Err(reason) => return queued.refuse(FailureKind::Rejected, &reason),
            }
        }
        if let Job::Forbid { id, .. } | Job::Deliver { id, decision: Decision::Abort, .. } =
            &queued.job
        {
            let reason = format!("the transaction '{id}' was aborted while it was queued");
            self.drop_queued(id, &reason);
        }
        let is_held = |id: &CoordinationId| self.held.as_ref().is_some_and(|held| held.id == *id);
        let is_queued = |id: &CoordinationId| self.waiting.iter().any(|it| it.prepares(id));
        match queued.job {
            Job::Prepare { reply, .. } if queued.statements.is_empty() => {
                reply.send(Vote::ReadOnly);
            }
            Job::Prepare { call, reply } if is_held(call.id()) || is_queued(call.id()) => {
                reply.send(call.already_prepared());
            }
            Job::Deliver { id, decision, attempt, reply } if is_held(&id) => match decision {
                Decision::Commit => reply.send(self.commit_held(&id, attempt)),
                Decision::Abort => reply.send(self.abort_held(&id)),
            },
            Job::Deliver { id, decision, attempt, reply } => {
                let Some(reply) = answer(reply, self.unless_staged(&id, decision)) else { return };
                let job = Job::Deliver { id, decision, attempt, reply };
                self.waiting.push_front(QueuedJob { job, ..queued });
            }
            Job::Forbid { .. } => self.waiting.push_front(queued),
            _ => self.waiting.push_back(queued),
        }
    }

    /// The response to a decision, or `None` if its transaction is staged.
    fn unless_staged(&self, id: &CoordinationId, decision: Decision) -> Option<Acknowledgement> {
        let found = self.is_applied(id).and_then(|is_applied| Ok((is_applied, self.staged(id)?)));
        Some(match (found, decision) {
            (Err(error), _) => Acknowledgement::Unknown { message: self.describe(&error) },
            (Ok((false, Some(_))), _) => return None,
            (Ok((false, None)), Decision::Commit) => Acknowledgement::NeverPrepared,
            (Ok((true, _)), Decision::Abort) => committed_before_abort(id),
            (Ok(_), _) => Acknowledgement::Done,
        })
    }

    /// Rejects the queued prepare of a transaction, if there is one.
    fn drop_queued(&mut self, id: &CoordinationId, reason: &str) {
        let index = self.waiting.iter().position(|waiting| waiting.prepares(id));
        if let Some(waiting) = index.and_then(|index| self.waiting.remove(index)) {
            waiting.refuse(FailureKind::Interrupted, reason);
        }
    }

    fn list(&self) -> Result<Vec<CoordinationId>, ParticipantError> {
        let ids =
            self.staged_ids().map_err(|error| ParticipantError::new(self.describe(&error)))?;
        // Skip rows with an invalid id, which we cannot have written.
        Ok(ids.iter().filter_map(|id| CoordinationId::new(id).ok()).collect())
    }

    /// Runs queued jobs for as long as the writer lock is available.
    fn advance(&mut self) {
        self.blocker = None;
        while self.held.is_none() && !self.waiting.is_empty() {
            let wants_to_end = self.has_queued_decision();
            if !wants_to_end && self.must_pause() {
                self.blocker = Some("the store is pausing to let other programs write".to_owned());
                return;
            }
            match self.lock.try_take() {
                Ok(true) => self.fair_share.taken(Instant::now()),
                Ok(false) => {
                    self.lock.set_wanted(wants_to_end);
                    return self.reject_second_store();
                }
                Err(error) => {
                    self.blocker = Some(format!("cannot lock the lock file: {error}"));
                    return;
                }
            }
            self.lock.set_wanted(false);
            let Some(waiting) = self.waiting.pop_front() else { break };
            let unfinished = self.run_job(waiting);
            self.release_if_free();
            if let Some(waiting) = unfinished {
                return self.waiting.push_front(waiting);
            }
        }
    }

    fn has_queued_decision(&self) -> bool {
        self.waiting.iter().any(|it| matches!(it.job, Job::Deliver { .. }))
    }

    /// Rejects a transaction that another store has prepared in this file, as it would deadlock.
    fn reject_second_store(&mut self) {
        // After an error, the request waits until the next attempt.
        let Ok(Some(row)) = schema::any_staged(&self.connection) else { return };
        let is_sibling = row.cluster == self.owner.cluster.as_str() && !row.is_of(&self.owner);
        let Some(id) = CoordinationId::new(&row.transaction).ok().filter(|_| is_sibling) else {
            return;
        };
        let (first, second, path) = (&row.store, &self.owner.store, self.path.display());
        let reason = format!(
            "the stores '{first}' and '{second}' use the same file, {path}, so one transaction \
             cannot use both; send all of its statements to one of them"
        );
        self.drop_queued(&id, &reason);
    }

    /// Rejects writes to a file that was removed or replaced.
    fn check_file(&self) -> Result<(), String> {
        if !database::has_moved(&self.connection) {
            return Ok(());
        }
        Err(format!("{} {MOVED}", self.path.display()))
    }

    /// Whether the file's write lock must currently be left to other programs.
    fn must_pause(&mut self) -> bool {
        let (connection, path) = (&self.connection, &self.path);
        let others = || OtherPrograms {
            data_version: connection.query_row("PRAGMA data_version", [], |row| row.get(0)).ok(),
            are_connected: self.has_outbox || database::is_shared(path),
        };
        self.fair_share.must_pause(Instant::now(), others)
    }

    /// Runs one job, or returns it if it must keep waiting.
    fn run_job(&mut self, waiting: QueuedJob) -> Option<QueuedJob> {
        if let Err(why) = self.check_file() {
            waiting.refuse(FailureKind::Outage, &why);
            return None;
        }
        let QueuedJob { job, deadline, statements } = waiting;
        let job = match job {
            Job::Prepare { call, reply } => {
                let reply = answer(reply, self.prepare(&call, &statements))?;
                Job::Prepare { call, reply }
            }
            Job::Execute { call, reply } => {
                let reply = answer(reply, self.step(&call))?;
                Job::Execute { call, reply }
            }
            Job::RaiseFloor { floor, reply } => {
                let reply = answer(reply, self.raise_floor(&floor))?;
                Job::RaiseFloor { floor, reply }
            }
            Job::LowerTokens { floor, reply } => {
                let reply = answer(reply, self.lower_tokens(&floor))?;
                Job::LowerTokens { floor, reply }
            }
            Job::Clear { ended, reply } => {
                let reply = answer(reply, self.clear(&ended))?;
                Job::Clear { ended, reply }
            }
            Job::DeleteMarkers { which, reply } => {
                let reply = answer(reply, self.delete_kept(&which))?;
                Job::DeleteMarkers { which, reply }
            }
            Job::Decide { call, reply } => {
                let reply = answer(reply, self.decide(&call, &statements))?;
                Job::Decide { call, reply }
            }
            Job::Forbid { id, reply } => {
                let reply = answer(reply, self.forbid(&id))?;
                Job::Forbid { id, reply }
            }
            Job::Deliver { id, decision, attempt, reply } => {
                let acknowledgement =
                    self.unless_staged(&id, decision).or_else(|| match decision {
                        Decision::Commit => self.commit_staged(&id, attempt),
                        Decision::Abort => self.abort_staged(&id),
                    });
                Job::Deliver { id, decision, attempt, reply: answer(reply, acknowledgement)? }
            }
        };
        Some(QueuedJob { job, deadline, statements })
    }

    /// Prepares while holding the writer lock. Returns `None` if the request must wait.
    fn prepare(&mut self, call: &PrepareCall, statements: &[Statement]) -> Option<Vote> {
        let id = call.id();
        match schema::any_staged(&self.connection) {
            Err(error) => return Some(Vote::Abort { reason: self.explain(&error) }),
            Ok(Some(row)) if row.is(&self.owner, id) => return Some(call.already_prepared()),
            Ok(Some(_)) => return None,
            Ok(None) => {}
        }
        match self.is_applied(id) {
            Err(error) => return Some(Vote::Abort { reason: self.explain(&error) }),
            Ok(true) => return Some(call.committed_before()),
            Ok(false) => {}
        }
        if statement::are_read_only(&self.connection, statements) {
            return match fence::with_fences(&self.connection, &call.fences, || Ok(())) {
                Ok(()) => Some(self.read_only(call, statements)),
                Err(error) => self.not_staged(error),
            };
        }
        self.stage_and_apply(call, statements)
    }

    /// Returns the vote after a failure, or `None` if the job must wait for another program.
    fn not_staged(&mut self, error: WorkError) -> Option<Vote> {
        let reason = match error {
            WorkError::Sqlite(error) if is_busy(&error) => {
                self.blocked_by_other_program();
                return None;
            }
            WorkError::Sqlite(error)
                if error.sqlite_error_code() == Some(rusqlite::ErrorCode::DiskFull) =>
            {
                return Some(Vote::Unreachable { reason: self.explain(&error) });
            }
            WorkError::Sqlite(error) => self.explain(&error),
            WorkError::Refused(reason) => reason,
        };
        Some(Vote::Abort { reason })
    }

    /// Runs read-only statements in order to check `expect_rows`.
    fn read_only(&self, call: &PrepareCall, statements: &[Statement]) -> Vote {
        if let Err(error) = self.connection.execute_batch("BEGIN") {
            return Vote::Abort { reason: self.explain(&error) };
        }
        let applied = self.apply(call.id(), statements, Some(call));
        self.roll_back();
        applied.map_or_else(|reason| Vote::Abort { reason }, |()| Vote::ReadOnly)
    }

    fn stage_and_apply(&mut self, call: &PrepareCall, statements: &[Statement]) -> Option<Vote> {
        let id = call.id();
        let store = self.owner.store.clone();
        failpoint::hit("store_prepare", store.as_str());
        let json = statement::encode(statements, self.foreign_keys);
        let stage = || self.stage(id, &json);
        if let Err(error) = fence::with_fences(&self.connection, &call.fences, stage) {
            return self.not_staged(error);
        }
        let begun = self.with_longer_timeout(|| self.connection.execute_batch("BEGIN IMMEDIATE"));
        let must_wait = begun.as_ref().is_err_and(is_busy);
        let applied = match begun {
            Ok(()) => self.apply(id, statements, Some(call)),
            Err(error) => Err(self.explain(&error)),
        };
        let Err(reason) = applied else {
            failpoint::hit("store_staged", store.as_str());
            self.held = Some(HeldTransaction { id: id.clone(), is_recovered: false });
            return Some(Vote::Commit);
        };
        self.roll_back();
        let unstage = || self.execute(schema::UNSTAGE, self.key(id));
        if let Err(error) = self.with_longer_timeout(unstage) {
            let error = self.describe(&error);
            let reason =
                format!("{reason}; in addition, its staged row could not be removed: {error}");
            return Some(Vote::Unknown { reason: reason.into() });
        }
        if must_wait {
            self.blocked_by_other_program();
            return None;
        }
        Some(Vote::Abort { reason })
    }

    /// Runs `work` with a longer busy timeout.
    fn with_longer_timeout<T>(
        &self,
        work: impl FnOnce() -> rusqlite::Result<T>,
    ) -> rusqlite::Result<T> {
        self.connection.busy_timeout(STAGED_BUSY)?;
        let done = work();
        self.connection.busy_timeout(BUSY)?;
        done
    }

    /// Whether nothing is staged, so that a transaction may write immediately. Requires the writer
    /// lock.
    pub(super) fn is_unblocked(&self) -> rusqlite::Result<bool> {
        Ok(schema::any_staged(&self.connection)?.is_none())
    }

    /// Runs work that commits at once, and rolls back what it leaves open. Requires the writer
    /// lock. Returns `None` if the request must wait.
    pub(super) fn immediately<T>(
        &mut self,
        work: impl FnOnce(&mut Self) -> rusqlite::Result<T>,
    ) -> Option<rusqlite::Result<T>> {
        let done = match self.is_unblocked() {
            Err(error) => return Some(Err(error)),
            Ok(false) => return None,
            Ok(true) => work(self),
        };
        self.roll_back();
        if done.as_ref().is_err_and(is_busy) {
            self.blocked_by_other_program();
            return None;
        }
        Some(done)
    }

    pub(super) fn blocked_by_other_program(&mut self) {
        self.fair_share.found_locked();
    }

    pub(super) fn apply(
        &self,
        id: &CoordinationId,
        statements: &[Statement],
        call: Option<&PrepareCall>,
    ) -> Result<(), Explanation> {
        self.interrupter.set(Some(id.clone()));
        let applied = statement::apply(&self.connection, statements, call);
        self.interrupter.set(None);
        match applied {
            // A trigger's RAISE(ROLLBACK) may have ended the transaction.
            Ok(()) if self.connection.is_autocommit() => {
                Err("one of the statements ended the transaction".into())
            }
            other => other,
        }
    }

    /// Deletes markers in a separate commit when the writer is idle.
    fn forget_when_idle(&mut self) {
        let now = Instant::now();
        if self.forgotten.is_empty() {
            self.forget_at = None;
            return;
        }
        if now < *self.forget_at.get_or_insert(now + FORGET_WAIT) || self.held.is_some() {
            return;
        }
        self.forget_at = Some(now + FORGET_WAIT);
        // A leftover marker is harmless, so other work takes priority.
        if !self.waiting.is_empty() || !matches!(self.lock.try_take(), Ok(true)) {
            return;
        }
        let count = self.forgotten.len().min(FORGET_MAX);
        if matches!(self.is_unblocked(), Ok(true)) && self.forget(count).is_ok() {
            self.forgotten.drain(..count);
            self.forget_at = (!self.forgotten.is_empty()).then_some(now);
        }
        self.roll_back();
        self.release_if_free();
    }

    fn forget(&self, count: usize) -> rusqlite::Result<()> {
        self.connection.execute_batch("BEGIN IMMEDIATE")?;
        self.delete_markers(count)?;
        self.connection.execute_batch("COMMIT")
    }

    /// Releases a recovered transaction that another store wants to finish.
    fn yield_recovered(&mut self) {
        if self.held.as_ref().is_some_and(|held| held.is_recovered) && self.lock.is_wanted() {
            self.roll_back();
            self.held = None;
            self.release_if_free();
        }
    }

    /// Rejects jobs whose deadline has passed.
    fn expire(&mut self) {
        let now = Instant::now();
        if self.waiting.iter().all(|waiting| waiting.deadline > now) {
            return;
        }
        let blocker = self.describe_blocker();
        let why = format!("{} is busy: {blocker}", self.path.display());
        for waiting in mem::take(&mut self.waiting) {
            if waiting.deadline > now {
                self.waiting.push_back(waiting);
            } else {
                waiting.refuse(FailureKind::LockTimeout, &why);
            }
        }
        if self.waiting.is_empty() {
            self.lock.set_wanted(false);
        }
    }

    /// Says what the queued jobs wait for. It inspects the file, because a job can expire before
    /// its first attempt.
    fn describe_blocker(&mut self) -> String {
        if let Some(held) = &self.held {
            return format!("the writer lock is held by the prepared transaction '{}'", held.id);
        }
        match self.lock.try_take() {
            Ok(true) => {}
            Ok(false) => {
                let holder = self.lock.other_holder();
                let unknown = "another process, or by another store in this process";
                return format!(
                    "the writer lock is held by {}",
                    holder.as_deref().unwrap_or(unknown)
                );
            }
            Err(error) => return format!("cannot lock the lock file: {error}"),
        }
        let staged = schema::any_staged(&self.connection);
        let is_locked = self.probe_write_lock().is_err_and(|error| is_busy(&error));
        self.lock.release();
        match (staged, &self.blocker) {
            // A queued decision is for the staged transaction, so it waits for something else.
            (Ok(Some(row)), _) if !self.has_queued_decision() => format!(
                "the transaction '{}' of the journal {} is prepared, but its process has exited; \
                 start a service with that journal to finish the transaction",
                row.transaction, row.cluster
            ),
            _ if is_locked => "another program has locked the file for writing".to_owned(),
            (_, Some(blocker)) => blocker.clone(),
            (Err(error), None) => error.to_string(),
            (Ok(_), None) => "the request timed out while it was queued".to_owned(),
        }
    }

    /// Takes and releases SQLite's write lock without waiting. Requires the writer lock.
    fn probe_write_lock(&self) -> rusqlite::Result<()> {
        self.connection.busy_timeout(Duration::ZERO)?;
        let begun = self.connection.execute_batch("BEGIN IMMEDIATE");
        self.roll_back();
        self.connection.busy_timeout(BUSY).and(begun)
    }

    /// Turns foreign key enforcement on or off. SQLite ignores this inside a transaction.
    pub(super) fn enforce_foreign_keys(&mut self, is_enforced: bool) -> rusqlite::Result<()> {
        if self.is_enforcing != is_enforced {
            foreign_keys::enforce(&self.connection, is_enforced)?;
            self.is_enforcing = is_enforced;
        }
        Ok(())
    }

    pub(super) fn release_if_free(&mut self) {
        if self.held.is_none() {
            // A staged transaction may have used a different setting. This only fails when out of
            // memory.
            let _ = self.enforce_foreign_keys(self.foreign_keys);
            self.lock.release();
            self.fair_share.released(Instant::now());
        }
    }

    /// Rolls back any open transaction. This can only fail if it has already been rolled back.
    pub(super) fn roll_back(&self) {
        if !self.connection.is_autocommit() {
            drop(self.connection.execute_batch("ROLLBACK"));
        }
    }

    /// Stops the thread. A held transaction stays staged, and queued jobs are rejected.
    fn stop(mut self) {
        for waiting in mem::take(&mut self.waiting) {
            waiting.refuse(FailureKind::Interrupted, "the store was closed");
        }
        self.roll_back();
        self.held = None;
        // A leftover marker is harmless, so try only once.
        let _ = self.delete_markers(self.forgotten.len());
        self.lock.release();
    }

    pub(super) fn describe(&self, error: &rusqlite::Error) -> String {
        format!("{}: {error}", self.path.display())
    }

    /// Like [`Self::describe`], with the cause.
    pub(super) fn explain(&self, error: &rusqlite::Error) -> Explanation {
        statement::explain(error, self.describe(error))
    }

    /// Reapplies the staged transaction, restoring the state after prepare. Requires the writer
    /// lock.
    pub(super) fn reapply(&mut self, id: &CoordinationId) -> Result<(), ReapplyError> {
        let passing = |error: &rusqlite::Error| ReapplyError::Retryable(error.to_string());
        let json = self.staged(id).map_err(|e| passing(&e))?;
        let json = json
            .ok_or_else(|| ReapplyError::Retryable("the staged row no longer exists".to_owned()))?;
        let staged = statement::decode(&json).map_err(ReapplyError::Final)?;
        self.enforce_foreign_keys(staged.foreign_keys).map_err(|e| passing(&e))?;
        self.connection.execute_batch("BEGIN IMMEDIATE").map_err(|e| passing(&e))?;
        if let Err(message) = self.apply(id, &staged.statements, None) {
            self.roll_back();
            return Err(ReapplyError::Final(message.text));
        }
        self.held = Some(HeldTransaction { id: id.clone(), is_recovered: true });
        Ok(())
    }

    /// Commits a transaction that a dead process had prepared. Returns `None` if the request must
    /// wait.
    pub(super) fn commit_staged(
        &mut self,
        id: &CoordinationId,
        attempt: Option<Attempt>,
    ) -> Option<Acknowledgement> {
        match self.reapply(id) {
            Ok(()) => Some(self.commit_held(id, attempt)),
            Err(ReapplyError::Final(what)) => {
                let message = format!(
                    "the prepared transaction '{id}' cannot be applied again: {what}; another \
                     program changed {} after the transaction was prepared",
                    self.path.display()
                );
                Some(Acknowledgement::Failed { message })
            }
            Err(ReapplyError::Retryable(what)) => {
                self.blocker = Some(what);
                None
            }
        }
    }

    pub(super) fn abort_staged(&mut self, id: &CoordinationId) -> Option<Acknowledgement> {
        match self.unstage(id) {
            Ok(()) => Some(Acknowledgement::Done),
            Err(error) => {
                self.blocker = Some(self.describe(&error));
                None
            }
        }
    }

    /// Commits the data, the marker and the deletion of the staged row in one SQLite transaction.
    pub(super) fn commit_held(
        &mut self,
        id: &CoordinationId,
        attempt: Option<Attempt>,
    ) -> Acknowledgement {
        if let Err(message) = self.check_file() {
            return Acknowledgement::Unknown { message };
        }
        failpoint::hit("store_commit", self.owner.store.as_str());
        let count = self.forgotten.len().min(FORGET_MAX);
        let commit = || {
            let ([cluster, store, name], at) = (self.key(id), attempt.map(Attempt::time));
            self.execute(
                schema::MARK_APPLIED,
                (cluster, store, name, at.map(Timestamp::to_rfc3339)),
            )?;
            self.execute(schema::UNSTAGE, self.key(id))?;
            self.delete_markers(count)?;
            self.connection.execute_batch("COMMIT")
        };
        match commit() {
            Ok(()) => {
                failpoint::hit("store_committed", self.owner.store.as_str());
                self.forgotten.drain(..count);
                self.forget_at = None;
                self.held = None;
                self.release_if_free();
                Acknowledgement::Done
            }
            Err(error) => {
                let message = self.describe(&error);
                // SQLite may have rolled back, for example on a full disk. The retry then reapplies
                // the staged row.
                if self.connection.is_autocommit() {
                    self.held = None;
                    self.release_if_free();
                }
                if is_violation(&error) {
                    return Acknowledgement::Failed { message };
                }
                Acknowledgement::Unknown { message }
            }
        }
    }

    pub(super) fn abort_held(&mut self, id: &CoordinationId) -> Acknowledgement {
        self.held = None;
        self.roll_back();
        let unstaged = self.unstage(id);
        self.release_if_free();
        match unstaged {
            Ok(()) => Acknowledgement::Done,
            // The row is still staged but no longer held, so the next abort deletes it.
            Err(error) => Acknowledgement::Unknown { message: self.describe(&error) },
        }
    }

    /// Deletes the staged row, which is all that a prepare leaves on disk.
    pub(super) fn unstage(&self, id: &CoordinationId) -> rusqlite::Result<()> {
        failpoint::hit("store_abort", self.owner.store.as_str());
        self.execute(schema::UNSTAGE, self.key(id))?;
        failpoint::hit("store_aborted", self.owner.store.as_str());
        Ok(())
    }
}

/// Sends the response if there is one, and otherwise hands the reply back.
fn answer<T: Lost>(reply: Reply<T>, answer: Option<T>) -> Option<Reply<T>> {
    match answer {
        Some(answer) => {
            reply.send(answer);
            None
        }
        None => Some(reply),
    }
}

/// Why a staged transaction could not be reapplied.
pub(super) enum ReapplyError {
    /// Reapplying it will always fail.
    Final(String),
    /// A later attempt may succeed.
    Retryable(String),
}

pub(super) fn is_busy(error: &rusqlite::Error) -> bool {
    matches!(error.sqlite_error_code(), Some(ErrorCode::DatabaseBusy | ErrorCode::DatabaseLocked))
}

pub(super) fn is_violation(error: &rusqlite::Error) -> bool {
    error.sqlite_error_code() == Some(ErrorCode::ConstraintViolation)
}
