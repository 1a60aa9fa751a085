//! Runs and compensates a saga's steps, and parks those that need an operator.
//!
//! Invariants: the intent is recorded before a participant is called, and a result is on disk
//! before a dependent step starts. No compensation starts until every in-flight attempt and the
//! previous compensation have finished. Parking a step produces a forced record, an alert and a
//! response to the caller. An operator's action is recorded before it takes effect, and never
//! contradicts the decision.

use std::sync::Arc;
use std::time::Duration;

use crate::model::outcome::Decision;
use crate::model::record::{Durability, Reason};
use crate::model::step::{StepAnswer, StepResults, Work};
use crate::model::time::Timestamp;
use crate::model::value::Value;

use crate::protocol::lifecycle;
use crate::protocol::operator::Settlement;
use crate::protocol::steps;
use crate::protocol::steps::{Failure, Retries, StepPhase};

use super::{Effect, Machine, ProtocolError, Rule, Saga, State, Undo};

impl Saga {
    /// Writes the begin record and starts the steps that have no dependencies.
    pub(super) fn begin(&mut self, now: Timestamp, tokens: Vec<u64>) -> Vec<Effect> {
        let mut effects = self.lifecycle.begin(now, tokens, Durability::Forced);
        for step in self.first_steps() {
            self.steps.progress[step].start_attempt(now, Work::Execute);
            self.steps.asked(step);
            effects.push(self.execute(now, step, Work::Execute));
        }
        self.proceed(now, &mut effects);
        effects
    }

    /// The steps that have no dependencies. The begin record serves as the intent for their first
    /// attempt.
    pub(super) fn first_steps(&self) -> Vec<usize> {
        let steps = self.plan.steps.iter().enumerate();
        steps.filter(|(_, step)| step.depends_on.is_empty()).map(|(at, _)| at).collect()
    }

    /// Records the intents in one batch, then calls the participants.
    pub(super) fn start_attempts(
        &mut self,
        now: Timestamp,
        work: Work,
        steps: &[usize],
        effects: &mut Vec<Effect>,
    ) {
        let mut tries = Vec::with_capacity(steps.len());
        for step in steps {
            let attempt = self.steps.progress[*step].start_attempt(now, work);
            tries.extend(attempt.map(|attempt| (*step, attempt)));
            if work == Work::Execute {
                self.steps.asked(*step);
            }
        }
        effects.extend(steps::started(work, &tries));
        effects.extend(steps.iter().map(|step| self.execute(now, *step, work)));
    }

    fn execute(&self, now: Timestamp, step: usize, work: Work) -> Effect {
        Effect::Execute {
            step,
            work,
            attempt: self.steps.progress[step].attempts_of(work),
            context: self.context(step, work),
            timeout: self.attempt_timeout(now, step, work),
        }
    }

    /// The results of earlier steps. A compensation also receives the result of its own step.
    fn context(&self, step: usize, work: Work) -> StepResults {
        let through = &self.steps.results_through[step];
        let is_own = work == Work::Compensate && !through.is_empty();
        if is_own { through.clone() } else { self.steps.results.clone() }
    }

    /// The timeout for an attempt: the step's own, or else the saga's remaining time. Before the
    /// decision, it never extends past the caller's timeout. After the decision, each attempt gets
    /// the saga's full timeout.
    fn attempt_timeout(&self, now: Timestamp, step: usize, work: Work) -> Duration {
        let own = self.plan.steps[step].timeout;
        let is_bounded = self.lifecycle.decision.is_none()
            && work == Work::Execute
            && self.pending_abort.is_none();
        if is_bounded {
            let left = self.expires_at.since(now);
            own.map_or(left, |own| own.min(left))
        } else {
            own.unwrap_or(self.lifecycle.request().timeout.max(self.plan.step_timeout))
        }
    }

    pub(super) fn answered(
        &mut self,
        now: Timestamp,
        step: usize,
        (work, attempt): (Work, u32),
        answer: StepAnswer,
    ) -> Vec<Effect> {
        let is_awaited = self.steps.progress[step].is_awaited(work, attempt);
        if self.lifecycle.state == State::Ended || !is_awaited {
            return self.lifecycle.ignored();
        }
        self.save_response_since_decision(step, work, attempt, &answer);
        let mut effects = Vec::new();
        self.handle_response(now, step, work, answer, &mut effects);
        self.proceed(now, &mut effects);
        effects
    }

