//! Tests the manager on an in-memory cluster with simulated time and faults.
//!
//! No test waits for real time, except where the holder's own clock is tested.

use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::runtime::{Builder, EnterGuard, Handle, Runtime};

use super::ReplicatedLockManager;
use crate::base::reply::Reply;
use crate::base::simulated;
use crate::cluster::ReplicatedLog;
use crate::cluster::memory::{LEASE, MemoryCluster, MemoryNode};
use crate::locks::orphan_contract;
use crate::locks::{
    Deadlock, Grant, LockError, LockId, LockListener, LockManager, LockMode, LockRequest,
    RequesterId, ResourceId,
};
use crate::protocol::replica::Command;

const PATIENCE: Duration = Duration::from_secs(60);

/// A process with a manager, and the events of its listener.
struct Process {
    node: Arc<MemoryNode>,
    manager: Arc<ReplicatedLockManager>,
    events: Receiver<String>,
}

struct EventRecorder(Mutex<std::sync::mpsc::Sender<String>>);

impl EventRecorder {
    fn record(&self, what: String) {
        let _ = self.0.lock().unwrap().send(what);
    }
}

impl LockListener for EventRecorder {
    fn lost(&self, _: &LockId, requester: &RequesterId, reason: &str) {
        self.record(format!("{requester} lost: {reason}"));
    }

    fn suspended(&self, _: &LockId, requester: &RequesterId, _: Instant) {
        self.record(format!("{requester} suspended"));
    }

    fn resumed(&self, _: &LockId, requester: &RequesterId) {
        self.record(format!("{requester} resumed"));
    }

    fn deadlock(&self, deadlock: &Deadlock) {
        self.record(format!("deadlock of {}", deadlock.victim));
    }
}

thread_local! {
    /// Runs only while a test waits in `receive`, so that no lease expires by accident.
    static PAUSED: &'static Runtime = {
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        Box::leak(Box::new(runtime.unwrap()))
    };
}

struct World {
    runtime: Handle,
    cluster: MemoryCluster,
    _inside: EnterGuard<'static>,
}

impl World {
    fn new() -> Self {
        simulated::begin(0, None);
        let runtime = PAUSED.with(|runtime| *runtime);
        let inside = runtime.enter();
        Self { runtime: runtime.handle().clone(), cluster: MemoryCluster::new(), _inside: inside }
    }

    fn process(&self, name: &str) -> Process {
        let node = self.cluster.node(name);
        let handle = self.runtime.clone();
        let manager = ReplicatedLockManager::new(Arc::clone(&node) as _, handle);
        let (sender, events) = channel();
        manager.listen(Arc::new(EventRecorder(Mutex::new(sender))));
        Process { node, manager: Arc::new(manager), events }
    }
}

fn requester(name: &str) -> RequesterId {
    RequesterId::new(name).unwrap()
}

fn lock_request(resource: &str, who: &str, timeout: Option<Duration>) -> LockRequest {
    LockRequest {
        resource: ResourceId::new(resource).unwrap(),
        mode: LockMode::Exclusive,
        requester: requester(who),
        timeout,
        lease: None,
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: None,
    }
}

impl Process {
    fn acquire(&self, request: LockRequest) -> Receiver<Result<Grant, LockError>> {
        let (sender, answer) = channel();
        self.manager.acquire(request, Reply::new(move |it| sender.send(it).unwrap()));
        answer
    }

    fn take(&self, resource: &str, who: &str) -> Result<Grant, LockError> {
        let answer = self.acquire(lock_request(resource, who, Some(Duration::ZERO)));
        receive(&answer)
    }

    fn wait(&self, resource: &str, who: &str) -> Receiver<Result<Grant, LockError>> {
        self.acquire(lock_request(resource, who, None))
    }

    fn begin_release(&self, grant: &Grant, who: &str) -> Receiver<Result<bool, LockError>> {
        let (sender, answer) = channel();
        let reply = Reply::new(move |it| sender.send(it).unwrap());
        self.manager.release(&grant.lock_id, &requester(who), reply);
        answer
    }

    fn release(&self, grant: &Grant, who: &str) -> bool {
        receive(&self.begin_release(grant, who)).unwrap()
    }

