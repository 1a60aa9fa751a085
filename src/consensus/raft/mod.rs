//! A cluster that replicates one state to several nodes by the Raft protocol, with openraft.
//!
//! Start with `node`, which holds the parts together. `log_store` and `state_machine` are
//! openraft's storage, and `archive` has what has ended. `message` has the messages that nodes
//! exchange over a `transport`, `membership` changes the members, `backup` saves the state and
//! begins a cluster with it, and `moves` takes a journal in. The rules of the replicated state are
//! in `protocol/replica`. Invariants:
//! - Whatever was answered is on the disks of a majority.
//! - A node that cannot persist its promises stops.
//! - The id of a removed node is never used again.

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
#[cfg(test)]
mod seeded;
mod server;
#[cfg(test)]
pub(crate) mod simulated;
mod state_machine;
mod status;
#[cfg(test)]
mod storage_test;
#[cfg(test)]
mod test_kit;
pub mod transport;
mod types;

pub use backup::{BackupFacts, BackupFile, ClusterBackup};
pub use client::{ClientError, NodeReport, RaftClient};
pub use error::RaftError;
pub use moves::ClusterNodes;
pub use node::RaftNode;
pub use options::RaftOptions;
pub use status::{MemberStatus, RaftStatus};
