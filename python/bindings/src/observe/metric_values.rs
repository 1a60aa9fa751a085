//! Collects all of a service's metrics on demand, and converts them for Python.
//!
//! `Tally`, the engine and the journal do the counting, and `_observe.prometheus` writes the text
//! format. Invariants: collecting calls no user code, and waits only for the engine, for a bounded
//! time. A forked child does not query its parent's sources.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::{PyList, PyTuple};
use unanimity::base::reply;
#[cfg(feature = "wheel")]
use unanimity::consensus::raft::RaftStatus;
use unanimity::db::certificate_expiries;
use unanimity::observe::Tally;
use unanimity::observe::metrics::{self, Across, Kind, Sample, Value};

use crate::callbacks::ports::ListenerCounts;
use crate::observe::logging;
use crate::threading::runtime::Engine;

/// The timeout for reading the engine's gauges.
const ENGINE_WAIT: Duration = Duration::from_secs(5);

/// The timeout for probing the journal. The result appears in the gauges.
const JOURNAL_WAIT: Duration = Duration::from_millis(500);

/// Reads a cluster node's status without blocking. Reports nothing while the node is not running.
pub(crate) trait NodeSource: Send + Sync {
    fn add_samples(&self, samples: &mut Vec<Sample>);

    /// The members that do not respond.
    fn members_gone(&self) -> Vec<String>;
}

/// The sources of a service's metrics.
pub(crate) struct Sources {
    pub(crate) tally: Arc<Tally>,
    pub(crate) listeners: Arc<ListenerCounts>,
    /// Reads the status of the service's cluster node, if it is a built-in one.
    pub(crate) node: Option<Box<dyn NodeSource>>,
}

impl Sources {
    /// The current metrics.
    pub(crate) fn samples(&self, engine: Option<&Arc<Engine>>) -> Vec<Sample> {
        let mut samples = self.tally.samples();
        if let Some(engine) = engine.filter(|engine| engine.is_of_this_process()) {
            samples.extend(of_engine(engine));
        }
        if let Some(node) = &self.node {
            node.add_samples(&mut samples);
        }
        of_certificates(&mut samples);
        let load = |number: &AtomicU64| number.load(Ordering::Relaxed);
        let in_flight = self.listeners.in_flight.load(Ordering::Relaxed) as u64;
        samples.extend([
            Sample::count(&metrics::EVENTS_UNDER_WAY, in_flight),
            Sample::count(&metrics::EVENTS_DROPPED, load(&self.listeners.dropped)),
            Sample::count(&metrics::LISTENER_ERRORS, load(&self.listeners.bus_errors))
                .labelled(["bus"]),
            Sample::count(&metrics::LISTENER_ERRORS, self.listeners.collector_errors())
                .labelled(["metrics"]),
            Sample::count(&metrics::LOGS_DROPPED, logging::dropped()),
            Sample::plain(&metrics::BUILD, 1.0).labelled([crate::version().as_str()]),
        ]);
        samples
    }
}

fn of_engine(engine: &Engine) -> Vec<Sample> {
    let (reply, receiver) = reply::channel();
    engine.probe_journal(reply);
    // If the journal hangs, the gauges report that after the timeout.
    let _ = receiver.recv_timeout(JOURNAL_WAIT);
    let (reply, receiver) = reply::channel();
    engine.gauges(reply);
    // The engine responds quickly, because its threads never wait for the GIL.
    match receiver.recv_timeout(ENGINE_WAIT) {
        Ok(Ok(gauges)) => gauges,
        _ => vec![Sample::boolean(&metrics::UP, false)],
    }
}

/// Adds a node's metrics.
#[cfg(feature = "wheel")]
pub(crate) fn of_node(status: &RaftStatus, samples: &mut Vec<Sample>) {
    samples.push(Sample::boolean(&metrics::RAFT_QUORUM, status.trouble.is_none()));
    if status.state == "client" {
        return;
    }
    let lag = status.last_log.saturating_sub(status.last_applied);
    samples.extend([
        Sample::boolean(&metrics::RAFT_LEADER, status.state == "leader"),
        Sample::count(&metrics::RAFT_TERM, status.term),
        Sample::count(&metrics::RAFT_APPLIED, status.last_applied),
        Sample::count(&metrics::RAFT_LAG, lag),
        Sample::count(&metrics::RAFT_DROPPED, status.frames_dropped),
    ]);
    for member in status.members.iter().filter(|member| member.node.id != status.node_id) {
        let id = [member.node.id.as_str()];
        samples.extend(
            member.lag.map(|lag| Sample::count(&metrics::RAFT_MEMBER_LAG, lag).labelled(id)),
        );
        if status.state == "leader" {
            let reachable = Sample::boolean(&metrics::RAFT_MEMBER_REACHABLE, !member.has_failed);
            samples.push(reachable.labelled(id));
        }
    }
}

/// Adds the expiry times of the certificates that this process uses.
pub(crate) fn of_certificates(samples: &mut Vec<Sample>) {
    for (file, end) in certificate_expiries() {
        #[expect(clippy::cast_precision_loss, reason = "exact for thousands of years")]
        let seconds = (end.0 / 1_000_000) as f64;
        let sample = Sample::plain(&metrics::CERTIFICATE_EXPIRY, seconds);
        samples.push(sample.labelled([file.to_string_lossy().as_ref()]));
    }
}

/// Converts each sample to `(name, labels, value)`. A histogram's value is its bucket counts and
/// its sum.
pub(crate) fn to_python<'py>(py: Python<'py>, samples: &[Sample]) -> PyResult<Bound<'py, PyList>> {
    let list = PyList::empty(py);
    for sample in samples {
        let labels = PyTuple::new(py, &sample.labels)?;
        let value = match &sample.value {
            Value::Number(number) => number.into_pyobject(py)?.into_any(),
            Value::Histogram(reading) => {
                let scale = scale(sample.metric.kind);
                #[expect(clippy::cast_precision_loss, reason = "the sum need not be exact")]
                let sum = reading.sum as f64 * scale;
                (reading.buckets.clone(), sum).into_pyobject(py)?.into_any()
            }
        };
        list.append((sample.metric.name, labels, value))?;
    }
    Ok(list)
}

fn scale(kind: Kind) -> f64 {
    if let Kind::Histogram(_, scale) = kind { scale } else { 1.0 }
}

/// A histogram's upper bounds in its unit, or `None` for any other metric type.
#[expect(clippy::cast_precision_loss, reason = "bounds are small numbers")]
fn bounds(kind: Kind) -> Option<Vec<f64>> {
    match kind {
        // Divide rather than multiply, so that a bound such as 0.1 is the nearest `f64`.
        Kind::Histogram(bounds, scale) => {
            Some(bounds.iter().map(|bound| *bound as f64 / scale.recip().round()).collect())
        }
        _ => None,
    }
}

/// Every metric, as `(name, type, help, labels, across, bounds)`.
#[pyfunction]
pub(crate) fn metric_table(py: Python<'_>) -> PyResult<Bound<'_, PyList>> {
    let list = PyList::empty(py);
    for metric in metrics::all() {
        let across = match metric.across {
            Across::Sum => "sum",
            Across::Highest => "highest",
            Across::Lowest => "lowest",
        };
        let labels = PyTuple::new(py, metric.labels)?;
        let kind = metric.kind.as_str();
        list.append((metric.name, kind, metric.help, labels, across, bounds(metric.kind)))?;
    }
    Ok(list)
}