    fn keep_alive(&self) {
        self.node.propose(vec![Command::KeepAlive { lease: LEASE }], Reply::new(drop));
    }

    fn states(&self, resource: &str) -> Vec<String> {
        let (sender, answer) = channel();
        let resource = ResourceId::new(resource).unwrap();
        self.manager.status(Some(resource), Reply::new(move |it| sender.send(it).unwrap()));
        let infos = receive(&answer).unwrap();
        infos.iter().map(|info| format!("{} {:?}", info.requester, info.state())).collect()
    }
}

/// Runs the paused runtime until the response has arrived.
fn receive<T>(answer: &Receiver<T>) -> T {
    let poll = async {
        loop {
            let now = simulated::wall_clock().expect("the simulation is on");
            simulated::switch_process(now + Duration::from_millis(1), (1, 1));
            if let Ok(answer) = answer.try_recv() {
                return answer;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let bounded = async { tokio::time::timeout(PATIENCE, poll).await };
    PAUSED.with(|runtime| runtime.block_on(bounded)).expect("an answer arrives")
}

#[test]
fn a_lock_passes_from_process_to_process_with_a_higher_token() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let first = a.take("r", "one").unwrap();
    let waiting = b.wait("r", "two");
    assert_eq!(a.states("r").len(), 2);
    assert!(waiting.try_recv().is_err());
    assert!(!b.release(&first, "two"), "only its requester lets go of it");
    assert!(a.release(&first, "one"));
    let second = receive(&waiting).unwrap();
    assert!(second.fencing_token > first.fencing_token);
    assert!(!a.release(&first, "one"), "once");
}

#[test]
fn a_busy_lock_is_refused_with_its_blockers() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let _held = a.take("r", "one").unwrap();
    let refused = b.take("r", "two").unwrap_err();
    assert!(matches!(&refused, LockError::Timeout { blockers, .. } if blockers.contains("one")));
    let waiting = b.acquire(lock_request("r", "two", Some(Duration::from_millis(700))));
    world.cluster.time_passes(Duration::from_secs(1));
    let refused = receive(&waiting).unwrap_err();
    assert!(matches!(&refused, LockError::Timeout { blockers, .. } if blockers.contains("one")));
    assert_eq!(a.states("r").len(), 1);
}

#[test]
fn several_locks_are_acquired_in_one_order_and_returned_in_that_of_the_requests() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let many = |process: &Process, names: [&str; 2], who: &str| {
        let (sender, answer) = channel();
        let requests = names.map(|name| lock_request(name, who, None)).to_vec();
        process.manager.acquire_many(requests, Reply::new(move |it| sender.send(it).unwrap()));
        answer
    };
    let first = receive(&many(&a, ["z", "m"], "one")).unwrap();
    let named: Vec<_> = first.iter().map(|grant| grant.resource.to_string()).collect();
    assert_eq!(named, ["z", "m"]);
    let waiting = many(&b, ["m", "z"], "two");
    for grant in &first {
        assert!(a.release(grant, "one"));
    }
    let second = receive(&waiting).unwrap();
    let named: Vec<_> = second.iter().map(|grant| grant.resource.to_string()).collect();
    assert_eq!(named, ["m", "z"]);
}

#[test]
fn a_request_that_no_message_can_carry_is_rejected() {
    let world = World::new();
    let a = world.process("a");
    let tail = "\u{1f600}".repeat(250);
    let names = (0..70_000).map(|number| format!("{number}{tail}"));
    let requests = names.map(|name| lock_request(&name, "one", None)).collect();
    let (sender, answer) = channel();
    a.manager.acquire_many(requests, Reply::new(move |it| sender.send(it).unwrap()));
    assert!(matches!(receive(&answer), Err(LockError::Invalid { .. })));
    assert_eq!(a.states(&format!("0{tail}")).len(), 0);
}

#[test]
fn a_cancelled_wait_leaves_nothing_behind() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let held = a.take("r", "one").unwrap();
    let (sender, answer) = channel();
    let reply = Reply::new(move |it| sender.send(it).unwrap());
    let wait = b.manager.acquire(lock_request("r", "two", None), reply);
    b.manager.cancel(wait);
    assert_eq!(receive(&answer).unwrap_err(), LockError::Cancelled);
    assert_eq!(a.states("r").len(), 1);
    assert!(a.release(&held, "one"));
    assert!(a.states("r").is_empty());
}

