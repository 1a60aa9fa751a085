//! `unanimity._engine`, the native module. It converts values, maps errors and serves event loops.
//!
//! This is layer 4: every outcome is decided by the engine. Invariant (law 6): no Rust thread
//! attaches to the interpreter. Completions and calls into Python are queued, and the loop's own
//! thread drains the queue (`bridge`).
//!
//! When an event loop closes, its services' journals are closed. At a fork, the forking thread
//! holds SQLite's locks (`db/sqlite/fork.rs`) and the allocator's thread list (`allocator.rs`).

mod allocator;
mod callbacks;
mod config;
#[cfg(feature = "wheel")]
mod consensus;
mod errors;
mod events;
mod locks;
#[cfg(not(feature = "wheel"))]
mod not_built;
mod observe;
mod once;
mod private;
mod service;
mod stores;
mod threading;
mod values;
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
    use unanimity::participants::{barrier, sqlite};
    use unanimity::protocol::{lock_block, token_floor};

    #[pymodule_export]
    use crate::callbacks::call::EarlierResults;
    #[pymodule_export]
    use crate::config::{
        is_postgres_address, plain_value, quoted, read_secret, read_yaml, secret_of, secrets_in,
        without_secrets, yaml_scalar,
    };
    #[cfg(feature = "wheel")]
    #[pymodule_export]
    use crate::consensus::backup::{
        backup_of_node_folder, begin_cluster_with, cluster_backup_facts,
    };
    #[cfg(feature = "wheel")]
    #[pymodule_export]
    use crate::consensus::{RaftClient, RaftNode, node_addresses};
    #[pymodule_export]
    use crate::events::{EventBus, EventSubscription, Relay};
    #[pymodule_export]
    use crate::locks::{LockManager, LockWait, changes_of, guard_of, is_awaited_by_next_holder};
    #[pymodule_export]
    use crate::observe::alert_inputs::certificate_expiries;
    #[pymodule_export]
    use crate::observe::metric_values::metric_table;
    #[pymodule_export]
    use crate::observe::pictures::{draw_steps, draw_waits, wait_circles};
    #[pymodule_export]
    use crate::observe::traces::Tracer;
    #[pymodule_export]
    use crate::observe::waits::Waits;
    #[pymodule_export]
    use crate::private::{LockFile, make_private_file, make_private_folder, sync_folder};
    #[pymodule_export]
    use crate::service::coordinator::Coordinator;
    #[pymodule_export]
    use crate::service::explain::check_request;
    #[pymodule_export]
    use crate::service::footprints::{
        Change, Search, Trace, changes_in, erase_snapshots, is_short_number, record_empty, texts_in,
    };
    #[cfg(feature = "wheel")]
    #[pymodule_export]
    use crate::service::moving::JournalMove;
    #[cfg(feature = "wheel")]
    #[pymodule_export]
    use crate::service::postgres::{
        execute_in_postgres, libpq_address, migrate_postgres, postgres_ddl, postgres_pool_mode,
        postgres_schemas, read_postgres_locks, restore_postgres_journal,
    };
    #[pymodule_export]
    use crate::service::reader::{JournalReader, make_operations_view, revive_journal};
    #[pymodule_export]
    use crate::service::sagas::check_saga_order;
    #[pymodule_export]
    use crate::service::streams::Streams;
    #[pymodule_export]
    use crate::service::whole_reads::WholeRead;
    #[pymodule_export]
    use crate::stores::native::{ManyRows, NativeStore, files_prepared};
    #[pymodule_export]
    use crate::stores::query::Query;
    #[pymodule_export]
    use crate::stores::snapshots::RowSnapshot;
    #[pymodule_export]
    use crate::threading::bridge::Bridge;
    #[pymodule_export]
    use crate::threading::runtime::{leave_all_to_parent, shutdown};
    #[pymodule_export]
    use crate::threading::step_threads::StepThreads;
    #[pymodule_export]
    use crate::values::operations::{
        field_treatments, ignored_field, key_text, resource_of_key, resources_of,
    };
    #[pymodule_export]
    use crate::values::plan::run_plan;
    #[pymodule_export]
    use crate::values::rows::Rows;
    #[pymodule_export]
    use crate::values::value_copy::{copy_value, copy_within};
    #[pymodule_export]
    use crate::values::value_json::{values_from_json, values_to_json};
    #[pymodule_export]
    use crate::values::value_size::is_small;
    #[pymodule_export]
    use crate::version;
    #[pymodule_export]
    use crate::workflows::Runs;
    #[pymodule_export]
    use crate::workflows::activation::{Activation, Policy};
    #[pymodule_export]
    use crate::workflows::commands::Commands;
    #[pymodule_export]
    use crate::workflows::dispatch::{
        QueueMirror, dropped_in, position_in_queue, queue_id, queue_in, request_of_runs,
        schedule_arguments, schedule_id, schedule_in, workflows_by_roster,
    };
    #[pymodule_export]
    use crate::workflows::history::{RecordedCall, RunHistory};
    #[pymodule_export]
    use crate::workflows::reruns::{children_in, digest_of_call, plan_rerun};
    #[pymodule_export]
    use crate::workflows::stalls::slot_stalls;
    #[pymodule_export]
    use crate::workflows::task::Task;

    #[pymodule_init]
    fn init(module: &Bound<'_, PyModule>) -> PyResult<()> {
        crate::observe::logging::start();
        // No other thread can fork during this call, because this one holds the GIL.
        unanimity::db::sqlite::initialize();
        crate::once::begin_import(module)?;
        crate::once::fill_cells_of_pyo3(module.py())?;
        module.add("WORKFLOW_KEY", notes::WORKFLOW_KEY)?;
        module.add("RUN_KEY", notes::RUN_KEY)?;
        module.add("LABELS_KEY", notes::LABELS_KEY)?;
        module.add("HISTORY_KEY", notes::HISTORY_KEY)?;
        module.add("REFERENCES_KEY", notes::REFERENCES_KEY)?;
        module.add("RESULT_KEY", notes::RESULT_KEY)?;
        module.add("HELD_LOCKS_KEY", notes::HELD_LOCKS_KEY)?;
        module.add("COMPATIBLE_MODES", crate::locks::compatible_modes())?;
        module.add("ORIGIN_KEY", lock_block::ORIGIN_KEY)?;
        module.add("TICKET_PREFIX", lock_block::TICKET_PREFIX)?;
        module.add("FLOOR_PREFIX", token_floor::FLOOR_PREFIX)?;
        module.add("READ_LOCKS_KEY", notes::READ_LOCKS_KEY)?;
        module.add("ERASURE_NOTE_KEY", notes::ERASURE_NOTE_KEY)?;
        let kinds = unanimity::model::failure::FailureKind::ALL.iter().map(|it| it.as_str());
        module.add("FAILURE_KINDS", kinds.collect::<Vec<_>>())?;
        module.add("DRAFT_KEY", notes::DRAFT_KEY)?;
        module.add("MESSAGES_KEY", notes::MESSAGES_KEY)?;
        module.add("RERUN_KEY", notes::RERUN_KEY)?;
        module.add("POSTGRES_BARRIER", barrier::CREATE_IN_POSTGRES)?;
        module.add("SQLITE_BARRIER", sqlite::CREATE_BARRIER)?;
        #[cfg(not(feature = "wheel"))]
        crate::not_built::add_names(module)?;
        crate::workflows::add_constants(module)?;
        crate::events::add_constants(module)?;
        crate::threading::runtime::register(module)
    }
}
