//! Converts queues and schedules. Their declarations cross the boundary as JSON.

use std::sync::{Arc, Mutex};

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::PyTuple;
use unanimity::base::sync::lock;
use unanimity::model::decode::Decode;
use unanimity::model::ids::InstanceId;
use unanimity::model::notes::{CALL_KEY, INCARNATION_KEY, OPTIONS_KEY};
use unanimity::model::request::CoordinationRequest;
use unanimity::model::time::Timestamp;
use unanimity::model::value::Value;
use unanimity::model::workflow::dispatcher::{
    self, KEYS_PREFIX, OTHER_WORKFLOWS, QUEUE, REGISTRY, SCHEDULE,
};
use unanimity::model::workflow::history::CHECKPOINTS;
use unanimity::model::workflow::queue::QueueSpec;
use unanimity::model::workflow::run::{MessageBody, RunLog};
use unanimity::model::workflow::schedule::{
    Plan, REMOTE_ARGUMENTS, ScheduleCommand, ScheduleDefinition,
};
use unanimity::protocol::workflow::dispatch::{self, Roster, Schedule, Timetable, run_of_schedule};

use super::Runs;
use super::activation::unknown;
use super::history::log_of;
use super::values::{COMPACT_TOPIC, json_error, recordable};
use crate::errors;
use crate::service::coordinator::checked_id;
use crate::values::convert::from_value;

/// A schedule rewrites its arguments with every change of its state.
const ARGUMENT_BYTES_MAX: usize = 1 << 20;

pub(super) fn queue_of(json: Option<&str>) -> PyResult<Option<QueueSpec>> {
    json.map(Decode::decode).transpose().map_err(json_error)
}

/// Converts the name of a command, or a tuple of a plan, its arguments and its metadata.
pub(super) fn command_of(command: &Bound<'_, PyAny>) -> PyResult<ScheduleCommand> {
    if let Ok(name) = command.extract::<String>() {
        return serde_json::from_value(name.as_str().into()).map_err(|_| unknown("command", &name));
    }
    let (plan, arguments, metadata): (String, Bound<'_, PyAny>, Bound<'_, PyAny>) =
        command.extract()?;
    let plan: Plan = Decode::decode(&plan).map_err(json_error)?;
    Timetable::new(&plan.times).map_err(|problem| {
        let message = format!("cannot define the schedule '{}': {problem}", plan.id);
        errors::invalid(command.py(), message)
    })?;
    let arguments = recordable(&arguments, "input of the schedule", ARGUMENT_BYTES_MAX)?;
    let metadata = recordable(&metadata, "metadata", ARGUMENT_BYTES_MAX)?;
    Ok(ScheduleCommand::Define(Arc::new(ScheduleDefinition { plan, arguments, metadata })))
}

/// The id under which the journal stores a schedule.
#[pyfunction]
pub(crate) fn schedule_id(name: &str) -> String {
    dispatcher::schedule_id(name).to_string()
}

/// The id under which the journal stores a queue.
#[pyfunction]
pub(crate) fn queue_id(name: &str) -> String {
    dispatcher::queue_id(name).to_string()
}

/// What the requests of a workflow's runs have in common: their type, their store, their operation
/// without its arguments, their timeout and their consistency level.
#[pyfunction]
pub(crate) fn request_of_runs<'py>(
    py: Python<'py>,
    workflow: &str,
) -> PyResult<Bound<'py, PyTuple>> {
    let (id, call) = (checked_id(py, "run")?, (workflow, Value::Null));
    let request = CoordinationRequest::of_run(id, call, Vec::new(), Timestamp::default());
    let Some(CoordinationRequest { kind, operations, timeout, consistency, .. }) = request else {
        let message = format!("invalid workflow name {workflow:?}; choose a shorter one");
        return Err(errors::invalid(py, message));
    };
    let (store, body) = (operations[0].store.as_str(), from_value(py, &operations[0].body)?);
    (kind.as_str(), store, body, timeout.as_secs(), consistency.as_str()).into_pyobject(py)
}

/// The position of a waiting run in the queue whose records are `text`.
#[pyfunction]
pub(crate) fn position_in_queue(
    py: Python<'_>,
    text: &str,
    run_id: &str,
) -> PyResult<Option<usize>> {
    let (log, run) = (log_of(text)?, checked_id(py, run_id)?);
    Ok(py.detach(|| dispatch::position_in_queue(&log, &run)))
}

/// A copy of a queue that is updated with each use.
#[pyclass(frozen)]
pub(crate) struct QueueMirror(String, Arc<Mutex<dispatch::QueueMirror>>);

#[pymethods]
impl QueueMirror {
    #[new]
    fn new(name: String) -> Self {
        Self(name, Arc::default())
    }

