//! Tests the MySQL participant on real servers that are killed, and with connections that break at
//! every point.
//!
//! The basic duties are tested in `mysql.rs`. Invariant: regardless of failures, a transaction that
//! has voted ends according to the decision.

use std::time::{Duration, Instant};

use unanimity::model::outcome::{Acknowledgement, Vote};
use unanimity::participants::Participant as _;

use crate::mysql::{Bank, abort, add, attached, begin_prepare, commit, list, prepare};
use crate::support::fenced::{PATIENCE, answer};
use crate::support::mariadb::MariaDbServer;
use crate::support::proxy::Proxy;
use crate::support::seed::sized;

fn survives(stop: impl Fn(&mut MariaDbServer)) {
    let mut server = MariaDbServer::start(&[]);
    let database = server.create_database();
    server.run(&database, "CREATE TABLE account (id BIGINT PRIMARY KEY, balance BIGINT)");
    server.run(&database, "INSERT INTO account VALUES (1, 100), (2, 100), (3, 100)");
    let store = attached(&server.url(&database), "journal", "bank").unwrap();
    for (account, id) in [(1, "first"), (2, "second"), (3, "third")] {
        assert_eq!(prepare(&store, id, vec![add(account, -1)]), Vote::Commit);
    }
    assert_eq!(commit(&store, "first"), Acknowledgement::Done);
    stop(&mut server);
    assert!(matches!(commit(&store, "second"), Acknowledgement::Unknown { .. }));
    let vote = prepare(&store, "fourth", vec![add(1, -1)]);
    assert!(matches!(&vote, Vote::Unreachable { reason } if reason.contains("cannot connect")));
    server.resume();
    assert_eq!(list(&store), ["second", "third"]);
    assert_eq!(commit(&store, "first"), Acknowledgement::Done, "its marker is there");
    assert_eq!(commit(&store, "second"), Acknowledgement::Done);
    assert_eq!(abort(&store, "third"), Acknowledgement::Done);
    let rows = server.run(&database, "SELECT group_concat(balance ORDER BY id) FROM account");
    assert_eq!(rows, [[Some("99,99,100".to_owned())]]);
    assert_eq!(list(&store), Vec::<String>::new());
}

#[test]
fn what_was_prepared_survives_a_kill_of_the_server_and_ends_after_it() {
    survives(MariaDbServer::kill);
}

#[test]
fn the_next_process_ends_what_the_last_one_prepared() {
    let bank = Bank::open();
    let last = attached(&bank.server.url(&bank.database), "journal", "bank").unwrap();
    for (id, account) in [("c1", 1), ("c2", 2)] {
        assert_eq!(prepare(&last, id, vec![add(account, -1)]), Vote::Commit);
    }
    // Its connections stay open, like those of a partitioned process.
    assert_eq!(list(&bank.store), ["c1", "c2"]);
    assert_eq!(commit(&bank.store, "c1"), Acknowledgement::Done);
    assert_eq!(abort(&bank.store, "c2"), Acknowledgement::Done);
    assert_eq!((bank.balance(1), bank.balance(2)), (99, 100));
    // The old store sees the final outcome.
    assert_eq!(commit(&last, "c1"), Acknowledgement::Done);
    assert_eq!(abort(&last, "c2"), Acknowledgement::Done);
}

/// Kills a database's matching connections, as an operator would.
fn kill(bank: &Bank<'_>, which: &str) -> usize {
    let text = format!(
        "SELECT ID FROM information_schema.PROCESSLIST WHERE DB = '{}' AND {which} \
         AND ID <> CONNECTION_ID()",
        bank.database
    );
    let ids = bank.server.run("mysql", &text);
    for id in &ids {
        let id = id[0].as_ref().unwrap();
        // The connection may already have closed.
        let _ = bank.server.try_run("mysql", &format!("KILL {id}"));
    }
    ids.len()
}

#[test]
fn a_connection_that_is_killed_in_a_prepare_aborts_and_one_that_prepared_is_replaced() {
    let bank = Bank::open();
    assert_eq!(prepare(&bank.store, "holder", vec![add(1, -1)]), Vote::Commit);
    let waiting = begin_prepare(&bank.store, "lost", vec![add(1, -1)], PATIENCE);
    bank.wait_for_lock_waits(1);
    assert_eq!(kill(&bank, "COMMAND <> 'Sleep'"), 1);
    let vote = waiting.recv_timeout(PATIENCE).unwrap();
    assert!(
        matches!(&vote, Vote::Unreachable { reason } if reason.contains("'lost:0'")),
        "{vote:?}"
    );
    assert_eq!(abort(&bank.store, "lost"), Acknowledgement::Done);
    assert!(kill(&bank, "TRUE") > 0);
    assert_eq!(commit(&bank.store, "holder"), Acknowledgement::Done);
    assert_eq!(bank.balance(1), 99);
}

