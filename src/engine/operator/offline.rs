//! Aborts, resolves or redrives a coordination that no live process drives. This is for programs
//! that have no service.
//!
//! It writes what `protocol::operator` decides, and the process that adopts the coordination
//! follows that. Invariant: a live process's coordination is left to that process.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::base::clock::now;
use crate::base::reply::{Lost, Reply, channel};
use crate::journal::runs::RunSupport;
use crate::journal::{
    Answer, AnswerSink, Append, Journal, JournalError, JournalStatus, StoredCoordination,
};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::outcome::Decision;
use crate::model::record::Record;
use crate::model::step::StepSummary;
use crate::model::value::Text;
use crate::model::workflow::run::{Message, MessageBody};
use crate::protocol::operator::{self, Action, Command, Rejection};

use super::commands::cannot_resolve;
use super::dead_letters::{choose, dead_letters};
use crate::engine::choreography::{Hops, find_hops, is_choreographed};
use crate::engine::error::EngineError;
use crate::engine::known::has_consensus;
use crate::engine::projections::is_projection;
use crate::engine::workflows::messages::{append_of, unavailable, unconfirmed};
use crate::engine::workflows::runs::no_runs;

/// How long the journal may take to write an operator's record.
const WRITE_WAIT: Duration = Duration::from_secs(30);
/// The number of parked steps redriven per write.
const BATCH: usize = 500;

/// Executes a command and returns the coordination's new state. This call blocks. The caller must
/// have opened the journal itself, and nothing else may be attached to it.
pub fn execute(
    journal: &Arc<dyn Journal>,
    id: &CoordinationId,
    command: Command,
    reason: &str,
) -> Result<StoredCoordination, EngineError> {
    let stored = match command {
        Command::Abort => find(journal, id)?,
        Command::Resolve(_) => find_for_resolving(journal, id)?,
    };
    let reject = |reason: &str| match command {
        Command::Abort => EngineError::CannotAbort { id: id.to_string(), reason: reason.into() },
        Command::Resolve(_) => cannot_resolve(id, &reason),
    };
    match decide(&**journal, &stored, command, reason)? {
        Ok(Action::Nothing) => {}
        Ok(Action::Send(body)) => {
            if !send(journal, id, Text::default(), body)? {
                return Err(reject("the run has finished in the meantime"));
            }
        }
        _ if stored.run.is_none() && is_driven(journal, &stored)? => {
            return Err(reject(match command {
                Command::Abort => {
                    "a live process is running it; abort it there with service.abort_coordination()"
                }
                Command::Resolve(_) => {
                    "a live process is running it; resolve it there with service.resolve()"
                }
            }));
        }
        Ok(Action::Record(records)) => append(journal, &stored, records)?,
        Err(rejection) => return Err(reject(&rejection.to_string())),
    }
    find(journal, id)
}

/// Decides a command without asking a consensus service, whose decision is final.
fn decide(
    journal: &dyn Journal,
    stored: &StoredCoordination,
    command: Command,
    reason: &str,
) -> Result<Result<Action, Rejection>, JournalError> {
    let action = operator::decide(stored, command, reason);
    let is_abort = command.decision() == Decision::Abort && matches!(action, Ok(Action::Record(_)));
    if is_abort && operator::may_have_proposed(stored) && has_consensus(journal)? != Some(false) {
        return Ok(Err(Rejection::ConsensusDecides));
    }
    Ok(action)
}

fn is_driven(journal: &Arc<dyn Journal>, stored: &StoredCoordination) -> Result<bool, EngineError> {
    let status: JournalStatus = query(|reply| journal.status(reply))?;
    Ok(stored.completed_at.is_none() && status.instances_alive.contains(&stored.owner))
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
    append_of(run.clone(), now(), Arc::new(Message { id, sent_at: now(), body, lender: None }))
}

/// Describes what [`execute`], or the process that drives the coordination, would record. This call
/// writes nothing, and blocks.
pub fn preview(
    journal: &Arc<dyn Journal>,
    id: &CoordinationId,
    decision: Decision,
) -> Result<Vec<String>, EngineError> {
    let stored = find_for_resolving(journal, id)?;
    let action = decide(&**journal, &stored, Command::Resolve(decision), "")?;
    let records = match action.map_err(|rejection| cannot_resolve(id, &rejection))? {
        Action::Nothing => Vec::new(),
        Action::Record(records) => records,
        Action::Send(_) => vec![Record::decision(decision, None)],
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
    if is_driven(journal, &stored)? {
        return Err(EngineError::CannotRedrive {
            operation: operation_id.to_owned(),
            reason: "a live process is running it; redrive it there with service.redrive()".into(),
        });
    }
    let Some(record) = operator::redrive(&stored, operation_id, reason.as_deref()) else {
        return Ok(false);
    };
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
            let record = operator::redrive(&stored, operation_id, reason);
            batch.extend(record.map(|record| forced(&stored, record)));
        }
        let answers = writer.write(batch)?;
        redriven += answers.iter().filter(|it| matches!(it, Answer::Recorded)).count();
    }
    Ok(redriven)
}

pub(crate) fn find(
    journal: &Arc<dyn Journal>,
    id: &CoordinationId,
) -> Result<StoredCoordination, EngineError> {
    let found: Option<StoredCoordination> = query(|reply| journal.find(id.clone(), reply))?;
    found.ok_or_else(|| EngineError::NotFound { id: id.to_string() })
}

/// Finds a coordination, or the open hop of a choreographed saga.
fn find_for_resolving(
    journal: &Arc<dyn Journal>,
    id: &CoordinationId,
) -> Result<StoredCoordination, EngineError> {
    let stored = find(journal, id)?;
    if !is_choreographed(&stored.request) {
        return Ok(stored);
    }
    let hops: Hops = query(|reply| find_hops(&**journal, &stored.request, reply))?;
    Ok(hops.into_open().pop().unwrap_or(stored))
}

pub(crate) fn query<T, E>(send: impl FnOnce(Reply<Result<T, E>>)) -> Result<T, E>
where
    Result<T, E>: Lost + Send + 'static,
{
    let (reply, receiver) = channel();
    send(reply);
    receiver.recv().unwrap_or_else(|_| Lost::lost())
}

struct Forward(mpsc::Sender<Answer>);

impl AnswerSink for Forward {
    fn answered(&self, answers: Vec<(u64, Answer)>) {
        for (_, answer) in answers {
            let _ = self.0.send(answer);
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
        journal.attach(Arc::new(Forward(sender)));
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
    use crate::journal::{self, JournalOptions};

    #[test]
    fn an_unconfirmed_message_is_an_error() {
        let journal = journal::open("memory:", JournalOptions::default(), false).unwrap();
        let (sender, answers) = mpsc::channel();
        sender.send(Answer::Unconfirmed(JournalError::Closed)).unwrap();
        let body = MessageBody::Retry { call: None, reason: None };
        let message = message_for(&CoordinationId::new("run").unwrap(), Text::default(), body);
        let error = Writer { journal, answers }.write(vec![message]).unwrap_err();
        assert!(error.to_string().contains("may still be delivered"), "{error}");
    }
}
