//! Strong coordinations, with the real engine and the lock manager of a single process.
//!
//! The rules and the manager have separate tests. The store used here votes immediately,
//! acknowledges when the test allows it, and logs its calls in order.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::{Duration, Instant};

use unanimity::base::reply::Reply;
use unanimity::engine::{Coordinator, EngineError, Options, Ports};
use unanimity::journal::{Append, Durability, Journal, JournalOptions, SqliteJournal};
use unanimity::locks::local::LocalLockManager;
use unanimity::locks::{
    Deadlock, Grant, LockError, LockId, LockInfo, LockListener, LockManager, LockMode, LockRequest,
    OrphanedLocks, Owner, RequesterId, ResourceId, WaitForGraph, WaitId,
};
use unanimity::model::ids::{ClusterId, CoordinationId, StoreName};
use unanimity::model::lock::Fence;
use unanimity::model::outcome::{
    Acknowledgement, CoordinationResult, Decision, OutcomeKind, TransactionState, Vote,
};
use unanimity::model::record::Record;
use unanimity::model::request::{CoordinationRequest, RequestParts};
use unanimity::model::time::Timestamp;
use unanimity::model::value::Value;
use unanimity::participants::{
    Abilities, DeliveryCall, Participant, ParticipantError, PrepareCall,
};

const LONG: Duration = Duration::from_secs(30);

type Answers<T> = mpsc::Receiver<T>;
type Results = Answers<Result<CoordinationResult, EngineError>>;

/// Votes and acknowledges immediately, unless a test delays its responses.
#[derive(Default)]
struct Store {
    calls: Mutex<Vec<String>>,
    /// Unsent acknowledgements while they are held back.
    held_back: Mutex<Option<Vec<Reply<Acknowledgement>>>>,
    fences: Mutex<Vec<Fence>>,
    /// Keeps the reply in `vote` instead of voting.
    delays_vote: AtomicBool,
    vote: Mutex<Option<Reply<Vote>>>,
}

impl Store {
    fn calls(&self) -> Vec<String> {
        // A delivery that is not acknowledged in time is repeated.
        let mut calls = self.calls.lock().unwrap().clone();
        calls.dedup_by(|next, last| next == last && !next.starts_with("prepare"));
        calls
    }

    fn hold_back(&self) {
        *self.held_back.lock().unwrap() = Some(Vec::new());
    }

    fn acknowledge_all(&self) {
        for reply in self.held_back.lock().unwrap().take().unwrap_or_default() {
            reply.send(Acknowledgement::Done);
        }
    }

    fn acknowledge(&self, words: String, reply: Reply<Acknowledgement>) {
        self.calls.lock().unwrap().push(words);
        let mut held_back = self.held_back.lock().unwrap();
        match held_back.as_mut() {
            Some(waiting) => waiting.push(reply),
            None => {
                drop(held_back);
                reply.send(Acknowledgement::Done);
            }
        }
    }
}

impl Participant for Store {
    fn abilities(&self) -> Abilities {
        Abilities::default()
    }

    fn attach(&self, _: &ClusterId, _: &StoreName) -> Result<(), ParticipantError> {
        Ok(())
    }

    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>) {
        self.calls.lock().unwrap().push(format!("prepare {}", call.id()));
        // Tests wait for the fences, and then expect the delayed vote.
        let mut fences = self.fences.lock().unwrap();
        fences.extend(call.fences.iter().cloned());
        if self.delays_vote.load(Ordering::SeqCst) {
            *self.vote.lock().unwrap() = Some(reply);
        } else {
            reply.send(Vote::Commit);
        }
    }

    fn commit(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.acknowledge(format!("commit {}", call.id), reply);
    }

    fn abort(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.acknowledge(format!("abort {}", call.id), reply);
    }

    fn list_prepared(&self, reply: Reply<Result<Vec<CoordinationId>, ParticipantError>>) {
        reply.send(Ok(Vec::new()));
    }
}

