//! Tests the PostgreSQL lock manager against real servers. Two managers that share only the
//! database simulate two processes. Tests that need a real second process start one.
//!
//! This file has the helpers, and `rate` measures throughput.

mod bursts;
mod deadlocks;
mod deaths;
mod endings;
mod long_queues;
mod orphans;
mod rate;
mod rules;
mod suspensions;

use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use unanimity::base::reply::Reply;
use unanimity::locks::postgres::{PostgresLockManager, PostgresLockOptions};
use unanimity::locks::{
    Deadlock, Grant, LockError, LockId, LockInfo, LockListener, LockManager, LockMode, LockRequest,
    RequesterId, ResourceId, WaitForGraph, WaitId,
};
use unanimity::model::time::Timestamp;

use crate::support::postgres::PostgresCluster;

/// The timeout for anything whose duration is not under test.
const PATIENCE: Duration = Duration::from_secs(30);
/// Long enough for an immediate response to arrive.
const A_WHILE: Duration = Duration::from_millis(100);

type Answer = Receiver<Result<Grant, LockError>>;

fn runtime() -> &'static Runtime {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| Runtime::new().unwrap())
}

/// A new database on the server that the tests share.
struct TestDatabase {
    cluster: &'static PostgresCluster,
    database: String,
}

impl TestDatabase {
    fn open() -> Self {
        let cluster = PostgresCluster::shared();
        Self { cluster, database: cluster.create_database() }
    }

    fn dsn(&self) -> String {
        self.cluster.dsn(&self.database)
    }

    fn manager(&self) -> Process {
        Process::on(&self.dsn(), PostgresLockOptions::default())
    }

    fn manager_with_timeout(&self, session_timeout: Duration) -> Process {
        let options = PostgresLockOptions { session_timeout, ..PostgresLockOptions::default() };
        Process::on(&self.dsn(), options)
    }

    fn count(&self, from: &str) -> u32 {
        count(self.cluster, &self.database, from)
    }

