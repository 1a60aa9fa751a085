//! When the leader of a cluster gives up its leadership, because the other nodes cannot call it.
//!
//! Raft only needs the leader's own calls, so such a leader would stay forever, although the other
//! nodes can neither propose nor read through it.
//!
//! Invariant: the leadership moves only from a node that no majority reaches, to one that a
//! majority does. So it cannot move again unless the network changes. The old leader cannot win it
//! back while it is unreachable, because it misses the new leader's entries.

use std::collections::{BTreeMap, BTreeSet};

/// Returns the majority that replaces `leader`, in ascending order, or `None` if it stays. The last
/// one becomes the leader, because a candidate votes only for one with a higher number.
///
/// `reached` has the nodes that have responded to each voter. Nothing is assumed about a voter
/// without an entry, which may be down.
pub fn successors(
    leader: u64,
    voters: &BTreeSet<u64>,
    reached: &BTreeMap<u64, BTreeSet<u64>>,
) -> Option<Vec<u64>> {
    let reaches = |from: u64, to: u64| reached.get(&from).map(|it| it.contains(&to));
    let is_cut_off = |it: &u64| *it != leader && reaches(*it, leader) == Some(false);
    let cut_off: Vec<u64> = voters.iter().copied().filter(is_cut_off).collect();
    let votes_needed = voters.len() / 2;
    cut_off.iter().rev().find_map(|&winner| {
        let is_linked =
            |it: u64| reaches(it, winner).zip(reaches(winner, it)) == Some((true, true));
        let supporters = cut_off.iter().copied().filter(|it| *it < winner && is_linked(*it));
        let majority: Vec<u64> = supporters.take(votes_needed).chain([winner]).collect();
        (majority.len() > votes_needed).then_some(majority)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The successors among the nodes 0 to `size - 1`, if all report and these calls succeed.
    fn among(size: u64, leader: u64, calls: impl Fn(u64, u64) -> bool) -> Option<Vec<u64>> {
        let reached = |from| (from, (0..size).filter(|to| calls(from, *to)).collect());
        successors(leader, &(0..size).collect(), &(0..size).map(reached).collect())
    }

    #[test]
    fn a_leader_that_nobody_reaches_is_replaced() {
        assert_eq!(among(3, 1, |_, to| to != 1), Some(vec![0, 2]));
        assert_eq!(among(5, 0, |_, to| to != 0), Some(vec![1, 2, 4]));
        assert_eq!(among(5, 0, |_, to| to != 0 && to != 4), Some(vec![1, 2, 3]));
    }

    #[test]
    fn a_leader_that_a_majority_reaches_stays() {
        assert_eq!(among(3, 0, |from, to| (from, to) != (1, 0)), None);
        assert_eq!(among(5, 0, |from, to| to != 0 || from < 3), None);
    }

    #[test]
    fn a_leader_stays_if_no_other_node_is_better() {
        assert_eq!(among(2, 0, |_, to| to != 0), None);
        for reachable in 1..3 {
            assert_eq!(among(3, 0, |_, to| to == reachable), None);
        }
    }

    #[test]
    fn only_the_reports_of_voters_count() {
        let reached = BTreeMap::from([(1, [2, 3].into()), (3, [1, 2].into())]);
        assert_eq!(successors(0, &[0, 1, 2].into(), &reached), None);
    }

    #[test]
    fn in_any_network_the_successor_serves_more_nodes_and_stays() {
        for (size, links) in
            (0..1 << 16).map(|it: u32| (4, it)).chain((0..1 << 12).map(|it| (3, it)))
        {
            let calls = |from: u64, to: u64| from == to || links & (1 << (from * 4 + to)) != 0;
            let served = |leader| (0..size).filter(|from| calls(*from, leader)).count();
            if let Some(&[.., winner]) = among(size, 0, calls).as_deref() {
                assert!(served(winner) > served(0), "{size} {links:b}");
                assert_eq!(among(size, winner, calls), None, "{size} {links:b}");
            }
        }
    }
}
