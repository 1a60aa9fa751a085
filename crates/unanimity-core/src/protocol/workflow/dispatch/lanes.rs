//! The tickets of a queue, in one lane per key, and the order in which they get slots.
//!
//! The keys take turns. Within a key, runs that want to continue go first, and then priority and
//! arrival decide. Invariant: the cost of an operation is logarithmic in the number of tickets,
//! however many of them are blocked, and linear in the number of workflows.
//!
//! A placeholder holds back the later tickets of its key, or of all keys if its own is unknown.
//! Invariant: no ticket waits for one whose workflow has no live process.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::model::ids::CoordinationId;
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::queue::{
    Member, PLACEHOLDER, QueueEntry, Stage, TicketId, TicketNumber,
};
use crate::protocol::include;

type Rank = (Reverse<(bool, i32)>, Timestamp, u64, TicketId);

/// Placeholders by workflow, oldest first. No set is empty.
#[derive(Clone, Debug, Default)]
struct Placeholders(BTreeMap<Text, BTreeSet<(Timestamp, TicketId)>>);

impl Placeholders {
    fn include(&mut self, id: &TicketId, Member { claim, .. }: &Member, is_added: bool) {
        include(
            self.0.entry(claim.workflow.clone()).or_default(),
            (claim.at, id.clone()),
            is_added,
        );
        self.0.retain(|_, all| !all.is_empty());
    }

    fn oldest(&self, unserved: &BTreeSet<Text>) -> Option<&(Timestamp, TicketId)> {
        let served = self.0.iter().filter(|it| !unserved.contains(it.0));
        served.filter_map(|(_, all)| all.first()).min()
    }
}

/// The tickets that can only be granted under the same conditions, whatever their keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class {
    pub(super) workflow: Text,
    pub(super) is_resumption: bool,
}

#[derive(Clone, Debug, Default)]
struct Lane {
    /// Lanes with lower turns go first.
    turn: u64,
    /// No set is empty.
    waiting: BTreeMap<Class, BTreeSet<Rank>>,
    /// The number of its tickets, and of those that count for `max_per_key`.
    tickets: usize,
    held: usize,
    /// The tickets that a later one may supersede.
    rivals: BTreeSet<TicketId>,
    /// The waiting tickets that join an open run, and the ticket that has last started.
    joiners: BTreeSet<Rank>,
    started: Option<TicketId>,
    /// The waiting tickets that have been told to join a run.
    joining: BTreeSet<TicketId>,
    placeholders: Placeholders,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Lanes {
    members: BTreeMap<TicketId, Member>,
    by_key: BTreeMap<Text, Lane>,
    /// The lanes that have a waiting ticket of each class and room for it, by turn.
    ready: BTreeMap<Class, BTreeMap<u64, Text>>,
    /// The debounced tickets, by the end of their delay.
    delayed: BTreeSet<(Timestamp, TicketId)>,
    /// The lanes whose next ticket can join the one that has started.
    joinable: BTreeSet<Text>,
    /// All placeholders, and those without a key.
    placeholders: Placeholders,
    keyless: Placeholders,
    /// The workflows that are known to have no live process.
    unserved: BTreeSet<Text>,
    /// The oldest placeholder without a key among the other workflows.
    barrier: Option<(Timestamp, TicketId)>,
    /// The key of the latest grant. It yields even to keys that have arrived since.
    served: Option<Text>,
    turns: u64,
    max_per_key: Option<usize>,
    pub(super) waiting: usize,
    /// The waiting tickets, by the time of their request.
    by_age: BTreeSet<(Timestamp, TicketId)>,
    pub(super) running: usize,
    /// The part of `running` of each workflow that has one.
    pub(super) running_by_workflow: BTreeMap<Text, usize>,
    /// The number of tickets with [`Member::is_rated`].
    pub(super) starting: usize,
}

fn rank(id: &TicketId, member: &Member) -> Rank {
    let claim = &member.claim;
    (Reverse((goes_first(member), claim.priority)), claim.at, member.arrival, id.clone())
}

/// Whether its run has begun to work, or to forward its messages.
fn goes_first(member: &Member) -> bool {
    member.claim.is_resumption || is_joining(member)
}

fn is_joining(member: &Member) -> bool {
    member.claim.joins() && (member.successor.is_some() || member.claim.host.is_some())
}

fn is_first((Reverse((goes_first, _)), ..): &Rank) -> bool {
    *goes_first
}

pub(super) fn is_placeholder(id: &TicketId, member: &Member) -> bool {
    id.1 == PLACEHOLDER && member.stage == Stage::Requested
}

fn class(member: &Member) -> Class {
    Class { workflow: member.claim.workflow.clone(), is_resumption: member.claim.is_resumption }
}

impl Lane {
    fn include(&mut self, class: Class, rank: Rank, is_included: bool) {
        if is_included {
            self.waiting.entry(class).or_default().insert(rank);
        } else if self.waiting.get_mut(&class).is_some_and(|it| it.remove(&rank) && it.is_empty()) {
            self.waiting.remove(&class);
        }
    }
}

fn delay_end(member: &Member) -> Option<Timestamp> {
    let (succession, at) = (member.claim.succession?, member.delay_start());
    let longest = succession.debounce_max.unwrap_or(i64::MAX);
    let latest = member.first_at.unwrap_or(at).0.saturating_add(longest);
    Some(Timestamp(at.0.saturating_add(succession.debounce?).min(latest)))
}

impl Lanes {
    pub(super) fn members(&self) -> &BTreeMap<TicketId, Member> {
        &self.members
    }

