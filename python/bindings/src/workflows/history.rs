//! The history of a run, as Python objects. Values are converted only on request, because the
//! history stores what they share only once.

use std::collections::BTreeMap;
use std::sync::Arc;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyTuple};
use unanimity::model::decode::Decode;
use unanimity::model::notes::OPTIONS_KEY;
use unanimity::model::time::Timestamp;
use unanimity::model::value::Value;
use unanimity::model::workflow::history::{
    CallNumber, Entry, Event, Failure, HISTORY_VERSION, Scheduled, Stored,
};
use unanimity::model::workflow::queue::RunOptions;
use unanimity::model::workflow::run::{Message, RunLog, call_id};
use unanimity::protocol::workflow::{Call, FailedAttempt, Failures, History};

use super::activation::{policy_of, unknown};
use super::values::{
    body_of, completion_of, json_error, lossy, message_row, outcome_of, recordable, text_of,
    topic_of,
};
use crate::service::coordinator::checked_id;
use crate::values::convert::from_value;

/// The number, time, message and traceback of a failed attempt.
type FailureRow<'a> = (u32, i64, &'a str, Option<&'a str>);

fn rows_of(failures: &Failures) -> Vec<FailureRow<'_>> {
    fn row(it: &FailedAttempt) -> FailureRow<'_> {
        (it.attempt, it.at.0, &it.message, it.traceback.as_deref())
    }
    failures.all().iter().map(row).collect()
}

/// Serializes a run's records, so that they can also be sent to another process.
pub(crate) fn text_of_log(log: Option<RunLog>) -> PyResult<Option<String>> {
    let text = log.map(|log| serde_json::to_string(&(log.batches, log.messages)));
    text.transpose().map_err(json_error)
}

/// The calls of a run, and what its function has received.
#[pyclass(frozen)]
pub(crate) struct RunHistory(pub(super) Arc<History>);

/// The inverse of [`text_of_log`].
pub(super) fn log_of(text: &str) -> PyResult<RunLog> {
    let (batches, messages) = Decode::decode(text).map_err(json_error)?;
    Ok(RunLog { batches, messages, ..RunLog::default() })
}

#[pymethods]
impl RunHistory {
    /// Parses the result of `read_run`. `converted` replaces its history.
    #[new]
    #[pyo3(signature = (text, converted = None))]
    fn new(text: &str, converted: Option<&Bound<'_, PyList>>) -> PyResult<Self> {
        let mut log = log_of(text)?;
        if let Some(converted) = converted {
            let mut entries = entries_of(converted)?;
            let (version, converted) = (HISTORY_VERSION, entries.len());
            entries.push(Entry::started(version, converted, 0));
            log.batches = vec![entries.into()];
        }
        Ok(Self(Arc::new(History::of(&log))))
    }

    /// Whether the run has a history in the current format.
    #[getter]
    fn is_recorded(&self) -> bool {
        self.0.version.is_some()
    }

    #[getter]
    fn is_aborted(&self) -> bool {
        self.0.abort_reason.is_some()
    }

    /// The outcome of the run, if it was aborted.
    fn aborted<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyDict>>> {
        self.0.aborted().map(|it| outcome_of(py, &it)).transpose()
    }

    /// Whether anyone has asked to cancel the run. Its deadline does not count.
    #[getter]
    fn has_cancel_request(&self) -> bool {
        self.0.has_cancel_request()
    }

    /// The deadline of the run, given the metadata of its request.
    fn deadline(&self, metadata: &Bound<'_, PyAny>) -> PyResult<Option<i64>> {
        let metadata = recordable(metadata, "metadata", usize::MAX)?;
        let text = metadata.get(OPTIONS_KEY).and_then(Value::as_text).unwrap_or("{}");
        let given: RunOptions = Decode::decode(text).map_err(json_error)?;
        let options = self.0.options.as_deref().unwrap_or(&given);
        Ok(self.0.deadline(options, &metadata).map(|at| at.0))
    }

    /// The number of earlier generations.
    #[getter]
    fn generation(&self) -> u64 {
        self.0.generation_number()
    }

    /// Whether a pivot has succeeded, or is in progress.
    #[getter]
    fn may_be_past_pivot(&self) -> bool {
        self.0.may_be_past_pivot()
    }

    /// When the function began, if that was later than the start of the run.
    #[getter]
    fn began_at(&self) -> Option<i64> {
        self.0.began_at.map(|at| at.0)
    }

    /// The arguments of the function, unless this is the first generation.
    fn arguments(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        self.0.generation.as_ref().map(|it| from_value(py, &it.arguments)).transpose()
    }

