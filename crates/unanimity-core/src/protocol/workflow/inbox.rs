//! Reads a run's history and inbox, and handles the commands in the inbox.
//!
//! Invariants: at most one read is outstanding. A command takes effect once, because the history
//! records how many messages have been handled, in the same batch as their effects.

use std::sync::Arc;

use super::boundary::{Job, RunEffect};
use super::function::{Function, PendingJob};
use super::history::History;
use super::rules::call::Rule as CallRule;
use super::rules::function::Rule;
use super::steps::open_calls::Activity;
use super::values::ValueIndex;
use super::{Effects, Lifecycle, PAUSE, Phase, Workflow};
use crate::model::outcome::Decision;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::history::{
    CallKind, CallNumber, Cause, Completion, Entry, FUNCTION, HISTORY_VERSION, JoinEvent,
};
use crate::model::workflow::queue::RECEIPT;
use crate::model::workflow::run::{Message, MessageBody, RunLog};
use crate::protocol::{Effect, Machine};

/// The reads that a run needs, and the one that is outstanding.
#[derive(Clone, Debug, Default)]
pub(crate) struct Reads {
    /// The highest number of messages that a notification has claimed since the latest read began.
    /// It is only a hint, so it causes one read.
    announced: u64,
    /// The number of messages that have been read.
    received: u64,
    /// The number of messages in this generation that have been checked for commands.
    pub(crate) scanned: usize,
    wants_messages: bool,
    wants_history: bool,
    /// When the outstanding read began, in the run's time, and whether it includes the history.
    outstanding: Option<(Timestamp, bool)>,
    /// All messages that were sent before this time of the run have been read.
    current_at: Option<Timestamp>,
    retry_at: Option<Timestamp>,
    /// The reason for an abort that an earlier release has recorded, until the run is converted.
    abort_reason: Option<String>,
}

impl Reads {
    pub(crate) fn notified(&mut self, messages: u64) {
        self.announced = self.announced.max(messages);
    }

    /// Handles messages that came without a read. Returns whether they are the next ones, and may
    /// be used. Otherwise they are read.
    pub(crate) fn accept(&mut self, first: u64, count: usize, is_ready: bool) -> bool {
        let is_next = is_ready && first == self.received && self.outstanding.is_none();
        if is_next {
            self.received += count as u64;
        } else {
            self.notified(first + count as u64);
        }
        is_next
    }

    /// Requests a read of the inbox. If one is outstanding, the caller must ask again afterwards.
    pub(crate) fn want_messages(&mut self) {
        self.wants_messages |= self.outstanding.is_none();
    }

    /// Requests a read of the inbox that begins after now, even if one is outstanding.
    pub(crate) fn want_later_read(&mut self) {
        self.wants_messages = true;
    }

    /// Notes that the journal has at least one message that has not been read.
    pub(crate) fn expect_more(&mut self) {
        self.notified(self.received + 1);
    }

    pub(crate) fn want_history(&mut self) {
        self.wants_history = true;
    }

    pub(crate) fn wants_history(&self) -> bool {
        self.wants_history
    }

    /// Whether a read is outstanding or needed.
    pub(crate) fn is_active(&self) -> bool {
        self.outstanding.is_some()
            || self.wants_messages
            || self.wants_history
            || self.announced > self.received
    }

    pub(crate) fn is_current_at(&self, time: Timestamp) -> bool {
        self.current_at.is_some_and(|at| at >= time)
    }

    pub(crate) fn retry_at(&self) -> Option<Timestamp> {
        self.retry_at
    }

    /// The number of messages that have been read.
    pub(crate) fn received(&self) -> u64 {
        self.received
    }

    /// All messages that were sent before this time of the run have been read.
    pub(crate) fn current_at(&self) -> Option<Timestamp> {
        self.current_at
    }

    /// Starts a read if one is needed. `time` is the run's.
    pub(crate) fn begin(&mut self, now: Timestamp, time: Timestamp) -> Option<Effect> {
        self.retry_at.take_if(|at| *at <= now);
        if self.outstanding.is_some() || self.retry_at.is_some() || !self.is_active() {
            return None;
        }
        let (messages_from, with_history) = (self.received, self.wants_history);
        (self.outstanding, self.wants_messages) = (Some((time, with_history)), false);
        self.announced = 0;
        Some(Effect::Run(RunEffect::Read { messages_from, with_history }))
    }

