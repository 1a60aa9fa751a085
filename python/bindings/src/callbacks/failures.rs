//! Converts failures to and from Python.
//!
//! A store's result carries its failure in the attribute `_failure`. Invariant: an exception is
//! classified by its class and its codes, never by its message.

use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::model::failure::{Explanation, Failure, FailureKind};
use unanimity::model::ids::StoreName;

use crate::values::convert::Class;

/// The kind, the operation's id, the SQLSTATE, the server's code, and the reason for a veto.
pub(crate) type Facts = (String, Option<String>, Option<String>, Option<i32>, Option<String>);

pub(crate) fn facts_of(failure: Failure) -> Facts {
    let Failure { kind, operation_id, sqlstate, server_code, reason, .. } = failure;
    (kind.as_str().to_owned(), operation_id, sqlstate, server_code, reason)
}

/// The failure that the package's own stores note in a result. Any other refusal is a veto.
pub(super) fn of_result(answer: &Bound<'_, PyAny>, reason: &str) -> Failure {
    let facts = answer.getattr("_failure").and_then(|it| it.extract::<Facts>());
    let noted = facts.ok().and_then(|(kind, operation_id, sqlstate, server_code, reason)| {
        let kind = FailureKind::parse(&kind)?;
        Some(Failure { operation_id, sqlstate, server_code, reason, ..kind.into() })
    });
    noted.unwrap_or_else(|| Failure::veto(reason))
}

/// Adds the cause of an exception to a message that describes it.
pub(super) fn of_error(error: &Bound<'_, PyAny>, message: String) -> Explanation {
    static CODES_OF: Class = Class::new("unanimity._stores.drivers.error_facts", "codes_of");
    type Codes = (String, Option<String>, Option<i32>, String);
    let codes = CODES_OF.get(error.py()).and_then(|it| it.call1((error,))?.extract::<Codes>());
    let Ok((class, sqlstate, number, text)) = codes else {
        return Explanation::new(message, FailureKind::Error);
    };
    let failure = match class.as_str() {
        "veto" => Failure::veto(&text),
        "sqlite" => Failure::of_sqlite(number.unwrap_or_default(), &text),
        "server" => Failure::of_server(sqlstate.as_deref(), number, &text),
        kind => FailureKind::parse(kind).unwrap_or(FailureKind::Error).into(),
    };
    Explanation::new(message, failure)
}

/// The fields of the public object.
pub(crate) fn to_dict(py: Python<'_>, failure: Failure) -> PyResult<Bound<'_, PyDict>> {
    let dict = PyDict::new(py);
    dict.set_item("kind", failure.kind.as_str())?;
    dict.set_item("is_temporary", failure.is_temporary)?;
    dict.set_item("store", failure.store.as_ref().map(StoreName::as_str))?;
    dict.set_item("operation_id", failure.operation_id)?;
    dict.set_item("sqlstate", failure.sqlstate)?;
    dict.set_item("server_code", failure.server_code)?;
    dict.set_item("reason", failure.reason)?;
    Ok(dict)
}
