//! Measures how many locks of one process are acquired and released per second.
//!
//! Prints one JSON line per workload. It reports the best of three rounds, because other load on
//! the machine can only slow a round down. `detection` is the duration of the request that closes a
//! cycle, in microseconds.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use unanimity::base::reply::Reply;
use unanimity::locks::local::LocalLockManager;
use unanimity::locks::{
    Grant, LockError, LockManager, LockMode, LockRequest, RequesterId, ResourceId,
};
use unanimity::model::lock::WaitId;
use unanimity::model::time::Timestamp;
use unanimity::protocol::lock_table::{AcquireRequest, LockTable};

const ROUNDS: usize = 3;
const PAIRS: u64 = 300_000;
const REQUESTERS: usize = 64;
const WAITERS: usize = 16;

fn lock_request(requester: &str, on: &str, mode: LockMode) -> LockRequest {
    LockRequest {
        resource: ResourceId::new(on).expect("a short name"),
        mode,
        requester: RequesterId::new(requester).expect("a short name"),
        timeout: Some(Duration::from_secs(300)),
        lease: None,
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: None,
    }
}

/// One request per requester, each for a different key, with names like those of coordinations.
fn lock_requests() -> Vec<LockRequest> {
    let one = |number: usize| {
        let requester = format!("0190a5f2c3d47e8f9a0b1c2d3e4f{number:04}");
        lock_request(&requester, &format!("accounts/customer:{number:06}"), LockMode::Exclusive)
    };
    (0..REQUESTERS).map(one).collect()
}

fn report(what: &str, pairs: u64, mut run: impl FnMut()) {
    let mut best = Duration::MAX;
    for _ in 0..ROUNDS {
        let started = Instant::now();
        run();
        best = best.min(started.elapsed());
    }
    #[expect(clippy::cast_precision_loss, reason = "a rate for people")]
    let rate = pairs as f64 / best.as_secs_f64();
    println!("{{\"locks\": \"{what}\", \"acquire_and_release_per_second\": {rate:.0}}}");
}

/// All requesters acquire their locks, then all release them, repeatedly.
fn in_turns(
    requests: &[LockRequest],
    mut take: impl FnMut(&LockRequest) -> Grant,
    mut free: impl FnMut(&Grant, &LockRequest),
) {
    let mut grants = Vec::with_capacity(requests.len());
    for _ in 0..PAIRS / requests.len() as u64 {
        grants.extend(requests.iter().map(&mut take));
        for (grant, request) in grants.drain(..).zip(requests) {
            free(&grant, request);
        }
    }
}

fn table() {
    let (requests, mut effects) = (lock_requests(), Vec::new());
    report("the table alone, 64 requesters, keys of their own", PAIRS, || {
        let table = std::cell::RefCell::new(LockTable::new(1_000, 1));
        let mut more_effects = Vec::new();
        in_turns(
            &requests,
            |request| {
                let request = table_request(request);
                let grant = table.borrow_mut().try_acquire(Timestamp(0), &request, &mut effects);
                grant.expect("it is free")
            },
            |grant, request| {
                let (id, who) = (&grant.lock_id, &request.requester);
                assert!(table.borrow_mut().release(Timestamp(0), id, who, &mut more_effects));
            },
        );
    });
}

fn table_request(request: &LockRequest) -> AcquireRequest<'_> {
    AcquireRequest {
        resource: &request.resource,
        mode: request.mode,
        requester: &request.requester,
        timeout: request.timeout,
        lease: request.lease,
        working_since: request.working_since.unwrap_or(Timestamp(0)),
        is_protected: request.is_protected,
        submission: None,
        owner: None,
    }
}

fn without_replies() {
    let (requests, manager) = (lock_requests(), LocalLockManager::new());
    report("try_acquire and release_now, 64 requesters, keys of their own", PAIRS, || {
        in_turns(
            &requests,
            |request| manager.try_acquire(request).expect("it is free"),
            |grant, request| assert!(manager.release_now(&grant.lock_id, &request.requester)),
        );
    });
}

fn with_replies() {
    let (requests, manager) = (lock_requests(), LocalLockManager::new());
    let count = Arc::new(AtomicU64::new(0));
    report("acquire and release with replies, 64 requesters, keys of their own", PAIRS, || {
        in_turns(
            &requests,
            |request| {
                let slot = Arc::new(std::sync::Mutex::new(None));
                let answer = slot.clone();
                let reply = Reply::new(move |granted: Result<Grant, LockError>| {
                    *answer.lock().expect("nobody panics") = granted.ok();
                });
                manager.acquire(request.clone(), reply);
                slot.lock().expect("nobody panics").take().expect("it is free")
            },
            |grant, request| {
                let count = count.clone();
                let reply = Reply::new(move |is_released: Result<bool, LockError>| {
                    count.fetch_add(u64::from(is_released == Ok(true)), Ordering::Relaxed);
                });
                manager.release(&grant.lock_id, &request.requester, reply);
            },
        );
    });
}

