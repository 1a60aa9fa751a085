//! Keeps the session alive while it is needed, and expires locks and waits by the local clock if
//! the cluster is unresponsive.
//!
//! Cluster time does not advance without a majority. A holder assumes that it has a lock for the
//! lease duration, minus a safety margin, from the moment it sent the last proposal that renewed
//! the session. The cluster measures the lease from a later moment, with a clock that runs no
//! faster (following Gray and Cheriton, "Leases", 1989). Invariant: a holder is notified that it
//! lost a lock before another requester can be granted that lock.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::super::{LockError, WaitId};
use super::shared::Shared;
use super::state::{Notification, PendingCommand, State};
use crate::base::clock::monotonic;
use crate::base::tasks::SpawnBoxed;

/// The delay before a failed proposal is retried.
pub(super) const PAUSE: Duration = Duration::from_millis(100);

/// After each tick, the clock sleeps for this multiple of the tick's duration.
const PAUSE_FACTOR: u32 = 20;

/// Starts the clock, which runs until the manager is dropped.
pub(super) fn start(shared: &Arc<Shared>) {
    let (weak, wake) = (Arc::downgrade(shared), Arc::clone(&shared.clock_wake));
    shared.handle.spawn_boxed(async move {
        loop {
            let began = monotonic();
            let next = tick(&weak);
            // The cost of a tick grows with the number of waits and locks, so let requests that
            // arrive during the pause share the next tick.
            let pause = (monotonic().duration_since(began) * PAUSE_FACTOR).min(PAUSE);
            if pause > Duration::from_millis(1) {
                tokio::time::sleep(pause).await;
            }
            match next {
                Next::In(wait) => drop(tokio::time::timeout(wait, wake.notified()).await),
                Next::WhenWoken => wake.notified().await,
                Next::Never => return,
            }
        }
    });
}

enum Next {
    In(Duration),
    WhenWoken,
    Never,
}

fn tick(shared: &Weak<Shared>) -> Next {
    let Some(shared) = shared.upgrade() else { return Next::Never };
    let now = monotonic();
    let mut state = shared.lock();
    if state.is_closed {
        return Next::Never;
    }
    if state.is_idle() {
        return Next::WhenWoken;
    }
    let clock = Clock { now, lease: shared.lease };
    clock.expire_locks(&mut state);
    clock.expire_waits(&mut state);
    clock.suspend(&mut state);
    let is_renewal_due =
        state.renewal_sent_at.is_none_or(|sent_at| now >= sent_at + clock.renewal_interval());
    let is_retry_due = state.retry_at.is_none_or(|at| now >= at);
    shared.notify(state);
    if is_renewal_due {
        shared.propose(Vec::new(), |_| {});
    }
    if is_retry_due {
        shared.send_pending();
    }
    let state = shared.lock();
    let next = clock.next(&state);
    Next::In(next.saturating_duration_since(monotonic()).max(Duration::from_millis(1)))
}

struct Clock {
    now: Instant,
    lease: Duration,
}

impl Clock {
    fn renewal_interval(&self) -> Duration {
        self.lease / 4
    }

    /// The time until which the session is guaranteed to be valid, or `None` if there is no proof.
    fn valid_until(&self, state: &State) -> Option<Instant> {
        state.renewed_at.map(|renewed_at| renewed_at + self.lease.mul_f32(0.9))
    }

    /// Whether the cluster has responded to recent proposals.
    fn is_responding(&self, state: &State) -> bool {
        state.silent_since.is_none_or(|since| self.now < since + self.lease / 2)
    }

    /// How far a wait may overrun its timeout. Cluster time lags behind, and only the cluster's
    /// rejection names the blockers.
    fn grace(&self, state: &State) -> Duration {
        if self.is_responding(state) { self.lease } else { self.renewal_interval() }
    }

