//! Proposes requests, renewals and releases to the cluster.
//!
//! Invariants: a grant is reported only if the session was valid while the response was in flight
//! and the cluster still has the grant. A request whose response was lost leaves nothing behind,
//! except for grants that superseded orphaned locks, which are treated as orphaned themselves.
//!
//! The commands that this process must still get applied, and the renewals of its session.
//! `protocol::lock_client` has its requests and locks.
//!
//! Keeps the session alive while it is needed, and expires locks and waits by the local clock if
//! the cluster is unresponsive.
//! Cluster time does not advance without a majority. A holder assumes that it has a lock for the
//! lease duration, minus a safety margin, from the moment it sent the last proposal that renewed
//! the session. The cluster measures the lease from a later moment, with a clock that runs no
//! faster (following Gray and Cheriton, "Leases", 1989). Invariant: a holder is notified that it
//! lost a lock before another requester can be granted that lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Notify;

use super::super::{
    Grant, LockError, LockId, LockReply, LockRequest, RequesterId, ResourceId, WaitId,
};
use crate::base::clock;
use crate::base::reply::Reply;
use crate::cluster::{ClusterError, ReplicatedLog};
use crate::locks::OrphanedLocks;
use crate::locks::client::{Driver, NO_WAIT, State, Wire};
use crate::model::ids::ClusterId;
use crate::model::time::Timestamp;
use crate::protocol::lock_client::{self, Claim, EndReason, Stage, Timeouts, Validity, Verdict};
use crate::protocol::replica::{Answer, Command};

pub(super) const SESSION_ENDED: &str =
    "this process was unreachable for too long, and its session expired";
/// A request is one log entry, and the nodes cannot send each other a larger message.
const NAME_BYTES_MAX: usize = 64 << 20;

pub(super) struct Shared {
    pub(super) itself: Weak<Self>,
    pub(super) log: Arc<dyn ReplicatedLog>,
    pub(super) handle: Handle,
    /// How long a session lasts without renewal.
    pub(super) lease: Duration,
    /// Wakes the task that notifies the engines of orphaned locks.
    pub(super) session_ended: Arc<Notify>,
    pub(super) manager_id: u64,
    driver: Driver<Self>,
}

impl Wire for Shared {
    type Granted = Vec<Grant>;
    /// Whether the grant superseded an orphaned lock.
    type Data = bool;
    type State = Proposals;

    const ORDERS_REPLIES: bool = true;

    fn driver(&self) -> &Driver<Self> {
        &self.driver
    }

    fn send(&self, _: &ResourceId, command: lock_client::Command) {
        self.enqueue([match command {
            lock_client::Command::Cancel(wait) => Command::GiveUp { wait },
            lock_client::Command::Release(lock_id, requester) => {
                Command::Release { lock_id, requester }
            }
            lock_client::Command::Acquire(wait) => return self.propose_request(wait),
        }]);
    }

    fn tick(&self) -> Option<Timestamp> {
        self.run_clock()
    }
}

/// Converts a cluster error into a lock error.
pub(super) fn lock_error(server: String, error: &ClusterError) -> LockError {
    match error {
        ClusterError::Closed => LockError::Closed,
        error => LockError::Unavailable { server, message: error.to_string() },
    }
}

impl Shared {
    pub(super) fn new(log: Arc<dyn ReplicatedLog>, handle: Handle) -> Arc<Self> {
        // The managers in a process share its instance and see each other's waits, so the upper 32
        // bits of a wait id identify the manager.
        // Fall back to the clock if there is no source of randomness. The number only needs to be
        // distinct.
        let first = getrandom::u64().unwrap_or_else(|_| clock::now().0.cast_unsigned() << 32);
        let (timeouts, first_wait) = (Timeouts::Server { grace: log.lease() }, first >> 32 << 32);
        let driver =
            Driver::new(log.location(), timeouts, WaitId(first_wait + 1), Proposals::default());
        Arc::new_cyclic(|itself| Self {
            itself: itself.clone(),
            lease: log.lease(),
            log,
            handle,
            session_ended: Arc::default(),
            manager_id: first >> 32,
            driver,
        })
    }

