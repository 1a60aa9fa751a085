//! Decodes coordinations and their records from the rows of `coordination_transactions`.
//!
//! Invariant: rows are read back exactly as `batch` wrote them.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::{Arc, LazyLock};

use tokio_postgres::Row;

use super::error::{Connection, Result, StorageError};
use super::values::{Timestamptz, stores_in};
use super::writing::tails;
use crate::journal::queue::Pending;
use crate::journal::row::{CoordinationRow, invalid, json};
use crate::journal::texts::SEARCHED_COLUMNS;
use crate::journal::{HistoryFilter, OpenCoordination, StoredCoordination, results};
use crate::model::ids::{CoordinationId, InstanceId, StoreName};
use crate::model::record::Record;
use crate::model::request::after_commit::AFTER_COMMIT_KEY;
use crate::model::time::Timestamp;
use crate::model::value::summaries;
use crate::protocol::lock_block::tombstones_against;

/// The columns of table `t` that [`StoredRow::read`] needs. The last one is NULL if the table has
/// no `bytes` column, because the name then resolves to the outer query's column.
pub(crate) const COLUMNS: &str = "t.coordination_id, t.coordination_type, \
    t.participating_stores, t.operations::text, t.state, t.timeout_us, t.consistency_level, \
    t.metadata::text, t.created_at, t.updated_at, t.completed_at, t.owner, t.epoch, t.decision, \
    t.reason_code, t.reason_message, t.outcome::text, t.stores_summary::text, \
    t.steps_summary::text, t.lock_tokens, t.version, t.begun_by, t.begun_epoch, t.position, \
    (SELECT (SELECT bytes FROM (SELECT t.*) AS own) FROM (SELECT NULL::bytea AS bytes) AS absent)";

/// Like [`COLUMNS`], without the operations, the metadata and their binary data. The metadata only
/// says whether a transaction may have follow-ups.
pub(crate) static STATE_COLUMNS: LazyLock<String> = LazyLock::new(|| {
    let without_bytes = COLUMNS.split_once("(SELECT").map_or(COLUMNS, |(first, _)| first);
    let metadata = format!(
        r#"CASE WHEN t.coordination_type = 'two_phase_commit'
        AND strpos(t.metadata::text, '"{AFTER_COMMIT_KEY}"') > 0
        THEN '{{"{AFTER_COMMIT_KEY}":{{}}}}' ELSE '{{}}' END"#
    );
    without_bytes.replace("t.operations", "'[]'").replace("t.metadata", &metadata) + "NULL::bytea"
});

/// The column `steps_summary` of a completed run without its large result, or else NULL. It cuts
/// the text, because the JSON operators reject `\u0000`.
const WITHOUT_RUN_RESULT: &str = r#"CASE WHEN t.state = 'committed'
    AND (pg_column_size(t.steps_summary) > 1024 OR octet_length(t.steps_summary::text) > 8192)
    THEN substring(left(t.steps_summary::text, 1024)
        FROM '^([{]"steps":.[{]"operation_id":"[^"]*","state":"completed","attempts":1),"result":')
    || substring(right(t.steps_summary::text, 8192)
        FROM '^.*(,"started_at":[0-9]+,"completed_at":[0-9]+[}]],"run":[{]"batches":.*)$') END"#;

/// The condition that the values in these columns and the row's binary data are too large for a
/// list. The size after compression is tested first, because it needs no decompression.
pub(crate) fn has_large_values(columns: &[&str]) -> String {
    const BYTES_MAX: usize = 8192;
    let bytes = &COLUMNS[COLUMNS.find("(SELECT").unwrap_or_default()..];
    let tests = columns.iter().map(|it| {
        format!("pg_column_size(t.{it}) > {BYTES_MAX} OR octet_length(t.{it}::text) > {BYTES_MAX}")
    });
    let tests = tests.collect::<Vec<_>>().join(" OR ");
    format!("(({tests} OR octet_length({bytes}) > {BYTES_MAX}) IS TRUE)")
}

