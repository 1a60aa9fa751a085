//! Shared helpers for journal tests: a client that collects responses, and record builders.
//!
//! This file is compiled into both unit tests and integration tests, so it refers to the crate by
//! name. Invariant: tests only wait for responses, and always with a timeout.

use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use unanimity::base::reply::{Lost, Reply};
use unanimity::journal::runs::{RunQuery, RunSupport, Runs};
use unanimity::journal::streams::Streams;
use unanimity::journal::{
    Answer, AnswerSink, Append, Durability, HistoryFilter, Journal, JournalError, OpenCoordination,
    StoredCoordination,
};
use unanimity::model::ids::{CoordinationId, StoreName, StreamId};
use unanimity::model::notes::{LABELS_KEY, RUN_KEY, WORKFLOW_KEY};
use unanimity::model::outcome::{
    Decision, Outcome as Ending, OutcomeKind, StoreSummary, TransactionState,
};
use unanimity::model::record::{Reason, Record};
use unanimity::model::request::{CoordinationRequest, CoordinationType, RequestParts};
use unanimity::model::stream::StreamEvent;
use unanimity::model::time::Timestamp;
use unanimity::model::value::Value;
use unanimity::model::workflow::history::{Definition, Entry, Publication};
use unanimity::model::workflow::run::{Kept, Message, MessageBody, RunLog, RunState, RunStatus};

pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// The report of a message: its run, the number of messages, and whether the run is suspended.
pub(crate) type Arrival = (String, u64, bool);

/// Forwards responses, health changes and reports of messages to the test.
struct Listener {
    answers: Mutex<Sender<(u64, Answer)>>,
    health: Mutex<Sender<Option<JournalError>>>,
    arrivals: Mutex<Sender<Arrival>>,
    publishers: Sender<CoordinationId>,
}

impl AnswerSink for Listener {
    fn answered(&self, answers: Vec<(u64, Answer)>) {
        let sender = self.answers.lock().unwrap();
        for answer in answers {
            // A test that has finished no longer listens.
            let _ = sender.send(answer);
        }
    }

    fn message_arrived(&self, run: &CoordinationId, messages: u64, is_suspended: bool) {
        let _ = self.arrivals.lock().unwrap().send((run.to_string(), messages, is_suspended));
    }

    fn published(&self, run: &CoordinationId) {
        let _ = self.publishers.send(run.clone());
    }

    fn health_changed(&self, error: Option<JournalError>) {
        let _ = self.health.lock().unwrap().send(error);
    }
}

/// A journal under test, with its responses.
pub(crate) struct Client<J: Journal + ?Sized = dyn Journal> {
    pub(crate) journal: Arc<J>,
    pub(crate) answers: Receiver<(u64, Answer)>,
    pub(crate) health: Receiver<Option<JournalError>>,
    pub(crate) arrivals: Receiver<Arrival>,
    pub(crate) publishers: Receiver<CoordinationId>,
}

impl<J: Journal + ?Sized> Client<J> {
    pub(crate) fn over(journal: Arc<J>) -> Self {
        let (answers_in, answers) = mpsc::channel();
        let (health_in, health) = mpsc::channel();
        let (arrivals_in, arrivals) = mpsc::channel();
        let (publishers_in, publishers) = mpsc::channel();
        journal.attach(Arc::new(Listener {
            answers: Mutex::new(answers_in),
            health: Mutex::new(health_in),
            arrivals: Mutex::new(arrivals_in),
            publishers: publishers_in,
        }));
        Self { journal, answers, health, arrivals, publishers }
    }

    pub(crate) fn answer(&self) -> (u64, Answer) {
        self.answers.recv_timeout(PATIENCE).expect("a response")
    }

    /// Appends one record and waits for its response.
    pub(crate) fn put(&self, append: Append) -> Answer {
        let token = append.token;
        self.journal.append(&mut vec![append]);
        let (answered, answer) = self.answer();
        assert_eq!(answered, token);
        answer
    }

    /// Writes a forced begin, decision and end.
    pub(crate) fn whole(&self, name: &str, at: i64, decision: Decision) {
        for record in [begin(&*self.journal, name), decide(decision), end(decision)] {
            let answer = self.put(forced(name, at, record));
            assert!(matches!(answer, Answer::Recorded), "{answer:?}");
        }
    }

    pub(crate) fn find(&self, name: &str) -> Option<StoredCoordination> {
        wait(|reply| self.journal.find(id(name), reply)).expect("find succeeds")
    }

    pub(crate) fn history(&self, filter: HistoryFilter) -> Vec<String> {
        let found = wait(|reply| self.journal.history(filter, reply)).expect("history succeeds");
        found.iter().map(|stored| stored.request.id.to_string()).collect()
    }

