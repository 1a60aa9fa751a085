//! The commands that this process must still get applied, and the renewals of its session.
//! `protocol::lock_client` has its requests and locks.

use std::collections::BTreeSet;

use super::super::{LockId, LockReply};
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
    pub(super) command: Command,
    /// Receives the result of a release.
    pub(super) reply: Option<LockReply<bool>>,
    /// Whether an earlier proposal may have been applied.
    pub(super) may_be_applied: bool,
}

impl From<Command> for PendingCommand {
    fn from(command: Command) -> Self {
        Self { command, reply: None, may_be_applied: false }
    }
}
