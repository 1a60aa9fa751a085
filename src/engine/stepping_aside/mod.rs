//! Keeps a service that has lost a dependency from blocking the others.
//!
//! `protocol::stepping_aside` decides when. This file probes the dependencies, holds back new
//! requests, and hands over coordinations. `unreachable_journal` deals with the work that cannot be
//! handed over, and `choreography::takers` with the steps on the bus.
//!
//! Invariants: a coordination is handed over only if none of its calls is in progress, and another
//! service is healthy and has its stores. Its locks stay until the journal has its end record.

mod unreachable_journal;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::base::sync::lock;
use crate::consensus::DecisionStatus;
use crate::journal::JournalError;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::lock::{LockError, LockInfo, ResourceId};
use crate::model::record::Reason;
use crate::model::request::CoordinationType;
use crate::model::time::Timestamp;
use crate::protocol::Input;
use crate::protocol::stepping_aside::{Dependency, SteppingAside, TICK};

use self::unreachable_journal::Paused;
use super::Coordinator;
use super::core::Core;
use super::departure::Handover;
use super::drive::EngineState;
use super::locks::locking::LOOKUP_MAX;
use super::planted::Bug;
use super::table::{Entry, SlotKey};

/// Neither a coordination nor a lock ever has this name.
const PROBED: &str = "unanimity.probe";
/// A wait of this length is a reason to probe.
const DOUBT_AFTER: Duration = Duration::from_secs(1);
/// How long a new request waits for the journal, including the lookup of its id afterwards.
const JOURNAL_WAIT: Duration = Duration::from_secs(10);
/// The most coordinations, and keys of each, that are listed as blocked.
const LISTED_MAX: usize = 100;
const KEYS_MAX: usize = 5;
/// The code of a request that was not started, and whose id can be used again.
const NOT_STARTED: &str = "transaction.aborted.queue";

/// The machine, which other threads read too.
#[derive(Default)]
pub(crate) struct Reachability(Mutex<SteppingAside>);

impl Reachability {
    pub(crate) fn get(&self) -> SteppingAside {
        *lock(&self.0)
    }
}

/// The engine's part of the state.
#[derive(Default)]
pub(crate) struct Aside {
    next_tick: Option<Timestamp>,
    /// Whether any dependency is missing.
    is_active: bool,
    pub(crate) paused: Paused,
}

impl Core {
    /// The missing dependency without which a coordination cannot finish. Runs are never affected.
    fn missing_for(&self, entry: &Entry) -> Option<Dependency> {
        let (request, has_locks) = (entry.machine.request(), !entry.machine.locks().is_empty());
        let found =
            self.reachability.get().missing().find(|it| it.is_needed_by(request, has_locks));
        found.filter(|_| entry.machine.run().is_none())
    }

    /// Explains that a request was not started, if it needs a missing dependency.
    pub(crate) fn aside_message(&self, entry: &Entry) -> Option<String> {
        Some(format!(
            "not started: this service cannot reach {}; no store was called; try again, here or \
             in another service",
            self.missing_for(entry)?.label()
        ))
    }

    /// Whether the service has stepped aside, and a healthy one has these stores.
    pub(crate) fn is_relieved_of(&self, stores: &[StoreName]) -> bool {
        self.reachability.get().missing().next().is_some() && self.services.can_relieve(stores)
    }

    /// The stores whose work this service does not adopt at present.
    pub(crate) fn stores_left_to_others(&self) -> Vec<StoreName> {
        let own = self.ports.options.service.iter().flat_map(|it| it.stores.keys().cloned());
        let own: Vec<StoreName> = own.collect();
        if self.is_relieved_of(&own) { own } else { Vec::new() }
    }

    fn process_name(&self) -> &str {
        self.ports.options.service.as_ref().map_or("?", |it| it.name.as_str())
    }

    fn probe(&self, dependency: Dependency) {
        let id = CoordinationId::new(PROBED).expect("the id is valid");
        match (dependency, &self.ports.consensus, &self.ports.locks) {
            (Dependency::Journal, ..) => {
                let reply = self.reply(|core, response: Result<(), JournalError>| {
                    core.probed(Dependency::Journal, response.is_ok());
                });
                self.ports.journal.ping(id, reply);
            }
            (Dependency::Consensus, Some(consensus), _) => {
                let reply = self.reply(|core, status: DecisionStatus| {
                    core.probed(Dependency::Consensus, status != DecisionStatus::Unknown);
                });
                consensus.read(&id, reply);
            }
            (Dependency::Locks, _, Some(manager)) => {
                let reply = self.reply(|core, status: Result<Vec<LockInfo>, LockError>| {
                    let has_failed = matches!(status, Err(LockError::Unavailable { .. }));
                    core.probed(Dependency::Locks, !has_failed);
                });
                manager.status(ResourceId::new(PROBED).ok(), reply);
            }
            _ => {}
        }
    }

    fn probed(&self, dependency: Dependency, has_succeeded: bool) {
        self.post_work(move |state, core| state.probed(core, dependency, has_succeeded));
    }

