//! Validates a request and explains how it would be coordinated, as plain tuples. No store is
//! called.

use pyo3::prelude::*;
use unanimity::engine;
use unanimity::engine::admission::explain::StorePart;
use unanimity::model::request::{CoordinationRequest, RequestParts};

use crate::errors;
use crate::values::budget::Budget;
use crate::values::operations::fields_by_store;
use crate::values::request::{Unreadable, request_parts};

/// Raises `InvalidRequest` for a request that every service with these stores would reject. Returns
/// whether a step refers to a result. Without `store_fields`, the fields are not checked.
#[pyfunction]
#[pyo3(signature = (request, store_fields=None))]
pub(crate) fn check_request(
    request: &Bound<'_, PyAny>,
    store_fields: Option<&Bound<'_, PyAny>>,
) -> PyResult<bool> {
    let parts = parts_of(request)?;
    let id = parts.id.to_string();
    let stores = store_fields.map(fields_by_store).transpose()?;
    engine::admission::explain::check(parts, stores.as_ref()).map_err(|would| {
        let details = [("code", would.code), ("coordination_id", &id)];
        errors::exception(request.py(), "InvalidRequest", &would.message, &details)
    })
}

/// Converts a request, or raises `InvalidRequest`.
pub(crate) fn request_of(request: &Bound<'_, PyAny>) -> PyResult<CoordinationRequest> {
    CoordinationRequest::check(parts_of(request)?).map_err(|it| errors::invalid(request.py(), it))
}

fn parts_of(request: &Bound<'_, PyAny>) -> PyResult<RequestParts> {
    let read = request_parts(request, &mut Budget::unlimited(), None);
    let (parts, _) = read.map_err(|unreadable| match unreadable {
        Unreadable::Raised(error) => error,
        Unreadable::Refused(_, message) => errors::invalid(request.py(), message),
        Unreadable::Excessive(..) => unreachable!("the budget is unlimited"),
    })?;
    Ok(parts)
}

/// Returns `(plan, why, [(store, role, operations)], [lock])`, or raises `InvalidRequest` if the
/// request would be rejected.
pub(crate) fn explain(
    py: Python<'_>,
    engine: &engine::Coordinator,
    request: &Bound<'_, PyAny>,
) -> PyResult<Py<PyAny>> {
    let plan = engine.explain(parts_of(request)?);
    let plan = plan.map_err(|would| errors::invalid(py, would.message))?;
    let part = |part: &StorePart| (part.store.as_str().to_owned(), part.role, part.operations);
    let stores: Vec<(String, &str, usize)> = plan.stores.iter().map(part).collect();
    let parts = (plan.plan, plan.why, stores, plan.locks);
    Ok(parts.into_pyobject(py)?.into_any().unbind())
}
