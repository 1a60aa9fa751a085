//! Computes the state of a run from the entries of its history.
//!
//! The state machine applies each entry that it writes with the same function that applies the
//! entries that it reads, so a resumed run has the state of the original. Invariant: an entry about
//! an unknown or completed call changes nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::queueing::loans::Loans;
use super::queueing::tickets::Tickets;
use super::steps::failures::Failures;
use super::steps::retries::Attempts;
use super::streams::Streams;
use super::values::Values;
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{
    CHECKPOINTS, CallKind, CallNumber, Cause, Code, Completion, Entry, Event, FUNCTION, Generation,
    HISTORY_VERSION_DEADLINE, Publication, Scheduled, StoreIdentities, Stored,
};
use crate::model::workflow::queue::RunOptions;
use crate::model::workflow::rerun::STOP_MARK;
use crate::model::workflow::run::{Message, MessageBody, RunLog, call_id};

/// A call and what has happened to it.
#[derive(Clone, Debug)]
pub struct Call {
    /// The entry that scheduled it.
    pub scheduled: Scheduled,
    /// Its attempts.
    pub attempts: Attempts,
    /// When and how it ended.
    pub completed: Option<(Timestamp, Completion<Stored>)>,
    /// The position of its result among the events that the function has received.
    pub delivered_as: Option<usize>,
    /// The call that compensates it.
    pub undone_by: Option<CallNumber>,
    /// Whether it is a child workflow that is in the journal.
    pub has_child: bool,
    /// The latest checkpoint of its attempts.
    pub checkpoint: Option<Arc<Publication>>,
}

impl Call {
    /// The id of the transaction or child with which this run makes the call.
    pub(crate) fn id_in(&self, run: &CoordinationId) -> CoordinationId {
        self.scheduled.target.id.clone().unwrap_or_else(|| call_id(run, self.scheduled.call))
    }

    /// The id of the child that it starts.
    pub(crate) fn child_in(&self, run: &CoordinationId) -> Option<CoordinationId> {
        (self.scheduled.target.kind == CallKind::Child && !self.is_reused())
            .then(|| self.id_in(run))
    }

    /// Whether the call has returned a value.
    pub fn has_succeeded(&self) -> bool {
        matches!(self.completed, Some((_, Completion::Returned(_))))
    }

    /// Whether a rerun took the outcome from its original, without making the call.
    pub fn is_reused(&self) -> bool {
        self.scheduled.origin.as_ref().is_some_and(|it| it.is_reused)
    }

    /// Whether the call has ended, and may have changed something in this run.
    pub(crate) fn has_effect(&self) -> bool {
        match &self.completed {
            _ if self.is_reused() => false,
            Some((_, Completion::Returned(_))) => true,
            None | Some((_, Completion::Raised { had_no_effect: true, .. })) => false,
            Some((_, stopped)) if stopped.cause() == Some(Cause::Withdrawn) => false,
            // A transaction is atomic.
            Some(_) => self.scheduled.target.kind == CallKind::Step && self.attempts.count > 0,
        }
    }
}

/// The state of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// The version of the format, or `None` if no complete history has been recorded.
    pub version: Option<u32>,
    /// The calls, including compensations.
    pub calls: BTreeMap<CallNumber, Call>,
    /// The events that the function has received, in order.
    pub events: Vec<(Event, Timestamp)>,
    /// The code changes that apply to the run.
    pub patches: BTreeSet<Text>,
    /// The shared values.
    pub values: Values,
    /// The messages from an earlier release or generation.
    pub(crate) imported: Vec<Arc<Message>>,
    /// The messages in the inbox, as far as they have been read.
    pub(crate) inbox: Vec<Arc<Message>>,
    /// The first message with each id, for the kinds that the function receives.
    first_messages: BTreeMap<Text, Arc<Message>>,
    pub(crate) delivered_messages: BTreeSet<Text>,
    /// The messages that another run has accepted in this one's place.
    pub(crate) forwarded: BTreeSet<Text>,
    pub(crate) loans: Loans,
    /// See [`crate::model::workflow::history::JoinEvent::Called`].
    pub(crate) called_at: Option<Timestamp>,
    /// The number of inbox messages whose commands have been handled.
    pub(crate) handled: usize,
    /// The counts of buffered messages when a status last had too many topics.
    pub(crate) buffered: BTreeMap<Text, u64>,
    /// Why the run was aborted.
    pub abort_reason: Option<String>,
    abort_cause: Option<Cause>,
    by_path: BTreeMap<Text, CallNumber>,
    /// In a rerun: the call that stands for each call of the original.
    pub(crate) by_origin: BTreeMap<usize, CallNumber>,
    /// In a rerun: the message of a child that has stopped.
    pub(crate) stop_of_child: Option<String>,
    pub(crate) next_call: CallNumber,
    /// Whether a pivot has succeeded.
    pub(crate) is_past_pivot: bool,
    /// When the function began, if that was later than the start of the run.
    pub began_at: Option<Timestamp>,
    /// The start of this generation, unless it is the first.
    pub generation: Option<Arc<Generation>>,
    /// See [`Generation::received`].
    pub(crate) received_earlier: BTreeSet<Text>,
    /// The run that this one has joined.
    pub(crate) joined: Option<CoordinationId>,
    /// The options, if the process that began the run had to complete them.
    pub options: Option<Arc<RunOptions>>,
    pub(crate) tickets: Tickets,
    /// The code that has last executed the run. Earlier releases did not record it.
    pub(crate) code: Option<Code>,
    /// The stores that the run is bound to.
    pub(crate) stores: StoreIdentities,
    /// The approximate size of the shared and the published values, and of the delivered messages.
    pub(crate) bytes: u64,
    /// The published values.
    pub streams: Streams,
    /// The errors of the function that have parked the run, or have caused its compensations.
    pub function_errors: Failures,
}

