//! Tests that the tally counts observations by metric label.

use std::sync::Arc;
use std::time::Duration;

use super::metrics::{self, Metric, Value};
use super::tally::{CODES_MAX, Tally};
use super::{Activity, Call, Ending, Observation, Observer};
use crate::model::event::CoordinationEvent;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::request::CoordinationType;
use crate::model::time::Timestamp;

fn name(text: &str) -> StoreName {
    StoreName::new(text).unwrap()
}

fn tally() -> Tally {
    Tally::new([name("left"), name("right")])
}

/// Reports one activity of coordination "c1" that took a millisecond.
fn observe(tally: &Tally, act: Activity<'_>, ending: Ending<'_>) {
    let coordination = &CoordinationId::new("c1").unwrap();
    let (kind, duration) = (CoordinationType::TwoPhaseCommit, Duration::from_millis(1));
    let began_at = Timestamp(0);
    tally.observe(&Observation { coordination, kind, act, began_at, duration, ending });
}

fn call(tally: &Tally, call: Call, store: &str, ending: Ending<'_>) {
    let store = &name(store);
    observe(tally, Activity::Call { call, store, operation: None, attempt: None }, ending);
}

/// Returns the count of a counter or histogram, or `None` if it is not reported.
fn count(tally: &Tally, metric: &'static Metric, labels: &[&str]) -> Option<u64> {
    let samples = tally.samples();
    let mut found = samples
        .iter()
        .filter(|it| it.metric.name == metric.name && it.labels.iter().eq(labels.iter()));
    let value = match &found.next()?.value {
        Value::Number(number) => format!("{number}").parse().unwrap(),
        Value::Histogram(reading) => reading.count(),
    };
    assert!(found.next().is_none(), "{} is told twice", metric.name);
    Some(value)
}

const NO: Ending<'static> = Ending::Refused { code: "store.refused", message: "no" };
const LOST: Ending<'static> = Ending::Unknown { code: "store.unknown", message: "lost" };

#[test]
fn calls_are_measured_by_phase_and_store_and_those_without_a_yes_are_counted() {
    let tally = tally();
    call(&tally, Call::Prepare, "left", Ending::Done);
    call(&tally, Call::Prepare, "left", NO);
    call(&tally, Call::Prepare, "right", LOST);
    call(&tally, Call::Commit, "right", Ending::Done);
    call(&tally, Call::Commit, "a store of somebody else", LOST);
    let durations = |labels| count(&tally, &metrics::PHASE_DURATION, labels);
    assert_eq!(durations(&["prepare", "left"]), Some(2));
    assert_eq!(durations(&["prepare", "right"]), Some(1));
    assert_eq!(durations(&["commit", "right"]), Some(1));
    assert_eq!(durations(&["commit", "left"]), None, "what never came is not told");
    let failures = |labels| count(&tally, &metrics::STORE_FAILURES, labels);
    assert_eq!(failures(&["prepare", "left"]), Some(1));
    assert_eq!(failures(&["prepare", "right"]), Some(1));
    assert_eq!(failures(&["commit", "right"]), None);
}

#[test]
fn waits_for_records_locks_and_consensus_are_measured_apart() {
    let tally = tally();
    for kind in ["begin", "decision", "decision"] {
        observe(&tally, Activity::Record { kind }, Ending::Done);
    }
    observe(&tally, Activity::Locks { count: 2 }, Ending::Done);
    observe(&tally, Activity::Locks { count: 2 }, NO);
    observe(&tally, Activity::Propose { decision: Decision::Commit }, LOST);
    observe(&tally, Activity::ReadDecision, Ending::Done);
    assert_eq!(count(&tally, &metrics::RECORD_WAIT, &["decision"]), Some(2));
    assert_eq!(count(&tally, &metrics::RECORD_WAIT, &["begin"]), Some(1));
    assert_eq!(count(&tally, &metrics::LOCK_WAIT, &["granted"]), Some(1));
    assert_eq!(count(&tally, &metrics::LOCK_WAIT, &["refused"]), Some(1));
    assert_eq!(count(&tally, &metrics::CONSENSUS_WAIT, &["propose"]), Some(1));
    assert_eq!(count(&tally, &metrics::CONSENSUS_WAIT, &["read"]), Some(1));
}

