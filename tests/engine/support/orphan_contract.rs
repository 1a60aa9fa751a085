//! Duty 7 of a lock manager: an open coordination keeps its lock after its process has died, even
//! if its request is repeated. The unit tests of the cluster and of the host share this file.

use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use unanimity::base::reply::Reply;
use unanimity::locks::{
    LockError, LockManager, LockMode, LockReply, LockRequest, RequesterId, ResourceId,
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

pub(crate) fn call<T: Send + 'static>(call: impl FnOnce(LockReply<T>)) -> T {
    begin(call).recv_timeout(PATIENCE).unwrap().unwrap()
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
