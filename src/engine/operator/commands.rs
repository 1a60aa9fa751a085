//! Executes the commands that change a coordination: abort, resolve and redrive.
//!
//! Invariant: a command is reported as successful only after the journal has accepted its records.
//! If the coordination leaves this process first, the command is handled again from the start, and
//! its response comes from the journal.
//!
//! Handles commands for a coordination that this process does not drive.
//! They are passed to its owner (`forwarding`), and a workflow run gets a message. The abort of a
//! two-phase commit does not wait for the owner: it is written as a decision, after it has won in
//! the consensus service if there is one. That is safe, because the owner reports no outcome before
//! the decision is recorded. Invariant: an existing decision is never contradicted.
//!
//! Defers commands and requests until the entry with their id can accept them.
//! An entry cannot accept them while its begin record is unacknowledged, while it is being
//! suspended, or while it is reacquiring its locks after adoption. Invariant: a postponed task is
//! handled again when that state ends or the entry is removed. Otherwise it receives a response at
//! its deadline.
//!
//! Aborts a request that is still waiting for its locks or for a permit.
//! The same request may be waiting in another process, so the abort must take its id in the
//! journal. Invariant: the command succeeds only once that is on disk. The records have no owner,
//! so recovery finishes them if this process does not.

use std::sync::Arc;
use std::time::Duration;

use crate::base::reply::{Reply, answer_of};
use crate::base::tasks::SpawnBoxed;
use crate::consensus::{Begin, Consensus, DecisionStatus, Proposal};
use crate::journal::notices::Order;
use crate::journal::unstarted;
use crate::journal::{Append, StoredCoordination};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::intervention::Contradiction;
use crate::model::outcome::{
    Acknowledgement, CoordinationResult, Decision, Outcome, OutcomeKind, StoreSummary,
    TransactionState,
};
use crate::model::record::{Reason, Record};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;
use crate::participants::DeliveryCall;
use crate::protocol::operator::{self, Rejection, redrive_reason};
use crate::protocol::reused_id::Reader;
use crate::protocol::{Input, ProtocolError};

use super::queries::found_result;
use crate::engine::admission::intake::refuse;
use crate::engine::choreography::is_choreographed;
use crate::engine::core::{Core, Message, Submission};
use crate::engine::drive::EngineState;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::planted::Bug;
use crate::engine::recovery::followers::Follower;
use crate::engine::stores::calls::evidence_of;
use crate::engine::table::{Entry, SlotKey};
use crate::engine::visibility::Lookup;
use crate::engine::{Coordinator, Found, Waiter};

pub(crate) const NOT_WAITING: &str =
    "it is not waiting for an operator; wait for it to finish, or abort it";

/// How long an abort waits for a decision that it has caused, but cannot record.
const CANCEL_WAIT: Duration = Duration::from_secs(2);
const CANCEL_POLL: Duration = Duration::from_millis(20);

/// A command for one coordination.
pub(crate) enum Command {
    Abort { reason: String, reply: EngineReply<bool> },
    Resolve { decision: Decision, reason: String, is_mark: bool, waiter: Waiter },
    Redrive { operation_id: String, reason: Option<String>, reply: EngineReply<bool> },
}

impl Command {
    pub(crate) fn fail(self, error: EngineError) {
        match self {
            Self::Abort { reply, .. } | Self::Redrive { reply, .. } => reply.send(Err(error)),
            Self::Resolve { waiter, .. } => waiter.send(Err(error)),
        }
    }
}

impl Entry {
    /// Responds to the commands that have been executed. No record may be pending.
    pub(crate) fn confirm_commands(&mut self, core: &Core) {
        // Building a view is expensive, and usually there are no commands.
        if self.commands.is_empty() {
            return;
        }
        let view = self.machine.view();
        if view.decision == Some(Decision::Abort) {
            // The locks are held until every store has voted.
            let preparing =
                |it: &&StoreSummary| it.prepare_asked_at.is_some() && it.voted_at.is_none();
            let stores = view.stores.iter().filter(preparing);
            stores
                .filter_map(|it| core.ports.store(&it.store))
                .for_each(|it| it.cancel(self.id(), ""));
        }
        for command in std::mem::take(&mut self.commands) {
            match command {
                // A consensus service or a last resource may still respond with a commit.
                Command::Abort { .. } if view.decision.is_none() && self.machine.is_aborting() => {
                    self.commands.push(command);
                }
                Command::Abort { reply, .. } => reply.send(Ok(self.machine.is_aborting())),
                Command::Resolve { waiter, .. } => self.answer(core, vec![waiter], &view.outcome),
                Command::Redrive { reply, .. } => reply.send(Ok(true)),
            }
        }
    }

