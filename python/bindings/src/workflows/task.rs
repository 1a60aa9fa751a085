//! A request to work on one call of a run, as a Python object.

use pyo3::prelude::*;
use unanimity::model::time::Timestamp;
use unanimity::participants::workflows::DrivenRun;
use unanimity::protocol::workflow::{self, Obstacle, Purpose, TaskAnswer};

use super::activation::policy_of;
use super::values::{
    completion_with, delay_of, json_error, lossy, message_of, packed, recordable, traceback_of,
};
use super::worker::ReplyOnce;
use crate::values::convert::from_value;

/// Only the first response counts, and is sent when the attempt ends. Without one, the task was
/// interrupted.
#[pyclass(frozen)]
pub(crate) struct Task {
    pub(super) run: DrivenRun,
    #[expect(clippy::struct_field_names, reason = "it is the engine's form of the same request")]
    pub(super) task: workflow::Task,
    pub(super) reply: ReplyOnce<TaskAnswer>,
}

#[pymethods]
impl Task {
    #[getter]
    fn token(&self) -> u64 {
        self.run.token
    }

    #[getter]
    fn run_id(&self) -> &str {
        self.run.request.id.as_str()
    }

    #[getter]
    fn incarnation(&self) -> Option<i64> {
        self.run.request.incarnation()
    }

    #[getter]
    fn call(&self) -> u32 {
        self.task.call
    }

    #[getter]
    fn id(&self) -> &str {
        self.task.id.as_str()
    }

    #[getter]
    fn purpose(&self) -> &'static str {
        match self.task.purpose {
            Purpose::Attempt => "attempt",
            Purpose::Isolate => "isolate",
            Purpose::Inspect => "inspect",
            Purpose::Stop => "stop",
            Purpose::Abort => "abort",
        }
    }

    #[getter]
    fn attempt(&self) -> u32 {
        self.task.attempt
    }

    #[getter]
    fn crashes(&self) -> u32 {
        self.task.crashes
    }

    #[getter]
    fn failures(&self) -> u32 {
        self.task.failures
    }

    #[getter]
    fn is_redriven(&self) -> bool {
        self.task.is_redriven
    }

    fn is_last(&self, policy: &Bound<'_, PyAny>, is_outage: bool) -> PyResult<bool> {
        Ok(self.task.is_last(&*policy_of(policy)?, is_outage))
    }

    /// The run, the path and the generation that make up the idempotency key.
    #[getter]
    fn key(&self) -> (&str, &str, u64) {
        match &self.task.key {
            Some(key) => (key.run.as_str(), &key.path, key.generation),
            None => (self.run_id(), self.path(), self.task.generation),
        }
    }

    /// For a child in a rerun: what it inherits.
    fn inheritance(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let value = self.task.inheritance.as_ref().map(|it| it.to_value());
        value.map(|it| from_value(py, &it.map_err(json_error)?)).transpose()
    }

    #[getter]
    fn is_rated(&self) -> bool {
        self.task.is_rated
    }

    #[getter]
    fn is_for_function(&self) -> bool {
        self.task.call == unanimity::model::workflow::history::FUNCTION
    }

    #[getter]
    fn other_stores(&self) -> Vec<(&str, &str)> {
        self.task.other_stores.iter().map(|(store, why)| (store.as_str(), why.as_str())).collect()
    }

    #[getter]
    fn has_chosen_id(&self) -> bool {
        self.task.target.id.is_some()
    }

    #[getter]
    fn path(&self) -> &str {
        &self.task.path
    }

    #[getter]
    fn kind(&self) -> &'static str {
        self.task.target.kind.as_str()
    }

    #[getter]
    fn name(&self) -> &str {
        &self.task.target.name
    }

    #[getter]
    fn module(&self) -> &str {
        &self.task.target.module
    }

    #[getter]
    fn is_compensation(&self) -> bool {
        self.task.compensation.is_some()
    }

    fn labels(&self) -> Vec<(&str, &str)> {
        self.run.request.labels().collect()
    }

    #[getter]
    fn workflow(&self) -> &str {
        self.run.request.operations[0].kind.as_str()
    }

    fn checkpoint(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        self.task.checkpoint.as_ref().map(|value| from_value(py, value)).transpose()
    }

    pub(super) fn arguments(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        from_value(py, &self.task.arguments)
    }

    /// For a compensation: the result of its call.
    fn result(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let result = self.task.compensation.as_ref().and_then(|it| it.result.as_ref());
        result.map(|value| from_value(py, value)).transpose()
    }

    /// For the compensation of a transaction block: its operations.
    fn undoing(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let undoing = self.task.compensation.as_ref().and_then(|it| it.undoing.as_ref());
        undoing.map(|value| from_value(py, value)).transpose()
    }

    #[pyo3(signature = (outcome, bytes_max, at = None))]
    fn completed(
        &self,
        outcome: &Bound<'_, PyAny>,
        bytes_max: usize,
        at: Option<i64>,
    ) -> PyResult<()> {
        let completion = completion_with(packed, outcome, bytes_max)?;
        self.reply.respond(outcome.py(), TaskAnswer::Completed(completion, at.map(Timestamp)))
    }

    #[pyo3(signature = (error, summary, is_outage, bytes_max, is_in_doubt = false, policy = None))]
    #[expect(clippy::too_many_arguments, reason = "mirrors the fields of a failure")]
    fn failed(
        &self,
        error: &Bound<'_, PyAny>,
        summary: &Bound<'_, PyAny>,
        is_outage: bool,
        bytes_max: usize,
        is_in_doubt: bool,
        policy: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<()> {
        let (py, summary) = (error.py(), lossy(summary)?);
        let error = recordable(error, "error", bytes_max)?;
        self.reply.respond(
            py,
            TaskAnswer::Failed {
                message: message_of(&error),
                error,
                summary,
                is_outage,
                is_in_doubt,
                policy: policy.map(policy_of).transpose()?,
            },
        )
    }

    #[pyo3(signature = (seconds, is_in_doubt = false))]
    fn retry_after(&self, py: Python<'_>, seconds: f64, is_in_doubt: bool) -> PyResult<()> {
        let answer = if is_in_doubt { TaskAnswer::RetryInDoubt } else { TaskAnswer::RetryAfter };
        self.reply.respond(py, answer(delay_of(seconds)))
    }

    #[pyo3(signature = (message, is_bug, traceback = None, *, is_for_store = false))]
    fn needs_code(
        &self,
        message: &Bound<'_, PyAny>,
        is_bug: bool,
        traceback: Option<&Bound<'_, PyAny>>,
        is_for_store: bool,
    ) -> PyResult<()> {
        let (py, message, traceback) = (message.py(), lossy(message)?, traceback_of(traceback)?);
        let obstacle = if is_for_store { Obstacle::OtherStore } else { Obstacle::Code };
        self.reply.respond(py, TaskAnswer::NeedsCode { message, is_bug, traceback, obstacle })
    }

    fn met_lost_commit(&self, message: &Bound<'_, PyAny>) -> PyResult<()> {
        let (py, message, obstacle) = (message.py(), lossy(message)?, Obstacle::LostCommit);
        let answer = TaskAnswer::NeedsCode { message, is_bug: false, traceback: None, obstacle };
        self.reply.respond(py, answer)
    }

    fn pending(&self, py: Python<'_>) -> PyResult<()> {
        self.reply.respond(py, TaskAnswer::Pending)
    }
}
