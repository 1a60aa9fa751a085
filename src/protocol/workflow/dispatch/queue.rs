//! The rules of a queue: which tickets get slots, and which runs supersede others.
//!
//! Invariants: a grant never exceeds the lowest declared limit. A slot is freed only when its run
//! has released it or is sealed, never by a timeout. A start counts against a rate limit from its
//! grant until one window after its report, so a late start cannot crowd a window. A run is
//! superseded only by one that was started later.

use std::collections::VecDeque;
use std::sync::Arc;

use super::super::boundary::{Outgoing, Sent};
use super::Rules;
use super::lanes::Lanes;
use super::latest::LatestRuns;
use crate::model::history::Entry;
use crate::model::ids::InstanceId;
use crate::model::queue::{
    Claim, Limits, Member, Notice, QueueEntry, QueueLoad, Rate, Report, Stage, TicketId,
};
use crate::model::run::{CANCEL_ID, Message, MessageBody, RunState, RunStatus};
use crate::model::time::Timestamp;
use crate::model::value::Text;

/// A snapshot follows when the history has this many entries per item of the state.
const ENTRIES_PER_ITEM: usize = 8;
const ENTRIES_MIN: usize = 1_000;
/// From this number on, even declarations that agree are checked for instances that have exited.
const DECLARATIONS_UNCHECKED: usize = 16;
const NOTICES_PER_SEND: usize = 1_000;

#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    name: Text,
    lanes: Lanes,
    latest: LatestRuns,
    arrivals: u64,
    declarations: Vec<(InstanceId, Limits)>,
    pub(super) has_new_declaration: bool,
    /// The recent starts in order, and the number of all starts.
    starts: VecDeque<Timestamp>,
    start_count: u64,
    changes: Vec<Entry>,
    /// Whether the history ends with [`QueueEntry::Notified`].
    is_notified: bool,
    /// The tickets whose runs must be notified, and the ticket of each outstanding notice.
    to_notify: VecDeque<TicketId>,
    outstanding: Vec<TicketId>,
}

impl Queue {
    pub(super) fn new(name: Text) -> Self {
        Self { name, ..Self::default() }
    }

    fn apply(&mut self, entry: &QueueEntry) {
        self.is_notified = *entry == QueueEntry::Notified;
        if self.latest.apply(entry) {
            return;
        }
        match entry {
            QueueEntry::Member(id, member) => {
                self.arrivals = self.arrivals.max(member.as_ref().map_or(0, |it| it.arrival + 1));
                self.lanes.set(id, member.clone());
            }
            QueueEntry::Served(key) => self.lanes.serve(key.clone()),
            QueueEntry::Start(number, at) if *number >= self.start_count => {
                self.starts.push_back(self.starts.back().map_or(*at, |last| *last.max(at)));
                self.start_count = number + 1;
                let window = self.rates().map(|rate| rate.micros).max().unwrap_or(0);
                let expired = self.starts.partition_point(|it| it.0.saturating_add(window) < at.0);
                // Decisions are made as of the latest read, when more of the starts still counted.
                let needed = self.rates().map(|rate| rate.starts).max().unwrap_or(0);
                self.starts.drain(..expired.min(self.starts.len().saturating_sub(needed)));
            }
            QueueEntry::Declared(declarations) => {
                self.declarations.clone_from(declarations);
                self.lanes.set_max_per_key(self.lowest(|limits| limits.max_per_key));
            }
            QueueEntry::Start(..) | QueueEntry::Notified => {}
        }
    }

    fn note(&mut self, entry: QueueEntry) {
        self.apply(&entry);
        self.changes.push(Entry::Queue(Box::new(entry)));
    }

    fn lowest(&self, limit: impl Fn(&Limits) -> Option<usize>) -> Option<usize> {
        self.declarations.iter().filter_map(|(_, limits)| limit(limits)).min()
    }

    fn rates(&self) -> impl Iterator<Item = Rate> {
        self.declarations.iter().filter_map(|(_, limits)| limits.rate)
    }

    fn declare(&mut self, instance: &InstanceId, limits: Limits) {
        let new = (instance.clone(), limits);
        if !self.declarations.contains(&new) {
            self.note(QueueEntry::Declared(
                self.declarations.iter().cloned().chain([new]).collect(),
            ));
            self.has_new_declaration = true;
        }
    }

    /// The instances whose exit would make a difference.
    pub(super) fn instances_to_check(&self, is_new: bool) -> Vec<InstanceId> {
        let differ = self.declarations.windows(2).any(|pair| pair[0].1 != pair[1].1);
        let are_many = self.declarations.len() >= DECLARATIONS_UNCHECKED;
        let matters = if is_new { differ || are_many } else { differ && self.lanes.waiting > 0 };
        self.declarations.iter().filter(|_| matters).map(|(id, _)| id.clone()).collect()
    }

