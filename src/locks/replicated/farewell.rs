//! Releases the locks of a closed manager.
//!
//! The session belongs to the node, which may keep running. Invariant: the releases are repeated
//! until they are applied or the node has stopped.

use std::sync::Weak;

use tokio::runtime::Handle;

use super::session_clock::PAUSE;
use crate::base::reply::Reply;
use crate::base::tasks::SpawnBoxed;
use crate::cluster::{ClusterError, ReplicatedLog};
use crate::protocol::replica::{Answer, Command};

pub(super) struct Farewell {
    pub(super) log: Weak<dyn ReplicatedLog>,
    pub(super) handle: Handle,
    pub(super) commands: Vec<Command>,
}

impl Farewell {
    /// Proposes the commands, and calls `then` after the first response.
    pub(super) fn propose(self, then: Box<dyn FnOnce() + Send>) {
        let Some(log) = self.log.upgrade() else { return then() };
        let commands = self.commands.clone();
        let reply = Reply::new(move |answers: Result<Vec<Answer>, ClusterError>| {
            match answers {
                Ok(_) => self.release_late_grants(),
                Err(ClusterError::Closed | ClusterError::Stopped { .. }) => {}
                Err(_) => {
                    self.handle.clone().spawn_boxed(async move {
                        tokio::time::sleep(PAUSE).await;
                        self.propose(Box::new(|| ()));
                    });
                }
            }
            then();
        });
        log.propose(commands, reply);
    }

    /// A wait may have been granted before its cancellation was applied. A coordination's locks
    /// stay, because they may have replaced the ones that another process left behind.
    fn release_late_grants(mut self) {
        let Some(log) = self.log.upgrade() else { return };
        let given_up = std::mem::take(&mut self.commands);
        log.read_local(&mut |replica| {
            for command in &given_up {
                let Command::GiveUp { wait } = command else { continue };
                for lock_id in
                    replica.grants_of(log.instance(), *wait).into_iter().map(|it| it.lock_id)
                {
                    if replica.journal_of(&lock_id).is_none()
                        && let Some(requester) = replica.requester_of(&lock_id).cloned()
                    {
                        self.commands.push(Command::Release { lock_id, requester });
                    }
                }
            }
        });
        if !self.commands.is_empty() {
            self.propose(Box::new(|| ()));
        }
    }
}
