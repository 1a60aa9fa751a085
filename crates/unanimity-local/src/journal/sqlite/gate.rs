//! Keeps the processes of different generations from sharing a journal file.
//!
//! Older releases refuse this generation's version, and this one refuses their lock files.
//! Invariant: the version is raised only while none of their processes is alive, by one durable
//! commit that changes no row.

use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use rusqlite::Connection;

use super::error::{Result, StorageError};
use super::tables::run_table;
use crate::db::instance::Instances;
use crate::db::sqlite::migration::JOURNAL_VERSION;

/// A process that has exited seems alive while another one examines its lock file.
const PATIENCE: Duration = Duration::from_secs(2);
/// An older release checks the version before it creates its lock file. This covers that gap.
const JOIN_WAIT: Duration = Duration::from_millis(250);

/// Fails if a process of an earlier generation has the file open. Changes nothing.
pub(super) fn check(file: &Path) -> Result<()> {
    check_among(&Instances::observe(file).map_err(StorageError::Thread)?)
}

fn check_among(instances: &Instances) -> Result<()> {
    let began = Instant::now();
    while let Some(process) = instances.older_process() {
        if began.elapsed() >= PATIENCE {
            return Err(StorageError::OlderProcess(process));
        }
        sleep(PATIENCE / 100);
    }
    Ok(())
}

/// Whether the journal belongs to an earlier generation.
pub(super) fn needs_migration(connection: &Connection) -> Result<bool> {
    Ok(run_table::version(connection)? < JOURNAL_VERSION)
}

/// Closes the journal to earlier generations, unless one of their processes has opened it.
pub(super) fn migrate(connection: &Connection, instances: &Instances) -> Result<()> {
    let found = run_table::version(connection)?;
    if found >= JOURNAL_VERSION {
        return Ok(());
    }
    check_among(instances)?;
    set_version(connection, JOURNAL_VERSION)?;
    sleep(JOIN_WAIT);
    check_among(instances).or_else(|refusal| {
        // The older process has started at the same moment, and needs its version back.
        if instances.alive().iter().all(|id| id.is_older() || id == instances.own()) {
            set_version(connection, found)?;
        }
        Err(refusal)
    })
}

/// The version must be on disk before the log has a record that needs it.
fn set_version(connection: &Connection, version: u32) -> Result<()> {
    Ok(connection.execute_batch(&format!(
        "PRAGMA synchronous=FULL; PRAGMA user_version={version}; PRAGMA synchronous=NORMAL"
    ))?)
}
