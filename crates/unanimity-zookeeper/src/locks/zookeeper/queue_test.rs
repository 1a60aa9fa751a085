//! Tests a resource's queue (order, grants, blockers, upgrades) with examples and with all small
//! histories.

use std::collections::BTreeSet;

use super::*;

/// Parses child nodes: `a:S` takes the next sequence number, and `a:X<2` is an upgrade ahead of 2.
fn queue(text: &str) -> Queue {
    Queue::of(text.split_whitespace().zip(0..).map(|(word, sequence)| child(word, sequence)))
}

fn child(word: &str, sequence: i32) -> String {
    let (requester_hash, mode) = word.split_once(':').unwrap();
    let (mode, before) = match mode.split_once('<') {
        Some((mode, before)) => (mode, Some(before.parse().unwrap())),
        None => (mode, None),
    };
    let mode = match mode {
        "IS" => LockMode::IntentShared,
        "IX" => LockMode::IntentExclusive,
        "S" => LockMode::Shared,
        _ => LockMode::Exclusive,
    };
    let prefix =
        ChildName::prefix(mode, requester_hash, &format!("t{}", sequence.cast_unsigned()), before);
    format!("{prefix}{sequence:010}")
}

fn marks(queue: &Queue) -> String {
    queue.entries().iter().map(|entry| entry.name.requester_hash.as_str()).collect()
}

fn blockers(queue: &Queue, index: usize) -> Vec<usize> {
    queue.blockers(index).collect()
}

#[test]
fn the_longest_prefix_without_a_conflict_is_granted() {
    for (text, granted) in [
        ("", 0),
        ("a:X b:X", 1),
        ("a:S b:S c:X d:S", 2),
        ("a:X a:S a:X b:IS", 3),
        ("a:S b:IX c:IS", 1),
        ("a:IS b:IX c:IX d:S", 3),
    ] {
        assert_eq!(queue(text).granted(), granted, "{text}");
    }
}

#[test]
fn nodes_are_ordered_by_sequence_also_after_an_overflow() {
    let names = [child("b:X", i32::MAX), child("c:X", i32::MIN), child("a:X", i32::MAX - 1)];
    assert_eq!(marks(&Queue::of(names)), "abc");
    let names = [child("b:X", 0), child("a:X", -1), child("c:X", 1)];
    assert_eq!(marks(&Queue::of(names)), "abc");
}

#[test]
fn nodes_of_other_programs_are_ignored() {
    assert_eq!(Queue::of(["lock-0000000001".to_owned(), child("a:S", 2)]).entries().len(), 1);
}

#[test]
fn a_watched_node_conflicts_with_the_waiter_or_with_a_node_ahead_of_it() {
    let queue = queue("a:S b:S c:X d:S e:X");
    let child = |index: usize| queue.entries()[index].child.as_str();
    assert_eq!(queue.nodes_to_watch(0), [""; 0]);
    assert_eq!(queue.nodes_to_watch(2), [child(1)]);
    assert_eq!(queue.nodes_to_watch(3), [child(2)]);
    assert_eq!(blockers(&queue, 3), [0, 1, 2]);
    let behind = self::queue("a:S b:IX c:IS");
    let child = |index: usize| behind.entries()[index].child.as_str();
    assert_eq!(behind.nodes_to_watch(2), [child(0), child(1)], "either leaving is its grant");
    assert_eq!(blockers(&behind, 2), [0]);
}

