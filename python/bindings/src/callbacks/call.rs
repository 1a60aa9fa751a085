//! A single call to a method of a user object. It runs on the event loop and gets exactly one
//! reply.
//!
//! A runner in Python executes the call. Invariants: the reply receives the method's result, its
//! exception, or a lost response. An exception is kept with its traceback for the coordination's
//! caller.

use std::any::Any;
use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDict, PyList, PyTuple};
use unanimity::base::reply::{Lost, Reply};
use unanimity::base::sync::lock;
use unanimity::consensus::{Proposal, Verdict};
use unanimity::model::failure::{Explanation, FailureKind};
use unanimity::model::ids::{CoordinationId, StoreName};
use unanimity::model::lock::Fence;
use unanimity::model::outcome::{Acknowledgement, Decision, Vote};
use unanimity::model::request::{CoordinationRequest, CoordinationType};
use unanimity::model::step::{StepAnswer, TransientCause, Work};
use unanimity::model::stream::StreamEvent;
use unanimity::model::value::Value;
use unanimity::participants::{self, Attachment, ExecuteCall, ParticipantError, PrepareCall};

use crate::callbacks::answers::{
    acknowledgement_of, done_of, ids_of, results_of, step_answer_of, verdict_of, vote_of,
};
use crate::callbacks::failures;
use crate::callbacks::prepare_health::PrepareHealth;
use crate::errors;
use crate::observe::traces::TracedCall;
use crate::service::streams;
use crate::threading::bridge::{Item, Shared};
use crate::values::convert::{Class, OnMissingClass, from_value, object_of};

/// A request's Python objects, which are also passed to its stores.
pub(crate) struct Caller {
    /// The caller's context.
    pub(crate) context: Py<PyAny>,
    /// The operations, as the caller's original objects.
    pub(crate) operations: Vec<Py<PyAny>>,
    /// The latest exception raised by a step, or else the first one raised by a store.
    pub(crate) cause: Mutex<Option<Py<PyAny>>>,
    /// The results of the operations' statements.
    pub(crate) results: Mutex<BTreeMap<String, Value>>,
    /// The ids of the operations whose checks have failed.
    pub(crate) failed_checks: Mutex<Vec<String>>,
    is_gone: AtomicBool,
    /// The coordination whose step has made the request.
    pub(crate) step_of: Option<CoordinationId>,
    pub(crate) is_erasing: bool,
}

impl participants::Caller for Caller {
    fn take_result(&self, operation: &str, result: Value) {
        lock(&self.results).insert(operation.to_owned(), result);
    }

    fn take_failed_check(&self, operation: &str) {
        lock(&self.failed_checks).push(operation.to_owned());
    }

    fn is_gone(&self) -> bool {
        self.is_gone.load(Ordering::SeqCst)
    }

    fn step_of(&self) -> Option<&CoordinationId> {
        self.step_of.as_ref()
    }

    fn is_erasing(&self) -> bool {
        self.is_erasing
    }
}

impl Caller {
    pub(crate) fn new(context: Py<PyAny>, operations: Vec<Py<PyAny>>) -> Self {
        let (cause, results, failed_checks, is_gone) = Default::default();
        Self {
            context,
            operations,
            cause,
            results,
            failed_checks,
            is_gone,
            step_of: None,
            is_erasing: false,
        }
    }

    pub(crate) fn of(attachment: Option<&Attachment>) -> Option<&Self> {
        let caller: &dyn Any = &**attachment?;
        caller.downcast_ref::<Self>()
    }
}

/// Describes how to build the call's arguments on the loop's thread.
pub(crate) enum Argument {
    Prepare(Box<PrepareCall>),
    /// With its operation, if that has references, which are resolved.
    Execute(Box<(ExecuteCall, Option<Value>)>),
    Event(Arc<StreamEvent>),
    Id(CoordinationId),
    Nothing,
    Proposal {
        id: CoordinationId,
        decision: Decision,
        evidence: Value,
    },
    Map(Value),
    /// Keyword arguments.
    Keywords(Value),
    /// Arguments built by a callback.
    Made(MakeArguments),
    /// Wraps the argument of a traced coordination.
    Traced(Box<(TracedCall, Argument)>),
}

/// Builds a call's positional arguments.
pub(crate) type MakeArguments = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyTuple>> + Send>;

