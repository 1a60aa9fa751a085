//! Compares the cost of a change with ten waiters and with thousands, in rows that the server
//! reads.
//!
//! Every coordination that waits for a hot key holds an intent lock on its store, so both are
//! tested.

use std::fmt::Write as _;

use unanimity::locks::LockMode::{Exclusive, Shared};
use unanimity::locks::{LockManager, LockRequest};

use super::{TestDatabase, request};

/// Inserts rows as any release would write them: one requester holds `hot`, and each waiter holds
/// an intent lock on `store`.
const FILL: &str = "\
    INSERT INTO lock_sessions (machine, process, timeout_us) VALUES ('m', 'p', 3600000000);
    INSERT INTO distributed_locks SELECT 'hot:exclusive:' || n, 'hot', 'exclusive', 'holder', NULL,
        now(), 'infinity', now(), NULL, (SELECT max(session_id) FROM lock_sessions), 'h', n, now(),
        false FROM (SELECT nextval('lock_fencing_token_seq') AS n) AS t;
    INSERT INTO distributed_locks SELECT 'store:intent_exclusive:' || n, 'store',
        'intent_exclusive', 'w' || w, NULL, now(), 'infinity', now(), NULL,
        (SELECT max(session_id) FROM lock_sessions), 'i' || w, n, now(), false
        FROM (SELECT w, nextval('lock_fencing_token_seq') AS n
              FROM generate_series(1, $N) AS w) AS t;
    INSERT INTO lock_wait_queue SELECT 'q' || w, 'hot', 'exclusive', 'w' || w, NULL, now(),
        'infinity', nextval('lock_wait_queue_position_in_queue_seq'), NULL,
        (SELECT max(session_id) FROM lock_sessions), NULL, now(), false, NULL
        FROM generate_series(1, $N) AS w";

/// A batch of the manager: a release, a cancellation and a request, each by name.
fn batch(release: &str, cancel: &str, request: Option<(&str, &str)>) -> String {
    let list = |name: &str| if name.is_empty() { "{}".to_owned() } else { format!("{{{name}}}") };
    let (resource, mode) = request.unwrap_or_default();
    let (id, holder) = if release.is_empty() { ("", "") } else { (release, "holder") };
    let resource_of = |name: &str| if name.is_empty() { "" } else { "hot" };
    let mut text = String::from("SELECT * FROM unanimity_lock_batch(0");
    for (value, kind) in [
        (list(id), "text[]"),
        (list(resource_of(id)), "text[]"),
        (list(holder), "text[]"),
        (list(cancel), "text[]"),
        (list(resource_of(cancel)), "text[]"),
        (list(if request.is_some() { "new" } else { "" }), "text[]"),
        (list(resource), "text[]"),
        (list(mode), "text[]"),
        (list(if request.is_some() { "newcomer" } else { "" }), "text[]"),
        (list(if request.is_some() { "NULL" } else { "" }), "text[]"),
        (list(if request.is_some() { "NULL" } else { "" }), "bigint[]"),
        (list(if request.is_some() { "NULL" } else { "" }), "bigint[]"),
        (list(if request.is_some() { "NULL" } else { "" }), "timestamptz[]"),
        (list(if request.is_some() { "f" } else { "" }), "boolean[]"),
        (list(if request.is_some() { "t" } else { "" }), "boolean[]"),
        (list(if request.is_some() { "f" } else { "" }), "boolean[]"),
    ] {
        write!(text, ", '{value}'::{kind}").unwrap();
    }
    text.replace("batch(0", "batch((SELECT max(session_id) FROM lock_sessions)") + ")"
}

