//! How waits and leases end, without leaving rows behind.

use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use unanimity::locks::LockMode::{Exclusive, Shared};
use unanimity::locks::{LockError, LockManager, LockRequest};

use super::{A_WHILE, PATIENCE, TestDatabase, answer, at_once, request, requester};

#[test]
fn locks_postgres_a_timeout_names_the_blockers() {
    let database = TestDatabase::open();
    let (one, other) = (database.manager(), database.manager());
    one.acquire(request("r", Shared, "reader")).unwrap();
    // Connect first, because the timeout includes the time that this takes.
    other.acquire(request("s", Shared, "writer")).unwrap();
    let began = Instant::now();
    let wait = Duration::from_secs(1);
    let short = LockRequest { timeout: Some(wait), ..request("r", Exclusive, "writer") };
    let refused = other.acquire(short).unwrap_err();
    assert!(began.elapsed() >= wait);
    let LockError::Timeout { waited_ms, blockers, .. } = &refused else { panic!("{refused}") };
    assert!(*waited_ms >= 100, "{waited_ms}");
    assert_eq!(blockers, "'reader' (shared)");
    // The waiter behind it proceeds.
    let short = LockRequest { timeout: Some(wait), ..request("r", Exclusive, "writer") };
    let (_, writer) = other.begin(short);
    let (_, behind) = other.begin(request("r", Shared, "behind"));
    assert!(answer(&writer).is_err());
    answer(&behind).unwrap();
}

#[test]
fn locks_postgres_a_cancelled_wait_is_answered_once_and_unblocks_later_requests() {
    let database = TestDatabase::open();
    let (one, other) = (database.manager(), database.manager());
    one.acquire(request("r", Shared, "reader")).unwrap();
    let (wait, writer) = other.wait(&database, request("r", Exclusive, "writer"));
    let (_, behind) = one.wait(&database, request("r", Shared, "behind"));
    other.manager.cancel(wait);
    assert_eq!(answer(&writer), Err(LockError::Cancelled));
    answer(&behind).unwrap();
    other.manager.cancel(wait);
    assert_eq!(writer.recv_timeout(A_WHILE), Err(RecvTimeoutError::Disconnected));
    assert_eq!(database.count("lock_wait_queue"), 0);
}

#[test]
fn locks_postgres_a_manager_that_is_dropped_answers_its_waits_and_leaves_nothing() {
    let database = TestDatabase::open();
    let one = database.manager();
    let grant = one.acquire(request("r", Exclusive, "a")).unwrap();
    for round in 0..20 {
        let other = database.manager();
        other.acquire(request("s", Exclusive, "b")).unwrap();
        let (_, wait) = other.begin(request("r", Exclusive, "b"));
        if round % 2 == 0 {
            database.wait_for("waits", "lock_wait_queue", 1);
        }
        drop(other);
        assert_eq!(answer(&wait), Err(LockError::Closed));
        database.wait_for("waits", "lock_wait_queue", 0);
        database.wait_for("locks", "distributed_locks", 1);
    }
    assert!(one.release(&grant, "a"));
    one.manager.close();
    assert_eq!(one.acquire(request("r", Exclusive, "a")), Err(LockError::Closed));
    assert_eq!(database.count("lock_sessions"), 0);
}

#[test]
fn locks_postgres_an_ended_lease_is_reported_to_its_holder_before_the_next_grant() {
    let database = TestDatabase::open();
    let (one, other) = (database.manager(), database.manager());
    let lease = Some(PATIENCE * 10);
    let grant = one.acquire(LockRequest { lease, ..request("r", Exclusive, "a") }).unwrap();
    let (_, next) = other.wait(&database, request("r", Exclusive, "b"));
    assert!(one.renew(&grant, Duration::from_millis(700)));
    let later = answer(&next).unwrap();
    assert!(later.acquired_at.since(grant.acquired_at) >= Duration::from_millis(700));
    assert!(later.fencing_token > grant.fencing_token);
    let lost = one.lost_before_this_grant();
    assert_eq!(lost.len(), 1);
    assert_eq!(lost[0].0, grant.lock_id);
    assert!(!one.renew(&grant, PATIENCE), "too late");
    assert!(!one.release(&grant, "a"));
}

