//! Tests steps and the last resource on real MariaDB servers: concurrent duplicates, permanent and
//! transient failures, and server crashes during random histories.
//!
//! The individual barrier rules are covered for all native stores by unit tests.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use unanimity::base::reply::Reply;
use unanimity::model::ids::{CoordinationId, StoreName};
use unanimity::model::outcome::{Acknowledgement, Decision, Vote};
use unanimity::model::step::{StepAnswer, StepResults, Work};
use unanimity::model::value::Value;
use unanimity::participants::last_resource::{
    DecideAnswer, DecideCall, LastResource as _, LastResourceUse, RowCall,
};
use unanimity::participants::{ExecuteCall, MySqlStore, Participant};
use unanimity::protocol::DecisionStatus;

use crate::mysql::{Bank, add, attached, commit, execute, prepare, prepare_call};
use crate::support::fenced::{PATIENCE, answer};
use crate::support::mariadb::MariaDbServer;
use crate::support::random::Random;
use crate::support::seed::seed;

use Work::{Compensate, Execute};

fn undone_by(operation: Value, compensation: Value) -> Value {
    let Value::Map(mut entries) = operation else { panic!("an operation is a map") };
    entries.push(("compensation".into(), compensation));
    Value::Map(entries)
}

fn step_call(id: &str, work: Work, operation: Value) -> ExecuteCall {
    ExecuteCall {
        request: prepare_call("bank", id, vec![operation], PATIENCE).request,
        step: 0,
        work,
        attempt: 1,
        context: StepResults::default(),
        timeout: PATIENCE,
        attachment: None,
        lost_result: None,
    }
}

fn begin(store: &MySqlStore, call: ExecuteCall) -> Receiver<StepAnswer> {
    let (sender, answers) = channel();
    store.execute(call, Reply::new(move |answer| drop(sender.send(answer))));
    answers
}

fn step(store: &MySqlStore, id: &str, operation: Value) -> StepAnswer {
    begin(store, step_call(id, Execute, operation)).recv_timeout(PATIENCE).unwrap()
}

fn done(rows: i64) -> StepAnswer {
    let result = Value::Map(vec![("rows_affected".into(), rows.into())]);
    StepAnswer::Done { result }
}

#[test]
fn a_step_that_is_asked_many_times_at_once_is_done_once() {
    let bank = Bank::open();
    for round in 0..20 {
        let id = format!("c{round}");
        let call = step_call(&id, Execute, add(1, 1));
        let answers: Vec<_> = (0..4).map(|_| begin(&bank.store, call.clone())).collect();
        for answer in answers {
            let answer = answer.recv_timeout(PATIENCE).unwrap();
            assert_eq!(answer, done(1), "round {round}");
        }
    }
    assert_eq!((bank.balance(1), bank.count("unanimity_barrier")), (120, 20));
}

#[test]
fn what_would_commit_by_itself_fails_the_step_and_a_held_row_may_pass() {
    let bank = Bank::open();
    bank.server.run(
        &bank.database,
        "CREATE PROCEDURE sly() BEGIN UPDATE account SET balance = 0; COMMIT; END",
    );
    // The first word of a comment is not part of the statement, even after a tab.
    for statement in ["CALL sly()", "--\tupdate every account\nCALL sly()"] {
        let answer = step(&bank.store, "c1", execute(statement, &[]));
        assert!(
            matches!(&answer, StepAnswer::Failed { message, retryable: false }
                if message.contains("error 1399")),
            "{statement}: {answer:?}"
        );
    }
    assert_eq!(bank.balance(1), 100);
    assert_eq!(prepare(&bank.store, "held", vec![add(1, -1)]), Vote::Commit);
    let mut call = step_call("c2", Execute, add(1, 1));
    call.timeout = Duration::from_millis(300);
    let answer = begin(&bank.store, call).recv_timeout(PATIENCE).unwrap();
    assert!(matches!(&answer, StepAnswer::Transient { .. }), "{answer:?}");
    assert_eq!(commit(&bank.store, "held"), Acknowledgement::Done);
    assert_eq!(step(&bank.store, "c2", add(1, 1)), done(1));
    assert_eq!(bank.balance(1), 100);
}

#[test]
fn nobody_finds_what_a_step_has_left_in_its_session() {
    let bank = Bank::open();
    let set = execute("UPDATE account SET balance = (@seen := 5) WHERE id = 1", &[]);
    assert_eq!(step(&bank.store, "c1", set), done(1));
    let look = execute("UPDATE account SET balance = 6 WHERE id = 1 AND @seen IS NOT NULL", &[]);
    assert_eq!(step(&bank.store, "c2", look), done(0));
    assert_eq!(bank.balance(1), 5);
}

fn history_count() -> usize {
    crate::support::seed::sized(120, 400)
}

const CALLERS: usize = 4;

