//! The rules for granted locks: leases, suspension, loss and release.
//!
//! Invariant: a lock stays listed until the server is known not to have it, or the adapter forgets
//! it. Its holder gets events only while its standing is [`Standing::Held`].

use std::time::Duration;

use super::{Claim, Command, Effect, EndReason, Event, LockClient};
use crate::model::lock::{
    Grant, LockError, LockId, LockMode, LockRequest, RequesterId, WaitId, lease_end,
};
use crate::model::time::Timestamp;

/// What a lock is to its holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// It may be used.
    Held,
    /// Its release has been queued or sent.
    Releasing,
    /// It was reported as lost, and is being released because the server may still have it.
    Lost,
}

/// A lock that the server has granted to this process.
#[derive(Debug)]
pub struct Held<D> {
    /// The request for this lock alone.
    pub request: LockRequest,
    /// What it is to its holder.
    pub standing: Standing,
    /// The adapter's data.
    pub data: D,
    lease_until: Option<Timestamp>,
    /// Whether the holder has been notified that the session is suspended.
    is_suspended: bool,
    /// Whether it was valid by the local clock when its holder released it.
    was_kept: bool,
}

/// What has become of a grant.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict<G> {
    /// It was reported, or is being released because its request was abandoned.
    Accepted,
    /// There is no such wait. The grant may be a repetition of one that was accepted.
    Unknown(G),
    /// The session is not valid by the local clock, as after a pause of this process. The request
    /// is still pending.
    Unproven(G),
}

impl<R, G: AsRef<[Grant]>, D: Clone> LockClient<R, G, D> {
    /// Handles a grant. `lease_from` is no later than the start of the lease on the server.
    pub fn granted(
        &mut self,
        now: Timestamp,
        id: WaitId,
        (grants, data): (G, D),
        lease_from: Timestamp,
    ) -> Verdict<G> {
        if self.waits.contains_key(&id) && !self.is_session_valid(now) {
            return Verdict::Unproven(grants);
        }
        let Some(wait) = self.take_wait(id) else { return Verdict::Unknown(grants) };
        let is_abandoned = wait.end_reason == Some(EndReason::Abandoned);
        let standing = if is_abandoned { Standing::Releasing } else { Standing::Held };
        let lease_until = wait.request.lease.map(|lease| lease_from + lease);
        let copies = std::iter::repeat_n((wait.request, data), grants.as_ref().len());
        for (grant, (mut request, data)) in grants.as_ref().iter().zip(copies) {
            // A downgrade requests a lock of the same age.
            request.working_since.get_or_insert(grant.acquired_at);
            if is_abandoned {
                let release = Command::Release(grant.lock_id.clone(), request.requester.clone());
                self.effects.push(Effect::Send(grant.resource.clone(), release));
                self.mark_stale(request.requester.clone(), Claim::Lock(grant.lock_id.clone()));
            }
            self.hold(
                grant,
                Held { request, standing, data, lease_until, is_suspended: false, was_kept: false },
            );
        }
        self.confirm_removal(&Claim::Wait(id));
        let result = if is_abandoned { Err(LockError::Cancelled) } else { Ok(grants) };
        self.effects.extend(wait.reply.map(|reply| Effect::Reply(reply, result)));
        if self.session.is_some_and(|session| session.suspend_at <= now) {
            self.effects.push(Effect::Reschedule);
        }
        Verdict::Accepted
    }
}

impl<R, G, D> LockClient<R, G, D> {
    /// Lists a loan of a kept lock, which has no lease. `data` gets an id that no wait will have.
    pub fn borrowed(&mut self, grant: &Grant, request: LockRequest, data: fn(WaitId) -> D) {
        let (standing, data) = (Standing::Held, data(self.next_wait));
        self.next_wait.0 += 1;
        let (lease_until, is_suspended, was_kept) = (None, false, false);
        self.hold(grant, Held { request, standing, data, lease_until, is_suspended, was_kept });
    }

