//! Settles the messages that joining starts have lent to the open run of their key.
//!
//! The run sends a receipt for each one that its function has read. At its end, it returns the
//! unread ones or lists them. Invariants: a receipt follows the record of the delivery. A returned
//! message is recorded before the seal, and is then no longer the run's, nor its rerun's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::history::{Entry, JoinEvent};
use crate::model::workflow::queue::{Holder, Notice, RECEIPT};
use crate::model::workflow::run::{CANCEL_ID, Message, MessageBody};
use crate::protocol::workflow::boundary::Outgoing;
use crate::protocol::workflow::{History, Workflow};

/// The id of a message, and its lender.
pub(crate) type Loan = (Text, CoordinationId);

/// The loans of a run, as computed from its history.
#[derive(Clone, Debug, Default)]
pub(crate) struct Loans {
    /// In a start: its unsettled messages, each with the run that has it.
    pub(crate) lent: BTreeMap<Text, CoordinationId>,
    /// In a start: the run that it has lent to, unless that has returned a message.
    pub(crate) host: Option<CoordinationId>,
    /// In a host: the loans without a receipt, those with one, and the returned messages.
    borrowed: BTreeSet<Loan>,
    acknowledged: BTreeSet<Loan>,
    pub(crate) returned: BTreeSet<Text>,
}

impl Loans {
    pub(crate) fn borrow_if_lent(&mut self, message: &Message) {
        let loan = message.lender.clone().map(|lender| (message.id.clone(), lender));
        self.borrowed.extend(loan.filter(|it| !self.acknowledged.contains(it)));
    }
}

impl History {
    /// Whether the run has left a message to the start that it belongs to.
    pub fn has_returned(&self, id: &str) -> bool {
        self.loans.returned.contains(id)
    }

    /// Whether the run has accepted a message, and has not returned it.
    pub fn has_kept(&self, id: &str) -> bool {
        self.has_message(id) && !self.has_returned(id)
    }

    /// The host of this start, and the messages up to this one that the start has not forwarded.
    /// The sender copies them there in order, or a later start could overtake them. The start
    /// offers them to that run before any other, so a copy is never read twice.
    pub fn copies_up_to(&self, id: &str) -> Option<(&CoordinationId, Vec<Arc<Message>>)> {
        // A start without a recorded host forwards this message itself, before the next one joins.
        let host = self.tickets.of(Holder::Key)?.claim.host.as_ref()?;
        if self.began_at.is_some() || self.loans.host.as_ref() != Some(host) {
            return None;
        }
        let last = self.undelivered().position(|it| it.id == id)?;
        Some((host, self.undelivered().take(last + 1).cloned().collect()))
    }

    /// Whether the start has received notices to join several runs, and has forwarded this message
    /// to one. A repeat must not go to the last one, which may not know its id. A cancellation
    /// must go there.
    pub fn has_left_behind(&self, id: &str) -> bool {
        let mut hosts = self.inbox.iter().filter_map(|it| match &it.body {
            MessageBody::Notice { notice: Notice::Joined(run), .. } => Some(run),
            _ => None,
        });
        let has_moved = hosts.next().is_some_and(|first| hosts.any(|it| it != first));
        has_moved && id != CANCEL_ID && self.forwarded.contains(id)
    }

    pub(crate) fn apply_join(&mut self, event: &JoinEvent) {
        let loans = &mut self.loans;
        match event {
            JoinEvent::Lent(id, run) => {
                loans.lent.insert(id.clone(), run.clone());
                loans.host = Some(run.clone());
            }
            JoinEvent::Settled(id) => drop(loans.lent.remove(id)),
            JoinEvent::Recalled(id) => {
                loans.lent.remove(id);
                loans.host = None;
                self.forwarded.remove(id);
                // A start that was cancelled through its own handle must not begin a run.
                self.forwarded.remove(CANCEL_ID);
            }
            JoinEvent::Acknowledged(id, run) => {
                let loan = (id.clone(), run.clone());
                loans.borrowed.remove(&loan);
                loans.acknowledged.insert(loan);
            }
            JoinEvent::Returned(id) => {
                loans.returned.insert(id.clone());
                self.forwarded.insert(id.clone());
            }
            JoinEvent::Called(at) => self.called_at = Some(*at),
        }
    }
}