#[test]
fn a_deadlock_of_two_processes_is_reported_only_to_its_victim() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let held = a.take("left", "old").unwrap();
    let _other = b.take("right", "young").unwrap();
    let waiting = a.wait("right", "old");
    let refused = receive(&b.wait("left", "young"));
    let Err(LockError::Deadlock(found)) = refused else { panic!("{refused:?}") };
    assert_eq!(found.victim, requester("young"));
    assert_eq!(receive(&b.events), "deadlock of young");
    assert!(a.events.try_recv().is_err());
    assert_eq!((a.manager.deadlocks().len(), b.manager.deadlocks().len()), (1, 1));
    let (sender, count) = channel();
    let reply = Reply::new(move |it| sender.send(it).unwrap());
    b.manager.release_all(&requester("young"), reply);
    assert_eq!(receive(&count).unwrap(), 1);
    assert!(receive(&waiting).is_ok());
    assert!(a.release(&held, "old"));
}

#[test]
fn a_request_with_a_lost_answer_leaves_nothing_behind() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    // The response to the cancellation is also lost.
    for lost in [1, 2, 3] {
        world.cluster.lose_answers(lost);
        let refused = a.take("r", "one").unwrap_err();
        assert!(matches!(&refused, LockError::Unavailable { .. }), "{refused:?}");
        // The lock has been or is about to be released, so the waiter gets it.
        let held = receive(&b.wait("r", "two")).unwrap();
        assert!(b.release(&held, "two"));
    }
}

#[test]
fn a_reported_grant_is_kept_if_the_response_to_its_request_is_lost() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let first = b.take("r", "two").unwrap();
    world.cluster.hold_next_answer();
    let waiting = a.wait("r", "one");
    assert!(b.release(&first, "two"));
    let held = receive(&waiting).unwrap();
    world.cluster.lose_held_answer();
    assert!(b.take("r", "two").is_err(), "two requesters hold the lock");
    assert!(a.release(&held, "one"));
}

#[test]
fn a_queued_cancellation_keeps_a_grant_that_is_about_to_be_reported() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let first = b.take("r", "two").unwrap();
    world.cluster.hold_next_answer();
    let waiting = a.acquire(LockRequest { lease: Some(LEASE), ..lock_request("r", "one", None) });
    // The request stays pending, and its cancellation is queued for a retry.
    world.cluster.cut_off("a", true);
    a.manager.release_all(&requester("one"), Reply::new(drop));
    world.cluster.send_held_answer();
    world.cluster.cut_off("a", false);
    // Hold the response to the lease renewal that confirms the grant until after that retry.
    world.cluster.hold_next_answer();
    assert!(b.release(&first, "two"));
    sleep(super::shared::PAUSE * 2);
    world.cluster.send_held_answer();
    let held = receive(&waiting).unwrap();
    assert!(a.release(&held, "one"));
}

#[test]
fn a_release_with_a_lost_answer_is_repeated_and_succeeds() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let held = a.take("r", "one").unwrap();
    world.cluster.lose_answers(1);
    assert!(a.release(&held, "one"));
    assert!(b.take("r", "two").is_ok());
}

#[test]
fn a_cut_off_holder_is_suspended_and_loses_its_locks_by_its_own_clock() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let held = a.take("r", "one").unwrap();
    let waiting = b.wait("r", "two");
    world.cluster.cut_off("a", true);
    assert_eq!(receive(&a.events), "one suspended");
    let lost = receive(&a.events);
    assert!(lost.starts_with("one lost: a majority of the cluster was unreachable"), "{lost}");
    // The cluster's clock has not advanced, so it has not noticed anything.
    assert!(waiting.try_recv().is_err());
    for _ in 0..8 {
        world.cluster.time_passes(LEASE / 4);
        b.keep_alive();
    }
    assert!(receive(&waiting).unwrap().fencing_token > held.fencing_token);
    world.cluster.cut_off("a", false);
    assert!(!a.release(&held, "one"), "it was freed by the end of the session");
}