    pub(crate) fn adopt(&self) -> Vec<OpenCoordination> {
        wait(|reply| self.journal.adopt(stores(), reply)).expect("adopt succeeds")
    }

    /// The port for workflow runs, after enabling it.
    pub(crate) fn runs(&self) -> &dyn Runs {
        let runs = self.journal.runs().expect("the journal supports workflow runs");
        assert_eq!(wait(|reply| runs.enable(reply)), Ok(RunSupport::Enabled));
        runs
    }

    /// Reads all records of a run.
    pub(crate) fn run_log(&self, name: &str) -> Option<RunLog> {
        let runs = self.runs();
        wait(|reply| runs.read_run(id(name), RunQuery::ALL, reply)).expect("the read succeeds")
    }

    /// Writes a forced record that the journal must accept.
    #[track_caller]
    pub(crate) fn write(&self, name: &str, at: i64, record: Record) {
        let answer = self.put(forced(name, at, record));
        assert!(matches!(answer, Answer::Recorded), "{answer:?}");
    }

    pub(crate) fn streams(&self) -> &dyn Streams {
        self.journal.streams().expect("the journal supports events")
    }

    pub(crate) fn append_events(&self, name: &str, appends: &[StreamAppend<'_>]) -> Answer {
        self.put(events_begin(&*self.journal, name, appends))
    }

    /// Reads a stream's events, starting at version `from`.
    pub(crate) fn stream(&self, name: &str, from: u64, limit: usize) -> Vec<StreamEvent> {
        wait(|reply| self.streams().read_stream(stream(name), from, limit, reply)).unwrap()
    }

    /// Reads the events of all streams after a position.
    pub(crate) fn all(&self, after: u64, limit: usize) -> Vec<StreamEvent> {
        wait(|reply| self.streams().read_all(after, limit, reply)).unwrap()
    }
}

/// An event in a request: its stream and the expected version.
pub(crate) type StreamAppend<'a> = (&'a str, Option<i64>);

pub(crate) fn stream(name: &str) -> StreamId {
    StreamId::new(name).unwrap()
}

/// A begin that appends events.
pub(crate) fn events_begin(
    journal: &(impl Journal + ?Sized),
    name: &str,
    appends: &[StreamAppend<'_>],
) -> Append {
    let operation = |(index, (stream, expected)): (usize, &StreamAppend<'_>)| {
        let mut body = vec![
            ("store".into(), "left".into()),
            ("type".into(), format!("kind-{index}").as_str().into()),
            ("stream".into(), (*stream).into()),
            ("data".into(), Value::Map(vec![("of".into(), name.into())])),
        ];
        body.extend(expected.map(|version| ("expected_version".into(), version.into())));
        Value::Map(body)
    };
    let parts = RequestParts {
        id: name.into(),
        kind: "event_sourcing".into(),
        stores: vec!["left".into()],
        operations: appends.iter().enumerate().map(operation).collect(),
        timeout_seconds: 1.5,
        consistency: "session".into(),
        metadata: Value::Map(Vec::new()),
    };
    let request = Arc::new(CoordinationRequest::check(parts).unwrap());
    let owner = journal.instance().clone();
    forced(
        name,
        1,
        Record::Begin { request, owner, epoch: 1, locks: Vec::new(), stores: Vec::new() },
    )
}

pub(crate) fn wait<T: Lost + Send + 'static>(call: impl FnOnce(Reply<T>)) -> T {
    let (sender, receiver) = mpsc::channel();
    call(Reply::new(move |answer| {
        let _ = sender.send(answer);
    }));
    receiver.recv_timeout(PATIENCE).expect("a response")
}

pub(crate) fn id(name: &str) -> CoordinationId {
    CoordinationId::new(name).unwrap()
}

/// The stores used by every request built here.
pub(crate) fn stores() -> Vec<StoreName> {
    request("any").stores.clone()
}

pub(crate) fn request(name: &str) -> Arc<CoordinationRequest> {
    let operation = |store: &str| {
        Value::Map(vec![
            ("store".into(), store.into()),
            ("type".into(), "put".into()),
            ("value".into(), Value::Bytes(vec![0, 255])),
        ])
    };
    let parts = RequestParts {
        id: name.into(),
        kind: "two_phase_commit".into(),
        stores: vec!["left".into(), "right".into()],
        operations: vec![operation("left"), operation("right")],
        timeout_seconds: 1.5,
        consistency: "strong".into(),
        metadata: Value::Map(vec![("why".into(), "ünïcode".into())]),
    };
    Arc::new(CoordinationRequest::check(parts).unwrap())
}

pub(crate) fn begin(journal: &(impl Journal + ?Sized), name: &str) -> Record {
    let owner = journal.instance().clone();
    Record::Begin { request: request(name), owner, epoch: 1, locks: Vec::new(), stores: Vec::new() }
}

