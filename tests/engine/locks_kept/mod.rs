//! Kept locks on real servers. This file has what holds for each: when they yield, who sees them,
//! and what a crash leaves.
//!
//! Most tests turn off the time limits, so that their counts do not depend on timers.

mod postgres;
mod zookeeper;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use unanimity::locks::LockMode::{Exclusive, IntentExclusive};
use unanimity::locks::{
    Acquired, Deadlock, Grant, LockError, LockId, LockListener, LockManager, LockReply,
    LockRequest, Owner, RequesterId, Terms,
};
use unanimity::model::ids::ClusterId;
use unanimity::protocol::kept_locks::Periods;

use crate::support::lock_caller::{Caller, Pending, eventually, immediate_request, request};

/// A lock server without locks.
trait Server {
    type Manager: LockManager;

    fn open() -> Self;

    fn caller(&self, periods: Periods) -> Caller<Self::Manager>;

    fn is_empty(&self) -> bool;

    fn is_closed(manager: &Self::Manager) -> bool;

    fn lender(&self, periods: Periods) -> Caller<Self::Manager> {
        warm(self.caller(periods))
    }
}

/// Runs the tests of this file on a server.
macro_rules! contract {
    ($server:ty) => {
        super::contract!(
            $server:
            an_idle_lock_yields_even_to_a_request_without_time,
            a_busy_lock_yields_to_another_process,
            a_request_that_arrives_after_the_turn_does_not_overtake_another_process,
            the_requests_behind_a_forwarded_one_inherit_its_place,
            other_processes_see_a_borrower_and_a_waiter_after_a_while,
            a_borrower_can_lock_its_key_again_and_its_deadlock_is_detected,
            closing_releases_idle_locks_and_leaves_borrowed_ones_to_their_borrowers
        );
    };
    ($server:ty: $($name:ident),*) => {
        $(#[test]
        fn $name() {
            super::$name::<$server>();
        })*
    };
}
use contract;

const HOUR: Duration = Duration::from_secs(3_600);
const TIMELESS: Periods = Periods { keep: HOUR, turn: HOUR, name_after: HOUR, forward_after: HOUR };

fn journal() -> ClusterId {
    ClusterId::new("journal").unwrap()
}

/// The locks of a transaction that changes one key of the store "s".
fn locks(key: &str, id: &str) -> Vec<LockRequest> {
    let lock = |resource: &str, mode| LockRequest {
        timeout: None,
        journal: Some(journal()),
        owner: Some(Owner::of_journal(&journal())),
        ..request(resource, mode, id)
    };
    vec![lock("s", IntentExclusive), lock(&format!("s/{key}"), Exclusive)]
}

fn begin(
    caller: &Caller<impl LockManager>,
    key: &str,
    id: &str,
) -> Pending<Result<Acquired, LockError>> {
    caller.begin_many(locks(key, id), Terms { may_borrow: true, ..Terms::default() })
}

/// Returns the lock of the key.
fn hold(caller: &Caller<impl LockManager>, key: &str, id: &str) -> Grant {
    begin(caller, key, id).wait().unwrap().grants.remove(1)
}

fn finish(caller: &Caller<impl LockManager>, id: &str) {
    assert_eq!(caller.release_all(id), Ok(2));
}

/// Makes the first request of a session, which never borrows.
fn warm<M: LockManager>(caller: Caller<M>) -> Caller<M> {
    hold(&caller, "first", "first");
    finish(&caller, "first");
    caller
}

/// Leaves the locks of a key idle. They are kept from their second use on.
fn reuse(caller: &Caller<impl LockManager>, key: &str) -> Grant {
    hold(caller, key, "once");
    finish(caller, "once");
    let grant = hold(caller, key, "twice");
    finish(caller, "twice");
    grant
}

fn holders(caller: &Caller<impl LockManager>, resource: &str) -> Vec<String> {
    let held = caller.status(Some(resource)).into_iter().filter(|info| info.lock_id.is_some());
    held.map(|info| info.requester.to_string()).collect()
}

/// Stands for the engine of a journal in which these transactions are open.
#[derive(Default)]
struct Engine {
    open: Vec<LockRequest>,
    is_closed: bool,
    left: Mutex<Vec<RequesterId>>,
    behind_kept: Mutex<Vec<RequesterId>>,
}

impl LockListener for Engine {
    fn lost(&self, _: &LockId, _: &RequesterId, _: &str) {}

    fn deadlock(&self, _: &Deadlock) {}

    fn journal(&self) -> Option<ClusterId> {
        Some(journal())
    }

    fn left(&self, left: &unanimity::locks::OrphanedLocks) {
        *self.left.lock().unwrap() = left.keys().cloned().collect();
    }

