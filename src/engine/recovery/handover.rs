//! Hands over coordinations that need code or a store that this process lacks, so that another
//! process can adopt them. This matters during a deployment, when both versions are running.
//!
//! Invariants: a coordination is handed over only when none of its work is in flight and other
//! processes may have the journal open. Until another process adopts it, it has no driver, just as
//! if its process had exited. This process readopts it only if no other has done so for a few
//! seconds, and keeps it longer each time.
//!
//! Detects workflow runs, choreographed sagas and parked coordinations that another process has
//! taken over, and messages that the journal has failed to announce.
//! A replaced owner normally finds out when it writes its next record. These coordinations write
//! none while they wait, so a process that was paused would keep them forever. Invariant: a
//! coordination is dropped only if the journal has another owner or a higher epoch for it, or has
//! removed it. That is checked every five seconds.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use crate::journal::{JournalError, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::request::CoordinationType;
use crate::model::time::Timestamp;
use crate::protocol::Input;
use crate::protocol::retry::{Backoff, Delays};
use crate::protocol::workflow::{RunInput, RunMachine};

use crate::engine::core::Core;
use crate::engine::departure::{Exit, Handover};
use crate::engine::drive::EngineState;
use crate::engine::planted::Bug;
use crate::engine::table::{Entry, SlotKey};

const BACKOFF: Delays = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(60));
/// The minimum time between two rounds of handovers, in recovery intervals.
const HANDOVER_ROUND_INTERVALS: u32 = 10;
/// How long to remember a coordination that has not come back.
const OFFER_RETENTION: Duration = Duration::from_secs(3_600);

