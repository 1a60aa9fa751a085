//! Tests the exact sequence of observations that the engine reports.
//!
//! Metrics and traces are tested elsewhere. The stores respond immediately, so all responses arrive
//! on one thread in a deterministic order. Durations are only checked for plausibility.

use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use unanimity::base::reply::Reply;
use unanimity::engine::{Coordinator, EngineError, Options, Ports, RecoveryReport};
use unanimity::journal::{Append, Durability, Journal, JournalOptions, SqliteJournal};
use unanimity::locks::local::LocalLockManager;
use unanimity::model::ids::{ClusterId, CoordinationId, StoreName};
use unanimity::model::outcome::{Acknowledgement, CoordinationResult, Decision, OutcomeKind, Vote};
use unanimity::model::record::Record;
use unanimity::model::request::{CoordinationRequest, RequestParts};
use unanimity::model::step::StepAnswer;
use unanimity::model::time::Timestamp;
use unanimity::model::value::{Entry, Value};
use unanimity::observe::{Activity, Observation, Observer};
use unanimity::participants::{
    Abilities, DeliveryCall, ExecuteCall, Participant, ParticipantError, PrepareCall,
};

const LONG: Duration = Duration::from_secs(30);

/// Responds immediately. An operation of type "refuse" is rejected permanently.
struct Store;

fn refuses(request: &CoordinationRequest, store: &StoreName) -> bool {
    request.operations.iter().any(|it| it.store == *store && it.kind == "refuse")
}

impl Participant for Store {
    fn abilities(&self) -> Abilities {
        Abilities::default()
    }

    fn missing_for(&self, _: unanimity::model::request::CoordinationType) -> Option<&'static str> {
        None
    }

    fn attach(&self, _: &ClusterId, _: &StoreName) -> Result<(), ParticipantError> {
        Ok(())
    }

    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>) {
        let is_no = refuses(&call.request, &call.store);
        reply.send(if is_no { Vote::Abort { reason: "no".into() } } else { Vote::Commit });
    }

    fn commit(&self, _: DeliveryCall, reply: Reply<Acknowledgement>) {
        reply.send(Acknowledgement::Done);
    }

    fn abort(&self, _: DeliveryCall, reply: Reply<Acknowledgement>) {
        reply.send(Acknowledgement::Done);
    }

    fn execute(&self, call: ExecuteCall, reply: Reply<StepAnswer>) {
        reply.send(if call.operation().kind == "refuse" {
            StepAnswer::Failed { message: "no".into(), retryable: false }
        } else {
            StepAnswer::Done { result: Value::Null }
        });
    }

    fn list_prepared(&self, reply: Reply<Result<Vec<CoordinationId>, ParticipantError>>) {
        reply.send(Ok(Vec::new()));
    }
}

/// An observer that records observations as text.
struct RecordingObserver {
    records: Mutex<Vec<String>>,
    ended: mpsc::Sender<()>,
}

impl Observer for RecordingObserver {
    fn observe(&self, of: &Observation<'_>) {
        let records = match &of.act {
            Activity::Began { request, is_resumed } => {
                format!("began {} resumed={is_resumed}", request.kind.as_str())
            }
            Activity::Locks { count } => format!("locks {count}"),
            Activity::Record { kind } => format!("record {kind}"),
            Activity::Call { call, store, operation, attempt } => {
                let (operation, attempt) = (operation.unwrap_or("-"), attempt.unwrap_or(0));
                format!("{} {store} {operation} {attempt}", call.as_str())
            }
            Activity::Ended { outcome, is_resumed, .. } => {
                format!("ended {:?} resumed={is_resumed}", outcome.kind)
            }
            other => format!("{other:?}"),
        };
        // A resumed coordination's duration is measured from when the earlier process accepted it.
        let is_old = matches!(of.act, Activity::Ended { is_resumed: true, .. });
        assert!(is_old == (of.duration > LONG) && of.began_at > Timestamp(0), "{records}: {of:?}");
        let line = format!("{} {records}: {}", of.coordination, of.ending.as_str());
        self.records.lock().unwrap().push(line);
        if matches!(of.act, Activity::Ended { .. }) {
            let _ = self.ended.send(());
        }
    }
}

struct Stage {
    engine: Coordinator,
    notes: Arc<RecordingObserver>,
    ended: mpsc::Receiver<()>,
    _runtime: tokio::runtime::Runtime,
    _folder: tempfile::TempDir,
}

impl Stage {
    fn new() -> Self {
        Self::after(|_| {})
    }

