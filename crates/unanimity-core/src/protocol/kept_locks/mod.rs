//! Locks that the server has granted to a process, which lends them to its transactions.
//!
//! The process *takes* a lock only if it is free, so it never waits at the server for a *kept*
//! lock. A request borrows all of its locks at once, or is *forwarded* to the server under its own
//! name. An adapter executes the [`Effect`]s, those on the server in their order. `lending` has the
//! rules for requests, and this file the inputs. Invariants:
//!
//! - Loans that conflict do not overlap, and are made in the order of their requests.
//! - A lock is released only when each of its loans has been returned or *named*, which makes it an
//!   ordinary lock of its borrower.
//! - A token is a value that the server's counter has reached while the lock was kept. Those of an
//!   exclusive lock increase. Tokens therefore increase between all grants that conflict.
//! - A request that waits at the server is overtaken only by requests that arrived at most
//!   [`Periods::turn`] after it, or before a forwarded request that is ahead of it had finished.

mod lending;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::lock::{LockId, LockMode, Owner, RequesterId, ResourceId, WaitId};
use crate::model::time::Timestamp;

/// A lock that is always in use is taken anew after this time, so that its token does not hold the
/// stores' floors down.
const TENURE_MAX: Duration = Duration::from_secs(60);

/// A request in a moving line waits here for at most this multiple of [`Periods::forward_after`].
const PATIENCE: u32 = 10;

/// The time limits of kept locks.
#[derive(Clone, Copy, Debug)]
pub struct Periods {
    /// How long a reused lock is kept without a borrower, and how often a busy one is checked.
    pub keep: Duration,
    /// For how long a check that finds no waiter admits new requests.
    pub turn: Duration,
    /// When a loan is named, so that other processes see its borrower.
    pub name_after: Duration,
    /// When a request whose line does not move is forwarded, so that other processes see it.
    pub forward_after: Duration,
}

impl Default for Periods {
    fn default() -> Self {
        let [keep, turn, name_after, forward_after] = [10, 50, 80, 500].map(Duration::from_millis);
        Self { keep, turn, name_after, forward_after }
    }
}

/// A lock that can be kept.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Lock {
    /// The resource.
    pub resource: ResourceId,
    /// The mode.
    pub mode: LockMode,
    /// The journal of its borrowers, which knows them if the process dies.
    pub owner: Owner,
}

impl Lock {
    fn is_exclusive(&self) -> bool {
        self.mode == LockMode::Exclusive
    }
}

/// Identifies one attempt to take a lock, and the time for which it is then kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tenure(pub u64);

/// A lock that a request has borrowed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loan {
    /// The id of the grant.
    pub lock_id: LockId,
    /// The fencing token.
    pub token: u64,
    /// The kept lock.
    pub tenure: Tenure,
}

/// What the server says about a lock that it has granted to the process.
#[derive(Clone, Copy, Debug)]
pub struct Finding {
    /// A value of the server's counter that exceeds the tokens of all earlier conflicting grants.
    pub counter: u64,
    /// Whether a request is waiting for it at the server.
    pub is_wanted: bool,
}

/// An action for the adapter.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect {
    /// Requests a lock without waiting, and reports to [`KeptLocks::answered`].
    Take(Tenure, Lock),
    /// Looks for waiters, and reports to [`KeptLocks::answered`].
    Check(Tenure),
    /// Advances the server's counter by this much, and reports to [`KeptLocks::reserved`].
    Reserve(u64),
    /// Grants a request. The loans are in the order of its locks.
    Lend(WaitId, Vec<Loan>),
    /// Gives a borrower its own lock on the server, in the place of the kept one.
    Name(Tenure, LockId),
    /// Removes whatever the server has of a tenure.
    Release(Tenure),
    /// Sends a request to the server.
    Forward(WaitId),
}

/// The machine, for one session.
#[derive(Debug)]
pub struct KeptLocks {
    periods: Periods,
    entries: BTreeMap<ResourceId, Vec<Entry>>,
    waiters: BTreeMap<WaitId, Waiter>,
    borrowers: BTreeMap<LockId, Borrower>,
    /// The highest known value of the server's counter.
    counter: u64,
    is_reserving: bool,
    /// The locks that the next tick checks together, because nobody is waiting for the result.
    unchecked: Vec<Lock>,
    /// Numbers the tenures, and the loans whose tokens may repeat.
    serial: u64,
    effects: Vec<Effect>,
}

/// A lock that is requested, kept, or was used recently.
#[derive(Debug)]
struct Entry {
    lock: Lock,
    state: State,
    waiting: BTreeSet<WaitId>,
    used_at: Timestamp,
    /// Whether a second request has found this entry. If not, keeping the lock would gain nothing.
    is_reused: bool,
    /// Until then, the lock is known to be contended, and is not taken.
    contended_until: Timestamp,
}