/// Two threads share one manager, and each handles half of the requesters.
fn two_threads() {
    let (requests, manager) = (lock_requests(), LocalLockManager::new());
    report("try_acquire and release_now, two threads", 2 * PAIRS, || {
        std::thread::scope(|scope| {
            for half in requests.chunks(REQUESTERS / 2) {
                scope.spawn(|| {
                    in_turns(
                        half,
                        |request| manager.try_acquire(request).expect("it is free"),
                        |grant, request| {
                            assert!(manager.release_now(&grant.lock_id, &request.requester));
                        },
                    );
                });
            }
        });
    });
}

/// Acquires four locks in one call, like a strong coordination over two stores.
fn many() {
    let manager = LocalLockManager::new();
    let requests: Vec<Vec<LockRequest>> = (0..REQUESTERS)
        .map(|number| {
            let requester = format!("0190a5f2c3d47e8f9a0b1c2d3e4f{number:04}");
            let key = |store: &str| format!("{store}/customer:{number:06}");
            vec![
                lock_request(&requester, "accounts", LockMode::IntentExclusive),
                lock_request(&requester, &key("accounts"), LockMode::Exclusive),
                lock_request(&requester, "search", LockMode::IntentExclusive),
                lock_request(&requester, &key("search"), LockMode::Exclusive),
            ]
        })
        .collect();
    let rounds = PAIRS / 4 / REQUESTERS as u64;
    report("try_acquire_many of four and release_now of each", rounds * 4 * 64, || {
        for _ in 0..rounds {
            let take = |request: &Vec<LockRequest>| {
                manager.try_acquire_many(request).expect("all are free")
            };
            let grants: Vec<Vec<Grant>> = requests.iter().map(take).collect();
            for (grants, request) in grants.iter().zip(&requests) {
                for grant in grants {
                    assert!(manager.release_now(&grant.lock_id, &request[0].requester));
                }
            }
        }
    });
}

/// One requester holds the lock while the others wait. Each requests it again after releasing it.
fn hot_key() {
    fn acquire_again(manager: &Arc<LocalLockManager>, request: LockRequest, left: Arc<AtomicU64>) {
        let (own, again) = (manager.clone(), request.clone());
        let reply = Reply::new(move |granted: Result<Grant, LockError>| {
            let grant = granted.expect("a grant");
            assert!(own.release_now(&grant.lock_id, &again.requester));
            if left.fetch_sub(1, Ordering::Relaxed) > WAITERS as u64 {
                acquire_again(&own, again, left);
            }
        });
        manager.acquire(request, reply);
    }
    report("one hot key, 16 waiters", PAIRS, || {
        let manager = Arc::new(LocalLockManager::new());
        let first =
            manager.try_acquire(&lock_request("first", "hot", LockMode::Exclusive)).expect("free");
        let left = Arc::new(AtomicU64::new(PAIRS));
        for number in 0..WAITERS {
            let request = lock_request(&format!("waiter{number}"), "hot", LockMode::Exclusive);
            acquire_again(&manager, request, left.clone());
        }
        manager.release_now(&first.lock_id, &RequesterId::new("first").expect("a short name"));
    });
}

/// Repeatedly closes a cycle of `members` requesters.
fn detection(members: u32, queue: usize) {
    let mut best = Duration::MAX;
    for _ in 0..20 {
        let (mut table, mut effects) = (LockTable::new(1 << 20, 1), Vec::new());
        let requests: Vec<(LockRequest, LockRequest)> = (0..members)
            .map(|number| {
                let who = format!("requester{number}");
                let (own, next) = (format!("r{number}"), format!("r{}", (number + 1) % members));
                (
                    lock_request(&who, &own, LockMode::Exclusive),
                    lock_request(&who, &next, LockMode::Exclusive),
                )
            })
            .collect();
        for (own, _) in &requests {
            table.try_acquire(Timestamp(0), &table_request(own), &mut effects).expect("it is free");
        }
        // One of the resources has a long queue of other requesters.
        for number in 0..queue {
            let request = lock_request(&format!("bystander{number}"), "r1", LockMode::Exclusive);
            let wait = WaitId(1_000_000 + number as u64);
            table.acquire(Timestamp(0), wait, &table_request(&request), &mut effects);
        }
        let started = Instant::now();
        for (number, (_, next)) in requests.iter().enumerate() {
            let started = Instant::now();
            table.acquire(Timestamp(0), WaitId(number as u64), &table_request(next), &mut effects);
            if number + 1 == requests.len() {
                best = best.min(started.elapsed());
            }
        }
        assert!(!effects.is_empty() && started.elapsed() > best, "a cycle was found");
    }
    let (what, took) = (format!("cycle of {members}, queue of {queue}"), best.as_secs_f64() * 1e6);
    println!("{{\"locks\": \"detection, {what}\", \"microseconds\": {took:.1}}}");
}

fn main() {
    table();
    without_replies();
    with_replies();
    two_threads();
    many();
    hot_key();
    for (members, queue) in [(2, 0), (16, 0), (2, 1_000), (1_000, 0)] {
        detection(members, queue);
    }
}
