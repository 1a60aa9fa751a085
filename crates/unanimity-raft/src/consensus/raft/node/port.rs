//! Implements `cluster::ReplicatedLog` and `consensus::Consensus` for a node. Calls are queued for
//! the node's tasks.
//!
//! Gives up the work of this process's journal when it is closed while the node keeps running.
//! The session belongs to the node, so nothing else would tell the cluster. Invariant: once a
//! retirement has failed, it precedes every proposal until one is applied, so it never affects a
//! journal that is opened later.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;

use super::{Call, Inner, RaftNode};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::cluster::{
    Adoptions, ClusterError, JournalStores, ReplicaListener, ReplicaReader, ReplicatedLog,
};
use crate::consensus::raft::access::decisions::{DecisionCall, Outcome, as_proposal, verdict_of};
use crate::consensus::raft::state_machine::PendingCall;
use crate::consensus::{Begin, Consensus, DecisionStatus, Proposal, Verdict};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId};
use crate::model::outcome::Decision;
use crate::model::value::Value;
use crate::protocol::replica::{Answer, Command, Replica};

fn queue_full() -> ClusterError {
    let message =
        "too many requests are queued on this node; this request was not submitted to the cluster"
            .to_owned();
    ClusterError::Behind { message }
}

impl Inner {
    pub(in crate::consensus::raft) fn birth(&self) -> Option<u64> {
        self.membership().nodes().find_map(|(_, member)| member.birth)
    }

    /// Reads the state once it includes everything that any node has acknowledged.
    pub(in crate::consensus::raft) fn read(&self, reader: ReplicaReader) {
        let pushed = self.reads.push(reader, || self.state.borrow().error());
        if let Err((reader, error)) = pushed {
            reader(Err(error.unwrap_or_else(queue_full)));
        }
    }

    /// Proposes commands from this process.
    pub(in crate::consensus::raft) fn propose(
        &self,
        commands: Vec<Command>,
        reply: Reply<Result<Vec<Answer>, ClusterError>>,
    ) {
        let call = Call { pending: PendingCall { count: commands.len(), reply }, commands };
        let pushed = self.calls.push(call, || self.state.borrow().error());
        if let Err((call, error)) = pushed {
            call.pending.reply.send(Err(error.unwrap_or_else(queue_full)));
        }
    }
}

impl ReplicatedLog for RaftNode {
    fn cluster(&self) -> &ClusterId {
        &self.inner.options.cluster
    }

    fn instance(&self) -> &InstanceId {
        &self.inner.instance
    }

    fn lease(&self) -> Duration {
        self.inner.options.lease()
    }

    fn location(&self) -> String {
        let options = &self.inner.options;
        let storage = match &options.data_dir {
            Some(data_dir) => data_dir.display().to_string(),
            None => "memory".to_owned(),
        };
        format!("node {} of cluster {}, in {storage}", options.node_id, options.cluster)
    }

    fn birth(&self) -> Option<u64> {
        self.inner.birth()
    }

    fn journal_opened(&self, stores: &JournalStores) -> Adoptions {
        lock(&self.inner.retirement.journals).push(Arc::clone(stores));
        Arc::clone(&self.inner.retirement.adoptions)
    }

    fn journal_closed(&self, journal: &ClusterId, stores: &JournalStores) {
        let mut journals = lock(&self.inner.retirement.journals);
        journals.retain(|other| !Arc::ptr_eq(other, stores));
        let command = if journals.is_empty() {
            Command::Retire { journal: journal.clone() }
        } else {
            let mut stores: Vec<_> = lock(stores).iter().cloned().collect();
            stores.retain(|store| !journals.iter().any(|other| lock(other).contains(store)));
            Command::RetireStores { stores }
        };
        let Call { commands, pending } = self.inner.retirement.call(vec![command]);
        self.inner.propose(commands, pending.reply);
    }

    fn listen(&self, listener: Arc<dyn ReplicaListener>) {
        self.inner.applied.listen(Arc::clone(&listener));
        let lost = || self.inner.state.borrow().quorum_lost(&self.inner.options.node_id);
        let Some(current) = lost() else { return };
        listener.quorum_changed(Some(&current));
        // The quorum may have been regained before this listener was notified of the loss.
        if lost().is_none() {
            listener.quorum_changed(None);
        }
    }

    fn propose(&self, commands: Vec<Command>, reply: Reply<Result<Vec<Answer>, ClusterError>>) {
        self.inner.propose(commands, reply);
    }

    fn read(&self, reader: ReplicaReader) {
        self.inner.read(reader);
    }

    fn read_local(&self, reader: &mut dyn FnMut(&Replica)) {
        reader(&self.inner.applied.replica());
    }
}

impl Consensus for RaftNode {
    fn is_built_in(&self) -> bool {
        true
    }

    fn note_lost_journal(&self, process: &str) {
        *lock(&self.inner.journal_lost) = Some((process.to_owned(), Instant::now()));
    }

    fn propose(
        &self,
        id: &CoordinationId,
        decision: Decision,
        evidence: Value,
        reply: Reply<Proposal>,
    ) {
        let call = DecisionCall::Propose { id: id.clone(), decision, evidence };
        self.inner.execute(call, as_proposal(decision, reply));
    }

    fn read(&self, id: &CoordinationId, reply: Reply<DecisionStatus>) {
        self.read_verdict(id, reply.from_answer(|verdict: Verdict| verdict.status));
    }

    fn read_verdict(&self, id: &CoordinationId, reply: Reply<Verdict>) {
        self.inner.execute(DecisionCall::Read(id.clone()), reply.from_answer(verdict_of));
    }

    fn forget(&self, ended: Vec<(CoordinationId, Begin)>, reply: Reply<Result<(), ClusterError>>) {
        self.inner
            .execute(DecisionCall::forget(ended), reply.from_answer(|it: Outcome| it.map(drop)));
    }
}

#[derive(Default)]
pub(in crate::consensus::raft) struct Retirement {
    /// The stores of the open journals. They share the node's instance.
    journals: Mutex<Vec<JournalStores>>,
    adoptions: Adoptions,
    /// The retirements that must be proposed again.
    failed: Arc<Mutex<Vec<Command>>>,
}

impl Retirement {
    /// The call that repeats a failed retirement, if there is one.
    pub(super) fn repeat(&self) -> Option<Call> {
        let commands = std::mem::take(&mut *lock(&self.failed));
        (!commands.is_empty()).then(|| self.call(commands))
    }

    fn call(&self, commands: Vec<Command>) -> Call {
        let (failed, again, count) = (Arc::clone(&self.failed), commands.clone(), commands.len());
        let reply = Reply::new(move |answers: Result<Vec<Answer>, ClusterError>| {
            if answers.is_err() {
                lock(&failed).extend(again);
            }
        });
        Call { commands, pending: PendingCall { count, reply } }
    }
}
