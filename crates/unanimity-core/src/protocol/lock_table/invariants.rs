//! The invariants of the lock table. Debug builds check them for each queue that a step changes.

use super::queue::Waiter;
use super::registry::Slot;
use super::{LockTable, Timer};
use crate::model::lock::LockMode;
use crate::protocol::invariants::{Checked, ITEMS_MAX, require, verify};

impl LockTable {
    /// Checks a queue that has a new holder.
    pub(super) fn verify_grant(&self, at: Slot) {
        verify(|| self.check_grant(at), || format!("the lock on '{}'", self.queues[at].name));
    }

    /// Checks a queue whose waiters have had their chance.
    pub(super) fn verify_waiters(&self, at: Slot) {
        verify(|| self.check_waiters(at), || format!("the lock on '{}'", self.queues[at].name));
    }

    fn check_grant(&self, at: Slot) -> Checked {
        let Some((new, others)) = self.queues[at].holders.split_last() else { return Ok(()) };
        for other in others.iter().rev().take(ITEMS_MAX) {
            require(other.token < new.token, "each grant has a higher token")?;
            require(
                other.requester == new.requester || other.mode.is_compatible_with(new.mode),
                "the holders of a lock are compatible",
            )?;
        }
        require(
            new.until
                .is_none_or(|until| self.timers.contains(&(until, Timer::Lease(at, new.token)))),
            "a lease has a timer",
        )
    }

    fn check_waiters(&self, at: Slot) -> Checked {
        let queue = &self.queues[at];
        for (position, waiter) in queue.waiters.iter().enumerate().take(ITEMS_MAX) {
            let Waiter { wait, requester, mode, rank, until, .. } = *waiter;
            let blocks =
                |other: Slot, its: LockMode| other != requester && !mode.is_compatible_with(its);
            let is_blocked =
                queue.waiters.range(..position).any(|it| blocks(it.requester, it.mode))
                    || queue.holders.len() > ITEMS_MAX
                    || queue.holders.iter().any(|it| blocks(it.requester, it.mode));
            require(is_blocked, "a request waits only if something blocks it")?;
            require(
                self.waits.get(&wait) == Some(&(at, rank))
                    && until.is_none_or(|it| self.timers.contains(&(it, Timer::Wait(at, wait)))),
                "a wait can be cancelled, and can time out",
            )?;
        }
        Ok(())
    }
}
