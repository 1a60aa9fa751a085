//! Cancels a run that is still open at its deadline.
//!
//! Invariant: the cancellation is an ordinary message in the history, so replays, cleanup, pivots
//! and children follow the rules of every cancellation. Only the run's outcome differs.

use std::sync::Arc;
use std::time::Duration;

use super::boundary::RunEffect;
use super::function::PendingJob;
use super::{Effects, History, Workflow};
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::history::Entry;
use crate::model::workflow::queue::RunOptions;
use crate::model::workflow::run::{CANCEL_ID, Message, MessageBody};
use crate::protocol::Effect;

impl History {
    /// The deadline of the current call of the function, given the metadata of the run's request.
    pub fn deadline(&self, options: &RunOptions, metadata: &Value) -> Option<Timestamp> {
        let (first, timeout) = (options.deadline(metadata)?, options.timeout?);
        Some(self.called_at.map_or(first, |at| first.max(Timestamp(at.0.saturating_add(timeout)))))
    }

    /// The reason for the run's cancellation, if its deadline has caused that.
    pub fn timeout_reason(&self) -> Option<&str> {
        match &self.message(CANCEL_ID)?.body {
            MessageBody::Cancel { reason, is_timeout: true, .. } => Some(reason),
            _ => None,
        }
    }

    /// Whether anyone has asked to cancel the run, even after its deadline.
    pub fn has_cancel_request(&self) -> bool {
        let mut messages = self.imported.iter().chain(&self.inbox);
        messages.any(|it| matches!(it.body, MessageBody::Cancel { is_timeout: false, .. }))
    }
}

impl Workflow {
    /// The deadline, in the run's time, unless the run is already ending.
    pub(crate) fn pending_deadline(&self) -> Option<Timestamp> {
        let deadline = self.history.deadline(&self.options, &self.assignment.request.metadata)?;
        let is_replaced =
            self.options.is_default_timeout && self.options.is_remote && self.has_code();
        let is_ending = self.history.message(CANCEL_ID).is_some()
            || self.completion().is_some()
            || self.execution.is_restarting
            || self.is_joining();
        let has_none_yet = is_replaced || self.awaits_call();
        (!is_ending && !has_none_yet && !self.history.is_too_new()).then_some(deadline)
    }

    pub(crate) fn advance_deadline(&mut self, now: Timestamp, effects: &mut Effects) {
        let is_due = |at: &Timestamp| *at <= self.run_time(now) && !self.is_closing;
        let Some(sent_at) = self.pending_deadline().filter(is_due) else { return };
        let timeout = Duration::from_micros(self.options.timeout.unwrap_or(0).unsigned_abs());
        let id = &self.assignment.request.id;
        let late = format!("did not finish within its timeout of {} s", timeout.as_secs_f64());
        effects.late.push(Effect::Run(RunEffect::Warn(format!("the run {id} {late}"))));
        let reason = format!("the run {late}");
        let body = MessageBody::Cancel { reason, is_abort: false, is_timeout: true };
        let message = Arc::new(Message { id: CANCEL_ID.into(), sent_at, body, lender: None });
        self.note(Entry::Imported(Arc::clone(&message)));
        self.execution.jobs.push(PendingJob::Message(message));
    }
}
