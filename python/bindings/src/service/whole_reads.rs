//! Lets Python check whether the data that a program read from its stores is consistent.
//!
//! A file journal responds immediately, and a task switch would take longer than that. So the
//! result is returned directly if it is ready when the call returns, and otherwise completes the
//! future.

use std::sync::Arc;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use unanimity::base::reply::Reply;
use unanimity::engine::EngineError;
use unanimity::engine::stores::whole_reads::WholeRead as EngineRead;
use unanimity::model::ids::StoreName;
use unanimity::protocol::whole_reads::{Conflict, ReadSet};

use crate::errors::Raise;
use crate::threading::bridge::Shared;
use crate::threading::futures::{reply_to_future, try_now};
use crate::threading::runtime::Engine;

/// Makes a call. Returns its result, or None if the result will complete the future instead.
fn answer_of<T: Send + 'static>(
    py: Python<'_>,
    (bridge, future): (&Arc<Shared>, Py<PyAny>),
    make: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
    call: impl FnOnce(Reply<Result<T, EngineError>>),
) -> PyResult<Py<PyAny>> {
    match try_now(call) {
        Ok(result) => make(py, result.map_err(|error| error.raised(py))?),
        Err(late) => {
            late.forward_to(reply_to_future(bridge, future, make));
            Ok(py.None())
        }
    }
}

/// A read in progress, which lasts until this is dropped.
#[pyclass(frozen)]
pub(crate) struct WholeRead {
    bridge: Arc<Shared>,
    read: EngineRead,
}

/// Starts a read. Returns a `WholeRead`, or None if it will be delivered through the future.
pub(crate) fn begin(
    py: Python<'_>,
    bridge: &Arc<Shared>,
    engine: &Engine,
    future: Py<PyAny>,
) -> PyResult<Py<PyAny>> {
    let for_read = Arc::clone(bridge);
    let make =
        |py: Python<'_>, read| Ok(Py::new(py, WholeRead { bridge: for_read, read })?.into_any());
    answer_of(py, (bridge, future), make, |reply| engine.begin_read(reply))
}

#[pymethods]
impl WholeRead {
    /// Returns False if the data read from these stores is consistent, a transaction that the read
    /// may have seen only part of, or None if the result will be delivered through the future.
    /// `keys` lists each store with the keys that were read (None for all). The transaction is a
    /// tuple of its id (if known), a store, and whether it has finished. The stores in
    /// `snapshots` were each read from one snapshot.
    #[pyo3(signature = (keys, future, snapshots = None))]
    fn check(
        &self,
        py: Python<'_>,
        keys: Vec<(String, Option<Vec<String>>)>,
        future: Py<PyAny>,
        snapshots: Option<Vec<String>>,
    ) -> PyResult<Py<PyAny>> {
        let (mut read, snapshots) = (ReadSet::default(), snapshots.unwrap_or_default());
        for (store, keys) in keys {
            let store = StoreName::new(&store).map_err(|error| {
                PyValueError::new_err(format!("invalid store name {store:?}: {error}"))
            })?;
            if snapshots.iter().any(|it| it == store.as_str()) {
                read.note_snapshot(&store);
            }
            match keys {
                Some(keys) => read.add_keys(&store, keys.iter().map(String::as_str)),
                None => read.add_store(&store),
            }
        }
        let make = |py: Python<'_>, found: Option<Conflict>| {
            let Some(Conflict { id, store, is_over, .. }) = found else {
                return Ok(false.into_pyobject(py)?.to_owned().into_any().unbind());
            };
            let id = id.map(|id| id.to_string());
            Ok((id, store.as_str(), is_over).into_pyobject(py)?.into_any().unbind())
        };
        let read = Arc::new(read);
        answer_of(py, (&self.bridge, future), make, |reply| self.read.check(read, reply))
    }
}
