//! Activates the workflow function, and applies its commands.
//!
//! Invariants: at most one activation is outstanding. What the function has abandoned or wants
//! compensated is not recorded; a replay reports it again, possibly differently if the code has
//! been fixed.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::boundary::{
    Activation, ActivationReply, Command, Delivery, Job, NewCall, RunEffect, Wait,
};
use super::rerun::Progress;
use super::rules::function::{Rule, State};
use super::steps::open_calls::Group;
use super::{Effects, PAUSE, Phase, Workflow};
use crate::model::size::shortened;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{CallNumber, Cause, Completion, Entry, Event, FUNCTION};
use crate::model::workflow::queue::Holder;
use crate::model::workflow::run::{CLEANUP_PATCH, Message, RunState, Trouble};
use crate::protocol::Effect;

/// How long a cancelled run whose code does not match waits for an owner that can run its cleanup.
pub(crate) const HANDOVER_WAIT: Duration = Duration::from_secs(5);

/// The state of the workflow function in the worker.
#[derive(Clone, Debug)]
pub(crate) enum Function {
    /// It is not in the worker. It is replayed, unless the run is aborted.
    Absent,
    /// Like `Absent`, but not before this time.
    Interrupted(Timestamp),
    /// A replay or a conversion is outstanding.
    Replaying,
    /// Another activation is outstanding.
    Running { is_catching_up: bool },
    /// It is idle. It is catching up from its replay until it has received what it missed.
    Waiting { wait: Wait, is_catching_up: bool },
    /// It was idle, and was dropped. It is replayed when it has a job.
    Evicted(Wait),
    /// It has returned or raised an error.
    Finished { completion: Completion, is_expected: bool },
    /// It has asked to continue as new, with these arguments.
    Continuing(Value),
    /// This code cannot continue the run.
    Parked {
        message: String,
        trouble: Trouble,
        /// When it is replayed again.
        retry_at: Timestamp,
        /// The time from which a cancellation aborts the run; `None` once that time has passed.
        abort_from: Option<Timestamp>,
    },
}

impl Function {
    fn state(&self) -> State {
        match self {
            Self::Absent | Self::Interrupted(_) => State::Absent,
            Self::Replaying => State::Replaying,
            Self::Running { .. } => State::Running,
            Self::Waiting { .. } => State::Waiting,
            Self::Evicted(_) => State::Evicted,
            Self::Finished { .. } => State::Finished,
            Self::Continuing(_) => State::Continuing,
            Self::Parked { .. } => State::Parked,
        }
    }

    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self, Self::Waiting { .. })
    }

    pub(crate) fn is_busy(&self) -> bool {
        matches!(self, Self::Replaying | Self::Running { .. })
    }

    /// Whether it is not in the worker, and may be brought there.
    pub(crate) fn is_due(&self, now: Timestamp) -> bool {
        matches!(self, Self::Absent) || matches!(self, Self::Interrupted(at) if *at <= now)
    }

    pub(crate) fn is_catching_up(&self) -> bool {
        matches!(
            self,
            Self::Running { is_catching_up: true } | Self::Waiting { is_catching_up: true, .. }
        )
    }

    pub(crate) fn wait(&self) -> Option<&Wait> {
        match self {
            Self::Waiting { wait, .. } | Self::Evicted(wait) => Some(wait),
            _ => None,
        }
    }

    pub(crate) fn timer(&self) -> Option<Timestamp> {
        self.wait()?.timer
    }

    /// Whether it is being replayed, or is about to be.
    pub(crate) fn needs_history(&self) -> bool {
        !matches!(self, Self::Waiting { .. } | Self::Running { .. })
    }

    /// Whether it has made all recorded calls, so that they may run.
    pub(crate) fn matches_history(&self) -> bool {
        !matches!(self, Self::Absent | Self::Interrupted(_) | Self::Replaying | Self::Parked { .. })
    }

    /// Whether it also has received everything that it had missed.
    pub(crate) fn is_current(&self) -> bool {
        self.matches_history() && !self.is_catching_up()
    }
}

