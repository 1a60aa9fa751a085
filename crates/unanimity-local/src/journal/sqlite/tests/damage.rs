//! Tests foreign and corrupt files, unwritable folders and full disks.

use std::fs;
use std::sync::mpsc::Receiver;

use super::*;
use crate::db::segments::SegmentSizes;
use crate::journal::queue::Pending;
use crate::journal::sqlite::tables::table_writer::Task;

fn refused(path: &str) -> JournalError {
    let before = fs::read(path).ok();
    let error = SqliteJournal::open(path, JournalOptions::default()).err().expect("is refused");
    assert_eq!(fs::read(path).ok(), before, "the file is as it was");
    error
}

/// Creates a closed journal with some content.
fn filled() -> (tempfile::TempDir, String) {
    let (folder, path) = folder();
    let client = Client::open(&path);
    for index in 0..300 {
        client.whole(&format!("c{index}"), index, Decision::Commit);
    }
    assert_eq!(client.history(everything()).len(), 300);
    (folder, path)
}

#[test]
fn a_file_that_is_no_database_is_refused() {
    let (_folder, path) = folder();
    fs::write(&path, "my precious notes, longer than any header of a database could ever be")
        .unwrap();
    assert!(matches!(refused(&path), JournalError::Foreign { .. }));
}

#[test]
fn a_database_of_another_program_is_refused() {
    let (_folder, path) = folder();
    let other = rusqlite::Connection::open(&path).unwrap();
    other.execute_batch("CREATE TABLE notes (text TEXT)").unwrap();
    drop(other);
    assert!(matches!(refused(&path), JournalError::Foreign { .. }));
}

#[test]
fn a_newer_schema_is_refused() {
    let (_folder, path) = filled();
    let later = rusqlite::Connection::open(&path).unwrap();
    later.pragma_update(None, "user_version", 99).unwrap();
    drop(later);
    let error = refused(&path);
    assert!(matches!(error, JournalError::NewerSchema { found: 99, known: 8, .. }), "{error:?}");
}

#[test]
fn a_truncated_file_is_refused() {
    let (_folder, path) = filled();
    let length = fs::metadata(&path).unwrap().len();
    for left in [length - 1, length / 2, 4_096, 50] {
        fs::OpenOptions::new().write(true).open(&path).unwrap().set_len(left).unwrap();
        let error = refused(&path);
        assert!(matches!(error, JournalError::Damaged { .. }), "{left}: {error:?}");
    }
}

#[test]
fn garbage_in_the_middle_is_found_and_refused() {
    let (_folder, path) = filled();
    let mut bytes = fs::read(&path).unwrap();
    // Corrupt enough pages to hit some that are in use, since a free page may contain anything.
    let page = |eighths: usize| bytes.len() * eighths / 8 / 4_096 * 4_096;
    let middle = page(3)..page(5);
    bytes[middle].fill(0xa5);
    fs::write(&path, bytes).unwrap();
    let error = refused(&path);
    assert!(matches!(error, JournalError::Damaged { .. }), "{error:?}");
}

#[test]
fn a_folder_that_is_missing_or_cannot_be_written_is_named() {
    let (folder, _) = folder();
    let missing = folder.path().join("no/journal.db").to_str().unwrap().to_owned();
    let error = refused(&missing);
    assert!(matches!(error, JournalError::Open { .. }));
    assert!(error.to_string().contains("create it first"), "{error}");
    if cfg!(target_os = "linux") {
        // Even root, which can write to any ordinary folder, cannot create files there.
        let error = refused("/proc/self/journal.db");
        assert!(matches!(error, JournalError::Open { .. }));
        assert!(error.to_string().contains("writable"), "{error}");
    }
    let here = folder.path().to_str().unwrap().to_owned();
    let error = SqliteJournal::open(&here, JournalOptions::default()).err().unwrap();
    assert!(error.to_string().contains("it is a folder"), "{error}");
}

#[test]
fn a_full_disk_fails_begins_and_loses_nothing_that_was_acknowledged() {
    for durability in [Durability::Forced, Durability::Accepted] {
        fill_the_disk(durability);
    }
}

