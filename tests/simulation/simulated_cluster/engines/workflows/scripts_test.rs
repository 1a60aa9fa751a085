//! Races of workflow runs, each scripted step by step without random faults.

use std::sync::mpsc;
use std::time::Duration;

use super::super::scripts_test::{MOMENT, script};
use super::super::world::World;
use super::checks::{history, status};
use super::program::{Declaration, Fate, Operation, Program};
use crate::base::reply::Reply;
use crate::engine::EngineError;
use crate::model::ids::CoordinationId;
use crate::model::outcome::{OutcomeKind, TransactionState};
use crate::model::workflow::run::RunState;

fn id() -> CoordinationId {
    CoordinationId::new("run").unwrap()
}

/// Starts a run in process 0, and waits until it is recorded.
fn start(world: &mut World, operations: Vec<Operation>) {
    let started = world.start_run(0, &id(), Program { operations, ..Program::default() });
    assert_eq!(world.kind_of(&started), OutcomeKind::Unknown);
}

fn is_in(world: &World, state: RunState) -> bool {
    world.workflows.row(&id()).is_some_and(|row| status(&row).state == state)
}

fn is_suspended(world: &World) -> bool {
    world.workflows.row(&id()).is_some_and(|row| row.owner.is_asleep())
}

fn end(world: &mut World) -> TransactionState {
    world.run_until("its end", |world| world.facts(&id()).is_some_and(|it| it.end.is_some()));
    world.facts(&id()).unwrap().end.unwrap()
}

/// The gauges of process 0 that count something, as `name[labels]`.
fn raised_gauges(world: &mut World) -> Vec<String> {
    let (sender, gauges) = mpsc::channel();
    world.process(0).call(|engine| engine.gauges(Reply::new(move |it| drop(sender.send(it)))));
    let samples = gauges.try_recv().unwrap().unwrap().into_iter();
    let raised = samples.filter(|it| format!("{:?}", it.value) != "Number(0.0)");
    let names = raised.map(|it| format!("{}{:?}", it.metric.name, it.labels));
    names.filter(|name| !name.contains("journal") && !name.contains("engine")).collect()
}

#[test]
fn a_run_that_was_taken_over_is_not_suspended_by_its_former_owner() {
    script(2, |world| {
        start(world, vec![Operation::Receive(None)]);
        world.stall(0, true);
        let is_sent = world.send(1, &id(), "one");
        assert_eq!(world.answer(&is_sent), Ok(true));
        assert_eq!(end(world), TransactionState::Committed);
        world.stall(0, false);
        world.run_until("that it lets go", |world| world.driven(0).is_empty());
        assert!(!is_suspended(world));
    });
}

#[test]
fn a_message_that_races_with_a_suspension_or_wakes_the_run_is_received() {
    for is_race in [true, false] {
        script(2, move |world| {
            start(world, vec![Operation::Receive(None)]);
            world.stall(0, is_race);
            world.run_for(MOMENT * 3);
            assert_eq!(is_suspended(world), !is_race);
            let is_sent = world.send(1, &id(), "one");
            assert_eq!(world.answer(&is_sent), Ok(true));
            world.stall(0, false);
            // Neither process polls within this time.
            world.run_for(MOMENT);
            assert_eq!(world.facts(&id()).unwrap().end, Some(TransactionState::Committed));
        });
    }
}

#[test]
fn a_message_that_races_with_the_end_is_reported_as_unread() {
    script(2, |world| {
        start(world, vec![Operation::Sleep(MOMENT)]);
        world.stall(0, true);
        world.run_for(MOMENT * 3);
        let is_sent = world.send(1, &id(), "one");
        assert_eq!(world.answer(&is_sent), Ok(true));
        world.stall(0, false);
        assert_eq!(end(world), TransactionState::Committed);
        assert_eq!(status(&world.workflows.row(&id()).unwrap()).unread, [("news".into(), 1)]);
        let is_sent = world.send(1, &id(), "two");
        assert_eq!(world.answer(&is_sent), Ok(false));
    });
}

#[test]
fn a_message_just_before_the_start_is_not_told_that_the_run_has_finished() {
    script(1, |world| {
        let is_sent = world.send(0, &id(), "early");
        start(world, vec![Operation::Sleep(MOMENT)]);
        assert!(matches!(world.answer(&is_sent), Err(EngineError::NotFound { .. })));
    });
}

#[test]
fn an_owner_that_was_replaced_during_a_delay_makes_no_further_attempt() {
    script(2, |world| {
        let (fate, max_retries) = (Fate::Fails, Some(1));
        let step = Declaration { fate, max_retries, is_slow: true, ..Declaration::default() };
        start(world, vec![Operation::call(step)]);
        world.run_until("the delay", |world| is_in(world, RunState::Retrying));
        world.stall(0, true);
        assert_eq!(end(world), TransactionState::Aborted);
        world.stall(0, false);
        world.run_until("that it lets go", |world| world.driven(0).is_empty());
        assert_eq!(history(&world.workflows.row(&id()).unwrap()).calls[&0].attempts.count, 2);
        assert_eq!(world.network.times("errors"), 2);
    });
}

#[test]
fn a_waiting_run_is_neither_undelivered_nor_part_of_the_recovery_backlog() {
    script(1, |world| {
        start(world, vec![Operation::Sleep(Duration::from_secs(5))]);
        world.crash(0);
        world.start(0);
        world.run_until("the takeover", |world| !world.driven(0).is_empty());
        world.run_for(MOMENT / 2);
        let gauges = raised_gauges(world);
        let is_counted = |word| gauges.iter().any(|name| name.contains(word));
        assert!(is_counted(r#"workflow_runs["waiting"]"#), "{gauges:?}");
        assert!(!["delivering", "backlog", "in_doubt"].into_iter().any(is_counted), "{gauges:?}");
    });
}