    /// The number of values in each stream.
    fn streams(&self) -> BTreeMap<&str, u64> {
        self.0.streams.lengths().iter().map(|(name, length)| (&**name, *length)).collect()
    }

    /// The position, value and publishing call of the last `most` values of a stream.
    fn stream_values<'py>(
        &self,
        py: Python<'py>,
        stream: &str,
        most: usize,
    ) -> PyResult<Bound<'py, PyList>> {
        let rows = PyList::empty(py);
        for it in self.0.streams.values().rev().filter(|it| it.stream == stream).take(most) {
            let source = it.source.as_ref().map(|(call, name, attempt)| (call, &**name, attempt));
            rows.append((it.position, from_value(py, &it.value)?, source))?;
        }
        rows.reverse()?;
        Ok(rows)
    }

    /// The errors of the function that have parked the run, or have caused its compensations.
    fn function_errors(&self) -> Vec<FailureRow<'_>> {
        rows_of(&self.0.function_errors)
    }

    fn calls(&self) -> Vec<RecordedCall> {
        let call = |number: &CallNumber| RecordedCall(Arc::clone(&self.0), *number);
        self.0.calls.keys().map(call).collect()
    }

    /// The names of a remote start's positional arguments. `None` unless a worker has completed
    /// the run's options.
    fn parameters(&self) -> Option<Vec<&str>> {
        Some(self.0.options.as_ref()?.parameters.iter().map(|name| &**name).collect())
    }

    fn has_message(&self, id: &str) -> bool {
        self.0.has_message(id)
    }

    fn patches(&self) -> Vec<&str> {
        self.0.patches.iter().map(|name| &**name).collect()
    }

    /// The number of values that the function has published.
    fn published(&self) -> u64 {
        self.0.streams.count_of_function()
    }

    /// Each event that the function has received: its kind, its time, and the path of its call or
    /// the id of its message.
    fn events(&self) -> Vec<(&'static str, i64, &str)> {
        let path = |call| self.0.calls.get(call).map_or("", |it: &Call| &it.scheduled.path);
        let events = self.0.events.iter().map(|(event, at)| match event {
            Event::Result(call) => ("result", at.0, path(call)),
            Event::Message(id) => ("message", at.0, id.as_str()),
            Event::Time => ("time", at.0, ""),
            Event::FunctionEnded => ("ended", at.0, ""),
        });
        events.collect()
    }

    fn message<'py>(&self, py: Python<'py>, id: &str) -> PyResult<Option<Bound<'py, PyTuple>>> {
        self.0.message(id).map(|message| message_row(py, message)).transpose()
    }

    /// The id, topic and time of each message, and whether it was delivered to the function.
    fn messages(&self) -> Vec<(&str, &str, i64, bool)> {
        let messages = self.0.messages();
        messages
            .map(|(it, is_delivered)| (&*it.id, topic_of(it), it.sent_at.0, is_delivered))
            .collect()
    }
}

/// A call or a compensation in a history.
#[pyclass(frozen)]
pub(crate) struct RecordedCall(Arc<History>, CallNumber);

impl RecordedCall {
    fn call(&self) -> &Call {
        &self.0.calls[&self.1]
    }
}

fn missing() -> PyErr {
    PyValueError::new_err("a value is missing from the history")
}

#[pymethods]
impl RecordedCall {
    #[getter]
    fn number(&self) -> CallNumber {
        self.1
    }

    #[getter]
    fn path(&self) -> &str {
        &self.call().scheduled.path
    }

    #[getter]
    fn name(&self) -> &str {
        &self.call().scheduled.target.name
    }

