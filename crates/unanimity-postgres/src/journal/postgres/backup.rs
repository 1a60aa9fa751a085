//! Dumps the journal's tables to a file, and restores them into an empty database.
//!
//! The file is text. Each table is a `COPY ...` line followed by its rows in PostgreSQL's format,
//! and the last line holds a checksum. Invariants: all rows come from one snapshot; a restore is
//! atomic, and never overwrites a journal that contains coordinations.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Write};
use std::path::Path;
use std::pin::pin;

use bytes::Bytes;
use futures_util::{SinkExt as _, StreamExt as _};

use super::error::{Connection, Result, StorageError};
use super::options::PostgresJournalOptions;
use super::run_table;
use super::shared::Inner;
use super::table::{first, get};
use super::writing::rewind;
use crate::base::clock;
use crate::db::postgres::describe;
use crate::db::postgres::migration::{
    JOURNAL_VERSION, create_event_tables, create_run_tables, migrate_journal,
};
use crate::db::private;
use crate::journal::{BackupSummary, JournalError, NoteChange};
use crate::model::notes::{RESTORE_KEY, WORKFLOW_KEY};
use crate::model::request::TIMEOUT_MAX;
use crate::protocol::restore::restored_position;
use crate::protocol::retention_schedule::{KEY_PREFIX, UNSTATED_AGE_KEY};

const MARK: &str = "-- backup of a journal of unanimity, format 1, schema ";
const TOKENS: &str = "-- fencing tokens up to ";
const END: &str = "-- end, checksum ";
const TABLES: [&str; 4] = [
    "journal_meta",
    "coordination_transactions",
    "coordination_records",
    "coordination_operations",
];
/// Omitted if there are no events, because a journal may lack these tables.
const EVENT_TABLES: [&str; 3] =
    ["coordination_events", "coordination_event_snapshots", "coordination_projections"];
/// Exceeds the number of fencing tokens that can have been issued since the backup. Stores reject
/// tokens lower than one they have seen. Each failover skips 2^40 tokens.
pub(crate) const TOKENS_GAP: i64 = 16 << 40;
const COLUMNS: &str = "SELECT string_agg(quote_ident(attname), ', ' ORDER BY attnum) \
     FROM pg_attribute WHERE attrelid = to_regclass($1) AND attnum > 0 AND NOT attisdropped";

/// A file writer that keeps a running checksum.
struct ChecksummedFile {
    file: BufWriter<File>,
    hasher: crc32fast::Hasher,
}

impl ChecksummedFile {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.hasher.update(bytes);
        self.file.write_all(bytes)
    }

    fn end(mut self) -> io::Result<()> {
        let checksum = self.hasher.finalize();
        writeln!(self.file, "{END}{checksum:08x}")?;
        self.file.into_inner().map_err(io::IntoInnerError::into_error)?.sync_all()
    }
}

/// Writes a consistent snapshot of every table to `file`.
pub(crate) async fn write(connection: &Connection, file: &Path) -> Result<BackupSummary> {
    let failed = |error: io::Error| {
        let message = format!("cannot write the backup {}: {error}", file.display());
        StorageError::InvalidData(message)
    };
    let created = private::create(file, None).map_err(failed)?;
    let mut output =
        ChecksummedFile { file: BufWriter::new(created), hasher: crc32fast::Hasher::new() };
    connection.begin_snapshot().await?;
    let tokens = connection.query("SELECT last_value FROM lock_fencing_token_seq", &[]).await?;
    let tokens: i64 = first(&tokens)?;
    let schema = run_table::version(connection).await?;
    let head = format!("{MARK}{schema}\n{TOKENS}{tokens}\n");
    output.put(head.as_bytes()).map_err(failed)?;
    let event_tables =
        if has_rows(connection, "coordination_events").await? { &EVENT_TABLES[..] } else { &[] };
    let has_runs = run_table::are_enabled(connection).await?;
    let run_tables = if has_runs { &run_table::TABLES[..] } else { &[] };
    for table in TABLES.iter().chain(event_tables).chain(run_tables) {
        let rows = connection.query(COLUMNS, &[table]).await?;
        let columns: &str = first(&rows)?;
        let from = format!("COPY {table} ({columns})");
        output.put(format!("{from} FROM stdin;\n").as_bytes()).map_err(failed)?;
        let copied = connection.client.raw().copy_out(&format!("{from} TO STDOUT")).await;
        let mut copied = pin!(copied.map_err(unavailable)?);
        while let Some(rows) = copied.next().await {
            output.put(&rows.map_err(unavailable)?).map_err(failed)?;
        }
        output.put(b"\\.\n").map_err(failed)?;
    }
    let summary = summary(connection).await?;
    connection.commit().await?;
    output.end().map_err(failed)?;
    check(file).map_err(failed)?;
    Ok(summary)
}

