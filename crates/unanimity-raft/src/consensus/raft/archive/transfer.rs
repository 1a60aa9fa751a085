//! Transfers missing archive rows from one node to another.
//!
//! The leader reads the rows in a single transaction, which sees exactly what its snapshot covers.
//! The receiver stages them until it installs that snapshot. Invariant: a snapshot is installed
//! only together with all of its rows.

use rusqlite::types::{Value as Cell, ValueRef};
use rusqlite::{Connection, Transaction, params, params_from_iter};
use serde::{Deserialize, Serialize};

use super::rows::{self, TABLES, signed};
use super::{BUSY_TIMEOUT, Checkpoint, NodeArchive, run_index};
use crate::base::sync::lock;
use crate::db::sqlite;

/// A part is sent once its rows reach this many bytes.
const PART_BYTES: usize = 1 << 20;

/// One part of the rows that belong to a snapshot.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::consensus::raft) struct ArchiveRows {
    /// The name of the transfer.
    snapshot: String,
    /// Whether this is the first part.
    is_first: bool,
    /// Whether this is the last part.
    is_last: bool,
    /// Whether the parts are a full copy that replaces the receiver's archive.
    is_whole: bool,
    /// Each row with the index of its table.
    rows: Vec<(usize, Vec<SentCell>)>,
}

/// A column value.
#[derive(Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum SentCell {
    Number(i64),
    Text(String),
}

impl NodeArchive {
    /// The high-water mark: the entry up to which this archive is complete.
    pub(in crate::consensus::raft) fn mark(&self) -> Result<u64, String> {
        let last = rows::last_entry(&lock(&self.writing));
        last.map(|last| last.unwrap_or(0)).map_err(|error| self.describe(&error))
    }

    /// Reads the rows that a node with this mark is missing, and passes them to `send` in parts
    /// until it returns false. Errors can be retried; one occurs if there is a checkpoint later
    /// than `last_entry`, for example. Blocks.
    pub(in crate::consensus::raft) fn read_after(
        &self,
        mark: u64,
        (snapshot, last_entry): (&str, u64),
        send: &mut dyn FnMut(ArchiveRows) -> bool,
    ) -> Result<(), String> {
        let tables =
            sqlite::open_reader(&self.path, BUSY_TIMEOUT).map_err(|error| error.to_string())?;
        let is_whole = mark < rows::first_retained(last_entry);
        let part = ArchiveRows {
            snapshot: snapshot.to_owned(),
            is_first: true,
            is_whole,
            ..ArchiveRows::default()
        };
        let mut parts = Parts { part, bytes: 0, send };
        // Removals are only retained for a limited number of entries.
        let after = if is_whole { -1 } else { signed(mark) };
        match read_rows(&tables, last_entry, after, &mut parts) {
            Ok(true) => Ok(()),
            Ok(false) => Err("a newer snapshot exists".to_owned()),
            Err(error) => Err(self.describe(&error)),
        }
    }

    /// Stages rows from another node until their snapshot is installed. Blocks.
    pub(in crate::consensus::raft) fn receive(&self, part: &ArchiveRows) -> Result<(), String> {
        let text = serde_json::to_vec(part).map_err(|error| error.to_string())?;
        let connection = lock(&self.writing);
        let received = || -> rusqlite::Result<()> {
            if part.is_first {
                let sql = "DELETE FROM received WHERE snapshot = ?1";
                connection.execute(sql, [&part.snapshot])?;
            }
            // The installation of another snapshot may have deleted the earlier parts.
            let sql = "INSERT INTO received (snapshot, rows) SELECT ?1, ?2 \
                 WHERE ?3 OR EXISTS (SELECT 1 FROM received WHERE snapshot = ?1)";
            connection.execute(sql, params![part.snapshot, text, part.is_first]).map(drop)
        };
        received().map_err(|error| self.describe(&error))
    }

    /// Whether rows have been received for this snapshot. They are sent ahead of it. Blocks.
    pub(in crate::consensus::raft) fn has_received(&self, snapshot: &str) -> Result<bool, String> {
        let sql = "SELECT EXISTS (SELECT 1 FROM received WHERE snapshot = ?1)";
        let found = lock(&self.writing).query_row(sql, [snapshot], |row| row.get(0));
        found.map_err(|error| self.describe(&error))
    }

