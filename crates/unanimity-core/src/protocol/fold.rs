//! Computes the current state of a coordination from its records. Does no I/O.
//!
//! The tables and query results are built from this state. During recovery, the protocols fold the
//! records themselves. Invariants: the first decision wins; a record for a step that is not in the
//! request is ignored; two-phase commit and event sourcing coordinations have no steps.

use std::sync::Arc;

use super::stored::StoredCoordination;
use crate::model::failure::{Failure, FailureKind};
use crate::model::ids::{InstanceId, StoreName};
use crate::model::operation::Operation;
use crate::model::outcome::{Decision, StoreSummary, TransactionState};
use crate::model::record::{Reason, Record};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::{StepState, StepSummary, Work};
use crate::model::time::Timestamp;
use crate::model::workflow::run::MessageBody;
use crate::model::workflow::sleep::WOKEN;
use crate::model::workflow::traceback::StepTraceback;

/// Returns the initial state for a begin record, or `None` for any other record.
pub fn from_begin(at: Timestamp, record: &Record) -> Option<StoredCoordination> {
    let Record::Begin { request, owner, epoch, locks, .. } = record else { return None };
    // A begin record that appends events is also the decision to commit.
    let appends = request.kind == CoordinationType::EventSourcing;
    let decision = appends.then_some(Decision::Commit);
    Some(StoredCoordination {
        request: request.clone(),
        owner: owner.clone(),
        epoch: *epoch,
        state: match decision {
            Some(_) => TransactionState::Committing,
            None => TransactionState::Preparing,
        },
        decision,
        reason: None,
        outcome: None,
        stores: Vec::new(),
        steps: new_steps(request),
        created_at: at,
        updated_at: at,
        completed_at: None,
        locks: locks.clone(),
        run: None,
    })
}

/// Applies a record that follows the begin record.
pub fn apply(stored: &mut StoredCoordination, at: Timestamp, record: &Record) {
    match record {
        Record::Adopted { owner, epoch } => {
            stored.owner = owner.clone();
            stored.epoch = *epoch;
            if let Some(run) = &mut stored.run {
                run.wake_at = None;
            }
        }
        Record::Prepared { .. } => stored.state = TransactionState::Prepared,
        Record::VotesWithdrawn if stored.is_prepared() => {
            stored.state = TransactionState::Preparing;
        }
        Record::Begin { .. } | Record::VotesWithdrawn => return,
        Record::Decision { decision, reason, .. } => decide(stored, *decision, reason.clone()),
        Record::Heuristic { store, expected, message, cause } => {
            if stored.completed_at.is_none() {
                stored.stores.retain(|it| it.store != *store);
                stored.stores.extend(cause.map(|it| StoreSummary::contradicting(store, it)));
                // Only an operator can finish the coordination now, whatever the other stores do.
                stored.state = TransactionState::Failed;
                let decided = expected.as_str();
                let message = format!(
                    "manual intervention required: the decision was {decided}, but store \
                     '{store}' reported a different outcome: {message}; repair the store, then \
                     resolve the coordination"
                );
                let has_refused =
                    |name: &&StoreName| stored.stores.iter().any(|it| it.store == **name);
                let first = stored.request.stores.iter().find(has_refused).unwrap_or(store);
                let failure = Failure::from(FailureKind::Heuristic).in_store(first);
                stored.reason =
                    Some(Reason::new("transaction.heuristic", message).with(Some(failure)));
            }
        }
        Record::End { outcome, stores, steps } => {
            stored.state = outcome.state;
            stored.outcome = Some(outcome.clone());
            if let Some(reason) = &mut stored.reason {
                // The outcome has it now.
                reason.failure = None;
            }
            stored.stores.clone_from(stores);
            if !steps.is_empty() {
                stored.steps.clone_from(steps);
            }
            stored.completed_at = Some(at);
        }
        Record::StepStarted { .. }
        | Record::StepDone { .. }
        | Record::StepFailed { .. }
        | Record::Parked { .. }
        | Record::Redriven { .. } => apply_to_step(stored, at, record),
        Record::History { .. }
        | Record::Message { .. }
        | Record::Suspended { .. }
        | Record::Sealed { .. } => apply_to_run(stored, record),
    }
    stored.updated_at = at;
}

/// Applies a record of a workflow run. Applying a run's records again, in order, changes nothing.
fn apply_to_run(stored: &mut StoredCoordination, record: &Record) {
    let is_asleep = stored.is_asleep();
    let run = stored.run.get_or_insert_default();
    let mut decided = None;
    match record {
        Record::History { number, status, .. } if number + 1 >= run.batches => {
            (run.batches, run.status) = (number + 1, Arc::clone(status));
            run.messages = run.messages.max(status.kept.first_message);
            if let Some(step) = stored.steps.first_mut().filter(|_| stored.completed_at.is_none()) {
                (step.state, step.attempts) = (StepState::Executing, 1);
                step.started_at.get_or_insert(stored.created_at);
                step.note.clone_from(&status.message);
            }
        }
        Record::Message { number, message } => {
            run.messages = run.messages.max(number + 1);
            run.wake_at = is_asleep.then_some(WOKEN);
            // Whoever has sent a command must not find the call still parked.
            if !run.status.parked.is_empty() {
                Arc::make_mut(&mut run.status).parked.retain(|it| !message.body.unparks(it.call));
            }
            if let MessageBody::Abort { reason } = &message.body {
                let reason = Reason::new("transaction.aborted.requested", reason.clone());
                decided = Some((Decision::Abort, Some(reason)));
            }
        }
        Record::Suspended { epoch, wake_at, .. } => {
            (stored.owner, stored.epoch, run.wake_at) = (InstanceId::suspended(), *epoch, *wake_at);
        }
        Record::Sealed { outcome, .. } => (run.is_sealed, decided) = (true, Some((*outcome, None))),
        _ => {}
    }
    if let Some((decision, reason)) = decided {
        decide(stored, decision, reason);
    }
}

