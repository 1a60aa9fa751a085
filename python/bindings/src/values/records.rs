//! Converts stored coordinations, statuses and results to Python objects.

use std::collections::HashMap;

use crate::callbacks::failures;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};
use unanimity::engine::RecoveryReport;
use unanimity::engine::operator::dead_letters::DeadLetter;
use unanimity::engine::operator::open_outcome;
use unanimity::journal::notices::OperatorAction;
use unanimity::journal::unstarted::Listing;
use unanimity::journal::{HistoryFilter, JournalStatus, StoredCoordination, Texts};
use unanimity::model::ids::{CoordinationId, InstanceId, StoreName};
use unanimity::model::intervention::{Contradiction, Intervention};
use unanimity::model::outcome::{
    CoordinationResult, Decision, Outcome, OutcomeKind, StoreSummary, TransactionState,
};
use unanimity::model::request::CoordinationType;
use unanimity::model::step::StepSummary;
use unanimity::model::time::Timestamp;
use unanimity::protocol::stored::ManualAction;

use crate::locks::convert::note_wait;
use crate::once::{OnceCell, intern};
use crate::values::convert::{Class, from_value};
use crate::values::rows::list_of;
use crate::workflows;

/// Builds the public result object. `cause` is the first exception raised by a store.
pub(crate) fn result(
    py: Python<'_>,
    result: &CoordinationResult,
    cause: Option<&Py<PyAny>>,
) -> PyResult<Py<PyAny>> {
    static CLASS: Class = Class::new("unanimity._types", "CoordinationResult");
    static FAILURE: Class = Class::new("unanimity._types", "Failure");
    let stores: Vec<&str> = result.stores.iter().map(StoreName::as_str).collect();
    let outcome = &result.outcome;
    let made = CLASS.get(py)?.call1((
        result.id.as_str(),
        outcome.is_success(),
        state(py, outcome.state)?,
        outcome.message.as_deref(),
        result.duration_ms,
        stores,
        outcome.operations_completed,
        outcome.operations_failed,
        outcome.code.as_deref(),
    ))?;
    if let Some(failure) = outcome.failure() {
        let failure = FAILURE.get(py)?.call((), Some(&failures::to_dict(py, failure)?))?;
        made.setattr(intern!(py, "failure"), failure)?;
    }
    if !result.results.is_empty() {
        let results = made.getattr(intern!(py, "results"))?;
        for (id, value) in &result.results {
            results.set_item(id, from_value(py, value)?)?;
        }
    }
    if !result.follow_ups.is_empty() {
        let ids: Vec<&str> = result.follow_ups.iter().map(CoordinationId::as_str).collect();
        made.setattr(intern!(py, "_follow_ups"), ids)?;
    }
    if let Some(cause) = cause {
        made.setattr(intern!(py, "_cause"), cause)?;
    }
    if let Some(error) = &result.lock_error {
        note_wait(&made, error)?;
    }
    if result.is_repeated {
        made.setattr(intern!(py, "_is_repeated"), true)?;
    }
    Ok(made.unbind())
}

/// The corresponding member of the public enum.
fn state(py: Python<'_>, state: TransactionState) -> PyResult<Py<PyAny>> {
    static COMMITTED: Class = Class::new("unanimity._types", "TransactionState");
    static MEMBERS: OnceCell<Vec<Py<PyAny>>> = OnceCell::new();
    let members = MEMBERS.get_or_try_init(py, || {
        let class = COMMITTED.get(py)?;
        let member = |state: TransactionState| class.call1((state.as_str(),)).map(Bound::unbind);
        TransactionState::ALL.into_iter().map(member).collect::<PyResult<Vec<_>>>()
    })?;
    let index = TransactionState::ALL.iter().position(|known| *known == state);
    Ok(members[index.expect("ALL has every state")].clone_ref(py))
}

/// Merges several recovery rounds into one report.
pub(crate) fn report(py: Python<'_>, rounds: &[RecoveryReport]) -> PyResult<Py<PyAny>> {
    let all = |list: fn(&RecoveryReport) -> &Vec<String>| rounds.iter().flat_map(list).collect();
    let lists: [(&str, Vec<&String>); 5] = [
        ("committed", all(|round| &round.committed)),
        ("aborted", all(|round| &round.aborted)),
        ("resumed", all(|round| &round.resumed)),
        ("compensated", all(|round| &round.compensated)),
        ("in_doubt", all(|round| &round.in_doubt)),
    ];
    let dict = PyDict::new(py);
    for (name, ids) in lists {
        dict.set_item(name, ids)?;
    }
    Ok(dict.into_any().unbind())
}

