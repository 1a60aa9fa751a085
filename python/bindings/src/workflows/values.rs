//! Converts the outcomes and messages of workflow runs.
//!
//! In Python, an outcome is a dict with the key `value`, `error` or `stopped`. Invariant: a value
//! that the journal would reject raises `InvalidRequest` here, before the machine sees it.

use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString, PyTuple};
use unanimity::model::size::shortened;
use unanimity::model::value::{Text, Value};
use unanimity::model::workflow::history::Completion;
use unanimity::model::workflow::run::{Message, MessageBody};
use unanimity::model::workflow::traceback::Traceback;

use crate::errors;
use crate::once::intern;
use crate::values::budget::Budget;
use crate::values::convert::{from_value, value_or, value_within};

/// The topic that cancels a run. It is also the id of every cancellation.
pub(super) const CANCEL_TOPIC: &str = unanimity::model::workflow::run::CANCEL_ID;
/// The topic that retries whatever is parked in a run.
pub(super) const RETRY_TOPIC: &str = "unanimity.retry";
/// The topic that makes a queue or a schedule drop the records that it no longer needs.
pub(super) const COMPACT_TOPIC: &str = "unanimity.compact";
/// The longest delay between two attempts.
const DELAY_MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// How many times the bound on a list's JSON exceeds that of its packed form.
const PACKING_RATIO_MAX: usize = 5;

/// Converts the delay before an attempt.
pub(super) fn delay_of(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).map_or(DELAY_MAX, |it| it.min(DELAY_MAX))
}

/// Converts a value that is called `what` in errors.
pub(super) fn recordable(
    object: &Bound<'_, PyAny>,
    what: &str,
    bytes_max: usize,
) -> PyResult<Value> {
    let invalid = |message| errors::invalid(object.py(), message);
    let value = value_or(object, what, invalid)?;
    within_limit(object.py(), value, what, bytes_max)
}

fn within_limit(py: Python<'_>, value: Value, what: &str, bytes_max: usize) -> PyResult<Value> {
    match value.json_size_over(bytes_max) {
        None => Ok(value),
        Some(bytes) => Err(errors::invalid(
            py,
            format!(
                "the {what} is {} MiB, but the journal's limit for it is {} MiB; store large \
                 content elsewhere and pass a reference to it",
                bytes.div_ceil(1 << 20),
                bytes_max >> 20
            ),
        )),
    }
}

/// Like [`recordable`], for the arguments or the result of a call. It packs long lists of floats,
/// which saves the machine many passes over their items.
pub(super) fn packed(object: &Bound<'_, PyAny>, what: &str, bytes_max: usize) -> PyResult<Value> {
    let mut budget = Budget::unlimited();
    budget.packs_floats = true;
    let value = value_within(object, &mut budget)
        .map_err(|bad| bad.into_error(what, |message| errors::invalid(object.py(), message)))?;
    // The limit applies to the text.
    if value.json_size_bound() <= bytes_max / PACKING_RATIO_MAX {
        return Ok(value);
    }
    let unpacked = if value.has_packed() { value.unpacked().into_owned() } else { value };
    within_limit(object.py(), unpacked, what, bytes_max)
}

pub(super) fn json_error(error: serde_json::Error) -> PyErr {
    PyValueError::new_err(error.to_string())
}

/// Converts the text of an error, which may contain lone surrogates.
pub(super) fn lossy(text: &Bound<'_, PyAny>) -> PyResult<String> {
    Ok(text.cast::<PyString>()?.to_string_lossy().into_owned())
}

pub(super) fn text_of(text: &Bound<'_, PyAny>) -> PyResult<Text> {
    Ok(text.cast::<PyString>()?.to_str()?.into())
}

pub(super) fn traceback_of(text: Option<&Bound<'_, PyAny>>) -> PyResult<Option<Traceback>> {
    Ok(text.map(lossy).transpose()?.map(Traceback::from))
}

