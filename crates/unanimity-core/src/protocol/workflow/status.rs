//! Describes a run: its status in the journal, its row among the coordinations, and its alerts.
//!
//! Invariant: a machine raises each alert once, unless an operator has intervened since.

use super::function::Function;
use super::steps::open_calls::{Activity, Group};
use super::{Effects, History, Obstacle, Workflow};
use crate::model::outcome::{Outcome, OutcomeKind, TransactionState};
use crate::model::size::shortened;
use crate::model::step::{StepState, StepSummary};
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::history::{CallNumber, Completion, FUNCTION};
use crate::model::workflow::run::{
    PARKED_LISTED, ParkedCall, RunLog, RunState, RunStatus, Trouble, call_id,
};
use crate::protocol::Effect;

/// The prefix of the message of a run that this code cannot continue.
pub const NEEDS_CODE: &str = "waits for other code: ";
/// How an operator retries whatever is parked in a run.
pub(crate) const RETRY_HINT: &str = "call run.retry() or send the message 'unanimity.retry'";
/// The number of open calls that a status names.
const CALLS_NAMED: usize = 5;
/// The number of awaited topics, and of buffered ones, that a status names.
const TOPICS_NAMED: usize = 10;
/// The number of parked calls that raise alerts. Others follow when these have been handled.
const PARKED_ALERTS: usize = 1_000;

/// The outcome of a run that has not finished.
pub fn running_outcome() -> Outcome {
    Outcome::for_all_operations(OutcomeKind::Unknown, TransactionState::Preparing, 0)
}

/// All parked calls of the run with these records, except those for which a command has been sent.
pub fn parked_in(log: &RunLog) -> Vec<ParkedCall> {
    let history = History::of(log);
    let unhandled = history.inbox.iter().skip(history.handled);
    let commands: Vec<_> = unhandled.filter(|it| !it.body.is_for_function()).collect();
    let parked = history.calls.keys().filter_map(|number| parked_call(&history, *number));
    parked.filter(|parked| !commands.iter().any(|it| it.body.unparks(parked.call))).collect()
}

fn parked_call(history: &History, number: CallNumber) -> Option<ParkedCall> {
    let call = history.calls.get(&number).filter(|it| it.completed.is_none())?;
    Some(ParkedCall {
        at: call.attempts.parked_at?,
        call: number,
        name: call.scheduled.target.name.clone(),
        is_compensation: call.scheduled.undoes.is_some(),
        attempts: call.attempts.count,
        message: call.attempts.last_error()?.to_owned(),
    })
}

impl Workflow {
    /// Why this code cannot continue the run.
    pub(crate) fn reason_to_hold(&self) -> Option<&str> {
        if let Function::Parked { message, .. } = &self.function {
            return Some(message);
        }
        self.open.of(Group::Held).find_map(|call| match &self.open.get(call)?.activity {
            Activity::Held { message, .. } => Some(message.as_str()),
            _ => None,
        })
    }

    /// The obstacle that [`Self::reason_to_hold`] describes.
    fn obstacle(&self) -> Obstacle {
        let first = self.open.of(Group::Held).next().and_then(|call| self.open.get(call));
        match (&self.function, first.map(|it| &it.activity)) {
            (Function::Parked { .. }, _) => Obstacle::Code,
            (_, Some(Activity::Held { obstacle, .. })) => *obstacle,
            _ => Obstacle::Code,
        }
    }

    /// Whether the run was parked when its status was last written.
    pub(crate) fn was_parked(&self) -> bool {
        self.status.state == RunState::Parked
    }

    /// The first parked calls, and the number of the others.
    pub(crate) fn parked_calls(&self) -> (Vec<ParkedCall>, usize) {
        let first = self.open.of(Group::Parked).take(PARKED_LISTED);
        let more = self.open.count(Group::Parked).saturating_sub(PARKED_LISTED);
        (first.filter_map(|number| parked_call(&self.history, number)).collect(), more)
    }

