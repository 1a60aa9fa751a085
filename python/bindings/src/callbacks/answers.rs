//! Validates the values returned by methods of user objects.
//!
//! Invariant: a value with an unexpected type or status is treated as an unknown outcome, never as
//! success, unless nothing reads it. The message names the object, the method and the value.

use std::collections::HashMap;

use pyo3::prelude::*;
use pyo3::types::PyString;
use unanimity::consensus::{BEGIN_KEY, Begin, DecisionStatus, Verdict};
use unanimity::model::failure::{Explanation, FailureKind};
use unanimity::model::ids::{CoordinationId, StoreName};
use unanimity::model::intervention::Contradiction;
use unanimity::model::outcome::{Acknowledgement, Decision, Vote};
use unanimity::model::step::{StepAnswer, TransientCause, Work};
use unanimity::model::value::Value;
use unanimity::participants::ParticipantError;

use crate::callbacks::call::passes;
use crate::callbacks::failures;
use crate::once::intern;
use crate::values::convert::{Class, to_value};

/// The attribute with this name, if it is a str.
pub(crate) fn text_of(answer: &Bound<'_, PyAny>, attribute: &str) -> Option<String> {
    let found = answer.getattr(attribute).ok()?;
    found.cast::<PyString>().ok().map(|text| text.to_string_lossy().into_owned())
}

/// Describes an invalid result. Also logs it, because the call may be retried indefinitely.
fn unexpected(answer: &Bound<'_, PyAny>, origin: &str, expected: &str) -> String {
    let shown = answer.repr().map_or_else(|_| "?".into(), |shown| shown.to_string());
    let shown: String = shown.chars().take(200).collect();
    let kind = answer.get_type().name().map_or_else(|_| "?".into(), |name| name.to_string());
    let message = format!("{origin} returned {shown} (type {kind}); {expected}");
    tracing::warn!("{message}");
    message
}

fn mistake(message: String) -> Explanation {
    Explanation::new(message, FailureKind::Error)
}

pub(crate) fn vote_of(answer: &Bound<'_, PyAny>, origin: impl Fn() -> String) -> Vote {
    let vote = answer.getattr(intern!(answer.py(), "vote"));
    let vote = vote.ok().and_then(|vote| vote.cast_into::<PyString>().ok());
    match vote.as_ref().and_then(|vote| vote.to_str().ok()) {
        Some("COMMIT") => Vote::Commit,
        Some("READ_ONLY") => Vote::ReadOnly,
        Some("ABORT") => {
            let reason = text_of(answer, "reason").unwrap_or_default();
            Vote::Abort { reason: Explanation::new(&reason, failures::of_result(answer, &reason)) }
        }
        _ => {
            let expected = "return a PrepareResult whose vote is \"COMMIT\", \"ABORT\" or \
                            \"READ_ONLY\"";
            Vote::Unknown { reason: mistake(unexpected(answer, &origin(), expected)) }
        }
    }
}

/// The results that a built-in store has attached to its vote, one for each of its operations.
pub(crate) fn results_of(answer: &Bound<'_, PyAny>) -> Option<Vec<Value>> {
    let results = answer.getattr_opt(intern!(answer.py(), "_results")).ok()??;
    results.try_iter().ok()?.map(|it| to_value(&it.ok()?).ok()).collect()
}

/// The methods' result classes, used to detect a result of the wrong class.
static COMMIT_RESULT: Class = Class::new("unanimity._stores", "CommitResult");
static PARTIAL_COMMIT: Class = Class::new("unanimity._stores", "PartialCommitResult");
static ABORT_RESULT: Class = Class::new("unanimity._stores", "AbortResult");

static HELD: Class = Class::new("unanimity._stores", "HeldMessage");

/// The result returned by a participant that has no function for an operation.
static UNKNOWN_OPERATION: Class = Class::new("unanimity._stores", "UnknownOperationResult");

fn is_a(answer: &Bound<'_, PyAny>, class: &'static Class) -> bool {
    class.get(answer.py()).and_then(|class| answer.is_instance(class)).unwrap_or(false)
}

/// A wrapper that edits the message loses its type. Such programs rely on the earlier phrase.
fn is_held(answer: &Bound<'_, PyAny>) -> bool {
    let older = text_of(answer, "error_message").map(|it| Contradiction::older(&it));
    older == Some(Contradiction::Held)
        || answer.getattr("error_message").is_ok_and(|it| is_a(&it, &HELD))
}

