//! Runs each protocol over many seeds, and checks that planted flaws are detected.
//!
//! `SEED=7` prints the trace of one run, and `SEEDS=2000` runs that many. The long suite uses fresh
//! seeds.

use super::super::network::Report;
use super::super::seeds_test::{check, is_caught};
use super::super::world::simulate;
use super::model::{Flaw, Protocol};
use super::play::play;
use crate::base::seed::{first_seed, from_environment, sized};

/// The number of seeds of each protocol, for the gate and for the long suite.
const SEEDS: (u64, u64) = (6, 300);
/// Two-phase commit has more kinds of stores and faults, so it gets this many times as many seeds.
const TRANSACTION_FACTOR: u64 = 3;
/// Few seeds redrive or repeat a step, so the gate needs more of them to see one.
const STEP_SEEDS_MIN: u64 = 30;
/// Each flaw must be detected within this many seeds.
const SEEDS_FOR_A_FLAW: u64 = 400;
/// Each flaw, a protocol that it breaks, and the invariant that it violates.
const FLAWS: &[(Flaw, Protocol, &str)] = &[
    (Flaw::Unwritten("begin"), Protocol::Transaction, "without a begin record"),
    (Flaw::Unwritten("decision"), Protocol::Transaction, "delivered before it is durable"),
    (Flaw::Unwritten("prepared"), Protocol::Transaction, "delivered before it is durable"),
    (Flaw::Unwritten("heuristic"), Protocol::Transaction, "the need for an operator"),
    (Flaw::NoSync, Protocol::Transaction, "before the begin record is durable"),
    (Flaw::NoSync, Protocol::Transaction, "delivered before it is durable"),
    (Flaw::SecondDecisionAccepted, Protocol::Transaction, "durable"),
    (Flaw::ReplacedOwnerAccepted, Protocol::Transaction, "was reported and is not"),
    (Flaw::PresumedCommit, Protocol::Transaction, "delivered before it is durable"),
    (Flaw::UndecidedNotRecovered, Protocol::Transaction, "is open"),
    (Flaw::RecoveryComesLate, Protocol::Transaction, "which is prepared"),
    (Flaw::NoLocks, Protocol::Transaction, "without its locks"),
    (Flaw::LostIsDone, Protocol::Transaction, "commits without the locks"),
    (Flaw::LostUndoIsDone, Protocol::Transaction, "is prepared in"),
    (Flaw::ListsNothing, Protocol::Transaction, "is prepared in"),
    (Flaw::HeuristicIsDone, Protocol::Transaction, "a heuristic outcome is not recorded"),
    (Flaw::NoMarker, Protocol::Transaction, "falsely said to contradict"),
    (Flaw::ReadOnlyForgotten, Protocol::Transaction, "falsely said to contradict"),
    (Flaw::LostReadIsAbort, Protocol::Transaction, "differs from the consensus service"),
    (Flaw::LostIsFailed, Protocol::Transaction, "a store differs"),
    (Flaw::NoCommitRow, Protocol::Transaction, "durable"),
    (Flaw::NoAbortRow, Protocol::Transaction, "a store differs"),
    (Flaw::LateStepRuns, Protocol::Saga, "a store differs"),
    (Flaw::RecoveryComesLate, Protocol::Eventual, "overtakes the recovered"),
    (Flaw::Unwritten("begin"), Protocol::Saga, "without a begin record"),
    (Flaw::Unwritten("step_started"), Protocol::Saga, "attempt is not recorded"),
    (Flaw::Unwritten("step_done"), Protocol::Saga, "before its dependency is recorded"),
    (Flaw::Unwritten("decision"), Protocol::Saga, "before the abort is recorded"),
    (Flaw::LostIsDone, Protocol::Saga, "a store differs"),
    (Flaw::LostIsFailed, Protocol::Saga, "a store differs"),
    (Flaw::LostUndoIsDone, Protocol::Saga, "a store differs"),
    (Flaw::NoContext, Protocol::Saga, "without the results"),
    (Flaw::ConsensusForgets, Protocol::Saga, "differs from the consensus service"),
    (Flaw::Unwritten("step_done"), Protocol::Eventual, "overtakes"),
    (Flaw::TransientIsFailed, Protocol::Eventual, "parked too early"),
    (Flaw::LostIsDone, Protocol::Events, "before the previous one is applied"),
    (Flaw::LostIsDone, Protocol::Events, "ahead of its store"),
    (Flaw::LostIsDone, Protocol::Route, "a commit was reported"),
    (Flaw::Unwritten("step_done"), Protocol::Route, "before the previous one is recorded"),
    (Flaw::Unwritten("decision"), Protocol::Route, "without a recorded failure"),
    (Flaw::SlipLost, Protocol::Route, "nothing follows"),
    (Flaw::SubscribedEarly, Protocol::Route, "before its end can be received"),
];

