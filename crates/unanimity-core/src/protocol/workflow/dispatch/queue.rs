//! The rules of a queue: which tickets get slots, and which runs supersede or join others.
//!
//! Invariants: a grant never exceeds an operator's override, or else the lowest declared limit, and
//! is made only while the processes with its workflow have capacity, so that it does not lie idle.
//! During a pause, only runs that have begun get slots. A slot is freed only
//! when its run has released it or is sealed, never by a timeout. A start counts against a rate
//! limit from its grant until one window after its report, so a late start cannot crowd a window. A
//! run is superseded only by one that was started later.

use std::collections::VecDeque;
use std::sync::Arc;

use super::super::boundary::{Outgoing, Sent};
use super::super::rules::ticket::{Rule, State};
use super::controls::Controls;
use super::lanes::{Class, Lanes, is_placeholder};
use super::latest::LatestRuns;
use super::{Roster, Rules, restored};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::history::Entry;
use crate::model::workflow::queue::{
    Claim, Declaration, Limits, Member, Notice, PLACEHOLDER, QueueEntry, QueueLoad, Rate, Report,
    Stage, TicketId,
};
use crate::model::workflow::run::{CANCEL_ID, Message, MessageBody, RunLog, RunState, RunStatus};

/// A snapshot follows when the history has this many entries per item of the state.
const ENTRIES_PER_ITEM: usize = 8;
const ENTRIES_MIN: usize = 1_000;
/// From this number on, even declarations that agree are checked for instances that have exited.
const DECLARATIONS_UNCHECKED: usize = 16;
const NOTICES_PER_SEND: usize = 1_000;
/// How many placeholders of a workflow are checked together.
const PROBES_MAX: usize = 100;
/// How long a debounced claim waits at least after its arrival, in microseconds, unless its delay
/// is shorter.
const SETTLING_TIME: i64 = 10_000_000;

#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    name: Text,
    pub(super) lanes: Lanes,
    latest: LatestRuns,
    arrivals: u64,
    declarations: Vec<(InstanceId, Limits)>,
    has_new_declaration: bool,
    pub(super) controls: Controls,
    /// The recent starts in order, and the number of all starts.
    starts: VecDeque<Timestamp>,
    start_count: u64,
    changes: Vec<Entry>,
    /// Whether the history ends with [`QueueEntry::Notified`].
    is_notified: bool,
    /// The tickets whose runs must be notified, and the ticket of each outstanding notice.
    to_notify: VecDeque<TicketId>,
    outstanding: Vec<TicketId>,
    /// The oldest placeholder of each served workflow, and for how many rosters they have been.
    oldest_placeholders: Vec<TicketId>,
    stalled_rounds: u64,
    applied: u64,
}

fn state_of(member: Option<&Member>) -> State {
    match member.map(|it| it.stage) {
        Some(Stage::Requested) => State::Requested,
        Some(Stage::Granted) => State::Granted,
        Some(Stage::Started) => State::Started,
        Some(Stage::Paused) => State::Paused,
        Some(Stage::Released) | None => State::Absent,
    }
}

/// The start of the delay for a claim that arrives with too little of it left. After an outage or a
/// slow commit, newer claims of its key are likely to arrive next.
fn late_delay_start(claim: &Claim, time: Timestamp) -> Option<Timestamp> {
    let delay = claim.succession?.debounce.filter(|it| *it > 0)?;
    let start = Timestamp(time.0.saturating_sub(delay.saturating_sub(SETTLING_TIME).max(0)));
    (start > claim.at).then_some(start)
}

/// The entry with all declarations. Earlier releases take that of the controls for an empty one.
fn declared<'a>(
    all: impl IntoIterator<Item = &'a (InstanceId, Limits)>,
    Controls(controls): &Controls,
) -> QueueEntry {
    let mut all: Vec<_> = all.into_iter().map(|(id, it)| (id.clone(), (*it).into())).collect();
    if !controls.is_empty() {
        let declaration = Declaration { controls: controls.clone(), ..Declaration::default() };
        all.push((InstanceId::nobody(), declaration));
    }
    QueueEntry::Declared(all)
}

