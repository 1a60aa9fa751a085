//! Attends to the runs and dispatchers that no process would otherwise continue.
//!
//! A periodic pass adopts the runs of workflows that no live process has, as their steward
//! ([`Role`]), and takes dispatchers from frozen processes. Invariant: a steward adopts a suspended
//! run only if it has a new message, so a backlog without workers stays suspended.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::sync::Notify;

use crate::base::reply::{Reply, answer_of};
use crate::base::sync::lock;
use crate::journal::runs::{RunFilter, Runs};
use crate::journal::{Append, StoredCoordination};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::record::Record;
use crate::model::value::Text;
use crate::model::workflow::dispatcher::{self, workflow_of};
use crate::model::workflow::run::{MessageBody, RunState};
use crate::protocol::workflow::dispatch::{Progress, Remedy, Roster, Watchdog};
use crate::protocol::workflow::{Role, RunMachine};

use crate::engine::core::{Core, Message};
use crate::engine::departure::Handover;
use crate::engine::drive::EngineState;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::recovery::reports::Collector;

/// The time between two passes, in recovery intervals.
const INTERVALS: u32 = 3;
/// The shortest time between two passes.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// An idle process reads the roster in every nth pass, to check its own registration.
const ROSTER_EVERY: u32 = 10;
/// The number of passes after which a begin record that has not appeared never will.
const STRAY_PASSES: u32 = 100;

#[derive(Default)]
pub(crate) struct Attendance {
    /// Requests a pass.
    pub(crate) wanted: Arc<Notify>,
    /// The runs that this process may own without driving them, each with the passes since.
    strays: Mutex<BTreeMap<CoordinationId, u32>>,
    /// The workflows that were found to have no process since the last pass.
    pub(crate) unserved: Mutex<BTreeSet<Text>>,
}

impl Attendance {
    /// Notes a run whose record was not confirmed. Without its code, recovery would not adopt it.
    pub(crate) fn may_have_strayed(&self, id: &CoordinationId) {
        lock(&self.strays).insert(id.clone(), 0);
    }
}

pub(crate) async fn run(this: Weak<Core>) {
    let (mut watchdogs, mut passes) = (BTreeMap::new(), 0_u32);
    let mut listings = BTreeMap::new();
    while let Some(core) = Core::running(&this) {
        let (wanted, interval) =
            (Arc::clone(&core.attendance.wanted), core.ports.options.recovery_interval);
        let mut pause = interval;
        if core.shares_runs() && !core.is_closing.load(Ordering::SeqCst) {
            if let Err(error) =
                core.attend(passes.is_multiple_of(ROSTER_EVERY), &mut watchdogs).await
            {
                tracing::debug!(%error, "cannot look for unattended runs");
            }
            if let Err(error) = core.wake_overdue(&mut listings).await {
                tracing::debug!(%error, "cannot look for overdue runs");
            }
            (passes, pause) = (passes.wrapping_add(1), interval * INTERVALS);
        }
        drop(core);
        tokio::time::sleep(PAUSE_MIN).await;
        // The timeout is the usual case.
        let _ = tokio::time::timeout(pause, wanted.notified()).await;
    }
}

impl Core {
    async fn attend(
        &self,
        checks_roster: bool,
        watchdogs: &mut BTreeMap<CoordinationId, Watchdog>,
    ) -> Result<(), EngineError> {
        let runs = self.runs_port()?;
        self.release_strays().await?;
        if !runs.detects_frozen_owners() && self.has_workflows() && !self.ports.journal.is_alone() {
            self.watch_dispatchers(runs, watchdogs).await?;
        }
        let (own, mut stores) =
            (self.adoptable_stores(), answer_of(|it| runs.unattended(it)).await?);
        stores.retain(|store| workflow_of(store).is_some() && !own.contains(store));
        stores.sort_unstable();
        stores.dedup();
        let is_unlisted = self.rosters.latest().is_some_and(|it| it.has_unlisted);
        if stores.is_empty() && !checks_roster && !is_unlisted && self.attempts_running() == 0 {
            return Ok(());
        }
        let roster = answer_of(|reply| self.read_roster(reply)).await?;
        if checks_roster {
            let unserved = roster.known.iter().filter(|it| !roster.has(it));
            lock(&self.attendance.unserved).extend(unserved.cloned());
        }
        let current = Arc::clone(&roster);
        self.post_work(move |state, core| state.relieve_stewards(core, &current));
        stores.retain(|store| self.is_unserved(store, &roster));
        if stores.is_empty() || self.is_closing.load(Ordering::SeqCst) {
            return Ok(());
        }
        // The transactions of these runs also name the service's own stores.
        stores.extend(own.into_iter().filter(|store| workflow_of(store).is_none()));
        // A task that is dropped at shutdown must not lose coordinations that were adopted.
        let adopt = |done: EngineReply<()>| {
            self.after_first_adoption(move |core| {
                let Some(runs) = core.ports.journal.runs() else { return done.send(Ok(())) };
                let reply = core.reply(|core, open: Result<_, crate::journal::JournalError>| {
                    let adopted =
                        |open| core.post(Message::Adopted { open, report: Collector::new(None) });
                    done.send(open.map(adopted).map_err(Into::into));
                });
                runs.adopt_unattended(stores, reply);
            });
        };
        answer_of(adopt).await
    }