    pub(crate) fn current_status(&self) -> RunStatus {
        let (kept, queue) = (self.status.kept, self.awaited_queue());
        if self.is_queued() {
            let (state, due) = (RunState::Queued, self.start_time());
            // Senders copy their messages to this run, even after it has read the loans.
            let host = self.history.loans.lent.values().next().or(self.open_host());
            let joined = self.joined().or(host).cloned();
            return RunStatus { state, due, queue, joined, kept, ..RunStatus::default() };
        }
        let is_decided = self.reason_to_hold().is_some() || self.history.abort_reason.is_some();
        if !self.function.is_current() && !is_decided {
            // A replay does not change what the run is waiting for.
            let is_blocked = self.status.is_blocked && !self.has_news();
            let status = RunStatus { queue, is_blocked, ..(*self.status).clone() };
            return if self.has_code() { status } else { self.status_without_code(status) };
        }
        let (parked, more_parked) = self.parked_calls();
        let topics = self.function.wait().map_or_default(|wait| wait.topics.as_slice());
        let (state, problem) = self.state_and_problem(parked.first());
        let (message, trouble) = problem.unzip();
        let name = |call: CallNumber| Some(self.target_of(call)?.name.clone());
        let is_function_parked = matches!(self.function, Function::Parked { .. });
        // An outage is not recorded with every attempt, so take the time from the history.
        let recorded = |call| self.history.calls.get(&call)?.attempts.due;
        let attempt = self.open.of(Group::Failing).next().and_then(recorded);
        let waits_only_for_calls =
            self.function.wait().is_some_and(|it| it.timer.is_none() && it.topics.is_empty());
        RunStatus {
            is_blocked: state == RunState::Waiting
                && waits_only_for_calls
                && self.execution.jobs.is_empty()
                && !self.open.is_empty()
                && !self.is_settling(),
            state,
            message,
            trouble: trouble.map(Box::new),
            calls: self.open.numbers().take(CALLS_NAMED).filter_map(name).collect(),
            topics: topics.iter().take(TOPICS_NAMED).cloned().collect(),
            more_topics: topics.len().saturating_sub(TOPICS_NAMED),
            due: self.function.timer().into_iter().chain(attempt).min(),
            is_stuck: is_function_parked && self.history.may_be_past_pivot(),
            parked,
            more_parked,
            queue,
            kept,
            ..RunStatus::default()
        }
    }

    /// Adds the fields that every status has. A new epoch alone is no reason for a record.
    pub(crate) fn completed_status(&self, status: RunStatus) -> RunStatus {
        RunStatus {
            is_past_pivot: self.history.is_past_pivot,
            buffered: self.buffered.iter().take(TOPICS_NAMED).cloned().collect(),
            more_buffered: self.buffered.iter().skip(TOPICS_NAMED).map(|(_, count)| count).sum(),
            fullness: self.fullness(),
            deadline: self.pending_deadline(),
            epoch: self.status.epoch,
            crashes: self.counted_crashes(),
            ..status
        }
    }

    /// The message of a run that this code cannot continue, and its cause.
    fn code_problem(&self) -> Option<(String, Trouble)> {
        let is_lost_commit = self.obstacle() == Obstacle::LostCommit;
        let prefix = if is_lost_commit { "" } else { NEEDS_CODE };
        let mut message = format!("{prefix}{}", self.reason_to_hold()?);
        if let Function::Parked { trouble, .. } = &self.function {
            if self.has_cleanup_left(trouble) && self.history.undelivered_cancellation().is_some() {
                message.push_str("; its cancellation waits too; abort it to skip its cleanup code");
            }
            return Some((message, trouble.clone()));
        }
        let call = self.open.of(Group::Held).next()?;
        let mut trouble =
            Trouble { call: Some(call), needs_code: true, is_lost_commit, ..Trouble::default() };
        if self.obstacle() == Obstacle::OtherStore {
            trouble.other_stores = self.replacements().cloned().collect();
        }
        Some((message, trouble))
    }

