//! Reads a request object field by field, naming the field in any error. The engine validates the
//! values.
//!
//! Invariant: the caller's objects are read and retained, but never mutated.

use std::fmt::Display;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString};
use unanimity::engine::Coordinator;
use unanimity::model::request::RequestParts;
use unanimity::model::value::{Text, Value};
use unanimity::model::vectors::VectorStores;

use crate::errors;
use crate::once::intern;
use crate::values::budget::{Budget, LimitExceeded};
use crate::values::convert::{BadValue, from_value, value_within};
use crate::values::value_size;

/// Why a request cannot be read.
pub(crate) enum Unreadable {
    /// The id, if there is one, and the error message.
    Refused(String, String),
    /// An exit exception, such as Ctrl-C, was raised during the conversion.
    Raised(PyErr),
    /// The id, and which limit was exceeded.
    Excessive(String, LimitExceeded),
}

/// Returns the request's fields, and the caller's original operation objects. Vectors are packed if
/// the `engine` allows that.
pub(crate) fn request_parts(
    request: &Bound<'_, PyAny>,
    budget: &mut Budget,
    engine: Option<&Coordinator>,
) -> Result<(RequestParts, Vec<Py<PyAny>>), Unreadable> {
    let py = request.py();
    let id = request.getattr(intern!(py, "coordination_id")).map_err(BadField::from);
    let id = id.and_then(|id| text(&id, "coordination_id")).map_err(|bad| bad.of(""))?;
    let (mut parts, operations) = fields(request, budget, engine).map_err(|bad| bad.of(&id))?;
    parts.id = id;
    Ok((parts, operations))
}

/// Reads every field except the id.
fn fields(
    request: &Bound<'_, PyAny>,
    budget: &mut Budget,
    engine: Option<&Coordinator>,
) -> Result<(RequestParts, Vec<Py<PyAny>>), BadField> {
    let py = request.py();
    let kind = named(&request.getattr(intern!(py, "coordination_type"))?, "coordination_type")?;
    let consistency =
        named(&request.getattr(intern!(py, "consistency_level"))?, "consistency_level")?;
    let stores = request.getattr(intern!(py, "participating_stores"))?;
    let stores = texts(&stores, "participating_stores")?;
    let timeout_seconds = timeout(&request.getattr(intern!(py, "timeout_seconds"))?)?;
    let metadata = request.getattr(intern!(py, "metadata"))?;
    let mut metadata = if metadata.is_none() {
        Value::Map(Vec::new())
    } else {
        let checked = budget.bytes_left().map(|left| value_size::check_plain(&metadata, left));
        // The conversion reports any other problem, with its path.
        let excess = checked.and_then(Result::err).filter(|bad| bad.excess.is_some());
        let converted = excess.map_or_else(|| value_within(&metadata, budget), Err);
        converted.map_err(|bad| BadField::value(bad, "metadata"))?
    };
    let vectors = VectorStores::take(&kind, &mut metadata).filter(|_| engine.is_some());
    let operations = request.getattr(intern!(py, "operations"))?;
    let (operations, originals) = bodies(&operations, budget, vectors.as_ref())?;
    let id = Text::default();
    let parts =
        RequestParts { id, kind, stores, operations, timeout_seconds, consistency, metadata };
    Ok((parts, originals))
}

fn bodies(
    given: &Bound<'_, PyAny>,
    budget: &mut Budget,
    vectors: Option<&VectorStores>,
) -> Result<(Vec<Value>, Vec<Py<PyAny>>), BadField> {
    let Ok(list) = given.cast::<PyList>() else {
        return Err(BadField::kind("operations", given, "a list of dicts"));
    };
    if let Some(left) = budget.bytes_left() {
        let may_pack = |operation: &Bound<'_, PyAny>| {
            let store = || operation.get_item("store")?.extract::<String>();
            vectors.is_some_and(|vectors| store().ok().is_none_or(|store| vectors.has(&store)))
        };
        let checked = value_size::check_operations(list, left, may_pack);
        // The conversion reports any other problem, with its path.
        if let Some(bad) = checked.err().filter(|bad| bad.excess.is_some() || bad.raised.is_some())
        {
            return Err(BadField::value(bad, "operations"));
        }
    }
    let mut operations = Vec::with_capacity(list.len());
    let mut originals = Vec::with_capacity(list.len());
    for (index, operation) in list.iter().enumerate() {
        let value = value_within(&operation, budget);
        let mut value =
            value.map_err(|bad| BadField::value(bad, &format!("operations[{index}]")))?;
        // Stores receive a dataclass as a dict.
        let is_dict = operation.cast::<PyDict>().is_ok();
        originals.push(if is_dict { operation.unbind() } else { from_value(given.py(), &value)? });
        // One at a time, because a list takes many times the memory of its packed form.
        if let Some(vectors) = vectors {
            vectors.pack(&mut value);
        }
        operations.push(value);
    }
    Ok((operations, originals))
}