/// The part of the state that is not recorded, because a replay or an abort derives it again.
#[derive(Clone, Debug, Default)]
pub(crate) struct Execution {
    /// What the function receives with its next activation.
    pub(crate) jobs: Vec<PendingJob>,
    /// The messages that it gets later, and the number of `jobs` that precede them.
    pub(crate) withheld: (usize, Vec<PendingJob>),
    /// The calls that the function has made, and that have not been scheduled.
    pub(crate) new_calls: VecDeque<NewCall>,
    /// The calls that the function no longer waits for.
    pub(crate) abandoned: BTreeSet<CallNumber>,
    /// The name of an abandoned pivot that has just succeeded.
    pub(crate) abandoned_pivot: Option<Text>,
    /// The calls to compensate, in order.
    pub(crate) to_undo: VecDeque<CallNumber>,
    /// Whether all remaining compensations have been queued.
    pub(crate) is_undoing_all: bool,
    /// Whether the function has returned, and continues as new because of an unread message.
    pub(crate) is_restarting: bool,
    /// In a rerun: how far it has come, and the time for the next activation.
    pub(crate) rerun: Progress,
    pub(crate) cue_time: Option<Timestamp>,
}

impl Execution {
    /// Forgets what the function has done. A pivot's success must still park it.
    pub(crate) fn reset(&mut self) {
        *self = Self { abandoned_pivot: self.abandoned_pivot.take(), ..Self::default() };
    }
}

/// A job for the next activation.
#[derive(Clone, Debug)]
pub(crate) enum PendingJob {
    /// The outcome of a call. If it is `None`, it is taken from the history.
    Result(CallNumber, Option<Completion>),
    Message(Arc<Message>),
    /// An activation is needed even without a job.
    Nothing,
}

impl Workflow {
    /// Changes the state of the function. Nothing else does.
    pub(crate) fn set_function(&mut self, rule: Rule, function: Function) {
        debug_assert_eq!(rule.after(self.function.state()), function.state(), "{rule:?}");
        self.applied[1] |= rule.bit();
        self.function = function;
    }

    pub(crate) fn activate(&mut self, rule: Rule, now: Timestamp, jobs: Vec<Job>) -> Effect {
        let function = match rule {
            Rule::Replay | Rule::Convert => Function::Replaying,
            _ => Function::Running { is_catching_up: self.function.is_catching_up() },
        };
        self.set_function(rule, function);
        self.activations += 1;
        let now = self.execution.cue_time.take().unwrap_or_else(|| self.run_time(now));
        let activation = Activation { now, jobs };
        Effect::Run(RunEffect::Activate(self.activations, activation))
    }

    /// Drops the function, and ignores the response to an outstanding activation.
    pub(crate) fn evict(&mut self, rule: Rule, then: Function, effects: &mut Effects) {
        self.set_function(rule, then);
        self.activations += 1;
        effects.early.push(Effect::Run(RunEffect::Evict));
    }

    pub(crate) fn advance_function(&mut self, now: Timestamp, effects: &mut Effects) {
        self.stop_if_stalled(now, effects);
        let is_over = self.history.abort_reason.is_some() || self.history.joined.is_some();
        if self.is_closing || is_over || self.is_queued() || !self.has_code() {
            return;
        }
        let time = self.run_time(now);
        match &mut self.function {
            function if function.is_due(now) => self.replay(now, effects),
            Function::Parked { retry_at, abort_from, .. } => {
                let is_due = *retry_at <= now;
                *abort_from = abort_from.filter(|at| *at > now);
                if let Some(reason) = self.parked_cancellation() {
                    let message = format!("aborted on request: {reason}");
                    self.abort(message, Some(Cause::CancelledWhileParked), effects);
                } else if is_due {
                    self.replay(now, effects);
                }
            }
            Function::Evicted(wait)
                if !self.execution.jobs.is_empty() || wait.timer.is_some_and(|at| at <= time) =>
            {
                self.replay(now, effects);
            }
            Function::Waiting { .. } => self.deliver(now, effects),
            Function::Finished { .. } | Function::Continuing(_) => self.execution.jobs.clear(),
            _ => {}
        }
    }

