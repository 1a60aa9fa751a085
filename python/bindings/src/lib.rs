//! `unanimity._engine`, the native module. It converts values, maps errors and serves event loops.
//!
//! This is layer 4: every outcome is decided by the engine. Invariant (law 6): no Rust thread
//! attaches to the interpreter. Completions and calls into Python are queued, and the loop's own
//! thread drains the queue (`bridge`).
//!
//! When an event loop closes, its services' journals are closed. At a fork, the forking thread
//! holds SQLite's locks (`db/sqlite/fork.rs`) and the allocator's thread list (`allocator.rs`).

mod allocator;
mod answers;
mod bridge;
mod budget;
mod call;
mod collector;
mod config;
mod consensus;
mod convert;
mod coordinator;
mod enlisted;
mod errors;
mod events;
mod explain;
mod footprints;
mod futures;
mod locks;
mod logging;
mod moving;
mod numbers;
mod once;
mod pictures;
mod ports;
mod private;
mod python_store;
mod reader;
mod records;
mod request;
mod rows;
mod runtime;
mod sagas;
mod settings;
mod snapshots;
mod start;
mod store_kinds;
mod stores;
mod streams;
mod traces;
mod value_copy;
mod value_json;
mod wake;
mod watch;
mod whole_reads;
mod workflows;

use pyo3::prelude::*;
use unanimity::model::notes;

#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

/// The package version in Python's notation, which differs from Cargo's for pre-releases.
#[pyfunction]
fn version() -> String {
    env!("CARGO_PKG_VERSION").replace("-dev.", ".dev")
}

// Parts of the package rely on the GIL, so a free-threaded interpreter must enable it.
#[pymodule(gil_used = true)]
fn _engine(module: &Bound<'_, PyModule>) -> PyResult<()> {
    #[cfg(unix)]
    allocator::protect_from_forks();
    logging::start();
    // No other thread can fork during this call, because this one holds the GIL.
    unanimity::db::sqlite::initialize();
    once::fill_cells_of_pyo3(module.py())?;
    module.add_function(wrap_pyfunction!(version, module)?)?;
    module.add_function(wrap_pyfunction!(explain::check_request, module)?)?;
    module.add_function(wrap_pyfunction!(sagas::check_saga_order, module)?)?;
    module.add_function(wrap_pyfunction!(value_copy::copy_value, module)?)?;
    module.add("WORKFLOW_KEY", notes::WORKFLOW_KEY)?;
    module.add("RUN_KEY", notes::RUN_KEY)?;
    module.add("LABELS_KEY", notes::LABELS_KEY)?;
    module.add("HISTORY_KEY", notes::HISTORY_KEY)?;
    module.add("RESULT_KEY", notes::RESULT_KEY)?;
    module.add("HELD_LOCKS_KEY", notes::HELD_LOCKS_KEY)?;
    module.add("READ_LOCKS_KEY", notes::READ_LOCKS_KEY)?;
    module.add_class::<bridge::Bridge>()?;
    module.add_class::<coordinator::Coordinator>()?;
    module.add_class::<call::EarlierResults>()?;
    module.add_class::<rows::Rows>()?;
    module.add_class::<reader::JournalReader>()?;
    module.add_class::<moving::JournalMove>()?;
    module.add_function(wrap_pyfunction!(reader::restore_postgres_journal, module)?)?;
    module.add_function(wrap_pyfunction!(reader::revive_journal, module)?)?;
    module.add_function(wrap_pyfunction!(reader::postgres_ddl, module)?)?;
    module.add_function(wrap_pyfunction!(reader::migrate_postgres, module)?)?;
    config::register(module)?;
    consensus::register(module)?;
    events::register(module)?;
    module.add_class::<streams::Streams>()?;
    module.add_class::<traces::Tracer>()?;
    module.add_class::<whole_reads::WholeRead>()?;
    footprints::register(module)?;
    locks::register(module)?;
    numbers::register(module)?;
    watch::register(module)?;
    pictures::register(module)?;
    private::register(module)?;
    stores::register(module)?;
    value_json::register(module)?;
    workflows::register(module)?;
    runtime::register(module)
}