/// Converts a stored coordination to the dict for `CoordinationRecord`.
pub(crate) fn stored(py: Python<'_>, stored: &StoredCoordination) -> PyResult<Py<PyAny>> {
    let request = &stored.request;
    let dict = PyDict::new(py);
    dict.set_item("coordination_id", request.id.as_str())?;
    dict.set_item("coordination_type", request.kind.as_str())?;
    dict.set_item("state", stored.state.as_str())?;
    let names: Vec<&str> = request.stores.iter().map(StoreName::as_str).collect();
    dict.set_item("participating_stores", names)?;
    let operations = PyList::empty(py);
    for operation in &request.operations {
        let body = from_value(py, &operation.body)?.into_bound(py);
        body.set_item("operation_id", &operation.id)?;
        operations.append(body)?;
    }
    dict.set_item("operations", operations)?;
    dict.set_item("timeout_seconds", request.timeout.as_secs_f64())?;
    dict.set_item("consistency_level", request.consistency.as_str())?;
    dict.set_item("metadata", from_value(py, &request.metadata)?)?;
    dict.set_item("saga_id", request.root.as_ref().map(CoordinationId::as_str))?;
    dict.set_item("owner", stored.owner.as_str())?;
    dict.set_item("epoch", stored.epoch)?;
    dict.set_item("decision", stored.decision.map(Decision::as_str))?;
    let reason = stored.reason.as_ref().map(|reason| {
        let shown = PyDict::new(py);
        shown.set_item("code", &reason.code)?;
        shown.set_item("message", &reason.message)?;
        PyResult::Ok(shown)
    });
    dict.set_item("reason", reason.transpose()?)?;
    dict.set_item("outcome", stored.outcome.as_ref().map(|o| outcome(py, o)).transpose()?)?;
    dict.set_item("failure", stored.failure().map(|it| failures::to_dict(py, it)).transpose()?)?;
    if stored.outcome.is_none() {
        dict.set_item("open_outcome", outcome(py, &open_outcome(stored))?)?;
    }
    // Until the coordination finishes, the message comes from its records: either a store's
    // contradicting response or the reason for an abort.
    let ended = stored.outcome.as_ref().map(|outcome| outcome.message.clone());
    let message = ended.unwrap_or_else(|| stored.reason.as_ref().map(|r| r.message.clone()));
    dict.set_item("error_message", message)?;
    // The journal's entry for a contradiction has neither votes nor times to show.
    let is_partial = stored.stores.iter().any(|it| it.contradiction.is_some() && it.note.is_none());
    let stores = if is_partial { &[] } else { stored.stores.as_slice() };
    dict.set_item("stores", list_of(py, stores, summary)?)?;
    let causes = [Contradiction::Final, Contradiction::NeverPrepared, Contradiction::Held];
    let rejecting: Vec<&str> = stored.stores_with(&causes).map(StoreName::as_str).collect();
    if !rejecting.is_empty() {
        dict.set_item("rejecting_stores", rejecting)?;
    }
    if stored.lock_wait_us() > 0 {
        dict.set_item("lock_wait_us", stored.lock_wait_us())?;
    }
    let actions = stored.manual_actions();
    if !actions.is_empty() {
        dict.set_item("manual_actions", list_of(py, &actions, manual_action)?)?;
    }
    dict.set_item("steps", list_of(py, &stored.steps, step)?)?;
    dict.set_item("created_at", stored.created_at.0)?;
    dict.set_item("updated_at", stored.updated_at.0)?;
    dict.set_item("completed_at", stored.completed_at.map(|at| at.0))?;
    if stored.run.is_some() || request.is_workflow_run() {
        dict.set_item("run", workflows::row_of(py, stored)?)?;
    }
    Ok(dict.into_any().unbind())
}

fn outcome<'py>(py: Python<'py>, outcome: &Outcome) -> PyResult<Bound<'py, PyDict>> {
    let dict = PyDict::new(py);
    dict.set_item("kind", outcome_name(outcome.kind))?;
    dict.set_item("success", outcome.is_success())?;
    dict.set_item("state", outcome.state.as_str())?;
    dict.set_item("code", outcome.code.as_deref())?;
    dict.set_item("message", outcome.message.as_deref())?;
    dict.set_item("operations_completed", outcome.operations_completed)?;
    dict.set_item("operations_failed", outcome.operations_failed)?;
    Ok(dict)
}

