//! A cluster that replicates one state machine across several nodes, using the Raft protocol as
//! implemented by openraft.
//!
//! Start reading at `node`, which ties the parts together. `log_store` and `state_machine` are
//! openraft's storage, and `archive` holds finished work. `message` defines the messages that nodes
//! exchange over a `transport`, `membership` adds and removes nodes, `backup` saves the state and
//! restores it into a new cluster, and `moves` imports a journal. `access` lets any process use
//! the cluster, as a node or as a client. The rules of the replicated state
//! are in `protocol/replica`. Invariants:
//! - Everything that was acknowledged is on disk on a majority of the nodes.
//! - A node stops if it cannot persist its votes and entries.
//! - A removed node's id is never reused.

mod access;
mod archive;
mod backup;
#[cfg(test)]
mod backup_test;
#[cfg(test)]
mod chaos_test;
mod client;
#[cfg(test)]
mod client_test;
#[cfg(test)]
mod cluster_test;
mod error;
mod identity;
mod incarnation;
mod log_store;
#[cfg(test)]
mod lost_data_test;
mod membership;
mod message;
mod moves;
mod node;
mod options;
mod peers;
#[cfg(debug_assertions)]
mod seeded;
mod server;
#[doc(hidden)]
pub mod simulated;
mod state_machine;
mod status;
#[cfg(test)]
mod storage_test;
#[cfg(test)]
mod test_kit;
pub mod transport;
mod types;

pub use access::{AccessError, ClusterAccess, Role, RunningNode};
pub use backup::{BackupFacts, BackupFile, ClusterBackup};
pub use client::{ClientError, RaftClient};
pub use error::RaftError;
pub use membership::Change;
pub use moves::ClusterNodes;
pub use node::RaftNode;
pub use options::RaftOptions;
pub use status::{MemberStatus, RaftStatus};