    fn wait_for(&self, what: &str, from: &str, wanted: u32) {
        let until = Instant::now() + PATIENCE;
        loop {
            let found = self.count(from);
            if found == wanted {
                return;
            }
            assert!(Instant::now() < until, "{what}: {found} instead of {wanted}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

fn count(cluster: &PostgresCluster, database: &str, from: &str) -> u32 {
    let rows = cluster.query(database, &format!("SELECT count(*) FROM {from}"));
    rows[0][0].as_ref().unwrap().parse().unwrap()
}

/// The manager of one process, and its recorded events.
struct Process {
    manager: PostgresLockManager,
    lost: Arc<Mutex<Vec<(LockId, RequesterId, String)>>>,
    deadlocks: Arc<Mutex<Vec<Deadlock>>>,
    suspensions: Suspensions,
}

/// Suspensions (with their deadline) and resumptions of locks.
type Suspensions = Arc<Mutex<Vec<(LockId, Option<Instant>)>>>;

struct Listener(
    Arc<Mutex<Vec<(LockId, RequesterId, String)>>>,
    Arc<Mutex<Vec<Deadlock>>>,
    Suspensions,
);

impl LockListener for Listener {
    fn lost(&self, lock_id: &LockId, requester: &RequesterId, reason: &str) {
        self.0.lock().unwrap().push((lock_id.clone(), requester.clone(), reason.to_owned()));
    }

    fn suspended(&self, lock_id: &LockId, _requester: &RequesterId, until: Instant) {
        self.2.lock().unwrap().push((lock_id.clone(), Some(until)));
    }

    fn resumed(&self, lock_id: &LockId, _requester: &RequesterId) {
        self.2.lock().unwrap().push((lock_id.clone(), None));
    }

    fn deadlock(&self, deadlock: &Deadlock) {
        self.1.lock().unwrap().push(deadlock.clone());
    }
}

fn resource(name: &str) -> ResourceId {
    ResourceId::new(name).unwrap()
}

fn requester(name: &str) -> RequesterId {
    RequesterId::new(name).unwrap()
}

fn request(name: &str, mode: LockMode, by: &str) -> LockRequest {
    LockRequest {
        resource: resource(name),
        mode,
        requester: requester(by),
        timeout: Some(PATIENCE),
        lease: None,
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: None,
    }
}

fn at_once(name: &str, mode: LockMode, by: &str) -> LockRequest {
    LockRequest { timeout: Some(Duration::ZERO), ..request(name, mode, by) }
}

fn answer<T>(answer: &Receiver<T>) -> T {
    answer.recv_timeout(PATIENCE).expect("an answer comes")
}

/// Calls a method and waits for its response.
fn call<T, E>(begin: impl FnOnce(Reply<Result<T, E>>)) -> Result<T, E>
where
    T: Send + 'static,
    E: Send + 'static,
    Result<T, E>: unanimity::base::reply::Lost,
{
    let (sender, answers) = channel();
    begin(Reply::new(move |it| sender.send(it).unwrap()));
    answer(&answers)
}

impl Process {
    fn on(dsn: &str, options: PostgresLockOptions) -> Self {
        let manager = PostgresLockManager::new(dsn, options, runtime().handle().clone()).unwrap();
        let (lost, deadlocks, suspensions) = (Arc::default(), Arc::default(), Arc::default());
        let listener =
            Listener(Arc::clone(&lost), Arc::clone(&deadlocks), Arc::clone(&suspensions));
        manager.listen(Arc::new(listener));
        Self { manager, lost, deadlocks, suspensions }
    }

    fn begin(&self, request: LockRequest) -> (WaitId, Answer) {
        let (sender, answers) = channel();
        // The test may finish before the response arrives.
        let reply = Reply::new(move |it| sender.send(it).unwrap_or_default());
        (self.manager.acquire(request, reply), answers)
    }

    fn acquire(&self, request: LockRequest) -> Result<Grant, LockError> {
        answer(&self.begin(request).1)
    }

    /// Starts a wait, and returns once the request is queued.
    fn wait(&self, database: &TestDatabase, request: LockRequest) -> (WaitId, Answer) {
        let before = database.count("lock_wait_queue");
        let wait = self.begin(request);
        database.wait_for("waits", "lock_wait_queue", before + 1);
        wait
    }

    fn many(&self, requests: Vec<LockRequest>) -> Result<Vec<Grant>, LockError> {
        call(|reply| {
            self.manager.acquire_many(requests, reply);
        })
    }

    fn release(&self, grant: &Grant, by: &str) -> bool {
        call(|reply| self.manager.release(&grant.lock_id, &requester(by), reply)).unwrap()
    }

    fn release_all(&self, by: &str) -> usize {
        call(|reply| self.manager.release_all(&requester(by), reply)).unwrap()
    }

    fn renew(&self, grant: &Grant, lease: Duration) -> bool {
        call(|reply| self.manager.renew(&grant.lock_id, lease, reply)).unwrap()
    }

    fn status(&self, name: Option<&str>) -> Vec<LockInfo> {
        call(|reply| self.manager.status(name.map(resource), reply)).unwrap()
    }

    fn graph(&self) -> WaitForGraph {
        call(|reply| self.manager.wait_for_graph(reply)).unwrap()
    }

    fn lost(&self) -> Vec<(LockId, RequesterId, String)> {
        self.lost.lock().unwrap().clone()
    }

    /// The lost locks, just after another process was granted one of them. The holder is only told
    /// first if it is not paused, so the gate does not rely on the order.
    fn lost_before_this_grant(&self) -> Vec<(LockId, RequesterId, String)> {
        self.wait_until_lost(crate::support::seed::sized(PATIENCE, Duration::ZERO));
        self.lost()
    }

    fn wait_until_lost(&self, within: Duration) {
        let until = Instant::now() + within;
        while self.lost().is_empty() {
            assert!(Instant::now() < until, "the holder did not hear that it holds nothing");
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

fn now() -> Timestamp {
    let since = std::time::UNIX_EPOCH.elapsed().unwrap();
    Timestamp(i64::try_from(since.as_micros()).unwrap())
}
