//! Gives up the work of this process's journal when it is closed while the node keeps running.
//!
//! The session belongs to the node, so nothing else would tell the cluster. Invariant: once a
//! retirement has failed, it precedes every proposal until one is applied, so it never affects a
//! journal that is opened later.

use std::sync::{Arc, Mutex};

use super::{Call, Inner};
use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::cluster::{Adoptions, ClusterError};
use crate::consensus::raft::state_machine::PendingCall;
use crate::model::ids::ClusterId;
use crate::protocol::replica::{Answer, Command, Rules};

#[derive(Default)]
pub(in crate::consensus::raft) struct Retirement {
    /// The number of open journals. They share the node's instance.
    journals: Mutex<usize>,
    adoptions: Adoptions,
    /// The identity of the journal whose retirement must be proposed again.
    failed: Arc<Mutex<Option<ClusterId>>>,
}

impl Retirement {
    /// The call that repeats a failed retirement, if there is one.
    pub(super) fn repeat(&self) -> Option<Call> {
        let journal = lock(&self.failed).take()?;
        Some(self.call(journal))
    }

    fn call(&self, journal: ClusterId) -> Call {
        let commands = vec![Command::Retire { journal: journal.clone() }];
        let failed = Arc::clone(&self.failed);
        let reply = Reply::new(move |answers: Result<Vec<Answer>, ClusterError>| {
            if answers.is_err() {
                *lock(&failed) = Some(journal);
            }
        });
        Call { commands, pending: PendingCall { count: 1, reply } }
    }
}

impl Inner {
    pub(super) fn journal_opened(&self) -> Adoptions {
        *lock(&self.retirement.journals) += 1;
        Arc::clone(&self.retirement.adoptions)
    }

    pub(super) fn journal_closed(&self, journal: &ClusterId) {
        let mut journals = lock(&self.retirement.journals);
        *journals -= 1;
        if *journals == 0 && self.rules() >= Rules::RETIREMENT {
            let Call { commands, pending } = self.retirement.call(journal.clone());
            self.propose(commands, pending.reply);
        }
    }
}