/// Converts a store's response to a decision. An `AbortResult` is not a valid response to a commit.
pub(crate) fn acknowledgement_of(
    answer: &Bound<'_, PyAny>,
    decision: Decision,
    origin: impl Fn() -> String,
) -> Acknowledgement {
    let status = answer.getattr(intern!(answer.py(), "status"));
    let status = status.ok().and_then(|status| status.cast_into::<PyString>().ok());
    match status.as_ref().and_then(|status| status.to_str().ok()) {
        Some("SUCCESS") if decision == Decision::Commit && is_a(answer, &ABORT_RESULT) => {
            let expected = "return a CommitResult with status \"SUCCESS\" if the transaction is \
                 committed, or \"FAILED\" if it can never be committed";
            Acknowledgement::Unknown { message: unexpected(answer, &origin(), expected) }
        }
        Some("SUCCESS") if is_a(answer, &PARTIAL_COMMIT) => Acknowledgement::Dropped {
            operations: answer.getattr("dropped").and_then(|it| it.extract()).unwrap_or(1),
            message: text_of(answer, "error_message").unwrap_or_default(),
        },
        Some("SUCCESS") => {
            if decision == Decision::Abort && is_a(answer, &COMMIT_RESULT) {
                // Only warn: version 0.1.0 accepted this, and many stores use one result class for
                // both.
                unexpected(
                    answer,
                    &origin(),
                    "treating this as a successful abort; return an AbortResult instead",
                );
            }
            Acknowledgement::Done
        }
        Some("FAILED") if is_held(answer) => {
            Acknowledgement::Held { message: text_of(answer, "error_message").unwrap_or_default() }
        }
        Some("FAILED") => {
            let message = text_of(answer, "error_message");
            Acknowledgement::Failed { message: message.unwrap_or_else(|| "FAILED".to_owned()) }
        }
        // An abort has nothing to report except a failure, which the method can raise.
        None if decision == Decision::Abort
            && (answer.is_none() || answer.extract::<bool>().is_ok_and(|done| done)) =>
        {
            Acknowledgement::Done
        }
        _ => {
            let expected = "return a result whose status is \"SUCCESS\" or \"FAILED\"";
            Acknowledgement::Unknown { message: unexpected(answer, &origin(), expected) }
        }
    }
}

static IS_FAILURE: Class = Class::new("unanimity._stores.answers", "is_failure");
static IS_AMBIGUOUS: Class = Class::new("unanimity._stores.answers", "is_ambiguous");
static STATES_FAILURE: Class = Class::new("unanimity._stores.answers", "states_failure");
static IS_SUCCESS: Class = Class::new("unanimity._stores.answers", "is_plain_success");
static DECISION_IN: Class = Class::new("unanimity._stores.answers", "decision_in");

/// Converts the return value of a method that should return nothing. If it returns a result with a
/// status, that status is honoured.
pub(crate) fn done_of(answer: &Bound<'_, PyAny>, origin: impl Fn() -> String) -> StepAnswer {
    static OPERATION_RESULT: Class = Class::new("unanimity._stores", "OperationResult");
    let has_aborted = is_a(answer, &ABORT_RESULT);
    let is_result_class =
        has_aborted || is_a(answer, &COMMIT_RESULT) || is_a(answer, &OPERATION_RESULT);
    let is_success = if is_result_class {
        !has_aborted && text_of(answer, "status").as_deref() == Some("SUCCESS")
    } else {
        answer.is_none() || !passes(&IS_FAILURE, answer)
    };
    if is_success {
        return StepAnswer::Done { result: Value::Null };
    }
    let expected = "return None on success, and raise an exception on failure";
    let message = mistake(unexpected(answer, &origin(), expected));
    let is_final = answer
        .getattr("retryable")
        .or_else(|_| answer.get_item("retryable"))
        .and_then(|may| may.is_truthy())
        .is_ok_and(|may| !may);
    if is_final || passes(&IS_AMBIGUOUS, answer) {
        StepAnswer::Failed { message, retryable: false }
    } else {
        StepAnswer::Unknown { message }
    }
}

