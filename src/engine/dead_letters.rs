//! Lists the steps whose retries are exhausted, and retries them on request.
//!
//! Invariant: dead letters are derived from the records of open coordinations; no other list is
//! stored.

use crate::base::reply::Reply;
use crate::journal::{HistoryFilter, Journal, JournalError, StoredCoordination};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::TransactionState;
use crate::model::step::{StepState, StepSummary, Work};
use crate::model::time::Timestamp;
use crate::protocol::Input;

use super::Coordinator;
use super::core::Core;
use super::drive::EngineState;
use super::error::EngineError;
use super::operator::redrive_reason;
use super::projections::with_projections;
use super::table::{Entry, SlotKey};

/// A parked step.
#[derive(Clone, Debug, PartialEq)]
pub struct DeadLetter {
    /// Its coordination.
    pub coordination: CoordinationId,
    /// The operation.
    pub operation_id: String,
    /// The store that was called.
    pub store: StoreName,
    /// The operation's type.
    pub kind: String,
    /// Whether it was to be executed or compensated.
    pub work: Work,
    /// How often it was tried.
    pub attempts: u32,
    /// The last error.
    pub message: String,
    /// When it was parked.
    pub parked_at: Timestamp,
}

/// Where a parked step was found.
enum ParkedStep {
    /// In this process, with the index of the operation.
    Here(SlotKey, usize),
    /// Several coordinations have a parked operation with this id.
    Ambiguous(Vec<CoordinationId>),
    /// This process does not drive such a coordination.
    Nowhere,
}

pub(super) fn work_of(step: &StepSummary) -> Work {
    if step.compensation_started_at.is_some() { Work::Compensate } else { Work::Execute }
}

/// The parked steps of one coordination.
fn letters_of(stored: &StoredCoordination) -> impl Iterator<Item = DeadLetter> {
    let steps = stored.steps.iter().zip(&stored.request.operations);
    let parked = steps.filter(|(step, _)| step.state == StepState::Parked);
    parked.map(|(step, operation)| {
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
            // `updated_at` may be later, because a new owner updates the coordination too.
            parked_at: step.parked_at.unwrap_or(stored.updated_at),
        }
    })
}

/// Lists all parked steps and projections of a journal, the latest coordination first.
pub fn dead_letters(journal: &dyn Journal, reply: Reply<Result<Vec<DeadLetter>, EngineError>>) {
    latest_dead_letters(journal, usize::MAX, reply);
}

/// Lists the parked steps of one coordination.
pub fn dead_letters_of(
    journal: &dyn Journal,
    id: CoordinationId,
    reply: Reply<Result<Vec<DeadLetter>, EngineError>>,
) {
    let letters = |found: Result<Option<StoredCoordination>, JournalError>| {
        let open = found?.filter(|stored| stored.completed_at.is_none());
        Ok(open.iter().flat_map(letters_of).collect())
    };
    journal.find(id, reply.from_answer(letters));
}

/// Lists the parked steps of the latest coordinations that have any, and the parked projections.
pub fn latest_dead_letters(
    journal: &dyn Journal,
    coordinations_max: usize,
    reply: Reply<Result<Vec<DeadLetter>, EngineError>>,
) {
    let reply = with_projections(journal, reply);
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

/// Finds the only dead letter of an operation. If there are several, the error names them.
pub(super) fn choose(
    letters: Vec<DeadLetter>,
    operation_id: &str,
    coordination: Option<&CoordinationId>,
) -> Result<Option<DeadLetter>, EngineError> {
    let mut matching: Vec<DeadLetter> = letters
        .into_iter()
        .filter(|letter| letter.operation_id == operation_id)
        .filter(|letter| coordination.is_none_or(|id| *id == letter.coordination))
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
        "{} coordinations have a parked operation of that id: {}; say which",
        ids.len(),
        names.join(", ")
    );
    EngineError::CannotRedrive { operation: operation_id.to_owned(), reason }
}

impl EngineState {
    fn parked_step(
        &mut self,
        operation_id: &str,
        coordination: Option<&CoordinationId>,
    ) -> ParkedStep {
        let position = |entry: &Entry| entry.machine.parked_step(operation_id);
        if let Some(id) = coordination {
            // A direct lookup, because many may be redriven one after the other.
            let Some(key) = self.table.find(id) else { return ParkedStep::Nowhere };
            let step = self.table.get_mut(key).and_then(|entry| position(entry));
            return step.map_or(ParkedStep::Nowhere, |step| ParkedStep::Here(key, step));
        }
        let mut found = Vec::new();
        for entry in self.table.entries() {
            if let Some(step) = position(entry) {
                found.push((entry.id().clone(), step));
            }
        }
        match found.as_slice() {
            [] => ParkedStep::Nowhere,
            [(id, step)] => match self.table.find(id) {
                Some(key) => ParkedStep::Here(key, *step),
                None => ParkedStep::Nowhere,
            },
            several => ParkedStep::Ambiguous(several.iter().map(|(id, _)| id.clone()).collect()),
        }
    }

    pub(super) fn redrive(
        &mut self,
        core: &Core,
        operation_id: &str,
        (coordination, reason): (Option<&CoordinationId>, Option<String>),
        reply: Reply<Result<bool, EngineError>>,
    ) {
        match self.parked_step(operation_id, coordination) {
            ParkedStep::Here(key, step) => {
                let reason = reason.map(redrive_reason);
                self.step(core, key, Input::Redriven { step, reason });
                reply.send(Ok(true));
            }
            ParkedStep::Ambiguous(ids) => reply.send(Err(ambiguous(operation_id, &ids))),
            ParkedStep::Nowhere => core.redrive_elsewhere(operation_id, coordination, reply),
        }
    }
}

impl Core {
    /// Refuses to redrive a step that another process drives, and says where to do it.
    fn redrive_elsewhere(
        &self,
        operation_id: &str,
        coordination: Option<&CoordinationId>,
        reply: Reply<Result<bool, EngineError>>,
    ) {
        let (operation, coordination) = (operation_id.to_owned(), coordination.cloned());
        let found = Reply::new(move |letters: Result<Vec<DeadLetter>, EngineError>| {
            let chosen =
                letters.and_then(|letters| choose(letters, &operation, coordination.as_ref()));
            reply.send(match chosen {
                Ok(None) => Ok(false),
                Ok(Some(letter)) => Err(EngineError::CannotRedrive {
                    operation,
                    reason: format!(
                        "another process drives coordination '{}'; redrive it there, or, when that \
                         process is dead, once this one has taken over",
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
    /// The steps that wait for an operator.
    pub fn dead_letters(&self, reply: Reply<Result<Vec<DeadLetter>, EngineError>>) {
        dead_letters(&*self.core.ports.journal, reply);
    }

    /// Those of one coordination, or of the latest coordinations.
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
