//! Lists the steps that have exhausted their retries, and redrives them on request.
//!
//! Invariant: dead letters are derived from the records of open coordinations. No separate list is
//! stored.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use crate::base::reply::Reply;
use crate::base::sync::lock;
use crate::journal::notices::Order;
use crate::journal::runs::{RunFilter, RunQuery};
use crate::journal::{HistoryFilter, Journal, JournalError, JournalReply, StoredCoordination};
use crate::model::ids::{CoordinationId, StoreName};
use crate::model::outcome::TransactionState;
use crate::model::step::{StepState, Work};
use crate::model::time::Timestamp;
use crate::model::value::Text;
use crate::model::workflow::history::CallNumber;
use crate::model::workflow::run::{MessageBody, RunLog, RunState, call_id};
use crate::protocol::workflow::parked_in;

use super::commands::Command;
use crate::engine::Coordinator;
use crate::engine::choreography::{Hops, find_hops, is_choreographed};
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::projections::list_parked;
use crate::engine::table::Entry;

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
    /// For a step of a choreographed saga: that saga.
    pub saga: Option<CoordinationId>,
}

impl DeadLetter {
    fn belongs_to(&self, id: &CoordinationId) -> bool {
        self.coordination == *id
            || self.saga.as_ref() == Some(id)
            || self.call.as_ref().is_some_and(|(run, _)| run == id)
    }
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
            saga: None,
        }
    });
    let steps = parked.map(|(step, operation)| {
        let work = step.work();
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
            saga: stored.request.root.clone(),
        }
    });
    steps.chain(calls)
}

/// Splits a reply for concurrent queries. Once the function is dropped and all replies from it are
/// sent, it gets all dead letters or a single error. The calls of workflow runs come last.
fn in_parts(reply: Reply<Letters>) -> impl FnMut() -> Reply<Letters> {
    let (shared, mut count) = (Arc::new(Mutex::new(Parts(Some(reply), BTreeMap::new()))), 0);
    move || {
        count += 1;
        let (shared, part) = (Arc::clone(&shared), count);
        Reply::new(move |letters: Letters| {
            lock(&shared).1.insert(part, letters);
        })
    }
}

struct Parts(Option<Reply<Letters>>, BTreeMap<usize, Letters>);

impl Drop for Parts {
    fn drop(&mut self) {
        let Some(reply) = self.0.take() else { return };
        let parts = std::mem::take(&mut self.1).into_values();
        reply.send(parts.collect::<Result<Vec<_>, _>>().map(|parts| {
            let mut all = parts.concat();
            all.sort_by_key(|letter| letter.call.is_some());
            all
        }));
    }
}

/// Responds with the parked steps of the open coordinations that a query finds. Reads the history
/// of each run whose status does not list them all.
fn with_letters(
    journal: &Arc<dyn Journal>,
    reply: Reply<Letters>,
) -> JournalReply<Vec<StoredCoordination>> {
    let journal = Arc::downgrade(journal);
    Reply::new(move |found: Result<Vec<StoredCoordination>, JournalError>| {
        let mut part = in_parts(reply);
        let (found, journal) = match (found, journal.upgrade()) {
            (Ok(found), Some(journal)) => (found, journal),
            (Err(error), _) => return part().send(Err(error.into())),
            (_, None) => return part().send(Err(JournalError::Closed.into())),
        };
        for mut stored in found.into_iter().filter(|it| it.completed_at.is_none()) {
            let is_listed = stored.run.as_ref().is_none_or(|run| run.status.lists_all_parked());
            let Some(runs) = journal.runs().filter(|_| !is_listed) else {
                part().send(Ok(letters_of(&stored).collect()));
                continue;
            };
            let id = stored.request.id.clone();
            let letters = move |log: Result<Option<RunLog>, JournalError>| -> Letters {
                let parked = log?.as_ref().map_or_default(parked_in);
                Arc::make_mut(&mut stored.run.get_or_insert_default().status).parked = parked;
                Ok(letters_of(&stored).collect())
            };
            runs.read_run(id, RunQuery::ALL, part().from_answer(letters));
        }
    })
}

