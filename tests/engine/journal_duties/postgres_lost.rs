//! Tests a PostgreSQL journal whose server is unavailable, denies access, or cannot store the data.
//!
//! Tests that stop a server start their own.

use std::collections::HashMap;

use unanimity::journal::{PostgresJournal, PostgresJournalOptions};

use super::postgres::backend;
use super::*;
use crate::support::postgres::PostgresCluster;
use crate::support::proxy::Proxy;

fn refusal(dsn: &str, options: PostgresJournalOptions) -> JournalError {
    match PostgresJournal::open(dsn, options) {
        Ok(_) => panic!("it was opened"),
        Err(error) => error,
    }
}

/// Keeps many coordinations in flight and reports progress periodically. Returns the ids whose
/// commit was acknowledged.
fn load(client: &Client, over: &Receiver<()>, progress: &Sender<()>) -> Vec<CoordinationId> {
    let mut flying: HashMap<u64, (CoordinationId, bool)> = HashMap::new();
    let (mut next, mut decided, mut is_over) = (0_u64, Vec::new(), false);
    let start = |next: &mut u64, flying: &mut HashMap<u64, (CoordinationId, bool)>| {
        let name = format!("c{next}");
        *next += 1;
        let append = forced(&name, 1, begin(&*client.journal, &name));
        flying.insert(append.token, (append.id.clone(), false));
        client.journal.append(&mut vec![append]);
    };
    for _ in 0..32 {
        start(&mut next, &mut flying);
    }
    while !flying.is_empty() {
        let (token, answer) = client.answer();
        assert!(matches!(answer, Answer::Recorded), "{answer:?}");
        let (id, is_decision) = flying.remove(&token).unwrap();
        is_over = is_over || over.try_recv().is_ok();
        if is_decision {
            decided.push(id);
            if decided.len() % 100 == 0 {
                // The receiver is gone after the last round.
                let _ = progress.send(());
            }
            if !is_over {
                start(&mut next, &mut flying);
            }
        } else {
            let append = forced(id.as_str(), 2, decide(Decision::Commit));
            flying.insert(append.token, (id, true));
            client.journal.append(&mut vec![append]);
        }
    }
    decided
}

#[test]
fn a_server_that_stops_and_starts_under_load_loses_nothing_that_was_acknowledged() {
    let mut cluster = PostgresCluster::start(0);
    // Recovery may take long on a busy machine.
    let options = PostgresJournalOptions { patience: 10 * PATIENCE, ..Default::default() };
    let dsn = cluster.dsn(&cluster.create_database());
    let client: Client = Client::over(Arc::new(PostgresJournal::open(&dsn, options).unwrap()));
    let (sender, over) = mpsc::channel();
    let (progress, progressed) = mpsc::channel();
    let loading = std::thread::spawn(move || {
        let decided = load(&client, &over, &progress);
        (client, decided)
    });
    for round in 0..4 {
        while progressed.try_recv().is_ok() {}
        progressed.recv_timeout(PATIENCE).expect("it goes on");
        if round % 2 == 0 {
            cluster.crash();
        } else {
            cluster.stop();
        }
        cluster.resume();
    }
    sender.send(()).unwrap();
    let (client, decided) = loading.join().unwrap();
    assert!(decided.len() > 32, "{} were decided", decided.len());
    let found = wait(|reply| client.journal.history(everything(), reply)).unwrap();
    let found: HashMap<_, _> =
        found.into_iter().map(|stored| (stored.request.id.clone(), stored)).collect();
    for id in decided {
        assert_eq!(found[&id].decision, Some(Decision::Commit), "{id}");
        assert_eq!(&found[&id].owner, client.journal.instance());
    }
}

