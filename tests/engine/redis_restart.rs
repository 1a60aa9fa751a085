//! Tests the Redis participant when its server is killed, restarted, partitioned, demoted or
//! replaced.
//!
//! The basic duties are tested in `crates/unanimity-redis/src/participants/redis/store_test.rs`.
//! Each test starts its own real servers. Invariant: regardless of failures, a transaction that has
//! voted ends according to the decision, and data lost with the server is reported.

use std::time::{Duration, Instant};

use unanimity::model::outcome::{Acknowledgement, Vote};
use unanimity::participants::ParticipantError;

use crate::support::fenced::{Kind, PATIENCE, Store, answer, delivery};
use crate::support::proxy::Proxy;
use crate::support::redis::RedisServer;

const SHORT: Duration = Duration::from_secs(2);

fn open(url: &str) -> Store {
    Store::open(Kind::Redis, url, "journal")
}

fn prepare(store: &Store, id: &str, key: &str) -> Vote {
    store.prepare(id, store.put(key, 1), &[])
}

fn commit(store: &Store, id: &str) -> Acknowledgement {
    answer(|reply| store.participant().commit(delivery(id), reply))
}

fn listed(store: &Store) -> Result<Vec<String>, ParticipantError> {
    let ids = answer(|reply| store.participant().list_prepared(reply))?;
    let mut ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
    ids.sort();
    Ok(ids)
}

/// Retries until it gets the expected response, as the engine does, since a server may be changing
/// its role.
fn until<T: PartialEq + std::fmt::Debug>(expected: &T, call: impl Fn() -> T) {
    let began = Instant::now();
    loop {
        let answer = call();
        if answer == *expected {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "{answer:?} is no {expected:?}");
    }
}

/// Waits until the replica has caught up with the primary.
fn copied(primary: &RedisServer, replica: &RedisServer) {
    let number = |server: &RedisServer, line: usize| -> i64 {
        server.ask(&["ROLE"]).lines().nth(line).and_then(|word| word.parse().ok()).unwrap_or(-1)
    };
    let all = number(primary, 1);
    until(&true, || number(replica, 4) >= all);
}

#[test]
fn what_was_promised_outlives_a_server_that_is_killed() {
    let mut server = RedisServer::start(&[]);
    let store = open(&server.url(0));
    for id in ["first", "second", "third"] {
        assert_eq!(prepare(&store, id, id), Vote::Commit);
    }
    store.commit("first");
    server.kill();
    server.resume();
    assert_eq!(listed(&store).unwrap(), ["second", "third"]);
    assert_eq!(commit(&store, "first"), Acknowledgement::Done, "its marker is there");
    assert!(matches!(prepare(&store, "late", "second"), Vote::Abort { .. }), "the key is held");
    store.commit("second");
    store.abort("third");
    let gotten = ["first", "second", "third"].map(|key| store.get(key));
    assert_eq!(gotten, [Some("1".to_owned()), Some("1".to_owned()), None]);
}

#[test]
fn while_the_server_is_down_nothing_is_taken_for_done() {
    let mut server = RedisServer::start(&[]);
    let store = open(&server.url(0));
    assert_eq!(prepare(&store, "held", "a"), Vote::Commit);
    server.kill();
    // A broken connection makes one result unknown. After that, the store knows that nothing was
    // sent.
    let vote = prepare(&store, "t", "b");
    assert!(matches!(vote, Vote::Unknown { .. } | Vote::Unreachable { .. }), "{vote:?}");
    let Vote::Unreachable { reason } = prepare(&store, "u", "c") else {
        panic!("nothing was sent")
    };
    assert!(reason.contains("127.0.0.1"), "{reason}");
    assert!(matches!(commit(&store, "held"), Acknowledgement::Unknown { .. }));
    assert!(matches!(store.abort("t"), Acknowledgement::Unknown { .. }));
    assert!(listed(&store).unwrap_err().message.contains("bank"));
    server.resume();
    store.commit("held");
    assert_eq!(store.abort("t"), Acknowledgement::Done);
    assert_eq!(prepare(&store, "v", "b"), Vote::Commit);
}

#[test]
fn a_server_that_lost_everything_is_found_out() {
    let mut server = RedisServer::start(&["--appendonly", "no"]);
    let store = open(&server.url(0));
    assert_eq!(prepare(&store, "t", "a"), Vote::Commit);
    server.kill();
    server.resume();
    until(&Ok(vec![]), || listed(&store));
    assert_eq!(commit(&store, "t"), Acknowledgement::NeverPrepared);
}

