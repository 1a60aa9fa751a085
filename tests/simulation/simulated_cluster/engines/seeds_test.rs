//! Runs the engine simulation over many seeds, and checks that injected bugs are detected.
//!
//! `SEED=7` prints the trace of one run, and `SEEDS=2000` runs that many. The module `long` runs
//! fresh seeds.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use crate::engine::planted::Bug;

use super::network::Report;
use super::schedule::play;
use super::world::simulate;

/// The number of seeds for the gate and for a long run.
const SEEDS: (u64, u64) = (16, 400);
/// In the long suite, no seed starts after this time, unless an event has not occurred yet.
const BUDGET: Duration = Duration::from_secs(60);
/// Each injected bug must be detected within this many seeds.
const SEEDS_FOR_A_BUG: u64 = 400;
/// Events that must occur in at least one run for the runs to have the intended coverage.
const HAPPENS: &[&str] = &[
    "accepted redrives",
    "adoptions",
    "begins that existed",
    "close",
    "crash",
    "cut",
    "lost answers of the log",
    "lost calls of stores",
    "outage",
    "pause",
    "records of replaced owners",
    "stall",
    "suspensions",
];
/// Each bug, the invariant that it violates, and a seed to try first to avoid a search.
const BUGS: [(Bug, &str, u64); 6] = [
    (Bug::FindsUnrecorded, "described that the journal does not have", 1),
    (Bug::AcknowledgesUnrecorded, "a commit was reported and is not recorded", 1),
    (Bug::LosesRedrive, "a redrive was acknowledged", 20),
    (Bug::KeepsPrepared, "does not end without faults", 74),
    (Bug::AcknowledgesAbortEarly, "an abort was acknowledged", 1),
    (Bug::RepeatReleasesLocks, "a repeated request has unlocked", 0),
];

fn number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is no whole number")))
}

fn run(seed: u64, bug: Option<Bug>, is_traced: bool) -> Report {
    simulate(seed, (bug, is_traced), play)
}

/// Runs seeds, or the one that `SEED` names. Each event of `happens` must occur in some run.
///
/// Once all have occurred, the gate needs only a third of the seeds, and the nightly suite only
/// those that fit into `BUDGET`.
pub(super) fn check(seeds: Range<u64>, happens: &[&str], run: impl Fn(u64, bool) -> Report) {
    let has_budget = number("UNANIMITY_TEST_ALL").or(number("SEEDS")).is_none();
    let asked = number("SEED");
    let seeds = asked.map_or(seeds, |seed| seed..seed + 1);
    let (began, mut simulated) = (Instant::now(), Duration::ZERO);
    let (mut happened, mut failures) = (BTreeMap::<&str, u64>::new(), Vec::new());
    for seed in seeds.clone() {
        let has_run_a_third = 3 * (seed - seeds.start) >= seeds.end - seeds.start;
        let is_enough = crate::base::seed::sized(has_run_a_third, began.elapsed() > BUDGET);
        if has_budget && is_enough && happens.iter().all(|it| happened.contains_key(*it)) {
            break;
        }
        // After a timeout, the last line tells a hang from a slow machine.
        println!("seed {seed} starts after {:.0?}", began.elapsed());
        let report = run(seed, asked.is_some());
        report.trace.iter().for_each(|line| println!("{line}"));
        failures.extend(report.failure.map(|failure| format!("SEED={seed}: {failure}")));
        simulated += report.simulated;
        for (event, count) in report.counts {
            *happened.entry(event).or_default() += count;
        }
    }
    println!("seeds {seeds:?}: {simulated:.0?} simulated in {:.1?}: {happened:?}", began.elapsed());
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
    if asked.or(number("SEEDS")).is_none() {
        let never: Vec<_> = happens.iter().filter(|it| !happened.contains_key(**it)).collect();
        assert!(never.is_empty(), "in no run: {never:?}");
    }
}

/// Whether a planted flaw violates the invariant with a seed that keeps it without the flaw.
pub(super) fn is_caught<F: Copy + Debug>(
    flaw: F,
    invariant: &str,
    mut seeds: impl Iterator<Item = u64>,
    run: impl Fn(u64, Option<F>, bool) -> Report,
) -> bool {
    let is_broken =
        |seed, flaw| run(seed, flaw, false).failure.is_some_and(|it| it.contains(invariant));
    let seed = seeds.find(|seed| is_broken(*seed, Some(flaw)) && !is_broken(*seed, None));
    println!("{flaw:?} ({invariant}): seed {seed:?}");
    seed.is_some()
}

#[test]
fn the_engine_tells_clients_only_what_the_journal_has() {
    check(0..number("SEEDS").unwrap_or(SEEDS.0), HAPPENS, |seed, is_traced| {
        run(seed, None, is_traced)
    });
}

#[test]
fn a_withdrawn_run_rejects_messages_and_is_recovered_without_its_store() {
    for seed in [17_987_947_960_020, 17_987_947_960_036] {
        assert_eq!(run(seed, None, false).failure, None, "SEED={seed}");
    }
}

mod long {
    use super::*;

    #[test]
    fn fresh_seeds_find_nothing() {
        let first = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() * 10_000;
        check(first..first + number("SEEDS").unwrap_or(SEEDS.1), &[], |seed, is_traced| {
            run(seed, None, is_traced)
        });
    }

    #[test]
    fn a_seed_always_gives_the_same_run() {
        for seed in 0..crate::base::seed::sized(1, 3) {
            let (one, two) = (run(seed, None, true).trace, run(seed, None, true).trace);
            assert_eq!(one.iter().zip(&two).find(|(one, two)| one != two), None, "seed {seed}");
            assert!(one.len() == two.len() && one.len() > 100, "seed {seed}");
        }
    }

    #[test]
    fn every_planted_bug_is_caught_by_the_expected_check() {
        let is_missed = |(bug, invariant, first): &&(Bug, &str, u64)| {
            !is_caught(*bug, invariant, std::iter::once(*first).chain(0..SEEDS_FOR_A_BUG), run)
        };
        let missed: Vec<_> = BUGS.iter().filter(is_missed).collect();
        assert!(missed.is_empty(), "not caught in {SEEDS_FOR_A_BUG} seeds: {missed:?}");
    }
}
