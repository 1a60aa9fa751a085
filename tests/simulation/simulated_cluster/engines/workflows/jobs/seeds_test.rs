//! Runs jobs over many seeds. `SEED` and `SEEDS` work as for generated workflows.

use super::super::super::network::Report;
use super::super::super::seeds_test::check;
use super::super::super::world::simulate;
use super::super::Flaw;
use super::clients::play;
use crate::base::seed::{first_seed, from_environment, sized};

/// The number of seeds for the gate and for the long suite.
const SEEDS: (u64, u64) = (16, 300);
/// Events that must occur in at least one run. A limit or a rate counts when it is reached.
const HAPPENS: &[&str] = &[
    "cancelled runs",
    "carried messages",
    "chains",
    "consecutive times",
    "crashes",
    "deadlocks",
    "delayed runs",
    "forwarded messages",
    "joined runs",
    "limit of a key's runs",
    "limit of a key's steps",
    "limit of a process's runs",
    "limit of a process's steps",
    "limit of an override",
    "limit of runs",
    "limit of steps",
    "messages without a read",
    "missed times",
    "pause",
    "power failures",
    "producers",
    "queued children",
    "rate of runs",
    "rate of steps",
    "records of replaced owners",
    "remote starts",
    "replaced runs",
    "replaced waiting runs",
    "resumptions",
    "suspensions",
    "takeovers of slots",
    "timeouts",
    "timeouts in queues",
    "times without workers",
    "values of retries",
    "waits during a pause",
];

fn run(seed: u64, flaw: Option<Flaw>, is_traced: bool) -> Report {
    simulate(seed, (None, is_traced), move |world| play(world, flaw, true))
}

#[test]
fn limits_hold_and_no_slot_start_message_or_value_is_lost() {
    let (first, count) = (first_seed(), from_environment("SEEDS"));
    let seeds = first..first + count.unwrap_or(sized(SEEDS.0, SEEDS.1));
    check(seeds, HAPPENS, |seed, is_traced| run(seed, None, is_traced));
}

#[test]
fn a_cancellation_that_a_closing_process_has_begun_ends_without_workers() {
    const SEED: u64 = 111_202_659;
    check(SEED..SEED + 1, &[], |seed, is_traced| {
        simulate(seed, (None, is_traced), |world| play(world, None, false))
    });
}

#[test]
fn runs_whose_steps_are_queued_finish_after_a_time_without_workers() {
    let report = run(3_233_536, None, false);
    assert_eq!(report.failure, None);
    assert!(report.counts.contains_key("slots of sleepers"), "choose another seed");
}

#[test]
fn a_message_that_is_too_late_for_the_run_that_it_joins_is_listed() {
    for seed in [429_454_606, 429_454_705] {
        let report = run(seed, None, false);
        assert_eq!(report.failure, None);
        assert!(report.counts.contains_key("late messages"), "choose another seed than {seed}");
    }
}

#[test]
fn an_outage_does_not_postpone_the_search_for_deadlocks() {
    let report = run(640_403_379, None, false);
    assert_eq!(report.failure, None);
    assert!(report.counts.contains_key("deadlocks"), "choose another seed");
}

mod long {
    use super::super::super::seeds_test::check_flaws;
    use super::*;

    /// Each flaw, and the invariant that it violates.
    const FLAWS: [(Flaw, &str); 4] = [
        (Flaw::StepNotQueued, "steps is exceeded"),
        (Flaw::PublishedTwice, "does not appear exactly once"),
        (Flaw::KeyForgotten, "the runs of a key or a schedule overlap"),
        (Flaw::Unwritten("message"), "does not end without faults"),
    ];

    #[test]
    fn every_planted_flaw_is_caught_by_the_expected_check() {
        check_flaws(&FLAWS, run);
    }
}
