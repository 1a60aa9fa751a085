//! Indexes the runs that a journal has from before its tables of runs.

use rusqlite::Connection;

use crate::journal::sqlite::error::Result;
use crate::journal::sqlite::tables::{run_table, table};

/// Reads every coordination once.
pub(crate) fn index(connection: &Connection) -> Result<()> {
    let sql = format!(
        "SELECT {} FROM coordination_transactions WHERE instr(metadata, '\"unanimity.workflow\"')",
        table::COLUMNS
    );
    for stored in connection.prepare(&sql)?.query_and_then([], |it| table::read(connection, it))? {
        run_table::index(connection, &stored?)?;
    }
    Ok(())
}
