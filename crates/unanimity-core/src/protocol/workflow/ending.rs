//! Compensates a run that has failed, and takes a run out of its machine: at its end, or while it
//! is idle.
//!
//! Invariants: calls are compensated in the reverse order of their results, each at most once. An
//! aborted run is not compensated if its pivot has succeeded. A parent is notified only after the
//! run is sealed, and the run ends only after its parent has been notified.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::boundary::{Outgoing, RunEffect, Sent};
use super::dispatch::dropped_item;
use super::function::Function;
use super::rules::function::Rule;
use super::steps::open_calls::Group;
use super::{Effects, Lifecycle, PAUSE, Phase, RunMachine, Start, Suspension, Workflow};
use crate::model::event::CoordinationEvent;
use crate::model::failure::FailureKind;
use crate::model::ids::CoordinationId;
use crate::model::notes::{CALL_KEY, INCARNATION_KEY, SCHEDULE_KEY};
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::record::Reason;
use crate::model::record::{Durability, Record};
use crate::model::size::shortened;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::dispatcher::schedule_id;
use crate::model::workflow::history::{CANCELLED, CallNumber, Cause, Completion, Entry};
use crate::model::workflow::queue::{Holder, Stage};
use crate::model::workflow::rerun::RESUMPTION_TOPIC;
use crate::model::workflow::run::{Message, MessageBody, RunState, RunStatus, call_number_in};
use crate::model::workflow::schedule::ScheduleCommand;
use crate::protocol::{Effect, Machine};

/// The idle time before a suspension grows with the number of calls, as does the cost of a replay.
const IDLE_PER_CALL: Duration = Duration::from_millis(10);
/// The longest idle time of a run that has not begun, and so needs no replay.
const IDLE_IN_QUEUE: Duration = Duration::from_secs(1);
/// The latest wake-up time that every journal can store, in the year 9999.
pub(crate) const WAKE_AT_MAX: Timestamp = Timestamp(253_402_214_400_000_000);

impl Workflow {
    /// Queues the compensations that these calls need.
    pub(crate) fn queue_compensations(&mut self, mut calls: Vec<CallNumber>) {
        let is_aborted = self.history.abort_reason.is_some();
        let history = &self.history;
        calls.retain(|number| {
            let Some(call) = history.calls.get(number) else { return false };
            let declared = self.policies.get(number).map(|policy| &policy.target);
            // Without the function, only the history knows how the call was declared.
            let target = declared.or(is_aborted.then_some(&call.scheduled.target));
            target.is_some_and(|target| target.is_compensable)
                && call.has_effect()
                && call.scheduled.undoes.is_none()
                && call.undone_by.is_none()
        });
        // An abandoned call has no delivery. It is queued last, when it has ended, but goes first.
        let order = |call: &CallNumber| {
            let delivered_as = history.calls.get(call).and_then(|it| it.delivered_as);
            Reverse((delivered_as.unwrap_or(usize::MAX), *call))
        };
        calls.sort_by_key(order);
        for call in calls {
            let position =
                self.execution.to_undo.partition_point(|queued| order(queued) <= order(&call));
            self.execution.to_undo.insert(position, call);
        }
    }

    /// Queues the compensation of every call, once the run has failed and its calls have ended.
    pub(crate) fn queue_final_compensations(&mut self, effects: &mut Effects) {
        let is_aborted = self.history.abort_reason.is_some();
        let has_failed = self.completion().is_some_and(|it| it.error_message().is_some());
        if self.execution.is_undoing_all || !has_failed || !self.open.is_empty() {
            return;
        }
        self.execution.is_undoing_all = true;
        if is_aborted && self.history.is_past_pivot {
            self.execution.to_undo.clear();
            return effects.late.push(Effect::Run(RunEffect::Warn(format!(
                "the run {} was aborted after its pivot step (the point of no return), so no steps \
                 are compensated",
                self.assignment.request.id
            ))));
        }
        self.queue_compensations(self.history.calls.keys().copied().collect());
    }

    /// Ends a cancelled run whose function has not begun, or is between two generations.
    pub(crate) fn cancel_uncalled(&mut self, reason: &str, effects: &mut Effects) {
        self.abort(format!("{CANCELLED}{reason}"), Some(Cause::Cancelled), effects);
    }

