//! A store that executes and compensates steps, and the invariants of sagas and of eventual
//! consistency.
//!
//! The store fulfills the duties of a participant. In some runs it does not deduplicate steps, and
//! then it gets no call that its caller has given up, like a function in the caller's process.
//!
//! Whether the engine repeats or reorders calls is checked when it makes them. A process that has
//! been replaced cannot know the latest records, so it is only held to those that its call
//! requires.

use std::collections::BTreeMap;
use std::time::Duration;

use super::super::checks::{Verdict, ensure};
use super::model::{Flaw, Model, Protocol};
use super::rows;
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::outcome::{Decision, OutcomeKind, TransactionState};
use crate::model::record::Record;
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType};
use crate::model::step::{StepAnswer, StepState, TransientCause, Work};
use crate::model::value::Value;
use crate::participants::ExecuteCall;
use crate::protocol::replica::Coordination;
use crate::protocol::saga::{self, Step, Undo};

/// What the engine has been told about the execution or the compensation of an operation.
#[derive(Clone, Copy, Default)]
pub(super) struct Told {
    pub(super) calls: u32,
    /// The transient failures that must not use up an attempt.
    pub(super) uncounted: u32,
    pub(super) is_permanent: bool,
}

#[derive(Default)]
pub(super) struct Operation {
    /// Its execution always fails.
    pub(super) is_doomed: bool,
    was_done: bool,
    was_undone: bool,
    /// A failure promises that there was no effect, so calls up to this number are rejected too.
    refused_through: u64,
    pub(super) told: BTreeMap<&'static str, Told>,
    /// The unanswered executions by call number, each with its caller and its deadline.
    pub(super) in_flight: BTreeMap<u64, (InstanceId, Duration)>,
}

impl Operation {
    pub(super) fn is_in_effect(&self) -> bool {
        self.was_done && !self.was_undone
    }
}

pub(super) fn done() -> StepAnswer {
    StepAnswer::Done { result: Value::Int(1) }
}

pub(super) fn failed(retryable: bool) -> StepAnswer {
    StepAnswer::Failed { message: "it cannot".into(), retryable }
}

pub(super) fn unknown() -> StepAnswer {
    StepAnswer::Unknown { message: "it raised".into() }
}

pub(super) fn transient(cause: TransientCause) -> StepAnswer {
    StepAnswer::Transient { message: "not now".into(), cause }
}

pub(super) fn steps_of(request: &CoordinationRequest) -> Vec<Step> {
    let can_compensate = |it: &crate::model::operation::Operation| {
        matches!(it.body.get("compensation"), Some(Value::Map(_) | Value::Null))
    };
    saga::check(request, can_compensate).expect("generated sagas are valid")
}

pub(super) fn is_after_pivot(steps: &[Step], step: usize) -> bool {
    steps[step].depends_on.iter().any(|it| steps[*it].is_pivot || is_after_pivot(steps, *it))
}

/// Whether two operations of eventual coordinations are delivered in order.
fn shares_key(one: (&CoordinationRequest, usize), other: (&CoordinationRequest, usize)) -> bool {
    let (first, second) = (&one.0.operations[one.1], &other.0.operations[other.1]);
    let key = first.body.get("key");
    first.store == second.store
        && key == second.body.get("key")
        && (key.is_some() || one.0.id == other.0.id)
}

impl Model {
    pub(super) fn is_in_effect(&self, operation: &str) -> bool {
        self.state().operations.get(operation).is_some_and(Operation::is_in_effect)
    }

