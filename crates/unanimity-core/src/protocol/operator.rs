//! Decides an operator's commands for a coordination whose state machine is not at hand.
//!
//! Invariant: a command yields what the rebuilt machine would record, or is rejected. The journal's
//! summary has less than the records, so whatever it leaves open is rejected. The scenarios check
//! this after each of their records.

use std::sync::Arc;

use super::lifecycle::{requested_reason, resolved_reason};
use super::saga::{self, Undo};
use super::steps::number;
use super::stored::StoredCoordination;
use super::two_phase::contradicted_outcome;
use crate::model::ids::StoreName;
use crate::model::intervention::{Contradiction, Intervention};
use crate::model::notes::REVERSIBLE_PIVOT_KEY;
use crate::model::outcome::{Decision, Outcome, OutcomeKind, StoreSummary, TransactionState};
use crate::model::record::{Reason, Record};
use crate::model::request::CoordinationType;
use crate::model::step::{StepState, StepSummary, Work};
use crate::model::workflow::run::MessageBody;

/// What an operator asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// Undo the coordination if that is still possible. It states nothing about the stores.
    Abort,
    /// The operator states how the work that cannot proceed has ended.
    Resolve(Decision),
}

impl Command {
    /// The decision that the command asks for.
    pub fn decision(self) -> Decision {
        match self {
            Self::Abort => Decision::Abort,
            Self::Resolve(decision) => decision,
        }
    }

    /// The reason that is recorded with the decision.
    pub fn reason(self, stated: &str) -> Reason {
        match self {
            Self::Abort => requested_reason(stated),
            Self::Resolve(_) => resolved_reason(stated),
        }
    }

    /// The message that takes the command to a workflow run, whose machine then decides.
    pub fn message(self, stated: &str) -> Result<MessageBody, Rejection> {
        match self.decision() {
            Decision::Abort => Ok(MessageBody::Abort { reason: self.reason(stated).message }),
            Decision::Commit => Err(Rejection::CompletesRun),
        }
    }
}

/// Why a command is rejected, and what to do instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "each variant has its message")]
pub enum Rejection {
    #[error("it has already finished as {}", .0.as_str())]
    Finished(TransactionState),
    #[error("the opposite decision is already recorded and will be delivered")]
    Contradicts,
    #[error(
        "it has no decision, so a caller may already have seen it as aborted; the next service \
         that opens the journal will roll it back"
    )]
    Undecided,
    #[error(
        "a consensus service may already have decided to commit it; start a service with this \
         journal, which finishes it as decided, and aborts an undecided transaction"
    )]
    ConsensusDecides,
    #[error(
        "all stores have voted to commit it, and an earlier process may have committed it in some \
         of them; start a service that reaches the consensus cluster, which finishes it as \
         decided. If the cluster is lost, resolve it as commit while a service is running"
    )]
    MayHaveCommitted,
    #[error(
        "its last resource '{0}' records the outcome in the table unanimity_decisions; start a \
         service with this journal and that store to finish the coordination. If the store is \
         lost, call service.resolve() on that service"
    )]
    LastResourceDecides(StoreName),
    #[error(
        "a store rejected its change but still holds it; to retry the change, fix the cause and \
         start a service with that store (and if it stays open, resolve it while that runs), or to \
         discard the change, resolve the coordination as abort"
    )]
    Held,
    #[error(
        "it has operations with 'after_commit', which only a service can begin; start one with \
         this journal, and resolve the coordination while that runs"
    )]
    HasFollowUps,
    #[error(
        "none of its operations is waiting for an operator; the next service that opens the \
         journal will resume the coordination"
    )]
    NotWaiting,
    #[error(
        "its pivot '{0}' may have taken effect; start a service to get the pivot's response. If \
         the pivot keeps failing, check whether it took effect, and resolve the coordination"
    )]
    PivotInDoubt(String),
    #[error("it is past its point of no return; the next service will commit it")]
    PastPivot,
    #[error("its operations were accepted, and are never undone; resolve it if one keeps failing")]
    Accepted,
    #[error(
        "only its steps decide a choreographed saga; start their services, or resolve a step \
         that is parked. If a step's store does not exist, resolve the saga while a service is \
         running"
    )]
    Choreographed,
    #[error(
        "only its function can complete a workflow run; resolve one of its steps, or abort the run"
    )]
    CompletesRun,
    #[error("its steps are invalid: {0}")]
    InvalidSteps(#[from] saga::CheckError),
}

