//! Stores an event's trace context where only this release and later ones see it.
//!
//! Invariant: an earlier release, or another program, decodes exactly the body that was published.

use crate::model::trace::EVENT_TRACE_KEY;
use crate::model::value::Value;

const TYPE_KEY: &str = "type";

/// A body as it was published.
pub fn without_trace(body: &Value) -> Value {
    let Value::Map(entries) = body else { return body.clone() };
    Value::Map(entries.iter().filter(|(key, _)| key != EVENT_TRACE_KEY).cloned().collect())
}

/// The text for the `body` column of a SQL bus.
///
/// Earlier releases insert rows by position, so the tables cannot get another column. The trace is
/// therefore a first value of the key "type", which the type replaces when they build the dict.
pub fn to_column(body: &Value) -> String {
    let Some(trace) = body.get(EVENT_TRACE_KEY) else { return body.to_json() };
    let mut stored = without_trace(body);
    if let Value::Map(entries) = &mut stored
        && let Some(at) = entries.iter().position(|(key, _)| key == TYPE_KEY)
    {
        entries.insert(at, (TYPE_KEY.into(), trace.clone()));
    }
    stored.to_json()
}

/// The inverse of [`to_column`]. A body that this version cannot parse is delivered as a string.
/// Its handler then rejects it, and it is parked.
pub fn from_column(text: &str) -> Value {
    let mut body = Value::from_json(text).unwrap_or_else(|_| text.into());
    if let Value::Map(entries) = &mut body
        && let Some(at) =
            entries.windows(2).position(|it| it.iter().all(|(key, _)| key == TYPE_KEY))
    {
        entries[at].0 = EVENT_TRACE_KEY.into();
    }
    body
}
