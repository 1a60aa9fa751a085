//! Tests of the SQLite store, through the port, over real files.
//!
//! The file is long because each of the store's guarantees has a separate test.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use rusqlite::Connection;
use tempfile::TempDir;

use crate::model::ids::{ClusterId, StoreName};
use crate::model::outcome::{Acknowledgement, Vote};
use crate::model::value::Value;
use crate::participants::sqlite::SqliteStore;
use crate::participants::test_kit::{
    Random, STORE, abort, answer, attach, cluster, commit, delivery, id, is_already_prepared,
    listed, map, prepare, prepare_call, refused, send, store_name, wait,
};
use crate::participants::*;

struct TestFile {
    _folder: TempDir,
    path: PathBuf,
}

impl TestFile {
    fn new() -> Self {
        let folder = TempDir::new().unwrap();
        let path = folder.path().join("data.db");
        let file = Self { _folder: folder, path };
        file.outsider().execute_batch("CREATE TABLE t (k TEXT PRIMARY KEY, v INT)").unwrap();
        file
    }

    /// Opens a connection that writes without going through the store.
    fn outsider(&self) -> Connection {
        let connection = Connection::open(&self.path).unwrap();
        connection.busy_timeout(Duration::ZERO).unwrap();
        connection
    }

    fn store(&self) -> SqliteStore {
        let store = SqliteStore::new(&self.path, "sqlite");
        attach(&store);
        store
    }

    fn rows(&self, table: &str) -> i64 {
        let text = format!("SELECT count(*) FROM {table}");
        self.outsider().query_row(&text, [], |row| row.get(0)).unwrap()
    }
}

fn execute(statement: &str, parameters: Vec<Value>) -> Value {
    map(&[
        ("type", "execute".into()),
        ("statement", statement.into()),
        ("parameters", Value::List(parameters)),
    ])
}

fn expecting(statement: &str, rows: i64) -> Value {
    map(&[
        ("type", "execute".into()),
        ("statement", statement.into()),
        ("expect_rows", rows.into()),
    ])
}

fn insert(key: &str, value: i64) -> Value {
    execute("INSERT OR REPLACE INTO t VALUES (?, ?)", vec![key.into(), value.into()])
}

fn content(store: &SqliteStore) -> Vec<Vec<Value>> {
    let text = "SELECT k, v FROM t ORDER BY k".to_owned();
    answer(|reply| store.fetch(text, vec![], reply)).expect("the table can be read").rows
}

fn within(transaction: &str, milliseconds: u64, operations: Vec<Value>) -> PrepareCall {
    PrepareCall {
        timeout: Duration::from_millis(milliseconds),
        ..prepare_call(transaction, operations)
    }
}

#[test]
fn a_prepared_change_is_seen_by_nobody_until_it_commits() {
    let file = TestFile::new();
    let store = file.store();
    assert_eq!(prepare(&store, "t", vec![insert("a", 1)]), Vote::Commit);
    assert_eq!(content(&store), Vec::<Vec<Value>>::new());
    assert_eq!(listed(&store), ["t"]);
    assert_eq!(commit(&store, "t"), Acknowledgement::Done);
    assert_eq!(content(&store), [vec!["a".into(), 1.into()]]);
    assert_eq!(listed(&store), Vec::<String>::new());
    assert_eq!((file.rows("unanimity_staged"), file.rows("unanimity_applied")), (0, 1));
}

#[test]
fn an_abort_leaves_nothing_and_is_acknowledged_for_unknown_ids() {
    let file = TestFile::new();
    let store = file.store();
    assert_eq!(abort(&store, "never"), Acknowledgement::Done);
    prepare(&store, "t", vec![insert("a", 1)]);
    assert_eq!(abort(&store, "t"), Acknowledgement::Done);
    assert_eq!(abort(&store, "t"), Acknowledgement::Done);
    assert_eq!(commit(&store, "t"), Acknowledgement::NeverPrepared);
    assert_eq!((file.rows("t"), file.rows("unanimity_staged")), (0, 0));
}

