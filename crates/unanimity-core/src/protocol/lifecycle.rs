//! The logic that all state machines share: begin, locks, the caller's deadline, decision and end.
//!
//! Each machine has its own transition table and applies its rules through its [`Lifecycle`].
//! `lock_plan` determines a request's locks, and a lock manager grants them.
//!
//! Invariants: a caller receives exactly one response. A new coordination waits for its locks no
//! longer than its deadline, and leaves no record if it finishes before acquiring them. A resumed
//! coordination waits indefinitely. Locks are released after the end record.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use crate::model::event::CoordinationEvent;
use crate::model::failure::Failure;
use crate::model::ids::{InstanceId, StoreName};
use crate::model::intervention::Intervention;
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::record::{Durability, Reason, Record};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;

use super::lock_plan::PlannedLock;
use super::retry::Backoff;
use super::table::{LockingRule, MachineRule};
use super::{Effect, Input, ProtocolError, View};

/// The maximum margin by which the lock manager's timeout precedes the machine's deadline. The
/// manager should time out first, because only its error can name the holders.
const MANAGER_TIMEOUT_MARGIN: Duration = Duration::from_millis(500);

/// A machine's request and owner.
#[derive(Clone, Debug)]
pub struct Assignment {
    /// The request.
    pub request: Arc<CoordinationRequest>,
    /// The process that drives the coordination.
    pub owner: InstanceId,
    /// The ownership epoch, which increases with each takeover.
    pub epoch: u32,
    /// The locks to hold from before the begin record until the end.
    pub locks: Arc<[PlannedLock]>,
}

/// The properties that every machine has.
#[derive(Clone, Copy, Debug)]
pub struct Header<'a> {
    /// The request, with its owner and locks.
    pub assignment: &'a Assignment,
    /// When the request was accepted.
    pub began_at: Timestamp,
    /// Whether the caller is waiting for a response.
    pub awaits_response: bool,
    /// Whether the coordination finished without leaving a record.
    pub is_unrecorded: bool,
}

/// The state shared by all types of machine.
#[derive(Clone, Debug)]
pub(super) struct Lifecycle<R: MachineRule> {
    assignment: Assignment,
    pub(super) state: R::State,
    /// One bit for each rule that has been applied.
    pub(super) applied: u64,
    pub(super) began_at: Timestamp,
    /// The caller's deadline, or `None` once the caller has received a response.
    pub(super) respond_by: Option<Timestamp>,
    /// The value of `respond_by` when the decision was recorded. If the journal overrules that
    /// record, any response listed after it was never sent.
    respond_by_if_overruled: Option<Timestamp>,
    pub(super) decision: Option<Decision>,
    /// The reason for the abort, or the reason given by an operator.
    pub(super) reason: Option<Reason>,
    /// Whether the coordination finished before its begin record was written.
    pub(super) is_unrecorded: bool,
    /// Whether the machine was rebuilt from records. The coordination may already have had effects,
    /// so it never stops waiting for its locks and is never a deadlock victim.
    pub(super) is_resumed: bool,
    /// When a resumed coordination retries a failed lock request.
    lock_again_at: Option<Timestamp>,
    lock_failures: u32,
}

/// The start time of the coordination that these records belong to.
pub(super) fn began_at(records: &[(Timestamp, Record)]) -> Timestamp {
    records.first().map_or(Timestamp(0), |(at, _)| *at)
}

impl<R: MachineRule> Lifecycle<R> {
    pub(super) fn new(assignment: Assignment, now: Timestamp) -> Self {
        Self {
            state: R::NEW,
            applied: 0,
            began_at: now,
            respond_by: Some(now + assignment.request.timeout),
            respond_by_if_overruled: None,
            decision: None,
            reason: None,
            is_unrecorded: false,
            is_resumed: false,
            lock_again_at: None,
            lock_failures: 0,
            assignment,
        }
    }

