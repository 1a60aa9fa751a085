//! Keeps the session alive while it is needed, and expires locks and waits by the local clock if
//! the cluster is unresponsive.
//!
//! Cluster time does not advance without a majority. A holder assumes that it has a lock for the
//! lease duration, minus a safety margin, from the moment it sent the last proposal that renewed
//! the session. The cluster measures the lease from a later moment, with a clock that runs no
//! faster (following Gray and Cheriton, "Leases", 1989). Invariant: a holder is notified that it
//! lost a lock before another requester can be granted that lock.

use std::time::Duration;

use super::super::{LockError, LockId};
use super::shared::Shared;
use crate::locks::client::{State, Wire};
use crate::model::time::Timestamp;
use crate::protocol::lock_client::{Timeouts, Validity};

/// The delay before a failed proposal is retried.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

impl Shared {
    /// Records that the session was valid when the proposal sent at `sent` was applied.
    pub(super) fn record_renewal(&self, sent: Timestamp) {
        self.step(|State { client, wire, .. }| {
            let at = wire.renewed_at.map_or(sent, |before| before.max(sent));
            (wire.renewed_at, wire.silent_since) = (Some(at), None);
            let (suspend_at, until) = (at + self.lease / 2, at + self.lease.mul_f32(0.9));
            client.renew_session(Validity { suspend_at, until });
        });
    }

    /// Handles the deadlines that are due, and returns the next one.
    pub(super) fn run_clock(&self) -> Option<Timestamp> {
        let (mut state, now, interval) = (self.state(), self.now(), self.lease / 4);
        let is_responding = state.wire.silent_since.is_none_or(|at| now < at + self.lease / 2);
        // Cluster time lags behind, and only the cluster's rejection names the blockers.
        let grace = if is_responding { self.lease } else { interval };
        state.client.timeouts = Timeouts::Server { grace };
        let is_idle = state.client.is_idle() && state.wire.pending.is_empty();
        let deadline = state.client.tick(now);
        let mut unconfirmed = Vec::new();
        if !state.client.is_session_valid(now) {
            expire_locks(&mut state);
            if !is_responding {
                unconfirmed.extend(state.wire.pending.iter_mut().filter_map(|it| it.reply.take()));
            }
        }
        let is_renewal_due = state.wire.renewal_sent_at.is_none_or(|at| now >= at + interval);
        let is_retry_due = state.wire.retry_at.is_none_or(|at| now >= at);
        self.flush(state);
        // The locks expire with the session, but it is unknown whether the releases were applied.
        for reply in unconfirmed {
            let message =
                "no majority is responding; the lock will be released when the session expires";
            let (server, message) = ("the cluster".to_owned(), message.to_owned());
            reply.send(Err(LockError::Unavailable { server, message }));
        }
        if is_idle {
            return deadline;
        }
        if is_renewal_due {
            self.propose(Vec::new(), |_, _| {});
        }
        if is_retry_due {
            self.send_pending();
        }
        let wire = &self.state().wire;
        let renewal = wire.renewal_sent_at.map(|at| at + interval);
        let next = [deadline, renewal, wire.retry_at].into_iter().flatten();
        Some(next.filter(|at| *at > now).min().unwrap_or(now + PAUSE))
    }
}

/// Gives up all locks, although the cluster may still consider the session valid.
fn expire_locks(State { client, wire, .. }: &mut State<Shared>) {
    let reason = "a majority of the cluster was unreachable for so long that the session expired";
    let locks = client.locks().map(|(id, held)| (id.clone(), held.request.journal.is_some()));
    for (lock_id, outlives_session) in locks.collect::<Vec<(LockId, bool)>>() {
        if outlives_session {
            client.lose(&lock_id, reason);
            wire.disowned.insert(lock_id);
        } else {
            client.expire(&lock_id, reason);
        }
    }
}
