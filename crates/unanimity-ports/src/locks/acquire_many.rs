//! Acquires several locks for one requester, all or nothing, on top of a manager of single locks.
//!
//! [`AcquireMany`] waits for locks only in the order of resource name and mode, so that two such
//! requests cannot deadlock. If the manager can send requests together, it first *attempts* the
//! remaining locks without waiting. After a conflict it keeps the locks before the blocked one,
//! releases the later ones, waits for the blocked one, and attempts the rest again.
//!
//! Invariants: each reply is sent exactly once. An error is sent only after the manager has
//! acknowledged the release of every acquired lock. The highest bit of a wait id distinguishes this
//! module's ids from the manager's.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use super::{Grant, LockError, LockId, LockReply, LockRequest, RequesterId, WaitId};
use crate::base::reply::Reply;
use crate::base::sync::lock;

const MANY: u64 = 1 << 63;

/// The manager methods that [`AcquireMany`] needs, implemented on the manager's shared state, which
/// outlives a call.
pub trait SingleLocks: Send + Sync + 'static {
    /// See [`super::LockManager::acquire`].
    fn acquire_one(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId;

    /// Like [`Self::acquire_one`], out of the lock order, so it must not wait for any reason.
    fn attempt_one(&self, request: LockRequest, reply: LockReply<Grant>) {
        self.acquire_one(request, reply);
    }

    /// See [`super::LockManager::release`].
    fn release_one(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>);

    /// See [`super::LockManager::cancel`].
    fn cancel_one(&self, wait: WaitId);

    /// Whether a lock that was granted is known to be lost.
    fn has_lost(&self, _lock_id: &LockId) -> bool {
        false
    }

    /// Called before a request for several locks gets an error.
    fn has_failed(&self, _requests: &[LockRequest]) {}

    /// How many of these requests, from the first, are worth attempting together.
    fn count_for_attempt(&self, _requests: &mut dyn Iterator<Item = &LockRequest>) -> usize {
        0
    }

    /// Sends the calls that `work` makes to the server as one request.
    fn together(&self, work: &mut dyn FnMut()) {
        work();
    }
}

/// A manager's in-progress requests for multiple locks.
#[derive(Default)]
pub struct AcquireMany {
    last_id: AtomicU64,
    pending: Arc<Pending>,
}

type Pending = Mutex<HashMap<WaitId, Arc<Acquisition>>>;

impl AcquireMany {
    /// The wait id of a request that completed without waiting.
    pub const NO_WAIT: WaitId = WaitId(u64::MAX);

    /// See [`super::LockManager::acquire_many`].
    pub fn acquire(
        &self,
        manager: Arc<dyn SingleLocks>,
        requests: Vec<LockRequest>,
        reply: LockReply<Vec<Grant>>,
    ) -> WaitId {
        let deferred = self.defer(manager, requests, reply);
        let wait = deferred.wait();
        deferred.resume(Vec::new());
        wait
    }

    /// Like [`Self::acquire`], but nothing is requested yet. Ids increase, and the timeout begins.
    pub fn defer(
        &self,
        manager: Arc<dyn SingleLocks>,
        requests: Vec<LockRequest>,
        reply: LockReply<Vec<Grant>>,
    ) -> Deferred {
        let wait = WaitId(MANY | self.last_id.fetch_add(1, Ordering::Relaxed));
        let order = lock_order(&requests);
        let state = AcquisitionState {
            grants: Vec::with_capacity(requests.len()),
            attempt: Vec::new(),
            missing: 0,
            is_blocked: false,
            step: Step::Idle,
            failure: None,
            reply: Some(reply),
        };
        let (pending, started, state) = (self.pending.clone(), Instant::now(), Mutex::new(state));
        let acquisition =
            Arc::new(Acquisition { wait, manager, pending, started, requests, order, state });
        lock(&self.pending).insert(wait, acquisition.clone());
        Deferred(acquisition)
    }

    /// Cancels a request. Returns false if the wait id belongs to the underlying manager.
    pub fn cancel(&self, wait: WaitId) -> bool {
        let acquisition = lock(&self.pending).get(&wait).cloned();
        if let Some(acquisition) = acquisition {
            acquisition.cancel();
        }
        wait.0 & MANY != 0
    }
}

