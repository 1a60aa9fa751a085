//! How a coordination leaves this process: one handover, and one exit from the table.
//!
//! Invariant: the locks of an open coordination are not released when it leaves.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::journal::{JournalError, StoredCoordination};
use crate::model::ids::InstanceId;
use crate::model::outcome::{CoordinationResult, Outcome};
use crate::model::record::{Durability, Record};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::protocol::workflow::RunMachine;

use super::admission::intake::respond_from_journal;
use super::core::Core;
use super::drive::EngineState;
use super::operator::queries::found_result;
use super::planted::Bug;
use super::recovery::followers::Follower;
use super::table::{Entry, SlotKey, unconfirmed_outcome};

/// How long this process refrains from adopting what it cannot continue, in recovery intervals.
const ADOPTION_DELAY_INTERVALS: u32 = 3;

/// Why a coordination is handed over.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Handover {
    /// This process lacks its code, its store or a dependency.
    Unable,
    /// This process is closing, or another is better suited.
    Voluntary,
    /// The journal is about to close. As in a crash, calls and earlier changes are not awaited.
    Final,
}

/// Why an entry leaves the table.
#[derive(Clone, Copy)]
pub(crate) enum Exit<'a> {
    /// Its machine has closed.
    Finished,
    /// It has no begin record, and no store was called.
    Rejected(&'a Outcome),
    /// The journal already has a begin record with its id.
    Repeated(&'a StoredCoordination),
    /// A write has failed permanently. The next owner finds out whether the record exists.
    Abandoned(&'a JournalError),
    /// It now belongs to another process, or to none.
    TakenOver,
}

impl EngineState {
    /// Records that no process drives a coordination, if it is at rest. Returns whether it was.
    pub(crate) fn hand_over(&mut self, core: &Core, key: SlotKey, reason: Handover) -> bool {
        let Some(entry) = self.table.get(key).filter(|it| it.is_recorded()) else { return false };
        let is_ready = if reason == Handover::Final {
            !entry.progress.is_waiting()
        } else {
            // It stays behind the earlier changes of its keys that this process drives.
            let keys = entry.queued_keys.as_deref().unwrap_or_default();
            entry.progress.is_at_rest()
                && entry.machine.run().is_none_or(RunMachine::can_hand_over)
                && !self.key_order.has_predecessor(key, keys)
        };
        if !is_ready {
            return false;
        }
        if reason == Handover::Unable && entry.machine.is_held() {
            entry.release_earlier_copies(core);
        }
        let epoch = entry.machine.epoch() + 1;
        let record = Record::Adopted { owner: InstanceId::nobody(), epoch };
        self.record(core, key, record, Durability::Forced);
        if reason == Handover::Unable {
            let delay = core.ports.options.recovery_interval * ADOPTION_DELAY_INTERVALS;
            core.adopts_from.store((core.clock.now() + delay).0, Ordering::Relaxed);
        }
        true
    }

    /// Hands over the chosen coordinations that are at rest, and returns their requests.
    pub(crate) fn hand_over_all(
        &mut self,
        core: &Core,
        reason: Handover,
        is_chosen: impl Fn(&Entry) -> bool,
    ) -> Vec<Arc<CoordinationRequest>> {
        let mut keys = self.table.keys_where(is_chosen);
        keys.retain(|key| self.hand_over(core, *key, reason));
        let entries = keys.into_iter().filter_map(|key| self.table.get(key));
        entries.map(|entry| Arc::clone(entry.machine.request())).collect()
    }

    /// Stops driving a coordination because another process has adopted it.
    pub(crate) fn deposed(&mut self, core: &Core, key: SlotKey) {
        if let Some(entry) = self.table.get(key) {
            let code = "journal.deposed";
            tracing::warn!(
                coordination = %entry.id(),
                code,
                "this coordination was taken over by another process"
            );
            let request = entry.machine.request();
            if request.kind == CoordinationType::TwoPhaseCommit {
                core.deliver_for_successor(Arc::clone(request));
            }
        }
        self.leave(core, key, Exit::TakenOver);
    }

    /// Removes an entry, and settles its locks, its permit and its callers.
    pub(crate) fn leave(&mut self, core: &Core, key: SlotKey, exit: Exit<'_>) {
        self.release_unneeded(core, key, exit);
        self.release_permit(core, key);
        let Some(mut entry) = self.remove(core, key) else { return };
        match exit {
            Exit::Finished => self.reports.update(&self.table, key),
            Exit::Rejected(outcome) => core.respond_unrecorded(&mut entry, outcome),
            Exit::Repeated(stored) => {
                let followers = Follower::of_entry(&mut entry);
                let mut waiting = respond_from_journal(entry.machine.request(), followers, stored);
                if entry.origin.is_projection
                    && stored.request.kind == CoordinationType::EventSourcing
                {
                    for Follower { waiter, .. } in waiting.extract_if(.., |it| it.until.is_some()) {
                        let result = found_result(stored);
                        waiter.send(Ok(CoordinationResult { is_repeated: true, ..result }));
                    }
                }
                self.followers.add(entry.id(), waiting);
            }
            Exit::Abandoned(error) => {
                self.key_order.reads.is_stale = true;
                self.keep_locks(core, &mut entry);
                core.report_abandoned(&entry, error);
                let waiters = entry.take_waiters();
                entry.answer(core, waiters, &unconfirmed_outcome());
            }
            Exit::TakenOver => {
                self.keep_locks(core, &mut entry);
                let followers = Follower::of_entry(&mut entry);
                self.followers.add(entry.id(), followers);
            }
        }
        self.close_when_idle();
    }

    /// Releases the locks that no open coordination needs, before the next request gets the permit.
    fn release_unneeded(&mut self, core: &Core, key: SlotKey, exit: Exit<'_>) {
        match exit {
            Exit::Finished => {
                self.release_guards(core, key);
                if let Some(entry) = self.table.get_mut(key) {
                    // A command's record may have finished the coordination.
                    entry.confirm_commands(core);
                }
            }
            Exit::Rejected(_) => self.release_unstarted(core, key),
            Exit::Repeated(stored) => {
                if stored.completed_at.is_none() && !Bug::RepeatReleasesLocks.is_planted() {
                    self.keep_locks_of_original(core, key);
                }
                self.release(core, key);
            }
            Exit::Abandoned(_) | Exit::TakenOver => {}
        }
    }

    /// Removes a coordination from the table and from all queues. Resumes any coordination that has
    /// since been adopted under the same id, and requeues the tasks that were waiting for it.
    fn remove(&mut self, core: &Core, key: SlotKey) -> Option<Box<Entry>> {
        let mut entry = self.table.remove(key)?;
        entry.abandon_ticket(core);
        entry.end_step_locks(core, false);
        self.outages.forget(key);
        self.step_outages.forget(key);
        core.release_run(key, &entry);
        self.vacate_all(core, key);
        core.observe_end(&entry);
        self.key_order.release(core, key, &entry);
        self.resume_adopted(core, entry.id());
        entry.repeat_commands(core);
        entry.release_postponed(core);
        Some(entry)
    }
}

impl Core {
    fn report_abandoned(&self, entry: &Entry, error: &JournalError) {
        if entry.machine.run().is_some() && !self.has_code_for(entry.machine.request()) {
            self.attendance.may_have_strayed(entry.id());
        }
        if matches!(error, JournalError::Closed) {
            // Expected when the service is closing.
            tracing::debug!(coordination = %entry.id(), "left for the next service to finish");
        } else {
            let code = "journal.unavailable";
            tracing::error!(
                coordination = %entry.id(),
                code,
                %error,
                "could not write to the journal; recovery will finish this coordination"
            );
        }
    }
}
