//! Tests the PostgreSQL, SQLite and MariaDB outboxes. A request written in the user's transaction
//! is delivered after the commit, and retried until it is accepted. Uses real servers and a test
//! sink.
//!
//! Executing the accepted requests is tested elsewhere.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

#[cfg(feature = "mysql")]
use mysql_async::prelude::Queryable as _;
use rusqlite::types::Value;
use tempfile::TempDir;
use tokio::runtime::Runtime;
use unanimity::base::reply::Reply;
use unanimity::model::request::CoordinationRequest;
use unanimity::model::time::Timestamp;
#[cfg(feature = "mysql")]
use unanimity::participants::MySqlStore;
use unanimity::participants::outbox::{Acceptance, Outbox, OutboxSink};
use unanimity::participants::{PostgresStore, SqliteStore};

#[cfg(feature = "mysql")]
use crate::support::mariadb::MariaDbServer;
use crate::support::postgres::PostgresCluster;

const PATIENCE: Duration = Duration::from_secs(60);

fn runtime() -> &'static Runtime {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| Runtime::new().unwrap())
}

type Answer = Box<dyn Fn(&str, u32) -> Acceptance + Send + Sync>;

/// Reports each request, and responds based on its id and delivery count.
struct Sink {
    came: Mutex<Sender<CoordinationRequest>>,
    counts: Mutex<BTreeMap<String, u32>>,
    answer: Answer,
}

impl OutboxSink for Sink {
    fn accept(&self, request: CoordinationRequest, _: Timestamp, reply: Reply<Acceptance>) {
        let id = request.id.as_str().to_owned();
        let count = {
            let mut counts = self.counts.lock().unwrap();
            let count = counts.entry(id.clone()).or_default();
            *count += 1;
            *count
        };
        let acceptance = (self.answer)(&id, count);
        // The test may have stopped listening.
        let _ = self.came.lock().unwrap().send(request);
        reply.send(acceptance);
    }
}

/// A test database.
trait Database: Sized {
    /// A query that returns a row if the table exists.
    const THERE: &'static str;

    /// Creates a new database.
    fn new() -> Self;

    /// Serves the database's outbox through a dedicated store.
    fn begin(&self, sink: Arc<Sink>) -> Outbox;

    /// Runs statements, each of which ends with a semicolon.
    fn run(&self, text: &str);

    /// Returns the rows of a query.
    fn read(&self, query: &str) -> Vec<Vec<Option<String>>>;

    /// Serves the outbox and waits until the table exists.
    fn serve(&self, answer: Answer) -> (Outbox, Receiver<CoordinationRequest>, Arc<Sink>) {
        let (sender, came) = channel();
        let sink = Arc::new(Sink { came: Mutex::new(sender), counts: Mutex::default(), answer });
        let outbox = self.begin(sink.clone());
        let until = Instant::now() + PATIENCE;
        while self.read(Self::THERE).is_empty() {
            assert!(Instant::now() < until, "there is no table");
            std::thread::sleep(Duration::from_millis(5));
        }
        (outbox, came, sink)
    }

    fn wait_for_rows(&self, wanted: i64) {
        let until = Instant::now() + PATIENCE;
        while self.read("SELECT count(*) FROM unanimity_outbox")[0][0] != Some(wanted.to_string()) {
            assert!(Instant::now() < until, "there are not {wanted} rows");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

struct InPostgres<'c> {
    cluster: &'c PostgresCluster,
    name: String,
}

impl Database for InPostgres<'_> {
    const THERE: &'static str = "SELECT 1 FROM pg_tables WHERE tablename = 'unanimity_outbox'";

    fn new() -> Self {
        let cluster = PostgresCluster::shared();
        Self { cluster, name: cluster.create_database() }
    }

    fn begin(&self, sink: Arc<Sink>) -> Outbox {
        let dsn = self.cluster.dsn(&self.name);
        let handle = runtime().handle().clone();
        PostgresStore::new(&dsn, "bank", 1, 4, handle).unwrap().serve_outbox(sink)
    }

    fn run(&self, text: &str) {
        self.cluster.query(&self.name, text);
    }

    fn read(&self, query: &str) -> Vec<Vec<Option<String>>> {
        self.cluster.query(&self.name, query)
    }
}

struct InSqlite(TempDir);

impl InSqlite {
    fn connect(&self) -> rusqlite::Connection {
        unanimity::db::sqlite::initialize();
        let connection = rusqlite::Connection::open(self.0.path().join("rows.db")).unwrap();
        connection.busy_timeout(PATIENCE).unwrap();
        connection
    }
}

impl Database for InSqlite {
    const THERE: &'static str = "SELECT 1 FROM sqlite_schema WHERE name = 'unanimity_outbox'";

