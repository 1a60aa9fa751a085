//! The bus messages of a choreographed saga: the routing slip and the final outcome.
//!
//! Invariants: a slip survives an encoding round trip unchanged. A hop's message id is stable
//! within an attempt, so a bus that tracks ids drops duplicates. It differs from the ids of an
//! earlier saga with the same id, which the bus may remember. No message can cause a panic.

use std::sync::Arc;

use crate::events::BusEvent;
use crate::journal::StoredCoordination;
use crate::model::decode::Decode;
use crate::model::failure::Failure as Cause;
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::operation::Operation;
use crate::model::record::Reason;
use crate::model::request::CoordinationRequest;
use crate::model::step::{StepState, StepSummary, Work};
use crate::model::time::Timestamp;
use crate::model::value::{Entry, Value};
use crate::model::workflow::traceback::{StepTraceback, TRACEBACK_KEY};
use crate::protocol::RouteEnd;
use crate::protocol::choreography::Route;

/// The type of the message that reports a saga's outcome.
pub(super) const ENDED: &str = "unanimity.ended";

const BEGAN_AT: &str = "began_at";

/// The type of the outcomes that only this process receives.
pub(super) fn ended_for(owner: &InstanceId) -> String {
    format!("{ENDED}:{owner}")
}

/// Begins the type of a routing slip, and the name of the group that handles it.
pub const SLIP_PREFIX: &str = "unanimity.step:";

/// The message type of the slips for a store.
pub(super) fn kind_for(store: &StoreName) -> String {
    format!("{SLIP_PREFIX}{store}")
}

/// A routing slip: the saga's request and its progress along the route.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct RoutingSlip {
    pub(super) request: Arc<CoordinationRequest>,
    /// The time in the saga's begin record. Version 0.4.0 drops it when it forwards a slip.
    pub(super) began_at: Option<Timestamp>,
    /// The type for the outcome, if not [`ENDED`]. Version 0.4.0 drops this too.
    pub(super) reply_to: Option<String>,
    /// The attempt number with which the slip was sent.
    pub(super) attempt: u32,
    /// The current position on the route.
    pub(super) position: usize,
    /// Whether operations are being executed or compensated.
    pub(super) work: Work,
    /// The results of operations by id, in order of completion.
    pub(super) results: Vec<Entry>,
    /// Why the saga is being compensated.
    pub(super) failure: Option<Failure>,
    /// Whether the hop ids include a hash. Slips from version 0.1.0 have none, and their hops must
    /// still be found after an upgrade.
    pub(super) hashes_hop_ids: bool,
}

/// The failed operation and its error.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Failure {
    pub(super) operation: String,
    pub(super) message: String,
    /// The latest traceback, with the number of its attempt.
    pub(super) traceback: Option<StepTraceback>,
    /// A slip of an earlier release has none.
    pub(super) cause: Option<Cause>,
}

impl Failure {
    /// The failure that an aborted hop has recorded.
    pub(super) fn of(operation: String, hop: &StoredCoordination) -> Self {
        let message = hop.outcome.as_ref().and_then(|outcome| outcome.message.clone());
        let mut tracebacks = hop.steps.iter().flat_map(|step| &step.tracebacks);
        let traceback = tracebacks.rfind(|it| it.work == Work::Execute).cloned();
        let message = message.unwrap_or_else(|| NO_REASON.to_owned());
        Self { operation, message, traceback, cause: hop.failure() }
    }
}

pub(super) const NO_REASON: &str = "no reason given";

/// The message that follows a hop.
pub(super) enum Next {
    /// The slip for the next or previous hop.
    Hop(RoutingSlip),
    /// The saga's outcome.
    End(RouteEnd),
}

fn entry(key: &str, value: Value) -> Entry {
    (key.into(), value)
}

fn text(body: &Value, key: &str) -> Result<String, String> {
    let found = body.get(key).and_then(Value::as_text);
    found.map(str::to_owned).ok_or_else(|| format!("the field '{key}' is missing or not a string"))
}

