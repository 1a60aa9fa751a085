//! Recognizes a repeat that is still waiting for its locks or for a permit.
//!
//! The journal compares a request with its original only at the begin record, and may have removed
//! the original by then. Waiting requests are therefore looked up periodically.
//!
//! Invariant: a request begins only if its id was never out of sight for as long as retention takes
//! to remove a coordination that has just finished. Half of that time is for the wait, and half for
//! the begin's write. A call starts under the same condition, because stores no longer recognize a
//! coordination that another process has taken over, finished and removed.

use std::time::Duration;

use crate::journal::{JournalError, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::record::Record;
use crate::model::time::Timestamp;

use crate::engine::Coordinator;
use crate::engine::core::Core;
use crate::engine::departure::Exit;
use crate::engine::drive::EngineState;
use crate::engine::locks::locking::LOOKUP_MAX;
use crate::engine::progress::Standing;
use crate::engine::recovery::followers::BATCH_SIZE;
use crate::engine::table::Entry;
use crate::engine::visibility::Lookup;

/// The longest time between two rounds of lookups. It also bounds the age that is safe for `gc`.
const PERIOD_MAX: Duration = Duration::from_secs(2);

/// The rounds of lookups.
#[derive(Default)]
pub(crate) struct Lookups {
    began_at: Timestamp,
    in_flight: usize,
}

impl Core {
    /// How long a request may go without a lookup, and how long its begin may then take.
    pub(crate) fn unseen_max(&self) -> Option<Duration> {
        let options = &self.ports.options;
        Some((options.retention? / 2 + options.retention_interval).max(LOOKUP_MAX))
    }
}

impl Coordinator {
    /// How long this process may stall before its work can have been taken over and removed.
    pub fn stall_max(&self) -> Option<Duration> {
        self.core.unseen_max()
    }
}

impl Entry {
    fn seen_at(&self) -> Timestamp {
        self.looked_up_at.max(self.machine.began_at())
    }

    /// Whether an original may be gone by the time that a begin would be written.
    fn is_out_of_sight(&self, core: &Core) -> bool {
        core.unseen_max().is_some_and(|most| core.clock.now().since(self.seen_at()) > most)
    }

    /// Whether another process may have finished this coordination, and stores have forgotten it.
    pub(crate) fn may_be_removed(&self, core: &Core) -> bool {
        self.is_out_of_sight(core) && self.is_recorded()
    }

    /// Whether this is a begin record that could execute a removed original again.
    pub(crate) fn may_repeat_removed(&self, core: &Core, record: &Record) -> bool {
        // The parts of a run stay for as long as the run does, and cannot begin without it.
        matches!(record, Record::Begin { .. })
            && self.progress.standing() == Standing::Waiting
            && self.is_out_of_sight(core)
            && self.machine.request().parent().is_none()
    }
}

impl EngineState {
    /// Looks up the requests that have been waiting since the previous round.
    pub(crate) fn look_up_waiting(&mut self, core: &Core) {
        // Retention keeps a coordination for two intervals beyond its age.
        let period = PERIOD_MAX.min(core.ports.options.retention_interval / 2);
        let (now, previous) = (core.clock.now(), self.lookups.began_at);
        if self.lookups.in_flight > 0 || now.since(previous) < period {
            return;
        }
        self.lookups.began_at = now;
        let is_due = |it: &&Entry| {
            it.progress.standing() == Standing::Waiting && it.machine.began_at() <= previous
        };
        let ids: Vec<_> = self.table.entries().filter(is_due).map(|it| it.id().clone()).collect();
        for batch in ids.chunks(BATCH_SIZE) {
            let ids = batch.to_vec();
            let reply = core.reply(move |core, found: Result<_, JournalError>| {
                core.post_work(move |state, core| {
                    state.lookups.in_flight -= 1;
                    if let Ok(found) = found {
                        state.looked_up(core, &ids, now, found);
                    }
                });
            });
            self.lookups.in_flight += 1;
            core.ports.journal.find_all(batch.to_vec(), reply);
        }
    }

    /// An open original is left to the next round, because the repeat may hold its locks.
    fn looked_up(
        &mut self,
        core: &Core,
        ids: &[CoordinationId],
        asked_at: Timestamp,
        found: Vec<StoredCoordination>,
    ) {
        for stored in found.into_iter().filter(|it| it.completed_at.is_some()) {
            if let Lookup::Waiting(key) = self.table.lookup(&stored.request.id)
                && self.table.get(key).is_some_and(|it| it.machine.began_at() <= asked_at)
            {
                self.leave(core, key, Exit::Repeated(&stored));
            }
        }
        for id in ids {
            let entry = self.table.slot_of(id).and_then(|key| self.table.get_mut(key));
            if let Some(entry) = entry.filter(|it| !it.is_out_of_sight(core)) {
                entry.looked_up_at = asked_at;
            }
        }
    }
}
