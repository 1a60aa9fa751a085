//! Gives the function of a rerun the first events of the original, one at a time.
//!
//! The script ends early if the function does not make a call that it has a result for. A message
//! then moves the function to the present: it shifts its timers, and gives it its own seed.
//! Invariant: until then, no timer fires and nothing else is delivered.

use std::sync::Arc;

use super::super::boundary::Job;
use super::super::function::{Function, PendingJob};
use super::super::rules::function::Rule;
use super::super::{Effects, Workflow};
use super::Heir;
use super::plan::is_resumption;
use crate::model::history::{CallNumber, Entry};
use crate::model::request::CoordinationRequest;
use crate::model::rerun::{Cue, RESUMPTION_TOPIC};
use crate::model::run::{Message, MessageBody};
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};

/// The id of the message that ends the script of this run. The script may have those of others.
pub(super) fn resumption_id(request: &CoordinationRequest) -> Text {
    let incarnation = request.incarnation().unwrap_or_default();
    format!("{RESUMPTION_TOPIC} {} {incarnation}", request.id).into()
}

impl Workflow {
    /// Whether this is a rerun whose function is still in the original's time.
    pub(in super::super) fn follows_script(&self) -> bool {
        self.heir().is_some()
            && self.history.message(&resumption_id(&self.assignment.request)).is_none()
    }

    /// Whether the script has ended, but the timers of the function have not been shifted yet.
    pub(in super::super) fn is_resuming(&self) -> bool {
        let id = || resumption_id(&self.assignment.request);
        self.heir().is_some() && !self.history.delivered_messages.contains(&id())
    }

    /// Delivers the next event of the script. Returns false if the script has ended.
    pub(in super::super) fn follow_script(
        &mut self,
        now: Timestamp,
        effects: &mut Effects,
    ) -> bool {
        let Some(heir) = self.heir().filter(|_| self.follows_script()).cloned() else {
            return false;
        };
        if !self.execution.new_calls.is_empty() {
            // They must be scheduled first.
            if let Function::Waiting { is_catching_up, .. } = &mut self.function {
                *is_catching_up = false;
            }
            return true;
        }
        let position = self.execution.cue.unwrap_or_else(|| self.cues_delivered(&heir));
        let next = heir.inheritance.script.get(position);
        let Some((job, at)) = next.and_then(|(cue, at)| Some((self.job_of_cue(&heir, cue)?, *at)))
        else {
            self.end_script(&heir);
            return false;
        };
        if self.acquire_run_slot(now) && self.may_activate(now, effects) {
            if let Job::Message(message) = &job {
                self.import(message);
            }
            (self.execution.cue, self.execution.cue_time) = (Some(position + 1), Some(at));
            self.run_function(Rule::Deliver, now, vec![job], effects);
        }
        true
    }

    /// The position in the script after a replay. Repeating a time has no effect.
    fn cues_delivered(&self, heir: &Heir) -> usize {
        let history = &self.history;
        let is_delivered = |(cue, _): &(Cue, Timestamp)| match cue {
            Cue::Call(index) => {
                let call = history.by_origin.get(index).and_then(|it| history.calls.get(it));
                call.is_some_and(|it| it.delivered_as.is_some())
            }
            Cue::Message(index) => {
                let message = heir.inheritance.messages.get(*index);
                message.is_some_and(|it| history.delivered_messages.contains(&it.id))
            }
            Cue::Time => false,
        };
        heir.inheritance.script.iter().rposition(is_delivered).map_or(0, |last| last + 1)
    }

    fn job_of_cue(&self, heir: &Heir, cue: &Cue) -> Option<Job> {
        match cue {
            Cue::Call(index) => {
                let number = self.history.by_origin.get(index)?;
                let call = self.history.calls.get(number).filter(|it| it.is_reused())?;
                let completion = heir.inheritance.calls.get(*index)?.completion.clone()?;
                // The earliest time fires no timer.
                let (path, at) = (call.scheduled.path.clone(), Timestamp::default());
                let is_awaited = !self.execution.abandoned.contains(number);
                is_awaited.then_some(Job::Result { path, completion, at })
            }
            Cue::Message(index) => {
                let inherited = heir.inheritance.messages.get(*index)?;
                let message = self.history.message(&inherited.id).unwrap_or(inherited);
                Some(Job::Message(Arc::clone(message)))
            }
            Cue::Time => Some(Job::Time),
        }
    }

    /// Whether a reused call was abandoned in the original, so that the function must run into
    /// the same timeout instead of receiving an error.
    pub(in super::super) fn is_withheld(&self, call: CallNumber) -> bool {
        let earlier = self.heir().and_then(|heir| {
            let origin = self.history.calls.get(&call)?.scheduled.origin.as_ref()?;
            heir.inheritance.calls.get(origin.index.filter(|_| origin.is_reused)?)
        });
        earlier.is_some_and(|it| it.is_abandoned)
    }

    /// Queues the withheld errors if nothing else could resume the function.
    pub(in super::super) fn release_withheld(&mut self) {
        let is_stuck = self.heir().is_some()
            && self.execution.jobs.is_empty()
            && self.execution.new_calls.is_empty()
            && self.open.is_empty()
            && self.function.wait().is_some_and(|it| it.timer.is_none() && it.topics.is_empty());
        if is_stuck {
            let calls = self.history.calls.iter().filter(|(number, call)| {
                call.delivered_as.is_none()
                    && !self.execution.abandoned.contains(number)
                    && self.is_withheld(**number)
            });
            self.execution.jobs = calls.map(|it| PendingJob::Result(*it.0, None)).collect();
        }
    }

    fn import(&mut self, message: &Arc<Message>) {
        if self.history.message(&message.id).is_none() {
            self.note(Entry::Imported(Arc::clone(message)));
        }
    }

    fn end_script(&mut self, heir: &Heir) {
        let request = &self.assignment.request;
        let own = (&request.id, request.incarnation().unwrap_or_default());
        let kept = heir.inheritance.seed.as_ref().filter(|_| heir.inheritance.keeps_seed);
        let (run, number) = kept.map_or(own, |it| (&it.run, it.number));
        let value = vec![run.as_str().into(), number.into(), heir.inheritance.script_end.0.into()];
        let body = MessageBody::Value { topic: RESUMPTION_TOPIC.into(), value: Value::List(value) };
        // With this time, it precedes all other messages and results.
        let message = Message { id: resumption_id(request), sent_at: Timestamp::default(), body };
        self.note(Entry::Imported(Arc::new(message)));
        for message in heir.inheritance.messages.iter().filter(|it| !is_resumption(it)) {
            self.import(message);
        }
        self.queue_backlog();
    }
}
