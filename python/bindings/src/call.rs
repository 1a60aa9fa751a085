//! One call of a method of a user's object: made on the loop, answered exactly once.
//!
//! A runner in Python runs the call. Invariants: the reply gets the result of the method, its
//! exception, or a lost answer; a raised exception is kept with its traceback for the caller
//! of the coordination.

use std::any::Any;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pyo3::exceptions::{PyConnectionError, PyOSError, PyRuntimeError};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyTuple};
use unanimity::base::reply::Reply;
use unanimity::consensus::{DecisionStatus, Proposal};
use unanimity::model::ids::CoordinationId;
use unanimity::model::lock::Fence;
use unanimity::model::outcome::{Acknowledgement, Decision, Vote};
use unanimity::model::step::{StepAnswer, TransientCause, Work};
use unanimity::model::stream::StreamEvent;
use unanimity::model::value::Value;
use unanimity::participants::{self, Attachment, ExecuteCall, ParticipantError, PrepareCall};

use crate::answers::{
    acknowledgement_of, decision_status_of, done_of, ids_of, step_answer_of, vote_of,
};
use crate::convert::{Class, Unmade, from_value, object_of};
use crate::once::intern;
use crate::traces::TracedCall;
use crate::workflows::{LaterAnswer, WorkAnswer};
use crate::{errors, streams};

/// The Python objects of a request, which its stores get too.
pub(crate) struct Caller {
    /// The context of the caller.
    pub(crate) context: Py<PyAny>,
    /// The operations, as the caller's own objects.
    pub(crate) operations: Vec<Py<PyAny>>,
    /// The first exception of a store.
    pub(crate) cause: Mutex<Option<Py<PyAny>>>,
    /// What the statements of operations returned.
    pub(crate) results: Mutex<BTreeMap<String, Value>>,
    /// Whether the participant of a workflow has done the work here, and so knows its result.
    pub(crate) knows_result: AtomicBool,
}

impl participants::Caller for Caller {
    fn take_result(&self, operation: &str, result: Value) {
        let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
        results.insert(operation.to_owned(), result);
    }
}

impl Caller {
    pub(crate) fn new(context: Py<PyAny>, operations: Vec<Py<PyAny>>) -> Self {
        let (cause, results, knows_result) = Default::default();
        Self { context, operations, cause, results, knows_result }
    }

    pub(crate) fn of(attachment: Option<&Attachment>) -> Option<&Self> {
        let caller: &dyn Any = &**attachment?;
        caller.downcast_ref::<Self>()
    }
}

/// How the call's argument is made, on the loop's thread.
pub(crate) enum Argument {
    Prepare(Box<PrepareCall>),
    Execute(Box<ExecuteCall>),
    /// The id, the operation and the attempt, for the participant of a workflow.
    Work(Box<ExecuteCall>),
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
    /// The arguments that this makes.
    Made(MakeArguments),
    /// The inner argument, for a traced coordination.
    Traced(Box<(TracedCall, Argument)>),
}

/// Makes the positional arguments of a call.
pub(crate) type MakeArguments = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyTuple>> + Send>;

