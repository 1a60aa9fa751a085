//! Tests specific to the PostgreSQL bus: a server that stops, crashes, rejects clients and
//! restarts.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

const OTHERS: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
     WHERE datname = current_database() AND pid <> pg_backend_pid()";

fn bus(dsn: &str, patience: Duration) -> Process {
    let options = PostgresBusOptions { patience, ..PostgresBusOptions::default() };
    let bus = PostgresEventBus::open(dsn, options, runtime().handle().clone()).unwrap();
    Process { bus: Arc::new(bus) }
}

/// Publishes events sequentially on a thread until stopped, and collects the acknowledged ids.
struct Publishing {
    is_over: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<Vec<usize>>,
}

impl Publishing {
    fn by(process: Process) -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let over = is_over.clone();
        let thread = std::thread::spawn(move || {
            let mut answered = Vec::new();
            for number in 0.. {
                if over.load(Ordering::SeqCst) {
                    break;
                }
                if process.publish(event("s", number)).is_ok() {
                    answered.push(number);
                }
            }
            answered
        });
        Self { is_over, thread }
    }

    fn end(self) -> Vec<usize> {
        self.is_over.store(true, Ordering::SeqCst);
        self.thread.join().unwrap()
    }
}

#[test]
fn a_server_that_crashes_and_comes_back_loses_nothing_and_subscriptions_go_on() {
    let mut cluster = PostgresCluster::start(0);
    let dsn = cluster.dsn("postgres");
    let (one, other) = (bus(&dsn, PATIENCE), bus(&dsn, PATIENCE));
    let (sender, deliveries) = channel();
    for process in [&one, &other] {
        let sender = Mutex::new(sender.clone());
        let (handler, _) = ruled(move |delivery| {
            let _ = sender.lock().unwrap().send(delivery.event.id.clone());
            Handled::Done
        });
        process.subscribe(subscription(Some("g"), handler));
    }
    let publishing = Publishing::by(bus(&dsn, PATIENCE));
    let mut ids = Vec::new();
    for is_crash in [true, false] {
        ids.extend((0..50).map(|_| deliveries.recv_timeout(PATIENCE).expect("an event comes")));
        if is_crash {
            cluster.crash();
        } else {
            cluster.stop();
        }
        cluster.resume();
    }
    ids.extend((0..50).map(|_| deliveries.recv_timeout(PATIENCE).expect("an event comes")));
    let answered = publishing.end();
    assert!(!answered.is_empty());
    let last = format!("s/{}", answered.last().unwrap());
    while !ids.contains(&last) {
        ids.push(deliveries.recv_timeout(PATIENCE).expect("an event comes"));
    }
    let numbers = &by_stream(ids)["s"];
    let mut next = 0;
    for number in numbers {
        assert!(*number <= next, "{number} before {next}");
        next = next.max(number + 1);
    }
    assert!(next > *answered.last().unwrap());
}

#[test]
fn publishers_are_told_that_the_server_is_away_and_it_goes_on_when_it_is_back() {
    let mut cluster = PostgresCluster::start(0);
    let dsn = cluster.dsn("postgres");
    // Create the tables first, since that can exceed the short timeout on a busy machine.
    bus(&dsn, PATIENCE).parked();
    let process = bus(&dsn, Duration::from_secs(3));
    let (handler, deliveries) = listener();
    process.subscribe(subscription(Some("g"), handler.clone()));
    let (own, own_deliveries) = listener();
    process.subscribe(subscription(None, own));
    process.publish(event("s", 0)).unwrap();
    assert_eq!(
        (deliveries.ids(1), own_deliveries.ids(1)),
        (vec!["s/0".into()], vec!["s/0".into()])
    );
    cluster.crash();
    let error = process.publish(event("s", 1)).unwrap_err().to_string();
    assert!(error.contains(&cluster.port().to_string()), "{error}");
    assert!(
        error.contains("check that the server is running") || error.contains("closed"),
        "{error}"
    );
    let refused = answer_of(|reply| process.bus.subscribe(subscription(None, handler), reply));
    assert!(matches!(refused, Err(EventBusError::Unavailable { .. })), "{refused:?}");
    cluster.resume();
    eventually("it works again", || process.publish(event("s", 1)).ok());
    for deliveries in [deliveries, own_deliveries] {
        // The previous event is redelivered if the server lost its acknowledgement.
        while deliveries.ids(1) != ["s/1"] {}
    }
}

