//! Functions on a PostgreSQL database that need no service: addresses, schemas, restores and locks.

use std::path::PathBuf;
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::db::postgres::migration::{self, BUS, Change, JOURNAL, LOCKS};
use unanimity::db::postgres::{
    self, Connection, ConnectionOptions, Route, Server, ServerError, SynchronousCommit,
};
use unanimity::journal::{self, JournalError};
use unanimity::locks::postgres::read_tables;

use crate::errors::Raise;
use crate::threading::runtime;
use crate::{errors, locks};

/// Converts a PostgreSQL address to libpq's format. `what` names it in errors.
#[pyfunction]
pub(crate) fn libpq_address(py: Python<'_>, text: &str, what: &str) -> PyResult<String> {
    postgres::for_libpq(text)
        .map_err(|reason| errors::config(py, format!("the address of {what} {reason}")))
}

/// The schemas that a PostgreSQL address names, in order. `what` names it in errors.
#[pyfunction]
#[pyo3(signature = (dsn, what="the store"))]
pub(crate) fn postgres_schemas(py: Python<'_>, dsn: &str, what: &str) -> PyResult<Vec<String>> {
    let server = postgres::Server::parse(dsn, what);
    Ok(server.map_err(|error| errors::config(py, error.to_string()))?.schemas())
}

/// Restores a backup of a PostgreSQL journal into an empty database. Returns the same as
/// `JournalReader.backup`.
#[pyfunction]
pub(crate) fn restore_postgres_journal(
    py: Python<'_>,
    dsn: &str,
    file: PathBuf,
) -> PyResult<(u64, Vec<String>)> {
    let summary = errors::detached(py, || journal::postgres::restore(dsn, &file))?;
    Ok((summary.coordinations, summary.open))
}

/// The schema changes for one part's PostgreSQL tables.
fn changes_of(part: &str) -> PyResult<Vec<Change>> {
    match part {
        "journal" => Ok([LOCKS.changes(), JOURNAL.changes()].concat()),
        "locks" => Ok(LOCKS.changes()),
        "bus" => Ok(BUS.changes()),
        "store" => Ok(unanimity::participants::postgres::changes()),
        _ => Err(PyValueError::new_err(format!("unknown part {part:?}"))),
    }
}

/// The DDL that creates these parts' missing PostgreSQL tables and upgrades older ones, to be run
/// by the schema owner.
#[pyfunction]
#[pyo3(signature = (parts=vec!["journal".to_owned(), "bus".to_owned()]))]
pub(crate) fn postgres_ddl(parts: Vec<String>) -> PyResult<String> {
    let mut texts = Vec::new();
    for part in parts {
        texts.extend(changes_of(&part)?.iter().map(Change::text));
    }
    Ok(texts.join("\n"))
}

/// Applies one part's DDL to a database. Returns each table and whether it was changed.
#[pyfunction]
pub(crate) fn migrate_postgres(
    py: Python<'_>,
    dsn: &str,
    part: &str,
    patience_seconds: f64,
) -> PyResult<Vec<(&'static str, bool)>> {
    let changes = changes_of(part)?;
    let server = Server::parse(dsn, "migrate");
    let server = server.map_err(|error| PyValueError::new_err(error.to_string()))?;
    let patience = Duration::try_from_secs_f64(patience_seconds)
        .map_err(|error| PyValueError::new_err(error.to_string()))?;
    let runtime = runtime::handle(None)?;
    let made = py.detach(|| runtime.block_on(migration::make(&server, &changes, patience)));
    let made = made.map_err(|error| JournalError::from(error).raised(py))?;
    Ok(changes.iter().map(|change| change.table).zip(made).collect())
}

const OPTIONS: ConnectionOptions = ConnectionOptions {
    answer_timeout: Duration::from_secs(30),
    synchronous_commit: SynchronousCommit::AtLeastLocalDisk,
    forces_indexes: false,
};

/// Runs an SQL script. Raises `ConfigError` with the server's message.
#[pyfunction]
pub(crate) fn execute_in_postgres(py: Python<'_>, dsn: &str, script: &str) -> PyResult<()> {
    let server = Server::parse(dsn, "migrate").map_err(|error| errors::config(py, error))?;
    let runtime = runtime::handle(None)?;
    let executed = py.detach(|| {
        runtime.block_on(async {
            Connection::<ServerError>::open(&server, &OPTIONS).await?.batch_execute(script).await
        })
    });
    executed.map_err(|error| errors::config(py, error))
}

/// Returns the mode of the pooler at an address, or `None` for a direct connection.
#[pyfunction]
pub(crate) fn postgres_pool_mode(py: Python<'_>, dsn: &str) -> PyResult<Option<&'static str>> {
    let server = Server::parse(dsn, "doctor").map_err(|error| errors::config(py, error))?;
    let runtime = runtime::handle(None)?;
    let opened = py.detach(|| runtime.block_on(Connection::<ServerError>::open(&server, &OPTIONS)));
    Ok(match opened.map_err(|error| errors::config(py, error))?.client.route() {
        Route::Direct => None,
        Route::SessionPooler => Some("session"),
        Route::TransactionPooler => Some("transaction"),
    })
}

/// Reads the `locks` and the `waits` in a database, without writing to it.
#[pyfunction]
pub(crate) fn read_postgres_locks<'py>(py: Python<'py>, dsn: &str) -> PyResult<Bound<'py, PyDict>> {
    let server = Server::parse(dsn, "the locks").map_err(|error| errors::config(py, error))?;
    let runtime = runtime::handle(None)?;
    let tables = errors::detached(py, || runtime.block_on(read_tables(&server)))?;
    let found = PyDict::new(py);
    found.set_item("locks", locks::infos(py, &tables.infos)?)?;
    found.set_item("waits", locks::graph(py, tables.waits)?)?;
    Ok(found)
}