    fn state_and_problem(
        &self,
        parked: Option<&ParkedCall>,
    ) -> (RunState, Option<(String, Trouble)>) {
        let of = |call: Option<CallNumber>| Trouble { call, ..Trouble::default() };
        if let Some(problem) = self.code_problem() {
            return (RunState::Parked, Some(problem));
        }
        if let Some(parked) = parked {
            return (RunState::Parked, Some((parked.message.clone(), of(Some(parked.call)))));
        }
        let error_of =
            |call: CallNumber| Some((call, self.history.calls.get(&call)?.attempts.last_error()?));
        if let Some((call, error)) = self.open.of(Group::Failing).find_map(error_of) {
            return (RunState::Retrying, Some((error.to_owned(), of(Some(call)))));
        }
        if let Some(message) = self.completion().as_deref().and_then(Completion::error_message) {
            let call = self.history.abort_reason.is_none().then_some(FUNCTION);
            return (RunState::Undoing, Some((shortened(message.to_owned()), of(call))));
        }
        let is_waiting =
            self.function.wait().is_some() && self.open.are_all(&[Group::Delegated, Group::Queued]);
        (if is_waiting { RunState::Waiting } else { RunState::Running }, None)
    }

    pub(crate) fn raise_alerts(&mut self, effects: &mut Effects) {
        if !self.has_code() {
            return;
        }
        let request = &self.assignment.request;
        let (id, workflow) = (&request.id, &request.stores[0]);
        let held = self.reason_to_hold().map(|reason| {
            if self.obstacle() == Obstacle::LostCommit {
                return format!("the run '{id}' of {workflow} is parked: {reason}");
            }
            format!(
                "the run '{id}' of {workflow} {NEEDS_CODE}{reason}; start a service that can \
                 continue the run, or abort the run"
            )
        });
        let numbers = self.open.of(Group::Parked).take(PARKED_ALERTS);
        let new = numbers.filter(|number| self.alerted_calls.insert(*number));
        let parked = new.filter_map(|number| parked_call(&self.history, number)).map(|call| {
            let what = if call.is_compensation { "the compensation of " } else { "" };
            format!(
                "the run '{id}' of {workflow} is parked, because {what}{}() must succeed and has \
                 no retries left: {}; fix the cause, then redrive operation '{}:0'",
                call.name,
                call.message,
                call_id(id, call.call)
            )
        });
        for message in held.into_iter().chain(parked).collect::<Vec<_>>() {
            if self.alerts.insert(message.clone()) {
                // A replaced owner finds out when it writes the status, before anyone is alerted.
                effects.late.push(Effect::Alert { message });
            }
        }
    }

    /// The progress of the run's only operation. With a completion, the run ends `now`.
    pub(crate) fn step_summary(
        &self,
        completion: Option<&Completion>,
        now: Timestamp,
    ) -> StepSummary {
        let with = |key: &str, value: &Value| Some(Value::Map(vec![(key.into(), value.clone())]));
        let (state, result) = match completion {
            None => (StepState::Executing, None),
            Some(Completion::Returned(value)) => (StepState::Completed, with("value", value)),
            Some(Completion::Raised { error, .. }) => (StepState::Failed, with("error", error)),
            Some(_) if self.history.is_past_pivot => (StepState::Failed, None),
            Some(Completion::Stopped { .. }) => (StepState::Compensated, None),
        };
        let error = completion.and_then(Completion::error_message);
        StepSummary {
            failure: None,
            operation_id: self.assignment.request.operations[0].id.clone(),
            state,
            attempts: 1,
            compensation_attempts: 0,
            result,
            note: error.map(|it| shortened(it.to_owned())).or_else(|| self.status.message.clone()),
            started_at: Some(self.began_at),
            completed_at: completion.map(|_| now),
            compensation_started_at: None,
            compensated_at: None,
            parked_at: None,
            redrives: Vec::new(),
            tracebacks: Vec::new(),
            intervention: None,
            lock_wait_us: 0,
        }
    }
}
