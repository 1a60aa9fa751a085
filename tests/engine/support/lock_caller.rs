//! A lock manager wrapper for tests, which waits for responses with a timeout and records events.

use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::runtime::{Handle, Runtime};
use unanimity::base::reply::{Lost, Reply};
use unanimity::locks::zookeeper::{ZooKeeperLockManager, ZooKeeperOptions};
use unanimity::locks::{
    Acquired, Deadlock, Grant, LockError, LockId, LockInfo, LockListener, LockManager, LockMode,
    LockRequest, RequesterId, ResourceId, Terms, WaitForGraph, WaitId,
};

/// The timeout for a response.
pub(crate) const ANSWER_MAX: Duration = Duration::from_secs(60);

/// A manager with a listener, on its own runtime.
pub(crate) struct Caller<M = ZooKeeperLockManager> {
    pub(crate) manager: M,
    pub(crate) listener: Arc<Listener>,
    // Dropped last, because the manager's tasks run on it.
    _runtime: Runtime,
}

/// The recorded events.
#[derive(Default)]
pub(crate) struct Listener {
    pub(crate) lost: Mutex<Vec<(LockId, String, Instant)>>,
    pub(crate) deadlocks: Mutex<Vec<Deadlock>>,
    /// Suspensions (with their deadline) and resumptions of locks.
    pub(crate) suspensions: Mutex<Vec<(LockId, Option<Instant>)>>,
}

impl LockListener for Listener {
    fn lost(&self, lock_id: &LockId, _requester: &RequesterId, reason: &str) {
        self.lost.lock().unwrap().push((lock_id.clone(), reason.to_owned(), Instant::now()));
    }

    fn suspended(&self, lock_id: &LockId, _requester: &RequesterId, until: Instant) {
        self.suspensions.lock().unwrap().push((lock_id.clone(), Some(until)));
    }

    fn resumed(&self, lock_id: &LockId, _requester: &RequesterId) {
        self.suspensions.lock().unwrap().push((lock_id.clone(), None));
    }

    fn deadlock(&self, deadlock: &Deadlock) {
        self.deadlocks.lock().unwrap().push(deadlock.clone());
    }
}

impl Listener {
    /// Waits for the first lost lock, and returns its id, the reason and the time.
    pub(crate) fn first_loss(&self) -> (LockId, String, Instant) {
        eventually("a loss is reported", || self.lost.lock().unwrap().first().cloned())
    }

    /// Waits for `count` suspensions and resumptions.
    pub(crate) fn suspensions(&self, count: usize) -> Vec<(LockId, Option<Instant>)> {
        eventually("suspensions are reported", || {
            let reported = self.suspensions.lock().unwrap();
            (reported.len() >= count).then(|| reported.clone())
        })
    }
}

/// A pending response.
pub(crate) struct Pending<T>(Receiver<(T, Instant)>, pub(crate) WaitId);

impl<T> Pending<T> {
    pub(crate) fn wait(&self) -> T {
        self.wait_with_time().0
    }

    /// Waits for the response, and returns it with its time.
    pub(crate) fn wait_with_time(&self) -> (T, Instant) {
        self.0.recv_timeout(ANSWER_MAX).expect("every call is answered")
    }

    /// Returns the response if it has arrived.
    pub(crate) fn now(&self) -> Option<T> {
        self.0.try_recv().ok().map(|(answer, _)| answer)
    }
}

impl Caller {
    pub(crate) fn new(options: ZooKeeperOptions) -> Self {
        Self::of(|handle| ZooKeeperLockManager::new(options, handle).unwrap())
    }

    /// A manager on this server.
    pub(crate) fn at(address: &str) -> Self {
        Self::new(ZooKeeperOptions::new(address))
    }

    /// A manager for tests in which its session ends.
    pub(crate) fn with_short_session(address: &str) -> Self {
        let session_timeout = Duration::from_secs(2);
        Self::new(ZooKeeperOptions { session_timeout, ..ZooKeeperOptions::new(address) })
    }
}

