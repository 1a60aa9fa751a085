//! A lock server and a consensus service next to the journal, so that a process can lose each of
//! the three alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use crate::base::reply::{Lost, Reply};
use crate::base::sync::lock;
use crate::consensus::{Consensus, DecisionStatus, Proposal};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::outcome::Decision;
use crate::model::value::Value;
use crate::protocol::service_record::ServiceRecord;
use crate::protocol::stepping_aside::Dependency;

use super::log::Cluster;
use super::network::Host;
use super::process::Adapters;
use super::store::Server;
use super::work::STORES;
use super::world::World;

type Decisions = BTreeMap<CoordinationId, Decision>;

pub(super) struct Dependencies {
    pub(super) lock_server: Arc<Cluster>,
    pub(super) without_consensus: Mutex<BTreeSet<InstanceId>>,
    pub(super) decisions: Mutex<Decisions>,
}

impl Dependencies {
    pub(super) fn adapters(
        self: &Arc<Self>,
        host: &Arc<Host>,
        servers: &[Arc<Server>],
    ) -> Adapters {
        let link = Link { dependencies: Arc::clone(self), host: Arc::clone(host) };
        Adapters {
            consensus: Some(Arc::new(link)),
            lock_server: Some(Arc::clone(&self.lock_server)),
            ..Adapters::of(host, servers)
        }
    }

    /// The record by which the others know that a process has their stores.
    pub(super) fn record_of(process: &str) -> ServiceRecord {
        ServiceRecord {
            format: 1,
            id: process.to_owned(),
            name: process.to_owned(),
            kind: "raft".to_owned(),
            label: "the simulated lock server".to_owned(),
            address: None,
            root: None,
            space: None,
            is_default: false,
            started_at: unanimity::model::time::Timestamp(0),
            stores: STORES.map(|it| (StoreName::new(it).unwrap(), None)).into(),
            lacks: Vec::new(),
        }
    }
}

impl World {
    /// Gives the processes that start later a separate lock server and consensus service.
    pub(super) fn separate_dependencies(&mut self) -> Arc<Dependencies> {
        let lock_server = Cluster::new(Arc::clone(&self.network));
        for server in &self.servers {
            server.separate_locks.get_or_init(|| Arc::clone(&lock_server));
        }
        let (without_consensus, decisions) = Default::default();
        let made = Dependencies { lock_server, without_consensus, decisions };
        Arc::clone(self.dependencies.insert(Arc::new(made)))
    }

    /// Cuts a process off from one dependency until the faults end. Its calls hang or fail.
    pub(super) fn lose(&mut self, index: usize, dependency: Dependency) {
        let (dependencies, hangs) = (self.dependencies.clone().unwrap(), self.network.chance(50));
        self.network.note(|| format!("process {index} loses {dependency:?}; calls hang: {hangs}"));
        let process = self.process(index);
        let node = match dependency {
            Dependency::Journal => &process.node,
            Dependency::Locks => process.lock_node.as_ref().unwrap(),
            Dependency::Consensus => {
                lock(&dependencies.without_consensus).insert(process.host.instance.clone());
                return;
            }
        };
        if hangs { &node.is_stalled } else { &node.is_cut_off }.set(true);
    }
}

/// The connection of one process to the consensus service.
struct Link {
    dependencies: Arc<Dependencies>,
    host: Arc<Host>,
}

impl Link {
    /// Makes a call. One from a process that is cut off gets no response, but may still arrive.
    fn call<T: Lost + Send + 'static>(
        &self,
        reply: Reply<T>,
        call: impl FnOnce(&mut Decisions) -> T + Send + 'static,
    ) {
        let dependencies = Arc::clone(&self.dependencies);
        let network = &self.dependencies.lock_server.network;
        if self.host.is_dead.is_on() {
            return;
        }
        if lock(&dependencies.without_consensus).contains(&self.host.instance) {
            if network.chance(5) {
                call(&mut lock(&dependencies.decisions));
            }
            return self.host.inbox.add(network.after(1, 3_000), move || drop(reply));
        }
        self.host.inbox.add(network.arrival(), move || {
            let answer = call(&mut lock(&dependencies.decisions));
            reply.send(answer);
        });
    }
}

impl Consensus for Link {
    fn is_built_in(&self) -> bool {
        true
    }

    fn propose(&self, id: &CoordinationId, decision: Decision, _: Value, reply: Reply<Proposal>) {
        let id = id.clone();
        self.call(reply, move |decisions| {
            let is_taken = *decisions.entry(id).or_insert(decision) == decision;
            if is_taken { Proposal::Taken } else { Proposal::NotTaken }
        });
    }

    fn read(&self, id: &CoordinationId, reply: Reply<DecisionStatus>) {
        let id = id.clone();
        let decided = |it: &Decision| DecisionStatus::Decided { decision: *it, read_only: vec![] };
        self.call(reply, move |decisions| decisions.get(&id).map_or(DecisionStatus::Open, decided));
    }
}