#[test]
fn while_the_server_is_gone_begins_fail_with_its_name_and_decisions_wait() {
    let mut cluster = PostgresCluster::start(0);
    let dsn = cluster.dsn(&cluster.create_database()).replace("postgres@", "postgres:hunter2@");
    let patience = Duration::from_millis(200);
    let options = PostgresJournalOptions { patience, ..Default::default() };
    let client = Client::over(Arc::new(PostgresJournal::open(&dsn, options).unwrap()));
    client.put(forced("a", 1, begin(&*client.journal, "a")));
    cluster.stop();
    let decision = forced("a", 2, decide(Decision::Commit));
    let token = decision.token;
    client.journal.append(&mut vec![decision]);
    let trouble = client.health.recv_timeout(PATIENCE).unwrap().expect("it cannot write");
    let answer = client.put(forced("b", 1, begin(&*client.journal, "b")));
    let Answer::Failed(error) = answer else { panic!("{answer:?}") };
    for words in [trouble.to_string(), error.to_string()] {
        assert!(words.contains(&format!("127.0.0.1:{}", cluster.port())), "{words}");
        assert!(words.contains("check that the server is running"), "{words}");
        assert!(!words.contains("hunter2"), "{words}");
    }
    let found = wait(|reply| client.journal.find(id("a"), reply));
    assert!(matches!(found, Err(JournalError::Unavailable { .. })), "{found:?}");
    cluster.resume();
    let (answered, answer) = client.answer();
    assert_eq!(answered, token);
    assert!(matches!(answer, Answer::Recorded), "{answer:?}");
    assert_eq!(client.health.recv_timeout(PATIENCE).unwrap(), None);
    assert_eq!(client.find("a").unwrap().decision, Some(Decision::Commit));
    // The caller cannot know whether the failed begin was recorded. If it was, it has no driver, so
    // this process must adopt it.
    let left = client.find("b").map(|_| "b".to_owned());
    let adopted = client.adopt();
    let adopted: Vec<String> = adopted.iter().map(|open| open.id.to_string()).collect();
    assert_eq!(adopted, Vec::from_iter(left));
}

#[test]
fn what_cannot_be_opened_is_refused_with_what_where_and_how_to_mend_it() {
    let cluster = PostgresCluster::shared();
    let plain = PostgresJournalOptions::default;
    let dsn =
        &format!("postgresql://ann:hunter2@127.0.0.1:{}/none", crate::support::port::reserve());
    let mut words = vec![refusal(dsn, plain()).to_string()];
    let database = cluster.create_database();
    words.push(
        refusal(&cluster.dsn("none").replace("postgres@", "postgres:hunter2@"), plain())
            .to_string(),
    );
    let must_exist = PostgresJournalOptions { must_exist: true, ..plain() };
    let absent = refusal(&cluster.dsn(&database), must_exist);
    assert!(absent.to_string().contains("this database has no journal"), "{absent}");
    cluster.run(&database, "CREATE TABLE consensus_log (mine int)");
    let foreign = refusal(&cluster.dsn(&database), plain());
    assert!(matches!(foreign, JournalError::Foreign { .. }), "{foreign}");
    assert!(foreign.to_string().contains("'consensus_log'"), "{foreign}");
    cluster.run(&database, "DROP TABLE consensus_log");
    drop(PostgresJournal::open(&cluster.dsn(&database), plain()).unwrap());
    cluster.run(&database, "CREATE ROLE ann LOGIN");
    let user = cluster.dsn(&database).replace("postgres@", "ann:hunter2@");
    words.push(refusal(&user, plain()).to_string());
    cluster.run(&database, "UPDATE unanimity_journal_schema SET version = 99");
    let newer = refusal(&cluster.dsn(&database), plain());
    assert!(matches!(newer, JournalError::NewerSchema { found: 99, known: 3, .. }), "{newer}");
    words.extend([absent.to_string(), foreign.to_string(), newer.to_string()]);
    for words in &words {
        assert!(words.contains("127.0.0.1:") && words.contains("database '"), "{words}");
        assert!(!words.contains("hunter2"), "{words}");
    }
}

#[test]
fn what_the_server_cannot_keep_fails_alone() {
    let client = backend().client();
    let Record::Begin { request, owner, epoch, .. } = begin(&*client.journal, "bad") else {
        panic!("a begin is a begin");
    };
    let bad = Record::Begin { request, owner, epoch, locks: vec![u64::MAX], stores: Vec::new() };
    client.journal.append(&mut vec![
        forced("good", 1, begin(&*client.journal, "good")),
        forced("bad", 1, bad),
        forced("good", 2, decide(Decision::Commit)),
        forced("fine", 1, begin(&*client.journal, "fine")),
    ]);
    assert!(matches!(client.answer().1, Answer::Recorded));
    let failed = client.answer().1;
    assert!(matches!(failed, Answer::Failed(JournalError::Unavailable { .. })), "{failed:?}");
    assert!(matches!(client.answer().1, Answer::Recorded));
    assert!(matches!(client.answer().1, Answer::Recorded));
    assert_eq!(client.find("bad"), None);
    assert_eq!(client.find("good").unwrap().decision, Some(Decision::Commit));
}

