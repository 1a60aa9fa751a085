//! The tickets of a run, as computed from its history.
//!
//! Invariant: a ticket is kept until its queue has been notified of its release.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::workflow::history::CallNumber;
use crate::model::workflow::queue::{Holder, Stage, Ticket, TicketNumber};

#[derive(Clone, Debug, Default)]
pub(crate) struct Tickets {
    all: BTreeMap<TicketNumber, Ticket>,
    /// The tickets that have not been released.
    by_holder: BTreeMap<Holder, TicketNumber>,
    unreported: BTreeSet<TicketNumber>,
    /// The calls whose tickets are granted, and that have recorded no attempt since.
    pub(crate) unused: BTreeSet<CallNumber>,
    pub(crate) next: TicketNumber,
}

impl Tickets {
    pub(crate) fn get(&self, number: TicketNumber) -> Option<&Ticket> {
        self.all.get(&number)
    }

    pub(crate) fn of(&self, holder: Holder) -> Option<&Ticket> {
        self.get(*self.by_holder.get(&holder)?)
    }

    pub(crate) fn stage_of(&self, holder: Holder) -> Option<Stage> {
        Some(self.of(holder)?.stage)
    }

    pub(crate) fn is_waiting(&self, holder: Holder) -> bool {
        self.stage_of(holder) == Some(Stage::Requested)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Ticket> {
        self.all.values()
    }

    pub(crate) fn unreported(&self) -> impl Iterator<Item = &Ticket> {
        self.unreported.iter().filter_map(|number| self.get(*number))
    }

    pub(crate) fn put(&mut self, ticket: Ticket) {
        let (number, is_released) = (ticket.number, ticket.stage == Stage::Released);
        self.next = self.next.max(number + 1);
        if !is_released {
            self.by_holder.insert(ticket.holder, number);
        } else if self.by_holder.get(&ticket.holder) == Some(&number) {
            self.by_holder.remove(&ticket.holder);
        }
        if ticket.is_reported {
            self.unreported.remove(&number);
        } else {
            self.unreported.insert(number);
        }
        if !(is_released && ticket.is_reported) {
            self.all.insert(number, ticket);
        }
    }

    pub(crate) fn advance(&mut self, number: TicketNumber, stage: Stage, is_reported: bool) {
        if let Some(ticket) = self.all.remove(&number) {
            if let Holder::Call(call) = ticket.holder
                && ticket.stage != stage
            {
                if stage == Stage::Released {
                    self.unused.remove(&call);
                } else if ticket.stage == Stage::Requested {
                    self.unused.insert(call);
                }
            }
            self.put(Ticket { stage, is_reported, ..ticket });
        }
    }
}