/// The rows that the server reads for each of these statements.
fn costs(waiting: u32) -> Vec<(String, u32)> {
    let database = TestDatabase::open();
    // The first manager creates the tables.
    let process = database.manager();
    process.acquire(request("r", Exclusive, "a")).unwrap();
    process.manager.close();
    database.cluster.run(&database.database, &FILL.replace("$N", &waiting.to_string()));
    let hot = database
        .cluster
        .run(&database.database, "SELECT lock_id FROM distributed_locks WHERE resource_id = 'hot'");
    let held = hot[0][0].clone().unwrap();
    let session = "(SELECT max(session_id) FROM lock_sessions)";
    let call = [
        ("a release that grants the next", batch(&held, "", None)),
        (
            "the same as a single command",
            format!("SELECT unanimity_lock_release_one({session}, '{held}', 'hot', 'holder')"),
        ),
        (
            "a newcomer as a single command",
            format!(
                "SELECT unanimity_lock_acquire_one({session}, 'new', 'hot', 'exclusive', \
                 'newcomer', NULL, NULL, NULL, NULL, false)"
            ),
        ),
        ("one that gives up in the middle", batch("", &format!("q{}", waiting / 2), None)),
        ("a newcomer at the end", batch("", "", Some(("hot", "exclusive")))),
        ("another intent on the store", batch("", "", Some(("store", "intent_exclusive")))),
        (
            "whether a wait closed a cycle",
            format!("SELECT unanimity_lock_may_close_circle('{{w{waiting}}}')"),
        ),
    ];
    let cost = |text: &str| {
        let read = "SELECT 'read', sum(seq_tup_read + coalesce(idx_tup_fetch, 0))::bigint \
                    FROM pg_stat_xact_user_tables";
        let settings = "SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; \
                        SET LOCAL enable_hashjoin = off; SET LOCAL enable_mergejoin = off; \
                        SET LOCAL plan_cache_mode = force_generic_plan";
        let rows = database
            .cluster
            .run(&database.database, &format!("BEGIN; {settings}; {text}; {read}; ROLLBACK"));
        let last_row = rows.last().unwrap();
        assert_eq!(last_row[0].as_deref(), Some("read"));
        last_row[1].as_ref().unwrap().parse().unwrap()
    };
    call.into_iter().map(|(what, text)| (what.to_owned(), cost(&text))).collect()
}

#[test]
fn locks_postgres_a_change_reads_as_many_rows_with_thousands_of_waiters_as_with_ten() {
    let (few, many) = (costs(10), costs(5_000));
    for ((what, few), (_, many)) in few.iter().zip(&many) {
        assert!(*many <= few + 10, "{what}: {few} rows with 10 who wait, {many} with 5,000");
        assert!(*few < 60, "{what}: {few} rows");
    }
}

#[test]
fn locks_postgres_a_long_queue_is_served_in_its_order_and_its_holder_loses_nothing() {
    let database = TestDatabase::open();
    let process = database.manager();
    let mut held = process.acquire(request("hot", Exclusive, "w")).unwrap();
    let waits: Vec<_> = (0..600)
        .map(|number| {
            // The test does not depend on how long the whole queue takes.
            let request =
                LockRequest { timeout: None, ..request("hot", Exclusive, &format!("w{number}")) };
            process.begin(request).1
        })
        .collect();
    database.wait_for("waits", "lock_wait_queue", 600);
    let mut holder = "w".to_owned();
    for (number, wait) in waits.iter().enumerate() {
        assert!(process.release(&held, &holder));
        let next = super::answer(wait).unwrap();
        assert!(next.fencing_token > held.fencing_token);
        (held, holder) = (next, format!("w{number}"));
    }
    assert!(process.lost().is_empty(), "{:?}", process.lost());
}

#[test]
fn locks_postgres_functions_of_an_older_release_are_replaced_at_the_first_start() {
    let database = TestDatabase::open();
    let run = |text: &str| database.cluster.run(&database.database, text);
    run("CREATE TABLE unanimity_schema (version integer NOT NULL); \
         INSERT INTO unanimity_schema VALUES (1)");
    run(include_str!("../../python/support/samples/locks-1.sql"));
    let (one, other) = (database.manager(), database.manager());
    let held = one.acquire(request("r", Shared, "a")).unwrap();
    let beside = other.acquire(request("r", Shared, "b")).unwrap();
    let (_, writer) = other.wait(&database, request("r", Exclusive, "c"));
    // The upgrade is ahead of the writer, so they do not deadlock.
    let (_, upgrade) = one.wait(&database, request("r", Exclusive, "a"));
    assert!(other.release(&beside, "b"));
    let upgraded = super::answer(&upgrade).unwrap();
    let renewed = "SELECT to_regprocedure('unanimity_lock_revision()') IS NOT NULL";
    assert_eq!(run(renewed)[0][0].as_deref(), Some("t"));
    assert!(one.release(&held, "a") && one.release(&upgraded, "a"));
    super::answer(&writer).unwrap();
    assert!(one.lost().is_empty() && other.lost().is_empty());
}
