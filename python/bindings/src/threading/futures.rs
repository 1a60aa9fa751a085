//! Completes Python futures with the results of the engine and its ports.
//!
//! Invariant: a result is converted on the thread of the future's event loop.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use unanimity::base::reply::{self, Lost, Reply};
use unanimity::base::sync::lock;
use unanimity::engine::EngineError;

use crate::errors::{self, Raise};
use crate::threading::bridge::{Make, Shared};
use crate::threading::runtime::{self, Engine};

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

/// Converts the result of a call that returns nothing.
#[expect(clippy::unnecessary_wraps, reason = "must match the signature of fallible converters")]
pub(crate) fn none<T>(py: Python<'_>, _: T) -> PyResult<Py<PyAny>> {
    Ok(py.None())
}

/// Makes a call and blocks until its result, with the GIL released.
pub(crate) fn wait_for<T: Send + 'static, E: Raise>(
    py: Python<'_>,
    call: impl FnOnce(Reply<Result<T, E>>) + Send,
) -> PyResult<T>
where
    Result<T, E>: Lost,
{
    errors::detached(py, || {
        let (reply, result) = reply::channel();
        call(reply);
        result.recv().unwrap_or_else(|_| Lost::lost())
    })
}

/// A result or the reply that is waiting for it, whichever came first.
enum Half<T: Lost> {
    Result(T),
    Reply(Reply<T>),
}

/// A result that had not arrived when its call returned.
pub(crate) struct Late<T: Lost>(Arc<Mutex<Option<Half<T>>>>);

/// Makes a call, and returns its result if that is available immediately and so needs no future.
pub(crate) fn try_now<T: Lost + Send + 'static>(call: impl FnOnce(Reply<T>)) -> Result<T, Late<T>> {
    let slot = Arc::new(Mutex::new(None));
    let receiver = Late(Arc::clone(&slot));
    call(Reply::new(move |result| receiver.meet(Half::Result(result))));
    let first = lock(&slot).take();
    if let Some(Half::Result(result)) = first { Ok(result) } else { Err(Late(slot)) }
}

impl<T: Lost> Late<T> {
    /// Sends the result to `reply` once it has arrived.
    pub(crate) fn forward_to(self, reply: Reply<T>) {
        self.meet(Half::Reply(reply));
    }

    fn meet(self, half: Half<T>) {
        let mut slot = lock(&self.0);
        match (slot.take(), half) {
            (Some(Half::Result(result)), Half::Reply(reply))
            | (Some(Half::Reply(reply)), Half::Result(result)) => {
                drop(slot);
                reply.send(result);
            }
            (_, half) => *slot = Some(half),
        }
    }
}

/// Closes a bus or a lock manager on a separate thread. Replies false if it was already closed.
pub(crate) fn close_once<E: 'static>(
    is_closed: &AtomicBool,
    reply: Reply<Result<bool, E>>,
    close: impl FnOnce() + Send + 'static,
) -> PyResult<()>
where
    Result<bool, E>: Lost,
{
    if is_closed.swap(true, Ordering::SeqCst) {
        reply.send(Ok(false));
        return Ok(());
    }
    runtime::spawn("unanimity-close", move || {
        close();
        reply.send(Ok(true));
    })
}

/// A service's engine, which is set once it has started, and the bridge to the service's loop.
#[derive(Clone)]
pub(crate) struct EngineHandle {
    pub(crate) bridge: Arc<Shared>,
    pub(crate) started: Arc<OnceLock<Arc<Engine>>>,
}

impl EngineHandle {
    /// Returns the engine. Raises if it has not started.
    pub(crate) fn get(&self, py: Python<'_>) -> PyResult<&Arc<Engine>> {
        self.started.get().ok_or_else(|| errors::not_started(py))
    }

    /// Calls the engine, and completes the future with the result, converted by `make`.
    pub(crate) fn ask<T: Send + 'static>(
        &self,
        py: Python<'_>,
        future: Py<PyAny>,
        make: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
        call: impl FnOnce(&Engine, Reply<Result<T, EngineError>>),
    ) -> PyResult<()> {
        // Get the engine before creating the reply, because dropping the reply would also complete
        // the future.
        let engine = self.get(py)?;
        call(engine, reply_to_future(&self.bridge, future, make));
        Ok(())
    }
}
