//! Reads the items of long lists, such as embeddings, without changing their reference counts.
//!
//! The safe interface borrows only the items of a tuple, and a copy into one costs more than the
//! work itself. Invariant: no Python code runs while an item is borrowed.

use pyo3::prelude::*;
use pyo3::types::{PyFloat, PyList};
use pyo3::{PyTypeInfo, ffi};

/// Whether all items have exactly this class. Calls `visit` with each, until one has another.
fn visit_instances(
    list: &Bound<'_, PyList>,
    class: *mut ffi::PyTypeObject,
    mut visit: impl FnMut(*mut ffi::PyObject),
) -> bool {
    for index in 0..list.len().cast_signed() {
        // SAFETY: the thread holds the GIL and runs no Python code, so the list keeps its length
        // and its items.
        let (item, found) = unsafe {
            let item = ffi::PyList_GetItem(list.as_ptr(), index);
            (item, ffi::Py_TYPE(item))
        };
        if found != class {
            return false;
        }
        visit(item);
    }
    true
}

/// Whether all items have exactly the class of `example`.
pub(super) fn are_all_like(list: &Bound<'_, PyList>, example: &Bound<'_, PyAny>) -> bool {
    visit_instances(list, example.get_type_ptr(), |_| ())
}

/// The numbers, if every item is exactly a `float`.
pub(super) fn floats_of(list: &Bound<'_, PyList>) -> Option<Vec<f64>> {
    let mut numbers = Vec::with_capacity(list.len());
    // SAFETY: the item is a live `float`, whose value is read without a call of its methods.
    let read = |item| numbers.push(unsafe { ffi::PyFloat_AsDouble(item) });
    visit_instances(list, PyFloat::type_object_raw(list.py()), read).then_some(numbers)
}
