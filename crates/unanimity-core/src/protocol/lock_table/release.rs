//! Ends locks and waits (by release, cancellation, timeout or expiry) and grants the requests that
//! they blocked.
//!
//! Invariant: when a lock or wait ends, the queue behind it is checked in the same step, so no
//! request waits for one that no longer exists.

use std::mem;
use std::time::Duration;

use super::queue::Waiter;
use super::registry::Slot;
use super::{Effect, LockTable, Rule, State, Timer};
use crate::model::lock::{Grant, LockError, LockId, LockMode, RequesterId, WaitId, lease_end};
use crate::model::time::Timestamp;
use crate::protocol::claim::covers;

impl LockTable {
    /// Releases a lock. Returns false if this requester does not hold it.
    pub fn release(
        &mut self,
        now: Timestamp,
        lock_id: &LockId,
        requester: &RequesterId,
        effects: &mut Vec<Effect>,
    ) -> bool {
        self.expire_due(now, effects);
        let Some((at, token)) = self.held_by(lock_id, Some(requester)) else {
            return self.not_held();
        };
        self.record(Rule::Released, State::Held);
        self.remove_holder(at, token);
        self.grant_waiters(now, at, effects);
        true
    }

    /// Cancels a waiting request. Returns false if it is no longer waiting.
    pub fn cancel(&mut self, now: Timestamp, wait: WaitId, effects: &mut Vec<Effect>) -> bool {
        self.expire_due(now, effects);
        let Some((at, _)) = self.waits.get(&wait).copied() else {
            self.record(Rule::NotWaiting, State::Gone);
            return false;
        };
        self.record(Rule::Cancelled, State::Waiting);
        self.refuse(wait, LockError::Cancelled, effects);
        self.grant_waiters(now, at, effects);
        true
    }

    /// Releases all of a requester's locks and cancels its requests. Returns the number of locks
    /// released.
    pub fn release_all(
        &mut self,
        now: Timestamp,
        requester: &RequesterId,
        effects: &mut Vec<Effect>,
    ) -> usize {
        self.expire_due(now, effects);
        let mut slots: Vec<Slot> = self.requesters.find_all(requester.as_str()).collect();
        slots.sort_unstable();
        let records = || slots.iter().map(|slot| &self.requesters[*slot]);
        let held: Vec<_> = records().flat_map(|it| it.held.iter().copied()).collect();
        let waiting: Vec<_> = records().flat_map(|it| it.waiting.iter().copied()).collect();
        // Remove all entries before granting anything, or this requester's own requests could be
        // granted.
        for (_, wait) in &waiting {
            self.record(Rule::CancelledWithAll, State::Waiting);
            self.refuse(*wait, LockError::Cancelled, effects);
        }
        // Newest first, because removing the last element of a list shifts no others.
        for (at, token) in held.iter().rev() {
            self.record(Rule::ReleasedWithAll, State::Held);
            self.remove_holder(*at, *token);
        }
        let mut touched: Vec<Slot> = held.iter().map(|(at, _)| *at).collect();
        touched.extend(waiting.iter().map(|(at, _)| *at));
        self.grant_waiters_at(now, touched, effects);
        held.len()
    }

    /// Replaces a grant with one in a weaker mode, keeping the lease. Returns `None` if this
    /// requester does not hold the lock or the mode is not weaker.
    pub fn downgrade(
        &mut self,
        now: Timestamp,
        (lock_id, requester): (&LockId, &RequesterId),
        mode: LockMode,
        effects: &mut Vec<Effect>,
    ) -> Option<Grant> {
        self.expire_due(now, effects);
        let found = self.held_by(lock_id, Some(requester));
        let Some((at, token)) = found.filter(|(at, token)| self.is_weaker(*at, *token, mode))
        else {
            self.not_held();
            return None;
        };
        self.record(Rule::Downgraded, State::Held);
        let queue = &self.queues[at];
        let holder = &queue.holders[queue.holder_at(token)?];
        let (slot, lease) = (holder.requester, holder.until.map(|until| until.since(now)));
        // Add the new grant first, so that the registry records are not freed.
        let grant = self.add_holder(now, (at, slot), mode, lease, holder.submission);
        self.remove_holder(at, token);
        self.grant_waiters(now, at, effects);
        Some(grant)
    }