#[test]
fn a_vote_that_was_cut_off_is_unknown_and_its_abort_holds() {
    let server = RedisServer::start(&[]);
    let port = server.address()[1].parse().unwrap();
    let proxy = Proxy::before(port);
    let store = open(&format!("redis://127.0.0.1:{}/0", proxy.port));
    // The server pauses, so the command waits in its input buffer.
    assert_eq!(server.ask(&["CLIENT", "PAUSE", "600000", "WRITE"]), "OK");
    let vote = store.prepare_within(SHORT, "t", store.put("a", 1), &[]);
    assert!(matches!(vote, Vote::Unknown { .. }), "{vote:?}");
    proxy.cut();
    assert_eq!(server.ask(&["CLIENT", "UNPAUSE"]), "OK");
    assert_eq!(store.abort("t"), Acknowledgement::Done);
    // The proxy keeps its server connection open, so the server executed the late prepare.
    until(&Ok(vec![]), || listed(&store));
    assert_eq!(prepare(&store, "u", "a"), Vote::Commit);
    proxy.cut();
    store.commit("u");
    assert_eq!(store.get("a").as_deref(), Some("1"));
}

#[test]
fn a_replica_is_refused_until_it_is_promoted_and_then_has_what_was_prepared() {
    let primary = RedisServer::start(&[]);
    let [host, port] = primary.address();
    let replica = RedisServer::start(&["--replicaof", &host, &port]);
    let store = open(&primary.url(0));
    assert_eq!(prepare(&store, "t", "a"), Vote::Commit);
    copied(&primary, &replica);
    let refused = std::panic::catch_unwind(|| open(&replica.url(0)));
    assert!(refused.is_err(), "a replica was let in");
    assert_eq!(replica.ask(&["REPLICAOF", "NO", "ONE"]), "OK");
    let next = open(&replica.url(0));
    assert_eq!(listed(&next).unwrap(), ["t"]);
    next.commit("t");
    assert_eq!(next.get("a").as_deref(), Some("1"));
}

#[test]
fn a_primary_that_is_demoted_under_us_takes_nothing_until_it_is_one_again() {
    let server = RedisServer::start(&[]);
    let store = open(&server.url(0));
    assert_eq!(prepare(&store, "held", "a"), Vote::Commit);
    // Its new primary does not exist, so it keeps its data.
    let port = crate::support::port::reserve().to_string();
    assert_eq!(server.ask(&["REPLICAOF", "127.0.0.1", &port]), "OK");
    let Vote::Abort { reason } = prepare(&store, "t", "b") else { panic!("it is a replica") };
    assert!(reason.contains("READONLY") || reason.contains("replica"), "{reason}");
    assert!(matches!(commit(&store, "held"), Acknowledgement::Unknown { .. }));
    assert_eq!(server.ask(&["REPLICAOF", "NO", "ONE"]), "OK");
    until(&Acknowledgement::Done, || commit(&store, "held"));
    assert_eq!(prepare(&store, "t", "b"), Vote::Commit);
}

#[test]
fn a_failover_is_found_by_sentinels_and_nothing_is_written_to_the_old_primary() {
    let old = RedisServer::start(&[]);
    let [host, port] = old.address();
    let new = RedisServer::start(&["--replicaof", &host, &port]);
    // Sentinel looks for replicas when it starts, and then every ten seconds. With a shorter
    // period, it would consider the replica stale on a busy machine, and abort the failover.
    copied(&old, &new);
    let sentinel = old.start_sentinel();
    let [host, port] = sentinel.address();
    let url = format!("redis+sentinel://{host}:{port}/orders/3");
    let unknown = std::panic::catch_unwind(|| open(&url.replace("orders", "other")));
    assert!(unknown.is_err(), "no Sentinel knows that service");
    let store = open(&url);
    for id in ["held", "done"] {
        assert_eq!(prepare(&store, id, id), Vote::Commit);
    }
    store.commit("done");
    copied(&old, &new);
    until(&"OK".to_owned(), || sentinel.ask(&["SENTINEL", "FAILOVER", "orders"]));
    until(&"master".to_owned(), || new.ask(&["ROLE"]).lines().next().unwrap_or("").to_owned());
    until(&port_of(&new), || {
        sentinel.ask(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "orders"]).replace('\n', ":")
    });
    // Sentinel would do this a few seconds later. Until then, the old primary accepts writes.
    let [host, port] = new.address();
    assert_eq!(old.ask(&["REPLICAOF", &host, &port]), "OK");
    until(&Acknowledgement::Done, || commit(&store, "held"));
    until(&Vote::Commit, || prepare(&store, "next", "next"));
    store.commit("next");
    for key in ["done", "held", "next"] {
        assert_eq!(new.ask_in(3, &["GET", key]), "1", "{key}");
    }
}

fn port_of(server: &RedisServer) -> String {
    server.address().join(":")
}
