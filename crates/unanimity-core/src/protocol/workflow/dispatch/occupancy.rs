//! Who holds the slots of a queue and who waits for them, for the search for deadlocks.
//!
//! Invariant: a limit counts as reached only if every instance's declaration of it is.

use std::collections::{BTreeMap, BTreeSet};

use super::queue::Queue;
use super::{Roster, restored};
use crate::model::value::Text;
use crate::model::workflow::queue::{Limits, Stage, TicketId, TicketNumber};
use crate::model::workflow::run::RunLog;

/// A set of slots in a queue.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Limit {
    /// Those of `max_running`.
    Running,
    /// Those of `max_per_key`, for this key.
    Key(Text),
    /// Those of `max_per_process`, in the live processes that have this workflow.
    Processes(Text),
}

/// The tickets of a queue.
#[derive(Debug, Default)]
pub(crate) struct Occupancy {
    /// The waiting tickets, each with the limits that apply to it.
    waiting: BTreeMap<TicketId, Vec<Limit>>,
    /// The holders of each limit that is reached, unless one of them is being replaced.
    pub(crate) full: BTreeMap<Limit, Vec<TicketId>>,
    /// Those that are reached only until an operator clears an override.
    pub(crate) overridden: BTreeSet<Limit>,
}

impl Occupancy {
    /// Stands for the first waiting ticket of a run.
    pub(crate) const ANY_TICKET: TicketNumber = TicketNumber::MAX;

    /// Reads the records of a queue.
    pub(crate) fn of(log: &RunLog, roster: &Roster) -> Self {
        let (queue, mut this, mut replaced) =
            (restored::<Queue>(log), Self::default(), BTreeSet::new());
        let workflows: BTreeSet<_> = queue.members().map(|(_, it)| &it.claim.workflow).collect();
        for (id, member) in queue.members() {
            let (claim, mut limits) = (&member.claim, Vec::new());
            if !claim.key.is_empty() && !claim.is_resumption {
                limits.push(Limit::Key(claim.key.clone()));
            }
            if member.stage == Stage::Requested {
                limits.extend([Limit::Running, Limit::Processes(claim.workflow.clone())]);
                this.waiting.extend(member.successor.is_none().then(|| (id.clone(), limits)));
                continue;
            }
            if member.stage < Stage::Paused {
                let others = workflows.iter().filter(|it| roster.competes(&claim.workflow, it));
                limits.extend(others.map(|it| Limit::Processes((*it).clone())));
                limits.push(Limit::Running);
            }
            for limit in limits {
                replaced.extend(member.successor.is_some().then(|| limit.clone()));
                this.full.entry(limit).or_default().push(id.clone());
            }
        }
        this.full.retain(|limit, holders| {
            let is_reached = |limits: &Limits| match limit {
                Limit::Running => limits.max_running.is_some_and(|it| holders.len() >= it),
                Limit::Key(_) => limits.max_per_key.is_some_and(|it| holders.len() >= it),
                Limit::Processes(workflow) => !queue.has_capacity(workflow, roster),
            };
            if !queue.declared_limits().all(is_reached) {
                this.overridden.insert(limit.clone());
            }
            let mut current = queue.declared_limits().map(|it| queue.controls.limits().or(*it));
            !replaced.contains(limit) && current.all(|it| is_reached(&it))
        });
        this
    }

    /// The limits that are reached, and apply to a waiting ticket. They may be repeated.
    pub(crate) fn awaited_limits(&self) -> impl Iterator<Item = &Limit> {
        self.waiting.values().flatten().filter(|it| self.full.contains_key(it))
    }

    /// The limits that keep a ticket waiting.
    pub(crate) fn limits_of(&self, ticket: &TicketId) -> impl Iterator<Item = &Limit> + use<'_> {
        let is_any = ticket.1 == Self::ANY_TICKET;
        let first = (ticket.0.clone(), if is_any { 0 } else { ticket.1 });
        let found = self.waiting.range(first..=ticket.clone()).next();
        found.into_iter().flat_map(|(_, limits)| limits).filter(|it| self.full.contains_key(it))
    }
}
