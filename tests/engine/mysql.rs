//! Tests the MySQL participant against real MariaDB servers: all participant duties, and
//! MySQL-specific behaviour.
//!
//! Server and connection failures are tested in `mysql_restart.rs`. Each test has a separate
//! database and must leave nothing prepared in it. The file is long because its tests share one
//! server.

use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use unanimity::base::reply::Reply;
use unanimity::model::ids::{ClusterId, CoordinationId, StoreName};
use unanimity::model::outcome::{Acknowledgement, Vote};
use unanimity::model::request::{CoordinationRequest, RequestParts};
use unanimity::model::value::Value;
use unanimity::participants::{MySqlStore, Participant, ParticipantError, PrepareCall, Rows};

use crate::support::fenced::{PATIENCE, answer, delivery};
use crate::support::mariadb::MariaDbServer;

pub(super) fn runtime() -> &'static Runtime {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| Runtime::new().unwrap())
}

/// A store over a fresh database with the table `account(id, balance)`.
pub(super) struct Bank<'s> {
    pub(super) server: &'s MariaDbServer,
    pub(super) database: String,
    pub(super) store: MySqlStore,
}

impl Bank<'static> {
    pub(super) fn open() -> Self {
        Bank::on(MariaDbServer::shared())
    }
}

impl<'s> Bank<'s> {
    pub(super) fn on(server: &'s MariaDbServer) -> Self {
        let database = server.create_database();
        server.run(
            &database,
            "CREATE TABLE account (id BIGINT PRIMARY KEY, balance BIGINT NOT NULL \
             CHECK (balance >= 0)); INSERT INTO account VALUES (1, 100), (2, 100)",
        );
        let store = attached(&server.url(&database), "journal", "bank").unwrap();
        Self { server, database, store }
    }

    pub(super) fn balance(&self, id: i64) -> i64 {
        self.number(&format!("SELECT balance FROM account WHERE id = {id}"))
    }

    pub(super) fn number(&self, query: &str) -> i64 {
        let rows = self.server.run(&self.database, query);
        rows[0][0].as_ref().unwrap().parse().unwrap()
    }

    pub(super) fn count(&self, from: &str) -> i64 {
        self.number(&format!("SELECT count(*) FROM {from}"))
    }

    pub(super) fn wait_for(&self, what: &str, from: &str, count: i64) {
        let until = Instant::now() + PATIENCE;
        while self.count(from) != count {
            assert!(Instant::now() < until, "{what} did not come to {count}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    pub(super) fn wait_for_lock_waits(&self, count: i64) {
        let waiting = format!(
            "information_schema.INNODB_TRX AS t JOIN information_schema.PROCESSLIST AS p \
             ON p.ID = t.trx_mysql_thread_id AND p.DB = '{}' WHERE t.trx_state = 'LOCK WAIT'",
            self.database
        );
        let until = Instant::now() + PATIENCE;
        while self.count(&waiting) != count {
            assert!(Instant::now() < until, "not {count} transactions wait for a lock");
            // If polled sooner, the server returns a cached result.
            std::thread::sleep(Duration::from_millis(150));
        }
    }
}

impl Drop for Bank<'_> {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            assert_eq!(list(&self.store), Vec::<String>::new(), "something is left prepared");
        }
    }
}

pub(super) fn attached(
    url: &str,
    cluster: &str,
    name: &str,
) -> Result<MySqlStore, ParticipantError> {
    let store = MySqlStore::new(url, name, 1, 8, runtime().handle().clone())?;
    store.attach(&ClusterId::new(cluster).unwrap(), &StoreName::new(name).unwrap())?;
    Ok(store)
}

fn map(entries: &[(&str, Value)]) -> Value {
    Value::Map(entries.iter().map(|(key, value)| ((*key).into(), value.clone())).collect())
}

pub(super) fn execute(statement: &str, parameters: &[Value]) -> Value {
    map(&[
        ("type", "execute".into()),
        ("statement", statement.into()),
        ("parameters", Value::List(parameters.to_vec())),
    ])
}

fn expecting(mut operation: Value, rows: i64) -> Value {
    if let Value::Map(entries) = &mut operation {
        entries.push(("expect_rows".into(), rows.into()));
    }
    operation
}

pub(super) fn add(account: i64, amount: i64) -> Value {
    let statement = "UPDATE account SET balance = balance + ? WHERE id = ?";
    execute(statement, &[amount.into(), account.into()])
}

