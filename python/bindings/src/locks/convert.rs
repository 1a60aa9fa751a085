//! Converts lock requests, grants and errors.
//!
//! Invariants: the error for an invalid argument names it and the expected value. A timeout or
//! deadlock is returned as a result, and other errors are raised.

use std::time::Duration;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyList, PyString};
use unanimity::locks::{
    Deadlock, Grant, LockError, LockInfo, LockMode, LockRequest, Owner, RequesterId, ResourceId,
    WaitForGraph,
};
use unanimity::model::lock::blocker_ids;
use unanimity::model::time::Timestamp;

use super::Bounds;
use crate::errors::{self, Raise};
use crate::once::{OnceCell, intern};
use crate::values::convert::Class;
use crate::values::rows::{Rows, list_of};

static RESULT: Class = Class::new("unanimity._backends.locks", "LockAcquisitionResult");
static ACTIVE: Class = Class::new("unanimity._backends.locks", "ActiveLock");
static INFO: Class = Class::new("unanimity._backends.locks", "LockInfo");
static DEADLOCK: Class = Class::new("unanimity._backends.locks", "Deadlock");

/// The resource, lock type and requester, as passed by the caller.
pub(crate) type Names<'py> = (Bound<'py, PyAny>, Bound<'py, PyAny>, Bound<'py, PyAny>);

pub(crate) fn lock_request(
    bounds: &Bounds,
    (resource_id, mode, requester_id): &Names<'_>,
    timeout: &Bound<'_, PyAny>,
    (lease, owner): (Option<f64>, Option<&str>),
) -> PyResult<LockRequest> {
    let own_lease = lease.map(|seconds| self::lease(mode.py(), seconds)).transpose()?;
    Ok(LockRequest {
        resource: resource(resource_id)?,
        mode: self::mode(mode)?,
        requester: requester(requester_id)?,
        timeout: self::timeout(bounds, timeout)?,
        lease: own_lease.or(bounds.lease),
        working_since: None,
        is_protected: false,
        coordination: None,
        journal: None,
        owner: owner.and_then(Owner::parse),
    })
}

pub(crate) fn invalid(py: Python<'_>, message: &str) -> PyErr {
    errors::exception(py, "InvalidRequest", message, &[("code", "lock.invalid")])
}

/// Checks that an argument is a str.
pub(crate) fn text<'a>(object: &'a Bound<'_, PyAny>, what: &str) -> PyResult<&'a str> {
    let Ok(text) = object.cast::<PyString>() else {
        let kind = object.get_type().name()?;
        return Err(PyTypeError::new_err(format!("{what} must be a str, got {kind}")));
    };
    text.to_str().map_err(|_| {
        invalid(
            object.py(),
            &format!("{what} has lone surrogates, which cannot be encoded as UTF-8"),
        )
    })
}

pub(crate) fn resource(object: &Bound<'_, PyAny>) -> PyResult<ResourceId> {
    ResourceId::new(text(object, "resource_id")?)
        .map_err(|error| invalid(object.py(), &format!("invalid resource_id: {error}")))
}

pub(crate) fn requester(object: &Bound<'_, PyAny>) -> PyResult<RequesterId> {
    RequesterId::new(text(object, "requester_id")?)
        .map_err(|error| invalid(object.py(), &format!("invalid requester_id: {error}")))
}

/// The members of the public enum, in the order of `LockMode::ALL`.
fn members(py: Python<'_>) -> PyResult<&[Py<PyAny>]> {
    static MEMBERS: OnceCell<Vec<Py<PyAny>>> = OnceCell::new();
    static TYPE: Class = Class::new("unanimity._types", "LockType");
    let members = MEMBERS.get_or_try_init(py, || {
        let class = TYPE.get(py)?;
        let member = |mode: LockMode| class.call1((mode.as_str(),)).map(Bound::unbind);
        LockMode::ALL.into_iter().map(member).collect::<PyResult<Vec<_>>>()
    })?;
    Ok(members)
}

pub(super) fn mode(object: &Bound<'_, PyAny>) -> PyResult<LockMode> {
    let py = object.py();
    let known = members(py)?.iter().position(|member| member.is(object));
    if let Some(index) = known {
        return Ok(LockMode::ALL[index]);
    }
    // Also accept a member of another enum with the same value, or the value itself.
    let word = object.getattr(intern!(py, "value")).unwrap_or_else(|_| object.clone());
    let found = word.cast::<PyString>().ok().and_then(|word| LockMode::parse(word.to_str().ok()?));
    found.ok_or_else(|| {
        let shown = object.repr().map_or_else(|_| "?".into(), |shown| shown.to_string());
        let words: Vec<&str> = LockMode::ALL.map(LockMode::as_str).into();
        let message = format!("lock_type must be a LockType or one of {words:?}, got {shown}");
        if word.is_instance_of::<PyString>() {
            invalid(py, &message)
        } else {
            PyTypeError::new_err(message)
        }
    })
}