fn cause_entry(cause: Option<&Cause>) -> Entry {
    let json = cause.and_then(|it| serde_json::to_string(it).ok());
    entry("cause", json.map_or(Value::Null, |it| Value::Text(it.into())))
}

fn cause_in(body: &Value) -> Option<Cause> {
    Cause::decode(body.get("cause")?.as_text()?).ok()
}

fn number(body: &Value, key: &str) -> Result<u64, String> {
    let found = body.get(key).and_then(Value::as_int).and_then(|number| u64::try_from(number).ok());
    found.ok_or_else(|| format!("the field '{key}' is missing or not a non-negative integer"))
}

impl RoutingSlip {
    /// A saga's first slip.
    pub(super) fn first(
        request: Arc<CoordinationRequest>,
        attempt: u32,
        began_at: Timestamp,
    ) -> Self {
        Self {
            request,
            began_at: Some(began_at),
            reply_to: None,
            attempt,
            position: 0,
            work: Work::Execute,
            results: Vec::new(),
            failure: None,
            hashes_hop_ids: true,
        }
    }

    /// The id of one of the saga's messages.
    pub(super) fn message_id(&self, part: std::fmt::Arguments<'_>) -> String {
        let id = &self.request.id;
        self.began_at.map_or_else(|| format!("{id}/{part}"), |at| format!("{id}/{part}@{}", at.0))
    }

    fn begin_entry(&self) -> Entry {
        entry(BEGAN_AT, self.began_at.map_or(Value::Null, |at| Value::Int(at.0)))
    }

    /// The message that follows this slip.
    pub(super) fn event_for(&self, next: &Next, route: &Route) -> Result<BusEvent, String> {
        match next {
            Next::Hop(slip) => slip.to_event(route),
            Next::End(end) => end_event(self, end),
        }
    }

    /// The index of the current operation.
    pub(super) fn operation(&self, route: &Route) -> Result<usize, String> {
        route
            .operation_at(self.position)
            .ok_or_else(|| format!("the route has no position {}", self.position))
    }

    pub(super) fn to_event(&self, route: &Route) -> Result<BusEvent, String> {
        let operation = &self.request.operations[self.operation(route)?];
        let request = serde_json::to_string(&*self.request).map_err(|error| error.to_string())?;
        let id = &self.request.id;
        let kind = kind_for(&operation.store);
        let count = |number: usize| Value::Int(i64::try_from(number).unwrap_or(i64::MAX));
        let failure = self.failure.as_ref().map_or(Value::Null, |failure| {
            let mut entries = vec![
                entry("operation_id", failure.operation.as_str().into()),
                entry("message", failure.message.as_str().into()),
                cause_entry(failure.cause.as_ref()),
            ];
            if let Some(StepTraceback { attempt, text, .. }) = &failure.traceback {
                entries.push(entry("attempt", Value::Int(i64::from(*attempt))));
                entries.push(entry(TRACEBACK_KEY, text.as_str().into()));
            }
            Value::Map(entries)
        });
        let body = Value::Map(vec![
            entry("type", kind.as_str().into()),
            entry("coordination_id", id.as_str().into()),
            entry("walk", Value::Int(i64::from(self.attempt))),
            entry("place", count(self.position)),
            entry("work", self.work.as_str().into()),
            entry("results", Value::Map(self.results.clone())),
            entry("failure", failure),
            entry("request", Value::Text(request.into())),
            entry("marks_stops", Value::Bool(self.hashes_hop_ids)),
            self.begin_entry(),
            entry("reply_to", self.reply_to.as_deref().map_or(Value::Null, Value::from)),
        ]);
        let (attempt, position, work) = (self.attempt, self.position, self.work.as_str());
        Ok(BusEvent {
            id: self.message_id(format_args!("{attempt}/{position}/{work}")),
            kind,
            stream: id.to_string(),
            body,
        })
    }

