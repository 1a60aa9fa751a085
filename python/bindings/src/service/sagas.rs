//! Lets the saga builder validate its steps with the engine's rules, and word the errors itself.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use unanimity::model::ids::StoreName;
use unanimity::model::operation::Operation;
use unanimity::model::value::Value;
use unanimity::protocol::saga::{CheckError, past_pivot};

/// A step's id, the ids that it depends on, and whether it is a pivot.
type Step = (String, Option<Vec<String>>, bool);

/// Returns a kind of error with the ids that it concerns, or `None` with the ids of the steps that
/// need no compensation.
#[pyfunction]
pub(crate) fn check_saga_order(steps: Vec<Step>) -> PyResult<(Option<&'static str>, Vec<String>)> {
    let store = StoreName::new("any").map_err(|it| PyValueError::new_err(it.to_string()))?;
    let operation = |(id, needs, is_pivot): Step| {
        let needs = needs.map(|ids| Value::List(ids.iter().map(|it| it.as_str().into()).collect()));
        let needs = ("depends_on".into(), needs.unwrap_or_default());
        let body = Value::Map(vec![needs, ("pivot".into(), Value::Bool(is_pivot))]);
        Operation { id, store: store.clone(), kind: String::new(), body }
    };
    let operations: Vec<_> = steps.into_iter().map(operation).collect();
    Ok(match past_pivot(&operations) {
        Ok(free) => (None, free.into_iter().map(|at| operations[at].id.clone()).collect()),
        Err(CheckError::UnknownDependency { operation, missing, .. }) => {
            (Some("unknown"), vec![operation, missing])
        }
        Err(CheckError::Cycle { cycle }) => (Some("cycle"), cycle),
        Err(CheckError::TwoPivots { first, second }) => (Some("pivots"), vec![first, second]),
        Err(other) => return Err(PyValueError::new_err(other.to_string())),
    })
}
