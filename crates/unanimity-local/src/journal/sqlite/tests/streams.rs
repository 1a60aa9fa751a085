//! Tests event streams in files: appends by other processes, and corrupt rows.
//!
//! The stream tests that apply to every journal are in `tests/engine/journal_duties`.

use super::*;
use crate::journal::streams::Streams;

#[test]
fn a_listener_hears_of_events_when_they_can_be_read() {
    struct Recorder(Mutex<Sender<u64>>);
    impl AnswerSink for Recorder {
        fn answered(&self, _answers: Vec<(u64, Answer)>) {}
        fn health_changed(&self, _trouble: Option<JournalError>) {}
        fn events_appended(&self, through: u64) {
            let _ = self.0.lock().unwrap().send(through);
        }
    }
    let (_folder, path) = folder();
    let journal = SqliteJournal::open(&path, JournalOptions::default()).unwrap();
    let (heard_in, heard) = mpsc::channel();
    journal.attach(Arc::new(Recorder(Mutex::new(heard_in))));
    journal.append(&mut vec![events_begin(&journal, "c1", &[("a", None), ("b", None)])]);
    assert_eq!(heard.recv_timeout(PATIENCE), Ok(2));
    let other = Client::open(&path);
    other.append_events("c2", &[("a", None)]);
    // Appends by another process are noticed the next time the log is polled.
    assert_eq!(wait(|reply| journal.last_position(reply)).unwrap(), 3);
    assert_eq!(heard.recv_timeout(PATIENCE), Ok(3));
}

#[test]
fn a_row_that_was_changed_by_hand_is_told_and_not_believed() {
    for (change, words) in [
        ("UPDATE events SET data = '{' WHERE global_position = 2", "row '2' of events: data"),
        ("UPDATE events SET recorded_at = 'now' WHERE version = 2", "recorded_at"),
        ("UPDATE events SET stream_id = '' WHERE global_position = 2", "stream_id"),
    ] {
        let (_folder, path) = folder();
        Client::open(&path).append_events("c1", &[("a", None), ("a", None)]);
        let other = rusqlite::Connection::open(&path).unwrap();
        assert_eq!(other.execute(change, []), Ok(1), "{change}");
        drop(other);
        let client = Client::open(&path);
        let error = wait(|reply| client.journal.read_all(0, 10, reply)).unwrap_err();
        assert!(matches!(error, JournalError::Damaged { .. }), "{error:?}");
        assert!(error.to_string().contains(words), "{error}");
        assert_eq!(client.all(0, 1).len(), 1, "what is whole is told");
    }
}
