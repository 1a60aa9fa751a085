//! Completes Python futures with the results of the engine and its ports.
//!
//! Invariant: a result is converted on the thread of the future's event loop.

use std::sync::Arc;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use unanimity::base::reply::{Lost, Reply};
use unanimity::engine::EngineError;
use unanimity::events::EventBusError;

use crate::bridge::{Make, Shared};
use crate::errors;

/// An error that has a Python exception.
pub(crate) trait Raise: Send + 'static {
    fn raised(self, py: Python<'_>) -> PyErr;
}

impl Raise for EngineError {
    fn raised(self, py: Python<'_>) -> PyErr {
        errors::of_engine(py, &self)
    }
}

impl Raise for EventBusError {
    fn raised(self, py: Python<'_>) -> PyErr {
        errors::of_event_bus(py, &self)
    }
}

/// Defers the conversion of a result by `make`, or of an error.
pub(crate) fn made<T: Send + 'static, E: Raise>(
    result: Result<T, E>,
    make: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
) -> Make {
    Box::new(move |py| make(py, result.map_err(|error| error.raised(py))?))
}

/// Returns a reply that completes a future with the result, converted by `make`.
pub(crate) fn reply_to_future<T: Send + 'static, E: Raise>(
    bridge: &Arc<Shared>,
    future: Py<PyAny>,
    make: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
) -> Reply<Result<T, E>>
where
    Result<T, E>: Lost,
{
    let bridge = Arc::clone(bridge);
    Reply::new(move |result| bridge.complete(future, made(result, make)))
}

/// Converts a result that has a Python counterpart, such as a number.
pub(crate) fn plain<T: for<'py> IntoPyObject<'py>>(
    py: Python<'_>,
    value: T,
) -> PyResult<Py<PyAny>> {
    value.into_py_any(py)
}
