//! Handles the worker's responses to tasks: completes calls, retries them, or parks them.
//!
//! Invariant: a failure that uses up a retry is recorded before the next attempt starts.

use std::sync::Arc;
use std::time::Duration;

use super::failures::FailedAttempt;
use super::open_calls::{Activity, Group, OpenCall};
use super::retries::{Verdict, is_outage_recorded, requested_delay};
use crate::model::size::shortened;
use crate::model::time::Timestamp;
use crate::model::workflow::history::{CallKind, CallNumber, Completion, Entry, FUNCTION, Failure};
use crate::model::workflow::traceback::Traceback;
use crate::protocol::Effect;
use crate::protocol::workflow::boundary::{Obstacle, Policy, Purpose, RunEffect, TaskAnswer};
use crate::protocol::workflow::function::PendingJob;
use crate::protocol::workflow::rules::call::Rule;
use crate::protocol::workflow::{Effects, PAUSE, Phase, Workflow};

const IN_DOUBT: &str = "the step is a pivot and may have succeeded; check that, and then retry or \
    resolve the step";

/// From this number of errors of the function on, one that is known is not recorded again.
const FUNCTION_ERRORS_REPEATED: usize = 10;

/// The message of a failed attempt, and its traceback.
type Report = (String, Option<Traceback>);

impl Workflow {
    pub(crate) fn answered(
        &mut self,
        now: Timestamp,
        (call, answer): (CallNumber, TaskAnswer),
        effects: &mut Effects,
    ) {
        if call == FUNCTION {
            return self.suspicion.isolated();
        }
        let time = self.run_time(now);
        let Some(open) = self.open.get(call).filter(|_| self.phase == Phase::Active) else {
            return;
        };
        let Activity::Working { purpose, is_interrupted } = open.activity else { return };
        let seed = self.seed ^ (u64::from(call) << 32) ^ (u64::from(open.attempt) << 16);
        let is_unwanted = is_interrupted && open.is_abandoned;
        let had_slot = open.has_slot;
        if open.is_isolated {
            // A crash before the record would count against this call, whoever has caused it.
            self.open.update(call, |open| open.is_isolated = false);
            effects.late.push(Effect::Run(RunEffect::EndIsolation(call)));
            self.suspicion.raise();
        }
        if matches!(answer, TaskAnswer::RetryInDoubt(_)) {
            self.open.update(call, |open| open.is_in_doubt = true);
        }
        match (purpose, answer) {
            (_, TaskAnswer::Completed(completion, at)) => {
                self.complete(at.map_or(time, |at| at.min(time)), call, completion);
            }
            (_, TaskAnswer::Pending) => self.pending(call, purpose),
            _ if is_unwanted => {}
            (
                Purpose::Attempt,
                TaskAnswer::Failed { error, message, summary, is_outage, is_in_doubt, policy },
            ) => {
                self.open.update(call, |open| {
                    open.is_in_doubt |= is_in_doubt;
                    open.is_outage = is_outage;
                });
                let raised = Completion::Raised { error, message, had_no_effect: false };
                self.failed(time, (call, seed), (shortened(summary), raised), policy);
            }
            (Purpose::Attempt, TaskAnswer::RetryAfter(least) | TaskAnswer::RetryInDoubt(least)) => {
                let name = self.target_of(call).map_or("", |target| &target.name);
                let message = format!("{name}() asked to be retried after {least:?}");
                self.retry(
                    time,
                    call,
                    Failure::Requested,
                    (message, None),
                    requested_delay(least, seed),
                );
            }
            (Purpose::Attempt, TaskAnswer::NeedsCode { message, is_bug, traceback, obstacle }) => {
                self.hold(now, call, (shortened(message), traceback), is_bug, obstacle);
            }
            _ => {}
        }
        if self.open.get(call).is_some_and(OpenCall::has_task) {
            if is_interrupted {
                self.open.apply(Rule::Interrupted, call, Activity::Ready);
            } else {
                self.open.apply(Rule::Pause, call, Activity::Paused(now + PAUSE));
            }
        }
        if purpose == Purpose::Attempt {
            self.release_step_slot(call);
            // The next attempt is recorded, and must not count this one as a crash.
            if had_slot && self.history.calls.get(&call).is_some_and(|it| it.attempts.is_running())
            {
                self.note_failure(time, call, Failure::Shutdown, Report::default(), None);
            }
        }
    }

