//! A request to run a workflow function, as a Python object. Jobs are tuples whose first item
//! names their kind; `_engine.pyi` lists them.

use std::collections::BTreeMap;
use std::sync::Arc;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyList;
use unanimity::model::decode::Decode;
use unanimity::model::notes::{OPTIONS_KEY, RERUN_KEY, TIME_PARAMETER_KEY, WORKFLOW_KEY};
use unanimity::model::time::Timestamp;
use unanimity::model::value::{Text, Value};
use unanimity::model::workflow::history::{Author, CallKind, Target};
use unanimity::participants::workflows::DrivenRun;
use unanimity::protocol::workflow::{self, ActivationReply, Delays, Job, Wait};

use super::commands::Commands;
use super::dispatch::queue_of;
use super::history::{RunHistory, entries_of};
use super::values::{
    completion_of, delay_of, json_error, lossy, message_row, outcome_of, recordable, traceback_of,
};
use super::worker::ReplyOnce;
use crate::callbacks::call::Caller;
use crate::once::intern;
use crate::service::coordinator::checked_id;
use crate::values::convert::from_value;

/// How the code declares a call.
#[pyclass(frozen)]
pub(crate) struct Policy(pub(super) Arc<workflow::Policy>);

#[pymethods]
impl Policy {
    #[new]
    #[pyo3(signature = (
        name, module, kind, *, is_read_only = false, is_pivot = false, is_compensable = false,
        max_retries = None, delays = None, has_own_delays = false, code = "unknown",
        compensation_code = "unknown", queue = None, author = None
    ))]
    #[expect(
        clippy::too_many_arguments,
        clippy::fn_params_excessive_bools,
        reason = "they are keywords in Python"
    )]
    fn new(
        name: &str,
        module: &str,
        kind: &str,
        is_read_only: bool,
        is_pivot: bool,
        is_compensable: bool,
        max_retries: Option<u32>,
        delays: Option<(f64, f64, f64)>,
        has_own_delays: bool,
        code: &str,
        compensation_code: &str,
        queue: Option<&str>,
        author: Option<&str>,
    ) -> PyResult<Self> {
        let kind = CallKind::parse(kind).ok_or_else(|| unknown("call", kind))?;
        let (name, module) = (name.into(), module.into());
        let author = serde_json::from_value(serde_json::json!(author)).map_err(json_error)?;
        let target =
            Target { name, module, kind, is_read_only, is_pivot, is_compensable, id: None, author };
        let default = workflow::Policy::default_for(Arc::new(target));
        let delays = delays.map_or(default.delays, |(first, factor, max)| Delays {
            first: delay_of(first),
            factor,
            max: delay_of(max),
        });
        let (code, compensation_code) = (code.into(), compensation_code.into());
        Ok(Self(Arc::new(workflow::Policy {
            max_retries,
            delays,
            has_own_delays,
            code,
            compensation_code,
            queue: queue_of(queue)?,
            ..default
        })))
    }

    /// Whether a recorded target, as JSON, is a step of a child's handle.
    #[staticmethod]
    fn is_internal(target: &str) -> PyResult<bool> {
        Ok(Target::decode(target).map_err(json_error)?.author() == Author::Handle)
    }

    /// The policy for a call of a step with this key.
    fn with_key(&self, key: &str) -> Self {
        Self(Arc::new(workflow::Policy { key: Some(key.into()), ..(*self.0).clone() }))
    }

    /// The policy for a child with this id.
    fn with_id(&self, py: Python<'_>, id: &str) -> PyResult<Self> {
        let target = Arc::new(Target { id: Some(checked_id(py, id)?), ..(*self.0.target).clone() });
        Ok(Self(Arc::new(workflow::Policy { target, ..(*self.0).clone() })))
    }
}

pub(super) fn unknown(what: &str, kind: &str) -> PyErr {
    PyValueError::new_err(format!("unknown kind of {what}: {kind:?}"))
}

pub(super) fn policy_of(policy: &Bound<'_, PyAny>) -> PyResult<Arc<workflow::Policy>> {
    Ok(Arc::clone(&policy.cast::<Policy>()?.get().0))
}

/// Only the first response counts. Without one, the function was interrupted.
#[pyclass(frozen)]
pub(crate) struct Activation {
    pub(super) run: DrivenRun,
    #[expect(clippy::struct_field_names, reason = "it is the engine's form of the same request")]
    pub(super) activation: workflow::Activation,
    pub(super) reply: ReplyOnce<ActivationReply>,
}

#[pymethods]
impl Activation {
    #[getter]
    fn token(&self) -> u64 {
        self.run.token
    }

    #[getter]
    fn run_id(&self) -> &str {
        self.run.request.id.as_str()
    }

    #[getter]
    fn parent_id(&self) -> Option<String> {
        self.run.request.parent().map(|id| id.to_string())
    }

    #[getter]
    fn now(&self) -> i64 {
        self.activation.now.0
    }

    /// The context in which the run was started, if that was in this process.
    #[getter]
    fn context(&self, py: Python<'_>) -> Option<Py<PyAny>> {
        Caller::of(self.run.attachment.as_ref()).map(|caller| caller.context.clone_ref(py))
    }

    /// The function's arguments, and the run's start time.
    fn input(&self, py: Python<'_>) -> PyResult<(Py<PyAny>, Py<PyAny>)> {
        let request = &self.run.request;
        let object = |value: Option<&Value>| from_value(py, value.unwrap_or(&Value::Null));
        let arguments = request.operations.first().and_then(|it| it.body.get("arguments"));
        Ok((object(arguments)?, object(request.metadata.get(WORKFLOW_KEY))?))
    }