#[test]
fn a_holder_that_reconnects_in_time_keeps_its_locks() {
    let world = World::new();
    let a = world.process("a");
    let held = a.take("r", "one").unwrap();
    assert!(!a.release(&held, "two"), "this requester does not hold it");
    world.cluster.cut_off("a", true);
    assert_eq!(receive(&a.events), "one suspended");
    world.cluster.cut_off("a", false);
    assert_eq!(receive(&a.events), "one resumed");
    assert!(a.release(&held, "one"));
}

#[test]
fn a_release_during_an_outage_is_completed_afterwards() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let held = a.take("r", "one").unwrap();
    let waiting = b.wait("r", "two");
    world.cluster.cut_off("a", true);
    let released = a.begin_release(&held, "one");
    assert!(released.try_recv().is_err());
    world.cluster.cut_off("a", false);
    assert!(receive(&released).unwrap());
    assert!(receive(&waiting).is_ok());
}

#[test]
fn the_end_of_a_session_is_reported_to_holders_and_waiters() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let _other = b.take("other", "two").unwrap();
    let _held = a.take("r", "one").unwrap();
    let waiting = a.wait("other", "one");
    // Simulate a suspended process, whose own clock has not advanced.
    world.cluster.time_passes(LEASE * 3);
    assert!(receive(&a.events).starts_with("one lost: its process"));
    assert!(matches!(receive(&waiting), Err(LockError::Unavailable { .. })));
    assert!(a.take("free", "one").is_ok(), "a session is opened anew");
}

#[test]
fn a_lease_ends_by_the_holders_clock_unless_it_is_renewed() {
    let world = World::new();
    let a = world.process("a");
    let lease = Duration::from_millis(200);
    let held =
        receive(&a.acquire(LockRequest { lease: Some(lease), ..lock_request("r", "one", None) }))
            .unwrap();
    let (sender, renewed) = channel();
    let reply = Reply::new(move |it| sender.send(it).unwrap());
    a.manager.renew(&held.lock_id, lease * 2, reply);
    assert!(receive(&renewed).unwrap());
    assert_eq!(receive(&a.events), "one lost: its lease expired");
}

#[test]
fn a_lock_that_was_reported_as_lost_cannot_be_renewed_or_released() {
    let world = World::new();
    let a = world.process("a");
    let held = a.take("r", "one").unwrap();
    // The cluster's clock is stopped, so the lock is still held.
    world.cluster.cut_off("a", true);
    while !receive(&a.events).starts_with("one lost") {}
    world.cluster.cut_off("a", false);
    let (sender, renewed) = channel();
    a.manager.renew(&held.lock_id, LEASE, Reply::new(move |it| sender.send(it).unwrap()));
    assert!(!receive(&renewed).unwrap());
    assert!(!a.release(&held, "one"));
    let b = world.process("b");
    assert!(receive(&b.acquire(lock_request("r", "two", None))).is_ok());
}

#[test]
fn a_restart_from_a_snapshot_keeps_holders_and_waiters() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let held = a.take("r", "one").unwrap();
    let waiting = b.wait("r", "two");
    world.cluster.restart();
    assert!(a.release(&held, "one"));
    assert!(receive(&waiting).is_ok());
    assert!(a.events.try_recv().is_err());
}

#[test]
fn a_downgrade_holds_the_lock_all_the_time() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let held = a.take("r", "one").unwrap();
    let shared = |process: &Process, who: &str| {
        process.acquire(LockRequest { mode: LockMode::Shared, ..lock_request("r", who, None) })
    };
    let waiting = shared(&b, "two");
    let (sender, changed) = channel();
    let reply = Reply::new(move |it| sender.send(it).unwrap());
    a.manager.downgrade(&held.lock_id, &requester("one"), LockMode::Shared, reply);
    let weaker = receive(&changed).unwrap().unwrap();
    assert!(weaker.fencing_token > held.fencing_token);
    assert!(receive(&waiting).is_ok());
    assert!(a.release(&weaker, "one"));
}

