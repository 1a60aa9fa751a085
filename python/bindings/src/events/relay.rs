//! The engine's relay, for a bus that is written in Python. The events stay in Python, and are
//! identified by their positions.

use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use unanimity::base::reply::Reply;
use unanimity::events::relay::{self, BACKOFF, Consumer, Offer, ResumeGuard, Settle};
use unanimity::events::{BusEvent, Delivery, EventBusError, EventHandler, Handled};
use unanimity::model::value::Value;
use unanimity::protocol::retry::Backoff;

use crate::callbacks::call::{Argument, CallReply, HANDLER, Method, ReplyFn};
use crate::threading::bridge::Bridge;
use crate::threading::futures::{plain, reply_to_future};
use crate::threading::runtime;

/// The bus enforces the handler's timeout, and the limit of concurrent calls.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);

/// An async function of the bus, which takes the position of an event.
struct Callback(Arc<Method>);

impl Callback {
    fn call(&self, event: &BusEvent, reply: ReplyFn) {
        self.0.call(Argument::Map(event.body.clone()), NO_TIMEOUT, CallReply::Callback(reply));
    }
}

impl EventHandler for Callback {
    fn handle(&self, delivery: Delivery, reply: Reply<Handled>) {
        let then: ReplyFn = Box::new(move |answer| {
            let answer = answer
                .and_then(|it| it.extract::<(String, String)>().map_err(|error| error.to_string()));
            reply.send(match answer {
                Ok((kind, _)) if kind == "done" => Handled::Done,
                Ok((kind, _)) if kind == "outage" => Handled::Outage,
                Ok((kind, message)) if kind == "rejected" => Handled::Rejected { message },
                Ok((_, message)) | Err(message) => Handled::Failed { message },
            });
        });
        self.call(&delivery.event, then);
    }
}

impl Settle<()> for Callback {
    fn done(&self, offer: Offer<()>, next: ResumeGuard<()>) {
        self.call(&offer.event, Box::new(move |_| drop(next)));
    }

    fn park(&self, offer: Offer<()>, _: String, next: ResumeGuard<()>) {
        self.done(offer, next);
    }
}

/// See [`relay::Relay`].
#[pyclass(frozen)]
pub(crate) struct Relay(relay::Relay<()>);

#[pymethods]
impl Relay {
    /// `attempt` returns the kind of its result, and a message. `settle` follows the last attempt.
    #[new]
    fn new(
        bridge: &Bound<'_, Bridge>,
        attempt: Py<PyAny>,
        settle: Py<PyAny>,
        attempts_max: u32,
        seed: u64,
    ) -> PyResult<Self> {
        let bridge = &bridge.get().shared;
        let callback =
            |it| Arc::new(Callback(Method::new(bridge, it, true, "the event bus", HANDLER)));
        let (backoff, runtime) = (Backoff { seed, ..BACKOFF }, runtime::handle(None)?);
        let relay = relay::Relay::<()>::new(usize::MAX, backoff, callback(settle), &runtime);
        let (handler, in_flight_max, timeout) = (callback(attempt), usize::MAX, NO_TIMEOUT);
        relay.join(Consumer { kind: None, handler, attempts_max, in_flight_max, timeout });
        Ok(Self(relay))
    }

    /// Adds an event, unless the relay has stopped.
    fn offer(&self, position: i64, id: String, kind: String, stream: String, attempts: u32) {
        let event = Arc::new(BusEvent { id, kind, stream, body: Value::Int(position) });
        drop(self.0.offer(Offer { event, attempts, ticket: () }));
    }

    /// Stops starting attempts, and completes the future once no call is running.
    fn stop(&self, bridge: &Bound<'_, Bridge>, future: Py<PyAny>) {
        let reply = reply_to_future::<bool, EventBusError>(&bridge.get().shared, future, plain);
        self.0.stop(move |_| reply.send(Ok(true)));
    }
}
