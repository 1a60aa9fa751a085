//! Builds a request's state machine from its type, the stores' capabilities and the engine's
//! options.
//!
//! Invariant: a request gets a state machine only if this service has all of its stores and they
//! support its type.

use std::sync::Arc;

use crate::journal::{OpenCoordination, Unrecorded};
use crate::model::ids::{CoordinationId, InstanceId};
use crate::model::notes::REVERSIBLE_PIVOT_KEY;
use crate::model::operation::Operation;
use crate::model::record::Record;
use crate::model::request::{CoordinationRequest, CoordinationType};
use crate::model::value::Value;
use crate::participants::workflows::WorkflowWorker;

use crate::protocol::choreography::{self, Choreography, Route};
use crate::protocol::event_sourcing::EventSourcing;
use crate::protocol::eventual::{self, Eventual};
use crate::protocol::lock_plan::{PlannedLock, recorded_locks};
use crate::protocol::retry::Backoff;
use crate::protocol::saga::{self, Saga};
use crate::protocol::two_phase::{self, ParticipantPlan, TwoPhase};
use crate::protocol::workflow::dispatch::Dispatcher;
use crate::protocol::workflow::{Settings, Workflow};
use crate::protocol::{Assignment, Coordination, Machine, fold, operator};

use crate::engine::core::Core;

/// The maximum id length for a choreographed saga, which keeps the ids of its hops valid too.
const SAGA_ID_MAX: usize = 110;

/// The reason why a request is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// A stable, documented error code.
    pub code: &'static str,
    /// What is wrong, where, and how to fix it.
    pub message: String,
}

fn is_not_pivot(operation: &Operation) -> bool {
    operation.body.get("pivot") != Some(&Value::Bool(true))
}

fn may_have_proposed(open: &OpenCoordination) -> bool {
    let Some(((at, begin), later)) = open.records.split_first() else { return false };
    let Some(mut stored) = fold::from_begin(*at, begin) else { return false };
    for (at, record) in later {
        fold::apply(&mut stored, *at, record);
    }
    operator::may_have_proposed(&stored)
}

impl Core {
    /// Builds the state machine for a new request.
    pub(crate) fn machine_for(
        &self,
        request: &Arc<CoordinationRequest>,
        epoch: u32,
    ) -> Result<Coordination, Refusal> {
        // A follow-up was checked with its transaction, which another process may finish.
        if request.follows().is_none() {
            self.check_stores(request)?;
        }
        self.check_types(request)?;
        let assignment = self.assignment(request, self.ports.journal.instance().clone(), epoch);
        let now = self.clock.now();
        Ok(match request.kind {
            _ if request.is_workflow_run() => self
                .run_machine(assignment, |it, settings, seed| {
                    Workflow::new(it, settings, seed, now)
                })?,
            CoordinationType::TwoPhaseCommit => {
                let plan = self.two_phase_plan(request);
                Coordination::TwoPhase(TwoPhase::new(assignment, plan, now))
            }
            CoordinationType::SagaOrchestration => {
                let can_undo = |operation: &Operation| self.can_compensate_hop(request, operation);
                let mut plan = self.saga_plan(request, can_undo)?;
                // A resumed hop still asks, because an earlier release may have proposed for it.
                let is_built_in = self.ports.consensus.as_ref().is_some_and(|it| it.is_built_in());
                plan.consensus &= !(is_built_in && request.root.is_some());
                Coordination::Saga(Box::new(Saga::new(assignment, plan, now)))
            }
            CoordinationType::EventualConsistency => {
                let plan = self.eventual_plan(request)?;
                Coordination::Eventual(Box::new(Eventual::new(assignment, plan, now)))
            }
            CoordinationType::SagaChoreography => {
                self.check_route(request)?;
                let machine = Choreography::new(assignment, resend_backoff(request), now);
                Coordination::Choreography(Box::new(machine))
            }
            CoordinationType::EventSourcing => {
                if let Some(reason) = self.ports.journal.lacks_streams() {
                    return Err(no_streams(reason));
                }
                Coordination::EventSourcing(Box::new(EventSourcing::new(assignment, now)))
            }
        })
    }