    fn expire_locks(&self, state: &mut State) {
        let has_session_ended = self.valid_until(state).is_none_or(|until| self.now >= until);
        let has_ended = |lease: Option<Instant>| lease.is_some_and(|until| self.now >= until);
        let held = state.held.iter();
        let ended = held.filter(|(_, held)| has_session_ended || has_ended(held.until));
        let ended =
            ended.map(|(id, held)| (id.clone(), has_ended(held.until), held.outlives_session));
        for (lock_id, has_lease_ended, outlives_session) in ended.collect::<Vec<_>>() {
            let silence =
                "a majority of the cluster was unreachable for so long that the session expired";
            let reason = if has_lease_ended { "its lease expired" } else { silence };
            let Some(requester) = state.lose(&lock_id, reason) else { continue };
            // The cluster may still consider the session valid.
            if outlives_session {
                state.disowned.insert(lock_id);
            } else {
                state.lost.insert(lock_id.clone());
                state.pending.push(PendingCommand::release(lock_id, requester, None));
            }
        }
        if has_session_ended && !self.is_responding(state) {
            state.is_suspended = false;
            // The locks expire with the session, but it is unknown whether the releases were
            // applied.
            for reply in state.pending.iter_mut().filter_map(|pending| pending.reply.take()) {
                let message =
                    "no majority is responding; the lock will be released when the session expires";
                let (server, message) = ("the cluster".to_owned(), message.to_owned());
                let error = LockError::Unavailable { server, message };
                state.notifications.push_back(Notification::Released(reply, Err(error)));
            }
        }
    }

    /// Times out waits that the cluster has not timed out itself. Normally the cluster does so, and
    /// names the blockers.
    fn expire_waits(&self, state: &mut State) {
        let grace = self.grace(state);
        let due = state.waits.iter().filter(|(_, wait)| {
            let elapsed = self.now.saturating_duration_since(wait.requested_at);
            wait.timeout().is_some_and(|timeout| elapsed >= timeout.saturating_add(grace))
        });
        for id in due.map(|(id, _)| *id).collect::<Vec<WaitId>>() {
            let Some(wait) = state.waits.get(&id) else { continue };
            let first = &wait.requests[0];
            let waited = self.now.saturating_duration_since(wait.requested_at).as_millis();
            let error = LockError::Timeout {
                resource: first.resource.clone(),
                mode: first.mode,
                waited_ms: u64::try_from(waited).unwrap_or(u64::MAX),
                blockers: "a cluster that is not responding".to_owned(),
            };
            state.refuse(id, error);
            state.pending.push(PendingCommand::cancel_wait(id));
        }
    }

    fn suspend(&self, state: &mut State) {
        let Some(until) = self.valid_until(state) else { return };
        let is_silent =
            state.renewed_at.is_some_and(|renewed_at| self.now >= renewed_at + self.lease / 2);
        if !is_silent || state.is_suspended || state.held.is_empty() {
            return;
        }
        state.is_suspended = true;
        let held = state.held.iter();
        let suspended =
            held.map(|(id, it)| Notification::Suspended(id.clone(), it.requester.clone(), until));
        state.notifications.extend(suspended);
    }

    fn next(&self, state: &State) -> Instant {
        let renewal = state.renewal_sent_at.map(|sent_at| sent_at + self.renewal_interval());
        let silence = state.renewed_at.filter(|_| !state.is_suspended);
        let suspension = silence.map(|renewed_at| renewed_at + self.lease / 2);
        let leases = state.held.values().filter_map(|held| held.until).min();
        let grace = self.grace(state);
        let waits = state.waits.values();
        let timeouts = waits
            .filter_map(|wait| wait.requested_at.checked_add(wait.timeout()?.saturating_add(grace)))
            .min();
        let all = [renewal, suspension, self.valid_until(state), leases, timeouts, state.retry_at];
        let next = all.into_iter().flatten().filter(|at| *at > self.now).min();
        next.unwrap_or(self.now + PAUSE)
    }
}
