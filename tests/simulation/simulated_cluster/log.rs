//! The replicated log of a node, as its journal and its lock manager see it.
//!
//! Invariants checked here: every grant in a response is in the log, and every granted waiter is
//! notified. Responses and reads are reported to the monitor.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::bugs::Bug;
use super::host::Host;
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::cluster::{ClusterError, QuorumLost, ReplicaListener, ReplicaReader, ReplicatedLog};
use crate::consensus::raft::RaftNode;
use crate::model::ids::{ClusterId, InstanceId};
use crate::model::lock::WaitId;
use crate::model::record::Record;
use crate::protocol::replica::{Answer, Command, Effect, Entry, Position, Proposal, Replica};

/// The lock requests whose result the process has not been told, and whether each one is queued.
type OpenWaits = Arc<Mutex<BTreeMap<WaitId, bool>>>;

struct MonitoredListener {
    listener: Arc<dyn ReplicaListener>,
    own: InstanceId,
    host: Arc<Host>,
    waits: OpenWaits,
    drops_next_grant: AtomicBool,
}

impl ReplicaListener for MonitoredListener {
    fn effects_applied(&self, effects: &[Effect]) {
        let is_dropped = |effect: &&Effect| {
            matches!(effect, Effect::Granted { instance, .. } if *instance == self.own)
                && self.drops_next_grant.swap(false, Ordering::Relaxed)
        };
        let effects: Vec<Effect> = effects.iter().filter(|it| !is_dropped(it)).cloned().collect();
        for effect in &effects {
            if let Effect::Granted { wait, .. } | Effect::Refused { wait, .. } = effect {
                lock(&self.waits).remove(wait);
            }
        }
        self.listener.effects_applied(&effects);
    }

    fn snapshot_installed(&self, replica: &Replica) {
        self.host.monitor.count("snapshots taken over");
        // The effects that the snapshot covers will never come.
        lock(&self.waits).clear();
        self.listener.snapshot_installed(replica);
    }

    fn quorum_changed(&self, lost: Option<&QuorumLost>) {
        self.listener.quorum_changed(lost);
    }
}

/// Observes the response to one command.
fn observe(host: &Host, waits: &OpenWaits, command: &Command, answer: &Answer) {
    match (command, answer) {
        (Command::Acquire { wait, .. }, Answer::Waits) => {
            lock(waits).entry(*wait).and_modify(|is_queued| *is_queued = true);
        }
        (Command::Acquire { .. }, Answer::Granted(grants)) => {
            host.monitor.count("granted");
            for lock_id in grants.iter().map(|grant| &grant.lock_id) {
                if !host.monitor.lock().granted.contains_key(lock_id) {
                    host.monitor.fail(format!("a lock that no majority granted: {lock_id}"));
                }
            }
        }
        (Command::Append { id, record: Record::Begin { .. }, .. }, Answer::Recorded) => {
            host.lock().begun.insert(id.clone());
        }
        (_, Answer::Adopted(adopted)) if !adopted.is_empty() => host.monitor.count("adopted"),
        (_, Answer::Deposed) => host.monitor.count("deposed"),
        _ => {}
    }
}

pub(super) struct MonitoredLog {
    raft: Arc<RaftNode>,
    host: Arc<Host>,
    waits: OpenWaits,
    bug: Option<Bug>,
}

fn index_of(log: &dyn ReplicatedLog) -> u64 {
    let mut index = 0;
    log.read_local(&mut |replica| index = replica.applied().index);
    index
}

impl MonitoredLog {
    pub(super) fn new(raft: Arc<RaftNode>, host: Arc<Host>, bug: Option<Bug>) -> Self {
        Self { raft, host, waits: Arc::default(), bug }
    }

    /// Checks that the node has not granted a queued request without telling its listeners.
    pub(super) fn check_waiters(&self) {
        let (own, waits) = (self.raft.instance(), lock(&self.waits).clone());
        self.raft.read_local(&mut |replica| {
            for (wait, _) in waits.iter().filter(|(_, is_queued)| **is_queued) {
                if !replica.is_waiting(own, *wait) && !replica.grants_of(own, *wait).is_empty() {
                    self.host.monitor.fail(format!("{own} was not woken: {wait:?} is granted"));
                }
            }
        });
    }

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

    fn listen(&self, listener: Arc<dyn ReplicaListener>) {
        self.raft.listen(Arc::new(MonitoredListener {
            listener,
            own: self.raft.instance().clone(),
            host: Arc::clone(&self.host),
            waits: Arc::clone(&self.waits),
            drops_next_grant: AtomicBool::new(self.bug == Some(Bug::FirstWaitNotWoken)),
        }));
    }

    fn propose(&self, commands: Vec<Command>, reply: Reply<Result<Vec<Answer>, ClusterError>>) {
        // Heartbeats and polls are too frequent to be crash points.
        let is_periodic =
            |it: &Command| matches!(it, Command::KeepAlive { .. } | Command::Adopt { .. });
        let is_sent = commands.iter().all(is_periodic) || self.host.makes_call();
        if !is_sent {
            return reply.send(Err(ClusterError::Closed));
        }
        if let Some(Command::Acquire { wait, .. }) = commands.last() {
            lock(&self.waits).insert(*wait, false);
        }
        let (raft, host) = (Arc::downgrade(&self.raft), Arc::clone(&self.host));
        let (waits, sent) = (Arc::clone(&self.waits), commands.clone());
        let reported = Reply::new(move |answers: Result<Vec<Answer>, ClusterError>| {
            if let (Ok(answers), Some(raft)) = (&answers, raft.upgrade()) {
                host.monitor.raise_floor(index_of(&*raft));
                for (command, answer) in sent.iter().zip(answers) {
                    observe(&host, &waits, command, answer);
                }
            }
            reply.send(answers);
        });
        let asks = matches!(commands.last(), Some(Command::Acquire { .. }));
        if asks && self.bug == Some(Bug::GrantWithoutMajority) {
            let answers = self.alone(&commands);
            if matches!(answers.last(), Some(Answer::Granted(_))) {
                reported.send(Ok(answers));
                return ReplicatedLog::propose(&*self.raft, commands, Reply::new(drop));
            }
        }
        ReplicatedLog::propose(&*self.raft, commands, reported);
    }

    fn read(&self, look: ReplicaReader) {
        let (monitor, floor) = (self.host.monitor.clone(), self.host.monitor.floor());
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
