//! The locks of one process: the quick way, and the search that each new wait begins.
//!
//! Rates are told by `benches/locks.rs`. Invariant: in the second path every last ask closes a
//! circle, and one of the two gives way.

use std::time::Duration;

use unanimity::locks::local::LocalLockManager;
use unanimity::locks::{LockMode, LockRequest, RequesterId, ResourceId};
use unanimity::model::lock::WaitId;
use unanimity::model::time::Timestamp;
use unanimity::protocol::lock_table::{AcquireRequest, Answer, Effect, LockTable};

use super::Ready;

const NOW: Timestamp = Timestamp(1_700_000_000_000_000);

fn requester(number: u64) -> RequesterId {
    RequesterId::new(&format!("0190a5f2-c3d4-7e8f-9a0b-{number:012}")).expect("a short name")
}

fn resource(number: u64) -> ResourceId {
    ResourceId::new(&format!("accounts/customer:{number:06}")).expect("a short name")
}

/// An exclusive lock on a key, as a coordination takes it.
pub(crate) fn pair(count: u64) -> Ready {
    let manager = LocalLockManager::new();
    let call = |number| LockRequest {
        resource: resource(number),
        mode: LockMode::Exclusive,
        requester: requester(number),
        timeout: Some(Duration::from_secs(30)),
        lease: None,
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: None,
    };
    let asks: Vec<LockRequest> = (0..count).map(call).collect();
    Box::new(move || {
        for call in &asks {
            let grant = manager.try_acquire(call).expect("it is free");
            assert!(manager.release_now(&grant.lock_id, &call.requester), "it was held");
        }
        Box::new((manager, asks))
    })
}

/// Two hold a lock each, and one waits for the other's.
struct NearlyClosed {
    table: LockTable,
    requesters: [RequesterId; 2],
    resources: [ResourceId; 2],
}

impl NearlyClosed {
    fn new(number: u64) -> Self {
        let mut circle = Self {
            table: LockTable::new(1_000, 1),
            requesters: [requester(2 * number), requester(2 * number + 1)],
            resources: [resource(2 * number), resource(2 * number + 1)],
        };
        let answers = [circle.ask(0, 0), circle.ask(1, 1), circle.ask(0, 1)].map(|(it, _)| it);
        assert!(matches!(answers, [Answer::Granted(_), Answer::Granted(_), Answer::Waits]));
        circle
    }

    fn ask(&mut self, requester: usize, resource: usize) -> (Answer, Vec<Effect>) {
        let call = AcquireRequest {
            resource: &self.resources[resource],
            mode: LockMode::Exclusive,
            requester: &self.requesters[requester],
            timeout: None,
            lease: None,
            working_since: NOW,
            is_protected: false,
            submission: None,
            owner: None,
        };
        let mut effects = Vec::new();
        let wait = WaitId((2 * requester + resource) as u64);
        (self.table.acquire(NOW, wait, &call, &mut effects), effects)
    }
}

/// The ask that closes a circle of two.
pub(crate) fn deadlock(count: u64) -> Ready {
    let mut circles: Vec<_> = (0..count).map(NearlyClosed::new).collect();
    Box::new(move || {
        for circle in &mut circles {
            let (_, effects) = circle.ask(1, 0);
            assert!(matches!(effects.first(), Some(Effect::Deadlock(_))), "{effects:?}");
        }
        Box::new(circles)
    })
}