pub(super) fn prepare_call(
    store: &str,
    id: &str,
    operations: Vec<Value>,
    timeout: Duration,
) -> PrepareCall {
    let with_store = |body| match body {
        Value::Map(mut entries) => {
            entries.push(("store".into(), store.into()));
            Value::Map(entries)
        }
        other => other,
    };
    let parts = RequestParts {
        id: id.into(),
        kind: "two_phase_commit".into(),
        stores: vec![store.into()],
        operations: operations.into_iter().map(with_store).collect(),
        timeout_seconds: 60.0,
        consistency: "session".into(),
        metadata: Value::Map(vec![]),
    };
    PrepareCall {
        request: Arc::new(CoordinationRequest::check(parts).unwrap()),
        store: StoreName::new(store).unwrap(),
        timeout,
        attachment: None,
        fences: Arc::default(),
        attempt: None,
    }
}

pub(super) fn begin_prepare(
    store: &MySqlStore,
    id: &str,
    operations: Vec<Value>,
    timeout: Duration,
) -> Receiver<Vote> {
    let (sender, answers) = channel();
    let call = prepare_call("bank", id, operations, timeout);
    store.prepare(call, Reply::new(move |vote| drop(sender.send(vote))));
    answers
}

pub(super) fn prepare(store: &MySqlStore, id: &str, operations: Vec<Value>) -> Vote {
    begin_prepare(store, id, operations, PATIENCE).recv_timeout(PATIENCE).unwrap()
}

fn refusal(store: &MySqlStore, id: &str, operations: Vec<Value>) -> String {
    match prepare(store, id, operations) {
        Vote::Abort { reason }
        | Vote::CommittedBefore { reason }
        | Vote::Unreachable { reason } => reason.text,
        other => panic!("{other:?} is no refusal"),
    }
}

pub(super) fn commit(store: &MySqlStore, id: &str) -> Acknowledgement {
    answer(|reply| store.commit(delivery(id), reply))
}

pub(super) fn abort(store: &MySqlStore, id: &str) -> Acknowledgement {
    answer(|reply| store.abort(delivery(id), reply))
}

pub(super) fn list(store: &MySqlStore) -> Vec<String> {
    let ids = answer(|reply| store.list_prepared(reply)).unwrap();
    let mut ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
    ids.sort();
    ids
}

fn fetch(store: &MySqlStore, text: &str, values: &[Value]) -> Result<Rows, ParticipantError> {
    answer(|reply| store.fetch(text.to_owned(), values.to_vec(), reply))
}

#[test]
fn a_prepared_change_is_invisible_until_its_commit_and_commit_may_be_repeated() {
    let bank = Bank::open();
    assert_eq!(prepare(&bank.store, "c1", vec![add(1, -30), add(2, 30)]), Vote::Commit);
    assert_eq!((list(&bank.store), bank.balance(1)), (vec!["c1".to_owned()], 100));
    for _ in 0..2 {
        assert_eq!(commit(&bank.store, "c1"), Acknowledgement::Done);
        assert_eq!((bank.balance(1), bank.balance(2)), (70, 130));
    }
}

#[test]
fn an_abort_undoes_what_was_prepared_and_may_be_repeated() {
    let bank = Bank::open();
    assert_eq!(prepare(&bank.store, "c1", vec![add(1, -30)]), Vote::Commit);
    for _ in 0..2 {
        assert_eq!(abort(&bank.store, "c1"), Acknowledgement::Done);
    }
    assert_eq!(bank.balance(1), 100);
}

#[test]
fn an_unknown_id_is_acknowledged_by_abort_and_never_prepared_for_commit() {
    let bank = Bank::open();
    assert_eq!(commit(&bank.store, "nobody"), Acknowledgement::NeverPrepared);
    assert_eq!(abort(&bank.store, "stranger"), Acknowledgement::Done);
}

#[test]
fn commit_after_abort_and_abort_after_commit_are_final_words() {
    let bank = Bank::open();
    assert_eq!(prepare(&bank.store, "c1", vec![add(1, -30)]), Vote::Commit);
    assert_eq!(commit(&bank.store, "c1"), Acknowledgement::Done);
    let message = "it was already committed in this store".to_owned();
    assert_eq!(abort(&bank.store, "c1"), Acknowledgement::Failed { message });
    assert_eq!(abort(&bank.store, "c2"), Acknowledgement::Done);
    let message = "it was already aborted in this store".to_owned();
    assert_eq!(commit(&bank.store, "c2"), Acknowledgement::Failed { message });
    let reason = refusal(&bank.store, "c2", vec![add(1, -30)]);
    assert!(reason.contains("was already aborted or prepared"), "{reason}");
}