/// Called with a method's result, or with the message of its exception.
pub(crate) type ReplyFn = Box<dyn FnOnce(Result<&Bound<'_, PyAny>, String>) + Send>;

/// The reply to a call, by result type.
pub(crate) enum CallReply {
    /// With the request and the store's name.
    Vote(Reply<Vote>, Arc<CoordinationRequest>, StoreName),
    Acknowledgement(Decision, Reply<Acknowledgement>),
    /// With whether later steps may read the result.
    Step(Work, bool, Reply<StepAnswer>),
    /// For a method that returns nothing.
    Applied(Reply<StepAnswer>),
    List(Reply<Result<Vec<CoordinationId>, ParticipantError>>),
    Proposal(Reply<Proposal>),
    Verdict(Reply<Verdict>),
    /// For an event handler, whose result is ignored. The reply gets its failure, if any.
    Handled(Box<dyn FnOnce(Option<StepAnswer>) + Send>),
    /// For any other result.
    Callback(ReplyFn),
}

/// A slot for one of a limited number of concurrent calls. It is released on drop.
pub(crate) struct Permit(Arc<AtomicUsize>);

impl Permit {
    /// Takes one of `most` permits. Returns `None` if all are in use.
    pub(crate) fn take(taken: &Arc<AtomicUsize>, most: usize) -> Option<Self> {
        let permit = Self(Arc::clone(taken));
        // Increment before checking, so that two threads cannot both take the last permit.
        (taken.fetch_add(1, Ordering::Relaxed) < most).then_some(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// A method to be called on the loop.
pub(crate) struct Call {
    method: Arc<Method>,
    argument: Argument,
    attachment: Option<Attachment>,
    timeout: Duration,
    reply: CallReply,
}

/// A bound method of a user object.
pub(crate) struct Method {
    bridge: Arc<Shared>,
    callable: Py<PyAny>,
    is_async: bool,
    /// The owner's description in messages, such as "store 'payments'".
    pub(crate) owner: String,
    /// The method's name in messages, such as `prepare_transaction`.
    pub(crate) name: &'static str,
    /// Used only for `prepare_transaction`.
    pub(crate) health: PrepareHealth,
}

impl Method {
    /// Wraps a function that is called on the loop of this bridge.
    pub(crate) fn new(
        bridge: &Arc<Shared>,
        callable: Py<PyAny>,
        is_async: bool,
        owner: &str,
        name: &'static str,
    ) -> Arc<Self> {
        let (bridge, owner) = (Arc::clone(bridge), owner.to_owned());
        Arc::new(Self { bridge, callable, is_async, owner, name, health: PrepareHealth::default() })
    }

    /// Looks up the bound method with this name, and whether calling it returns a coroutine.
    pub(crate) fn of(
        bridge: &Arc<Shared>,
        object: &Bound<'_, PyAny>,
        owner: &str,
        name: &'static str,
    ) -> PyResult<Arc<Self>> {
        let callable = object.getattr(name)?;
        let is_async = is_async(&callable)?;
        Ok(Self::new(bridge, callable.unbind(), is_async, owner, name))
    }

    /// Queues a call.
    pub(crate) fn call(self: &Arc<Self>, argument: Argument, timeout: Duration, reply: CallReply) {
        self.call_for(None, argument, timeout, reply);
    }

    /// Queues a call that runs in the context of a request's caller.
    pub(crate) fn call_for(
        self: &Arc<Self>,
        attachment: Option<Attachment>,
        argument: Argument,
        timeout: Duration,
        reply: CallReply,
    ) {
        if matches!(reply, CallReply::Vote(..)) {
            self.health.called(timeout);
        }
        let method = Arc::clone(self);
        self.bridge.push(Item::Call(Call { method, argument, attachment, timeout, reply }));
    }
}

/// Whether calling an object returns a coroutine.
pub(crate) fn is_async(callable: &Bound<'_, PyAny>) -> PyResult<bool> {
    callable.py().import("unanimity._stores")?.call_method1("is_async", (callable,))?.is_truthy()
}

/// The calls that have started but not completed, by token.
#[derive(Default)]
pub(crate) struct PendingCalls {
    calls: HashMap<u64, PendingCall>,
    token: u64,
    /// The most recent call, until it suspends or completes.
    latest: Option<u64>,
}

/// A call that has started.
pub(crate) struct PendingCall {
    method: Arc<Method>,
    about: About,
    /// The context with the call's span, if it is traced.
    traced: Option<Py<PyAny>>,
    attachment: Option<Attachment>,
    reply: CallReply,
}

/// What a call is for.
enum About {
    Nothing,
    Coordination(CoordinationId),
    /// The request, the index of the operation, and the attempt.
    Step(Arc<CoordinationRequest>, usize, u32),
}

/// Whether an exception is probably a bug, its class with its message, and its traceback.
type Reported = (bool, String, String);

impl PendingCalls {
    fn put(&mut self, pending_call: PendingCall) -> u64 {
        self.token += 1;
        self.latest = Some(self.token);
        self.calls.insert(self.token, pending_call);
        self.token
    }

    pub(crate) fn take(&mut self, token: u64) -> Option<PendingCall> {
        self.latest = self.latest.filter(|latest| *latest != token);
        self.calls.remove(&token)
    }

    /// Records that the most recent call has suspended. Its runner will report the result.
    pub(crate) fn suspended(&mut self) {
        self.latest = None;
    }

    pub(crate) fn take_latest(&mut self) -> Option<PendingCall> {
        let latest = self.latest.take()?;
        self.calls.remove(&latest)
    }
}

impl Call {
    /// Builds the arguments and registers the call. Returns `None` if the arguments cannot be
    /// built, in which case the reply has already been sent.
    pub(crate) fn start<'py>(
        self,
        py: Python<'py>,
        pending: &Mutex<PendingCalls>,
    ) -> PyResult<Option<Bound<'py, PyTuple>>> {
        let context = Caller::of(self.attachment.as_ref()).map(|caller| caller.context.bind(py));
        let context = context.cloned().unwrap_or_else(|| py.None().into_bound(py));
        let about = self.argument.about();
        let (context, trace, argument) = self.argument.in_trace(context)?;
        let arguments = argument.make(py, self.attachment.as_ref(), trace.as_ref());
        let (method, attachment, reply) = (self.method, self.attachment, self.reply);
        let traced = trace.map(|_| context.clone().unbind());
        let pending_call = PendingCall { method, about, traced, attachment, reply };
        match arguments {
            Err(error) => {
                pending_call.raised(error.value(py).as_any());
                if errors::is_exit(py, &error) { Err(error) } else { Ok(None) }
            }
            Ok((arguments, keywords)) => {
                let method = Arc::clone(&pending_call.method);
                // The lock must not be held while Python code runs.
                let token = lock(pending).put(pending_call);
                let timeout = self.timeout.as_secs_f64();
                let callable = method.callable.bind(py);
                let ready =
                    (token, callable, arguments, keywords, context, method.is_async, timeout);
                ready.into_pyobject(py).map(Some)
            }
        }
    }
}

type Arguments<'py> = (Bound<'py, PyTuple>, Option<Bound<'py, PyDict>>);

impl Argument {
    fn about(&self) -> About {
        match self {
            Self::Prepare(call) => About::Coordination(call.id().clone()),
            Self::Execute(call) => {
                let (call, _) = &**call;
                About::Step(Arc::clone(&call.request), call.step, call.attempt)
            }
            Self::Event(event) => About::Coordination(event.coordination.clone()),
            Self::Id(id) | Self::Proposal { id, .. } => About::Coordination(id.clone()),
            Self::Traced(inner) => inner.1.about(),
            Self::Nothing | Self::Map(_) | Self::Keywords(_) | Self::Made(_) => About::Nothing,
        }
    }

    /// Returns the call's context and, if it is traced, its trace headers. If a span cannot be
    /// created, the method is called without one.
    fn in_trace(
        self,
        context: Bound<'_, PyAny>,
    ) -> PyResult<(Bound<'_, PyAny>, Option<Bound<'_, PyAny>>, Self)> {
        let Self::Traced(inner) = self else { return Ok((context, None, self)) };
        let (traced, argument) = *inner;
        match traced.start(&context) {
            Ok((context, trace)) => Ok((context, Some(trace), argument)),
            Err(error) if errors::is_exit(context.py(), &error) => Err(error),
            Err(error) => {
                tracing::warn!("could not create a span: {error}");
                Ok((context, None, argument))
            }
        }
    }

    fn make<'py>(
        self,
        py: Python<'py>,
        attachment: Option<&Attachment>,
        trace: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Arguments<'py>> {
        let arguments = match self {
            Self::Prepare(call) => {
                (prepare_request(py, &call, attachment, trace)?,).into_pyobject(py)?
            }
            Self::Execute(call) => {
                (operation_request(py, &call.0, call.1.as_ref(), trace)?,).into_pyobject(py)?
            }
            Self::Traced(inner) => return inner.1.make(py, attachment, trace),
            Self::Event(event) => (streams::event(py, &event)?,).into_pyobject(py)?,
            Self::Id(id) => (id.as_str(),).into_pyobject(py)?,
            Self::Nothing => PyTuple::empty(py),
            Self::Proposal { id, decision, evidence } => {
                (id.as_str(), decision.as_str(), from_value(py, &evidence)?).into_pyobject(py)?
            }
            Self::Map(map) => (from_value(py, &map)?,).into_pyobject(py)?,
            Self::Keywords(map) => {
                let keywords = from_value(py, &map)?.into_bound(py).cast_into::<PyDict>()?;
                return Ok((PyTuple::empty(py), Some(keywords)));
            }
            Self::Made(make) => make(py)?.into_bound(py),
        };
        Ok((arguments, None))
    }
}

fn prepare_request<'py>(
    py: Python<'py>,
    call: &PrepareCall,
    attachment: Option<&Attachment>,
    trace: Option<&Bound<'py, PyAny>>,
) -> PyResult<Bound<'py, PyAny>> {
    static CLASS: Class = Class::new("unanimity._stores", "PrepareRequest");
    let given = Caller::of(attachment).map(|caller| caller.operations.as_slice());
    let operations = PyList::empty(py);
    for (index, operation) in call.request.operations.iter().enumerate() {
        if operation.store != call.store {
            continue;
        }
        match given.and_then(|given| given.get(index)) {
            Some(original) => operations.append(original)?,
            None => operations.append(object_of(py, &operation.body, OnMissingClass::Error)?)?,
        }
    }
    let (id, timeout) = (call.id().as_str(), call.timeout.as_secs_f64());
    match trace {
        None if call.fences.is_empty() => CLASS.get(py)?.call1((id, operations, timeout)),
        None => CLASS.get(py)?.call1((id, operations, timeout, tokens(py, &call.fences)?)),
        Some(trace) => {
            let tokens = tokens(py, &call.fences)?;
            CLASS.get(py)?.call1((id, operations, timeout, tokens, trace))
        }
    }
}

