//! Every history of a few claims: all orders of request, grant, release, cancel, upgrade, downgrade
//! and timeout, searched as a graph of states in which each state is visited once.
//!
//! Histories that reach the same holders, waiters and deadlines behave identically, so a known
//! state is not searched again. States that differ only in names are equivalent: see [`Renaming`].
//! A state is stored as its key and the action that first reached it. The table is rebuilt by
//! replaying the actions, most of which are shared with the previous state.

use std::collections::HashSet;

use unanimity_core::model::lock::LockMode;

use super::action::{Action, RealTable, TestedTable};
use super::oracle::Claim;
use super::{Comparison, downgrades};

/// The size of the search.
#[derive(Debug)]
struct Bounds {
    requesters: usize,
    resources: usize,
    modes: &'static [LockMode],
    /// The maximum number of simultaneous claims.
    claims: usize,
    /// Whether the latest wait expires first, instead of the earliest.
    latest_ends_first: bool,
    /// Whether equivalent states are kept distinct and the order of holders matters.
    is_whole: bool,
}

/// A renaming that does not change the table's behaviour. Requesters differ only in age, which
/// determines the victims. Resources are interchangeable. So are `Shared` and `IntentExclusive`:
/// each is compatible only with itself and `IntentShared`.
#[derive(Clone)]
struct Renaming {
    requesters: Vec<usize>,
    resources: Vec<usize>,
    modes_change_places: bool,
}

impl Renaming {
    fn all(bounds: &Bounds) -> Vec<Self> {
        let has = |mode| bounds.modes.contains(&mode);
        let mirrors = has(LockMode::Shared) == has(LockMode::IntentExclusive);
        let ways = if mirrors { vec![false, true] } else { vec![false] };
        let mut all = Vec::new();
        for requesters in orders(bounds.requesters) {
            for resources in orders(bounds.resources) {
                for modes_change_places in ways.clone() {
                    let (requesters, resources) = (requesters.clone(), resources.clone());
                    all.push(Self { requesters, resources, modes_change_places });
                }
            }
        }
        all
    }

    fn mode(&self, mode: LockMode) -> LockMode {
        match mode {
            LockMode::Shared if self.modes_change_places => LockMode::IntentExclusive,
            LockMode::IntentExclusive if self.modes_change_places => LockMode::Shared,
            mode => mode,
        }
    }

    /// Encodes all claims in one number, with 11 bits for each. Waiters keep their order, with the
    /// order of their deadlines. Holders are sorted unless their order counts: it only decides
    /// which of several cycles is found first.
    fn key(&self, claims: &[(&Claim, u128)], order_counts: bool) -> u128 {
        let code = |(claim, rank): &(&Claim, u128)| {
            let waits = u128::from(!claim.is_held) << 9 | rank << 6;
            let is_upgrade = u128::from(!claim.is_held && claim.is_upgrade) << 5;
            let names = self.requesters[claim.who] << 2 | self.mode(claim.mode) as usize;
            (self.resources[claim.on] as u128) << 10 | waits | is_upgrade | names as u128
        };
        let mut codes: Vec<(u128, usize)> = claims.iter().map(code).zip(0..).collect();
        codes.sort_unstable_by_key(|(code, at)| {
            let is_held = code >> 9 & 1 == 0;
            (code >> 9, if is_held && !order_counts { *code } else { 0 }, *at)
        });
        codes.iter().fold(1, |key, (code, _)| key << 11 | code)
    }
}

fn orders(count: usize) -> Vec<Vec<usize>> {
    let mut all = vec![Vec::new()];
    for last in 0..count {
        let with_last = |order: &Vec<usize>| {
            (0..=last).map(|at| [&order[..at], &[last], &order[at..]].concat()).collect::<Vec<_>>()
        };
        all = all.iter().flat_map(with_last).collect();
    }
    all
}