/// How a command takes effect.
#[derive(Clone, Debug)]
pub enum Action {
    /// The coordination already is as requested.
    Nothing,
    /// Write these records. No live process may own the coordination.
    Record(Vec<Record>),
    /// Send this message to the workflow run.
    Send(MessageBody),
}

/// Decides a command.
pub fn decide(
    stored: &StoredCoordination,
    command: Command,
    reason: &str,
) -> Result<Action, Rejection> {
    let agrees = stored.decision == Some(command.decision());
    if stored.completed_at.is_some() {
        return if agrees { Ok(Action::Nothing) } else { Err(Rejection::Finished(stored.state)) };
    }
    if command == Command::Abort && stored.decision.is_some() {
        return if agrees { Ok(Action::Nothing) } else { Err(Rejection::Contradicts) };
    }
    if stored.run.is_some() {
        return command.message(reason).map(Action::Send);
    }
    let records = match stored.request.kind {
        CoordinationType::TwoPhaseCommit | CoordinationType::EventSourcing => {
            vec![for_commit(stored, command, reason)?]
        }
        CoordinationType::SagaOrchestration => for_saga(stored, command, reason)?,
        CoordinationType::EventualConsistency => for_deliveries(stored, command, reason)?,
        CoordinationType::SagaChoreography => return Err(Rejection::Choreographed),
    };
    if records.is_empty() { Err(Rejection::NotWaiting) } else { Ok(Action::Record(records)) }
}

/// Like [`Command::Resolve`], after an operator has repaired the stores that contradict a decision.
pub fn mark(
    stored: &StoredCoordination,
    decision: Decision,
    reason: &str,
) -> Result<Action, Rejection> {
    let mut repaired = stored.clone();
    if stored.request.kind == CoordinationType::TwoPhaseCommit
        && stored.state == TransactionState::Failed
    {
        // An earlier release has not recorded which store it is.
        let is_it = |name: &&StoreName| {
            stored.stores.is_empty() || stored.stores.iter().any(|it| it.store == **name)
        };
        let stores = stored.request.stores.iter().filter(is_it);
        repaired.stores =
            stores.map(|it| StoreSummary::contradicting(it, Contradiction::Repaired)).collect();
    }
    decide(&repaired, Command::Resolve(decision), reason)
}

/// Whether the owner may have proposed a commit that the journal lacks. If it had a consensus
/// service, only a process that asks that service may then decide.
pub fn may_have_proposed(stored: &StoredCoordination) -> bool {
    let request = &stored.request;
    if stored.decision.is_some() || stored.completed_at.is_some() || request.is_workflow_run() {
        return false;
    }
    if request.kind != CoordinationType::SagaOrchestration {
        return request.kind == CoordinationType::TwoPhaseCommit
            && request.last_resource().is_none();
    }
    let Ok(plan) = saga::steps_of(&request.operations, |_| true) else { return true };
    let state = |step: usize| stored.steps.get(step).map_or(StepState::Pending, |it| it.state);
    // A step starts only when the results that it depends on are durable.
    let may_be_done = |(index, step): (usize, &saga::Step)| {
        !matches!(state(index), StepState::Failed | StepState::Parked)
            && step.depends_on.iter().all(|it| state(*it) == StepState::Completed)
    };
    let has_pivot = plan.iter().any(|step| step.is_pivot);
    plan.iter().enumerate().filter(|(_, step)| step.is_pivot || !has_pivot).all(may_be_done)
}

