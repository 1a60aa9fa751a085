//! Tests each barrier rule in each native store, through the port.
//!
//! Random histories are in `step_history_test.rs`. Store-specific tests are at the end.

use tempfile::TempDir;

use super::memory::MemoryStore;
use super::sqlite::SqliteStore;
use super::step_subject_test::{Change, Kind, Subject};
use super::store_groups::{Group, in_each_group};
use super::test_kit::{
    abort, answer, attach, commit, delete, failed, map, passing, prepare, put, statement, step,
    step_call, store_name, with_compensation,
};
use super::*;

use Change::{Delete, Expect, Put};
use Work::{Compensate, Execute};

fn each(group: Group, test: impl Fn(&mut Subject)) {
    for kind in group.among(Kind::ALL) {
        println!("{kind:?}");
        test(&mut Subject::new(kind));
    }
}

fn done(result: Value) -> StepAnswer {
    StepAnswer::Done { result }
}

/// An operation that puts 1, with a compensation that puts 2.
fn one_then_two(subject: &Subject) -> Value {
    with_compensation(subject.change("a", Put(1)), subject.change("a", Put(2)))
}

fn work_that_is_asked_twice_is_done_once_and_answers_as_the_first_time(group: Group) {
    each(group, |subject| {
        let operation = one_then_two(subject);
        let first = step(subject.participant(), "c", Execute, operation.clone());
        assert_eq!(first, done(subject.result(Put(1), false)));
        step(subject.participant(), "other", Execute, subject.change("a", Put(7)));
        assert_eq!(step(subject.participant(), "c", Execute, operation.clone()), first);
        assert_eq!(subject.get("a"), Some(7));
        let undone = step(subject.participant(), "c", Compensate, operation.clone());
        assert_eq!(
            (undone.clone(), subject.get("a")),
            (done(subject.result(Put(2), true)), Some(2))
        );
        step(subject.participant(), "other 2", Execute, subject.change("a", Delete));
        assert_eq!(step(subject.participant(), "c", Compensate, operation), undone);
        assert_eq!(subject.get("a"), None);
    });
}

fn undoing_what_was_never_done_does_nothing_and_refuses_it_afterwards(group: Group) {
    each(group, |subject| {
        let operation = one_then_two(subject);
        for _ in 0..2 {
            let undone = step(subject.participant(), "c", Compensate, operation.clone());
            assert_eq!(undone, done(Value::Null));
        }
        let late = step(subject.participant(), "c", Execute, operation.clone());
        assert_eq!((failed(late), subject.get("a")), ("already compensated".to_owned(), None));
        if subject.kind().is_durable() {
            subject.reopen();
            let late = step(subject.participant(), "c", Execute, operation);
            assert_eq!(failed(late), "already compensated");
        }
    });
}

fn what_was_undone_is_not_done_again(group: Group) {
    each(group, |subject| {
        let operation = one_then_two(subject);
        step(subject.participant(), "c", Execute, operation.clone());
        step(subject.participant(), "c", Compensate, operation.clone());
        let late = step(subject.participant(), "c", Execute, operation);
        assert_eq!((failed(late), subject.get("a")), ("already compensated".to_owned(), Some(2)));
    });
}

fn an_operation_that_failed_leaves_no_row_and_may_be_asked_again(group: Group) {
    each(group, |subject| {
        let check = with_compensation(subject.change("a", Expect), Value::Null);
        let reason = failed(step(subject.participant(), "c", Execute, check.clone()));
        assert!(reason.contains("operation 'c:0'"), "{reason}");
        step(subject.participant(), "other", Execute, subject.change("a", Put(1)));
        let again = step(subject.participant(), "c", Execute, check.clone());
        assert_eq!(again, done(subject.result(Expect, true)));
        let undone = step(subject.participant(), "c", Compensate, check);
        assert_eq!((undone, subject.get("a")), (done(Value::Null), Some(1)));
    });
}

fn a_compensation_that_fails_can_be_asked_again(group: Group) {
    each(group, |subject| {
        let operation = with_compensation(subject.change("a", Put(1)), subject.change("b", Expect));
        step(subject.participant(), "c", Execute, operation.clone());
        let reason = failed(step(subject.participant(), "c", Compensate, operation.clone()));
        assert!(reason.contains("the compensation of operation 'c:0'"), "{reason}");
        step(subject.participant(), "other", Execute, subject.change("b", Put(1)));
        let undone = step(subject.participant(), "c", Compensate, operation);
        assert_eq!(undone, done(subject.result(Expect, true)));
    });
}