#[test]
fn a_begin_that_is_in_the_log_does_not_fail_with_the_rest_of_its_batch() {
    let (_folder, path) = folder();
    let options = JournalOptions {
        segments: SegmentSizes { first: 16 << 10, most: 16 << 10, total: Some(32 << 10) },
        batch_size_max: 1_000,
        ..JournalOptions::default()
    };
    let client = Client::with(&path, options);
    let mut first = events_begin(&*client.journal, "first", &[("s", Some(0))]);
    first.token = u64::MAX;
    let names: Vec<String> = (0..500).map(|index| format!("c{index}")).collect();
    let mut rest = names.iter().map(|it| forced(it, 2, begin(&*client.journal, it))).collect();
    let journal = Arc::clone(&client.journal);
    // The first round of the write appends `first`, and the second hits the full disk.
    client.journal.queue.submit(Box::new(move |writer| {
        journal.append(&mut rest);
        drop(journal);
        let writer = writer.unwrap();
        writer.batch.push(Pending::new(first));
        writer.write(false);
    }));
    for _ in 0..=names.len() {
        match client.answer() {
            (u64::MAX, answer) => assert!(matches!(answer, Answer::Appended { .. }), "{answer:?}"),
            (_, answer) => assert!(matches!(answer, Answer::Failed(_)), "{answer:?}"),
        }
    }
    drop(client);
    let again = Client::open(&path);
    assert_eq!(again.history(everything()), ["first"]);
    assert_eq!(again.stream("s", 0, 10).len(), 1);
}

fn fill_the_disk(durability: Durability) {
    let (_folder, path) = folder();
    let options = JournalOptions {
        segments: SegmentSizes { first: 16 << 10, most: 16 << 10, total: Some(64 << 10) },
        projection_idle: Duration::from_secs(3_600),
        ..JournalOptions::default()
    };
    let client = Client::with(&path, options);
    let mut stood = Vec::new();
    let error = loop {
        let name = format!("c{}", stood.len());
        match client.put(append(&name, 1, begin(&*client.journal, &name), durability)) {
            Answer::Recorded => stood.push(name),
            Answer::Failed(error) => break error,
            other => panic!("{other:?}"),
        }
    };
    assert!(stood.len() > 20);
    assert!(error.to_string().contains("free some space"), "{error}");
    assert_eq!(client.health.recv_timeout(PATIENCE).unwrap(), Some(error));
    // Decisions wait instead of being dropped, and existing data is still readable.
    assert!(client.find(&stood[0]).is_some());
    let status = wait(|reply| client.journal.status(reply));
    assert!(matches!(status, Err(JournalError::Unavailable { .. }) | Ok(_)));
    drop(client);
    let again = Client::open(&path);
    for name in &stood {
        assert!(again.find(name).is_some(), "{name}");
    }
    assert!(matches!(again.put(forced("new", 1, begin(&*again.journal, "new"))), Answer::Recorded));
}

/// Copies the files as a crash would leave them now, without the instance lock.
fn as_after_a_crash(path: &str) -> (tempfile::TempDir, String) {
    let (folder, copy) = folder();
    for ending in ["", "-wal"] {
        fs::copy(format!("{path}{ending}"), format!("{copy}{ending}")).unwrap();
    }
    fs::create_dir(format!("{copy}-log")).unwrap();
    for entry in fs::read_dir(format!("{path}-log")).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name().into_string().unwrap();
        fs::copy(entry.path(), format!("{copy}-log/{name}")).unwrap();
    }
    // Otherwise it would be rejected as a copy of a journal that is in use.
    let tables = rusqlite::Connection::open(&copy).unwrap();
    tables.execute("DELETE FROM journal_meta WHERE key = 'origin'", []).unwrap();
    (folder, copy)
}

#[test]
fn what_was_acknowledged_is_there_after_a_crash_before_and_after_projection() {
    let (_folder, path) = folder();
    let projection_idle = Duration::from_secs(3_600);
    let options = JournalOptions { projection_idle, ..JournalOptions::default() };
    let client = Client::with(&path, options);
    client.whole("finished", 1, Decision::Commit);
    client.put(forced("decided", 2, begin(&*client.journal, "decided")));
    client.put(forced("decided", 3, decide(Decision::Commit)));
    for projected in [false, true] {
        if projected {
            assert_eq!(client.history(everything()).len(), 2);
        }
        let (_copied, copy) = as_after_a_crash(&path);
        let heir = Client::open(&copy);
        assert_eq!(heir.journal.cluster(), client.journal.cluster());
        assert_eq!(heir.find("finished"), client.find("finished"));
        assert_eq!(heir.find("decided"), client.find("decided"));
        let adopted = heir.adopt();
        assert_eq!(adopted.len(), 1, "projected: {projected}");
        assert_eq!(adopted[0].records[1].1, decide(Decision::Commit));
        assert_eq!(adopted[0].records.len(), 3);
        assert_eq!(heir.history(everything()), ["decided", "finished"]);
    }
}

