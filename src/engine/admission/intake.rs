//! Admission control: each request starts, is queued, joins a running coordination with the same
//! id, or is rejected.
//!
//! `permits` chooses which request starts next. Invariants: at most `queued_max` requests wait for
//! a permit. The number waiting for locks is at most the running and queued limits combined. If a
//! request is rejected here, no store has been called for it and its locks are released.

use std::sync::Arc;

use crate::journal::StoredCoordination;
use crate::model::failure::{Failure, FailureKind};
use crate::model::operation::Operation;
use crate::model::outcome::{CoordinationResult, Outcome, OutcomeKind, TransactionState};
use crate::model::record::Reason;
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;
use crate::participants::Attachment;
use crate::participants::last_resource::Enlisted;
use crate::protocol::Input;
use crate::protocol::lock_block::Origin;
use crate::protocol::workflow::running_outcome;

use crate::engine::Waiter;
use crate::engine::core::{Core, Message, Submission};
use crate::engine::departure::Exit;
use crate::engine::drive::EngineState;
use crate::engine::error::EngineError;
use crate::engine::operator::commands::Task;
use crate::engine::operator::queries::{found_result, stored_result};
use crate::engine::progress::Standing;
use crate::engine::recovery::followers::Follower;
use crate::engine::table::{Entry, SlotKey};
use crate::engine::visibility::Lookup;

/// Responds to a request that is rejected before it has a state machine.
pub(crate) fn refuse(request: &CoordinationRequest, waiter: Waiter, code: &str, message: String) {
    refuse_for(request, waiter, Reason::new(code, message));
}

fn refuse_for(request: &CoordinationRequest, waiter: Waiter, reason: Reason) {
    let Reason { code, message, failure } = reason;
    let outcome = Outcome { failure, ..Outcome::refused(&code, message, request.operations.len()) };
    waiter.send(Ok(CoordinationResult {
        id: request.id.clone(),
        outcome,
        duration_ms: 0,
        stores: request.all_stores(),
        is_repeated: false,
        is_unreported: true,
        lock_error: None,
        results: Vec::new(),
        follow_ups: Vec::new(),
    }));
}

fn conflict_message(
    request: &CoordinationRequest,
    first: &CoordinationRequest,
    state: TransactionState,
) -> String {
    let (id, field) = (&request.id, first.differing_field(request).unwrap_or_default());
    let end = match state {
        TransactionState::Committed | TransactionState::Committing => "which has committed",
        TransactionState::Aborted => "which was aborted",
        _ => "which has not finished yet",
    };
    format!(
        "coordination_id '{id}' was already used for a different request, {end}; repeat that \
         request exactly, or call wait_for() for its result, and use a new id only for \
         different work. The two differ in {field}"
    )
}

/// Responds to callers with the coordination that the journal has under their request's id. Returns
/// the callers that must keep waiting because another process is driving it.
pub(crate) fn respond_from_journal(
    request: &CoordinationRequest,
    followers: Vec<Follower>,
    stored: &StoredCoordination,
) -> Vec<Follower> {
    let is_same = stored.request.is_withdrawn() || stored.request.is_same_work(request);
    // A `wait_for` caller submitted no request, so it cannot conflict.
    let (followers, others): (Vec<_>, Vec<_>) =
        followers.into_iter().partition(|follower| is_same || follower.until.is_none());
    for Follower { waiter, .. } in others {
        let message = conflict_message(request, &stored.request, stored.state);
        refuse(request, waiter, "request.conflict", message);
    }
    let Some(outcome) = &stored.outcome else {
        let is_accepted = request.kind == CoordinationType::EventualConsistency
            && request.consistency == ConsistencyLevel::Eventual;
        if !is_accepted && !stored.request.is_workflow_run() {
            return followers;
        }
        // The original was answered when it began. Callers that want its result use `wait_for`.
        let (callers, followers) = followers.into_iter().partition(|it| it.until.is_some());
        for Follower { waiter, .. } in callers {
            waiter.send(Ok(CoordinationResult { is_repeated: true, ..found_result(stored) }));
        }
        return followers;
    };
    for Follower { waiter, .. } in followers {
        let result = stored_result(stored, outcome.clone());
        waiter.send(Ok(CoordinationResult { is_repeated: true, ..result }));
    }
    Vec::new()
}

/// The message for a request whose JSON is larger than `bytes_max` bytes.
pub fn too_large(bytes_max: usize) -> String {
    format!(
        "its operations and metadata exceed the journal's limit of {} MiB as JSON; store large \
         content elsewhere, such as in a file, and pass its name instead",
        bytes_max >> 20
    )
}

