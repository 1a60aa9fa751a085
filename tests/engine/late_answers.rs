//! Tests late responses. From the journal: a decision that is confirmed while the engine closes,
//! and a duplicate begin whose original was adopted from another process in the meantime. From a
//! store: all waiting work proceeds once the store is back. Also tests a removal that the journal
//! runs late.
//!
//! Uses the real engine and a real journal, whose responses the test holds back. Responses that
//! arrive after a timeout are tested in the engine's simulation (`timeouts_test`).

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use unanimity::base::reply::Reply;
use unanimity::cluster::ClusterError;
use unanimity::consensus::{Begin, Consensus, DecisionStatus, Proposal};
use unanimity::engine::operator::open_work::OpenWork;
use unanimity::engine::{Coordinator, EngineError, Options, Ports};
use unanimity::journal::{
    Answer, AnswerSink, Append, Durability, HistoryFilter, Journal, JournalError, JournalOptions,
    JournalStatus, NoteChange, NoteList, OpenCoordination, Removable, SqliteJournal,
    StoredCoordination,
};
use unanimity::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName};
use unanimity::model::outcome::{Acknowledgement, CoordinationResult, Decision, OutcomeKind, Vote};
use unanimity::model::record::Record;
use unanimity::model::request::{CoordinationRequest, CoordinationType, RequestParts};
use unanimity::model::step::{StepAnswer, TransientCause};
use unanimity::model::time::Timestamp;
use unanimity::model::value::Value;
use unanimity::participants::{
    Abilities, DeliveryCall, ExecuteCall, MemoryStore, Participant, ParticipantError, PrepareCall,
};

type Results = mpsc::Receiver<Result<CoordinationResult, EngineError>>;

/// The receiver of the journal's responses, and the delayed responses.
#[derive(Default)]
struct HeldAnswers {
    sink: Mutex<Option<Arc<dyn AnswerSink>>>,
    decisions: Mutex<Vec<u64>>,
    held: Mutex<Option<Vec<(u64, Answer)>>>,
    /// The kinds of the records of `late`.
    kinds: Mutex<Vec<&'static str>>,
}

impl AnswerSink for HeldAnswers {
    fn answered(&self, answers: Vec<(u64, Answer)>) {
        let decisions = self.decisions.lock().unwrap();
        let mut held = self.held.lock().unwrap();
        let (late, now): (Vec<_>, Vec<_>) = match held.as_mut() {
            Some(_) => answers.into_iter().partition(|(token, _)| decisions.contains(token)),
            None => (Vec::new(), answers),
        };
        if let Some(held) = held.as_mut() {
            held.extend(late);
        }
        drop((decisions, held));
        self.sink.lock().unwrap().as_ref().unwrap().answered(now);
    }

    fn health_changed(&self, trouble: Option<JournalError>) {
        self.sink.lock().unwrap().as_ref().unwrap().health_changed(trouble);
    }
}

struct LateJournal {
    inner: SqliteJournal,
    held_answers: Arc<HeldAnswers>,
    /// The coordination whose responses are delayed.
    late: CoordinationId,
    /// The kind of record whose responses are delayed.
    kind: &'static str,
}

impl Journal for LateJournal {
    fn cluster(&self) -> &ClusterId {
        self.inner.cluster()
    }

    fn instance(&self) -> &InstanceId {
        self.inner.instance()
    }

    fn attach(&self, sink: Arc<dyn AnswerSink>) {
        *self.held_answers.sink.lock().unwrap() = Some(sink);
        self.inner.attach(Arc::clone(&self.held_answers) as Arc<dyn AnswerSink>);
    }

    fn append(&self, batch: &mut Vec<Append>) {
        for append in batch.iter().filter(|append| append.id == self.late) {
            self.held_answers.kinds.lock().unwrap().push(append.record.kind());
            if append.record.kind() == self.kind {
                self.held_answers.decisions.lock().unwrap().push(append.token);
            }
        }
        self.inner.append(batch);
    }

    fn find(
        &self,
        id: CoordinationId,
        reply: Reply<Result<Option<StoredCoordination>, JournalError>>,
    ) {
        self.inner.find(id, reply);
    }

    fn find_all(
        &self,
        ids: Vec<CoordinationId>,
        reply: Reply<Result<Vec<StoredCoordination>, JournalError>>,
    ) {
        self.inner.find_all(ids, reply);
    }

    fn history(
        &self,
        filter: HistoryFilter,
        reply: Reply<Result<Vec<StoredCoordination>, JournalError>>,
    ) {
        self.inner.history(filter, reply);
    }

