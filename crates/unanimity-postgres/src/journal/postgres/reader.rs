//! Runs queries and removes old coordinations, on connections separate from the writer's.
//!
//! Invariants: a request arrives here only after every record queued before it has been written;
//! concurrency is limited to the pool size; only finished coordinations are removed, in batches,
//! interleaved with other requests.
//!
//! A query as a closure, which the reader or the task for streams runs on one of its connections.
//! The queries of the `Streams` port run sequentially on a dedicated connection, so that slow
//! queries of other kinds do not delay projections. Invariant: a query that is submitted to the
//! writer's queue sees every record that was queued before it.

pub(super) mod lookups;

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::mpsc::UnboundedReceiver;

use super::error::{Connection, Result, StorageError};
use super::horizon::Holder;
use super::pool::Pool;
use super::shared::Inner;
use super::table::{self, COLUMNS, SUMMARY_COLUMNS, StoredRow, first, get};
use super::values::Timestamptz;
use super::writing::events::unsigned;
use super::writing::queue::Request;
use super::{PostgresJournal, event_table, instances, run_table, services};
use crate::journal::queue::Request as _;
use crate::journal::{
    HistoryFilter, JournalError, JournalReply, JournalStatus, Removable, StoredCoordination,
    results,
};
use crate::model::ids::CoordinationId;
use crate::model::outcome::TransactionState;
use crate::model::privacy::TOMBSTONE_PREFIX;
use crate::model::request::CoordinationType;
use crate::model::time::Timestamp;
use crate::model::workflow::sleep::ASLEEP;

const RETRY_WAIT: Duration = Duration::from_millis(100);
/// The number of rows fetched per page in a text search.
const ROWS_PER_PAGE: usize = 1000;

/// Coordinations started by a workflow run (`RUN//3`) are kept until the run has finished, or has
/// continued as new. The summary is searched as a string, because JSON operators reject NUL.
const IS_NEEDED: &str = "EXISTS (SELECT 1 FROM coordination_transactions run \
     WHERE run.coordination_id IN (split_part(ended.coordination_id, '//', 1), \
         split_part(ended.coordination_id, '///', 1) || '/', \
         substring(ended.coordination_id FROM '^(.*)//')) \
     AND run.completed_at IS NULL \
     AND (substring(substr(ended.coordination_id, length(run.coordination_id) + 3) \
             FROM '^[0-9]+')::numeric \
         < substring(run.steps_summary::text FROM '\"first_call\":([0-9]+)')::numeric) \
         IS NOT TRUE)";

/// `{kinds}` is replaced by [`Removable::condition`], and `{is_needed}` by [`IS_NEEDED`]. The
/// row `removed` keeps a process from taking the removal of its last commit for a loss.
const REMOVE: &str = "WITH old AS (SELECT coordination_id FROM coordination_transactions ended \
         WHERE created_at < $1 AND completed_at < $1 AND NOT {is_needed} AND {kinds} \
         ORDER BY created_at LIMIT $2 \
         FOR UPDATE SKIP LOCKED), \
     operations AS (DELETE FROM coordination_operations o USING old \
         WHERE o.coordination_id = old.coordination_id), \
     {runs}removed AS (DELETE FROM coordination_transactions t USING old \
         WHERE t.coordination_id = old.coordination_id RETURNING t.created_at), \
     noted AS (INSERT INTO journal_meta AS m SELECT 'removed', \
         (extract(epoch FROM max(created_at)) * 1000000)::bigint::text FROM removed \
         HAVING count(*) > 0 ON CONFLICT (key) \
         DO UPDATE SET value = greatest(m.value::bigint, excluded.value::bigint)::text) \
     SELECT count(*) FROM removed";

/// Excludes queues and schedules.
const IS_WORK: &str = "coordination_id NOT LIKE 'unanimity.queue/%' \
     AND coordination_id NOT LIKE 'unanimity.schedule/%'";

/// Selects the rows of table `t` that are not hops of a choreographed saga in this journal. The
/// JSON operators reject `\u0000`.
const IS_WHOLE: &str = "(strpos(t.coordination_id, '~') = 0 OR NOT EXISTS (\
     SELECT FROM coordination_transactions saga WHERE saga.coordination_id = \
     replace(t.metadata::text, chr(92) || 'u0000', chr(92) || 'u0001')::json \
         #>> '{unanimity.stop,coordination_id}' OFFSET 0))";

