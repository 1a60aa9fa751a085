//! The commands that this process must still get applied, and the renewals of its session.
//! `protocol::lock_client` has its requests and locks.

use std::collections::BTreeSet;

use super::super::{LockId, LockReply, RequesterId, WaitId};
use crate::model::time::Timestamp;
use crate::protocol::replica::Command;

#[derive(Default)]
pub(super) struct Proposals {
    /// Locks of coordinations that the cluster may have under this process's session, although
    /// nothing in this process holds them. They are treated as orphaned.
    pub(super) disowned: BTreeSet<LockId>,
    /// In the order in which they must be applied.
    pub(super) pending: Vec<PendingCommand>,
    /// Whether a proposal of pending commands is in flight.
    pub(super) is_sending: bool,
    /// When to retry the pending commands after a failure.
    pub(super) retry_at: Option<Timestamp>,
    /// The send time of the last proposal that is known to have renewed the session.
    pub(super) renewed_at: Option<Timestamp>,
    /// When the last proposal was sent.
    pub(super) renewal_sent_at: Option<Timestamp>,
    /// The send time of the first proposal since the last response.
    pub(super) silent_since: Option<Timestamp>,
}

/// A command that is retried until it is applied.
pub(super) struct PendingCommand {
    command: Command,
    /// Receives the result of a release.
    pub(super) reply: Option<LockReply<bool>>,
    /// Whether an earlier proposal may have been applied.
    pub(super) may_be_applied: bool,
}

impl PendingCommand {
    pub(super) fn release(
        lock_id: LockId,
        requester: RequesterId,
        reply: Option<LockReply<bool>>,
    ) -> Self {
        let command = Command::Release { lock_id, requester };
        Self { command, reply, may_be_applied: false }
    }

    pub(super) fn retire(lock_id: LockId) -> Self {
        Self { command: Command::RetireLock { lock_id }, reply: None, may_be_applied: false }
    }

    pub(super) fn cancel_wait(wait: WaitId) -> Self {
        Self { command: Command::GiveUp { wait }, reply: None, may_be_applied: false }
    }

    pub(super) fn command(&self) -> Command {
        self.command.clone()
    }

    /// The wait that the command cancels.
    pub(super) fn wait(&self) -> Option<WaitId> {
        match &self.command {
            Command::GiveUp { wait } => Some(*wait),
            _ => None,
        }
    }

    /// The lock that the command releases, and its requester.
    pub(super) fn released(&self) -> Option<(&LockId, &RequesterId)> {
        match &self.command {
            Command::Release { lock_id, requester } => Some((lock_id, requester)),
            _ => None,
        }
    }
}