#[test]
fn issue_3_no_node_is_granted_while_all_watched_nodes_exist() {
    let words: Vec<String> = ["a", "b", "c"]
        .iter()
        .flat_map(|name| ["IS", "IX", "S", "X"].map(|mode| format!("{name}:{mode}")))
        .collect();
    let mut tried = 0;
    for number in (0..words.len().pow(4)).step_by(crate::base::seed::sized(7, 1)) {
        let word = |entry: u32| words[number / words.len().pow(entry) % words.len()].as_str();
        let whole = queue(&[0, 1, 2, 3].map(word).join(" "));
        for index in whole.granted()..whole.entries().len() {
            let watched = whole.nodes_to_watch(index);
            assert!(!watched.is_empty());
            let waiter = whole.entries()[index].child.clone();
            // Try every subset of the others that could leave before it rereads the queue.
            for left in 0..1_u32 << whole.entries().len() {
                let stands = |at: usize| left >> at & 1 == 0;
                let all_stand = watched.iter().all(|child| stands(whole.index_of(child).unwrap()));
                if all_stand && stands(index) {
                    let entries = whole.entries().iter().enumerate();
                    let rest =
                        entries.filter(|(at, _)| stands(*at)).map(|(_, it)| it.child.clone());
                    let rest = Queue::of(rest);
                    assert!(rest.index_of(&waiter).unwrap() >= rest.granted(), "{whole:?}");
                    tried += 1;
                }
            }
        }
    }
    assert!(tried > crate::base::seed::sized(14_000, 100_000), "{tried}");
}

/// Checks the single pass against a comparison of all pairs, in every queue of five entries.
#[test]
fn one_pass_finds_the_same_conflicts_as_comparing_all_pairs() {
    let words: Vec<String> = ["a", "b", "c"]
        .iter()
        .flat_map(|name| ["IS", "IX", "S", "X"].map(|mode| format!("{name}:{mode}")))
        .collect();
    for number in (0..words.len().pow(4)).step_by(crate::base::seed::sized(7, 1)) {
        let word = |entry: u32| words[number / words.len().pow(entry) % words.len()].as_str();
        let queue = &queue(&[0, 1, 2, 3, 0].map(word).join(" "));
        let ahead = |waiter: usize| (0..waiter).filter(move |one| queue.conflicts(waiter, *one));
        let count = queue.entries().len();
        let granted = (0..count).find(|at| ahead(*at).next().is_some()).unwrap_or(count);
        assert_eq!(queue.granted(), granted, "{queue:?}");
        for index in 0..count {
            let mut expected: Vec<usize> = (granted..=index).flat_map(ahead).collect();
            expected.sort_unstable();
            expected.dedup();
            assert_eq!(blockers(queue, index), expected, "{index} of {queue:?}");
            let nearest = (granted..=index).rev().find_map(|at| Some((at, ahead(at).next_back()?)));
            assert_eq!(queue.entries()[index].waits_for, nearest, "{index} of {queue:?}");
            assert_eq!(queue.index_of(&queue.entries()[index].child), Some(index));
        }
    }
}

#[test]
fn an_upgrade_moves_ahead_of_the_waiters_and_then_waits_only_for_holders() {
    let waiting = queue("a:S b:S c:X d:X a:X");
    let child = |index: usize| waiting.entries()[index].child.clone();
    let expected = UpgradeMove { before: 2, first: child(2), guard: child(0) };
    assert_eq!(waiting.upgrade_move(4), Some(expected));
    let moved = queue("a:S b:S c:X d:X a:X<2");
    assert_eq!((marks(&moved), blockers(&moved, 2)), ("abacd".to_owned(), vec![1]));
    assert_eq!(moved.upgrade_move(2), None);
    assert_eq!(queue("a:S b:X a:X<1").granted(), 2, "its own hold is not in its way");
}

#[test]
fn only_a_holder_that_waits_behind_others_moves_ahead() {
    assert_eq!(queue("a:S b:X c:X").upgrade_move(2), None);
    assert_eq!(queue("a:S b:S a:X").upgrade_move(2), None, "nobody waits before it");
    assert_eq!(queue("a:X b:X a:S").upgrade_move(2).map(|found| found.before), Some(1));
}

#[test]
fn two_upgraders_wait_for_each_other() {
    let queue = queue("a:S b:S c:X a:X<2 b:X<2");
    assert_eq!(marks(&queue), "ababc");
    assert_eq!((blockers(&queue, 2), blockers(&queue, 3)), (vec![1], vec![0, 1, 2]));
}