impl Core {
    /// Queues a request. The size check can be slow, so it runs here, outside the state lock.
    pub(crate) fn submit(
        &self,
        mut request: Arc<CoordinationRequest>,
        (attachment, enlisted): (Option<Attachment>, Option<Arc<dyn Enlisted>>),
        waiter: Waiter,
        is_nested: bool,
    ) {
        let origin = if Origin::is_in(&request) {
            Origin::take(Arc::make_mut(&mut request))
        } else {
            Origin::default()
        };
        let bytes_max = self.ports.journal.request_bytes_max();
        if request.json_size_over(bytes_max).is_some() {
            return refuse(&request, waiter, "request.invalid", too_large(bytes_max));
        }
        if request.is_workflow_run()
            && let Some(arguments) = Arc::make_mut(&mut request).arguments_mut()
        {
            arguments.pack_for_run();
        }
        self.post(Message::Submit(Submission {
            recorded: self.recorded_operations(&request),
            request,
            attachment,
            enlisted,
            waiter,
            is_nested,
            has_refreshed_usage: false,
            has_compared_services: false,
            origin,
        }));
    }

    /// The operations for the begin record, if it omits private or large values. In a two-phase
    /// commit only the stores need those values, and they have staged them.
    pub(crate) fn recorded_operations(
        &self,
        request: &CoordinationRequest,
    ) -> Option<Vec<Operation>> {
        if request.kind != CoordinationType::TwoPhaseCommit {
            return None;
        }
        let public = request.without_private_values();
        let Some(bytes_max) = self.ports.options.journal_values_max else { return public };
        let operations = public.as_ref().unwrap_or(&request.operations);
        if operations.iter().all(|operation| operation.body.json_size_bound() <= bytes_max) {
            return public;
        }
        Some(operations.iter().map(|operation| operation.omitting(bytes_max)).collect())
    }
}

impl EngineState {
    pub(crate) fn submit(&mut self, core: &Core, submission: Submission) {
        // The steps that are being drained may still use the service.
        if self.is_closing && !submission.is_nested && !self.is_drained_hop(&submission.request) {
            return submission.waiter.send(Err(EngineError::Closed));
        }
        match self.table.lookup(&submission.request.id) {
            Lookup::Absent => {}
            Lookup::Waiting(key) | Lookup::Beginning(key) | Lookup::Recorded(key) => {
                return self.join(core, key, submission);
            }
        }
        let Some(submission) = core.check_fields(submission) else { return };
        let Some(mut submission) = core.unless_objected(submission) else { return };
        // Which manager a service has makes no difference to a request that relies on no lock.
        if let Some(message) = core.services.objection_to(&submission.request)
            && !(submission.origin.locks.is_empty()
                && submission.request.read_locks().next().is_none()
                && core.planned_locks(&submission.request).is_empty())
        {
            if !submission.has_compared_services {
                return core.resubmit_after_comparing(submission);
            }
            let code = "request.other_lock_manager";
            return refuse(&submission.request, submission.waiter, code, message);
        }
        if let Err(refusal) = core.choose_last_resource(&mut submission.request) {
            return core.refresh_usage_or_reject(submission, refusal);
        }
        if let Err(refusal) = self.admit_follow_ups(core, &mut submission) {
            return refuse(&submission.request, submission.waiter, refusal.code, refusal.message);
        }
        core.note_reversible_pivot(&mut submission.request);
        core.note_stores(&mut submission.request);
        let Submission {
            request, recorded, attachment, enlisted, waiter, is_nested, origin, ..
        } = submission;
        let machine = match core.machine_for(&request, self.first_epoch(&request)) {
            Ok(machine) => machine,
            Err(refusal) => return refuse(&request, waiter, refusal.code, refusal.message),
        };
        let paused = request.stores.iter().find_map(|it| Some((it, core.pauses.of(it)?)));
        if let Some((store, message)) = paused.filter(|_| request.follows().is_none()) {
            let failure = Some(Failure::from(FailureKind::Outage).in_store(store));
            return refuse_for(
                &request,
                waiter,
                Reason::new("store.paused", message).with(failure),
            );
        }
        let is_full = self.permits.queued() >= core.ports.options.queued_max;
        if is_full && !is_nested && !self.has_permit_for(core, &request) {
            return refuse(&request, waiter, "request.overloaded", self.permits.overload_message());
        }
        if !is_nested && let Some(message) = self.objection_to_waiting(core, &request) {
            return refuse(&request, waiter, "request.overloaded", message);
        }
        let mut entry = Entry::new(machine, attachment);
        entry.recorded = recorded;
        entry.enlisted = enlisted;
        entry.is_nested = is_nested;
        entry.origin = origin;
        self.find_lenders(&mut entry);
        entry.plan_step_locks();
        entry.locks.first_started = self.first_starts.of(&request.id);
        entry.waiters.push(waiter);
        let key = self.table.insert(entry);
        if self.defers_request(core, key) {
            return;
        }
        self.start_request(core, key);
    }