#[test]
fn bytes_and_numbers_come_back_as_they_went_in() {
    let file = TestFile::new();
    let store = file.store();
    let values = vec![Value::Bytes(vec![0, 255]), Value::Float(2.5), Value::Null];
    let operations = vec![
        execute("CREATE TABLE x (a, b, c)", vec![]),
        execute("INSERT INTO x VALUES (?, ?, ?)", values.clone()),
    ];
    assert_eq!(prepare(&store, "t", operations), Vote::Commit);
    commit(&store, "t");
    let text = "SELECT * FROM x WHERE b = ?".to_owned();
    let rows = answer(|reply| store.fetch(text, vec![Value::Float(2.5)], reply)).unwrap();
    assert_eq!(rows.rows, [values]);
}

#[test]
fn a_crash_keeps_what_was_prepared_and_its_writers_place() {
    let file = TestFile::new();
    drop_prepared(&file, "t");
    let store = file.store();
    assert_eq!(listed(&store), ["t"]);
    let outside = file.outsider().execute("INSERT INTO t VALUES ('b', 2)", []);
    assert!(outside.is_err(), "an outside writer got in between");
    let reason =
        refused(answer(|reply| store.prepare(within("u", 50, vec![insert("c", 3)]), reply)));
    assert!(reason.contains("'t'"), "{reason}");
    assert_eq!(commit(&store, "t"), Acknowledgement::Done);
    drop(store);
    let store = file.store();
    assert_eq!(content(&store), [vec!["a".into(), 1.into()]]);
    assert_eq!(commit(&store, "t"), Acknowledgement::Done, "the marker outlives the process");
}

fn drop_prepared(file: &TestFile, transaction: &str) {
    let store = file.store();
    assert_eq!(prepare(&store, transaction, vec![insert("a", 1)]), Vote::Commit);
}

#[test]
fn a_crash_then_an_abort_leaves_nothing() {
    let file = TestFile::new();
    drop_prepared(&file, "t");
    let store = file.store();
    assert_eq!(abort(&store, "t"), Acknowledgement::Done);
    assert_eq!((file.rows("t"), file.rows("unanimity_staged")), (0, 0));
    assert_eq!(prepare(&store, "u", vec![insert("b", 1)]), Vote::Commit);
}

#[test]
fn what_cannot_be_applied_again_is_a_final_word_and_can_still_be_aborted() {
    let file = TestFile::new();
    drop_prepared(&file, "t");
    file.outsider().execute_batch("DROP TABLE t").unwrap();
    let store = file.store();
    let Acknowledgement::Failed { message } = commit(&store, "t") else { panic!("not failed") };
    assert!(message.contains("no such table"), "{message}");
    assert_eq!(listed(&store), ["t"]);
    assert_eq!(abort(&store, "t"), Acknowledgement::Done);
    assert_eq!(listed(&store), Vec::<String>::new());
}

#[test]
fn a_statement_that_fails_names_itself_and_leaves_nothing() {
    let file = TestFile::new();
    let store = file.store();
    let reason = refused(prepare(
        &store,
        "t",
        vec![insert("a", 1), execute("INSERT INTO nowhere VALUES (1)", vec![])],
    ));
    for part in ["'t:1'", "statement 1", "no such table: nowhere"] {
        assert!(reason.contains(part), "{reason}");
    }
    assert_eq!((file.rows("t"), file.rows("unanimity_staged")), (0, 0));
    assert_eq!(prepare(&store, "u", vec![insert("a", 1)]), Vote::Commit);
}

#[test]
fn the_expected_number_of_rows_is_checked() {
    let file = TestFile::new();
    let store = file.store();
    let update = "UPDATE t SET v = 2 WHERE k = 'a'";
    let reason = refused(prepare(&store, "t", vec![insert("b", 1), expecting(update, 1)]));
    assert!(reason.contains("affected 0 rows, but expect_rows is 1"), "{reason}");
    let good = vec![insert("a", 1), expecting("CREATE TABLE u (a)", 0), expecting(update, 1)];
    assert_eq!(prepare(&store, "u", good), Vote::Commit);
    commit(&store, "u");
    assert_eq!(prepare(&store, "v", vec![expecting("SELECT * FROM t", 1)]), Vote::ReadOnly);
    refused(prepare(&store, "w", vec![expecting("SELECT * FROM t", 2)]));
}