/// The coordinations that are waiting for other code.
#[derive(Default)]
pub(crate) struct Offers {
    by_id: HashMap<CoordinationId, Offer>,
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

impl Offers {
    /// Notes that a coordination is waiting for other code. Returns whether operators must be
    /// alerted.
    pub(crate) fn add(&mut self, now: Timestamp, id: &CoordinationId, alert: &str) -> bool {
        if self.by_id.len() >= self.prune_at_size {
            self.by_id.retain(|_, offer| offer.is_due || now.since(offer.at) < OFFER_RETENTION);
            self.prune_at_size = 100 + 2 * self.by_id.len();
        }
        let offer = self.by_id.entry(id.clone()).or_insert_with(|| Offer {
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
        let due = self.by_id.iter().filter(|(_, offer)| offer.is_due && offer.at <= now);
        due.map(|(id, _)| id.clone()).collect()
    }
}

impl EngineState {
    /// Hands over coordinations that other processes may be able to resume.
    pub(crate) fn offer_held(&mut self, core: &Core) {
        if self.offers.by_id.is_empty() {
            return;
        }
        let now = core.clock.now();
        if self.offers.next_round.is_some_and(|at| now < at) {
            return;
        }
        let due = self.offers.due(now);
        if due.is_empty() {
            return;
        }
        let is_alone = core.ports.journal.is_alone();
        for id in due {
            let key = self.table.recorded(&id);
            let chosen = key.filter(|key| {
                !is_alone && self.table.get(*key).is_some_and(|it| core.cannot_continue(it))
            });
            let is_offered = chosen.is_some_and(|key| self.hand_over(core, key, Handover::Unable));
            if let Some(offer) = self.offers.by_id.get_mut(&id) {
                offer.is_due = key.is_some() && !is_offered;
                offer.at = if offer.is_due { now + BACKOFF.peek() } else { now };
            }
            if is_offered {
                let interval = core.ports.options.recovery_interval;
                self.offers.next_round = Some(now + interval * HANDOVER_ROUND_INTERVALS);
            }
        }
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
        self.leave(core, key, Exit::TakenOver);
    }

    /// Polls the journal for the epochs, if a poll is due.
    pub(crate) fn read_owners(&mut self, core: &Core) {
        let now = core.clock.now();
        if self.owner_reads.at.is_some_and(|at| now.since(at) < INTERVAL) {
            return;
        }
        self.owner_reads.at = Some(now);
        let is_old = |entry: &Entry| now.since(entry.machine.began_at()) >= INTERVAL;
        let mut keys = self.table.keys_where(|entry| is_old(entry) && writes_no_records(entry));
        let is_due = |it: &&Entry| is_parked(it) || is_on_route(it) && is_old(it);
        let parked = self.table.entries().filter(is_due).filter(|it| !writes_no_records(it));
        let (silent_count, first) = (keys.len(), self.owner_reads.next_parked);
        let parked = parked.skip(first).take(BATCH_SIZE);
        keys.extend(parked.filter_map(|entry| self.table.recorded(entry.id())));
        let has_more = keys.len() - silent_count == BATCH_SIZE;
        self.owner_reads.next_parked = if has_more { first + BATCH_SIZE } else { 0 };
        self.query_owners(core, &keys, Self::owner_polled);
    }

    /// Drops a coordination that has a new owner. After an error, the next round polls again.
    fn owner_polled(&mut self, core: &Core, key: SlotKey, owner: Owner) {
        let Some(entry) = self.table.get(key) else { return };
        let is_silent = writes_no_records(entry) || is_parked(entry) || is_on_route(entry);
        match owner {
            Owner::Other if is_silent => self.deposed(core, key),
            Owner::Absent if is_silent => {
                // It was taken over and removed, unless the journal now reports a loss.
                let depose = move |core: &Arc<Core>, probed: Result<(), JournalError>| {
                    if probed.is_ok() {
                        core.post_work(move |state, core| state.deposed(core, key));
                    }
                };
                core.ports.journal.probe(core.reply(depose));
            }
            Owner::This { messages } if messages > 0 && entry.machine.run().is_some() => {
                self.step(core, key, Input::Run(RunInput::Notified(messages)));
            }
            _ => {}
        }
    }

    /// Asks the journal whether this process still owns these entries.
    pub(crate) fn query_owners(
        &self,
        core: &Core,
        keys: &[SlotKey],
        then: fn(&mut Self, &Core, SlotKey, Owner),
    ) {
        for batch in keys.chunks(BATCH_SIZE) {
            let entries = batch.iter().filter_map(|key| Some((*key, self.table.get(*key)?)));
            let asked: Vec<_> = entries.map(|(key, it)| (key, it.id().clone())).collect();
            let ids = asked.iter().map(|(_, id)| id.clone()).collect();
            let reply =
                core.reply(move |core, found: Result<Vec<StoredCoordination>, JournalError>| {
                    // The requests are freed here rather than under the engine's lock.
                    let row = |it: StoredCoordination| {
                        // A new coordination with the same id begins with the first epoch again.
                        let is_own = it.owner == *core.ports.journal.instance();
                        let epoch = if is_own { it.epoch } else { u32::MAX };
                        (it.request.id.clone(), (epoch, it.run.map_or(0, |run| run.messages)))
                    };
                    let rows: Option<HashMap<_, _>> =
                        found.ok().map(|found| found.into_iter().map(row).collect());
                    core.post_work(move |state, core| {
                        for (key, id) in asked {
                            let Some(entry) = state.table.get(key) else { continue };
                            let owner = match rows.as_ref().map(|rows| rows.get(&id).copied()) {
                                None => Owner::Unknown,
                                Some(None) => Owner::Absent,
                                Some(Some((epoch, _))) if epoch > entry.machine.epoch() => {
                                    Owner::Other
                                }
                                Some(Some((_, messages))) => Owner::This { messages },
                            };
                            then(state, core, key, owner);
                        }
                    });
                });
            core.ports.journal.find_states(ids, reply);
        }
    }
}

impl Core {
    /// Whether a coordination only waits for code or a store that this process lacks.
    fn cannot_continue(&self, entry: &Entry) -> bool {
        let is_foreign = || self.first_store_mismatch(entry).is_some();
        (entry.machine.is_held() || (entry.machine.is_quiet() && is_foreign()))
            && entry.machine.run().is_none_or(RunMachine::is_idle)
    }
}

/// Who owns an entry's coordination, according to the journal.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// This process. A run has received this many messages.
    This {
        messages: u64,
    },
    Other,
    /// The journal does not have it.
    Absent,
    /// The query has failed.
    Unknown,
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
    (entry.machine.is_parked() || is_queued) && !entry.progress.is_waiting()
}

/// Whether this is a choreographed saga that waits for its outcome, which goes to its new owner.
fn is_on_route(entry: &Entry) -> bool {
    entry.machine.request().kind == CoordinationType::SagaChoreography
        && entry.is_recorded()
        && !entry.progress.is_waiting()
}

/// Whether this is a workflow run, which writes no record while it waits.
fn writes_no_records(entry: &Entry) -> bool {
    entry.machine.run().is_some() && entry.is_recorded() && !entry.progress.is_waiting()
}
