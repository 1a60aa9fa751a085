//! The port of a replicated log: several nodes have the same state, which proposals change in one
//! order.
//!
//! The protocol is in `consensus/raft`, and the state in `protocol/replica`. The journal and the
//! lock manager of a cluster use this port, so that they do not depend on the adapter.
//!
//! Duties of an adapter:
//! 1. Proposals of one process are applied in the order of the calls, each once.
//! 2. `Ok` is answered when the proposal is durable on a majority and applied on this node.
//!    [`ClusterError::Unknown`] means that it was applied, or may still be applied, or never will
//!    be.
//! 3. Listeners receive effects in the order of the log, and the effects of a proposal before its
//!    answer.
//! 4. A read is linearizable: it sees everything that any node had answered before the read began.
//! 5. **Never block**: every method returns at once. Callbacks run on the adapter's thread, and
//!    must not block either.
//! 6. While the process runs, the adapter keeps its session alive, and opens a new one if it was
//!    disconnected for too long.

#[cfg(test)]
pub(crate) mod memory;

use std::sync::Arc;
use std::time::Duration;

use crate::base::reply::{Lost, Reply};
use crate::model::ids::{ClusterId, InstanceId};
use crate::protocol::replica::{Answer, Command, Effect, MoveState, MoveStep, Replica, Rules};

/// Why the cluster gave no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// No majority of the nodes answers. Nothing was proposed.
    #[error("no majority of the cluster answers: {message}")]
    NoQuorum {
        /// The missing nodes, and what to do.
        message: String,
    },
    /// It is unknown whether the proposal was applied.
    #[error("the answer of the cluster was lost: {message}")]
    Unknown {
        /// What happened.
        message: String,
    },
    /// This node cannot continue: its disk failed, or its data is damaged.
    #[error("this node has stopped: {message}")]
    Stopped {
        /// Why, and what to do.
        message: String,
    },
    /// The node was closed.
    #[error("the node is closed")]
    Closed,
}

impl<T> Lost for Result<T, ClusterError> {
    fn lost() -> Self {
        Err(ClusterError::Unknown { message: crate::base::reply::LOST.to_owned() })
    }
}

/// Receives the state for a read. Must not block.
pub type ReplicaReader = Box<dyn FnOnce(Result<&Replica, ClusterError>) + Send>;

/// This node cannot reach a majority of the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumLost {
    /// The id of this node.
    pub node: String,
    /// The ids of the members whose last call failed, as far as this node has called them.
    pub unreachable: Vec<String>,
    /// A description for people: which nodes are missing, and why.
    pub message: String,
}

/// Receives changes of the state. Must not block.
pub trait ReplicaListener: Send + Sync {
    /// The effects of a log entry for all processes, in the order of the log.
    fn effects_applied(&self, effects: &[Effect]);

    /// The state was replaced by a snapshot. Effects may have been missed, and have to be derived
    /// from the new state.
    fn snapshot_installed(&self, replica: &Replica);

    /// This node can reach a majority (`None`), or cannot. A new listener is notified if there is
    /// no majority. A state may be reported repeatedly.
    fn quorum_changed(&self, _lost: Option<&QuorumLost>) {}
}

/// A cluster as a process sees it that moves a journal there, and is none of its nodes.
pub trait RemoteCluster: Send {
    /// Has the cluster take a step, and blocks until it is applied. After an error, which says what
    /// to do, the step may be applied or not.
    fn take(&mut self, step: &MoveStep) -> Result<MoveState, String>;
}

/// A replicated log as its users see it.
pub trait ReplicatedLog: Send + Sync {
    /// The name of the cluster, which others may have too.
    fn cluster(&self) -> &ClusterId;

    /// The random number that the cluster got when it was created. `None` if a node of version
    /// 0.1.0 may have taken part in that. Known once a read was answered.
    fn birth(&self) -> Option<u64>;

    /// The id of this process in the cluster, which identifies its session, locks and
    /// coordinations.
    fn instance(&self) -> &InstanceId;

    /// How long the session of a process lasts without a keep-alive.
    fn lease(&self) -> Duration;

    /// The location of this node, for people.
    fn location(&self) -> String;

    /// Whether every member supports the commands that version 0.1.0 does not know. Until then,
    /// none of them may be proposed.
    fn is_upgraded(&self) -> bool;

    /// The latest rules that every member knows.
    fn rules(&self) -> Rules;

    /// Whether every member keeps the locks of coordinations whose session has ended. Until then,
    /// no lock may be requested for a journal.
    fn keeps_left_locks(&self) -> bool {
        self.rules() >= Rules::LEFT_LOCKS
    }

    /// Adds a listener.
    fn listen(&self, listener: Arc<dyn ReplicaListener>);

    /// Proposes commands, which are applied in this order, each with an answer.
    fn propose(&self, commands: Vec<Command>, reply: Reply<Result<Vec<Answer>, ClusterError>>);

    /// Reads a state that includes everything that was answered before.
    fn read(&self, look: ReplicaReader);

    /// Reads this node's current state, which may lag behind.
    fn read_local(&self, look: &mut dyn FnMut(&Replica));
}
