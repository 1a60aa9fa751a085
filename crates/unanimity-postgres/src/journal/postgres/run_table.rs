//! The SQL for the tables of workflow runs.
//!
//! Invariant: a run's records and its row of the index are written by the same statement as its row
//! of `coordination_transactions`, so they are written exactly if that row's version matches.
//! The `tails` of queues are the exception.
//!
//! Reads the records that this process's runs are waiting for, many runs in one statement.
//! The writer does this, because it also refreshes the rows that messages have changed. Its next
//! write would otherwise conflict.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, LazyLock};

use tokio_postgres::types::ToSql;

use super::error::{Connection, Result, StorageError};
use super::table::{
    self, COLUMN_COUNT, COLUMNS, Extent, STATE_COLUMNS, SUMMARY_COLUMNS, StoredRow, first, get,
};
use super::values::Timestamptz;
use super::writing::statement::{self, Composition, Parameter};
use super::writing::tails;
use super::writing::validation::{CachedCoordination, RowChange, View};
use crate::db::postgres::migration::JOURNAL;
use crate::journal::run_list::{self, Argument};
use crate::journal::runs::{self, RunFilter, RunQuery};
use crate::journal::{StoredCoordination, Texts, row};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::record::Record;
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::model::workflow::census::{CensusQuery, RunCount};
use crate::model::workflow::dispatcher::workflow_of;
use crate::model::workflow::run::{RunLog, RunState};
use crate::model::workflow::sleep::WOKEN_MAX;

pub(crate) const TABLES: [&str; 3] = ["workflow_records", "workflow_runs", "workflow_labels"];
/// The number of records read per query in a text search.
const RECORDS_PER_PAGE: i64 = 500;

