//! Encodes records for the log and for the `journal_log` table.
//!
//! The log segments (`db::segments`) hold all recent records. `journal_log` keeps the records of
//! open coordinations after their segments are removed. Invariants: the writer assigns consecutive
//! positions while it holds the log lock; rows are never updated.

use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension, Row as SqlRow};

use super::error::{Result, StorageError};
use super::outline::{Outline, outline};
use crate::base::clock::now;
use crate::journal::Append;
use crate::journal::notices::NoticeRange;
use crate::journal::{NoteChange, NoteList};
use crate::model::decode::Decode;
use crate::model::ids::{ClusterId, CoordinationId, InstanceId};
use crate::model::record::Record;
use crate::model::time::Timestamp;
use crate::model::value::detached;

/// The maximum record size, slightly below the limits of an SQLite column and of a log frame.
const RECORD_BYTES_MAX: usize = 900 << 20;
/// The size of the payload header that precedes the id: epoch, time and id length.
const FIXED_BYTES: usize = 4 + 8 + 2;

/// A log record.
#[derive(Clone, Debug)]
pub(crate) struct LogEntry {
    pub(crate) position: i64,
    pub(crate) id: CoordinationId,
    pub(crate) epoch: u32,
    pub(crate) at: Timestamp,
    pub(crate) record: Record,
}

/// Appends a record's payload to `bytes`: the epoch, time and id, then the record as JSON, so that
/// it can be inspected with just `strings`. The binary data of arrays comes last
/// (`model::value::detached`).
pub(crate) fn encode(append: &Append, bytes: &mut Vec<u8>) -> Result<()> {
    let id = append.id.as_str().as_bytes();
    let length = u16::try_from(id.len())
        .map_err(|_| StorageError::Corrupt(format!("cannot write an id of {} bytes", id.len())))?;
    bytes.extend_from_slice(&append.epoch.to_le_bytes());
    bytes.extend_from_slice(&append.at.0.to_le_bytes());
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(id);
    let before = bytes.len();
    serde_json::to_writer(&mut *bytes, &append.record)
        .map_err(|error| StorageError::Corrupt(format!("cannot serialize a record: {error}")))?;
    detached::pack(bytes, before);
    let length = bytes.len() - before;
    if length > RECORD_BYTES_MAX {
        let message =
            format!("a record of {length} bytes exceeds the journal's limit of {RECORD_BYTES_MAX}");
        return Err(StorageError::Corrupt(message));
    }
    Ok(())
}

/// Appends the payload of the end marker, which says that the journal has moved to `to`. No
/// coordination uses the marker's id, and version 0.1.0 does not recognize its record type.
pub(crate) fn encode_end_marker(to: &str, bytes: &mut Vec<u8>) -> Result<()> {
    let id = "unanimity: moved";
    bytes.extend_from_slice(&0_u32.to_le_bytes());
    bytes.extend_from_slice(&now().0.to_le_bytes());
    bytes.extend_from_slice(&u16::try_from(id.len()).unwrap_or(0).to_le_bytes());
    bytes.extend_from_slice(id.as_bytes());
    let to = serde_json::to_string(to).map_err(|error| StorageError::Corrupt(error.to_string()))?;
    bytes.extend_from_slice(END);
    bytes.extend_from_slice(to.as_bytes());
    bytes.push(b'}');
    Ok(())
}

/// The prefix of the end marker's record. The new address follows it.
const END: &[u8] = br#"{"record":"moved","to":"#;

/// Returns the new address as an error, if the record is the marker from [`encode_end_marker`].
fn moved_error_in(body: &[u8]) -> Option<StorageError> {
    let to = body.strip_prefix(END)?.strip_suffix(b"}")?;
    serde_json::from_slice(to).ok().map(StorageError::Moved)
}

/// Decodes only the parts of a payload that delivery tracking needs, which is faster than a full
/// decode.
pub(crate) fn read_outline(
    position: i64,
    payload: &[u8],
) -> Result<(CoordinationId, Timestamp, Outline)> {
    let read = || {
        let (_, at, id, body) = split(payload)?;
        let found = outline(&detached::unpack(body)?).map_err(|error| error.to_string())?;
        Ok((id, at, found))
    };
    read().map_err(|found: String| StorageError::Corrupt(format!("record {position}: {found}")))
}

