//! The tickets of a queue, in one lane per key, and the order in which they get slots.
//!
//! Runs that want to continue go first. Then the keys take turns, and priority and arrival order
//! the tickets of one key. Invariant: the cost of an operation is logarithmic in the number of
//! tickets, however many of them are blocked.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::model::queue::{Member, QueueEntry, Stage, TicketId};
use crate::model::time::Timestamp;
use crate::model::value::Text;

type Rank = (Reverse<i32>, Timestamp, u64, TicketId);

#[derive(Clone, Debug, Default)]
struct Lane {
    /// Lanes with lower turns go first.
    turn: u64,
    waiting: BTreeSet<Rank>,
    /// The number of its tickets, and of those that count for `max_per_key`.
    tickets: usize,
    held: usize,
    /// The tickets that a later one may supersede.
    rivals: BTreeSet<TicketId>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Lanes {
    members: BTreeMap<TicketId, Member>,
    by_key: BTreeMap<Text, Lane>,
    /// The lanes that have a waiting ticket and room for it, by turn.
    ready: BTreeMap<u64, Text>,
    resuming: BTreeSet<Rank>,
    /// The debounced tickets, by the end of their delay.
    delayed: BTreeSet<(Timestamp, TicketId)>,
    /// The key of the latest grant. It yields even to keys that have arrived since.
    served: Option<Text>,
    turns: u64,
    max_per_key: Option<usize>,
    pub(super) waiting: usize,
    pub(super) running: usize,
    /// The number of tickets with [`Member::is_rated`].
    pub(super) starting: usize,
}

fn rank(id: &TicketId, member: &Member) -> Rank {
    (Reverse(member.claim.priority), member.claim.at, member.arrival, id.clone())
}

fn delay_end(member: &Member) -> Option<Timestamp> {
    let (succession, at) = (member.claim.succession?, member.claim.at);
    let longest = succession.debounce_max.unwrap_or(i64::MAX);
    let latest = member.first_at.unwrap_or(at).0.saturating_add(longest);
    Some(Timestamp(at.0.saturating_add(succession.debounce?).min(latest)))
}

fn include<T: Ord>(set: &mut BTreeSet<T>, item: T, is_included: bool) {
    if is_included {
        set.insert(item);
    } else {
        set.remove(&item);
    }
}

impl Lanes {
    pub(super) fn members(&self) -> &BTreeMap<TicketId, Member> {
        &self.members
    }

    pub(super) fn rivals(&self, key: &str) -> Vec<TicketId> {
        self.by_key.get(key).map_or_else(Vec::new, |lane| lane.rivals.iter().cloned().collect())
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
        let is_waiting = member.stage == Stage::Requested && member.successor.is_none();
        count(&mut self.waiting, is_waiting);
        count(&mut self.running, matches!(member.stage, Stage::Granted | Stage::Started));
        count(&mut self.starting, member.is_rated);
        let waits = is_added && is_waiting;
        if member.claim.is_resumption {
            return include(&mut self.resuming, rank(id, member), waits);
        }
        let delay_end = delay_end(member);
        if let Some(at) = delay_end {
            include(&mut self.delayed, (at, id.clone()), waits);
        }
        self.update(&member.claim.key, |lane| {
            count(&mut lane.tickets, true);
            count(&mut lane.held, member.stage != Stage::Requested);
            include(&mut lane.waiting, rank(id, member), waits && delay_end.is_none());
            if member.claim.succession.is_some() {
                include(&mut lane.rivals, id.clone(), is_added && member.successor.is_none());
            }
        });
    }

    fn update(&mut self, key: &Text, change: impl FnOnce(&mut Lane)) {
        self.turns += 1;
        let new = || Lane { turn: self.turns, ..Lane::default() };
        let lane = self.by_key.entry(key.clone()).or_insert_with(new);
        self.ready.remove(&lane.turn);
        change(lane);
        let has_room = key.is_empty() || self.max_per_key.is_none_or(|most| lane.held < most);
        if has_room && !lane.waiting.is_empty() {
            self.ready.insert(lane.turn, key.clone());
        }
    }

    pub(super) fn set_max_per_key(&mut self, limit: Option<usize>) {
        if std::mem::replace(&mut self.max_per_key, limit) != limit {
            for key in self.by_key.keys().cloned().collect::<Vec<_>>() {
                self.update(&key, |_| {});
            }
        }
    }

    /// Notes that a key has had its turn, and sends the previous one to the back.
    pub(super) fn serve(&mut self, key: Text) {
        if let Some(previous) = self.served.replace(key).filter(|it| self.by_key.contains_key(it)) {
            let turn = self.turns + 1;
            self.update(&previous, |lane| lane.turn = turn);
        }
    }

    pub(super) fn next_delay_end(&self) -> Option<Timestamp> {
        self.delayed.first().map(|(at, _)| *at)
    }

    pub(super) fn end_delays(&mut self, time: Timestamp) {
        while self.next_delay_end().is_some_and(|at| at <= time)
            && let Some((_, id)) = self.delayed.pop_first()
        {
            let member = &self.members[&id];
            let (key, rank) = (member.claim.key.clone(), rank(&id, member));
            self.update(&key, |lane| include(&mut lane.waiting, rank, true));
        }
    }

    pub(super) fn next_to_resume(&self) -> Option<&TicketId> {
        self.resuming.first().map(|(.., id)| id)
    }

    pub(super) fn next_to_start(&self) -> Option<&TicketId> {
        let other = self.ready.values().find(|key| self.served.as_ref() != Some(key));
        let lane = self.by_key.get(other.or_else(|| self.ready.values().next())?)?;
        lane.waiting.first().map(|(.., id)| id)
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
