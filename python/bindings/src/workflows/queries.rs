//! The engine's methods for workflow runs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::base::reply;
use unanimity::engine::RunsAtRest;
use unanimity::journal::runs::RunFilter;
use unanimity::journal::{StoredCoordination, Texts};
use unanimity::model::decode::Decode;
use unanimity::model::ids::{CoordinationId, InstanceId, StoreName};
use unanimity::model::notes::WORKFLOW_KEY;
use unanimity::model::outcome::Decision;
use unanimity::model::time::Timestamp;
use unanimity::model::value::{Text, Value};
use unanimity::model::workflow::dispatcher::{queue_id, schedule_id};
use unanimity::model::workflow::queue::{Declaration, RunOptions, Signature};
use unanimity::model::workflow::run::{CANCEL_ID, MessageBody, RunLog, RunState};
use unanimity::protocol::workflow::{NEEDS_CODE, start_offsets};

use super::census;
use super::dispatch::command_of;
use super::history::text_of_log;
use super::streams::{VALUE_BYTES_MAX, page_of};
use super::task::Task;
use super::values::{body_of, json_error, recordable};
use crate::errors;
use crate::service::coordinator::{checked_id, decision};
use crate::service::explain::request_of;
use crate::threading::futures::{EngineHandle, none, plain};
use crate::values::convert::from_value;
use crate::values::rows::Rows;

/// The workflow runs of a coordinator.
#[pyclass(frozen)]
pub(crate) struct Runs {
    pub(crate) engine: EngineHandle,
}

impl Runs {
    fn send_body(
        &self,
        py: Python<'_>,
        (run, id): (&str, Text),
        body: MessageBody,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let run = checked_id(py, run)?;
        self.engine.ask(py, future, plain, |engine, reply| engine.send(run, id, body, reply))
    }
}

#[pymethods]
impl Runs {
    /// The maximum sizes of a call's arguments and of its result. For the worker of a run.
    fn limits(&self, py: Python<'_>) -> (usize, usize) {
        // The engine may activate a run just before the thread that has started it stores it.
        let engine = py.detach(|| self.engine.started.wait());
        (engine.request_bytes_max(), engine.result_bytes_max())
    }

    /// The time of runs.
    fn time(&self, py: Python<'_>) -> PyResult<i64> {
        Ok(self.engine.get(py)?.run_time().0)
    }

    /// Completes the future with the time at which a transaction was decided.
    fn commit_time(&self, py: Python<'_>, id: &str, future: Py<PyAny>) -> PyResult<()> {
        let id = checked_id(py, id)?;
        let make = |py: Python<'_>, at: Timestamp| at.0.into_py_any(py);
        self.engine.ask(py, future, make, |engine, reply| engine.commit_time(id, reply))
    }

    fn attempts_running(&self, py: Python<'_>) -> PyResult<usize> {
        Ok(self.engine.get(py)?.attempts_running())
    }

    /// Completes the future with whether a live process may have this workflow.
    fn has_worker(
        &self,
        py: Python<'_>,
        workflow: String,
        warns: bool,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        self.engine
            .ask(py, future, plain, |engine, reply| engine.has_worker(workflow, warns, reply))
    }

    /// The ids of the tombstones with which the journal would reject a request now.
    fn tombstone_ids(&self, request: &Bound<'_, PyAny>) -> PyResult<Vec<String>> {
        let now = self.engine.get(request.py())?.run_time();
        Ok(request_of(request)?.tombstone_ids(now).map(|id| id.to_string()).collect())
    }

    fn keep_place(
        &self,
        request: &Bound<'_, PyAny>,
        queue: &str,
        key: &str,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let run = request_of(request)?;
        self.engine.ask(request.py(), future, plain, |engine, reply| {
            engine.keep_place(&run, queue, key.into(), reply);
        })
    }

