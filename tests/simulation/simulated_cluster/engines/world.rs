//! The processes, log and stores of one run, and the loop that schedules them.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use crate::base::reply::Reply;
use crate::base::simulated;
use crate::base::sync::lock;
use crate::engine::Options;
use crate::engine::planted::Bug;
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::workflow::dispatcher::{DROPPED, queue_id};

use super::checks::{self, Facts};
use super::dependencies::Dependencies;
use super::log::{Cluster, EPOCH, Node};
use super::network::{Host, Network, Report, Weather};
use super::process::{Adapters, Process};
use super::protocols::Model;
use super::store::{ByHand, Server};
use super::work::STORES;
use super::workflows::Workflows;

/// The length of a turn.
pub(super) const TICK: Duration = Duration::from_millis(5);
/// The time allowed for all work to finish after the faults stop.
pub(super) const SETTLE_MAX: Duration = Duration::from_secs(120);

pub(super) struct World {
    pub(super) network: Arc<Network>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) servers: Vec<Arc<Server>>,
    /// `None` between a crash and the next start.
    pub(super) processes: Vec<Option<Process>>,
    pub(super) by_hand: Arc<Mutex<ByHand>>,
    /// Every id that was submitted.
    pub(super) ids: BTreeSet<CoordinationId>,
    pub(super) options: Options,
    /// Replaces the memory stores in the runs of `protocols`.
    pub(super) model: Option<Arc<Model>>,
    pub(super) workflows: Arc<Workflows>,
    /// The index of a process that has a journal of its own, and that journal.
    pub(super) separate: Option<(usize, Arc<Cluster>)>,
    /// Set if the locks and the decisions are not in the journal's cluster.
    pub(super) dependencies: Option<Arc<Dependencies>>,
    /// Whether the transactions of `schedule` have an operation with `after_commit`.
    pub(super) has_follow_ups: bool,
    /// The nodes of crashed processes, whose proposals are still in flight.
    dead_nodes: Vec<Arc<Node>>,
    starts: u32,
}

/// Runs a simulation on a new thread, which has not generated any random numbers yet.
pub(super) fn simulate(
    seed: u64,
    (bug, is_traced): (Option<Bug>, bool),
    play: impl FnOnce(&mut World) + Send + 'static,
) -> Report {
    let thread = std::thread::spawn(move || {
        simulated::begin(seed, None);
        if let Some(bug) = bug {
            bug.plant();
        }
        let mut world = World::new(Network::new(seed, is_traced));
        play(&mut world);
        world.settle();
        world.network.take_report()
    });
    thread.join().unwrap_or_else(|_| panic!("the run of seed {seed} panicked"))
}

impl World {
    fn new(network: Arc<Network>) -> Self {
        simulated::switch_process(EPOCH, (1, 1));
        let (cluster, by_hand) = (Cluster::new(Arc::clone(&network)), Arc::default());
        let server = |name| {
            Server::new(name, Arc::clone(&network), Arc::clone(&cluster), Arc::clone(&by_hand))
        };
        let options = Options {
            prepare_timeout: Duration::from_secs(5),
            commit_timeout: Duration::from_secs(5),
            retry_cap: Duration::from_secs(2),
            orphan_interval: Duration::from_secs(10),
            retention: None,
            ..Options::default()
        };
        Self {
            servers: STORES.map(server).into(),
            processes: Vec::new(),
            ids: BTreeSet::new(),
            dead_nodes: Vec::new(),
            starts: 0,
            model: None,
            workflows: Workflows::new(Arc::clone(&network), Arc::clone(&cluster)),
            separate: None,
            dependencies: None,
            has_follow_ups: false,
            network,
            cluster,
            by_hand,
            options,
        }
    }

    /// Starts a process under this index, which is new or free.
    pub(super) fn start(&mut self, index: usize) {
        self.starts += 1;
        let name = format!("p{index}.{}", self.starts);
        self.network.note(|| format!("{name} starts"));
        let service = self.dependencies.as_ref().map(|_| Dependencies::record_of(&name));
        let setting = (Options { service, ..self.options.clone() }, self.network.now());
        if self.processes.len() <= index {
            self.processes.resize_with(index + 1, || None);
        }
        let separate = self.separate.as_ref().filter(|(own, _)| *own == index).map(|(_, it)| it);
        let connect = |host: &Arc<Host>| match (&self.model, &self.dependencies) {
            (Some(model), _) => model.adapters(host, &self.servers, separate.is_some()),
            (_, Some(dependencies)) => dependencies.adapters(host, &self.servers),
            _ => self.workflows.connect(host, Adapters::of(host, &self.servers)),
        };
        let process = Process::start(&name, separate.unwrap_or(&self.cluster), connect, setting);
        process.coordinator.change_run_settings(Workflows::configure);
        self.processes[index] = Some(process);
    }