#[test]
fn a_connection_lost_in_a_prepare_leaves_nothing_behind_its_abort() {
    let bank = Bank::open();
    let proxy = Proxy::before(bank.server.port());
    let url = bank.server.url(&bank.database);
    let far = url.replace(&format!(":{}/", bank.server.port()), &format!(":{}/", proxy.port));
    let far = attached(&far, "journal", "bank").unwrap();
    assert_eq!(prepare(&bank.store, "holder", vec![add(1, -1)]), Vote::Commit);
    let waiting = begin_prepare(&far, "lost", vec![add(1, -1)], PATIENCE);
    bank.wait_for_lock_waits(1);
    proxy.cut();
    let vote = waiting.recv_timeout(PATIENCE).unwrap();
    assert!(!matches!(vote, Vote::Commit), "{vote:?}");
    // The server is still executing it, and is waiting for the lock.
    assert_eq!(abort(&bank.store, "lost"), Acknowledgement::Done);
    bank.wait_for_lock_waits(0);
    assert_eq!(commit(&bank.store, "holder"), Acknowledgement::Done);
    assert_eq!((bank.balance(1), list(&bank.store)), (99, vec![]));
}

/// Ends a transaction from inside the server at the earliest moment, which is when the server loses
/// it.
const SPIN: &str = "CREATE PROCEDURE spin(statement VARCHAR(500)) \
    BEGIN \
      DECLARE done, tries INT DEFAULT 0; \
      DECLARE CONTINUE HANDLER FOR 1397 SET done = 0; \
      REPEAT SET done = 1; SET tries = tries + 1; EXECUTE IMMEDIATE statement; \
      UNTIL done OR tries > 3000000 END REPEAT; \
    END";

#[test]
fn a_commit_that_the_server_acknowledged_and_lost_is_found_and_made() {
    let mut server = MariaDbServer::start(&[]);
    let database = lose_and_find(&server);
    // A recovered transaction leaves an entry that the server lists after its next start.
    server.kill();
    server.resume();
    let store = attached(&server.url(&database), "journal", "bank").unwrap();
    let left = list(&store);
    for id in &left {
        assert_eq!(commit(&store, id), Acknowledgement::Done);
    }
    println!("{} were left over", left.len());
    assert_eq!(list(&store), Vec::<String>::new());
}

/// Makes the server lose commits, and retries them. Returns the database name.
fn lose_and_find(server: &MariaDbServer) -> String {
    let bank = Bank::on(server);
    bank.server.run(&bank.database, SPIN);
    let until = Instant::now() + Duration::from_secs(sized(2, 40));
    let (mut round, mut lost) = (0, 0);
    while lost < 3 && Instant::now() < until {
        round += 1;
        let id = format!("c{round}");
        let before = bank.balance(1);
        assert_eq!(prepare(&bank.store, &id, vec![add(1, 1)]), Vote::Commit);
        let xid = bank.server.run("mysql", "XA RECOVER FORMAT = 'SQL'");
        let xid = xid.iter().find(|row| row[3].as_ref().unwrap().contains(&hex(&id))).unwrap();
        let spin =
            format!("CALL spin('XA COMMIT {}')", xid[3].as_ref().unwrap().replace('\'', "''"));
        std::thread::scope(|scope| {
            scope.spawn(|| bank.server.run(&bank.database, &spin));
            bank.wait_for(
                "spinning",
                "information_schema.PROCESSLIST WHERE INFO LIKE 'CALL spin%'",
                1,
            );
            kill(&bank, "COMMAND = 'Sleep'");
        });
        lost += i32::from(bank.balance(1) == before);
        assert_eq!(commit(&bank.store, &id), Acknowledgement::Done);
        assert_eq!(bank.balance(1), before + 1, "round {round}");
    }
    println!("the server lost {lost} of {round} commits");
    bank.database.clone()
}

fn hex(text: &str) -> String {
    use std::fmt::Write as _;
    text.bytes().fold(String::new(), |mut hex, byte| {
        write!(hex, "{byte:02x}").unwrap();
        hex
    })
}

#[test]
fn a_read_right_after_the_server_was_started_again_succeeds_and_leaves_a_connection_that_writes() {
    let mut server = MariaDbServer::start(&[]);
    let database = server.create_database();
    server.run(&database, "CREATE TABLE account (id BIGINT PRIMARY KEY, balance BIGINT)");
    let store = attached(&server.url(&database), "journal", "bank").unwrap();
    let read = || {
        let text = "SELECT COUNT(*) FROM account".to_owned();
        answer(|reply| store.fetch(text, vec![], reply)).unwrap().rows
    };
    assert_eq!(read(), [[0.into()]]);
    server.kill();
    server.resume();
    assert_eq!(read(), [[0.into()]]);
    // The connection that was used for reading writes the fence.
    assert_eq!(abort(&store, "never"), Acknowledgement::Done);
    assert_eq!(commit(&store, "nobody"), Acknowledgement::NeverPrepared);
}

mod long {
    use super::*;

    #[test]
    fn what_was_prepared_survives_a_restart_of_the_server_and_ends_after_it() {
        survives(MariaDbServer::stop);
    }
}
