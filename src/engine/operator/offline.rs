//! Resolves or redrives a coordination that no live process drives. This is for programs that have
//! no service.
//!
//! It writes the records that the state machine would have written, and the process that adopts the
//! coordination follows them. Invariants: a live process's coordination is left to that process. An
//! existing decision is never contradicted, unless a store has already contradicted it.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::base::clock::now;
use crate::base::reply::{Lost, Reply, channel};
use crate::journal::runs::RunSupport;
use crate::journal::{
    Answer, AnswerSink, Append, Journal, JournalError, JournalStatus, StoredCoordination,
};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::outcome::{Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::record::{Reason, Record};
use crate::model::request::CoordinationType;
use crate::model::step::{StepState, StepSummary};
use crate::model::value::Text;
use crate::model::workflow::run::{Message, MessageBody};
use crate::protocol::two_phase::{contradicted_outcome, is_held};

use super::commands::{already_finished, cannot_resolve};
use super::dead_letters::{choose, dead_letters, work_of};
use crate::engine::error::EngineError;
use crate::engine::projections::is_projection;
use crate::engine::workflows::messages::{ONLY_ABORT, append_of, unavailable, unconfirmed};
use crate::engine::workflows::runs::no_runs;

/// How long the journal may take to write an operator's record.
const WRITE_WAIT: Duration = Duration::from_secs(30);
/// The number of parked steps redriven per write.
const BATCH: usize = 500;

/// Resolves a coordination and returns its new state. This call blocks. The caller must have opened
/// the journal itself, and nothing else may be attached to it.
pub fn resolve(
    journal: &Arc<dyn Journal>,
    id: &CoordinationId,
    decision: Decision,
    reason: &str,
) -> Result<StoredCoordination, EngineError> {
    let stored = find(journal, id)?;
    let refuse = |reason: &str| cannot_resolve(id, &reason);
    if let Some(outcome) = stored.outcome.as_ref().filter(|_| stored.completed_at.is_some()) {
        if stored.decision == Some(decision) {
            return Ok(stored);
        }
        return Err(already_finished(id, outcome));
    }
    if stored.run.is_some() {
        let body = MessageBody::Abort { reason: format!("resolved by an operator: {reason}") };
        if decision == Decision::Commit || !send(journal, id, Text::default(), body)? {
            return Err(refuse(ONLY_ABORT));
        }
        return find(journal, id);
    }
    let status: JournalStatus = query(|reply| journal.status(reply))?;
    if status.instances_alive.contains(&stored.owner) {
        return Err(refuse(
            "a live process is running it; resolve it there with service.resolve()",
        ));
    }
    let records = records_of(&stored, decision, reason).map_err(|reason| refuse(&reason))?;
    append(journal, &stored, records)?;
    find(journal, id)
}

/// Sends a message to a workflow run. Returns false if there is no open run with this id. This call
/// blocks. The caller must have opened the journal itself, and nothing else may be attached to it.
pub fn send(
    journal: &Arc<dyn Journal>,
    run: &CoordinationId,
    id: Text,
    body: MessageBody,
) -> Result<bool, EngineError> {
    let runs = journal.runs().ok_or_else(|| unavailable(no_runs(None)))?;
    let support: RunSupport = query(|reply| runs.enable(reply))?;
    if support != RunSupport::Enabled {
        return Err(unavailable(no_runs(Some(&support))));
    }
    let answers = Writer::attach(journal).write(vec![message_for(run, id, body)])?;
    Ok(matches!(answers[..], [Answer::Recorded]))
}

fn message_for(run: &CoordinationId, id: Text, body: MessageBody) -> Append {
    append_of(run.clone(), now(), Arc::new(Message { id, sent_at: now(), body }))
}

/// Describes what [`resolve`], or the process that drives the coordination, would record. This call
/// writes nothing, and blocks.
pub fn preview(
    journal: &Arc<dyn Journal>,
    id: &CoordinationId,
    decision: Decision,
) -> Result<Vec<String>, EngineError> {
    let stored = find(journal, id)?;
    let records = match stored.outcome.as_ref().filter(|_| stored.completed_at.is_some()) {
        Some(_) if stored.decision == Some(decision) => Vec::new(),
        Some(outcome) => return Err(already_finished(id, outcome)),
        None => records_of(&stored, decision, "").map_err(|reason| cannot_resolve(id, &reason))?,
    };
    Ok(records.iter().filter_map(|record| describe(&stored.steps, record)).collect())
}

/// A human-readable description of a record that an operator's decision produces.
pub(crate) fn describe(steps: &[StepSummary], record: &Record) -> Option<String> {
    let name = |index: u32| steps.get(index as usize).map_or("?", |step| &step.operation_id);
    match record {
        Record::Decision { decision, .. } => {
            Some(format!("the coordination is decided as {}", decision.as_str()))
        }
        Record::End { outcome, .. } => {
            Some(format!("the coordination ends as {}", outcome.state.as_str()))
        }
        Record::Heuristic { store, .. } => {
            Some(format!("store '{store}' is no longer called; you must repair its data manually"))
        }
        Record::StepDone { step, .. } => {
            Some(format!("operation '{}' is marked as done manually", name(*step)))
        }
        Record::StepFailed { step, is_final: true, .. } => {
            Some(format!("operation '{}' is abandoned", name(*step)))
        }
        _ => None,
    }
}

fn records_of(
    stored: &StoredCoordination,
    decision: Decision,
    reason: &str,
) -> Result<Vec<Record>, String> {
    if has_resolvable_steps(stored) {
        records_for_steps(stored, decision, reason)
    } else {
        records_for_votes(stored, decision, reason)
    }
}

/// Whether the process that adopts the coordination continues its operations individually.
fn has_resolvable_steps(stored: &StoredCoordination) -> bool {
    let kind = stored.request.kind;
    matches!(kind, CoordinationType::SagaOrchestration | CoordinationType::EventualConsistency)
}

/// The records that resolve a two-phase commit: either the decision, or an end record for which the
/// operator takes responsibility.
fn records_for_votes(
    stored: &StoredCoordination,
    decision: Decision,
    reason: &str,
) -> Result<Vec<Record>, String> {
    let contradicts = stored.decision.is_some_and(|existing| existing != decision);
    if contradicts && stored.state != TransactionState::Failed {
        return Err("the opposite decision is already recorded and will be delivered".to_owned());
    }
    if let (None, Some(last)) = (stored.decision, stored.request.last_resource()) {
        return Err(format!(
            "its last resource '{}' records the outcome in the table unanimity_decisions; start a \
             service with this journal and that store to finish the coordination. If the store \
             is lost, call service.resolve() on that service",
            stored.request.stores[last]
        ));
    }
    if stored.decision.is_none() && decision == Decision::Commit {
        return Err(UNDECIDED.to_owned());
    }
    let is_held = || stored.reason.as_ref().is_some_and(|reason| is_held(&reason.message));
    if decision == Decision::Commit && !contradicts && is_held() {
        return Err(HELD.to_owned());
    }
    Ok(vec![operator_record(stored, decision, reason)])
}

const UNDECIDED: &str = "it has no decision, so a caller may already have seen it as aborted; the \
    next service that opens the journal will roll it back";

const HELD: &str = "a store rejected its change but still holds it; to retry the change, fix the \
    cause and start a service with that store, or to discard the change, resolve the \
    coordination as abort";

/// The records that resolve a step-based coordination. The operator has either performed the failed
/// steps manually or abandons them, and the next service continues with the rest. A running state
/// machine writes the same records.
fn records_for_steps(
    stored: &StoredCoordination,
    decision: Decision,
    reason: &str,
) -> Result<Vec<Record>, String> {
    let is_saga = stored.request.kind == CoordinationType::SagaOrchestration;
    if is_saga && stored.decision.is_some_and(|existing| existing != decision) {
        return Err("the opposite decision is already recorded and is being applied".to_owned());
    }
    let is_parked = |step: &StepSummary| step.state == StepState::Parked;
    let is_undecided = is_saga && stored.decision.is_none();
    let is_retrying = |step: &StepSummary| {
        let is_open = matches!(step.state, StepState::Executing | StepState::Compensating);
        !is_undecided && is_open && step.note.is_some()
    };
    // For an in-doubt pivot, the operator states whether it ran. In all other cases, an abort
    // abandons the failed operations.
    let gives_up = decision == Decision::Abort && (is_undecided || !is_saga);
    let mut records = Vec::new();
    for (index, step) in stored.steps.iter().enumerate() {
        if !is_parked(step) && !is_retrying(step) {
            continue;
        }
        let (index, work) = (u32::try_from(index).unwrap_or(u32::MAX), work_of(step));
        if is_parked(step) {
            records.push(Record::Redriven { step: index, reason: None });
        }
        let action = if gives_up { "gave it up" } else { "did it by hand" };
        records.push(Record::StepFailed {
            step: index,
            work,
            message: format!("an operator {action}: {reason}"),
            is_unknown: false,
            is_final: gives_up,
            is_passing: false,
            traceback: None,
        });
        if !gives_up {
            records.push(Record::StepDone { step: index, work, result: Arc::default() });
        }
    }
    if is_undecided && decision == Decision::Abort {
        records.push(operator_record(stored, decision, reason));
    }
    match records.is_empty() {
        false => Ok(records),
        true if is_undecided => Err(UNDECIDED.to_owned()),
        true => {
            Err("none of its operations is waiting for an operator; the next service that opens \
             the journal will resume the coordination"
                .to_owned())
        }
    }
}

/// The reason that the journal stores for a redriven step.
pub(crate) fn redrive_reason(reason: String) -> String {
    format!("redriven by an operator: {reason}")
}

/// Redrives a parked step, so that the process that adopts its coordination retries it. Returns
/// false if no step with this id is parked. This call blocks. The caller must have opened the
/// journal itself, and nothing else may be attached to it.
pub fn redrive(
    journal: &Arc<dyn Journal>,
    operation_id: &str,
    coordination: Option<&CoordinationId>,
    reason: Option<String>,
) -> Result<bool, EngineError> {
    let letters = query(|reply| dead_letters(journal, None, usize::MAX, reply))?;
    let Some(letter) = choose(letters, operation_id, coordination)? else { return Ok(false) };
    if let Some((run, call)) = &letter.call {
        let body = MessageBody::Retry { call: Some(*call), reason };
        return send(journal, run, Text::default(), body);
    }
    if let Some(streams) = journal.streams().filter(|_| is_projection(&letter)) {
        // The process that runs the projection notices the restart.
        let restarted = query(|reply| streams.restart_projection(letter.store, None, reply))?;
        return Ok(restarted.is_some());
    }
    let stored = find(journal, &letter.coordination)?;
    let status: JournalStatus = query(|reply| journal.status(reply))?;
    if status.instances_alive.contains(&stored.owner) {
        return Err(EngineError::CannotRedrive {
            operation: operation_id.to_owned(),
            reason: "a live process is running it; redrive it there with service.redrive()".into(),
        });
    }
    let matches = |step: &StepSummary| step.operation_id == operation_id;
    let step = stored.steps.iter().position(matches).unwrap_or_default();
    let step = u32::try_from(step).unwrap_or(u32::MAX);
    let record = Record::Redriven { step, reason: reason.map(redrive_reason) };
    append(journal, &stored, vec![record])?;
    Ok(true)
}

/// Like [`redrive`], but for many parked steps, each identified by its operation id and
/// coordination id. Returns the number redriven. Steps that belong to live processes or are no
/// longer parked are skipped.
pub fn redrive_all(
    journal: &Arc<dyn Journal>,
    steps: &[(String, CoordinationId)],
    reason: Option<&str>,
) -> Result<usize, EngineError> {
    let status: JournalStatus = query(|reply| journal.status(reply))?;
    let (writer, mut redriven) = (Writer::attach(journal), 0);
    for chunk in steps.chunks(BATCH) {
        let mut batch = Vec::with_capacity(chunk.len());
        for (operation_id, id) in chunk {
            let found: Option<StoredCoordination> = query(|reply| journal.find(id.clone(), reply))?;
            if found.is_none() {
                let letters = query(|reply| dead_letters(journal, Some(id.clone()), 1, reply))?;
                let letters = letters.into_iter().filter(|it| it.operation_id == *operation_id);
                batch.extend(letters.filter_map(|letter| letter.call).map(|(run, call)| {
                    let (call, reason) = (Some(call), reason.map(str::to_owned));
                    message_for(&run, Text::default(), MessageBody::Retry { call, reason })
                }));
            }
            let Some(stored) = found.filter(|it| !status.instances_alive.contains(&it.owner))
            else {
                continue;
            };
            let is_parked = |step: &StepSummary| {
                step.state == StepState::Parked && step.operation_id == *operation_id
            };
            if let Some(step) = stored.steps.iter().position(is_parked) {
                let step = u32::try_from(step).unwrap_or(u32::MAX);
                let reason = reason.map(|reason| redrive_reason(reason.to_owned()));
                batch.push(forced(&stored, Record::Redriven { step, reason }));
            }
        }
        let answers = writer.write(batch)?;
        redriven += answers.iter().filter(|it| matches!(it, Answer::Recorded)).count();
    }
    Ok(redriven)
}

/// The record for an operator's decision. This is a decision record if the coordination is
/// undecided. Otherwise it is an end record, for which the operator takes responsibility.
fn operator_record(stored: &StoredCoordination, decision: Decision, stated_reason: &str) -> Record {
    let message = format!("resolved by an operator: {stated_reason}");
    let reason = Reason::new("transaction.resolved", message.clone());
    let Some(standing) = stored.decision else {
        return Record::decision(decision, Some(reason));
    };
    let (kind, state) = match decision {
        Decision::Commit => (OutcomeKind::Committed, TransactionState::Committed),
        Decision::Abort => (OutcomeKind::Aborted, TransactionState::Aborted),
    };
    let outcome = if standing == decision {
        Outcome {
            code: Some(reason.code),
            message: Some(message),
            ..Outcome::for_all_operations(kind, state, stored.request.operations.len())
        }
    } else {
        contradicted_outcome(standing, decision, stated_reason)
    };
    Record::End { outcome, stores: stored.stores.clone(), steps: stored.steps.clone() }
}

pub(crate) fn find(
    journal: &Arc<dyn Journal>,
    id: &CoordinationId,
) -> Result<StoredCoordination, EngineError> {
    let found: Option<StoredCoordination> = query(|reply| journal.find(id.clone(), reply))?;
    found.ok_or_else(|| EngineError::NotFound { id: id.to_string() })
}

pub(crate) fn query<T, E>(send: impl FnOnce(Reply<Result<T, E>>)) -> Result<T, E>
where
    Result<T, E>: Lost + Send + 'static,
{
    let (reply, receiver) = channel();
    send(reply);
    receiver.recv().unwrap_or_else(|_| Lost::lost())
}

impl AnswerSink for mpsc::Sender<Answer> {
    fn answered(&self, answers: Vec<(u64, Answer)>) {
        for (_, answer) in answers {
            let _ = self.send(answer);
        }
    }

    fn health_changed(&self, _error: Option<JournalError>) {}
}

/// Writes one coordination's records as a single batch.
fn append(
    journal: &Arc<dyn Journal>,
    stored: &StoredCoordination,
    mut records: Vec<Record>,
) -> Result<(), EngineError> {
    let mut stored = stored.clone();
    if stored.is_asleep() {
        // Wake the run, so that the next process adopts it without waiting until it is due.
        stored.epoch += 1;
        records.insert(0, Record::Adopted { owner: InstanceId::nobody(), epoch: stored.epoch });
    }
    let stored = &stored;
    let batch = records.into_iter().map(|record| forced(stored, record)).collect();
    for answer in Writer::attach(journal).write(batch)? {
        if !matches!(answer, Answer::Recorded) {
            let reason = "another process decided it or took it over in the meantime";
            return Err(cannot_resolve(&stored.request.id, &reason));
        }
    }
    Ok(())
}

fn forced(stored: &StoredCoordination, record: Record) -> Append {
    Append::forced(stored.request.id.clone(), stored.epoch, now(), record)
}

/// Writes records and waits for the responses.
struct Writer {
    journal: Arc<dyn Journal>,
    answers: mpsc::Receiver<Answer>,
}

impl Writer {
    /// Attaches to the journal, which accepts only one listener each time it is opened.
    fn attach(journal: &Arc<dyn Journal>) -> Self {
        let (sender, answers) = mpsc::channel();
        journal.attach(Arc::new(sender));
        Self { journal: Arc::clone(journal), answers }
    }

    /// Writes a batch. Returns the first failure as the error.
    fn write(&self, mut batch: Vec<Append>) -> Result<Vec<Answer>, EngineError> {
        let count = batch.len();
        self.journal.append(&mut batch);
        let mut answers = Vec::with_capacity(count);
        for _ in 0..count {
            match self.answers.recv_timeout(WRITE_WAIT) {
                Ok(Answer::Failed(error)) => return Err(error.into()),
                Ok(Answer::Unconfirmed(error)) => return Err(unconfirmed(&error)),
                Ok(answer) => answers.push(answer),
                Err(_) => {
                    let reason = format!(
                        "the record was not written within {WRITE_WAIT:?}; check the \
                         coordination's state before you retry"
                    );
                    return Err(JournalError::unavailable("", reason).into());
                }
            }
        }
        Ok(answers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::memory::MemoryCluster;
    use crate::journal::ReplicatedJournal;

    #[test]
    fn an_unconfirmed_message_is_an_error() {
        let journal = Arc::new(ReplicatedJournal::open(MemoryCluster::new().node("a")).unwrap());
        let (sender, answers) = mpsc::channel();
        sender.send(Answer::Unconfirmed(JournalError::Closed)).unwrap();
        let body = MessageBody::Retry { call: None, reason: None };
        let message = message_for(&CoordinationId::new("run").unwrap(), Text::default(), body);
        let error = Writer { journal, answers }.write(vec![message]).unwrap_err();
        assert!(error.to_string().contains("may still be delivered"), "{error}");
    }
}
