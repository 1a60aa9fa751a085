//! Kept locks on a real ZooKeeper server: what they cost, and what a lost response leaves.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use unanimity::locks::LockMode::Exclusive;
use unanimity::locks::zookeeper::{ZooKeeperLockManager, ZooKeeperOptions};
use unanimity::locks::{Acquired, LockError, LockManager};
use unanimity::protocol::kept_locks::Periods;
use zookeeper_client::{Client, Stat};

use super::{
    Server, TIMELESS, begin, finish, hold, holders, kept_locks_go_to_the_open_transactions, reuse,
    warm,
};
use crate::locks_zookeeper::{ROOT, nodes};
use crate::support::keeper_proxy::{CHECK, CREATE, DELETE, KeeperProxy};
use crate::support::lock_caller::{Caller, Pending, eventually, request};
use crate::support::zookeeper::ZooKeeperServer;

impl Server for ZooKeeperServer {
    type Manager = ZooKeeperLockManager;

    fn open() -> Self {
        Self::start()
    }

    fn caller(&self, periods: Periods) -> Caller {
        Caller::new(ZooKeeperOptions { periods, ..ZooKeeperOptions::new(&self.address()) })
    }

    fn is_empty(&self) -> bool {
        nodes(&self.address(), ROOT).is_empty()
    }

    fn is_closed(manager: &Self::Manager) -> bool {
        manager.shutdown_signal().is_complete()
    }
}

super::contract!(ZooKeeperServer);

fn lender(address: &str, periods: Periods) -> Caller {
    warm(Caller::new(ZooKeeperOptions { periods, ..ZooKeeperOptions::new(address) }))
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
fn the_kept_locks_of_an_ended_session_go_to_the_open_transactions() {
    let server = ZooKeeperServer::start();
    let proxy = KeeperProxy::before(server.port);
    let session_timeout = Duration::from_secs(4);
    let options = ZooKeeperOptions::new(&proxy.address());
    let dying =
        warm(Caller::new(ZooKeeperOptions { session_timeout, periods: TIMELESS, ..options }));
    let survivor = Caller::at(&server.address());
    kept_locks_go_to_the_open_transactions(&dying, &survivor, || proxy.refuse(true));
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
