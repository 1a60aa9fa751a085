//! Tests the locks that an ended session leaves to a coordination.

use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use unanimity::locks::LockMode::Exclusive;
use unanimity::locks::postgres::PostgresLockOptions;
use unanimity::locks::{Deadlock, LockId, LockListener, LockManager, LockRequest, RequesterId};
use unanimity::model::ids::ClusterId;

use super::{PATIENCE, Process, TestDatabase, answer, request, requester};
use crate::support::orphan_contract;

fn journal() -> ClusterId {
    ClusterId::new("journal").unwrap()
}

/// Stands for an engine that receives notifications and does not act on them.
struct Engine(Sender<Vec<RequesterId>>);

impl LockListener for Engine {
    fn lost(&self, _lock_id: &LockId, _requester: &RequesterId, _reason: &str) {}

    fn deadlock(&self, _deadlock: &Deadlock) {}

    fn journal(&self) -> Option<ClusterId> {
        Some(journal())
    }

    fn left(&self, left: &unanimity::locks::OrphanedLocks) {
        // The test may have finished.
        self.0.send(left.keys().cloned().collect()).unwrap_or_default();
    }
}

fn leave_orphan(database: &TestDatabase) {
    let dead = database.manager();
    let orphan = LockRequest { journal: Some(journal()), ..request("r", Exclusive, "dead") };
    dead.acquire(orphan).unwrap();
    // Its session ends as if its heartbeats had stopped.
    database.cluster.run(&database.database, "DELETE FROM lock_sessions");
    drop(dead);
}

#[test]
fn locks_postgres_an_otherwise_idle_manager_reports_orphaned_locks_until_they_are_released() {
    let database = TestDatabase::open();
    leave_orphan(&database);

    let options = PostgresLockOptions {
        session_timeout: PATIENCE * 20,
        detection_interval: Duration::from_millis(250),
        ..PostgresLockOptions::default()
    };
    let survivor = Process::on(&database.dsn(), options);
    let (sender, notifications) = channel();
    survivor.manager.listen(Arc::new(Engine(sender)));
    survivor.status(None);

    for _ in 0..18 {
        assert_eq!(answer(&notifications), [requester("dead")]);
    }
    survivor.manager.release_orphaned(
        &requester("dead"),
        unanimity::locks::Owner::Journal(1),
        None,
    );
    database.wait_for("orphaned locks", "distributed_locks", 0);
    drop(survivor);
    database.wait_for("sessions", "lock_sessions WHERE session_id <> 0", 0);
}

#[test]
fn locks_postgres_a_manager_without_a_session_finds_orphaned_locks_for_a_recovery() {
    let database = TestDatabase::open();
    leave_orphan(&database);
    let survivor = database.manager();
    let (sender, notifications) = channel();
    survivor.manager.listen(Arc::new(Engine(sender)));

    survivor.manager.find_orphaned();
    assert_eq!(answer(&notifications), [requester("dead")]);
}

#[test]
fn locks_postgres_an_open_coordination_keeps_its_lock_if_its_request_is_repeated() {
    let database = TestDatabase::open();
    let survivor = database.manager();
    // The close races with the first reconciliation of the session.
    for _ in 0..10 {
        let dying = database.manager();
        let close = || dying.manager.close();
        orphan_contract::check((&dying.manager, close), &survivor.manager, || ());
        let release =
            |reply| survivor.manager.release_all(&RequesterId::new("next").unwrap(), reply);
        orphan_contract::call(release);
    }
}

#[test]
fn locks_postgres_a_release_spares_the_orphaned_locks_that_it_does_not_list() {
    let database = TestDatabase::open();
    let (dying, survivor) = (database.manager(), database.manager());
    orphan_contract::check_listed(
        (&dying.manager, || dying.manager.close()),
        &survivor.manager,
        orphan_contract::receive,
    );
}
