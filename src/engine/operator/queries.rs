//! Serves queries about coordinations: from memory if the journal has confirmed the state, and
//! otherwise from the journal (see `visibility`).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::now;
use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::journal::{
    HistoryFilter, Journal, JournalError, JournalReply, JournalStatus, Removable,
    StoredCoordination,
};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::outcome::{CoordinationResult, Decision, Outcome, OutcomeKind, TransactionState};
use crate::model::request::after_commit::AFTER_COMMIT_KEY;
use crate::model::request::{ConsistencyLevel, CoordinationRequest, CoordinationType};
use crate::model::step::{StepState, StepSummary};
use crate::model::time::Timestamp;
use crate::model::value::Value;
use crate::protocol::{Effect, Input};

use super::commands::not_resolvable;
use super::offline::describe;
use crate::engine::choreography::with_hops;
use crate::engine::core::Core;
use crate::engine::drive::EngineState;
use crate::engine::error::{EngineError, EngineReply};
use crate::engine::planted::Bug;
use crate::engine::recovery::followers::{Follower, lost_result};
use crate::engine::table::{Entry, unconfirmed_outcome};
use crate::engine::visibility::Lookup;
use crate::engine::{Coordinator, Found, Waiter};

/// How long listing the active coordinations waits for the journal.
pub const LIST_WAIT: Duration = Duration::from_secs(1);
/// How often a query looks for the decision that follows the votes, and for how long.
const DECISION_POLL: Duration = Duration::from_millis(5);
const DECISION_POLLS: u32 = 100;

/// Builds a coordination's result from its state in the journal.
pub(crate) fn stored_result(stored: &StoredCoordination, outcome: Outcome) -> CoordinationResult {
    // The last record of a coordination that hangs is as old as the coordination itself.
    let so_far =
        || if is_settled(stored) { stored.updated_at } else { now().max(stored.updated_at) };
    let until = stored.completed_at.unwrap_or_else(so_far);
    let duration = until.since(stored.created_at).as_millis();
    CoordinationResult {
        id: stored.request.id.clone(),
        results: results_of(&stored.request, outcome.state, || stored.steps.clone()),
        outcome,
        duration_ms: u64::try_from(duration).unwrap_or(u64::MAX),
        stores: stored.request.all_stores(),
        follow_ups: stored.request.follow_up_ids().map(|(id, _)| id).collect(),
        is_repeated: false,
        is_unreported: false,
        lock_error: None,
    }
}

/// The results of a saga's steps. Until it has committed, some may not be durable.
pub(crate) fn results_of(
    request: &CoordinationRequest,
    state: TransactionState,
    steps: impl FnOnce() -> Vec<StepSummary>,
) -> Vec<(String, Value)> {
    if state != TransactionState::Committed || !request.returns_results() {
        return Vec::new();
    }
    steps().into_iter().filter_map(|it| Some((it.operation_id, it.result?))).collect()
}

/// Like [`Journal::find_states`], but with what [`found_result`] needs of a saga, and of a
/// transaction with follow-ups.
pub(crate) fn find_results(
    journal: &Arc<dyn Journal>,
    ids: Vec<CoordinationId>,
    reply: JournalReply<Vec<StoredCoordination>>,
) {
    let whole = Arc::clone(journal);
    let complete = reply.after(move |mut found: Vec<StoredCoordination>, reply| {
        let partial = found.extract_if(.., |it| {
            // Without its metadata, a run looks like a saga.
            let is_saga = it.run.is_none() && it.request.returns_results();
            let has_results = is_saga && it.state == TransactionState::Committed;
            has_results || it.request.metadata.get(AFTER_COMMIT_KEY).is_some()
        });
        let partial: Vec<_> = partial.map(|it| it.request.id.clone()).collect();
        if partial.is_empty() {
            return reply.send(Ok(found));
        }
        let merged = move |whole: Result<Vec<StoredCoordination>, JournalError>| {
            found.extend(whole?);
            Ok(found)
        };
        whole.find_all(partial, reply.from_answer(merged));
    });
    journal.find_states(ids, complete);
}