    fn behind_kept(&self, requester: &RequesterId) {
        self.behind_kept.lock().unwrap().push(requester.clone());
    }

    fn borrowed_locks(&self, reply: LockReply<Vec<LockRequest>>) {
        if !self.is_closed {
            reply.send(Ok(self.open.clone()));
        }
    }
}

fn an_idle_lock_yields_even_to_a_request_without_time<S: Server>() {
    let server = S::open();
    let (caller, other) = (server.lender(TIMELESS), server.caller(Periods::default()));
    let last = reuse(&caller, "k");
    let own = caller.take(immediate_request("s/k", Exclusive, "own")).unwrap();
    assert!(own.fencing_token > last.fencing_token);
    assert_eq!(caller.release_all("own"), Ok(1));

    other.take(request("connected", Exclusive, "other")).unwrap();
    let keep = Duration::from_millis(100);
    let caller = server.lender(Periods { keep, ..TIMELESS });
    let last = reuse(&caller, "k");
    let taken = other.take(immediate_request("s/k", Exclusive, "other")).unwrap();
    assert!(taken.fencing_token > last.fencing_token);
}

fn a_busy_lock_yields_to_another_process<S: Server>() {
    let server = S::open();
    // Each loan checks for waiters, and no idle lock expires while one is outstanding.
    let periods = Periods { keep: Duration::ZERO, ..TIMELESS };
    let (caller, other) = (server.lender(periods), server.caller(Periods::default()));
    let mut last = hold(&caller, "hot", "0");
    let remote = other.begin(request("s/hot", Exclusive, "remote"));
    other.wait_for_waiters("s/hot", 1);
    let (mut number, mut remote_token) = (0, None);
    while remote_token.is_none() {
        assert!(number < 1_000, "the other process is starved");
        let next = begin(&caller, "hot", &(number + 1).to_string());
        let after = begin(&caller, "hot", "cancelled");
        caller.manager.cancel(after.1);
        assert!(matches!(after.wait(), Err(LockError::Cancelled)));
        finish(&caller, &number.to_string());
        let grant = eventually("one of them gets it", || {
            if let Some(granted) = remote.now() {
                remote_token = Some(granted.unwrap().fencing_token);
                assert!(remote_token > Some(last.fencing_token));
                assert_eq!(other.release_all("remote"), Ok(1));
            }
            next.now()
        });
        (last, number) = (grant.unwrap().grants.remove(1), number + 1);
    }
    assert!(Some(last.fencing_token) > remote_token);
}

fn a_request_that_arrives_after_the_turn_does_not_overtake_another_process<S: Server>() {
    let server = S::open();
    let periods = Periods { turn: Duration::ZERO, ..TIMELESS };
    let (caller, other) = (server.lender(periods), server.caller(Periods::default()));
    reuse(&caller, "k");
    hold(&caller, "k", "holder");
    let remote = other.begin(request("s/k", Exclusive, "remote"));
    other.wait_for_waiters("s/k", 1);
    let late = begin(&caller, "k", "late");
    finish(&caller, "holder");
    remote.wait().unwrap();
    assert!(late.now().is_none());
    assert_eq!(other.release_all("remote"), Ok(1));
    late.wait().unwrap();
}

fn the_requests_behind_a_forwarded_one_inherit_its_place<S: Server>() {
    let server = S::open();
    let (caller, other) = (server.lender(TIMELESS), server.caller(Periods::default()));
    other.take(request("s/k", Exclusive, "before")).unwrap();
    let [first, second] = ["first", "second"].map(|id| begin(&caller, "k", id));
    other.wait_for_waiters("s/k", 1);
    eventually("the first has queued", || {
        other.status(Some("s/k")).iter().any(|it| it.requester.as_str() == "first").then_some(())
    });
    let remote = other.begin(request("s/k", Exclusive, "remote"));
    other.wait_for_waiters("s/k", 2);
    assert_eq!(other.release_all("before"), Ok(1));
    let first = first.wait().unwrap().grants.remove(1);
    finish(&caller, "first");
    let second = second.wait().unwrap().grants.remove(1);
    let late = begin(&caller, "k", "late");
    assert!(second.fencing_token > first.fencing_token && remote.now().is_none());
    finish(&caller, "second");
    assert!(remote.wait().unwrap().fencing_token > second.fencing_token && late.now().is_none());
    assert_eq!(other.release_all("remote"), Ok(1));
    late.wait().unwrap();
}