    /// Proposes commands, preceded by a session renewal. `then` also gets the proposal's send time.
    pub(super) fn propose(
        &self,
        commands: Vec<Command>,
        then: impl FnOnce(Result<Vec<Answer>, ClusterError>, Timestamp) + Send + 'static,
    ) {
        let sent = self.now();
        let mut all = Vec::with_capacity(commands.len() + 1);
        all.push(Command::KeepAlive { lease: self.lease });
        all.extend(commands);
        let mut state = self.state();
        state.wire.renewal_sent_at = Some(sent);
        state.wire.silent_since.get_or_insert(sent);
        drop(state);
        let itself = self.itself.clone();
        let reply = Reply::new(move |answers: Result<Vec<Answer>, ClusterError>| {
            let answers = answers.map(|mut answers| answers.split_off(1.min(answers.len())));
            if let (Ok(_), Some(shared)) = (&answers, itself.upgrade()) {
                shared.record_renewal(sent);
            }
            then(answers, sent);
        });
        self.log.propose(all, reply);
    }

    /// Requests locks that are granted together. `order` has the indexes of `requests` in the
    /// canonical order, which is also that of the grants.
    pub(super) fn acquire(
        &self,
        requests: &[LockRequest],
        order: &[usize],
        reply: LockReply<Vec<Grant>>,
    ) -> WaitId {
        let Some(first) = requests.first() else {
            reply.send(Ok(Vec::new()));
            return NO_WAIT;
        };
        let bytes: usize = requests.iter().map(|it| it.resource.as_str().len()).sum();
        if bytes > NAME_BYTES_MAX {
            let message = format!(
                "the names of the requested locks take {bytes} bytes, but a cluster's limit is 64 \
                 MiB; request fewer locks at a time"
            );
            reply.send(Err(LockError::Invalid { message }));
            return NO_WAIT;
        }
        let request = LockRequest {
            timeout: requests.iter().filter_map(|request| request.timeout).min(),
            lease: requests.iter().filter_map(|request| request.lease).min(),
            working_since: requests.iter().filter_map(|request| request.working_since).min(),
            is_protected: requests.iter().any(|request| request.is_protected),
            journal: first.journal.clone(),
            ..first.clone()
        };
        let begun = self.step(|state| state.client.begin(self.now(), request.clone(), reply));
        let Some(id) = begun else { return NO_WAIT };
        // The request may depend on the cancellations and releases that wait for a retry.
        self.send_pending();
        let command = Command::Acquire {
            wait: id,
            requester: request.requester,
            wanted: order
                .iter()
                .map(|at| (requests[*at].resource.clone(), requests[*at].mode))
                .collect(),
            timeout: request.timeout,
            lease: request.lease,
            working_since: request.working_since,
            is_protected: request.is_protected,
            coordination: request.coordination,
            journal: request.journal,
            owner: request.owner,
        };
        self.step(|state| {
            let deferred_at = state.client.has_stale(&first.requester).then(|| self.now());
            state.wire.unsent.insert(id, (command, deferred_at));
            state.client.submit(id);
        });
        self.driver.wake_timer();
        id
    }

    /// Proposes a request once. If its response is lost, it is cancelled.
    fn propose_request(&self, id: WaitId) {
        let mut state = self.state();
        let command = state.wire.unsent.remove(&id).filter(|_| state.client.wait(id).is_some());
        let Some((mut command, deferred_at)) = command else { return };
        if let (Command::Acquire { timeout: Some(left), .. }, Some(at)) =
            (&mut command, deferred_at)
        {
            *left = left.saturating_sub(self.now().since(at));
        }
        state.client.sent(id);
        drop(state);
        let itself = self.itself.clone();
        self.propose(vec![command], move |answers, sent| {
            if let Some(shared) = itself.upgrade() {
                shared.answered(id, answers, sent);
            }
        });
    }

    fn answered(&self, id: WaitId, answers: Result<Vec<Answer>, ClusterError>, sent: Timestamp) {
        let error = match answers.map(|mut answers| answers.pop()) {
            Ok(Some(Answer::Granted(grants))) => return self.granted(id, grants, sent),
            Ok(Some(Answer::Waits)) => {
                self.step(|state| state.client.waiting(id));
                return;
            }
            Ok(Some(Answer::Refused(error))) => error,
            Ok(_) => self.ended(),
            Err(ClusterError::Unknown { message }) => return self.cancel_unknown(id, message),
            Err(error) => lock_error(self.log.location(), &error),
        };
        self.step(|state| state.client.fail(id, error));
    }

    pub(super) fn ended(&self) -> LockError {
        LockError::Unavailable { server: self.log.location(), message: SESSION_ENDED.to_owned() }
    }

