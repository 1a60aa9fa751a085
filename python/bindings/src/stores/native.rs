//! The Python class for native stores, with methods for using them without a service.
//!
//! `store_kinds` builds the stores. A service's engine calls them directly. Invariant: the GIL is
//! not held while a store is working.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use crate::callbacks::failures::facts_of;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyFrozenSet, PyList, PyMapping, PySet, PyTuple};
use unanimity::base::reply::Reply;
use unanimity::base::sync::lock;
use unanimity::model::failure::FailureKind;
use unanimity::model::ids::{ClusterId, CoordinationId, StoreName};
use unanimity::model::lock::{Fence, LockMode, ResourceId};
use unanimity::model::outcome::{Acknowledgement, Vote};
use unanimity::model::request::{CoordinationRequest, HOP_KEY, RequestParts};
use unanimity::model::step::{StepAnswer, StepResults, TransientCause, Work};
use unanimity::model::time::Timestamp;
use unanimity::model::value::Value;
use unanimity::participants::{
    self, DeliveryCall, EndedCoordination, ExecuteCall, KeyPage, NAMED_PARAMETERS, Participant,
    ParticipantError, PrepareCall, Rows,
};
use unanimity::protocol::token_floor::TokenFloor;

use crate::errors;
use crate::stores::query::Query;
use crate::stores::snapshots::RowSnapshot;
use crate::stores::store_kinds;
use crate::stores::store_lease::SharedStore;
use crate::threading::bridge::{Bridge, Shared};
use crate::threading::futures::{none, plain};
use crate::threading::runtime;
use crate::values::convert::{from_value, to_value, value_or};

/// The results of the statements of a prepare that no service has made.
#[derive(Default)]
struct Returned(Mutex<BTreeMap<String, Value>>);

impl participants::Caller for Returned {
    fn take_result(&self, operation: &str, result: Value) {
        lock(&self.0).insert(operation.to_owned(), result);
    }
}

/// A built-in store. A method that this kind of store does not support raises an error.
#[pyclass(frozen)]
pub(crate) struct NativeStore {
    pub(crate) store: Arc<dyn Participant>,
    name: String,
    attached: Mutex<bool>,
    leases: Arc<Mutex<usize>>,
    /// The process that opened the store and owns its threads.
    opened_in: OnceLock<u32>,
}

#[pymethods]
impl NativeStore {
    /// Creates a store of this kind, without opening it.
    #[new]
    fn new(
        py: Python<'_>,
        kind: &str,
        name: String,
        settings: &Bound<'_, PyDict>,
    ) -> PyResult<Self> {
        let store = store_kinds::make(py, kind, &name, settings)?;
        let (attached, leases, opened_in) = Default::default();
        Ok(Self { store, name, attached, leases, opened_in })
    }