/// A request that has not asked for its locks. It gets no reply until it is resumed, even if it is
/// cancelled.
#[must_use]
pub struct Deferred(Arc<Acquisition>);

impl Deferred {
    /// The id that cancels it.
    pub fn wait(&self) -> WaitId {
        self.0.wait
    }

    /// Its requests.
    pub fn requests(&self) -> &[LockRequest] {
        &self.0.requests
    }

    /// Continues with these locks, which are the first of the lock order.
    pub fn resume(self, grants: Vec<Grant>) {
        lock(&self.0.state).grants.extend(grants);
        self.0.advance();
    }
}

/// The indexes of the requests, in the order in which every manager waits for their locks.
pub fn lock_order(requests: &[LockRequest]) -> Vec<usize> {
    let mut order: Vec<usize> = (0..requests.len()).collect();
    order.sort_by_key(|at| (&requests[*at].resource, requests[*at].mode));
    order
}

/// Puts grants that are in lock order into the order of their requests.
pub fn in_request_order(order: &[usize], grants: Vec<Grant>) -> Vec<Grant> {
    if order.is_sorted() {
        return grants;
    }
    let mut numbered: Vec<(usize, Grant)> = order.iter().copied().zip(grants).collect();
    numbered.sort_by_key(|(at, _)| *at);
    numbered.into_iter().map(|(_, grant)| grant).collect()
}

struct Acquisition {
    wait: WaitId,
    manager: Arc<dyn SingleLocks>,
    pending: Arc<Pending>,
    started: Instant,
    requests: Vec<LockRequest>,
    /// See [`lock_order`].
    order: Vec<usize>,
    state: Mutex<AcquisitionState>,
}

struct AcquisitionState {
    /// The first locks of the order.
    grants: Vec<Grant>,
    /// The responses to the attempt that is in flight.
    attempt: Vec<Option<Result<Grant, LockError>>>,
    /// The number of outstanding responses, to either an attempt or releases.
    missing: usize,
    /// Whether an attempt has found that the next lock is not free.
    is_blocked: bool,
    step: Step,
    failure: Option<LockError>,
    reply: Option<LockReply<Vec<Grant>>>,
}

/// The state of the request that may wait.
enum Step {
    /// There is none.
    Idle,
    /// The call to the manager has not returned yet.
    Requesting,
    /// The manager responded before the call returned.
    Answered,
    /// The call has returned, and the response is pending.
    Waiting(WaitId),
}

impl Acquisition {
    /// Requests the next locks, or replies. This is a loop because a response may arrive before the
    /// call returns, and recursion would use one stack frame per lock.
    fn advance(self: &Arc<Self>) {
        loop {
            let mut state = lock(&self.state);
            state.step = Step::Idle;
            if state.failure.is_none() && state.grants.len() == self.order.len() {
                state.failure = self.first_loss(&state.grants);
                if state.failure.is_none() {
                    return self.finish(state);
                }
            }
            if state.failure.is_some() {
                let grants = std::mem::take(&mut state.grants);
                if grants.is_empty() {
                    return self.finish(state);
                }
                return self.release(state, grants);
            }
            let rest = &self.order[state.grants.len()..];
            if rest.len() > 1 && !std::mem::take(&mut state.is_blocked) {
                let mut requests = rest.iter().map(|at| &self.requests[*at]);
                let count = self.manager.count_for_attempt(&mut requests);
                if count > 1 {
                    return self.attempt(state, &rest[..count]);
                }
            }
            state.step = Step::Requesting;
            drop(state);
            let this = self.clone();
            let reply = Reply::new(move |answer| this.answered(answer));
            let request = self.with_time_left(&self.requests[rest[0]]);
            let wait = self.manager.acquire_one(request, reply);
            let mut state = lock(&self.state);
            if !matches!(state.step, Step::Answered) {
                state.step = Step::Waiting(wait);
                if state.failure.is_some() {
                    // The request was cancelled during the call.
                    drop(state);
                    self.manager.cancel_one(wait);
                }
                return;
            }
        }
    }

