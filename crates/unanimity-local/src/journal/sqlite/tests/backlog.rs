//! Tests that the in-memory backlog for the tables is bounded, even if the journal is never idle.

use std::time::Instant;

use super::*;
use crate::journal::{HistoryFilter, Removable};
use crate::model::operation::Operation;
use crate::model::request::CoordinationRequest;

/// Options for a journal that is never idle and has no other reason to write its tables.
fn busy() -> JournalOptions {
    let never = Duration::from_secs(3_600);
    JournalOptions {
        projection_idle: never,
        projection_interval: never,
        ..JournalOptions::default()
    }
}

/// Waits until the tables are at most `records` records behind.
fn wait_for_backlog(client: &Client, records: u64) {
    let backlog = || client.journal.meter().and_then(|meter| meter.read().backlog);
    let until = Instant::now() + PATIENCE;
    while backlog().is_none_or(|backlog| backlog > records) {
        assert!(Instant::now() < until, "the tables lack {:?} records", backlog());
        std::thread::sleep(Duration::from_millis(1));
    }
}

#[test]
fn tables_follow_a_journal_that_is_never_idle() {
    let (_folder, path) = folder();
    let options = JournalOptions { projection_interval: Duration::from_millis(1), ..busy() };
    let client = Client::with(&path, options);
    for index in 0..20 {
        client.whole(&format!("c{index}"), index, Decision::Commit);
    }
    wait_for_backlog(&client, 0);
}

#[test]
fn the_records_that_the_tables_lack_have_a_limit_in_bytes() {
    let (_folder, path) = folder();
    let options =
        JournalOptions { projection_due_bytes: 4_000, projection_chunk_bytes: 1_000, ..busy() };
    let client = Client::with(&path, options);
    for index in 0..20 {
        client.whole(&format!("c{index}"), index, Decision::Commit);
    }
    // Each record is larger than 100 bytes.
    wait_for_backlog(&client, 40);
}

#[test]
fn a_short_pause_does_not_write_a_request_with_many_operations_to_the_tables() {
    let (_folder, path) = folder();
    for location in [path.as_str(), "memory:"] {
        let projection_idle = Duration::from_millis(20);
        let client = Client::with(location, JournalOptions { projection_idle, ..busy() });
        let mut record = begin(&*client.journal, "many");
        let Record::Begin { request, .. } = &mut record else { panic!("a begin is a begin") };
        let first = &request.operations[0];
        let copy = |index| Operation { id: format!("o{index}").as_str().into(), ..first.clone() };
        let operations = (0..4_000).map(copy).collect();
        *request = Arc::new(CoordinationRequest { operations, ..(**request).clone() });
        let began = Instant::now();
        client.put(forced("many", 1, record));
        // The writer updates its meter after it has responded, and before it takes the next record.
        client.put(forced("next", 2, begin(&*client.journal, "next")));
        wait_for_backlog(&client, 0);
        assert!(began.elapsed() >= 20 * projection_idle, "{location}: {:?}", began.elapsed());
    }
}

/// Runs the operator queries: lists and counts.
fn answers(client: &Client) -> (Vec<Vec<String>>, Vec<(TransactionState, u64)>) {
    let some = || HistoryFilter { limit: 7, ..HistoryFilter::default() };
    let committed = vec![TransactionState::Committed];
    let filters = [
        everything(),
        some(),
        HistoryFilter { open: true, ..some() },
        HistoryFilter { states: committed.clone(), ..everything() },
        HistoryFilter { states: committed, until: Some(Timestamp(30)), ..some() },
        HistoryFilter { since: Some(Timestamp(20)), store: Some("left".into()), ..everything() },
    ];
    let lists = filters.map(|filter| client.history(filter)).to_vec();
    let status = wait(|reply| client.journal.status(reply)).expect("status answers");
    let mut states: Vec<_> = status.states.into_iter().collect();
    states.sort_by_key(|(state, _)| state.as_str());
    (lists, states)
}

#[test]
fn answers_are_whole_while_the_tables_lack_records_and_another_program_holds_them() {
    let (_folder, path) = folder();
    let client = Client::with(&path, busy());
    let decision = |index| if index % 3 == 0 { Decision::Abort } else { Decision::Commit };
    for index in 0..20 {
        client.whole(&format!("old{index}"), index, decision(index));
        let name = format!("open{index}");
        client.put(forced(&name, index, begin(&*client.journal, &name)));
    }
    complete_tables(&client);
    for index in 20..40 {
        client.whole(&format!("new{index}"), index, decision(index));
        if index % 2 == 0 {
            let name = format!("open{}", index - 20);
            client.put(forced(&name, index, decide(Decision::Commit)));
            client.put(forced(&name, index, end(Decision::Commit)));
        }
    }
    let other = Connection::open(&path).unwrap();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let ahead = answers(&client);
    assert_eq!(ahead.0[0].len(), 60);
    other.execute_batch("ROLLBACK").unwrap();
    complete_tables(&client);
    // The gauge is updated after the response.
    wait_for_backlog(&client, 0);
    assert_eq!(answers(&client), ahead);
}

#[test]
fn a_request_that_needs_the_tables_waits_for_another_program_that_holds_them() {
    let (_folder, path) = folder();
    let options = JournalOptions { busy_timeout: Duration::from_millis(1), ..busy() };
    let client = Client::with(&path, options);
    client.whole("one", 1, Decision::Commit);
    let other = Connection::open(&path).unwrap();
    other.execute_batch("BEGIN IMMEDIATE").unwrap();
    let (sender, counted) = mpsc::channel();
    let reply = Reply::new(move |count| sender.send(count).unwrap());
    client.journal.count_ended(Duration::ZERO, Removable::All, reply);
    // These queries run after the first attempts to write the tables.
    for _ in 0..20 {
        assert_eq!(client.history(everything()), ["one"]);
    }
    assert!(counted.try_recv().is_err());
    other.execute_batch("ROLLBACK").unwrap();
    assert_eq!(counted.recv_timeout(PATIENCE).unwrap(), Ok(1));
}