#[derive(Debug)]
enum State {
    Absent,
    Kept(Kept),
    /// A request of this process holds the exclusive lock under its own name, or waits for it.
    Forwarded {
        requester: RequesterId,
        /// Whether it has queued at the server. Only then may the process inherit its place.
        has_queued: bool,
    },
}

#[derive(Debug)]
struct Kept {
    tenure: Tenure,
    since: Timestamp,
    /// The lowest token that may be issued. `None` until the lock is granted.
    next_token: Option<u64>,
    /// Requests that have arrived by then may borrow it.
    admits_until: Timestamp,
    /// When it was last requested or checked.
    asked_at: Timestamp,
    is_asking: bool,
    is_wanted: bool,
    borrowers: usize,
    /// How often it has been lent.
    loans: u64,
}

#[derive(Clone, Debug)]
struct Waiter {
    requester: RequesterId,
    locks: Vec<Lock>,
    since: Timestamp,
    /// How long it may wait in a line that moves.
    patience: Duration,
}

#[derive(Debug)]
struct Borrower {
    requester: RequesterId,
    lock: Lock,
    since: Timestamp,
}

impl KeptLocks {
    /// Creates a machine without locks. No token or other machine may count from `first_serial`.
    pub fn new(periods: Periods, first_serial: u64) -> Self {
        Self {
            periods,
            entries: BTreeMap::new(),
            waiters: BTreeMap::new(),
            borrowers: BTreeMap::new(),
            counter: 0,
            is_reserving: false,
            unchecked: Vec::new(),
            serial: first_serial,
            effects: Vec::new(),
        }
    }

