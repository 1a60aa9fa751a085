//! Writes rows to the `consensus_log` table, over a dedicated connection.
//!
//! Invariant: writing the same decision again does not add a row.

use std::time::{Duration, Instant};

use super::{Connection, ConnectionOptions, Server, ServerError, SynchronousCommit};

const PRUNE_INTERVAL: Duration = Duration::from_secs(3600);

/// No flush is needed here: the journal's decision record follows, and its commit flushes this row
/// too.
const OPTIONS: ConnectionOptions = ConnectionOptions {
    answer_timeout: Duration::from_secs(15),
    synchronous_commit: SynchronousCommit::Off,
    forces_indexes: false,
};

const INSERT: &str = "INSERT INTO consensus_log (term_number, coordination_id, decision_type, \
         decision_data, evidence, proposed_by, proposed_at, committed_at, applied_at) \
     SELECT DISTINCT ON (d.id) least(d.term, 2147483647), d.id, d.decision, made.content, \
         d.evidence::jsonb, left($7::text, 128), made.moment, made.moment, now() \
     FROM unnest($1::text[], $2::text[], $3::bigint[], $4::bigint[], $5::text[], $6::text[]) \
         AS d(id, decision, term, place, evidence, decided), \
     LATERAL (SELECT jsonb_build_object('decision', d.decision, 'raft_index', d.place) AS content, \
         coalesce(d.decided::timestamptz, now()) AS moment) AS made \
     WHERE NOT EXISTS (SELECT FROM consensus_log l \
         WHERE l.coordination_id = d.id AND l.decision_data = made.content)";

/// Rows are kept for as long as the journal keeps their coordination.
const PRUNE: &str = "DELETE FROM consensus_log l WHERE l.applied_at < now() - interval '1 hour' \
     AND NOT EXISTS (SELECT FROM coordination_transactions t \
         WHERE t.coordination_id = l.coordination_id)";

/// The decisions to write, as parallel arrays.
#[derive(Default)]
pub(crate) struct Columns {
    pub(crate) ids: Vec<String>,
    pub(crate) decisions: Vec<&'static str>,
    pub(crate) terms: Vec<i64>,
    pub(crate) indexes: Vec<Option<i64>>,
    /// Encoded as JSON.
    pub(crate) evidence: Vec<Option<String>>,
    /// Formatted as RFC 3339.
    pub(crate) times: Vec<Option<String>>,
}

/// The `consensus_log` table of one database.
pub(crate) struct Table {
    server: Server,
    proposer: String,
    connection: Option<Connection<ServerError>>,
    pruned_at: Instant,
}

impl Table {
    pub(crate) fn new(server: Server, proposer: String) -> Self {
        Self { server, proposer, connection: None, pruned_at: Instant::now() }
    }

    /// Writes the rows. The connection is reused only after a successful write.
    pub(crate) async fn write(&mut self, columns: &Columns) -> Result<(), String> {
        let failed = |error: ServerError| error.to_string();
        let connection = match self.connection.take().filter(|it| !it.client.is_closed()) {
            Some(connection) => connection,
            None => Connection::open(&self.server, &OPTIONS).await.map_err(failed)?,
        };
        let Columns { ids, decisions, terms, indexes, evidence, times } = columns;
        let proposer = &self.proposer;
        connection
            .query(INSERT, &[ids, decisions, terms, indexes, evidence, times, proposer])
            .await
            .map_err(failed)?;
        if self.pruned_at.elapsed() >= PRUNE_INTERVAL {
            self.pruned_at = Instant::now();
            if let Err(error) = connection.client.batch_execute(PRUNE).await {
                tracing::warn!(
                    %error,
                    "could not delete old rows from consensus_log"
                );
            }
        }
        self.connection = Some(connection);
        Ok(())
    }
}
