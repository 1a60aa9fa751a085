//! The holders and waiters of one resource, and the claims of one requester.
//!
//! Invariants: holders are sorted by token and waiters by rank. Holders that belong to different
//! requesters are compatible. The counts match the lists.

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::registry::{Record, Slot};
use crate::model::lock::{LockMode, RequesterId, ResourceId, WaitId};
use crate::model::time::Timestamp;
use crate::protocol::claim::covers;
use crate::protocol::lock_table::owners::Owners;

/// A holder of the resource.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Holder {
    pub(super) token: u64,
    pub(super) requester: Slot,
    pub(super) mode: LockMode,
    pub(super) since: Timestamp,
    pub(super) until: Option<Timestamp>,
    /// See `submissions`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) submission: Option<Timestamp>,
}

/// A waiter's rank: upgrades come first, and ties are broken by request order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Rank {
    pub(super) is_no_upgrade: bool,
    pub(super) order: u64,
    /// For a wait that shares the `order` of an earlier one: its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) repeat: Option<u64>,
}

/// A waiter for the resource.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Waiter {
    pub(super) rank: Rank,
    pub(super) wait: WaitId,
    pub(super) requester: Slot,
    pub(super) mode: LockMode,
    pub(super) since: Timestamp,
    pub(super) until: Option<Timestamp>,
    pub(super) lease: Option<Duration>,
    /// See `submissions`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) submission: Option<Timestamp>,
    /// Whether the search for deadlocks ignores this wait.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_left_out: bool,
}

/// The number of holders or waiters in each mode.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Counts([u32; LockMode::ALL.len()]);

impl Counts {
    fn add(&mut self, mode: LockMode) {
        self.0[mode as usize] += 1;
    }

    fn remove(&mut self, mode: LockMode) {
        self.0[mode as usize] -= 1;
    }

    /// Whether any counted entry is incompatible with this mode.
    fn conflict_with(&self, mode: LockMode) -> bool {
        let counts = LockMode::ALL.into_iter().zip(self.0);
        counts.into_iter().any(|(other, count)| count > 0 && !mode.is_compatible_with(other))
    }
}

/// How a requester's existing lock on a resource compares with a new request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OwnLock {
    /// The requester holds no lock.
    None,
    /// The requester holds a lock that does not cover the request.
    Weaker,
    /// The requester holds a lock that covers the request.
    Sufficient,
}

/// The holders and waiters of one resource.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Queue {
    pub(super) name: ResourceId,
    pub(super) holders: Vec<Holder>,
    pub(super) waiters: VecDeque<Waiter>,
    held: Counts,
    waiting: Counts,
}

impl Queue {
    /// Whether this mode is compatible with every holder and waiter, including the requester's own.
    pub(super) fn is_free_for(&self, mode: LockMode) -> bool {
        !self.held.conflict_with(mode) && !self.waiting.conflict_with(mode)
    }

    /// Compares the locks that a requester holds on this resource with a new request.
    pub(super) fn own_lock(&self, requester: Slot, mode: LockMode) -> OwnLock {
        let mut own_lock = OwnLock::None;
        for holder in self.holders.iter().filter(|holder| holder.requester == requester) {
            if covers(holder.mode, mode) {
                return OwnLock::Sufficient;
            }
            own_lock = OwnLock::Weaker;
        }
        own_lock
    }

    /// The blockers of a requester (`None` for a new requester): first the holders, then those
    /// among the first `ahead` waiters.
    pub(super) fn blockers(
        &self,
        requester: Option<Slot>,
        mode: LockMode,
        ahead: usize,
    ) -> impl Iterator<Item = Slot> {
        let is_other = move |slot: Slot, other: LockMode| {
            Some(slot) != requester && !mode.is_compatible_with(other)
        };
        // The counts avoid a scan when there are only readers.
        let held = if self.held.conflict_with(mode) { self.holders.as_slice() } else { &[] };
        let ahead = if self.waiting.conflict_with(mode) { ahead } else { 0 };
        let holders = held.iter().map(|holder| (holder.requester, holder.mode));
        let waiters = self.waiters.range(..ahead).map(|waiter| (waiter.requester, waiter.mode));
        let others = holders.chain(waiters).filter(move |(slot, mode)| is_other(*slot, *mode));
        others.map(|(slot, _)| slot)
    }

    /// The first holder that blocks a request.
    pub(super) fn blocking_holder(&self, requester: Slot, mode: LockMode) -> Option<Slot> {
        let blocks =
            |one: &&Holder| one.requester != requester && !mode.is_compatible_with(one.mode);
        self.holders.iter().find(blocks).map(|holder| holder.requester)
    }

