//! Aborts a request that is still waiting for its locks or for a permit.
//!
//! The same request may be waiting in another process, so the abort must take its id in the
//! journal. Invariant: the command succeeds only once that is on disk. The records have no owner,
//! so recovery finishes them if this process does not.

use std::sync::Arc;

use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::journal::Append;
use crate::model::ids::InstanceId;
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::record::{Reason, Record};
use crate::model::request::CoordinationRequest;
use crate::protocol::Input;

use super::commands::{Command, NOT_WAITING, cannot_resolve};
use super::core::{Core, Message};
use super::drive::EngineState;
use super::error::EngineError;
use super::followers::Follower;
use super::table::SlotKey;

impl EngineState {
    /// Handles a command for a request that has not started.
    pub(super) fn withdraw(&mut self, core: &Core, key: SlotKey, command: Command) {
        let (Some(entry), Some(this)) = (self.table.get_mut(key), core.this.upgrade()) else {
            return;
        };
        let (request, began_at) = (Arc::clone(entry.machine.request()), entry.machine.began_at());
        let (id, epoch) = (request.id.clone(), entry.machine.epoch());
        let (input, reason) = match command {
            Command::Abort { ref reason, .. } => (
                Input::AbortRequested { is_for_step: false, reason: reason.clone() },
                Reason::new(
                    "transaction.aborted.requested",
                    format!("aborted on request: {reason}"),
                ),
            ),
            Command::Resolve { decision: decision @ Decision::Abort, ref reason, .. } => (
                Input::Resolved { decision, reason: reason.clone() },
                Reason::new("transaction.resolved", format!("resolved by an operator: {reason}")),
            ),
            Command::Resolve { decision, reason, waiter } => {
                let if_unknown = cannot_resolve(&id, &NOT_WAITING);
                return core.resolve_elsewhere(id, (decision, reason), if_unknown, waiter);
            }
            Command::Redrive { .. } => return core.command_elsewhere(id, command),
        };
        let callers = Follower::of_entry(entry);
        if entry.is_queued() {
            self.abort_queued(core, key, &reason.code, reason.message.clone());
        } else {
            self.step(core, key, input);
        }
        let outcome = Outcome {
            kind: OutcomeKind::Aborted,
            state: TransactionState::Aborted,
            ..Outcome::refused(&reason.code, reason.message.clone(), request.operations.len())
        };
        core.ports.runtime.spawn_boxed(async move {
            let recorded = this.record_withdrawal(&request, epoch, reason, outcome.clone()).await;
            let result = this.result_of(&request, outcome.clone(), began_at);
            if matches!(recorded, Ok(true)) {
                for caller in callers {
                    caller.waiter.send(Ok(result.clone()));
                }
            } else {
                this.respond_unless_stored(request, callers, outcome, began_at);
            }
            match (recorded, command) {
                (Err(error), command) => command.fail(error),
                (Ok(true), Command::Abort { reply, .. }) => reply.send(Ok(true)),
                (Ok(true), Command::Resolve { waiter, .. }) => waiter.send(Ok(result)),
                (Ok(_), command) => this.command_elsewhere(id, command),
            }
        });
    }
}

impl Core {
    /// Returns false if a coordination has begun with the request's id.
    async fn record_withdrawal(
        &self,
        request: &CoordinationRequest,
        epoch: u32,
        reason: Reason,
        outcome: Outcome,
    ) -> Result<bool, EngineError> {
        let write = |record| {
            let append = Append::forced(request.id.clone(), epoch, self.clock.now(), record);
            answer_of(move |reply| self.post(Message::Send(append, reply)))
        };
        let withdrawn = Arc::new(request.withdrawn());
        let is_open = write(Record::begin(withdrawn, InstanceId::nobody(), epoch, vec![])).await?;
        let found = answer_of(|reply| self.find_stored(&request.id, reply)).await?;
        let is_withdrawn = found.is_some_and(|found| found.stored.request.is_withdrawn());
        if is_withdrawn && is_open {
            write(Record::decision(Decision::Abort, Some(reason))).await?;
            write(Record::End { outcome, stores: Vec::new(), steps: Vec::new() }).await?;
        }
        Ok(is_withdrawn)
    }
}