/// The record that aborts a coordination whose owner may be alive, if there is one. Only a
/// two-phase commit qualifies, because it changes nothing before the journal accepts its decision.
/// If there is a consensus service, the abort must win there before the record is written.
pub fn abort_next_to_owner(stored: &StoredCoordination, reason: &str) -> Option<Record> {
    let is_safe = stored.request.kind == CoordinationType::TwoPhaseCommit;
    match decide(stored, Command::Abort, reason) {
        Ok(Action::Record(mut records)) if is_safe => records.pop(),
        _ => None,
    }
}

/// The record that retries a step, unless the step is not parked.
pub fn redrive(
    stored: &StoredCoordination,
    operation_id: &str,
    reason: Option<&str>,
) -> Option<Record> {
    let is_it =
        |step: &StepSummary| step.state == StepState::Parked && step.operation_id == operation_id;
    let step = number(stored.steps.iter().position(is_it)?);
    Some(Record::Redriven { step, reason: reason.map(redrive_reason) })
}

/// The reason that the journal stores for a redriven step.
pub fn redrive_reason(reason: &str) -> String {
    Intervention::Retried.note(reason)
}

/// Either the decision, or an end record for which the operator takes responsibility.
fn for_commit(
    stored: &StoredCoordination,
    command: Command,
    stated: &str,
) -> Result<Record, Rejection> {
    let decision = command.decision();
    let reason = command.reason(stated);
    let request = &stored.request;
    let Some(standing) = stored.decision else {
        return match (request.last_resource(), decision) {
            _ if stored.is_prepared() => Err(Rejection::MayHaveCommitted),
            (Some(last), _) => Err(Rejection::LastResourceDecides(request.stores[last].clone())),
            (None, Decision::Commit) => Err(Rejection::Undecided),
            (None, Decision::Abort) => Ok(Record::decision(decision, Some(reason))),
        };
    };
    let outcome = if standing == decision {
        let (kind, state) = match decision {
            Decision::Commit if is_held(stored) => {
                return Err(Rejection::Held);
            }
            Decision::Commit if request.has_follow_ups() => return Err(Rejection::HasFollowUps),
            Decision::Commit => (OutcomeKind::Committed, TransactionState::Committed),
            Decision::Abort => (OutcomeKind::Aborted, TransactionState::Aborted),
        };
        Outcome::for_all_operations(kind, state, request.operations.len()).for_reason(reason)
    } else if stored.state == TransactionState::Failed {
        // A store has already contradicted the decision.
        contradicted_outcome(standing, decision, stated)
    } else {
        return Err(Rejection::Contradicts);
    };
    let resolved =
        |it: &StoreSummary| StoreSummary { resolution: Some(stated.to_owned()), ..it.clone() };
    let stores = stored.stores.iter().map(resolved).collect();
    Ok(Record::End { outcome, stores, steps: stored.steps.clone() })
}

/// Whether a store still has a change that it has rejected.
fn is_held(stored: &StoredCoordination) -> bool {
    if stored.stores.is_empty() {
        let older = stored.reason.as_ref().map(|it| Contradiction::older(&it.message));
        return older == Some(Contradiction::Held);
    }
    stored.stores.iter().any(|it| it.contradiction == Some(Contradiction::Held))
}

fn for_saga(
    stored: &StoredCoordination,
    command: Command,
    reason: &str,
) -> Result<Vec<Record>, Rejection> {
    let is_parked = |step: &StepSummary| step.state == StepState::Parked;
    match (stored.decision, command.decision()) {
        (Some(standing), asked) if standing != asked => Err(Rejection::Contradicts),
        (Some(standing), _) => {
            let work = if standing == Decision::Commit { Work::Execute } else { Work::Compensate };
            // After a commit, even a final failure is retried or parked.
            let is_due = |step: &StepSummary| {
                (is_failing(step) || step.state == StepState::Failed) && step.work() == work
            };
            Ok(settle(stored, is_due, Settlement::Done, reason))
        }
        (None, Decision::Commit) => Ok(settle(stored, is_parked, Settlement::Done, reason)),
        (None, Decision::Abort) => {
            check_reversible(stored, command)?;
            let reason = command.reason(reason);
            let mut records = settle(stored, is_parked, Settlement::NotDone, &reason.message);
            records.push(Record::decision(Decision::Abort, Some(reason)));
            Ok(records)
        }
    }
}