    fn new() -> Self {
        let new = Self(tempfile::tempdir().unwrap());
        new.connect().execute_batch("PRAGMA journal_mode = WAL; CREATE TABLE own (a INT)").unwrap();
        new
    }

    fn begin(&self, sink: Arc<Sink>) -> Outbox {
        let store = SqliteStore::new(self.0.path().join("rows.db"), "bank");
        store.serve_outbox(runtime().handle(), sink)
    }

    fn run(&self, text: &str) {
        self.connect().execute_batch(text).unwrap();
    }

    fn read(&self, query: &str) -> Vec<Vec<Option<String>>> {
        let connection = self.connect();
        let mut statement = connection.prepare(query).unwrap();
        let columns = statement.column_count();
        let text = |value| match value {
            Value::Null => None,
            Value::Integer(number) => Some(number.to_string()),
            Value::Text(text) => Some(text),
            other => Some(format!("{other:?}")),
        };
        let rows = statement.query_map([], |row| {
            (0..columns).map(|index| row.get(index).map(text)).collect::<Result<Vec<_>, _>>()
        });
        rows.unwrap().map(Result::unwrap).collect()
    }
}

#[cfg(feature = "mysql")]
struct InMariaDb<'s> {
    server: &'s MariaDbServer,
    name: String,
}

#[cfg(feature = "mysql")]
impl Database for InMariaDb<'_> {
    const THERE: &'static str = "SELECT 1 FROM information_schema.TABLES \
         WHERE TABLE_NAME = 'unanimity_outbox' AND TABLE_SCHEMA = DATABASE()";

    fn new() -> Self {
        let server = MariaDbServer::shared();
        Self { server, name: server.create_database() }
    }

    fn begin(&self, sink: Arc<Sink>) -> Outbox {
        let url = self.server.url(&self.name);
        let handle = runtime().handle().clone();
        MySqlStore::new(&url, "bank", 1, 4, handle).unwrap().serve_outbox(sink)
    }

    fn run(&self, text: &str) {
        let url = self.server.url(&self.name);
        runtime().block_on(async {
            let mut connection = mysql_async::Conn::from_url(url).await.unwrap();
            for statement in text.split(';').filter(|statement| !statement.trim().is_empty()) {
                connection.query_drop(statement).await.unwrap();
            }
            connection.disconnect().await.unwrap();
        });
    }

    fn read(&self, query: &str) -> Vec<Vec<Option<String>>> {
        self.server.run(&self.name, query)
    }
}