/// The load of the queue with these records, including its unread messages, and all its controls.
pub fn load_of_queue(log: &RunLog) -> QueueLoad {
    let queue = restored::<Queue>(log);
    QueueLoad { controls: queue.controls.0.clone(), ..queue.current_load() }
}

/// The position at which a run waits in the queue with these records, starting at 1. It assumes
/// that no other run arrives, and that no key or workflow is held back by a limit.
pub fn position_in_queue(log: &RunLog, run: &CoordinationId) -> Option<usize> {
    restored::<Queue>(log).position(run)
}

impl Queue {
    pub(super) fn new(name: Text) -> Self {
        Self { name, ..Self::default() }
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (&TicketId, &Member)> {
        self.lanes.members().iter().filter(|(id, it)| !is_placeholder(id, it))
    }

    pub(super) fn position(&self, run: &CoordinationId) -> Option<usize> {
        self.lanes.position(run)
    }

    pub(super) fn declared_limits(&self) -> impl Iterator<Item = &Limits> {
        self.declarations.iter().map(|(_, limits)| limits)
    }

    /// Whether a start was counted by a clock that was more than a minute ahead.
    fn has_start_long_after(&self, time: Timestamp) -> bool {
        self.starts.back().is_some_and(|last| last.since(time).as_secs() > 60)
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
                if self.has_start_long_after(*at) {
                    self.starts.iter_mut().for_each(|start| *start = (*start).min(*at));
                }
                self.starts.push_back(self.starts.back().map_or(*at, |last| *last.max(at)));
                self.start_count = number + 1;
                let window = self.rates().map(|rate| rate.micros).max().unwrap_or(0);
                let expired = self.starts.partition_point(|it| it.0.saturating_add(window) < at.0);
                // Decisions are made as of the latest read, when more of the starts still counted.
                let needed = self.rates().map(|rate| rate.starts).max().unwrap_or(0);
                self.starts.drain(..expired.min(self.starts.len().saturating_sub(needed)));
            }
            QueueEntry::Declared(declarations) => {
                let limits = declarations.iter().filter(|(_, it)| it.controls.is_empty());
                self.declarations = limits.map(|(id, it)| (id.clone(), it.limits)).collect();
                self.controls.0 =
                    declarations.iter().flat_map(|it| it.1.controls.clone()).collect();
                self.lanes.set_max_per_key(self.lowest(|limits| limits.max_per_key));
            }
            QueueEntry::Start(..) | QueueEntry::Notified => {}
        }
    }

    fn note(&mut self, entry: QueueEntry) {
        self.apply(&entry);
        self.changes.push(Entry::Queue(Box::new(entry)));
    }

    /// Changes a ticket. Nothing else does.
    fn set(&mut self, rule: Rule, id: TicketId, member: Option<Member>) {
        let before = || state_of(self.lanes.members().get(&id));
        debug_assert_eq!(rule.after(before()), state_of(member.as_ref()), "{rule:?}");
        self.applied |= rule.bit();
        self.note(QueueEntry::Member(id, member));
    }

    fn lowest(&self, limit: impl Fn(&Limits) -> Option<usize>) -> Option<usize> {
        limit(&self.controls.limits()).or_else(|| self.declared_limits().filter_map(&limit).min())
    }

    fn rates(&self) -> impl Iterator<Item = Rate> {
        let rate = self.controls.limits().rate;
        let declared = self.declared_limits().filter_map(|limits| limits.rate);
        declared.filter(move |_| rate.is_none()).chain(rate)
    }

    fn declare(&mut self, instance: &InstanceId, limits: Limits) {
        let new = (instance.clone(), limits);
        if !self.declarations.contains(&new) {
            self.note(declared(self.declarations.iter().chain([&new]), &self.controls));
            self.has_new_declaration = true;
            // Until the next roster, the new process may have any workflow.
            self.lanes.set_served(|_| true);
        }
    }

    /// Drops the declarations of these instances. If no other is left, the latest stays.
    fn forget_declarations(&mut self, dead: &[InstanceId]) {
        let mut left = self.declarations.clone();
        left.retain(|(instance, _)| !dead.contains(instance));
        if left.is_empty() {
            left.extend(self.declarations.last().cloned());
        }
        if left != self.declarations {
            self.note(declared(&left, &self.controls));
        }
    }

    fn reported(&mut self, time: Timestamp, report: &Report) {
        match &report.declared_by {
            Some(instance) => self.declare(instance, report.limits),
            None if self.declarations.is_empty() && report.ticket.1 != PLACEHOLDER => {
                self.declare(&InstanceId::nobody(), report.limits);
            }
            None => {}
        }
        match &report.claim {
            Some(claim) if !self.lanes.members().contains_key(&report.ticket) => {
                self.admit(&report.ticket, claim.clone(), time);
            }
            Some(claim) if claim.host.is_some() => self.stand_by(&report.ticket, claim),
            _ => self.advance(time, &report.ticket, report.stage),
        }
    }

    /// Lets the next run join, because this one has lent its messages to the run that it was told.
    fn stand_by(&mut self, id: &TicketId, claim: &Claim) {
        let member = self.lanes.members().get(id).filter(|it| it.successor == claim.host);
        if let Some(member) = member.filter(|it| it.stage == Stage::Requested).cloned() {
            let member = Member { claim: claim.clone(), successor: None, ..member };
            self.set(Rule::Join, id.clone(), Some(member));
        }
    }

    /// Lets the runs that were joining the previous holder of a key join the next one.
    fn rejoin(&mut self, key: &str) {
        for id in self.lanes.joining(key) {
            let mut member = self.lanes.members()[&id].clone();
            (member.successor, member.claim.host) = (None, None);
            self.set(Rule::Join, id, Some(member));
        }
    }

    fn advance(&mut self, time: Timestamp, id: &TicketId, stage: Stage) {
        let rule = match stage {
            Stage::Started => Rule::Start,
            Stage::Paused => Rule::Pause,
            Stage::Released => Rule::Release,
            Stage::Requested | Stage::Granted => Rule::Ignored,
        };
        // Only a delayed copy of a report says that a waiting ticket has started.
        let applies =
            |it: &&Member| rule != Rule::Ignored && rule.row().from.contains(&state_of(Some(it)));
        let Some(member) = self.lanes.members().get(id).filter(applies).cloned() else {
            self.applied |= Rule::Ignored.bit();
            return;
        };
        if member.is_rated {
            self.note(QueueEntry::Start(self.start_count, time));
        }
        let Member { claim, successor, .. } = &member;
        let supersedes = claim.succession.is_some() && !claim.joins();
        if stage == Stage::Released && supersedes && successor.is_none() {
            // The clock of the process that started the run may be ahead.
            self.note(LatestRuns::entry(id.0.clone(), claim.key.clone(), claim.at.min(time)));
        }
        let member = Member { stage, is_rated: false, ..member };
        self.set(rule, id.clone(), (rule != Rule::Release).then_some(member));
    }

    fn admit(&mut self, id: &TicketId, claim: Claim, time: Timestamp) {
        let placeholder = (id.0.clone(), PLACEHOLDER);
        if *id == placeholder && self.lanes.has_key_of(&id.0) {
            return;
        } else if *id == placeholder && !self.lanes.unserved().contains(&claim.workflow) {
            // The run may have finished already.
            self.to_notify.push_back(placeholder);
        } else if !claim.key.is_empty() && self.lanes.members().contains_key(&placeholder) {
            self.advance(time, &placeholder, Stage::Released);
        }
        let mut new = Member::new(claim, Stage::Requested, self.arrivals);
        if new.claim.joins() {
            // The caller of its run waits for a notice, and must not wait for a worker.
            if self.lanes.has_placeholder_for(&new.claim.key) {
                self.to_notify.push_back(id.clone());
            }
        } else if let Some(succession) = new.claim.succession {
            new.delayed_from = late_delay_start(&new.claim, time);
            new.successor = self.latest.successor_of(&new.claim, time);
            for other in self.lanes.rivals(&new.claim.key) {
                let mut rival = self.lanes.members()[&other].clone();
                let is_waiting = rival.stage == Stage::Requested;
                if (rival.claim.at, &other) > (new.claim.at, id) {
                    new.successor = Some(other.0);
                } else if is_waiting || succession.replaces {
                    if is_waiting {
                        new.first_at = rival.first_at.or(Some(rival.delay_start()));
                    }
                    rival.successor = Some(id.0.clone());
                    self.set(Rule::Supersede, other.clone(), Some(rival));
                    self.to_notify.push_back(other);
                }
            }
            self.to_notify.push_back(id.clone());
        }
        self.set(Rule::Admit, id.clone(), Some(new));
    }

    /// Notifies the runs whose placeholders linger, with a back-off. That removes the placeholder
    /// of a run that has finished, or whose definition has sent it elsewhere.
    fn probe_placeholders(&mut self) {
        let lanes = &self.lanes;
        let is_served =
            |id: &&TicketId| !lanes.unserved().contains(&lanes.members()[*id].claim.workflow);
        let oldest: Vec<_> = lanes.placeholders(1).filter(is_served).cloned().collect();
        let is_stalled = oldest == self.oldest_placeholders
            || oldest.iter().any(|it| self.oldest_placeholders.contains(it));
        self.stalled_rounds = if is_stalled { self.stalled_rounds + 1 } else { 0 };
        self.oldest_placeholders = oldest;
        if self.stalled_rounds.is_power_of_two() {
            self.to_notify.extend(lanes.placeholders(PROBES_MAX).cloned());
        }
    }

    fn has_room(&self) -> bool {
        self.lowest(|limits| limits.max_running).is_none_or(|most| self.lanes.running < most)
    }

    /// Whether the processes that have a workflow can work on one more of its tickets. Each process
    /// enforces its own limit, so an estimate that is too high only makes a run wait for one.
    pub(super) fn has_capacity(&self, workflow: &str, roster: &Roster) -> bool {
        if workflow.is_empty() || roster.has_unlisted {
            return true;
        }
        let Some(lowest) = self.lowest(|limits| limits.max_per_process) else {
            return roster.has(workflow);
        };
        let limit_of = |instance: &InstanceId| {
            let own = self.declarations.iter().filter(|(id, _)| id == instance);
            own.map(|(_, it)| it.max_per_process.unwrap_or(usize::MAX)).min().unwrap_or(lowest)
        };
        let running = self.lanes.running_by_workflow.iter();
        running.filter(|(other, _)| roster.competes(other, workflow)).map(|it| it.1).sum::<usize>()
            < roster.instances_with(workflow).map(limit_of).fold(0, usize::saturating_add)
    }

    /// The workflows that hold slots, although no process is known to have them.
    fn deserted(&self, roster: &Roster) -> impl Iterator<Item = &Text> {
        let workflows = self.lanes.running_by_workflow.keys();
        workflows.filter(|it| self.lanes.waiting > 0 && !it.is_empty() && !roster.has(it))
    }

    /// When the rate limits allow the next start. `None` during a pause, or if a start must be
    /// reported first.
    fn next_start_at(&self) -> Option<Timestamp> {
        if self.controls.is_paused() {
            return None;
        }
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

    fn current_load(&self) -> QueueLoad {
        let interval =
            |rate: &Rate| rate.micros / i64::try_from(rate.starts.max(1)).unwrap_or(i64::MAX);
        let limits = Limits {
            max_running: self.lowest(|limits| limits.max_running),
            max_per_key: self.lowest(|limits| limits.max_per_key),
            rate: self.rates().max_by_key(interval),
            max_per_process: self.lowest(|limits| limits.max_per_process),
        };
        let (waiting, running) = (self.lanes.waiting, self.lanes.running);
        let waiting_since = self.lanes.waiting_since();
        QueueLoad { waiting, running, waiting_since, limits, controls: self.controls.current() }
    }

    /// The message that tells a run the state of its ticket.
    fn notice(&self, time: Timestamp, id: &TicketId) -> Option<Outgoing> {
        let member = self.lanes.members().get(id)?;
        let joins = member.claim.succession.is_some_and(|it| it.joins || it.debounce.is_some());
        let notice = match (&member.successor, member.stage) {
            (Some(run), Stage::Requested) if joins => Notice::Joined(run.clone()),
            (Some(run), _) => {
                let body = MessageBody::cancel(format!("it was replaced by the run '{run}'"));
                let message = Message { id: CANCEL_ID.into(), sent_at: time, body, lender: None };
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
        if self.has_start_long_after(time) {
            // Those starts have happened by now, so the limit holds if they count from now.
            self.note(QueueEntry::Start(self.start_count, time));
        }
        match &message.body {
            MessageBody::Report(report) => self.reported(time, report),
            // The ids of erased runs must not remain.
            MessageBody::Compact => {
                self.latest = LatestRuns::default();
                self.to_notify.extend(self.lanes.placeholders(usize::MAX).cloned());
            }
            MessageBody::Declare(instance, it) if it.controls.is_empty() => {
                self.declare(instance, it.limits);
            }
            MessageBody::Declare(_, it) => {
                for control in &it.controls {
                    self.note(declared(&self.declarations, &self.controls.with(control.clone())));
                }
            }
            _ => {}
        }
    }

    fn decide(&mut self, time: Timestamp, roster: &Roster) {
        self.lanes.move_barrier();
        self.lanes.end_delays(time);
        while let Some((id, open)) = self.lanes.next_to_join() {
            let member = Member { successor: Some(open), ..self.lanes.members()[&id].clone() };
            self.set(Rule::Join, id.clone(), Some(member));
            self.to_notify.push_back(id);
        }
        while self.has_room() {
            let may_start = self.next_start_at().is_some_and(|at| at <= time);
            let may_go = |it: &Class| {
                (may_start || it.is_resumption) && self.has_capacity(&it.workflow, roster)
            };
            let Some(id) = self.lanes.next(may_go).cloned() else { return };
            let mut member = Member { stage: Stage::Granted, ..self.lanes.members()[&id].clone() };
            member.successor = None;
            member.is_rated = !member.claim.is_resumption && self.rates().next().is_some();
            let key = member.claim.key.clone();
            self.note(QueueEntry::Served(key.clone()));
            self.set(Rule::Grant, id.clone(), Some(member));
            self.rejoin(&key);
            if self.to_notify.back() != Some(&id) {
                self.to_notify.push_back(id);
            }
        }
    }

    fn lacks_workers(&self, roster: &Roster) -> bool {
        let is_blocked = |it: &Class| !self.has_capacity(&it.workflow, roster);
        (self.has_room() && self.lanes.ready_classes().any(is_blocked))
            || self.deserted(roster).next().is_some()
            || self.lanes.placeholders(1).next().is_some()
            || self.lanes.unserved().iter().any(|it| !roster.has(it))
    }

    fn take_new_declaration(&mut self) -> bool {
        std::mem::take(&mut self.has_new_declaration)
    }

    fn instances_to_check(&self, is_new: bool) -> Vec<InstanceId> {
        let differ = self.declarations.windows(2).any(|pair| pair[0].1 != pair[1].1);
        let are_many = self.declarations.len() >= DECLARATIONS_UNCHECKED;
        let matters = if is_new { differ || are_many } else { differ && self.lanes.waiting > 0 };
        self.declarations.iter().filter(|_| matters).map(|(id, _)| id.clone()).collect()
    }

    fn found_workers(&mut self, dead: &[InstanceId], roster: &Roster) {
        self.forget_declarations(dead);
        self.lanes.set_served(|it| roster.instances_with(it).next().is_some());
        let deserted: Vec<Text> = self.deserted(roster).cloned().collect();
        if !deserted.is_empty() && self.to_notify.is_empty() {
            // A repeated notice wakes the run, so that a process without its code frees the slot.
            let holders = self.lanes.members().iter().filter(|(_, it)| {
                matches!(it.stage, Stage::Granted | Stage::Started)
                    && deserted.contains(&it.claim.workflow)
            });
            self.to_notify.extend(holders.map(|(id, _)| id.clone()));
        }
        self.probe_placeholders();
    }

    fn next_due(&self, roster: &Roster) -> Option<Timestamp> {
        let can_start = |it: &&Class| !it.is_resumption && self.has_capacity(&it.workflow, roster);
        let start = self.has_room().then(|| self.lanes.ready_classes().find(can_start)).flatten();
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
        let declared = [declared(&self.declarations, &self.controls)].into_iter();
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

    fn applied(&self) -> u64 {
        self.applied
    }

    fn status(&self) -> RunStatus {
        let load = self.current_load();
        RunStatus { state: RunState::Waiting, load: Some(Box::new(load)), ..RunStatus::default() }
    }
}
