//! The cost of a long queue in ZooKeeper, in requests that a proxy counts.

use unanimity::locks::zookeeper::ZooKeeperOptions;
use unanimity::locks::{LockMode, LockRequest};

use crate::support::keeper_proxy::KeeperProxy;
use crate::support::lock_caller::{Caller, request};
use crate::support::zookeeper::{SESSION_MAX, ZooKeeperServer};

/// The number of requests, and how many of them read the queue.
type Count = (u32, u32);

fn patient(name: &str) -> LockRequest {
    LockRequest { timeout: Some(SESSION_MAX), ..request("hot", LockMode::Exclusive, name) }
}

/// Measures the cost of queueing `waiting` concurrent requests, and of granting ten of them.
fn costs(server: &ZooKeeperServer, waiting: usize) -> (Count, Count) {
    let proxy = KeeperProxy::before(server.port);
    let options = ZooKeeperOptions {
        session_timeout: SESSION_MAX,
        detects: false,
        ..ZooKeeperOptions::new(&proxy.address())
    };
    let (other, caller) = (Caller::at(&server.address()), Caller::new(options));
    // Establish the session and create the container first.
    let first = caller.take(patient("first")).unwrap();
    assert_eq!(caller.release(&first.lock_id, "first"), Ok(true));
    let mut held = other.take(patient("holder")).unwrap();
    let since = |(requests, lists): Count| {
        let (now, now_lists) = proxy.requests();
        (now - requests, now_lists - lists)
    };
    let before = proxy.requests();
    let waits: Vec<_> =
        (0..waiting).map(|number| caller.begin(patient(&format!("w{number}")))).collect();
    other.wait_for_waiters("hot", waiting);
    // Each request watches the node before it and its own.
    let watches = u32::try_from(2 * waiting).unwrap();
    crate::support::lock_caller::eventually("all watch", || {
        (proxy.watches() >= watches).then_some(())
    });
    let joined = since(before);
    let before = proxy.requests();
    assert_eq!(other.release(&held.lock_id, "holder"), Ok(true));
    for (number, wait) in waits.iter().take(10).enumerate() {
        held = wait.wait().unwrap();
        assert_eq!(caller.release(&held.lock_id, &format!("w{number}")), Ok(true));
    }
    let served = since(before);
    for wait in &waits[10..] {
        unanimity::locks::LockManager::cancel(&caller.manager, wait.1);
    }
    for wait in &waits[10..] {
        // The eleventh may have been granted.
        let _ = wait.wait();
    }
    (joined, served)
}

#[test]
fn a_holder_keeps_its_lock_while_hundreds_of_requests_come_and_go() {
    let server = ZooKeeperServer::start();
    let caller = Caller::at(&server.address());
    let held = caller.take(patient("holder")).unwrap();
    for round in 0..crate::support::seed::sized(1, 3) {
        let names = (0..300).map(|number| format!("w{round}-{number}"));
        let waits: Vec<_> = names.map(|name| caller.begin(patient(&name))).collect();
        caller.wait_for_waiters("hot", waits.len());
        for wait in &waits {
            unanimity::locks::LockManager::cancel(&caller.manager, wait.1);
        }
        assert!(waits.iter().all(|wait| wait.wait().is_err()));
    }
    assert!(caller.listener.lost.lock().unwrap().is_empty());
    assert_eq!(caller.release(&held.lock_id, "holder"), Ok(true));
}

mod long {
    use super::*;

    #[test]
    fn joining_and_granting_cost_as_much_in_a_long_queue_as_in_a_short_one() {
        let server = ZooKeeperServer::start();
        let ((few_joined, few_lists), (few_served, _)) = costs(&server, 20);
        let ((joined, lists), (served, served_lists)) = costs(&server, 400);
        // At most 64 requests are in flight at once, and each such group needs at most two reads.
        assert!(
            few_lists <= 8 && lists <= 400 / 10,
            "{few_lists} and {lists} lists for all who join together"
        );
        assert!(few_joined <= 20 * 4 + 10 && joined <= 400 * 4 + 10, "{few_joined} and {joined}");
        assert!(
            served_lists <= 12 && served <= few_served + 5,
            "{few_served} and {served} for ten grants"
        );
        assert!(served <= 60, "{served}");
    }
}