    /// Requeues the unconfirmed commands of an entry that has left the table.
    pub(crate) fn repeat_commands(&mut self, core: &Core) {
        for command in std::mem::take(&mut self.commands) {
            core.post(Message::Command { id: self.id().clone(), command });
        }
    }

    /// Requeues all tasks that are waiting for this entry, in order.
    pub(crate) fn release_postponed(&mut self, core: &Core) {
        for Postponed { task, .. } in std::mem::take(&mut self.postponed) {
            core.post(match task {
                Task::Command(command) => Message::Command { id: self.id().clone(), command },
                Task::Submit(submission) => Message::Submit(submission),
            });
        }
    }
}

impl Coordinator {
    /// Like [`Coordinator::resolve`], after an operator has repaired the stores that contradict the
    /// decision. They discard what they still have of the change.
    pub fn mark(&self, id: CoordinationId, decision: Decision, reason: String, waiter: Waiter) {
        let core = Arc::clone(&self.core);
        self.core.ports.runtime.spawn_boxed(async move {
            let mark = |waiter| {
                let command = Command::Resolve { decision, reason, is_mark: true, waiter };
                core.post(Message::Command { id: id.clone(), command });
            };
            let marked = async {
                let result = answer_of(mark).await?;
                core.discard_repaired(&id).await.map(|()| result)
            };
            waiter.send(marked.await);
        });
    }

    /// Aborts a saga of this process, because a store cannot end a step that has used up its time.
    pub fn fail_step(&self, id: CoordinationId, reason: String) {
        self.core.post_work(move |state, core| {
            if let Lookup::Beginning(key) | Lookup::Recorded(key) = state.table.lookup(&id) {
                core.post_input(key, Input::AbortRequested { is_for_step: true, reason });
            }
        });
    }
}

impl EngineState {
    pub(crate) fn command(&mut self, core: &Core, id: CoordinationId, command: Command) {
        match self.table.lookup(&id) {
            Lookup::Absent => {
                self.flush(core);
                core.command_elsewhere(id, command);
            }
            Lookup::Waiting(key) => self.withdraw(core, key, command),
            Lookup::Beginning(key) => self.postpone(key, Task::Command(command), None),
            Lookup::Recorded(key) => {
                let Some(entry) = self.table.get(key) else { return };
                let is_done =
                    matches!(command, Command::Abort { .. }) && entry.machine.is_aborting();
                let request = entry.machine.request();
                if entry.machine.run().is_some() {
                    core.command_run(id, command);
                } else if is_choreographed(request)
                    && let Command::Resolve { decision, reason, waiter, .. } = command
                {
                    let saga = (Arc::clone(request), entry.begin_time());
                    core.resolve_saga(saga, (decision, reason), waiter);
                } else if entry.locks.is_reacquiring && !is_done && !Bug::LosesRedrive.is_planted()
                {
                    // The state machine accepts no commands until it has reacquired its locks.
                    let until = core.clock.now() + core.ports.options.recovery_wait;
                    self.postpone(key, Task::Command(command), Some(until));
                } else {
                    self.apply(core, key, command);
                }
            }
        }
    }

