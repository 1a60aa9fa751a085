//! Validates a saga's operations before anything runs.
//!
//! Invariants: a valid saga has no dependency cycle and at most one pivot. Every step that may
//! complete before the point of no return can be compensated.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::model::operation::{self, Invalid, Operation};
use crate::model::request::CoordinationRequest;
use crate::model::value::Value;
use crate::protocol::lifecycle::quoted;

use crate::protocol::steps::Retries;

use super::{Step, Undo};

/// The default for `max_retries`.
const MAX_RETRIES: u32 = 3;

/// An invalid saga. The message names the operation and says how to fix it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CheckError {
    /// The operation with this id has an invalid field.
    #[error("operation '{0}' {1}")]
    Field(String, Invalid),
    /// An operation depends on one that is not in the request.
    #[error(
        "operation '{operation}' depends on '{missing}', which is not an operation in this \
         request; valid operation_ids for 'depends_on': {known}"
    )]
    UnknownDependency {
        /// The operation's id.
        operation: String,
        /// The unknown id.
        missing: String,
        /// The valid ids.
        known: String,
    },
    /// The dependencies contain a cycle.
    #[error(
        "operations have a dependency cycle: '{}'; remove one of these dependencies from \
         'depends_on' (without 'depends_on', an operation depends on the previous one in the \
         list; use [] for no dependencies)",
        .cycle.join("' -> '")
    )]
    Cycle {
        /// The ids in the cycle. Each depends on the next, and the last is the first again.
        cycle: Vec<String>,
    },
    /// There is more than one pivot.
    #[error(
        "operations '{first}' and '{second}' are both marked as 'pivot'; a saga can have at \
         most one"
    )]
    TwoPivots {
        /// The first pivot's id.
        first: String,
        /// The second pivot's id.
        second: String,
    },
    /// A step has no compensation, although the saga can abort after it.
    #[error(
        "operation '{operation}' has no compensation, but the saga can still abort {until}; \
         set its 'compensation' to {{\"type\": ..., ...}}, or, for a store that you have \
         written, list its type in compensable_operations if compensate_operation() undoes it; use \
         \"compensation\": None only if there is nothing to undo"
    )]
    NoCompensation {
        /// The operation's id.
        operation: String,
        /// Describes until when the saga can abort.
        until: String,
    },
}

/// Validates a saga's operations and returns them as steps.
///
/// `can_compensate` returns whether the participant can compensate an operation that has no
/// `compensation`. Recovery calls it again, and it should then return true for a missing
/// participant, because the request was valid when it was accepted.
pub fn check(
    request: &CoordinationRequest,
    can_compensate: impl Fn(&Operation) -> bool,
) -> Result<Vec<Step>, CheckError> {
    let mut steps = steps_of(&request.operations, can_compensate)?;
    check_pivot(&request.operations, &mut steps)?;
    Ok(steps)
}

/// Validates the order of a saga's operations. Returns the positions of those that are never
/// compensated: the pivot, followed by the steps that depend on it.
pub fn past_pivot(operations: &[Operation]) -> Result<Vec<usize>, CheckError> {
    pivot_and_dependents(operations, &steps_of(operations, |_| true)?)
}

pub(in crate::protocol) fn steps_of(
    operations: &[Operation],
    can_compensate: impl Fn(&Operation) -> bool,
) -> Result<Vec<Step>, CheckError> {
    let steps = read_steps(operations, can_compensate)?;
    check_cycles(operations, &steps)?;
    Ok(steps)
}

/// Reads the fields of each step, without comparing the steps.
pub(in crate::protocol) fn read_steps(
    operations: &[Operation],
    can_compensate: impl Fn(&Operation) -> bool,
) -> Result<Vec<Step>, CheckError> {
    // Most sagas name no dependencies.
    let positions = LazyCell::new(|| {
        let ids = operations.iter().enumerate().rev().map(|(at, it)| (it.id.as_str(), at));
        ids.collect::<BTreeMap<_, _>>()
    });
    let mut steps = Vec::with_capacity(operations.len());
    for (index, operation) in operations.iter().enumerate() {
        steps.push(Step {
            depends_on: dependencies(operations, index, |id| positions.get(id).copied())?,
            is_pivot: is_pivot(operation)?,
            undo: undo(operation, &can_compensate)?,
            retries: retries(operation),
            timeout: timeout(operation),
        });
    }
    Ok(steps)
}

