//! Whole coordinations through the engine, over two stores in memory, with locks and without.
//!
//! Not the journal: the one here answers at once and keeps nothing, so that nearly all work is that
//! of the caller's thread. Now and then the engine's timer is at it, and takes one along.
//! Invariant: each has committed before the next begins.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use unanimity::base::reply::Reply;
use unanimity::engine::{Coordinator, Options, Ports};
use unanimity::journal::{
    Answer, AnswerSink, Append, Durability, HistoryFilter, Journal, JournalError, JournalStatus,
    OpenCoordination, Removable, StoredCoordination,
};
use unanimity::locks::local::LocalLockManager;
use unanimity::model::ids::{ClusterId, CoordinationId, InstanceId, StoreName};
use unanimity::model::outcome::{CoordinationResult, OutcomeKind};
use unanimity::participants::Participant;
use unanimity::participants::memory::MemoryStore;

use super::Ready;
use super::requests::puts;

/// A journal that says yes.
struct AtOnce {
    cluster: ClusterId,
    instance: InstanceId,
    sink: OnceLock<Arc<dyn AnswerSink>>,
}

impl Journal for AtOnce {
    fn cluster(&self) -> &ClusterId {
        &self.cluster
    }

    fn instance(&self) -> &InstanceId {
        &self.instance
    }

    fn attach(&self, sink: Arc<dyn AnswerSink>) {
        assert!(self.sink.set(sink).is_ok(), "one engine uses it");
    }

    fn append(&self, batch: &mut Vec<Append>) {
        let is_answered = |append: &Append| append.durability != Durability::Lazy;
        let asked = batch.drain(..).filter(is_answered);
        let answers: Vec<_> = asked.map(|append| (append.token, Answer::Recorded)).collect();
        if let (Some(sink), false) = (self.sink.get(), answers.is_empty()) {
            sink.answered(answers);
        }
    }

    fn find(
        &self,
        _: CoordinationId,
        reply: Reply<Result<Option<StoredCoordination>, JournalError>>,
    ) {
        reply.send(Ok(None));
    }

    fn find_all(
        &self,
        _: Vec<CoordinationId>,
        reply: Reply<Result<Vec<StoredCoordination>, JournalError>>,
    ) {
        reply.send(Ok(Vec::new()));
    }

    fn history(
        &self,
        _: HistoryFilter,
        reply: Reply<Result<Vec<StoredCoordination>, JournalError>>,
    ) {
        reply.send(Ok(Vec::new()));
    }

    fn adopt(&self, _: Vec<StoreName>, reply: Reply<Result<Vec<OpenCoordination>, JournalError>>) {
        reply.send(Ok(Vec::new()));
    }

    fn find_unknown(
        &self,
        ids: Vec<CoordinationId>,
        reply: Reply<Result<Vec<CoordinationId>, JournalError>>,
    ) {
        reply.send(Ok(ids));
    }

    fn is_alone(&self) -> bool {
        true
    }

    fn status(&self, reply: Reply<Result<JournalStatus, JournalError>>) {
        reply.send(Ok(JournalStatus::default()));
    }

    fn retain_some(
        &self,
        _: Duration,
        _: Removable,
        _: u64,
        reply: Reply<Result<u64, JournalError>>,
    ) {
        reply.send(Ok(0));
    }

    fn count_ended(&self, _: Duration, _: Removable, reply: Reply<Result<u64, JournalError>>) {
        reply.send(Ok(0));
    }

    fn close(&self) {}
}

fn ports(runtime: &tokio::runtime::Runtime) -> Ports {
    let named = |name: &str| {
        let store: Arc<dyn Participant> = Arc::new(MemoryStore::new(name));
        (StoreName::new(name).expect("a short name"), store, true)
    };
    Ports {
        journal: Arc::new(AtOnce {
            cluster: ClusterId::new("cluster").expect("a short name"),
            instance: InstanceId::new("instance").expect("a short name"),
            sink: OnceLock::new(),
        }),
        stores: vec![named("accounts"), named("search")],
        consensus: None,
        bus: None,
        event_bus: None,
        alerting: None,
        observers: Vec::new(),
        locks: Some(Arc::new(LocalLockManager::new())),
        options: Options::default(),
        runtime: runtime.handle().clone(),
    }
}

/// An engine that ends before its runtime does.
struct Running {
    engine: Coordinator,
    _runtime: tokio::runtime::Runtime,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.engine.shut_down();
    }
}

fn await_count(committed: &AtomicU64, expected: u64) {
    if committed.load(Ordering::Relaxed) == expected {
        return;
    }
    let until = Instant::now() + Duration::from_secs(60);
    while committed.load(Ordering::Relaxed) < expected {
        assert!(Instant::now() < until, "a coordination does not end");
        thread::yield_now();
    }
}

fn coordinations(count: u64, consistency: &str) -> Ready {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let engine = Coordinator::start(ports(&runtime), Reply::new(drop)).expect("an engine");
    let running = Running { engine, _runtime: runtime };
    let mut requests: Vec<_> = (0..count).map(|number| puts(number, "two_phase_commit")).collect();
    for request in &mut requests {
        request.consistency = consistency.into();
    }
    Box::new(move || {
        let committed = Arc::new(AtomicU64::new(0));
        for (request, before) in requests.into_iter().zip(0..) {
            let counter = committed.clone();
            let waiter = Reply::new(move |result: Result<CoordinationResult, _>| {
                let kind = result.expect("a result").outcome.kind;
                assert_eq!(kind, OutcomeKind::Committed);
                counter.fetch_add(1, Ordering::Relaxed);
            });
            running.engine.coordinate(request, None, waiter);
            await_count(&committed, before + 1);
        }
        Box::new(running)
    })
}

/// Without locks.
pub(crate) fn session(count: u64) -> Ready {
    coordinations(count, "session")
}

/// With four locks.
pub(crate) fn strong(count: u64) -> Ready {
    coordinations(count, "strong")
}