/// Decodes a payload. The end marker yields the error [`StorageError::Moved`].
pub(crate) fn decode(position: i64, payload: &[u8]) -> Result<LogEntry> {
    let corrupt = |found| StorageError::Corrupt(format!("record {position}: {found}"));
    let (epoch, at, id, body) = split(payload).map_err(corrupt)?;
    if let Some(ended) = moved_error_in(body) {
        return Err(ended);
    }
    Ok(LogEntry { position, id, epoch, at, record: record(body).map_err(corrupt)? })
}

/// Splits a payload into epoch, time, id and record.
fn split(payload: &[u8]) -> Result<(u32, Timestamp, CoordinationId, &[u8]), String> {
    let short = || "the payload is truncated".to_owned();
    let (fixed, rest) = payload.split_at_checked(FIXED_BYTES).ok_or_else(short)?;
    let epoch = u32::from_le_bytes(fixed[..4].try_into().map_err(|_| short())?);
    let at = i64::from_le_bytes(fixed[4..12].try_into().map_err(|_| short())?);
    let length = u16::from_le_bytes(fixed[12..].try_into().map_err(|_| short())?);
    let (id, body) = rest.split_at_checked(usize::from(length)).ok_or_else(short)?;
    let id = std::str::from_utf8(id).map_err(|error| error.to_string())?;
    let id = CoordinationId::new(id).map_err(|error| error.to_string())?;
    Ok((epoch, Timestamp(at), id, body))
}

fn record(packed: &[u8]) -> Result<Record, String> {
    Record::decode_bytes(&detached::unpack(packed)?).map_err(|error| error.to_string())
}

/// Copies a record of an open coordination to `journal_log`, in the caller's transaction. An
/// existing row is left unchanged.
pub(crate) fn insert_row(
    connection: &Connection,
    owner: &InstanceId,
    entry: &LogEntry,
) -> Result<()> {
    let body = body_of(&entry.record)?;
    let mut statement = connection.prepare_cached(
        "INSERT OR IGNORE INTO journal_log \
         (position, coordination_id, kind, epoch, recorded_at, body, owner) \
         VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7)",
    )?;
    statement.execute(rusqlite::params![
        entry.position,
        entry.id.as_str(),
        entry.record.kind(),
        entry.epoch,
        entry.at.0,
        column_of(&body),
        owner.as_str(),
    ])?;
    Ok(())
}

/// Replaces the record in a row. The journal must not be in use.
pub(crate) fn replace_record(connection: &Connection, entry: &LogEntry) -> Result<()> {
    let body = body_of(&entry.record)?;
    let mut statement =
        connection.prepare_cached("UPDATE journal_log SET body = ?2 WHERE position = ?1")?;
    statement.execute(rusqlite::params![entry.position, column_of(&body)])?;
    Ok(())
}

fn body_of(record: &Record) -> Result<Vec<u8>> {
    let mut body = serde_json::to_vec(record)
        .map_err(|error| StorageError::Corrupt(format!("cannot serialize a record: {error}")))?;
    detached::pack(&mut body, 0);
    Ok(body)
}

/// Stores the body as text, unless it contains binary data.
fn column_of(body: &[u8]) -> ValueRef<'_> {
    if detached::is_packed(body) { ValueRef::Blob(body) } else { ValueRef::Text(body) }
}

/// The rows of `journal_log`, in order.
pub(crate) fn read_rows(connection: &Connection) -> Result<Vec<LogEntry>> {
    let mut statement = connection.prepare_cached(
        "SELECT position, coordination_id, epoch, recorded_at, body FROM journal_log \
         ORDER BY position",
    )?;
    statement.query_and_then([], read_row)?.collect()
}

/// The record in the row of `journal_log` at this position.
pub(crate) fn record_at(connection: &Connection, position: i64) -> Result<Option<Record>> {
    let mut statement = connection.prepare_cached(
        "SELECT position, coordination_id, epoch, recorded_at, body FROM journal_log \
         WHERE position = ?1",
    )?;
    let entry = statement.query_and_then([position], read_row)?.next().transpose()?;
    Ok(entry.map(|entry| entry.record))
}