    pub(super) fn rivals(&self, key: &str) -> Vec<TicketId> {
        self.by_key.get(key).map_or_else(Vec::new, |lane| lane.rivals.iter().cloned().collect())
    }

    pub(super) fn joining(&self, key: &str) -> Vec<TicketId> {
        self.by_key.get(key).map_or_else(Vec::new, |lane| lane.joining.iter().cloned().collect())
    }

    pub(super) fn set(&mut self, id: &TicketId, member: Option<Member>) {
        let old = self.members.remove(id);
        if let Some(old) = &old {
            self.index(id, old, false);
        }
        if let Some(member) = member {
            self.index(id, &member, true);
            self.members.insert(id.clone(), member);
        } else if let Some(key) = old.map(|old| old.claim.key)
            && self.by_key.get(&key).is_some_and(|lane| lane.tickets == 0)
        {
            self.by_key.remove(&key);
        }
    }

    fn index(&mut self, id: &TicketId, member: &Member, is_added: bool) {
        let count = |total: &mut usize, applies: bool| {
            *total = if is_added {
                *total + usize::from(applies)
            } else {
                *total - usize::from(applies)
            };
        };
        if is_placeholder(id, member) {
            self.placeholders.include(id, member, is_added);
            if member.claim.key.is_empty() {
                return self.keyless.include(id, member, is_added);
            }
            return self.update(&member.claim.key, |lane| {
                count(&mut lane.tickets, true);
                lane.placeholders.include(id, member, is_added);
            });
        }
        let joins = member.claim.joins();
        let is_waiting = member.stage == Stage::Requested && (member.successor.is_none() || joins);
        count(&mut self.waiting, is_waiting);
        if matches!(member.stage, Stage::Granted | Stage::Started) {
            count(&mut self.running, true);
            count(self.running_by_workflow.entry(member.claim.workflow.clone()).or_default(), true);
            self.running_by_workflow.retain(|_, running| *running > 0);
        }
        count(&mut self.starting, member.is_rated);
        let waits = is_added && is_waiting;
        include(&mut self.by_age, (member.claim.at, id.clone()), waits);
        let delay_end = delay_end(member);
        if let Some(at) = delay_end {
            include(&mut self.delayed, (at, id.clone()), waits);
        }
        let is_ready = waits && delay_end.is_none() && !self.is_held_back(id, member);
        self.update(&member.claim.key, |lane| {
            count(&mut lane.tickets, true);
            count(&mut lane.held, member.stage != Stage::Requested && !member.claim.is_resumption);
            lane.include(class(member), rank(id, member), is_ready);
            if member.stage == Stage::Started {
                lane.started = is_added.then(|| id.clone());
            }
            if joins {
                let has_host = member.claim.host.is_some();
                include(&mut lane.joiners, rank(id, member), is_ready && !has_host);
                include(&mut lane.joining, id.clone(), waits && is_joining(member));
            } else if member.claim.succession.is_some() {
                include(&mut lane.rivals, id.clone(), is_added && member.successor.is_none());
            }
        });
    }