    /// Reports a grant. The session was valid at some log entry after the proposal that was sent at
    /// `sent`.
    fn granted(&self, id: WaitId, grants: Vec<Grant>, sent: Timestamp) {
        // The same entry may have ended the session after the grant.
        let (own, mut are_held, mut has_superseded) = (self.log.instance(), false, false);
        self.log.read_local(&mut |replica| {
            are_held = grants.iter().all(|grant| replica.holder_of(&grant.lock_id) == Some(own));
            has_superseded = grants.iter().any(|grant| replica.has_superseded(&grant.lock_id));
        });
        if !are_held {
            return self.step(|state| state.client.fail(id, self.ended()));
        }
        let mut state = self.state();
        match state.client.granted(self.now(), id, (grants, has_superseded), sent) {
            Verdict::Accepted => self.flush(state),
            Verdict::Unknown(grants) => self.release_unwanted(state, &grants),
            Verdict::Unproven(grants) => {
                drop(state);
                self.confirm_grant(id, grants);
            }
        }
    }

    /// Reports the grant of a waiting request, once a later response proves that the session is
    /// valid.
    pub(super) fn confirm_grant(&self, id: WaitId, grants: Vec<Grant>) {
        let state = self.state();
        let Some(wait) = state.client.wait(id) else {
            return self.release_unwanted(state, &grants);
        };
        let renewals = wait.request.lease.map_or_else(Vec::new, |lease| {
            let renew = |grant: &Grant| Command::Renew { lock_id: grant.lock_id.clone(), lease };
            grants.iter().map(renew).collect()
        });
        drop(state);
        let itself = self.itself.clone();
        self.propose(renewals, move |answers, sent| {
            let Some(shared) = itself.upgrade() else { return };
            match answers {
                Ok(_) => shared.granted(id, grants, sent),
                Err(error) => {
                    let mut state = shared.state();
                    state.client.fail_unconfirmed(id, lock_error(shared.log.location(), &error));
                    shared.release_unwanted(state, &grants);
                    shared.confirm_withdrawal(id);
                }
            }
        });
    }

    /// Cancels a request that may have been applied, and releases any locks that it was granted.
    fn cancel_unknown(&self, id: WaitId, message: String) {
        let itself = self.itself.clone();
        self.propose(vec![Command::GiveUp { wait: id }], move |answers, _| {
            let Some(shared) = itself.upgrade() else { return };
            // The cancellation has completed, so the request cannot be applied after it.
            let grants = shared.grants_of(id);
            let mut state = shared.state();
            let error = ClusterError::Unknown { message };
            state.client.fail_unconfirmed(id, lock_error(shared.log.location(), &error));
            if answers.is_err() {
                state.wire.pending.push(Command::GiveUp { wait: id }.into());
                state.wire.retry_at = Some(shared.now() + PAUSE);
            }
            shared.release_unwanted(state, &grants);
            if answers.is_ok() {
                shared.confirm_withdrawal(id);
            }
            shared.driver.wake_timer();
        });
    }

    fn grants_of(&self, id: WaitId) -> Vec<Grant> {
        let mut grants = Vec::new();
        self.log.read_local(&mut |replica| grants = replica.grants_of(self.log.instance(), id));
        grants
    }

    /// Records that a request is not waiting, and that its grants are being released.
    fn confirm_withdrawal(&self, id: WaitId) {
        self.step(|state| state.client.confirm_removal(&Claim::Wait(id)));
    }

    /// Cancels a request that is not in the cluster's queue yet, so that a proposal could miss it.
    pub(super) fn cancel_unqueued(&self, id: WaitId) {
        self.step(|State { client, .. }| {
            if client.wait(id).is_some_and(|wait| wait.stage != Stage::Waiting) {
                client.end(self.now(), id, EndReason::Cancelled);
            }
        });
    }