    pub(super) fn crash(&mut self, index: usize) {
        if let Some(process) = self.processes[index].take() {
            self.network.count("crashes");
            self.network.note(|| format!("{} crashes", process.host.instance));
            process.nodes().for_each(|node| node.is_stalled.set(false));
            self.dead_nodes.extend(process.nodes().cloned());
        }
    }

    /// Crashes every process, and loses all or some of the records that are not on disk.
    pub(super) fn cut_power(&mut self, spares_some: bool) {
        self.network.count("power failures");
        self.network.note(|| "the power fails".to_owned());
        (0..self.processes.len()).for_each(|index| self.crash(index));
        self.dead_nodes.clear();
        self.cluster.lose_unsynced(spares_some);
    }

    /// Starts every process. No call stays in flight for as long as a machine takes to boot.
    pub(super) fn restore_power(&mut self) {
        self.network.in_flight.drop_all();
        (0..self.processes.len()).for_each(|index| self.start(index));
    }

    pub(super) fn process(&mut self, index: usize) -> &mut Process {
        self.processes[index].as_mut().expect("it runs")
    }

    pub(super) fn facts(&self, id: &CoordinationId) -> Option<Facts> {
        Facts::of(&self.cluster.leader(), id)
    }

    /// The process that the journal lists as the owner, if it is running.
    pub(super) fn owner_of(&self, id: &CoordinationId) -> Option<usize> {
        let owner = self.cluster.leader().replica.coordination(id)?.owner.clone();
        self.index_of(&owner)
    }

    pub(super) fn index_of(&self, instance: &InstanceId) -> Option<usize> {
        let is_it = |process: &Process| process.host.instance == *instance;
        self.processes.iter().position(|process| process.as_ref().is_some_and(is_it))
    }

    /// The coordinations that a running process is driving.
    pub(super) fn driven(&self, index: usize) -> Vec<CoordinationId> {
        let (sender, driven) = mpsc::channel();
        let process = self.processes[index].as_ref().expect("it runs");
        process.call(|engine| engine.driven(Reply::new(move |ids| drop(sender.send(ids)))));
        driven.try_recv().expect("it answers from memory").expect("it has not broken down")
    }

    /// The list of dropped work is left out, because it never finishes.
    pub(super) fn open_ids(&self) -> Vec<CoordinationId> {
        let leader = self.cluster.leader();
        let ids = leader.replica.open_coordinations().map(|it| it.request.id.clone());
        ids.filter(|id| *id != queue_id(DROPPED)).collect()
    }

    /// Gives every component a turn.
    pub(super) fn tick(&mut self) {
        let now = self.network.now();
        simulated::switch_process(EPOCH + now, (1, 1));
        self.dead_nodes.retain(|node| node.has_outgoing());
        let nodes = self.processes.iter().flatten().flat_map(Process::nodes);
        self.dead_nodes.iter().chain(nodes).for_each(|node| node.send());
        self.cluster.tick();
        self.separate.iter().for_each(|(_, cluster)| cluster.tick());
        self.dependencies.iter().for_each(|it| it.lock_server.tick());
        if let Some(model) = &self.model {
            model.tick(self);
        }
        self.workflows.tick(self);
        if self.has_follow_ups {
            self.check_follow_ups_are_recorded();
        }
        self.network.in_flight.run_due(now);
        for process in self.processes.iter().flatten().filter(|process| !process.is_paused) {
            process.run(now, TICK);
        }
        self.network.advance(TICK);
    }

    pub(super) fn run_for(&mut self, time: Duration) {
        let until = self.network.now() + time;
        while self.network.now() < until && !self.network.has_failed() {
            self.tick();
        }
    }

