//! Long random histories from a seed, with five requesters, three resources, and all actions.

use std::collections::BTreeSet;
use std::panic::catch_unwind;

use unanimity_core::model::lock::LockMode;
use unanimity_core::protocol::claim::is_granted;

use super::action::{Action, BUGS, Bug, Notice, RealTable, TestedTable, resource};
use super::oracle::Oracle;
use super::{Comparison, downgrades};
use crate::random::Random;
use crate::seed::{budgeted, first_seed, from_environment, sized};

const SEEDS: u64 = 750;
const STEPS: usize = 80;
const REQUESTERS: usize = 5;
const RESOURCES: usize = 3;
/// In every other history the oldest requester and one other are protected.
const PROTECTED: [usize; 2] = [0, 2];

fn protected(seed: u64) -> Vec<usize> {
    if seed.is_multiple_of(2) { Vec::new() } else { PROTECTED.to_vec() }
}

fn next_action<S: TestedTable>(comparison: &Comparison<S>, random: &mut Random) -> Action {
    let claims = &comparison.oracle.claims;
    let some = |random: &mut Random, is_held: bool| {
        let found: Vec<_> = claims.iter().filter(|claim| claim.is_held == is_held).collect();
        found.get(random.below(found.len())).map(|claim| (claim.number, claim.mode))
    };
    let number = comparison.requests + 1;
    match random.below(100) {
        0..50 => Action::Acquire {
            number,
            who: random.below(REQUESTERS),
            on: random.below(RESOURCES),
            mode: LockMode::ALL[random.below(4)],
            timeout: [None, Some(0), Some(5), Some(9)][random.below(8).min(3)],
            lease: [None, Some(4), Some(8)][random.below(8).min(2)],
        },
        50..72 => {
            let found = some(random, true);
            found.map_or(Action::Advance { by: 1 }, |(number, _)| Action::Release { number })
        }
        72..80 => {
            let found = some(random, false);
            // Sometimes pick a request that is no longer waiting.
            Action::Cancel { number: found.map_or(number / 2, |(number, _)| number) }
        }
        80..84 => match some(random, true) {
            Some((number, mode)) => {
                let all: Vec<Action> = downgrades(number, mode).collect();
                let none = Action::Renew { number, lease: 6 };
                all.get(random.below(all.len())).copied().unwrap_or(none)
            }
            None => Action::AdvanceSilently { by: 1 },
        },
        84..88 => Action::ReleaseAll { who: random.below(REQUESTERS) },
        88..92 => {
            let found = some(random, true);
            found.map_or(Action::AdvanceSilently { by: 2 }, |(number, _)| Action::Renew {
                number,
                lease: 3,
            })
        }
        92..96 => Action::AdvanceSilently { by: 1 + random.below(3) as u64 },
        _ => Action::Advance { by: 1 + random.below(6) as u64 },
    }
}

/// Runs one history, and then releases everything.
fn play<S: TestedTable>(
    comparison: &mut Comparison<S>,
    seed: u64,
    mut observe: impl FnMut(&Action, &[Notice]),
) -> Result<(), String> {
    let mut random = Random::new(seed);
    for step in 0..STEPS {
        let action = next_action(comparison, &mut random);
        let notices = comparison
            .play(&action)
            .map_err(|broken| format!("step {step}, {action:?}\n{broken}"))?;
        observe(&action, &notices);
    }
    comparison.drain()
}

/// Runs one history of the real table. Returns the rules that it applied.
fn run(seed: u64, is_printed: bool) -> Result<BTreeSet<u8>, String> {
    let mut comparison = Comparison::of_real_table(protected(seed));
    play(&mut comparison, seed, |action, notices| {
        if is_printed {
            println!("{action:?}\n    {notices:?}");
        }
    })?;
    if !comparison.subject.is_empty() {
        return Err("the table keeps something of what has gone".to_owned());
    }
    Ok(comparison.subject.table.rules_applied().map(|rule| rule as u8).collect())
}

/// Runs many seeds. Returns the rules that were applied.
pub(crate) fn run_all(seeds: impl Iterator<Item = u64>) -> BTreeSet<u8> {
    let mut rules = BTreeSet::new();
    for seed in seeds {
        let ended = catch_unwind(|| run(seed, false));
        match ended.unwrap_or_else(|_| Err("the table panicked".to_owned())) {
            Ok(taken) => rules.extend(taken),
            Err(broken) => panic!("seed {seed}: {broken}"),
        }
    }
    rules
}

#[test]
fn the_table_matches_the_oracle_in_random_histories() {
    if let Some(seed) = from_environment("SEED") {
        run(seed, true).expect("the history holds");
        return;
    }
    let seeds = from_environment("SEEDS").unwrap_or(sized(SEEDS / 10, SEEDS));
    let first = first_seed();
    println!("{seeds} seeds from {first}");
    run_all(budgeted(first..first + seeds));
}

#[test]
fn the_snapshot_rule_matches_the_table() {
    for seed in 0..sized(40, 200) {
        let mut comparison = Comparison::of_real_table(protected(seed));
        let mut random = Random::new(seed);
        for _ in 0..STEPS {
            let action = next_action(&comparison, &mut random);
            comparison.play(&action).expect("another test tells what is wrong");
            for on in 0..RESOURCES {
                assert_judged_alike(&comparison.subject, on);
            }
        }
    }
}

fn assert_judged_alike(real: &RealTable, on: usize) {
    let claims = real.table.claims(resource(on));
    let held = real.claim_list().iter().filter(|(at, .., is_held)| *at == on && *is_held).count();
    for (at, claim) in claims.iter().enumerate() {
        let own = claims.iter().filter(|other| other.requester == claim.requester).count();
        // If a requester has several waits, the rule grants a later one together with the first.
        if at < held || own == 1 {
            assert_eq!(is_granted(&claims, at), at < held, "{claims:?}, {at}");
        }
    }
}

/// Returns the first seed that detects an injected bug.
fn seed_that_finds(bug: Option<Bug>) -> Option<u64> {
    (0..200).find(|seed| {
        let subject = Oracle { bug, protected: protected(*seed), ..Oracle::default() };
        play(&mut Comparison::new(subject, protected(*seed)), *seed, |_, _| {}).is_err()
    })
}

#[test]
fn only_planted_bugs_are_reported() {
    assert_eq!(seed_that_finds(None), None);
    for bug in BUGS {
        let seed = seed_that_finds(Some(bug));
        println!("{bug:?}: seed {seed:?}");
        assert!(seed.is_some(), "{bug:?} is not found");
    }
}

#[test]
fn a_table_that_loses_grant_notices_is_detected() {
    /// Wraps the real table, but drops the grants of every fifth step.
    struct Lossy(RealTable, u64);
    impl TestedTable for Lossy {
        fn apply(&mut self, action: &Action) -> Vec<Notice> {
            let notices = self.0.apply(action);
            self.1 += 1;
            let is_lost =
                |line: &Notice| self.1.is_multiple_of(5) && matches!(line, Notice::Granted(_));
            notices.into_iter().filter(|line| !is_lost(line)).collect()
        }
        fn claim_list(&self) -> super::action::ClaimList {
            self.0.claim_list()
        }
        fn edges(&self) -> Vec<super::action::WaitEdge> {
            self.0.edges()
        }
    }
    let found = (0..20).filter(|seed| {
        let mut comparison = Comparison::new(Lossy(RealTable::new(Vec::new()), 0), Vec::new());
        play(&mut comparison, *seed, |_, _| {}).is_err()
    });
    assert_eq!(found.count(), 20);
}
