//! Decides when a waiting request borrows its locks, and when a kept lock is given up.
//!
//! A request joins the lines of all its locks at once, so the lines agree on the order. Invariant:
//! a lock without a borrower is kept beyond its idle time only for a request that waits for nothing
//! but the server's responses. A kept lock is therefore never part of a deadlock.

use std::collections::BTreeSet;

use super::{Borrower, Effect, Entry, Kept, KeptLocks, Loan, Lock, State, Tenure, Waiter};
use crate::model::lock::{LockId, LockMode, RequesterId, ResourceId, WaitId};
use crate::model::time::Timestamp;

/// The most tokens that are reserved at once.
const RESERVE_MAX: u64 = 32;

impl Entry {
    pub(super) fn kept(&self) -> Option<&Kept> {
        if let State::Kept(kept) = &self.state { Some(kept) } else { None }
    }

    fn has_holder(&self) -> bool {
        matches!(self.state, State::Forwarded { .. })
            || self.kept().is_some_and(|kept| kept.borrowers > 0)
    }

    pub(super) fn is_busy(&self) -> bool {
        self.has_holder() || !self.waiting.is_empty()
    }

    /// Whether a request that arrived at `since` must queue behind others at the server.
    fn refuses(&self, now: Timestamp, since: Timestamp) -> bool {
        match self.kept() {
            Some(kept) => kept.is_wanted && since > kept.admits_until,
            None => now <= self.contended_until,
        }
    }
}

impl KeptLocks {
    pub(super) fn entry(&self, lock: &Lock) -> Option<&Entry> {
        self.entries.get(&lock.resource)?.iter().find(|entry| entry.lock == *lock)
    }

    pub(super) fn entry_mut(&mut self, lock: &Lock) -> Option<&mut Entry> {
        self.entries.get_mut(&lock.resource)?.iter_mut().find(|entry| entry.lock == *lock)
    }

    pub(super) fn kept_mut(&mut self, lock: &Lock) -> Option<&mut Kept> {
        if let State::Kept(kept) = &mut self.entry_mut(lock)?.state { Some(kept) } else { None }
    }

