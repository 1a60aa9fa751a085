//! The tables of events, snapshots and projections.
//!
//! Invariants: a row of `events` is written once, in the transaction that applies the begin that
//! appended it; data is read back exactly as written, unless it has been erased.

use rusqlite::types::ValueRef;
use rusqlite::{Connection, OptionalExtension, Row, params};

use super::table::{self, name};
use crate::journal::sqlite::error::{Result, StorageError};
use crate::journal::sqlite::streams::AppendedEvents;
use crate::journal::streams::{ParkedProjection, Projection};
use crate::model::ids::{CoordinationId, InstanceId, StoreName, StreamId};
use crate::model::stream::{Snapshot, StreamEvent};
use crate::model::time::Timestamp;
use crate::model::value::Value;

/// The global position of the last event in the table.
pub(crate) fn last_position(connection: &Connection) -> Result<u64> {
    let sql = "SELECT coalesce(max(global_position), 0) FROM events";
    Ok(connection.prepare_cached(sql)?.query_row([], |row| number(row, 0))?)
}

/// The version of a stream before `log_position`. The tables may contain later events, which
/// another process has applied but this process has not read yet.
pub(crate) fn version_before(
    connection: &Connection,
    stream: &str,
    log_position: i64,
) -> Result<u64> {
    let version = connection
        .prepare_cached(
            "SELECT version FROM events WHERE stream_id = ?1 AND log_position < ?2 \
             ORDER BY version DESC LIMIT 1",
        )?
        .query_row(params![stream, log_position], |row| number(row, 0))
        .optional()?;
    Ok(version.unwrap_or(0))
}

/// Inserts the events of a begin record.
pub(crate) fn insert(connection: &Connection, appended: &AppendedEvents) -> Result<()> {
    let mut statement = connection.prepare_cached(
        "INSERT INTO events (global_position, stream_id, version, event_type, data, metadata, \
             coordination_id, recorded_at, log_position) \
         VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9)",
    )?;
    for event in appended.events() {
        let event = event?;
        statement.execute(params![
            signed(event.position),
            event.stream.as_str(),
            signed(event.version),
            event.kind,
            event.data.to_json(),
            event.metadata.to_json(),
            event.coordination.as_str(),
            event.recorded_at.to_rfc3339(),
            appended.log_position,
        ])?;
    }
    Ok(())
}

/// Converts a number to SQLite's signed integer type. Real positions never overflow it.
fn signed(number: u64) -> i64 {
    i64::try_from(number).unwrap_or(i64::MAX)
}

/// The inverse of [`signed`].
fn number(row: &Row<'_>, index: usize) -> rusqlite::Result<u64> {
    let number: i64 = row.get(index)?;
    u64::try_from(number).map_err(|_| rusqlite::Error::IntegralValueOutOfRange(index, number))
}

const EVENT: &str = "SELECT global_position, stream_id, version, event_type, data, metadata, \
    coordination_id, recorded_at FROM events";

/// Events with `after < position <= last`, in order.
pub(crate) fn read_all(
    connection: &Connection,
    (after, last): (u64, u64),
    limit: usize,
) -> Result<Vec<StreamEvent>> {
    let sql = format!(
        "{EVENT} WHERE global_position > ?1 AND global_position <= ?2 \
         ORDER BY global_position LIMIT ?3"
    );
    let range = params![signed(after), signed(last), limit_of(limit)];
    connection.prepare_cached(&sql)?.query_and_then(range, read_event)?.collect()
}

/// A stream's events in order, from version `from` up to global position `last`.
pub(crate) fn read_stream(
    connection: &Connection,
    stream: &StreamId,
    (from, last): (u64, u64),
    limit: usize,
) -> Result<Vec<StreamEvent>> {
    let sql = format!(
        "{EVENT} WHERE stream_id = ?1 AND version >= ?2 AND global_position <= ?3 \
         ORDER BY version LIMIT ?4"
    );
    let range = params![stream.as_str(), signed(from), signed(last), limit_of(limit)];
    connection.prepare_cached(&sql)?.query_and_then(range, read_event)?.collect()
}

fn limit_of(limit: usize) -> i64 {
    i64::try_from(limit).unwrap_or(i64::MAX)
}

fn read_event(row: &Row<'_>) -> Result<StreamEvent> {
    let position = number(row, 0)?;
    let read = || -> Result<_> {
        Ok(StreamEvent {
            stream: name("stream_id", row, 1, StreamId::new)?,
            version: number(row, 2)?,
            kind: row.get(3)?,
            data: table::json("data", &row.get::<_, String>(4)?)?,
            metadata: table::json("metadata", &row.get::<_, String>(5)?)?,
            position,
            recorded_at: table::timestamp("recorded_at", &row.get::<_, String>(7)?)?,
            coordination: name("coordination_id", row, 6, CoordinationId::new)?,
        })
    };
    read().map_err(|error| error.in_row("events", &position.to_string()))
}

/// Erases the data and metadata of events, and deletes the snapshots of their streams. Returns the
/// number of events that were not already empty.
pub(crate) fn remove_data(connection: &Connection, positions: &[u64]) -> Result<usize> {
    let mut removed = 0;
    for position in positions {
        connection
            .prepare_cached(
                "DELETE FROM event_snapshots WHERE stream_id = \
                 (SELECT stream_id FROM events WHERE global_position = ?1)",
            )?
            .execute([signed(*position)])?;
        removed += connection
            .prepare_cached(
                "UPDATE events SET data = '{}', metadata = '{}' \
                 WHERE global_position = ?1 AND (data != '{}' OR metadata != '{}')",
            )?
            .execute([signed(*position)])?;
    }
    Ok(removed)
}

