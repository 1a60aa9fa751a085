//! Schedules the calls of a run, and starts their tasks.
//!
//! Invariants: a call has at most one outstanding task. An abandoned call is stopped, and then
//! compensated if it may have had an effect; only a pivot is awaited instead. Compensations run one
//! at a time, after every abandoned call has ended.

use std::sync::Arc;

use super::open_calls::{Activity, Group, OpenCall};
use super::retries::{COMPENSATION_DELAYS, ISOLATED_FROM};
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::history::{
    CallKind, CallNumber, Cause, Completion, Entry, Origin, Scheduled, Stored, Target,
};
use crate::model::workflow::queue::{Holder, Stage};
use crate::protocol::Effect;
use crate::protocol::workflow::boundary::{
    Compensated, NewCall, Obstacle, Policy, Purpose, RunEffect, Task,
};
use crate::protocol::workflow::rules::call::Rule;
use crate::protocol::workflow::{Effects, Workflow};

const ABANDONED: &str = "the workflow is no longer waiting for it";

impl Workflow {
    /// Opens the calls that the history has not completed.
    pub(crate) fn reopen_calls(&mut self) {
        for (number, call) in self.history.calls.iter().filter(|(_, it)| it.completed.is_none()) {
            let (attempts, is_compensation) = (&call.attempts, call.scheduled.undoes.is_some());
            let activity = match attempts.parked_at {
                Some(_) => Activity::Parked,
                None if call.has_child => Activity::Delegated,
                None => attempts.due.map_or(Activity::Ready, Activity::Delayed),
            };
            let is_transaction = call.scheduled.target.kind == CallKind::Transaction;
            let open = OpenCall {
                activity,
                attempt: attempts.count,
                is_failing: attempts.due.is_some(),
                is_resumed: true,
                may_have_committed: is_transaction && attempts.parked_at.is_none(),
                is_compensation,
                has_slot: self.history.tickets.unused.contains(number),
                is_abandoned: self.history.abort_reason.is_some() && !is_compensation,
                ..OpenCall::default()
            };
            self.open.open(*number, open);
        }
    }

    /// Whether a call is being stopped or compensated, so that no new call may start.
    pub(crate) fn is_settling(&self) -> bool {
        !self.execution.to_undo.is_empty() || self.open.has(Group::Settling)
    }

    /// The declaration of a call: that of the current code, or else the recorded one.
    pub(crate) fn target_of(&self, call: CallNumber) -> Option<&Arc<Target>> {
        let current = self.policies.get(&call).map(|policy| &policy.target);
        current.or_else(|| Some(&self.history.calls.get(&call)?.scheduled.target))
    }

    /// The policy for the attempts of a call.
    pub(crate) fn policy_of(&self, scheduled: &Scheduled) -> Arc<Policy> {
        let declared = self.policies.get(&scheduled.undoes.unwrap_or(scheduled.call)).cloned();
        let unknown = || Arc::new(Policy::default_for(Arc::clone(&scheduled.target)));
        let policy = declared.unwrap_or_else(unknown);
        if scheduled.undoes.is_none() {
            return policy;
        }
        Arc::new(Policy {
            max_retries: None,
            delays: COMPENSATION_DELAYS,
            has_own_delays: false,
            code: policy.compensation_code.clone(),
            ..(*policy).clone()
        })
    }

    pub(crate) fn abandon(&mut self, call: CallNumber) {
        self.execution.abandoned.insert(call);
        if self.open.get(call).is_some() {
            self.open.update(call, |open| open.is_abandoned = true);
        } else {
            self.settle_abandoned(call);
        }
    }

    /// Handles an abandoned call that has ended.
    pub(crate) fn settle_abandoned(&mut self, call: CallNumber) {
        let has_succeeded = self
            .history
            .calls
            .get(&call)
            .is_some_and(crate::protocol::workflow::Call::has_succeeded);
        match self.target_of(call).filter(|target| target.is_pivot && has_succeeded) {
            Some(pivot) => self.execution.abandoned_pivot = Some(pivot.name.clone()),
            None => self.queue_compensations(vec![call]),
        }
    }

