//! Queues, debounce, replace, schedules, continue-as-new and streams, under the faults of `play`.
//!
//! A job is a run with a fixed function, whose id names its kind and key. In some seeds, some
//! processes lack its code. `function` has the functions, and `worker` runs them. `clients` starts
//! jobs, and `checks` has their invariants.

mod checks;
mod clients;
mod function;
mod seeds_test;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::time::Timestamp;
use crate::model::workflow::history::CallNumber;
use crate::model::workflow::queue::{QueueSpec, RunOptions, Succession};

pub(super) use worker::stores;

const WORKFLOW: &str = "job";
const STORE: &str = "workflow job";
const SCHEDULE: &str = "scheduled";
/// The interval of the schedule, in microseconds.
const INTERVAL: i64 = 1_000_000;
/// The number of messages that a chat receives, two in each generation.
const MESSAGES: i64 = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Queued,
    Debounced,
    Replacing,
    /// Debounced, and then queued.
    Settled,
    /// Debounced, replacing and queued.
    Latest,
    Chat,
    Parent,
    /// A parent whose child has its key, which may be a deadlock.
    Nested,
    Child,
    Scheduled,
}

impl Kind {
    fn of(id: &CoordinationId) -> Self {
        use Kind::{Chat, Child, Debounced, Latest, Nested, Parent, Queued, Replacing, Settled};
        if id.as_str().contains("//") {
            return Child;
        }
        let all = [Queued, Debounced, Replacing, Settled, Latest, Chat, Parent, Nested];
        let is_named = |kind: &Self| id.as_str().starts_with(&format!("{kind:?}"));
        all.into_iter().find(is_named).unwrap_or(Self::Scheduled)
    }

    fn has_queue(self) -> bool {
        !matches!(self, Self::Debounced | Self::Scheduled)
    }

    fn is_debounced(self) -> bool {
        matches!(self, Self::Debounced | Self::Settled | Self::Latest)
    }

    fn succession(self) -> Option<Succession> {
        let replaces = matches!(self, Self::Replacing | Self::Latest);
        let [debounce, debounce_max] =
            [700_000, 2_000_000].map(|it| self.is_debounced().then_some(it));
        (replaces || self.is_debounced()).then_some(Succession {
            debounce,
            debounce_max,
            replaces,
            joins: false,
        })
    }
}

fn key_of(id: &CoordinationId) -> &str {
    let has_own_key = Kind::of(id) == Kind::Child && !id.as_str().starts_with("Nested");
    if has_own_key { "Child" } else { id.as_str().split_once('@').unwrap().0 }
}

/// An attempt that a worker has started, and not answered.
struct Attempt {
    run: CoordinationId,
    epoch: u32,
    is_queued: bool,
}

/// What the workers have really done.
#[derive(Default)]
struct Observed {
    attempts: BTreeMap<(InstanceId, u64, CallNumber), Attempt>,
    begun: BTreeSet<CoordinationId>,
    step_starts: Vec<Timestamp>,
    /// The chance in percent that a new process lacks the code, and the processes that do.
    producers: (usize, BTreeSet<InstanceId>),
    /// The debounced runs that have accepted a message.
    messaged: BTreeSet<CoordinationId>,
}

/// The queues of a simulation, and their use.
pub(super) struct Jobs {
    runs: QueueSpec,
    steps: QueueSpec,
    observed: Mutex<Observed>,
}

impl Jobs {
    /// Adds what the definition of a job says to the options that its caller has chosen.
    fn options_of(&self, id: &CoordinationId, chosen: RunOptions) -> RunOptions {
        let kind = Kind::of(id);
        let (queue, succession) = (kind.has_queue().then(|| self.runs.clone()), kind.succession());
        RunOptions { queue, succession, key: key_of(id).into(), is_remote: false, ..chosen }
    }
}
