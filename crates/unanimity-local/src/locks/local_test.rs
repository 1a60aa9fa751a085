//! Tests of the local manager with threads: all pairs of modes, order, timeouts, deadlocks.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use super::*;
use crate::base::reply::Reply;
use crate::model::lock::LockMode::{Exclusive, IntentExclusive, IntentShared, Shared as Share};

/// Longer than any test takes, so that a hanging test fails.
const LONG: Duration = Duration::from_secs(30);

type Answers<T> = Receiver<Result<T, LockError>>;

fn name(text: &str) -> RequesterId {
    RequesterId::new(text).unwrap()
}

fn resource(text: &str) -> ResourceId {
    ResourceId::new(text).unwrap()
}

fn lock_request(requester: &str, on: &str, mode: LockMode) -> LockRequest {
    LockRequest {
        resource: resource(on),
        mode,
        requester: name(requester),
        timeout: Some(LONG),
        lease: None,
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: None,
    }
}

fn within(request: LockRequest, timeout_ms: u64) -> LockRequest {
    LockRequest { timeout: Some(Duration::from_millis(timeout_ms)), ..request }
}

fn acquire(manager: &LocalLockManager, request: LockRequest) -> (WaitId, Answers<Grant>) {
    let (sender, answers) = mpsc::channel();
    let wait = manager.acquire(request, Reply::new(move |answer| drop(sender.send(answer))));
    (wait, answers)
}

fn acquire_many(
    manager: &LocalLockManager,
    requests: Vec<LockRequest>,
) -> (WaitId, Answers<Vec<Grant>>) {
    let (sender, answers) = mpsc::channel();
    let wait = manager.acquire_many(requests, Reply::new(move |answer| drop(sender.send(answer))));
    (wait, answers)
}

fn granted(manager: &LocalLockManager, request: LockRequest) -> Grant {
    acquire(manager, request).1.recv_timeout(LONG).expect("an answer").expect("a grant")
}

fn infos(manager: &LocalLockManager) -> Vec<LockInfo> {
    let (sender, answers) = mpsc::channel();
    manager.status(None, Reply::new(move |answer| drop(sender.send(answer))));
    answers.recv_timeout(LONG).expect("an answer").expect("a status")
}

fn assert_nothing_is_left(manager: &LocalLockManager) {
    assert!(lock(&manager.shared.state).table.is_empty(), "{:?}", infos(manager));
    assert!(lock(&manager.shared.state).replies.is_empty());
    assert_eq!(lock(&manager.shared.state).table.deadline(), None);
}

#[test]
fn every_pair_of_modes_follows_grays_matrix() {
    for first in LockMode::ALL {
        for second in LockMode::ALL {
            let manager = LocalLockManager::new();
            let held = granted(&manager, lock_request("a", "r", first));
            let (_, answers) = acquire(&manager, lock_request("b", "r", second));
            let is_at_once = answers.try_recv().is_ok_and(|answer| answer.is_ok());
            assert_eq!(is_at_once, first.is_compatible_with(second), "{first} then {second}");
            assert!(
                manager.try_acquire(&lock_request("c", "q", second)).is_some(),
                "another resource is free"
            );
            if !is_at_once {
                assert!(manager.release_now(&held.lock_id, &name("a")));
                let grant = answers.try_recv().expect("answered in the release").expect("granted");
                assert!(grant.fencing_token > held.fencing_token);
            }
        }
    }
}

#[test]
fn a_free_lock_is_granted_before_the_call_returns_and_starts_no_thread() {
    let manager = LocalLockManager::new();
    let grant = acquire(&manager, lock_request("a", "r", Exclusive)).1.try_recv().unwrap().unwrap();
    assert_eq!(LockId::parse(grant.lock_id.as_str()).unwrap().0, resource("r"));
    assert!(lock(&manager.shared.state).timer.is_none());
    assert!(!manager.is_shared());
    assert!(!manager.release_now(&grant.lock_id, &name("b")), "another's");
    assert!(manager.release_now(&grant.lock_id, &name("a")));
    assert!(!manager.release_now(&grant.lock_id, &name("a")), "twice");
    assert_nothing_is_left(&manager);
}

