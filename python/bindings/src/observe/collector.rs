//! Passes events to a user's metrics collector in batches, using the metrics of the original
//! design.
//!
//! Threads that emit events only queue them, and the loop delivers the entire queue in a single
//! entry into Python. The built-in collector reads the engine's counters instead (`metric_values`).
//! Invariants: the queue is bounded. An exception from the collector has no effect and is logged
//! once. Only the methods of the original design are called.

use std::borrow::Cow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::base::sync::lock;
use unanimity::model::event::CoordinationEvent;
use unanimity::observe::metrics::{
    COMPLETED, DEADLOCKS, DURATION, FAILED, Metric, PARTITIONS, REFUSED, STARTED,
};

use crate::errors;
use crate::threading::bridge::{Item, Shared};

/// The maximum number of calls queued for the loop.
const WAITING_MAX: usize = 20_000;

/// A call to the collector.
enum Call {
    Increment { metric: &'static Metric, label: Option<Cow<'static, str>> },
    Record { metric: &'static Metric, seconds: f64 },
}

pub(crate) struct Collector {
    bridge: Arc<Shared>,
    object: Py<PyAny>,
    waiting: Mutex<Vec<Call>>,
    dropped: AtomicU64,
    pub(crate) errors: AtomicU64,
}

impl Collector {
    pub(crate) fn new(bridge: &Arc<Shared>, object: &Bound<'_, PyAny>) -> Self {
        Self {
            bridge: Arc::clone(bridge),
            object: object.clone().unbind(),
            waiting: Mutex::default(),
            dropped: AtomicU64::new(0),
            errors: AtomicU64::new(0),
        }
    }

    /// Queues the calls for an event. Never blocks or enters Python.
    pub(crate) fn note(self: &Arc<Self>, event: &CoordinationEvent) {
        match event {
            CoordinationEvent::Started { kind, .. } => self.add(&STARTED, Some(kind.as_str())),
            CoordinationEvent::Completed { success, duration, is_workflow_run, .. } => {
                self.add(&COMPLETED, Some(if *success { "True" } else { "False" }));
                let seconds = duration.as_secs_f64();
                // A run may wait for days.
                if !is_workflow_run {
                    self.enqueue(Call::Record { metric: &DURATION, seconds });
                }
            }
            CoordinationEvent::Rejected { code, .. } => {
                self.enqueue(Call::Increment {
                    metric: &REFUSED,
                    label: Some(code.clone().into()),
                });
            }
            CoordinationEvent::Failed { .. } => self.add(&FAILED, None),
            CoordinationEvent::Deadlock(_) => self.add(&DEADLOCKS, None),
            CoordinationEvent::Partition { .. } => self.add(&PARTITIONS, None),
            CoordinationEvent::PartitionHealed { .. } => {}
        }
    }

    fn add(self: &Arc<Self>, metric: &'static Metric, label: Option<&'static str>) {
        self.enqueue(Call::Increment { metric, label: label.map(Cow::Borrowed) });
    }

    fn enqueue(self: &Arc<Self>, call: Call) {
        let mut waiting = lock(&self.waiting);
        if waiting.len() >= WAITING_MAX {
            drop(waiting);
            let dropped = self.dropped.fetch_add(1, Ordering::Relaxed) + 1;
            if dropped.is_power_of_two() {
                tracing::warn!(
                    dropped,
                    "dropping metrics because the event loop cannot keep up with the metrics \
                     collector"
                );
            }
            return;
        }
        waiting.push(call);
        let is_first = waiting.len() == 1;
        drop(waiting);
        if is_first {
            self.announce();
        }
    }

    fn announce(self: &Arc<Self>) {
        let this = Arc::clone(self);
        self.bridge.push(Item::Run(Box::new(move |py| this.deliver(py))));
    }

    /// Makes the queued calls on the loop's thread. Fails only with an exit exception. If the loop
    /// keeps running after that, the remaining calls are still delivered.
    fn deliver(self: &Arc<Self>, py: Python<'_>) -> PyResult<()> {
        let calls = std::mem::take(&mut *lock(&self.waiting));
        let object = self.object.bind(py);
        let mut calls = calls.into_iter();
        while let Some(call) = calls.next() {
            let Err(error) = errors::guarded(py, || call_collector(object, &call)) else {
                continue;
            };
            if errors::is_exit(py, &error) {
                let rest: Vec<Call> =
                    calls.chain(std::mem::take(&mut *lock(&self.waiting))).collect();
                if !rest.is_empty() {
                    *lock(&self.waiting) = rest;
                    self.announce();
                }
                return Err(error);
            }
            if self.errors.fetch_add(1, Ordering::Relaxed) == 0 {
                tracing::warn!(
                    "the metrics collector raised {error}; further errors will not be logged"
                );
            }
        }
        Ok(())
    }
}

fn call_collector(object: &Bound<'_, PyAny>, call: &Call) -> PyResult<()> {
    let py = object.py();
    match call {
        Call::Record { metric, seconds } => {
            object.call_method1("record_histogram", (metric.name, seconds)).map(drop)
        }
        Call::Increment { metric, label: None } => {
            object.call_method1("increment_counter", (metric.name,)).map(drop)
        }
        Call::Increment { metric, label: Some(value) } => {
            let (labels, keywords) = (PyDict::new(py), PyDict::new(py));
            labels.set_item(metric.labels[0], &**value)?;
            keywords.set_item("labels", labels)?;
            object.call_method("increment_counter", (metric.name,), Some(&keywords)).map(drop)
        }
    }
}