#[test]
fn a_failed_statement_aborts_with_operation_and_message_and_keeps_nothing() {
    let bank = Bank::open();
    for round in 0..3 {
        let id = format!("c{round}");
        let reason = refusal(&bank.store, &id, vec![add(2, 1), add(1, -101), add(2, 1)]);
        assert!(reason.starts_with(&format!("operation '{id}:1' failed")), "{reason}");
        assert!(reason.contains("error 4025"), "{reason}");
        assert_eq!((bank.balance(2), list(&bank.store)), (100, vec![]));
    }
    assert_eq!(prepare(&bank.store, "c0", vec![add(1, -100)]), Vote::Commit);
    assert_eq!(commit(&bank.store, "c0"), Acknowledgement::Done);
    assert_eq!(bank.balance(1), 0);
}

#[test]
fn a_number_of_rows_that_was_not_expected_aborts_and_keeps_nothing() {
    let bank = Bank::open();
    let reason = refusal(&bank.store, "c1", vec![add(1, -1), expecting(add(9, 1), 1)]);
    assert_eq!(reason, "operation 'c1:1' affected 0 rows, but expect_rows is 1");
    // A row that matches but is unchanged counts as affected.
    assert_eq!(prepare(&bank.store, "c2", vec![expecting(add(1, 0), 1)]), Vote::Commit);
    assert_eq!(commit(&bank.store, "c2"), Acknowledgement::Done);
}

#[test]
fn operations_that_cannot_be_done_are_refused_and_keep_nothing() {
    let bank = Bank::open();
    bank.server.run(
        &bank.database,
        "CREATE PROCEDURE sly() BEGIN COMMIT; END; CREATE PROCEDURE sly2() CREATE TABLE x (a INT)",
    );
    let put = map(&[("type", "put".into())]);
    let row = Value::List(vec![7.into(), 100.into()]);
    let cases = [
        (put, "only supports \"execute\""),
        (execute("/* a */ COMMIT", &[]), "transaction control statement"),
        (execute("SET sql_mode = ''", &[]), "changes the state of the connection"),
        (execute("TRUNCATE account", &[]), "causes an implicit commit"),
        (execute("CALL sly()", &[]), "error 1399"),
        (execute("CALL sly2()", &[]), "error 1399"),
        (execute("UPDATE account SET balance = ?", &[]), "has 0 parameters"),
        (execute("UPDATE nowhere SET a = 1", &[]), "error 1146"),
        // As many rows as there are parameters, and more.
        (execute("INSERT INTO account VALUES (?, ?)", &vec![row.clone(); 2]), "many=True"),
        (execute("INSERT INTO account VALUES (?, ?)", &vec![row; 3]), "many=True"),
        (execute("SELECT 1; DELETE FROM account", &[]), "error 1064"),
        (expecting(add(1, 1), -1), "expect_rows"),
    ];
    for (index, (operation, expected)) in cases.into_iter().enumerate() {
        let id = format!("c{index}");
        let reason = refusal(&bank.store, &id, vec![add(1, 5), operation]);
        assert!(reason.contains(expected) && reason.contains(&format!("'{id}:1'")), "{reason}");
        assert_eq!((bank.balance(1), list(&bank.store)), (100, vec![]));
    }
}

#[test]
fn tables_that_cannot_be_rolled_back_are_refused_with_the_cure() {
    let server = MariaDbServer::shared();
    let database = server.create_database();
    server.run(
        &database,
        "CREATE TABLE account (id BIGINT PRIMARY KEY, balance BIGINT); \
         CREATE TABLE log (a INT) ENGINE = MyISAM; CREATE TABLE notes (a INT) ENGINE = Aria",
    );
    let store = attached(&server.url(&database), "journal", "bank").unwrap();
    for table in ["log", "`Notes`"] {
        let insert = execute(&format!("INSERT INTO {table} VALUES (1)"), &[]);
        let reason = refusal(&store, "c1", vec![add(1, 5), insert]);
        assert!(reason.contains("'c1:1'") && reason.contains("ENGINE = InnoDB"), "{reason}");
    }
    let rows = server.run(&database, "SELECT (SELECT count(*) FROM log), count(*) FROM notes");
    assert_eq!(rows, [[Some("0".to_owned()), Some("0".to_owned())]]);
    assert_eq!(prepare(&store, "c2", vec![execute("DELETE FROM account", &[])]), Vote::Commit);
    assert_eq!(abort(&store, "c2"), Acknowledgement::Done);
}

