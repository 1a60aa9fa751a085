//! Composes the statement for a batch from the parts that it needs.
//!
//! The server starts every part of a statement, even one without rows, and with one caller that
//! takes longer than the work itself. Invariant: the results of the parts are evaluated in order,
//! and the clauses without a result afterwards. So all writers lock rows in the same order.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Mutex;

use tokio_postgres::types::ToSql;

use crate::base::sync::lock;
use crate::db::postgres::{Statement, consensus_log};
use crate::journal::postgres::error::{Connection, Result};

/// The number of compositions that a connection keeps prepared.
const PREPARED_MAX: usize = 128;

pub(crate) type Parameter<'a> = &'a (dyn ToSql + Sync);

/// The values of one column, for any number of rows.
pub(crate) trait Column {
    fn array(&self) -> Parameter<'_>;
    /// The value of the only row.
    fn scalar(&self) -> Parameter<'_>;
}

impl<T: ToSql + Sync> Column for Vec<T> {
    fn array(&self) -> Parameter<'_> {
        self
    }

    fn scalar(&self) -> Parameter<'_> {
        &self[0]
    }
}

/// A part of a statement. Its placeholders start at `$1`, and `$*` stands for all of them.
pub(crate) struct Part {
    name: &'static str,
    /// The query for the WITH clause, or empty.
    pub(super) clause: &'static str,
    /// The expression for the SELECT list, or empty. `$!` reports a conflict, and `$#` is the
    /// number of rows in the parameters.
    result: &'static str,
    /// Whether [`Composition::has_single_rows`] applies to its arrays.
    may_be_single: bool,
}

impl Part {
    const fn call(name: &'static str, result: &'static str) -> Self {
        Self { name, clause: "", result, may_be_single: false }
    }

    const fn clause(name: &'static str, clause: &'static str) -> Self {
        Self { name, clause, result: "", may_be_single: false }
    }

    const fn possibly_single(self) -> Self {
        Self { may_be_single: true, ..self }
    }
}

/// See `changes`. The buckets must be sorted.
pub(crate) const KEY_LOCKS: Part = Part::call(
    "key_locks",
    "(SELECT count(pg_advisory_xact_lock('coordination_transactions'::regclass::oid::int, bucket)) \
     FROM unnest($1::int[]) AS bucket)",
);

/// Takes the ids of new requests and of their tombstones. During an erasure, the statement's
/// snapshot has at least one of the two.
pub(crate) const NOT_ERASED: Part = Part::call(
    "not_erased",
    "CASE WHEN EXISTS (SELECT FROM coordination_transactions \
     WHERE coordination_id = ANY($1::text[])) THEN $! END",
);

/// Takes the ids of new requests whose operations follow later. These must not meet the rows of a
/// coordination that was removed by hand.
pub(crate) const NO_OPERATIONS: Part = Part::call(
    "no_operations",
    "CASE WHEN EXISTS (SELECT FROM coordination_operations \
     WHERE coordination_id = ANY($1::text[])) THEN $! END",
);

/// Takes the ids of cached rows, and their owners. The row of a new coordination with a reused id
/// can have the same version.
pub(crate) const SAME_OWNERS: Part = Part::call(
    "same_owners",
    "CASE WHEN EXISTS (SELECT FROM coordination_transactions \
     WHERE coordination_id = ANY($1::text[]) \
     AND owner <> ($2::text[])[array_position($1::text[], coordination_id::text)]) THEN $! END",
);

/// See `deadlines`.
pub(crate) const IN_TIME: Part =
    Part::call("in_time", "CASE WHEN clock_timestamp() > $1::timestamptz THEN $! END");

/// Does the work of the next six parts. The functions after it see its rows.
pub(crate) const ANY_ROWS: Part = Part::call("any_rows", "unanimity_journal_write($*)");

