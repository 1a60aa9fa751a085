//! Adapts a store written in Python, turning requests into calls on the event loop.
//!
//! Invariant: calls are queued in the bridge, and only the loop's thread makes them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use unanimity::base::reply::Reply;
use unanimity::model::failure::Explanation;
use unanimity::model::ids::{ClusterId, CoordinationId, StoreName};
use unanimity::model::operation::Operation;
use unanimity::model::outcome::{Acknowledgement, Decision, Vote};
use unanimity::model::request::CoordinationType;
use unanimity::model::step::{StepAnswer, Work};
use unanimity::model::time::Timestamp;
use unanimity::model::value::Value;
use unanimity::observe;
use unanimity::participants::result_reference::resolve_call;
use unanimity::participants::workflows::WorkflowWorker;
use unanimity::participants::{
    Abilities, DeliveryCall, EndedCoordination, EventCall, ExecuteCall, Participant,
    ParticipantError, PrepareCall, SUBCLASS_IDENTITY, StoreReply, barrier,
};
use unanimity::protocol::token_floor::TokenFloor;

use crate::callbacks::answers::done_of;
use crate::callbacks::call::{
    Argument, CallReply, MakeArguments, Method, ReplyFn, is_result_needed,
};
use crate::observe::traces::{TracedCall, Traces};
use crate::stores::native::NativeStore;
use crate::threading::bridge::Shared;
use crate::workflows::PythonWorker;

/// The timeout for calls that do not specify one.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Adapts a user's object as a participant.
#[expect(clippy::struct_excessive_bools, reason = "independent properties")]
pub(crate) struct PythonStore {
    name: String,
    traces: Option<Arc<Traces>>,
    prepare: Option<Arc<Method>>,
    commit: Option<Arc<Method>>,
    abort: Option<Arc<Method>>,
    list_prepared: Option<Arc<Method>>,
    execute: Option<Arc<Method>>,
    compensate: Option<Arc<Method>>,
    apply: Option<Arc<Method>>,
    forget: Option<Arc<Method>>,
    /// Clears the native store whose methods it overrides.
    clear_native: Option<Arc<Method>>,
    raise_floor: Option<Arc<Method>>,
    rewind: Option<Arc<Method>>,
    /// Cancels a running step.
    cancel: Arc<Method>,
    /// The operation types that the store can compensate without a `compensation`.
    compensable: HashSet<String>,
    /// The allowed types of a `compensation`, or `None` for any.
    compensation_types: Option<HashSet<String>>,
    /// Whether the store's messages number the operations that it receives from 0.
    numbers_operations: bool,
    /// Whether it overrides methods of a durable native store.
    is_native_subclass: bool,
    /// The native stores that it is built on, whose objections are its own.
    wrapped: Vec<Arc<dyn Participant>>,
    needs_type: bool,
    /// Whether the package's code interprets its operations.
    is_built_in: bool,
    place: Option<String>,
    /// Set if the store stands for a workflow.
    worker: Option<PythonWorker>,
}

