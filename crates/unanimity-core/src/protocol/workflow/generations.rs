//! Continues a run as new: replaces its history with what the next generation needs.
//!
//! Invariant: one record ends the old generation and begins the new. The inbox stays open, so a
//! message is either carried over or read afterwards.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::function::Function;
use super::growth::Growth;
use super::history::History;
use super::rules::function::Rule;
use super::values::ValueIndex;
use super::{Effects, Workflow};
use crate::model::record::Durability;
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::history::{Entry, Event, Generation, HISTORY_VERSION};
use crate::model::workflow::run::{CANCEL_ID, Kept, Message, MessageBody, RunStatus};

/// The number of message ids that later generations recognize as repeats.
const IDS_KEPT: usize = 1_000;
/// The number of awaited topics that later generations remember.
const TOPICS_KEPT: usize = 100;

impl Workflow {
    /// Begins the next generation, once the calls that the function has abandoned are settled.
    pub(crate) fn advance_generation(&mut self, now: Timestamp, effects: &mut Effects) {
        self.restart_if_unread(effects);
        let is_settled = self.open.is_empty()
            && self.execution.to_undo.is_empty()
            && self.reads.scanned == self.history.inbox.len()
            && !self.reads.wants_history()
            && matches!(self.function, Function::Continuing(_))
            && self.read_loans().is_empty();
        let mut arguments = match &mut self.function {
            Function::Continuing(arguments) if is_settled => std::mem::take(arguments),
            _ => return,
        };
        if let Some(reason) =
            self.take_deferred_cancellation().or_else(|| self.missed_cancellation())
        {
            self.cancel_uncalled(&reason, effects);
            // There is nothing to compensate after a pivot, and no reason for a warning.
            self.execution.is_undoing_all = self.history.is_past_pivot;
            return self.advance_calls(now, effects);
        }
        if arguments.pack_for_run() {
            self.raise_version();
        }
        if self.has_news() {
            // The copies below may need several records, and must only repeat what is recorded.
            self.write_batches((*self.status).clone(), Durability::Lazy, &mut effects.early);
        }
        let (old, (received, mut unread)) = (&self.history, self.sort_messages());
        let (time, is_restart) = (self.run_time(now), self.execution.is_restarting);
        let count = unread.len();
        let retained = self.retain_backlog(time, &received, &mut unread);
        let backlog = count - unread.len();
        let next_call = old.next_call;
        let (version, options) =
            (old.version.unwrap_or(0).max(HISTORY_VERSION), old.options.clone());
        let (stores, code) = (old.stores.clone(), old.code.clone());
        let mut entries =
            vec![Entry::Started { version, converted: 0, next_call, options, stores, code }];
        for mut message in unread {
            if self.options.joins() && message.sent_at > self.run_time(now) {
                // Its sender's clock is ahead, so the same timeout would precede it again.
                Arc::make_mut(&mut message).sent_at = self.run_time(now);
            }
            entries.push(Entry::Imported(message));
        }
        entries.extend(old.streams.to_carry());
        entries.extend(old.tickets.all().map(|ticket| Entry::Ticket(Box::new(ticket.clone()))));
        let latest = old.events.last().map(|(_, at)| *at).max(old.began_at);
        entries.push(Entry::Continued(Arc::new(Generation {
            number: old.generation_number() + 1,
            at: self.run_time(now).max(latest.unwrap_or_default()),
            arguments,
            next_ticket: old.tickets.next,
            received,
            awaited: self.awaited_topics().take(TOPICS_KEPT).map(Text::from).collect(),
            is_restart: is_restart || self.is_restart_fruitless(),
            called_at: if is_restart { Some(time) } else { old.called_at },
            retained: retained.len(),
            backlog,
        })));
        self.history = Arc::new(History::from_entries(entries.iter(), &retained));
        (self.writes.entries, self.writes.index) = (entries, ValueIndex::default());
        (self.reads.scanned, self.buffered) = (retained.len(), Vec::new());
        self.set_function(Rule::Renew, Function::Absent);
        (self.growth, self.execution.is_restarting) = (Growth::default(), false);
        self.suspicion.forgive();
        let first_batch = self.writes.batches;
        let first_message = self.reads.received() - retained.len() as u64;
        let kept = Kept { first_batch, first_message, first_call: next_call };
        let status = RunStatus { kept, ..RunStatus::default() };
        self.write_batches(status, Durability::Forced, &mut effects.early);
        self.respond(&mut effects.early);
    }

    /// The reason for a cancellation that the function has left unread, because of its pivot.
    fn take_deferred_cancellation(&mut self) -> Option<String> {
        let index = self.buffered.iter().position(|(topic, _)| topic == CANCEL_ID)?;
        self.buffered.remove(index);
        match &self.history.message(CANCEL_ID)?.body {
            MessageBody::Cancel { reason, .. } => Some(reason.clone()),
            _ => None,
        }
    }

    /// The reason for a cancellation that a whole generation has missed, because it never waited.
    fn missed_cancellation(&self) -> Option<String> {
        let reason = self.history.undelivered_cancellation()?;
        self.history.imported.iter().any(|it| it.id == CANCEL_ID).then(|| reason.to_owned())
    }

    /// The ids of the latest messages that were received, and the unread messages, both in order.
    pub(crate) fn sort_messages(&self) -> (Vec<Text>, Vec<Arc<Message>>) {
        let (history, mut buffered) = (&self.history, BTreeMap::from_iter(self.buffered.clone()));
        let (mut received, mut unread) = (Vec::new(), Vec::new());
        for (event, _) in history.events.iter().rev() {
            if let Event::Message(id) = event
                && let Some(message) = history.message(id)
                && let MessageBody::Value { topic, .. } = &message.body
            {
                match buffered.get_mut(topic).filter(|count| **count > 0) {
                    Some(count) => {
                        *count -= 1;
                        unread.push(Arc::clone(message));
                    }
                    None => received.push(id.clone()),
                }
            }
        }
        received.extend(history.generation.iter().flat_map(|it| it.received.iter().rev().cloned()));
        received.extend(history.forwarded.iter().cloned());
        received.truncate(IDS_KEPT);
        received.reverse();
        unread.reverse();
        unread.extend(history.undelivered().cloned());
        (received, unread)
    }
}