    /// A workflow call begins with its run's epoch, which lets the journal detect a replaced owner.
    fn first_epoch(&self, request: &CoordinationRequest) -> u32 {
        let run = request.parent().and_then(|run| self.table.recorded(&run));
        run.and_then(|key| self.table.get(key)).map_or(1, |run| run.machine.epoch())
    }

    /// Attaches a repeated request to the entry with its id, so that both have the same outcome.
    fn join(&mut self, core: &Core, key: SlotKey, submission: Submission) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let first = entry.machine.request();
        if !first.is_withdrawn() && !first.is_same_work(&submission.request) {
            return self.conflict(core, key, submission);
        }
        let Submission { request, waiter, origin, .. } = submission;
        if origin.is_projection && request.kind == CoordinationType::EventSourcing {
            if entry.is_recorded() {
                return entry.answer(core, vec![waiter], &entry.confirmed_outcome());
            }
            entry.origin.is_projection = true;
        }
        if entry.machine.awaits_response() {
            return entry.waiters.push(waiter);
        }
        if entry.machine.run().is_some() {
            // A run may take years, so the caller learns only that it has started.
            if entry.waiters.is_empty() && entry.is_recorded() {
                return entry.answer(core, vec![waiter], &running_outcome());
            }
            return entry.waiters.push(waiter);
        }
        let (submitted, grace) = ((&request, core.clock.now()), core.ports.options.confirm_wait);
        entry.repeat_waiters.push(Follower::of_caller(waiter, submitted, grace));
        entry.respond_to_repeats(core);
        let deadline = entry.deadline();
        self.table.set_timer(key, deadline);
    }

    /// Handles a request that differs from the entry with the same id. Unless that entry is
    /// recorded, it may be the one that conflicts with the journal.
    fn conflict(&mut self, core: &Core, key: SlotKey, submission: Submission) {
        let Some(entry) = self.table.get(key) else { return };
        let request = Arc::clone(&submission.request);
        match entry.progress.standing() {
            Standing::Recorded => {
                let message = conflict_message(
                    &request,
                    entry.machine.request(),
                    entry.confirmed_outcome().state,
                );
                refuse(&request, submission.waiter, "request.conflict", message);
            }
            Standing::Beginning if entry.postponed.len() >= core.ports.options.queued_max => {
                let message = self.permits.overload_message();
                refuse(&request, submission.waiter, "request.overloaded", message);
            }
            Standing::Beginning => {
                let until = core.clock.now() + request.timeout;
                self.postpone(key, Task::Submit(submission), Some(until));
            }
            Standing::Waiting => {
                let message = format!(
                    "coordination_id '{}' is in use by a different request that is waiting \
                     to start; repeat that request exactly, or use a new id for different work",
                    request.id
                );
                let outcome =
                    Outcome::refused("request.conflict", message, request.operations.len());
                let now = core.clock.now();
                let callers =
                    Follower::of_request(vec![submission.waiter], &request, now).collect();
                core.respond_unless_stored(request, callers, outcome, None, now);
            }
        }
    }

    /// Aborts a coordination that is waiting for a permit. No store has been called, so it finishes
    /// immediately.
    pub(crate) fn abort_queued(&mut self, core: &Core, key: SlotKey, code: &str, message: String) {
        self.leave_queue(key);
        let Some(entry) = self.table.get_mut(key) else { return };
        if entry.locks.granted.take().is_some() {
            self.release_unstarted(core, key);
            let reason = Reason::new(code, message);
            return self.step(core, key, Input::LockRefused { reason });
        }
        let operations = entry.machine.request().operations.len();
        let outcome = Outcome {
            kind: OutcomeKind::Aborted,
            state: TransactionState::Aborted,
            ..Outcome::refused(code, message, operations)
        };
        self.leave(core, key, Exit::Rejected(&outcome));
    }

    pub(crate) fn queue_deadline(&mut self, core: &Core, key: SlotKey, now: Timestamp) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let deadline = entry.machine.began_at() + entry.machine.request().timeout;
        if now < deadline {
            return self.table.set_timer(key, Some(deadline));
        }
        let message = "timed out while waiting in the queue; no store was called; try again, or \
            raise max_concurrent_coordinations";
        let message = core.aside_message(entry).unwrap_or_else(|| message.to_owned());
        self.abort_queued(core, key, "transaction.aborted.queue", message);
    }

    /// Rejects a request that has no begin record.
    pub(crate) fn begin_refused(&mut self, core: &Core, key: SlotKey, code: &str, message: String) {
        let Some(entry) = self.table.get(key) else { return };
        let outcome = Outcome::refused(code, message, entry.machine.request().operations.len());
        self.leave(core, key, Exit::Rejected(&outcome));
    }
}
