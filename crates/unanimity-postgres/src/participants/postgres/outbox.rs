//! The outbox in PostgreSQL, which claims the committed rows of `unanimity_outbox` with row locks.
//!
//! The worker is in `outbox`. Each batch is one transaction that locks its rows, and other services
//! skip locked rows. A row that stays claimed after its batch is held by a session-level advisory
//! lock. A trigger on the table notifies listeners on each commit. A batch takes two round trips:
//! one to begin and claim rows, and one to delete the accepted rows and commit.
//!
//! Invariant: all locks are released when the connection closes.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join4;
use tokio::sync::Notify;
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Error, Row, Statement};

use crate::db::postgres::{
    self, ConnectionOptions, DEFAULT_PATH, Scope, ServerError, Session, SynchronousCommit,
    check_own_session, describe, one_sync, rows_of, schema_of_sql,
};
use crate::model::time::Timestamp;
use crate::participants::outbox::table::{
    BATCH_SIZE, ClaimedRows, OutboxRow, OutboxSession, RowFilter, SELECT_WAITING, Settlement,
};
use crate::participants::outbox::{Outbox, OutboxSink};

use super::marker::{self, LOCK};
use super::session::{Request, internal_batch, pipeline};
use super::{Lease, Pool, PostgresStore};

const TABLE: &str = "unanimity_outbox";
const EXISTS: &str = "SELECT to_regclass('unanimity_outbox') IS NOT NULL";

/// The identity column defines the order. Request ids are unique.
pub(super) const CREATE: &str = r"
CREATE TABLE IF NOT EXISTS unanimity_outbox (
    position bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    id text NOT NULL UNIQUE DEFAULT gen_random_uuid()::text,
    coordination_type text NOT NULL DEFAULT 'eventual_consistency',
    participating_stores jsonb NOT NULL,
    operations jsonb NOT NULL,
    timeout_seconds double precision NOT NULL DEFAULT 300,
    consistency_level text NOT NULL DEFAULT 'eventual',
    metadata jsonb NOT NULL DEFAULT '{}',
    written_at timestamptz NOT NULL DEFAULT now(),
    refused text
);
CREATE OR REPLACE FUNCTION unanimity_outbox_wake() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN PERFORM pg_notify('unanimity_outbox', ''); RETURN NULL; END $$;
DROP TRIGGER IF EXISTS unanimity_outbox_wake ON unanimity_outbox;
CREATE TRIGGER unanimity_outbox_wake AFTER INSERT OR UPDATE ON unanimity_outbox
    FOR EACH STATEMENT EXECUTE FUNCTION unanimity_outbox_wake();
";

/// Locks the rows whose stores the sink has, or all rows if the sink lists no stores. The last
/// column is false if another session has kept the row, and NULL for any other skipped row.
/// Rows that version 0.1.0
/// rejected as 'not begun' are retried. It used that reason when it stopped, could not write its
/// journal or could not get a lock, none of which is the row's fault.
const LOCK_BATCH: &str = "WITH taken AS (SELECT * FROM unanimity_outbox WHERE {open} \
         AND position > $2 AND ($4::text IS NULL OR participating_stores <@ $4::text::jsonb) \
         ORDER BY position LIMIT $1 FOR UPDATE SKIP LOCKED) \
     SELECT {columns}, refused IS NULL AND written_at < now() - interval '5 seconds', \
     pg_try_advisory_xact_lock(hashtextextended('{lock} ' || position, 0)) FROM taken \
     UNION ALL SELECT {columns}, false, NULL FROM unanimity_outbox WHERE {open} \
     AND $5::bool AND position > 0 AND position < (SELECT max(position) FROM taken) \
     AND position <> ALL (ARRAY(SELECT position FROM taken)) AND ($4::text IS NULL \
         OR participating_stores ?| ARRAY(SELECT jsonb_array_elements_text($4::text::jsonb))) \
     ORDER BY position";
const OPEN: &str = "(refused IS NULL OR refused LIKE 'waits: %' OR refused LIKE 'not begun%') \
     AND position <> ALL ($3)";
const COLUMNS: &str = "position, id, coordination_type, participating_stores::text, \
     operations::text, timeout_seconds, consistency_level, metadata::text, \
     (extract(epoch FROM written_at) * 1000000)::bigint";

/// Locks the rows that need a store which the sink does not have, and that no other service has
/// taken.
const LOCK_UNCLAIMED: &str = "SELECT position, id, coordination_type, participating_stores::text, \
     operations::text, timeout_seconds, consistency_level, metadata::text, 0::bigint, true, true \
     FROM unanimity_outbox WHERE refused IS NULL AND written_at < now() - interval '5 seconds' \
     AND NOT participating_stores <@ $2::text::jsonb \
     ORDER BY position LIMIT $1 FOR UPDATE SKIP LOCKED";

/// Keeps rows claimed after the batch's transaction ends.
const KEEP: &str = "SELECT \
     pg_advisory_lock(hashtextextended('{lock} ' || position, 0)) \
     FROM unnest($1::int8[]) AS position";