    /// Starts on a journal that contains unfinished work.
    fn after(leave_behind: impl FnOnce(&str)) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("journal.db").display().to_string();
        leave_behind(&path);
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let (sender, ended) = mpsc::channel();
        let notes = Arc::new(RecordingObserver { records: Mutex::default(), ended: sender });
        let named = |name: &str| {
            (StoreName::new(name).unwrap(), Arc::new(Store) as Arc<dyn Participant>, true)
        };
        let ports = Ports {
            journal: Arc::new(SqliteJournal::open(&path, JournalOptions::default()).unwrap()),
            stores: vec![named("left"), named("right")],
            consensus: None,
            bus: None,
            event_bus: None,
            alerting: None,
            observers: vec![notes.clone()],
            locks: Some(Arc::new(LocalLockManager::new())),
            options: Options::default(),
            runtime: runtime.handle().clone(),
        };
        let reply = Reply::new(|_: Result<RecoveryReport, EngineError>| {});
        let engine = Coordinator::start(ports, reply).unwrap();
        Self { engine, notes, ended, _runtime: runtime, _folder: folder }
    }

    fn coordinate(&self, parts: RequestParts) -> OutcomeKind {
        let (sender, results) = mpsc::channel();
        let waiter = Reply::new(move |result: Result<CoordinationResult, EngineError>| {
            drop(sender.send(result));
        });
        self.engine.coordinate(parts, None, waiter);
        results.recv_timeout(LONG).unwrap().unwrap().outcome.kind
    }

    /// Returns the observations up to the end of the next coordination.
    fn told(&self) -> Vec<String> {
        self.ended.recv_timeout(LONG).unwrap();
        std::mem::take(&mut self.notes.records.lock().unwrap())
    }
}

impl Drop for Stage {
    fn drop(&mut self) {
        self.engine.shut_down();
    }
}

fn parts(id: &str, kind: &str, consistency: &str, types: [&str; 2]) -> RequestParts {
    let operation = |store: &str, kind: &str| {
        let undoing = Value::Map(vec![("type".into(), Value::from("undo"))]);
        let fields = [("store", store), ("type", kind), ("key", "k"), ("operation_id", store)];
        let mut fields: Vec<Entry> =
            fields.map(|(key, word)| (key.into(), Value::from(word))).into();
        fields.push(("compensation".into(), undoing));
        Value::Map(fields)
    };
    RequestParts {
        id: id.into(),
        kind: kind.into(),
        stores: vec!["left".into(), "right".into()],
        operations: vec![operation("left", types[0]), operation("right", types[1])],
        timeout_seconds: 30.0,
        consistency: consistency.into(),
        metadata: Value::Map(Vec::new()),
    }
}

#[test]
fn a_two_phase_commit_is_told_question_by_question_and_an_abort_with_its_reason() {
    let stage = Stage::new();
    let committed = stage.coordinate(parts("a", "two_phase_commit", "strong", ["put", "put"]));
    assert_eq!(committed, OutcomeKind::Committed);
    assert_eq!(
        stage.told(),
        [
            "a began two_phase_commit resumed=false: done",
            "a locks 4: done",
            "a record begin: done",
            "a prepare left - 1: done",
            "a prepare right - 1: done",
            "a record decision: done",
            "a commit left - 0: done",
            "a commit right - 0: done",
            "a ended Committed resumed=false: done",
        ]
    );
    let aborted = stage.coordinate(parts("b", "two_phase_commit", "session", ["put", "refuse"]));
    assert_eq!(aborted, OutcomeKind::Aborted);
    assert_eq!(
        stage.told(),
        [
            "b began two_phase_commit resumed=false: done",
            "b record begin: done",
            "b prepare left - 1: done",
            "b prepare right - 1: refused",
            "b record decision: done",
            "b abort left - 0: done",
            "b abort right - 0: done",
            "b ended Aborted resumed=false: refused",
        ]
    );
}

#[test]
fn a_saga_that_goes_back_is_told_with_what_it_tried_and_undid() {
    let stage = Stage::new();
    let undone = stage.coordinate(parts("s", "saga_orchestration", "session", ["put", "refuse"]));
    assert_eq!(undone, OutcomeKind::Aborted);
    assert_eq!(
        stage.told(),
        [
            "s began saga_orchestration resumed=false: done",
            "s record begin: done",
            "s execute left left 1: done",
            "s record step_started: done",
            "s execute right right 1: refused",
            "s record decision: done",
            "s record step_started: done",
            "s compensate left left 1: done",
            "s record step_done: done",
            "s ended Aborted resumed=false: refused",
        ]
    );
}

#[test]
fn a_coordination_that_a_dead_process_decided_is_told_as_resumed() {
    let stage = Stage::after(|path| {
        let journal = SqliteJournal::open(path, JournalOptions::default()).unwrap();
        let parts = parts("r", "two_phase_commit", "session", ["put", "put"]);
        let request = Arc::new(CoordinationRequest::check(parts).unwrap());
        let (id, owner) = (request.id.clone(), journal.instance().clone());
        let begin =
            Record::Begin { request, owner, epoch: 1, locks: Vec::new(), stores: Vec::new() };
        let decision = Record::Decision {
            decision: Decision::Commit,
            reason: None,
            read_only: Vec::new(),
            receipts: Vec::new(),
        };
        for record in [begin, decision] {
            let (id, at, durability) = (id.clone(), Timestamp(1), Durability::Forced);
            journal.append(&mut vec![Append {
                token: 0,
                id,
                epoch: 1,
                at,
                record,
                durability,
                begun_at: None,
            }]);
        }
        journal.close();
    });
    assert_eq!(
        stage.told(),
        [
            "r began two_phase_commit resumed=true: done",
            "r commit left - 0: done",
            "r commit right - 0: done",
            "r ended Committed resumed=true: done",
        ]
    );
}
