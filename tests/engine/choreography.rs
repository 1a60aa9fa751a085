//! Choreographed sagas over a real bus: several services, each with its own stores and journal, on
//! one durable bus in a file.
//!
//! Process kills are tested in Python. The stores here behave as the operations specify and log
//! their calls in order.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use unanimity::base::reply::Reply;
use unanimity::engine::{Coordinator, EngineError, Options, Ports};
use unanimity::events::journal::JournalEventBus;
use unanimity::events::{
    BusEvent, Delivery, EventBus, EventBusError, EventHandler, Handled, ParkedEvent,
    SubscribeRequest, SubscriptionId,
};
use unanimity::journal::{JournalOptions, SqliteJournal};
use unanimity::locks::local::LocalLockManager;
use unanimity::locks::{LockManager, LockMode, LockRequest, RequesterId, ResourceId};
use unanimity::model::ids::{ClusterId, CoordinationId, StoreName};
use unanimity::model::operation::Operation;
use unanimity::model::outcome::{Acknowledgement, CoordinationResult, OutcomeKind, Vote};
use unanimity::model::request::{CoordinationType, RequestParts};
use unanimity::model::step::{StepAnswer, Work};
use unanimity::model::value::{Text, Value};
use unanimity::participants::{
    Abilities, DeliveryCall, ExecuteCall, Participant, ParticipantError, PrepareCall,
};

const LONG: Duration = Duration::from_secs(60);
/// How long a hop waits for its locks.
const LOCK_WAIT: Duration = Duration::from_millis(300);

type CallLog = Arc<Mutex<Vec<String>>>;

/// Executes every operation, or fails permanently if the operation has the key `fails`.
struct TestStore {
    calls: CallLog,
}

impl Participant for TestStore {
    fn abilities(&self) -> Abilities {
        Abilities::default()
    }

    fn missing_for(&self, _kind: CoordinationType) -> Option<&'static str> {
        None
    }

    fn can_compensate(&self, _operation: &Operation) -> bool {
        true
    }

    fn attach(&self, _: &ClusterId, _: &StoreName) -> Result<(), ParticipantError> {
        Ok(())
    }

    fn prepare(&self, _: PrepareCall, reply: Reply<Vote>) {
        reply.send(Vote::Commit);
    }

    fn commit(&self, _: DeliveryCall, reply: Reply<Acknowledgement>) {
        reply.send(Acknowledgement::Done);
    }

    fn abort(&self, _: DeliveryCall, reply: Reply<Acknowledgement>) {
        reply.send(Acknowledgement::Done);
    }

    fn execute(&self, call: ExecuteCall, reply: Reply<StepAnswer>) {
        let operation = call.operation();
        let known: Vec<&str> = call.results().map(|(id, _)| id).collect();
        let line = format!(
            "{} {} of {} knowing [{}]",
            call.work.as_str(),
            operation.id,
            call.id(),
            known.join(" ")
        );
        self.calls.lock().unwrap().push(line);
        if call.work == Work::Execute && operation.body.get("fails").is_some() {
            let message = "told to fail".to_owned();
            return reply.send(StepAnswer::Failed { message: message.into(), retryable: false });
        }
        reply.send(StepAnswer::Done {
            result: Value::Text(format!("{} done", operation.id).into()),
        });
    }

    fn list_prepared(&self, reply: Reply<Result<Vec<CoordinationId>, ParticipantError>>) {
        reply.send(Ok(Vec::new()));
    }
}

struct Service {
    engine: Coordinator,
    bus: Arc<JournalEventBus>,
}

/// Several services on one bus, with the calls that all their stores received.
struct Fixture {
    services: HashMap<&'static str, Service>,
    calls: CallLog,
    runtime: tokio::runtime::Runtime,
    folder: tempfile::TempDir,
    locks: Arc<LocalLockManager>,
}

impl Fixture {
    fn new() -> Self {
        Self::with(&[("front", &[]), ("left", &["a", "c"]), ("right", &["b"])])
    }

