//! Injects faults based on the seed: crashes, power failures, stalls, partitions, lost messages and
//! slow disks.
//!
//! Invariant: after `FAULTS_END_AT`, no faults are injected and every process is running.

use std::time::Duration;

use super::network::NetworkFaults;
use super::random::Random;
use super::world::{Event, FAULTS_END_AT, NAMES, World};
use crate::base::simulated;

/// The faults of one run, chosen at its start.
pub(super) struct Faults {
    pub(super) has_consensus: bool,
    network: NetworkFaults,
    /// The shortest and the longest sync of each node's disk, in milliseconds.
    disks: [(u64, u64); 3],
    /// The number of entries between snapshots.
    pub(super) threshold: u64,
    /// The percentage of store responses that are lost.
    pub(super) loss: usize,
    /// The percentage of store calls and responses that take seconds.
    pub(super) hangs: usize,
    /// The probability, per mille, of a crash before or after a call of an engine.
    pub(super) crashes_per_mille: usize,
}

impl Faults {
    pub(super) fn draw(random: &mut Random) -> Self {
        let mut disk = || [(1, 3), (1, 3), (1, 40), (20, 250)][random.below(4)];
        let disks = [disk(), disk(), disk()];
        Self {
            has_consensus: random.chance(50),
            network: NetworkFaults {
                lost_per_mille: [0, 5, 40][random.below(3)],
                late_per_mille: [0, 10, 60][random.below(3)],
            },
            disks,
            threshold: [12, 40, 1_000][random.below(3)],
            loss: [0, 2, 8][random.below(3)],
            hangs: [0, 5, 15][random.below(3)],
            crashes_per_mille: [0, 3, 10][random.below(3)],
        }
    }

    pub(super) fn slowness(&self, is_fault_free: bool, node: usize) -> (u64, u64) {
        if is_fault_free { (1, 3) } else { self.disks[node] }
    }
}

impl World {
    pub(super) fn plan_faults(&mut self) {
        self.network.lock().faults = self.faults.network;
        for node in 0..NAMES.len() {
            self.nodes[node].skew = self.random.millis(0, 600_000);
            let at = self.random.millis(0, 300);
            self.schedule(at, Event::Starts { node });
            for _ in 0..self.random.below(3) {
                let at = self.random.millis(2_000, 19_000);
                self.schedule(at, Event::Crashes { node });
            }
        }
        for _ in 0..self.random.below(3) {
            let at = self.random.millis(2_000, 19_000);
            self.schedule(at, Event::PowerFails);
        }
        for _ in 0..=self.random.below(3) {
            let node = self.random.chance(40).then(|| self.random.below(NAMES.len()));
            let (at, millis) = (self.random.millis(2_000, 16_000), self.random.millis(100, 5_000));
            let millis = u64::try_from(millis.as_millis()).unwrap_or(0);
            let jumps = self.random.chance(50);
            self.schedule(at, Event::Stalls { node, millis, jumps });
            let node = node.unwrap_or(0);
            self.plan_work_before(node, at);
        }
        for _ in 0..=self.random.below(3) {
            let node = self.random.below(NAMES.len());
            let at = self.random.millis(2_000, 17_000);
            let both_ways = self.random.chance(80);
            self.schedule(at, Event::PartitionStarts { node, both_ways });
            self.plan_work_before(node, at);
            let heals = at + self.random.millis(200, 6_000);
            self.schedule(heals, Event::PartitionEnds);
        }
        self.schedule(FAULTS_END_AT, Event::FaultsEnd);
    }

    /// Requests that are in progress when the fault begins.
    fn plan_work_before(&mut self, node: usize, at: Duration) {
        for _ in 0..2 {
            let request = self.run.random.below(self.requests.len());
            let before = self.random.millis(20, 150);
            self.schedule(at.saturating_sub(before), Event::Request { node, request });
        }
    }

