//! What a process does with a run that it cannot execute: one whose code it lacks, or for which it
//! has no capacity.
//!
//! Invariants: without the code, neither the function nor an attempt is started. A cancellation
//! ends a run without its code only if nothing would have to be compensated or cleaned up.

use std::sync::Arc;

use super::boundary::Job;
use super::function::{Function, HANDOVER_WAIT};
use super::queueing::capacity::Reservation;
use super::rules::function::Rule;
use super::steps::open_calls::Group;
use super::{Effects, RunMachine, Suspension, Workflow};
use crate::model::time::Timestamp;
use crate::model::workflow::history::{Cause, Entry, HISTORY_VERSION_REMOTE};
use crate::model::workflow::queue::{Holder, QueueSpec, RunOptions, Stage};
use crate::model::workflow::run::{CANCEL_ID, RunState, RunStatus};
use crate::model::workflow::sleep::{READY, WOKEN};

/// The relation of a process to a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// It has the code.
    #[default]
    Executor,
    /// It records the run, puts it in its queue, and leaves it to a process with the code.
    Producer,
    /// Like `Producer`, while no live process has the code. It also frees the run's slots, and
    /// carries out cancellations.
    Steward,
}

impl Workflow {
    pub(crate) fn has_code(&self) -> bool {
        self.role == Role::Executor
    }

    /// Whether this process works on calls. Stopping those of an aborted run needs no code.
    pub(crate) fn advances_calls(&self) -> bool {
        self.has_code() || self.history.abort_reason.is_some()
    }

    fn has_begun(&self) -> bool {
        let history = &self.history;
        history.began_at.is_some() || !history.events.is_empty() || !history.calls.is_empty()
    }

    /// Sets the queue and the key parameter of the workflow's definition.
    pub fn with_workflow_queue(mut self, queue: Option<&QueueSpec>, key: &str) -> Self {
        (self.slots.workflow_queue, self.slots.key_parameter) = (queue.cloned(), Some(key.into()));
        self
    }

    /// Sets the timeout of the workflow's definition, and whether its runs join each other.
    pub fn with_workflow_defaults(mut self, timeout: Option<i64>, joins: bool) -> Self {
        self.slots.workflow_defaults = (timeout, joins);
        self
    }

    /// Whether this process's definition has a timeout or `joins`, where the caller chose nothing.
    fn are_defaults_outdated(&self) -> bool {
        let (options, (timeout, joins)) = (&self.options, self.slots.workflow_defaults);
        let is_chosen = options.timeout.is_some() && !options.is_default_timeout;
        (!is_chosen && options.timeout != timeout) || (joins && options.succession.is_none())
    }

    /// Whether the request's queue or key may differ from those of this process's definition.
    fn is_request_outdated(&self) -> bool {
        let (options, Some(key)) = (&self.options, &self.slots.key_parameter) else { return false };
        let queue = self.slots.workflow_queue.as_ref().map(|it| &it.name);
        // Debouncing and replacing have already used the key.
        let has_other_key =
            !key.is_empty() && *key != options.key_parameter && options.succession.is_none();
        if queue == options.queue.as_ref().map(|it| &it.name) {
            return has_other_key;
        }
        // In another queue, the run could overtake those that share its key.
        let waits_for_key = self.history.tickets.stage_of(Holder::Run).is_some()
            && options.queue.as_ref().is_some_and(|it| it.limits.max_per_key.is_some());
        !waits_for_key || (has_other_key && !options.key_parameter.is_empty())
    }

    /// Treats a start with another version of the definition like a start without one.
    pub(crate) fn check_options(&mut self) {
        let is_outdated = self.has_code()
            && !self.has_begun()
            && (self.is_request_outdated() || self.are_defaults_outdated());
        self.options.is_remote |= is_outdated || self.history.options.is_some();
    }

    /// Asks the worker for the options of a remote start.
    pub(crate) fn resolve(&mut self, now: Timestamp, effects: &mut Effects) {
        if self.function.is_due(now) && !self.is_closing {
            effects.early.push(self.activate(Rule::Resolve, now, vec![Job::Resolve]));
        }
    }

