//! Moves the event bus along with a journal that moves from a file to PostgreSQL.
//!
//! Both buses have the same tables, so rows are copied unchanged. Triggers seal the old bus: any
//! process that writes to it gets an error with the new address. Invariants: only named groups are
//! copied, because private groups belong to processes that have exited; no line has an owner
//! afterwards.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use rusqlite::types::ValueRef;
use rusqlite::{Connection, OpenFlags, Row};

use super::JournalEventBus;
use crate::db::instance::Instances;
use crate::db::postgres::copy::TableRows;
use crate::db::sqlite as database;
use crate::events::EventBusError;
use crate::model::time::Timestamp;

/// The tables with their columns and filters. Columns whose names end in `_at` are timestamps, and
/// the last column of some tables is a boolean.
const TABLES: [(&str, &str, &str); 5] = [
    ("bus_events", "position, event_id, stream, kind, body, published_at", ""),
    ("bus_groups", "group_id, name", "WHERE owner IS NULL"),
    ("bus_wishes", "group_id, kind, since", OF_NAMED),
    ("bus_lines", "group_id, stream, handled, head, kind", OF_NAMED),
    (
        "bus_parked",
        "group_id, event_id, position, stream, kind, body, attempts, message, parked_at, \
         is_redriven",
        OF_NAMED,
    ),
];
const OF_NAMED: &str = "WHERE group_id IN (SELECT group_id FROM bus_groups WHERE owner IS NULL)";
const CHANGED: [&str; 5] = ["bus_events", "bus_groups", "bus_wishes", "bus_lines", "bus_parked"];

/// The bus of a file journal, which moves along with the journal.
pub struct BusDeparture {
    file: PathBuf,
    label: String,
}

impl BusDeparture {
    /// Returns the bus of this journal, or `None` if it has none.
    pub fn of(journal: &Path) -> Option<Self> {
        let file = JournalEventBus::beside(journal);
        let label = file.display().to_string();
        file.exists().then_some(Self { file, label })
    }

    fn failed(&self, error: &dyn std::fmt::Display) -> EventBusError {
        EventBusError::Unavailable { bus: self.label.clone(), reason: error.to_string() }
    }

    fn with<T>(
        &self,
        work: impl FnOnce(&Connection) -> rusqlite::Result<T>,
    ) -> Result<T, EventBusError> {
        let connection = database::connect(&self.file, OpenFlags::SQLITE_OPEN_READ_WRITE);
        let done = connection.and_then(|connection| {
            connection.busy_timeout(std::time::Duration::from_secs(5))?;
            work(&connection)
        });
        done.map_err(|error| self.failed(&error))
    }

    /// Seals the bus, so that no process can write to it. `to` is its new address.
    pub fn end(&self, to: &str) -> Result<(), EventBusError> {
        let message = format!("this event bus has moved to {to}; restart with that address");
        let message = message.replace('\'', "''");
        let mut sql = "PRAGMA synchronous=FULL; BEGIN IMMEDIATE;".to_owned();
        for table in CHANGED {
            for change in ["INSERT", "UPDATE", "DELETE"] {
                let _ = write!(
                    sql,
                    "CREATE TRIGGER IF NOT EXISTS {table}_moved_{change} BEFORE {change} \
                     ON {table} BEGIN SELECT RAISE(ABORT, '{message}'); END;"
                );
            }
        }
        self.with(|connection| connection.execute_batch(&(sql + "COMMIT")))
    }

    /// Allows processes to write again.
    pub fn resume_writes(&self) -> Result<(), EventBusError> {
        let mut sql = "BEGIN IMMEDIATE;".to_owned();
        for table in CHANGED {
            for change in ["INSERT", "UPDATE", "DELETE"] {
                let _ = write!(sql, "DROP TRIGGER IF EXISTS {table}_moved_{change};");
            }
        }
        self.with(|connection| connection.execute_batch(&(sql + "COMMIT")))
    }

    /// The processes that have the bus open, for display.
    pub fn processes(&self) -> Result<Vec<String>, EventBusError> {
        let observed = Instances::observe(&self.file).map_err(|error| self.failed(&error))?;
        observed.others_alive().map_err(|error| self.failed(&error))
    }

    /// Whether the bus has no data to move.
    pub fn is_empty(&self) -> Result<bool, EventBusError> {
        let sql = "SELECT NOT EXISTS (SELECT 1 FROM bus_events) \
                   AND NOT EXISTS (SELECT 1 FROM bus_groups WHERE owner IS NULL)";
        self.with(|connection| connection.query_row(sql, [], |row| row.get(0)))
    }

    /// Exports the rows for the PostgreSQL tables. No process may have the bus open.
    pub fn rows(&self) -> Result<Vec<TableRows>, EventBusError> {
        if self.is_empty()? {
            return Ok(Vec::new());
        }
        self.with(|connection| {
            let mut tables = Vec::new();
            for (table, columns, condition) in TABLES {
                let mut rows = TableRows::new(table, columns);
                let names: Vec<&str> = columns.split(", ").collect();
                let sql = format!("SELECT {columns} FROM {table} {condition}");
                let mut statement = connection.prepare(&sql)?;
                let mut found = statement.query([])?;
                while let Some(row) = found.next()? {
                    let texts = columns_as_text(row, &names)?;
                    let texts: Vec<Option<&str>> = texts.iter().map(Option::as_deref).collect();
                    rows.push(&texts);
                }
                tables.push(rows);
            }
            let last: i64 =
                connection.query_row("SELECT last_position FROM bus_meta", [], |row| row.get(0))?;
            let mut meta = TableRows::new("bus_meta", "last_position");
            // A newly created table already has a row.
            meta.before = Some("DELETE FROM bus_meta");
            meta.push(&[Some(&last.to_string())]);
            tables.push(meta);
            Ok(tables)
        })
    }
}

fn columns_as_text(row: &Row<'_>, names: &[&str]) -> rusqlite::Result<Vec<Option<String>>> {
    let text = |(index, name): (usize, &&str)| {
        Ok(match row.get_ref(index)? {
            ValueRef::Null => None,
            ValueRef::Integer(micros) if name.ends_with("_at") => {
                Some(Timestamp(micros).to_rfc3339())
            }
            ValueRef::Integer(number) => Some(number.to_string()),
            other => Some(other.as_str().map_err(rusqlite::Error::from)?.to_owned()),
        })
    };
    names.iter().enumerate().map(text).collect()
}
