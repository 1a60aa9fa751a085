//! Keeps one open run for each key: a new run joins the open one, and forwards its messages to it.
//!
//! The queue of the keys lets one run of a key join at a time, in the order of their starts. That
//! run forwards one message at a time. It only lends those of its own request: it then keeps its
//! place in the queue, and is sealed when its *host* has read them (see `loans`). If the queue
//! names another run or grants the key first, it recalls what the host has returned.
//!
//! Invariants: the notice to join stays unhandled until its target has all messages or has rejected
//! one, so a new owner settles a message that is in doubt before it sees a grant. A transaction's
//! messages are in the request of the run that it starts, so the run can neither join nor finish
//! without them.
//!
//! A start records its host, then reads its inbox and forwards what it finds, and only then lets
//! the next start join. A sender records its message, and then looks for the host (see
//! `History::copies_up_to`). One of them thus gets the message to the host ahead of later starts.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::model::ids::CoordinationId;
use crate::model::notes::MESSAGES_KEY;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{Completion, Entry, JoinEvent};
use crate::model::workflow::queue::{Holder, RunOptions, Stage};
use crate::model::workflow::run::{CANCEL_ID, Message, MessageBody, topic_received_in};
use crate::protocol::Effect;
use crate::protocol::workflow::boundary::{Recall, RunEffect, Sent};
use crate::protocol::workflow::function::Function;
use crate::protocol::workflow::rules::function::Rule;
use crate::protocol::workflow::{Effects, PAUSE, Role, Start, Workflow};

/// A rerun follows its original by a microsecond, and must still precede the next start.
const RIVAL_MICROS: i64 = 16;

/// A write to the open run of the key, or a question about an earlier one.
#[derive(Clone, Debug)]
enum Request {
    Forward(CoordinationId, Arc<Message>),
    Recall(CoordinationId, Text),
}

/// What a machine knows about its run's attempt to join the open run of its key.
#[derive(Clone, Debug, Default)]
pub(crate) struct Joining {
    /// The run in the notice that is being handled.
    target: Option<CoordinationId>,
    outstanding: Option<Request>,
    /// The runs that are known to accept no messages.
    closed: BTreeSet<CoordinationId>,
    /// Whether a read of the inbox has been requested since the host was recorded.
    has_reread: bool,
}

impl Joining {
    pub(crate) fn is_active(&self) -> bool {
        self.target.is_some() || self.outstanding.is_some()
    }
}

/// For the starts of a transaction, each with its workflow: how many microseconds after the
/// decision each counts as made, or `None` if the time of its record is good enough.
///
/// The transaction that was decided last thus goes last, however late its run is recorded. Within
/// a transaction, the starts of a key keep their order.
pub fn start_offsets(starts: &[(String, RunOptions)]) -> Vec<Option<i64>> {
    // A remote start may share its key with any other.
    let has_remote = starts.iter().any(|(_, options)| options.is_remote);
    let mut rivals = BTreeMap::new();
    let offsets = starts.iter().map(|(workflow, options)| {
        let count = rivals.entry((!has_remote).then_some((workflow, &options.key))).or_insert(0);
        let offset = std::mem::replace(count, *count + RIVAL_MICROS);
        (has_remote || options.succession.is_some()).then_some(offset)
    });
    offsets.collect()
}

fn message_of(fields: &Value, sent_at: Timestamp) -> Option<Message> {
    let topic = fields.get("topic")?.as_text()?.into();
    let body = MessageBody::Value { topic, value: fields.entry("value")?.clone() };
    Some(Message { id: fields.get("message_id")?.as_text()?.into(), sent_at, body, lender: None })
}

impl Workflow {
    /// Whether the run would join an open one. A rerun waits for the key instead.
    pub(crate) fn may_join(&self) -> bool {
        self.options.joins() && self.heir.is_none() && self.is_queued()
    }

    /// The run that does this one's work.
    pub(crate) fn joined(&self) -> Option<&CoordinationId> {
        let (joining, loans) = (&self.slots.joining, &self.history.loans);
        let is_complete = |_: &&CoordinationId| {
            self.is_queued()
                && loans.lent.is_empty()
                && joining.outstanding.is_none()
                && self.history.undelivered().next().is_none()
        };
        let run = loans.host.as_ref().or(joining.target.as_ref());
        run.filter(is_complete).or(self.history.joined.as_ref())
    }

    /// Whether another run has, or may get, the messages of this one, which must not begin.
    pub(crate) fn is_joining(&self) -> bool {
        let has_loans = !self.history.loans.lent.is_empty() || self.open_host().is_some();
        self.is_queued() && (self.slots.joining.is_active() || has_loans || self.joined().is_some())
    }

