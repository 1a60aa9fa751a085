//! Acquires several locks for one requester, all or nothing, on top of a manager of single locks.
//!
//! [`AcquireMany`] acquires the locks sequentially, ordered by resource name and mode, so that two
//! such requests cannot deadlock. A remote manager first makes a parallel attempt: it requests all
//! locks concurrently, without waiting. If that fails, it releases whatever it acquired and only
//! then falls back to sequential acquisition.
//!
//! Invariants: each reply is sent exactly once. An error is sent only after the manager has
//! acknowledged the release of every acquired lock. The highest bit of a wait id distinguishes this
//! module's ids from the manager's.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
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

    /// See [`super::LockManager::release`].
    fn release_one(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>);

    /// See [`super::LockManager::cancel`].
    fn cancel_one(&self, wait: WaitId);

    /// Whether a lock that was granted is known to be lost.
    fn has_lost(&self, _lock_id: &LockId) -> bool {
        false
    }
}

/// Settings for the parallel attempt.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ParallelAttempt {
    /// Whether to keep trying until the timeout if the server is unavailable during the attempt.
    pub(super) waits_for_server: bool,
    /// How many requests skip the attempt after a failed one. Under contention, the attempt is
    /// mostly wasted work.
    pub(super) skips_after_failure: u32,
}

/// A manager's in-progress requests for multiple locks.
#[derive(Default)]
pub struct AcquireMany {
    last_id: AtomicU64,
    shared: Arc<SharedAcquisitions>,
}

#[derive(Default)]
struct SharedAcquisitions {
    /// `None` if the manager has already tried to acquire all the locks together.
    parallel: Option<ParallelAttempt>,
    skips_left: AtomicU32,
    pending: Mutex<HashMap<WaitId, Arc<Acquisition>>>,
}

impl AcquireMany {
    /// The wait id of a request that completed without waiting.
    pub const NO_WAIT: WaitId = WaitId(u64::MAX);

    /// Creates an instance that starts each request with a parallel attempt.
    pub(super) fn parallel(parallel: ParallelAttempt) -> Self {
        let shared =
            SharedAcquisitions { parallel: Some(parallel), ..SharedAcquisitions::default() };
        Self { last_id: AtomicU64::new(0), shared: Arc::new(shared) }
    }

    /// See [`super::LockManager::acquire_many`].
    pub fn acquire(
        &self,
        manager: Arc<dyn SingleLocks>,
        requests: Vec<LockRequest>,
        reply: LockReply<Vec<Grant>>,
    ) -> WaitId {
        let wait = WaitId(MANY | self.last_id.fetch_add(1, Ordering::Relaxed));
        let mut order: Vec<usize> = (0..requests.len()).collect();
        order.sort_by_key(|at| (&requests[*at].resource, requests[*at].mode));
        let is_sequential = requests.is_empty() || self.shared.skips_attempt();
        let state = AcquisitionState {
            grants: Vec::with_capacity(requests.len()),
            missing: requests.len(),
            is_sequential,
            is_cancelled: false,
            step: Step::Idle,
            failure: None,
            reply: Some(reply),
        };
        let (shared, started, state) = (self.shared.clone(), Instant::now(), Mutex::new(state));
        let acquisition =
            Arc::new(Acquisition { wait, manager, shared, started, requests, order, state });
        lock(&self.shared.pending).insert(wait, acquisition.clone());
        if is_sequential {
            acquisition.acquire_in_order();
        } else {
            acquisition.request_all();
        }
        wait
    }

    /// Cancels a request. Returns false if the wait id belongs to the underlying manager.
    pub fn cancel(&self, wait: WaitId) -> bool {
        let acquisition = lock(&self.shared.pending).get(&wait).cloned();
        if let Some(acquisition) = acquisition {
            acquisition.cancel();
        }
        wait.0 & MANY != 0
    }
}

impl SharedAcquisitions {
    fn skips_attempt(&self) -> bool {
        let less = |left: u32| left.checked_sub(1);
        self.parallel.is_none()
            || self.skips_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }
}

struct Acquisition {
    wait: WaitId,
    manager: Arc<dyn SingleLocks>,
    shared: Arc<SharedAcquisitions>,
    started: Instant,
    requests: Vec<LockRequest>,
    /// Indexes into `requests`, in the order of sequential acquisition.
    order: Vec<usize>,
    state: Mutex<AcquisitionState>,
}

struct AcquisitionState {
    /// The acquired locks, each with the index of its request.
    grants: Vec<(usize, Grant)>,
    /// The number of outstanding responses, to either the parallel attempt or the releases.
    missing: usize,
    /// Whether the locks are acquired sequentially.
    is_sequential: bool,
    /// Set if the request is cancelled during the parallel attempt, which is left to finish.
    is_cancelled: bool,
    step: Step,
    failure: Option<LockError>,
    reply: Option<LockReply<Vec<Grant>>>,
}

/// The state of the next lock in the sequence.
enum Step {
    /// Not requested yet.
    Idle,
    /// The call to the manager has not returned yet.
    Requesting,
    /// The manager responded before the call returned.
    Answered,
    /// The call has returned, and the response is pending.
    Waiting(WaitId),
}

impl Acquisition {
    fn request_all(self: &Arc<Self>) {
        for (at, request) in self.requests.iter().enumerate() {
            let request = LockRequest { timeout: Some(Duration::ZERO), ..request.clone() };
            let this = self.clone();
            let reply = Reply::new(move |answer| this.on_parallel_response(at, answer));
            self.manager.acquire_one(request, reply);
        }
    }