fn read_row(row: &SqlRow<'_>) -> Result<LogEntry> {
    let position: i64 = row.get(0)?;
    let corrupt =
        |error: String| StorageError::Corrupt(format!("row {position} of journal_log: {error}"));
    let id = CoordinationId::new(super::tables::table::text(row, 1)?)
        .map_err(|it| corrupt(it.to_string()))?;
    let body = row.get_ref(4)?.as_bytes().map_err(rusqlite::Error::from)?;
    let record = record(body).map_err(corrupt)?;
    Ok(LogEntry { position, id, epoch: row.get(2)?, at: Timestamp(row.get(3)?), record })
}

/// Deletes rows of `journal_log`, given in ascending order.
pub(crate) fn delete_rows(connection: &Connection, positions: &[i64]) -> Result<()> {
    let mut statement = connection.prepare_cached("DELETE FROM journal_log WHERE position = ?1")?;
    for position in positions {
        statement.execute([position])?;
    }
    Ok(())
}

/// The log position up to which the tables are complete.
pub(crate) fn watermark(connection: &Connection) -> Result<i64> {
    let text = Meta("watermark").get(connection)?.unwrap_or_default();
    text.parse()
        .map_err(|error| StorageError::Corrupt(format!("invalid watermark {text:?}: {error}")))
}

/// Stores the log position up to which the tables are complete.
pub(crate) fn set_watermark(connection: &Connection, position: i64) -> Result<()> {
    Meta("watermark").set(connection, &position.to_string())
}

/// Whether the journal has log segments, and is incomplete without them.
pub(crate) fn has_segments(connection: &Connection) -> Result<bool> {
    Ok(Meta("segments").get(connection)?.is_some_and(|value| value == "1"))
}

/// Records that there are segments, and checkpoints that fact into the main file. A copy of only
/// that file, without the write-ahead log, must not look complete.
pub(crate) fn mark_with_segments(connection: &Connection) -> Result<()> {
    if has_segments(connection)? {
        return Ok(());
    }
    set_has_segments(connection, true)?;
    // If another process is still reading the old pages, the next checkpoint copies the page
    // instead.
    Ok(connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], |_| Ok(()))?)
}

/// Records whether there are segments.
pub(crate) fn set_has_segments(connection: &Connection, has: bool) -> Result<()> {
    Meta("segments").set(connection, if has { "1" } else { "0" })
}

/// A lower bound for event positions: the next event gets a higher one. Set when a backup is
/// restored.
pub(crate) fn event_floor(connection: &Connection) -> Result<u64> {
    let Some(text) = Meta("event_floor").get(connection)? else { return Ok(0) };
    text.parse()
        .map_err(|error| StorageError::Corrupt(format!("invalid event floor {text:?}: {error}")))
}

/// Sets the [`event_floor`].
pub(crate) fn set_event_floor(connection: &Connection, position: u64) -> Result<()> {
    Meta("event_floor").set(connection, &position.to_string())
}

/// The journal's id, if it has been created.
pub(crate) fn cluster(connection: &Connection) -> Result<Option<ClusterId>> {
    let stored = Meta("cluster").get(connection)?;
    let parse = |text: String| {
        ClusterId::new(&text)
            .map_err(|error| StorageError::Corrupt(format!("invalid cluster id {text:?}: {error}")))
    };
    stored.map(parse).transpose()
}

/// Records the id of a new journal.
pub(crate) fn set_cluster(connection: &Connection, cluster: &ClusterId) -> Result<()> {
    Meta("cluster").set(connection, cluster.as_str())
}

/// Reads the notes, which are entries of `journal_meta` that earlier releases ignore.
pub(crate) fn notes(connection: &Connection, prefix: &str) -> Result<NoteList> {
    let sql = "SELECT key, value FROM journal_meta WHERE key >= ?1 AND key < ?1 || char(127)";
    let mut statement = connection.prepare_cached(sql)?;
    let rows = statement.query_map([prefix], |row| Ok((row.get(0)?, row.get(1)?)))?;
    Ok(rows.collect::<rusqlite::Result<_>>()?)
}

