//! Tests what dispatchers decide from the roster, the registry behind it, and the watchdog.

use super::*;
use crate::model::value::Value;
use crate::model::workflow::dispatcher::{queue_id, schedule_id};
use crate::model::workflow::queue::{Claim, Declaration, Limits, Signature, Stage};
use crate::model::workflow::schedule::{Missed, Plan, ScheduleCommand, ScheduleDefinition, Times};

const SECOND: Duration = Duration::from_secs(1);

fn declaration(workflow: &str, required: &[&str]) -> Declaration {
    let required = required.iter().map(|it| (*it).into()).collect();
    let workflows = vec![Signature { name: workflow.into(), required, ..Signature::default() }];
    Declaration { workflows, ..Declaration::default() }
}

/// A roster of processes, each with the name of its one workflow.
fn roster(workers: &[(&str, &str)]) -> Roster {
    let workers = workers.iter().map(|(name, it)| (instance(name), declaration(it, &[])));
    let alive = workers.clone().map(|(instance, _)| instance).collect();
    Roster { alive, workers: workers.collect(), ..Roster::default() }
}

#[test]
fn a_slot_is_granted_only_while_a_process_with_the_workflow_has_capacity() {
    let own = roster(&[("one", "ingest")]);
    let mut queue = Driver::start_in(own.clone(), &queue_id("gpu"), Timestamp(0));
    queue.roster = own;
    let limits = Limits { max_running: Some(4), max_per_process: Some(2), ..Limits::default() };
    queue.send(MessageBody::Declare(instance("one"), limits.into()));
    for (number, workflow) in
        (0..).zip(["removed", "ingest", "ingest", "ingest", "ingest", "ingest"])
    {
        queue.request(number, Claim { workflow: workflow.into(), ..Claim::default() });
    }
    queue.wait_until(queue.now + MINUTE);
    assert_eq!(queue.grants(), [1, 2]);
    queue.roster = roster(&[("one", "ingest"), ("two", "ingest"), ("three", "ingest")]);
    queue.wait_until(queue.now + MINUTE);
    assert_eq!(queue.grants(), [3, 4]);
    queue.roster = roster(&[("one", "ingest"), ("two", "removed")]);
    queue.wait_until(queue.now + MINUTE);
    queue.report(1, Stage::Released, None);
    queue.wait_until(queue.now + MINUTE);
    assert!(queue.grants().starts_with(&[0]));
}

#[test]
fn a_schedule_waits_for_a_process_that_accepts_its_arguments() {
    let own = roster(&[("one", "other")]);
    let mut schedule = Driver::start_in(own.clone(), &schedule_id("nightly"), Timestamp(0));
    schedule.roster = own;
    let (id, workflow, times) = ("nightly".into(), "tidy".into(), Times::Every(1_000_000));
    let plan =
        Plan { id, workflow, time_parameter: Some("at".into()), times, missed: Missed::Last };
    let (arguments, metadata) = (Value::Map(Vec::new()), Value::Map(Vec::new()));
    let definition = Arc::new(ScheduleDefinition { plan, arguments, metadata });
    schedule.send(MessageBody::Schedule(ScheduleCommand::Define(definition)));
    let closing = Declaration { is_closing: true, ..declaration("tidy", &["at"]) };
    let unfit = [declaration("clean", &[]), declaration("tidy", &["at", "user"]), closing];
    for declared in unfit {
        schedule.roster.workers.insert(instance("two"), declared);
        schedule.wait_until(schedule.now + MINUTE);
        assert!(schedule.sent.is_empty());
    }
    schedule.roster.workers.insert(instance("two"), declaration("tidy", &["at"]));
    schedule.wait_until(schedule.now + MINUTE);
    assert_eq!(schedule.sent.len(), 1);
}

#[test]
fn the_registry_drops_exited_instances_but_remembers_their_workflows() {
    let mut registry = Driver::start(&queue_id(REGISTRY), Timestamp(0));
    for number in 0..100 {
        let (own, workflow) = (instance(&format!("p{number}")), format!("w{}", number / 50));
        registry.roster.alive = [own.clone()].into();
        registry.send(MessageBody::Declare(own, declaration(&workflow, &[])));
    }
    let found = Roster::of(&registry.log, [instance("p99")]);
    assert!(found.has("w1") && !found.has("w0") && found.known.contains("w0"));
    assert!(entries_of(&registry.log).count() < 50);
    let older = instance(&"0".repeat(32));
    assert!(Roster::of(&registry.log, [older]).has("w0"));
}

#[test]
fn the_watchdog_replaces_only_a_dispatcher_that_ignores_a_message() {
    let (mut watchdog, mut now) = (Watchdog::default(), Timestamp(0));
    let mut observe = |batches, messages| {
        now = now + SECOND;
        watchdog.observe(now, Progress { written: (1, batches), messages })
    };
    assert_eq!([observe(1, 1), observe(1, 1)], [None, Some(Remedy::Probe)]);
    assert_eq!([observe(2, 2), observe(2, 2), observe(2, 2)], [None; 3]);
    assert_eq!([observe(2, 3), observe(2, 3), observe(2, 3)], [None, None, Some(Remedy::Replace)]);
}