/// Lists the parked steps of one coordination. Without one, lists the parked projections, and the
/// parked steps of the `limit` most recent coordinations that have any.
pub fn dead_letters(
    journal: &Arc<dyn Journal>,
    coordination: Option<CoordinationId>,
    limit: usize,
    reply: Reply<Letters>,
) {
    if let Some(id) = coordination {
        // The id may be that of a step of a workflow.
        let run = id.as_str().rsplit_once("//").and_then(|(run, _)| CoordinationId::new(run).ok());
        let ids = run.into_iter().chain([id.clone()]).collect();
        let own =
            move |all: Letters| Ok(all?.into_iter().filter(|it| it.belongs_to(&id)).collect());
        let (reply, weak) =
            (with_letters(journal, reply.from_answer(own)), Arc::downgrade(journal));
        let or_hops = reply.after(move |found: Vec<StoredCoordination>, reply| {
            match found.iter().find(|it| is_choreographed(&it.request)).zip(weak.upgrade()) {
                Some((saga, journal)) => find_hops(
                    &*journal,
                    &saga.request,
                    reply.from_answer(|hops: Result<Hops, _>| hops.map(Hops::into_open)),
                ),
                None => reply.send(Ok(found)),
            }
        });
        return journal.find_all(ids, or_hops);
    }
    let mut part = in_parts(reply);
    let (of_steps, of_projections) = (part(), part());
    let filter = RunFilter { states: vec![RunState::Parked], limit, ..RunFilter::default() };
    if let Some(runs) = journal.runs() {
        runs.list_runs(filter, with_letters(journal, part()));
    }
    list_parked(&**journal, of_projections);
    let states = vec![TransactionState::Failed];
    let filter =
        HistoryFilter { states, open: true, limit, outline: true, ..HistoryFilter::default() };
    journal.history(filter, with_letters(journal, of_steps));
}

/// Finds the single dead letter for an operation. If there are several, the error lists them.
pub(crate) fn choose(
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
    pub(crate) fn redrive(
        &mut self,
        core: &Core,
        operation_id: String,
        (coordination, reason): (Option<CoordinationId>, Option<String>),
        reply: EngineReply<bool>,
    ) {
        let mut ids: Vec<CoordinationId> = match coordination {
            Some(id) => vec![self.parked_hop_or(&id)],
            None => {
                let has_step = |entry: &&Entry| entry.machine.parked_step(&operation_id).is_some();
                self.table.recorded_entries().filter(has_step).map(|it| it.id().clone()).collect()
            }
        };
        if ids.len() > 1 {
            return reply.send(Err(ambiguous(&operation_id, &ids)));
        }
        let is_saga = |id: &CoordinationId| {
            let entry = self.table.recorded(id).and_then(|key| self.table.get(key));
            entry.is_some_and(|entry| is_choreographed(entry.machine.request()))
        };
        match ids.pop() {
            Some(id) if is_saga(&id) => {
                core.redrive_elsewhere(&operation_id, (Some(&id), reason), reply);
            }
            Some(id) => self.command(core, id, Command::Redrive { operation_id, reason, reply }),
            None => core.redrive_elsewhere(&operation_id, (None, reason), reply),
        }
    }
}

impl Core {
    /// Redrives a step that another process drives.
    pub(crate) fn redrive_elsewhere(
        &self,
        operation_id: &str,
        (coordination, reason): (Option<&CoordinationId>, Option<String>),
        reply: EngineReply<bool>,
    ) {
        let (operation, coordination) = (operation_id.to_owned(), coordination.cloned());
        let only = coordination.clone();
        let found = self.reply(move |core, letters: Letters| {
            let chosen =
                letters.and_then(|letters| choose(letters, &operation, coordination.as_ref()));
            if let Ok(Some(DeadLetter { call: Some((run, call)), .. })) = chosen {
                let body = MessageBody::Retry { call: Some(call), reason };
                return core.send(run, Text::default(), body, reply);
            }
            match chosen {
                Ok(None) => reply.send(Ok(false)),
                Ok(Some(letter)) => {
                    core.pass_to_owner(
                        letter.coordination,
                        (Order::Redrive(operation), reason),
                        reply,
                    );
                }
                Err(error) => reply.send(Err(error)),
            }
        });
        dead_letters(&self.ports.journal, only, usize::MAX, found);
    }
}

impl Coordinator {
    /// Lists the steps that are waiting for an operator. See [`dead_letters`].
    pub fn dead_letters(&self, of: Option<CoordinationId>, limit: usize, reply: Reply<Letters>) {
        dead_letters(&self.core.ports.journal, of, limit, reply);
    }
}