/// The requesters for the next request. Those without a claim are interchangeable, so the oldest or
/// the youngest represents them all.
fn requesters_to_try(comparison: &Comparison<RealTable>, bounds: &Bounds) -> Vec<usize> {
    let claims = &comparison.oracle.claims;
    let is_known = |who: &usize| claims.iter().any(|claim| claim.who == *who);
    if bounds.is_whole {
        return (0..bounds.requesters).collect();
    }
    let (mut known, new): (Vec<usize>, Vec<usize>) = (0..bounds.requesters).partition(is_known);
    known.extend(if comparison.requests.is_multiple_of(2) { new.first() } else { new.last() });
    known
}

fn actions(comparison: &Comparison<RealTable>, bounds: &Bounds) -> Vec<Action> {
    let claims = &comparison.oracle.claims;
    let mut actions = Vec::new();
    let requesters_to_try = requesters_to_try(comparison, bounds);
    if claims.len() < bounds.claims {
        let number = comparison.requests + 1;
        // A later claim ends before or after all others.
        let offset = if bounds.latest_ends_first { 1_000_000 - number * 10 } else { number * 10 };
        let timeout = Some(1_000_000 + offset);
        for who in requesters_to_try.iter().copied() {
            for on in 0..bounds.resources {
                for mode in bounds.modes.iter().copied() {
                    let lease = None;
                    actions.push(Action::Acquire { number, who, on, mode, timeout, lease });
                }
            }
        }
    }
    for claim in claims {
        if claim.is_held {
            actions.push(Action::Release { number: claim.number });
            actions.extend(downgrades(claim.number, claim.mode));
        } else {
            actions.push(Action::Cancel { number: claim.number });
        }
    }
    let next_end = claims.iter().filter_map(|claim| claim.until).min();
    actions.extend(next_end.map(|until| Action::Advance { by: until - comparison.oracle.now }));
    actions.extend(requesters_to_try.into_iter().map(|who| Action::ReleaseAll { who }));
    actions
}

type Keys = HashSet<u128, foldhash::fast::RandomState>;

/// How a state was first reached: the previous state and the index of the action.
struct ReachedState {
    from: usize,
    by: u8,
}

/// The discovered states in breadth-first order, which keeps histories short.
struct Search<'a> {
    bounds: &'a Bounds,
    renamings: Vec<Renaming>,
    /// The keys of all states. Most steps lead to a known one, which saves the search through all
    /// renamings.
    claim_list: Keys,
    /// The keys of the classes of equivalent states.
    classes: Keys,
    reached: Vec<ReachedState>,
    /// The states on the path to the last rebuilt one.
    path: Vec<(usize, Comparison<RealTable>)>,
    steps: usize,
}

impl<'a> Search<'a> {
    fn new(bounds: &'a Bounds) -> Self {
        let start = Comparison::of_real_table(Vec::new());
        let (renamings, reached) = (Renaming::all(bounds), vec![ReachedState { from: 0, by: 0 }]);
        let (claim_list, classes) = (Keys::default(), Keys::default());
        Self { bounds, renamings, claim_list, classes, reached, path: vec![(0, start)], steps: 0 }
    }

    /// Whether a state is new.
    fn is_new(&mut self, comparison: &Comparison<RealTable>) -> bool {
        let all = &comparison.oracle.claims;
        let rank = |claim: &Claim| {
            let earlier = all.iter().filter(|other| !other.is_held && other.until < claim.until);
            if claim.is_held { 0 } else { earlier.count() as u128 }
        };
        let ranked: Vec<(&Claim, u128)> = all.iter().map(|claim| (claim, rank(claim))).collect();
        let is_whole = self.bounds.is_whole;
        if !self.claim_list.insert(self.renamings[0].key(&ranked, is_whole)) {
            return false;
        }
        let keys = self.renamings.iter().map(|renaming| renaming.key(&ranked, false));
        self.classes.insert(keys.min().unwrap_or_default()) || is_whole
    }

