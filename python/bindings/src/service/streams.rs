//! Reads event streams, snapshots and projections for Python.
//!
//! Invariant: every event that Python receives is built by
//! `unanimity._coordination.streams.event_of`.

use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::PyList;
use unanimity::engine::ProjectionStatus;
use unanimity::model::ids::{StoreName, StreamId};
use unanimity::model::stream::{Snapshot, StreamEvent};
use unanimity::model::time::Timestamp;

use crate::errors;
use crate::threading::futures::{EngineHandle, none, plain};
use crate::values::convert::{Class, from_value, value_or};
use crate::values::rows::list_of;

/// The streams of a coordinator's journal.
#[pyclass(frozen)]
pub(crate) struct Streams {
    pub(crate) engine: EngineHandle,
}

/// Converts an event to its public class.
pub(crate) fn event<'py>(py: Python<'py>, event: &StreamEvent) -> PyResult<Bound<'py, PyAny>> {
    static MAKE: Class = Class::new("unanimity._coordination.streams", "event_of");
    MAKE.get(py)?.call1((
        event.stream.as_str(),
        event.version,
        event.kind.as_str(),
        from_value(py, &event.data)?,
        from_value(py, &event.metadata)?,
        event.position,
        event.recorded_at.0,
    ))
}

pub(crate) fn events(py: Python<'_>, found: Vec<StreamEvent>) -> PyResult<Py<PyAny>> {
    list_of(py, &found, |py, one| event(py, one).map(Bound::unbind))
}

fn snapshot(py: Python<'_>, found: Option<Snapshot>) -> PyResult<Py<PyAny>> {
    let Some(found) = found else { return Ok(py.None()) };
    let state = from_value(py, &found.state)?;
    let row = (found.version, state, found.taken_at.0).into_pyobject(py)?;
    Ok(row.into_any().unbind())
}

/// The rows for `ProjectionRecord`.
pub(crate) fn projections(py: Python<'_>, found: Vec<ProjectionStatus>) -> PyResult<Py<PyAny>> {
    let list = PyList::empty(py);
    for ProjectionStatus { projection, lag, trouble } in found {
        let parked = projection.parked.as_ref();
        list.append((
            projection.store.as_str(),
            projection.position,
            parked.map(|parked| parked.position),
            parked.map(|parked| parked.message.as_str()).or(trouble.as_deref()),
            lag,
        ))?;
    }
    Ok(list.into_any().unbind())
}

pub(crate) fn stream_id(py: Python<'_>, id: &str) -> PyResult<StreamId> {
    StreamId::new(id).map_err(|error| errors::invalid(py, format!("invalid stream_id: {error}")))
}

fn store_name(py: Python<'_>, name: &str) -> PyResult<StoreName> {
    StoreName::new(name)
        .map_err(|error| errors::invalid(py, format!("invalid store_name: {error}")))
}

#[pymethods]
impl Streams {
    fn read(
        &self,
        py: Python<'_>,
        stream: &str,
        from_version: u64,
        limit: usize,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let stream = stream_id(py, stream)?;
        self.engine.ask(py, future, events, |engine, reply| {
            engine.read_stream(stream, from_version, limit, reply);
        })
    }

    /// Reads the events after a position, waiting up to `patience` seconds for some to arrive.
    fn next_events(
        &self,
        py: Python<'_>,
        after: u64,
        limit: usize,
        patience: f64,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let patience = Duration::try_from_secs_f64(patience).unwrap_or_default();
        self.engine.ask(py, future, events, |engine, reply| {
            engine.next_events(after, limit, patience, reply);
        })
    }

    /// Reads the events of one stream, starting at a version.
    #[expect(clippy::too_many_arguments, reason = "the Python method's parameters")]
    fn next_events_of(
        &self,
        py: Python<'_>,
        stream: &str,
        from_version: u64,
        limit: usize,
        patience: f64,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let stream = stream_id(py, stream)?;
        let patience = Duration::try_from_secs_f64(patience).unwrap_or_default();
        self.engine.ask(py, future, events, |engine, reply| {
            engine.next_events_of(stream, from_version, limit, patience, reply);
        })
    }

    fn version(&self, py: Python<'_>, stream: &str, future: Py<PyAny>) -> PyResult<()> {
        let stream = stream_id(py, stream)?;
        self.engine.ask(py, future, plain, |engine, reply| engine.stream_version(stream, reply))
    }

    /// The position of the last event across all streams.
    fn last_position(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        self.engine.ask(py, future, plain, |engine, reply| engine.last_position(reply))
    }

    #[expect(clippy::too_many_arguments, reason = "the Python method's parameters")]
    fn save_snapshot(
        &self,
        py: Python<'_>,
        stream: &str,
        version: u64,
        state: &Bound<'_, PyAny>,
        taken_at: i64,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let state = value_or(state, "state", |message| errors::invalid(py, message))?;
        let (stream, taken_at) = (stream_id(py, stream)?, Timestamp(taken_at));
        let snapshot = Snapshot { stream, version, state, taken_at };
        self.engine.ask(py, future, plain, |engine, reply| engine.save_snapshot(snapshot, reply))
    }

    /// Loads a snapshot's version, state and time.
    fn load_snapshot(&self, py: Python<'_>, stream: &str, future: Py<PyAny>) -> PyResult<()> {
        let stream = stream_id(py, stream)?;
        self.engine.ask(py, future, snapshot, |engine, reply| engine.load_snapshot(stream, reply))
    }

    fn projections(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        self.engine.ask(py, future, projections, |engine, reply| engine.projections(reply))
    }

    fn stop_projection(&self, py: Python<'_>, store: &str, future: Py<PyAny>) -> PyResult<()> {
        let store = store_name(py, store)?;
        self.engine.ask(py, future, none, |engine, reply| engine.stop_projection(store, reply))
    }

    fn restart_projection(
        &self,
        py: Python<'_>,
        store: &str,
        position: u64,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let store = store_name(py, store)?;
        self.engine.ask(py, future, none, |engine, reply| {
            engine.restart_projection(store, position, reply);
        })
    }
}
