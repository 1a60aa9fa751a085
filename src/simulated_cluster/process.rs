//! One process: the real node and journal on a dedicated runtime, plus the machines.
//!
//! Notifications from the node and the journal go into an inbox. The world drains it after each
//! tick, and `driver` and `locking` handle them. Invariant: dropping a process terminates it.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::{Builder, Runtime};

use super::bugs::Bug;
use super::driving::{Address, BufferedMachine};
use super::locking::Locks;
use super::monitor::SharedMonitor;
use super::network::{NodeTransport, SharedNetwork};
use super::world::NAMES;
use crate::base::reply::Reply;
use crate::cluster::{ClusterError, ReplicaListener, ReplicaReader, ReplicatedLog};
use crate::consensus::raft::transport::PeerAddress;
use crate::consensus::raft::{RaftNode, RaftOptions};
use crate::journal::ReplicatedJournal;
use crate::journal::{
    Answer as JournalAnswer, AnswerSink, Journal, JournalError, OpenCoordination,
};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId};
use crate::protocol::Input;
use crate::protocol::replica::{
    Answer, Command, Effect, Entry, Position, Proposal, Replica, Rules,
};
use crate::protocol::two_phase::TwoPhase;

pub(super) const ELECTION: Duration = Duration::from_millis(400);
/// How long a process counts as alive without a heartbeat.
const LEASE: Duration = Duration::from_millis(2_500);

/// A notification from the node or the journal.
pub(super) enum Notification {
    JournalAnswers(Vec<(u64, JournalAnswer)>),
    OwnerDied,
    Adopted(Result<Vec<OpenCoordination>, JournalError>),
    LockAnswer {
        wait: u64,
        result: Result<Vec<Answer>, ClusterError>,
    },
    /// The response to a proposal to cancel a wait. `is_confirmed` is true if it was applied.
    WaitGivenUp {
        wait: u64,
        is_confirmed: bool,
    },
    /// These commands were not applied, or it is unknown whether they were.
    ProposalFailed(Vec<Command>),
    Effects(Vec<Effect>),
    StateReplaced,
    Step(Address, Input),
}

/// The notifications that a process has not handled yet.
#[derive(Clone, Default)]
pub(super) struct Inbox(Arc<Mutex<VecDeque<Notification>>>);

impl Inbox {
    pub(super) fn put(&self, notification: Notification) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push_back(notification);
    }

    pub(super) fn take(&self) -> Option<Notification> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }
}

impl AnswerSink for Inbox {
    fn answered(&self, answers: Vec<(u64, JournalAnswer)>) {
        self.put(Notification::JournalAnswers(answers));
    }

    fn owner_died(&self) {
        self.put(Notification::OwnerDied);
    }

    fn health_changed(&self, _trouble: Option<JournalError>) {}
}

struct EffectListener {
    inbox: Inbox,
    own: InstanceId,
    bug: Option<Bug>,
    has_dropped: AtomicBool,
}

impl EffectListener {
    fn concerns(&self, effect: &Effect) -> bool {
        match effect {
            Effect::Granted { instance, .. } => {
                let drops = *instance == self.own && self.bug == Some(Bug::FirstWaitNotWoken);
                let is_dropped = drops && !self.has_dropped.swap(true, Ordering::Relaxed);
                *instance == self.own && !is_dropped
            }
            Effect::Refused { instance, .. } | Effect::Lost { instance, .. } => {
                *instance == self.own
            }
            Effect::Deadlock(_)
            | Effect::EventsAppended { .. }
            | Effect::Published(_)
            | Effect::MessageArrived { .. }
            | Effect::SessionEnded { .. } => false,
        }
    }
}

impl ReplicaListener for EffectListener {
    fn effects_applied(&self, effects: &[Effect]) {
        let own: Vec<Effect> = effects.iter().filter(|it| self.concerns(it)).cloned().collect();
        if !own.is_empty() {
            self.inbox.put(Notification::Effects(own));
        }
    }

    fn snapshot_installed(&self, _replica: &Replica) {
        self.inbox.put(Notification::StateReplaced);
    }
}

/// The replicated log of a node. It reports responses and reads to the monitor.
pub(super) struct MonitoredLog {
    raft: Arc<RaftNode>,
    monitor: SharedMonitor,
    bug: Option<Bug>,
}

fn index_of(log: &dyn ReplicatedLog) -> u64 {
    let mut index = 0;
    log.read_local(&mut |replica| index = replica.applied().index);
    index
}

impl MonitoredLog {
    /// Computes responses from this node's local state, for an injected bug.
    fn alone(&self, commands: &[Command]) -> Vec<Answer> {
        let mut replica = Replica::new();
        self.raft.read_local(&mut |state| replica = state.clone());
        let instance = self.raft.instance().clone();
        let proposal = Proposal { instance, number: u64::MAX, commands: commands.to_vec() };
        let (elapsed, at) = (Duration::ZERO, replica.now());
        let entry = Entry { elapsed, at, proposals: vec![proposal] };
        let position = Position { index: replica.applied().index + 1, ..replica.applied() };
        let answered = replica.apply(position, &entry, &mut Vec::new());
        answered.into_iter().filter_map(|it| it.answers).flatten().collect()
    }
}