#[test]
fn malformed_and_forbidden_operations_are_refused_with_a_reason() {
    let file = TestFile::new();
    let store = file.store();
    let with = |extra: (&str, Value)| {
        map(&[("type", "execute".into()), ("statement", "SELECT 1".into()), extra])
    };
    let cases = [
        (map(&[("type", "put".into())]), "only supports \"execute\""),
        (map(&[("type", "execute".into())]), "no 'statement'"),
        (map(&[("type", "execute".into()), ("statement", 1.into())]), "expected str, got int"),
        (with(("parameters", 1.into())), "expected list"),
        (with(("parameters", Value::List(vec![Value::List(vec![])]))), "parameters[0]"),
        (with(("expect_rows", "1".into())), "expect_rows"),
        (execute("COMMIT", vec![]), "'COMMIT'"),
        (execute("DELETE FROM unanimity_staged", vec![]), "is reserved for unanimity"),
        (execute("INSERT INTO t VALUES ('x', 1); COMMIT", vec![]), "ultiple"),
        (execute("INSERT INTO t VALUES (?, 1)", vec![]), "arameter"),
    ];
    for (operation, part) in cases {
        let reason = refused(prepare(&store, "t", vec![operation]));
        assert!(reason.contains(part) && reason.contains("'t:0'"), "{reason}");
    }
    assert_eq!((file.rows("t"), file.rows("unanimity_staged")), (0, 0));
}

#[test]
fn reading_and_nothing_at_all_are_read_only() {
    let file = TestFile::new();
    let store = file.store();
    assert_eq!(prepare(&store, "a", vec![]), Vote::ReadOnly);
    assert_eq!(prepare(&store, "b", vec![execute("SELECT * FROM t", vec![])]), Vote::ReadOnly);
    assert_eq!(listed(&store), Vec::<String>::new());
    assert_eq!(prepare(&store, "c", vec![insert("a", 1)]), Vote::Commit);
}

#[test]
fn a_second_prepare_of_an_id_is_no_vote_and_keeps_the_first() {
    let file = TestFile::new();
    let store = file.store();
    prepare(&store, "t", vec![insert("a", 1)]);
    assert!(is_already_prepared(&prepare(&store, "t", vec![insert("b", 2)])));
    commit(&store, "t");
    assert_eq!(content(&store), [vec!["a".into(), 1.into()]]);
    assert!(
        refused(prepare(&store, "t", vec![insert("b", 2)]))
            .contains("already committed in this store")
    );
    assert!(matches!(abort(&store, "t"), Acknowledgement::Failed { .. }));
}

#[test]
fn those_who_wait_for_the_place_are_served_first_come_first_served() {
    let file = TestFile::new();
    let store = file.store();
    prepare(&store, "t1", vec![insert("a", 1)]);
    let second = send(|reply| store.prepare(prepare_call("t2", vec![insert("a", 2)]), reply));
    let third = send(|reply| store.prepare(prepare_call("t3", vec![insert("a", 3)]), reply));
    assert_eq!(listed(&store), ["t1"]);
    commit(&store, "t1");
    assert_eq!(wait(&second), Vote::Commit);
    assert_eq!(listed(&store), ["t2"]);
    assert!(third.try_recv().is_err(), "the third got in beside the second");
    abort(&store, "t2");
    assert_eq!(wait(&third), Vote::Commit);
    commit(&store, "t3");
    assert_eq!(content(&store), [vec!["a".into(), 3.into()]]);
}

#[test]
fn who_waits_too_long_is_told_who_has_the_place() {
    let file = TestFile::new();
    let store = file.store();
    prepare(&store, "first", vec![insert("a", 1)]);
    let began = Instant::now();
    let reason =
        refused(answer(|reply| store.prepare(within("u", 60, vec![insert("b", 1)]), reply)));
    assert!(reason.contains("busy") && reason.contains("'first'"), "{reason}");
    assert!(began.elapsed() >= Duration::from_millis(60));
    assert_eq!(commit(&store, "first"), Acknowledgement::Done);
    assert_eq!(file.rows("t"), 1);
}