    fn is_weaker(&self, at: Slot, token: u64, mode: LockMode) -> bool {
        let queue = &self.queues[at];
        queue.holder_at(token).is_some_and(|held| covers(queue.holders[held].mode, mode))
    }

    /// Renews a lease, counting from now. Returns false if the lock is not held.
    pub fn renew(
        &mut self,
        now: Timestamp,
        lock_id: &LockId,
        lease: Duration,
        effects: &mut Vec<Effect>,
    ) -> bool {
        self.expire_due(now, effects);
        let Some((at, token)) = self.held_by(lock_id, None) else { return self.not_held() };
        self.record(Rule::Renewed, State::Held);
        let queue = &mut self.queues[at];
        if let Some(held) = queue.holder_at(token) {
            let before = queue.holders[held].until.replace(now + lease);
            if let Some(before) = before {
                self.timers.remove(&(before, Timer::Lease(at, token)));
            }
            self.timers.insert((now + lease, Timer::Lease(at, token)));
        }
        true
    }

    /// Expires waits and leases whose deadline has passed.
    pub fn time_reached(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        let (mut waits, mut leases) = (Vec::new(), Vec::new());
        while self.deadline().is_some_and(|due| due <= now) {
            match self.timers.pop_first() {
                Some((_, Timer::Wait(at, wait))) => waits.push((at, wait)),
                Some((_, Timer::Lease(at, token))) => leases.push((at, token)),
                None => break,
            }
        }
        // Remove all expired entries before granting anything. Build the errors first, because they
        // name the blockers.
        let errors: Vec<_> =
            waits.iter().map(|(_, wait)| self.timed_out_wait(now, *wait)).collect();
        for ((_, wait), error) in waits.iter().zip(errors) {
            self.record(Rule::TimedOut, State::Waiting);
            self.refuse(*wait, error, effects);
        }
        for (at, token) in &leases {
            self.expire_lease((*at, *token), effects);
        }
        let mut touched: Vec<Slot> = waits.iter().map(|(at, _)| *at).collect();
        touched.extend(leases.iter().map(|(at, _)| *at));
        self.grant_waiters_at(now, touched, effects);
    }

    /// Rejects every waiting request and releases every lock.
    pub fn close(&mut self, effects: &mut Vec<Effect>) {
        let waits = mem::take(&mut self.waits);
        for (wait, _) in waits {
            self.record(Rule::WaitClosed, State::Waiting);
            effects.push(Effect::Refused { wait, error: LockError::Closed });
        }
        if self.queues.iter().any(|(_, queue)| !queue.holders.is_empty()) {
            self.record(Rule::LockClosed, State::Held);
        }
        self.clear();
    }

    /// Removes expired entries first, so that no expired lease is renewed and no expired wait is
    /// granted.
    pub(super) fn expire_due(&mut self, now: Timestamp, effects: &mut Vec<Effect>) {
        if self.deadline().is_some_and(|due| due <= now) {
            self.time_reached(now, effects);
        }
    }

    fn timed_out_wait(&self, now: Timestamp, wait: WaitId) -> LockError {
        let Some((at, position)) = self.position_of(wait) else { return LockError::Cancelled };
        let waiter = &self.queues[at].waiters[position];
        let (requester, waited) = (Some(waiter.requester), now.since(waiter.since));
        self.timed_out(at, requester, (waiter.mode, position), waited)
    }

    fn expire_lease(&mut self, (at, token): (Slot, u64), effects: &mut Vec<Effect>) {
        let queue = &self.queues[at];
        let Some(held) = queue.holder_at(token) else { return };
        let holder = &queue.holders[held];
        effects.push(Effect::Lost {
            lock_id: LockId::new(&queue.name, holder.mode, token),
            requester: self.requesters[holder.requester].name.clone(),
            reason: lease_end::NOT_RENEWED.to_owned(),
        });
        self.record(Rule::LeaseEnded, State::Held);
        self.remove_holder(at, token);
    }

    /// Whether a lock is held.
    pub fn is_held(&self, lock_id: &LockId) -> bool {
        self.held_by(lock_id, None).is_some()
    }