#[test]
fn events_are_counted_by_their_kind() {
    let tally = tally();
    let id = CoordinationId::new("c1").unwrap();
    let completed = |success: bool| CoordinationEvent::Completed {
        failure: None,
        is_workflow_run: false,
        is_expected: false,
        id: id.clone(),
        success,
        state: if success { "committed" } else { "aborted" },
        duration: Duration::from_millis(1),
        code: (!success).then(|| "transaction.aborted.vote".to_owned()),
    };
    for success in [true, true, false] {
        tally.note(&completed(success));
    }
    let (kind, at) = (CoordinationType::EventSourcing, Timestamp(0));
    let (stores, is_workflow_run) = (Vec::new(), false);
    tally.note(&CoordinationEvent::Started { id: id.clone(), kind, stores, at, is_workflow_run });
    tally.note(&CoordinationEvent::Failed { id, message: String::new(), at });
    assert_eq!(count(&tally, &metrics::COMPLETED, &["True"]), Some(2));
    assert_eq!(count(&tally, &metrics::COMPLETED, &["False"]), Some(1));
    assert_eq!(count(&tally, &metrics::STARTED, &["event_sourcing"]), Some(1));
    assert_eq!(count(&tally, &metrics::STARTED, &["two_phase_commit"]), Some(0));
    assert_eq!(count(&tally, &metrics::DURATION, &[]), Some(3));
    let labels = ["transaction.aborted.vote", "unrecorded"];
    assert_eq!(count(&tally, &metrics::ABORTED, &labels), Some(1));
    assert_eq!(count(&tally, &metrics::FAILED, &[]), Some(1));
    assert_eq!(count(&tally, &metrics::RUNS_STARTED, &[]), Some(0));
    assert_eq!(count(&tally, &metrics::RUNS_FINISHED, &["completed"]), Some(0));
}

#[test]
fn workflow_runs_have_their_own_counters_and_no_duration() {
    let (tally, id) = (tally(), || CoordinationId::new("c1").unwrap());
    let (kind, at, is_workflow_run) = (CoordinationType::SagaOrchestration, Timestamp(0), true);
    for success in [true, true, false] {
        let (stores, state, duration) = (Vec::new(), "", Duration::from_millis(1));
        tally.note(&CoordinationEvent::Started { id: id(), kind, stores, at, is_workflow_run });
        let id = id();
        tally.note(&CoordinationEvent::Completed {
            failure: None,
            id,
            success,
            state,
            duration,
            code: None,
            is_workflow_run,
            is_expected: false,
        });
    }
    for cause in ["error", "outage", "outage"] {
        observe(&tally, Activity::AttemptFailed { cause }, NO);
    }
    let outcome =
        &Outcome::for_all_operations(OutcomeKind::Committed, TransactionState::Committed, 1);
    observe(&tally, Activity::Ended { outcome, is_resumed: false, is_workflow_run }, Ending::Done);
    assert_eq!(count(&tally, &metrics::DURATION, &[]), Some(0));
    assert_eq!(count(&tally, &metrics::RUNS_STARTED, &[]), Some(3));
    let finished = ["completed", "failed"].map(|it| count(&tally, &metrics::RUNS_FINISHED, &[it]));
    assert_eq!(finished, [Some(2), Some(1)]);
    let failed =
        ["error", "outage", "bug"].map(|it| count(&tally, &metrics::ATTEMPTS_FAILED, &[it]));
    assert_eq!(failed, [Some(1), Some(2), Some(0)]);
}

#[test]
fn codes_are_bounded() {
    let tally = tally();
    (0..1_000).for_each(|number| tally.note_refused(&format!("code.{number}")));
    let refused = tally.samples();
    let refused: Vec<_> =
        refused.iter().filter(|it| it.metric.name == metrics::REFUSED.name).collect();
    assert_eq!(refused.len(), CODES_MAX + 1);
    assert_eq!(count(&tally, &metrics::REFUSED, &["other"]), Some(900));
    assert_eq!(count(&tally, &metrics::REFUSED, &["code.0"]), Some(1));
}

#[test]
fn threads_that_count_at_once_lose_nothing() {
    let tally = Arc::new(tally());
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                for _ in 0..500 {
                    call(&tally, Call::Commit, "left", LOST);
                    tally.note_refused("request.invalid");
                }
            });
        }
    });
    assert_eq!(count(&tally, &metrics::PHASE_DURATION, &["commit", "left"]), Some(2_000));
    assert_eq!(count(&tally, &metrics::STORE_FAILURES, &["commit", "left"]), Some(2_000));
    assert_eq!(count(&tally, &metrics::REFUSED, &["request.invalid"]), Some(2_000));
}
