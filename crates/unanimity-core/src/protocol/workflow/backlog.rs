//! Keeps the cost of a generation independent of the backlog of a run with `joins`.
//!
//! The unread messages stay in the inbox instead of being copied, and the function is given only a
//! few at a time. Invariant: a function that waits for a topic gets its next message.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::Workflow;
use super::function::PendingJob;
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::run::{Message, MessageBody};

/// Up to this many messages are copied, or given to the function for one topic.
const WINDOW: usize = 16;

impl Workflow {
    /// The end of the inbox that the next generation keeps, given the ids that it will recognize
    /// as read. Removes the messages in it from those to copy.
    pub(crate) fn retain_backlog(
        &self,
        time: Timestamp,
        received: &[Text],
        unread: &mut Vec<Arc<Message>>,
    ) -> Vec<Arc<Message>> {
        if !self.options.joins() || unread.len() <= WINDOW {
            return Vec::new();
        }
        let known: BTreeSet<_> = received.iter().chain(unread.iter().map(|it| &it.id)).collect();
        let must_go = |it: &Arc<Message>| match it.body {
            MessageBody::Value { .. } => it.sent_at > time || !known.contains(&it.id),
            _ => it.body.is_for_function(),
        };
        let inbox = &self.history.inbox;
        let rest = &inbox[inbox.iter().rposition(must_go).map_or(0, |at| at + 1)..];
        let is_first = |it: &&Arc<Message>| {
            self.history.message(&it.id).is_some_and(|first| Arc::ptr_eq(first, it))
        };
        let mut stay: BTreeSet<_> = rest.iter().filter(is_first).map(|it| &it.id).collect();
        stay = unread.iter().filter_map(|it| stay.get(&it.id).copied()).collect();
        unread.retain(|it| !stay.contains(&it.id));
        let is_before = |it: &&Arc<Message>| !(stay.contains(&it.id) && is_first(it));
        rest.iter().skip_while(is_before).cloned().collect()
    }

    /// Withholds the messages that a later generation's function does not need yet. Returns whether
    /// it may take one of them next, so that no later message or timer may precede it.
    pub(crate) fn limit_backlog(&mut self) -> bool {
        if !self.options.joins() || self.history.generation.is_none() {
            return false;
        }
        let mut given: BTreeMap<Text, usize> = BTreeMap::new();
        let mut jobs = std::mem::take(&mut self.execution.jobs);
        let (position, withheld) = std::mem::take(&mut self.execution.withheld);
        // They follow the jobs that were kept last time, and precede newer ones.
        let newer = jobs.split_off(position.min(jobs.len()));
        let (mut later, mut is_cut) = (Vec::new(), false);
        for job in jobs.into_iter().chain(withheld).chain(newer) {
            let mut is_needed = true;
            if let PendingJob::Message(message) = &job
                && let MessageBody::Value { topic, .. } = &message.body
            {
                let buffered = self.buffered.iter().find(|it| it.0 == *topic);
                let buffered = buffered.map_or(0, |it| usize::try_from(it.1).unwrap_or(WINDOW));
                let count = given.entry(topic.clone()).or_insert(buffered);
                // Only a topic that the function has stopped reading may be overtaken.
                is_cut |= *count >= WINDOW && buffered < WINDOW;
                is_needed = *count < WINDOW && !is_cut;
                *count += 1;
            }
            let list = if is_needed { &mut self.execution.jobs } else { &mut later };
            list.push(job);
        }
        self.execution.withheld = (self.execution.jobs.len(), later);
        is_cut
    }
}