/// The outcome of a coordination that another process drives. The journal records finished steps,
/// but not which stores have acknowledged a decision.
pub fn open_outcome(stored: &StoredCoordination) -> Outcome {
    let is_saga = stored.request.kind == CoordinationType::SagaOrchestration;
    let is_accepted = stored.request.kind == CoordinationType::EventualConsistency;
    let state = match stored.state {
        TransactionState::Failed => TransactionState::Failed,
        // For an eventual coordination, the begin record is the decision.
        _ if is_accepted => TransactionState::Committing,
        state => state,
    };
    let (kind, code) = match state {
        TransactionState::Failed if is_saga => (OutcomeKind::Heuristic, Some("saga.parked")),
        TransactionState::Failed if is_accepted => {
            (OutcomeKind::Heuristic, Some("eventual.parked"))
        }
        TransactionState::Failed => (OutcomeKind::Heuristic, Some("transaction.heuristic")),
        TransactionState::Committing => (OutcomeKind::Committed, Some("transaction.committing")),
        TransactionState::Aborting if is_saga => {
            (OutcomeKind::Aborted, Some("transaction.aborting"))
        }
        TransactionState::Aborting => (OutcomeKind::Aborted, Some("transaction.aborted")),
        _ => (OutcomeKind::Unknown, None),
    };
    let completed = stored.steps.iter().filter(|it| it.state == StepState::Completed).count();
    let completed = if kind == OutcomeKind::Aborted { 0 } else { completed };
    Outcome {
        operations_completed: u32::try_from(completed).unwrap_or(u32::MAX),
        code: code.map(str::to_owned),
        failure: stored.failure().map(Box::new),
        message: stored.reason.as_ref().map(|reason| reason.message.clone()),
        ..Outcome::for_all_operations(kind, state, 0)
    }
}

/// Whether the coordination has finished or is waiting for an operator.
pub(crate) fn is_settled(stored: &StoredCoordination) -> bool {
    stored.outcome.is_some() || stored.state == TransactionState::Failed
}

fn is_driven_by(stored: &StoredCoordination, instance: &InstanceId) -> bool {
    stored.completed_at.is_none() && stored.owner == *instance
}

/// The caller's result for a coordination that may still be open.
pub(crate) fn found_result(stored: &StoredCoordination) -> CoordinationResult {
    let outcome = stored.outcome.clone().unwrap_or_else(|| open_outcome(stored));
    stored_result(stored, outcome)
}

impl Core {
    pub(crate) fn result_of(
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
            stores: request.all_stores(),
            follow_ups: request.follow_up_ids().map(|(id, _)| id).collect(),
            is_repeated: false,
            is_unreported: false,
            lock_error: None,
            results: Vec::new(),
        }
    }
}

impl Entry {
    /// The outcome, limited to what the journal has confirmed.
    pub(crate) fn confirmed_outcome(&self) -> Outcome {
        if self.is_outcome_certain() { self.machine.outcome() } else { unconfirmed_outcome() }
    }

    fn is_outcome_certain(&self) -> bool {
        (self.is_recorded() || Bug::AcknowledgesUnrecorded.is_planted())
            && !self.progress.awaits_decision()
            && !self.awaits_outcome_record()
    }

    /// Whether the journal has yet to confirm that the coordination is parked, an operator's
    /// action, or the result of the last step.
    fn awaits_outcome_record(&self) -> bool {
        self.progress.is_waiting()
            && !self.progress.awaits_decision()
            && (!self.commands.is_empty()
                || self.machine.outcome().kind == OutcomeKind::Heuristic
                || self.awaits_last_result())
    }

    /// Whether all steps have finished, but the journal has yet to confirm that. Until it does, a
    /// process that takes over would run the last step again.
    pub(crate) fn awaits_last_result(&self) -> bool {
        use TransactionState::{Aborted, Committed};
        self.progress.is_waiting()
            && self.machine.request().kind.has_steps()
            && matches!(self.machine.outcome().state, Committed | Aborted)
            && !Bug::ReportsEndEarly.is_planted()
    }

    /// Whether the view may show something that the journal has not confirmed. A two-phase commit's
    /// pending decision does not count, because the view reports it as in doubt.
    fn is_ahead_of_journal(&self) -> bool {
        let has_steps = self.machine.request().kind.has_steps();
        // Only the journal has a run's summary.
        self.machine.run().is_some()
            || has_steps && self.progress.is_waiting()
            || self.awaits_outcome_record()
    }

    /// Responds to callers that are waiting for completion, if only an operator can finish the
    /// coordination. No record may be pending.
    pub(crate) fn respond_if_parked(&mut self, core: &Core) {
        if !self.end_waiters.is_empty() && self.machine.is_parked() {
            let waiters = std::mem::take(&mut self.end_waiters);
            self.answer(core, waiters, &self.machine.outcome());
        }
    }