    pub(super) fn from_event(event: &BusEvent) -> Result<Self, String> {
        let body = &event.body;
        let request: CoordinationRequest =
            Decode::decode(&text(body, "request")?).map_err(|error| error.to_string())?;
        let failure = match body.get("failure") {
            None | Some(Value::Null) => None,
            Some(failure) => Some(Failure {
                operation: text(failure, "operation_id")?,
                message: text(failure, "message")?,
                cause: cause_in(failure),
                traceback: text(failure, TRACEBACK_KEY).ok().map(|text| {
                    let attempt = number(failure, "attempt").ok().and_then(|it| it.try_into().ok());
                    StepTraceback { work: Work::Execute, attempt: attempt.unwrap_or(1), text }
                }),
            }),
        };
        Ok(Self {
            request: Arc::new(request),
            began_at: began_at(body),
            reply_to: text(body, "reply_to").ok(),
            attempt: u32::try_from(number(body, "walk")?).map_err(|error| error.to_string())?,
            position: usize::try_from(number(body, "place")?).map_err(|error| error.to_string())?,
            work: match text(body, "work")?.as_str() {
                "compensate" => Work::Compensate,
                _ => Work::Execute,
            },
            results: results(body),
            failure,
            hashes_hop_ids: body.get("marks_stops") == Some(&Value::Bool(true)),
        })
    }

    /// Advances after the operation succeeded, recording its result.
    pub(super) fn done(mut self, route: &Route, operation: &str, result: Value) -> Next {
        self.results.push((operation.into(), result));
        self.position += 1;
        if self.position < route.length() { Next::Hop(self) } else { Next::End(self.end()) }
    }

    /// Reverses direction after the operation failed permanently. The store that ran it has already
    /// undone its effects.
    pub(super) fn failed(mut self, failure: Failure) -> Next {
        self.failure = Some(failure);
        self.work = Work::Compensate;
        self.back()
    }

    /// Whether the slip is on its way back, and this operation has nothing to undo.
    pub(super) fn skips(&self, operation: usize) -> bool {
        self.work == Work::Compensate && self.request.operations[operation].needs_no_undo()
    }

    /// Moves to the previous operation, once this one is compensated or needs no compensation.
    pub(super) fn back(mut self) -> Next {
        match self.position.checked_sub(1) {
            Some(before) => {
                self.position = before;
                Next::Hop(self)
            }
            None => Next::End(self.end()),
        }
    }

    fn end(&self) -> RouteEnd {
        let undone = self.failure.as_ref().map(|failure| {
            let message = format!("operation '{}' failed: {}", failure.operation, failure.message);
            let step = self.request.operations.iter().find(|it| it.id == failure.operation);
            let cause = failure.cause.clone().zip(step).map(|(cause, step)| cause.at(step));
            Reason::new("transaction.aborted.step", message).with(cause)
        });
        let steps = self.request.operations.iter().map(|operation| self.summary(operation));
        RouteEnd { undone, steps: steps.collect() }
    }

    fn summary(&self, step: &Operation) -> StepSummary {
        let operation = step.id.as_str();
        let result = self.results.iter().find(|(id, _)| id == operation).map(|(_, value)| value);
        let failure = self.failure.as_ref().filter(|failure| failure.operation == operation);
        let state = match (result, &self.failure) {
            (Some(_), Some(_)) if !step.needs_no_undo() => StepState::Compensated,
            (Some(_), _) => StepState::Completed,
            (None, _) if failure.is_some() => StepState::Failed,
            (None, _) => StepState::Pending,
        };
        StepSummary {
            operation_id: operation.to_owned(),
            state,
            attempts: u32::from(state != StepState::Pending),
            compensation_attempts: u32::from(state == StepState::Compensated),
            result: result.cloned(),
            note: failure.map(|failure| failure.message.clone()),
            tracebacks: failure.and_then(|it| it.traceback.clone()).into_iter().collect(),
            ..StepSummary::default()
        }
    }
}