    #[expect(clippy::too_many_arguments, reason = "the Python method's parameters")]
    #[pyo3(signature = (bridge, future, transaction_id, operations, timeout,
        fencing_tokens = None))]
    fn prepare(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        transaction_id: &str,
        operations: &Bound<'_, PyAny>,
        timeout: f64,
        fencing_tokens: Option<&Bound<'_, PyDict>>,
    ) -> PyResult<()> {
        self.open(py)?;
        let fences = fencing_tokens.map_or_else(|| Ok(Vec::new()), |given| fences(py, given))?;
        let request = self.request(py, "two_phase_commit", transaction_id, operations, timeout)?;
        let name = StoreName::new(&self.name).map_err(|error| errors::invalid(py, error))?;
        let (request, returned) = (Arc::new(request), Arc::new(Returned::default()));
        let call = PrepareCall {
            request: Arc::clone(&request),
            store: name,
            timeout: request.timeout,
            attachment: Some(Arc::clone(&returned) as _),
            fences: fences.into(),
            attempt: None,
        };
        let bridge = Arc::clone(&bridge.get().shared);
        let reply = Reply::new(move |vote: Vote| {
            let (vote, reason) = match vote {
                Vote::Commit => ("COMMIT", None),
                Vote::ReadOnly => ("READ_ONLY", None),
                Vote::Abort { reason } => ("ABORT", Some(reason.split(FailureKind::Rejected))),
                Vote::CommittedBefore { reason } => {
                    ("ABORT", Some(reason.split(FailureKind::Duplicate)))
                }
                Vote::Unreachable { reason } => ("ABORT", Some(reason.split_outage())),
                Vote::Unknown { reason } => ("UNKNOWN", Some(reason.split_outage())),
            };
            let (reason, facts) = reason.map(|(text, it)| (text, facts_of(it))).unzip();
            let mut found = std::mem::take(&mut *lock(&returned.0));
            let results = (!found.is_empty()).then(|| {
                let all = request.operations.iter().map(|it| found.remove(it.id.as_str()));
                Value::List(all.map(Option::unwrap_or_default).collect())
            });
            bridge.complete(
                future,
                Box::new(move |py| {
                    let results = results.map(|it| from_value(py, &it)).transpose()?;
                    plain(py, (vote, reason, facts, results))
                }),
            );
        });
        py.detach(|| self.store.prepare(call, reply));
        Ok(())
    }

    fn commit(
        &self,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        transaction_id: &str,
    ) -> PyResult<()> {
        self.deliver(bridge, future, transaction_id, true)
    }

    fn abort(
        &self,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        transaction_id: &str,
    ) -> PyResult<()> {
        self.deliver(bridge, future, transaction_id, false)
    }

    /// Executes or compensates one operation. `results` maps the ids of earlier operations to their
    /// results, or is None if the references are resolved. Completes the future with the status,
    /// result, message, and whether a retry may help.
    #[expect(clippy::too_many_arguments, reason = "the Python method's parameters")]
    fn execute(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        transaction_id: &str,
        operation: &Bound<'_, PyAny>,
        results: &Bound<'_, PyAny>,
        timeout: f64,
        undo: bool,
    ) -> PyResult<()> {
        self.open(py)?;
        let operations = PyList::new(py, [operation])?;
        let mut request =
            self.request(py, "saga_orchestration", transaction_id, operations.as_any(), timeout)?;
        let results = value_or(results, "context", |message| errors::invalid(py, message))?;
        request.metadata =
            Value::Map(vec![(HOP_KEY.into(), Value::Map(vec![("results".into(), results)]))]);
        let timeout = request.timeout;
        let request = Arc::new(request);
        let work = if undo { Work::Compensate } else { Work::Execute };
        let (context, attachment) = (StepResults::default(), None);
        let call = ExecuteCall {
            request,
            step: 0,
            work,
            attempt: 1,
            context,
            timeout,
            attachment,
            lost_result: None,
        };
        let bridge = Arc::clone(&bridge.get().shared);
        let reply = Reply::new(move |answer: StepAnswer| complete_step(&bridge, future, answer));
        py.detach(|| self.store.execute(call, reply));
        Ok(())
    }

    /// Validates an operation statically, and returns why the store would reject it regardless of
    /// its data. Does not open the store.
    fn mistake_in(
        &self,
        py: Python<'_>,
        transaction_id: &str,
        operation: &Bound<'_, PyAny>,
    ) -> PyResult<Option<String>> {
        let operations = PyList::new(py, [operation])?;
        let request =
            self.request(py, "saga_orchestration", transaction_id, operations.as_any(), 1.0)?;
        Ok(participants::mistake_in(&*self.store, &request.operations[0]))
    }

    fn list_prepared(&self, bridge: &Bound<'_, Bridge>, future: Py<PyAny>) -> PyResult<()> {
        let make = |py: Python<'_>, ids: Vec<CoordinationId>| {
            plain(py, ids.iter().map(CoordinationId::as_str).collect::<Vec<_>>())
        };
        self.ask(bridge, future, make, |reply| self.store.list_prepared(reply))
    }

    fn read_creation(&self, bridge: &Bound<'_, Bridge>, future: Py<PyAny>) -> PyResult<()> {
        let make = |py: Python<'_>, at: Option<Timestamp>| plain(py, at.map_or(0, |at| at.0));
        self.ask(bridge, future, make, |reply| self.store.read_creation(reply))
    }

    fn get(&self, bridge: &Bound<'_, Bridge>, future: Py<PyAny>, key: String) -> PyResult<()> {
        let make =
            |py: Python<'_>, value: Option<Value>| from_value(py, &value.unwrap_or_default());
        self.ask(bridge, future, make, |reply| self.store.get(key, reply))
    }

    /// Completes the future with a page of keys and the cursor for the next page, which is None
    /// after the last page.
    fn keys(
        &self,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        prefix: String,
        cursor: Option<String>,
    ) -> PyResult<()> {
        let make = |py: Python<'_>, page: KeyPage| plain(py, (page.keys, page.next));
        self.ask(bridge, future, make, |reply| self.store.keys(prefix, cursor, reply))
    }

    #[expect(clippy::too_many_arguments, reason = "the Python method's parameters")]
    fn fetch(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        statement: String,
        given: &Bound<'_, PyAny>,
        query: &Query,
    ) -> PyResult<()> {
        self.open(py)?;
        let values = parameters(py, given)?;
        let reply = reply_of((&bridge.get().shared, future), &self.name, fetched);
        let (until, reply) = query.start(reply);
        py.detach(|| self.store.fetch_until(statement, values, until, reply));
        Ok(())
    }

    fn create_table(
        &self,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        definition: String,
    ) -> PyResult<()> {
        self.ask(bridge, future, none, |reply| self.store.create_table(definition, reply))
    }

    fn purge(&self, bridge: &Bound<'_, Bridge>, future: Py<PyAny>) -> PyResult<()> {
        self.ask(bridge, future, none, |reply| self.store.purge(reply))
    }

    /// Removes the markers and steps of transactions, each given with the ids of its operations.
    fn clear(
        &self,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        transactions: Vec<(String, Vec<String>)>,
    ) -> PyResult<()> {
        let mut ended = Vec::with_capacity(transactions.len());
        for (id, operations) in transactions {
            let id = CoordinationId::new(&id).map_err(|it| errors::invalid(bridge.py(), it))?;
            ended.push(EndedCoordination { id, operations });
        }
        self.ask(bridge, future, none, |reply| self.store.clear(ended, reply))
    }

    fn raise_token_floor(
        &self,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        resource: &str,
        token: u64,
        keys: String,
    ) -> PyResult<()> {
        let resource = ResourceId::new(resource).map_err(|it| errors::invalid(bridge.py(), it))?;
        let floor = TokenFloor { resource, token, keys };
        self.ask(bridge, future, none, |reply| self.store.raise_token_floor(floor, reply))
    }

    fn lower_tokens(
        &self,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        resource: &str,
        token: u64,
        keys: String,
    ) -> PyResult<()> {
        let resource = ResourceId::new(resource).map_err(|it| errors::invalid(bridge.py(), it))?;
        let floor = TokenFloor { resource, token, keys };
        self.ask(bridge, future, none, |reply| self.store.lower_tokens(floor, reply))
    }

    /// Lets `fetch` run without creating the store's own tables.
    fn skip_set_up(&self) {
        *lock(&self.attached) = true;
    }

    #[pyo3(signature = (is_brief = false))]
    fn snapshot(&self, py: Python<'_>, is_brief: bool) -> PyResult<RowSnapshot> {
        self.open(py)?;
        let snapshot = self.store.snapshot(is_brief).ok_or_else(|| {
            errors::of_store(
                py,
                &self.name,
                &ParticipantError::new("this store does not support snapshots; only SQL stores do"),
            )
        })?;
        Ok(RowSnapshot::new(snapshot, self.name.clone()))
    }

    /// The durability of the store's server: the level, whether it survives a crash, and an
    /// explanation.
    fn durability(&self, py: Python<'_>) -> PyResult<Option<(&'static str, bool, &'static str)>> {
        self.open(py)?;
        Ok(self.store.explain_durability())
    }

    fn close(&self, py: Python<'_>) -> PyResult<()> {
        self.check_process(py)?;
        py.detach(|| self.store.close());
        Ok(())
    }
}