    /// Drops the declarations of these instances. If no other is left, the latest stays.
    pub(super) fn forget_declarations(&mut self, dead: &[InstanceId]) {
        let mut left = self.declarations.clone();
        left.retain(|(instance, _)| !dead.contains(instance));
        if left.is_empty() {
            left.extend(self.declarations.last().cloned());
        }
        if left != self.declarations {
            self.note(QueueEntry::Declared(left));
        }
    }

    fn reported(&mut self, time: Timestamp, report: &Report, sent_at: Timestamp) {
        match &report.declared_by {
            Some(instance) => self.declare(instance, report.limits),
            None if self.declarations.is_empty() => {
                self.declare(&InstanceId::nobody(), report.limits);
            }
            None => {}
        }
        match &report.claim {
            Some(claim) if !self.lanes.members().contains_key(&report.ticket) => {
                self.admit(&report.ticket, claim.clone(), sent_at);
            }
            _ => self.advance(time, &report.ticket, report.stage),
        }
    }

    fn advance(&mut self, time: Timestamp, id: &TicketId, stage: Stage) {
        let Some(member) = self.lanes.members().get(id).filter(|it| it.stage < stage).cloned()
        else {
            return;
        };
        // Only a delayed copy of a report says that a waiting ticket has started.
        if member.stage == Stage::Requested && stage != Stage::Released {
            return;
        }
        if member.is_rated {
            self.note(QueueEntry::Start(self.start_count, time));
        }
        let Member { claim, successor, .. } = &member;
        if stage == Stage::Released && claim.succession.is_some() && successor.is_none() {
            self.note(LatestRuns::entry(id.0.clone(), claim.key.clone(), claim.at));
        }
        let member = Member { stage, is_rated: false, ..member };
        self.note(QueueEntry::Member(id.clone(), (stage != Stage::Released).then_some(member)));
    }

    fn admit(&mut self, id: &TicketId, claim: Claim, sent_at: Timestamp) {
        let (stage, arrival, succession) = (Stage::Requested, self.arrivals, claim.succession);
        let mut new =
            Member { claim, stage, arrival, is_rated: false, first_at: None, successor: None };
        if let Some(succession) = succession {
            new.successor = self.latest.successor_of(&new.claim, sent_at);
            for other in self.lanes.rivals(&new.claim.key) {
                let mut rival = self.lanes.members()[&other].clone();
                let is_waiting = rival.stage == Stage::Requested;
                if (rival.claim.at, &other) > (new.claim.at, id) {
                    new.successor = Some(other.0);
                } else if is_waiting || succession.replaces {
                    if is_waiting {
                        new.first_at = rival.first_at.or(Some(rival.claim.at));
                    }
                    rival.successor = Some(id.0.clone());
                    self.note(QueueEntry::Member(other.clone(), Some(rival)));
                    self.to_notify.push_back(other);
                }
            }
            self.to_notify.push_back(id.clone());
        }
        self.note(QueueEntry::Member(id.clone(), Some(new)));
    }

    fn has_room(&self) -> bool {
        self.lowest(|limits| limits.max_running).is_none_or(|most| self.lanes.running < most)
    }

    /// When the rate limits allow the next start. `None` if a start must be reported first.
    fn next_start_at(&self) -> Option<Timestamp> {
        self.rates().try_fold(Timestamp::default(), |earliest, rate| {
            let allowed = rate.starts.checked_sub(self.lanes.starting + 1)?;
            let blocking =
                self.starts.len().checked_sub(allowed + 1).map(|index| self.starts[index]);
            Some(
                blocking.map_or(earliest, |at| {
                    earliest.max(Timestamp(at.0.saturating_add(rate.micros)))
                }),
            )
        })
    }

    /// The message that tells a run the state of its ticket.
    fn notice(&self, time: Timestamp, id: &TicketId) -> Option<Outgoing> {
        let member = self.lanes.members().get(id)?;
        let is_debounced = member.claim.succession.is_some_and(|it| it.debounce.is_some());
        let notice = match (&member.successor, member.stage) {
            (Some(run), Stage::Requested) if is_debounced => Notice::Joined(run.clone()),
            (Some(run), _) => {
                let body =
                    MessageBody::Cancel { reason: format!("it was replaced by the run '{run}'") };
                let message = Message { id: CANCEL_ID.into(), sent_at: time, body };
                return Some(Outgoing::Message(id.0.clone(), Arc::new(message)));
            }
            (None, Stage::Requested) => Notice::Accepted,
            // If this ticket is a delayed copy, the run releases it.
            (None, _) => Notice::Granted { is_rated: member.is_rated },
        };
        let body = MessageBody::Notice { queue: self.name.clone(), ticket: id.1, notice };
        Some(Outgoing::command(id.0.clone(), time, body))
    }
}

