//! The Python class that wraps the engine's handle. Every method returns immediately, and delivers
//! its result through a future.
//!
//! Invariant: a call's future is always completed, unless the loop is closed first. The file is
//! long because all of a service's requests are methods of one class.

use std::collections::HashMap;
use std::ffi::OsString;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::time::Duration;

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyCFunction, PyDict, PyList};
use unanimity::base::reply::{self, Reply};
use unanimity::base::sync::lock;
use unanimity::engine::operator::open_work::OpenWork;
use unanimity::engine::stores::outages::Outage;
use unanimity::engine::{self, EngineError, Found, RecoveryReport, Waiter};
use unanimity::journal::JournalStatus;
use unanimity::model::ids::{CoordinationId, StoreName};
use unanimity::model::outcome::{CoordinationResult, Decision, Outcome};
use unanimity::model::request::after_commit::is_after_commit;
use unanimity::model::value::Value;
use unanimity::observe::{AlertCounters, Observer, Tally};
use unanimity::participants::Attachment;

use crate::callbacks::call::Caller;
use crate::callbacks::enlisted::EnlistedTransaction;
use crate::callbacks::ports::{PythonAlerting, PythonListeners};
use crate::events::EventBus;
use crate::observe::metric_values::{self, Sources};
use crate::observe::traces::Tracer;
use crate::observe::{alert_inputs, traces};
use crate::once::intern;
use crate::service::start::{self, StartArguments};
use crate::service::streams::Streams;
use crate::service::{explain, whole_reads};
use crate::threading::bridge::Bridge;
use crate::threading::futures::{EngineHandle, none, plain, reply_to_future, wait_for};
use crate::threading::runtime;
use crate::threading::step_threads::StepThreads;
use crate::values::budget::{Budget, LimitExceeded};
use crate::values::convert::{Class, from_value, value_or};
use crate::values::records;
use crate::values::request::{Unreadable, request_parts};
use crate::values::rows::Rows;
use crate::workflows::Runs;
use crate::{errors, locks};
use unanimity::journal::Removable;

/// A store's name, and the method that commits its enlisted transaction.
type Decider = (String, Py<PyAny>);

/// A request with its Python objects.
struct Submission {
    request: Py<PyAny>,
    /// The context in which the stores' coroutines run.
    context: Py<PyAny>,
    /// The enlisted transaction whose commit is the decision.
    enlisted: Option<Decider>,
    future: Py<PyAny>,
    /// The trace headers to add to the request's metadata.
    trace: Vec<(String, String)>,
}

/// A coordinator that is bound to one event loop.
#[pyclass(frozen)]
pub(crate) struct Coordinator {
    start_arguments: Mutex<Option<StartArguments>>,
    pub(crate) engine: EngineHandle,
    is_start_cancelled: Arc<AtomicBool>,
    /// The result of recovery at startup, which the first call to `recover` reports.
    recovered_at_start: Arc<Mutex<RecoveryReport>>,
    workers: Option<usize>,
    alerting: Option<Arc<PythonAlerting>>,
    alert_counters: Option<Arc<AlertCounters>>,
    numbers: Sources,
}

/// Converts the result of a coordination that has no caller in this process.
fn result_of(py: Python<'_>, result: CoordinationResult) -> PyResult<Py<PyAny>> {
    records::result(py, &result, None)
}

fn result_to_python(
    py: Python<'_>,
    result: &CoordinationResult,
    attachment: Option<&Attachment>,
) -> PyResult<Py<PyAny>> {
    let caller = Caller::of(attachment);
    let cause = caller.filter(|_| !result.outcome.is_success()).and_then(|caller| {
        let cause = lock(&caller.cause);
        cause.as_ref().map(|cause| cause.clone_ref(py))
    });
    let made = records::result(py, result, cause.as_ref())?;
    if let Some(caller) = caller.filter(|_| !result.outcome.is_success()) {
        let failed = lock(&caller.failed_checks).clone();
        if !failed.is_empty() {
            made.setattr(py, "_failed_checks", failed)?;
        }
    }
    if let Some(caller) = caller.filter(|_| result.outcome.is_success()) {
        let results = lock(&caller.results).clone();
        if !results.is_empty() {
            let results =
                results.into_iter().map(|(id, result)| (id.as_str().into(), result)).collect();
            made.setattr(py, "results", from_value(py, &Value::Map(results))?)?;
        }
    }
    Ok(made)
}