/// Like [`COLUMNS`], without large values of operations and large results. A row with an unexpected
/// layout is read whole.
pub(crate) static SUMMARY_COLUMNS: LazyLock<String> = LazyLock::new(|| {
    // The first size is that after compression.
    let is_large =
        "(pg_column_size(t.operations) > 1024 OR octet_length(t.operations::text) > 8192)";
    // `read_summary` drops an operation's references to binary data, unless its map is escaped.
    summary_columns(is_large, r#"strpos(t.operations::text, '"$map"') > 0"#)
});

/// Like [`SUMMARY_COLUMNS`], but [`StoredRow::read`] can decode the operations that are small.
pub(crate) static ARGUMENT_COLUMNS: LazyLock<String> =
    LazyLock::new(|| summary_columns(&has_large_values(&["operations"]), "true"));

/// Replaces the operations by their outlines if they meet the condition `is_large`. Other
/// operations come with their binary data if they meet `uses_bytes`.
fn summary_columns(is_large: &str, uses_bytes: &str) -> String {
    let outlines = "(SELECT json_agg(json_strip_nulls(json_build_object('store', o.store_name, \
            'type', nullif(o.operation_type, ''), 'operation_id', \
            nullif(o.operation_id, o.coordination_id || ':' || o.sequence_number))) \
            ORDER BY o.sequence_number)::text \
        FROM coordination_operations o WHERE o.coordination_id = t.coordination_id)";
    // The result of a run of an earlier release may be the error that a list shows.
    let of_saga = r#"CASE WHEN
        left(t.steps_summary::text, 1) = '[' AND octet_length(t.steps_summary::text) > 8192
        AND strpos(t.steps_summary::text, chr(92) || 'u0000') = 0
        AND strpos(t.metadata::text, '"unanimity.workflow"') = 0
        THEN (SELECT json_agg((SELECT json_object_agg(f.key, f.value) FROM json_each(s.step) f
                WHERE f.key <> 'result') ORDER BY s.rank)::text
            FROM json_array_elements(t.steps_summary) WITH ORDINALITY AS s(step, rank)) END"#;
    let (first, bytes) = COLUMNS.split_at(COLUMNS.find("(SELECT").unwrap_or_default());
    let operations = format!("CASE WHEN {is_large} THEN {outlines} END");
    let steps = format!("coalesce({WITHOUT_RUN_RESULT}, {of_saga}, t.steps_summary::text)");
    let first = first
        .replace("t.operations::text", &format!("coalesce({operations}, t.operations::text)"))
        .replace("t.steps_summary::text", &steps);
    let needs_bytes = format!(
        r#"strpos(t.metadata::text, '"$at"') > 0
        OR CASE WHEN NOT {is_large} THEN {uses_bytes} END"#
    );
    format!("{first} CASE WHEN {needs_bytes} THEN {bytes} END")
}

/// Which part of a row to read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Extent {
    Whole,
    /// See [`STATE_COLUMNS`]. The results of an open saga may be placeholders.
    State,
    /// Like `State`, without the large result of a run.
    Outcome,
}

pub(crate) const COLUMN_COUNT: usize = 25;

/// A decoded row.
pub(crate) struct StoredRow {
    pub(crate) stored: StoredCoordination,
    /// The number of records of the coordination.
    pub(crate) version: i64,
    begun_by: InstanceId,
    begun_epoch: u32,
    /// The identities of the stores, from the begin record.
    pub(crate) identities: Vec<Option<Timestamp>>,
    pub(crate) position: i64,
}

impl StoredRow {
    /// Decodes a row selected with [`COLUMNS`]. It may need [`restore_results`].
    pub(crate) fn read(row: &Row) -> Result<Self> {
        Self::with_operations(row, get(row, 3)?)
    }

    /// Decodes a row selected with [`SUMMARY_COLUMNS`].
    pub(crate) fn read_summary(row: &Row) -> Result<Self> {
        Self::with_operations(row, &summaries::of_operations(get(row, 3)?))
    }

    fn with_operations(row: &Row, operations: &str) -> Result<Self> {
        let id: &str = get(row, 0)?;
        Self::columns(row, id, operations)
            .map_err(|error| error.in_row("coordination_transactions", id))
    }

