//! Presents a choreographed saga and its hops in the same journal as one coordination.
//!
//! The ids of the hops follow from the saga's request, so one query finds them. Invariant: an
//! operator skips a hop only by taking its id in the journal, so the hop can no longer start.

use std::sync::Arc;

use crate::base::reply::answer_of;
use crate::base::tasks::SpawnBoxed;
use crate::events::BusEvent;
use crate::journal::{Journal, JournalError, JournalReply, StoredCoordination};
use crate::model::ids::CoordinationId;
use crate::model::ids::generation::Generation;
use crate::model::outcome::{CoordinationResult, Decision, TransactionState};
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::step::{StepState, StepSummary, Work};
use crate::model::time::Timestamp;
use crate::protocol::choreography::Route;
use crate::protocol::operator;

use super::hop::{emitted, hop_request, id_of_hop};
use super::slip::{Failure, Next, RoutingSlip};
use crate::engine::Waiter;
use crate::engine::core::{Core, Message};
use crate::engine::drive::EngineState;
use crate::engine::error::EngineError;
use crate::engine::operator::commands::{Command, NOT_WAITING, cannot_resolve};
use crate::engine::table::Entry;

/// The hops of one saga that a journal has.
pub(crate) struct Hops(Vec<StoredCoordination>);

pub(crate) fn is_choreographed(request: &CoordinationRequest) -> bool {
    request.kind == CoordinationType::SagaChoreography
}

/// Finds the hops of a saga.
pub(crate) fn find_hops(
    journal: &dyn Journal,
    saga: &CoordinationRequest,
    reply: JournalReply<Hops>,
) {
    let forms = [Work::Execute, Work::Compensate].map(|work| [(work, true), (work, false)]);
    let ids = (0..saga.operations.len()).flat_map(|operation| {
        let id = move |(work, has_hash)| id_of_hop(&saga.id, operation, work, has_hash).ok();
        forms.into_iter().flatten().filter_map(id)
    });
    let (ids, id) = (ids.collect(), saga.id.clone());
    let own = move |found: Result<Vec<StoredCoordination>, JournalError>| {
        let is_own = |it: &StoredCoordination| it.request.root.as_ref() == Some(&id);
        Ok(Hops(found?.into_iter().filter(is_own).collect()))
    };
    journal.find_all(ids, reply.from_answer(own));
}

/// Adds the progress of its hops to a choreographed saga. Any other coordination is unchanged.
pub fn with_hops(
    journal: &dyn Journal,
    mut stored: StoredCoordination,
    reply: JournalReply<StoredCoordination>,
) {
    // A finished saga of an earlier release stays as that release has reported it.
    let is_past =
        stored.completed_at.is_some() && stored.owner.generation() < Generation::WHOLE_SAGAS;
    if is_past || !is_choreographed(&stored.request) {
        return reply.send(Ok(stored));
    }
    let saga = Arc::clone(&stored.request);
    let merged = move |hops: Result<Hops, JournalError>| {
        hops?.add_steps_to(&mut stored);
        Ok(stored)
    };
    find_hops(journal, &saga, reply.from_answer(merged));
}

impl Hops {
    pub(crate) fn into_open(self) -> Vec<StoredCoordination> {
        self.0.into_iter().filter(|hop| hop.completed_at.is_none()).collect()
    }

    fn get(&self, saga: &CoordinationId, index: usize, work: Work) -> Option<&StoredCoordination> {
        let ids = [true, false].map(|has_hash| id_of_hop(saga, index, work, has_hash).ok());
        self.0.iter().find(|hop| ids.iter().flatten().any(|id| *id == hop.request.id))
    }

    fn add_steps_to(&self, saga: &mut StoredCoordination) {
        if self.0.is_empty() {
            return;
        }
        let request = &saga.request;
        let pending = request.operations[saga.steps.len().min(request.operations.len())..].iter();
        let pending =
            pending.map(|it| StepSummary { operation_id: it.id.clone(), ..StepSummary::default() });
        saga.steps.extend(pending);
        for (index, step) in saga.steps.iter_mut().enumerate() {
            let of = |work| self.get(&request.id, index, work).and_then(|hop| hop.steps.first());
            let recorded = (step.state, step.note.clone());
            if let Some(done) = of(Work::Execute) {
                step.clone_from(done);
            }
            if let Some(undone) = of(Work::Compensate) {
                add_compensation(step, undone);
            }
            if saga.completed_at.is_some() {
                (step.state, step.note) = (recorded.0, recorded.1.or(step.note.take()));
            }
        }
    }

    /// Takes a slip past the hops that have finished, as their processes would. Returns the events
    /// that those emit, and the next message.
    pub(super) fn catch_up(&self, mut slip: RoutingSlip, route: &Route) -> (Vec<BusEvent>, Next) {
        let mut events = Vec::new();
        loop {
            let Ok(index) = slip.operation(route) else { return (events, Next::Hop(slip)) };
            let hop = self.get(&slip.request.id, index, slip.work);
            let finished = hop.and_then(|it| Some((it, it.outcome.as_ref()?.state)));
            let operation = slip.request.operations[index].id.clone();
            let next = match (slip.work, finished) {
                _ if slip.skips(index) => slip.back(),
                (_, None) => return (events, Next::Hop(slip)),
                (Work::Compensate, _) => slip.back(),
                (Work::Execute, Some((hop, TransactionState::Committed))) => {
                    let result = hop.steps.first().and_then(|step| step.result.clone());
                    let result = result.unwrap_or_default();
                    events.push(emitted(&slip, route, index, &result));
                    slip.done(route, &operation, result)
                }
                (Work::Execute, Some((hop, _))) => slip.failed(Failure::of(operation, hop)),
            };
            match next {
                Next::Hop(next) => slip = next,
                end @ Next::End(_) => return (events, end),
            }
        }
    }
}

