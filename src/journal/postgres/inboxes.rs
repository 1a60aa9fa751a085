//! Reads the records that this process's runs are waiting for, many runs in one statement.
//!
//! The writer does this, because it also refreshes the rows that messages have changed. Its next
//! write would otherwise conflict.

use std::sync::{Arc, LazyLock};

use super::error::{Connection, Result, StorageError};
use super::table::{COLUMN_COUNT, COLUMNS, StoredRow, get};
use super::tails;
use super::validation::{CachedCoordination, View};
use crate::journal::row;
use crate::journal::runs::{self, RunQuery};
use crate::model::ids::CoordinationId;
use crate::model::record::Record;
use crate::model::run::{RunLog, RunState};

/// The row is NULL if it has the known version, or if no version is given.
static SQL: LazyLock<String> = LazyLock::new(|| {
    let records = |kind: &str| {
        format!(
            "ARRAY(SELECT r.body FROM workflow_records r WHERE r.run_id = wanted.id \
             AND r.kind = '{kind}' AND r.number >= wanted.{kind} ORDER BY r.number)"
        )
    };
    format!(
        "SELECT {COLUMNS}, {} || {} \
         FROM unnest($1::text[], $2::bigint[], $3::bigint[], $4::bigint[]) \
             WITH ORDINALITY AS wanted(id, known, history, message, rank) \
         LEFT JOIN LATERAL (SELECT * FROM coordination_transactions \
             WHERE wanted.known IS NOT NULL AND coordination_id = wanted.id \
             AND version <> wanted.known OFFSET 0) AS t ON true \
         ORDER BY wanted.rank",
        records("history"),
        records("message"),
    )
});

/// Whether the writer serves this read. Only the history of a run that has not begun is certain to
/// be short.
pub(super) fn is_for_writer(cached: &CachedCoordination, query: RunQuery) -> bool {
    let is_queued =
        cached.stored.run.as_ref().is_some_and(|it| it.status.state == RunState::Queued);
    !query.with_history || is_queued
}

/// Reads the records of runs that are in `view`. A result is `None` if some are missing.
pub(super) async fn read(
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
    let rows = connection.query_prepared(&SQL, &[&ids, &versions, &histories, &messages]).await?;
    let logs = rows.iter().zip(reads).map(|(found, (id, query))| {
        let Some(cached) = view.get_mut(id) else { return Ok(None) };
        if get::<Option<&str>>(found, 0)?.is_some() {
            let StoredRow { stored, version, .. } = StoredRow::read(found)?;
            *cached = CachedCoordination { stored: Arc::new(stored), version };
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
