//! Converts events, subscriptions and parked events.
//!
//! Invariant: an event is stored unchanged, apart from its added id. The error for an invalid event
//! names the key and the expected value.

use std::sync::Arc;
use std::time::Duration;

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};
use unanimity::base::waits::Waits;
use unanimity::events::{BusEvent, OlderEvents, ParkedEvent, SubscribeRequest};
use unanimity::model::value::Value;

use super::subscription::PythonHandler;
use crate::callbacks::call::{HANDLER, Method};
use crate::errors;
use crate::threading::bridge::Shared;
use crate::values::convert::{Class, from_value, value_or};
use crate::values::settings::time;

/// The loop enforces a handler's timeout, and responds only when the attempt has ended.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);

fn invalid(py: Python<'_>, message: &str) -> PyErr {
    errors::exception(py, "InvalidRequest", message, &[("code", "events.invalid")])
}

/// Builds an event from its dict. The keys used are `type` (required), `event_id` (generated if
/// missing) and `stream` (defaults to `coordination_id`, then to the type).
pub(super) fn event(given: &Bound<'_, PyAny>) -> PyResult<BusEvent> {
    let py = given.py();
    if given.cast::<PyDict>().is_err() {
        let kind = given.get_type().name()?;
        return Err(PyTypeError::new_err(format!("event must be a dict, got {kind}")));
    }
    let body = value_or(given, "event", |message| invalid(py, &message))?;
    let Some(kind) = text(py, &body, "type")? else {
        return Err(invalid(py, "event['type'] is required and must be a str"));
    };
    let id = match text(py, &body, "event_id")? {
        Some(id) => id,
        None => mint(py)?,
    };
    let stream = match text(py, &body, "stream")? {
        Some(stream) => stream,
        None => text(py, &body, "coordination_id").unwrap_or(None).unwrap_or_else(|| kind.clone()),
    };
    Ok(BusEvent { body: with_id(body, &id), id, kind, stream })
}

fn text(py: Python<'_>, body: &Value, key: &str) -> PyResult<Option<String>> {
    match body.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Text(text)) if !text.is_empty() => Ok(Some(text.to_string())),
        Some(Value::Text(_)) => Err(invalid(py, &format!("event['{key}'] must not be empty"))),
        Some(other) => {
            let kind = other.kind();
            Err(invalid(py, &format!("event['{key}'] must be a str, got {kind}")))
        }
    }
}

fn mint(py: Python<'_>) -> PyResult<String> {
    static MINT: Class = Class::new("unanimity._base.ids", "mint");
    MINT.get(py)?.call0()?.extract()
}

fn with_id(body: Value, id: &str) -> Value {
    let Value::Map(mut entries) = body else { return body };
    entries.retain(|(key, _)| key != "event_id");
    entries.push(("event_id".into(), Value::from(id)));
    Value::Map(entries)
}

pub(super) fn subscribe_request(
    event_loop: &Arc<Shared>,
    (kind, group, older): (Option<String>, Option<String>, Option<String>),
    handler: &Bound<'_, PyAny>,
    (attempts_max, in_flight_max, seconds, is_limit_given, is_ordered): (
        u32,
        usize,
        f64,
        bool,
        bool,
    ),
    waits: Arc<Waits>,
) -> PyResult<SubscribeRequest> {
    let py = handler.py();
    let function = handler.getattr("__qualname__")?;
    let owner = format!("{function}, subscribed to {:?}", kind.as_deref().unwrap_or("*"));
    let method = Method::new(event_loop, handler.clone().unbind(), true, &owner, HANDLER);
    let timeout = time(py, seconds)?;
    let handler = Arc::new(PythonHandler {
        method,
        timeout,
        group: group.clone(),
        attempts_max,
        is_limit_given,
        is_ordered,
        waits,
    });
    let older = group.is_some().then_some(match older.as_deref() {
        Some("receive") => OlderEvents::Receive,
        Some("skip") => OlderEvents::Skip,
        _ => OlderEvents::InOrder,
    });
    let timeout = NO_TIMEOUT;
    Ok(SubscribeRequest { kind, group, handler, attempts_max, in_flight_max, timeout, older })
}

/// Converts parked events to tuples for `ParkedEvent.from_engine`.
pub(super) fn parked_events(py: Python<'_>, parked: Vec<ParkedEvent>) -> PyResult<Py<PyAny>> {
    let list = PyList::empty(py);
    for one in parked {
        let event = from_value(py, &one.event.body)?;
        let ParkedEvent { event: BusEvent { id, .. }, group, attempts, message, parked_at } = one;
        list.append((event, id, group, attempts, message, parked_at.0))?;
    }
    Ok(list.into_any().unbind())
}
