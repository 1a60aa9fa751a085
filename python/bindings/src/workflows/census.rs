//! Converts the counts of runs, and the other facts that monitoring reads in bulk.

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::journal::StoredCoordination;
use unanimity::journal::runs::Census;
use unanimity::model::ids::CoordinationId;
use unanimity::model::workflow::census::CensusQuery;
use unanimity::model::workflow::run::RunState;

use super::values::json_error;
use crate::values::convert::from_value;
use crate::values::records;

pub(crate) fn query_of(states: Vec<String>, limit: u32) -> CensusQuery {
    let states = states.into_iter().filter_map(|name| RunState::parse(&name)).collect();
    CensusQuery { states, limit }
}

/// Builds the dict for `Census`.
pub(crate) fn to_python(py: Python<'_>, census: Census) -> PyResult<Py<PyAny>> {
    let dict = PyDict::new(py);
    dict.set_item("status", records::status(py, &census.status)?)?;
    let counts = census.counts.into_iter();
    let counts = counts.map(|it| (it.workflow, it.state.as_str(), it.owner, it.count, it.oldest.0));
    dict.set_item("counts", counts.collect::<Vec<_>>())?;
    let queues = PyDict::new(py);
    for (id, load) in census.queues {
        queues.set_item(id.as_str(), serde_json::to_string(&load).map_err(json_error)?)?;
    }
    dict.set_item("queues", queues)?;
    dict.set_item("parked", census.parked.iter().map(CoordinationId::as_str).collect::<Vec<_>>())?;
    dict.into_py_any(py)
}

/// Omits invalid ids, which no coordination has.
pub(crate) fn ids_of(ids: Vec<String>) -> Vec<CoordinationId> {
    ids.into_iter().filter_map(|id| CoordinationId::new(&id).ok()).collect()
}

/// Maps the id of each coordination to its state and to one value of its metadata.
pub(crate) fn states(
    py: Python<'_>,
    found: Vec<StoredCoordination>,
    key: &str,
) -> PyResult<Py<PyAny>> {
    let dict = PyDict::new(py);
    for it in found {
        let is_run = it.request.is_workflow_run();
        let state = if is_run { it.run_state().as_str() } else { it.state.as_str() };
        let value = it.request.metadata.get(key).map(|value| from_value(py, value)).transpose()?;
        dict.set_item(it.request.id.as_str(), (state, value))?;
    }
    dict.into_py_any(py)
}
