//! Copies a consensus service's decisions into the `consensus_log` table, for audit queries.
//!
//! The engine never reads the table, and the consensus service remains authoritative. Invariant: a
//! row is written no later than the journal's record of its decision, so a row that is missed in a
//! crash is written when recovery reads the decision.

use std::sync::Arc;

use tokio::runtime::Handle;

use crate::base::reply::Reply;
use crate::base::tasks::SpawnBoxed;
use crate::cluster::{ClusterError, ClusterView};
use crate::consensus::{Begin, Consensus, DecisionStatus, Proposal, Verdict};
use crate::db::decision_table::{DecisionTable, Row, Then};
use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::value::Value;

/// Wraps `consensus` so that its decisions are copied into the journal's `table`. If the service is
/// a Raft cluster, `cluster` supplies their terms and indexes.
pub fn with_consensus_log(
    consensus: Arc<dyn Consensus>,
    cluster: Option<Arc<dyn ClusterView>>,
    table: Arc<dyn DecisionTable>,
    runtime: &Handle,
) -> Arc<dyn Consensus> {
    Arc::new(Logged {
        consensus,
        rows: Arc::new(Rows { cluster, table }),
        runtime: runtime.clone(),
    })
}

struct Logged {
    consensus: Arc<dyn Consensus>,
    rows: Arc<Rows>,
    runtime: Handle,
}

struct Rows {
    cluster: Option<Arc<dyn ClusterView>>,
    table: Arc<dyn DecisionTable>,
}

type Write = fn(&(dyn DecisionTable + 'static), Row, Then);

impl Logged {
    /// A reply that writes the row of a decision that was taken, and then sends `reply`.
    fn logging(
        &self,
        (id, decision): (&CoordinationId, Decision),
        evidence: &Value,
        write: Write,
        reply: Reply<Proposal>,
    ) -> Reply<Proposal> {
        let (rows, id, evidence) = (Arc::clone(&self.rows), id.clone(), evidence.clone());
        Reply::new(move |proposal: Proposal| match proposal {
            Proposal::Taken => {
                let row = rows.row(&id, decision, Some(&evidence));
                write(&*rows.table, row, Box::new(move || reply.send(proposal)));
            }
            Proposal::NotTaken => reply.send(proposal),
        })
    }
}

impl Consensus for Logged {
    fn is_built_in(&self) -> bool {
        self.consensus.is_built_in()
    }

    fn note_lost_journal(&self, process: &str) {
        self.consensus.note_lost_journal(process);
    }

    fn propose(
        &self,
        id: &CoordinationId,
        decision: Decision,
        evidence: Value,
        reply: Reply<Proposal>,
    ) {
        let reply =
            self.logging((id, decision), &evidence, DecisionTable::write_with_journal, reply);
        self.consensus.propose(id, decision, evidence, reply);
    }

    fn copy(
        &self,
        id: &CoordinationId,
        decision: Decision,
        evidence: Value,
        reply: Reply<Proposal>,
    ) {
        let reply = self.logging((id, decision), &evidence, DecisionTable::write, reply);
        self.consensus.copy(id, decision, evidence, reply);
    }

    fn read(&self, id: &CoordinationId, reply: Reply<DecisionStatus>) {
        self.read_verdict(id, reply.from_answer(|verdict: Verdict| verdict.status));
    }

    fn read_verdict(&self, id: &CoordinationId, reply: Reply<Verdict>) {
        let (rows, own_id, runtime) = (Arc::clone(&self.rows), id.clone(), self.runtime.clone());
        let logged = Reply::new(move |verdict: Verdict| {
            let DecisionStatus::Decided { decision, .. } = verdict.status else {
                return reply.send(verdict);
            };
            // A node responds to a read while its replica is locked.
            runtime.spawn_boxed(async move {
                let row = rows.row(&own_id, decision, None);
                rows.table.write(row, Box::new(move || reply.send(verdict)));
            });
        });
        self.consensus.read_verdict(id, logged);
    }

    fn forget(&self, ended: Vec<(CoordinationId, Begin)>, reply: Reply<Result<(), ClusterError>>) {
        self.consensus.forget(ended, reply);
    }
}

impl Rows {
    fn row(&self, id: &CoordinationId, decision: Decision, proposed: Option<&Value>) -> Row {
        let made = self.cluster.as_ref().and_then(|cluster| cluster.known_decision(id));
        let made = made.as_deref();
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        let evidence = made.map(|made| &made.evidence).or(proposed);
        let evidence = evidence.and_then(|evidence| evidence.to_plain_json().ok());
        Row {
            id: id.to_string(),
            decision: decision.as_str(),
            term: made.map_or(0, |made| number(made.term)),
            index: made.map(|made| number(made.index)),
            // JSONB cannot store NUL characters.
            evidence: evidence.filter(|json| !json.contains("\\u0000")),
            time: made.map(|made| made.decided_at.to_rfc3339()),
        }
    }
}