    pub(super) fn handle_response(
        &mut self,
        now: Timestamp,
        step: usize,
        work: Work,
        answer: StepAnswer,
        effects: &mut Vec<Effect>,
    ) {
        match Failure::from_answer(answer) {
            Ok(result) => {
                let is_step = work == Work::Execute;
                self.lifecycle.apply(if is_step { Rule::StepDone } else { Rule::StepCompensated });
                self.done(now, step, work, Arc::new(result), effects);
            }
            Err(failure) => {
                let operation = &self.lifecycle.request().operations[step];
                let failure = failure.for_new(self.is_new()).at(operation);
                let failure = self.steps.progress[step].note_traceback(work, failure);
                match work {
                    Work::Execute => self.attempt_failed(now, step, failure, effects),
                    Work::Compensate => self.compensation_failed(now, step, failure, effects),
                }
            }
        }
    }

    /// Completes a step or its compensation. The record is lazy, and `steps` forces it if
    /// necessary.
    pub(super) fn done(
        &mut self,
        now: Timestamp,
        step: usize,
        work: Work,
        result: Arc<Value>,
        effects: &mut Vec<Effect>,
    ) {
        self.steps.progress[step].completed(now, work, Arc::clone(&result));
        if work == Work::Execute {
            self.steps.done(step, Arc::clone(&result));
        }
        effects.push(steps::done(step, work, result));
    }

    fn attempt_failed(
        &mut self,
        now: Timestamp,
        step: usize,
        failure: Failure,
        effects: &mut Vec<Effect>,
    ) {
        let work = Work::Execute;
        let is_committed = self.lifecycle.decision == Some(Decision::Commit);
        let retries = self.plan.steps[step].retries;
        // If retries are disabled, do not repeat an attempt that may have taken effect while it can
        // still be compensated.
        let may_repeat = is_committed || retries.max > 0 || !failure.is_unknown();
        // After a commit, attempts are unlimited.
        let counted = if is_committed { Retries::by_default(retries.max) } else { retries };
        let counts_attempt = failure.counts_attempt(counted) || !may_repeat;
        let needs_record = self.steps.progress[step].failed(work, &failure, counts_attempt);
        let is_retried = match self.lifecycle.state {
            State::Executing => {
                !failure.is_final() && self.steps.progress[step].failures <= retries.max
            }
            _ => is_committed && !failure.is_final(),
        };
        if needs_record || !is_retried {
            effects.push(steps::failed(step, work, &failure, counts_attempt, !is_retried));
        }
        if is_retried {
            self.lifecycle.apply(Rule::AttemptFailed);
            effects.extend(self.retry_later(now, step, (work, &failure)));
        } else if is_committed {
            self.lifecycle.apply(Rule::StepParked);
            self.park(now, step, work, failure.message, effects);
        } else {
            self.lifecycle.apply(Rule::StepFailedFinally);
            self.steps.progress[step].give_up(now);
            if self.lifecycle.state == State::Executing {
                let reason = self.step_reason(step);
                self.pending_abort.get_or_insert(reason);
            }
        }
    }

    /// Before the decision: starts the next steps or makes the decision.
    pub(super) fn proceed_undecided(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if self.is_past_pivot() {
            return self.decide_commit(now, effects);
        }
        match self.pending_abort.clone() {
            Some(reason) => self.start_abort(now, reason, effects),
            None if now >= self.expires_at => {
                self.lifecycle.apply(Rule::TimedOut);
                let reason = self.time_out(now);
                self.start_abort(now, reason, effects);
            }
            None => self.start_ready_steps(now, effects),
        }
    }

    /// Whether the saga is past its point of no return.
    pub(super) fn is_past_pivot(&self) -> bool {
        let is_done = |at: usize| self.steps.progress[at].is_done();
        let all_done = || self.steps.done.len() == self.plan.steps.len();
        self.steps.order.pivot.map_or_else(all_done, is_done)
    }

    /// Whether the pivot has completed and cannot be undone.
    pub(super) fn is_pivot_irreversibly_done(&self) -> bool {
        self.pivot_without_undo().is_some_and(|pivot| self.steps.progress[pivot].is_done())
    }

    fn pivot_without_undo(&self) -> Option<usize> {
        self.steps.order.pivot.filter(|pivot| self.plan.steps[*pivot].undo == Undo::Impossible)
    }

    /// The pivot, if it has no compensation and may have taken effect.
    pub(super) fn unresolved_pivot(&self) -> Option<usize> {
        let pivot = self.pivot_without_undo()?;
        let progress = &self.steps.progress[pivot];
        (progress.is_in_flight() || progress.may_have_run || progress.is_parked()).then_some(pivot)
    }

    /// After a commit: starts the next steps or finishes the saga.
    pub(super) fn proceed_committed(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        self.start_ready_steps(now, effects);
        if self.lifecycle.state == State::Committing
            && self.steps.done.len() == self.plan.steps.len()
        {
            self.lifecycle.apply(Rule::CommitDone);
            self.lifecycle.end(now, self.view(), Durability::Lazy, effects);
        }
    }

