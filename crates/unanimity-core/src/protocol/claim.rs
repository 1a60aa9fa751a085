//! Determines which lock requests on a resource block which others, given an ordered list of
//! claims.
//!
//! All lock managers share this logic, so they behave identically. A claim is a held lock or a
//! waiting request. The list contains the holders first, then waiting upgrades, then all other
//! waiters. If only the request order is known (ZooKeeper's sequence numbers), the list is in that
//! order. The same rule applies in both cases:
//!
//! *A claim is granted when every earlier claim is compatible with it or belongs to the same
//! requester.*
//!
//! Upgrades are the one exception: an earlier claim is ignored if it is itself blocked by an even
//! earlier claim that the upgrading requester has been granted. Otherwise the upgrade would wait
//! for a requester that is waiting for the upgrader.
//!
//! Invariants: granted claims of different requesters are compatible. A granted claim stays granted
//! as claims are appended or removed, provided that the manager removes a granted claim only after
//! the same requester's later claims on that resource.

use crate::model::lock::{LockMode, RequesterId};
use crate::model::time::Timestamp;

/// A lock holder or waiter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The requester.
    pub requester: RequesterId,
    /// The mode that is held or requested.
    pub mode: LockMode,
    /// When the requester started its work. Used to choose a deadlock victim.
    pub working_since: Timestamp,
    /// Whether the requester is prepared or decided, and therefore cannot be a deadlock victim.
    pub is_protected: bool,
}

impl Claim {
    /// Whether the two claims cannot be granted concurrently.
    pub fn conflicts_with(&self, other: &Self) -> bool {
        self.requester != other.requester && !self.mode.is_compatible_with(other.mode)
    }
}

/// The earlier claims that block the one at `index`, in order. Empty if that claim is granted. The
/// claim waits at least until the last blocker is removed.
pub fn blockers_of(claims: &[Claim], index: usize) -> Vec<usize> {
    let own = (0..index).filter(|earlier| claims[*earlier].requester == claims[index].requester);
    let blocking = granted_claims(claims, own);
    blockers(claims, index, &blocking).collect()
}

/// The first `most` blockers. `own` lists the same requester's earlier claims, which lets callers
/// that already know them avoid scanning a long list.
pub fn first_blockers_of(claims: &[Claim], index: usize, own: &[usize], most: usize) -> Vec<usize> {
    let blocking = granted_claims(claims, own.iter().copied());
    blockers(claims, index, &blocking).take(most).collect()
}

/// Whether the claim at `index` is granted.
pub fn is_granted(claims: &[Claim], index: usize) -> bool {
    blockers_of(claims, index).is_empty()
}

fn blockers<'a>(
    claims: &'a [Claim],
    index: usize,
    blocking: &'a [usize],
) -> impl Iterator<Item = usize> + 'a {
    let claim = &claims[index];
    (0..index).filter(move |earlier| {
        let other = &claims[*earlier];
        let is_overtaken =
            || blocking.iter().any(|bar| bar < earlier && claims[*bar].conflicts_with(other));
        claim.conflicts_with(other) && !is_overtaken()
    })
}

/// Filters a requester's earlier claims down to those that are granted.
fn granted_claims(claims: &[Claim], own: impl Iterator<Item = usize>) -> Vec<usize> {
    let mut blocking = Vec::new();
    for earlier in own {
        // Check each claim against the granted ones before it, which avoids recursion.
        if blockers(claims, earlier, &blocking).next().is_none() {
            blocking.push(earlier);
        }
    }
    blocking
}