    fn labels(&self) -> Vec<(&str, &str)> {
        self.run.request.labels().collect()
    }

    /// The options of the run, as JSON.
    #[getter]
    fn options(&self) -> Option<&str> {
        self.run.request.metadata.get(OPTIONS_KEY)?.as_text()
    }

    /// The parameter to which a schedule has passed its time.
    #[getter]
    fn time_parameter(&self) -> Option<&str> {
        self.run.request.metadata.get(TIME_PARAMETER_KEY)?.as_text()
    }

    /// For a rerun: the fields of its inheritance that the function needs.
    fn origin(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let Some(all) = self.run.request.metadata.get(RERUN_KEY) else { return Ok(None) };
        let field = |name: &str| (name.into(), all.get(name).cloned().unwrap_or_default());
        from_value(py, &Value::Map(["arguments", "seed", "taken_ids"].map(field).into())).map(Some)
    }

    /// For a rerun: the target, path, digest and arguments of each call of the original.
    fn earlier_calls(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let calls = self.run.request.metadata.get(RERUN_KEY).and_then(|it| it.get("calls"));
        let row = |call: &Value| {
            let field = |name| call.entry(name).cloned().unwrap_or_default();
            Value::List(["target", "path", "digest", "arguments"].map(field).into())
        };
        let calls = calls.and_then(Value::as_list).unwrap_or_default();
        from_value(py, &Value::List(calls.iter().map(row).collect()))
    }

    fn jobs<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        let jobs = PyList::empty(py);
        for job in &self.activation.jobs {
            jobs.append(match job {
                Job::Start => (intern!(py, "start"),).into_pyobject(py)?,
                Job::Replay(history) => {
                    ("replay", RunHistory(Arc::clone(history))).into_pyobject(py)?
                }
                Job::Convert => ("convert",).into_pyobject(py)?,
                Job::Resolve => ("resolve",).into_pyobject(py)?,
                Job::Result { path, completion, at } => {
                    let outcome = outcome_of(py, completion)?;
                    (intern!(py, "result"), at.0, path.as_str(), outcome).into_pyobject(py)?
                }
                Job::Message(message) => {
                    ("message", message.sent_at.0, message_row(py, message)?).into_pyobject(py)?
                }
                Job::Time => ("time", self.activation.now.0).into_pyobject(py)?,
            })?;
        }
        Ok(jobs)
    }

    /// Responds with the options of a remote start, as JSON.
    fn resolved(&self, py: Python<'_>, options: &str) -> PyResult<()> {
        let options = Decode::decode(options).map_err(json_error)?;
        self.reply.respond(py, ActivationReply::Resolved(Arc::new(options)))
    }

    fn waiting(
        &self,
        commands: &Bound<'_, Commands>,
        timer: Option<i64>,
        messages: (Vec<String>, BTreeMap<String, u64>),
        is_costly: bool,
    ) -> PyResult<()> {
        let (topics, buffered) = (texts(messages.0), counts(messages.1));
        let wait = Wait { timer: timer.map(Timestamp), topics, buffered, is_costly };
        let reply = ActivationReply::Waiting(commands.try_borrow_mut()?.take(), wait);
        self.reply.respond(commands.py(), reply)
    }

    fn finished(
        &self,
        commands: &Bound<'_, Commands>,
        outcome: &Bound<'_, PyAny>,
        unread: BTreeMap<String, u64>,
        bytes_max: usize,
    ) -> PyResult<()> {
        let (commands, unread) = (commands.try_borrow_mut()?.take(), counts(unread));
        let completion = completion_of(outcome, bytes_max)?;
        let is_expected = completion.error_message().is_some() && outcome.contains("expected")?;
        let reply = ActivationReply::Finished { commands, completion, is_expected, unread };
        self.reply.respond(outcome.py(), reply)
    }

    fn continued(
        &self,
        commands: &Bound<'_, Commands>,
        arguments: &Bound<'_, PyAny>,
        unread: BTreeMap<String, u64>,
        bytes_max: usize,
    ) -> PyResult<()> {
        let (py, commands, unread) =
            (commands.py(), commands.try_borrow_mut()?.take(), counts(unread));
        let arguments = recordable(arguments, "input of the next generation", bytes_max)?;
        self.reply.respond(py, ActivationReply::Continued { commands, arguments, unread })
    }

    #[pyo3(signature = (message, is_bug, traceback = None))]
    fn parked(
        &self,
        message: &Bound<'_, PyAny>,
        is_bug: bool,
        traceback: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        let (py, message, traceback) = (message.py(), lossy(message)?, traceback_of(traceback)?);
        self.reply.respond(py, ActivationReply::Parked { message, is_bug, traceback })
    }

    fn converted(&self, entries: &Bound<'_, PyList>, next_call: u32) -> PyResult<()> {
        self.reply
            .respond(entries.py(), ActivationReply::Converted(entries_of(entries)?, next_call))
    }

    fn interrupted(&self, py: Python<'_>) -> PyResult<()> {
        self.reply.respond(py, ActivationReply::Interrupted)
    }
}

pub(super) fn texts(strings: Vec<String>) -> Vec<Text> {
    strings.into_iter().map(|text| text.as_str().into()).collect()
}

fn counts(topics: BTreeMap<String, u64>) -> Vec<(Text, u64)> {
    topics.into_iter().map(|(topic, count)| (topic.as_str().into(), count)).collect()
}