    fn start_ready_steps(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        let is_waiting = |at: &usize| self.steps.progress[*at].phase == StepPhase::Waiting;
        let ready = std::mem::take(&mut self.steps.ready);
        let ready: Vec<usize> = ready.into_iter().filter(is_waiting).collect();
        if !ready.is_empty() {
            self.lifecycle.apply(Rule::StepsReady);
            self.start_attempts(now, Work::Execute, &ready, effects);
        }
    }
}

/// The minimum number of retries for a compensation, because a partly compensated saga is the worst
/// outcome.
const RETRIES_MIN: u32 = 3;

impl Saga {
    pub(super) fn compensate(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if self.lifecycle.state == State::Draining {
            if !self.steps.progress.sort().in_flight().is_empty() {
                return;
            }
            self.lifecycle.apply(Rule::Drained);
            self.steps.to_undo = None;
        }
        if self.steps.progress.sort().is_compensating() {
            return;
        }
        if let Some(step) = self.next_to_compensate() {
            self.lifecycle.apply(Rule::CompensateNext);
            self.start_attempts(now, Work::Compensate, &[step], effects);
        } else {
            self.lifecycle.apply(Rule::AbortDone);
            self.lifecycle.end(now, self.view(), Durability::Lazy, effects);
        }
    }

    /// The next step to compensate. Steps with an unknown effect come first, because no completed
    /// step can depend on them.
    fn next_to_compensate(&mut self) -> Option<usize> {
        let begun = self.steps.to_undo.take();
        let steps = &self.steps;
        let mut to_undo = begun.unwrap_or_else(|| {
            let unknown = steps.asked.iter().filter(|step| !steps.progress[**step].is_done());
            steps.done.iter().chain(unknown).copied().collect()
        });
        while to_undo.last().is_some_and(|step| !self.needs_compensation(*step)) {
            to_undo.pop();
        }
        let next = to_undo.last().copied();
        self.steps.to_undo = Some(to_undo);
        next
    }

    /// Whether a step still needs to be compensated.
    pub(super) fn needs_compensation(&self, step: usize) -> bool {
        let progress = &self.steps.progress[step];
        let has_effect = (progress.is_done() || progress.may_have_run)
            && !matches!(progress.phase, StepPhase::Compensated);
        match self.plan.steps[step].undo {
            Undo::Compensate => has_effect,
            Undo::NotNeeded => false,
            // By aborting, an operator asserts that the step did not run. In any other case the
            // participant is called and rejects the compensation, which parks the step.
            Undo::Impossible => {
                let is_operators = self
                    .lifecycle
                    .reason
                    .as_ref()
                    .is_some_and(|reason| reason.code == lifecycle::RESOLVED);
                has_effect && (progress.is_done() || !is_operators)
            }
        }
    }

    pub(super) fn compensation_failed(
        &mut self,
        now: Timestamp,
        step: usize,
        failure: Failure,
        effects: &mut Vec<Effect>,
    ) {
        let work = Work::Compensate;
        let retries = self.plan.steps[step].retries;
        // An outage never consumes an attempt, because a partly compensated saga is the worst
        // outcome.
        let counts_attempt = failure.counts_attempt(Retries::by_default(retries.max));
        let needs_record = self.steps.progress[step].failed(work, &failure, counts_attempt);
        let is_final =
            failure.is_final() || self.steps.progress[step].failures > retries.max.max(RETRIES_MIN);
        if retries.is_given && self.steps.progress[step].transient_failures() > retries.max {
            // The caller set a retry limit, so it expects a response after that many attempts.
            self.lifecycle.respond_by = self.lifecycle.respond_by.map(|at| at.min(now));
        }
        if needs_record || is_final {
            effects.push(steps::failed(step, work, &failure, counts_attempt, is_final));
        }
        if is_final {
            self.lifecycle.apply(Rule::CompensationParked);
            self.park(now, step, work, failure.message, effects);
        } else {
            self.lifecycle.apply(Rule::CompensationFailed);
            effects.extend(self.retry_later(now, step, (work, &failure)));
        }
    }
}

impl Saga {
    /// Whether the saga started in this process, which then validated its operations.
    fn is_new(&self) -> bool {
        let request = self.lifecycle.request();
        !self.is_rebuilt && request.root.is_none()
    }

    fn retry_later(
        &mut self,
        now: Timestamp,
        step: usize,
        how: (Work, &Failure),
    ) -> Option<Effect> {
        let request = self.lifecycle.request();
        self.steps.progress[step].retry_later(now, (request, step), how, &self.plan.backoff)
    }