#[test]
fn what_a_late_record_adds_to_a_finished_coordination_is_kept() {
    let (_folder, path) = folder();
    let client = Client::open(&path);
    client.whole("a", 1, Decision::Commit);
    assert_eq!(client.history(everything()).len(), 1);
    let late = Record::Heuristic {
        cause: None,
        store: crate::model::ids::StoreName::new("left").unwrap(),
        expected: Decision::Commit,
        message: "it was thrown away".to_owned(),
    };
    assert!(matches!(client.put(forced("a", 7, late)), Answer::Recorded));
    let (_copied, copy) = as_after_a_crash(&path);
    for client in [&client, &Client::open(&copy)] {
        assert_eq!(client.history(everything()), ["a"]);
        let stored = client.find("a").unwrap();
        assert_eq!((stored.updated_at, stored.completed_at), (Timestamp(7), Some(Timestamp(1))));
    }
}

#[test]
fn while_another_holds_the_log_begins_fail_and_decisions_wait() {
    let (_folder, path) = folder();
    let options = JournalOptions {
        busy_timeout: Duration::from_millis(20),
        retry_wait_max: Duration::from_millis(50),
        projection_idle: Duration::from_secs(3_600),
        ..JournalOptions::default()
    };
    let client = Client::with(&path, options);
    client.put(forced("a", 1, begin(&*client.journal, "a")));
    let holder = fs::File::open(format!("{path}-log/lock")).unwrap();
    holder.lock().unwrap();
    let decision = forced("a", 2, decide(Decision::Commit));
    let begun = forced("b", 2, begin(&*client.journal, "b"));
    let (decision_token, begin_token) = (decision.token, begun.token);
    client.journal.append(&mut vec![decision, begun]);
    let (token, answer) = client.answer();
    assert_eq!(token, begin_token);
    assert!(matches!(answer, Answer::Failed(JournalError::Unavailable { .. })), "{answer:?}");
    assert!(client.health.recv_timeout(PATIENCE).unwrap().is_some());
    holder.unlock().unwrap();
    let (token, answer) = client.answer();
    assert_eq!(token, decision_token);
    assert!(matches!(answer, Answer::Recorded), "{answer:?}");
    assert_eq!(client.health.recv_timeout(PATIENCE).unwrap(), None);
    assert_eq!(client.find("a").unwrap().decision, Some(Decision::Commit));
    assert_eq!(client.find("b"), None);
    assert!(client.health.try_recv().is_err(), "health is told once");
}

#[test]
fn while_another_holds_the_tables_records_go_on_until_too_many_are_ahead_of_them() {
    let (_folder, path) = folder();
    let options = JournalOptions {
        busy_timeout: Duration::from_millis(20),
        projection_due: 10,
        projection_backlog_max: 30,
        ..JournalOptions::default()
    };
    let client = Client::with(&path, options);
    client.put(forced("open", 1, begin(&*client.journal, "open")));
    let holder = rusqlite::Connection::open(&path).unwrap();
    holder.execute_batch("BEGIN IMMEDIATE").unwrap();
    assert_eq!(client.history(everything()), ["open"]);
    let mut stood = 0;
    let error = loop {
        let name = format!("c{stood}");
        match client.put(forced(&name, 1, begin(&*client.journal, &name))) {
            Answer::Recorded => stood += 1,
            Answer::Failed(error) => break error,
            other => panic!("{other:?}"),
        }
    };
    assert!(stood >= 29, "{stood}");
    assert!(error.to_string().contains("another process holds the lock"), "{error}");
    assert!(matches!(client.put(forced("open", 2, decide(Decision::Commit))), Answer::Recorded));
    holder.execute_batch("ROLLBACK").unwrap();
    complete_tables(&client);
    assert_eq!(client.history(everything()).len(), stood + 1);
    assert!(matches!(
        client.put(forced("new", 3, begin(&*client.journal, "new"))),
        Answer::Recorded
    ));
}