fn began_at(body: &Value) -> Option<Timestamp> {
    body.get(BEGAN_AT).and_then(Value::as_int).map(Timestamp)
}

fn results(body: &Value) -> Vec<Entry> {
    match body.get("results") {
        Some(Value::Map(results)) => results.clone(),
        _ => Vec::new(),
    }
}

/// The event that reports a saga's outcome to the process that started it.
fn end_event(slip: &RoutingSlip, end: &RouteEnd) -> Result<BusEvent, String> {
    let id = &slip.request.id;
    let undone = end.undone.as_ref().map_or(Value::Null, |reason| {
        Value::Map(vec![
            entry("code", reason.code.as_str().into()),
            entry("message", reason.message.as_str().into()),
            cause_entry(reason.failure.as_deref()),
        ])
    });
    let steps = serde_json::to_string(&end.steps).map_err(|error| error.to_string())?;
    let kind = slip.reply_to.as_deref().unwrap_or(ENDED);
    let body = Value::Map(vec![
        entry("type", kind.into()),
        entry("coordination_id", id.as_str().into()),
        entry("success", Value::Bool(end.undone.is_none())),
        entry("undone", undone),
        entry("steps", Value::Text(steps.into())),
        slip.begin_entry(),
    ]);
    let (id, stream) = (slip.message_id(format_args!("{}/end", slip.attempt)), id.to_string());
    Ok(BusEvent { id, kind: kind.to_owned(), stream, body })
}

/// Parses a saga's final event into its id, the time of its begin, and its outcome.
pub(super) fn read_end(
    event: &BusEvent,
) -> Result<(CoordinationId, Option<Timestamp>, RouteEnd), String> {
    let body = &event.body;
    let id = CoordinationId::new(&text(body, "coordination_id")?);
    let undone = match body.get("undone") {
        None | Some(Value::Null) => None,
        Some(reason) => Some(
            Reason::new(&text(reason, "code")?, text(reason, "message")?).with(cause_in(reason)),
        ),
    };
    let steps = Decode::decode(&text(body, "steps")?).map_err(|error| error.to_string())?;
    Ok((id.map_err(|error| error.to_string())?, began_at(body), RouteEnd { undone, steps }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slip_of_version_0_4_0_is_read_and_continues_in_its_form() {
        let request = r#"{"id":"o","kind":"saga_choreography","stores":["s"],"operations":[
            {"id":"pay","body":{"store":"s","type":"do","compensation":null}}],
            "timeout_us":1000000,"consistency":"strong","metadata":{}}"#;
        let body = Value::Map(vec![
            entry("walk", Value::Int(1001)),
            entry("place", Value::Int(0)),
            entry("work", "execute".into()),
            entry("request", request.into()),
            entry("marks_stops", Value::Bool(true)),
        ]);
        let (id, kind, stream) = Default::default();
        let old = RoutingSlip::from_event(&BusEvent { id, kind, stream, body }).unwrap();
        let route = Route::check(&old.request, |_| true).unwrap();
        let end_of = |slip: &RoutingSlip| {
            let end = slip.event_for(&slip.clone().done(&route, "pay", Value::Null), &route);
            end.map(|it| (it.id.clone(), it.kind.clone(), read_end(&it).unwrap().1)).unwrap()
        };
        assert_eq!(end_of(&old), ("o/1001/end".to_owned(), ENDED.to_owned(), None));
        let (began_at, reply_to) = (Some(Timestamp(7)), "unanimity.ended:me".to_owned());
        let new = RoutingSlip { began_at, reply_to: Some(reply_to.clone()), ..old };
        assert_eq!(RoutingSlip::from_event(&new.to_event(&route).unwrap()).as_ref(), Ok(&new));
        assert_eq!(end_of(&new), ("o/1001/end@7".to_owned(), reply_to, began_at));
    }
}