    /// Completes the future with the registered signature of a workflow, as JSON.
    fn signature_of(&self, py: Python<'_>, workflow: &str, future: Py<PyAny>) -> PyResult<()> {
        let make = |py: Python<'_>, found: Option<Signature>| {
            serde_json::to_string(&found).map_err(json_error)?.into_py_any(py)
        };
        self.engine
            .ask(py, future, make, |engine, reply| engine.signature_of(workflow.into(), reply))
    }

    /// Raises `ValueError` unless these are the options of a run, as JSON.
    #[staticmethod]
    fn check_options(options: &str) -> PyResult<()> {
        RunOptions::decode(options).map(drop).map_err(json_error)
    }

    /// Whether a run with these options, as JSON, joins the open run of its key.
    #[staticmethod]
    fn joins(options: Option<&str>) -> bool {
        options.is_some_and(|it| serde_json::from_str::<RunOptions>(it).is_ok_and(|it| it.joins()))
    }

    /// See [`start_offsets`]. Each start has its workflow, and its options as JSON.
    #[staticmethod]
    fn start_offsets(starts: Vec<(String, String)>) -> PyResult<Vec<Option<i64>>> {
        let parse = |(workflow, options): (String, String)| {
            Ok((workflow, serde_json::from_str(&options).map_err(json_error)?))
        };
        Ok(start_offsets(&starts.into_iter().map(parse).collect::<PyResult<Vec<_>>>()?))
    }

    /// Raises the error with which `publish` would reject a checkpoint.
    #[staticmethod]
    fn check_checkpoint(value: &Bound<'_, PyAny>) -> PyResult<()> {
        recordable(value, "checkpoint", VALUE_BYTES_MAX).map(drop)
    }

    fn is_enabled(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(self.engine.get(py)?.are_runs_enabled())
    }

    /// Prepares the journal for runs, if that is possible.
    fn enable(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        let make = |py: Python<'_>, _| Ok(py.None());
        self.engine.ask(py, future, make, |engine, reply| engine.enable_runs(reply))
    }

    fn send(
        &self,
        run_id: &str,
        id: &str,
        topic: &str,
        value: &Bound<'_, PyAny>,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let py = value.py();
        let body = body_of(topic, value, self.engine.get(py)?.request_bytes_max())?;
        self.send_body(py, (run_id, id.into()), body, future)
    }

    /// Copies a message that an open start has got to the run that the start has joined.
    fn copy_to_host(&self, py: Python<'_>, run: &str, id: &str, future: Py<PyAny>) -> PyResult<()> {
        let (run, id) = (checked_id(py, run)?, Text::from(id));
        self.engine.ask(py, future, none, |engine, reply| engine.copy_to_host(run, id, reply))
    }

    /// How many messages have gone to starts that had a host. None if the journal cannot tell.
    fn sends_to_joined_starts(&self, py: Python<'_>) -> PyResult<Option<u64>> {
        Ok(self.engine.get(py)?.sends_to_joined_starts())
    }

    /// Ends the child of an aborted run, unless it is past its pivot.
    fn abort_child(&self, py: Python<'_>, run_id: &str, future: Py<PyAny>) -> PyResult<()> {
        let reason = "aborted on request: its run was aborted".to_owned();
        let body = MessageBody::Cancel { reason, is_abort: true, is_timeout: false };
        self.send_body(py, (run_id, CANCEL_ID.into()), body, future)
    }

    /// Ends a step as an operator has decided. `call` is the id of its run, and its number.
    fn resolve_call(
        &self,
        py: Python<'_>,
        call: (String, u32),
        outcome: &str,
        reason: String,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let decision: Decision = decision(py, outcome)?;
        let body = MessageBody::Resolve { call: call.1, decision, reason, is_deadlock: false };
        self.send_body(py, (&call.0, Text::default()), body, future)
    }

    fn read(&self, py: Python<'_>, id: &str, future: Py<PyAny>) -> PyResult<()> {
        let id = checked_id(py, id)?;
        let make = |py: Python<'_>, log: Option<RunLog>| text_of_log(log)?.into_py_any(py);
        self.engine.ask(py, future, make, |engine, reply| engine.read_run(id, reply))
    }

    /// Like `read`, for several runs.
    fn read_many(&self, py: Python<'_>, ids: Vec<String>, future: Py<PyAny>) -> PyResult<()> {
        let ids = ids.iter().map(|id| checked_id(py, id)).collect::<PyResult<Vec<_>>>()?;
        let make = |py: Python<'_>, logs: Vec<Option<RunLog>>| {
            logs.into_iter().map(text_of_log).collect::<PyResult<Vec<_>>>()?.into_py_any(py)
        };
        self.engine.ask(py, future, make, |engine, reply| engine.read_runs(ids, reply))
    }

    /// Like `read`, with only the messages.
    fn read_inbox(&self, py: Python<'_>, id: &str, future: Py<PyAny>) -> PyResult<()> {
        let id = checked_id(py, id)?;
        let make = |py: Python<'_>, log: Option<RunLog>| text_of_log(log)?.into_py_any(py);
        self.engine.ask(py, future, make, |engine, reply| {
            engine.read_batches(id, (u64::MAX, 0), reply);
        })
    }

    fn list(&self, filter: &Bound<'_, PyDict>, future: Py<PyAny>) -> PyResult<()> {
        let (py, filter) = (filter.py(), filter_of(filter)?);
        let row = converter_for(&filter);
        let make = move |py: Python<'_>, found: Vec<StoredCoordination>| Rows::of(py, found, row);
        self.engine.ask(py, future, make, |engine, reply| engine.list_runs(filter, reply))
    }

    fn census(
        &self,
        py: Python<'_>,
        states: Vec<String>,
        limit: u32,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let query = census::query_of(states, limit);
        self.engine.ask(py, future, census::to_python, |engine, reply| engine.census(query, reply))
    }

    /// Like `census`, but blocks. Returns `None` if the journal fails, or does not respond in time.
    fn try_census(
        &self,
        py: Python<'_>,
        states: Vec<String>,
        limit: u32,
        timeout_ms: u64,
    ) -> PyResult<Option<Py<PyAny>>> {
        let found = py.detach(|| {
            let engine = self.engine.started.get().filter(|it| it.is_of_this_process())?;
            if engine.journal_error().is_some() {
                return None;
            }
            let (reply, receiver) = reply::channel();
            engine.census(census::query_of(states, limit), reply);
            receiver.recv_timeout(Duration::from_millis(timeout_ms)).ok()?.ok()
        });
        found.map(|it| census::to_python(py, it)).transpose()
    }

    fn states(
        &self,
        py: Python<'_>,
        ids: Vec<String>,
        key: String,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let ids = census::ids_of(ids);
        let make = move |py: Python<'_>, it: Vec<StoredCoordination>| census::states(py, it, &key);
        self.engine.ask(py, future, make, |engine, reply| engine.find_recorded(ids, reply))
    }

    fn command_schedule(
        &self,
        name: &str,
        command: &Bound<'_, PyAny>,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let body = MessageBody::Schedule(command_of(command)?);
        self.send_body(command.py(), (schedule_id(name).as_str(), Text::default()), body, future)
    }

    /// Sends an operator's change, given as JSON, to a queue.
    fn control_queue(
        &self,
        py: Python<'_>,
        name: &str,
        control: &str,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let controls = vec![Decode::decode(control).map_err(json_error)?];
        let body = MessageBody::Declare(
            InstanceId::nobody(),
            Declaration { controls, ..Declaration::default() },
        );
        self.send_body(py, (queue_id(name).as_str(), Text::default()), body, future)
    }

    fn run_schedule_now(&self, py: Python<'_>, name: &str, future: Py<PyAny>) -> PyResult<()> {
        let make = |py: Python<'_>, id: CoordinationId| id.as_str().into_py_any(py);
        self.engine.ask(py, future, make, |engine, reply| engine.run_schedule_now(name, reply))
    }

    fn attempt_began(&self, task: &Bound<'_, PyAny>) -> PyResult<()> {
        let (engine, Task { run, task, .. }) =
            (self.engine.get(task.py())?, task.cast::<Task>()?.get());
        engine.attempt_began(run.token, task.call);
        Ok(())
    }

    fn publish(
        &self,
        task: &Bound<'_, PyAny>,
        stream: &str,
        value: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        let (engine, Task { run, task, .. }) =
            (self.engine.get(task.py())?, task.cast::<Task>()?.get());
        let value = recordable(value, "published value", VALUE_BYTES_MAX)?;
        engine.publish(run.token, (task.call, task.attempt), stream.into(), value);
        Ok(())
    }

    fn read_stream(
        &self,
        py: Python<'_>,
        id: &str,
        stream: String,
        start: (u64, Option<u64>),
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let (id, (batch, after)) = (checked_id(py, id)?, start);
        let make = move |py: Python<'_>, log: Option<RunLog>| {
            log.map_or_else(|| Ok(py.None()), |log| page_of(py, &log, &stream, after))
        };
        self.engine.ask(py, future, make, |engine, reply| {
            engine.read_batches(id, (batch, u64::MAX), reply);
        })
    }

    fn watch(&self, py: Python<'_>, id: &str, future: Py<PyAny>) -> PyResult<()> {
        let id = checked_id(py, id)?;
        self.engine.ask(py, future, none, |engine, reply| engine.watch_run(id, reply))
    }

    fn wake_watchers(&self, py: Python<'_>, id: &str) -> PyResult<()> {
        self.engine.get(py)?.wake_watchers(&checked_id(py, id)?);
        Ok(())
    }

    /// Requests an activation, because something outside the run has woken its function.
    fn wake_function(&self, py: Python<'_>, token: u64) -> PyResult<()> {
        self.engine.get(py)?.wake_function(token);
        Ok(())
    }

    /// Completes the future with whether every run is waiting, and when the first is due.
    fn at_rest(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        let make = |py: Python<'_>, rest: RunsAtRest| {
            (rest.is_idle, rest.next_due.map(|at| at.0)).into_py_any(py)
        };
        self.engine.ask(py, future, make, |engine, reply| engine.runs_at_rest(reply))
    }

    /// Sets how long the runs that start from now on are idle before a suspension. For tests.
    fn suspend_after(&self, py: Python<'_>, milliseconds: u64) -> PyResult<()> {
        let idle = Duration::from_millis(milliseconds);
        self.engine.get(py)?.change_run_settings(|settings| settings.idle_before_suspension = idle);
        Ok(())
    }

    fn skip_time(&self, py: Python<'_>, microseconds: u64) -> PyResult<()> {
        self.engine.get(py)?.skip_time(Duration::from_micros(microseconds));
        Ok(())
    }
}