pub(crate) const BEGUN: Part = Part {
    name: "begun",
    clause: "INSERT INTO coordination_transactions (coordination_id, coordination_type, \
         participating_stores, operations, state, consistency_level, metadata, created_at, \
         updated_at, completed_at, error_message, version, owner, epoch, begun_by, begun_epoch, \
         timeout_us, timeout_seconds, lock_tokens, decision, reason_code, reason_message, outcome, \
         stores_summary, steps_summary) \
         SELECT unnest($1::text[]), unnest($2::text[]), unnest($3::text[])::text[], \
         unnest($4::text[])::json, unnest($5::text[]), unnest($6::text[]), \
         unnest($7::text[])::json, unnest($8::timestamptz[]), unnest($9::timestamptz[]), \
         unnest($10::timestamptz[]), unnest($11::text[]), unnest($12::bigint[]), \
         unnest($13::text[]), unnest($14::int[]), unnest($15::text[]), unnest($16::int[]), \
         unnest($17::bigint[]), (unnest($17::bigint[]) + 999999) / 1000000, \
         unnest($18::text[])::bigint[], unnest($19::text[]), unnest($20::text[]), \
         unnest($21::text[]), unnest($22::text[])::json, unnest($23::text[])::json, \
         unnest($24::text[])::json RETURNING 1",
    result: "(SELECT count(*) FROM begun)",
    may_be_single: true,
};

pub(crate) const CHANGED: Part = Part {
    name: "changed",
    clause: "UPDATE coordination_transactions t SET version = s.version, state = s.state, \
         updated_at = s.updated, completed_at = s.completed, error_message = s.error, \
         owner = s.owner, epoch = s.epoch, decision = s.decision, reason_code = s.reason_code, \
         reason_message = s.reason_message, outcome = s.outcome::json, \
         stores_summary = s.stores::json, steps_summary = s.steps::json \
         FROM (SELECT unnest($1::text[]), unnest($2::bigint[]), unnest($3::bigint[]), \
             unnest($4::text[]), unnest($5::timestamptz[]), unnest($6::timestamptz[]), \
             unnest($7::text[]), unnest($8::text[]), unnest($9::int[]), unnest($10::text[]), \
             unnest($11::text[]), unnest($12::text[]), unnest($13::text[]), unnest($14::text[]), \
             unnest($15::text[])) \
         AS s(id, known, version, state, updated, completed, error, owner, epoch, decision, \
             reason_code, reason_message, outcome, stores, steps) \
         WHERE t.coordination_id = s.id AND t.version = s.known RETURNING 1",
    result: "CASE WHEN (SELECT count(*) FROM changed) <> $# THEN $! END",
    may_be_single: true,
};

/// Like [`CHANGED`], for runs that only have new batches or messages.
pub(crate) const CONTINUED: Part = Part {
    name: "continued",
    clause: "UPDATE coordination_transactions t SET version = s.version, updated_at = s.updated, \
         steps_summary = s.steps::json \
         FROM (SELECT unnest($1::text[]), unnest($2::bigint[]), unnest($3::bigint[]), \
             unnest($4::timestamptz[]), unnest($5::text[])) \
         AS s(id, known, version, updated, steps) \
         WHERE t.coordination_id = s.id AND t.version = s.known RETURNING 1",
    result: "CASE WHEN (SELECT count(*) FROM continued) <> $# THEN $! END",
    may_be_single: true,
};

macro_rules! insert_operations {
    () => {
        "INSERT INTO coordination_operations (coordination_id, operation_id, store_name, \
         operation_type, operation_data, sequence_number, max_retries, created_at, state, \
         retry_count, error_message, executed_at, completed_at) SELECT unnest($1::text[]), \
         unnest($2::text[]), unnest($3::text[]), unnest($4::text[]), unnest($5::text[])::json, \
         unnest($6::int[]), unnest($7::bigint[]), unnest($8::timestamptz[]), unnest($9::text[]), \
         unnest($10::bigint[]), unnest($11::text[]), unnest($12::timestamptz[]), \
         unnest($13::timestamptz[])"
    };
}

pub(crate) const OPERATIONS: Part = Part::clause("operations", insert_operations!());

/// For rows that may exist. It has no result, so it runs once their coordinations are locked.
pub(crate) const LATE_OPERATIONS: Part = Part::clause(
    "late_operations",
    concat!(
        insert_operations!(),
        " ON CONFLICT (coordination_id, operation_id) DO UPDATE SET state = excluded.state, \
         retry_count = excluded.retry_count, error_message = excluded.error_message, \
         executed_at = excluded.executed_at, completed_at = excluded.completed_at"
    ),
);

pub(crate) const PROGRESS: Part = Part::clause(
    "progress",
    "UPDATE coordination_operations t SET state = p.state, retry_count = p.retries, \
     error_message = p.error, executed_at = p.executed, completed_at = p.completed \
     FROM (SELECT unnest($1::text[]), unnest($2::text[]), unnest($3::text[]), \
         unnest($4::bigint[]), unnest($5::text[]), unnest($6::timestamptz[]), \
         unnest($7::timestamptz[])) \
     AS p(coordination, id, state, retries, error, executed, completed) \
     WHERE t.coordination_id = p.coordination AND t.operation_id = p.id",
);