pub(super) async fn has_rows(connection: &Connection, table: &str) -> Result<bool> {
    let there = "SELECT to_regclass($1::text) IS NOT NULL";
    let there: bool = first(&connection.query(there, &[&table]).await?)?;
    let any = format!("SELECT 1 FROM {table} LIMIT 1");
    Ok(there && !connection.query(any.as_str(), &[]).await?.is_empty())
}

/// Whether a database has coordinations or events. It may have any version, or no tables.
pub(super) async fn is_used(connection: &Connection) -> Result<bool> {
    Ok(has_rows(connection, "coordination_transactions").await?
        || has_rows(connection, "coordination_events").await?)
}

fn unavailable(error: tokio_postgres::Error) -> StorageError {
    StorageError::Unavailable(describe(&error))
}

async fn summary(connection: &Connection) -> Result<BackupSummary> {
    let count = connection.query("SELECT count(*) FROM coordination_transactions", &[]).await?;
    let count: i64 = first(&count)?;
    let sql = "SELECT coordination_id FROM coordination_transactions WHERE completed_at IS NULL \
               ORDER BY position";
    let open = connection.query(sql, &[]).await?;
    let open = open.iter().map(|row| get::<String>(row, 0)).collect::<Result<_>>()?;
    Ok(BackupSummary { coordinations: u64::try_from(count).unwrap_or(0), open })
}

/// Verifies the checksum of a backup file.
fn check(file: &Path) -> io::Result<()> {
    let mut reader = BufReader::new(File::open(file)?);
    let (mut hasher, mut line, mut last) = (crc32fast::Hasher::new(), Vec::new(), Vec::new());
    while reader.read_until(b'\n', &mut line)? > 0 {
        hasher.update(&last);
        std::mem::swap(&mut line, &mut last);
        line.clear();
    }
    if last == format!("{END}{:08x}\n", hasher.finalize()).into_bytes() {
        return Ok(());
    }
    Err(io::Error::other("the backup is incomplete or damaged; use another copy"))
}

/// Restores a backup into the database at `dsn`, which must not contain any coordinations. Blocks.
pub fn restore(dsn: &str, file: &Path) -> Result<BackupSummary, JournalError> {
    let path = file.display().to_string();
    check(file).map_err(|error| JournalError::open(&path, error))?;
    let inner = Inner::at(dsn, PostgresJournalOptions::default(), &path)?;
    let runtime = super::new_runtime(&path)?;
    runtime.block_on(async {
        let connection = inner.connect().await.map_err(|error| error.at(inner.label()))?;
        if is_used(&connection).await.map_err(|error| error.at(inner.label()))? {
            let reason = "it already contains coordinations or events, which will not be \
                overwritten; restore into a new database or schema";
            return Err(JournalError::open(inner.label(), reason));
        }
        migrate_journal(&connection.client, inner.label()).await?;
        let keeps_events = create_event_tables(&connection.client, inner.label()).await?;
        create_run_tables(&connection.client, inner.label(), true).await?;
        read(&connection, file, keeps_events).await.map_err(|error| error.at(inner.label()))
    })
}