    /// Writes a snapshot's staged rows and its state. Blocks.
    pub(in crate::consensus::raft) fn install(
        &self,
        checkpoint: &Checkpoint,
        snapshot: &str,
    ) -> Result<(), String> {
        let is_installed = self.transact(|transaction| {
            let is_complete = write_received(&transaction, snapshot)?;
            if is_complete {
                transaction.execute("DELETE FROM received", [])?;
                rows::put_checkpoint(&transaction, checkpoint)?;
                transaction.commit()?;
            }
            Ok(is_complete)
        })?;
        let missing = "some of the snapshot's rows are missing; restart the node";
        if is_installed { Ok(()) } else { Err(format!("{}: {missing}", self.path.display())) }
    }
}

/// Batches rows into parts.
struct Parts<'a> {
    part: ArchiveRows,
    bytes: usize,
    send: &'a mut dyn FnMut(ArchiveRows) -> bool,
}

impl Parts<'_> {
    /// Returns false if the receiver wants no more rows.
    fn add(&mut self, table: usize, cells: Vec<SentCell>) -> bool {
        self.bytes += cells.iter().map(SentCell::bytes).sum::<usize>();
        self.part.rows.push((table, cells));
        self.bytes < PART_BYTES || self.send(false)
    }

    fn send(&mut self, is_last: bool) -> bool {
        let (snapshot, is_whole) = (self.part.snapshot.clone(), self.part.is_whole);
        let next = ArchiveRows { snapshot, is_whole, ..ArchiveRows::default() };
        self.bytes = 0;
        let part = std::mem::replace(&mut self.part, next);
        (self.send)(ArchiveRows { is_last, ..part })
    }
}

/// Reads all rows that changed after entry `after`. Returns false if the latest checkpoint is not
/// at `last_entry`.
fn read_rows(
    tables: &Connection,
    last_entry: u64,
    after: i64,
    parts: &mut Parts<'_>,
) -> rusqlite::Result<bool> {
    let tables = tables.unchecked_transaction()?;
    if rows::last_entry(&tables)? != Some(last_entry) {
        return Ok(false);
    }
    for (table, name) in TABLES.iter().enumerate() {
        let mut statement = tables.prepare(&format!("SELECT * FROM {name} WHERE changed > ?1"))?;
        let columns = statement.column_count();
        let mut found = statement.query([after])?;
        while let Some(row) = found.next()? {
            let cells = (0..columns).map(|column| match row.get_ref(column)? {
                ValueRef::Integer(number) => Ok(SentCell::Number(number)),
                other => Ok(SentCell::Text(other.as_str()?.to_owned())),
            });
            if !parts.add(table, cells.collect::<rusqlite::Result<_>>()?) {
                return Ok(true);
            }
        }
    }
    parts.send(true);
    Ok(true)
}

/// Returns false if a part is missing.
fn write_received(tables: &Transaction<'_>, snapshot: &str) -> rusqlite::Result<bool> {
    let mut parts =
        tables.prepare("SELECT rows FROM received WHERE snapshot = ?1 ORDER BY number")?;
    let mut parts = parts.query([snapshot])?;
    let mut is_complete = false;
    while let Some(row) = parts.next()? {
        let part: Result<ArchiveRows, _> = serde_json::from_slice(row.get_ref(0)?.as_blob()?);
        let Ok(part) = part else { return Ok(false) };
        if part.is_first && part.is_whole {
            rows::remove_all(tables)?;
        }
        is_complete |= part.is_last;
        for (table, cells) in part.rows {
            let Some(name) = TABLES.get(table) else { return Ok(false) };
            write_row(tables, name, cells)?;
        }
    }
    Ok(is_complete)
}

fn write_row(tables: &Connection, table: &str, cells: Vec<SentCell>) -> rusqlite::Result<()> {
    if let (true, [SentCell::Number(of), SentCell::Text(id), ..]) =
        (table == TABLES[0], cells.as_slice())
    {
        rows::delete(tables, *of, id)?;
    }
    let coordination = match cells.first() {
        Some(SentCell::Number(number)) if table == TABLES[1] => Some(*number),
        _ => None,
    };
    let places = vec!["?"; cells.len()].join(", ");
    let sql = format!("INSERT OR REPLACE INTO {table} VALUES ({places})");
    let cells = cells.into_iter().map(|cell| match cell {
        SentCell::Number(number) => Cell::Integer(number),
        SentCell::Text(text) => Cell::Text(text),
    });
    tables.prepare_cached(&sql)?.execute(params_from_iter(cells))?;
    coordination.map_or(Ok(()), |number| run_index::add_stored(tables, number, number))
}

impl SentCell {
    fn bytes(&self) -> usize {
        match self {
            Self::Number(_) => 8,
            Self::Text(text) => text.len(),
        }
    }
}
