//! The route of a choreographed saga: the order of its operations, derived from their trigger
//! events. This module is pure.
//!
//! Operations run one at a time, so there is a single path back after a failure. An operation is
//! triggered by the event in its `on` key, which defaults to the event emitted by the preceding
//! operation. It emits the event in `emits`, which defaults to `<operation_id>.completed`.
//! Operations with the same trigger keep their relative order.
//!
//! Invariant: every operation appears on the route exactly once, after the operation whose event
//! triggers it.

use crate::model::operation::{Invalid, Operation, wrong_type};
use crate::model::request::{CoordinationRequest, in_operation};
use crate::model::value::Value;
use crate::protocol::saga::read_steps;

/// The order of the operations, by index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Route {
    order: Vec<usize>,
    emits: Vec<String>,
}

fn event_of(
    operation: &Operation,
    index: usize,
    key: &'static str,
) -> Result<Option<String>, Invalid> {
    match operation.body.get(key) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::Text(event)) if !event.is_empty() => Ok(Some(event.to_string())),
        Some(other) => Err(in_operation(index, wrong_type(key, other, "an event name as a str"))),
    }
}

impl Route {
    /// Validates a request's events and computes the order. `can_compensate` is called for
    /// operations without a `compensation`.
    pub fn check(
        request: &CoordinationRequest,
        can_compensate: impl Fn(&Operation) -> bool,
    ) -> Result<Self, Invalid> {
        let operations = &request.operations;
        if operations.is_empty() {
            return Err(Invalid("a choreographed saga requires at least one operation".into()));
        }
        let emits = emitted(operations)?;
        let mut triggers: Vec<Option<String>> = Vec::with_capacity(operations.len());
        for (index, operation) in operations.iter().enumerate() {
            let given = event_of(operation, index, "on")?;
            let before = index.checked_sub(1).map(|before| emits[before].clone());
            triggers.push(given.or(before));
        }
        let route = Self { order: order(&triggers, &emits), emits };
        if let Some(index) = (0..operations.len()).find(|index| !route.order.contains(index)) {
            return Err(Invalid(format!(
                "operation '{}' waits for '{}', which no preceding operation emits; \
                 known events: {}",
                operations[index].id,
                triggers[index].as_deref().unwrap_or_default(),
                route.emits.join(", ")
            )));
        }
        // The last operation needs a compensation too, because its effect may be unknown.
        for operation in route.order.iter().map(|index| &operations[*index]) {
            if operation.body.get("compensation").is_none() && !can_compensate(operation) {
                return Err(Invalid(format!(
                    "operation '{}' cannot be undone if a later one fails: set 'compensation' to \
                     an operation, to True if your own store can undo it, or to None if there is \
                     nothing to undo",
                    operation.id
                )));
            }
        }
        Ok(route)
    }

    /// Rejects the fields of an orchestrated saga that this route contradicts.
    pub(in crate::protocol) fn check_steps(&self, operations: &[Operation]) -> Result<(), Invalid> {
        let steps = read_steps(operations, |_| true).map_err(|error| Invalid(error.to_string()))?;
        let mut has_run = vec![false; operations.len()];
        for (position, index) in self.order.iter().copied().enumerate() {
            let (Operation { id, body, .. }, step) = (&operations[index], &steps[index]);
            let is_given = body.get("depends_on").is_some_and(|it| *it != Value::Null);
            if is_given && let Some(later) = step.depends_on.iter().find(|it| !has_run[**it]) {
                return Err(Invalid(format!(
                    "operation '{id}' has '{}' in 'depends_on', but a choreographed saga would \
                     not run that first; order the operations in the list, or with 'on' and \
                     'emits'",
                    operations[*later].id
                )));
            }
            // An orchestrated saga, too, would compensate a last step that can be undone.
            let is_final = operations[index].needs_no_undo();
            if step.is_pivot && (is_final || position + 1 < self.length()) {
                return Err(Invalid(format!(
                    "operation '{id}' is marked as 'pivot', but a choreographed saga compensates \
                     every earlier step if a later one fails, or if this one's outcome is \
                     unknown; remove 'pivot', or use CoordinationType.SAGA_ORCHESTRATION"
                )));
            }
            has_run[index] = true;
        }
        Ok(())
    }

    /// The number of operations.
    pub fn length(&self) -> usize {
        self.order.len()
    }