/// Blocks the thread that writes the tables until the returned sender is dropped.
fn block_tables(client: &Client) -> Sender<()> {
    let (release, released) = mpsc::channel();
    let busy = move |_: &mut Tables| {
        let _ = released.recv();
    };
    client.journal.queue.submit(Box::new(|writer| {
        let writer = writer.unwrap();
        writer.tables.submit(Task::Change(Box::new(busy)), &writer.queue);
    }));
    release
}

/// Starts removing all finished coordinations, and returns the receiver for the result.
fn retain(client: &Client, removable: Removable) -> Receiver<Result<u64, JournalError>> {
    let (sender, removed) = mpsc::channel();
    let reply = Reply::new(move |answer| drop(sender.send(answer)));
    client.journal.retain_some(Duration::ZERO, removable, u64::MAX, reply);
    // A response to a later request proves that the writer has received this one.
    assert!(client.find("a").is_some());
    removed
}

#[test]
fn closing_a_journal_does_not_wait_for_a_long_removal() {
    let (_folder, path) = folder();
    let options = JournalOptions { retention_batch_size: 1, ..JournalOptions::default() };
    let client = Client::with(&path, options);
    for name in ["a", "b", "c"] {
        client.whole(name, 1, Decision::Commit);
    }
    assert_eq!(client.history(everything()).len(), 3);
    let release = block_tables(&client);
    let removed = retain(&client, Removable::All);
    client.journal.queue.shut(JournalError::Closed);
    drop(release);
    assert_eq!(removed.recv_timeout(PATIENCE).unwrap(), Err(JournalError::Closed));
    drop(client);
    assert_eq!(Client::open(&path).history(everything()).len(), 2);
}

#[test]
fn a_removal_gets_its_own_result_and_not_that_of_one_that_failed_before() {
    let (_folder, path) = folder();
    let options = JournalOptions {
        busy_timeout: Duration::from_millis(20),
        retry_wait_max: Duration::from_millis(50),
        ..JournalOptions::default()
    };
    let client = Client::with(&path, options);
    client.whole("a", 1, Decision::Commit);
    complete_tables(&client);
    let release = block_tables(&client);
    let nothing = retain(&client, Removable::WithIds(Arc::new([])));
    let holder = fs::File::open(format!("{path}-log/lock")).unwrap();
    holder.lock().unwrap();
    let begun = client.put(forced("b", 2, begin(&*client.journal, "b")));
    assert!(matches!(begun, Answer::Failed(_)), "{begun:?}");
    holder.unlock().unwrap();
    assert!(client.health.recv_timeout(PATIENCE).unwrap().is_some());
    assert_eq!(client.health.recv_timeout(PATIENCE).unwrap(), None);
    let all = retain(&client, Removable::All);
    drop(release);
    assert_eq!(all.recv_timeout(PATIENCE).unwrap(), Ok(1));
    assert_eq!(nothing.recv_timeout(PATIENCE).unwrap(), Ok(0));
}

#[test]
fn a_journal_without_its_segments_or_with_those_of_another_is_refused() {
    let (_folder, path) = folder();
    let client = Client::open(&path);
    client.put(forced("open", 1, begin(&*client.journal, "open")));
    let (_copied, copy) = as_after_a_crash(&path);
    let segment = format!("{copy}-log/{:020}.log", 1);
    fs::rename(&segment, format!("{copy}-away")).unwrap();
    let error = SqliteJournal::open(&copy, JournalOptions::default()).err().unwrap();
    assert!(matches!(error, JournalError::Open { .. }), "{error:?}");
    assert!(error.to_string().contains("-log is missing"), "{error}");
    fs::rename(format!("{copy}-away"), &segment).unwrap();
    let (_other_folder, other) = folder();
    drop(Client::open(&other));
    fs::copy(&segment, format!("{other}-log/{:020}.log", 1)).unwrap();
    let error = SqliteJournal::open(&other, JournalOptions::default()).err().unwrap();
    assert!(matches!(error, JournalError::Foreign { .. }), "{error:?}");
    assert!(error.to_string().contains("move that folder elsewhere"), "{error}");
    assert!(Client::open(&copy).find("open").is_some());
}