#[test]
fn connections_that_the_server_ends_cost_nothing() {
    let storage = BusStorage::postgres();
    let cluster = PostgresCluster::shared();
    let database = storage.location().rsplit_once('/').unwrap().1.to_owned();
    let (one, other) = (storage.process(), storage.process());
    let (handler, deliveries) = listener();
    one.subscribe(subscription(Some("g"), handler));
    let mut next = 0;
    for _ in 0..5 {
        cluster.run(&database, OTHERS);
        let events: Vec<BusEvent> = (next..next + 20).map(|number| event("s", number)).collect();
        next += 20;
        other.publish_all(events);
    }
    let mut ids = HashSet::new();
    let mut order = Vec::new();
    while ids.len() < next {
        let id = deliveries.next().event.id.clone();
        if ids.insert(id.clone()) {
            order.push(id);
        }
    }
    assert_eq!(by_stream(order)["s"], (0..next).collect::<Vec<_>>());
}

#[test]
fn a_session_that_others_ended_begins_anew() {
    let storage = BusStorage::postgres();
    let cluster = PostgresCluster::shared();
    let database = storage.location().rsplit_once('/').unwrap().1.to_owned();
    let process = storage.process();
    let ((handler, deliveries), (own, own_deliveries)) = (listener(), listener());
    process.subscribe(subscription(Some("g"), handler));
    process.subscribe(subscription(None, own));
    let before = cluster.query(&database, "SELECT max(session_id) FROM bus_sessions");
    cluster.query(&database, "SELECT unanimity_bus_end(session_id, true) FROM bus_sessions");
    eventually("a new session", || {
        let now = cluster.query(&database, "SELECT max(session_id) FROM bus_sessions");
        let groups = cluster.query(&database, "SELECT FROM bus_groups WHERE owner IS NOT NULL");
        (now[0][0].is_some() && now != before && groups.len() == 1).then_some(())
    });
    process.publish(event("s", 0)).unwrap();
    assert_eq!(
        (deliveries.ids(1), own_deliveries.ids(1)),
        (vec!["s/0".into()], vec!["s/0".into()])
    );
}

#[test]
fn what_every_group_has_handled_goes_away_and_what_somebody_has_not_stays() {
    let storage = BusStorage::postgres();
    let options = PostgresBusOptions {
        kept_for: Duration::from_secs(3_600),
        kept_max: 10,
        ..PostgresBusOptions::default()
    };
    let bus =
        PostgresEventBus::open(&storage.location(), options, runtime().handle().clone()).unwrap();
    let process = Process { bus: Arc::new(bus) };
    let (handler, _heard) = listener();
    process.subscribe(subscription(Some("g"), handler.clone()));
    let waiting = process.subscribe(SubscribeRequest {
        kind: Some("kept".to_owned()),
        ..subscription(Some("absent"), handler)
    });
    process.unsubscribe(waiting);
    process.publish(event_of("kept", "k", 0)).unwrap();
    process.publish_all((0..500).map(|number| event(&format!("s{}", number % 7), number)));
    eventually("old events go", || (storage.count("bus_events") <= 11).then_some(()));
    assert_eq!(storage.count("bus_events WHERE kind = 'kept'"), 1);
}

