//! Tests recovery of the entire engine from a real journal file left by a crashed process.

use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use unanimity::base::reply::{Reply, answer_of};
use unanimity::engine::{Coordinator, EngineError, Options, Ports, RecoveryReport};
use unanimity::journal::{Append, Durability, Journal, JournalOptions, SqliteJournal};
use unanimity::model::ids::StoreName;
use unanimity::model::outcome::Decision;
use unanimity::model::record::Record;
use unanimity::model::request::{CoordinationRequest, RequestParts};
use unanimity::model::time::Timestamp;
use unanimity::model::value::Value;
use unanimity::participants::{MemoryStore, Participant};

fn parts(id: &str) -> RequestParts {
    RequestParts {
        id: id.into(),
        kind: "two_phase_commit".into(),
        stores: vec!["left".into()],
        operations: Vec::new(),
        timeout_seconds: 30.0,
        consistency: "session".into(),
        metadata: Value::Map(Vec::new()),
    }
}

fn request(id: &str) -> Arc<CoordinationRequest> {
    Arc::new(CoordinationRequest::check(parts(id)).unwrap())
}

fn left() -> StoreName {
    StoreName::new("left").unwrap()
}

/// An engine over a journal and one store.
fn ports(journal: &str, store: Arc<dyn Participant>, runtime: &Runtime) -> Ports {
    Ports {
        journal: Arc::new(SqliteJournal::open(journal, JournalOptions::default()).unwrap()),
        stores: vec![(left(), store, true)],
        consensus: None,
        bus: None,
        event_bus: None,
        alerting: None,
        observers: Vec::new(),
        locks: None,
        options: Options::default(),
        runtime: runtime.handle().clone(),
    }
}

/// Simulates a process that crashes with these records on disk.
fn leave_behind(path: &str, left: Vec<(&str, Record)>) {
    let journal = SqliteJournal::open(path, JournalOptions::default()).unwrap();
    let mut batch = Vec::new();
    for (id, record) in left {
        let owner = journal.instance().clone();
        let begin = Record::Begin {
            request: request(id),
            owner,
            epoch: 1,
            locks: Vec::new(),
            stores: Vec::new(),
        };
        for record in [begin, record] {
            batch.push(Append {
                token: 0,
                id: request(id).id.clone(),
                epoch: 1,
                at: Timestamp(1),
                record,
                durability: Durability::Forced,
                begun_at: None,
            });
        }
    }
    journal.append(&mut batch);
    journal.close();
}

#[test]
fn a_coordination_that_is_done_within_its_first_step_does_not_end_the_report_on_the_others() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("journal.db").display().to_string();
    let decided = |decision| Record::Decision {
        decision,
        reason: None,
        read_only: Vec::new(),
        receipts: Vec::new(),
    };
    // The first is parked with no store to call. The second must still be rolled back.
    leave_behind(&path, vec![("parked", decided(Decision::Commit))]);
    leave_behind(&path, vec![("undone", decided(Decision::Abort))]);
    let journal = SqliteJournal::open(&path, JournalOptions::default()).unwrap();
    journal.append(&mut vec![Append {
        token: 0,
        id: request("parked").id.clone(),
        epoch: 1,
        at: Timestamp(2),
        record: Record::Heuristic {
            cause: None,
            store: left(),
            expected: Decision::Commit,
            message: "no".to_owned(),
        },
        durability: Durability::Forced,
        begun_at: None,
    }]);
    journal.close();

    let runtime = Runtime::new().unwrap();
    let ports = ports(&path, Arc::new(MemoryStore::new("left")), &runtime);
    let (sender, reports) = mpsc::channel();
    let reply = Reply::new(move |report: Result<RecoveryReport, EngineError>| {
        sender.send(report).unwrap();
    });
    let engine = Coordinator::start(ports, reply).unwrap();
    let report = reports.recv().unwrap().unwrap();
    assert_eq!((report.in_doubt, report.aborted), (vec!["parked".into()], vec!["undone".into()]));
    engine.shut_down();
}

#[test]
fn a_request_before_the_first_recovery_does_not_overtake_a_recovered_operation() {
    let put = |id: &str| {
        let fields = [("store", "left"), ("type", "put"), ("key", "k"), ("value", id)];
        let operation = Value::Map(fields.map(|(key, word)| (key.into(), word.into())).into());
        let (kind, operations) = ("eventual_consistency".into(), vec![operation]);
        RequestParts { kind, operations, ..parts(id) }
    };
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("journal.db").display().to_string();
    let journal = SqliteJournal::open(&path, JournalOptions::default()).unwrap();
    let request = Arc::new(CoordinationRequest::check(put("old")).unwrap());
    let (id, owner) = (request.id.clone(), journal.instance().clone());
    let record = Record::Begin { request, owner, epoch: 1, locks: Vec::new(), stores: Vec::new() };
    let (at, durability) = (Timestamp(1), Durability::Forced);
    journal.append(&mut vec![Append {
        token: 0,
        id: id.clone(),
        epoch: 1,
        at,
        record,
        durability,
        begun_at: None,
    }]);
    journal.close();

    let (runtime, store) = (Runtime::new().unwrap(), Arc::new(MemoryStore::new("left")));
    let engine =
        Coordinator::start(ports(&path, store.clone(), &runtime), Reply::new(drop)).unwrap();
    let value = runtime.block_on(async {
        answer_of(|reply| engine.coordinate(put("new"), None, reply)).await.unwrap();
        answer_of(|reply| engine.wait_for(id, reply)).await.unwrap();
        answer_of(|reply| store.get("k".to_owned(), reply)).await.unwrap()
    });
    assert_eq!(value, Some("new".into()));
    engine.shut_down();
}

/// Each round is another chance to catch a task that misses the shutdown and keeps the engine
/// alive.
#[test]
fn an_engine_that_was_shut_down_keeps_no_store() {
    let runtime = Runtime::new().unwrap();
    let mut stores = Vec::new();
    for _ in 0..100 {
        let store: Arc<dyn Participant> = Arc::new(MemoryStore::new("left"));
        stores.push(Arc::downgrade(&store));
        let engine = Coordinator::start(ports("memory:", store, &runtime), Reply::new(drop));
        engine.unwrap().shut_down();
    }
    let until = Instant::now() + Duration::from_secs(60);
    while stores.iter().any(|store| store.strong_count() > 0) {
        let kept = stores.iter().filter(|store| store.strong_count() > 0).count();
        assert!(Instant::now() < until, "{kept} stores are kept");
        std::thread::yield_now();
    }
}