impl NativeStore {
    /// Opens the store for use without a service, unless it is already open. After a failure, the
    /// next call retries. A service reopens the store for its own journal.
    fn open(&self, py: Python<'_>) -> PyResult<()> {
        self.check_process(py)?;
        let result = py.detach(|| {
            let mut attached = lock(&self.attached);
            if !*attached {
                self.attach_standalone()?;
                *attached = true;
            }
            Ok(())
        });
        result.map_err(|error| errors::of_store(py, &self.name, &error))
    }

    /// Records which process opened the store. Raises in a forked child.
    fn check_process(&self, py: Python<'_>) -> PyResult<()> {
        let pid = *self.opened_in.get_or_init(std::process::id);
        runtime::check_process(py, &format!("the store '{}'", self.name), pid)
    }

    fn attach_standalone(&self) -> Result<(), ParticipantError> {
        let cluster = ClusterId::new("standalone");
        let name = StoreName::new(&self.name);
        let (Ok(cluster), Ok(name)) = (cluster, name) else {
            return Err(ParticipantError::new("the store's name is invalid"));
        };
        self.store.attach(&cluster, &name)
    }

    fn request(
        &self,
        py: Python<'_>,
        kind: &str,
        id: &str,
        operations: &Bound<'_, PyAny>,
        timeout: f64,
    ) -> PyResult<CoordinationRequest> {
        let mut bodies = Vec::new();
        for (index, operation) in operations.try_iter()?.enumerate() {
            let body = to_value(&operation?);
            let mut body = body.map_err(|bad| {
                bad.into_error(&format!("operations[{index}]"), |message| {
                    errors::invalid(py, message)
                })
            })?;
            if let Value::Map(entries) = &mut body {
                entries.retain(|(key, _)| key != "store");
                entries.push(("store".into(), Value::from(self.name.as_str())));
            }
            bodies.push(body);
        }
        let parts = RequestParts {
            id: id.into(),
            kind: kind.into(),
            stores: vec![self.name.clone().into()],
            operations: bodies,
            timeout_seconds: timeout,
            consistency: "session".into(),
            metadata: Value::Map(Vec::new()),
        };
        CoordinationRequest::check(parts).map_err(|error| errors::invalid(py, error))
    }