/// A begin record for a coordination that belongs to a workflow run.
pub(crate) fn begin_in_run(
    journal: &(impl Journal + ?Sized),
    name: &str,
    (run, epoch): (&str, u32),
    kind: CoordinationType,
) -> Record {
    let metadata = Value::Map(vec![(RUN_KEY.into(), run.into())]);
    let request = Arc::new(CoordinationRequest { kind, metadata, ..(*request(name)).clone() });
    Record::Begin {
        request,
        owner: journal.instance().clone(),
        epoch,
        locks: Vec::new(),
        stores: Vec::new(),
    }
}

/// A begin record for a run of the workflow `store`.
pub(crate) fn begin_run(
    journal: &(impl Journal + ?Sized),
    (name, store): (&str, &str),
    labels: &[(&str, &str)],
) -> Record {
    let labels = Value::Map(labels.iter().map(|(key, it)| ((*key).into(), (*it).into())).collect());
    let operation = vec![("store".into(), store.into()), ("type".into(), "run".into())];
    let parts = RequestParts {
        id: name.into(),
        kind: "saga_orchestration".into(),
        stores: vec![store.into()],
        operations: vec![Value::Map(operation)],
        timeout_seconds: 1e6,
        consistency: "session".into(),
        metadata: Value::Map(vec![(WORKFLOW_KEY.into(), 0.into()), (LABELS_KEY.into(), labels)]),
    };
    let request = Arc::new(CoordinationRequest::check(parts).unwrap());
    Record::Begin {
        request,
        owner: journal.instance().clone(),
        epoch: 1,
        locks: Vec::new(),
        stores: Vec::new(),
    }
}

/// A batch of a run's history, with a value that contains `text`.
pub(crate) fn history_batch(number: u64, state: RunState, text: &str) -> Record {
    let value = Value::List(vec![text.into(), Value::Bytes(vec![0, 255]), "a\0ü".into()]);
    let entries = Arc::new([Entry::Value(Definition::Whole(value))]);
    Record::History {
        number,
        entries,
        status: Arc::new(RunStatus { state, ..RunStatus::default() }),
    }
}

/// A batch that publishes a value in the stream `news`, with its own number as the position.
pub(crate) fn publishing_batch(number: u64, kept: Kept) -> Record {
    let value =
        Publication { stream: "news".into(), position: number, value: 7.into(), source: None };
    let status = Arc::new(RunStatus { kept, ..RunStatus::default() });
    Record::History { number, entries: Arc::new([Entry::Published(Arc::new(value))]), status }
}

/// A message whose id and value are `text`.
pub(crate) fn message(text: &str) -> Record {
    let body = MessageBody::Value { topic: "news".into(), value: text.into() };
    let message = Arc::new(Message { id: text.into(), sent_at: Timestamp(1), body, lender: None });
    Record::Message { number: 0, message }
}

/// Suspends a run in its first epoch.
pub(crate) fn suspend(seen: u64, wake_at: Option<Timestamp>) -> Record {
    Record::Suspended { seen, epoch: 2, wake_at }
}

pub(crate) fn decide(decision: Decision) -> Record {
    let reason = (decision == Decision::Abort).then(|| Reason::new("refused", "it was refused"));
    Record::Decision { decision, reason, read_only: Vec::new(), receipts: Vec::new() }
}

pub(crate) fn end(decision: Decision) -> Record {
    let (kind, state) = match decision {
        Decision::Commit => (OutcomeKind::Committed, TransactionState::Committed),
        Decision::Abort => (OutcomeKind::Aborted, TransactionState::Aborted),
    };
    let outcome = Ending {
        failure: None,
        kind,
        state,
        code: None,
        message: None,
        operations_completed: 2,
        operations_failed: 0,
    };
    let summary = StoreSummary {
        store: StoreName::new("left").unwrap(),
        vote: Some("COMMIT".to_owned()),
        note: None,
        prepare_asked_at: Some(Timestamp(10)),
        voted_at: Some(Timestamp(20)),
        delivery_asked_at: Some(Timestamp(30)),
        contradiction: None,
        resolution: None,
        lock_wait_us: 0,
        acknowledged_at: Some(Timestamp(40)),
        attempts: 1,
    };
    Record::End { outcome, stores: vec![summary], steps: Vec::new() }
}

pub(crate) fn append(name: &str, at: i64, record: Record, durability: Durability) -> Append {
    static TOKEN: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(1);
    let token = TOKEN.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    Append { token, id: id(name), epoch: 1, at: Timestamp(at), record, durability, begun_at: None }
}

pub(crate) fn forced(name: &str, at: i64, record: Record) -> Append {
    append(name, at, record, Durability::Forced)
}

pub(crate) fn everything() -> HistoryFilter {
    HistoryFilter { limit: 1_000_000, ..HistoryFilter::default() }
}