impl History {
    /// Computes the state from everything that the journal has for a run.
    pub fn of(log: &RunLog) -> Self {
        let entries = || log.batches.iter().flat_map(|batch| batch.iter());
        let first = entries().enumerate().find_map(|(index, entry)| match entry {
            Entry::Started { converted, .. } => Some(index.saturating_sub(*converted)),
            _ => None,
        });
        Self::from_entries(entries().skip(first.unwrap_or(usize::MAX)), &log.messages)
    }

    /// The reason that an operator has given for resolving a call.
    pub fn resolution_of(&self, number: CallNumber) -> Option<&str> {
        self.inbox.iter().find_map(|message| match &message.body {
            MessageBody::Resolve { call, reason, is_deadlock: false, .. } if *call == number => {
                Some(reason.as_str())
            }
            _ => None,
        })
    }

    /// The state of a call, as every view shows it.
    pub fn state_of(&self, call: &Call) -> &'static str {
        match &call.completed {
            Some((_, Completion::Returned(_))) => "completed",
            Some((_, Completion::Raised { .. })) => "failed",
            Some((_, Completion::Stopped { .. })) => "aborted",
            None if call.attempts.parked_at.is_some() => "parked",
            None if self.is_queued(call.scheduled.call) => "queued",
            None if call.attempts.needs_code => "parked",
            None if call.attempts.due.is_some() => "retrying",
            None => "executing",
        }
    }

    /// Computes the state from a complete list of entries.
    pub fn from_entries<'a>(
        entries: impl Iterator<Item = &'a Entry>,
        inbox: &[Arc<Message>],
    ) -> Self {
        let mut history = Self::default();
        entries.for_each(|entry| history.apply(entry));
        for message in inbox {
            history.receive(message);
        }
        history
    }

    /// Whether a newer release wrote this history, so that replaying it might give other results.
    pub fn is_too_new(&self) -> bool {
        self.version.is_some_and(|version| version > HISTORY_VERSION_DEADLINE)
    }

    /// The outcome of the run, if it was aborted.
    pub fn aborted(&self) -> Option<Completion> {
        let message = self.abort_reason.clone()?;
        if let Some(reason) = self.timeout_reason().filter(|_| self.is_cancelled()) {
            let fields =
                [("type", "unanimity._workflows.errors:WorkflowTimedOut"), ("text", reason)];
            let error = Value::Map(fields.map(|(key, text)| (key.into(), text.into())).into());
            let message = format!("WorkflowTimedOut: {reason}");
            return Some(Completion::Raised { error, message, had_no_effect: false });
        }
        if !self.is_stopped() {
            return Some(Completion::Stopped { message, cause: self.abort_cause });
        }
        let class = "unanimity._workflows.errors:StepFailed";
        let fields = [("type", class), ("text", message.as_str()), (STOP_MARK, "")];
        let error = Value::Map(fields.map(|(key, text)| (key.into(), text.into())).into());
        Some(Completion::Raised { error, message, had_no_effect: false })
    }

    /// Whether it is a rerun that has aborted itself, so as not to repeat or lose an effect.
    pub fn is_stopped(&self) -> bool {
        self.patches.contains(STOP_MARK)
    }

    /// Adds the next message of the inbox. Returns whether the function must receive it.
    pub(crate) fn receive(&mut self, message: &Arc<Message>) -> bool {
        let is_retained = self.generation.as_ref().is_some_and(|it| self.inbox.len() < it.retained);
        if !(is_retained && self.received_earlier.contains(&message.id)) {
            self.loans.borrow_if_lent(message);
        }
        self.inbox.push(Arc::clone(message));
        self.note_first(message)
    }

    fn is_for_generation(&self, message: &Message) -> bool {
        message.body.is_for_function() && !self.received_earlier.contains(&message.id)
    }

    /// The number of earlier generations.
    pub fn generation_number(&self) -> u64 {
        self.generation.as_ref().map_or(0, |generation| generation.number)
    }

    /// Whether a call's next attempt is waiting for a slot.
    pub fn is_queued(&self, call: CallNumber) -> bool {
        self.tickets.is_waiting(crate::model::workflow::queue::Holder::Call(call))
    }

    fn note_first(&mut self, message: &Arc<Message>) -> bool {
        let is_first =
            self.is_for_generation(message) && !self.first_messages.contains_key(&message.id);
        if is_first {
            self.first_messages.insert(message.id.clone(), Arc::clone(message));
            self.count_if_delivered(&message.id);
        }
        is_first
    }

    /// Counts a message once it has been both read and delivered, in either order.
    fn count_if_delivered(&mut self, id: &str) {
        if self.delivered_messages.contains(id)
            && let Some(MessageBody::Value { value, .. }) = self.message(id).map(|it| &it.body)
        {
            self.bytes += value.weight() as u64;
        }
    }

    pub(crate) fn apply(&mut self, entry: &Entry) {
        if let Entry::AttemptStarted { call, .. } = entry {
            self.tickets.unused.remove(call);
        }
        match entry {
            Entry::Started { version, next_call, options, stores, code, .. } => {
                self.code = code.clone().or(self.code.take());
                if !stores.is_empty() {
                    self.stores.clone_from(stores);
                }
                (self.version, self.options) = (Some(*version), options.clone());
                self.next_call = self.next_call.max(*next_call);
            }
            Entry::Value(definition) => {
                let before = self.values.bytes();
                self.values.define(definition);
                self.bytes += self.values.bytes().saturating_sub(before) as u64;
            }
            Entry::Scheduled(scheduled) => self.schedule(scheduled),
            Entry::AttemptFailed { call: FUNCTION, at, attempt, message, traceback, .. } => {
                self.function_errors.push((*attempt, *at), message, traceback);
            }
            Entry::AttemptStarted { call, .. }
            | Entry::AttemptFailed { call, .. }
            | Entry::Deferred { call }
            | Entry::Parked { call, .. }
            | Entry::Redriven { call, .. } => {
                if let Some(call) = self.open_call(*call) {
                    call.attempts.apply(entry);
                }
            }
            Entry::ChildStarted { call } => {
                if let Some(call) = self.open_call(*call) {
                    call.has_child = true;
                    call.attempts.apply(entry);
                }
            }
            Entry::Completed { call, at, completion, .. } => {
                if let Some(call) = self.open_call(*call) {
                    call.completed = Some((*at, completion.clone()));
                    call.attempts.apply(entry);
                    let is_pivot =
                        call.scheduled.target.is_pivot && call.scheduled.undoes.is_none();
                    if let Completion::Raised { error, message, .. } = completion
                        && error.get(STOP_MARK).is_some()
                        && !call.is_reused()
                    {
                        self.stop_of_child = Some(message.clone());
                    }
                    self.is_past_pivot |= is_pivot && matches!(completion, Completion::Returned(_));
                }
            }
            Entry::Delivered { event, at } => self.deliver(event, *at),
            Entry::Patched { name } => drop(self.patches.insert(name.clone())),
            Entry::Handled { messages, buffered, forwarded, joins } => {
                self.forwarded.extend(forwarded.clone());
                for event in joins {
                    self.apply_join(event);
                }
                self.handled = *messages;
                self.buffered.extend(buffered.iter().cloned());
                self.buffered.retain(|_, count| *count > 0);
            }
            Entry::Imported(message) => {
                self.imported.push(Arc::clone(message));
                self.loans.borrow_if_lent(message);
                self.note_first(message);
            }
            Entry::Aborted { reason, cause } if self.abort_reason.is_none() => {
                (self.abort_reason, self.abort_cause) = (Some(reason.clone()), *cause);
                // A reused pivot does not make the steps of a stopped rerun permanent.
                let mut own =
                    self.calls.values().filter(|it| it.has_succeeded() && !it.is_reused());
                self.is_past_pivot &=
                    !self.is_stopped() || own.any(|it| it.scheduled.target.is_pivot);
            }
            Entry::Ticket(ticket) => self.tickets.put((**ticket).clone()),
            Entry::TicketMoved { ticket, stage, is_reported } => {
                self.tickets.advance(*ticket, *stage, *is_reported);
            }
            Entry::Admitted { at } => self.began_at = Some(*at),
            Entry::Joined(run) => self.joined = Some(run.clone()),
            Entry::Published(value) => self.publish(value),
            Entry::Carried(value) => self.streams.push(value, true),
            Entry::Continued(generation) => {
                self.received_earlier = generation.received.iter().cloned().collect();
                self.tickets.next = generation.next_ticket;
                (self.called_at, self.handled) = (generation.called_at, generation.retained);
                (self.began_at, self.generation) =
                    (Some(generation.at), Some(Arc::clone(generation)));
            }
            Entry::Aborted { .. } | Entry::Queue(_) | Entry::Schedule(_) => {}
        }
    }

    fn publish(&mut self, value: &Arc<Publication>) {
        self.streams.push(value, false);
        self.bytes += (size_of_val(&**value) + value.value.weight()) as u64;
        if let Some((call, _, attempt)) = &value.source
            && let Some(call) = self.open_call(*call)
        {
            // Not every attempt is recorded, but one that has published must keep its number.
            call.attempts.count = call.attempts.count.max(*attempt);
            if value.stream == CHECKPOINTS {
                let previous = call.checkpoint.replace(Arc::clone(value));
                call.attempts.note_checkpoint(previous, value);
            }
        }
    }

    fn schedule(&mut self, scheduled: &Scheduled) {
        let number = scheduled.call;
        self.next_call = self.next_call.max(number.saturating_add(1));
        match scheduled.undoes {
            Some(undone) => {
                if let Some(undone) = self.calls.get_mut(&undone) {
                    undone.undone_by = Some(number);
                }
            }
            None => drop(self.by_path.insert(scheduled.path.clone(), number)),
        }
        self.by_origin.extend(scheduled.origin.as_ref().and_then(|it| Some((it.index?, number))));
        self.calls.entry(number).or_insert_with(|| Call {
            scheduled: scheduled.clone(),
            attempts: Attempts::first(),
            completed: None,
            delivered_as: None,
            undone_by: None,
            has_child: false,
            checkpoint: None,
        });
    }

    fn deliver(&mut self, event: &Event, at: Timestamp) {
        match event {
            Event::Result(call) => {
                if let Some(call) = self.calls.get_mut(call) {
                    call.delivered_as = Some(self.events.len());
                }
            }
            Event::Message(id) => {
                self.delivered_messages.insert(id.clone());
                self.count_if_delivered(id);
            }
            Event::Time | Event::FunctionEnded => {}
        }
        self.events.push((event.clone(), at));
    }

    fn open_call(&mut self, number: CallNumber) -> Option<&mut Call> {
        self.calls.get_mut(&number).filter(|call| call.completed.is_none())
    }

    /// The number of the call that the function made at this position.
    pub fn call_at(&self, path: &str) -> Option<CallNumber> {
        self.by_path.get(path).copied()
    }

    /// The outcome of a call. `None` if it is open, or if its value was dropped from memory.
    pub fn completion_of(&self, call: &Call) -> Option<Completion<Value>> {
        call.completed.as_ref()?.1.map_value(|stored| self.values.get(stored))
    }

    /// The first message with this id.
    pub fn message(&self, id: &str) -> Option<&Arc<Message>> {
        self.first_messages.get(id)
    }

    /// Whether a message with this id has reached the run, in this generation or a recent one.
    pub fn has_message(&self, id: &str) -> bool {
        self.first_messages.contains_key(id) || self.received_earlier.contains(id)
    }

    /// The messages for the function in order, without repeats, each with whether it was delivered.
    pub fn messages(&self) -> impl Iterator<Item = (&Arc<Message>, bool)> {
        let mut seen = BTreeSet::new();
        let all = self.imported.iter().chain(&self.inbox);
        all.filter(move |it| self.is_for_generation(it) && seen.insert(&it.id)).map(|it| {
            (it, self.delivered_messages.contains(&it.id) || self.forwarded.contains(&it.id))
        })
    }

    /// The messages that the function has not received, in order.
    pub(crate) fn undelivered(&self) -> impl Iterator<Item = &Arc<Message>> {
        self.messages().filter(|(_, is_delivered)| !is_delivered).map(|(message, _)| message)
    }

    /// The reason for a cancellation that the function has not received.
    pub(crate) fn undelivered_cancellation(&self) -> Option<&str> {
        self.undelivered().find_map(|message| match &message.body {
            MessageBody::Cancel { reason, .. } => Some(reason.as_str()),
            _ => None,
        })
    }

    /// Whether a cancellation has ended the run without its function.
    pub(crate) fn is_cancelled(&self) -> bool {
        matches!(self.abort_cause, Some(Cause::Cancelled | Cause::CancelledWhileParked))
    }

    /// Whether a pivot has succeeded, or may still succeed.
    pub fn may_be_past_pivot(&self) -> bool {
        let is_open_pivot =
            |call: &Call| call.scheduled.target.is_pivot && call.completed.is_none();
        self.is_past_pivot || self.calls.values().any(is_open_pivot)
    }
}