#[test]
fn an_abort_drops_the_prepare_that_waits() {
    let file = TestFile::new();
    let store = file.store();
    prepare(&store, "t1", vec![insert("a", 1)]);
    let waiting = send(|reply| store.prepare(prepare_call("t2", vec![insert("b", 1)]), reply));
    assert_eq!(abort(&store, "t2"), Acknowledgement::Done);
    assert!(refused(wait(&waiting)).contains("aborted"));
    assert_eq!(commit(&store, "t1"), Acknowledgement::Done);
    assert_eq!(file.rows("t"), 1);
}

#[test]
fn an_abort_cuts_the_prepare_short_that_runs() {
    let file = TestFile::new();
    let store = file.store();
    let endless = "INSERT INTO t WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)
                   SELECT i, i FROM n WHERE i < 0";
    let running =
        send(|reply| store.prepare(prepare_call("t", vec![execute(endless, vec![])]), reply));
    // Once another connection sees the staged row, the statement is running or about to run.
    let began = Instant::now();
    while file.rows("unanimity_staged") == 0 {
        assert!(began.elapsed() < Duration::from_secs(30), "nothing is staged");
        std::thread::yield_now();
    }
    // An abort that arrives between staging and execution does not interrupt the statement, so
    // retry it, as the engine does.
    while running.try_recv().is_err() {
        drop(send(|reply| store.abort(delivery("t"), reply)));
        assert!(began.elapsed() < Duration::from_secs(30), "the prepare was not cut short");
        std::thread::yield_now();
    }
    assert_eq!(abort(&store, "t"), Acknowledgement::Done);
    assert_eq!((file.rows("t"), file.rows("unanimity_staged")), (0, 0));
    assert_eq!(prepare(&store, "u", vec![insert("a", 1)]), Vote::Commit);
}

#[test]
fn an_abort_that_races_its_prepare_leaves_nothing_behind() {
    let file = TestFile::new();
    let store = file.store();
    for number in 0..30 {
        let transaction = format!("t{number}");
        let vote =
            send(|reply| store.prepare(prepare_call(&transaction, vec![insert("a", 1)]), reply));
        assert_eq!(abort(&store, &transaction), Acknowledgement::Done);
        assert!(matches!(wait(&vote), Vote::Commit | Vote::Abort { .. }));
        assert_eq!(listed(&store), Vec::<String>::new());
    }
    assert_eq!(file.rows("t"), 0);
}

#[test]
fn two_stores_on_one_file_exclude_each_other() {
    let file = TestFile::new();
    let (one, other) = (file.store(), file.store());
    prepare(&one, "t1", vec![insert("a", 1)]);
    refused(answer(|reply| other.prepare(within("t2", 50, vec![insert("b", 1)]), reply)));
    let waiting = send(|reply| other.prepare(prepare_call("t3", vec![insert("c", 1)]), reply));
    assert_eq!(commit(&one, "t1"), Acknowledgement::Done);
    assert_eq!(wait(&waiting), Vote::Commit);
    assert_eq!(commit(&other, "t3"), Acknowledgement::Done);
    assert_eq!(file.rows("t"), 2);
}

#[test]
fn a_store_ends_what_a_dead_process_prepared_and_writes_nothing_before() {
    let file = TestFile::new();
    let survivor = file.store();
    drop_prepared(&file, "t");
    let reason =
        refused(answer(|reply| survivor.prepare(within("u", 50, vec![insert("a", 9)]), reply)));
    assert!(reason.contains("'t'") && reason.contains("cluster-1"), "{reason}");
    assert!(is_already_prepared(&prepare(&survivor, "t", vec![insert("a", 9)])));
    assert_eq!(listed(&survivor), ["t"]);
    assert_eq!(commit(&survivor, "t"), Acknowledgement::Done);
    assert_eq!(content(&survivor), [vec!["a".into(), 1.into()]]);
}