/// Generates a test for each of these functions and each database.
macro_rules! in_each_database {
    ($($test:ident)*) => {
        mod in_postgres {
            $(#[test] fn $test() { super::$test::<super::InPostgres<'_>>() })*
        }
        mod in_sqlite {
            $(#[test] fn $test() { super::$test::<super::InSqlite>() })*
        }
        #[cfg(feature = "mysql")]
        mod in_mariadb {
            $(#[test] fn $test() { super::$test::<super::InMariaDb<'_>>() })*
        }
    };
}

in_each_database! {
    what_a_transaction_wrote_is_handed_over_when_it_is_committed_and_not_before
    more_than_a_portion_is_handed_over_in_order_and_once
    what_is_not_wanted_yet_comes_again_and_what_is_refused_stays_with_its_reason
    what_is_not_wanted_yet_is_not_overtaken_by_what_was_written_after_it_on_its_key
    what_is_not_wanted_for_long_is_offered_ever_less_often
    two_that_serve_one_outbox_hand_each_request_over_once
}

fn insert(id: &str) -> String {
    format!(
        "INSERT INTO unanimity_outbox (id, participating_stores, operations) VALUES ('{id}', \
         '[\"index\"]', '[{{\"store\": \"index\", \"type\": \"put\", \"key\": \"{id}\"}}]');"
    )
}

fn accepting() -> Answer {
    Box::new(|_, _| Acceptance::Accepted)
}

fn close(outbox: Outbox) {
    runtime().block_on(outbox.close());
}

fn what_a_transaction_wrote_is_handed_over_when_it_is_committed_and_not_before<D: Database>() {
    let database = D::new();
    let (outbox, came, _) = database.serve(accepting());
    database.run("CREATE TABLE t (a INT);");
    database.run(&format!("BEGIN; {} ROLLBACK;", insert("undone")));
    database.run(&format!("BEGIN; INSERT INTO t VALUES (1); {} COMMIT;", insert("done")));
    let request = came.recv_timeout(PATIENCE).unwrap();
    assert_eq!((request.id.as_str(), request.kind.as_str()), ("done", "eventual_consistency"));
    assert_eq!(request.operations[0].body.get("key"), Some(&"done".into()));
    assert_eq!(request.consistency.as_str(), "eventual");
    database.wait_for_rows(0);
    close(outbox);
    assert!(came.try_recv().is_err());
}

fn more_than_a_portion_is_handed_over_in_order_and_once<D: Database>() {
    let database = D::new();
    let (outbox, came, sink) = database.serve(accepting());
    let all: Vec<String> = (0..250).map(|number| format!("r{number}")).collect();
    let inserts: String = all.iter().map(|id| insert(id)).collect();
    database.run(&format!("BEGIN; {inserts} COMMIT;"));
    let got: Vec<String> =
        all.iter().map(|_| came.recv_timeout(PATIENCE).unwrap().id.as_str().to_owned()).collect();
    assert_eq!(got, all);
    database.wait_for_rows(0);
    close(outbox);
    assert!(sink.counts.lock().unwrap().values().all(|count| *count == 1));
}

fn what_is_not_wanted_yet_comes_again_and_what_is_refused_stays_with_its_reason<D: Database>() {
    let database = D::new();
    let answer = |id: &str, count: u32| match (id, count) {
        ("late", 1) => Acceptance::Later("not yet".to_owned()),
        ("bad", _) => Acceptance::Refused("no such store".to_owned()),
        _ => Acceptance::Accepted,
    };
    let (outbox, _came, sink) = database.serve(Box::new(answer));
    let unreadable = "INSERT INTO unanimity_outbox (id, participating_stores, operations) \
                      VALUES ('odd', '[1]', '[]');";
    database.run(&format!("{}{}{}{unreadable}", insert("late"), insert("bad"), insert("good")));
    database.wait_for_rows(2);
    let kept = database.read("SELECT id, refused FROM unanimity_outbox ORDER BY id");
    let row = |id: &str, why: &str| vec![Some(id.to_owned()), Some(why.to_owned())];
    let odd = "participating_stores must contain only store names, got int";
    assert_eq!(kept, [row("bad", "no such store"), row("odd", odd)]);
    let counts = sink.counts.lock().unwrap().clone();
    assert_eq!((counts["late"], counts["bad"], counts["good"]), (2, 1, 1));
    close(outbox);
    // Once the row is fixed, it is delivered again.
    let (outbox, _came, _) = database.serve(accepting());
    database.run("UPDATE unanimity_outbox SET refused = NULL WHERE id = 'bad';");
    database.wait_for_rows(1);
    close(outbox);
}

fn what_is_not_wanted_yet_is_not_overtaken_by_what_was_written_after_it_on_its_key<D: Database>() {
    let database = D::new();
    let answer = |id: &str, count: u32| match (id, count) {
        ("a1" | "none1", 1..=2) => Acceptance::Later("not yet".to_owned()),
        ("a3", _) => Acceptance::Refused("never".to_owned()),
        _ => Acceptance::Accepted,
    };
    let row = |id: &str, key: &str| {
        format!(
            "INSERT INTO unanimity_outbox (id, participating_stores, operations) VALUES ('{id}', \
             '[\"index\"]', '[{{\"store\": \"index\", \"type\": \"put\"{key}}}]');"
        )
    };
    let [a, b, ab] = ["a", "b", "a\"}, {\"store\": \"index\", \"type\": \"put\", \"key\": \"b"]
        .map(|key| format!(", \"key\": \"{key}\""));
    let rows = [
        ("a1", &*a),
        ("b1", &*b),
        ("a2", &*a),
        ("none1", ""),
        ("ab", &*ab),
        ("b2", &*b),
        ("a3", &*a),
        ("a4", &*a),
        ("none2", ""),
    ];
    let (outbox, came, _) = database.serve(Box::new(answer));
    let inserts: String = rows.iter().map(|(id, key)| row(id, key)).collect();
    database.run(&format!("BEGIN; {inserts} COMMIT;"));
    database.wait_for_rows(1);
    close(outbox);
    let came: Vec<String> = came.try_iter().map(|request| request.id.to_string()).collect();
    assert_eq!(came.len(), rows.len() + 4, "{came:?}");
    let at = |id: &str| came.iter().rposition(|other| other == id).unwrap();
    let once = |id: &str| came.iter().filter(|other| *other == id).count() == 1;
    assert!(["b1", "a2", "ab", "b2", "a4", "none2"].into_iter().all(once), "{came:?}");
    let on_a = ["a1", "a2", "ab", "a3", "a4"].map(at);
    let on_b = ["b1", "ab", "b2"].map(at);
    assert!(on_a.is_sorted() && on_b.is_sorted() && at("none1") < at("none2"), "{came:?}");
    assert!(at("b1") < at("a1"), "other keys do not wait: {came:?}");
}

fn what_is_not_wanted_for_long_is_offered_ever_less_often<D: Database>() {
    let database = D::new();
    let (outbox, came, _) = database.serve(Box::new(|_, _| Acceptance::Later("no".to_owned())));
    let began = Instant::now();
    database.run(&insert("never"));
    for _ in 0..6 {
        came.recv_timeout(PATIENCE).unwrap();
    }
    assert!(began.elapsed() > Duration::from_millis(500), "{:?}", began.elapsed());
    close(outbox);
}

fn two_that_serve_one_outbox_hand_each_request_over_once<D: Database>() {
    let database = D::new();
    let (one, came_to_one, _) = database.serve(accepting());
    let (other, came_to_other, _) = database.serve(accepting());
    let count = crate::support::seed::sized(50, 200);
    for number in 0..count {
        database.run(&insert(&format!("r{number}")));
    }
    database.wait_for_rows(0);
    close(one);
    close(other);
    let mut got: Vec<String> =
        came_to_one.try_iter().chain(came_to_other.try_iter()).map(|r| r.id.to_string()).collect();
    got.sort();
    let mut all: Vec<String> = (0..count).map(|number| format!("r{number}")).collect();
    all.sort();
    assert_eq!(got, all);
}

#[test]
fn a_postgres_server_that_dies_loses_nothing_and_what_was_not_deleted_comes_again() {
    let mut cluster = PostgresCluster::start(8);
    let name = cluster.create_database();
    let (outbox, _came, sink) =
        InPostgres { cluster: &cluster, name: name.clone() }.serve(accepting());
    for round in 0..3 {
        for number in 0..20 {
            cluster.query(&name, &insert(&format!("r{round}-{number}")));
        }
        cluster.crash();
        cluster.resume();
    }
    InPostgres { cluster: &cluster, name }.wait_for_rows(0);
    close(outbox);
    assert_eq!(sink.counts.lock().unwrap().len(), 60);
}

#[test]
#[cfg(feature = "mysql")]
fn a_mariadb_server_that_dies_loses_nothing_and_what_was_not_deleted_comes_again() {
    let mut server = MariaDbServer::start(&[]);
    let name = server.create_database();
    let (outbox, _came, sink) =
        InMariaDb { server: &server, name: name.clone() }.serve(accepting());
    for round in 0..2 {
        for number in 0..20 {
            server.run(&name, insert(&format!("r{round}-{number}")).trim_end_matches(';'));
        }
        server.kill();
        server.resume();
    }
    InMariaDb { server: &server, name }.wait_for_rows(0);
    close(outbox);
    assert_eq!(sink.counts.lock().unwrap().len(), 40);
}
