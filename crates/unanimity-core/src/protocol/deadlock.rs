//! Finds cycles in the wait-for graph and chooses a victim for each.
//!
//! A lock manager that observes the start of every wait searches for a cycle through the new wait.
//! A manager that reads snapshots searches for all cycles. The victim is the youngest unprotected
//! member by `working_since`, and ties go to the greater name. A member is protected if it is
//! prepared or decided, and so cannot be rolled back. Only the victim's request is rejected, and
//! the victim releases its own locks. A cycle of protected members has no victim, and is only
//! reported.
//!
//! Invariants: the result is deterministic for a given graph. After [`WaitGraph::resolve`], every
//! cycle with an unprotected member is broken, and no wait outside a cycle has been rejected.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::claim::{Claim, blockers_of};
use crate::model::lock::{Deadlock, RequesterId, ResourceId};
use crate::model::time::Timestamp;

/// The maximum number of blockers reported per waiter.
const BLOCKERS_MAX: usize = 100;
/// The maximum number of blockers reported across all waiters, unless there are more waiters than
/// this.
const ALL_BLOCKERS_MAX: usize = 10_000;

/// The number of blockers to report per waiter, which is at least one. Reporting every blocker of
/// every waiter in a long queue would be too much to read or store.
pub fn blockers_per_waiter(waiters: usize) -> usize {
    (ALL_BLOCKERS_MAX / waiters.max(1)).clamp(1, BLOCKERS_MAX)
}

/// The wait-for graph: which requesters wait for which others, and on which resources.
#[derive(Clone, Debug, Default)]
pub struct WaitGraph {
    waits: BTreeMap<RequesterId, BTreeMap<ResourceId, BTreeSet<RequesterId>>>,
    priorities: BTreeMap<RequesterId, Priority>,
}

/// The properties used to choose a victim.
#[derive(Clone, Copy, Debug)]
struct Priority {
    working_since: Timestamp,
    is_protected: bool,
}

/// A cycle of waits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cycle {
    /// The requesters, starting with the victim. Each waits for the next, and the last for the
    /// first.
    pub members: Vec<RequesterId>,
    /// The resource that the first member is waiting for.
    pub resource: ResourceId,
    /// Whether the first member is a victim. If not, all members are protected.
    pub has_victim: bool,
}

impl Cycle {
    /// The requester whose request is rejected.
    pub fn victim(&self) -> Option<&RequesterId> {
        self.members.first().filter(|_| self.has_victim)
    }

    /// The deadlock report, or `None` if there is no victim.
    pub fn deadlock(self, detected_at: Timestamp) -> Option<Deadlock> {
        let victim = self.victim()?.clone();
        Some(Deadlock { victim, cycle: self.members, resource: self.resource, detected_at })
    }
}

impl WaitGraph {
    /// Adds the waits on one resource, given its ordered claims (see `claim.rs`).
    pub fn add_resource(&mut self, resource: &ResourceId, claims: &[Claim]) {
        for (index, claim) in claims.iter().enumerate() {
            self.add_priority(claim);
            let blockers = blockers_of(claims, index);
            if !blockers.is_empty() {
                let waits = self.waits.entry(claim.requester.clone()).or_default();
                let names = blockers.into_iter().map(|at| claims[at].requester.clone());
                waits.entry(resource.clone()).or_default().extend(names);
            }
        }
    }

    /// A requester takes the earliest `working_since` of its claims, and is protected if any of its
    /// claims is.
    fn add_priority(&mut self, claim: &Claim) {
        let Claim { working_since, is_protected, .. } = *claim;
        let priority = self
            .priorities
            .entry(claim.requester.clone())
            .or_insert(Priority { working_since, is_protected });
        priority.working_since = priority.working_since.min(working_since);
        priority.is_protected |= is_protected;
    }

    /// Finds all cycles. Each victim's wait is removed before the search continues.
    pub fn resolve(self) -> Vec<Cycle> {
        self.resolve_and_count().0
    }

