//! Detects workflow runs and parked coordinations that another process has taken over, and messages
//! that the journal has failed to announce.
//!
//! A replaced owner normally finds out when it writes its next record. These coordinations write
//! none while they wait, so a process that was paused would keep them forever. Invariant: a
//! coordination is dropped only if the journal has a higher epoch for it than this process does.
//!
//! Epochs are checked every five seconds.

use std::time::Duration;

use crate::journal::{JournalError, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::protocol::workflow::RunInput;

use super::core::Core;
use super::drive::EngineState;
use super::planted::Bug;
use super::table::Entry;

/// How often the journal is polled. Runs younger than this are skipped.
const INTERVAL: Duration = Duration::from_secs(5);
/// The number of coordinations read per query.
const BATCH_SIZE: usize = 250;

/// The state of the periodic polling.
#[derive(Default)]
pub(super) struct OwnerReads {
    at: Option<Timestamp>,
    /// The offset of the next batch of parked coordinations. There may be very many of them.
    next_parked: usize,
}

/// Whether it waits for an operator, or may be queued behind something that does.
fn is_parked(entry: &Entry) -> bool {
    let is_queued = entry.queued_keys.is_some()
        && entry.machine.is_quiet()
        && !Bug::OvertakesReplaced.is_planted();
    (entry.machine.is_parked() || is_queued) && entry.pending_record.is_none()
}

/// Whether this is a workflow run, which writes no record while it waits.
fn writes_no_records(entry: &Entry) -> bool {
    entry.machine.run().is_some() && entry.is_recorded() && entry.pending_record.is_none()
}

impl EngineState {
    /// Polls the journal for the epochs, if a poll is due.
    pub(super) fn read_owners(&mut self, core: &Core) {
        let now = core.clock.now();
        if self.owner_reads.at.is_some_and(|at| now.since(at) < INTERVAL) {
            return;
        }
        self.owner_reads.at = Some(now);
        let is_old = |entry: &&Entry| now.since(entry.machine.began_at()) >= INTERVAL;
        let silent = self.table.entries().filter(is_old).filter(|entry| writes_no_records(entry));
        let mut ids: Vec<CoordinationId> = silent.map(|entry| entry.id().clone()).collect();
        let parked =
            self.table.entries().filter(|entry| is_parked(entry) && !writes_no_records(entry));
        let (silent_count, first) = (ids.len(), self.owner_reads.next_parked);
        ids.extend(parked.skip(first).take(BATCH_SIZE).map(|entry| entry.id().clone()));
        let has_more = ids.len() - silent_count == BATCH_SIZE;
        self.owner_reads.next_parked = if has_more { first + BATCH_SIZE } else { 0 };
        for portion in ids.chunks(BATCH_SIZE) {
            let reply = core.reply(|core, found: Result<Vec<StoredCoordination>, JournalError>| {
                // An error is safe to ignore, because the next round polls again.
                // The requests are freed here rather than under the engine's lock.
                let epochs = found.into_iter().flatten().map(|it| {
                    (it.request.id.clone(), it.epoch, it.run.map_or(0, |run| run.messages))
                });
                let epochs = epochs.collect();
                core.post_work(|state, core| state.owners_read(core, epochs));
            });
            core.ports.journal.find_all(portion.to_vec(), reply);
        }
    }

    /// Drops the coordinations for which the journal has a higher epoch.
    fn owners_read(&mut self, core: &Core, epochs: Vec<(CoordinationId, u32, u64)>) {
        for (id, epoch, messages) in epochs {
            let Some(key) = self.table.recorded(&id) else { continue };
            let is_replaced = |entry: &Entry| {
                (writes_no_records(entry) || is_parked(entry)) && entry.machine.epoch() < epoch
            };
            if self.table.get(key).is_some_and(is_replaced) {
                self.deposed(core, key);
            } else if messages > 0 {
                self.step_run(core, &id, RunInput::Notified(messages));
            }
        }
    }
}
