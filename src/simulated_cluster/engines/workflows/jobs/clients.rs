//! Generates the queues, the schedule and the jobs of a seed. Clients repeat their calls at random
//! processes.

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};

use super::super::super::log::EPOCH;
use super::super::super::network::Network;
use super::super::super::world::{SETTLE_MAX, World};
use super::super::function::TOPIC;
use super::super::play::with_faults;
use super::super::request;
use super::checks::{rows, unfinished};
use super::{INTERVAL, Jobs, Kind, MESSAGES, SCHEDULE, STORE, WORKFLOW, key_of};
use crate::base::reply::Reply;
use crate::engine::{Coordinator, EngineError};
use crate::model::dispatcher::schedule_id;
use crate::model::ids::CoordinationId;
use crate::model::notes::OPTIONS_KEY;
use crate::model::queue::{Limits, QueueSpec, Rate, RunOptions, Succession};
use crate::model::run::{CANCEL_ID, MessageBody};
use crate::model::schedule::{Missed, Plan, ScheduleCommand, ScheduleDefinition, Times};
use crate::model::time::Timestamp;
use crate::model::value::Value;

/// The client of one job.
struct Client {
    id: CoordinationId,
    started_at: Timestamp,
    options: RunOptions,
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

fn queue(network: &Network, name: &str) -> QueueSpec {
    let limits = Limits {
        max_running: network.pick(&[None, Some(1), Some(2), Some(3)]),
        max_per_key: network.pick(&[None, Some(1), Some(2)]),
        rate: network
            .pick(&[None, Some(2), Some(3)])
            .map(|starts| Rate { starts, micros: 1_000_000 }),
    };
    QueueSpec { name: name.into(), limits }
}

impl Client {
    fn new(network: &Network, jobs: &Jobs, number: usize) -> Self {
        let kinds = [Kind::Queued, Kind::Queued, Kind::Debounced, Kind::Replacing];
        let kind = if number % 12 == 1 { Kind::Chat } else { network.pick(&kinds) };
        let key = network.pick(&[0, 0, 0, 1]);
        let id = CoordinationId::new(&format!("{kind:?}{key}@{number}")).unwrap();
        let succession = match kind {
            Kind::Debounced => Some(Succession {
                debounce: Some(700_000),
                debounce_max: Some(2_000_000),
                replaces: false,
            }),
            Kind::Replacing => Some(Succession { replaces: true, ..Succession::default() }),
            _ => None,
        };
        let is_delayed = kind.has_queue() && network.chance(20);
        let options = RunOptions {
            queue: kind.has_queue().then(|| jobs.runs.clone()),
            succession,
            key: key_of(&id).into(),
            priority: network.pick(&[0, 0, 1]),
            start_at: is_delayed.then(|| EPOCH + network.after(100, 6_000)),
        };
        Self { id, started_at: EPOCH + network.now(), options, sent: Arc::default() }
    }

    fn start(&self, world: &World) {
        let mut parts = request(&self.id, (0, self.started_at), None);
        let operation = vec![("store".into(), STORE.into()), ("type".into(), WORKFLOW.into())];
        (parts.stores, parts.operations) = (vec![STORE.into()], vec![Value::Map(operation)]);
        if let Value::Map(metadata) = &mut parts.metadata {
            let options = serde_json::to_string(&self.options).unwrap();
            metadata.push((OPTIONS_KEY.into(), options.as_str().into()));
        }
        call(world, |engine| engine.coordinate(parts, None, Reply::new(drop)));
    }

    fn act(&self, world: &World) {
        let (id, network) = (self.id.clone(), &world.network);
        let Some(row) = world.workflows.row(&id) else { return self.start(world) };
        match Kind::of(&id) {
            _ if row.ended_at().is_some() => {}
            Kind::Queued if network.chance(1) => {
                let body = MessageBody::Cancel { reason: "a client wants it".to_owned() };
                call(world, |engine| engine.send(id, CANCEL_ID.into(), body, Reply::new(drop)));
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
pub(super) fn play(world: &mut World) {
    let (network, workflows) = (Arc::clone(&world.network), Arc::clone(&world.workflows));
    let (runs, steps) = (queue(&network, "runs"), queue(&network, "steps"));
    let missed = network.pick(&[Missed::All, Missed::Last, Missed::None]);
    network.note(|| format!("{runs:?}, {steps:?}, missed: {missed:?}"));
    let jobs = Arc::new(Jobs { runs, steps, observed: Mutex::default() });
    workflows.state().jobs = Some(Arc::clone(&jobs));
    let (id, workflow, times) = (SCHEDULE.into(), WORKFLOW.into(), Times::Every(INTERVAL));
    let definition = Arc::new(ScheduleDefinition {
        plan: Plan { id, workflow, time_parameter: None, times, missed },
        arguments: Value::Map(Vec::new()),
        metadata: Value::Map(Vec::new()),
    });
    let every = |millis| network.now().as_millis().is_multiple_of(millis);
    let mut clients = Vec::new();
    with_faults(world, None, |world, schedule| {
        // A randomly timed fault rarely hits an attempt that has a slot.
        let holder = jobs.slot_holder().and_then(|it| world.index_of(&it));
        if let Some(index) = holder.filter(|_| network.below(1_000) < 4) {
            schedule.fault(world, index, network.pick(&["pause", "crash"]));
        }
        if network.below(1_000) < 8 {
            let client = Client::new(&network, &jobs, clients.len());
            client.start(world);
            clients.push(client);
        }
        if every(3_000) {
            command(world, ScheduleCommand::Define(Arc::clone(&definition)));
        }
        clients.iter().filter(|_| every(250)).for_each(|client| client.act(world));
    });
    world.end_faults();
    let until = network.now() + SETTLE_MAX;
    while !network.has_failed() {
        for client in &clients {
            client.act(world);
        }
        world.run_for(std::time::Duration::from_secs(1));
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