#[test]
fn managers_of_one_process_do_not_answer_each_others_waits() {
    let world = World::new();
    let a = world.process("a");
    let handle = world.runtime.clone();
    let other = ReplicatedLockManager::new(Arc::clone(&a.node) as _, handle);
    let held = a.take("r", "one").unwrap();
    let (sender, waiting) = channel();
    other.acquire(lock_request("r", "two", None), Reply::new(move |it| sender.send(it).unwrap()));
    assert!(a.release(&held, "one"));
    assert!(receive(&waiting).is_ok());
    assert!(a.take("r", "three").is_err(), "nobody gave it back");
}

#[test]
fn closing_releases_everything_and_keeps_the_session() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    let _held = a.take("r", "one").unwrap();
    let _other = b.take("other", "two").unwrap();
    let waiting = a.wait("other", "one");
    // Closing blocks until the runtime has released the locks.
    let manager = Arc::clone(&a.manager);
    PAUSED
        .with(|runtime| runtime.block_on(runtime.spawn_blocking(move || manager.close())))
        .unwrap();
    assert_eq!(receive(&waiting).unwrap_err(), LockError::Closed);
    assert!(b.take("r", "two").is_ok());
    assert_eq!(a.take("late", "one").unwrap_err(), LockError::Closed);
    // Another manager on the same node still works, because the session belongs to the node.
    let again = ReplicatedLockManager::new(Arc::clone(&a.node) as _, world.runtime.clone());
    let (sender, answer) = channel();
    again
        .acquire(lock_request("late", "one", None), Reply::new(move |it| sender.send(it).unwrap()));
    assert!(receive(&answer).is_ok());
}

#[test]
fn a_timeout_or_lease_beyond_the_range_of_the_clock_never_expires() {
    let world = World::new();
    let a = world.process("a");
    let request =
        |resource, lease| LockRequest { lease: Some(lease), ..lock_request(resource, "one", None) };
    let held = receive(&a.acquire(request("r", Duration::MAX))).unwrap();
    let (sender, renewed) = channel();
    a.manager.renew(&held.lock_id, Duration::MAX, Reply::new(move |it| sender.send(it).unwrap()));
    assert!(receive(&renewed).unwrap());
    let waiting = a.acquire(lock_request("r", "two", Some(Duration::MAX)));
    // Only the session clock reports this, so it is still running.
    receive(&a.acquire(request("short", Duration::from_millis(50)))).unwrap();
    assert_eq!(receive(&a.events), "one lost: its lease expired");
    assert!(a.release(&held, "one"));
    assert!(receive(&waiting).is_ok());
}

#[test]
fn a_release_spares_the_orphaned_locks_that_it_does_not_list() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    orphan_contract::check_listed(
        (&*a.manager, || world.cluster.kill(&a.node)),
        &*b.manager,
        receive,
    );
}

#[test]
fn an_open_coordination_keeps_its_lock_if_its_request_is_repeated() {
    let world = World::new();
    let (a, b) = (world.process("a"), world.process("b"));
    orphan_contract::check((&*a.manager, || world.cluster.kill(&a.node)), &*b.manager, || ());
}

impl Process {
    fn take_for(&self, lease: Duration) -> Grant {
        let request = LockRequest { lease: Some(lease), ..lock_request("r", "one", None) };
        receive(&self.acquire(request)).unwrap()
    }

    fn begin_renewal(&self, grant: &Grant, lease: Duration) -> Receiver<Result<bool, LockError>> {
        let (sender, renewed) = channel();
        self.manager.renew(&grant.lock_id, lease, Reply::new(move |it| sender.send(it).unwrap()));
        renewed
    }
}

fn sleep(time: Duration) {
    PAUSED.with(|runtime| runtime.block_on(async { tokio::time::sleep(time).await }));
}

#[test]
fn a_lease_that_a_renewal_has_shortened_is_reported_as_lost_when_it_expires() {
    let world = World::new();
    let a = world.process("a");
    let held = a.take_for(LEASE * 10);
    sleep(LEASE / 100);
    assert!(receive(&a.begin_renewal(&held, LEASE / 100)).unwrap());
    sleep(LEASE / 50);
    assert_eq!(a.events.try_recv().as_deref(), Ok("one lost: its lease expired"));
}