    fn deliver(
        &self,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        id: &str,
        commit: bool,
    ) -> PyResult<()> {
        let py = bridge.py();
        self.open(py)?;
        let id = CoordinationId::new(id).map_err(|error| errors::invalid(py, error))?;
        let call = DeliveryCall {
            id,
            timeout: Duration::from_secs(60),
            attachment: None,
            receipt: None,
            attempt: None,
        };
        let bridge = Arc::clone(&bridge.get().shared);
        let reply = Reply::new(move |answer: Acknowledgement| {
            let (status, message) = match answer {
                Acknowledgement::Done => ("SUCCESS", None),
                Acknowledgement::Dropped { message, .. } => ("SUCCESS", Some(message)),
                Acknowledgement::Failed { message } | Acknowledgement::Held { message } => {
                    ("FAILED", Some(message))
                }
                Acknowledgement::Unknown { message } | Acknowledgement::StoreBug { message } => {
                    ("UNKNOWN", Some(message))
                }
                Acknowledgement::NeverPrepared => {
                    ("FAILED", Some("this transaction was never prepared here".to_owned()))
                }
            };
            bridge.complete(future, Box::new(move |py| plain(py, (status, message))));
        });
        py.detach(|| {
            if commit { self.store.commit(call, reply) } else { self.store.abort(call, reply) }
        });
        Ok(())
    }