    pub(super) fn cancel(&self, id: WaitId) {
        self.cancel_unqueued(id);
        let mut state = self.state();
        let Some(wait) = state.client.wait(id) else { return };
        let requester = wait.request.requester.clone();
        state.client.mark_stale(requester, Claim::Wait(id));
        drop(state);
        let itself = self.itself.clone();
        self.propose(vec![Command::GiveUp { wait: id }], move |answers, _| {
            let Some(shared) = itself.upgrade() else { return };
            // If the cancellation was applied, either its effect has completed the request or a
            // grant is in flight.
            if answers.is_ok() {
                let (grants, mut state) = (shared.grants_of(id), shared.state());
                if state.client.wait(id).is_some() {
                    state.client.confirm_removal(&Claim::Wait(id));
                    return shared.flush(state);
                }
                // The request may have timed out while its grant was in flight.
                shared.release_unwanted(state, &grants);
                shared.confirm_withdrawal(id);
            } else {
                let mut state = shared.state();
                state.client.fail(id, LockError::Cancelled);
                state.wire.pending.push(Command::GiveUp { wait: id }.into());
                shared.flush(state);
                shared.driver.wake_timer();
            }
        });
    }

    /// The locks of a journal's coordinations that expired sessions left behind, or that this
    /// manager has disowned.
    pub(super) fn orphaned(&self, journal: &ClusterId) -> Vec<(RequesterId, LockId)> {
        let disowned = self.state().wire.disowned.clone();
        let (mut orphaned, mut gone) = (Vec::new(), BTreeSet::new());
        self.log.read_local(&mut |replica| {
            orphaned = replica.left_locks(journal);
            for id in &disowned {
                if replica.holder_of(id) != Some(self.log.instance()) {
                    gone.insert(id);
                } else if replica.journal_of(id) == Some(journal) {
                    orphaned.extend(replica.requester_of(id).map(|it| (it.clone(), id.clone())));
                }
            }
        });
        self.state().wire.disowned.retain(|id| !gone.contains(id));
        orphaned
    }

    /// Notifies the engines of the coordinations in their journals that hold orphaned locks.
    pub(super) fn notify_orphaned(&self) {
        for listener in self.driver.listeners() {
            let Some(journal) = listener.journal() else { continue };
            let mut left = OrphanedLocks::new();
            for (holder, lock_id) in self.orphaned(&journal) {
                left.entry(holder).or_default().push(lock_id);
            }
            if !left.is_empty() {
                listener.left(&left);
            }
        }
    }

    /// Fails all waits and removes all locks. Returns the commands that still need to be proposed.
    pub(super) fn close(&self) -> Vec<Command> {
        let mut state = self.state();
        let (waits, held) = state.client.close();
        let pending = std::mem::take(&mut state.wire.pending);
        self.flush(state);
        let mut commands: Vec<_> = pending.iter().map(|it| it.command.clone()).collect();
        commands.extend(waits.into_iter().map(|wait| Command::GiveUp { wait }));
        // The locks of open coordinations are not released here. They end with the node's session,
        // or are taken over.
        for (lock_id, held) in held.into_iter().filter(|(_, held)| held.request.journal.is_none()) {
            commands.push(Command::Release { lock_id, requester: held.request.requester });
        }
        for reply in pending.into_iter().filter_map(|pending| pending.reply) {
            reply.send(Err(LockError::Closed));
        }
        commands
    }