    /// Whether a caller that repeats the request must wait even though no response is pending. This
    /// is the case if the outcome is unknown, or if steps started by an earlier process are still
    /// running. The original caller would have waited for those too.
    pub(crate) fn must_repeats_wait(&self) -> bool {
        if !self.is_outcome_certain() {
            return true;
        }
        if self.machine.is_parked() {
            return false;
        }
        let request = self.machine.request();
        let continues = self.locks.is_resumed
            && request.kind.has_steps()
            && request.consistency != ConsistencyLevel::Eventual;
        continues || self.machine.outcome().kind == OutcomeKind::Unknown
    }

    /// Responds to callers that repeated the request, if they no longer need to wait or have timed
    /// out.
    pub(crate) fn respond_to_repeats(&mut self, core: &Core) {
        if self.repeat_waiters.is_empty() {
            return;
        }
        let now = core.clock.now();
        let is_over = !self.must_repeats_wait();
        let is_due = |repeat: &mut Follower| is_over || repeat.until.is_some_and(|at| at <= now);
        let due: Vec<Waiter> =
            self.repeat_waiters.extract_if(.., is_due).map(|repeat| repeat.waiter).collect();
        if !due.is_empty() {
            self.answer(core, due, &self.confirmed_outcome());
        }
    }

    /// Builds the lookup result from the in-memory state.
    fn found(&self, core: &Core) -> Found {
        let view = self.machine.view();
        let now = core.clock.now();
        let mut outcome = if self.is_recorded() { self.confirmed_outcome() } else { view.outcome };
        outcome.message = outcome.message.or_else(|| core.first_store_mismatch(self));
        let stored = StoredCoordination {
            request: Arc::clone(self.machine.request()),
            owner: core.ports.journal.instance().clone(),
            epoch: self.machine.epoch(),
            state: outcome.state,
            decision: view.decision.filter(|_| !self.progress.awaits_decision()),
            reason: None,
            outcome: Some(outcome),
            stores: view.stores,
            steps: view.steps,
            created_at: self.machine.began_at(),
            updated_at: now,
            completed_at: None,
            locks: Vec::new(),
            run: None,
        };
        Found { stored, active: true }
    }
}

impl EngineState {
    pub(crate) fn find(
        &mut self,
        core: &Core,
        id: &CoordinationId,
        reply: EngineReply<Option<Found>>,
    ) {
        let key = match self.table.lookup(id) {
            Lookup::Beginning(key) if Bug::FindsUnrecorded.is_planted() => {
                return reply.send(Ok(self.table.get(key).map(|entry| entry.found(core))));
            }
            Lookup::Recorded(key) => Some(key),
            Lookup::Absent | Lookup::Waiting(_) | Lookup::Beginning(_) => None,
        };
        let entry = key.and_then(|key| self.table.get(key));
        if let Some(entry) = entry.filter(|entry| !entry.is_ahead_of_journal()) {
            return reply.send(Ok(Some(entry.found(core))));
        }
        // Flush queued records first, so that the query sees them.
        self.flush(core);
        let (this, id) = (core.this.clone(), id.clone());
        let reply = reply.after(move |found: Option<Found>, reply| match (found, this.upgrade()) {
            (Some(Found { stored, active }), Some(core)) => {
                core.with_decision(stored, reply, move |stored| Some(Found { stored, active }));
            }
            (found, _) => reply.send(Ok(found)),
        });
        core.find_stored(&id, reply);
    }

    /// Like `find`, but returns only the outcome. A request that is waiting to start is reported as
    /// initiated if the journal does not know its id.
    pub(crate) fn status(
        &mut self,
        core: &Core,
        id: &CoordinationId,
        reply: EngineReply<Option<CoordinationResult>>,
    ) {
        let result_of = |entry: &Entry| found_result(&entry.found(core).stored);
        let if_unknown = match self.table.lookup(id) {
            Lookup::Recorded(key) => {
                let is_current = |entry: &&Entry| match entry.machine.run() {
                    Some(run) => run.is_outcome_current(),
                    None => !entry.awaits_outcome_record(),
                };
                let entry = self.table.get(key).filter(is_current);
                if let Some(entry) = entry {
                    return reply.send(Ok(Some(result_of(entry))));
                }
                None
            }
            Lookup::Waiting(key) => self.table.get(key).map(result_of),
            Lookup::Absent | Lookup::Beginning(_) => None,
        };
        self.flush(core);
        let reply = core.reply(
            move |core, found: Result<Vec<StoredCoordination>, JournalError>| match found
                .map(|mut found| found.pop())
            {
                Ok(Some(stored)) => core.with_decision(stored, reply, |it| Some(found_result(&it))),
                Ok(None) => reply.send(Ok(if_unknown)),
                Err(error) => reply.send(Err(error.into())),
            },
        );
        find_results(&core.ports.journal, vec![id.clone()], reply);
    }

