//! The invariants of the lock client, which debug builds check when its effects are taken.

use super::LockClient;
use crate::protocol::invariants::{Checked, require, verify};

impl<R, G, D> LockClient<R, G, D> {
    pub(super) fn verify(&self) {
        verify(|| self.check(), || format!("the client of {}", self.server));
    }

    fn check(&self) -> Checked {
        require(
            self.claims.len() == self.waits.len() + self.held.len(),
            "every request and lock is listed for its requester",
        )?;
        require(
            self.wait_timers.len() <= self.waits.len() && self.leases.len() <= self.held.len(),
            "a timer ends with its request or lock",
        )
    }
}