    /// Passes a command to a recorded coordination.
    pub(crate) fn apply(&mut self, core: &Core, key: SlotKey, command: Command) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let now = core.clock.now();
        entry.stepped_at = now;
        let effects = match command {
            Command::Abort { reason, reply } => {
                let input = Input::AbortRequested { is_for_step: false, reason: reason.clone() };
                let Ok(effects) = entry.machine.step(now, input) else {
                    return reply.send(Ok(false));
                };
                if entry.machine.is_aborting() && !Bug::AcknowledgesAbortEarly.is_planted() {
                    entry.commands.push(Command::Abort { reason, reply });
                } else if let Some((last, _)) = entry.machine.last_resource()
                    && entry.machine.view().decision.is_none()
                {
                    core.cancel_last_resource(entry.machine.request(), last, reply);
                } else {
                    reply.send(Ok(entry.machine.is_aborting()));
                }
                effects
            }
            Command::Resolve { decision, reason, is_mark, waiter } => {
                let input = if is_mark
                    && entry.machine.request().kind == CoordinationType::TwoPhaseCommit
                {
                    Input::Marked { decision, reason: reason.clone() }
                } else {
                    Input::Resolved { decision, reason: reason.clone() }
                };
                let effects = match entry.machine.step(now, input) {
                    Ok(effects) => effects,
                    Err(error) => return waiter.send(Err(not_resolvable(entry.id(), &error))),
                };
                entry.commands.push(Command::Resolve { decision, reason, is_mark, waiter });
                effects
            }
            Command::Redrive { operation_id, reason, reply } => {
                let Some(step) = entry.machine.parked_step(&operation_id) else {
                    return reply.send(Ok(false));
                };
                let input = Input::Redriven { step, reason: reason.as_deref().map(redrive_reason) };
                let effects = entry.machine.step(now, input).unwrap_or_default();
                if effects.is_empty() && !Bug::LosesRedrive.is_planted() {
                    return reply.send(Err(not_resumed(entry.id(), operation_id)));
                }
                entry.commands.push(Command::Redrive { operation_id, reason, reply });
                effects
            }
        };
        self.effects(core, key, effects);
    }

    pub(crate) fn postpone(&mut self, key: SlotKey, task: Task, until: Option<Timestamp>) {
        let Some(entry) = self.table.get_mut(key) else { return };
        entry.postponed.push(Postponed { task, until });
        self.table.set_timer(key, until);
    }

    /// Responds to the postponed tasks whose deadline has passed.
    pub(crate) fn expire_postponed(&mut self, core: &Core, key: SlotKey, now: Timestamp) {
        let Some(entry) = self.table.get_mut(key) else { return };
        let is_due = |postponed: &mut Postponed| postponed.until.is_some_and(|at| at <= now);
        let due: Vec<Postponed> = entry.postponed.extract_if(.., is_due).collect();
        for Postponed { task, .. } in due {
            match task {
                Task::Command(command) => self.apply(core, key, command),
                Task::Submit(Submission { request, waiter, .. }) => {
                    let message = "not started: the journal has not yet confirmed whether an \
                        earlier request with this id was recorded; retry with the same id";
                    refuse(&request, waiter, "request.journal_unavailable", message.to_owned());
                }
            }
        }
    }

    /// Handles a command for a request that has not started.
    fn withdraw(&mut self, core: &Core, key: SlotKey, command: Command) {
        let (Some(entry), Some(this)) = (self.table.get_mut(key), core.this.upgrade()) else {
            return;
        };
        let (request, began_at) = (Arc::clone(entry.machine.request()), entry.machine.began_at());
        let (id, epoch) = (request.id.clone(), entry.machine.epoch());
        let (input, reason) = match command {
            Command::Abort { ref reason, .. } => (
                Input::AbortRequested { is_for_step: false, reason: reason.clone() },
                operator::Command::Abort.reason(reason),
            ),
            Command::Resolve { decision: decision @ Decision::Abort, ref reason, .. } => (
                Input::Resolved { decision, reason: reason.clone() },
                operator::Command::Resolve(decision).reason(reason),
            ),
            Command::Resolve { decision, reason, is_mark, waiter } => {
                let if_unknown = cannot_resolve(&id, &NOT_WAITING);
                return core.resolve_elsewhere(id, (decision, reason, is_mark), if_unknown, waiter);
            }
            Command::Redrive { .. } => return core.command_elsewhere(id, command),
        };
        let callers = Follower::of_entry(entry);
        if entry.is_queued() {
            self.abort_queued(core, key, &reason.code, reason.message.clone());
        } else {
            self.step(core, key, input);
        }
        let outcome = withdrawn_outcome(&request, &reason);
        core.ports.runtime.spawn_boxed(async move {
            let recorded = this.record_withdrawal(&request, epoch, reason).await;
            let result = this.result_of(&request, outcome.clone(), began_at);
            if matches!(recorded, Ok(true)) {
                Follower::respond_unstarted(callers, result.clone());
            } else {
                this.respond_unless_stored(request, callers, outcome, None, began_at);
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
    /// Handles a command for a coordination that this process does not drive.
    pub(crate) fn command_elsewhere(&self, id: CoordinationId, command: Command) {
        match command {
            Command::Abort { reason, reply } => self.abort_elsewhere(&id, reason, reply),
            Command::Resolve { decision, reason, is_mark, waiter } => {
                let if_unknown = EngineError::NotFound { id: id.to_string() };
                self.resolve_elsewhere(id, (decision, reason, is_mark), if_unknown, waiter);
            }
            Command::Redrive { operation_id, reason, reply } => {
                self.redrive_elsewhere(&operation_id, (Some(&id), reason), reply);
            }
        }
    }

    /// Requests an abort. Responds with whether the decision is abort.
    fn abort_elsewhere(&self, id: &CoordinationId, reason: String, reply: EngineReply<bool>) {
        let (this, same_id) = (self.this.clone(), id.clone());
        let found = reply.after(move |found: Option<Found>, reply| {
            match (found.map(|it| it.stored), this.upgrade()) {
                (Some(stored), Some(core)) if is_open_run(&stored) => {
                    core.command_run(same_id, Command::Abort { reason, reply });
                }
                (Some(stored), Some(core)) => core.decide_abort(&stored, &reason, reply),
                (None, Some(core)) => core.withdraw_elsewhere(same_id, reason, reply),
                (stored, None) => reply.send(Ok(stored.as_ref().is_some_and(is_aborting))),
            }
        });
        self.find_stored(id, found);
    }

    /// Aborts a request that is waiting in another process, if there is one.
    fn withdraw_elsewhere(
        self: Arc<Self>,
        id: CoordinationId,
        reason: String,
        reply: EngineReply<bool>,
    ) {
        self.ports.runtime.clone().spawn_boxed(async move {
            match unstarted::is_waiting(&*self.ports.journal, &id).await {
                Ok(false) => reply.send(Ok(false)),
                Ok(true) => self.pass_to_owner(id, (Order::Withdraw, Some(reason)), reply),
                Err(error) => reply.send(Err(error.into())),
            }
        });
    }

    /// Cancels the statements of a last resource, and responds with whether it has rolled back.
    fn cancel_last_resource(
        &self,
        request: &CoordinationRequest,
        last: usize,
        reply: EngineReply<bool>,
    ) {
        let (Some(store), Some(core)) =
            (self.ports.store(&request.stores[last]), self.this.upgrade())
        else {
            return reply.send(Ok(false));
        };
        let id = request.id.clone();
        store.cancel(&id, "");
        core.await_abort(id, reply);
    }

    /// Waits for a decision that is about to be made, and responds with whether it is abort.
    fn await_abort(self: Arc<Self>, id: CoordinationId, reply: EngineReply<bool>) {
        self.ports.runtime.clone().spawn_boxed(async move {
            let until = tokio::time::Instant::now() + CANCEL_WAIT;
            let decision = loop {
                tokio::time::sleep(CANCEL_POLL).await;
                let found = answer_of(|reply| self.describe(id.clone(), reply)).await;
                match found.map(|found| found.and_then(|it| it.stored.decision)) {
                    Ok(None) if tokio::time::Instant::now() < until => {}
                    decision => break decision,
                }
            };
            reply.send(decision.map(|it| it == Some(Decision::Abort)));
        });
    }

    /// Tells this service's stores to discard a commit that an operator has replaced by a repair.
    /// The sweep does the same, so nothing is lost if this fails.
    async fn discard_repaired(&self, id: &CoordinationId) -> Result<(), EngineError> {
        let found = answer_of(|reply| self.ports.journal.find(id.clone(), reply)).await?;
        let Some(stored) = found.filter(|it| it.decision == Some(Decision::Commit)) else {
            return Ok(());
        };
        let repaired: Vec<_> = stored.stores_with(&[Contradiction::Repaired]).cloned().collect();
        for name in repaired {
            let Some(store) = self.ports.store(&name).filter(|it| it.abilities().lists_prepared)
            else {
                continue;
            };
            let timeout = self.ports.options.commit_timeout;
            let attempt = self.attempt_for(&**store, stored.created_at);
            let call =
                DeliveryCall { id: id.clone(), timeout, attachment: None, receipt: None, attempt };
            let listed = answer_of(|reply| store.list_prepared(reply)).await;
            if listed.is_ok_and(|ids| !ids.contains(id)) {
                continue;
            }
            let answer = answer_of(|reply| store.abort(call, reply)).await;
            if !matches!(answer, Acknowledgement::Done | Acknowledgement::NeverPrepared) {
                tracing::warn!(
                    coordination = %id,
                    store = %name,
                    "the store has not yet discarded the change that it rejected; will retry"
                );
            }
        }
        Ok(())
    }

    /// Handles an operator's decision. Responds with `if_unknown` if the journal does not know the
    /// id.
    fn resolve_elsewhere(
        &self,
        id: CoordinationId,
        (decision, reason, is_mark): (Decision, String, bool),
        if_unknown: EngineError,
        waiter: Waiter,
    ) {
        let (same_id, this) = (id.clone(), self.this.clone());
        let reply = waiter.after(move |found: Option<Found>, waiter| {
            let Some(Found { stored, .. }) = found else { return waiter.send(Err(if_unknown)) };
            let Some(core) = this.upgrade() else { return };
            if is_open_run(&stored) {
                let command = Command::Resolve { decision, reason, is_mark, waiter };
                return core.command_run(same_id, command);
            }
            if let Some(outcome) = &stored.outcome {
                let agrees = stored.decision == Some(decision);
                let result = agrees.then(|| found_result(&stored));
                return waiter.send(result.ok_or_else(|| already_finished(&same_id, outcome)));
            }
            if is_choreographed(&stored.request) {
                let saga = (stored.request, stored.created_at);
                return core.resolve_saga(saga, (decision, reason), waiter);
            }
            // The caller applies a held change first, which needs its store.
            let lacks_store =
                stored.stores_with(&[Contradiction::Held]).any(|it| core.ports.store(it).is_none());
            if lacks_store && !is_mark && decision == Decision::Commit {
                return waiter.send(Err(cannot_resolve(&same_id, &Rejection::Held)));
            }
            let order = if is_mark { Order::Mark(decision) } else { Order::Resolve(decision) };
            let (id, same) = (same_id.clone(), Arc::clone(&core));
            let read = waiter.after(move |_: bool, waiter| same.result_in_journal(&id, waiter));
            core.pass_to_owner(same_id, (order, Some(reason)), read);
        });
        self.find_stored(&id, reply);
    }

    fn result_in_journal(&self, id: &CoordinationId, waiter: Waiter) {
        let unknown = EngineError::NotFound { id: id.to_string() };
        let result = |found: Result<Option<Found>, EngineError>| -> Result<CoordinationResult, _> {
            found?.map(|it| found_result(&it.stored)).ok_or(unknown)
        };
        self.find_stored(id, waiter.from_answer(result));
    }

    /// Aborts a coordination that another process may be driving, unless it decides first.
    fn decide_abort(&self, stored: &StoredCoordination, reason: &str, reply: EngineReply<bool>) {
        let Some(record) = operator::abort_next_to_owner(stored, reason) else {
            use CoordinationType::{SagaOrchestration, TwoPhaseCommit};
            // After the votes, the owner would also respond that it is too late.
            let is_open =
                stored.decision.is_none() && stored.completed_at.is_none() && !stored.is_prepared();
            if is_open && matches!(stored.request.kind, TwoPhaseCommit | SagaOrchestration) {
                let command = (Order::Abort, Some(reason.to_owned()));
                return self.pass_to_owner(stored.request.id.clone(), command, reply);
            }
            return reply.send(Ok(is_aborting(stored)));
        };
        let (id, epoch) = (stored.request.id.clone(), stored.epoch);
        let (this, same_id, command) =
            (self.this.clone(), id.clone(), (Order::Abort, Some(reason.to_owned())));
        let reply = reply.from_answer(move |is_aborted: Result<bool, EngineError>| {
            // Otherwise the owner would notice the decision only once all stores have voted.
            if let Some(core) = this.upgrade().filter(|_| is_aborted == Ok(true)) {
                core.pass_to_owner(same_id, command, Reply::new(drop));
            }
            is_aborted
        });
        let Some(consensus) = self.ports.consensus.clone() else {
            return self.record_abort(&id, epoch, record, reply);
        };
        let this = self.this.clone();
        let begin = Begin::new(self.ports.journal.cluster(), stored.created_at);
        self.ports.runtime.spawn_boxed(async move {
            if !wins_abort(&*consensus, &id, begin).await {
                return reply.send(Ok(false));
            }
            match Self::running(&this) {
                Some(core) => core.record_abort(&id, epoch, record, reply),
                None => reply.send(Err(EngineError::Closed)),
            }
        });
    }

    /// Records the decision and reads it back, because another process may have decided first.
    fn record_abort(
        &self,
        id: &CoordinationId,
        epoch: u32,
        record: Record,
        reply: EngineReply<bool>,
    ) {
        let append = Append::forced(id.clone(), epoch, self.clock.now(), record);
        self.ports.journal.append(&mut vec![append]);
        let this = self.this.clone();
        let reply = reply.after(move |found: Option<Found>, reply| {
            match (found.map(|it| it.stored), this.upgrade()) {
                // The votes came first, so only the owner can record what the cluster has decided.
                (Some(stored), Some(core)) if stored.is_prepared() => {
                    core.await_abort(stored.request.id.clone(), reply);
                }
                (stored, _) => {
                    reply.send(Ok(stored.is_some_and(|it| it.decision == Some(Decision::Abort))));
                }
            }
        });
        self.find_stored(id, reply);
    }

    /// Returns false if a coordination has begun with the request's id.
    pub(crate) async fn record_withdrawal(
        &self,
        request: &CoordinationRequest,
        epoch: u32,
        reason: Reason,
    ) -> Result<bool, EngineError> {
        let outcome = withdrawn_outcome(request, &reason);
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

fn withdrawn_outcome(request: &CoordinationRequest, reason: &Reason) -> Outcome {
    Outcome {
        kind: OutcomeKind::Aborted,
        state: TransactionState::Aborted,
        ..Outcome::refused(&reason.code, reason.message.clone(), request.operations.len())
    }
}

/// Proposes to abort, and returns whether that is the decision of the consensus service.
async fn wins_abort(consensus: &dyn Consensus, id: &CoordinationId, begin: Begin) -> bool {
    // Only the owner knows the votes.
    let evidence = evidence_of(Vec::new(), &begin);
    let proposal = answer_of(|reply| consensus.propose(id, Decision::Abort, evidence, reply)).await;
    if proposal == Proposal::Taken {
        return true;
    }
    let reader = Reader { begin, proposed: Some(Decision::Abort), is_vetoed: false };
    let status = reader.status(answer_of(|reply| consensus.read_verdict(id, reply)).await);
    matches!(status, DecisionStatus::Decided { decision: Decision::Abort, .. })
}

pub(crate) fn cannot_resolve(id: &CoordinationId, reason: &impl ToString) -> EngineError {
    EngineError::CannotResolve { id: id.to_string(), reason: reason.to_string() }
}

pub(crate) fn already_finished(id: &CoordinationId, outcome: &Outcome) -> EngineError {
    cannot_resolve(id, &Rejection::Finished(outcome.state))
}

/// Explains why a state machine has rejected an operator's decision.
pub(crate) fn not_resolvable(id: &CoordinationId, error: &ProtocolError) -> EngineError {
    match error {
        ProtocolError::Impossible { input: "Marked", .. } => {
            let reason =
                "its decision is still being sent to a store; wait until every store has responded";
            cannot_resolve(id, &reason)
        }
        ProtocolError::Impossible { .. } => cannot_resolve(id, &NOT_WAITING),
        other => cannot_resolve(id, other),
    }
}

fn not_resumed(id: &CoordinationId, operation: String) -> EngineError {
    let reason = format!(
        "coordination '{id}' is being recovered and is still waiting for its locks; find the lock \
         holders with `unanimity locks`, then redrive the coordination again"
    );
    EngineError::CannotRedrive { operation, reason }
}

fn is_open_run(stored: &StoredCoordination) -> bool {
    stored.request.is_workflow_run() && stored.completed_at.is_none()
}

pub(crate) fn is_aborting(stored: &StoredCoordination) -> bool {
    stored.decision == Some(Decision::Abort) && stored.completed_at.is_none()
}

/// A task that can be postponed.
pub(crate) enum Task {
    Command(Command),
    /// A different request with the entry's id.
    Submit(Submission),
}

pub(crate) struct Postponed {
    task: Task,
    pub(crate) until: Option<Timestamp>,
}

impl Postponed {
    pub(crate) fn fail(self, error: EngineError) {
        match self.task {
            Task::Command(command) => command.fail(error),
            Task::Submit(submission) => submission.waiter.send(Err(error)),
        }
    }
}