/// Does what [`crate::model::request::CoordinationRequest::mark_restored`] does. The metadata is
/// edited as text, because `jsonb` would change its other values.
fn mark_restored_sql() -> String {
    const OPEN: &str = "completed_at IS NULL AND coordination_type LIKE 'saga%'";
    format!(
        r#"UPDATE coordination_transactions SET timeout_us = {}, timeout_seconds = {} WHERE {OPEN};
        UPDATE coordination_transactions SET metadata = regexp_replace(metadata::text,
            '^[{{]("{RESTORE_KEY}": ?[0-9]+,)?', '{{"{RESTORE_KEY}":{},')::json
        WHERE {OPEN} AND strpos(metadata::text, '"{WORKFLOW_KEY}"') > 0"#,
        TIMEOUT_MAX.as_micros(),
        TIMEOUT_MAX.as_secs(),
        clock::now().0
    )
}

async fn read(connection: &Connection, file: &Path, keeps_events: bool) -> Result<BackupSummary> {
    let invalid = |words: &str| StorageError::InvalidData(words.to_owned());
    let failed = |error: io::Error| StorageError::InvalidData(error.to_string());
    let mut reader = BufReader::new(File::open(file).map_err(failed)?);
    let mut line = Vec::new();
    let mut next = |line: &mut Vec<u8>| {
        line.clear();
        reader.read_until(b'\n', line).map_err(failed)
    };
    let number = |line: &[u8], before: &str| {
        std::str::from_utf8(line).ok()?.trim_end().strip_prefix(before)?.parse::<i64>().ok()
    };
    next(&mut line)?;
    let schema = number(&line, MARK)
        .ok_or_else(|| invalid("the file is not a backup of a PostgreSQL journal"))?;
    if schema > i64::from(JOURNAL_VERSION) {
        return Err(invalid("the backup was made by a newer release; install that release"));
    }
    next(&mut line)?;
    let tokens =
        number(&line, TOKENS).ok_or_else(|| invalid("the backup has no fencing token line"))?;
    connection.begin("DELETE FROM journal_meta").await?;
    while next(&mut line)? > 0 && line.starts_with(b"COPY ") {
        let sql = std::str::from_utf8(&line).map_err(|error| invalid(&error.to_string()))?;
        let sink = connection.client.raw().copy_in(sql.trim_end().trim_end_matches(';')).await;
        let mut sink = pin!(sink.map_err(unavailable)?);
        while next(&mut line)? > 0 && line != b"\\.\n" {
            sink.feed(Bytes::copy_from_slice(&line)).await.map_err(unavailable)?;
        }
        sink.finish().await.map_err(unavailable)?;
    }
    let position = "SELECT setval(pg_get_serial_sequence('coordination_transactions', 'position'), \
                    greatest(max(position), 1)) FROM coordination_transactions";
    connection.query(position, &[]).await?;
    let token = "SELECT setval('lock_fencing_token_seq', greatest(last_value, $1)) \
                 FROM lock_fencing_token_seq";
    connection.query(token, &[&(tokens.saturating_add(TOKENS_GAP))]).await?;
    if keeps_events {
        let last = "SELECT coalesce(max(global_position), 0) FROM coordination_events";
        let last: i64 = first(&connection.query(last, &[]).await?)?;
        let position = restored_position(last.cast_unsigned(), clock::now()).cast_signed();
        connection
            .query("UPDATE coordination_event_counter SET last_position = $1", &[&position])
            .await?;
    }
    // A backup of version 2 has its runs, but not yet the key that says so.
    if schema == 2 {
        connection.batch_execute("INSERT INTO journal_meta VALUES ('runs', 'indexed')").await?;
    }
    connection.batch_execute(&mark_restored_sql()).await?;
    let notes = "DELETE FROM journal_meta WHERE starts_with(key, $1) AND key <> $2";
    connection.query(notes, &[&KEY_PREFIX, &UNSTATED_AGE_KEY]).await?;
    rewind::change_notes(connection, &NoteChange::restored(clock::now())).await?;
    let summary = summary(connection).await?;
    connection.commit().await?;
    Ok(summary)
}
