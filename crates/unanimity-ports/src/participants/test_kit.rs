//! Shared helpers for the store tests, which build calls and wait for responses. Only compiled for
//! tests.
//!
//! Invariant: every wait has a timeout, and a timeout fails the test.

use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use tokio::runtime::Runtime;

use unanimity::base::reply::{Lost, Reply};
use unanimity::model::ids::{ClusterId, CoordinationId, StoreName};
use unanimity::model::outcome::{Acknowledgement, Vote};
use unanimity::model::request::{CoordinationRequest, RequestParts};
use unanimity::model::step::{StepAnswer, StepResults, Work};
use unanimity::model::value::Value;
use unanimity::participants::{DeliveryCall, ExecuteCall, Participant, PrepareCall};

/// The store's name in the tests' services.
pub(super) const STORE: &str = "store";

const PATIENCE: Duration = Duration::from_secs(30);

/// A shared runtime for stores that need one.
pub(super) fn runtime() -> &'static Runtime {
    static RUNTIME: OnceLock<Runtime> = OnceLock::new();
    RUNTIME.get_or_init(|| {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(2).enable_all().build().expect("a runtime starts")
    })
}

pub(super) fn id(text: &str) -> CoordinationId {
    CoordinationId::new(text).expect("the test's id is valid")
}

pub(super) fn cluster() -> ClusterId {
    ClusterId::new("cluster-1").expect("the test's id is valid")
}

pub(super) fn store_name() -> StoreName {
    StoreName::new(STORE).expect("the test's name is valid")
}

pub(super) fn map(entries: &[(&str, Value)]) -> Value {
    Value::Map(entries.iter().map(|(key, value)| ((*key).into(), value.clone())).collect())
}

pub(super) fn statement(text: &str, parameters: Vec<Value>) -> Value {
    map(&[
        ("type", "execute".into()),
        ("statement", text.into()),
        ("parameters", Value::List(parameters)),
    ])
}

pub(super) fn put(key: &str, value: impl Into<Value>) -> Value {
    map(&[("type", "put".into()), ("key", key.into()), ("value", value.into())])
}

pub(super) fn delete(key: &str) -> Value {
    map(&[("type", "delete".into()), ("key", key.into())])
}

pub(super) fn check_value(key: &str, value: impl Into<Value>) -> Value {
    map(&[("type", "check".into()), ("key", key.into()), ("value", value.into())])
}

pub(super) fn check_exists(key: &str, exists: bool) -> Value {
    map(&[("type", "check".into()), ("key", key.into()), ("exists", Value::Bool(exists))])
}

/// Builds a prepare call from these operations, and adds `store` to each.
pub(super) fn prepare_call(transaction: &str, operations: Vec<Value>) -> PrepareCall {
    let operations = operations
        .into_iter()
        .map(|body| match body {
            Value::Map(mut entries) => {
                entries.push(("store".into(), STORE.into()));
                Value::Map(entries)
            }
            other => other,
        })
        .collect();
    let request = CoordinationRequest::check(RequestParts {
        id: transaction.into(),
        kind: "two_phase_commit".into(),
        stores: vec![STORE.into()],
        operations,
        timeout_seconds: 30.0,
        consistency: "strong".into(),
        metadata: Value::Map(vec![]),
    })
    .expect("the test's request is valid");
    PrepareCall {
        request: Arc::new(request),
        store: store_name(),
        timeout: PATIENCE,
        attachment: None,
        fences: Arc::default(),
        attempt: None,
    }
}

/// Makes a call, and returns the receiver for its response.
pub(super) fn send<T: Lost + Send + 'static>(question: impl FnOnce(Reply<T>)) -> mpsc::Receiver<T> {
    let (sender, answer) = mpsc::channel();
    // A test that has already failed no longer receives its responses.
    question(Reply::new(move |answer| drop(sender.send(answer))));
    answer
}

/// Waits for a response.
pub(super) fn wait<T>(answer: &mpsc::Receiver<T>) -> T {
    answer.recv_timeout(PATIENCE).expect("a response arrives")
}

