//! The state that this node has applied, its listeners, and the calls that are waiting for results.
//!
//! Invariants: the write lock is not held while listeners and replies are called. The effects of
//! entries are delivered in log order, before the results of the entry's proposals. Each call
//! receives exactly one result.

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use tokio::sync::{oneshot, watch};

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::cluster::{ClusterError, ReplicaListener};
use crate::consensus::raft::archive::{ArchiveSlot, NodeArchive};
use crate::consensus::raft::types::{LogId, Membership, Number, StoredMembership};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::protocol::replica::{
    Answer, Answered, Archive, Command, Effect, Entry, IDENTITY, Position, Replica,
    StandingDecision,
};

use crate::base::simulated::is_on;
use crate::consensus::raft::simulated::{self, AppliedEntry};

/// The maximum number of decisions listed in the status.
const RECENT_MAX: usize = 1_000;

/// The reply to a call with `count` commands.
pub(in crate::consensus::raft) struct PendingCall {
    pub(in crate::consensus::raft) count: usize,
    pub(in crate::consensus::raft) reply: Reply<Result<Vec<Answer>, ClusterError>>,
}

/// This process's in-flight proposal.
struct InFlight {
    number: u64,
    pending: Vec<PendingCall>,
    applied: oneshot::Sender<()>,
}

/// The metadata that openraft stores with the state.
#[derive(Clone, Debug, Default)]
pub(in crate::consensus::raft) struct Metadata {
    pub(in crate::consensus::raft) last: Option<LogId>,
    pub(in crate::consensus::raft) membership: StoredMembership,
    pub(in crate::consensus::raft) retired: BTreeSet<Number>,
}

pub(in crate::consensus::raft) struct Applied {
    instance: InstanceId,
    replica: RwLock<Replica>,
    /// Prevents writers from queueing for `replica` during [`Self::with_replica`].
    gate: Mutex<()>,
    pub(super) archive: ArchiveSlot,
    pub(super) metadata: Mutex<Metadata>,
    listeners: RwLock<Vec<Arc<dyn ReplicaListener>>>,
    in_flight: Mutex<Option<InFlight>>,
    recent: Mutex<VecDeque<(CoordinationId, Arc<StandingDecision>)>>,
    /// The last entry that was applied and whose effects were delivered.
    index: watch::Sender<u64>,
}

impl Applied {
    pub(super) fn new(
        instance: InstanceId,
        replica: Replica,
        metadata: Metadata,
        archive: ArchiveSlot,
    ) -> Self {
        let index = metadata.last.map_or(0, |id| id.index);
        Self {
            instance,
            replica: RwLock::new(replica),
            gate: Mutex::default(),
            archive,
            metadata: Mutex::new(metadata),
            listeners: RwLock::default(),
            in_flight: Mutex::default(),
            recent: Mutex::default(),
            index: watch::channel(index).0,
        }
    }

    /// Locks the state for reading.
    pub(in crate::consensus::raft) fn replica(&self) -> RwLockReadGuard<'_, Replica> {
        self.replica.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reads the state with a callback that may re-enter the read lock, for example by sending a
    /// reply. A writer that queued for the lock in between would deadlock the second read.
    pub(in crate::consensus::raft) fn with_replica(&self, look: impl FnOnce(&Replica)) {
        let _gate = self.gate.lock().unwrap_or_else(PoisonError::into_inner);
        look(&self.replica());
    }

    fn replica_mut(&self) -> RwLockWriteGuard<'_, Replica> {
        let _gate = self.gate.lock().unwrap_or_else(PoisonError::into_inner);
        self.replica.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops all changes to the archive's files. Blocks.
    pub(in crate::consensus::raft) fn seal_archive(&self) {
        if let Some(Err(error)) = self.archive.get().map(|archive| archive.seal()) {
            tracing::warn!(%error, "could not close this node's archive cleanly");
        }
    }

    /// The archive, for transfers between nodes. `None` if this node has no data directory.
    pub(in crate::consensus::raft) fn archive(&self) -> Result<Option<Arc<NodeArchive>>, String> {
        self.archive.get_or_create().map(Option::<&Arc<NodeArchive>>::cloned)
    }

    /// Evicts from memory whatever this copy of the state has written to the archive.
    pub(super) fn settle(&self, written: &Replica) {
        self.replica_mut().settle(written);
    }

