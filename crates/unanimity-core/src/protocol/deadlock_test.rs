//! Tests cycle detection in handwritten and random graphs.

use super::*;
use crate::model::lock::LockMode;

fn name(text: &str) -> RequesterId {
    RequesterId::new(text).unwrap()
}

fn resource(text: &str) -> ResourceId {
    ResourceId::new(text).unwrap()
}

/// Each `holder<waiter` describes one resource. `ages` lists the names from oldest to youngest, and
/// a name with `!` is protected.
fn graph(waits: &str, ages: &str) -> WaitGraph {
    let standing = |requester: &str| {
        let place = ages.split_whitespace().position(|word| word.trim_matches('!') == requester);
        let is_protected = ages.split_whitespace().any(|word| word == format!("{requester}!"));
        (Timestamp(i64::try_from(place.expect("has an age")).unwrap()), is_protected)
    };
    let claim = |requester: &str| {
        let (working_since, is_protected) = standing(requester);
        let mode = LockMode::Exclusive;
        Claim { requester: name(requester), mode, working_since, is_protected }
    };
    let mut graph = WaitGraph::default();
    for (number, queue) in waits.split_whitespace().enumerate() {
        let claims: Vec<Claim> = queue.split('<').map(claim).collect();
        graph.add_resource(&resource(&format!("r{number}")), &claims);
    }
    graph
}

fn shown(cycle: &Cycle) -> String {
    let members: Vec<&str> = cycle.members.iter().map(RequesterId::as_str).collect();
    let victim = cycle.victim().map_or("nobody", |victim| victim.as_str());
    format!("{} at {}: {victim}", members.join(">"), cycle.resource)
}

fn resolved(waits: &str, ages: &str) -> Vec<String> {
    graph(waits, ages).resolve().iter().map(shown).collect()
}

impl WaitGraph {
    /// Maps each waiting requester to the requesters that it waits for.
    pub(in crate::protocol) fn edges(&self) -> BTreeMap<RequesterId, Vec<RequesterId>> {
        let flat = |waits: &BTreeMap<ResourceId, BTreeSet<RequesterId>>| {
            let targets: BTreeSet<_> = waits.values().flatten().cloned().collect();
            targets.into_iter().collect()
        };
        self.waits.iter().map(|(waiter, waits)| (waiter.clone(), flat(waits))).collect()
    }
}

#[test]
fn without_a_cycle_there_is_no_victim() {
    let graph = graph("a<b<c b<d", "a b c d");
    assert!(graph.resolve().is_empty());
}

#[test]
fn the_youngest_is_the_victim() {
    let graph = graph("a<b b<c c<a", "a c b");
    assert_eq!(shown(&graph.clone().resolve()[0]), "b>a>c at r0: b");
    let deadlock = graph.resolve().remove(0).deadlock(Timestamp(5)).expect("a victim");
    assert_eq!((deadlock.victim.as_str(), deadlock.detected_at), ("b", Timestamp(5)));
}

#[test]
fn of_equal_age_the_greater_name_is_the_victim() {
    let mut same = graph("a<b b<a", "a b");
    same.priorities.values_mut().for_each(|priority| priority.working_since = Timestamp(1));
    assert_eq!(shown(&same.resolve()[0]), "b>a at r0: b");
}

#[test]
fn a_protected_requester_is_never_the_victim() {
    assert_eq!(resolved("a<b b<a", "a b!"), ["a>b at r1: a"]);
    assert_eq!(resolved("a<b b<a", "a! b!"), ["a>b at r1: nobody"]);
}

#[test]
fn a_longer_cycle_with_an_unprotected_member_is_preferred() {
    let graph = graph("a<b b<a b<c c<a", "a! b! c");
    let cycles: Vec<String> = graph.resolve().iter().map(shown).collect();
    assert_eq!(cycles, ["c>b>a at r2: c", "a>b at r1: nobody"]);
}

#[test]
fn a_queue_position_counts_as_a_wait() {
    // b waits behind a at r0, and c behind both; b waits for c at r1.
    assert_eq!(resolved("a<b<c c<b", "a b c"), ["c>b at r0: c"]);
}

#[test]
fn one_victim_breaks_both_cycles_that_share_it() {
    assert_eq!(resolved("a<c c<a b<c c<b", "a b c").len(), 2, "c waits twice, so twice refused");
    assert_eq!(resolved("a<b<c c<a c<b", "a b c").len(), 1, "c waits once for both");
}

