//! Deadlock detection: finds a cycle of waits as soon as the request that completes it is queued.
//!
//! The search follows edges from the requester to those that wait for it. Usually there are none,
//! and it ends immediately. Otherwise it alternates with a search in the opposite direction that
//! has the same budget, so extending a chain of waits is cheap at either end.
//!
//! Invariant: only a new wait, or an upgrade that overtakes others, adds edges to the wait-for
//! graph. After each of these is handled, no cycle has an unprotected member.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::registry::Slot;
use super::{Effect, LockTable, Rule, State};
use crate::model::lock::{Deadlock, LockError, LockMode, RequesterId, WaitId};
use crate::model::time::Timestamp;
use crate::protocol::deadlock::{shortest_cycle, youngest};

/// The initial number of claims that a search in either direction may visit. The budget doubles
/// until one search completes.
const FIRST_CHECKS_MAX: usize = 64;

/// The position from which each queue has already been searched, per mode.
type Visited = BTreeMap<(Slot, LockMode), usize>;

impl LockTable {
    /// Breaks every deadlock that a new request has completed.
    pub(super) fn break_cycles(
        &mut self,
        now: Timestamp,
        requester: Slot,
        effects: &mut Vec<Effect>,
    ) {
        if !self.detects_deadlocks || !self.may_be_in_cycle(requester).0 {
            return;
        }
        while let Some(cycle) = self.cycle_through(requester) {
            if self.victim_key(cycle[0]).is_none() {
                self.record(Rule::DeadlockWithoutVictim, State::Waiting);
                return;
            }
            self.reject_victim(now, &cycle, effects);
        }
    }

    /// Whether the requester may be in a cycle, and the number of claims visited.
    fn may_be_in_cycle(&self, requester: Slot) -> (bool, usize) {
        let (mut checks_max, mut checks) = (FIRST_CHECKS_MAX, 0);
        loop {
            for search in [Self::finds_cycle_backward, Self::finds_cycle_forward] {
                let mut left = checks_max;
                let is_found = search(self, requester, &mut left);
                checks += checks_max - left;
                if let Some(is_found) = is_found {
                    return (is_found, checks);
                }
            }
            checks_max *= 2;
        }
    }

    /// Searches backward: whether the requester is among its own direct or indirect waiters.
    /// Returns `None` if the `checks` budget runs out.
    fn finds_cycle_backward(&self, requester: Slot, checks: &mut usize) -> Option<bool> {
        let mut visited = Visited::new();
        let (mut found, mut next) = (BTreeSet::new(), vec![requester]);
        while let Some(slot) = next.pop() {
            for waiter in self.waiters_for_within_budget(slot, requester, &mut visited, checks)? {
                if waiter == requester {
                    return Some(true);
                }
                if found.insert(waiter) {
                    next.push(waiter);
                }
            }
        }
        Some(false)
    }

    /// Searches forward: whether the requester is among its own direct or indirect blockers.
    /// Returns `None` if the `checks` budget runs out.
    fn finds_cycle_forward(&self, requester: Slot, checks: &mut usize) -> Option<bool> {
        let (mut found, mut next) = (BTreeSet::from([requester]), vec![requester]);
        while let Some(slot) = next.pop() {
            for (_, wait) in &self.requesters[slot].waiting {
                let Some((at, position)) = self.edge_of(*wait) else { continue };
                let queue = &self.queues[at];
                for other in queue.blockers(Some(slot), queue.waiters[position].mode, position) {
                    *checks = checks.checked_sub(1)?;
                    if other == requester {
                        return Some(true);
                    }
                    if found.insert(other) {
                        next.push(other);
                    }
                }
            }
        }
        Some(false)
    }