/// The call's operation, as the caller's original object unless it was read from the journal.
fn operation_of(py: Python<'_>, call: &ExecuteCall) -> PyResult<Py<PyAny>> {
    let given = Caller::of(call.attachment.as_ref());
    match given.and_then(|caller| caller.operations.get(call.step)) {
        Some(original) => Ok(original.clone_ref(py)),
        None => object_of(py, &call.operation().body, OnMissingClass::Error),
    }
}

fn operation_request<'py>(
    py: Python<'py>,
    call: &ExecuteCall,
    resolved: Option<&Value>,
    trace: Option<&Bound<'py, PyAny>>,
) -> PyResult<Bound<'py, PyAny>> {
    static CLASS: Class = Class::new("unanimity._stores", "OperationRequest");
    let (operation, given) = (call.operation(), operation_of(py, call)?);
    let body = match resolved {
        Some(resolved) => object_of(py, resolved, OnMissingClass::Error)?,
        None => given.clone_ref(py),
    };
    let earlier = EarlierResults(ExecuteCall { attachment: None, ..call.clone() });
    let context = if call.results().nth(EAGER_RESULTS_MAX).is_some() {
        earlier.into_pyobject(py)?.into_any()
    } else {
        earlier.as_dict(py)?.into_bound(py).into_any()
    };
    let (id, timeout) = (call.id().as_str(), call.timeout.as_secs_f64());
    let (class, operation) = (CLASS.get(py)?, operation.id.as_str());
    let request = match trace {
        None => class.call1((id, operation, body, call.attempt, context, timeout)),
        Some(trace) => class.call1((id, operation, body, call.attempt, context, timeout, trace)),
    }?;
    if resolved.is_some() {
        request.setattr("_with_references", given)?;
    }
    if !is_result_needed(call) {
        request.setattr(crate::once::intern!(py, "_needs_result"), false)?;
    }
    Ok(request)
}

