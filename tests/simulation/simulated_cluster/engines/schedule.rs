//! Generates a run's client calls and faults from its seed.
//!
//! The seed also determines the frequency of each kind, so some runs omit a kind entirely. A fault
//! that is always present can mask the effects of another.

use std::sync::Arc;
use std::time::Duration;

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::workflow::dispatcher::{DROPPED, queue_id};

use super::log::News;
use super::network::{Network, Weather};
use super::work::{Fate, Kind, Work};
use super::world::World;

/// The time at which client calls and faults stop.
const FAULTS_END_AT: Duration = Duration::from_secs(20);
/// How many of the most recent ids the clients reuse.
const RECENT: usize = 8;

pub(super) const FAULTS: [&str; 7] = ["crash", "crash", "close", "pause", "cut", "stall", "outage"];

type Action = Box<dyn FnOnce(&mut World)>;

pub(super) struct Schedule {
    network: Arc<Network>,
    works: Vec<Work>,
    planned: Vec<(Duration, Action)>,
    /// When each process's current fault ends, so that its faults do not overlap.
    faulty_until: Vec<Duration>,
    resources: usize,
}

/// Runs the phase that injects faults.
pub(super) fn play(world: &mut World) {
    let network = Arc::clone(&world.network);
    let count = network.pick(&[1, 2, 2, 3, 3]);
    world.options.concurrent_max = network.pick(&[2, 100, 100]);
    world.options.queued_max = network.pick(&[3, 10_000, 10_000]);
    let weather = Weather { lost: network.pick(&[0, 1, 5]), slow: network.pick(&[0, 2, 10]) };
    network.set_weather(weather);
    // The number of faults per 1,000 turns.
    let faults = network.pick(&[0, 1, 2, 4]);
    network.note(|| format!("{count} processes, {weather:?}, {faults} faults in 1000 turns"));
    (0..count).for_each(|index| world.start(index));
    let mut schedule = Schedule::new(Arc::clone(&network), count);
    schedule.resources = network.pick(&[2, 8, 1_000]);
    while network.now() < FAULTS_END_AT && !network.has_failed() {
        if network.chance(2) {
            schedule.new_work(count, world.has_follow_ups);
        }
        if network.chance(2) && !schedule.works.is_empty() {
            let back = network.below(schedule.works.len().min(RECENT));
            let work = schedule.works[schedule.works.len() - 1 - back].clone();
            schedule.burst(&work, network.below(count), count);
        }
        if network.chance(1) {
            for id in world.open_ids().into_iter().filter(|_| network.chance(10)) {
                schedule.redrive(world, id);
            }
        }
        schedule.follow_news(world, count);
        if network.below(1_000) < faults {
            schedule.fault(world, network.below(count), network.pick(&FAULTS));
        }
        // Transactions stay prepared only briefly, so a randomly timed fault rarely hits one.
        if network.below(1_000) < 2 * faults
            && let Some(index) = world.servers[1].holder().and_then(|it| world.index_of(&it))
        {
            schedule.fault(world, index, network.pick(&["pause", "pause", "stall", "crash"]));
        }
        schedule.run_due(world);
        world.tick();
    }
}

impl Schedule {
    pub(super) fn new(network: Arc<Network>, processes: usize) -> Self {
        let faulty_until = vec![Duration::ZERO; processes];
        Self { network, works: Vec::new(), planned: Vec::new(), faulty_until, resources: 1 }
    }

    pub(super) fn run_due(&mut self, world: &mut World) {
        let now = self.network.now();
        let due: Vec<_> = self.planned.extract_if(.., |(at, _)| *at <= now).collect();
        for (_, action) in due {
            action(world);
        }
    }

    /// When the last fault so far ends, or zero if there was none.
    pub(super) fn last_fault_end(&self) -> Duration {
        self.faulty_until.iter().copied().max().unwrap_or_default()
    }

    /// Keeps other faults away from all processes until this time.
    pub(super) fn reserve(&mut self, until: Duration) {
        self.faulty_until.fill(until + Duration::from_millis(10));
    }

    pub(super) fn plan(&mut self, at: Duration, action: impl FnOnce(&mut World) + 'static) {
        self.planned.push((at, Box::new(action)));
    }

    fn new_work(&mut self, processes: usize, has_follow_ups: bool) {
        let network = Arc::clone(&self.network);
        let (transaction, saga, delivery) = (Kind::Transaction, Kind::Saga, Kind::Delivery);
        let kind =
            network.pick(&[transaction, transaction, saga, saga, delivery, delivery, Kind::Run]);
        let mut work = Work::new(&format!("c{}", self.works.len()), kind);
        work.has_follow_up = has_follow_ups && kind == transaction;
        if kind != Kind::Run {
            work.fate =
                network.pick(&[Fate::Succeeds, Fate::Succeeds, Fate::IsRefused, Fate::Parks]);
            work.consistency =
                network.pick(&[work.consistency, work.consistency, "session", "eventual"]);
            work.resource = format!("r{}", network.below(self.resources));
            work.timeout_seconds = network.pick(&[0.3, 3.0, 30.0]);
        }
        self.works.push(work.clone());
        let (process, same) = (network.below(processes), work.clone());
        self.plan(network.now(), move |world| drop(world.submit(process, &same)));
        if network.chance(60) {
            self.burst(&work, process, processes);
        }
    }