    #[getter]
    fn kind(&self) -> &'static str {
        self.call().scheduled.target.kind.as_str()
    }

    #[getter]
    fn is_read_only(&self) -> bool {
        self.call().scheduled.target.is_read_only
    }

    #[getter]
    fn is_compensation(&self) -> bool {
        self.call().scheduled.undoes.is_some()
    }

    #[getter]
    fn is_reused(&self) -> bool {
        self.call().scheduled.origin.as_ref().is_some_and(|it| it.is_reused && it.index.is_some())
    }

    #[getter]
    fn started_at(&self) -> i64 {
        self.call().scheduled.at.0
    }

    #[getter]
    fn completed_at(&self) -> Option<i64> {
        self.call().completed.as_ref().map(|(at, _)| at.0)
    }

    #[getter]
    fn state(&self) -> &'static str {
        self.0.state_of(self.call())
    }

    #[getter]
    fn needs_code(&self) -> bool {
        self.call().completed.is_none() && self.call().attempts.needs_code
    }

    #[getter]
    fn attempts(&self) -> u32 {
        self.call().attempts.count
    }

    #[getter]
    fn next_attempt_at(&self) -> Option<i64> {
        self.call().attempts.due.map(|at| at.0)
    }

    /// The error with which the call has ended, or else that of its latest attempt.
    #[getter]
    fn error(&self) -> Option<&str> {
        let call = self.call();
        match &call.completed {
            Some((_, completion)) => completion.error_message(),
            None => call.attempts.last_error(),
        }
    }

    /// The first failed attempt, and the latest ones.
    fn errors(&self) -> Vec<FailureRow<'_>> {
        rows_of(&self.call().attempts.errors)
    }

    /// The traceback of the error with which the call has ended.
    #[getter]
    fn traceback(&self) -> Option<&str> {
        self.call().completed.as_ref()?.1.traceback()
    }

    /// The reasons that operators gave for retries.
    fn redrives(&self) -> Vec<String> {
        self.call().attempts.redrives.clone()
    }

    /// The reason of the operator who has resolved it.
    fn resolution(&self) -> Option<&str> {
        self.0.resolution_of(self.1)
    }

    /// The id of the call within this run.
    fn id_in(&self, py: Python<'_>, run_id: &str) -> PyResult<String> {
        let default = call_id(&checked_id(py, run_id)?, self.1);
        Ok(self.call().scheduled.target.id.as_ref().unwrap_or(&default).to_string())
    }

    fn arguments(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        from_value(py, &self.0.values.get(&self.call().scheduled.arguments).ok_or_else(missing)?)
    }

    /// For a transaction block with a compensation: the operations of the compensation.
    fn undoing(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let Some(stored) = &self.call().scheduled.undoing else { return Ok(None) };
        from_value(py, &self.0.values.get(stored).ok_or_else(missing)?).map(Some)
    }

    fn checkpoint(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        self.call().checkpoint.as_ref().map(|it| from_value(py, &it.value)).transpose()
    }

    /// None if the call is open.
    fn outcome<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyDict>>> {
        if self.call().completed.is_none() {
            return Ok(None);
        }
        outcome_of(py, &self.0.completion_of(self.call()).ok_or_else(missing)?).map(Some)
    }
}

/// Converts the tuples that `_workflows.older.legacy_runs` builds from the records of an earlier
/// release.
pub(super) fn entries_of(entries: &Bound<'_, PyList>) -> PyResult<Vec<Entry>> {
    entries.iter().map(|entry| entry_of(entry.cast()?)).collect()
}

fn entry_of(entry: &Bound<'_, PyTuple>) -> PyResult<Entry> {
    let item = |index| entry.get_item(index);
    let text = |index| text_of(&item(index)?);
    let stored =
        |value: Bound<'_, PyAny>| recordable(&value, "value", usize::MAX).map(Stored::Inline);
    let at = Timestamp(item(1)?.extract()?);
    let delivered = |event| Entry::Delivered { event, at };
    Ok(match text(0)?.as_str() {
        "scheduled" => Entry::Scheduled(Scheduled {
            call: item(2)?.extract()?,
            at,
            path: text(3)?,
            target: Arc::clone(&policy_of(&item(4)?)?.target),
            arguments: stored(item(5)?)?,
            undoing: Some(item(6)?).filter(|it| !it.is_none()).map(stored).transpose()?,
            undoes: item(7)?.extract()?,
            is_after_pivot: item(8)?.extract()?,
            origin: None,
            draws: None,
        }),
        "failed" => Entry::AttemptFailed {
            call: item(2)?.extract()?,
            at,
            attempt: item(3)?.extract()?,
            failure: Failure::Requested,
            message: lossy(&item(4)?)?,
            due: None,
            is_in_doubt: false,
            is_outage: false,
            traceback: Vec::new(),
        },
        "parked" => Entry::Parked { call: item(2)?.extract()?, at },
        "child" => Entry::ChildStarted { call: item(2)?.extract()? },
        "completed" => {
            let completion = completion_of(&item(4)?, usize::MAX)?;
            let completion = completion.map_value(|value| Some(Stored::Inline(value.clone())));
            let (call, attempts) = (item(2)?.extract()?, item(3)?.extract()?);
            Entry::Completed { call, at, attempts, completion: completion.ok_or_else(missing)? }
        }
        "imported" => {
            let body = body_of(&text(3)?, &item(4)?, usize::MAX)?;
            Entry::Imported(Arc::new(Message { id: text(2)?, sent_at: at, body, lender: None }))
        }
        "patched" => Entry::Patched { name: text(2)? },
        "result" => delivered(Event::Result(item(2)?.extract()?)),
        "message" => delivered(Event::Message(text(2)?)),
        "time" => delivered(Event::Time),
        "ended" => delivered(Event::FunctionEnded),
        other => return Err(unknown("entry", other)),
    })
}