    fn adopt(
        &self,
        stores: Vec<StoreName>,
        reply: Reply<Result<Vec<OpenCoordination>, JournalError>>,
    ) {
        self.inner.adopt(stores, reply);
    }

    fn find_unknown(
        &self,
        ids: Vec<CoordinationId>,
        reply: Reply<Result<Vec<CoordinationId>, JournalError>>,
    ) {
        self.inner.find_unknown(ids, reply);
    }

    fn is_alone(&self) -> bool {
        self.inner.is_alone()
    }

    fn status(&self, reply: Reply<Result<JournalStatus, JournalError>>) {
        self.inner.status(reply);
    }

    fn retain_some(
        &self,
        age: Duration,
        removable: Removable,
        at_most: u64,
        reply: Reply<Result<u64, JournalError>>,
    ) {
        // As if the request had waited in a queue until all of these were old enough.
        let age = if matches!(removable, Removable::WithIds(_)) { Duration::ZERO } else { age };
        self.inner.retain_some(age, removable, at_most, reply);
    }

    fn notes(
        &self,
        change: NoteChange,
        prefix: &'static str,
        reply: Reply<Result<NoteList, JournalError>>,
    ) {
        self.inner.notes(change, prefix, reply);
    }

    fn count_ended(
        &self,
        age: Duration,
        removable: Removable,
        reply: Reply<Result<u64, JournalError>>,
    ) {
        self.inner.count_ended(age, removable, reply);
    }

    fn close(&self) {
        self.inner.close();
    }
}

/// A store that never votes.
#[derive(Default)]
struct SilentStore(Mutex<Vec<Reply<Vote>>>);

impl Participant for SilentStore {
    fn abilities(&self) -> Abilities {
        Abilities::default()
    }

    fn attach(&self, _: &ClusterId, _: &StoreName) -> Result<(), ParticipantError> {
        Ok(())
    }

    fn prepare(&self, _: PrepareCall, reply: Reply<Vote>) {
        self.0.lock().unwrap().push(reply);
    }

    fn commit(&self, _: DeliveryCall, reply: Reply<Acknowledgement>) {
        reply.send(Acknowledgement::Done);
    }

    fn abort(&self, _: DeliveryCall, reply: Reply<Acknowledgement>) {
        reply.send(Acknowledgement::Done);
    }

    fn list_prepared(&self, reply: Reply<Result<Vec<CoordinationId>, ParticipantError>>) {
        reply.send(Ok(Vec::new()));
    }
}

/// A store that ignores commits and aborts while it is unavailable, and notifies the test of each
/// such call.
struct UnreachableStore {
    is_away: AtomicBool,
    asked: Mutex<mpsc::Sender<()>>,
}

impl UnreachableStore {
    fn is_away(&self) -> bool {
        let is_away = self.is_away.load(Ordering::SeqCst);
        if is_away {
            let _ = self.asked.lock().unwrap().send(());
        }
        is_away
    }
}

impl Participant for UnreachableStore {
    fn abilities(&self) -> Abilities {
        Abilities::default()
    }

    fn attach(&self, _: &ClusterId, _: &StoreName) -> Result<(), ParticipantError> {
        Ok(())
    }

    fn missing_for(&self, _: CoordinationType) -> Option<&'static str> {
        None
    }

    fn prepare(&self, _: PrepareCall, reply: Reply<Vote>) {
        reply.send(Vote::Commit);
    }

    fn commit(&self, _: DeliveryCall, reply: Reply<Acknowledgement>) {
        let message = "away".to_owned();
        let lost = Acknowledgement::Unknown { message };
        reply.send(if self.is_away() { lost } else { Acknowledgement::Done });
    }

    fn abort(&self, _: DeliveryCall, reply: Reply<Acknowledgement>) {
        reply.send(Acknowledgement::Done);
    }

    fn execute(&self, _: ExecuteCall, reply: Reply<StepAnswer>) {
        let (message, cause) = ("away".to_owned(), TransientCause::Unreachable);
        let passing = StepAnswer::Transient { message: message.into(), cause };
        let done = StepAnswer::Done { result: Value::Null };
        reply.send(if self.is_away() { passing } else { done });
    }

    fn list_prepared(&self, reply: Reply<Result<Vec<CoordinationId>, ParticipantError>>) {
        reply.send(Ok(Vec::new()));
    }
}

/// A cluster that fails to remove decisions, and notifies the test of each attempt.
struct RetainingCluster(mpsc::Sender<()>);