    /// Whether it has messages of its own, and waits for the run or the worker that will read them.
    pub(crate) fn awaits_call(&self) -> bool {
        // A remote start has no `joins` of its own until a worker completes its options.
        let will_join = self.options.is_remote
            && self.slots.workflow_defaults.1
            && self.heir.is_none()
            && self.is_queued()
            && !self.was_parked();
        (self.may_join() || will_join)
            && !self.history.imported.is_empty()
            && self.history.called_at.is_none()
    }

    /// Starts the timeout of a run that has got its key, unless it must wait for a worker.
    pub(crate) fn start_timeout(&mut self, time: Timestamp) {
        let is_served = match self.role {
            Role::Executor => !self.is_closing,
            // The wait for a slot counts, and no worker sees the run before it ends.
            Role::Producer => self.options.queue.is_some(),
            Role::Steward => false,
        };
        if is_served && self.awaits_call() {
            self.note_join(JoinEvent::Called(time));
        }
    }

    pub(crate) fn open_host(&self) -> Option<&CoordinationId> {
        self.history.loans.host.as_ref().filter(|it| !self.slots.joining.closed.contains(*it))
    }

    /// Copies the messages in the run's request to its history.
    pub(crate) fn import_first_messages(&mut self) {
        if !self.is_queued() {
            return;
        }
        let request = Arc::clone(&self.assignment.request);
        let sent_at = request.incarnation().map_or_default(Timestamp);
        let all = request.metadata.get(MESSAGES_KEY).and_then(Value::as_list).unwrap_or_default();
        let missing = all.iter().skip(self.history.imported.len());
        for message in missing.filter_map(|it| message_of(it, sent_at)) {
            self.note(Entry::Imported(Arc::new(message)));
        }
    }

    /// Acts on a notice to join a run. Returns whether the notice is settled.
    pub(crate) fn join(&mut self, target: &CoordinationId, follows_cancellation: bool) -> bool {
        self.slots.joining.target = Some(target.clone());
        let has_loans = !self.history.loans.lent.is_empty();
        // An earlier cancellation must not be forwarded to the other run.
        let is_cancelled =
            follows_cancellation && !has_loans && self.history.undelivered_cancellation().is_some();
        let is_void = is_cancelled || self.slots.joining.closed.contains(target);
        let is_lent = has_loans && self.next_request().is_none() && self.has_reported();
        if self.slots.joining.outstanding.is_some() || !(is_void || is_lent) {
            return false;
        }
        self.slots.joining.target = None;
        if let Some(mut ticket) = self.history.tickets.of(Holder::Key).filter(|_| !is_void).cloned()
        {
            (ticket.claim.host, ticket.is_reported) = (Some(target.clone()), false);
            self.note(Entry::Ticket(Box::new(ticket)));
            self.slots.joining.has_reread = false;
        }
        true
    }

    /// Prepares the report of a recorded host, which lets the next start join: reads the inbox
    /// again, and responds to the caller once everything in it is forwarded. Returns whether the
    /// reports may be sent.
    pub(crate) fn prepare_host_report(&mut self, effects: &mut Effects) -> bool {
        let ticket = self.history.tickets.of(Holder::Key).filter(|it| !it.is_reported);
        if !ticket.is_some_and(|it| it.stage == Stage::Requested && it.claim.host.is_some()) {
            return true;
        }
        if !std::mem::replace(&mut self.slots.joining.has_reread, true) {
            self.reads.want_later_read();
        }
        let has_unforwarded =
            self.is_queued() && self.open_host().and(self.history.undelivered().next()).is_some();
        if self.reads.is_active() || has_unforwarded {
            return false;
        }
        if self.respond_by().is_some() {
            self.start = Start::Written;
            self.respond(&mut effects.late);
        }
        true
    }

    /// Tells the queue whether others may join this run, which has the key.
    fn offer_key(&mut self) {
        let has_failed = self.completion().is_some_and(|it| it.error_message().is_some());
        let was_called = self.function.matches_history() || self.history.generation.is_some();
        if has_failed || self.history.message(CANCEL_ID).is_some() {
            self.advance_ticket(Holder::Key, Stage::Paused);
        } else if was_called || self.is_queued() {
            // A start whose arguments do not fit is parked first, and takes no messages of others.
            self.advance_ticket(Holder::Key, Stage::Started);
        }
    }