    /// The reason of a cancellation that this code cannot deliver, if it may abort the run.
    fn parked_cancellation(&self) -> Option<&str> {
        let Function::Parked { abort_from: None, trouble, .. } = &self.function else {
            return None;
        };
        // After a restore, the history may lack a pivot that has succeeded.
        let must_wait = self.has_cleanup_left(trouble)
            || self.history.may_be_past_pivot()
            || self.reason_of_restore().is_some();
        self.history.undelivered_cancellation().filter(|_| !must_wait)
    }

    /// Whether a cancellation must reach the function. Only an abort ends such a run without it.
    pub(crate) fn has_cleanup_left(&self, trouble: &Trouble) -> bool {
        let (history, status) = (&self.history, &self.status);
        let has_waited = !status.topics.is_empty() || status.due.is_some() && !self.is_queued();
        let has_run = has_waited || !history.calls.is_empty() || !history.events.is_empty();
        // Releases that recorded no code marked only some runs with cleanup code, or none.
        let is_unknown =
            has_run && history.code.as_ref().is_none_or(|it| it.fingerprint.is_empty());
        (is_unknown || history.patches.contains(CLEANUP_PATCH)) && !trouble.has_ended
    }

    /// When the function must begin or continue, unless it is waiting for a slot.
    pub(crate) fn timer(&self) -> Option<Timestamp> {
        let timer = self.function.timer().filter(|_| !self.follows_script());
        let timer = timer.or_else(|| self.start_time());
        let is_waiting = || {
            self.history.tickets.is_waiting(Holder::Resumption)
                || self.slots.reservations.is_waiting(Holder::Run)
        };
        timer.filter(|_| !is_waiting())
    }

    pub(crate) fn is_timer_due(&self, now: Timestamp) -> bool {
        self.function.timer().is_some_and(|at| at <= self.run_time(now))
    }

    fn replay(&mut self, now: Timestamp, effects: &mut Effects) {
        if !self.history.values.is_complete() {
            self.set_function(Rule::Reset, Function::Absent);
            return self.reads.want_history();
        }
        if self.history.is_too_new() {
            let message = "its history was written by a newer release of unanimity".to_owned();
            return self.park_function(now, message, false, effects);
        }
        if let Some(message) = self.reason_of_restore() {
            return self.park_function(now, message, false, effects);
        }
        if let Some(message) = self.reason_of_size(&[]) {
            return self.park_function(now, message, true, effects);
        }
        if !self.may_activate(now, effects) {
            return;
        }
        self.bind_stores();
        self.execution.reset();
        // An attempt may fail before the replay has declared its call again.
        self.policies.retain(|call, _| self.open.get(*call).is_some());
        for call in self.open.of(Group::Settling).collect::<Vec<_>>() {
            self.open.update(call, |open| open.is_abandoned = false);
        }
        let job = Job::Replay(Arc::clone(&self.history));
        self.run_function(Rule::Replay, now, vec![job], effects);
    }

    /// Activates an idle function, if it has something to receive.
    fn deliver(&mut self, now: Timestamp, effects: &mut Effects) {
        // No timer may fire before the results that preceded it are known.
        if self.open.has(Group::Uncertain) {
            return;
        }
        let is_cut = self.limit_backlog();
        let mut fires_timers = self.is_timer_due(now) && !self.is_resuming() && !is_cut;
        if let Some(Wait { timer: Some(timer), topics, .. }) = self.function.wait()
            && fires_timers
            && !topics.is_empty()
            && !self.reads.is_current_at(*timer)
        {
            // A message may have been sent before the deadline.
            self.reads.want_messages();
            fires_timers = false;
            if self.function.is_catching_up() {
                return;
            }
        }
        if self.execution.jobs.is_empty() && !fires_timers || self.follows_script() {
            if let Function::Waiting { is_catching_up, .. } = &mut self.function {
                *is_catching_up = false;
            }
            return;
        }
        if !self.acquire_run_slot(now) || !self.may_activate(now, effects) {
            return;
        }
        let pending = std::mem::take(&mut self.execution.jobs);
        self.execution.withheld.0 = 0;
        let mut jobs: Vec<Job> = pending.into_iter().filter_map(|job| self.job_of(job)).collect();
        jobs.extend(fires_timers.then_some(Job::Time));
        self.run_function(Rule::Deliver, now, jobs, effects);
    }

