//! Gives the function of a rerun the events of the original, one at a time and with their times.
//!
//! When none is left, a message moves the function to the present: it shifts its timers, and gives
//! it its own seed. Invariant: until then, no other timer fires and no new message is delivered.

use std::sync::Arc;

use super::super::boundary::Job;
use super::super::function::PendingJob;
use super::super::rules::function::Rule;
use super::super::{Effects, Workflow};
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};
use crate::model::workflow::history::{CallNumber, Entry};
use crate::model::workflow::rerun::{Cue, Inheritance, RESUMPTION_TOPIC};
use crate::model::workflow::run::{CANCEL_ID, Message, MessageBody};

/// The topic of a message from the application.
pub(super) fn topic_of(message: &Message) -> Option<&Text> {
    let MessageBody::Value { topic, .. } = &message.body else { return None };
    (topic != RESUMPTION_TOPIC).then_some(topic)
}

impl Workflow {
    /// The id of the message that ends the script of this run. The script may have those of others.
    fn resumption_id(&self) -> Text {
        let request = &self.assignment.request;
        format!("{RESUMPTION_TOPIC} {} {}", request.id, request.incarnation().unwrap_or(0)).into()
    }

    /// Whether this is a rerun whose function is still in the original's time.
    pub(crate) fn follows_script(&self) -> bool {
        self.heir().is_some() && self.history.message(&self.resumption_id()).is_none()
    }

    /// Whether the script has ended, but the timers of the function have not been shifted yet.
    pub(crate) fn is_resuming(&self) -> bool {
        self.heir().is_some() && !self.history.delivered_messages.contains(&self.resumption_id())
    }

    /// The position of the original's call whose outcome a call has.
    pub(super) fn reused_index(&self, call: CallNumber) -> Option<usize> {
        self.history.calls.get(&call)?.scheduled.origin.as_ref().filter(|it| it.is_reused)?.index
    }

    /// Whether a reused call was abandoned in the original, so that it must time out again.
    pub(crate) fn is_withheld(&self, call: CallNumber) -> bool {
        let earlier = self.heir().and_then(|heir| heir.calls.get(self.reused_index(call)?));
        earlier.is_some_and(|it| it.is_abandoned)
    }

    /// Takes one step in the script. Returns whether the run must now wait.
    pub(super) fn follow_script(
        &mut self,
        now: Timestamp,
        heir: &Inheritance,
        effects: &mut Effects,
    ) -> Result<bool, String> {
        // The remaining job shows that the run is not idle. `end_script` queues the others again.
        for job in std::mem::replace(&mut self.execution.jobs, vec![PendingJob::Nothing]) {
            if let PendingJob::Result(call, _) = job {
                let cue = self.reused_index(call).map(|it| self.execution.rerun.cues.get(&it));
                let cue = cue.map(|it| it.copied().unwrap_or(usize::MAX));
                self.execution.rerun.ready.insert((cue, call), job);
            }
        }
        if !self.acquire_run_slot(now) || !self.may_activate(now, effects) {
            return Ok(true);
        }
        let next = self.execution.rerun.unreached.first().map(|it| it.0);
        let is_near = next.is_some_and(|it| it <= heir.script.len());
        if !self.open.is_empty() {
            // A running call needs a real timeout.
            let is_cancelled = self.history.message(CANCEL_ID).is_some();
            if is_near && self.function.timer().is_none() && !is_cancelled {
                return Ok(true);
            }
        } else if let Some((job, at)) = self.next_cue(heir, next) {
            self.execution.cue_time = Some(at);
            self.run_function(Rule::Deliver, now, vec![job], effects);
            return Ok(true);
        } else if is_near && self.unblock(now, heir)? {
            return Ok(false);
        }
        self.end_script(heir);
        Ok(false)
    }

    /// The earliest event that the function can receive. `next` is the first unreached moment.
    fn next_cue(&mut self, heir: &Inheritance, next: Option<usize>) -> Option<(Job, Timestamp)> {
        let (progress, timer) = (&mut self.execution.rerun, self.function.timer());
        let result = progress.ready.keys().next().map_or(usize::MAX, |it| it.0.unwrap_or(0));
        // A held call must not time out, unless an effect needs that.
        let end = if progress.held.is_empty() { result } else { result.min(next.unwrap_or(0)) };
        while let Some((cue, at)) =
            heir.script.get(progress.cursor).filter(|_| progress.cursor < end)
        {
            progress.cursor += 1;
            if *cue == Cue::Time && timer.is_some_and(|it| it.0 <= at.0 + 1) {
                return Some((Job::Time, *at));
            }
            if let Cue::Message(index) = cue
                && let Some(message) = heir.messages.get(*index)
                && !self.history.delivered_messages.contains(&message.id)
            {
                return Some((Job::Message(self.import(message)), *at));
            }
        }
        let ((cue, _), job) = progress.ready.pop_first().filter(|_| result < usize::MAX)?;
        let cue = cue.filter(|_| progress.held.is_empty() || timer.is_none());
        let at = cue.map(|it| heir.script[it].1).or(self.history.events.last().map(|it| it.1));
        let Job::Result { path, completion, .. } = self.job_of(job)? else { return None };
        // The earliest time fires no timer.
        Some((Job::Result { path, completion, at: Timestamp::default() }, at.unwrap_or_default()))
    }

    fn import(&mut self, message: &Arc<Message>) -> Arc<Message> {
        if self.history.message(&message.id).is_none() {
            self.note(Entry::Imported(Arc::clone(message)));
        }
        Arc::clone(self.history.message(&message.id).unwrap_or(message))
    }

    fn end_script(&mut self, heir: &Inheritance) {
        let request = &self.assignment.request;
        let own = (&request.id, request.incarnation().unwrap_or_default());
        let kept = heir.seed.as_ref().filter(|_| heir.keeps_seed);
        let (run, number) = kept.map_or(own, |it| (&it.run, it.number));
        let is_held = self.execution.rerun.held.iter().any(|it| it.index.is_some());
        let elapsed = if is_held { 0 } else { heir.script_end.0 };
        let value = Value::List(vec![run.as_str().into(), number.into(), elapsed.into()]);
        let body = MessageBody::Value { topic: RESUMPTION_TOPIC.into(), value };
        // With this time, it precedes all other messages and results.
        self.import(&Arc::new(Message {
            id: self.resumption_id(),
            sent_at: Timestamp(0),
            body,
            lender: None,
        }));
        for message in heir.messages.iter().filter(|it| topic_of(it).is_some()) {
            self.import(message);
        }
        self.execution.rerun.ready.clear();
        self.queue_backlog();
    }
}