/// Converts the result of a step. Also returns any exit exception (such as Ctrl-C) that was raised
/// while reading it.
///
/// If a result that `is_needed` cannot be stored, the outcome is unknown. The step probably had an
/// effect, so neither "done" without a result nor "no effect" would be correct. Any other work has
/// succeeded unless it states a failure.
pub(crate) fn step_answer_of(
    answer: &Bound<'_, PyAny>,
    work: Work,
    is_needed: bool,
    origin: impl Fn() -> String,
) -> (StepAnswer, Option<PyErr>) {
    let py = answer.py();
    let status = answer.getattr(intern!(py, "status"));
    let status = status.ok().and_then(|status| status.cast_into::<PyString>().ok());
    let step_answer = match status.as_ref().and_then(|status| status.to_str().ok()) {
        Some("SUCCESS") if work == Work::Execute && is_a(answer, &ABORT_RESULT) => {
            let expected =
                "return an OperationResult, with status \"FAILED\" if the operation had no effect";
            StepAnswer::Unknown { message: mistake(unexpected(answer, &origin(), expected)) }
        }
        Some("SUCCESS") => {
            let result = answer.getattr(intern!(py, "result"));
            let result = result.unwrap_or_else(|_| py.None().into_bound(py));
            match to_value(&result) {
                Ok(result) => StepAnswer::Done { result },
                Err(mut bad) if !is_needed && !passes(&STATES_FAILURE, &result) => {
                    return (StepAnswer::Done { result: Value::Null }, bad.raised.take());
                }
                Err(mut bad) => {
                    let raised = bad.raised.take();
                    let words = bad.describe("result");
                    let message =
                        format!("{} returned a result that cannot be stored: {words}", origin());
                    return (StepAnswer::Unknown { message: mistake(message) }, raised);
                }
            }
        }
        Some("FAILED") => {
            let message = text_of(answer, "error_message");
            let failure = failures::of_result(answer, message.as_deref().unwrap_or_default());
            let message = message.unwrap_or_else(|| format!("{} returned FAILED", origin()));
            if is_a(answer, &UNKNOWN_OPERATION) {
                let cause = TransientCause::UnknownOperation;
                return (StepAnswer::Transient { message: message.into(), cause }, None);
            }
            let retryable = answer.getattr(intern!(py, "retryable"));
            let retryable = retryable.and_then(|may| may.is_truthy()).unwrap_or(true);
            StepAnswer::Failed { message: Explanation::new(message, failure), retryable }
        }
        _ if !is_needed && passes(&IS_SUCCESS, answer) => StepAnswer::Done { result: Value::Null },
        _ => {
            let expected = "return an OperationResult whose status is \"SUCCESS\" or \"FAILED\"";
            StepAnswer::Unknown { message: mistake(unexpected(answer, &origin(), expected)) }
        }
    };
    (step_answer, None)
}

pub(crate) fn ids_of(
    answer: &Bound<'_, PyAny>,
    origin: &str,
) -> Result<Vec<CoordinationId>, ParticipantError> {
    // Accept any iterable except a str, which would yield its characters.
    let names = answer.try_iter().and_then(|names| {
        let names = names.map(|name| name?.extract());
        names.collect::<PyResult<Vec<String>>>()
    });
    let names = names.ok().filter(|_| !answer.is_instance_of::<PyString>()).ok_or_else(|| {
        ParticipantError::new(unexpected(answer, origin, "return a list of transaction ids"))
    })?;
    // An invalid id must belong to another program.
    Ok(names.iter().filter_map(|name| CoordinationId::new(name).ok()).collect())
}

pub(crate) fn verdict_of(answer: &Bound<'_, PyAny>) -> Verdict {
    let begin = evidence_in(answer).and_then(|evidence| evidence.get_item(BEGIN_KEY));
    let begin = begin.ok().and_then(|begin| begin.extract::<String>().ok());
    Verdict { status: decision_status_of(answer), begin: begin.as_deref().and_then(Begin::parse) }
}

fn evidence_in<'py>(answer: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    answer.get_item("evidence").or_else(|_| answer.getattr("evidence"))
}

fn decision_status_of(answer: &Bound<'_, PyAny>) -> DecisionStatus {
    if answer.is_none() {
        return DecisionStatus::Open;
    }
    let decision = DECISION_IN.get(answer.py()).and_then(|find| find.call1((answer,))).ok();
    let decision = decision.and_then(|decision| decision.cast_into::<PyString>().ok());
    match decision.and_then(|name| Decision::parse(&name.to_string_lossy())) {
        Some(decision) => DecisionStatus::Decided { decision, read_only: read_only_in(answer) },
        None => {
            if !answer.contains("decision").unwrap_or(false) {
                let expected =
                    "return None, or a dict whose \"decision\" is \"COMMIT\" or \"ABORT\"";
                unexpected(answer, "the consensus service's get_consensus_status()", expected);
            }
            DecisionStatus::Unknown
        }
    }
}

/// The stores that had nothing to commit, according to the decision's evidence.
fn read_only_in(answer: &Bound<'_, PyAny>) -> Vec<StoreName> {
    let votes = evidence_in(answer).and_then(|evidence| evidence.get_item("votes"));
    let votes =
        votes.ok().and_then(|votes| votes.extract::<HashMap<String, Option<String>>>().ok());
    let read_only =
        votes.into_iter().flatten().filter(|(_, vote)| vote.as_deref() == Some("READ_ONLY"));
    read_only.filter_map(|(store, _)| StoreName::new(&store).ok()).collect()
}