/// Rejects the abort of an undecided saga whose pivot has, or may have, taken effect.
fn check_reversible(stored: &StoredCoordination, command: Command) -> Result<(), Rejection> {
    let is_done = |step: &StepSummary| step.state == StepState::Completed;
    let is_reversible = stored.request.metadata.get(REVERSIBLE_PIVOT_KEY).is_some();
    let plan = saga::steps_of(&stored.request.operations, |_| is_reversible)?;
    let Some((pivot, step)) = plan.iter().zip(&stored.steps).find(|(it, _)| it.is_pivot) else {
        return if stored.steps.iter().all(is_done) { Err(Rejection::PastPivot) } else { Ok(()) };
    };
    if is_done(step) {
        return Err(Rejection::PastPivot);
    }
    // The begin record starts the steps that have no dependencies.
    let has_started = step.attempts > 0 || pivot.depends_on.is_empty();
    let is_answered_by_operator = command != Command::Abort && is_failing(step);
    if pivot.undo == Undo::Impossible && has_started && !is_answered_by_operator {
        return Err(Rejection::PivotInDoubt(step.operation_id.clone()));
    }
    Ok(())
}

fn for_deliveries(
    stored: &StoredCoordination,
    command: Command,
    reason: &str,
) -> Result<Vec<Record>, Rejection> {
    let settlement = match command {
        Command::Abort => return Err(Rejection::Accepted),
        // Either word settles the compensation of a choreographed saga.
        Command::Resolve(Decision::Abort) if stored.request.root.is_none() => Settlement::Abandoned,
        Command::Resolve(_) => Settlement::Done,
    };
    Ok(settle(stored, is_failing, settlement, reason))
}

/// Whether a step is parked, or has failed and is being retried.
fn is_failing(step: &StepSummary) -> bool {
    match step.state {
        StepState::Parked => true,
        StepState::Pending | StepState::Executing | StepState::Compensating => step.note.is_some(),
        StepState::Completed | StepState::Failed | StepState::Compensated => false,
    }
}

/// What an operator states about a failing step.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Settlement {
    Done,
    NotDone,
    Abandoned,
}

impl Settlement {
    pub(super) fn record(self, step: u32, work: Work, reason: &str) -> Record {
        Record::StepFailed {
            step,
            work,
            message: self.of(work).note(reason),
            is_unknown: false,
            is_final: self != Self::Done,
            is_passing: false,
            traceback: None,
            intervention: Some(self.of(work)),
            failure: None,
        }
    }

    pub(super) fn of(self, work: Work) -> Intervention {
        match (self, work) {
            (Self::Done, Work::Execute) => Intervention::Done,
            (Self::Done, Work::Compensate) => Intervention::Undone,
            (Self::NotDone, _) => Intervention::NotDone,
            (Self::Abandoned, _) => Intervention::Abandoned,
        }
    }
}

fn settle(
    stored: &StoredCoordination,
    is_selected: impl Fn(&StepSummary) -> bool,
    settlement: Settlement,
    reason: &str,
) -> Vec<Record> {
    let mut records = Vec::new();
    for (index, summary) in stored.steps.iter().enumerate().filter(|(_, it)| is_selected(it)) {
        let step = number(index);
        let work = summary.work();
        if summary.state == StepState::Parked {
            records.push(Record::Redriven { step, reason: None });
        }
        records.push(settlement.record(step, work, reason));
        if settlement == Settlement::Done {
            records.push(Record::StepDone { step, work, result: Arc::default() });
        }
    }
    records
}