/// Retries until the response is definite, as the engine does, since the server may be down.
fn certain(store: &MySqlStore, call: &ExecuteCall) -> StepAnswer {
    let until = Instant::now() + PATIENCE;
    loop {
        match begin(store, call.clone()).recv_timeout(PATIENCE).unwrap() {
            StepAnswer::Failed { retryable: true, .. }
            | StepAnswer::Transient { .. }
            | StepAnswer::Unknown { .. } => {}
            answer => return answer,
        }
        assert!(Instant::now() < until, "no certain answer came");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Runs one caller's histories and checks them against the barrier's contract. Returns their net
/// effect on the account.
fn histories(store: &MySqlStore, caller: usize, seed: u64, ended: &AtomicUsize) -> i64 {
    let mut random = Random::new(seed);
    let mut left = 0;
    let account = i64::try_from(caller).unwrap() + 1;
    for history in 0..history_count() / CALLERS {
        let amount = i64::try_from(history).unwrap() + 1;
        let (mut is_done, mut is_undone) = (false, false);
        for _ in 0..2 + random.below(4) {
            let work = if random.chance(65) { Execute } else { Compensate };
            let operation = undone_by(add(account, amount), add(account, -amount));
            let call = step_call(&format!("caller {caller} {history}"), work, operation);
            // Sometimes send a concurrent duplicate.
            let twin = random.chance(20).then(|| begin(store, call.clone()));
            let answer = certain(store, &call);
            drop(twin.map(|twin| twin.recv_timeout(PATIENCE).unwrap()));
            let is_fine = match work {
                Execute if is_undone => {
                    let message = "already compensated".to_owned();
                    answer == StepAnswer::Failed { message: message.into(), retryable: false }
                }
                Execute => {
                    is_done = true;
                    answer == done(1)
                }
                Compensate => {
                    is_undone = true;
                    let empty = StepAnswer::Done { result: Value::Null };
                    answer == if is_done { done(1) } else { empty }
                }
            };
            assert!(is_fine, "seed {seed}, history {history}, {work:?}: {answer:?}");
        }
        left += if is_done && !is_undone { amount } else { 0 };
        ended.fetch_add(1, Ordering::SeqCst);
    }
    left
}

#[test]
fn a_server_with_a_binary_log_that_dies_forgets_nothing_that_was_acknowledged() {
    let log = ["--log-bin=log", "--binlog-format=ROW", "--server-id=1", "--sync-binlog=1"];
    let mut server = MariaDbServer::start(&log);
    let (database, store) = survive(&mut server);
    // Simulate what such a server can leave behind from a committed procedure.
    let xid = format!("'unanimity:{}'", "0a".repeat(16));
    let text = format!(
        "UPDATE account SET balance = 7; XA START {xid}; UPDATE account SET balance = 8; \
         XA END {xid}; XA PREPARE {xid}"
    );
    server.run(&database, &text);
    server.kill();
    server.resume();
    // The first attempts may use connections that broke when the server stopped.
    let listed = (0..9).find_map(|_| answer(|reply| store.list_prepared(reply)).ok());
    assert_eq!(listed, Some(Vec::new()));
    let rows = server.run(&database, "SELECT DISTINCT balance FROM account");
    assert_eq!(rows, [[Some("8".to_owned())]]);
}

#[test]
fn a_step_passes_when_the_server_writes_again() {
    let server = MariaDbServer::start(&[]);
    let database = server.create_database();
    // Other clients can still write.
    let text = format!(
        "CREATE TABLE account (id BIGINT PRIMARY KEY, balance BIGINT); \
         INSERT INTO account VALUES (1, 100); \
         CREATE USER 'clerk'@'%' IDENTIFIED BY 'secret'; GRANT ALL ON {database}.* TO 'clerk'@'%'"
    );
    server.run(&database, &text);
    let url = server.url(&database).replace("app:", "clerk:");
    let store = attached(&url, "journal", "bank").unwrap();
    server.run("mysql", "SET GLOBAL read_only = 1");
    let answer = step(&store, "c1", add(1, 1));
    assert!(matches!(&answer, StepAnswer::Transient { .. }), "{answer:?}");
    server.run("mysql", "SET GLOBAL read_only = 0");
    assert_eq!(step(&store, "c1", add(1, 1)), done(1));
}

/// Kills the server twice under load, and checks the final state.
fn survive(server: &mut MariaDbServer) -> (String, MySqlStore) {
    let database = server.create_database();
    let text = "CREATE TABLE account (id BIGINT PRIMARY KEY, balance BIGINT); \
                INSERT INTO account VALUES (1, 0), (2, 0), (3, 0), (4, 0)";
    server.run(&database, text);
    let store = attached(&server.url(&database), "journal", "bank").unwrap();
    let seed = seed();
    let ended = AtomicUsize::new(0);
    let left: i64 = std::thread::scope(|scope| {
        let (store, ended) = (&store, &ended);
        let callers: Vec<_> = (0..CALLERS)
            .map(|caller| {
                let seed = seed + u64::try_from(caller).unwrap();
                scope.spawn(move || histories(store, caller, seed, ended))
            })
            .collect();
        for death in 1..=2 {
            while ended.load(Ordering::SeqCst) < death * history_count() / 3 {
                assert!(callers.iter().any(|caller| !caller.is_finished()), "all have ended");
                std::thread::sleep(Duration::from_millis(1));
            }
            server.kill();
            server.resume();
        }
        callers.into_iter().map(|caller| caller.join().unwrap()).sum()
    });
    let rows = server.run(&database, "SELECT CAST(SUM(balance) AS SIGNED) FROM account");
    assert_eq!(rows, [[Some(left.to_string())]]);
    (database, store)
}

fn decide(store: &MySqlStore, id: &str, operations: Vec<Value>) -> DecideAnswer {
    let read_only = vec![StoreName::new("other").unwrap()];
    let call = DecideCall { work: prepare_call("bank", id, operations, PATIENCE), read_only };
    answer(|reply| store.decide(call, reply))
}

fn row(id: &str) -> RowCall {
    RowCall { id: CoordinationId::new(id).unwrap(), timeout: PATIENCE }
}

#[test]
fn the_last_resource_commits_its_work_with_the_row_that_decides_or_neither() {
    let bank = Bank::open();
    let store = attached(&bank.server.url(&bank.database), "journal", "bank").unwrap();
    let read = |id: &str| answer(|reply| store.read(row(id), reply));
    assert_eq!(read("c1"), DecisionStatus::Open);
    assert_eq!(decide(&store, "c1", vec![add(1, -1), add(2, 1)]), DecideAnswer::Committed);
    let read_only = vec![StoreName::new("other").unwrap()];
    let stands = DecisionStatus::Decided { decision: Decision::Commit, read_only };
    assert_eq!(read("c1"), stands);
    assert_eq!(answer(|reply| store.forbid(row("c1"), reply)), stands);
    let aborted = DecisionStatus::Decided { decision: Decision::Abort, read_only: vec![] };
    assert_eq!(answer(|reply| store.forbid(row("c2"), reply)), aborted);
    assert_eq!(decide(&store, "c1", vec![add(1, -1)]), DecideAnswer::CommittedBefore);
    for (id, operations, part) in [
        ("c2", vec![add(1, -1)], "is already decided by a row"),
        ("c3", vec![add(2, 1), add(1, -1000)], "'c3:1'"),
        ("c4", vec![execute("DROP TABLE account", &[])], "causes an implicit commit"),
    ] {
        let answer = decide(&store, id, operations);
        assert!(
            matches!(&answer, DecideAnswer::Refused { reason } if reason.contains(part)),
            "{answer:?}"
        );
    }
    assert_eq!((read("c3"), bank.balance(1), bank.balance(2)), (DecisionStatus::Open, 99, 101));
}

#[test]
fn a_row_commit_goes_when_it_is_forgotten_and_a_decide_that_waits_is_stopped_by_a_forbid() {
    let bank = Bank::open();
    let store = MySqlStore::new(
        &bank.server.url(&bank.database),
        "bank",
        1,
        8,
        crate::mysql::runtime().handle().clone(),
    );
    let store = Arc::new(store.unwrap().with_last_resource(LastResourceUse::Auto));
    let cluster = unanimity::model::ids::ClusterId::new("journal").unwrap();
    store.attach(&cluster, &StoreName::new("bank").unwrap()).unwrap();
    assert_eq!(decide(&store, "c1", vec![add(1, -1)]), DecideAnswer::Committed);
    store.forget(vec![CoordinationId::new("c1").unwrap()]);
    bank.wait_for("decisions", "unanimity_decisions", 0);
    assert_eq!(prepare(&bank.store, "held", vec![add(1, -1)]), Vote::Commit);
    let waiting = {
        let store = Arc::clone(&store);
        std::thread::spawn(move || decide(&store, "c2", vec![add(1, -1)]))
    };
    bank.wait_for_lock_waits(1);
    let aborted = DecisionStatus::Decided { decision: Decision::Abort, read_only: vec![] };
    assert_eq!(answer(|reply| store.forbid(row("c2"), reply)), aborted);
    assert!(matches!(waiting.join().unwrap(), DecideAnswer::Refused { .. }));
    assert_eq!(commit(&bank.store, "held"), Acknowledgement::Done);
    assert_eq!(bank.balance(1), 98);
}

mod long {
    use super::*;

    #[test]
    fn histories_while_the_server_dies_twice_leave_what_was_done_and_not_undone() {
        survive(&mut MariaDbServer::start(&[]));
    }
}
