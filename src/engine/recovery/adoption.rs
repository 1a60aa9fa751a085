//! Recovery: adopts the open coordinations of dead processes.
//!
//! Recovery uses the same state machines as normal operation, and only their first input differs.
//! Invariants: a coordination is resumed only after the journal has made this process its owner.
//! Every adoption waits for the first one, whose results startup awaits and reports.
//!
//! Startup waits for two-phase decisions to be delivered (see `startup`), but never for a step,
//! which may take an hour or need the started service.
//!
//! Recovery reacquires its locks before anything else and is never a deadlock victim. New requests
//! wait until all open coordinations have requested their locks. A two-phase commit does not wait
//! for a lock of a coordination that requires manual action.

use std::sync::Mutex;
use std::sync::atomic::Ordering;

use crate::base::sync::lock;
use crate::journal::OpenCoordination;
use crate::model::ids::CoordinationId;
use crate::model::record::Record;
use crate::protocol::Input;
use crate::protocol::lock_block::pins_in;
use crate::protocol::workflow::RunInput;

use super::reports::Collector;
use crate::engine::core::{Core, Message};
use crate::engine::drive::EngineState;
use crate::engine::error::EngineError;
use crate::engine::progress::Standing;
use crate::engine::table::{Entry, SlotKey};

type Adoption = Box<dyn FnOnce(&Core) + Send>;

/// The adoptions that wait for the first one, until that has ended.
pub(crate) struct LaterAdoptions(Mutex<Option<Vec<Adoption>>>);

impl Default for LaterAdoptions {
    fn default() -> Self {
        Self(Mutex::new(Some(Vec::new())))
    }
}

impl EngineState {
    /// Resumes coordinations that the journal has assigned to this process.
    pub(crate) fn adopt(&mut self, core: &Core, open: Vec<OpenCoordination>, report: Collector) {
        self.make_room_for_adopted(core, &open);
        let keys: Vec<SlotKey> =
            open.into_iter().filter_map(|coordination| self.rebuild(core, coordination)).collect();
        // Register all of them before stepping any, because a step may finish one immediately.
        let is_work =
            |key: &SlotKey| self.table.get(*key).is_some_and(|it| !it.machine.is_dispatcher());
        self.reports.collect(
            &self.table,
            &keys.iter().copied().filter(is_work).collect::<Vec<_>>(),
            report,
        );
        for key in keys {
            if let Some(entry) = self.table.get_mut(key) {
                entry.is_begun = true;
                core.observe_begin(entry);
            }
            self.resume_guards(core, key);
            self.step(core, key, Input::Resumed);
            self.resume_step_locks(core, key);
            if self.is_closing && self.table.get(key).is_some_and(|it| it.machine.run().is_some()) {
                self.step(core, key, Input::Run(RunInput::Closing));
            }
        }
    }

    /// Rebuilds a state machine from its records and adds it to the table.
    fn rebuild(&mut self, core: &Core, open: OpenCoordination) -> Option<SlotKey> {
        if self.table.slot_of(&open.id).is_some() {
            // The id is already in the table. Either a caller repeated the request concurrently, or
            // another process adopted the coordination and this one has now readopted it. It is
            // resumed when the existing entry is removed.
            self.adopted_conflicts.insert(open.id.clone(), open);
            return None;
        }
        self.followers.woke(&open.id);
        let Some(Record::Begin { request, stores, .. }) =
            open.records.first().map(|(_, record)| record)
        else {
            tracing::error!(
                coordination = %open.id,
                "cannot resume: the first record is not a begin record"
            );
            return None;
        };
        let machine = match core.rebuild_machine(request, &open) {
            Ok(machine) => machine,
            Err(refusal) => {
                let why = refusal.message;
                tracing::error!(
                    coordination = %open.id,
                    why,
                    "this service cannot resume the coordination, which stays open until a service \
                     with its stores recovers it"
                );
                return None;
            }
        };
        let mut entry = Entry::new(machine, None);
        entry.progress.set_standing(Standing::Recorded);
        entry.looked_up_at = core.clock.now();
        if entry.machine.run().is_some() {
            // Runs change their process as a matter of course.
            tracing::debug!(coordination = %open.id, epoch = open.epoch, "resumed");
            entry.end_waiters = self.followers.take_end_waiters(&open.id);
        } else {
            tracing::info!(coordination = %open.id, epoch = open.epoch, "resumed");
        }
        entry.locks.is_resumed = true;
        entry.locks.is_reacquiring = !entry.machine.locks().is_empty() && !entry.is_delivery();
        // A two-phase commit joins its pins without waiting, so they must have been kept.
        if request.kind.has_steps()
            || core.ports.locks.as_ref().is_some_and(|it| it.keeps_orphaned())
        {
            entry.origin.lenders.extend(pins_in(request));
        }
        entry.plan_step_locks();
        entry.store_identities.clone_from(stores);
        entry.is_foreign = core.is_of_other_stores(&entry);
        // A last resource or a cluster decides before the record is written.
        let is_decided_here = request.last_resource().is_none() && core.ports.consensus.is_none();
        let decision = open.records.iter().find(|(_, it)| matches!(it, Record::Decision { .. }));
        let decided_at = decision.filter(|_| is_decided_here).map(|(at, _)| *at);
        entry.decided_at = decided_at.or(Some(entry.machine.began_at()));
        if let Some(trouble) = core.first_store_mismatch(&entry)
            && self.offers.add(core.clock.now(), &open.id, &trouble)
        {
            tracing::error!(
                coordination = %open.id,
                trouble,
                "this service does not have the store that the coordination began with"
            );
        }
        Some(self.table.insert(entry))
    }

    /// Resumes a coordination that was adopted while its id was in the table.
    pub(crate) fn resume_adopted(&mut self, core: &Core, id: &CoordinationId) {
        // The map is usually empty, so avoid hashing the id.
        if !self.adopted_conflicts.is_empty()
            && let Some(open) = self.adopted_conflicts.remove(id)
        {
            core.post(Message::Adopted { open: vec![open], report: Collector::new(None) });
        }
    }
}

impl Core {
    /// Adopts the open coordinations of dead processes. `report` receives the results.
    pub(crate) fn recover(&self, report: Collector) {
        let is_first = report.is_start();
        let adopt = move |core: &Self| {
            if core.is_stopped() {
                return report.fail(EngineError::Closed);
            }
            core.with_runs_enabled(|core| core.adopt_orphans(report));
        };
        if is_first { adopt(self) } else { self.after_first_adoption(adopt) }
    }

    /// Calls `adopt` as soon as the journal has responded to the first adoption.
    pub(crate) fn after_first_adoption(&self, adopt: impl FnOnce(&Self) + Send + 'static) {
        if let Some(waiting) = &mut *lock(&self.later_adoptions.0) {
            return waiting.push(Box::new(adopt));
        }
        adopt(self);
    }

    fn adopt_orphans(&self, report: Collector) {
        self.keeps_sleepers.store(self.ports.journal.keeps_sleepers(), Ordering::Relaxed);
        self.declare_queues();
        let reply = self.reply(move |core, open: Result<Vec<OpenCoordination>, _>| {
            match open {
                Ok(open) => core.post(Message::Adopted { open, report }),
                Err(error) => {
                    report.fail(EngineError::Journal(error));
                    core.post_work(EngineState::open_admission);
                }
            }
            let waiting = lock(&core.later_adoptions.0).take();
            for adopt in waiting.into_iter().flatten() {
                adopt(core);
            }
        });
        self.ports.journal.adopt(self.adoptable_stores(), reply);
    }
}
