//! Tracks a lock request until the caller has received its result.
//!
//! Invariants: a lock that is granted after its caller was cancelled, or after its loop was closed,
//! is released. A result that is available immediately needs no future. Cancelling the await
//! cancels the request in the manager.

use std::sync::{Arc, Mutex};

use pyo3::prelude::*;
use unanimity::base::reply::Reply;
use unanimity::base::sync::lock;
use unanimity::locks::{Grant, LockError, LockManager, RequesterId, WaitId};

use super::convert;
use crate::errors::Raise;
use crate::threading::bridge::Shared;

/// The kind of Python object that the caller receives for a grant.
pub(crate) enum Shape {
    /// A `LockAcquisitionResult`, even for a timeout or a deadlock.
    Result,
    /// An `ActiveLock`. Failures are raised.
    Active,
    /// A list of `ActiveLock`. The numbers are the positions of the requests in canonical order.
    /// Failures are raised.
    Many(Vec<usize>),
}

impl Shape {
    /// Converts a single grant.
    pub(crate) fn one(
        &self,
        py: Python<'_>,
        grant: &Grant,
        requester: &RequesterId,
    ) -> PyResult<Py<PyAny>> {
        match self {
            Self::Result => convert::granted(py, grant),
            _ => convert::active(py, grant, requester),
        }
    }
}

pub(crate) enum Granted {
    One(Grant),
    Many(Vec<Grant>),
}

impl Granted {
    fn grants(&self) -> &[Grant] {
        match self {
            Self::One(grant) => std::slice::from_ref(grant),
            Self::Many(grants) => grants,
        }
    }
}

type Answer = Result<Granted, LockError>;

enum WaitState {
    /// There is no result yet, and the caller has not started waiting.
    Pending,
    /// The caller is waiting.
    Waited { bridge: Arc<Shared>, future: Py<PyAny>, id: WaitId },
    /// The result has arrived, but has not been delivered.
    Answered(Answer),
    /// The result has been delivered, but the caller may still be cancelled before it resumes.
    Delivered(Option<Granted>),
    /// The caller has stopped waiting. The withdrawal is kept until the result arrives.
    Cancelled(Option<Arc<Withdrawal>>),
}

/// Completes a future when it is dropped, which is when nothing is left of a cancelled request.
struct Withdrawal(Arc<Shared>, Option<Py<PyAny>>);

impl Drop for Withdrawal {
    fn drop(&mut self) {
        if let Some(future) = self.1.take() {
            self.0.complete(future, Box::new(|py| Ok(py.None())));
        }
    }
}

pub(crate) struct Wait {
    manager: Arc<dyn LockManager>,
    requester: RequesterId,
    shape: Shape,
    state: Mutex<WaitState>,
}

impl Wait {
    pub(crate) fn new(
        manager: &Arc<dyn LockManager>,
        requester: RequesterId,
        shape: Shape,
    ) -> Arc<Self> {
        let manager = Arc::clone(manager);
        Arc::new(Self { manager, requester, shape, state: Mutex::new(WaitState::Pending) })
    }

    pub(crate) fn reply_one(self: &Arc<Self>) -> Reply<Result<Grant, LockError>> {
        let wait = Arc::clone(self);
        Reply::new(move |answer: Result<Grant, LockError>| wait.receive(answer.map(Granted::One)))
    }

    pub(crate) fn reply_many(self: &Arc<Self>) -> Reply<Result<Vec<Grant>, LockError>> {
        let wait = Arc::clone(self);
        Reply::new(move |answer: Result<Vec<Grant>, LockError>| {
            wait.receive(answer.map(Granted::Many));
        })
    }

    /// Receives the manager's result, on any thread.
    fn receive(self: Arc<Self>, answer: Answer) {
        let mut state = lock(&self.state);
        match std::mem::replace(&mut *state, WaitState::Cancelled(None)) {
            WaitState::Cancelled(withdrawal) => {
                drop(state);
                self.release_grants(answer.ok(), withdrawal.as_ref());
            }
            WaitState::Waited { bridge, future, .. } => {
                *state = WaitState::Answered(answer);
                drop(state);
                let wait = Arc::clone(&self);
                bridge.complete(future, Box::new(move |py| wait.deliver(py)));
            }
            // No other state is possible, because a reply is sent only once.
            _ => *state = WaitState::Answered(answer),
        }
    }

    /// Takes the result, if it has already arrived.
    pub(crate) fn take_now(&self) -> Option<Answer> {
        let mut state = lock(&self.state);
        if matches!(*state, WaitState::Pending) {
            return None;
        }
        match std::mem::replace(&mut *state, WaitState::Delivered(None)) {
            WaitState::Answered(answer) => Some(answer),
            _ => None,
        }
    }