#[pymethods]
impl Coordinator {
    #[new]
    #[pyo3(signature = (
        bridge, *, journal, stores, config, consensus, lock_manager, event_bus, durable_bus,
        metrics, alerting, is_measured, tracer, step_threads
    ))]
    #[expect(clippy::too_many_arguments, reason = "mirrors the Python constructor's keywords")]
    fn new(
        bridge: &Bound<'_, Bridge>,
        journal: Option<OsString>,
        stores: &Bound<'_, PyDict>,
        config: &Bound<'_, PyDict>,
        consensus: Option<Bound<'_, PyAny>>,
        lock_manager: Option<Bound<'_, PyAny>>,
        event_bus: Option<Bound<'_, PyAny>>,
        durable_bus: Option<PyRef<'_, EventBus>>,
        metrics: Option<Bound<'_, PyAny>>,
        alerting: Option<Bound<'_, PyAny>>,
        is_measured: bool,
        tracer: Option<PyRef<'_, Tracer>>,
        step_threads: &StepThreads,
    ) -> PyResult<Self> {
        let shared = Arc::clone(&bridge.get().shared);
        let traces = tracer.map(|tracer| Arc::clone(&tracer.0));
        let named = stores
            .into_iter()
            .map(|(name, store)| start::named_store(&shared, &name, &store, traces.as_ref()))
            .collect::<PyResult<Vec<_>>>()?;
        let native =
            stores.iter().filter_map(|(_, it)| crate::stores::native::participant(&it).transpose());
        let native_stores = native.collect::<PyResult<_>>()?;
        let workers: Option<usize> = start::number(config, "coordination_worker_threads")?;
        let decider = start::decider_of(&shared, consensus.as_ref(), journal.is_none())?;
        let tally = Arc::new(Tally::new(named.iter().map(|(name, ..)| name.clone())));
        let (bus, collector) = (event_bus.as_ref(), metrics.as_ref());
        let alerting = alerting.map(|a| PythonAlerting::adapt(&shared, &a).map(Arc::new));
        let (alerting, alert_counters) = (alerting.transpose()?, start::alert_counters(config)?);
        let (alerts, counters) = (alerting.clone(), alert_counters.clone());
        let listeners = PythonListeners::adapt(&shared, &tally, bus, collector, alerts, counters)?;
        let listener_counts = listeners.counts();
        #[cfg(feature = "wheel")]
        let node = crate::consensus::source_of(consensus.as_ref());
        #[cfg(not(feature = "wheel"))]
        let node = None;
        let counts = is_measured.then(|| Arc::clone(&tally) as Arc<dyn Observer>).into_iter();
        let arguments = StartArguments {
            journal: journal.unwrap_or_default(),
            journal_options: start::journal_options(config)?,
            options: start::options(config)?,
            stores: named,
            native_stores,
            decider,
            locks: locks::port_of(&shared, lock_manager.as_ref())?,
            event_bus: durable_bus.map(|bus| bus.port()),
            listeners,
            alerting: alerting.clone(),
            observers: counts.chain(traces.map(|traces| traces as _)).collect(),
            step_threads: step_threads.clone(),
        };
        Ok(Self {
            start_arguments: Mutex::new(Some(arguments)),
            is_start_cancelled: Arc::default(),
            recovered_at_start: Arc::default(),
            engine: EngineHandle { bridge: shared, started: Arc::default() },
            workers: workers.map(|workers| workers.min(2)),
            alerting,
            alert_counters,
            numbers: Sources { tally, listeners: listener_counts, node },
        })
    }

    /// Opens the journal and the stores on a separate thread, runs recovery, then completes the
    /// future.
    /// `opened` completes earlier, as soon as the engine accepts calls or has failed to start.
    fn start(&self, future: Py<PyAny>, opened: Py<PyAny>) -> PyResult<()> {
        let arguments = lock(&self.start_arguments).take();
        let Some(arguments) = arguments else { return Ok(()) };
        let runtime = runtime::handle(self.workers)?;
        let EngineHandle { bridge, started: engine } = self.engine.clone();
        let reply = reply_to_future(&bridge, future, none);
        let opened: Reply<Result<(), EngineError>> = reply_to_future(&bridge, opened, none);
        let recovered = Arc::clone(&self.recovered_at_start);
        let cancelled = Arc::clone(&self.is_start_cancelled);
        runtime::spawn("unanimity-start", move || {
            let opened = || opened.send(Ok(()));
            let start =
                || start::start_engine(arguments, runtime, &bridge, (&engine, &cancelled), opened);
            let started = errors::catch_panic(start)
                .unwrap_or_else(|message| Err(EngineError::Internal { message }));
            reply.send(started.map(|report| *lock(&recovered) = report));
        })
    }

    /// Whether the start has found transactions that the stores had not applied completely.
    fn has_recovered_commits(&self) -> bool {
        lock(&self.recovered_at_start).has_found_commits
    }

    /// The recovered commits that the start has left unfinished, as ids, stores and keys.
    fn repairs(&self) -> Vec<(String, String, Vec<String>)> {
        let repairs = lock(&self.recovered_at_start).repairs.clone();
        repairs.into_iter().map(|it| (it.id, it.store, it.keys)).collect()
    }

    /// Selects the coordinations that have not finished.
    fn unfinished(&self, py: Python<'_>, ids: Vec<String>, future: Py<PyAny>) -> PyResult<()> {
        let ids = ids.into_iter().map(|it| checked_id(py, &it)).collect::<PyResult<_>>()?;
        self.engine.ask(py, future, locks::texts, |engine, reply| engine.unfinished(ids, reply))
    }

    /// Finds the stores that have committed a run's transaction which the journal has lost.
    fn stores_that_committed(
        &self,
        py: Python<'_>,
        id: &str,
        has_met: bool,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let id = checked_id(py, id)?;
        self.engine
            .ask(py, future, locks::texts, |it, reply| it.stores_that_committed(id, has_met, reply))
    }

    /// See `JournalReader.losses`.
    fn losses(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        self.engine.ask(py, future, crate::threading::futures::plain, |it, reply| it.losses(reply))
    }

    /// Makes `start` fail instead of waiting any longer for a cluster.
    fn cancel_start(&self) {
        self.is_start_cancelled.store(true, Ordering::Relaxed);
    }

    /// Coordinates a request. `context` is the context in which the stores' coroutines run. `trace`
    /// holds trace headers to add to the metadata, unless it already has them. `enlisted` is a
    /// store's name and the method that commits for it.
    #[pyo3(signature = (request, context, future, trace = None, enlisted = None))]
    fn coordinate(
        slf: &Bound<'_, Self>,
        request: Py<PyAny>,
        context: Py<PyAny>,
        future: Py<PyAny>,
        trace: Option<&Bound<'_, PyDict>>,
        enlisted: Option<Decider>,
    ) -> PyResult<()> {
        errors::guarded(slf.py(), || {
            let trace = trace.map(traces::trace_headers_of).transpose()?.unwrap_or_default();
            let submission = Submission { request, context, enlisted, future, trace };
            match slf.get().submit(slf.py(), submission, &mut Budget::one_chunk())? {
                None => Ok(()),
                Some(large) => submit_in_thread(slf, large),
            }
        })
    }

    /// Explains how a request would be coordinated. See `explain.rs`.
    fn explain(&self, py: Python<'_>, request: &Bound<'_, PyAny>) -> PyResult<Py<PyAny>> {
        explain::explain(py, self.engine.get(py)?, request)
    }

    fn status(&self, py: Python<'_>, id: &str, future: Py<PyAny>) -> PyResult<()> {
        let Some(id) = self.known_id(py, id, &future) else { return Ok(()) };
        let make = |py: Python<'_>, found: Option<CoordinationResult>| {
            found.map_or_else(|| Ok(py.None()), |result| records::result(py, &result, None))
        };
        self.engine.ask(py, future, make, |engine, reply| engine.status(id, reply))
    }

    /// The states of coordinations, by id. Because this blocks, it omits any that the engine does
    /// not report within a second.
    fn states(&self, py: Python<'_>, ids: Vec<String>) -> PyResult<HashMap<String, &'static str>> {
        let (sender, receiver) = mpsc::channel();
        for id in ids.iter().filter_map(|id| CoordinationId::new(id).ok()) {
            let sender = sender.clone();
            let reply =
                Reply::new(move |found: Result<Option<CoordinationResult>, EngineError>| {
                    if let Ok(Some(result)) = found {
                        let _ = sender.send((result.id.to_string(), result.outcome.state.as_str()));
                    }
                });
            self.engine.get(py)?.status(id, reply);
        }
        drop(sender);
        Ok(py.detach(move || {
            let until = std::time::Instant::now() + Duration::from_secs(1);
            let left = || until.saturating_duration_since(std::time::Instant::now());
            std::iter::from_fn(|| receiver.recv_timeout(left()).ok()).collect()
        }))
    }

    fn wait_for(&self, py: Python<'_>, id: &str, future: Py<PyAny>) -> PyResult<()> {
        let id = checked_id(py, id)?;
        self.engine.ask(py, future, result_of, |engine, reply| engine.wait_for(id, reply))
    }

    fn abort(&self, py: Python<'_>, id: &str, reason: String, future: Py<PyAny>) -> PyResult<()> {
        let id = checked_id(py, id)?;
        self.engine.ask(py, future, plain, |engine, reply| engine.abort(id, reason, reply))
    }

    fn revoke(&self, py: Python<'_>, tickets: Vec<String>, future: Py<PyAny>) -> PyResult<()> {
        let tickets = tickets.into_iter().map(|it| checked_id(py, &it)).collect::<PyResult<_>>()?;
        self.engine.ask(py, future, none, |engine, reply| engine.revoke(tickets, reply))
    }

    fn services(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        self.engine.ask(py, future, locks::services, |engine, reply| engine.services(reply))
    }

    fn unpin(&self, py: Python<'_>, id: &str) -> PyResult<()> {
        self.engine.get(py)?.unpin(&checked_id(py, id)?);
        Ok(())
    }

    fn stall_max(&self, py: Python<'_>) -> PyResult<Option<f64>> {
        Ok(self.engine.get(py)?.stall_max().map(|it| it.as_secs_f64()))
    }

    fn lock_owner(&self, py: Python<'_>) -> PyResult<String> {
        Ok(self.engine.get(py)?.lock_owner())
    }

    fn has_protected_store(&self, py: Python<'_>) -> PyResult<bool> {
        Ok(self.engine.get(py)?.has_protected_store())
    }

    fn lock_objections(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        self.engine.ask(py, future, locks::texts, |engine, reply| engine.lock_objections(reply))
    }

    fn failing_changes(
        &self,
        py: Python<'_>,
        waits: Vec<(String, u64)>,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let waits = waits.into_iter().map(|(name, ms)| (name, Duration::from_millis(ms))).collect();
        self.engine
            .ask(py, future, locks::texts, |engine, reply| engine.failing_changes(waits, reply))
    }

    fn first_in_queues(&self, py: Python<'_>, id: &str, future: Py<PyAny>) -> PyResult<()> {
        let id = checked_id(py, id)?;
        self.engine.ask(py, future, locks::texts, |engine, reply| engine.first_in_queues(id, reply))
    }

    fn stop_awaiting_projections(&self, py: Python<'_>, id: &str) -> PyResult<()> {
        self.engine.get(py)?.stop_awaiting_projections(checked_id(py, id)?);
        Ok(())
    }

    fn fail_step(&self, py: Python<'_>, id: &str, reason: String) -> PyResult<()> {
        self.engine.get(py)?.fail_step(checked_id(py, id)?, reason);
        Ok(())
    }

    /// The ids of the coordinations that this process is driving. Blocking is quick, because the
    /// engine's threads never wait for the GIL.
    fn active(&self, py: Python<'_>) -> PyResult<Vec<String>> {
        let engine = self.engine.get(py)?;
        let ids: Vec<CoordinationId> = wait_for(py, |reply| engine.driven(reply))?;
        Ok(ids.iter().map(ToString::to_string).collect())
    }

    /// Like `active`, but includes requests that are about to start and are waiting for the
    /// journal.
    fn list_active(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        let make = |py: Python<'_>, ids: Vec<CoordinationId>| {
            let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
            Ok(ids.into_pyobject(py)?.into_any().unbind())
        };
        self.engine.ask(py, future, make, |engine, reply| engine.active(reply))
    }

    /// Describes what `resolve` would record. Returns `None` if this process is not driving the
    /// coordination.
    fn preview(&self, py: Python<'_>, id: &str, outcome: &str) -> PyResult<Option<Vec<String>>> {
        let (id, decision) = (checked_id(py, id)?, decision(py, outcome)?);
        let engine = self.engine.get(py)?;
        wait_for(py, |reply| engine.preview(id, decision, reply))
    }

    fn waits(&self, py: Python<'_>) -> PyResult<crate::observe::waits::Waits> {
        Ok(crate::observe::waits::Waits(self.engine.get(py)?.waits()))
    }

    /// The current outages. Each has the store, the start time in microseconds, the latest error,
    /// the number of this process's coordinations that are waiting, and any replaced store with the
    /// cause and the remedy.
    fn outages(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let engine = self.engine.get(py)?;
        let found: Vec<Outage> = wait_for(py, |reply| engine.outages(reply))?;
        let rows = found.into_iter().map(|it| {
            let replaced = it.replaced.map(|it| (it.store.to_string(), it.cause, it.remedy));
            (it.store.to_string(), it.since.0, it.message, it.waiting, replaced)
        });
        Ok(rows.collect::<Vec<_>>().into_pyobject(py)?.into_any().unbind())
    }

    fn recover(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        let at_start = std::mem::take(&mut *lock(&self.recovered_at_start));
        let make =
            |py: Python<'_>, report: RecoveryReport| records::report(py, &[at_start, report]);
        self.engine.ask(py, future, make, |engine, reply| engine.recover(reply))
    }

    /// Removes the coordinations that finished more than `age` seconds ago from the stores and the
    /// journal. The result is their number.
    fn remove_old(
        &self,
        py: Python<'_>,
        age: f64,
        batch: usize,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let age = Duration::try_from_secs_f64(age).unwrap_or_default();
        self.engine.ask(py, future, plain, |engine, reply| engine.remove_old(age, batch, reply))
    }

    fn resolve(
        &self,
        py: Python<'_>,
        id: &str,
        outcome: &str,
        reason: String,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let id = checked_id(py, id)?;
        let decision = decision(py, outcome)?;
        self.engine
            .ask(py, future, result_of, |engine, reply| engine.resolve(id, decision, reason, reply))
    }

    /// Like `resolve`, after a manual repair.
    fn mark(
        &self,
        py: Python<'_>,
        id: &str,
        outcome: &str,
        reason: String,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let (id, decision) = (checked_id(py, id)?, decision(py, outcome)?);
        self.engine
            .ask(py, future, result_of, |engine, reply| engine.mark(id, decision, reason, reply))
    }

    /// The current metrics. May be called from any thread.
    fn numbers<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        let samples = py.detach(|| self.numbers.samples(self.engine.started.get()));
        metric_values::to_python(py, &samples)
    }

    /// Starts a consistent read across stores. See `whole_reads.rs`.
    fn begin_read(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<Py<PyAny>> {
        whole_reads::begin(py, &self.engine.bridge, self.engine.get(py)?, future)
    }

    /// The journal's workflow runs.
    fn runs(&self) -> Runs {
        Runs { engine: self.engine.clone() }
    }

    /// The journal's event streams.
    fn streams(&self) -> Streams {
        Streams { engine: self.engine.clone() }
    }

    /// Lists the parked steps of all coordinations, of the latest `most`, or of one.
    #[pyo3(signature = (future, most = None, coordination_id = None))]
    fn dead_letters(
        &self,
        py: Python<'_>,
        future: Py<PyAny>,
        most: Option<usize>,
        coordination_id: Option<&str>,
    ) -> PyResult<()> {
        let coordination = coordination_id.map(|id| checked_id(py, id)).transpose()?;
        let make = |py: Python<'_>, letters| Rows::of(py, letters, records::dead_letter);
        let most = most.unwrap_or(usize::MAX);
        self.engine.ask(py, future, make, |engine, reply| {
            engine.dead_letters(coordination, most, reply);
        })
    }

    #[pyo3(signature = (operation_id, coordination_id, future, reason = None))]
    fn redrive(
        &self,
        py: Python<'_>,
        operation_id: String,
        coordination_id: Option<&str>,
        future: Py<PyAny>,
        reason: Option<String>,
    ) -> PyResult<()> {
        let coordination = coordination_id.map(|id| checked_id(py, id)).transpose()?;
        self.engine.ask(py, future, plain, |engine, reply| {
            engine.redrive(operation_id, coordination, reason, reply);
        })
    }

    /// The ids of the journal and of this instance.
    fn identity(&self, py: Python<'_>) -> PyResult<(String, String)> {
        let (journal, instance) = self.engine.get(py)?.identity();
        Ok((journal.to_string(), instance.to_string()))
    }

    /// Identifies the counter of the lock manager, once it has granted a lock.
    fn token_space(&self, py: Python<'_>) -> PyResult<Option<String>> {
        Ok(self.engine.get(py)?.token_space())
    }

    /// Pauses a store. Returns false if the service has no such store.
    fn pause(&self, py: Python<'_>, store: &str, reason: String) -> PyResult<bool> {
        let engine = self.engine.get(py)?;
        Ok(StoreName::new(store).is_ok_and(|store| engine.pause(&store, reason)))
    }

    /// Resumes a paused store. Returns false if it was not paused.
    fn resume(&self, py: Python<'_>, store: &str) -> PyResult<bool> {
        let engine = self.engine.get(py)?;
        Ok(StoreName::new(store).is_ok_and(|store| engine.resume(&store)))
    }

    /// Why the journal is not writable, or None if no problem is known.
    fn journal_trouble(&self, py: Python<'_>) -> PyResult<Option<String>> {
        Ok(self.engine.get(py)?.journal_error())
    }

    /// The name of each dependency, with its error if it is unavailable.
    fn dependencies(&self, py: Python<'_>) -> PyResult<Vec<(&'static str, Option<String>)>> {
        Ok(self.engine.get(py)?.dependencies().into())
    }

    /// The dependencies that have been silent: each name, a message, and whether it prevents work.
    fn unreachable(&self, py: Python<'_>) -> PyResult<Vec<(&'static str, String, bool)>> {
        Ok(self.engine.get(py)?.unreachable())
    }

    /// The Python stores whose latest prepare met an outage, each with the error.
    fn prepare_outages(&self, py: Python<'_>) -> PyResult<Vec<(String, String)>> {
        Ok(self.engine.get(py)?.prepare_outages())
    }

    /// Completes the future with the lock manager's error, or with None if it is available.
    fn probe_locks(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        self.engine.ask(py, future, plain, |engine, reply| engine.probe_locks(reply))
    }

    /// The number of events that the bus has not accepted yet.
    fn events_in_flight(&self) -> usize {
        self.numbers.listeners.in_flight.load(Ordering::Relaxed)
    }

    /// Why the process must be restarted, or None if it need not be.
    fn needs_restart(&self, py: Python<'_>) -> PyResult<Option<String>> {
        Ok(self.engine.get(py)?.needs_restart())
    }

    /// The stores that have been unreachable since startup, each with the reason.
    fn late_stores(&self, py: Python<'_>) -> PyResult<Vec<(String, String)>> {
        let late = self.engine.get(py)?.late_stores().into_iter();
        Ok(late.map(|(store, reason)| (store.to_string(), reason)).collect())
    }

    /// Reports a rejected request, and completes the future with its result.
    #[expect(clippy::too_many_arguments, reason = "two are implicit in Python")]
    fn reject(
        &self,
        py: Python<'_>,
        id: &str,
        stores: Vec<String>,
        code: &str,
        message: String,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let stores: Vec<_> = stores.into_iter().map(Into::into).collect();
        let outcome = Outcome::refused(code, message, 0);
        self.engine.get(py)?.reject(id, &stores, outcome, self.waiter(future, None));
        Ok(())
    }

    /// The stores that a coordination cannot have used if it began at this time, in microseconds.
    fn other_stores(
        &self,
        py: Python<'_>,
        began_at: i64,
        recorded: std::collections::HashMap<String, String>,
    ) -> PyResult<Vec<String>> {
        let began_at = unanimity::model::time::Timestamp(began_at);
        let all = self.engine.get(py)?.other_stores(began_at, &recorded).into_iter();
        Ok(all.map(|store| store.to_string()).collect())
    }

    /// Completes the future with the journal's retention in seconds, or None if it has no limit.
    fn retention(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        let seconds =
            |py: Python<'_>, age: Option<Duration>| plain(py, age.map(|it| it.as_secs_f64()));
        self.engine.ask(py, future, seconds, |engine, reply| engine.retention_of_journal(reply))
    }

    /// The paused stores, each with the operator's reason.
    fn paused(&self, py: Python<'_>) -> PyResult<Vec<(String, String)>> {
        let paused = self.engine.get(py)?.paused().into_iter();
        Ok(paused.map(|(store, reason)| (store.to_string(), reason)).collect())
    }

    fn history(
        &self,
        py: Python<'_>,
        filter: &Bound<'_, PyDict>,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let (filter, listing) = (records::filter(filter)?, records::listing(filter)?);
        let make = |py: Python<'_>, found| Rows::of(py, found, records::stored);
        self.engine.ask(py, future, make, |engine, reply| match listing {
            Some(listing) => engine.requests(filter, listing, reply),
            None => engine.history(filter, reply),
        })
    }

    /// Durably records an operator's action in place of another record, and returns its key.
    fn record_action(
        &self,
        py: Python<'_>,
        action: Option<(Option<String>, String, String, String)>,
        replaced: Option<String>,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        let action = action.map(records::action_of);
        self.engine
            .ask(py, future, plain, |engine, reply| engine.record_action(action, replaced, reply))
    }

    /// Reads the latest actions of operators.
    fn actions(&self, py: Python<'_>, limit: u32, future: Py<PyAny>) -> PyResult<()> {
        self.engine.ask(py, future, records::actions, |engine, reply| engine.actions(limit, reply))
    }

    /// Records the result of a request that was not submitted. `request` has its id, its type and
    /// its stores, and `result` whether it was aborted, the code, the message and the milliseconds.
    fn note_refusal(
        &self,
        request: (String, String, Vec<String>),
        metadata: &Bound<'_, PyAny>,
        result: (bool, String, String, u64),
    ) -> PyResult<()> {
        use unanimity::model::outcome::{OutcomeKind, TransactionState};
        let ((id, kind, stores), (is_aborted, code, message, duration_ms)) = (request, result);
        let mut outcome = Outcome::refused(&code, message, 0);
        if is_aborted {
            (outcome.kind, outcome.state) = (OutcomeKind::Aborted, TransactionState::Aborted);
        }
        let stores: Vec<_> = stores.into_iter().map(Into::into).collect();
        let result = unanimity::engine::refused_result(&id, &stores, outcome);
        let kept = value_or(metadata, "metadata", PyValueError::new_err).unwrap_or_default();
        let result = CoordinationResult { duration_ms, ..result };
        self.engine.get(metadata.py())?.note_refusal(&result, &kind, kept);
        Ok(())
    }

    /// Removes finished coordinations with their parts. Completes the future with their number,
    /// the ids that remain, and the removed ids that stay in use.
    fn remove(&self, py: Python<'_>, ids: Vec<String>, future: Py<PyAny>) -> PyResult<()> {
        let ids = ids.iter().map(|id| checked_id(py, id)).collect::<PyResult<Vec<_>>>()?;
        let make = |py: Python<'_>, done: unanimity::engine::Removed| {
            let texts = |ids: &[CoordinationId]| ids.iter().map(ToString::to_string).collect();
            let (kept, reserved): (Vec<_>, Vec<_>) = (texts(&done.kept), texts(&done.reserved));
            Ok((done.count, kept, reserved).into_pyobject(py)?.into_any().unbind())
        };
        self.engine.ask(py, future, make, |engine, reply| engine.remove(ids, reply))
    }

    /// Rewrites the journal's file without its free space.
    fn shrink(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        self.engine.ask(py, future, none, |engine, reply| engine.shrink(reply))
    }

    /// Overwrites what the journal's files still have of removed and dropped records.
    fn purge(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        self.engine.ask(py, future, none, |engine, reply| engine.purge(reply))
    }

    /// Counts the coordinations that finished more than `age` seconds ago.
    fn count_ended(&self, py: Python<'_>, age: f64, future: Py<PyAny>) -> PyResult<()> {
        let age = Duration::try_from_secs_f64(age).unwrap_or_default();
        self.engine
            .ask(py, future, plain, |engine, reply| engine.count_ended(age, Removable::All, reply))
    }

    /// Erases the data of the events at these positions, and completes the future with the number
    /// that had data.
    fn remove_event_data(
        &self,
        py: Python<'_>,
        positions: Vec<u64>,
        future: Py<PyAny>,
    ) -> PyResult<()> {
        self.engine
            .ask(py, future, plain, |engine, reply| engine.remove_event_data(positions, reply))
    }

    fn describe(&self, py: Python<'_>, id: &str, future: Py<PyAny>) -> PyResult<()> {
        let Some(id) = self.known_id(py, id, &future) else { return Ok(()) };
        let make = |py: Python<'_>, found: Option<Found>| {
            found.map_or_else(|| Ok(py.None()), |found| records::stored(py, &found.stored))
        };
        self.engine.ask(py, future, make, |engine, reply| engine.describe(id, reply))
    }

    /// Reads the alert rule inputs: the events since the last reading, and open work older than
    /// `age` seconds.
    fn read_alerts(&self, py: Python<'_>, age: f64, future: Py<PyAny>) -> PyResult<()> {
        let alert_counters = self.alert_counters.clone();
        let gone = self.numbers.node.as_ref().map_or_default(|it| it.members_gone());
        let make = move |py: Python<'_>, open: OpenWork| {
            let counts = alert_counters.map_or_default(|counters| counters.read());
            alert_inputs::reading(py, &counts, &open, &gone)
        };
        let age = Duration::try_from_secs_f64(age).unwrap_or_default();
        self.engine.ask(py, future, make, |engine, reply| engine.open_work(age, reply))
    }

    /// Sends an alert. Returns false if too many alerts are in flight.
    fn alert(&self, alert: &Bound<'_, PyDict>) -> PyResult<bool> {
        let Some(alerting) = &self.alerting else { return Ok(false) };
        let alert = value_or(alert, "alert", PyValueError::new_err)?;
        Ok(alerting.send(alert))
    }

    fn journal_status(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        let make = |py: Python<'_>, status: JournalStatus| records::status(py, &status);
        self.engine.ask(py, future, make, |engine, reply| engine.journal_status(reply))
    }

    /// Rejects new requests, waits up to `timeout` seconds for running coordinations, and stops.
    /// With `closes`, it continues like `close`, even if the event loop never runs again.
    fn drain(&self, py: Python<'_>, future: Py<PyAny>, timeout: f64, closes: bool) -> PyResult<()> {
        let engine = Arc::clone(self.engine.get(py)?);
        let wait = Duration::try_from_secs_f64(timeout).unwrap_or_default();
        let reply = reply_to_future::<(), EngineError>(&self.engine.bridge, future, none);
        let (drained, idle) = reply::channel();
        engine.close(drained);
        runtime::spawn("unanimity-close", move || {
            // Stop even after a timeout. The next process finishes the remaining work.
            let _ = idle.recv_timeout(wait);
            engine.stop();
            reply.send(Ok(()));
            if closes {
                engine.finish();
            }
        })
    }

    /// Ends the wait of `drain`.
    fn stop(&self, py: Python<'_>) -> PyResult<()> {
        self.engine.get(py).map(|engine| engine.stop())
    }

    /// Closes the journal of a stopped engine, and releases its locks and native stores.
    fn close(&self, py: Python<'_>, future: Py<PyAny>) -> PyResult<()> {
        let engine = Arc::clone(self.engine.get(py)?);
        let reply = reply_to_future::<(), EngineError>(&self.engine.bridge, future, none);
        runtime::spawn("unanimity-close", move || {
            engine.finish();
            reply.send(Ok(()));
        })
    }
}