pub(crate) const ENDED: Part = Part::clause(
    "ended",
    "DELETE FROM coordination_records WHERE coordination_id = ANY($1::text[])",
);

pub(crate) const RECORDS: Part = Part::clause(
    "records",
    "INSERT INTO coordination_records (coordination_id, version, epoch, kind, recorded_at, body) \
     SELECT unnest($1::text[]), unnest($2::bigint[]), unnest($3::int[]), unnest($4::text[]), \
     unnest($5::timestamptz[]), unnest($6::text[])",
)
.possibly_single();

pub(crate) const DECISIONS: Part = Part::clause("decisions", consensus_log::INSERT);

pub(crate) const BYTES: Part = Part::call("bytes", "unanimity_journal_write_bytes($*)");

pub(crate) const RUN_RECORDS: Part = Part::clause(
    "run_records",
    "INSERT INTO workflow_records SELECT unnest($1::text[]), unnest($2::text[]), \
     unnest($3::bigint[]), unnest($4::timestamptz[]), unnest($5::text[])",
);

pub(crate) const RUNS: Part = Part::clause(
    "runs",
    "INSERT INTO workflow_runs SELECT unnest($1::text[]), unnest($2::text[]), unnest($3::text[]), \
     unnest($4::timestamptz[]), unnest($5::text[])::timestamptz \
     ON CONFLICT (run_id) DO UPDATE SET state = excluded.state, wake_at = excluded.wake_at",
);

pub(crate) const LABELS: Part = Part::clause(
    "labels",
    "INSERT INTO workflow_labels SELECT unnest($1::text[]), unnest($2::text[]), \
     unnest($3::text[]), unnest($4::timestamptz[]) ON CONFLICT DO NOTHING",
);

/// The lower bound skips the deleted records that an old snapshot keeps.
pub(crate) const TRIMMED: Part = Part::clause(
    "trimmed",
    "DELETE FROM workflow_records r \
     USING unnest($1::text[], $2::text[], $3::bigint[], $4::bigint[]) AS gone(id, kind, low, high) \
     WHERE r.run_id = gone.id AND r.kind = gone.kind AND r.number >= gone.low \
     AND r.number < gone.high",
);

/// Its result has one element per queue.
pub(crate) const TAILS: Part = Part::call(
    "tails",
    "ARRAY(SELECT unanimity_journal_append_to_queue(q.id, q.epoch, q.place::tid, \
         ($6::timestamptz[])[q.low:q.high], ($7::text[])[q.low:q.high]) \
     FROM (SELECT unnest($1::text[]), unnest($2::int[]), unnest($3::text[]), unnest($4::int[]), \
         unnest($5::int[])) AS q(id, epoch, place, low, high))",
);

pub(crate) const EVENTS: Part = Part::call("events", "unanimity_journal_append_events($*)");

/// Like [`EVENTS`], for a single event. If the counter is still that of the statement's snapshot,
/// nothing has been appended since, so the snapshot has the stream's version. Otherwise, or if that
/// is not the expected one, the function decides.
pub(crate) const ONE_EVENT: Part = Part {
    name: "one_event",
    clause: "INSERT INTO coordination_events (global_position, stream_id, version, event_type, \
         data, metadata, coordination_id, recorded_at) \
         SELECT last_position, ($4::text[])[1], version + 1, ($8::text[])[1], \
         ($9::text[])[1]::json, ($10::text[])[1]::json, ($1::text[])[1], ($2::timestamptz[])[1] \
         FROM counted RETURNING global_position",
    result: "coalesce((SELECT ARRAY[global_position, 0] FROM one_event), \
         unanimity_journal_append_events($*))",
    may_be_single: false,
};

/// Precedes [`ONE_EVENT`], and takes the stream and its expected version.
pub(crate) const COUNTED: Part = Part::clause(
    "counted",
    "UPDATE coordination_event_counter c SET last_position = c.last_position + 1 \
     FROM (SELECT coalesce((SELECT version FROM coordination_events \
         WHERE stream_id = $1::text ORDER BY version DESC LIMIT 1), 0) AS version OFFSET 0) s \
     WHERE $2::bigint IN (-1, s.version) \
     AND c.last_position = (SELECT last_position FROM coordination_event_counter) \
     RETURNING c.last_position, s.version",
);