/// An operation's retry limit.
pub(in crate::protocol) fn retries(operation: &Operation) -> Retries {
    let given = operation.body.get("max_retries").and_then(Value::as_int);
    given.map_or(Retries::by_default(MAX_RETRIES), |number| Retries {
        max: u32::try_from(number).unwrap_or(u32::MAX),
        is_given: true,
    })
}

/// The timeout per attempt, if the operation sets one.
pub(in crate::protocol) fn timeout(operation: &Operation) -> Option<Duration> {
    let seconds = match operation.body.get("timeout_seconds")? {
        Value::Int(number) => Duration::from_secs(u64::try_from(*number).unwrap_or(0)),
        Value::Float(number) => Duration::try_from_secs_f64(*number).unwrap_or_default(),
        _ => return None,
    };
    (!seconds.is_zero()).then_some(seconds)
}

fn wrong_type(operation: &Operation, key: &str, value: &Value, expected: &str) -> CheckError {
    CheckError::Field(operation.id.clone(), operation::wrong_type(key, value, expected))
}

fn dependencies(
    operations: &[Operation],
    index: usize,
    position_of: impl Fn(&str) -> Option<usize>,
) -> Result<Vec<usize>, CheckError> {
    let operation = &operations[index];
    let expected = "a list of operation_ids ([] for none)";
    let given = match operation.body.get("depends_on") {
        None | Some(Value::Null) => return Ok(index.checked_sub(1).into_iter().collect()),
        Some(Value::List(given)) => given,
        Some(other) => return Err(wrong_type(operation, "depends_on", other, expected)),
    };
    let (mut found, mut seen) = (Vec::with_capacity(given.len()), BTreeSet::new());
    for value in given {
        let Some(id) = value.as_text() else {
            return Err(wrong_type(operation, "depends_on", value, expected));
        };
        let Some(at) = position_of(id) else {
            return Err(CheckError::UnknownDependency {
                operation: operation.id.clone(),
                missing: id.to_owned(),
                known: quoted(operations.iter().map(|other| &other.id)),
            });
        };
        if seen.insert(at) {
            found.push(at);
        }
    }
    Ok(found)
}

fn is_pivot(operation: &Operation) -> Result<bool, CheckError> {
    match operation.body.get("pivot") {
        None | Some(Value::Null) => Ok(false),
        Some(Value::Bool(is_pivot)) => Ok(*is_pivot),
        Some(other) => Err(wrong_type(operation, "pivot", other, "True or False")),
    }
}

fn undo(
    operation: &Operation,
    can_compensate: impl Fn(&Operation) -> bool,
) -> Result<Undo, CheckError> {
    match operation.body.get("compensation") {
        Some(Value::Null) => Ok(Undo::NotNeeded),
        // Its store does not use types.
        Some(Value::Map(_)) if operation.kind.is_empty() => Ok(Undo::Compensate),
        Some(map @ Value::Map(_)) => match map.get("type") {
            Some(Value::Text(kind)) if !kind.is_empty() => Ok(Undo::Compensate),
            _ => {
                let problem = "has a 'compensation' whose 'type' is missing or not a str; \
                               use {\"type\": ..., ...}, or None if there is nothing to undo";
                Err(CheckError::Field(operation.id.clone(), Invalid(problem.to_owned())))
            }
        },
        // `True` means that the store's own `compensate_operation` undoes the operation.
        None | Some(Value::Bool(true)) if can_compensate(operation) => Ok(Undo::Compensate),
        None | Some(Value::Bool(true)) => Ok(Undo::Impossible),
        Some(other) => {
            let expected = "a dict {\"type\": ..., ...}, or None if there is nothing to undo";
            Err(wrong_type(operation, "compensation", other, expected))
        }
    }
}