    fn columns(row: &Row, id: &str, operations: &str) -> Result<Self> {
        let corrupt = |column, error: &dyn Display| StorageError::Corrupt(invalid(column, error));
        let stores: Vec<&str> = get(row, 2)?;
        let stores = stores.into_iter().map(StoreName::new).collect::<Result<_, _>>();
        let completed_at = get::<Option<Timestamptz>>(row, 10)?.map(|at| at.0);
        let tokens: Vec<i64> = get(row, 19)?;
        let identities = stores_in(&tokens);
        let tokens = tokens.into_iter().filter_map(|token| u64::try_from(token).ok());
        let columns = CoordinationRow {
            id,
            kind: get(row, 1)?,
            stores: stores.map_err(|error| corrupt("participating_stores", &error))?,
            operations,
            state: get(row, 4)?,
            timeout_us: get(row, 5)?,
            consistency: get(row, 6)?,
            metadata: get(row, 7)?,
            bytes: get(row, 24)?,
            created_at: get::<Timestamptz>(row, 8)?.0,
            updated_at: get::<Timestamptz>(row, 9)?.0,
            completed_at,
            owner: get(row, 11)?,
            epoch: epoch(row, 12)?,
            decision: get(row, 13)?,
            reason_code: get(row, 14)?,
            reason_message: get(row, 15)?,
            outcome: get(row, 16)?,
            stores_summary: get(row, 17)?,
            steps_summary: get(row, 18)?,
            locks: if completed_at.is_none() { tokens.collect() } else { Vec::new() },
        };
        Ok(Self {
            stored: columns.decode().map_err(StorageError::Corrupt)?,
            version: get(row, 20)?,
            begun_by: InstanceId::new(get(row, 21)?)
                .map_err(|error| corrupt("begun_by", &error))?,
            begun_epoch: epoch(row, 22)?,
            identities,
            position: get(row, 23)?,
        })
    }

    /// Rebuilds the begin record from the row, and prepends it to the later records.
    pub(crate) fn open(self, records: Vec<(Timestamp, Record)>) -> OpenCoordination {
        let stored = self.stored;
        let begin = Record::Begin {
            request: Arc::clone(&stored.request),
            owner: self.begun_by,
            epoch: self.begun_epoch,
            locks: stored.locks,
            stores: self.identities,
        };
        OpenCoordination {
            id: stored.request.id.clone(),
            owner: stored.owner,
            epoch: stored.epoch,
            records: std::iter::once((stored.created_at, begin)).chain(records).collect(),
        }
    }
}

/// Whether a row selected with [`COLUMNS`] may contain the filter's search strings.
pub(crate) fn may_match(row: &Row, filter: &HistoryFilter) -> Result<bool> {
    let Some(texts) = &filter.texts else { return Ok(true) };
    let bytes: Option<&[u8]> = get(row, 24)?;
    for index in SEARCHED_COLUMNS {
        if get::<Option<&str>>(row, index)?.is_some_and(|it| texts.match_with_bytes(it, bytes)) {
            return Ok(true);
        }
    }
    Ok(results::may_be_missing(get(row, 18)?))
}

/// Reads the results that the rows of open sagas omit. Drops the sagas that no longer exist.
pub(crate) async fn restore_results(
    connection: &Connection,
    rows: &mut Vec<StoredRow>,
) -> Result<()> {
    // A saga may have finished in the meantime, which moves its results to its row.
    static SQL: LazyLock<String> = LazyLock::new(|| {
        format!(
            "SELECT {}, ARRAY(SELECT r.body FROM coordination_records r \
             WHERE r.coordination_id = id AND r.kind = 'step_done' ORDER BY r.version) \
         FROM unnest($1::text[]) AS id JOIN coordination_transactions t ON t.coordination_id = id",
            *STATE_COLUMNS
        )
    });
    let is_incomplete = |row: &StoredRow| results::missing(&row.stored).next().is_some();
    let incomplete = rows.iter().filter(|row| is_incomplete(row));
    let ids: Vec<&str> = incomplete.map(|row| row.stored.request.id.as_str()).collect();
    if ids.is_empty() {
        return Ok(());
    }
    let mut current = HashMap::new();
    for row in connection.query_by_key(&SQL, &[&ids]).await? {
        let (mut stored, bodies): (_, Vec<&str>) =
            (StoredRow::read(&row)?.stored, get(&row, COLUMN_COUNT)?);
        let records = bodies.into_iter().map(|body| json("coordination_records.body", body));
        let records = records.collect::<Result<_, _>>().map_err(StorageError::Corrupt)?;
        results::restore(&mut stored, records).map_err(StorageError::Corrupt)?;
        current.insert((stored.request.id.clone(), stored.created_at), stored.steps);
    }
    rows.retain_mut(|StoredRow { stored, .. }| {
        let missing: Vec<_> = results::missing(stored).collect();
        let steps = current.get(&(stored.request.id.clone(), stored.created_at));
        missing.into_iter().all(|(step, _)| {
            let found = steps.and_then(|steps| steps.get(step));
            found.map(|it| stored.steps[step].result.clone_from(&it.result)).is_some()
        })
    });
    Ok(())
}