    /// Parks a step that has run out of attempts. The caller has already applied the rule.
    pub(super) fn park(
        &mut self,
        now: Timestamp,
        step: usize,
        work: Work,
        message: String,
        effects: &mut Vec<Effect>,
    ) {
        self.steps.progress[step].phase = StepPhase::Parked(work);
        effects.push(steps::parked(step, work, message));
        effects.push(Effect::Alert { message: self.alert(step) });
        self.lifecycle.wait_for_operator(now, self.outcome(), effects);
    }

    /// Retries a parked step with a fresh attempt budget.
    pub(super) fn redriven(
        &mut self,
        now: Timestamp,
        step: usize,
        reason: Option<String>,
    ) -> Vec<Effect> {
        let StepPhase::Parked(work) = self.steps.progress[step].phase else {
            return self.lifecycle.ignored();
        };
        if self.lifecycle.state != State::Parked {
            return self.lifecycle.ignored();
        }
        self.lifecycle.apply(Rule::Redriven);
        self.steps.progress[step].redriven(reason.as_ref());
        let mut effects = vec![steps::redriven(step, reason)];
        self.start_attempts(now, work, &[step], &mut effects);
        self.unpark();
        self.proceed(now, &mut effects);
        effects
    }

    /// Handles an operator's decision.
    pub(super) fn resolved(
        &mut self,
        now: Timestamp,
        decision: Decision,
        reason: &str,
    ) -> Result<Vec<Effect>, ProtocolError> {
        let stated_reason = lifecycle::resolved_reason(reason);
        let is_abort = decision == Decision::Abort;
        match (self.lifecycle.state, self.lifecycle.decision) {
            (State::Locking, None) if is_abort && !self.lifecycle.is_resumed => {
                Ok(self.lifecycle.cancel_locking(stated_reason))
            }
            (State::Executing, None) if is_abort => Ok(self.request_abort(now, stated_reason)),
            (State::Proposing | State::Reading | State::InDoubt, None) => {
                Ok(self.resolve_doubt(now, decision, stated_reason))
            }
            (State::Parked, None) if is_abort => Ok(self.give_up_pivot(now, stated_reason)),
            (State::Parked, None) => Ok(self.complete_by_operator(now, reason)),
            (_, Some(standing)) if standing != decision => {
                Err(ProtocolError::contradicts(standing, decision))
            }
            (State::Committing | State::Compensating | State::Parked, Some(_))
                if !self.failing_steps().is_empty() =>
            {
                Ok(self.complete_by_operator(now, reason))
            }
            _ => Err(self.lifecycle.impossible("Resolved")),
        }
    }

    /// The steps that are parked, or that failed and are waiting for a retry.
    fn failing_steps(&self) -> Vec<(usize, Work)> {
        let progress = self.steps.progress.iter().enumerate();
        progress
            .filter_map(|(step, progress)| match progress.phase {
                StepPhase::Parked(work) | StepPhase::RetryAt(work, _) => Some((step, work)),
                _ => None,
            })
            .collect()
    }

    /// Completes the parked and failing steps that an operator has performed manually.
    fn complete_by_operator(&mut self, now: Timestamp, reason: &str) -> Vec<Effect> {
        self.lifecycle.apply(Rule::DoneByOperator);
        let mut effects = Vec::new();
        for (step, work) in self.failing_steps() {
            if self.lifecycle.decision.is_none() && !self.steps.progress[step].is_parked() {
                continue;
            }
            let progress = &mut self.steps.progress[step];
            progress.record_operator_note(step, work, Settlement::Done, reason, &mut effects);
            self.done(now, step, work, Arc::new(Value::Null), &mut effects);
        }
        self.unpark();
        self.proceed(now, &mut effects);
        effects
    }

    /// Aborts an undecided saga because an operator asserts that the pivot did not run.
    fn give_up_pivot(&mut self, now: Timestamp, stated_reason: Reason) -> Vec<Effect> {
        let mut effects = Vec::new();
        for (step, work) in self.failing_steps() {
            if self.steps.progress[step].is_parked() {
                self.steps.progress[step].record_operator_note(
                    step,
                    work,
                    Settlement::NotDone,
                    &stated_reason.message,
                    &mut effects,
                );
                self.steps.progress[step].give_up(now);
            }
        }
        self.lifecycle.apply(Rule::GivenUpByOperator);
        self.pending_abort = Some(stated_reason);
        self.unpark();
        self.proceed(now, &mut effects);
        effects
    }

    /// Leaves the `Parked` state once no step is parked.
    fn unpark(&mut self) {
        if self.lifecycle.state != State::Parked || !self.steps.progress.sort().parked().is_empty()
        {
            return;
        }
        self.lifecycle.apply(match self.lifecycle.decision {
            Some(Decision::Commit) => Rule::UnparkedCommit,
            Some(Decision::Abort) => Rule::UnparkedAbort,
            None => Rule::UnparkedUndecided,
        });
    }
}
