//! Converts the values that a run has published.

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};
use unanimity::model::workflow::run::RunLog;
use unanimity::protocol::workflow::published_in;

use crate::values::convert::from_value;

/// The limit for one published value.
pub(super) const VALUE_BYTES_MAX: usize = 1 << 20;

/// The values of a stream after a position, or with `None` only the last, and where the run is.
pub(super) fn page_of(
    py: Python<'_>,
    log: &RunLog,
    stream: &str,
    after: Option<u64>,
) -> PyResult<Py<PyAny>> {
    let (values, summary) = (published_in(log, stream), &log.summary);
    let first = match after {
        Some(after) => values.partition_point(|it| it.position <= after),
        None => values.len().saturating_sub(1),
    };
    let (page, items) = (PyDict::new(py), PyList::empty(py));
    for item in &values[first..] {
        let source = item.source.as_ref().map(|(call, name, attempt)| (call, &**name, attempt));
        items.append((item.position, from_value(py, &item.value)?, source))?;
    }
    page.set_item("items", items)?;
    page.set_item("batches", summary.batches)?;
    page.set_item("is_sealed", summary.is_sealed)?;
    page.set_item("joined", summary.status.joined.as_ref().map(ToString::to_string))?;
    Ok(page.into_any().unbind())
}