#[test]
fn reading_alone_is_voted_read_only_and_a_select_that_writes_is_prepared() {
    let bank = Bank::open();
    assert_eq!(prepare(&bank.store, "c0", vec![]), Vote::ReadOnly);
    let read = execute("SELECT * FROM account WHERE id = ?", &[1.into()]);
    assert_eq!(prepare(&bank.store, "c1", vec![expecting(read.clone(), 1)]), Vote::ReadOnly);
    let reason = refusal(&bank.store, "c2", vec![expecting(read, 2)]);
    assert!(reason.contains("affected 1 rows, but expect_rows is 2"), "{reason}");
    assert_eq!(bank.count("unanimity_prepared"), 0);
    bank.server.run(
        &bank.database,
        "CREATE FUNCTION emptied(one BIGINT) RETURNS INT MODIFIES SQL DATA \
         BEGIN UPDATE account SET balance = 0 WHERE id = one; RETURN 1; END",
    );
    let call = execute("SELECT emptied(?)", &[1.into()]);
    assert_eq!(prepare(&bank.store, "c3", vec![call]), Vote::Commit);
    assert_eq!(bank.balance(1), 100);
    assert_eq!(commit(&bank.store, "c3"), Acknowledgement::Done);
    assert_eq!(bank.balance(1), 0);
}

#[test]
fn two_databases_of_one_server_take_part_in_one_coordination() {
    let (one, two) = (Bank::open(), Bank::open());
    let other = attached(&two.server.url(&two.database), "journal", "bank").unwrap();
    assert_eq!(prepare(&one.store, "c1", vec![add(1, -30)]), Vote::Commit);
    assert_eq!(prepare(&other, "c1", vec![add(1, 30)]), Vote::Commit);
    assert_eq!((list(&one.store), list(&other)), (vec!["c1".to_owned()], vec!["c1".to_owned()]));
    assert_eq!(commit(&one.store, "c1"), Acknowledgement::Done);
    assert_eq!(list(&other), ["c1"]);
    assert_eq!(commit(&other, "c1"), Acknowledgement::Done);
    assert_eq!((one.balance(1), two.balance(1)), (70, 130));
}

#[test]
fn only_this_journals_and_this_stores_work_is_listed() {
    let bank = Bank::open();
    let foreign = attached(&bank.server.url(&bank.database), "another", "bank").unwrap();
    assert_eq!(prepare(&bank.store, "mine:1", vec![add(1, -30)]), Vote::Commit);
    assert_eq!(prepare(&foreign, "theirs", vec![add(2, -30)]), Vote::Commit);
    assert_eq!((list(&bank.store), list(&foreign)), (vec!["mine:1".into()], vec!["theirs".into()]));
    assert_eq!(abort(&bank.store, "mine:1"), Acknowledgement::Done);
    assert_eq!(abort(&foreign, "theirs"), Acknowledgement::Done);
}

#[test]
fn long_and_strange_ids_are_listed_and_committed_like_others() {
    let bank = Bank::open();
    let (long, other) = ("\u{10348}".repeat(128), "\u{e9}".repeat(128));
    for id in [long.as_str(), other.as_str(), r"it's \ a:%'; DROP TABLE account; --"] {
        assert_eq!(prepare(&bank.store, id, vec![add(1, -1)]), Vote::Commit);
        assert_eq!(list(&bank.store), [id]);
        for _ in 0..2 {
            assert_eq!(commit(&bank.store, id), Acknowledgement::Done);
        }
    }
    assert_eq!(bank.balance(1), 97);
    bank.store.forget(vec![CoordinationId::new(&long).unwrap()]);
    bank.wait_for("kept ids", "unanimity_xids", 1);
}