    /// Completes the future with the position of a run, or with 0 if the call must be repeated.
    fn position(&self, runs: &Bound<'_, Runs>, run_id: &str, future: Py<PyAny>) -> PyResult<()> {
        let (py, mirror, id) = (runs.py(), Arc::clone(&self.1), dispatcher::queue_id(&self.0));
        let (run, from) = (checked_id(py, run_id)?, lock(&mirror).wanted());
        let make = move |py: Python<'_>, log: Option<RunLog>| {
            let (log, mut mirror) = (log.unwrap_or_default(), lock(&mirror));
            let found =
                if mirror.update(from.0, &log) { mirror.position(&log, &run) } else { Some(0) };
            found.into_py_any(py)
        };
        runs.get()
            .engine
            .ask(py, future, make, |engine, reply| engine.read_batches(id, from, reply))
    }
}

/// Describes the queue in the result of `read_run`, as JSON.
#[pyfunction]
pub(crate) fn queue_in(py: Python<'_>, text: &str) -> PyResult<String> {
    let log = log_of(text)?;
    py.detach(|| serde_json::to_string(&dispatch::load_of_queue(&log))).map_err(json_error)
}

/// Describes the schedule in the result of `read_run`, as JSON. None if it was deleted.
#[pyfunction]
pub(crate) fn schedule_in(text: &str) -> PyResult<Option<String>> {
    let schedule = Schedule::of(&log_of(text)?);
    let state = schedule.state();
    Ok(state.definition.as_ref().map(|definition| {
        let described = serde_json::json!({
            "plan": definition.plan,
            "is_paused": state.is_paused,
            "is_running": state.is_running,
            "last_run": state.last_run,
            "next": schedule.next_time(),
            "position": state.position,
        });
        described.to_string()
    }))
}

/// The arguments of the next run of the schedule in the result of `read_run`.
#[pyfunction]
pub(crate) fn schedule_arguments(py: Python<'_>, text: &str) -> PyResult<Option<Py<PyAny>>> {
    let schedule = Schedule::of(&log_of(text)?);
    let (at, definition) = (schedule.state().position, schedule.state().definition.as_ref());
    let request = definition.and_then(|it| run_of_schedule(it, (at, false), at));
    let arguments = request.as_ref().and_then(|it| it.operations[0].body.get("arguments"));
    arguments.map(|it| from_value(py, it)).transpose()
}

/// The known workflows that no live process has, and those that one has. `text` is the registry,
/// from `read_run`.
#[pyfunction]
pub(crate) fn workflows_by_roster(
    text: &str,
    alive: Vec<String>,
) -> PyResult<(Vec<String>, Vec<String>)> {
    let alive = alive.into_iter().filter_map(|id| InstanceId::new(&id).ok());
    let roster = Roster::of(&log_of(text)?, alive);
    let names = roster.known.iter().map(ToString::to_string);
    Ok(names.partition(|name| !roster.has(name)))
}

/// The id, the time and the description of each item in the list of dropped work, from `read_run`.
#[pyfunction]
pub(crate) fn dropped_in(py: Python<'_>, text: &str) -> PyResult<Vec<(String, i64, Py<PyAny>)>> {
    let rows = dispatch::dropped_in(&log_of(text)?).into_iter().filter_map(|it| {
        let MessageBody::Value { value, .. } = &it.body else { return None };
        Some(from_value(py, value).map(|value| (it.id.to_string(), it.sent_at.0, value)))
    });
    rows.collect()
}

pub(super) fn add_constants(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("CALL_KEY", CALL_KEY)?;
    module.add("CHECKPOINTS", CHECKPOINTS)?;
    module.add("INCARNATION_KEY", INCARNATION_KEY)?;
    module.add("COMPACT_TOPIC", COMPACT_TOPIC)?;
    module.add("DISMISSED_TOPIC", dispatch::DISMISSED_TOPIC)?;
    module.add("DROPPED_ID", dispatcher::queue_id(dispatcher::DROPPED).as_str())?;
    module.add("DROPPED_TOPIC", dispatch::DROPPED_TOPIC)?;
    module.add("KEYS_PREFIX", KEYS_PREFIX)?;
    module.add("OPTIONS_KEY", OPTIONS_KEY)?;
    module.add("OTHER_WORKFLOWS", OTHER_WORKFLOWS)?;
    module.add("REGISTRY_ID", dispatcher::queue_id(REGISTRY).as_str())?;
    module.add("REMOTE_ARGUMENTS", <(&str, &str)>::from(REMOTE_ARGUMENTS))?;
    module.add("QUEUE_WORKFLOW", QUEUE)?;
    module.add("SCHEDULE_WORKFLOW", SCHEDULE)
}
