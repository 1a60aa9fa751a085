//! Holders are notified of an unresponsive server before they lose their locks.
//!
//! Every stopped process is resumed when its test ends.

use std::process::Command;
use std::time::{Duration, Instant};

use unanimity::locks::LockId;
use unanimity::locks::LockMode::Exclusive;
use unanimity::locks::postgres::PostgresLockOptions;

use super::{PATIENCE, Process, TestDatabase, request};
use crate::support::postgres::OBSERVER;
use crate::support::proxy::Proxy;

impl Process {
    /// Waits for `count` suspensions and resumptions.
    fn suspensions(&self, count: usize) -> Vec<(LockId, Option<Instant>)> {
        let until = Instant::now() + PATIENCE;
        loop {
            let reported = self.suspensions.lock().unwrap().clone();
            if reported.len() >= count {
                return reported;
            }
            assert!(Instant::now() < until, "{reported:?}, and not {count}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// The stopped server processes of one database.
struct Stopped(Vec<String>);

impl Stopped {
    fn of(database: &TestDatabase) -> Self {
        let pids = format!(
            "pid FROM pg_stat_activity WHERE datname = '{}' AND application_name <> '{OBSERVER}'",
            database.database
        );
        let rows = database.cluster.query("postgres", &format!("SELECT {pids}"));
        let stopped = Self(rows.into_iter().filter_map(|mut row| row.remove(0)).collect());
        stopped.tell("-STOP");
        stopped
    }

    fn tell(&self, signal: &str) {
        // One of them may already have exited.
        let _ = Command::new("kill").arg(signal).args(&self.0).status();
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        self.tell("-CONT");
    }
}

fn behind_proxy(session_timeout: Duration) -> (TestDatabase, Process, Proxy) {
    let database = TestDatabase::open();
    let proxy = Proxy::before(database.cluster.port());
    let through =
        database.dsn().replace(&database.cluster.port().to_string(), &proxy.port.to_string());
    let options = PostgresLockOptions { session_timeout, ..PostgresLockOptions::default() };
    let process = Process::on(&through, options);
    (database, process, proxy)
}

#[test]
fn locks_postgres_a_lost_connection_suspends_at_once_and_a_new_one_resumes() {
    let (_house, process, proxy) = behind_proxy(Duration::from_secs(60));
    let grant = process.acquire(request("r", Exclusive, "a")).unwrap();
    proxy.close();
    let reported = process.suspensions(1);
    assert!(
        reported.len() == 1 && reported[0].0 == grant.lock_id && reported[0].1.is_some(),
        "{reported:?}"
    );
    proxy.open();
    assert_eq!(process.suspensions(2)[1], (grant.lock_id.clone(), None));
    assert!(process.lost().is_empty() && process.release(&grant, "a"));
}

mod long {
    use super::*;

    #[test]
    fn locks_postgres_a_stopped_server_suspends_locks_until_it_resumes_or_they_are_lost() {
        let (database, process, proxy) = behind_proxy(Duration::from_secs(6));
        let grant = process.acquire(request("r", Exclusive, "a")).unwrap();
        let stopped = Stopped::of(&database);
        let [(id, Some(until))] = &process.suspensions(1)[..] else { panic!("suspended once") };
        assert!(*id == grant.lock_id && *until > Instant::now(), "reported in time");
        drop(stopped);
        assert_eq!(process.suspensions(2)[1], (grant.lock_id.clone(), None));
        assert!(process.lost().is_empty());
        // The second time, the server stays unavailable.
        proxy.close();
        let until = process.suspensions(3)[2].1.expect("suspended");
        let begun = Instant::now();
        while process.lost().is_empty() {
            assert!(begun.elapsed() < PATIENCE, "lost at last");
            std::thread::sleep(Duration::from_millis(5));
        }
        assert!(Instant::now() >= until && process.lost()[0].0 == grant.lock_id, "held until then");
        proxy.open();
        process.acquire(request("r", Exclusive, "a")).unwrap();
        let reported = process.suspensions(3);
        assert_eq!(reported.len(), 3, "what is lost is not resumed: {reported:?}");
    }
}
