//! The PostgreSQL destination of a move (`journal::moving`).
//!
//! Until the move finishes, a marker in the tables keeps all processes out: this release reads the
//! marker, and version 0.1.0 sees a schema version that is too new. Invariants: a database that
//! holds another journal is never modified; each call is one transaction, and the last one removes
//! the marker.

use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::SinkExt as _;
use tokio::runtime::Runtime;

use super::backup::{has_rows, is_used};
use super::error::{Connection, Result, StorageError};
use super::event_table;
use super::options::PostgresJournalOptions;
use super::run_table;
use super::shared::Inner;
use super::table::{first, get};
use super::values::Timestamptz;
use super::writing::batch::{self, Statements};
use super::writing::events::signed;
use super::writing::rewind::change_notes;
use super::writing::validation::{RecordRow, RowChange};
use super::{COMPONENT, instances};
use crate::base::failpoint;
use crate::db::postgres::copy::TableRows;
use crate::db::postgres::describe;
use crate::db::postgres::migration::{
    JOURNAL, create_event_tables, create_run_tables, migrate_bus, migrate_journal,
};
use crate::journal::moving::{
    Copied, Destination, FinalRows, MovedCoordination, POLL_INTERVAL, Stage, is_arriving,
};
use crate::journal::{JournalError, NoteChange};
use crate::model::ids::{ClusterId, CoordinationId, StreamId};
use crate::model::record::Record;
use crate::model::stream::{Snapshot, StreamEvent};

/// The schema version during a move. No release uses it.
const ARRIVING_VERSION: i32 = 1_000_000;
/// Ends the move. If an older release has begun it, the next start migrates the tables.
const RESET_VERSION: &str = "UPDATE unanimity_journal_schema SET version = CASE WHEN EXISTS (\
     SELECT FROM pg_constraint WHERE conrelid = 'journal_instances'::regclass \
         AND conname = 'this_journal_needs_an_upgrade_of_unanimity') THEN 3 ELSE 1 END";