impl PythonStore {
    /// Builds the participant from the Python-side adapter (`_stores.PythonStore`).
    pub(crate) fn adapt(
        bridge: &Arc<Shared>,
        adapter: &Bound<'_, PyAny>,
        traces: Option<Arc<Traces>>,
    ) -> PyResult<Self> {
        let name: String = adapter.getattr("name")?.extract()?;
        let owner = format!("store '{name}'");
        let mut methods: HashMap<String, (Py<PyAny>, bool)> =
            adapter.getattr("methods")?.extract()?;
        let mut method = |name: &'static str| {
            let (callable, is_async) = methods.remove(name)?;
            Some(Method::new(bridge, callable, is_async, &owner, name))
        };
        // It neither blocks nor suspends, so it can run on the loop.
        let cancel =
            Method::new(bridge, adapter.getattr("cancel")?.unbind(), true, &owner, "cancel");
        let worker = Some(adapter.getattr("worker")?).filter(|it| !it.is_none());
        let wrapped: Vec<Py<NativeStore>> = adapter.getattr("wrapped")?.extract()?;
        Ok(Self {
            traces,
            wrapped: wrapped.iter().map(|it| Arc::clone(&it.get().store)).collect(),
            prepare: method("prepare_transaction"),
            commit: method("commit_transaction"),
            abort: method("abort_transaction"),
            list_prepared: method("list_prepared_transactions"),
            execute: method("execute_operation"),
            compensate: method("compensate_operation"),
            apply: method("apply_event"),
            forget: method("forget_transactions"),
            clear_native: method("_clear_native"),
            raise_floor: method("_raise_token_floor"),
            rewind: method("_rewind_projection"),
            cancel,
            compensable: adapter.getattr("compensable")?.extract()?,
            compensation_types: adapter.getattr("compensation_types")?.extract()?,
            numbers_operations: adapter.getattr("numbers_operations")?.extract()?,
            is_native_subclass: adapter.getattr("is_native_subclass")?.extract()?,
            needs_type: adapter.getattr("needs_type")?.extract()?,
            is_built_in: adapter.getattr("is_built_in")?.extract()?,
            place: adapter.getattr("place")?.extract()?,
            worker: worker.map(|it| PythonWorker::adapt(bridge, it, &owner)).transpose()?,
            name,
        })
    }

    /// Wraps a call's argument with its trace context, if the coordination is traced.
    fn traced(
        &self,
        coordination: &CoordinationId,
        call: observe::Call,
        operation: Option<&str>,
        argument: Argument,
    ) -> Argument {
        let (traces, call) = (self.traces.as_ref(), call.as_str());
        match TracedCall::of(traces, coordination, call, &self.name, operation) {
            Some(traced) => Argument::Traced(Box::new((traced, argument))),
            None => argument,
        }
    }

    fn deliver(
        &self,
        decision: Decision,
        method: Option<&Arc<Method>>,
        call: DeliveryCall,
        reply: Reply<Acknowledgement>,
    ) {
        let Some(method) = method else {
            let message = format!(
                "store '{}' does not implement the commit or abort method needed to apply the \
                 decision",
                self.name
            );
            return reply.send(Acknowledgement::Unknown { message });
        };
        let phase = match decision {
            Decision::Commit => observe::Call::Commit,
            Decision::Abort => observe::Call::Abort,
        };
        let argument = self.traced(&call.id, phase, None, Argument::Id(call.id.clone()));
        let reply = CallReply::Acknowledgement(decision, reply);
        method.call_for(call.attachment, argument, call.timeout, reply);
    }
}

/// Makes a rejection name operations by their ids in the request. The store received only its own
/// operations, so it has assigned other default ids.
fn with_request_ids(call: &PrepareCall, reply: Reply<Vote>) -> Reply<Vote> {
    let (request, store) = (Arc::clone(&call.request), call.store.clone());
    reply.from_answer(move |vote| {
        let Vote::Abort { reason } = vote else { return vote };
        let Explanation { text: reason, mut failure } = reason;
        if let Some(id) = failure.as_mut().and_then(|it| it.operation_id.as_mut())
            && !request.operations_of(&store).any(|it| has_own_id(it) && it.id == *id)
            && let Some(number) = id.rsplit(':').next().and_then(|it| it.parse().ok())
            && let Some(operation) = request.operations_of(&store).nth(number)
        {
            id.clone_from(&operation.id);
        }
        let prefix = format!("operation '{}:", request.id);
        let corrected = |part: &str| {
            let (number, rest) = part.split_once('\'')?;
            let mut own = request.operations.iter().filter(|it| it.store == store);
            let operation = own.nth(number.parse().ok()?)?;
            (!has_own_id(operation)).then(|| format!("operation '{}'{rest}", operation.id))
        };
        let mut parts = reason.split(&prefix);
        let mut reason = parts.next().unwrap_or_default().to_owned();
        reason.extend(parts.map(|it| corrected(it).unwrap_or_else(|| format!("{prefix}{it}"))));
        Vote::Abort { reason: Explanation { text: reason, failure } }
    })
}

fn has_own_id(operation: &Operation) -> bool {
    operation.body.get("operation_id").and_then(Value::as_text).is_some()
}

impl Participant for PythonStore {
    fn abilities(&self) -> Abilities {
        Abilities { lists_prepared: self.list_prepared.is_some(), single_writer: false }
    }

    fn workflow_worker(&self) -> Option<&dyn WorkflowWorker> {
        self.worker.as_ref().map(|worker| worker as _)
    }

