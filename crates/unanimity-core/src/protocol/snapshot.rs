//! Detects deadlocks in a snapshot of many queues. The cost depends only on the number of
//! requesters that could be part of a deadlock.
//!
//! A requester in a single queue waits for those ahead of it and blocks those behind it. It can
//! connect other members of a cycle but cannot complete one: every cycle has members that wait in
//! one queue while blocking others in another. Among ten thousand waiters for one lock there is
//! usually no such member, so there is nothing to search.
//!
//! Invariants: a snapshot has a cycle if and only if the retained part has one. A requester that
//! only connects others is chosen as the victim only if no other can be.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::claim::{Claim, first_blockers_of};
use super::deadlock::{Cycle, WaitGraph, blockers_per_waiter};
use crate::model::lock::{LockMode, RequesterId, ResourceId};

/// The number of connecting requesters to keep per mode, at each end of a run of them. Any one of
/// them would do, but a second is needed in case the first is itself a member.
const CONNECTORS_MAX: usize = 2;

/// The ordered queue of each resource.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    queues: BTreeMap<ResourceId, ClaimQueue>,
}

#[derive(Clone, Debug, Default)]
struct ClaimQueue {
    claims: Vec<Claim>,
    /// The number of granted claims, which come first.
    granted: usize,
    /// The index of each waiting claim.
    waiting: HashMap<(RequesterId, LockMode), usize>,
}

/// What is known so far about one requester.
#[derive(Default)]
struct Involvement {
    waits: bool,
    is_waited_for: bool,
    is_suspect: bool,
}

impl Snapshot {
    /// Appends the next claim on a resource. Granted claims must come first. A wait that repeats an
    /// earlier one is merged into it, because the two are granted together.
    pub fn add(&mut self, resource: &ResourceId, claim: Claim, waits: bool) {
        if !self.queues.contains_key(resource) {
            self.queues.insert(resource.clone(), ClaimQueue::default());
        }
        let Some(queue) = self.queues.get_mut(resource) else { return };
        if waits {
            let key = (claim.requester.clone(), claim.mode);
            let index = *queue.waiting.entry(key).or_insert(queue.claims.len());
            if let Some(first) = queue.claims.get_mut(index) {
                first.working_since = first.working_since.min(claim.working_since);
                first.is_protected |= claim.is_protected;
                return;
            }
        }
        queue.granted += usize::from(!waits);
        queue.claims.push(claim);
    }

    /// All cycles, with their victims.
    pub fn cycles(&self) -> Vec<Cycle> {
        let suspects = self.suspects();
        if suspects.is_empty() {
            return Vec::new();
        }
        let cycles = self.graph(&suspects, true).resolve();
        if cycles.iter().all(|cycle| cycle.has_victim) {
            return cycles;
        }
        self.graph(&suspects, false).resolve()
    }

    /// The wait-for graph, which maps each waiting requester to its first blockers.
    pub fn edges(&self) -> BTreeMap<RequesterId, Vec<RequesterId>> {
        let mut edges: BTreeMap<RequesterId, BTreeSet<RequesterId>> = BTreeMap::new();
        let waiters = self.queues.values().map(|queue| queue.claims.len() - queue.granted).sum();
        let blockers_max = blockers_per_waiter(waiters);
        for ClaimQueue { claims, .. } in self.queues.values() {
            let mut own: HashMap<&RequesterId, Vec<usize>> = HashMap::new();
            for (at, claim) in claims.iter().enumerate() {
                let own = own.entry(&claim.requester).or_default();
                let blockers = first_blockers_of(claims, at, own, blockers_max);
                if !blockers.is_empty() {
                    let names = blockers.into_iter().map(|at| claims[at].requester.clone());
                    edges.entry(claim.requester.clone()).or_default().extend(names);
                }
                own.push(at);
            }
        }
        let listed = |(name, blockers): (_, BTreeSet<_>)| (name, blockers.into_iter().collect());
        edges.into_iter().map(listed).collect()
    }

    /// The requesters that wait in one queue while blocking others in another.
    fn suspects(&self) -> BTreeSet<&RequesterId> {
        let mut involvements: HashMap<&RequesterId, Involvement> = HashMap::new();
        for queue in self.queues.values() {
            // Iterate backward, so that the waiters behind each claim are known. Two per mode are
            // enough, because only one of them can belong to the claim's own requester.
            let mut behind: [Vec<&RequesterId>; LockMode::ALL.len()] = Default::default();
            for (at, claim) in queue.claims.iter().enumerate().rev() {
                let waits = at >= queue.granted;
                let waiters = LockMode::ALL.into_iter().zip(&behind);
                let mut in_conflict =
                    waiters.filter(|(mode, _)| !mode.is_compatible_with(claim.mode));
                let is_waited_for = in_conflict
                    .any(|(_, names)| names.iter().any(|name| **name != claim.requester));
                let names = &mut behind[claim.mode as usize];
                if waits && names.len() < CONNECTORS_MAX && !names.contains(&&claim.requester) {
                    names.push(&claim.requester);
                }
                if waits || is_waited_for {
                    let known = involvements.entry(&claim.requester).or_default();
                    known.is_suspect |=
                        waits && known.is_waited_for || is_waited_for && known.waits;
                    known.waits |= waits;
                    known.is_waited_for |= is_waited_for;
                }
            }
        }
        involvements
            .into_iter()
            .filter(|(_, involvements)| involvements.is_suspect)
            .map(|(name, _)| name)
            .collect()
    }