    /// Finds a cycle through the requester, starting with the victim. The cycle lacks a victim only
    /// if every cycle through the requester does.
    fn cycle_through(&self, requester: Slot) -> Option<Vec<Slot>> {
        let cycle = self.shortest_through(requester)?;
        if self.victim_key(cycle[0]).is_some() {
            return Some(cycle);
        }
        let mut others = self.all_waiters_for(requester);
        others.retain(|other| self.victim_key(*other).is_some());
        others.sort_by_key(|other| Reverse(self.victim_key(*other)));
        // This request completed every existing cycle, so each one contains its requester.
        Some(others.into_iter().find_map(|other| self.shortest_through(other)).unwrap_or(cycle))
    }

    fn shortest_through(&self, start: Slot) -> Option<Vec<Slot>> {
        let mut visited = Visited::new();
        let mut cycle =
            shortest_cycle(&start, |slot| self.waiters_for(*slot, start, &mut visited))?;
        cycle.reverse();
        let victim = youngest(&cycle, |slot| self.victim_key(*slot));
        cycle.rotate_left(victim.unwrap_or(0));
        Some(cycle)
    }

    /// All requesters that wait for this one, directly or indirectly.
    fn all_waiters_for(&self, start: Slot) -> Vec<Slot> {
        let mut visited = Visited::new();
        let (mut found, mut next) = (BTreeSet::from([start]), vec![start]);
        while let Some(slot) = next.pop() {
            let waiters = self.waiters_for(slot, start, &mut visited);
            next.extend(waiters.into_iter().filter(|waiter| found.insert(*waiter)));
        }
        found.into_iter().collect()
    }

    /// The requesters that wait for this one, excluding those that this search has already found.
    fn waiters_for(&self, slot: Slot, start: Slot, visited: &mut Visited) -> Vec<Slot> {
        let mut unlimited = usize::MAX;
        self.waiters_for_within_budget(slot, start, visited, &mut unlimited).unwrap_or_default()
    }

    /// Like [`Self::waiters_for`], but returns `None` if the `checks` budget runs out.
    fn waiters_for_within_budget(
        &self,
        slot: Slot,
        start: Slot,
        visited: &mut Visited,
        checks: &mut usize,
    ) -> Option<Vec<Slot>> {
        let requester = &self.requesters[slot];
        let held = requester.held.iter().filter_map(|(at, token)| {
            let queue = &self.queues[*at];
            Some((*at, queue.holders[queue.holder_at(*token)?].mode, 0))
        });
        let waiting = requester.waiting.iter().filter_map(|(_, wait)| {
            let (at, position) = self.position_of(*wait)?;
            Some((at, self.queues[at].waiters[position].mode, position + 1))
        });
        let mut found = Vec::new();
        for (at, mode, from) in held.chain(waiting) {
            let waiters = &self.queues[at].waiters;
            let until = visited.get(&(at, mode)).copied().unwrap_or(waiters.len());
            if from >= until {
                continue;
            }
            *checks = checks.checked_sub(until - from)?;
            for other in waiters.range(from..until) {
                let is_blocked = other.requester != slot && !other.mode.is_compatible_with(mode);
                if is_blocked && !other.is_left_out {
                    found.push(other.requester);
                }
            }
            // The start node's own waits were filtered out above, and other requesters must still
            // be able to find them.
            if slot != start {
                visited.insert((at, mode), from);
            }
        }
        Some(found)
    }

    /// Rejects the request with which the cycle's first member waits for the second.
    fn reject_victim(&mut self, now: Timestamp, cycle: &[Slot], effects: &mut Vec<Effect>) {
        let Some((at, wait)) = self.wait_between(cycle[0], cycle[1 % cycle.len()]) else {
            debug_assert!(false, "the first member of a cycle waits for the second");
            return;
        };
        let name = |slot: &Slot| self.requesters[*slot].name.clone();
        let deadlock = Deadlock {
            victim: name(&cycle[0]),
            cycle: cycle.iter().map(name).collect(),
            resource: self.queues[at].name.clone(),
            detected_at: now,
        };
        self.record(Rule::DeadlockVictim, State::Waiting);
        effects.push(Effect::Deadlock(deadlock.clone()));
        self.refuse(wait, LockError::Deadlock(Box::new(deadlock)), effects);
        self.grant_waiters(now, at, effects);
    }

