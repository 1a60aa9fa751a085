//! Tests crashed holders, broken connections, and servers that stop or reject clients.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use unanimity::locks::LockMode::Exclusive;
use unanimity::locks::postgres::{PostgresLockManager, PostgresLockOptions};
use unanimity::locks::{LockError, LockRequest};

use super::{A_WHILE, PATIENCE, Process, TestDatabase, answer, at_once, count, request, runtime};
use crate::support::postgres::PostgresCluster;
use crate::support::proxy::Proxy;

const DSN: &str = "UNANIMITY_TEST_LOCK_DSN";
/// More locks than one sweep removes.
const MANY: u32 = 300;
const SHORT: Duration = Duration::from_secs(3);

/// The entry point of the process that the tests below kill. Returns immediately unless its
/// environment variable is set.
#[test]
fn locks_postgres_child_that_holds_and_waits() {
    let Ok(dsn) = std::env::var(DSN) else { return };
    // Longer than the parent waits, so the parent must notice the death and not an expiry.
    let session_timeout = PATIENCE * 20;
    let process = Process::on(&dsn, PostgresLockOptions { session_timeout, ..Default::default() });
    process.acquire(request("r", Exclusive, "child")).unwrap();
    for number in 0..MANY {
        process.acquire(request(&format!("r{number}"), Exclusive, "child")).unwrap();
    }
    let (_, _wait) = process.begin(request("held by parent", Exclusive, "child"));
    println!("\nholds");
    std::thread::sleep(PATIENCE);
}

/// A second process that holds `r`.
fn child(dsn: &str) -> Child {
    let name = "locks_postgres::deaths::locks_postgres_child_that_holds_and_waits";
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", name, "--nocapture"])
        .env(DSN, dsn)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    assert!(lines.map_while(Result::ok).any(|line| line == "holds"), "the child holds its lock");
    child
}

#[test]
fn locks_postgres_a_killed_process_frees_its_locks_and_its_waits() {
    let database = TestDatabase::open();
    let process = database.manager();
    let own = process.acquire(request("held by parent", Exclusive, "parent")).unwrap();
    let mut child = child(&database.dsn());
    database.wait_for("waits", "lock_wait_queue", 1);
    let (_, wait) = process.wait(&database, request("r", Exclusive, "next"));
    let (_, behind) = process.wait(&database, request("held by parent", Exclusive, "other"));
    child.kill().unwrap();

    let grant = answer(&wait).unwrap();

    child.wait().unwrap();
    process.release(&grant, "next");
    process.release(&own, "parent");
    answer(&behind).unwrap();
    database.wait_for("sessions", "lock_sessions", 1);
    database.wait_for(
        "locks of the dead process",
        "distributed_locks WHERE holder_id = 'child'",
        0,
    );
}

#[test]
fn locks_postgres_a_cut_off_holder_loses_its_lock_by_its_own_clock_before_the_next_grant() {
    let database = TestDatabase::open();
    let proxy = Proxy::before(database.cluster.port());
    let through =
        database.dsn().replace(&database.cluster.port().to_string(), &proxy.port.to_string());
    let options = PostgresLockOptions { session_timeout: SHORT, ..PostgresLockOptions::default() };
    let cut_off = Process::on(&through, options);
    let other = database.manager_with_timeout(SHORT);
    let grant = cut_off.acquire(request("r", Exclusive, "a")).unwrap();
    let (_, wait) = other.wait(&database, request("r", Exclusive, "b"));
    proxy.close();
    let next = answer(&wait).unwrap();
    let lost = cut_off.lost_before_this_grant();
    assert_eq!(lost.len(), 1);
    assert!(lost[0].2.contains("heartbeat"), "{}", lost[0].2);
    assert!(next.fencing_token > grant.fencing_token);
}