    /// Records that a saga's pivot is compensated by its store, for operators who lack the store.
    pub(crate) fn note_reversible_pivot(&self, request: &mut Arc<CoordinationRequest>) {
        let is_reversible_pivot = |operation: &Operation| {
            !is_not_pivot(operation)
                && matches!(operation.body.get("compensation"), None | Some(Value::Bool(true)))
                && self.can_compensate(operation)
        };
        if request.kind == CoordinationType::SagaOrchestration
            && request.operations.iter().any(is_reversible_pivot)
            && request.metadata.get(REVERSIBLE_PIVOT_KEY).is_none()
            && let Value::Map(notes) = &mut Arc::make_mut(request).metadata
        {
            notes.push((REVERSIBLE_PIVOT_KEY.into(), Value::Bool(true)));
        }
    }

    /// Rebuilds a dead process's state machine from its records. Some of its stores may be missing.
    pub(crate) fn rebuild_machine(
        &self,
        request: &Arc<CoordinationRequest>,
        open: &OpenCoordination,
    ) -> Result<Coordination, Refusal> {
        if self.ports.options.lacks_consensus && may_have_proposed(open) {
            return Err(invalid(operator::Rejection::ConsensusDecides));
        }
        let mut assignment = self.assignment(request, open.owner.clone(), open.epoch);
        let records = &open.records;
        if let Some((_, Record::Begin { locks: tokens, .. })) = records.first()
            && !assignment.locks.is_empty()
        {
            assignment.locks = recorded_locks(request, tokens.len()).into();
        }
        Ok(match request.kind {
            _ if request.is_workflow_run() => self
                .run_machine(assignment, |it, settings, seed| {
                    Workflow::from_records(it, settings, seed, records)
                })?,
            CoordinationType::TwoPhaseCommit => {
                let plan = self.two_phase_plan(request);
                let machine = TwoPhase::from_records(assignment, plan, records);
                Coordination::TwoPhase(machine.asking_stores(self.asks_stores(request)))
            }
            CoordinationType::SagaOrchestration => {
                // The saga was validated when it started. If a store can no longer compensate a
                // step, it reports that when called, and the step is parked.
                let plan = self.saga_plan(request, is_not_pivot)?;
                Coordination::Saga(Box::new(Saga::from_records(assignment, plan, records)))
            }
            CoordinationType::EventualConsistency => {
                let plan = self.eventual_plan(request)?;
                Coordination::Eventual(Box::new(Eventual::from_records(assignment, plan, records)))
            }
            CoordinationType::SagaChoreography => {
                let backoff = resend_backoff(request);
                let machine = Choreography::from_records(assignment, backoff, records);
                Coordination::Choreography(Box::new(machine))
            }
            CoordinationType::EventSourcing => {
                let machine = EventSourcing::from_records(assignment, records);
                Coordination::EventSourcing(Box::new(machine))
            }
        })
    }

    fn run_machine(
        &self,
        assignment: Assignment,
        workflow: impl FnOnce(Assignment, Settings, u64) -> Workflow,
    ) -> Result<Coordination, Refusal> {
        let request = &assignment.request;
        let (settings, seed) = (self.run_settings(request).map_err(invalid)?, seed_of(&request.id));
        if request.is_dispatcher() {
            let machine = Dispatcher::new(
                assignment,
                settings,
                Arc::clone(self.own_roster()),
                self.clock.now(),
            );
            return Ok(Coordination::Dispatcher(Box::new(machine)));
        }
        let bad_options = |error| invalid(format!("the options of the run are invalid: {error}"));
        let options = request.run_options().map_err(bad_options)?;
        let unreadable = |error| invalid(format!("the inherited results are invalid: {error}"));
        let inheritance = request.inheritance().map_err(unreadable)?;
        let (queue, request) = (self.declared_queue(&options), Arc::clone(request));
        let machine = workflow(assignment, settings, seed).with_options(options, queue);
        let machine = machine.with_inheritance(inheritance);
        let worker = self.worker_of(&request);
        let key = worker.map_or_default(WorkflowWorker::key_parameter);
        let machine = machine.with_workflow_queue(worker.and_then(WorkflowWorker::queue), &key);
        let (timeout, joins) = worker.map_or((None, false), |it| (it.timeout(), it.joins()));
        let joins = joins || self.joins_elsewhere(&request);
        let machine = machine.with_workflow_defaults(timeout, joins);
        let code = worker.map_or_default(WorkflowWorker::code);
        let machine = machine.with_code(code).with_stores(self.identities_for_runs());
        let role = self.role_for(&request, machine.awaits_response());
        Ok(Coordination::Workflow(Box::new(machine.with_role(role))))
    }

