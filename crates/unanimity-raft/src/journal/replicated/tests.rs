//! Tests the replicated journal's guarantees beyond the port's duties, on an in-memory cluster.

use std::sync::mpsc::{self, Receiver, Sender};

use super::*;
use crate::cluster::memory::{MemoryCluster, MemoryNode};
use crate::journal::test_kit::{PATIENCE, wait};
use crate::journal::{Answer as Told, Durability};
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::request::{CoordinationRequest, CoordinationType, RequestParts};
use crate::model::value::Value;

enum Heard {
    Answer(u64, Told),
    Health(Option<JournalError>),
    OwnerDied,
}

struct Listener(Mutex<Sender<Heard>>);

impl Listener {
    fn send(&self, heard: Heard) {
        // The receiver is gone once the test has finished.
        let _ = self.0.lock().unwrap().send(heard);
    }
}

impl AnswerSink for Listener {
    fn answered(&self, answers: Vec<(u64, Told)>) {
        for (token, answer) in answers {
            self.send(Heard::Answer(token, answer));
        }
    }

    fn owner_died(&self) {
        self.send(Heard::OwnerDied);
    }

    fn health_changed(&self, trouble: Option<JournalError>) {
        self.send(Heard::Health(trouble));
    }
}

struct Client {
    journal: ReplicatedJournal,
    node: Arc<MemoryNode>,
    heard: Receiver<Heard>,
}

impl Client {
    fn of(cluster: &MemoryCluster, name: &str) -> Self {
        let node = cluster.node(name);
        let journal = ReplicatedJournal::open(node.clone()).unwrap();
        let (sender, heard) = mpsc::channel();
        journal.attach(Arc::new(Listener(Mutex::new(sender))));
        Self { journal, node, heard }
    }

    fn append(&self, token: u64, name: &str, record: Record) {
        let id = CoordinationId::new(name).unwrap();
        let at = Timestamp(i64::try_from(token).unwrap());
        let durability = Durability::Forced;
        self.journal.append(&mut vec![Append {
            token,
            id,
            epoch: 1,
            at,
            record,
            durability,
            begun_at: None,
        }]);
    }

    fn next(&self) -> Heard {
        self.heard.recv_timeout(PATIENCE).expect("something is heard")
    }

    /// Returns the next response, skipping any other notifications.
    fn answer(&self) -> (u64, Told) {
        loop {
            if let Heard::Answer(token, answer) = self.next() {
                return (token, answer);
            }
        }
    }

    fn put(&self, token: u64, name: &str, record: Record) -> Told {
        self.append(token, name, record);
        let (answered, answer) = self.answer();
        assert_eq!(answered, token);
        answer
    }

    fn begin(&self, name: &str) -> Record {
        let operation =
            Value::Map(vec![("store".into(), "left".into()), ("type".into(), "put".into())]);
        let parts = RequestParts {
            id: name.into(),
            kind: "two_phase_commit".into(),
            stores: vec!["left".into()],
            operations: vec![operation],
            timeout_seconds: 1.0,
            consistency: "strong".into(),
            metadata: Value::Map(Vec::new()),
        };
        let request = Arc::new(CoordinationRequest::check(parts).unwrap());
        let owner = self.journal.instance().clone();
        Record::Begin { request, owner, epoch: 1, locks: Vec::new(), stores: Vec::new() }
    }

    fn find(&self, name: &str) -> Option<StoredCoordination> {
        let id = CoordinationId::new(name).unwrap();
        wait(|reply| self.journal.find(id, reply)).unwrap()
    }

    fn adopt(&self) -> Result<Vec<OpenCoordination>, JournalError> {
        let stores = vec![StoreName::new("left").unwrap()];
        wait(|reply| self.journal.adopt(stores, reply))
    }
}

fn decide(decision: Decision) -> Record {
    Record::Decision { decision, reason: None, read_only: Vec::new(), receipts: Vec::new() }
}

fn end() -> Record {
    let outcome = Outcome {
        failure: None,
        kind: OutcomeKind::Committed,
        state: TransactionState::Committed,
        code: None,
        message: None,
        operations_completed: 1,
        operations_failed: 0,
    };
    Record::End { outcome, stores: Vec::new(), steps: Vec::new() }
}

#[test]
fn two_processes_agree_on_the_first_begin_and_the_first_decision() {
    let cluster = MemoryCluster::new();
    let (one, two) = (Client::of(&cluster, "one"), Client::of(&cluster, "two"));
    assert!(matches!(one.put(1, "x", one.begin("x")), Told::Recorded));
    assert!(matches!(two.put(2, "x", two.begin("x")), Told::Exists(_)));
    assert!(matches!(two.put(3, "x", decide(Decision::Abort)), Told::Recorded));
    let late = one.put(4, "x", decide(Decision::Commit));
    assert!(matches!(late, Told::Decided(Decision::Abort)), "{late:?}");
    assert_eq!(two.find("x").unwrap().state, TransactionState::Aborting);
    assert!(matches!(one.put(5, "ghost", end()), Told::Failed(_)));
}

#[test]
fn a_record_whose_answer_was_lost_is_answered_and_stands_once() {
    let cluster = MemoryCluster::new();
    let client = Client::of(&cluster, "one");
    for (token, record) in [(1, client.begin("x")), (2, decide(Decision::Commit)), (3, end())] {
        cluster.lose_answers(2);
        assert!(matches!(client.put(token, "x", record), Told::Recorded));
    }
    let mut records = 0;
    client.node.read_local(&mut |replica| {
        records = replica.recent_coordinations().map(|it| it.records.len()).sum();
    });
    assert_eq!(records, 3);
    cluster.restart();
    assert_eq!(client.find("x").unwrap().state, TransactionState::Committed);
}

