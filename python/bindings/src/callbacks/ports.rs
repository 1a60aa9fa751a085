//! Adapters for a user's consensus service, event bus and alerting service.
//!
//! Only the methods of the original interfaces are called. Invariants: a bus, collector or alerting
//! service that raises, hangs or is slow does not affect any outcome. Its queue is bounded, and
//! dropped events are logged.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use pyo3::prelude::*;
use unanimity::base::reply::Reply;
use unanimity::base::waits::LatestError;
use unanimity::consensus::{Consensus, DecisionStatus, Proposal, Verdict};
use unanimity::events::EventSink;
use unanimity::model::event::CoordinationEvent;
use unanimity::model::ids::CoordinationId;
use unanimity::model::lock::Deadlock;
use unanimity::model::outcome::Decision;
use unanimity::model::request::CoordinationRequest;
use unanimity::model::trace::event_trace;
use unanimity::model::value::Value;
use unanimity::observe::{Alert, AlertCounters, Alerting, Severity, Tally};

use crate::callbacks::call::{Argument, CallReply, Method, Permit};
use crate::observe::collector::Collector;
use crate::threading::bridge::Shared;

/// The timeout for a call to a consensus service.
const CONSENSUS_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of in-flight events, and of in-flight alerts.
const EVENTS_MAX: usize = 10_000;
/// The timeout for a call to a bus or an alerting service.
const LISTENER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct PythonConsensus {
    propose: Arc<Method>,
    read: Arc<Method>,
}

impl PythonConsensus {
    pub(crate) fn adapt(bridge: &Arc<Shared>, object: &Bound<'_, PyAny>) -> PyResult<Self> {
        let owner = "consensus service";
        Ok(Self {
            propose: Method::of(bridge, object, owner, "propose_coordination_decision")?,
            read: Method::of(bridge, object, owner, "get_consensus_status")?,
        })
    }
}

impl Consensus for PythonConsensus {
    fn propose(
        &self,
        id: &CoordinationId,
        decision: Decision,
        evidence: Value,
        reply: Reply<Proposal>,
    ) {
        let argument = Argument::Proposal { id: id.clone(), decision, evidence };
        self.propose.call(argument, CONSENSUS_TIMEOUT, CallReply::Proposal(reply));
    }

    fn read(&self, id: &CoordinationId, reply: Reply<DecisionStatus>) {
        self.read_verdict(id, reply.from_answer(|verdict: Verdict| verdict.status));
    }

    fn read_verdict(&self, id: &CoordinationId, reply: Reply<Verdict>) {
        let reply = CallReply::Verdict(reply);
        self.read.call(Argument::Id(id.clone()), CONSENSUS_TIMEOUT, reply);
    }
}

/// Counters for the events sent to listeners.
#[derive(Default)]
pub(crate) struct ListenerCounts {
    /// The number of events in flight to the bus.
    pub(crate) in_flight: Arc<AtomicUsize>,
    /// The number of events dropped because too many were in flight, or the bus rejected them.
    pub(crate) dropped: AtomicU64,
    /// The number of exceptions raised by the bus.
    pub(crate) bus_errors: AtomicU64,
    bus_error: LatestError,
    collector: Option<Arc<Collector>>,
}

impl ListenerCounts {
    fn end(&self, published: usize, dropped: usize) {
        self.dropped.fetch_add(dropped as u64, Ordering::Relaxed);
        self.in_flight.fetch_sub(published + dropped, Ordering::Relaxed);
    }

    /// The number of exceptions raised by the collector.
    pub(crate) fn collector_errors(&self) -> u64 {
        self.collector.as_ref().map_or(0, |collector| collector.errors.load(Ordering::Relaxed))
    }
}

/// Lets the Python publisher report what becomes of the events that it has been given.
#[pyclass(frozen)]
struct EventCounts(Arc<ListenerCounts>);

#[pymethods]
impl EventCounts {
    /// Notes the result of a call to the bus: its error, or None.
    #[pyo3(signature = (error))]
    fn attempted(&self, error: Option<String>) {
        self.0.bus_errors.fetch_add(u64::from(error.is_some()), Ordering::Relaxed);
        self.0.bus_error.set(error);
    }

    /// Notes that events are no longer in flight.
    fn ended(&self, published: usize, dropped: usize) {
        self.0.end(published, dropped);
    }
}

/// The event listeners: the engine's counters, a bus, a collector and an alerting service.
pub(crate) struct PythonListeners {
    tally: Arc<Tally>,
    /// The counters for the alert rules, if there are any rules.
    alert_counters: Option<Arc<AlertCounters>>,
    /// Queues an event in the Python publisher, which retries it.
    publish: Option<Arc<Method>>,
    /// Whether `publish_event` is a built-in one, which takes the trace context out of the body.
    carries_traces: bool,
    alerting: Option<Arc<PythonAlerting>>,
    counts: Arc<ListenerCounts>,
}

