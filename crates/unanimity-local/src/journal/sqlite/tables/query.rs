//! Queries on the tables, and removal of old coordinations.
//!
//! `overlay` adds the records not yet applied to the tables. Invariant: only finished coordinations
//! are removed.
//!
//! The query thread, which keeps long queries from delaying commits.
//! An in-memory journal has only the writer's connection, and runs its queries there. Invariant:
//! every job either runs or has its reply dropped.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::mpsc::{self, Sender};
use std::thread::JoinHandle;

use rusqlite::Connection;
use rusqlite::types::Value as SqlValue;

use super::overlay::Overlay;
use super::{event_table, operation_table, run_table, table};
use crate::base::sync::join_unless_current;
use crate::base::tasks::spawn_thread;
use crate::db::instance::Instances;
use crate::journal::sqlite::error::{Result, StorageError};
use crate::journal::sqlite::queue::Job;
use crate::journal::{HistoryFilter, JournalStatus, Removable, Space};
use crate::model::ids::CoordinationId;
use crate::model::outcome::TransactionState;
use crate::model::privacy::TOMBSTONE_PREFIX;
use crate::model::time::Timestamp;
use crate::model::workflow::sleep::ASLEEP;

pub(crate) const STATES: &str =
    "SELECT state, count(*) FROM coordination_transactions GROUP BY state";

// A coordination that finished before the cutoff also began before it, and `created_at` is indexed.
// A record added to a finished coordination keeps it in the log, and therefore in the tables too.
// Coordinations started by a workflow run (`RUN//3`) are kept until the run has finished. Its id is
// the part before the last `//`. Earlier releases need the outermost run too, whose id is the part
// before the first `//`, and may end with a slash. The calls of earlier generations are not kept.
pub(crate) const ENDED: &str = "FROM coordination_transactions \
    WHERE created_at < ?1 AND completed_at < ?1 \
    AND NOT EXISTS (SELECT 1 FROM distributed_locks l \
        WHERE l.coordination_id = coordination_transactions.coordination_id) \
    AND NOT EXISTS (SELECT 1 FROM lock_wait_queue q \
        WHERE q.coordination_id = coordination_transactions.coordination_id) \
    AND NOT EXISTS (SELECT 1 FROM coordination_transactions run \
        WHERE instr(coordination_transactions.coordination_id, '//') \
        AND run.completed_at IS NULL AND run.coordination_id IN (\
        substr(rtrim(coordination_transactions.coordination_id, \
            replace(coordination_transactions.coordination_id, '/', '')), -2, -200), \
        substr(coordination_transactions.coordination_id, 1, \
            instr(coordination_transactions.coordination_id, '//') - 1), \
        substr(coordination_transactions.coordination_id, 1, \
            instr(coordination_transactions.coordination_id, '///'))) \
        AND abs(CAST(substr(coordination_transactions.coordination_id, \
            length(run.coordination_id) + 3, 10) AS INTEGER)) \
            >= coalesce(json_extract(run.steps_summary, '$.run.status.kept.first_call'), 0))";

/// Selects queues and schedules, through the primary key.
const IS_DISPATCHER: &str =
    "(coordination_id GLOB 'unanimity.queue/*' OR coordination_id GLOB 'unanimity.schedule/*')";

/// Selects the hops of the choreographed sagas that have a row.
pub(crate) const IS_HOP: &str = "(instr(coordination_id, '~') AND EXISTS (\
    SELECT 1 FROM coordination_transactions saga WHERE saga.coordination_id = \
    json_extract(coordination_transactions.metadata, '$.\"unanimity.stop\".coordination_id')))";

/// Builds the SQL and parameters for a history query. Each state gets a separate SELECT, which
/// scans the state index in time order. SQLite merges the results and stops at the limit.
/// `has_sleepers` says whether the owner index from [`table::index_sleepers`] exists.
pub(crate) fn history_query(filter: &HistoryFilter, has_sleepers: bool) -> (String, Vec<SqlValue>) {
    let states: Vec<Option<TransactionState>> = if filter.states.is_empty() {
        vec![None]
    } else {
        let known = TransactionState::ALL.into_iter();
        known.filter(|state| filter.states.contains(state)).map(Some).collect()
    };
    let mut selects = Vec::new();
    let mut parameters = Vec::new();
    for state in states {
        let (mut conditions, values) = conditions(filter, state);
        if has_sleepers && filter.excludes_sleeping() {
            // Sleeping runs may far outnumber the other open coordinations.
            let _ = write!(conditions, " AND rowid IN ({})", awake());
        }
        selects.push(format!(
            "SELECT {}, rowid AS row FROM coordination_transactions WHERE {conditions}",
            table::COLUMNS
        ));
        parameters.extend(values);
    }
    let limit = if filter.checks_rows() { usize::MAX } else { filter.limit };
    parameters.push(SqlValue::Integer(i64::try_from(limit).unwrap_or(i64::MAX)));
    let selects = selects.join(" UNION ALL ");
    (format!("{selects} ORDER BY created_at DESC, row DESC LIMIT ?"), parameters)
}