    /// Ends the outstanding read. Returns its records, and whether they include the history.
    pub(crate) fn finish(
        &mut self,
        now: Timestamp,
        log: Option<Box<RunLog>>,
    ) -> Option<(Box<RunLog>, bool)> {
        let (began_at, with_history) = self.outstanding.take()?;
        // A new owner may have dropped messages that this one has not read. It gets no others.
        let has_gap = |log: &RunLog| log.summary.status.kept.first_message > self.received;
        let is_loading = with_history && self.current_at.is_none();
        let Some(log) = log.filter(|log| is_loading || !has_gap(log)) else {
            (self.wants_messages, self.retry_at) = (true, Some(now + PAUSE));
            return None;
        };
        self.wants_history &= !with_history;
        self.current_at = Some(began_at);
        self.received = self.received.max(log.summary.status.kept.first_message);
        self.received += log.messages.len() as u64;
        Some((log, with_history))
    }
}

impl Workflow {
    pub(crate) fn advance_reads(&mut self, now: Timestamp, effects: &mut Effects) {
        if self.is_closing {
            return;
        }
        effects.early.extend(self.reads.begin(now, self.run_time(now)));
        if self.phase == Phase::Loading && self.function.is_due(now) && !self.reads.wants_history {
            effects.early.push(self.activate(Rule::Convert, now, vec![Job::Convert]));
        }
    }

    pub(crate) fn read(&mut self, now: Timestamp, log: Option<Box<RunLog>>) {
        // Only a new owner can have added batches. This one waits until the engine drops it.
        let log = log
            .filter(|it| self.phase == Phase::Loading || it.summary.batches <= self.writes.batches);
        let Some((mut log, with_history)) = self.reads.finish(now, log) else { return };
        let messages = std::mem::take(&mut log.messages);
        if with_history {
            self.take_history(*log);
        }
        self.receive(messages);
    }

    pub(crate) fn receive(&mut self, messages: Vec<Arc<Message>>) {
        for message in messages {
            if Arc::make_mut(&mut self.history).receive(&message) {
                self.execution.jobs.push(PendingJob::Message(message));
            }
        }
    }

    /// Records how the counts of buffered messages differ from those in the history.
    pub(crate) fn note_buffered(&mut self) {
        if self.buffered.iter().map(|it| (&it.0, &it.1)).eq(&self.history.buffered) {
            return;
        }
        let mut recorded = self.history.buffered.clone();
        let mut buffered = self.buffered.clone();
        buffered.retain(|(topic, count)| recorded.remove(topic) != Some(*count));
        buffered.extend(recorded.into_keys().map(|topic| (topic, 0)));
        if !buffered.is_empty() {
            self.note(Entry::Handled {
                messages: self.history.handled,
                buffered,
                forwarded: None,
                joins: Vec::new(),
            });
        }
    }

    fn take_history(&mut self, log: RunLog) {
        let history = History::of(&log);
        if self.phase != Phase::Loading {
            return Arc::make_mut(&mut self.history).values.restore(history.values);
        }
        (self.writes.batches, self.status) = (log.summary.batches, log.summary.status);
        self.buffered = match self.status.more_buffered {
            0 => self.status.buffered.clone(),
            _ => history.buffered.clone().into_iter().collect(),
        };
        self.reads.abort_reason = log.abort_reason;
        let epoch = self.epoch();
        self.suspicion.load(&self.status, epoch);
        if history.version.is_some() {
            self.history = Arc::new(history);
            self.open_history();
        }
    }

    /// Continues a run that had no history, with the entries for an earlier release's records.
    pub(crate) fn converted(&mut self, mut entries: Vec<Entry>, next_call: CallNumber) {
        let converted = entries.len();
        let is_special =
            self.heir.is_some() || self.options.timeout.is_some() || self.options.joins();
        let version = if is_special { self.history_version() } else { HISTORY_VERSION };
        entries.push(Entry::started(version, converted, next_call));
        self.history = Arc::new(History::from_entries(entries.iter(), &self.history.inbox));
        self.writes.entries = entries;
        self.begin_rerun();
        self.set_function(Rule::Prepared, Function::Absent);
        if let Some(reason) = self.reads.abort_reason.take() {
            self.note(Entry::Aborted { reason, cause: None });
        }
        self.open_history();
    }

    fn open_history(&mut self) {
        self.apply(Lifecycle::Loaded);
        self.writes.index = ValueIndex::of(&self.history.values);
        self.check_options();
        self.load_growth();
        self.reopen_calls();
    }

