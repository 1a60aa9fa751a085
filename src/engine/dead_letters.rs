//! Lists the steps that have exhausted their retries, and redrives them on request.
//!
//! Invariant: dead letters are derived from the records of open coordinations. No separate list is
//! stored.

use std::sync::{Arc, Mutex};

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::journal::runs::RunFilter;
use crate::journal::{HistoryFilter, Journal, JournalError, StoredCoordination};
use crate::model::history::CallNumber;
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::TransactionState;
use crate::model::run::{MessageBody, RunState, call_id};
use crate::model::step::{StepState, StepSummary, Work};
use crate::model::time::Timestamp;
use crate::model::value::Text;

use super::Coordinator;
use super::commands::Command;
use super::core::Core;
use super::drive::EngineState;
use super::error::EngineError;
use super::projections::with_projections;
use super::table::Entry;

/// A parked step.
#[derive(Clone, Debug, PartialEq)]
pub struct DeadLetter {
    /// The coordination id.
    pub coordination: CoordinationId,
    /// The operation id.
    pub operation_id: String,
    /// The store that was called.
    pub store: StoreName,
    /// The operation's type.
    pub kind: String,
    /// Whether the execution or the compensation is parked.
    pub work: Work,
    /// The number of attempts.
    pub attempts: u32,
    /// The last error.
    pub message: String,
    /// When the step was parked.
    pub parked_at: Timestamp,
    /// For a step of a workflow: its run, and the number of the call.
    pub call: Option<(CoordinationId, CallNumber)>,
}

impl DeadLetter {
    fn belongs_to(&self, id: &CoordinationId) -> bool {
        self.coordination == *id || self.call.as_ref().is_some_and(|(run, _)| run == id)
    }
}

pub(super) fn work_of(step: &StepSummary) -> Work {
    if step.compensation_started_at.is_some() { Work::Compensate } else { Work::Execute }
}

/// The parked steps of one coordination.
fn letters_of(stored: &StoredCoordination) -> impl Iterator<Item = DeadLetter> {
    let steps = stored.steps.iter().zip(&stored.request.operations);
    let parked = steps.filter(|(step, _)| step.state == StepState::Parked);
    let calls = stored.run.iter().flat_map(|run| &run.status.parked).map(|parked| {
        let id = call_id(&stored.request.id, parked.call);
        DeadLetter {
            operation_id: format!("{id}:0"),
            coordination: id,
            store: stored.request.stores[0].clone(),
            kind: parked.name.to_string(),
            work: if parked.is_compensation { Work::Compensate } else { Work::Execute },
            attempts: parked.attempts,
            message: parked.message.clone(),
            parked_at: parked.at,
            call: Some((stored.request.id.clone(), parked.call)),
        }
    });
    let steps = parked.map(|(step, operation)| {
        let work = work_of(step);
        DeadLetter {
            coordination: stored.request.id.clone(),
            operation_id: operation.id.clone(),
            store: operation.store.clone(),
            kind: operation.kind.clone(),
            work,
            attempts: match work {
                Work::Execute => step.attempts,
                Work::Compensate => step.compensation_attempts,
            },
            message: step.note.clone().unwrap_or_default(),
            // `updated_at` may be later, because a change of owner also updates the coordination.
            parked_at: step.parked_at.unwrap_or(stored.updated_at),
            call: None,
        }
    });
    steps.chain(calls)
}

/// Extends a reply with the parked steps of the latest workflow runs.
fn with_runs(
    journal: &dyn Journal,
    runs_max: usize,
    reply: Reply<Result<Vec<DeadLetter>, EngineError>>,
) -> Reply<Result<Vec<DeadLetter>, EngineError>> {
    let Some(runs) = journal.runs() else { return reply };
    // Whichever list arrives second completes the reply.
    let pending = Arc::new(Mutex::new((Some(reply), None)));
    let add = move |letters: Result<Vec<DeadLetter>, EngineError>| {
        let mut pending = lock(&pending);
        let Some(first): Option<Result<Vec<DeadLetter>, EngineError>> = pending.1.take() else {
            pending.1 = Some(letters);
            return;
        };
        let reply = pending.0.take();
        drop(pending);
        let both = first.and_then(|first| Ok([first, letters?].concat())).map(|mut all| {
            all.sort_by_key(|letter| letter.call.is_some());
            all
        });
        if let Some(reply) = reply {
            reply.send(both);
        }
    };
    let filter =
        RunFilter { states: vec![RunState::Parked], limit: runs_max, ..RunFilter::default() };
    let letters = |found: Result<Vec<StoredCoordination>, JournalError>| {
        Ok(found?.iter().flat_map(letters_of).collect())
    };
    runs.list_runs(filter, Reply::new(add.clone()).from_answer(letters));
    Reply::new(add)
}

/// Lists all of a journal's parked steps and projections, newest coordination first.
pub fn dead_letters(journal: &dyn Journal, reply: Reply<Result<Vec<DeadLetter>, EngineError>>) {
    latest_dead_letters(journal, usize::MAX, reply);
}

