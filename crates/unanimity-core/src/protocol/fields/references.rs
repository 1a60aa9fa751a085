//! Where a new request may refer to the result of an earlier step, with `{"$result": id}`.
//!
//! Invariant: a reference that passes this check is resolved before its store is called.

use std::cell::LazyCell;

use crate::model::key::{RESULT_REFERENCE, has_only_reference_keys, referred_step};
use crate::model::notes::WORKFLOWS_STORE;
use crate::model::operation::{Invalid, Operation};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::value::Value;
use crate::protocol::choreography::Route;
use crate::protocol::saga;

use super::stores::FieldsByStore;
use super::{entries_of, rejection};

/// Whether references in this field of a step are resolved. A result never becomes code, and a
/// built-in store does not read annotations.
pub fn is_resolved(field: &str, is_built_in: bool) -> bool {
    match field {
        "type" | "compensation" => false,
        "statement" | "metadata" => !is_built_in,
        _ => true,
    }
}

/// Calls `visit` with each map that has the key `$result`, except inside a reference.
fn for_each(
    value: &Value,
    visit: &mut impl FnMut(&Value) -> Result<(), Invalid>,
) -> Result<(), Invalid> {
    match value {
        Value::Map(_) if referred_step(value).is_some() => visit(value),
        Value::Map(entries) => {
            if value.entry(RESULT_REFERENCE).is_some() {
                visit(value)?;
            }
            entries.iter().try_for_each(|(_, it)| for_each(it, visit))
        }
        Value::List(values) => values.iter().try_for_each(|it| for_each(it, visit)),
        Value::Typed(typed) => for_each(&typed.value, visit),
        _ => Ok(()),
    }
}

/// Rejects a reference to a result that cannot exist. Returns whether the request has any.
pub(super) fn check(
    request: &CoordinationRequest,
    stores: &FieldsByStore,
) -> Result<bool, Invalid> {
    let (operations, is_saga) = (&request.operations, request.kind.is_saga());
    let (predecessors, mut has_any) = (LazyCell::new(|| predecessors_of(request)), false);
    // A routing slip keeps all results on its way back.
    let sees_later_results = request.kind == CoordinationType::SagaChoreography;
    for (index, operation) in operations.iter().enumerate() {
        let is_built_in = request.kind != CoordinationType::EventSourcing
            && stores.get(&operation.store).is_some_and(|it| it.is_built_in);
        let own = entries_of(&operation.body).filter(|(name, _)| *name != "compensation");
        let undoing = operation.body.get("compensation").filter(|_| is_saga).into_iter();
        let undoing = undoing.flat_map(entries_of).map(|entry| (entry, true));
        for ((field, value), is_undoing) in own.map(|entry| (entry, false)).chain(undoing) {
            if is_built_in && field == "metadata" {
                continue;
            }
            for_each(value, &mut |map| {
                let id = map.get(RESULT_REFERENCE).unwrap_or(&Value::Null);
                let target = operations.iter().position(|it| id.as_text() == Some(&it.id));
                let is_reference = referred_step(map).is_some();
                // In a saga, a step's position or None in place of its id is a mistake.
                let is_meant = is_reference || (is_saga && has_only_reference_keys(map));
                // The arguments of a workflow and the values of messages are arbitrary data.
                let is_data = !is_meant || operation.store.as_str() == WORKFLOWS_STORE;
                let problem = match target {
                    None if is_data => return Ok(()),
                    _ if !is_saga => {
                        "but only the steps of a saga have earlier results; pass the value itself, \
                         or use CoordinationType.SAGA_ORCHESTRATION"
                    }
                    None => "but the saga has no step with that operation_id",
                    _ if !is_reference => "but a reference has only '$result', a str, and 'path'",
                    _ if !is_resolved(field, is_built_in) => "but a result cannot be used there",
                    Some(target)
                        if follows(&predecessors, target, index)
                            && !(is_undoing && (target == index || sees_later_results)) =>
                    {
                        "but that step does not run before it; reorder the steps"
                    }
                    Some(_) => {
                        has_any = true;
                        return Ok(());
                    }
                };
                Err(invalid(
                    operation,
                    if is_undoing { "compensation" } else { field },
                    id,
                    problem,
                ))
            })?;
        }
    }
    Ok(has_any)
}

fn invalid(operation: &Operation, field: &str, id: &Value, problem: &str) -> Invalid {
    let id = crate::model::size::shortened(id.to_json());
    rejection(operation, field, format_args!("which has {{\"$result\": {id}}}, {problem}"))
}

/// The steps that each step waits for. Empty if the saga is invalid, which is reported elsewhere.
fn predecessors_of(request: &CoordinationRequest) -> Vec<Vec<usize>> {
    if request.kind == CoordinationType::SagaOrchestration {
        let steps = saga::steps_of(&request.operations, |_| true).unwrap_or_default();
        return steps.into_iter().map(|step| step.depends_on).collect();
    }
    let Ok(route) = Route::check(request, |_| true) else { return Vec::new() };
    let order: Vec<usize> = (0..route.length()).filter_map(|at| route.operation_at(at)).collect();
    let mut all = vec![Vec::new(); order.len()];
    for pair in order.windows(2) {
        all[pair[1]].push(pair[0]);
    }
    all
}

/// Whether `step` is `other`, or cannot start before `other` has finished.
fn follows(predecessors: &[Vec<usize>], step: usize, other: usize) -> bool {
    let (mut is_seen, mut left) = (vec![false; predecessors.len()], vec![step]);
    while let Some(at) = left.pop() {
        if at == other {
            return true;
        }
        let before = predecessors.get(at).into_iter().flatten();
        left.extend(before.filter(|it| !std::mem::replace(&mut is_seen[**it], true)));
    }
    false
}