    fn graph(&self, suspects: &BTreeSet<&RequesterId>, protects_others: bool) -> WaitGraph {
        let mut graph = WaitGraph::default();
        for (resource, queue) in &self.queues {
            let kept = queue.kept(suspects).into_iter().map(|at| {
                let claim = queue.claims[at].clone();
                let is_spared = protects_others && !suspects.contains(&claim.requester);
                Claim { is_protected: claim.is_protected || is_spared, ..claim }
            });
            graph.add_resource(resource, &kept.collect::<Vec<_>>());
        }
        graph
    }
}

impl ClaimQueue {
    /// The claims of the suspects, plus enough claims between them to keep them connected.
    fn kept(&self, suspects: &BTreeSet<&RequesterId>) -> Vec<usize> {
        let is_suspect = |at: &usize| suspects.contains(&self.claims[*at].requester);
        let own: Vec<usize> = (0..self.claims.len()).filter(is_suspect).collect();
        let mut kept = own.clone();
        for pair in own.windows(2) {
            let between = pair[0] + 1..pair[1];
            self.keep_connectors(between.clone(), &mut kept);
            self.keep_connectors(between.rev(), &mut kept);
        }
        kept.sort_unstable();
        kept.dedup();
        kept
    }

    /// Keeps the first waiters in each mode that belong to distinct requesters.
    fn keep_connectors(&self, indexes: impl Iterator<Item = usize>, kept: &mut Vec<usize>) {
        let mut found: [Vec<usize>; LockMode::ALL.len()] = Default::default();
        for at in indexes.filter(|at| *at >= self.granted) {
            let claim = &self.claims[at];
            let same = &mut found[claim.mode as usize];
            let is_new = same.iter().all(|other| self.claims[*other].requester != claim.requester);
            if same.len() < CONNECTORS_MAX && is_new {
                same.push(at);
            }
        }
        kept.extend(found.into_iter().flatten());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::time::Timestamp;

    fn claim(requester: u64, mode: LockMode) -> Claim {
        Claim {
            requester: RequesterId::new(&format!("q{requester:05}")).unwrap(),
            mode,
            working_since: Timestamp(i64::try_from(requester % 7).unwrap()),
            is_protected: false,
        }
    }

    fn resource(number: u64) -> ResourceId {
        ResourceId::new(&format!("r{number}")).unwrap()
    }

    /// `SplitMix64`, as `retry.rs` uses it.
    fn mix(seed: &mut u64) -> u64 {
        *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = (*seed ^ (*seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    #[test]
    fn in_a_long_queue_only_requesters_that_block_others_are_searched() {
        let mut snapshot = Snapshot::default();
        let (hot, store, other) = (resource(0), resource(1), resource(2));
        snapshot.add(&hot, claim(0, LockMode::Exclusive), false);
        for number in 0..10_000 {
            snapshot.add(&store, claim(number, LockMode::IntentExclusive), false);
        }
        for number in 1..10_000 {
            snapshot.add(&hot, claim(number, LockMode::Exclusive), true);
        }
        assert!(snapshot.suspects().is_empty() && snapshot.cycles().is_empty());
        // The holder waits for a lock of the last waiter in its queue.
        snapshot.add(&other, claim(9_999, LockMode::Exclusive), false);
        snapshot.add(&other, claim(0, LockMode::Exclusive), true);
        let names = snapshot.suspects().into_iter().map(RequesterId::as_str).collect::<Vec<_>>();
        assert_eq!(names, ["q00000", "q09999"]);
        let kept: usize =
            snapshot.queues.values().map(|queue| queue.kept(&snapshot.suspects()).len()).sum();
        assert!(kept <= 10, "{kept}");
        let victims: Vec<String> = snapshot
            .cycles()
            .iter()
            .filter_map(|cycle| cycle.victim().map(ToString::to_string))
            .collect();
        assert_eq!(victims, ["q09999"], "nobody who only stands between the two");
    }

    mod long {
        use super::*;

        #[test]
        fn in_random_snapshots_a_cycle_is_found_where_an_exhaustive_search_finds_one() {
            let (mut with, mut without) = (0, 0);
            for seed in 0..3_000_u64 {
                let mut state = seed;
                let (mut snapshot, mut whole) = (Snapshot::default(), WaitGraph::default());
                for number in 0..2 + mix(&mut state) % 3 {
                    let mut claims: Vec<Claim> = Vec::new();
                    for _ in 0..2 + mix(&mut state) % 7 {
                        let mode = LockMode::ALL[usize::try_from(mix(&mut state) % 4).unwrap()];
                        let asker = claim(mix(&mut state) % 9, mode);
                        // One claim for each requester and queue, because an upgrade does not go to
                        // the end.
                        if claims.iter().all(|other| other.requester != asker.requester) {
                            claims.push(asker);
                        }
                    }
                    let is_free = |at: usize| crate::protocol::claim::is_granted(&claims, at);
                    let (granted, waiting): (Vec<_>, Vec<_>) =
                        (0..claims.len()).partition(|at| is_free(*at));
                    for (at, waits) in granted
                        .iter()
                        .map(|at| (at, false))
                        .chain(waiting.iter().map(|at| (at, true)))
                    {
                        snapshot.add(&resource(number), claims[*at].clone(), waits);
                    }
                    let ordered: Vec<Claim> =
                        granted.iter().chain(&waiting).map(|at| claims[*at].clone()).collect();
                    whole.add_resource(&resource(number), &ordered);
                }
                assert_eq!(snapshot.edges(), whole.edges(), "seed {seed}");
                let is_found = !snapshot.cycles().is_empty();
                assert_eq!(is_found, !whole.resolve().is_empty(), "seed {seed}: {snapshot:?}");
                *(if is_found { &mut with } else { &mut without }) += 1;
            }
            assert!(with > 300 && without > 300, "{with} {without}");
        }
    }
}
