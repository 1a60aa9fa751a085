//! Measures the MySQL store's transactions per second against the same two updates in plain XA.
//!
//! Prints one JSON line per subject and number of callers. A store transaction prepares and commits
//! two updates directly through the port, without a journal. The baseline sends XA START, UPDATE,
//! UPDATE, XA END, XA PREPARE and XA COMMIT sequentially, on one connection per caller. Each caller
//! uses separate rows and waits for each response. The benchmark starts Debian's MariaDB, with its
//! data on disk and `innodb_flush_log_at_trx_commit = 1`. `cargo bench --bench mysql -- 5` runs
//! each measurement for five seconds.

#[path = "../tests/engine/support/empty_data.rs"]
mod empty_data;
#[path = "../tests/engine/support/mariadb.rs"]
#[allow(dead_code, reason = "tests need more of it")]
mod mariadb_server;
#[path = "../tests/engine/support/pool.rs"]
mod pool;
#[path = "../tests/engine/support/port.rs"]
mod port;

use std::sync::Arc;
use std::time::{Duration, Instant};

use mariadb_server::MariaDbServer;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Opts};
use tokio::task::JoinSet;
use unanimity::base::reply::answer_of;
use unanimity::model::ids::{ClusterId, CoordinationId, StoreName};
use unanimity::model::outcome::{Acknowledgement, Vote};
use unanimity::model::request::{CoordinationRequest, RequestParts};
use unanimity::model::value::Value;
use unanimity::participants::{DeliveryCall, MySqlStore, Participant, PrepareCall};

const CALLERS: [usize; 3] = [1, 16, 64];
const STORE: &str = "mysql";
const TIMEOUT: Duration = Duration::from_secs(30);
/// Matches the engine's batch size.
const FORGOTTEN_AT_ONCE: usize = 64;
/// The value that every update writes.
const CONTENT: &str = "0123456789abcdef0123456789abcdef";
const UPDATE: &str = "UPDATE bench SET content = ?, changes = changes + 1 WHERE id = ?";

fn main() {
    // Ignore the options that Cargo adds, which start with a dash.
    let word = std::env::args().skip(1).find(|it| !it.starts_with('-'));
    let run = Duration::from_secs_f64(word.and_then(|word| word.parse().ok()).unwrap_or(2.0));
    let server = MariaDbServer::start(&[]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime starts");
    make_rows(&server);
    let url = server.url("bench");
    for callers in CALLERS {
        let rate = runtime.block_on(bare(&url, callers, run));
        report("bare XA", callers, rate);
        let handle = runtime.handle().clone();
        let store = MySqlStore::new(&url, STORE, 1, callers + 2, handle).expect("a good url");
        let cluster = ClusterId::new("bench").expect("is short");
        store.attach(&cluster, &name()).expect("the server is good");
        let rate = runtime.block_on(ours(Arc::new(store), callers, run));
        report("MySqlStore, prepare and commit", callers, rate);
    }
}

fn report(subject: &str, callers: usize, rate: f64) {
    println!(
        "{{\"mysql\": \"{subject}\", \"callers\": {callers}, \
         \"transactions_per_second\": {rate:.0}}}"
    );
}

fn name() -> StoreName {
    StoreName::new(STORE).expect("is short")
}

async fn connected(url: &str) -> Conn {
    Conn::new(Opts::from_url(url).expect("a good url")).await.expect("it connects")
}

fn make_rows(server: &MariaDbServer) {
    for statement in [
        "CREATE DATABASE bench",
        "CREATE TABLE bench.bench (id INT PRIMARY KEY, content TEXT, changes INT) ENGINE=InnoDB",
        "INSERT INTO bench.bench SELECT seq, '', 0 FROM bench.seq_0_to_999",
    ] {
        server.run("mysql", statement);
    }
}

/// Returns the transactions per second of callers that each run sequentially until time is up.
async fn rate<F>(callers: usize, run: Duration, caller: impl Fn(usize, Instant) -> F) -> f64
where
    F: Future<Output = u32> + Send + 'static,
{
    let began = Instant::now();
    let mut all: JoinSet<u32> = (0..callers).map(|number| caller(number, began + run)).collect();
    let mut done = 0;
    while let Some(count) = all.join_next().await {
        done += count.expect("a caller does not panic");
    }
    f64::from(done) / began.elapsed().as_secs_f64()
}

async fn bare(url: &str, callers: usize, run: Duration) -> f64 {
    rate(callers, run, |caller, until| {
        let url = url.to_owned();
        async move {
            let mut connection = connected(&url).await;
            let mut done = 0;
            while Instant::now() < until {
                let xid = format!("'bare-{callers}-{caller}-{done}'");
                connection.query_drop(format!("XA START {xid}")).await.expect("it begins");
                for row in rows(caller) {
                    connection.exec_drop(UPDATE, (CONTENT, row)).await.expect("it is done");
                }
                for verb in ["END", "PREPARE", "COMMIT"] {
                    connection.query_drop(format!("XA {verb} {xid}")).await.expect("it is done");
                }
                done += 1;
            }
            connection.disconnect().await.expect("it ends");
            done
        }
    })
    .await
}

async fn ours(store: Arc<MySqlStore>, callers: usize, run: Duration) -> f64 {
    rate(callers, run, |caller, until| {
        let store = Arc::clone(&store);
        async move {
            let (mut done, mut ended) = (0, Vec::new());
            while Instant::now() < until {
                let id = format!("{callers}-{caller}-{done}");
                ended.push(transaction(&store, &id, caller).await);
                done += 1;
                if ended.len() == FORGOTTEN_AT_ONCE {
                    store.forget(std::mem::take(&mut ended));
                }
            }
            done
        }
    })
    .await
}

async fn transaction(store: &MySqlStore, id: &str, caller: usize) -> CoordinationId {
    let call = PrepareCall {
        request: request(id, caller),
        store: name(),
        timeout: TIMEOUT,
        attachment: None,
        fences: Arc::default(),
        attempt: None,
    };
    let id = call.id().clone();
    assert_eq!(answer_of(|reply| store.prepare(call, reply)).await, Vote::Commit);
    let call = DeliveryCall {
        id: id.clone(),
        timeout: TIMEOUT,
        attachment: None,
        receipt: None,
        attempt: None,
    };
    assert_eq!(answer_of(|reply| store.commit(call, reply)).await, Acknowledgement::Done);
    id
}

/// The rows of a caller.
fn rows(caller: usize) -> [i64; 2] {
    let first = i64::try_from(2 * caller).expect("there are few callers");
    [first, first + 1]
}

fn request(id: &str, caller: usize) -> Arc<CoordinationRequest> {
    let update = |row: i64| {
        let parameters = Value::List(vec![CONTENT.into(), row.into()]);
        let entries = [("store", STORE), ("type", "execute"), ("statement", UPDATE)];
        let mut entries = entries.map(|(name, value)| (name.into(), value.into())).to_vec();
        entries.push(("parameters".into(), parameters));
        Value::Map(entries)
    };
    let parts = RequestParts {
        id: id.into(),
        kind: "two_phase_commit".into(),
        stores: vec![STORE.into()],
        operations: rows(caller).map(update).to_vec(),
        timeout_seconds: 30.0,
        consistency: "session".into(),
        metadata: Value::Map(Vec::new()),
    };
    Arc::new(CoordinationRequest::check(parts).expect("a good request"))
}