    fn assignment(
        &self,
        request: &Arc<CoordinationRequest>,
        owner: InstanceId,
        epoch: u32,
    ) -> Assignment {
        let locks = self.planned_locks(request);
        Assignment { request: Arc::clone(request), owner, epoch, locks }
    }

    /// The locks that a coordination of this type acquires before it begins.
    pub(crate) fn planned_locks(&self, request: &CoordinationRequest) -> Arc<[PlannedLock]> {
        match request.kind {
            CoordinationType::SagaChoreography | CoordinationType::EventSourcing => {
                Arc::clone(&self.no_locks)
            }
            _ => self.locks_of(request),
        }
    }

    pub(super) fn check_stores(&self, request: &CoordinationRequest) -> Result<(), Refusal> {
        if !request.needs_stores_here() || request.is_dispatcher() {
            return Ok(());
        }
        for store in &request.stores {
            let Some(found) = self.ports.store(store) else {
                let known = self.ports.store_names();
                let message = format!("store '{store}' is unknown; this service has {known}");
                return Err(Refusal { code: "request.unknown_store", message });
            };
            if let Some(method) = found.missing_for(request.kind) {
                let is_unused = request.operations_of(store).next().is_none();
                let advice = if is_unused { "remove it from participating_stores, " } else { "" };
                let message = format!(
                    "store '{store}' has no method {method}(), which {} requires; {advice}\
                     implement it, or use another coordination type",
                    request.kind.as_str()
                );
                return Err(Refusal { code: "request.missing_method", message });
            }
        }
        Ok(())
    }

    fn check_types(&self, request: &CoordinationRequest) -> Result<(), Refusal> {
        for (index, operation) in request.operations.iter().enumerate() {
            if let Err(problem) = operation.check_type()
                && self.ports.store(&operation.store).is_some_and(|store| store.needs_type())
            {
                return Err(invalid(format!(
                    "operations[{index}] {problem}; store '{}' requires the name of one of its \
                     operations under that key",
                    operation.store
                )));
            }
        }
        Ok(())
    }

    fn check_route(&self, request: &CoordinationRequest) -> Result<(), Refusal> {
        if let Some(message) = self.unreachable_hop(request) {
            return Err(Refusal { code: "request.no_durable_bus", message });
        }
        if !self.ports.event_bus.as_ref().is_some_and(|bus| bus.is_durable() || bus.is_private()) {
            let message = "a choreographed saga requires a durable event bus; pass one to the \
                service, such as event_bus=JournalEventBus(\"unanimity.db\")";
            return Err(Refusal { code: "request.no_durable_bus", message: message.to_owned() });
        }
        let is_default = self.ports.event_bus.as_ref().is_some_and(|bus| bus.is_on_demand());
        if let Some(reason) = self.ports.journal.lacks_bus().filter(|_| is_default) {
            return Err(Refusal { code: "request.no_durable_bus", message: reason.to_owned() });
        }
        if request.id.as_str().len() > SAGA_ID_MAX {
            let message = format!(
                "the coordination_id of a choreographed saga must be at most {SAGA_ID_MAX} \
                 bytes long, because the ids of its steps are derived from it; got {} bytes",
                request.id.as_str().len()
            );
            return Err(invalid(message));
        }
        let checked = Route::check(request, |operation| self.can_compensate(operation));
        checked.map_err(invalid)?;
        let lacks_compensation = |operation: &&Operation| {
            let is_by_store = operation.body.get("compensation") == Some(&Value::Bool(true));
            let is_here = self.ports.store(&operation.store).is_some();
            is_by_store && is_here && !self.can_compensate(operation)
        };
        match request.operations.iter().find(lacks_compensation) {
            None => Ok(()),
            Some(Operation { id, store, .. }) => Err(invalid(format!(
                "operation '{id}' has \"compensation\": True, but its store '{store}' cannot undo \
                 it; set 'compensation' to {{\"type\": ..., ...}}, or to None if there is nothing \
                 to undo"
            ))),
        }
    }