impl Consensus for RetainingCluster {
    fn propose(&self, _: &CoordinationId, _: Decision, _: Value, reply: Reply<Proposal>) {
        reply.send(Proposal::Taken);
    }

    fn read(&self, _: &CoordinationId, reply: Reply<DecisionStatus>) {
        reply.send(DecisionStatus::Unknown);
    }

    fn forget(&self, _: Vec<(CoordinationId, Begin)>, reply: Reply<Result<(), ClusterError>>) {
        let _ = self.0.send(());
        reply.send(Err(ClusterError::NoQuorum { message: "away".to_owned() }));
    }
}

/// An engine whose decisions for `late` are written, but not acknowledged until
/// [`LateEngine::release`].
struct LateEngine {
    engine: Coordinator,
    held_answers: Arc<HeldAnswers>,
    _runtime: tokio::runtime::Runtime,
}

fn start(confirm_wait: Duration) -> LateEngine {
    start_on("memory:", "decision", Options { confirm_wait, ..Options::default() })
}

fn start_on(path: &str, kind: &'static str, options: Options) -> LateEngine {
    start_with(path, kind, options, Arc::new(SilentStore::default()), None)
}

fn start_with(
    path: &str,
    kind: &'static str,
    options: Options,
    silent: Arc<dyn Participant>,
    consensus: Option<Arc<dyn Consensus>>,
) -> LateEngine {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let held_answers =
        Arc::new(HeldAnswers { held: Mutex::new(Some(Vec::new())), ..HeldAnswers::default() });
    let journal = LateJournal {
        inner: SqliteJournal::open(path, JournalOptions::default()).unwrap(),
        kind,
        held_answers: Arc::clone(&held_answers),
        late: CoordinationId::new("late").unwrap(),
    };
    let named =
        |name: &str, store: Arc<dyn Participant>| (StoreName::new(name).unwrap(), store, true);
    let ports = Ports {
        journal: Arc::new(journal),
        stores: vec![named("left", Arc::new(MemoryStore::new("left"))), named("silent", silent)],
        consensus,
        bus: None,
        event_bus: None,
        alerting: None,
        observers: Vec::new(),
        locks: None,
        options,
        runtime: runtime.handle().clone(),
    };
    let engine = Coordinator::start(ports, Reply::new(|_| {})).unwrap();
    LateEngine { engine, held_answers, _runtime: runtime }
}

fn parts(id: &str, store: &str, timeout_seconds: f64) -> RequestParts {
    let operation = [("store", store), ("type", "put"), ("key", id), ("value", "v")];
    RequestParts {
        id: id.into(),
        kind: "two_phase_commit".into(),
        stores: vec![store.into()],
        operations: vec![Value::Map(
            operation.map(|(key, value)| (key.into(), Value::Text(value.into()))).into(),
        )],
        timeout_seconds,
        consistency: "session".into(),
        metadata: Value::Map(Vec::new()),
    }
}

impl LateEngine {
    fn coordinate(&self, id: &str, store: &str, timeout_seconds: f64) -> Results {
        self.begin(parts(id, store, timeout_seconds))
    }

