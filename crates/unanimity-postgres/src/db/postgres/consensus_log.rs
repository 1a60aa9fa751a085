//! Writes the rows of the `consensus_log` table. Retention removes them with [`PRUNE`].
//!
//! A row normally shares the statement of the journal's next commit. It is written on a dedicated
//! connection if no commit follows it, behind a pooler, or for some time after a failure.
//! Invariants: writing the same decision again does not add a row. A failed write is logged, and
//! affects no outcome.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::timeout;
use tokio_postgres::types::ToSql;

use super::{Connection, ConnectionOptions, Server, ServerError, SynchronousCommit};
use crate::base::sync::lock;
use crate::base::tasks::SpawnBoxed;
use crate::db::decision_table::{DecisionTable, Row, Then};

const BATCH_ROWS_MAX: usize = 1000;
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// After a failure, decisions are kept away from the table for this long.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// No flush is needed here: the journal's decision record follows, and its commit flushes this row
/// too.
const OPTIONS: ConnectionOptions = ConnectionOptions {
    answer_timeout: Duration::from_secs(15),
    synchronous_commit: SynchronousCommit::Off,
    forces_indexes: false,
};

/// Takes [`Columns::parameters`].
pub(crate) const INSERT: &str = "INSERT INTO consensus_log (term_number, coordination_id, \
         decision_type, decision_data, evidence, proposed_by, proposed_at, committed_at, \
         applied_at) \
     SELECT DISTINCT ON (d.id) least(d.term, 2147483647), d.id, d.decision, made.content, \
         d.evidence::jsonb, left($7::text, 128), made.moment, made.moment, now() \
     FROM (SELECT unnest($1::text[]), unnest($2::text[]), unnest($3::bigint[]), \
         unnest($4::bigint[]), unnest($5::text[]), unnest($6::text[])) \
         AS d(id, decision, term, place, evidence, decided), \
     LATERAL (SELECT jsonb_build_object('decision', d.decision, 'raft_index', d.place) AS content, \
         coalesce(d.decided::timestamptz, now()) AS moment) AS made \
     WHERE NOT EXISTS (SELECT FROM consensus_log l \
         WHERE l.coordination_id = d.id AND l.decision_data = made.content OFFSET 0)";

/// Rows are kept for as long as the journal keeps their coordination. One statement examines the
/// rows after `$1`, up to a limit, and returns the last of them.
pub(crate) const PRUNE: &str = "WITH portion AS (SELECT log_index, coordination_id, applied_at \
         FROM consensus_log WHERE log_index > $1 ORDER BY log_index LIMIT 10000), \
     gone AS (DELETE FROM consensus_log WHERE log_index = ANY (ARRAY( \
         SELECT p.log_index FROM portion p WHERE p.applied_at < now() - interval '1 hour' \
         AND NOT EXISTS (SELECT FROM coordination_transactions t \
             WHERE t.coordination_id = p.coordination_id OFFSET 0)))) \
     SELECT max(log_index) FROM portion";

/// Decisions, as parallel arrays.
#[derive(Default)]
pub(crate) struct Columns {
    ids: Vec<String>,
    decisions: Vec<&'static str>,
    terms: Vec<i64>,
    indexes: Vec<Option<i64>>,
    evidence: Vec<Option<String>>,
    times: Vec<Option<String>>,
    proposer: String,
}

impl Columns {
    fn push(&mut self, row: Row) {
        self.ids.push(row.id);
        self.decisions.push(row.decision);
        self.terms.push(row.term);
        self.indexes.push(row.index);
        self.evidence.push(row.evidence);
        self.times.push(row.time);
    }

    fn append(&mut self, mut other: Self) {
        self.ids.append(&mut other.ids);
        self.decisions.append(&mut other.decisions);
        self.terms.append(&mut other.terms);
        self.indexes.append(&mut other.indexes);
        self.evidence.append(&mut other.evidence);
        self.times.append(&mut other.times);
    }

    pub(crate) fn parameters(&self) -> [&(dyn ToSql + Sync); 7] {
        let Self { ids, decisions, terms, indexes, evidence, times, proposer } = self;
        [ids, decisions, terms, indexes, evidence, times, proposer]
    }
}

/// The `consensus_log` table of one journal.
pub struct ConsensusLog {
    proposer: String,
    state: Arc<Mutex<State>>,
    /// Safe to leave unbounded: the rows belong to running coordinations.
    separate: UnboundedSender<(Columns, Then)>,
}

