//! Copies a live journal into a single new file, and turns such a copy back into a journal.
//!
//! The tables hold every needed record up to the watermark, so a copy of the tables is a complete
//! journal. Invariant: a backup is reported only after it has been verified and synced to disk.

use std::path::Path;
use std::sync::Arc;

use rusqlite::{Connection, OpenFlags};

use crate::base::{clock, system};
use crate::db::{private, sqlite as database};
use crate::journal::sqlite::error::{Result, StorageError};
use crate::journal::sqlite::log;
use crate::journal::sqlite::tables::event_table;
use crate::journal::{BackupSummary, JournalError};
use crate::model::notes::{RESTORE_KEY, WORKFLOW_KEY};
use crate::model::record::Record;
use crate::protocol::restore::restored_position;
use crate::protocol::retention_schedule::{KEY_PREFIX, UNSTATED_AGE_KEY};

/// Writes the backup to `file`, which must be missing or empty.
pub(crate) fn write(connection: &Connection, file: &Path) -> Result<BackupSummary> {
    private::prepare(file);
    let name = file.to_str().ok_or_else(|| cannot_write(file, &"its name is not valid Unicode"))?;
    connection.execute("VACUUM INTO ?1", [name]).map_err(|error| cannot_write(file, &error))?;
    let copy = database::connect(file, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    log::set_has_segments(&copy, false)?;
    log::BACKUP.set(&copy, "1")?;
    let verdict: String = copy.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
    if verdict != "ok" {
        return Err(cannot_write(file, &format!("SQLite reports \"{verdict}\"")));
    }
    let summary = summary(&copy)?;
    drop(copy);
    system::sync_file(file).map_err(|error| cannot_write(file, &error))?;
    Ok(summary)
}

/// Turns an unused backup into a journal that services will accept. Blocks.
pub fn revive(file: &Path) -> std::result::Result<(), JournalError> {
    clear_backup_state(file).map_err(|error| error.at(&file.display().to_string()))
}

fn clear_backup_state(file: &Path) -> Result<()> {
    let mut connection = database::connect(file, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    let transaction = connection.transaction()?;
    // A restored journal replaces its original, and lacks the latest records.
    for entry in [log::BACKUP, log::ORIGIN, log::COPIED, log::INTACT] {
        entry.remove(&transaction)?;
    }
    let notes = "DELETE FROM journal_meta WHERE instr(key, ?1) = 1 AND key <> ?2";
    transaction.execute(notes, [KEY_PREFIX, UNSTATED_AGE_KEY])?;
    let last = event_table::last_position(&transaction)?.max(log::event_floor(&transaction)?);
    log::set_event_floor(&transaction, restored_position(last, clock::now()))?;
    log::change_notes(&transaction, &crate::journal::NoteChange::restored(clock::now()))?;
    let restore = clock::now().0;
    // A suspended run has only its row. The mark is always the first key.
    let mark = format!(
        r#"UPDATE coordination_transactions SET metadata = '{{"{RESTORE_KEY}":{restore},' ||
            substr(metadata,
                iif(instr(metadata, '"{RESTORE_KEY}"') = 2, instr(metadata, ',') + 1, 2))
        WHERE completed_at IS NULL AND instr(metadata, '"{WORKFLOW_KEY}":')"#
    );
    transaction.execute(&mark, [])?;
    for mut entry in log::read_rows(&transaction)? {
        let Record::Begin { request, .. } = &mut entry.record else { continue };
        if request.kind.is_saga() {
            Arc::make_mut(request).mark_restored(restore);
            log::replace_record(&transaction, &entry)?;
        }
    }
    Ok(transaction.commit()?)
}

fn cannot_write(file: &Path, reason: &dyn std::fmt::Display) -> StorageError {
    StorageError::Backup(format!("cannot write the backup {}: {reason}", file.display()))
}

fn summary(copy: &Connection) -> Result<BackupSummary> {
    let count: i64 =
        copy.query_row("SELECT count(*) FROM coordination_transactions", [], |row| row.get(0))?;
    let mut open = copy.prepare(
        "SELECT coordination_id FROM coordination_transactions WHERE completed_at IS NULL \
         ORDER BY created_at",
    )?;
    let open = open.query_map([], |row| row.get(0))?.collect::<rusqlite::Result<_>>()?;
    Ok(BackupSummary { coordinations: u64::try_from(count).unwrap_or(0), open })
}
