//! Every row of every transition table is applied in some scenario or random history.
//!
//! This is not line coverage: a row that is never applied is an untested rule.

use std::collections::BTreeSet;

use unanimity_core::protocol::workflow::rules::{call, function, lifecycle, schedule, ticket};
use unanimity_core::protocol::{
    choreography, event_sourcing, eventual, lock_table, saga, two_phase,
};

use crate::scenarios::{self, OWN_RULES};

#[test]
fn every_row_of_two_phase_commit_is_applied() {
    let applied = scenarios::run_all("two_phase");
    let missed = missed(two_phase::TRANSITIONS.iter().map(|row| row.rule), |it| it as u8, &applied);
    assert!(missed.is_empty(), "never applied: {missed:?}");
}

#[test]
fn every_row_of_a_saga_is_applied() {
    let applied = scenarios::run_all("saga");
    let missed = missed(saga::TRANSITIONS.iter().map(|row| row.rule), |it| it as u8, &applied);
    assert!(missed.is_empty(), "never applied: {missed:?}");
}

#[test]
fn every_row_of_eventual_consistency_is_applied() {
    let applied = scenarios::run_all("eventual");
    let missed = missed(eventual::TRANSITIONS.iter().map(|row| row.rule), |it| it as u8, &applied);
    assert!(missed.is_empty(), "never applied: {missed:?}");
}

#[test]
fn every_row_of_the_lock_table_is_applied() {
    let mut applied = scenarios::run_all("lock_table");
    applied.extend(crate::lock_table::run_all(0..100));
    let missed =
        missed(lock_table::TRANSITIONS.iter().map(|row| row.rule), |it| it as u8, &applied);
    assert!(missed.is_empty(), "never applied: {missed:?}");
}

#[test]
fn every_row_of_event_sourcing_is_applied() {
    let applied = scenarios::run_all("event_sourcing");
    let rules = event_sourcing::TRANSITIONS.iter().map(|row| row.rule);
    let missed = missed(rules, |it| it as u8, &applied);
    assert!(missed.is_empty(), "never applied: {missed:?}");
}

#[test]
fn every_row_of_a_workflow_run_is_applied() {
    let applied = scenarios::run_all("workflow");
    let rules = lifecycle::TRANSITIONS.iter().map(|row| row.rule);
    assert_eq!(missed(rules, |it| it as u8, &applied), []);
    let rules = function::TRANSITIONS.iter().map(|row| row.rule);
    assert_eq!(missed(rules, |it| OWN_RULES + it as u8, &applied), []);
    let rules = call::TRANSITIONS.iter().map(|row| row.rule);
    assert_eq!(missed(rules, |it| 2 * OWN_RULES + it as u8, &applied), []);
}

#[test]
fn every_row_of_a_queue_is_applied() {
    let rules = ticket::TRANSITIONS.iter().map(|row| row.rule);
    assert_eq!(missed(rules, |it| OWN_RULES + it as u8, &scenarios::run_all("queue")), []);
}

#[test]
fn every_row_of_a_schedule_is_applied() {
    let rules = schedule::TRANSITIONS.iter().map(|row| row.rule);
    assert_eq!(missed(rules, |it| OWN_RULES + it as u8, &scenarios::run_all("schedule")), []);
}

fn missed<R: Copy>(
    rules: impl Iterator<Item = R>,
    number: impl Fn(R) -> u8,
    applied: &BTreeSet<u8>,
) -> Vec<R> {
    rules.filter(|rule| !applied.contains(&number(*rule))).collect()
}

#[test]
fn every_rule_fits_in_the_bit_set() {
    let numbers: [Vec<usize>; 6] = [
        event_sourcing::TRANSITIONS.iter().map(|row| row.rule as usize).collect(),
        choreography::TRANSITIONS.iter().map(|row| row.rule as usize).collect(),
        two_phase::TRANSITIONS.iter().map(|row| row.rule as usize).collect(),
        lock_table::TRANSITIONS.iter().map(|row| row.rule as usize).collect(),
        saga::TRANSITIONS.iter().map(|row| row.rule as usize).collect(),
        eventual::TRANSITIONS.iter().map(|row| row.rule as usize).collect(),
    ];
    for numbers in numbers {
        assert!(numbers.len() <= 64, "{} rows", numbers.len());
        assert!(numbers.iter().copied().eq(0..numbers.len()), "a rule's number is its row");
    }
}