/// Whether holding mode `held` makes a lock in mode `asked` redundant, because `held` excludes
/// every mode that `asked` excludes.
pub fn covers(held: LockMode, asked: LockMode) -> bool {
    LockMode::ALL
        .into_iter()
        .all(|other| asked.is_compatible_with(other) || !held.is_compatible_with(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Claims from a text such as `a:S b:X`, all of the same age.
    fn claims(text: &str) -> Vec<Claim> {
        let claim = |word: &str| {
            let (name, mode) = word.split_once(':').unwrap();
            let mode = match mode {
                "S" => LockMode::Shared,
                "X" => LockMode::Exclusive,
                "IS" => LockMode::IntentShared,
                "IX" => LockMode::IntentExclusive,
                _ => panic!("{mode}"),
            };
            let requester = RequesterId::new(name).unwrap();
            Claim { requester, mode, working_since: Timestamp(0), is_protected: false }
        };
        text.split_whitespace().map(claim).collect()
    }

    #[test]
    fn a_request_waits_for_every_earlier_incompatible_one() {
        let queue = claims("a:S b:S c:X d:S e:X");
        assert!(is_granted(&queue, 0) && is_granted(&queue, 1));
        assert_eq!(blockers_of(&queue, 2), [0, 1]);
        assert_eq!(blockers_of(&queue, 3), [2], "nobody overtakes a waiting writer");
        assert_eq!(blockers_of(&queue, 4), [0, 1, 2, 3]);
    }

    #[test]
    fn a_request_compatible_with_all_earlier_ones_is_granted_at_once() {
        assert!(is_granted(&claims("a:S b:IX c:IS"), 2));
    }

    #[test]
    fn requests_of_the_same_requester_do_not_conflict() {
        assert!(is_granted(&claims("a:X a:S a:IX a:X"), 3));
    }

    #[test]
    fn an_upgrade_goes_ahead_of_requests_that_its_requester_already_blocks() {
        let queue = claims("a:S b:S c:X a:X");
        assert_eq!(blockers_of(&queue, 3), [1], "not c, who waits for a");
        assert!(is_granted(&claims("a:S c:X a:X"), 2));
        assert!(is_granted(&claims("a:S c:X a:S"), 2), "re-entrant past a waiting writer");
    }

    #[test]
    fn only_a_granted_lock_lets_an_upgrade_go_ahead() {
        let queue = claims("d:S a:IX c:X a:IS");
        assert_eq!(blockers_of(&queue, 1), [0]);
        assert_eq!(blockers_of(&queue, 3), [2]);
    }

    #[test]
    fn two_upgraders_wait_for_each_other() {
        let queue = claims("a:S b:S a:X b:X");
        assert_eq!(blockers_of(&queue, 2), [1]);
        assert_eq!(blockers_of(&queue, 3), [0], "a's upgrade is barred by b's own share");
    }

    #[test]
    fn a_mode_covers_every_mode_with_no_more_conflicts() {
        use LockMode::{Exclusive, IntentExclusive, IntentShared, Shared};
        let covered = |held: LockMode| {
            LockMode::ALL.into_iter().filter(|asked| covers(held, *asked)).collect::<Vec<_>>()
        };
        assert_eq!(covered(IntentShared), [IntentShared]);
        assert_eq!(covered(IntentExclusive), [IntentShared, IntentExclusive]);
        assert_eq!(covered(Shared), [IntentShared, Shared]);
        assert_eq!(covered(Exclusive), LockMode::ALL);
    }

    /// Checks the invariants of the header on every list of up to five claims of three requesters.
    #[test]
    fn grants_stay_compatible_and_are_never_withdrawn() {
        let names = ["a", "b", "c"];
        let kinds: Vec<Claim> = names
            .iter()
            .flat_map(|name| ["IS", "IX", "S", "X"].map(|mode| claims(&format!("{name}:{mode}"))))
            .flatten()
            .collect();
        let mut lists: Vec<Vec<Claim>> = vec![Vec::new()];
        for _ in 0..5 {
            lists = lists
                .iter()
                .flat_map(|list| {
                    kinds.iter().map(|kind| [list.as_slice(), std::slice::from_ref(kind)].concat())
                })
                // Other orders of the names give the same lists with other names.
                .filter(|list| {
                    let is_first =
                        |name: &str| list.iter().position(|c| c.requester.as_str() == name);
                    is_first("b").unwrap_or(9) <= is_first("c").unwrap_or(9)
                        && is_first("a").unwrap_or(9) <= is_first("b").unwrap_or(9)
                })
                .collect();
            for list in &lists {
                assert_promises(list);
            }
        }
    }

    fn assert_promises(list: &[Claim]) {
        let granted: Vec<usize> = (0..list.len()).filter(|at| is_granted(list, *at)).collect();
        for (at, one) in granted.iter().enumerate() {
            for other in &granted[at + 1..] {
                assert!(!list[*one].conflicts_with(&list[*other]), "{list:?}");
            }
        }
        assert!(list.is_empty() || !granted.is_empty(), "somebody is always granted");
        for gone in 0..list.len() {
            let is_own_later =
                |later: usize| list[later].requester == list[gone].requester && later > gone;
            if granted.contains(&gone) && (0..list.len()).any(is_own_later) {
                continue;
            }
            let mut rest = list.to_vec();
            rest.remove(gone);
            for at in granted.iter().filter(|at| **at != gone) {
                let at = if *at > gone { at - 1 } else { *at };
                assert!(is_granted(&rest, at), "{list:?} without {gone}");
            }
        }
    }
}