    fn is_unserved(&self, store: &StoreName, roster: &Roster) -> bool {
        let Some(workflow) = workflow_of(store) else { return false };
        if dispatcher::stores().any(|it| it == *store) {
            return !roster.has_workers();
        }
        let is_unserved = !roster.has(workflow);
        if is_unserved {
            self.report_unserved(workflow, roster);
        }
        is_unserved
    }

    async fn release_strays(&self) -> Result<(), EngineError> {
        let ids: Vec<_> = lock(&self.attendance.strays).keys().cloned().collect();
        if ids.is_empty() {
            return Ok(());
        }
        let found = answer_of(|reply| self.ports.journal.find_all(ids, reply)).await?;
        let is_own = |it: &StoredCoordination| {
            it.completed_at.is_none() && it.owner == *self.ports.journal.instance()
        };
        lock(&self.attendance.strays).retain(|id, passes| {
            *passes += 1;
            found.iter().find(|it| it.request.id == *id).map_or(*passes < STRAY_PASSES, is_own)
        });
        for stored in found.into_iter().filter(is_own) {
            let (id, epoch) = (stored.request.id.clone(), stored.epoch);
            self.post_work(move |state, core| state.disown(core, id, epoch));
        }
        Ok(())
    }

    async fn watch_dispatchers(
        &self,
        runs: &dyn Runs,
        watchdogs: &mut BTreeMap<CoordinationId, Watchdog>,
    ) -> Result<(), EngineError> {
        let mut awake = Vec::new();
        for store in dispatcher::stores() {
            let (workflow, states) = (Some(store), vec![RunState::Running, RunState::Waiting]);
            let filter = RunFilter { workflow, states, limit: usize::MAX, ..RunFilter::default() };
            awake.extend(answer_of(|reply| runs.list_runs(filter, reply)).await?);
        }
        let mut known = std::mem::take(watchdogs);
        for stored in awake {
            let (id, run) = (stored.request.id.clone(), stored.run.unwrap_or_default());
            let watchdog =
                watchdogs.entry(id.clone()).or_insert(known.remove(&id).unwrap_or_default());
            let progress =
                Progress { written: (stored.epoch, run.batches), messages: run.messages };
            let is_elsewhere = stored.owner != *self.ports.journal.instance();
            match is_elsewhere.then(|| watchdog.observe(self.clock.now(), progress)).flatten() {
                Some(Remedy::Probe) => {
                    let ignored = MessageBody::Retry { call: None, reason: None };
                    self.send(id, Text::default(), ignored, Reply::new(drop));
                }
                Some(Remedy::Replace) => {
                    tracing::warn!(
                        target: "unanimity::workflows",
                        "the process that has {id} (instance {}) is not responding, so another \
                         takes over",
                        stored.owner
                    );
                    self.post_work(move |state, core| state.disown(core, id, stored.epoch));
                }
                None => {}
            }
        }
        Ok(())
    }
}

impl EngineState {
    /// Offers a coordination for adoption, unless it is driven here or has changed its owner.
    pub(crate) fn disown(&mut self, core: &Core, id: CoordinationId, epoch: u32) {
        if self.table.slot_of(&id).is_none() {
            let record = Record::Adopted { owner: InstanceId::nobody(), epoch: epoch + 1 };
            self.outgoing.push(Append::forced(id, epoch + 1, core.clock.now(), record));
        }
    }

    /// Hands over the parked runs whose workflows have a process again.
    pub(crate) fn relieve_stewards(&mut self, core: &Core, roster: &Roster) {
        let is_served = |run: &dyn RunMachine| {
            run.role() != Role::Executor
                && run.status().state == RunState::Parked
                && workflow_of(&run.request().stores[0]).is_some_and(|it| roster.has(it))
        };
        self.hand_over_all(core, Handover::Voluntary, |it| it.machine.run().is_some_and(is_served));
    }
}