#[test]
fn sixteen_waiters_are_granted_in_the_order_in_which_they_asked() {
    let manager = Arc::new(LocalLockManager::new());
    let first = granted(&manager, lock_request("first", "r", Exclusive));
    let (sender, order) = mpsc::channel();
    for number in 0..16_u32 {
        let (manager_of_reply, sender) = (Arc::downgrade(&manager), sender.clone());
        let requester = format!("q{number}");
        let request = lock_request(&requester, "r", Exclusive);
        manager.acquire(
            request,
            Reply::new(move |answer: Result<Grant, LockError>| {
                let grant = answer.expect("a grant");
                let manager = manager_of_reply.upgrade().expect("it is held by the test");
                // Use another thread, as real callers do.
                thread::spawn(move || {
                    sender.send((number, grant.fencing_token)).expect("the test listens");
                    manager.release_now(&grant.lock_id, &name(&format!("q{number}")));
                });
            }),
        );
    }
    drop(sender);
    manager.release_now(&first.lock_id, &name("first"));
    let order: Vec<(u32, u64)> = order.iter().collect();
    assert!(order.iter().map(|(number, _)| *number).eq(0..16), "{order:?}");
    assert!(order.windows(2).all(|pair| pair[0].1 < pair[1].1), "tokens grow: {order:?}");
}

#[test]
fn ten_thousand_releases_inside_replies_need_no_deep_stack() {
    let manager = Arc::new(LocalLockManager::new());
    let first = granted(&manager, lock_request("first", "r", Exclusive));
    let done = Arc::new(AtomicU64::new(0));
    for number in 0..10_000 {
        let (weak, done) = (Arc::downgrade(&manager), done.clone());
        let requester = name(&format!("q{number}"));
        let request =
            LockRequest { requester: requester.clone(), ..lock_request("x", "r", Exclusive) };
        manager.acquire(
            request,
            Reply::new(move |answer: Result<Grant, LockError>| {
                let manager = weak.upgrade().expect("it is held by the test");
                manager.release_now(&answer.expect("a grant").lock_id, &requester);
                done.fetch_add(1, Ordering::Relaxed);
            }),
        );
    }
    manager.release_now(&first.lock_id, &name("first"));
    assert_eq!(done.load(Ordering::Relaxed), 10_000);
    assert_nothing_is_left(&manager);
}

#[test]
fn a_timeout_names_the_blockers() {
    let manager = LocalLockManager::new();
    let held = granted(&manager, lock_request("a", "r", Share));
    let started = Instant::now();
    let (_, answers) = acquire(&manager, within(lock_request("b", "r", Exclusive), 30));
    let (_, behind) = acquire(&manager, lock_request("c", "r", Share));
    let error = answers.recv_timeout(LONG).expect("an answer").expect_err("a refusal");
    assert!(started.elapsed() >= Duration::from_millis(30));
    let LockError::Timeout { mode, waited_ms, blockers, .. } = &error else { panic!("{error}") };
    assert_eq!((*mode, blockers.as_str()), (Exclusive, "'a'"));
    assert!(*waited_ms >= 30);
    let behind = behind.recv_timeout(LONG).expect("an answer").expect("who was behind is granted");
    let refused =
        acquire(&manager, within(lock_request("d", "r", Exclusive), 0)).1.try_recv().unwrap();
    let message = refused.expect_err("no time to wait").to_string();
    assert_eq!(
        message,
        "timed out after 0 ms waiting for the exclusive lock on 'r'; blocked by 'a', 'c'"
    );
    manager.release_now(&held.lock_id, &name("a"));
    manager.release_now(&behind.lock_id, &name("c"));
    assert_nothing_is_left(&manager);
}

/// Records events.
struct Recorder(Mutex<Sender<String>>);

impl LockListener for Recorder {
    fn lost(&self, lock_id: &LockId, requester: &RequesterId, reason: &str) {
        let message = format!("{requester} lost {lock_id}: {reason}");
        self.0.lock().unwrap().send(message).unwrap();
    }

    fn deadlock(&self, deadlock: &Deadlock) {
        self.0.lock().unwrap().send(format!("victim {}", deadlock.victim)).unwrap();
    }
}

#[test]
fn an_ended_lease_is_reported_to_its_holder_before_the_next_grant() {
    let manager = LocalLockManager::new();
    let (sender, events) = mpsc::channel();
    manager.listen(Arc::new(Recorder(Mutex::new(sender.clone()))));
    let lease = Some(LONG * 10);
    let held = granted(&manager, LockRequest { lease, ..lock_request("a", "r", Exclusive) });

    let next = lock_request("b", "r", Exclusive);
    let reply = Reply::new(move |answer: Result<Grant, LockError>| {
        drop(sender.send(format!("granted {}", answer.is_ok())));
    });
    manager.acquire(next, reply);
    let (renewed, answers) = mpsc::channel();
    let reply = Reply::new(move |answer| drop(renewed.send(answer)));
    manager.renew(&held.lock_id, Duration::from_millis(60), reply);
    assert_eq!(answers.recv_timeout(LONG).unwrap(), Ok(true));
    let message = events.recv_timeout(LONG).expect("the loss is reported");
    let lost = format!("a lost {}: its lease expired without being renewed", held.lock_id);
    assert_eq!(
        (message, events.recv_timeout(LONG).expect("granted")),
        (lost, "granted true".to_owned())
    );
    assert!(!manager.release_now(&held.lock_id, &name("a")), "it is not held any more");
    let (renewed, answers) = mpsc::channel();
    manager.renew(&held.lock_id, LONG, Reply::new(move |answer| drop(renewed.send(answer))));
    assert_eq!(answers.recv_timeout(LONG).unwrap(), Ok(false));
}

