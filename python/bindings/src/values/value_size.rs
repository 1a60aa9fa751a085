//! Bounds the size of a value before anything is copied.

use std::collections::HashMap;

use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple};

use crate::once::intern;
use crate::values::budget::LimitExceeded;
use crate::values::convert::{BadValue, Class, DEPTH_MAX, is_scalar};
use crate::values::value_copy::is_immutable;

/// How many values are measured before yielding to other threads.
const YIELD_INTERVAL: usize = 1 << 16;
/// A container of this size is measured only once, however often it occurs.
const CACHED_BYTES_MIN: usize = 1 << 11;

static STORED_PARTS: Class = Class::new("unanimity._values.limits", "stored_parts");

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

/// Returns the size of an array or a memory view, and zero for any other object.
pub(crate) fn buffer_bytes(object: &Bound<'_, PyAny>) -> PyResult<usize> {
    let py = object.py();
    if !object.get_type().hasattr(intern!(py, "nbytes"))? {
        return Ok(0);
    }
    Ok(STORED_PARTS.get(py)?.call1((object,))?.extract().unwrap_or(0))
}

/// Rejects a value whose JSON is certainly too large. A copy of a list of small numbers takes many
/// times the size of its JSON.
pub(crate) fn check(object: &Bound<'_, PyAny>, bytes_max: usize) -> Result<(), BadValue> {
    Estimate::new(bytes_max).add(object, 0)
}

/// Like [`check`], with the digits of the numbers, for a value that is never packed.
pub(crate) fn check_plain(object: &Bound<'_, PyAny>, bytes_max: usize) -> Result<(), BadValue> {
    Estimate { counts_digits: true, ..Estimate::new(bytes_max) }.add(object, 0)
}

/// Rejects operations whose JSON is certainly too large, together and with the digits of their
/// numbers. Those count only if an operation cannot be packed.
pub(crate) fn check_operations<'py>(
    operations: &Bound<'py, PyList>,
    bytes_max: usize,
    may_pack: impl Fn(&Bound<'py, PyAny>) -> bool,
) -> Result<(), BadValue> {
    let mut estimate = Estimate { counts_digits: true, ..Estimate::new(bytes_max) };
    let plain: Vec<_> = operations.iter().filter(|it| !may_pack(it)).collect();
    estimate.add_all(PyList::new(operations.py(), plain)?.as_any(), 0)
}

/// A lower bound on the characters of a float after its first, without formatting it.
fn more_characters(number: f64) -> usize {
    // In this range there is no exponent, and twelve decimals are exact.
    if !(1e-3..1e3).contains(&number.abs()) {
        return 2;
    }
    let scales = std::iter::successors(Some(10.0_f64), |scale| Some(scale * 10.0)).take(12);
    let needs_more = |scale: &f64| ((number * scale).round() / scale).to_bits() != number.to_bits();
    2 + scales.take_while(needs_more).count() + usize::from(number < 0.0)
}

struct Estimate<'py> {
    /// The number of bytes remaining.
    left: usize,
    measured: usize,
    counts_digits: bool,
    /// The value may be circular. Its conversion reports that, with the path.
    is_too_deep: bool,
    /// The sizes of large containers, by their addresses, which the references keep in use.
    known: HashMap<usize, (usize, Bound<'py, PyAny>)>,
}

impl<'py> Estimate<'py> {
    fn new(left: usize) -> Self {
        Self { left, measured: 0, counts_digits: false, is_too_deep: false, known: HashMap::new() }
    }

    fn spend(&mut self, bytes: usize) -> Result<(), BadValue> {
        self.left = self.left.checked_sub(bytes).ok_or(LimitExceeded::Size)?;
        Ok(())
    }

    fn add(&mut self, object: &Bound<'py, PyAny>, depth: usize) -> Result<(), BadValue> {
        // Every value takes at least one character and a trailing comma.
        self.spend(2)?;
        if object.is_exact_instance_of::<PyString>() || object.is_exact_instance_of::<PyBytes>() {
            return self.spend(object.len()?);
        }
        if self.counts_digits {
            if let Ok(number) = object.cast_exact::<PyFloat>() {
                return self.spend(more_characters(number.value()));
            }
            if let Ok(number) = object.cast_exact::<PyInt>() {
                let digits =
                    number.extract::<i64>().ok().and_then(|it| it.unsigned_abs().checked_ilog10());
                return self.spend(digits.unwrap_or(0) as usize);
            }
        }
        if is_immutable(object) {
            return Ok(());
        }
        self.is_too_deep |= depth >= DEPTH_MAX;
        if self.is_too_deep {
            return Ok(());
        }
        let (address, before) = (object.as_ptr() as usize, self.left);
        if let Some(bytes) = self.known.get(&address).map(|known| known.0) {
            return self.spend(bytes);
        }
        if let Ok(dict) = object.cast_exact::<PyDict>() {
            // Iterate over copies, because the dict may change concurrently.
            self.add_all(dict.keys().as_any(), depth)?;
            self.add_all(dict.values().as_any(), depth)?;
        } else if object.is_exact_instance_of::<PyList>()
            || object.is_exact_instance_of::<PyTuple>()
        {
            self.add_all(object, depth)?;
        } else {
            let parts = STORED_PARTS.get(object.py())?.call1((object,))?;
            if parts.is_exact_instance_of::<PyList>() {
                self.add_all(&parts, depth)?;
            } else {
                self.spend(parts.extract::<usize>()?)?;
            }
        }
        if before - self.left >= CACHED_BYTES_MIN {
            self.known.insert(address, (before - self.left, object.clone()));
        }
        Ok(())
    }

    fn add_all(&mut self, items: &Bound<'py, PyAny>, depth: usize) -> Result<(), BadValue> {
        for item in items.try_iter()? {
            self.add(&item?, depth + 1)?;
            self.measured += 1;
            if self.measured.is_multiple_of(YIELD_INTERVAL) {
                items.py().detach(|| ());
            }
        }
        Ok(())
    }
}