    fn hold(&mut self, grant: &Grant, mut held: Held<D>) {
        // A custom lock manager may use an id again.
        self.take_held(&grant.lock_id);
        (held.request.resource, held.request.mode) = (grant.resource.clone(), grant.mode);
        if let Some(until) = held.lease_until {
            self.leases.insert((until, grant.lock_id.clone()));
            self.reschedule(until);
        }
        self.claims.insert((held.request.requester.clone(), Claim::Lock(grant.lock_id.clone())));
        self.held.insert(grant.lock_id.clone(), held);
    }

    fn take_held(&mut self, lock_id: &LockId) -> Option<Held<D>> {
        let held = self.held.remove(lock_id)?;
        if let Some(until) = held.lease_until {
            self.leases.remove(&(until, lock_id.clone()));
        }
        self.claims.remove(&(held.request.requester.clone(), Claim::Lock(lock_id.clone())));
        Some(held)
    }

    /// A listed lock.
    pub fn lock(&self, lock_id: &LockId) -> Option<&Held<D>> {
        self.held.get(lock_id)
    }

    /// The standing of a listed lock.
    pub fn standing(&self, lock_id: &LockId) -> Option<Standing> {
        self.held.get(lock_id).map(|held| held.standing)
    }

    /// Whether a lock may be used at this moment. A loss is reported only by the next tick, which
    /// other work can overtake after a pause of this process.
    pub fn is_held(&self, now: Timestamp, lock_id: &LockId) -> bool {
        let is_usable = |held: &Held<D>| {
            held.standing == Standing::Held && held.lease_until.is_none_or(|until| now < until)
        };
        self.is_session_valid(now) && self.held.get(lock_id).is_some_and(is_usable)
    }

    /// Replaces the adapter's data for a listed lock.
    pub fn set_data(&mut self, lock_id: &LockId, data: D) {
        if let Some(held) = self.held.get_mut(lock_id) {
            held.data = data;
        }
    }

    /// All listed locks.
    pub fn locks(&self) -> impl Iterator<Item = (&LockId, &Held<D>)> {
        self.held.iter()
    }

    /// The listed locks of a requester.
    pub fn locks_of(&self, requester: &RequesterId) -> Vec<LockId> {
        let lock = |it: &Claim| if let Claim::Lock(id) = it { Some(id.clone()) } else { None };
        self.claims_of(requester).filter_map(lock).collect()
    }

    /// Records that a caller releases a lock. Returns false if the reply is false without asking
    /// the server. An unlisted lock may belong to another process, so it returns true.
    pub fn begin_release(
        &mut self,
        now: Timestamp,
        lock_id: &LockId,
        requester: &RequesterId,
    ) -> bool {
        let is_valid = self.is_session_valid(now);
        let Some(held) = self.held.get_mut(lock_id) else { return true };
        if held.standing == Standing::Held && held.request.requester == *requester {
            held.standing = Standing::Releasing;
            // After a pause of this process, a release can come before the tick.
            held.was_kept = is_valid && held.lease_until.is_none_or(|until| now < until);
            if !held.was_kept {
                // No tick reports it from now on, and the server may never respond.
                let reason = if is_valid { lease_end::EXPIRED } else { "its session expired" };
                let lost = Event::Lost(lock_id.clone(), requester.clone(), reason.to_owned());
                self.effects.push(Effect::Notify(lost));
            }
        }
        held.standing != Standing::Lost
    }

    /// Handles the response to a release, and returns the reply. If the release was resent, the
    /// first attempt may have succeeded, so the local clock decides.
    pub fn released(
        &mut self,
        (lock_id, requester): (&LockId, &RequesterId),
        is_released: bool,
        is_resent: bool,
    ) -> bool {
        let was_held = self.forget(lock_id, requester).is_some_and(|held| held.was_kept);
        is_released || is_resent && was_held
    }

    /// Removes a lock without an event, if it belongs to this requester.
    pub fn forget(&mut self, lock_id: &LockId, requester: &RequesterId) -> Option<Held<D>> {
        if self.held.get(lock_id).is_some_and(|held| held.request.requester != *requester) {
            return None;
        }
        self.confirm_removal(&Claim::Lock(lock_id.clone()));
        self.take_held(lock_id)
    }

