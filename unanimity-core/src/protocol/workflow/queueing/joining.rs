//! Keeps one open run for each key: a new run joins the open one, and forwards its messages to it.
//!
//! The queue of the keys lets one run of a key join at a time, in the order of their starts. That
//! run forwards one message at a time, and is sealed only when all are accepted. If the open run is
//! sealed first, the joining run keeps the rest, and is the next to get the key.
//!
//! Invariants: the notice to join stays unhandled until its target has rejected a message, so a new
//! owner settles a message that is in doubt before it sees a grant. A transaction's messages are in
//! the request of the run that it starts, so the run can neither join nor finish without them.

use std::collections::BTreeSet;
use std::sync::Arc;

use crate::model::ids::CoordinationId;
use crate::model::notes::MESSAGES_KEY;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{Completion, Entry};
use crate::model::workflow::queue::{Holder, Stage};
use crate::model::workflow::run::{CANCEL_ID, Message, MessageBody, topic_received_in};
use crate::protocol::Effect;
use crate::protocol::workflow::boundary::{RunEffect, Sent};
use crate::protocol::workflow::function::Function;
use crate::protocol::workflow::rules::function::Rule;
use crate::protocol::workflow::{Effects, PAUSE, Workflow};

/// A run's attempt to join the open run of its key.
#[derive(Clone, Debug)]
pub(crate) struct Joining {
    target: CoordinationId,
    /// The id of the message that is being forwarded.
    outstanding: Option<Text>,
    is_rejected: bool,
}

fn message_of(fields: &Value, sent_at: Timestamp) -> Option<Message> {
    let topic = fields.get("topic")?.as_text()?.into();
    let body = MessageBody::Value { topic, value: fields.entry("value")?.clone() };
    Some(Message { id: fields.get("message_id")?.as_text()?.into(), sent_at, body })
}

impl Workflow {
    /// Whether the run would join an open one. A rerun waits for the key instead.
    pub(crate) fn may_join(&self) -> bool {
        self.options.joins() && self.heir.is_none() && self.is_queued()
    }

    /// The run that does this one's work.
    pub(crate) fn joined(&self) -> Option<&CoordinationId> {
        let joining = self.slots.joining.as_ref();
        let complete = joining.filter(|_| self.history.undelivered().next().is_none());
        complete.map(|it| &it.target).or(self.history.joined.as_ref())
    }

    /// Copies the messages in the run's request to its history.
    pub(crate) fn import_first_messages(&mut self) {
        if !self.is_queued() {
            return;
        }
        let request = Arc::clone(&self.assignment.request);
        let sent_at = request.incarnation().map(Timestamp).unwrap_or_default();
        let all = request.metadata.get(MESSAGES_KEY).and_then(Value::as_list).unwrap_or_default();
        let missing = all.iter().skip(self.history.imported.len());
        for message in missing.filter_map(|it| message_of(it, sent_at)) {
            self.note(Entry::Imported(Arc::new(message)));
        }
    }

    /// Acts on a notice to join a run. Returns whether the notice is settled.
    pub(crate) fn join(&mut self, target: &CoordinationId) -> bool {
        let new = || Joining { target: target.clone(), outstanding: None, is_rejected: false };
        self.slots.joining.get_or_insert_with(new);
        self.slots.joining.take_if(|it| it.is_rejected).is_some()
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

    /// Lets others join this run, or forwards its next message.
    pub(crate) fn advance_joining(&mut self, now: Timestamp, effects: &mut Effects) {
        if self.options.joins() && !self.history.tickets.is_waiting(Holder::Key) {
            self.offer_key();
        }
        if let Some(joining) = self.slots.joining.as_mut().filter(|it| it.outstanding.is_none())
            && self.slots.retry_at.is_none_or(|at| at <= now)
            && let Some(message) = self.history.undelivered().next()
        {
            joining.outstanding = Some(message.id.clone());
            let forward = RunEffect::Forward(joining.target.clone(), Arc::clone(message));
            effects.late.push(Effect::Run(forward));
        }
    }

    pub(crate) fn forwarded(&mut self, now: Timestamp, result: Sent) {
        let Some(joining) = &mut self.slots.joining else { return };
        let forwarded = joining.outstanding.take();
        match result {
            Sent::Recorded => {
                let messages = self.history.handled;
                self.note(Entry::Handled { messages, buffered: Vec::new(), forwarded });
            }
            Sent::Closed => joining.is_rejected = true,
            Sent::Failed => self.slots.retry_at = Some(now + PAUSE),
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
            && self.awaited_topics().any(|topic| unread.iter().any(|it| it.0 == topic))
            && !self.is_restart_fruitless()
    }

    /// Whether no message was read or sent since a restart. That bounds the number of restarts.
    pub(crate) fn is_restart_fruitless(&self) -> bool {
        let history = &self.history;
        history.generation.as_ref().is_some_and(|it| it.is_restart)
            && history.messages().count() == history.imported.len()
            && self.sort_messages().1.len() == history.imported.len()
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