    /// Whether attempts and compensations may start.
    pub(crate) fn may_work(&self) -> bool {
        self.function.is_current() || self.history.abort_reason.is_some()
    }

    pub(crate) fn advance_calls(&mut self, now: Timestamp, effects: &mut Effects) {
        if self.is_closing || !self.advances_calls() {
            return;
        }
        self.open.wake(now, self.run_time(now));
        if self.may_work() && !self.reads.wants_history() {
            self.open.unblock();
        }
        self.advance_changed(now, effects);
        if let Some(name) = self.execution.abandoned_pivot.take() {
            let message = format!(
                "{name}() is a pivot (it cannot be undone), and succeeded after the workflow had \
                 stopped waiting for it; always await a pivot until it finishes"
            );
            return self.park_function(now, message, false, effects);
        }
        if !self.may_work() || self.open.has(Group::Settling) {
            return;
        }
        self.queue_final_compensations(effects);
        if self.has_code() {
            self.schedule_compensation(now);
        }
        if !self.is_settling() {
            if let Some(heir) = self.heir().cloned()
                && let Err(message) = self.catch_up(now, &heir, effects)
            {
                self.stop_rerun(message, effects);
                return self.advance_calls(now, effects);
            }
            for call in std::mem::take(&mut self.execution.new_calls) {
                self.schedule(now, call, None);
            }
        }
        self.advance_changed(now, effects);
    }

    fn advance_changed(&mut self, now: Timestamp, effects: &mut Effects) {
        if self.open.withdraws_pivots && !self.execution.rerun.holds_pivot() {
            self.withdraw_pivots(now);
        }
        while let Some(call) = self.open.next_changed().or_else(|| self.next_held_back()) {
            self.advance_call(now, call, effects);
        }
    }

    pub(crate) fn schedule(&mut self, now: Timestamp, new: NewCall, origin: Option<Origin>) {
        let NewCall { path, policy, arguments, undoing, draws, .. } = new;
        let call = self.history.next_call;
        let scheduled = Scheduled {
            call,
            at: self.run_time(now),
            path,
            target: Arc::clone(&policy.target),
            arguments: self.store(&arguments),
            undoing: undoing.map(|operations| self.store(&operations)),
            undoes: None,
            is_after_pivot: self.history.is_past_pivot,
            origin: origin.map(Box::new),
            draws,
        };
        self.note(Entry::Scheduled(scheduled));
        if policy.queue.is_some() {
            self.note(Entry::Deferred { call });
        }
        self.policies.insert(call, policy);
        self.open.open(call, OpenCall { arguments: Some(arguments), ..OpenCall::default() });
    }

    fn schedule_compensation(&mut self, now: Timestamp) {
        while let Some(undone) =
            self.execution.to_undo.front().and_then(|it| self.history.calls.get(it))
        {
            if undone.undone_by.is_some() {
                self.execution.to_undo.pop_front();
                continue;
            }
            if !self.history.values.is_complete() {
                return self.reads.want_history();
            }
            let call = self.history.next_call;
            let scheduled = Scheduled {
                call,
                at: self.run_time(now),
                path: undone.scheduled.path.clone(),
                target: Arc::clone(&undone.scheduled.target),
                arguments: Stored::Inline(Value::Null),
                undoing: None,
                undoes: self.execution.to_undo.pop_front(),
                is_after_pivot: false,
                origin: None,
                draws: None,
            };
            self.note(Entry::Scheduled(scheduled));
            return self.open.open(call, OpenCall { is_compensation: true, ..OpenCall::default() });
        }
    }

