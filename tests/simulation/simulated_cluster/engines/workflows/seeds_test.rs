//! Runs generated workflows over many seeds, and checks that planted flaws are detected.
//!
//! `SEED=7` prints the trace of one run, and `SEEDS=2000` runs that many. The long suite uses fresh
//! seeds.

use super::super::network::Report;
use super::super::seeds_test::{check, is_caught};
use super::super::world::simulate;
use super::Flaw;
use super::play::play;
use crate::base::seed::{first_seed, from_environment, sized};

/// The number of seeds for the gate and for the long suite.
const SEEDS: (u64, u64) = (24, 500);
/// Each flaw must be detected within this many seeds.
const SEEDS_FOR_A_FLAW: u64 = 40;
/// Events that must occur in at least one run for the runs to have the intended coverage.
const HAPPENS: &[&str] = &[
    "aborted runs",
    "adoptions",
    "children",
    "compensations",
    "completed reruns",
    "completed runs",
    "crashes",
    "dropped functions",
    "errors",
    "failed runs",
    "inherited keys",
    "interruptions",
    "new keys",
    "outages of services",
    "parked functions",
    "power failures",
    "redriven runs",
    "requested retries",
    "reused calls",
    "stopped children",
    "suspensions",
    "unread messages",
];

fn run(seed: u64, flaw: Option<Flaw>, is_traced: bool) -> Report {
    simulate(seed, (None, is_traced), move |world| play(world, flaw))
}

/// Checks that each flaw violates its invariant, in a run that keeps it without the flaw.
pub(super) fn check_flaws(flaws: &[(Flaw, &str)], run: fn(u64, Option<Flaw>, bool) -> Report) {
    let is_missed =
        |(flaw, invariant): &&(Flaw, &str)| !is_caught(*flaw, invariant, 0..SEEDS_FOR_A_FLAW, run);
    let missed: Vec<_> = flaws.iter().filter(is_missed).collect();
    assert!(missed.is_empty(), "not caught in {SEEDS_FOR_A_FLAW} seeds: {missed:?}");
}

#[test]
fn a_start_that_is_aborted_before_its_begin_has_no_effect() {
    let report = run(558_897_785, None, false);
    assert_eq!(report.failure, None);
    assert!(report.counts.contains_key("withdrawn starts"), "choose another seed");
}

#[test]
fn a_rerun_that_holds_calls_back_continues_after_a_delayed_compensation() {
    for seed in [78_550_286, 700_836_925, 239_177_059, 180_344_770] {
        assert_eq!(run(seed, None, false).failure, None, "SEED={seed}");
    }
}

#[test]
fn every_run_is_completed_or_compensated() {
    let (first, count) = (first_seed(), from_environment("SEEDS"));
    let seeds = first..first + count.unwrap_or(sized(SEEDS.0, SEEDS.1));
    check(seeds, HAPPENS, |seed, is_traced| run(seed, None, is_traced));
}

mod long {
    use super::*;

    /// Each flaw, and the invariant that it violates.
    const FLAWS: [(Flaw, &str); 11] = [
        (Flaw::Unwritten("history"), "before its call is recorded"),
        (Flaw::Unwritten("message"), "does not end without faults"),
        (Flaw::NoSync, "before it is on disk"),
        (Flaw::DeliveryNotReported, "a replay differs"),
        (Flaw::ExtraRetries, "exceeds max_retries"),
        (Flaw::CompensationSkipped, "is not compensated"),
        (Flaw::UnreadNotReported, "neither received nor reported"),
        (Flaw::EffectForgotten(0), "takes effect again"),
        (Flaw::EffectForgotten(1), "takes effect again"),
        (Flaw::CompensatedKeyKept(0), "keeps its key"),
        (Flaw::CompensatedKeyKept(1), "keeps its key"),
    ];

    #[test]
    fn a_seed_always_gives_the_same_run() {
        let [one, two] = [(); 2].map(|()| run(1, None, true).trace);
        assert_eq!(one.iter().zip(&two).find(|(one, two)| one != two), None);
        assert!(one.len() == two.len() && one.len() > 100);
    }

    #[test]
    fn every_planted_flaw_is_caught_by_the_expected_check() {
        check_flaws(&FLAWS, run);
    }
}
