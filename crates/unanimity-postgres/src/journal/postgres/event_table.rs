//! Implements the `Streams` port: events, snapshots and projection progress.
//!
//! Invariants: events are read back exactly as appended; a projection's row is only changed, in a
//! single statement, by its owner at the current generation, or by a process that takes over from a
//! dead owner.

use tokio_postgres::Row;

use super::error::{Connection, Result, StorageError};
use super::notifications::StreamNews;
use super::shared::Inner;
use super::table::{first, get};
use super::values::{Timestamptz, without_nul};
use super::writing::events::{signed, unsigned};
use super::writing::statement::Parameter;
use super::{PostgresJournal, instances};
use crate::base::clock::now;
use crate::journal::JournalReply;
use crate::journal::row::json;
use crate::journal::streams::{ParkedProjection, Projection, Streams};
use crate::model::ids::{CoordinationId, IdError, InstanceId, StoreName, StreamId};
use crate::model::stream::{Snapshot, StreamEvent};

const READ_STREAM: &str = "SELECT global_position, stream_id, version, event_type, data::text, \
     metadata::text, coordination_id, recorded_at FROM coordination_events \
     WHERE stream_id = $1::text AND version >= $2 ORDER BY version LIMIT $3";

const READ_ALL: &str = "SELECT global_position, stream_id, version, event_type, data::text, \
     metadata::text, coordination_id, recorded_at FROM coordination_events \
     WHERE global_position > $1 ORDER BY global_position LIMIT $2";

const VERSION: &str = "SELECT version FROM coordination_events WHERE stream_id = $1::text \
     ORDER BY version DESC LIMIT 1";

const LAST: &str =
    "SELECT global_position FROM coordination_events ORDER BY global_position DESC LIMIT 1";

/// Stream versions have no gaps, so a stream has reached a version if an event with that version
/// exists.
const SAVE_SNAPSHOT: &str = "INSERT INTO coordination_event_snapshots AS s \
         (stream_id, version, state, taken_at) \
     SELECT $1::text, $2::bigint, $3::text::json, $4::timestamptz \
         WHERE $2 = 0 OR EXISTS (SELECT FROM coordination_events e \
             WHERE e.stream_id = $1::text AND e.version = $2) \
     ON CONFLICT (stream_id) DO UPDATE SET \
         version = excluded.version, state = excluded.state, taken_at = excluded.taken_at \
         WHERE s.version <= excluded.version \
     RETURNING 1";

const SNAPSHOT: &str = "SELECT version, state::text, taken_at FROM coordination_event_snapshots \
     WHERE stream_id = $1::text";

/// The projections, joined with the single-row event counter.
const PROGRESS: &str = "SELECT p.store_name, p.position, p.generation, p.owner, \
     p.parked_position, p.parked_coordination, p.parked_event_type, p.parked_attempts, \
     p.parked_message, p.parked_at, p.updated_at, c.last_position \
     FROM coordination_event_counter c LEFT JOIN coordination_projections p ON true \
     ORDER BY p.store_name";

const CLAIM: &str = "INSERT INTO coordination_projections AS p (store_name, owner, updated_at) \
     VALUES ($1::text, $2::text, $4) \
     ON CONFLICT (store_name) DO UPDATE SET owner = excluded.owner, updated_at = $4 \
         WHERE p.owner IS NOT DISTINCT FROM $3::text";

/// Losing a position update in a server crash is harmless, so this commit does not wait for the
/// disk unless it parks the projection.
const ADVANCE: &str = "WITH durability AS MATERIALIZED (SELECT CASE WHEN $5::bigint IS NULL \
         THEN set_config('synchronous_commit', 'off', true) END) \
     UPDATE coordination_projections p SET position = $4, parked_position = $5::bigint, \
         parked_coordination = $6::text, parked_event_type = $7::text, \
         parked_attempts = $8::bigint, parked_message = $9::text, \
         parked_at = $10::timestamptz, updated_at = $11::timestamptz \
     FROM durability WHERE p.store_name = $1::text AND p.owner = $2::text AND p.generation = $3 \
     RETURNING 1";

pub(crate) const INSERT: &str = "INSERT INTO coordination_projections (store_name, owner, \
    generation, position, parked_position, parked_coordination, parked_event_type, \
    parked_attempts, parked_message, parked_at, updated_at) \
    VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)";

const RESTART: &str = "UPDATE coordination_projections SET generation = generation + 1, \
         position = coalesce($2::bigint, position), parked_position = NULL, \
         parked_coordination = NULL, parked_event_type = NULL, parked_attempts = NULL, \
         parked_message = NULL, parked_at = NULL, updated_at = $3 \
     WHERE store_name = $1::text";

const REMOVE_DATA: &str = "WITH snapshots AS (DELETE FROM coordination_event_snapshots \
         WHERE stream_id IN (SELECT stream_id FROM coordination_events \
             WHERE global_position = ANY($1::bigint[]))), \
     emptied AS (UPDATE coordination_events SET data = '{}', metadata = '{}' \
         WHERE global_position = ANY($1::bigint[]) \
         AND (data::text <> '{}' OR metadata::text <> '{}') RETURNING 1) \
     SELECT count(*) FROM emptied";