#[test]
fn a_deadlock_is_found_by_the_request_that_closes_it_and_refuses_the_youngest() {
    let manager = LocalLockManager::new();
    let (sender, events) = mpsc::channel();
    manager.listen(Arc::new(Recorder(Mutex::new(sender))));
    let aged = |age: i64, request: LockRequest| LockRequest {
        working_since: Some(Timestamp(age)),
        ..request
    };
    granted(&manager, aged(1, lock_request("old", "r1", Exclusive)));
    let young = granted(&manager, aged(2, lock_request("young", "r2", Exclusive)));
    let (_, of_young) = acquire(&manager, aged(2, lock_request("young", "r1", Share)));
    let (_, of_old) = acquire(&manager, aged(1, lock_request("old", "r2", Share)));
    let refused = of_young.try_recv().expect("the answer came at once").expect_err("refused");
    let LockError::Deadlock(deadlock) = refused else { panic!("{refused}") };
    assert_eq!(deadlock.cycle, [name("young"), name("old")]);
    assert_eq!(deadlock.resource, resource("r1"));
    assert_eq!(manager.deadlocks(), [*deadlock]);
    assert_eq!(events.try_recv().expect("reported at once"), "victim young");
    assert!(of_old.try_recv().is_err(), "still in the way: a victim keeps what it holds");
    manager.release_now(&young.lock_id, &name("young"));
    assert!(of_old.try_recv().expect("answered in the release").is_ok());
}

#[test]
fn a_cancel_at_any_point_leaves_nothing_behind() {
    let manager = Arc::new(LocalLockManager::new());
    for round in 0..1_000_u64 {
        let held = granted(&manager, lock_request("holder", "r", Exclusive));
        let (wait, answers) = acquire(&manager, lock_request("waiter", "r", Exclusive));
        let (_, behind) = acquire(&manager, lock_request("behind", "r", Share));
        // The cancellation comes before, during and after the release.
        let other = manager.clone();
        let releases = thread::spawn(move || {
            (0..round % 50).for_each(|_| std::hint::spin_loop());
            other.release_now(&held.lock_id, &name("holder"))
        });
        (0..round % 37).for_each(|_| std::hint::spin_loop());
        manager.cancel(wait);
        match answers.recv_timeout(LONG).expect("one answer") {
            Ok(grant) => assert!(manager.release_now(&grant.lock_id, &name("waiter"))),
            Err(error) => assert_eq!(error, LockError::Cancelled),
        }
        assert!(answers.recv_timeout(LONG).is_err(), "no second answer");
        assert!(releases.join().expect("it ends"));
        let behind = behind.recv_timeout(LONG).expect("an answer").expect("a grant");
        assert!(manager.release_now(&behind.lock_id, &name("behind")));
        assert_nothing_is_left(&manager);
    }
}

#[test]
fn free_locks_are_granted_together_in_the_order_of_the_requests() {
    let manager = LocalLockManager::new();
    let requests = vec![
        lock_request("a", "z", Exclusive),
        lock_request("a", "y", IntentShared),
        lock_request("a", "z", Share),
    ];
    let grants = acquire_many(&manager, requests).1.try_recv().unwrap().unwrap();
    let shown: Vec<String> =
        grants.iter().map(|grant| format!("{} {}", grant.resource, grant.mode)).collect();
    assert_eq!(shown, ["z exclusive", "y intent_shared", "z shared"]);
    assert!(acquire_many(&manager, Vec::new()).1.try_recv().unwrap().unwrap().is_empty());
}

#[test]
fn several_busy_locks_are_acquired_in_one_order_and_granted_together() {
    let manager = LocalLockManager::new();
    let first = granted(&manager, lock_request("x", "b", Exclusive));
    let requests = ["c", "b", "a"].map(|on| lock_request("many", on, Exclusive)).to_vec();
    let (_, answers) = acquire_many(&manager, requests);
    let waiting = infos(&manager);
    let held: Vec<&str> = waiting
        .iter()
        .filter(|info| info.requester == name("many") && info.state() == "held")
        .map(|info| info.resource.as_str())
        .collect();
    assert_eq!(held, ["a"], "c comes after b");
    manager.release_now(&first.lock_id, &name("x"));
    let grants = answers.try_recv().expect("answered in the release").expect("granted");
    let order: Vec<&str> = grants.iter().map(|grant| grant.resource.as_str()).collect();
    assert_eq!(order, ["c", "b", "a"]);
}