/// Applies a decision, unless there is one.
fn decide(stored: &mut StoredCoordination, decision: Decision, reason: Option<Reason>) {
    if stored.decision.is_none() {
        (stored.decision, stored.reason) = (Some(decision), reason);
        if stored.completed_at.is_none() {
            stored.state = match decision {
                Decision::Commit => TransactionState::Committing,
                Decision::Abort => TransactionState::Aborting,
            };
        }
    }
}

/// Returns the initial step summaries of a coordination.
fn new_steps(request: &CoordinationRequest) -> Vec<StepSummary> {
    if !request.kind.has_steps() {
        return Vec::new();
    }
    let pending = |operation: &Operation| StepSummary {
        operation_id: operation.id.clone(),
        ..StepSummary::default()
    };
    request.operations.iter().map(pending).collect()
}

/// Applies a step record.
fn apply_to_step(stored: &mut StoredCoordination, at: Timestamp, record: &Record) {
    let began_at = stored.created_at;
    match record {
        Record::StepStarted { step, work, attempt } => {
            update_step(stored, *step, |summary| started(summary, at, *work, *attempt));
        }
        Record::StepDone { step, work, result } => {
            update_step(stored, *step, |summary| summary.failure = None);
            update_step(stored, *step, |summary| match work {
                Work::Execute => {
                    count_first_attempt(summary, began_at);
                    summary.state = StepState::Completed;
                    summary.result = Some((**result).clone());
                    summary.completed_at = Some(at);
                }
                Work::Compensate => {
                    summary.state = StepState::Compensated;
                    summary.compensated_at = Some(at);
                }
            });
        }
        Record::StepFailed {
            step,
            work,
            message,
            is_unknown,
            is_final,
            traceback,
            intervention,
            failure,
            ..
        } => {
            update_step(stored, *step, |summary| {
                if *work == Work::Execute {
                    count_first_attempt(summary, began_at);
                }
                summary.note = Some(message.clone());
                summary.intervention = *intervention;
                summary.failure.clone_from(failure);
                if let Some(text) = traceback {
                    let attempt = match work {
                        Work::Execute => summary.attempts,
                        Work::Compensate => summary.compensation_attempts,
                    };
                    StepTraceback { work: *work, attempt, text: text.to_string() }
                        .add_to(&mut summary.tracebacks);
                }
                if *is_final && !is_unknown && *work == Work::Execute {
                    summary.state = StepState::Failed;
                    summary.completed_at = Some(at);
                }
            });
        }
        Record::Parked { step, work, message } => parked(stored, at, *step, *work, message),
        Record::Redriven { step, reason } => redriven(stored, *step, reason.as_ref()),
        _ => {}
    }
}

fn update_step(stored: &mut StoredCoordination, step: u32, change: impl FnOnce(&mut StepSummary)) {
    if let Some(summary) = stored.steps.get_mut(step as usize) {
        change(summary);
    }
}

/// Counts the first attempt of a step without dependencies. Such a step has no start record,
/// because the begin record implies it.
fn count_first_attempt(summary: &mut StepSummary, began_at: Timestamp) {
    if summary.attempts == 0 {
        summary.attempts = 1;
        summary.started_at.get_or_insert(began_at);
    }
}

fn started(summary: &mut StepSummary, at: Timestamp, work: Work, attempt: u32) {
    match work {
        Work::Execute => {
            summary.state = StepState::Executing;
            summary.attempts = attempt;
            summary.started_at.get_or_insert(at);
        }
        Work::Compensate => {
            summary.state = StepState::Compensating;
            summary.compensation_attempts = attempt;
            summary.compensation_started_at.get_or_insert(at);
        }
    }
}

fn parked(stored: &mut StoredCoordination, at: Timestamp, step: u32, work: Work, message: &str) {
    update_step(stored, step, |summary| {
        summary.state = StepState::Parked;
        summary.parked_at = Some(at);
        summary.note = Some(message.to_owned());
    });
    let id = stored.steps.get(step as usize).map_or("", |summary| &summary.operation_id);
    let message = format!(
        "failed to {} operation '{id}', and no retries are left: {message}; fix the cause, \
         then redrive the operation",
        work.as_str()
    );
    stored.state = TransactionState::Failed;
    stored.reason = Some(Reason::new("step.parked", message));
}

fn redriven(stored: &mut StoredCoordination, step: u32, reason: Option<&String>) {
    update_step(stored, step, |summary| {
        summary.parked_at = None;
        if let Some(reason) = reason {
            summary.note = Some(reason.clone());
            summary.redrives.push(reason.clone());
        }
        summary.state = match summary.compensation_started_at {
            Some(_) => StepState::Compensating,
            None => StepState::Executing,
        };
    });
    if stored.steps.iter().any(|summary| summary.state == StepState::Parked) {
        return;
    }
    stored.reason = None;
    stored.state = match stored.decision {
        None => TransactionState::Preparing,
        Some(Decision::Commit) => TransactionState::Committing,
        Some(Decision::Abort) => TransactionState::Aborting,
    };
}