#[test]
fn a_begin_whose_id_has_rows_of_a_removed_coordination_fails_alone() {
    let cluster = PostgresCluster::shared();
    let database = cluster.create_database();
    let client = Backend::database(cluster.dsn(&database)).client();
    client.whole("removed", 1, Decision::Commit);
    cluster.run(&database, "DELETE FROM coordination_transactions");
    client.journal.append(&mut vec![
        forced("removed", 2, begin(&*client.journal, "removed")),
        forced("fine", 2, begin(&*client.journal, "fine")),
        forced("fine", 3, decide(Decision::Commit)),
    ]);
    let Answer::Failed(error) = client.answer().1 else { panic!("it conflicts") };
    assert!(error.to_string().contains("the journal's tables still contain rows"), "{error}");
    assert!(matches!(client.answer().1, Answer::Recorded));
    assert!(matches!(client.answer().1, Answer::Recorded));
    assert_eq!(client.find("fine").unwrap().decision, Some(Decision::Commit));
}

#[test]
fn a_request_comes_back_as_it_was_given() {
    let client = backend().client();
    let operation = Value::Map(vec![
        ("type".into(), "put".into()),
        ("store".into(), "the \"store\", {of} \\ things".into()),
        ("z".into(), "before \0 a".into()),
        ("a".into(), 9_007_199_254_740_993_i64.into()),
    ]);
    let parts = RequestParts {
        id: "odd ☃".into(),
        kind: "two_phase_commit".into(),
        stores: vec!["the \"store\", {of} \\ things".into()],
        operations: vec![operation],
        timeout_seconds: 0.25,
        consistency: "eventual".into(),
        metadata: Value::Map(vec![("b".into(), 1.into()), ("a".into(), "\0".into())]),
    };
    let request = Arc::new(CoordinationRequest::check(parts).unwrap());
    let owner = client.journal.instance().clone();
    let record = Record::Begin {
        request: request.clone(),
        owner,
        epoch: 1,
        locks: vec![3, 4],
        stores: Vec::new(),
    };
    assert!(matches!(client.put(forced("odd ☃", 1, record)), Answer::Recorded));
    let reason = Some(Reason::new("refused", "with \0 in it"));
    let decision = Record::Decision {
        decision: Decision::Abort,
        reason,
        read_only: Vec::new(),
        receipts: Vec::new(),
    };
    assert!(matches!(client.put(forced("odd ☃", 2, decision)), Answer::Recorded));
    let stored = client.find("odd ☃").unwrap();
    assert_eq!(stored.request, request);
    assert_eq!(stored.locks, [3, 4]);
    assert_eq!(stored.reason.unwrap().message, "with \u{fffd} in it");
}

#[test]
fn events_whose_answer_is_lost_are_neither_refused_nor_appended_twice() {
    let cluster = PostgresCluster::shared();
    // The first client gives up before the server is reachable again, but the second does not.
    for patience in [Duration::from_millis(100), PATIENCE] {
        let (database, proxy) = (cluster.create_database(), Proxy::before(cluster.port()));
        let dsn = cluster.dsn(&database);
        let proxied = dsn.replace(&cluster.port().to_string(), &proxy.port.to_string());
        let options = PostgresJournalOptions { patience, ..Default::default() };
        let client: Client =
            Client::over(Arc::new(PostgresJournal::open(&proxied, options).unwrap()));
        // A prepared transaction keeps the lock without a connection.
        let lock = "BEGIN; SELECT FROM coordination_event_counter FOR UPDATE; \
                    PREPARE TRANSACTION 'lock'";
        cluster.run(&database, lock);
        client.journal.append(&mut vec![events_begin(&*client.journal, "c1", &[("a", Some(0))])]);
        let waiting = "SELECT 1 FROM pg_stat_activity \
                       WHERE datname = current_database() AND wait_event_type = 'Lock'";
        let deadline = std::time::Instant::now() + PATIENCE;
        while cluster.query(&database, waiting).is_empty() {
            assert!(std::time::Instant::now() < deadline, "the server never got it");
        }
        proxy.close();
        if patience < PATIENCE {
            let answer = client.answer().1;
            assert!(matches!(answer, Answer::Unconfirmed(_)), "{answer:?}");
        }
        cluster.run(&database, "ROLLBACK PREPARED 'lock'");
        proxy.open();
        if patience < PATIENCE {
            let adopt = || wait(|reply| client.journal.adopt(stores(), reply)).unwrap_or_default();
            while adopt().is_empty() {
                assert!(std::time::Instant::now() < deadline, "nobody drives it");
            }
        } else {
            let answer = client.answer().1;
            assert!(matches!(answer, Answer::Recorded), "{answer:?}");
        }
        let options = PostgresJournalOptions::default();
        let other: Client = Client::over(Arc::new(PostgresJournal::open(&dsn, options).unwrap()));
        assert_eq!(other.all(0, 10).len(), 1);
    }
}
