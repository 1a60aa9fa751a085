//! Moves the next attempt of a call that waits, with others, for the end of an outage.
//!
//! Invariant: a call with a retry limit or delays of its own is never moved, and neither is one
//! that has requested its delay.

use super::open_calls::{Activity, Group};
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::history::CallNumber;
use crate::protocol::retry::shared_delay;
use crate::protocol::workflow::Workflow;

impl Workflow {
    /// The module and the name of the function that a call runs.
    pub fn function_of(&self, call: CallNumber) -> Option<(Text, Text)> {
        let target = &self.history.calls.get(&call)?.scheduled.target;
        Some((target.module.clone(), target.name.clone()))
    }

    /// Whether a call is waiting for a default retry after an outage.
    pub fn shares_backoff(&self, call: CallNumber) -> bool {
        let (Some(open), Some(recorded)) = (self.open.get(call), self.history.calls.get(&call))
        else {
            return false;
        };
        open.outages > 0
            && matches!(open.activity, Activity::Delayed(_))
            && !self.policy_of(&recorded.scheduled).has_own_delays
    }

    /// Delays such a retry, because `waiting` calls have met the outage. Returns whether it has.
    pub fn postpone_attempt(&mut self, now: Timestamp, call: CallNumber, waiting: usize) -> bool {
        let outages = self.open.get(call).map_or(0, |open| open.outages);
        let seed = self.seed ^ (u64::from(call) << 32);
        shared_delay(outages, waiting, seed)
            .is_some_and(|delay| self.move_attempt(call, self.run_time(now) + delay))
    }

    /// Whether a call is waiting for a retry that may be hastened, so that its run must stay here.
    pub(crate) fn has_moved_attempt(&self) -> bool {
        self.open.of(Group::Delayed).filter_map(|it| self.open.get(it)).any(|open| open.is_moved)
    }

    /// Makes such a retry due. Returns whether there is one.
    pub fn hasten_attempt(&mut self, now: Timestamp, call: CallNumber) -> bool {
        self.move_attempt(call, self.run_time(now))
    }

    fn move_attempt(&mut self, call: CallNumber, due: Timestamp) -> bool {
        let is_shared = self.shares_backoff(call);
        if is_shared {
            self.open.update(call, |open| {
                (open.activity, open.outage_due) = (Activity::Delayed(due), Some(due));
                open.is_moved = true;
            });
        }
        is_shared
    }
}
