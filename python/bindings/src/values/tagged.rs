//! Creates and takes apart the record of an object, as `unanimity._values.tags` does.

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};
use unanimity::model::value::{Text, Typed, Value};

use crate::errors;
use crate::once::intern;
use crate::values::convert::{Class, OnMissingClass, fill_dict, object_of};

const MODULE: &str = "unanimity._values.tags";
/// How the engine's tag of an object begins.
const OBJECT_TAG: &str = "py1:[\"object\",";

static DICT: Class = Class::new(MODULE, "_Dict");

/// Returns an empty dict that has this tag and this state.
pub(crate) fn new_dict<'py>(
    tag: &Bound<'py, PyAny>,
    state: &Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyDict>> {
    let py = tag.py();
    let dict = DICT.get(py)?.call0()?;
    dict.setattr(intern!(py, "tag"), tag)?;
    dict.setattr(intern!(py, "state"), state)?;
    Ok(dict.cast_into::<PyDict>()?)
}

/// Returns the engine's tag and the state, if this is a tagged dict.
pub(crate) fn tag_and_state<'py>(
    object: &Bound<'py, PyAny>,
) -> PyResult<Option<(Text, Bound<'py, PyAny>)>> {
    static TEXT_OF: Class = Class::new(MODULE, "_text_of");
    let py = object.py();
    if !object.is_exact_instance(DICT.get(py)?) {
        return Ok(None);
    }
    let (tag, state) = (object.getattr(intern!(py, "tag"))?, object.getattr(intern!(py, "state"))?);
    let text = TEXT_OF.get(py)?.call1((tag, !state.is_none()))?.cast_into::<PyString>()?;
    Ok(Some((text.to_str()?.into(), state)))
}

/// Returns the tagged dict for a value, if it is the record of an object.
pub(crate) fn from_engine(
    py: Python<'_>,
    typed: &Typed,
    on_missing: OnMissingClass,
) -> PyResult<Option<Py<PyAny>>> {
    static PARSED: Class = Class::new(MODULE, "_parsed");
    if !typed.tag.starts_with(OBJECT_TAG) {
        return Ok(None);
    }
    let (tag, has_state): (Bound<'_, PyAny>, bool) = match PARSED.get(py)?.call1((typed.detail(),))
    {
        Ok(parsed) => parsed.extract()?,
        Err(error) if errors::is_exit(py, &error) => return Err(error),
        // `decode` reports a malformed tag.
        Err(_) => return Ok(None),
    };
    let (fields, state) = match (has_state, &typed.value, typed.value.as_list()) {
        (false, Value::Map(fields), _) => (fields, py.None()),
        (true, _, Some([Value::Map(fields), state])) => (fields, object_of(py, state, on_missing)?),
        _ => return Ok(None),
    };
    fill_dict(new_dict(&tag, state.bind(py))?, fields, on_missing).map(Some)
}