    pub(super) fn metadata(&self) -> MutexGuard<'_, Metadata> {
        lock(&self.metadata)
    }

    pub(in crate::consensus::raft) fn copy_metadata(&self) -> Metadata {
        self.metadata().clone()
    }

    pub(in crate::consensus::raft) fn is_retired(&self, node: Number) -> bool {
        self.metadata().retired.contains(&node)
    }

    pub(in crate::consensus::raft) fn membership(&self) -> Membership {
        self.metadata().membership.membership().clone()
    }

    pub(in crate::consensus::raft) fn listen(&self, listener: Arc<dyn ReplicaListener>) {
        self.listeners.write().unwrap_or_else(PoisonError::into_inner).push(listener);
    }

    /// Returns a copy, so that a listener may add another one.
    pub(in crate::consensus::raft) fn listeners(&self) -> Vec<Arc<dyn ReplicaListener>> {
        self.listeners.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(in crate::consensus::raft) fn index(&self) -> watch::Receiver<u64> {
        self.index.subscribe()
    }

    /// The most recent decisions, oldest first.
    pub(in crate::consensus::raft) fn recent(
        &self,
    ) -> Vec<(CoordinationId, Arc<StandingDecision>)> {
        let recent = lock(&self.recent);
        recent.iter().cloned().collect()
    }

    fn in_flight(&self) -> MutexGuard<'_, Option<InFlight>> {
        lock(&self.in_flight)
    }

    /// Registers a proposal's calls. When the proposal is applied, they receive their results and
    /// the returned receiver completes.
    pub(in crate::consensus::raft) fn expect(
        &self,
        number: u64,
        pending: Vec<PendingCall>,
    ) -> oneshot::Receiver<()> {
        let (applied, receiver) = oneshot::channel();
        *self.in_flight() = Some(InFlight { number, pending, applied });
        receiver
    }

    /// Removes the pending calls. Returns none if they have already completed.
    pub(in crate::consensus::raft) fn take_pending(&self) -> Vec<PendingCall> {
        self.in_flight().take().map_or_default(|in_flight| in_flight.pending)
    }

    /// Applies an entry and replies to its callers. After an error, the node must stop.
    pub(super) fn apply_entry(&self, id: LogId, entry: &Entry) -> Result<(), String> {
        let position = Position { term: id.leader_id.term, index: id.index };
        let mut effects = Vec::new();
        let audited = is_on().then(|| simulated::before(&self.instance, position, entry));
        let entry = audited.as_ref().unwrap_or(entry);
        let mut answered = {
            let mut replica = self.replica_mut();
            let answered = replica.apply(position, entry, &mut effects);
            if let Some(reason) = self.archive.get().and_then(|archive| archive.failure()) {
                return Err(reason.to_owned());
            }
            if replica.needs_archive()
                && let Some(archive) = self.archive.get_or_create()?
            {
                replica.set_archive(Arc::clone(archive) as Arc<dyn Archive>);
            }
            answered
        };
        if is_on() {
            let mut replica = self.replica_mut();
            let applied =
                AppliedEntry { position, replica: &mut replica, answered, effects: &mut effects };
            answered = simulated::after(&self.instance, applied);
        }
        self.record_decisions(position, entry, &answered);
        self.notify(&effects);
        for answered in answered {
            if answered.instance == self.instance {
                self.answer(answered);
            }
        }
        Ok(())
    }

    pub(super) fn advance(&self, index: u64) {
        self.index.send_if_modified(|last| {
            let grows = *last < index;
            *last = index.max(*last);
            grows
        });
    }

    fn notify(&self, effects: &[Effect]) {
        if !effects.is_empty() {
            for listener in self.listeners() {
                listener.effects_applied(effects);
            }
        }
    }

    fn answer(&self, answered: Answered) {
        let mut in_flight = self.in_flight();
        if in_flight.as_ref().is_none_or(|in_flight| in_flight.number != answered.number) {
            return;
        }
        let Some(InFlight { pending, applied, .. }) = in_flight.take() else { return };
        drop(in_flight);
        match answered.answers {
            Some(answers) => distribute(answers, pending),
            // The entry was applied as part of a snapshot.
            None => fail(pending, || {
                let message = "the request was applied by the cluster, but its result was lost \
                    when the log was compacted";
                ClusterError::Unknown { message: message.to_owned() }
            }),
        }
        let _ = applied.send(());
    }

    fn record_decisions(&self, position: Position, entry: &Entry, answered: &[Answered]) {
        let mut recent = lock(&self.recent);
        for (proposal, answered) in entry.proposals.iter().zip(answered) {
            let answers = answered.answers.iter().flatten();
            for (command, answer) in proposal.commands.iter().zip(answers) {
                if let (Command::Decide { id, .. }, Answer::Standing(made)) = (command, answer)
                    && id.as_str() != IDENTITY
                    && (made.term, made.index) == (position.term, position.index)
                    && !recent
                        .iter()
                        .rev()
                        .take_while(|(_, other)| other.index == made.index)
                        .any(|(other, _)| other == id)
                {
                    recent.push_back((id.clone(), Arc::clone(made)));
                }
            }
        }
        let surplus = recent.len().saturating_sub(RECENT_MAX);
        recent.drain(..surplus);
    }

    /// Replaces the state with a snapshot's state.
    pub(super) fn replace(&self, replica: Replica, metadata: Metadata) {
        let index = metadata.last.map_or(0, |id| id.index);
        *self.replica_mut() = replica;
        *self.metadata() = metadata;
        for listener in self.listeners() {
            self.with_replica(|replica| listener.snapshot_installed(replica));
        }
        self.advance(index);
    }
}

fn distribute(answers: Vec<Answer>, pending: Vec<PendingCall>) {
    let mut answers = answers.into_iter();
    for PendingCall { count, reply } in pending {
        let own: Vec<Answer> = answers.by_ref().take(count).collect();
        reply.send(Ok(own));
    }
}

pub(in crate::consensus::raft) fn fail(
    pending: Vec<PendingCall>,
    error: impl Fn() -> ClusterError,
) {
    for PendingCall { reply, .. } in pending {
        reply.send(Err(error()));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    #[test]
    fn a_read_can_read_again_while_entries_are_applied() {
        const WRITES: u32 = 20_000;
        let (instance, archive) = (InstanceId::new("a").unwrap(), ArchiveSlot::open(None).unwrap());
        let applied = Applied::new(instance, Replica::new(), Metadata::default(), archive);
        let (writes, mut blocked) = (AtomicU32::new(0), 0);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while writes.fetch_add(1, Ordering::Relaxed) < WRITES {
                    drop(applied.replica_mut());
                }
            });
            while writes.load(Ordering::Relaxed) < WRITES {
                applied.with_replica(|_| {
                    // Lets the writer come to the lock. A second read would wait for ever then.
                    std::thread::yield_now();
                    blocked += u32::from(applied.replica.try_read().is_err());
                });
            }
        });
        assert_eq!(blocked, 0);
    }
}