/// Selects the open coordinations that are not sleeping.
fn awake() -> String {
    let [first, last] = ASLEEP;
    let of = |owners: String| {
        format!(
            "SELECT rowid FROM coordination_transactions \
             INDEXED BY idx_coordination_transactions_owner \
             WHERE completed_at IS NULL AND owner {owners}"
        )
    };
    [of(format!("< '{first}'")), of(format!(">= '{last}'"))].join(" UNION ALL ")
}

fn conditions(filter: &HistoryFilter, state: Option<TransactionState>) -> (String, Vec<SqlValue>) {
    let mut conditions = vec![format!("NOT {IS_DISPATCHER}")];
    let mut parameters = Vec::new();
    if let Some(state) = state {
        // Open coordinations have a separate index. The unary plus stops SQLite from using the
        // state index.
        let column = if filter.open { "+state" } else { "state" };
        conditions.push(format!("{column} = ?"));
        parameters.push(SqlValue::Text(state.as_str().to_owned()));
    }
    if filter.open {
        conditions.push("completed_at IS NULL".to_owned());
    } else if !filter.tombstones {
        conditions.push(format!("coordination_id NOT GLOB '{TOMBSTONE_PREFIX}*'"));
    }
    if let Some(needles) = filter.metadata_needles() {
        conditions.push("(instr(metadata, ?) OR instr(metadata, ?))".to_owned());
        parameters.extend(needles.map(SqlValue::Text));
    }
    if filter.omits_hops {
        conditions.push(format!("NOT {IS_HOP}"));
    }
    if let Some(kind) = filter.kind {
        conditions.push("coordination_type = ?".to_owned());
        parameters.push(SqlValue::Text(kind.as_str().to_owned()));
    }
    if let Some(store) = &filter.store {
        conditions.push(
            "EXISTS (SELECT 1 FROM json_each(participating_stores) WHERE value = ?)".to_owned(),
        );
        parameters.push(SqlValue::Text(store.clone()));
    }
    if let Some(since) = filter.since {
        conditions.push("created_at >= ?".to_owned());
        parameters.push(SqlValue::Text(since.to_rfc3339()));
    }
    if let Some(until) = filter.until {
        conditions.push("created_at <= ?".to_owned());
        parameters.push(SqlValue::Text(until.to_rfc3339()));
    }
    (conditions.join(" AND "), parameters)
}

/// Statistics and general information about the journal at `path`.
pub(crate) fn status(
    connection: &Connection,
    ahead: &Overlay,
    path: &str,
    instances: &Instances,
) -> Result<JournalStatus> {
    let status = status_without_counts(connection, path, instances)?;
    Ok(JournalStatus { states: ahead.states(connection)?, ..status })
}

pub(crate) fn status_without_counts(
    connection: &Connection,
    path: &str,
    instances: &Instances,
) -> Result<JournalStatus> {
    Ok(JournalStatus {
        location: path.to_owned(),
        engine: format!("SQLite {}", rusqlite::version()),
        schema: run_table::version(connection)?,
        states: HashMap::new(),
        instances_alive: instances.alive(),
        processes: instances.processes(),
        space: Some(space(connection)?),
    })
}

/// Counts the coordinations in each state, using only the tables.
pub(crate) fn states(connection: &Connection) -> Result<HashMap<TransactionState, u64>> {
    let mut statement = connection.prepare_cached(STATES)?;
    let mut rows = statement.query([])?;
    let mut states = HashMap::new();
    while let Some(row) = rows.next()? {
        let name: String = row.get(0)?;
        let state = TransactionState::parse(&name)
            .ok_or_else(|| StorageError::Corrupt(format!("unknown state {name:?}")))?;
        let count: i64 = row.get(1)?;
        states.insert(state, u64::try_from(count).unwrap_or(0));
    }
    let sql = format!("SELECT count(*) FROM coordination_transactions WHERE {IS_DISPATCHER}");
    let dispatchers: i64 = connection.prepare_cached(&sql)?.query_row([], |row| row.get(0))?;
    if let Some(count) = states.get_mut(&TransactionState::Preparing) {
        *count = count.saturating_sub(dispatchers.unsigned_abs());
    }
    // The subquery reads only the primary key, so other rows are not loaded.
    let sql = format!(
        "SELECT state, count(*) FROM coordination_transactions WHERE rowid IN (\
         SELECT rowid FROM coordination_transactions WHERE instr(coordination_id, '~')) \
         AND {IS_HOP} GROUP BY +state"
    );
    let mut statement = connection.prepare_cached(&sql)?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let state = TransactionState::parse(table::text(row, 0)?);
        if let Some(count) = state.and_then(|state| states.get_mut(&state)) {
            *count = count.saturating_sub(row.get::<_, i64>(1)?.unsigned_abs());
        }
    }
    states.retain(|_, count| *count > 0);
    Ok(states)
}