#[test]
fn locks_postgres_terminated_connections_lose_no_lock_and_no_wait() {
    let database = TestDatabase::open();
    let (one, other) = (database.manager(), database.manager());
    let grant = one.acquire(request("r", Exclusive, "a")).unwrap();
    let (_, first) = other.wait(&database, request("r", Exclusive, "b"));
    let (_, second) = one.wait(&database, request("r", Exclusive, "c"));
    for _ in 0..3 {
        let others = "pg_terminate_backend(pid) FROM pg_stat_activity \
                      WHERE datname = current_database() AND pid <> pg_backend_pid()";
        database.cluster.run(&database.database, &format!("SELECT {others}"));
        assert!(one.acquire(at_once("r", Exclusive, "d")).is_err(), "still held");
    }
    assert!(one.lost().is_empty());
    assert!(one.release(&grant, "a"));
    let grant = answer(&first).unwrap();
    assert!(other.release(&grant, "b"));
    answer(&second).unwrap();
    assert_eq!(database.count("lock_sessions"), 2);
}

fn restart(cluster: &mut PostgresCluster, is_crash: bool) {
    if is_crash {
        cluster.crash();
    } else {
        cluster.stop();
    }
    cluster.resume();
}

#[test]
fn locks_postgres_a_restarted_server_keeps_holders_and_waiters_in_their_order() {
    let mut cluster = PostgresCluster::start(0);
    let dsn = cluster.dsn("postgres");
    let (one, other) = (
        Process::on(&dsn, PostgresLockOptions::default()),
        Process::on(&dsn, PostgresLockOptions::default()),
    );
    let mut token = 0;
    for (round, is_crash) in [false, true].into_iter().enumerate() {
        let name = format!("r{round}");
        let grant = one.acquire(request(&name, Exclusive, "a")).unwrap();
        assert!(grant.fencing_token > token);
        let waits: Vec<_> = ["b", "c"]
            .into_iter()
            .enumerate()
            .map(|(index, by)| {
                let (_, wait) = other.begin(request(&name, Exclusive, by));
                while count(&cluster, "postgres", "lock_wait_queue") as usize <= index {
                    std::thread::sleep(Duration::from_millis(5));
                }
                wait
            })
            .collect();
        restart(&mut cluster, is_crash);
        assert!(one.acquire(at_once(&name, Exclusive, "d")).is_err(), "it is still held");
        assert!(waits.iter().all(|wait| wait.try_recv().is_err()));
        assert!(one.release(&grant, "a"));
        token = grant.fencing_token;
        for (wait, by) in waits.iter().zip(["b", "c"]) {
            let next = answer(wait).unwrap();
            assert!(next.fencing_token > token);
            token = next.fencing_token;
            assert!(other.release(&next, by));
        }
        assert!(one.lost().is_empty() && other.lost().is_empty());
    }
}

#[test]
fn locks_postgres_during_an_outage_waits_time_out_and_holders_lose_their_locks() {
    let mut cluster = PostgresCluster::start(0);
    let dsn = cluster.dsn("postgres");
    let options = PostgresLockOptions { session_timeout: SHORT, ..PostgresLockOptions::default() };
    let process = Process::on(&dsn, options);
    let grant = process.acquire(request("r", Exclusive, "a")).unwrap();
    let (_, long) = process.begin(request("r", Exclusive, "c"));
    while count(&cluster, "postgres", "lock_wait_queue") == 0 {
        std::thread::sleep(Duration::from_millis(5));
    }
    let timeout = Some(Duration::from_secs(1));
    let (_, wait) = process.begin(LockRequest { timeout, ..request("r", Exclusive, "b") });
    // Commands are executed in order, so the server has queued the request by then.
    process.status(None);
    cluster.stop();
    let refused = answer(&wait).unwrap_err();
    assert!(matches!(refused, LockError::Unavailable { .. } | LockError::Timeout { .. }));
    let refused = process
        .acquire(LockRequest { timeout: Some(A_WHILE), ..request("new", Exclusive, "a") })
        .unwrap_err();
    assert!(matches!(refused, LockError::Unavailable { .. }), "{refused}");
    assert!(refused.to_string().contains(&format!("127.0.0.1:{}", cluster.port())), "{refused}");
    process.wait_until_lost(PATIENCE);
    cluster.resume();
    // The request that had not timed out was resubmitted in a new session.
    let next = answer(&long).unwrap();
    assert!(next.fencing_token > grant.fencing_token);
    assert_eq!(count(&cluster, "postgres", "distributed_locks"), 1);
    assert_eq!(count(&cluster, "postgres", "lock_wait_queue"), 0);
}

