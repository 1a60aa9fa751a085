//! The interface to a consensus service, which stores the first decision for each coordination.
//!
//! With such a service, a decision is agreed there before the journal records it. An implementation
//! has these duties: the first decision proposed for an id wins until it is forgotten.
//! [`Proposal::Taken`] means that this exact decision is durable. A lost response is reported as
//! "not taken" for a proposal, and as [`DecisionStatus::Unknown`] for a read, which the engine
//! retries. Every method returns immediately.

use crate::base::reply::{Lost, Reply};
use crate::cluster::ClusterError;
use crate::model::ids::CoordinationId;
use crate::model::outcome::Decision;
use crate::model::value::Value;
pub use crate::protocol::DecisionStatus;
pub use crate::protocol::reused_id::{BEGIN_KEY, Begin, Verdict};

/// The result of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proposal {
    /// This decision is durable and final.
    Taken,
    /// Another decision won, or the result is unknown.
    NotTaken,
}

impl Lost for Proposal {
    fn lost() -> Self {
        Self::NotTaken
    }
}

impl Lost for DecisionStatus {
    fn lost() -> Self {
        Self::Unknown
    }
}

impl Lost for Verdict {
    fn lost() -> Self {
        Self { status: DecisionStatus::Unknown, begin: None }
    }
}

/// Stores the first decision for each coordination.
pub trait Consensus: Send + Sync {
    /// Proposes a decision, along with the evidence for it.
    fn propose(
        &self,
        id: &CoordinationId,
        decision: Decision,
        evidence: Value,
        reply: Reply<Proposal>,
    );

    /// Like [`Self::propose`], for a decision that the journal already has.
    fn copy(
        &self,
        id: &CoordinationId,
        decision: Decision,
        evidence: Value,
        reply: Reply<Proposal>,
    ) {
        self.propose(id, decision, evidence, reply);
    }

    /// Whether this is the package's own cluster. Only a custom service is asked to decide the hops
    /// of choreographed sagas, for which the journal's first decision is enough.
    fn is_built_in(&self) -> bool {
        false
    }

    /// Notes that the service in this process cannot use its journal, which it cannot record
    /// there. The service repeats this every second for as long as that is the case.
    fn note_lost_journal(&self, _process: &str) {}

    /// Reads the decision of a coordination.
    fn read(&self, id: &CoordinationId, reply: Reply<DecisionStatus>);

    /// Like [`Self::read`], with the [`BEGIN_KEY`] of the evidence if the service keeps that.
    fn read_verdict(&self, id: &CoordinationId, reply: Reply<Verdict>) {
        self.read(id, reply.from_answer(|status| Verdict { status, begin: None }));
    }

    /// Removes the decisions that were proposed for exactly these begins, if the service can do so.
    /// The coordinations must have finished.
    fn forget(&self, _ended: Vec<(CoordinationId, Begin)>, reply: Reply<Result<(), ClusterError>>) {
        reply.send(Ok(()));
    }
}
