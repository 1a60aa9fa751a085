//! Passes observations of traced coordinations to `_observe/tracing.py`, in batches.
//!
//! Python creates the spans, and no thread waits for that. An untraced coordination costs one set
//! lookup. Python decides which of this process's requests are traced. For coordinations that
//! arrive another way (left open by an earlier process, a hop of a choreographed saga, or a store's
//! outbox), this module decides, based on their metadata or the sampling rate. Invariants: no Rust
//! thread attaches to the interpreter. The set and the queue are bounded, and anything dropped is
//! counted and logged.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

use pyo3::exceptions::PyReferenceError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString};
use unanimity::base::sync::lock;
use unanimity::model::ids::CoordinationId;
use unanimity::model::request::CoordinationRequest;
use unanimity::model::trace::{is_sampled, trace_entries, traceparent};
use unanimity::model::value::Value;
use unanimity::observe::{Activity, Ending, Observation, Observer};

use crate::errors;
use crate::once::intern;
use crate::threading::bridge::{Bridge, Item, Shared};
use crate::values::records;

/// The maximum number of coordinations traced concurrently.
const FOLLOWED_MAX: usize = 20_000;
/// The maximum number of observations queued for the loop.
const WAITING_MAX: usize = 65_536;

/// An owned observation, with the values that Python needs.
struct PythonObservation {
    act: &'static str,
    coordination: CoordinationId,
    /// Nanoseconds since the epoch.
    began_ns: u64,
    ended_ns: u64,
    ending: &'static str,
    code: String,
    message: String,
    details: Vec<(&'static str, Detail)>,
}

enum Detail {
    Text(String),
    Number(u64),
    Truth(bool),
}

#[derive(Default)]
struct Waiting {
    observations: Vec<PythonObservation>,
    dropped: u64,
}

/// The engine observer that queues observations for Python.
pub(crate) struct Traces {
    bridge: Arc<Shared>,
    /// A weak proxy, to avoid a reference cycle with the Python object.
    spans: Py<PyAny>,
    rate: f64,
    followed: Mutex<HashSet<CoordinationId>>,
    waiting: Mutex<Waiting>,
    this: std::sync::Weak<Self>,
}

/// Nanoseconds since the epoch, by the system clock that all other spans use.
pub(crate) fn now_ns() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

/// Hashes an id to a number from 0 to 1, identically in every process. Uses FNV-1a followed by the
/// splitmix64 finalizer, because ids that differ only at the end would otherwise hash close
/// together.
fn sampling_hash(id: &CoordinationId) -> f64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    let mut mixed = id.as_str().bytes().fold(0xcbf2_9ce4_8422_2325, step);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    let top = u32::try_from((mixed ^ (mixed >> 31)) >> 32).expect("only 32 bits remain");
    f64::from(top) / (f64::from(u32::MAX) + 1.0)
}

impl Traces {
    pub(crate) fn follows(&self, id: &CoordinationId) -> bool {
        lock(&self.followed).contains(id)
    }

    /// Whether a trace is sampled.
    fn samples(&self, id: &CoordinationId) -> bool {
        sampling_hash(id) < self.rate
    }

    /// Whether a coordination without a caller is traced, according to the trace in its metadata or
    /// else the sampling rate.
    fn samples_request(&self, request: &CoordinationRequest) -> bool {
        let parent = traceparent(&request.metadata);
        parent.map_or_else(|| self.samples(&request.id), is_sampled)
    }

    fn follow(&self, id: &CoordinationId) -> bool {
        let mut followed = lock(&self.followed);
        followed.len() < FOLLOWED_MAX && followed.insert(id.clone())
    }

    fn wants(&self, of: &Observation<'_>) -> bool {
        match &of.act {
            Activity::Began { request, .. } => {
                self.follows(of.coordination)
                    || (self.samples_request(request) && self.follow(of.coordination))
            }
            Activity::Ended { .. } => lock(&self.followed).remove(of.coordination),
            // Python creates the spans of a workflow's steps.
            Activity::AttemptFailed { .. } => false,
            _ => self.follows(of.coordination),
        }
    }