    /// The operation at a given position on the route.
    pub fn operation_at(&self, place: usize) -> Option<usize> {
        self.order.get(place).copied()
    }

    /// The event that an operation emits on completion.
    pub fn event_of(&self, operation: usize) -> &str {
        &self.emits[operation]
    }
}

fn emitted(operations: &[Operation]) -> Result<Vec<String>, Invalid> {
    let mut emits: Vec<String> = Vec::with_capacity(operations.len());
    for (index, operation) in operations.iter().enumerate() {
        let event = event_of(operation, index, "emits")?
            .unwrap_or_else(|| format!("{}.completed", operation.id));
        if let Some(first) = emits.iter().position(|known| *known == event) {
            return Err(Invalid(format!(
                "operations '{}' and '{}' both emit '{event}'; each must emit a different event",
                operations[first].id, operation.id
            )));
        }
        emits.push(event);
    }
    Ok(emits)
}

/// Orders the operations breadth-first, starting from those without a trigger.
fn order(triggers: &[Option<String>], emits: &[String]) -> Vec<usize> {
    let waiting_for = |event: Option<&String>| {
        let event = event.cloned();
        (0..triggers.len()).filter(move |index| triggers[*index] == event)
    };
    let mut order: Vec<usize> = waiting_for(None).collect();
    let mut next = 0;
    while let Some(done) = order.get(next).copied() {
        order.extend(waiting_for(Some(&emits[done])));
        next += 1;
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::request::RequestParts;
    use crate::model::value::Entry;

    fn request(operations: &[(&str, &[(&str, &str)])]) -> CoordinationRequest {
        let operations = operations.iter().map(|(id, keys)| {
            let base = [("store", "s"), ("type", "do"), ("operation_id", id)];
            let mut body: Vec<Entry> = base
                .iter()
                .chain(*keys)
                .map(|(key, value)| ((*key).into(), Value::from(*value)))
                .collect();
            body.push(("compensation".into(), Value::Null));
            Value::Map(body)
        });
        let parts = RequestParts {
            id: "c".into(),
            kind: "saga_choreography".into(),
            stores: vec!["s".into()],
            operations: operations.collect(),
            timeout_seconds: 30.0,
            consistency: "session".into(),
            metadata: Value::Map(Vec::new()),
        };
        CoordinationRequest::check(parts).unwrap()
    }

    fn order_of(operations: &[(&str, &[(&str, &str)])]) -> Result<Vec<usize>, Invalid> {
        Route::check(&request(operations), |_| false).map(|route| route.order)
    }

    #[test]
    fn without_events_operations_run_in_their_given_order() {
        assert_eq!(order_of(&[("a", &[]), ("b", &[]), ("c", &[])]), Ok(vec![0, 1, 2]));
    }

    #[test]
    fn events_determine_the_order_and_subscribers_of_one_event_keep_theirs() {
        let operations: &[(&str, &[(&str, &str)])] = &[
            ("ship", &[("on", "PAID")]),
            ("pay", &[("on", "ORDERED"), ("emits", "PAID")]),
            ("mail", &[("on", "PAID")]),
            ("order", &[("on", "mail.completed"), ("emits", "ORDERED")]),
        ];
        // A cycle through all of them: nothing begins.
        assert!(order_of(operations).unwrap_err().0.contains("no preceding operation emits"));
        let operations: &[(&str, &[(&str, &str)])] = &[
            ("order", &[("emits", "ORDERED")]),
            ("mail", &[("on", "PAID")]),
            ("pay", &[("on", "ORDERED"), ("emits", "PAID")]),
            ("ship", &[("on", "PAID")]),
        ];
        assert_eq!(order_of(operations), Ok(vec![0, 2, 1, 3]));
    }

    #[test]
    fn an_event_without_an_emitter_or_with_two_is_named() {
        let never = order_of(&[("a", &[]), ("b", &[("on", "NOWHERE")])]).unwrap_err();
        assert!(never.to_string().contains("'b' waits for 'NOWHERE'"), "{never}");
        assert!(never.to_string().contains("a.completed, b.completed"), "{never}");
        let twice = order_of(&[("a", &[("emits", "E")]), ("b", &[("emits", "E")])]).unwrap_err();
        assert!(twice.to_string().contains("'a' and 'b' both emit 'E'"), "{twice}");
    }
}
