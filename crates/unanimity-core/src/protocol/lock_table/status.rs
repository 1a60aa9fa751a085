//! Read-only views of the lock table: holders, waiters and the wait-for graph.
//!
//! Invariant: every list has a deterministic order. Resources are sorted by name, holders by token,
//! and waiters by queue position.

use std::collections::{BTreeMap, BTreeSet};

use super::queue::Queue;
use super::registry::Slot;
use super::{LockTable, NAMED_MAX};
use crate::model::lock::{LockId, LockInfo, LockMode, RequesterId, ResourceId};
use crate::protocol::claim::Claim;
use crate::protocol::deadlock::blockers_per_waiter;
use crate::protocol::lifecycle::quoted;

impl LockTable {
    /// The holders and then the waiters of a resource, in order. Covers all resources if `resource`
    /// is `None`.
    pub fn status(&self, resource: Option<&ResourceId>) -> Vec<LockInfo> {
        self.queues_of(resource).into_iter().flat_map(|queue| self.infos(queue)).collect()
    }

    /// The claims on a resource, in the order that `protocol/claim.rs` expects.
    pub fn claims(&self, resource: &ResourceId) -> Vec<Claim> {
        let Some(at) = self.queues.find(resource.as_str()) else { return Vec::new() };
        let queue = &self.queues[at];
        let holders = queue.holders.iter().map(|holder| (holder.requester, holder.mode));
        let waiters = queue.waiters.iter().map(|waiter| (waiter.requester, waiter.mode));
        let claim = |(slot, mode): (Slot, LockMode)| {
            let requester = &self.requesters[slot];
            Claim {
                requester: requester.name.clone(),
                mode,
                working_since: requester.working_since,
                is_protected: requester.is_protected,
            }
        };
        holders.chain(waiters).map(claim).collect()
    }

    /// The wait-for graph, which maps each waiting requester to its first blockers.
    pub fn wait_for_graph(&self) -> BTreeMap<RequesterId, Vec<RequesterId>> {
        let mut graph: BTreeMap<RequesterId, BTreeSet<RequesterId>> = BTreeMap::new();
        let blockers_max = blockers_per_waiter(self.waiting());
        for (_, queue) in self.queues.iter() {
            let waiters = queue.waiters.iter().enumerate();
            for (position, waiter) in waiters.filter(|(_, it)| !it.is_left_out) {
                let name = self.requesters[waiter.requester].name.clone();
                let blockers = queue.blockers(Some(waiter.requester), waiter.mode, position);
                let names =
                    blockers.take(blockers_max).map(|slot| self.requesters[slot].name.clone());
                graph.entry(name).or_default().extend(names);
            }
        }
        let listed =
            |(waiter, blockers): (_, BTreeSet<_>)| (waiter, blockers.into_iter().collect());
        graph.into_iter().map(listed).collect()
    }

    /// The number of waiting requests.
    pub fn waiting(&self) -> usize {
        self.waits.len()
    }

    /// Whether there are no holders and no waiters.
    pub fn is_empty(&self) -> bool {
        self.queues.iter().next().is_none()
    }

    fn queues_of(&self, resource: Option<&ResourceId>) -> Vec<&Queue> {
        if let Some(name) = resource {
            let found = self.queues.find(name.as_str());
            return found.map(|at| &self.queues[at]).into_iter().collect();
        }
        let mut queues: Vec<&Queue> = self.queues.iter().map(|(_, queue)| queue).collect();
        queues.sort_by(|one, other| one.name.cmp(&other.name));
        queues
    }

    fn infos<'a>(&'a self, queue: &'a Queue) -> impl Iterator<Item = LockInfo> + 'a {
        let name = |slot: Slot| self.requesters[slot].name.clone();
        let held = queue.holders.iter().enumerate().map(move |(position, holder)| LockInfo {
            resource: queue.name.clone(),
            mode: holder.mode,
            requester: name(holder.requester),
            lock_id: Some(LockId::new(&queue.name, holder.mode, holder.token)),
            position,
            since: holder.since,
            expires_at: holder.until,
            fencing_token: Some(holder.token),
        });
        let waiting = queue.waiters.iter().enumerate().map(move |(position, waiter)| LockInfo {
            resource: queue.name.clone(),
            mode: waiter.mode,
            requester: name(waiter.requester),
            lock_id: None,
            position,
            since: waiter.since,
            expires_at: waiter.until,
            fencing_token: None,
        });
        held.chain(waiting)
    }

    /// The names of the blockers, for error messages.
    pub(super) fn blocker_names(
        &self,
        at: Slot,
        requester: Option<Slot>,
        (mode, ahead): (LockMode, usize),
    ) -> String {
        let mut slots: Vec<Slot> = Vec::new();
        for slot in self.queues[at].blockers(requester, mode, ahead) {
            if !slots.contains(&slot) {
                slots.push(slot);
            }
            // Listing more names would make every error in a long queue expensive.
            if slots.len() > NAMED_MAX {
                break;
            }
        }
        let mut names = quoted(slots.iter().take(NAMED_MAX).map(|it| &self.requesters[*it].name));
        if slots.len() > NAMED_MAX {
            names.push_str(" and others");
        }
        names
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::lock::WaitId;
    use crate::model::time::Timestamp;
    use crate::protocol::lock_table::AcquireRequest;

    #[test]
    fn the_graph_of_a_long_queue_grows_only_with_its_length() {
        let edges_of = |count: u64| {
            let mut table = LockTable::new(usize::MAX, 1);
            for number in 0..=count {
                let request = AcquireRequest {
                    resource: &ResourceId::new("r").unwrap(),
                    mode: LockMode::Exclusive,
                    requester: &RequesterId::new(&format!("q{number}")).unwrap(),
                    timeout: None,
                    lease: None,
                    working_since: Timestamp(0),
                    is_protected: false,
                    submission: None,
                    owner: None,
                };
                table.acquire(Timestamp(0), WaitId(number), &request, &mut Vec::new());
            }
            let graph = table.wait_for_graph();
            assert_eq!(graph.len() as u64, count);
            let holder = RequesterId::new("q0").unwrap();
            assert!(graph.values().all(|blockers| blockers.contains(&holder)));
            graph.values().map(Vec::len).sum::<usize>()
        };
        assert_eq!(edges_of(50), 50 * 51 / 2);
        assert!(edges_of(1_000) <= 10_000);
        assert_eq!(edges_of(20_000), 20_000);
    }
}
