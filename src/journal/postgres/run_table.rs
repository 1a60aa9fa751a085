//! The SQL for the tables of workflow runs.
//!
//! Invariant: a run's records and its row of the index are written by the same statement as its row
//! of `coordination_transactions`, so they are written exactly if that row's version matches.

use std::collections::HashSet;

use tokio_postgres::types::ToSql;

use super::error::{Connection, Result, StorageError};
use super::table::{self, COLUMNS, StoredRow, first, get};
use super::validation::{RowChange, View};
use super::values::Timestamptz;
use crate::db::postgres::migration::{JOURNAL, JOURNAL_SCHEMA_WITH_RUNS};
use crate::journal::run_list::{self, Argument};
use crate::journal::runs::{self, RunFilter, RunQuery};
use crate::journal::{StoredCoordination, Texts, row};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::run::RunLog;
use crate::model::sleep::WOKEN_MAX;
use crate::model::time::Timestamp;

pub(super) const TABLES: [&str; 3] = ["workflow_records", "workflow_runs", "workflow_labels"];
/// The channel on which a message for another process's run is announced, without its scope.
pub(super) const CHANNEL: &str = "unanimity_runs";
/// The prefix of the notification that a run has published a value.
const PUBLISHED: &str = "published:";
/// The number of parameters of [`write_sql`].
pub(super) const PARAMETERS: usize = 18;
/// The number of records read per query in a text search.
const RECORDS_PER_PAGE: i64 = 500;

type Parameter<'a> = &'a (dyn ToSql + Sync);

/// The clause that writes [`RunColumns`], and the expression that sends their notifications. The
/// statement has `before` other parameters.
pub(super) fn write_sql(before: usize, channel: &str) -> (String, String) {
    let arrays = |first: usize, kinds: &[&str]| {
        let array = |(index, kind)| format!("${}::{kind}[]", before + first + index);
        kinds.iter().enumerate().map(array).collect::<Vec<_>>().join(", ")
    };
    let clause = format!(
        "WITH records AS (INSERT INTO workflow_records SELECT * FROM unnest({})), \
         runs AS (INSERT INTO workflow_runs SELECT id, workflow, state, at, due::timestamptz \
             FROM unnest({}) AS new(id, workflow, state, at, due) ON CONFLICT (run_id) \
             DO UPDATE SET state = excluded.state, wake_at = excluded.wake_at), \
         labels AS (INSERT INTO workflow_labels SELECT * FROM unnest({}) ON CONFLICT DO NOTHING), \
         trimmed AS (DELETE FROM workflow_records r USING unnest({}) AS kept(id, kind, first) \
             WHERE r.run_id = kept.id AND r.kind = kept.kind AND r.number < kept.first) ",
        arrays(1, &["text", "text", "bigint", "timestamptz", "text"]),
        arrays(6, &["text", "text", "text", "timestamptz", "text"]),
        arrays(11, &["text", "text", "text", "timestamptz"]),
        arrays(16, &["text", "text", "bigint"]),
    );
    let payloads = arrays(15, &["text"]);
    (clause, format!("(SELECT count(pg_notify('{channel}', it)) FROM unnest({payloads}) AS it)"))
}