/// Converts a filter that `_workflows.client.run_listing.run_filter` has already validated.
pub(crate) fn filter_of(filter: &Bound<'_, PyDict>) -> PyResult<RunFilter> {
    let py = filter.py();
    let item = |key: &str| filter.get_item(key).map(|found| found.filter(|value| !value.is_none()));
    let strings = |key: &str| item(key)?.map_or(Ok(Vec::new()), |it| it.extract::<Vec<String>>());
    let workflow = item("store")?.map(|store| store.extract::<String>()).transpose()?;
    let workflow = workflow.map(|name| StoreName::new(&name).map_err(|it| errors::invalid(py, it)));
    let labels = item("labels")?.map(|it| it.extract::<BTreeMap<String, String>>());
    let before = match (item("before_time")?, item("before_id")?) {
        (Some(at), Some(id)) => {
            Some((Timestamp(at.extract()?), checked_id(py, &id.extract::<String>()?)?))
        }
        _ => None,
    };
    Ok(RunFilter {
        workflow: workflow.transpose()?,
        states: strings("states")?.iter().filter_map(|name| RunState::parse(name)).collect(),
        labels: labels.transpose()?.unwrap_or_default().into_iter().collect(),
        before,
        texts: item("texts")?.and(Texts::new(&strings("texts")?)),
        limit: item("limit")?.map_or(Ok(100), |limit| limit.extract())?,
        is_summary: true,
        keeps_small_arguments: item("small_arguments")?.map_or(Ok(false), |it| it.extract())?,
    })
}

