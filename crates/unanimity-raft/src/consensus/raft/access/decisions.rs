//! The calls that concern decisions, and how a node executes them for its own process or a client.
//!
//! Invariant: every call is idempotent, so one whose response was lost may be sent to another node.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::base::reply::Reply;
use crate::cluster::{self, ClusterError};
use crate::consensus::raft::node::Inner;
use crate::consensus::{BEGIN_KEY, Begin, DecisionStatus, Proposal, Verdict};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::Decision;
use crate::model::value::Value;
use crate::protocol::replica::{Answer, Command, StandingDecision};

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::consensus::raft) enum DecisionCall {
    Propose { id: CoordinationId, decision: Decision, evidence: Value },
    Read(CoordinationId),
    Forget(Vec<(CoordinationId, String)>),
}

/// The final decision for the call's id, if there is one.
pub(in crate::consensus::raft) type Outcome = Result<Option<Arc<StandingDecision>>, ClusterError>;

impl DecisionCall {
    pub(in crate::consensus::raft) fn forget(ended: Vec<(CoordinationId, Begin)>) -> Self {
        Self::Forget(ended.into_iter().map(|(id, begin)| (id, begin.to_string())).collect())
    }
}

impl Inner {
    pub(in crate::consensus::raft) fn execute(&self, call: DecisionCall, reply: Reply<Outcome>) {
        let command = match call {
            DecisionCall::Read(id) => {
                return self.read(Box::new(move |replica| {
                    reply.send(cluster::query(replica, |replica| replica.decision(&id)));
                }));
            }
            DecisionCall::Propose { id, decision, evidence } => {
                Command::Decide { id, decision, evidence }
            }
            DecisionCall::Forget(_) if !self.has_member(&self.options.node_id) => {
                let message = "it has not joined the cluster yet".to_owned();
                return reply.send(Err(ClusterError::Behind { message }));
            }
            DecisionCall::Forget(decisions) => Command::ForgetDecisions { decisions },
        };
        let standing = |answers: Result<Vec<Answer>, ClusterError>| match answers?.pop() {
            Some(Answer::Standing(made)) => Ok(Some(made)),
            _ => Ok(None),
        };
        self.propose(vec![command], reply.from_answer(standing));
    }
}

/// Converts the outcome of proposing `decision`.
pub(in crate::consensus::raft) fn as_proposal(
    decision: Decision,
    reply: Reply<Proposal>,
) -> Reply<Outcome> {
    reply.from_answer(move |outcome: Outcome| match outcome {
        Ok(Some(made)) if made.decision == decision => Proposal::Taken,
        _ => Proposal::NotTaken,
    })
}

/// Converts the outcome of a read.
pub(in crate::consensus::raft) fn verdict_of(outcome: Outcome) -> Verdict {
    let (status, begin) = match outcome {
        Err(_) => (DecisionStatus::Unknown, None),
        Ok(None) => (DecisionStatus::Open, None),
        Ok(Some(made)) => {
            let (decision, read_only) = (made.decision, read_only_in(&made.evidence));
            let begin = made.evidence.get(BEGIN_KEY).and_then(Value::as_text);
            (DecisionStatus::Decided { decision, read_only }, begin.and_then(Begin::parse))
        }
    };
    Verdict { status, begin }
}

/// The stores that voted read-only, according to the evidence.
fn read_only_in(evidence: &Value) -> Vec<StoreName> {
    let Some(Value::Map(votes)) = evidence.get("votes") else { return Vec::new() };
    let read_only = votes.iter().filter(|(_, vote)| vote.as_text() == Some("READ_ONLY"));
    read_only.filter_map(|(store, _)| StoreName::new(store).ok()).collect()
}