    /// Whether every waiter has requested one of these modes.
    pub(super) fn waits_only_in(&self, modes: [bool; LockMode::ALL.len()]) -> bool {
        self.waiting.0.iter().zip(modes).all(|(count, is_meant)| *count == 0 || is_meant)
    }

    /// The number of waiting upgrades, which are at the front of the queue.
    pub(super) fn upgrades(&self) -> usize {
        self.waiters.partition_point(|waiter| !waiter.rank.is_no_upgrade)
    }

    pub(super) fn add_holder(&mut self, holder: Holder) {
        self.held.add(holder.mode);
        self.holders.push(holder);
    }

    /// The holder of an exclusive lock, if any.
    pub(super) fn exclusive_holder(&self) -> Option<Slot> {
        let is_exclusive = |holder: &&Holder| holder.mode == LockMode::Exclusive;
        if self.held.0[LockMode::Exclusive as usize] == 0 {
            return None;
        }
        self.holders.iter().find(is_exclusive).map(|holder| holder.requester)
    }

    pub(super) fn holder_at(&self, token: u64) -> Option<usize> {
        self.holders.binary_search_by_key(&token, |holder| holder.token).ok()
    }

    pub(super) fn remove_holder(&mut self, at: usize) -> Holder {
        let holder = self.holders.remove(at);
        self.held.remove(holder.mode);
        holder
    }

    pub(super) fn insert_waiter(&mut self, at: usize, waiter: Waiter) {
        self.waiting.add(waiter.mode);
        self.waiters.insert(at, waiter);
    }

    pub(super) fn waiter_at(&self, rank: Rank) -> Option<usize> {
        self.waiters.binary_search_by_key(&rank, |waiter| waiter.rank).ok()
    }

    pub(super) fn remove_waiter(&mut self, at: usize) -> Option<Waiter> {
        let waiter = self.waiters.remove(at)?;
        self.waiting.remove(waiter.mode);
        Some(waiter)
    }
}

impl Record for Queue {
    type Name = ResourceId;

    fn new(name: ResourceId) -> Self {
        let (held, waiting) = (Counts::default(), Counts::default());
        Self { name, holders: Vec::new(), waiters: VecDeque::new(), held, waiting }
    }

    fn name(&self) -> &ResourceId {
        &self.name
    }

    fn rename(&mut self, name: ResourceId) {
        self.name = name;
    }

    fn is_empty(&self) -> bool {
        self.holders.is_empty() && self.waiters.is_empty()
    }
}

/// A requester that holds a lock or is waiting for one.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Requester {
    pub(super) name: RequesterId,
    #[serde(default, skip_serializing_if = "Owners::is_unknown")]
    pub(super) owners: Owners,
    /// The requester's locks as `(queue, token)`, sorted by token.
    pub(super) held: Vec<(Slot, u64)>,
    pub(super) waiting: Vec<(Slot, WaitId)>,
    pub(super) working_since: Timestamp,
    pub(super) is_protected: bool,
}

impl Requester {
    /// Merges in the priority of a new request. The requester takes the earliest `working_since`,
    /// and is protected if any of its requests is.
    pub(super) fn add_claim(&mut self, working_since: Timestamp, is_protected: bool) {
        if self.is_empty() {
            (self.working_since, self.is_protected) = (working_since, is_protected);
        } else {
            self.working_since = self.working_since.min(working_since);
            self.is_protected |= is_protected;
        }
    }

    pub(super) fn forget_held(&mut self, token: u64) {
        if let Ok(at) = self.held.binary_search_by_key(&token, |(_, token)| *token) {
            self.held.remove(at);
        }
    }

    pub(super) fn forget_wait(&mut self, wait: WaitId) {
        self.waiting.retain(|(_, other)| *other != wait);
    }
}

impl Record for Requester {
    type Name = RequesterId;

    fn new(name: RequesterId) -> Self {
        let working_since = Timestamp::PAST;
        let (owners, held, waiting) = (Owners::default(), Vec::new(), Vec::new());
        Self { name, owners, held, waiting, working_since, is_protected: false }
    }

    fn name(&self) -> &RequesterId {
        &self.name
    }

    fn rename(&mut self, name: RequesterId) {
        (self.name, self.owners) = (name, Owners::default());
    }

    fn is_empty(&self) -> bool {
        self.held.is_empty() && self.waiting.is_empty()
    }
}
