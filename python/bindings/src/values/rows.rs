//! The rows of a large result, which Python fetches a few at a time.
//!
//! Converting ten thousand rows takes more than a second, which is too long to block the event
//! loop.

use std::sync::Mutex;

use pyo3::prelude::*;
use unanimity::base::sync::lock;

use crate::threading::futures::plain;

type Next = Box<dyn FnMut(Python<'_>) -> Option<PyResult<Py<PyAny>>> + Send>;

/// Rows that have not been converted yet.
#[pyclass(frozen)]
pub(crate) struct Rows(Mutex<Next>);

impl Rows {
    /// Wraps rows that `make` converts on demand.
    pub(crate) fn of<T: Send + 'static>(
        py: Python<'_>,
        rows: Vec<T>,
        make: fn(Python<'_>, &T) -> PyResult<Py<PyAny>>,
    ) -> PyResult<Py<PyAny>> {
        let mut rows = rows.into_iter();
        let next = move |py: Python<'_>| rows.next().map(|row| make(py, &row));
        Ok(Self(Mutex::new(Box::new(next))).into_pyobject(py)?.into_any().unbind())
    }
}

#[pymethods]
impl Rows {
    /// Converts up to `most` more rows. Returns an empty list at the end.
    fn take(&self, py: Python<'_>, most: usize) -> PyResult<Vec<Py<PyAny>>> {
        // This cannot deadlock: no other thread has the rows, and converting one never re-enters
        // this method.
        let mut rows = lock(&self.0);
        let next = &mut **rows;
        std::iter::from_fn(|| next(py)).take(most).collect()
    }
}

/// Converts all rows of a small result immediately.
pub(crate) fn list_of<T>(
    py: Python<'_>,
    rows: &[T],
    make: fn(Python<'_>, &T) -> PyResult<Py<PyAny>>,
) -> PyResult<Py<PyAny>> {
    plain(py, rows.iter().map(|row| make(py, row)).collect::<PyResult<Vec<_>>>()?)
}