    /// Handles a call that has reached the store.
    pub(super) fn execute(&self, call: &ExecuteCall, from: &InstanceId, number: u64) -> StepAnswer {
        let is_owner = self.row(&call.request.id).is_some_and(|row| row.owner == *from);
        if self.draw() < self.transient {
            use TransientCause::{Conflict, ConnectionLost, Paused, Unreachable};
            return transient(self.network.pick(&[Conflict, ConnectionLost, Paused, Unreachable]));
        }
        let (drawn, mut state) = (self.draw(), self.state());
        let operation = state.operations.entry(call.operation().id.clone()).or_default();
        let is_stale = operation.refused_through > 0 && !is_owner;
        let deadline = operation.in_flight.get(&number).map(|(_, deadline)| *deadline);
        let is_awaited = is_owner && deadline.is_some_and(|it| self.network.now() < it);
        match call.work {
            Work::Execute if !self.deduplicates && !is_awaited && !self.has(Flaw::LateStepRuns) => {
                return unknown();
            }
            Work::Execute if self.deduplicates && operation.was_undone => return failed(false),
            Work::Execute if self.deduplicates && operation.was_done => return done(),
            Work::Execute if is_stale || number <= operation.refused_through => {
                return failed(true);
            }
            Work::Execute if operation.is_doomed || drawn < 8 => {
                operation.refused_through = number;
                return failed(!operation.is_doomed && drawn < 6);
            }
            Work::Compensate if drawn < 10 && !operation.was_undone => return failed(drawn < 8),
            _ if drawn < 14 => return unknown(),
            Work::Execute => {
                if operation.was_done {
                    self.network.count("steps that ran twice");
                }
                (operation.was_done, operation.was_undone) = (true, false);
            }
            Work::Compensate => operation.was_undone = true,
        }
        match drawn {
            0..18 => unknown(),
            18..20 => transient(TransientCause::ConnectionLost),
            _ => done(),
        }
    }

    /// Checks a call at the moment when the engine makes it.
    pub(super) fn check_call(&self, call: &ExecuteCall, caller: &InstanceId) -> Verdict {
        let row = self.row(&call.request.id).ok_or("a step is called without a begin record")?;
        let is_saga = row.request.kind == CoordinationType::SagaOrchestration;
        let is_first = if is_saga {
            call.work == Work::Execute && steps_of(&row.request)[call.step].depends_on.is_empty()
        } else {
            !(0..call.step).any(|it| shares_key((&row.request, it), (&row.request, call.step)))
        };
        // A compensating hop is recorded as the execution of an eventual operation.
        let work = if is_saga { call.work } else { Work::Execute };
        let is_intended = rows::attempts(&row, (call.step, work)).contains(&call.attempt);
        ensure(is_intended || is_first && call.attempt == 1, "a call's attempt is not recorded")?;
        let is_owner = row.owner == *caller;
        let is_repeated = is_owner && rows::done(&row, work).contains(&call.step);
        ensure(!is_repeated, "a step is called although it is recorded as done")?;
        if row.request.root.is_some() {
            self.check_hop(call)?;
        }
        match (is_saga, work) {
            (true, Work::Execute) => self.check_execution(call, &row, is_owner),
            (true, Work::Compensate) => self.check_compensation(call, &row, caller),
            (false, _) if is_owner && row.request.root.is_none() => {
                self.check_order(&row, call.step)
            }
            (false, _) => Ok(()),
        }
    }

    fn check_execution(&self, call: &ExecuteCall, row: &Coordination, is_owner: bool) -> Verdict {
        let (steps, done) = (steps_of(&row.request), rows::done(row, Work::Execute));
        for before in &steps[call.step].depends_on {
            ensure(done.contains(before), "a step is called before its dependency is recorded")?;
            let has_result = call.context.iter().any(|(step, _)| step == *before);
            ensure(has_result, "a step is called without the results before it")?;
        }
        if !is_owner || self.state().resolved.contains(&row.request.id) {
            return Ok(());
        }
        let decision = rows::decision(row);
        ensure(decision != Some(Decision::Abort), "a step is called after the abort")?;
        let is_early = is_after_pivot(&steps, call.step) && decision.is_none();
        ensure(!is_early, "a step after the pivot is called before the commit is recorded")?;
        let is_locked = row.request.consistency != ConsistencyLevel::Strong
            || self
                .journals
                .iter()
                .any(|it| !it.leader().exclusive_locks(&row.request.id).is_empty());
        ensure(is_locked, "a step is called without its locks")
    }