    /// Lists a coordination that waits for an unreachable dependency, with the keys that it blocks.
    fn note_blocked(&self, entry: &Entry, dependency: Dependency) {
        let planned = entry.machine.locks().iter().map(|it| it.resource.as_str());
        let stores = &entry.machine.request().stores;
        let keys = planned.filter(|key| stores.iter().all(|it| it.as_str() != *key));
        let keys = keys.take(KEYS_MAX).collect::<Vec<_>>().join(", ");
        let process = self.process_name();
        let blocked = if keys.is_empty() { keys } else { format!(", and keeps {keys} locked") };
        let label = dependency.label();
        let cause = format!("its service in process {process} cannot reach {label}{blocked}");
        let remedy = "restore the connection; a healthy service with the same stores takes over";
        self.waits.note(entry.id().as_str(), &cause, remedy, 2 * TICK);
    }
}

/// Whether a coordination can make no progress without this dependency.
fn is_waiting_for(entry: &Entry, dependency: Dependency) -> bool {
    match dependency {
        Dependency::Journal => entry.progress.is_waiting(),
        Dependency::Consensus => {
            let request = entry.machine.request();
            // Unlike a new hop, a resumed one asks the cluster.
            let is_saga = request.kind == CoordinationType::SagaOrchestration;
            (is_saga || dependency.is_needed_by(request, false))
                && entry.decided_at.is_some()
                && !entry.machine.is_parked()
                && entry.machine.view().decision.is_none()
        }
        Dependency::Locks => entry.locks.is_reacquiring,
    }
}

impl EngineState {
    /// Probes the dependencies, and acts on what is known about them.
    pub(crate) fn watch_dependencies(&mut self, core: &Core) {
        let now = core.clock.now();
        if self.aside.next_tick.is_some_and(|at| now < at && at.since(now) <= TICK) {
            return;
        }
        self.aside.next_tick = Some(now + TICK);
        let doubted = Dependency::ALL.map(|it| self.doubts(core, it, now));
        let before = core.reachability.get();
        let due = lock(&core.reachability.0).tick(now, |it| doubted[it as usize]);
        let machine = core.reachability.get();
        for dependency in machine.missing().filter(|it| !before.lacks(*it)) {
            tracing::warn!(
                "this service has not reached {} for 20 s, and steps aside: it leaves the work \
                 that needs it to other services, until it responds again",
                dependency.label()
            );
        }
        for dependency in due {
            core.probe(dependency);
        }
        self.aside.is_active = machine.missing().next().is_some();
        core.review_takers();
        self.review_deferred(core, now);
        for dependency in machine.reported() {
            let blocked = self.table.recorded_entries().filter(|it| is_waiting_for(it, dependency));
            blocked.take(LISTED_MAX).for_each(|entry| core.note_blocked(entry, dependency));
        }
        let is_journal_reported = machine.reported().any(|it| it == Dependency::Journal);
        // An idle service does not probe its journal, but its heartbeats fail.
        if let Some(consensus) = &core.ports.consensus
            && (is_journal_reported || core.journal_health.is_failing())
        {
            consensus.note_lost_journal(core.process_name());
        }
        if machine.lacks(Dependency::Journal) {
            return self.orphan_locks(core);
        }
        self.confirm_paused(core);
        if !is_journal_reported {
            machine.missing().for_each(|dependency| self.hand_over_blocked(core, dependency));
        }
    }

    /// Handles the result of a probe. The deferred requests start before any later one.
    fn probed(&mut self, core: &Core, dependency: Dependency, has_succeeded: bool) {
        let was_missing = core.reachability.get().lacks(dependency);
        lock(&core.reachability.0).probed(dependency, has_succeeded);
        if was_missing && has_succeeded {
            tracing::info!("this service can reach {} again", dependency.label());
            self.review_deferred(core, core.clock.now());
        }
    }

    /// Whether there is a reason to probe a dependency. An idle service probes only its cluster.
    fn doubts(&self, core: &Core, dependency: Dependency, now: Timestamp) -> bool {
        let is_old = |at: Timestamp| now.since(at) >= DOUBT_AFTER;
        let mut entries = self.table.entries();
        let shared_locks = core.ports.locks.as_ref().filter(|it| it.is_shared());
        let is_doubted = match dependency {
            Dependency::Journal => {
                let can_orphan = shared_locks.is_some_and(|it| it.orphans_on_request());
                let has_locks = |it: &Entry| can_orphan && !it.locks.grants.is_empty();
                can_orphan && self.followers.kept_locks().next().is_some()
                    || entries.any(|it| {
                        it.progress.waiting_since().is_some_and(is_old)
                            || has_locks(it) && is_old(it.machine.began_at())
                    })
            }
            Dependency::Consensus => {
                core.ports.consensus.as_ref().is_some_and(|it| it.is_built_in())
            }
            Dependency::Locks => {
                let is_troubled = |it: &Entry| {
                    it.locks.has_lost || it.locks.wait.is_some() && is_old(it.stepped_at)
                };
                shared_locks.is_some_and(|it| it.keeps_orphaned())
                    && (core.has_lock_error() || entries.any(is_troubled))
            }
        };
        let is_watching = !self.is_closing && !Bug::NeverStepsAside.is_planted();
        is_doubted && is_watching && !core.ports.journal.is_alone()
    }