    /// Starts these services with their stores.
    fn with(services: &[(&'static str, &[&str])]) -> Self {
        let mut fixture = Self {
            services: HashMap::new(),
            calls: CallLog::default(),
            runtime: tokio::runtime::Runtime::new().unwrap(),
            folder: tempfile::tempdir().unwrap(),
            locks: Arc::new(LocalLockManager::new()),
        };
        for (name, stores) in services {
            fixture.start(name, stores);
        }
        fixture
    }

    fn path(&self, name: &str) -> std::path::PathBuf {
        self.folder.path().join(name)
    }

    fn start(&mut self, name: &'static str, stores: &[&str]) {
        let bus = open_bus(&self.path("bus"), &self.runtime);
        let engine = self.engine(name, stores, Arc::clone(&bus) as Arc<dyn EventBus>);
        self.services.insert(name, Service { engine, bus });
    }

    fn engine(&self, name: &str, stores: &[&str], bus: Arc<dyn EventBus>) -> Coordinator {
        let journal = self.path(&format!("{name}.db")).display().to_string();
        let calls = &self.calls;
        let named = |name: &&str| {
            let store: Arc<dyn Participant> = Arc::new(TestStore { calls: Arc::clone(calls) });
            (StoreName::new(name).unwrap(), store, false)
        };
        let ports = Ports {
            journal: Arc::new(SqliteJournal::open(&journal, JournalOptions::default()).unwrap()),
            stores: stores.iter().map(named).collect(),
            consensus: None,
            bus: None,
            event_bus: Some(bus),
            alerting: None,
            observers: Vec::new(),
            locks: Some(Arc::clone(&self.locks) as Arc<dyn LockManager>),
            options: Options { prepare_timeout: LOCK_WAIT, ..Options::default() },
            runtime: self.runtime.handle().clone(),
        };
        Coordinator::start(ports, Reply::new(|_| {})).unwrap()
    }

    /// The number of slips that were sent to a store.
    fn slips_for(&self, store: &str) -> i64 {
        let bus = rusqlite::Connection::open(self.path("bus")).unwrap();
        bus.busy_timeout(LONG).unwrap();
        let kind = format!("unanimity.step:{store}");
        let count = "SELECT count(*) FROM bus_events WHERE kind = ?1";
        bus.query_row(count, [kind], |row| row.get(0)).unwrap()
    }

    fn stop(&mut self, name: &str) {
        if let Some(service) = self.services.remove(name) {
            service.engine.shut_down();
            service.bus.close();
        }
    }

    fn submit(&self, at: &str, parts: RequestParts) -> mpsc::Receiver<Answer> {
        let (sender, results) = mpsc::channel();
        let waiter = Reply::new(move |result| drop(sender.send(result)));
        self.services[at].engine.coordinate(parts, None, waiter);
        results
    }

    fn calls(&self) -> Vec<String> {
        self.calls.lock().unwrap().clone()
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        for name in ["front", "left", "right"] {
            self.stop(name);
        }
    }
}

type Answer = Result<CoordinationResult, EngineError>;

fn open_bus(path: &Path, runtime: &tokio::runtime::Runtime) -> Arc<JournalEventBus> {
    Arc::new(JournalEventBus::open(path, runtime.handle().clone()).unwrap())
}

fn operation(keys: &[(&str, &str)]) -> Value {
    Value::Map(keys.iter().map(|(key, value)| ((*key).into(), Value::from(*value))).collect())
}

fn parts(id: &str, operations: Vec<Value>) -> RequestParts {
    let with_undo = operations.into_iter().map(|operation| match operation {
        Value::Map(mut keys) => {
            let undo = self::operation(&[("type", "undo")]);
            keys.push(("compensation".into(), undo));
            Value::Map(keys)
        }
        other => other,
    });
    RequestParts {
        id: id.into(),
        kind: "saga_choreography".into(),
        stores: ["a", "b", "c"].map(Text::from).to_vec(),
        operations: with_undo.collect(),
        timeout_seconds: 60.0,
        consistency: "session".into(),
        metadata: Value::Map(Vec::new()),
    }
}

fn three(last: &[(&str, &str)]) -> Vec<Value> {
    let step = |store: &'static str, id: &'static str| {
        vec![("store", store), ("type", "do"), ("operation_id", id)]
    };
    let mut third = step("c", "third");
    third.extend(last);
    vec![operation(&step("a", "first")), operation(&step("b", "second")), operation(&third)]
}

fn result(answers: &mpsc::Receiver<Answer>) -> CoordinationResult {
    answers.recv_timeout(LONG).unwrap().unwrap()
}

#[test]
fn a_saga_travels_between_services_with_its_results() {
    let fixture = Fixture::new();
    let done = result(&fixture.submit("front", parts("trip", three(&[]))));
    assert_eq!(done.outcome.kind, OutcomeKind::Committed, "{:?}", done.outcome);
    assert_eq!(
        fixture.calls(),
        [
            "execute first of trip knowing []",
            "execute second of trip knowing [first]",
            "execute third of trip knowing [first second]",
        ]
    );
}

#[test]
fn a_failure_compensates_the_earlier_steps_in_reverse_order() {
    let fixture = Fixture::new();
    let failed = result(&fixture.submit("front", parts("trip", three(&[("fails", "yes")]))));
    assert_eq!(failed.outcome.kind, OutcomeKind::Aborted);
    let message = failed.outcome.message.unwrap();
    assert!(message.contains("'third'") && message.contains("told to fail"), "{message}");
    assert_eq!(
        fixture.calls()[2..],
        [
            "execute third of trip knowing [first second]",
            "compensate second of trip knowing [first second]",
            "compensate first of trip knowing [first second]",
        ]
    );
}

#[test]
fn a_hop_whose_locks_are_taken_waits_and_nothing_is_compensated() {
    let fixture = Fixture::new();
    let call = LockRequest {
        resource: ResourceId::new("b/key").unwrap(),
        mode: LockMode::Exclusive,
        requester: RequesterId::new("somebody else").unwrap(),
        timeout: None,
        lease: None,
        working_since: None,
        is_protected: true,
        coordination: None,
        journal: None,
        owner: None,
    };
    let held = fixture.locks.try_acquire(&call).unwrap();
    let mut operations = three(&[]);
    operations[1] =
        operation(&[("store", "b"), ("type", "do"), ("operation_id", "second"), ("key", "key")]);
    let strong = RequestParts { consistency: "strong".into(), ..parts("trip", operations) };
    let answers = fixture.submit("front", strong);
    let waits = |fixture: &Fixture| {
        let (sender, infos) = mpsc::channel();
        let reply = Reply::new(move |infos| drop(sender.send(infos)));
        fixture.locks.status(Some(call.resource.clone()), reply);
        infos.recv_timeout(LONG).unwrap().unwrap().len() > 1
    };
    // The wait times out and restarts twice.
    for wanted in [true, false, true, false] {
        let until = std::time::Instant::now() + LONG;
        while waits(&fixture) != wanted {
            assert!(std::time::Instant::now() < until, "{:?}", answers.try_recv());
            std::thread::sleep(Duration::from_millis(2));
        }
    }
    assert!(answers.try_recv().is_err(), "the saga has not ended");
    assert!(fixture.locks.release_now(&held.lock_id, &call.requester));
    let done = result(&answers);
    assert_eq!(done.outcome.kind, OutcomeKind::Committed, "{:?}", done.outcome);
    let calls = fixture.calls();
    assert!(calls.iter().all(|line| line.starts_with("execute")) && calls.len() == 3, "{calls:?}");
}

#[test]
fn events_determine_the_order_and_others_can_subscribe_to_them() {
    struct Recorder(Mutex<mpsc::Sender<Value>>);
    impl EventHandler for Recorder {
        fn handle(&self, delivery: Delivery, reply: Reply<Handled>) {
            let _ = self.0.lock().unwrap().send(delivery.event.body.clone());
            reply.send(Handled::Done);
        }
    }
    let fixture = Fixture::new();
    let (sender, heard) = mpsc::channel();
    let (taken, subscribed) = mpsc::channel();
    fixture.services["front"].bus.subscribe(
        SubscribeRequest {
            kind: Some("PAID".to_owned()),
            group: None,
            handler: Arc::new(Recorder(Mutex::new(sender))),
            attempts_max: 3,
            in_flight_max: 1,
            timeout: LONG,
            older: None,
        },
        Reply::new(move |answer: Result<SubscriptionId, _>| drop(taken.send(answer))),
    );
    subscribed.recv_timeout(LONG).unwrap().unwrap();
    let step = |store, id, more: &[(&'static str, &'static str)]| {
        let mut keys = vec![("store", store), ("type", "do"), ("operation_id", id)];
        keys.extend(more);
        operation(&keys)
    };
    let operations = vec![
        step("a", "order", &[("emits", "ORDERED")]),
        step("b", "ship", &[("on", "PAID")]),
        step("c", "pay", &[("on", "ORDERED"), ("emits", "PAID")]),
    ];
    let done = result(&fixture.submit("front", parts("trip", operations)));
    assert_eq!(done.outcome.kind, OutcomeKind::Committed, "{:?}", done.outcome);
    let order: Vec<String> = fixture.calls().iter().map(|line| line[8..12].to_owned()).collect();
    assert_eq!(order, ["orde", "pay ", "ship"]);
    let paid = heard.recv_timeout(LONG).unwrap();
    assert_eq!(paid.get("result"), Some(&Value::from("pay done")));
    assert_eq!(paid.get("coordination_id"), Some(&Value::from("trip")));
}

#[test]
fn a_service_that_starts_later_receives_the_waiting_slip() {
    let mut fixture = Fixture::with(&[("front", &[]), ("left", &["a", "c"])]);
    let answers = fixture.submit("front", parts("trip", three(&[])));
    let deadline = std::time::Instant::now() + LONG;
    while fixture.slips_for("b") == 0 {
        assert!(std::time::Instant::now() < deadline, "the first hop sends the slip on");
        std::thread::sleep(Duration::from_millis(2));
    }
    // The first service with this store.
    fixture.start("right", &["b"]);
    let done = result(&answers);
    assert_eq!(done.outcome.kind, OutcomeKind::Committed, "{:?}", done.outcome);
    assert_eq!(fixture.slips_for("b"), 1, "the first slip was used");
}

/// A bus that hands subscriptions without a group (those to saga results) to the test.
struct SlowBus {
    bus: Arc<JournalEventBus>,
    waiting: Mutex<mpsc::Sender<(SubscribeRequest, Subscribed)>>,
    published: Mutex<mpsc::Sender<String>>,
}

type Subscribed = Reply<Result<SubscriptionId, EventBusError>>;

impl EventBus for SlowBus {
    fn is_durable(&self) -> bool {
        true
    }

    fn publish(&self, event: BusEvent, reply: Reply<Result<(), EventBusError>>) {
        let _ = self.published.lock().unwrap().send(event.kind.clone());
        self.bus.publish(event, reply);
    }

    fn subscribe(&self, call: SubscribeRequest, reply: Subscribed) {
        if call.group.is_some() {
            return self.bus.subscribe(call, reply);
        }
        let _ = self.waiting.lock().unwrap().send((call, reply));
    }

    fn unsubscribe(&self, id: SubscriptionId, reply: Reply<Result<bool, EventBusError>>) {
        self.bus.unsubscribe(id, reply);
    }

    fn parked(&self, limit: usize, reply: Reply<Result<Vec<ParkedEvent>, EventBusError>>) {
        self.bus.parked(limit, reply);
    }

    fn redrive(&self, id: String, group: String, reply: Reply<Result<bool, EventBusError>>) {
        self.bus.redrive(id, group, reply);
    }

    fn close(&self) {
        self.bus.close();
    }
}

#[test]
fn no_slip_is_sent_before_the_end_of_its_saga_can_be_received() {
    let fixture = Fixture::with(&[("left", &["a", "b", "c"])]);
    let ((sender, waiting), (kinds, published)) = (mpsc::channel(), mpsc::channel());
    let bus = Arc::new(SlowBus {
        bus: open_bus(&fixture.path("bus"), &fixture.runtime),
        waiting: Mutex::new(sender),
        published: Mutex::new(kinds),
    });
    let engine = fixture.engine("front", &[], Arc::clone(&bus) as Arc<dyn EventBus>);
    let coordinate = |parts| {
        let (sender, results) = mpsc::channel();
        engine.coordinate(parts, None, Reply::new(move |result| drop(sender.send(result))));
        results
    };
    // The caller gets its response after the step that sends the slip.
    let eventual = RequestParts { consistency: "eventual".into(), ..parts("one", three(&[])) };
    result(&coordinate(eventual));
    let (call, reply) = waiting.recv_timeout(LONG).unwrap();
    assert!(
        published.recv_timeout(Duration::from_millis(100)).is_err(),
        "the end could not be received yet"
    );
    bus.bus.subscribe(call, reply);
    assert_eq!(published.recv_timeout(LONG).unwrap(), "unanimity.step:a");
    let done = result(&coordinate(parts("two", three(&[]))));
    assert_eq!(done.outcome.kind, OutcomeKind::Committed, "{:?}", done.outcome);
    engine.shut_down();
    bus.close();
}

#[test]
fn a_restarted_service_receives_the_end_of_its_saga() {
    let mut fixture = Fixture::new();
    // The second service is down, so the saga is still waiting when its initiator stops.
    fixture.stop("right");
    let begun = fixture.submit("front", parts("trip", three(&[])));
    let deadline = std::time::Instant::now() + LONG;
    while fixture.calls().is_empty() {
        assert!(std::time::Instant::now() < deadline, "the first hop was never called");
        std::thread::yield_now();
    }
    fixture.stop("front");
    assert_eq!(result(&begun).outcome.kind, OutcomeKind::Unknown);
    fixture.start("right", &["b"]);
    while fixture.calls().len() < 3 {
        assert!(std::time::Instant::now() < deadline, "{:?}", fixture.calls());
        std::thread::yield_now();
    }
    fixture.start("front", &[]);
    let (sender, ended) = mpsc::channel();
    let waiter = Reply::new(move |result| drop(sender.send(result)));
    fixture.services["front"].engine.wait_for(CoordinationId::new("trip").unwrap(), waiter);
    assert_eq!(result(&ended).outcome.kind, OutcomeKind::Committed);
    assert_eq!(fixture.calls().len(), 3, "nothing was done twice: {:?}", fixture.calls());
}

#[test]
fn without_a_durable_bus_a_choreography_is_refused_with_advice() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let ports = Ports {
        journal: Arc::new(SqliteJournal::open("memory:", JournalOptions::default()).unwrap()),
        stores: Vec::new(),
        consensus: None,
        bus: None,
        event_bus: None,
        alerting: None,
        observers: Vec::new(),
        locks: None,
        options: Options::default(),
        runtime: runtime.handle().clone(),
    };
    let engine = Coordinator::start(ports, Reply::new(|_| {})).unwrap();
    let (sender, results) = mpsc::channel();
    let waiter = Reply::new(move |result| drop(sender.send(result)));
    engine.coordinate(parts("trip", three(&[])), None, waiter);
    let refused = result(&results).outcome;
    assert_eq!(refused.code.as_deref(), Some("request.no_durable_bus"));
    assert!(refused.message.unwrap().contains("JournalEventBus"));
    engine.shut_down();
}
