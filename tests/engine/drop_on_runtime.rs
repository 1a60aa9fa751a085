//! Tests dropping lock managers and event buses on the thread that must run their shutdown.
//!
//! This happens when a program exits while a response is being delivered, so that the response's
//! task holds the last reference.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use unanimity::base::reply::Reply;
use unanimity::events::journal::JournalEventBus;
use unanimity::events::postgres::{PostgresBusOptions, PostgresEventBus};
use unanimity::events::{BusEvent, Delivery, EventBus, EventHandler, Handled, SubscribeRequest};
use unanimity::locks::LockMode::Exclusive;
use unanimity::locks::postgres::{PostgresLockManager, PostgresLockOptions};
use unanimity::locks::zookeeper::{ZooKeeperLockManager, ZooKeeperOptions};
use unanimity::locks::{LockManager, ShutdownSignal};
use unanimity::model::value::Value;

use crate::support::lock_caller::{ANSWER_MAX, call, request};
use crate::support::postgres::PostgresCluster;
use crate::support::zookeeper::ZooKeeperServer;

/// Longer than any wait in these tests, so that no lock is released by an expired session.
const SESSION: Duration = Duration::from_secs(60);

fn runtime_of_one_thread() -> Runtime {
    Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap()
}

fn check_locks_are_released(make: impl Fn(Handle) -> (Arc<dyn LockManager>, ShutdownSignal)) {
    let runtime = runtime_of_one_thread();
    let (manager, signal) = make(runtime.handle().clone());
    let held = call(|reply| _ = manager.acquire(request("r", Exclusive, "first"), reply));
    assert!(held.is_ok(), "{held:?}");
    assert!(!signal.is_complete(), "the manager still exists");
    runtime.spawn(async move { drop(manager) });
    assert!(signal.wait(ANSWER_MAX), "the shutdown completes");
    let (next, _) = make(runtime.handle().clone());
    // The request times out long before the first session would expire.
    let granted = call(|reply| _ = next.acquire(request("r", Exclusive, "next"), reply));
    assert!(granted.is_ok(), "{granted:?}");
}

#[test]
fn a_zookeeper_manager_dropped_on_its_own_thread_releases_its_locks() {
    let server = ZooKeeperServer::start();
    check_locks_are_released(|handle| {
        let options = ZooKeeperOptions::new(&server.address());
        let options = ZooKeeperOptions { session_timeout: SESSION, ..options };
        let manager = ZooKeeperLockManager::new(options, handle).unwrap();
        let signal = manager.shutdown_signal();
        (Arc::new(manager), signal)
    });
}

#[test]
fn a_postgres_manager_dropped_on_its_own_thread_releases_its_locks() {
    let cluster = PostgresCluster::shared();
    let dsn = cluster.dsn(&cluster.create_database());
    check_locks_are_released(|handle| {
        let options = PostgresLockOptions { session_timeout: SESSION, ..Default::default() };
        let manager = PostgresLockManager::new(&dsn, options, handle).unwrap();
        let signal = manager.shutdown_signal();
        (Arc::new(manager), signal)
    });
}

/// Passes each event's reply to the test instead of responding.
struct SilentHandler(Sender<Reply<Handled>>);

impl EventHandler for SilentHandler {
    fn handle(&self, _delivery: Delivery, reply: Reply<Handled>) {
        // The test may have ended.
        let _ = self.0.send(reply);
    }
}

/// The timeout of the silent handler runs on the thread that drops the bus.
fn check_thread_is_not_blocked(make: impl Fn(Handle) -> Arc<dyn EventBus>) {
    let runtime = runtime_of_one_thread();
    let bus = make(runtime.handle().clone());
    let (sender, out) = channel();
    let subscription = SubscribeRequest {
        kind: None,
        group: Some("g".to_owned()),
        handler: Arc::new(SilentHandler(sender)),
        attempts_max: 1,
        in_flight_max: 1,
        timeout: Duration::from_millis(500),
        older: None,
    };
    call(|reply| bus.subscribe(subscription, reply)).unwrap();
    let (id, kind, stream) = ("1".to_owned(), "happened".to_owned(), "s".to_owned());
    let body = Value::Map(vec![("type".into(), "happened".into())]);
    call(|reply| bus.publish(BusEvent { id, kind, stream, body }, reply)).unwrap();
    let unanswered = out.recv_timeout(ANSWER_MAX).expect("the event is delivered");
    runtime.spawn(async move { drop(bus) });
    let (sender, done) = channel();
    runtime.spawn(async move { sender.send(()) });
    done.recv_timeout(ANSWER_MAX).expect("the thread is not blocked by the shutdown");
    drop(unanswered);
}

#[test]
fn a_journal_bus_dropped_on_its_own_thread_does_not_block_it() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("j.db-bus");
    check_thread_is_not_blocked(|handle| Arc::new(JournalEventBus::open(&path, handle).unwrap()));
}

#[test]
fn a_postgres_bus_dropped_on_its_own_thread_does_not_block_it() {
    let cluster = PostgresCluster::shared();
    let dsn = cluster.dsn(&cluster.create_database());
    check_thread_is_not_blocked(|handle| {
        let options = PostgresBusOptions::default();
        Arc::new(PostgresEventBus::open(&dsn, options, handle).unwrap())
    });
}