    fn check_compensation(
        &self,
        call: &ExecuteCall,
        row: &Coordination,
        caller: &InstanceId,
    ) -> Verdict {
        let is_aborted = rows::decision(row) == Some(Decision::Abort);
        ensure(is_aborted, "a compensation is called before the abort is recorded")?;
        if row.owner != *caller {
            return Ok(());
        }
        let (now, state) = (self.network.now(), self.state());
        let operations = row.request.operations.iter();
        let mut calls = operations
            .filter_map(|it| state.operations.get(it.id.as_str()))
            .flat_map(|it| it.in_flight.values());
        let is_running = calls.any(|(from, deadline)| from == caller && now < *deadline);
        ensure(!is_running, "a compensation is called while a step is running")?;
        let (steps, done) = (steps_of(&row.request), rows::done(row, Work::Execute));
        let Some(place) = done.iter().position(|step| *step == call.step) else { return Ok(()) };
        let undone = rows::done(row, Work::Compensate);
        let is_open = |it: &usize| steps[*it].undo == Undo::Compensate && !undone.contains(it);
        ensure(!done[place + 1..].iter().any(is_open), "compensations are out of order")?;
        let has_result = call.context.iter().any(|(step, _)| step == call.step);
        ensure(has_result, "a compensation is called without the results before it")
    }

    /// A process orders the operations that it has accepted, and those that it adopted together.
    /// What it recovered at its start comes before everything that it has accepted.
    fn check_order(&self, row: &Coordination, step: usize) -> Verdict {
        let owned_since = self.journals[0].leader().adopted_at.clone();
        let recovered_at = self.journals[0].leader().recovered_at.get(&row.owner).copied();
        let ours = owned_since.get(&row.request.id).copied();
        for other in self.open_rows() {
            let theirs = owned_since.get(&other.request.id).copied();
            let is_recovered = ours.is_none() && theirs.is_some() && theirs == recovered_at;
            let is_ordered = other.owner == row.owner
                && other.order <= row.order
                && (theirs == ours || is_recovered);
            let count =
                if other.order == row.order { step } else { other.request.operations.len() };
            let done = rows::done(&other, Work::Execute);
            let is_ahead = |it: usize| {
                shares_key((&other.request, it), (&row.request, step))
                    && !done.contains(&it)
                    && !rows::is_given_up(&other, it)
            };
            if let Some(ahead) = (0..count).find(|it| is_ordered && is_ahead(*it)) {
                let which = if is_recovered { "the recovered " } else { "" };
                return Err(format!("an operation overtakes {which}{}:{ahead}", other.request.id));
            }
        }
        Ok(())
    }

    pub(super) fn check_parking(&self, row: &Coordination, (step, work): (usize, Work)) -> Verdict {
        let operation = &row.request.operations[step];
        let retries = operation.body.get("max_retries").and_then(Value::as_int).unwrap_or(3);
        let is_saga = row.request.kind == CoordinationType::SagaOrchestration;
        let called = if row.request.root.is_some() && !is_saga { Work::Compensate } else { work };
        let state = self.state();
        let told = state.operations[operation.id.as_str()].told.get(called.as_str());
        let told = told.copied().unwrap_or_default();
        let Some(Record::Begin { epoch, .. }) = rows::records(row).next() else { return Ok(()) };
        // A takeover counts the attempt that may have been running.
        let counted = told.calls - told.uncounted + (row.epoch - epoch);
        let is_exhausted = i64::from(counted) > retries;
        // A pivot whose effect is unknown can neither be compensated nor skipped.
        let is_in_doubt = is_saga && rows::decision(row).is_none();
        ensure(told.is_permanent || is_exhausted || is_in_doubt, "a step is parked too early")
    }

