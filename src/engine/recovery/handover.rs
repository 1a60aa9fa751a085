//! Hands over coordinations that need code or a store that this process lacks, so that another
//! process can adopt them. This matters during a deployment, when both versions are running.
//!
//! Invariants: a coordination is handed over only when none of its work is in flight and other
//! processes may have the journal open. Until another process adopts it, it has no driver, just as
//! if its process had exited. This process readopts it only if no other has done so for a few
//! seconds, and keeps it longer each time.
//!
//! Detects workflow runs and parked coordinations that another process has taken over, and messages
//! that the journal has failed to announce.
//! A replaced owner normally finds out when it writes its next record. These coordinations write
//! none while they wait, so a process that was paused would keep them forever. Invariant: a
//! coordination is dropped only if the journal has a higher epoch for it than this process does.
//! Epochs are checked every five seconds.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::journal::{JournalError, StoredCoordination};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::record::{Durability, Record};
use crate::model::time::Timestamp;
use crate::protocol::retry::{Backoff, Delays};
use crate::protocol::workflow::{RunInput, RunMachine};

use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::planted::Bug;
use crate::engine::table::{Entry, SlotKey};

const BACKOFF: Delays = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(60));
/// How long this process refrains from adopting after a handover, in recovery intervals.
const ADOPTION_DELAY_INTERVALS: u32 = 3;
/// The minimum time between two rounds of handovers, in recovery intervals.
const HANDOVER_ROUND_INTERVALS: u32 = 10;
/// How long to remember a coordination that has not come back.
const OFFER_RETENTION: Duration = Duration::from_secs(3_600);

/// The coordinations that are waiting for other code.
#[derive(Default)]
pub(crate) struct Handover {
    offers: HashMap<CoordinationId, Offer>,
    next_round: Option<Timestamp>,
    /// The map size at which old offers are pruned.
    prune_at_size: usize,
}

struct Offer {
    /// The last alert sent to operators.
    alert: String,
    /// The time of the next handover, or of the last one.
    at: Timestamp,
    is_due: bool,
    delays: Delays,
}

impl Handover {
    /// Notes that a coordination is waiting for other code. Returns whether operators must be
    /// alerted.
    pub(crate) fn hold(&mut self, now: Timestamp, id: &CoordinationId, alert: &str) -> bool {
        if self.offers.len() >= self.prune_at_size {
            self.offers.retain(|_, offer| offer.is_due || now.since(offer.at) < OFFER_RETENTION);
            self.prune_at_size = 100 + 2 * self.offers.len();
        }
        let offer = self.offers.entry(id.clone()).or_insert_with(|| Offer {
            alert: String::new(),
            at: now,
            is_due: true,
            delays: BACKOFF,
        });
        offer.at = now + offer.delays.advance();
        offer.is_due = true;
        let is_new = offer.alert != alert;
        if is_new {
            alert.clone_into(&mut offer.alert);
        }
        is_new
    }

    fn due(&self, now: Timestamp) -> Vec<CoordinationId> {
        let due = self.offers.iter().filter(|(_, offer)| offer.is_due && offer.at <= now);
        due.map(|(id, _)| id.clone()).collect()
    }
}

impl EngineState {
    /// Hands over coordinations that other processes may be able to resume.
    pub(crate) fn offer_held(&mut self, core: &Core) {
        if self.handover.offers.is_empty() {
            return;
        }
        let now = core.clock.now();
        if self.handover.next_round.is_some_and(|at| now < at) {
            return;
        }
        let due = self.handover.due(now);
        if due.is_empty() {
            return;
        }
        let is_alone = core.ports.journal.is_alone();
        for id in due {
            let key = self.table.recorded(&id);
            let offered = key.filter(|key| !is_alone && self.may_hand_over(core, *key));
            if let Some(offer) = self.handover.offers.get_mut(&id) {
                offer.is_due = key.is_some() && offered.is_none();
                offer.at = if offer.is_due { now + BACKOFF.peek() } else { now };
            }
            if let Some(key) = offered {
                self.hand_over(core, key);
                let interval = core.ports.options.recovery_interval;
                self.handover.next_round = Some(now + interval * HANDOVER_ROUND_INTERVALS);
                core.adopts_from
                    .store((now + interval * ADOPTION_DELAY_INTERVALS).0, Ordering::Relaxed);
            }
        }
    }

    fn may_hand_over(&self, core: &Core, key: SlotKey) -> bool {
        self.table.get(key).is_some_and(|entry| {
            // In an earlier release, it would overtake an earlier operation on its key.
            let keys = entry.queued_keys.as_deref().unwrap_or_default();
            let is_foreign = || core.first_store_mismatch(entry).is_some();
            (entry.machine.is_held() || (entry.machine.is_quiet() && is_foreign()))
                && !self.key_order.has_predecessor(key, keys)
                && entry.machine.run().is_none_or(RunMachine::is_idle)
                && entry.pending_record.is_none()
                && entry.pending_effects.is_empty()
        })
    }

    pub(crate) fn hand_over(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get(key) else { return };
        let record =
            Record::Adopted { owner: InstanceId::nobody(), epoch: entry.machine.epoch() + 1 };
        self.record(core, key, record, Durability::Forced);
    }

    /// Called once the journal has recorded that no process drives this coordination.
    pub(crate) fn handed_over(&mut self, core: &Core, key: SlotKey) {
        if let Some(entry) = self.table.get(key).filter(|entry| entry.machine.is_held()) {
            tracing::info!(
                coordination = %entry.id(),
                "this process's code or stores cannot continue the coordination; leaving it for \
                 a process that runs a different version, or has its stores"
            );
        }
        self.stop_driving(core, key);
    }

    /// Polls the journal for the epochs, if a poll is due.
    pub(crate) fn read_owners(&mut self, core: &Core) {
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

/// How often the journal is polled. Runs younger than this are skipped.
const INTERVAL: Duration = Duration::from_secs(5);
/// The number of coordinations read per query.
const BATCH_SIZE: usize = 250;

/// The state of the periodic polling.
#[derive(Default)]
pub(crate) struct OwnerReads {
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
