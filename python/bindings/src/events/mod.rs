//! The Python class for all event buses.
//!
//! `kinds` builds the buses, `convert` converts values, and `subscription` wraps a user's handler.
//! `relay` serves the buses that are written in Python.
//! Invariants: every method returns immediately, and delivers its result through a future. A bus
//! inherited by a forked child cannot be used.

mod convert;
mod kinds;
mod relay;
mod subscription;
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use pyo3::prelude::*;
use pyo3::types::PyDict;
use unanimity::base::reply::Reply;
use unanimity::base::waits::Waits;
use unanimity::events::{self, EventBusError, SubscriptionId};

use crate::threading::bridge::Bridge;
use crate::threading::futures::{close_once, made, none, plain, reply_to_future};
use crate::threading::runtime;

pub(crate) use relay::Relay;
use subscription::Unclaimed;
pub(crate) use subscription::{EventSubscription, Subscribed};

/// A built-in event bus. Any event loop may use it, and a handler runs on the loop that subscribed
/// it.
#[pyclass(frozen)]
pub(crate) struct EventBus {
    bus: Arc<dyn events::EventBus>,
    closed: Arc<AtomicBool>,
    waits: Arc<Waits>,
    is_watched: AtomicBool,
    forks: u64,
    pid: u32,
}

#[pymethods]
impl EventBus {
    /// Creates a bus of this kind.
    #[new]
    fn new(
        py: Python<'_>,
        kind: &str,
        settings: &Bound<'_, PyDict>,
        waits: &Bound<'_, crate::observe::waits::Waits>,
    ) -> PyResult<Self> {
        let bus = kinds::make(py, kind, settings)?;
        runtime::close_bus_at_exit(&bus);
        let closed = Arc::new(AtomicBool::new(false));
        let (waits, is_watched) = (Arc::clone(&waits.get().0), AtomicBool::new(false));
        Ok(Self {
            bus,
            closed,
            waits,
            is_watched,
            forks: runtime::forks(),
            pid: std::process::id(),
        })
    }

    /// Publishes an event. The future completes when the event is stored.
    fn publish(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        event: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        self.check_process(py)?;
        let event = convert::event(event)?;
        self.bus.publish(event, reply_to_future(&bridge.get().shared, future, none));
        Ok(())
    }

    /// Subscribes `handler`, and completes the future with an `EventSubscription`. `selection` is
    /// the event type (None for all types), the group (None for a private group) and the option
    /// `older_events`. `bounds` is the maximum number of attempts, the maximum number of concurrent
    /// events, and the handler timeout in seconds.
    fn subscribe(
        &self,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        selection: (Option<String>, Option<String>, Option<String>),
        handler: &Bound<'_, PyAny>,
        bounds: (u32, usize, f64, bool, bool),
    ) -> PyResult<()> {
        self.check_process(handler.py())?;
        let event_loop = Arc::clone(&bridge.get().shared);
        let request = convert::subscribe_request(
            &event_loop,
            selection,
            handler,
            bounds,
            Arc::clone(&self.waits),
        )?;
        if !self.is_watched.swap(true, Ordering::SeqCst) {
            runtime::handle(None)?
                .spawn(watch::run(Arc::downgrade(&self.bus), Arc::clone(&self.waits)));
        }
        let (bus, closed) = (Arc::clone(&self.bus), Arc::clone(&self.closed));
        let reply = Reply::new(move |answer: Result<SubscriptionId, EventBusError>| {
            let answer =
                answer.map(|id| Unclaimed::new(Subscribed::new(bus, id, closed), &event_loop));
            event_loop.complete(future, made(answer, Unclaimed::claim));
        });
        self.bus.subscribe(request, reply);
        Ok(())
    }

    /// Lists up to `limit` parked events, oldest first.
    fn parked(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        limit: usize,
    ) -> PyResult<()> {
        self.check_process(py)?;
        self.bus
            .parked(limit, reply_to_future(&bridge.get().shared, future, convert::parked_events));
        Ok(())
    }

    /// Retries a parked event, and completes the future with whether it existed.
    fn redrive(
        &self,
        py: Python<'_>,
        bridge: &Bound<'_, Bridge>,
        future: Py<PyAny>,
        event_id: String,
        group: String,
    ) -> PyResult<()> {
        self.check_process(py)?;
        self.bus.redrive(event_id, group, reply_to_future(&bridge.get().shared, future, plain));
        Ok(())
    }

    /// Closes the bus on a separate thread, then completes the future.
    fn close(&self, py: Python<'_>, bridge: &Bound<'_, Bridge>, future: Py<PyAny>) -> PyResult<()> {
        self.check_process(py)?;
        let reply = reply_to_future::<bool, EventBusError>(&bridge.get().shared, future, plain);
        let bus = Arc::clone(&self.bus);
        close_once(&self.closed, reply, move || bus.close())
    }
}

impl EventBus {
    /// The port, for an engine in this process.
    pub(crate) fn port(&self) -> Arc<dyn events::EventBus> {
        Arc::clone(&self.bus)
    }

    fn check_process(&self, py: Python<'_>) -> PyResult<()> {
        if self.forks == runtime::forks() {
            return Ok(());
        }
        runtime::check_process(py, "this event bus", self.pid)
    }
}

pub(crate) fn add_constants(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add("HOLDS_UP", subscription::HOLDS_UP)?;
    module.add("SET_ASIDE", unanimity::events::SET_ASIDE)
}
