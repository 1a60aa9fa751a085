//! Gives up the work of this process's journal when it is closed while the node keeps running.
//!
//! The session belongs to the node, so nothing else would tell the cluster. Invariant: once a
//! retirement has failed, it precedes every proposal until one is applied, so it never affects a
//! journal that is opened later.

use std::sync::{Arc, Mutex};

use super::{Call, Inner};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::cluster::{Adoptions, ClusterError, JournalStores};
use crate::consensus::raft::state_machine::PendingCall;
use crate::model::ids::ClusterId;
use crate::protocol::replica::{Answer, Command, Rules};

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

impl Inner {
    pub(super) fn journal_opened(&self, stores: &JournalStores) -> Adoptions {
        lock(&self.retirement.journals).push(Arc::clone(stores));
        Arc::clone(&self.retirement.adoptions)
    }

    pub(super) fn journal_closed(&self, journal: &ClusterId, stores: &JournalStores) {
        let mut journals = lock(&self.retirement.journals);
        journals.retain(|other| !Arc::ptr_eq(other, stores));
        let command = if journals.is_empty() {
            Command::Retire { journal: journal.clone() }
        } else {
            let mut stores: Vec<_> = lock(stores).iter().cloned().collect();
            stores.retain(|store| !journals.iter().any(|other| lock(other).contains(store)));
            Command::RetireStores { stores }
        };
        if self.rules() >= Rules::RETIREMENT {
            let Call { commands, pending } = self.retirement.call(vec![command]);
            self.propose(commands, pending.reply);
        }
    }
}
