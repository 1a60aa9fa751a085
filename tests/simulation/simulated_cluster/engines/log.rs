//! A replicated log without Raft: a single list of entries, which each process applies to its own
//! real replica some time after the leader.
//!
//! It fulfils the duties of `crate::cluster`: a process's proposals are applied in order, effects
//! precede responses, and reads are linearizable. Invariant: responses are checked against the
//! leader's replica.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::time::Duration;

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::cluster::{ClusterError, ReplicaListener, ReplicaReader, ReplicatedLog};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId};
use crate::model::lock::{LockId, LockInfo, LockMode};
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::protocol::replica::{
    Answer, Command, Effect, Entry, Position, Proposal, Replica, Rules,
};

use super::disk::Disk;
use super::network::{Flag, Host, Network};
use super::work::STORES;

/// The wall clock at the start of a run.
pub(super) const EPOCH: Timestamp = Timestamp(1_800_000_000_000_000);
pub(super) const LEASE: Duration = Duration::from_secs(2);
/// The longest time between two entries, which advance the time of the cluster.
const ENTRY_INTERVAL: Duration = Duration::from_millis(250);

type ProposalReply = Reply<Result<Vec<Answer>, ClusterError>>;

#[derive(Default)]
pub(super) struct Leader {
    pub(super) replica: Replica,
    entries: Vec<Arc<Entry>>,
    last_entry_at: Duration,
    /// Every process that has owned each coordination.
    pub(super) owners: BTreeMap<CoordinationId, BTreeSet<InstanceId>>,
    /// The coordinations whose process held their locks when their begin was recorded.
    pub(super) began_locked: BTreeSet<CoordinationId>,
    /// The locks of requests for which the journal returned an already open coordination.
    repeat_locks: BTreeSet<LockId>,
    /// The coordinations that have lost their last lock of a resource, and whether a repeated
    /// request has released it.
    pub(super) unlocked: BTreeMap<CoordinationId, bool>,
    /// The events since the clients last polled.
    pub(super) news: Vec<News>,
    /// The index of the entry in which each coordination was last adopted.
    pub(super) adopted_at: BTreeMap<CoordinationId, usize>,
    /// The index of the entry with the recovery that each process ran at its start, or 0 if the
    /// start has failed.
    pub(super) recovered_at: BTreeMap<InstanceId, usize>,
    /// The transactions that a separate consensus service has decided to commit.
    pub(super) agreed_commits: BTreeSet<CoordinationId>,
    pub(super) disk: Disk,
    pub(super) ended_sessions: BTreeSet<InstanceId>,
    /// A planted flaw: the records of this kind are acknowledged and not written.
    pub(super) unwritten: Option<&'static str>,
}

/// A moment at which races are likely.
pub(super) enum News {
    /// The owner's session has ended.
    Orphaned(CoordinationId),
    Adopted(CoordinationId),
}

impl Leader {
    pub(super) fn sync(&mut self) {
        self.disk.sync(self.entries.len());
    }

    pub(super) fn has_durable_votes(&self, id: &CoordinationId) -> bool {
        let stored = self.replica.coordination(id);
        let has = |kind| stored.iter().any(|it| it.records.iter().any(|it| it.1.kind() == kind));
        has("prepared") && !has("votes_withdrawn") && !self.disk.is_unsynced(id, "prepared")
    }

    /// Whether a commit is durable even without its decision record.
    pub(super) fn has_committed_on_votes(&self, id: &CoordinationId) -> bool {
        self.has_durable_votes(id) && self.agreed_commits.contains(id)
    }

    /// The exclusive locks that a coordination holds or has inherited.
    pub(super) fn exclusive_locks(&self, id: &CoordinationId) -> Vec<LockInfo> {
        let mut locks = self.replica.lock_table().status(None);
        locks.retain(|lock| {
            lock.lock_id.is_some()
                && lock.mode == LockMode::Exclusive
                && lock.requester.as_str() == id.as_str()
        });
        locks
    }

    fn note_repeat(&mut self, id: &CoordinationId, who: &InstanceId) {
        let locks = self.exclusive_locks(id).into_iter().filter_map(|lock| lock.lock_id);
        let own = locks.filter(|lock| self.replica.holder_of(lock) == Some(who));
        self.repeat_locks.extend(own);
    }

    fn note_release(&mut self, id: CoordinationId, lock: &LockId) {
        let held = self.exclusive_locks(&id).into_iter().map(|lock| lock.resource);
        if self.began_locked.contains(&id) && held.collect::<BTreeSet<_>>().len() < STORES.len() {
            self.unlocked.entry(id).or_insert(self.repeat_locks.contains(lock));
        }
    }