pub(crate) fn mode_member(py: Python<'_>, mode: LockMode) -> PyResult<Py<PyAny>> {
    let index = LockMode::ALL.iter().position(|known| *known == mode);
    Ok(members(py)?[index.expect("ALL has every mode")].clone_ref(py))
}

/// Converts a timeout, capped at the manager's maximum. None means no timeout.
fn timeout(bounds: &Bounds, object: &Bound<'_, PyAny>) -> PyResult<Option<Duration>> {
    if object.is_none() {
        return Ok(bounds.wait_max);
    }
    let py = object.py();
    let refuse = || {
        let shown = object.repr().map_or_else(|_| "?".into(), |shown| shown.to_string());
        format!(
            "timeout_seconds must be a non-negative number, or None to wait indefinitely, got \
             {shown}"
        )
    };
    if object.is_instance_of::<PyBool>() {
        return Err(PyTypeError::new_err(refuse()));
    }
    let seconds: f64 = object.extract().map_err(|_| PyTypeError::new_err(refuse()))?;
    if seconds.is_nan() || seconds < 0.0 {
        return Err(invalid(py, &refuse()));
    }
    // A value too large for a `Duration` means no timeout.
    let requested = Duration::try_from_secs_f64(seconds).ok();
    Ok(match (requested, bounds.wait_max) {
        (Some(requested), Some(most)) => Some(requested.min(most)),
        (requested, most) => requested.or(most),
    })
}

pub(crate) fn lease(py: Python<'_>, seconds: f64) -> PyResult<Duration> {
    let lease = Duration::try_from_secs_f64(seconds).ok().filter(|lease| !lease.is_zero());
    lease.ok_or_else(|| {
        invalid(py, &format!("lease_seconds must be a number greater than 0, got {seconds}"))
    })
}

/// The position of each request in the canonical order.
pub(crate) fn order(requests: &[LockRequest]) -> Vec<usize> {
    let mut sorted: Vec<usize> = (0..requests.len()).collect();
    sorted.sort_by(|a, b| {
        let key = |index: &usize| (&requests[*index].resource, requests[*index].mode);
        key(a).cmp(&key(b))
    });
    let mut positions = vec![0; requests.len()];
    for (position, index) in sorted.into_iter().enumerate() {
        positions[index] = position;
    }
    positions
}