    pub(crate) fn driven_ids(&self) -> Vec<CoordinationId> {
        let work = self.table.recorded_entries().filter(|entry| !entry.machine.is_dispatcher());
        work.map(|entry| entry.id().clone()).collect()
    }

    /// Lists the coordinations that this process drives, and its requests that are not repeats of
    /// another coordination. If the journal does not respond, the requests are omitted. A
    /// coordination whose end record is in flight is listed unless the journal reports its end.
    pub(crate) fn list_active(&mut self, core: &Core, reply: EngineReply<Vec<CoordinationId>>) {
        let mut active = self.driven_ids();
        let requests = self
            .table
            .entries()
            .filter(|entry| !entry.is_recorded() && !entry.machine.is_dispatcher());
        let requests: Vec<CoordinationId> = requests.map(|entry| entry.id().clone()).collect();
        let is_ending = |entry: &&Entry| entry.progress.is_writing_end();
        let ending = self.table.recorded_entries().filter(is_ending).map(Entry::id);
        let in_doubt: Vec<CoordinationId> = ending.chain(&requests).cloned().collect();
        if in_doubt.is_empty() {
            return reply.send(Ok(active));
        }
        self.flush(core);
        let journal = Arc::clone(&core.ports.journal);
        core.ports.runtime.spawn_boxed(async move {
            let found = answer_of(|reply| journal.find_all(in_doubt, reply));
            if let Ok(Ok(found)) = tokio::time::timeout(LIST_WAIT, found).await {
                let others = found.iter().filter(|it| !is_driven_by(it, journal.instance()));
                let others: HashSet<_> = others.map(|stored| &stored.request.id).collect();
                active.extend(requests);
                active.retain(|id| !others.contains(id));
            }
            reply.send(Ok(active));
        });
    }

    pub(crate) fn wait(&mut self, core: &Core, id: CoordinationId, waiter: Waiter) {
        // If the entry is never recorded, its waiters get their response from the journal.
        if let Lookup::Waiting(key) | Lookup::Beginning(key) | Lookup::Recorded(key) =
            self.table.lookup(&id)
            && let Some(entry) = self.table.get_mut(key)
        {
            entry.end_waiters.push(waiter);
            if !entry.progress.is_waiting() {
                entry.respond_if_parked(core);
            }
            return;
        }
        self.flush(core);
        let wanted = vec![id.clone()];
        let reply = core.reply(
            move |core, found: Result<Vec<StoredCoordination>, JournalError>| match found
                .map(|mut all| all.pop())
            {
                Ok(Some(stored)) if is_settled(&stored) => waiter.send(Ok(found_result(&stored))),
                Ok(Some(_)) => core.post_follow(id, Follower::of_end(waiter)),
                Ok(None) if core.rewind.notes().unfinished.contains_key(&id) => {
                    waiter.send(Ok(lost_result(&id)));
                }
                Ok(None) => waiter.send(Err(EngineError::NotFound { id: id.to_string() })),
                Err(error) => waiter.send(Err(error.into())),
            },
        );
        find_results(&core.ports.journal, wanted, reply);
    }

    /// Describes what an operator's decision would record for one of this process's coordinations,
    /// by applying the decision to a copy of its state machine.
    pub(crate) fn preview(
        &mut self,
        core: &Core,
        id: &CoordinationId,
        decision: Decision,
    ) -> Result<Option<Vec<String>>, EngineError> {
        let entry = self.table.recorded(&self.parked_hop_or(id)).and_then(|it| self.table.get(it));
        let Some(entry) = entry.filter(|entry| entry.machine.run().is_none()) else {
            return Ok(None);
        };
        let mut machine = entry.machine.clone();
        let input = Input::Resolved { decision, reason: String::new() };
        let effects =
            machine.step(core.clock.now(), input).map_err(|error| not_resolvable(id, &error))?;
        let steps = machine.view().steps;
        let records = effects.iter().filter_map(|effect| match effect {
            Effect::Record { record, .. } => describe(&steps, record),
            _ => None,
        });
        Ok(Some(records.collect()))
    }
}

impl Core {
    /// Looks up a coordination, in memory if possible.
    pub(crate) fn describe(&self, id: CoordinationId, reply: EngineReply<Option<Found>>) {
        self.post_request(reply, move |state, core, reply| state.find(core, &id, reply));
    }