#[test]
fn a_renewal_that_is_confirmed_after_the_loss_was_reported_has_failed() {
    let world = World::new();
    let a = world.process("a");
    let held = a.take_for(LEASE / 10);
    world.cluster.hold_next_answer();
    let renewed = a.begin_renewal(&held, LEASE);
    assert_eq!(receive(&a.events), "one lost: its lease expired");
    world.cluster.send_held_answer();
    assert_eq!(receive(&renewed), Ok(false));
}

#[test]
fn a_downgrade_that_is_confirmed_after_the_loss_was_reported_leaves_no_lock() {
    let world = World::new();
    let a = world.process("a");
    let held = a.take_for(LEASE / 10);
    world.cluster.hold_next_answer();
    let (sender, changed) = channel();
    let reply = Reply::new(move |it| sender.send(it).unwrap());
    a.manager.downgrade(&held.lock_id, &requester("one"), LockMode::Shared, reply);
    assert_eq!(receive(&a.events), "one lost: its lease expired");
    world.cluster.send_held_answer();
    assert_eq!(receive(&changed), Ok(None));
    assert!(a.states("r").is_empty());
}

#[test]
fn a_repeated_release_by_another_requester_has_released_nothing() {
    let world = World::new();
    let a = world.process("a");
    let held = a.take("r", "one").unwrap();
    world.cluster.lose_answers(1);
    assert!(!a.release(&held, "two"));
}

#[test]
fn a_grant_that_arrives_after_its_session_has_expired_is_not_reported() {
    let world = World::new();
    let a = world.process("a");
    world.cluster.hold_next_answer();
    let waiting = a.wait("r", "one");
    world.cluster.cut_off("a", true);
    sleep(LEASE * 2);
    world.cluster.send_held_answer();
    assert!(matches!(receive(&waiting), Err(LockError::Unavailable { .. })));
}

#[test]
fn a_downgrade_whose_responses_are_lost_leaves_no_lock() {
    let world = World::new();
    let a = world.process("a");
    for lost in 1..4 {
        let held = a.take("r", "one").unwrap();
        world.cluster.lose_answers(lost);
        let (sender, changed) = channel();
        let reply = Reply::new(move |it| sender.send(it).unwrap());
        a.manager.downgrade(&held.lock_id, &requester("one"), LockMode::Shared, reply);
        assert!(receive(&changed).is_err());
        assert!(a.release(&held, "one"));
        sleep(LEASE / 2);
        assert!(a.states("r").is_empty());
    }
}

#[test]
fn a_repeated_release_does_not_hide_a_lost_lock() {
    let world = World::new();
    let a = world.process("a");
    let held = a.take_for(LEASE / 10);
    assert_eq!(receive(&a.events), "one lost: its lease expired");
    sleep(LEASE / 10);
    world.cluster.lose_answers(1);
    assert!(!a.release(&held, "one"));
}

#[test]
fn a_request_is_deferred_until_the_release_of_a_lost_lock_is_confirmed() {
    let world = World::new();
    let a = world.process("a");
    a.take_for(LEASE / 10);
    world.cluster.hold_next_answer();
    assert_eq!(receive(&a.events), "one lost: its lease expired");
    assert!(a.take("other", "two").is_ok(), "other requesters are not affected");
    let (sender, cancelled) = channel();
    let reply = Reply::new(move |it| sender.send(it).unwrap());
    a.manager.cancel(a.manager.acquire(lock_request("cancelled", "one", None), reply));
    assert_eq!(receive(&cancelled), Err(LockError::Cancelled));
    let deferred = a.wait("next", "one");
    assert!(a.states("next").is_empty());
    world.cluster.send_held_answer();
    assert!(receive(&deferred).is_ok());
    assert!(a.states("cancelled").is_empty());
}

#[test]
fn a_deferred_request_fails_without_a_majority() {
    let world = World::new();
    let a = world.process("a");
    a.take("r", "one").unwrap();
    world.cluster.cut_off("a", true);
    while !receive(&a.events).starts_with("one lost") {}
    assert!(matches!(receive(&a.wait("next", "one")), Err(LockError::Unavailable { .. })));
    world.cluster.cut_off("a", false);
    assert!(a.take("next", "one").is_ok());
}