    /// A ticket that can join the open run of its key now, and that run.
    pub(super) fn next_to_join(&self) -> Option<(TicketId, CoordinationId)> {
        let lane = self.by_key.get(self.joinable.first()?)?;
        let (.., id) = lane.joiners.first()?;
        Some((id.clone(), lane.started.as_ref()?.0.clone()))
    }

    /// Whether a new ticket of this key may have to wait for a placeholder.
    pub(super) fn has_placeholder_for(&self, key: &str) -> bool {
        !self.keyless.0.is_empty()
            || self.by_key.get(key).is_some_and(|lane| !lane.placeholders.0.is_empty())
    }

    fn is_held_back(&self, id: &TicketId, member: &Member) -> bool {
        let claim = &member.claim;
        let is_later = self.barrier.as_ref().is_some_and(|it| (it.0, &it.1) < (claim.at, id));
        is_later && !claim.key.is_empty() && !goes_first(member)
    }

    /// Applies the changes of placeholders and of unserved workflows. It must precede grants.
    pub(super) fn move_barrier(&mut self) {
        let new = self.keyless.oldest(&self.unserved).cloned();
        let passed = match (std::mem::replace(&mut self.barrier, new.clone()), new) {
            (Some(old), Some(new)) => self.by_age.range((&old).min(&new)..(&old).max(&new)),
            (Some(only), None) | (None, Some(only)) => self.by_age.range(only..),
            (None, None) => return,
        };
        for id in passed.map(|(_, id)| id.clone()).collect::<Vec<_>>() {
            self.set(&id, self.members.get(&id).cloned());
        }
    }

    /// The oldest placeholders, up to this number for each workflow.
    pub(super) fn placeholders(&self, most: usize) -> impl Iterator<Item = &TicketId> {
        self.placeholders.0.values().flat_map(move |all| all.iter().take(most)).map(|(_, id)| id)
    }

    /// Whether a run has a ticket with a key.
    pub(super) fn has_key_of(&self, run: &CoordinationId) -> bool {
        let mut own = self.members.range((run.clone(), 0)..=(run.clone(), TicketNumber::MAX));
        own.any(|(_, it)| !it.claim.key.is_empty())
    }

    pub(super) fn unserved(&self) -> &BTreeSet<Text> {
        &self.unserved
    }

    /// Notes which of the workflows that could hold others back have a live process.
    pub(super) fn set_served(&mut self, is_served: impl Fn(&str) -> bool) {
        let workflows = self.ready.keys().map(|it| &it.workflow).chain(self.placeholders.0.keys());
        let unserved = workflows.filter(|it| !it.is_empty() && !is_served(it)).cloned().collect();
        if self.unserved != unserved {
            self.unserved = unserved;
            self.update_all();
        }
    }

    fn update_all(&mut self) {
        for key in self.by_key.keys().cloned().collect::<Vec<_>>() {
            self.update(&key, |_| {});
        }
    }

    fn update(&mut self, key: &Text, change: impl FnOnce(&mut Lane)) {
        self.turns += 1;
        let new = || Lane { turn: self.turns, ..Lane::default() };
        let lane = self.by_key.entry(key.clone()).or_insert_with(new);
        for class in lane.waiting.keys() {
            let is_last =
                |it: &mut BTreeMap<_, _>| it.remove(&lane.turn).is_some() && it.is_empty();
            if self.ready.get_mut(class).is_some_and(is_last) {
                self.ready.remove(class);
            }
        }
        change(lane);
        let has_room = key.is_empty() || self.max_per_key.is_none_or(|most| lane.held < most);
        // With one slot per key, a ticket keeps its place even if its workflow lacks capacity.
        let is_serial = !key.is_empty() && self.max_per_key == Some(1);
        let is_in_line =
            |it: &Class| is_serial && !it.is_resumption && !self.unserved.contains(&it.workflow);
        let line = lane.waiting.iter().filter(|(class, _)| is_in_line(class));
        let first = line.min_by_key(|(_, ranks)| ranks.first()).map(|(class, _)| class);
        let is_next = |it: &Class| has_room && (!is_in_line(it) || first == Some(it));
        let placeholder = lane.placeholders.oldest(&self.unserved);
        let is_ahead = |rank: &Rank| {
            let (_, at, _, id) = rank;
            is_first(rank) || placeholder.is_none_or(|it| (at, id) < (&it.0, &it.1))
        };
        for (class, ranks) in &lane.waiting {
            if class.is_resumption || (is_next(class) && ranks.first().is_some_and(is_ahead)) {
                self.ready.entry(class.clone()).or_default().insert(lane.turn, key.clone());
            }
        }
        let can_join = lane.joiners.first().is_some_and(|it| !is_first(it) && is_ahead(it));
        include(&mut self.joinable, key.clone(), can_join && lane.started.is_some());
    }

