//! Answers callers about coordinations: from memory for those that this process drives, otherwise
//! from the journal.

use std::sync::Arc;
use std::time::Duration;

use crate::base::reply::Reply;
use crate::journal::{HistoryFilter, JournalError, JournalStatus, Removable, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::outcome::{CoordinationResult, Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType};
use crate::model::time::Timestamp;
use crate::protocol::{Effect, Input};

use super::core::{Core, Message};
use super::drive::EngineState;
use super::error::EngineError;
use super::followers::Follower;
use super::operator::describe;
use super::table::{Entry, SlotKey, unwritten_outcome};
use super::{Coordinator, Found, Waiter};

/// The result of a coordination from its state in the journal.
pub(super) fn stored_result(stored: &StoredCoordination, outcome: Outcome) -> CoordinationResult {
    let until = stored.completed_at.unwrap_or(stored.updated_at);
    let duration = until.since(stored.created_at).as_millis();
    CoordinationResult {
        id: stored.request.id.clone(),
        outcome,
        duration_ms: u64::try_from(duration).unwrap_or(u64::MAX),
        stores: stored.request.stores.clone(),
        is_repeated: false,
    }
}

/// The outcome of a coordination that another process drives.
fn open_outcome(stored: &StoredCoordination) -> Outcome {
    let is_saga = stored.request.kind == CoordinationType::SagaOrchestration;
    let is_accepted = stored.request.kind == CoordinationType::EventualConsistency;
    let state = match stored.state {
        TransactionState::Failed => TransactionState::Failed,
        // Its begin is its decision.
        _ if is_accepted => TransactionState::Committing,
        state => state,
    };
    let (kind, code) = match state {
        TransactionState::Failed if is_saga => (OutcomeKind::Heuristic, Some("saga.parked")),
        TransactionState::Failed => (OutcomeKind::Heuristic, Some("transaction.heuristic")),
        TransactionState::Committing => (OutcomeKind::Committed, Some("transaction.committing")),
        TransactionState::Aborting if is_saga => {
            (OutcomeKind::Aborted, Some("transaction.aborting"))
        }
        TransactionState::Aborting => (OutcomeKind::Aborted, Some("transaction.aborted")),
        _ => (OutcomeKind::Unknown, None),
    };
    Outcome {
        code: code.map(str::to_owned),
        message: stored.reason.as_ref().map(|reason| reason.message.clone()),
        ..Outcome::of_all(kind, state, 0)
    }
}

/// Whether the coordination has ended, or waits for an operator.
pub(super) fn is_settled(stored: &StoredCoordination) -> bool {
    stored.outcome.is_some() || stored.state == TransactionState::Failed
}

/// The result for a caller, of a coordination that may still be open.
pub(super) fn found_result(stored: &StoredCoordination) -> CoordinationResult {
    let outcome = stored.outcome.clone().unwrap_or_else(|| open_outcome(stored));
    stored_result(stored, outcome)
}

impl Core {
    pub(super) fn result_of(
        &self,
        request: &CoordinationRequest,
        outcome: Outcome,
        began_at: Timestamp,
    ) -> CoordinationResult {
        let duration = self.clock.now().since(began_at).as_millis();
        CoordinationResult {
            id: request.id.clone(),
            outcome,
            duration_ms: u64::try_from(duration).unwrap_or(u64::MAX),
            stores: request.stores.clone(),
            is_repeated: false,
        }
    }
}

impl Entry {
    /// Its outcome, as far as the journal has confirmed it.
    fn certain_outcome(&self) -> Outcome {
        if self.awaits_decision() { unwritten_outcome() } else { self.machine.view().outcome }
    }

    /// Whether a caller who repeats the request has to wait, although the answer is due to nobody:
    /// the outcome is unknown, or steps go on that an earlier process began. The first caller would
    /// have waited for them too.
    pub(super) fn keeps_repeats_waiting(&self) -> bool {
        if self.machine.is_parked() {
            return false;
        }
        let request = self.machine.request();
        let goes_on = self.locks.is_resumed
            && request.kind.has_steps()
            && request.consistency != ConsistencyLevel::Eventual;
        goes_on || self.certain_outcome().kind == OutcomeKind::Unknown
    }

    /// Answers callers who repeated the request, if they need not wait any longer, or their time is
    /// over.
    pub(super) fn answer_repeats(&mut self, core: &Core) {
        if self.repeat_waiters.is_empty() {
            return;
        }
        let now = core.clock.now();
        let is_over = !self.keeps_repeats_waiting();
        let is_due = |repeat: &mut Follower| is_over || repeat.until.is_some_and(|at| at <= now);
        let due: Vec<Waiter> =
            self.repeat_waiters.extract_if(.., is_due).map(|repeat| repeat.waiter).collect();
        if !due.is_empty() {
            self.answer(core, due, &self.certain_outcome());
        }
    }

    /// The coordination from its state in memory.
    fn found(&self, core: &Core) -> Found {
        let view = self.machine.view();
        let now = core.clock.now();
        let outcome = self.certain_outcome();
        let stored = StoredCoordination {
            request: Arc::clone(self.machine.request()),
            owner: core.ports.journal.instance().clone(),
            epoch: self.machine.epoch(),
            state: outcome.state,
            decision: view.decision.filter(|_| !self.awaits_decision()),
            reason: None,
            outcome: Some(outcome),
            stores: view.stores,
            steps: view.steps,
            created_at: self.machine.began_at(),
            updated_at: now,
            completed_at: None,
            locks: Vec::new(),
        };
        Found { stored, active: true }
    }
}

impl EngineState {
    pub(super) fn find(
        &mut self,
        core: &Core,
        id: &CoordinationId,
        reply: Reply<Result<Option<Found>, EngineError>>,
    ) {
        let found = self.table.find(id).and_then(|key| self.table.get_mut(key));
        if let Some(entry) = found {
            return reply.send(Ok(Some(entry.found(core))));
        }
        // Sends queued records first, so that the query includes them.
        self.flush(core);
        core.find_stored(id, reply);
    }

    pub(super) fn find_all(
        &mut self,
        core: &Core,
        ids: Vec<CoordinationId>,
        reply: Reply<Result<Vec<StoredCoordination>, EngineError>>,
    ) {
        self.flush(core);
        let reply = reply.from_answer(|stored: Result<_, JournalError>| Ok(stored?));
        core.ports.journal.find_all(ids, reply);
    }

    pub(super) fn wait(&mut self, core: &Core, id: CoordinationId, waiter: Waiter) {
        if let Some(entry) = self.table.find(&id).and_then(|key| self.table.get_mut(key)) {
            if entry.machine.is_parked() && entry.pending_effects.is_empty() {
                let outcome = entry.machine.outcome();
                return entry.answer(core, vec![waiter], &outcome);
            }
            return entry.end_waiters.push(waiter);
        }
        self.flush(core);
        let this = core.this.clone();
        let same_id = id.clone();
        let reply = Reply::new(move |found: Result<Option<Found>, EngineError>| match found {
            Ok(Some(found)) if is_settled(&found.stored) => {
                waiter.send(Ok(found_result(&found.stored)));
            }
            Ok(Some(_)) => {
                if let Some(core) = this.upgrade() {
                    let follower = Follower { waiter, until: None };
                    core.post(Message::Follow { id: same_id, follower });
                }
            }
            Ok(None) => waiter.send(Err(EngineError::NotFound { id: same_id.to_string() })),
            Err(error) => waiter.send(Err(error)),
        });
        core.find_stored(&id, reply);
    }

    pub(super) fn resolve(
        &mut self,
        core: &Core,
        id: CoordinationId,
        decision: Decision,
        reason: String,
        waiter: Waiter,
    ) {
        let Some(key) = self.table.find(&id) else {
            return core.resolve_stored(id, (decision, reason), waiter);
        };
        let Some(entry) = self.table.get_mut(key) else { return };
        match entry.machine.step(core.clock.now(), Input::Resolved { decision, reason }) {
            Ok(effects) => {
                entry.operator_waiters.push(waiter);
                self.effects(core, key, effects);
                self.answer_operators(core, key);
            }
            Err(error) => {
                let (id, reason) = (id.to_string(), error.to_string());
                waiter.send(Err(EngineError::CannotResolve { id, reason }));
            }
        }
    }

    /// Describes what an operator's decision would record for a coordination of this process. A
    /// copy of its state machine takes the decision.
    pub(super) fn preview(
        &mut self,
        core: &Core,
        id: &CoordinationId,
        decision: Decision,
    ) -> Result<Option<Vec<String>>, EngineError> {
        let Some(entry) = self.table.find(id).and_then(|key| self.table.get_mut(key)) else {
            return Ok(None);
        };
        let mut machine = entry.machine.clone();
        let input = Input::Resolved { decision, reason: String::new() };
        let effects = machine.step(core.clock.now(), input).map_err(|error| {
            EngineError::CannotResolve { id: id.to_string(), reason: error.to_string() }
        })?;
        let steps = machine.view().steps;
        let records = effects.iter().filter_map(|effect| match effect {
            Effect::Record { record, .. } => describe(&steps, record),
            _ => None,
        });
        Ok(Some(records.collect()))
    }

    /// Answers operators, unless a record is still being written.
    fn answer_operators(&mut self, core: &Core, key: SlotKey) {
        if let Some(entry) = self.table.get_mut(key)
            && entry.pending_effects.is_empty()
            && entry.pending_record.is_none()
        {
            let waiters = std::mem::take(&mut entry.operator_waiters);
            let outcome = entry.machine.outcome();
            entry.answer(core, waiters, &outcome);
        }
    }
}

impl Core {
    pub(super) fn find_stored(
        &self,
        id: &CoordinationId,
        reply: Reply<Result<Option<Found>, EngineError>>,
    ) {
        let found = |stored: Option<_>| stored.map(|stored| Found { stored, active: false });
        let reply = reply.from_answer(move |stored: Result<_, JournalError>| Ok(found(stored?)));
        self.ports.journal.find(id.clone(), reply);
    }

    /// Answers an operator's decision about a coordination that this process does not drive. It
    /// succeeds only if the journal has the same decision already.
    fn resolve_stored(
        &self,
        id: CoordinationId,
        (decision, reason): (Decision, String),
        waiter: Waiter,
    ) {
        let (same_id, this) = (id.clone(), self.this.clone());
        let reply = Reply::new(move |found: Result<Option<Found>, EngineError>| {
            if let (Ok(Some(found)), Some(core)) = (&found, this.upgrade())
                && found.stored.is_asleep()
            {
                let again = Message::Resolve { id: same_id, decision, reason, waiter };
                return core.wake_stored(&found.stored, move |core| core.post(again));
            }
            let id = same_id.to_string();
            waiter.send(match found {
                Err(error) => Err(error),
                Ok(None) => Err(EngineError::NotFound { id }),
                Ok(Some(found)) if found.stored.decision == Some(decision) => {
                    Ok(found_result(&found.stored))
                }
                Ok(Some(found)) => Err(EngineError::CannotResolve {
                    id,
                    reason: match found.stored.outcome {
                        Some(outcome) => format!("it ended as {}", outcome.state.as_str()),
                        None => "another live process drives it; resolve it there".to_owned(),
                    },
                }),
            });
        });
        self.find_stored(&id, reply);
    }
}

impl Coordinator {
    /// One coordination, running or finished.
    pub fn describe(&self, id: CoordinationId, reply: Reply<Result<Option<Found>, EngineError>>) {
        self.core.post(Message::Find { id, reply });
    }

    /// Those of these that the journal has, in no order. It is asked for all of them, because this
    /// process may still drive one that another has taken over.
    pub fn describe_all(
        &self,
        ids: Vec<CoordinationId>,
        reply: Reply<Result<Vec<StoredCoordination>, EngineError>>,
    ) {
        self.core.post(Message::FindAll { ids, reply });
    }

    /// The current result of a coordination, running or finished.
    pub fn status(
        &self,
        id: CoordinationId,
        reply: Reply<Result<Option<CoordinationResult>, EngineError>>,
    ) {
        let result = |found: Option<Found>| found.map(|found| found_result(&found.stored));
        self.describe(id, reply.from_answer(move |found: Result<_, _>| found.map(result)));
    }

    /// Describes what `resolve` would record; `None` if this process does not drive the
    /// coordination.
    pub fn preview(
        &self,
        id: CoordinationId,
        decision: Decision,
        reply: Reply<Result<Option<Vec<String>>, EngineError>>,
    ) {
        self.core.post(Message::Preview { id, decision, reply });
    }

    /// Lists past and present coordinations, latest first.
    pub fn history(
        &self,
        filter: HistoryFilter,
        reply: Reply<Result<Vec<StoredCoordination>, EngineError>>,
    ) {
        self.core.ports.journal.history(filter, reply.from_answer(|found| Ok(found?)));
    }

    /// Removes finished coordinations from the journal. Answers how many, when its files contain no
    /// trace of them.
    pub fn remove(&self, ids: Vec<CoordinationId>, reply: Reply<Result<u64, EngineError>>) {
        let (these, reply) =
            (Removable::WithIds(ids.into()), reply.from_answer(|count| Ok(count?)));
        self.core.ports.journal.retain_some(Duration::ZERO, these, u64::MAX, reply);
    }

    /// Removes the data of the events at these positions. Answers how many, as
    /// [`Coordinator::remove`].
    pub fn remove_event_data(&self, positions: Vec<u64>, reply: Reply<Result<u64, EngineError>>) {
        let data = Removable::EventData(positions.into());
        let reply = reply.from_answer(|count| Ok(count?));
        self.core.ports.journal.retain_some(Duration::ZERO, data, u64::MAX, reply);
    }

    /// Counts the coordinations that ended longer ago than `age`, of those that are `removable`.
    pub fn count_ended(
        &self,
        age: Duration,
        removable: Removable,
        reply: Reply<Result<u64, EngineError>>,
    ) {
        self.core.ports.journal.count_ended(age, removable, reply.from_answer(|count| Ok(count?)));
    }

    /// Reads the journal's status.
    pub fn journal_status(&self, reply: Reply<Result<JournalStatus, EngineError>>) {
        self.core.ports.journal.status(reply.from_answer(|status| Ok(status?)));
    }
}