/// Repeatedly removes operations that have no remaining dependencies. Anything left over contains a
/// cycle.
fn check_cycles(operations: &[Operation], steps: &[Step]) -> Result<(), CheckError> {
    if steps.iter().enumerate().all(|(at, step)| step.depends_on.iter().all(|other| *other < at)) {
        return Ok(());
    }
    let followers = followers_of(steps);
    let mut awaited: Vec<usize> = steps.iter().map(|step| step.depends_on.len()).collect();
    let mut free: Vec<usize> = (0..steps.len()).filter(|at| awaited[*at] == 0).collect();
    while let Some(at) = free.pop() {
        for follower in &followers[at] {
            awaited[*follower] -= 1;
            free.extend((awaited[*follower] == 0).then_some(*follower));
        }
    }
    let Some(first) = awaited.iter().position(|count| *count > 0) else { return Ok(()) };
    // Every remaining operation depends on another remaining one, so this path must end in a cycle.
    let mut path = vec![first];
    loop {
        let last = path[path.len() - 1];
        let next = steps[last].depends_on.iter().find(|other| awaited[**other] > 0);
        let next = *next.expect("every remaining operation has a remaining dependency");
        if let Some(begin) = path.iter().position(|at| *at == next) {
            let names = path[begin..].iter().chain([&next]);
            let cycle = names.map(|at| operations[*at].id.clone()).collect();
            return Err(CheckError::Cycle { cycle });
        }
        path.push(next);
    }
}

/// Checks that every step that may complete before a late abort has a compensation.
fn check_pivot(operations: &[Operation], steps: &mut [Step]) -> Result<(), CheckError> {
    let free = pivot_and_dependents(operations, steps)?;
    let (pivot, free) = (free.first().copied(), BTreeSet::from_iter(free));
    for (at, step) in steps.iter().enumerate() {
        if step.undo == Undo::Impossible && !free.contains(&at) {
            let until = match pivot {
                Some(pivot) => format!("until the pivot '{}' completes", operations[pivot].id),
                None => "until all steps complete, because none is marked as 'pivot'".to_owned(),
            };
            let operation = operations[at].id.clone();
            return Err(CheckError::NoCompensation { operation, until });
        }
    }
    // A pivot without a compensation is irreversible, even if it declares that there is nothing to
    // undo.
    if let Some(pivot) = pivot
        && steps[pivot].undo == Undo::NotNeeded
    {
        steps[pivot].undo = Undo::Impossible;
    }
    Ok(())
}

/// The only pivot, if any, followed by the steps that depend on it, directly or indirectly.
fn pivot_and_dependents(
    operations: &[Operation],
    steps: &[Step],
) -> Result<Vec<usize>, CheckError> {
    let mut found: Vec<usize> = (0..steps.len()).filter(|at| steps[*at].is_pivot).collect();
    if let [first, second, ..] = found[..] {
        let (first, second) = (operations[first].id.clone(), operations[second].id.clone());
        return Err(CheckError::TwoPivots { first, second });
    }
    if found.is_empty() {
        return Ok(found);
    }
    let (followers, mut seen, mut at) = (followers_of(steps), BTreeSet::from([found[0]]), 0);
    while let Some(step) = found.get(at).copied() {
        found.extend(followers[step].iter().filter(|follower| seen.insert(**follower)));
        at += 1;
    }
    Ok(found)
}

/// The steps that depend directly on each step, in request order.
pub(super) fn followers_of(steps: &[Step]) -> Vec<Vec<usize>> {
    let mut followers = vec![Vec::new(); steps.len()];
    for (at, step) in steps.iter().enumerate() {
        step.depends_on.iter().for_each(|before| followers[*before].push(at));
    }
    followers
}
