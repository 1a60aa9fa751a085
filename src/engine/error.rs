//! Errors from the engine itself. The failure of a store or a request is reported as an outcome
//! instead.

use crate::base::reply::{LostError, Reply};
use crate::journal::JournalError;
use crate::participants::ParticipantError;

/// The reason why the engine could not return a result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum EngineError {
    /// The service was closed before it could respond. The next service finishes the recorded work.
    #[error(
        "the service was closed before it could respond; recovery will finish any recorded work"
    )]
    Closed,
    /// The journal is unusable.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// A store was unusable when the service started.
    #[error("store '{store}': {error}")]
    Store {
        /// The store's name.
        store: String,
        /// The store's error.
        error: ParticipantError,
    },
    /// The coordination does not exist.
    #[error(
        "no coordination '{id}' is known to this journal; it never started, or retention has \
         removed it"
    )]
    NotFound {
        /// The coordination id.
        id: String,
    },
    /// An operator's decision cannot be applied.
    #[error("coordination '{id}' cannot be resolved: {reason}")]
    CannotResolve {
        /// The coordination id.
        id: String,
        /// The cause.
        reason: String,
    },
    /// An abort is rejected.
    #[error("coordination '{id}' cannot be aborted: {reason}")]
    CannotAbort {
        /// The coordination id.
        id: String,
        /// The cause.
        reason: String,
    },
    /// A step cannot be redriven.
    #[error("operation '{operation}' cannot be redriven: {reason}")]
    CannotRedrive {
        /// The operation's id.
        operation: String,
        /// The cause.
        reason: String,
    },
    /// A projection cannot run.
    #[error("the projection of store '{store}': {reason}")]
    CannotProject {
        /// The store.
        store: String,
        /// The cause and how to fix it.
        reason: String,
    },
    /// The cluster did not confirm the removal of decisions.
    #[error("could not remove the decisions of finished coordinations from the cluster: {0}")]
    Cluster(#[from] crate::cluster::ClusterError),
    /// A bug in the engine.
    #[error("internal error, please report it: {message}")]
    Internal {
        /// The cause.
        message: String,
    },
}

/// Receives the engine's response.
pub type EngineReply<T> = Reply<Result<T, EngineError>>;

impl LostError for EngineError {
    fn lost() -> Self {
        Self::Closed
    }
}