/// Lists the parked steps of one coordination.
pub fn dead_letters_of(
    journal: &dyn Journal,
    id: CoordinationId,
    reply: Reply<Result<Vec<DeadLetter>, EngineError>>,
) {
    // The id may be that of a step of a workflow.
    let run = id.as_str().rsplit_once("//").and_then(|(run, _)| CoordinationId::new(run).ok());
    let ids = run.into_iter().chain([id.clone()]).collect();
    let letters = move |found: Result<Vec<StoredCoordination>, JournalError>| {
        let found = found?;
        let open = found.iter().filter(|stored| stored.completed_at.is_none());
        Ok(open.flat_map(letters_of).filter(|letter| letter.belongs_to(&id)).collect())
    };
    journal.find_all(ids, reply.from_answer(letters));
}

/// Lists the parked projections, and the parked steps of the most recent coordinations that have
/// any.
pub fn latest_dead_letters(
    journal: &dyn Journal,
    coordinations_max: usize,
    reply: Reply<Result<Vec<DeadLetter>, EngineError>>,
) {
    let reply = with_projections(journal, with_runs(journal, coordinations_max, reply));
    let filter = HistoryFilter {
        states: vec![TransactionState::Failed],
        open: true,
        limit: coordinations_max,
        outline: true,
        ..HistoryFilter::default()
    };
    let letters = |found: Result<Vec<StoredCoordination>, JournalError>| {
        Ok(found?.iter().flat_map(letters_of).collect())
    };
    journal.history(filter, reply.from_answer(letters));
}

/// Finds the single dead letter for an operation. If there are several, the error lists them.
pub(super) fn choose(
    letters: Vec<DeadLetter>,
    operation_id: &str,
    coordination: Option<&CoordinationId>,
) -> Result<Option<DeadLetter>, EngineError> {
    let mut matching: Vec<DeadLetter> = letters
        .into_iter()
        .filter(|letter| letter.operation_id == operation_id)
        .filter(|letter| coordination.is_none_or(|id| letter.belongs_to(id)))
        .collect();
    if matching.len() > 1 {
        let ids: Vec<_> = matching.into_iter().map(|letter| letter.coordination).collect();
        return Err(ambiguous(operation_id, &ids));
    }
    Ok(matching.pop())
}

fn ambiguous(operation_id: &str, ids: &[CoordinationId]) -> EngineError {
    let names: Vec<String> = ids.iter().take(10).map(|id| format!("'{id}'")).collect();
    let reason = format!(
        "{} coordinations have a parked operation with this id: {}; specify the coordination",
        ids.len(),
        names.join(", ")
    );
    EngineError::CannotRedrive { operation: operation_id.to_owned(), reason }
}

impl EngineState {
    /// Finds the coordination of a parked step and forwards the command to it.
    pub(super) fn redrive(
        &mut self,
        core: &Core,
        operation_id: String,
        (coordination, reason): (Option<CoordinationId>, Option<String>),
        reply: Reply<Result<bool, EngineError>>,
    ) {
        let mut ids: Vec<CoordinationId> = match coordination {
            Some(id) => vec![id],
            None => {
                let has_step = |entry: &&Entry| entry.machine.parked_step(&operation_id).is_some();
                self.table.recorded_entries().filter(has_step).map(|it| it.id().clone()).collect()
            }
        };
        if ids.len() > 1 {
            return reply.send(Err(ambiguous(&operation_id, &ids)));
        }
        match ids.pop() {
            Some(id) => self.command(core, id, Command::Redrive { operation_id, reason, reply }),
            None => core.redrive_elsewhere(&operation_id, (None, reason), reply),
        }
    }
}

impl Core {
    /// Rejects a redrive of a step that another process drives, and says where to redrive it.
    pub(super) fn redrive_elsewhere(
        &self,
        operation_id: &str,
        (coordination, reason): (Option<&CoordinationId>, Option<String>),
        reply: Reply<Result<bool, EngineError>>,
    ) {
        let (operation, coordination) = (operation_id.to_owned(), coordination.cloned());
        let found = self.reply(move |core, letters: Result<Vec<DeadLetter>, EngineError>| {
            let chosen =
                letters.and_then(|letters| choose(letters, &operation, coordination.as_ref()));
            if let Ok(Some(DeadLetter { call: Some((run, call)), .. })) = chosen {
                let body = MessageBody::Retry { call: Some(call), reason };
                return core.send(run, Text::default(), body, reply);
            }
            reply.send(match chosen {
                Ok(None) => Ok(false),
                Ok(Some(letter)) => Err(EngineError::CannotRedrive {
                    operation,
                    reason: format!(
                        "another process is running coordination '{}'; redrive it there, or, if \
                         that process is dead, wait for this process to take over the \
                         coordination and try again",
                        letter.coordination
                    ),
                }),
                Err(error) => Err(error),
            });
        });
        dead_letters(&*self.ports.journal, found);
    }
}

impl Coordinator {
    /// Lists the steps that are waiting for an operator.
    pub fn dead_letters(&self, reply: Reply<Result<Vec<DeadLetter>, EngineError>>) {
        dead_letters(&*self.core.ports.journal, reply);
    }

    /// Lists the dead letters of one coordination, or of the most recent coordinations.
    pub fn some_dead_letters(
        &self,
        coordination: Option<CoordinationId>,
        coordinations_max: usize,
        reply: Reply<Result<Vec<DeadLetter>, EngineError>>,
    ) {
        let journal = &*self.core.ports.journal;
        match coordination {
            Some(id) => dead_letters_of(journal, id, reply),
            None => latest_dead_letters(journal, coordinations_max, reply),
        }
    }
}