fn is_stop(message: &Message) -> bool {
    matches!(
        message.body,
        MessageBody::Cancel { is_timeout: false, .. } | MessageBody::Abort { .. }
    )
}

impl Workflow {
    pub(crate) fn join_entry(&self, event: JoinEvent) -> Entry {
        let (messages, joins) = (self.history.handled, vec![event]);
        Entry::Handled { messages, buffered: Vec::new(), forwarded: None, joins }
    }

    pub(crate) fn note_join(&mut self, event: JoinEvent) {
        self.note(self.join_entry(event));
    }

    fn unread_ids(&self) -> BTreeSet<Text> {
        self.sort_messages().1.iter().map(|it| it.id.clone()).collect()
    }

    /// The loans whose messages the function has read, and that have no receipt.
    pub(crate) fn read_loans(&self) -> Vec<Loan> {
        let history = &self.history;
        let was_given = |(id, _): &&Loan| {
            (history.delivered_messages.contains(id) || history.received_earlier.contains(id))
                && !history.has_returned(id)
        };
        let mut loans: Vec<_> = history.loans.borrowed.iter().filter(was_given).cloned().collect();
        if !loans.is_empty() && !self.buffered.is_empty() {
            let unread = self.unread_ids();
            loans.retain(|it| !unread.contains(&it.0));
        }
        loans
    }

    pub(crate) fn receipt(&self, now: Timestamp, (id, lender): &Loan) -> Outgoing {
        let notice = Notice::Joined(self.assignment.request.id.clone());
        let body = MessageBody::Notice { queue: Text::default(), ticket: RECEIPT, notice };
        let message = Message { id: id.clone(), sent_at: self.run_time(now), body, lender: None };
        Outgoing::Message(lender.clone(), Arc::new(message))
    }

    /// The receipts of a sealed run, for everything that it has not returned.
    pub(crate) fn last_receipts(&self, now: Timestamp) -> Vec<Outgoing> {
        let kept = self.history.loans.borrowed.iter();
        let kept = kept.filter(|it| !self.history.has_returned(&it.0));
        kept.map(|it| self.receipt(now, it)).collect()
    }

    /// Returns the unread loans that follow a cancellation or an abort, or without one, all of
    /// them if the run has failed or timed out.
    pub(crate) fn return_loans(&mut self, is_success: bool) {
        let history = Arc::clone(&self.history);
        if history.loans.borrowed.is_empty() {
            return;
        }
        let all = || history.imported.iter().chain(&history.inbox).enumerate();
        let stop = all().find(|it| is_stop(it.1));
        let is_returned = |(position, message): &(usize, &Arc<Message>)| match stop {
            // A cancellation that a start has forwarded may have arrived late.
            Some((at, stop)) => *position > at || message.sent_at > stop.sent_at,
            None => !is_success || history.timeout_reason().is_some(),
        };
        let mut unread = self.unread_ids();
        for (_, message) in all().filter(is_returned) {
            let loan = message.lender.clone().map(|lender| (message.id.clone(), lender));
            if loan.is_some_and(|it| history.loans.borrowed.contains(&it))
                && !history.has_returned(&message.id)
                && unread.remove(&message.id)
            {
                self.note_join(JoinEvent::Returned(message.id.clone()));
            }
        }
    }

    /// Each topic with the number of messages that are dropped if the run ends now. A start that
    /// is aborted cannot take back its loans, so it lists them.
    pub(crate) fn dropped_messages(&self) -> Vec<(Text, u64)> {
        let history = &self.history;
        let topic_of = |id: &Text| match &history.message(id)?.body {
            MessageBody::Value { topic, .. } => Some(topic.clone()),
            _ => None,
        };
        let mut counts = BTreeMap::from_iter(self.unread());
        let buffered = history.loans.returned.intersection(&history.delivered_messages);
        for topic in buffered.filter_map(topic_of) {
            counts.entry(topic).and_modify(|count| *count = count.saturating_sub(1));
        }
        for topic in history.loans.lent.keys().filter_map(topic_of) {
            *counts.entry(topic).or_default() += 1;
        }
        counts.into_iter().filter(|it| it.1 > 0).collect()
    }
}