    fn not_held(&mut self) -> bool {
        self.record(Rule::NotHeld, State::Gone);
        false
    }

    /// The queue and token of a lock, if it is held by this requester (or by any requester, for
    /// `None`).
    fn held_by(&self, lock_id: &LockId, requester: Option<&RequesterId>) -> Option<(Slot, u64)> {
        let (resource, mode, token) = lock_id.parts()?;
        let at = self.queues.find(resource)?;
        let queue = &self.queues[at];
        let holder = &queue.holders[queue.holder_at(token)?];
        let is_own = requester.is_none_or(|name| self.requesters[holder.requester].name == *name);
        (holder.mode == mode && is_own).then_some((at, token))
    }

    /// Removes a holder. The caller must then grant the next waiters.
    pub(super) fn remove_holder(&mut self, at: Slot, token: u64) {
        let queue = &mut self.queues[at];
        let Some(held) = queue.holder_at(token) else { return };
        let holder = queue.remove_holder(held);
        if let Some(until) = holder.until {
            self.timers.remove(&(until, Timer::Lease(at, token)));
        }
        self.requesters[holder.requester].forget_held(token);
        self.requesters.remove_if_empty(holder.requester);
        self.queues.remove_if_empty(at);
    }

    /// Removes a waiter and reports an error to it. The caller must then grant the next waiters.
    pub(super) fn refuse(&mut self, wait: WaitId, error: LockError, effects: &mut Vec<Effect>) {
        if let Some((at, position)) = self.position_of(wait) {
            self.remove_waiter(at, position);
            effects.push(Effect::Refused { wait, error });
        }
    }

    fn remove_waiter(&mut self, at: Slot, position: usize) {
        let Some(waiter) = self.queues[at].remove_waiter(position) else { return };
        self.waits.remove(&waiter.wait);
        if let Some(until) = waiter.until {
            self.timers.remove(&(until, Timer::Wait(at, waiter.wait)));
        }
        self.requesters[waiter.requester].forget_wait(waiter.wait);
        self.requesters.remove_if_empty(waiter.requester);
        self.queues.remove_if_empty(at);
    }

    fn grant_waiters_at(
        &mut self,
        now: Timestamp,
        mut touched: Vec<Slot>,
        effects: &mut Vec<Effect>,
    ) {
        touched.sort_unstable();
        touched.dedup();
        for at in touched {
            self.grant_waiters(now, at, effects);
        }
    }

    fn waits_in(&self, requester: Slot, at: Slot) -> bool {
        self.requesters[requester].waiting.iter().any(|(queue, _)| *queue == at)
    }

    /// Grants waiting requests that are no longer blocked, in queue order.
    pub(super) fn grant_waiters(&mut self, now: Timestamp, at: Slot, effects: &mut Vec<Effect>) {
        let mut position = 0;
        let mut exclusive = self.queues[at].exclusive_holder();
        // The modes that are blocked for all other requesters by a holder that has no request in
        // this queue.
        let mut blocked = [false; LockMode::ALL.len()];
        while let Some(waiter) = self.queues[at].waiters.get(position) {
            let Waiter { wait, requester, mode, lease, submission, .. } = *waiter;
            let queue = &self.queues[at];
            if blocked[mode as usize]
                || queue.blockers(Some(requester), mode, position).next().is_some()
            {
                if !blocked[mode as usize] {
                    let holder = queue.blocking_holder(requester, mode);
                    blocked[mode as usize] = holder.is_some_and(|slot| !self.waits_in(slot, at));
                }
                if queue.waits_only_in(blocked) {
                    break;
                }
                position += 1;
            } else {
                self.record(Rule::GrantedFromQueue, State::Waiting);
                // Add the grant before removing the wait, so that the registry records are not
                // freed.
                let grant = self.add_holder(now, (at, requester), mode, lease, submission);
                self.remove_waiter(at, position);
                effects.push(Effect::Granted { wait, grant });
            }
            if mode == LockMode::Exclusive && *exclusive.get_or_insert(requester) != requester {
                // Every later waiter is blocked by one of these two requesters.
                break;
            }
        }
        self.verify_waiters(at);
    }
}