    /// Whether the operation belongs to a hop whose saga delegates compensation to the store, and
    /// the store supports it.
    fn can_compensate_hop(&self, request: &CoordinationRequest, operation: &Operation) -> bool {
        crate::engine::choreography::operation_with_compensation(request, operation)
            .is_some_and(|operation| self.can_compensate(&operation))
    }

    /// Whether the operation has a compensation or its store provides one. False if this service
    /// does not have the store.
    pub(crate) fn can_compensate(&self, operation: &Operation) -> bool {
        self.ports.store(&operation.store).is_some_and(|store| store.can_compensate(operation))
    }

    fn saga_plan(
        &self,
        request: &CoordinationRequest,
        could_compensate: impl Fn(&Operation) -> bool,
    ) -> Result<saga::Plan, Refusal> {
        let steps = saga::check(request, |operation| {
            self.can_compensate(operation) || could_compensate(operation)
        });
        let options = &self.ports.options;
        Ok(saga::Plan {
            steps: steps.map_err(invalid)?,
            consensus: self.ports.consensus.is_some(),
            lock_timeout: options.lock_answer_timeout(),
            step_timeout: options.commit_timeout,
            abort_wait: options.abort_wait,
            backoff: options.backoff(seed_of(&request.id)),
        })
    }

    fn eventual_plan(&self, request: &CoordinationRequest) -> Result<eventual::Plan, Refusal> {
        Ok(eventual::Plan {
            steps: eventual::check(request).map_err(invalid)?,
            lock_timeout: self.ports.options.lock_answer_timeout(),
            step_timeout: self.ports.options.commit_timeout,
            backoff: self.ports.options.backoff(seed_of(&request.id)),
        })
    }

    fn two_phase_plan(&self, request: &CoordinationRequest) -> two_phase::Plan {
        let participants = request.stores.iter().map(|store| {
            let found = self.ports.stores.iter().find(|(known, ..)| known == store);
            let abilities = found.map_or_default(|(_, found, _)| found.abilities());
            ParticipantPlan {
                store: store.clone(),
                // If the store also lists other journals' transactions, unknown ones cannot be
                // rolled back immediately, so this journal must record its own in advance.
                lists_prepared: abilities.lists_prepared
                    && found.is_some_and(|(.., own)| *own)
                    && self.ports.journal.unrecorded() != Unrecorded::Foreign,
                single_writer: abilities.single_writer,
            }
        });
        let options = &self.ports.options;
        two_phase::Plan {
            participants: participants.collect(),
            consensus: self.ports.consensus.is_some(),
            records_votes: self.ports.journal.records_votes()
                && self.ports.consensus.as_ref().is_some_and(|it| it.is_built_in()),
            lock_timeout: options.lock_answer_timeout(),
            prepare_timeout: options.prepare_timeout,
            commit_timeout: options.commit_timeout,
            abort_wait: options.abort_wait,
            backoff: options.backoff(seed_of(&request.id)),
        }
    }
}

/// The back-off for resending a choreographed saga's slip while no outcome has arrived.
fn resend_backoff(request: &CoordinationRequest) -> Backoff {
    let (base, cap) = choreography::RESEND_WAIT;
    Backoff { base, cap, seed: seed_of(&request.id) }
}

pub(crate) fn invalid(error: impl std::fmt::Display) -> Refusal {
    Refusal { code: "request.invalid", message: error.to_string() }
}

fn no_streams(reason: &str) -> Refusal {
    let message = format!("this journal does not support event sourcing: {reason}");
    Refusal { code: "request.unsupported_type", message }
}

/// FNV-1a, which is good enough to give different ids different delays.
fn seed_of(id: &CoordinationId) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    id.as_str().bytes().fold(0xcbf2_9ce4_8422_2325, step)
}