#[test]
fn forgotten_markers_are_deleted_while_others_are_prepared() {
    let bank = Bank::open();
    assert_eq!(prepare(&bank.store, "held", vec![add(2, -1)]), Vote::Commit);
    let ids: Vec<String> = (0..5).map(|index| format!("c{index}")).collect();
    for id in &ids {
        assert_eq!(prepare(&bank.store, id, vec![add(1, -1)]), Vote::Commit);
        assert_eq!(commit(&bank.store, id), Acknowledgement::Done);
    }
    assert_eq!(bank.count("unanimity_prepared"), 5);
    bank.store.forget(ids.iter().map(|id| CoordinationId::new(id).unwrap()).collect());
    bank.wait_for("markers", "unanimity_prepared", 0);
    assert_eq!(commit(&bank.store, "c0"), Acknowledgement::NeverPrepared);
    assert_eq!(commit(&bank.store, "held"), Acknowledgement::Done);
}

#[test]
fn a_lock_that_does_not_come_aborts_at_the_timeout() {
    let bank = Bank::open();
    assert_eq!(prepare(&bank.store, "holder", vec![add(1, -1)]), Vote::Commit);
    let timeout = crate::postgres::SHORT;
    let began = Instant::now();
    let vote = begin_prepare(&bank.store, "late", vec![add(2, 1), add(1, -1)], timeout);
    let vote = vote.recv_timeout(PATIENCE).unwrap();
    assert!(began.elapsed() >= timeout, "after {:?}", began.elapsed());
    assert!(matches!(&vote, Vote::Abort { reason } if reason.contains("'late:1'")), "{vote:?}");
    assert_eq!(commit(&bank.store, "holder"), Acknowledgement::Done);
    assert_eq!((bank.balance(1), bank.balance(2)), (99, 100));
}

#[test]
fn an_abort_stops_a_prepare_that_waits() {
    let bank = Bank::open();
    assert_eq!(prepare(&bank.store, "holder", vec![add(1, -1)]), Vote::Commit);
    let waiting = begin_prepare(&bank.store, "waiter", vec![add(1, -1)], PATIENCE);
    bank.wait_for_lock_waits(1);
    assert_eq!(abort(&bank.store, "waiter"), Acknowledgement::Done);
    let vote = waiting.recv_timeout(PATIENCE).unwrap();
    assert!(matches!(vote, Vote::Abort { .. }), "{vote:?}");
    assert_eq!(commit(&bank.store, "holder"), Acknowledgement::Done);
    assert_eq!(bank.balance(1), 99);
}

#[test]
fn commits_get_through_while_every_other_connection_waits_for_them() {
    let bank = Bank::open();
    assert_eq!(prepare(&bank.store, "holder", vec![add(1, -1)]), Vote::Commit);
    let ids: Vec<String> = (0..16).map(|index| format!("w{index}")).collect();
    let begin =
        |id: &String| (id.clone(), begin_prepare(&bank.store, id, vec![add(1, -1)], PATIENCE));
    let mut waiting: Vec<_> = ids.iter().map(begin).collect();
    assert_eq!(commit(&bank.store, "holder"), Acknowledgement::Done);
    while !waiting.is_empty() {
        let until = Instant::now() + PATIENCE;
        let next = loop {
            let answered = waiting.iter().position(|(_, vote)| vote.try_recv().is_ok());
            if let Some(index) = answered {
                break index;
            }
            assert!(Instant::now() < until, "no prepare went on");
            std::thread::sleep(Duration::from_millis(2));
        };
        assert_eq!(commit(&bank.store, &waiting.swap_remove(next).0), Acknowledgement::Done);
    }
    assert_eq!(bank.balance(1), 83);
}

