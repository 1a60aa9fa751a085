//! Errors from starting a node or running an operator's request.

use std::io;
use std::path::{Path, PathBuf};

use crate::db::segments::LogError;

/// A node error.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RaftError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// The data directory belongs to another node, has a newer format, or is damaged.
    #[error("{path}: {message}", path = .path.display())]
    Data {
        /// The file or folder.
        path: PathBuf,
        /// What is wrong, and how to fix it.
        message: String,
    },
    /// A node of another generation is running.
    #[error("this node cannot start next to node {0}")]
    OtherGeneration(String),
    /// An I/O error.
    #[error("{path}: {error}", path = .path.display())]
    Io {
        /// The file or folder.
        path: PathBuf,
        /// The underlying OS error.
        error: io::Error,
    },
    /// The membership change is not possible, either now or at all.
    #[error("{0}")]
    Membership(String),
    /// The leader is unreachable or has no majority. The change may or may not have been applied.
    #[error("the cluster did not respond: {0}")]
    NoAnswer(String),
    /// The node has stopped or was closed.
    #[error("this node has stopped: {0}")]
    Stopped(String),
}

impl RaftError {
    pub(super) fn data(path: &Path, message: impl Into<String>) -> Self {
        Self::Data { path: path.to_owned(), message: message.into() }
    }

    pub(super) fn io(path: &Path, error: io::Error) -> Self {
        Self::Io { path: path.to_owned(), error }
    }

    pub(super) fn log(path: &Path, error: LogError) -> Self {
        match error {
            LogError::Io(error) => Self::io(path, error),
            LogError::Removed(_) => Self::data(path, error.to_string()),
            LogError::Busy => Self::data(
                path,
                "another process is already running this node; each node needs a separate data_dir",
            ),
            LogError::Gap => {
                Self::data(path, format!("log segments are missing; {REPLACE_NODE_HINT}"))
            }
            LogError::Foreign(reason) | LogError::Damaged(reason) | LogError::Broken(reason) => {
                Self::data(path, format!("{reason}; {REPLACE_NODE_HINT}"))
            }
        }
    }
}

/// The hint for a node whose data is unusable.
pub(super) const REPLACE_NODE_HINT: &str = "remove this node from the cluster, then add a node \
    with a new id and an empty data_dir; the other nodes have a copy of this node's data";