impl Rules for Queue {
    fn load(&mut self, entries: &mut dyn Iterator<Item = &Entry>) {
        let mut changed = Vec::new();
        for entry in entries {
            let Entry::Queue(entry) = entry else { continue };
            self.apply(entry);
            match &**entry {
                QueueEntry::Member(id, Some(it))
                    if it.stage == Stage::Granted || it.successor.is_some() =>
                {
                    changed.push(id);
                }
                QueueEntry::Notified => changed.clear(),
                _ => {}
            }
        }
        let is_open = |id: &&TicketId| self.lanes.members().contains_key(*id);
        self.to_notify = changed.into_iter().filter(is_open).cloned().collect();
    }

    fn receive(&mut self, time: Timestamp, message: &Message) {
        match &message.body {
            MessageBody::Report(report) => self.reported(time, report, message.sent_at),
            // The ids of erased runs must not remain.
            MessageBody::Compact => self.latest = LatestRuns::default(),
            MessageBody::Declare(instance, limits) => self.declare(instance, *limits),
            _ => {}
        }
    }

    fn decide(&mut self, time: Timestamp) {
        self.lanes.end_delays(time);
        while self.has_room() {
            let may_start = self.next_start_at().is_some_and(|at| at <= time);
            let start = || self.lanes.next_to_start().filter(|_| may_start);
            let Some(id) = self.lanes.next_to_resume().or_else(start).cloned() else { return };
            let mut member = Member { stage: Stage::Granted, ..self.lanes.members()[&id].clone() };
            if !member.claim.is_resumption {
                member.is_rated = self.rates().next().is_some();
                self.note(QueueEntry::Served(member.claim.key.clone()));
            }
            self.note(QueueEntry::Member(id.clone(), Some(member)));
            if self.to_notify.back() != Some(&id) {
                self.to_notify.push_back(id);
            }
        }
    }

    fn next_due(&self) -> Option<Timestamp> {
        let start = self.lanes.next_to_start().filter(|_| self.has_room());
        start
            .and_then(|_| self.next_start_at())
            .into_iter()
            .chain(self.lanes.next_delay_end())
            .min()
    }

    fn take_changes(&mut self, is_last: bool) -> Vec<Entry> {
        if is_last && !self.is_notified {
            self.note(QueueEntry::Notified);
        }
        std::mem::take(&mut self.changes)
    }

    fn snapshot(&self) -> Vec<Entry> {
        let numbers = self.start_count - self.starts.len() as u64..;
        let starts = numbers.zip(&self.starts).map(|(number, at)| QueueEntry::Start(number, *at));
        let declared = [QueueEntry::Declared(self.declarations.clone())].into_iter();
        let notified = self.is_notified.then_some(QueueEntry::Notified);
        let all = declared.chain(starts).chain(self.lanes.snapshot());
        let all = all.chain(self.latest.snapshot()).chain(notified);
        all.map(|entry| Entry::Queue(Box::new(entry))).collect()
    }

    fn entries_max(&self) -> usize {
        let items = self.lanes.members().len() + self.starts.len();
        ENTRIES_MIN + ENTRIES_PER_ITEM * items + 2 * self.latest.len()
    }

    fn take_outgoing(&mut self, time: Timestamp) -> Vec<Outgoing> {
        let mut outgoing = Vec::new();
        while outgoing.len() < NOTICES_PER_SEND
            && let Some(id) = self.to_notify.pop_front()
        {
            if let Some(notice) = self.notice(time, &id) {
                outgoing.push(notice);
                self.outstanding.push(id);
            }
        }
        outgoing
    }

    fn sent(&mut self, time: Timestamp, results: &[Sent]) {
        for (id, result) in std::mem::take(&mut self.outstanding).into_iter().zip(results) {
            match result {
                Sent::Recorded => {}
                Sent::Closed => self.advance(time, &id, Stage::Released),
                Sent::Failed => self.to_notify.push_back(id),
            }
        }
    }

    fn status(&self) -> RunStatus {
        let interval =
            |rate: &Rate| rate.micros / i64::try_from(rate.starts.max(1)).unwrap_or(i64::MAX);
        let limits = Limits {
            max_running: self.lowest(|limits| limits.max_running),
            max_per_key: self.lowest(|limits| limits.max_per_key),
            rate: self.rates().max_by_key(interval),
        };
        let load = QueueLoad { waiting: self.lanes.waiting, running: self.lanes.running, limits };
        RunStatus { state: RunState::Waiting, load: Some(Box::new(load)), ..RunStatus::default() }
    }
}
