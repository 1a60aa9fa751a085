//! A request's trace context, stored in its metadata in W3C Trace Context format.
//!
//! It is ignored when requests are compared, because a retried request belongs to a different
//! trace. Invariant: malformed values are ignored.

use super::value::{Entry, Value};

/// The `metadata` key for the trace id, the span id and the sampled flag.
pub const TRACEPARENT: &str = "traceparent";
/// The `metadata` key for vendor-specific trace data.
pub const TRACESTATE: &str = "tracestate";

/// The key of an event's trace context within a process. It is never stored or sent in a body.
pub const EVENT_TRACE_KEY: &str = "unanimity.trace";

/// The entry with which an event continues the trace in a request's metadata.
pub fn event_trace(metadata: &Value) -> Option<Entry> {
    traceparent(metadata)?;
    Some((EVENT_TRACE_KEY.into(), Value::Map(trace_entries(metadata).cloned().collect())))
}

/// Whether a `metadata` key is part of the trace context.
pub fn is_trace_key(key: &str) -> bool {
    key == TRACEPARENT || key == TRACESTATE
}

/// The metadata's `traceparent`, if it is well formed: `00-<32>-<16>-<2>` in hex, and neither id is
/// zero.
pub fn traceparent(metadata: &Value) -> Option<&str> {
    let text = metadata.get(TRACEPARENT)?.as_text()?;
    let lengths: Vec<usize> = text.split('-').map(str::len).collect();
    let is_hex = text.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit());
    let has_ids = text.split('-').skip(1).take(2).all(|id| id.bytes().any(|byte| byte != b'0'));
    (lengths.get(..4) == Some(&[2, 32, 16, 2]) && is_hex && has_ids).then_some(text)
}

/// Whether a `traceparent` has the sampled flag set.
pub fn is_sampled(traceparent: &str) -> bool {
    let flags = traceparent.split('-').nth(3);
    flags.and_then(|flags| u8::from_str_radix(flags, 16).ok()).is_some_and(|flags| flags & 1 == 1)
}

/// The metadata entries that make up the trace context.
pub fn trace_entries(metadata: &Value) -> impl Iterator<Item = &Entry> {
    let entries = if let Value::Map(entries) = metadata { entries.as_slice() } else { &[] };
    entries.iter().filter(|(key, _)| is_trace_key(key))
}

/// Whether two maps are equal, ignoring the keys matched by `is_ignored`.
pub(crate) fn is_equal_ignoring_keys(
    one: &Value,
    other: &Value,
    is_ignored: fn(&str) -> bool,
) -> bool {
    let (Value::Map(ones), Value::Map(others)) = (one, other) else { return one == other };
    let count = |entries: &[Entry]| entries.iter().filter(|(key, _)| !is_ignored(key)).count();
    let has_same = |(key, value): &Entry| is_ignored(key) || other.entry(key) == Some(value);
    count(ones) == count(others) && ones.iter().all(has_same)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn is_same(one: &Value, other: &Value) -> bool {
        is_equal_ignoring_keys(one, other, is_trace_key)
    }

    fn notes(entries: &[(&str, &str)]) -> Value {
        let entries = entries.iter().map(|(key, text)| ((*key).into(), Value::from(*text)));
        Value::Map(entries.collect())
    }

    #[test]
    fn only_a_valid_traceparent_is_used_and_it_has_a_sampled_flag() {
        assert_eq!(traceparent(&notes(&[(TRACEPARENT, PARENT)])), Some(PARENT));
        assert!(is_sampled(PARENT) && !is_sampled(&PARENT.replace("-01", "-02")));
        for id in [&PARENT[3..35], &PARENT[36..52]] {
            let zero = PARENT.replace(id, &"0".repeat(id.len()));
            assert_eq!(traceparent(&notes(&[(TRACEPARENT, &zero)])), None, "{zero}");
        }
        for wrong in ["", "00-01", &PARENT[..52], &PARENT.replace('b', "é"), "--- -"] {
            assert_eq!(traceparent(&notes(&[(TRACEPARENT, wrong)])), None, "{wrong}");
        }
    }

    #[test]
    fn the_trace_does_not_change_the_digest() {
        let plain = notes(&[("who", "me")]);
        let traced = notes(&[(TRACEPARENT, PARENT), ("who", "me"), (TRACESTATE, "a=b")]);
        assert!(is_same(&plain, &traced) && is_same(&traced, &plain));
        let more = notes(&[("who", "me"), ("what", "this")]);
        for other in [&plain, &traced] {
            assert!(!is_same(&more, other) && !is_same(other, &more));
        }
        assert!(!is_same(&notes(&[("who", "you")]), &traced));
        assert_eq!(trace_entries(&traced).count(), 2);
    }
}
