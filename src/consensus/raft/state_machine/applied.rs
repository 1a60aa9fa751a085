//! The state that this node has applied, its listeners, and the calls that wait for answers.
//!
//! Invariants: listeners and replies are called without the write lock; the effects of entries are
//! delivered in the order of the log, before the answers to the entry's proposals; each call is
//! answered once.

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

#[cfg(test)]
use crate::consensus::raft::simulated::AppliedEntry;

/// Limits the decisions that the status lists.
const RECENT_MAX: usize = 1_000;

/// The reply to a call with `count` commands.
pub(in crate::consensus::raft) struct PendingCall {
    pub(in crate::consensus::raft) count: usize,
    pub(in crate::consensus::raft) reply: Reply<Result<Vec<Answer>, ClusterError>>,
}

/// The proposal of this process that is in flight.
struct InFlight {
    number: u64,
    pending: Vec<PendingCall>,
    applied: oneshot::Sender<()>,
}

/// What openraft stores with the state.
#[derive(Clone, Debug, Default)]
pub(in crate::consensus::raft) struct Metadata {
    pub(in crate::consensus::raft) last: Option<LogId>,
    pub(in crate::consensus::raft) membership: StoredMembership,
    pub(in crate::consensus::raft) retired: BTreeSet<Number>,
}

pub(in crate::consensus::raft) struct Applied {
    instance: InstanceId,
    replica: RwLock<Replica>,
    /// Keeps writers from queueing for `replica` during [`Self::with_replica`].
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

    /// Reads the state by a function that may read it again, as one that sends a reply does. A
    /// writer that waited for the lock meanwhile would block that second read for ever.
    pub(in crate::consensus::raft) fn with_replica(&self, look: impl FnOnce(&Replica)) {
        let _gate = self.gate.lock().unwrap_or_else(PoisonError::into_inner);
        look(&self.replica());
    }

    fn replica_mut(&self) -> RwLockWriteGuard<'_, Replica> {
        let _gate = self.gate.lock().unwrap_or_else(PoisonError::into_inner);
        self.replica.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// The archive, for other nodes. `None` if this node has no folder.
    pub(in crate::consensus::raft) fn archive(&self) -> Result<Option<Arc<NodeArchive>>, String> {
        self.archive.get_or_create().map(Option::<&Arc<NodeArchive>>::cloned)
    }

    /// Removes from memory what this copy of the state has written to the archive.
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

    /// The last decisions, oldest first.
    pub(in crate::consensus::raft) fn recent(
        &self,
    ) -> Vec<(CoordinationId, Arc<StandingDecision>)> {
        let recent = lock(&self.recent);
        recent.iter().cloned().collect()
    }

    fn in_flight(&self) -> MutexGuard<'_, Option<InFlight>> {
        lock(&self.in_flight)
    }

    /// Registers the calls of a proposal. They are answered when it is applied, and the receiver
    /// completes.
    pub(in crate::consensus::raft) fn expect(
        &self,
        number: u64,
        pending: Vec<PendingCall>,
    ) -> oneshot::Receiver<()> {
        let (applied, receiver) = oneshot::channel();
        *self.in_flight() = Some(InFlight { number, pending, applied });
        receiver
    }

    /// Removes the waiting calls; empty if they were answered.
    pub(in crate::consensus::raft) fn take_pending(&self) -> Vec<PendingCall> {
        self.in_flight().take().map(|in_flight| in_flight.pending).unwrap_or_default()
    }

    /// Applies an entry, and answers its callers. After an error, the node has to stop.
    pub(super) fn apply_entry(&self, id: LogId, entry: &Entry) -> Result<(), String> {
        let position = Position { term: id.leader_id.term, index: id.index };
        let mut effects = Vec::new();
        #[cfg(test)]
        let entry = &crate::consensus::raft::simulated::before(&self.instance, position, entry);
        let answered = {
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
        #[cfg(test)]
        let answered = {
            let mut replica = self.replica_mut();
            let applied =
                AppliedEntry { position, replica: &mut replica, answered, effects: &mut effects };
            crate::consensus::raft::simulated::after(&self.instance, applied)
        };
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
            // A snapshot contained the entry.
            None => fail(pending, || {
                let message = "it was carried out, and its answer is in no entry that is left";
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

    /// Replaces the state by that of a snapshot.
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