impl Streams for PostgresJournal {
    fn read_stream(
        &self,
        stream: StreamId,
        from: u64,
        limit: usize,
        reply: JournalReply<Vec<StreamEvent>>,
    ) {
        let (from, limit) = (signed(from), signed(limit as u64));
        self.query_streams(reply, async move |connection, _| {
            let parameters: [Parameter<'_>; 3] = [&stream.as_str(), &from, &limit];
            connection.query_prepared(READ_STREAM, &parameters).await?.iter().map(event).collect()
        });
    }

    fn read_all(&self, after: u64, limit: usize, reply: JournalReply<Vec<StreamEvent>>) {
        let (after, limit) = (signed(after), signed(limit as u64));
        self.query_streams(reply, async move |connection, _| {
            let rows = connection.query_prepared(READ_ALL, &[&after, &limit]).await?;
            rows.iter().map(event).collect()
        });
    }

    fn stream_version(&self, stream: StreamId, reply: JournalReply<u64>) {
        self.query_streams(reply, async move |connection, _| {
            first(&connection.query_prepared(VERSION, &[&stream.as_str()]).await?).map(unsigned)
        });
    }

    fn last_position(&self, reply: JournalReply<u64>) {
        self.query_streams(reply, async |connection, _| {
            first(&connection.query_prepared(LAST, &[]).await?).map(unsigned)
        });
    }

    fn save_snapshot(&self, snapshot: Snapshot, reply: JournalReply<bool>) {
        self.query_streams(reply, async move |connection, _| {
            let (version, state) = (signed(snapshot.version), snapshot.state.to_json());
            let (stream, taken_at) = (snapshot.stream.as_str(), Timestamptz(snapshot.taken_at));
            let parameters: [Parameter<'_>; 4] = [&stream, &version, &state, &taken_at];
            Ok(!connection.query_prepared(SAVE_SNAPSHOT, &parameters).await?.is_empty())
        });
    }

    fn load_snapshot(&self, stream: StreamId, reply: JournalReply<Option<Snapshot>>) {
        self.query_streams(reply, async move |connection, _| {
            let rows = connection.query_prepared(SNAPSHOT, &[&stream.as_str()]).await?;
            let found = rows.first().map(|row| snapshot(row, &stream)).transpose();
            found.map_err(|error| error.in_row("coordination_event_snapshots", stream.as_str()))
        });
    }

    fn streams_with_snapshots(&self, reply: JournalReply<Vec<StreamId>>) {
        self.query_streams(reply, async |connection, _| {
            let rows =
                connection.query("SELECT stream_id FROM coordination_event_snapshots", &[]).await?;
            rows.iter().map(|row| name("stream_id", row, 0, StreamId::new)).collect()
        });
    }

    fn progress(&self, reply: JournalReply<(u64, Vec<Projection>)>) {
        self.query_streams(reply, async |connection, _| progress(connection).await);
    }

    fn is_notified(&self) -> bool {
        !self.inner.polls.is_needed()
    }

    fn claim_projection(&self, store: StoreName, reply: JournalReply<Option<Projection>>) {
        self.query_streams(reply, async move |it, inner| claim_projection(it, inner, &store).await);
    }

    fn advance_projection(&self, projection: Projection, reply: JournalReply<bool>) {
        let projection = Projection { updated_at: now(), ..projection };
        self.query_streams(reply, async move |it, inner| {
            let is_current = write_projection(it, ADVANCE, &projection).await?;
            inner.outbox.streams_changed(&inner.own, StreamNews::Advanced);
            Ok(is_current)
        });
    }

    fn restart_projection(
        &self,
        store: StoreName,
        position: Option<u64>,
        reply: JournalReply<Option<Projection>>,
    ) {
        self.query_streams(reply, async move |connection, inner| {
            let (position, at) = (position.map(signed), Timestamptz(now()));
            connection.query_prepared(RESTART, &[&store.as_str(), &position, &at]).await?;
            inner.outbox.streams_changed(&inner.own, StreamNews::Restarted);
            find_projection(connection, &store).await
        });
    }
}

async fn progress(connection: &Connection) -> Result<(u64, Vec<Projection>)> {
    let rows = connection.query_prepared(PROGRESS, &[]).await?;
    let last = rows.first().map_or(Ok(0), |row| get(row, 11)).map(unsigned)?;
    // If there are no projections, the join returns one row with a NULL name.
    let has_name = |row: &&Row| !matches!(row.try_get::<_, Option<&str>>(0), Ok(None));
    Ok((last, rows.iter().filter(has_name).map(projection).collect::<Result<_>>()?))
}

async fn find_projection(connection: &Connection, store: &StoreName) -> Result<Option<Projection>> {
    Ok(progress(connection).await?.1.into_iter().find(|projection| projection.store == *store))
}

/// Makes this process the projection's owner, unless another live process owns it.
async fn claim_projection(
    connection: &Connection,
    inner: &Inner,
    store: &StoreName,
) -> Result<Option<Projection>> {
    let found = find_projection(connection, store).await?;
    let owner = found.and_then(|found| found.owner);
    if let Some(owner) = owner.as_ref().filter(|owner| **owner != inner.own) {
        let named = [owner.to_string()];
        let alive = instances::list(connection, inner, Some(&named)).await?.alive;
        if alive.contains(owner) {
            return Ok(None);
        }
    }
    let (own, at) = (inner.own.as_str(), Timestamptz(now()));
    let before = owner.as_ref().map(InstanceId::as_str);
    connection.query_prepared(CLAIM, &[&store.as_str(), &own, &before, &at]).await?;
    // Another process may have claimed it first.
    let claimed = find_projection(connection, store).await?;
    Ok(claimed.filter(|claimed| claimed.owner.as_ref() == Some(&inner.own)))
}

/// Runs [`INSERT`] or [`ADVANCE`]. Returns whether the latter found the same owner and generation.
pub(crate) async fn write_projection(
    connection: &Connection,
    sql: &'static str,
    projection: &Projection,
) -> Result<bool> {
    let parked = projection.parked.as_ref();
    let parameters: [Parameter<'_>; 11] = [
        &projection.store.as_str(),
        &projection.owner.as_ref().map(InstanceId::as_str),
        &signed(projection.generation),
        &signed(projection.position),
        &parked.map(|parked| signed(parked.position)),
        &parked.map(|parked| parked.coordination.as_str()),
        &parked.map(|parked| parked.kind.as_str()),
        &parked.map(|parked| i64::from(parked.attempts)),
        &parked.map(|parked| without_nul(&parked.message)),
        &parked.map(|parked| Timestamptz(parked.at)),
        &Timestamptz(projection.updated_at),
    ];
    Ok(!connection.query_prepared(sql, &parameters).await?.is_empty())
}

/// Erases the data and metadata of events, and deletes the snapshots of their streams. Returns the
/// number of events that were not already empty.
pub(crate) async fn remove_data(connection: &Connection, positions: &[u64]) -> Result<u64> {
    let positions: Vec<i64> = positions.iter().copied().map(signed).collect();
    first(&connection.query(REMOVE_DATA, &[&positions]).await?).map(unsigned)
}

fn event(row: &Row) -> Result<StreamEvent> {
    let position = get(row, 0).map(unsigned)?;
    let read = || -> Result<_> {
        Ok(StreamEvent {
            stream: name("stream_id", row, 1, StreamId::new)?,
            version: get(row, 2).map(unsigned)?,
            kind: get(row, 3)?,
            data: json("data", get(row, 4)?).map_err(StorageError::Corrupt)?,
            metadata: json("metadata", get(row, 5)?).map_err(StorageError::Corrupt)?,
            position,
            recorded_at: get::<Timestamptz>(row, 7)?.0,
            coordination: name("coordination_id", row, 6, CoordinationId::new)?,
        })
    };
    read().map_err(|error| error.in_row("coordination_events", &position.to_string()))
}

fn snapshot(row: &Row, stream: &StreamId) -> Result<Snapshot> {
    Ok(Snapshot {
        stream: stream.clone(),
        version: get(row, 0).map(unsigned)?,
        state: json("state", get(row, 1)?).map_err(StorageError::Corrupt)?,
        taken_at: get::<Timestamptz>(row, 2)?.0,
    })
}

fn projection(row: &Row) -> Result<Projection> {
    let store = name("store_name", row, 0, StoreName::new)?;
    let read = || -> Result<_> {
        let owner = get::<Option<&str>>(row, 3)?.map(InstanceId::new).transpose();
        Ok(Projection {
            store: store.clone(),
            position: get(row, 1).map(unsigned)?,
            generation: get(row, 2).map(unsigned)?,
            owner: owner.map_err(|error| StorageError::Corrupt(format!("owner: {error}")))?,
            parked: parked(row)?,
            updated_at: get::<Timestamptz>(row, 10)?.0,
        })
    };
    read().map_err(|error| error.in_row("coordination_projections", store.as_str()))
}

fn parked(row: &Row) -> Result<Option<ParkedProjection>> {
    let Some(position) = get::<Option<i64>>(row, 4)? else { return Ok(None) };
    Ok(Some(ParkedProjection {
        position: unsigned(position),
        coordination: name("parked_coordination", row, 5, CoordinationId::new)?,
        kind: get(row, 6)?,
        attempts: u32::try_from(get::<i64>(row, 7)?).unwrap_or(u32::MAX),
        message: get(row, 8)?,
        at: get::<Timestamptz>(row, 9)?.0,
    }))
}

fn name<T>(
    column: &str,
    row: &Row,
    index: usize,
    new: impl Fn(&str) -> Result<T, IdError>,
) -> Result<T> {
    new(get(row, index)?).map_err(|error| StorageError::Corrupt(format!("{column}: {error}")))
}
