//! Hands over coordinations that need code or a store that this process lacks, so that another
//! process can adopt them. This matters during a deployment, when both versions are running.
//!
//! Invariants: a coordination is handed over only when none of its work is in flight and other
//! processes may have the journal open. Until another process adopts it, it has no driver, just as
//! if its process had exited. This process readopts it only if no other has done so for a few
//! seconds, and keeps it longer each time.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::record::{Durability, Record};
use crate::model::time::Timestamp;
use crate::protocol::retry::{Backoff, Delays};
use crate::protocol::workflow::RunMachine;

use super::core::Core;
use super::drive::EngineState;
use super::table::SlotKey;

const BACKOFF: Delays = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(60));
/// How long this process refrains from adopting after a handover, in recovery intervals.
const ADOPTION_DELAY_INTERVALS: u32 = 3;
/// The minimum time between two rounds of handovers, in recovery intervals.
const HANDOVER_ROUND_INTERVALS: u32 = 10;
/// How long to remember a coordination that has not come back.
const OFFER_RETENTION: Duration = Duration::from_secs(3_600);

/// The coordinations that are waiting for other code.
#[derive(Default)]
pub(super) struct Handover {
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
    pub(super) fn hold(&mut self, now: Timestamp, id: &CoordinationId, alert: &str) -> bool {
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
    pub(super) fn offer_held(&mut self, core: &Core) {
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

    pub(super) fn hand_over(&mut self, core: &Core, key: SlotKey) {
        let Some(entry) = self.table.get(key) else { return };
        let record =
            Record::Adopted { owner: InstanceId::nobody(), epoch: entry.machine.epoch() + 1 };
        self.record(core, key, record, Durability::Forced);
    }

    /// Called once the journal has recorded that no process drives this coordination.
    pub(super) fn handed_over(&mut self, core: &Core, key: SlotKey) {
        if let Some(entry) = self.table.get(key).filter(|entry| entry.machine.is_held()) {
            tracing::info!(
                coordination = %entry.id(),
                "this process's code or stores cannot continue the coordination; leaving it for \
                 a process that runs a different version, or has its stores"
            );
        }
        self.stop_driving(core, key);
    }
}