    fn pending(&mut self, call: CallNumber, purpose: Purpose) {
        let Some(recorded) = self.history.calls.get(&call) else { return };
        let is_child = recorded.scheduled.target.kind == CallKind::Child;
        let due = recorded.attempts.due;
        match purpose {
            Purpose::Isolate => {
                self.open.update(call, |open| open.is_isolated = true);
                self.open.apply(Rule::Admit, call, Activity::Isolated);
            }
            Purpose::Inspect => {
                self.open.update(call, |open| open.may_have_committed = false);
                self.open.apply(Rule::Inspected, call, Activity::Ready);
                if let Some(due) = due {
                    self.open.apply(Rule::Delay, call, Activity::Delayed(due));
                }
            }
            Purpose::Attempt if is_child => {
                self.open.update(call, |open| {
                    open.arguments = None;
                    open.is_failing = false;
                });
                self.open.apply(Rule::Delegate, call, Activity::Delegated);
                self.note(Entry::ChildStarted { call });
            }
            Purpose::Stop | Purpose::Abort if is_child => {
                self.open.update(call, |open| open.is_stopping = true);
                self.open.apply(Rule::Delegate, call, Activity::Delegated);
            }
            _ => {}
        }
    }

    fn failed(
        &mut self,
        time: Timestamp,
        (call, seed): (CallNumber, u64),
        (summary, raised): (String, Completion),
        reported: Option<Arc<Policy>>,
    ) {
        let (Some(open), Some(recorded)) = (self.open.get(call), self.history.calls.get(&call))
        else {
            return;
        };
        let (mut policy, is_outage) = (self.policy_of(&recorded.scheduled), open.is_outage);
        if open.is_compensation && !is_outage {
            Arc::make_mut(&mut policy).max_retries = Some(self.settings.compensation_retries);
        }
        if self.history.abort_reason.is_some()
            && !self.policies.contains_key(&call)
            && !open.is_compensation
        {
            // A limit that the worker does not report may have been reached.
            let unknown = || Policy { max_retries: (!is_outage).then_some(0), ..(*policy).clone() };
            let limits = reported.map_or_else(unknown, Arc::unwrap_or_clone);
            policy = Arc::new(Policy { target: Arc::clone(&policy.target), ..limits });
        }
        // Compensating the earlier calls would be wrong if the pivot has succeeded.
        let target = &policy.target;
        let is_in_doubt = target.is_pivot
            && !target.is_compensable
            && (open.is_in_doubt || recorded.attempts.is_in_doubt);
        let must_succeed = recorded.scheduled.is_after_pivot || open.is_compensation || is_in_doubt;
        let traceback = raised.traceback().map(Traceback::from);
        match recorded.attempts.after_error((is_outage, open.outages), &policy, seed) {
            Verdict::Retry(failure, delay) => {
                self.retry(time, call, failure, (summary, traceback), delay);
            }
            Verdict::Exhausted => {
                let summary = if is_in_doubt { format!("{summary}; {IN_DOUBT}") } else { summary };
                self.note_failure(time, call, Failure::Error, (summary, traceback), None);
                if must_succeed {
                    self.note(Entry::Parked { call, at: time });
                    self.open.apply(Rule::Park, call, Activity::Parked);
                } else {
                    self.complete(time, call, raised);
                }
            }
        }
    }

    fn retry(
        &mut self,
        time: Timestamp,
        call: CallNumber,
        failure: Failure,
        report: Report,
        delay: Duration,
    ) {
        let outages = self.open.get(call).map_or(0, |open| open.outages);
        let is_outage = failure == Failure::Outage;
        self.open.update(call, |open| {
            open.outages = if is_outage { outages.saturating_add(1) } else { 0 };
            open.outage_due = is_outage.then_some(time + delay);
            (open.is_failing, open.is_moved) = (true, false);
        });
        self.open.apply(Rule::Delay, call, Activity::Delayed(time + delay));
        // A long delay must survive a suspension, and a pivot records all of its attempts.
        let is_needed = delay >= self.settings.suspension_min
            || self.target_of(call).is_some_and(|target| target.is_pivot);
        if !is_outage || is_outage_recorded(outages) || is_needed {
            self.note_failure(time, call, failure, report, Some(time + delay));
        }
    }