/// An engine with two stores, whose journal may contain coordinations of an earlier engine.
struct Fixture {
    engine: Coordinator,
    locks: Arc<LocalLockManager>,
    left: Arc<Store>,
    _runtime: tokio::runtime::Runtime,
    _folder: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        Self::after(&[], Arc::default())
    }

    /// With these coordinations in the journal, decided but not delivered.
    fn after(decided: &[&str], locks: Arc<LocalLockManager>) -> Self {
        Self::with_port(decided, locks.clone(), locks)
    }

    fn with_port(
        decided: &[&str],
        locks: Arc<LocalLockManager>,
        port: Arc<dyn LockManager>,
    ) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("journal.db").display().to_string();
        if !decided.is_empty() {
            write_decided(&path, decided);
        }
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let left = Arc::new(Store::default());
        let named = |name: &str, store: Arc<Store>| {
            (StoreName::new(name).unwrap(), store as Arc<dyn Participant>, true)
        };
        let ports = Ports {
            journal: Arc::new(SqliteJournal::open(&path, JournalOptions::default()).unwrap()),
            stores: vec![named("left", left.clone()), named("right", Arc::default())],
            consensus: None,
            bus: None,
            event_bus: None,
            alerting: None,
            observers: Vec::new(),
            locks: Some(port),
            options: Options {
                prepare_timeout: LONG,
                commit_timeout: Duration::from_millis(200),
                confirm_wait: LONG,
                ..Options::default()
            },
            runtime: runtime.handle().clone(),
        };
        let engine = Coordinator::start(ports, Reply::new(drop)).unwrap();
        Self { engine, locks, left, _runtime: runtime, _folder: folder }
    }

    fn submit(&self, id: &str, consistency: &str, timeout_seconds: f64) -> Results {
        let (sender, results) = mpsc::channel();
        let waiter = Reply::new(move |result| drop(sender.send(result)));
        self.engine.coordinate(parts(id, consistency, timeout_seconds), None, waiter);
        results
    }

    fn acquire(&self, requester: &str, resource: &str, since: Option<Timestamp>) -> PendingGrant {
        let (sender, answers) = mpsc::channel();
        let call = LockRequest {
            resource: ResourceId::new(resource).unwrap(),
            mode: LockMode::Exclusive,
            requester: RequesterId::new(requester).unwrap(),
            timeout: Some(LONG),
            lease: None,
            working_since: since,
            is_protected: false,
            coordination: None,
            journal: None,
            owner: None,
        };
        self.locks.acquire(call, Reply::new(move |answer| drop(sender.send(answer))));
        PendingGrant(answers)
    }

    fn release_all(&self, requester: &str) {
        let requester = RequesterId::new(requester).unwrap();
        self.locks.release_all(&requester, Reply::new(drop));
    }

    fn lock_infos(&self) -> Vec<LockInfo> {
        let (sender, answers) = mpsc::channel();
        self.locks.status(None, Reply::new(move |answer| drop(sender.send(answer))));
        answers.recv_timeout(LONG).unwrap().unwrap()
    }

    fn wait_for_waiter(&self) {
        let begun = Instant::now();
        while !self.lock_infos().iter().any(|info| info.lock_id.is_none()) {
            assert!(begun.elapsed() < LONG, "no request is waiting");
            std::thread::yield_now();
        }
    }

    fn wait_until_all_are_free(&self) {
        let begun = Instant::now();
        while !self.lock_infos().is_empty() {
            assert!(begun.elapsed() < LONG, "held: {:?}", self.lock_infos());
            std::thread::yield_now();
        }
    }

    fn is_known(&self, id: &str) -> bool {
        let (sender, answers) = mpsc::channel();
        let id = CoordinationId::new(id).unwrap();
        self.engine.describe(id, Reply::new(move |found| drop(sender.send(found))));
        answers.recv_timeout(LONG).unwrap().unwrap().is_some()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.engine.shut_down();
    }
}

struct PendingGrant(Answers<Result<Grant, LockError>>);

impl PendingGrant {
    fn answer(&self) -> Result<Grant, LockError> {
        self.0.recv_timeout(LONG).expect("an answer")
    }
}

fn result(results: &Results) -> CoordinationResult {
    results.recv_timeout(LONG).expect("an answer").expect("a result")
}