    fn note_end_of_session(&mut self, instance: &InstanceId) {
        let owned = self.replica.open_coordinations().filter(|it| it.owner == *instance);
        self.news.extend(owned.map(|it| News::Orphaned(it.request.id.clone())));
    }

    fn note_begin(&mut self, id: &CoordinationId, owner: &InstanceId) {
        let is_held = |lock: &&LockInfo| {
            lock.lock_id.as_ref().is_some_and(|id| self.replica.holder_of(id) == Some(owner))
        };
        if self.exclusive_locks(id).iter().filter(is_held).count() >= STORES.len() {
            self.began_locked.insert(id.clone());
        }
    }
}

pub(super) struct Cluster {
    name: ClusterId,
    pub(super) network: Arc<Network>,
    leader: Mutex<Leader>,
}

impl Cluster {
    pub(super) fn new(network: Arc<Network>) -> Arc<Self> {
        let name = ClusterId::new("simulated").unwrap();
        let cluster = Self { name, network, leader: Mutex::default() };
        let instance = InstanceId::new("founder").unwrap();
        let commands = vec![Command::Upgrade { rules: Rules::LATEST }];
        cluster.append(vec![Proposal { instance, number: 1, commands }]);
        Arc::new(cluster)
    }

    pub(super) fn leader(&self) -> MutexGuard<'_, Leader> {
        lock(&self.leader)
    }

    /// Advances the cluster's clock while there are no proposals.
    pub(super) fn tick(&self) {
        if self.network.now() >= self.leader().last_entry_at + ENTRY_INTERVAL {
            self.append(Vec::new());
        }
    }

    /// Loses the entries that are not on disk, or a random suffix of them. No process may run.
    pub(super) fn lose_unsynced(&self, spares_some: bool) {
        let leader = &mut *self.leader();
        // The first entry founds the cluster.
        let synced = leader.disk.synced.max(1);
        let spared = if spares_some { leader.entries.len() - synced } else { 0 };
        leader.entries.truncate(synced + self.network.below(spared + 1));
        leader.replica = Replica::default();
        for (index, entry) in (1..).zip(&leader.entries) {
            leader.replica.apply(Position { term: 1, index }, entry, &mut Vec::new());
        }
        leader.sync();
    }

    pub(super) fn append(&self, proposals: Vec<Proposal>) {
        let (now, mut leader) = (self.network.now(), self.leader());
        let elapsed = now.saturating_sub(leader.last_entry_at);
        let entry = Arc::new(Entry { elapsed, at: EPOCH + now, proposals });
        leader.last_entry_at = now;
        leader.entries.push(Arc::clone(&entry));
        let position = Position { term: 1, index: leader.entries.len() as u64 };
        let mut effects = Vec::new();
        let answered = leader.replica.apply(position, &entry, &mut effects);
        for effect in effects {
            if let Effect::SessionEnded { instance } = effect {
                self.network.note(|| format!("the session of {instance} ends"));
                leader.note_end_of_session(&instance);
                leader.ended_sessions.insert(instance);
            }
        }
        for (proposal, answered) in entry.proposals.iter().zip(answered) {
            for (command, answer) in proposal.commands.iter().zip(answered.answers.unwrap()) {
                self.observe(&mut leader, &proposal.instance, command, &answer);
            }
        }
    }

    fn observe(&self, leader: &mut Leader, who: &InstanceId, command: &Command, answer: &Answer) {
        let network = &self.network;
        match (command, answer) {
            (Command::Append { id, at, record, .. }, _) => {
                let reveals_record = matches!(answer, Answer::Exists(_) | Answer::Decided(_));
                if leader.disk.is_forced(id, *at, record) || reveals_record {
                    leader.sync();
                } else if matches!(answer, Answer::Recorded) {
                    leader.disk.write(id, record);
                }
                let word = match answer {
                    Answer::Recorded => "records",
                    Answer::Exists(_) => "begins that existed",
                    Answer::Deposed => "records of replaced owners",
                    Answer::Decided(_) => "second decisions",
                    _ => "other refused records",
                };
                network.count(word);
                if let (Record::Suspended { .. }, Answer::Recorded) = (record, answer) {
                    network.count("suspensions");
                }
                network.note(|| format!("journal: {who} {id} {}: {word}", record.kind()));
                if let (Record::Begin { owner, .. }, Answer::Recorded) = (record, answer)
                    && !leader.owners.contains_key(id)
                {
                    leader.owners.entry(id.clone()).or_default().insert(owner.clone());
                    leader.note_begin(id, owner);
                }
                if matches!(answer, Answer::Exists(original) if original.ended_at().is_none()) {
                    leader.note_repeat(id, who);
                }
            }
            (_, Answer::Adopted(adopted)) => {
                leader.recovered_at.entry(who.clone()).or_insert(leader.entries.len());
                for id in adopted.iter().map(|it| &it.request.id) {
                    leader.sync();
                    network.count("adoptions");
                    network.note(|| format!("journal: {who} adopts {id}"));
                    leader.owners.entry(id.clone()).or_default().insert(who.clone());
                    leader.news.push(News::Adopted(id.clone()));
                    leader.adopted_at.insert(id.clone(), leader.entries.len());
                }
            }
            (Command::Acquire { requester, .. }, _) => {
                let is_granted = matches!(answer, Answer::Granted(_));
                network.note(|| format!("locks: {who} asks for {requester}, has: {is_granted}"));
            }
            (Command::Release { requester, lock_id }, _) => {
                network.note(|| format!("locks: {who} releases {lock_id} of {requester}"));
                leader.note_release(CoordinationId::new(requester.as_str()).unwrap(), lock_id);
            }
            (Command::ReleaseAll { requester }, _) => {
                network.note(|| format!("locks: {who} releases all of {requester}"));
            }
            _ => {}
        }
    }
}

