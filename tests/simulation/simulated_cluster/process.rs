//! One process: the real node, journal, lock manager and engine on a dedicated runtime.
//!
//! The world reaches it through jobs, which run at the start of its next tick, and collects its
//! outputs from `host`. Invariant: dropping a process terminates it.

use std::path::Path;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use super::bugs::Bug;
use super::host::{Connection, Host, MonitoredConsensus};
use super::log::MonitoredLog;
use super::monitor::SharedMonitor;
use super::network::{NodeTransport, SharedNetwork};
use super::world::{NAMES, STORES};
use crate::base::reply::Reply;
use crate::consensus::raft::transport::PeerAddress;
use crate::consensus::raft::{RaftNode, RaftOptions};
use crate::engine::{Coordinator, NamedStore, Options, Ports};
use crate::journal::ReplicatedJournal;
use crate::locks::replicated::ReplicatedLockManager;
use crate::locks::{Deadlock, LockId, LockListener, LockManager as _, RequesterId};
use crate::model::ids::{ClusterId, CoordinationId, StoreName};

pub(super) const ELECTION: Duration = Duration::from_millis(400);
/// How long a process counts as alive without a heartbeat.
const LEASE: Duration = Duration::from_millis(2_500);

pub(super) type Job = Box<dyn FnOnce(&Process)>;

struct LossCounter(SharedMonitor);

impl LockListener for LossCounter {
    fn lost(&self, lock_id: &LockId, requester: &RequesterId, reason: &str) {
        self.0.note(|| format!("{requester} loses {lock_id}: {reason}"));
        self.0.count("lost");
    }

    fn deadlock(&self, _deadlock: &Deadlock) {}
}

/// A process. The runtime is the first field, so that its tasks are dropped before their data.
pub(super) struct Process {
    pub(super) runtime: Runtime,
    pub(super) raft: Arc<RaftNode>,
    pub(super) log: Arc<MonitoredLog>,
    pub(super) locks: Arc<ReplicatedLockManager>,
    pub(super) engine: Coordinator,
    pub(super) host: Arc<Host>,
    pub(super) jobs: Vec<Job>,
}

/// The settings of a process.
pub(super) struct ProcessOptions<'a> {
    pub(super) name: &'a str,
    pub(super) folder: &'a Path,
    pub(super) network: SharedNetwork,
    pub(super) host: Arc<Host>,
    pub(super) has_consensus: bool,
    pub(super) bug: Option<Bug>,
    pub(super) threshold: u64,
}

pub(super) fn address(id: &str) -> PeerAddress {
    let port = 1_000 + id.bytes().map(u16::from).sum::<u16>();
    PeerAddress { id: id.to_owned(), host: "simulated".to_owned(), port }
}

impl Process {
    /// Starts the node, and then the engine.
    pub(super) fn start(setting: &ProcessOptions<'_>) -> Result<Self, String> {
        let mut builder = Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build();
        let runtime = runtime.map_err(|error| error.to_string())?;
        let nodes = NAMES.iter().map(|id| address(id)).collect();
        let cluster = ClusterId::new("simulated").expect("a name that is right");
        let options = RaftOptions {
            election_timeout: ELECTION,
            heartbeat_interval: Duration::from_millis(80),
            data_dir: Some(setting.folder.to_owned()),
            log_compaction_threshold: setting.threshold,
            log_bytes_max: 200_000,
            lease: Some(LEASE),
            ..RaftOptions::new(cluster, setting.name, nodes)
        };
        let transport =
            NodeTransport { network: setting.network.clone(), from: setting.name.to_owned() };
        let started = runtime.block_on(RaftNode::start(options, Arc::new(transport)));
        let raft = Arc::new(started.map_err(|error| error.to_string())?);
        let (host, handle) = (Arc::clone(&setting.host), runtime.handle().clone());
        let _inside = handle.enter();
        let log = Arc::new(MonitoredLog::new(Arc::clone(&raft), Arc::clone(&host), setting.bug));
        let journal = ReplicatedJournal::open(log.clone()).map_err(|error| error.to_string())?;
        let locks = Arc::new(ReplicatedLockManager::new(log.clone(), handle.clone()));
        locks.listen(Arc::new(LossCounter(host.monitor.clone())));
        let connect = |(store, name): (usize, &str)| -> NamedStore {
            let connection = Connection { host: Arc::clone(&host), store };
            (StoreName::new(name).expect("it is short"), Arc::new(connection), true)
        };
        let consensus = MonitoredConsensus { host: Arc::clone(&host), raft: Arc::clone(&raft) };
        let ports = Ports {
            journal: Arc::new(journal),
            stores: STORES.into_iter().enumerate().map(connect).collect(),
            consensus: setting.has_consensus.then(|| Arc::new(consensus) as _),
            bus: None,
            event_bus: None,
            alerting: None,
            observers: Vec::new(),
            locks: Some(locks.clone()),
            options: Options {
                lock_timeout: Some(Duration::from_secs(2)),
                prepare_timeout: Duration::from_secs(2),
                commit_timeout: Duration::from_secs(2),
                retry_cap: Duration::from_secs(2),
                retention: None,
                ..Options::default()
            },
            runtime: handle.clone(),
        };
        let engine = Coordinator::start(ports, Reply::new(drop)).map_err(|it| it.to_string())?;
        Ok(Self { runtime, raft, log, locks, engine, host, jobs: Vec::new() })
    }

    /// Runs the process's jobs, and then its tasks for `time`, measured by its own clock.
    pub(super) fn run_for(&mut self, time: Duration) {
        let jobs = std::mem::take(&mut self.jobs);
        self.runtime.block_on(async {
            for job in jobs {
                job(self);
            }
            tokio::time::sleep(time).await;
        });
    }

    /// The coordinations that the engine drives.
    pub(super) fn driven(&self) -> Vec<CoordinationId> {
        let _inside = self.runtime.enter();
        let (sender, driven) = mpsc::channel();
        self.engine.driven(Reply::new(move |ids| drop(sender.send(ids))));
        driven.try_recv().expect("an idle engine responds immediately").expect("it is open")
    }

    /// Terminates the process. Nothing that its parts do while they are dropped has any effect.
    pub(super) fn kill(self) {
        let handle = self.runtime.handle().clone();
        let _inside = handle.enter();
        self.host.lock().is_dead = true;
        self.raft.die();
        drop(self);
    }

    /// Advances the clock in one jump, to account for the time that the process was suspended.
    pub(super) fn jump(&self, time: Duration) {
        self.runtime.block_on(async { tokio::time::advance(time).await });
    }
}
