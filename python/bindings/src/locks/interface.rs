//! Builds the arguments for a user's lock manager, and validates its results.
//!
//! Invariant: only a successful result with a valid lock id counts as a lock. The error message
//! names the method and the value.

use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::PyTuple;
use unanimity::locks::{Deadlock, Grant, LockError, LockId, LockRequest, RequesterId};
use unanimity::model::time::Timestamp;

use super::convert;
use crate::callbacks::answers::text_of;

/// Builds `(resource_id, lock_type, requester_id, timeout_seconds)`. The timeout is rounded up to
/// an integer, as the interface requires.
pub(super) fn acquire_arguments(
    py: Python<'_>,
    request: &LockRequest,
    wait: Duration,
) -> PyResult<Py<PyTuple>> {
    let seconds = wait.as_secs() + u64::from(wait.subsec_nanos() > 0);
    let mode = convert::mode_member(py, request.mode)?;
    let arguments = (request.resource.as_str(), mode, request.requester.as_str(), seconds);
    Ok(arguments.into_pyobject(py)?.unbind())
}

pub(super) fn unavailable(message: String) -> LockError {
    LockError::Unavailable { server: "lock manager".to_owned(), message }
}

fn unexpected(answer: &Bound<'_, PyAny>, method: &str, expected: &str) -> String {
    let shown = answer.repr().map_or_else(|_| "?".into(), |shown| shown.to_string());
    let shown: String = shown.chars().take(200).collect();
    format!("{method}() returned {shown}; {expected}")
}

pub(super) fn grant_of(
    answer: &Bound<'_, PyAny>,
    request: &LockRequest,
    started_at: Timestamp,
    now: Timestamp,
) -> Result<Grant, LockError> {
    let expected = "return a LockAcquisitionResult";
    let acquired = answer.getattr("acquired").and_then(|acquired| acquired.is_truthy());
    let acquired =
        acquired.map_err(|_| unavailable(unexpected(answer, "acquire_lock", expected)))?;
    if !acquired {
        return Err(refusal_of(answer, request, started_at, now));
    }
    let lock_id = text_of(answer, "lock_id").filter(|id| !id.is_empty());
    let lock_id = lock_id.ok_or_else(|| {
        unavailable(unexpected(answer, "acquire_lock", "a successful result must have a lock_id"))
    })?;
    let token = answer.getattr("fencing_token").and_then(|token| token.extract::<u64>());
    Ok(Grant {
        lock_id: LockId::from_text(&lock_id),
        resource: request.resource.clone(),
        mode: request.mode,
        acquired_at: now,
        fencing_token: token.unwrap_or(0),
        zk_path: None,
    })
}

fn refusal_of(
    answer: &Bound<'_, PyAny>,
    request: &LockRequest,
    started_at: Timestamp,
    now: Timestamp,
) -> LockError {
    let cycle = answer.getattr("deadlock_cycle").and_then(|cycle| cycle.extract::<Vec<String>>());
    let cycle: Vec<RequesterId> =
        cycle.unwrap_or_default().iter().filter_map(|name| RequesterId::new(name).ok()).collect();
    if !cycle.is_empty() {
        return LockError::Deadlock(Box::new(Deadlock {
            victim: request.requester.clone(),
            cycle,
            resource: request.resource.clone(),
            detected_at: now,
        }));
    }
    let waited = now.since(started_at);
    // The interface reports all failures the same way, so use the elapsed time to recognize a
    // timeout.
    let failing_change = text_of(answer, "_failing_change");
    if failing_change.is_some() || request.timeout.is_some_and(|timeout| waited >= timeout) {
        return LockError::Timeout {
            resource: request.resource.clone(),
            mode: request.mode,
            waited_ms: u64::try_from(waited.as_millis()).unwrap_or(u64::MAX),
            blockers: failing_change.unwrap_or_else(|| "other requesters".to_owned()),
        };
    }
    unavailable(
        text_of(answer, "error_message").unwrap_or_else(|| "the lock was not granted".to_owned()),
    )
}