    /// Removes a lock that needs no release, and notifies its holder.
    pub fn lose(&mut self, lock_id: &LockId, reason: &str) -> Option<Held<D>> {
        let held = self.take_held(lock_id)?;
        self.confirm_removal(&Claim::Lock(lock_id.clone()));
        if held.standing == Standing::Held {
            let lost = Event::Lost(lock_id.clone(), held.request.requester.clone(), reason.into());
            self.effects.push(Effect::Notify(lost));
        }
        Some(held)
    }

    /// Notifies the holder of a lock that has expired by the local clock, and then releases it, so
    /// that a renewal that is in flight cannot revive it on the server.
    pub fn expire(&mut self, lock_id: &LockId, reason: &str) {
        let held = self.held.get_mut(lock_id);
        let Some(held) = held.filter(|held| held.standing == Standing::Held) else { return };
        held.standing = Standing::Lost;
        let LockRequest { resource, requester, .. } = &held.request;
        let lost = Event::Lost(lock_id.clone(), requester.clone(), reason.to_owned());
        let release = Command::Release(lock_id.clone(), requester.clone());
        self.effects.push(Effect::Notify(lost));
        self.effects.push(Effect::SendAfterEvents(resource.clone(), release));
        let requester = requester.clone();
        self.mark_stale(requester, Claim::Lock(lock_id.clone()));
    }

    /// Expires the leases that are due, and returns when the next one is.
    pub(super) fn expire_leases(&mut self, now: Timestamp) -> Option<Timestamp> {
        while self.leases.first()?.0 <= now {
            let (_, lock_id) = self.leases.pop_first()?;
            self.expire(&lock_id, lease_end::EXPIRED);
        }
        self.leases.first().map(|(until, _)| *until)
    }

    /// Extends or shortens a lease. `from` is no later than its start on the server. Returns the
    /// adapter's data, or `None` if the lock is not listed or was lost.
    pub fn renewed(
        &mut self,
        lock_id: &LockId,
        from: Timestamp,
        lease: Duration,
    ) -> Option<&mut D> {
        let held = self.held.get_mut(lock_id).filter(|held| held.standing != Standing::Lost)?;
        if let Some(before) = held.lease_until.replace(from + lease) {
            self.leases.remove(&(before, lock_id.clone()));
        }
        self.leases.insert((from + lease, lock_id.clone()));
        self.reschedule(from + lease);
        self.held.get_mut(lock_id).map(|held| &mut held.data)
    }

    /// The request for a held lock in another mode, with the rest of its lease. It does not wait.
    pub fn in_mode(
        &self,
        now: Timestamp,
        (lock_id, requester): (&LockId, &RequesterId),
        mode: LockMode,
    ) -> Option<LockRequest> {
        let held = self.held.get(lock_id).filter(|held| held.request.requester == *requester)?;
        let lease = held.lease_until.map(|until| until.since(now));
        let is_held = held.standing == Standing::Held && lease != Some(Duration::ZERO);
        let timeout = Some(Duration::ZERO);
        is_held.then(|| LockRequest { mode, timeout, lease, ..held.request.clone() })
    }

    /// Notifies the holders whose locks have been suspended or resumed.
    pub fn notify_suspension(&mut self, now: Timestamp) {
        let Some(session) = self.session.filter(|session| now < session.until) else { return };
        let is_suspended = session.suspend_at <= now;
        if !std::mem::replace(&mut self.is_suspended, is_suspended) && !is_suspended {
            // Avoid iterating over all locks in the common case.
            return;
        }
        for (lock_id, held) in &mut self.held {
            if held.is_suspended == is_suspended || held.standing != Standing::Held {
                continue;
            }
            held.is_suspended = is_suspended;
            let (lock_id, requester) = (lock_id.clone(), held.request.requester.clone());
            let until = held.lease_until.map_or(session.until, |lease| lease.min(session.until));
            self.effects.push(Effect::Notify(if is_suspended {
                Event::Suspended(lock_id, requester, until)
            } else {
                Event::Resumed(lock_id, requester)
            }));
        }
    }
}
