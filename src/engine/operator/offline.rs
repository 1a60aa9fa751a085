//! Aborts, resolves or redrives a coordination for a program that has no service.
//!
//! It writes what `protocol::operator` decides, and the process that adopts the coordination
//! follows that. Invariant: a live process's coordination is changed only by that process, to which
//! the command is passed (`forwarding`).

use std::sync::{Arc, mpsc};
use std::time::Duration;

use crate::base::clock::now;
use crate::base::reply::{Lost, Reply, channel};
use crate::journal::notices::Order;
use crate::journal::runs::RunSupport;
use crate::journal::unstarted::is_waiting;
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

use super::board::Board;
use super::commands::cannot_resolve;
use super::dead_letters::{choose, dead_letters};
use super::forwarding::Sent;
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
    execute_or_mark(journal, id, (command, false), reason)
}

/// Like [`execute`] for an abort, which also reaches a request that is waiting for a lock.
pub fn abort(
    journal: &Arc<dyn Journal>,
    id: &CoordinationId,
    reason: &str,
) -> Result<bool, EngineError> {
    match execute(journal, id, Command::Abort, reason) {
        Err(EngineError::NotFound { .. }) if block_on(is_waiting(&**journal, id))? => {
            Ok(forward(journal, vec![(id.clone(), Order::Withdraw)], Some(reason))? > 0)
        }
        result => result.map(|_| true),
    }
}

/// Like [`execute`], for an operator's decision after a manual repair (`operator::mark`).
pub fn mark(
    journal: &Arc<dyn Journal>,
    id: &CoordinationId,
    decision: Decision,
    reason: &str,
) -> Result<StoredCoordination, EngineError> {
    execute_or_mark(journal, id, (Command::Resolve(decision), true), reason)
}

fn execute_or_mark(
    journal: &Arc<dyn Journal>,
    id: &CoordinationId,
    (command, is_mark): (Command, bool),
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
    let action = if is_mark && stored.decision.is_some() {
        operator::mark(&stored, command.decision(), reason)
    } else {
        decide(&**journal, &stored, command, reason)?
    };
    match action {
        Ok(Action::Nothing) => {}
        Ok(Action::Send(body)) => {
            if !send(journal, id, Text::default(), body)? {
                return Err(reject("the run has finished in the meantime"));
            }
        }
        Err(Rejection::Held) => return Err(reject(&Rejection::Held.to_string())),
        _ if stored.run.is_none() && is_driven(journal, &stored)? => {
            let order = match command {
                Command::Abort => Order::Abort,
                Command::Resolve(decision) if is_mark => Order::Mark(decision),
                Command::Resolve(decision) => Order::Resolve(decision),
            };
            if forward(journal, vec![(stored.request.id.clone(), order)], Some(reason))? == 0 {
                return Err(reject("it is decided, or depends on work that has already started"));
            }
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

/// Passes commands to the live processes that drive their coordinations. Returns the number that
/// have had their effect, or else the first error.
fn forward(
    journal: &Arc<dyn Journal>,
    commands: Vec<(CoordinationId, Order)>,
    reason: Option<&str>,
) -> Result<usize, EngineError> {
    let (journal, board) = (&**journal, &Board::default());
    let responses = commands.into_iter().map(|(id, order)| {
        Sent::new((journal, board), id, order, reason.map(str::to_owned)).response(journal, board)
    });
    let responses: Vec<_> = responses.collect();
    let responses =
        block_on(async { Ok::<_, JournalError>(futures_util::future::join_all(responses).await) })?;
    let count = responses.iter().filter(|it| **it == Ok(true)).count();
    responses.into_iter().find_map(Result::err).filter(|_| count == 0).map_or(Ok(count), Err)
}

/// Runs a query of a journal on this thread, which must not belong to a runtime.
pub fn block_on<T>(
    query: impl Future<Output = Result<T, JournalError>>,
) -> Result<T, JournalError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    runtime.map_err(|error| JournalError::unavailable("", error))?.block_on(query)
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
        let command = (letter.coordination, Order::Redrive(operation_id.to_owned()));
        return Ok(forward(journal, vec![command], reason.as_deref())? > 0);
    }
    let Some(record) = operator::redrive(&stored, operation_id, reason.as_deref()) else {
        return Ok(false);
    };
    append(journal, &stored, vec![record])?;
    Ok(true)
}

/// Like [`redrive`], but for many parked steps, each identified by its operation id and
/// coordination id. Returns the number redriven. Steps that are no longer parked are skipped.
pub fn redrive_all(
    journal: &Arc<dyn Journal>,
    steps: &[(String, CoordinationId)],
    reason: Option<&str>,
) -> Result<usize, EngineError> {
    let status: JournalStatus = query(|reply| journal.status(reply))?;
    let (writer, mut redriven) = (Writer::attach(journal), 0);
    for chunk in steps.chunks(BATCH) {
        let (mut batch, mut driven) = (Vec::with_capacity(chunk.len()), Vec::new());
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
            let Some(stored) = found else { continue };
            if status.instances_alive.contains(&stored.owner) {
                driven.push((id.clone(), Order::Redrive(operation_id.clone())));
                continue;
            }
            let record = operator::redrive(&stored, operation_id, reason);
            batch.extend(record.map(|record| forced(&stored, record)));
        }
        let answers = writer.write(batch)?;
        redriven += answers.iter().filter(|it| matches!(it, Answer::Recorded)).count();
        redriven += forward(journal, driven, reason)?;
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
