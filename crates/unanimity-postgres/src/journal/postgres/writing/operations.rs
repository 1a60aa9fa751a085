//! Decides when the rows of `coordination_operations` are written, and encodes them.
//!
//! Recovery does not read these rows. Most coordinations finish within milliseconds, so they get
//! their rows once, with their end. One that stays open gets them after [`WAIT`], from its owner or
//! its adopter. Invariants: a finished coordination has all of its rows; rows are written only
//! under the lock of their coordination's row, at the version that they describe.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use super::statement::{LATE_OPERATIONS, Parameter};
use super::validation::View;
use crate::journal::StoredCoordination;
use crate::journal::postgres::error::{Connection, Result, StorageError};
use crate::journal::postgres::values::{Timestamptz, without_nul};
use crate::journal::progress::Progress;
use crate::journal::row::RequestColumns;
use crate::model::ids::CoordinationId;
use crate::model::value::Value;

/// How long the rows of an open coordination may be missing, unless records are held back longer.
const WAIT: Duration = Duration::from_millis(100);
/// A larger request gets its rows with its begin, because lists read them instead of the request.
const LATE_BYTES_MAX: usize = 8192;
/// The most coordinations whose rows are written in one statement of their own.
const PORTION: usize = 1024;

/// What a writer knows about the rows of a coordination's operations.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OperationRows {
    /// They were written with the begin.
    WithBegin,
    /// They may be missing or out of date.
    Missing,
    /// They were written in a commit of their own, whose loss in a failover would go unnoticed.
    Late,
}

impl OperationRows {
    pub(crate) fn of_new(stored: &StoredCoordination) -> Self {
        Self::of(stored, LATE_BYTES_MAX)
    }

    /// The margin allows for a request whose size differs after it has been read back.
    pub(crate) fn of_loaded(stored: &StoredCoordination) -> Self {
        Self::of(stored, 4 * LATE_BYTES_MAX)
    }

    fn of(stored: &StoredCoordination, bytes_max: usize) -> Self {
        let is_run = stored.run.is_some() || stored.request.is_workflow_run();
        let is_early = is_run || stored.request.json_size_over(bytes_max).is_some();
        if is_early { Self::WithBegin } else { Self::Missing }
    }
}

/// The open coordinations of this process whose rows are missing, and since when.
pub(crate) struct MissingOperations {
    since: HashMap<CoordinationId, Instant, foldhash::fast::RandomState>,
    wait: Duration,
    /// It may be too early, because it is not updated when a coordination ends.
    due: Option<Instant>,
}

impl MissingOperations {
    pub(crate) fn new(lazy_wait: Duration) -> Self {
        Self { since: HashMap::default(), wait: WAIT.max(lazy_wait), due: None }
    }

    pub(crate) fn due(&self) -> Option<Instant> {
        self.due.filter(|_| !self.since.is_empty())
    }

    /// Call this after a coordination has entered or left the view.
    pub(crate) fn review(&mut self, view: &View, id: &CoordinationId) {
        if view.get(id).is_none_or(|it| it.operations != OperationRows::Missing) {
            self.since.remove(id);
        } else if !self.since.contains_key(id) {
            let now = Instant::now();
            self.due = self.due().or(Some(now + self.wait));
            self.since.insert(id.clone(), now);
        }
    }

    /// Takes those that are due. The ones that soon will be come along, so that a busy journal
    /// needs few commits for them.
    pub(crate) fn take_due(&mut self) -> Vec<CoordinationId> {
        let now = Instant::now();
        if self.due().is_none_or(|due| now < due) {
            return Vec::new();
        }
        let is_old = |since: &Instant| now.duration_since(*since) >= self.wait / 2;
        let old = self.since.extract_if(|_, since| is_old(since));
        let ids = old.take(PORTION).map(|(id, _)| id).collect();
        self.due = self.since.values().min().map(|since| *since + self.wait);
        ids
    }
}

