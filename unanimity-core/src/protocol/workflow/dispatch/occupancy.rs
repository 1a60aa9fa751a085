//! Who holds the slots of a queue and who waits for them, for the search for deadlocks.
//!
//! Invariant: a limit counts as reached only if every instance's declaration of it is.

use std::collections::{BTreeMap, BTreeSet};

use super::queue::Queue;
use crate::model::queue::{Limits, Stage, TicketId, TicketNumber};
use crate::model::run::RunLog;
use crate::model::value::Text;

/// The tickets of a queue. A key stands for its `max_per_key`, and `None` for `max_running`.
#[derive(Debug, Default)]
pub(in super::super) struct Occupancy {
    /// The waiting tickets, each with the key whose limit applies to it.
    waiting: BTreeMap<TicketId, Option<Text>>,
    /// The holders of each limit that is reached, unless one of them is being replaced.
    full: BTreeMap<Option<Text>, Vec<TicketId>>,
}

impl Occupancy {
    /// Stands for the first waiting ticket of a run.
    pub(in super::super) const ANY_TICKET: TicketNumber = TicketNumber::MAX;

    /// Reads the records of a queue.
    pub(in super::super) fn of(log: &RunLog) -> Self {
        let (queue, mut this, mut replaced) = (Queue::of(log), Self::default(), BTreeSet::new());
        for (id, member) in queue.members() {
            let claim = &member.claim;
            let key = (!claim.key.is_empty() && !claim.is_resumption).then(|| claim.key.clone());
            if member.stage == Stage::Requested {
                this.waiting.extend(member.successor.is_none().then(|| (id.clone(), key)));
                continue;
            }
            let running = (member.stage < Stage::Paused).then_some(None);
            for limit in key.map(Some).into_iter().chain(running) {
                replaced.extend(member.successor.is_some().then(|| limit.clone()));
                this.full.entry(limit).or_default().push(id.clone());
            }
        }
        this.full.retain(|key, holders| {
            let is_reached = |limits: &Limits| {
                let most = if key.is_some() { limits.max_per_key } else { limits.max_running };
                most.is_some_and(|most| holders.len() >= most)
            };
            !replaced.contains(key) && queue.declared_limits().all(is_reached)
        });
        this
    }

    /// The limits that are reached, and apply to a waiting ticket. They may be repeated.
    pub(in super::super) fn waiting_keys(&self) -> impl Iterator<Item = Option<Text>> {
        self.waiting.keys().flat_map(|ticket| self.limits_of(ticket))
    }

    /// The limits that keep a ticket waiting.
    pub(in super::super) fn limits_of(
        &self,
        ticket: &TicketId,
    ) -> impl Iterator<Item = Option<Text>> + use<'_> {
        let of = |key: &Option<Text>| key.clone().map(Some).into_iter().chain([None]);
        let is_any = ticket.1 == Self::ANY_TICKET;
        let first = (ticket.0.clone(), if is_any { 0 } else { ticket.1 });
        let found = self.waiting.range(first..=ticket.clone()).next();
        let limits = found.map(|(_, key)| of(key)).into_iter().flatten();
        limits.filter(|key| self.full.contains_key(key))
    }

    /// The tickets that count for a limit, or none unless it is reached.
    pub(in super::super) fn holders_if_full(&self, key: Option<&Text>) -> &[TicketId] {
        self.full.get(&key.cloned()).map_or(&[], Vec::as_slice)
    }
}