/// Reads notices, which are entries of `journal_meta` too.
pub(crate) fn notices(connection: &Connection, range: &NoticeRange) -> Result<NoteList> {
    let sql = "SELECT key, value FROM journal_meta WHERE key >= ?1 AND key < ?2 \
               AND substr(key, length(key) + 1 - length(?3)) = ?3 \
               ORDER BY key DESC LIMIT ?4 OFFSET ?5";
    let mut statement = connection.prepare_cached(sql)?;
    let parameters = (&range.from, &range.to, &range.suffix, range.limit, range.skip);
    let rows = statement.query_map(parameters, |row| Ok((row.get(0)?, row.get(1)?)))?;
    Ok(rows.collect::<rusqlite::Result<_>>()?)
}

/// Changes the notes, in the caller's transaction.
pub(crate) fn change_notes(connection: &Connection, change: &NoteChange) -> Result<()> {
    for key in &change.delete {
        connection.execute("DELETE FROM journal_meta WHERE key = ?1", [key])?;
    }
    for (key, value) in &change.put {
        let sql = "INSERT OR REPLACE INTO journal_meta (key, value) VALUES (?1, ?2)";
        connection.execute(sql, [key, value])?;
    }
    Ok(())
}

/// An entry of `journal_meta`.
#[derive(Clone, Copy)]
pub(crate) struct Meta<'a>(pub(crate) &'a str);

/// Set if this file is a backup, whose open coordinations are still running elsewhere.
pub(crate) const BACKUP: Meta = Meta("backup");
/// The file number and path of this journal's file, as recorded by `origin`.
pub(crate) const ORIGIN: Meta = Meta("origin");
/// Set if this file was copied from a closed journal.
pub(crate) const COPIED: Meta = Meta("copied");
/// Set until the journal's first crash: the instance that has opened it after its last clean close.
pub(crate) const INTACT: Meta = Meta("intact");
/// The journal's new address, if it has moved.
pub(crate) const MOVED_TO: Meta = Meta("moved_to");
/// Set for a new journal or a rewritten file, whose free space has no data from deleted rows.
pub(crate) const OVERWRITTEN: Meta = Meta("overwritten");

impl Meta<'_> {
    pub(crate) fn get(self, connection: &Connection) -> Result<Option<String>> {
        let sql = "SELECT value FROM journal_meta WHERE key = ?1";
        Ok(connection.prepare_cached(sql)?.query_row([self.0], |row| row.get(0)).optional()?)
    }

    pub(crate) fn set(self, connection: &Connection, value: &str) -> Result<()> {
        let sql = "INSERT OR REPLACE INTO journal_meta (key, value) VALUES (?1, ?2)";
        Ok(connection.prepare_cached(sql)?.execute([self.0, value]).map(drop)?)
    }

    pub(crate) fn remove(self, connection: &Connection) -> Result<()> {
        Ok(connection.execute("DELETE FROM journal_meta WHERE key = ?1", [self.0]).map(drop)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::Durability;
    use crate::model::outcome::Decision;

    #[test]
    fn records_come_back_from_their_bytes_and_no_bytes_make_it_panic() {
        let record = Record::Decision {
            decision: Decision::Commit,
            reason: None,
            read_only: Vec::new(),
            receipts: Vec::new(),
        };
        let append = Append {
            token: 1,
            id: CoordinationId::new("an-id").unwrap(),
            epoch: 3,
            at: Timestamp(-5),
            record,
            durability: Durability::Forced,
            begun_at: None,
        };
        let mut bytes = Vec::new();
        encode(&append, &mut bytes).unwrap();
        let entry = decode(9, &bytes).unwrap();
        assert_eq!((entry.position, entry.epoch, entry.at), (9, 3, Timestamp(-5)));
        assert_eq!((entry.id, entry.record), (append.id, append.record));
        let (_, _, outline) = read_outline(9, &bytes).unwrap();
        assert!(matches!(outline, Outline::Decision(Decision::Commit)), "{outline:?}");
        for length in 0..bytes.len() {
            assert!(decode(9, &bytes[..length]).is_err(), "{length}");
        }
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 0x80;
            // Whatever it says now, it is said without a panic.
            let _ = decode(9, &changed);
        }
    }
}