/// The step that this context belongs to, if it is still running, so that a coordination requested
/// in it is nested.
fn step_in<'py>(context: &Bound<'py, PyAny>) -> PyResult<Option<Bound<'py, PyAny>>> {
    static CURRENT: Class = Class::new("unanimity._runtime.attempt", "CURRENT");
    let py = context.py();
    let step = context.call_method1(intern!(py, "get"), (CURRENT.get(py)?,))?;
    let is_running = !step.is_none() && !step.getattr(intern!(py, "is_over"))?.is_truthy()?;
    Ok(is_running.then_some(step))
}

fn is_in_erasure(context: &Bound<'_, PyAny>) -> PyResult<bool> {
    static IS_ERASING: Class = Class::new("unanimity._runtime.attempt", "IS_ERASING");
    let py = context.py();
    context.call_method1(intern!(py, "get"), (IS_ERASING.get(py)?,))?.is_truthy()
}

impl Coordinator {
    /// Converts and submits a request. Hands the request back if converting it would take too long
    /// on this thread.
    fn submit(
        &self,
        py: Python<'_>,
        submission: Submission,
        budget: &mut Budget,
    ) -> PyResult<Option<Submission>> {
        let engine = self.engine.get(py)?;
        let read = request_parts(submission.request.bind(py), budget, Some(&**engine));
        let (mut parts, mut operations) = match read {
            Ok(read) => read,
            Err(Unreadable::Excessive(_, LimitExceeded::Work)) => return Ok(Some(submission)),
            Err(Unreadable::Excessive(id, LimitExceeded::Size)) => {
                let message = engine::too_large(engine.request_bytes_max());
                self.refuse(engine, &id, message, submission.future);
                return Ok(None);
            }
            Err(Unreadable::Raised(error)) => return Err(error),
            Err(Unreadable::Refused(id, message)) => {
                self.refuse(engine, &id, message, submission.future);
                return Ok(None);
            }
        };
        let Submission { context, enlisted, future, trace, .. } = submission;
        if !trace.is_empty() {
            traces::add_trace_headers(&mut parts.metadata, trace);
        }
        // The engine sets these aside, after which the positions no longer match.
        if let Some(first) = parts.operations.iter().position(is_after_commit) {
            operations.truncate(first);
        }
        let (step, is_erasing) = (step_in(context.bind(py))?, is_in_erasure(context.bind(py))?);
        let (is_nested, mut caller) = (step.is_some(), Caller::new(context, operations));
        if let Some(step) = step {
            let id: Option<String> = step.getattr(intern!(py, "coordination_id"))?.extract()?;
            caller.step_of = id.and_then(|id| CoordinationId::new(&id).ok());
        }
        caller.is_erasing = is_erasing;
        let attachment: Attachment = Arc::new(caller);
        let waiter = self.waiter(future, Some(Arc::clone(&attachment)));
        let mut deciding = None;
        if let Some((store, callable)) = enlisted {
            let store = StoreName::new(&store).map_err(|error| errors::invalid(py, error))?;
            let enlisted = EnlistedTransaction::new(&self.engine.bridge, callable, &store);
            deciding = Some((store, Arc::new(enlisted) as _));
        }
        budget.without_python(py, || {
            engine.coordinate_from(parts, deciding, Some(attachment), waiter, is_nested);
        });
        Ok(None)
    }