/// Whether later steps may read the result of a call.
pub(super) fn is_result_needed(call: &ExecuteCall) -> bool {
    call.work == Work::Execute && call.request.kind != CoordinationType::EventualConsistency
}

/// The maximum number of earlier step results that are eagerly converted to a dict.
const EAGER_RESULTS_MAX: usize = 100;

/// Earlier step results that are converted to a dict only when the method reads them. Most methods
/// never do, and eager conversion would dominate the later steps of a long saga.
#[pyclass(frozen)]
pub(crate) struct EarlierResults(ExecuteCall);

#[pymethods]
impl EarlierResults {
    /// Returns a new dict of the results, keyed by step id.
    fn as_dict(&self, py: Python<'_>) -> PyResult<Py<PyDict>> {
        let results = PyDict::new(py);
        for (id, result) in self.0.results() {
            results.set_item(id, object_of(py, result, OnMissingClass::Error)?)?;
        }
        Ok(results.unbind())
    }
}

/// Maps each resource to its highest fencing token, along with that lock's mode.
fn tokens<'py>(py: Python<'py>, fences: &[Fence]) -> PyResult<Bound<'py, PyDict>> {
    static TOKEN: Class = Class::new("unanimity._stores", "FencingToken");
    let mut fences: Vec<&Fence> = fences.iter().collect();
    fences.sort_by_key(|fence| fence.token);
    let tokens = PyDict::new(py);
    for fence in fences {
        let token = TOKEN.get(py)?.call1((fence.token, fence.mode.as_str()))?;
        tokens.set_item(fence.resource.as_str(), token)?;
    }
    Ok(tokens)
}