#[test]
fn only_two_lasting_holders_of_a_mode_prove_that_nothing_came_between() {
    let is_held_since = |earlier: &str, gone: &[usize]| {
        let earlier = queue(earlier);
        let children = earlier.entries().iter().enumerate().filter(|(at, _)| !gone.contains(at));
        let later = Queue::of(children.map(|(_, entry)| entry.child.clone()));
        later.is_held_since(&earlier, LockMode::IntentExclusive)
    };
    assert!(is_held_since("a:IX b:IX c:IX", &[2]));
    assert!(!is_held_since("a:IX b:IX c:IX", &[0, 2]), "b may have upgraded");
    assert!(!is_held_since("a:IX a:IX b:IX", &[2]));
    assert!(!is_held_since("a:IS b:IS c:IX", &[2]), "a reader may have been granted");
    assert!(!is_held_since("x:X a:IX b:IX", &[0]), "x may have got its token later");
}

#[derive(Clone, Default)]
struct World {
    sequence: i32,
    /// The listing after each change.
    lists: Vec<Vec<String>>,
    standing: Vec<String>,
    /// The children that a process considered granted, based on any listing since their creation.
    granted: BTreeSet<String>,
}

impl World {
    fn changed(mut self) -> Self {
        self.lists.push(self.standing.clone());
        // Assume the worst case, in which every process evaluates every listing immediately.
        let queue = Queue::of(self.standing.clone());
        for entry in &queue.entries()[..queue.granted()] {
            self.granted.insert(entry.child.clone());
        }
        let held: Vec<ChildName> = self
            .granted
            .iter()
            .filter(|child| self.standing.contains(child))
            .filter_map(|child| ChildName::parse(child))
            .collect();
        for (at, one) in held.iter().enumerate() {
            assert!(held[at + 1..].iter().all(|other| !conflict(one, other)), "{:?}", self.lists);
        }
        assert!(self.standing.is_empty() || queue.granted() > 0, "somebody is always granted");
        self
    }

    fn with(&self, word: &str) -> Self {
        let mut next = self.clone();
        next.standing.push(child(word, next.sequence));
        next.sequence += 1;
        next.changed()
    }

    fn without(&self, gone: &str) -> Self {
        let mut next = self.clone();
        next.standing.retain(|child| child != gone);
        next.changed()
    }

    /// Applies the move that a reader of `list` would request, if the server's check allows it.
    fn moved(&self, list: &[String], child: &str) -> Option<Self> {
        let queue = Queue::of(list.to_vec());
        let index = queue.index_of(child)?;
        let UpgradeMove { before, first, guard } = queue.upgrade_move(index)?;
        if ![first, guard].iter().all(|checked| self.standing.contains(checked)) {
            return None;
        }
        let name = &queue.entries()[index].name;
        let mut next = self.clone();
        next.standing.retain(|other| other != child);
        let prefix = ChildName::prefix(name.mode, &name.requester_hash, &name.tag, Some(before));
        next.standing.push(format!("{prefix}{:010}", next.sequence));
        next.sequence += 1;
        Some(next.changed())
    }
}

fn explore(world: &World, acts: usize, histories: &mut u64) {
    *histories += 1;
    if acts == 0 {
        return;
    }
    for name in ["a", "b", "c"] {
        for mode in ["S", "X"] {
            if world.standing.len() < 4 {
                explore(&world.with(&format!("{name}:{mode}")), acts - 1, histories);
            }
        }
    }
    for child in world.standing.clone() {
        explore(&world.without(&child), acts - 1, histories);
        for list in world.lists.iter().filter(|list| list.contains(&child)) {
            if let Some(next) = world.moved(list, &child) {
                explore(&next, acts - 1, histories);
            }
        }
    }
}

mod long {
    use super::*;

    /// Explores all histories of up to six actions by three requesters on one server: request, move
    /// ahead where the server allows it, and leave. To cover stale reads, a process may act on any
    /// listing taken since its own child was created.
    #[test]
    fn conflicting_nodes_are_never_granted_together() {
        let mut histories = 0;
        explore(&World::default(), 6, &mut histories);
        assert!(histories > 10_000, "{histories}");
    }
}

fn conflict(one: &ChildName, other: &ChildName) -> bool {
    one.requester_hash != other.requester_hash && !one.mode.is_compatible_with(other.mode)
}