fn refusal(dsn: &str, timeout: Option<Duration>) -> String {
    let process = Process::on(dsn, PostgresLockOptions::default());
    let refused =
        process.acquire(LockRequest { timeout, ..request("r", Exclusive, "a") }).unwrap_err();
    assert!(matches!(refused, LockError::Unavailable { .. }), "{refused}");
    refused.to_string()
}

#[test]
fn locks_postgres_a_wrong_password_is_reported_at_once_and_a_wrong_port_within_the_timeout() {
    let cluster = PostgresCluster::start(0);
    cluster.run(
        "postgres",
        "CREATE ROLE guarded LOGIN PASSWORD 'right'; DO $$ BEGIN EXECUTE format('COPY (VALUES \
         (''host all guarded 127.0.0.1/32 scram-sha-256''), \
         (''host all all 127.0.0.1/32 trust'')) TO %L', current_setting('hba_file')); END $$; \
         SELECT pg_reload_conf()",
    );
    let port = cluster.port();
    let dsn = |user: &str, port: u16, database: &str| {
        format!("postgresql://{user}@127.0.0.1:{port}/{database}")
    };
    let wrong = dsn("guarded:not-right", port, "postgres");
    // The server reloads its access rules with a delay.
    let until = Instant::now() + PATIENCE;
    while Process::on(&wrong, PostgresLockOptions::default())
        .acquire(at_once("r", Exclusive, "a"))
        .is_ok_and(|_| Instant::now() < until)
    {}
    for (dsn, word) in [
        (wrong, "password authentication failed"),
        (dsn("guarded", port, "postgres"), "requires a password"),
        (dsn("postgres", port, "nowhere"), "\"nowhere\" does not exist"),
    ] {
        let message = refusal(&dsn, None);
        assert!(
            message.contains(word) && message.contains(&format!("127.0.0.1:{port}")),
            "{message}"
        );
        assert!(!message.contains("not-right"), "{message}");
    }
    let free = crate::support::port::reserve();
    let message = refusal(&dsn("postgres", free, "postgres"), Some(SHORT));
    assert!(
        message.contains("refused") && message.contains(&format!("127.0.0.1:{free}")),
        "{message}"
    );
}

#[test]
fn locks_postgres_a_silent_server_is_reported_within_the_timeout() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let port = silent.local_addr().unwrap().port();
    let dsn = format!("postgresql://postgres@127.0.0.1:{port}/postgres");
    let message = refusal(&dsn, Some(Duration::from_secs(1)));
    assert!(message.contains(&format!("127.0.0.1:{port}")), "{message}");
}

#[test]
fn locks_postgres_a_newer_schema_is_refused_and_not_changed() {
    let database = TestDatabase::open();
    drop(database.manager().acquire(request("r", Exclusive, "a")).unwrap());
    database.cluster.run(&database.database, "UPDATE unanimity_schema SET version = 99");
    let message = refusal(&database.dsn(), None);
    assert!(message.contains("schema 99"), "{message}");
    assert_eq!(database.count("unanimity_schema WHERE version = 99"), 1);
}

#[test]
fn locks_postgres_eight_concurrent_starts_create_the_tables_once() {
    let database = TestDatabase::open();
    std::thread::scope(|scope| {
        for index in 0..8 {
            let database = &database;
            scope.spawn(move || {
                database.manager().acquire(request("r", Exclusive, &format!("p{index}"))).unwrap();
            });
        }
    });
    assert_eq!(database.count("unanimity_schema"), 1);
}

#[test]
fn locks_postgres_invalid_options_and_dsns_are_refused_by_name() {
    let new = |dsn: &str, options| {
        let made = PostgresLockManager::new(dsn, options, runtime().handle().clone());
        made.err().map_or_default(|error| error.to_string())
    };
    let good = PostgresLockOptions::default();
    let message = new("postgresql://ann:secret@db:secret/x", good);
    assert!(message.contains("the dsn of the PostgreSQL lock manager"), "{message}");
    assert!(!message.contains("cret"), "{message}");
    let options = PostgresLockOptions { session_timeout: Duration::from_millis(10), ..good };
    assert!(new("postgresql://db/x", options).contains("session_timeout"));
}