    /// Responds about a coordination, after a short wait if it has only its votes. Its caller may
    /// already know the decision, whose record is written lazily.
    fn with_decision<T: Send + 'static>(
        &self,
        mut stored: StoredCoordination,
        reply: EngineReply<T>,
        present: impl FnOnce(StoredCoordination) -> T + Send + 'static,
    ) {
        if !stored.is_prepared() {
            return reply.send(Ok(present(stored)));
        }
        let journal = Arc::clone(&self.ports.journal);
        self.ports.runtime.spawn_boxed(async move {
            let until = stored.updated_at + DECISION_POLL * DECISION_POLLS;
            for _ in (0..DECISION_POLLS).take_while(|_| now() < until) {
                tokio::time::sleep(DECISION_POLL).await;
                match answer_of(|reply| journal.find(stored.request.id.clone(), reply)).await {
                    Ok(Some(found)) if found.is_prepared() => {}
                    found => {
                        stored = found.ok().flatten().unwrap_or(stored);
                        break;
                    }
                }
            }
            reply.send(Ok(present(stored)));
        });
    }

    pub(crate) fn find_stored(&self, id: &CoordinationId, reply: EngineReply<Option<Found>>) {
        let own = self.ports.journal.instance().clone();
        let found = move |stored: Option<StoredCoordination>| {
            stored.map(|stored| Found { active: is_driven_by(&stored, &own), stored })
        };
        let reply = reply.from_answer(move |stored: Result<_, JournalError>| Ok(found(stored?)));
        self.ports.journal.find(id.clone(), reply);
    }
}

impl Coordinator {
    /// Looks up one coordination, running or finished.
    pub fn describe(&self, id: CoordinationId, reply: EngineReply<Option<Found>>) {
        let journal = Arc::clone(&self.core.ports.journal);
        let whole = reply.after(move |found: Option<Found>, reply| {
            let Some(Found { stored, active }) = found else { return reply.send(Ok(None)) };
            let found = move |it: Result<_, JournalError>| Ok(Some(Found { stored: it?, active }));
            with_hops(&*journal, stored, reply.from_answer(found));
        });
        self.core.describe(id, whole);
    }

    /// The current result of a coordination, running or finished.
    pub fn status(&self, id: CoordinationId, reply: EngineReply<Option<CoordinationResult>>) {
        self.core.post_request(reply, move |state, core, reply| state.status(core, &id, reply));
    }

    /// Describes what `resolve` would record. Responds with `None` if this process does not drive
    /// the coordination.
    pub fn preview(
        &self,
        id: CoordinationId,
        decision: Decision,
        reply: EngineReply<Option<Vec<String>>>,
    ) {
        self.core.post_request(reply, move |state, core, reply| {
            reply.send(state.preview(core, &id, decision));
        });
    }

    /// Lists past and current coordinations, newest first.
    pub fn history(&self, filter: HistoryFilter, reply: EngineReply<Vec<StoredCoordination>>) {
        self.core.ports.journal.history(filter, reply.from_answer(|found| Ok(found?)));
    }

    /// Erases the data of the events at these positions. Responds with the count, once the
    /// journal's files contain no trace of it.
    pub fn remove_event_data(&self, positions: Vec<u64>, reply: EngineReply<u64>) {
        let data = Removable::EventData(positions.into());
        let reply = reply.from_answer(|count| Ok(count?));
        self.core.ports.journal.retain_some(Duration::ZERO, data, u64::MAX, reply);
    }

    /// Counts the coordinations in `removable` that finished more than `age` ago.
    pub fn count_ended(&self, age: Duration, removable: Removable, reply: EngineReply<u64>) {
        self.core.ports.journal.count_ended(age, removable, reply.from_answer(|count| Ok(count?)));
    }

    /// Reads the journal's status.
    pub fn journal_status(&self, reply: EngineReply<JournalStatus>) {
        self.core.ports.journal.status(reply.from_answer(|status| Ok(status?)));
    }

    /// Runs a search of an erasure, which sees the records that the engine has already produced.
    pub fn search<T: Send + 'static, Work>(
        &self,
        reply: EngineReply<Vec<T>>,
        start: impl FnOnce(Arc<dyn Journal>) -> Work + Send + 'static,
    ) where
        Work: Future<Output = Result<Vec<T>, JournalError>> + Send + 'static,
    {
        self.after_records(move |core| {
            let work = start(Arc::clone(&core.ports.journal));
            core.ports
                .runtime
                .spawn_boxed(async move { reply.send(work.await.map_err(Into::into)) });
        });
    }
}