#[derive(Default)]
struct State {
    /// The rows for the journal's next commit.
    waiting: Columns,
    /// When a statement with rows last failed.
    failed_at: Option<Instant>,
    /// Whether the journal's statements cannot take rows at all.
    is_kept_apart: bool,
}

impl State {
    fn is_shared(&self) -> bool {
        !self.is_kept_apart && !is_recent(self.failed_at)
    }
}

fn is_recent(failure: Option<Instant>) -> bool {
    failure.is_some_and(|at| at.elapsed() < PAUSE_AFTER_FAILURE)
}

impl DecisionTable for ConsensusLog {
    fn write_with_journal(&self, row: Row, then: Then) {
        let mut state = lock(&self.state);
        if !state.is_shared() {
            drop(state);
            return self.write(row, then);
        }
        state.waiting.push(row);
        drop(state);
        then();
    }

    fn write(&self, row: Row, then: Then) {
        let mut columns = Columns::default();
        columns.push(row);
        if let Err(unsent) = self.separate.send((columns, then)) {
            (unsent.0.1)();
        }
    }
}

impl ConsensusLog {
    /// Starts the task, which ends with the table's last user.
    pub(crate) fn start(server: &Arc<Server>, proposer: String, runtime: &Handle) -> Arc<Self> {
        let (separate, queue) = unbounded_channel();
        let log = Arc::new(Self { proposer, state: Arc::default(), separate });
        let state = Arc::clone(&log.state);
        runtime.spawn_boxed(write_queued(server.clone(), log.proposer.clone(), state, queue));
        log
    }

    /// The rows for the journal's statement, if there are any.
    pub(crate) fn take(&self) -> Option<Columns> {
        let waiting = &mut lock(&self.state).waiting;
        let has_rows = !waiting.ids.is_empty();
        has_rows.then(|| Columns { proposer: self.proposer.clone(), ..std::mem::take(waiting) })
    }

    /// Whether the journal's statements are to write the rows.
    pub(crate) fn is_shared(&self) -> bool {
        lock(&self.state).is_shared()
    }

    /// Writes all rows separately from now on.
    pub(crate) fn keep_apart(&self) {
        lock(&self.state).is_kept_apart = true;
        self.give_back(Columns::default());
    }

    /// Takes back rows for the journal's next attempt.
    pub(crate) fn put_back(&self, columns: Columns) {
        lock(&self.state).waiting.append(columns);
    }

    /// Takes back rows that the journal has not written. They may be why its statement failed.
    pub(crate) fn give_back(&self, mut columns: Columns) {
        let mut state = lock(&self.state);
        state.failed_at = Some(Instant::now());
        columns.append(std::mem::take(&mut state.waiting));
        if !columns.ids.is_empty() {
            // Sending fails only while the runtime is shutting down.
            drop(self.separate.send((columns, Box::new(|| ()))));
        }
    }
}

async fn write_queued(
    server: Arc<Server>,
    proposer: String,
    state: Arc<Mutex<State>>,
    mut queue: UnboundedReceiver<(Columns, Then)>,
) {
    let (mut received, mut connection, mut failed_at) = (Vec::new(), None, None);
    while queue.recv_many(&mut received, BATCH_ROWS_MAX).await > 0 {
        let mut columns = Columns { proposer: proposer.clone(), ..Columns::default() };
        let mut thens = Vec::with_capacity(received.len());
        for (more, then) in received.drain(..) {
            columns.append(more);
            thens.push(then);
        }
        let written = if is_recent(failed_at) {
            Err("skipped because the previous write failed".to_owned())
        } else {
            let written = timeout(WRITE_TIMEOUT, insert(&server, &mut connection, &columns)).await;
            let written = written.unwrap_or_else(|_| Err(ServerError::no_response()));
            failed_at = written.is_err().then(Instant::now);
            written.map_err(|error| error.to_string())
        };
        if let Err(error) = written {
            lock(&state).failed_at = Some(Instant::now());
            let ids = columns.ids.join(", ");
            tracing::warn!(
                error,
                "could not write the decisions for {ids} to consensus_log; the decisions are \
                 still valid"
            );
        }
        for then in thens {
            then();
        }
    }
}

/// The connection is reused only after a successful write.
async fn insert(
    server: &Server,
    kept: &mut Option<Connection<ServerError>>,
    columns: &Columns,
) -> Result<(), ServerError> {
    let connection = match kept.take().filter(|it| !it.client.is_closed()) {
        Some(connection) => connection,
        None => Connection::open(server, &OPTIONS).await?,
    };
    connection.query(INSERT, &columns.parameters()).await?;
    *kept = Some(connection);
    Ok(())
}