#[derive(Default)]
struct NodeState {
    proposals: u64,
    /// Proposals in flight to the leader, with their arrival times.
    outgoing: VecDeque<(Duration, Proposal)>,
    replies: BTreeMap<u64, ProposalReply>,
    /// Reads, with the length of the log when they began.
    reads: Vec<(usize, ReplicaReader)>,
    applied: usize,
    receives_at: Duration,
    keeps_alive_at: Duration,
    listeners: Vec<Arc<dyn ReplicaListener>>,
}

/// The log as one process sees it.
pub(super) struct Node {
    cluster: Arc<Cluster>,
    host: Arc<Host>,
    replica: RwLock<Replica>,
    state: Mutex<NodeState>,
    /// The node knows that it cannot reach a majority.
    pub(super) is_cut_off: Flag,
    /// The node's calls hang without an error.
    pub(super) is_stalled: Flag,
    /// Only the node's reads hang.
    pub(super) holds_reads: Flag,
}

impl Node {
    pub(super) fn new(cluster: Arc<Cluster>, host: Arc<Host>) -> Arc<Self> {
        let leader = cluster.leader();
        let replica = RwLock::new(leader.replica.clone());
        let state = Mutex::new(NodeState { applied: leader.entries.len(), ..NodeState::default() });
        drop(leader);
        let (is_cut_off, is_stalled) = (Flag::default(), Flag::default());
        Arc::new(Self {
            cluster,
            host,
            replica,
            state,
            is_cut_off,
            is_stalled,
            holds_reads: Flag::default(),
        })
    }

    /// Forwards the proposals that have reached the leader. Runs even while the process is paused.
    pub(super) fn send(&self) {
        let now = self.cluster.network.now();
        while !self.is_stalled.is_on() {
            let mut state = lock(&self.state);
            if state.outgoing.front().is_none_or(|(at, _)| *at > now) {
                return;
            }
            let (_, proposal) = state.outgoing.pop_front().unwrap();
            drop(state);
            self.cluster.append(vec![proposal]);
        }
    }

    /// Applies new entries and sends responses. Runs inside the process.
    pub(super) fn receive(&self) {
        if self.is_cut_off.is_on() {
            return self.fail_open(&ClusterError::Unknown { message: "cut off".to_owned() });
        }
        let network = &self.cluster.network;
        let now = network.now();
        if now >= lock(&self.state).keeps_alive_at {
            lock(&self.state).keeps_alive_at = now + LEASE / 4;
            self.propose(vec![Command::KeepAlive { lease: LEASE }], Reply::new(drop));
        }
        if self.is_stalled.is_on() || now < lock(&self.state).receives_at {
            return;
        }
        let first = lock(&self.state).applied;
        let entries = self.cluster.leader().entries[first..].to_vec();
        if entries.is_empty() && lock(&self.state).reads.is_empty() {
            return;
        }
        lock(&self.state).receives_at = network.arrival();
        for (index, entry) in (first + 1..).zip(entries) {
            self.apply(index, &entry);
            self.answer_reads(index);
        }
        let applied = lock(&self.state).applied;
        self.answer_reads(applied);
    }

