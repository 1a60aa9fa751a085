//! Duty 7 of a lock manager: an open coordination keeps its lock after its process has died, even
//! if its request is repeated. The unit tests of the cluster and of the host share this file.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use unanimity::base::reply::Reply;
use unanimity::locks::{
    Deadlock, LockError, LockId, LockListener, LockManager, LockMode, LockReply, LockRequest,
    OrphanedLocks, Owner, RequesterId, ResourceId,
};
use unanimity::model::ids::{ClusterId, CoordinationId};

const PATIENCE: Duration = Duration::from_secs(60);

/// The lock request of the open coordination.
pub(crate) fn open_request() -> LockRequest {
    let id = CoordinationId::new("open").unwrap();
    LockRequest {
        resource: ResourceId::new("store/key").unwrap(),
        mode: LockMode::Exclusive,
        requester: RequesterId::from(&id),
        timeout: Some(PATIENCE),
        lease: None,
        working_since: None,
        is_protected: false,
        coordination: Some(id),
        journal: Some(ClusterId::new("journal").unwrap()),
        owner: None,
    }
}

fn begin<T: Send + 'static>(call: impl FnOnce(LockReply<T>)) -> Receiver<Result<T, LockError>> {
    let (sender, response) = channel();
    call(Reply::new(move |result| drop(sender.send(result))));
    response
}

pub(crate) fn receive<T>(receiver: &Receiver<T>) -> T {
    receiver.recv_timeout(PATIENCE).unwrap()
}

pub(crate) fn call<T: Send + 'static>(call: impl FnOnce(LockReply<T>)) -> T {
    receive(&begin(call)).unwrap()
}

/// Checks the duty. `kill` ends the session of `dying`, and `meanwhile` runs while the repeated
/// request has its grant.
pub(crate) fn check(
    (dying, kill): (&dyn LockManager, impl FnOnce()),
    survivor: &dyn LockManager,
    meanwhile: impl FnOnce(),
) {
    let open = open_request();
    let infos = || call(|reply| survivor.status(Some(open.resource.clone()), reply));
    call(|reply| _ = dying.acquire(open.clone(), reply));
    kill();
    let requester = RequesterId::new("next").unwrap();
    let next = LockRequest { requester, coordination: None, journal: None, ..open.clone() };
    let next = begin(|reply| _ = survivor.acquire(next, reply));
    let began = Instant::now();
    while infos().iter().all(|info| info.lock_id.is_some()) {
        assert!(next.try_recv().is_err(), "the lock ended with its session");
        assert!(began.elapsed() < PATIENCE, "the next request does not wait");
    }

    let repeated = call(|reply| _ = survivor.acquire(open.clone(), reply));
    meanwhile();
    // This is what an engine does with the grant of a request that it does not start.
    if !survivor.has_superseded(&repeated.lock_id) {
        assert!(call(|reply| survivor.release(&repeated.lock_id, &open.requester, reply)));
    }
    let holders = infos().into_iter().filter(|info| info.lock_id.is_some());
    let holders: Vec<RequesterId> = holders.map(|info| info.requester).collect();
    assert_eq!(holders.first(), Some(&open.requester), "the coordination has lost its lock");
    assert!(survivor.keeps_orphaned());

    call(|reply| survivor.release_all(&open.requester, reply));
    next.recv_timeout(PATIENCE).unwrap().unwrap();
}

/// Stands for an engine that passes its notifications to the test.
struct Engine(Sender<OrphanedLocks>);

impl LockListener for Engine {
    fn lost(&self, _: &LockId, _: &RequesterId, _: &str) {}

    fn deadlock(&self, _: &Deadlock) {}

    fn journal(&self) -> Option<ClusterId> {
        open_request().journal
    }

    fn left(&self, left: &OrphanedLocks) {
        // The test may have finished.
        drop(self.0.send(left.clone()));
    }
}

/// Checks that a release spares the orphaned locks that it does not list.
pub(crate) fn check_listed(
    (dying, kill): (&dyn LockManager, impl FnOnce()),
    survivor: &dyn LockManager,
    receive: impl Fn(&Receiver<OrphanedLocks>) -> OrphanedLocks,
) {
    let (open, (sender, notifications)) = (open_request(), channel());
    let owner = Owner::of_journal(open.journal.as_ref().unwrap());
    survivor.listen(Arc::new(Engine(sender)));
    for key in ["store/a", "store/b"] {
        let resource = ResourceId::new(key).unwrap();
        call(|reply| _ = dying.acquire(LockRequest { resource, ..open.clone() }, reply));
    }
    kill();
    survivor.find_orphaned();
    let wait_for = |count: usize| {
        let began = Instant::now();
        loop {
            let left = receive(&notifications).remove(&open.requester);
            if let Some(left) = left.filter(|it| it.len() == count) {
                return left;
            }
            assert!(began.elapsed() < PATIENCE, "it does not have {count} orphaned locks");
        }
    };
    let left = wait_for(2);
    survivor.release_orphaned(&open.requester, owner, Some(&left[..1]));
    assert_eq!(wait_for(1), left[1..]);
}
