//! The SQLite tables that are derived from the log: their SQL, and the threads that use them.

mod argument_rows;
pub(super) mod event_table;
pub(super) mod operation_table;
pub(super) mod overlay;
pub(super) mod query;
pub(super) mod run_table;
pub(super) mod scattered_ids;
pub(super) mod table;
pub(super) mod table_batch;
pub(super) mod table_writer;