const SERVER_FACTS: &str = "SELECT * FROM (VALUES \
     ('version', current_setting('server_version_num')), \
     ('fsync', current_setting('fsync')), \
     ('full_page_writes', current_setting('full_page_writes')), \
     ('is_standby', pg_is_in_recovery()::text), \
     ('standbys', (SELECT count(*) FROM pg_stat_replication)::text), \
     ('synchronous_standby_names', current_setting('synchronous_standby_names')), \
     ('synchronous_commit', current_setting('synchronous_commit')), \
     ('clock', extract(epoch FROM clock_timestamp())::text)) AS facts (name, value)";

const COUNT_ENDED: &str = "SELECT count(*) FROM coordination_transactions ended \
     WHERE created_at < $1 AND completed_at < $1 AND NOT {is_needed} AND {kinds}";

/// Serves requests, each on a separate connection.
pub(crate) struct Reader<'a> {
    pub(crate) inner: &'a Inner,
    pub(crate) pool: Pool<'a>,
    /// The connections for statements that select by key.
    pub(crate) by_key: Pool<'a>,
}

impl Reader<'_> {
    /// Runs until the writer has exited and every request has been served.
    pub(crate) async fn run(self, mut requests: UnboundedReceiver<Request>) {
        let mut ended = self.inner.has_writer_exited.subscribe();
        let most = self.inner.options.pool.for_queries();
        let mut working: FuturesUnordered<LocalBoxFuture<'_, ()>> = FuturesUnordered::new();
        working.push(Box::pin(self.pool.warm()));
        loop {
            // Drain the channel before checking for shutdown.
            tokio::select! {
                biased;
                request = requests.recv(), if working.len() < most => match request {
                    Some(request) => working.push(Box::pin(self.serve(request))),
                    None => break,
                },
                _ = ended.wait_for(|ended| *ended), if working.len() < most => break,
                Some(()) = working.next() => {}
                () = tokio::time::sleep(self.pool.next_trim()) => self.pool.trim(),
                () = tokio::time::sleep(self.by_key.next_trim()) => self.by_key.trim(),
            }
        }
        while working.next().await.is_some() {}
    }

    async fn serve(&self, request: Request) {
        match request {
            Request::Query(query) => query.run(self.inner, &self.pool).await,
            Request::QueryByKey(query) => query.run(self.inner, &self.by_key).await,
            Request::History(filter, reply) => {
                let list = async |it: &Connection, _: &Inner| history(it, &filter).await;
                reply.send(with_retries(self.inner, &self.pool, list).await);
            }
            Request::ReadRun(id, query, reply) => {
                let read = async |it: &Connection, _: &Inner| run_table::read(it, &id, query).await;
                reply.send(with_retries(self.inner, &self.pool, read).await);
            }
            // Only a journal without a writer sends these three here.
            Request::Find(lookup) => lookup.serve_alone(self.inner, &self.pool).await,
            Request::Services(_, reply) => {
                let read = async |it: &Connection, inner: &Inner| {
                    services::exchange(it, inner, None).await
                };
                reply.send(with_retries(self.inner, &self.by_key, read).await);
            }
            Request::Notes(change, prefix, reply) => {
                let read = async |it: &Connection, _: &Inner| {
                    super::writing::rewind::notes(it, &change, prefix).await
                };
                reply.send(with_retries(self.inner, &self.by_key, read).await);
            }
            // The writer handles these.
            request @ (Request::Adopt(..)
            | Request::Resume(..)
            | Request::AdoptWoken(..)
            | Request::IsUnused(..)
            | Request::Probe(_)) => request.fail(JournalError::Closed),
            // A separate task handles these.
            Request::Streams(query) => query.fail(JournalError::Closed),
        }
    }
}

/// A request that removes one batch, and queues the next one behind other requests. `before` is the
/// number removed so far.
pub(crate) fn removal(
    inner: &Arc<Inner>,
    cutoff: Timestamp,
    removable: Removable,
    (before, at_most): (u64, u64),
    reply: JournalReply<u64>,
) -> Request {
    let portion = u64::try_from(inner.options.portion).unwrap_or(u64::MAX);
    let portion = i64::try_from(portion.min(at_most - before)).unwrap_or(i64::MAX);
    let (inner, rest) = (Arc::clone(inner), removable.clone());
    let next = reply.after(move |removed: u64, reply| {
        if removed == 0 || before + removed >= at_most {
            return reply.send(Ok(before + removed));
        }
        inner.send_to_reader(removal(&inner, cutoff, rest, (before + removed, at_most), reply));
    });
    Request::Query(boxed(next, async move |connection, _| {
        remove(connection, Timestamptz(cutoff), &removable, portion).await
    }))
}

