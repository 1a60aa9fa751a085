//! The `expected_version` of a request's later events on a stream.
//!
//! It must equal the stream's version either before the request, or before that event. Journals
//! check only the first event of each stream, and processes of all releases must agree on that
//! check. So the later expectations are reduced to one for the first event, before the begin.

use std::collections::BTreeMap;

use crate::model::failure::{Failure, FailureKind};
use crate::model::ids::StreamId;
use crate::model::notes::DERIVED_VERSION_KEY;
use crate::model::record::Reason;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::stream::EventDraft;
use crate::model::value::Value;

/// A stream whose first event expects no version, although a later one does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unchecked {
    /// The stream.
    pub stream: StreamId,
    /// The index of its first event.
    first: usize,
    /// The versions before the request that satisfy all of its events. Never empty.
    allowed: Vec<u64>,
}

impl Unchecked {
    /// Makes the first event expect the stream's `current` version if that is allowed, and
    /// otherwise one that the journal will report as a mismatch.
    pub fn pin(&self, request: &mut CoordinationRequest, current: u64) {
        let version = if self.allowed.contains(&current) { current } else { self.allowed[0] };
        if let Value::Map(fields) = &mut request.operations[self.first].body {
            fields.retain(|(name, _)| name != "expected_version");
            let version = i64::try_from(version).unwrap_or(i64::MAX);
            fields.push(("expected_version".into(), version.into()));
            fields.push((DERIVED_VERSION_KEY.into(), Value::Bool(true)));
        }
    }
}

#[derive(Default)]
struct Expectations {
    first: usize,
    events: u64,
    is_checked: bool,
    allowed: Option<Vec<u64>>,
}

/// The streams that need [`Unchecked::pin`], or why no version can satisfy the request.
pub fn unchecked_streams(request: &CoordinationRequest) -> Result<Vec<Unchecked>, Reason> {
    if request.kind != CoordinationType::EventSourcing || request.operations.len() < 2 {
        return Ok(Vec::new());
    }
    let mut streams: BTreeMap<&str, Expectations> = BTreeMap::new();
    for (index, operation) in request.operations.iter().enumerate() {
        let Ok(draft) = EventDraft::of(operation) else { continue };
        let is_checked = draft.expected_version.is_some();
        let new = || Expectations { first: index, is_checked, ..Expectations::default() };
        let stream = streams.entry(draft.stream).or_insert_with(new);
        if let Some(expected) = draft.expected_version {
            let own = [Some(expected), expected.checked_sub(stream.events)];
            let allowed = stream.allowed.get_or_insert_with(|| own.into_iter().flatten().collect());
            allowed.retain(|version| own.contains(&Some(*version)));
            if allowed.is_empty() {
                let message = format!(
                    "operations[{index}] has the expected_version {expected}, which contradicts \
                     that of an earlier event for stream '{}'; nothing was appended: read the \
                     stream again and retry",
                    draft.stream
                );
                let failure = Failure::from(FailureKind::Version).at(operation);
                return Err(Reason::new("transaction.aborted.version", message).with(Some(failure)));
            }
        }
        stream.events += 1;
    }
    let unchecked =
        streams.into_iter().filter(|(_, it)| !it.is_checked).filter_map(|(name, it)| {
            Some(Unchecked {
                stream: StreamId::new(name).ok()?,
                first: it.first,
                allowed: it.allowed?,
            })
        });
    Ok(unchecked.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::request::RequestParts;

    fn request(versions: &[Option<i64>]) -> CoordinationRequest {
        let event = |version: &Option<i64>| {
            let mut fields =
                vec![("expected_version".into(), version.map_or(Value::Null, Value::Int))];
            fields.extend(["store", "type", "stream"].map(|name| (name.into(), "s".into())));
            Value::Map(fields)
        };
        let parts = RequestParts {
            id: "c".into(),
            kind: "event_sourcing".into(),
            stores: vec!["s".into()],
            operations: versions.iter().map(event).collect(),
            timeout_seconds: 1.0,
            consistency: "strong".into(),
            metadata: Value::Map(Vec::new()),
        };
        CoordinationRequest::check(parts).unwrap()
    }

    #[test]
    fn a_check_of_the_first_event_accepts_exactly_the_versions_that_all_events_expect() {
        let choices = [None, Some(0), Some(1), Some(2), Some(3), Some(4)];
        for number in 0..choices.len().pow(3) {
            let versions = [1, 6, 36].map(|digit| choices[number / digit % 6]);
            for current in 0..5_i64 {
                let is_met = |(before, version): (i64, Option<i64>)| {
                    version.is_none_or(|it| it == current || it == current + before)
                };
                let (given, now) = (request(&versions), current.cast_unsigned());
                let mut pinned = given.clone();
                let is_appended = unchecked_streams(&given).is_ok_and(|streams| {
                    for stream in &streams {
                        stream.pin(&mut pinned, now);
                    }
                    let first = EventDraft::of(&pinned.operations[0]).unwrap();
                    first.expected_version.is_none_or(|it| it == now)
                });
                assert_eq!(is_appended, (0..).zip(versions).all(is_met), "{versions:?} {current}");
                assert!(pinned.is_same_work(&given) && given.is_same_work(&pinned));
            }
        }
    }
}