    fn wait_until_held(&self) {
        while self.held_answers.held.lock().unwrap().as_ref().unwrap().is_empty() {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn begin(&self, parts: RequestParts) -> Results {
        let (sender, results) = mpsc::channel();
        self.engine.coordinate(parts, None, Reply::new(move |result| sender.send(result).unwrap()));
        results
    }

    fn release(&self) {
        self.wait_until_held();
        let held = self.held_answers.held.lock().unwrap().take().unwrap();
        assert_eq!(held.len(), 1, "the decision was written, and its answer held back");
        self.held_answers.answered(held);
    }
}

fn told(results: &Results) -> (OutcomeKind, Option<String>) {
    let result = results.recv_timeout(Duration::from_secs(60)).unwrap().unwrap();
    (result.outcome.kind, result.outcome.code)
}

#[test]
fn a_close_is_answered_when_the_journal_has_every_record() {
    let held = start(Duration::from_secs(60));
    let late = held.coordinate("late", "left", 30.0);
    held.wait_until_held();
    let (sender, closed) = mpsc::channel();
    let held_answers = Arc::clone(&held.held_answers);
    held.engine.close(Reply::new(move |_: Result<(), EngineError>| {
        // The receiver of this message closes the journal.
        sender.send(held_answers.kinds.lock().unwrap().clone()).unwrap();
    }));
    held.release();
    let kinds = closed.recv_timeout(Duration::from_secs(60)).unwrap();
    assert_eq!(kinds.last(), Some(&"end"), "{kinds:?}");
    assert_eq!(told(&late).0, OutcomeKind::Committed);
    held.engine.shut_down();
}

fn open_work(held: &LateEngine, age: Duration) -> OpenWork {
    let (sender, answers) = mpsc::channel();
    held.engine.open_work(age, Reply::new(move |open| sender.send(open).unwrap()));
    answers.recv_timeout(Duration::from_secs(60)).unwrap().unwrap()
}

#[test]
fn one_that_waits_for_votes_in_its_time_is_no_open_work() {
    let held = start(Duration::from_secs(60));
    let silent = held.coordinate("silent", "silent", 3_600.0);
    assert_eq!(open_work(&held, Duration::ZERO), OpenWork::default());
    held.engine.shut_down();
    drop(silent);
}

#[test]
fn one_that_is_taken_over_while_somebody_asks_for_it_anew_is_resumed_all_the_same() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("journal.db").display().to_string();
    let rare = Options { recovery_interval: Duration::from_secs(3_600), ..Options::default() };
    let held = start_on(&path, "begin", rare);
    // Another process begins it and dies.
    let other = SqliteJournal::open(&path, JournalOptions::default()).unwrap();
    let request = Arc::new(CoordinationRequest::check(parts("late", "left", 30.0)).unwrap());
    let owner = other.instance().clone();
    other.append(&mut vec![Append {
        token: 0,
        id: request.id.clone(),
        epoch: 1,
        at: Timestamp(1),
        record: Record::Begin { request, owner, epoch: 1, locks: Vec::new(), stores: Vec::new() },
        durability: Durability::Forced,
        begun_at: None,
    }]);
    other.close();
    let late = held.coordinate("late", "left", 30.0);
    let (sender, reports) = mpsc::channel();
    held.engine.recover(Reply::new(move |report| drop(sender.send(report))));
    reports.recv_timeout(Duration::from_secs(60)).unwrap().unwrap();
    // Only now does the engine learn that its own begin was too late.
    held.release();
    assert_eq!(told(&late).0, OutcomeKind::Aborted);
    held.engine.shut_down();
}

#[test]
fn all_that_wait_for_a_store_are_served_when_it_is_back_however_long_their_own_pauses_are() {
    const COUNT: usize = 20;
    let pause = Duration::from_secs(3_600);
    let options = Options { retry_base: pause, retry_cap: pause, ..Options::default() };
    let (asked, questions) = mpsc::channel();
    let store = Arc::new(UnreachableStore { is_away: true.into(), asked: asked.into() });
    let held = start_with("memory:", "none", options, Arc::clone(&store) as _, None);
    let kinds = ["two_phase_commit", "saga_orchestration", "eventual_consistency"];
    let begin = |number: usize| {
        let kind = kinds[number % kinds.len()];
        let mut parts = parts(&format!("t{number}"), "silent", 3_000.0);
        if let Value::Map(operation) = &mut parts.operations[0] {
            operation.push(("compensation".into(), Value::Null));
        }
        held.begin(RequestParts { kind: kind.into(), ..parts })
    };
    let results: Vec<_> = (0..COUNT).map(begin).collect();
    // Each coordination has called once, and at least one has retried.
    for _ in 0..=COUNT {
        questions.recv_timeout(Duration::from_secs(60)).unwrap();
    }
    store.is_away.store(false, Ordering::SeqCst);
    for result in &results {
        assert_eq!(told(result), (OutcomeKind::Committed, None));
    }
    held.engine.shut_down();
}

#[test]
fn a_late_removal_leaves_no_decision_in_the_cluster_without_its_coordination() {
    let options = Options {
        retention: Some(Duration::from_millis(1)),
        is_retention_configured: true,
        retention_interval: Duration::from_millis(200),
        ..Options::default()
    };
    let (asked, attempts) = mpsc::channel();
    let (store, cluster) = (Arc::new(SilentStore::default()), Arc::new(RetainingCluster(asked)));
    let held = start_with("memory:", "none", options, store, Some(cluster));
    assert_eq!(told(&held.coordinate("old", "left", 30.0)).0, OutcomeKind::Committed);
    attempts.recv_timeout(Duration::from_secs(60)).unwrap();
    let (sender, found) = mpsc::channel();
    let id = CoordinationId::new("old").unwrap();
    held.engine.status(id, Reply::new(move |status| sender.send(status).unwrap()));
    assert!(found.recv_timeout(Duration::from_secs(60)).unwrap().unwrap().is_some());
    held.engine.shut_down();
}