    /// Handles the commands in the inbox, in order.
    pub(crate) fn handle_commands(&mut self, now: Timestamp, effects: &mut Effects) {
        let (mut has_effect, mut has_receipt) = (false, false);
        self.reads.scanned = self.history.handled.max(self.reads.scanned);
        while let Some(message) = self.history.inbox.get(self.reads.scanned).cloned() {
            if let MessageBody::Notice { ticket: RECEIPT, .. } = message.body {
                // A receipt needs no record of its own: the next owner would find it in the inbox.
                self.note_lazily(self.join_entry(JoinEvent::Settled(message.id.clone())));
                has_receipt = true;
            } else if self.is_for_other_incarnation(&message)
                || self.handle_command(now, &message.body, effects)
            {
                has_effect |= !message.body.is_for_function();
            } else {
                break;
            }
            self.reads.scanned += 1;
        }
        let handled = Entry::Handled {
            messages: self.reads.scanned,
            buffered: Vec::new(),
            forwarded: None,
            joins: Vec::new(),
        };
        if has_effect {
            self.note(handled);
        } else if has_receipt {
            self.note_lazily(handled);
        }
    }

    /// Whether it reports the end of a child of an earlier run that had the same id.
    fn is_for_other_incarnation(&self, message: &Message) -> bool {
        matches!(message.body, MessageBody::ChildEnded { .. })
            && message.id.parse().is_ok_and(|it| Some(it) != self.assignment.request.incarnation())
    }

    /// Returns false if the command must wait until a task or a report has ended.
    fn handle_command(
        &mut self,
        now: Timestamp,
        body: &MessageBody,
        effects: &mut Effects,
    ) -> bool {
        let time = self.run_time(now);
        match body {
            MessageBody::Cancel { reason, is_abort: true, .. }
                if !self.history.may_be_past_pivot() =>
            {
                self.abort(reason.clone(), None, effects);
            }
            MessageBody::Value { .. }
            | MessageBody::Cancel { .. }
            | MessageBody::Report(_)
            | MessageBody::Declare(..)
            | MessageBody::Schedule(_)
            | MessageBody::Compact => {}
            MessageBody::Notice { queue, ticket, notice } => {
                return self.noticed(queue, *ticket, notice);
            }
            MessageBody::Abort { reason } => self.abort(reason.clone(), None, effects),
            MessageBody::Retry { call, reason } => self.redrive(*call, reason.as_ref()),
            MessageBody::ChildEnded { call, completion } => {
                if self.target_of(*call).is_some_and(|target| target.kind == CallKind::Child) {
                    self.complete(time, *call, completion.clone());
                }
            }
            MessageBody::Resolve { call, reason, is_deadlock: true, .. } => {
                let (message, cause) = (reason.clone(), Some(Cause::Deadlock));
                // The slot may have been granted since, because another run was cancelled.
                if *call == FUNCTION && self.is_queued() && self.awaited_queue().is_some() {
                    self.abort(message, cause, effects);
                } else if self.open.get(*call).is_some_and(|it| !it.has_task() && !it.has_slot) {
                    self.complete(time, *call, Completion::Stopped { message, cause });
                }
            }
            MessageBody::Resolve { call, decision, reason, .. } => {
                if self.target_of(*call).is_none_or(|target| target.kind == CallKind::Child) {
                    return true;
                }
                if self.open.get(*call).is_some_and(|it| it.has_task() || it.may_have_committed) {
                    self.interrupt(*call, effects);
                    return false;
                }
                let completion = match decision {
                    Decision::Commit => Completion::Returned(Value::Null),
                    Decision::Abort => Completion::Stopped {
                        message: format!("resolved by an operator: {reason}"),
                        cause: None,
                    },
                };
                self.complete(time, *call, completion);
            }
        }
        true
    }

    fn redrive(&mut self, only: Option<CallNumber>, reason: Option<&String>) {
        let is_chosen = |call: &CallNumber, activity: &Activity| match activity {
            Activity::Parked | Activity::Held { .. } => only.is_none_or(|only| only == *call),
            // A call that was parked by an earlier owner has not been checked yet.
            Activity::Ready | Activity::Delayed(_) => {
                only.map_or(self.was_parked(), |only| only == *call)
            }
            _ => false,
        };
        let is_chosen = |call: &CallNumber| {
            self.open.get(*call).is_some_and(|it| is_chosen(call, &it.activity))
        };
        for call in self.open.numbers().filter(is_chosen).collect::<Vec<_>>() {
            self.note(Entry::Redriven { call, reason: reason.cloned() });
            self.open.apply(CallRule::Redrive, call, Activity::Ready);
            self.open.update(call, |open| {
                open.is_resumed = true;
                (open.outages, open.is_failing) = (0, false);
            });
        }
        self.rebind_stores();
        if only.is_none() {
            self.suspicion.forgive();
            self.growth.retried();
            self.accept_restore();
        }
        if only.is_none() && matches!(self.function, Function::Parked { .. }) {
            self.set_function(Rule::Reset, Function::Absent);
        }
        self.alerts.clear();
        self.alerted_calls.clear();
    }
}