    /// Releases grants that no request is waiting for. The mutex must be released before the
    /// replica is read, because the thread that installs a snapshot holds the replica's lock and
    /// needs the mutex.
    fn release_unwanted<'s>(&'s self, state: MutexGuard<'s, State<Self>>, grants: &[Grant]) {
        // A waiting request can be granted and reported while its lost response is being cancelled.
        let is_unwanted = |grant: &&Grant| state.client.lock(&grant.lock_id).is_none();
        let grants: Vec<_> = grants.iter().filter(is_unwanted).collect();
        self.flush(state);
        if grants.is_empty() {
            return;
        }
        let (mut pending, mut disowned) = (Vec::new(), Vec::new());
        self.log.read_local(&mut |replica| {
            for grant in &grants {
                if replica.has_superseded(&grant.lock_id) {
                    // Only the journal knows whether the coordination still needs this lock.
                    disowned.push(grant.lock_id.clone());
                } else if let Some(requester) = replica.requester_of(&grant.lock_id).cloned() {
                    pending.push((grant.lock_id.clone(), requester));
                }
            }
        });
        self.step(|State { client, wire, .. }| {
            wire.disowned.extend(disowned);
            for (lock_id, requester) in pending {
                client.mark_stale(requester.clone(), Claim::Lock(lock_id.clone()));
                wire.pending.push(Command::Release { lock_id, requester }.into());
            }
        });
        self.send_pending();
    }

    /// Releases locks in one proposal.
    pub(super) fn release(&self, requester: &RequesterId, locks: Vec<(LockId, LockReply<bool>)>) {
        let mut commands = Vec::with_capacity(locks.len());
        for (lock_id, reply) in locks {
            if self.state().client.begin_release(self.now(), &lock_id, requester) {
                let command = Command::Release { lock_id, requester: requester.clone() };
                commands.push(PendingCommand {
                    command,
                    reply: Some(reply),
                    may_be_applied: false,
                });
            } else {
                reply.send(Ok(false));
            }
        }
        self.enqueue(commands);
    }

    pub(super) fn enqueue(&self, commands: impl IntoIterator<Item = impl Into<PendingCommand>>) {
        self.state().wire.pending.extend(commands.into_iter().map(Into::<PendingCommand>::into));
        self.send_pending();
    }

    /// Proposes the pending commands, unless a proposal is in flight.
    fn send_pending(&self) {
        let mut state = self.state();
        if state.wire.is_sending || state.wire.pending.is_empty() {
            return;
        }
        state.wire.is_sending = true;
        state.wire.retry_at = None;
        let pending = std::mem::take(&mut state.wire.pending);
        drop(state);
        let commands = pending.iter().map(|it| it.command.clone()).collect();
        let itself = self.itself.clone();
        self.propose(commands, move |answers, _| {
            let Some(shared) = itself.upgrade() else { return };
            shared.on_pending_response(pending, answers);
        });
    }

    fn on_pending_response(
        &self,
        pending: Vec<PendingCommand>,
        answers: Result<Vec<Answer>, ClusterError>,
    ) {
        // A request whose response was lost is applied either before its cancellation or not at
        // all.
        let (mut late, mut withdrawn) = (Vec::new(), Vec::new());
        if matches!(answers, Ok(_) | Err(ClusterError::Closed | ClusterError::Stopped { .. })) {
            withdrawn.extend(pending.iter().filter_map(|pending| match pending.command {
                Command::GiveUp { wait } => Some(wait),
                _ => None,
            }));
        }
        if answers.is_ok() {
            // A request that is still pending will report its grant.
            let failed = withdrawn.iter().filter(|it| self.state().client.wait(**it).is_none());
            late.extend(failed.flat_map(|wait| self.grants_of(*wait)));
        }
        let (mut state, mut replies) = (self.state(), Vec::new());
        state.wire.is_sending = false;
        match answers {
            Ok(answers) => {
                for (pending, answer) in pending.into_iter().zip(answers) {
                    let Command::Release { lock_id, requester } = &pending.command else {
                        continue;
                    };
                    let (lock, is_released) = ((lock_id, requester), answer == Answer::Yes);
                    let is_done = state.client.released(lock, is_released, pending.may_be_applied);
                    replies.extend(pending.reply.map(|reply| (reply, Ok(is_done))));
                }
            }
            Err(ClusterError::Closed | ClusterError::Stopped { .. }) => {
                for pending in pending {
                    if let Command::Release { lock_id, requester } = &pending.command {
                        state.client.forget(lock_id, requester);
                    }
                    replies.extend(pending.reply.map(|reply| (reply, Err(LockError::Closed))));
                }
            }
            Err(error) => {
                let may_be_applied = matches!(error, ClusterError::Unknown { .. });
                if !may_be_applied {
                    // The deferred requests would have been rejected too.
                    for id in std::mem::take(&mut state.wire.unsent).into_keys() {
                        state.client.fail(id, lock_error(self.log.location(), &error));
                    }
                }
                let again = pending.into_iter().map(|mut pending| {
                    pending.may_be_applied |= may_be_applied;
                    pending
                });
                let later = std::mem::take(&mut state.wire.pending);
                state.wire.pending = again.chain(later).collect();
                state.wire.retry_at = Some(self.now() + PAUSE);
            }
        }
        let is_due = !state.wire.pending.is_empty() && state.wire.retry_at.is_none();
        self.release_unwanted(state, &late);
        for wait in withdrawn {
            self.confirm_withdrawal(wait);
        }
        if is_due {
            self.send_pending();
        }
        self.driver.wake_timer();
        for (reply, result) in replies {
            reply.send(result);
        }
    }

    /// Records that the session was valid when the proposal sent at `sent` was applied.
    fn record_renewal(&self, sent: Timestamp) {
        self.step(|State { client, wire, .. }| {
            let at = wire.renewed_at.map_or(sent, |before| before.max(sent));
            (wire.renewed_at, wire.silent_since) = (Some(at), None);
            let (suspend_at, until) = (at + self.lease / 2, at + self.lease.mul_f32(0.9));
            client.renew_session(Validity { suspend_at, until });
        });
    }

    /// Handles the deadlines that are due, and returns the next one.
    fn run_clock(&self) -> Option<Timestamp> {
        let (mut state, now, interval) = (self.state(), self.now(), self.lease / 4);
        let is_responding = state.wire.silent_since.is_none_or(|at| now < at + self.lease / 2);
        // Cluster time lags behind, and only the cluster's rejection names the blockers.
        let grace = if is_responding { self.lease } else { interval };
        state.client.timeouts = Timeouts::Server { grace };
        let is_idle = state.client.is_idle() && state.wire.pending.is_empty();
        let deadline = state.client.tick(now);
        let mut unconfirmed = Vec::new();
        if !state.client.is_session_valid(now) {
            expire_locks(&mut state);
            if !is_responding {
                let State { client, wire, .. } = &mut *state;
                for PendingCommand { command, reply, .. } in &mut wire.pending {
                    unconfirmed.extend(reply.take());
                    if let Command::Release { lock_id, requester } = command
                        && client.lock(lock_id).is_some_and(|it| it.request.requester == *requester)
                    {
                        client.mark_stale(requester.clone(), Claim::Lock(lock_id.clone()));
                    }
                }
            }
        }
        let is_renewal_due = state.wire.renewal_sent_at.is_none_or(|at| now >= at + interval);
        let is_retry_due = state.wire.retry_at.is_none_or(|at| now >= at);
        self.flush(state);
        // The locks expire with the session, but it is unknown whether the releases were applied.
        for reply in unconfirmed {
            let message =
                "no majority is responding; the lock will be released when the session expires";
            let (server, message) = ("the cluster".to_owned(), message.to_owned());
            reply.send(Err(LockError::Unavailable { server, message }));
        }
        if is_idle {
            return deadline;
        }
        if is_renewal_due {
            self.propose(Vec::new(), |_, _| {});
        }
        if is_retry_due {
            self.send_pending();
        }
        let wire = &self.state().wire;
        let renewal = wire.renewal_sent_at.map(|at| at + interval);
        let next = [deadline, renewal, wire.retry_at].into_iter().flatten();
        Some(next.filter(|at| *at > now).min().unwrap_or(now + PAUSE))
    }
}

