//! Inspects and copies the values of workflows that need no conversion. That is slow in Python.

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList, PyString, PyTuple};

use crate::convert::{DEPTH_MAX, is_scalar};

/// Copies a value that contains only JSON types, bytes and tuples, converting tuples to lists.
/// Returns `NotImplemented` for any other value.
#[pyfunction]
pub(crate) fn plain_copy<'py>(value: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    let py = value.py();
    Ok(copy_at(value, 0)?.unwrap_or_else(|| py.NotImplemented().into_bound(py)))
}

/// Whether a value consists of at most `items` dicts, lists, keys and scalars other than bytes,
/// and its strings are valid Unicode of at most `text_bytes` each.
#[pyfunction]
pub(crate) fn is_small(value: &Bound<'_, PyAny>, mut items: usize, text_bytes: usize) -> bool {
    fits(value, &mut items, text_bytes)
}

fn fits(value: &Bound<'_, PyAny>, items: &mut usize, text_bytes: usize) -> bool {
    let Some(left) = items.checked_sub(1) else { return false };
    *items = left;
    if let Ok(text) = value.cast_exact::<PyString>() {
        // Checking the length first avoids the encoding of a long string.
        let is_short = |length: usize| length <= text_bytes;
        return text.len().is_ok_and(is_short) && text.to_str().is_ok_and(|it| is_short(it.len()));
    }
    if let Ok(dict) = value.cast_exact::<PyDict>() {
        return dict.iter().all(|(key, item)| {
            key.is_exact_instance_of::<PyString>()
                && fits(&key, items, text_bytes)
                && fits(&item, items, text_bytes)
        });
    }
    if let Ok(list) = value.cast_exact::<PyList>() {
        return list.iter().all(|item| fits(&item, items, text_bytes));
    }
    is_scalar(value) && !value.is_exact_instance_of::<PyBytes>()
}

fn copy_at<'py>(value: &Bound<'py, PyAny>, depth: usize) -> PyResult<Option<Bound<'py, PyAny>>> {
    if is_scalar(value) {
        return Ok(Some(value.clone()));
    }
    if depth >= DEPTH_MAX {
        return Ok(None);
    }
    if let Ok(dict) = value.cast_exact::<PyDict>() {
        let copy = dict.copy()?;
        // Iterate over the private copy, which a finalizer run by the garbage collector cannot
        // mutate.
        for (key, item) in &copy {
            if !key.is_exact_instance_of::<PyString>() {
                return Ok(None);
            }
            if !is_scalar(&item) {
                let Some(item) = copy_at(&item, depth + 1)? else { return Ok(None) };
                copy.set_item(key, item)?;
            }
        }
        return Ok(Some(copy.into_any()));
    }
    let copy = if let Ok(list) = value.cast_exact::<PyList>() {
        list.get_slice(0, list.len())
    } else if let Ok(tuple) = value.cast_exact::<PyTuple>() {
        tuple.to_list()
    } else {
        return Ok(None);
    };
    for (index, item) in copy.iter().enumerate().filter(|(_, item)| !is_scalar(item)) {
        let Some(item) = copy_at(&item, depth + 1)? else { return Ok(None) };
        copy.set_item(index, item)?;
    }
    Ok(Some(copy.into_any()))
}
