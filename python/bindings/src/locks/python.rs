//! Adapts a user's own lock manager. Only `acquire_lock` and `release_lock` are called.
//!
//! `protocol::lock_client` tracks what the interface cannot report: the locks held through it,
//! cancelled requests and known deadlocks. Invariants: every request gets exactly one reply. A lock
//! is released if it is granted after its request was cancelled, or together with one that was not
//! granted.

use std::sync::{Arc, Weak};
use std::time::Duration;

use pyo3::prelude::*;
use unanimity::base::clock;
use unanimity::base::reply::Reply;
use unanimity::locks::acquire_many::{AcquireMany, SingleLocks};
use unanimity::locks::client::{Driver, NO_WAIT, Wire};
use unanimity::locks::{
    Deadlock, Grant, LockError, LockId, LockListener, LockReply, LockRequest, RequesterId,
    ResourceId, WaitId,
};
use unanimity::protocol::lock_client::{Command, Timeouts, Validity, Verdict};

use super::interface;
use crate::callbacks::call::{Argument, CallReply, Method};
use crate::threading::bridge::Shared;

/// The timeout used for a request that has none.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 24 * 3600);
/// How long after a call's timeout its response is considered lost.
const GRACE: Duration = Duration::from_secs(2);
/// The timeout for a release.
const SHORT_WAIT: Duration = Duration::from_secs(30);

pub(crate) struct PythonLocks {
    inner: Arc<SharedLocks>,
    many: AcquireMany,
}

struct SharedLocks {
    acquire: Arc<Method>,
    release: Arc<Method>,
    own: Weak<SharedLocks>,
    driver: Driver<Self>,
}

impl PythonLocks {
    pub(crate) fn adapt(bridge: &Arc<Shared>, object: &Bound<'_, PyAny>) -> PyResult<Self> {
        let owner = "lock manager";
        let acquire = Method::of(bridge, object, owner, "acquire_lock")?;
        let release = Method::of(bridge, object, owner, "release_lock")?;
        let inner = Arc::new_cyclic(|own| SharedLocks {
            acquire,
            release,
            own: Weak::clone(own),
            driver: Driver::new(owner.to_owned(), Timeouts::Adapter, WaitId(1), ()),
        });
        inner.step(|state| state.client.renew_session(Validity::FOREVER));
        Ok(Self { inner, many: AcquireMany::default() })
    }
}

impl SharedLocks {
    fn finish(&self, id: WaitId, requester: &RequesterId, answer: Result<Grant, LockError>) {
        let verdict = self.step(|state| match answer {
            Ok(grant) => state.client.granted(self.now(), id, (grant, ()), self.now()),
            Err(error) => {
                if let LockError::Deadlock(deadlock) = &error {
                    state.client.record_deadlock((**deadlock).clone(), true);
                }
                state.client.fail(id, error);
                Verdict::Accepted
            }
        });
        // The request was cancelled in the meantime.
        if let Verdict::Unknown(grant) = verdict {
            self.release_unused(&grant.lock_id, requester);
        }
    }

    fn release_unused(&self, lock_id: &LockId, requester: &RequesterId) {
        let shown = lock_id.clone();
        let callback = Reply::new(move |answer: Result<bool, LockError>| {
            if let Err(error) = answer {
                tracing::warn!("could not release lock {shown}: {error}");
            }
        });
        self.release_one(lock_id, requester, callback);
    }
}

impl Wire for SharedLocks {
    type Granted = Grant;
    type Data = ();
    type State = ();

    fn driver(&self) -> &Driver<Self> {
        &self.driver
    }

    /// The interface can neither repeat nor cancel a request.
    fn send(&self, _: &ResourceId, command: Command) {
        if let Command::Release(lock_id, requester) = command {
            self.release_unused(&lock_id, &requester);
        }
    }
}

impl SingleLocks for SharedLocks {
    fn acquire_one(&self, request: LockRequest, reply: LockReply<Grant>) -> WaitId {
        // The interface has no leases.
        let request = LockRequest { lease: None, ..request };
        let begun = self.step(|state| state.client.begin(self.now(), request.clone(), reply));
        let Some(id) = begun else { return NO_WAIT };
        let (wait, started_at) = (request.timeout.unwrap_or(NO_TIMEOUT), clock::now());
        let (names, own, requester) =
            (request.clone(), self.own.clone(), request.requester.clone());
        // If the call is dropped, this reports a lost response.
        let finish = Reply::new(move |answer| {
            if let Some(inner) = own.upgrade() {
                inner.finish(id, &requester, answer);
            }
        });
        self.acquire.call(
            Argument::Made(Box::new(move |py| interface::acquire_arguments(py, &names, wait))),
            wait + GRACE,
            CallReply::Callback(Box::new(move |answer| {
                finish.send(match answer {
                    Ok(answer) => interface::grant_of(answer, &request, started_at, clock::now()),
                    Err(message) => Err(interface::unavailable(message)),
                });
            })),
        );
        id
    }

    fn release_one(&self, lock_id: &LockId, requester: &RequesterId, reply: LockReply<bool>) {
        self.state().client.forget(lock_id, requester);
        let names = (lock_id.to_string(), requester.to_string());
        self.release.call(
            Argument::Made(Box::new(move |py| Ok(names.into_pyobject(py)?.unbind()))),
            SHORT_WAIT + GRACE,
            CallReply::Callback(Box::new(move |answer| {
                let answer = answer.and_then(|answer| {
                    answer.is_truthy().map_err(|_| "release_lock() must return a bool".to_owned())
                });
                reply.send(answer.map_err(interface::unavailable));
            })),
        );
    }

    /// The call itself keeps running. If it acquires the lock, the lock is released.
    fn cancel_one(&self, wait: WaitId) {
        self.step(|state| state.client.fail(wait, LockError::Cancelled));
    }
}

impl PythonLocks {
    pub(super) fn listen(&self, listener: Arc<dyn LockListener>) {
        self.inner.driver.listen(listener);
    }

    pub(super) fn acquire(
        &self,
        requests: Vec<LockRequest>,
        reply: LockReply<Vec<Grant>>,
    ) -> WaitId {
        self.many.acquire(Arc::clone(&self.inner) as _, requests, reply)
    }

    pub(super) fn cancel(&self, wait: WaitId) {
        self.many.cancel(wait);
    }

    /// A failure is only logged.
    pub(super) fn release(&self, lock_id: &LockId, requester: &RequesterId) {
        self.inner.release_unused(lock_id, requester);
    }

    pub(super) fn deadlocks(&self) -> Vec<Deadlock> {
        self.inner.state().client.deadlocks()
    }

    /// The manager belongs to the user, so this only fails the pending requests.
    pub(super) fn close(&self) {
        self.inner.step(|state| state.client.close());
    }
}
