//! The names of the module that need a server's adapters, in the demo's build, which has none.
//!
//! The package imports them as usual. Using one raises an error that says how to get it.

use pyo3::exceptions::PyAttributeError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyTuple};

use crate::errors;

const NAMES: [(&str, &str); 15] = [
    ("Raft", "RaftClient"),
    ("Raft", "RaftNode"),
    ("Raft", "backup_of_node_folder"),
    ("Raft", "begin_cluster_with"),
    ("Raft", "cluster_backup_facts"),
    ("Raft", "node_addresses"),
    ("PostgreSQL", "JournalMove"),
    ("PostgreSQL", "execute_in_postgres"),
    ("PostgreSQL", "libpq_address"),
    ("PostgreSQL", "migrate_postgres"),
    ("PostgreSQL", "postgres_ddl"),
    ("PostgreSQL", "postgres_pool_mode"),
    ("PostgreSQL", "postgres_schemas"),
    ("PostgreSQL", "read_postgres_locks"),
    ("PostgreSQL", "restore_postgres_journal"),
];

/// Takes the place of a function or a class.
#[pyclass(frozen)]
struct NotBuilt {
    server: &'static str,
}

#[pymethods]
impl NotBuilt {
    #[pyo3(signature = (*_arguments, **_keywords))]
    fn __call__(
        &self,
        py: Python<'_>,
        _arguments: &Bound<'_, PyTuple>,
        _keywords: Option<&Bound<'_, PyDict>>,
    ) -> PyResult<()> {
        Err(errors::not_built(py, self.server))
    }

    /// A static method is missing like its class.
    fn __getattr__(&self, name: String) -> PyResult<Self> {
        if name.starts_with('_') {
            return Err(PyAttributeError::new_err(name));
        }
        Ok(Self { server: self.server })
    }
}

pub(crate) fn add_names(module: &Bound<'_, PyModule>) -> PyResult<()> {
    NAMES.into_iter().try_for_each(|(server, name)| module.add(name, NotBuilt { server }))
}