/// The row's sort key in chronological order.
pub(crate) fn sort_key_of(row: &Row) -> Result<(Option<Timestamptz>, i64)> {
    Ok((Some(get(row, 8)?), get(row, 23)?))
}

/// Loads the rows with these ids.
pub(crate) async fn find(connection: &Connection, ids: &[&str]) -> Result<Vec<StoredRow>> {
    select(connection, ids, Extent::Whole).await
}

/// Loads this much of the rows with these ids.
pub(crate) async fn select(
    connection: &Connection,
    ids: &[&str],
    extent: Extent,
) -> Result<Vec<StoredRow>> {
    static SQL: LazyLock<[String; 3]> = LazyLock::new(|| {
        let steps = format!("coalesce({WITHOUT_RUN_RESULT}, t.steps_summary::text)");
        let outcome = STATE_COLUMNS.replace("t.steps_summary::text", &steps);
        [COLUMNS, STATE_COLUMNS.as_str(), outcome.as_str()].map(|columns| {
            format!(
                "SELECT {columns} FROM unnest($1::text[]) AS id \
                 JOIN coordination_transactions t ON t.coordination_id = id"
            )
        })
    });
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let rows = connection.query_by_key(&SQL[extent as usize], &[&ids]).await?;
    let mut found: Vec<_> = rows.iter().map(StoredRow::read).collect::<Result<_>>()?;
    if extent == Extent::Whole {
        restore_results(connection, &mut found).await?;
    }
    tails::count(connection, found.iter_mut().map(|it| &mut it.stored)).await?;
    Ok(found)
}

/// Loads the tombstones that reject begins of this batch.
pub(crate) async fn tombstones_of(
    connection: &Connection,
    batch: &[&Pending],
) -> Result<Vec<StoredRow>> {
    let mut ids: Vec<CoordinationId> = Vec::new();
    for pending in batch {
        if let Record::Begin { request, .. } = &pending.append.record {
            ids.extend(tombstones_against(request, pending.append.at));
        }
    }
    let names: Vec<&str> = ids.iter().map(CoordinationId::as_str).collect();
    if names.is_empty() { Ok(Vec::new()) } else { find(connection, &names).await }
}

/// Loads the records of open coordinations, except their begins, each with its coordination id.
pub(crate) async fn records(
    connection: &Connection,
    ids: &[&str],
) -> Result<Vec<(String, Timestamp, Record)>> {
    let sql = "SELECT r.coordination_id, r.recorded_at, r.body FROM unnest($1::text[]) AS id \
               JOIN coordination_records r ON r.coordination_id = id \
               ORDER BY r.coordination_id, r.version";
    let rows = connection.query(sql, &[&ids]).await?;
    let read = |row: &Row| {
        let record =
            json("coordination_records.body", get(row, 2)?).map_err(StorageError::Corrupt)?;
        Ok((get(row, 0)?, get::<Timestamptz>(row, 1)?.0, record))
    };
    rows.iter().map(read).collect()
}

pub(crate) fn get<'a, T: tokio_postgres::types::FromSql<'a>>(
    row: &'a Row,
    index: usize,
) -> Result<T> {
    row.try_get(index).map_err(|error| StorageError::Corrupt(error.to_string()))
}

/// The first column of the first row, or the default value if there are no rows.
pub(crate) fn first<'a, T: tokio_postgres::types::FromSql<'a> + Default>(
    rows: &'a [Row],
) -> Result<T> {
    rows.first().map_or_else(|| Ok(T::default()), |row| get(row, 0))
}

fn epoch(row: &Row, index: usize) -> Result<u32> {
    let epoch = u32::try_from(get::<i32>(row, index)?);
    epoch.map_err(|error| StorageError::Corrupt(invalid("epoch", &error)))
}