#[test]
fn a_request_that_expires_before_its_first_attempt_names_the_current_blocker() {
    let file = TestFile::new();
    let (store, other) = (file.store(), file.store());
    let expect = |milliseconds, blocker: &str| {
        let call = within("u", milliseconds, vec![insert("u", 9)]);
        let reason = refused(answer(|reply| store.prepare(call, reply)));
        assert!(reason.contains(blocker), "{reason}");
    };
    drop_prepared(&file, "t");
    for milliseconds in [0, 20] {
        expect(milliseconds, "'t' of the journal cluster-1 is prepared");
    }
    assert_eq!(abort(&store, "t"), Acknowledgement::Done);
    expect(0, "timed out while it was queued");
    let outsider = file.outsider();
    outsider.execute_batch("BEGIN IMMEDIATE").unwrap();
    expect(0, "another program has locked");
    drop(outsider);
    assert_eq!(prepare(&other, "v", vec![insert("b", 1)]), Vote::Commit);
    expect(0, "the writer lock is held by another");
}

#[test]
fn a_recovered_transaction_is_let_go_to_the_store_that_must_end_it() {
    for is_commit in [true, false] {
        let file = TestFile::new();
        let survivor = file.store();
        drop_prepared(&file, "t");
        let restarted = file.store();
        assert!(file.outsider().execute("INSERT INTO t VALUES ('b', 2)", []).is_err());
        let end = if is_commit { commit } else { abort };
        assert_eq!(end(&survivor, "t"), Acknowledgement::Done);
        assert_eq!(end(&restarted, "t"), Acknowledgement::Done);
        assert_eq!(file.rows("t"), i64::from(is_commit));
    }
}

#[test]
fn another_journals_work_is_respected_and_not_listed() {
    let file = TestFile::new();
    let other = SqliteStore::new(&file.path, "sqlite");
    other.attach(&ClusterId::new("cluster-2").unwrap(), &store_name()).unwrap();
    prepare(&other, "t", vec![insert("a", 1)]);
    drop(other);
    let store = file.store();
    assert_eq!(listed(&store), Vec::<String>::new());
    let reason =
        refused(answer(|reply| store.prepare(within("t", 50, vec![insert("a", 2)]), reply)));
    assert!(reason.contains("cluster-2"), "{reason}");
    assert_eq!(commit(&store, "t"), Acknowledgement::NeverPrepared);
    assert_eq!(abort(&store, "t"), Acknowledgement::Done);
    assert_eq!(file.rows("unanimity_staged"), 1);
}

#[test]
fn foreign_keys_of_a_file_that_others_made_are_theirs() {
    let file = TestFile::new();
    let tables = "CREATE TABLE child (k TEXT REFERENCES t (k)); INSERT INTO t VALUES ('a', 1)";
    file.outsider().execute_batch(tables).unwrap();
    for number in 0..2 {
        // Open the store twice, to check that what was detected the first time still applies.
        let store = file.store();
        let orphan = execute("INSERT INTO child VALUES ('nobody')", vec![]);
        let parent = execute("DELETE FROM t", vec![]);
        let transaction = format!("t{number}");
        assert_eq!(prepare(&store, &transaction, vec![orphan, parent]), Vote::Commit);
        assert_eq!(commit(&store, &transaction), Acknowledgement::Done);
    }
    assert_eq!(file.rows("child"), 2);
}

#[test]
fn foreign_keys_of_a_file_that_a_store_made_are_enforced() {
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("new.db");
    let store = || {
        let store = SqliteStore::new(&path, "sqlite");
        attach(&store);
        store
    };
    let tables = vec![
        execute("CREATE TABLE t (k TEXT PRIMARY KEY, v INT)", vec![]),
        execute("CREATE TABLE child (k TEXT REFERENCES t ON DELETE CASCADE)", vec![]),
        execute("INSERT INTO t VALUES ('a', 1)", vec![]),
        execute("INSERT INTO child VALUES ('a')", vec![]),
    ];
    assert_eq!(prepare(&store(), "t", tables), Vote::Commit);
    // Simulate a file from version 0.1.0, which did not have this table.
    let older = Connection::open(&path).unwrap();
    older.execute_batch("DROP TABLE unanimity_settings").unwrap();
    drop(older);
    let opened = store();
    assert_eq!(commit(&opened, "t"), Acknowledgement::Done);
    let orphan = execute("INSERT INTO child VALUES ('nobody')", vec![]);
    assert!(refused(prepare(&opened, "u", vec![orphan])).contains("FOREIGN KEY"));
    drop(opened);
    let loose = SqliteStore::new(&path, "sqlite").with_foreign_keys(Some(false));
    attach(&loose);
    let delete = execute("DELETE FROM t", vec![]);
    assert_eq!(prepare(&loose, "v", vec![delete]), Vote::Commit);
    drop(loose);
    // The replay uses the setting from the time of the vote, although the file now has another.
    let strict = SqliteStore::new(&path, "sqlite").with_foreign_keys(Some(true));
    attach(&strict);
    assert_eq!(commit(&strict, "v"), Acknowledgement::Done);
    let text = "SELECT count(*) FROM child".to_owned();
    let rows = answer(|reply| strict.fetch(text, vec![], reply)).unwrap();
    assert_eq!(rows.rows, [[1.into()]], "nothing was deleted with its parent");
    let orphan = execute("INSERT INTO child VALUES ('nobody')", vec![]);
    assert!(refused(prepare(&strict, "w", vec![orphan])).contains("FOREIGN KEY"));
}