    /// Opens the store and calls it without the GIL. Completes the future with the result,
    /// converted by `make`.
    fn ask<T: Send + 'static>(
        &self,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        make: fn(Python<'_>, T) -> PyResult<Py<PyAny>>,
        call: impl FnOnce(Reply<Result<T, ParticipantError>>) + Send,
    ) -> PyResult<()> {
        self.open(bridge.py())?;
        let reply = reply_of((&bridge.get().shared, future), &self.name, make);
        bridge.py().detach(|| call(reply));
        Ok(())
    }
}

/// Returns a reply that completes the future with the result, converted by `make`, or with the
/// error.
pub(crate) fn reply_of<T: Send + 'static>(
    (bridge, future): (&Arc<Shared>, Py<PyAny>),
    store: &str,
    make: impl FnOnce(Python<'_>, T) -> PyResult<Py<PyAny>> + Send + 'static,
) -> Reply<Result<T, ParticipantError>> {
    let (bridge, store) = (Arc::clone(bridge), store.to_owned());
    Reply::new(move |answer: Result<T, ParticipantError>| {
        let make =
            move |py: Python<'_>| make(py, answer.map_err(|it| errors::of_store(py, &store, &it))?);
        bridge.complete(future, Box::new(make));
    })
}

/// Converts a dict of fencing tokens, keyed by resource. A plain number stands for an exclusive
/// lock.
fn fences(py: Python<'_>, tokens: &Bound<'_, PyDict>) -> PyResult<Vec<Fence>> {
    let mut fences = Vec::with_capacity(tokens.len());
    for (resource, token) in tokens {
        let bad = |what: String| errors::invalid(py, format!("fencing_tokens {what}"));
        let name: String =
            resource.extract().map_err(|_| bad(format!("keys must be str, got {resource}")))?;
        let resource = ResourceId::new(&name)
            .map_err(|error| bad(format!("has an invalid resource {name:?}: {error}")))?;
        let number = token.extract().map_err(|_| {
            bad(format!("must map '{name}' to the int that was granted with the lock, got {token}"))
        })?;
        let mode = match token.getattr_opt("lock_type")? {
            Some(mode) => LockMode::parse(mode.extract()?)
                .ok_or_else(|| bad(format!("has an unknown lock type {mode} for '{name}'")))?,
            None => LockMode::Exclusive,
        };
        fences.push(Fence { resource, mode, token: number });
    }
    Ok(fences)
}

fn complete_step(bridge: &Arc<Shared>, future: Py<PyAny>, answer: StepAnswer) {
    let (status, result, message, retryable) = match answer {
        StepAnswer::Raised(raised) => return complete_step(bridge, future, raised.0),
        StepAnswer::Done { result } => ("SUCCESS", result, None, true),
        StepAnswer::Failed { message, retryable } => {
            let kind = if retryable { FailureKind::Outage } else { FailureKind::Rejected };
            ("FAILED", Value::Null, Some(message.split(kind)), retryable)
        }
        StepAnswer::Unusable { message }
        | StepAnswer::Unknown { message }
        | StepAnswer::Transient { message, cause: TransientCause::ConnectionLost } => {
            ("UNKNOWN", Value::Null, Some(message.split_outage()), true)
        }
        StepAnswer::Transient { message, cause: TransientCause::Conflict } => {
            ("FAILED", Value::Null, Some(message.split(FailureKind::Conflict)), true)
        }
        StepAnswer::Transient { message, .. } => {
            ("FAILED", Value::Null, Some(message.split_outage()), true)
        }
    };
    let (message, facts) = message.map(|(text, it)| (text, facts_of(it))).unzip();
    let make = move |py: Python<'_>| {
        plain(py, (status, from_value(py, &result)?, message, retryable, facts))
    };
    bridge.complete(future, Box::new(make));
}

