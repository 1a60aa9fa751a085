//! Finds runs of workflows, and steps of them, that another process has taken over.
//!
//! A replaced owner learns of it with its next record. A run that waits writes none, so a process
//! that was paused would keep it for ever. Invariant: a coordination is let go only if the journal
//! has it with a higher epoch than this process.

use std::time::Duration;

use crate::journal::{JournalError, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::request::CoordinationType;

use super::core::{Core, Message};
use super::drive::EngineState;
use super::table::Entry;

/// How often the journal is asked. What is younger than this is left out, and so are most steps.
const INTERVAL: Duration = Duration::from_secs(5);
/// How many coordinations are read at once.
const PORTION: usize = 250;

/// Whether it is a run or a step that will write no record until its function answers.
fn is_silent(entry: &Entry) -> bool {
    let request = entry.machine.request();
    request.kind == CoordinationType::SagaOrchestration
        && entry.is_begun
        && entry.pending_record.is_none()
        && request.belongs_to_workflow()
}

impl EngineState {
    /// Asks the journal for the epochs, if that is due.
    pub(super) fn read_owners(&mut self, core: &Core) {
        let now = core.clock.now();
        if self.owners_read_at.is_some_and(|at| now.since(at) < INTERVAL) {
            return;
        }
        self.owners_read_at = Some(now);
        let is_old = |entry: &&Entry| now.since(entry.machine.began_at()) >= INTERVAL;
        let silent = self.table.entries().filter(is_old).filter(|entry| is_silent(entry));
        let ids: Vec<CoordinationId> = silent.map(|entry| entry.id().clone()).collect();
        for portion in ids.chunks(PORTION) {
            let reply = core.reply(|core, found: Result<Vec<StoredCoordination>, JournalError>| {
                // After an error, the next round asks again.
                let found = found.into_iter().flatten();
                let epochs = found.map(|stored| (stored.request.id.clone(), stored.epoch));
                core.post(Message::OwnersRead(epochs.collect()));
            });
            core.ports.journal.find_all(portion.to_vec(), reply);
        }
    }

    /// Lets go of those that the journal has with a higher epoch.
    pub(super) fn owners_read(&mut self, core: &Core, epochs: Vec<(CoordinationId, u32)>) {
        for (id, epoch) in epochs {
            let Some(key) = self.table.find(&id) else { continue };
            let is_replaced = |entry: &Entry| is_silent(entry) && entry.machine.epoch() < epoch;
            if self.table.get(key).is_some_and(is_replaced) {
                self.deposed(core, key);
            }
        }
    }
}
