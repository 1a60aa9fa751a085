//! Gives up the work of this process's journal when it is closed while the node keeps running.
//!
//! The session belongs to the node, so nothing else would tell the cluster. Invariant: once a
//! retirement has failed, it precedes every proposal until one is applied, so it never affects a
//! journal that is opened later.

use std::sync::{Arc, Mutex};

use super::Call;
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::cluster::{Adoptions, ClusterError, JournalStores};
use crate::consensus::raft::state_machine::PendingCall;
use crate::protocol::replica::{Answer, Command};

#[derive(Default)]
pub(in crate::consensus::raft) struct Retirement {
    /// The stores of the open journals. They share the node's instance.
    pub(super) journals: Mutex<Vec<JournalStores>>,
    pub(super) adoptions: Adoptions,
    /// The retirements that must be proposed again.
    failed: Arc<Mutex<Vec<Command>>>,
}

impl Retirement {
    /// The call that repeats a failed retirement, if there is one.
    pub(super) fn repeat(&self) -> Option<Call> {
        let commands = std::mem::take(&mut *lock(&self.failed));
        (!commands.is_empty()).then(|| self.call(commands))
    }

    pub(super) fn call(&self, commands: Vec<Command>) -> Call {
        let (failed, again, count) = (Arc::clone(&self.failed), commands.clone(), commands.len());
        let reply = Reply::new(move |answers: Result<Vec<Answer>, ClusterError>| {
            if answers.is_err() {
                lock(&failed).extend(again);
            }
        });
        Call { commands, pending: PendingCall { count, reply } }
    }
}