fn operations_of_one_coordination_and_coordinations_of_one_operation_are_apart(group: Group) {
    each(group, |subject| {
        let operations = ["a", "b"].map(|key| subject.change(key, Put(1))).to_vec();
        let mut call = step_call("c", Execute, operations);
        for (index, other) in [(0, None), (1, Some(1))] {
            call.step = index;
            let first = answer(|reply| subject.participant().execute(call.clone(), reply));
            assert_eq!(first, done(subject.result(Put(1), false)));
            assert_eq!((subject.get("a"), subject.get("b")), (Some(1), other));
        }
        let again = step(subject.participant(), "d", Execute, subject.change("a", Put(2)));
        assert_eq!((again, subject.get("a")), (done(subject.result(Put(2), true)), Some(2)));
    });
}

fn two_journals_that_share_a_store_do_not_meet_in_the_barrier(group: Group) {
    each(group, |subject| {
        let operation = subject.change("a", Put(1));
        step(subject.participant(), "c", Execute, operation.clone());
        step(subject.participant(), "d", Execute, subject.change("a", Put(2)));
        let other = ClusterId::new("cluster-2").unwrap();
        subject.participant().attach(&other, &store_name()).unwrap();
        let answer = step(subject.participant(), "c", Execute, operation);
        assert_eq!((answer, subject.get("a")), (done(subject.result(Put(1), true)), Some(1)));
    });
}

fn a_compensation_can_use_what_its_operation_gave_also_when_the_answer_was_lost(group: Group) {
    each(group, |subject| {
        let own = |name: &str| {
            let path = Value::List(vec![name.into()]);
            map(&[("$result", "c:0".into()), ("path", path)])
        };
        let compensation = if subject.kind().is_sql() {
            statement("INSERT INTO t (k, v) VALUES ('b', ?)", vec![own("rows_affected")])
        } else {
            map(&[("type", "check".into()), ("key", "a".into()), ("exists", own("existed"))])
        };
        let put = subject.change("a", Put(1));
        step(subject.participant(), "before", Execute, put.clone());
        let operation = with_compensation(put, compensation);
        step(subject.participant(), "c", Execute, operation.clone());
        let undone = step(subject.participant(), "c", Compensate, operation);
        assert!(matches!(undone, StepAnswer::Done { .. }), "{undone:?}");
    });
}

fn an_operation_can_use_what_an_earlier_one_gave(group: Group) {
    each(group, |subject| {
        let taken = map(&[("$result", "c:0".into()), ("path", Value::List(vec![0.into()]))]);
        let operation = if subject.kind().is_sql() {
            statement("INSERT INTO t (k, v) VALUES ('a', ?)", vec![taken])
        } else {
            map(&[("type", "put".into()), ("key", "a".into()), ("value", taken)])
        };
        let mut call = step_call("c", Execute, vec![subject.change("z", Put(1)), operation]);
        call.step = 1;
        let reason = failed(answer(|reply| subject.participant().execute(call.clone(), reply)));
        assert!(
            reason.contains("operation 'c:1'") && reason.contains("none are available"),
            "{reason}"
        );
        let earlier = subject.stored(5);
        call.context = StepResults::default().with(0, Arc::new(Value::List(vec![earlier])));
        let answer = answer(|reply| subject.participant().execute(call, reply));
        assert!(matches!(answer, StepAnswer::Done { .. }), "{answer:?}");
        assert_eq!(subject.get("a"), Some(5));
    });
}

#[test]
fn a_store_that_is_not_open_has_done_nothing() {
    let folder = TempDir::new().unwrap();
    let store = SqliteStore::new(folder.path().join("data.db"), "sqlite");
    assert!(
        passing(step(&store, "c", Execute, statement("SELECT 1", vec![]))).contains("not open")
    );
}

fn native_stores_serve_every_type_but_event_sourcing(group: Group) {
    each(group, |subject| {
        for kind in CoordinationType::ALL {
            let lacks = (kind == CoordinationType::EventSourcing).then_some("apply_event");
            assert_eq!(subject.participant().missing_for(kind), lacks);
        }
    });
}