    fn missing_for(&self, kind: CoordinationType) -> Option<&'static str> {
        let by_votes = [
            (&self.prepare, "prepare_transaction"),
            (&self.commit, "commit_transaction"),
            (&self.abort, "abort_transaction"),
        ];
        let by_steps = [(&self.execute, "execute_operation")];
        let by_events = [(&self.apply, "apply_event")];
        let needed = match kind {
            CoordinationType::TwoPhaseCommit => by_votes.as_slice(),
            CoordinationType::EventSourcing => by_events.as_slice(),
            _ => by_steps.as_slice(),
        };
        needed.iter().find(|(method, _)| method.is_none()).map(|(_, name)| *name)
    }

    fn prepare_outage(&self) -> Option<String> {
        self.prepare.as_ref()?.health.outage()
    }

    fn objection(&self) -> Option<String> {
        self.wrapped.iter().find_map(|it| it.objection())
    }

    fn is_cache(&self) -> bool {
        self.wrapped.iter().any(|it| it.is_cache())
    }

    fn can_object(&self) -> bool {
        self.wrapped.iter().any(|it| it.can_object())
    }

    fn review_settings(&self, reply: StoreReply<()>) {
        let objecting = self.wrapped.iter().find(|it| it.objection().is_some());
        match objecting.or_else(|| self.wrapped.iter().find(|it| it.can_object())) {
            Some(store) => store.review_settings(reply),
            None => reply.send(Ok(())),
        }
    }

    fn needs_type(&self) -> bool {
        self.needs_type || self.worker.is_some()
    }

    fn can_compensate(&self, operation: &Operation) -> bool {
        match operation.body.get("compensation") {
            Some(Value::Null) => true,
            None => self.compensate.is_some() && self.compensable.contains(&operation.kind),
            // The caller claims that it is compensable. If the store lists its types, this type
            // must be among them.
            Some(Value::Bool(true)) => {
                let has_list = !self.compensable.is_empty() || self.compensation_types.is_some();
                self.compensate.is_some()
                    && (!has_list
                        || operation.kind.is_empty()
                        || self.compensable.contains(&operation.kind))
            }
            Some(undoing) => {
                let kind = undoing.get("type").and_then(Value::as_text);
                let types = self.compensation_types.as_ref();
                self.compensate.is_some()
                    && matches!(undoing, Value::Map(_))
                    && types.is_none_or(|types| kind.is_some_and(|kind| types.contains(kind)))
            }
        }
    }

    fn attach(&self, _cluster: &ClusterId, _name: &StoreName) -> Result<(), ParticipantError> {
        Ok(())
    }

    fn created_at(&self) -> Option<Timestamp> {
        self.is_native_subclass.then_some(SUBCLASS_IDENTITY)
    }

    fn place(&self) -> Option<&str> {
        self.place.as_deref()
    }

    fn prepare(&self, call: PrepareCall, reply: Reply<Vote>) {
        let Some(method) = &self.prepare else {
            let reason = format!("store '{}' has no prepare_transaction()", self.name);
            return reply.send(Vote::Abort { reason: reason.into() });
        };
        let (request, store) = (Arc::clone(&call.request), call.store.clone());
        let reply = if self.numbers_operations { with_request_ids(&call, reply) } else { reply };
        let (attachment, timeout) = (call.attachment.clone(), call.timeout);
        let argument = Argument::Prepare(Box::new(call));
        let argument = self.traced(&request.id, observe::Call::Prepare, None, argument);
        method.call_for(attachment, argument, timeout, CallReply::Vote(reply, request, store));
    }

    fn commit(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.deliver(Decision::Commit, self.commit.as_ref(), call, reply);
    }

    fn abort(&self, call: DeliveryCall, reply: Reply<Acknowledgement>) {
        self.deliver(Decision::Abort, self.abort.as_ref(), call, reply);
    }

    fn execute(&self, call: ExecuteCall, reply: Reply<StepAnswer>) {
        let (method, name) = match call.work {
            Work::Execute => (&self.execute, "execute_operation"),
            Work::Compensate => (&self.compensate, "compensate_operation"),
        };
        let Some(method) = method else {
            let message = format!("store '{}' has no {name}()", self.name);
            return reply.send(barrier::failed(message));
        };
        let (request, step, work) = (Arc::clone(&call.request), call.step, call.work);
        let (attachment, timeout) = (call.attachment.clone(), call.timeout);
        let operation = &request.operations[step].id;
        let resolved = match resolve_call(&call, self.is_built_in) {
            Ok(resolved) => resolved,
            Err(message) => return reply.send(barrier::failed(message)),
        };
        let reply = CallReply::Step(work, is_result_needed(&call), reply);
        let argument = Argument::Execute(Box::new((call, resolved)));
        let argument = self.traced(&request.id, work.into(), Some(operation), argument);
        method.call_for(attachment, argument, timeout, reply);
    }

    fn cancel(&self, id: &CoordinationId, operation: &str) {
        let (id, operation) = (id.clone(), operation.to_owned());
        let make: MakeArguments =
            Box::new(move |py| Ok((id.as_str(), operation).into_pyobject(py)?.unbind()));
        self.cancel.call(Argument::Made(make), TIMEOUT, CallReply::Callback(Box::new(|_| {})));
    }

    fn apply_event(&self, call: EventCall, reply: Reply<StepAnswer>) {
        let Some(method) = &self.apply else {
            let message = format!("store '{}' has no apply_event()", self.name);
            return reply.send(barrier::failed(message));
        };
        let (id, stream) = (&call.event.coordination, call.event.stream.as_str());
        let argument = Argument::Event(Arc::clone(&call.event));
        let argument = self.traced(id, observe::Call::Apply, Some(stream), argument);
        method.call(argument, call.timeout, CallReply::Applied(reply));
    }

    fn catches_up(&self) -> bool {
        self.rewind.is_some()
    }

    fn rewind_projection(&self, reply: Reply<Result<(), ParticipantError>>) {
        let Some(method) = &self.rewind else { return reply.send(Ok(())) };
        clean_up(method, Box::new(|py| Ok(pyo3::types::PyTuple::empty(py).unbind())), reply);
    }

    fn list_prepared(&self, reply: Reply<Result<Vec<CoordinationId>, ParticipantError>>) {
        let Some(method) = &self.list_prepared else { return reply.send(Ok(Vec::new())) };
        method.call(Argument::Nothing, TIMEOUT, CallReply::List(reply));
    }

    fn clear(&self, over: Vec<EndedCoordination>, reply: Reply<Result<(), ParticipantError>>) {
        let reply = match self.clear_native.clone() {
            None => reply,
            Some(method) => {
                let ended: Vec<_> = over
                    .iter()
                    .map(|it| (it.id.as_str().to_owned(), it.operations.clone()))
                    .collect();
                let make: MakeArguments =
                    Box::new(move |py| Ok((ended,).into_pyobject(py)?.unbind()));
                Reply::new(move |forgotten: Result<(), ParticipantError>| match forgotten {
                    Ok(()) => clean_up(&method, make, reply),
                    Err(error) => reply.send(Err(error)),
                })
            }
        };
        let Some(method) = &self.forget else { return reply.send(Ok(())) };
        let make: MakeArguments = Box::new(move |py| {
            let ids: Vec<&str> = over.iter().map(|over| over.id.as_str()).collect();
            Ok((ids,).into_pyobject(py)?.unbind())
        });
        clean_up(method, make, reply);
    }

    fn must_be_cleared(&self) -> bool {
        self.forget.is_some() || self.clear_native.is_some()
    }

    fn has_token_floor(&self) -> bool {
        self.raise_floor.is_some()
    }

    fn raise_token_floor(&self, floor: TokenFloor, reply: Reply<Result<(), ParticipantError>>) {
        let Some(method) = &self.raise_floor else { return reply.send(Ok(())) };
        let make: MakeArguments = Box::new(move |py| {
            let arguments = (floor.resource.as_str(), floor.token, floor.keys.as_str());
            Ok(arguments.into_pyobject(py)?.unbind())
        });
        clean_up(method, make, reply);
    }
}

/// Calls a method that has no result.
fn clean_up(method: &Arc<Method>, make: MakeArguments, reply: Reply<Result<(), ParticipantError>>) {
    let origin = format!("{}: {}()", method.owner, method.name);
    let callback: ReplyFn = Box::new(move |answer| {
        let done = answer.and_then(|answer| match done_of(answer, || origin.clone()) {
            StepAnswer::Failed { message, .. } | StepAnswer::Unknown { message } => {
                Err(message.text)
            }
            _ => Ok(()),
        });
        reply.send(done.map_err(ParticipantError::new));
    });
    method.call(Argument::Made(make), TIMEOUT, CallReply::Callback(callback));
}