    /// Arranges for the result to complete `future`.
    pub(crate) fn wait_in(self: &Arc<Self>, bridge: &Arc<Shared>, future: Py<PyAny>, id: WaitId) {
        let mut state = lock(&self.state);
        if matches!(*state, WaitState::Pending) {
            *state = WaitState::Waited { bridge: Arc::clone(bridge), future, id };
            return;
        }
        drop(state);
        let wait = Arc::clone(self);
        bridge.complete(future, Box::new(move |py| wait.deliver(py)));
    }

    /// Converts the result for the caller, on the loop's thread.
    fn deliver(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut state = lock(&self.state);
        let answer = match std::mem::replace(&mut *state, WaitState::Delivered(None)) {
            WaitState::Answered(answer) => answer,
            other => {
                *state = other;
                // The future was cancelled.
                return Ok(py.None());
            }
        };
        drop(state);
        let made = self.make(py, &answer);
        match (made, answer) {
            (Ok(made), answer) => {
                *lock(&self.state) = WaitState::Delivered(answer.ok());
                Ok(made)
            }
            (Err(error), answer) => {
                self.release_grants(answer.ok(), None);
                Err(error)
            }
        }
    }

    /// Converts a result that was available immediately.
    pub(crate) fn made(&self, py: Python<'_>, answer: Answer) -> PyResult<Py<PyAny>> {
        self.make(py, &answer).inspect_err(|_| self.release_grants(answer.ok(), None))
    }

    fn make(&self, py: Python<'_>, answer: &Answer) -> PyResult<Py<PyAny>> {
        match (answer, &self.shape) {
            (Err(error), Shape::Result) => convert::refused(py, error),
            (Err(error), _) => Err(error.raised(py)),
            (Ok(Granted::Many(grants)), Shape::Many(order)) => {
                convert::active_many(py, grants, order, &self.requester)
            }
            (Ok(granted), shape) => shape.one(py, &granted.grants()[0], &self.requester),
        }
    }

    /// Called when the caller stops waiting. If `was_delivered` is set, a result that was already
    /// delivered is kept.
    fn give_up(&self, was_delivered: bool, withdrawal: Option<&Arc<Withdrawal>>) {
        let mut state = lock(&self.state);
        if was_delivered && matches!(*state, WaitState::Delivered(_) | WaitState::Cancelled(_)) {
            return;
        }
        match std::mem::replace(&mut *state, WaitState::Cancelled(None)) {
            WaitState::Waited { id, .. } => {
                *state = WaitState::Cancelled(withdrawal.cloned());
                drop(state);
                self.manager.cancel(id);
            }
            WaitState::Answered(Ok(granted)) | WaitState::Delivered(Some(granted)) => {
                drop(state);
                self.release_grants(Some(granted), withdrawal);
            }
            _ => {}
        }
    }

    fn release_grants(&self, granted: Option<Granted>, withdrawal: Option<&Arc<Withdrawal>>) {
        for grant in granted.iter().flat_map(Granted::grants) {
            let (lock_id, withdrawal) = (grant.lock_id.clone(), withdrawal.cloned());
            let callback = Reply::new(move |answer: Result<bool, LockError>| {
                drop(withdrawal);
                if let Err(error) = answer {
                    tracing::warn!(
                        "could not release lock {lock_id}, which was granted too late: {error}"
                    );
                }
            });
            self.manager.release(&grant.lock_id, &self.requester, callback);
        }
    }
}

/// A pending request. The caller awaits `future`, and calls `give_up` if it is cancelled.
#[pyclass(frozen)]
pub(crate) struct LockWait {
    pub(super) wait: Arc<Wait>,
    pub(super) bridge: Arc<Shared>,
    #[pyo3(get)]
    pub(super) future: Py<PyAny>,
}

#[pymethods]
impl LockWait {
    /// Cancels the request, or releases its locks, and then completes `done`. Returns whether the
    /// manager has yet to confirm that.
    fn give_up(&self, done: Py<PyAny>) -> bool {
        let withdrawal = Arc::new(Withdrawal(Arc::clone(&self.bridge), Some(done)));
        self.wait.give_up(false, Some(&withdrawal));
        Arc::into_inner(withdrawal).is_none()
    }
}

impl Drop for LockWait {
    fn drop(&mut self) {
        // A coroutine that was destroyed with its loop never calls `give_up`.
        self.wait.give_up(true, None);
    }
}