/// Writes the rows of open coordinations. It skips those that another process has changed, which
/// is then responsible for their rows.
pub(crate) async fn write(
    connection: &Connection,
    view: &mut View,
    ids: &[CoordinationId],
) -> Result<()> {
    // It takes its locks in the order of every other writer.
    static SQL: LazyLock<String> = LazyLock::new(|| {
        let (head, rest) = LATE_OPERATIONS.clause.split_once("SELECT").unwrap_or_default();
        let (rows, update) = rest.split_once("ON CONFLICT").unwrap_or_default();
        format!(
            "WITH locked AS MATERIALIZED (SELECT k.id \
                 FROM unnest($14::text[], $15::bigint[], $16::timestamptz[]) AS k(id, version, at) \
                 JOIN coordination_transactions t ON t.coordination_id = k.id \
                 WHERE t.version = k.version AND t.created_at = k.at \
                 ORDER BY t.coordination_id FOR NO KEY UPDATE OF t) \
             {head} SELECT * FROM (SELECT {rows}) AS o(id) \
             WHERE o.id = ANY(ARRAY(SELECT id FROM locked)) ON CONFLICT {update}"
        )
    });
    let (mut columns, mut known) = (OperationColumns::default(), (vec![], vec![], vec![]));
    for cached in ids.iter().filter_map(|id| view.get(id)) {
        columns.push_encoded(&cached.stored)?;
        known.extend([(
            cached.stored.request.id.as_str(),
            cached.version,
            Timestamptz(cached.stored.created_at),
        )]);
    }
    let known: [Parameter<'_>; 3] = [&known.0, &known.1, &known.2];
    connection.query_prepared(&SQL, &[&columns.parameters()[..], &known].concat()).await?;
    for id in ids {
        if let Some(cached) = view.get_mut(id) {
            cached.operations = OperationRows::Late;
        }
    }
    Ok(())
}

/// The rows of operations.
#[derive(Default)]
pub(super) struct OperationColumns<'a> {
    stores: Vec<&'a str>,
    kinds: Vec<String>,
    bodies: Vec<String>,
    sequences: Vec<i32>,
    retries_max: Vec<i64>,
    created: Vec<Timestamptz>,
    progress: ProgressColumns<'a>,
}

/// Columns that change with an operation's progress.
#[derive(Default)]
pub(super) struct ProgressColumns<'a> {
    coordinations: Vec<&'a str>,
    ids: Vec<&'a str>,
    states: Vec<&'static str>,
    retries: Vec<i64>,
    errors: Vec<Option<String>>,
    executed: Vec<Option<Timestamptz>>,
    completed: Vec<Option<Timestamptz>>,
}

impl<'a> OperationColumns<'a> {
    #[rustfmt::skip]
    pub(super) fn parameters(&self) -> [Parameter<'_>; 13] {
        let first = &self.progress;
        [
            &first.coordinations, &first.ids, &self.stores, &self.kinds, &self.bodies,
            &self.sequences, &self.retries_max, &self.created, &first.states, &first.retries,
            &first.errors, &first.executed, &first.completed,
        ]
    }

    pub(super) fn push(&mut self, stored: &'a StoredCoordination, bodies: Vec<String>) {
        let operations = stored.request.operations.iter().zip(bodies);
        for (sequence, (operation, body)) in operations.enumerate() {
            let retries_max = operation.body.get("max_retries").and_then(Value::as_int);
            self.stores.push(operation.store.as_str());
            self.kinds.push(without_nul(&operation.kind));
            self.bodies.push(body);
            self.sequences.push(i32::try_from(sequence).unwrap_or(i32::MAX));
            self.retries_max.push(retries_max.unwrap_or(3));
            self.created.push(Timestamptz(stored.created_at));
        }
        self.progress.push(stored, None);
    }

    pub(super) fn push_encoded(&mut self, stored: &'a StoredCoordination) -> Result<()> {
        let columns = RequestColumns::of(&stored.request, true);
        let columns = columns.map_err(|error| StorageError::InvalidData(error.to_string()))?;
        self.push(stored, columns.bodies);
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.progress.is_empty()
    }
}

impl<'a> ProgressColumns<'a> {
    #[rustfmt::skip]
    pub(super) fn parameters(&self) -> [Parameter<'_>; 7] {
        [
            &self.coordinations, &self.ids, &self.states, &self.retries, &self.errors,
            &self.executed, &self.completed,
        ]
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty()
    }

    /// Adds the operations whose progress has changed.
    pub(super) fn push(
        &mut self,
        stored: &'a StoredCoordination,
        before: Option<&StoredCoordination>,
    ) {
        for (sequence, operation) in stored.request.operations.iter().enumerate() {
            let progress = Progress::at(stored, sequence, operation);
            let was = before.map(|before| Progress::at(before, sequence, operation));
            if was.is_some_and(|was| was == progress) {
                continue;
            }
            self.coordinations.push(stored.request.id.as_str());
            self.ids.push(&operation.id);
            self.states.push(progress.state);
            self.retries.push(i64::from(progress.retry_count));
            self.errors.push(progress.error_message.map(without_nul));
            self.executed.push(progress.executed_at.map(Timestamptz));
            self.completed.push(progress.completed_at.map(Timestamptz));
        }
    }
}
