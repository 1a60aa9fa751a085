//! Tests what dispatchers decide from the roster, the registry behind it, and the watchdog.

use super::queues::run;
use super::*;
use crate::model::value::Value;
use crate::model::workflow::dispatcher::{queue_id, schedule_id};
use crate::model::workflow::queue::{
    Claim, Declaration, Limits, PLACEHOLDER, Report, Signature, Stage,
};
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

/// A queue with one slot per key, in the process of "debit". Another one has "credit".
fn accounts() -> Driver {
    let own = roster(&[("one", "debit")]);
    let mut queue = Driver::start_in(own, &queue_id("accounts"), Timestamp(0));
    queue.roster = roster(&[("one", "debit"), ("two", "credit")]);
    let limits = Limits { max_per_key: Some(1), ..Limits::default() };
    queue.send(MessageBody::Declare(instance("one"), limits.into()));
    queue
}

fn placeholder(number: u64, claim: &Claim) -> MessageBody {
    MessageBody::Report(Box::new(Report::placeholder(
        run(number),
        claim.workflow.clone(),
        // The starters of the others do not know their keys.
        if number.is_multiple_of(2) { claim.key.clone() } else { "".into() },
        claim.at,
    )))
}

#[test]
fn the_runs_of_a_key_keep_their_order_whenever_their_keys_become_known() {
    for seed in 0..40 {
        let mut random = Random(seed << 32);
        let mut queue = accounts();
        // The open runs that have a worker, in the order of their starts.
        let mut open = std::collections::BTreeMap::new();
        let mut unresolved = Vec::new();
        let mut running = Vec::new();
        for number in 0..1_000 {
            match random.below(12) {
                0 if number < 200 => queue.restart(),
                1 => queue.send(MessageBody::Compact),
                2 => queue.wait_until(queue.now + 3 * SECOND),
                3..6 if number < 200 => {
                    let workflow = random.pick(&["credit", "credit", "debit", "debit", "removed"]);
                    let claim = Claim {
                        key: random.pick(&["a", "b", "c"]).into(),
                        at: Timestamp(i64::try_from(number).unwrap()),
                        workflow: workflow.into(),
                        ..Claim::default()
                    };
                    if random.below(3) == 0 {
                        queue.request(number, claim.clone());
                    } else {
                        queue.send(placeholder(number, &claim));
                        unresolved.extend((workflow != "removed").then_some(number));
                    }
                    open.extend((workflow != "removed").then_some((number, claim)));
                }
                6..9 if !unresolved.is_empty() => {
                    let run = unresolved.swap_remove(random.below(unresolved.len()));
                    queue.request(run, open[&run].clone());
                    if random.below(4) == 0 {
                        queue.send(placeholder(run, &open[&run]));
                    }
                }
                9.. if !running.is_empty() => {
                    let run = running.swap_remove(random.below(running.len()));
                    open.remove(&run);
                    queue.report(run, Stage::Released, None);
                }
                _ => {}
            }
            for run in queue.grants() {
                let first = open.iter().find(|(_, it)| it.key == open[&run].key);
                assert_eq!(first.map(|it| *it.0), Some(run), "seed {seed}");
                running.extend((!running.contains(&run)).then_some(run));
            }
        }
        assert!(open.is_empty(), "seed {seed}: {open:?}");
    }
}

#[test]
fn a_first_worker_gets_no_grant_before_its_placeholders_are_read() {
    let mut queue = accounts();
    let with_credit = std::mem::replace(&mut queue.roster, roster(&[("one", "debit")]));
    let earlier = Claim { key: "a".into(), workflow: "credit".into(), ..Claim::default() };
    queue.request(2, Claim { at: Timestamp(2), ..earlier.clone() });
    // Behind a pooler, there is no notification until the next poll.
    let message =
        Message { id: "".into(), sent_at: queue.now, body: placeholder(1, &earlier), lender: None };
    queue.log.messages.push(Arc::new(message));
    queue.log.summary.messages += 1;
    queue.roster = with_credit;
    queue.wait_until(queue.now + 3 * SECOND);
    queue.request(1, earlier);
    assert_eq!(queue.grants(), [1]);
}

#[test]
fn a_placeholder_with_a_key_holds_back_only_that_key() {
    let mut queue = accounts();
    let claim =
        |key: &str| Claim { key: key.into(), workflow: "credit".into(), ..Claim::default() };
    queue.send(placeholder(0, &claim("a")));
    queue.request(1, claim("a"));
    queue.request(2, claim("b"));
    assert_eq!(queue.grants(), [2]);
}

#[test]
fn a_lingering_placeholder_is_probed_with_a_back_off_until_its_run_returns_it() {
    let mut queue = accounts();
    let stored = r#"{"ticket":["run 0",1099511627776],"stage":"requested","claim":{"priority":0,
        "at":0,"workflow":"credit","is_resumption":true},"limits":{},"declared_by":null}"#;
    let report: Report = serde_json::from_str(stored).unwrap();
    assert_eq!(report.ticket.1, PLACEHOLDER);
    queue.send(MessageBody::Report(Box::new(report.clone())));
    queue.request(1, Claim { key: "a".into(), at: Timestamp(1), ..Claim::default() });
    queue.wait_until(queue.now + MINUTE);
    assert!((3..10).contains(&queue.sent.len()) && queue.grants().is_empty());
    assert_eq!(load_of_queue(&queue.log).waiting, 1);
    let release = Report { stage: Stage::Released, claim: None, ..report };
    queue.send(MessageBody::Report(Box::new(release)));
    assert_eq!(queue.grants(), [1]);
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

#[test]
fn a_workflow_that_moves_here_gets_no_grant_before_its_placeholders_are_read() {
    let credit_in = |name: &str| {
        let mut both = roster(&[("one", "debit"), ("two", "credit")]);
        let worker = both.workers.get_mut(&instance("two")).unwrap();
        worker.workflows[0].keyed_queue = Some(name.into());
        both
    };
    let mut queue = accounts();
    // A run without a worker makes the queue read the roster regularly.
    queue.roster = credit_in("former");
    queue.request(9, Claim { key: "z".into(), workflow: "removed".into(), ..Claim::default() });
    queue.wait_until(queue.now + 3 * SECOND);
    queue.roster = roster(&[("one", "debit")]);
    queue.wait_until(queue.now + MINUTE);
    let earlier = Claim { key: "a".into(), workflow: "credit".into(), ..Claim::default() };
    queue.request(2, Claim { at: Timestamp(2), ..earlier.clone() });
    let message =
        Message { id: "".into(), sent_at: queue.now, body: placeholder(1, &earlier), lender: None };
    queue.log.messages.push(Arc::new(message));
    queue.log.summary.messages += 1;
    queue.roster = credit_in("accounts");
    queue.wait_until(queue.now + 3 * SECOND);
    queue.request(1, earlier);
    assert_eq!(queue.grants(), [1]);
}