fn only_a_compensation_in_the_stores_own_words_can_undo(group: Group) {
    each(group, |subject| {
        let can = |compensation: Option<Value>| {
            let operation = subject.change("a", Put(1));
            let operation = match compensation {
                Some(compensation) => with_compensation(operation, compensation),
                None => operation,
            };
            let call = step_call("c", Execute, vec![operation]);
            subject.participant().can_compensate(call.operation())
        };
        assert!(can(Some(Value::Null)) && can(Some(subject.change("a", Delete))));
        assert!(!can(None) && !can(Some("delete".into())));
        assert!(!can(Some(map(&[("type", "refund".into()), ("key", "a".into())]))));
        assert!(!can(Some(map(&[("type", "put".into())]))));
    });
}

fn an_id_whose_coordination_is_over_is_a_new_one_and_what_is_open_is_remembered(group: Group) {
    each(group, |subject| {
        let operation = one_then_two(subject);
        let store = subject.participant();
        let call = step_call("over", Execute, vec![operation.clone()]);
        for work in [Execute, Compensate] {
            step(store, "over", work, operation.clone());
        }
        step(store, "open", Execute, operation.clone());
        step(store, "other", Execute, subject.change("a", Put(7)));
        let over = vec![EndedCoordination {
            id: call.id().clone(),
            operations: vec![call.operation().id.clone()],
        }];
        assert_eq!(answer(|reply| store.clear(over, reply)), Ok(()));
        step(store, "open", Execute, operation.clone());
        assert_eq!(subject.get("a"), Some(7));
        let anew = step(store, "over", Execute, operation.clone());
        assert!(matches!(anew, StepAnswer::Done { .. }), "{anew:?}");
        assert_eq!(subject.get("a"), Some(1));
    });
}

fn a_transaction_id_that_is_used_again_can_be_prepared_and_aborted(group: Group) {
    each(group, |subject| {
        let store = subject.participant();
        for value in [1, 2] {
            assert_eq!(prepare(store, "t", vec![subject.change("a", Put(value))]), Vote::Commit);
            assert_eq!(commit(store, "t"), Acknowledgement::Done);
            let id = step_call("t", Execute, vec![subject.change("a", Put(1))]).id().clone();
            let over = vec![EndedCoordination { id, operations: Vec::new() }];
            assert_eq!(answer(|reply| store.clear(over, reply)), Ok(()));
        }
        assert_eq!(prepare(store, "t", vec![subject.change("a", Put(3))]), Vote::Commit);
        assert_eq!(abort(store, "t"), Acknowledgement::Done);
        assert_eq!(subject.get("a"), Some(2));
    });
}

#[test]
fn a_key_in_memory_that_is_prepared_is_neither_seen_nor_overwritten() {
    let store = MemoryStore::new("memory");
    attach(&store);
    prepare(&store, "held", vec![put("a", 1)]);
    for operation in [put("a", 2), delete("a")] {
        assert!(passing(step(&store, "c", Execute, operation)).contains("'held'"));
    }
    commit(&store, "held");
    let answer = step(&store, "c", Execute, put("a", 2));
    assert_eq!(answer, done(map(&[("existed", Value::Bool(true))])));
    assert_eq!(prepare(&store, "t", vec![put("a", 3)]), Vote::Commit);
}

in_each_group! {
    work_that_is_asked_twice_is_done_once_and_answers_as_the_first_time
    undoing_what_was_never_done_does_nothing_and_refuses_it_afterwards
    what_was_undone_is_not_done_again
    an_operation_that_failed_leaves_no_row_and_may_be_asked_again
    a_compensation_that_fails_can_be_asked_again
    operations_of_one_coordination_and_coordinations_of_one_operation_are_apart
    two_journals_that_share_a_store_do_not_meet_in_the_barrier
    a_compensation_can_use_what_its_operation_gave_also_when_the_answer_was_lost
    an_operation_can_use_what_an_earlier_one_gave
    native_stores_serve_every_type_but_event_sourcing
    only_a_compensation_in_the_stores_own_words_can_undo
    an_id_whose_coordination_is_over_is_a_new_one_and_what_is_open_is_remembered
    a_transaction_id_that_is_used_again_can_be_prepared_and_aborted
}