    fn hold(
        &mut self,
        now: Timestamp,
        call: CallNumber,
        report: Report,
        is_bug: bool,
        obstacle: Obstacle,
    ) {
        let Some(recorded) = self.history.calls.get(&call) else { return };
        let code = self.policy_of(&recorded.scheduled).code.clone();
        let bug = Failure::Bug { instance: self.assignment.owner.clone(), code };
        // Missing code is recorded only to show that the attempt has not crashed.
        if is_bug || recorded.attempts.is_running() {
            let failure = if is_bug { bug } else { Failure::Requested };
            self.note_failure(self.run_time(now), call, failure, report.clone(), None);
        }
        // Missing code may still be loaded.
        let retry_at = (!is_bug).then_some(now + self.settings.code_retry_interval);
        self.open.apply(Rule::Hold, call, Activity::Held { message: report.0, obstacle, retry_at });
    }

    fn note_failure(
        &mut self,
        at: Timestamp,
        call: CallNumber,
        failure: Failure,
        (message, text): Report,
        due: Option<Timestamp>,
    ) {
        let (attempt, is_in_doubt) =
            self.open.get(call).map_or((0, false), |open| (open.attempt, open.is_in_doubt));
        let is_outage =
            failure == Failure::Error && self.open.get(call).is_some_and(|open| open.is_outage);
        let errors = self.history.calls.get(&call).map(|it| &it.attempts.errors);
        let traceback =
            errors.zip(text).map(|(it, text)| it.parts_for(&text, attempt, due.is_none()));
        let traceback = traceback.unwrap_or_default();
        self.note(Entry::AttemptFailed {
            call,
            at,
            attempt,
            failure,
            message,
            due,
            is_in_doubt,
            is_outage,
            traceback,
        });
    }

    /// Records an error of the function for operators, unless a replay has only repeated it.
    pub(crate) fn note_function_error(&mut self, now: Timestamp, message: String, text: &str) {
        let errors = &self.history.function_errors;
        let last = errors.all().last();
        // Processes with different code may take turns, and must not fill the history.
        let is_same =
            |it: &FailedAttempt| it.message == message && it.traceback.as_deref() == Some(text);
        let is_repeated = last.is_some_and(is_same)
            || (errors.all().len() > FUNCTION_ERRORS_REPEATED && errors.all().iter().any(is_same));
        if !is_repeated {
            let attempt = last.map_or(1, |it| it.attempt.saturating_add(1));
            self.note(Entry::AttemptFailed {
                call: FUNCTION,
                at: self.run_time(now),
                attempt,
                failure: Failure::Error,
                message,
                due: None,
                is_in_doubt: false,
                is_outage: false,
                traceback: errors.parts_for(text, attempt, false),
            });
        }
    }

    /// Ends an open call, and passes its outcome to the function or to the compensations.
    pub(crate) fn complete(&mut self, at: Timestamp, call: CallNumber, completion: Completion) {
        let Some(open) = self.open.complete(call) else { return };
        self.release_step_slot(call);
        let Some(stored) = completion.map_value(|value| Some(self.store(value))) else { return };
        self.note(Entry::Completed { call, at, attempts: open.attempt, completion: stored });
        if self.execution.abandoned.contains(&call) {
            self.settle_abandoned(call);
        } else if self.function.is_catching_up() && !self.function.is_busy() {
            self.queue_backlog();
        } else if !open.is_compensation && !open.is_abandoned && !self.is_withheld(call) {
            self.execution.jobs.push(PendingJob::Result(call, Some(completion)));
        }
        if self
            .policies
            .get(&call)
            .is_some_and(|it| !it.target.is_compensable && !it.target.is_pivot)
        {
            self.policies.remove(&call);
        }
    }

    /// Notes that the service is closing, so that its running attempts do not count as crashes.
    pub(crate) fn close(&mut self, time: Timestamp) {
        self.is_closing = true;
        if self.phase == Phase::Active {
            for call in self.open.of(Group::Working).collect::<Vec<_>>() {
                let activity = self.open.get(call).map(|open| &open.activity);
                if matches!(activity, Some(Activity::Working { purpose: Purpose::Attempt, .. })) {
                    self.open.update(call, |open| open.is_in_doubt = true);
                    self.note_failure(time, call, Failure::Shutdown, Report::default(), None);
                }
            }
        }
    }
}