#[test]
fn a_dsn_that_cannot_be_used_is_refused_with_what_to_do() {
    let handle = runtime().handle().clone();
    let options = PostgresBusOptions::default();
    let refused = PostgresEventBus::open("postgresql://db/x?sslmode=on", options, handle);
    let error = refused.err().unwrap().to_string();
    assert!(error.contains("verify-full"), "{error}");
    let dsn = PostgresCluster::shared().dsn("there_is_none");
    let error = bus(&dsn, PATIENCE).publish(event("s", 0)).unwrap_err().to_string();
    assert!(error.contains("there_is_none") && error.contains("does not exist"), "{error}");
}

#[test]
fn what_version_1_stored_opens_whole() {
    let storage = BusStorage::postgres();
    let database = storage.location().rsplit_once('/').unwrap().1.to_owned();
    let text = format!(
        "CREATE TABLE unanimity_bus_schema (version integer NOT NULL); \
         INSERT INTO unanimity_bus_schema VALUES (1); {}; \
         INSERT INTO bus_groups (name, owner) VALUES ('g', NULL), ('(own) 9/1', 9); \
         INSERT INTO bus_sessions DEFAULT VALUES; \
         INSERT INTO bus_wishes VALUES (1, 'A', 0), (2, '', 1); \
         INSERT INTO bus_events VALUES \
           (1, 'a1', 's', 'A', '{{\"type\":\"A\"}}'), (2, 'a2', 's', 'A', '{{\"type\":\"A\"}}'), \
           (3, 'b1', 's', 'B', '{{\"type\":\"B\"}}'), (4, 'a3', 't', 'A', '{{\"type\":\"A\"}}'); \
         INSERT INTO bus_lines VALUES (1, 's', 1, 2, 'A', NULL, 0), (1, 't', 3, 4, 'A', 1, 0); \
         INSERT INTO bus_parked VALUES (1, 'a0', 0, 's', 'A', '{{\"type\":\"A\"}}', 5, 'no'); \
         UPDATE bus_meta SET last_position = 4",
        include_str!("../../python/support/samples/postgres-bus-1.sql")
    );
    PostgresCluster::shared().run(&database, &text);
    check_what_was_stored(&storage);
}

#[test]
fn the_cost_of_an_event_does_not_grow_with_those_that_are_kept() {
    let storage = BusStorage::postgres();
    let process = storage.process();
    let (handler, deliveries) = listener();
    let of = |kind: &str| SubscribeRequest {
        kind: Some(kind.to_owned()),
        ..subscription(Some("g"), handler.clone())
    };
    // The group's member for one type is absent, while the member for the other is active.
    let away = process.subscribe(of("even"));
    assert!(process.unsubscribe(away));
    process.subscribe(of("odd"));
    process.publish_all((0..2_000).map(|number| event_of("even", &format!("s{number}"), number)));
    for number in 0..50 {
        process.publish(event_of("odd", &format!("t{number}"), number)).unwrap();
    }
    deliveries.ids(50);
    // A session reports its statistics when it ends, and otherwise only after ten seconds.
    drop(process);
    let database = storage.location().rsplit_once('/').unwrap().1.to_owned();
    let reads = "SELECT indexrelname, idx_scan, idx_tup_read \
         FROM pg_stat_user_indexes WHERE relname = 'bus_lines' AND idx_scan > 0";
    // The server updates its statistics with a delay.
    let found = eventually("the lines were looked up", || {
        let found = PostgresCluster::shared().query(&database, reads);
        let number = |row: &Vec<Option<String>>, at: usize| {
            row[at].as_ref().unwrap().parse::<u64>().unwrap()
        };
        let scans: u64 = found.iter().map(|row| number(row, 1)).sum();
        let rows = found.iter().map(|row| (row[0].clone().unwrap(), number(row, 2)));
        (scans > 2_000).then(|| rows.collect::<Vec<_>>())
    });
    // The server replans the first five executions of a query, and PostgreSQL 14 may read all
    // retained rows in those. Doing so for each of the 50 events would read 100,000 rows.
    assert!(found.iter().all(|(_, rows)| *rows <= 20_000), "rows that were read: {found:?}");
}