    pub(super) fn conflicting(
        &self,
        resource: &ResourceId,
        mode: LockMode,
    ) -> impl Iterator<Item = &Entry> + use<'_> {
        let entries = self.entries.get(resource).into_iter().flatten();
        entries.filter(move |entry| !entry.lock.mode.is_compatible_with(mode))
    }

    pub(super) fn remove_waiter(&mut self, id: WaitId) -> Option<Waiter> {
        let waiter = self.waiters.remove(&id)?;
        for lock in &waiter.locks {
            if let Some(entry) = self.entry_mut(lock) {
                entry.waiting.remove(&id);
            }
        }
        Some(waiter)
    }

    /// Whether a request waits for another one of this process.
    pub(super) fn is_blocked(&self, id: WaitId) -> bool {
        let Some(waiter) = self.waiters.get(&id) else { return true };
        let exclusive = waiter.locks.iter().filter(|lock| lock.is_exclusive());
        let mut entries = exclusive.filter_map(|lock| self.entry(lock));
        entries.any(|entry| entry.has_holder() || entry.waiting.first() != Some(&id))
    }

    /// Whether a request is in lines, and each has recently passed its lock on.
    pub(super) fn moves(&self, now: Timestamp, waiter: &Waiter) -> bool {
        let exclusive = waiter.locks.iter().filter(|lock| lock.is_exclusive());
        let used_at = exclusive.filter_map(|lock| self.entry(lock)).map(|it| it.used_at).min();
        used_at.is_some_and(|at| now.since(at) < self.periods.forward_after)
    }

    /// Grants a request, forwards it, or asks the server for what it lacks.
    pub(super) fn advance(&mut self, now: Timestamp, id: WaitId) {
        if self.is_blocked(id) {
            return;
        }
        let Waiter { locks, since, .. } = self.waiters[&id].clone();
        if locks.iter().filter_map(|lock| self.entry(lock)).any(|it| it.refuses(now, since)) {
            return self.forward(now, id);
        }
        let mut is_ready = true;
        for lock in &locks {
            is_ready &= self.prepare(now, lock, since);
        }
        if is_ready {
            self.lend(now, id);
        }
    }

    /// Returns whether a lock can be lent to a request that arrived at `since`.
    fn prepare(&mut self, now: Timestamp, lock: &Lock, since: Timestamp) -> bool {
        let counter = self.counter;
        let Some(kept) = self.kept_mut(lock) else {
            let tenure = self.begin_tenure(now, lock);
            self.effects.push(Effect::Take(tenure, lock.clone()));
            return false;
        };
        let Some(token) = kept.next_token else { return false };
        let is_admitted = since <= kept.admits_until;
        if !is_admitted {
            self.check(now, lock);
        }
        if token > counter {
            self.reserve(lock);
        }
        is_admitted && token <= counter
    }

    pub(super) fn check(&mut self, now: Timestamp, lock: &Lock) {
        if let Some(kept) = self.kept_mut(lock).filter(|kept| !kept.is_asking && !kept.is_wanted) {
            (kept.is_asking, kept.asked_at) = (true, now);
            let tenure = kept.tenure;
            self.effects.push(Effect::Check(tenure));
        }
    }

    /// Reserves tokens if few are left. The number grows with the lock's use, so few are wasted.
    fn reserve(&mut self, lock: &Lock) {
        let Some(entry) = self.entry(lock).filter(|_| !self.is_reserving) else { return };
        let Some(Kept { next_token: Some(token), loans, .. }) = entry.kept() else { return };
        let count = (loans + entry.waiting.len() as u64).min(RESERVE_MAX);
        if token + count / 2 > self.counter {
            self.is_reserving = true;
            self.effects.push(Effect::Reserve(count));
        }
    }

    fn lend(&mut self, now: Timestamp, id: WaitId) {
        let Some(Waiter { requester, locks, .. }) = self.remove_waiter(id) else { return };
        let (counter, keep) = (self.counter, self.periods.keep);
        let mut loans = Vec::with_capacity(locks.len());
        for lock in locks {
            self.serial += 1;
            let (mut token, mut sequence) = (counter, self.serial);
            let Some(Entry { state: State::Kept(kept), is_reused, .. }) = self.entry_mut(&lock)
            else {
                continue;
            };
            if let Some(next) = kept.next_token.as_mut().filter(|_| lock.is_exclusive()) {
                (token, sequence) = (*next, *next);
                *next += 1;
            }
            kept.borrowers += 1;
            kept.loans += 1;
            let lock_id = LockId::new(&lock.resource, lock.mode, sequence);
            loans.push(Loan { lock_id: lock_id.clone(), token, tenure: kept.tenure });
            // The next borrower should not have to wait for the server.
            let (is_reused, is_due) = (*is_reused, now.since(kept.asked_at) >= keep);
            if is_reused && is_due {
                self.unchecked.push(lock.clone());
            }
            if is_reused && lock.is_exclusive() {
                self.reserve(&lock);
            }
            let requester = requester.clone();
            self.borrowers.insert(lock_id, Borrower { requester, lock, since: now });
        }
        self.effects.push(Effect::Lend(id, loans));
    }

    /// Sends the first request of its lines to the server. The others stay behind it.
    fn forward(&mut self, now: Timestamp, id: WaitId) {
        let Some(Waiter { requester, locks, .. }) = self.remove_waiter(id) else { return };
        for lock in &locks {
            if lock.is_exclusive() {
                self.leave_to(now, lock, (requester.clone(), true));
            } else {
                self.release_if_unneeded(now, lock);
            }
        }
        self.effects.push(Effect::Forward(id));
    }

    fn leave_to(
        &mut self,
        now: Timestamp,
        lock: &Lock,
        (requester, has_queued): (RequesterId, bool),
    ) {
        self.end_tenure(now, lock);
        if let Some(entry) = self.entry_mut(lock) {
            (entry.state, entry.used_at) = (State::Forwarded { requester, has_queued }, now);
        }
    }

    pub(super) fn name(&mut self, now: Timestamp, lock_id: LockId) {
        let Some(Borrower { requester, lock, .. }) = self.borrowers.remove(&lock_id) else {
            return;
        };
        let Some(tenure) = self.kept_mut(&lock).map(|kept| kept.tenure) else { return };
        self.effects.push(Effect::Name(tenure, lock_id));
        self.end_loan(now, &lock);
        if lock.is_exclusive() {
            self.leave_to(now, &lock, (requester, false));
        } else {
            self.release_if_unneeded(now, &lock);
        }
    }

    pub(super) fn end_loan(&mut self, now: Timestamp, lock: &Lock) {
        if let Some(Entry { state: State::Kept(kept), used_at, .. }) = self.entry_mut(lock) {
            kept.borrowers -= 1;
            *used_at = now;
        }
    }

    /// Serves the next requests for locks that a request has left.
    pub(super) fn hand_on(&mut self, now: Timestamp, locks: &[Lock]) {
        for lock in locks.iter().filter(|lock| lock.is_exclusive()) {
            if let Some(next) = self.entry(lock).and_then(|entry| entry.waiting.first()) {
                self.advance(now, *next);
            }
        }
        for lock in locks {
            self.release_if_unneeded(now, lock);
        }
    }

    pub(super) fn release_if_unneeded(&mut self, now: Timestamp, lock: &Lock) {
        let Some(entry) = self.entry(lock) else { return };
        let Some(kept) = entry.kept().filter(|kept| kept.borrowers == 0) else { return };
        let next = entry.waiting.first().and_then(|id| self.waiters.get(id));
        let is_needed = match next {
            Some(next) => !entry.refuses(now, next.since),
            None => entry.is_reused && !kept.is_wanted,
        };
        if !is_needed {
            self.end_tenure(now, lock);
        }
    }

    pub(super) fn begin_tenure(&mut self, now: Timestamp, lock: &Lock) -> Tenure {
        self.serial += 1;
        let tenure = Tenure(self.serial);
        if let Some(entry) = self.entry_mut(lock) {
            entry.used_at = now;
            entry.state = State::Kept(Kept {
                tenure,
                since: now,
                next_token: None,
                admits_until: now,
                asked_at: now,
                is_asking: true,
                is_wanted: false,
                borrowers: 0,
                loans: 0,
            });
        }
        tenure
    }

    /// Releases a lock that has no borrower, if it is kept.
    pub(super) fn end_tenure(&mut self, now: Timestamp, lock: &Lock) {
        let turn = self.periods.turn;
        let Some(entry) = self.entry_mut(lock) else { return };
        let Some(&Kept { tenure, is_wanted, .. }) = entry.kept() else { return };
        entry.state = State::Absent;
        if is_wanted {
            entry.contended_until = now + turn;
        }
        self.effects.push(Effect::Release(tenure));
    }

    /// Forgets locks. Their loans are named, and their waiters are forwarded in their order, which
    /// closes the locks that those conflict with.
    pub(super) fn close(&mut self, mut locks: Vec<Lock>) {
        let mut forwarded = BTreeSet::new();
        while let Some(lock) = locks.pop() {
            let Some(entries) = self.entries.get_mut(&lock.resource) else { continue };
            let Some(entry) = entries.extract_if(.., |it| it.lock == lock).next() else { continue };
            if entries.is_empty() {
                self.entries.remove(&lock.resource);
            }
            if let Some(&Kept { tenure, borrowers, .. }) = entry.kept() {
                let own = self.borrowers.iter().filter(|(_, it)| it.lock == lock).take(borrowers);
                for lock_id in own.map(|(lock_id, _)| lock_id.clone()).collect::<Vec<_>>() {
                    self.borrowers.remove(&lock_id);
                    self.effects.push(Effect::Name(tenure, lock_id));
                }
                self.effects.push(Effect::Release(tenure));
            }
            for id in entry.waiting {
                let Some(waiter) = self.remove_waiter(id) else { continue };
                let own = waiter.locks.iter().filter(|it| it.is_exclusive());
                locks.extend(own.cloned());
                forwarded.insert(id);
            }
        }
        self.effects.extend(forwarded.into_iter().map(Effect::Forward));
    }
}
