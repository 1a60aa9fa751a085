//! Executes the commands that change a coordination: abort, resolve and redrive.
//!
//! Invariant: a command is reported as successful only after the journal has accepted its records.
//! If the coordination leaves this process first, the command is handled again from the start, and
//! its response comes from the journal.
//!
//! Handles commands for a coordination that this process does not drive.
//! An abort is written as a decision to the shared journal, after it has won in the consensus
//! service if there is one. The owning process finds it when it tries to make its own decision, and
//! follows it. A workflow run gets a message instead.
//! Invariants: only a two-phase commit is aborted
//! this way, because its process reports no outcome before the decision is recorded. An existing
//! decision is never contradicted.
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

use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::consensus::{Begin, Consensus, DecisionStatus, Proposal};
use crate::journal::{Append, StoredCoordination};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::record::{Reason, Record};
use crate::model::request::CoordinationRequest;
use crate::model::time::Timestamp;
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

/// A command for one coordination.
pub(crate) enum Command {
    Abort { reason: String, reply: EngineReply<bool> },
    Resolve { decision: Decision, reason: String, waiter: Waiter },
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
                    && let Command::Resolve { decision, reason, waiter } = command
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
                } else {
                    reply.send(Ok(entry.machine.is_aborting()));
                }
                effects
            }
            Command::Resolve { decision, reason, waiter } => {
                let input = Input::Resolved { decision, reason: reason.clone() };
                let effects = match entry.machine.step(now, input) {
                    Ok(effects) => effects,
                    Err(error) => return waiter.send(Err(not_resolvable(entry.id(), &error))),
                };
                entry.commands.push(Command::Resolve { decision, reason, waiter });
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
            Command::Resolve { decision, reason, waiter } => {
                let if_unknown = EngineError::NotFound { id: id.to_string() };
                self.resolve_elsewhere(id, (decision, reason), if_unknown, waiter);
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
            let Some(Found { stored, .. }) = found else { return reply.send(Ok(false)) };
            match this.upgrade() {
                Some(core) if is_open_run(&stored) => {
                    core.command_run(same_id, Command::Abort { reason, reply });
                }
                Some(core) => core.decide_abort(&stored, &reason, reply),
                None => reply.send(Ok(is_aborting(&stored))),
            }
        });
        self.find_stored(id, found);
    }

    /// Handles an operator's decision. It succeeds only if the journal already has the same
    /// decision and nothing is waiting for an operator. Responds with `if_unknown` if the journal
    /// does not know the id.
    fn resolve_elsewhere(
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
            let is_open_saga = is_choreographed(&stored.request) && stored.completed_at.is_none();
            if let Some(core) = this.upgrade().filter(|_| is_open_saga) {
                let saga = (stored.request, stored.created_at);
                return core.resolve_saga(saga, (decision, reason), waiter);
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

    /// Aborts a coordination that another process may be driving, unless it decides first.
    fn decide_abort(&self, stored: &StoredCoordination, reason: &str, reply: EngineReply<bool>) {
        let Some(record) = operator::abort_next_to_owner(stored, reason) else {
            return reply.send(Ok(is_aborting(stored)));
        };
        let (id, epoch) = (stored.request.id.clone(), stored.epoch);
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
        let is_abort = |found: Found| found.stored.decision == Some(Decision::Abort);
        let reply = reply.from_answer(move |found: Result<Option<Found>, EngineError>| {
            Ok(found?.is_some_and(is_abort))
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