/// A statement that is being composed.
#[derive(Default)]
pub(crate) struct Composition<'a> {
    /// Each part, with the number of its parameters.
    parts: Vec<(&'static Part, usize)>,
    pub(crate) parameters: Vec<Parameter<'a>>,
    /// Whether [`BEGUN`], [`CHANGED`], [`CONTINUED`] and [`RECORDS`] have one row each, if present.
    /// Scalars then replace their arrays, which spares the server a join and work for each column.
    pub(crate) has_single_rows: bool,
}

impl<'a> Composition<'a> {
    pub(crate) fn add(&mut self, is_needed: bool, part: &'static Part, values: &[Parameter<'a>]) {
        if is_needed {
            self.parts.push((part, values.len()));
            self.parameters.extend(values);
        }
    }

    /// Like [`Self::add`], for a part that takes scalars if there are only single rows.
    pub(crate) fn add_rows(
        &mut self,
        is_needed: bool,
        part: &'static Part,
        columns: &[&'a dyn Column],
    ) {
        if is_needed {
            let is_single = self.has_single_rows && part.may_be_single;
            let value =
                |it: &&'a dyn Column| if is_single { (*it).scalar() } else { (*it).array() };
            self.parts.push((part, columns.len()));
            self.parameters.extend(columns.iter().map(value));
        }
    }

    /// The column with the result of a part.
    pub(crate) fn column_of(&self, part: &Part) -> Option<usize> {
        let mut results = self.parts.iter().filter(|(it, _)| !it.result.is_empty());
        results.position(|(it, _)| it.name == part.name)
    }

    fn sql(&self) -> String {
        let (mut clauses, mut results, mut before) = (Vec::new(), Vec::new(), 0);
        for (part, count) in &self.parts {
            let is_single = self.has_single_rows && part.may_be_single;
            if !part.clause.is_empty() {
                let mut clause = placed(part.clause, before, *count);
                if is_single {
                    clause = clause.replace("unnest(", "(").replace("[])", ")");
                }
                clauses.push(format!("{} AS ({clause})", part.name));
            }
            if !part.result.is_empty() {
                let rows = if is_single { "1" } else { "cardinality($1::text[])" };
                results.push(placed(&part.result.replace("$#", rows), before, *count));
            }
            before += count;
        }
        let with = if clauses.is_empty() { "" } else { "WITH " };
        format!("{with}{} SELECT {}", clauses.join(", "), results.join(", "))
    }
}

/// Renumbers the `count` placeholders of a part that follows `before` others.
fn placed(sql: &str, before: usize, count: usize) -> String {
    let mut pieces = sql.split('$');
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let rest = piece.trim_start_matches(|it: char| it.is_ascii_digit());
        let _ = if let Ok(number) = piece[..piece.len() - rest.len()].parse::<usize>() {
            write!(text, "${}{rest}", before + number)
        } else if let Some(rest) = piece.strip_prefix('*') {
            let all: Vec<_> = (before + 1..=before + count).map(|it| format!("${it}")).collect();
            write!(text, "{}{rest}", all.join(","))
        } else {
            // Only a function can raise an error. This one does for a change of a missing row.
            let (first, last) = ("NULL,".repeat(24), ",NULL".repeat(40));
            write!(text, "unanimity_journal_write({first}'{{\"\"}}'{last}){}", &piece[1..])
        };
    }
    text
}

/// The compositions that have been prepared on one connection, by their shapes.
#[derive(Default)]
pub(crate) struct Prepared(Mutex<HashMap<Shape, Statement>>);

/// The names of a composition's parts, and whether it has single rows.
type Shape = (Vec<&'static str>, bool);

impl Prepared {
    pub(crate) async fn get(
        &self,
        connection: &Connection,
        composition: &Composition<'_>,
    ) -> Result<Statement> {
        let names = composition.parts.iter().map(|(part, _)| part.name).collect();
        let shape: Shape = (names, composition.has_single_rows);
        if let Some(statement) = lock(&self.0).get(&shape) {
            return Ok(statement.clone());
        }
        let statement = connection.prepare(&composition.sql()).await?;
        let mut all = lock(&self.0);
        if all.len() >= PREPARED_MAX {
            all.clear();
        }
        all.insert(shape, statement.clone());
        Ok(statement)
    }
}