/// Makes a call and waits for its response.
pub(super) fn answer<T: Lost + Send + 'static>(question: impl FnOnce(Reply<T>)) -> T {
    wait(&send(question))
}

pub(super) fn delivery(transaction: &str) -> DeliveryCall {
    DeliveryCall {
        id: id(transaction),
        timeout: PATIENCE,
        attachment: None,
        receipt: None,
        attempt: None,
    }
}

pub(super) fn attach(store: &dyn Participant) {
    store.attach(&cluster(), &store_name()).expect("the store attaches");
}

pub(super) fn prepare(store: &dyn Participant, transaction: &str, operations: Vec<Value>) -> Vote {
    answer(|reply| store.prepare(prepare_call(transaction, operations), reply))
}

pub(super) fn commit(store: &dyn Participant, transaction: &str) -> Acknowledgement {
    answer(|reply| store.commit(delivery(transaction), reply))
}

pub(super) fn abort(store: &dyn Participant, transaction: &str) -> Acknowledgement {
    answer(|reply| store.abort(delivery(transaction), reply))
}

/// Builds a call that runs the first of these operations as a step.
pub(super) fn step_call(coordination: &str, work: Work, operations: Vec<Value>) -> ExecuteCall {
    ExecuteCall {
        request: prepare_call(coordination, operations).request,
        step: 0,
        work,
        attempt: 1,
        context: StepResults::default(),
        timeout: PATIENCE,
        attachment: None,
        lost_result: None,
    }
}

/// Runs one operation as a step, and waits for the response.
pub(super) fn step(
    store: &dyn Participant,
    coordination: &str,
    work: Work,
    operation: Value,
) -> StepAnswer {
    answer(|reply| store.execute(step_call(coordination, work, vec![operation]), reply))
}

/// Adds a compensation to an operation.
pub(super) fn with_compensation(operation: Value, compensation: Value) -> Value {
    let Value::Map(mut entries) = operation else { panic!("an operation is a map") };
    entries.push(("compensation".into(), compensation));
    Value::Map(entries)
}

/// Returns the message of a permanent failure. Any other response fails the test.
pub(super) fn failed(answer: StepAnswer) -> String {
    match answer {
        StepAnswer::Failed { message, retryable: false } => message.text,
        other => panic!("expected a permanent failure, got {other:?}"),
    }
}

/// Returns the message of a retryable failure. Any other response fails the test.
pub(super) fn passing(answer: StepAnswer) -> String {
    match answer {
        StepAnswer::Failed { message, retryable: true } | StepAnswer::Transient { message, .. } => {
            message.text
        }
        other => panic!("expected a retryable failure, got {other:?}"),
    }
}

/// Returns the sorted ids of the prepared transactions.
pub(super) fn listed(store: &dyn Participant) -> Vec<String> {
    let ids = answer(|reply| store.list_prepared(reply))
        .expect("the store lists its prepared transactions");
    let mut ids: Vec<_> = ids.iter().map(ToString::to_string).collect();
    ids.sort();
    ids
}

/// Returns the reason for a rejection. Any other vote fails the test.
pub(super) fn refused(vote: Vote) -> String {
    match vote {
        Vote::Abort { reason } | Vote::CommittedBefore { reason } => reason.text,
        other => panic!("expected a rejection, got {other:?}"),
    }
}

/// Whether the vote reports that the id is already prepared.
pub(super) fn is_already_prepared(vote: &Vote) -> bool {
    matches!(vote, Vote::Unknown { reason } if reason.contains("already prepared in this store"))
}

/// A random number generator that uses the test's seed.
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new() -> Self {
        Self(super::seed())
    }

    /// Returns a number below `bound`, using splitmix64.
    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        let bound = u64::try_from(bound).expect("the bound fits in u64");
        usize::try_from((z ^ (z >> 31)) % bound).expect("the result is below a usize bound")
    }
}