    pub(crate) fn resolved(&mut self, options: Arc<RunOptions>) {
        let name = |options: &RunOptions| options.queue.as_ref().map(|queue| queue.name.clone());
        let has_new_key = options.key != self.options.key || options.succession.is_some();
        if has_new_key || name(&options) != name(&self.options) {
            self.advance_ticket(Holder::Run, Stage::Released);
        }
        self.options.timeout = options.timeout;
        self.options.succession = options.succession;
        let needed = HISTORY_VERSION_REMOTE.max(self.history_version());
        let version = needed.max(self.history.version.unwrap_or(0));
        let options = Some(options);
        let stores = Vec::new();
        self.note(Entry::Started {
            version,
            converted: 0,
            next_call: 0,
            options,
            stores,
            code: None,
        });
        self.set_function(Rule::Prepared, Function::Absent);
    }

    /// The reason and the time of a cancellation that needs no code.
    fn plain_cancellation(&self) -> Option<(&str, Timestamp)> {
        let history = &self.history;
        let reason =
            history.undelivered_cancellation().filter(|_| history.abort_reason.is_none())?;
        let needs_code = history.may_be_past_pivot()
            || self.has_cleanup_left(&self.status.trouble())
            || history.calls.values().any(|call| {
                let is_open = call.completed.is_none();
                let is_undone = call.undone_by.is_some() || call.scheduled.undoes.is_some();
                call.scheduled.target.is_compensable && (is_open || call.has_effect() && !is_undone)
            });
        let sent_at = history.message(CANCEL_ID).map_or_default(|it| it.sent_at);
        (!needs_code).then_some((reason, sent_at))
    }

    pub(crate) fn advance_stewardship(&mut self, now: Timestamp, effects: &mut Effects) {
        if self.role != Role::Steward || self.is_joining() {
            return;
        }
        if let Some((reason, sent_at)) = self.plain_cancellation() {
            let reason = reason.to_owned();
            // A process that is only being restarted can still run the function's cleanup.
            if !self.has_begun() {
                self.cancel_uncalled(&reason, effects);
            } else if self.was_parked() {
                let message = format!("aborted on request: {reason}");
                self.abort(message, Some(Cause::CancelledWhileParked), effects);
            } else if sent_at + HANDOVER_WAIT <= self.run_time(now) {
                self.abort(reason, Some(Cause::Cancelled), effects);
            }
        }
        if self.history.began_at.is_some() {
            self.advance_ticket(Holder::Run, Stage::Paused);
            self.advance_ticket(Holder::Resumption, Stage::Released);
        } else if self.history.tickets.stage_of(Holder::Run) > Some(Stage::Requested) {
            self.advance_ticket(Holder::Run, Stage::Released);
        }
        for call in self.open.numbers().collect::<Vec<_>>() {
            self.release_step_slot(call);
        }
    }

    /// The status of a run that is neither queued nor aborted, in a process without its code.
    pub(crate) fn status_without_code(&self, mut status: RunStatus) -> RunStatus {
        (status.parked, status.more_parked) = self.parked_calls();
        let needs_code = status.trouble().needs_code;
        if status.state != RunState::Parked && !self.has_begun() {
            status.state = RunState::Queued;
        } else if status.state == RunState::Parked && status.parked.is_empty() && !needs_code {
            (status.state, status.message, status.trouble) = (RunState::Running, None, None);
        }
        status
    }

    /// Whether the run must be suspended immediately, for another process.
    pub(crate) fn must_move(&self) -> bool {
        let lacks_slot = self.suspension != Suspension::Never
            && self.slots.reservations.has(Reservation::Rejected)
            && !self.open.has(Group::Held);
        // Lists of parked runs do not include suspended ones.
        (lacks_slot || !self.has_code())
            && self.is_idle()
            && self.respond_by().is_none()
            && !self.was_parked()
    }

    /// The wake-up time of a run that [`Self::must_move`].
    pub(crate) fn move_time(&self, now: Timestamp) -> Option<Timestamp> {
        let is_in_queue = self.is_queued() && !self.options.is_remote;
        let is_unfinished = self.plain_cancellation().is_some()
            || self.open.next_pause_end().is_some()
            // A closing process does not carry out an abort.
            || (self.is_closing && self.history.abort_reason.is_some());
        match self.start_time().map(|at| at - self.settings.wake_lead_time) {
            // This brings the run to a steward, even if the last worker stops only afterwards.
            _ if (!self.has_code() || self.is_closing) && is_unfinished => Some(WOKEN),
            _ if is_in_queue && self.awaited_queue().is_some() => self.pending_deadline(),
            Some(at) if is_in_queue && at > self.run_time(now) => Some(at),
            _ => Some(READY),
        }
    }
}