#[test]
fn a_refused_or_cancelled_request_for_several_locks_releases_all() {
    let manager = LocalLockManager::new();
    let held = granted(&manager, lock_request("x", "b", Exclusive));
    let requests = |timeout_ms| {
        ["a", "b"].map(|on| within(lock_request("many", on, Share), timeout_ms)).to_vec()
    };
    let (_, answers) = acquire_many(&manager, requests(0));
    assert!(matches!(answers.try_recv().unwrap(), Err(LockError::Timeout { .. })));
    let (_, answers) = acquire_many(&manager, requests(20));
    assert!(matches!(answers.recv_timeout(LONG).unwrap(), Err(LockError::Timeout { .. })));
    let (wait, answers) = acquire_many(&manager, requests(60_000));
    assert!(answers.try_recv().is_err());
    manager.cancel(wait);
    assert_eq!(answers.try_recv().unwrap(), Err(LockError::Cancelled));
    assert!(answers.recv_timeout(LONG).is_err(), "no second answer");
    manager.release_now(&held.lock_id, &name("x"));
    assert_nothing_is_left(&manager);
}

#[test]
fn closing_answers_every_wait_and_releases_every_lock() {
    let manager = LocalLockManager::new();
    let held = granted(&manager, lock_request("a", "r", IntentExclusive));
    let (_, one) = acquire(&manager, lock_request("b", "r", Exclusive));
    let both = ["q", "r"].map(|on| lock_request("c", on, Share)).to_vec();
    let (_, many) = acquire_many(&manager, both);
    manager.close();
    assert_eq!(one.try_recv().unwrap(), Err(LockError::Closed));
    assert_eq!(many.try_recv().unwrap(), Err(LockError::Closed));
    let late = acquire(&manager, lock_request("d", "r", Share)).1;
    assert_eq!(late.try_recv().unwrap(), Err(LockError::Closed));
    assert!(manager.try_acquire(&lock_request("d", "r", Share)).is_none());
    assert!(!manager.release_now(&held.lock_id, &name("a")));
    assert_nothing_is_left(&manager);
    assert!(lock(&manager.shared.state).timer.is_none(), "its thread has stopped");
}

#[test]
fn tokens_grow_from_one_manager_to_the_next() {
    let mut last = 0;
    for _ in 0..3 {
        let token = granted(&LocalLockManager::new(), lock_request("a", "r", Share)).fencing_token;
        assert!(token > last);
        last = token;
    }
}

#[test]
fn release_all_frees_every_lock_of_a_requester() {
    let manager = LocalLockManager::new();
    granted(&manager, lock_request("a", "r", Share));
    granted(&manager, lock_request("a", "q", Exclusive));
    granted(&manager, lock_request("b", "r", Share));
    let (_, own) = acquire(&manager, lock_request("a", "r", Exclusive));
    let (_, other) = acquire(&manager, lock_request("c", "q", Exclusive));
    let (sender, answers) = mpsc::channel();
    manager.release_all(&name("a"), Reply::new(move |answer| drop(sender.send(answer))));
    assert_eq!(answers.try_recv().unwrap(), Ok(2));
    assert_eq!(own.try_recv().unwrap(), Err(LockError::Cancelled));
    assert!(other.try_recv().unwrap().is_ok());
    assert!(infos(&manager).iter().all(|info| info.requester != name("a")));
}

#[test]
fn a_wait_is_refused_if_no_timer_thread_can_be_started() {
    let manager = LocalLockManager::new();
    let held = granted(&manager, lock_request("a", "r", Exclusive));
    manager.shared.has_no_threads.store(true, Ordering::SeqCst);
    let refused =
        acquire(&manager, lock_request("b", "r", Exclusive)).1.recv_timeout(LONG).unwrap();
    assert!(matches!(refused, Err(LockError::Unavailable { .. })), "{refused:?}");
    assert_eq!(infos(&manager).len(), 1, "nothing of it is left");
    manager.shared.has_no_threads.store(false, Ordering::SeqCst);
    let (_, waiting) = acquire(&manager, lock_request("b", "r", Exclusive));
    assert!(manager.release_now(&held.lock_id, &name("a")));
    waiting.recv_timeout(LONG).unwrap().unwrap();
}
