//! Lists the steps that have exhausted their retries, and redrives them on request.
//!
//! Invariant: dead letters are derived from the records of open coordinations. No separate list is
//! stored.

use std::collections::BTreeMap;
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
use super::projections::list_parked;
use super::table::Entry;

/// The response to a query for dead letters.
pub type Letters = Result<Vec<DeadLetter>, EngineError>;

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

/// Splits a reply into three, for concurrent queries. The last response completes the reply, with
/// all dead letters or with a single error. The calls of workflow runs come last.
fn in_parts(reply: Reply<Letters>) -> [Reply<Letters>; 3] {
    let shared = Arc::new(Mutex::new((reply, BTreeMap::<u8, Letters>::new())));
    [(0, Arc::clone(&shared)), (1, Arc::clone(&shared)), (2, shared)].map(|(part, shared)| {
        Reply::new(move |letters: Letters| {
            lock(&shared).1.insert(part, letters);
            let Some(Ok((reply, parts))) = Arc::into_inner(shared).map(Mutex::into_inner) else {
                return;
            };
            reply.send(parts.into_values().collect::<Result<Vec<_>, _>>().map(|parts| {
                let mut all = parts.concat();
                all.sort_by_key(|letter| letter.call.is_some());
                all
            }));
        })
    })
}

/// Lists all of a journal's parked steps and projections, newest coordination first.
pub fn dead_letters(journal: &dyn Journal, reply: Reply<Letters>) {
    latest_dead_letters(journal, usize::MAX, reply);
}

/// Lists the parked steps of one coordination.
pub fn dead_letters_of(journal: &dyn Journal, id: CoordinationId, reply: Reply<Letters>) {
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
pub fn latest_dead_letters(journal: &dyn Journal, coordinations_max: usize, reply: Reply<Letters>) {
    let [of_steps, of_projections, of_runs] = in_parts(reply);
    let letters = |found: Result<Vec<StoredCoordination>, JournalError>| {
        Ok(found?.iter().flat_map(letters_of).collect())
    };
    let (states, limit) = (vec![RunState::Parked], coordinations_max);
    let filter = RunFilter { states, limit, ..RunFilter::default() };
    match journal.runs() {
        Some(runs) => runs.list_runs(filter, of_runs.from_answer(letters)),
        None => of_runs.send(Ok(Vec::new())),
    }
    list_parked(journal, of_projections);
    let states = vec![TransactionState::Failed];
    let filter =
        HistoryFilter { states, open: true, limit, outline: true, ..HistoryFilter::default() };
    journal.history(filter, of_steps.from_answer(letters));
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
        let found = self.reply(move |core, letters: Letters| {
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
    pub fn dead_letters(&self, reply: Reply<Letters>) {
        dead_letters(&*self.core.ports.journal, reply);
    }

    /// Lists the dead letters of one coordination, or of the most recent coordinations.
    pub fn some_dead_letters(
        &self,
        coordination: Option<CoordinationId>,
        coordinations_max: usize,
        reply: Reply<Letters>,
    ) {
        let journal = &*self.core.ports.journal;
        match coordination {
            Some(id) => dead_letters_of(journal, id, reply),
            None => latest_dead_letters(journal, coordinations_max, reply),
        }
    }
}