impl ReplicatedLog for MonitoredLog {
    fn cluster(&self) -> &ClusterId {
        self.raft.cluster()
    }

    fn instance(&self) -> &InstanceId {
        self.raft.instance()
    }

    fn lease(&self) -> Duration {
        self.raft.lease()
    }

    fn location(&self) -> String {
        self.raft.location()
    }

    fn birth(&self) -> Option<u64> {
        self.raft.birth()
    }

    fn is_upgraded(&self) -> bool {
        self.raft.is_upgraded()
    }

    fn rules(&self) -> Rules {
        self.raft.rules()
    }

    fn listen(&self, listener: Arc<dyn ReplicaListener>) {
        self.raft.listen(listener);
    }

    fn propose(&self, commands: Vec<Command>, reply: Reply<Result<Vec<Answer>, ClusterError>>) {
        let asks = matches!(commands.first(), Some(Command::Acquire { .. }));
        if asks && self.bug == Some(Bug::GrantWithoutMajority) {
            let answers = self.alone(&commands);
            if matches!(answers.first(), Some(Answer::Granted(_))) {
                reply.send(Ok(answers));
                return ReplicatedLog::propose(&*self.raft, commands, Reply::new(drop));
            }
        }
        let (raft, monitor) = (Arc::downgrade(&self.raft), self.monitor.clone());
        let reported = Reply::new(move |answers: Result<Vec<Answer>, ClusterError>| {
            if let (Ok(_), Some(raft)) = (&answers, raft.upgrade()) {
                monitor.raise_floor(index_of(&*raft));
            }
            reply.send(answers);
        });
        ReplicatedLog::propose(&*self.raft, commands, reported);
    }

    fn read(&self, look: ReplicaReader) {
        let (monitor, floor) = (self.monitor.clone(), self.monitor.floor());
        let who = self.raft.instance().to_string();
        let monitored: ReplicaReader = Box::new(move |replica| {
            if let Ok(replica) = replica {
                monitor.observe_state(&who, floor, replica);
            }
            look(replica);
        });
        if self.bug == Some(Bug::StaleRead) {
            let mut monitored = Some(monitored);
            return self.raft.read_local(&mut |replica| {
                if let Some(monitored) = monitored.take() {
                    monitored(Ok(replica));
                }
            });
        }
        ReplicatedLog::read(&*self.raft, monitored);
    }

    fn read_local(&self, look: &mut dyn FnMut(&Replica)) {
        self.raft.read_local(look);
    }
}

/// A process. The runtime is the first field, so that its tasks are dropped before their data.
pub(super) struct Process {
    pub(super) runtime: Runtime,
    pub(super) raft: Arc<RaftNode>,
    pub(super) log: Arc<MonitoredLog>,
    pub(super) journal: ReplicatedJournal,
    pub(super) inbox: Inbox,
    pub(super) driven: BTreeMap<CoordinationId, BufferedMachine<Box<TwoPhase>>>,
    /// The machine that waits for each record, by the journal's token.
    pub(super) records: BTreeMap<u64, Address>,
    pub(super) last_token: u64,
    pub(super) locks: Locks,
}

/// The settings of a process.
pub(super) struct ProcessOptions<'a> {
    pub(super) name: &'a str,
    pub(super) folder: &'a Path,
    pub(super) network: SharedNetwork,
    pub(super) monitor: SharedMonitor,
    pub(super) bug: Option<Bug>,
    pub(super) threshold: u64,
}

pub(super) fn address(id: &str) -> PeerAddress {
    let port = 1_000 + id.bytes().map(u16::from).sum::<u16>();
    PeerAddress { id: id.to_owned(), host: "simulated".to_owned(), port }
}

impl Process {
    /// Starts the node and the journal.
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
        let (monitor, bug) = (setting.monitor.clone(), setting.bug);
        let log = Arc::new(MonitoredLog { raft: Arc::clone(&raft), monitor, bug });
        let inbox = Inbox::default();
        let own = raft.instance().clone();
        let listener =
            EffectListener { inbox: inbox.clone(), own, bug, has_dropped: AtomicBool::new(false) };
        log.listen(Arc::new(listener));
        let journal = {
            let _inside = runtime.enter();
            ReplicatedJournal::open(Arc::clone(&log) as Arc<dyn ReplicatedLog>)
        };
        let journal = journal.map_err(|error| error.to_string())?;
        journal.attach(Arc::new(inbox.clone()));
        Ok(Self {
            runtime,
            raft,
            log,
            journal,
            inbox,
            driven: BTreeMap::new(),
            records: BTreeMap::new(),
            last_token: 0,
            locks: Locks::default(),
        })
    }

    pub(super) fn instance(&self) -> InstanceId {
        self.raft.instance().clone()
    }

    /// Runs the process's tasks for `time`, measured by its own clock.
    pub(super) fn run_for(&self, time: Duration) {
        self.runtime.block_on(async { tokio::time::sleep(time).await });
    }

    /// Advances the clock in one jump, to account for the time that the process was suspended.
    pub(super) fn jump(&self, time: Duration) {
        self.runtime.block_on(async { tokio::time::advance(time).await });
    }
}
