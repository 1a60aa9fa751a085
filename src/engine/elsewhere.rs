//! Handles commands for a coordination that this process does not drive.
//!
//! An abort is written as a decision to the shared journal. The owning process finds it when it
//! tries to record its own decision, and follows it. A workflow run gets a message instead.
//! Invariants: only a two-phase commit is aborted
//! this way, because its process reports no outcome before the decision is recorded. An existing
//! decision is never contradicted.

use crate::journal::{Append, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::outcome::{Decision, TransactionState};
use crate::model::record::{Reason, Record};
use crate::model::request::CoordinationType;

use super::commands::{Command, already_finished, cannot_resolve};
use super::core::Core;
use super::error::{EngineError, EngineReply};
use super::queries::found_result;
use super::{Found, Waiter};

impl Core {
    /// Requests an abort. Responds with whether the decision is abort.
    pub(super) fn abort_elsewhere(
        &self,
        id: &CoordinationId,
        reason: String,
        reply: EngineReply<bool>,
    ) {
        let (this, same_id) = (self.this.clone(), id.clone());
        let found = reply.after(move |found: Option<Found>, reply| {
            let Some(Found { stored, .. }) = found else { return reply.send(Ok(false)) };
            match this.upgrade() {
                Some(core) if is_open_run(&stored) => {
                    core.command_run(same_id, Command::Abort { reason, reply });
                }
                Some(core) if core.may_abort(&stored) => core.decide_abort(&stored, reason, reply),
                _ => reply.send(Ok(is_aborting(&stored))),
            }
        });
        self.find_stored(id, found);
    }

    /// Handles an operator's decision. It succeeds only if the journal already has the same
    /// decision and nothing is waiting for an operator. Responds with `if_unknown` if the journal
    /// does not know the id.
    pub(super) fn resolve_elsewhere(
        &self,
        id: CoordinationId,
        (decision, reason): (Decision, String),
        if_unknown: EngineError,
        waiter: Waiter,
    ) {
        let (same_id, this) = (id.clone(), self.this.clone());
        let reply = waiter.after(move |found: Option<Found>, waiter| {
            let Some(Found { stored, .. }) = found else { return waiter.send(Err(if_unknown)) };
            if let Some(core) = this.upgrade().filter(|_| is_open_run(&stored)) {
                return core.command_run(same_id, Command::Resolve { decision, reason, waiter });
            }
            let is_parked = stored.outcome.is_none() && stored.state == TransactionState::Failed;
            if stored.decision == Some(decision) && !is_parked {
                return waiter.send(Ok(found_result(&stored)));
            }
            let reason = "another live process is running it; resolve it in that process";
            waiter.send(Err(match &stored.outcome {
                Some(outcome) => already_finished(&same_id, outcome),
                None => cannot_resolve(&same_id, &reason),
            }));
        });
        self.find_stored(&id, reply);
    }

    /// Whether the journal can abort it directly. It cannot if a consensus service or a last
    /// resource must decide first.
    fn may_abort(&self, stored: &StoredCoordination) -> bool {
        self.ports.consensus.is_none()
            && stored.request.kind == CoordinationType::TwoPhaseCommit
            && stored.request.last_resource().is_none()
            && stored.decision.is_none()
            && stored.completed_at.is_none()
    }

    /// Records the decision and reads it back, because another process may have decided first.
    fn decide_abort(&self, stored: &StoredCoordination, reason: String, reply: EngineReply<bool>) {
        let message = format!("aborted on request: {reason}");
        let recorded = Some(Reason::new("transaction.aborted.requested", message));
        let record = Record::decision(Decision::Abort, recorded);
        let append =
            Append::forced(stored.request.id.clone(), stored.epoch, self.clock.now(), record);
        self.ports.journal.append(&mut vec![append]);
        let is_abort = |found: Found| found.stored.decision == Some(Decision::Abort);
        let reply = reply.from_answer(move |found: Result<Option<Found>, EngineError>| {
            Ok(found?.is_some_and(is_abort))
        });
        self.find_stored(&stored.request.id, reply);
    }
}

fn is_open_run(stored: &StoredCoordination) -> bool {
    stored.request.is_workflow_run() && stored.completed_at.is_none()
}

pub(super) fn is_aborting(stored: &StoredCoordination) -> bool {
    stored.decision == Some(Decision::Abort) && stored.completed_at.is_none()
}