/// The rows that a batch adds to the tables, one array per column.
#[derive(Default)]
#[expect(clippy::type_complexity, reason = "each table is a tuple of its columns")]
pub(super) struct RunColumns<'a> {
    records: (Vec<&'a str>, Vec<&'static str>, Vec<i64>, Vec<Timestamptz>, Vec<&'a str>),
    runs: (Vec<&'a str>, Vec<&'a str>, Vec<&'static str>, Vec<Timestamptz>, Vec<Option<String>>),
    labels: (Vec<&'a str>, Vec<&'a str>, Vec<&'a str>, Vec<Timestamptz>),
    notifications: Vec<String>,
    trims: (Vec<&'a str>, Vec<&'static str>, Vec<i64>),
}

impl<'a> RunColumns<'a> {
    pub(super) fn is_empty(&self) -> bool {
        self.records.0.is_empty() && self.runs.0.is_empty()
    }

    pub(super) fn push(&mut self, change: &'a RowChange) {
        let (stored, request) = (&change.stored, &*change.stored.request);
        let (id, created_at) = (request.id.as_str(), Timestamptz(stored.created_at));
        if change.before.as_ref().is_some_and(|before| before.kept() != stored.kept()) {
            for (kind, first) in runs::first_keys(stored.kept()) {
                self.trims.0.push(id);
                self.trims.1.push(kind);
                self.trims.2.push(first);
            }
        }
        for record in &change.run_records {
            // A statement cannot delete the rows that it inserts.
            if !runs::is_kept(stored.kept(), (record.kind, record.version)) {
                continue;
            }
            self.records.0.push(id);
            self.records.1.push(record.kind);
            self.records.2.push(record.version);
            self.records.3.push(Timestamptz(record.at));
            self.records.4.push(&record.body);
        }
        // A run that has only its begin record may have been written without the index.
        let before = change.before.as_ref().filter(|before| before.run.is_some());
        let indexed = |run: &StoredCoordination| (run.run_state(), run.wake_time());
        let (state, wake_at) = indexed(stored);
        if before.is_none_or(|before| indexed(before) != (state, wake_at.clone())) {
            self.runs.0.push(id);
            self.runs.1.push(request.stores[0].as_str());
            self.runs.2.push(state.as_str());
            self.runs.3.push(created_at);
            self.runs.4.push(wake_at);
        }
        for (name, value) in request.labels().filter(|_| before.is_none()) {
            self.labels.0.push(id);
            self.labels.1.push(name);
            self.labels.2.push(value);
            self.labels.3.push(created_at);
        }
        if change.publishes {
            self.notifications.push(format!("{PUBLISHED}{id}"));
        }
        if change.notifies_others {
            let messages = stored.run.as_ref().map_or(0, |run| run.messages);
            self.notifications.push(format!("{} {messages} {id}", u8::from(stored.is_asleep())));
        }
    }

    pub(super) fn parameters(&self) -> [Parameter<'_>; PARAMETERS] {
        let Self { records, runs, labels, notifications, trims } = self;
        [
            &records.0,
            &records.1,
            &records.2,
            &records.3,
            &records.4,
            &runs.0,
            &runs.1,
            &runs.2,
            &runs.3,
            &runs.4,
            &labels.0,
            &labels.1,
            &labels.2,
            &labels.3,
            notifications,
            &trims.0,
            &trims.1,
            &trims.2,
        ]
    }
}

/// Parses a notification into the run, the number of its messages, and whether it is suspended.
pub(super) fn parse_notification(payload: &str) -> Option<(CoordinationId, u64, bool)> {
    let (is_asleep, rest) = payload.split_once(' ')?;
    let (messages, id) = rest.split_once(' ')?;
    Some((CoordinationId::new(id).ok()?, messages.parse().ok()?, is_asleep == "1"))
}

/// The run, if a notification says that it has published a value.
pub(super) fn parse_publisher(payload: &str) -> Option<CoordinationId> {
    CoordinationId::new(payload.strip_prefix(PUBLISHED)?).ok()
}

/// The schema version of the journal.
pub(super) async fn version(connection: &Connection) -> Result<u32> {
    let sql = format!("SELECT version FROM {}", JOURNAL.version_table);
    Ok(u32::try_from(first::<i32>(&connection.query(&sql, &[]).await?)?).unwrap_or(0))
}

/// Whether the tables are in use, so that the index has every run.
pub(super) async fn are_enabled(connection: &Connection) -> Result<bool> {
    Ok(version(connection).await? == JOURNAL_SCHEMA_WITH_RUNS)
}

/// Sets the schema version that goes with the contents, after a restore or a move.
pub(super) fn version_sql() -> String {
    format!(
        "UPDATE {} SET version = {JOURNAL_SCHEMA_WITH_RUNS} \
         WHERE EXISTS (SELECT FROM workflow_records)",
        JOURNAL.version_table
    )
}

/// Indexes the runs of earlier releases, and sets the version that those releases cannot open.
pub(super) fn enable_sql() -> String {
    let (table, version) = (JOURNAL.version_table, JOURNAL_SCHEMA_WITH_RUNS);
    format!(
        "WITH enabled AS (UPDATE {table} SET version = {version} WHERE version < {version} \
             RETURNING 1) \
         INSERT INTO workflow_runs SELECT coordination_id, participating_stores[1], \
             CASE WHEN state = 'committed' THEN 'completed' \
                 WHEN completed_at IS NOT NULL THEN 'failed' \
                 WHEN decision = 'ABORT' THEN 'undoing' \
                 WHEN owner LIKE 'asleep, %' THEN 'asleep' ELSE 'running' END, \
             created_at, \
             CASE WHEN completed_at IS NULL \
                 THEN substring(owner FROM '^asleep, .* until ([0-9]{{4}}-[^ ]+)$')::timestamptz \
             END \
         FROM coordination_transactions WHERE EXISTS (SELECT FROM enabled) \
             AND coordination_type = 'saga_orchestration' \
             AND strpos(metadata::text, '\"unanimity.workflow\"') > 0 \
         ON CONFLICT (run_id) DO UPDATE SET state = excluded.state, wake_at = excluded.wake_at, \
             workflow = excluded.workflow, created_at = excluded.created_at"
    )
}

/// The suspended runs of these workflows that are due.
pub(super) async fn due(
    connection: &Connection,
    stores: &[StoreName],
    now: Timestamp,
) -> Result<Vec<String>> {
    let sql = "SELECT due.run_id FROM unnest($1::text[]) AS known(workflow), \
               LATERAL (SELECT r.run_id FROM workflow_runs r WHERE r.workflow = known.workflow \
                   AND r.wake_at <= $2 ORDER BY r.wake_at LIMIT $3) AS due";
    let stores: Vec<&str> = stores.iter().map(StoreName::as_str).collect();
    let count = i64::try_from(WOKEN_MAX).unwrap_or(i64::MAX);
    let rows = connection.query_prepared(sql, &[&stores, &Timestamptz(now), &count]).await?;
    rows.iter().map(|row| get(row, 0)).collect()
}

/// Reads a run's records.
pub(super) async fn read(
    connection: &Connection,
    id: &CoordinationId,
    query: RunQuery,
) -> Result<Option<RunLog>> {
    let Some(StoredRow { stored, .. }) = table::find(connection, &[id.as_str()]).await?.pop()
    else {
        return Ok(None);
    };
    let mut records = Vec::new();
    if stored.run.as_ref().is_some_and(|run| {
        (query.with_history && run.batches > query.batches_from)
            || run.messages > query.messages_from
    }) {
        let sql = "SELECT r.body FROM (VALUES ('history', $2::bigint), ('message', $3::bigint)) \
                   AS wanted(kind, first) JOIN workflow_records r ON r.run_id = $1 \
                   AND r.kind = wanted.kind AND r.number >= wanted.first ORDER BY r.number";
        let batches_from = if query.with_history { query.batches_from } else { u64::MAX };
        let batches_from = i64::try_from(batches_from).unwrap_or(i64::MAX);
        let messages_from = i64::try_from(query.messages_from).unwrap_or(i64::MAX);
        for found in
            connection.query_prepared(sql, &[&id.as_str(), &batches_from, &messages_from]).await?
        {
            records.push(
                row::json("workflow_records.body", get(&found, 0)?)
                    .map_err(StorageError::Corrupt)?,
            );
        }
    }
    match runs::log_of(&stored, query, records) {
        Ok(log) => Ok(Some(log)),
        // The run may have been removed, or have dropped records, in the meantime.
        Err(missing) => match table::find(connection, &[id.as_str()]).await?.pop() {
            None => Ok(None),
            Some(now) if now.stored.kept() != stored.kept() => {
                Box::pin(read(connection, id, query)).await
            }
            Some(_) => Err(StorageError::Corrupt(missing)),
        },
    }
}

/// Reads the messages of many runs with one statement. A result is `None` unless `view` has the
/// run's current row.
pub(super) async fn read_inboxes(
    connection: &Connection,
    view: &View,
    reads: &[(CoordinationId, RunQuery)],
) -> Result<Vec<Option<RunLog>>> {
    let sql = "SELECT CASE WHEN t.version = wanted.known THEN ARRAY(SELECT r.body \
                   FROM workflow_records r WHERE r.run_id = wanted.id AND r.kind = 'message' \
                   AND r.number >= wanted.first ORDER BY r.number) END \
               FROM unnest($1::text[], $2::bigint[], $3::bigint[]) \
                   WITH ORDINALITY AS wanted(id, known, first, rank) \
               LEFT JOIN coordination_transactions t ON t.coordination_id = wanted.id \
               ORDER BY wanted.rank";
    let wanted = reads.iter().map(|(id, query)| {
        let first = i64::try_from(query.messages_from).unwrap_or(i64::MAX);
        (id.as_str(), view.get(id).map(|cached| cached.version), first)
    });
    let (ids, versions, firsts): (Vec<_>, Vec<_>, Vec<_>) = wanted.collect();
    let rows = connection.query_prepared(sql, &[&ids, &versions, &firsts]).await?;
    let logs = rows.iter().zip(reads).map(|(found, (id, query))| {
        let bodies: Option<Vec<&str>> = get(found, 0)?;
        let Some((bodies, cached)) = bodies.zip(view.get(id)) else { return Ok(None) };
        let records = bodies.into_iter().map(|body| row::json("workflow_records.body", body));
        let records: Vec<_> = records.collect::<Result<_, _>>().map_err(StorageError::Corrupt)?;
        runs::log_of(&cached.stored, *query, records).map(Some).map_err(StorageError::Corrupt)
    });
    logs.collect()
}

/// Lists runs, newest first.
pub(super) async fn list(
    connection: &Connection,
    filter: &RunFilter,
) -> Result<Vec<StoredCoordination>> {
    if let Some(texts) = &filter.texts {
        let ids = containing(connection, texts).await?;
        let found =
            table::find(connection, &ids.iter().map(String::as_str).collect::<Vec<_>>()).await?;
        return Ok(filter.select(found.into_iter().map(|it| it.stored).collect()));
    }
    let limit = i64::try_from(filter.limit).unwrap_or(i64::MAX);
    let (selects, arguments) = run_list::selects(filter, '$');
    let boxed = |argument| match argument {
        Argument::Text(text) => Box::new(text) as Box<dyn ToSql + Sync>,
        Argument::Time(at) => Box::new(Timestamptz(at)),
    };
    let values: Vec<_> = arguments.into_iter().map(boxed).collect();
    let parameters: Vec<Parameter<'_>> = values.iter().map(|it| &**it).collect();
    let order = format!("ORDER BY at DESC, id DESC LIMIT {limit}");
    let selects: Vec<_> = selects.iter().map(|select| format!("({select} {order})")).collect();
    let selects = selects.join(" UNION ALL ");
    let sql = format!(
        "SELECT {COLUMNS} FROM (SELECT * FROM ({selects}) AS candidates {order}) AS page \
         JOIN coordination_transactions t ON t.coordination_id = page.id"
    );
    let rows = connection.query(&sql, &parameters).await?;
    let found = rows.iter().map(|row| Ok(StoredRow::read(row)?.stored));
    Ok(filter.select(found.collect::<Result<_>>()?))
}

/// The runs that have a record with one of the strings.
async fn containing(connection: &Connection, texts: &Texts) -> Result<HashSet<String>> {
    let sql = "SELECT run_id, kind, number, body FROM workflow_records \
               WHERE (run_id, kind, number) > ($1, $2, $3) ORDER BY 1, 2, 3 LIMIT $4";
    let (mut ids, mut after) = (HashSet::new(), (String::new(), String::new(), 0_i64));
    loop {
        let rows =
            connection.query(sql, &[&after.0, &after.1, &after.2, &RECORDS_PER_PAGE]).await?;
        for row in &rows {
            if texts.match_json(get(row, 3)?) {
                ids.insert(get(row, 0)?);
            }
        }
        let Some(last) = rows.last() else { return Ok(ids) };
        after = (get(last, 0)?, get(last, 1)?, get(last, 2)?);
    }
}