    pub(super) fn handle_event(&mut self, event: Event) {
        match event {
            Event::Request { node, request } => self.begin(node, request),
            Event::AbortRequested { node, request } => self.request_abort(node, request),
            Event::OperatorAborts { node, request } => self.operator_aborts(node, request),
            Event::CallArrives { from, store, id, call } => {
                self.call_arrives(from, store, &id, call);
            }
            Event::Answered { to: (node, incarnation), job } => {
                if let Some(process) = self.alive(node, incarnation) {
                    process.jobs.push(job);
                }
            }
            Event::ClientLocks { node, number } => self.client_locks(node, number),
            Event::ReadsState { node } => self.read_state(node),
            Event::Starts { node } => self.start(node),
            Event::Crashes { node } => self.crash(node),
            Event::PowerFails => self.power_fails(),
            Event::Stalls { node, millis, jumps } => self.stall(node, millis, jumps),
            Event::PartitionStarts { node, both_ways } => self.start_partition(node, both_ways),
            Event::PartitionEnds => self.end_partition(),
            Event::FaultsEnd => self.end_faults(),
        }
    }

    /// Kills the process of a node. Writes that were not synced are lost.
    pub(super) fn crash(&mut self, node: usize) {
        if self.is_fault_free() {
            return;
        }
        self.die(node);
        let pause = self.random.millis(50, 4_000);
        self.schedule(pause, Event::Starts { node });
    }

    fn die(&mut self, node: usize) {
        let place = &mut self.nodes[node];
        let Some(process) = place.process.take() else { return };
        place.incarnation += 1;
        place.stalled = None;
        process.kill();
        let lost = simulated::lose_unsynced(&place.folder.join("log"));
        let lost = lost.expect("the folder is there");
        self.monitor.note(|| format!("{} dies; {lost} writes are lost", NAMES[node]));
        self.monitor.count("deaths");
        if lost > 0 {
            self.monitor.count("deaths with lost writes");
        }
    }

    fn power_fails(&mut self) {
        if self.is_fault_free() {
            return;
        }
        self.monitor.note(|| "the power fails".to_owned());
        let pause = self.random.millis(50, 2_000);
        for node in 0..NAMES.len() {
            self.die(node);
            let at = pause + self.random.millis(0, 500);
            self.schedule(at, Event::Starts { node });
        }
    }

    /// Temporarily suspends a process (by default, the leader).
    fn stall(&mut self, node: Option<usize>, millis: u64, jumps: bool) {
        let leads = |node: &usize| {
            let process = self.nodes[*node].process.as_ref();
            process.is_some_and(|process| process.raft.leads_by().is_some())
        };
        let Some(node) = node.or_else(|| (0..NAMES.len()).find(leads)) else { return };
        if self.nodes[node].process.is_none() || self.nodes[node].stalled.is_some() {
            return;
        }
        let until = self.now + Duration::from_millis(millis);
        self.nodes[node].stalled = Some((self.now, until, jumps));
        self.monitor.note(|| format!("{} stalls for {millis} ms, jumps: {jumps}", NAMES[node]));
        self.monitor.count("stalls");
    }

    /// Cuts a node off from the others; `both_ways: false` drops only the messages that it sends.
    fn start_partition(&mut self, node: usize, both_ways: bool) {
        self.monitor.note(|| format!("{} is cut off, both ways: {both_ways}", NAMES[node]));
        self.monitor.count("cuts");
        let mut network = self.network.lock();
        for other in NAMES.iter().filter(|other| **other != NAMES[node]) {
            network.blocked.insert((NAMES[node].to_owned(), (*other).to_owned()));
            if both_ways {
                network.blocked.insert(((*other).to_owned(), NAMES[node].to_owned()));
            }
        }
    }

    fn end_partition(&mut self) {
        self.network.lock().blocked.clear();
        self.monitor.note(|| "the network is whole".to_owned());
    }

    fn end_faults(&mut self) {
        self.end_partition();
        self.network.lock().faults = NetworkFaults::default();
        for node in 0..NAMES.len() {
            if let Some((_, until, _)) = &mut self.nodes[node].stalled {
                *until = self.run.now.min(*until);
            }
            self.start(node);
        }
    }
}