#[test]
fn a_deferred_foreign_key_is_found_before_the_vote() {
    let file = TestFile::new();
    let store = SqliteStore::new(&file.path, "sqlite").with_foreign_keys(Some(true));
    attach(&store);
    let tables = "CREATE TABLE child (k TEXT REFERENCES t (k) DEFERRABLE INITIALLY DEFERRED)";
    file.outsider().execute_batch(tables).unwrap();
    let child = execute("INSERT INTO child VALUES ('a')", vec![]);
    assert!(refused(prepare(&store, "t", vec![child.clone()])).contains("foreign key"));
    assert_eq!(prepare(&store, "u", vec![child, insert("a", 1)]), Vote::Commit);
    assert_eq!(commit(&store, "u"), Acknowledgement::Done);
}

#[test]
fn forgotten_markers_go_with_the_next_commit() {
    let file = TestFile::new();
    let store = file.store();
    for transaction in ["t1", "t2"] {
        prepare(&store, transaction, vec![insert("a", 1)]);
        commit(&store, transaction);
    }
    store.forget(vec![id("t1")]);
    prepare(&store, "t3", vec![insert("a", 1)]);
    commit(&store, "t3");
    assert_eq!(file.rows("unanimity_applied"), 2);
    assert_eq!(commit(&store, "t1"), Acknowledgement::NeverPrepared);
    store.forget(vec![id("t2"), id("t3")]);
    store.close();
    assert_eq!(file.rows("unanimity_applied"), 0);
}