#[derive(Default)]
pub(super) struct Proposals {
    /// Locks of coordinations that the cluster may have under this process's session, although
    /// nothing in this process holds them. They are treated as orphaned.
    pub(super) disowned: BTreeSet<LockId>,
    /// The requests that have not been proposed yet, and when each was deferred, if it was.
    unsent: BTreeMap<WaitId, (Command, Option<Timestamp>)>,
    /// In the order in which they must be applied.
    pub(super) pending: Vec<PendingCommand>,
    /// Whether a proposal of pending commands is in flight.
    pub(super) is_sending: bool,
    /// When to retry the pending commands after a failure.
    pub(super) retry_at: Option<Timestamp>,
    /// The send time of the last proposal that is known to have renewed the session.
    pub(super) renewed_at: Option<Timestamp>,
    /// When the last proposal was sent.
    pub(super) renewal_sent_at: Option<Timestamp>,
    /// The send time of the first proposal since the last response.
    pub(super) silent_since: Option<Timestamp>,
}

/// A command that is retried until it is applied.
pub(super) struct PendingCommand {
    pub(super) command: Command,
    /// Receives the result of a release.
    pub(super) reply: Option<LockReply<bool>>,
    /// Whether an earlier proposal may have been applied.
    pub(super) may_be_applied: bool,
}

impl From<Command> for PendingCommand {
    fn from(command: Command) -> Self {
        Self { command, reply: None, may_be_applied: false }
    }
}

/// The delay before a failed proposal is retried.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// Gives up all locks, although the cluster may still consider the session valid.
fn expire_locks(State { client, wire, .. }: &mut State<Shared>) {
    let reason = "a majority of the cluster was unreachable for so long that the session expired";
    let locks = client.locks().map(|(id, held)| (id.clone(), held.request.journal.is_some()));
    for (lock_id, outlives_session) in locks.collect::<Vec<(LockId, bool)>>() {
        if outlives_session {
            client.lose(&lock_id, reason);
            wire.disowned.insert(lock_id);
        } else {
            client.expire(&lock_id, reason);
        }
    }
}