fn run(protocol: Protocol, seed: u64, flaw: Option<Flaw>, is_traced: bool) -> Report {
    simulate(seed, (None, is_traced), move |world| play(world, protocol, flaw))
}

/// Runs the seeds of a protocol. `happens` lists the events that some run must include.
fn check_seeds(protocol: Protocol, happens: &[&str]) {
    let (first, count) = (first_seed(), from_environment("SEEDS"));
    let factor = if protocol == Protocol::Transaction { TRANSACTION_FACTOR } else { 1 };
    let has_steps = matches!(protocol, Protocol::Saga | Protocol::Eventual | Protocol::Route);
    let least = if has_steps { STEP_SEEDS_MIN } else { 0 };
    let seeds = first..first + count.unwrap_or(least.max(factor * sized(SEEDS.0, SEEDS.1)));
    let all = [happens, &["crashes", "adoptions", "lost calls of stores"]].concat();
    check(seeds, &all, |seed, is_traced| run(protocol, seed, None, is_traced));
}

#[test]
fn every_transaction_commits_in_all_stores_or_in_none() {
    let happens = [
        "abort rows",
        "aborts in the journal",
        "commits on recorded votes",
        "decisions of last resources",
        "heuristic outcomes",
        "locks that end with their process",
        "lost begins",
        "lost decisions",
        "proposals",
        "read-only commits",
        "read-only votes",
        "records of replaced owners",
        "resolutions",
        "second decisions",
        "waits for a single writer",
    ];
    check_seeds(Protocol::Transaction, &happens);
}

#[test]
fn every_saga_is_completed_or_compensated() {
    let happens = [
        "compensate",
        "proposals",
        "redrives",
        "resolutions",
        "aborts in the journal",
        "steps that ran twice",
    ];
    check_seeds(Protocol::Saga, &happens);
}

#[test]
fn every_accepted_operation_is_delivered_in_order() {
    check_seeds(Protocol::Eventual, &["redrives", "resolutions", "steps that ran twice"]);
}

#[test]
fn streams_have_no_gaps_and_every_store_gets_every_event_in_order() {
    check_seeds(Protocol::Events, &["rebuilds", "redriven projections"]);
}

#[test]
fn every_choreographed_saga_is_completed_or_compensated() {
    let happens = ["compensate", "local hops", "redeliveries", "separate journals"];
    check_seeds(Protocol::Route, &happens);
}

mod long {
    use super::*;

    #[test]
    fn a_seed_always_gives_the_same_run() {
        use Protocol::{Events, Eventual, Route, Saga, Transaction};
        for protocol in [Transaction, Saga, Eventual, Events, Route] {
            let [one, two] = [(); 2].map(|()| run(protocol, 1, None, true).trace);
            assert_eq!(one.iter().zip(&two).find(|(one, two)| one != two), None, "{protocol:?}");
            assert!(one.len() == two.len() && one.len() > 100, "{protocol:?}");
        }
    }

    #[test]
    fn every_planted_flaw_is_caught_by_the_expected_check() {
        let is_missed = |(flaw, protocol, invariant): &&(Flaw, Protocol, &str)| {
            let run = |seed, flaw, is_traced| run(*protocol, seed, flaw, is_traced);
            !is_caught(*flaw, invariant, 0..SEEDS_FOR_A_FLAW, run)
        };
        let missed: Vec<_> = FLAWS.iter().filter(is_missed).collect();
        assert!(missed.is_empty(), "not caught in {SEEDS_FOR_A_FLAW} seeds: {missed:?}");
    }
}