const RELEASE_KEPT: &str = "SELECT \
     pg_advisory_unlock(hashtextextended('{lock} ' || position, 0)) \
     FROM unnest($1::int8[]) AS position";
const DELETE: &str = "DELETE FROM unanimity_outbox WHERE position = ANY ($1)";
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED";
/// Replans each execution, because an empty table may soon have many rows.
const REPLAN: &str = "SET plan_cache_mode = force_custom_plan";
/// Frees the rows of a frozen process for other services. A batch normally takes much less time.
const LIMIT_IDLE_TIME: &str = "SET idle_in_transaction_session_timeout = '30s'";
const SETTING: &str = "the PostgresStore that has serves_outbox=True";
const OPTIONS: ConnectionOptions = ConnectionOptions {
    answer_timeout: Duration::from_secs(15),
    synchronous_commit: SynchronousCommit::AtLeastLocalDisk,
    forces_indexes: false,
};

impl PostgresStore {
    /// Submits the rows of this database's `unanimity_outbox` table to the sink, and creates the
    /// table if it is missing. Uses one connection in addition to the pool.
    pub fn serve_outbox(&self, sink: Arc<dyn OutboxSink>) -> Outbox {
        let store = &self.store;
        let names = [store.label(), store.server()];
        Outbox::serve::<PostgresSession>(&store.handle, Arc::clone(&store.pool), names, sink)
    }
}

/// A connection that serves the outbox.
struct PostgresSession {
    session: Session<ServerError>,
    prepared: Prepared,
    /// Whether a batch's transaction is open.
    is_in_batch: bool,
}

/// Wakes the worker on each notification, and when the connection closes.
struct Waker(Arc<Notify>);

impl Waker {
    fn wake(&self) {
        self.0.notify_one();
    }
}

impl Drop for Waker {
    fn drop(&mut self) {
        self.wake();
    }
}

/// The statements that each batch needs.
struct Prepared {
    begin: Statement,
    lock_batch: Statement,
    lock_unclaimed: Statement,
    delete: Statement,
    keep: Statement,
    release_kept: Statement,
    commit: Statement,
}

impl Prepared {
    async fn new(client: &Client, scope: &Scope) -> Result<Self, Error> {
        client.batch_execute(&format!("{REPLAN};{LIMIT_IDLE_TIME}")).await?;
        // The positions of rows repeat in other schemas.
        let scoped = |sql: &str| sql.replace("{lock}", &scope.name("unanimity_outbox"));
        let batch = scoped(LOCK_BATCH).replace("{open}", OPEN).replace("{columns}", COLUMNS);
        Ok(Self {
            begin: client.prepare(BEGIN).await?,
            lock_batch: client.prepare(&batch).await?,
            lock_unclaimed: client.prepare(LOCK_UNCLAIMED).await?,
            delete: client.prepare(DELETE).await?,
            keep: client.prepare(&scoped(KEEP)).await?,
            release_kept: client.prepare(&scoped(RELEASE_KEPT)).await?,
            commit: client.prepare("COMMIT").await?,
        })
    }
}

impl OutboxSession for PostgresSession {
    type Database = Arc<Pool>;

    async fn open(pool: &Arc<Pool>, woken: &Arc<Notify>) -> Result<Self, String> {
        let server = &pool.connector.server;
        let unreachable = |error: ServerError| server.unreachable(&pool.connector.store, &error);
        let waker = Waker(Arc::clone(woken));
        let session = Session::open(server, &OPTIONS, SETTING, move |_| waker.wake()).await;
        let session = session.map_err(unreachable)?;
        // The session has its path already.
        set_up(session.client.raw(), "").await.map_err(|error| describe(&error))?;
        let scope = session.scope_of("unanimity_outbox").await.map_err(unreachable)?;
        session.listen("unanimity_outbox").await.map_err(unreachable)?;
        let prepared = Prepared::new(session.client.raw(), &scope).await;
        let prepared = prepared.map_err(|error| describe(&error))?;
        Ok(Self { session, prepared, is_in_batch: false })
    }

    async fn has_changes(&mut self) -> Result<bool, String> {
        // Either a notification woke the worker, or a scan is due.
        if self.session.client.is_closed() {
            Err("the connection was closed".to_owned())
        } else {
            Ok(true)
        }
    }

    async fn claim(&mut self, wanted: RowFilter<'_>) -> Result<ClaimedRows, String> {
        self.is_in_batch = true;
        let limit = i64::from(BATCH_SIZE);
        let rows = match wanted {
            RowFilter::Next { after, stores, claimed, reads_skipped } => {
                let parameters: [&(dyn ToSql + Sync); 5] =
                    [&limit, &after, &claimed, &stores, &reads_skipped];
                self.begin(&self.prepared.lock_batch, &parameters).await
            }
            RowFilter::Unclaimed { stores } => {
                self.begin(&self.prepared.lock_unclaimed, &[&limit, &stores]).await
            }
        };
        let rows = rows.map_err(|error| describe(&error))?;
        let is_own = |row: &Row| row.get::<_, Option<bool>>(10);
        let is_full = rows.iter().filter_map(is_own).count() == usize::from(BATCH_SIZE);
        let next = rows.last().filter(|_| is_full).map(|row| row.get(0));
        let skipped = rows.iter().filter(|row| is_own(row) != Some(true)).map(read).collect();
        let rows = rows.iter().filter(|row| is_own(row) == Some(true)).map(read).collect();
        Ok(ClaimedRows { rows, skipped, next })
    }

