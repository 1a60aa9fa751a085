//! Queues, debounce, replace, schedules, continue-as-new and streams, under the faults of `play`.
//!
//! A job is a run with a fixed function, whose id names its kind and key. `function` has the
//! functions, and `worker` runs them. `clients` starts jobs, and `checks` has their invariants.

mod checks;
mod clients;
mod function;
mod seeds_test;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use crate::model::history::CallNumber;
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::queue::QueueSpec;
use crate::model::time::Timestamp;

pub(super) use worker::store;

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
    Chat,
    Scheduled,
}

impl Kind {
    fn of(id: &CoordinationId) -> Self {
        let all = [Self::Queued, Self::Debounced, Self::Replacing, Self::Chat];
        let is_named = |kind: &Self| id.as_str().starts_with(&format!("{kind:?}"));
        all.into_iter().find(is_named).unwrap_or(Self::Scheduled)
    }

    fn has_queue(self) -> bool {
        matches!(self, Self::Queued | Self::Replacing | Self::Chat)
    }
}

fn key_of(id: &CoordinationId) -> &str {
    id.as_str().split_once('@').unwrap().0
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
}

/// The queues of a simulation, and their use.
pub(super) struct Jobs {
    runs: QueueSpec,
    steps: QueueSpec,
    observed: Mutex<Observed>,
}
