//! Generates the queues, the schedule and the jobs of a seed. Clients repeat their calls at random
//! processes.

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use super::super::super::log::EPOCH;
use super::super::super::network::Network;
use super::super::super::world::{SETTLE_MAX, World};
use super::super::function::TOPIC;
use super::super::play::with_faults;
use super::super::{Flaw, request};
use super::checks::{check_controls, check_without_workers, rows, unfinished};
use super::{INTERVAL, Jobs, Kind, MESSAGES, SCHEDULE, STORE, WORKFLOW};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::engine::{Coordinator, EngineError};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::notes::OPTIONS_KEY;
use crate::model::request::RequestParts;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::dispatcher::{queue_id, schedule_id};
use crate::model::workflow::queue::{
    Change, Control, Declaration, Limits, QueueSpec, Rate, RunOptions,
};
use crate::model::workflow::run::{CANCEL_ID, MessageBody};
use crate::model::workflow::schedule::{Missed, Plan, ScheduleCommand, ScheduleDefinition, Times};

/// How long the producers have to free all slots, if no worker is left.
const WITHOUT_WORKERS: Duration = Duration::from_secs(40);

/// The timeouts of jobs, in microseconds.
const TIMEOUTS: [Option<i64>; 5] = [Some(300_000), None, None, Some(4_000_000), None];

/// The client of one job.
struct Client {
    id: CoordinationId,
    started_at: Timestamp,
    options: RunOptions,
    jobs: Arc<Jobs>,
    /// The number of its messages that have been acknowledged.
    sent: Arc<AtomicI64>,
}

fn call(world: &World, call: impl FnOnce(&Coordinator) + Send + 'static) {
    if let Some(process) = &world.processes[world.network.below(world.processes.len())] {
        let engine = process.coordinator.clone();
        process.host.inbox.add(world.network.now(), move || call(&engine));
    }
}

fn command(world: &World, command: ScheduleCommand) {
    let body = MessageBody::Schedule(command);
    call(world, |engine| engine.send(schedule_id(SCHEDULE), "".into(), body, Reply::new(drop)));
}

fn control(world: &World, queue: &QueueSpec, change: Change) {
    let (by, reason, at) = ("ann".to_owned(), String::new(), EPOCH + world.network.now());
    let controls = vec![Control { change, by, reason, at }];
    let declaration = Declaration { controls, ..Declaration::default() };
    let (id, body) =
        (queue_id(&queue.name), MessageBody::Declare(InstanceId::nobody(), declaration));
    call(world, |engine| engine.send(id, "".into(), body, Reply::new(drop)));
}

fn queue(network: &Network, name: &str) -> QueueSpec {
    let limits = Limits {
        max_running: network.pick(&[None, Some(1), Some(2), Some(3)]),
        max_per_key: network.pick(&[None, Some(1), Some(2)]),
        max_per_process: network.pick(&[None, None, Some(1), Some(2)]),
        rate: network
            .pick(&[None, Some(2), Some(3)])
            .map(|starts| Rate { starts, micros: 1_000_000 }),
    };
    QueueSpec { name: name.into(), limits }
}

/// The request that starts a job.
pub(super) fn request_of(
    id: &CoordinationId,
    at: Timestamp,
    options: &RunOptions,
    parent: Option<&CoordinationId>,
) -> RequestParts {
    let mut parts = request(id, (0, at), parent);
    let operation = vec![("store".into(), STORE.into()), ("type".into(), WORKFLOW.into())];
    (parts.stores, parts.operations) = (vec![STORE.into()], vec![Value::Map(operation)]);
    if let Value::Map(metadata) = &mut parts.metadata {
        let options = serde_json::to_string(options).unwrap();
        metadata.push((OPTIONS_KEY.into(), options.as_str().into()));
    }
    parts
}

impl Client {
    fn new(network: &Network, jobs: &Arc<Jobs>, number: usize) -> Self {
        use Kind::{Chat, Debounced, Latest, Nested, Parent, Queued, Replacing, Settled};
        let debounced = network.pick(&[Debounced, Settled, Latest]);
        let parent = network.pick(&[Parent, Nested]);
        let kinds = [Queued, Queued, Queued, parent, debounced, debounced, Replacing, Replacing];
        let kind = if number % 12 == 1 { Chat } else { network.pick(&kinds) };
        let key = network.pick(&[0, 0, 0, 1]);
        let id = CoordinationId::new(&format!("{kind:?}{key}@{number}")).unwrap();
        let is_delayed = kind.has_queue() && !kind.is_debounced() && network.chance(20);
        let mut options = RunOptions {
            priority: network.pick(&[0, 0, 1]),
            start_at: is_delayed.then(|| EPOCH + network.after(100, 6_000)),
            is_remote: network.chance(20),
            ..RunOptions::default()
        };
        if !options.is_remote {
            options = jobs.options_of(&id, options);
        } else if kind.has_queue() && network.chance(50) {
            options.queue =
                Some(QueueSpec { name: jobs.runs.name.clone(), ..QueueSpec::default() });
        }
        let (started_at, jobs) = (EPOCH + network.now(), Arc::clone(jobs));
        Self { id, started_at, options, jobs, sent: Arc::default() }
    }

    fn start(&self, world: &World) {
        let parts = request_of(&self.id, self.started_at, &self.options, None);
        call(world, |engine| engine.coordinate(parts, None, Reply::new(drop)));
    }

