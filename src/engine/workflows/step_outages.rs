//! Lets the calls of one step share their back-off during an outage.
//!
//! The more calls are waiting, the longer each waits (`protocol::retry::shared_delay`). One of the
//! postponed calls probes the step twice a second, and each that gets through lets two more retry.
//! `stores::outages` does the same for stores.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::history::CallNumber;
use crate::protocol::workflow::{RunInput, TaskAnswer, Workflow};
use crate::protocol::{Coordination, Input};

use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::stores::outages::{PROBE_INTERVAL, RETRIES_PER_RESPONSE};
use crate::engine::table::{SlotKey, Table};

type Call = (SlotKey, CallNumber);
/// The module and the name of a function.
type Step = (Text, Text);

/// The calls whose last attempt has met an outage, by step.
#[derive(Default)]
pub(crate) struct StepOutages(BTreeMap<Step, StepWaiters>);

#[derive(Default)]
struct StepWaiters {
    failing: BTreeSet<Call>,
    /// Those of them that wait longer than they would alone.
    postponed: BTreeSet<Call>,
    /// The call that was hastened last. The next one follows it, round-robin.
    last: Option<Call>,
    probed_at: Timestamp,
}

impl StepWaiters {
    fn remove(&mut self, call: Call) -> bool {
        self.postponed.remove(&call);
        self.failing.remove(&call)
    }

    fn next(&mut self) -> Option<Call> {
        let behind = |last: Call| self.postponed.range((Excluded(last), Unbounded)).next();
        let next = *self.last.and_then(behind).or_else(|| self.postponed.first())?;
        self.postponed.remove(&next);
        self.last = Some(next);
        Some(next)
    }
}

impl StepOutages {
    /// Removes the calls of a run that has left this process.
    pub(crate) fn forget(&mut self, key: SlotKey) {
        self.0.retain(|_, waiters| {
            let of_run = (key, CallNumber::MIN)..=(key, CallNumber::MAX);
            while let Some(&call) = waiters.failing.range(of_run.clone()).next() {
                waiters.remove(call);
            }
            !waiters.failing.is_empty()
        });
    }
}

fn workflow_at(table: &mut Table, key: SlotKey) -> Option<&mut Workflow> {
    match &mut table.get_mut(key)?.machine {
        Coordination::Workflow(run) => Some(&mut **run),
        _ => None,
    }
}

impl EngineState {
    /// Passes the response to a task to its run, and notes what it reveals about the step.
    pub(crate) fn task_answered(&mut self, core: &Core, (key, call): Call, answer: TaskAnswer) {
        let is_outage = matches!(answer, TaskAnswer::Failed { is_outage: true, .. });
        let is_through = matches!(answer, TaskAnswer::Completed(..) | TaskAnswer::Failed { .. });
        let step = if is_outage || !self.step_outages.0.is_empty() {
            workflow_at(&mut self.table, key).and_then(|run| run.function_of(call))
        } else {
            None
        };
        let was_failing = step
            .as_ref()
            .and_then(|step| self.step_outages.0.get_mut(step))
            .is_some_and(|waiters| waiters.remove((key, call)));
        self.step(core, key, Input::Run(RunInput::Answered(call, answer)));
        let Some(step) = step else { return };
        if !is_outage {
            if was_failing && is_through {
                self.hasten_calls(core, &step, RETRIES_PER_RESPONSE);
            }
        } else if let Some(run) = workflow_at(&mut self.table, key)
            && run.shares_backoff(call)
        {
            let waiters = self.step_outages.0.entry(step).or_default();
            waiters.failing.insert((key, call));
            if run.postpone_attempt(core.clock.now(), call, waiters.failing.len()) {
                waiters.postponed.insert((key, call));
            }
        }
    }

    /// Probes each step that has postponed calls.
    pub(crate) fn probe_steps(&mut self, core: &Core) {
        let now = core.clock.now();
        let mut due = Vec::new();
        for (step, waiters) in &mut self.step_outages.0 {
            if now.since(waiters.probed_at) >= PROBE_INTERVAL {
                waiters.probed_at = now;
                due.push(step.clone());
            }
        }
        for step in due {
            self.hasten_calls(core, &step, 1);
        }
    }

    fn hasten_calls(&mut self, core: &Core, step: &Step, count: usize) {
        let now = core.clock.now();
        let mut left = count;
        while left > 0
            && let Some((key, call)) = self.step_outages.0.get_mut(step).and_then(StepWaiters::next)
        {
            if workflow_at(&mut self.table, key).is_some_and(|run| run.hasten_attempt(now, call)) {
                self.step(core, key, Input::TimeReached);
                left -= 1;
            }
        }
    }
}
