//! Tests the durable event buses on real files and servers. Two buses that share only their storage
//! simulate two processes. Real processes are used where necessary.
//!
//! This file has the helpers. `duties` tests every durable bus, `deaths` tests killed processes,
//! `journal` and `postgres` test one bus each, and `rate` measures throughput.

mod deaths;
mod duties;
mod journal;
mod postgres;
mod rate;

use std::collections::HashMap;
use std::path::Path;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::runtime::Runtime;
use unanimity::base::reply::{Lost, Reply};
use unanimity::events::journal::JournalEventBus;
use unanimity::events::postgres::{PostgresBusOptions, PostgresEventBus};
use unanimity::events::{
    BusEvent, Delivery, EventBus, EventBusError, EventHandler, Handled, ParkedEvent,
    SubscribeRequest, SubscriptionId,
};
use unanimity::model::value::Value;

use crate::support::postgres::PostgresCluster;

/// The timeout for anything whose duration is not under test.
const PATIENCE: Duration = Duration::from_secs(60);
/// Long enough for an immediate delivery to arrive.
const A_WHILE: Duration = Duration::from_millis(150);

fn runtime() -> &'static Runtime {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| Runtime::new().unwrap())
}

/// The storage of buses: a file, or a database.
enum BusStorage {
    Journal(tempfile::TempDir),
    Postgres(String),
}

impl BusStorage {
    fn journal() -> Self {
        Self::Journal(tempfile::tempdir().unwrap())
    }

    /// A fresh database on the server that tests share.
    fn postgres() -> Self {
        let cluster = PostgresCluster::shared();
        Self::Postgres(cluster.dsn(&cluster.create_database()))
    }

    /// Its location, as an argument for child processes.
    fn location(&self) -> String {
        match self {
            Self::Journal(folder) => folder.path().join("j.db-bus").display().to_string(),
            Self::Postgres(dsn) => dsn.clone(),
        }
    }

    /// Counts the rows of a table or a query.
    fn count(&self, from: &str) -> i64 {
        let text = format!("SELECT count(*) FROM {from}");
        match self {
            Self::Journal(_) => {
                let connection = rusqlite::Connection::open(self.location()).unwrap();
                connection.busy_timeout(PATIENCE).unwrap();
                connection.query_row(&text, [], |row| row.get(0)).unwrap()
            }
            Self::Postgres(dsn) => {
                let database = dsn.rsplit_once('/').unwrap().1;
                let rows = PostgresCluster::shared().query(database, &text);
                rows[0][0].as_ref().unwrap().parse().unwrap()
            }
        }
    }

    /// Removes the groups manually, as an operator would.
    fn remove_groups(&self) {
        match self {
            Self::Journal(_) => {
                let connection = rusqlite::Connection::open(self.location()).unwrap();
                connection.busy_timeout(PATIENCE).unwrap();
                let text = "PRAGMA foreign_keys = ON; DELETE FROM bus_groups";
                connection.execute_batch(text).unwrap();
            }
            Self::Postgres(dsn) => {
                let database = dsn.rsplit_once('/').unwrap().1;
                let text = "SELECT unanimity_bus_drop(group_id) FROM bus_groups";
                PostgresCluster::shared().run(database, text);
            }
        }
    }

    /// Opens another bus on the same storage, as a second process would.
    fn process(&self) -> Process {
        Process::at(&self.location())
    }
}

/// A blocking wrapper around a bus.
struct Process {
    bus: Arc<dyn EventBus>,
}

impl Process {
    fn at(location: &str) -> Self {
        let handle = runtime().handle().clone();
        let bus: Arc<dyn EventBus> = if location.starts_with("postgresql:") {
            let options = PostgresBusOptions::default();
            Arc::new(PostgresEventBus::open(location, options, handle).unwrap())
        } else {
            Arc::new(JournalEventBus::open(Path::new(location), handle).unwrap())
        };
        Self { bus }
    }

    fn publish(&self, event: BusEvent) -> Result<(), EventBusError> {
        answer_of(|reply| self.bus.publish(event, reply))
    }

    /// Publishes in order, then waits for all responses.
    fn publish_all(&self, events: impl IntoIterator<Item = BusEvent>) {
        let (sender, answers) = channel();
        let mut count = 0;
        for event in events {
            count += 1;
            let sender = sender.clone();
            let reply = Reply::new(move |answer| sender.send(answer).unwrap());
            self.bus.publish(event, reply);
        }
        for _ in 0..count {
            answers.recv_timeout(PATIENCE).expect("an answer comes").unwrap();
        }
    }

    fn subscribe(&self, call: SubscribeRequest) -> SubscriptionId {
        answer_of(|reply| self.bus.subscribe(call, reply)).unwrap()
    }

    fn unsubscribe(&self, id: SubscriptionId) -> bool {
        answer_of(|reply| self.bus.unsubscribe(id, reply)).unwrap()
    }

    fn parked(&self) -> Vec<ParkedEvent> {
        answer_of(|reply| self.bus.parked(1_000, reply)).unwrap()
    }

    /// Waits for the only parked event.
    fn wait_for_parked(&self) -> ParkedEvent {
        eventually("an event is parked", || self.parked().pop())
    }

    fn redrive(&self, id: &str, group: &str) -> bool {
        let (id, group) = (id.to_owned(), group.to_owned());
        answer_of(|reply| self.bus.redrive(id, group, reply)).unwrap()
    }
}

