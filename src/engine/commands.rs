//! Executes the commands that change a coordination: abort, resolve and redrive.
//!
//! Invariant: a command is reported as successful only after the journal has accepted its records.
//! If the coordination leaves this process first, the command is handled again from the start, and
//! its response comes from the journal.

use crate::model::ids::CoordinationId;
use crate::model::outcome::{Decision, Outcome};
use crate::protocol::{Input, ProtocolError};

use super::core::{Core, Message};
use super::drive::EngineState;
use super::error::{EngineError, EngineReply};
use super::operator::redrive_reason;
use super::planted::Bug;
use super::postponed::Task;
use super::standing::Lookup;
use super::table::{Entry, SlotKey};
use super::{Coordinator, Waiter};

pub(super) const NOT_WAITING: &str =
    "it is not waiting for an operator; wait for it to finish, or abort it";

/// A command for one coordination.
pub(super) enum Command {
    Abort { reason: String, reply: EngineReply<bool> },
    Resolve { decision: Decision, reason: String, waiter: Waiter },
    Redrive { operation_id: String, reason: Option<String>, reply: EngineReply<bool> },
}

impl Command {
    pub(super) fn fail(self, error: EngineError) {
        match self {
            Self::Abort { reply, .. } | Self::Redrive { reply, .. } => reply.send(Err(error)),
            Self::Resolve { waiter, .. } => waiter.send(Err(error)),
        }
    }
}

impl Entry {
    /// Responds to the commands that have been executed. No record may be pending.
    pub(super) fn confirm_commands(&mut self, core: &Core) {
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
    pub(super) fn repeat_commands(&mut self, core: &Core) {
        for command in std::mem::take(&mut self.commands) {
            core.post(Message::Command { id: self.id().clone(), command });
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
    pub(super) fn command(&mut self, core: &Core, id: CoordinationId, command: Command) {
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
                if entry.machine.run().is_some() {
                    core.command_run(id, command);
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
    pub(super) fn apply(&mut self, core: &Core, key: SlotKey, command: Command) {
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
                let input = Input::Redriven { step, reason: reason.clone().map(redrive_reason) };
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
}

impl Core {
    /// Handles a command for a coordination that this process does not drive.
    pub(super) fn command_elsewhere(&self, id: CoordinationId, command: Command) {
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
}

pub(super) fn cannot_resolve(id: &CoordinationId, reason: &impl ToString) -> EngineError {
    EngineError::CannotResolve { id: id.to_string(), reason: reason.to_string() }
}

pub(super) fn already_finished(id: &CoordinationId, outcome: &Outcome) -> EngineError {
    cannot_resolve(id, &format!("it has already finished as {}", outcome.state.as_str()))
}

/// Explains why a state machine has rejected an operator's decision.
pub(super) fn not_resolvable(id: &CoordinationId, error: &ProtocolError) -> EngineError {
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
