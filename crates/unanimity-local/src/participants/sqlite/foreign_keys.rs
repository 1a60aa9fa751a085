//! The per-file setting that controls whether SQLite enforces foreign keys.
//!
//! SQLite does not persist this setting. Each connection sets it, and it is off by default. The
//! store therefore keeps it in a table. Invariants: foreign keys are enforced in a file that a
//! store created; in a file created by another program, they are only enforced if the user asks for
//! it.

use rusqlite::{Connection, ffi};

/// The settings table.
pub(super) const CREATE: &str = "
    CREATE TABLE IF NOT EXISTS unanimity_settings (
        name TEXT NOT NULL PRIMARY KEY,
        value TEXT NOT NULL
    ) WITHOUT ROWID;";

/// Reads this file's setting, if it has one.
pub(super) fn read_setting(connection: &Connection) -> rusqlite::Result<Option<bool>> {
    Ok(super::schema::setting(connection, "foreign_keys")?.map(|value| value == "on"))
}

/// Returns the default for a file without the setting. Must be called before our tables are
/// created.
pub(super) fn default_setting(connection: &Connection) -> rusqlite::Result<bool> {
    let (tables, has_ours): (i64, bool) = connection.query_row(
        "SELECT count(*), total(name = 'unanimity_staged') > 0
         FROM sqlite_schema WHERE type = 'table'",
        [],
        |row| Ok((row.get(0)?, row.get(1)?)),
    )?;
    if has_ours {
        // Version 0.1.0 enforced foreign keys in every file, and the application may rely on that,
        // unless there are already orphaned rows. This check reads the entire file, but only once.
        let mut check = connection.prepare("SELECT 1 FROM pragma_foreign_key_check LIMIT 1")?;
        // An error means that a foreign key cannot be enforced at all.
        return Ok(check.exists([]).is_ok_and(|is_violated| !is_violated));
    }
    Ok(tables == 0)
}

/// Applies the setting to a connection. SQLite ignores this inside a transaction.
pub(super) fn enforce(connection: &Connection, is_enforced: bool) -> rusqlite::Result<()> {
    connection.pragma_update(None, "foreign_keys", is_enforced)
}

/// Whether a COMMIT would now fail because of a deferred foreign key. SQLite counts violations as
/// it goes, so this is cheap regardless of the file's size.
pub(super) fn is_violated(connection: &Connection) -> bool {
    let (mut current, mut highest) = (0, 0);
    // SAFETY: the handle belongs to an open connection that only this thread uses.
    let answer = unsafe {
        ffi::sqlite3_db_status(
            connection.handle(),
            ffi::SQLITE_DBSTATUS_DEFERRED_FKS,
            &raw mut current,
            &raw mut highest,
            0,
        )
    };
    answer == ffi::SQLITE_OK && current != 0
}
