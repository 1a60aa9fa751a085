//! YAML parsing and secret handling for `unanimity._config`.

use std::ffi::OsString;
use std::path::PathBuf;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList};
use unanimity::config::{self, Content, Node, Problem};
use unanimity::db::postgres;
use unanimity::model::value::Value;

use crate::errors;
use crate::values::convert::{from_value, value_or};

/// Reads a file. Returns its tree, whose nodes are built with `make(value, line, spelling)`, and
/// any problems found.
#[pyfunction]
pub(crate) fn read_yaml<'py>(
    path: PathBuf,
    make: &Bound<'py, PyAny>,
) -> PyResult<(Option<Bound<'py, PyAny>>, Vec<Problem>)> {
    let py = make.py();
    let read = py.detach(|| errors::catch_panic(|| config::read_file(&path)));
    let (root, problems) =
        read.map_err(|panic| errors::exception(py, "InternalError", &panic, &[]))?;
    Ok((root.map(|root| tree(&root, make)).transpose()?, problems))
}

fn tree<'py>(node: &Node, make: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    let py = make.py();
    match &node.content {
        Content::Scalar { value, text } => make.call1((from_value(py, value)?, node.line, text)),
        Content::List(nodes) => {
            let nodes: PyResult<Vec<_>> = nodes.iter().map(|node| tree(node, make)).collect();
            make.call1((nodes?, node.line))
        }
        Content::Map(entries) => {
            let section = PyDict::new(py);
            for (name, node) in entries {
                section.set_item(name, tree(node, make)?)?;
            }
            make.call1((section, node.line))
        }
    }
}

/// Resolves an unquoted YAML scalar to its value.
#[pyfunction]
pub(crate) fn yaml_scalar(py: Python<'_>, text: &str) -> PyResult<Py<PyAny>> {
    from_value(py, &config::resolve(text))
}

/// Returns a copy that uses only the types that a file can contain. `what` names the value in
/// errors.
#[pyfunction]
pub(crate) fn plain_value(given: &Bound<'_, PyAny>, what: &str) -> PyResult<Py<PyAny>> {
    from_value(given.py(), &value(given, what)?)
}

/// Formats a string, number or boolean for an error message.
#[pyfunction]
pub(crate) fn quoted(given: &Bound<'_, PyAny>) -> PyResult<String> {
    Ok(config::quoted(&value(given, "the value")?))
}

/// Reads a secret from its file. Raises a `ValueError` that describes the problem.
#[pyfunction]
pub(crate) fn read_secret(py: Python<'_>, name: &str) -> PyResult<String> {
    py.detach(|| config::read_secret(name)).map_err(PyValueError::new_err)
}

/// Returns the secret in a file's content.
#[pyfunction]
pub(crate) fn secret_of<'py>(py: Python<'py>, content: &[u8]) -> Bound<'py, PyBytes> {
    PyBytes::new(py, &config::secret_of(content))
}

/// Redacts the passwords in any addresses in a string.
#[pyfunction]
pub(crate) fn without_secrets(text: OsString) -> String {
    config::without_secrets(&text.to_string_lossy())
}

/// Whether a string is a PostgreSQL address rather than a path.
#[pyfunction]
pub(crate) fn is_postgres_address(text: OsString) -> bool {
    text.to_str().is_some_and(postgres::is_address)
}

/// Splits a string into secrets. There are several during a rotation.
#[pyfunction]
pub(crate) fn secrets_in<'py>(py: Python<'py>, text: &[u8]) -> PyResult<Bound<'py, PyList>> {
    let secrets = config::secrets_in(text).into_iter().map(|secret| PyBytes::new(py, secret));
    PyList::new(py, secrets.collect::<Vec<_>>())
}

fn value(given: &Bound<'_, PyAny>, what: &str) -> PyResult<Value> {
    value_or(given, what, |it| errors::config(given.py(), it)).map(Value::into_plain)
}