    /// Makes a new request wait without locks if it needs a missing dependency. Returns whether it
    /// has. A request that needs the lock server has no locks anyway.
    pub(crate) fn defers_request(&mut self, core: &Core, key: SlotKey) -> bool {
        let Some(entry) = self.table.get(key).filter(|_| self.aside.is_active) else {
            return false;
        };
        if core.missing_for(entry).is_none_or(|it| it == Dependency::Locks) {
            return false;
        }
        // A block would keep the keys that it has read for as long as its request waits.
        let may_wait = entry.origin.read_locks.is_empty()
            && self.permits.queued() < core.ports.options.queued_max;
        let message = core.aside_message(entry).unwrap_or_default();
        self.defer_in_queue(key);
        if !may_wait {
            self.abort_queued(core, key, NOT_STARTED, message);
        }
        true
    }

    /// Rejects a request that has just been granted locks which it could not use. Returns whether
    /// it has.
    pub(crate) fn declines_locks(&mut self, core: &Core, key: SlotKey) -> bool {
        let is_new = |entry: &&Entry| self.aside.is_active && !entry.locks.is_resumed;
        let Some(entry) = self.table.get(key).filter(is_new) else { return false };
        if core.missing_for(entry).is_none_or(|it| it == Dependency::Locks) {
            return false;
        }
        let reason = Reason::new(NOT_STARTED, core.aside_message(entry).unwrap_or_default());
        self.release_unstarted(core, key);
        self.step(core, key, Input::LockRefused { reason });
        true
    }

    /// Starts the waiting requests whose dependencies have returned, and rejects those that have
    /// waited long enough, or that are queued with locks.
    fn review_deferred(&mut self, core: &Core, now: Timestamp) {
        for key in self.take_deferred() {
            let Some(entry) = self.table.get(key).filter(|it| it.is_queued()) else { continue };
            let waited = now.since(entry.machine.began_at());
            match core.missing_for(entry) {
                Some(Dependency::Journal) if waited + LOOKUP_MAX + TICK >= JOURNAL_WAIT => {
                    let message = core.aside_message(entry).unwrap_or_default();
                    self.abort_queued(core, key, NOT_STARTED, message);
                }
                Some(Dependency::Journal | Dependency::Consensus) => {
                    self.leave_queue(key);
                    self.defer_in_queue(key);
                }
                _ => self.start_deferred(core, key),
            }
        }
        if !self.aside.is_active {
            return;
        }
        for key in self.queued_keys() {
            let locked = self.table.get(key).filter(|it| it.locks.granted.is_some());
            if let Some(message) = locked.and_then(|entry| core.aside_message(entry)) {
                self.abort_queued(core, key, NOT_STARTED, message);
            }
        }
    }

    fn start_deferred(&mut self, core: &Core, key: SlotKey) {
        self.leave_queue(key);
        let Some(entry) = self.table.get_mut(key) else { return };
        // The wait must not use up the time for the locks and the first phase. The caller still
        // gets a response by its own timeout.
        let request = Arc::clone(entry.machine.request());
        let due = entry.machine.began_at() + request.timeout + core.ports.options.confirm_wait;
        if let Ok(machine) = core.machine_for(&request, entry.machine.epoch()) {
            entry.machine = machine;
            entry.in_doubt_at = Some(due);
        }
        self.start_request(core, key);
    }

    /// Hands over the coordinations that only wait for this dependency.
    fn hand_over_blocked(&mut self, core: &Core, dependency: Dependency) {
        let is_blocked = |entry: &Entry| {
            entry.machine.run().is_none()
                && is_waiting_for(entry, dependency)
                && core.is_relieved_of(&entry.machine.request().stores)
        };
        for request in self.hand_over_all(core, Handover::Unable, is_blocked) {
            let label = dependency.label();
            tracing::warn!(coordination = %request.id, "handing it over, for lack of {label}");
            if request.kind == CoordinationType::TwoPhaseCommit {
                // Only this process may be able to reach what it has prepared.
                core.deliver_for_successor(request);
            }
        }
    }
}

impl Coordinator {
    /// The dependencies that have not responded for a while: the name of each, a description, and
    /// whether a load balancer should send requests elsewhere.
    pub fn unreachable(&self) -> Vec<(&'static str, String, bool)> {
        let (core, machine) = (&self.core, self.core.reachability.get());
        let process = core.process_name();
        let describe = |it: Dependency| {
            let effect = if machine.lacks(it) { ", and has stepped aside" } else { "" };
            let text = format!("the service in process {process} cannot reach {}", it.label());
            let prevents_work = it != Dependency::Locks || core.is_relieved_of(&[]);
            (it.as_str(), text + effect, prevents_work)
        };
        machine.reported().map(describe).collect()
    }
}