    fn on_parallel_response(self: &Arc<Self>, at: usize, answer: Result<Grant, LockError>) {
        let mut state = lock(&self.state);
        match answer {
            Ok(grant) => state.grants.push((at, grant)),
            // Prefer any other error to a timeout, which only means that the lock is held.
            Err(error) if matches!(state.failure, None | Some(LockError::Timeout { .. })) => {
                state.failure = Some(error);
            }
            Err(_) => {}
        }
        state.missing -= 1;
        if state.missing > 0 {
            return;
        }
        if state.failure.is_none() {
            return self.complete(state);
        }
        let skips = self.shared.parallel.map_or(0, |parallel| parallel.skips_after_failure);
        self.shared.skips_left.store(skips, Ordering::Relaxed);
        self.release(state);
    }

    /// Acquires the locks sequentially. This is a loop because a response may arrive before the
    /// call returns, and recursion would use one stack frame per lock.
    fn acquire_in_order(self: &Arc<Self>) {
        loop {
            let (at, request) = {
                let mut state = lock(&self.state);
                if state.failure.is_some() {
                    return self.release(state);
                }
                let Some(at) = self.order.get(state.grants.len()).copied() else {
                    return self.complete(state);
                };
                state.step = Step::Requesting;
                (at, self.with_time_left(&self.requests[at]))
            };
            let this = self.clone();
            let reply = Reply::new(move |answer| this.answered(at, answer));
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

    /// Returns the locks, unless an earlier one was lost during the wait for a later one.
    fn complete(self: &Arc<Self>, mut state: MutexGuard<'_, AcquisitionState>) {
        let mut ids = state.grants.iter().map(|(_, grant)| &grant.lock_id);
        let Some(lock_id) = ids.find(|id| self.manager.has_lost(id)).cloned() else {
            return self.finish(state);
        };
        let reason =
            "its lease or its session ended during the wait for the other locks".to_owned();
        state.failure = Some(LockError::Lost { lock_id, reason });
        self.release(state);
    }

    /// The timeout is measured from the start of the entire request.
    fn with_time_left(&self, request: &LockRequest) -> LockRequest {
        let left = |timeout: Duration| timeout.saturating_sub(self.started.elapsed());
        LockRequest { timeout: request.timeout.map(left), ..request.clone() }
    }

    fn answered(self: &Arc<Self>, at: usize, answer: Result<Grant, LockError>) {
        let mut state = lock(&self.state);
        match answer {
            Ok(grant) => state.grants.push((at, grant)),
            Err(error) => state.failure = Some(state.failure.take().unwrap_or(error)),
        }
        if matches!(state.step, Step::Requesting) {
            state.step = Step::Answered;
            return;
        }
        drop(state);
        self.acquire_in_order();
    }

    fn cancel(&self) {
        let mut state = lock(&self.state);
        if !state.is_sequential {
            state.is_cancelled = true;
            return;
        }
        if state.failure.is_some() || state.reply.is_none() {
            return;
        }
        state.failure = Some(LockError::Cancelled);
        if let Step::Waiting(wait) = state.step {
            drop(state);
            self.manager.cancel_one(wait);
        }
    }

    /// Releases all acquired locks in reverse order.
    fn release(self: &Arc<Self>, mut state: MutexGuard<'_, AcquisitionState>) {
        let grants = std::mem::take(&mut state.grants);
        state.missing = grants.len();
        if grants.is_empty() {
            return self.released(state);
        }
        drop(state);
        for (at, grant) in grants.iter().rev() {
            let this = self.clone();
            let reply = Reply::new(move |_| {
                let mut state = lock(&this.state);
                state.missing -= 1;
                if state.missing == 0 {
                    this.released(state);
                }
            });
            self.manager.release_one(&grant.lock_id, &self.requests[*at].requester, reply);
        }
    }

    /// Falls back to sequential acquisition after a failed parallel attempt, or reports the
    /// failure.
    fn released(self: &Arc<Self>, mut state: MutexGuard<'_, AcquisitionState>) {
        if state.is_cancelled {
            state.failure = Some(LockError::Cancelled);
        }
        let is_retried = match &state.failure {
            _ if state.is_sequential => false,
            Some(LockError::Timeout { .. }) => true,
            Some(LockError::Unavailable { .. }) => self.waits_for_server(),
            _ => false,
        };
        if !is_retried {
            return self.finish(state);
        }
        state.failure = None;
        state.is_sequential = true;
        drop(state);
        self.acquire_in_order();
    }

    fn waits_for_server(&self) -> bool {
        let has_time = |timeout: Duration| self.started.elapsed() < timeout;
        self.shared.parallel.is_some_and(|parallel| parallel.waits_for_server)
            && self.requests.iter().all(|request| request.timeout.is_none_or(has_time))
    }

    fn finish(&self, mut state: MutexGuard<'_, AcquisitionState>) {
        let reply = state.reply.take();
        let answer = match state.failure.take() {
            Some(error) => Err(error),
            None => {
                let mut grants = std::mem::take(&mut state.grants);
                grants.sort_by_key(|(at, _)| *at);
                Ok(grants.into_iter().map(|(_, grant)| grant).collect())
            }
        };
        drop(state);
        lock(&self.shared.pending).remove(&self.wait);
        if let Some(reply) = reply {
            reply.send(answer);
        }
    }
}
