//! Parks a run whose function keeps crashing its process.
//!
//! A healthy run writes nothing for this. Its status names the last owner under which the function
//! has settled, and a run that has changed its owner several times since is a suspect. Only then is
//! each activation counted as a crash in advance, and taken back when it has ended.
//!
//! Invariants: a suspect's function is activated only once its count is on disk. After a counted
//! crash it is activated alone, so that it can be told from its neighbours.

use std::sync::Arc;

use super::boundary::{Job, Purpose, RunEffect, Task};
use super::rules::function::Rule;
use super::status::RETRY_HINT;
use super::{Effects, Workflow};
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::history::{FUNCTION, Target};
use crate::model::workflow::run::RunStatus;
use crate::protocol::{Effect, Machine};

/// The number of epochs after which a run is a suspect. A suspension and an adoption take two.
const SUSPECT_FROM: u32 = 3;
/// A function is parked after this many counted crashes with the same code.
const CRASHES_MAX: u32 = 3;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Isolation {
    #[default]
    None,
    Requested,
    Granted,
}

/// What a machine knows about the crashes of its function.
#[derive(Clone, Debug, Default)]
pub(crate) struct Suspicion {
    /// The fingerprint of the function's code in this process.
    pub(crate) code: Text,
    /// See [`RunStatus::crashes`]. It lacks the current activation.
    crashes: Vec<(Text, u32)>,
    is_suspect: bool,
    /// Whether the function has had nothing left to receive, or has found a bug, under this owner.
    has_settled: bool,
    isolation: Isolation,
}

impl Suspicion {
    pub(crate) fn load(&mut self, status: &RunStatus, epoch: u32) {
        self.crashes.clone_from(&status.crashes);
        self.is_suspect =
            self.count() > 0 || epoch.saturating_sub(status.epoch.max(1)) >= SUSPECT_FROM;
    }

    /// Has the next activation counted. The crashes of a step may be those of its result.
    pub(crate) fn raise(&mut self) {
        self.is_suspect = true;
    }

    /// Acquits this code. Other versions may still crash on the same history.
    pub(crate) fn clear(&mut self) {
        self.crashes.retain(|(code, _)| *code != self.code);
        (self.is_suspect, self.has_settled) = (false, true);
    }

    /// Gives every version of the code new attempts.
    pub(crate) fn forgive(&mut self) {
        self.crashes.clear();
    }

    pub(crate) fn awaits_isolation(&self) -> bool {
        self.isolation == Isolation::Requested
    }

    /// Handles any response to the request. An interrupted one must not hold up the function.
    pub(crate) fn isolated(&mut self) {
        self.isolation = Isolation::Granted;
    }

    fn count(&self) -> u32 {
        self.crashes.iter().find(|(code, _)| *code == self.code).map_or(0, |it| it.1)
    }
}

impl Workflow {
    /// Sets the fingerprint of the function's code.
    pub fn with_code(mut self, code: Text) -> Self {
        self.suspicion.code = code;
        self
    }

    /// Whether the function may be activated now. If not, it is parked or waits for its isolation.
    pub(crate) fn may_activate(&mut self, now: Timestamp, effects: &mut Effects) -> bool {
        let crashes = self.suspicion.count();
        if crashes >= CRASHES_MAX {
            let message = format!(
                "the process kept dying while the workflow function was running, outside its \
                 steps; fix the function, or to try again with the same code, {RETRY_HINT}"
            );
            self.park_function(now, message, true, effects);
            return false;
        }
        if crashes > 0 && self.suspicion.isolation == Isolation::None {
            self.suspicion.isolation = Isolation::Requested;
            effects
                .early
                .push(Effect::Run(RunEffect::Work(Box::new(self.isolation_task(crashes)))));
        }
        !self.suspicion.awaits_isolation()
    }

    fn isolation_task(&self, crashes: u32) -> Task {
        let request = &self.assignment.request;
        let name = request.operations[0].kind.as_str().into();
        Task {
            call: FUNCTION,
            id: request.id.clone(),
            purpose: Purpose::Isolate,
            attempt: crashes,
            path: Text::default(),
            target: Arc::new(Target { name, ..Target::default() }),
            arguments: Arc::default(),
            compensation: None,
            crashes,
            failures: 0,
            is_redriven: false,
            generation: self.history.generation_number(),
            is_rated: false,
            other_stores: Vec::new(),
            key: None,
            inheritance: None,
            checkpoint: None,
        }
    }

    /// Activates the function. A suspect waits for the record of its count.
    pub(crate) fn run_function(
        &mut self,
        rule: Rule,
        now: Timestamp,
        jobs: Vec<Job>,
        effects: &mut Effects,
    ) {
        let out = if self.suspicion.is_suspect { &mut effects.late } else { &mut effects.early };
        out.push(self.activate(rule, now, jobs));
    }

    /// Clears a function that has received everything, and ends its isolation.
    pub(crate) fn advance_suspicion(&mut self, now: Timestamp, effects: &mut Effects) {
        if self.function.is_busy() {
            return;
        }
        let has_nothing_left =
            self.function.is_current() && self.execution.jobs.is_empty() && !self.is_timer_due(now);
        if has_nothing_left || self.is_aborting() {
            self.suspicion.clear();
        }
        if self.suspicion.isolation == Isolation::Granted {
            self.suspicion.isolation = Isolation::None;
            effects.late.push(Effect::Run(RunEffect::EndIsolation(FUNCTION)));
        }
    }

    /// The value for [`RunStatus::crashes`].
    pub(crate) fn counted_crashes(&self) -> Vec<(Text, u32)> {
        let Suspicion { code, crashes, is_suspect, .. } = &self.suspicion;
        let mut crashes = crashes.clone();
        if *is_suspect && self.function.is_busy() && !self.is_closing && !self.is_queued() {
            crashes.retain(|(other, _)| other != code);
            crashes.push((code.clone(), self.suspicion.count() + 1));
        }
        crashes
    }

    /// The value for [`RunStatus::epoch`].
    pub(crate) fn settled_epoch(&self) -> u32 {
        let is_uncalled = !self.suspicion.is_suspect && (self.is_queued() || !self.has_code());
        let is_own = self.epoch() > 1 && (self.suspicion.has_settled || is_uncalled);
        if is_own { self.epoch() } else { self.status.epoch }
    }
}
