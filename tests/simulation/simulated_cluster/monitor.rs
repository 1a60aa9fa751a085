//! Observes a run: its trace, its counters, and the first violated invariant.
//!
//! The world, the network and the nodes share it. `audit` checks single entries. Invariants that
//! are checked here: a read sees every entry that was acknowledged before it began; a node that
//! voted in a term does not act in a lower one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::model::ids::CoordinationId;
use crate::model::lock::{LockId, LockMode};
use crate::model::outcome::Decision;
use crate::model::time::Timestamp;
use crate::protocol::replica::Replica;

/// The first decision on an id, and the index of its entry.
pub(super) type Decided = (Decision, u64);

/// The observations of one run.
#[derive(Default)]
pub(super) struct Monitor {
    pub(super) now: Timestamp,
    pub(super) failure: Option<String>,
    pub(super) trace: Option<Vec<String>>,
    /// The last entry that any response or read has exposed.
    floor: u64,
    /// The highest vote of each node.
    promises: BTreeMap<String, (u64, u64)>,
    pub(super) decisions: BTreeMap<CoordinationId, Decided>,
    /// The transactions that are prepared, each with the index of its store.
    pub(super) prepared: BTreeSet<(CoordinationId, usize)>,
    /// The mode in which an applied entry granted each lock.
    pub(super) granted: BTreeMap<LockId, LockMode>,
    /// How often each kind of event happened. `seeds_test` checks that all of them do.
    pub(super) counts: BTreeMap<&'static str, u64>,
}

/// The monitor's handle.
#[derive(Clone)]
pub(super) struct SharedMonitor(Arc<Mutex<Monitor>>);

impl SharedMonitor {
    pub(super) fn new(is_traced: bool) -> Self {
        let trace = is_traced.then(Vec::new);
        let monitor = Monitor { trace, ..Monitor::default() };
        Self(Arc::new(Mutex::new(monitor)))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Monitor> {
        // A panic elsewhere is reported as a separate failure.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a line to the trace. The text is only built if tracing is enabled.
    pub(super) fn note(&self, text: impl FnOnce() -> String) {
        if self.lock().trace.is_some() {
            // Build the text outside the lock, because the closure may need it.
            let text = text();
            self.lock().note(&text);
        }
    }

    pub(super) fn fail(&self, invariant: impl Into<String>) {
        self.lock().fail(invariant.into());
    }

    pub(super) fn count(&self, what: &'static str) {
        *self.lock().counts.entry(what).or_default() += 1;
    }

    pub(super) fn floor(&self) -> u64 {
        self.lock().floor
    }

    /// Every entry up to this index was acknowledged.
    pub(super) fn raise_floor(&self, index: u64) {
        let mut monitor = self.lock();
        monitor.floor = monitor.floor.max(index);
    }

    /// Checks the state that a read returned. `floor` was acknowledged before the read began.
    pub(super) fn observe_state(&self, who: &str, floor: u64, replica: &Replica) {
        let index = replica.applied().index;
        if index < floor {
            self.fail(format!(
                "a stale read: {who} sees {index}, {floor} was told before it asked"
            ));
        }
        self.raise_floor(index);
    }

    pub(super) fn promise_of(&self, node: &str) -> (u64, u64) {
        self.lock().promises.get(node).copied().unwrap_or_default()
    }

    /// Checks the vote under which a node acts against the one that it had before the request.
    pub(super) fn promised(&self, node: &str, before: (u64, u64), vote: (u64, u64)) {
        if vote < before {
            self.fail(format!(
                "{node} broke its vote: it takes part in term {} after term {}",
                vote.0, before.0
            ));
        }
        let mut monitor = self.lock();
        let promise = monitor.promises.entry(node.to_owned()).or_default();
        *promise = vote.max(*promise);
    }
}

impl Monitor {
    fn note(&mut self, text: &str) {
        if let Some(trace) = &mut self.trace {
            let micros = u64::try_from(self.now.0).unwrap_or_default();
            let seconds = Duration::from_micros(micros).as_secs_f64();
            trace.push(format!("{seconds:>8.3}s {text}"));
        }
    }

    pub(super) fn fail(&mut self, invariant: String) {
        self.note(&format!("FAILED: {invariant}"));
        self.failure.get_or_insert(invariant);
    }
}