    pub(crate) fn job_of(&self, pending: PendingJob) -> Option<Job> {
        match pending {
            PendingJob::Result(number, completion) => {
                let call = self.history.calls.get(&number)?;
                let completion = completion.or_else(|| self.history.completion_of(call))?;
                let (path, at) = (call.scheduled.path.clone(), call.completed.as_ref()?.0);
                Some(Job::Result { path, completion, at })
            }
            PendingJob::Message(message) => Some(Job::Message(message)),
            PendingJob::Nothing => None,
        }
    }

    /// Queues the results and messages that the function has not received, ordered by their times.
    /// Messages keep their order, even if the clocks of their senders differ.
    pub(crate) fn queue_backlog(&mut self) {
        let calls = self.history.calls.iter().filter(|(number, call)| {
            call.delivered_as.is_none()
                && call.scheduled.undoes.is_none()
                && !self.execution.abandoned.contains(number)
                && !self.is_withheld(**number)
        });
        let mut results: Vec<(Timestamp, CallNumber)> = calls
            .filter_map(|(number, call)| Some((call.completed.as_ref()?.0, *number)))
            .collect();
        results.sort_unstable();
        let (mut results, mut jobs) = (results.into_iter().peekable(), Vec::new());
        let mut messages: Vec<_> = self.history.undelivered().collect();
        if self.options.succession.is_some_and(|it| it.debounce.is_some()) {
            // The messages that joined runs have forwarded may have arrived after later ones.
            messages.sort_by_key(|message| message.sent_at);
        }
        for message in messages {
            while let Some((_, call)) = results.next_if(|(at, _)| *at <= message.sent_at) {
                jobs.push(PendingJob::Result(call, None));
            }
            jobs.push(PendingJob::Message(Arc::clone(message)));
        }
        jobs.extend(results.map(|(_, call)| PendingJob::Result(call, None)));
        (self.execution.jobs, self.execution.withheld) = (jobs, Default::default());
    }

    pub(crate) fn replied(
        &mut self,
        now: Timestamp,
        reply: ActivationReply,
        effects: &mut Effects,
    ) {
        if !self.function.is_busy() {
            return;
        }
        if !self.is_queued() {
            self.began(Holder::Run);
        }
        let is_replay = matches!(self.function, Function::Replaying);
        let mut commands = match reply {
            ActivationReply::Converted(entries, next_call) if self.phase == Phase::Loading => {
                return self.converted(entries, next_call);
            }
            ActivationReply::Converted(..) | ActivationReply::Interrupted => {
                return self.interrupted(now, effects);
            }
            _ if self.phase != Phase::Active => return self.interrupted(now, effects),
            ActivationReply::Resolved(options) => return self.resolved(options),
            ActivationReply::Parked { message, is_bug, traceback } => {
                let call = traceback.is_some().then_some(FUNCTION);
                if let Some(traceback) = traceback {
                    self.note_function_error(now, shortened(message.clone()), &traceback);
                }
                self.suspicion.clear();
                self.park_function(now, message, is_bug, effects);
                if let Function::Parked { trouble, .. } = &mut self.function {
                    (trouble.call, trouble.has_ended) = (call, is_bug);
                }
                return;
            }
            ActivationReply::Waiting(commands, wait) => {
                if let Some(message) = self.reason_of_size(&commands) {
                    return self.park_function(now, message, true, effects);
                }
                self.buffered.clone_from(&wait.buffered);
                self.set_function(
                    Rule::Wait,
                    Function::Waiting { wait, is_catching_up: is_replay },
                );
                commands
            }
            ActivationReply::Finished { commands, completion, is_expected, unread } => {
                if let Some((traceback, message)) =
                    completion.traceback().zip(completion.error_message())
                    && self.history.calls.values().any(|it| it.scheduled.target.is_compensable)
                {
                    // The end record has it too, but follows the compensations.
                    self.note_function_error(now, message.to_owned(), traceback);
                }
                self.buffered = unread;
                self.set_function(Rule::Finish, Function::Finished { completion, is_expected });
                commands
            }
            ActivationReply::Continued { commands, arguments, unread } => {
                self.buffered = unread;
                self.set_function(Rule::Continue, Function::Continuing(arguments));
                commands
            }
        };
        if is_replay {
            self.history.streams.skip_recorded(&mut commands);
            self.bind_code();
        }
        let (events, mut abandoned) = (self.history.events.len(), BTreeSet::new());
        for command in commands {
            if let Command::Abandon(path) = &command {
                abandoned.insert(path.clone());
            }
            self.apply_command(command);
        }
        if is_replay {
            self.queue_backlog();
        }
        if let Some(heir) = self.heir().cloned()
            && let Err(message) = self.check_reply(now, &heir, (events, &abandoned))
        {
            self.stop_rerun(message, effects);
        }
    }