/// The corresponding value of the public `Outcome` enum.
pub(crate) fn outcome_name(kind: OutcomeKind) -> &'static str {
    match kind {
        OutcomeKind::Committed => "committed",
        OutcomeKind::Aborted => "aborted",
        OutcomeKind::Unknown => "unknown",
        OutcomeKind::Heuristic => "heuristic",
        OutcomeKind::Refused => "refused",
    }
}

fn manual_action(py: Python<'_>, manual: &ManualAction<'_>) -> PyResult<Py<PyAny>> {
    let dict = PyDict::new(py);
    dict.set_item("did", manual.action.label())?;
    dict.set_item("is_abort", manual.action == Intervention::Aborted)?;
    dict.set_item("target", manual.target)?;
    dict.set_item("why", manual.reason)?;
    Ok(dict.into_any().unbind())
}

fn summary(py: Python<'_>, store: &StoreSummary) -> PyResult<Py<PyAny>> {
    let micros = |at: Option<Timestamp>| at.map(|at| at.0);
    let dict = PyDict::new(py);
    dict.set_item("store", store.store.as_str())?;
    dict.set_item("vote", store.vote.as_deref())?;
    dict.set_item("note", store.note.as_deref())?;
    dict.set_item("prepare_asked_at", micros(store.prepare_asked_at))?;
    dict.set_item("voted_at", micros(store.voted_at))?;
    dict.set_item("delivery_asked_at", micros(store.delivery_asked_at))?;
    dict.set_item("acknowledged_at", micros(store.acknowledged_at))?;
    dict.set_item("attempts", store.attempts)?;
    Ok(dict.into_any().unbind())
}

fn step(py: Python<'_>, step: &StepSummary) -> PyResult<Py<PyAny>> {
    let micros = |at: Option<Timestamp>| at.map(|at| at.0);
    let dict = PyDict::new(py);
    dict.set_item("operation_id", &step.operation_id)?;
    dict.set_item("state", step.state.as_str())?;
    dict.set_item("attempts", step.attempts)?;
    dict.set_item("compensation_attempts", step.compensation_attempts)?;
    dict.set_item("result", step.result.as_ref().map(|r| from_value(py, r)).transpose()?)?;
    dict.set_item("note", step.note.as_deref())?;
    dict.set_item("started_at", micros(step.started_at))?;
    dict.set_item("completed_at", micros(step.completed_at))?;
    dict.set_item("compensation_started_at", micros(step.compensation_started_at))?;
    dict.set_item("compensated_at", micros(step.compensated_at))?;
    dict.set_item("redrives", &step.redrives)?;
    if !step.tracebacks.is_empty() {
        let tracebacks = step.tracebacks.iter().map(|it| (it.work.as_str(), it.attempt, &it.text));
        dict.set_item("tracebacks", tracebacks.collect::<Vec<_>>())?;
    }
    Ok(dict.into_any().unbind())
}

/// Converts a parked step to the dict for `DeadLetter`.
pub(crate) fn dead_letter(py: Python<'_>, letter: &DeadLetter) -> PyResult<Py<PyAny>> {
    let dict = PyDict::new(py);
    dict.set_item("coordination_id", letter.coordination.as_str())?;
    dict.set_item("operation_id", &letter.operation_id)?;
    dict.set_item("store", letter.store.as_str())?;
    dict.set_item("operation_type", &letter.kind)?;
    dict.set_item("work", letter.work.as_str())?;
    dict.set_item("attempts", letter.attempts)?;
    dict.set_item("error_message", &letter.message)?;
    dict.set_item("parked_at", letter.parked_at.0)?;
    dict.set_item("saga_id", letter.saga.as_ref().map(CoordinationId::as_str))?;
    Ok(dict.into_any().unbind())
}