impl PythonListeners {
    pub(crate) fn adapt(
        bridge: &Arc<Shared>,
        tally: &Arc<Tally>,
        bus: Option<&Bound<'_, PyAny>>,
        metrics: Option<&Bound<'_, PyAny>>,
        alerting: Option<Arc<PythonAlerting>>,
        alert_counters: Option<Arc<AlertCounters>>,
    ) -> PyResult<Self> {
        let publish =
            bus.map(|bus| Method::of(bridge, bus, "event publisher", "put")).transpose()?;
        let collector = metrics.map(|metrics| Arc::new(Collector::new(bridge, metrics)));

        let counts = Arc::new(ListenerCounts { collector, ..ListenerCounts::default() });
        let mut carries_traces = false;
        if let Some(bus) = bus {
            bus.setattr("counts", Py::new(bus.py(), EventCounts(Arc::clone(&counts)))?)?;
            carries_traces = bus.getattr("is_built_in")?.is_truthy()?;
        }
        Ok(Self {
            tally: Arc::clone(tally),
            alert_counters,
            publish,
            carries_traces,
            alerting,
            counts,
        })
    }

    pub(crate) fn counts(&self) -> Arc<ListenerCounts> {
        Arc::clone(&self.counts)
    }
}

impl EventSink for PythonListeners {
    fn error(&self) -> Option<String> {
        self.counts.bus_error.get()
    }

    fn emit(&self, event: CoordinationEvent, request: Option<&CoordinationRequest>) {
        if event.is_counted(request) {
            if let Some(counters) = &self.alert_counters {
                counters.note(&event);
            }
            self.tally.note(&event);
            if let Some(collector) = &self.counts.collector {
                collector.note(&event);
            }
        }
        if let (Some(alerting), CoordinationEvent::Deadlock(deadlock)) = (&self.alerting, &event) {
            alerting.send(deadlock_alert(deadlock));
        }
        if let Some(publish) = &self.publish {
            let mut entries = event.to_entries(request);
            if let Some(request) = request.filter(|_| self.carries_traces) {
                entries.extend(event_trace(&request.metadata));
            }
            self.publish(publish, Value::Map(entries));
        }
    }
}

impl PythonListeners {
    fn publish(&self, publish: &Arc<Method>, event: Value) {
        let Some(permit) = Permit::take(&self.counts.in_flight, EVENTS_MAX) else {
            return self.note_dropped();
        };
        let counts = Arc::clone(&self.counts);
        let reply = CallReply::Callback(Box::new(move |answer| {
            // From here on, the publisher accounts for the event.
            counts.in_flight.fetch_add(1, Ordering::Relaxed);
            drop(permit);
            if let Err(message) = answer {
                counts.end(0, 1);
                tracing::warn!("{message}");
            }
        }));
        publish.call(Argument::Map(event), LISTENER_TIMEOUT, reply);
    }

    /// Counts a dropped event. Logs the first drop, and then each time the count doubles.
    fn note_dropped(&self) {
        let dropped = self.counts.dropped.fetch_add(1, Ordering::Relaxed) + 1;
        if dropped.is_power_of_two() {
            tracing::warn!(dropped, "dropping events because the event bus is down or too slow");
        }
    }
}

/// Builds the deadlock alert in the format of the original design.
fn deadlock_alert(deadlock: &Deadlock) -> Value {
    let entry = |key: &str, value: Value| (key.into(), value);
    let cycle = deadlock.cycle.iter().map(|name| name.as_str().into()).collect();
    let message = format!("Deadlock detected, aborting transaction: {}", deadlock.victim);
    Value::Map(vec![
        entry("severity", Severity::Medium.as_str().into()),
        entry("title", "Deadlock Detected".into()),
        entry("message", Value::Text(message.into())),
        entry("details", Value::Map(vec![entry("deadlock_cycle", Value::List(cycle))])),
    ])
}

pub(crate) struct PythonAlerting {
    send: Arc<Method>,
    in_flight: Arc<AtomicUsize>,
}

impl PythonAlerting {
    pub(crate) fn adapt(bridge: &Arc<Shared>, object: &Bound<'_, PyAny>) -> PyResult<Self> {
        let send = Method::of(bridge, object, "alerting service", "send_alert")?;
        let in_flight = Arc::new(AtomicUsize::new(0));
        Ok(Self { send, in_flight })
    }
}

impl Alerting for PythonAlerting {
    fn raise(&self, alert: Alert) {
        let entry = |key: &str, value: Value| (key.into(), value);
        let id = Value::from(alert.coordination.as_str());
        // If the alert is dropped, it is still in the log.
        self.send(Value::Map(vec![
            entry("severity", alert.severity.as_str().into()),
            entry("title", Value::Text(alert.title.into())),
            entry("message", Value::Text(alert.message.into())),
            entry("details", Value::Map(vec![entry("coordination_id", id)])),
        ]));
    }
}

impl PythonAlerting {
    /// Sends an alert with these keyword arguments. Returns false if too many alerts are in flight.
    pub(crate) fn send(&self, keywords: Value) -> bool {
        let Some(permit) = Permit::take(&self.in_flight, EVENTS_MAX) else { return false };
        let reply = CallReply::Callback(Box::new(move |answer| {
            drop(permit);
            if let Err(message) = answer {
                tracing::warn!("{message}");
            }
        }));
        self.send.call(Argument::Keywords(keywords), LISTENER_TIMEOUT, reply);
        true
    }
}
