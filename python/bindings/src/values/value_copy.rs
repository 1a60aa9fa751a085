//! Copies the lists, dicts and tuples of a value, so that its owner can continue to change them.
//!
//! Immutable parts are shared, and `unanimity._values.capture` copies objects of other classes.
//! Invariant: the work is proportional to the memory that the value occupies, even if it is
//! circular or has shared parts. Rejecting such a value is left to its conversion.

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyTuple};

use crate::errors;
use crate::values::convert::{Class, DEPTH_MAX, is_scalar};
use crate::values::value_size;

/// A container with at most this many items is cheaper to copy again than to look up.
const SHORT_MAX: usize = 16;
/// How many short containers that contain others are copied before they are tracked.
const UNTRACKED_MAX: usize = 32;

/// Returns a copy of `value`. `copy_object(object, seen, depth)` copies any other object, and
/// passes its last two arguments on if it calls this function. `seen` has each original and its
/// copy by the id of the original. If it is given, it is used for every part.
#[pyfunction]
#[pyo3(signature = (value, copy_object, seen = None, depth = 0, /))]
pub(crate) fn copy_value<'py>(
    value: &Bound<'py, PyAny>,
    copy_object: Bound<'py, PyAny>,
    seen: Option<Bound<'py, PyDict>>,
    depth: usize,
) -> PyResult<Bound<'py, PyAny>> {
    Copier {
        copy_object,
        tracks_all: seen.is_some(),
        seen,
        untracked: UNTRACKED_MAX,
        unmeasured: None,
    }
    .copy(value, depth)
}

/// Like [`copy_value`], for a part of a request. If the value has more than `bytes_max`, raises
/// `InvalidRequest` instead of copying any object, such as an array.
#[pyfunction]
#[pyo3(signature = (value, copy_object, bytes_max, /))]
pub(crate) fn copy_within<'py>(
    value: &Bound<'py, PyAny>,
    copy_object: Bound<'py, PyAny>,
    bytes_max: usize,
) -> PyResult<Bound<'py, PyAny>> {
    let unmeasured = Some((value.clone(), bytes_max));
    Copier { copy_object, tracks_all: false, seen: None, untracked: UNTRACKED_MAX, unmeasured }
        .copy(value, 0)
}

struct Copier<'py> {
    copy_object: Bound<'py, PyAny>,
    tracks_all: bool,
    seen: Option<Bound<'py, PyDict>>,
    untracked: usize,
    /// The whole value and its limit, until they have been compared.
    unmeasured: Option<(Bound<'py, PyAny>, usize)>,
}

impl<'py> Copier<'py> {
    fn copy(&mut self, value: &Bound<'py, PyAny>, depth: usize) -> PyResult<Bound<'py, PyAny>> {
        if depth > DEPTH_MAX || is_immutable(value) {
            return Ok(value.clone());
        }
        let (is_short, is_flat) = if self.tracks_all { (false, false) } else { shape_of(value) };
        if is_short && (is_flat || self.untracked > 0) {
            self.untracked -= usize::from(!is_flat);
            return self.copy_parts(value, depth);
        }
        let seen = self.seen.get_or_insert_with(|| PyDict::new(value.py())).clone();
        let address = value.as_ptr() as usize;
        if let Some(known) = seen.get_item(address)? {
            return known.get_item(1);
        }
        // A circular reference continues to refer to the original.
        seen.set_item(address, (value, value))?;
        let copy = self.copy_parts(value, depth)?;
        seen.set_item(address, (value, &copy))?;
        Ok(copy)
    }

    /// Iterates only over private copies, which Python code cannot change in the meantime.
    fn copy_parts(
        &mut self,
        value: &Bound<'py, PyAny>,
        depth: usize,
    ) -> PyResult<Bound<'py, PyAny>> {
        if let Ok(dict) = value.cast_exact::<PyDict>() {
            let copy = dict.copy()?;
            for (key, item) in copy.iter().filter(|(_, item)| !is_scalar(item)) {
                let item = self.copy(&item, depth + 1)?;
                // The key of a changed hash would be added again, and the engine rejects it anyway.
                if is_scalar(&key) || copy.contains(&key)? {
                    copy.set_item(key, item)?;
                }
            }
            return Ok(copy.into_any());
        }
        if let Ok(list) = value.cast_exact::<PyList>() {
            return self.copy_items(list.get_slice(0, list.len()), depth).map(Bound::into_any);
        }
        match value.cast_exact::<PyTuple>() {
            Ok(tuple) if tuple.iter().all(|item| is_immutable(&item)) => Ok(value.clone()),
            Ok(tuple) => Ok(self.copy_items(tuple.to_list(), depth)?.to_tuple().into_any()),
            Err(_) => {
                self.check_size()?;
                self.copy_object.call1((value, self.seen.as_ref(), depth + 1))
            }
        }
    }

    fn check_size(&mut self) -> PyResult<()> {
        let Some((whole, bytes_max)) = self.unmeasured.take() else { return Ok(()) };
        let Err(bad) = value_size::check(&whole, bytes_max) else { return Ok(()) };
        if bad.excess.is_some() {
            return Err(errors::invalid(whole.py(), unanimity::engine::too_large(bytes_max)));
        }
        // The conversion reports any other problem, with its path.
        bad.raised.map_or(Ok(()), Err)
    }

    fn copy_items(
        &mut self,
        items: Bound<'py, PyList>,
        depth: usize,
    ) -> PyResult<Bound<'py, PyList>> {
        for (index, item) in items.iter().enumerate().filter(|(_, item)| !is_scalar(item)) {
            items.set_item(index, self.copy(&item, depth + 1)?)?;
        }
        Ok(items)
    }
}

/// Whether a value is a short list, dict or tuple, and whether all of its items are then immutable.
fn shape_of(value: &Bound<'_, PyAny>) -> (bool, bool) {
    if let Ok(dict) = value.cast_exact::<PyDict>() {
        let is_short = dict.len() <= SHORT_MAX;
        (is_short, is_short && dict.iter().all(|(_, item)| is_immutable(&item)))
    } else if let Ok(list) = value.cast_exact::<PyList>() {
        let is_short = list.len() <= SHORT_MAX;
        (is_short, is_short && list.iter().all(|item| is_immutable(&item)))
    } else if let Ok(tuple) = value.cast_exact::<PyTuple>() {
        let is_short = tuple.len() <= SHORT_MAX;
        (is_short, is_short && tuple.iter().all(|item| is_immutable(&item)))
    } else {
        (false, false)
    }
}

/// Whether a value is a scalar, or of another common class that cannot change.
pub(crate) fn is_immutable(value: &Bound<'_, PyAny>) -> bool {
    static COMMON: Class = Class::new("unanimity._values", "common_types");
    if is_scalar(value) {
        return true;
    }
    if value.is_exact_instance_of::<PyList>() || value.is_exact_instance_of::<PyDict>() {
        return false;
    }
    COMMON.get(value.py()).and_then(|common| common.contains(value.get_type())).unwrap_or(false)
}