    pub(super) fn set_max_per_key(&mut self, limit: Option<usize>) {
        if std::mem::replace(&mut self.max_per_key, limit) != limit {
            self.update_all();
        }
    }

    /// Notes that a key has had its turn, and sends the previous one to the back.
    pub(super) fn serve(&mut self, key: Text) {
        if let Some(previous) = self.served.replace(key).filter(|it| self.by_key.contains_key(it)) {
            let turn = self.turns + 1;
            self.update(&previous, |lane| lane.turn = turn);
        }
    }

    pub(super) fn waiting_since(&self) -> Option<Timestamp> {
        self.by_age.first().map(|(at, _)| *at)
    }

    pub(super) fn next_delay_end(&self) -> Option<Timestamp> {
        self.delayed.first().map(|(at, _)| *at)
    }

    pub(super) fn end_delays(&mut self, time: Timestamp) {
        while self.next_delay_end().is_some_and(|at| at <= time)
            && let Some((_, id)) = self.delayed.pop_first()
        {
            let member = &self.members[&id];
            let (key, class, rank) = (member.claim.key.clone(), class(member), rank(&id, member));
            self.update(&key, |lane| lane.include(class, rank, true));
        }
    }

    /// The classes that have a ticket whose key has room.
    pub(super) fn ready_classes(&self) -> impl Iterator<Item = &Class> {
        self.ready.keys()
    }

    /// The ticket that is next among the classes that `may_go`.
    pub(super) fn next(&self, may_go: impl Fn(&Class) -> bool) -> Option<&TicketId> {
        let open: Vec<_> = self.ready.iter().filter(|(class, _)| may_go(class)).collect();
        let first = open.iter().flat_map(|(_, lanes)| lanes.iter().take(2));
        let (turn, key) =
            first.min_by_key(|(turn, key)| (self.served.as_ref() == Some(key), *turn))?;
        let classes = open.iter().filter(|(_, lanes)| lanes.contains_key(turn));
        let lane = self.by_key.get(key)?;
        classes.filter_map(|(class, _)| lane.waiting.get(class)?.first()).min().map(|(.., id)| id)
    }

    /// The number of grants up to a run's first, if no limit holds a key or a workflow back.
    pub(super) fn position(&self, run: &CoordinationId) -> Option<usize> {
        let order = |key: &Text, lane: &Lane| (self.served.as_ref() == Some(key), lane.turn);
        let tickets = self.members.range((run.clone(), 0)..=(run.clone(), TicketNumber::MAX));
        let positions = tickets.filter_map(|(id, member)| {
            let own = self.by_key.get(&member.claim.key)?;
            let place = own.waiting.get(&class(member))?.get(&rank(id, member))?;
            let rounds = own.waiting.values().flat_map(|all| all.range::<Rank, _>(..place)).count();
            let turn = order(&member.claim.key, own);
            let grants = self.by_key.iter().map(|(key, lane)| {
                let waiting: usize = lane.waiting.values().map(BTreeSet::len).sum();
                waiting.min(rounds + usize::from(order(key, lane) <= turn))
            });
            Some(grants.sum::<usize>())
        });
        positions.min()
    }

    /// The entries that rebuild the tickets, and the order of their lanes.
    pub(super) fn snapshot(&self) -> impl Iterator<Item = QueueEntry> {
        let mut members: Vec<_> = self.members.iter().collect();
        members.sort_by_cached_key(|(_, it)| self.by_key.get(&it.claim.key).map(|lane| lane.turn));
        let members =
            members.into_iter().map(|(id, it)| QueueEntry::Member(id.clone(), Some(it.clone())));
        members.chain(self.served.clone().map(QueueEntry::Served))
    }
}