/// The rows that a batch adds to the tables, one array per column.
#[derive(Default)]
#[expect(clippy::type_complexity, reason = "each table is a tuple of its columns")]
pub(crate) struct RunColumns<'a> {
    records: (Vec<&'a str>, Vec<&'static str>, Vec<i64>, Vec<Timestamptz>, Vec<&'a str>),
    runs: (Vec<&'a str>, Vec<&'a str>, Vec<&'static str>, Vec<Timestamptz>, Vec<Option<String>>),
    labels: (Vec<&'a str>, Vec<&'a str>, Vec<&'a str>, Vec<Timestamptz>),
    trims: (Vec<&'a str>, Vec<&'static str>, Vec<i64>, Vec<i64>),
}

impl<'a> RunColumns<'a> {
    pub(crate) fn push(&mut self, change: &'a RowChange) {
        let (stored, request) = (&change.stored, &*change.stored.request);
        let (id, created_at) = (request.id.as_str(), Timestamptz(stored.created_at));
        if let Some(before) = change.before.as_ref().filter(|it| it.kept() != stored.kept()) {
            let firsts = runs::first_keys(stored.kept());
            for ((kind, low), (_, high)) in runs::first_keys(before.kept()).into_iter().zip(firsts)
            {
                self.trims.0.push(id);
                self.trims.1.push(kind);
                self.trims.2.push(low);
                self.trims.3.push(high);
            }
        }
        for record in &change.run_records {
            // A statement cannot delete the rows that it inserts.
            let is_kept = runs::is_kept(stored.kept(), (record.kind, record.version));
            // The server numbers the messages of a tail.
            if !is_kept || (change.is_tail && record.is_message()) {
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
    }

    #[expect(clippy::many_single_char_names, reason = "they are the columns, in order")]
    pub(crate) fn add_to<'b>(&'b self, parts: &mut Composition<'b>) {
        let (a, b, c, d, e) = &self.records;
        parts.add(!a.is_empty(), &statement::RUN_RECORDS, &[a, b, c, d, e]);
        let (a, b, c, d, e) = &self.runs;
        parts.add(!a.is_empty(), &statement::RUNS, &[a, b, c, d, e]);
        let (a, b, c, d) = &self.labels;
        parts.add(!a.is_empty(), &statement::LABELS, &[a, b, c, d]);
        let (a, b, c, d) = &self.trims;
        parts.add(!a.is_empty(), &statement::TRIMMED, &[a, b, c, d]);
    }
}

/// The schema version of the journal.
pub(crate) async fn version(connection: &Connection) -> Result<u32> {
    let sql = format!("SELECT version FROM {}", JOURNAL.version_table);
    Ok(u32::try_from(first::<i32>(&connection.query(&sql, &[]).await?)?).unwrap_or(0))
}

/// Whether the tables are in use, so that the index has every run. Version 2 said so by itself.
pub(crate) async fn are_enabled(connection: &Connection) -> Result<bool> {
    let sql = "SELECT version = 2 OR EXISTS (SELECT FROM journal_meta WHERE key = 'runs') \
               FROM unanimity_journal_schema";
    first(&connection.query(sql, &[]).await?)
}

/// Marks the tables as in use after a restore or a move, if those have filled them.
pub(crate) const ENABLE_IF_USED: &str = "INSERT INTO journal_meta SELECT 'runs', 'indexed' \
     WHERE EXISTS (SELECT FROM workflow_records) ON CONFLICT DO NOTHING";

/// The suspended runs of these workflows that are due, each with its workflow. With `among`, only
/// those with these ids.
pub(crate) async fn due(
    connection: &Connection,
    stores: &[&str],
    now: Timestamp,
    among: Option<&[String]>,
) -> Result<Vec<(String, String)>> {
    const ALL: &str = "SELECT due.run_id, known.workflow \
         FROM unnest($1::text[]) AS known(workflow), \
         LATERAL (SELECT r.run_id FROM workflow_runs r WHERE r.workflow = known.workflow \
             AND r.wake_at <= $2 ORDER BY r.wake_at LIMIT $3) AS due";
    const AMONG: &str = "SELECT r.run_id, r.workflow \
         FROM (SELECT * FROM workflow_runs WHERE run_id = ANY($3::text[]) OFFSET 0) AS r \
         WHERE r.workflow = ANY($1::text[]) AND r.wake_at <= $2";
    let (now, count) = (Timestamptz(now), i64::try_from(WOKEN_MAX).unwrap_or(i64::MAX));
    let rows = match among {
        Some(ids) => connection.query_prepared(AMONG, &[&stores, &now, &ids]).await?,
        None => connection.query_prepared(ALL, &[&stores, &now, &count]).await?,
    };
    rows.iter().map(|row| Ok((get(row, 0)?, get(row, 1)?))).collect()
}

/// Reads a run's records.
pub(crate) async fn read(
    connection: &Connection,
    id: &CoordinationId,
    query: RunQuery,
) -> Result<Option<RunLog>> {
    let extent = if query.needs_request() { Extent::Whole } else { Extent::Outcome };
    let Some(StoredRow { stored, .. }) =
        table::select(connection, &[id.as_str()], extent).await?.pop()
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
        Err(missing) => match table::select(connection, &[id.as_str()], Extent::State).await?.pop()
        {
            None => Ok(None),
            Some(now) if now.stored.kept() != stored.kept() => {
                Box::pin(read(connection, id, query)).await
            }
            Some(_) => Err(StorageError::Corrupt(missing)),
        },
    }
}

/// Reads all records of several runs with two statements, in the order of `ids`.
pub(crate) async fn read_many(
    connection: &Connection,
    ids: &[CoordinationId],
) -> Result<Vec<Option<RunLog>>> {
    const BODIES: &str = "SELECT ARRAY(SELECT r.body FROM workflow_records r \
             WHERE r.run_id = wanted.id ORDER BY r.number) \
         FROM unnest($1::text[]) WITH ORDINALITY AS wanted(id, rank) ORDER BY wanted.rank";
    let names: Vec<&str> = ids.iter().map(CoordinationId::as_str).collect();
    let rows = table::find(connection, &names).await?;
    let by_id: HashMap<&str, &StoredCoordination> =
        rows.iter().map(|it| (it.stored.request.id.as_str(), &it.stored)).collect();
    let mut logs = Vec::new();
    for (id, found) in ids.iter().zip(connection.query(BODIES, &[&names]).await?) {
        let Some(stored) = by_id.get(id.as_str()).copied() else {
            logs.push(None);
            continue;
        };
        let bodies: Vec<&str> = get(&found, 0)?;
        let records = bodies.into_iter().map(|body| row::json("workflow_records.body", body));
        let records: Vec<Record> =
            records.collect::<Result<_, _>>().map_err(StorageError::Corrupt)?;
        logs.push(match runs::log_of(stored, RunQuery::ALL, records) {
            Ok(log) => Some(log),
            // The run may have changed between the statements.
            Err(_) => read(connection, id, RunQuery::ALL).await?,
        });
    }
    Ok(logs)
}

/// Loads those of these runs that are not this process's, without their arguments. Their requests
/// suffice to append a message, and for nothing else.
pub(crate) async fn recipients(
    connection: &Connection,
    ids: &[&str],
    own: &InstanceId,
) -> Result<Vec<StoredRow>> {
    let as_run = |mut row: StoredRow| {
        let stored = &mut row.stored;
        let call = (workflow_of(stored.request.stores.first()?)?, Value::Null);
        let id = stored.request.id.clone();
        stored.request =
            CoordinationRequest::of_run(id, call, Vec::new(), stored.created_at)?.into();
        Some(row)
    };
    let rows = table::select(connection, ids, Extent::State).await?.into_iter();
    let foreign = rows.filter(|it| it.stored.run.is_some() && it.stored.owner != *own);
    Ok(foreign.filter_map(as_run).collect())
}

/// Lists runs, newest first.
pub(crate) async fn list(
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
    let columns = match (filter.is_summary, filter.keeps_small_arguments) {
        (false, _) => COLUMNS,
        (true, false) => SUMMARY_COLUMNS.as_str(),
        (true, true) => table::ARGUMENT_COLUMNS.as_str(),
    };
    let sql = format!(
        "SELECT {columns} FROM (SELECT * FROM ({selects}) AS candidates {order}) AS page \
         JOIN coordination_transactions t ON t.coordination_id = page.id"
    );
    let rows = connection.query(&sql, &parameters).await?;
    let omits_arguments = filter.is_summary && !filter.keeps_small_arguments;
    let read = if omits_arguments { StoredRow::read_summary } else { StoredRow::read };
    let found = rows.iter().map(|row| Ok(read(row)?.stored));
    let mut found: Vec<_> = found.collect::<Result<_>>()?;
    tails::count(connection, found.iter_mut()).await?;
    Ok(filter.select(found))
}

/// Counts runs.
pub(crate) async fn count(connection: &Connection, query: &CensusQuery) -> Result<Vec<RunCount>> {
    // With a plain equality, the planner might scan the runs of all workflows in the order of time.
    let Some(counts) = run_list::counts(query, "ANY(ARRAY[w.workflow])") else {
        return Ok(Vec::new());
    };
    let names = run_list::WORKFLOWS;
    let sql = format!("SELECT n.*, w.workflow FROM ({names}) AS w, LATERAL ({counts}) AS n");
    let mut found = Vec::new();
    for row in &connection.query(&sql, &[]).await? {
        found.push(RunCount {
            workflow: get(row, 4)?,
            state: RunState::parse(get(row, 0)?).unwrap_or_default(),
            owner: get::<Option<String>>(row, 1)?.unwrap_or_default(),
            count: get::<i64>(row, 2)?.unsigned_abs(),
            oldest: get::<Timestamptz>(row, 3)?.0,
        });
    }
    Ok(found)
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

/// The row is NULL if it has the known version, or if no version is given.
static INBOXES: LazyLock<String> = LazyLock::new(|| {
    let records = |kind: &str| {
        format!(
            "ARRAY(SELECT r.body FROM workflow_records r WHERE r.run_id = wanted.id \
             AND r.kind = '{kind}' AND r.number >= wanted.{kind} ORDER BY r.number)"
        )
    };
    format!(
        "SELECT {}, {} || {} \
         FROM unnest($1::text[], $2::bigint[], $3::bigint[], $4::bigint[]) \
             WITH ORDINALITY AS wanted(id, known, history, message, rank) \
         LEFT JOIN LATERAL (SELECT * FROM coordination_transactions \
             WHERE wanted.known IS NOT NULL AND coordination_id = wanted.id \
             AND version <> wanted.known OFFSET 0) AS t ON true \
         ORDER BY wanted.rank",
        *STATE_COLUMNS,
        records("history"),
        records("message"),
    )
});

/// Whether the writer serves this read. Only the history of a run that has not begun is certain to
/// be short.
pub(crate) fn is_for_writer(cached: &CachedCoordination, query: RunQuery) -> bool {
    let is_queued =
        cached.stored.run.as_ref().is_some_and(|it| it.status.state == RunState::Queued);
    !query.with_history || is_queued
}

/// Reads the records of runs that are in `view`. A result is `None` if some are missing.
pub(crate) async fn read_inboxes(
    connection: &Connection,
    view: &mut View,
    reads: &[(CoordinationId, RunQuery)],
) -> Result<Vec<Option<RunLog>>> {
    let signed = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
    let wanted = reads.iter().map(|(id, query)| {
        // Messages do not change the row of a queue, and its epoch is checked when it writes.
        let known = view.get(id).filter(|_| !tails::is_queue(id)).map(|cached| cached.version);
        let history = query.with_history.then(|| signed(query.batches_from));
        (id.as_str(), known, history, signed(query.messages_from))
    });
    let (ids, versions, histories, messages): (Vec<_>, Vec<_>, Vec<_>, Vec<_>) = wanted.collect();
    let rows =
        connection.query_prepared(&INBOXES, &[&ids, &versions, &histories, &messages]).await?;
    let logs = rows.iter().zip(reads).map(|(found, (id, query))| {
        let Some(cached) = view.get_mut(id) else { return Ok(None) };
        if get::<Option<&str>>(found, 0)?.is_some() {
            let StoredRow { mut stored, version, .. } = StoredRow::read(found)?;
            if stored.created_at != cached.stored.created_at {
                // The id now belongs to another run.
                view.remove(id);
                return Ok(None);
            }
            stored.request = Arc::clone(&cached.stored.request);
            *cached = CachedCoordination::loaded(stored, version);
        }
        let bodies: Vec<&str> = get(found, COLUMN_COUNT)?;
        let records = bodies.into_iter().map(|body| row::json("workflow_records.body", body));
        let records: Vec<Record> =
            records.collect::<Result<_, _>>().map_err(StorageError::Corrupt)?;
        if let Some(Record::Message { number, .. }) = records.last().filter(|_| tails::is_queue(id))
        {
            tails::count_messages(Arc::make_mut(&mut cached.stored), number + 1);
        }
        Ok(runs::log_of(&cached.stored, *query, records).ok())
    });
    logs.collect()
}