    /// Like [`Self::resolve`], but also returns the number of edges visited.
    fn resolve_and_count(mut self) -> (Vec<Cycle>, usize) {
        let mut cycles = Vec::new();
        let mut knot = CycleCandidates::of(&self);
        let candidates: Vec<RequesterId> = self.unprotected().into_iter().cloned().collect();
        for candidate in candidates {
            // Candidates are sorted youngest first, so this one is the youngest in its cycle.
            while let Some(cycle) = self.shortest_in(&mut knot, &candidate) {
                self.remove_wait(&candidate, &cycle.resource);
                cycles.push(cycle);
            }
        }
        let mut reported = BTreeSet::new();
        for requester in self.waits.keys() {
            if reported.contains(requester) {
                continue;
            }
            if let Some(cycle) = self.shortest_in(&mut knot, requester) {
                reported.extend(cycle.members.iter().cloned());
                cycles.push(cycle);
            }
        }
        (cycles, knot.reads)
    }

    /// Finds a cycle through this requester, searching only the members of `knot`.
    fn shortest_in(&self, knot: &mut CycleCandidates, requester: &RequesterId) -> Option<Cycle> {
        if !knot.members.contains(requester) {
            return None;
        }
        let before = knot.reads;
        let cycle = self.shortest_among(requester, |other| {
            knot.reads += 1;
            knot.members.contains(other)
        });
        // Each victim shrinks the knot. Recompute it only once the searches have cost about as much
        // as recomputing does.
        knot.reads_since += knot.reads - before;
        if knot.reads_since > knot.members.len() {
            knot.prune(self);
        }
        cycle
    }

    fn remove_wait(&mut self, requester: &RequesterId, resource: &ResourceId) {
        if let Some(waits) = self.waits.get_mut(requester) {
            waits.remove(resource);
        }
    }

    fn shortest_among(
        &self,
        requester: &RequesterId,
        mut is_among: impl FnMut(&RequesterId) -> bool,
    ) -> Option<Cycle> {
        let next = |of: &&RequesterId| match self.waits.get(*of) {
            Some(waits) => waits.values().flatten().filter(|other| is_among(other)).collect(),
            None => Vec::new(),
        };
        // `next` borrows from the graph, so the search does not clone names.
        let start = self.waits.get_key_value(requester)?.0;
        let mut members = shortest_cycle(&start, next)?;
        let victim = youngest(&members, |member| self.victim_key(member));
        rotate_to(&mut members, victim);
        let second = members.get(1).unwrap_or(&members[0]);
        let waits = self.waits.get(members[0])?;
        let (resource, _) = waits.iter().find(|(_, blockers)| blockers.contains(*second))?;
        Some(Cycle {
            resource: resource.clone(),
            members: members.into_iter().cloned().collect(),
            has_victim: victim.is_some(),
        })
    }

    /// The possible victims, youngest first.
    fn unprotected(&self) -> Vec<&RequesterId> {
        let mut names: Vec<_> =
            self.waits.keys().filter(|name| self.victim_key(name).is_some()).collect();
        names.sort_by_key(|name| Reverse(self.victim_key(name)));
        names
    }

    /// The sort key for choosing victims, or `None` for a protected requester.
    fn victim_key<'a>(&self, name: &'a RequesterId) -> Option<(Timestamp, &'a RequesterId)> {
        let priority = self.priorities.get(name).filter(|priority| !priority.is_protected)?;
        Some((priority.working_since, name))
    }
}

/// The requesters that are on a cycle or on a path between two cycles. Empty for most graphs.
#[derive(Default)]
struct CycleCandidates {
    members: BTreeSet<RequesterId>,
    /// The number of edges visited in total, and since the last [`Self::prune`].
    reads: usize,
    reads_since: usize,
}

impl CycleCandidates {
    fn of(graph: &WaitGraph) -> Self {
        let members = graph.waits.keys().cloned().collect();
        let mut knot = Self { members, ..Self::default() };
        knot.prune(graph);
        knot
    }