fn other_processes_see_a_borrower_and_a_waiter_after_a_while<S: Server>() {
    let server = S::open();
    let caller = server.lender(Periods::default());
    let other = server.caller(Periods::default());
    let grants = begin(&caller, "k", "slow").wait().unwrap().grants;
    let waiting = begin(&caller, "k", "next");
    for grant in &grants {
        let info = eventually("its borrower is shown", || {
            let infos = other.status(Some(grant.resource.as_str()));
            infos.into_iter().find(|info| info.requester.as_str() == "slow")
        });
        assert_eq!(info.lock_id.as_ref(), Some(&grant.lock_id));
        assert_eq!(info.fencing_token, Some(grant.fencing_token));
    }
    eventually("the waiter is shown", || {
        other.graph().keys().find(|it| it.as_str() == "next").cloned()
    });
    finish(&caller, "slow");
    assert!(waiting.wait().unwrap().grants[1].fencing_token > grants[1].fencing_token);
    finish(&caller, "next");
    eventually("nothing is left", || server.is_empty().then_some(()));
}

fn a_borrower_can_lock_its_key_again_and_its_deadlock_is_detected<S: Server>() {
    let server = S::open();
    let caller = server.lender(TIMELESS);
    hold(&caller, "a", "old");
    hold(&caller, "b", "young");
    caller.take(immediate_request("s/a", Exclusive, "old")).unwrap();
    let old = caller.begin(request("s/b", Exclusive, "old"));
    let young = caller.begin(request("s/a", Exclusive, "young"));
    assert!(matches!(young.wait(), Err(LockError::Deadlock(_))));
    finish(&caller, "young");
    old.wait().unwrap();
}

fn closing_releases_idle_locks_and_leaves_borrowed_ones_to_their_borrowers<S: Server>() {
    let server = S::open();
    let (caller, other) = (server.lender(TIMELESS), server.caller(Periods::default()));
    reuse(&caller, "idle");
    hold(&caller, "open", "open");
    let left = hold(&caller, "left", "left");
    caller.manager.leave_behind(&left.lock_id, &RequesterId::new("left").unwrap());
    let waiting = begin(&caller, "open", "waiting");
    caller.manager.close();
    assert!(matches!(waiting.wait(), Err(LockError::Closed)));
    eventually("it is closed", || S::is_closed(&caller.manager).then_some(()));
    assert_eq!(holders(&other, "s/idle"), [""; 0]);
    assert_eq!(holders(&other, "s/open"), ["open"]);
    assert_eq!(holders(&other, "s/left"), ["left"]);
    assert_eq!(holders(&other, "s").len(), 2);
}

/// `cut_off` separates `dying` from the server.
fn kept_locks_go_to_the_open_transactions<M: LockManager>(
    dying: &Caller<M>,
    survivor: &Caller<M>,
    cut_off: impl FnOnce(),
) {
    reuse(dying, "idle");
    let borrowed = hold(dying, "k", "open");
    hold(dying, "unrecorded", "unrecorded");
    let engine = Arc::new(Engine { open: locks("k", "open"), ..Engine::default() });
    survivor.manager.listen(Arc::new(Engine { is_closed: true, ..Engine::default() }));
    survivor.manager.listen(engine.clone());
    let next = survivor.begin(request("s/k", Exclusive, "next"));
    let protected = |it: LockRequest| LockRequest { is_protected: true, ..it };
    let adopter = locks("k", "open").into_iter().map(protected).collect();
    let adopter = survivor.begin_many(adopter, Terms::default());
    eventually("the adopter may pass", || engine.behind_kept.lock().unwrap().pop());
    assert!(holders(survivor, "s/k")[0].starts_with("unanimity.kept."));

    cut_off();
    eventually("the loans are lost", || {
        (dying.listener.lost.lock().unwrap().len() == 4).then_some(())
    });
    assert!(!dying.manager.is_held(&borrowed.lock_id));
    let adopted = adopter.wait().unwrap().grants;
    assert!(adopted[1].fencing_token > borrowed.fencing_token);
    for key in ["s/idle", "s/unrecorded"] {
        survivor.take(request(key, Exclusive, "other")).unwrap();
    }
    eventually("no kept node is left", || {
        let is_kept = |it: &String| it.starts_with("unanimity.kept.");
        (!holders(survivor, "s").iter().any(is_kept)).then_some(())
    });
    for grant in &adopted {
        assert_eq!(survivor.release(&grant.lock_id, "open"), Ok(true));
    }
    assert_eq!(holders(survivor, "s"), ["open"]);
    let open = RequesterId::new("open").unwrap();
    eventually("it is reported", || engine.left.lock().unwrap().contains(&open).then_some(()));
    assert_eq!(holders(survivor, "s/k"), ["open"]);
    assert!(next.now().is_none());
    survivor.release_all("open").unwrap();
    next.wait().unwrap();
}