/// Checks a bus on which group `g` has handled `a1`, but not `a2` or `a3`, which a crashed process
/// had claimed. `a0` is parked for the group, which never subscribed to the type of `b1`.
fn check_what_was_stored(storage: &BusStorage) {
    let process = storage.process();
    let of = |kind: &str, handler: Arc<dyn EventHandler>| SubscribeRequest {
        kind: Some(kind.to_owned()),
        ..subscription(Some("g"), handler)
    };
    let (handler, deliveries) = listener();
    process.subscribe(of("A", handler.clone()));
    let mut ids = deliveries.ids(2);
    ids.sort();
    assert_eq!(ids, ["a2", "a3"]);
    process.subscribe(of("B", handler));
    assert_eq!(deliveries.ids(1), ["b1"]);
    assert_eq!(process.wait_for_parked().event.id, "a0");
    assert!(process.redrive("a0", "g"));
    assert_eq!(deliveries.ids(1), ["a0"]);
    assert!(deliveries.is_quiet());
}

fn answer_of<T: Lost + Send + 'static>(call: impl FnOnce(Reply<T>)) -> T {
    let (sender, answers) = channel();
    call(Reply::new(move |answer| {
        let _ = sender.send(answer);
    }));
    answers.recv_timeout(PATIENCE).expect("every question is answered")
}

fn eventually<T>(claim: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + PATIENCE;
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < until, "never: {claim}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// The `number`-th event of a stream; its id is `<stream>/<number>`.
fn event(stream: &str, number: usize) -> BusEvent {
    event_of("happened", stream, number)
}

fn event_of(kind: &str, stream: &str, number: usize) -> BusEvent {
    let body = Value::Map(vec![
        ("type".into(), kind.into()),
        ("number".into(), Value::Int(i64::try_from(number).unwrap())),
        ("bytes".into(), Value::Bytes(vec![0, 255])),
    ]);
    let (id, kind) = (format!("{stream}/{number}"), kind.to_owned());
    BusEvent { id, kind, stream: stream.to_owned(), body }
}

fn subscription(group: Option<&str>, handler: Arc<dyn EventHandler>) -> SubscribeRequest {
    SubscribeRequest {
        kind: None,
        group: group.map(str::to_owned),
        handler,
        attempts_max: 3,
        in_flight_max: 8,
        timeout: PATIENCE,
        older: None,
    }
}

type Rule = Box<dyn Fn(&Delivery) -> Handled + Send + Sync>;

/// A handler that responds immediately according to a rule, and forwards deliveries to the test.
struct RuledHandler {
    rule: Rule,
    sender: Mutex<Sender<Delivery>>,
}

impl EventHandler for RuledHandler {
    fn handle(&self, delivery: Delivery, reply: Reply<Handled>) {
        // The receiver is gone once the test has finished.
        let _ = self.sender.lock().unwrap().send(delivery.clone());
        reply.send((self.rule)(&delivery));
    }
}

/// The deliveries of a handler, in order.
struct Deliveries(Receiver<Delivery>);

impl Deliveries {
    fn next(&self) -> Delivery {
        self.0.recv_timeout(PATIENCE).expect("an event comes")
    }

    fn ids(&self, count: usize) -> Vec<String> {
        (0..count).map(|_| self.next().event.id.clone()).collect()
    }

    fn is_quiet(&self) -> bool {
        self.0.recv_timeout(A_WHILE).is_err()
    }
}

fn listener() -> (Arc<RuledHandler>, Deliveries) {
    ruled(|_| Handled::Done)
}

fn ruled(
    rule: impl Fn(&Delivery) -> Handled + Send + Sync + 'static,
) -> (Arc<RuledHandler>, Deliveries) {
    let (sender, receiver) = channel();
    (
        Arc::new(RuledHandler { rule: Box::new(rule), sender: Mutex::new(sender) }),
        Deliveries(receiver),
    )
}

type PendingDelivery = (Delivery, Reply<Handled>);

/// A handler that lets the test respond.
struct HoldingHandler(Mutex<Sender<PendingDelivery>>);

impl EventHandler for HoldingHandler {
    fn handle(&self, delivery: Delivery, reply: Reply<Handled>) {
        if let Err(unsent) = self.0.lock().unwrap().send((delivery, reply)) {
            unsent.0.1.send(Handled::Failed { message: "the test is over".to_owned() });
        }
    }
}

fn holder() -> (Arc<HoldingHandler>, Receiver<PendingDelivery>) {
    let (sender, receiver) = channel();
    (Arc::new(HoldingHandler(Mutex::new(sender))), receiver)
}

fn held(out: &Receiver<PendingDelivery>) -> PendingDelivery {
    out.recv_timeout(PATIENCE).expect("an event is handed over")
}

fn failed(message: &str) -> Handled {
    Handled::Failed { message: message.to_owned() }
}

/// Groups ids by stream, in arrival order.
fn by_stream(ids: impl IntoIterator<Item = String>) -> HashMap<String, Vec<usize>> {
    let mut streams: HashMap<String, Vec<usize>> = HashMap::new();
    for id in ids {
        let (stream, number) = id.split_once('/').unwrap();
        streams.entry(stream.to_owned()).or_default().push(number.parse().unwrap());
    }
    streams
}
