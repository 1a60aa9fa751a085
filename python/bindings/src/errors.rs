//! Maps the engine's errors and panics to the exceptions in `unanimity._exceptions`.
//!
//! Invariant: the result is always an ordinary `Exception`.

use std::any::Any;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};

use pyo3::exceptions::{PyKeyboardInterrupt, PySystemExit};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyModule};
use unanimity::engine::EngineError;
use unanimity::events::EventBusError;
use unanimity::journal::JournalError;
use unanimity::participants::ParticipantError;

use crate::once::OnceCell;

fn module(py: Python<'_>) -> PyResult<&Bound<'_, PyModule>> {
    static MODULE: OnceCell<Py<PyModule>> = OnceCell::new();
    let module =
        MODULE.get_or_try_init(py, || py.import("unanimity._exceptions").map(Bound::unbind))?;
    Ok(module.bind(py))
}

/// An error that has a Python exception.
pub(crate) trait Raise: Send + 'static {
    fn raised(&self, py: Python<'_>) -> PyErr;
}

/// Runs blocking work with the GIL released, and converts its error.
pub(crate) fn detached<T: Send, E: Raise>(
    py: Python<'_>,
    work: impl FnOnce() -> Result<T, E> + Send,
) -> PyResult<T> {
    py.detach(work).map_err(|error| error.raised(py))
}

/// Creates an exception of the named class, which has a stable code.
pub(crate) fn exception(
    py: Python<'_>,
    class: &str,
    message: &str,
    details: &[(&str, &str)],
) -> PyErr {
    let made = module(py).and_then(|module| {
        let keywords = PyDict::new(py);
        for (key, value) in details {
            keywords.set_item(key, value)?;
        }
        module.getattr(class)?.call((message,), Some(&keywords))
    });
    match made {
        Ok(error) => PyErr::from_value(error),
        Err(error) => error,
    }
}

/// Creates an `InvalidRequest`.
pub(crate) fn invalid(py: Python<'_>, message: impl Display) -> PyErr {
    exception(py, "InvalidRequest", &message.to_string(), &[])
}

/// Creates a `ConfigError`.
pub(crate) fn config(py: Python<'_>, message: impl Display) -> PyErr {
    exception(py, "ConfigError", &message.to_string(), &[])
}

/// Runs `work`, converting a panic into an `InternalError`. A panic is a bug in this package, and
/// `logging` has already logged it.
pub(crate) fn guarded<T>(py: Python<'_>, work: impl FnOnce() -> PyResult<T>) -> PyResult<T> {
    // All state that `work` mutates is behind locks that ignore poisoning.
    catch_panic(work).unwrap_or_else(|message| Err(EngineError::Internal { message }.raised(py)))
}

/// Runs `work` without Python. If it panics, returns the panic message.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| panic_message(panic.as_ref()).to_owned())
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let words = panic.downcast_ref::<String>().map(String::as_str);
    words.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panic without a message")
}

/// Whether this is an exit exception: Ctrl-C or `sys.exit()`.
pub(crate) fn is_exit(py: Python<'_>, error: &PyErr) -> bool {
    error.is_instance_of::<PyKeyboardInterrupt>(py) || error.is_instance_of::<PySystemExit>(py)
}

impl Raise for EngineError {
    fn raised(&self, py: Python<'_>) -> PyErr {
        let message = self.to_string();
        match self {
            EngineError::Closed => exception(py, "ServiceClosed", &message, &[]),
            EngineError::Journal(error) => error.raised(py),
            EngineError::Store { store, .. } => {
                exception(py, "StoreError", &message, &[("store", store)])
            }
            EngineError::NotFound { id } => {
                let details = [("code", "request.not_found"), ("coordination_id", id.as_str())];
                exception(py, "InvalidRequest", &message, &details)
            }
            EngineError::CannotResolve { id, .. } | EngineError::CannotAbort { id, .. } => {
                let details =
                    [("code", "request.cannot_resolve"), ("coordination_id", id.as_str())];
                exception(py, "InvalidRequest", &message, &details)
            }
            EngineError::CannotProject { store, .. } => {
                let details = [("code", "request.cannot_project"), ("store", store.as_str())];
                exception(py, "InvalidRequest", &message, &details)
            }
            EngineError::Cluster(_) => {
                exception(py, "NoQuorum", &message, &[("code", "consensus.no_quorum")])
            }
            EngineError::CannotRedrive { .. } => {
                let details = [("code", "request.cannot_redrive")];
                exception(py, "InvalidRequest", &message, &details)
            }
            _ => exception(py, "InternalError", &message, &[]),
        }
    }
}

impl Raise for JournalError {
    fn raised(&self, py: Python<'_>) -> PyErr {
        let code = match self {
            JournalError::Open { .. } => "journal.open",
            JournalError::Foreign { .. } => "journal.foreign",
            JournalError::Damaged { .. } => "journal.damaged",
            JournalError::NewerSchema { .. } => "journal.newer_schema",
            JournalError::OlderProcess { .. } => "journal.older_process",
            JournalError::Moved { .. } => "journal.moved",
            JournalError::Closed => "journal.closed",
            _ => "journal.unavailable",
        };
        exception(py, "JournalError", &self.to_string(), &[("code", code)])
    }
}

impl Raise for EventBusError {
    fn raised(&self, py: Python<'_>) -> PyErr {
        let code = match self {
            EventBusError::Refused { .. } => "events.refused",
            EventBusError::Closed => "events.closed",
            _ => "events.unavailable",
        };
        exception(py, "EventBusError", &self.to_string(), &[("code", code)])
    }
}

pub(crate) fn of_store(py: Python<'_>, store: &str, error: &ParticipantError) -> PyErr {
    if !error.is_away {
        return exception(py, "StoreError", &error.message, &[("store", store)]);
    }
    let details = [("store", store), ("code", "store.unknown")];
    let made = exception(py, "StoreError", &error.message, &details);
    // This fails only if the exception could not be created, in which case `made` explains why.
    let _ = made.value(py).setattr("retryable", true);
    made
}

/// The error for a server whose driver is not part of this build.
#[cfg(not(feature = "wheel"))]
pub(crate) fn not_built(py: Python<'_>, server: &str) -> PyErr {
    let message = unanimity::not_built(server);
    exception(py, "ConfigError", &message, &[])
}

/// The error for a call that needs a running engine.
pub(crate) fn not_started(py: Python<'_>) -> PyErr {
    let message = "the service is not started; use it in `async with`, or await its start()";
    exception(py, "ServiceClosed", message, &[])
}
