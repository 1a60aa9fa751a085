//! The simulated world: three processes, stores, a network, a clock, and scheduled events.
//!
//! In each tick the world handles the events that are due, delivers messages, runs each process for
//! the length of the tick, and handles its outputs. `faults` schedules faults, `clients` calls the
//! engines, and `final_checks` ends the run. Invariant: a crash loses a process's memory; its
//! folder and the stores survive.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use super::audit::Audit;
use super::bugs::Bug;
use super::faults::Faults;
use super::host::{Call, Host};
use super::monitor::SharedMonitor;
use super::network::{Message, SharedNetwork};
use super::process::{Job, Process, ProcessOptions};
use super::random::Random;
use super::run::Run;
use super::store::Store;
use crate::base::simulated;
use crate::consensus::raft::simulated::audit_by;
use crate::model::ids::CoordinationId;
use crate::model::outcome::OutcomeKind;
use crate::model::request::RequestParts;
use crate::model::time::Timestamp;
use crate::model::value::{Text, Value};

pub(super) const NAMES: [&str; 3] = ["n0", "n1", "n2"];
pub(super) const STORES: [&str; 3] = ["s0", "s1", "s2"];
pub(super) const TICK: Duration = Duration::from_millis(5);
/// No faults are injected after this time.
pub(super) const FAULTS_END_AT: Duration = Duration::from_secs(20);
/// All work must be finished by this time.
const END_AT: Duration = Duration::from_secs(90);

/// A scheduled event. A process is addressed by its node and incarnation.
pub(super) enum Event {
    Request { node: usize, request: usize },
    AbortRequested { node: usize, request: usize },
    OperatorAborts { node: usize, request: usize },
    CallArrives { from: (usize, u64), store: usize, id: CoordinationId, call: Call },
    Answered { to: (usize, u64), job: Job },
    ClientLocks { node: usize, number: u64 },
    ReadsState { node: usize },
    Starts { node: usize },
    Crashes { node: usize },
    PowerFails,
    Stalls { node: Option<usize>, millis: u64, jumps: bool },
    PartitionStarts { node: usize, both_ways: bool },
    PartitionEnds,
    FaultsEnd,
}

/// A host with a folder, on which one process runs at a time.
pub(super) struct Node {
    pub(super) folder: PathBuf,
    pub(super) incarnation: u64,
    pub(super) process: Option<Process>,
    /// The start and end of the process's suspension, and whether its clock jumps afterwards.
    pub(super) stalled: Option<(Timestamp, Timestamp, bool)>,
    /// How far its wall clock is ahead.
    pub(super) skew: Duration,
}

/// The state of a simulated run.
pub(super) struct World {
    pub(super) run: Run<Bug, Event>,
    pub(super) monitor: SharedMonitor,
    pub(super) network: SharedNetwork,
    pub(super) faults: Faults,
    pub(super) nodes: Vec<Node>,
    pub(super) stores: Vec<Store>,
    pub(super) requests: Vec<RequestParts>,
    pub(super) reported: BTreeMap<CoordinationId, Vec<OutcomeKind>>,
    pub(super) folder: tempfile::TempDir,
}

impl Deref for World {
    type Target = Run<Bug, Event>;

    fn deref(&self) -> &Self::Target {
        &self.run
    }
}

impl DerefMut for World {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.run
    }
}

/// Uses a RAM disk if available, since nothing needs to outlive the run. The folder becomes the
/// working directory, because its random name must not appear in the nodes' messages.
fn folder() -> tempfile::TempDir {
    let made = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    let made = made.expect("a folder can be made");
    std::env::set_current_dir(&made).expect("the folder is there");
    made
}

impl World {
    pub(super) fn new(seed: u64, bug: Option<Bug>, is_traced: bool) -> Self {
        let mut run = Run::new(seed, bug, FAULTS_END_AT);
        let folder = folder();
        let monitor = SharedMonitor::new(is_traced);
        audit_by(Rc::new(Audit::new(monitor.clone(), bug)));
        let network = SharedNetwork::new(Random::new(seed.wrapping_add(1 << 40)), monitor.clone());
        let faults = Faults::draw(&mut run.random);
        let node = |name: &&str| Node {
            folder: PathBuf::from(".").join(name),
            incarnation: 0,
            process: None,
            stalled: None,
            skew: Duration::ZERO,
        };
        let mut world = Self {
            run,
            monitor,
            network,
            faults,
            nodes: NAMES.iter().map(node).collect(),
            stores: STORES.map(Store::new).into(),
            requests: Vec::new(),
            reported: BTreeMap::new(),
            folder,
        };
        world.plan_requests();
        world.plan_faults();
        world
    }

    fn plan_requests(&mut self) {
        for request in 0..12 + self.random.below(8) {
            let drawn = self.draw_request(request);
            self.requests.push(drawn);
            let node = self.random.below(NAMES.len());
            let at = self.random.millis(1_500, 17_000);
            self.schedule(at, Event::Request { node, request });
            if self.random.chance(10) {
                let moment = at + self.random.millis(0, 1_500);
                self.schedule(moment, Event::AbortRequested { node, request });
            }
            if self.random.chance(30) {
                let node = self.random.below(NAMES.len());
                let by_hand = at + self.random.millis(0, 1_000);
                self.schedule(by_hand, Event::OperatorAborts { node, request });
            }
        }
        for number in 0..10 {
            let (node, at) = (self.random.below(NAMES.len()), self.random.millis(1_500, 18_000));
            self.schedule(at, Event::ClientLocks { node, number });
        }
        for _ in 0..40 {
            let (node, at) = (self.random.below(NAMES.len()), self.random.millis(500, 20_000));
            self.schedule(at, Event::ReadsState { node });
        }
    }