    /// The next thing to settle with other runs. A message to the host may be in doubt, so that
    /// comes first.
    fn next_request(&self) -> Option<Request> {
        let (history, joining) = (&self.history, &self.slots.joining);
        let forward = |to: &CoordinationId| {
            let mut message = Arc::clone(history.undelivered().next()?);
            let is_own = history.imported.iter().any(|it| Arc::ptr_eq(it, &message));
            if is_own {
                Arc::make_mut(&mut message).lender = Some(self.assignment.request.id.clone());
            }
            Some(Request::Forward(to.clone(), message))
        };
        let target = joining.target.as_ref().filter(|it| !joining.closed.contains(*it));
        let has_key = !history.tickets.is_waiting(Holder::Key);
        let has_ended = |run: &CoordinationId| has_key || target.is_some_and(|it| it != run);
        let recall = || {
            let (id, run) = history.loans.lent.iter().find(|it| has_ended(it.1))?;
            Some(Request::Recall(run.clone(), id.clone()))
        };
        self.open_host().and_then(&forward).or_else(recall).or_else(|| forward(target?))
    }

    /// Lets others join this run, or settles its next message.
    pub(crate) fn advance_joining(&mut self, now: Timestamp, effects: &mut Effects) {
        if !self.is_joining() {
            if self.options.joins() && !self.history.tickets.is_waiting(Holder::Key) {
                self.offer_key();
            }
        } else if self.slots.joining.outstanding.is_none()
            && self.slots.retry_at.is_none_or(|at| at <= now)
            && let Some(request) = self.next_request()
        {
            self.slots.joining.outstanding = Some(request.clone());
            effects.late.push(Effect::Run(match request {
                Request::Forward(to, message) => RunEffect::Forward(to, message),
                Request::Recall(from, id) => RunEffect::Recall(from, id),
            }));
        }
    }

    pub(crate) fn forwarded(&mut self, now: Timestamp, result: Sent) {
        let Some(Request::Forward(to, message)) = self.slots.joining.outstanding.take() else {
            return;
        };
        match result {
            Sent::Recorded => {
                let (messages, forwarded) = (self.history.handled, Some(message.id.clone()));
                let loan = message.lender.as_ref().map(|_| JoinEvent::Lent(message.id.clone(), to));
                let joins = loan.into_iter().collect();
                self.note(Entry::Handled { messages, buffered: Vec::new(), forwarded, joins });
            }
            Sent::Closed => drop(self.slots.joining.closed.insert(to)),
            Sent::Failed => self.slots.retry_at = Some(now + PAUSE),
        }
    }

    pub(crate) fn recalled(&mut self, now: Timestamp, result: Recall) {
        let Some(Request::Recall(_, id)) = self.slots.joining.outstanding.take() else { return };
        match (result, self.slots.joining.target.clone()) {
            (Recall::Kept, _) => self.note_join(JoinEvent::Settled(id)),
            (Recall::Returned, _) => self.note_join(JoinEvent::Recalled(id)),
            // The notice is a delayed copy, about a run that has preceded the host.
            (Recall::Open, Some(target)) => drop(self.slots.joining.closed.insert(target)),
            _ => self.slots.retry_at = Some(now + PAUSE),
        }
    }

    /// Continues as new if the function has returned with a message that it may still read.
    pub(crate) fn restart_if_unread(&mut self, effects: &mut Effects) {
        let has_returned =
            matches!(self.function, Function::Finished { completion: Completion::Returned(_), .. });
        if !has_returned || !self.options.joins() || !self.has_message_to_read() {
            return;
        }
        // Those of a later generation have the state of work that has now finished.
        let arguments = self.assignment.request.arguments().cloned().unwrap_or_default();
        self.execution.is_restarting = true;
        self.evict(Rule::Restart, Function::Continuing(arguments), effects);
    }

    fn has_message_to_read(&self) -> bool {
        let unread = self.unread();
        // A cancellation that has come after the return is for the next generation.
        !self.history.delivered_messages.contains(CANCEL_ID)
            && self.history.loans.returned.is_empty()
            && self.awaited_topics().any(|topic| unread.iter().any(|it| it.0 == topic))
            && !self.is_restart_fruitless()
    }

    /// Whether no message was read or sent since a restart. That bounds the number of restarts.
    pub(crate) fn is_restart_fruitless(&self) -> bool {
        let history = &self.history;
        history.generation.as_ref().is_some_and(|it| {
            let carried = history.imported.len() + it.backlog;
            it.is_restart
                && history.messages().count() == carried
                && self.sort_messages().1.len() == carried
        })
    }

    /// The topics that can restart the function, beginning with those of this generation.
    pub(crate) fn awaited_topics(&self) -> impl Iterator<Item = &str> {
        let joins = self.options.joins();
        let own = self.history.patches.iter().filter_map(|it| topic_received_in(it));
        let earlier = self.history.generation.iter().flat_map(|it| &it.awaited).map(Text::as_str);
        let mut seen = BTreeSet::new();
        own.chain(earlier).filter(move |topic| joins && seen.insert(*topic))
    }
}