/// Runs a query on a connection from `pool`. Retries for up to `patience` while the server is
/// unreachable.
async fn with_retries<T>(
    inner: &Inner,
    pool: &Pool<'_>,
    query: impl AsyncFn(&Connection, &Inner) -> Result<T>,
) -> Result<T, JournalError> {
    let until = Instant::now() + inner.options.patience;
    loop {
        let error = match pool.run(&query).await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let is_temporary = matches!(
            error,
            StorageError::Unavailable(_)
                | StorageError::Full(_)
                | StorageError::Locked(_)
                | StorageError::NoResponse(_)
                | StorageError::Aborted
        );
        if let Some(silence) = inner.silence.error().filter(|_| is_temporary) {
            return Err(silence.at(inner.label()));
        }
        if !is_temporary || Instant::now() >= until || inner.queue.is_shut() {
            return Err(error.at(inner.label()));
        }
        tokio::time::sleep(RETRY_WAIT).await;
    }
}

pub(crate) async fn find_unknown(
    connection: &Connection,
    ids: &[CoordinationId],
) -> Result<Vec<CoordinationId>> {
    let names: Vec<&str> = ids.iter().map(CoordinationId::as_str).collect();
    let sql = "SELECT coordination_id FROM coordination_transactions \
               WHERE coordination_id = ANY($1::text[])";
    let rows = connection.query_by_key(sql, &[&names]).await?;
    let known = rows.iter().map(|row| get(row, 0)).collect::<Result<HashSet<&str>>>()?;
    let unknown = ids.iter().filter(|id| !known.contains(id.as_str()));
    Ok(unknown.cloned().collect())
}

pub(crate) async fn unsettled(
    connection: &Connection,
    ids: &[CoordinationId],
) -> Result<Vec<crate::journal::Unsettled>> {
    let names: Vec<&str> = ids.iter().map(CoordinationId::as_str).collect();
    // As a condition, the second column could make the server scan the index of open rows.
    let sql = "SELECT coordination_id, completed_at IS NULL AND state <> 'failed', \
               CASE WHEN owner LIKE 'asleep, %' THEN epoch::bigint END \
               FROM coordination_transactions WHERE coordination_id = ANY($1::text[])";
    let mut found = Vec::new();
    for row in &connection.query_by_key(sql, &[&names]).await? {
        let (id, is_open, epoch): (&str, bool, Option<i64>) =
            (get(row, 0)?, get(row, 1)?, get(row, 2)?);
        let id = ids.iter().find(|it| is_open && it.as_str() == id);
        found.extend(id.map(|id| (id.clone(), epoch.and_then(|it| u32::try_from(it).ok()))));
    }
    Ok(found)
}

/// The SQL condition for open coordinations that are not sleeping. Sleeping runs can be very
/// numerous, so the others are looked up by owner first.
fn awake() -> String {
    let [first, last] = ASLEEP;
    let of = |owners: String| {
        format!(
            "SELECT coordination_id FROM coordination_transactions \
             WHERE completed_at IS NULL AND owner {owners}"
        )
    };
    let (before, behind) = (of(format!("< '{first}'")), of(format!(">= '{last}'")));
    format!("t.coordination_id = ANY(ARRAY({before} UNION ALL {behind}))")
}

