//! Plans reruns. An inheritance crosses the boundary in the form that a request's metadata has.

use std::collections::BTreeMap;

use pyo3::prelude::*;
use unanimity::model::decode::Decode;
use unanimity::model::notes::RERUN_KEY;
use unanimity::model::request::CoordinationRequest;
use unanimity::model::time::Timestamp;
use unanimity::model::value::Value;
use unanimity::model::workflow::rerun::Inheritance;
use unanimity::model::workflow::run::RunLog;
use unanimity::protocol::workflow::{self, Answers, Original};

use super::history::log_of;
use super::values::{json_error, recordable};
use crate::errors;
use crate::service::coordinator::checked_id;
use crate::values::convert::from_value;

type GivenAnswers = (Option<String>, Vec<String>, Vec<String>, bool);

/// The digest by which a rerun recognizes a call with these arguments.
#[pyfunction]
pub(crate) fn digest_of_call(arguments: &Bound<'_, PyAny>) -> PyResult<String> {
    Ok(workflow::digest_of(&recordable(arguments, "arguments", 1 << 20)?).to_string())
}

/// The ids of the children in the result of `read_run`.
#[pyfunction]
pub(crate) fn children_in(py: Python<'_>, run_id: &str, text: &str) -> PyResult<Vec<String>> {
    let (log, run) = (log_of(text)?, checked_id(py, run_id)?);
    Ok(workflow::children_of(&run, &log).iter().map(ToString::to_string).collect())
}

/// Plans the rerun of a finished run. `run` has its id, its incarnation and its own inheritance.
/// `answers` has `from_step`, `keep`, `allow`, and whether they must suffice to start the rerun. A
/// child has none, and gets only its facts.
#[pyfunction]
pub(crate) fn plan_rerun(
    run: (String, i64, Option<Bound<'_, PyAny>>),
    text: &str,
    error: &Bound<'_, PyAny>,
    children: BTreeMap<String, Bound<'_, PyAny>>,
    answers: Option<GivenAnswers>,
    arguments: &Bound<'_, PyAny>,
) -> PyResult<Py<PyAny>> {
    let (py, (id, incarnation, inherited)) = (error.py(), run);
    let names = |all: Vec<String>| all.into_iter().map(Into::into).collect();
    let needs_answers = answers.as_ref().is_some_and(|it| it.3);
    let answers = answers.map(|(from_step, keep, allow, _)| Answers {
        from_step: from_step.map(Into::into),
        keep: names(keep),
        allow: names(allow),
    });
    let value_of = |it: &Bound<'_, PyAny>| recordable(it, "inheritance", usize::MAX);
    let metadata =
        inherited.map(|it| PyResult::Ok((RERUN_KEY.into(), value_of(&it)?))).transpose()?;
    let (call, metadata) = (("rerun", Value::Null), metadata.into_iter().collect());
    let request =
        CoordinationRequest::of_run(checked_id(py, &id)?, call, metadata, Timestamp(incarnation));
    let request = request.expect("the name is valid");
    let children = children.iter().map(|(id, plan)| {
        Ok((checked_id(py, id)?, Inheritance::from_value(&value_of(plan)?).map_err(json_error)?))
    });
    let (children, error) = (children.collect::<PyResult<_>>()?, value_of(error)?);
    let arguments = value_of(arguments)?;
    let planned = py.detach(|| {
        let (batches, messages) = Decode::decode(text).map_err(|it| it.to_string())?;
        let log = RunLog { batches, messages, ..RunLog::default() };
        let original = Original { request: &request, log: &log, error: &error };
        let facts = workflow::facts(original, children)?;
        let plan = |facts, answers| workflow::plan(facts, answers, &arguments);
        let plan = answers.iter().try_fold(facts, plan)?;
        if needs_answers {
            workflow::check_answered(&plan, &arguments)?;
        }
        let value = plan.to_value();
        // A run that could not read it would never start.
        let readable = value.and_then(|value| Inheritance::from_value(&value).map(|_| value));
        readable
            .map_err(|error| format!("its children or its values are nested too deeply ({error})"))
    });
    let value = planned.map_err(|problem| {
        errors::invalid(py, format!("the run '{id}' cannot be run again: {problem}"))
    })?;
    from_value(py, &value)
}