#[test]
fn values_come_back_as_they_went_in() {
    let bank = Bank::open();
    let cases: Vec<(&str, Value, Value)> = vec![
        ("BOOLEAN", Value::Bool(true), 1.into()),
        ("TINYINT", (-7).into(), (-7).into()),
        ("BIGINT", i64::MIN.into(), i64::MIN.into()),
        ("BIGINT UNSIGNED", "18446744073709551615".into(), "18446744073709551615".into()),
        ("FLOAT", Value::Float(0.1), Value::Float(0.1)),
        ("DOUBLE", Value::Float(1e300), Value::Float(1e300)),
        ("TEXT", "\u{e9} '\" \\ \n \u{1f600}".into(), "\u{e9} '\" \\ \n \u{1f600}".into()),
        ("VARCHAR(9)", "a ".into(), "a ".into()),
        ("BLOB", Value::Bytes(vec![0, 255, 92]), Value::Bytes(vec![0, 255, 92])),
        ("VARBINARY(9)", Value::Bytes(vec![9]), Value::Bytes(vec![9])),
        ("JSON", map(&[("a", 1.into())]), r#"{"a":1}"#.into()),
        ("DECIMAL(30,2)", "123456789012345678901.50".into(), "123456789012345678901.50".into()),
        ("DATE", "2024-02-29".into(), "2024-02-29".into()),
        ("DATETIME(3)", "2024-02-29 12:00:00.5".into(), "2024-02-29 12:00:00.500".into()),
        ("DATETIME", "2024-02-29 12:00:00".into(), "2024-02-29 12:00:00".into()),
        ("TIME", "-26:00:01".into(), "-26:00:01".into()),
        ("YEAR", 2024.into(), 2024.into()),
        ("BIT(9)", 257.into(), 257.into()),
        ("ENUM('happy')", "happy".into(), "happy".into()),
        ("INT", Value::Null, Value::Null),
    ];
    for (index, (of, given, expected)) in cases.into_iter().enumerate() {
        bank.server.run(&bank.database, &format!("CREATE TABLE v{index} (a {of})"));
        let insert = execute(&format!("INSERT INTO v{index} VALUES (?)"), &[given]);
        let id = format!("c{index}");
        assert_eq!(prepare(&bank.store, &id, vec![insert]), Vote::Commit, "{of}");
        assert_eq!(commit(&bank.store, &id), Acknowledgement::Done);
        let rows = fetch(&bank.store, &format!("SELECT a FROM v{index} -- all"), &[]).unwrap();
        assert_eq!(rows.columns, ["a"]);
        assert_eq!(rows.rows, [[expected]], "{of}");
    }
}

#[test]
fn fetch_reads_with_parameters_keeps_order_and_refuses_to_write() {
    let bank = Bank::open();
    let text = "SELECT id, balance AS id, id IS NULL AS old FROM account \
                WHERE id >= ? ORDER BY account.id DESC;";
    let rows = fetch(&bank.store, text, &[1.into()]).unwrap();
    assert_eq!(rows.columns, ["id", "id", "old"]);
    let row = |id: i64| vec![id.into(), 100.into(), 0.into()];
    assert_eq!(rows.rows, [row(2), row(1)]);
    let error = fetch(&bank.store, "DELETE FROM account", &[]).unwrap_err();
    assert!(error.message.contains("error 1792"), "{error}");
    let error = fetch(&bank.store, "SELECT ?", &[]).unwrap_err();
    assert!(error.message.contains("has 0 parameters"), "{error}");
    // The connection that was used for reading can write again.
    assert_eq!(prepare(&bank.store, "c1", vec![add(1, -1)]), Vote::Commit);
    assert_eq!(commit(&bank.store, "c1"), Acknowledgement::Done);
}

#[test]
fn servers_that_break_promises_and_unreachable_ones_are_refused_without_the_password() {
    let server = MariaDbServer::start(&["--read-only=1"]);
    let error = attached(&server.url("mysql"), "journal", "bank").err().unwrap();
    assert!(error.message.contains("use the primary"), "{error}");
    let port = crate::support::port::reserve();
    let url = &format!("mysql://ann:secret@127.0.0.1:{port}/nowhere");
    let error = attached(url, "journal", "bank").err().unwrap().message;
    assert!(error.contains(&format!("127.0.0.1:{port}, database 'nowhere'")), "{error}");
    assert!(
        error.contains("check that the server is running") && !error.contains("secret"),
        "{error}"
    );
}

#[test]
fn a_closed_store_answers_that_it_is_closed_and_can_be_attached_again() {
    let bank = Bank::open();
    assert_eq!(prepare(&bank.store, "c1", vec![add(1, -1)]), Vote::Commit);
    bank.store.close();
    assert!(refusal(&bank.store, "c2", vec![add(1, -1)]).contains("is closed"));
    assert!(matches!(commit(&bank.store, "c1"), Acknowledgement::Unknown { .. }));
    let name = StoreName::new("bank").unwrap();
    bank.store.attach(&ClusterId::new("journal").unwrap(), &name).unwrap();
    assert_eq!(commit(&bank.store, "c1"), Acknowledgement::Done);
    assert_eq!(bank.balance(1), 99);
}
