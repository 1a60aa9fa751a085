//! Withdraws the pivots of a cancelled run.
//!
//! A function that is cancelled while it waits for pivots needs their outcome first. Invariant: no
//! pivot gets an attempt after the cancellation, unless an earlier attempt of it may have had an
//! effect, or another pivot has succeeded.

use super::open_calls::OpenCall;
use crate::model::time::Timestamp;
use crate::model::workflow::history::{CANCELLED, CallKind, CallNumber, Cause, Completion};
use crate::protocol::workflow::Workflow;
use crate::protocol::workflow::function::Function;

impl Workflow {
    fn open_pivot(&self, call: CallNumber) -> Option<&OpenCall> {
        let open = self.open.get(call).filter(|open| !open.is_compensation)?;
        self.target_of(call)?.is_pivot.then_some(open)
    }

    /// Whether this is an open pivot that has certainly had no effect.
    pub(crate) fn is_unused_pivot(&self, call: CallNumber) -> bool {
        let (Some(open), Some(recorded)) = (self.open_pivot(call), self.history.calls.get(&call))
        else {
            return false;
        };
        let is_step = recorded.scheduled.target.kind == CallKind::Step;
        let is_idle = !open.has_task() && !open.is_in_doubt;
        open.attempt == 0 || (is_step && is_idle && recorded.attempts.were_all_refused())
    }

    /// Whether a call must make no attempt, because the run is being cancelled.
    pub(crate) fn may_be_withdrawn(&self, call: CallNumber) -> bool {
        self.is_unused_pivot(call)
            && !self.history.is_past_pivot
            && self.history.abort_reason.is_none()
            && !matches!(self.function, Function::Finished { .. })
            && (self.open.withdraws_pivots || self.history.undelivered_cancellation().is_some())
    }

    /// Lets such a call wait, without the slot that another pivot may need.
    pub(crate) fn hold_back_pivot(&mut self, call: CallNumber) {
        if self.open.withdraws_pivots {
            self.release_step_slot(call);
        }
        self.open.block(call);
    }

    /// Ends the pivots of a cancelled function, once none of them can have an effect.
    pub(crate) fn withdraw_pivots(&mut self, now: Timestamp) {
        self.open.withdraws_pivots &= !self.history.is_past_pivot;
        if !self.open.withdraws_pivots
            || self.execution.new_calls.iter().any(|it| it.policy.target.is_pivot)
        {
            return;
        }
        let pivots: Vec<_> =
            self.open.numbers().filter(|call| self.open_pivot(*call).is_some()).collect();
        if pivots.iter().all(|call| self.is_unused_pivot(*call)) {
            self.open.withdraws_pivots = false;
            for call in pivots {
                let message = format!("{CANCELLED}its run was cancelled before it took effect");
                let withdrawn = Completion::Stopped { message, cause: Some(Cause::Withdrawn) };
                self.complete(self.run_time(now), call, withdrawn);
            }
        }
    }
}