    async fn waiting(&mut self) -> Result<Vec<(String, String)>, String> {
        let rows = self.session.client.raw().query_typed(SELECT_WAITING, &[]).await;
        let rows = rows.map_err(|error| describe(&error))?;
        Ok(rows.iter().map(|row| (row.get(0), row.get(1))).collect())
    }

    async fn settle(&mut self, settlement: &Settlement) -> Result<(), String> {
        self.write(settlement).await.map_err(|error| describe(&error))
    }
}

impl PostgresSession {
    /// Begins a transaction and runs a query in it. If BEGIN fails, the server skips the query.
    async fn begin(
        &self,
        query: &Statement,
        parameters: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, Error> {
        let (_, begun, rows, synced) = join4(
            self.session.client.raw().batch_execute(one_sync::BEGIN),
            self.session.client.raw().execute(&self.prepared.begin, &[]),
            self.session.client.raw().query(query, parameters),
            self.session.client.raw().batch_execute(one_sync::END),
        )
        .await;
        begun?;
        let rows = rows?;
        synced.map(|()| rows)
    }

    async fn write(&mut self, settlement: &Settlement) -> Result<(), Error> {
        let Settlement { accepted, explained, kept, released } = settlement;
        for (position, reason) in explained {
            let text = "UPDATE unanimity_outbox SET refused = $2 WHERE position = $1";
            self.session.client.raw().execute(text, &[position, reason]).await?;
        }
        let Prepared { delete, keep, release_kept, commit, .. } = &self.prepared;
        if !self.is_in_batch {
            if !accepted.is_empty() {
                self.session.client.raw().execute(delete, &[accepted]).await?;
            }
            return self.session.client.raw().execute(release_kept, &[released]).await.map(drop);
        }
        // After an error, the server skips the remaining requests.
        let mut requests: Vec<Request<'_, u64>> =
            vec![internal_batch(self.session.client.raw(), one_sync::BEGIN)];
        for (statement, positions) in [(delete, accepted), (keep, kept)] {
            if !positions.is_empty() {
                requests
                    .push(Box::pin(self.session.client.raw().execute_raw(statement, [positions])));
            }
        }
        requests.push(Box::pin(self.session.client.raw().execute(commit, &[])));
        requests.push(internal_batch(self.session.client.raw(), one_sync::END));
        pipeline(requests).await.into_iter().collect::<Result<Vec<u64>, Error>>()?;
        self.is_in_batch = false;
        Ok(())
    }
}

fn read(row: &Row) -> OutboxRow {
    OutboxRow {
        position: row.get(0),
        id: row.get(1),
        kind: row.get(2),
        stores: row.get(3),
        operations: row.get(4),
        timeout_seconds: row.get(5),
        consistency: row.get(6),
        metadata: row.get(7),
        written_at: Timestamp(row.get(8)),
        is_overdue: row.get(9),
    }
}

/// Rejects a pooler in transaction mode, because LISTEN and advisory locks do not work through it.
/// Also rejects a new outbox if version 0.4.0 has served another one with this address.
pub(super) async fn check(server: &postgres::Server, lease: &mut Lease) -> Result<(), String> {
    let session = lease.session();
    if session.is_direct {
        return Ok(());
    }
    let checked = check_own_session(server, &session.client, &session.canceller, SETTING).await;
    checked.map_err(|error| format!("cannot serve the outbox: {error}"))?;
    let client = &session.client;
    let Some(path) = &client.named_path else { return Ok(()) };
    if marker::is_true(client, EXISTS).await.map_err(|error| describe(&error))? {
        return Ok(());
    }
    let text = format!("{DEFAULT_PATH};{}", schema_of_sql(TABLE));
    let earlier = marker::last_row(client, &text).await.map_err(|error| describe(&error))?.pop();
    earlier.flatten().map_or(Ok(()), |schema| Err(path.describe_earlier_table(TABLE, &schema)))
}

/// Creates the table if it is missing. Checks first, because CREATE needs privileges that the user
/// may no longer have on a later startup.
pub(super) async fn set_up(client: &Client, own_path: &str) -> Result<(), Error> {
    let found = client.simple_query(&format!("{own_path};{EXISTS}")).await?;
    if rows_of(&found).any(|row| row.get(0) == Some("t")) {
        return Ok(());
    }
    client.batch_execute(&format!("BEGIN;{own_path};{LOCK}{CREATE}COMMIT")).await
}
