//! Kept locks on a real ZooKeeper server: what they cost, when they yield, and what a crash leaves.
//!
//! Most tests turn off the time limits, so that their counts do not depend on timers.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use unanimity::locks::LockMode::{Exclusive, IntentExclusive};
use unanimity::locks::zookeeper::ZooKeeperOptions;
use unanimity::locks::{
    Acquired, Deadlock, Grant, LockError, LockId, LockListener, LockManager, LockReply,
    LockRequest, Owner, RequesterId, Terms,
};
use unanimity::model::ids::ClusterId;
use unanimity::protocol::kept_locks::Periods;
use zookeeper_client::{Client, Stat};

use crate::locks_zookeeper::{ROOT, nodes};
use crate::support::keeper_proxy::{CHECK, CREATE, DELETE, KeeperProxy};
use crate::support::lock_caller::{Caller, Pending, eventually, immediate_request, request};
use crate::support::zookeeper::ZooKeeperServer;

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

fn begin(caller: &Caller, key: &str, id: &str) -> Pending<Result<Acquired, LockError>> {
    caller.begin_many(locks(key, id), Terms { may_borrow: true, ..Terms::default() })
}

/// Returns the lock of the key.
fn hold(caller: &Caller, key: &str, id: &str) -> Grant {
    begin(caller, key, id).wait().unwrap().grants.remove(1)
}

fn finish(caller: &Caller, id: &str) {
    assert_eq!(caller.release_all(id), Ok(2));
}

/// A manager that has had the first request of its session, which never borrows.
fn lender_with(options: ZooKeeperOptions) -> Caller {
    let caller = Caller::new(options);
    hold(&caller, "first", "first");
    finish(&caller, "first");
    caller
}

fn lender(address: &str, periods: Periods) -> Caller {
    lender_with(ZooKeeperOptions { periods, ..ZooKeeperOptions::new(address) })
}

/// Leaves the locks of a key idle. They are kept from their second use on.
fn reuse(caller: &Caller, key: &str) -> Grant {
    hold(caller, key, "once");
    finish(caller, "once");
    let grant = hold(caller, key, "twice");
    finish(caller, "twice");
    grant
}

fn stats(address: &str, paths: &[String]) -> Vec<Stat> {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let (client, mut stats) = (Client::connect(address).await.unwrap(), Vec::new());
        for path in paths {
            stats.push(client.check_stat(path).await.unwrap().unwrap());
        }
        stats
    })
}