#[cfg(unix)]
#[test]
fn tables_whose_file_is_gone_get_no_records_until_it_is_back() {
    let (_folder, path) = folder();
    let client = Client::open(&path);
    let all = || HistoryFilter { limit: 10, ..HistoryFilter::default() };
    client.whole("a", 1, Decision::Commit);
    assert_eq!(client.history(all()), ["a"]);
    let aside = format!("{path}.aside");
    std::fs::rename(&path, &aside).unwrap();
    client.whole("b", 2, Decision::Commit);
    let refused = wait(|reply| client.journal.history(all(), reply));
    let message = refused.unwrap_err().to_string();
    assert!(message.contains("removed or replaced"), "{message}");
    std::fs::rename(&aside, &path).unwrap();
    assert_eq!(client.history(all()), ["b", "a"]);
}

#[cfg(unix)]
#[test]
fn a_log_that_is_removed_under_its_service_loses_nothing() {
    let projection_idle = Duration::from_secs(3_600);
    let options = || JournalOptions { projection_idle, ..JournalOptions::default() };
    let (_folder, path) = folder();
    let client = Client::with(&path, options());
    client.whole("finished", 1, Decision::Commit);
    client.put(forced("open", 2, begin(&*client.journal, "open")));
    fs::remove_dir_all(format!("{path}-log")).unwrap();
    let refused = client.put(forced("late", 3, begin(&*client.journal, "late")));
    let Answer::Failed(error) = refused else { panic!("{refused:?}") };
    assert!(error.to_string().contains("-log was removed"), "{error}");
    assert_eq!(client.health.recv_timeout(PATIENCE).unwrap(), Some(error));
    drop(client);
    // The removal ran too early to be noticed before this record was written.
    let heir = Client::with(&path, options());
    assert_eq!(heir.history(everything()), ["open", "finished"]);
    fs::remove_dir_all(format!("{path}-log")).unwrap();
    assert_eq!(heir.adopt().len(), 1);
    drop(heir);
    let last = Client::open(&path);
    assert_eq!(last.history(everything()), ["open", "finished"]);
    assert_eq!(last.adopt()[0].epoch, 3);
}

#[test]
fn a_journal_that_is_closed_in_peace_is_one_file_again() {
    let (_folder, path) = folder();
    let (client, other) = (Client::open(&path), Client::open(&path));
    client.whole("done", 1, Decision::Commit);
    client.put(forced("open", 2, begin(&*client.journal, "open")));
    let segments = || {
        let entries = fs::read_dir(format!("{path}-log")).unwrap();
        entries.filter(|entry| entry.as_ref().unwrap().file_name() != "lock").count()
    };
    drop(client);
    assert_eq!(segments(), 1, "another still writes it");
    drop(other);
    assert_eq!(segments(), 0);
    let (folder, moved) = folder();
    fs::copy(&path, &moved).unwrap();
    let client = Client::open(&moved);
    assert_eq!(client.find("done").unwrap().state, TransactionState::Committed);
    assert_eq!(client.adopt().len(), 1);
    drop((client, folder));
}

#[test]
fn a_listener_that_panics_leaves_nobody_waiting() {
    struct Panicking(Mutex<Sender<bool>>);
    impl AnswerSink for Panicking {
        fn answered(&self, answers: Vec<(u64, Answer)>) {
            let failed = matches!(answers[0].1, Answer::Failed(_));
            let _ = self.0.lock().unwrap().send(failed);
            assert!(failed, "provoked");
        }
        fn health_changed(&self, _: Option<JournalError>) {}
    }
    let (_folder, path) = folder();
    let journal = SqliteJournal::open(&path, JournalOptions::default()).unwrap();
    let (sender, told) = mpsc::channel();
    journal.attach(Arc::new(Panicking(Mutex::new(sender))));
    journal.append(&mut vec![forced("a", 1, begin(&journal, "a"))]);
    assert!(!told.recv_timeout(PATIENCE).unwrap());
    let found = wait(|reply| journal.find(id("a"), reply));
    assert!(matches!(found, Err(JournalError::Unavailable { .. })), "{found:?}");
    journal.append(&mut vec![forced("b", 1, begin(&journal, "b"))]);
    assert!(journal.writer.lock().unwrap().is_some());
    journal.close();
    assert!(journal.writer.lock().unwrap().is_none());
}