/// Saves a snapshot, unless a newer one exists.
pub(crate) fn save_snapshot(connection: &Connection, snapshot: &Snapshot) -> Result<bool> {
    let changed = connection
        .prepare_cached(
            "INSERT INTO event_snapshots (stream_id, version, state, taken_at) \
             VALUES (?1, ?2, ?3, ?4) ON CONFLICT (stream_id) DO UPDATE SET \
             version = excluded.version, state = excluded.state, taken_at = excluded.taken_at \
             WHERE event_snapshots.version <= excluded.version",
        )?
        .execute(params![
            snapshot.stream.as_str(),
            signed(snapshot.version),
            snapshot.state.to_json(),
            snapshot.taken_at.to_rfc3339(),
        ])?;
    Ok(changed > 0)
}

/// Loads the snapshot of a stream.
pub(crate) fn load_snapshot(
    connection: &Connection,
    stream: &StreamId,
) -> Result<Option<Snapshot>> {
    let sql = "SELECT version, state, taken_at FROM event_snapshots WHERE stream_id = ?1";
    let mut statement = connection.prepare_cached(sql)?;
    let mut rows = statement.query([stream.as_str()])?;
    let Some(row) = rows.next()? else { return Ok(None) };
    let read = || -> Result<_> {
        Ok(Snapshot {
            stream: stream.clone(),
            version: number(row, 0)?,
            state: table::json::<Value>("state", &row.get::<_, String>(1)?)?,
            taken_at: table::timestamp("taken_at", &row.get::<_, String>(2)?)?,
        })
    };
    read().map(Some).map_err(|error| error.in_row("event_snapshots", stream.as_str()))
}

/// Lists the streams that have a snapshot.
pub(crate) fn streams_with_snapshots(connection: &Connection) -> Result<Vec<StreamId>> {
    let read = |row: &Row<'_>| name("event_snapshots.stream_id", row, 0, StreamId::new);
    connection
        .prepare_cached("SELECT stream_id FROM event_snapshots")?
        .query_and_then([], read)?
        .collect()
}

const PROJECTION: &str = "SELECT store_name, position, generation, owner, parked_position, \
    parked_attempts, parked_message, parked_at, updated_at, parked_coordination, \
    parked_event_type FROM projections";

/// Lists all projections, ordered by name.
pub(crate) fn projections(connection: &Connection) -> Result<Vec<Projection>> {
    let sql = format!("{PROJECTION} ORDER BY store_name");
    connection.prepare_cached(&sql)?.query_and_then([], read_projection)?.collect()
}

/// Loads the projection of a store.
pub(crate) fn projection(connection: &Connection, store: &StoreName) -> Result<Option<Projection>> {
    let sql = format!("{PROJECTION} WHERE store_name = ?1");
    let mut statement = connection.prepare_cached(&sql)?;
    let mut rows = statement.query([store.as_str()])?;
    rows.next()?.map(read_projection).transpose()
}

fn read_projection(row: &Row<'_>) -> Result<Projection> {
    let store = name("store_name", row, 0, StoreName::new)?;
    let read = || -> Result<_> {
        let owner: Option<String> = row.get(3)?;
        let owner = owner.map(|text| InstanceId::new(&text)).transpose();
        Ok(Projection {
            store: store.clone(),
            position: number(row, 1)?,
            generation: number(row, 2)?,
            owner: owner.map_err(|error| StorageError::Corrupt(format!("owner: {error}")))?,
            parked: read_parked(row)?,
            updated_at: table::timestamp("updated_at", &row.get::<_, String>(8)?)?,
        })
    };
    read().map_err(|error| error.in_row("projections", store.as_str()))
}

fn read_parked(row: &Row<'_>) -> Result<Option<ParkedProjection>> {
    if row.get_ref(4)? == ValueRef::Null {
        return Ok(None);
    }
    Ok(Some(ParkedProjection {
        position: number(row, 4)?,
        coordination: name("parked_coordination", row, 9, CoordinationId::new)?,
        kind: row.get(10)?,
        attempts: row.get(5)?,
        message: row.get(6)?,
        at: table::timestamp("parked_at", &row.get::<_, String>(7)?)?,
    }))
}

/// Inserts or replaces a projection's row.
pub(crate) fn put_projection(connection: &Connection, projection: &Projection) -> Result<()> {
    let parked = projection.parked.as_ref();
    connection
        .prepare_cached(
            "INSERT OR REPLACE INTO projections (store_name, position, generation, owner, \
                 parked_position, parked_attempts, parked_message, parked_at, updated_at, \
                 parked_coordination, parked_event_type) \
             VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8, ?9, ?10, ?11)",
        )?
        .execute(params![
            projection.store.as_str(),
            signed(projection.position),
            signed(projection.generation),
            projection.owner.as_ref().map(InstanceId::as_str),
            parked.map(|parked| signed(parked.position)),
            parked.map(|parked| parked.attempts),
            parked.map(|parked| parked.message.as_str()),
            parked.map(|parked| Timestamp::to_rfc3339(parked.at)),
            projection.updated_at.to_rfc3339(),
            parked.map(|parked| parked.coordination.as_str()),
            parked.map(|parked| parked.kind.as_str()),
        ])?;
    Ok(())
}