#[test]
fn locks_postgres_a_lease_of_a_waiter_is_counted_from_its_grant() {
    let database = TestDatabase::open();
    let (one, other) = (database.manager(), database.manager());
    let first = one.acquire(request("r", Exclusive, "a")).unwrap();
    let lease = PATIENCE * 10;
    let leased = LockRequest { lease: Some(lease), ..request("r", Exclusive, "b") };
    let (_, wait) = other.wait(&database, leased);
    let waiting_since = one.status(Some("r"))[1].since;
    one.release(&first, "a");
    let grant = answer(&wait).unwrap();
    assert!(grant.acquired_at > waiting_since);
    assert_eq!(one.status(Some("r"))[0].expires_at, Some(grant.acquired_at + lease));
}

#[test]
fn locks_postgres_a_released_lease_is_not_reported_as_lost() {
    let database = TestDatabase::open();
    let one = database.manager();
    let lease = Some(Duration::from_secs(3));
    let grant = one.acquire(LockRequest { lease, ..request("r", Exclusive, "a") }).unwrap();
    assert!(one.release(&grant, "a"));
    let other = one.acquire(LockRequest { lease, ..request("r", Exclusive, "b") }).unwrap();
    one.wait_until_lost(PATIENCE);
    assert_eq!(one.lost().len(), 1);
    assert_eq!(one.lost()[0].0, other.lock_id);
}

mod long {
    use super::*;

    /// Cancels, times out or shuts down at every point of a wait, 1,000 times, while a holder
    /// acquires and releases the lock.
    #[test]
    fn locks_postgres_a_thousand_cancelled_waits_leave_no_row() {
        let database = TestDatabase::open();
        let holder = database.manager();
        let process = database.manager();
        let (mut granted, mut refused) = (0, 0);
        for round in 0..1_000_u32 {
            let name = format!("r{}", round % 4);
            let held = (round % 3 != 0)
                .then(|| holder.acquire(request(&name, Exclusive, "holder")).unwrap());
            let micros = u64::from(round % 20) * 150;
            let by = format!("w{round}");
            let (number, wait) = match round % 5 {
                0 | 1 => {
                    let timeout = Some(Duration::from_micros(micros));
                    process.begin(LockRequest { timeout, ..request(&name, Exclusive, &by) })
                }
                _ => process.begin(request(&name, Exclusive, &by)),
            };
            if let (3, Some(grant)) = (round % 4, &held) {
                // The grant may race with the cancellation.
                let reply = unanimity::base::reply::Reply::new(|_| {});
                holder.manager.release(&grant.lock_id, &requester("holder"), reply);
            }
            if round % 5 > 1 {
                let began = Instant::now();
                while began.elapsed() < Duration::from_micros(micros) {
                    std::hint::spin_loop();
                }
                if round % 10 == 9 {
                    process.release_all(&by);
                } else {
                    process.manager.cancel(number);
                }
            }
            match answer(&wait) {
                Ok(grant) => {
                    granted += 1;
                    process.release(&grant, &by);
                }
                Err(LockError::Timeout { .. } | LockError::Cancelled) => refused += 1,
                Err(error) => panic!("round {round}: {error}"),
            }
            if let Some(grant) = held {
                holder.release(&grant, "holder");
            }
        }
        assert!(granted > 50 && refused > 50, "{granted} granted, {refused} refused");
        database.wait_for("rows", "distributed_locks", 0);
        database.wait_for("rows", "lock_wait_queue", 0);
    }

    #[test]
    fn locks_postgres_a_lease_of_a_waiter_begins_with_its_grant() {
        let database = TestDatabase::open();
        let (one, other) = (database.manager(), database.manager());
        let first = one.acquire(request("r", Exclusive, "a")).unwrap();
        let lease = Some(Duration::from_secs(1));
        let (_, wait) =
            other.wait(&database, LockRequest { lease, ..request("r", Exclusive, "b") });
        std::thread::sleep(Duration::from_millis(1_100));
        one.release(&first, "a");
        let grant = answer(&wait).unwrap();
        assert!(one.acquire(at_once("r", Exclusive, "c")).is_err(), "it holds now");
        other.wait_until_lost(PATIENCE);
        let next = one.acquire(request("r", Exclusive, "c")).unwrap();
        // By the holder's clock, the lease may end a little earlier. Had it begun with the request,
        // it would have ended before the grant.
        assert!(next.acquired_at.since(grant.acquired_at) >= Duration::from_millis(500));
    }
}