#[test]
fn the_graph_has_the_edges_of_all_resources() {
    let edges = graph("a<b<c d<c", "a b c d").edges();
    assert_eq!(edges[&name("c")], ["a", "b", "d"].map(name));
    assert_eq!(edges.len(), 2);
}

/// `SplitMix64`, as in `retry.rs`.
fn mix(seed: &mut u64) -> u64 {
    *seed = seed.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let mut mixed = (*seed ^ (*seed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

/// Whether a cycle remains. Repeatedly removes requesters that are not waiting, which is
/// deliberately a different algorithm from the one under test.
fn has_circle(edges: &BTreeMap<RequesterId, Vec<RequesterId>>) -> bool {
    let mut waiting: BTreeSet<&RequesterId> = edges.keys().collect();
    loop {
        let is_free =
            |name: &&&RequesterId| !edges[**name].iter().any(|target| waiting.contains(target));
        let Some(free) = waiting.iter().find(is_free).copied() else { return !waiting.is_empty() };
        waiting.remove(free);
    }
}

#[test]
fn in_random_graphs_every_victim_is_on_a_cycle_and_no_cycle_remains() {
    let mut with_circles = 0;
    for seed in 0..500_u64 {
        let mut state = seed;
        let mut graph = WaitGraph::default();
        for number in 0..4 + mix(&mut state) % 8 {
            let queue: Vec<Claim> = (0..2 + mix(&mut state) % 2)
                .map(|_| {
                    let requester = mix(&mut state) % 10;
                    Claim {
                        requester: name(&format!("q{requester}")),
                        mode: LockMode::Exclusive,
                        working_since: Timestamp(i64::try_from(requester % 4).unwrap()),
                        is_protected: requester == 3,
                    }
                })
                .collect();
            graph.add_resource(&resource(&format!("r{number}")), &queue);
        }
        let (mut left, cycles) = (graph.clone(), graph.clone().resolve());
        assert_eq!(has_circle(&graph.edges()), !cycles.is_empty(), "seed {seed}");
        with_circles += usize::from(!cycles.is_empty());
        for cycle in &cycles {
            let victim = cycle.victim().expect("only one is protected, and no circle is of one");
            assert_ne!(victim.as_str(), "q3", "seed {seed}");
            for (at, member) in cycle.members.iter().enumerate() {
                let next = &cycle.members[(at + 1) % cycle.members.len()];
                assert!(left.edges()[member].contains(next), "seed {seed}: {cycle:?}");
                let age = |who: &RequesterId| (left.priorities[who].working_since, who.clone());
                let is_younger = age(member) > age(victim) && member.as_str() != "q3";
                assert!(!is_younger, "seed {seed}: {member} is younger than {victim}");
            }
            left.remove_wait(victim, &cycle.resource);
        }
        assert!(!has_circle(&left.edges()), "seed {seed}: a circle is left");
    }
    assert!(with_circles > 100, "only {with_circles} of the graphs had circles");
}

/// Counts the waits that are read for a chain of `length`, optionally closed into a cycle.
fn reads_of_a_chain(length: usize, is_closed: bool) -> usize {
    let claim = |number: usize| Claim {
        requester: name(&format!("q{number}")),
        mode: LockMode::Exclusive,
        working_since: Timestamp(i64::try_from(number).unwrap()),
        is_protected: false,
    };
    let mut graph = WaitGraph::default();
    for number in 0..length - usize::from(!is_closed) {
        let claims = [claim((number + 1) % length), claim(number)];
        graph.add_resource(&resource(&format!("r{number}")), &claims);
    }
    let (cycles, reads) = graph.resolve_and_count();
    assert_eq!(cycles.len(), usize::from(is_closed));
    reads
}

fn assert_search_is_linear(length: usize) {
    for is_closed in [false, true] {
        let reads = reads_of_a_chain(length, is_closed);
        assert!(reads <= 5 * length, "{reads} waits are read for {length}, {is_closed}");
        // Pruning and searching each read the whole cycle. Uncounted reads would evade the limit.
        assert!(!is_closed || reads >= 2 * length, "only {reads} reads are counted for {length}");
    }
}

#[test]
fn the_search_grows_with_the_number_of_waits() {
    assert_search_is_linear(100);
    assert_search_is_linear(1_000);
}

mod long {
    #[test]
    fn the_search_is_still_linear_with_ten_thousand_waits() {
        super::assert_search_is_linear(10_000);
    }
}
