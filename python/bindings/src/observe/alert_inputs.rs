//! Inputs for the alert rules: the events counted since the last reading, and the open
//! coordinations.
//!
//! The rules are in `unanimity._observe.alert_rules`. Invariant: an event only increments a counter
//! when it occurs. Python is entered once per reading, never per event.

use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::base::clock::now;
use unanimity::engine::operator::open_work::{Backlog, OpenWork};
use unanimity::model::ids::CoordinationId;
use unanimity::observe::AlertCounts;

/// Builds the dict for `Reading`.
pub(crate) fn reading(
    py: Python<'_>,
    counts: &AlertCounts,
    open: &OpenWork,
    members_gone: &[String],
) -> PyResult<Py<PyAny>> {
    let dict = node_reading(py, members_gone)?;
    dict.set_item("ended", counts.ended)?;
    dict.set_item("failed", counts.failed)?;
    dict.set_item("slow", counts.slow)?;
    dict.set_item("slowest_ms", counts.slowest_ms)?;
    dict.set_item("deadlocks", counts.deadlocks)?;
    let failures: Vec<(&str, &str)> = counts
        .failures
        .iter()
        .map(|failure| (failure.id.as_str(), failure.description.as_str()))
        .collect();
    dict.set_item("failures", failures)?;
    let lost = counts.lost_majority.as_ref().map(|lost| (&lost.node, &lost.unreachable));
    dict.set_item("lost_majority", lost)?;
    dict.set_item("in_doubt", backlog(&open.in_doubt))?;
    dict.set_item("undelivered", backlog(&open.undelivered))?;
    dict.set_item("parked", backlog(&open.parked))?;
    dict.set_item("journal_trouble", &open.journal_error)?;
    Ok(dict.into_any().unbind())
}

/// The certificate files that this process has used, with their expiry times in seconds since the
/// epoch.
#[pyfunction]
pub(crate) fn certificate_expiries() -> Vec<(String, i64)> {
    let all = unanimity::db::certificate_expiries().into_iter();
    all.map(|(file, end)| (file.display().to_string(), end.0 / 1_000_000)).collect()
}

/// The part of a reading that also applies to nodes without a service: unresponsive members, and
/// the seconds until each certificate expires.
pub(crate) fn node_reading<'py>(
    py: Python<'py>,
    members_gone: &[String],
) -> PyResult<Bound<'py, PyDict>> {
    let dict = PyDict::new(py);
    dict.set_item("members_gone", members_gone)?;
    let now = now().0 / 1_000_000;
    let left = certificate_expiries().into_iter().map(|(file, end)| (file, end - now));
    dict.set_item("certificates", left.collect::<Vec<_>>())?;
    Ok(dict)
}

/// The count, the age of the oldest in seconds, and a sample of ids.
fn backlog(open: &Backlog) -> (u64, f64, Vec<&str>) {
    let ids = open.ids.iter().map(CoordinationId::as_str).collect();
    (open.count, open.oldest.as_secs_f64(), ids)
}