fn holders(caller: &Caller, resource: &str) -> Vec<String> {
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

    fn left(&self, left: &[RequesterId]) {
        *self.left.lock().unwrap() = left.to_vec();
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

#[test]
fn new_keys_have_one_node_each_and_share_a_write_and_an_intent_lock() {
    let server = ZooKeeperServer::start();
    let proxy = KeeperProxy::before(server.port);
    let caller = lender(&proxy.address(), TIMELESS);
    hold(&caller, "open", "open");
    proxy.hold_replies(true);
    let waits: Vec<_> =
        (0..40).map(|it| begin(&caller, &it.to_string(), &it.to_string())).collect();
    proxy.hold_replies(false);
    let path = |wait: &Pending<Result<Acquired, LockError>>| {
        wait.wait().unwrap().grants.remove(1).zk_path.unwrap()
    };
    let paths: Vec<String> = waits.iter().map(path).collect();
    let writes: BTreeSet<i64> =
        stats(&server.address(), &paths).iter().map(|it| it.czxid).collect();
    // The first write has those that were there in time, and the second has all others.
    assert!(writes.len() <= 2, "{writes:?}");
    assert_eq!(nodes(&server.address(), ROOT).len(), 1 + 1 + 40);
    (0..40).for_each(|it| finish(&caller, &it.to_string()));
    eventually("used once, they go", || (nodes(&server.address(), ROOT).len() == 2).then_some(()));
}

#[test]
fn a_hot_key_is_handed_on_in_order_without_a_node_and_with_one_write_for_each_token() {
    let server = ZooKeeperServer::start();
    let (caller, other) = (lender(&server.address(), TIMELESS), Caller::at(&server.address()));
    let (mut last, began) = (reuse(&caller, "hot"), Instant::now());
    let containers = ["s", "s%2Fhot"].map(|name| format!("{ROOT}/{name}"));
    let before = stats(&server.address(), &containers);
    let waits: Vec<_> = (0..200).map(|it| begin(&caller, "hot", &it.to_string())).collect();
    for (number, wait) in waits.iter().enumerate() {
        let grant = wait.wait().unwrap().grants.remove(1);
        assert!(grant.fencing_token > last.fencing_token && caller.manager.is_held(&grant.lock_id));
        assert!(waits[number + 1..].iter().all(|later| later.now().is_none()));
        finish(&caller, &number.to_string());
        last = grant;
    }
    assert_eq!(stats(&server.address(), &containers), before);
    assert_eq!(holders(&caller, "s/hot"), [""; 0]);
    let next = other.take(request("s/hot", Exclusive, "next")).unwrap();
    assert!(next.fencing_token > last.fencing_token);
    // The rest is for unused tokens, the sessions of this test, and heartbeats.
    let writes = next.fencing_token - before[1].pzxid.cast_unsigned();
    assert!(writes <= 200 + 70 + 2 * began.elapsed().as_secs(), "{writes}");
}

#[test]
fn an_idle_lock_yields_even_to_a_request_without_time() {
    let server = ZooKeeperServer::start();
    let (caller, other) = (lender(&server.address(), TIMELESS), Caller::at(&server.address()));
    let last = reuse(&caller, "k");
    let own = caller.take(immediate_request("s/k", Exclusive, "own")).unwrap();
    assert!(own.fencing_token > last.fencing_token);
    assert_eq!(caller.release_all("own"), Ok(1));

    other.take(request("connected", Exclusive, "other")).unwrap();
    let keep = Duration::from_millis(100);
    let caller = lender(&server.address(), Periods { keep, ..TIMELESS });
    let last = reuse(&caller, "k");
    let taken = other.take(immediate_request("s/k", Exclusive, "other")).unwrap();
    assert!(taken.fencing_token > last.fencing_token);
}

#[test]
fn a_busy_lock_yields_to_another_process() {
    let server = ZooKeeperServer::start();
    // Each loan checks for waiters, and no idle lock expires while one is outstanding.
    let periods = Periods { keep: Duration::ZERO, ..TIMELESS };
    let (caller, other) = (lender(&server.address(), periods), Caller::at(&server.address()));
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

#[test]
fn a_request_that_arrives_after_the_turn_does_not_overtake_another_process() {
    let server = ZooKeeperServer::start();
    let periods = Periods { turn: Duration::ZERO, ..TIMELESS };
    let (caller, other) = (lender(&server.address(), periods), Caller::at(&server.address()));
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

#[test]
fn the_requests_behind_a_forwarded_one_inherit_its_place() {
    let server = ZooKeeperServer::start();
    let (caller, other) = (lender(&server.address(), TIMELESS), Caller::at(&server.address()));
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

#[test]
fn other_processes_see_a_borrower_and_a_waiter_after_a_while() {
    let server = ZooKeeperServer::start();
    let caller = lender(&server.address(), Periods::default());
    let other = Caller::at(&server.address());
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
    eventually("nothing is left", || nodes(&server.address(), ROOT).is_empty().then_some(()));
}

#[test]
fn a_borrower_can_lock_its_key_again_and_its_deadlock_is_detected() {
    let server = ZooKeeperServer::start();
    let caller = lender(&server.address(), TIMELESS);
    hold(&caller, "a", "old");
    hold(&caller, "b", "young");
    caller.take(immediate_request("s/a", Exclusive, "old")).unwrap();
    let old = caller.begin(request("s/b", Exclusive, "old"));
    let young = caller.begin(request("s/a", Exclusive, "young"));
    assert!(matches!(young.wait(), Err(LockError::Deadlock(_))));
    finish(&caller, "young");
    old.wait().unwrap();
}

#[test]
fn closing_releases_idle_locks_and_leaves_borrowed_ones_to_their_borrowers() {
    let server = ZooKeeperServer::start();
    let (caller, other) = (lender(&server.address(), TIMELESS), Caller::at(&server.address()));
    reuse(&caller, "idle");
    hold(&caller, "open", "open");
    let left = hold(&caller, "left", "left");
    caller.manager.leave_behind(&left.lock_id, &RequesterId::new("left").unwrap());
    let waiting = begin(&caller, "open", "waiting");
    caller.manager.close();
    assert!(matches!(waiting.wait(), Err(LockError::Closed)));
    eventually("it is closed", || caller.manager.shutdown_signal().is_complete().then_some(()));
    assert_eq!(holders(&other, "s/idle"), [""; 0]);
    assert_eq!(holders(&other, "s/open"), ["open"]);
    assert_eq!(holders(&other, "s/left"), ["left"]);
    assert_eq!(holders(&other, "s").len(), 2);
}

#[test]
fn the_kept_locks_of_an_ended_session_go_to_the_open_transactions() {
    let server = ZooKeeperServer::start();
    let proxy = KeeperProxy::before(server.port);
    let session_timeout = Duration::from_secs(4);
    let options = ZooKeeperOptions::new(&proxy.address());
    let dying = lender_with(ZooKeeperOptions { session_timeout, periods: TIMELESS, ..options });
    reuse(&dying, "idle");
    let borrowed = hold(&dying, "k", "open");
    hold(&dying, "unrecorded", "unrecorded");
    let survivor = Caller::at(&server.address());
    let engine = Arc::new(Engine { open: locks("k", "open"), ..Engine::default() });
    survivor.manager.listen(Arc::new(Engine { is_closed: true, ..Engine::default() }));
    survivor.manager.listen(engine.clone());
    let next = survivor.begin(request("s/k", Exclusive, "next"));
    let protected = |it: LockRequest| LockRequest { is_protected: true, ..it };
    let adopter = locks("k", "open").into_iter().map(protected).collect();
    let adopter = survivor.begin_many(adopter, Terms::default());
    eventually("the adopter may pass", || engine.behind_kept.lock().unwrap().pop());
    assert!(holders(&survivor, "s/k")[0].starts_with("unanimity.kept."));

    proxy.refuse(true);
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
        (!holders(&survivor, "s").iter().any(is_kept)).then_some(())
    });
    for grant in &adopted {
        assert_eq!(survivor.release(&grant.lock_id, "open"), Ok(true));
    }
    assert_eq!(holders(&survivor, "s"), ["open"]);
    let open = RequesterId::new("open").unwrap();
    eventually("it is reported", || engine.left.lock().unwrap().contains(&open).then_some(()));
    assert_eq!(holders(&survivor, "s/k"), ["open"]);
    assert!(next.now().is_none());
    survivor.release_all("open").unwrap();
    next.wait().unwrap();
}

#[test]
fn a_lost_response_neither_doubles_a_node_nor_leaves_one() {
    let server = ZooKeeperServer::start();
    let proxy = KeeperProxy::before(server.port);
    let (caller, other) = (lender(&proxy.address(), TIMELESS), Caller::at(&server.address()));
    // A write that takes a lock begins with a check, and one that names a loan with a creation.
    for (round, operation) in (1..).zip([CHECK, CREATE, DELETE]) {
        let id = format!("t{round}");
        eventually("the session is usable", || {
            let path = hold(&caller, "k", &id).zk_path.unwrap();
            let is_borrowed = path.rsplit('-').nth(1).unwrap().contains('s');
            finish(&caller, &id);
            caller.status(None);
            is_borrowed.then_some(())
        });
        proxy.lose_reply_of(if operation == CHECK { CHECK } else { 0 });
        let grant = hold(&caller, "k", &id);
        if operation != CHECK {
            proxy.lose_reply_of(operation);
        }
        if operation != DELETE {
            caller.status(None);
            assert_eq!(holders(&other, "s/k"), [id.as_str()]);
            assert!(caller.manager.is_held(&grant.lock_id));
        }
        finish(&caller, &id);
        eventually("nothing is left", || caller.status(None).is_empty().then_some(()));
        assert_eq!(proxy.lost(), round);
    }
    assert!(caller.listener.lost.lock().unwrap().is_empty());
}
