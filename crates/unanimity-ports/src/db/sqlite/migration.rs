//! Migrates the tables of a SQLite file to the latest schema version.
//!
//! Invariants: a step and its version number are written in one transaction; a database with a
//! newer schema, or from another program, is never modified.

use rusqlite::{Connection, TransactionBehavior};

use super::{APPLICATION_ID, open_error};
use crate::db::DbError;

/// The journal's migration steps. The n-th step creates version n.
const STEPS: [&str; 5] = [
    include_str!("../migrations/sqlite/0001_journal.sql"),
    include_str!("../migrations/sqlite/0002_log_in_segments.sql"),
    include_str!("../migrations/sqlite/0003_steps.sql"),
    include_str!("../migrations/sqlite/0004_events.sql"),
    include_str!("../migrations/sqlite/0005_lists.sql"),
];

/// The journal's version in this generation. An older journal gets it once its processes have
/// stopped, and no row changes.
pub const JOURNAL_VERSION: u32 = 8;

/// Adds the tables of workflow runs, when they are first needed.
pub const RUNS_STEP: &str = include_str!("../migrations/sqlite/0006_runs.sql");
/// The lowest version of a journal with those tables.
pub const SCHEMA_WITH_RUNS: u32 = 6;
/// Turns `coordination_operations` into a view, at an operator's request.
pub const OPERATIONS_VIEW_STEP: &str =
    include_str!("../migrations/sqlite/0007_operations_view.sql");

/// A kind of database file, with its migration steps.
#[derive(Debug)]
pub struct Schema {
    /// The application id in SQLite's header.
    pub application_id: u32,
    /// The n-th step creates version n.
    pub steps: &'static [&'static str],
    /// The version of a new file.
    created: u32,
    /// The latest version whose tables this release can use.
    pub accepted: u32,
    /// An addition to the latest version that keeps it compatible with older releases.
    pub added: Addition,
}

/// A schema change that does not change the version number.
#[derive(Debug)]
pub struct Addition {
    /// A query that returns whether the change has been applied.
    is_applied: &'static str,
    sql: &'static str,
}

/// The schema of a journal.
pub static JOURNAL: Schema = Schema {
    application_id: APPLICATION_ID,
    steps: &STEPS,
    created: JOURNAL_VERSION,
    accepted: JOURNAL_VERSION,
    added: Addition {
        is_applied: "SELECT EXISTS (SELECT 1 FROM pragma_table_info('coordination_transactions') \
             WHERE name = 'bytes')",
        sql: "ALTER TABLE coordination_transactions ADD COLUMN bytes BLOB",
    },
};

/// The schema of a durable event bus. The application id spells "unab".
pub static BUS: Schema = Schema {
    application_id: 0x756e_6162,
    steps: &[include_str!("../migrations/bus_sqlite/0001_bus.sql")],
    created: 1,
    accepted: 2,
    added: Addition {
        is_applied: "SELECT EXISTS (SELECT 1 FROM sqlite_master \
             WHERE name = 'idx_bus_lines_free_of_kind')",
        sql: include_str!("../migrations/bus_sqlite/added_indexes.sql"),
    },
};

/// The schema of a cluster node's archive. The application id spells "unar".
pub static ARCHIVE: Schema = Schema {
    application_id: 0x756e_6172,
    steps: &[include_str!("../migrations/raft_archive/0001_archive.sql")],
    created: 1,
    accepted: 1,
    added: Addition {
        is_applied: "SELECT EXISTS (SELECT 1 FROM sqlite_master WHERE name = 'run_states')",
        sql: include_str!("../migrations/raft_archive/added_run_keys.sql"),
    },
};

impl Schema {
    /// The latest schema version.
    #[expect(clippy::cast_possible_truncation, reason = "a handful of steps")]
    pub const fn known(&self) -> u32 {
        self.steps.len() as u32
    }
}

/// Applies the missing steps. `path` is used in error messages.
pub fn migrate(connection: &mut Connection, path: &str, schema: &Schema) -> Result<(), DbError> {
    let failed = |error: rusqlite::Error| open_error(path, &error);
    if check(connection, path, schema)? >= schema.known()
        && has_addition(connection, schema).map_err(failed)?
    {
        return Ok(());
    }
    // Exclusive, so that a second process waits and then finds the steps already applied.
    let transaction =
        connection.transaction_with_behavior(TransactionBehavior::Exclusive).map_err(failed)?;
    let version = check(&transaction, path, schema)?;
    for step in schema.steps.iter().skip(version as usize) {
        transaction.execute_batch(step).map_err(failed)?;
    }
    if !has_addition(&transaction, schema).map_err(failed)? {
        transaction.execute_batch(schema.added.sql).map_err(failed)?;
    }
    transaction.pragma_update(None, "application_id", schema.application_id).map_err(failed)?;
    let version = if version == 0 { schema.created } else { version.max(schema.known()) };
    transaction.pragma_update(None, "user_version", version).map_err(failed)?;
    transaction.commit().map_err(failed)
}

fn has_addition(connection: &Connection, schema: &Schema) -> rusqlite::Result<bool> {
    connection.query_row(schema.added.is_applied, [], |row| row.get(0))
}

/// The schema version, or 0 for an empty database.
fn check(connection: &Connection, path: &str, schema: &Schema) -> Result<u32, DbError> {
    let number = |sql: &str| {
        connection
            .query_row(sql, [], |row| row.get::<_, u32>(0))
            .map_err(|error| open_error(path, &error))
    };
    let found = number("PRAGMA user_version")?;
    let empty = number("SELECT count(*) FROM sqlite_master")? == 0;
    if number("PRAGMA application_id")? != schema.application_id && !(empty && found == 0) {
        let reason = "it is another program's SQLite file; use a different file".to_owned();
        return Err(DbError::Foreign { path: path.to_owned(), reason });
    }
    if found > schema.accepted {
        let (path, known) = (path.to_owned(), schema.accepted);
        return Err(DbError::NewerSchema { path, found, known });
    }
    Ok(found)
}