pub(crate) async fn history(
    connection: &Connection,
    filter: &HistoryFilter,
) -> Result<Vec<StoredCoordination>> {
    let states: Vec<&str> = filter.states.iter().copied().map(TransactionState::as_str).collect();
    let kind = filter.kind.map(CoordinationType::as_str);
    let since = filter.since.map(Timestamptz);
    let until = filter.until.map(Timestamptz);
    let is_open = match filter.open {
        true if filter.excludes_sleeping() => awake().into(),
        true => Cow::Borrowed("t.completed_at IS NULL"),
        false if filter.tombstones => "true".into(),
        false => format!("t.coordination_id NOT LIKE '{TOMBSTONE_PREFIX}%'").into(),
    };
    let of_states = if states.is_empty() {
        "$1::text[] IS NOT NULL"
    } else if filter.excludes_sleeping() {
        // Avoids the index of states, which has the earlier states of finished rows until a vacuum.
        "(t.state || '') = ANY($1::text[])"
    } else {
        "t.state = ANY($1::text[])"
    };
    let is_whole = if filter.omits_hops { IS_WHOLE } else { "true" };
    let is_skipped = if filter.only_small {
        table::has_large_values(&["operations", "metadata", "steps_summary"])
    } else {
        "false".to_owned()
    };
    let is_summary = filter.omits_values();
    let columns = if is_summary { SUMMARY_COLUMNS.as_str() } else { COLUMNS };
    let read = if is_summary { StoredRow::read_summary } else { StoredRow::read };
    let sql = format!(
        "SELECT {columns} FROM coordination_transactions t WHERE {of_states} AND {IS_WORK} \
         AND ($2::text IS NULL OR t.coordination_type = $2::text) \
         AND ($3::text IS NULL OR $3 = ANY(t.participating_stores)) \
         AND ($4::timestamptz IS NULL OR t.created_at >= $4) \
         AND ($5::timestamptz IS NULL OR t.created_at <= $5) AND {is_open} AND {is_whole} \
         AND ($7::timestamptz IS NULL OR (t.created_at, t.position) < ($7, $8::bigint)) \
         AND ($9::text IS NULL OR strpos(t.metadata::text, $9) > 0 \
             OR strpos(t.metadata::text, $10) > 0) \
         AND NOT {is_skipped} ORDER BY t.created_at DESC, t.position DESC LIMIT $6"
    );
    let [quoted, bare] = filter.metadata_needles().map_or([None, None], |it| it.map(Some));
    let page = if filter.checks_rows() { ROWS_PER_PAGE } else { filter.limit };
    let page_size = i64::try_from(page).unwrap_or(i64::MAX);
    let (mut found, mut after) = (Vec::new(), (None, 0_i64));
    loop {
        let rows = connection
            .query(
                &sql,
                &[
                    &states,
                    &kind,
                    &filter.store,
                    &since,
                    &until,
                    &page_size,
                    &after.0,
                    &after.1,
                    &quoted,
                    &bare,
                ],
            )
            .await?;
        let mut matching = Vec::new();
        for row in &rows {
            if found.len() + matching.len() < filter.limit && table::may_match(row, filter)? {
                matching.extend(Some(read(row)?).filter(|it| filter.matches_contents(&it.stored)));
            }
        }
        if filter.only_small {
            // The large results of an open saga are outside its row.
            matching.retain(|it| results::missing(&it.stored).next().is_none());
        }
        if !filter.outline {
            table::restore_results(connection, &mut matching).await?;
        }
        found.extend(matching.into_iter().map(|it| filter.listed(it.stored)));
        match rows.last() {
            Some(last) if rows.len() >= page && found.len() < filter.limit => {
                after = table::sort_key_of(last)?;
            }
            _ => return Ok(found),
        }
    }
}

pub(crate) async fn status(connection: &Connection, inner: &Inner) -> Result<JournalStatus> {
    let sql = format!(
        "SELECT state, count(*) FROM coordination_transactions t \
         WHERE {IS_WORK} AND {IS_WHOLE} GROUP BY 1"
    );
    let mut states = HashMap::new();
    for row in connection.query(&sql, &[]).await? {
        let name: &str = get(&row, 0)?;
        let state = TransactionState::parse(name)
            .ok_or_else(|| StorageError::Corrupt(format!("unknown state {name:?}")))?;
        states.insert(state, u64::try_from(get::<i64>(&row, 1)?).unwrap_or(0));
    }
    Ok(JournalStatus { states, ..status_without_counts(connection, inner).await? })
}

pub(crate) async fn status_without_counts(
    connection: &Connection,
    inner: &Inner,
) -> Result<JournalStatus> {
    let instances = instances::list(connection, inner, None).await?;
    let version = connection.query("SELECT current_setting('server_version')", &[]).await?;
    let version: &str = version.first().map_or(Ok("?"), |row| get(row, 0))?;
    Ok(JournalStatus {
        location: format!("PostgreSQL {}", inner.label()),
        engine: format!("PostgreSQL {version}"),
        schema: run_table::version(connection).await?,
        states: HashMap::new(),
        instances_alive: instances.alive,
        processes: instances.processes,
        space: None,
    })
}

