//! Kills each durable store in a child process at every crash point, then reopens it.
//!
//! The child is this test binary, and it receives a real SIGKILL at the point named by
//! `UNANIMITY_CRASH_AT`. Invariant: after a crash at any point, commit or abort finishes the
//! transaction.

use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use super::files::FileStore;
use super::mariadb_server_test::MariaDbServer;
use super::mysql::MySqlStore;
use super::redis::RedisStore;
use super::redis_server_test::RedisServer;
use super::sqlite::SqliteStore;
use super::store_groups::{Group, in_each_group};
use super::test_kit::{
    abort, answer, attach, commit, listed, map, prepare, prepare_call, put, refused, runtime,
};
use super::*;

const STORE: &str = "UNANIMITY_TEST_STORE";
const FOLDER: &str = "UNANIMITY_TEST_FOLDER";

/// The expected state after a crash at a given point.
struct Case {
    store: &'static str,
    point: &'static str,
    is_prepared: bool,
    is_applied: bool,
}

const fn case(
    store: &'static str,
    point: &'static str,
    is_prepared: bool,
    is_applied: bool,
) -> Case {
    Case { store, point, is_prepared, is_applied }
}

const CASES: [Case; 21] = [
    case("sqlite", "store_prepare", false, false),
    case("sqlite", "store_staged", true, false),
    case("sqlite", "store_commit", true, false),
    case("sqlite", "store_committed", false, true),
    case("files", "store_prepare", false, false),
    case("files", "store_content", false, false),
    case("files", "store_unmarked", false, false),
    case("files", "store_staged", true, false),
    case("files", "store_commit", true, false),
    // Once the transaction is decided, the next process completes it.
    case("files", "store_marked", false, true),
    case("files", "store_rename", false, true),
    case("files", "store_renamed", false, true),
    case("files", "store_committed", false, true),
    case("redis", "store_prepare", false, false),
    case("redis", "store_staged", true, false),
    case("redis", "store_commit", true, false),
    case("redis", "store_committed", false, true),
    case("mysql", "store_prepare", false, false),
    case("mysql", "store_staged", true, false),
    case("mysql", "store_commit", true, false),
    case("mysql", "store_committed", false, true),
];

/// Returns an unattached store for the folder's database, which has the table `t (a)`.
pub(super) fn mysql_at(folder: &Path) -> MySqlStore {
    let note = folder.join("mysql-url");
    if !note.exists() {
        let server = MariaDbServer::shared();
        let database = server.create_database();
        server.run(&database, "CREATE TABLE t (a INT)");
        std::fs::write(&note, server.url(&database)).unwrap();
    }
    let url = std::fs::read_to_string(note).unwrap();
    MySqlStore::new(&url, "mysql", 1, 4, runtime().handle().clone()).unwrap()
}

/// Returns a store for the folder's database.
pub(super) fn redis_at(folder: &Path) -> RedisStore {
    let note = folder.join("redis-url");
    if !note.exists() {
        std::fs::write(&note, RedisServer::shared().fresh_url()).unwrap();
    }
    let url = std::fs::read_to_string(note).unwrap();
    let store = RedisStore::new(&url, "redis", "", true, runtime().handle().clone()).unwrap();
    attach(&store);
    store
}

fn open(store: &str, folder: &Path) -> Box<dyn Participant> {
    let store: Box<dyn Participant> = match store {
        "sqlite" => Box::new(SqliteStore::new(folder.join("data.db"), store)),
        "redis" => Box::new(redis_at(folder)),
        "mysql" => Box::new(mysql_at(folder)),
        _ => Box::new(FileStore::new(folder.join("root"), store)),
    };
    attach(&*store);
    store
}

fn operations(store: &str) -> Vec<Value> {
    let texts = match store {
        "sqlite" => ["CREATE TABLE t (a)", "INSERT INTO t VALUES (1), (2)"],
        "mysql" => ["INSERT INTO t VALUES (1)", "INSERT INTO t VALUES (2)"],
        _ => return vec![put("a", "1"), put("d/b", "1")],
    };
    texts.map(|text| map(&[("type", "execute".into()), ("statement", text.into())])).to_vec()
}

/// Counts how many of the two changes have been applied.
fn changes(store: &str, folder: &Path) -> usize {
    if store == "files" {
        return ["root/a", "root/d/b"].iter().filter(|key| folder.join(key).exists()).count();
    }
    if store == "redis" {
        let reader = redis_at(folder);
        let get = |key: &str| answer(|reply| reader.get(key.to_owned(), reply)).unwrap();
        return ["a", "d/b"].into_iter().filter_map(get).count();
    }
    let text = "SELECT a FROM t".to_owned();
    if store == "mysql" {
        let reader = mysql_at(folder);
        return answer(|reply| reader.fetch(text, vec![], reply)).unwrap().rows.len();
    }
    let reader = SqliteStore::new(folder.join("data.db"), store);
    // A missing table means that no change was applied.
    answer(|reply| reader.fetch(text, vec![], reply)).map_or(0, |rows| rows.rows.len())
}