    fn deliver(&self, py: Python<'_>) -> PyResult<()> {
        let Waiting { observations, dropped } = std::mem::take(&mut *lock(&self.waiting));
        if dropped > 0 {
            tracing::warn!(
                dropped,
                "some spans were dropped because the event loop cannot keep up"
            );
        }
        let batch = PyList::empty(py);
        for observation in observations {
            batch.append(observation.into_tuple(py)?)?;
        }
        match self.spans.call_method1(py, intern!(py, "take"), (batch,)) {
            Err(error) if error.is_instance_of::<PyReferenceError>(py) => Ok(()),
            taken => taken.map(drop),
        }
    }
}

impl Observer for Traces {
    fn observe(&self, of: &Observation<'_>) {
        if !self.wants(of) {
            return;
        }
        let observation = PythonObservation::of(of);
        let mut waiting = lock(&self.waiting);
        if waiting.observations.len() >= WAITING_MAX {
            waiting.dropped += 1;
            return;
        }
        waiting.observations.push(observation);
        let is_first = waiting.observations.len() == 1;
        drop(waiting);
        if let (true, Some(this)) = (is_first, self.this.upgrade()) {
            self.bridge.push(Item::Run(Box::new(move |py| this.deliver(py))));
        }
    }
}

impl PythonObservation {
    fn of(of: &Observation<'_>) -> Self {
        // Use the current time as the end, because the engine's clock does not follow adjustments
        // to the system clock.
        let ended_ns = now_ns();
        let took = u64::try_from(of.duration.as_nanos()).unwrap_or(u64::MAX);
        let (code, message) = match of.ending {
            Ending::Done => ("", ""),
            Ending::Refused { code, message } | Ending::Unknown { code, message } => {
                (code, message)
            }
        };
        let (act, mut details) = act_of(&of.act);
        details.push(("type", Detail::Text(of.kind.as_str().to_owned())));
        Self {
            act,
            coordination: of.coordination.clone(),
            began_ns: ended_ns.saturating_sub(took),
            ended_ns,
            ending: of.ending.as_str(),
            code: code.to_owned(),
            message: message.to_owned(),
            details,
        }
    }

