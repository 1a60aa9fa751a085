//! One process: a real engine, journal and lock manager on a runtime with a paused clock.
//!
//! A process only runs during its turns, so skipping them pauses it. Invariant: dropping it
//! simulates a crash, and nothing that it does afterwards reaches the log, a store or a client.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

use crate::base::reply::Reply;
use crate::cluster::ClusterError;
use crate::consensus::Consensus;
use crate::engine::{Coordinator, EngineError, NamedStore, Options, Ports};
use crate::events::EventBus;
use crate::journal::{Journal, ReplicatedJournal};
use crate::locks::replicated::ReplicatedLockManager;
use crate::model::ids::{InstanceId, StoreName};

use super::log::{Cluster, Node};
use super::network::{Flag, Host, Jobs};
use super::store::{Connection, Server};

pub(super) type JournalWrapper = Box<dyn FnOnce(ReplicatedJournal) -> Arc<dyn Journal>>;

/// What a process connects its engine to.
pub(super) struct Adapters {
    pub(super) stores: Vec<NamedStore>,
    pub(super) consensus: Option<Arc<dyn Consensus>>,
    pub(super) event_bus: Option<Arc<dyn EventBus>>,
    pub(super) wrap_journal: Option<JournalWrapper>,
    pub(super) has_locks: bool,
    /// The cluster with the locks, if it is not the journal's.
    pub(super) lock_server: Option<Arc<Cluster>>,
}

impl Adapters {
    /// Connections to the memory stores.
    pub(super) fn of(host: &Arc<Host>, servers: &[Arc<Server>]) -> Self {
        let connect = |server: &Arc<Server>| -> NamedStore {
            let connection = Connection { server: Arc::clone(server), host: Arc::clone(host) };
            (StoreName::new(server.name).unwrap(), Arc::new(connection), true)
        };
        let stores = servers.iter().map(connect).collect();
        Self {
            stores,
            consensus: None,
            event_bus: None,
            wrap_journal: None,
            has_locks: true,
            lock_server: None,
        }
    }
}

pub(super) struct Process {
    pub(super) host: Arc<Host>,
    pub(super) node: Arc<Node>,
    /// Its connection to a separate lock server.
    pub(super) lock_node: Option<Arc<Node>>,
    pub(super) coordinator: Coordinator,
    pub(super) is_paused: bool,
    /// The runtime's clock and the simulation's time when the process started.
    started: (Instant, Duration),
    runtime: Runtime,
}

impl Process {
    pub(super) fn start(
        name: &str,
        cluster: &Arc<Cluster>,
        connect: impl FnOnce(&Arc<Host>) -> Adapters,
        (options, now): (Options, Duration),
    ) -> Self {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.unwrap();
        let inside = runtime.enter();
        let host = Arc::new(Host {
            instance: InstanceId::new(name).unwrap(),
            inbox: Jobs::default(),
            is_dead: Flag::default(),
            is_closing: Flag::default(),
            open_calls: Mutex::default(),
        });
        let node = Node::new(Arc::clone(cluster), Arc::clone(&host));
        let Adapters { stores, consensus, event_bus, wrap_journal, has_locks, lock_server } =
            connect(&host);
        let lock_node = lock_server.map(|server| Node::new(server, Arc::clone(&host)));
        let locks = Arc::clone(lock_node.as_ref().unwrap_or(&node));
        let journal = ReplicatedJournal::open(node.clone()).unwrap();
        let handle = runtime.handle().clone();
        let ports = Ports {
            journal: match wrap_journal {
                Some(wrap) => wrap(journal),
                None => Arc::new(journal),
            },
            stores,
            consensus,
            bus: None,
            event_bus,
            alerting: None,
            observers: Vec::new(),
            locks: has_locks
                .then(|| Arc::new(ReplicatedLockManager::new(locks, handle.clone())) as _),
            options,
            runtime: handle,
        };
        let (cluster, instance) = (Arc::clone(cluster), host.instance.clone());
        let recovered = Reply::new(move |report: Result<_, EngineError>| {
            if report.is_err() {
                cluster.leader().recovered_at.insert(instance, 0);
            }
        });
        let coordinator = Coordinator::start(ports, recovered).unwrap();
        let started = (Instant::now(), now);
        drop(inside);
        Self { host, node, lock_node, coordinator, is_paused: false, started, runtime }
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &Arc<Node>> {
        std::iter::once(&self.node).chain(&self.lock_node)
    }

    /// Runs the process for `time`, starting at `now`.
    pub(super) fn run(&self, now: Duration, time: Duration) {
        let own_now = self.started.0 + now.saturating_sub(self.started.1);
        self.runtime.block_on(async {
            let missed = own_now.saturating_duration_since(Instant::now());
            if missed > time {
                // After a pause, all its timers are immediately overdue.
                tokio::time::advance(missed).await;
            }
            self.host.inbox.run_due(now);
            self.nodes().for_each(|node| node.receive());
            tokio::time::sleep_until(own_now + time).await;
        });
    }

    /// Calls its engine immediately.
    pub(super) fn call<T>(&self, call: impl FnOnce(&Coordinator) -> T) -> T {
        let _inside = self.runtime.enter();
        call(&self.coordinator)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _inside = self.runtime.enter();
        self.host.is_dead.set(true);
        // Dropping a journal waits for its pending proposal.
        self.nodes().for_each(|node| node.fail_open(&ClusterError::Closed));
        self.host.inbox.drop_all();
    }
}