/// An error in a field.
enum BadField {
    Message(String),
    Raised(PyErr),
    LimitExceeded(LimitExceeded),
}

impl BadField {
    fn kind(field: &str, given: &Bound<'_, PyAny>, expected: &str) -> Self {
        let kind = given.get_type().name().map_or_else(|_| "?".into(), |name| name.to_string());
        Self::Message(format!("{field} must be {expected}, got {kind}"))
    }

    /// Converts this into the error for the request with this id.
    fn of(self, id: &str) -> Unreadable {
        match self {
            Self::Message(message) => Unreadable::Refused(id.to_owned(), message),
            Self::Raised(error) => Unreadable::Raised(error),
            Self::LimitExceeded(excess) => Unreadable::Excessive(id.to_owned(), excess),
        }
    }

    fn value(bad: BadValue, field: &str) -> Self {
        if let Some(excess) = bad.excess {
            return Self::LimitExceeded(excess);
        }
        match bad.raised {
            Some(error) => Self::Raised(error),
            None => Self::Message(bad.describe(field)),
        }
    }
}

impl From<PyErr> for BadField {
    fn from(error: PyErr) -> Self {
        if Python::attach(|py| errors::is_exit(py, &error)) {
            return Self::Raised(error);
        }
        Self::Message(format!("could not read the request: {error}"))
    }
}

/// Reads a str. The field's name is formatted only on error.
fn text(given: &Bound<'_, PyAny>, field: impl Display) -> Result<Text, BadField> {
    let Ok(text) = given.cast::<PyString>() else {
        return Err(BadField::kind(&field.to_string(), given, "a str"));
    };
    let text = text.to_str().map_err(|_| {
        BadField::Message(format!("{field} has lone surrogates, which cannot be encoded as UTF-8"))
    })?;
    Ok(text.into())
}

/// Reads an enum member or its value.
fn named(given: &Bound<'_, PyAny>, field: &str) -> Result<Text, BadField> {
    if given.cast::<PyString>().is_ok() {
        return text(given, field);
    }
    // Use `_value_`, because the `value` property is slower than reading the entire rest of the
    // request.
    match given.getattr(intern!(given.py(), "_value_")) {
        Ok(value) => text(&value, field),
        Err(error) if errors::is_exit(given.py(), &error) => Err(error.into()),
        Err(_) => Err(BadField::kind(field, given, "a member of its enum, or a str")),
    }
}

fn texts(given: &Bound<'_, PyAny>, field: &str) -> Result<Vec<Text>, BadField> {
    if let Ok(list) = given.cast::<PyList>() {
        let items = list.iter().enumerate();
        return items.map(|(index, item)| text(&item, format_args!("{field}[{index}]"))).collect();
    }
    if given.cast::<PyString>().is_ok() {
        return Err(BadField::kind(field, given, "a list of str"));
    }
    let Ok(items) = given.try_iter() else {
        return Err(BadField::kind(field, given, "a list of str"));
    };
    let items = items.enumerate();
    items.map(|(index, item)| text(&item?, format_args!("{field}[{index}]"))).collect()
}

fn timeout(given: &Bound<'_, PyAny>) -> Result<f64, BadField> {
    use pyo3::types::{PyBool, PyFloat, PyInt};
    let is_number = given.cast::<PyInt>().is_ok() || given.cast::<PyFloat>().is_ok();
    if !is_number || given.cast::<PyBool>().is_ok() {
        return Err(BadField::kind("timeout_seconds", given, "a number of seconds"));
    }
    given.extract().map_err(BadField::from)
}