    pub(super) fn header(&self) -> Header<'_> {
        Header {
            assignment: &self.assignment,
            began_at: self.began_at,
            awaits_response: self.respond_by.is_some(),
            is_unrecorded: self.is_unrecorded,
        }
    }

    pub(super) fn request(&self) -> &Arc<CoordinationRequest> {
        &self.assignment.request
    }

    pub(super) fn epoch(&self) -> u32 {
        self.assignment.epoch
    }

    /// Applies a rule from the transition table. This is the only place where the state changes.
    pub(super) fn apply(&mut self, rule: R) {
        self.state = rule.after(self.state);
        self.applied |= rule.bit();
    }

    pub(super) fn ignored(&mut self) -> Vec<Effect> {
        self.only(R::IGNORED)
    }

    /// Applies a rule that has no effects.
    pub(super) fn only(&mut self, rule: R) -> Vec<Effect> {
        self.apply(rule);
        Vec::new()
    }

    /// The code and the message of an abort.
    pub(super) fn abort_reason(&self) -> Reason {
        self.reason.clone().unwrap_or_else(|| Reason::new("transaction.aborted", "aborted"))
    }

    /// The failure that the reason of an abort records.
    pub(super) fn failure(&self) -> Option<Box<Failure>> {
        self.reason.as_ref()?.failure.clone()
    }

    pub(super) fn impossible(&self, input: &'static str) -> ProtocolError {
        ProtocolError::Impossible { input, state: R::name_of(self.state) }
    }

    /// Rejects an impossible input. The first input must be `Started` or `Resumed`, and neither may
    /// occur again.
    pub(super) fn check(&self, input: &Input) -> Result<(), ProtocolError> {
        let is_begin = matches!(input, Input::Started | Input::Resumed);
        let is_new = self.state == R::NEW;
        if is_begin == is_new || is_new && matches!(input, Input::AbortRequested { .. }) {
            return Ok(());
        }
        Err(self.impossible(input.name()))
    }

    /// Emits the begin record and the start event.
    pub(super) fn begin(
        &self,
        now: Timestamp,
        tokens: Vec<u64>,
        durability: Durability,
    ) -> Vec<Effect> {
        let Assignment { request, owner, epoch, .. } = &self.assignment;
        let record = Record::begin(Arc::clone(request), owner.clone(), *epoch, tokens);
        let started = CoordinationEvent::started(request, now);
        // Most machines call each store next.
        let mut effects = Vec::with_capacity(2 + request.stores.len());
        effects.extend([Effect::Record { record, durability }, Effect::Publish(started)]);
        effects
    }

    /// Makes the decision and returns its record. `read_only` lists the stores that had nothing to
    /// commit.
    pub(super) fn decide(
        &mut self,
        decision: Decision,
        reason: Option<Reason>,
        read_only: Vec<StoreName>,
        durability: Durability,
    ) -> Effect {
        self.decision = Some(decision);
        self.reason.clone_from(&reason);
        self.respond_by_if_overruled = self.respond_by;
        let record = Record::Decision { decision, reason, read_only, receipts: Vec::new() };
        Effect::Record { record, durability }
    }

    /// Replaces the decision with the one in the journal, applying `rule`. Returns false if they
    /// are the same.
    pub(super) fn overruled(&mut self, standing: Decision, rule: R) -> Result<bool, ProtocolError> {
        if self.decision == Some(standing) {
            self.apply(R::IGNORED);
            return Ok(false);
        }
        if !rule.is_possible_in(self.state) {
            return Err(self.impossible("Overruled"));
        }
        self.apply(rule);
        self.decision = Some(standing);
        let message = "the journal already contains a decision to abort, made elsewhere by an \
            operator or by a process that took over";
        let is_abort = standing == Decision::Abort;
        self.reason = is_abort.then(|| Reason::new("transaction.aborted.elsewhere", message));
        self.respond_by = self.respond_by.or(self.respond_by_if_overruled.take());
        Ok(true)
    }

    /// Records the end, releases the locks and responds to all waiting callers.
    pub(super) fn end(
        &mut self,
        now: Timestamp,
        view: View,
        durability: Durability,
        effects: &mut Vec<Effect>,
    ) {
        self.respond_by = None;
        let View { outcome, stores, steps, .. } = view;
        let duration = now.since(self.began_at);
        let completed = CoordinationEvent::completed(self.request(), &outcome, duration);
        let record = Record::End { outcome: outcome.clone(), stores, steps };
        effects.reserve(5);
        effects.push(Effect::Record { record, durability });
        if self.has_locks() {
            effects.push(Effect::Release);
        }
        effects.extend([Effect::Publish(completed), Effect::Finish(outcome), Effect::Close]);
    }

    /// Finishes a coordination that has no record.
    pub(super) fn end_unrecorded(&mut self, reason: Reason) -> Vec<Effect> {
        let operations = self.request().operations.len();
        let (kind, state) = (OutcomeKind::Aborted, TransactionState::Aborted);
        let outcome =
            Outcome::for_all_operations(kind, state, operations).for_reason(reason.clone());
        self.reason = Some(reason);
        self.respond_by = None;
        self.is_unrecorded = true;
        vec![Effect::Finish(outcome), Effect::Close]
    }

    /// Responds to all waiting callers, because only an operator can finish the coordination.
    pub(super) fn wait_for_operator(
        &mut self,
        now: Timestamp,
        outcome: Outcome,
        effects: &mut Vec<Effect>,
    ) {
        self.respond_by = None;
        effects.push(Effect::Publish(CoordinationEvent::Failed {
            id: self.request().id.clone(),
            message: outcome.message.clone().unwrap_or_default(),
            at: now,
        }));
        effects.push(Effect::Finish(outcome));
    }

    pub(super) fn has_locks(&self) -> bool {
        !self.assignment.locks.is_empty()
    }
}

impl<R: LockingRule> Lifecycle<R> {
    /// Requests the locks for a new coordination, which waits no later than `until`.
    pub(super) fn lock(&mut self, now: Timestamp, until: Timestamp) -> Vec<Effect> {
        self.apply(R::LOCK);
        let left = until.since(now);
        let timeout = left.saturating_sub((left / 4).min(MANAGER_TIMEOUT_MARGIN));
        let locks = Arc::clone(&self.assignment.locks);
        vec![Effect::Acquire { locks, timeout: Some(timeout) }]
    }