    /// Ends all faults and has an operator redrive all parked work. Everything must then finish,
    /// and the stores must match the journal.
    fn settle(&mut self) {
        self.end_faults();
        let until = self.network.now() + SETTLE_MAX;
        while !self.network.has_failed() {
            self.run_for(Duration::from_millis(500));
            let Some(left) = self.unfinished() else { return self.compare_stores() };
            if self.network.now() >= until {
                return self.network.fail(format!("it does not end without faults: {left}"));
            }
            self.attend();
        }
    }

    pub(super) fn end_faults(&mut self) {
        self.network.note(|| "the faults end".to_owned());
        self.network.set_weather(Weather::default());
        self.model.iter().for_each(|model| model.is_calm.set(true));
        self.workflows.end_faults();
        self.dependencies.iter().for_each(|it| lock(&it.without_consensus).clear());
        self.servers.iter().for_each(|server| server.is_down.set(false));
        for index in 0..self.processes.len() {
            if self.processes[index].as_ref().is_none_or(|it| it.host.is_closing.is_on()) {
                self.crash(index);
                self.start(index);
            }
            let process = self.process(index);
            process.is_paused = false;
            for node in process.nodes() {
                node.is_cut_off.set(false);
                node.is_stalled.set(false);
            }
        }
    }

    fn attend(&mut self) {
        lock(&self.by_hand).repaired.clone_from(&self.ids);
        for id in &self.ids {
            let Some(facts) = self.facts(id).filter(|facts| facts.end.is_none()) else { continue };
            let Some(owner) = self.owner_of(id) else { continue };
            for step in facts.parked {
                self.redrive(owner, (id, step), true);
            }
        }
    }

    /// Describes something that is still open or locked.
    fn unfinished(&self) -> Option<String> {
        if let Some(left) = self.model.as_ref().and_then(|model| model.unfinished()) {
            return Some(left);
        }
        if let Some(left) = self.workflows.unfinished() {
            return Some(left);
        }
        let is_open = |id: &&CoordinationId| self.facts(id).is_some_and(|it| it.end.is_none());
        if let Some(id) = self.ids.iter().find(is_open) {
            return Some(format!("{id} is open: {:?}", self.facts(id)));
        }
        if let Some(id) = self.open_ids().first().filter(|_| self.has_follow_ups) {
            return Some(format!("{id} is open"));
        }
        let lock_server = self.dependencies.as_ref().map_or(&self.cluster, |it| &it.lock_server);
        if let Some(lock) = lock_server.leader().replica.lock_table().status(None).first() {
            return Some(format!("{} has a lock on {}", lock.requester, lock.resource));
        }
        for server in &self.servers {
            if let Some(id) = server.prepared().first() {
                return Some(format!("{id} is prepared in '{}'", server.name));
            }
        }
        for (index, process) in self.processes.iter().flatten().enumerate() {
            if let Some(call) = lock(&process.host.open_calls).values().next() {
                return Some(format!("{call} has no answer"));
            }
            if let Some(id) = self.driven(index).first() {
                return Some(format!("{} still drives {id}", process.host.instance));
            }
        }
        let is_quiet = self.network.in_flight.is_empty() && self.dead_nodes.is_empty();
        (!is_quiet).then(|| "a call is in flight".to_owned())
    }

    fn compare_stores(&self) {
        if let Some(model) = &self.model {
            return model.check_final_state();
        }
        self.workflows.check_final_state();
        if self.has_follow_ups {
            self.compare_follow_ups();
        }
        let resolved = lock(&self.by_hand).resolved.clone();
        for id in self.ids.difference(&resolved) {
            let request =
                self.cluster.leader().replica.coordination(id).map(|it| it.request.clone());
            for server in &self.servers {
                let takes_part = request.as_ref().is_some_and(|request| {
                    request.stores.iter().any(|store| store.as_str() == server.name)
                });
                let (facts, found) = (self.facts(id).filter(|_| takes_part), server.variant(id));
                if let Err(invariant) = checks::content(facts.as_ref(), found) {
                    let store = server.name;
                    self.network.fail(format!("{invariant}: {id}, '{store}' {found:?}, {facts:?}"));
                }
            }
        }
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.processes.clear();
        self.workflows.drop_engine_calls();
        // Calls in flight refer to the network that holds them.
        self.network.in_flight.drop_all();
    }
}