    fn draw_request(&mut self, number: usize) -> RequestParts {
        let mut stores: Vec<Text> =
            self.stores.iter().map(|store| store.name.as_str().into()).collect();
        if self.random.chance(50) {
            let gone = self.random.below(stores.len());
            stores.remove(gone);
        }
        let operations = stores.iter().map(|store| self.draw_operation(store)).collect();
        RequestParts {
            id: format!("c{number}").into(),
            kind: "two_phase_commit".into(),
            stores,
            operations,
            timeout_seconds: [0.8, 3.0, 10.0][self.random.below(3)],
            consistency: "strong".into(),
            metadata: Value::Map(Vec::new()),
        }
    }

    /// A write or a read of one of two keys.
    fn draw_operation(&mut self, store: &str) -> Value {
        let mut fields = vec![("store", store), ("type", "put")];
        if self.random.chance(30) {
            fields.push(("access", "read"));
        }
        fields.push(("key", ["k0", "k1"][self.random.below(2)]));
        let fields = fields.into_iter().map(|(name, word)| (name.into(), Value::from(word)));
        Value::Map(fields.collect())
    }

    /// Returns a node's process, if it is still this incarnation.
    pub(super) fn alive(&mut self, node: usize, incarnation: u64) -> Option<&mut Process> {
        let node = &mut self.nodes[node];
        node.process.as_mut().filter(|_| node.incarnation == incarnation)
    }

    /// Runs until everything is finished. The error is the first violated invariant.
    pub(super) fn play(&mut self) -> Result<(), String> {
        loop {
            self.now = self.now + TICK;
            self.monitor.lock().now = self.now;
            self.network.lock().now = self.now;
            while let Some(event) = self.run.next_event(self.run.now) {
                self.handle_event(event);
            }
            self.deliver();
            for node in 0..NAMES.len() {
                self.tick(node);
            }
            if let Some(broken) = self.monitor.lock().failure.clone() {
                return Err(broken);
            }
            if self.is_fault_free() && self.now.0 % 500_000 == 0 && self.is_over() {
                return self.check_final_state();
            }
            if self.now >= Timestamp(0) + END_AT {
                return Err(format!("it never ends: {}", self.unfinished_work().join("; ")));
            }
        }
    }

    /// Delivers the messages that are due to running processes.
    fn deliver(&mut self) {
        loop {
            let Some(message) = self.network.lock().next() else { return };
            match message {
                Message::Response { bytes, reply, .. } => drop(reply.send(Ok(bytes))),
                Message::Request { ref to, .. } => {
                    let node = NAMES.iter().position(|name| name == to).unwrap_or(0);
                    self.arrive(node, message);
                }
            }
        }
    }

    fn arrive(&mut self, node: usize, message: Message) {
        if let Some((_, until, _)) = self.nodes[node].stalled {
            return self.network.lock().put(until.max(self.now) + TICK, message);
        }
        // No process is listening, so the caller times out.
        let Some(process) = &self.nodes[node].process else { return };
        let (network, handler) = (self.network.clone(), process.raft.handler());
        process.runtime.spawn(network.serve(NAMES[node].to_owned(), handler, message));
    }

    fn tick(&mut self, node: usize) {
        if self.is_stalled(node) {
            return;
        }
        let slowness = self.faults.slowness(self.is_fault_free(), node);
        simulated::switch_process(self.now + self.nodes[node].skew, slowness);
        let Some(process) = &mut self.nodes[node].process else { return };
        process.run_for(TICK);
        if let Some(words) = process.raft.why_stopped() {
            self.monitor.fail(format!("{} stopped by itself: {words}", NAMES[node]));
        }
        process.log.check_waiters();
        let outputs = std::mem::take(&mut process.host.lock().outputs);
        let is_dead = process.host.lock().is_dead;
        for output in outputs {
            self.handle_output(node, output);
        }
        if is_dead {
            self.monitor.count("crashes between calls");
            self.crash(node);
        }
    }

    /// Whether a process is suspended. Resumes it if the suspension has expired.
    fn is_stalled(&mut self, node: usize) -> bool {
        let Some((since, until, jumps)) = self.nodes[node].stalled else { return false };
        if self.now < until {
            return true;
        }
        self.nodes[node].stalled = None;
        self.monitor.note(|| format!("{} runs again", NAMES[node]));
        if let Some(process) = self.nodes[node].process.as_ref().filter(|_| jumps) {
            process.jump(until.since(since));
        }
        false
    }

    /// Starts a node's process, unless it is already running.
    pub(super) fn start(&mut self, node: usize) {
        if self.nodes[node].process.is_some() {
            return;
        }
        self.monitor
            .note(|| format!("{} starts, life {}", NAMES[node], self.nodes[node].incarnation));
        simulated::switch_process(self.now + self.nodes[node].skew, (1, 1));
        let random = Random::new(self.random.below(1 << 30) as u64);
        let host = Host::new(random, self.faults.crashes_per_mille, self.monitor.clone());
        let setting = ProcessOptions {
            name: NAMES[node],
            folder: &self.nodes[node].folder,
            network: self.network.clone(),
            host: Arc::new(host),
            has_consensus: self.faults.has_consensus,
            bug: self.bug,
            threshold: self.faults.threshold,
        };
        match Process::start(&setting) {
            Ok(process) => self.nodes[node].process = Some(process),
            Err(words) => self.monitor.fail(format!("{} does not start: {words}", NAMES[node])),
        }
    }
}