fn kind_and_code(result: &CoordinationResult) -> (OutcomeKind, &str) {
    (result.outcome.kind, result.outcome.code.as_deref().unwrap_or_default())
}

/// A request that writes key k in both stores.
fn parts(id: &str, consistency: &str, timeout_seconds: f64) -> RequestParts {
    let operation = |store: &str| {
        let fields = [("store", store), ("type", "put"), ("key", "k")];
        Value::Map(fields.map(|(key, word)| (key.into(), Value::from(word))).into())
    };
    RequestParts {
        id: id.into(),
        kind: "two_phase_commit".into(),
        stores: vec!["right".into(), "left".into()],
        operations: vec![operation("right"), operation("left")],
        timeout_seconds,
        consistency: consistency.into(),
        metadata: Value::Map(Vec::new()),
    }
}

/// Writes a journal in which these coordinations are decided but not delivered. The one with the id
/// "parked" also has a heuristic outcome.
fn write_decided(path: &str, ids: &[&str]) {
    let journal = SqliteJournal::open(path, JournalOptions::default()).unwrap();
    let owner = journal.instance().clone();
    for id in ids {
        let request = Arc::new(CoordinationRequest::check(parts(id, "strong", 30.0)).unwrap());
        let (id, decision) = (request.id.clone(), Decision::Commit);
        let begin = Record::Begin {
            request,
            owner: owner.clone(),
            epoch: 1,
            locks: vec![1; 4],
            stores: Vec::new(),
        };
        let decision = Record::Decision {
            decision,
            reason: None,
            read_only: Vec::new(),
            receipts: Vec::new(),
        };
        let heuristic = Record::Heuristic {
            cause: None,
            store: StoreName::new("left").unwrap(),
            expected: Decision::Commit,
            message: "no".to_owned(),
        };
        let heuristic = (id.as_str() == "parked").then_some(heuristic);
        for record in [begin, decision].into_iter().chain(heuristic) {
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
    }
    journal.close();
}

#[test]
fn a_strong_coordination_waits_for_a_key_that_is_held_and_a_session_one_does_not() {
    let fixture = Fixture::new();
    fixture.acquire("client", "left/k", None).answer().unwrap();
    let waiting = fixture.submit("strong", "strong", 30.0);
    fixture.wait_for_waiter();
    assert_eq!(
        result(&fixture.submit("session", "session", 30.0)).outcome.kind,
        OutcomeKind::Committed
    );
    assert_eq!(fixture.left.calls(), ["prepare session", "commit session"]);
    fixture.release_all("client");
    assert_eq!(result(&waiting).outcome.kind, OutcomeKind::Committed);
    fixture.wait_until_all_are_free();
    let fences = fixture.left.fences.lock().unwrap();
    assert!(fences.is_empty(), "tokens of an unshared manager are useless to stores: {fences:?}");
}

#[test]
fn a_refused_lock_aborts_with_the_owner_calls_no_store_and_leaves_the_id_free() {
    let fixture = Fixture::new();
    fixture.acquire("client", "left/k", None).answer().unwrap();
    let refused = result(&fixture.submit("c1", "strong", 1.2));
    assert_eq!(kind_and_code(&refused), (OutcomeKind::Aborted, "transaction.aborted.lock_timeout"));
    let message = refused.outcome.message.unwrap();
    assert!(message.contains("'left/k'") && message.contains("client"), "{message}");
    assert!(fixture.left.calls().is_empty() && !fixture.is_known("c1"));
    fixture.release_all("client");
    assert_eq!(result(&fixture.submit("c1", "strong", 30.0)).outcome.kind, OutcomeKind::Committed);
    fixture.acquire("client", "left/k", None).answer().unwrap();
    // It has already run, so a retry gets its result instead of a lock error.
    assert_eq!(result(&fixture.submit("c1", "strong", 1.2)).outcome.kind, OutcomeKind::Committed);
}

#[test]
fn the_retry_of_a_deadlock_victim_keeps_its_age() {
    let shared = Arc::new(SharedManager::default());
    let fixture = Fixture::with_port(&[], shared.inner.clone(), shared.clone());
    let long_ago = Some(Timestamp(0));
    fixture.acquire("client", "right/k", long_ago).answer().unwrap();
    let victim = fixture.submit("c1", "strong", 30.0);
    fixture.wait_for_waiter();
    let completes_the_deadlock = fixture.acquire("client", "left/k", long_ago);
    let victim = result(&victim);
    assert_eq!(kind_and_code(&victim), (OutcomeKind::Aborted, "transaction.aborted.deadlock"));
    let message = victim.outcome.message.unwrap();
    assert!(message.contains("'c1'") && message.contains("'client'"), "{message}");
    completes_the_deadlock.answer().unwrap();
    fixture.release_all("client");
    assert!(fixture.left.calls().is_empty());

    // A client that began after the first attempt of c1 and before the second, by the engine's
    // clock. The manager's clock may differ from it by more than the time between the attempts.
    let first = shared.requests.lock().unwrap()[0].working_since.unwrap();
    let between = first + Duration::from_micros(1);
    fixture.acquire("younger", "right/k", Some(between)).answer().unwrap();
    let retried = fixture.submit("c1", "strong", 30.0);
    fixture.wait_for_waiter();
    let refused = fixture.acquire("younger", "left/k", Some(between)).answer();
    assert!(matches!(refused, Err(LockError::Deadlock(_))), "{refused:?}");
    fixture.release_all("younger");
    assert_eq!(result(&retried).outcome.kind, OutcomeKind::Committed);
}

#[test]
fn an_abort_request_ends_the_wait_for_locks() {
    let fixture = Fixture::new();
    fixture.acquire("client", "left/k", None).answer().unwrap();
    let waiting = fixture.submit("c1", "strong", 30.0);
    fixture.wait_for_waiter();
    let (sender, answers) = mpsc::channel();
    let reply = Reply::new(move |aborted| drop(sender.send(aborted)));
    fixture.engine.abort(CoordinationId::new("c1").unwrap(), "enough".to_owned(), reply);
    assert_eq!(answers.recv_timeout(LONG).unwrap(), Ok(true));
    assert_eq!(
        kind_and_code(&result(&waiting)),
        (OutcomeKind::Aborted, "transaction.aborted.requested")
    );
    fixture.release_all("client");
    fixture.wait_until_all_are_free();
    assert!(fixture.left.calls().is_empty());
}

#[test]
fn closing_does_not_wait_for_a_coordination_that_waits_for_locks() {
    let fixture = Fixture::new();
    fixture.acquire("client", "left/k", None).answer().unwrap();
    let waiting = fixture.submit("c1", "strong", 30.0);
    fixture.wait_for_waiter();
    let (sender, closed) = mpsc::channel();
    fixture.engine.close(Reply::new(move |answer| drop(sender.send(answer))));
    let outcome = result(&waiting).outcome;
    assert_eq!(outcome.code.as_deref(), Some("transaction.aborted.closed"));
    let message = outcome.message.unwrap();
    assert!(message.contains("closed before its locks were granted"), "{message}");
    assert_eq!(closed.recv_timeout(LONG).unwrap(), Ok(()));
}

#[test]
fn locks_are_held_until_the_end_and_not_only_until_the_caller_is_answered() {
    let fixture = Fixture::new();
    fixture.left.hold_back();
    let answered = result(&fixture.submit("c1", "strong", 30.0));
    assert_eq!(answered.outcome.state, TransactionState::Committing);
    let pending = fixture.acquire("client", "left/k", None);
    assert!(pending.0.try_recv().is_err(), "the key is locked until the commit is acknowledged");
    fixture.left.acknowledge_all();
    pending.answer().unwrap();
}

#[test]
fn recovery_acquires_the_locks_before_it_delivers_and_before_new_coordinations() {
    let locks = Arc::new(LocalLockManager::new());
    let held = LockRequest {
        resource: ResourceId::new("left/k").unwrap(),
        mode: LockMode::Exclusive,
        requester: RequesterId::new("client").unwrap(),
        timeout: None,
        lease: None,
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: None,
    };
    locks.try_acquire(&held).unwrap();
    let fixture = Fixture::after(&["old"], locks);
    let new = fixture.submit("new", "strong", 30.0);
    fixture.wait_for_waiter();
    assert!(fixture.left.calls().is_empty(), "nothing is delivered without the locks");
    fixture.release_all("client");
    assert_eq!(result(&new).outcome.kind, OutcomeKind::Committed);
    assert_eq!(fixture.left.calls(), ["commit old", "prepare new", "commit new"]);
    fixture.wait_until_all_are_free();
}

/// Processes of version 0.1.0 did not share their locks, so both could be decided.
#[test]
fn a_decided_coordination_does_not_wait_for_one_that_waits_for_an_operator() {
    let fixture = Fixture::after(&["parked", "old"], Arc::default());
    let begun = Instant::now();
    while fixture.left.calls() != ["commit old"] {
        assert!(begun.elapsed() < LONG, "calls: {:?}", fixture.left.calls());
        std::thread::yield_now();
    }
    let new = result(&fixture.submit("new", "strong", 0.3));
    assert_eq!(kind_and_code(&new), (OutcomeKind::Aborted, "transaction.aborted.lock_timeout"));
    assert_eq!(fixture.left.calls(), ["commit old"]);
}

/// The local manager, presented as a shared one that can revoke a lock.
#[derive(Default)]
struct SharedManager {
    inner: Arc<LocalLockManager>,
    listeners: Mutex<Vec<Arc<dyn LockListener>>>,
    /// The argument `only` of the first release of orphaned locks.
    released: OnceLock<Option<Vec<LockId>>>,
    /// The engine's requests, in order.
    requests: Mutex<Vec<LockRequest>>,
}

impl SharedManager {
    fn revoke(&self, requester: &str, lock_id: &LockId) {
        let requester = RequesterId::new(requester).unwrap();
        assert!(self.inner.release_now(lock_id, &requester), "{lock_id} is not held");
        for listener in self.listeners.lock().unwrap().iter() {
            listener.lost(lock_id, &requester, "its session ended");
        }
    }
}

impl LockManager for SharedManager {
    fn is_shared(&self) -> bool {
        true
    }

    fn listen(&self, listener: Arc<dyn LockListener>) {
        self.listeners.lock().unwrap().push(listener);
    }

    fn acquire(&self, call: LockRequest, reply: Reply<Result<Grant, LockError>>) -> WaitId {
        self.inner.acquire(call, reply)
    }

    fn acquire_many(
        &self,
        calls: Vec<LockRequest>,
        reply: Reply<Result<Vec<Grant>, LockError>>,
    ) -> WaitId {
        self.requests.lock().unwrap().extend_from_slice(&calls);
        self.inner.acquire_many(calls, reply)
    }

    fn cancel(&self, wait: WaitId) {
        self.inner.cancel(wait);
    }

    fn release(
        &self,
        lock_id: &LockId,
        requester: &RequesterId,
        reply: Reply<Result<bool, LockError>>,
    ) {
        self.inner.release(lock_id, requester, reply);
    }

    fn release_all(&self, requester: &RequesterId, reply: Reply<Result<usize, LockError>>) {
        self.inner.release_all(requester, reply);
    }

    fn release_orphaned(&self, _: &RequesterId, _: Owner, only: Option<&[LockId]>) {
        self.released.get_or_init(|| only.map(<[LockId]>::to_vec));
    }

    fn renew(&self, lock_id: &LockId, lease: Duration, reply: Reply<Result<bool, LockError>>) {
        self.inner.renew(lock_id, lease, reply);
    }

    fn status(&self, resource: Option<ResourceId>, reply: Reply<Result<Vec<LockInfo>, LockError>>) {
        self.inner.status(resource, reply);
    }

    fn wait_for_graph(&self, reply: Reply<Result<WaitForGraph, LockError>>) {
        self.inner.wait_for_graph(reply);
    }

    fn deadlocks(&self) -> Vec<Deadlock> {
        self.inner.deadlocks()
    }

    fn close(&self) {
        self.inner.close();
    }
}

/// A fixture with a shared manager in which c1 has its locks; the id is that of its lock on left/k.
fn fixture_with_locks(
    prepare: impl FnOnce(&Store),
) -> (Fixture, Arc<SharedManager>, Results, LockId) {
    let shared = Arc::new(SharedManager::default());
    let fixture = Fixture::with_port(&[], shared.inner.clone(), shared.clone());
    prepare(&fixture.left);
    let results = fixture.submit("c1", "strong", 30.0);
    let begun = Instant::now();
    while fixture.left.fences.lock().unwrap().len() < 2 {
        assert!(begun.elapsed() < LONG, "c1 was not prepared");
        std::thread::yield_now();
    }
    let fences = fixture.left.fences.lock().unwrap().clone();
    let shown = |fence: &Fence| format!("{} {}", fence.resource, fence.mode);
    let expected = ["left intent_exclusive", "left/k exclusive"];
    assert_eq!(fences.iter().map(shown).collect::<Vec<_>>(), expected, "only its own locks");
    let key = &fences[1];
    let lock_id = LockId::new(&key.resource, key.mode, key.token);
    (fixture, shared, results, lock_id)
}

#[test]
fn a_lock_lost_before_the_decision_aborts_and_the_other_locks_are_released() {
    let delay_vote = |store: &Store| store.delays_vote.store(true, Ordering::SeqCst);
    let (fixture, shared, results, lock_id) = fixture_with_locks(delay_vote);
    shared.revoke("c1", &lock_id);
    let vote = fixture.left.vote.lock().unwrap().take().unwrap();
    vote.send(Vote::Commit);
    let result = result(&results);
    assert_eq!(kind_and_code(&result), (OutcomeKind::Aborted, "transaction.aborted.lock_lost"));
    assert!(result.outcome.message.unwrap().contains("its session ended"));
    fixture.wait_until_all_are_free();
    assert_eq!(fixture.left.calls(), ["prepare c1", "abort c1"]);
}

#[test]
fn a_lock_lost_while_the_next_one_is_awaited_aborts_before_any_store_is_called() {
    let shared = Arc::new(SharedManager::default());
    let fixture = Fixture::with_port(&[], shared.inner.clone(), shared.clone());
    fixture.acquire("client", "right/k", None).answer().unwrap();
    let results = fixture.submit("c1", "strong", 30.0);
    fixture.wait_for_waiter();
    let infos = fixture.lock_infos();
    let first = infos.into_iter().find(|info| info.resource.as_str() == "left/k").unwrap();
    shared.revoke("c1", &first.lock_id.unwrap());
    fixture.release_all("client");
    let result = result(&results);
    let code = "transaction.aborted.locks_unavailable";
    assert_eq!(kind_and_code(&result), (OutcomeKind::Aborted, code));
    assert!(fixture.left.calls().is_empty());
    fixture.wait_until_all_are_free();
}

#[test]
fn a_request_that_may_yet_begin_loses_only_the_orphaned_locks_that_were_reported() {
    let shared = Arc::new(SharedManager::default());
    let fixture = Fixture::with_port(&[], shared.inner.clone(), shared.clone());
    fixture.acquire("client", "left/k", None).answer().unwrap();
    let results = fixture.submit("c1", "strong", 30.0);
    fixture.wait_for_waiter();
    let reported = vec![LockId::from_text("right/k:exclusive:7")];
    let left = OrphanedLocks::from([(RequesterId::new("c1").unwrap(), reported.clone())]);
    shared.listeners.lock().unwrap().iter().for_each(|listener| listener.left(&left));
    let begun = Instant::now();
    while shared.released.get().is_none() {
        assert!(begun.elapsed() < LONG, "the orphaned locks were not released");
        std::thread::yield_now();
    }
    assert_eq!(shared.released.get(), Some(&Some(reported)));
    fixture.release_all("client");
    assert_eq!(result(&results).outcome.kind, OutcomeKind::Committed);
}

#[test]
fn a_lock_lost_after_the_decision_changes_nothing() {
    let (fixture, shared, results, lock_id) = fixture_with_locks(Store::hold_back);
    assert_eq!(result(&results).outcome.state, TransactionState::Committing);
    shared.revoke("c1", &lock_id);
    fixture.left.acknowledge_all();
    fixture.wait_until_all_are_free();
    assert_eq!(fixture.left.calls(), ["prepare c1", "commit c1"]);
}