const ARRIVING: &str = "arriving";
/// The size of each `COPY` message sent to the server.
const CHUNK_BYTES: usize = 1 << 20;
/// The number of open coordinations written per statement.
const BATCH_ROWS: usize = 500;
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Waits for a move to this database to finish, since the final phase of a move is short. Fails
/// after `patience`.
pub(crate) async fn wait_until_arrived(
    connection: &Connection,
    label: &str,
    patience: Duration,
) -> Result<(), JournalError> {
    let until = Instant::now() + patience;
    while mark(connection).await.map_err(|error| error.at(label))?.is_some() {
        if Instant::now() >= until {
            return Err(is_arriving(label));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Reads the marker of an unfinished move, if there is one.
async fn mark(connection: &Connection) -> Result<Option<String>> {
    let there = "SELECT to_regclass('journal_meta') IS NOT NULL";
    if !first::<bool>(&connection.query(there, &[]).await?)? {
        return Ok(None);
    }
    let sql = "SELECT value FROM journal_meta WHERE key = $1";
    let rows = connection.query(sql, &[&ARRIVING]).await?;
    rows.first().map(|row| get(row, 0)).transpose()
}

/// A database that a journal is being moved to.
pub struct PostgresArrival {
    runtime: Runtime,
    inner: Inner,
    connection: Connection,
    statements: Option<Statements>,
    cluster: ClusterId,
    stage: Stage,
}

impl PostgresArrival {
    /// Prepares the database for the journal with this id, or resumes an earlier move. Blocks.
    pub fn open(dsn: &str, cluster: &ClusterId) -> Result<Self, JournalError> {
        let inner = Inner::at(dsn, PostgresJournalOptions::default(), COMPONENT)?;
        let runtime = super::new_runtime(COMPONENT)?;
        let connection = runtime.block_on(inner.connect_for_keys());
        let connection = connection.map_err(|error| error.at(inner.label()))?;
        let (stage, cluster) = (Stage::Arriving(Copied::default()), cluster.clone());
        let mut arrival = Self { runtime, inner, connection, statements: None, cluster, stage };
        arrival.stage = arrival.runtime.block_on(arrival.prepare())?;
        if let Stage::Arriving(_) = arrival.stage {
            let statements = batch::prepare(&arrival.connection, false);
            let statements = arrival.runtime.block_on(statements);
            arrival.statements = Some(arrival.at(statements)?);
        }
        Ok(arrival)
    }

    fn at<T>(&self, done: Result<T>) -> Result<T, JournalError> {
        done.map_err(|error| error.at(self.inner.label()))
    }

    fn refused(&self, reason: &str) -> JournalError {
        JournalError::Open { path: self.inner.label().to_owned(), reason: reason.to_owned() }
    }

    async fn prepare(&self) -> Result<Stage, JournalError> {
        let (connection, label) = (&self.connection, self.inner.label());
        let route = connection.client.route();
        let checked =
            route.require_session(&self.inner.server, "the arguments of `unanimity move`");
        checked.map_err(|error| self.refused(&error.message))?;
        if !self.at(lock(connection).await)? {
            return Err(self.refused("another `unanimity move` to this database is running"));
        }
        if let Some(mark) = self.at(mark(connection).await)? {
            let copied = parse_mark(&mark).filter(|(cluster, _)| *cluster == self.cluster.as_str());
            let Some((_, copied)) = copied else {
                return Err(self.refused(
                    "another journal is being moved here; finish or cancel that move, or use \
                     another database",
                ));
            };
            self.reject_other_instances().await?;
            return Ok(Stage::Arriving(copied));
        }
        // A database that is refused must not be migrated, which would lock out its services.
        if self.at(has_rows(connection, "journal_meta").await)? {
            let known = "SELECT value FROM journal_meta WHERE key = 'cluster'";
            let known = self.at(connection.query(known, &[]).await)?;
            if known.first().is_some_and(|row| row.get::<_, &str>(0) == self.cluster.as_str()) {
                return Ok(Stage::Arrived);
            }
        }
        if self.at(is_used(connection).await)? {
            return Err(self.refused(
                "it already contains coordinations or events, which will not be overwritten; \
                 use a new database or schema",
            ));
        }
        migrate_journal(&connection.client, label).await?;
        if !create_event_tables(&connection.client, label).await?
            || !create_run_tables(&connection.client, label, true).await?
        {
            return Err(self.refused(
                "its event tables are missing; have the owner of the journal's tables run the \
                 output of `unanimity migrate --print-sql`",
            ));
        }
        migrate_bus(&connection.client, label).await?;
        let marked = format!(
            "BEGIN; DELETE FROM journal_meta; \
             INSERT INTO journal_meta VALUES ('{ARRIVING}', '{}'); \
             UPDATE {} SET version = {ARRIVING_VERSION}; COMMIT",
            encode_mark(&self.cluster, Copied::default()).replace('\'', "''"),
            JOURNAL.version_table,
        );
        self.at(connection.batch_execute(&marked).await)?;
        self.reject_other_instances().await?;
        Ok(Stage::Arriving(Copied::default()))
    }

    /// Fails if another process has the journal open. A process that opened it before the marker
    /// was written would keep using it.
    async fn reject_other_instances(&self) -> Result<(), JournalError> {
        let found = self.at(instances::list(&self.connection, &self.inner, None).await)?;
        if found.alive.len() > 1 {
            return Err(self.refused(
                "a service has this journal open; stop the service, and restart it after the move",
            ));
        }
        Ok(())
    }

    /// Runs `work` in a transaction, and records the copy position.
    fn transact(
        &mut self,
        copied: Option<Copied>,
        work: impl AsyncFnOnce(&Connection, &Statements) -> Result<()>,
    ) -> Result<(), JournalError> {
        let Self { runtime, connection, statements, cluster, .. } = self;
        let Some(statements) = statements else { return Err(self.has_arrived()) };
        let done = runtime.block_on(async {
            connection.begin("").await?;
            let done = async {
                work(connection, statements).await?;
                if let Some(copied) = copied {
                    let sql = "UPDATE journal_meta SET value = $2 WHERE key = $1";
                    connection.query(sql, &[&ARRIVING, &encode_mark(cluster, copied)]).await?;
                }
                connection.commit().await
            };
            let done = done.await;
            if done.is_err() {
                // If this fails, the connection is lost, and the server rolls back automatically.
                let _ = connection.roll_back().await;
            }
            done
        });
        done.map_err(|error: StorageError| error.at(self.inner.label()))
    }

    fn has_arrived(&self) -> JournalError {
        self.refused("the move has already finished, and services are using the journal here")
    }
}

/// Takes the session lock that serializes moves to this database. Retries briefly, because the
/// server may not have noticed yet that an earlier command was killed.
async fn lock(connection: &Connection) -> Result<bool> {
    let sql = "SELECT pg_try_advisory_lock(hashtextextended('unanimity move', 0))";
    let until = Instant::now() + LOCK_TIMEOUT;
    loop {
        let is_locked: bool = first(&connection.query(sql, &[]).await?)?;
        if is_locked || Instant::now() >= until {
            return Ok(is_locked);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Encodes the marker.
fn encode_mark(cluster: &ClusterId, copied: Copied) -> String {
    format!("{} {} {cluster}", copied.row, copied.event)
}

fn parse_mark(mark: &str) -> Option<(&str, Copied)> {
    let mut parts = mark.splitn(3, ' ');
    let (row, event) = (parts.next()?.parse().ok()?, parts.next()?.parse().ok()?);
    Some((parts.next()?, Copied { row, event }))
}

/// Builds the row of a moved coordination, including its records if it is open.
fn change_of(moved: MovedCoordination) -> Result<RowChange> {
    let MovedCoordination { stored, records, run_records } = moved;
    let mut change = RowChange::begin(stored);
    for (version, (epoch, at, record)) in (1..).zip(records) {
        change.version = version;
        if let Record::Begin { owner, epoch, stores, .. } = record {
            (change.begun_by, change.begun_epoch, change.stores) = (owner, epoch, stores);
            continue;
        }
        let body = serde_json::to_string(&record)
            .map_err(|error| StorageError::InvalidData(error.to_string()))?;
        change.records.push(RecordRow { version, epoch, at, kind: record.kind(), body });
    }
    let run_rows = run_records.iter().filter_map(|(at, it)| RecordRow::of_run(*at, it).transpose());
    let run_records = run_rows.collect::<serde_json::Result<_>>();
    let run_records = run_records.map_err(|error| StorageError::InvalidData(error.to_string()))?;
    Ok(RowChange { run_records, ..change })
}

async fn write(
    connection: &Connection,
    statements: &Statements,
    moved: Vec<MovedCoordination>,
) -> Result<()> {
    let changes = moved.into_iter().map(change_of).collect::<Result<Vec<_>>>()?;
    batch::write_moved(connection, statements, changes.iter()).await
}

/// Fails if the database already has a bus in use, because the event positions of two buses would
/// collide.
async fn reject_used_bus(connection: &Connection) -> Result<()> {
    let used = "SELECT EXISTS (SELECT FROM bus_events) OR EXISTS (SELECT FROM bus_groups)";
    if first::<bool>(&connection.query(used, &[]).await?)? {
        let reason = "it already has an event bus in use, which cannot be merged with the bus \
            next to the journal file; use another database or schema";
        return Err(StorageError::Refused(reason.to_owned()));
    }
    Ok(())
}

async fn copy_in(connection: &Connection, rows: &TableRows) -> Result<()> {
    let failed = |error: tokio_postgres::Error| StorageError::Unavailable(describe(&error));
    let sink = connection.client.raw().copy_in(&rows.copy).await.map_err(failed)?;
    let mut sink = pin!(sink);
    for chunk in rows.text.as_bytes().chunks(CHUNK_BYTES) {
        sink.feed(Bytes::copy_from_slice(chunk)).await.map_err(failed)?;
    }
    sink.finish().await.map_err(failed)?;
    Ok(())
}

const PUT_EVENTS: &str = "INSERT INTO coordination_events (global_position, stream_id, version, \
        event_type, data, metadata, coordination_id, recorded_at) \
    SELECT position, stream, version, type, data::json, metadata::json, coordination, at \
    FROM unnest($1::bigint[], $2::text[], $3::bigint[], $4::text[], $5::text[], $6::text[], \
        $7::text[], $8::timestamptz[]) \
        AS e(position, stream, version, type, data, metadata, coordination, at) \
    ON CONFLICT (global_position) DO UPDATE SET data = excluded.data, metadata = excluded.metadata";

const PUT_SNAPSHOT: &str = "INSERT INTO coordination_event_snapshots \
    (stream_id, version, state, taken_at) VALUES ($1, $2, $3::text::json, $4)";

/// Advances the sequence of group ids past the moved groups.
const ADVANCE_GROUP_IDS: &str = "SELECT setval(pg_get_serial_sequence('bus_groups', 'group_id'), \
    greatest((SELECT max(group_id) FROM bus_groups), 1))";

impl Destination for PostgresArrival {
    fn label(&self) -> &str {
        self.inner.label()
    }

    fn stage(&self) -> Stage {
        self.stage
    }

    fn replace(
        &mut self,
        ids: &[CoordinationId],
        by: Vec<MovedCoordination>,
        copied: Copied,
    ) -> Result<(), JournalError> {
        let ids: Vec<&str> = ids.iter().map(CoordinationId::as_str).collect();
        self.transact(Some(copied), async |connection, statements| {
            for table in
                ["coordination_operations", "coordination_records", "coordination_transactions"]
            {
                let sql = format!("DELETE FROM {table} WHERE coordination_id = ANY($1::text[])");
                connection.query(&sql, &[&ids]).await?;
            }
            for table in run_table::TABLES {
                let sql = format!("DELETE FROM {table} WHERE run_id = ANY($1::text[])");
                connection.query(&sql, &[&ids]).await?;
            }
            write(connection, statements, by).await
        })
    }

    fn put_events(&mut self, events: &[StreamEvent], copied: Copied) -> Result<(), JournalError> {
        self.transact(Some(copied), async |connection, _| {
            let positions: Vec<i64> = events.iter().map(|event| signed(event.position)).collect();
            let streams: Vec<&str> = events.iter().map(|event| event.stream.as_str()).collect();
            let versions: Vec<i64> = events.iter().map(|event| signed(event.version)).collect();
            let kinds: Vec<&str> = events.iter().map(|event| event.kind.as_str()).collect();
            let data: Vec<String> = events.iter().map(|event| event.data.to_json()).collect();
            let metadata: Vec<String> =
                events.iter().map(|event| event.metadata.to_json()).collect();
            let coordinations: Vec<&str> =
                events.iter().map(|event| event.coordination.as_str()).collect();
            let at: Vec<Timestamptz> =
                events.iter().map(|event| Timestamptz(event.recorded_at)).collect();
            let parameters: [&(dyn tokio_postgres::types::ToSql + Sync); 8] =
                [&positions, &streams, &versions, &kinds, &data, &metadata, &coordinations, &at];
            connection.query(PUT_EVENTS, &parameters).await.map(drop)
        })
    }

    fn replace_snapshots(
        &mut self,
        streams: &[StreamId],
        by: &[Snapshot],
    ) -> Result<(), JournalError> {
        let streams: Vec<&str> = streams.iter().map(StreamId::as_str).collect();
        self.transact(None, async |connection, _| {
            let delete = "DELETE FROM coordination_event_snapshots \
                          WHERE stream_id = ANY($1::text[])";
            connection.query(delete, &[&streams]).await?;
            for snapshot in by {
                let (version, at) = (signed(snapshot.version), Timestamptz(snapshot.taken_at));
                let state = snapshot.state.to_json();
                connection
                    .query(PUT_SNAPSHOT, &[&snapshot.stream.as_str(), &version, &state, &at])
                    .await?;
            }
            Ok(())
        })
    }

    fn check_extra_tables(&mut self) -> Result<(), JournalError> {
        self.transact(None, async |connection, _| reject_used_bus(connection).await)
    }

    fn finish(&mut self, rest: FinalRows) -> Result<(), JournalError> {
        let cluster = self.cluster.clone();
        self.transact(None, async |connection, statements| {
            let mut open = rest.open;
            while !open.is_empty() {
                let later = open.split_off(open.len().min(BATCH_ROWS));
                write(connection, statements, std::mem::replace(&mut open, later)).await?;
            }
            for mut projection in rest.projections {
                projection.owner = None;
                event_table::write_projection(connection, event_table::INSERT, &projection).await?;
            }
            let counter = "UPDATE coordination_event_counter SET last_position = $1";
            connection.query(counter, &[&signed(rest.last_event)]).await?;
            let notes = NoteChange { put: rest.notes, delete: Vec::new() };
            change_notes(connection, &notes).await?;
            if !rest.beside.is_empty() {
                reject_used_bus(connection).await?;
                for rows in &rest.beside {
                    if let Some(before) = rows.before {
                        connection.batch_execute(before).await?;
                    }
                    copy_in(connection, rows).await?;
                }
                connection.query(ADVANCE_GROUP_IDS, &[]).await?;
            }
            failpoint::hit("move", "before_commit");
            connection.batch_execute(RESET_VERSION).await?;
            connection.batch_execute(run_table::ENABLE_IF_USED).await?;
            let meta = "UPDATE journal_meta SET key = 'cluster', value = $2 WHERE key = $1";
            connection.query(meta, &[&ARRIVING, &cluster.as_str()]).await.map(drop)
        })?;
        failpoint::hit("move", "committed");
        self.stage = Stage::Arrived;
        self.statements = None;
        Ok(())
    }

    fn discard(&mut self) -> Result<(), JournalError> {
        self.transact(None, async |connection, _| {
            let sql = format!(
                "TRUNCATE coordination_transactions, coordination_operations, \
                 coordination_records, coordination_events, coordination_event_snapshots, \
                 coordination_projections, workflow_records, workflow_runs, workflow_labels; \
                 DELETE FROM journal_meta; {RESET_VERSION}"
            );
            connection.batch_execute(&sql).await
        })
    }
}