/// The maximum number of values converted in one chunk, which takes about a millisecond.
const CHUNK: usize = 10_000;

/// A large result, which is converted on another thread so that the event loop is not blocked.
#[pyclass(frozen)]
pub(crate) struct ManyRows(Rows);

#[pymethods]
impl ManyRows {
    /// Converts the rows, as `fetch` does for a small result.
    fn read(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        rows(py, &self.0)
    }
}

/// The result of `fetch`: `(rows, types)`, or [`ManyRows`].
pub(crate) fn fetched(py: Python<'_>, found: Rows) -> PyResult<Py<PyAny>> {
    if found.rows.len() * found.columns.len().max(1) <= CHUNK {
        return rows(py, &found);
    }
    Ok(Py::new(py, ManyRows(found))?.into_any())
}

/// Returns the rows as dicts keyed by column, and the columns' server-side types.
fn rows(py: Python<'_>, rows: &Rows) -> PyResult<Py<PyAny>> {
    let list = PyList::empty(py);
    let at_once = (CHUNK / rows.columns.len().max(1)).max(1);
    for (index, row) in rows.rows.iter().enumerate() {
        if index % at_once == at_once - 1 {
            // Let a waiting thread run.
            py.detach(|| ());
        }
        let dict = PyDict::new(py);
        for (column, value) in rows.columns.iter().zip(row) {
            dict.set_item(column, from_value(py, value)?)?;
        }
        list.append(dict)?;
    }
    let types = PyDict::new(py);
    for (column, of) in rows.columns.iter().zip(&rows.types) {
        types.set_item(column, of)?;
    }
    Ok((list, types).into_pyobject(py)?.into_any().unbind())
}

pub(crate) fn parameters(py: Python<'_>, given: &Bound<'_, PyAny>) -> PyResult<Vec<Value>> {
    let is_set = given.cast::<PySet>().is_ok() || given.cast::<PyFrozenSet>().is_ok();
    let is_plain = given.is_instance_of::<PyList>() || given.is_instance_of::<PyTuple>();
    let is_named = !is_plain && given.cast::<PyMapping>().is_ok();
    if is_named || is_set && given.len()? > 1 {
        let kind = given.get_type().name()?;
        let advice = if is_named { NAMED_PARAMETERS } else { "" };
        return Err(errors::invalid(
            py,
            format!("parameters must be a list in placeholder order, got {kind}{advice}"),
        ));
    }
    let mut values = Vec::new();
    for (index, parameter) in given.try_iter()?.enumerate() {
        let value = to_value(&parameter?).map_err(|bad| {
            bad.into_error(&format!("parameters[{index}]"), |message| errors::invalid(py, message))
        })?;
        values.push(value);
    }
    Ok(values)
}

/// Returns a native store's participant, or `None` for any other object.
pub(crate) fn participant(store: &Bound<'_, PyAny>) -> PyResult<Option<SharedStore>> {
    let Ok(native) = store.cast::<NativeStore>() else { return Ok(None) };
    let native = native.get();
    native.check_process(store.py())?;
    // Prevent a later read from attaching the store to another journal.
    *lock(&native.attached) = true;
    Ok(Some(SharedStore { store: Arc::clone(&native.store), leases: Arc::clone(&native.leases) }))
}

/// Lists the prepared transactions in a file store's folder, without attaching the store.
#[pyfunction]
pub(crate) fn files_prepared(
    py: Python<'_>,
    root: PathBuf,
    cluster: &str,
    store: &str,
) -> PyResult<(Vec<String>, Vec<String>)> {
    // Release the GIL, because another process may briefly hold the file lock.
    Ok(py.detach(|| participants::files::prepared_under(&root, cluster, store))?.into())
}