#[test]
fn markers_and_decisions_go_while_nothing_else_is_written() {
    let file = TestFile::new();
    let store = file.store();
    prepare(&store, "t1", vec![insert("a", 1)]);
    commit(&store, "t1");
    // Simulate the row that an enlisted connection writes.
    let decision = "INSERT INTO unanimity_decisions VALUES (?, 't1', 'COMMIT', 'store', '[]', '')";
    file.outsider().execute(decision, [cluster().as_str()]).unwrap();
    store.forget(vec![id("t1")]);
    let deadline = Instant::now() + Duration::from_secs(60);
    while file.rows("unanimity_applied") + file.rows("unanimity_decisions") > 0 {
        assert!(Instant::now() < deadline, "they are still there");
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(prepare(&store, "t2", vec![insert("a", 2)]), Vote::Commit);
}

#[test]
fn a_store_that_is_not_open_says_so_and_opens_again() {
    let file = TestFile::new();
    let store = SqliteStore::new(&file.path, "sqlite");
    assert!(refused(prepare(&store, "t", vec![insert("a", 1)])).contains("not open"));
    assert!(matches!(commit(&store, "t"), Acknowledgement::Unknown { .. }));
    assert!(content(&store).is_empty(), "reading needs no service");
    attach(&store);
    prepare(&store, "t", vec![insert("a", 1)]);
    store.close();
    assert!(matches!(abort(&store, "t"), Acknowledgement::Unknown { .. }));
    attach(&store);
    assert_eq!(commit(&store, "t"), Acknowledgement::Done);
    let nowhere = SqliteStore::new(file.path.join("x.db"), "sqlite");
    let error = nowhere.attach(&cluster(), &StoreName::new(STORE).unwrap()).unwrap_err();
    assert!(error.message.contains("x.db"), "{error}");
}

#[cfg(unix)]
#[test]
fn a_file_that_was_removed_or_replaced_is_neither_written_nor_read() {
    let file = TestFile::new();
    let store = file.store();
    let read = || answer(|reply| store.fetch("SELECT * FROM t".to_owned(), vec![], reply));
    assert!(read().is_ok());
    let aside = file.path.with_extension("aside");
    assert_eq!(prepare(&store, "t1", vec![insert("a", 1)]), Vote::Commit);
    std::fs::rename(&file.path, &aside).unwrap();
    assert!(matches!(commit(&store, "t1"), Acknowledgement::Unknown { .. }));
    assert!(read().unwrap_err().message.contains("removed or replaced"));
    std::fs::write(&file.path, "").unwrap();
    assert!(read().unwrap_err().message.contains("removed or replaced"));
    assert!(matches!(commit(&store, "t1"), Acknowledgement::Unknown { .. }));
    assert_eq!(abort(&store, "t1"), Acknowledgement::Done);
    let reason = refused(prepare(&store, "t2", vec![insert("b", 2)]));
    assert!(reason.contains("removed or replaced"), "{reason}");
    std::fs::rename(&aside, &file.path).unwrap();
    assert_eq!(prepare(&store, "t3", vec![insert("c", 3)]), Vote::Commit);
    assert_eq!(commit(&store, "t3"), Acknowledgement::Done);
    assert_eq!(content(&store), [vec!["c".into(), 3.into()]]);
}

#[test]
fn random_histories_with_crashes_leave_what_was_committed() {
    let mut random = Random::new();
    let file = TestFile::new();
    let mut store = file.store();
    let mut model: BTreeMap<String, i64> = BTreeMap::new();
    let mut open: Option<(String, Vec<(String, i64)>)> = None;
    for number in 0..150_i64 {
        if random.below(5) == 0 {
            drop(store);
            store = file.store();
        }
        let Some((transaction, effects)) = open.take() else {
            let effects: Vec<_> =
                (0..=random.below(3)).map(|_| (format!("k{}", random.below(6)), number)).collect();
            let operations = effects.iter().map(|(key, value)| insert(key, *value)).collect();
            let transaction = format!("t{number}");
            assert_eq!(prepare(&store, &transaction, operations), Vote::Commit);
            open = Some((transaction, effects));
            continue;
        };
        if random.below(3) == 0 {
            assert_eq!(abort(&store, &transaction), Acknowledgement::Done);
        } else {
            assert_eq!(commit(&store, &transaction), Acknowledgement::Done);
            model.extend(effects);
        }
    }
    let expected: Vec<Vec<Value>> =
        model.into_iter().map(|(key, value)| vec![Value::Text(key.into()), value.into()]).collect();
    assert_eq!(content(&store), expected);
}

#[test]
fn a_long_query_holds_up_no_other() {
    let file = TestFile::new();
    let store = file.store();
    let count = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 3000000) \
                 SELECT max(i) FROM n";
    let long = send(|reply| store.fetch(count.to_owned(), vec![], reply));
    assert_eq!(content(&store), Vec::<Vec<Value>>::new());
    assert!(long.try_recv().is_err(), "the short query came after the long one");
    assert_eq!(wait(&long).unwrap().rows, [[Value::Int(3_000_000)]]);
}

#[test]
fn a_batch_without_rows_executes_nothing() {
    let file = TestFile::new();
    let store = file.store();
    let empty = |statement: &str| {
        map(&[
            ("type", "execute".into()),
            ("statement", statement.into()),
            ("many", Value::Bool(true)),
            ("expect_rows", 0.into()),
        ])
    };
    let batch = vec![insert("a", 1), empty("INSERT INTO t VALUES (?, ?)"), empty("DELETE FROM t")];
    assert_eq!(prepare(&store, "t", batch), Vote::Commit);
    // The next store replays the staged row.
    store.close();
    drop(store);
    let store = file.store();
    assert_eq!(commit(&store, "t"), Acknowledgement::Done);
    assert_eq!(content(&store).len(), 1);
}
