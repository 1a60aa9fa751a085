//! Tests each transition of the machine that tracks a choreographed saga. Hops belong to the engine
//! and are tested with real processes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use super::*;
use crate::model::ids::InstanceId;
use crate::model::outcome::OutcomeKind;
use crate::model::record::Reason;
use crate::model::request::{CoordinationRequest, RequestParts};
use crate::model::value::Value;

const MINUTE: Duration = Duration::from_secs(60);

const BACKOFF: Backoff = Backoff { base: MINUTE, cap: Duration::from_secs(600), seed: 1 };

fn assignment(consistency: &str, epoch: u32) -> Assignment {
    let operation = [("store", "s"), ("type", "do")]
        .map(|(key, value)| (key.into(), Value::from(value)))
        .to_vec();
    let parts = RequestParts {
        id: "c".into(),
        kind: "saga_choreography".into(),
        stores: vec!["s".into()],
        operations: vec![Value::Map(operation)],
        timeout_seconds: 30.0,
        consistency: consistency.into(),
        metadata: Value::Map(Vec::new()),
    };
    Assignment {
        request: Arc::new(CoordinationRequest::check(parts).unwrap()),
        owner: InstanceId::new("i").unwrap(),
        epoch,
        locks: Arc::default(),
    }
}

fn started(consistency: &str) -> (Choreography, Vec<Effect>) {
    let mut machine = Choreography::new(assignment(consistency, 1), BACKOFF, Timestamp(0));
    let effects = machine.step(Timestamp(0), Input::Started).unwrap();
    (machine, effects)
}

fn attempts(effects: &[Effect]) -> Vec<u32> {
    let attempt = |effect: &Effect| match effect {
        Effect::SendSlip { attempt } => Some(*attempt),
        _ => None,
    };
    effects.iter().filter_map(attempt).collect()
}

fn told(effects: &[Effect]) -> Vec<OutcomeKind> {
    let outcome = |effect: &Effect| match effect {
        Effect::Answer(outcome) | Effect::Finish(outcome) => Some(outcome.kind),
        _ => None,
    };
    effects.iter().filter_map(outcome).collect()
}

fn end(undone: Option<Reason>) -> Input {
    Input::RouteEnded(RouteEnd { undone, steps: Vec::new() })
}

#[test]
fn the_begin_record_is_on_disk_before_the_slip_is_sent() {
    let (_, effects) = started("session");
    let forced = effects
        .iter()
        .position(|effect| matches!(effect, Effect::Record { durability: Durability::Forced, .. }));
    let attempt = effects.iter().position(|effect| matches!(effect, Effect::SendSlip { .. }));
    assert!(forced < attempt && forced == Some(0), "{effects:?}");
    assert!(told(&effects).is_empty());
    assert_eq!(told(&started("eventual").1), [OutcomeKind::Unknown]);
}

#[test]
fn the_first_end_is_final_and_recorded_before_the_answer() {
    let (mut machine, _) = started("session");
    let effects = machine.step(Timestamp(5), end(None)).unwrap();
    let record = effects.iter().rposition(|effect| matches!(effect, Effect::Record { .. }));
    let finish = effects.iter().position(|effect| matches!(effect, Effect::Finish(_)));
    assert!(record < finish, "{effects:?}");
    assert_eq!(told(&effects), [OutcomeKind::Committed]);
    let late = end(Some(Reason::new("transaction.aborted.step", "late")));
    assert_eq!(machine.step(Timestamp(6), late).unwrap(), []);
    assert_eq!(machine.view().decision, Some(Decision::Commit));
}

#[test]
fn a_compensated_saga_ends_as_aborted_with_the_operations_error() {
    let (mut machine, _) = started("session");
    let undone = Reason::new("transaction.aborted.step", "operation 'pay' failed: no money");
    let effects = machine.step(Timestamp(5), end(Some(undone))).unwrap();
    assert_eq!(told(&effects), [OutcomeKind::Aborted]);
    assert!(machine.view().outcome.message.unwrap().contains("no money"));
}

#[test]
fn a_caller_that_times_out_gets_an_unknown_outcome_and_the_slip_is_resent() {
    let (mut machine, effects) = started("session");
    assert_eq!(attempts(&effects), [1_001]);
    let at = Timestamp(0) + Duration::from_secs(30);
    assert_eq!(machine.deadline(), Some(at));
    assert_eq!(told(&machine.step(at, Input::TimeReached).unwrap()), [OutcomeKind::Unknown]);
    let mut at = machine.deadline().unwrap();
    let again = machine.step(at, Input::TimeReached).unwrap();
    assert_eq!((attempts(&again), told(&again)), (vec![1_002], Vec::new()));
    for _ in 0..20 {
        let next = machine.deadline().unwrap();
        assert!(next > at && next.since(at) <= 10 * MINUTE);
        at = next;
        assert_eq!(attempts(&machine.step(at, Input::TimeReached).unwrap()).len(), 1);
    }
}

#[test]
fn after_a_takeover_the_slip_has_an_unused_attempt_number() {
    let (_, effects) = started("session");
    let Effect::Record { record, .. } = &effects[0] else { panic!("{effects:?}") };
    let records = [(Timestamp(0), record.clone())];
    let mut machine = Choreography::from_records(assignment("session", 2), BACKOFF, &records);
    let effects = machine.step(Timestamp(9), Input::Resumed).unwrap();
    assert_eq!(attempts(&effects), [2_001]);
    assert!(!machine.awaits_response());
}

#[test]
fn every_row_is_applied_and_impossible_inputs_are_errors() {
    let mut taken = BTreeSet::new();
    let (mut machine, _) = started("session");
    machine
        .step(Timestamp(1), Input::AbortRequested { is_for_step: false, reason: "no".into() })
        .unwrap();
    machine.step(Timestamp(1), Input::TimeReached).unwrap();
    let late = Timestamp(0) + 11 * MINUTE;
    machine.step(late, Input::TimeReached).unwrap();
    assert!(machine.step(late, Input::Started).is_err());
    let vote = Input::Voted { participant: 0, vote: crate::model::outcome::Vote::Commit };
    assert!(machine.step(late, vote).is_err());
    machine.step(late, end(None)).unwrap();
    taken.extend(machine.rules_applied().map(|rule| rule as u8));
    let mut undone = Choreography::from_records(assignment("session", 2), BACKOFF, &[]);
    undone.step(late, Input::Resumed).unwrap();
    undone.step(late, end(Some(Reason::new("code", "words")))).unwrap();
    taken.extend(undone.rules_applied().map(|rule| rule as u8));
    let missed: Vec<Rule> = TRANSITIONS
        .iter()
        .map(|row| row.rule)
        .filter(|rule| !taken.contains(&(*rule as u8)))
        .collect();
    assert!(missed.is_empty(), "never taken: {missed:?}");
}
