//! The port for a replicated log: several nodes share one state, and apply proposals to it in the
//! same order.
//!
//! The protocol is in `consensus/raft`, and the state is in `protocol/replica`. A cluster's journal
//! and lock manager use this port so that they do not depend on the adapter.
//!
//! An adapter has these duties:
//! 1. A process's proposals are applied in call order, each once.
//! 2. `Ok` is returned once the proposal is durable on a majority and applied on this node.
//!    [`ClusterError::Unknown`] means that it may have been applied, may be applied later, or may
//!    never be applied.
//! 3. Listeners receive effects in log order, and receive a proposal's effects before its reply is
//!    sent.
//! 4. Reads are linearizable: a read sees everything that any node acknowledged before the read
//!    started.
//! 5. **Never block**: every method returns immediately. Callbacks run on the adapter's thread, and
//!    must not block either.
//! 6. While the process is running, the adapter keeps its session alive, and opens a new one if the
//!    process was disconnected for too long.
//! 7. When the last journal of the process is closed, the adapter gets [`Command::Retire`] applied
//!    before any later proposal. For an earlier one, it uses [`Command::RetireStores`].

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::base::reply::{Lost, Reply};
use crate::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName};
use crate::protocol::replica::{
    Answer, Command, Effect, MoveState, MoveStep, Replica, StandingDecision,
};

/// The open coordinations that the journals of a process have given to engines, with their epochs.
pub type Adoptions = Arc<Mutex<HashSet<(CoordinationId, u32)>>>;

/// The stores for which one journal has adopted. Another on the same node may have others.
pub type JournalStores = Arc<Mutex<HashSet<StoreName>>>;

/// Why a cluster request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// A majority of the nodes is unreachable. Nothing was proposed.
    #[error("no majority of the cluster is responding: {message}")]
    NoQuorum {
        /// Which nodes are missing, and what to do.
        message: String,
    },
    /// The cluster works, but this node cannot keep up with it yet. Nothing was proposed.
    #[error("this node is behind its cluster: {message}")]
    Behind {
        /// What the node is doing.
        message: String,
    },
    /// It is unknown whether the proposal was applied.
    #[error("the cluster's response was lost: {message}")]
    Unknown {
        /// What happened.
        message: String,
    },
    /// This node cannot continue, because its disk failed or its data is damaged.
    #[error("this node has stopped: {message}")]
    Stopped {
        /// Why the node stopped, and what to do.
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

/// Runs a query on the state that a reader has received. Fails if the archive could not be read,
/// because the result would lack whatever is archived.
pub fn query<T>(
    replica: Result<&Replica, ClusterError>,
    query: impl FnOnce(&Replica) -> T,
) -> Result<T, ClusterError> {
    let replica = replica?;
    let result = query(replica);
    match replica.archive_failure() {
        Some(reason) => Err(ClusterError::Stopped { message: reason.to_owned() }),
        None => Ok(result),
    }
}

/// Receives the state for a read. Must not block, and must use [`query`] for anything that may be
/// archived.
pub type ReplicaReader = Box<dyn FnOnce(Result<&Replica, ClusterError>) + Send>;

/// This node cannot reach a majority of the nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumLost {
    /// This node's id.
    pub node: String,
    /// The ids of the members whose last call from this node failed.
    pub unreachable: Vec<String>,
    /// A human-readable description of which nodes are missing, and why.
    pub message: String,
}

/// Receives state changes. Must not block.
pub trait ReplicaListener: Send + Sync {
    /// Receives a log entry's effects for all processes, in log order.
    fn effects_applied(&self, effects: &[Effect]);

    /// The state was replaced by a snapshot. Effects may have been missed, and must be derived from
    /// the new state.
    fn snapshot_installed(&self, replica: &Replica);

    /// Reports whether this node can reach a majority (`None`) or not. A new listener is notified
    /// immediately if there is no majority. The same state may be reported more than once.
    fn quorum_changed(&self, _lost: Option<&QuorumLost>) {}
}

/// What a process knows about the cluster that makes its decisions, as a node or as a client.
pub trait ClusterView: Send + Sync {
    /// Adds a listener for [`ReplicaListener::quorum_changed`].
    fn listen(&self, listener: Arc<dyn ReplicaListener>);

    /// The decision for an id that this process has just proposed or read. Calls no other process.
    fn known_decision(&self, id: &CoordinationId) -> Option<Arc<StandingDecision>>;
}

/// A cluster as seen by an outside process that is moving a journal into it.
pub trait RemoteCluster: Send {
    /// Submits a step to the cluster and blocks until it is applied. After an error, the step may
    /// or may not have been applied, and the message says what to do.
    fn take(&mut self, step: &MoveStep) -> Result<MoveState, String>;
}

/// A replicated log, as seen by its users.
pub trait ReplicatedLog: Send + Sync {
    /// The cluster's name, which is not necessarily unique.
    fn cluster(&self) -> &ClusterId;

    /// The random number assigned to the cluster when it was created, or `None` if version
    /// 0.1.0 or a node without data took part in creating it. Available once a read has completed.
    fn birth(&self) -> Option<u64>;

    /// This process's id in the cluster, which identifies its session, locks and coordinations.
    fn instance(&self) -> &InstanceId;

    /// How long a process's session lasts without a keep-alive.
    fn lease(&self) -> Duration;

    /// A human-readable description of this node's location.
    fn location(&self) -> String;

    /// Notes that this process has opened a journal. Its open journals share the instance, and so
    /// must share their adoptions.
    fn journal_opened(&self, _stores: &JournalStores) -> Adoptions {
        Adoptions::default()
    }

    /// Notes that this process has closed a journal with this identity (duty 7).
    fn journal_closed(&self, _journal: &ClusterId, _stores: &JournalStores) {}

    /// Adds a listener.
    fn listen(&self, listener: Arc<dyn ReplicaListener>);

    /// Proposes commands. They are applied in order, and each produces a result.
    fn propose(&self, commands: Vec<Command>, reply: Reply<Result<Vec<Answer>, ClusterError>>);

    /// Reads a state that includes everything acknowledged so far.
    fn read(&self, reader: ReplicaReader);

    /// Reads this node's current state, which may be stale.
    fn read_local(&self, reader: &mut dyn FnMut(&Replica));
}