    fn apply(&self, index: usize, entry: &Entry) {
        let (position, mut effects) = (Position { term: 1, index: index as u64 }, Vec::new());
        let answered = self.replica.write().unwrap().apply(position, entry, &mut effects);
        lock(&self.state).applied = index;
        let listeners = lock(&self.state).listeners.clone();
        for listener in listeners {
            listener.effects_applied(&effects);
        }
        for answered in answered.into_iter().filter(|it| it.instance == self.host.instance) {
            let Some(reply) = lock(&self.state).replies.remove(&answered.number) else { continue };
            if self.cluster.network.loses() {
                self.cluster.network.count("lost answers of the log");
                drop(reply);
            } else {
                reply.send(Ok(answered.answers.unwrap()));
            }
        }
    }

    fn answer_reads(&self, applied: usize) {
        if self.holds_reads.is_on() {
            return;
        }
        let is_due = |(index, _): &mut (usize, ReplicaReader)| *index <= applied;
        let due: Vec<_> = lock(&self.state).reads.extract_if(.., is_due).collect();
        for (_, look) in due {
            look(Ok(&self.replica.read().unwrap()));
        }
    }

    /// Fails all pending calls. Their proposals may still be applied.
    pub(super) fn fail_open(&self, error: &ClusterError) {
        let mut state = lock(&self.state);
        let (replies, reads) = (take(&mut state.replies), take(&mut state.reads));
        drop(state);
        for reply in replies.into_values() {
            reply.send(Err(error.clone()));
        }
        for (_, look) in reads {
            look(Err(error.clone()));
        }
    }

    /// Loses the proposals that have not reached the leader, as a power failure would.
    pub(super) fn lose_outgoing(&self) {
        let mut state = lock(&self.state);
        let lost = take(&mut state.outgoing);
        let replies: Vec<_> = lost.iter().map(|(_, it)| state.replies.remove(&it.number)).collect();
        drop(state);
        self.host.inbox.add(self.cluster.network.now(), move || drop(replies));
    }

    pub(super) fn has_outgoing(&self) -> bool {
        !lock(&self.state).outgoing.is_empty()
    }
}

/// Replaces the records of one kind by harmless commands, and reports them as written.
fn omit(kind: &str, commands: &mut [Command], reply: ProposalReply) -> ProposalReply {
    let mut omitted = Vec::new();
    for (index, command) in commands.iter_mut().enumerate() {
        if matches!(command, Command::Append { record, .. } if record.kind() == kind) {
            *command = Command::KeepAlive { lease: LEASE };
            omitted.push(index);
        }
    }
    reply.from_answer(move |answers: Result<Vec<Answer>, ClusterError>| {
        let mut answers = answers?;
        for index in omitted {
            answers[index] = Answer::Recorded;
        }
        Ok(answers)
    })
}

fn no_quorum() -> ClusterError {
    ClusterError::NoQuorum { message: "cut off".to_owned() }
}

impl ReplicatedLog for Node {
    fn cluster(&self) -> &ClusterId {
        &self.cluster.name
    }

    fn birth(&self) -> Option<u64> {
        None
    }

    fn instance(&self) -> &InstanceId {
        &self.host.instance
    }

    fn lease(&self) -> Duration {
        LEASE
    }

    fn location(&self) -> String {
        "the simulated log".to_owned()
    }

    fn listen(&self, listener: Arc<dyn ReplicaListener>) {
        lock(&self.state).listeners.push(listener);
    }

    fn propose(&self, mut commands: Vec<Command>, mut reply: ProposalReply) {
        let network = &self.cluster.network;
        if self.host.is_dead.is_on() {
            return reply.send(Err(ClusterError::Closed));
        }
        if self.is_cut_off.is_on() {
            return self.host.inbox.add(network.arrival(), move || reply.send(Err(no_quorum())));
        }
        if network.loses() {
            return self.host.inbox.add(network.arrival(), move || drop(reply));
        }
        let unwritten = self.cluster.leader().unwritten;
        if let Some(kind) = unwritten {
            reply = omit(kind, &mut commands, reply);
        }
        let (arrival, mut state) = (network.arrival(), lock(&self.state));
        state.proposals += 1;
        let (instance, number) = (self.host.instance.clone(), state.proposals);
        state.outgoing.push_back((arrival, Proposal { instance, number, commands }));
        state.replies.insert(number, reply);
    }

    fn read(&self, look: ReplicaReader) {
        if self.host.is_dead.is_on() {
            return look(Err(ClusterError::Closed));
        }
        if self.is_cut_off.is_on() {
            let arrival = self.cluster.network.arrival();
            return self.host.inbox.add(arrival, move || look(Err(no_quorum())));
        }
        let index = self.cluster.leader().entries.len();
        lock(&self.state).reads.push((index, look));
    }

    fn read_local(&self, look: &mut dyn FnMut(&Replica)) {
        look(&self.replica.read().unwrap());
    }
}