    pub(super) fn check_effects_of(&self, request: &CoordinationRequest) -> Verdict {
        let effects: Vec<_> =
            request.operations.iter().map(|it| self.is_in_effect(&it.id)).collect();
        let Some(row) = self.row(&request.id) else {
            return ensure(!effects.contains(&true), "a request without a record has effects");
        };
        let kind = rows::outcome(&row).ok_or("it has no end")?.kind;
        let is_resolved = self.state().resolved.contains(&request.id);
        let is_eventual = self.protocol == Protocol::Eventual;
        let is_committed = is_eventual || kind == OutcomeKind::Committed;
        let steps = (self.protocol == Protocol::Saga).then(|| steps_of(request));
        for (step, is_in_effect) in effects.into_iter().enumerate() {
            let planned = steps.as_ref().map(|steps| &steps[step]);
            let is_operators =
                rows::had_trouble(&row, step) || planned.is_some_and(|it| it.is_pivot);
            let is_free = is_resolved && is_operators
                || !is_committed && planned.is_some_and(|it| it.undo == Undo::NotNeeded);
            ensure(is_free || is_in_effect == is_committed, "a store differs from the outcome")?;
        }
        if self.protocol == Protocol::Route {
            return Ok(());
        }
        let is_given_up = (0..request.operations.len()).any(|it| rows::is_given_up(&row, it));
        let is_reported = !is_eventual || is_given_up == (kind == OutcomeKind::Heuristic);
        ensure(is_reported, "the outcome hides or invents an abandoned operation")?;
        let is_agreed = rows::is_agreed(&row, self.state().agreed.get(&request.id).copied());
        let is_free = is_resolved || !self.has_consensus;
        ensure(is_agreed || is_free, "the journal differs from the consensus service")?;
        check_summaries(&row)
    }

    /// A step without a recorded result runs again after a takeover, so its work has not finished.
    pub(super) fn check_finished(&self, id: &CoordinationId, state: TransactionState) -> Verdict {
        let Some(row) = self.row(id) else { return Ok(()) };
        let (done, undone) = (rows::done(&row, Work::Execute), rows::done(&row, Work::Compensate));
        let is_recorded = match (self.protocol, state) {
            (Protocol::Saga | Protocol::Eventual, TransactionState::Committed) => {
                (0..row.request.operations.len()).all(|step| done.contains(&step))
            }
            (Protocol::Saga, TransactionState::Aborted) => {
                let steps = steps_of(&row.request);
                done.iter().all(|it| steps[*it].undo != Undo::Compensate || undone.contains(it))
            }
            _ => true,
        };
        ensure(is_recorded, "the end was reported before the last result is recorded")
    }

    pub(super) fn check_reported(&self, id: &CoordinationId) -> Verdict {
        let end = self.row(id).and_then(|row| rows::outcome(&row).map(|it| it.kind));
        let was_told = |kind| self.state().reported.contains(&(id.clone(), kind));
        let is_wrong = match end {
            Some(OutcomeKind::Committed) => was_told(OutcomeKind::Aborted),
            Some(OutcomeKind::Aborted) | None => was_told(OutcomeKind::Committed),
            Some(_) => false,
        };
        ensure(!is_wrong, "the outcome contradicts what the caller was told")
    }
}

fn check_summaries(row: &Coordination) -> Verdict {
    let Some(Record::End { steps, .. }) = rows::records(row).next_back() else { return Ok(()) };
    let (done, undone) = (rows::done(row, Work::Execute), rows::done(row, Work::Compensate));
    let is_right = |(step, state)| match state {
        StepState::Completed => done.contains(&step),
        StepState::Compensated => undone.contains(&step),
        StepState::Pending | StepState::Failed => !done.contains(&step),
        _ => false,
    };
    let are_right = steps.iter().map(|summary| summary.state).enumerate().all(is_right);
    ensure(are_right, "the summary of a step differs from its records")
}