    /// Ends the run without its function.
    pub(crate) fn abort(&mut self, reason: String, cause: Option<Cause>, effects: &mut Effects) {
        if self.history.abort_reason.is_none() {
            self.note(Entry::Aborted { reason, cause });
            self.evict(Rule::Abort, Function::Absent, effects);
            self.execution.reset();
            for call in self.open.numbers().collect::<Vec<_>>() {
                self.open.update(call, |open| open.is_abandoned = !open.is_compensation);
            }
        }
    }

    /// The outcome of the run, once its function has finished or it was aborted.
    pub(crate) fn completion(&self) -> Option<Cow<'_, Completion>> {
        match (self.history.aborted(), &self.function) {
            (Some(aborted), _) => Some(Cow::Owned(aborted)),
            (None, Function::Finished { completion, .. }) => Some(Cow::Borrowed(completion)),
            _ => self.joined().map(|_| Cow::Owned(Completion::Returned(Value::Null))),
        }
    }

    pub(crate) fn is_ready_to_seal(&self) -> bool {
        let Some(completion) = self.completion() else { return false };
        (self.execution.is_undoing_all || completion.error_message().is_none())
            && self.open.is_empty()
            && self.execution.to_undo.is_empty()
            && !self.reads.is_active()
            && self.slots.reports.is_empty()
    }

    /// Closes the inbox, and ends the run or reports its end. All effects go into `early`.
    pub(crate) fn seal(&mut self, now: Timestamp, effects: &mut Effects) {
        let is_success = self.completion().is_some_and(|it| it.error_message().is_none());
        let (state, decision) = if is_success {
            (RunState::Running, Decision::Commit)
        } else {
            (RunState::Undoing, Decision::Abort)
        };
        let joined = self.joined().cloned().filter(|_| is_success);
        self.return_loans(is_success);
        let unread = if joined.is_some() { Vec::new() } else { self.dropped_messages() };
        let kept = self.status.kept;
        let status = RunStatus { state, unread, joined, kept, ..RunStatus::default() };
        self.write_batches(status, Durability::Lazy, &mut effects.early);
        (self.writes.due, self.slots.retry_at) = (None, None);
        self.apply(Lifecycle::Seal);
        let record = Record::Sealed { seen: self.reads.received(), outcome: decision };
        let messages = self.last_messages(now);
        if messages.is_empty() {
            // The journal rejects the end if it has rejected the seal.
            effects.early.push(Effect::Record { record, durability: Durability::Lazy });
            self.end(now, effects);
        } else {
            // The journal orders the messages after the seal, so the seal needs no sync.
            effects.early.push(Effect::Record { record, durability: Durability::Accepted });
            effects.early.push(Effect::Run(RunEffect::Send(messages)));
            // In a chain, the end depends on the messages. Forwarding one may take two writes, and
            // so may the first item of dropped work.
            if self.settings.has_chains
                && self.history.joined.is_none()
                && self.status.unread.is_empty()
            {
                self.end(now, effects);
            }
        }
        effects.early.append(&mut effects.late);
    }

    /// Each topic with the number of messages that the function has not received.
    pub(crate) fn unread(&self) -> Vec<(Text, u64)> {
        let undelivered = self.history.undelivered().filter_map(|message| match &message.body {
            MessageBody::Value { topic, .. } => Some(topic),
            _ => None,
        });
        let mut counts = BTreeMap::from_iter(self.buffered.clone());
        for topic in undelivered {
            *counts.entry(topic.clone()).or_default() += 1;
        }
        counts.into_iter().collect()
    }

    fn parent(&self) -> Option<(CoordinationId, CallNumber)> {
        let request = &self.assignment.request;
        let chosen = request.metadata.get(CALL_KEY).and_then(|it| it.as_int()?.try_into().ok());
        request.parent().zip(chosen.or_else(|| call_number_in(request.id.as_str())))
    }

    /// The messages that a sealed run sends before it ends.
    pub(crate) fn last_messages(&self, now: Timestamp) -> Vec<Outgoing> {
        let (request, time) = (&self.assignment.request, self.run_time(now));
        let tickets = self.history.tickets.all();
        let mut all = self.last_receipts(now);
        all.extend(tickets.map(|it| self.report(now, it, Stage::Released)));
        if let (Some((parent, call)), Some(completion)) = (self.parent(), self.completion()) {
            let mut completion = completion.into_owned();
            if let Completion::Returned(result) = &mut completion {
                result.pack_for_run();
            }
            let body = MessageBody::ChildEnded { call, completion };
            // The id says which incarnation of the parent the message is for.
            let incarnation = request.metadata.get(INCARNATION_KEY).and_then(Value::as_int);
            let id = incarnation.map_or_default(|it| it.to_string().into());
            all.push(Outgoing::Message(
                parent,
                Arc::new(Message { id, sent_at: time, body, lender: None }),
            ));
        }
        if let Some(schedule) = request.metadata.get(SCHEDULE_KEY).and_then(Value::as_text) {
            let body = MessageBody::Schedule(ScheduleCommand::RunEnded(request.id.clone()));
            all.push(Outgoing::command(schedule_id(schedule), time, body));
        }
        if let Some(run) = &self.status.joined {
            let unread = self.history.undelivered();
            all.extend(unread.map(|it| Outgoing::Message(run.clone(), Arc::clone(it))));
        }
        all.extend(self.unread_warning().map(|why| dropped_item(&request.id, "unread", why, time)));
        all
    }

    fn unread_warning(&self) -> Option<String> {
        let id = &self.assignment.request.id;
        let (unread, problem) = match &self.status.joined {
            Some(run) => {
                (&self.slots.rejected, format!("joined {run} too late to pass on messages"))
            }
            None => (&self.status.unread, "finished with unread messages".to_owned()),
        };
        let unread = unread.iter().filter(|(topic, _)| topic != RESUMPTION_TOPIC);
        let counts: Vec<_> = unread.map(|(topic, count)| format!("'{topic}' ({count})")).collect();
        (!counts.is_empty())
            .then(|| shortened(format!("the run {id} {problem}: {}", counts.join(", "))))
    }

    pub(crate) fn end_reported(&mut self, now: Timestamp, results: &[Sent], effects: &mut Effects) {
        if self.phase == Phase::Reporting && results.contains(&Sent::Failed) {
            self.apply(Lifecycle::ReportFailed);
            self.slots.retry_at = Some(now + PAUSE);
        } else if self.phase == Phase::Reporting {
            if self.note_rejected(now, results) {
                effects.early.push(Effect::Run(RunEffect::Send(self.last_messages(now))));
            } else {
                self.end(now, effects);
            }
        }
    }

    /// Counts the forwarded messages that came too late for the run that this one has joined.
    /// Returns whether they must still be listed as dropped.
    fn note_rejected(&mut self, now: Timestamp, results: &[Sent]) -> bool {
        if !self.slots.rejected.is_empty() || !results.contains(&Sent::Closed) {
            return false;
        }
        let mut counts = BTreeMap::<Text, u64>::new();
        for (outgoing, result) in self.last_messages(now).iter().zip(results) {
            if let (Outgoing::Message(to, message), Sent::Closed) = (outgoing, result)
                && let MessageBody::Value { topic, .. } = &message.body
                && self.status.joined.as_ref() == Some(to)
            {
                *counts.entry(topic.clone()).or_default() += 1;
            }
        }
        self.slots.rejected = counts.into_iter().collect();
        !self.slots.rejected.is_empty()
    }

    fn end(&mut self, now: Timestamp, effects: &mut Effects) {
        let Some(completion) = self.completion() else { return };
        let (id, outcome) = (self.assignment.request.id.clone(), outcome_of(&completion));
        let is_expected = matches!(self.function, Function::Finished { is_expected: true, .. })
            || matches!(completion.cause(), Some(Cause::Cancelled | Cause::CancelledWhileParked));
        let mut steps = vec![self.step_summary(Some(&completion), now)];
        if let Some(result) = steps[0].result.as_mut().filter(|_| outcome.is_success()) {
            result.pack_for_run();
        }
        let record = Record::End { outcome: outcome.clone(), stores: Vec::new(), steps };
        self.apply(Lifecycle::End);
        let out = &mut effects.early;
        out.push(Effect::Record { record, durability: Durability::Forced });
        out.extend(self.unread_warning().map(|it| Effect::Run(RunEffect::Warn(it))));
        let (success, state) = (outcome.is_success(), outcome.state.as_str());
        let completed = CoordinationEvent::Completed {
            failure: outcome.failure().map(|it| it.kind),
            id,
            success,
            state,
            duration: now.since(self.began_at),
            code: outcome.code.clone(),
            is_workflow_run: true,
            is_expected,
        };
        out.append(&mut effects.late);
        if self.start != Start::Confirmed {
            out.push(Effect::Answer(super::status::running_outcome()));
        }
        out.extend([Effect::Publish(completed), Effect::Finish(outcome), Effect::Close]);
    }

    /// Continues after the journal has rejected a suspension or a seal.
    pub(crate) fn outdated(&mut self) {
        self.apply(Lifecycle::Outdated);
        self.idle_until = None;
        self.reads.expect_more();
    }

    /// Suspends a run that has been idle for a while, or at least evicts a costly function.
    pub(crate) fn advance_idle(&mut self, now: Timestamp, effects: &mut Effects) {
        if self.must_move() {
            return self.suspend(self.move_time(now), effects);
        }
        if !self.can_leave_memory() {
            self.idle_until = None;
            return;
        }
        let calls = u32::try_from(self.history.calls.len()).unwrap_or(u32::MAX);
        let idle_time = self.settings.idle_before_suspension + IDLE_PER_CALL.saturating_mul(calls);
        let idle_time = if self.is_queued() { idle_time.min(IDLE_IN_QUEUE) } else { idle_time };
        if *self.idle_until.get_or_insert(now + idle_time) > now {
            return;
        }
        let due = self.next_due().map(|at| self.machine_time(at));
        let may_suspend = self.suspension == Suspension::Always
            || (self.suspension == Suspension::InQueue && self.awaited_queue().is_some());
        if may_suspend
            && due.is_none_or(|at| at >= now + self.settings.suspension_min)
            && !self.has_moved_attempt()
        {
            let wake_at = self.next_due().map(|at| at - self.settings.wake_lead_time);
            return self.suspend(wake_at, effects);
        }
        self.idle_until = Some(now + idle_time.max(self.settings.suspension_min));
        if let Function::Waiting { wait, .. } = &self.function
            && wait.is_costly
            && !self.may_hold_calls()
        {
            self.evict(Rule::Evict, Function::Evicted(wait.clone()), effects);
        }
    }

    fn suspend(&mut self, wake_at: Option<Timestamp>, effects: &mut Effects) {
        let (seen, epoch) = (self.reads.received(), self.epoch() + 1);
        let wake_at = wake_at.map(|at| at.min(WAKE_AT_MAX));
        let record = Record::Suspended { seen, epoch, wake_at };
        if !self.writes.entries.is_empty() || self.settled_epoch() != self.status.epoch {
            self.write_batches((*self.status).clone(), Durability::Lazy, &mut effects.late);
        }
        self.apply(Lifecycle::Suspend);
        effects.late.push(Effect::Record { record, durability: Durability::Accepted });
        effects.late.push(Effect::Run(RunEffect::Leave));
    }

    /// Whether only a timer or a message can continue the run.
    fn can_leave_memory(&self) -> bool {
        // A function that waits for nothing known may be waiting for an object outside the run.
        let has_reason = !self.open.is_empty()
            || self.function.wait().is_some_and(|it| it.timer.is_some() || !it.topics.is_empty());
        let is_replayed = self.function.matches_history() || self.history.abort_reason.is_some();
        self.is_idle()
            && !self.is_closing
            && self.respond_by().is_none()
            && !self.options.is_remote
            && !self.slots.reservations.is_waiting(Holder::Run)
            && (self.is_queued() || (has_reason && is_replayed))
            && self.open.are_all(&[Group::Delayed, Group::Delegated, Group::Queued])
    }
}

pub(crate) fn outcome_of(completion: &Completion) -> Outcome {
    let (code, message) = match completion {
        Completion::Returned(_) => {
            return Outcome::for_all_operations(
                OutcomeKind::Committed,
                TransactionState::Committed,
                1,
            );
        }
        Completion::Raised { message, .. } => ("transaction.aborted.step", message),
        Completion::Stopped { message, .. } => ("transaction.aborted.requested", message),
    };
    let raised = matches!(completion, Completion::Raised { .. }).then(|| FailureKind::Error.into());
    Outcome::for_all_operations(OutcomeKind::Aborted, TransactionState::Aborted, 1)
        .for_reason(Reason::new(code, shortened(message.clone())).with(raised))
}