/// Returns the ids that have no row.
pub(crate) fn ids_without_row(
    connection: &Connection,
    ids: Vec<CoordinationId>,
) -> Result<Vec<CoordinationId>> {
    let mut unknown = Vec::new();
    for id in ids {
        if !table::exists(connection, &id)? {
            unknown.push(id);
        }
    }
    Ok(unknown)
}

/// Counts all coordinations that [`remove_ended`] could remove.
pub(crate) fn count_ended(
    connection: &Connection,
    cutoff: Timestamp,
    removable: &Removable,
) -> Result<u64> {
    let sql = format!("SELECT count(*) {ENDED} AND {}", removable.condition());
    let count: i64 =
        connection.prepare_cached(&sql)?.query_row([cutoff.to_rfc3339()], |row| row.get(0))?;
    Ok(u64::try_from(count).unwrap_or(0))
}

/// The size of the file and its free space.
pub(crate) fn space(connection: &Connection) -> Result<Space> {
    let number = |pragma: &str| -> Result<u64> {
        let found: i64 = connection.query_row(pragma, [], |row| row.get(0))?;
        Ok(u64::try_from(found).unwrap_or(0))
    };
    let page = number("PRAGMA page_size")?;
    Ok(Space {
        bytes: page * number("PRAGMA page_count")?,
        free: page * number("PRAGMA freelist_count")?,
    })
}

/// Removes up to `portion` coordinations that finished before `cutoff`, in the caller's
/// transaction. Returns the number removed.
pub(crate) fn remove_ended(
    connection: &Connection,
    cutoff: Timestamp,
    removable: &Removable,
    portion: usize,
) -> Result<usize> {
    if let Removable::EventData(positions) = removable {
        return event_table::remove_data(connection, positions);
    }
    let ids: Vec<String> = {
        let kinds = removable.condition();
        let sql =
            format!("SELECT coordination_id {ENDED} AND {kinds} ORDER BY created_at LIMIT ?2");
        let mut statement = connection.prepare_cached(&sql)?;
        let portion = i64::try_from(portion).unwrap_or(i64::MAX);
        let rows = statement.query_map((cutoff.to_rfc3339(), portion), |row| row.get(0))?;
        rows.collect::<Result<_, _>>()?
    };
    let ids_json =
        serde_json::to_string(&ids).map_err(|error| StorageError::Corrupt(error.to_string()))?;
    operation_table::remove(connection, &ids_json)?;
    let sql = "DELETE FROM coordination_transactions WHERE coordination_id IN \
               (SELECT value FROM json_each(?1))";
    connection.prepare_cached(sql)?.execute([&ids_json])?;
    run_table::remove(connection, &ids_json)?;
    Ok(ids.len())
}

/// Runs queries.
pub(crate) struct Reader {
    thread: Option<(Sender<Job>, JoinHandle<()>)>,
}

impl Reader {
    /// Runs queries on the writer's connection.
    pub(crate) fn inline() -> Self {
        Self { thread: None }
    }

    /// Runs queries on a dedicated thread.
    pub(crate) fn spawn(connection: Connection) -> std::io::Result<Self> {
        let (jobs, queue) = mpsc::channel::<Job>();
        let thread = spawn_thread("unanimity-journal-read", move || {
            for job in queue {
                job(&connection);
            }
        })?;
        Ok(Self { thread: Some((jobs, thread)) })
    }

    /// Runs a job. Falls back to `connection` if there is no thread or it has exited.
    pub(crate) fn run(&self, connection: &Connection, job: Job) {
        let job = match &self.thread {
            None => job,
            Some((jobs, _)) => match jobs.send(job) {
                Ok(()) => return,
                Err(mpsc::SendError(job)) => job,
            },
        };
        job(connection);
    }

    /// Runs the queued jobs, then stops the thread.
    pub(crate) fn close(&mut self) {
        if let Some((jobs, thread)) = self.thread.take() {
            drop(jobs);
            join_unless_current(thread);
        }
    }
}