/// Runs [`a_child_prepares_and_commits`] in a child process, which must crash at the given point.
fn die_at(case: &Case, folder: &Path) {
    if matches!(case.store, "redis" | "mysql") {
        // This process owns the server, so that it outlives the child.
        drop(open(case.store, folder));
    }
    let status = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "participants::kill_test::a_child_prepares_and_commits", "--ignored"])
        .env(STORE, case.store)
        .env(FOLDER, folder)
        .env("UNANIMITY_CRASH_AT", format!("{}:store", case.point))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .unwrap();
    assert_eq!(status.signal(), Some(9), "{} at {} did not die", case.store, case.point);
}

#[test]
#[ignore = "is the child of the tests beside it"]
fn a_child_prepares_and_commits() {
    let (Ok(store), Some(folder)) = (std::env::var(STORE), std::env::var_os(FOLDER)) else {
        return;
    };
    let participant = open(&store, &PathBuf::from(folder));
    assert_eq!(prepare(&*participant, "t", operations(&store)), Vote::Commit);
    assert_eq!(commit(&*participant, "t"), Acknowledgement::Done);
}

fn after_a_death_at_any_point_a_commit_makes_the_change_whole_if_it_was_prepared(group: Group) {
    for case in CASES.iter().filter(|case| group.has(case.store)) {
        let folder = TempDir::new().unwrap();
        die_at(case, folder.path());
        let what = format!("{} at {}", case.store, case.point);
        let store = open(case.store, folder.path());
        let prepared: &[&str] = if case.is_prepared { &["t"] } else { &[] };
        assert_eq!(listed(&*store), prepared, "{what}");
        let is_known = case.is_prepared || case.is_applied;
        let expected =
            if is_known { Acknowledgement::Done } else { Acknowledgement::NeverPrepared };
        assert_eq!(commit(&*store, "t"), expected, "{what}");
        assert_eq!(changes(case.store, folder.path()), if is_known { 2 } else { 0 }, "{what}");
        assert_eq!(listed(&*store), Vec::<String>::new(), "{what}");
        assert_eq!(commit(&*store, "t"), expected, "{what}, again");
    }
}

fn after_a_death_before_the_commit_an_abort_leaves_nothing(group: Group) {
    for case in CASES.iter().filter(|case| !case.is_applied && group.has(case.store)) {
        let folder = TempDir::new().unwrap();
        die_at(case, folder.path());
        let what = format!("{} at {}", case.store, case.point);
        let store = open(case.store, folder.path());
        assert_eq!(abort(&*store, "t"), Acknowledgement::Done, "{what}");
        assert_eq!(changes(case.store, folder.path()), 0, "{what}");
        assert_eq!(listed(&*store), Vec::<String>::new(), "{what}");
        assert_eq!(prepare(&*store, "u", operations(case.store)), Vote::Commit, "{what}");
        assert_eq!(commit(&*store, "u"), Acknowledgement::Done, "{what}");
        assert_eq!(changes(case.store, folder.path()), 2, "{what}");
    }
}

fn another_process_cannot_prepare_what_is_held_here(group: Group) {
    for store in ["sqlite", "files", "redis"].into_iter().filter(|store| group.has(store)) {
        let folder = TempDir::new().unwrap();
        let participant = open(store, folder.path());
        assert_eq!(prepare(&*participant, "held", operations(store)), Vote::Commit);
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", "participants::kill_test::a_child_is_refused", "--ignored"])
            .env(STORE, store)
            .env(FOLDER, folder.path())
            .output()
            .unwrap();
        let said = String::from_utf8_lossy(&child.stdout);
        assert!(child.status.success() && said.contains("1 passed"), "{store}: {said}");
        assert_eq!(commit(&*participant, "held"), Acknowledgement::Done);
        assert_eq!(changes(store, folder.path()), 2);
    }
}

#[test]
#[ignore = "is the child of the tests beside it"]
fn a_child_is_refused() {
    let (Ok(store), Some(folder)) = (std::env::var(STORE), std::env::var_os(FOLDER)) else {
        return;
    };
    let participant = open(&store, &PathBuf::from(folder));
    assert_eq!(listed(&*participant), ["held"]);
    let timeout = Duration::from_millis(100);
    let call = PrepareCall { timeout, ..prepare_call("t", operations(&store)) };
    let vote = answer(|reply| participant.prepare(call, reply));
    let reason = refused(vote);
    assert!(reason.contains("held by process") || reason.contains("'held'"), "{reason}");
}

in_each_group! {
    after_a_death_at_any_point_a_commit_makes_the_change_whole_if_it_was_prepared
    after_a_death_before_the_commit_an_abort_leaves_nothing
    another_process_cannot_prepare_what_is_held_here
}