/// The class and the message of a serialized error. A cancellation has only its reason.
pub(super) fn message_of(error: &Value) -> String {
    let field = |name| error.get(name).and_then(Value::as_text).filter(|text| !text.is_empty());
    let class = field("type").and_then(|name| name.rsplit([':', '.']).next());
    shortened(match (class, field("masked_text").or_else(|| field("text"))) {
        (None | Some("WorkflowCancelled"), Some(text)) => text.to_owned(),
        (Some(class), Some(text)) => format!("{class}: {text}"),
        (class, None) => class.unwrap_or("error").to_owned(),
    })
}

pub(super) fn completion_of(outcome: &Bound<'_, PyAny>, bytes_max: usize) -> PyResult<Completion> {
    completion_with(recordable, outcome, bytes_max)
}

/// Like [`completion_of`], with a conversion for the result.
pub(super) fn completion_with(
    convert: fn(&Bound<'_, PyAny>, &str, usize) -> PyResult<Value>,
    outcome: &Bound<'_, PyAny>,
    bytes_max: usize,
) -> PyResult<Completion> {
    let (py, outcome) = (outcome.py(), outcome.cast::<PyDict>()?);
    if let Some(value) = outcome.get_item(intern!(py, "value"))? {
        return Ok(Completion::Returned(convert(&value, "result", bytes_max)?));
    }
    if let Some(error) = outcome.get_item("error")? {
        let error = recordable(&error, "error", bytes_max)?;
        let had_no_effect = outcome.contains("refused")?;
        return Ok(Completion::Raised { message: message_of(&error), error, had_no_effect });
    }
    let message = outcome.get_item("stopped")?;
    let message = message.ok_or_else(|| PyValueError::new_err("the outcome is empty"))?;
    let cause: Option<String> = outcome.get_item("cause")?.map(|it| it.extract()).transpose()?;
    let cause = serde_json::from_value(cause.into()).map_err(json_error)?;
    Ok(Completion::Stopped { message: shortened(lossy(&message)?), cause })
}

pub(super) fn outcome_of<'py>(
    py: Python<'py>,
    completion: &Completion,
) -> PyResult<Bound<'py, PyDict>> {
    let outcome = PyDict::new(py);
    match completion {
        Completion::Returned(value) => {
            outcome.set_item(intern!(py, "value"), from_value(py, value)?)?;
        }
        Completion::Raised { error, had_no_effect, .. } => {
            outcome.set_item("error", from_value(py, error)?)?;
            if *had_no_effect {
                outcome.set_item("refused", true)?;
            }
        }
        Completion::Stopped { message, .. } => {
            outcome.set_item("stopped", message)?;
            if let Some(cause) = serde_json::json!(completion.cause()).as_str() {
                outcome.set_item("cause", cause)?;
            }
        }
    }
    Ok(outcome)
}

pub(crate) fn body_of(
    topic: &str,
    value: &Bound<'_, PyAny>,
    bytes_max: usize,
) -> PyResult<MessageBody> {
    Ok(match topic {
        CANCEL_TOPIC => MessageBody::cancel(lossy(value.str()?.as_any())?),
        COMPACT_TOPIC => MessageBody::Compact,
        RETRY_TOPIC => MessageBody::Retry { call: None, reason: lossy(value).ok() },
        _ => MessageBody::Value {
            topic: topic.into(),
            value: recordable(value, "message", bytes_max)?,
        },
    })
}

pub(super) fn topic_of(message: &Message) -> &str {
    match &message.body {
        MessageBody::Value { topic, .. } => topic,
        _ => CANCEL_TOPIC,
    }
}

/// Converts a message for the function to its id, topic, value and time, and whether it is the
/// cancellation at a deadline.
pub(super) fn message_row<'py>(
    py: Python<'py>,
    message: &Message,
) -> PyResult<Bound<'py, PyTuple>> {
    let value = match &message.body {
        MessageBody::Value { value, .. } => from_value(py, value)?,
        MessageBody::Cancel { reason, .. } => PyString::new(py, reason).into_any().unbind(),
        _ => py.None(),
    };
    let is_timeout = matches!(message.body, MessageBody::Cancel { is_timeout: true, .. });
    (message.id.as_str(), topic_of(message), value, message.sent_at.0, is_timeout).into_pyobject(py)
}