pub(crate) async fn server_facts(connection: &Connection) -> Result<Vec<(String, String)>> {
    let rows = connection.query(SERVER_FACTS, &[]).await?;
    let facts = rows.iter().map(|row| Ok((get(row, 0)?, get(row, 1)?)));
    let mut facts: Vec<(String, String)> = facts.collect::<Result<_>>()?;
    if let Some(holder) = Holder::find(connection).await?.filter(Holder::is_old) {
        facts.extend([("held_by".into(), holder.problem), ("held_remedy".into(), holder.remedy)]);
    }
    Ok(facts)
}

pub(crate) async fn count_ended(
    connection: &Connection,
    cutoff: Timestamptz,
    removable: &Removable,
) -> Result<u64> {
    let sql =
        COUNT_ENDED.replace("{is_needed}", IS_NEEDED).replace("{kinds}", &removable.condition());
    first(&connection.query(&sql, &[&cutoff]).await?).map(unsigned)
}

async fn remove(
    connection: &Connection,
    cutoff: Timestamptz,
    removable: &Removable,
    portion: i64,
) -> Result<u64> {
    if let Removable::EventData(positions) = removable {
        return event_table::remove_data(connection, positions).await;
    }
    // Another process may have enabled the tables of runs.
    let tables =
        if run_table::are_enabled(connection).await? { &run_table::TABLES[..] } else { &[] };
    let delete = |table: &&str| {
        format!(
            "of_{table} AS (DELETE FROM {table} w USING old WHERE w.run_id = old.coordination_id), "
        )
    };
    let sql = REMOVE.replace("{runs}", &tables.iter().map(delete).collect::<String>());
    let sql = sql.replace("{is_needed}", IS_NEEDED).replace("{kinds}", &removable.condition());
    first(&connection.query(&sql, &[&cutoff, &portion]).await?).map(unsigned)
}

/// A query, together with its caller's reply.
pub(crate) trait Query: Send {
    /// Runs the query, retrying while the server is unreachable.
    fn run<'a>(self: Box<Self>, inner: &'a Inner, pool: &'a Pool<'a>) -> LocalBoxFuture<'a, ()>;

    /// Fails the query with `error`.
    fn fail(self: Box<Self>, error: JournalError);
}

struct WithReply<T: 'static, Q> {
    query: Q,
    reply: JournalReply<T>,
}

impl<T, Q> Query for WithReply<T, Q>
where
    Q: AsyncFn(&Connection, &Inner) -> Result<T> + Send + 'static,
{
    fn run<'a>(self: Box<Self>, inner: &'a Inner, pool: &'a Pool<'a>) -> LocalBoxFuture<'a, ()> {
        Box::pin(async move {
            let Self { query, reply } = *self;
            reply.send(with_retries(inner, pool, query).await);
        })
    }

    fn fail(self: Box<Self>, error: JournalError) {
        self.reply.send(Err(error));
    }
}

/// Runs the queries of the `Streams` port until the writer, which sends them, exits.
pub(crate) async fn run_streams(inner: &Inner, mut queries: UnboundedReceiver<Box<dyn Query>>) {
    let pool = Pool::for_keys(inner);
    loop {
        tokio::select! {
            biased;
            query = queries.recv() => match query {
                Some(query) => query.run(inner, &pool).await,
                None => return,
            },
            () = tokio::time::sleep(pool.next_trim()) => pool.trim(),
        }
    }
}

pub(crate) fn boxed<T: 'static>(
    reply: JournalReply<T>,
    query: impl AsyncFn(&Connection, &Inner) -> Result<T> + Send + 'static,
) -> Box<dyn Query> {
    Box::new(WithReply { query, reply })
}

impl PostgresJournal {
    pub(crate) fn query<T: 'static>(
        &self,
        reply: JournalReply<T>,
        query: impl AsyncFn(&Connection, &Inner) -> Result<T> + Send + 'static,
    ) {
        self.inner.queue.submit(Request::Query(boxed(reply, query)));
    }

    pub(crate) fn query_streams<T: 'static>(
        &self,
        reply: JournalReply<T>,
        query: impl AsyncFn(&Connection, &Inner) -> Result<T> + Send + 'static,
    ) {
        self.inner.queue.submit(Request::Streams(boxed(reply, query)));
    }
}