    fn interrupted(&mut self, now: Timestamp, effects: &mut Effects) {
        self.evict(Rule::Interrupted, Function::Interrupted(now + PAUSE), effects);
    }

    pub(crate) fn park_function(
        &mut self,
        now: Timestamp,
        message: String,
        is_bug: bool,
        effects: &mut Effects,
    ) {
        let has_waited = is_bug || self.status.state == RunState::Parked;
        let abort_from = (!has_waited).then_some(now + HANDOVER_WAIT);
        let (message, retry_at) = (shortened(message), now + self.settings.code_retry_interval);
        let trouble = Trouble { needs_code: true, ..Trouble::default() };
        self.evict(
            Rule::Park,
            Function::Parked { message, trouble, retry_at, abort_from },
            effects,
        );
        self.execution.new_calls.clear();
        self.execution.to_undo.clear();
        let is_idle = |call: &CallNumber| self.open.get(*call).is_some_and(|it| !it.has_task());
        for call in self.open.numbers().filter(is_idle).collect::<Vec<_>>() {
            self.release_step_slot(call);
        }
    }

    fn apply_command(&mut self, command: Command) {
        match command {
            Command::Delivered(delivery, at) => {
                let event = match delivery {
                    Delivery::Result(path) => self.history.call_at(&path).map(Event::Result),
                    Delivery::Message(id) => Some(Event::Message(id)),
                    Delivery::Time => Some(Event::Time),
                    Delivery::FunctionEnded => Some(Event::FunctionEnded),
                };
                if let Some(event) = event {
                    self.note(Entry::Delivered { event, at });
                }
            }
            Command::Schedule(call) => self.execution.new_calls.push_back(call),
            Command::Resume(path, policy) => {
                if let Some(call) = self.history.call_at(&path) {
                    self.policies.insert(call, policy);
                }
            }
            Command::Abandon(path) => match self.history.call_at(&path) {
                Some(call) => self.abandon(call),
                None => self.execution.new_calls.retain(|call| call.path != path),
            },
            Command::WithdrawPivots => self.open.withdraws_pivots = true,
            Command::Compensate(paths) => {
                let calls = paths.iter().filter_map(|path| self.history.call_at(path)).collect();
                self.queue_compensations(calls);
            }
            Command::Publish(stream, value) => {
                let entry = self.publication((stream, value), None);
                self.note(entry);
            }
            Command::Patch(name) => {
                if !self.history.patches.contains(&name) {
                    self.note(Entry::Patched { name });
                }
            }
        }
    }

    /// When the function must be activated, in the machine's time.
    pub(crate) fn function_deadline(&self) -> Option<Timestamp> {
        match &self.function {
            _ if self.history.abort_reason.is_some() || self.suspicion.awaits_isolation() => None,
            Function::Interrupted(at) => Some(*at),
            Function::Parked { retry_at, abort_from, .. } => {
                Some(abort_from.map_or(*retry_at, |at| at.min(*retry_at)))
            }
            // The response to the read, the conversion or the inspection continues the function.
            _ if self.reads.is_active() || self.phase == Phase::Loading => None,
            _ if self.open.has(Group::Uncertain) => None,
            // The run is about to move to another process, or to get its options.
            _ if !self.has_code() || self.options.is_remote => None,
            _ => {
                let stall = self.execution.rerun.stall.map(|it| it.1);
                self.timer().into_iter().chain(stall).min().map(|at| self.machine_time(at))
            }
        }
    }

    pub(crate) fn machine_time(&self, time: Timestamp) -> Timestamp {
        Timestamp(time.0.saturating_sub(self.settings.clock_offset))
    }
}
