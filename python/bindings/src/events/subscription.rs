//! A user's event handler and its subscription.
//!
//! Deliveries are queued in the bridge for the loop's thread. Invariants: a subscription ends with
//! its loop, before the loop's calls are dropped, so that closing a loop does not use up one of an
//! event's retries. A subscription whose caller has stopped waiting for it ends immediately.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pyo3::prelude::*;
use unanimity::base::reply::{Lost, Reply};
use unanimity::base::waits::{RETRIED, UNTIL_RETRY, Waits};
use unanimity::events::{
    Delivery, EventBus, EventBusError, EventHandler, Handled, SET_ASIDE, SubscriptionId,
};
use unanimity::model::step::{StepAnswer, TransientCause};

use super::watch::{note_parked, subject_of};
use crate::callbacks::call::{Argument, CallReply, Method};
use crate::threading::bridge::{Bridge, Shared};
use crate::threading::futures::{plain, reply_to_future};

/// The remedy for an event whose handler meets an outage.
pub(crate) const HOLDS_UP: &str = "fix the cause; until then, later events of its stream wait, \
    unless you subscribe with ordered=False, which lets them pass, or attempts=, which parks it";

pub(super) struct PythonHandler {
    pub(super) method: Arc<Method>,
    pub(super) timeout: Duration,
    pub(super) group: Option<String>,
    pub(super) attempts_max: u32,
    /// Whether the caller has set that limit, in which case an outage (not a shutdown) counts.
    pub(super) is_limit_given: bool,
    /// Whether later events wait for one that meets an outage.
    pub(super) is_ordered: bool,
    pub(super) waits: Arc<Waits>,
}

impl EventHandler for PythonHandler {
    fn handle(&self, delivery: Delivery, reply: Reply<Handled>) {
        let subject = subject_of(&delivery.event.id, self.group.as_deref());
        let (waits, is_limit_given) = (Arc::clone(&self.waits), self.is_limit_given);
        let is_ordered = self.is_ordered;
        let is_last = delivery.attempt >= self.attempts_max;
        let reply = CallReply::Handled(Box::new(move |failure| {
            reply.send(match failure {
                None => {
                    waits.clear(&subject);
                    Handled::Done
                }
                Some(StepAnswer::Transient { message, cause })
                    if !is_ordered && cause != TransientCause::Paused =>
                {
                    waits.note(&subject, &message, RETRIED, UNTIL_RETRY);
                    Handled::Rejected { message: format!("{SET_ASIDE}{message}") }
                }
                Some(StepAnswer::Transient { message, cause })
                    if !is_limit_given || cause == TransientCause::Paused =>
                {
                    waits.note(&subject, &message, HOLDS_UP, UNTIL_RETRY);
                    Handled::Outage
                }
                Some(StepAnswer::Transient { message, .. } | StepAnswer::Unknown { message })
                    if !is_last =>
                {
                    waits.note(&subject, &message, RETRIED, UNTIL_RETRY);
                    Handled::Failed { message: message.text }
                }
                Some(
                    StepAnswer::Transient { message, .. }
                    | StepAnswer::Unknown { message }
                    | StepAnswer::Failed { message, .. },
                ) => {
                    note_parked(&waits, &subject, &message);
                    Handled::Rejected { message: message.text }
                }
                Some(_) => Handled::lost(),
            });
        }));
        self.method.call(Argument::Map(delivery.event.body.clone()), self.timeout, reply);
    }
}

/// A subscription to a built-in bus.
pub(crate) struct Subscribed {
    bus: Arc<dyn EventBus>,
    id: SubscriptionId,
    is_bus_closed: Arc<AtomicBool>,
    is_over: AtomicBool,
}

impl Subscribed {
    pub(super) fn new(
        bus: Arc<dyn EventBus>,
        id: SubscriptionId,
        is_bus_closed: Arc<AtomicBool>,
    ) -> Arc<Self> {
        Arc::new(Self { bus, id, is_bus_closed, is_over: AtomicBool::new(false) })
    }

    /// Whether the subscription is no longer active.
    pub(crate) fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst) || self.is_bus_closed.load(Ordering::SeqCst)
    }

    /// Ends the subscription without waiting for running handlers.
    pub(crate) fn end(&self) {
        if !self.is_over.swap(true, Ordering::SeqCst) {
            self.bus.unsubscribe(self.id, Reply::new(|_: Result<bool, EventBusError>| ()));
        }
    }
}

/// A new subscription that its caller has not received yet. It ends if it is dropped unclaimed.
pub(super) struct Unclaimed {
    subscribed: Arc<Subscribed>,
    is_claimed: bool,
}

impl Unclaimed {
    pub(super) fn new(subscribed: Arc<Subscribed>, event_loop: &Shared) -> Self {
        if !event_loop.remember_subscription(&subscribed) {
            subscribed.end();
        }
        Self { subscribed, is_claimed: false }
    }

    /// Hands the subscription to its caller.
    pub(super) fn claim(py: Python<'_>, mut unclaimed: Self) -> PyResult<Py<PyAny>> {
        let claimed = Py::new(py, EventSubscription(Arc::clone(&unclaimed.subscribed)))?;
        unclaimed.is_claimed = true;
        Ok(claimed.into_any())
    }
}

impl Drop for Unclaimed {
    fn drop(&mut self) {
        if !self.is_claimed {
            self.subscribed.end();
        }
    }
}

/// The Python object for a subscription. Dropping it does not end the subscription.
#[pyclass(frozen)]
pub(crate) struct EventSubscription(Arc<Subscribed>);

#[pymethods]
impl EventSubscription {
    /// Starts the delivery, for which a subscription with a group waits.
    fn begin(&self) {
        self.0.bus.begin(self.0.id);
    }

    /// Ends the subscription. Once the last running handler has finished, completes the future with
    /// whether the subscription existed.
    fn unsubscribe(&self, bridge: &Bound<'_, Bridge>, future: Py<PyAny>) {
        let reply = reply_to_future::<bool, EventBusError>(&bridge.get().shared, future, plain);
        self.0.is_over.store(true, Ordering::SeqCst);
        self.0.bus.unsubscribe(self.0.id, reply);
    }
}