    fn advance_call(&mut self, now: Timestamp, call: CallNumber, effects: &mut Effects) {
        let (Some(open), Some(target)) = (self.open.get(call), self.target_of(call)) else {
            return;
        };
        // A pivot without attempts can be stopped like any step. So can, in an aborted run, one
        // whose attempts have had no effect.
        let is_dropped = self.history.abort_reason.is_some() && self.is_unused_pivot(call);
        let is_awaited = target.is_pivot && open.attempt > 0 && !is_dropped;
        let (kind, is_stopped) = (target.kind, open.is_abandoned && !is_awaited);
        // The child of a cancelled run must keep its pivot and its cleanup.
        let is_aborted = self.history.abort_reason.is_some()
            && !(kind == CallKind::Child && self.history.is_cancelled());
        let stop = if is_aborted { Purpose::Abort } else { Purpose::Stop };
        match open.activity {
            Activity::Working { purpose: Purpose::Attempt | Purpose::Isolate, .. }
                if is_stopped =>
            {
                self.interrupt(call, effects);
            }
            Activity::Working { .. } | Activity::Paused(_) => {}
            _ if open.may_have_committed => self.start_task(call, Purpose::Inspect, effects),
            _ if is_stopped && kind == CallKind::Step => {
                // A call that has had no effect is not compensated.
                let cause = is_dropped.then_some(Cause::Withdrawn);
                let completion = Completion::Stopped { message: ABANDONED.to_owned(), cause };
                self.complete(self.run_time(now), call, completion);
            }
            _ if is_stopped && open.is_stopping => {}
            _ if is_stopped => self.start_task(call, stop, effects),
            Activity::Ready | Activity::Isolated if self.may_be_withdrawn(call) => {
                self.hold_back_pivot(call);
            }
            Activity::Ready | Activity::Isolated if self.may_work() && self.has_code() => {
                self.attempt(now, call, effects);
            }
            Activity::Ready | Activity::Isolated => self.open.block(call),
            _ => {}
        }
    }

    pub(crate) fn interrupt(&mut self, call: CallNumber, effects: &mut Effects) {
        if let Some(Activity::Working { purpose, is_interrupted: false }) =
            self.open.get(call).map(|open| &open.activity)
        {
            self.open.apply(
                Rule::Interrupt,
                call,
                Activity::Working { purpose: *purpose, is_interrupted: true },
            );
            // The deliveries are recorded first, so that a replay abandons the same call.
            effects.late.push(Effect::Run(RunEffect::Interrupt(call)));
        }
    }

    /// Whether a call has the arguments and the slots for an attempt. If not, it waits for them.
    fn prepare_attempt(&mut self, now: Timestamp, call: CallNumber) -> bool {
        let has_arguments = self.open.get(call).is_some_and(|open| open.arguments.is_some());
        if !has_arguments && !self.history.values.is_complete() {
            self.reads.want_history();
        } else if self.acquire_run_slot(now) {
            return self.acquire_step_slot(now, call);
        }
        self.open.block(call);
        false
    }

    fn attempt(&mut self, now: Timestamp, call: CallNumber, effects: &mut Effects) {
        if !self.prepare_attempt(now, call) {
            return;
        }
        let (Some(recorded), Some(open)) = (self.history.calls.get(&call), self.open.get(call))
        else {
            return;
        };
        let (attempts, target) = (&recorded.attempts, &recorded.scheduled.target);
        if open.is_resumed && target.kind != CallKind::Child {
            let policy = self.policy_of(&recorded.scheduled);
            let signature = (&self.assignment.owner, policy.code.as_str());
            if let Some(message) =
                attempts.reason_to_hold(&target.name, signature, policy.max_retries)
            {
                self.release_step_slot(call);
                return self.open.apply(
                    Rule::Hold,
                    call,
                    Activity::Held { message, obstacle: Obstacle::Code, retry_at: None },
                );
            }
            let is_suspect = attempts.crashes_of(&policy.code) >= ISOLATED_FROM;
            if is_suspect && open.activity != Activity::Isolated {
                return self.start_task(call, Purpose::Isolate, effects);
            }
            self.note(Entry::AttemptStarted { call, code: policy.code.clone() });
        } else if attempts.due.is_some()
            && (open.outages == 0 || target.is_pivot)
            && target.kind != CallKind::Child
        {
            // The record stops an owner that was replaced during the delay. It also tells the next
            // owner that a pivot may have succeeded.
            let code = self.policy_of(&recorded.scheduled).code.clone();
            self.note(Entry::AttemptStarted { call, code });
        } else if let Some(due) = open.outage_due.filter(|at| !self.reads.is_current_at(*at)) {
            // An outage is rarely recorded, so a read stops an owner that was replaced.
            if due > self.run_time(now) {
                return self.open.apply(Rule::Delay, call, Activity::Delayed(due));
            }
            self.reads.want_messages();
            return self.open.block(call);
        }
        self.open.update(call, |open| {
            (open.attempt, open.is_resumed) = (open.attempt.saturating_add(1), false);
        });
        self.start_task(call, Purpose::Attempt, effects);
    }