impl PendingCall {
    /// The method that has raised an error. A wrapper that calls another one notes its name there.
    fn raiser_of(&self, error: &Bound<'_, PyAny>) -> String {
        let noted = error.getattr("__dict__").and_then(|it| it.get_item("_unanimity_method"));
        noted.and_then(|it| it.extract()).unwrap_or_else(|_| self.method.name.to_owned())
    }

    /// Sends the result to the reply. Fails only with an exit exception, such as Ctrl-C.
    pub(crate) fn returned(self, answer: &Bound<'_, PyAny>) -> PyResult<()> {
        let origin = || format!("{}: {}()", self.method.owner, self.method.name);
        match self.reply {
            CallReply::Vote(reply, request, store) => {
                self.method.health.responded(None);
                // Positions mean nothing if a wrapper has added or removed operations.
                if let (Some(results), Some(caller)) = (results_of(answer), &self.attachment)
                    && results.len() == request.operations_of(&store).count()
                {
                    let all = request.operations_of(&store).zip(results);
                    for (operation, result) in all.filter(|it| it.1 != Value::Null) {
                        caller.take_result(&operation.id, result);
                    }
                }
                let vote = vote_of(answer, origin);
                if let (Vote::Abort { reason }, Some(caller)) = (&vote, &self.attachment)
                    && let Some(failure) = &reason.failure
                    && let (FailureKind::Condition, Some(id)) =
                        (failure.kind, &failure.operation_id)
                {
                    caller.take_failed_check(id);
                }
                reply.send(vote);
            }
            CallReply::Acknowledgement(decision, reply) => {
                reply.send(acknowledgement_of(answer, decision, origin));
            }
            CallReply::Step(work, is_needed, reply) => {
                let (answer, exit_exception) = step_answer_of(answer, work, is_needed, origin);
                reply.send(answer);
                return exit_exception.map_or(Ok(()), Err);
            }
            CallReply::Applied(reply) => reply.send(done_of(answer, origin)),
            CallReply::List(reply) => reply.send(ids_of(answer, &origin())),
            CallReply::Proposal(reply) => {
                // After any other response, the service is asked for the stored decision.
                let taken = answer.cast::<PyBool>().is_ok_and(PyBoolMethods::is_true);
                reply.send(if taken { Proposal::Taken } else { Proposal::NotTaken });
            }
            CallReply::Verdict(reply) => reply.send(verdict_of(answer)),
            CallReply::Handled(then) => then(None),
            CallReply::Callback(callback) => callback(Ok(answer)),
        }
        Ok(())
    }

    /// Leaves the call without an outcome, and its coordination to the next process.
    pub(crate) fn interrupted(self) {
        if let Some(caller) = Caller::of(self.attachment.as_ref()) {
            caller.is_gone.store(true, Ordering::SeqCst);
        }
        // Any other reply reports a lost response when it is dropped.
        if let CallReply::Callback(callback) = self.reply {
            callback(Err("the service was closed".to_owned()));
        }
    }

    /// Logs and traces the exception through Python.
    fn report(&self, error: &Bound<'_, PyAny>) -> Option<Reported> {
        static REPORT: Class = Class::new("unanimity._stores.errors", "report_store_error");
        let (id, step) = match &self.about {
            About::Nothing => (None, None),
            About::Coordination(id) => (Some(id.as_str()), None),
            About::Step(request, step, attempt) => {
                let operation = &request.operations[*step];
                (
                    Some(request.id.as_str()),
                    Some((operation.id.as_str(), operation.kind.as_str(), *attempt)),
                )
            }
        };
        let (owner, traced) = (self.method.owner.as_str(), self.traced.as_ref());
        let arguments = (owner, self.raiser_of(error), id, error, step, traced);
        let reported = REPORT.get(error.py()).and_then(|it| it.call1(arguments)?.extract());
        reported
            .inspect_err(|problem| tracing::warn!("could not log a store's error: {problem}"))
            .ok()
    }

