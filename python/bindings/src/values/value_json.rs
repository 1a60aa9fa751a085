//! Encodes values in the journal's JSON format, for Python code that stores or sends them.
//!
//! Invariant: a value round-trips unchanged through `values_to_json` and `values_from_json`.

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use unanimity::model::value::Value;

use crate::values::convert::{OnMissingClass, from_value, object_of, value_or};

/// Encodes a value as JSON. `what` names it in errors. If `for_jsonb` is set, the encoding survives
/// a JSONB column unchanged.
#[pyfunction]
#[pyo3(signature = (value, what, for_jsonb = false))]
pub(crate) fn values_to_json(
    value: &Bound<'_, PyAny>,
    what: &str,
    for_jsonb: bool,
) -> PyResult<String> {
    let value = value_or(value, what, PyValueError::new_err)?;
    if for_jsonb {
        let value = value.for_jsonb();
        return value
            .map(|value| value.to_json())
            .map_err(|trouble| PyValueError::new_err(format!("{what} {trouble}")));
    }
    Ok(value.to_json())
}

/// Decodes a value. With `keeps_tags`, it is returned as recorded, and needs none of its classes.
#[pyfunction]
#[pyo3(signature = (text, keeps_tags = false))]
pub(crate) fn values_from_json(
    py: Python<'_>,
    text: &str,
    keeps_tags: bool,
) -> PyResult<Py<PyAny>> {
    let value = Value::from_json(text).map_err(|error| PyValueError::new_err(error.to_string()))?;
    if keeps_tags { from_value(py, &value) } else { object_of(py, &value, OnMissingClass::Error) }
}