pub(crate) fn status(py: Python<'_>, status: &JournalStatus) -> PyResult<Py<PyAny>> {
    let dict = PyDict::new(py);
    dict.set_item("location", &status.location)?;
    dict.set_item("engine", &status.engine)?;
    dict.set_item("schema", status.schema)?;
    let states = PyDict::new(py);
    for state in TransactionState::ALL {
        states.set_item(state.as_str(), status.states.get(&state).copied().unwrap_or(0))?;
    }
    dict.set_item("states", states)?;
    let alive: Vec<&str> = status.instances_alive.iter().map(InstanceId::as_str).collect();
    dict.set_item("instances_alive", alive)?;
    let processes = status.processes.iter().map(|(id, process)| (id.as_str(), process.as_str()));
    dict.set_item("processes", processes.collect::<HashMap<_, _>>())?;
    dict.set_item("bytes", status.space.map(|space| space.bytes))?;
    dict.set_item("bytes_free", status.space.map(|space| space.free))?;
    Ok(dict.into_any().unbind())
}

/// Converts a filter that `_observe.history.records.history_filter` has already validated.
pub(crate) fn filter(filter: &Bound<'_, PyDict>) -> PyResult<HistoryFilter> {
    let item = |key: &str| filter.get_item(key).map(|found| found.filter(|value| !value.is_none()));
    let states: Vec<String> = item("states")?.map_or(Ok(Vec::new()), |s| s.extract())?;
    let kind: Option<String> = item("coordination_type")?.map(|kind| kind.extract()).transpose()?;
    let since: Option<i64> = item("since")?.map(|since| since.extract()).transpose()?;
    let until: Option<i64> = item("until")?.map(|until| until.extract()).transpose()?;
    let texts: Option<Vec<String>> = item("texts")?.map(|texts| texts.extract()).transpose()?;
    let metadata: Option<HashMap<String, String>> =
        item("metadata")?.map(|it| it.extract()).transpose()?;
    Ok(HistoryFilter {
        states: states.iter().filter_map(|name| TransactionState::parse(name)).collect(),
        kind: kind.and_then(|name| CoordinationType::parse(&name)),
        store: item("store")?.map(|store| store.extract()).transpose()?,
        since: since.map(Timestamp),
        until: until.map(Timestamp),
        open: item("open")?.map_or(Ok(false), |open| open.extract())?,
        asleep: item("asleep")?.map_or(Ok(false), |asleep| asleep.extract())?,
        tombstones: false,
        omits_hops: item("omits_hops")?.map_or(Ok(false), |omits| omits.extract())?,
        limit: item("limit")?.map_or(Ok(100), |limit| limit.extract())?,
        outline: item("outline")?.map_or(Ok(false), |outline| outline.extract())?,
        only_small: item("only_small")?.map_or(Ok(false), |only| only.extract())?,
        texts: texts.and_then(|texts| Texts::new(&texts)),
        metadata: metadata.unwrap_or_default().into_iter().collect(),
        failing_store: item("failing_store")?.map(|store| store.extract()).transpose()?,
        failure_kind: item("failure_kind")?.map(|kind| kind.extract()).transpose()?,
    })
}

/// Which requests that have not begun a filter selects, if any.
pub(crate) fn listing(filter: &Bound<'_, PyDict>) -> PyResult<Option<Listing>> {
    let text = |key: &str| -> PyResult<Option<String>> {
        filter.get_item(key)?.map_or(Ok(None), |found| found.extract())
    };
    if let Some(id) = text("unstarted_id")? {
        // No request has an invalid id, or this placeholder.
        let id = CoordinationId::new(&id).or_else(|_| CoordinationId::new("(invalid id)"));
        return Ok(id.ok().map(Listing::WithId));
    }
    Ok(text("unstarted")?.map(|it| if it == "only" { Listing::Unstarted } else { Listing::All }))
}

/// An action with the current time, from its coordination, its description, its reason and its
/// operator.
pub(crate) fn action_of(
    (id, did, why, who): (Option<String>, String, String, String),
) -> OperatorAction {
    OperatorAction { at: unanimity::base::clock::now(), id, did, why, who }
}

/// The rows of the latest actions.
pub(crate) fn actions(py: Python<'_>, found: Vec<OperatorAction>) -> PyResult<Py<PyAny>> {
    let rows = PyList::empty(py);
    for OperatorAction { at, id, did, why, who } in found {
        let dict = PyDict::new(py);
        dict.set_item("at", at.0)?;
        for (name, text) in [("id", id), ("did", Some(did)), ("why", Some(why)), ("who", Some(who))]
        {
            dict.set_item(name, text)?;
        }
        rows.append(dict)?;
    }
    Ok(rows.into_any().unbind())
}