    fn start_task(&mut self, call: CallNumber, purpose: Purpose, effects: &mut Effects) {
        if let Some(task) = self.task(call, purpose) {
            let rule = match purpose {
                Purpose::Attempt => Rule::Attempt,
                Purpose::Isolate => Rule::Isolate,
                Purpose::Inspect => Rule::Inspect,
                Purpose::Stop | Purpose::Abort => Rule::Stop,
            };
            self.open.apply(rule, call, Activity::Working { purpose, is_interrupted: false });
            effects.late.push(Effect::Run(RunEffect::Work(Box::new(task))));
        } else {
            let message = "the arguments of a call are missing from the history".to_owned();
            self.open.apply(
                Rule::Hold,
                call,
                Activity::Held { message, obstacle: Obstacle::Code, retry_at: None },
            );
        }
    }

    /// Builds a task. Only an attempt needs values, and fails if one is missing.
    fn task(&self, call: CallNumber, purpose: Purpose) -> Option<Task> {
        let (recorded, open) = (self.history.calls.get(&call)?, self.open.get(call)?);
        let scheduled = &recorded.scheduled;
        let original = self.history.calls.get(&scheduled.undoes.unwrap_or(call))?;
        let mut task = Task {
            call,
            id: recorded.id_in(&self.assignment.request.id),
            purpose,
            attempt: open.attempt,
            path: scheduled.path.clone(),
            target: Arc::clone(&scheduled.target),
            arguments: Arc::default(),
            compensation: None,
            crashes: 0,
            failures: recorded.attempts.failures,
            is_redriven: recorded.attempts.is_redriven,
            generation: self.history.generation_number(),
            is_rated: self.history.tickets.stage_of(Holder::Call(call)) == Some(Stage::Granted),
            other_stores: Vec::new(),
            key: original.scheduled.origin.as_ref().and_then(|it| it.key.clone()),
            inheritance: None,
            checkpoint: None,
        };
        if purpose == Purpose::Isolate {
            task.crashes = recorded.attempts.crashes_of(&self.policy_of(scheduled).code);
        }
        if purpose != Purpose::Attempt {
            return Some(task);
        }
        let is_transaction = |it: &Scheduled| it.target.kind == CallKind::Transaction;
        if is_transaction(scheduled) || scheduled.target.kind == CallKind::Child {
            task.other_stores = self.other_stores().collect();
            // A child would bind itself to those stores, which matters if its parent uses stores.
            // Only the first generation's history can show that it does not.
            let mut calls = self.history.calls.values();
            let may_clear = !task.other_stores.is_empty() && task.generation == 0;
            if may_clear && !calls.any(|it| is_transaction(&it.scheduled)) {
                task.other_stores.clear();
            }
        }
        let values = &self.history.values;
        task.checkpoint = recorded.checkpoint.as_ref().map(|it| it.value.clone());
        task.inheritance = self.inheritance_of(scheduled);
        let stored = || values.get(&original.scheduled.arguments).map(Arc::new);
        task.arguments = open.arguments.clone().or_else(stored)?;
        if open.is_compensation {
            let result = match self.history.completion_of(original)? {
                Completion::Returned(value) => Some(value),
                _ => None,
            };
            let undoing = match &original.scheduled.undoing {
                Some(stored) => Some(values.get(stored)?),
                None => None,
            };
            task.compensation = Some(Compensated { result, undoing });
        }
        Some(task)
    }
}