    /// Rebuilds the table of a state, from the last state that the paths have in common.
    fn build(&mut self, state: usize) -> Comparison<RealTable> {
        let mut missing = vec![state];
        while let Some(from) = missing.last().map(|last| self.reached[*last].from) {
            if self.path.iter().any(|(known, _)| known == missing.last().unwrap_or(&0)) {
                break;
            }
            missing.push(from);
        }
        let shared = missing.pop().expect("the first state is on every way");
        let at = self.path.iter().position(|(known, _)| *known == shared).expect("was found there");
        self.path.truncate(at + 1);
        for state in missing.into_iter().rev() {
            let mut comparison = self.path[self.path.len() - 1].1.clone();
            let action = actions(&comparison, self.bounds)[usize::from(self.reached[state].by)];
            comparison.play(&action).expect("it went well before");
            forget_ended_claims(&mut comparison);
            self.path.push((state, comparison));
        }
        self.path[self.path.len() - 1].1.clone()
    }

    /// Tries every action that a state allows.
    fn expand(&mut self, state: usize) {
        let comparison = self.build(state);
        for (action, by) in actions(&comparison, self.bounds).into_iter().zip(0..) {
            let mut next = comparison.clone();
            self.steps += 1;
            if let Err(broken) = next.play(&action) {
                let path: Vec<usize> = self.path.iter().map(|(state, _)| *state).collect();
                panic!(
                    "from {:?} by {path:?}\n{action:?}\n{broken}",
                    comparison.subject.claim_list()
                );
            }
            assert_eq!(next.oracle.claims.is_empty(), next.subject.is_empty());
            if self.is_new(&next) {
                self.reached.push(ReachedState { from: state, by });
            }
        }
    }
}

fn forget_ended_claims(comparison: &mut Comparison<RealTable>) {
    let claims = &comparison.oracle.claims;
    comparison.subject.forget_all_but(|number| claims.iter().any(|claim| claim.number == number));
}

/// Visits every state.
fn walk(bounds: &Bounds) -> Search<'_> {
    let mut search = Search::new(bounds);
    let start = search.path[0].1.clone();
    search.is_new(&start);
    let mut state = 0;
    while state < search.reached.len() {
        search.expand(state);
        state += 1;
    }
    println!("{bounds:?}: {} states, {} steps", search.reached.len(), search.steps);
    search
}

/// `CLAIMS=6` and `REQUESTERS=4` search further than `make test` has time for.
fn number_from(name: &str, usual: usize) -> usize {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty());
    text.map_or(usual, |text| text.parse().expect("a number"))
}

fn assert_every_history(
    resources: usize,
    modes: &'static [LockMode],
    claims: usize,
    latest_ends_first: bool,
) {
    let (requesters, claims) = (number_from("REQUESTERS", 3), number_from("CLAIMS", claims));
    assert!(requesters <= 8 && claims <= 8, "a key has no room for more");
    let is_whole = false;
    let bounds = Bounds { requesters, resources, modes, claims, latest_ends_first, is_whole };
    let states = walk(&bounds).reached.len();
    assert!(states > 500, "only {states}");
}

mod long {
    use super::*;

    #[test]
    fn every_history_in_all_modes_on_one_resource() {
        assert_every_history(1, &LockMode::ALL, 5, false);
        assert_every_history(1, &LockMode::ALL, 4, true);
    }

    #[test]
    fn every_history_of_readers_and_writers_on_two_resources() {
        assert_every_history(2, &[LockMode::Shared, LockMode::Exclusive], 4, false);
    }

    #[test]
    fn every_history_in_all_modes_on_two_resources() {
        assert_every_history(2, &LockMode::ALL, 4, true);
    }

    #[test]
    fn merging_equivalent_states_hides_no_state() {
        for (resources, claims) in [(1, 3), (2, 2)] {
            let (modes, requesters, latest_ends_first) = (&LockMode::ALL, 3, false);
            let bounds = |is_whole| Bounds {
                requesters,
                resources,
                modes,
                claims,
                latest_ends_first,
                is_whole,
            };
            let (whole, alike) = (bounds(true), bounds(false));
            let (whole, alike) = (walk(&whole), walk(&alike));
            assert!(whole.reached.len() > 4 * alike.reached.len());
            assert_eq!(whole.classes, alike.classes);
        }
    }
}