    fn wait_between(&self, waiter: Slot, blocker: Slot) -> Option<(Slot, WaitId)> {
        let waits = self.requesters[waiter].waiting.iter();
        let mut placed = waits.filter_map(|(_, wait)| Some((*wait, self.edge_of(*wait)?)));
        let is_between = |at: Slot, position: usize| {
            let queue = &self.queues[at];
            let mode = queue.waiters[position].mode;
            queue.blockers(Some(waiter), mode, position).any(|other| other == blocker)
        };
        let found = placed.find(|(_, (at, position))| is_between(*at, *position));
        found.map(|(wait, (at, _))| (at, wait))
    }

    /// Like [`Self::position_of`], for a wait that is an edge of the graph.
    fn edge_of(&self, wait: WaitId) -> Option<(Slot, usize)> {
        self.position_of(wait).filter(|(at, place)| !self.queues[*at].waiters[*place].is_left_out)
    }

    /// The sort key for choosing victims, or `None` for a protected requester.
    fn victim_key(&self, slot: Slot) -> Option<(Timestamp, &RequesterId)> {
        let requester = &self.requesters[slot];
        (!requester.is_protected).then_some((requester.working_since, &requester.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::lock::ResourceId;
    use crate::protocol::lock_table::{AcquireRequest, Answer};

    /// Each of `count` requesters holds a lock, and then, in this order, waits for that of the next
    /// one. The number of claims that were read to look for cycles.
    fn checks_of_a_chain(count: usize, order: impl Iterator<Item = usize>) -> usize {
        let mut table = LockTable::new(count, 1);
        let mut checks = 0;
        let mut acquire = |table: &mut LockTable, number: usize, resource: usize| {
            let requester = RequesterId::new(&format!("q{number}")).unwrap();
            let request = AcquireRequest {
                resource: &ResourceId::new(&format!("r{resource}")).unwrap(),
                mode: LockMode::Exclusive,
                requester: &requester,
                timeout: None,
                lease: None,
                working_since: Timestamp(i64::try_from(number).unwrap()),
                is_protected: false,
                submission: None,
                owner: None,
            };
            let wait = WaitId(u64::try_from(number).unwrap());
            let mut effects = Vec::new();
            let answer = table.acquire(Timestamp(0), wait, &request, &mut effects);
            if let Some(slot) = table.requesters.find(requester.as_str()) {
                checks += table.may_be_in_cycle(slot).1;
            }
            (answer, effects)
        };
        for number in 0..count {
            assert!(matches!(acquire(&mut table, number, number).0, Answer::Granted(_)));
        }
        for number in order {
            assert_eq!(acquire(&mut table, number, number + 1), (Answer::Waits, Vec::new()));
        }
        let (_, effects) = acquire(&mut table, count - 1, 0);
        assert!(effects.iter().any(|effect| matches!(effect, Effect::Deadlock(_))), "no deadlock");
        checks
    }

    mod long {
        use super::*;

        #[test]
        fn a_chain_of_waits_costs_no_more_for_each_than_a_short_one() {
            let odd_first = |count| (0..count).step_by(2).chain((1..count).step_by(2));
            for length in [500, 5_000] {
                let orders: [Box<dyn Iterator<Item = usize>>; 3] = [
                    Box::new(0..length - 1),
                    Box::new((0..length - 1).rev()),
                    Box::new(odd_first(length - 1)),
                ];
                for (number, order) in orders.into_iter().enumerate() {
                    let checks = checks_of_a_chain(length, order);
                    assert!(checks < 200 * length, "order {number}: {checks} checks for {length}");
                }
            }
        }
    }
}