    /// Converts and submits a request in chunks, on a separate thread.
    fn submit_large(&self, py: Python<'_>, submission: Submission) {
        let future = submission.future.clone_ref(py);
        let submitted = errors::guarded(py, || {
            let bytes_max = self.engine.get(py)?.request_bytes_max();
            self.submit(py, submission, &mut Budget::in_chunks(bytes_max))
        });
        if let Err(error) = submitted {
            self.engine.bridge.complete(future, Box::new(move |_| Err(error)));
        }
    }

    /// Completes the future with the result for an invalid request.
    fn refuse(&self, engine: &engine::Coordinator, id: &str, message: String, future: Py<PyAny>) {
        let outcome = Outcome::refused("request.invalid", message, 0);
        engine.reject(id, &[], outcome, self.waiter(future, None));
    }

    /// Returns a waiter that converts the result for the caller.
    fn waiter(&self, future: Py<PyAny>, attachment: Option<Attachment>) -> Waiter {
        reply_to_future(&self.engine.bridge, future, move |py, result: CoordinationResult| {
            result_to_python(py, &result, attachment.as_ref())
        })
    }

    /// Parses an id. If it is invalid, no coordination can have it, so the future is completed with
    /// None.
    fn known_id(&self, py: Python<'_>, id: &str, future: &Py<PyAny>) -> Option<CoordinationId> {
        let known = CoordinationId::new(id).ok();
        if known.is_none() {
            self.engine.bridge.complete(future.clone_ref(py), Box::new(|py| Ok(py.None())));
        }
        known
    }
}