/// The hop of a compensation executes it as its own step.
fn add_compensation(step: &mut StepSummary, undone: &StepSummary) {
    step.state = match undone.state {
        StepState::Pending | StepState::Executing => StepState::Compensating,
        StepState::Parked => StepState::Parked,
        _ => StepState::Compensated,
    };
    step.compensation_attempts = undone.attempts;
    (step.compensation_started_at, step.compensated_at) = (undone.started_at, undone.completed_at);
    (step.parked_at, step.intervention) = (undone.parked_at, undone.intervention);
    step.note = undone.note.clone().or(step.note.take());
    step.redrives.extend(undone.redrives.iter().cloned());
    step.tracebacks.extend(undone.tracebacks.iter().cloned().map(|mut traceback| {
        traceback.work = Work::Compensate;
        traceback
    }));
}

impl EngineState {
    /// The parked hop of this process, if `id` is that of its saga, and otherwise `id` itself.
    pub(crate) fn parked_hop_or(&self, id: &CoordinationId) -> CoordinationId {
        let own = self.table.recorded(id).and_then(|key| self.table.get(key));
        if own.is_some_and(|entry| !is_choreographed(entry.machine.request())) {
            return id.clone();
        }
        let is_it = |entry: &&Entry| {
            entry.machine.request().root.as_ref() == Some(id) && entry.machine.is_parked()
        };
        self.table.recorded_entries().find(is_it).map_or(id, Entry::id).clone()
    }
}

impl Core {
    /// Applies an operator's decision to the current hop of an open saga, and responds with the
    /// state of the saga.
    pub(crate) fn resolve_saga(
        &self,
        (saga, began_at): (Arc<CoordinationRequest>, Timestamp),
        (decision, reason): (Decision, String),
        waiter: Waiter,
    ) {
        let Some(core) = self.this.upgrade() else { return };
        self.ports.runtime.spawn_boxed(async move {
            let id = saga.id.clone();
            let resolved: Result<CoordinationResult, EngineError> = async {
                let hops = core.hops_of(&saga).await?;
                match hops.0.iter().find(|hop| hop.completed_at.is_none()) {
                    Some(hop) if !hop.request.is_withdrawn() => {
                        let id = hop.request.id.clone();
                        let resolve = |waiter| {
                            let command =
                                Command::Resolve { decision, reason, is_mark: false, waiter };
                            core.post(Message::Command { id, command });
                        };
                        answer_of(resolve).await?;
                    }
                    _ => core.skip_hop((saga, began_at), &hops, decision, &reason).await?,
                }
                let same = id.clone();
                let status = |reply| {
                    core.post_request(reply, move |state, core, it| state.status(core, &same, it));
                };
                answer_of(status).await?.ok_or_else(|| EngineError::NotFound { id: id.to_string() })
            }
            .await;
            waiter.send(resolved);
        });
    }

    pub(super) async fn hops_of(&self, saga: &CoordinationRequest) -> Result<Hops, JournalError> {
        answer_of(|reply| find_hops(&*self.ports.journal, saga, reply)).await
    }

    /// Whether all processes on the bus use this journal, so that it has every hop.
    pub(crate) fn has_all_hops(&self) -> bool {
        self.ports.event_bus.as_ref().is_some_and(|bus| bus.is_on_demand())
    }

    /// Fails the next step, whose store no process has. A compensation is never skipped.
    async fn skip_hop(
        &self,
        (saga, began_at): (Arc<CoordinationRequest>, Timestamp),
        hops: &Hops,
        decision: Decision,
        reason: &str,
    ) -> Result<(), EngineError> {
        let reject = |why: &str| cannot_resolve(&saga.id, &why);
        if !self.has_all_hops() {
            return Err(reject(
                "none of its steps in this journal is open, and other journals may share its event \
                 bus; resolve the step in the service that runs it, or, if no service has the \
                 step's store, start one with a store of that name that rejects the step",
            ));
        }
        let route = Route::check(&saga, |_| true).map_err(|error| reject(&error.to_string()))?;
        // Owners number their attempts upward from 1,001.
        let attempt = u32::MAX - u32::try_from(hops.0.len()).unwrap_or_default();
        let first = RoutingSlip::first(Arc::clone(&saga), attempt, began_at);
        let (_, Next::Hop(slip)) = hops.catch_up(first.clone(), &route) else {
            return Err(reject(NOT_WAITING));
        };
        let index = slip.operation(&route).map_err(|error| reject(&error))?;
        let store = &saga.operations[index].store;
        if self.runs_hops_of(store) {
            return Err(reject(NOT_WAITING));
        }
        if slip.work == Work::Compensate {
            return Err(reject(&format!(
                "it is already aborting, and is waiting for the compensation on store '{store}'; \
                 check that a service with that store is running"
            )));
        }
        if decision == Decision::Commit {
            return Err(reject(&format!(
                "its step on store '{store}' has not started; start a service with that store, or \
                 resolve the saga as ABORT to compensate the earlier steps"
            )));
        }
        let request = hop_request(&slip, index, |_| true).map_err(|error| reject(&error))?;
        let reason = operator::Command::Resolve(Decision::Abort).reason(reason);
        if !self.record_withdrawal(&request, 1, reason).await? {
            return Err(reject("its next step has started in the meantime"));
        }
        let next = self.hops_of(&saga).await?.catch_up(first.clone(), &route);
        self.send_next(&first, next, &route);
        Ok(())
    }
}
