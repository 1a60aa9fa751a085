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
mod plan;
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
mod step_threads;
mod store_kinds;
mod store_lease;
mod stores;
mod streams;
mod tagged;
mod traces;
mod value_copy;
mod value_json;
mod value_size;
mod waits;
mod wake;
mod watch;
mod whole_reads;
mod workflows;

use pyo3::prelude::*;

#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

/// The package version in Python's notation, which differs from Cargo's for pre-releases.
#[pyfunction]
fn version() -> String {
    env!("CARGO_PKG_VERSION").replace("-dev.", ".dev")
}

// Parts of the package rely on the GIL, so a free-threaded interpreter must enable it.
#[pymodule(gil_used = true)]
mod _engine {
    use pyo3::prelude::*;
    use unanimity::model::notes;
    use unanimity::participants::{postgres, sqlite};

    #[pymodule_export]
    use crate::{
        bridge::Bridge,
        call::EarlierResults,
        config::{
            is_postgres_address, libpq_address, plain_value, quoted, read_secret, read_yaml,
            secrets_in, substitute, without_secrets, yaml_scalar,
        },
        consensus::backup::{backup_of_node_folder, begin_cluster_with, cluster_backup_facts},
        consensus::{RaftClient, RaftNode, node_addresses},
        coordinator::Coordinator,
        events::{EventBus, EventSubscription, Relay},
        explain::check_request,
        footprints::{
            Change, Search, Trace, changes_in, erase_snapshots, is_short_number, record_empty,
            texts_in,
        },
        locks::{LockManager, LockWait, resource_of_key},
        moving::JournalMove,
        numbers::metric_table,
        pictures::{draw_steps, draw_waits, wait_circles},
        plan::run_plan,
        private::{LockFile, make_private_file, make_private_folder, sync_folder},
        reader::{
            JournalReader, make_operations_view, migrate_postgres, postgres_ddl,
            restore_postgres_journal, revive_journal,
        },
        rows::Rows,
        runtime::{leave_all_to_parent, shutdown},
        sagas::check_saga_order,
        snapshots::RowSnapshot,
        step_threads::StepThreads,
        stores::{ManyRows, NativeStore, files_prepared},
        streams::Streams,
        traces::Tracer,
        value_copy::{copy_value, copy_within},
        value_json::{values_from_json, values_to_json},
        value_size::is_small,
        version,
        waits::Waits,
        watch::certificate_expiries,
        whole_reads::WholeRead,
        workflows::activation::{Activation, Policy},
        workflows::dispatch::{
            QueueMirror, position_in_queue, queue_id, queue_in, request_of_runs,
            schedule_arguments, schedule_id, schedule_in, workflows_by_roster,
        },
        workflows::history::{RecordedCall, RunHistory},
        workflows::reruns::{children_in, digest_of_call, plan_rerun},
        workflows::{Runs, stalls::slot_stalls, task::Task},
    };

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        #[cfg(unix)]
        crate::allocator::protect_from_forks();
        crate::logging::start();
        // No other thread can fork during this call, because this one holds the GIL.
        unanimity::db::sqlite::initialize();
        crate::once::fill_cells_of_pyo3(module.py())?;
        module.add("WORKFLOW_KEY", notes::WORKFLOW_KEY)?;
        module.add("RUN_KEY", notes::RUN_KEY)?;
        module.add("LABELS_KEY", notes::LABELS_KEY)?;
        module.add("HISTORY_KEY", notes::HISTORY_KEY)?;
        module.add("RESULT_KEY", notes::RESULT_KEY)?;
        module.add("HELD_LOCKS_KEY", notes::HELD_LOCKS_KEY)?;
        module.add("READ_LOCKS_KEY", notes::READ_LOCKS_KEY)?;
        module.add("ERASURE_NOTE_KEY", notes::ERASURE_NOTE_KEY)?;
        module.add("DRAFT_KEY", notes::DRAFT_KEY)?;
        module.add("RERUN_KEY", notes::RERUN_KEY)?;
        module.add("POSTGRES_BARRIER", postgres::CREATE_BARRIER)?;
        module.add("SQLITE_BARRIER", sqlite::CREATE_BARRIER)?;
        crate::workflows::add_constants(module)?;
        crate::runtime::register(module)
    }
}