/// Submits a large request from another thread, so that the event loop is not blocked.
fn submit_in_thread(coordinator: &Bound<'_, Coordinator>, submission: Submission) -> PyResult<()> {
    let py = coordinator.py();
    // Use a copy, because only one thread at a time can enter a context, and the stores' coroutines
    // use the original.
    let context = submission.context.bind(py).call_method0("copy")?;
    let (coordinator, submission) = (coordinator.clone().unbind(), Mutex::new(Some(submission)));
    let work = PyCFunction::new_closure(py, None, None, move |arguments, _| {
        let submission = lock(&submission).take();
        if let Some(submission) = submission {
            coordinator.get().submit_large(arguments.py(), submission);
        }
    })?;
    let keywords = PyDict::new(py);
    keywords.set_item("name", "unanimity-large-request")?;
    keywords.set_item("target", context.getattr("run")?)?;
    keywords.set_item("args", (work,))?;
    let thread = py.import("threading")?.getattr("Thread")?.call((), Some(&keywords))?;
    thread.call_method0("start").map(drop)
}

pub(crate) fn checked_id(py: Python<'_>, id: &str) -> PyResult<CoordinationId> {
    CoordinationId::new(id)
        .map_err(|error| errors::invalid(py, format!("invalid coordination_id: {error}")))
}

pub(crate) fn decision(py: Python<'_>, outcome: &str) -> PyResult<Decision> {
    Decision::parse(outcome).ok_or_else(|| {
        let message = format!("outcome must be \"commit\" or \"abort\", got {outcome:?}");
        errors::invalid(py, message)
    })
}