/// Converts a timestamp to a timezone-aware datetime.
fn to_datetime(py: Python<'_>, at: Timestamp) -> PyResult<Bound<'_, PyAny>> {
    static MAKE: OnceCell<(Py<PyAny>, Py<PyAny>)> = OnceCell::new();
    let (make, utc) = MAKE.get_or_try_init(py, || {
        let module = py.import("datetime")?;
        let utc = module.getattr("timezone")?.getattr("utc")?.unbind();
        Ok((module.getattr("datetime")?.getattr("fromtimestamp")?.unbind(), utc))
    })?;
    // An `f64` represents microseconds exactly for another two centuries.
    #[expect(clippy::cast_precision_loss, reason = "exact below 2^53 microseconds")]
    let seconds = at.0 as f64 / 1e6;
    make.bind(py).call1((seconds, utc))
}

pub(crate) fn granted(py: Python<'_>, grant: &Grant) -> PyResult<Py<PyAny>> {
    let made = RESULT.get(py)?.call1((
        true,
        grant.lock_id.as_str(),
        to_datetime(py, grant.acquired_at)?,
        py.None(),
        grant.fencing_token,
    ))?;
    Ok(made.unbind())
}

/// Returns a result for a timeout or deadlock, and raises any other error.
pub(crate) fn refused(py: Python<'_>, error: &LockError) -> PyResult<Py<PyAny>> {
    let cycle = match error {
        LockError::Timeout { .. } => None,
        LockError::Deadlock(deadlock) => Some(names(&deadlock.cycle)),
        _ => return Err(error.raised(py)),
    };
    let none = py.None();
    let made = RESULT.get(py)?.call1((false, &none, &none, error.to_string(), &none, cycle))?;
    note_wait(&made, error)?;
    Ok(made.unbind())
}

/// Adds the facts of a timeout to a result or an exception, for `_backends/locks/waits.py`.
pub(crate) fn note_wait(made: &Bound<'_, PyAny>, error: &LockError) -> PyResult<()> {
    let LockError::Timeout { resource, mode, waited_ms, blockers } = error else { return Ok(()) };
    let wait = (resource.as_str(), mode.to_string(), *waited_ms, blocker_ids(blockers));
    made.setattr(intern!(made.py(), "_lock_wait"), wait)
}

/// An `ActiveLock`, or None.
pub(crate) fn active_if_held(
    py: Python<'_>,
    held: Option<(Grant, RequesterId)>,
) -> PyResult<Py<PyAny>> {
    held.map_or_else(|| Ok(py.None()), |(grant, requester)| active(py, &grant, &requester))
}

pub(crate) fn active(
    py: Python<'_>,
    grant: &Grant,
    requester: &RequesterId,
) -> PyResult<Py<PyAny>> {
    let made = ACTIVE.get(py)?.call1((
        grant.lock_id.as_str(),
        grant.resource.as_str(),
        mode_member(py, grant.mode)?,
        requester.as_str(),
        to_datetime(py, grant.acquired_at)?,
        grant.fencing_token,
        grant.zk_path.as_deref(),
    ))?;
    Ok(made.unbind())
}

pub(crate) fn active_many(
    py: Python<'_>,
    grants: &[Grant],
    order: &[usize],
    requester: &RequesterId,
) -> PyResult<Py<PyAny>> {
    let mut sorted: Vec<&Grant> = grants.iter().collect();
    sorted.sort_by(|a, b| (&a.resource, a.mode).cmp(&(&b.resource, b.mode)));
    let list = PyList::empty(py);
    for position in order {
        let grant = sorted.get(*position).ok_or_else(|| {
            errors::exception(
                py,
                "InternalError",
                "one of the requested locks was not granted",
                &[],
            )
        })?;
        list.append(active(py, grant, requester)?)?;
    }
    Ok(list.into_any().unbind())
}

/// Converts a lock error to an exception.
impl Raise for LockError {
    fn raised(&self, py: Python<'_>) -> PyErr {
        let message = self.to_string();
        match self {
            LockError::Timeout { .. } => {
                let raised = errors::exception(py, "LockTimeout", &message, &[]);
                let told = note_wait(raised.value(py).as_any(), self);
                told.map_or_else(|error| error, |()| raised)
            }
            LockError::Deadlock(deadlock) => {
                let raised = errors::exception(py, "DeadlockDetected", &message, &[]);
                let told = raised.value(py).setattr("deadlock_cycle", names(&deadlock.cycle));
                told.map_or_else(|error| error, |()| raised)
            }
            LockError::Lost { lock_id, .. } => {
                let raised = errors::exception(py, "LockLost", &message, &[]);
                let told = raised.value(py).setattr("lock_id", lock_id.as_str());
                told.map_or_else(|error| error, |()| raised)
            }
            LockError::Invalid { .. } => invalid(py, &message),
            _ => {
                let code = match self {
                    LockError::Closed => "lock.closed",
                    LockError::Cancelled => "lock.cancelled",
                    LockError::Unavailable { .. } => "lock.unavailable",
                    _ => "lock.failed",
                };
                errors::exception(py, "LockError", &message, &[("code", code)])
            }
        }
    }
}

fn names(cycle: &[RequesterId]) -> Vec<&str> {
    cycle.iter().map(RequesterId::as_str).collect()
}

fn info(py: Python<'_>, info: &LockInfo) -> PyResult<Py<PyAny>> {
    let made = INFO.get(py)?.call1((
        info.resource.as_str(),
        mode_member(py, info.mode)?,
        info.requester.as_str(),
        info.state(),
        info.lock_id.as_ref().map(unanimity::locks::LockId::as_str),
        info.position,
        to_datetime(py, info.since)?,
        info.expires_at.map(|at| to_datetime(py, at)).transpose()?,
        info.fencing_token,
    ))?;
    Ok(made.unbind())
}

pub(crate) fn infos(py: Python<'_>, infos: &[LockInfo]) -> PyResult<Py<PyAny>> {
    list_of(py, infos, info)
}

pub(super) fn info_rows(py: Python<'_>, infos: Vec<LockInfo>) -> PyResult<Py<PyAny>> {
    Rows::of(py, infos, info)
}

pub(crate) fn graph(py: Python<'_>, graph: WaitForGraph) -> PyResult<Py<PyAny>> {
    Rows::of(py, graph.into_iter().collect(), |py, (waiter, blockers)| {
        Ok((waiter.as_str(), names(blockers)).into_pyobject(py)?.into_any().unbind())
    })
}

pub(crate) fn deadlocks(py: Python<'_>, deadlocks: &[Deadlock]) -> PyResult<Py<PyAny>> {
    list_of(py, deadlocks, |py, Deadlock { victim, cycle, resource, detected_at }| {
        let row =
            (victim.as_str(), names(cycle), resource.as_str(), to_datetime(py, *detected_at)?);
        DEADLOCK.get(py)?.call1(row).map(Bound::unbind)
    })
}