    fn attempt(self: &Arc<Self>, mut state: MutexGuard<'_, AcquisitionState>, wanted: &[usize]) {
        state.attempt = vec![None; wanted.len()];
        state.missing = wanted.len();
        drop(state);
        self.manager.together(&mut || {
            for (place, at) in wanted.iter().enumerate() {
                let request = self.requests[*at].clone();
                let request = LockRequest { timeout: Some(Duration::ZERO), ..request };
                let this = self.clone();
                let reply = Reply::new(move |answer| this.attempted(place, answer));
                self.manager.attempt_one(request, reply);
            }
        });
    }

    fn attempted(self: &Arc<Self>, place: usize, answer: Result<Grant, LockError>) {
        let mut state = lock(&self.state);
        state.attempt[place] = Some(answer);
        state.missing -= 1;
        if state.missing > 0 {
            return;
        }
        let mut out_of_order = Vec::new();
        for answer in std::mem::take(&mut state.attempt).into_iter().flatten() {
            match answer {
                Ok(grant) if state.is_blocked => out_of_order.push(grant),
                Ok(grant) => state.grants.push(grant),
                // This only means that the lock is held.
                Err(LockError::Timeout { .. }) => state.is_blocked = true,
                Err(error) => {
                    state.is_blocked = true;
                    state.failure.get_or_insert(error);
                }
            }
        }
        if out_of_order.is_empty() {
            drop(state);
            return self.advance();
        }
        self.release(state, out_of_order);
    }

    /// The error if an earlier lock was lost during the wait for a later one.
    fn first_loss(&self, grants: &[Grant]) -> Option<LockError> {
        let lost = grants.iter().find(|grant| self.manager.has_lost(&grant.lock_id))?;
        let reason =
            "its lease or its session ended during the wait for the other locks".to_owned();
        Some(LockError::Lost { lock_id: lost.lock_id.clone(), reason })
    }

    /// The timeout is measured from the start of the entire request.
    fn with_time_left(&self, request: &LockRequest) -> LockRequest {
        let left = |timeout: Duration| timeout.saturating_sub(self.started.elapsed());
        LockRequest { timeout: request.timeout.map(left), ..request.clone() }
    }

    fn answered(self: &Arc<Self>, answer: Result<Grant, LockError>) {
        let mut state = lock(&self.state);
        match answer {
            Ok(grant) => state.grants.push(grant),
            Err(error) => drop(state.failure.get_or_insert(error)),
        }
        if matches!(state.step, Step::Requesting) {
            state.step = Step::Answered;
            return;
        }
        drop(state);
        self.advance();
    }

    /// An attempt is left to finish, because it does not wait.
    fn cancel(&self) {
        let mut state = lock(&self.state);
        if state.failure.is_some() || state.reply.is_none() {
            return;
        }
        state.failure = Some(LockError::Cancelled);
        if let Step::Waiting(wait) = state.step {
            drop(state);
            self.manager.cancel_one(wait);
        }
    }

    /// Releases at least one lock, in reverse order, and then advances.
    fn release(self: &Arc<Self>, mut state: MutexGuard<'_, AcquisitionState>, grants: Vec<Grant>) {
        state.missing = grants.len();
        drop(state);
        self.manager.together(&mut || {
            for grant in grants.iter().rev() {
                let this = self.clone();
                let reply = Reply::new(move |_| {
                    let mut state = lock(&this.state);
                    state.missing -= 1;
                    if state.missing == 0 {
                        drop(state);
                        this.advance();
                    }
                });
                self.manager.release_one(&grant.lock_id, &self.requests[0].requester, reply);
            }
        });
    }

    fn finish(&self, mut state: MutexGuard<'_, AcquisitionState>) {
        let reply = state.reply.take();
        let answer = match state.failure.take() {
            Some(error) => Err(error),
            None => Ok(in_request_order(&self.order, std::mem::take(&mut state.grants))),
        };
        drop(state);
        lock(&self.pending).remove(&self.wait);
        if answer.is_err() {
            self.manager.has_failed(&self.requests);
        }
        if let Some(reply) = reply {
            reply.send(answer);
        }
    }
}