    /// Repeatedly removes members that wait for no other member, then members that no other member
    /// waits for.
    fn prune(&mut self, graph: &WaitGraph) {
        let mut blockers: BTreeMap<&RequesterId, Vec<&RequesterId>> = BTreeMap::new();
        let mut waiters: BTreeMap<&RequesterId, Vec<&RequesterId>> = BTreeMap::new();
        for member in &self.members {
            let Some((name, waits)) = graph.waits.get_key_value(member) else { continue };
            let others: BTreeSet<&RequesterId> = waits.values().flatten().collect();
            self.reads += others.len();
            for other in others.into_iter().filter(|other| self.members.contains(*other)) {
                blockers.entry(name).or_default().push(other);
                waiters.entry(other).or_default().push(name);
            }
        }
        let mut left = std::mem::take(&mut self.members);
        prune_dead_ends(&mut left, &blockers, &waiters);
        prune_dead_ends(&mut left, &waiters, &blockers);
        (self.members, self.reads_since) = (left, 0);
    }
}

/// Removes members with no outgoing edges, then transitively those that led only to removed
/// members.
fn prune_dead_ends(
    members: &mut BTreeSet<RequesterId>,
    forward: &BTreeMap<&RequesterId, Vec<&RequesterId>>,
    backward: &BTreeMap<&RequesterId, Vec<&RequesterId>>,
) {
    let mut leads_to: BTreeMap<RequesterId, usize> = BTreeMap::new();
    for name in &*members {
        let ends = forward.get(name).into_iter().flatten();
        leads_to.insert(name.clone(), ends.filter(|end| members.contains(**end)).count());
    }
    let mut ended: Vec<RequesterId> =
        leads_to.iter().filter(|(_, count)| **count == 0).map(|(name, _)| name.clone()).collect();
    while let Some(name) = ended.pop() {
        members.remove(&name);
        for before in backward.get(&name).into_iter().flatten() {
            if let Some(count) = leads_to.get_mut(*before) {
                *count = count.saturating_sub(1);
                if *count == 0 && members.contains(*before) {
                    ended.push((*before).clone());
                }
            }
        }
    }
}

/// Finds the shortest cycle from `start` along `next`. Each node leads to the following one, and
/// the last to the first.
pub fn shortest_cycle<N: Ord + Clone>(
    start: &N,
    mut next: impl FnMut(&N) -> Vec<N>,
) -> Option<Vec<N>> {
    let mut reached_from: BTreeMap<N, N> = BTreeMap::new();
    let mut queue = VecDeque::from([start.clone()]);
    while let Some(node) = queue.pop_front() {
        for target in next(&node) {
            if target == *start {
                return Some(path_back(start, node, &reached_from));
            }
            if !reached_from.contains_key(&target) {
                reached_from.insert(target.clone(), node.clone());
                queue.push_back(target);
            }
        }
    }
    None
}

fn path_back<N: Ord + Clone>(start: &N, last: N, reached_from: &BTreeMap<N, N>) -> Vec<N> {
    let mut path = vec![last];
    while let Some(before) =
        path.last().filter(|node| *node != start).and_then(|node| reached_from.get(node))
    {
        path.push(before.clone());
    }
    path.reverse();
    path
}

/// The index of the victim: the member with the greatest `victim_key`, which is `None` for
/// protected members.
pub fn youngest<N, K: Ord>(members: &[N], victim_key: impl Fn(&N) -> Option<K>) -> Option<usize> {
    let ages =
        members.iter().enumerate().filter_map(|(at, member)| Some((victim_key(member)?, at)));
    ages.max().map(|(_, at)| at)
}

/// Rotates a cycle to start with the victim, or with the smallest member if there is no victim.
fn rotate_to<N: Ord>(members: &mut [N], victim: Option<usize>) {
    let least = || (0..members.len()).min_by_key(|at| &members[*at]).unwrap_or(0);
    let first = victim.unwrap_or_else(least);
    members.rotate_left(first);
}

#[cfg(test)]
#[path = "deadlock_test.rs"]
mod tests;