/// Called with the result of a method, or with the message of its exception.
pub(crate) type ReplyFn = Box<dyn FnOnce(Result<&Bound<'_, PyAny>, String>) + Send>;

/// The reply for the answer of a call, by the type of the answer.
pub(crate) enum CallReply {
    Vote(Reply<Vote>),
    Acknowledgement(Decision, Reply<Acknowledgement>),
    Step(Work, Reply<StepAnswer>),
    /// For a method that returns nothing.
    Applied(Reply<StepAnswer>),
    List(Reply<Result<Vec<CoordinationId>, ParticipantError>>),
    Proposal(Reply<Proposal>),
    DecisionStatus(Reply<DecisionStatus>),
    /// For any other result.
    Callback(ReplyFn),
    /// Nobody waits; the permit is released with the answer.
    Ignored(#[expect(dead_code, reason = "held until it is dropped")] Permit),
}

/// One of a limited number of calls that run at once; released when it is dropped.
pub(crate) struct Permit(Arc<AtomicUsize>);

impl Permit {
    /// Takes one of `most` permits; `None` if all are in use.
    pub(crate) fn take(taken: &Arc<AtomicUsize>, most: usize) -> Option<Self> {
        let permit = Self(Arc::clone(taken));
        // Counted before the check, so that two threads cannot both get the last one.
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
    pub(crate) method: Arc<Method>,
    pub(crate) argument: Argument,
    pub(crate) attachment: Option<Attachment>,
    pub(crate) timeout: Duration,
    pub(crate) reply: CallReply,
}

/// A bound method of a user's object.
pub(crate) struct Method {
    pub(crate) callable: Py<PyAny>,
    pub(crate) is_async: bool,
    /// For messages: "store 'payments'".
    pub(crate) owner: String,
    /// For messages: `prepare_transaction`.
    pub(crate) name: &'static str,
}

/// The calls that were started and are not answered, by token.
#[derive(Default)]
pub(crate) struct PendingCalls {
    calls: HashMap<u64, PendingCall>,
    token: u64,
    /// The latest call, until it has suspended or is answered.
    latest: Option<u64>,
}

/// A call that was started.
pub(crate) struct PendingCall {
    method: Arc<Method>,
    /// The coordination, if it is for one.
    about: Option<CoordinationId>,
    attachment: Option<Attachment>,
    reply: CallReply,
}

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

    /// The latest call has suspended: its runner will report its answer.
    pub(crate) fn suspended(&mut self) {
        self.latest = None;
    }

    pub(crate) fn take_latest(&mut self) -> Option<PendingCall> {
        let latest = self.latest.take()?;
        self.calls.remove(&latest)
    }
}

impl Call {
    /// Makes the argument and registers the call. `None` if the argument cannot be made; the reply
    /// has been sent then.
    pub(crate) fn start<'py>(
        self,
        py: Python<'py>,
        pending: &Mutex<PendingCalls>,
    ) -> PyResult<Option<Bound<'py, PyTuple>>> {
        let context = Caller::of(self.attachment.as_ref()).map(|caller| caller.context.bind(py));
        let context = context.cloned().unwrap_or_else(|| py.None().into_bound(py));
        let about = self.argument.about().cloned();
        let (context, trace, argument) = self.argument.in_trace(context)?;
        let arguments = argument.make(py, self.attachment.as_ref(), trace.as_ref());
        let (method, attachment, reply) = (self.method, self.attachment, self.reply);
        let pending_call = PendingCall { method, about, attachment, reply };
        match arguments {
            Err(error) => {
                pending_call.raised(error.value(py).as_any());
                if errors::is_exit(py, &error) { Err(error) } else { Ok(None) }
            }
            Ok((arguments, keywords)) => {
                let method = Arc::clone(&pending_call.method);
                // The lock is not held while Python code runs.
                let token =
                    pending.lock().unwrap_or_else(PoisonError::into_inner).put(pending_call);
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
    /// The coordination that the argument belongs to.
    fn about(&self) -> Option<&CoordinationId> {
        match self {
            Self::Prepare(call) => Some(call.id()),
            Self::Execute(call) | Self::Work(call) => Some(call.id()),
            Self::Event(event) => Some(&event.coordination),
            Self::Id(id) | Self::Proposal { id, .. } => Some(id),
            Self::Traced(inner) => inner.1.about(),
            Self::Nothing | Self::Map(_) | Self::Keywords(_) | Self::Made(_) => None,
        }
    }

    /// The context for the call and the trace headers, if it is traced. If no span can be made, the
    /// method is called without one.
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
                tracing::warn!("no span can be made: {error}");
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
            Self::Execute(call) => (operation_request(py, &call, trace)?,).into_pyobject(py)?,
            Self::Work(call) => {
                (call.id().as_str(), operation_of(py, &call)?, call.attempt).into_pyobject(py)?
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
            None => operations.append(object_of(py, &operation.body, Unmade::Error)?)?,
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

/// The operation of a call: the caller's own object, unless it comes from the journal.
fn operation_of(py: Python<'_>, call: &ExecuteCall) -> PyResult<Py<PyAny>> {
    let given = Caller::of(call.attachment.as_ref());
    match given.and_then(|caller| caller.operations.get(call.step)) {
        Some(original) => Ok(original.clone_ref(py)),
        None => object_of(py, &call.operation().body, Unmade::Error),
    }
}

fn operation_request<'py>(
    py: Python<'py>,
    call: &ExecuteCall,
    trace: Option<&Bound<'py, PyAny>>,
) -> PyResult<Bound<'py, PyAny>> {
    static CLASS: Class = Class::new("unanimity._stores", "OperationRequest");
    let (operation, body) = (call.operation(), operation_of(py, call)?);
    let earlier = EarlierResults(ExecuteCall { attachment: None, ..call.clone() });
    let context = if call.results().nth(RESULTS_MADE_MAX).is_some() {
        earlier.into_pyobject(py)?.into_any()
    } else {
        earlier.as_dict(py)?.into_bound(py).into_any()
    };
    let (id, timeout) = (call.id().as_str(), call.timeout.as_secs_f64());
    let (class, operation) = (CLASS.get(py)?, operation.id.as_str());
    match trace {
        None => class.call1((id, operation, body, call.attempt, context, timeout)),
        Some(trace) => class.call1((id, operation, body, call.attempt, context, timeout, trace)),
    }
}

/// How many results of earlier steps become a dict before the method is called.
const RESULTS_MADE_MAX: usize = 100;

/// More results of earlier steps than that. They become a dict when the method reads them: most
/// methods do not, and the later steps of a long saga would spend their time with that.
#[pyclass(frozen)]
pub(crate) struct EarlierResults(ExecuteCall);

#[pymethods]
impl EarlierResults {
    /// A new dict of the results by the ids of their steps.
    fn as_dict(&self, py: Python<'_>) -> PyResult<Py<PyDict>> {
        let results = PyDict::new(py);
        for (id, result) in self.0.results() {
            results.set_item(id, object_of(py, result, Unmade::Error)?)?;
        }
        Ok(results.unbind())
    }
}

/// By resource the highest token, with its lock's type.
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
    /// "store 'payments': `prepare_transaction()`".
    fn origin(&self) -> String {
        format!("{}: {}()", self.method.owner, self.method.name)
    }

    /// Sends the result to the reply. Fails only with an exception that ends the program, such as
    /// Ctrl-C.
    pub(crate) fn returned(self, answer: &Bound<'_, PyAny>) -> PyResult<()> {
        if let Ok(later) = answer.cast_exact::<LaterAnswer>() {
            later.get().keep(self);
            return Ok(());
        }
        let origin = || format!("{}: {}()", self.method.owner, self.method.name);
        match self.reply {
            CallReply::Vote(reply) => reply.send(vote_of(answer, origin)),
            CallReply::Acknowledgement(decision, reply) => {
                reply.send(acknowledgement_of(answer, decision, origin));
            }
            CallReply::Step(work, reply) => {
                if let Some(answer) =
                    answer.cast_exact::<WorkAnswer>().ok().and_then(|it| it.get().take())
                {
                    if let Some(caller) = Caller::of(self.attachment.as_ref()) {
                        let is_done = matches!(answer, StepAnswer::Done { .. });
                        caller.knows_result.store(is_done, Ordering::Relaxed);
                    }
                    reply.send(answer);
                    return Ok(());
                }
                let (answer, for_the_program) = step_answer_of(answer, work, origin);
                reply.send(answer);
                return for_the_program.map_or(Ok(()), Err);
            }
            CallReply::Applied(reply) => reply.send(done_of(answer, origin)),
            CallReply::List(reply) => reply.send(ids_of(answer, &origin())),
            CallReply::Proposal(reply) => {
                let taken = answer.is_truthy().unwrap_or(false);
                reply.send(if taken { Proposal::Taken } else { Proposal::NotTaken });
            }
            CallReply::DecisionStatus(reply) => reply.send(decision_status_of(answer)),
            CallReply::Callback(callback) => callback(Ok(answer)),
            CallReply::Ignored(_) => {}
        }
        Ok(())
    }

    /// Logs the exception through Python, with its traceback; returns whether it is probably an
    /// error in the store's code.
    fn log(&self, error: &Bound<'_, PyAny>) -> bool {
        static LOG: Class = Class::new("unanimity._stores.errors", "log_store_error");
        let about = self.about.as_ref().map(CoordinationId::as_str);
        let arguments = (self.method.owner.as_str(), self.method.name, about, error);
        let logged = LOG.get(error.py()).and_then(|log| log.call1(arguments)?.is_truthy());
        logged.unwrap_or_else(|log_error| {
            tracing::warn!("the error of a store cannot be logged: {log_error}");
            false
        })
    }

    pub(crate) fn raised(self, error: &Bound<'_, PyAny>) {
        let kind = error.get_type().name().map_or_else(|_| "error".into(), |n| n.to_string());
        let text = error.str().map_or_else(|_| String::new(), |text| text.to_string());
        let message = format!("{} raised {kind}: {text}", self.origin());
        let is_users = self.reply.is_from_store() || self.method.name == HANDLER;
        let is_mistake = is_users && self.log(error);
        if let Some(caller) = Caller::of(self.attachment.as_ref()) {
            let mut cause = caller.cause.lock().unwrap_or_else(PoisonError::into_inner);
            cause.get_or_insert_with(|| error.clone().unbind());
        }
        match self.reply {
            CallReply::Vote(reply) => reply.send(Vote::Unknown { reason: message }),
            CallReply::Acknowledgement(_, reply) => reply.send(if is_mistake {
                Acknowledgement::StoreBug { message }
            } else {
                Acknowledgement::Unknown { message }
            }),
            CallReply::Step(_, reply) | CallReply::Applied(reply) => {
                reply.send(if is_permanent(error) {
                    StepAnswer::Failed { message, retryable: false }
                } else if is_cut_off(error) {
                    StepAnswer::Transient { message, cause: TransientCause::ConnectionLost }
                } else {
                    StepAnswer::Unknown { message }
                });
            }
            CallReply::List(reply) => reply.send(Err(ParticipantError::new(message))),
            CallReply::Proposal(reply) => reply.send(Proposal::NotTaken),
            CallReply::DecisionStatus(reply) => reply.send(DecisionStatus::Unknown),
            CallReply::Callback(callback) => callback(Err(message)),
            CallReply::Ignored(_) => tracing::warn!("{message}"),
        }
    }
}

impl CallReply {
    fn is_from_store(&self) -> bool {
        matches!(
            self,
            Self::Vote(_)
                | Self::Acknowledgement(..)
                | Self::Step(..)
                | Self::Applied(_)
                | Self::List(_)
        )
    }
}

/// Whether the error is `Permanent`: there was no effect, and a retry would not help.
fn is_permanent(error: &Bound<'_, PyAny>) -> bool {
    static CLASS: Class = Class::new("unanimity._exceptions", "Permanent");
    CLASS.get(error.py()).and_then(|class| error.is_instance(class)).unwrap_or(false)
}

/// The name under which the handler of an event bus is called.
pub(crate) const HANDLER: &str = "handler";

/// The most causes of an error that are checked.
const CAUSES_MAX: usize = 8;

/// Whether a store could not reach what it works with, or its disk is full: a `ConnectionError`, or
/// an error that was raised from one or instead of one; a connection that was not made in time; an
/// answer of HTTP that says so; or an error of a database's driver for which no server has a code.
/// Clients have errors of their own, which are mostly some `OSError` or `OperationalError` with the
/// original as their context.
#[pyfunction]
pub(crate) fn is_cut_off(error: &Bound<'_, PyAny>) -> bool {
    let py = error.py();
    let mut error = error.clone();
    for _ in 0..CAUSES_MAX {
        if error.is_instance_of::<PyConnectionError>()
            || is_system_outage(&error)
            || is_failed_connect(&error)
            || is_busy_answer(&error)
            || is_lost_session(&error)
            || is_own_outage(&error)
            || is_refused_at_exit(&error)
        {
            return true;
        }
        let behind = |name| error.getattr(name).ok().filter(|found| !found.is_none());
        let cause = behind(intern!(py, "__cause__"));
        // An error in an `except` block has a context too; it counts only if it replaces that
        // error.
        let suppresses = intern!(py, "__suppress_context__");
        let stands_for_context = error.is_instance_of::<PyOSError>()
            || is_operational(&error)
            || error.getattr(suppresses).and_then(|it| it.extract()).unwrap_or(false);
        let context = || behind(intern!(py, "__context__")).filter(|_| stands_for_context);
        match cause.or_else(context) {
            Some(next) => error = next,
            None => return false,
        }
    }
    false
}

/// Whether it is an error of this package that says that a store or an event bus does not answer.
fn is_own_outage(error: &Bound<'_, PyAny>) -> bool {
    static CLASS: Class = Class::new("unanimity._exceptions", "UnanimityError");
    let is_own = CLASS.get(error.py()).and_then(|class| error.is_instance(class));
    let code = || error.getattr("code").ok()?.extract::<String>().ok();
    is_own.unwrap_or(false)
        && code().is_some_and(|code| {
            matches!(&*code, "events.unavailable" | "store.unknown" | "service.closed")
        })
}

/// Whether Python has refused a thread because the program ends. The next process can do the work.
fn is_refused_at_exit(error: &Bound<'_, PyAny>) -> bool {
    let is_exiting = || error.py().import("threading")?.getattr("_SHUTTING_DOWN")?.is_truthy();
    error.is_exact_instance_of::<PyRuntimeError>()
        && error.str().is_ok_and(|words| words.to_string_lossy().ends_with(" shutdown"))
        && is_exiting().unwrap_or(false)
}

/// Whether an HTTP client's error has an answer that asks to try again later: 429, 502, 503, 504.
fn is_busy_answer(error: &Bound<'_, PyAny>) -> bool {
    let number = |of: &Bound<'_, PyAny>, name: &str| of.getattr(name).ok()?.extract::<u16>().ok();
    let response = error.getattr(intern!(error.py(), "response")).ok();
    // `httpx` and `requests` have it on the answer, `aiohttp` and `urllib` on the error.
    let status = response
        .and_then(|response| number(&response, "status_code"))
        .or_else(|| number(error, "status"))
        .or_else(|| number(error, "code"));
    matches!(status, Some(429 | 502..=504))
}

/// Whether it is the error of that name, or one of its kind, that drivers of databases have.
fn is_operational(error: &Bound<'_, PyAny>) -> bool {
    has_class(error, &["OperationalError"])
}

/// Whether a client could not connect in time, or did not find the host's address.
fn is_failed_connect(error: &Bound<'_, PyAny>) -> bool {
    // In this order: `httpx` and `requests`, `urllib3` and `botocore`, `aiohttp`, `socket`.
    let names = ["ConnectTimeout", "ConnectTimeoutError", "ConnectionTimeoutError", "gaierror"];
    has_class(error, &names)
}

/// Whether the error's class, or one that it inherits from, has one of the names. The clients are
/// not imported for this.
fn has_class(error: &Bound<'_, PyAny>, names: &[&str]) -> bool {
    let is_it = |class: Bound<'_, PyAny>| {
        let name = class.getattr(intern!(class.py(), "__name__"));
        let name = name.and_then(|name| name.extract::<String>());
        name.is_ok_and(|name| names.contains(&name.as_str()))
    };
    error.get_type().mro().iter().any(is_it)
}

/// Whether a driver for PostgreSQL could not connect, or lost its session: the server had no code,
/// or one of those that say so.
fn is_lost_session(error: &Bound<'_, PyAny>) -> bool {
    let py = error.py();
    let code = [intern!(py, "sqlstate"), intern!(py, "pgcode")]
        .into_iter()
        .find_map(|name| error.getattr(name).ok());
    match code.map(|code| code.extract::<Option<String>>()) {
        Some(Ok(None)) => is_operational(error),
        Some(Ok(Some(code))) => ["08", "53", "57P"].iter().any(|class| code.starts_with(class)),
        _ => false,
    }
}

/// Whether an `OSError` says that a host cannot be reached, or that there is no room. `sqlite3` has
/// an error of its own for a full disk.
fn is_system_outage(error: &Bound<'_, PyAny>) -> bool {
    const SQLITE_FULL: i32 = 13;
    let code = |name| error.getattr(name).ok()?.extract::<i32>().ok();
    let py = error.py();
    if error.is_instance_of::<PyOSError>() {
        let kind = code(intern!(py, "errno")).map(|it| io::Error::from_raw_os_error(it).kind());
        return matches!(
            kind,
            Some(
                io::ErrorKind::StorageFull
                    | io::ErrorKind::QuotaExceeded
                    | io::ErrorKind::HostUnreachable
                    | io::ErrorKind::NetworkUnreachable
                    | io::ErrorKind::NetworkDown
                    | io::ErrorKind::TimedOut
            )
        );
    }
    code(intern!(py, "sqlite_errorcode")) == Some(SQLITE_FULL)
}