    fn into_tuple(self, py: Python<'_>) -> PyResult<Bound<'_, PyAny>> {
        let details = PyDict::new(py);
        for (name, detail) in self.details {
            match detail {
                Detail::Text(text) => details.set_item(name, text),
                Detail::Number(number) => details.set_item(name, number),
                Detail::Truth(truth) => details.set_item(name, truth),
            }?;
        }
        let id = self.coordination.as_str();
        let times = (self.began_ns, self.ended_ns);
        let ending = (self.ending, self.code, self.message);
        let values = (self.act, id, times.0, times.1, ending.0, ending.1, ending.2, details);
        Ok(values.into_pyobject(py)?.into_any())
    }
}

fn act_of(act: &Activity<'_>) -> (&'static str, Vec<(&'static str, Detail)>) {
    let text = |content: &str| Detail::Text(content.to_owned());
    match act {
        Activity::Began { request, is_resumed } => {
            let notes = trace_entries(&request.metadata).filter_map(|(key, value)| {
                let key = if key == "traceparent" { "traceparent" } else { "tracestate" };
                value.as_text().map(|content| (key, text(content)))
            });
            let mut details: Vec<_> = notes.collect();
            details.push(("is_resumed", Detail::Truth(*is_resumed)));
            let first = request.operations.first().filter(|_| request.is_workflow_run());
            if let Some(operation) = first
                && let Some(work) = operation.body.get("work").and_then(|work| work.as_text())
            {
                details.extend([("work", text(work)), ("function", text(&operation.kind))]);
            }
            ("began", details)
        }
        Activity::Locks { count } => {
            ("locks", vec![("count", Detail::Number(u64::try_from(*count).unwrap_or(u64::MAX)))])
        }
        Activity::Record { kind } => ("record", vec![("kind", text(kind))]),
        Activity::Propose { decision } => ("propose", vec![("decision", text(decision.as_str()))]),
        Activity::ReadDecision => ("read_decision", Vec::new()),
        Activity::Call { call, store, operation, attempt } => {
            let mut details = vec![("call", text(call.as_str())), ("store", text(store.as_str()))];
            details.extend(operation.map(|operation| ("operation", text(operation))));
            details.extend(attempt.map(|attempt| ("attempt", Detail::Number(attempt.into()))));
            ("call", details)
        }
        Activity::Ended { outcome, .. } => {
            let (outcome_name, state) =
                (records::outcome_name(outcome.kind), outcome.state.as_str());
            ("ended", vec![("outcome", text(outcome_name)), ("state", text(state))])
        }
        // A variant that was added after this list was written.
        _ => ("other", Vec::new()),
    }
}

/// A call to a store's method on behalf of a traced coordination.
pub(crate) struct TracedCall {
    traces: Arc<Traces>,
    coordination: CoordinationId,
    call: &'static str,
    store: String,
    operation: Option<String>,
    started_ns: u64,
}

impl TracedCall {
    /// Returns `None` if the coordination is not traced.
    pub(crate) fn of(
        traces: Option<&Arc<Traces>>,
        coordination: &CoordinationId,
        call: &'static str,
        store: &str,
        operation: Option<&str>,
    ) -> Option<Self> {
        let traces = traces.filter(|traces| traces.follows(coordination))?;
        Some(Self {
            traces: Arc::clone(traces),
            coordination: coordination.clone(),
            call,
            store: store.to_owned(),
            operation: operation.map(str::to_owned),
            started_ns: now_ns(),
        })
    }

    /// Starts the call's span. Returns the context to run the call in, and the trace headers.
    pub(crate) fn start<'py>(
        &self,
        context: &Bound<'py, PyAny>,
    ) -> PyResult<(Bound<'py, PyAny>, Bound<'py, PyAny>)> {
        let py = context.py();
        // Turn earlier observations into spans before this one starts.
        self.traces.deliver(py)?;
        let spans = self.traces.spans.bind(py);
        let (id, operation) = (self.coordination.as_str(), self.operation.as_deref());
        let arguments = (context, id, self.call, self.store.as_str(), operation, self.started_ns);
        spans.call_method1(intern!(py, "call_starts"), arguments)?.extract()
    }
}

/// The Python object for [`Traces`].
#[pyclass(frozen)]
pub(crate) struct Tracer(pub(crate) Arc<Traces>);

#[pymethods]
impl Tracer {
    #[new]
    fn new(bridge: &Bound<'_, Bridge>, spans: Py<PyAny>, rate: f64) -> Self {
        let bridge = Arc::clone(&bridge.get().shared);
        let (followed, waiting) = (Mutex::default(), Mutex::default());
        Self(Arc::new_cyclic(|this| Traces {
            bridge,
            spans,
            rate,
            followed,
            waiting,
            this: this.clone(),
        }))
    }

    /// Whether a new trace with this id is sampled.
    fn samples(&self, coordination_id: &str) -> bool {
        CoordinationId::new(coordination_id).is_ok_and(|id| self.0.samples(&id))
    }

    /// Starts tracing a coordination. Returns false if it is already traced, or if too many are.
    fn follow(&self, coordination_id: &str) -> bool {
        CoordinationId::new(coordination_id).is_ok_and(|id| self.0.follow(&id))
    }

    /// Stops tracing a coordination.
    fn forget(&self, py: Python<'_>, coordination_id: &str) -> PyResult<()> {
        errors::guarded(py, || {
            if let Ok(id) = CoordinationId::new(coordination_id) {
                lock(&self.0.followed).remove(&id);
            }
            Ok(())
        })
    }

    /// Delivers the queued observations now.
    fn flush(&self, py: Python<'_>) -> PyResult<()> {
        self.0.deliver(py)
    }
}

/// Adds the trace headers to a request's metadata, unless the caller has already set them.
pub(crate) fn add_trace_headers(metadata: &mut Value, notes: Vec<(String, String)>) {
    let is_named = trace_entries(metadata).next().is_some();
    if let (false, Value::Map(entries)) = (is_named, metadata) {
        entries.extend(
            notes.into_iter().map(|(key, content)| (key.into(), Value::Text(content.into()))),
        );
    }
}

/// Extracts the trace headers for a request's metadata.
pub(crate) fn trace_headers_of(carrier: &Bound<'_, PyDict>) -> PyResult<Vec<(String, String)>> {
    let mut notes = Vec::with_capacity(carrier.len());
    for (key, value) in carrier {
        notes.push((key.extract()?, value.cast_into::<PyString>()?.to_str()?.to_owned()));
    }
    Ok(notes)
}
