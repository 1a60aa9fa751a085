//! The engine over two MariaDB databases and a folder, while the server is killed under load.
//!
//! Uses real servers, files and journal. Invariant: every coordination eventually changes all three
//! stores or none, as reported to its caller, and nothing is left prepared.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use unanimity::base::reply::Reply;
use unanimity::engine::{Coordinator, EngineError, Options, Ports};
use unanimity::journal::{JournalOptions, SqliteJournal};
use unanimity::model::ids::{CoordinationId, StoreName};
use unanimity::model::outcome::{CoordinationResult, OutcomeKind};
use unanimity::model::request::RequestParts;
use unanimity::model::value::{Text, Value};
use unanimity::participants::{FileStore, MySqlStore, Participant};

use crate::mysql::{execute, runtime};
use crate::support::fenced::PATIENCE;
use crate::support::mariadb::MariaDbServer;

const COORDINATIONS: usize = 240;
const CALLERS: usize = 6;

fn of(store: &str, operation: Value) -> Value {
    let Value::Map(mut entries) = operation else { panic!("an operation is a map") };
    entries.push(("store".into(), store.into()));
    Value::Map(entries)
}

fn parts(id: &str) -> RequestParts {
    let insert = execute("INSERT INTO done VALUES (?)", &[id.into()]);
    let file = [("type", "put"), ("key", id), ("value", "x")];
    let file = file.map(|(name, value)| (name.into(), Value::from(value)));
    RequestParts {
        id: id.into(),
        kind: "two_phase_commit".into(),
        stores: ["left", "right", "files"].map(Text::from).into(),
        operations: vec![
            of("left", insert.clone()),
            of("files", Value::Map(file.into())),
            of("right", insert),
        ],
        timeout_seconds: 20.0,
        consistency: "session".into(),
        metadata: Value::Map(Vec::new()),
    }
}

type CoordinationAnswer = Result<CoordinationResult, EngineError>;

fn coordinate(engine: &Coordinator, id: &str) -> OutcomeKind {
    let (sender, results) = mpsc::channel::<CoordinationAnswer>();
    engine.coordinate(parts(id), None, Reply::new(move |result| drop(sender.send(result))));
    let kind = results.recv_timeout(PATIENCE).unwrap().unwrap().outcome.kind;
    if kind != OutcomeKind::Unknown {
        return kind;
    }
    let (sender, results) = mpsc::channel::<CoordinationAnswer>();
    let id = CoordinationId::new(id).unwrap();
    engine.wait_for(id, Reply::new(move |result| drop(sender.send(result))));
    results.recv_timeout(PATIENCE).unwrap().unwrap().outcome.kind
}

fn rows(server: &MariaDbServer, database: &str) -> BTreeSet<String> {
    let rows = server.run(database, "SELECT id FROM done");
    rows.into_iter().map(|row| row[0].clone().unwrap()).collect()
}

fn open(url: &str) -> Arc<MySqlStore> {
    Arc::new(MySqlStore::new(url, "bank", 1, 5, runtime().handle().clone()).unwrap())
}

fn files_in(folder: &Path) -> BTreeSet<String> {
    let files = std::fs::read_dir(folder).unwrap().flatten();
    let names = files.map(|file| file.file_name().into_string().unwrap());
    names.filter(|name| name.starts_with('c')).collect()
}

#[test]
fn two_databases_and_a_folder_agree_after_their_server_was_killed_under_load() {
    let mut server = MariaDbServer::start(&[]);
    let databases = [server.create_database(), server.create_database()];
    for database in &databases {
        server.run(database, "CREATE TABLE done (id VARCHAR(40) PRIMARY KEY)");
    }
    let folder = tempfile::tempdir().unwrap();
    let stores = databases.each_ref().map(|database| open(&server.url(database)));
    let named =
        |name: &str, store: Arc<dyn Participant>| (StoreName::new(name).unwrap(), store, true);
    let path = folder.path().join("journal.db").display().to_string();
    let ports = Ports {
        journal: Arc::new(SqliteJournal::open(&path, JournalOptions::default()).unwrap()),
        stores: vec![
            named("left", stores[0].clone()),
            named("right", stores[1].clone()),
            named("files", Arc::new(FileStore::new(folder.path().join("files"), "files"))),
        ],
        consensus: None,
        bus: None,
        event_bus: None,
        alerting: None,
        observers: Vec::new(),
        locks: None,
        options: Options { retry_cap: Duration::from_millis(500), ..Options::default() },
        runtime: runtime().handle().clone(),
    };
    let engine = Coordinator::start(ports, Reply::new(|_| {})).unwrap();
    let ended = AtomicUsize::new(0);
    let committed: BTreeSet<String> = std::thread::scope(|scope| {
        let (engine, ended) = (&engine, &ended);
        let one = |caller: usize| {
            move || {
                let ids = (0..COORDINATIONS / CALLERS).map(|round| format!("c{caller}-{round}"));
                let mut committed = Vec::new();
                for id in ids {
                    if coordinate(engine, &id) == OutcomeKind::Committed {
                        committed.push(id);
                    }
                    ended.fetch_add(1, Ordering::SeqCst);
                }
                committed
            }
        };
        let callers: Vec<_> = (0..CALLERS).map(|caller| scope.spawn(one(caller))).collect();
        for death in 1..=2 {
            while ended.load(Ordering::SeqCst) < death * COORDINATIONS / 3 {
                std::thread::sleep(Duration::from_millis(1));
            }
            server.kill();
            server.resume();
        }
        callers.into_iter().flat_map(|caller| caller.join().unwrap()).collect()
    });
    assert!(committed.len() > COORDINATIONS / 4, "only {} were committed", committed.len());
    let until = Instant::now() + PATIENCE;
    while databases.iter().any(|database| rows(&server, database) != committed)
        || !server.run("mysql", "XA RECOVER").is_empty()
        || files_in(&folder.path().join("files")) != committed
    {
        assert!(Instant::now() < until, "the stores do not say what the callers were told");
        std::thread::sleep(Duration::from_millis(20));
    }

    println!("{} of {COORDINATIONS} were committed", committed.len());
    engine.shut_down();
}