impl<M: LockManager> Caller<M> {
    pub(crate) fn of(create: impl FnOnce(Handle) -> M) -> Self {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(2).enable_all().build().unwrap();
        let manager = create(runtime.handle().clone());
        let listener = Arc::new(Listener::default());
        manager.listen(listener.clone());
        Self { manager, listener, _runtime: runtime }
    }

    pub(crate) fn begin(&self, request: LockRequest) -> Pending<Result<Grant, LockError>> {
        let (sender, answers) = channel();
        let wait = self.manager.acquire(request, replying(sender));
        Pending(answers, wait)
    }

    pub(crate) fn begin_many(
        &self,
        requests: Vec<LockRequest>,
        terms: Terms,
    ) -> Pending<Result<Acquired, LockError>> {
        let (sender, answers) = channel();
        let wait = self.manager.acquire_on_terms(requests, terms, replying(sender));
        Pending(answers, wait)
    }

    pub(crate) fn take(&self, request: LockRequest) -> Result<Grant, LockError> {
        self.begin(request).wait()
    }

    pub(crate) fn release(&self, id: &LockId, name: &str) -> Result<bool, LockError> {
        let requester = requester(name);
        call(|reply| self.manager.release(id, &requester, reply))
    }

    pub(crate) fn release_all(&self, name: &str) -> Result<usize, LockError> {
        let requester = requester(name);
        call(|reply| self.manager.release_all(&requester, reply))
    }

    pub(crate) fn status(&self, resource: Option<&str>) -> Vec<LockInfo> {
        let resource = resource.map(|text| ResourceId::new(text).unwrap());
        call(|reply| self.manager.status(resource, reply)).unwrap()
    }

    /// Waits until `count` requests wait for a resource.
    pub(crate) fn wait_for_waiters(&self, resource: &str, count: usize) {
        eventually("so many wait", || {
            let waiting = self.status(Some(resource)).into_iter();
            (waiting.filter(|info| info.lock_id.is_none()).count() == count).then_some(())
        });
    }

    pub(crate) fn graph(&self) -> WaitForGraph {
        call(|reply| self.manager.wait_for_graph(reply)).unwrap()
    }
}

fn replying<T: Lost + Send + 'static>(sender: std::sync::mpsc::Sender<(T, Instant)>) -> Reply<T> {
    // The test may have ended.
    Reply::new(move |answer| drop(sender.send((answer, Instant::now()))))
}

/// Calls a method and waits for its response.
pub(crate) fn call<T: Lost + Send + 'static>(call: impl FnOnce(Reply<T>)) -> T {
    let (sender, answers) = channel();
    call(replying(sender));
    Pending(answers, WaitId(0)).wait()
}

/// Repeats `probe` until it has a result.
pub(crate) fn eventually<T>(claim: &str, mut probe: impl FnMut() -> Option<T>) -> T {
    let until = Instant::now() + ANSWER_MAX;
    loop {
        if let Some(found) = probe() {
            return found;
        }
        assert!(Instant::now() < until, "never: {claim}");
        std::thread::sleep(Duration::from_millis(2));
    }
}

pub(crate) fn requester(name: &str) -> RequesterId {
    RequesterId::new(name).unwrap()
}

/// A request that waits for 30 seconds.
pub(crate) fn request(resource: &str, mode: LockMode, name: &str) -> LockRequest {
    LockRequest {
        resource: ResourceId::new(resource).unwrap(),
        mode,
        requester: requester(name),
        timeout: Some(Duration::from_secs(30)),
        lease: None,
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: None,
    }
}

/// A request that does not wait.
pub(crate) fn immediate_request(resource: &str, mode: LockMode, name: &str) -> LockRequest {
    LockRequest { timeout: Some(Duration::ZERO), ..request(resource, mode, name) }
}