    /// Requests the locks for a resumed coordination, which waits indefinitely.
    pub(super) fn lock_resumed(&mut self) -> Vec<Effect> {
        self.apply(if self.is_resumed { R::LOCK_AGAIN } else { R::RESUMED_LOCK });
        self.is_resumed = true;
        self.lock_again_at = None;
        vec![Effect::Acquire { locks: Arc::clone(&self.assignment.locks), timeout: None }]
    }

    pub(super) fn is_locking(&self) -> bool {
        self.state == R::LOCKING
    }

    /// Whether the coordination can still finish without a record: it is new and waiting for its
    /// locks.
    pub(super) fn can_cancel_locking(&self) -> bool {
        self.is_locking() && !self.is_resumed
    }

    /// Whether a lock request is pending.
    pub(super) fn awaits_locks(&self) -> bool {
        self.is_locking() && self.lock_again_at.is_none()
    }

    pub(super) fn lock_refused(
        &mut self,
        now: Timestamp,
        reason: Reason,
        backoff: &Backoff,
    ) -> Vec<Effect> {
        if !self.is_locking() {
            return self.ignored();
        }
        if !self.is_resumed {
            self.apply(R::LOCK_REFUSED);
            return self.end_unrecorded(reason);
        }
        self.apply(R::LOCK_REFUSED_AGAIN);
        self.lock_again_at = Some(now + backoff.for_probes().delay(self.lock_failures));
        self.lock_failures += 1;
        Vec::new()
    }

    /// The deadline while waiting for locks. For a new coordination this is `until`.
    pub(super) fn lock_deadline(&self, until: Timestamp) -> Option<Timestamp> {
        if self.is_resumed { self.lock_again_at } else { Some(until) }
    }

    /// Handles a deadline that passes while waiting for locks.
    pub(super) fn locking_time_reached(&mut self, now: Timestamp, until: Timestamp) -> Vec<Effect> {
        match self.lock_deadline(until) {
            Some(at) if now >= at && self.is_resumed => self.lock_resumed(),
            Some(at) if now >= at => self.lock_timed_out(until),
            _ => Vec::new(),
        }
    }

    pub(super) fn lock_timed_out(&mut self, until: Timestamp) -> Vec<Effect> {
        let names = quoted(self.assignment.locks.iter().map(|lock| &lock.resource));
        let message = format!(
            "timed out after {:?}: the lock manager did not respond to the request for {names}; no \
             store was called",
            until.since(self.began_at),
        );
        let reason = Reason::new("transaction.aborted.lock_timeout", message);
        self.stop_locking(R::LOCK_TIMED_OUT, reason)
    }

    /// Finishes a new coordination that is aborted while waiting for its locks.
    pub(super) fn cancel_locking(&mut self, reason: Reason) -> Vec<Effect> {
        self.stop_locking(R::LOCK_GIVEN_UP, reason)
    }

    fn stop_locking(&mut self, rule: R, reason: Reason) -> Vec<Effect> {
        self.apply(rule);
        let mut effects = vec![Effect::Release];
        effects.append(&mut self.end_unrecorded(reason));
        effects
    }

    /// The public state of a coordination that is waiting for its locks.
    pub(super) fn locking_state(&self) -> TransactionState {
        match self.decision {
            Some(Decision::Commit) => TransactionState::Committing,
            Some(Decision::Abort) => TransactionState::Aborting,
            None if self.is_resumed => TransactionState::Preparing,
            None => TransactionState::Initiated,
        }
    }
}

pub(super) fn lock_lost_reason(message: &str) -> Reason {
    let message = format!("a lock was lost before the decision: {message}");
    Reason::new("transaction.aborted.lock_lost", message)
}

/// The error code for an abort that a program or an operator has asked for.
pub(super) const REQUESTED: &str = "transaction.aborted.requested";

pub(super) fn requested_reason(stated_reason: &str) -> Reason {
    Reason::new(REQUESTED, Intervention::Aborted.note(stated_reason))
}

/// The error code for an operator's decision.
pub const RESOLVED: &str = "transaction.resolved";

pub(super) fn resolved_reason(stated_reason: &str) -> Reason {
    Reason::new(RESOLVED, Intervention::Resolved.note(stated_reason))
}

/// The abort reason for when the consensus service did not accept a commit.
pub(super) fn proposal_not_accepted() -> Reason {
    let message = "the consensus service did not accept the decision to commit";
    Reason::new("transaction.aborted.consensus", message)
}

pub(super) fn consensus_reason() -> Reason {
    let message = "the consensus service has recorded a decision to abort";
    Reason::new("transaction.aborted.consensus", message)
}

/// Lists names for a message.
pub(super) fn quoted(names: impl IntoIterator<Item = impl Display>) -> String {
    names.into_iter().map(|name| format!("'{name}'")).collect::<Vec<_>>().join(", ")
}