type Convert = fn(Python<'_>, &StoredCoordination) -> PyResult<Py<PyAny>>;

/// Returns the function that converts the runs which a filter has found.
pub(crate) fn converter_for(filter: &RunFilter) -> Convert {
    if filter.keeps_small_arguments { row_with_arguments } else { row_of }
}

/// Like [`row_of`], with the field `arguments`, which is None if the journal has omitted them.
fn row_with_arguments(py: Python<'_>, stored: &StoredCoordination) -> PyResult<Py<PyAny>> {
    let row = row_of(py, stored)?;
    // Large arguments that are in another row have a placeholder.
    let arguments = stored.request.arguments().filter(|it| matches!(it, Value::Map(_)));
    row.bind(py).set_item("arguments", arguments.map(|it| from_value(py, it)).transpose()?)?;
    Ok(row)
}

/// Converts a run to the dict for `WorkflowSummary`.
pub(crate) fn row_of(py: Python<'_>, stored: &StoredCoordination) -> PyResult<Py<PyAny>> {
    let (request, row) = (&stored.request, PyDict::new(py));
    let status = stored.run.as_ref().map_or_default(|run| Arc::clone(&run.status));
    let strings = |texts: &[Text]| texts.iter().map(ToString::to_string).collect::<Vec<_>>();
    row.set_item("id", request.id.as_str())?;
    row.set_item("workflow", request.operations.first().map(|it| it.kind.as_str()))?;
    row.set_item("state", stored.run_state().as_str())?;
    row.set_item("labels", request.labels().collect::<BTreeMap<_, _>>())?;
    row.set_item("parent", request.parent().map(|id| id.to_string()))?;
    row.set_item("owner", stored.owner.as_str())?;
    row.set_item("incarnation", request.metadata.get(WORKFLOW_KEY).and_then(Value::as_int))?;
    row.set_item("code", stored.outcome.as_ref().and_then(|it| it.code.as_deref()))?;
    let error = stored.steps.first().and_then(|it| it.result.as_ref()?.get("error")?.get("type"));
    row.set_item("error_type", error.and_then(Value::as_text))?;
    row.set_item("started_at", stored.created_at.0)?;
    row.set_item("completed_at", stored.completed_at.map(|at| at.0))?;
    // An earlier release kept the run's own error, and its reason for parking it, in this note.
    let note = stored.steps.first().and_then(|step| step.note.as_deref());
    let message = match (&stored.outcome, &stored.run) {
        (Some(outcome), _) if outcome.is_success() => None,
        (Some(outcome), Some(_)) => outcome.message.as_deref(),
        (None, Some(_)) => status.message.as_deref(),
        (Some(outcome), None) if outcome.code.as_deref() != Some("transaction.aborted.step") => {
            outcome.message.as_deref()
        }
        (_, None) => note,
    };
    row.set_item("message", message)?;
    let trouble = stored.trouble();
    let problem = message.or(note).filter(|_| trouble.needs_code);
    row.set_item("needs_code", trouble.needs_code)?;
    row.set_item("is_lost_commit", trouble.is_lost_commit)?;
    row.set_item("code_problem", problem.map(|it| it.trim_start_matches(NEEDS_CODE)))?;
    row.set_item("failed_call", trouble.call)?;
    row.set_item("calls", strings(&status.calls))?;
    row.set_item("topics", strings(&status.topics))?;
    row.set_item("more_topics", status.more_topics)?;
    row.set_item("deadline", status.deadline.map(|at| at.0))?;
    row.set_item("due", status.due.map(|at| at.0))?;
    row.set_item("wake_at", stored.run.as_ref().and_then(|run| run.wake_at).map(|at| at.0))?;
    row.set_item("queue", status.queue.as_deref())?;
    row.set_item("joined", stored.joined().map(CoordinationId::as_str))?;
    row.set_item("may_lack_key", stored.may_lack_key())?;
    row.set_item(
        "load",
        status.load.as_ref().map(serde_json::to_string).transpose().map_err(json_error)?,
    )?;
    let outline = stored.outline().map(|it| serde_json::to_string(&it));
    row.set_item("outline", outline.transpose().map_err(json_error)?)?;
    row.set_item("is_sealed", stored.run.as_ref().is_some_and(|run| run.is_sealed))?;
    row.set_item("is_stuck", status.is_stuck)?;
    row.set_item("is_past_pivot", status.is_past_pivot)?;
    row.set_item("is_recorded", stored.run.as_ref().is_some_and(|run| run.batches > 0))?;
    let unread = status.unread.iter().map(|(topic, count)| (topic.as_str(), *count));
    row.set_item("unread", unread.collect::<BTreeMap<_, _>>())?;
    Ok(row.into_any().unbind())
}