#[test]
fn closing_reports_a_request_in_doubt_as_unconfirmed() {
    let cluster = MemoryCluster::new();
    let client = Client::of(&cluster, "one");
    let mut begin = client.begin("x");
    if let Record::Begin { request, .. } = &mut begin {
        Arc::get_mut(request).unwrap().kind = CoordinationType::EventualConsistency;
    }
    cluster.lose_answers(usize::MAX);
    client.append(1, "x", begin);
    client.journal.close();
    assert!(matches!(client.answer(), (1, Told::Unconfirmed(_))));
}

#[test]
fn without_a_majority_a_begin_fails_and_a_decision_waits() {
    let cluster = MemoryCluster::new();
    let client = Client::of(&cluster, "one");
    client.put(1, "x", client.begin("x"));
    cluster.cut_off("one", true);
    client.append(2, "x", decide(Decision::Commit));
    assert!(matches!(client.next(), Heard::Health(Some(_))));
    client.append(3, "y", client.begin("y"));
    assert!(matches!(client.answer(), (3, Told::Failed(JournalError::Unavailable { .. }))));
    let id = CoordinationId::new("x").unwrap();
    assert!(wait(|reply| client.journal.find(id, reply)).is_err(), "a question does not hang");
    cluster.cut_off("one", false);
    assert!(matches!(client.answer(), (2, Told::Recorded)));
    assert!(matches!(client.next(), Heard::Health(None)));
    assert_eq!(client.find("y"), None);
}

#[test]
fn trouble_ends_with_the_majority_back_also_when_nothing_is_left_to_record() {
    let cluster = MemoryCluster::new();
    let client = Client::of(&cluster, "one");
    cluster.cut_off("one", true);
    assert!(matches!(client.put(1, "x", client.begin("x")), Told::Failed(_)));
    assert!(matches!(client.next(), Heard::Health(Some(_))));
    cluster.cut_off("one", false);
    assert!(matches!(client.next(), Heard::Health(None)));
    assert_eq!(client.find("x"), None);
}

#[test]
fn what_a_dead_process_left_is_told_and_adopted_also_when_the_answer_is_lost() {
    let cluster = MemoryCluster::new();
    let (owner, heir) = (Client::of(&cluster, "owner"), Client::of(&cluster, "heir"));
    for (token, name) in [(1, "z"), (2, "m"), (3, "done")] {
        owner.put(token, name, owner.begin(name));
    }
    owner.put(4, "done", end());
    assert_eq!(heir.adopt().unwrap(), []);
    cluster.kill(&owner.node);
    assert!(matches!(heir.next(), Heard::OwnerDied));
    cluster.lose_answers(1);
    assert!(heir.adopt().is_err());
    let names: Vec<String> = heir.adopt().unwrap().iter().map(|it| it.id.to_string()).collect();
    assert_eq!(names, ["z", "m"]);
    assert_eq!(heir.adopt().unwrap(), [], "what was handed over is not again");
    let deposed = heir.put(5, "z", decide(Decision::Commit));
    assert!(matches!(deposed, Told::Deposed), "its epoch is the dead owner's");
}

#[test]
fn a_coordination_is_removed_by_its_id() {
    let cluster = MemoryCluster::new();
    let client = Client::of(&cluster, "one");
    for (token, name) in [(1, "x"), (3, "y")] {
        client.put(token, name, client.begin(name));
        client.put(token + 1, name, end());
    }
    let id = |name| CoordinationId::new(name).unwrap();
    let remove = |name| {
        let these = Removable::WithIds(vec![id(name)].into());
        wait(|reply| client.journal.retain_some(Duration::ZERO, these, u64::MAX, reply))
    };
    assert_eq!((remove("y"), remove("y")), (Ok(1), Ok(0)));
    let ids = ["x", "y"].map(id).to_vec();
    let unknown = wait(|reply| client.journal.find_unknown(ids.clone(), reply)).unwrap();
    assert_eq!(unknown, ids[1..], "the older one is kept");
}

#[test]
fn history_status_and_retention() {
    let cluster = MemoryCluster::new();
    let client = Client::of(&cluster, "one");
    for (token, name) in [(1, "x"), (2, "y")] {
        client.put(token, name, client.begin(name));
    }
    client.put(3, "x", end());
    let filter = HistoryFilter { limit: 9, ..HistoryFilter::default() };
    let found = wait(|reply| client.journal.history(filter, reply)).unwrap();
    let names: Vec<&str> = found.iter().map(|it| it.request.id.as_str()).collect();
    assert_eq!(names, ["y", "x"], "the latest first");
    let status = wait(|reply| client.journal.status(reply)).unwrap();
    assert_eq!(status.states[&TransactionState::Committed], 1);
    assert_eq!(status.instances_alive, [client.journal.instance().clone()]);
    assert_eq!(wait(|reply| client.journal.retain(Duration::ZERO, reply)), Ok(1));
    let ids = ["x", "y"].map(|name| CoordinationId::new(name).unwrap()).to_vec();
    let unknown = wait(|reply| client.journal.find_unknown(ids.clone(), reply)).unwrap();
    assert_eq!(unknown, ids[..1]);
    client.journal.close();
    assert!(matches!(client.put(9, "z", client.begin("z")), Told::Failed(JournalError::Closed)));
}