    /// Takes the effects of the inputs so far, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Whether [`Self::tick`] has nothing to do.
    pub fn is_idle(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds a request. Its locks must be on different resources, and its requester must have no
    /// others. Ids must increase.
    pub fn request(
        &mut self,
        now: Timestamp,
        (id, requester): (WaitId, RequesterId),
        locks: Vec<Lock>,
        timeout: Option<Duration>,
    ) {
        let most = PATIENCE * self.periods.forward_after;
        let patience = timeout.map_or(most, |timeout| most.min(timeout / 2));
        let may_wait = patience >= self.periods.forward_after;
        let conflicting = locks.iter().flat_map(|it| self.conflicting(&it.resource, it.mode));
        let rivals = conflicting.filter(|entry| !may_wait || !locks.contains(&entry.lock));
        let (busy, idle): (Vec<&Entry>, Vec<&Entry>) = rivals.partition(|entry| entry.is_busy());
        if !busy.is_empty() {
            self.contest(locks.iter().map(|it| (&it.resource, it.mode)));
            return self.effects.push(Effect::Forward(id));
        }
        let idle = idle.into_iter().map(|entry| entry.lock.clone());
        let idle = idle.filter(|lock| !locks.contains(lock)).collect();
        self.close(idle);
        for lock in &locks {
            if let Some(entry) = self.entry_mut(lock) {
                entry.is_reused = true;
                entry.waiting.insert(id);
                continue;
            }
            self.entries.entry(lock.resource.clone()).or_default().push(Entry {
                lock: lock.clone(),
                state: State::Absent,
                waiting: BTreeSet::from([id]),
                used_at: now,
                is_reused: false,
                contended_until: Timestamp::PAST,
            });
        }
        self.waiters.insert(id, Waiter { requester, locks, since: now, patience });
        self.advance(now, id);
    }

    /// Withdraws a request, if it is waiting here.
    pub fn cancel(&mut self, now: Timestamp, id: WaitId) {
        if let Some(waiter) = self.remove_waiter(id) {
            self.hand_on(now, &waiter.locks);
        }
    }

    /// Makes way for a request that goes to the server. The earlier ones go there first.
    pub fn contest<'a>(&mut self, locks: impl Iterator<Item = (&'a ResourceId, LockMode)>) {
        let conflicting = locks.flat_map(|(resource, mode)| self.conflicting(resource, mode));
        let conflicting = conflicting.map(|entry| entry.lock.clone()).collect();
        self.close(conflicting);
    }

    /// Leaves a resource, or all of them, to the server, with their borrowers and waiters.
    pub fn reveal(&mut self, resource: Option<&ResourceId>) {
        match resource {
            Some(resource) => self.contest([(resource, LockMode::Exclusive)].into_iter()),
            None => self.close(self.entries.values().flatten().map(|it| it.lock.clone()).collect()),
        }
    }

    /// Ends the loans of one borrower. Those that have been named are ignored.
    pub fn give_back(&mut self, now: Timestamp, loans: &[LockId]) {
        let returned = loans.iter().filter_map(|id| self.borrowers.remove(id));
        let locks: Vec<Lock> = returned.map(|it| it.lock).collect();
        for lock in &locks {
            self.end_loan(now, lock);
        }
        self.hand_on(now, &locks);
    }

    /// Records that a requester no longer needs an ordinary lock. If it `is_held` and this returns
    /// a tenure, the adapter takes the lock in that requester's place, instead of releasing it.
    pub fn vacate(
        &mut self,
        now: Timestamp,
        (requester, lock): (&RequesterId, &Lock),
        is_held: bool,
    ) -> Option<Tenure> {
        let entry = self.entry_mut(lock)?;
        let State::Forwarded { requester: own, has_queued } = &entry.state else { return None };
        if own != requester {
            if is_held {
                // The line moves, although its first members are at the server.
                entry.used_at = now;
            }
            return None;
        }
        let inherits = is_held && *has_queued && !entry.waiting.is_empty();
        (entry.state, entry.used_at) = (State::Absent, now);
        let tenure = inherits.then(|| self.begin_tenure(now, lock));
        self.hand_on(now, std::slice::from_ref(lock));
        tenure
    }

    /// Handles the response to a take or a check. `None` means that the lock is not granted.
    pub fn answered(
        &mut self,
        now: Timestamp,
        (tenure, lock): (Tenure, &Lock),
        finding: Option<Finding>,
    ) {
        let turn = self.periods.turn;
        self.counter = self.counter.max(finding.map_or(0, |it| it.counter));
        let Some(kept) = self.kept_mut(lock).filter(|kept| kept.tenure == tenure) else { return };
        match finding {
            Some(Finding { counter, is_wanted }) => {
                kept.next_token.get_or_insert(counter);
                kept.is_asking = false;
                kept.is_wanted = is_wanted || now.since(kept.since) >= TENURE_MAX;
                kept.admits_until = if kept.is_wanted {
                    kept.admits_until.min(kept.asked_at)
                } else {
                    kept.asked_at + turn
                };
            }
            None if kept.next_token.is_some() => return self.close(vec![lock.clone()]),
            None => {
                kept.is_wanted = true;
                self.end_tenure(now, lock);
            }
        }
        let waiting = self.entry(lock).map(|entry| entry.waiting.clone());
        for id in waiting.into_iter().flatten() {
            self.advance(now, id);
        }
        self.release_if_unneeded(now, lock);
    }

    /// Handles the response to a reservation. After a failure, `counter` is zero.
    pub fn reserved(&mut self, now: Timestamp, counter: u64) {
        (self.counter, self.is_reserving) = (self.counter.max(counter), false);
        for id in self.waiters.keys().copied().collect::<Vec<_>>() {
            self.advance(now, id);
        }
    }

    /// Applies the time limits. The adapter calls this every few milliseconds.
    pub fn tick(&mut self, now: Timestamp) {
        let Periods { keep, name_after, forward_after, .. } = self.periods;
        let old = self.waiters.iter().take_while(|(_, it)| now.since(it.since) >= forward_after);
        let late = old.filter(|(_, it)| now.since(it.since) >= it.patience || !self.moves(now, it));
        for id in late.map(|(id, _)| *id).collect::<Vec<_>>() {
            let Some(Waiter { locks, .. }) = self.waiters.get(&id).cloned() else { continue };
            // If it is in a line, this forwards it in its order.
            self.contest(locks.iter().map(|it| (&it.resource, it.mode)));
            if self.remove_waiter(id).is_some() {
                self.effects.push(Effect::Forward(id));
            }
        }
        let old = self.borrowers.iter().filter(|(_, it)| now.since(it.since) >= name_after);
        for lock_id in old.map(|(lock_id, _)| lock_id.clone()).collect::<Vec<_>>() {
            self.name(now, lock_id);
        }
        let is_idle = |entry: &&Entry| {
            entry.kept().is_some_and(|kept| kept.borrowers == 0)
                && now.since(entry.used_at) >= keep
                && entry.waiting.iter().all(|id| self.is_blocked(*id))
        };
        let idle = self.entries.values().flatten().filter(is_idle);
        for lock in idle.map(|entry| entry.lock.clone()).collect::<Vec<_>>() {
            self.end_tenure(now, &lock);
        }
        for lock in std::mem::take(&mut self.unchecked) {
            self.check(now, &lock);
        }
        self.entries.retain(|_, entries| {
            entries.retain(|entry| match entry.state {
                _ if !entry.waiting.is_empty() => true,
                State::Kept(_) => true,
                State::Absent => now.since(entry.used_at) < keep,
                State::Forwarded { .. } => now.since(entry.used_at) < forward_after,
            });
            !entries.is_empty()
        });
    }
}