    /// Plans a few calls about one id in quick succession, most of them to one process.
    fn burst(&mut self, work: &Work, usual: usize, processes: usize) {
        let network = Arc::clone(&self.network);
        let spread = network.pick(&[0, 20, 200]);
        for _ in 0..=network.below(4) {
            let process = if network.chance(75) { usual } else { network.below(processes) };
            let (work, choice) = (work.clone(), network.below(100));
            let decision = network.pick(&[Decision::Commit, Decision::Abort]);
            self.plan(network.after(0, spread), move |world| {
                let id = &work.id;
                match choice {
                    0..15 if work.kind == Kind::Run => drop(world.send(process, id, "news")),
                    15..20 if work.kind == Kind::Run => drop(world.cancel(process, id)),
                    0..35 => drop(world.submit(process, &work)),
                    35..50 => drop(world.submit(process, &work.other())),
                    50..62 => drop(world.status(process, id)),
                    62..76 => drop(world.describe(process, id)),
                    76..84 => drop(world.wait_for(process, id)),
                    84..89 => drop(world.is_listed(process, id)),
                    89..96 => drop(world.abort(process, id)),
                    96..98 => drop(world.redrive(process, (id, 1), true)),
                    _ => drop(world.resolve(process, id, decision)),
                }
            });
        }
    }

    /// Clients retry orphaned requests, and operators redrive newly adopted coordinations.
    fn follow_news(&mut self, world: &World, processes: usize) {
        let news = std::mem::take(&mut world.cluster.leader().news);
        let network = Arc::clone(&self.network);
        for news in news.into_iter().filter(|_| network.chance(80)) {
            match news {
                // No client has requested the list of dropped work.
                News::Adopted(id) | News::Orphaned(id) if id == queue_id(DROPPED) => {}
                // Nor has any client requested a follow-up.
                News::Orphaned(id) if !world.ids.contains(&id) && world.has_follow_ups => {}
                News::Adopted(id) => self.redrive(world, id),
                News::Orphaned(id) => {
                    let work = self.works.iter().find(|work| work.id == id).unwrap().clone();
                    let process = network.below(processes);
                    self.plan(network.now(), move |world| drop(world.submit(process, &work)));
                }
            }
        }
    }

    /// Redrives a parked step of this coordination at its owner, usually after a repair.
    fn redrive(&mut self, world: &World, id: CoordinationId) {
        let step = world.facts(&id).and_then(|facts| facts.parked.first().copied());
        let (Some(step), Some(owner)) = (step, world.owner_of(&id)) else { return };
        if self.network.chance(70) {
            lock(&world.by_hand).repaired.insert(id.clone());
        }
        let delay_max = self.network.pick(&[0, 0, 25]);
        let (names_id, at) = (self.network.chance(50), self.network.after(0, delay_max));
        self.plan(at, move |world| drop(world.redrive(owner, (&id, step), names_id)));
    }

    pub(super) fn fault(&mut self, world: &mut World, index: usize, fault: &'static str) {
        let network = Arc::clone(&self.network);
        if network.now() <= self.faulty_until[index] || world.processes[index].is_none() {
            return;
        }
        // Sessions last two seconds, so a long fault causes the process to be replaced.
        let until =
            if network.chance(50) { network.after(20, 800) } else { network.after(2_500, 6_000) };
        self.faulty_until[index] = until + Duration::from_millis(10);
        network.count(fault);
        network.note(|| format!("fault of process {index} until {until:?}: {fault}"));
        let server = Arc::clone(&world.servers[network.below(world.servers.len())]);
        let switch = move |world: &mut World, is_on: bool| match fault {
            "pause" => world.process(index).is_paused = is_on,
            "cut" => world.process(index).node.is_cut_off.set(is_on),
            "stall" => world.process(index).node.is_stalled.set(is_on),
            "outage" => server.is_down.set(is_on),
            "close" if is_on => {
                let process = world.process(index);
                process.host.is_closing.set(true);
                process.call(|engine| engine.close(Reply::new(drop)));
            }
            _ if is_on => world.crash(index),
            _ => {
                world.crash(index);
                world.start(index);
            }
        };
        switch(world, true);
        self.plan(until, move |world| switch(world, false));
    }
}
