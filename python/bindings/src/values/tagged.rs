//! Creates and takes apart the record of an object, as `unanimity._values.tags` does.

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};

use crate::once::intern;
use crate::values::convert::Class;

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

/// Returns the engine's tag and the value to store under it, if this is a tagged dict.
pub(crate) fn to_engine<'py>(
    object: &Bound<'py, PyAny>,
) -> PyResult<Option<(String, Bound<'py, PyAny>)>> {
    static TEXT_OF: Class = Class::new(MODULE, "_text_of");
    let py = object.py();
    if !object.get_type().is(DICT.get(py)?) {
        return Ok(None);
    }
    let (tag, state) = (object.getattr(intern!(py, "tag"))?, object.getattr(intern!(py, "state"))?);
    let text: String = TEXT_OF.get(py)?.call1((tag, !state.is_none()))?.extract()?;
    let plain = object.cast::<PyDict>()?.copy()?.into_any();
    let stored = if state.is_none() { plain } else { PyList::new(py, [plain, state])?.into_any() };
    Ok(Some((text, stored)))
}

/// The inverse of [`to_engine`], if the tag is that of an object.
pub(crate) fn from_engine<'py>(
    tag: &str,
    stored: &Bound<'py, PyAny>,
) -> PyResult<Option<Bound<'py, PyAny>>> {
    static PARSED: Class = Class::new(MODULE, "_parsed");
    let py = stored.py();
    let Some((_, text)) = tag.split_once(':').filter(|_| tag.starts_with(OBJECT_TAG)) else {
        return Ok(None);
    };
    let (tag, has_state): (Bound<'py, PyAny>, bool) = PARSED.get(py)?.call1((text,))?.extract()?;
    let (plain, state) = if has_state {
        (stored.get_item(0)?, stored.get_item(1)?)
    } else {
        (stored.clone(), py.None().into_bound(py))
    };
    let Ok(plain) = plain.cast_exact::<PyDict>() else { return Ok(None) };
    let dict = new_dict(&tag, &state)?;
    dict.update(plain.as_mapping())?;
    Ok(Some(dict.into_any()))
}
