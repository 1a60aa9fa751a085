//! Copies a consensus service's decisions into the `consensus_log` table, for audit queries.
//!
//! The engine never reads the table, and the consensus service remains authoritative. Invariants: a
//! row is written before the engine receives its decision, so a row that is missed in a crash is
//! written when recovery reads the decision. A failed write is logged and does not affect any
//! outcome.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::base::reply::Reply;
use crate::base::tasks::SpawnBoxed;
use crate::cluster::ReplicatedLog;
use crate::consensus::{Consensus, DecisionStatus, Proposal};
use crate::db::postgres::Server;
use crate::db::postgres::consensus_log::{Columns, Table};
use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::value::Value;

const BATCH_ROWS_MAX: usize = 1000;
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// After a failure, writes are skipped for this long so that they do not delay decisions.
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// Wraps `consensus` so that its decisions are copied into the journal's database at `dsn`. If the
/// service is a Raft node, `cluster` supplies their terms and indexes.
pub fn with_consensus_log(
    consensus: Arc<dyn Consensus>,
    cluster: Option<Arc<dyn ReplicatedLog>>,
    dsn: &str,
    proposer: String,
    runtime: &Handle,
) -> Arc<dyn Consensus> {
    // The journal has already been opened with this DSN, so it is valid.
    let Ok(server) = Server::parse(dsn, "consensus_log") else { return consensus };
    let (rows, queue) = unbounded_channel();
    let writer = Writer { table: Table::new(server, proposer), cluster };
    runtime.spawn_boxed(writer.run(queue));
    Arc::new(Logged { consensus, rows })
}

struct Row {
    id: CoordinationId,
    decision: Decision,
    evidence: Option<String>,
    /// Delivers the decision to the engine.
    answer: Box<dyn FnOnce() + Send>,
}

struct Logged {
    consensus: Arc<dyn Consensus>,
    /// Safe to leave unbounded: each row belongs to a running coordination that is waiting for it.
    rows: UnboundedSender<Row>,
}

fn enqueue(rows: &UnboundedSender<Row>, row: Row) {
    if let Err(unsent) = rows.send(row) {
        (unsent.0.answer)();
    }
}

impl Consensus for Logged {
    fn propose(
        &self,
        id: &CoordinationId,
        decision: Decision,
        evidence: Value,
        reply: Reply<Proposal>,
    ) {
        let (rows, own_id, json) = (self.rows.clone(), id.clone(), evidence.to_plain_json().ok());
        let logged = Reply::new(move |proposal: Proposal| match proposal {
            Proposal::Taken => {
                let answer = Box::new(move || reply.send(proposal));
                enqueue(&rows, Row { id: own_id, decision, evidence: json, answer });
            }
            Proposal::NotTaken => reply.send(proposal),
        });
        self.consensus.propose(id, decision, evidence, logged);
    }

    fn read(&self, id: &CoordinationId, reply: Reply<DecisionStatus>) {
        let (rows, own_id) = (self.rows.clone(), id.clone());
        let logged = Reply::new(move |status: DecisionStatus| {
            let DecisionStatus::Decided { decision, .. } = &status else {
                return reply.send(status);
            };
            let decision = *decision;
            let answer = Box::new(move || reply.send(status));
            enqueue(&rows, Row { id: own_id, decision, evidence: None, answer });
        });
        self.consensus.read(id, logged);
    }
}

struct Writer {
    table: Table,
    cluster: Option<Arc<dyn ReplicatedLog>>,
}

impl Writer {
    async fn run(mut self, mut queue: UnboundedReceiver<Row>) {
        let mut rows = Vec::new();
        let mut failed_at: Option<Instant> = None;
        while queue.recv_many(&mut rows, BATCH_ROWS_MAX).await > 0 {
            let columns = self.columns_of(&rows);
            let written = if failed_at.is_some_and(|at| at.elapsed() < PAUSE_AFTER_FAILURE) {
                Err("skipped because the previous write failed".to_owned())
            } else {
                let written = tokio::time::timeout(WRITE_TIMEOUT, self.table.write(&columns)).await;
                let written = written
                    .unwrap_or_else(|_| Err("the server did not respond in time".to_owned()));
                failed_at = written.is_err().then(Instant::now);
                written
            };
            if let Err(error) = written {
                let ids = columns.ids.join(", ");
                tracing::warn!(
                    error,
                    "could not write the decisions for {ids} to consensus_log; the decisions \
                     are still valid"
                );
            }
            for row in rows.drain(..) {
                (row.answer)();
            }
        }
    }

    fn columns_of(&self, rows: &[Row]) -> Columns {
        let mut columns = Columns::default();
        for row in rows {
            let mut made = None;
            if let Some(cluster) = &self.cluster {
                cluster.read_local(&mut |replica| made = replica.decision(&row.id));
            }
            let made = made.as_deref();
            let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
            let evidence = made.and_then(|made| made.evidence.to_plain_json().ok());
            columns.ids.push(row.id.to_string());
            columns.decisions.push(row.decision.as_str());
            columns.terms.push(made.map_or(0, |made| number(made.term)));
            columns.indexes.push(made.map(|made| number(made.index)));
            // JSONB cannot store NUL characters.
            let evidence = evidence.or_else(|| row.evidence.clone());
            columns.evidence.push(evidence.filter(|json| !json.contains("\\u0000")));
            columns.times.push(made.map(|made| made.decided_at.to_rfc3339()));
        }
        columns
    }
}