    pub(crate) fn raised(self, error: &Bound<'_, PyAny>) {
        let is_users = self.reply.is_from_store() || self.method.name == HANDLER;
        let reported = is_users.then(|| self.report(error)).flatten();
        let (is_store_bug, described, traceback) = reported.unwrap_or_else(|| {
            let kind = error.get_type().name().map_or_else(|_| "error".into(), |n| n.to_string());
            let text = error.str().map_or_else(|_| String::new(), |text| text.to_string());
            (false, format!("{kind}: {text}"), String::new())
        });
        let message =
            format!("{}: {}() raised {described}", self.method.owner, self.raiser_of(error));
        if let Some(caller) = Caller::of(self.attachment.as_ref()) {
            let mut cause = lock(&caller.cause);
            // An earlier attempt may have failed for another reason, and its step may be done.
            // A step that was only cancelled has no traceback.
            let is_step =
                matches!(self.reply, CallReply::Step(Work::Execute, ..)) && !traceback.is_empty();
            if is_step || cause.is_none() {
                let earlier = cause.replace(error.clone().unbind());
                // Dropping an exception may run Python code, which must not hold the lock.
                drop(cause);
                drop(earlier);
            }
        }
        match self.reply {
            CallReply::Vote(reply, ..) => {
                let is_unavailable = passes(&IS_OUTAGE, error) || passes(&IS_TIMEOUT, error);
                self.method.health.responded(is_unavailable.then(|| message.clone()));
                reply.send(Vote::Unknown { reason: failures::of_error(error, message) });
            }
            CallReply::Acknowledgement(_, reply) => reply.send(if is_store_bug {
                Acknowledgement::StoreBug { message }
            } else {
                Acknowledgement::Unknown { message }
            }),
            CallReply::Step(.., reply) if !traceback.is_empty() => {
                let message = failures::of_error(error, message);
                let raised = (failure_of(error, message), traceback.into());
                reply.send(StepAnswer::Raised(Box::new(raised)));
            }
            CallReply::Step(.., reply) | CallReply::Applied(reply) => {
                reply.send(failure_of(error, failures::of_error(error, message)));
            }
            CallReply::List(reply) => reply.send(Err(ParticipantError::new(message))),
            CallReply::Proposal(reply) => reply.send(Proposal::NotTaken),
            CallReply::Verdict(reply) => reply.send(Verdict::lost()),
            CallReply::Handled(then) if passes(&IS_CLOSED, error) => {
                then(Some(StepAnswer::Transient {
                    message: message.into(),
                    cause: TransientCause::Paused,
                }));
            }
            CallReply::Handled(then) => then(Some(failure_of(error, message.into()))),
            CallReply::Callback(callback) => callback(Err(message)),
        }
    }
}

impl CallReply {
    fn is_from_store(&self) -> bool {
        matches!(
            self,
            Self::Vote(..)
                | Self::Acknowledgement(..)
                | Self::Step(..)
                | Self::Applied(_)
                | Self::List(_)
        )
    }
}

fn failure_of(error: &Bound<'_, PyAny>, message: Explanation) -> StepAnswer {
    if passes(&IS_PERMANENT, error) {
        StepAnswer::Failed { message, retryable: false }
    } else if passes(&IS_OUTAGE, error) {
        StepAnswer::Transient { message, cause: TransientCause::ConnectionLost }
    } else {
        StepAnswer::Unknown { message }
    }
}

static IS_PERMANENT: Class = Class::new("unanimity._stores.errors", "is_permanent");
static IS_OUTAGE: Class = Class::new("unanimity._base.outages", "is_outage");
static IS_TIMEOUT: Class = Class::new("unanimity._base.outages", "is_timeout");
static IS_CLOSED: Class = Class::new("unanimity._base.outages", "is_closed");

pub(super) fn passes(test: &'static Class, error: &Bound<'_, PyAny>) -> bool {
    test.get(error.py()).and_then(|test| test.call1((error,))?.is_truthy()).unwrap_or(false)
}

/// The method name used for event bus handlers.
pub(crate) const HANDLER: &str = "handler";