    fn act(&self, world: &World) {
        let (id, network) = (self.id.clone(), &world.network);
        let Some(row) = world.workflows.row(&id) else { return self.start(world) };
        match Kind::of(&id) {
            _ if row.ended_at().is_some() => {}
            Kind::Queued if network.chance(1) => {
                let body = MessageBody::cancel("a client wants it".to_owned());
                call(world, |engine| engine.send(id, CANCEL_ID.into(), body, Reply::new(drop)));
            }
            kind if kind.is_debounced() && network.chance(50) => {
                let (jobs, run) = (Arc::clone(&self.jobs), id.clone());
                let body = MessageBody::Value { topic: TOPIC.into(), value: id.as_str().into() };
                let reply = Reply::new(move |answer: Result<bool, EngineError>| {
                    lock(&jobs.observed).messaged.extend(matches!(answer, Ok(true)).then_some(run));
                });
                call(world, move |engine| engine.send(id.clone(), id.as_str().into(), body, reply));
            }
            Kind::Chat => {
                let sent = Arc::clone(&self.sent);
                let next = sent.load(Ordering::Relaxed) - network.pick(&[0, 0, 1, 4]);
                let number = next.clamp(0, MESSAGES - 1);
                let body = MessageBody::Value { topic: TOPIC.into(), value: number.into() };
                // A rejection also counts, so that a wrong one leaves a gap in the result.
                let reply = Reply::new(move |answer: Result<bool, EngineError>| {
                    sent.fetch_max(answer.map_or(0, |_| number + 1), Ordering::Relaxed);
                });
                call(world, move |engine| engine.send(id, number.to_string().into(), body, reply));
            }
            _ => {}
        }
    }
}

/// Starts jobs during faults, lets them finish, and checks them.
pub(super) fn play(world: &mut World, flaw: Option<Flaw>, has_deadlines: bool) {
    let (network, workflows) = (Arc::clone(&world.network), Arc::clone(&world.workflows));
    let (runs, steps) = (queue(&network, "runs"), queue(&network, "steps"));
    let missed = network.pick(&[Missed::All, Missed::Last, Missed::None]);
    network.note(|| format!("{runs:?}, {steps:?}, missed: {missed:?}"));
    let jobs = Arc::new(Jobs { runs, steps, observed: Mutex::default() });
    lock(&jobs.observed).producers.0 = network.pick(&[0, 0, 40, 60]);
    workflows.state().jobs = Some(Arc::clone(&jobs));
    let (id, workflow, times) = (SCHEDULE.into(), WORKFLOW.into(), Times::Every(INTERVAL));
    let definition = Arc::new(ScheduleDefinition {
        plan: Plan { id, workflow, time_parameter: None, times, missed },
        arguments: Value::Map(Vec::new()),
        metadata: Value::Map(Vec::new()),
    });
    let every = |millis| network.now().as_millis().is_multiple_of(millis);
    let (mut clients, has_operator) = (Vec::new(), jobs.steps.limits.max_running.is_none());
    with_faults(world, flaw, |world, schedule| {
        // A randomly timed fault rarely hits an attempt that has a slot.
        let holder = jobs.slot_holder().and_then(|it| world.index_of(&it));
        if let Some(index) = holder.filter(|_| network.below(1_000) < 4) {
            schedule.fault(world, index, network.pick(&["pause", "crash"]));
        }
        if network.below(1_000) < 8 {
            let mut client = Client::new(&network, &jobs, clients.len());
            if has_deadlines && matches!(Kind::of(&client.id), Kind::Queued | Kind::Chat) {
                client.options.timeout = network.pick(&TIMEOUTS);
            }
            client.start(world);
            clients.push(client);
        }
        if has_operator && every(700) {
            for row in ["runs", "steps"].iter().filter_map(|it| workflows.row(&queue_id(it))) {
                check_controls(&network, &row).unwrap_or_else(|invariant| network.fail(invariant));
            }
            // The workers check the declared limits, so an override does not raise them.
            let lower = Change::Override(Limits { max_running: Some(1), ..Limits::default() });
            let changes = [Change::Pause, Change::Resume, lower, Change::ClearOverride];
            let is_early = network.now() < Duration::from_secs(4);
            for queue in [&jobs.runs, &jobs.steps] {
                control(world, queue, if is_early { lower } else { network.pick(&changes) });
            }
        }
        if every(3_000) {
            command(world, ScheduleCommand::Define(Arc::clone(&definition)));
        }
        clients.iter().filter(|_| every(250)).for_each(|client| client.act(world));
    });
    world.end_faults();
    let producers = std::mem::take(&mut lock(&jobs.observed).producers).1;
    if world.processes.iter().flatten().all(|it| producers.contains(&it.host.instance)) {
        world.run_for(WITHOUT_WORKERS);
        check_without_workers(&workflows).unwrap_or_else(|invariant| network.fail(invariant));
        world.start(world.processes.len());
    }
    let until = network.now() + SETTLE_MAX;
    while !network.has_failed() {
        for queue in [&jobs.runs, &jobs.steps].into_iter().filter(|_| has_operator) {
            control(world, queue, Change::Resume);
            control(world, queue, Change::ClearOverride);
        }
        for client in &clients {
            client.act(world);
        }
        world.run_for(Duration::from_secs(1));
        let left: Vec<_> = rows(&workflows).iter().filter_map(|row| unfinished(row)).collect();
        if left.is_empty() {
            let verdict = jobs.check_final_state(&workflows, missed);
            return verdict.unwrap_or_else(|invariant| network.fail(invariant));
        }
        if network.now() >= until {
            network.fail(format!("it does not end without faults: {left:?}"));
        }
        command(world, ScheduleCommand::Delete);
    }
}
